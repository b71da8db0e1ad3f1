//! The faults that tests inject into a served ensemble: stopped members, partitions, and lost replies.

use zkcells_wire::server::outbox::ConnectionEnd;
use zkcells_wire::{OpCode, Request};

use super::Served;
use super::network_clients::{NetworkClients, PlannedFault, RequestFault};

/// How many faults may wait for their requests.
const MAX_PLANNED_FAULTS: usize = 1000;

impl Served {
    /// Starts or stops `members` in one step.
    pub fn set_running(&self, members: std::ops::Range<usize>, is_running: bool) {
        self.locked(|state| {
            let members = state.served.members.get_mut(members).unwrap_or_default();
            members.iter_mut().for_each(|member| member.is_running = is_running);
            state.elect();
        })
    }

    /// Partitions all members from each other, or joins them.
    pub(crate) fn set_partitioned(&self, is_partitioned: bool) {
        self.locked(|state| {
            state.served.is_partitioned = is_partitioned;
            state.elect();
        })
    }

    /// Applies `fault` to the next matching request. Returns `false` if too many faults are waiting.
    pub(crate) fn plan_fault(
        &self,
        fault: RequestFault,
        op: Option<OpCode>,
        prefix: String,
    ) -> bool {
        self.locked(|state| {
            let waiting = &mut state.served.request_faults;
            let has_room = waiting.len() < MAX_PLANNED_FAULTS;
            if has_room {
                waiting.push(PlannedFault { fault, op: op.map(family), prefix });
            }
            has_room
        })
    }

    /// Sets the share of requests that get `ThrottledOp`.
    pub(crate) fn set_throttled_percent(&self, percent: u8) {
        self.locked(|state| state.served.throttled_percent = percent)
    }

    /// Removes all planned faults.
    pub(crate) fn clear_request_faults(&self) {
        self.locked(|state| {
            let served = &mut *state.served;
            served.request_faults.clear();
            served.throttled_percent = 0;
        })
    }

    /// Expires the session of a network client. Returns whether it existed.
    pub(crate) fn end_served_session(&self, session: i64) -> bool {
        self.locked(|state| state.end_network_session(session))
    }

    /// Closes the connection of `session`, or all connections. Returns their number. Sessions stay open.
    pub(crate) fn close_served_connections(&self, session: Option<i64>) -> usize {
        self.locked(|state| {
            let served = &mut *state.served;
            let sessions = session.map_or_else(|| served.sessions_where(|_| true), |one| vec![one]);
            sessions.into_iter().filter(|it| served.disconnect(*it, ConnectionEnd::Now)).count()
        })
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

impl PlannedFault {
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
    /// Returns the fault that `request` meets. Each planned fault applies once.
    pub(super) fn take_fault(&mut self, request: &Request) -> Option<RequestFault> {
        if let Some(index) = self.request_faults.iter().position(|fault| fault.matches(request)) {
            return Some(self.request_faults.remove(index).fault);
        }
        let is_exempt = matches!(
            request.op(),
            OpCode::Ping | OpCode::CloseSession | OpCode::Auth | OpCode::Sasl
        );
        let is_throttled = !is_exempt && self.throttle_rng.u8(..100) < self.throttled_percent;
        is_throttled.then_some(RequestFault::Throttle)
    }
}
