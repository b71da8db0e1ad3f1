//! Operations on whole subtrees.
//!
//! These functions are the `mkdir -p`, `rm -r`, `find`, `cp -r`, `mv`, `diff -r` and `rsync` of ZooKeeper.
//! They need few round trips, because they send up to 1,000 reads or 500 writes in one request.
//!
//! One request is atomic, but a whole operation is not. Each function documents what may be left after
//! an error, and [`Error::may_have_applied`](crate::Error::may_have_applied) says whether anything can be.
//!
//! [`ensure_path`], [`remove_all`], [`copy`] and [`sync`] continue after a lost request or reply, up to five times in
//! a row. Reads are resent by the connection. An outage that outlasts the deadline of a request ends any operation.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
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
pub(crate) mod lost_write;
pub(crate) mod openness;
pub(crate) mod origin;
mod path_filter;
pub(crate) mod read;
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
pub use path_filter::PathFilter;
pub(crate) use read::LevelWalk;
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

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;

    use super::*;
    use crate::conn::{Conn, MemoryConn};
    use crate::model::{Error, ErrorKind, Mode};
    use crate::spy::Spy;

    /// Returns more nodes than fit into one request.
    fn nodes(top: &str) -> Vec<(String, Vec<u8>)> {
        (0..510).map(|n| (format!("{top}/{n}"), vec![b'x'; 1000])).collect()
    }

    async fn run(operation: &str, conn: &dyn Conn) -> Result<(), Error> {
        let mode = Mode::Persistent;
        let source = Subtree::at(conn, "/a")?;
        let target = Subtree::at(conn, "/b")?;
        match operation {
            "create_many" => create_many(conn, nodes("/b"), mode).await.map(drop),
            "put_many" => put_many(conn, [("/a/0", "x"), ("/a/new", "x")], mode).await.map(drop),
            "remove_all" => remove_all(conn, "/a").await.map(drop),
            "copy" => copy(conn, "/a", "/b", mode).await.map(drop),
            "sync" => sync(&source, &target, &SyncOptions::default(), drop).await,
            _ => rename(&source, &target, &RenameOptions::default(), drop).await.map(drop),
        }
    }

    async fn entries(conn: &dyn Conn) -> Vec<Entry> {
        scan(conn, "/", ScanOptions::default()).try_collect().await.unwrap()
    }

    #[tokio::test]
    async fn an_error_after_a_write_says_that_it_may_have_applied() {
        for operation in ["create_many", "put_many", "remove_all", "copy", "sync", "rename"] {
            let mut partial_results = 0;
            // The outage begins after this number of writes.
            for allowed in 0.. {
                let conn = MemoryConn::new();
                create_many(&conn, nodes("/a"), Mode::Persistent).await.unwrap();
                let before = entries(&conn).await;
                let mut writes = 0;
                let spy = Spy::meddling(conn.ensemble().connect(), move |request, _| {
                    if writes == allowed {
                        return Some(request.error(ErrorKind::NotSent));
                    }
                    writes += usize::from(request.op.is_write());
                    None
                });
                let Err(err) = run(operation, &spy).await else { break };
                assert!(allowed > 0 || err.is_safe_to_retry(), "{err}");
                if entries(&conn).await != before {
                    partial_results += 1;
                    assert!(err.may_have_applied(), "after {allowed} writes: {err}");
                }
            }
            assert!(partial_results > 0, "{operation}");
        }
    }
}
