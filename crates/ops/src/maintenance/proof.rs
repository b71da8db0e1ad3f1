//! `Proof`: which members are caught up and vote, right now.
//!
//! A member is *sound* if the leader's configuration has it, a transaction commits through its own session, and it
//! writes its log. `mntr` shows the last. Without `mntr`, its connection must outlast `syncLimit`, after which the
//! leader drops a follower that has acknowledged nothing. That does not test the leader's own disk.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use zkcells::unstable::dialer;
use zkcells::unstable::servers::ServerSession;
use zkcells::{Conn as _, ConnExt as _, Error, ErrorKind, Hosts};
use zkcells_wire::membership::Membership;

use crate::members::judge::{address_conflict, described};
use crate::members::observed::{Observed, has_opened, parse};
use crate::members::roster::Roster;
use crate::members::survey::{Surveyed, survey};
use crate::members::words::{FLUSHES, Prober};
use crate::model::text::{exact, listed};
use crate::model::{
    Check, CheckOptions, MemberState, MemberStatus, Report, Role, Severity, Target,
};
use crate::reservation::Reservation;

/// The timeout of the sessions that hold a check. If `zk` is killed, others wait this long.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest `syncLimit` that a server is believed.
const MAX_SYNC_LIMIT: Duration = Duration::from_secs(600);

/// Why a member was not stopped, awaited or changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// It is not safe now, and nothing was changed. The text says why. A later attempt may succeed.
    #[error("{0}")]
    Unsafe(String),
    /// The member has not rejoined in time. The text has the last doubt.
    #[error("{0}")]
    NotReady(String),
    /// The request cannot succeed as it is, or its outcome is unknown. The text says what to do.
    #[error("{0}")]
    Invalid(String),
    /// A request to a server has failed.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// How strict the gate is.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GateOptions {
    /// The deadlines of the checks. A skipped check does not close the gate, unless a member fails to commit.
    pub checks: CheckOptions,
    /// Whether a bare majority is enough. By default, all other voters must be sound.
    pub allows_degraded: bool,
    /// Whether the gates refuse if they lack `mntr`, instead of returning a note. Default: no.
    pub is_strict: bool,
    /// `syncLimit` plus one, times `tickTime`, for servers that do not show them. Default: 12 s.
    pub sync_limit: Duration,
    /// A name that no other operator uses. With it, a repeated request is not blocked by its own reservation.
    pub holder: Option<String>,
}

impl Default for GateOptions {
    fn default() -> Self {
        GateOptions {
            checks: CheckOptions::default(),
            allows_degraded: false,
            is_strict: false,
            sync_limit: Duration::from_secs(12),
            holder: None,
        }
    }
}

/// Returns the note about `gap`, which `mntr` would close. With strict options, that is an error.
pub(super) fn without_mntr(gap: &str, options: &GateOptions) -> Result<String, MemberError> {
    let note = format!("{gap}; allow mntr in 4lw.commands.whitelist, or give --admin-port");
    if options.is_strict { Err(MemberError::Invalid(note)) } else { Ok(note) }
}

/// The members of an ensemble, and the doubts about them.
pub(super) struct Proof {
    surveyed: Surveyed,
    pub(super) report: Report,
    pub(super) membership: Membership,
    pub(super) leader: u64,
    pub(super) epoch: i64,
    /// The index in the survey of each server that commits.
    indexes: BTreeMap<u64, usize>,
    /// Why a server that commits is not sound.
    doubts: BTreeMap<u64, String>,
    /// What could not be checked.
    pub(super) notes: Vec<String>,
}

impl Proof {
    /// Surveys the members. The result is complete only after [`hold`](Self::hold).
    pub(super) async fn start(
        target: &Target,
        newcomer: Option<(u64, Hosts)>,
        options: &GateOptions,
    ) -> Result<Proof, MemberError> {
        if target.hosts().is_none() {
            return Err(MemberError::Invalid("a cell in memory has no members".into()));
        }
        let mut surveyed = survey(target, newcomer, &options.checks).await;
        surveyed.add_digests().await;
        Proof::of(surveyed, options)
    }

    pub(super) fn of(surveyed: Surveyed, options: &GateOptions) -> Result<Proof, MemberError> {
        let report = surveyed.survey.judge(&options.checks);
        let mut doubts = BTreeMap::new();
        for finding in report.findings.iter().filter(|it| it.severity == Severity::Failure) {
            let problem = format!("{}: {}", finding.check, finding.evidence);
            match finding.member {
                Some(member) => drop(doubts.insert(member, problem)),
                None if finding.check == Check::Configuration => {
                    return Err(MemberError::Invalid(problem));
                }
                None => return Err(MemberError::Unsafe(problem)),
            }
        }
        let roster = Roster::of(&surveyed.survey);
        let leader = roster.leader();
        let epoch = leader.and_then(|row| row.observed()?.latest().zxid).map(|zxid| zxid >> 32);
        let (membership, leader, epoch) = match (
            &roster.membership,
            leader.map(|it| &it.status),
            epoch,
        ) {
            (_, Some(MemberStatus { role: Some(Role::Standalone), .. }), _) => {
                return Err(MemberError::Invalid("the server is standalone, so it cannot be spared or reconfigured; an ensemble needs server lines in zoo.cfg, and standaloneEnabled=false".into()));
            }
            (None, Some(_), _) => {
                return Err(MemberError::Invalid("the servers do not list their members in /zookeeper/config; this needs the addresses of ZooKeeper 3.5 or later".into()));
            }
            (Some(membership), ..) if membership.has_groups => {
                return Err(MemberError::Invalid(
                    "the votes have groups or weights, for which quorums are not computed".into(),
                ));
            }
            (Some(membership), Some(MemberStatus { id: Some(leader), .. }), Some(epoch)) => {
                (membership.clone(), *leader, epoch)
            }
            _ => {
                return Err(MemberError::Unsafe(format!(
                    "the leader could not be asked: {}",
                    report.summary
                )));
            }
        };
        let committing = roster.rows.iter().filter(|row| row.commits());
        let indexes = committing.filter_map(|row| Some((row.status.id?, row.seen?.0))).collect();
        Ok(Proof {
            report,
            membership,
            leader,
            epoch,
            indexes,
            doubts,
            notes: Vec::new(),
            surveyed,
        })
    }

    /// Returns the member that `name` stands for: an id, an address or a host.
    pub(super) fn find(&self, name: &str) -> Result<(u64, &MemberStatus), MemberError> {
        let members =
            self.membership.members.iter().filter_map(|it| Some((it, self.report.member(it.id)?)));
        let found = members.clone().filter(|(member, status)| {
            name == member.id.to_string()
                || name == member.host
                || status.address.as_deref() == Some(name)
                || status.host() == Some(name)
        });
        match found.collect::<Vec<_>>()[..] {
            [(member, status)] => Ok((member.id, status)),
            ref found => {
                let problem =
                    if found.is_empty() { "is not a member" } else { "names several members" };
                let members = listed(members.map(|(_, status)| status));
                Err(MemberError::Invalid(format!("{name} {problem}; the ensemble has {members}")))
            }
        }
    }

    /// Returns why the server `id` is not sound; `None` if it is.
    pub(super) fn doubt(&self, id: u64) -> Option<String> {
        match self.report.member(id) {
            None => Some(format!("server {id} could not be asked")),
            Some(status) if status.state != MemberState::Ok => Some(described(status)),
            Some(status) if status.role == Some(Role::Voter) => {
                Some(format!("{status} neither leads nor follows"))
            }
            Some(status)
                if id != self.leader
                    && self.observed(id).is_some_and(|it| it.resumption.is_none()) =>
            {
                Some(format!("the leader could not confirm that {status} is in its ensemble"))
            }
            Some(_) => self.doubts.get(&id).cloned(),
        }
    }

    /// Returns what the server `id` has said, if it commits.
    pub(super) fn observed(&self, id: u64) -> Option<&Observed> {
        self.surveyed.survey.servers.get(*self.indexes.get(&id)?)
    }

    /// Returns the first of `voters`, other than the leader, about whose address the others disagree.
    pub(super) fn unreachable_without_leader(&self, voters: &[u64]) -> Option<String> {
        let roster = Roster::of(&self.surveyed.survey);
        let mut others = voters.iter().copied().filter(|id| *id != self.leader);
        others.find_map(|id| {
            // The leader's own file may be the last to be updated. It matters only if the member does not know its address.
            let own = self.observed(id)?.membership();
            let knows_itself =
                own.is_some_and(|it| it.member(id).is_some_and(|it| !it.has_wildcard_host()));
            address_conflict(&roster, id, |viewer| {
                voters.contains(&viewer) && (viewer != self.leader || !knows_itself)
            })
        })
    }

    /// Returns the reservations that the survey has seen.
    pub(super) fn reservations(&self) -> &[Reservation] {
        self.surveyed.survey.reservations.as_deref().unwrap_or_default()
    }

    /// Returns each configuration that a member has. They differ while `zoo.cfg` is being changed.
    pub(super) fn memberships(&self) -> Vec<Membership> {
        let members = self.indexes.iter().filter(|(id, _)| self.membership.member(**id).is_some());
        members
            .filter_map(|(_, index)| self.surveyed.survey.servers.get(*index)?.membership())
            .collect()
    }

    /// Returns the addresses of the servers that commit.
    pub(super) fn addresses(&self) -> Vec<String> {
        let servers =
            self.indexes.values().filter_map(|index| self.surveyed.survey.servers.get(*index));
        servers.map(|server| server.host.clone()).collect()
    }

    fn prober(&self, id: u64) -> Result<&Prober, Error> {
        let prober = self.indexes.get(&id).and_then(|index| self.surveyed.prober(*index));
        prober.ok_or_else(|| ErrorKind::NotSent.into())
    }

    /// Opens a session on the server `id`.
    pub(super) async fn open(&self, id: u64, target: &Target) -> Result<ServerSession, Error> {
        let prober = self.prober(id)?;
        let options = dialer::options(&target.config, None).with_session_timeout(SESSION_TIMEOUT);
        let opening = timeout(prober.probe_timeout, ServerSession::open(&prober.server, &options));
        opening.await.unwrap_or_else(|_| {
            Err(Error::new("connect", prober.server.host(), ErrorKind::Timeout))
        })
    }

    /// Completes the proof for the servers `ids`, and checks that the leader has stayed.
    pub(super) async fn hold(
        &mut self,
        ids: &[u64],
        target: &Target,
        options: &GateOptions,
    ) -> Result<(), MemberError> {
        let servers = &self.surveyed.survey.servers;
        let observed = |id: &u64| servers.get(*self.indexes.get(id)?);
        let shows_disk = |id: &u64| observed(id).is_some_and(|it| it.growth(FLUSHES) > Some(0));
        if ids.contains(&self.leader) && !shows_disk(&self.leader) {
            self.notes.push(without_mntr("the leader's disk could not be checked", options)?);
        }
        let stated = observed(&self.leader).and_then(|it| {
            it.setting("tickTime")?.checked_mul(it.setting("syncLimit")?.checked_add(1)?)
        });
        let limit = stated
            .map_or(options.sync_limit, |millis| Duration::from_millis(millis).min(MAX_SYNC_LIMIT));
        let is_observer = |id: u64| self.membership.member(id).is_some_and(|it| it.is_observer);
        let ids: Vec<_> = ids.iter().copied().filter(|id| self.doubt(*id).is_none()).collect();
        let is_proven = |id: &u64| shows_disk(id) || *id == self.leader || is_observer(*id);
        // All are held equally long, so that no proof is old when the last one ends.
        let time = if ids.iter().all(is_proven) { Duration::ZERO } else { limit };
        let holds: Vec<_> = ids.iter().map(|id| self.hold_one(*id, time, target)).collect();
        let doubts: Vec<_> = join_all(holds).await.into_iter().flatten().collect();
        self.doubts.extend(doubts);
        let reply = self.prober(self.leader)?.srvr().await;
        let now = parse(&reply);
        if now.mode != Some("leader") || now.zxid.map(|zxid| zxid >> 32) != Some(self.epoch) {
            return Err(MemberError::Unsafe(format!(
                "the leader, member {}, was lost during the check",
                self.leader
            )));
        }
        Ok(())
    }

    /// Commits through the server `id` before and after `time`, on one connection. Returns a doubt if that fails.
    async fn hold_one(&self, id: u64, time: Duration, target: &Target) -> Option<(u64, String)> {
        let holding = async {
            let session = self.open(id, target).await.map_err(|err| err.to_string())?;
            let held = async {
                if !has_opened(id, session.id()) {
                    return Err("its address leads to another server, too".into());
                }
                session
                    .sync("/")
                    .await
                    .map_err(|err| format!("it commits no transaction: {}", err.kind()))?;
                sleep(time).await;
                session.sync("/").await.map_err(|_| {
                    format!("it stopped committing within {}; it may have failed, or its disk may have stalled", exact(time))
                })
            };
            let held = held.await;
            // A session that cannot be closed expires.
            let _ = session.close().await;
            held
        };
        holding.await.err().map(|why: String| (id, format!("member {id}: {why}")))
    }
}
