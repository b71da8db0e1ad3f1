//! `ConnExt`: the ZooKeeper operations (`get`, `create`, `multi`, …) as typed methods on every `Conn`.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::change::{ChangeOptions, Changed, change};
use super::{Call, Conn, Pending};
use crate::model::{
    Acl, BoxError, Children, CreateOptions, Error, ErrorKind, Identity, IntoDeadline, IntoPath,
    Lease, LeaseFrom, LeaveWatch, Multi, MultiOp, MultiReply, Node, Op, Read, ReadReply, Reply,
    Request, Result, Session, Stage, Stat, TreeWatch, Version, Watch, ZkPath, create_path,
    delete_path, if_exists, null,
};
use crate::runtime::background::sleep;
use crate::runtime::backoff::Backoff;

/// A function that takes the result out of the expected reply.
macro_rules! expect {
    ($reply:pat => $result:expr) => {
        |reply| match reply {
            $reply => Some($result),
            _ => None,
        }
    };
}

/// The operations of a connection, one method each. Every [`Conn`] has them.
///
/// A [`Call`] does nothing until it is awaited. Its deadline is 10 s, unless you set another with
/// [`within`](Call::within). To send several requests in one round trip, await their calls with `join!`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryConn, Mode, Version};
/// let conn = MemoryConn::new();
/// let created = conn.create("/motd", "hello", Mode::Persistent).await?;
/// let node = conn.get("/motd").await?;
/// assert_eq!(node.data, "hello");
/// conn.set("/motd", "bye", Version::Exact(created.1.version)).await?;
/// conn.delete("/motd", Version::Any).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Every method may fail with `BadPath`, `UnknownCell`, `Closed`, `AuthFailed`, `SessionExpired`
/// and `NotSent` (no server received the request by the deadline, so it was not applied). Reads may
/// also fail with `Timeout` and `ConnectionLoss`, writes with `OutcomeUnknown`. Each method lists
/// its other errors.
pub trait ConnExt: Conn {
    /// Returns the data and the [`Stat`] of a node.
    ///
    /// Concurrent gets are [merged](crate::ZkConn#merged-and-bulk-reads) into one request as long as recent replies
    /// were small. If a merged request includes large nodes, the small nodes have to wait for them, and the server
    /// needs much more heap than for separate gets.
    ///
    /// # Errors
    ///
    /// `NoNode`, `NoAuth` without `READ`. As for every call, `NotSent` if 65,536 calls or 256 MiB of requests wait to be
    /// sent in the session.
    fn get(&self, path: impl IntoPath) -> Call<'_, Node> {
        send(self, Op::Get(LeaveWatch::No), path.into_path(), expect!(Reply::Node(node, _) => node))
    }

    /// Like [`get`](Self::get), but returns `None` if the node does not exist.
    ///
    /// # Errors
    ///
    /// `NoAuth` without `READ`.
    fn get_opt(&self, path: impl IntoPath) -> Call<'_, Option<Node>> {
        self.get(path).map_result(if_exists)
    }

    /// Like [`get`](Self::get), and leaves a watch for the next change of the data or the node's
    /// deletion.
    ///
    /// # Errors
    ///
    /// `NoNode` (no watch is left then), `NoAuth` without `READ`, `TooManyWatches`.
    #[doc(alias = "GetW")]
    fn get_watch(&self, path: impl IntoPath) -> Call<'_, (Node, Watch)> {
        send(
            self,
            Op::Get(LeaveWatch::Yes),
            path.into_path(),
            expect!(Reply::Node(node, Some(watch)) => (node, watch)),
        )
    }

    /// Returns the names of the children, in ascending order of their bytes, and the node's
    /// [`Stat`].
    ///
    /// # Errors
    ///
    /// `NoNode`, `NoAuth` without `READ`.
    fn children(&self, path: impl IntoPath) -> Call<'_, Children> {
        send(
            self,
            Op::Children(LeaveWatch::No),
            path.into_path(),
            expect!(Reply::Children(children, _) => children),
        )
    }

    /// Like [`children`](Self::children), and leaves a watch for the next created or deleted child,
    /// or the node's deletion.
    ///
    /// # Errors
    ///
    /// `NoNode` (no watch is left then), `NoAuth` without `READ`, `TooManyWatches`.
    #[doc(alias = "ChildrenW")]
    fn children_watch(&self, path: impl IntoPath) -> Call<'_, (Children, Watch)> {
        send(
            self,
            Op::Children(LeaveWatch::Yes),
            path.into_path(),
            expect!(Reply::Children(children, Some(watch)) => (children, watch)),
        )
    }

    /// Returns the [`Stat`] of a node, or `None` if the node does not exist.
    ///
    /// # Errors
    ///
    /// `NoAuth` without `READ`, from servers since 3.8.4 and 3.9.2. Older servers reply regardless of
    /// the ACL.
    fn exists(&self, path: impl IntoPath) -> Call<'_, Option<Stat>> {
        send(
            self,
            Op::Exists(LeaveWatch::No),
            path.into_path(),
            expect!(Reply::Exists(stat, _) => stat),
        )
    }

    /// Like [`exists`](Self::exists), and leaves a watch for the next creation, change of data, or
    /// deletion.
    ///
    /// The node need not exist.
    ///
    /// # Errors
    ///
    /// `TooManyWatches`, and the errors of [`exists`](Self::exists).
    #[doc(alias = "ExistsW")]
    fn exists_watch(&self, path: impl IntoPath) -> Call<'_, (Option<Stat>, Watch)> {
        send(
            self,
            Op::Exists(LeaveWatch::Yes),
            path.into_path(),
            expect!(Reply::Exists(stat, Some(watch)) => (stat, watch)),
        )
    }

    /// Returns the ACL of a node and its [`Stat`]. Only clients with `ADMIN` see password hashes.
    ///
    /// # Errors
    ///
    /// `NoNode`, `NoAuth` without `READ` or `ADMIN`.
    fn acl(&self, path: impl IntoPath) -> Call<'_, (Vec<Acl>, Stat)> {
        send(self, Op::Acl, path.into_path(), expect!(Reply::Acl(acl, stat) => (acl, stat)))
    }

    /// Replaces the ACL of a node. `version` is the ACL version, [`Stat::aversion`].
    ///
    /// ZooKeeper fires no watch for this.
    ///
    /// # Errors
    ///
    /// `NoNode`, `BadVersion`, `NoAuth` without `ADMIN`, `InvalidAcl`.
    #[doc(alias = "SetACL")]
    fn set_acl(
        &self,
        path: impl IntoPath,
        acl: impl Into<Vec<Acl>>,
        version: Version,
    ) -> Call<'_, Stat> {
        let op = Op::SetAcl { acl: acl.into(), version };
        send(self, op, path.into_path(), expect!(Reply::Stat(stat) => stat))
    }

    /// Watches `path` and everything below it from now on. The node need not exist.
    ///
    /// # Errors
    ///
    /// `Unsupported` before ZooKeeper 3.6.
    fn watch_tree(&self, path: impl IntoPath) -> Call<'_, TreeWatch> {
        send(self, Op::WatchTree, path.into_path(), expect!(Reply::Tree(tree) => tree))
    }

    /// Creates a node. Returns its path, with the number of a sequential node, and its [`Stat`].
    ///
    /// The path of a sequential create may end in `/`: then the number is the whole name.
    ///
    /// # Errors
    ///
    /// `NodeExists`, `NoNode` if the parent is missing, `NoChildrenForEphemerals`, `NoAuth` without
    /// `CREATE` on the parent, `InvalidAcl`, `TooLarge`, `Unsupported` if the servers do not allow TTL nodes,
    /// `QuotaExceeded`.
    fn create(
        &self,
        path: impl IntoPath,
        data: impl AsRef<[u8]>,
        options: impl Into<CreateOptions>,
    ) -> Call<'_, (ZkPath, Stat)> {
        let options = options.into();
        let path = create_path(path, &options);
        let op = Op::Create { data: null::copy(data.as_ref()), options };
        let created = send(self, op, path, expect!(Reply::Created(path, stat) => (path, stat)));
        created.map_result(|created| created.map_err(|err| missing_parent(err, |_| true)))
    }

    /// Replaces the data of a node and returns its new [`Stat`].
    ///
    /// Concurrent sets are never merged. For many nodes, a [`multi`](Self::multi) of 16 sets is several times as fast.
    ///
    /// # Errors
    ///
    /// `NoNode`, `BadVersion`, `NoAuth` without `WRITE`, `TooLarge`, `QuotaExceeded`.
    fn set(&self, path: impl IntoPath, data: impl AsRef<[u8]>, version: Version) -> Call<'_, Stat> {
        let op = Op::Set { data: null::copy(data.as_ref()), version };
        send(self, op, path.into_path(), expect!(Reply::Stat(stat) => stat))
    }

    /// Replaces the data of a node by the result of `compute`, if its version has not changed meanwhile.
    ///
    /// `compute` gets the current node, or `None` if it does not exist. It returns the new data, or `None`
    /// to write nothing. If another client writes at the same time, `compute` is called again with the new
    /// node. Data that has not changed is not written. The mode and the ACL in `options` are used to create
    /// the node; the ACL of an existing node stays. With [`ChangeOptions::exactly_once`], the receipt gets that ACL, too.
    ///
    /// If `compute` fails or there is nothing to write, the call confirms that result with a [`sync`](Self::sync) and a
    /// second read, because the first read may have been stale. If the node then differs, `compute` is called again.
    ///
    /// Tasks of one process compete like separate clients, even on one connection. If many of them change one node, let
    /// them hold a `tokio::sync::Mutex` around this call, or use clones of one [`TypedNode`](crate::recipes::TypedNode) or
    /// [`Counter`](crate::recipes::Counter), which take turns.
    ///
    /// Servers compare only versions. So if another client deletes the node and creates it again between the read and
    /// the write, and the new node has the same version, its data is overwritten.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, ErrorKind, MemoryConn, Mode};
    /// let conn = MemoryConn::new();
    /// conn.create("/stock", "1", Mode::Persistent).await?;
    /// // `?` works on any error.
    /// let sell = || conn.retry_change("/stock", Mode::Persistent, |node| {
    ///     let stock: u32 = serde_json::from_slice(&node.ok_or("not for sale")?.data)?;
    ///     Ok(Some(stock.checked_sub(1).ok_or("sold out")?.to_string()))
    /// });
    /// assert_eq!(sell().await?.into_node().unwrap().data, "0");
    /// assert_eq!(sell().await.unwrap_err().kind(), ErrorKind::Aborted);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - `Aborted` if `compute` fails, with its error as the [`source`](std::error::Error::source). An [`Error`] of this
    ///   crate is returned as it is. Nothing is written then.
    /// - `Contended` if other tasks or clients change the node on every try, by default for 10 s. A distant client
    ///   never succeeds while others write more often than once per round trip of that client. In that case, let all
    ///   writers take a [`Lock`](crate::recipes::Lock).
    /// - `OutcomeUnknown` after a lost reply: the change was applied once or not at all. To avoid this error, use
    ///   [`ChangeOptions::exactly_once`].
    /// - `BadArguments` for a sequential or ephemeral mode, and with `exactly_once` for any mode but `Persistent`.
    /// - `NoNode` if the parent is missing, and all other errors of reads and writes.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the data may or may not be written.
    #[doc(alias = "RetryChange")]
    #[doc(alias = "ChangeFunc")]
    fn retry_change<'a, D: Into<Bytes> + Send + 'a>(
        &'a self,
        path: impl IntoPath,
        options: impl Into<ChangeOptions>,
        compute: impl FnMut(Option<&Node>) -> Result<Option<D>, BoxError> + Send + 'a,
    ) -> Call<'a, Changed, BoxFuture<'a, Result<Changed>>> {
        let path = path.into_path();
        let options = options.into();
        Call::new(move |limit| Box::pin(change(self, path, options, limit, compute)) as _)
    }

    /// Deletes a node without children.
    ///
    /// # Errors
    ///
    /// `NoNode`, `NotEmpty`, `BadVersion`, `NoAuth` without `DELETE` on the parent, `BadArguments`
    /// for `/`.
    fn delete(&self, path: impl IntoPath, version: Version) -> Call<'_, ()> {
        send(self, Op::Delete { version }, delete_path(path), expect!(Reply::Done => ()))
    }

    /// Returns the ephemeral nodes of this connection's session at or below `path`, sorted.
    ///
    /// # Errors
    ///
    /// `Unsupported` before ZooKeeper 3.6.
    fn ephemerals(&self, path: impl IntoPath) -> Call<'_, Vec<ZkPath>> {
        send(self, Op::Ephemerals, path.into_path(), expect!(Reply::Paths(paths) => paths))
    }

    /// Returns the identities that the server has given to this connection's session, sorted.
    ///
    /// `path` selects the cell; the node need not exist. An anonymous session has only its `ip` identity.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{Auth, ConnExt, Identity, MemoryEnsemble, SessionOptions};
    /// let options = SessionOptions::default().with_auth(Auth::digest("app", "secret"));
    /// let conn = MemoryEnsemble::new().connect_with(options);
    /// assert!(conn.who_am_i("/").await?.contains(&Identity::new("digest", "app")));
    /// # Ok(()) }
    /// ```
    ///
    /// The virtual node `/zk` of a `MetaConn` has no session. Its only identity is the local cell, such as `cell:nyc`.
    ///
    /// # Errors
    ///
    /// `Unsupported` before ZooKeeper 3.7.
    #[doc(alias = "whoAmI")]
    fn who_am_i(&self, path: impl IntoPath) -> Call<'_, Vec<Identity>> {
        send(self, Op::WhoAmI, path.into_path(), expect!(Reply::Identities(all) => all))
    }

    /// Sends many reads in few round trips. They may be in different cells. Results are in the same
    /// order.
    ///
    /// The reads are not one snapshot: writes may happen between them. A [`ZkConn`](crate::ZkConn) sends them as
    /// multi-reads, all within one deadline. A call with up to 32 reads executes them in order. A larger call is a
    /// [bulk read](crate::promises#load-on-servers): its reads may be executed in any order, except for adjacent reads
    /// of the same path. Later calls can overtake a bulk read, and its identical reads share one reply.
    ///
    /// At the deadline, only the reads without a reply fail. To read a lot of data over a slow link, repeat the failed
    /// reads, or set a [later deadline](Call::within).
    ///
    /// # Errors
    ///
    /// Errors of single reads are in the list. An unreachable cell fails only its own reads.
    #[doc(alias = "GetV")]
    fn read_many(&self, reads: impl IntoIterator<Item = Read>) -> Call<'_, Vec<Result<ReadReply>>> {
        let reads: Vec<Read> = reads.into_iter().collect();
        let Some(first) = reads.first() else { return Call::ready(Ok(Vec::new())) };
        let path = first.path().clone();
        send(self, Op::ReadMany(reads), Ok(path), expect!(Reply::Many(results) => results))
    }

    /// Applies several writes in one cell, all or none.
    ///
    /// # Errors
    ///
    /// The error of the first operation that failed, with its [`index`](Error::index); `CrossCell`
    /// before anything is sent; `TooLarge`.
    fn multi(&self, ops: impl Into<Multi>) -> Call<'_, Vec<MultiReply>> {
        let ops = match ops.into().into_ops() {
            Err(err) => return Call::ready(Err(err.with_op("multi"))),
            Ok(ops) => ops,
        };
        let Some(first) = ops.first() else { return Call::ready(Ok(Vec::new())) };
        let path = first.path().clone();
        let creates: Vec<bool> =
            ops.iter().map(|op| matches!(op, MultiOp::Create { .. })).collect();
        let done = send(self, Op::Multi(ops), Ok(path), expect!(Reply::Multi(replies) => replies));
        let is_create =
            move |index: Option<usize>| index.and_then(|it| creates.get(it)) == Some(&true);
        done.map_result(|done| done.map_err(|err| missing_parent(err, is_create)))
    }

    /// Waits until this connection sees every write that was confirmed to any client before this
    /// call.
    ///
    /// `path` selects the cell; the node need not exist. ZooKeeper's own `sync` does not guarantee
    /// this on the leader; this method waits for a commit by a quorum.
    fn sync(&self, path: impl IntoPath) -> Call<'_, ()> {
        send(self, Op::Sync, path.into_path(), expect!(Reply::Done => ()))
    }

    /// Waits until the cell of `path` is reachable and has a quorum.
    ///
    /// A program that starts together with its servers calls this first, usually with a longer
    /// timeout than for later calls.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::time::Duration;
    /// use zkcells::{ConnExt, MemoryConn};
    /// let conn = MemoryConn::new();
    /// conn.until_ready("/zk/local", Duration::from_secs(60)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The reason why the cell was not ready by `deadline`, for example `NotSent`. `BadPath`,
    /// `UnknownCell`, `AuthFailed` and `Closed` are returned at once.
    fn until_ready(
        &self,
        path: impl IntoPath,
        deadline: impl IntoDeadline,
    ) -> impl Future<Output = Result<()>> + Send {
        let path = path.into_path();
        let deadline = deadline.into_deadline();
        async move {
            // It is reorderable, so that a cache keeps its other entries.
            let sync = Request::new(Op::Sync, path?).with_deadline(deadline).reorderable();
            let mut pauses = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
            loop {
                match self.call(sync.clone()).await {
                    Ok(_) => return Ok(()),
                    Err(err) if !err.rules().is_outlasted(Stage::Called) => return Err(err),
                    Err(err) if deadline.is_past() => return Err(err),
                    Err(_) => sleep(pauses.next_delay().min(deadline.remaining())).await,
                }
            }
        }
    }

    /// Takes a lease on a node: proof that the node and the session of this connection are alive.
    ///
    /// The [`Lease`] is renewed until it is dropped.
    ///
    /// # Errors
    ///
    /// `NoNode`, `NoAuth` without `READ`.
    fn lease(&self, path: impl IntoPath) -> Call<'_, Lease> {
        send(
            self,
            Op::Lease { from: LeaseFrom::Check, czxid: None },
            path.into_path(),
            expect!(Reply::Lease(lease) => lease),
        )
    }

    /// Like [`lease`](Self::lease), for a node that the caller has just seen with this `stat` in
    /// the same session. Needs no round trip while the session writes regularly.
    ///
    /// # Errors
    ///
    /// The errors of [`lease`](Self::lease), if a check is needed.
    #[doc(hidden)] // Shared with `zk`. A `stat` of another session would make a false lease.
    fn lease_seen(&self, path: impl IntoPath, stat: &Stat) -> Call<'_, Lease> {
        let op = Op::Lease { from: LeaseFrom::LastWrite, czxid: Some(stat.czxid) };
        send(self, op, path.into_path(), expect!(Reply::Lease(lease) => lease))
    }

    /// Returns the session that serves the cell of `path`. Opens a session if there is none.
    fn session(&self, path: impl IntoPath) -> Call<'_, Session> {
        send(self, Op::Session, path.into_path(), expect!(Reply::Session(session) => session))
    }
}

impl<C: Conn + ?Sized> ConnExt for C {}

/// Takes a lease with the proof `from`, on a node that the caller has seen with this `stat` in the same session.
pub(crate) fn lease_from<'a>(
    conn: &'a dyn Conn,
    path: &ZkPath,
    stat: &Stat,
    from: LeaseFrom,
) -> Call<'a, Lease> {
    let op = Op::Lease { from, czxid: Some(stat.czxid) };
    send(conn, op, path.into_path(), expect!(Reply::Lease(lease) => lease))
}

/// Explains that the parent is missing, if a create failed with `NoNode`.
fn missing_parent(err: Error, is_create: impl FnOnce(Option<usize>) -> bool) -> Error {
    let lacks_detail = err.kind() == ErrorKind::NoNode && err.detail().is_none();
    match ZkPath::sequence_prefix(err.path()).ok().and_then(|path| path.parent()) {
        Some(parent) if lacks_detail && is_create(err.index()) => err.with_detail(format!(
            "its parent {parent} is missing; tree::create_all creates parents too"
        )),
        _ => err,
    }
}

fn send<C: Conn + ?Sized, T: Send + 'static>(
    conn: &C,
    op: Op,
    path: Result<ZkPath>,
    extract: fn(Reply) -> Option<T>,
) -> Call<'_, T> {
    let name = op.name();
    let path = match path {
        Ok(path) => path,
        Err(err) => return Call::ready(Err(err.with_op(name))),
    };
    Call::new(move |deadline| {
        let request = Request::new(op, path.clone()).with_chosen_deadline(deadline);
        typed(conn.call(request), name, path, extract)
    })
}

/// Converts a reply to the result of an operation.
///
/// It is apart from `send` so that it is compiled once per result type, not for each type of connection and path.
fn typed<T: Send + 'static>(
    reply: Pending<Reply>,
    op: &'static str,
    path: ZkPath,
    extract: fn(Reply) -> Option<T>,
) -> Pending<T> {
    reply.and_then(move |reply| extract(reply).ok_or_else(|| Error::unexpected_reply(op, &path)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::Mode;

    #[tokio::test]
    async fn an_error_for_a_missing_parent_explains_how_to_create_it() {
        let conn = MemoryConn::new();
        let err = conn.create("/a/b", "", Mode::Persistent).await.unwrap_err();
        let why = "its parent /a is missing; tree::create_all creates parents too";
        assert_eq!(err.to_string(), format!("create /a/b: no such node: {why}"));
        let steps =
            Multi::new().create("/x", "", Mode::Persistent).create("/a/b", "", Mode::Persistent);
        let err = conn.multi(steps).await.unwrap_err();
        assert_eq!((err.index(), err.detail()), (Some(1), Some(why)));
        let err = conn.multi(Multi::new().delete("/a/b", Version::Any)).await.unwrap_err();
        assert_eq!(err.detail(), None);
    }
}
