//! `Report`: the call statistics and consistency violations that `History::check` returns.

use std::fmt;

use zkcells::ZkPath;

/// Statistics of a [`History`](super::History), and its violations of the contract.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// All calls: reads, writes and syncs.
    pub calls: usize,
    /// All writes.
    pub writes: usize,
    /// Successful writes.
    pub done: usize,
    /// Writes rejected because of the node's state.
    pub refused: usize,
    /// Writes that were not applied for other reasons.
    pub failed: usize,
    /// Writes of unknown outcome.
    pub unknown: usize,
    /// Successful reads.
    pub reads: usize,
    /// Successful reads right after a `sync`.
    pub fresh: usize,
    /// Nodes.
    pub keys: usize,
    /// Violations of the contract.
    pub violations: Vec<Violation>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { calls, writes, done, refused, failed, unknown, reads, fresh, keys, .. } = self;
        write!(
            f,
            "{calls} calls on {keys} nodes: {writes} writes ({done} done, {refused} refused, \
             {failed} failed, {unknown} unknown), {reads} reads ({fresh} fresh); {} violations",
            self.violations.len()
        )
    }
}

/// A violation of the contract.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Violation {
    /// The node.
    pub key: ZkPath,
    /// The kind of violation.
    pub fault: Fault,
    /// The calls that show it.
    pub shown: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.key, self.fault, self.shown)
    }
}

/// A kind of violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// No order of the writes and fresh reads explains all replies.
    #[error("not linearizable")]
    NotLinearizable,
    /// The search for an order did not finish, so nothing is proved.
    #[error("not decided")]
    Undecided,
    /// A read showed an older state than its connection had seen before.
    #[error("a read returned older data")]
    WentBack,
    /// A read showed data that was never written, or whose write failed.
    #[error("a read shows what was not written")]
    NeverWritten,
    /// A write was applied without, or before, a write that was queued ahead of it.
    #[error("queued writes are not applied as a prefix")]
    NotAPrefix,
    /// The history contains a write that cannot be checked.
    #[error("a write that cannot be checked")]
    NotUnderstood,
}
