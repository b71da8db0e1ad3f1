//! Copies a subtree.

use std::future::Future;

use zkcells::tree::Subtree;
use zkcells::{Conn, CreateOptions, Error, ErrorKind, IntoPath, Mode, Result};

use crate::sync::{Step, SyncOptions, sync};

/// The result of [`copy`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Copied {
    /// The number of created nodes.
    pub created: usize,
    /// The number of existing nodes that got new data.
    pub overwritten: usize,
    /// The number of ephemeral nodes, which were not copied.
    pub ephemerals: usize,
}

/// Copies the node `from` and all its descendants to `to`, within a cell or between cells.
///
/// `to` is the path of the copy, even if it exists. Missing ancestors are created. Existing nodes get
/// the copied data, and keep their other children.
///
/// A copy is never more open than its source. New copies of protected nodes get the same ACLs, and other
/// new nodes get the default ACL; an ACL in `options` overrides both. An existing node keeps its ACL, unless
/// that allows more than the ACL of its source. It then gets that ACL, if no client gains a permission and a
/// protected node keeps an administrator. Reading the ACLs takes one request for each node.
///
/// Sequence counters and null data are copied as in [`sync`]. Ephemeral nodes are not
/// copied, because they belong to a session. The copy is not a snapshot: it may contain some of the changes
/// that other clients make at the same time. For a state that the source really had, [`sync`] a `zkcells_data::archive::Cut`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/zk/nyc/app/motd", "hello", Mode::Persistent).await?;
/// let done = zkcells_change::copy(&conn, "/zk/nyc/app", "/zk/lax/app", Mode::Persistent).await?;
/// assert_eq!(done.created, 2);
/// assert_eq!(conn.get("/zk/lax/app/motd").await?.data, "hello");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `NoNode` if `from` does not exist.
/// - `BadArguments` if one of `from` and `to` contains the other, if the mode is not persistent, or if an
///   existing node can neither keep its ACL nor get the ACL of its source.
/// - `NoAuth` if a subtree cannot be read, or its copy cannot be protected; see [`sync`].
/// - All errors of reads and writes; lost writes are settled as in [`sync`]. Nodes that were copied before stay.
///
/// # Cancel safety
///
/// Dropping the future stops the copy after the current requests.
pub fn copy(
    conn: &dyn Conn,
    from: impl IntoPath,
    to: impl IntoPath,
    options: impl Into<CreateOptions>,
) -> impl Future<Output = Result<Copied>> + Send {
    let paths = from.into_path().and_then(|from| Ok((from, to.into_path()?)));
    let options = options.into();
    async move {
        let (from, to) = paths.map_err(|err| err.with_op(OPERATION))?;
        if options.mode != Mode::Persistent {
            let err = Error::new(OPERATION, &to, ErrorKind::BadArguments);
            return Err(err.with_detail("copies must be persistent nodes"));
        }
        let options = SyncOptions {
            only_restrict: true,
            keep_extra: true,
            acl: options.acl,
            ..SyncOptions::default()
        };
        let source = Subtree::at(conn, from)?;
        let target = Subtree::at(conn, to)?;
        let mut done = Copied::default();
        let mut tries = 0;
        let mut has_written = false;
        loop {
            let mut skipped = None;
            done.ephemerals = 0;
            let synced = sync(&source, &target, &options, |step| {
                has_written |=
                    !matches!(step, Step::Compared | Step::Ephemeral(_) | Step::Skipped(_));
                match step {
                    Step::Created(_) => done.created += 1,
                    Step::Set(_) => done.overwritten += 1,
                    Step::Ephemeral(_) => done.ephemerals += 1,
                    Step::Skipped(err) => skipped = skipped.take().or(Some(err)),
                    _ => {}
                }
            });
            tries += 1;
            let failure = match synced.await {
                Err(err) if is_conflict(err.kind()) && tries < super::MAX_ATTEMPTS => {
                    has_written |= err.may_have_applied();
                    continue;
                }
                Err(err) => Some(err),
                Ok(()) => skipped,
            };
            return match failure {
                Some(err) => Err(err.with_op(OPERATION).after_write_if(has_written)),
                None => Ok(done),
            };
        }
    }
}

const OPERATION: &str = "copy";

/// Whether an error of this `kind` may come from a concurrent write, so that a retry may help.
fn is_conflict(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NoNode | ErrorKind::NodeExists | ErrorKind::BadVersion)
}

#[cfg(test)]
mod tests {
    use zkcells::conn::plumbing::Op;
    use zkcells::tree::{create_all, walk};
    use zkcells::unstable::Spy;
    use zkcells::{Acl, ConnExt as _, MemoryConn, Mode, Perms, Read, Version};
    use zkcells_testkit::cells::aged_ensemble;

    use super::*;

    async fn source() -> MemoryConn {
        let conn = aged_ensemble().connect();
        for (path, data) in [("/from", "top"), ("/from/a", "1"), ("/from/a/b", "2")] {
            conn.create(path, data, Mode::Persistent).await.unwrap();
        }
        conn.create("/from/a/me", "", Mode::Ephemeral).await.unwrap();
        conn
    }

    #[tokio::test]
    async fn data_and_structure_are_copied_and_ephemerals_counted() {
        let conn = source().await;
        let options =
            CreateOptions::default().with_acl(vec![Acl::world(Perms::READ | Perms::CREATE)]);
        let done = copy(&conn, "/from", "/some/where/to", &options).await.unwrap();
        assert_eq!(done, Copied { created: 3, overwritten: 0, ephemerals: 1 });
        for (path, data) in [("", "top"), ("/a", "1"), ("/a/b", "2")] {
            assert_eq!(conn.get(format!("/some/where/to{path}")).await.unwrap().data, data);
        }
        assert_eq!(walk(&conn, "/some/where/to").await.unwrap().len(), 2);
        assert_eq!(conn.acl("/some/where/to/a").await.unwrap().0, options.acl);
    }

    #[tokio::test]
    async fn existing_nodes_get_the_data_and_keep_the_rest() {
        let conn = source().await;
        create_all(&conn, "/to/a/other", "", Mode::Persistent).await.unwrap();
        let closed = vec![Acl::world(Perms::ALL), Acl::digest(Perms::READ, "a", "b")];
        conn.set_acl("/to/a", closed.clone(), Version::Any).await.unwrap();
        let done = copy(&conn, "/from", "/to", Mode::Persistent).await.unwrap();
        assert_eq!(done, Copied { created: 1, overwritten: 2, ephemerals: 1 });
        assert_eq!(conn.get("/to/a").await.unwrap().data, "1");
        assert_eq!(conn.acl("/to/a").await.unwrap().0.len(), closed.len());
        assert!(conn.exists("/to/a/other").await.unwrap().is_some());
    }

    #[tokio::test]
    async fn a_tree_cannot_be_copied_into_itself() {
        let conn = source().await;
        for to in ["/from", "/from/a/x"] {
            let err = copy(&conn, "/from", to, Mode::Persistent).await.unwrap_err();
            assert_eq!((err.kind(), err.path()), (ErrorKind::BadArguments, to));
        }
        copy(&conn, "/from", "/from-2", Mode::Persistent).await.unwrap();
        let err = copy(&conn, "/none", "/x", Mode::Persistent).await.unwrap_err();
        assert_eq!((err.kind(), err.path(), err.op()), (ErrorKind::NoNode, "/none", "copy"));
        let err = copy(&conn, "/from", "/x", Mode::Ephemeral).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadArguments);
    }

    #[tokio::test]
    async fn a_large_tree_is_copied_in_chunks() {
        let conn = aged_ensemble().connect();
        let nodes = (0..2000).map(|n| (format!("/from/{}/{n}", n % 5), format!("{n}")));
        zkcells::tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        let spy = Spy::new(conn);
        let done = copy(&spy, "/from", "/to", Mode::Persistent).await.unwrap();
        assert_eq!((done.created, spy.count("get")), (2006, 2006));
        // ZooKeeper has no request for several ACLs.
        let acl_reads = spy.count("acl");
        assert!(acl_reads <= 2007 && spy.take().len() - acl_reads < 100);
        assert_eq!(spy.get("/to/3/1998").await.unwrap().data, "1998");
        let again = copy(&spy, "/from", "/to", Mode::Persistent).await.unwrap();
        assert_eq!((again.created, again.overwritten), (0, 0));
    }

    #[tokio::test]
    async fn nodes_that_are_deleted_meanwhile_are_not_copied() {
        let spy = Spy::meddling(source().await, |request, other| {
            if let Op::ReadMany(reads) = &request.op
                && matches!(reads.first(), Some(Read::Get(_)))
            {
                drop(other.delete("/from/a/b", Version::Any));
            }
            None
        });
        let done = copy(&spy, "/from", "/to", Mode::Persistent).await.unwrap();
        assert_eq!(done.created, 2);
    }

    #[tokio::test]
    async fn nodes_that_are_deleted_from_the_destination_are_created_again() {
        let conn = source().await;
        create_all(&conn, "/to/a/b", "", Mode::Persistent).await.unwrap();
        let mut first = true;
        let spy = Spy::meddling(conn, move |request, other| {
            if matches!(request.op, Op::Set { .. }) && std::mem::take(&mut first) {
                drop(other.delete("/to/a/b", Version::Any));
                drop(other.delete("/to/a", Version::Any));
            }
            None
        });
        copy(&spy, "/from", "/to", Mode::Persistent).await.unwrap();
        assert_eq!(spy.get("/to/a").await.unwrap().data, "1");
        assert!(spy.exists("/to/a/b").await.unwrap().is_some());
    }

    #[tokio::test]
    async fn a_subtree_can_be_copied_to_another_cell() {
        let cells = zkcells::Cells::builder()
            .cell("ny", "memory:")
            .cell("nj", "memory:")
            .local_cell("ny")
            .build()
            .unwrap();
        let conn = zkcells::MetaConn::new(cells);
        let nodes = [("/zk/ny/app/a", "1"), ("/zk/ny/app/b", "2"), ("/zk/nj/x", "3")];
        zkcells::tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        let done = copy(&conn, "/zk/local/app", "/zk/nj/new/app", Mode::Persistent).await.unwrap();
        assert_eq!(done, Copied { created: 3, overwritten: 0, ephemerals: 0 });
        let all = walk(&conn, "/zk").await.unwrap();
        let of_nj =
            ["/zk/nj", "/zk/nj/new", "/zk/nj/new/app", "/zk/nj/new/app/a", "/zk/nj/new/app/b"];
        assert_eq!(all[..5], of_nj);
        assert_eq!(zkcells::tree::remove_all(&conn, "/zk/nj/new").await.unwrap(), 4);
        let err = zkcells::tree::remove_all(&conn, "/zk").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::ReadOnly);
    }
}
