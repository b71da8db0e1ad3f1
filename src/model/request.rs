//! The messages of `Conn::call`: a `Request` holds an `Op`, a path and a deadline, and gets a `Reply`.
//!
//! Implementations of `Conn` handle these types. Applications use the methods of `ConnExt` instead.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

pub use super::limits::MAX_REQUEST;
pub(crate) use super::limits::largest_request;
pub use super::multi::{Multi, MultiOp, MultiReply};

use super::auth::Identity;
use super::error::{Error, Result};
use super::error_kind::ErrorKind;
use super::lease::Lease;
use super::moment::{DEFAULT_TIMEOUT, IntoDeadline, Moment};
use super::node::{Acl, Children, CreateOptions, Node, Stat, Version};
use super::origin::{Origin, is_own_task};
use super::path::{CellName, IntoPath, Rebase, ZkPath};
use super::provenance::BindingPin;
use super::request_parts::{Batching, Bulk, NodeSize, Ordering, Ownership, Route, Scheduling};
use super::session::Session;
use super::watch::{TreeWatch, Watch, WatchKind};
use super::write_order::WriteTurn;

/// One operation on one path, with a deadline for the reply.
///
/// For the rules about order, a request belongs to the task that has created it, whichever task forwards it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Request {
    /// The operation.
    pub op: Op,
    /// The path. For [`Op::Multi`] and [`Op::ReadMany`], the path of the first operation, or `/`.
    pub path: ZkPath,
    pub(crate) timing: Timing,
    /// The id of the session to use; `None` for the current one.
    ///
    /// In any other session the request fails with `SessionExpired` and is not sent.
    pub session: Option<i64>,
    /// Whether its ephemeral nodes are deleted if the caller does not claim the reply. Then the reply is
    /// [`Reply::Unclaimed`].
    pub delete_if_abandoned: bool,
    pub(crate) order: Ordering,
    pub(crate) bulk: Bulk,
    pub(crate) ownership: Ownership,
    pub(crate) route: Route,
    /// Cleared by the first connection that makes a span for it, and for a request that may outlive its call.
    pub(crate) needs_span: bool,
    pub(crate) origin: Origin,
}

/// The parts of a request's deadline.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    deadline: Moment,
    /// Whether no caller or wrapper has chosen `deadline`.
    is_default: bool,
    /// The end of the work that the request is part of.
    limit: Option<Moment>,
}

/// Whether a read leaves a [`Watch`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum LeaveWatch {
    /// Read only.
    #[default]
    No,
    /// Leave a watch in the same session as the read.
    Yes,
}

/// The initial proof of liveness for a new lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LeaseFrom {
    /// A check of the node, committed now.
    #[default]
    Check,
    /// The last committed write of the session, if it was sent less than a twelfth of the session
    /// timeout ago; otherwise a check. Saves a round trip for callers that have just seen the node.
    LastWrite,
    /// Nothing. The lease is never renewed and proves nothing. It only reports the end of the node
    /// or the session, for contenders that wait and for PID nodes.
    Nothing,
}

/// An operation of a connection.
///
/// Variants with named fields may get more fields, so match them with `..`, and build them with functions such as
/// [`Op::set`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Op {
    /// Reads data and stat of a node.
    Get(LeaveWatch),
    /// Reads the names of the children of a node.
    Children(LeaveWatch),
    /// Reads the stat of a node, if it exists.
    Exists(LeaveWatch),
    /// Reads the ACL of a node.
    Acl,
    /// Watches the path and everything below it.
    WatchTree,
    /// Creates a node.
    #[non_exhaustive]
    Create {
        /// Data of the new node.
        data: Bytes,
        /// Mode and ACL.
        options: CreateOptions,
    },
    /// Sets the data of a node.
    #[non_exhaustive]
    Set {
        /// The new data.
        data: Bytes,
        /// The data version that the node must have.
        version: Version,
    },
    /// Deletes a node.
    #[non_exhaustive]
    Delete {
        /// The data version that the node must have.
        version: Version,
    },
    /// Sets the ACL of a node.
    #[non_exhaustive]
    SetAcl {
        /// The new ACL.
        acl: Vec<Acl>,
        /// The ACL version that the node must have.
        version: Version,
    },
    /// Lists the ephemeral nodes of this session at or below the path.
    Ephemerals,
    /// Lists the identities of the session that serves the path.
    WhoAmI,
    /// Several reads, each with its own result.
    ReadMany(Vec<Read>),
    /// Several writes, applied together or not at all.
    Multi(Vec<MultiOp>),
    /// Makes the server catch up: later reads see all writes that were confirmed to any client
    /// before.
    Sync,
    /// Returns the session that serves the path.
    Session,
    /// Returns where the cells are, if their list is at or below the path. No request reaches a server.
    ///
    /// Views and caches send it for `/`, because they need one recursive watch in each cell.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::conn::plumbing::{Op, Reply, Request};
    /// use zkcells::{Cells, Conn, MetaConn, ZkPath};
    /// let conn = MetaConn::new(Cells::builder().cell("nyc", "memory:").local_cell("nyc").build()?);
    /// let reply = conn.call(Request::new(Op::Namespace, ZkPath::root())).await?;
    /// assert!(matches!(reply, Reply::Namespace { cell_list: Some(list), .. } if list == "/zk"));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// A `MetaConn` replies at once, unless it is `Closed`. A connection to one address first needs a session, so it has
    /// the errors of [`Op::Session`]. Callers treat `Unsupported` as a reply without cells.
    ///
    /// # Cancel safety
    ///
    /// It changes nothing.
    Namespace,
    /// Takes a lease on the node.
    #[non_exhaustive]
    Lease {
        /// The initial proof for the lease.
        from: LeaseFrom,
        /// The transaction that created the node, if known. It excludes a later node of the same
        /// name.
        czxid: Option<i64>,
    },
}

impl Op {
    /// Returns an [`Op::Create`].
    pub fn create(data: Bytes, options: impl Into<CreateOptions>) -> Self {
        Op::Create { data, options: options.into() }
    }

    /// Returns an [`Op::Set`].
    pub fn set(data: Bytes, version: Version) -> Self {
        Op::Set { data, version }
    }

    /// Returns an [`Op::Delete`].
    pub fn delete(version: Version) -> Self {
        Op::Delete { version }
    }

    /// Returns an [`Op::SetAcl`].
    pub fn set_acl(acl: impl Into<Vec<Acl>>, version: Version) -> Self {
        Op::SetAcl { acl: acl.into(), version }
    }

    /// Returns an [`Op::Lease`].
    pub fn lease(from: LeaseFrom, czxid: Option<i64>) -> Self {
        Op::Lease { from, czxid }
    }

    /// The name of the operation in errors and logs.
    pub fn name(&self) -> &'static str {
        match self {
            Op::Get(_) => "get",
            Op::Children(_) => "children",
            Op::Exists(_) => "exists",
            Op::Acl => "acl",
            Op::WatchTree => "watch_tree",
            Op::Create { .. } => "create",
            Op::Set { .. } => "set",
            Op::Delete { .. } => "delete",
            Op::SetAcl { .. } => "set_acl",
            Op::Ephemerals => "ephemerals",
            Op::WhoAmI => "who_am_i",
            Op::ReadMany(_) => "read_many",
            Op::Multi(_) => "multi",
            Op::Sync => "sync",
            Op::Session => "session",
            Op::Namespace => "namespace",
            Op::Lease { .. } => "lease",
        }
    }

    /// Returns the kind of one-shot watch that the operation sets, if any.
    pub(crate) fn watch_kind(&self) -> Option<WatchKind> {
        match self {
            Op::Get(LeaveWatch::Yes) | Op::Exists(LeaveWatch::Yes) => Some(WatchKind::Data),
            Op::Children(LeaveWatch::Yes) => Some(WatchKind::Children),
            _ => None,
        }
    }

    /// Whether the operation reads nodes and sets no watch. Only such operations can be bulk reads.
    pub(crate) fn is_plain_read(&self) -> bool {
        matches!(self, Op::Get(_) | Op::Children(_) | Op::Exists(_) | Op::Acl | Op::ReadMany(_))
            && self.watch_kind().is_none()
    }

    /// Whether the operation creates an ephemeral node.
    pub(crate) fn creates_ephemeral(&self) -> bool {
        match self {
            Op::Create { options, .. } => options.mode.is_ephemeral(),
            Op::Multi(ops) => ops.iter().any(MultiOp::creates_ephemeral),
            _ => false,
        }
    }

    /// Whether the operation may change a node.
    pub fn is_write(&self) -> bool {
        matches!(
            self,
            Op::Create { .. }
                | Op::Set { .. }
                | Op::Delete { .. }
                | Op::SetAcl { .. }
                | Op::Multi(_)
        )
    }
}

/// One read of an [`Op::ReadMany`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Read {
    /// Reads data and stat of a node.
    Get(ZkPath),
    /// Reads the sorted names of the children. ZooKeeper returns no stat with them here.
    Children(ZkPath),
    /// Reads the stat of a node, if it exists.
    Exists(ZkPath),
}

impl Read {
    /// The path to read.
    pub fn path(&self) -> &ZkPath {
        match self {
            Read::Get(path) | Read::Children(path) | Read::Exists(path) => path,
        }
    }

    /// The bytes that it transfers for a node of `size` in a multi-read, in which `exists` returns the data, too.
    pub(crate) fn bytes_for(&self, size: NodeSize) -> usize {
        if matches!(self, Read::Children(_)) { size.names } else { size.data }
    }

    /// The same kind of read of another path.
    #[must_use]
    pub(crate) fn with_path(&self, path: ZkPath) -> Read {
        match self {
            Read::Get(_) => Read::Get(path),
            Read::Children(_) => Read::Children(path),
            Read::Exists(_) => Read::Exists(path),
        }
    }

    /// The name of the read in errors.
    pub fn name(&self) -> &'static str {
        self.op().name()
    }

    /// The operation that performs this read by itself, without a watch.
    pub fn op(&self) -> Op {
        match self {
            Read::Get(_) => Op::Get(LeaveWatch::No),
            Read::Children(_) => Op::Children(LeaveWatch::No),
            Read::Exists(_) => Op::Exists(LeaveWatch::No),
        }
    }

    /// The result of this read, from the reply to its [`op`](Self::op).
    pub fn reply(&self, reply: Reply) -> Result<ReadReply> {
        match reply {
            Reply::Node(node, _) => Ok(ReadReply::Node(node)),
            Reply::Children(children, _) => Ok(ReadReply::Children(children.names)),
            Reply::Exists(stat, _) => Ok(ReadReply::Exists(stat)),
            _ => Err(Error::unexpected_reply(self.name(), self.path())),
        }
    }
}

/// The result of one [`Read`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadReply {
    /// Reply to [`Read::Get`].
    Node(Node),
    /// Reply to [`Read::Children`]: names in ascending order.
    Children(Vec<String>),
    /// Reply to [`Read::Exists`].
    Exists(Option<Stat>),
}

impl ReadReply {
    /// The size of its data or its names.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            ReadReply::Node(node) => node.data.len(),
            ReadReply::Children(names) => list_bytes(names),
            ReadReply::Exists(_) => 0,
        }
    }

    /// The bytes that a multi-read transfers for it, without the stat.
    pub(crate) fn transferred_bytes(&self) -> usize {
        match self {
            ReadReply::Exists(Some(stat)) => stat.data_bytes(),
            reply => reply.bytes(),
        }
    }
}

/// The bytes of `names` in a reply.
pub(crate) fn list_bytes(names: &[String]) -> usize {
    const LENGTH_PREFIX: usize = 4;
    names.iter().map(|name| LENGTH_PREFIX + name.len()).sum()
}

/// The reply to a request. Each variant names the [`Op`] that it belongs to.
#[derive(Debug)]
#[non_exhaustive]
pub enum Reply {
    /// Reply to [`Op::Get`], with the watch if the request left one.
    Node(Node, Option<Watch>),
    /// Reply to [`Op::Children`], with the watch if the request left one.
    Children(Children, Option<Watch>),
    /// Reply to [`Op::Exists`], with the watch if the request left one.
    Exists(Option<Stat>, Option<Watch>),
    /// Reply to [`Op::Acl`].
    Acl(Vec<Acl>, Stat),
    /// Reply to [`Op::WatchTree`].
    Tree(TreeWatch),
    /// Reply to [`Op::Create`]: the path, with the number of a sequential node.
    Created(ZkPath, Stat),
    /// Reply to [`Op::Set`] and [`Op::SetAcl`].
    Stat(Stat),
    /// Reply to [`Op::Delete`] and [`Op::Sync`].
    Done,
    /// Reply to [`Op::Ephemerals`], sorted.
    Paths(Vec<ZkPath>),
    /// Reply to [`Op::WhoAmI`], sorted.
    Identities(Vec<Identity>),
    /// Reply to [`Op::ReadMany`], in the order of the reads.
    Many(Vec<Result<ReadReply>>),
    /// Reply to [`Op::Multi`], in the order of the operations.
    Multi(Vec<MultiReply>),
    /// Reply to [`Op::Session`].
    Session(Session),
    /// Reply to [`Op::Namespace`].
    Namespace {
        /// The virtual node whose children are the cells, usually `/zk`. It is `None` on a single ensemble, even if
        /// that has a real node `/zk`.
        cell_list: Option<ZkPath>,
        /// The listed cell for which `local` is another name, if the connection knows it. A reload can change it, and
        /// then fires the watches on the children of `cell_list`.
        local_cell: Option<CellName>,
    },
    /// Reply to [`Op::Lease`].
    Lease(Lease),
    /// Wraps the reply to a request that [deletes abandoned nodes](Request::delete_if_abandoned).
    Unclaimed(Unclaimed),
}

/// The reply to a create whose nodes are deleted if this is dropped.
pub struct Unclaimed {
    reply: Box<Reply>,
    abandon: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl Unclaimed {
    /// Calls `abandon` if no caller claims `reply`.
    pub fn new(reply: Reply, abandon: impl FnOnce() + Send + Sync + 'static) -> Self {
        Unclaimed { reply: Box::new(reply), abandon: Some(Box::new(abandon)) }
    }

    /// Returns the reply without claiming it.
    pub(crate) fn reply(&self) -> &Reply {
        &self.reply
    }

    /// Changes the reply.
    #[must_use]
    pub fn map(mut self, change: impl FnOnce(Reply) -> Reply) -> Self {
        *self.reply = change(std::mem::replace(&mut *self.reply, Reply::Done));
        self
    }
}

impl Drop for Unclaimed {
    fn drop(&mut self) {
        if let Some(abandon) = self.abandon.take() {
            abandon();
        }
    }
}

impl fmt::Debug for Unclaimed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Unclaimed").field(&self.reply).finish()
    }
}

impl Reply {
    /// The reply to [`Op::Namespace`] of a single ensemble.
    pub(crate) const NO_CELLS: Reply = Reply::Namespace { cell_list: None, local_cell: None };

    /// Returns the reply to an [`Op::Namespace`] for `path`, on a connection whose cells are below `/zk`.
    pub(crate) fn with_cells(path: &ZkPath, local_cell: Option<CellName>) -> Reply {
        let list = ZkPath::root().child("zk");
        // A user's wrapper that shows only one cell cannot map a reply that it does not know.
        if !list.is_in(path) {
            return Reply::NO_CELLS;
        }
        Reply::Namespace { cell_list: Some(list), local_cell }
    }

    /// Unwraps an `Unclaimed` reply, so that its nodes are no longer deleted on drop.
    #[must_use]
    pub fn claimed(self) -> Reply {
        match self {
            Reply::Unclaimed(mut unclaimed) => {
                unclaimed.abandon = None;
                std::mem::replace(&mut *unclaimed.reply, Reply::Done)
            }
            reply => reply,
        }
    }
}

impl Request {
    /// A request for `op` on `path`, with the default deadline of 10 s from now.
    pub fn new(op: Op, path: ZkPath) -> Self {
        let deadline = Moment::after(DEFAULT_TIMEOUT);
        Request {
            op,
            path,
            timing: Timing { deadline, is_default: true, limit: None },
            session: None,
            delete_if_abandoned: false,
            order: Ordering::of_current_task(),
            bulk: Bulk::default(),
            ownership: Ownership::default(),
            route: Route::default(),
            needs_span: !is_own_task(),
            origin: Origin::current(),
        }
    }

    /// A request that is part of this one: same caller, deadline, session and order.
    pub(crate) fn subrequest(&self, op: Op, path: ZkPath) -> Self {
        let scheduling = if op.is_plain_read() { self.bulk.scheduling } else { Scheduling::Single };
        let turn = self.order.turn.clone().filter(|_| op.is_write());
        Request {
            order: Ordering { turn, lease: self.order.lease.clone(), ..self.order },
            bulk: Bulk { scheduling, batching: Batching::Paced, ..self.bulk },
            ownership: Ownership::default(),
            route: self.route.clone(),
            op,
            path,
            delete_if_abandoned: false,
            ..*self
        }
    }

    /// Returns this request after `change`.
    pub(crate) fn with(mut self, change: impl FnOnce(&mut Request)) -> Self {
        change(&mut self);
        self
    }

    /// Makes this read one of the many requests of a scan.
    pub(crate) fn in_scan(self) -> Self {
        let bulk = Bulk { scheduling: Scheduling::Scan, has_timeout_per_reply: true, ..self.bulk };
        Request { bulk, ..self }
    }

    /// Makes this request bypass caches and read servers, because its reply decides what is written.
    pub(crate) fn for_decision(self) -> Self {
        self.pinned(&BindingPin::default())
    }

    pub(crate) fn pinned(self, pin: &BindingPin) -> Self {
        self.with(|new| new.route.pin = Some(pin.clone()))
    }

    /// Sets `acl` for created nodes without an ACL of their own.
    pub(crate) fn fill_acl(&mut self, acl: &[Acl]) {
        let fill = |options: &mut CreateOptions| {
            if options.acl.is_empty() {
                options.acl = acl.to_vec();
            }
        };
        match &mut self.op {
            Op::Create { options, .. } => fill(options),
            Op::Multi(ops) => {
                for op in ops {
                    if let MultiOp::Create { options, .. } = op {
                        fill(options);
                    }
                }
            }
            _ => {}
        }
    }

    /// Fails with `SessionExpired` if the request is for another session than `id`.
    pub(crate) fn check_session(&self, id: i64) -> Result<()> {
        match self.session {
            Some(own) if own != id => Err(self
                .error(ErrorKind::SessionExpired)
                .with_detail(format!("it belongs to session {own:#x}, which has ended"))),
            _ => Ok(()),
        }
    }

    /// The time by which a reply is needed.
    pub fn deadline(&self) -> Moment {
        let Timing { deadline, limit, .. } = self.timing;
        limit.map_or(deadline, |limit| limit.min(deadline))
    }

    /// Sets the deadline. [`ScopedConn::with_timeout`](crate::ScopedConn::with_timeout) does not change it afterwards.
    #[must_use]
    pub fn with_deadline(mut self, deadline: impl IntoDeadline) -> Self {
        let deadline = deadline.into_deadline();
        self.timing = Timing { deadline, is_default: false, limit: None };
        self
    }

    /// [Sets the deadline](Self::with_deadline) to `wait` from now.
    #[must_use]
    pub fn with_timeout(self, wait: Duration) -> Self {
        self.with_deadline(Moment::after(wait))
    }

    /// Sets the deadline, if the caller has chosen one.
    pub(crate) fn with_chosen_deadline(self, deadline: Option<Moment>) -> Self {
        let Some(deadline) = deadline else { return self };
        self.with_deadline(deadline)
    }

    /// Whether this is a `read_many` that must reach its server as one request.
    pub fn is_atomic(&self) -> bool {
        self.bulk.batching == Batching::Atomic
    }

    /// Replaces the default timeout by `wait`. A deadline that was chosen before stays.
    pub(crate) fn with_default_timeout(mut self, wait: Duration) -> Self {
        if self.timing.is_default {
            self.timing.deadline = Moment::after(wait);
            self.timing.is_default = false;
        }
        self
    }

    /// Keeps the deadline at or before `limit`, whatever the default timeout becomes.
    pub(crate) fn no_later_than(mut self, limit: Option<Moment>) -> Self {
        self.timing.limit = self.timing.limit.into_iter().chain(limit).min();
        self
    }

    /// Declares that this request is independent of the requests before and after it.
    #[doc(hidden)] // For tools that borrow their connection, and so cannot use `ScopedConn::with_reordering`.
    pub fn reorderable(self) -> Self {
        self.with(|new| {
            new.order.is_reorderable = true;
            new.order.turn = None;
        })
    }

    /// Whether it at most replaces the data of nodes, whatever their versions.
    pub(crate) fn only_overwrites(&self) -> bool {
        match &self.op {
            Op::Set { version, .. } => *version == Version::Any,
            Op::Multi(ops) => ops.iter().all(|op| match op {
                MultiOp::Set { version, .. } | MultiOp::Check { version, .. } => {
                    *version == Version::Any
                }
                _ => false,
            }),
            _ => false,
        }
    }

    /// Whether it is a multi of checks, which changes nothing.
    pub(crate) fn only_checks(&self) -> bool {
        matches!(&self.op, Op::Multi(ops) if ops.iter().all(|op| matches!(op, MultiOp::Check { .. })))
    }

    /// Stops the writes that are queued behind this request, if an error of this `kind` means that it is lost.
    pub(crate) fn report_failure(&self, kind: ErrorKind) {
        if let Some(turn) = &self.order.turn {
            turn.failed(kind);
        }
    }

    /// Fails with `NotSent` if this write was queued behind a lost write.
    pub(crate) fn check_turn(&self) -> Result<()> {
        if self.order.turn.as_ref().is_some_and(WriteTurn::is_stopped) {
            return Err(self.error(ErrorKind::NotSent).with_detail(WriteTurn::STOPPED));
        }
        Ok(())
    }

    /// The paths that the request reads or writes.
    pub(crate) fn paths(&self) -> Vec<&ZkPath> {
        match &self.op {
            Op::Multi(ops) => ops.iter().map(MultiOp::path).collect(),
            Op::ReadMany(reads) => reads.iter().map(Read::path).collect(),
            _ => vec![&self.path],
        }
    }

    /// The paths that the request deletes.
    pub(crate) fn deleted_paths(&self) -> impl Iterator<Item = &ZkPath> {
        let single = matches!(self.op, Op::Delete { .. }).then_some(&self.path);
        let ops = if let Op::Multi(ops) = &self.op { ops.as_slice() } else { &[] };
        ops.iter()
            .filter(|op| matches!(op, MultiOp::Delete { .. }))
            .map(MultiOp::path)
            .chain(single)
    }

    /// An error of kind `kind` for this request.
    pub fn error(&self, kind: ErrorKind) -> Error {
        Error::new(self.op.name(), &self.path, kind)
    }

    pub(crate) fn is_sequential_create(&self) -> bool {
        matches!(&self.op, Op::Create { options, .. } if options.mode.is_sequential())
    }

    /// Moves every path by `rebase`. The error is the first path that cannot be moved.
    pub(crate) fn rebased(mut self, rebase: &Rebase) -> Result<Request, ZkPath> {
        self.path = if self.is_sequential_create() {
            rebase_prefix(&self.path, rebase)?
        } else {
            rebase.apply(&self.path).ok_or(self.path)?
        };
        match &mut self.op {
            Op::ReadMany(reads) => {
                for read in reads {
                    let path = rebase.apply(read.path()).ok_or_else(|| read.path().clone())?;
                    *read = read.with_path(path);
                }
            }
            Op::Multi(ops) => {
                for op in ops {
                    *op = op.clone().rebased(rebase)?;
                }
            }
            _ => {}
        }
        Ok(self)
    }
}

impl MultiOp {
    pub(crate) fn creates_ephemeral(&self) -> bool {
        matches!(self, MultiOp::Create { options, .. } if options.mode.is_ephemeral())
    }

    pub(crate) fn rebased(mut self, rebase: &Rebase) -> Result<MultiOp, ZkPath> {
        let path = match &self {
            MultiOp::Create { path, options, .. } if options.mode.is_sequential() => {
                rebase_prefix(path, rebase)?
            }
            op => rebase.apply(op.path()).ok_or_else(|| op.path().clone())?,
        };
        *self.path_mut() = path;
        Ok(self)
    }
}

/// Moves the path of a sequential create. The prefix `/` stands for a name that is only a number.
fn rebase_prefix(path: &ZkPath, rebase: &Rebase) -> Result<ZkPath, ZkPath> {
    let moved = rebase.apply(path).ok_or_else(|| path.clone())?;
    if path.is_root() && !moved.is_root() {
        return ZkPath::sequence_prefix(format!("{moved}/")).map_err(|_| path.clone());
    }
    Ok(moved)
}

/// Checks the path of a delete. Below a mount or a chroot, `/` is a node that the servers would delete.
pub(crate) fn delete_path(path: impl IntoPath) -> Result<ZkPath> {
    let path = path.into_path()?;
    if path.is_root() {
        let err = Error::new("delete", "/", ErrorKind::BadArguments);
        return Err(err.with_detail("the root cannot be deleted; delete its children instead"));
    }
    Ok(path)
}

/// Checks the path of a create. A sequential create's path may end in a slash.
pub(crate) fn create_path(path: impl IntoPath, options: &CreateOptions) -> Result<ZkPath> {
    if options.mode.is_sequential() { path.into_sequence_prefix() } else { path.into_path() }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.op.name(), self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::node::Mode;

    #[test]
    fn a_name_that_is_only_a_number_can_be_rebased() {
        let rebase = Rebase::new(ZkPath::root(), ZkPath::new("/app").unwrap());
        let op = Op::Create { data: Bytes::new(), options: Mode::PersistentSequential.into() };
        let request = Request::new(op, ZkPath::root()).rebased(&rebase).unwrap();
        assert_eq!(request.path.as_str(), "/app/");
    }
}
