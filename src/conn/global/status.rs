//! `GlobalConn::status` and the metrics: the role, lag and problems of each ensemble.

use std::fmt;
use std::time::Duration;

use futures::future::join_all;

use super::compare::without_counters;
use super::nodes::{Applied, Blocked, MemberState, age, list};
use super::replicator::KEEPALIVE_INTERVAL;
use super::risk::PromotionPlan;
use super::round::IDLE_ROUND_INTERVAL;
use super::topology::{MemberSurvey, STRAGGLER_WAIT};
use super::witness::Purpose;
use super::{GlobalConn, ReplicatedCell};
use crate::conn::ConnExt as _;
use crate::model::{Error, ErrorKind, Result, ZkPath};
use crate::tree::Pair;

/// How often the metrics are updated.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// How long an update of the metrics waits for an ensemble.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The role of an ensemble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// The ensemble accepts the writes of clients.
    Primary,
    /// The ensemble follows the primary.
    Replica,
    /// The ensemble was the primary, and has missed a promotion. It may have writes that no other has.
    FormerPrimary,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Primary => "primary",
            Role::Replica => "replica",
            Role::FormerPrimary => "former-primary",
        })
    }
}

/// The work that a replica needs until its copy is complete. It prints as a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// The replicator scans the primary's tree, and copies what differs.
    #[non_exhaustive]
    Copying {
        /// How many nodes it has scanned so far.
        nodes: u64,
    },
    /// The replica has all nodes, and the replicator raises sequence counters. Each step is a create and a delete.
    #[non_exhaustive]
    RaisingCounters {
        /// The directories, or subtrees with many of them. Those that need the most steps come first.
        paths: Vec<ZkPath>,
        /// The steps that are left.
        steps: u64,
        /// The time that they take at the present rate; `None` before that was measured.
        time_left: Option<Duration>,
    },
}

impl Progress {
    fn of(state: &Applied) -> Option<Progress> {
        let low = &state.low_counters;
        if state.position.is_none() {
            return Some(Progress::Copying { nodes: state.scanned });
        }
        let paths = low.listed.iter().map(|it| it.path.clone()).chain(low.unlisted.clone());
        let seconds =
            (low.steps_per_second > 0).then(|| low.steps.div_ceil(low.steps_per_second.into()));
        (!low.is_empty()).then(|| Progress::RaisingCounters {
            paths: paths.collect(),
            steps: low.steps,
            time_left: seconds.map(Duration::from_secs),
        })
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Progress::Copying { nodes } => write!(f, "its first copy has reached {nodes} nodes"),
            Progress::RaisingCounters { paths, steps, time_left } => {
                write!(f, "the sequence counters of {} need {steps} more steps", list(paths))?;
                match time_left {
                    Some(time) => write!(f, ", about {}", humantime::format_duration(*time)),
                    None => Ok(()),
                }
            }
        }
    }
}

/// The state behind the metrics.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// The state of each ensemble, without a comparison of trees. It is empty at first.
    pub ensembles: Vec<EnsembleStatus>,
    /// What a promotion would do if the primary were lost. It is `None` at first.
    pub failover: Option<Result<PromotionPlan>>,
}

impl Report {
    /// Whether a failover would succeed without `accept_loss`.
    pub fn is_failover_ready(&self) -> Option<bool> {
        self.failover.as_ref().map(|plan| plan.as_ref().is_ok_and(|it| !it.needs_accept_loss()))
    }
}

/// How far a replica is behind the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lag {
    /// The time since the replica was last known to be up to date. The hosts' clocks must agree.
    pub time: Duration,
    /// The number of writes that the replica lacks. Writes of other tools are counted by batches, or, if no
    /// replicator has seen them, by the nodes that differ. They are not counted for a replica that is down.
    pub changes: u32,
}

/// The state of one ensemble.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct EnsembleStatus {
    /// The role and the epoch in its identity, if that could be read and belongs to this cell. At most one
    /// ensemble is the primary.
    pub role: Option<(Role, u64)>,
    /// The lag of a replica that has completed a copy from the current primary.
    pub lag: Option<Lag>,
    /// Whether the ensemble has a complete copy of the tree, with all sequence counters.
    pub is_complete: bool,
    /// What a replica still lacks, unless that is a `problem`.
    pub progress: Option<Progress>,
    /// The host and process id of its replicator.
    pub replicator: Option<String>,
    /// The problem of this ensemble, if any, with advice for the operator.
    pub problem: Option<Error>,
    /// Whether a replicator is running and up to date, so that `lag` covers the writes of other tools.
    is_followed: bool,
}

impl GlobalConn {
    /// Returns the state of each ensemble, in the order of [`new`](Self::new).
    ///
    /// Each replica is compared with the primary, which reads both trees: a replicator gets no event for
    /// some changes of other tools. A node that this connection may not read is reported as a problem.
    #[doc(hidden)]
    pub async fn status(&self) -> Vec<EnsembleStatus> {
        let survey = MemberSurvey::take(&self.0, |_| false).await;
        let mut all = self.0.status(&survey).await;
        let Ok(primary) = survey.primary() else { return all };
        let unknown = all.iter_mut().enumerate().filter(|(index, it)| {
            *index != primary.index && it.is_complete && it.problem.is_none()
        });
        let compared = unknown.map(|(index, it)| self.add_differences(primary.index, index, it));
        join_all(compared.collect::<Vec<_>>()).await;
        all
    }

    /// Compares the replica `index` with the ensemble `primary`, and adds the result to `status`.
    async fn add_differences(&self, primary: usize, index: usize, status: &mut EnsembleStatus) {
        let cell = &self.0;
        let mut lasting = 0_u32;
        // Changes that a working replicator is about to copy are lag, not a problem.
        let top = &cell.options.top;
        let count = |pair: Pair| {
            lasting =
                lasting.saturating_add(pair.into_difference(without_counters()).is_some().into());
        };
        let keeps_up = status.is_followed && self.diff(index + 1, top, count).await.is_ok();
        let count =
            if keeps_up { Ok(lasting) } else { cell.count_differences(primary, index).await };
        let advice = match (&count, &status.replicator) {
            (Err(err), _) if err.kind() == ErrorKind::NoAuth => {
                "the comparison needs credentials with all permissions"
            }
            _ if keeps_up => "its replicator has not noticed; repair the replicas",
            (_, Some(_)) => "its replicator is behind or has stopped",
            (_, None) => "it has no replicator; run one",
        };
        let why = match count {
            Ok(0) if keeps_up => return,
            Ok(0) => {
                status.lag = Some(Lag::default());
                return;
            }
            Ok(count) => {
                let lag = status.lag.get_or_insert_default();
                lag.changes = lag.changes.max(count);
                let nodes = if count == 1 { "node" } else { "nodes" };
                format!("differs from the primary in {count} {nodes}")
            }
            Err(err) => {
                status.lag = None;
                format!("cannot be compared with the primary ({err})")
            }
        };
        let why = format!("ensemble {} {why}, and {advice}", index + 1);
        status.problem = Some(cell.error(ErrorKind::NotReplicated, why));
    }

    /// Returns the state behind the metrics, which is read every 15 s.
    #[doc(hidden)]
    pub fn report(&self) -> Report {
        self.0.reported.lock().clone()
    }

    /// Like [`status`](Self::status), without comparing trees.
    #[doc(hidden)]
    pub async fn recorded_status(&self) -> Vec<EnsembleStatus> {
        self.0.status(&MemberSurvey::take(&self.0, |_| false).await).await
    }
}

impl ReplicatedCell {
    pub(super) async fn has_replicator(&self, index: usize) -> bool {
        let survey = MemberSurvey::take(self, |it| it.primary().is_ok()).await;
        self.status_of(&survey, index).await.replicator.is_some()
    }

    async fn status(&self, survey: &MemberSurvey<'_>) -> Vec<EnsembleStatus> {
        join_all((0..self.ensembles.len()).map(|index| self.status_of(survey, index))).await
    }

    async fn status_of(&self, survey: &MemberSurvey<'_>, index: usize) -> EnsembleStatus {
        let own = survey.replies[index].as_ref().ok().and_then(Option::as_ref);
        let members = survey.members();
        let member = members.iter().find(|it| it.index == index);
        let role = member.zip(survey.newest().ok()).map(|(it, newest)| {
            let role = match it.is_primary() {
                false => Role::Replica,
                true if it.identity.term == newest.term
                    && it.identity.blocked != Some(Blocked::Replaced) =>
                {
                    Role::Primary
                }
                true => Role::FormerPrimary,
            };
            (role, it.identity.term.epoch)
        });
        // An ensemble without an identity is recognized by its place in the list.
        let listed = survey.newest().ok().and_then(|it| it.members.get(index));
        let listed = listed.filter(|id| !members.iter().any(|it| it.identity.member == **id));
        let id = own.map(|it| &it.identity.member).or(listed);
        let mut status = EnsembleStatus {
            role,
            is_complete: own.is_some_and(|it| it.state().is_complete()),
            progress: survey.replica(index).ok().and_then(|it| Progress::of(&it.state())),
            problem: survey.replica(index).and_then(|it| self.check_definition(it)).err(),
            ..EnsembleStatus::default()
        };
        match (survey.primary(), id) {
            (Ok(primary), _) if primary.index == index => {
                status.problem = self.check_primary(survey, primary).err();
            }
            (Err(err), Some(id)) if survey.newest().is_ok_and(|it| it.primary == *id) => {
                status.problem = Some(err)
            }
            (Ok(primary), Some(id)) => {
                self.add_replication(primary, id, &survey.replies[index], &mut status).await;
            }
            _ => {}
        }
        status
    }

    /// Fails if a new session of this connection could not use `primary`.
    fn check_primary(&self, survey: &MemberSurvey<'_>, primary: &MemberState) -> Result<()> {
        self.check_definition(primary)?;
        if primary.identity.sealed.is_some() {
            return Err(self.sealed_error(primary.index));
        }
        let others = (0..self.ensembles.len()).filter(|index| *index != primary.index);
        let count = others.filter(|index| survey.replica(*index).is_ok()).count();
        let needed = Purpose::Grant.witnesses(&primary.identity);
        if count >= needed {
            return Ok(());
        }
        let rejected = if count < Purpose::Session.witnesses(&primary.identity) {
            "writes, locks and new sessions"
        } else {
            "locks"
        };
        let why = format!(
            "only {count} of the {needed} required replicas are usable, so {rejected} fail; \
             check that this configuration is up to date, and recover them; \
             if they are lost and were not promoted since, remove them from \"replicas\" and initialize the cell, \
             declaring that removed ensembles are off"
        );
        Err(self.error(ErrorKind::NotReplicated, why))
    }

    /// Adds the replicator and the lag of the replica `member` to `status`. `reply` is its metadata.
    async fn add_replication(
        &self,
        primary: &MemberState,
        member: &str,
        reply: &Result<Option<MemberState>>,
        status: &mut EnsembleStatus,
    ) {
        let replicator = self.ensemble(primary.index).get(self.options.replicator(member));
        let (replicator, heartbeat) = tokio::join!(replicator, self.heartbeat(primary, member));
        let is_alive =
            replicator.as_ref().is_ok_and(|node| age(node.stat.mtime) < 3 * KEEPALIVE_INTERVAL);
        status.replicator = replicator.ok().map(|node| node.data.escape_ascii().to_string());
        let beat = match reply {
            Ok(Some(own)) if own.applied.term == primary.identity.term => Some(own.applied.beat),
            Ok(_) => None,
            // The primary also knows the last round of a replica that is down.
            Err(_) => heartbeat.ok().flatten().map(|(heartbeat, _)| heartbeat.finished),
        };
        status.is_followed =
            is_alive && beat.is_some_and(|beat| beat.age() < 2 * IDLE_ROUND_INTERVAL);
        status.lag = beat.filter(|beat| beat.id.is_some()).map(|beat| {
            let changes = primary.writes.version.wrapping_sub(beat.writes).try_into().unwrap_or(0);
            let is_current = changes == 0 && status.is_followed && status.problem.is_none();
            Lag { time: if is_current { Duration::ZERO } else { beat.age() }, changes }
        });
        if status.problem.is_none()
            && let Ok(Some(own)) = reply
            && !own.applied.skipped.is_empty()
        {
            let why = self.skipped_message(own.index, &own.applied.skipped);
            status.problem = Some(self.error(ErrorKind::NotReplicated, why));
        }
    }

    /// Keeps the metrics of the cell up to date.
    pub(super) async fn report_metrics(&self) {
        tokio::time::sleep(2 * STRAGGLER_WAIT).await;
        loop {
            let read = |index| async move {
                let read = tokio::time::timeout(REPORT_TIMEOUT, self.read(index)).await;
                read.unwrap_or(Err(ErrorKind::Timeout.into()))
            };
            let mut survey = MemberSurvey::new(self);
            survey.replies = join_all((0..self.ensembles.len()).map(read)).await;
            let ensembles = self.status(&survey).await;
            let report = Report { ensembles, failover: Some(self.forecast(survey).await) };
            self.set_gauges(&report);
            *self.reported.lock() = report;
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    fn set_gauges(&self, report: &Report) {
        let cell = ("cell", self.name().to_string());
        let is_ready = report.is_failover_ready() == Some(true);
        metrics::gauge!("zkcells_failover_ready", std::slice::from_ref(&cell))
            .set(u8::from(is_ready));
        for (number, status) in (1_usize..).zip(&report.ensembles) {
            let labels = [cell.clone(), ("quorum", number.to_string())];
            let lag = status.lag.unwrap_or_default();
            let is_known = status.is_followed || matches!(status.role, Some((Role::Primary, _)));
            metrics::gauge!("zkcells_quorum_ok", &labels)
                .set(u8::from(status.problem.is_none() && status.is_complete && is_known));
            metrics::gauge!("zkcells_replica_lag_seconds", &labels).set(lag.time);
            metrics::gauge!("zkcells_replica_lag_changes", &labels).set(lag.changes);
        }
    }
}
