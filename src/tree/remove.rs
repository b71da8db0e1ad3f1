//! Deletes a subtree.

use std::collections::HashSet;
use std::future::Future;
use std::time::Duration;

use futures::TryFutureExt as _;

use super::lost_write::{MAX_INTERRUPTIONS, is_interrupted, is_lost};
use super::pin::TreePin;
use super::{MAX_ATTEMPTS, batch, walk_partial};
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Error, ErrorKind, IntoPath, MultiOp, Partial, Result, Version, ZkPath, delete_path,
};
use crate::runtime::backoff;

/// Deletes `path` and all its descendants. Returns the number of nodes that this call deleted.
///
/// Other clients may delete nodes of the subtree at the same time. If they create nodes, this function
/// tries again a few times. A node that this client may not list is deleted if it has no children.
///
/// After a lost request or reply, it continues as long as `path` is still the same node, so it leaves alone a new tree
/// that another client has created at that path. The returned number then includes the nodes that are already gone. If
/// the servers have local sessions, a frozen follower can still apply the lost delete within `syncLimit`, even to new
/// nodes with the same names.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/app/jobs/next", "7", Mode::Persistent).await?;
/// assert_eq!(tree::remove_all(&conn, "/app/jobs").await?, 2);
/// assert!(conn.exists("/app").await?.is_some());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `NoNode` if `path` does not exist. `BadArguments` for `/`, even on a mount or below a chroot. `/zk/<cell>` can be
///   deleted.
/// - `Contended` if other clients create nodes below `path` on every try.
/// - `OutcomeUnknown` if writes keep getting lost, or if `path` cannot be read after one of them.
/// - `WrongEnsemble` if the session ends, and neither `path` nor an ancestor shows that the next session reaches the
///   same tree.
/// - All errors of [`delete`](ConnExt::delete), with the path of the node.
///
/// After an error, part of the subtree may be deleted.
///
/// # Cancel safety
///
/// Dropping the future stops after the current requests.
#[doc(alias = "DeleteRecursive")]
pub fn remove_all(
    conn: &dyn Conn,
    path: impl IntoPath,
) -> impl Future<Output = Result<usize>> + Send {
    remove_all_if(conn, path, Version::Any)
}

/// Like [`remove_all`], but only if `path` has this data `version`. The versions of its descendants do not matter.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ErrorKind, MemoryConn, Mode, Version, tree};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/app/jobs", "", Mode::Persistent).await?;
/// let refused = tree::remove_all_if(&conn, "/app", Version::Exact(7)).await.unwrap_err();
/// assert_eq!(refused.kind(), ErrorKind::BadVersion);
/// assert_eq!(tree::remove_all_if(&conn, "/app", Version::Exact(0)).await?, 2);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `BadVersion`, and the errors of [`remove_all`]. The version is checked with the first delete and with the last. So
/// if `path` is set during the call, it stays, but its descendants may be gone.
///
/// # Cancel safety
///
/// The same as for [`remove_all`].
pub fn remove_all_if(
    conn: &dyn Conn,
    path: impl IntoPath,
    version: Version,
) -> impl Future<Output = Result<usize>> + Send {
    let path = delete_path(path);
    async move {
        let path = path.map_err(|err| err.with_op(OPERATION))?;
        let pin = TreePin::take(conn, &path).await.map_err(|err| err.with_op(OPERATION))?;
        remove_until_done(conn, &pin, &path, version, Vec::new()).await
    }
}

async fn remove_until_done(
    conn: &dyn Conn,
    pin: &TreePin,
    path: &ZkPath,
    version: Version,
    listed: Vec<ZkPath>,
) -> Result<usize> {
    let mut tally = Tally { listed, ..Tally::default() };
    remove_despite_interruptions(conn, pin, path, version, &mut tally).await?;
    let total = tally.total();
    tally.unconfirmed.report(OPERATION).map(|()| total)
}

/// Repeats `remove` after a lost write or a session expiry, as long as `path` is still the same node.
async fn remove_despite_interruptions(
    conn: &dyn Conn,
    pin: &TreePin,
    path: &ZkPath,
    version: Version,
    tally: &mut Tally,
) -> Result<()> {
    let mut interruptions = 0;
    loop {
        let before = tally.removed;
        let Err(err) = remove(conn, pin, path, version, tally).await else {
            return Ok(());
        };
        // Only a new walk shows what a lost write has deleted.
        tally.listed.clear();
        let has_written = tally.total() > 0;
        let err = err.after_write_if(has_written);
        // Only interruptions without progress count towards the limit.
        interruptions = if tally.removed > before { 1 } else { interruptions + 1 };
        if !is_interrupted(&err) || interruptions > MAX_INTERRUPTIONS {
            return Err(err);
        }
        let now = pin.sync(conn, path).and_then(|()| conn.exists(path).start()).await;
        match (pin.czxid_of(path), now) {
            // Nothing was sent, so the next attempt is as good as the first.
            (_, Ok(None)) if !has_written => {}
            (Some(original), Ok(Some(now))) if now.czxid == original => {}
            // The node is gone, or another client has created a new one in its place.
            (_, Ok(None)) | (Some(_), Ok(Some(_))) => return Ok(()),
            (_, Err(other)) if other.kind() == ErrorKind::NoCellRoot => return Ok(()),
            (_, Err(other)) if other.kind() == ErrorKind::WrongEnsemble => {
                return Err(other.with_op(OPERATION).after_write_if(has_written));
            }
            _ => return Err(err),
        }
    }
}

/// The nodes that one call has deleted.
#[derive(Default)]
struct Tally {
    /// The descendants that the caller has listed. They replace the first walk.
    listed: Vec<ZkPath>,
    removed: usize,
    /// The nodes that lost writes may have deleted. They count once they are gone.
    maybe_removed: HashSet<ZkPath>,
    unconfirmed: batch::Unconfirmed,
}

impl Tally {
    /// Returns the number of deleted nodes, once the whole subtree is gone.
    fn total(&self) -> usize {
        self.removed + self.maybe_removed.len()
    }

    /// Counts the nodes of lost writes that are not among the `remaining` ones.
    fn settle(&mut self, remaining: &[ZkPath]) {
        let maybe_removed = std::mem::take(&mut self.maybe_removed);
        let stayed = remaining.iter().filter(|path| maybe_removed.contains(*path)).count();
        self.removed += maybe_removed.len() - stayed;
    }
}

/// Deletes the subtree `path`. The first delete shows whether this client may delete `path` at all.
async fn remove(
    conn: &dyn Conn,
    pin: &TreePin,
    path: &ZkPath,
    version: Version,
    tally: &mut Tally,
) -> Result<()> {
    let delete = MultiOp::Delete { path: path.clone(), version };
    let deleted = pin.send_one(conn, delete).await.map(drop);
    // A successful delete is recorded in the set, too, so that `path` counts once even after an earlier lost write.
    if deleted.as_ref().err().is_none_or(is_lost) {
        tally.maybe_removed.insert(path.clone());
    }
    match deleted {
        Err(err) if err.kind() == ErrorKind::NotEmpty => {
            remove_with_children(conn, pin, path, version, tally).await
        }
        // The lost write has arrived after all.
        Err(err) if err.kind() == ErrorKind::NoNode && tally.total() > 0 => Ok(()),
        deleted => deleted.map_err(|err| err.with_op(OPERATION)),
    }
}

/// Deletes the subtree `path`, which has children.
async fn remove_with_children(
    conn: &dyn Conn,
    pin: &TreePin,
    path: &ZkPath,
    version: Version,
    tally: &mut Tally,
) -> Result<()> {
    let mut contended = path.clone();
    for round in 0..MAX_ATTEMPTS {
        backoff::after_conflicts(round, Duration::MAX).await;
        let walked = match std::mem::take(&mut tally.listed) {
            found if found.is_empty() => walk_partial(conn, path).await,
            found => Ok(Partial { found, failed: Vec::new() }),
        };
        let walked = match walked {
            Ok(walked) => walked,
            // Another client has deleted `path`, unless this is another tree.
            Err(err) if err.kind() == ErrorKind::NoNode => {
                return pin.sync(conn, path).await.map_err(|err| err.with_op(OPERATION));
            }
            Err(err) => return Err(err.with_op(OPERATION)),
        };
        // Nodes that may not be listed can still be deleted, unless they have children.
        let (unlistable, failed): (Vec<_>, Vec<_>) = walked
            .failed
            .into_iter()
            .map(|it| it.error)
            .partition(|err| err.kind() == ErrorKind::NoAuth);
        if let Some(err) = failed.into_iter().next() {
            return Err(err.with_op(OPERATION));
        }
        let mut nodes = walked.found;
        nodes.push(path.clone());
        tally.settle(&nodes);
        let delete = |node: &ZkPath| {
            let version = if node == path { version } else { Version::Any };
            MultiOp::Delete { path: node.clone(), version }
        };
        let ops = nodes.iter().map(delete).collect();
        let skipped = match batch::write_pinned(conn, pin, &tally.unconfirmed, ops, OPERATION).await
        {
            Err(err) if is_interrupted(&err) => {
                tally.maybe_removed.extend(nodes);
                return Err(err);
            }
            written => written?,
        };
        tally.removed += nodes.len() - skipped.len();
        let not_empty: Vec<_> =
            skipped.into_iter().filter(|one| one.kind == ErrorKind::NotEmpty).collect();
        let has_children = |err: &Error| not_empty.iter().any(|one| one.path == err.path());
        if let Some(err) = unlistable.into_iter().find(has_children) {
            let why = "it has children that this client may not list";
            return Err(err.with_op(OPERATION).with_detail(why));
        }
        // A node with a new child comes before its ancestors, which could not be deleted either.
        match not_empty.into_iter().next() {
            None => return Ok(()),
            Some(skipped) => contended = skipped.path,
        }
    }
    let why =
        format!("other clients created nodes below {contended} on every try; try again later");
    Err(Error::new(OPERATION, path, ErrorKind::Contended).with_detail(why))
}

const OPERATION: &str = "remove_all";

impl TreePin {
    /// Like [`remove_all`], if this pin was taken at `path`.
    ///
    /// `listed` is empty, or has the result of a walk of `path`. It saves a walk, unless there are new nodes.
    pub async fn remove_all(
        &self,
        conn: &dyn Conn,
        path: &ZkPath,
        listed: &[ZkPath],
    ) -> Result<usize> {
        let listed = listed.iter().filter(|node| node.is_in(path) && *node != path);
        remove_until_done(conn, self, path, Version::Any, listed.cloned().collect()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::{Acl, CreateOptions, Mode, Op, Perms, ZkPath};
    use crate::spy::{Spy, aged_ensemble, refuse};
    use crate::tree::{create_all, create_many};

    async fn wide(nodes: usize) -> MemoryConn {
        let conn = aged_ensemble().connect();
        let nodes = (0..nodes).map(|n| (format!("/top/{}/{n}", n % 7), ""));
        create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        conn
    }

    #[tokio::test]
    async fn a_node_without_children_is_not_listed() {
        let conn = aged_ensemble().connect();
        conn.create("/a", "", Mode::Persistent).await.unwrap();
        let spy = Spy::new(conn);
        assert_eq!(remove_all(&spy, "/a").await.unwrap(), 1);
        assert_eq!(spy.take(), ["session /a", "sync /a", "exists /a", "exists /", "delete /a"]);
        let err = remove_all(&spy, "/a").await.unwrap_err();
        assert_eq!(err.to_string(), "remove_all /a: no such node");
    }

    #[tokio::test]
    async fn a_subtree_is_listed_by_level_and_deleted_in_batches() {
        let spy = Spy::new(wide(2000).await);
        assert_eq!(remove_all(&spy, "/top").await.unwrap(), 2008);
        assert_eq!(spy.exists("/top").await.unwrap(), None);
        let sent = spy.take();
        let multis = sent.iter().filter(|line| line.starts_with("multi")).count();
        assert_eq!(multis, 5, "four of leaves, one of all above: {sent:?}");
        assert!(sent.len() < 18, "{sent:?}");
    }

    #[tokio::test]
    async fn an_earlier_listing_saves_the_walk_and_cannot_keep_or_add_a_node() {
        let top = ZkPath::new("/top").unwrap();
        for has_new_node in [false, true] {
            let spy = Spy::new(wide(50).await);
            let mut listed = crate::tree::walk(&spy, &top).await.unwrap();
            listed.push(spy.create("/other", "", Mode::Persistent).await.unwrap().0);
            spy.delete("/top/0/0", Version::Any).await.unwrap();
            if has_new_node {
                spy.create("/top/1/new", "", Mode::Persistent).await.unwrap();
            }
            spy.take();
            let pin = TreePin::take(&spy, &top).await.unwrap();
            let removed = pin.remove_all(&spy, &top, &listed).await.unwrap();
            assert_eq!(removed, 57 + usize::from(has_new_node));
            assert_eq!(spy.count("children") > 0, has_new_node);
            assert_eq!(spy.exists(&top).await.unwrap(), None);
            assert!(spy.exists("/other").await.unwrap().is_some());
        }
    }

    /// Vitess changed the ACL of the top, and did not restore it after an error.
    #[tokio::test]
    async fn acls_are_not_changed() {
        let conn = aged_ensemble().connect();
        create_all(&conn, "/a/b/c", "", Mode::Persistent).await.unwrap();
        for _ in 0..3 {
            conn.set("/a", "other version", Version::Any).await.unwrap();
        }
        let no_delete = vec![Acl::world(Perms::READ | Perms::ADMIN)];
        conn.set_acl("/a/b", no_delete, Version::Any).await.unwrap();
        let spy = Spy::new(conn);
        let err = remove_all(&spy, "/a").await.unwrap_err();
        assert_eq!((err.kind(), err.path()), (ErrorKind::NoAuth, "/a/b/c"));
        assert_eq!(spy.acl("/a").await.unwrap().0, Acl::open());
        assert_eq!(spy.count("set_acl"), 0);
    }

    /// Vitess reported this as an error.
    #[tokio::test]
    async fn nodes_that_another_client_deletes_are_not_an_error() {
        for victim in ["/a/b/c", "/a/b", "/a"] {
            let conn = aged_ensemble().connect();
            create_all(&conn, "/a/b/c", "", Mode::Persistent).await.unwrap();
            let victim = ZkPath::new(victim).unwrap();
            let spy = Spy::meddling(conn, move |request, other| {
                if matches!(request.op, Op::Multi(_)) {
                    for path in ["/a/b/c", "/a/b", "/a"].map(|path| ZkPath::new(path).unwrap()) {
                        if path.is_in(&victim) {
                            drop(other.delete(path, Version::Any).start());
                        }
                    }
                }
                None
            });
            remove_all(&spy, "/a").await.unwrap();
            assert_eq!(spy.exists("/a").await.unwrap(), None);
        }
        let conn = aged_ensemble().connect();
        create_all(&conn, "/a/b", "", Mode::Persistent).await.unwrap();
        let spy = Spy::meddling(conn, |request, other| {
            if matches!(request.op, Op::Children(_)) {
                drop(other.delete("/a/b", Version::Any).start());
                drop(other.delete("/a", Version::Any).start());
            }
            None
        });
        assert_eq!(remove_all(&spy, "/a").await.unwrap(), 0);
    }

    #[tokio::test]
    async fn the_cost_is_linear_if_other_clients_delete_many_nodes() {
        let mut next = 0;
        let spy = Spy::meddling(wide(3000).await, move |request, other| {
            if matches!(request.op, Op::Multi(_)) {
                for _ in 0..100 {
                    drop(other.delete(format!("/top/{}/{next}", next % 7), Version::Any).start());
                    next += 1;
                }
            }
            None
        });
        let removed = remove_all(&spy, "/top").await.unwrap();
        assert!((1000..3008).contains(&removed), "{removed}");
        assert_eq!(spy.exists("/top").await.unwrap(), None);
        // In the worst case, each node is deleted alone, after one listing.
        assert!(spy.take().len() < 3008 + 50);
    }

    #[tokio::test]
    async fn two_concurrent_calls_succeed_and_share_the_work() {
        let conn = wide(1500).await;
        let other = conn.ensemble().connect();
        let (one, two) = tokio::join!(remove_all(&conn, "/top"), remove_all(&other, "/top"));
        assert_eq!(one.unwrap() + two.unwrap_or(0), 1508);
    }

    #[tokio::test]
    async fn nodes_that_are_created_on_every_try_are_contended() {
        let conn = aged_ensemble().connect();
        create_all(&conn, "/a/b", "", Mode::Persistent).await.unwrap();
        let mut turn = 0;
        let spy = Spy::meddling(conn, move |request, other| {
            if matches!(request.op, Op::Multi(_)) {
                turn += 1;
                drop(other.create(format!("/a/b/{turn}"), "", Mode::Persistent).start());
            }
            None
        });
        let err = remove_all(&spy, "/a").await.unwrap_err();
        assert_eq!((err.kind(), err.path()), (ErrorKind::Contended, "/a"));
        assert!(err.detail().unwrap().contains("/a/b"), "{err}");
    }

    #[tokio::test]
    async fn a_node_that_is_created_once_is_deleted_too() {
        let conn = aged_ensemble().connect();
        create_all(&conn, "/a/b", "", Mode::Persistent).await.unwrap();
        let mut first = true;
        let spy = Spy::meddling(conn, move |request, other| {
            if matches!(request.op, Op::Multi(_)) && std::mem::take(&mut first) {
                drop(other.create("/a/b/new", "", Mode::Persistent).start());
            }
            None
        });
        assert_eq!(remove_all(&spy, "/a").await.unwrap(), 3);
        assert_eq!(spy.exists("/a").await.unwrap(), None);
    }

    #[tokio::test]
    async fn other_failures_keep_their_kind() {
        let conn = aged_ensemble().connect();
        let options = CreateOptions::default();
        create_all(&conn, "/a/b", "", options).await.unwrap();
        let spy = Spy::meddling(conn, |request, _| match request.op {
            Op::Multi(_) => refuse(request, ErrorKind::OutcomeUnknown),
            _ => None,
        });
        let err = remove_all(&spy, "/a").await.unwrap_err();
        assert_eq!((err.kind(), err.op()), (ErrorKind::OutcomeUnknown, "remove_all"));
        assert_eq!(remove_all(&spy, "/").await.unwrap_err().kind(), ErrorKind::BadArguments);
    }

    async fn hide(conn: &MemoryConn, path: &str) {
        let unlisted = vec![Acl::world(Perms::from_bits(Perms::ALL.bits() - Perms::READ.bits()))];
        conn.set_acl(path, unlisted, Version::Any).await.unwrap();
    }

    #[tokio::test]
    async fn a_leaf_that_may_not_be_listed_is_deleted() {
        let conn = aged_ensemble().connect();
        create_all(&conn, "/a/b/hidden", "", Mode::Persistent).await.unwrap();
        hide(&conn, "/a/b/hidden").await;
        assert_eq!(remove_all(&conn, "/a").await.unwrap(), 3);
        assert_eq!(conn.exists("/a").await.unwrap(), None);
    }

    #[tokio::test]
    async fn the_error_names_a_node_whose_children_may_not_be_listed() {
        let conn = aged_ensemble().connect();
        create_all(&conn, "/a/hidden/x", "", Mode::Persistent).await.unwrap();
        create_all(&conn, "/a/b", "", Mode::Persistent).await.unwrap();
        hide(&conn, "/a/hidden").await;
        let err = remove_all(&conn, "/a").await.unwrap_err();
        assert_eq!((err.kind(), err.path()), (ErrorKind::NoAuth, "/a/hidden"));
        assert_eq!(conn.children("/a").await.unwrap().names, ["hidden"]);
    }
}
