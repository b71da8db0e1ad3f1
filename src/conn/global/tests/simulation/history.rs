//! What the clients of a simulated run have seen, and the promises that this must keep.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

use tokio::time::Instant;

use crate::model::{Lease, Loss, Moment};
use crate::recipes::Token;

/// A broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    LostWrite,
    HalfMulti,
    LowerSequenceNumber,
    GrantByReplacedPrimary,
    /// The lock was granted while another holder could still rely on it.
    TwoHolders,
    /// A waiter has passed a barrier that was never open.
    PassedBarrier,
    /// A token is equal to another, or lower than an earlier grant's token.
    BadToken,
    /// A new session has not read a write that was confirmed before it began.
    StaleRead,
    /// The cell does not work again after all faults have ended.
    NoRecovery,
}

/// A grant of the lock.
pub(super) struct Granted {
    pub(super) token: Token,
    /// The contender cannot have been first before this time.
    pub(super) not_before: Instant,
}

/// A holder of the lock.
pub(super) struct Holder {
    pub(super) lease: Lease,
    /// The `valid_until` of the grant. The holder may work until then, unless it releases the lock.
    pub(super) promised: Moment,
    /// Has no strong references after the release.
    pub(super) work: Weak<()>,
}

impl Holder {
    fn may_work(&self) -> bool {
        // A replica's copy of the lock's directory has no ephemeral nodes, so a repair may delete them.
        let is_promised = !self.promised.is_past() && self.lease.loss() != Some(Loss::Deleted);
        self.lease.is_valid() || (self.work.strong_count() > 0 && is_promised)
    }
}

#[derive(Default)]
pub(super) struct History {
    /// The ids of the confirmed writes.
    pub(super) confirmed: BTreeSet<String>,
    /// The highest sequence number that a confirmed write has got.
    pub(super) highest_number: Option<u32>,
    /// For each epoch: when the first promotion to it returned.
    pub(super) promotions: BTreeMap<u64, Instant>,
    /// For each epoch: when a holder last began to release the lock.
    pub(super) releases: BTreeMap<u64, Instant>,
    pub(super) tokens: Vec<Token>,
    holders: Vec<Holder>,
    /// What promotions have warned about.
    pub(super) excused: BTreeSet<Violation>,
    violations: Vec<(Violation, String)>,
}

impl History {
    pub(super) fn check(&mut self, holds: bool, violation: Violation, why: impl Fn() -> String) {
        if !holds {
            self.violations.push((violation, why()));
        }
    }

    /// Notes a grant. `earlier` is the number of tokens when its contender began.
    pub(super) fn grant(&mut self, Granted { token, not_before }: Granted, earlier: usize) {
        let released = self.releases.get(&token.epoch()).copied();
        let decided = not_before.max(released.unwrap_or(not_before));
        let later = self.promotions.range(token.epoch() + 1..);
        let is_replaced = later.into_iter().any(|(_, promoted)| *promoted < decided);
        self.check(!is_replaced, Violation::GrantByReplacedPrimary, || token.to_string());
        let is_highest = self.tokens[..earlier].iter().all(|old| old.number() < token.number());
        let is_new = !self.tokens.contains(&token);
        self.check(is_highest && is_new, Violation::BadToken, || token.to_string());
        self.tokens.push(token);
    }

    /// Notes a new holder.
    pub(super) fn hold(&mut self, holder: Holder) {
        self.holders.retain(Holder::may_work);
        let others: Vec<_> = self.holders.iter().map(|it| it.lease.clone()).collect();
        let why = || format!("{:?} beside {others:?}", holder.lease);
        self.check(others.is_empty(), Violation::TwoHolders, why);
        self.holders.push(holder);
    }

    /// Returns the violations about which no promotion has warned.
    pub(super) fn violations(&self) -> Vec<(Violation, String)> {
        let is_unexcused = |(kind, _): &&(Violation, String)| !self.excused.contains(kind);
        self.violations.iter().filter(is_unexcused).cloned().collect()
    }
}
