//! `Dialer`: the factory with which `ConnCache` turns the configuration of a cell into a connection.
//!
//! `CellDialer` is the default. It supports ZooKeeper servers, in-memory ensembles and replicated cells.

use std::fmt::{self, Debug};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::forwarding::{AddressHandle, Forwarding};
use super::split::{self, MAX_FORWARDS, SplitPaths, State};
use crate::cells::{Address, CellConfig, Replicas};
use crate::conn::Conn;
use crate::conn::global::{GlobalConn, GlobalOptions};
use crate::conn::memory::MemoryEnsemble;
use crate::conn::options::SessionOptions;
use crate::conn::zk::ZkConn;
use crate::conn::zk::shared_session::SharedSessions;
use crate::model::{Error, ErrorKind, Rebase, Remedy, Result, ZkPath};

/// Creates connections to cells with one kind of address.
pub trait Dialer: Debug + Send + Sync + 'static {
    /// Returns a connection to `cell`, or `None` if the dialer does not support its address.
    ///
    /// Does no network I/O: the connection dials when it is first used.
    fn dial(&self, cell: &CellConfig) -> Option<Result<CellConnection>>;
}

/// Moves a connection to the new address of its cell. Returns `false` if that is not possible.
type MoveFn = Box<dyn Fn(&CellConfig) -> bool + Send + Sync>;

/// Returns a connection in the same session that obeys the fence of `zk split`, if the cell can move now.
type FenceFn = Box<dyn Fn(&CellConfig) -> Option<CellConnection> + Send + Sync>;

/// A connection to a cell, which may be able to move to another address.
pub struct CellConnection {
    conn: Arc<dyn Conn>,
    moves: Option<MoveFn>,
    /// Knows where `zk split` has moved the cell.
    pub(super) forwarded: Option<AddressHandle>,
    fences: Option<FenceFn>,
}

impl CellConnection {
    /// A connection that cannot move. If the address of the cell changes, a new connection is
    /// created.
    pub fn new(conn: impl Conn) -> Self {
        CellConnection { conn: Arc::new(conn), moves: None, forwarded: None, fences: None }
    }

    /// Sets the function that moves the connection when only the address of the cell has changed.
    ///
    /// `moves` returns `false` if that is not possible.
    #[must_use]
    pub fn on_address_change(
        mut self,
        moves: impl Fn(&CellConfig) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.moves = Some(Box::new(moves));
        self
    }

    pub(crate) fn conn(&self) -> &Arc<dyn Conn> {
        &self.conn
    }

    /// Applies a new `may_move_to`, and keeps the session. `cell` is the current configuration with that key changed.
    pub(super) fn allow_moves(&mut self, cell: &CellConfig) {
        if let Some(fenced) = self.fences.as_ref().and_then(|fences| fences(cell)) {
            *self = fenced;
        }
        if let Some(handle) = &self.forwarded {
            handle.allow(cell);
        }
    }

    pub(crate) fn change_address(&self, cell: &CellConfig) -> bool {
        self.moves.as_ref().is_some_and(|moves| moves(cell))
    }
}

impl fmt::Debug for CellConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CellConnection").field("conn", &self.conn).finish_non_exhaustive()
    }
}

/// The default list of dialers. For `give_up_after`, see [`SessionOptions`].
pub fn defaults(give_up_after: Option<Duration>) -> Vec<Arc<dyn Dialer>> {
    vec![Arc::new(CellDialer { sessions: Arc::default(), give_up_after })]
}

/// Connects to cells with any address. Cells on the same servers share a session.
#[derive(Debug)]
struct CellDialer {
    sessions: Arc<SharedSessions>,
    give_up_after: Option<Duration>,
}

impl CellDialer {
    fn on_servers(&self, cell: &CellConfig) -> Result<CellConnection> {
        let sessions = self.sessions.clone();
        let give_up_after = self.give_up_after;
        let dial = move |cell: &CellConfig| match &cell.address {
            Address::Zk(hosts) => {
                sessions.conn(hosts, cell.mount().to(), options(cell, give_up_after))
            }
            _ => Err(Error::new("cell", cell.name.as_str(), ErrorKind::Unsupported)),
        };
        let conn = dial(cell)?;
        if let Some(paths) = SplitPaths::if_movable(cell) {
            return Ok(forwarding(Forwarding::new(conn, cell, paths, Box::new(dial))));
        }
        let plain = movable(conn.clone());
        let fences = move |cell: &CellConfig| {
            let paths = SplitPaths::if_movable(cell)?;
            // `allow` adds the key, and so checks the session that callers already use.
            let before = CellConfig { may_move_to: None, ..cell.clone() };
            Some(forwarding(Forwarding::new(conn.clone(), &before, paths, Box::new(dial.clone()))))
        };
        Ok(CellConnection { fences: Some(Box::new(fences)), ..plain })
    }
}

fn forwarding(conn: Forwarding) -> CellConnection {
    let handle = conn.address_handle();
    let dialled = CellConnection { forwarded: Some(handle.clone()), ..CellConnection::new(conn) };
    dialled.on_address_change(move |cell| handle.move_to(cell))
}

impl Dialer for CellDialer {
    fn dial(&self, cell: &CellConfig) -> Option<Result<CellConnection>> {
        Some(match &cell.address {
            Address::Zk(_) => self.on_servers(cell),
            Address::Memory(file) => in_memory(cell, file.as_deref()),
            Address::Replicated(set) => replicated(cell, self.give_up_after, |_| {})
                .map(|(conn, ensembles)| movable_replicated(conn, ensembles, set.clone())),
        })
    }
}

/// Connects to one ensemble of a replicated cell.
fn dial_ensemble(cell: &CellConfig, give_up_after: Option<Duration>) -> Result<CellConnection> {
    match &cell.address {
        Address::Zk(hosts) => {
            ZkConn::with_hosts(hosts.clone(), options(cell, give_up_after)).map(movable)
        }
        Address::Memory(file) => in_memory(cell, file.as_deref()),
        address => Err(Error::new("cell", cell.name.as_str(), ErrorKind::Unsupported)
            .with_detail(format!("{address} cannot be an ensemble of a replicated cell"))),
    }
}

/// Connects to the servers of `cell` without a chroot. Also returns the root of the cell on those servers.
pub fn whole_ensemble(
    cell: &CellConfig,
    give_up_after: Option<Duration>,
) -> Result<(Arc<dyn Conn>, ZkPath)> {
    let top = cell.mount().to().clone();
    let (address, top) = match &cell.address {
        Address::Zk(hosts) => (Address::Zk(hosts.without_chroot()), hosts.on_servers(&top)),
        Address::Memory(_) => (cell.address.clone(), top),
        Address::Replicated(_) => {
            let err = Error::new("cell", cell.name.as_str(), ErrorKind::Unsupported);
            return Err(err.with_detail(format!(
                "the cell has several ensembles; choose one with {remedy}",
                remedy = Remedy::OneEnsemble
            )));
        }
    };
    Ok((dial_ensemble(&CellConfig { address, ..cell.clone() }, give_up_after)?.conn, top))
}

/// Returns `cell` with the address to which `zk split` has moved it, if any, and warns of a move.
///
/// Servers that do not tell within `wait` count as the cell's servers.
///
/// # Errors
///
/// `Config` if the forwarding address may not be followed.
pub async fn locate(mut cell: CellConfig, wait: Duration) -> Result<CellConfig> {
    let Some(paths) = SplitPaths::if_movable(&cell) else { return Ok(cell) };
    for _ in 0..MAX_FORWARDS {
        let (conn, _) = whole_ensemble(&cell, Some(Duration::ZERO))?;
        let state = tokio::time::timeout(wait, split::read_state(&*conn, &paths)).await;
        if state.is_ok() {
            // Otherwise the session expires.
            let _ = conn.close().await;
        }
        let Ok(Ok(Some(State::Moved { to, .. }))) = state else { break };
        let refused = Error::new("cell", cell.name.as_str(), ErrorKind::Config);
        cell = split::forwarded(&cell, &to).map_err(|why| refused.with_detail(why))?;
        split::warn_of_move(&cell);
    }
    Ok(cell)
}

/// Connects to the single ensemble in the address of `cell`. Paths are relative to its chroot.
pub fn ensemble(cell: &CellConfig) -> Result<Arc<dyn Conn>> {
    Ok(dial_ensemble(cell, Some(Duration::ZERO))?.conn)
}

/// Returns the ensemble of a cell with the address `memory:` or `memory:<file>`.
pub fn memory_ensemble(cell: &CellConfig, file: Option<&Path>) -> Result<MemoryEnsemble> {
    let key = (cell.name.clone(), cell.replica, cell.address.clone());
    cell.embedded.ensemble(key, || match file {
        None => Ok(MemoryEnsemble::new()),
        Some(file) => MemoryEnsemble::load(file),
    })
}

fn in_memory(cell: &CellConfig, file: Option<&Path>) -> Result<CellConnection> {
    Ok(CellConnection::new(memory_ensemble(cell, file)?.connect_with(options(cell, None))))
}

fn movable(conn: ZkConn) -> CellConnection {
    let moved = conn.clone();
    CellConnection::new(conn).on_address_change(move |cell| match &cell.address {
        Address::Zk(hosts) => moved.move_to(hosts.clone()),
        _ => false,
    })
}

fn movable_replicated(
    conn: GlobalConn,
    ensembles: Vec<CellConnection>,
    set: Replicas,
) -> CellConnection {
    let before = Mutex::new(set);
    CellConnection::new(conn).on_address_change(move |cell| {
        let mut before = before.lock();
        let Address::Replicated(after) = &cell.address else { return false };
        let addresses = before.ensembles.iter().zip(&after.ensembles);
        let has_moved = differs_only_in_addresses(&before, after)
            && ensembles.iter().zip(addresses).all(|(ensemble, (old, new))| {
                let moved = CellConfig { address: new.clone(), ..cell.clone() };
                old == new || ensemble.change_address(&moved)
            });
        *before = after.clone();
        has_moved
    })
}

/// The node that marks each ensemble of `cell`, relative to the chroot of its address.
fn home(cell: &CellConfig) -> ZkPath {
    ZkPath::root().child("zkcells").child(cell.name.as_str())
}

/// Whether only the addresses of ensembles have changed, not their order.
///
/// If two ensembles had swapped places, their sessions would be resumed on the wrong servers.
fn differs_only_in_addresses(before: &Replicas, after: &Replicas) -> bool {
    let same = Replicas { ensembles: before.ensembles.clone(), ..after.clone() } == *before;
    same && before.ensembles.len() == after.ensembles.len()
        && before.ensembles.iter().zip(&after.ensembles).all(|(old, new)| {
            old == new || !(before.ensembles.contains(new) || after.ensembles.contains(old))
        })
}

/// Connects to the ensembles of a replicated cell.
///
/// Each ensemble keeps its identity in `home`, below the chroot of its address. Ensembles in memory
/// are initialized at once.
///
/// # Errors
///
/// `BadArguments` if the cell has only one ensemble, and errors of the dialers.
pub fn replicated(
    cell: &CellConfig,
    give_up_after: Option<Duration>,
    adjust: impl FnOnce(&mut GlobalOptions),
) -> Result<(GlobalConn, Vec<CellConnection>)> {
    let Address::Replicated(set) = &cell.address else {
        let err = Error::new("cell", cell.name.as_str(), ErrorKind::BadArguments);
        return Err(err.with_detail(format!(
            "it has one ensemble, {}; a replicated cell has \"replicas\" in the configuration",
            cell.address
        )));
    };
    let ensembles = set.ensembles.iter().enumerate().map(|(replica, address)| {
        dial_ensemble(
            &CellConfig {
                address: address.clone(),
                replica,
                null_data: true,
                allow_read_only: false,
                ..cell.clone()
            },
            give_up_after,
        )
    });
    let ensembles: Vec<CellConnection> = ensembles.collect::<Result<_>>()?;
    let top = cell.mount().to().clone();
    let to_ensembles = Rebase::new(ZkPath::root(), top.clone());
    let mut options = GlobalOptions {
        require: set.require,
        max_lease: set.max_lease,
        reads: set.reads,
        home: home(cell),
        top,
        excluded: set.excluded.iter().filter_map(|path| to_ensembles.apply(path)).collect(),
        allow_stale_reads: cell.allow_read_only,
        max_request: cell.max_request,
        acl: cell.acl.clone().unwrap_or_default(),
        auto_init: set.is_memory(),
        has_chroots: set
            .ensembles
            .iter()
            .all(|it| matches!(it, Address::Zk(hosts) if !hosts.chroot().is_root())),
        ..GlobalOptions::default()
    };
    adjust(&mut options);
    let conn = GlobalConn::new(ensembles.iter().map(|ensemble| ensemble.conn.clone()), options);
    Ok((conn, ensembles))
}

/// Whether connections to both cells may share a session.
pub(crate) fn share_session(one: &CellConfig, other: &CellConfig) -> bool {
    match (&one.address, &other.address) {
        (Address::Zk(hosts), Address::Zk(others)) => {
            hosts.has_servers_of(others)
                && options(one, None).opens_same_session(&options(other, None))
        }
        _ => false,
    }
}

/// Returns the options of the sessions of `cell`.
pub fn options(cell: &CellConfig, give_up_after: Option<Duration>) -> SessionOptions {
    let options = SessionOptions::default().with_label(cell.name.as_str());
    let options = cell.auth.iter().cloned().fold(options, SessionOptions::with_auth);
    SessionOptions {
        session_timeout: cell.session_timeout.unwrap_or(options.session_timeout),
        max_request: cell.max_request,
        give_up_after,
        tls: cell.tls.clone(),
        null_data: cell.null_data,
        allow_read_only: cell.allow_read_only,
        follows_members: cell.follow_members,
        may_have_local_sessions: cell.local_sessions,
        merges_reads: cell.merge_reads,
        max_read_bytes: cell.max_read_bytes,
        acl: cell.acl.clone().unwrap_or(options.acl),
        ..options
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cells::{Reads, Require};

    fn set(ensembles: &[&str]) -> Replicas {
        let ensembles = ensembles.iter().map(|hosts| Address::Zk(hosts.parse().unwrap())).collect();
        Replicas {
            ensembles,
            require: Require::All,
            max_lease: Duration::ZERO,
            reads: Reads::Primary,
            excluded: Vec::new(),
        }
    }

    #[test]
    fn ensembles_may_change_addresses_but_not_order() {
        let before = set(&["a:1", "b:1", "c:1"]);
        assert!(differs_only_in_addresses(&before, &before));
        assert!(differs_only_in_addresses(&before, &set(&["a:1", "b:2", "c:1"])));
        for after in [&["b:1", "a:1", "c:1"][..], &["a:1", "b:1"], &["b:1", "d:1", "c:1"]] {
            assert!(!differs_only_in_addresses(&before, &set(after)), "{after:?}");
        }
        let others = Replicas { require: Require::AtLeast(1), ..before.clone() };
        assert!(!differs_only_in_addresses(&before, &others));
    }
}
