//! The anonymous connection behind the HTTP interface. It exists only while HTTP is in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::cell::GatewaySettings;
use crate::cells::{Address, CellConfig, Cells};
use crate::conn::cached::{CacheOptions, CachedConn, Notification};
use crate::conn::global::Replicate;
use crate::conn::meta::MetaConn;
use crate::conn::meta::dialer::{self, CellConnection, Dialer};
use crate::model::{Deadline, Error, ZkPath};

/// How long the connection stays open after the last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The connection's cache gets the gateway's cache budget divided by this number.
const BUDGET_SHARE: u64 = 4;

/// Opens sessions without the configured credentials.
#[derive(Debug)]
struct AnonymousDialer(Arc<dyn Dialer>);

impl Dialer for AnonymousDialer {
    fn dial(&self, cell: &CellConfig) -> Option<Result<CellConnection, Error>> {
        let cell = CellConfig { auth: Vec::new(), ..cell.clone() };
        if !matches!(cell.address, Address::Replicated(_)) {
            return self.0.dial(&cell);
        }
        // A replicator without credentials could not copy private nodes.
        let dialled =
            dialer::replicated(&cell, None, |options| options.replicate = Replicate::Never);
        Some(dialled.map(|(conn, _)| CellConnection::new(conn)))
    }
}

/// A connection to all cells, with and without a cache.
pub(super) struct HttpSource {
    pub(super) uncached: Arc<MetaConn>,
    pub(super) conn: CachedConn,
    /// The bytes that this cache reserves, and the gateway's count of them.
    reserved: (u64, Arc<AtomicU64>),
}

impl Drop for HttpSource {
    fn drop(&mut self) {
        self.reserved.1.fetch_sub(self.reserved.0, Ordering::Relaxed);
    }
}

/// The current `HttpSource`, with the time of its last use.
#[derive(Default)]
pub(super) struct LazyHttpSource(Mutex<Option<(Arc<HttpSource>, Deadline)>>);

impl LazyHttpSource {
    pub(super) fn get_or_open(&self, open: impl FnOnce() -> HttpSource) -> Arc<HttpSource> {
        let mut current = self.0.lock();
        let source = current.take().map_or_else(|| Arc::new(open()), |(source, _)| source);
        current.insert((source, Deadline::now())).0.clone()
    }

    pub(super) fn replace_cells(&self, cells: &Cells) {
        if let Some((source, _)) = &*self.0.lock() {
            source.uncached.replace(cells.clone());
        }
    }

    /// Closes the connection if it has not been used for a while. Its watches cost a frame for each write.
    pub(super) fn close_if_idle(&self) {
        let is_idle = |(source, used): &mut (Arc<HttpSource>, Deadline)| {
            Arc::strong_count(source) == 1 && used.elapsed() > IDLE_TIMEOUT
        };
        self.0.lock().take_if(is_idle);
    }
}

impl HttpSource {
    /// Connects to `cells`, and broadcasts each changed path to `changes`.
    pub(super) fn new(
        cells: Cells,
        settings: &GatewaySettings,
        changes: broadcast::Sender<ZkPath>,
    ) -> HttpSource {
        let anonymous = |dialer| Arc::new(AnonymousDialer(dialer)) as Arc<dyn Dialer>;
        let dialers = dialer::defaults(None).into_iter().map(anonymous).collect();
        let uncached = Arc::new(MetaConn::with_dialers(cells, dialers));
        let max_bytes = settings.cache.max_bytes / BUDGET_SHARE;
        settings.cached_bytes.fetch_add(max_bytes, Ordering::Relaxed);
        let listener = Box::new(move |notification: Notification<'_>| {
            let path = match notification {
                Notification::Changed(event) => &event.path,
                Notification::Missed(root) => root,
            };
            // Fails if no stream is open.
            let _ = changes.send(path.clone());
        });
        let options = CacheOptions { max_bytes, ..settings.cache.clone() };
        let conn = CachedConn::with_listener(uncached.clone(), options, listener);
        HttpSource { uncached, conn, reserved: (max_bytes, settings.cached_bytes.clone()) }
    }
}
