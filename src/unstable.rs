//! Building blocks for servers and tools. **Any release may change them**, so depend on an exact version.
//!
//! The feature `unstable` also makes some methods of stable types public. Services need none of this.

pub use crate::cells::LOG_TARGET;
pub use crate::cells::missing_root::TopLevel;
#[cfg(feature = "cache")]
pub use crate::conn::cached::subtree::Notification;
pub use crate::conn::global::relayed::Primary;
pub use crate::conn::global::status::Report as ReplicationReport;
pub use crate::conn::meta::moved_to;
pub use crate::conn::rebase::call as call_rebased;
pub use crate::model::limits::largest_request;
pub use crate::model::{KERBEROS, UNNAMED_CELL, if_exists, wall_clock, without_credentials};
pub use crate::runtime::background::sleep;
pub use crate::runtime::backoff::Backoff;

/// Whether `request` is a `read_many` that must reach its server as one request.
pub fn is_atomic(request: &crate::conn::plumbing::Request) -> bool {
    request.is_atomic
}

/// Connections to the ensembles of a cell, without a `MetaConn`.
pub mod dialer {
    pub use crate::conn::meta::dialer::{
        defaults, ensemble, locate, memory_ensemble, options, replicated, whole_ensemble,
    };
}

/// Log events that never block their sender.
pub mod reports {
    pub use crate::runtime::reports::{flush, send};
}

/// Finds the servers of an ensemble, and opens plain or encrypted streams to them.
pub mod servers {
    pub use crate::conn::zk::dial::servers::{
        ProbedEnsemble, ProbedServer, Servers, connect_to_host,
    };
    pub use crate::conn::zk::dial::stream::Stream;
    pub use crate::conn::zk::server_session::ServerSession;
}

/// The nodes through which `zk split` closes a cell, and leaves its new address.
pub mod split {
    pub use crate::conn::meta::split::{
        LACKS_COPY, MAX_FORWARDS, SPLITS, SplitPaths, State, forwarded, is_allowed, read_state,
    };
}

/// The steps of the operations on subtrees.
pub mod tree {
    pub use crate::tree::batch::{
        Batch, COUNTER_STEP, attribute_error, counter_step, send_batch, send_one,
        write as write_in_batches,
    };
    pub use crate::tree::create::ensure_path_pinned;
    pub use crate::tree::cut::{INTERRUPTED, Tracker, Value, some_of};
    pub use crate::tree::diff::{common_scope, compared_scope, no_acls, pairs};
    pub use crate::tree::follow::{Rewatch, WatchConsumer, follow};
    pub use crate::tree::lost_write::{MAX_INTERRUPTIONS, repeat};
    pub use crate::tree::origin::{CellList, Reserved, is_mount, looks_virtual};
    pub use crate::tree::pin::{Recognition, TreeIdentity, TreePin};
    pub use crate::tree::read::{
        BatchReader, NODES_PER_REQUEST, NODES_PER_ROUND_TRIP, ReadBatch, Window, read_batch,
    };
    pub use crate::tree::remove::remove_all_pinned;
    pub use crate::tree::scan::{get_all, scan_all};
    pub use crate::tree::stats::{is_large, stats, stats_by_size};
    pub use crate::tree::walk::depth_first;
}
