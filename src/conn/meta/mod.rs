//! `MetaConn`: shows all cells as one tree, and routes requests for `/zk/<cell>/…` to that cell.

mod binding;
mod cell_list;
pub(crate) mod dialer;
mod many;
pub(crate) mod pool;
mod read_server;
mod reload;
mod root_check;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::{Conn, Pending};
use crate::cells::Cells;
use crate::model::{
    CellName, CellState, Error, ErrorKind, Op, Position, Reply, Request, Result, ZkPath,
};
use dialer::CellConnection;
use pool::{CellRoute, ConnCache};

/// One tree over all cells.
///
/// `/zk/<cell>/…` is on that cell's ensemble. `/zk/local/…` is in the cell in which this process runs, and
/// `/zk/global/…` is in the cell that spans all sites. `/zk` itself is virtual and read-only; its children
/// are the known cells.
///
/// All calls go to the cells' ensembles. To read through gateways instead, use
/// [`from_read_servers`](Self::from_read_servers).
///
/// The root of a cell must exist, and a create of `/zk/<cell>` itself makes it. On an empty ensemble,
/// [`create_all`](crate::tree::create_all) and the recipes do that for you. If the ensemble has other nodes, even those
/// of another cell, a missing root or chroot is probably a mistake, so calls fail with
/// [`NoCellRoot`](ErrorKind::NoCellRoot). A cell with the address `memory:` starts with its root.
///
/// In a healthy cell, checking that the root exists costs one request per session. If the root is deleted during a
/// session, its nodes just appear to be deleted, but the check is repeated before a helper would create the root again.
/// Backups always make their own check.
///
/// Each cell has at most one session, however its name is spelled. Replies, events and errors use the
/// caller's spelling. Cells are dialled on first use, and a cell that is down does not delay the others.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{Cells, ConnExt, MetaConn, Mode};
/// let cells = Cells::builder()
///     .cell("nyc", "memory:")
///     .cell("sjc", "memory:")
///     .local_cell("nyc")
///     .build()?;
/// let conn = MetaConn::new(cells);
/// assert_eq!(conn.children("/zk").await?.names, ["nyc", "sjc"]);
/// conn.create("/zk/local/motd", "hello", Mode::Persistent).await?;
/// assert_eq!(conn.get("/zk/nyc/motd").await?.data, "hello");
/// # Ok(()) }
/// ```
///
/// Clones share the sessions and the configuration, so [`close`](Conn::close) closes all of them.
///
/// # Limits
///
/// - If a cell is removed from the configuration, pending calls finish, except the unsent part of a long `read_many`.
///   Later calls get `UnknownCell`, watches report `SessionEnded`, and leases are lost.
/// - A read-only session at a read server does not check the root again, so a missing root can look like an empty cell.
/// - `/zk` and the root of a cell are shared, so they get the cell's `acl`. If that ACL is open, zkcells does not
///   create them as the parents of a private node. Set `acl`, or create the root first.
/// - Unreachable cells delay a wildcard by one timeout in total. A long scan retries them once a timeout has passed,
///   and each retry can add another timeout.
/// - A reload keeps the session if a password has changed but is still read from the same file.
/// - Certificates, keys and their password files are read at each dial rather than with the configuration, so a reload
///   checks only that they can be opened. It skips that check if one of the cell's current files is missing, too.
#[derive(Clone)]
#[doc(alias = "NewMetaConn")]
pub struct MetaConn(Arc<Router>);

/// What the clones of a `MetaConn` share. Automatic reloads stop when it is dropped, even if the pool has other users.
struct Router {
    cache: ConnCache,
}

impl CellRoute {
    fn call(&self, request: Request) -> Pending<Reply> {
        if self.rebase.is_identity() {
            self.conn.call(request)
        } else {
            self.rebase.call(request, |request| self.conn.call(request))
        }
    }
}

impl MetaConn {
    /// A tree of `cells`. Does no I/O.
    pub fn new(cells: Cells) -> Self {
        Self::from_cache(ConnCache::new(cells))
    }

    /// A tree that shares its connections with other users of `cache`.
    pub fn from_cache(cache: ConnCache) -> Self {
        MetaConn(Arc::new(Router { cache }))
    }

    /// A read-only tree of `cells`, which dials each cell's *read server* instead of its ensemble. Does no I/O.
    ///
    /// A read server is the read port of a `zk gateway`, and its key in the configuration is `"<cell>:_zkocc"`. The cell
    /// still needs its own entry, whose TLS settings and credentials apply. Reads, watches and `sync` go to the read
    /// server, and never fall back to the ensemble. `/zk/local`, `/zk/global` and reloads work as in any other tree.
    /// This is Vitess's `NewMetaConn(true)`. A program that also writes needs a second tree, from [`new`](Self::new).
    ///
    /// **While the gateway cannot reach a cell, it serves stale nodes from its cache**, until its `--max-stale` has
    /// passed. These can be older than earlier reads. Other reads fail, and so does `sync`. The gateway keeps a node
    /// cached only while some client watches it, as with `get_watch`.
    ///
    /// A connection gets no stale nodes if the gateway gives it a dedicated session. The gateway does that for
    /// connections that use credentials, bulk reads, a `CachedConn` or views. The `follow` methods of recipes use
    /// views, too.
    ///
    /// | call | error |
    /// |---|---|
    /// | a write, a read that decides a write, or a recipe that writes | `Unsupported`, at once |
    /// | to a cell without the key; wildcards list that cell as failed | `Config` |
    /// | to a read server that lacks the cell | `ConnectionLoss` or `NoCellRoot`, but never `NoNode` |
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{Cells, ConnExt, ErrorKind, MetaConn, Version};
    /// let json = r#"{"nyc": "db1.nyc:2181", "nyc:_zkocc": "gateway.nyc:2181"}"#;
    /// let reader = MetaConn::from_read_servers(Cells::builder().config_json(json).build()?);
    /// let err = reader.set("/zk/nyc/motd", "hello", Version::Any).await.unwrap_err();
    /// assert_eq!(err.kind(), ErrorKind::Unsupported);
    /// # Ok(()) }
    /// ```
    pub fn from_read_servers(cells: Cells) -> Self {
        Self::from_cache(ConnCache::for_read_servers(cells))
    }

    /// Uses any connection for the configured `cell`, in place of its address and credentials.
    ///
    /// `conn` gets paths as the cell's servers would: `/zk/nyc/app`, or `/app` below the cell's `root`. It stays
    /// through reloads, and is closed with this tree. A test can keep a clone of `conn` to inject faults into one cell:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{Cells, ConnExt, MemoryConn, MetaConn, Mode, tree};
    /// let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build()?;
    /// let nyc = MemoryConn::new();
    /// let conn = MetaConn::new(cells).with_conn("nyc", nyc.clone())?;
    /// tree::create_all(&conn, "/zk/nyc/me", "", Mode::Ephemeral).await?;
    /// nyc.expire();
    /// assert_eq!(conn.exists("/zk/nyc/me").await?, None);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `UnknownCell`; `Config` if the cell has an [unreadable secret](crate::cells#unreadable-secrets); `BadArguments`
    /// if it has a connection already; `Closed`. In a tree of read servers, `conn` stands for the cell's read server.
    pub fn with_conn(self, cell: &str, conn: impl Conn) -> Result<Self> {
        self.0.cache.supply(cell, CellConnection::new(conn))?;
        Ok(self)
    }

    /// The current cells.
    pub fn cells(&self) -> Cells {
        self.0.cache.cells()
    }

    /// Returns the state of each cell at once, for a readiness probe. It does no I/O, and dials no cell.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::{CellState, Cells, ConnExt, MetaConn};
    /// let conn = MetaConn::new(Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build()?);
    /// conn.exists("/zk/nyc").await?;
    /// assert!(conn.states().into_values().eq([CellState::Connected, CellState::Unused]));
    /// # Ok(()) }
    /// ```
    ///
    /// The state reflects a closed connection at once, and silent servers within two fifths of the session timeout. A
    /// cell without a session is dialled only while a call waits for it, so keep a view or a PID node in each cell that
    /// the probe needs.
    pub fn states(&self) -> BTreeMap<CellName, CellState> {
        self.0.cache.states()
    }

    fn route(&self, path: &ZkPath) -> Result<Arc<CellRoute>> {
        let mut components = path.components();
        let written = match (components.next(), components.next()) {
            (Some("zk"), Some(cell)) => cell,
            // `cell_of` returns the precise error.
            _ => return Err(Cells::cell_of(path).err().unwrap_or_else(|| no_cell(path))),
        };
        self.0.cache.route(written).map_err(|err| err.at(path))
    }
}

fn no_cell(path: &ZkPath) -> Error {
    Error::new("cell", path, ErrorKind::UnknownCell).with_detail("expected /zk/<cell>/…")
}

fn is_cell_root(path: &ZkPath) -> bool {
    Position::of(path).is_cell_root() && !path.is_bare_prefix()
}

fn sequential_root(path: &ZkPath) -> Error {
    Error::new("create", path, ErrorKind::BadPath)
        .with_detail("the sequence number would change the name of the cell; add a / or a name")
}

impl Conn for MetaConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        let op = request.op.name();
        let reply = match &request.op {
            Op::ReadMany(_) => return self.read_many(request),
            Op::Multi(_) => self.multi(request),
            op if matches!(op, Op::Namespace) || Position::of(&request.path).is_cell_list() => {
                self.0.cache.read_cell_list(&request).map(|reply| Pending::ready(Ok(reply)))
            }
            _ if request.is_sequential_create() && is_cell_root(&request.path) => {
                Err(sequential_root(&request.path))
            }
            _ => self.route(&request.path).map(|route| route.call(request)),
        };
        reply.unwrap_or_else(|err| Pending::ready(Err(err.with_op(op))))
    }

    fn close(&self) -> Pending<()> {
        self.0.cache.close()
    }
}

impl fmt::Display for MetaConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "meta({})", self.0.cache)
    }
}

impl fmt::Debug for MetaConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetaConn").field("cache", &self.0.cache).finish_non_exhaustive()
    }
}
