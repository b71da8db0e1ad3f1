//! Operations on whole subtrees.
//!
//! These functions are the `mkdir -p`, `rm -r`, `find` and `diff -r` of ZooKeeper. To copy, sync or rename
//! a subtree, use the crate `zkcells-change`.
//!
//! They need few round trips, because they send up to 1,000 reads or 500 writes in one request.
//!
//! One request is atomic, but a whole operation is not. Each function documents what may be left after
//! an error, and [`Error::may_have_applied`](crate::Error::may_have_applied) reports whether anything can be.
//!
//! [`ensure_path`] and [`remove_all`] continue after a lost request or reply, up to five times in
//! a row. Reads are resent by the connection. An outage that outlasts the deadline of a request fails any operation.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use zkcells::{MemoryConn, Mode, tree};
//! let conn = MemoryConn::new();
//! tree::create_all(&conn, "/app/jobs/next", "7", Mode::Persistent).await?;
//! assert_eq!(tree::walk(&conn, "/app").await?, ["/app/jobs", "/app/jobs/next"]);
//! assert_eq!(tree::remove_all(&conn, "/app").await?, 3);
//! # Ok(()) }
//! ```

mod ancestors;
pub(crate) mod batch;
pub(crate) mod create;
mod create_many;
pub(crate) mod cut;
pub(crate) mod diff;
pub(crate) mod follow;
mod keeper;
pub(crate) mod lost_write;
pub(crate) mod origin;
pub(crate) mod pin;
pub(crate) mod read;
pub(crate) mod remove;
pub(crate) mod scan;
pub(crate) mod stats;
mod versions;
pub(crate) mod walk;

pub use create::{create_all, ensure_path, put};
pub use create_many::{Created, create_many, put_many};
pub use diff::{Aspects, Consistency, Pair, Scope, Source, Subtree, diff, pairs};
pub(crate) use follow::{Rewatch, WatchConsumer, follow};
pub use origin::{Origin, Place};
pub(crate) use read::LevelWalk;
pub use remove::{remove_all, remove_all_if};
pub use scan::{Entries, Entry, ScanOptions, get_all, scan, scan_all};
pub use versions::Versions;
pub use walk::{walk, walk_partial};

/// The steps of the operations on subtrees, for tools that build their own, such as backups and copies.
///
/// | to do this | use |
/// |---|---|
/// | read many nodes in few round trips | [`BatchReader`](plumbing::BatchReader), [`stats`](plumbing::stats) |
/// | write many nodes | [`Batch`](plumbing::Batch), [`write_in_batches`](plumbing::write_in_batches) |
/// | keep writes on the ensemble on which they have started | [`TreePin`](plumbing::TreePin) |
/// | read a tree as it was at one zxid | [`Tracker`](plumbing::Tracker) |
/// | keep a recursive watch across sessions | [`follow`](plumbing::follow) |
/// | leave out the nodes that belong to the servers | [`Reserved`](plumbing::Reserved), [`CellList`](plumbing::CellList) |
pub mod plumbing {
    pub use super::batch::{
        Batch, COUNTER_STEP, Skipped, attribute_error, counter_step, write_in_batches,
    };
    pub use super::cut::{Changes, INTERRUPTED, Tracker, Value, some_of};
    pub use super::diff::{common_scope, compared_scope, no_acls};
    pub use super::follow::{Rewatch, WatchConsumer, follow};
    pub use super::lost_write::{MAX_INTERRUPTIONS, repeat_if_lost};
    pub use super::origin::{CellList, Reserved, is_mount, looks_virtual};
    pub use super::pin::{Recognition, TreeIdentity, TreePin};
    pub use super::read::{
        BatchReader, NODES_PER_REQUEST, NODES_PER_ROUND_TRIP, ReadBatch, Window, read_batch,
    };
    pub use super::stats::{is_large, stats, stats_by_size};
    pub use super::walk::depth_first;
}

/// How many times an operation is tried if other clients change the tree at the same time.
const MAX_ATTEMPTS: u32 = 10;

/// How many requests of one operation may wait for their replies at the same time.
const MAX_IN_FLIGHT: usize = 8;
