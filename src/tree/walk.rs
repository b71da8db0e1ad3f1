//! Lists the paths of all descendants of a node. To read their data too, use `scan`.

use std::cmp::Ordering;
use std::future::Future;

use futures::TryFutureExt as _;

use super::read::BatchReader;
use crate::conn::{Conn, ConnExt};
use crate::model::{Error, ErrorKind, Failed, IntoPath, Partial, Read, ReadReply, Result, ZkPath};

/// Lists all descendants of `path`. Each node comes before its children, and siblings are sorted.
///
/// Nodes that other clients create or delete at the same time may be missing. [`read`](super::read()) also returns their data.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/app/jobs/next", "", Mode::Persistent).await?;
/// tree::create_all(&conn, "/app/jobs-done", "", Mode::Persistent).await?;
/// let found = tree::walk(&conn, "/app").await?;
/// assert_eq!(found, ["/app/jobs", "/app/jobs/next", "/app/jobs-done"]);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `NoNode` if `path` does not exist, and all errors of [`children`](ConnExt::children), with the path
/// of the node.
#[doc(alias = "ChildrenRecursive")]
pub fn walk(
    conn: &dyn Conn,
    path: impl IntoPath,
) -> impl Future<Output = Result<Vec<ZkPath>>> + Send {
    let walking = walk_partial(conn, path);
    async move { walking.await?.complete() }
}

/// Like [`walk()`], but continues if the children of a node cannot be listed. That node is listed in both `found` and
/// `failed`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{Acl, ConnExt, MemoryEnsemble, Perms, Version, tree};
/// let conn = MemoryEnsemble::from_json(r#"{"/app/keys/tls": "", "/app/motd": ""}"#)?.connect();
/// conn.set_acl("/app/keys", vec![Acl::world(Perms::ADMIN)], Version::Any).await?;
/// let walked = tree::walk_partial(&conn, "/app").await?;
/// assert_eq!(walked.found, ["/app/keys", "/app/motd"]);
/// assert_eq!(walked.failed[0].prefix, "/app/keys");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// The errors of [`walk()`] for `path` itself.
pub fn walk_partial(
    conn: &dyn Conn,
    path: impl IntoPath,
) -> impl Future<Output = Result<Partial<ZkPath>>> + Send {
    let path = path.into_path();
    async move { walk_levels(conn, path?).await }.map_err(|err| err.with_op(OPERATION))
}

const OPERATION: &str = "walk";

/// Lists the descendants of `top`, one level after the other.
async fn walk_levels(conn: &dyn Conn, top: ZkPath) -> Result<Partial<ZkPath>> {
    let mut walked = Partial::default();
    let names = conn.children(&top).await?.names;
    let mut reader = BatchReader::new(names.iter().map(|name| Read::Children(top.child(name))));
    while let Some((path, reply)) = reader.next(conn).await {
        for name in accept_list(&mut walked, &path, reply)? {
            reader.push(Read::Children(path.child(&name)), None);
        }
    }
    walked.found.sort_unstable_by(depth_first);
    Ok(walked)
}

/// Adds `path` to `walked`, unless its `list` shows that it is gone. Returns the names of its children.
fn accept_list(
    walked: &mut Partial<ZkPath>,
    path: &ZkPath,
    list: Result<ReadReply>,
) -> Result<Vec<String>> {
    let names = match list {
        Ok(ReadReply::Children(names)) => names,
        Ok(_) => return Err(Error::new(OPERATION, path, ErrorKind::Unexpected)),
        Err(err) if err.kind() == ErrorKind::NoNode => return Ok(Vec::new()),
        Err(err) => {
            walked.failed.push(Failed { prefix: path.clone(), error: err.with_op(OPERATION) });
            Vec::new()
        }
    };
    walked.found.push(path.clone());
    Ok(names)
}

/// Compares two paths in the order of [`walk()`], [`scan`](super::scan()) and [`diff`](super::diff()): name by name.
///
/// Use it to merge their results with your own paths. As plain text, `/a-b` would be between `/a` and `/a/b`.
///
/// ```
/// use zkcells::{ZkPath, tree};
/// assert!(tree::depth_first(&ZkPath::new("/a/b")?, &ZkPath::new("/a-b")?).is_lt());
/// # Ok::<(), zkcells::Error>(())
/// ```
pub fn depth_first(one: &ZkPath, other: &ZkPath) -> Ordering {
    // Paths do not contain the byte 0.
    let slash_first = |byte| if byte == b'/' { 0 } else { byte };
    one.as_str().bytes().map(slash_first).cmp(other.as_str().bytes().map(slash_first))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Acl, Mode, Op, Perms, Version};
    use crate::spy::{Spy, aged_ensemble};
    use crate::tree::{create_all, create_many};

    #[tokio::test]
    async fn subtrees_stay_together_and_siblings_are_sorted() {
        let conn = aged_ensemble().connect();
        for path in ["/t/a/x", "/t/a-b", "/t/a/é", "/t/B", "/t/a.c/y"] {
            create_all(&conn, path, "", Mode::Persistent).await.unwrap();
        }
        assert_eq!(
            walk(&conn, "/t").await.unwrap(),
            ["/t/B", "/t/a", "/t/a/x", "/t/a/é", "/t/a-b", "/t/a.c", "/t/a.c/y"]
        );
        let all = walk(&conn, "/").await.unwrap();
        assert!(all.iter().any(|path| path == "/t"));
    }

    #[tokio::test]
    async fn the_top_must_exist() {
        let conn = aged_ensemble().connect();
        let err = walk(&conn, "/none").await.unwrap_err();
        assert_eq!(err.to_string(), "walk /none: no such node");
    }

    #[tokio::test]
    async fn nodes_that_are_deleted_meanwhile_are_skipped() {
        let conn = aged_ensemble().connect();
        for path in ["/t/a/x", "/t/b"] {
            create_all(&conn, path, "", Mode::Persistent).await.unwrap();
        }
        let spy = Spy::meddling(conn, |request, other| {
            if matches!(request.op, Op::ReadMany(_)) {
                drop(other.delete("/t/b", Version::Any).start());
            }
            None
        });
        assert_eq!(walk(&spy, "/t").await.unwrap(), ["/t/a", "/t/a/x"]);
    }

    #[tokio::test]
    async fn the_error_names_the_node_that_cannot_be_listed() {
        let conn = aged_ensemble().connect();
        create_all(&conn, "/t/a/x", "", Mode::Persistent).await.unwrap();
        conn.set_acl("/t/a", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        let err = walk(&conn, "/t").await.unwrap_err();
        assert_eq!((err.kind(), err.path(), err.op()), (ErrorKind::NoAuth, "/t/a", "walk"));
    }

    #[tokio::test]
    async fn a_partial_walk_continues_after_a_node_that_cannot_be_listed() {
        let conn = aged_ensemble().connect();
        for path in ["/t/a/x", "/t/b/y/z"] {
            create_all(&conn, path, "", Mode::Persistent).await.unwrap();
        }
        conn.set_acl("/t/a", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        let walked = walk_partial(&conn, "/t").await.unwrap();
        assert_eq!(walked.found, ["/t/a", "/t/b", "/t/b/y", "/t/b/y/z"]);
        let failed: Vec<_> =
            walked.failed.iter().map(|it| (it.error.kind(), it.error.path())).collect();
        assert_eq!(failed, [(ErrorKind::NoAuth, "/t/a")]);
    }

    #[tokio::test]
    async fn a_hundred_thousand_nodes_are_listed() {
        let conn = aged_ensemble().connect();
        let nodes = (0..100_000).map(|n| (format!("/t/{}/{}/{n}", n % 10, n % 1000), ""));
        create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        let spy = Spy::new(conn);
        let found = walk(&spy, "/t").await.unwrap();
        assert_eq!(found.len(), 101_010);
        assert!(found.is_sorted_by(|one, other| depth_first(one, other).is_lt()));
        assert!(spy.take().len() < 110);
    }
}
