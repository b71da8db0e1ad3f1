//! Options of a session: timeout, credentials, limits.

use std::time::Duration;

use crate::model::{Acl, Auth, Tls};

/// Options of a session, with servers or in memory.
///
/// ```
/// use std::time::Duration;
/// use zkcells::{Auth, SessionOptions};
/// let options = SessionOptions::default()
///     .with_session_timeout(Duration::from_secs(15))
///     .with_auth(Auth::digest("app", "hunter2"));
/// assert!(!format!("{options:?}").contains("hunter2"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionOptions {
    pub(crate) session_timeout: Option<Duration>,
    pub(crate) auth: Vec<Auth>,
    pub(crate) acl: Option<Vec<Acl>>,
    pub(crate) max_request: Option<usize>,
    pub(crate) give_up_after: Option<Duration>,
    pub(crate) tls: Option<Tls>,
    pub(crate) label: Option<String>,
    pub(crate) tick: Option<Duration>,
    pub(crate) null_data: bool,
    /// `None` uses a tunnel where the process can have one.
    pub(crate) tunnel: Option<bool>,
    pub(crate) allow_read_only: bool,
    pub(crate) follows_members: bool,
    pub(crate) may_have_local_sessions: bool,
    pub(crate) merges_reads: bool,
    pub(crate) max_read_bytes: Option<usize>,
    /// Whether each handshake allows read-only mode. Only then does a gateway serve the cache of a cell that is down.
    /// If that server replies `ConnectionLoss`, the call fails without a retry.
    pub(crate) accepts_stale_reads: bool,
}

impl Default for SessionOptions {
    fn default() -> Self {
        SessionOptions {
            session_timeout: None,
            auth: Vec::new(),
            acl: None,
            max_request: None,
            give_up_after: None,
            tls: None,
            label: None,
            tick: None,
            null_data: false,
            tunnel: None,
            allow_read_only: false,
            follows_members: false,
            may_have_local_sessions: true,
            merges_reads: true,
            max_read_bytes: None,
            accepts_stale_reads: false,
        }
    }
}

impl SessionOptions {
    /// The default session timeout: 30 s. Locks then survive outages of 8 s.
    pub const TIMEOUT: Duration = Duration::from_secs(30);

    pub(crate) fn timeout(&self) -> Duration {
        self.session_timeout.unwrap_or(Self::TIMEOUT)
    }

    pub(crate) fn default_acl(&self) -> Vec<Acl> {
        self.acl.clone().unwrap_or_else(Acl::open)
    }

    /// Whether `self` and `other` would open equal sessions. Limits and labels are local and may differ.
    pub(crate) fn opens_same_session(&self, other: &SessionOptions) -> bool {
        let SessionOptions { max_request, label, acl, .. } = other.clone();
        SessionOptions { max_request, label, acl, ..self.clone() } == *other
    }

    /// Sets the requested session timeout; servers grant 2 to 20 times their `tickTime`.
    ///
    /// An in-memory ensemble grants it unchanged, and never expires an idle session.
    ///
    /// A request must reach its server within two fifths of this time: at 100 kB a second, a write
    /// of 1 MB needs 30 s. Replies may take any time.
    #[must_use]
    #[doc(alias = "DEFAULT_BASE_TIMEOUT")]
    pub fn with_session_timeout(mut self, timeout: Duration) -> Self {
        self.session_timeout = Some(timeout);
        self
    }

    /// Adds credentials. All of them apply, except that a session has one SASL identity: the last entry with the
    /// scheme `sasl` or `kerberos`. Calls fail with `AuthFailed` if a server leaves that session anonymous.
    #[must_use]
    pub fn with_auth(mut self, auth: Auth) -> Self {
        self.auth.push(auth);
        self
    }

    /// Sets how to encrypt the connections; the default sends plain text.
    ///
    /// Needs the feature `tls` or `tls-aws-lc-rs`. In memory, it only gives the session the identity of its certificate.
    ///
    /// ```no_run
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{SessionOptions, Tls, ZkConn};
    /// let options = SessionOptions::default().with_tls(Tls::default().with_ca("ca.pem"));
    /// let conn = ZkConn::connect("zk.example:2281", options).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets the `tickTime` of the servers.
    ///
    /// A short known tick lets leases outlast longer outages
    /// ([`Session::valid_until`](crate::Session::valid_until)). The default assumes half of the session
    /// timeout, the longest that servers allow.
    #[must_use]
    #[doc(hidden)] // A test hook. A wrong tick would make leases too long.
    pub fn with_tick(mut self, tick: Duration) -> Self {
        self.tick = Some(tick);
        self
    }

    /// Sets the ACL of nodes that are created without an ACL; by default open to all clients.
    ///
    /// Recipes and missing parents use it, too.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{Acl, Auth, ConnExt, MemoryEnsemble, Mode, Perms, SessionOptions};
    /// let options = SessionOptions::default()
    ///     .with_auth(Auth::digest("app", "secret"))
    ///     .with_acl([Acl::creator(Perms::ALL)]);
    /// let conn = MemoryEnsemble::new().connect_with(options);
    /// conn.create("/conf", "", Mode::Persistent).await?;
    /// assert_eq!(conn.acl("/conf").await?.0[0].scheme, "digest");
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = Some(acl.into());
        self
    }

    /// Sets the `jute.maxbuffer` of the servers in bytes, which limits requests and so the size of
    /// nodes.
    ///
    /// It also limits the total length of the paths of the session's ephemeral nodes, because servers delete
    /// them in one transaction. Further creates fail with `TooLarge`.
    ///
    /// The default is the servers' own, 1 MiB − 1.
    #[must_use]
    pub fn with_max_request(mut self, maxbuffer: usize) -> Self {
        self.max_request = Some(maxbuffer);
        self
    }

    /// Sets how long to retry an ensemble that has never been reached, before calls fail with `NotSent`.
    ///
    /// It applies while connections are refused, or names have no address. The default retries until the
    /// deadline of each call, because the servers may be starting.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() {
    /// use std::time::Duration;
    /// use zkcells::{ConnExt, ErrorKind, SessionOptions, ZkConn};
    /// let options = SessionOptions::default().with_give_up_after(Duration::ZERO);
    /// let err = ZkConn::connect("127.0.0.1:1", options).await.unwrap_err();
    /// assert_eq!(err.kind(), ErrorKind::NotSent);
    /// # }
    /// ```
    #[must_use]
    pub fn with_give_up_after(mut self, wait: Duration) -> Self {
        self.give_up_after = Some(wait);
        self
    }

    /// Sets the name of the cell in events, metrics and fencing [tokens](crate::recipes::Token).
    ///
    /// By default, events and metrics name the servers, and tokens name no cell.
    #[must_use]
    pub fn with_label(mut self, label: impl Into<String>) -> Self {
        self.label = Some(label.into());
        self
    }

    /// Allows reads from a server in read-only mode while no quorum is reachable.
    ///
    /// Such a server may have stale data, even older than earlier reads of this connection. Writes, `sync` and
    /// leases fail there with `ReadOnly`. So do [`retry_change`](crate::ConnExt::retry_change) and
    /// [`ensure_path`](crate::tree::ensure_path), even if the stale data suggests that no write is needed.
    /// The [read-only session](crate::Session::is_read_only) expires when a writable server is reachable again, and the
    /// next call opens an ordinary session.
    ///
    /// An ordinary session cannot move to a read-only server. It is given up after it has been disconnected for its
    /// whole timeout. Has no effect in memory.
    ///
    /// A read-only session looks for a writable server every second. Its watches and cached data end with it.
    #[must_use]
    #[doc(alias = "canBeReadOnly")]
    pub fn with_read_only_allowed(mut self) -> Self {
        self.allow_read_only = true;
        self
    }

    /// Follows the members that the ensemble publishes in `/zookeeper/config`, so that the session outlives the
    /// replacement of every server.
    ///
    /// Reconnects then go to the current members, observers included. The connect string is used for the first
    /// connection, and again while no member responds. The addresses in the servers' configuration must be reachable
    /// from this client. Has no effect in memory, or without `reconfigEnabled=true` on the servers.
    ///
    /// ```
    /// let options = zkcells::SessionOptions::default().with_members_followed();
    /// let conn = zkcells::MemoryEnsemble::new().connect_with(options);
    /// ```
    #[must_use]
    #[doc(alias = "EnsembleTracker", alias = "updateServerList")]
    pub fn with_members_followed(mut self) -> Self {
        self.follows_members = true;
        self
    }

    /// Declares that no server has `localSessionsEnabled`. That is ZooKeeper's default, but clients cannot see it.
    ///
    /// A lost write is then resent, instead of failing with `OutcomeUnknown`, if the state of its nodes
    /// [proves](crate::ZkConn#lost-replies) that it was not applied. That proof usually needs an earlier read or write
    /// since the last reconnect. If the declaration is wrong, a frozen follower can apply such a write a second time.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, MemoryEnsemble, Mode, SessionOptions, Version, fault::OpKind};
    /// let options = SessionOptions::default().assume_no_local_sessions();
    /// let conn = MemoryEnsemble::new().connect_with(options);
    /// conn.create("/member", "", Mode::Ephemeral).await?;
    /// conn.drop_request(OpKind::Set);
    /// conn.set("/", "sent again", Version::Any).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn assume_no_local_sessions(mut self) -> Self {
        self.may_have_local_sessions = false;
        self
    }

    /// Keeps [null data](crate::null) apart from empty data, as exact copies must.
    ///
    /// All requests then pass through a port of this process, which costs some microseconds each.
    #[must_use]
    pub fn with_null_data(mut self) -> Self {
        self.null_data = true;
        self
    }

    /// Requires a *tunnel*: calls fail instead of connecting directly if a sandbox forbids loopback connections.
    ///
    /// A tunnel protects transactions in ensembles with mixed versions. ZooKeeper 3.7.2, 3.8.2, 3.9 and later log the
    /// usual create in a `multi` in a form that older versions silently skip. The tunnel is a loopback port of this
    /// process that sends the older form instead, whose [reply](crate::MultiReply::Created) has no stat. It accepts no
    /// connections from other processes.
    ///
    /// Sessions use a tunnel even without this option. But if a sandbox forbids it, they then connect directly, and a
    /// `multi` that creates a node fails with `Unsupported`. Has no effect in memory.
    ///
    /// ```
    /// let options = zkcells::SessionOptions::default().with_tunnel();
    /// let conn = zkcells::MemoryEnsemble::new().connect_with(options);
    /// ```
    #[must_use]
    pub fn with_tunnel(mut self) -> Self {
        self.tunnel = Some(true);
        self
    }

    /// Connects directly instead of through a [tunnel](Self::with_tunnel), which saves three of a session's four file
    /// descriptors, and some time per request.
    ///
    /// Confirmed transactions are then lost if an older server (before 3.7.2, or 3.8.0 or 3.8.1) follows a newer
    /// leader, or replays the log of a newer server. TLS, Kerberos, null data and a cell with `"tunnel": true` still
    /// use a tunnel. Has no effect in memory.
    ///
    /// ```
    /// let options = zkcells::SessionOptions::default().without_tunnel();
    /// let conn = zkcells::MemoryEnsemble::new().connect_with(options);
    /// ```
    #[must_use]
    pub fn without_tunnel(mut self) -> Self {
        self.tunnel = Some(false);
        self
    }
}
