//! Opens the connection of a run: to all cells, or to a single ensemble.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use zkcells::internal::{Dialer, default_dialer};
use zkcells::{Address, CellName, Cells, CellsBuilder, Conn, ConnCache, Error, Hosts, MetaConn};

use crate::copy_advice::CopyAdvice;
use crate::read_port::ReadPortAdvice;

/// How long a read-only session may take to close. The request has been sent by then, and waiting for
/// a distant cell would double the time of a short command.
pub(super) const CLOSE_TIMEOUT_AFTER_READS: Duration = Duration::from_millis(50);

/// Returns a connection to all cells, or to the local cell alone with `/` as its root.
pub(super) fn open(
    cells: Cells,
    is_single_ensemble: bool,
    give_up_after: Option<Duration>,
) -> Result<Arc<dyn Conn>, Error> {
    let dialer = default_dialer(give_up_after);
    Ok(Arc::new(CopyAdvice::new(open_with(cells, is_single_ensemble, dialer)?)))
}

/// Like [`open`], with another `dialer`.
pub(super) fn open_with(
    cells: Cells,
    is_single_ensemble: bool,
    dialer: Arc<dyn Dialer>,
) -> Result<Arc<dyn Conn>, Error> {
    if !is_single_ensemble {
        return Ok(Arc::new(MetaConn::from_cache(ConnCache::with_dialer(cells, dialer))));
    }
    let cell = cells.cell(&CellName::local())?;
    let conn = ConnCache::with_dialer(cells, dialer).conn(&CellName::local())?;
    Ok(match cell.address {
        Address::Zk(hosts) => Arc::new(ReadPortAdvice::new(conn, hosts, cell.tls)),
        _ => conn,
    })
}

/// Returns the ensemble `servers` with the settings of `cells`, or else `cells` itself.
pub(super) fn ensemble_or_cells(servers: Option<&str>, cells: &Cells) -> Result<Cells, Error> {
    let Some(servers) = servers else { return Ok(cells.clone()) };
    with_single_ensemble(cells.settings(), servers)?.build()
}

/// Configures the whole tree of the servers `addrs` as the local cell.
pub(super) fn with_single_ensemble(
    builder: CellsBuilder,
    addrs: &str,
) -> Result<CellsBuilder, Error> {
    if !addrs.starts_with("memory:") {
        addrs.parse::<Hosts>().map_err(|err| err.with_op("--server"))?;
    }
    let config = json!({ (Hosts::UNNAMED_CELL): { "addrs": addrs, "root": "/" } });
    Ok(builder.config_json(config.to_string()).local_cell(Hosts::UNNAMED_CELL))
}
