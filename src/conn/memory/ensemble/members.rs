//! The members of a served ensemble: which of them run, which one leads, and when their sessions expire.
//!
//! All members share one tree, so a follower never lags, and an election takes no time.

use zkcells_wire::server::outbox::ConnectionEnd;
use zkcells_wire::server::status::MemberMode;

use super::network_clients::{NetworkClient, NetworkClients};
use super::state::EnsembleState;
use crate::model::ZkPath;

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

impl EnsembleState {
    /// Gives each member its mode, after members have started, stopped or lost contact.
    pub(crate) fn elect(&mut self) {
        let served = &mut self.served;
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
        let is_hit = |member: Option<usize>| member.is_some_and(|it| interrupted.contains(&it));
        for session in served.sessions_where(|it| is_hit(it.link.as_ref().map(|it| it.member))) {
            served.disconnect(session, ConnectionEnd::Now);
        }
        served.clients.retain(|_, client| !is_hit(client.local_to));
        if leader.is_some() && leader != old_leader {
            // A new leader gives each session its whole timeout.
            let now = self.clock.now();
            served.clients.values_mut().for_each(|client| client.last_request = now);
            if count > 1 {
                self.zxid = ((self.zxid >> 32) + 1) << 32;
            }
        }
    }

    /// Expires the sessions whose timeout, rounded up to a multiple of `tick` milliseconds, has passed.
    ///
    /// Without a leader, only the sessions of read-only members expire.
    pub(crate) fn expire_network_sessions(&mut self, tick: i64) {
        let now = self.clock.now();
        let has_leader = self.served.leader().is_some();
        let is_due = |client: &NetworkClient| {
            client.expiry(tick) <= now && (has_leader || client.local_to.is_some())
        };
        for session in self.served.sessions_where(is_due) {
            self.end_network_session(session);
        }
    }

    /// Expires the disconnected sessions after the clock has jumped by `millis`. The others would have sent pings.
    pub(super) fn advance_network_sessions(&mut self, millis: i64) {
        let connected = self.served.clients.values_mut().filter(|client| client.link.is_some());
        connected.for_each(|client| client.last_request += millis);
        self.expire_network_sessions(1);
    }

    /// Undoes all advances of the clock, unless a `MemoryConn` may have seen them.
    pub(crate) fn rewind_clock(&mut self) {
        if self.clients.is_empty() {
            let millis = self.clock.rewind();
            self.next_container_check -= millis;
            self.served.clients.values_mut().for_each(|client| client.last_request -= millis);
        }
    }

    /// Deletes the ephemeral nodes of a session that ends. That uses a zxid, unless no quorum knows the session.
    pub(crate) fn delete_ephemerals(&mut self, session: i64) {
        if self.served.clients.get(&session).is_some_and(|client| client.local_to.is_none()) {
            let paths: Vec<ZkPath> = self.tree.expiry.ephemerals(session).cloned().collect();
            self.delete_nodes(&paths);
        }
    }

    /// Ends a session with its ephemeral nodes. Its client gets their events before its connection closes.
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
