//! `ZkConn`: the connection to a real ZooKeeper ensemble.
//!
//! A `ZkConn` puts calls into a `CallQueue`, and a background task, the `Driver`, sends them.
//!
//! | folder | job |
//! |---|---|
//! | `driver` | the event loop that owns the session: deadlines, reconnects, watches and leases |
//! | `dial` | resolves and probes the hosts, and opens or resumes the session on a working server |
//! | `client` | the only code that uses `zookeeper-client`, called "the client crate" here; lists the workarounds |

mod batcher;
mod client;
pub(crate) mod dial;
mod driver;
mod keeper;
mod queue;
mod read_limits;
mod read_many;
mod report;
pub(crate) mod server_session;
mod shared_reads;
pub(crate) mod shared_session;
#[cfg(test)]
mod tests;
mod watches;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::engine::directories::DirectoryRemover;
use super::engine::meters::Meters;
use crate::cells::check_timeout;
use crate::conn::mounted::Chroot;
use crate::conn::options::SessionOptions;
use crate::conn::spans::in_call_span;
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{
    Acl, Batching, CellState, Error, ErrorKind, Hosts, Op, Reply, Request, Result, WriteOrder,
    largest_request, paused_clock,
};
use crate::runtime::background::check_not_forked;
use crate::runtime::sessions;
use dial::resolve::Lookup;
use driver::Driver;
use queue::CallQueue;
use read_limits::ReadLimits;
use report::SessionReporter;
use shared_session::CellMembership;

/// A connection to one ensemble.
///
/// It dials on first use, and again when a session has ended. Sessions run on a background thread
/// of this process, so callers may use any runtime. Dropping the last clone closes the session in the
/// background; [`close`](Conn::close) waits for that.
///
/// The child of a `fork` lacks that thread. If the parent has used zkcells before, the child's calls fail with `Closed`.
///
/// [`promises`](crate::promises) says what each fault does to reads, writes, watches and leases. The sections below
/// add the details, and [`limits`](crate::limits) has the rare cases, including ClickHouse Keeper.
///
/// Below a missing chroot, calls fail with `NoCellRoot`. Other ZooKeeper clients just report that the nodes are
/// missing, which makes a barrier look open.
///
/// On Windows, its sockets lack `TCP_NODELAY`, so two concurrent requests may take two round trips.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{Conn, ConnExt, ZkConn, SessionOptions};
/// let conn = ZkConn::connect("zk1:2181,zk2:2181/app", SessionOptions::default()).await?;
/// println!("{:?}", conn.get("/motd").await?.data);
/// conn.close().await?;
/// # Ok(()) }
/// ```
///
/// # Merged and bulk reads
///
/// Concurrent calls of `get` and `children` without a watch are merged into multi-reads while nodes are small. Each call
/// keeps its position, its error and its deadline. Multi-reads bypass the server's response cache, so they need more of
/// its heap. With `"merge_reads": false`, only mirrors, backups, queue workers and short `read_many` calls still send
/// them. If a server limits their size, the connection splits its reads to fit.
///
/// [Bulk reads](crate::promises#load-on-servers) aim to keep at most `max_read_bytes` of replies in flight. The default
/// is 32 MiB, or 8 nodes of the size `max_request` if that is more. Scans use at most half of it, and at least one node
/// is always read. The target can be exceeded by:
///
/// - large nodes that the sample of node sizes has missed;
/// - nodes that grow after their sizes were read;
/// - lists of children with very long names, because a stat shows only their number;
/// - ACLs, which are assumed to be small, however many entries they have;
/// - lone reads, such as the first list of a wildcard, and the lists that restore child watches after a reconnect;
/// - the read port of a gateway, which has its own limits;
/// - a mirror's read of the nodes that have just changed, which is one request of about 8 MiB at most.
///
/// The timeout of a scan starts again whenever replies arrive. If you implement a `Conn` that does not forward requests
/// unchanged to a `ZkConn`, it must be able to serve a whole level of a tree, up to 32,768 nodes, in one `read_many`.
///
/// # Choice of a server
///
/// A session chooses at random among the servers that reply fastest, so a site's members must be able to serve all of
/// its clients. A session that has failed over to a distant server stays there until its connection breaks.
///
/// Failed dials are retried within a second while the session has a lock, or one of your calls is waiting. An idle session
/// backs off to 4 s at most, so it outlasts an outage of half its timeout, and views recover a few seconds after their cell.
///
/// # Silent servers
///
/// If a server stops replying while a request is pending, the session moves to another server in a few seconds. Writes
/// that were in flight can then fail with `OutcomeUnknown`, even if the server was only slow.
///
/// - Behind a load balancer, the client cannot choose a member, so a frozen member can make calls time out. List every
///   member in `addrs` instead.
/// - While a large request may still be in transit, or no server responds, the connection is kept for two fifths of the
///   session timeout.
/// - A client that sends no requests and has no lease also needs that long to notice a frozen server. Its watch events
///   are late until then.
///
/// A silent address does not delay connections to the others. If it is the only address, a lease with a short session
/// timeout can be lost, because each attempt to connect can wait for up to 16 s.
///
/// # Lost replies
///
/// When the reply to a write is lost, the connection reconnects and reads the affected nodes to [find out whether the
/// write was applied](crate::promises#unknown-outcomes). Other calls wait for that check, which takes one or two round
/// trips for each 32 operations of a `multi`. Writes that are lost together are checked together.
///
/// The table shows what the check can conclude. It uses two terms:
///
/// - A node is *unchanged* if it is no newer than something that the client had read from the same cell since its last
///   reconnect.
/// - A node is *old* if it had already been created at the time of that read.
///
/// | write | known to be applied | known not to be applied |
/// |---|---|---|
/// | create with `CreateOptions::with_id` | a node that is not old has the id in its name, or in readable and unchanged data | as without an id. Only the ephemeral node of a recipe is created again if it is missing; an error is then `OutcomeUnknown` |
/// | other create | only with `Request::delete_if_abandoned`: a non-sequential ephemeral node of this session has the same data | the parent's children are unchanged, or an old node has the name |
/// | set | never | the node is unchanged; or it is old, and has the expected version, or the next version with other data |
/// | delete | never | the old node is still there, or the parent's children are unchanged |
/// | `set_acl` | never | the old node still has the expected ACL version |
/// | multi | one of its creates is known to be applied, and the results of the other operations can still be read | one of its operations is known not to be applied |
///
/// To find a sequential node whose id is in its data, the connection searches the siblings, newest first and 32 at a
/// time:
///
/// - It gives up with `OutcomeUnknown` at a batch whose readable siblings are all old, so it can miss a node whose
///   sequence number has overflowed.
/// - It reads all siblings if it is looking for a recipe's ephemeral node, or if no sibling is both readable and old.
///   No sibling is old if, for example, the client had read nothing since its last reconnect, or its local session has
///   ended.
/// - It holds all sibling names in memory. With thousands of siblings, it can delay the session's other calls until the
///   write's deadline.
///
/// If the servers have local sessions, a frozen follower can still apply a write after the check has found it
/// unapplied. So an unapplied write is resent only in these cases:
///
/// - It sets data or an ACL at an exact version.
/// - It creates an ephemeral node, or needs one of its session, as `Grant::multi` does.
/// - The server is standalone, or the cell has `"local_sessions": false`.
/// - The session has never had an ephemeral node or a lock, and `srvr` shows that its server is a member of an
///   ensemble.
///
/// A reply that cannot be decoded fails its call, but the connection stays open. A read then fails with `Unexpected`,
/// and a write with `OutcomeUnknown`.
///
/// # Slow networks and heavy load
///
/// - At worst, with nodes of 1 MiB, a server must hold 2 GiB of replies to one session's single calls.
/// - Bulk reads share one queue, so they wait for earlier scans. Listings and a `read_many` of up to 32 nodes do not.
/// - On a slow network, these transfers can delay other calls and cost a lock:
///   - many large single reads or writes, or 1,000 requests to a very slow server;
///   - a scan whose sample has missed large nodes, if the session timeout is short;
///   - up to 32 very long lists of children, or large nodes of a recipe's listing, a name lookup or a mirror.
#[doc(alias = "DialZk")]
#[derive(Clone)]
pub struct ZkConn {
    /// The current servers, without the chroot.
    hosts: Arc<Mutex<Arc<Hosts>>>,
    chroot: Option<Arc<Chroot>>,
    /// The largest request in bytes.
    max_request: usize,
    /// The default ACL of created nodes.
    acl: Arc<[Acl]>,
    queue: CallQueue,
    reads: Arc<ReadLimits>,
    /// Each cell of a shared session has its own order, and its own remover.
    order: WriteOrder,
    directories: Arc<DirectoryRemover>,
    state: Arc<Mutex<CellState>>,
    /// This cell's membership in a shared session; `None` if the connection has its own session.
    member: Option<Arc<CellMembership>>,
}

impl ZkConn {
    /// Creates a connection that dials on first use.
    ///
    /// # Errors
    ///
    /// `Config` if `hosts` is not a connect string or the session timeout is not valid, `NotSent` if
    /// this process cannot start a thread.
    pub fn new(hosts: &str, options: SessionOptions) -> Result<Self> {
        Self::from_hosts(hosts.parse()?, options)
    }

    /// Like [`new`](Self::new), with a parsed connect string.
    ///
    /// # Errors
    ///
    /// `Config` if the session timeout is not valid, `NotSent` if this process cannot start a
    /// thread.
    pub fn from_hosts(hosts: Hosts, options: SessionOptions) -> Result<Self> {
        Self::with_lookup(hosts, options, dial::resolve::system())
    }

    fn with_lookup(hosts: Hosts, options: SessionOptions, lookup: Lookup) -> Result<Self> {
        let shown = hosts.to_string();
        let error = |kind| Error::new("dial", shown.as_str(), kind);
        check_timeout(options.timeout())
            .map_err(|why| error(ErrorKind::Config).with_detail(why))?;
        if options.tls.is_some() && !cfg!(any(feature = "tls", feature = "tls-aws-lc-rs")) {
            let why =
                "this build has no TLS; enable the feature `tls` or `tls-aws-lc-rs` of zkcells";
            return Err(error(ErrorKind::Config).with_detail(why));
        }
        check_not_forked().map_err(|why| error(ErrorKind::Closed).with_detail(why))?;
        paused_clock::never_follow();
        let max_request = largest_request(options.max_request);
        let acl = options.default_acl().into();
        let chroot = Chroot::of(&hosts);
        let hosts = Arc::new(hosts.without_chroot());
        let cell = options.label.clone().unwrap_or_else(|| shown.clone());
        let meters = Arc::new(Meters::new(&cell));
        let (queue, commands) = CallQueue::new(meters.clone());
        let reads = ReadLimits::new(&options);
        let report = SessionReporter::new(cell, meters);
        let state = report.state();
        let driver = Driver::new(hosts.clone(), lookup, options, reads.clone(), report);
        sessions::spawn(driver.run(commands))
            .map_err(|why| error(ErrorKind::NotSent).with_detail(why))?
            .detach();
        let hosts = Arc::new(Mutex::new(hosts));
        let order = WriteOrder::default();
        let directories = DirectoryRemover::new(queue.weak_call());
        Ok(ZkConn {
            hosts,
            chroot,
            max_request,
            acl,
            queue,
            reads,
            order,
            directories,
            state,
            member: None,
        })
    }

    /// A connection for one of the cells that share this session.
    fn for_member(
        &self,
        member: CellMembership,
        hosts: &Hosts,
        options: &SessionOptions,
    ) -> ZkConn {
        let queue = self.queue.with_meters(Arc::new(Meters::new(member.cell())));
        ZkConn {
            hosts: self.hosts.clone(),
            chroot: Chroot::of(hosts),
            max_request: largest_request(options.max_request),
            acl: options.default_acl().into(),
            directories: DirectoryRemover::new(queue.weak_call()),
            queue,
            reads: self.reads.clone(),
            order: WriteOrder::default(),
            state: self.state.clone(),
            member: Some(Arc::new(member)),
        }
    }

    /// Connects and opens a session.
    ///
    /// Unreachable or unresolvable hosts do not matter if another host responds.
    ///
    /// # Errors
    ///
    /// `Config` if `hosts` is not a connect string, `NotSent` if no server accepts the connection
    /// within 10 s, `AuthFailed` if a server rejects the credentials.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the dial, and closes the session if it was opened.
    #[doc(alias = "DialZkTimeout")]
    pub async fn connect(hosts: &str, options: SessionOptions) -> Result<Self> {
        let conn = Self::new(hosts, options)?;
        conn.session("/").await.map_err(|err| err.with_op("connect").at(hosts))?;
        Ok(conn)
    }

    /// Moves the connection to other servers of the same ensemble. Returns `false` if the chroot
    /// differs.
    ///
    /// Pending calls get their replies, and the session keeps its ephemeral nodes, leases and watches. Recursive
    /// watches report a `Gap`. If the servers turn out to be another ensemble, the session ends and a new session is
    /// opened.
    pub fn move_to(&self, hosts: Hosts) -> bool {
        if hosts != self.address() {
            if hosts.chroot() != self.address().chroot() {
                return false;
            }
            let mut current = self.servers();
            *current = Arc::new(hosts.without_chroot());
            self.queue.move_to(current.clone());
        }
        true
    }

    /// The current servers, with the chroot.
    fn address(&self) -> Hosts {
        match &self.chroot {
            None => Hosts::clone(&self.servers()),
            Some(chroot) => self.servers().with_chroot(chroot.rebase().to()),
        }
    }

    fn servers(&self) -> MutexGuard<'_, Arc<Hosts>> {
        self.hosts.lock()
    }

    fn enqueue(&self, mut request: Request) -> Pending<Reply> {
        request.fill_acl(&self.acl);
        if let Err(err) = request.check(self.max_request) {
            return Pending::ready(Err(err));
        }
        self.directories.call(request, |mut request| match &mut request.op {
            Op::ReadMany(reads) if request.bulk.batching != Batching::Atomic => {
                let reads = std::mem::take(reads);
                read_many::read_many(self.queue.clone(), self.reads.clone(), reads, request)
            }
            _ => self.order.call(request, |request| self.queue.push(request)),
        })
    }

    pub(crate) fn state(&self) -> CellState {
        if check_not_forked().is_err() || self.queue.is_closed() {
            CellState::Closed
        } else {
            *self.state.lock()
        }
    }

    fn send(&self, mut request: Request) -> Pending<Reply> {
        if let Err(why) = check_not_forked() {
            return Pending::ready(Err(request.error(ErrorKind::Closed).with_detail(why)));
        }
        let deadline = paused_clock::to_real_time(request.deadline());
        request = request.with_deadline(deadline);
        if let Some(Err(err)) = self.member.as_ref().map(|member| member.check(&request)) {
            return Pending::ready(Err(err));
        }
        let shows_session = matches!(request.op, Op::Session | Op::Lease { .. });
        let result = match &self.chroot {
            None => self.enqueue(request),
            Some(chroot) => chroot.call(request, self, ZkConn::enqueue),
        };
        match &self.member {
            Some(member) if shows_session => member.bind_to_cell(result),
            _ => result,
        }
    }

    /// Ends the session, or this cell's part of it. The caller of `close` has already `waited` that long.
    fn close_session(&self, waited: Duration) -> Pending<()> {
        match &self.member {
            // The session belongs to the parent process.
            _ if check_not_forked().is_err() => Pending::ready(Ok(())),
            None => self.queue.close(waited),
            Some(member) => member.close(waited),
        }
    }
}

impl Conn for ZkConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        in_call_span(self.queue.cell(), request, |request| self.send(request))
    }

    fn close(&self) -> Pending<()> {
        if self.state() != CellState::Connected {
            return self.close_session(Duration::ZERO);
        }
        let conn = self.clone();
        self.directories.close(move |waited| conn.close_session(waited))
    }
}

impl fmt::Display for ZkConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "zk({})", self.address())
    }
}

impl fmt::Debug for ZkConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZkConn").field("hosts", &self.address()).finish_non_exhaustive()
    }
}
