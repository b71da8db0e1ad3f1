//! The sessions, connections and watches of network clients, as part of the state of a `MemoryQuorum`.
//!
//! Committed changes notify these watches. The folder `served` executes the requests of these clients.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::access::{self, ClientIdentity};
use super::transaction::NodeChange;
use crate::model::{Perms, Secret};
use crate::wire::WatchEvent;
use crate::wire::server::outbox::Outbox;
use crate::wire::server::watch_table::WatchTable;

/// The sessions and watches of all network clients, and the settings of the server.
pub(crate) struct NetworkClients {
    pub(crate) clients: HashMap<i64, NetworkClient>,
    pub(crate) watches: WatchTable,
    pub(crate) last_session: i64,
    pub(crate) last_connection: u64,
    pub(crate) settings: ServedSettings,
    pub(crate) received: u64,
}

/// The configuration of the in-memory server.
#[derive(Clone, Debug)]
pub(crate) struct ServedSettings {
    /// ZooKeeper's `tickTime`. Session timeouts are 2 to 20 ticks, and sessions expire on a tick.
    pub(crate) tick: Duration,
    /// The `digest` id of the superuser, in the format of an ACL.
    pub(crate) super_digest: Option<String>,
    /// The SASL users, as `user:password`. If there are none, SASL is disabled.
    pub(crate) sasl_users: Vec<Secret>,
    /// The maximum number of watched paths per client.
    pub(crate) max_watches: usize,
    /// The maximum total size of all paths and data, in bytes.
    pub(crate) max_bytes: usize,
}

impl Default for ServedSettings {
    fn default() -> Self {
        ServedSettings {
            tick: Duration::from_secs(2),
            super_digest: None,
            sasl_users: Vec::new(),
            max_watches: 1_000_000,
            max_bytes: 4 << 30,
        }
    }
}

/// The session of a network client, which can outlive its connection.
pub(crate) struct NetworkClient {
    pub(crate) password: Bytes,
    /// The session timeout in milliseconds.
    pub(crate) timeout: i64,
    /// The time of the client's last request.
    pub(crate) last_request: i64,
    /// `None` while the client is disconnected.
    pub(crate) link: Option<NetworkLink>,
}

/// The current connection of a `NetworkClient`.
pub(crate) struct NetworkLink {
    pub(crate) connection: u64,
    pub(crate) address: SocketAddr,
    pub(crate) out: Arc<Outbox>,
    pub(crate) identities: Arc<[ClientIdentity]>,
    /// The nonce of a SASL exchange that has begun.
    pub(crate) nonce: Option<String>,
    pub(crate) received: u64,
}

/// The ids of a network connection and of the session that it has opened or resumed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attached {
    pub(crate) session: i64,
    pub(crate) connection: u64,
}

impl Default for NetworkClients {
    fn default() -> Self {
        // As on servers, ids begin at the current time, so that a restart repeats none. The first byte is the
        // server id.
        let millis = i64::try_from(crate::model::wall_clock().as_millis()).unwrap_or_default();
        let last_session = (1 << 56) | (((millis << 24).cast_unsigned() >> 8).cast_signed());
        NetworkClients {
            clients: HashMap::new(),
            watches: WatchTable::default(),
            last_session,
            last_connection: 0,
            settings: ServedSettings::default(),
            received: 0,
        }
    }
}

impl NetworkClients {
    /// Sends `change` to the clients that watch it and may read the node.
    pub(super) fn notify(&mut self, change: &NodeChange, zxid: i64) {
        let NodeChange { event, acl } = change;
        for session in self.watches.fire(event.path.as_str(), event.kind) {
            if let Some(link) = self.clients.get(&session).and_then(|client| client.link.as_ref())
                && access::allows(acl, Perms::READ, &link.identities)
            {
                link.out.event(zxid, &WatchEvent::of(event.kind, event.path.to_string()));
            }
        }
    }

    /// The connection, if it still has its session.
    pub(crate) fn link(&mut self, attached: Attached) -> Option<&mut NetworkLink> {
        self.client(attached)?.link.as_mut()
    }

    /// The client, if `attached` is still its connection.
    pub(crate) fn client(&mut self, attached: Attached) -> Option<&mut NetworkClient> {
        let client = self.clients.get_mut(&attached.session)?;
        let link = client.link.as_ref()?;
        (link.connection == attached.connection).then_some(client)
    }

    /// Whether there are SASL users.
    pub(crate) fn has_sasl(&self) -> bool {
        !self.settings.sasl_users.is_empty()
    }

    /// The tick in milliseconds.
    pub(crate) fn tick(&self) -> i64 {
        i64::try_from(self.settings.tick.as_millis()).unwrap_or(i64::MAX / 64).max(1)
    }
}

impl NetworkLink {
    pub(crate) fn add_identities(&mut self, mut added: Vec<ClientIdentity>) {
        let mut identities = self.identities.to_vec();
        added.retain(|identity| !identities.contains(identity));
        identities.extend(added);
        self.identities = identities.into();
    }
}
