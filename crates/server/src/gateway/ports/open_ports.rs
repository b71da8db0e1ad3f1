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
use zkcells::internal::CellConfig;
use zkcells::{Address, CellName, Cells, Error, ErrorKind};

use super::accept;
use crate::gateway::check::check_ports;
use crate::gateway::state::{CellPort, Core, PortKind};
use crate::gateway::upstream::cell::{RootState, root_on};
use crate::socket::{listen_at, listen_error};

/// Which numbers the cell ports of the configuration get.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortNumbers {
    Configured,
    /// The system picks them.
    Free,
}

/// The root of a cell on one ensemble.
#[derive(Clone, PartialEq)]
struct Root {
    address: Address,
    path: String,
}

/// The ZooKeeper ports of a gateway.
pub(crate) struct OpenPorts {
    core: Arc<Core>,
    ip: IpAddr,
    numbers: PortNumbers,
    /// The roots of each cell that has been configured.
    roots: HashMap<CellName, Vec<Root>>,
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
                RootState::Usable => drop(self.served.insert(name.clone())),
                // No client holds a lock under a root that was never found, so that root can be corrected.
                RootState::Missing if !self.served.contains(name) => drop(roots.remove(name)),
                _ => {}
            }
        }
        for name in cells.known() {
            let mut new = roots_of(&cells.cell(&name)?);
            let mut known = roots.remove(&name).unwrap_or_default();
            check_roots(&name, &known, &new)?;
            known.retain(|root| !new.contains(root));
            new.append(&mut known);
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
        for port in &open {
            check_writable(cells, &port.cell)?;
        }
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

/// Returns the root of `cell` on each of its ensembles.
fn roots_of(cell: &CellConfig) -> Vec<Root> {
    let ensembles = match &cell.address {
        Address::Replicated(replicas) => &replicas.ensembles[..],
        address => std::slice::from_ref(address),
    };
    let root = |address: &Address| {
        let path = Some(root_on(address, cell)).filter(|path| !path.is_empty());
        Root { address: address.clone(), path: path.unwrap_or_else(|| "/".into()) }
    };
    ensembles.iter().map(root).collect()
}

/// Fails if `cell` is replicated. Clients of a cell port could not see its epochs, so their tokens would go back.
pub(crate) fn check_writable(cells: &Cells, cell: &CellName) -> Result<(), Error> {
    if !cells.cell(cell).is_ok_and(|config| matches!(config.address, Address::Replicated(_))) {
        return Ok(());
    }
    Err(Error::new("serve", cell.as_str(), ErrorKind::Config).with_detail(
        "a replicated cell cannot have a cell port; read it on the read port, and write with zk, the library or the HTTP API",
    ))
}

fn shares_a_server(one: &Address, other: &Address) -> bool {
    let (Address::Zk(one), Address::Zk(other)) = (one, other) else { return false };
    one.hosts().iter().any(|host| other.hosts().contains(host))
}

/// Fails if one of the `new` roots of `cell` differs from the `known` root on its ensemble.
fn check_roots(cell: &CellName, known: &[Root], new: &[Root]) -> Result<(), Error> {
    for (position, root) in new.iter().enumerate() {
        let mut old: Vec<_> =
            known.iter().filter(|old| shares_a_server(&old.address, &root.address)).collect();
        // Unknown servers may be the same ensemble under a new address, so compare by position.
        if old.is_empty() {
            old.extend(known.get(position));
        }
        if let Some(first) = old.first().filter(|_| old.iter().all(|old| old.path != root.path)) {
            return Err(refusal(
                cell,
                format!("its root would change from {} to {}", first.path, root.path),
            ));
        }
    }
    Ok(())
}

fn refusal(cell: &CellName, change: String) -> Error {
    Error::new("serve", cell.as_str(), ErrorKind::Config).with_detail(format!(
        "{change}, so clients could keep locks or watches in the wrong tree; \
         stop these clients, and restart the gateway"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_roots_of_replicas_are_matched_by_their_servers() {
        let roots = |ensembles: &[&str]| -> Vec<Root> {
            let json = serde_json::json!({ "g": { "replicas": ensembles, "root": "/" } });
            let cells = Cells::builder().config_json(json.to_string()).build().unwrap();
            roots_of(&cells.cell(&CellName::new("g").unwrap()).unwrap())
        };
        for (new, is_allowed) in [
            (&["b:1/y", "a:1/x"][..], true),
            (&["a:1/x", "b:1/y", "c:1/z"], true),
            (&["b:1/x", "a:1/y"], false),
            (&["c:1/z", "b:1/y"], false),
        ] {
            let checked = check_roots(&CellName::local(), &roots(&["a:1/x", "b:1/y"]), &roots(new));
            assert_eq!(checked.is_ok(), is_allowed, "{new:?}");
        }
    }
}
