//! A new tree on real servers, and one kind of port that serves it.

use std::time::Duration;

use serde_json::json;
use zkcells::{Auth, CellName, Cells, SessionOptions, ZkConn, tree};
use zkcells_server::Gateway;
use zkcells_testkit::cells::fresh_root;

use super::client::Client;
use super::paths::Spelling;
use crate::support::gateway_options::GatewayOptions as _;
use crate::support::raw::create;
use crate::support::servers::ask;
use crate::support::{LIMIT, until};

/// How clients reach the cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Without a gateway. All cells are subtrees on the servers of the first.
    Direct,
    /// The read port. Every second client calls the first cell `/zk/local`.
    Read,
    /// The port of the first cell.
    Cell,
}

/// The name of a cell, and its servers as a connect string.
pub type Cell = (&'static str, String);

pub struct Site {
    pub port: Port,
    addr: String,
    /// The port of the first cell, if there is a gateway.
    cell_port: Option<String>,
    cells: Vec<Cell>,
    /// The parent of this site's nodes on each server.
    root: String,
    _gateway: Option<Gateway>,
}

impl Site {
    /// Creates an empty node for each cell. Tests call it `/<cell>`.
    pub async fn new(port: Port, cells: &[Cell]) -> Site {
        let mut cells = cells.to_vec();
        let (first, servers) = cells[0].clone();
        if port == Port::Direct {
            cells.iter_mut().for_each(|cell| cell.1.clone_from(&servers));
        }
        let root = format!("/{}", fresh_root());
        let mut site = Site { port, addr: servers, cell_port: None, cells, root, _gateway: None };
        for (cell, _) in &site.cells {
            let nodes = [create(&site.root), create(&format!("/{cell}"))];
            site.direct_client(cell).await.ask(&nodes).await;
        }
        if port != Port::Direct {
            site.start_gateway(CellName::new(first).unwrap()).await;
        }
        site
    }

    async fn start_gateway(&mut self, first: CellName) {
        let entry =
            |(cell, addrs): &Cell| (cell.to_string(), json!({ "addrs": addrs, "root": self.root }));
        let config = serde_json::Value::Object(self.cells.iter().map(entry).collect());
        let cells = Cells::builder().config_json(config.to_string()).local_cell(self.cells[0].0);
        let options = Gateway::builder(cells.build().unwrap()).with_tick(Duration::from_secs(3));
        let mut gateway = options.bind("127.0.0.1:0").await.unwrap();
        // `bind` waits only a second for the cells, and the read port refuses clients until one is up.
        let read_port = gateway.address().to_string();
        until("a cell", || async { ask(&read_port, "isro").await == "rw" }).await;
        let cell_port = gateway.bind_cell(&first, "127.0.0.1:0").await.unwrap();
        self.addr = if self.port == Port::Cell { cell_port } else { gateway.address() }.to_string();
        self.cell_port = Some(cell_port.to_string());
        self._gateway = Some(gateway);
    }

    /// Opens a session at the port. `number` selects its spelling and its server.
    pub async fn client(&self, number: usize) -> Client {
        let prefix = |place: usize, cell: &str| match self.port {
            Port::Direct => self.root.clone(),
            Port::Read if place == 0 && number % 2 == 1 => "/zk/local".into(),
            Port::Read => format!("/zk/{cell}"),
            Port::Cell => String::new(),
        };
        let pair = |(place, (cell, _)): (usize, &Cell)| {
            (format!("/{cell}"), format!("{}/{cell}", prefix(place, cell)))
        };
        let spelling = Spelling(self.cells.iter().enumerate().map(pair).collect());
        let addr = self.addr.split(',').cycle().nth(number).unwrap();
        Client::connect(addr, spelling).await
    }

    /// Opens a session at the port of the first cell.
    pub async fn cell_port_client(&self) -> Client {
        let top = format!("/{}", self.cells[0].0);
        Client::connect(self.cell_port.as_ref().unwrap(), Spelling(vec![(top.clone(), top)])).await
    }

    /// Opens a session at a server of `cell`.
    pub async fn direct_client(&self, cell: &str) -> Client {
        let (_, servers) = self.cells.iter().find(|(name, _)| *name == cell).unwrap();
        let inside = (format!("/{cell}"), format!("{}/{cell}", self.root));
        let spelling = Spelling(vec![inside, (self.root.clone(), self.root.clone())]);
        Client::connect(servers.split(',').next().unwrap(), spelling).await
    }

    /// Deletes the tree, so that long runs do not fill the servers.
    pub async fn remove(mut self) {
        self.cells.dedup_by(|one, other| one.1 == other.1);
        for (_, servers) in &self.cells {
            let superuser = Auth::digest("superuser", "local");
            let options = SessionOptions::default().with_session_timeout(LIMIT);
            let conn = ZkConn::connect(servers, options.with_auth(superuser)).await.unwrap();
            tree::remove_all(&conn, &self.root).await.unwrap();
        }
    }
}
