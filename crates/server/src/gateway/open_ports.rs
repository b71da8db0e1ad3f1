//! `OpenPorts`: the ZooKeeper ports of a gateway, and the trees that they show.
//!
//! A session does not know which root it was opened for. If a port showed another tree, a client would resume there and
//! still count on its lock, which a second client could take. So a port keeps its cell, and a cell keeps its root, until
//! the gateway stops.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::task::AbortHandle;
use zkcells::{Address, CellConfig, CellName, Cells, Error, ErrorKind};

use super::cell::{RootState, root_on};
use super::port;
use super::state::{Core, PortKind};
use crate::socket::{listen_at, listen_error};

/// Which numbers the cell ports of the configuration get.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PortNumbers {
    Configured,
    /// The system picks them.
    Free,
}

/// A cell port.
#[derive(Clone)]
pub(super) struct CellPort {
    pub(super) cell: CellName,
    pub(super) address: SocketAddr,
    /// The number by which the configuration knows it. It differs from the address if free ports are used.
    pub(super) number: u16,
}

/// The ZooKeeper ports of a gateway.
pub(super) struct OpenPorts {
    core: Arc<Core>,
    ip: IpAddr,
    numbers: PortNumbers,
    cell_ports: Vec<CellPort>,
    /// The root of each cell that has been served, on each of its ensembles.
    roots: HashMap<CellName, Vec<String>>,
    /// The tasks that accept connections.
    tasks: Vec<AbortHandle>,
}

impl OpenPorts {
    /// Opens no port yet. The cell ports of the configuration will listen at `ip`.
    pub(super) fn new(core: Arc<Core>, ip: IpAddr, numbers: PortNumbers) -> Self {
        OpenPorts {
            core,
            ip,
            numbers,
            cell_ports: Vec::new(),
            roots: HashMap::new(),
            tasks: Vec::new(),
        }
    }

    pub(super) fn cell_ports(&self) -> &[CellPort] {
        &self.cell_ports
    }

    /// Accepts the connections of `listener`.
    pub(super) fn serve(&mut self, listener: TcpListener, kind: PortKind) {
        self.tasks
            .push(tokio::spawn(port::accept(listener, self.core.clone(), kind)).abort_handle());
    }

    /// Accepts the connections of `listener` for a cell port.
    pub(super) fn serve_cell(&mut self, listener: TcpListener, port: CellPort) {
        self.serve(listener, PortKind::Cell(port.cell.clone()));
        self.cell_ports.push(port);
    }

    /// Switches the gateway to `cells`, and opens their new ports. After an error, nothing has changed.
    pub(super) fn configure(&mut self, cells: Cells) -> Result<(), Error> {
        if !self.core.options.has_zookeeper_ports {
            return self.core.replace_cells(cells);
        }
        check_numbers(&cells)?;
        let mut roots = self.roots.clone();
        // Nobody has a lock below a missing root, so a mistyped root can be corrected.
        for upstream in self.core.upstreams() {
            if upstream.root_state() == RootState::Missing {
                roots.remove(&upstream.config.name);
            }
        }
        for name in cells.known() {
            let new = roots_of(&cells.cell(&name)?);
            let known = roots.entry(name.clone()).or_default();
            if let Some((old, new)) = known.iter().zip(&new).find(|(old, new)| old != new) {
                return Err(refusal(&name, format!("its root would change from {old} to {new}")));
            }
            let added = new.into_iter().skip(known.len());
            known.extend(added);
        }
        let listeners = self.listen(&cells)?;
        self.core.replace_cells(cells)?;
        self.roots = roots;
        for (listener, port) in listeners {
            self.serve_cell(listener, port);
        }
        Ok(())
    }

    /// Returns the listeners for the ports of `cells` that are not open yet.
    fn listen(&self, cells: &Cells) -> Result<Vec<(TcpListener, CellPort)>, Error> {
        let mut new = Vec::new();
        for (cell, number) in cells.gateway_ports() {
            match self.cell_ports.iter().find(|port| port.number == number) {
                Some(port) if port.cell == cell => continue,
                Some(port) => {
                    return Err(refusal(&cell, format!("port {number} is open for {}", port.cell)));
                }
                None => {}
            }
            let port = if self.numbers == PortNumbers::Free { 0 } else { number };
            let address = SocketAddr::new(self.ip, port);
            let (listener, address) = listen_at(address).map_err(|err| {
                let why = format!("it is the gateway_port of {cell}; free it, or choose another");
                listen_error(err).at(address.to_string()).with_detail(why)
            })?;
            new.push((listener, CellPort { cell, address, number }));
        }
        Ok(new)
    }

    /// Stops accepting connections.
    pub(super) fn close(&self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// Fails if two cells have the same `gateway_port`.
pub(super) fn check_numbers(cells: &Cells) -> Result<(), Error> {
    let mut owners = HashMap::new();
    for (cell, number) in cells.gateway_ports() {
        if let Some(other) = owners.insert(number, cell.clone()) {
            let why = format!("{other} has the gateway_port {number}, too");
            return Err(Error::new("serve", cell.as_str(), ErrorKind::Config).with_detail(why));
        }
    }
    Ok(())
}

/// Returns the root of `cell` on each of its ensembles.
fn roots_of(cell: &CellConfig) -> Vec<String> {
    let ensembles = match &cell.address {
        Address::Replicated(replicas) => &replicas.ensembles[..],
        address => std::slice::from_ref(address),
    };
    let root = |address| Some(root_on(address, cell)).filter(|root| !root.is_empty());
    ensembles.iter().map(|address| root(address).unwrap_or_else(|| "/".into())).collect()
}

fn refusal(cell: &CellName, change: String) -> Error {
    Error::new("serve", cell.as_str(), ErrorKind::Config).with_detail(format!(
        "{change}, so clients could keep locks or watches in the wrong tree; \
         stop these clients, and restart the gateway"
    ))
}
