//! `RollingRestart`: the order of a restart of all members, and the gate around each.

use std::time::Duration;

use super::gate::{Permit, check_spare, in_the_way, other_voters, release, reserve_stop, wait_for};
use super::proof::{GateOptions, MemberError, Proof};
use crate::model::{Check, MemberStatus, Role, Target};

/// A restart of members, one at a time: unhealthy members first, then observers and followers, and the leader last.
///
/// The caller restarts each member between [`next`](Self::next) and [`rejoined`](Self::rejoined). After an error,
/// the member that was being restarted stays reserved.
///
/// ```no_run
/// # async fn all(target: &zkcells_ops::Target) -> Result<(), zkcells_ops::MemberError> {
/// let options = zkcells_ops::GateOptions::default();
/// let mut restart = zkcells_ops::RollingRestart::plan(target, &[], &options).await?;
/// while let Some(permit) = restart.next().await? {
///     // Restart `permit.member` here.
///     restart.rejoined(&permit, std::time::Duration::from_secs(300)).await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct RollingRestart<'a> {
    target: &'a Target,
    options: &'a GateOptions,
    remaining: Vec<MemberStatus>,
    /// The epoch that the ensemble should be in. Any other epoch reveals an unplanned election.
    epoch: i64,
}

impl<'a> RollingRestart<'a> {
    /// Plans the restart of `members`, which are ids, addresses or hosts; of all, if that is empty. Changes nothing.
    ///
    /// # Errors
    ///
    /// `Unsafe` if the first member cannot be spared. `Invalid` if a member is unknown, or has no known address.
    pub async fn plan(
        target: &'a Target,
        members: &[String],
        options: &'a GateOptions,
    ) -> Result<Self, MemberError> {
        let mut proof = Proof::start_with_metrics(target, options).await?;
        let all: Vec<_> = proof.membership.members.iter().map(|it| it.id.to_string()).collect();
        let mut remaining = Vec::new();
        for name in if members.is_empty() { &all } else { members } {
            let (_, status) = proof.find(name)?;
            if status.host().is_none() {
                return Err(MemberError::Invalid(format!(
                    "the address of {status} is unknown; add it to the connect string"
                )));
            }
            remaining.push(status.clone());
        }
        proof.probe_ports(options).await;
        let is_observer = |it: &MemberStatus| it.role == Some(Role::Observer);
        remaining.sort_by_key(|it| {
            let is_healthy = it.id.is_some_and(|id| proof.problem(id).is_none());
            // A member with a closed port blocks the stop of the other voters.
            let is_blocked = it.id.is_some_and(|id| proof.check_others(id).is_err());
            // `false` sorts first, so the leader comes last, and unhealthy members come first.
            (it.id == proof.leader, is_healthy, is_blocked, !is_observer(it), it.id)
        });
        remaining.dedup();
        if let Some(first) = remaining.first().and_then(|it| it.id) {
            check_spare(&proof, first, options)?;
            if let Some(other) = proof.reservations().first() {
                return Err(in_the_way(other));
            }
        }
        // What would refuse the leader's stop should do so before the first restart.
        if let Some(last) = remaining.last().and_then(|it| it.id).filter(|id| proof.may_lead(*id)) {
            proof = proof.with_trees(target, options).await?;
            proof.require_all_trees(options)?;
            proof.check_findings(&[Check::TreesDiffer], last)?;
            proof.require_readable_trees()?;
            // A restart is the cure for a closed port or an old certificate, so those may be gone by the leader's turn.
            let mut early = options.clone();
            early.checks.skipped.extend([
                Check::PeerPort,
                Check::CertificateExpires,
                Check::AddressesDiffer,
            ]);
            proof.check_election(last, &other_voters(&proof, last), &early)?;
            proof.rely_on(&other_voters(&proof, last), &early);
            proof.unchecked(&early)?;
        }
        Ok(RollingRestart { target, options, remaining, epoch: proof.epoch })
    }

    /// Returns the members that have not rejoined yet, in their order, as the plan saw them.
    pub fn remaining(&self) -> &[MemberStatus] {
        &self.remaining
    }

    /// Reserves the next member; `None` after the last.
    ///
    /// # Errors
    ///
    /// The errors of [`reserve_stop`]. `Unsafe` also after an election that this restart has not caused.
    ///
    /// # Cancel safety
    ///
    /// As for [`reserve_stop`].
    pub async fn next(&mut self) -> Result<Option<Permit>, MemberError> {
        let Some(id) = self.remaining.first().and_then(|it| it.id) else { return Ok(None) };
        let permit =
            reserve_stop(self.target, &id.to_string(), Duration::ZERO, self.options).await?;
        if permit.epoch != self.epoch {
            release(self.target, &id.to_string(), self.options).await?;
            return Err(MemberError::Unsafe(
                "there was an election, although the leader was not restarted".into(),
            ));
        }
        Ok(Some(permit))
    }

    /// Waits up to `wait` until the member of `permit` has restarted and is healthy.
    ///
    /// # Errors
    ///
    /// The errors of [`wait_for`].
    ///
    /// # Cancel safety
    ///
    /// As for [`wait_for`].
    pub async fn rejoined(
        &mut self,
        permit: &Permit,
        wait: Duration,
    ) -> Result<Permit, MemberError> {
        let rejoined = wait_for(self.target, &permit.id.to_string(), wait, self.options).await?;
        if permit.may_lead {
            self.epoch = rejoined.epoch;
        }
        self.remaining.retain(|it| it.id != Some(permit.id));
        Ok(rejoined)
    }
}
