//! The ZooKeeper ports of a gateway: accepts connections within the limits, and responds to four-letter commands.
//!
//! At a connection limit, a client of a cell port *displaces* a client of the read port, which is disconnected. The
//! former may hold locks, whereas a session of the read port never expires.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use zkcells::{ErrorKind, Moment};
use zkcells_test_server::internal::four_letter_words::{self, Health, ServerConfig};
use zkcells_test_server::internal::socket::{self, NoHandshake, Socket};
use zkcells_test_server::internal::{ClientStream, Service};
use zkcells_wire::ConnectRequest;

use super::cell_port;
use super::read_port;
use crate::gateway::cache::peer::Peer;
use crate::gateway::state::{CellPort, Core, PortKind};
use crate::gateway::upstream::slots::{ConnectionSlot, Displacement, Priority};
use crate::proxy_protocol;

/// How long the rate limit may delay a handshake. Clients give up after a part of their session timeout.
const MAX_HANDSHAKE_DELAY: Duration = Duration::from_millis(500);

/// The commands of ZooKeeper that a gateway does not support. It treats them as if they were not in its whitelist.
const NOT_IN_GATEWAY: [&str; 7] = ["dump", "wchc", "wchp", "dirs", "gtmk", "stmk", "hash"];

/// Counts a connection against the limits, and lists it once it has a `Peer`.
struct Admission {
    core: Arc<Core>,
    slot: ConnectionSlot,
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.core.clients.lock().remove(&self.slot.key());
    }
}

/// Accepts connections until the task is aborted.
pub(crate) async fn accept(listener: TcpListener, core: Arc<Core>, port: PortKind) {
    let priority = match port {
        PortKind::Read => Priority::Reader,
        PortKind::Cell(_) => Priority::Writer,
    };
    loop {
        let (stream, address) = socket::accept(&listener).await;
        let client = (!is_balancer(&core, address)).then_some(address.ip());
        match core.settings.slots.add_connection(priority, client) {
            Ok((slot, displacement)) => {
                let admission = Admission { core: core.clone(), slot };
                // No handle is kept, because the gateway stops the task of a session with `Peer::cut`.
                tokio::spawn(serve_until_displaced(
                    displacement,
                    stream,
                    address,
                    admission,
                    port.clone(),
                ));
            }
            Err(why) => core.refuse(address, why),
        }
    }
}

/// Whether `address` is a load balancer, whose header names the client.
fn is_balancer(core: &Core, address: SocketAddr) -> bool {
    proxy_protocol::is_required(&core.options.proxy_protocol_sources, address.ip())
}

/// Serves a connection until it closes or is displaced, which can also happen before its handshake.
async fn serve_until_displaced(
    displacement: Displacement,
    stream: TcpStream,
    address: SocketAddr,
    admission: Admission,
    port: PortKind,
) {
    let mut serving = pin!(serve(stream, address, &admission, port));
    let why = tokio::select! {
        biased;
        Ok(why) = displacement => why,
        () = &mut serving => return,
    };
    let peer = admission.core.clients.lock().get(&admission.slot.key()).cloned();
    let client = peer.as_ref().map_or(address, |peer| peer.address);
    admission.core.refuse(client, format!("a client of a cell port goes first: {why}"));
    if let Some(peer) = peer {
        // This lets the reader close its dedicated sessions.
        peer.cut();
        serving.await;
    }
}

/// Identifies the client, reads its handshake, and serves its session.
///
/// The steps are boxed, so that a connection holds the memory of its current step only.
async fn serve(
    mut stream: TcpStream,
    mut address: SocketAddr,
    admission: &Admission,
    port: PortKind,
) {
    let core = admission.core.clone();
    if is_balancer(&core, address) {
        let client = Box::pin(proxy_protocol::read_client(&mut stream, address, &core.log)).await;
        let Some(client) = client else { return };
        if let Err(why) = admission.slot.count_for(client.ip()) {
            return core.refuse(client, why);
        }
        address = client;
    }
    let tls = core.tls.as_ref();
    let Ok(local_address) = stream.local_addr() else { return };
    let mut socket = Socket::new(ClientStream::new(stream, address, tls, Service::ZooKeeper));
    let respond = |word: &str| respond_to_command(&core, &port, local_address, word);
    let request = match Box::pin(socket.handshake(respond)).await {
        Ok(request) => request,
        Err(NoHandshake::Command) => return,
        // A TCP health check sends nothing, and is not worth a warning.
        Err(NoHandshake::Failed) if socket.unread() == 0 => return,
        Err(NoHandshake::Failed) => {
            let why = "it sent no ZooKeeper handshake; does it use TLS or HTTP?";
            return core.refuse(address, why);
        }
    };
    Box::pin(throttle_handshake(&core, address)).await;
    serve_session(core, admission.slot.key(), address, socket, request, port).await;
}

/// Runs the four-letter command `word`, and returns its reply, if it has one.
fn respond_to_command(
    core: &Core,
    port: &PortKind,
    local_address: SocketAddr,
    word: &str,
) -> Option<String> {
    if NOT_IN_GATEWAY.contains(&word) {
        return Some(format!("{word} is not executed because it is not in the whitelist.\n"));
    }
    core.reset_status(word);
    let config = ServerConfig {
        max_per_address: core.options.max_per_address,
        secure_address: core.tls.is_some().then_some(local_address),
        ..ServerConfig::new(local_address)
    };
    let health = core.port_health(port);
    let mut reply = four_letter_words::respond(word, health, &config, || core.status())?;
    if word == "conf" && health != Health::Down {
        for CellPort { cell, address, .. } in core.cell_ports.lock().iter() {
            reply += &format!("cellPort.{cell}={}\n", address.port());
        }
    }
    Some(reply)
}

/// Counts and rate-limits a handshake like a request, because a storm of reconnects loads a cell, too.
async fn throttle_handshake(core: &Core, client: SocketAddr) {
    if let Some(top) = &mut core.traffic.lock().top {
        top.entry(client, Moment::now()).add_handshake();
    }
    let Some(limit) = &core.rate_limit else { return };
    let debt = limit.budget(client.ip()).spend(1, Moment::now());
    if !debt.is_zero() {
        core.throttled.fetch_add(1, Ordering::Relaxed);
        core.request_log.throttled(client);
        tokio::time::sleep(debt.min(MAX_HANDSHAKE_DELAY)).await;
    }
}

/// Serves the connection with the number `key`, which has sent the handshake `request`.
pub(crate) async fn serve_session(
    core: Arc<Core>,
    key: i64,
    address: SocketAddr,
    socket: Socket<ClientStream>,
    request: ConnectRequest,
    port: PortKind,
) {
    let peer = Arc::new(Peer::new(key, address));
    core.clients.lock().insert(peer.key, peer.clone());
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
                let reason = match core.options.certificates().served(&core.cells(), &cell) {
                    Err(err) if err.kind() == ErrorKind::Config => err.to_string(),
                    _ => format!(
                        "the cell {cell} was removed from the configuration; add it and reload, or restart the gateway"
                    ),
                };
                core.refuse(address, reason);
            }
        },
    }
}
