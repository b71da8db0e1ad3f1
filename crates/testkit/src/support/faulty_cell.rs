//! One tree over three cells, one of which fails.

use std::fmt;
use std::time::Duration;

use zkcells::{Cells, ConnExt as _, MetaConn, Mode, tree};

use crate::cells::{LocalCells, fresh_root};
use crate::proxy::{Direction, FaultProxy};
use crate::servers::Ensemble;

/// The deadline of each call.
pub const DEADLINE: Duration = Duration::from_secs(2);
/// The deadline of a second attempt, if a healthy cell was late. The slow cell needs 5 s.
pub const LONG_DEADLINE: Duration = Duration::from_millis(4500);

/// The fault of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CellFault {
    /// No bytes are delivered in either direction.
    BlackHoled,
    /// Its server is stopped.
    Stopped,
    /// New connections break at once.
    Refusing,
    /// Its replies take 5 s.
    Slow,
}

impl CellFault {
    /// Whether calls to the cell get no reply for 5 s at least.
    pub fn is_silent(self) -> bool {
        self != CellFault::Refusing
    }
}

impl fmt::Display for CellFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CellFault::BlackHoled => "black-holed",
            CellFault::Stopped => "stopped",
            CellFault::Refusing => "refusing",
            CellFault::Slow => "slow",
        })
    }
}

/// The healthy cells `nyc` and `sjc`, and `bad`.
pub struct FaultyCells {
    /// A separate server, if it must be stopped.
    ensemble: Option<Ensemble>,
    proxy: FaultProxy,
    fault: CellFault,
    /// `zk_client.json`.
    pub config: String,
    /// The name of a node in each cell.
    pub root: String,
}

impl FaultyCells {
    /// Creates the nodes `root`, `a` and `b` in each cell.
    pub async fn new(fault: CellFault) -> FaultyCells {
        let local = LocalCells::up().unwrap();
        let nyc = local.addrs("nyc").unwrap();
        let sjc = local.addrs("sjc").unwrap();
        let (ensemble, server) = if fault == CellFault::Stopped {
            let ensemble = Ensemble::start(1).await.unwrap();
            let addr = ensemble.addr(1).to_string();
            (Some(ensemble), addr)
        } else {
            let addrs = local.addrs("global").unwrap();
            (None, addrs.split(',').next().unwrap().to_string())
        };
        let proxy = FaultProxy::start(&server).await.unwrap();
        let bad = proxy.addr();
        let config = format!(r#"{{"nyc": "{nyc}", "sjc": "{sjc}", "bad": "{bad}"}}"#);
        let cells = FaultyCells { ensemble, proxy, fault, config, root: fresh_root() };
        let conn = cells.connect();
        tree::ensure_path(&conn, "/zk/bad").await.unwrap();
        for cell in ["nyc", "sjc", "bad"] {
            for node in ["", "/a", "/b"] {
                let path = cells.at(cell, node);
                conn.create(path, "", Mode::Persistent).await.unwrap();
            }
        }
        cells
    }

    /// Returns a new tree over the three cells. It has not connected yet.
    pub fn connect(&self) -> MetaConn {
        let cells = Cells::builder().config_json(self.config.clone()).local_cell("nyc");
        MetaConn::new(cells.build().unwrap())
    }

    /// The path of a node below the root node in a cell.
    pub fn at(&self, cell: &str, below: &str) -> String {
        format!("/zk/{cell}/{}{below}", self.root)
    }

    /// Starts the fault.
    pub fn start_fault(&self) {
        match self.fault {
            CellFault::BlackHoled => self.proxy.black_hole(Direction::Both),
            CellFault::Stopped => self.ensemble.as_ref().unwrap().stop(1),
            CellFault::Refusing => {
                self.proxy.refuse();
                self.proxy.cut();
            }
            CellFault::Slow => self.proxy.round_trip(Duration::from_secs(5)),
        }
    }

    /// Ends the fault.
    fn end_fault(&self) {
        if let Some(ensemble) = &self.ensemble {
            ensemble.cont(1);
        }
        self.proxy.delay(Duration::ZERO);
        // This discards delayed bytes. They would be delivered late.
        self.proxy.cut();
        self.proxy.heal();
        self.proxy.accept();
    }

    /// Waits until the fault has affected a request. That cannot be observed for a stopped server.
    pub async fn until_affected(&self) {
        if self.fault != CellFault::Stopped {
            self.proxy.until(|counts| counts.held + counts.refused + counts.delayed > 0).await;
        }
    }
}

impl Drop for FaultyCells {
    fn drop(&mut self) {
        self.end_fault();
    }
}
