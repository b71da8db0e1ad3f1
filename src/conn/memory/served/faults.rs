//! The faults that tests inject into a served ensemble: stopped members, partitions, and lost replies.

use crate::conn::memory::quorum::MemoryQuorum;
use crate::conn::memory::quorum::network_clients::{LostReply, NetworkClients};
use crate::wire::server::outbox::ConnectionEnd;
use crate::wire::{OpCode, Request};

/// How many replies may wait to be lost.
const MAX_LOST_REPLIES: usize = 1000;

impl MemoryQuorum {
    /// Starts or stops `members` in one step.
    pub(crate) fn set_running(&self, members: std::ops::Range<usize>, is_running: bool) {
        let mut state = self.state();
        let members = state.served.members.get_mut(members).unwrap_or_default();
        members.iter_mut().for_each(|member| member.is_running = is_running);
        state.elect();
    }

    /// Cuts all members off from each other, or joins them.
    pub(crate) fn set_partitioned(&self, is_partitioned: bool) {
        let mut state = self.state();
        state.served.is_partitioned = is_partitioned;
        state.elect();
    }

    /// Loses the reply to the next matching request. Returns `false` if too many are waiting.
    pub(crate) fn lose_served_reply(&self, op: Option<OpCode>, prefix: String) -> bool {
        let waiting = &mut self.state().served.lost_replies;
        let has_room = waiting.len() < MAX_LOST_REPLIES;
        waiting.extend(has_room.then(|| LostReply { op: op.map(family), prefix }));
        has_room
    }

    pub(crate) fn keep_served_replies(&self) {
        self.state().served.lost_replies.clear();
    }

    /// Ends the session of a network client. Returns whether it existed.
    pub(crate) fn end_served_session(&self, session: i64) -> bool {
        self.state().end_network_session(session)
    }

    /// Closes the connection of `session`, or all connections. Returns their number. Sessions stay open.
    pub(crate) fn close_served_connections(&self, session: Option<i64>) -> usize {
        let served = &mut self.state().served;
        let sessions = session.map_or_else(|| served.sessions_where(|_| true), |one| vec![one]);
        sessions.into_iter().filter(|it| served.disconnect(*it, ConnectionEnd::Now)).count()
    }
}

/// Returns one opcode for the variants of an operation, among which client libraries choose.
fn family(op: OpCode) -> OpCode {
    match op {
        OpCode::Create2 | OpCode::CreateContainer | OpCode::CreateTtl => OpCode::Create,
        OpCode::GetChildren2 => OpCode::GetChildren,
        OpCode::SetWatches2 => OpCode::SetWatches,
        op => op,
    }
}

impl LostReply {
    fn matches(&self, request: &Request) -> bool {
        let parts = match request {
            Request::Multi { ops } | Request::MultiRead { ops } => &ops.0[..],
            _ => &[],
        };
        let has_prefix = |part: &Request| part.path().unwrap_or("").starts_with(&self.prefix);
        // Without an `op`, pings and the other requests that libraries send by themselves do not count.
        let has_op = |part: &Request| match self.op {
            Some(op) => op == family(part.op()) || op == request.op(),
            None => part.path().is_some(),
        };
        [request].into_iter().chain(parts).any(|part| has_op(part) && has_prefix(part))
    }
}

impl NetworkClients {
    /// Whether the reply to `request` is to be lost. Each fault applies once.
    pub(super) fn loses_reply(&mut self, request: &Request) -> bool {
        let found = self.lost_replies.iter().position(|lost| lost.matches(request));
        found.map(|index| self.lost_replies.remove(index)).is_some()
    }
}
