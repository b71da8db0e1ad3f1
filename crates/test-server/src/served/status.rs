//! What one member of a served ensemble knows about its clients, for four-letter commands.

use zkcells_wire::server::status::{
    ConnectionStatus, MemberMode, ServerStatus, SessionStatus, TreeStatus,
};
use zkcells_wire::server::watch_table::Kinds;

use super::Served;
use super::network_clients::NetworkClient;

fn is_at(client: &NetworkClient, member: usize) -> bool {
    client.link.as_ref().is_some_and(|link| link.member == member)
}

impl Served {
    /// Returns the role of `member`.
    pub fn member_mode(&self, member: usize) -> MemberMode {
        self.locked(|state| state.served.mode(member))
    }

    /// Returns the sessions that are connected to `member`, or all sessions of network clients.
    pub(crate) fn served_sessions(&self, member: Option<usize>) -> Vec<i64> {
        self.locked(|state| {
            state.served.sessions_where(|client| member.is_none_or(|it| is_at(client, it)))
        })
    }

    /// Returns what `member` reports to four-letter words.
    pub fn status(&self, member: usize) -> ServerStatus {
        self.locked(|state| {
            let served = &state.served;
            let links = served.clients.values().filter_map(|client| client.link.as_ref());
            let connections: Vec<_> =
                links.filter(|it| it.member == member).map(|it| it.status).collect();
            let own = served.members.get(member).copied().unwrap_or_default();
            ServerStatus {
                version: state.store().version().map(|part| part.to_string()).join("."),
                mode: own.mode,
                tree: Some(TreeStatus {
                    zxid: state.store().zxid(),
                    nodes: state.store().paths().len(),
                    ephemerals: state.store().ephemerals(None).count(),
                    bytes: state.store().bytes(),
                }),
                watches: connections.iter().map(|it| served.watches.watches_of(it.session)).sum(),
                received: own.received,
                sent: own.sent,
                tick: served.settings.tick,
                session_timeouts: served.settings.session_timeouts(),
                connections,
            }
        })
    }

    /// Returns all sessions, with the watches that they have at `member`.
    pub(crate) fn session_status(&self, member: usize) -> Vec<SessionStatus> {
        self.locked(|state| {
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
                    ephemerals: state
                        .store()
                        .ephemerals(Some(*id))
                        .map(ToString::to_string)
                        .collect(),
                    watches,
                }
            };
            let mut sessions: Vec<_> = state.served.clients.iter().map(status).collect();
            sessions.sort_unstable_by_key(|session| session.id);
            sessions
        })
    }

    /// Resets the statistics of `member`, as `srst` does.
    pub(crate) fn reset_member_status(&self, member: usize) {
        self.locked(|state| {
            if let Some(member) = state.served.members.get_mut(member) {
                member.received = 0;
                member.sent = 0;
            }
        })
    }

    /// Resets the statistics of the connections of `member`, as `crst` does.
    pub(crate) fn reset_connection_status(&self, member: usize) {
        self.locked(|state| {
            let links = state.served.clients.values_mut().filter_map(|client| client.link.as_mut());
            for link in links.filter(|link| link.member == member) {
                let ConnectionStatus { session, address, timeout, established, .. } = link.status;
                link.status = ConnectionStatus::new(session, address, timeout, established);
            }
        })
    }
}
