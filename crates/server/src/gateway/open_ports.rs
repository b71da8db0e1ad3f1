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

use super::port;
use super::state::{Core, PortKind};
use crate::socket::{listen_at, listen_error};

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
    /// Whether the configured cell ports get free ports instead of their numbers.
    uses_free_ports: bool,
    cell_ports: Vec<CellPort>,
    /// The path on the servers of each cell that has been served.
    roots: HashMap<CellName, String>,
    /// The tasks that accept connections.
    tasks: Vec<AbortHandle>,
}

impl OpenPorts {
    /// Returns no ports. Those of the configuration will be at `ip`.
    pub(super) fn new(core: Arc<Core>, ip: IpAddr, uses_free_ports: bool) -> Self {
        let (cell_ports, roots, tasks) = Default::default();
        OpenPorts { core, ip, uses_free_ports, cell_ports, roots, tasks }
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
        let mut roots = self.roots.clone();
        for name in cells.known() {
            let root = root_of(&cells.cell(&name)?);
            if let Some(old) = roots.insert(name.clone(), root.clone()).filter(|old| *old != root) {
                return Err(refusal(&name, format!("its root would change from {old} to {root}")));
            }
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
        let mut new: Vec<(TcpListener, CellPort)> = Vec::new();
        for (cell, number) in cells.gateway_ports() {
            if let Some((_, other)) = new.iter().find(|(_, port)| port.number == number) {
                let why = format!("{} has the gateway_port {number}, too", other.cell);
                return Err(Error::new("serve", cell.as_str(), ErrorKind::Config).with_detail(why));
            }
            match self.cell_ports.iter().find(|port| port.number == number) {
                Some(port) if port.cell == cell => continue,
                Some(port) => {
                    return Err(refusal(&cell, format!("port {number} is open for {}", port.cell)));
                }
                None => {}
            }
            let address = SocketAddr::new(self.ip, if self.uses_free_ports { 0 } else { number });
            let (listener, address) = listen_at(address)
                .map_err(|err| listen_error(err).at(format!("{address} for {cell}")))?;
            new.push((listener, CellPort { cell, address, number }));
        }
        Ok(new)
    }

    /// Stops accepting connections.
    pub(super) fn close(&self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// Returns the path of the root of `cell` on its servers.
fn root_of(cell: &CellConfig) -> String {
    let chroot = match &cell.address {
        Address::Zk(hosts) => hosts.chroot().as_str(),
        _ => "",
    };
    let mount = cell.mount();
    let names = [chroot, mount.to().as_str()].into_iter().flat_map(|path| path.split('/'));
    format!("/{}", names.filter(|name| !name.is_empty()).collect::<Vec<_>>().join("/"))
}

fn refusal(cell: &CellName, change: String) -> Error {
    Error::new("serve", cell.as_str(), ErrorKind::Config).with_detail(format!(
        "{change}, so clients could keep locks or watches in the wrong tree; \
         stop these clients, and restart the gateway"
    ))
}
