//! Options of a [`GlobalConn`](super::GlobalConn).

use std::time::Duration;

use crate::cells::{Reads, Require};
use crate::model::{Acl, Deadline, ZkPath};

/// Options of a [`GlobalConn`](super::GlobalConn). All clients of a cell need the same `home` and `top`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GlobalOptions {
    /// How many replicas must have a write before it returns. Default: all.
    ///
    /// `init` stores this number in the cell. A client waits for at least the stored number, unless its
    /// own is 0: then its writes are unconfirmed.
    pub require: Require,
    /// Whether reads are compared with the replicas. Default: no.
    pub reads: Reads,
    /// Whether this connection copies changes to replicas. Default: if no other one does.
    pub replicate: Replicate,
    /// The node with the identity of each quorum. Default: `/zkcells/global`.
    pub home: ZkPath,
    /// The replicated subtree. Default: `/`.
    pub top: ZkPath,
    /// The `jute.maxbuffer` of the servers in bytes, if it is not their default.
    pub max_request: Option<usize>,
    /// How long `init`, `status`, `promote` and `repair` wait for a quorum. Default: 10 s.
    pub wait: Duration,
    /// The access list of created nodes without one of their own. Set it here, not for the sessions.
    pub acl: Vec<Acl>,
    /// Whether new quorums are set up at the first call, because they are in memory.
    pub(crate) auto_init: bool,
}

/// Whether a connection becomes the replicator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replicate {
    /// The connection leaves replication to other connections.
    Never,
    /// The connection replicates if there is no working replicator.
    #[default]
    IfNeeded,
    /// The connection also takes over from those without this setting, as `zk global follow` does.
    Preferred,
}

impl Default for GlobalOptions {
    fn default() -> Self {
        GlobalOptions {
            require: Require::All,
            reads: Reads::Primary,
            replicate: Replicate::IfNeeded,
            home: ZkPath::root().child("zkcells").child("global"),
            top: ZkPath::root(),
            max_request: None,
            wait: Deadline::DEFAULT,
            acl: Vec::new(),
            auto_init: false,
        }
    }
}

impl GlobalOptions {
    /// Sets [`require`](Self::require).
    #[must_use]
    pub fn with_require(self, require: Require) -> Self {
        GlobalOptions { require, ..self }
    }

    /// Sets [`replicate`](Self::replicate).
    #[must_use]
    pub fn with_replicate(self, replicate: Replicate) -> Self {
        GlobalOptions { replicate, ..self }
    }

    /// Sets [`home`](Self::home).
    #[must_use]
    pub fn with_home(self, home: ZkPath) -> Self {
        GlobalOptions { home, ..self }
    }

    /// Sets [`top`](Self::top).
    #[must_use]
    pub fn with_top(self, top: ZkPath) -> Self {
        GlobalOptions { top, ..self }
    }

    /// Returns `require` as a number of replicas, for a cell of `quorums` quorums.
    pub(super) fn required(&self, quorums: usize) -> usize {
        let replicas = quorums.saturating_sub(1);
        if let Require::AtLeast(count) = self.require { count.min(replicas) } else { replicas }
    }
}
