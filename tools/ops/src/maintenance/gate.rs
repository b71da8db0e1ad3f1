//! The gate around a restart: `reserve_stop` before it, and `wait_for` after it.
//!
//! The *gate* lets one member stop at a time. It decides on a [`Proof`], which is a fresh health check of all members,
//! and stores its approval in the ensemble as a [`Reservation`]. A member can be *spared* if the others keep a quorum
//! without it.
//!
//! An operator first stores its *claim*, which names the member, in an ephemeral *lock node* that excludes other
//! operators. If the proof then succeeds, a persistent reservation replaces that node, and the caller gets a [`Permit`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use zkcells::internal::servers::ServerSession;
use zkcells::{Conn, ConnExt as _, ZkPath};
use zkcells_wire::membership::Membership;

use super::proof::{GateOptions, MemberError, Proof, refusal};
use crate::members::Survey;
use crate::members::judge::wildcard_address;
use crate::members::observed::Observed;
use crate::members::survey::survey;
use crate::members::words::WordReply;
use crate::model::text::exact;
use crate::model::{Check, MemberState, MemberStatus, Target, Unchecked};
use crate::reservation::{self, Reservation, ReservationData, Run};

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// How long a wait accepts that no server commits. A normal election is shorter, even after the usual `syncLimit`.
const ELECTION_TIME: Duration = Duration::from_secs(15);

/// If two session ids of a server are nearer than this, it has not left the quorum between them, unless its machine has
/// rebooted.
///
/// When a server joins a leader, it sets its next session id from its clock: milliseconds, shifted left by 16 bits.
/// Each session then adds 1. So joins that are 256 ms apart already give ids that are 2^24 apart.
const SAME_TERM_DISTANCE: u64 = 1 << 24;

/// How much the clocks of two successive leaders may differ.
const CLOCK_SKEW: Duration = Duration::from_secs(5);

/// The approval of a gate. It says what is in sync now, and cannot promise that the next election succeeds.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Permit {
    /// The id of the member.
    pub id: u64,
    /// The member, as it was just seen.
    pub member: MemberStatus,
    /// Whether some other voter is not known to be in sync.
    pub is_degraded: bool,
    /// What could not be checked.
    pub unchecked: Vec<Unchecked>,
    /// What else the operator should know.
    pub notes: Vec<String>,
    /// Whether its stop may cause an election.
    pub(super) may_lead: bool,
    /// The epoch of the leader. Each election raises it.
    pub(super) epoch: i64,
}

impl Permit {
    fn new(name: &str, proof: &Proof, options: &GateOptions) -> Result<Self, MemberError> {
        let (id, member) = proof.find(name)?;
        let differences = proof.report.findings.iter().filter(|it| it.check == Check::TreesDiffer);
        Ok(Permit {
            id,
            member: member.clone(),
            is_degraded: other_voters(proof, id).iter().any(|it| proof.problem(*it).is_some()),
            unchecked: proof.unchecked(options)?,
            notes: differences
                .map(|it| format!("{}: {}; {}", it.check, it.evidence, it.advice))
                .collect(),
            may_lead: proof.may_lead(id),
            epoch: proof.epoch,
        })
    }
}

/// Reserves `member`, which is an id, an address or a host, if the ensemble can spare it. Tries for `wait`.
///
/// All other voters must be caught up and voting. The reservation makes the gate refuse everybody else, until
/// [`wait_for`] or [`release`] clears it. It needs `mntr` or the admin server. Without digests, it compares the trees of
/// all members.
///
/// # Limits
///
/// `zk member can-stop --help` and "Limits of the gates" in `etc/docs/operating.md` list when the gate refuses, and
/// what it cannot check. In addition:
///
/// - A voter that does not commit, or a node that may not be read, leaves `trees-differ` unchecked.
/// - A voter whose machine is off, or whose port forward refuses connections, is treated as unreachable rather than
///   down, unless `mntr` shows that the leader has lost it.
///
/// # Examples
///
/// ```no_run
/// # async fn restart(target: &zkcells_ops::Target) -> Result<(), zkcells_ops::MemberError> {
/// use std::time::Duration;
/// let options = zkcells_ops::GateOptions::default();
/// zkcells_ops::reserve_stop(target, "2", Duration::ZERO, &options).await?;
/// // Restart member 2 here.
/// zkcells_ops::wait_for(target, "2", Duration::from_secs(300), &options).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `Unsafe` if the member cannot be spared. `Invalid` if there is no such member, if the ensemble is standalone or has
/// weighted votes, if no member shows its metrics, if digests may be off and a node may not be read, or if strict options
/// meet something unchecked.
/// `Failed` if the reservation cannot be stored; after `OutcomeUnknown` it may exist.
///
/// # Cancel safety
///
/// If the future is dropped, the gate stays closed until its session expires, or, at the last step, until [`release`].
pub async fn reserve_stop(
    target: &Target,
    member: &str,
    wait: Duration,
    options: &GateOptions,
) -> Result<Permit, MemberError> {
    let start = Instant::now();
    loop {
        match try_to_reserve(target, member, options).await {
            // With jitter, because operators that wait would otherwise keep meeting.
            Err(MemberError::Unsafe(_)) if start.elapsed() < wait => {
                sleep(PAUSE.mul_f64(1.0 + fastrand::f64())).await
            }
            result => return result,
        }
    }
}

async fn try_to_reserve(
    target: &Target,
    name: &str,
    options: &GateOptions,
) -> Result<Permit, MemberError> {
    let first = Proof::start_with_metrics(target, options).await?;
    let (id, _) = first.find(name)?;
    check_spare(&first, id, options)?;
    let claim = ReservationData::new(id);
    let (session, lock_node) = exclude_others(&first, target, &claim).await?;
    let granted = check_and_grant(&session, &lock_node, claim, target, name, options).await;
    // If the session cannot be closed, it expires, and its lock node with it.
    let _ = session.close().await;
    granted
}

/// Checks the members while `lock_node` excludes other operators, and turns that node into a reservation.
async fn check_and_grant(
    session: &ServerSession,
    lock_node: &ZkPath,
    mut claim: ReservationData,
    target: &Target,
    name: &str,
    options: &GateOptions,
) -> Result<Permit, MemberError> {
    let id = claim.member;
    // Only a proof from within the reservation counts: another operator may have finished just before.
    let proof = Proof::start(target, options).await?;
    // Unless all members show a digest, their trees are compared node by node.
    let mut proof = proof.with_trees(target, options).await?;
    // Even a follower needs the others' election ports, to find the leader after its restart.
    proof.probe_ports(options).await;
    let others = other_voters(&proof, id);
    check_spare(&proof, id, options)?;
    if proof.may_lead(id) {
        // The next leader's tree may be copied to the others, so the comparison must not have missed a running member.
        proof.require_all_trees(options)?;
        proof.check_election(id, &others, options)?;
    }
    // Each healthy voter that remains must commit a transaction, and the leader must still be the same.
    proof.confirm(&others, target, options).await?;
    // `confirm` may have found further problems.
    check_spare(&proof, id, options)?;
    // The permit reports an uncompared tree even for a voter on which the quorum does not rely.
    proof.record_all_trees(options);
    claim.run = run_of(&proof, id);
    let permit = Permit::new(name, &proof, options)?;
    reservation::grant(session, lock_node, &claim).await?;
    Ok(permit)
}

pub(super) fn other_voters(proof: &Proof, id: u64) -> Vec<u64> {
    proof.membership.voters().map(|it| it.id).filter(|other| *other != id).collect()
}

/// Opens a session, and stores `claim` in it. Returns the session and its node.
async fn exclude_others(
    proof: &Proof,
    target: &Target,
    claim: &ReservationData,
) -> Result<(ServerSession, ZkPath), MemberError> {
    let session = proof.open(target).await.map_err(|err| MemberError::Unsafe(err.to_string()))?;
    let top_acl = reservation::directory_acl(&target.config);
    let err = match reservation::begin(&session, &top_acl, claim).await {
        Ok(Ok(lock_node)) => return Ok((session, lock_node)),
        Ok(Err(existing_reservation)) => in_the_way(&existing_reservation),
        Err(err) => err.into(),
    };
    // A session that cannot be closed expires.
    let _ = session.close().await;
    Err(err)
}

/// Returns the refusal for an operator who is blocked by the reservation `other`.
pub(super) fn in_the_way(other: &Reservation) -> MemberError {
    let member = other.claim.member;
    if !other.is_granted {
        return MemberError::Unsafe(other.to_string());
    }
    MemberError::Unsafe(format!(
        "{other}. After its restart, run \"zk member wait {member}\". If it will not be stopped, run \"zk member release {member}\""
    ))
}

/// Returns the values that identify the current process of the member `id`.
fn run_of(proof: &Proof, id: u64) -> Run {
    let server = proof.observed(id);
    let metric = |name| server.and_then(|it| it.metric(name));
    Run {
        was_down: proof.has_refused(id),
        session: server.and_then(Observed::session),
        elections: metric("looking_count"),
        loads: metric("cnt_dbinittime"),
        load_times: [metric("sum_dbinittime"), metric("sum_startup_snap_load_time")],
    }
}

/// Whether a reserved member is a new process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Restart {
    Yes,
    No,
    /// The evidence, given here, also fits the old process. So the reservation stays.
    Unclear(&'static str),
}

/// Compares the process of a server `now` with the one `before`.
///
/// An election or a long pause also makes a server join anew, and `srst` resets its counters. So each sign can mislead
/// alone. `has_rejoined` says whether its uptime is shorter than the age of the reservation.
fn has_restarted(before: Run, now: Run, has_rejoined: Option<bool>) -> Restart {
    if before.was_down {
        return Restart::Yes;
    }
    let sessions = before.session.zip(now.session);
    let is_same_term =
        sessions.is_some_and(|(earlier, later)| earlier.abs_diff(later) < SAME_TERM_DISTANCE);
    // A process loads its tree once, unless it must drop transactions. So if the server reports a single load, and its
    // figures differ from the earlier ones, it is a new process.
    let has_comparable_single_load = before.loads.is_some() && now.loads == Some(1);
    if has_comparable_single_load
        && (before.loads, before.load_times) != (now.loads, now.load_times)
    {
        return Restart::Yes;
    }
    if has_rejoined == Some(false) {
        return Restart::No;
    }
    if is_same_term {
        return Restart::Unclear("its session ids show no rejoin");
    }
    if now.loads.is_none_or(|loads| loads == 0) {
        return Restart::Unclear("it has rejoined, but srst has reset its counters");
    }
    // To rejoin, the old process would have entered another election, so its count would have grown.
    match (before.elections, now.elections) {
        (Some(earlier), Some(later)) if later <= earlier => Restart::Yes,
        // The earlier count is unknown, but the old process would have at least two: its start and its rejoin.
        (None, Some(1)) => Restart::Yes,
        _ => Restart::Unclear(
            "it has rejoined, but its counters could also belong to the old process",
        ),
    }
}

/// Fails unless the ensemble keeps its quorum without the member `id`.
pub(super) fn check_spare(
    proof: &Proof,
    id: u64,
    options: &GateOptions,
) -> Result<(), MemberError> {
    if options.checks.wants(Check::AddressesDiffer)
        && let Some(finding) = wildcard_address(&proof.membership)
    {
        return Err(refusal(&finding));
    }
    let remark = if proof.has_different_voters(options) {
        "; the members list different voters; see zk doctor, or ignore that with --skip configs-differ"
    } else {
        ""
    };
    if options.checks.wants(Check::ConfigsDiffer) {
        // While the files of the members differ, any of them may lead next.
        for membership in proof.memberships().iter().filter(|it| **it != proof.membership) {
            require_quorum_without(proof, membership, id, remark)?;
        }
    }
    let problems = require_quorum_without(proof, &proof.membership, id, remark)?;
    // Stopping an observer or a voter that is down costs no vote. Any other member may still be voting, even if it has
    // failed the checks of this client.
    let is_down = proof.report.member(id).is_some_and(|it| it.state == MemberState::Down);
    if is_down || proof.membership.voters().all(|it| it.id != id) {
        return Ok(());
    }
    proof.check_others(id)?;
    proof.require_readable_trees()?;
    if !problems.is_empty() && !options.allows_degraded {
        let problems = problems.join("; ");
        return Err(MemberError::Unsafe(format!(
            "{problems}; repair that first, or accept a bare majority with --allow-degraded"
        )));
    }
    Ok(())
}

/// Fails unless the healthy voters other than `id` are a majority of `membership`. An error ends with `remark`.
///
/// Returns the problems of the other voters.
fn require_quorum_without(
    proof: &Proof,
    membership: &Membership,
    id: u64,
    remark: &str,
) -> Result<Vec<String>, MemberError> {
    let others: Vec<_> = membership.voters().map(|it| it.id).filter(|other| *other != id).collect();
    let needed = membership.majority();
    if others.len() < needed {
        let voters = membership.voters().count();
        return Err(MemberError::Invalid(format!(
            "an ensemble with {voters} voters needs all of them; add a voter first{remark}"
        )));
    }
    let problems: Vec<_> = others.iter().filter_map(|other| proof.problem(*other)).collect();
    let healthy = others.len() - problems.len();
    if healthy < needed {
        let problems = problems.join("; ");
        return Err(MemberError::Unsafe(format!(
            "a quorum needs {needed} voters, and only {healthy} would be certain to remain; {problems}{remark}"
        )));
    }
    Ok(problems)
}

/// Waits up to `wait` until `member` is caught up and voting, and then clears its reservation.
///
/// If the member is reserved, it must also have restarted since. Otherwise a slow stop could come after the next approval.
/// If no server commits for 15 s, [`on_message`](GateOptions::on_message) gets the remedy.
/// [`reserve_stop`] has an example.
///
/// If the evidence of a restart conflicts, the reservation stays.
///
/// # Errors
///
/// `NotReady` if the time is up; the reservation stays. `Invalid` if there is no such member, if no member shows its
/// metrics, or if digests may be off and a node may not be read.
///
/// # Cancel safety
///
/// If the future is dropped, the reservation may stay. Call the function again.
pub async fn wait_for(
    target: &Target,
    member: &str,
    wait: Duration,
    options: &GateOptions,
) -> Result<Permit, MemberError> {
    let start = Instant::now();
    let mut history = WaitHistory::default();
    loop {
        let why = match try_to_readmit(target, member, &mut history, options).await {
            Err(MemberError::Unsafe(why)) => why,
            Err(MemberError::Failed(err)) if err.is_transient() || err.may_have_applied() => {
                err.to_string()
            }
            result => return result,
        };
        if start.elapsed() >= wait {
            return Err(MemberError::NotReady(format!("not ready within {}: {why}", exact(wait))));
        }
        sleep(PAUSE).await;
    }
}

/// What a wait has seen in its earlier attempts.
#[derive(Default)]
struct WaitHistory {
    /// The paths of the reservations so far. A path is never reused.
    reservations: BTreeSet<String>,
    /// For each address, the reservations that existed before it last refused a connection. A server that runs there
    /// now has started after those reservations.
    refusing: BTreeMap<SocketAddr, BTreeSet<String>>,
    /// Since when no server has committed.
    outage_start: Option<Instant>,
    has_reported_outage: bool,
    has_lacked_metrics: bool,
}

impl WaitHistory {
    fn record(&mut self, survey: &Survey) {
        let refusing = survey.servers.iter().filter(|it| matches!(it.srvr, WordReply::Refused(_)));
        for address in refusing.filter_map(|it| it.address) {
            self.refusing.insert(address, self.reservations.clone());
        }
        // A survey reads the reservations last, so they may be newer than its own refusals.
        self.reservations.extend(survey.reservations.iter().flatten().map(|it| it.path.clone()));
    }
}

/// Makes one attempt of [`wait_for`]. `Unsafe` means that the member is not ready yet, so the caller retries.
async fn try_to_readmit(
    target: &Target,
    name: &str,
    history: &mut WaitHistory,
    options: &GateOptions,
) -> Result<Permit, MemberError> {
    let surveyed = Proof::survey(target, options).await?;
    history.record(&surveyed.survey);
    let has_committing_server = surveyed.survey.reference().is_some();
    if has_committing_server {
        history.outage_start = None;
    } else if history.outage_start.get_or_insert_with(Instant::now).elapsed() >= ELECTION_TIME {
        let remedy = format!(
            "no server in the connect string has committed a test transaction for {}; if member {name} is stopped, \
             start it again now, with its data and its old settings, because the others may be unable to elect a \
             leader without it",
            exact(ELECTION_TIME)
        );
        if !std::mem::replace(&mut history.has_reported_outage, true) {
            (options.on_message)(&remedy);
        }
        return Err(MemberError::Unsafe(remedy));
    }
    let proof = Proof::of(surveyed, options)?;
    let metrics = proof.require_metrics();
    // An election during the survey also hides the metrics, so they must be missing in two attempts in a row.
    let lacked_metrics_before =
        std::mem::replace(&mut history.has_lacked_metrics, metrics.is_err());
    if lacked_metrics_before {
        metrics?;
    }
    let (id, _) = proof.find(name)?;
    check_healthy(&proof, id)?;
    let session = proof.open(target).await?;
    let readmitted = readmit(&session, proof, id, name, target, history, options).await;
    // A session that cannot be closed expires.
    let _ = session.close().await;
    readmitted
}

fn check_healthy(proof: &Proof, id: u64) -> Result<(), MemberError> {
    proof.problem(id).map_or(Ok(()), |problem| Err(MemberError::Unsafe(problem)))
}

/// Confirms that the member `id` is healthy, and has restarted if it is reserved. Then clears its reservations.
async fn readmit(
    session: &ServerSession,
    mut proof: Proof,
    id: u64,
    name: &str,
    target: &Target,
    history: &WaitHistory,
    options: &GateOptions,
) -> Result<Permit, MemberError> {
    let reservations = granted_for(session, id).await?;
    if !reservations.is_empty() {
        // A proof from before a reservation may show an earlier process, which would look like a restart.
        proof = Proof::start(target, options).await?;
        check_healthy(&proof, id)?;
        let leader_time = reservation::leader_time(session).await?;
        check_restart(&proof, id, &reservations, leader_time, history)?;
    }
    let mut proof = proof.with_trees(target, options).await?;
    proof.confirm(&[id], target, options).await?;
    check_healthy(&proof, id)?;
    proof.require_readable_trees()?;
    let mut permit = Permit::new(name, &proof, options)?;
    let others = proof.reservations().iter().filter(|it| it.is_granted && it.claim.member != id);
    permit.notes.extend(others.map(|it| format!("{it}; that reservation stays")));
    for it in reservations {
        reservation::end(session, &it.path).await?;
    }
    Ok(permit)
}

/// Fails if the member `id` may still be the process that has the `reservations`.
fn check_restart(
    proof: &Proof,
    id: u64,
    reservations: &[Reservation],
    leader_time: i64,
    history: &WaitHistory,
) -> Result<(), MemberError> {
    let server = proof.observed(id);
    let uptime = server.and_then(|it| it.metric("uptime")).map(Duration::from_millis);
    // A forwarded port or a load balancer refuses connections for reasons of its own.
    let address = server.filter(|it| it.expected_id == Some(id)).and_then(|it| it.address);
    let refused = address.and_then(|address| history.refusing.get(&address));
    for it in reservations {
        // A reservation from after the refusal may be for the process that runs now.
        let was_down = refused.is_some_and(|earlier| earlier.contains(&it.path));
        let before = Run { was_down: was_down || it.claim.run.was_down, ..it.claim.run };
        let age =
            Duration::from_millis(leader_time.saturating_sub(it.mtime).max(0).cast_unsigned());
        let has_rejoined = uptime.map(|uptime| uptime <= age + CLOCK_SKEW);
        let problem = match has_restarted(before, run_of(proof, id), has_rejoined) {
            Restart::Yes => continue,
            Restart::No => format!(
                "member {id} has not restarted since it was reserved; if it will not be stopped"
            ),
            Restart::Unclear(why) => format!(
                "cannot determine whether member {id} has restarted: {why}; if it has, or if it will not be stopped"
            ),
        };
        return Err(MemberError::Unsafe(format!("{problem}, run \"zk member release {id}\"")));
    }
    Ok(())
}

async fn granted_for(conn: &dyn Conn, id: u64) -> Result<Vec<Reservation>, zkcells::Error> {
    conn.sync("/").await?;
    let mut all = reservation::list(conn).await?;
    all.retain(|it| it.is_granted && it.claim.member == id);
    Ok(all)
}

/// Deletes the reservations of the member `id`, and returns whether it had any. Fails if only another member has one.
async fn end_reservations(conn: &dyn Conn, id: u64) -> Result<bool, MemberError> {
    let reservations = granted_for(conn, id).await?;
    for it in &reservations {
        reservation::end(conn, &it.path).await?;
    }
    match reservation::list(conn).await?.iter().find(|it| it.is_granted) {
        Some(other) if reservations.is_empty() => {
            Err(MemberError::Invalid(format!("member {id} is not reserved; {other}")))
        }
        _ => Ok(!reservations.is_empty()),
    }
}

/// Clears the reservation of `member` without any check. Returns its id, and whether it was reserved.
///
/// Call it only if nobody is about to stop that member.
///
/// # Errors
///
/// `Invalid` if another member is reserved instead. `Failed` if the reservation cannot be read or deleted.
///
/// # Cancel safety
///
/// If the future is dropped, the reservation may stay.
pub async fn release(
    target: &Target,
    member: &str,
    options: &GateOptions,
) -> Result<(u64, bool), MemberError> {
    // An id needs no healthy ensemble, and may belong to a former member.
    let id = match member.parse() {
        Ok(id) => id,
        Err(_) => Proof::start(target, options).await?.find(member)?.0,
    };
    if survey(target, &options.checks).await.survey.servers.iter().any(|it| it.is_gateway()) {
        return Err(MemberError::Invalid(
            "a gateway hides the reservations; use the addresses of the servers".into(),
        ));
    }
    let (conn, _) = target.connect(options.checks.read_timeout)?;
    let was_reserved = end_reservations(&*conn, id).await;
    // A session that cannot be closed expires.
    let _ = conn.close().await;
    Ok((id, was_reserved?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::observed::{PeerPorts, PortState, TreeComparison};
    use crate::members::survey::Surveyed;
    use crate::members::tests::{recorded, with_faults};
    use crate::model::{MemberState, Role};

    /// Returns the state and the role of each member that may stop, according to a recorded survey.
    fn spare(name: &str) -> Vec<(MemberState, Role)> {
        let mut survey = recorded(name);
        // Some faults were recorded without `mntr`, which alone would close the gate.
        let metrics =
            recorded("healthy").servers.into_iter().find(|it| !it.leads()).unwrap().metrics;
        for server in survey.servers.iter_mut().filter(|it| it.session().is_some()) {
            server.metrics = server.metrics.take().or(metrics.clone());
        }
        spare_in(survey)
    }

    fn spare_in(survey: Survey) -> Vec<(MemberState, Role)> {
        let options = GateOptions::default();
        let surveyed = Surveyed { survey, probers: Vec::new() };
        let Ok(proof) = Proof::of(surveyed, &options) else { return Vec::new() };
        let ids = proof.membership.members.iter().map(|it| it.id);
        let spare = ids.filter(|id| check_spare(&proof, *id, &options).is_ok());
        spare
            .map(|id| proof.report.member(id).unwrap())
            .map(|it| (it.state, it.role.unwrap()))
            .collect()
    }

    #[test]
    fn with_one_unhealthy_member_only_that_member_may_stop() {
        assert_eq!(spare("healthy").len(), 3);
        assert_eq!(spare("frozen"), [(MemberState::Slow, Role::Voter)]);
        assert_eq!(spare("down-and-not-listed"), [(MemberState::Down, Role::Voter)]);
        assert_eq!(spare("lagging"), [(MemberState::Lagging, Role::Follower)]);
        assert_eq!(spare("stalled-leader"), [(MemberState::DiskStalled, Role::Leader)]);
        assert_eq!(spare("stalled-follower"), [(MemberState::DiskStalled, Role::Follower)]);
        assert_eq!(spare("trees-differ"), [(MemberState::Ok, Role::Follower)]);
    }

    #[test]
    fn the_tree_of_a_voter_that_does_not_commit_is_unchecked() {
        let options = GateOptions { is_strict: true, ..GateOptions::default() };
        for fault in ["ok", "looking", "slow", "silent", "throttled", "off", "stopped"] {
            let survey = with_faults([fault, "ok", "ok"]);
            let mut proof = Proof::of(Surveyed { survey, probers: Vec::new() }, &options).unwrap();
            proof.record_all_trees(&options);
            let in_report =
                proof.report.unchecked().iter().any(|it| it.check == Check::TreesDiffer);
            let is_refused = Permit::new("1", &proof, &options).is_err();
            assert_eq!([in_report, is_refused], [fault != "ok"; 2], "{fault}");
        }
    }

    #[test]
    fn a_tree_without_a_digest_is_unchecked_although_mntr_counts_no_mismatch() {
        let options = GateOptions { is_strict: true, ..GateOptions::default() };
        let rows = [None, Some(vec![]), Some(vec![(128, 0)]), Some(vec![(128, 7)])];
        let unchecked = rows.map(|digests| {
            let mut survey = with_faults(["ok"; 3]);
            survey.servers[0].digests = digests.map(BTreeMap::from_iter);
            let mut proof = Proof::of(Surveyed { survey, probers: Vec::new() }, &options).unwrap();
            proof.record_all_trees(&options);
            let in_report =
                proof.report.unchecked().iter().any(|it| it.check == Check::TreesDiffer);
            [in_report, Permit::new("2", &proof, &options).is_err()]
        });
        assert_eq!(unchecked, [[true; 2], [true; 2], [true; 2], [false; 2]]);
    }

    #[test]
    fn an_unreadable_node_closes_the_gate_unless_digests_are_known_to_be_on() {
        let off = Some(vec![(128, 0)]);
        let rows = [
            (None, true),
            (Some(vec![]), true),
            (off.clone(), true),
            (off, false),
            (Some(vec![(128, 7)]), true),
        ];
        let approved = rows.map(|(digests, has_unreadable)| {
            let mut survey = with_faults(["ok"; 3]);
            for server in &mut survey.servers {
                server.digests = digests.clone().map(BTreeMap::from_iter);
            }
            survey.trees = Some(TreeComparison {
                groups: vec![vec![1, 2, 3]],
                unreadable: has_unreadable.then(|| "/private".into()),
                ..TreeComparison::default()
            });
            spare_in(survey).len()
        });
        assert_eq!(approved, [0, 0, 0, 3, 3]);
    }

    #[test]
    fn only_a_reply_shows_an_election_during_the_check() {
        let survey = recorded("healthy");
        let same = survey.servers[2].srvr.clone();
        let following = survey.servers[0].srvr.clone();
        let surveyed = Surveyed { survey, probers: Vec::new() };
        let proof = Proof::of(surveyed, &GateOptions::default()).unwrap();
        for (reply, expected) in [
            (same, "Ok"),
            (following, "election"),
            (WordReply::Text("Zxid: 0x6300000000\nMode: leader\n".into()), "election"),
            (WordReply::Text("not currently serving requests".into()), "election"),
            (WordReply::Silent, "did not reply"),
            (WordReply::NoConnection, "did not reply"),
            (WordReply::HungUp, "did not reply"),
        ] {
            let found = format!("{:?}", proof.check_no_election(&reply));
            assert!(found.contains(expected), "{reply:?}: expected {expected:?}, found {found}");
        }
    }

    #[test]
    fn a_permit_names_a_known_difference_of_the_trees() {
        let options = GateOptions::default();
        let is_named = ["trees-differ", "healthy"].map(|name| {
            let surveyed = Surveyed { survey: recorded(name), probers: Vec::new() };
            let proof = Proof::of(surveyed, &options).unwrap();
            Permit::new("1", &proof, &options).unwrap().notes.concat().contains("trees-differ")
        });
        assert_eq!(is_named, [true, false]);
    }

    #[test]
    fn a_wildcard_host_closes_the_gate_only_in_a_dynamic_configuration() {
        let rows = [("0.0.0.0", 1), ("[::]", 1), ("0.0.0.0", 0), ("127.0.0.1", 1)];
        let approved = rows.map(|(host, version)| {
            let text = serde_json::to_string(&recorded("healthy")).unwrap();
            let text = text.replace("server.1=127.0.0.1", &format!("server.1={host}"));
            let text = text.replace("version=0", &format!("version={version}"));
            spare_in(serde_json::from_str(&text).unwrap()).len()
        });
        assert_eq!(approved, [0, 0, 3, 3]);
    }

    #[test]
    fn a_leader_that_fails_this_client_may_still_lead() {
        for fault in ["ok", "slow", "throttled", "silent", "off", "stopped"] {
            let surveyed =
                Surveyed { survey: with_faults(["ok", "ok", fault]), probers: Vec::new() };
            let proof = Proof::of(surveyed, &GateOptions::default()).unwrap();
            assert_eq!([1, 2, 3].map(|id| proof.may_lead(id)), [false, false, true], "{fault}");
        }
    }

    #[test]
    fn with_one_closed_election_port_only_its_member_may_stop() {
        use PortState::{Filtered, Open, Refused};
        let rows = [[Filtered, Open, Open], [Open, Open, Refused], [Filtered, Filtered, Filtered]];
        let approved = rows.map(|ports| {
            let mut survey = recorded("healthy");
            let ports = ports.map(|election| PeerPorts { election, quorum: None });
            survey.peer_ports = (1..).zip(ports).collect();
            spare_in(survey).into_iter().map(|(_, role)| role).collect::<Vec<_>>()
        });
        let all = vec![Role::Follower, Role::Follower, Role::Leader];
        assert_eq!(approved, [vec![Role::Follower], vec![Role::Leader], all]);
    }

    #[test]
    fn the_gate_relies_on_no_voter_whose_log_it_cannot_see() {
        for metrics in [None, Some(Default::default())] {
            let mut survey = recorded("healthy");
            survey.servers.iter_mut().find(|it| it.leads()).unwrap().metrics = metrics;
            assert_eq!(spare_in(survey), [(MemberState::Ok, Role::Leader)]);
        }
    }

    #[test]
    fn the_whitelist_is_named_without_mntr_but_not_for_a_member_that_is_down() {
        let check = |name| {
            let surveyed = Surveyed { survey: recorded(name), probers: Vec::new() };
            Proof::of(surveyed, &GateOptions::default()).unwrap().require_metrics()
        };
        assert!(check("defaults").unwrap_err().to_string().contains("4lw.commands.whitelist"));
        check("down-and-not-listed").unwrap();
    }

    #[test]
    fn a_timeout_of_mntr_is_retried_and_does_not_name_the_whitelist() {
        let found = [false, true].map(|has_timed_out| {
            let mut survey = recorded("healthy");
            for server in &mut survey.servers {
                server.metrics = None;
                server.has_timed_out = has_timed_out;
            }
            let surveyed = Surveyed { survey, probers: Vec::new() };
            let proof = Proof::of(surveyed, &GateOptions::default()).unwrap();
            let err = proof.require_metrics().unwrap_err();
            let unchecked = format!("{:?}", proof.report.unchecked());
            let texts = [err.to_string(), proof.problem(1).unwrap(), unchecked];
            (matches!(err, MemberError::Unsafe(_)), texts.map(|it| it.contains("whitelist")))
        });
        assert_eq!(found, [(false, [true; 3]), (true, [false; 3])]);
    }

    fn run(term: i64, elections: u64, loads: u64, load_time: u64) -> Run {
        Run {
            session: Some(term << 16),
            elections: Some(elections),
            loads: Some(loads),
            load_times: [Some(load_time); 2],
            ..Run::default()
        }
    }

    #[test]
    fn a_rejoin_of_the_old_process_is_no_restart() {
        let before = run(5000, 1, 1, 80);
        assert_eq!(has_restarted(before, before, Some(false)), Restart::No);
        for (before, now) in
            [(before, before), (before, run(9000, 2, 1, 80)), (Run::default(), run(9000, 2, 1, 80))]
        {
            assert!(matches!(has_restarted(before, now, Some(true)), Restart::Unclear(_)));
        }
        // `srst` has reset the counters, so they have fallen without a restart.
        let reset = run(9000, 0, 0, 0);
        assert!(matches!(has_restarted(before, reset, Some(true)), Restart::Unclear(_)));
    }

    #[test]
    fn a_restart_is_seen_after_a_reboot_a_reset_or_another_election() {
        for (before, now) in [
            (run(5000, 1, 1, 80), run(5001, 1, 1, 95)),
            (run(5000, 0, 0, 0), run(9000, 1, 1, 95)),
            (run(5000, 1, 1, 80), run(9000, 2, 1, 95)),
            (run(5000, 1, 1, 80), run(9000, 1, 1, 80)),
            (Run::default(), run(9000, 1, 1, 80)),
        ] {
            assert_eq!(has_restarted(before, now, Some(true)), Restart::Yes, "{before:?} {now:?}");
        }
    }

    #[test]
    fn only_a_stop_after_the_reservation_clears_it_whatever_the_local_clock_shows() {
        let mut survey = recorded("healthy");
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let server =
            survey.servers.iter_mut().find(|it| it.setting("serverId") == Some(1)).unwrap();
        server.address = Some(address);
        server.expected_id = Some(1);
        let metrics = [("uptime", 60_000), ("looking_count", 1), ("cnt_dbinittime", 1)];
        server
            .metrics
            .as_mut()
            .unwrap()
            .1
            .extend(metrics.map(|(name, value)| (name.to_string(), value)));
        let stopped = Observed { srvr: WordReply::Refused(String::new()), ..server.clone() };
        let surveyed = Surveyed { survey, probers: Vec::new() };
        let proof = Proof::of(surveyed, &GateOptions::default()).unwrap();
        let same = run_of(&proof, 1);
        // The reserved process, what each survey has shown, and the true age of the reservation.
        for (run, surveys, millis, is_cleared) in [
            (same, "refused, reserved", 1000, false),
            (same, "refused and reserved", 1000, false),
            (same, "reserved, refused", 1000, true),
            (Run::default(), "reserved", 1000, false),
            (Run::default(), "reserved", 90_000, true),
        ] {
            for age in [0, 3600].map(Duration::from_secs) {
                let claim = ReservationData { run, ..ReservationData::default() };
                let all =
                    [Reservation { path: "stop-1".into(), claim, is_granted: true, age, mtime: 0 }];
                let mut history = WaitHistory::default();
                for shown in surveys.split(',') {
                    history.record(&Survey {
                        servers: Vec::from_iter(shown.contains("refused").then(|| stopped.clone())),
                        reservations: shown.contains("reserved").then(|| all.to_vec()),
                        ..Survey::default()
                    });
                }
                let result = check_restart(&proof, 1, &all, millis, &history);
                assert_eq!(result.is_ok(), is_cleared, "{surveys}, {millis} ms, {age:?}");
            }
        }
    }

    #[test]
    fn an_observer_does_not_stand_in_for_a_voter() {
        let expected = [(MemberState::Down, Role::Voter), (MemberState::Ok, Role::Observer)];
        assert_eq!(spare("down-without-client-ports"), expected);
    }

    #[test]
    fn no_member_may_stop_without_a_whole_picture() {
        for name in [
            "one-address-without-client-ports",
            "leader-without-followers",
            "ensemble-and-standalone",
        ] {
            assert_eq!(spare(name), [], "{name}");
        }
    }
}
