//! The connections behind the HTTP interface: an anonymous one, and one for each user's digest credentials.
//!
//! They exist only while they are in use. None has the credentials of the configuration.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::broadcast;
use zkcells::internal::{CellConfig, CellConnection, Dialer, Notification, default_dialer};
use zkcells::{
    Auth, CacheOptions, CachedConn, CellName, Cells, ConnCache, Error, MetaConn, Moment,
    ScopedConn, ZkPath,
};

use crate::certificates::{Certificates, WithheldCells};

/// How long the connection stays open after the last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The anonymous cache gets the gateway's cache budget divided by this number. All others together get the same.
const BUDGET_SHARE: u64 = 4;

/// How many different credentials may be in use. Each has a session in every cell that it reads.
const MAX_USERS: usize = 16;

/// How many changed paths are buffered for a slow HTTP stream. With more, its subtree counts as changed.
const MAX_BUFFERED_CHANGES: usize = 1024;

/// Opens sessions with a user's credentials or none, instead of the configured credentials.
#[derive(Debug)]
struct UserDialer {
    inner: Arc<dyn Dialer>,
    settings: SessionSettings,
}

/// How the sessions of a source differ from the configuration.
#[derive(Clone, Debug)]
pub(super) struct SessionSettings {
    pub(super) auth: Option<Auth>,
    pub(super) allows_writes: bool,
    pub(super) certificates: Certificates,
    pub(super) withheld: Arc<WithheldCells>,
}

impl Dialer for UserDialer {
    fn dial(&self, cell: &CellConfig) -> Result<CellConnection, Error> {
        self.settings.certificates.check(cell)?;
        self.settings.withheld.check(&cell.name)?;
        let mut cell = cell.clone();
        cell.auth = self.settings.auth.iter().cloned().collect();
        if self.settings.allows_writes {
            // An undo must be able to restore null data. With a tunnel, members of all versions apply the writes.
            // That costs a local port for each session.
            cell.session = cell.session.with_null_data().with_tunnel();
        }
        self.inner.dial(&cell)
    }
}

/// A connection to all cells, with and without a cache.
pub(super) struct HttpSource {
    pub(super) uncached: Arc<MetaConn>,
    pub(super) conn: CachedConn,
    /// The user name of the credentials.
    pub(super) user: Option<String>,
    pub(super) auth: Option<Auth>,
    /// Broadcasts changed paths to the `/v1/changes` streams.
    pub(super) changes: broadcast::Sender<ZkPath>,
    /// The bytes that this cache reserves.
    reserved_bytes: u64,
    /// The gateway's count of cached bytes, which includes `reserved_bytes` until this source is dropped.
    gateway_bytes: Arc<AtomicU64>,
}

impl Drop for HttpSource {
    fn drop(&mut self) {
        self.gateway_bytes.fetch_sub(self.reserved_bytes, Ordering::Relaxed);
    }
}

/// Whom a limit applies to. One client gets at most half of each limit, so it cannot lock out all others.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum HttpClient {
    Login(String),
    /// A client whose login has no name.
    Address(IpAddr),
}

/// A connection with the time of its last use.
struct UsedSource {
    source: Arc<HttpSource>,
    used: Moment,
    opened_by: HttpClient,
    /// The cells that were withheld at its start. It may have sessions with all others.
    withheld: Vec<CellName>,
}

impl UsedSource {
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.source) > 1
    }
}

/// The open connections, by the hash of their credentials. So the time of a lookup reveals no password.
#[derive(Default)]
pub(super) struct HttpSources(Mutex<HashMap<Option<String>, UsedSource>>);

impl HttpSources {
    /// Returns the connection with the credentials of `settings`. Returns `None` if too many are in use, in all or by `client`.
    pub(super) fn get_or_open(
        &self,
        settings: SessionSettings,
        client: HttpClient,
        cells: Cells,
        (cache, cached_bytes): (&CacheOptions, &Arc<AtomicU64>),
    ) -> Option<Arc<HttpSource>> {
        let key = settings
            .auth
            .as_ref()
            .map(|auth| super::reply::sha256(auth.secret.expose().as_bytes()));
        let mut all = self.0.lock();
        let withheld = settings.withheld.names();
        all.retain(|_, it| it.withheld == withheld);
        if key.is_some() && !all.contains_key(&key) {
            let users = || all.iter().filter(|(key, _)| key.is_some());
            let is_at_client_limit =
                users().filter(|(_, it)| it.opened_by == client).count() >= MAX_USERS / 2;
            if is_at_client_limit || users().count() >= MAX_USERS {
                // Evicts the least recently used idle connection. A client at its limit may only evict its own.
                let may_close = |it: &UsedSource| {
                    !it.is_in_use() && (!is_at_client_limit || it.opened_by == client)
                };
                let idle = users().filter(|(_, it)| may_close(it));
                let oldest = idle.min_by_key(|(_, it)| it.used)?.0.clone();
                all.remove(&oldest);
            }
        }
        let entry = all.entry(key).or_insert_with(|| UsedSource {
            source: Arc::new(HttpSource::new(cells, settings, (cache, cached_bytes))),
            used: Moment::now(),
            opened_by: client,
            withheld,
        });
        entry.used = Moment::now();
        Some(entry.source.clone())
    }

    pub(super) fn replace_cells(&self, cells: &Cells) {
        for UsedSource { source, .. } in self.0.lock().values() {
            // Cannot fail: the reload of the gateway has made the same check.
            let _ = source.uncached.replace(cells.clone());
        }
    }

    /// Returns how many bytes all caches hold, which may be far less than they reserve.
    pub(super) fn cached_bytes(&self) -> u64 {
        self.0.lock().values().map(|it| it.source.conn.cached_bytes()).sum()
    }

    /// Closes the connections that have not been used for a while. Their watches cost a frame for each write.
    pub(crate) fn close_if_idle(&self) {
        self.0.lock().retain(|_, it| it.is_in_use() || it.used.elapsed() <= IDLE_TIMEOUT);
    }
}

impl HttpSource {
    fn new(
        cells: Cells,
        settings: SessionSettings,
        (cache, cached_bytes): (&CacheOptions, &Arc<AtomicU64>),
    ) -> HttpSource {
        let dialer =
            Arc::new(UserDialer { inner: default_dialer(None), settings: settings.clone() });
        let uncached = Arc::new(MetaConn::from_cache(ConnCache::with_dialer(cells, dialer)));
        let auth = settings.auth;
        let user = auth
            .as_ref()
            .and_then(|auth| Some(auth.secret.expose().split_once(':')?.0.to_string()));
        let users = if user.is_some() { MAX_USERS as u64 } else { 1 };
        let max_bytes = cache.max_bytes() / BUDGET_SHARE / users;
        let changes = broadcast::Sender::new(MAX_BUFFERED_CHANGES);
        let sender = changes.clone();
        cached_bytes.fetch_add(max_bytes, Ordering::Relaxed);
        let listener = Box::new(move |notification: Notification<'_>| {
            let path = match notification {
                Notification::Changed(event) => &event.path,
                Notification::Missed(root) => root,
            };
            // Fails if no stream is open.
            let _ = sender.send(path.clone());
        });
        let options = cache.clone().with_max_bytes(max_bytes);
        // Any number of clients can miss the cache at once.
        let bounded = ScopedConn::new(uncached.clone()).with_bulk_reads();
        let conn = CachedConn::with_listener(bounded, options, listener);
        HttpSource {
            uncached,
            conn,
            user,
            auth,
            changes,
            reserved_bytes: max_bytes,
            gateway_bytes: cached_bytes.clone(),
        }
    }
}
