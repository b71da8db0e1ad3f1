//! The server side of an in-memory ensemble: sessions, requests and watches of network clients.
//!
//! The clients speak ZooKeeper's protocol. Requests run under the ensemble's lock, and replies and events
//! enter the [`Outbox`] of a connection under that lock. This preserves ZooKeeper's order: an event comes
//! before any reply that shows the change, and after the reply that has set the watch.

mod faults;
mod requests;
mod sasl;
mod status;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zkcells_wire::server::outbox::{ConnectionEnd, Outbox};
use zkcells_wire::server::status::{ConnectionStatus, MemberMode};
use zkcells_wire::{ConnectRequest, ConnectResponse, Hidden};

use super::LocalSessions;
use super::ensemble::access::ClientIdentity;
use super::ensemble::members::ServedMember;
pub use super::ensemble::network_clients::{Attached, RequestFault, ServedSettings};
use super::ensemble::network_clients::{NetworkClient, NetworkLink};
use super::ensemble::transaction::is_system_node;
use super::ensemble::{MemoryEnsemble, json};
use crate::model::{Result, ZkPath};
use crate::tree::Entry;

/// The nodes with which a server starts, and which a reset restores.
#[derive(Clone, Debug)]
pub enum InitialTree {
    /// Paths and data, in the format of [`MemoryEnsemble::from_json`].
    Json(Arc<str>),
    /// Nodes with their stats and ACLs, parents first.
    Saved(Arc<[Entry]>),
}

impl MemoryEnsemble {
    /// Returns the server id of the member with the index `member`.
    pub fn server_id(&self, member: usize) -> usize {
        self.state().first_server_id as usize + member
    }

    /// Sets how network clients are served, and starts that many `members`.
    pub fn start_serving(&self, settings: ServedSettings, members: usize) {
        let mut state = self.state();
        let member = ServedMember { mode: MemberMode::Looking, ..ServedMember::default() };
        let served = &mut state.served;
        served.settings = settings;
        served.members = vec![member; members];
        served.is_partitioned = false;
        state.elect();
    }

    /// Opens or resumes the session of a connection to `member`, and adds the reply to `out`. Returns `None` if the
    /// session has ended, or if the member cannot serve it and sends no reply.
    pub fn attach(
        &self,
        request: &ConnectRequest,
        (member, address): (usize, SocketAddr),
        out: &Arc<Outbox>,
    ) -> Option<Attached> {
        let mut state = self.state();
        state.expire_due();
        let is_read_only = state.served.mode(member) == MemberMode::ReadOnly;
        let has_local_sessions = state.local_sessions != LocalSessions::Disabled;
        let server_id = state.first_server_id + member as i64;
        let local_to = match state.served.mode(member) {
            MemberMode::Leader | MemberMode::Follower if has_local_sessions => Some(member),
            MemberMode::Standalone | MemberMode::Leader | MemberMode::Follower => None,
            MemberMode::ReadOnly if request.read_only == Some(true) => Some(member),
            MemberMode::ReadOnly | MemberMode::Looking | MemberMode::Stopped => return None,
        };
        let now = state.clock.now();
        let (min, max) = state.served.session_timeouts();
        let timeout = i64::from(request.timeout).max(min).min(max);
        let session = match request.session_id {
            0 => {
                // Opening a session uses a zxid, unless no quorum knows it.
                if local_to.is_none() {
                    state.stamp();
                }
                let served = &mut state.served;
                served.last_session += 1;
                let session = served.last_session | (server_id << 56);
                let password = Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes());
                let client =
                    NetworkClient { password, timeout, last_request: now, link: None, local_to };
                served.clients.insert(session, client);
                session
            }
            session => session,
        };
        let zxid = state.zxid;
        let served = &mut state.served;
        let known = served.clients.get(&session);
        // Only a quorum can resume its sessions.
        if is_read_only && known.is_some_and(|client| client.local_to.is_none()) {
            return None;
        }
        let is_valid = |client: &&NetworkClient| {
            let has_password = request.passwd.0.as_ref() == Some(&client.password);
            client.local_to.is_none_or(|owner| owner == member)
                && (request.session_id == 0 || has_password)
        };
        let Some(password) = known.filter(is_valid).map(|client| client.password.clone()) else {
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
    }

    /// Forgets a connection with its watches. The session survives until its timeout.
    pub fn detach(&self, attached: Attached) {
        let served = &mut self.state().served;
        if served.client(attached).is_some() {
            served.disconnect(attached.session, ConnectionEnd::Now);
        }
    }

    /// Ends the sessions and nodes that are due. Returns when to call it again.
    pub fn expire_served(&self) -> Duration {
        let mut state = self.state();
        let now = state.clock.now();
        let tick = state.served.tick();
        state.expire_network_sessions(tick);
        state.expire_due();
        let pause = (tick - now % tick).min(state.container_check_interval);
        Duration::from_millis(pause.unsigned_abs())
    }

    /// Deletes all nodes, and loads `tree`. Sessions survive, and their watches fire.
    pub fn reset(&self, tree: &InitialTree) -> Result<()> {
        let (nodes, saved) = match tree {
            InitialTree::Json(text) => (json::parse(text, "JSON text")?, &[][..]),
            InitialTree::Saved(saved) => (Default::default(), &saved[..]),
        };
        let mut state = self.state();
        let is_deletable = |path: &&ZkPath| !is_system_node(path.as_str());
        let mut paths: Vec<ZkPath> =
            state.tree.nodes.keys().filter(is_deletable).cloned().collect();
        paths.sort_unstable_by(|one, other| other.cmp(one));
        state.delete_nodes(&paths);
        // Sequence numbers restart, too.
        state.tree.restart();
        state.rewind_clock();
        state.restore(saved)?;
        state.fill(nodes)?;
        state.age_tree();
        Ok(())
    }
}
