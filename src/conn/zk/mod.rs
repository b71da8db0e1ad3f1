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
mod shared_reads;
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
/// [`promises`](crate::promises) says what each fault does to reads, writes, watches and leases. Its
/// [last part](crate::promises#details-of-zkconn) covers the choice of a server, lost replies and ClickHouse Keeper.
///
/// Below a missing chroot, calls fail with `NoCellRoot`. Other ZooKeeper clients report missing nodes there, so that a
/// barrier looks open.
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
