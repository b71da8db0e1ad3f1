//! Operations on whole subtrees.
//!
//! These functions are the `mkdir -p`, `rm -r`, `find`, `cp -r`, `mv`, `diff -r` and `rsync` of ZooKeeper.
//! They need few round trips, because they send up to 1,000 reads or 500 writes in one request.
//!
//! One request is atomic, but a whole operation is not. Each function documents what may be left after
//! an error.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
//! use zkcells::{MemoryConn, Mode, tree};
//! let conn = MemoryConn::new();
//! tree::create_all(&conn, "/app/jobs/next", "7", Mode::Persistent).await?;
//! tree::copy(&conn, "/app", "/backup", Mode::Persistent).await?;
//! assert_eq!(tree::walk(&conn, "/backup").await?, ["/backup/jobs", "/backup/jobs/next"]);
//! assert_eq!(tree::remove_all(&conn, "/app").await?, 3);
//! # Ok(()) }
//! ```

mod ancestors;
pub(crate) mod batch;
mod copy;
mod create;
mod create_many;
pub(crate) mod cut;
pub(crate) mod diff;
pub(crate) mod follow;
mod keeper;
pub(crate) mod openness;
pub(crate) mod origin;
mod read;
mod remove;
mod rename;
pub(crate) mod scan;
pub(crate) mod stats;
pub(crate) mod sync;
mod versions;
pub(crate) mod walk;

pub use copy::{Copied, copy};
pub use create::{create_all, ensure_path, put};
pub use create_many::{Created, create_many, put_many};
pub use diff::{Aspects, Consistency, Pair, Scope, Source, Subtree, diff};
pub(crate) use follow::{Rewatch, WatchConsumer, follow};
pub use origin::{Origin, Place};
pub(crate) use read::read;
pub use remove::remove_all;
pub use rename::{RenameOptions, RenamePhase, Renamed, rename};
pub(crate) use scan::get_all;
pub use scan::{Entries, Entry, ScanOptions, scan};
pub(crate) use sync::hidden_acl;
pub use sync::{Step, SyncOptions, sync};
pub use versions::Versions;
pub use walk::{Walked, walk, walk_partial};

/// How many times an operation is tried if other clients change the tree at the same time.
const MAX_ATTEMPTS: u32 = 10;

/// How many requests of one operation may wait for their replies at the same time.
const MAX_IN_FLIGHT: usize = 8;

/// How many reads one request contains.
const READS_PER_REQUEST: usize = 1000;
