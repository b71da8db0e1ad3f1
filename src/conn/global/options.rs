//! Options of a [`GlobalConn`](super::GlobalConn).

use std::time::Duration;

use crate::cells::{Reads, Replicas, Require};
use crate::model::{Acl, DEFAULT_TIMEOUT, ZkPath, largest_request};

/// Options of a [`GlobalConn`](super::GlobalConn). All clients of a cell need the same `home`.
///
/// `init` stores `top` and `excluded` in the cell. A connection with other values gets the error `Config`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GlobalOptions {
    /// How many replicas must have a write before it returns. Default: all.
    ///
    /// `init` stores this number in the cell. A client waits for at least the stored number, unless its own
    /// setting is 0: then its writes are unconfirmed.
    pub require: Require,
    /// The longest time that a lease stays valid after replicas last confirmed its primary. Default: 30 s.
    ///
    /// A new primary grants nothing for this long, unless all holders have released. A loss of the required replicas
    /// for this long ends all locks. `init` stores it in the cell, and all clients use the stored value. It must be
    /// between one second and one hour. Each client measures it on its own clock, so clocks need not be synchronized.
    pub max_lease: Duration,
    /// Whether reads are compared with the replicas. Default: no.
    pub reads: Reads,
    /// Whether this connection copies changes to replicas. Default: if no other connection does.
    #[doc(hidden)]
    pub replicate: Replicate,
    /// The node with the identity of each ensemble. Default: `/zkcells/global`.
    pub home: ZkPath,
    /// The replicated subtree. Default: `/`.
    pub top: ZkPath,
    /// Subtrees of `top` that are not replicated. Each ensemble keeps its own nodes there. Default: none.
    pub excluded: Vec<ZkPath>,
    /// Whether a session may read from a primary that may have been replaced, because too few replicas reply.
    /// Writes and locks still fail. Default: no.
    pub allow_stale_reads: bool,
    /// The `jute.maxbuffer` of the servers in bytes, if it is not their default.
    pub max_request: Option<usize>,
    /// How long `init`, `status`, `promote` and `repair` wait for an ensemble. Default: 10 s.
    pub wait: Duration,
    /// The default ACL of new nodes. Set it here, not in the options of the sessions.
    pub acl: Vec<Acl>,
    /// Whether new ensembles are set up at the first call, because they are in memory.
    pub(crate) auto_init: bool,
    /// Whether all ensembles have a chroot, below which `/zookeeper` is an ordinary node.
    pub(crate) has_chroots: bool,
}

/// Whether a connection becomes the replicator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Replicate {
    /// The connection leaves replication to other connections.
    Never,
    /// The connection replicates if there is no working replicator.
    #[default]
    IfNeeded,
    /// The connection also takes over from replicators without this setting, as `zk global follow` does.
    Preferred,
}

impl Default for GlobalOptions {
    fn default() -> Self {
        GlobalOptions {
            require: Require::All,
            max_lease: Replicas::DEFAULT_MAX_LEASE,
            reads: Reads::Primary,
            replicate: Replicate::IfNeeded,
            home: ZkPath::root().child("zkcells").child("global"),
            top: ZkPath::root(),
            excluded: Vec::new(),
            allow_stale_reads: false,
            max_request: None,
            wait: DEFAULT_TIMEOUT,
            acl: Vec::new(),
            auto_init: false,
            has_chroots: false,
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
    #[doc(hidden)]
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

    /// Sets [`excluded`](Self::excluded).
    #[must_use]
    pub fn with_excluded(self, excluded: impl IntoIterator<Item = ZkPath>) -> Self {
        GlobalOptions { excluded: excluded.into_iter().collect(), ..self }
    }

    /// Returns the size in bytes up to which a round is one `multi`. A server's log needs more than the request.
    pub(super) fn max_multi(&self) -> usize {
        largest_request(self.max_request) / 2
    }

    /// Returns `require` as a number of replicas, for a cell of `ensembles` ensembles.
    pub(super) fn required(&self, ensembles: usize) -> usize {
        let replicas = ensembles.saturating_sub(1);
        if let Require::AtLeast(count) = self.require { count.min(replicas) } else { replicas }
    }
}
