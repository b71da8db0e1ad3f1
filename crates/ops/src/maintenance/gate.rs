//! The gate around a restart: `can_stop` before it, and `wait_for` after it.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use zkcells::unstable::servers::ServerSession;
use zkcells::{Conn, ConnExt as _, ZkPath};
use zkcells_wire::membership::Membership;

use super::proof::{GateOptions, MemberError, Proof, without_mntr};
use crate::members::survey::survey;
use crate::members::words::QUEUED;
use crate::model::text::exact;
use crate::model::{Check, MemberState, MemberStatus, Target};
use crate::reservation::{self, Claim, Reservation, Run};

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// A server counts its sessions from the time at which it joined its leader, in milliseconds and shifted by 16 bits.
/// So if two session ids are nearer than this, it has not left the quorum between them.
const SAME_TERM: u64 = 1 << 24;

/// How much the clocks of this machine and of the leader may differ.
const CLOCK_SKEW: Duration = Duration::from_secs(5);

/// A yes of the gate.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Permit {
    /// The id of the member.
    pub id: u64,
    /// The member, as it was just seen.
    pub member: MemberStatus,
    /// What could not be checked.
    pub notes: Vec<String>,
    /// The epoch of the leader. Each election raises it.
    pub(super) epoch: i64,
}

impl Permit {
    fn new(name: &str, proof: Proof) -> Result<Self, MemberError> {
        let (id, member) = proof.find(name)?;
        Ok(Permit { id, member: member.clone(), epoch: proof.epoch, notes: proof.notes.clone() })
    }
}

/// Reserves `member`, which is an id, an address or a host, if the ensemble can spare it. Tries for `wait`.
///
/// All other voters must be caught up and voting. The reservation makes the gate refuse everybody else, until
/// [`wait_for`] or [`release`] ends it. Without `mntr`, a yes takes as long as `syncLimit`.
///
/// ```no_run
/// # async fn restart(target: &zkcells_ops::Target) -> Result<(), zkcells_ops::MemberError> {
/// use std::time::Duration;
/// let options = zkcells_ops::GateOptions::default();
/// zkcells_ops::can_stop(target, "2", Duration::ZERO, &options).await?;
/// // Restart member 2 here.
/// zkcells_ops::wait_for(target, "2", Duration::from_secs(300), &options).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `Unsafe` if the answer is no. `Invalid` if there is no such member, or the ensemble is standalone or has weighted
/// votes. `Failed` if the reservation cannot be stored; after `OutcomeUnknown` it may exist.
///
/// # Cancel safety
///
/// If the future is dropped, the gate stays closed until its session expires, or, at the last step, until [`release`].
pub async fn can_stop(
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
    let first = Proof::start(target, None, options).await?;
    let (id, _) = first.find(name)?;
    check_spare(&first, id, options)?;
    let mut claim = Claim::new(id, options.holder.clone());
    let is_own = |other: &Claim| other.is_held_by(id, options.holder.as_deref());
    let (session, check) = exclude_others(&first, target, &claim, &is_own).await?;
    let granted = async {
        // Only a proof from within the reservation counts: another operator may have finished just before.
        let mut proof = Proof::start(target, None, options).await?;
        let others: Vec<_> =
            proof.membership.voters().map(|it| it.id).filter(|other| *other != id).collect();
        check_spare(&proof, id, options)?;
        proof.hold(&others, target, options).await?;
        check_spare(&proof, id, options)?;
        claim.run = run_of(&proof, id);
        let permit = Permit::new(name, proof)?;
        reservation::grant(&session, &check, &claim).await?;
        Ok(permit)
    };
    let granted = granted.await;
    // If the session cannot be closed, it expires, and its check with it.
    let _ = session.close().await;
    granted
}

/// Opens a session on the leader, and stores `claim` in it. Returns the session and its node.
pub(super) async fn exclude_others(
    proof: &Proof,
    target: &Target,
    claim: &Claim,
    may_join: &(dyn Fn(&Claim) -> bool + Sync),
) -> Result<(ServerSession, ZkPath), MemberError> {
    let session = proof
        .open(proof.leader, target)
        .await
        .map_err(|err| MemberError::Unsafe(err.to_string()))?;
    let top_acl = reservation::directory_acl(&target.config);
    let err = match reservation::begin(&session, &top_acl, claim, may_join).await {
        Ok(Ok(check)) => return Ok((session, check)),
        Ok(Err(other)) => in_the_way(&other),
        Err(err) => err.into(),
    };
    // A session that cannot be closed expires.
    let _ = session.close().await;
    Err(err)
}

pub(super) fn in_the_way(other: &Reservation) -> MemberError {
    let member = other.claim.member;
    if !other.is_granted {
        return MemberError::Unsafe(other.to_string());
    }
    MemberError::Unsafe(format!(
        "{other}. After its restart, run \"zk member wait {member}\". If nobody will stop it, run \"zk member release {member}\""
    ))
}

fn run_of(proof: &Proof, id: u64) -> Run {
    let server = proof.observed(id);
    Run {
        was_down: proof.report.member(id).is_some_and(|it| it.state == MemberState::Down),
        session: server.and_then(|it| it.session()),
        elections: server.and_then(|it| it.metric("looking_count")),
        logged: server.and_then(|it| it.metric(QUEUED)),
    }
}

/// Whether the server that had the run `before` is a new process now; `None` if that cannot be told.
///
/// An election or a long pause also makes a server join anew. Only the counters of its process tell that from a
/// restart. `has_rejoined` says whether its uptime is shorter than the age of the reservation.
fn has_restarted(before: Run, now: Run, has_rejoined: Option<bool>) -> Option<bool> {
    let is_same_term =
        before.session.zip(now.session).is_some_and(|(one, other)| one.abs_diff(other) < SAME_TERM);
    if is_same_term || (before.session.is_none() && has_rejoined == Some(false)) {
        return Some(false);
    }
    match (before.elections, now.elections) {
        (Some(earlier), Some(later)) => Some(later <= earlier || now.logged < before.logged),
        _ if before.was_down => Some(true),
        (None, Some(1)) => Some(true),
        // It was frozen or not serving, and has joined more than once.
        (None, Some(_)) if before.session.is_none() => Some(false),
        _ => None,
    }
}

/// Fails unless the ensemble keeps its quorum without the member `id`.
pub(super) fn check_spare(
    proof: &Proof,
    id: u64,
    options: &GateOptions,
) -> Result<(), MemberError> {
    let mut doubts = Vec::new();
    // While the files of the members differ, any of them may lead next.
    let mut memberships = proof.memberships();
    memberships.retain(|it| *it != proof.membership && options.checks.wants(Check::ConfigsDiffer));
    let ids = |it: &Membership| it.voters().map(|voter| voter.id).collect::<Vec<_>>();
    let differs = memberships.iter().any(|it| ids(it) != ids(&proof.membership));
    let remark = if differs {
        "; the members list different voters, which zk doctor explains, and --skip configs-differ ignores"
    } else {
        ""
    };
    for membership in memberships.iter().chain([&proof.membership]) {
        let others: Vec<_> =
            membership.voters().map(|it| it.id).filter(|other| *other != id).collect();
        let needed = membership.majority();
        if others.len() < needed {
            let voters = membership.voters().count();
            return Err(MemberError::Invalid(format!(
                "an ensemble with {voters} voters needs all of them; add a voter first{remark}"
            )));
        }
        doubts = others.iter().filter_map(|other| proof.doubt(*other)).collect();
        let sound = others.len() - doubts.len();
        if sound < needed {
            let doubts = doubts.join("; ");
            return Err(MemberError::Unsafe(format!(
                "a quorum needs {needed} voters, and only {sound} would remain; {doubts}{remark}"
            )));
        }
    }
    if id == proof.leader && options.checks.wants(Check::AddressesDiffer) {
        let voters: Vec<_> = proof.membership.voters().map(|it| it.id).collect();
        if let Some(problem) = proof.unreachable_without_leader(&voters) {
            return Err(MemberError::Unsafe(format!(
                "the others may not elect a leader: {problem}; correct that, or use --skip addresses-differ if all these addresses work"
            )));
        }
    }
    // Stopping an observer or a stopped voter takes nothing away. Any other may vote, though it fails this client.
    let is_down = proof.report.member(id).is_some_and(|it| it.state == MemberState::Down);
    let is_voting = proof.membership.voters().any(|it| it.id == id) && !is_down;
    if is_voting && !doubts.is_empty() && !options.allows_degraded {
        let doubts = doubts.join("; ");
        return Err(MemberError::Unsafe(format!(
            "{doubts}; repair that first, or accept a bare majority with --allow-degraded"
        )));
    }
    Ok(())
}

/// Waits up to `wait` until `member` is caught up and voting, and then ends its reservation.
///
/// If the member is reserved, it must also have restarted since. Otherwise a slow stop could come after the next yes.
/// [`can_stop`] has an example.
///
/// # Errors
///
/// `NotReady` if the time is up; the reservation stays. `Invalid` if there is no such member.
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
    loop {
        let why = match try_to_readmit(target, member, options).await {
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

async fn try_to_readmit(
    target: &Target,
    name: &str,
    options: &GateOptions,
) -> Result<Permit, MemberError> {
    let mut proof = Proof::start(target, None, options).await?;
    let (id, _) = proof.find(name)?;
    let is_sound =
        |proof: &Proof| proof.doubt(id).map_or(Ok(()), |doubt| Err(MemberError::Unsafe(doubt)));
    is_sound(&proof)?;
    let session = proof.open(proof.leader, target).await?;
    let readmitted = async {
        let reservations = granted_for(&session, id).await?;
        let uptime =
            proof.observed(id).and_then(|it| it.metric("uptime")).map(Duration::from_millis);
        for it in &reservations {
            match has_restarted(
                it.claim.run,
                run_of(&proof, id),
                uptime.map(|uptime| uptime <= it.age + CLOCK_SKEW),
            ) {
                Some(true) => {}
                Some(false) => {
                    return Err(MemberError::Unsafe(format!(
                        "member {id} has not restarted since it was reserved; if nobody will stop it, run \"zk member release {id}\""
                    )));
                }
                None => {
                    let gap = "the member has rejoined, but that could be the old process after an election or a pause";
                    proof.notes.push(without_mntr(gap, options)?);
                }
            }
        }
        let others =
            proof.reservations().iter().filter(|it| it.is_granted && it.claim.member != id);
        let others: Vec<_> = others.map(|it| format!("{it}; that reservation stays")).collect();
        proof.notes.extend(others);
        proof.hold(&[id], target, options).await?;
        is_sound(&proof)?;
        for it in reservations {
            reservation::end(&session, &it.path).await?;
        }
        Ok(())
    };
    let readmitted = readmitted.await;
    // A session that cannot be closed expires.
    let _ = session.close().await;
    readmitted.and_then(|()| Permit::new(name, proof))
}

pub(super) async fn granted_for(
    conn: &dyn Conn,
    id: u64,
) -> Result<Vec<Reservation>, zkcells::Error> {
    conn.sync("/").await?;
    let mut all = reservation::list(conn).await?;
    all.retain(|it| it.is_granted && it.claim.member == id);
    Ok(all)
}

/// Ends the reservation of `member` without any check. Returns its id, and whether it was reserved.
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
    // An id needs no sound ensemble, and may belong to a former member.
    let id = match member.parse() {
        Ok(id) => id,
        Err(_) => Proof::start(target, None, options).await?.find(member)?.0,
    };
    if survey(target, None, &options.checks).await.survey.servers.iter().any(|it| it.is_gateway()) {
        return Err(MemberError::Invalid(
            "a gateway hides the reservations; use the addresses of the servers".into(),
        ));
    }
    let (conn, _) = target.connect(options.checks.read_timeout)?;
    let released = async {
        let reservations = granted_for(&*conn, id).await?;
        for it in &reservations {
            reservation::end(&*conn, &it.path).await?;
        }
        match reservation::list(&*conn).await?.iter().find(|it| it.is_granted) {
            Some(other) if reservations.is_empty() => {
                Err(MemberError::Invalid(format!("member {id} is not reserved; {other}")))
            }
            _ => Ok((id, !reservations.is_empty())),
        }
    };
    let released = released.await;
    // A session that cannot be closed expires.
    let _ = conn.close().await;
    released
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::survey::Surveyed;
    use crate::members::tests::recorded;
    use crate::model::{MemberState, Role};

    /// Returns the state and the role of each member that may stop, according to a recorded survey.
    fn spare(name: &str) -> Vec<(MemberState, Role)> {
        let options = GateOptions::default();
        let surveyed = Surveyed { survey: recorded(name), probers: Vec::new() };
        let Ok(proof) = Proof::of(surveyed, &options) else { return Vec::new() };
        let ids = proof.membership.members.iter().map(|it| it.id);
        let spare = ids.filter(|id| check_spare(&proof, *id, &options).is_ok());
        spare
            .map(|id| proof.report.member(id).unwrap())
            .map(|it| (it.state, it.role.unwrap()))
            .collect()
    }

    #[test]
    fn with_one_sick_member_only_that_member_may_stop() {
        assert_eq!(spare("healthy").len(), 3);
        assert_eq!(spare("frozen"), [(MemberState::Frozen, Role::Voter)]);
        assert_eq!(spare("down-and-not-listed"), [(MemberState::Down, Role::Voter)]);
        assert_eq!(spare("lagging"), [(MemberState::Lagging, Role::Follower)]);
        assert_eq!(spare("stalled-leader"), [(MemberState::DiskStalled, Role::Leader)]);
        assert_eq!(spare("stalled-follower"), [(MemberState::DiskStalled, Role::Follower)]);
        assert_eq!(spare("trees-differ"), [(MemberState::Ok, Role::Follower)]);
    }

    #[test]
    fn a_rejoin_of_the_old_process_is_no_restart() {
        let run = |session: i64, elections, logged| Run {
            was_down: false,
            session: Some(session << 16),
            elections,
            logged,
        };
        let before = run(5000, Some(1), Some(900));
        assert_eq!(has_restarted(before, before, None), Some(false));
        assert_eq!(has_restarted(before, run(9000, Some(2), Some(950)), Some(true)), Some(false));
        assert_eq!(has_restarted(before, run(9000, Some(1), Some(950)), Some(true)), Some(true));
        assert_eq!(has_restarted(before, run(9000, Some(2), Some(10)), Some(true)), Some(true));
        assert_eq!(has_restarted(run(5000, None, None), run(9000, None, None), None), None);
        let frozen = Run::default();
        assert_eq!(has_restarted(frozen, run(9000, Some(1), Some(950)), Some(false)), Some(false));
        assert_eq!(has_restarted(frozen, run(9000, Some(2), Some(950)), Some(true)), Some(false));
        assert_eq!(has_restarted(frozen, run(9000, Some(1), Some(10)), Some(true)), Some(true));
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
