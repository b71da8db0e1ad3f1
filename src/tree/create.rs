//! Creates one node and its missing ancestors.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;

use super::batch::to_request;
use super::pin::TreePin;
use super::{MAX_ATTEMPTS, ancestors, lost_write};
use crate::conn::Conn;
use crate::conn::root::cause_of_missing_parent;
use crate::model::{
    CreateOptions, DirectoryIntent, Error, ErrorKind, IntoPath, MultiOp, Op, Reply, Request,
    Result, Stat, Version, ZkPath, create_path, null,
};
use crate::runtime::backoff;
use crate::runtime::join::join_all;

/// Creates `path` and all missing ancestors. Returns the created path and its [`Stat`].
///
/// Ancestors are empty and persistent, whatever the mode in `options`. They get the ACL of the node, plus `CREATE` and
/// `DELETE` for each entry that has `WRITE`. `/zk` and the root of a cell are shared, so they get the default ACL of
/// the connection, which is the cell's `acl`.
///
/// It takes one round trip if the parent exists, and otherwise three.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// let (path, _) =
///     tree::create_all(&conn, "/app/queue/job-", "7", Mode::EphemeralSequential).await?;
/// assert_eq!(path, "/app/queue/job-0000000000");
/// assert!(!conn.exists("/app/queue").await?.unwrap().is_ephemeral());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `NodeExists` if `path` exists.
/// - `BadPath` if more than 1,000 levels of `path` are missing.
/// - `InvalidAcl` if an ancestor is missing, and the ACL lets no client write.
/// - `NoCellRoot` if the root of the cell is missing, and either the ensemble has other nodes, or the root would be
///   open to all clients although the node is not.
/// - `Contended` if other clients delete the created nodes on every try.
/// - All errors of [`create`](crate::ConnExt::create), with the path of the node that could not be created.
///
/// Ancestors that were created before an error stay.
///
/// # Cancel safety
///
/// If the future is dropped, the nodes may or may not be created.
#[doc(alias = "CreateRecursive")]
pub fn create_all(
    conn: &dyn Conn,
    path: impl IntoPath,
    data: impl AsRef<[u8]>,
    options: impl Into<CreateOptions>,
) -> impl Future<Output = Result<(ZkPath, Stat)>> + Send {
    let options = options.into();
    let path = create_path(path, &options);
    let data = null::copy(data.as_ref());
    async move {
        let path = path.map_err(|err| err.with_op(OPERATION))?;
        LeafWrites::new(conn).create(path, data, &options, OPERATION).await
    }
}

const OPERATION: &str = "create_all";

/// Sends the writes to the *leaf*, which is the node that the caller has named.
///
/// Unlike the creates of its ancestors, they keep their order among the caller's requests, and may be declared
/// idempotent.
struct LeafWrites<'a> {
    conn: &'a dyn Conn,
    may_have_applied: AtomicBool,
}

impl<'a> LeafWrites<'a> {
    fn new(conn: &'a dyn Conn) -> Self {
        LeafWrites { conn, may_have_applied: AtomicBool::new(false) }
    }

    /// Sends `op`. The call continues after some errors, so this remembers whether they followed a lost attempt.
    async fn send(&self, op: MultiOp) -> Result<Reply> {
        self.conn.call(to_request(op)).await.inspect_err(|err| {
            self.may_have_applied.fetch_or(err.may_have_applied(), Ordering::Relaxed);
        })
    }

    async fn create(
        &self,
        path: ZkPath,
        data: Bytes,
        options: &CreateOptions,
        operation: &'static str,
    ) -> Result<(ZkPath, Stat)> {
        let pin = TreePin::default();
        let send = |op: MultiOp| self.send(op);
        let created = create_with_ancestors(self.conn, &pin, send, path, data, options, operation);
        created.await.map_err(|err| self.failure(err))
    }

    fn failure(&self, err: Error) -> Error {
        err.after_write_if(self.may_have_applied.load(Ordering::Relaxed))
    }
}

/// Implements `create_all`. Errors name `operation`.
async fn create_with_ancestors<F: Future<Output = Result<Reply>>>(
    conn: &dyn Conn,
    pin: &TreePin,
    send_leaf: impl Fn(MultiOp) -> F,
    path: ZkPath,
    data: Bytes,
    options: &CreateOptions,
    operation: &'static str,
) -> Result<(ZkPath, Stat)> {
    // Directly below the root, `NoNode` means that the chroot of the connection is missing.
    let has_ancestors = ancestors::ancestors(&path).next().is_some();
    let mut top_missing = path.clone();
    let leaf = MultiOp::Create { path: path.clone(), data, options: options.clone() };
    for round in 0..MAX_ATTEMPTS {
        backoff::after_conflicts(round, Duration::MAX).await;
        match send_leaf(leaf.clone()).await {
            Ok(Reply::Created(path, stat)) => return Ok((path, stat)),
            Ok(_) => return Err(Error::unexpected_reply(operation, &path)),
            Err(err) if err.kind() == ErrorKind::NoNode && has_ancestors => {}
            Err(err) => return Err(err.with_op(operation)),
        }
        let missing = ancestors::missing(conn, &path, operation).await?;
        let Some(top) = missing.first() else { continue };
        top_missing = top.clone();

        // Not a `multi`: atomicity is not needed, and older followers can skip the creates in one.
        let creates = ancestors::creates(missing, options).map_err(|err| err.with_op(operation))?;
        let parents: Vec<_> = creates.into_iter().map(|op| pin.send_one(conn, op)).collect();
        let (parents, created) = join(join_all(parents), send_leaf(leaf.clone())).await;
        match created {
            Ok(Reply::Created(path, stat)) => return Ok((path, stat)),
            Ok(_) => return Err(Error::unexpected_reply(operation, &path)),
            Err(err) if err.kind() == ErrorKind::NoNode => {}
            Err(err) => return Err(err.with_op(operation)),
        }
        if let Some(err) = lasting_failure(&top_missing, parents) {
            return Err(err.with_op(operation));
        }
    }
    let why = format!("other clients deleted {top_missing} on every try; try again later");
    Err(Error::new(operation, &path, ErrorKind::Contended).with_detail(why))
}

/// Creates `path` and its ancestors if they are missing. New nodes are empty and persistent.
///
/// If `path` exists, a [`sync`](crate::ConnExt::sync) and a second read confirm that. No cache or read-only session
/// serves these reads. After a lost request or reply, it starts again.
///
/// If a recipe on this connection has created `path` as its [directory](crate::recipes#directories), the recipe will
/// not remove it after this call.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryConn, tree};
/// let conn = MemoryConn::new();
/// tree::ensure_path(&conn, "/app/jobs").await?;
/// tree::ensure_path(&conn, "/app/jobs").await?;
/// assert!(conn.exists("/app/jobs").await?.is_some());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// The errors of [`create_all`], except `NodeExists`.
///
/// # Cancel safety
///
/// If the future is dropped, the nodes may or may not be created.
pub fn ensure_path(
    conn: &dyn Conn,
    path: impl IntoPath,
) -> impl Future<Output = Result<()>> + Send {
    let path = path.into_path();
    async move {
        let path = path.map_err(|err| err.with_op(ENSURE_PATH))?;
        TreePin::default().ensure_path(conn, &path, &CreateOptions::default()).await
    }
}

const ENSURE_PATH: &str = "ensure_path";

/// Whether a read shows `path`.
async fn seems_to_exist(conn: &dyn Conn, path: &ZkPath) -> Result<bool> {
    match ancestors::exist(conn, std::slice::from_ref(path), ENSURE_PATH).await?.pop() {
        Some(Err(err)) if err.kind() != ErrorKind::NoCellRoot => Err(err),
        // After `NoCellRoot`, the create reports the same error, unless `path` is the missing root itself.
        exists => Ok(matches!(exists, Some(Ok(true)))),
    }
}

/// One attempt of `ensure_path`. All attempts share `is_synced`.
async fn create_if_missing(
    conn: &dyn Conn,
    pin: &TreePin,
    path: &ZkPath,
    options: &CreateOptions,
    is_synced: &AtomicBool,
) -> Result<()> {
    while seems_to_exist(conn, path).await? {
        if is_synced.load(Ordering::Relaxed) {
            return Ok(());
        }
        // A follower may show a node that is deleted.
        let mut sync = Request::new(Op::Sync, path.clone()).for_decision();
        sync.ownership.directory = DirectoryIntent::Keep;
        conn.call(sync.reorderable()).await.map_err(|err| err.with_op(ENSURE_PATH))?;
        is_synced.store(true, Ordering::Relaxed);
    }
    // The caller never sees that this write was lost, so it must not stop other writes.
    let send = |op: MultiOp| pin.send_one(conn, op);
    let made =
        create_with_ancestors(conn, pin, send, path.clone(), Bytes::new(), options, ENSURE_PATH);
    match made.await {
        // Another client has created it.
        Err(err) if err.kind() == ErrorKind::NodeExists && err.path() == path.as_str() => Ok(()),
        made => made.map(drop),
    }
}

/// Returns the error that a retry cannot cure, among the `replies` to the creates of the ancestors from `top` down.
fn lasting_failure(top: &ZkPath, replies: Vec<Result<Reply>>) -> Option<Error> {
    // Clients cannot delete `/`. If it is missing, so is the chroot of the connection.
    if let Some(Err(err)) = replies.first()
        && err.kind() == ErrorKind::NoNode
        && top.parent() == Some(ZkPath::root())
    {
        return Some(err.clone());
    }
    // `NotReplicated` for an ancestor would tell the caller that the node itself was created.
    cause_of_missing_parent(replies)
        .filter(|err| !lost_write::is_lost(err) && err.kind() != ErrorKind::NotReplicated)
}

/// Writes `data` to the node `path`, and creates the node if it is missing.
///
/// An existing node keeps its mode and its ACL, and takes one request. A new node gets
/// `options`, and missing ancestors are created as with [`create_all`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::put(&conn, "/app/motd", "hello", Mode::Persistent).await?;
/// let stat = tree::put(&conn, "/app/motd", "bye", Mode::Persistent).await?;
/// assert_eq!((conn.get("/app/motd").await?.data, stat.version), ("bye".into(), 1));
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `BadArguments` for a sequential or ephemeral mode.
/// - `Contended` if other clients create and delete the node on every try.
/// - The errors of [`set`](crate::ConnExt::set) and [`create_all`], except `NoNode` and `NodeExists`.
///
/// # Cancel safety
///
/// If the future is dropped, the data may or may not be written.
#[doc(alias = "CreateOrUpdate")]
pub fn put(
    conn: &dyn Conn,
    path: impl IntoPath,
    data: impl AsRef<[u8]>,
    options: impl Into<CreateOptions>,
) -> impl Future<Output = Result<Stat>> + Send {
    const OPERATION: &str = "put";
    let options = options.into();
    let path = path.into_path();
    let data = null::copy(data.as_ref());
    async move {
        let path = path.map_err(|err| err.with_op(OPERATION))?;
        options.mode.check_for_existing(OPERATION, &path)?;
        let writes = LeafWrites::new(conn);
        for round in 0..MAX_ATTEMPTS {
            backoff::after_conflicts(round, Duration::MAX).await;
            let set =
                MultiOp::Set { path: path.clone(), data: data.clone(), version: Version::Any };
            match writes.send(set).await {
                Ok(Reply::Stat(stat)) => return Ok(stat),
                Ok(_) => return Err(Error::unexpected_reply(OPERATION, &path)),
                Err(err) if err.kind() == ErrorKind::NoNode => {}
                Err(err) => return Err(writes.failure(err.with_op(OPERATION))),
            }
            match writes.create(path.clone(), data.clone(), &options, OPERATION).await {
                Ok((_, stat)) => return Ok(stat),
                Err(err) if err.kind() == ErrorKind::NodeExists && err.path() == path.as_str() => {}
                Err(err) => return Err(err),
            }
        }
        let why = "other clients created and deleted it on every try; try again later";
        Err(writes.failure(Error::new(OPERATION, &path, ErrorKind::Contended).with_detail(why)))
    }
}

impl TreePin {
    /// Like [`ensure_path`], for the pinned tree. A new node gets `options`.
    pub async fn ensure_path(
        &self,
        conn: &dyn Conn,
        path: &ZkPath,
        options: &CreateOptions,
    ) -> Result<()> {
        let is_synced = AtomicBool::new(false);
        lost_write::repeat_if_lost(|| create_if_missing(conn, self, path, options, &is_synced))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::ConnExt as _;
    use crate::model::{Acl, MAX_REQUEST, Mode, Op, Perms};
    use crate::spy::{Spy, aged_ensemble, refuse};

    #[tokio::test]
    async fn with_an_existing_parent_it_takes_one_request() {
        let spy = Spy::new(aged_ensemble().connect());
        create_all(&spy, "/a", "1", Mode::Persistent).await.unwrap();
        create_all(&spy, "/a/b", "2", Mode::Persistent).await.unwrap();
        assert_eq!(spy.take(), ["create /a", "create /a/b"]);
    }

    #[tokio::test]
    async fn all_missing_nodes_are_created_by_pipelined_plain_creates() {
        let conn = aged_ensemble().connect();
        conn.create("/a", "", Mode::Persistent).await.unwrap();
        let spy = Spy::slow(conn);
        let (path, stat) = create_all(&spy, "/a/b/c/d", "x", Mode::Persistent).await.unwrap();
        let sent = spy.take();
        assert_eq!(sent[..2], ["create /a/b/c/d", "read_many(3) /a/b/c"]);
        assert_eq!(sent[2..], ["create /a/b", "create /a/b/c", "create /a/b/c/d"]);
        assert_eq!(spy.most_in_flight(), 3);
        let node = spy.get("/a/b/c/d").await.unwrap();
        assert_eq!((path.as_str(), node.stat, &node.data[..]), ("/a/b/c/d", stat, &b"x"[..]));
        assert!(spy.get("/a/b").await.unwrap().data.is_empty());
    }

    /// Vitess used the mode for the ancestors, too.
    #[tokio::test]
    async fn ancestors_are_persistent_whatever_the_mode() {
        let ttl = std::time::Duration::from_secs(1);
        for (mode, expected) in [
            (Mode::Ephemeral, "/a/b/c"),
            (Mode::EphemeralSequential, "/a/b/c0000000000"),
            (Mode::PersistentSequential, "/a/b/c0000000000"),
            (Mode::Container, "/a/b/c"),
            (Mode::Ttl(ttl), "/a/b/c"),
            (Mode::TtlSequential(ttl), "/a/b/c0000000000"),
        ] {
            let conn = aged_ensemble().connect();
            let (path, stat) = create_all(&conn, "/a/b/c", "", mode).await.unwrap();
            assert_eq!((path.as_str(), stat.is_ephemeral()), (expected, mode.is_ephemeral()));
            for ancestor in ["/a", "/a/b"] {
                let stat = conn.exists(ancestor).await.unwrap().unwrap();
                assert_eq!(stat.ephemeral_owner, 0, "{mode:?}: {ancestor}");
            }
        }
    }

    #[tokio::test]
    async fn a_sequential_name_may_be_only_a_number() {
        let conn = aged_ensemble().connect();
        let (path, _) = create_all(&conn, "/a/q/", "", Mode::PersistentSequential).await.unwrap();
        assert_eq!(path, "/a/q/0000000000");
        let err = create_all(&conn, "/a/q/", "", Mode::Persistent).await.unwrap_err();
        assert_eq!((err.kind(), err.op()), (ErrorKind::BadPath, "create_all"));
    }

    #[test]
    fn only_writers_gain_permissions_on_a_parent() {
        let parent = ZkPath::new("/a").unwrap();
        let acl = |perms: &str| -> Vec<Acl> {
            vec![Acl::creator(Perms::ALL), format!("world:anyone:{perms}").parse().unwrap()]
        };
        for (child, expected) in [("r", "r"), ("ra", "ra"), ("rc", "rc"), ("w", "wcd")] {
            let child = CreateOptions::default().with_acl(acl(child));
            assert_eq!(ancestors::parent_options(&parent, &child).unwrap().acl, acl(expected));
        }
    }

    #[tokio::test]
    async fn protected_ancestors_are_not_touched() {
        let conn = aged_ensemble().connect();
        let closed = CreateOptions::default().with_acl(vec![Acl::world(Perms::ADMIN)]);
        conn.create("/p", "", &closed).await.unwrap();
        conn.set_acl("/p", Acl::open(), Version::Any).await.unwrap();
        conn.create("/p/q", "", Mode::Persistent).await.unwrap();
        conn.set_acl("/p", closed.acl, Version::Any).await.unwrap();
        create_all(&conn, "/p/q/r/s", "", Mode::Persistent).await.unwrap();
        let err = create_all(&conn, "/p/x/y", "", Mode::Persistent).await.unwrap_err();
        assert_eq!(err.to_string().split(':').next(), Some("create_all /p/x"), "{err}");
        assert_eq!(err.kind(), ErrorKind::NoAuth);
    }

    #[tokio::test]
    async fn an_existing_node_is_an_error() {
        let conn = aged_ensemble().connect();
        create_all(&conn, "/a/b", "1", Mode::Persistent).await.unwrap();
        let err = create_all(&conn, "/a/b", "2", Mode::Persistent).await.unwrap_err();
        assert_eq!(err.to_string(), "create_all /a/b: node exists");
        assert_eq!(conn.get("/a/b").await.unwrap().data, "1");
    }

    #[tokio::test]
    async fn a_node_that_another_client_creates_meanwhile_is_an_error() {
        let spy = Spy::meddling(aged_ensemble().connect(), |request, other| {
            if request.op.is_write() && request.path == "/a" {
                drop(other.create("/a", "", Mode::Persistent).start());
                drop(other.create("/a/b", "", Mode::Persistent).start());
            }
            None
        });
        let err = create_all(&spy, "/a/b", "", Mode::Persistent).await.unwrap_err();
        assert_eq!((err.kind(), err.path()), (ErrorKind::NodeExists, "/a/b"));
    }

    #[tokio::test]
    async fn ancestors_that_other_clients_create_or_delete_are_read_again() {
        let conn = aged_ensemble().connect();
        conn.create("/a", "", Mode::Persistent).await.unwrap();
        let mut turn = 0;
        let spy = Spy::meddling(conn, move |request, other| {
            if request.op.is_write() && request.path != "/a/b/c" {
                turn += 1;
                match turn {
                    1 => drop(other.delete("/a", Version::Any).start()),
                    2 => drop(other.create("/a", "theirs", Mode::Persistent).start()),
                    _ => {}
                }
            }
            None
        });
        create_all(&spy, "/a/b/c", "", Mode::Persistent).await.unwrap();
        assert_eq!(spy.get("/a").await.unwrap().data, "theirs");
        assert!(spy.exists("/a/b/c").await.unwrap().is_some());
    }

    #[tokio::test]
    async fn ancestors_that_are_deleted_on_every_try_are_contended() {
        let conn = aged_ensemble().connect();
        let spy = Spy::meddling(conn, |request, other| {
            match request.op {
                Op::ReadMany(_) => drop(other.create("/a", "", Mode::Persistent).start()),
                Op::Create { .. } => drop(other.delete("/a", Version::Any).start()),
                _ => {}
            }
            None
        });
        let err = create_all(&spy, "/a/b/c", "", Mode::Persistent).await.unwrap_err();
        assert_eq!((err.kind(), err.path()), (ErrorKind::Contended, "/a/b/c"), "{err}");
    }

    #[tokio::test]
    async fn only_the_create_of_an_ancestor_is_tried_again_after_an_unknown_outcome() {
        for (lost, expected) in [(2, Ok(())), (3, Err(ErrorKind::OutcomeUnknown))] {
            let mut writes = 0;
            let spy = Spy::meddling(aged_ensemble().connect(), move |request, _| {
                writes += usize::from(request.op.is_write());
                if writes == lost { refuse(request, ErrorKind::OutcomeUnknown) } else { None }
            });
            let created = create_all(&spy, "/a/b", "", Mode::Persistent).await;
            assert_eq!(created.map(drop).map_err(|err| err.kind()), expected);
        }
    }

    #[tokio::test]
    async fn deep_paths_and_large_nodes_are_created() {
        let conn = aged_ensemble().connect();
        let deep = format!("/{}", vec!["component"; 600].join("/"));
        create_all(&conn, &deep, "x", Mode::Persistent).await.unwrap();
        assert_eq!(conn.get(&deep).await.unwrap().data, "x");
        let big = vec![b'x'; MAX_REQUEST - 200];
        create_all(&conn, "/some/parents/of/big", &big, Mode::Persistent).await.unwrap();
        let err = create_all(&conn, "/other/huge", vec![0; MAX_REQUEST], Mode::Persistent);
        assert_eq!(err.await.unwrap_err().kind(), ErrorKind::TooLarge);
    }

    #[tokio::test]
    async fn put_takes_one_request_for_an_existing_node() {
        let conn = aged_ensemble().connect();
        conn.create("/a", "1", Mode::Persistent).await.unwrap();
        let spy = Spy::new(conn);
        let stat = put(&spy, "/a", "2", Mode::Persistent).await.unwrap();
        assert_eq!((stat.version, spy.take()), (1, vec!["set /a".to_string()]));
    }

    /// Vitess ignored both.
    #[tokio::test]
    async fn put_creates_a_node_with_the_given_acl() {
        let conn = aged_ensemble().connect();
        let options = CreateOptions::default().with_acl(vec![Acl::world(crate::model::PERM_FILE)]);
        put(&conn, "/a/b", "1", &options).await.unwrap();
        assert_eq!(conn.acl("/a/b").await.unwrap().0, options.acl);
        let err = put(&conn, "/a/s-", "", Mode::PersistentSequential).await.unwrap_err();
        assert_eq!((err.kind(), err.op()), (ErrorKind::BadArguments, "put"));
    }

    #[tokio::test]
    async fn put_writes_to_a_node_that_another_client_creates_meanwhile() {
        let mut first = true;
        let spy = Spy::meddling(aged_ensemble().connect(), move |request, other| {
            if matches!(request.op, Op::Create { .. }) && std::mem::take(&mut first) {
                drop(other.create("/a", "theirs", Mode::Persistent).start());
            }
            None
        });
        let stat = put(&spy, "/a", "ours", Mode::Persistent).await.unwrap();
        assert_eq!((stat.version, spy.take().len()), (1, 3));
    }

    #[tokio::test]
    async fn a_missing_chroot_is_not_retried() {
        let spy = Spy::meddling(aged_ensemble().connect(), |request, _| {
            refuse(request, ErrorKind::NoNode)
        });
        let err = create_all(&spy, "/a", "", Mode::Persistent).await.unwrap_err();
        assert_eq!((err.kind(), spy.take().len()), (ErrorKind::NoNode, 1));
    }

    #[tokio::test]
    async fn the_node_of_an_unused_cell_is_created() {
        let cells = crate::Cells::builder().cell("ny", "memory:").local_cell("ny").build().unwrap();
        let conn = crate::MetaConn::new(cells).with_conn("ny", crate::MemoryConn::new()).unwrap();
        create_all(&conn, "/zk/local/a/b", "", Mode::Ephemeral).await.unwrap();
        assert!(conn.exists("/zk/ny/a/b").await.unwrap().is_some());
        let err = create_all(&conn, "/zk/none/a/b", "", Mode::Persistent).await.unwrap_err();
        assert_eq!((err.kind(), err.op()), (ErrorKind::UnknownCell, "create_all"));
    }

    #[tokio::test]
    async fn ensure_path_needs_no_write_access_for_an_existing_path() {
        let conn = aged_ensemble().connect();
        ensure_path(&conn, "/a/b").await.unwrap();
        conn.set_acl("/a", vec![Acl::world(Perms::READ)], Version::Any).await.unwrap();
        let spy = Spy::new(conn);
        ensure_path(&spy, "/a/b").await.unwrap();
        assert_eq!(spy.take(), ["read_many(1) /a/b", "sync /a/b", "read_many(1) /a/b"]);
    }
}
