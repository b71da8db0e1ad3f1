//! The members of a served ensemble: which of them run, which one leads, and when their sessions expire.
//!
//! All members share one tree, so a follower never lags, and an election takes no time.

use parking_lot::Mutex;
use zkcells::internal::store::{ClientIdentity, EnsembleState, Frontend};
use zkcells::{Event, ZkPath};
use zkcells_wire::server::outbox::ConnectionEnd;
use zkcells_wire::server::status::MemberMode;

use super::network_clients::{NetworkClient, NetworkClients, ServedMember};
use super::state::State;

impl NetworkClients {
    pub(crate) fn mode(&self, member: usize) -> MemberMode {
        self.members.get(member).map_or(MemberMode::Stopped, |member| member.mode)
    }

    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |mode| matches!(mode, MemberMode::Leader | MemberMode::Standalone);
        self.members.iter().position(|member| leads(member.mode))
    }

    /// Closes the connection of `session`, and removes its watches. The session stays open.
    pub(crate) fn disconnect(&mut self, session: i64, end: ConnectionEnd) -> bool {
        let link = self.clients.get_mut(&session).and_then(|client| client.link.take());
        self.watches.end(session);
        link.map(|link| link.out.end(end)).is_some()
    }

    pub(crate) fn sessions_where(&self, is_wanted: impl Fn(&NetworkClient) -> bool) -> Vec<i64> {
        let wanted = self.clients.iter().filter(|(_, client)| is_wanted(client));
        let mut sessions: Vec<i64> = wanted.map(|(session, _)| *session).collect();
        sessions.sort_unstable();
        sessions
    }
}

impl State<'_> {
    /// Gives each member its mode, after members have started, stopped or lost contact.
    pub(crate) fn elect(&mut self) {
        let now = self.now();
        let served = &mut *self.served;
        let count = served.members.len();
        let old_leader = served.leader();
        let running = served.members.iter().filter(|member| member.is_running).count();
        let stays = |leader: &usize| served.members.get(*leader).is_some_and(|it| it.is_running);
        // With equal logs, the highest id wins.
        let highest = || served.members.iter().rposition(|member| member.is_running);
        let has_quorum = running > count / 2 && !served.is_partitioned;
        let leader = old_leader.filter(stays).or_else(highest).filter(|_| has_quorum);
        let mut interrupted = Vec::new();
        for (index, member) in served.members.iter_mut().enumerate() {
            let mode = match leader {
                _ if !member.is_running => MemberMode::Stopped,
                None if served.settings.has_read_only_mode => MemberMode::ReadOnly,
                None => MemberMode::Looking,
                Some(_) if count == 1 => MemberMode::Standalone,
                Some(leader) if leader == index => MemberMode::Leader,
                Some(_) => MemberMode::Follower,
            };
            // A follower that loses its leader closes its connections, too.
            if mode != member.mode || leader != old_leader {
                *member = ServedMember { mode, received: 0, sent: 0, ..*member };
                interrupted.push(index);
            }
        }
        let is_interrupted =
            |member: Option<usize>| member.is_some_and(|it| interrupted.contains(&it));
        for session in
            served.sessions_where(|it| is_interrupted(it.link.as_ref().map(|it| it.member)))
        {
            served.disconnect(session, ConnectionEnd::Now);
        }
        // A local session is known only to its member, and does not survive that member's interruption.
        served.clients.retain(|_, client| !is_interrupted(client.local_to));
        if leader.is_some() && leader != old_leader {
            // A new leader gives each session its whole timeout.
            served.clients.values_mut().for_each(|client| client.last_request = now);
            if count > 1 {
                // An election starts a new epoch, which is the upper 32 bits of a zxid.
                let zxid = self.store().zxid();
                let next_epoch = ((zxid >> 32) + 1) << 32;
                self.skip_zxids(next_epoch - zxid);
            }
        }
    }

    /// Expires the sessions whose timeout, rounded up to a multiple of `tick` milliseconds, has passed.
    ///
    /// Without a leader, only the sessions of read-only members expire.
    pub(crate) fn expire_network_sessions(&mut self, tick: i64) {
        let now = self.now();
        let has_leader = self.served.leader().is_some();
        let is_due = |client: &NetworkClient| {
            client.expiry(tick) <= now && (has_leader || client.local_to.is_some())
        };
        for session in self.served.sessions_where(is_due) {
            self.end_network_session(session);
        }
    }

    /// Deletes the ephemeral nodes of a session that ends. That uses a zxid, unless no quorum knows the session.
    pub(crate) fn delete_ephemerals(&mut self, session: i64) {
        if self.served.clients.get(&session).is_some_and(|client| client.local_to.is_none()) {
            let paths: Vec<ZkPath> = self.store().ephemerals(Some(session)).cloned().collect();
            self.change(|store| store.delete_nodes(&paths));
        }
    }

    /// Closes a session, and deletes its ephemeral nodes. Its client gets their events before its connection closes.
    pub(crate) fn end_network_session(&mut self, session: i64) -> bool {
        if !self.served.clients.contains_key(&session) {
            return false;
        }
        self.delete_ephemerals(session);
        self.served.disconnect(session, ConnectionEnd::WhenSent);
        self.served.clients.remove(&session);
        true
    }
}

/// The network clients of an ensemble, as its frontend.
#[derive(Default)]
pub(super) struct Clients(pub(super) Mutex<NetworkClients>);

impl Frontend for Clients {
    fn changed(&self, event: &Event, zxid: i64, may_read: &dyn Fn(&[ClientIdentity]) -> bool) {
        self.0.lock().notify(event, zxid, may_read);
    }

    fn has_quorum(&self) -> bool {
        self.0.lock().leader().is_some()
    }

    fn has_sasl(&self) -> bool {
        self.0.lock().has_sasl()
    }

    fn clock_advanced(&self, store: &mut EnsembleState, millis: i64) {
        let mut state = State::new(store, &self.0);
        // A connected client would have sent pings meanwhile.
        for client in state.served.clients.values_mut().filter(|client| client.link.is_some()) {
            client.last_request += millis;
        }
        state.expire_network_sessions(1);
    }

    fn clock_rewound(&self, millis: i64) {
        for client in self.0.lock().clients.values_mut() {
            client.last_request -= millis;
        }
    }

    fn end_sessions(&self, store: &mut EnsembleState) {
        let mut state = State::new(store, &self.0);
        let sessions = state.served.sessions_where(|_| true);
        // No client may see the deletion of its nodes, so all connections close first.
        for session in &sessions {
            state.served.disconnect(*session, ConnectionEnd::Now);
        }
        for session in sessions {
            state.end_network_session(session);
        }
    }
}
