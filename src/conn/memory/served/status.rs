//! What one member of a served ensemble knows about its clients, for four-letter commands.

use zkcells_wire::server::status::{
    ConnectionStatus, MemberMode, ServerStatus, SessionStatus, TreeStatus,
};
use zkcells_wire::server::watch_table::Kinds;

use crate::conn::memory::ensemble::MemoryEnsemble;
use crate::conn::memory::ensemble::expiry::Lifetime;
use crate::conn::memory::ensemble::network_clients::NetworkClient;

fn is_at(client: &NetworkClient, member: usize) -> bool {
    client.link.as_ref().is_some_and(|link| link.member == member)
}

impl MemoryEnsemble {
    /// Returns the role of `member`.
    pub fn member_mode(&self, member: usize) -> MemberMode {
        self.state().served.mode(member)
    }

    /// Returns the sessions that are connected to `member`, or all sessions of network clients.
    pub fn served_sessions(&self, member: Option<usize>) -> Vec<i64> {
        self.state().served.sessions_where(|client| member.is_none_or(|it| is_at(client, it)))
    }

    /// Returns what `member` reports to four-letter words.
    pub fn status(&self, member: usize) -> ServerStatus {
        let state = self.state();
        let served = &state.served;
        let links = served.clients.values().filter_map(|client| client.link.as_ref());
        let connections: Vec<_> =
            links.filter(|it| it.member == member).map(|it| it.status).collect();
        let own = served.members.get(member).copied().unwrap_or_default();
        let first = Lifetime::Ephemeral(i64::MIN);
        let last = Lifetime::Ephemeral(i64::MAX);
        ServerStatus {
            version: state.version.map(|part| part.to_string()).join("."),
            mode: own.mode,
            tree: Some(TreeStatus {
                zxid: state.zxid,
                nodes: state.tree.nodes.len(),
                ephemerals: state.tree.expiry.between(first, last).count(),
                bytes: state.tree.bytes,
            }),
            watches: connections.iter().map(|it| served.watches.watches_of(it.session)).sum(),
            received: own.received,
            sent: own.sent,
            tick: served.settings.tick,
            session_timeouts: served.session_timeouts(),
            connections,
        }
    }

    /// Returns all sessions, with the watches that they have at `member`.
    pub fn session_status(&self, member: usize) -> Vec<SessionStatus> {
        let state = self.state();
        let status = |(id, client): (&i64, &NetworkClient)| {
            let link = client.link.as_ref().filter(|link| link.member == member);
            // ZooKeeper's commands omit child watches.
            let watches = state.served.watches.of(*id).filter(|(_, kinds)| {
                link.is_some() && kinds.has(Kinds::ANY.without(Kinds::CHILDREN))
            });
            let mut watches: Vec<String> = watches.map(|(path, _)| path.into()).collect();
            watches.sort_unstable();
            SessionStatus {
                id: *id,
                expiry: client.expiry(state.served.tick()),
                address: link.map(|link| link.status.address),
                ephemerals: state.tree.expiry.ephemerals(*id).map(ToString::to_string).collect(),
                watches,
            }
        };
        let mut sessions: Vec<_> = state.served.clients.iter().map(status).collect();
        sessions.sort_unstable_by_key(|session| session.id);
        sessions
    }

    /// Resets the statistics of `member`, as `srst` does.
    pub fn reset_member_status(&self, member: usize) {
        if let Some(member) = self.state().served.members.get_mut(member) {
            member.received = 0;
            member.sent = 0;
        }
    }

    /// Resets the statistics of the connections of `member`, as `crst` does.
    pub fn reset_connection_status(&self, member: usize) {
        let mut state = self.state();
        let links = state.served.clients.values_mut().filter_map(|client| client.link.as_mut());
        for link in links.filter(|link| link.member == member) {
            let ConnectionStatus { session, address, timeout, established, .. } = link.status;
            link.status = ConnectionStatus::new(session, address, timeout, established);
        }
    }
}
