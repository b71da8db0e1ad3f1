//! The server side of an in-memory ensemble: sessions, requests and watches of network clients.
//!
//! The clients speak ZooKeeper's protocol. Requests run under the ensemble's lock, and replies and events
//! enter the [`Outbox`] of a connection under that lock. This preserves ZooKeeper's order: an event comes
//! before any reply that shows the change, and after the reply that has set the watch.

mod faults;
mod members;
mod network_clients;
mod requests;
mod sasl;
mod state;
mod status;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zkcells::internal::store::{ClientIdentity, EnsembleState};
use zkcells::internal::{LocalSessions, MemorySnapshot};
use zkcells::tree::Entry;
use zkcells::{MemoryEnsemble, Result, ZkPath};
use zkcells_wire::server::outbox::{ConnectionEnd, Outbox};
use zkcells_wire::server::status::{ConnectionStatus, MemberMode};
use zkcells_wire::{ConnectRequest, ConnectResponse, Hidden};

use self::members::Clients;
pub use self::network_clients::ServedSettings;
pub(crate) use self::network_clients::{Attached, RequestFault};
use self::network_clients::{NetworkClient, NetworkLink, ServedMember};
use self::state::State;

/// The nodes with which a server starts, and which a reset restores.
#[derive(Clone, Debug)]
pub(crate) enum InitialTree {
    /// Paths and data, in the format of [`MemoryEnsemble::from_json`].
    Json(Arc<str>),
    /// Nodes with their stats and ACLs, parents first.
    Saved(Arc<[Entry]>),
}

/// An in-memory ensemble with its network clients. All values for one ensemble share the clients.
#[derive(Clone)]
pub struct Served {
    pub(crate) ensemble: MemoryEnsemble,
    clients: Arc<Clients>,
}

impl Served {
    /// Returns `ensemble` with the network clients that it already has.
    pub fn of(ensemble: &MemoryEnsemble) -> Self {
        Served { ensemble: ensemble.clone(), clients: ensemble.lock().frontend() }
    }

    /// Runs `work` while the ensemble and its clients are locked.
    fn locked<T>(&self, work: impl FnOnce(&mut State<'_>) -> T) -> T {
        work(&mut State::new(&mut self.ensemble.lock(), &self.clients.0))
    }

    /// Returns the server id of the member with the index `member`.
    pub(crate) fn server_id(&self, member: usize) -> usize {
        self.ensemble.lock().first_server_id() as usize + member
    }

    /// Sets how network clients are served, and starts that many `members`.
    pub fn start_serving(&self, settings: ServedSettings, members: usize) {
        self.locked(|state| {
            let member = ServedMember { mode: MemberMode::Looking, ..ServedMember::default() };
            let served = &mut *state.served;
            served.settings = settings;
            served.members = vec![member; members];
            served.is_partitioned = false;
            state.elect();
        })
    }

    /// Opens or resumes the session of a connection to `member`, and adds the reply to `out`. Returns `None` if the
    /// session has ended, or if the member cannot serve it and sends no reply.
    pub(crate) fn attach(
        &self,
        request: &ConnectRequest,
        (member, address): (usize, SocketAddr),
        out: &Arc<Outbox>,
    ) -> Option<Attached> {
        self.locked(|state| {
            state.change(EnsembleState::expire_due);
            let is_read_only = state.served.mode(member) == MemberMode::ReadOnly;
            let has_local_sessions = state.store().local_sessions() != LocalSessions::Disabled;
            let server_id = state.store().first_server_id() + member as i64;
            // A local or read-only session is known only to the member that opens it. `None` is a global session.
            let local_to = match state.served.mode(member) {
                MemberMode::Leader | MemberMode::Follower if has_local_sessions => Some(member),
                MemberMode::Standalone | MemberMode::Leader | MemberMode::Follower => None,
                MemberMode::ReadOnly if request.read_only == Some(true) => Some(member),
                MemberMode::ReadOnly | MemberMode::Looking | MemberMode::Stopped => return None,
            };
            let now = state.now();
            let (min, max) = state.served.settings.session_timeouts();
            let timeout = i64::from(request.timeout).max(min).min(max);
            let session = match request.session_id {
                0 => {
                    // Opening a global session is a transaction, so it uses a zxid.
                    if local_to.is_none() {
                        state.skip_zxids(1);
                    }
                    let served = &mut *state.served;
                    served.last_session += 1;
                    let session = served.last_session | (server_id << 56);
                    let password = Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes());
                    let client = NetworkClient {
                        password,
                        timeout,
                        last_request: now,
                        link: None,
                        local_to,
                    };
                    served.clients.insert(session, client);
                    session
                }
                session => session,
            };
            let zxid = state.store().zxid();
            let served = &mut *state.served;
            let known = served.clients.get(&session);
            // A read-only member cannot resume a global session, because that needs a quorum.
            if is_read_only && known.is_some_and(|client| client.local_to.is_none()) {
                return None;
            }
            let is_valid = |client: &&NetworkClient| {
                let has_password = request.passwd.0.as_ref() == Some(&client.password);
                client.local_to.is_none_or(|owner| owner == member)
                    && (request.session_id == 0 || has_password)
            };
            let Some(password) = known.filter(is_valid).map(|client| client.password.clone())
            else {
                out.payload(&ConnectResponse::expired(request).encode());
                return None;
            };
            let response = ConnectResponse {
                protocol_version: 0,
                timeout: i32::try_from(timeout).unwrap_or(i32::MAX),
                session_id: session,
                passwd: Hidden(Some(password)),
                read_only: request.read_only.map(|_| is_read_only),
            };
            out.payload(&response.encode());
            // A resumed session loses its previous connection.
            served.disconnect(session, ConnectionEnd::Now);
            served.last_connection += 1;
            let attached = Attached { session, connection: served.last_connection };
            let client = served.clients.get_mut(&session)?;
            client.timeout = timeout;
            client.last_request = now;
            client.link = Some(NetworkLink {
                connection: attached.connection,
                member,
                out: out.clone(),
                identities: [ClientIdentity { scheme: "ip", id: address.ip().to_string() }].into(),
                nonce: None,
                status: ConnectionStatus::new(session, address, timeout, now),
            });
            served.count_reply(attached, None, (0, zxid), now);
            Some(attached)
        })
    }

    /// Forgets a connection with its watches. The session survives until its timeout.
    pub(crate) fn detach(&self, attached: Attached) {
        self.locked(|state| {
            let served = &mut *state.served;
            if served.client(attached).is_some() {
                served.disconnect(attached.session, ConnectionEnd::Now);
            }
        })
    }

    /// Expires the sessions and nodes that are due. Returns when to call it again.
    pub(crate) fn expire_served(&self) -> Duration {
        self.locked(|state| {
            let now = state.now();
            let tick = state.served.tick();
            state.expire_network_sessions(tick);
            state.change(EnsembleState::expire_due);
            let until_tick = Duration::from_millis((tick - now % tick).unsigned_abs());
            until_tick.min(state.store().container_check_interval())
        })
    }

    /// Deletes all nodes, and loads `tree`. Sessions survive, and their watches fire.
    pub(crate) fn reset(&self, tree: &InitialTree) -> Result<()> {
        match tree {
            InitialTree::Json(text) => self.ensemble.lock().reset(&[], text),
            InitialTree::Saved(saved) => self.ensemble.lock().reset(saved, "{}"),
        }
    }

    /// Like [`MemoryEnsemble::restore`], but network clients can resume their sessions, as on real servers.
    pub fn restore_with_sessions(&self, snapshot: &MemorySnapshot) {
        self.close_served_connections(None);
        self.locked(|state| {
            state.change(|store| store.load(snapshot));
            let is_orphan = |path: &&ZkPath| {
                let node = state.store().node(path.as_str());
                node.is_some_and(|it| {
                    !state.served.clients.contains_key(&it.stat().ephemeral_owner)
                })
            };
            let orphans: Vec<_> =
                state.store().ephemerals(None).filter(is_orphan).cloned().collect();
            state.change(|store| store.delete_nodes(&orphans));
        });
    }
}
