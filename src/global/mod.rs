//! `GlobalConn`: one subtree on several ensembles, whose writes return when all of them have the write.

mod compare;
mod confirm;
mod copies;
mod fenced;

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use self::confirm::TreeCopy;
use self::copies::{Copies, MatchingCopies};
use crate::cells::Cells;
use crate::conn::meta::MetaConn;
use crate::conn::{Call, Conn, Pending};
use crate::mirror::nodes::MirrorPaths;
use crate::model::{
    Error, ErrorKind, IntoPath, Multi, MultiOp, MultiReply, Op, Reply, Request, Result, WriteOrder,
    ZkPath,
};
use crate::recipes::Grant;
use crate::runtime::background::BACKGROUND;
use crate::runtime::join::join_all;
use crate::wildcard::IntoPattern;

/// A connection to a subtree and to its copies on other ensembles, which [mirrors](crate::mirror) keep up to date.
///
/// Every call goes to the source, which decides versions, names, watches and sessions. A write in the subtree returns
/// once every copy has that write or a later state. Writes to other paths do not wait for the copies, even if the path
/// is an alias of the subtree, such as one below `/zk/local`.
///
/// **Reads of the subtree fail while the source is down**, because they never fall back to a copy. A site reads its copy
/// by that copy's own path, such as `/zk/local/config` on a [`MetaConn`](crate::MetaConn). `examples/motd.rs` does that.
///
/// [`from_pattern`](Self::from_pattern) finds the copies in the cells of a `MetaConn`, and follows its reloads.
/// [`multi_with`](Self::multi_with) is the fenced write of a lock holder. Clones share their state, so
/// [`close`](Conn::close) closes all of them.
///
/// A `GlobalConn` does not start the mirrors. Run `zk sync --follow`, or a [`Mirror`](crate::mirror::Mirror) with its
/// own session and credentials, so that the application cannot write the copy.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::mirror::Mirror;
/// use zkcells::{Auth, Conn, ConnExt, GlobalConn, MemoryEnsemble, Mode, SessionOptions};
/// let global = MemoryEnsemble::from_json(r#"{"/config": ""}"#)?;
/// let site = MemoryEnsemble::new();
/// // The mirror usually runs in another process.
/// let target = site.connect_with(SessionOptions::default().with_auth(Auth::digest("mirror", "secret")));
/// let mirror = Mirror::start(global.connect(), "/config", target, "/config")?;
/// mirror.ready().await?;
///
/// let conn = GlobalConn::new(global.connect(), "/config", [(site.connect(), "/config")])?;
/// conn.create("/config/motd", "hello", Mode::Persistent).await?;
/// assert_eq!(site.connect().get("/config/motd").await?.data, "hello");
/// conn.close().await?;
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// A write fails with `NotReplicated` if a copy has not confirmed it by its deadline, or its mirror has skipped the
/// node. The error names those copies. **The write stays**, and the mirrors catch up, so do not repeat it. If a copy
/// has no mirror, or its servers refuse connections, the error comes within 2 s. A mirror that was killed appears to be
/// running until its session expires.
///
/// The bulk writes of [`tree`](crate::tree) finish their work at the source before they report `NotReplicated`. Each of
/// their batches waits for the copies.
///
/// # Limits
///
/// - A call that writes nothing does not wait for the copies. An example is a `retry_change` whose node already has the
///   new value.
/// - Run recipes and rollouts on the source's own connection, because they do not expect `NotReplicated`. A lock
///   holder can still wait for the copies, with [`multi_with`](Self::multi_with).
/// - Creates and sets of ephemeral nodes do not wait, even if the mirrors copy them. Deletes of ephemeral nodes do
///   wait.
/// - A write to a node that a mirror excludes fails with `NotReplicated`, as for a skipped node, so write that node on
///   the source's own connection.
/// - `close` first waits for earlier writes and compared reads, at most until their deadlines.
/// - While a write waits, any client of a copy's ensemble can read its path, or make it fail with `NotReplicated`.
/// - Each copy's session needs `CREATE` on `<target>.mirror/wait`. The mirror copies that permission once from the
///   copy's parent, where it needs `ADMIN` to see `digest` users.
/// - A write to a path with more than about 200 levels is copied, but fails with `NotReplicated`.
/// - The source's session must be able to read the root of the subtree, by the same path within its cell as the
///   mirrors.
/// - An ensemble that was cloned from the source's data directory looks like the source. If you move the source that
///   way, give the mirrors the new address first, or they will confirm writes that they have not seen.
///
/// Modelled on Vitess's `GlobalConn`.
#[derive(Clone, Debug)]
pub struct GlobalConn {
    source: Arc<dyn Conn>,
    top: ZkPath,
    copies: Copies,
    compares_reads: bool,
    /// Fails the writes behind a lost write. `source` cannot do that alone: its replies are awaited in the background,
    /// so it does not know when the caller has seen the loss.
    order: WriteOrder,
    /// Lets `close` wait for the calls that consult the copies, each of which holds a receiver. It is `None` once the
    /// connection is closed.
    open: Arc<Mutex<Option<watch::Sender<()>>>>,
}

impl GlobalConn {
    /// Returns a connection to the subtree `top` of `source`. Each of `copies` is a connection and the path of a copy.
    ///
    /// No request is sent. The node `top` must exist before the mirrors start.
    ///
    /// # Errors
    ///
    /// `BadPath`, or `BadArguments` if the path of a copy is the root of an ensemble or a cell.
    pub fn new(
        source: impl Conn,
        top: impl IntoPath,
        copies: impl IntoIterator<Item = (impl Conn, impl IntoPath)>,
    ) -> Result<Self> {
        let source: Arc<dyn Conn> = Arc::new(source);
        let top = top.into_path()?;
        let copies = copies.into_iter().map(|(conn, path)| Ok((conn, MirrorPaths::new(path)?)));
        let copies: Vec<_> = copies.collect::<Result<_>>()?;
        let all_copies: Vec<_> = copies.iter().map(|(_, paths)| paths.copy.clone()).collect();
        let copies = copies.into_iter().map(|(conn, paths)| {
            TreeCopy::new(source.clone(), top.clone(), Arc::new(conn), paths, &all_copies)
        });
        let copies = Copies::Listed(copies.collect());
        Ok(GlobalConn::with_copies(source, top, copies))
    }

    /// Returns a connection to the subtree `top` of `conn`, which has a copy in each cell that matches `copies`.
    ///
    /// The pattern is the target of `zk sync --follow`, such as `/zk/*/config`. Only the name of the cell can have
    /// wildcards, and they never match the cell of `top`. No request is sent.
    ///
    /// Each write waits for the matching cells that are configured when it is sent. **So after a reload has added a
    /// site, writes fail with `NotReplicated` until the mirror of that site runs.** A removed site is no longer awaited.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::mirror::{Mirror, MirrorOptions};
    /// use zkcells::{Cells, ConnExt, GlobalConn, MetaConn, Mode};
    /// let meta = MetaConn::new(Cells::builder().cell("global", "memory:").cell("nyc", "memory:").build()?);
    /// meta.create("/zk/global/config", "", Mode::Persistent).await?;
    /// // The mirror usually runs in another process, with credentials.
    /// let options = MirrorOptions::default().with_credentials_optional();
    /// let mirror = Mirror::start_with(meta.clone(), "/zk/global/config", meta.clone(), "/zk/nyc/config", options)?;
    /// mirror.ready().await?;
    ///
    /// let conn = GlobalConn::from_pattern(meta, "/zk/global/config", "/zk/*/config")?;
    /// conn.create("/zk/global/config/motd", "hello", Mode::Persistent).await?;
    /// assert_eq!(conn.get("/zk/nyc/config/motd").await?.data, "hello");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - `BadPath` and `BadPattern`, or `UnknownCell` if `top` is not below `/zk/<cell>`.
    /// - `BadArguments` if the pattern matches no configured cell, has a wildcard below the cell, or ends at the cell.
    /// - `BadArguments` if it spells out `local`, the cell of `top`, or a cell that is not configured.
    pub fn from_pattern(
        conn: MetaConn,
        top: impl IntoPath,
        copies: impl IntoPattern,
    ) -> Result<Self> {
        let top = top.into_path()?;
        let copies = MatchingCopies::new(conn.clone(), top.clone(), copies.into_pattern()?)?;
        Ok(GlobalConn::with_copies(Arc::new(conn), top, Copies::Matching(Arc::new(copies))))
    }

    fn with_copies(source: Arc<dyn Conn>, top: ZkPath, copies: Copies) -> Self {
        GlobalConn {
            source,
            top,
            copies,
            compares_reads: false,
            order: WriteOrder::default(),
            open: Arc::new(Mutex::new(Some(watch::Sender::new(())))),
        }
    }

    /// Compares the data of each successful `get`, and the names of each `children`, with all copies.
    ///
    /// Nodes that the [options](crate::mirror::MirrorOptions) of a copy leave out are ignored.
    ///
    /// If a copy differs, its mirror is asked to copy the node again. The read fails with `Diverged` if the difference
    /// remains, unless the node has changed meanwhile. It also fails if a copy cannot be read. A call that reads before
    /// it writes, such as `retry_change` or `remove_all`, can fail at that read.
    ///
    /// Other reads, including `read_many`, are not compared.
    #[must_use]
    pub fn with_compared_reads(mut self) -> Self {
        self.compares_reads = true;
        self
    }

    /// Writes `ops` only while `grant` is held, as [`Grant::multi`] does, and then waits until each copy has them.
    ///
    /// Take the lock or run the election on the source's own connection, which you have given to this `GlobalConn`, and
    /// in the source's cell. The servers decide the write before any copy is asked, so a loss of the grant during the
    /// wait does not fail the call.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::mirror::{Mirror, MirrorOptions};
    /// use zkcells::recipes::Lock;
    /// use zkcells::{ConnExt, GlobalConn, MemoryConn, MemoryEnsemble, Multi, Version};
    /// let source = MemoryEnsemble::from_json(r#"{"/shards/0": "db1"}"#)?.connect();
    /// let site = MemoryConn::new();
    /// let options = MirrorOptions::default().with_credentials_optional();
    /// let mirror = Mirror::start_with(source.clone(), "/shards", site.clone(), "/shards", options)?;
    /// mirror.ready().await?;
    ///
    /// let conn = GlobalConn::new(source.clone(), "/shards", [(site.clone(), "/shards")])?;
    /// let guard = Lock::new(source, "/shards/0/lock").acquire().await?;
    /// conn.multi_with(&guard, Multi::new().set("/shards/0", "db2", Version::Any)).await?;
    /// assert_eq!(site.get("/shards/0").await?.data, "db2");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - The errors of [`Grant::multi`], such as `Revoked` or `SessionExpired` if the grant is lost.
    /// - `NotReplicated` if the source has the write, but a copy has not confirmed it. Do not repeat the write.
    /// - `CrossCell` if the grant is in another cell, and `BadArguments` if it comes from another connection, or from a
    ///   mount of this one. Nothing is written then.
    ///
    /// # Cancel safety
    ///
    /// If the call is dropped after its first poll, the write may or may not be applied. The mirrors copy it if it is.
    pub fn multi_with<'a>(
        &'a self,
        grant: &'a Grant,
        ops: impl Into<Multi>,
    ) -> Call<'a, Vec<MultiReply>> {
        let ops = ops.into();
        Call::new(move |deadline| fenced::multi(Arc::new(self.clone()), grant, ops, deadline))
    }

    /// Sends `request` to the source, and consults the copies if it concerns them.
    fn send(&self, request: Request) -> Pending<Reply> {
        let Some(in_flight) = self.open.lock().as_ref().map(watch::Sender::subscribe) else {
            return Pending::ready(Err(request.error(ErrorKind::Closed)));
        };
        let is_compared = self.compares_reads && matches!(request.op, Op::Get(_) | Op::Children(_));
        let is_in_subtree = request.paths().iter().any(|path| path.is_in(&self.top));
        if !is_in_subtree || !(is_compared || request.op.is_write()) {
            return self.source.call(request);
        }
        let copies = match self.copies.current() {
            Ok(copies) => copies,
            Err(err) => {
                return Pending::ready(Err(err.with_op(request.op.name()).at(&request.path)));
            }
        };
        let reply = self.source.call(request.clone());
        let no_thread =
            if is_compared { ErrorKind::ConnectionLoss } else { ErrorKind::OutcomeUnknown };
        let no_thread = request.error(no_thread);
        let (mut responder, pending) = Pending::channel(|| no_thread);
        // In the background, pipelined writes share a request to each mirror, however their caller awaits them.
        // Without a thread, the dropped responder gives the error.
        let _ = BACKGROUND.spawn(async move {
            tokio::select! {
                biased;
                () = responder.withdrawn() => {}
                reply = request.origin.scope(consult(&copies, &request, reply)) => responder.send(reply),
            }
            drop(in_flight);
        });
        pending
    }
}

/// Returns the source's `reply` to `request`, once all `copies` have the write or agree with the read.
async fn consult(copies: &[TreeCopy], request: &Request, reply: Pending<Reply>) -> Result<Reply> {
    let reply = reply.await?;
    if !request.op.is_write() {
        let seen = compare::Seen::of(&reply).ok_or_else(|| request.error(ErrorKind::Unexpected))?;
        let results = join_all(copies.iter().map(|copy| seen.compare(copy, request))).await;
        return results.into_iter().collect::<Result<()>>().map(|()| reply);
    }
    let paths = written_paths(request, &reply);
    let results =
        join_all(copies.iter().map(|copy| copy.confirm(&paths, request.deadline()))).await;
    let problems: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    if problems.is_empty() {
        return Ok(reply);
    }
    // The path of a created node includes its sequence number, which the caller could not learn otherwise.
    let path = paths.first().unwrap_or(&request.path);
    Err(request.error(ErrorKind::NotReplicated).at(path).with_detail(problems.join("; ")))
}

/// Returns the paths that `request` has written, unless its `reply` shows that they are ephemeral.
fn written_paths(request: &Request, reply: &Reply) -> Vec<ZkPath> {
    let of_step = |(op, reply): (&MultiOp, &MultiReply)| match (op, reply) {
        (MultiOp::Check { .. }, _) => None,
        _ if op.creates_ephemeral() => None,
        (_, MultiReply::Set(stat)) if stat.is_ephemeral() => None,
        (_, MultiReply::Created { path, .. }) => Some(path.clone()),
        _ => Some(op.path().clone()),
    };
    match (&request.op, reply) {
        (_, Reply::Unclaimed(unclaimed)) => written_paths(request, unclaimed.reply()),
        (Op::Multi(ops), Reply::Multi(replies)) => {
            ops.iter().zip(replies).filter_map(of_step).collect()
        }
        (_, Reply::Created(_, stat) | Reply::Stat(stat)) if stat.is_ephemeral() => Vec::new(),
        (_, Reply::Created(path, _)) => vec![path.clone()],
        _ => vec![request.path.clone()],
    }
}

impl Conn for GlobalConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        // Writes to other cells have their own order.
        if Cells::cell_of(&request.path).ok() != Cells::cell_of(&self.top).ok() {
            return self.send(request);
        }
        self.order.call(request, |request| self.send(request))
    }

    fn close(&self) -> Pending<()> {
        let open = self.open.lock().take();
        let mut conns = vec![self.source.clone()];
        if let Copies::Listed(copies) = &self.copies {
            conns.extend(copies.iter().map(|copy| copy.conn.clone()));
        }
        let (responder, pending) = Pending::channel(|| Error::new("close", "", ErrorKind::Closed));
        // Without a thread, the dropped responder gives the error.
        let _ = BACKGROUND.spawn(async move {
            if let Some(open) = open {
                open.closed().await;
            }
            responder.send(join_all(conns.iter().map(Conn::close)).await.into_iter().collect());
        });
        pending
    }
}

impl fmt::Display for GlobalConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "global({}", self.source)?;
        match &self.copies {
            Copies::Listed(copies) => {
                for copy in copies.iter() {
                    write!(f, ", {}", copy.conn)?;
                }
            }
            Copies::Matching(copies) => write!(f, ", {}", copies.pattern)?,
        }
        f.write_str(")")
    }
}
