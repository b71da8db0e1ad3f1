//! `Upstream`: a cell behind the gateway, with its shared link. It opens the links of clients.
//!
//! A *link* is a connection to a server. *Readers*, the clients of the read port, normally use the [`SharedLink`] and
//! its cache. Each client of a cell port has a link of its own, and so do some readers. The *root* is the node on the
//! servers at which the cell's tree begins.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use zkcells::internal::servers::{DialPurpose, Servers};
use zkcells::internal::{Backoff, CellConfig, TopLevel};
use zkcells::{
    Acl, Address, CacheOptions, CellName, Cells, DEFAULT_TIMEOUT, Error, ErrorKind, Moment,
};
use zkcells_test_server::Limits;
use zkcells_test_server::internal::{Served, ServerState, Warnings};
use zkcells_wire::raw::RawReply;
use zkcells_wire::{ConnectRequest, ErrorCode, OpCode, Request, Response, frame};

use super::link::{LinkDialer, Obstacle, Refusal, ServerLink, handshake};
use super::slots::{ClientSlots, LinkSlot, Priority};
use crate::certificates::WithheldCells;
use crate::gateway::cache::peer::{Peer, SharedReply};
use crate::gateway::cache::shared_link::{Phase, SharedLink};
use crate::mount::Mount;

/// How long health checks pass, and handshakes are accepted, after a shared link has broken.
const FAILOVER_TIME: Duration = Duration::from_secs(2);

/// How long readers open no link after one of them was displaced, so that they do not take its connection again.
const READER_PAUSE: Duration = Duration::from_secs(2);

/// The settings and resources that all cells of a gateway share.
pub(crate) struct GatewaySettings {
    pub(crate) cache: CacheOptions,
    /// The longest session timeout that the gateway grants: 20 ticks.
    pub(crate) max_timeout: Duration,
    pub(crate) local: Option<CellName>,
    /// The total size of all caches, in bytes.
    pub(crate) cached_bytes: Arc<AtomicU64>,
    pub(crate) upstreams: Mutex<Vec<Weak<Upstream>>>,
    pub(crate) slots: ClientSlots,
    /// The number of links that belong to one client.
    pub(crate) dedicated: AtomicUsize,
    pub(crate) warnings: Warnings,
    /// Whether a cell is served although its root grants permissions to the gateway's address.
    pub(crate) shares_address: bool,
    pub(crate) withheld: Arc<WithheldCells>,
    /// The simulated process in which the gateway runs.
    #[cfg(test)]
    pub(crate) process: Option<Arc<crate::gateway::simulation::Process>>,
}

impl GatewaySettings {
    /// Starts a task of a cell.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        #[cfg(test)]
        if let Some(process) = &self.process {
            return process.spawn(task);
        }
        tokio::spawn(task).abort_handle()
    }

    /// Returns how long a shared link may be idle before it is pinged: half a tick.
    pub(crate) fn ping_interval(&self) -> Duration {
        self.max_timeout / 40
    }

    /// Returns how long the server of a shared link may send nothing while a reply is due.
    ///
    /// With the ping interval, it is less than the shortest session timeout, which is two ticks.
    pub(crate) fn max_silence(&self) -> Duration {
        (self.max_timeout / 16).max(Duration::from_secs(1))
    }

    /// Evicts entries from the largest cache until all caches fit their budget.
    pub(crate) fn trim_caches(&self) {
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

/// What a cell knows about the link of one client.
struct ClientLink {
    peer: Arc<Peer>,
    priority: Priority,
    host: String,
}

/// The permit to keep a link for one client.
pub(crate) struct LinkPermit {
    _slot: LinkSlot,
    upstream: Arc<Upstream>,
    key: u64,
}

impl Drop for LinkPermit {
    fn drop(&mut self) {
        self.upstream.links.lock().remove(&self.key);
        self.upstream.settings.dedicated.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What the shared link has found out about the root of its cell.
///
/// | from | to | when |
/// |---|---|---|
/// | `Unchecked` | `Missing` | a new shared link finds no chroot, or no root on an ensemble that is not empty |
/// | `Unchecked`, `Missing` | `Usable` | it finds the root or an empty ensemble, or the cell enforces authentication |
/// | `Usable` | `Unchecked` | the servers may have another tree: see [`Upstream::doubt_root`] |
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RootState {
    Unchecked,
    /// The ensemble has other nodes, but not the root. The cell counts as down, because ZooKeeper's protocol has no
    /// other way to tell clients that it is not empty.
    Missing,
    /// The root exists, or may be created.
    Usable,
}

/// The ensemble that serves a cell.
pub(crate) struct Upstream {
    /// The configuration at the start. A reload may have replaced its hosts in `dialer`, and its `acl` in `root_acl`.
    pub(crate) config: CellConfig,
    /// The cell at `/zk/<cell>`.
    pub(crate) in_tree: Arc<Mount>,
    /// The cell at `/`.
    pub(crate) as_root: Arc<Mount>,
    pub(crate) shared: SharedLink,
    /// The cell's name, its root and the name of the local cell, which together decide what a client's paths mean. They
    /// are hashed into the tag in header zxids, so a zxid from a gateway with other values is not trusted.
    pub(crate) meaning: String,
    dialer: Mutex<Arc<LinkDialer>>,
    /// The open links of clients, the newest last.
    links: Mutex<BTreeMap<u64, ClientLink>>,
    /// Announces the listed hosts whenever a reload removes a host. Subscribe before a dial, so that none is missed.
    pub(super) remaining_hosts: watch::Sender<Vec<String>>,
    root_acl: Mutex<Option<Vec<Acl>>>,
    pub(crate) settings: Arc<GatewaySettings>,
    /// The chroot of the address; empty if there is none.
    chroot: String,
    /// Why the last attempt to connect the shared link has failed.
    obstacle: Mutex<Option<Obstacle>>,
    readers_paused_until: Mutex<Option<Moment>>,
    /// The subjects of the gateway's certificate, as the servers spell them.
    subjects: Mutex<Option<Vec<String>>>,
    /// Is set once [`ensure_root`](Self::ensure_root) has completed, whether or not it has created anything.
    root_ensured: OnceCell<()>,
    root_state: Mutex<RootState>,
    /// Whether `root_state` has ever gone back from `Usable` to `Unchecked`.
    had_usable_root: AtomicBool,
}

/// Keeps a client on the list of a cell's clients.
pub(crate) struct Subscription(Arc<Upstream>, i64);

impl Drop for Subscription {
    fn drop(&mut self) {
        self.0.shared.with_cache(|cache| cache.unsubscribe(self.1));
    }
}

/// The cell cannot be reached.
#[derive(Clone, Copy, Debug)]
struct Unavailable;

impl Upstream {
    pub(crate) fn new(
        config: CellConfig,
        settings: &Arc<GatewaySettings>,
    ) -> Result<Arc<Upstream>, Error> {
        let (dialer, chroot) = match &config.address {
            Address::Zk(hosts) => (
                LinkDialer::Servers(Box::new(Servers::new(hosts, config.tls.clone()))),
                hosts.chroot().as_str(),
            ),
            Address::Memory(_) => {
                let ensemble = config.memory_ensemble()?;
                let mut limits = Limits::default();
                limits.frame = config.max_request().unwrap_or(frame::FROM_CLIENT);
                (LinkDialer::Memory(ServerState::new(Served::of(&ensemble), limits)), "")
            }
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
        let is_local = settings.local.as_ref() == Some(&config.name);
        let names = [config.name.clone()].into_iter().chain(is_local.then(CellName::local));
        let names = names.map(|name| Cells::path_of(&name).as_str().to_string()).collect();
        let root = root_of(&config);
        let local = settings.local.as_ref().map_or("", CellName::as_str);
        let mut all = settings.upstreams.lock();
        all.retain(|known| known.strong_count() > 0);
        let upstream = Arc::new(Upstream {
            meaning: format!("{} {root} {local}", config.name),
            in_tree: Mount::new(names, root.clone()),
            as_root: Mount::new(vec![String::new()], root),
            shared: SharedLink::new(
                settings.cache.clone(),
                settings.cached_bytes.clone(),
                Moment::now(),
            ),
            obstacle: Mutex::default(),
            readers_paused_until: Mutex::default(),
            subjects: Mutex::default(),
            root_ensured: OnceCell::new(),
            had_usable_root: AtomicBool::new(false),
            root_state: Mutex::new(if config.may_lack_root() {
                RootState::Unchecked
            } else {
                RootState::Usable
            }),
            settings: settings.clone(),
            chroot,
            dialer: Mutex::new(Arc::new(dialer)),
            links: Mutex::default(),
            remaining_hosts: watch::Sender::new(Vec::new()),
            root_acl: Mutex::new(config.acl.clone()),
            config,
        });
        all.push(Arc::downgrade(&upstream));
        Ok(upstream)
    }

    pub(super) fn set_root_acl(&self, acl: Option<Vec<Acl>>) {
        *self.root_acl.lock() = acl;
    }

    /// Dials the hosts of `config` from now on. Open links stay as they are.
    pub(super) fn replace_dialer(&self, config: &CellConfig) {
        if let Address::Zk(hosts) = &config.address {
            let servers = Box::new(Servers::new(hosts, config.tls.clone()));
            *self.dialer.lock() = Arc::new(LinkDialer::Servers(servers));
        }
    }

    /// Closes all links except those to `hosts`, which the dialer must have already.
    ///
    /// A series of reloads can lead to another ensemble. A client that stayed on the old one would keep a lock that
    /// a second client can take. If the ensemble is the same, the client resumes its session.
    pub(super) fn keep_only_links_to(&self, hosts: &[String]) {
        self.doubt_root();
        self.remaining_hosts.send_replace(hosts.to_vec());
        for link in self.links.lock().values().filter(|link| !hosts.contains(&link.host)) {
            link.peer.cut();
        }
    }

    pub(super) fn dialer(&self) -> Arc<LinkDialer> {
        self.dialer.lock().clone()
    }

    pub(crate) fn name(&self) -> &str {
        self.config.name.as_str()
    }

    pub(crate) fn warn(&self, text: impl std::fmt::Display) {
        self.settings.warnings.emit(format!("{}: {text}", self.name()));
    }

    pub(crate) fn subscribe(self: &Arc<Self>, peer: &Arc<Peer>, route: usize) -> Subscription {
        self.shared.subscribe(peer, route);
        Subscription(self.clone(), peer.key)
    }

    /// Whether the cell enforces authentication, so that the anonymous shared link cannot be used.
    pub(crate) fn is_enforcing(&self) -> bool {
        self.shared.status().phase == Phase::Enforcing
    }

    pub(crate) fn is_up(&self) -> bool {
        self.shared.status().down_since().is_none()
    }

    /// Whether the cell is up, or its shared link has broken so recently that it may just be changing servers.
    pub(crate) fn is_healthy(&self, now: Moment) -> bool {
        let status = self.shared.status();
        let is_recent = status.phase == Phase::Stale && now < status.changed_at.plus(FAILOVER_TIME);
        is_recent || status.down_since().is_none()
    }

    /// Whether the first attempt to reach the cell is over.
    pub(crate) fn is_started(&self) -> bool {
        self.shared.status().phase != Phase::Starting
    }

    pub(crate) fn set_obstacle(&self, obstacle: Option<Obstacle>) {
        *self.obstacle.lock() = obstacle;
    }

    /// Whether the servers have no quorum, but serve read-only clients.
    pub(crate) fn is_read_only(&self) -> bool {
        *self.obstacle.lock() == Some(Obstacle::ReadOnly)
    }

    pub(crate) fn has_certificate(&self) -> bool {
        self.config.tls.as_ref().is_some_and(|tls| tls.cert.is_some())
    }

    /// Whether the `x509` identity `id` may be the gateway's. Servers before 3.7 cannot tell.
    pub(crate) fn may_be_own_subject(&self, id: &str) -> bool {
        self.subjects.lock().as_ref().is_none_or(|own| own.iter().any(|subject| subject == id))
    }

    /// Disconnects a reader that has its own link to the servers of this cell. Returns whether there was one.
    pub(crate) fn displace_reader(&self) -> bool {
        let hosts = self.dialer().hosts();
        let mut cells: Vec<_> =
            self.settings.upstreams.lock().iter().filter_map(Weak::upgrade).collect();
        // Cells on one ensemble share its limit.
        cells.retain(|cell| cell.dialer().hosts().iter().any(|host| hosts.contains(host)));
        let Some(reader) = cells.iter().find_map(|cell| cell.newest_linked_reader()) else {
            return false;
        };
        reader.cut();
        for cell in cells {
            *cell.readers_paused_until.lock() = Some(Moment::after(READER_PAUSE));
        }
        true
    }

    fn newest_linked_reader(&self) -> Option<Arc<Peer>> {
        let links = self.links.lock();
        let newest =
            links.values().rfind(|it| it.priority == Priority::Reader && !it.peer.is_cut());
        newest.map(|link| link.peer.clone())
    }

    /// Opens a link for the client `peer`. Its session is not resumed if the client `has_left` meanwhile.
    pub(crate) async fn open(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        request: &ConnectRequest,
        priority: Priority,
        deadline: Moment,
        mut has_left: impl FnMut() -> bool + Send,
    ) -> Result<(ServerLink, LinkPermit), Refusal> {
        let full = |why: &str| Refusal { why: why.into(), obstacle: Obstacle::Full };
        if self.root_state() == RootState::Missing {
            return Err(Refusal::new(ErrorKind::NoCellRoot.to_string()));
        }
        if let Err(err) = self.settings.withheld.check(&self.config.name) {
            return Err(Refusal::new(err.to_string()));
        }
        // The servers have no connection left for the shared link. Only a session that could expire may compete with
        // it.
        if priority != Priority::ResumingWriter && *self.obstacle.lock() == Some(Obstacle::Full) {
            return Err(full("the shared link goes first"));
        }
        let paused_until = *self.readers_paused_until.lock();
        if priority == Priority::Reader && paused_until.is_some_and(|end| !end.is_past()) {
            return Err(Refusal::new("a resuming session goes first"));
        }
        let slot = self.settings.slots.add_link(priority);
        let _slot = slot.inspect_err(|why| self.warn(why)).map_err(|why| full(&why))?;
        let remaining = self.remaining_hosts.subscribe();
        let purpose = match priority {
            Priority::ResumingWriter => DialPurpose::ResumeWriter { has_left: &mut has_left },
            Priority::Writer | Priority::Reader => DialPurpose::Plain,
        };
        let link = self.dialer().open(request, purpose, deadline, |why| self.warn(why)).await?;
        // With this lock, a concurrent reload either is seen here or finds the link.
        let mut links = self.links.lock();
        if matches!(remaining.has_changed(), Ok(true)) && !remaining.borrow().contains(&link.host) {
            return Err(Refusal::new("its server is no longer listed"));
        }
        let key = links.last_key_value().map_or(0, |(last, _)| last + 1);
        links.insert(key, ClientLink { peer: peer.clone(), priority, host: link.host.clone() });
        self.settings.dedicated.fetch_add(1, Ordering::Relaxed);
        Ok((link, LinkPermit { _slot, upstream: self.clone(), key }))
    }

    pub(crate) async fn dial(
        &self,
        request: &ConnectRequest,
        deadline: Moment,
    ) -> Result<ServerLink, Refusal> {
        self.dialer().open(request, DialPurpose::Plain, deadline, |why| self.warn(why)).await
    }

    /// Sends `requests` on the shared link, and repeats them while they are throttled. Fails if that link is down.
    async fn call(&self, requests: &[Request]) -> Result<Vec<SharedReply>, Unavailable> {
        let mut pauses = Backoff::THROTTLED;
        let give_up = Moment::after(self.settings.max_silence());
        loop {
            let replies = self.shared.submit(requests).ok_or(Unavailable)?;
            let Ok(replies) = try_join_all(replies).await else { continue };
            if replies.iter().all(|it| it.reply.code != ErrorCode::THROTTLED_OP) {
                return Ok(replies);
            }
            if give_up.is_past() {
                return Err(Unavailable);
            }
            sleep(pauses.next_delay()).await;
        }
    }

    /// Makes the next shared link check the root again, because its servers may have another tree.
    pub(super) fn doubt_root(&self) {
        if self.config.may_lack_root() && self.root_state() == RootState::Usable {
            self.had_usable_root.store(true, Ordering::Relaxed);
            self.set_root_state(RootState::Unchecked);
        }
    }

    /// Whether clients may have been served below the root, now or earlier.
    pub(crate) fn has_served_root(&self) -> bool {
        self.root_state() == RootState::Usable || self.had_usable_root.load(Ordering::Relaxed)
    }

    pub(crate) fn root_state(&self) -> RootState {
        *self.root_state.lock()
    }

    pub(crate) fn set_root_state(&self, state: RootState) {
        *self.root_state.lock() = state;
    }

    /// Asks the servers how they spell the subject of the gateway's certificate.
    pub(crate) async fn learn_subjects(&self, deadline: Moment) {
        let subjects = self.own_identities("x509", deadline).await;
        *self.subjects.lock() = subjects;
    }

    /// Returns the identities of `scheme` that the servers give to each link, if they say so.
    ///
    /// This has its own session, because servers before 3.7 close the connection.
    pub(super) async fn own_identities(
        &self,
        scheme: &str,
        deadline: Moment,
    ) -> Option<Vec<String>> {
        let ask = async {
            let mut link = self.dial(&handshake(DEFAULT_TIMEOUT, None), deadline).await.ok()?;
            let request = Request::WhoAmI {};
            let reply = link.call(&request).await.ok()?.decode(request.op());
            // If this fails, the session expires by itself.
            let _ = link.call(&Request::CloseSession {}).await;
            let Ok(Response::WhoAmI { identities }) = reply else { return None };
            let own = identities.into_iter().filter(|identity| identity.scheme == scheme);
            Some(own.map(|identity| identity.user.unwrap_or_default()).collect())
        };
        timeout(deadline.remaining(), ask).await.unwrap_or_default()
    }

    /// Stops serving the cell, and disconnects the clients that have their own links.
    pub(super) fn withhold(&self, why: Error) {
        self.warn(format_args!("it is not served: {}", why.detail().unwrap_or_default()));
        self.settings.withheld.set(&self.config.name, Some(why));
        self.shared.on_refused(Moment::now());
        self.links.lock().values().for_each(|link| link.peer.cut());
    }

    /// Returns the requests that create the cell's root on an empty ensemble, the root last. They use the cell's `acl`.
    ///
    /// A missing chroot is not created, because it may be a typo.
    fn root_creates(&self) -> Vec<Request> {
        // The shared link has no identity but the certificate that all clients share.
        let needs_identity = self.root_acl.lock().iter().flatten().any(|it| it.scheme == "auth");
        if self.is_enforcing() || needs_identity {
            return Vec::new();
        }
        let mut path = self.chroot.clone();
        let mount = self.config.mount();
        let create = |name| {
            path = format!("{path}/{name}");
            let acl = self.root_acl.lock().clone().unwrap_or_else(Acl::open);
            let acl = Some(acl.into_iter().map(Into::into).collect());
            Request::Create { path: path.clone(), data: Some(Bytes::new()), acl, flags: 0 }
        };
        mount.to().components().map(create).collect()
    }

    /// Returns the requests that create the root again on a wiped ensemble, if a cell port has needed it.
    pub(super) fn root_recreates(&self) -> Vec<Request> {
        if self.root_ensured.initialized() { self.root_creates() } else { Vec::new() }
    }

    /// Creates the cell's root once, if the ensemble is empty and anyone may create it.
    ///
    /// Clients of a cell port cannot create it themselves, because they see it as `/`.
    pub(crate) async fn ensure_root(&self) {
        let ensure = async || {
            let creates = self.root_creates();
            let Some(path) = creates.last().and_then(Request::path) else { return Ok(()) };
            let exists = Request::Exists { path: path.into(), watch: false };
            let found = self.call(&[exists]).await?;
            if found.iter().any(|it| it.reply.code == ErrorCode::NO_NODE) {
                // Another cell may have taken the ensemble since the shared link checked it.
                let replies = self.call(&self.top_level_reads()).await?;
                let [listed, zk] = &replies[..] else { return Err(Unavailable) };
                let top_level = top_level_of(&listed.reply, &zk.reply).ok_or(Unavailable)?;
                if self.config.explain_missing_root(&top_level).is_none() {
                    self.call(&creates).await?;
                }
            }
            Ok::<(), Unavailable>(())
        };
        // After a failure, the next client tries again.
        let _ = self.root_ensured.get_or_try_init(ensure).await;
    }

    /// Returns the requests whose replies [`top_level_of`] needs.
    pub(super) fn top_level_reads(&self) -> [Request; 2] {
        [
            Request::GetChildren { path: self.below_chroot("/"), watch: false },
            Request::Exists { path: self.below_chroot(Cells::PREFIX), watch: false },
        ]
    }

    /// Returns the path of the root for a client that has the cell's connect string. It is empty for `/`.
    pub(crate) fn root_below_chroot(&self) -> &str {
        self.as_root.server_root().strip_prefix(&self.chroot).unwrap_or_default()
    }

    /// Returns the path on the servers for a path below the chroot.
    pub(crate) fn below_chroot(&self, path: &str) -> String {
        if path == "/" && !self.chroot.is_empty() {
            return self.chroot.clone();
        }
        [&self.chroot, path].concat()
    }
}

/// Returns the top level of an ensemble, or `None` if one of the replies reveals nothing.
pub(super) fn top_level_of(listed: &RawReply, zk: &RawReply) -> Option<TopLevel> {
    let top_level = match listed.decode(OpCode::GetChildren) {
        Ok(Response::GetChildren { children }) => TopLevel::Names(children),
        Err(ErrorCode::NO_AUTH) => TopLevel::Denied,
        Err(ErrorCode::NO_NODE) => TopLevel::NoChroot,
        _ => return None,
    };
    match zk.decode(OpCode::Exists) {
        Ok(Response::Exists { stat }) => Some(top_level.without_empty_zk(Some(stat))),
        Err(ErrorCode::NO_AUTH | ErrorCode::NO_NODE) => Some(top_level),
        _ => None,
    }
}

/// Returns the path of the root of `cell` on its servers, with their chroot. It is empty for `/`.
pub(crate) fn root_of(cell: &CellConfig) -> String {
    let chroot = match &cell.address {
        Address::Zk(hosts) => hosts.chroot().as_str().trim_end_matches('/'),
        _ => "",
    };
    format!("{chroot}{}", cell.mount().to()).trim_end_matches('/').into()
}
