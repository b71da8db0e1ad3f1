//! `MetaConn`: shows all cells as one tree, and routes requests for `/zk/<cell>/…` to that cell.

mod cell_list;
mod cell_root;
pub(crate) mod dialer;
mod many;
pub(crate) mod pool;
mod read_server;
mod reload;
mod root_check;

use std::fmt;
use std::sync::Arc;

use super::{Conn, Pending};
use crate::cells::Cells;
use crate::model::{Error, ErrorKind, Op, Reply, Request, Result, ZkPath};
use dialer::Dialer;
use pool::{CellRoute, ConnCache};

/// One tree over all cells.
///
/// `/zk/<cell>/…` is on that cell's ensemble. `/zk/local/…` is in the cell in which this process runs, and
/// `/zk/global/…` is in the cell that spans all sites. `/zk` itself is virtual and read-only; its children
/// are the known cells.
///
/// If a cell has a read server (`"<cell>:_zkocc"` in the configuration, a `zk gateway`), reads go there. The
/// first request of any other kind opens a session with the cell, which then serves all later requests.
///
/// On an empty ensemble, the first write creates the root of the cell. If the ensemble has other nodes, a missing
/// root is probably a mistake, and calls fail with [`NoCellRoot`](ErrorKind::NoCellRoot) until `/zk/<cell>` itself
/// is created. A missing chroot, or the root of a second cell on an ensemble, must also be created in that way.
///
/// The check costs a healthy cell one request, and is not repeated: if the root is
/// deleted later, the cell looks empty until the next write recreates it. Backups always check for themselves.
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
#[derive(Clone)]
#[doc(alias = "NewMetaConn")]
pub struct MetaConn(Arc<Router>);

/// What the clones of a `MetaConn` share.
struct Router {
    cache: ConnCache,
    reload: reload::Reload,
    cell_list: cell_list::CellList,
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

    /// A tree of `cells` that uses the first of `dialers` that supports the address of a cell.
    #[doc(hidden)]
    pub fn with_dialers(cells: Cells, dialers: Vec<Arc<dyn Dialer>>) -> Self {
        Self::from_cache(ConnCache::with_dialers(cells, dialers))
    }

    /// A tree that shares its connections with other users of `cache`.
    pub fn from_cache(cache: ConnCache) -> Self {
        let reload = reload::Reload::default();
        MetaConn(Arc::new(Router { cache, reload, cell_list: cell_list::CellList::default() }))
    }

    /// Uses any connection for the configured `cell`, in place of its address, credentials and read server.
    ///
    /// `conn` gets paths as the cell's servers would: `/zk/nyc/app`, or `/app` below the cell's `root`. It stays
    /// through reloads, and is closed with this tree. A test keeps a clone, to inject faults into one cell:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use std::sync::Arc;
    /// use zkcells::{Cells, ConnExt, MemoryConn, MetaConn, Mode};
    /// let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build()?;
    /// let nyc = Arc::new(MemoryConn::new());
    /// let conn = MetaConn::new(cells).with_conn("nyc", nyc.clone())?;
    /// conn.create("/zk/nyc/me", "", Mode::Ephemeral).await?;
    /// nyc.expire();
    /// assert_eq!(conn.exists("/zk/nyc/me").await?, None);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// `UnknownCell`; `BadArguments` if the cell has a connection already; `Closed`.
    pub fn with_conn(self, cell: &str, conn: impl Conn) -> Result<Self> {
        self.0.cache.supply(cell, Arc::new(conn))?;
        Ok(self)
    }

    /// The current cells.
    pub fn cells(&self) -> Cells {
        self.0.cache.cells()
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

impl Conn for MetaConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        let op = request.op.name();
        let reply = match &request.op {
            Op::ReadMany(_) => return self.read_many(request),
            Op::Multi(_) => self.multi(request),
            _ if cell_list::is_cell_list(&request.path) => self
                .0
                .cell_list
                .respond(&self.cells(), &request)
                .map(|reply| Pending::ready(Ok(reply))),
            Op::Create { .. } => self.create(request),
            _ => self.route(&request.path).map(|route| route.call(request)),
        };
        reply.unwrap_or_else(|err| Pending::ready(Err(err.with_op(op))))
    }

    fn close(&self) -> Pending<()> {
        self.0.reload.stop();
        self.0.cell_list.close();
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
