//! `ConnCache`: the connection pool of `MetaConn`, with one connection per cell, created on first use.
//!
//! For a cache of node data, see `CachedConn`.
//!
//! A request of a `MetaConn` passes through these layers:
//!
//! | layer | one for each | job |
//! |---|---|---|
//! | [`CellRoute`], [`BoundConn`] | name in paths | maps paths; ends watches if a reload redirects the name |
//! | [`ReadServer`], in a pool of read servers | cell | refuses writes |
//! | [`RootCheck`], if needed | cell | reports a missing root |
//! | [`CellConnection`] | cell | talks to the servers |

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::binding::{Binding, BoundConn};
use super::cell_list::CellList;
use super::dialer::{self, CellConnection, Dialer, default_dialer};
use super::read_server::ReadServer;
use super::root_check::RootCheck;
use crate::cells::{CellConfig, Cells};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, Pending};
use crate::model::{CellName, CellState, Error, ErrorKind, Rebase, Reply, Request, Result};
use crate::runtime::join::join_all;

/// A connection pool: one connection per cell, shared by aliases such as `local`.
///
/// Cells on the same servers share a session if they have the same credentials and their subtrees do not
/// overlap. Closing the connection of one cell ends only that cell's watches, leases and ephemeral nodes.
///
/// A connection is created when its cell is first requested, and dials when it is first used. The
/// lock of the cache is not held meanwhile, so a dial never blocks `close`. Failed connections are
/// not kept.
///
/// A [`MetaConn`](crate::MetaConn) has its own pool. Create one yourself only to use the same sessions for nodes outside
/// of the tree, such as the servers' own:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{CellName, Cells, ConnCache, ConnExt, MetaConn, Mode};
/// let cells = Cells::builder().config_json(r#"{"nyc": {"addrs": "memory:", "root": "/app"}}"#).build()?;
/// let cache = ConnCache::new(cells);
/// MetaConn::from_cache(cache.clone()).create("/zk/nyc/motd", "", Mode::Persistent).await?;
/// // These paths are the servers', so they depend on the cell's `root`.
/// let servers = cache.conn(&CellName::new("nyc")?)?;
/// assert!(servers.exists("/app/motd").await?.is_some());
/// servers.get("/zookeeper/config").await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct ConnCache(Arc<Pool>);

struct Pool {
    dialer: Arc<dyn Dialer>,
    state: Mutex<PoolState>,
}

/// The configuration and the existing connections of a `ConnCache`.
struct PoolState {
    cells: Cells,
    /// Returns what to dial for a name: its ensemble, or its read server.
    config_of: fn(&Cells, &CellName) -> Result<CellConfig>,
    reload_error: Option<Error>,
    /// It has the same lock as `cells`, so that no change falls between a listing and its watch.
    cell_list: CellList,
    /// Keyed by the name that callers use. They outlive `routes`, as watches do.
    bindings: HashMap<CellName, Arc<Binding>>,
    /// `None` after `close`.
    slots: Option<BTreeMap<CellName, Slot>>,
    /// Keyed by the name that callers use. Cleared when a connection is outdated.
    routes: HashMap<Box<str>, Arc<CellRoute>>,
    /// Connections that the user has supplied in place of an address.
    supplied: HashMap<CellName, CellConnection>,
}

/// The connection to a cell under one of its names, with the path mapping for that name.
pub(crate) struct CellRoute {
    /// The name in the configuration.
    pub(crate) cell: CellName,
    pub(crate) conn: Arc<dyn Conn>,
    /// Maps the caller's paths to the connection's paths.
    pub(crate) rebase: Rebase,
    pub(super) binding: Arc<Binding>,
}

/// A connection, and the configuration for which it was created.
struct Slot {
    cell: CellConfig,
    dialled: CellConnection,
    /// The connection of the cell's routes.
    routed: Option<Arc<dyn Conn>>,
}

impl ConnCache {
    /// Returns a pool for `cells`. Does no I/O.
    #[doc(alias = "NewConnCache")]
    pub fn new(cells: Cells) -> Self {
        Self::with_dialer(cells, default_dialer(None))
    }

    /// Returns a pool that connects with `dialer`.
    #[doc(hidden)] // `Dialer` is internal. Other programs use `MetaConn::with_conn`.
    pub fn with_dialer(cells: Cells, dialer: Arc<dyn Dialer>) -> Self {
        let state = PoolState {
            cells,
            config_of: Cells::cell,
            reload_error: None,
            cell_list: CellList::default(),
            bindings: HashMap::new(),
            slots: Some(BTreeMap::new()),
            routes: HashMap::new(),
            supplied: HashMap::new(),
        };
        ConnCache(Arc::new(Pool { dialer, state: Mutex::new(state) }))
    }

    /// Returns a pool that dials the read servers of `cells`.
    pub(super) fn for_read_servers(cells: Cells) -> Self {
        let pool = Self::new(cells);
        pool.0.state.lock().config_of = Cells::read_server_config;
        pool
    }

    /// The current cells.
    pub fn cells(&self) -> Cells {
        self.0.state.lock().cells.clone()
    }

    pub(super) fn reload_error(&self) -> Option<Error> {
        self.0.state.lock().reload_error.clone()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.state.lock().slots.is_none()
    }

    pub(super) fn states(&self) -> BTreeMap<CellName, CellState> {
        let state = self.0.state.lock();
        let state_of = |name: &CellName| match state.slots.as_ref().map(|slots| slots.get(name)) {
            None => CellState::Closed,
            Some(Some(slot)) => slot.dialled.state(),
            Some(None) if (state.config_of)(&state.cells, name).is_err() => CellState::Disconnected,
            Some(None) => CellState::Unused,
        };
        let cells = state.cells.listed().into_iter();
        cells.map(|name| (name.clone(), state_of(&name))).collect()
    }

    /// Replies to a request for the virtual node `/zk`.
    pub(super) fn read_cell_list(&self, request: &Request) -> Result<Reply> {
        let state = &mut *self.0.state.lock();
        if state.slots.is_none() {
            return Err(request.error(ErrorKind::Closed));
        }
        state.cell_list.respond(&state.cells, request)
    }

    /// Uses `conn` for the cell `name`, in place of its address.
    pub(super) fn supply(&self, name: &str, conn: CellConnection) -> Result<()> {
        let state = &mut *self.0.state.lock();
        let cell = (state.config_of)(&state.cells, &CellName::new(name)?)?;
        let Some(slots) = state.slots.as_mut() else {
            return Err(Error::new("cell", name, ErrorKind::Closed));
        };
        let Entry::Vacant(place) = slots.entry(cell.name.clone()) else {
            let err = Error::new("cell", name, ErrorKind::BadArguments);
            return Err(err.with_detail(
                "it has a connection already; call with_conn before the cell is used",
            ));
        };
        state.supplied.insert(cell.name.clone(), conn.clone());
        place.insert(Slot::new(cell, conn));
        Ok(())
    }

    /// Returns the route for `name`, the cell name or alias in a path.
    pub(crate) fn route(&self, name: &str) -> Result<Arc<CellRoute>> {
        let state = &mut *self.0.state.lock();
        if let Some(route) = state.routes.get(name) {
            return Ok(route.clone());
        }
        let cell_name = CellName::new(name)?;
        let config = (state.config_of)(&state.cells, &cell_name)?;
        let rebase = Rebase::new(Cells::path_of(&cell_name), config.mount().to().clone());
        let cell = config.name.clone();
        let conn = self.0.routed_conn(state, &config)?;
        let binding = state.bindings.entry(cell_name).or_insert_with(|| Binding::new(&config));
        let conn = Arc::new(BoundConn { inner: conn, binding: binding.clone() });
        let route = Arc::new(CellRoute { cell, conn, rebase, binding: binding.clone() });
        state.routes.insert(name.into(), route.clone());
        Ok(route)
    }

    /// Returns the connection to `cell`. It takes paths as on the cell's servers.
    ///
    /// Closing the connection closes it for all users; the next call creates a new connection.
    ///
    /// # Errors
    ///
    /// `UnknownCell`, `Config` if the cell has an [unreadable secret](crate::cells#unreadable-secrets), `Closed` after
    /// [`close`](Self::close), and the errors of creating a connection.
    #[doc(alias = "ConnForPath")]
    pub fn conn(&self, cell: &CellName) -> Result<Arc<dyn Conn>> {
        let state = &mut *self.0.state.lock();
        let config = (state.config_of)(&state.cells, cell)?;
        self.0.conn(state, config)
    }

    /// Replaces the configuration, also for each [`MetaConn`](crate::MetaConn) on this pool and for its views.
    ///
    /// Connections to unchanged cells continue. If only the address of a cell has changed, its
    /// connection moves there and keeps its session, if possible. Other connections are closed
    /// once their pending requests have completed; their sessions end.
    ///
    /// # Errors
    ///
    /// `Config` if a cell that is usable now has an [unreadable secret or TLS file](crate::cells#unreadable-secrets) in
    /// `cells`. The old configuration stays.
    pub fn replace(&self, cells: Cells) -> Result<()> {
        // The check opens files, so it must not hold the lock that every request takes.
        self.cells().check_replacement(&cells)?;
        Self::apply(&mut self.0.state.lock(), cells);
        Ok(())
    }

    /// Applies the result of a reload of `before`. Returns `false` instead if `before` has been replaced.
    pub(super) fn finish_reload(&self, before: &Cells, read: Result<Cells>) -> bool {
        let state = &mut *self.0.state.lock();
        if !state.cells.is_clone_of(before) {
            return false;
        }
        match read {
            Ok(cells) => Self::apply(state, cells),
            Err(err) => state.reload_error = Some(err),
        }
        true
    }

    /// Installs `cells`, ends the outdated bindings, and then keeps, moves or closes each connection.
    fn apply(state: &mut PoolState, cells: Cells) {
        state.cell_list.reloaded(&state.cells, &cells);
        state.cells = cells.clone();
        state.reload_error = None;
        state.routes.clear();
        let config_of = |name: &CellName| (state.config_of)(&cells, name);
        // The cells with ephemeral nodes whose paths now lead elsewhere. Only the end of the session releases those.
        let mut stranded = Vec::new();
        for (name, binding) in &state.bindings {
            let is_current = config_of(name).is_ok_and(|cell| binding.points_to(&cell));
            if !is_current && binding.end() {
                stranded.push(binding.cell.clone());
            }
        }
        let Some(slots) = state.slots.as_mut() else { return };
        let before: Vec<CellConfig> = slots.values().map(|slot| slot.cell.clone()).collect();
        // Cells that share a session can only move together.
        let may_move_together = |from: &CellConfig, to: &CellConfig| {
            let mut others = before.iter().filter(|other| dialer::share_session(other, from));
            others.all(|other| {
                // A removed cell is closed, so it does not matter.
                config_of(&other.name).map_or(true, |other| dialer::share_session(&other, to))
            })
        };
        slots.retain(|name, slot| {
            // A supplied connection cannot be dialled again, so it stays open for later configurations.
            if state.supplied.contains_key(name) {
                slot.routed = None;
                return true;
            }
            let stays = !stranded.contains(name)
                && config_of(name).is_ok_and(|cell| slot.reconfigure(cell, may_move_together));
            if !stays {
                for binding in state.bindings.values().filter(|binding| binding.cell == *name) {
                    binding.end();
                }
                // Closing continues in the background.
                drop(slot.dialled.conn().close());
            }
            stays
        });
        state.bindings.retain(|_, binding| !binding.has_ended());
    }

    /// Closes all connections. Later calls of [`conn`](Self::conn) fail with `Closed`.
    pub fn close(&self) -> Pending<()> {
        let slots = {
            let mut state = self.0.state.lock();
            state.routes.clear();
            state.cell_list = CellList::default();
            state.slots.take().unwrap_or_default()
        };
        let closing: Vec<_> = slots.values().map(|slot| slot.dialled.conn().close()).collect();
        Pending::new(async move {
            let closed = join_all(closing).await;
            closed.into_iter().collect()
        })
    }
}

impl Slot {
    fn new(cell: CellConfig, dialled: CellConnection) -> Self {
        Slot { cell, dialled, routed: None }
    }

    /// Changes the configuration. Returns whether the connection can still be used.
    ///
    /// `may_move` indicates whether the session may move from one address to another.
    fn reconfigure(
        &mut self,
        cell: CellConfig,
        may_move: impl Fn(&CellConfig, &CellConfig) -> bool,
    ) -> bool {
        if self.cell.has_settings_of(&cell) {
            // The check of the root names that cell in its errors.
            if self.cell.same_address.0 != cell.same_address.0 {
                self.routed = None;
            }
            self.cell = cell;
            return true;
        }
        let is_only_address = CellConfig { address: cell.address.clone(), ..self.cell.clone() }
            .has_settings_of(&cell);
        let has_moved =
            is_only_address && may_move(&self.cell, &cell) && self.dialled.change_address(&cell);
        self.cell = cell;
        self.routed = None;
        has_moved
    }
}

impl Pool {
    /// Returns the connection that all routes to a cell share, however they spell its name.
    fn routed_conn(
        self: &Arc<Self>,
        state: &mut PoolState,
        cell: &CellConfig,
    ) -> Result<Arc<dyn Conn>> {
        let conn = self.conn(state, cell.clone())?;
        let Some(slot) = state.slots.as_mut().and_then(|slots| slots.get_mut(&cell.name)) else {
            return Err(Error::new("cell", cell.name.as_str(), ErrorKind::Closed));
        };
        let routed = slot.routed.get_or_insert_with(|| {
            let conn = RootCheck::wrap(conn, cell);
            if cell.is_read_server { Arc::new(ReadServer(conn)) } else { conn }
        });
        Ok(routed.clone())
    }

    /// Returns the connection to a cell. Creates it if there is none.
    fn conn(self: &Arc<Self>, state: &mut PoolState, cell: CellConfig) -> Result<Arc<dyn Conn>> {
        let name = cell.name.clone();
        let Some(slots) = state.slots.as_mut() else {
            return Err(Error::new("cell", name.as_str(), ErrorKind::Closed));
        };
        let slot = match slots.entry(name.clone()) {
            Entry::Occupied(slot) => slot.into_mut(),
            Entry::Vacant(place) => {
                let dialled = match state.supplied.get(&name) {
                    // The supplied connection was closed. It is used anyway, so that a test never reaches real servers.
                    Some(conn) => conn.clone(),
                    None => self.dialer.dial(&cell)?,
                };
                place.insert(Slot::new(cell, dialled))
            }
        };
        let conn = slot.dialled.conn().clone();
        let pool = Arc::downgrade(self);
        Ok(Arc::new(ScopedConn::new(conn.clone()).before_close(move || {
            if let Some(pool) = pool.upgrade() {
                pool.forget(&name, &conn);
            }
        })))
    }

    /// Removes `conn`, which is being closed, unless `cell` has another connection by now.
    fn forget(&self, cell: &CellName, conn: &Arc<dyn Conn>) {
        let state = &mut *self.state.lock();
        if let Some(slots) = state.slots.as_mut()
            && slots.get(cell).is_some_and(|slot| Arc::ptr_eq(slot.dialled.conn(), conn))
        {
            slots.remove(cell);
            state.routes.clear();
        }
    }
}

/// Prints the existing connections: `nyc=zk(127.0.0.1:2181)`.
impl fmt::Display for ConnCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.0.state.lock();
        let slots = state.slots.iter().flatten();
        let shown = slots.map(|(cell, slot)| format!("{cell}={}", slot.dialled.conn()));
        f.write_str(&shown.collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Debug for ConnCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ConnCache({self})")
    }
}
