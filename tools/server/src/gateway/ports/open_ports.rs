//! `OpenPorts`: the ZooKeeper ports of a gateway, and the trees that they show.
//!
//! A session does not know which root it was opened for. If a port showed another tree, a client would resume there and
//! still count on its lock, which a second client could take. So a port keeps its cell, and a cell keeps its root, until
//! the gateway stops. Only a root that has never been found can be corrected.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::task::AbortHandle;
use zkcells::{CellName, Cells, Error, ErrorKind};
use zkcells_test_server::internal::socket::{listen_at, listen_error};

use super::accept;
use crate::gateway::check::check_ports;
use crate::gateway::state::{CellPort, Core, PortKind};
use crate::gateway::upstream::cell::{RootState, root_of};

/// Which numbers the cell ports of the configuration get.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortNumbers {
    Configured,
    /// The system picks them.
    Free,
}

/// The ZooKeeper ports of a gateway.
pub(crate) struct OpenPorts {
    core: Arc<Core>,
    ip: IpAddr,
    numbers: PortNumbers,
    /// The root of each cell that has been configured, as a path on its servers.
    roots: HashMap<CellName, String>,
    /// The cells whose root has been found.
    served: HashSet<CellName>,
    /// The tasks that accept connections.
    tasks: Vec<AbortHandle>,
}

impl OpenPorts {
    /// Opens no port yet. The cell ports of the configuration will listen at `ip`.
    pub(crate) fn new(core: Arc<Core>, ip: IpAddr, numbers: PortNumbers) -> Self {
        OpenPorts {
            core,
            ip,
            numbers,
            roots: HashMap::new(),
            served: HashSet::new(),
            tasks: Vec::new(),
        }
    }

    /// Accepts the connections of `listener`.
    pub(crate) fn serve(&mut self, listener: TcpListener, kind: PortKind) {
        self.tasks
            .push(tokio::spawn(accept::accept(listener, self.core.clone(), kind)).abort_handle());
    }

    /// Accepts the connections of `listener` for a cell port.
    pub(crate) fn serve_cell(&mut self, listener: TcpListener, port: CellPort) {
        self.serve(listener, PortKind::Cell(port.cell.clone()));
        self.core.cell_ports.lock().push(port);
    }

    /// Switches the gateway to `cells`, and opens their new ports. After an error, nothing has changed.
    pub(crate) fn configure(&mut self, cells: Cells) -> Result<(), Error> {
        if !self.core.options.has_zookeeper_ports {
            return self.core.replace_cells(cells);
        }
        check_ports(&cells)?;
        let mut roots = self.roots.clone();
        for upstream in self.core.upstreams() {
            let name = &upstream.config.name;
            match upstream.root_state() {
                _ if upstream.has_served_root() => drop(self.served.insert(name.clone())),
                // No client holds a lock under a root that was never found, so that root can be corrected.
                RootState::Missing if !self.served.contains(name) => drop(roots.remove(name)),
                _ => {}
            }
        }
        for name in cells.known() {
            // The root of a cell that is not served is checked by the reload that begins to serve it.
            let Ok(config) = self.core.options.certificates().served(&cells, &name) else {
                continue;
            };
            let root = root_of(&config);
            let new = if root.is_empty() { "/".to_string() } else { root };
            if let Some(old) = roots.get(&name).filter(|old| **old != new) {
                return Err(refusal(&name, format!("its root would change from {old} to {new}")));
            }
            roots.insert(name, new);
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
        let open = self.core.cell_ports.lock().clone();
        let mut new = Vec::new();
        for (cell, number) in cells.gateway_ports() {
            match open.iter().find(|port| port.number == number) {
                Some(port) if port.cell == cell => continue,
                Some(port) => {
                    return Err(refusal(&cell, format!("port {number} is open for {}", port.cell)));
                }
                None => {}
            }
            let port = if self.numbers == PortNumbers::Free { 0 } else { number };
            let address = SocketAddr::new(self.ip, port);
            let (listener, address) = listen_at(address).map_err(|err| {
                let why = format!("it is the gateway_port of {cell}; choose another");
                listen_error(err).at(address.to_string()).with_detail(why)
            })?;
            new.push((listener, CellPort { cell, address, number }));
        }
        Ok(new)
    }

    /// Stops accepting connections.
    pub(crate) fn close(&self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

fn refusal(cell: &CellName, change: String) -> Error {
    Error::new("serve", cell.as_str(), ErrorKind::Config).with_detail(format!(
        "{change}, so clients could keep locks or watches in the wrong tree; \
         stop these clients, and restart the gateway"
    ))
}
