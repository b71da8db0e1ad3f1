//! `ZkConn`: the connection to a real ZooKeeper ensemble.
//!
//! A `ZkConn` puts calls into a `CallQueue`, and a background task, the `Driver`, sends them.
//!
//! | folder | job |
//! |---|---|
//! | `driver` | the event loop that owns the session: deadlines, reconnects, watches and leases |
//! | `dial` | resolves and probes the hosts, and opens or resumes the session on a working server |
//! | `client` | the only code that uses `zookeeper-client`, called "the client crate" here; lists the workarounds |

mod client;
pub(crate) mod dial;
mod driver;
mod keeper;
mod queue;
mod read_limits;
mod read_many;
mod report;
pub(crate) mod server_session;
pub(crate) mod shared_session;
#[cfg(test)]
mod tests;
mod watches;

use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::engine::meters::Meters;
use crate::cells::check_timeout;
use crate::conn::mounted::Chroot;
use crate::conn::options::SessionOptions;
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{
    Acl, Error, ErrorKind, Hosts, Op, Reply, Request, Result, WriteOrder, largest_request,
    paused_clock,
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
/// [`promises`](crate::promises) says what each fault does to reads, writes, watches and leases.
///
/// As in other ZooKeeper clients, all nodes below a missing chroot are just missing, so a barrier is open and a group is
/// empty. Views fail. To make all such calls fail, use a cell or a [`MountedConn`](crate::MountedConn) instead.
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
/// # ClickHouse Keeper
///
/// zkcells has never run against Keeper, so this section is based on Keeper's source code. Keeper is recognized by a
/// small session id and the node `/keeper/api_version`; without that node, it is treated as ZooKeeper. Operations that
/// it lacks fail with `Unsupported`.
///
/// | without the feature flag | effect |
/// |---|---|
/// | `create_with_stats` | no node can be created, so no lock works; reads, `set` and `delete` still work |
/// | `persistent_watches` | views fail, `CachedConn` sends all reads to the servers, and a dropped watch stays on the server until it fires |
/// | `create_ttl` | TTL nodes cannot be created |
///
/// These limits apply to every Keeper:
///
/// - Nodes are read one by one, because Keeper's multi-read has another format. Mirrors, and consistent backups of a
///   changing tree, need multi-reads.
/// - Containers are not created, so the parent nodes of recipes are persistent, and are not cleaned up.
/// - `ephemerals` fails. If cells share a session, the ephemeral nodes of a closed cell stay until the session ends.
/// - Sequence counters are unknown, so backups store upper bounds. Shard locks refuse Keeper.
/// - Copies, comparisons and backups of a whole ensemble omit `/keeper`. A `/keeper` on the ZooKeeper side is reported
///   as skipped if it cannot be compared or copied.
///
/// # Choice of a server
///
/// A dial probes all servers, and chooses at random among those that serve and reply about as fast as the fastest. A
/// session that has failed over to a distant server stays there until its connection breaks.
///
/// Failed dials are repeated within 0.5 s. Once the servers have reported for 5 s that they have no quorum, the pauses
/// grow to an eighth of the session timeout, or 4 s at most. They stay short while the session has a lease.
///
/// # Silent servers
///
/// A connection is *silent* while a request is pending and no bytes arrive.
///
/// - After a twentieth of the session timeout, or 1.5 s at most, the servers are probed. The session moves if its
///   server ignores the probe and another one serves. Behind a load balancer, a new connection is tried after about a
///   second.
/// - If its server replies to the probe, the connection is replaced when a renewal has used a sixth of the session
///   timeout, or a call half of its time. Some writes then fail with `OutcomeUnknown`, although the server was only
///   slow. So no deadline causes this within 2 s, or within 8 s if the next reply needs a commit.
/// - A call above 4 KiB may still be in transit, so its connection is kept for two fifths of the session timeout. The
///   same applies while no server responds.
/// - A client that sends no requests and has no lease notices a frozen server after two fifths of the session timeout.
///   Its watch events are late until then.
///
/// A dial has one pending handshake per address, so a silent address does not delay the others. If it is the only one,
/// its connection is replaced after 4 s, then after 8 s, and then every 16 s. The first attempt to resume a session
/// gets at most a third of the session timeout. Even so, a silent connection to the only address can cost a short
/// lease. Without TLS, an address that has never responded also gets one connection of 2 s, which checks whether it
/// speaks HTTP or TLS.
///
/// # Lost replies
///
/// After a lost reply, the connection reads the nodes of the write. Other calls wait for this check, which takes about
/// one round trip for each 32 operations of a `multi`. A node is *unchanged* if it is no newer than something that the
/// client had read from the same cell since its last reconnect. It is *old* if it was created by then.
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
/// A write whose future was dropped is never resent. An [idempotent](crate::ScopedConn::with_idempotence) write is
/// resent even if the check is inconclusive.
///
/// A reply that cannot be decoded fails its call, and the connection stays. A read then fails with `Unexpected`, and a
/// write with `OutcomeUnknown`.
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
    /// Each cell of a shared session has its own order.
    order: WriteOrder,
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
        if options.tls.is_some() && !cfg!(feature = "tls") {
            let why = "this build has no TLS; enable the feature `tls` of zkcells";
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
        let driver = Driver::new(hosts.clone(), lookup, options, reads.clone(), report);
        sessions::spawn(driver.run(commands))
            .map_err(|why| error(ErrorKind::NotSent).with_detail(why))?
            .detach();
        let hosts = Arc::new(Mutex::new(hosts));
        let order = WriteOrder::default();
        Ok(ZkConn { hosts, chroot, max_request, acl, queue, reads, order, member: None })
    }

    /// A connection for one of the cells that share this session.
    fn for_member(
        &self,
        member: CellMembership,
        hosts: &Hosts,
        options: &SessionOptions,
    ) -> ZkConn {
        ZkConn {
            hosts: self.hosts.clone(),
            chroot: Chroot::of(hosts),
            max_request: largest_request(options.max_request),
            acl: options.default_acl().into(),
            queue: self.queue.with_meters(Arc::new(Meters::new(member.cell()))),
            reads: self.reads.clone(),
            order: WriteOrder::default(),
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
        match &mut request.op {
            Op::ReadMany(reads) if !request.is_atomic => {
                let reads = std::mem::take(reads);
                read_many::read_many(self.queue.clone(), self.reads.clone(), reads, request)
            }
            _ => self.order.call(request, |request| self.queue.push(request)),
        }
    }
}

impl Conn for ZkConn {
    fn call(&self, mut request: Request) -> Pending<Reply> {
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

    fn close(&self) -> Pending<()> {
        match &self.member {
            // The session belongs to the parent process.
            _ if check_not_forked().is_err() => Pending::ready(Ok(())),
            None => self.queue.close(),
            Some(member) => member.close(),
        }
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
