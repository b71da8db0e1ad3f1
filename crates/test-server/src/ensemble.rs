//! `ServedEnsemble`: the ports of the in-memory server's members, which close and open as members stop and start.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;
use zkcells::internal::MemorySnapshot;
use zkcells::{Error, ErrorKind};
use zkcells_os::net;
use zkcells_wire::OpCode;
use zkcells_wire::server::status::MemberMode;

use super::connection::{ServerState, serve_connection};
use super::listener::stream::{ClientStream, Service};
use super::listener::tls::ListenerTls;
use super::served::{InitialTree, RequestFault, Served};
use super::socket;
use super::socket::listen_error;

/// How often a start tries a port that is in use. A process that is being spawned has a copy
/// of each socket for a moment.
const BIND_ATTEMPTS: usize = 500;
const BIND_PAUSE: Duration = Duration::from_millis(10);

/// One member of a [`Server`](super::Server), at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Its number, from 1.
    pub id: usize,
    /// Its client port.
    pub address: SocketAddr,
    /// Its TLS port, if the server has [TLS](super::ServerBuilder::with_tls).
    pub secure_address: Option<SocketAddr>,
    /// What it is doing.
    pub mode: MemberMode,
    /// The sessions that are connected to it, sorted.
    pub sessions: Vec<i64>,
}

/// A port of a member.
pub(super) struct MemberPort {
    member: usize,
    address: SocketAddr,
    tls: Option<Arc<ListenerTls>>,
    /// The task that serves the port, and the signal that stops it.
    open: Option<(JoinHandle<()>, oneshot::Sender<()>)>,
    /// Keeps other processes from getting the number of the closed port.
    reservation: Option<TcpSocket>,
}

/// The members of an in-memory server, and the faults that tests inject.
pub(super) struct ServedEnsemble {
    /// The copy that the control port has saved.
    pub(super) snapshot: parking_lot::Mutex<Option<MemorySnapshot>>,
    pub(super) served: Served,
    tree: InitialTree,
    pub(super) members: Vec<Arc<ServerState>>,
    ports: Mutex<Vec<MemberPort>>,
    /// Closed when the server is dropped.
    alive: watch::Receiver<()>,
}

/// The listeners of one member: its client port, and its TLS port.
pub(super) type MemberListeners = Vec<(TcpListener, SocketAddr, Option<Arc<ListenerTls>>)>;

impl ServedEnsemble {
    /// Serves the `listeners` of each member until the sender of `alive` is dropped.
    pub(super) fn start(
        served: Served,
        tree: InitialTree,
        members: Vec<(Arc<ServerState>, MemberListeners)>,
        alive: watch::Receiver<()>,
    ) -> Self {
        let mut ports = Vec::new();
        let mut states = Vec::new();
        for (member, (state, listeners)) in members.into_iter().enumerate() {
            for (listener, address, tls) in listeners {
                let mut port = MemberPort { member, address, tls, open: None, reservation: None };
                port.serve(listener, state.clone(), alive.clone());
                ports.push(port);
            }
            states.push(state);
        }
        ServedEnsemble {
            served,
            tree,
            snapshot: parking_lot::Mutex::default(),
            members: states,
            ports: Mutex::new(ports),
            alive,
        }
    }

    pub(super) fn status(&self) -> Vec<Member> {
        let members = self.members.iter().enumerate().map(|(index, state)| Member {
            id: index + 1,
            address: state.config.address,
            secure_address: state.config.secure_address,
            mode: self.served.member_mode(index),
            sessions: self.served.served_sessions(Some(index)),
        });
        members.collect()
    }

    /// Returns the indexes of the member with the number `id`, or of all members.
    pub(super) fn select(&self, id: Option<usize>) -> Result<Range<usize>, Error> {
        let count = self.members.len();
        match id {
            None => Ok(0..count),
            Some(id) if (1..=count).contains(&id) => Ok(id - 1..id),
            Some(id) => Err(Error::new("select", format!("member {id}"), ErrorKind::BadArguments)
                .with_detail(format!("members are numbered from 1 to {count}"))),
        }
    }

    pub(super) async fn stop(&self, members: Range<usize>) {
        let mut ports = self.ports.lock().await;
        self.served.set_running(members.clone(), false);
        for port in ports.iter_mut().filter(|port| members.contains(&port.member)) {
            port.close().await;
        }
    }

    pub(super) async fn start_again(&self, members: Range<usize>) -> Result<(), Error> {
        let mut ports = self.ports.lock().await;
        let is_wanted =
            |port: &&mut MemberPort| members.contains(&port.member) && port.open.is_none();
        let mut bound = Vec::new();
        for port in ports.iter_mut().filter(is_wanted) {
            let listener = listen_again(port.address).await;
            bound.push((
                listener.map_err(|err| listen_error(err).at(port.address.to_string()))?,
                port,
            ));
        }
        self.served.set_running(members, true);
        for (listener, port) in bound {
            // Invariant: each port belongs to a member.
            port.serve(listener, self.members[port.member].clone(), self.alive.clone());
        }
        Ok(())
    }

    pub(super) fn reset(&self) -> Result<(), Error> {
        self.served.reset(&self.tree)
    }

    pub(super) fn delay(&self, delay: Duration) {
        for member in &self.members {
            member.delay.send_replace(delay);
        }
    }

    pub(super) fn plan_fault(
        &self,
        fault: RequestFault,
        op: Option<OpCode>,
        prefix: &str,
    ) -> Result<(), Error> {
        use OpCode::{Auth, CloseSession, Ping, Sasl, SetWatches, SetWatches2, WhoAmI};
        let why = if !prefix.is_empty() && !prefix.starts_with('/') {
            "expected the start of a path, such as /app"
        } else if !prefix.is_empty()
            && matches!(
                op,
                Some(Ping | CloseSession | Auth | Sasl | SetWatches | SetWatches2 | WhoAmI)
            )
        {
            "that request has no path"
        } else if !self.served.plan_fault(fault, op, prefix.into()) {
            "too many faults are waiting for their requests; heal the server"
        } else {
            return Ok(());
        };
        let action = match fault {
            RequestFault::LoseReply => "lose a reply",
            RequestFault::Throttle => "throttle a request",
        };
        Err(Error::new(action, prefix, ErrorKind::BadArguments).with_detail(why))
    }

    pub(super) async fn heal(&self) -> Result<(), Error> {
        self.delay(Duration::ZERO);
        self.served.clear_request_faults();
        self.served.set_partitioned(false);
        self.start_again(0..self.members.len()).await
    }
}

async fn listen_again(address: SocketAddr) -> io::Result<TcpListener> {
    let mut attempts = BIND_ATTEMPTS;
    loop {
        attempts -= 1;
        match socket::listen(address).await {
            Err(err) if err.kind() == io::ErrorKind::AddrInUse && attempts > 0 => {
                sleep(BIND_PAUSE).await
            }
            bound => return bound.map(|(listener, _)| listener),
        }
    }
}

impl MemberPort {
    fn serve(
        &mut self,
        listener: TcpListener,
        state: Arc<ServerState>,
        mut alive: watch::Receiver<()>,
    ) {
        let (stop, stopped) = oneshot::channel();
        let tls = self.tls.clone();
        let serving = async move {
            let mut connections = JoinSet::new();
            tokio::select! {
                () = accept(listener, &state, tls, &mut connections) => {}
                _ = stopped => {}
                _ = alive.changed() => {}
            }
            connections.shutdown().await;
        };
        self.open = Some((tokio::spawn(serving), stop));
        self.reservation = None;
    }

    /// Returns when the port and all its connections are closed.
    async fn close(&mut self) {
        let Some((task, stop)) = self.open.take() else { return };
        drop(stop);
        // The port is closed even if its task has panicked.
        let _ = task.await;
        self.reservation = net::reserve(self.address);
    }
}

/// Accepts connections until the future is dropped.
async fn accept(
    listener: TcpListener,
    state: &Arc<ServerState>,
    tls: Option<Arc<ListenerTls>>,
    connections: &mut JoinSet<()>,
) {
    loop {
        let (stream, address) = socket::accept(&listener).await;
        while connections.try_join_next().is_some() {}
        let Some(admitted) = state.admit(address.ip()) else { continue };
        let stream = ClientStream::new(stream, address, tls.as_ref(), Service::ZooKeeper);
        connections.spawn(serve_connection(stream, address, state.clone(), Some(admitted)));
    }
}
