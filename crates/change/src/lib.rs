//! Changes to ZooKeeper trees: plans and their rollout, copies, renames, and the fields of JSON nodes.
//!
//! [`copy()`], [`rename()`] and [`sync()`] are the `cp -r`, `mv` and `rsync` of ZooKeeper. One request is atomic, but a
//! whole operation is not, so each function documents what may be left after an error. `copy` and `sync` continue after a
//! lost request or reply, up to five times in a row. [`rollout`] changes many cells by a plan, and rolls it back.
//! [`damage`] says what a plan would destroy, and [`journal`] stores plans and their progress.
//!
//! This crate belongs to the command `zk`. Its API may change in any release.

mod copy;
pub mod damage;
pub mod fields;
mod fingerprint;
pub mod journal;
mod lost_write;
pub mod plans;
mod rename;
pub mod rollout;
mod sync;

pub use self::copy::{Copied, copy};
pub use self::fingerprint::{Depth, Fingerprint};
pub use self::rename::{RenameOptions, RenamePhase, Renamed, rename};
pub use self::sync::overlap::target_inside;
pub use self::sync::{Step, SyncOptions, sync, try_sync};

/// How many times an operation is tried if other clients change the tree at the same time.
const MAX_ATTEMPTS: u32 = 10;

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;
    use zkcells::tree::{Entry, ScanOptions, Subtree, create_many, put_many, remove_all, scan};
    use zkcells::unstable::Spy;
    use zkcells::{Conn, Error, ErrorKind, MemoryConn, Mode};

    use super::*;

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
