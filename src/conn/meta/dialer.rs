//! `Dialer`: the factory with which `ConnCache` turns the configuration of a cell into a connection.
//!
//! `CellDialer` is the default. It supports ZooKeeper servers and in-memory ensembles.

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use crate::cells::{Address, CellConfig};
use crate::conn::memory::{MemoryConn, MemoryEnsemble};
use crate::conn::options::SessionOptions;
use crate::conn::zk::ZkConn;
use crate::conn::zk::shared_session::SharedSessions;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{CellState, Error, ErrorKind, Result, Version, ZkPath};

/// Creates the connections to cells.
pub trait Dialer: Debug + Send + Sync + 'static {
    /// Returns a connection to `cell`.
    ///
    /// Does no network I/O: the connection dials when it is first used.
    fn dial(&self, cell: &CellConfig) -> Result<CellConnection>;
}

/// A connection to a cell, which may be able to move to another address.
#[derive(Clone, Debug)]
pub struct CellConnection {
    conn: Arc<dyn Conn>,
    /// The same connection, for its type.
    typed: Arc<dyn Any + Send + Sync>,
    is_movable: bool,
}

impl CellConnection {
    /// A connection that cannot move. If the address of the cell changes, a new connection is
    /// created.
    pub fn new(conn: impl Conn) -> Self {
        let conn = Arc::new(conn);
        CellConnection { typed: conn.clone(), conn, is_movable: false }
    }

    pub(crate) fn state(&self) -> CellState {
        let of_memory = || self.typed.downcast_ref().map(MemoryConn::state);
        self.typed
            .downcast_ref()
            .map(ZkConn::state)
            .or_else(of_memory)
            .unwrap_or(CellState::Unknown)
    }

    pub(crate) fn conn(&self) -> &Arc<dyn Conn> {
        &self.conn
    }

    /// Moves the connection to the address of `cell`. Returns `false` if that is not possible.
    pub(crate) fn change_address(&self, cell: &CellConfig) -> bool {
        match (self.typed.downcast_ref::<ZkConn>(), &cell.address) {
            (Some(conn), Address::Zk(hosts)) if self.is_movable => conn.move_to(hosts.clone()),
            _ => false,
        }
    }
}

/// Returns the default dialer. For `give_up_after`, see [`SessionOptions::with_give_up_after`].
pub fn default_dialer(give_up_after: Option<Duration>) -> Arc<dyn Dialer> {
    Arc::new(CellDialer { sessions: SharedSessions::default(), give_up_after })
}

/// Connects to cells with any address. Cells on the same servers share a session.
#[derive(Debug)]
struct CellDialer {
    sessions: SharedSessions,
    give_up_after: Option<Duration>,
}

impl Dialer for CellDialer {
    fn dial(&self, cell: &CellConfig) -> Result<CellConnection> {
        match &cell.address {
            // A read port serves a session's requests in order, so in a shared session one cell could delay another.
            _ if cell.is_read_server => dial_unshared(cell, None),
            Address::Zk(hosts) => self
                .sessions
                .conn(hosts, cell.mount().to(), cell.session_options(self.give_up_after))
                .map(|conn| CellConnection { is_movable: true, ..CellConnection::new(conn) }),
            Address::Memory(_) => in_memory(cell),
        }
    }
}

/// Connects to the address of `cell`, with a session that no other cell shares.
fn dial_unshared(cell: &CellConfig, give_up_after: Option<Duration>) -> Result<CellConnection> {
    match &cell.address {
        Address::Zk(hosts) => {
            ZkConn::from_hosts(hosts.clone(), cell.session_options(give_up_after))
                .map(CellConnection::new)
        }
        Address::Memory(_) => in_memory(cell),
    }
}

fn in_memory(cell: &CellConfig) -> Result<CellConnection> {
    Ok(CellConnection::new(cell.memory_ensemble()?.connect_with(cell.session_options(None))))
}

/// Whether connections to both cells may share a session.
pub(crate) fn share_session(one: &CellConfig, other: &CellConfig) -> bool {
    match (&one.address, &other.address) {
        (Address::Zk(hosts), Address::Zk(others)) => {
            hosts.has_servers_of(others)
                && one.session_options(None).opens_same_session(&other.session_options(None))
        }
        _ => false,
    }
}

/// Connections to the ensemble of a cell, for tools that need more than its tree.
impl CellConfig {
    /// Returns the options of the cell's sessions. For `give_up_after`, see [`SessionOptions::with_give_up_after`].
    pub fn session_options(&self, give_up_after: Option<Duration>) -> SessionOptions {
        let suffix = if self.is_read_server { ":_zkocc" } else { "" };
        SessionOptions {
            label: Some(format!("{}{suffix}", self.name)),
            session_timeout: Some(self.session.timeout()),
            give_up_after: give_up_after.or(self.session.give_up_after),
            auth: self.auth.clone(),
            tls: self.tls.clone(),
            acl: self.acl.clone(),
            accepts_stale_reads: self.is_read_server,
            ..self.session.clone()
        }
    }

    /// Connects to the ensemble of the cell. Paths are relative to its chroot.
    ///
    /// Calls do not wait for servers that are down; see [`SessionOptions::with_give_up_after`].
    ///
    /// # Errors
    ///
    /// The errors of creating a [`ZkConn`], or of [`MemoryEnsemble::load`].
    pub fn connect_to_ensemble(&self) -> Result<Arc<dyn Conn>> {
        Ok(dial_unshared(self, Some(Duration::ZERO))?.conn)
    }

    /// Connects to the servers of the cell without a chroot. Also returns the root of the cell on those servers.
    ///
    /// # Errors
    ///
    /// The errors of creating a [`ZkConn`], or of [`MemoryEnsemble::load`].
    pub fn connect_without_chroot(
        &self,
        give_up_after: Option<Duration>,
    ) -> Result<(Arc<dyn Conn>, ZkPath)> {
        let top = self.mount().to().clone();
        let (address, top) = match &self.address {
            Address::Zk(hosts) => (Address::Zk(hosts.without_chroot()), hosts.on_servers(&top)),
            Address::Memory(_) => (self.address.clone(), top),
        };
        Ok((dial_unshared(&CellConfig { address, ..self.clone() }, give_up_after)?.conn, top))
    }

    /// Returns the ensemble of a cell with the address `memory:` or `memory:<file>`. Its connections share it.
    ///
    /// # Errors
    ///
    /// `Unsupported` for another address, and the errors of [`MemoryEnsemble::load`].
    pub fn memory_ensemble(&self) -> Result<MemoryEnsemble> {
        let Address::Memory(file) = &self.address else {
            let err = Error::new("cell", self.name.as_str(), ErrorKind::Unsupported);
            return Err(err.with_detail("it is not in memory"));
        };
        let key = (self.name.clone(), self.address.clone());
        self.embedded.ensemble(key, || match file {
            None => self.ensemble_with_root(),
            Some(file) => MemoryEnsemble::load(file),
        })
    }

    /// Returns a new in-memory ensemble that has only the root of the cell.
    fn ensemble_with_root(&self) -> Result<MemoryEnsemble> {
        let root = self.mount().to().clone();
        if root.is_root() {
            return Ok(MemoryEnsemble::new());
        }
        let tree = serde_json::json!({ (root.as_str()): "" });
        let ensemble = MemoryEnsemble::from_json(&tree.to_string())?;
        if let Some(acl) = &self.acl {
            let conn = ensemble.connect_with(self.session_options(None));
            // In memory, the write is applied at once. If the ACL is invalid, each create reports that.
            drop(conn.set_acl(root, acl.clone(), Version::Any).start());
        }
        Ok(ensemble)
    }
}
