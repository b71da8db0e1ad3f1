//! The cells behind a gateway. Each has an `Upstream`, and a task that keeps its shared link connected.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use zkcells::unstable::servers::Servers;
use zkcells::unstable::{Backoff, Primary, TopLevel, dialer, if_exists};
use zkcells::{
    Acl, Address, CacheOptions, CellConfig, CellName, Cells, Conn, ConnExt as _, CreateOptions,
    DEFAULT_TIMEOUT, Error, ErrorKind, Mode, Moment, Perms, ZkPath,
};
use zkcells_wire::{ConnectRequest, ErrorCode, OpCode, Request, Response, frame};

use super::link::{LinkDialer, Refusal, ServerLink, handshake};
use super::log::{OutageLog, Warnings};
use super::options::GatewayRule;
use super::paths::Mount;
use super::peer::Peer;
use super::record::{DIRECTORY, Tag};
use super::shared_link::{Phase, SharedLink};
use super::tls::ListenerTls;
use crate::connection::ServerState;
use crate::limits::Limits;

/// How often a cell that enforces authentication is probed, and how many probes pass before an anonymous
/// session is tried again.
const PROBES: (Duration, usize) = (Duration::from_secs(2), 30);

/// If the shared link's server is silent this long, the other servers are probed. Resuming clients wait for the link.
const SUSPICIOUS_SILENCE: Duration = Duration::from_millis(500);

/// How long the result of an attempt to create the records' directory is reused.
const DIRECTORY_RETRY: Duration = Duration::from_secs(2);

/// The settings and resources that all cells of a gateway share.
pub(super) struct GatewaySettings {
    pub(super) cache: CacheOptions,
    /// The longest session timeout that the gateway grants.
    pub(super) max_timeout: Duration,
    pub(super) local: Option<CellName>,
    pub(super) broken_rule: Option<u8>,
    pub(super) tls: Option<Arc<ListenerTls>>,
    /// The total size of all caches, in bytes.
    pub(super) cached_bytes: Arc<AtomicU64>,
    pub(super) upstreams: Mutex<Vec<Weak<Upstream>>>,
    /// The file descriptors for clients and their links. The rest is kept for the shared links.
    pub(super) files: Arc<Semaphore>,
    /// The file descriptors for HTTP connections.
    pub(super) http_files: Arc<Semaphore>,
    /// The number of links that belong to one client.
    pub(super) dedicated: AtomicUsize,
    pub(super) warnings: Warnings,
    /// The simulated process in which the gateway runs.
    #[cfg(test)]
    pub(super) process: Option<Arc<super::simulation::Process>>,
}

impl GatewaySettings {
    pub(super) fn spawn(
        &self,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> tokio::task::AbortHandle {
        #[cfg(test)]
        if let Some(process) = &self.process {
            return process.spawn(task);
        }
        tokio::spawn(task).abort_handle()
    }

    /// Whether the gateway follows `rule`. A rule is turned off only to show that the tests detect it.
    pub(super) fn keeps(&self, rule: GatewayRule) -> bool {
        self.broken_rule != Some(rule as u8)
    }

    /// Evicts entries from the largest cache until all caches fit their budget.
    pub(super) fn trim_caches(&self) {
        let fits = || self.cached_bytes.load(Ordering::Relaxed) <= self.cache.max_bytes();
        while !fits() {
            let all: Vec<_> = self.upstreams.lock().iter().filter_map(Weak::upgrade).collect();
            let largest = all.iter().max_by_key(|it| it.shared.with_cache(|cache| cache.bytes()));
            if !largest.is_some_and(|largest| largest.shared.evict_until(fits)) {
                return;
            }
        }
    }
}

/// The permit to keep a link for one client.
pub(super) struct LinkPermit {
    _file: OwnedSemaphorePermit,
    settings: Arc<GatewaySettings>,
}

impl Drop for LinkPermit {
    fn drop(&mut self) {
        self.settings.dedicated.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How often a missing root is looked for.
const ROOT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What the shared link has found out about the root of its cell.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RootState {
    Unchecked,
    /// The ensemble has other nodes, but not the root. The cell counts as down, because ZooKeeper's protocol has no
    /// other way to tell clients that it is not empty.
    Missing,
    /// The root exists, or may be created.
    Usable,
}

/// The ensemble that serves a cell.
pub(super) struct Upstream {
    pub(super) config: CellConfig,
    pub(super) tag: Tag,
    /// The cell at `/zk/<cell>`.
    pub(super) in_tree: Arc<Mount>,
    /// The cell at `/`.
    pub(super) as_root: Arc<Mount>,
    pub(super) shared: SharedLink,
    /// The chroot of the address; empty if there is none.
    chroot: String,
    dialer: LinkDialer,
    primary: Option<Primary>,
    settings: Arc<GatewaySettings>,
    /// The longest session timeout that the cell grants, in milliseconds.
    max_timeout: AtomicU64,
    /// Set while the shared link finds all servers full. Clients then get no new links.
    is_reserved: AtomicBool,
    /// Since when opening a link for a client has failed.
    refusing_since: Mutex<Option<Moment>>,
    /// The subjects of the gateway's certificate, as the servers spell them.
    subjects: Mutex<Option<Vec<String>>>,
    has_root: OnceCell<()>,
    root_state: Mutex<RootState>,
    /// The last attempt to create the records' directory, and whether the cell was reachable.
    directory: tokio::sync::Mutex<Option<(Moment, bool)>>,
    /// A connection with the configured credentials. It reads records if the cell enforces authentication.
    authenticated: OnceCell<Arc<dyn Conn>>,
}

/// Keeps a client on the list of a cell's clients.
pub(super) struct Subscription(Arc<Upstream>, i64);

impl Drop for Subscription {
    fn drop(&mut self) {
        self.0.shared.with_cache(|cache| cache.unsubscribe(self.1));
    }
}

/// The cell cannot be reached.
pub(super) struct Unavailable;

/// The result of looking for a record.
#[derive(Default)]
pub(super) struct RecordLookup {
    pub(super) data: Option<Bytes>,
    /// The number of the shared link's reply.
    pub(super) number: u64,
}

impl Upstream {
    pub(super) fn new(
        config: CellConfig,
        primary: Option<Primary>,
        settings: &Arc<GatewaySettings>,
    ) -> Result<Arc<Upstream>, Error> {
        let (dialer, chroot) = match &config.address {
            Address::Zk(hosts) => (
                LinkDialer::Servers(Servers::new(hosts, config.tls.clone())),
                hosts.chroot().as_str(),
            ),
            Address::Memory(file) => {
                let ensemble = dialer::memory_ensemble(&config, file.as_deref())?;
                let frame = config.max_request.unwrap_or(frame::FROM_CLIENT);
                (
                    LinkDialer::Memory(ServerState::new(
                        ensemble,
                        Limits { frame, ..Limits::default() },
                    )),
                    "",
                )
            }
            Address::Replicated(_) => (LinkDialer::NoPrimary, ""),
            _ => {
                let err = Error::new("serve", config.name.as_str(), zkcells::ErrorKind::Config);
                return Err(err.with_detail("a gateway cannot relay to this kind of address"));
            }
        };
        #[cfg(test)]
        let dialer = match settings.process.clone() {
            Some(process) => LinkDialer::Simulated(process, config.address.to_string()),
            None => dialer,
        };
        let chroot = chroot.trim_end_matches('/').to_string();
        let root = format!("{chroot}{}", config.mount().to());
        let is_local = settings.local.as_ref() == Some(&config.name);
        let names = [config.name.clone()].into_iter().chain(is_local.then(CellName::local));
        let names = names.map(|name| Cells::path_of(&name).as_str().to_string());
        let upstream = Arc::new(Upstream {
            tag: Tag::of(config.name.as_str(), primary.as_ref().map_or(0, Primary::epoch)),
            in_tree: Mount::new(names.collect(), &root),
            as_root: Mount::new(vec![String::new()], &root),
            shared: SharedLink::new(settings.clone()),
            max_timeout: AtomicU64::new(u64::MAX),
            is_reserved: AtomicBool::new(false),
            refusing_since: Mutex::default(),
            subjects: Mutex::default(),
            has_root: OnceCell::new(),
            root_state: Mutex::new(if primary.is_none() && config.may_lack_root() {
                RootState::Unchecked
            } else {
                RootState::Usable
            }),
            directory: tokio::sync::Mutex::default(),
            authenticated: OnceCell::new(),
            settings: settings.clone(),
            chroot,
            dialer,
            primary,
            config,
        });
        let mut all = settings.upstreams.lock();
        all.retain(|known| known.strong_count() > 0);
        all.push(Arc::downgrade(&upstream));
        Ok(upstream)
    }

    pub(super) fn name(&self) -> &str {
        self.config.name.as_str()
    }

    pub(super) fn warn(&self, text: impl std::fmt::Display) {
        self.settings.warnings.emit(format!("{}: {text}", self.name()));
    }

    pub(super) fn subscribe(self: &Arc<Self>, peer: &Arc<Peer>, route: usize) -> Subscription {
        self.shared.subscribe(peer, route);
        Subscription(self.clone(), peer.key)
    }

    pub(super) fn is_enforcing(&self) -> bool {
        self.shared.status().phase == Phase::Enforcing
    }

    /// Returns how long the cell has been unavailable to clients that need their own link.
    pub(super) fn down_for(&self) -> Duration {
        let since = [self.shared.status().down_since(), *self.refusing_since.lock()];
        since.into_iter().flatten().min().map(Moment::elapsed).unwrap_or_default()
    }

    pub(super) fn max_timeout(&self) -> Duration {
        Duration::from_millis(self.max_timeout.load(Ordering::Relaxed))
    }

    /// Notes that a server has granted no more than `timeout`.
    pub(super) fn set_max_timeout(&self, timeout: Duration) {
        self.max_timeout
            .store(timeout.as_millis().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(super) fn has_certificate(&self) -> bool {
        self.config.tls.as_ref().is_some_and(|tls| tls.cert.is_some())
    }

    /// Whether the `x509` identity `id` may be the gateway's. Servers before 3.7 cannot tell.
    pub(super) fn may_be_own_subject(&self, id: &str) -> bool {
        self.subjects.lock().as_ref().is_none_or(|own| own.iter().any(|subject| subject == id))
    }

    /// Opens a link for one client.
    pub(super) async fn open(
        &self,
        request: &ConnectRequest,
        deadline: Moment,
    ) -> Result<(ServerLink, LinkPermit), Refusal> {
        if self.root_state() == RootState::Missing {
            return Err(Refusal { why: ErrorKind::NoCellRoot.to_string(), is_full: false });
        }
        let opened = match self.settings.files.clone().try_acquire_owned() {
            Ok(file) if !self.is_reserved.load(Ordering::Relaxed) => {
                self.dial(request, deadline).await.map(|link| (link, file))
            }
            Ok(_) => Err(Refusal { why: "the shared link goes first".into(), is_full: true }),
            Err(_) => {
                self.warn("too many open files for another link; raise the limit (ulimit -n)");
                Err(Refusal { why: "too many open files".into(), is_full: true })
            }
        };
        let mut since = self.refusing_since.lock();
        *since = opened.is_err().then(|| since.unwrap_or_else(Moment::now));
        let (link, _file) = opened?;
        self.settings.dedicated.fetch_add(1, Ordering::Relaxed);
        Ok((link, LinkPermit { _file, settings: self.settings.clone() }))
    }

    async fn dial(
        &self,
        request: &ConnectRequest,
        deadline: Moment,
    ) -> Result<ServerLink, Refusal> {
        self.dialer.open(request, deadline, |why| self.warn(why)).await
    }

    /// Runs for as long as this ensemble serves the cell.
    pub(super) async fn run(&self) {
        match &self.dialer {
            LinkDialer::Memory(shared) => tokio::select! {
                () = self.keep_shared_link() => {}
                () = shared.expire_sessions() => {}
            },
            _ => self.keep_shared_link().await,
        }
    }

    async fn keep_shared_link(&self) {
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
        let mut outage = OutageLog::new(self.name());
        loop {
            let connected = self.connect_shared_link().await;
            if connected.is_ok() {
                outage.reached();
            }
            let is_full = connected.as_ref().is_err_and(|refusal| refusal.is_full);
            self.is_reserved.store(is_full, Ordering::Relaxed);
            match connected {
                Ok(Some((link, zxid))) => {
                    backoff.reset();
                    *self.refusing_since.lock() = None;
                    let frozen = self.until_frozen(link.server);
                    let err = self.shared.serve(link, zxid, frozen).await;
                    self.warn(format_args!("the shared link broke ({err}); reconnecting"));
                }
                Ok(None) => {
                    // An anonymous link cannot check it. The check at the start does, with credentials.
                    *self.root_state.lock() = RootState::Usable;
                    self.shared.set_enforcing();
                    if !self.stays_up().await {
                        self.shared.set_down();
                    }
                }
                Err(refusal) => {
                    self.shared.set_down();
                    let since = self.shared.status().down_since().unwrap_or_else(Moment::now);
                    outage.unreachable(since, refusal.why);
                    if is_full {
                        self.shared.with_cache(|cache| cache.cut_one_link());
                    }
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Waits until the shared link's `server` is silent while another one serves.
    async fn until_frozen(&self, server: Option<std::net::SocketAddr>) {
        let is_silent = || self.shared.silence() > SUSPICIOUS_SILENCE;
        while !(is_silent() && self.dialer.has_better_than(server).await && is_silent()) {
            sleep(SUSPICIOUS_SILENCE / 4).await;
        }
    }

    /// Returns a link and its server's zxid after a `sync`, or `None` if the cell enforces authentication.
    async fn connect_shared_link(&self) -> Result<Option<(ServerLink, i64)>, Refusal> {
        let deadline = Moment::after(DEFAULT_TIMEOUT);
        if self.has_certificate() {
            *self.subjects.lock() = self.ask_subjects(deadline).await;
        }
        // Rule 5: requesting the longest timeout reveals what the cell grants.
        let mut link = self.dial(&handshake(self.settings.max_timeout, None), deadline).await?;
        let refusal = |why: &str| Refusal { why: why.into(), is_full: false };
        if link.timeout().is_zero() {
            return Err(refusal("the server refused a new session"));
        }
        self.set_max_timeout(link.timeout());
        match timeout(deadline.remaining(), link.call(&Request::Sync { path: "/".into() })).await {
            Ok(Ok(reply)) if reply.code == ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH => Ok(None),
            Ok(Ok(reply)) if reply.code == ErrorCode::OK => {
                let zxid = self.await_root(&mut link, reply.zxid).await;
                Ok(Some((link, zxid.ok_or_else(|| refusal("the server did not complete a read"))?)))
            }
            _ => Err(refusal("the server did not complete a sync")),
        }
    }

    pub(super) fn root_state(&self) -> RootState {
        *self.root_state.lock()
    }

    /// Waits until the root is usable. Returns the last zxid of `link`, or `None` if the link fails.
    async fn await_root(&self, link: &mut ServerLink, mut zxid: i64) -> Option<i64> {
        let pause = ROOT_POLL_INTERVAL.min(link.timeout() / 3);
        let on_servers = |path: &str| match path {
            "/" if !self.chroot.is_empty() => self.chroot.clone(),
            path => self.below_chroot(path),
        };
        let exists =
            Request::Exists { path: on_servers(self.config.mount().to().as_str()), watch: false };
        let list = Request::GetChildren { path: on_servers("/"), watch: false };
        let zk_exists = Request::Exists { path: on_servers(Cells::PREFIX), watch: false };
        while self.root_state() != RootState::Usable {
            let found = timeout(DEFAULT_TIMEOUT, link.call(&exists)).await.ok()?.ok()?;
            zxid = found.zxid;
            match found.code {
                ErrorCode::OK | ErrorCode::NO_AUTH => break,
                ErrorCode::NO_NODE => {}
                _ => return None,
            }
            let listed = timeout(DEFAULT_TIMEOUT, link.call(&list)).await.ok()?.ok()?;
            let top_level = match listed.decode(OpCode::GetChildren) {
                Ok(Response::GetChildren { children }) => TopLevel::Names(children),
                Err(ErrorCode::NO_AUTH) => TopLevel::Denied,
                Err(ErrorCode::NO_NODE) => TopLevel::NoChroot,
                _ => return None,
            };
            let zk = timeout(DEFAULT_TIMEOUT, link.call(&zk_exists)).await.ok()?.ok()?;
            let top_level = match zk.decode(OpCode::Exists) {
                Ok(Response::Exists { stat }) => top_level.without_empty_zk(Some(stat)),
                Err(ErrorCode::NO_AUTH | ErrorCode::NO_NODE) => top_level,
                _ => return None,
            };
            let Some(why) = self.config.explain_missing_root(&top_level) else { break };
            *self.root_state.lock() = RootState::Missing;
            self.shared.set_down();
            self.warn(format_args!("{}, so it is not served: {why}", ErrorKind::NoCellRoot));
            sleep(pause).await;
        }
        *self.root_state.lock() = RootState::Usable;
        Some(zxid)
    }

    /// Probes a cell without a shared link for a while. Returns whether it was up all the time.
    async fn stays_up(&self) -> bool {
        for _ in 0..PROBES.1 {
            sleep(PROBES.0).await;
            if !self.dialer.is_serving(PROBES.0 * 2).await {
                return false;
            }
        }
        true
    }

    /// Sends `requests` in a short anonymous session, and returns the result of the last one.
    async fn call_once(
        &self,
        requests: &[Request],
        deadline: Moment,
    ) -> Option<Result<Response, ErrorCode>> {
        let calls = async {
            let mut link = self.dial(&handshake(DEFAULT_TIMEOUT, None), deadline).await.ok()?;
            let mut last = None;
            for request in requests {
                last =
                    link.call(request).await.ok().map(|reply| reply.decode(request.op())).or(last);
            }
            // Otherwise the session expires.
            let _ = link.call(&Request::CloseSession {}).await;
            last
        };
        timeout(deadline.remaining(), calls).await.ok()?
    }

    async fn ask_subjects(&self, deadline: Moment) -> Option<Vec<String>> {
        let reply = self.call_once(&[Request::WhoAmI {}], deadline).await?;
        let Ok(Response::WhoAmI { identities }) = reply else { return None };
        let own = identities.into_iter().filter(|identity| identity.scheme == "x509");
        Some(own.map(|identity| identity.user.unwrap_or_default()).collect())
    }

    /// Returns the requests that create the cell's root on an empty ensemble, the root last.
    ///
    /// A missing chroot is not created, because it may be a typo.
    pub(super) fn root_creates(&self) -> Vec<Request> {
        let mut path = self.chroot.clone();
        let mount = self.config.mount();
        let create = |name| {
            path = format!("{path}/{name}");
            let acl = Some(Acl::open().into_iter().map(Into::into).collect());
            Request::Create { path: path.clone(), data: Some(Bytes::new()), acl, flags: 0 }
        };
        mount.to().components().map(create).collect()
    }

    /// Creates the cell's root once, if it is missing and anyone may create it. Clients of a cell port cannot.
    pub(super) async fn ensure_root(&self, deadline: Moment) {
        let ensure = async || {
            let creates = self.root_creates();
            let Some(path) = creates.last().and_then(Request::path) else { return Ok(()) };
            if self.is_enforcing() {
                return Ok(());
            }
            let exists = Request::Exists { path: path.into(), watch: false };
            let found = self.shared.call(&[exists], Moment::now()).await.ok_or(Unavailable)?;
            if found.reply.code == ErrorCode::NO_NODE {
                self.call_once(&creates, deadline).await.ok_or(Unavailable).map(drop)?;
            }
            Ok::<(), Unavailable>(())
        };
        // The next client tries again.
        let _ = self.has_root.get_or_try_init(ensure).await;
    }

    /// Returns the path on the servers for a path below the chroot.
    pub(super) fn below_chroot(&self, path: &str) -> String {
        [&self.chroot, path].concat()
    }

    pub(super) fn is_record(&self, path: &str) -> bool {
        let name = path.strip_prefix(&self.chroot).and_then(|path| path.strip_prefix(DIRECTORY));
        name.is_some_and(|name| name.starts_with('/'))
    }

    /// Whether a gateway can read records here during a handshake, when it lacks the client's credentials.
    pub(super) fn can_read_records(&self) -> bool {
        !self.is_enforcing() || !self.config.auth.is_empty()
    }

    /// Syncs, and reads the record at `path` below the chroot.
    pub(super) async fn find_record(
        &self,
        path: &str,
        deadline: Moment,
    ) -> Result<RecordLookup, Unavailable> {
        let get = Request::GetData { path: self.below_chroot(path), watch: false };
        let Some(found) =
            self.shared.call(&[Request::Sync { path: "/".into() }, get], deadline).await
        else {
            return self.find_record_with_credentials(path).await;
        };
        match found.reply.decode(OpCode::GetData) {
            Ok(Response::GetData { data, .. }) => Ok(RecordLookup { data, number: found.number }),
            Err(ErrorCode::NO_NODE | ErrorCode::NO_AUTH) => {
                Ok(RecordLookup { data: None, number: found.number })
            }
            _ => Err(Unavailable),
        }
    }

    async fn find_record_with_credentials(&self, path: &str) -> Result<RecordLookup, Unavailable> {
        if !self.is_enforcing() {
            return Err(Unavailable);
        }
        if !self.can_read_records() {
            return Ok(RecordLookup::default());
        }
        let read = async {
            let conn =
                self.authenticated.get_or_try_init(async || dialer::ensemble(&self.config)).await?;
            conn.sync("/").await?;
            if_exists(conn.get(path).await)
        };
        match read.await {
            Ok(node) => Ok(RecordLookup { data: node.map(|node| node.data), number: 0 }),
            Err(err) if err.is_unavailable() => Err(Unavailable),
            Err(err) => {
                self.warn(format_args!(
                    "cannot read session records with the configured credentials: {err}"
                ));
                Ok(RecordLookup::default())
            }
        }
    }

    /// Creates the directory of the records with the configured credentials. A refusal is not an error here.
    pub(super) async fn create_directory(&self) -> Result<(), Unavailable> {
        let mut last = self.directory.lock().await;
        if last.is_none_or(|(at, _)| at.elapsed() > DIRECTORY_RETRY) {
            let created = async {
                let conn = dialer::ensemble(&self.config)?;
                // Without DELETE, nobody can remove the record of another client.
                let acl = vec![Acl::world(Perms::READ | Perms::CREATE)];
                let parent = conn.create("/zkcells", "", Mode::Persistent);
                let directory = conn.create(DIRECTORY, "", CreateOptions::default().with_acl(acl));
                let (_, directory) = tokio::join!(parent, directory);
                // Otherwise the session expires.
                let _ = conn.close().await;
                directory
            };
            let is_reachable = !created.await.is_err_and(|err| err.is_unavailable());
            *last = Some((Moment::now(), is_reachable));
        }
        last.filter(|(_, is_reachable)| *is_reachable).map(drop).ok_or(Unavailable)
    }

    pub(super) fn is_replicated(&self) -> bool {
        self.primary.is_some()
    }

    /// Waits until the replicas have all writes so far. `paths` are the persistent nodes, as on the servers.
    pub(super) fn confirm(
        self: &Arc<Self>,
        paths: &[String],
    ) -> impl Future<Output = Result<(), Error>> + use<> {
        let relative = |path: &String| match path.strip_prefix(&self.chroot)? {
            "" => Some(ZkPath::root()),
            rest => ZkPath::new(rest).ok(),
        };
        let paths = paths.iter().filter_map(relative).collect();
        let upstream = self.clone();
        async move {
            let primary = upstream.primary.clone().ok_or(ErrorKind::WrongEnsemble)?;
            let confirmed = primary.confirm(paths, Moment::after(DEFAULT_TIMEOUT)).await;
            confirmed
                .inspect_err(|err| upstream.warn(format_args!("a write was not confirmed: {err}")))
        }
    }
}
