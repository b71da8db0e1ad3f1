//! The sessions, connections and watches of network clients.
//!
//! Committed changes notify these watches. `requests` executes the requests of these clients.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zkcells::internal::store::ClientIdentity;
use zkcells::internal::wall_clock;
use zkcells::{Event, Secret};
use zkcells_wire::server::outbox::Outbox;
use zkcells_wire::server::status::{ConnectionStatus, MemberMode};
use zkcells_wire::server::watch_table::WatchTable;
use zkcells_wire::{OpCode, WatchEvent};

/// The sessions and watches of all network clients, and the settings of the server.
pub(crate) struct NetworkClients {
    pub(crate) clients: HashMap<i64, NetworkClient>,
    pub(crate) watches: WatchTable,
    pub(crate) last_session: i64,
    pub(crate) last_connection: u64,
    pub(crate) settings: ServedSettings,
    pub(crate) members: Vec<ServedMember>,
    /// Whether the members cannot reach each other.
    pub(crate) is_partitioned: bool,
    pub(crate) request_faults: Vec<PlannedFault>,
    /// The share of requests that get `ThrottledOp`, in percent.
    pub(crate) throttled_percent: u8,
    /// Chooses those requests, in the same way in each run.
    pub(crate) throttle_rng: fastrand::Rng,
}

/// One server of the ensemble.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServedMember {
    pub(crate) is_running: bool,
    pub(crate) mode: MemberMode,
    /// The packets since the start or the last `srst`.
    pub(crate) received: u64,
    pub(crate) sent: u64,
}

impl Default for ServedMember {
    fn default() -> Self {
        ServedMember { is_running: true, mode: MemberMode::Standalone, received: 0, sent: 0 }
    }
}

/// What happens to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestFault {
    /// It is executed, and its connection closes before the reply.
    LoseReply,
    /// It is not executed, and gets `ThrottledOp`.
    Throttle,
}

/// A fault that waits for a matching request.
pub(crate) struct PlannedFault {
    pub(crate) fault: RequestFault,
    pub(crate) op: Option<OpCode>,
    /// The start of its path.
    pub(crate) prefix: String,
}

/// The configuration of the in-memory server.
#[derive(Clone, Debug)]
pub struct ServedSettings {
    /// ZooKeeper's `tickTime`. Sessions expire on a tick.
    pub tick: Duration,
    /// The limits of session timeouts; by default 2 and 20 ticks.
    pub min_session_timeout: Option<Duration>,
    /// The longest session timeout that is granted.
    pub max_session_timeout: Option<Duration>,
    /// Whether members without a quorum serve reads.
    pub has_read_only_mode: bool,
    /// Whether clients may create TTL nodes: ZooKeeper's `extendedTypesEnabled`.
    pub has_ttl_nodes: bool,
    /// The `digest` id of the superuser, in the format of an ACL.
    pub super_digest: Option<String>,
    /// The SASL users, as `user:password`. If there are none, SASL is disabled.
    pub sasl_users: Vec<Secret>,
    /// The maximum number of watched paths per client.
    pub max_watches: usize,
    /// The maximum total size of all paths and data, in bytes.
    pub max_bytes: usize,
}

impl ServedSettings {
    /// The shortest and the longest session timeout, in milliseconds.
    pub(crate) fn session_timeouts(&self) -> (i64, i64) {
        let limit = |set: Option<Duration>, ticks| {
            positive_millis(set.unwrap_or(self.tick.saturating_mul(ticks)))
        };
        (limit(self.min_session_timeout, 2), limit(self.max_session_timeout, 20))
    }

    /// Returns why the settings make no sense.
    pub(crate) fn check(&self) -> Result<(), String> {
        let (min, max) = self.session_timeouts();
        if self.tick.as_millis() == 0 {
            Err("the tick time is too short; expected at least 1ms".into())
        } else if min > max {
            Err(format!(
                "the minimum session timeout, {min}ms, is above the maximum, {max}ms; set both"
            ))
        } else if self.super_digest.as_ref().is_some_and(|id| !id.contains(':')) {
            Err("the superuser's digest has no colon; expected user:hash".into())
        } else {
            Ok(())
        }
    }
}

impl Default for ServedSettings {
    fn default() -> Self {
        ServedSettings {
            tick: Duration::from_secs(2),
            min_session_timeout: None,
            max_session_timeout: None,
            has_read_only_mode: false,
            has_ttl_nodes: false,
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
    /// The member that has opened a local or read-only session. No other member knows it.
    pub(crate) local_to: Option<usize>,
}

impl NetworkClient {
    /// When the session expires, rounded up to a multiple of `tick` milliseconds.
    pub(crate) fn expiry(&self, tick: i64) -> i64 {
        (self.last_request + self.timeout + tick - 1) / tick * tick
    }
}

/// The current connection of a `NetworkClient`.
pub(crate) struct NetworkLink {
    pub(crate) connection: u64,
    /// The index of the member at which it ends.
    pub(crate) member: usize,
    pub(crate) out: Arc<Outbox>,
    pub(crate) identities: Arc<[ClientIdentity]>,
    /// The nonce of a SASL exchange that has begun.
    pub(crate) nonce: Option<String>,
    pub(crate) status: ConnectionStatus,
}

/// The ids of a network connection and of the session that it has opened or resumed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attached {
    pub(crate) session: i64,
    pub(crate) connection: u64,
}

impl Default for NetworkClients {
    fn default() -> Self {
        // As on servers, ids begin at the current time, so that a restart repeats none. The first byte is left
        // for the member's id.
        let millis = i64::try_from(wall_clock().as_millis()).unwrap_or_default();
        let last_session = ((millis << 24).cast_unsigned() >> 8).cast_signed();
        NetworkClients {
            clients: HashMap::new(),
            watches: WatchTable::default(),
            last_session,
            last_connection: 0,
            // A gateway serves its `memory:` cells with these settings, and a `MemoryConn` accepts TTL nodes.
            settings: ServedSettings { has_ttl_nodes: true, ..ServedSettings::default() },
            members: vec![ServedMember::default()],
            is_partitioned: false,
            request_faults: Vec::new(),
            throttled_percent: 0,
            throttle_rng: fastrand::Rng::with_seed(0),
        }
    }
}

impl NetworkClients {
    /// Sends `event` to the clients that watch it and may read the node.
    pub(super) fn notify(
        &mut self,
        event: &Event,
        zxid: i64,
        may_read: &dyn Fn(&[ClientIdentity]) -> bool,
    ) {
        for session in self.watches.fire(event.path.as_str(), event.kind) {
            if let Some(link) =
                self.clients.get_mut(&session).and_then(|client| client.link.as_mut())
                && may_read(&link.identities)
            {
                link.out.event(zxid, &WatchEvent::of(event.kind, event.path.to_string()));
                link.status.sent += 1;
                if let Some(member) = self.members.get_mut(link.member) {
                    member.sent += 1;
                }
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
        positive_millis(self.settings.tick)
    }

    /// Counts a request of `attached` and its reply, which has `zxid`.
    pub(crate) fn count_reply(
        &mut self,
        attached: Attached,
        op: Option<OpCode>,
        (xid, zxid): (i32, i64),
        now: i64,
    ) {
        let Some(NetworkLink { member, status, .. }) = self.link(attached) else { return };
        status.received += 1;
        status.sent += 1;
        status.last_op = op;
        status.last_zxid = zxid;
        status.last_reply = now;
        // Pings and other special requests have negative numbers.
        status.last_xid = if xid >= 0 { xid } else { status.last_xid };
        let member = *member;
        if let Some(member) = self.members.get_mut(member) {
            member.received += 1;
            member.sent += 1;
        }
    }
}

/// Converts a setting to milliseconds that fit ZooKeeper's protocol.
fn positive_millis(time: Duration) -> i64 {
    i32::try_from(time.as_millis()).unwrap_or(i32::MAX).max(1).into()
}

impl NetworkLink {
    pub(crate) fn add_identities(&mut self, mut added: Vec<ClientIdentity>) {
        let mut identities = self.identities.to_vec();
        added.retain(|identity| !identities.contains(identity));
        identities.extend(added);
        self.identities = identities.into();
    }
}
