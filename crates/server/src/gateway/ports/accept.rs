//! The ZooKeeper ports of a gateway: accepts connections within the limits, and responds to four-letter commands.

use std::collections::hash_map::Entry;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OwnedSemaphorePermit;
use zkcells::Moment;
use zkcells_wire::ConnectRequest;

use super::cell_port;
use super::read_port;
use crate::four_letter_words::{Health, ServerConfig};
use crate::gateway::cache::peer::Peer;
use crate::gateway::observe::top::Usage;
use crate::gateway::state::{CellPort, Core, PortKind};
use crate::gateway::upstream::cell::Priority;
use crate::listener::proxy_protocol;
use crate::listener::stream::{ClientStream, Service};
use crate::socket::Socket;
use crate::{four_letter_words, socket};

/// How long the rate limit may delay a handshake. Clients give up after a part of their session timeout.
const MAX_HANDSHAKE_DELAY: Duration = Duration::from_millis(500);

/// Counts a connection against the limits, and lists it once it has a `Peer`.
struct Admission {
    core: Arc<Core>,
    /// The client's address, once the connection counts against its limit.
    address: Option<IpAddr>,
    key: i64,
    priority: Priority,
    _file: OwnedSemaphorePermit,
}

impl Admission {
    /// Counts a connection against the total limits. The error names the limit that was reached.
    fn new(core: &Arc<Core>, port: &PortKind) -> Result<Admission, String> {
        let priority = match port {
            PortKind::Read => Priority::Reader,
            PortKind::Cell(_) => Priority::Writer,
        };
        let file = core.settings.take_file(priority);
        let _file = file.ok_or("too many open files; raise the limit (ulimit -n)")?;
        let limit = core.options.limits.connections;
        let mut clients = core.clients.lock();
        if clients.open >= limit - priority.reserve(limit) {
            return Err(format!("{} connections are open; raise --max-connections", clients.open));
        }
        clients.open += 1;
        clients.last_key += 1;
        Ok(Admission { core: core.clone(), address: None, key: clients.last_key, priority, _file })
    }

    /// Counts the connection against the limit of `address`.
    fn count_for(&mut self, address: IpAddr) -> Result<(), String> {
        let mut clients = self.core.clients.lock();
        let count = clients.by_address.entry(address).or_default();
        let limit = self.core.options.max_per_address;
        if *count >= limit - self.priority.reserve(limit) {
            return Err(format!("{address} has {count} connections; raise --max-per-address"));
        }
        *count += 1;
        self.address = Some(address);
        Ok(())
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut clients = self.core.clients.lock();
        clients.open -= 1;
        clients.peers.remove(&self.key);
        if let Some(address) = self.address
            && let Entry::Occupied(mut count) = clients.by_address.entry(address)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Accepts connections until the task is aborted.
pub(crate) async fn accept(listener: TcpListener, core: Arc<Core>, port: PortKind) {
    loop {
        let (stream, address) = socket::accept(&listener).await;
        let mut admission = match Admission::new(&core, &port) {
            Ok(admission) => admission,
            Err(why) => {
                core.refuse(address, why);
                continue;
            }
        };
        // The task exits when the gateway cuts its peer.
        if proxy_protocol::is_required(&core.options.proxy_protocol_sources, address.ip()) {
            tokio::spawn(serve_proxied(stream, address, admission, port.clone()));
        } else if let Err(why) = admission.count_for(address.ip()) {
            core.refuse(address, why);
        } else {
            tokio::spawn(serve(stream, address, admission, port.clone()));
        }
    }
}

/// Serves a connection from the load balancer at `balancer`, whose header names the client.
async fn serve_proxied(
    mut stream: TcpStream,
    balancer: SocketAddr,
    mut admission: Admission,
    port: PortKind,
) {
    let client = proxy_protocol::read_client(&mut stream, balancer, &admission.core.log).await;
    let Some(client) = client else { return };
    match admission.count_for(client.ip()) {
        Ok(()) => serve(stream, client, admission, port).await,
        Err(why) => admission.core.refuse(client, why),
    }
}

async fn serve(stream: TcpStream, address: SocketAddr, admission: Admission, port: PortKind) {
    let core = admission.core.clone();
    let tls = core.tls.as_ref();
    let Ok(own) = stream.local_addr() else { return };
    let mut socket = Socket::new(ClientStream::new(stream, address, tls, Service::ZooKeeper));
    let mut is_command = false;
    let respond = |word: &str| {
        is_command = true;
        core.reset_status(word);
        let max_per_address = core.options.max_per_address;
        let config = ServerConfig {
            max_per_address,
            secure_address: tls.map(|_| own),
            ..ServerConfig::new(own)
        };
        let health = core.port_health(&port);
        let mut reply =
            four_letter_words::respond_as_gateway(word, health, &config, || core.status())?;
        if word == "conf" && health != Health::Down {
            for CellPort { cell, address, .. } in core.cell_ports.lock().iter() {
                reply += &format!("cellPort.{cell}={}\n", address.port());
            }
        }
        Some(reply)
    };
    let Some(request) = Box::pin(socket.handshake(respond)).await else {
        if !is_command && socket.unread() > 0 {
            core.refuse(address, "it sent no ZooKeeper handshake; does it use TLS or HTTP?");
        }
        return;
    };
    // A handshake counts as a request, because a storm of reconnects loads a cell, too.
    if let Some(top) = &mut core.traffic.lock().top {
        top.entry(address, Moment::now()).add("", &Usage { requests: 1, ..Usage::default() });
    }
    if let Some(limit) = &core.rate_limit {
        let debt = limit.budget(address.ip()).spend(1, Moment::now());
        if !debt.is_zero() {
            core.throttled.fetch_add(1, Ordering::Relaxed);
            core.log.throttled(address);
            Box::pin(tokio::time::sleep(debt.min(MAX_HANDSHAKE_DELAY))).await;
        }
    }
    serve_session(core, (admission.key, address), socket, request, port).await;
}

/// Serves the connection with the number `key`, which has sent the handshake `request`.
pub(crate) async fn serve_session(
    core: Arc<Core>,
    (key, address): (i64, SocketAddr),
    socket: Socket<ClientStream>,
    request: ConnectRequest,
    port: PortKind,
) {
    let peer = Arc::new(Peer::new(key, address));
    core.clients.lock().peers.insert(peer.key, peer.clone());
    if core.is_draining() {
        return;
    }
    match port {
        PortKind::Read => Box::pin(read_port::serve(core, peer, socket, request)).await,
        PortKind::Cell(cell) => match core.upstream(cell.as_str()) {
            Some(upstream) => {
                Box::pin(cell_port::serve(core, upstream, peer, socket, request)).await;
            }
            None => {
                core.refuse(address, format!("the cell {cell} was removed from the configuration; add it again, or restart the gateway"))
            }
        },
    }
}
