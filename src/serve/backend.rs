//! The backend that answers the requests of a server's clients.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

use crate::conn::memory::MemoryQuorum;
use crate::conn::memory::served::{Attached, Status};
use crate::wire::outbox::Outbox;
use crate::wire::{ConnectRequest, ConnectResponse};

/// Sessions and nodes. Replies and events go into the [`Outbox`] of a connection, in order.
pub(super) trait Backend: Send + Sync + 'static {
    /// Opens or resumes the session of a connection. Returns `None` if the session has ended.
    fn attach(
        &self,
        request: &ConnectRequest,
        address: SocketAddr,
        out: &Arc<Outbox>,
    ) -> Option<Attached>;

    /// Where another process may have the session of a connection.
    fn elsewhere(&self, _request: &ConnectRequest) -> Option<SocketAddr> {
        None
    }

    /// Takes over a session that the other process has given away.
    fn adopt(&self, _request: &ConnectRequest) {}

    /// Answers the payload of a request, now or later.
    fn answer(&self, from: Attached, payload: Bytes, out: &Arc<Outbox>);

    /// Whether the client has so many requests without a reply that further ones must wait.
    fn is_busy(&self, _from: Attached) -> bool {
        false
    }

    /// Forgets a connection that has ended.
    fn detach(&self, from: Attached);

    /// Ends the sessions that were silent for too long.
    fn end_silent(&self);

    /// What monitoring tools ask for.
    fn status(&self) -> Status;
}

/// The reply of a process that has given a session away to its successor. Clients never get it.
pub(super) fn given_away(request: &ConnectRequest) -> ConnectResponse {
    ConnectResponse { session_id: request.session_id, ..ConnectResponse::expired(request) }
}

impl Backend for MemoryQuorum {
    fn attach(
        &self,
        request: &ConnectRequest,
        address: SocketAddr,
        out: &Arc<Outbox>,
    ) -> Option<Attached> {
        MemoryQuorum::attach(self, request, address, out)
    }

    fn answer(&self, from: Attached, payload: Bytes, out: &Arc<Outbox>) {
        MemoryQuorum::answer(self, from, payload, out);
    }

    fn detach(&self, from: Attached) {
        MemoryQuorum::detach(self, from);
    }

    fn end_silent(&self) {
        MemoryQuorum::end_silent(self);
    }

    fn status(&self) -> Status {
        MemoryQuorum::status(self)
    }
}
