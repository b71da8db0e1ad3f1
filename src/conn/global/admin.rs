//! Operator methods of `GlobalConn`: `init` sets up a replicated cell, and `status` reports on each ensemble.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{StreamExt as _, TryStreamExt as _};

use super::nodes::{Applied, MemberIdentity, Term, age, json, random};
use super::replicator::{IDLE_ROUND_INTERVAL, KEEPALIVE_INTERVAL};
use super::route::Route;
use super::topology::{GRACE, MemberState, MemberSurvey};
use super::{GlobalConn, ReplicatedCell};
use crate::conn::ConnExt as _;
use crate::model::{
    Error, ErrorKind, Mode, Moment, Multi, Op, Request, Result, Version, ZkPath, if_exists,
};
use crate::tree::{self, ScanOptions};

/// The policy of `init` for an ensemble that already has nodes or an invalid identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Existing {
    /// Fail with an error.
    Refuse,
    /// Replace the ensemble's tree with the primary's.
    Overwrite,
}

/// The role of an ensemble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// The ensemble accepts the writes of clients.
    Primary,
    /// The ensemble follows the primary.
    Replica,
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
    /// The role and the epoch in its identity, if that could be read.
    pub role: Option<(Role, u64)>,
    /// The lag of a replica that has completed a copy from the current primary.
    pub lag: Option<Lag>,
    /// Whether the ensemble has a complete copy of the tree, with all sequence counters.
    pub is_complete: bool,
    /// The host and process id of its replicator.
    pub replicator: Option<String>,
    /// The problem of this ensemble, if any, with advice for the operator.
    pub problem: Option<Error>,
    /// Whether a replicator is running and up to date, so that `lag` covers the writes of other tools.
    is_followed: bool,
}

impl GlobalConn {
    /// Makes the ensembles the members of the cell, stores `require`, and waits until all have the tree.
    ///
    /// Run it once for a new cell, and again after an ensemble was added, removed or emptied.
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if a new replica has nodes or the primary is lost; the error of an unreachable ensemble.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, another call finishes the setup.
    pub async fn init(&self) -> Result<()> {
        self.init_with(Existing::Refuse).await
    }

    /// Like [`init`](Self::init), with a policy for ensembles that are not empty.
    pub async fn init_with(&self, existing: Existing) -> Result<()> {
        self.set_up(existing).await.map_err(Error::after_write)
    }

    async fn set_up(&self, existing: Existing) -> Result<()> {
        let cell = &self.0;
        cell.enroll(existing).await?;
        self.settled().await?;
        // All members have all earlier writes now, so only the new settings count.
        let survey = MemberSurvey::take(cell, |_| false).await;
        let MemberIdentity { members, require, .. } = &survey.primary()?.identity;
        cell.configure(&survey, |it| it.needed = needed(members.len(), *require)).await?;
        cell.current_route().await.map(drop)
    }

    /// Waits until all replicas have all earlier changes, for an hour at most.
    ///
    /// # Errors
    ///
    /// `NotReplicated` if a replica is not valid or has no replicator.
    pub async fn settled(&self) -> Result<()> {
        let cell = &self.0;
        let end = Moment::after(Duration::from_secs(3600));
        loop {
            let route = cell.current_route().await?;
            let flushed =
                cell.flush(&route, &[], |have| have.len() + 1 >= cell.ensembles.len()).await;
            let status = self.recorded_status().await;
            let err = match flushed {
                Ok(()) if status.iter().all(|it| it.is_complete || it.problem.is_some()) => {
                    return Ok(());
                }
                Ok(()) => {
                    cell.error(ErrorKind::NotReplicated, "sequence counters are still being raised")
                }
                Err(err) => err,
            };
            let working =
                status.iter().filter(|it| it.problem.is_none() && it.replicator.is_some()).count();
            if end.is_past()
                || (working + 1 < cell.ensembles.len() && err.kind() != ErrorKind::WrongEnsemble)
            {
                return Err(err);
            }
        }
    }

    /// Returns the state of each ensemble, in the order of [`new`](Self::new).
    ///
    /// Each replica is compared with the primary, which reads both trees: a replicator gets no event for
    /// some changes of other tools. A node that this connection may not read is reported as a problem.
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
        let keeps_up = status.is_followed
            && self.diff(index + 1, top, |_| lasting = lasting.saturating_add(1)).await.is_ok();
        let count =
            if keeps_up { Ok(lasting) } else { cell.count_differences(primary, index).await };
        let name = self.0.name();
        let advice = match (&count, &status.replicator) {
            (Err(err), _) if err.kind() == ErrorKind::NoAuth => {
                "the comparison needs --auth with all permissions"
            }
            _ if keeps_up => &format!(
                "its replicator has not noticed; run `zk global repair --apply /zk/{name}`"
            ),
            (_, Some(_)) => "its replicator is behind or has stopped",
            (_, None) => &format!("it has no replicator; run `zk global follow {name}`"),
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

    /// Returns the state behind the metrics, which is read every 15 s. It is empty at first.
    #[cfg_attr(feature = "unstable", visibility::make(pub))]
    pub(crate) fn reported_status(&self) -> Vec<EnsembleStatus> {
        self.0.reported.lock().clone()
    }

    /// Like [`status`](Self::status), without comparing trees.
    #[cfg_attr(feature = "unstable", visibility::make(pub))]
    pub(crate) async fn recorded_status(&self) -> Vec<EnsembleStatus> {
        self.0.status(&MemberSurvey::take(&self.0, |_| false).await).await
    }
}

/// Returns how many members a promotion must seal to find every write that `require` replicas confirmed.
fn needed(members: usize, require: usize) -> usize {
    members.saturating_sub(require.max(1)).max(1)
}

impl ReplicatedCell {
    /// Returns the index of the ensemble `number`.
    pub(super) fn index(&self, number: usize) -> Result<usize> {
        let count = self.ensembles.len();
        if (1..=count).contains(&number) {
            return Ok(number - 1);
        }
        let why = format!("there is no ensemble {number}; they are numbered from 1 to {count}");
        Err(self.error(ErrorKind::BadArguments, why))
    }

    fn admin_request(&self) -> Request {
        Request::new(Op::Session, self.options.home.clone()).with_timeout(self.options.wait)
    }

    /// Returns the route to the primary, after a fresh read has shown that its identity is unchanged.
    pub(super) async fn current_route(self: &Arc<Self>) -> Result<Arc<Route>> {
        let request = self.admin_request();
        while !request.deadline().is_past() {
            self.call(request.clone(), None).await?;
            let Some(route) = self.route.borrow().clone() else {
                MemberSurvey::take(self, |it| it.is_new() || it.primary().is_ok())
                    .await
                    .primary()?;
                continue;
            };
            match self.read_fresh(route.index).await? {
                Some(now) if now.version == route.version => return Ok(route),
                _ => self.invalidate_route(&route),
            }
        }
        Err(self.error(ErrorKind::NotSent, "the primary is unreachable"))
    }

    /// Waits until `enough` replicas have all earlier changes, and have copied `paths` again.
    pub(super) async fn flush(
        &self,
        route: &Route,
        paths: &[ZkPath],
        enough: impl Fn(&[usize]) -> bool,
    ) -> Result<()> {
        let request = self.admin_request();
        let position = (route.identity.term, self.announce(route, &request, paths).await?);
        self.wait_for(position, paths, enough, request.deadline()).await
    }

    /// Gives all ensembles identities with the same members. Returns whether anything has changed.
    pub(super) async fn enroll(&self, existing: Existing) -> Result<bool> {
        use ErrorKind::{BadVersion, NodeExists, SessionExpired};
        for step in 0..20 {
            match self.enroll_step(existing).await {
                Ok(false) => return Ok(step > 0),
                Err(err) if !matches!(err.kind(), NodeExists | BadVersion | SessionExpired) => {
                    return Err(err);
                }
                _ => {}
            }
        }
        Err(self.error(ErrorKind::Contended, "another client changes the members; try again"))
    }

    /// Surveys the ensembles and makes the next change that `enroll` needs. Returns `false` if none is left.
    async fn enroll_step(&self, existing: Existing) -> Result<bool> {
        let survey = MemberSurvey::take(self, |_| false).await;
        let count = self.ensembles.len();
        survey.first_error().map_or(Ok(()), Err)?;
        let primary = if survey.is_new() { None } else { Some(survey.primary()?) };
        let mut joining = Vec::new();
        for index in (0..count).filter(|index| *index != primary.map_or(0, |it| it.index)) {
            let is_joining = |it: &&MemberState| it.index == index && it.state().position.is_none();
            match survey.replica(index) {
                Ok(_) => continue,
                Err(err) if err.kind() != ErrorKind::WrongEnsemble => return Err(err),
                Err(_) if survey.members().iter().any(is_joining) => continue,
                Err(_) if existing == Existing::Overwrite => {}
                Err(err) if matches!(survey.replies[index], Ok(Some(_))) => return Err(err),
                Err(_) => self.check_empty(index).await?,
            }
            joining.push(index);
        }
        let id = || format!("{:08x}{:08x}", random(), random());
        let require = self.options.required(count);
        let Some(MemberState { identity: old, .. }) = primary else {
            let member = id();
            let identity = MemberIdentity {
                cell: id(),
                members: vec![member.clone()],
                primary: member.clone(),
                member,
                term: Term { epoch: 1, id: random() },
                require,
                needed: needed(count, require),
                sealed: None,
                blocked: None,
            };
            return self.create_identity(&survey, 0, identity).await.map(|()| true);
        };
        for index in &joining {
            let identity = MemberIdentity { member: id(), sealed: None, ..old.clone() };
            self.create_identity(&survey, *index, identity).await?;
        }
        let members: Vec<_> =
            survey.members().iter().map(|it| it.identity.member.clone()).collect();
        // Earlier writes were confirmed by the old settings.
        let needed = old.needed.max(needed(count, require.min(old.require)));
        let settings = |it: &mut MemberIdentity| {
            it.members = members.clone();
            it.require = require;
            it.needed = needed;
        };
        Ok(!joining.is_empty() || self.configure(&survey, settings).await?)
    }

    async fn check_empty(&self, index: usize) -> Result<()> {
        let top = &self.options.top;
        let excluded = self.options.scope(&self.options.top).excluded;
        let nodes = tree::scan(
            self.ensemble(index),
            top,
            ScanOptions { excluded, ..ScanOptions::default() },
        );
        let nodes: Vec<_> = if_exists(nodes.take(2).try_collect().await)?.unwrap_or_default();
        let Some(node) = nodes.iter().find(|it| it.path != *top || !it.data.is_empty()) else {
            return Ok(());
        };
        let name = self.name();
        let advice = &format!(
            "check the order of the ensembles, \
                      or overwrite it with `zk global init {name} --take-over`"
        );
        Err(self.wrong_ensemble(index, &format!("has nodes, such as {}; {advice}", node.path)))
    }

    async fn create_identity(
        &self,
        survey: &MemberSurvey<'_>,
        index: usize,
        identity: MemberIdentity,
    ) -> Result<()> {
        let conn = self.ensemble(index);
        let options = &self.options;
        for parent in [&options.home, &options.top].into_iter().filter_map(ZkPath::parent) {
            tree::ensure_path(conn, parent).await?;
        }
        let term =
            if identity.member == identity.primary { Term::default() } else { identity.term };
        let applied = json(&Applied { term, ..Applied::default() });
        if let Ok(Some(old)) = &survey.replies[index] {
            let reset = Multi::new().set(options.applied(), applied, Version::Any);
            return self.update_identity(old, reset, |it| *it = identity).await;
        }
        let nodes = Multi::new()
            .create(&options.home, json(&identity), Mode::Persistent)
            .create(options.applied(), applied, Mode::Persistent)
            .create(options.writes(), "", Mode::Persistent);
        conn.multi(nodes).await.map(drop)
    }

    /// Changes the identities of all members, the primary last. Returns whether any has changed.
    async fn configure(
        &self,
        survey: &MemberSurvey<'_>,
        change: impl Fn(&mut MemberIdentity),
    ) -> Result<bool> {
        let mut members = survey.members();
        members.sort_by_key(|it| it.is_primary());
        members.retain(|it| {
            let mut changed = it.identity.clone();
            change(&mut changed);
            changed != it.identity
        });
        for member in &members {
            self.update_identity(member, Multi::new(), &change).await?;
        }
        Ok(!members.is_empty())
    }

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
        let role = own.map(|it| {
            (if it.is_primary() { Role::Primary } else { Role::Replica }, it.identity.term.epoch)
        });
        // An ensemble without an identity is recognized by its place in the list.
        let listed = survey.newest().ok().and_then(|it| it.members.get(index));
        let listed = listed.filter(|id| !members.iter().any(|it| it.identity.member == **id));
        let id = own.map(|it| &it.identity.member).or(listed);
        let mut status = EnsembleStatus {
            role,
            is_complete: own.is_some_and(|it| it.state().is_complete()),
            problem: survey.replica(index).err(),
            ..EnsembleStatus::default()
        };
        match (survey.primary(), id) {
            (Ok(primary), _) if primary.index == index => {
                status.problem = primary.identity.sealed.map(|_| self.sealed_error(index))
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
            && let Some(path) = own.applied.skipped.first()
        {
            let why = self.skipped_message(own.index, path);
            status.problem = Some(self.error(ErrorKind::NotReplicated, why));
        }
    }

    /// Updates the metrics of all replicas.
    pub(super) async fn report_lag(&self) {
        tokio::time::sleep(2 * GRACE).await;
        loop {
            let read = |index| async move {
                let read = tokio::time::timeout(2 * GRACE, self.read(index)).await;
                read.unwrap_or(Err(ErrorKind::Timeout.into()))
            };
            let mut survey = MemberSurvey::new(self);
            survey.replies = join_all((0..self.ensembles.len()).map(read)).await;
            let all = self.status(&survey).await;
            self.reported.lock().clone_from(&all);
            for (number, status) in (1_usize..).zip(all) {
                let labels = [
                    ("cell", self.options.home.name().to_string()),
                    ("quorum", number.to_string()),
                ];
                let lag = status.lag.unwrap_or_default();
                let is_known =
                    status.is_followed || matches!(status.role, Some((Role::Primary, _)));
                metrics::gauge!("zkcells_quorum_ok", &labels)
                    .set(u8::from(status.problem.is_none() && status.is_complete && is_known));
                metrics::gauge!("zkcells_replica_lag_seconds", &labels).set(lag.time);
                metrics::gauge!("zkcells_replica_lag_changes", &labels).set(lag.changes);
            }
            tokio::time::sleep(Duration::from_secs(15)).await;
        }
    }
}
