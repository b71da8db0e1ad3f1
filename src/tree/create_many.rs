//! Creates or writes many nodes in batches.

use std::collections::{HashMap, HashSet};
use std::future::Future;

use bytes::Bytes;

use super::ancestors::MissingAncestors;
use super::batch::{Unconfirmed, write_pinned};
use super::pin::TreePin;
use super::{ancestors, put};
use crate::conn::Conn;
use crate::model::{CreateOptions, IntoPath, MultiOp, Result, Version, ZkPath, null};

/// The result of [`create_many`] and [`put_many`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Created {
    /// The number of created nodes, without ancestors that were not in the list.
    pub created: usize,
    /// The nodes that already existed, in any order.
    pub existed: Vec<ZkPath>,
}

/// Creates many nodes and their missing ancestors.
///
/// `nodes` can be in any order. Existing nodes are not changed, and listed in [`Created::existed`]. If a path is given
/// twice, the first entry wins. New nodes get `options`, and ancestors are created as with
/// [`create_all`](super::create_all).
///
/// It takes one request for every 500 nodes or 1 MiB, and up to eight are sent at the same time.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/jobs/1", "", Mode::Persistent).await?;
/// let jobs = (0..10).map(|job| (format!("/jobs/{job}"), "todo"));
/// let done = tree::create_many(&conn, jobs, Mode::Persistent).await?;
/// assert_eq!((done.created, done.existed.len()), (9, 1));
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `BadArguments` for a sequential or ephemeral mode.
/// - `NoNode` if another client deletes a parent at the same time.
/// - All errors of [`create`](crate::ConnExt::create), with the path of the node.
///
/// After an error, any of the other nodes may be created.
///
/// # Cancel safety
///
/// Dropping the future stops after the current requests.
pub fn create_many<P: IntoPath, D: AsRef<[u8]>>(
    conn: &dyn Conn,
    nodes: impl IntoIterator<Item = (P, D)>,
    options: impl Into<CreateOptions>,
) -> impl Future<Output = Result<Created>> + Send {
    let nodes = parse(nodes);
    let options = options.into();
    async move {
        let nodes = nodes.map_err(|err| err.with_op(OPERATION))?;
        let unconfirmed = Unconfirmed::default();
        let created = create_missing(conn, &unconfirmed, nodes, &options, OPERATION).await?;
        unconfirmed.report(OPERATION).map(|()| created)
    }
}

const OPERATION: &str = "create_many";

fn parse<P: IntoPath, D: AsRef<[u8]>>(
    nodes: impl IntoIterator<Item = (P, D)>,
) -> Result<Vec<(ZkPath, Bytes)>> {
    let bytes = |data: D| null::copy(data.as_ref());
    nodes.into_iter().map(|(path, data)| Ok((path.into_path()?, bytes(data)))).collect()
}

/// Creates the nodes that do not exist yet, and their missing ancestors.
async fn create_missing(
    conn: &dyn Conn,
    unconfirmed: &Unconfirmed,
    nodes: Vec<(ZkPath, Bytes)>,
    options: &CreateOptions,
    operation: &'static str,
) -> Result<Created> {
    let first = nodes.first().map_or_else(ZkPath::root, |(path, _)| path.clone());
    options.mode.check_for_existing(operation, &first)?;
    let mut given = HashSet::new();
    let mut ops = Vec::new();
    for (path, data) in nodes {
        if given.insert(path.clone()) {
            ops.push(MultiOp::Create { path, data, options: options.clone() });
        }
    }
    for path in given.iter().filter(|it| !it.parent().is_some_and(|parent| given.contains(&parent)))
    {
        ancestors::check_new_levels(conn, path).await.map_err(|err| err.with_op(operation))?;
    }
    let implied = MissingAncestors::find(conn, &given, |path| given.contains(path));
    let implied = implied.await.complete(operation)?;
    ops.extend(ancestors::creates(implied, options).map_err(|err| err.with_op(operation))?);
    let skipped = write_pinned(conn, &TreePin::default(), unconfirmed, ops, operation)
        .await?
        .into_iter()
        .map(|skipped| skipped.path);
    let existed: Vec<ZkPath> = skipped.filter(|path| given.contains(path)).collect();
    Ok(Created { created: given.len() - existed.len(), existed })
}

/// Writes the data of many nodes, and creates missing nodes.
///
/// Existing nodes keep their mode and their ACLs, and are listed in [`Created::existed`]. New nodes get `options`, and
/// missing ancestors are created as with [`create_all`](super::create_all). If a path is given twice, the last entry
/// wins. Unlike [`put`], it needs `CREATE` even for existing nodes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::put(&conn, "/app/1", "old", Mode::Persistent).await?;
/// let done = tree::put_many(&conn, [("/app/1", "new"), ("/app/2", "new")], Mode::Persistent).await?;
/// assert_eq!((done.created, done.existed.len()), (1, 1));
/// assert_eq!(conn.get("/app/1").await?.data, "new");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `BadArguments` for a sequential or ephemeral mode, and all errors of [`put`], with the path of the node. After an
/// error, any of the other nodes may be written.
///
/// # Cancel safety
///
/// Dropping the future stops after the current requests.
pub fn put_many<P: IntoPath, D: AsRef<[u8]>>(
    conn: &dyn Conn,
    nodes: impl IntoIterator<Item = (P, D)>,
    options: impl Into<CreateOptions>,
) -> impl Future<Output = Result<Created>> + Send {
    let nodes = parse(nodes);
    let options = options.into();
    async move {
        let nodes = nodes.map_err(|err| err.with_op("put_many"))?;
        create_or_set(conn, nodes, &options, "put_many").await
    }
}

/// Creates missing nodes, and sets the data of the others.
async fn create_or_set(
    conn: &dyn Conn,
    nodes: Vec<(ZkPath, Bytes)>,
    options: &CreateOptions,
    operation: &'static str,
) -> Result<Created> {
    let data: HashMap<ZkPath, Bytes> = nodes.iter().cloned().collect();
    // `create_missing` uses the first entry of a repeated path. Reversing makes that the last one, so that readers
    // never see the earlier data.
    let nodes = nodes.into_iter().rev().collect();
    let unconfirmed = Unconfirmed::default();
    let created = create_missing(conn, &unconfirmed, nodes, options, operation).await?;
    let sets = created.existed.iter().filter_map(|path| {
        let data = data.get(path)?.clone();
        let path = path.clone();
        Some(MultiOp::Set { path, data, version: Version::Any })
    });
    let skipped =
        write_pinned(conn, &TreePin::default(), &unconfirmed, sets.collect(), operation).await;
    // A set is skipped if another client has deleted its node meanwhile. `put` creates that node again.
    for gone in skipped.map_err(|err| err.after_write_if(created.created > 0))? {
        if let Some(data) = data.get(&gone.path) {
            unconfirmed
                .defer(put(conn, &gone.path, data, options).await)
                .map_err(|err| err.with_op(operation).after_write())?;
        }
    }
    unconfirmed.report(operation).map(|()| created)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::ConnExt;
    use crate::model::{Acl, ErrorKind, MAX_REQUEST, Mode, Op, Perms};
    use crate::spy::{Spy, aged_ensemble, refuse};
    use crate::tree::walk;

    #[tokio::test]
    async fn a_small_tree_takes_one_read_and_one_write() {
        let spy = Spy::new(aged_ensemble().connect());
        let nodes = [("/a/b/c/d", "4"), ("/a/b", "2"), ("/a/b/c", "3"), ("/a/x", "5")];
        let done = create_many(&spy, nodes, Mode::Persistent).await.unwrap();
        assert_eq!((done.created, done.existed.len()), (4, 0));
        assert_eq!(spy.take(), ["read_many(1) /a", "multi(5) /a"]);
        for (path, data) in nodes {
            assert_eq!(spy.get(path).await.unwrap().data, data);
        }
    }

    #[tokio::test]
    async fn ten_thousand_nodes_take_about_twenty_writes() {
        let spy = Spy::new(aged_ensemble().connect());
        let nodes = (0..10_000).map(|n| (format!("/top/{}/{n}", n % 10), format!("{n}")));
        let done = create_many(&spy, nodes, Mode::Persistent).await.unwrap();
        assert_eq!(done.created, 10_000);
        let sent = spy.take();
        // One batch for the top and its ten children, and batches of 500 for the rest.
        assert_eq!(sent.iter().filter(|line| line.starts_with("multi")).count(), 21, "{sent:?}");
        assert_eq!(walk(&spy, "/top").await.unwrap().len(), 10_010);
    }

    #[tokio::test]
    async fn a_batch_fits_into_one_request() {
        let spy = Spy::new(aged_ensemble().connect());
        let nodes = (0..50).map(|n| (format!("/big/{n}"), vec![b'x'; 100_000]));
        let done = create_many(&spy, nodes, Mode::Persistent).await.unwrap();
        assert_eq!(done.created, 50);
        let err = create_many(&spy, [("/huge", vec![0; MAX_REQUEST])], Mode::Persistent).await;
        let err = err.unwrap_err();
        assert_eq!(
            (err.kind(), err.path(), err.op()),
            (ErrorKind::TooLarge, "/huge", "create_many")
        );
    }

    #[tokio::test]
    async fn existing_nodes_are_listed_and_not_changed() {
        let conn = aged_ensemble().connect();
        for n in (0..1200).step_by(3) {
            crate::tree::create_all(&conn, format!("/d/{n}"), "theirs", Mode::Persistent)
                .await
                .unwrap();
        }
        let spy = Spy::new(conn);
        let nodes = (0..1200).map(|n| (format!("/d/{n}"), "ours"));
        let done = create_many(&spy, nodes, Mode::Persistent).await.unwrap();
        assert_eq!((done.created, done.existed.len()), (800, 400));
        assert_eq!(spy.get("/d/3").await.unwrap().data, "theirs");
        assert_eq!(spy.get("/d/4").await.unwrap().data, "ours");
        // One read of the ancestor, then a write, a read and a write for each of three batches.
        assert_eq!(spy.take().len() - 2, 1 + 3 * 3);
    }

    #[tokio::test]
    async fn a_path_given_twice_counts_once() {
        let conn = aged_ensemble().connect();
        let done = create_many(&conn, [("/a", "1"), ("/a", "2")], Mode::Persistent).await.unwrap();
        assert_eq!((done.created, done.existed.len()), (1, 0));
        assert_eq!(conn.get("/a").await.unwrap().data, "1");
    }

    /// Another client creates each node just before this one.
    #[tokio::test]
    async fn the_cost_is_linear_if_every_node_is_contended() {
        let mut next = 0;
        let spy = Spy::meddling(aged_ensemble().connect(), move |request, other| {
            if matches!(request.op, Op::Multi(_)) {
                drop(other.create("/d", "", Mode::Persistent).start());
                for _ in 0..10 {
                    drop(other.create(format!("/d/{next}"), "theirs", Mode::Persistent).start());
                    next += 1;
                }
            }
            None
        });
        let nodes = (0..400).map(|n| (format!("/d/{n}"), "ours"));
        let done = create_many(&spy, nodes, Mode::Persistent).await.unwrap();
        assert_eq!((done.created, done.existed.len()), (380, 20));
        assert!(spy.take().len() < 420);
    }

    #[tokio::test]
    async fn a_batch_has_nodes_of_one_cell() {
        let conn = aged_ensemble().connect();
        create_many(&conn, [("/zk/a", ""), ("/zk/b", "")], Mode::Persistent).await.unwrap();
        let spy = Spy::new(conn);
        let nodes = [("/zk/a/1", ""), ("/zk/b/1", ""), ("/zk/a/2", "")];
        create_many(&spy, nodes, Mode::Persistent).await.unwrap();
        assert_eq!(spy.take()[1..], ["multi(2) /zk/a/1", "multi(1) /zk/b/1"]);
    }

    #[tokio::test]
    async fn ancestors_have_directory_permissions() {
        let conn = aged_ensemble().connect();
        let options = CreateOptions::default().with_acl(vec![Acl::world(crate::model::PERM_FILE)]);
        create_many(&conn, [("/a/b/1", ""), ("/a/b/2", "")], &options).await.unwrap();
        assert_eq!(conn.acl("/a/b").await.unwrap().0, Acl::open());
        assert_eq!(conn.acl("/a/b/2").await.unwrap().0, options.acl);
    }

    #[tokio::test]
    async fn errors_name_the_node() {
        let conn = aged_ensemble().connect();
        let closed = CreateOptions::default().with_acl(vec![Acl::world(Perms::READ)]);
        conn.create("/closed", "", closed).await.unwrap();
        let nodes = [("/a", ""), ("/closed/b", "")];
        let err = create_many(&conn, nodes, Mode::Persistent).await.unwrap_err();
        assert_eq!(
            (err.kind(), err.path(), err.op()),
            (ErrorKind::NoAuth, "/closed/b", "create_many")
        );
        let mode = Mode::EphemeralSequential;
        let err = create_many(&conn, [("/a", "")], mode).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadArguments);
        let err = create_many(&conn, [("a", "")], Mode::Persistent).await.unwrap_err();
        assert_eq!((err.kind(), err.op()), (ErrorKind::BadPath, "create_many"));
    }

    #[tokio::test]
    async fn an_unknown_outcome_is_not_tried_again() {
        let conn = aged_ensemble().connect();
        conn.create("/a", "", Mode::Persistent).await.unwrap();
        let mut writes = 0;
        let spy = Spy::meddling(conn, move |request, _| {
            writes += usize::from(request.op.is_write());
            if writes == 2 { refuse(request, ErrorKind::OutcomeUnknown) } else { None }
        });
        let err = create_many(&spy, [("/a", ""), ("/b", "")], Mode::Persistent).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::OutcomeUnknown);
        assert_eq!(spy.take().len(), 3);
    }

    #[tokio::test]
    async fn an_empty_list_sends_nothing() {
        let spy = Spy::new(aged_ensemble().connect());
        let none: [(&str, &str); 0] = [];
        assert_eq!(create_many(&spy, none, Mode::Persistent).await.unwrap(), Created::default());
        assert_eq!(spy.take(), [""; 0]);
    }

    #[tokio::test]
    async fn up_to_eight_batches_are_sent_at_the_same_time() {
        let spy = Spy::slow(aged_ensemble().connect());
        let nodes = (0..10_000).map(|n| (format!("/d/{n}"), ""));
        create_many(&spy, nodes, Mode::Persistent).await.unwrap();
        assert_eq!(spy.most_in_flight(), 8);
        assert_eq!(crate::tree::remove_all(&spy, "/d").await.unwrap(), 10_001);
        assert_eq!(spy.most_in_flight(), 8);
    }

    #[tokio::test]
    async fn thousands_of_existing_nodes_take_a_few_requests() {
        let spy = Spy::new(aged_ensemble().connect());
        let nodes = |text| (0..2000).map(move |n| (format!("/zk/a/d/{n:04}"), text));
        put_many(&spy, nodes("old"), Mode::Persistent).await.unwrap();
        spy.take();
        let done = put_many(&spy, nodes("new"), Mode::Persistent).await.unwrap();
        assert_eq!((done.created, done.existed.len()), (0, 2000));
        let sent = spy.take();
        assert!(sent.len() <= 20, "{sent:?}");
        assert_eq!(spy.get("/zk/a/d/1999").await.unwrap().data, "new");
    }

    #[tokio::test]
    async fn put_many_keeps_the_last_data_of_a_repeated_path() {
        let conn = aged_ensemble().connect();
        for last in ["in a new node", "in an existing node"] {
            put_many(&conn, [("/a", "first"), ("/a", last)], Mode::Persistent).await.unwrap();
            assert_eq!(conn.get("/a").await.unwrap().data, last);
        }
    }

    #[tokio::test]
    async fn a_node_that_is_deleted_before_its_set_is_created_again() {
        let conn = aged_ensemble().connect();
        crate::tree::create_all(&conn, "/d/a", "old", Mode::Persistent).await.unwrap();
        let spy = Spy::meddling(conn, |request, other| {
            let is_set = matches!(&request.op, Op::Multi(steps) if steps[0].name() == "set");
            if is_set {
                drop(other.delete("/d/a", Version::Any).start());
            }
            None
        });
        put_many(&spy, [("/d/a", "new"), ("/d/b", "new")], Mode::Persistent).await.unwrap();
        assert_eq!(spy.get("/d/a").await.unwrap().data, "new");
    }
}
