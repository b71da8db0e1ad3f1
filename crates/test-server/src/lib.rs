//! An in-memory ZooKeeper server for tests. It speaks ZooKeeper's own protocol, so any client can use it.
//!
//! Add this crate and the same version of `zkcells` to your `[dev-dependencies]`. The server runs on Tokio. Give each
//! test its own [`Server`] on a free port:
//!
//! ```
//! use zkcells::{ConnExt, Mode, SessionOptions, ZkConn};
//! use zkcells_test_server::Server;
//!
//! # /*
//! #[tokio::test]
//! # */ #[tokio::main(flavor = "current_thread")]
//! async fn a_registration_ends_with_its_session() -> zkcells::Result<()> {
//!     let server = Server::memory().with_tree(r#"{"/workers": ""}"#)?.bind("127.0.0.1:0").await?;
//!     let conn = ZkConn::connect(&server.connect_string(), SessionOptions::default()).await?;
//!     conn.create("/workers/a", "", Mode::Ephemeral).await?;
//!
//!     server.expire(conn.session("/").await?.id());
//!     assert!(server.ensemble().connect().exists("/workers/a").await?.is_none());
//!     Ok(())
//! }
//! # fn main() -> zkcells::Result<()> { a_registration_ends_with_its_session() }
//! ```
//!
//! [`ServerBuilder::with_tls`] needs the feature `tls` or `tls-aws-lc-rs`. `zk test-server` runs this server for other languages.
//!
//! The API of this crate may change in any release.

mod allowed_hosts;
mod connection;
mod control;
mod ensemble;
mod four_letter_words;
#[doc(hidden)]
pub mod internal;
mod limits;
mod listener;
mod served;
mod socket;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::ToSocketAddrs;
use tokio::sync::watch;
use tokio::task::AbortHandle;
#[doc(inline)]
pub use zkcells::internal::LocalSessions;
use zkcells::tree::Entry;
use zkcells::{Error, ErrorKind, MemoryEnsemble, Secret, Tls};
pub use zkcells_wire::OpCode;
pub use zkcells_wire::server::status::MemberMode;

use self::allowed_hosts::AllowedHosts;
use self::connection::ServerState;
pub use self::ensemble::Member;
use self::ensemble::ServedEnsemble;
use self::four_letter_words::ServerConfig;
pub use self::limits::Limits;
use self::listener::tls::ListenerTls;
use self::served::{InitialTree, RequestFault, Served, ServedSettings};
use self::socket::listen_error;

/// The maximum number of members. A member's id is the first byte of its session ids.
const MAX_MEMBERS: usize = 99;

/// A running in-memory ZooKeeper server, or an ensemble of several members. Dropping it closes all connections.
///
/// Members share one tree, so a follower never lags, and an election takes no time.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells_test_server::{MemberMode, Server};
/// use zkcells::{ConnExt, Mode, SessionOptions, ZkConn};
/// let server = Server::memory().with_members(3).bind("127.0.0.1:0").await?;
/// let conn = ZkConn::connect(&server.connect_string(), SessionOptions::default()).await?;
/// conn.create("/mine", "", Mode::Ephemeral).await?;
///
/// server.stop_member(3).await?;
/// assert_eq!(server.members()[1].mode, MemberMode::Leader);
/// assert!(conn.exists("/mine").await?.is_some());
/// # Ok(()) }
/// ```
///
/// # Differences from ZooKeeper
///
/// - `reconfig` is not supported, and a client certificate gives no `x509` identity.
/// - By default, the tick time is 2 s instead of 3 s, and `maxClientCnxns` is unlimited instead of 60.
/// - Four-letter words need no `4lw.commands.whitelist`, and there is no admin server.
/// - TTL nodes from [`with_nodes`](ServerBuilder::with_nodes) keep their TTL even without
///   [`with_ttl_nodes`](ServerBuilder::with_ttl_nodes), whereas ZooKeeper would delete them.
/// - No write is applied after its session has expired, even with local sessions.
/// - An expiring session always gets the events for the deletion of its own ephemeral nodes. ZooKeeper usually closes
///   the connection first, so a client must not rely on them.
/// - Advancing the clock expires only disconnected sessions.
/// - Four-letter words report latencies and directory sizes as 0, and count only connections with a session. `dump`
///   prints RFC 3339 dates.
/// - A read-only member replies in order, whereas ZooKeeper sends its rejections of writes ahead of earlier replies.
/// - A `world`, `digest` or `ip` ACL entry with a null id gets `InvalidACL`, not ZooKeeper 3.8.0's `MarshallingError`.
/// - A client that has seen a later zxid than the server's is accepted, not refused.
/// - A wrong session password does not close the owner's connection.
/// - On an aged server, only creates within a multi get negative sequence numbers. In ZooKeeper, pipelined creates do
///   too.
/// - A multi can exceed a quota, as in ZooKeeper, but pipelined writes cannot here. Soft limits log no warning.
#[must_use = "dropping it stops the server"]
pub struct Server {
    address: SocketAddr,
    ensemble: Arc<ServedEnsemble>,
    /// Dropping it closes the ports.
    _alive: watch::Sender<()>,
    allowed_hosts: AllowedHosts,
    tasks: Vec<AbortHandle>,
}

/// The options of a [`Server`].
#[derive(Debug)]
#[must_use = "call `bind` to start the server"]
pub struct ServerBuilder {
    ensemble: MemoryEnsemble,
    tree: InitialTree,
    settings: ServedSettings,
    allowed_hosts: Vec<String>,
    limits: Limits,
    members: usize,
    /// The ports of the members after the first.
    ports: Vec<u16>,
    tls: Option<(Tls, Vec<u16>)>,
    max_per_address: usize,
}

impl Server {
    /// Returns the options for a server with an empty tree.
    pub fn memory() -> ServerBuilder {
        Self::builder(MemoryEnsemble::new().with_version([3, 9, 5]))
    }

    /// Returns the options for a server with the nodes of `ensemble`, which this process can use at the same time.
    ///
    /// `with_tree`, `with_nodes` and [`reset`](Self::reset) delete these nodes.
    pub fn builder(ensemble: MemoryEnsemble) -> ServerBuilder {
        let settings = ServedSettings::default();
        let limits = Limits::default();
        let tree = InitialTree::Json("{}".into());
        ServerBuilder {
            ensemble,
            tree,
            settings,
            allowed_hosts: Vec::new(),
            limits,
            members: 1,
            ports: Vec::new(),
            tls: None,
            max_per_address: 0,
        }
    }

    /// Returns the address at which the first member listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the addresses of all members, separated by commas.
    pub fn connect_string(&self) -> String {
        self.members().iter().map(|member| member.address.to_string()).collect::<Vec<_>>().join(",")
    }

    /// Returns the members, with their ports, modes and sessions.
    pub fn members(&self) -> Vec<Member> {
        self.ensemble.status()
    }

    /// Returns the [`MemoryEnsemble`] that holds the nodes. Its `connect` opens a session without the network.
    pub fn ensemble(&self) -> &MemoryEnsemble {
        &self.ensemble.served.ensemble
    }

    /// Replaces all nodes with the tree of `with_tree` or `with_nodes`; by default an empty tree.
    ///
    /// Sessions stay open, and their watches fire.
    /// It also undoes [`advance`](Self::advance), unless a `MemoryConn` has a session.
    pub fn reset(&self) {
        // Cannot fail: the same tree was loaded before.
        let _ = self.ensemble.reset();
    }

    /// Expires a session, as if it had timed out. Returns whether the session existed.
    pub fn expire(&self, session: i64) -> bool {
        self.ensemble.served.end_served_session(session)
    }

    /// Closes all connections, and returns their number. Clients can reconnect at once.
    pub fn cut(&self) -> usize {
        self.ensemble.served.close_served_connections(None)
    }

    /// Delays each reply and event, including those that are already queued. Requests are still executed at once.
    pub fn delay(&self, delay: Duration) {
        self.ensemble.delay(delay);
    }

    /// Stops all members: their connections close, and their ports refuse new ones.
    ///
    /// The tree and the sessions survive. As in ZooKeeper, no session expires without a quorum, and each gets its
    /// whole timeout when the quorum is restored.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some ports may stay open until the next stop.
    pub async fn stop(&self) {
        self.ensemble.stop(0..self.ensemble.members.len()).await;
    }

    /// Starts all stopped members, on their old ports.
    ///
    /// # Errors
    ///
    /// `AddressInUse` if another process has taken a port. Then no member has started.
    pub async fn start(&self) -> Result<(), Error> {
        self.ensemble.start_again(self.ensemble.select(None)?).await
    }

    /// [Stops](Self::stop) and starts all members.
    ///
    /// # Errors
    ///
    /// As for [`start`](Self::start).
    pub async fn restart(&self) -> Result<(), Error> {
        self.stop().await;
        self.start().await
    }

    /// [Stops](Self::stop) the member `id`. If it was the leader, or no majority is left, all connections close.
    ///
    /// # Errors
    ///
    /// `BadArguments` if there is no such member. They are numbered from 1.
    pub async fn stop_member(&self, id: usize) -> Result<(), Error> {
        self.ensemble.stop(self.ensemble.select(Some(id))?).await;
        Ok(())
    }

    /// Starts the member `id`, if it is stopped.
    ///
    /// # Errors
    ///
    /// `BadArguments` if there is no such member, or `AddressInUse` if another process has taken its port.
    pub async fn start_member(&self, id: usize) -> Result<(), Error> {
        self.ensemble.start_again(self.ensemble.select(Some(id))?).await
    }

    /// Partitions all members from each other. Their ports stay open, but serve no client, or only
    /// [read-only clients](ServerBuilder::with_read_only_mode). It also works with one member.
    /// As in ZooKeeper, no session expires while the quorum is lost.
    pub fn lose_quorum(&self) {
        self.ensemble.served.set_partitioned(true);
    }

    /// Undoes [`lose_quorum`](Self::lose_quorum).
    pub fn restore_quorum(&self) {
        self.ensemble.served.set_partitioned(false);
    }

    /// Executes the next request for `op` whose path starts with `prefix`, and closes its connection before the reply.
    ///
    /// `None` matches every request that has a path. `Create` and `GetChildren` include their variants, and a multi
    /// matches if one of its operations does.
    ///
    /// # Errors
    ///
    /// `BadArguments` if `prefix` is neither empty nor starts with `/`, or if 1,000 faults are waiting for their requests.
    pub fn lose_reply(&self, op: Option<OpCode>, prefix: &str) -> Result<(), Error> {
        self.ensemble.plan_fault(RequestFault::LoseReply, op, prefix)
    }

    /// Replies `ThrottledOp` to the next matching request, and does not execute it.
    ///
    /// # Errors
    ///
    /// The arguments and errors are the same as for [`lose_reply`](Self::lose_reply).
    pub fn throttle_request(&self, op: Option<OpCode>, prefix: &str) -> Result<(), Error> {
        self.ensemble.plan_fault(RequestFault::Throttle, op, prefix)
    }

    /// Replies `ThrottledOp` to about `percent` of 100 requests, like a busy server with `throttled_op_wait_time`.
    ///
    /// Pings, authentication, and requests that open or close a session are exempt.
    pub fn throttle(&self, percent: u8) {
        self.ensemble.served.set_throttled_percent(percent);
    }

    /// Moves the server's clock, so that TTL nodes, emptied containers and disconnected sessions expire.
    ///
    /// Connected sessions survive, because their clients would have sent pings; see [`expire`](Self::expire).
    pub fn advance(&self, by: Duration) {
        self.ensemble().advance(by);
    }

    /// Clears all faults: starts all members, restores the quorum, and sends all replies without delay.
    ///
    /// # Errors
    ///
    /// As for [`start`](Self::start).
    pub async fn heal(&self) -> Result<(), Error> {
        self.ensemble.heal().await
    }

    /// Opens an HTTP control port at `address`, and returns its address.
    ///
    /// Each fault has a request, such as `POST /stop?member=1`, and `zk test-server --help` lists them. Any client that
    /// can connect may send them, except web pages: a request with an `Origin` header is refused. The `Host` of a
    /// request must be [allowed](ServerBuilder::with_allowed_host).
    ///
    /// # Errors
    ///
    /// `AddressInUse` or `Io` if the address cannot be used.
    pub async fn bind_control(&mut self, address: impl ToSocketAddrs) -> Result<SocketAddr, Error> {
        let (listener, address) = socket::listen(address).await.map_err(listen_error)?;
        let serving = control::serve(listener, self.allowed_hosts.clone(), self.ensemble.clone());
        self.tasks.push(tokio::spawn(serving).abort_handle());
        Ok(address)
    }
}

impl ServerBuilder {
    /// Starts with the nodes of `tree`, a JSON object as in [`MemoryEnsemble::from_json`].
    ///
    /// # Errors
    ///
    /// `BadData`, with the key and what was expected.
    pub fn with_tree(mut self, tree: impl Into<String>) -> Result<Self, Error> {
        self.tree = InitialTree::Json(tree.into().into());
        Served::of(&self.ensemble).reset(&self.tree)?;
        Ok(self)
    }

    /// Starts with `nodes`, such as the result of a [scan](zkcells::tree::scan), with their stats, ACLs and modes.
    ///
    /// Ephemeral nodes are left out. Missing ancestors, and nodes without an ACL, are open to all clients. A scan reads
    /// ACLs only with `including_acls`. If the scan lacked the `ADMIN` permission, the password hashes in its ACLs are
    /// hidden, so `digest` users are locked out.
    ///
    /// # Errors
    ///
    /// Fails at the first node that cannot be created. The error has its path.
    pub fn with_nodes(mut self, nodes: impl IntoIterator<Item = Entry>) -> Result<Self, Error> {
        self.tree = InitialTree::Saved(nodes.into_iter().collect());
        Served::of(&self.ensemble).reset(&self.tree)?;
        Ok(self)
    }

    /// Sets the ZooKeeper version to report, and to imitate where versions differ; by default 3.9.5.
    pub fn with_version(mut self, version: [u32; 3]) -> Self {
        self.ensemble = self.ensemble.with_version(version);
        self
    }

    /// Makes the server look as if it had run for years, also after a reset.
    ///
    /// Zxids are high and depend on `seed`, and session ids are negative. Other applications have nodes in `/hbase`,
    /// `/kafka` and `/apps`. With an odd `seed`, the sequence numbers and versions of the existing nodes are about to overflow.
    pub fn with_age(mut self, seed: u64) -> Self {
        self.ensemble = self.ensemble.with_age(seed);
        self
    }

    /// Gives the ensemble local sessions, which expire at each election and cannot move to another member.
    ///
    /// As in ZooKeeper, this needs at least two [members](Self::with_members). Unlike in ZooKeeper, no write arrives
    /// late.
    pub fn with_local_sessions(mut self, local_sessions: LocalSessions) -> Self {
        self.ensemble = self.ensemble.with_local_sessions(local_sessions);
        self
    }

    /// Sets the tick time; by default 2 s. Sessions expire on a tick.
    pub fn with_tick(mut self, tick: Duration) -> Self {
        self.settings.tick = tick;
        self
    }

    /// Sets `minSessionTimeout`; by default 2 ticks.
    pub fn with_min_session_timeout(mut self, timeout: Duration) -> Self {
        self.settings.min_session_timeout = Some(timeout);
        self
    }

    /// Sets `maxSessionTimeout`; by default 20 ticks.
    pub fn with_max_session_timeout(mut self, timeout: Duration) -> Self {
        self.settings.max_session_timeout = Some(timeout);
        self
    }

    /// Sets how often emptied containers are deleted; by default every minute.
    pub fn with_container_check_interval(mut self, interval: Duration) -> Self {
        self.ensemble = self.ensemble.with_container_check_interval(interval);
        self
    }

    /// Sets `enforceQuota`. See [`MemoryEnsemble::with_enforced_quotas`].
    pub fn with_enforced_quotas(mut self) -> Self {
        self.ensemble = self.ensemble.with_enforced_quotas();
        self
    }

    /// Lets clients create TTL nodes, like `extendedTypesEnabled`. By default they get `Unimplemented`.
    ///
    /// A connection from [`Server::ensemble`] can always create them.
    pub fn with_ttl_nodes(mut self) -> Self {
        self.settings.has_ttl_nodes = true;
        self
    }

    /// Sets `maxClientCnxns`: how many connections each member accepts from one IP address. The default, 0, is no limit.
    pub fn with_max_per_address(mut self, connections: usize) -> Self {
        self.max_per_address = connections;
        self
    }

    /// Sets the number of members, from 1 to 99; by default 1. Each has its own port, and a majority is a quorum.
    pub fn with_members(mut self, count: usize) -> Self {
        self.members = count;
        self
    }

    /// Sets the ports of the members 2, 3 and so on. Members without one get a free port.
    pub fn with_member_ports(mut self, ports: impl IntoIterator<Item = u16>) -> Self {
        self.ports = ports.into_iter().collect();
        self
    }

    /// Lets members without a quorum serve reads, like `readonlymode.enabled` with `localSessionsEnabled`.
    pub fn with_read_only_mode(mut self) -> Self {
        self.settings.has_read_only_mode = true;
        self
    }

    /// Gives each member a TLS port: the members 1, 2 and so on get `ports`, and the others a free one.
    ///
    /// `tls` has the server's certificate and key. If it has a CA, clients need a certificate. Unlike in ZooKeeper,
    /// that gives them no `x509` identity.
    pub fn with_tls(mut self, tls: Tls, ports: impl IntoIterator<Item = u16>) -> Self {
        self.tls = Some((tls, ports.into_iter().collect()));
        self
    }

    /// Sets the superuser's digest identity, such as `super:D/InIHSb7yEEbrWz8b9l71RjZJU=`.
    pub fn with_super_digest(mut self, id: impl Into<String>) -> Self {
        self.settings.super_digest = Some(id.into());
        self
    }

    /// Adds a SASL DIGEST-MD5 user, as `user:password` in ASCII.
    ///
    /// If there are no users, clients that try SASL stay anonymous, as with ZooKeeper.
    pub fn with_sasl_user(mut self, credential: Secret) -> Self {
        self.settings.sasl_users.push(credential);
        self
    }

    /// Sets the connection limits.
    pub fn with_limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets how many paths a client may watch; by default 1,000,000. Further requests with a watch get
    /// `ThrottledOp`.
    pub fn with_max_watches(mut self, paths: usize) -> Self {
        self.settings.max_watches = paths;
        self
    }

    /// Sets the limit on the total size of all paths and data; by default 4 GiB.
    ///
    /// Above the limit, creates, sets and multis that contain them get `QuotaExceeded`.
    pub fn with_max_bytes(mut self, bytes: usize) -> Self {
        self.settings.max_bytes = bytes;
        self
    }

    /// Allows `name` as the `Host` of requests to the [control port](Server::bind_control).
    ///
    /// IP addresses, `localhost` and the name of this machine are always allowed. Other names get status 403,
    /// which prevents DNS rebinding. `name` has no port.
    pub fn with_allowed_host(mut self, name: impl Into<String>) -> Self {
        self.allowed_hosts.push(name.into());
        self
    }

    /// Starts the server. The first member listens at `address`, and the others at the same IP address.
    ///
    /// # Errors
    ///
    /// `AddressInUse` or `Io` if an address cannot be used. `BadArguments` if a setting is invalid.
    /// `Config` for an unusable certificate, or for TLS without the feature `tls`.
    pub async fn bind(self, address: impl ToSocketAddrs) -> Result<Server, Error> {
        let (tls, secure_ports) = self.tls.unzip();
        let secure_ports = secure_ports.unwrap_or_default();
        let needed = secure_ports.len().max(self.ports.len() + 1);
        if !(needed..=MAX_MEMBERS).contains(&self.members) {
            let why = format!("expected {needed} to {MAX_MEMBERS}, and at least one for each port");
            return Err(Error::new("serve", "members", ErrorKind::BadArguments).with_detail(why));
        }
        if self.members == 1 && self.ensemble.lock().local_sessions() != LocalSessions::Disabled {
            let why = "a standalone server has no local sessions; use at least 2 members";
            return Err(Error::new("serve", "members", ErrorKind::BadArguments).with_detail(why));
        }
        self.settings
            .check()
            .map_err(|why| Error::new("serve", "", ErrorKind::BadArguments).with_detail(why))?;
        let tls = tls.as_ref().map(|tls| ListenerTls::load(tls, Arc::default()));
        let tls = tls.transpose()?.map(Arc::new);
        let (listener, address) = socket::listen(address).await.map_err(listen_error)?;
        let listen = async |port: Option<&u16>| {
            let wanted = SocketAddr::new(address.ip(), port.copied().unwrap_or(0));
            socket::listen(wanted).await.map_err(|err| listen_error(err).at(wanted.to_string()))
        };
        let served = Served::of(&self.ensemble);
        let mut first = Some((listener, address));
        let mut members = Vec::new();
        for index in 0..self.members {
            let (listener, address) = match first.take() {
                Some(first) => first,
                None => listen(self.ports.get(index - 1)).await?,
            };
            let max_per_address = self.max_per_address;
            let id = if self.members > 1 { served.server_id(index) } else { 0 };
            let mut config = ServerConfig { max_per_address, id, ..ServerConfig::new(address) };
            let mut listeners = vec![(listener, address, None)];
            if tls.is_some() {
                let (listener, address) = listen(secure_ports.get(index)).await?;
                config.secure_address = Some(address);
                listeners.push((listener, address, tls.clone()));
            }
            members.push((
                ServerState::of_member(served.clone(), self.limits, index, config),
                listeners,
            ));
        }
        served.start_serving(self.settings, self.members);
        let (_alive, is_alive) = watch::channel(());
        let expiring = ServerState::new(served.clone(), self.limits);
        let ensemble = Arc::new(ServedEnsemble::start(served, self.tree, members, is_alive));
        let ticks = async move { expiring.expire_sessions().await };
        let tasks = vec![tokio::spawn(ticks).abort_handle()];
        let allowed_hosts = AllowedHosts::new(&self.allowed_hosts);
        Ok(Server { address, ensemble, _alive, allowed_hosts, tasks })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
        self.ensemble.served.close_served_connections(None);
    }
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}
