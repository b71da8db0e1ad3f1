//! `Backend`: the interface between the TCP code in `connection` and the code that answers requests.
//!
//! `MemoryQuorum` implements it for the in-memory server, and `Port` for the gateway.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

use crate::conn::memory::MemoryQuorum;
use crate::conn::memory::served::{Attached, Status};
use crate::wire::outbox::Outbox;
use crate::wire::{ConnectRequest, ConnectResponse};

/// Manages sessions and answers requests. Replies and events go into the connection's [`Outbox`], in order.
pub(super) trait Backend: Send + Sync + 'static {
    /// Opens or resumes the session of a connection. Returns `None` if the session has ended.
    fn attach(
        &self,
        request: &ConnectRequest,
        address: SocketAddr,
        out: &Arc<Outbox>,
    ) -> Option<Attached>;

    /// Returns the address of the previous gateway process, if that process may still own the session.
    fn previous_owner(&self, _request: &ConnectRequest) -> Option<SocketAddr> {
        None
    }

    /// Takes over a session that the previous gateway process has released.
    fn adopt(&self, _request: &ConnectRequest) {}

    /// Answers the payload of a request, now or later.
    fn answer(&self, from: Attached, payload: Bytes, out: &Arc<Outbox>);

    /// Whether the client has so many requests without a reply that further ones must wait.
    fn is_busy(&self, _from: Attached) -> bool {
        false
    }

    /// Forgets a connection that has ended.
    fn detach(&self, from: Attached);

    /// Expires the sessions whose timeout has passed.
    fn expire_idle_sessions(&self);

    /// Returns the statistics for four-letter commands such as `mntr`.
    fn status(&self) -> Status;
}

/// Returns the handshake reply that releases a session to the successor process. Clients never see it.
pub(super) fn handover_reply(request: &ConnectRequest) -> ConnectResponse {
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

    fn expire_idle_sessions(&self) {
        MemoryQuorum::expire_idle_sessions(self);
    }

    fn status(&self) -> Status {
        MemoryQuorum::status(self)
    }
}
