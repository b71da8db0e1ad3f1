//! `Upstream`: a cached connection from the gateway to all cells, shared by clients with equal credentials.
//!
//! It also stores the watches of these clients and the last `Stat` seen for each watched node. The module
//! `events` compares these stats to detect missed changes.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::auth::{Auth, Secret};
use crate::cells::{CellConfig, Cells};
use crate::conn::cached::{CacheOptions, CachedConn, Listener};
use crate::conn::dialer::{self, CellConnection, Dialer};
use crate::conn::meta::MetaConn;
use crate::error::Error;
use crate::node::Stat;
use crate::path::ZkPath;
use crate::wire::watches::{Kinds, Watches};

/// The credentials of a client, as `user:password`. Clients with equal ones share sessions.
pub(super) type Credentials = BTreeSet<String>;

/// Opens sessions with the credentials of a client, and never with those of this process.
#[derive(Debug)]
struct ClientDialer {
    dialer: Arc<dyn Dialer>,
    auth: Vec<Auth>,
    timeout: Option<std::time::Duration>,
}

impl Dialer for ClientDialer {
    fn dial(&self, cell: &CellConfig) -> Option<Result<CellConnection, Error>> {
        let mut cell = CellConfig { auth: self.auth.clone(), ..cell.clone() };
        cell.session_timeout = self.timeout.or(cell.session_timeout);
        self.dialer.dial(&cell)
    }
}

/// Returns a connection to all cells that authenticates with `credentials`.
pub(super) fn connect(
    cells: Cells,
    credentials: &Credentials,
    timeout: Option<std::time::Duration>,
) -> Arc<MetaConn> {
    let digest = |credential: &String| Auth::new("digest", Secret::new(credential));
    let auth: Vec<Auth> = credentials.iter().map(digest).collect();
    let dialers = dialer::defaults(None).into_iter().map(|dialer| {
        let dialer: Arc<dyn Dialer> =
            Arc::new(ClientDialer { dialer, auth: auth.clone(), timeout });
        dialer
    });
    Arc::new(MetaConn::with_dialers(cells, dialers.collect()))
}

/// A shared connection to all cells. `uncached` is uncached; `conn` is the cache in front of it.
pub(super) struct Upstream {
    pub(super) uncached: Arc<MetaConn>,
    pub(super) conn: CachedConn,
    watched: Mutex<Watched>,
}

/// The watches of all clients of one upstream.
#[derive(Default)]
struct Watched {
    watches: Watches,
    /// The newest stat of each watched node that a client has seen. `None` means that the node was absent.
    seen: HashMap<Arc<str>, Option<Stat>>,
}

/// A client's watches on one path, with the last seen stat of the node if one was recorded.
pub(super) type SavedWatch = (Arc<str>, Kinds, Option<Option<Stat>>);

impl Upstream {
    pub(super) fn new(
        cells: Cells,
        credentials: &Credentials,
        cache: CacheOptions,
        listener: Listener,
    ) -> Upstream {
        let uncached = connect(cells, credentials, None);
        let conn = CachedConn::with_listener(uncached.clone(), cache, listener);
        Upstream { uncached, conn, watched: Mutex::default() }
    }

    fn watched(&self) -> MutexGuard<'_, Watched> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds watches of a client. Returns whether some are new; `None` if there are too many.
    pub(super) fn watch(
        &self,
        client: i64,
        path: &str,
        kinds: Kinds,
        limit: usize,
    ) -> Option<bool> {
        let watches = &mut self.watched().watches;
        if watches.count_of(client) >= limit {
            return None;
        }
        let is_new = !watches.has(client, path, kinds);
        watches.add(client, path, kinds);
        Some(is_new)
    }

    /// Removes watches of a client. Returns whether there was one.
    pub(super) fn unwatch(&self, client: i64, path: &str, kinds: Kinds) -> bool {
        self.watched().watches.remove(client, path, kinds)
    }

    pub(super) fn has_watch(&self, client: i64, path: &str, kinds: Kinds) -> bool {
        self.watched().watches.has(client, path, kinds)
    }

    /// Remembers the state of a watched node that a client sees.
    pub(super) fn record_stat(&self, path: &str, stat: Option<Stat>) {
        let Watched { watches, seen } = &mut *self.watched();
        if !watches.is_watched(path) {
            return;
        }
        match seen.get_mut(path) {
            // Replies can arrive in another order than the reads were answered.
            Some(Some(known)) if stat.is_some_and(|stat| is_older(&stat, known)) => {}
            Some(known) => *known = stat,
            None => drop(seen.insert(path.into(), stat)),
        }
    }

    /// Removes all watches of a client, and returns them.
    pub(super) fn remove_watches(&self, client: i64) -> Vec<SavedWatch> {
        let Watched { watches, seen } = &mut *self.watched();
        let ended = watches.end(client).into_iter();
        ended
            .map(|(path, kinds)| {
                let stat = seen.get(&path).copied();
                if !watches.is_watched(&path) {
                    seen.remove(&path);
                }
                (path, kinds, stat)
            })
            .collect()
    }

    /// Returns the clients to notify of an event, and removes the one-shot watches that fired.
    pub(super) fn fire(&self, path: &ZkPath, kind: crate::watch::EventKind) -> Vec<i64> {
        let Watched { watches, seen } = &mut *self.watched();
        let clients = watches.fire(path, kind);
        if !clients.is_empty() && !watches.is_watched(path.as_str()) {
            seen.remove(path.as_str());
        }
        clients
    }

    /// The watched nodes at and below `root`, with the states that clients have seen.
    pub(super) fn recorded_stats(&self, root: &ZkPath) -> Vec<(ZkPath, Option<Stat>)> {
        let watched = self.watched();
        let paths =
            watched.seen.iter().filter_map(|(path, stat)| Some((ZkPath::new(path).ok()?, *stat)));
        paths.filter(|(path, _)| path.is_in(root)).collect()
    }

    /// Returns the clients with persistent watches at, above or below `root`.
    pub(super) fn persistent_watchers(&self, root: &ZkPath) -> BTreeSet<i64> {
        let watched = self.watched();
        let concerned = watched.watches.persistent().filter(|(path, _)| {
            ZkPath::new(path).is_ok_and(|path| path.is_in(root) || root.is_in(&path))
        });
        concerned.map(|(_, client)| client).collect()
    }

    /// The number of watched paths, counted for each client.
    pub(super) fn watches(&self) -> usize {
        self.watched().watches.count()
    }
}

/// Whether `stat` is an earlier state than `known`.
fn is_older(stat: &Stat, known: &Stat) -> bool {
    (stat.czxid, stat.mzxid, stat.pzxid) < (known.czxid, known.mzxid, known.pzxid)
}
