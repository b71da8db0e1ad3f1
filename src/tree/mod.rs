//! Operations on whole subtrees.
//!
//! These functions are the `mkdir -p`, `rm -r`, `find` and `diff -r` of ZooKeeper. To copy, sync or
//! rename a subtree, use the crate `zkcells-change`.
//!
//! They need few round trips, because hundreds of reads or writes share one request.
//!
//! One request is atomic, but a whole operation is not. Each function documents what may be left after an error, and
//! [`Error::may_have_applied`](crate::Error::may_have_applied) reports whether anything may have been written.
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

pub(crate) mod ancestors;
pub(crate) mod batch;
pub(crate) mod concat;
pub(crate) mod create;
mod create_many;
pub(crate) mod cut;
pub(crate) mod diff;
pub(crate) mod follow;
mod keeper;
pub(crate) mod lost_write;
mod nodes;
mod owning;
pub(crate) mod pin;
pub(crate) mod read;
pub(crate) mod remove;
pub(crate) mod scan;
pub(crate) mod scope;
pub(crate) mod topology;
mod versions;
pub(crate) mod walk;

pub use create::{create_all, ensure_path, put};
pub use create_many::{Created, create_many, put_many};
pub use diff::{Aspects, Differences, Pair, diff};
pub(crate) use follow::{Rewatch, WatchConsumer, follow};
pub use nodes::{Nodes, read};
pub use remove::{remove_all, remove_all_if};
pub use scan::{Entries, Entry, ScanOptions, scan};
pub use versions::Versions;
pub use walk::{depth_first, walk, walk_partial};

/// How many times an operation is tried if other clients change the tree at the same time.
const MAX_ATTEMPTS: u32 = 10;

/// How many requests of one operation may wait for their replies at the same time.
const MAX_IN_FLIGHT: usize = 8;
