//! The four parts of a `Request` with which upper layers steer a connection. Each has its rule for a subrequest.

use std::fmt;
use std::sync::Arc;

use super::directory_use::DirectoryIntent;
use super::lease::Lease;
use super::node::Stat;
use super::provenance::{BindingPin, Provenance};
use super::write_order::{Caller, WriteTurn};

/// A value whose drop shows that some nodes are deleted.
pub(crate) type Cleanup = Arc<dyn fmt::Debug + Send + Sync>;

/// How a request relates to the other requests of its task. A subrequest keeps it, but only a write keeps the turn.
#[derive(Clone, Debug)]
pub(crate) struct Ordering {
    /// Whether it is independent of the requests before and after it. `CallKind` combines this and the next flags.
    pub(crate) is_reorderable: bool,
    /// Whether its caller has declared it safe to repeat.
    pub(crate) is_idempotent: bool,
    /// Whether it deletes the node of a guard, or lists the nodes that a closed cell must delete.
    pub(crate) is_release: bool,
    /// The lease under which this write is made. Once that is [lost](Lease::lapse), the write is not sent again.
    pub(crate) lease: Option<Arc<Lease>>,
    pub(crate) caller: Caller,
    /// The position of a write among the writes of its cell. The first connection of that cell assigns it.
    pub(crate) turn: Option<WriteTurn>,
}

impl Ordering {
    pub(super) fn of_current_task() -> Self {
        Ordering {
            is_reorderable: false,
            is_idempotent: false,
            is_release: false,
            lease: None,
            caller: Caller::current(),
            turn: None,
        }
    }
}

/// How a read waits, and how it is cut into requests. A subrequest that only reads keeps it, but is paced.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bulk {
    pub(crate) batching: Batching,
    /// Whether the timeout of this read starts again whenever replies arrive on its connection.
    pub(crate) has_timeout_per_reply: bool,
    /// Whether this read fails before its deadline, once the servers have refused connections for `GIVE_UP_AFTER`.
    pub(crate) fails_fast: bool,
    pub(crate) scheduling: Scheduling,
    /// The size of each node that it reads, if the caller has seen their stats.
    pub(crate) node_size: Option<NodeSize>,
    /// About how many bytes of replies the caller can hold. The connection may then serve only the first reads of a
    /// `read_many`, and fail the others with `TooLarge`. It always serves those of the first path.
    pub(crate) room: Option<usize>,
}

/// What a write does for the nodes that its caller owns. A subrequest has none of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ownership {
    /// Kept until the nodes of an abandoned request are deleted, or known not to exist.
    pub(crate) cleanup: Option<Cleanup>,
    pub(crate) directory: DirectoryIntent,
    /// How many operations at the start of a multi may be applied twice.
    ///
    /// If their replies are lost, they are reported as `Checked`.
    pub(crate) retryable_prefix: usize,
}

/// What a request needs to know about the way to its cell. A subrequest keeps it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Route {
    /// Set if the reply will be remembered for as long as requests take the same route.
    pub(crate) provenance: Option<Provenance>,
    /// Set if it is a step of an operation that must not continue in another cell or root after the configuration is
    /// reloaded. It bypasses caches, and read servers refuse it. So do read-only sessions, except for `Op::Session`.
    pub(crate) pin: Option<BindingPin>,
}

/// How a request waits to be sent. All but single calls are *bulk reads*, whose replies are bounded in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Scheduling {
    /// In the session's FIFO.
    #[default]
    Single,
    /// One of a few reads of the library, such as the update of a view. It does not queue behind scans.
    Short,
    /// One of many reads. They adapt to the speed of the network.
    Scan,
}

/// How the reads of an `read_many` in one cell become requests to a server. Caches serve only paced reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Batching {
    /// In short batches, whose replies the connection bounds.
    #[default]
    Paced,
    /// In the longest batches that the server accepts, because the caller knows that the replies are small.
    AtOnce,
    /// In one request, so that all show the same moment. It fails if it exceeds the server's limits.
    Atomic,
}

/// How many bytes the reads of one node return, according to its stat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeSize {
    pub(crate) data: usize,
    pub(crate) names: usize,
}

impl NodeSize {
    /// What a name is expected to take. No stat shows that.
    const NAME_BYTES: usize = 64;

    pub(crate) fn of(stat: &Stat) -> Self {
        let names = stat.num_children.unsigned_abs() as usize;
        NodeSize { data: stat.data_bytes(), names: names.saturating_mul(Self::NAME_BYTES) }
    }
}
