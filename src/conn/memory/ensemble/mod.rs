//! `MemoryEnsemble`: an in-process stand-in for a ZooKeeper ensemble.
//!
//! This file has the public handle, which advances the clock and expires sessions. The nodes, sessions and
//! watches are in `EnsembleState`, under one lock. `link` adds the methods that open connections.

pub(crate) mod access;
pub(super) mod age;
mod clock;
pub(super) mod disconnected;
pub(super) mod events;
pub(super) mod expiry;
pub(crate) mod json;
mod lifetime;
pub(super) mod local_sessions;
mod quotas;
pub(super) mod session_params;
pub(crate) mod state;
pub(crate) mod transaction;
pub(crate) mod tree;
mod watches;

use std::fmt;
use std::ops::DerefMut;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::task::AbortHandle;
use zkcells_wire::rules::MultiReadLimits;

use crate::model::{Error, ErrorKind, Moment, Result, Session, SessionState, paused_clock};
use crate::runtime::background::{sleep, spawn_here};
use events::EventDelivery;
use local_sessions::LocalSessions;
use session_params::SessionParams;
use state::{EnsembleState, LocalClient};

/// An in-process ensemble with ZooKeeper's semantics.
///
/// Clones refer to the same ensemble. It exists while any clone or connection does.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, MemoryEnsemble, Mode};
/// let ensemble = MemoryEnsemble::from_json(r#"{"/zk/nyc/motd": "hello"}"#)?;
/// let alice = ensemble.connect();
/// let bob = ensemble.connect();
/// alice.create("/zk/nyc/alice", "", Mode::Ephemeral).await?;
/// assert_eq!(bob.children("/zk/nyc").await?.names, ["alice", "motd"]);
/// alice.expire();
/// assert_eq!(bob.children("/zk/nyc").await?.names, ["motd"]);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct MemoryEnsemble(Arc<SharedEnsemble>);

/// The data that all clones of a `MemoryEnsemble` share.
struct SharedEnsemble {
    /// The name in messages: a number, or the file from which the ensemble was loaded.
    name: String,
    last_session: AtomicI64,
    state: Mutex<EnsembleState>,
    listeners: Mutex<Vec<Weak<dyn ClockListener>>>,
    /// The task of `schedule_expiry`, and when it wakes up.
    expiry_timer: Mutex<Option<(Moment, AbortHandle)>>,
}

/// The link of a `MemoryConn`, as far as the ensemble knows it.
pub(super) trait ClockListener: Send + Sync {
    /// Shortens delays and leases by `by`. Called without the ensemble's lock.
    fn clock_advanced(&self, by: Duration);
}

impl MemoryEnsemble {
    /// A new ensemble with only `/` and `/zookeeper`.
    pub fn new() -> Self {
        Self::with_name(None)
    }

    /// Creates an ensemble from a JSON object of paths and values.
    ///
    /// Strings are stored as text, and other values as they are written, without white space. Missing parents become
    /// empty nodes. Paths are those on the server, for example `/zk/nyc/vt/tablets/100`, with at most 1,000 levels.
    ///
    /// # Errors
    ///
    /// `BadData`, with the key and what was expected.
    pub fn from_json(text: &str) -> Result<Self> {
        Self::from_text(None, text, "JSON text")
    }

    /// Like [`from_json`](Self::from_json), from a file.
    ///
    /// # Errors
    ///
    /// `Io` if the file cannot be read, or is larger than 256 MiB. `BadData`, with the file, the key and what was expected.
    pub fn load(file: impl AsRef<Path>) -> Result<Self> {
        let file = file.as_ref();
        let source = file.display().to_string();
        let text = json::read_tree_file(file)?;
        Self::from_text(Some(source.clone()), &text, &source)
    }

    /// Simulates `version` of ZooKeeper instead of 3.8.0. Sessions opened from now on report that version.
    ///
    /// For a [`MemoryConn`](crate::MemoryConn), these rules change:
    ///
    /// - Since 3.8.4 and 3.9.2, `exists` needs the permission `READ`.
    /// - Since 3.9.4, ACLs may name IPv6 networks.
    /// - Since 3.8.8 and 3.9.7, [multi-reads are limited](Self::with_multi_read_limits), and the nodes of a quota
    ///   reject malformed data.
    /// - Since 3.10, a container that never had a child is deleted after five minutes.
    #[must_use]
    pub fn with_version(self, version: [u32; 3]) -> Self {
        self.state().version = version;
        self
    }

    /// Limits the number of `reads` in a multi-read, and the `bytes` of data and names in its reply. 0 means no limit.
    ///
    /// These are the properties `zookeeper.multiRead.maxOps` and `zookeeper.multiRead.maxResponseBytes`. By default, they
    /// are 1,000 and 64 MiB if the ensemble [simulates](Self::with_version) a version that has them.
    ///
    /// A connection splits `read_many` to fit, so the limits affect only the consistent snapshots of mirrors and
    /// backups, and the network clients of a test server.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{MemoryEnsemble, tree};
    /// let ensemble = MemoryEnsemble::from_json(r#"{"/app/a": "", "/app/b": "", "/app/c": ""}"#)?;
    /// let conn = ensemble.with_multi_read_limits(2, 1024).connect();
    /// assert_eq!(tree::walk(&conn, "/app").await?.len(), 3);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_multi_read_limits(self, reads: usize, bytes: usize) -> Self {
        self.state().multi_read_limits = Some(MultiReadLimits { reads, bytes });
        self
    }

    /// Sets how often emptied containers are deleted, like `znode.container.checkIntervalMs`; by default every minute.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::time::Duration;
    /// use zkcells::{ConnExt, MemoryEnsemble, Mode, Version};
    /// let conn = MemoryEnsemble::new().with_container_check_interval(Duration::from_secs(1)).connect();
    /// conn.create("/jobs", "", Mode::Container).await?;
    /// conn.create("/jobs/a", "", Mode::Persistent).await?;
    /// conn.delete("/jobs/a", Version::Any).await?;
    /// conn.ensemble().advance(Duration::from_secs(2));
    /// assert_eq!(conn.exists("/jobs").await?, None);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_container_check_interval(self, interval: Duration) -> Self {
        self.state().set_container_check_interval(interval);
        self
    }

    /// Enforces the hard limits of quotas, like a server with `enforceQuota=true`.
    ///
    /// A create or a set that would exceed a limit fails with `QuotaExceeded`. As in ZooKeeper, each operation of a
    /// multi is checked against the usage before the multi, so a multi can exceed a limit. Usage is counted even
    /// without this setting.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{ConnExt, ErrorKind, MemoryEnsemble, Mode};
    /// let ensemble = MemoryEnsemble::from_json(r#"{
    ///     "/app": "",
    ///     "/zookeeper/quota/app/zookeeper_limits": "count=-1,bytes=-1=;countHardLimit=2",
    ///     "/zookeeper/quota/app/zookeeper_stats": ""
    /// }"#)?;
    /// let conn = ensemble.with_enforced_quotas().connect();
    /// conn.create("/app/a", "", Mode::Persistent).await?;
    /// let err = conn.create("/app/b", "", Mode::Persistent).await.unwrap_err();
    /// assert_eq!(err.kind(), ErrorKind::QuotaExceeded);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_enforced_quotas(self) -> Self {
        self.state().enforces_quotas = true;
        self
    }

    fn with_name(file: Option<String>) -> Self {
        static ENSEMBLES: AtomicI64 = AtomicI64::new(0);
        let number = ENSEMBLES.fetch_add(1, Ordering::Relaxed) + 1;
        MemoryEnsemble(Arc::new(SharedEnsemble {
            name: file.unwrap_or_else(|| format!("#{number}")),
            // Different ensembles of a process never share session ids, so that mixing them up is detected.
            last_session: AtomicI64::new((number & 0xff_ffff) << 32),
            state: Mutex::new(EnsembleState::new()),
            listeners: Mutex::default(),
            expiry_timer: Mutex::default(),
        }))
    }

    fn from_text(file: Option<String>, text: &str, source: &str) -> Result<Self> {
        let nodes = json::parse(text, source)?;
        let ensemble = Self::with_name(file);
        ensemble.state().fill(nodes).map_err(|err| {
            let detail = format!("key {:?}: {err}", err.path());
            Error::new("load", source, ErrorKind::BadData).with_detail(detail)
        })?;
        Ok(ensemble)
    }

    /// Advances the ensemble's clock, and deletes the containers and TTL nodes that expire by
    /// then.
    ///
    /// Disconnected sessions expire after their timeout, and their leases after half of it. Replies
    /// that a connection [delays](crate::MemoryConn::delay) come when they are due. Connected sessions do
    /// not expire.
    ///
    /// The clock shows real time, or Tokio's [paused time](crate::MemoryConn#paused-time), plus all advances.
    /// Call deadlines ignore the advances.
    pub fn advance(&self, by: Duration) {
        self.state().advance(by);
        let listeners: Vec<_> = self.0.listeners.lock().iter().filter_map(Weak::upgrade).collect();
        for listener in listeners {
            listener.clock_advanced(by);
        }
        self.schedule_expiry();
    }

    /// Under Tokio's paused clock, starts a timer for the next expiry of a session or a node.
    ///
    /// Otherwise that clock would jump past the expiry while all clients wait for its events.
    pub(super) fn schedule_expiry(&self) {
        if !paused_clock::is_followed() {
            return;
        }
        let Some(wait) = self.state().until_next_expiry() else { return };
        let due = Moment::after(wait);
        let mut timer = self.0.expiry_timer.lock();
        if timer.as_ref().is_some_and(|(at, task)| *at <= due && !task.is_finished()) {
            return;
        }
        let ensemble = Arc::downgrade(&self.0);
        let task = spawn_here(async move {
            sleep(due.remaining()).await;
            let Some(ensemble) = ensemble.upgrade().map(MemoryEnsemble) else { return };
            ensemble.0.expiry_timer.lock().take();
            ensemble.state().expire_due();
            ensemble.schedule_expiry();
        });
        if let Some((_, later)) = timer.replace((due, task.abort_handle())) {
            later.abort();
        }
    }

    /// Expires a session, as a server does after the session timeout. Returns `false` if there is no such session.
    ///
    /// Its ephemeral nodes are deleted and its watches report `SessionEnded`. Later calls on its connection get a
    /// new session with a higher generation. A connection that is [lost](crate::MemoryConn::lose_connection)
    /// learns of it when it is restored.
    pub fn expire(&self, session: i64) -> bool {
        self.state().end_session(session, SessionState::Expired)
    }

    /// Opens a session for a connection that gets its watch events through `events`.
    pub(super) fn open(
        &self,
        params: &SessionParams,
        generation: u64,
        events: &Arc<EventDelivery>,
    ) -> Session {
        let number = self.0.last_session.fetch_add(1, Ordering::Relaxed) + 1;
        let id = (self.state().first_server_id << 56) | number;
        let timeout = params.options.timeout();
        let cell = params.options.label.clone().unwrap_or_else(|| self.to_string());
        let (sender, session) = Session::channel(cell, id, timeout, generation, Moment::now());
        let mut state = self.state();
        let version = state.version.map(|part| part.to_string()).join(".");
        sender.on_version_request(move || std::future::ready(Some(version.clone())));
        state.open(LocalClient {
            session: session.clone(),
            identities: params.identities.clone().into(),
            events: events.clone(),
            sender: Some(sender),
            expiry_key: None,
            is_upgraded: false,
        });
        session
    }

    /// Adds a listener that `advance` notifies.
    pub(super) fn add_clock_listener(&self, listener: Weak<impl ClockListener + 'static>) {
        let mut listeners = self.0.listeners.lock();
        if listeners.len() == listeners.capacity() {
            listeners.retain(|listener| listener.strong_count() > 0);
        }
        listeners.push(listener);
    }

    /// Locks the state of the ensemble.
    pub(super) fn state(&self) -> MutexGuard<'_, EnsembleState> {
        self.0.state.lock()
    }

    /// The number of watches, dropped ones included.
    #[cfg(test)]
    pub(super) fn watch_count(&self) -> usize {
        self.state().watches.count
    }

    /// Gives the ensemble local sessions.
    ///
    /// A local session cannot move to another server, and a [`MemoryConn`](crate::MemoryConn) moves at each
    /// reconnect. The ensemble also applies the [late writes](crate::MemoryConn::deliver_dropped) of sessions that
    /// have ended.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::internal::LocalSessions;
    /// use zkcells::{ConnExt, MemoryEnsemble};
    /// let conn = MemoryEnsemble::new().with_local_sessions(LocalSessions::Upgrading).connect();
    /// let session = conn.session("/").await?;
    /// conn.cut();
    /// assert!(session.state().is_over());
    /// # Ok(()) }
    /// ```
    #[must_use]
    #[doc(hidden)] // A test hook.
    pub fn with_local_sessions(self, local_sessions: LocalSessions) -> Self {
        self.state().local_sessions = local_sessions;
        self
    }

    /// Locks the nodes and sessions, for a server. All other users of the ensemble block until the result is dropped.
    ///
    /// ```
    /// let ensemble = zkcells::MemoryEnsemble::from_json(r#"{"/motd": "hello"}"#)?;
    /// assert_eq!(ensemble.lock().node("/").unwrap().names(), ["motd", "zookeeper"]);
    /// # Ok::<(), zkcells::Error>(())
    /// ```
    #[doc(hidden)] // For the test server, which shares the inside of the ensemble.
    pub fn lock(&self) -> impl DerefMut<Target = EnsembleState> + '_ {
        self.state()
    }
}

impl Default for MemoryEnsemble {
    fn default() -> Self {
        MemoryEnsemble::new()
    }
}

impl fmt::Display for MemoryEnsemble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "memory({})", self.0.name)
    }
}

impl fmt::Debug for MemoryEnsemble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryEnsemble").field("name", &self.0.name).finish_non_exhaustive()
    }
}
