//! What `zk` and the crates `zkcells-*` need from this crate, beyond its public API.
//!
//! **SemVer does not cover this module**, or any other item with `#[doc(hidden)]`. They may change in any release, which
//! is why those crates depend on an exact version.

// How a cell is configured and dialled. The tools open their own sessions, which must behave like the library's.
// These types change with each new setting.
pub use crate::cells::config::CellConfig;
pub use crate::cells::missing_root::TopLevel;
pub use crate::conn::meta::dialer::{CellConnection, Dialer, default_dialer};

// The arguments of hidden methods: the cache's listener, and test hooks of the in-memory ensemble.
#[cfg(feature = "cache")]
pub use crate::conn::cached::subtree::Notification;
pub use crate::conn::memory::{LocalSessions, MemorySnapshot};

// Where a mirror keeps its state. Backups and health checks must recognize copies as the mirror does.
pub use crate::mirror::nodes::{MIRROR_SUFFIX, enclosing_copy};

// Plumbing that both products use, and that must not differ between them: limits, paths, the clock, retries, searches.
pub use crate::model::{
    GIVE_UP_AFTER, MAX_REQUEST, Namespace, Position, Rebase, if_exists, wall_clock,
};
pub use crate::runtime::backoff::Backoff;
pub use crate::wildcard::resolve::expand;

// The recipes' own rules about node names. `zk who` and the health checks apply them to every node of a scan, for which
// `recipes::inspect` would need requests of its own.
pub use crate::recipes::common::{NodeKind, mixed_names_warning};
pub use crate::recipes::queue::layout::Dirs as QueueDirs;

// Parts of `recipes::inspect`, for tools that search many paths and cannot afford all its requests for each.
pub use crate::recipes::inspect::{RecipeKind, inspect_only};

// `zk` has one exit code for a lock that is held, and another for an outage.
pub use crate::model::is_wait_for_servers;

/// The rules for service names, which the DNS server must apply as lookups do.
pub mod naming {
    pub use crate::naming::entry::is_label;
    pub use crate::naming::lookup::is_member;
}

/// The individual servers of an ensemble, with the name lookup, probing and TLS of `ZkConn`.
///
/// The gateway and the health checks must reach servers as sessions do. These types change with the dialling code.
pub mod servers {
    pub use crate::conn::zk::dial::probed_server::{ProbedServer, connect_to_host};
    pub use crate::conn::zk::dial::servers::{DialPurpose, ProbedEnsemble, Servers};
    pub use crate::conn::zk::dial::stream::ServerStream;
    pub use crate::conn::zk::server_session::ServerSession;
}

/// The inside of a `MemoryEnsemble`, for the test server, so that both have one implementation of ZooKeeper.
pub mod store {
    pub use crate::conn::memory::ensemble::access::ClientIdentity;
    pub use crate::conn::memory::ensemble::json::read_tree_file;
    pub use crate::conn::memory::ensemble::state::{EnsembleState, Frontend};
    pub use crate::conn::memory::ensemble::transaction::Transaction;
    pub use crate::conn::memory::ensemble::tree::DataNode;
}

/// The queue of log reports, which keeps a slow subscriber from blocking its caller.
///
/// The servers and `zk` share it with the library, so that one flush at exit covers all reports.
pub mod telemetry {
    pub use crate::runtime::reports::{flush, send};
}

/// The mechanisms behind [`crate::tree`] and mirrors, from which the tools build backups and plans.
///
/// The library itself needs each of them, so they cannot move to the tools, and a copy could drift apart from them.
pub mod tree {
    // Plans must create parents, detect another ensemble and report failed writes as `create_all` and `remove_all` do.
    pub use crate::tree::ancestors::{MissingAncestors, check_new_levels, parent_options};
    pub use crate::tree::batch::attribute_error;
    pub use crate::tree::lost_write::repeat_if_lost;
    pub use crate::tree::pin::{Recognition, TreeIdentity, TreePin};

    // Backups take the same consistent cut as mirrors, and explain its failure in the same words. It is correct only if
    // its caller follows a protocol.
    pub use crate::tree::cut::{Tracker, some_of};

    // The merge behind `diff`, which the tools also feed from files.
    pub use crate::tree::diff::{ComparedTree, difference, pairs};
    pub use crate::tree::scope::Scope;

    // `zk shards --watch` renews its watch with the loop of views and the cache.
    pub use crate::tree::follow::{Rewatch, WatchConsumer, follow};

    // Bulk reads on a borrowed connection. Their sizes and scheduling are tuned to the engine, and change with it.
    pub use crate::tree::read::{BatchReader, read_batch};
    pub use crate::tree::scan::{
        ScanFilter, concat_scans, read_entries, read_sized, scan_all, scan_filtered,
    };

    // Where the cells are, and which nodes belong to servers. Mirrors, diffs and backups must agree on them.
    pub use crate::tree::topology::{CellList, Reserved, looks_virtual};
}
