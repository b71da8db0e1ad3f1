//! `Client`: who is connected, and what the gateway knows about its session as a whole.

use std::sync::Arc;
use std::time::Duration;

use zkcells::Moment;
use zkcells_test_server::internal::four_letter_words::Health;
use zkcells_wire::{ConnectRequest, Request};

use crate::gateway::cache::peer::Peer;
use crate::gateway::cache::position::{ClientPosition, Tag};
use crate::gateway::password::Password;
use crate::gateway::state::Core;
use crate::gateway::upstream::cell::Upstream;

/// Whether a client allows read-only mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOnly {
    /// Its handshake is of a version that has no such mode.
    Unknown,
    Refused,
    Allowed,
    /// The handshake reply has announced that the gateway is read-only.
    Announced,
}

pub(super) struct Client {
    pub(super) core: Arc<Core>,
    pub(super) peer: Arc<Peer>,
    pub(super) password: Password,
    pub(super) is_resumed: bool,
    pub(super) timeout: Duration,
    pub(super) read_only: ReadOnly,
    /// The client's `auth` requests.
    pub(super) credentials: Vec<Request>,
    pub(super) position: ClientPosition,
    /// Whether the client has sent a `sync` for all cells. Cells that it uses later must catch up first.
    pub(super) has_synced_all: bool,
}

impl Client {
    /// Returns the client that has sent the handshake `request`.
    pub(super) fn new(
        core: Arc<Core>,
        peer: Arc<Peer>,
        request: &ConnectRequest,
        password: Password,
    ) -> Client {
        let mut client = Client {
            is_resumed: request.session_id != 0,
            timeout: core.grant(request.timeout),
            read_only: match request.read_only {
                None => ReadOnly::Unknown,
                Some(false) => ReadOnly::Refused,
                Some(true) => ReadOnly::Allowed,
            },
            credentials: Vec::new(),
            position: ClientPosition::default(),
            has_synced_all: false,
            core,
            peer,
            password,
        };
        let position = ClientPosition::decode(request.last_zxid_seen);
        // The position says how far the client has read in one cell, which its tag identifies. If the tag does not
        // identify a cell of this gateway, the position is useless, and the client starts without one.
        if position.tag.is_some_and(|tag| client.is_tag_of_one_cell(tag)) {
            client.position = position;
        }
        client
    }

    /// Whether exactly one cell has `tag`. A tag of two cells reveals nothing about either.
    pub(super) fn is_tag_of_one_cell(&self, tag: Tag) -> bool {
        self.core.upstreams().iter().filter(|it| it.shared.status().tag == Some(tag)).count() == 1
    }

    pub(super) fn allows_read_only(&self) -> bool {
        matches!(self.read_only, ReadOnly::Allowed | ReadOnly::Announced)
    }

    /// Returns until when the client may read the cache of `upstream`, if that cell is down and it may do so `now`.
    pub(super) fn stale_until(&self, upstream: &Upstream, now: Moment) -> Option<Moment> {
        self.allows_read_only().then(|| upstream.shared.stale_until(now))?
    }

    /// Whether a port in this state is right for the client.
    pub(super) fn is_served_at(&self, health: Health) -> bool {
        match health {
            // A client that was told of read-only mode must reconnect to leave that mode.
            Health::Serving => self.read_only != ReadOnly::Announced,
            Health::ReadOnly => self.allows_read_only(),
            Health::Down => false,
        }
    }

    /// Whether the client should reconnect, because a cell has recovered, or all have been down for too long.
    pub(super) fn should_leave(&self, now: Moment) -> bool {
        let health = self.core.health(now);
        let has_given_up = |upstream: &Arc<Upstream>| self.give_up_at(upstream, now) <= now;
        !self.is_served_at(health)
            && (health == Health::Serving || self.core.upstreams().iter().all(has_given_up))
    }

    /// Returns how long a cell may be unreachable before the client is notified.
    ///
    /// This is less than the two thirds of the session timeout for which a client tolerates a silent server.
    pub(super) fn patience(&self) -> Duration {
        self.timeout / 2
    }

    /// Returns when the client's patience with `upstream` ends, if that is down or goes down `now`.
    pub(super) fn give_up_at(&self, upstream: &Upstream, now: Moment) -> Moment {
        upstream.shared.status().down_since().unwrap_or(now).plus(self.patience())
    }

    pub(super) fn log_refusal(&self, reason: impl Into<String>) {
        self.core.log.refused(self.peer.address, reason.into());
    }
}
