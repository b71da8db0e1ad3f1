//! `Proof`: which members are caught up and vote, right now, and what could not be checked.
//!
//! A member is *healthy* if the configuration has it, a transaction commits through its own session, and it writes its
//! log. Only `mntr` or the admin server shows the last, so gates need one of them.
//!
//! A *gate* is `reserve_stop` or `wait_for`. It begins with [`Proof::survey`], which probes all servers. It
//! then adds the slower checks that it needs, such as [`Proof::with_trees`], and ends with [`Proof::confirm`], because
//! a member may have failed meanwhile.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use zkcells::internal::servers::ServerSession;
use zkcells::{Conn as _, ConnExt as _, Error, ErrorKind};
use zkcells_wire::membership::Membership;

use crate::members::judge::{NO_MEMBERSHIP, OUTNUMBERED, address_conflict};
use crate::members::observed::{Observed, epoch_of, has_opened, parse};
use crate::members::pace::Pace;
use crate::members::roster::Roster;
use crate::members::survey::{Surveyed, survey};
use crate::members::unchecked::{NEEDS_FILES, NO_VIEW_OF_PEERS, WORD_TIMED_OUT};
use crate::members::words::{FLUSHES, WordReply};
use crate::model::text::{grouped, listed};
use crate::model::{
    Check, CheckOptions, Checklist, Finding, MemberState, MemberStatus, Report, Role, Severity,
    Target, Unchecked,
};
use crate::reservation::Reservation;

/// The checks of each member on which a gate relies.
const OF_EACH_MEMBER: [Check; 5] = [
    Check::NotOneEnsemble,
    Check::TreesDiffer,
    Check::DiskStalled,
    Check::ConfigsDiffer,
    Check::FrequentElections,
];
/// The checks of the voters that must elect the next leader.
const BEFORE_ELECTION: [Check; 4] =
    [Check::AddressesDiffer, Check::NextElection, Check::CertificateExpires, Check::DiskFull];

/// The leader may not stop if a voter's client port has a certificate with less time left, because the voter may use
/// the same certificate for the election.
const MIN_CERTIFICATE_TIME: Duration = Duration::from_secs(600);
/// How many nodes are compared between two messages.
const NODES_PER_MESSAGE: usize = 500_000;
/// The comparison of a smaller tree starts without a message.
const MIN_ANNOUNCED_NODES: usize = 50_000;
/// The timeout of the sessions that hold a check. If `zk` is killed, others wait this long.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// What to do about a member that shows no metrics.
const ALLOW_MNTR: &str = "pass --admin-port, or add mntr to 4lw.commands.whitelist and restart by hand, as in \
    \"Allow more four-letter words\" in the operating guide";

/// Why a member was not stopped or awaited.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    /// The gate refuses for now, and nothing was changed. The text explains why. A later attempt may succeed.
    #[error("{0}")]
    Unsafe(String),
    /// The member has not rejoined in time. The text has the last reason.
    #[error("{0}")]
    NotReady(String),
    /// The request cannot succeed as it is. The text explains what to do.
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
    /// Whether a bare majority is enough. By default, all other voters must be healthy.
    pub allows_degraded: bool,
    /// Whether the gates refuse if a check that is not skipped cannot be made. Default: no.
    pub is_strict: bool,
    /// Gets the progress of long steps, and advice that cannot wait for the result. Default: ignores them.
    pub on_message: fn(&str),
}

impl Default for GateOptions {
    fn default() -> Self {
        GateOptions {
            checks: CheckOptions::default(),
            allows_degraded: false,
            is_strict: false,
            on_message: |_| {},
        }
    }
}

/// The members of an ensemble, and their problems.
pub(super) struct Proof {
    surveyed: Surveyed,
    pub(super) report: Report,
    pub(super) membership: Membership,
    /// `None` if it cannot be reached, or has not committed.
    pub(super) leader: Option<u64>,
    pub(super) epoch: i64,
    /// The index in the survey of the leader, or else of another server that commits.
    reference: usize,
    /// The index in the survey of each server that commits.
    indexes: BTreeMap<u64, usize>,
    /// Whether the leader has lost at least as many followers as there are voters that seem unhealthy.
    confirms_down: bool,
    /// Why a server is not healthy, although its state does not show that.
    problems: BTreeMap<u64, String>,
    /// The checks on which the gate has relied so far.
    checks: Checklist,
}

impl Proof {
    /// Surveys the members. The result is complete only after [`confirm`](Self::confirm).
    pub(super) async fn start(
        target: &Target,
        options: &GateOptions,
    ) -> Result<Proof, MemberError> {
        Proof::of(Self::survey(target, options).await?, options)
    }

    /// Like [`start`](Self::start), but fails if no member shows its metrics.
    pub(super) async fn start_with_metrics(
        target: &Target,
        options: &GateOptions,
    ) -> Result<Self, MemberError> {
        let mut proof = Self::start(target, options).await?;
        if proof.require_metrics().is_err() {
            // An election that begins during the survey hides the metrics, too.
            proof = Self::start(target, options).await?;
            proof.require_metrics()?;
        }
        Ok(proof)
    }

    pub(super) async fn survey(
        target: &Target,
        options: &GateOptions,
    ) -> Result<Surveyed, MemberError> {
        if target.hosts().is_none() {
            return Err(MemberError::Invalid("a cell in memory has no members".into()));
        }
        let mut surveyed = survey(target, &options.checks).await;
        surveyed.add_digests().await;
        Ok(surveyed)
    }

    /// Judges a survey. Fails if the ensemble as a whole is unhealthy, or is of a kind that gates do not support.
    pub(super) fn of(surveyed: Surveyed, options: &GateOptions) -> Result<Proof, MemberError> {
        let report = surveyed.survey.judge(&options.checks);
        let problems = member_problems(&report)?;
        let roster = Roster::of(&surveyed.survey);
        let invalid = |why: &str| Err(MemberError::Invalid(why.into()));
        if let Some(problem) = roster.balancer_problem() {
            return Err(MemberError::Unsafe(problem));
        }
        let reference = surveyed.survey.reference().and_then(|index| {
            let server = surveyed.survey.servers.get(index).filter(|it| !it.is_gateway())?;
            Some((index, server.latest()))
        });
        let Some((reference, srvr)) = reference else {
            return Err(MemberError::Unsafe(format!(
                "the members cannot be checked: {}",
                report.summary
            )));
        };
        if srvr.mode == Some("standalone") {
            return invalid(
                "the server is standalone, so it cannot be spared; an ensemble needs server lines in zoo.cfg, and standaloneEnabled=false",
            );
        }
        let (Some(membership), Some(zxid)) = (roster.membership.clone(), srvr.zxid) else {
            return invalid(NO_MEMBERSHIP);
        };
        if membership.has_groups {
            return invalid("hierarchical quorums (groups or weights) are not supported");
        }
        if roster.is_outnumbered() {
            return Err(MemberError::Unsafe(OUTNUMBERED.into()));
        }
        let leader = roster.leader().and_then(|row| row.status.id);
        let committing = roster.rows.iter().filter(|row| row.commits());
        let indexes =
            committing.filter_map(|row| Some((row.status.id?, row.survey_index()?))).collect();
        let suspects = roster.voters().filter(|row| row.status.state != MemberState::Ok);
        Ok(Proof {
            confirms_down: roster.lost_followers().is_some_and(|lost| lost >= suspects.count()),
            report,
            membership,
            leader,
            epoch: epoch_of(zxid),
            reference,
            indexes,
            problems,
            checks: Checklist::default(),
            surveyed,
        })
    }

    /// Fails if no member shows the metrics that gates need. If only some lack them, that is their `problem`.
    pub(super) fn require_metrics(&self) -> Result<(), MemberError> {
        let servers = &self.surveyed.survey.servers;
        if servers.iter().any(|it| it.metric(FLUSHES).is_some()) {
            return Ok(());
        }
        if servers.iter().any(|it| it.metrics.is_some()) {
            let why = "mntr lacks the metrics of ZooKeeper 3.6 and later; check metricsProvider.className, or restart the members by hand";
            return Err(MemberError::Invalid(why.into()));
        }
        if servers.iter().any(|it| it.has_timed_out) {
            return Err(MemberError::Unsafe(format!(
                "no member replies to mntr: {WORD_TIMED_OUT}"
            )));
        }
        let admin = servers.iter().find_map(|it| it.admin_problem.as_ref());
        let admin =
            admin.map(|why| format!(" (no admin server was found; {why})")).unwrap_or_default();
        Err(MemberError::Invalid(format!(
            "no member replies to mntr{admin}, so a stalled disk or a restart would go unnoticed; {ALLOW_MNTR}"
        )))
    }

    /// Compares the nodes of all members, unless each shows a digest. Then it surveys them again.
    pub(super) async fn with_trees(
        self,
        target: &Target,
        options: &GateOptions,
    ) -> Result<Proof, MemberError> {
        if !options.checks.wants(Check::TreesDiffer)
            || self.indexes.len() < 2
            || self.surveyed.survey.why_trees_unchecked().is_none()
        {
            return Ok(self);
        }
        let on_message = options.on_message;
        let nodes = self.report.members.iter().filter_map(|it| it.nodes).max().unwrap_or_default();
        if nodes as usize >= MIN_ANNOUNCED_NODES {
            on_message(&format!(
                "comparing {} nodes, because not all members show a digest",
                grouped(nodes)
            ));
        }
        let total = AtomicUsize::new(0);
        let count = |nodes| {
            let before = total.fetch_add(nodes, Ordering::Relaxed);
            if (before + nodes) / NODES_PER_MESSAGE > before / NODES_PER_MESSAGE {
                on_message(&format!("{} nodes compared", grouped((before + nodes) as u64)));
            }
        };
        let mut pace = Pace::new(&options.checks, &count);
        let trees = self.surveyed.compare_trees(target, &options.checks, &mut pace).await;
        // That may have taken minutes.
        let mut surveyed = Self::survey(target, options).await?;
        surveyed.survey.trees = Some(trees);
        Proof::of(surveyed, options)
    }

    /// Fails if [`with_trees`](Self::with_trees) has missed a member that may be running.
    ///
    /// An election needs this, because the next leader's tree may be copied to the others.
    pub(super) fn require_all_trees(&self, options: &GateOptions) -> Result<(), MemberError> {
        if !options.checks.wants(Check::TreesDiffer) {
            return Ok(());
        }
        if let Some(it) = self.membership.voters().find(|it| self.is_unchecked_voter(it.id)) {
            return Err(MemberError::Unsafe(self.uncompared(&format!(
                "member {} is unreachable; list its address, or repair its port forward; if its machine is off, recover the other voters, so that the leader can confirm that it is down",
                it.id
            ))));
        }
        let Some(trees) = &self.surveyed.survey.trees else { return Ok(()) };
        let compared = trees.groups.concat();
        // Only a member that was left out causes a refusal here, and not an unreadable or busy node.
        let lacks_member = self.indexes.keys().any(|id| !compared.contains(id));
        match self.surveyed.survey.why_trees_unchecked().filter(|_| lacks_member) {
            Some(why) => {
                Err(MemberError::Unsafe(self.uncompared(&format!("{why}, or allow hash"))))
            }
            None => Ok(()),
        }
    }

    /// Returns the refusal for trees that cannot be compared. It names a known difference, which `--skip` would hide.
    fn uncompared(&self, why: &str) -> String {
        let known = self.report.findings.iter().find(|it| it.check == Check::TreesDiffer);
        let known = known.map(|it| format!("{}: {}; ", it.check, it.evidence)).unwrap_or_default();
        format!(
            "{known}a member with another tree could erase confirmed writes, and the trees cannot be compared: {why}; \
             --skip trees-differ accepts that risk, and also ignores any difference that is known"
        )
    }

    /// Fails if [`with_trees`](Self::with_trees) could not read a node, unless all members are known to compute digests.
    ///
    /// Nothing else would ever show that such a node differs.
    pub(super) fn require_readable_trees(&self) -> Result<(), MemberError> {
        let survey = &self.surveyed.survey;
        let unreadable = survey.trees.as_ref().and_then(|trees| trees.unreadable.as_ref());
        let has_digests = |id: u64| self.observed(id).and_then(|it| it.has_digests());
        let doubtful = self.indexes.keys().find(|id| has_digests(**id) != Some(true));
        let Some((path, id)) = unreadable.zip(doubtful) else { return Ok(()) };
        let (why, other_way) = match has_digests(*id) {
            Some(_) => ("has digest.enabled=false", ""),
            None => ("has shown no digest", ", or allow hash, which lists one after 128 writes"),
        };
        Err(MemberError::Invalid(self.uncompared(&format!(
            "{path}: permission denied, and member {id} {why}; \
             pass --auth credentials that may read every node{other_way}"
        ))))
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

    /// Returns why the server `id` is not healthy; `None` if it is.
    pub(super) fn problem(&self, id: u64) -> Option<String> {
        let Some(status) = self.report.member(id) else {
            return Some(format!("server {id} could not be queried"));
        };
        let writes_log = self.observed(id).is_some_and(|it| it.growth(FLUSHES) > Some(0));
        let is_reference = self.indexes.get(&id) == Some(&self.reference);
        match status.state {
            MemberState::Unchecked if status.address.is_none() => {
                Some(format!("{} (list its address)", status.with_problem()))
            }
            MemberState::Ok if status.role == Some(Role::Voter) => {
                Some(format!("{status} neither leads nor follows"))
            }
            MemberState::Ok
                if !is_reference && self.observed(id).is_some_and(|it| it.resumption.is_none()) =>
            {
                Some(format!("the leader could not confirm that {status} is in its ensemble"))
            }
            MemberState::Ok if self.observed(id).is_none_or(|it| it.metrics.is_none()) => {
                let is_late = self.observed(id).is_some_and(|it| it.has_timed_out);
                let advice = if is_late { WORD_TIMED_OUT } else { ALLOW_MNTR };
                Some(format!("{status} does not reply to mntr ({advice})"))
            }
            // An observer acknowledges nothing, and need not keep a log.
            MemberState::Ok if !writes_log && status.role != Some(Role::Observer) => {
                Some(format!("mntr does not show that {status} writes its transaction log"))
            }
            MemberState::Ok => self.problems.get(&id).cloned(),
            _ => Some(status.with_problem()),
        }
    }

    /// Whether `id` is a voter that may be healthy or down, because this machine could not ask it.
    fn is_unchecked_voter(&self, id: u64) -> bool {
        let voter = self.report.member(id).filter(|it| it.role == Some(Role::Voter));
        voter.is_some_and(|it| match it.state {
            MemberState::Unchecked => true,
            // A forwarded port can refuse connections while its member runs.
            MemberState::Down => !self.confirms_down && !self.has_refused(id),
            _ => false,
        })
    }

    /// Whether the member `id` refuses connections at its own address. A forwarded port may do that by itself.
    pub(super) fn has_refused(&self, id: u64) -> bool {
        self.report.member(id).is_some_and(|it| it.state == MemberState::Down)
            && Roster::of(&self.surveyed.survey).rows.iter().any(|row| {
                row.status.id == Some(id)
                    && row.observed().is_some_and(|it| {
                        it.expected_id == Some(id) && matches!(it.srvr, WordReply::Refused(_))
                    })
            })
    }

    /// Whether an election may follow if the member `id` stops.
    ///
    /// If the leader is unknown, even a voter that refuses this machine's connections may be the one.
    pub(super) fn may_lead(&self, id: u64) -> bool {
        let is_possible = |it: &MemberStatus| matches!(it.role, Some(Role::Voter | Role::Leader));
        self.leader
            .map_or_else(|| self.report.member(id).is_some_and(is_possible), |leader| leader == id)
    }

    /// Adds the election and quorum ports of the voters that commit to the report.
    pub(super) async fn probe_ports(&mut self, options: &GateOptions) {
        if options.checks.wants(Check::PeerPort) {
            self.surveyed.survey.add_peer_ports().await;
            self.report = self.surveyed.survey.judge(&options.checks);
            let committing: Vec<_> = self.indexes.keys().copied().collect();
            self.checks.require(&[Check::PeerPort], &options.checks);
            self.record(Check::PeerPort, &committing);
        }
    }

    /// Fails if a member other than `leaving` keeps looking for a leader, or has a closed port or a wrong tree.
    ///
    /// No majority makes up for such a tree: its member can win the next election, and copy it to the others.
    pub(super) fn check_others(&self, leaving: u64) -> Result<(), MemberError> {
        self.check_findings(
            &[Check::FrequentElections, Check::PeerPort, Check::TreesDiffer],
            leaving,
        )
    }

    /// Fails if one of `checks` has a finding about a member other than `leaving`.
    pub(super) fn check_findings(&self, checks: &[Check], leaving: u64) -> Result<(), MemberError> {
        let is_obstacle = |it: &&Finding| checks.contains(&it.check) && it.member != Some(leaving);
        self.report.findings.iter().find(is_obstacle).map_or(Ok(()), |it| Err(refusal(it)))
    }

    /// Whether the members list different voters.
    pub(super) fn has_different_voters(&self, options: &GateOptions) -> bool {
        let ids = |it: &Membership| it.voters().map(|voter| voter.id).collect::<Vec<_>>();
        options.checks.wants(Check::ConfigsDiffer)
            && self.memberships().iter().any(|it| ids(it) != ids(&self.membership))
    }

    /// Fails if `voters` could not elect a leader after `leaving` has stopped, as far as that shows from here.
    pub(super) fn check_election(
        &mut self,
        leaving: u64,
        voters: &[u64],
        options: &GateOptions,
    ) -> Result<(), MemberError> {
        if options.checks.wants(Check::AddressesDiffer)
            && let Some(problem) = self.conflicting_address(leaving, voters)
        {
            return Err(MemberError::Unsafe(format!(
                "the others may not elect a leader: {problem}; correct that, or use --skip addresses-differ if all these addresses work"
            )));
        }
        let report = self.surveyed.survey.judge(&options.checks);
        let is_obstacle = |it: &&Finding| {
            let is_imminent =
                it.seconds_left.is_none_or(|left| left < MIN_CERTIFICATE_TIME.as_secs());
            it.member.is_some_and(|id| voters.contains(&id))
                && (it.check == Check::PeerPort
                    || (it.check == Check::CertificateExpires && is_imminent))
        };
        if let Some(finding) = report.findings.iter().find(is_obstacle) {
            return Err(refusal(finding));
        }
        self.checks.require(&BEFORE_ELECTION, &options.checks);
        self.checks.leave(&[Check::NextElection], NO_VIEW_OF_PEERS);
        self.checks.leave(&[Check::DiskFull], NEEDS_FILES);
        let healthy: Vec<_> =
            voters.iter().copied().filter(|id| self.problem(*id).is_none()).collect();
        for check in BEFORE_ELECTION {
            self.record(check, &healthy);
        }
        Ok(())
    }

    /// Records whether `check` could be made for all the servers `ids`.
    fn record(&mut self, check: Check, ids: &[u64]) {
        let survey = &self.surveyed.survey;
        let roster = Roster::of(survey);
        let mut rows =
            roster.rows.iter().filter(|row| row.status.id.is_some_and(|id| ids.contains(&id)));
        self.checks.record(check, rows.find_map(|row| survey.why_unchecked(check, row)));
    }

    /// Returns what the gate could not check. With strict options, that is an error.
    pub(super) fn unchecked(&self, options: &GateOptions) -> Result<Vec<Unchecked>, MemberError> {
        let unchecked = self.checks.unchecked();
        if unchecked.is_empty() || !options.is_strict {
            return Ok(unchecked);
        }
        let reasons: Vec<_> =
            unchecked.iter().map(|it| format!("{} ({})", it.check, it.reason)).collect();
        let names: Vec<_> = unchecked.iter().map(|it| it.check.name()).collect();
        Err(MemberError::Invalid(format!(
            "--strict refuses to continue with incomplete checks: {}; to accept that, add --skip {}",
            reasons.join(", "),
            names.join(",")
        )))
    }

    /// Returns what the server `id` has reported, if it commits.
    pub(super) fn observed(&self, id: u64) -> Option<&Observed> {
        self.surveyed.survey.servers.get(*self.indexes.get(&id)?)
    }

    /// Describes the first conflict about the address of one of `voters`, among them and the leader `leaving`.
    fn conflicting_address(&self, leaving: u64, voters: &[u64]) -> Option<String> {
        let roster = Roster::of(&self.surveyed.survey);
        voters.iter().copied().find_map(|id| {
            // The leader's own file may be the last to be updated. It matters only if the member does not know its address.
            let own = self.observed(id)?.membership();
            let knows_itself =
                own.is_some_and(|it| it.member(id).is_some_and(|it| !it.has_wildcard_host()));
            address_conflict(&roster, id, |viewer| {
                voters.contains(&viewer) || (viewer == leaving && !knows_itself)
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

    /// Opens a session on the leader, or else on another member.
    pub(super) async fn open(&self, target: &Target) -> Result<ServerSession, Error> {
        self.open_at(self.reference, target).await
    }

    async fn open_at(&self, index: usize, target: &Target) -> Result<ServerSession, Error> {
        let options = target.config.session_options(None).with_session_timeout(SESSION_TIMEOUT);
        // Reservations are created in a `multi`, often during an upgrade, and this session does not look at versions.
        self.surveyed.open(index, &options.with_tunnel()).await
    }

    /// Records what cannot be checked about the servers in `ids` that may be healthy.
    pub(super) fn rely_on(&mut self, ids: &[u64], options: &GateOptions) {
        let may_be_healthy = |id: &u64| self.problem(*id).is_none() || self.is_unchecked_voter(*id);
        let ids: Vec<_> = ids.iter().copied().filter(may_be_healthy).collect();
        self.checks.require(&OF_EACH_MEMBER, &options.checks);
        for check in OF_EACH_MEMBER {
            self.record(check, &ids);
        }
    }

    /// Records whether the tree of each voter was compared, including those on which the quorum does not rely.
    pub(super) fn record_all_trees(&mut self, options: &GateOptions) {
        let voters: Vec<_> = self.membership.voters().map(|it| it.id).collect();
        self.checks.require(&[Check::TreesDiffer], &options.checks);
        self.record(Check::TreesDiffer, &voters);
    }

    /// Completes the proof for the servers in `ids` that seem healthy, and checks that the leader has stayed.
    pub(super) async fn confirm(
        &mut self,
        ids: &[u64],
        target: &Target,
        options: &GateOptions,
    ) -> Result<(), MemberError> {
        self.rely_on(ids, options);
        let ids: Vec<_> = ids.iter().copied().filter(|id| self.problem(*id).is_none()).collect();
        let commits: Vec<_> = ids.iter().map(|id| self.commit_through(*id, target)).collect();
        let problems: Vec<_> = join_all(commits).await.into_iter().flatten().collect();
        self.problems.extend(problems);
        let prober = self.surveyed.prober(self.reference).ok_or(Error::from(ErrorKind::NotSent))?;
        self.check_no_election(&prober.srvr().await)
    }

    /// Fails unless the reference server's `reply` to `srvr` has the same role and epoch as in the survey.
    pub(super) fn check_no_election(&self, reply: &WordReply) -> Result<(), MemberError> {
        let servers = &self.surveyed.survey.servers;
        let server = servers.get(self.reference).ok_or(Error::from(ErrorKind::NotSent))?;
        let now = parse(reply);
        let problem = match now.zxid {
            Some(zxid) if epoch_of(zxid) == self.epoch && now.mode == server.latest().mode => {
                return Ok(());
            }
            None if !now.is_not_serving => {
                "did not reply to srvr at the end of the check; try again, or with a longer --probe-timeout"
            }
            _ => "has left its quorum during the check, as in an election; try again",
        };
        Err(MemberError::Unsafe(format!("{} {problem}", server.host)))
    }

    /// Commits through the server `id` once more. Returns why that has failed.
    async fn commit_through(&self, id: u64, target: &Target) -> Option<(u64, String)> {
        let committing = async {
            let index = self.indexes.get(&id).ok_or("it commits no transaction")?;
            let session = self.open_at(*index, target).await.map_err(|err| err.to_string())?;
            let synced = session.sync("/").await;
            // A session that cannot be closed expires.
            let _ = session.close().await;
            if !has_opened(id, session.id()) {
                return Err("its address also reaches another server".into());
            }
            synced.map_err(|err| format!("it commits no transaction: {}", err.kind()))
        };
        committing.await.err().map(|why: String| (id, format!("member {id}: {why}")))
    }
}

/// Returns the failures in `report` by member id. A failure of the whole ensemble is an error.
fn member_problems(report: &Report) -> Result<BTreeMap<u64, String>, MemberError> {
    let mut problems = BTreeMap::new();
    for finding in report.findings.iter().filter(|it| it.severity == Severity::Failure) {
        let Finding { check, evidence, advice, .. } = finding;
        let problem = format!("{check}: {evidence}");
        if let Some(member) = finding.member {
            problems.insert(member, problem);
            continue;
        }
        return Err(match *check {
            Check::Configuration | Check::CertificateExpires => MemberError::Invalid(problem),
            Check::NoQuorum if report.members.len() == 1 => MemberError::Unsafe(format!(
                "{evidence}; one address cannot show whether the others have a quorum, so list all members"
            )),
            Check::NoQuorum => MemberError::Unsafe(format!(
                "{problem}. If these are all the members, no gate is needed: {advice}"
            )),
            _ => MemberError::Unsafe(format!("{problem}; {advice}")),
        });
    }
    Ok(problems)
}

/// Returns the refusal for `finding`, which the operator can skip.
pub(super) fn refusal(Finding { check, evidence, advice, .. }: &Finding) -> MemberError {
    MemberError::Unsafe(format!(
        "{check}: {evidence}; {advice}; or accept that with --skip {check}"
    ))
}
