//! `Client`: who is connected, and what the gateway knows about its session as a whole.

use std::sync::Arc;
use std::time::Duration;

use zkcells::{CellName, Moment};
use zkcells_wire::{ConnectRequest, Request};

use crate::four_letter_words::Health;
use crate::gateway::auditor::Auditor;
use crate::gateway::cell::Upstream;
use crate::gateway::known_sessions::Continuity;
use crate::gateway::paths::Mount;
use crate::gateway::peer::Peer;
use crate::gateway::record::{ClientPosition, Password, Standing, Tag, Ticket};
use crate::gateway::shared_link::Phase;
use crate::gateway::state::Core;

/// Rule 10: how long requests wait for a cell, counted from the start of its outage.
const PATIENCE: Duration = Duration::from_secs(1);

/// The cell with the client's records.
#[derive(Clone, Copy)]
pub(super) struct Home {
    pub(super) route: usize,
    pub(super) records: usize,
    /// Whether the cell has the records. Otherwise only this gateway has them.
    pub(super) is_stored: bool,
}

/// How a client stands to read-only mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOnly {
    /// Its handshake is of a version that has no such mode.
    Unknown,
    Refused,
    Allowed,
    /// The greeting has told it that the gateway is read-only.
    Announced,
}

/// How a session has come to this connection.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    New,
    /// Its last connection was at this gateway, and has given it this ticket.
    Returned(Ticket),
    /// It has this ticket from another gateway.
    Moved(Ticket),
}

/// What is known at a handshake about the sessions that a client has.
#[derive(Clone, Copy)]
pub(super) enum Evidence {
    /// Its header zxid, or the position of a writer that this gateway remembers.
    Position(ClientPosition),
    /// It has only read here, a short while ago. But it may have been elsewhere, and have come with an old password.
    WasReader,
    None,
}

pub(super) struct Client {
    pub(super) core: Arc<Core>,
    pub(super) peer: Arc<Peer>,
    /// The cell that the port shows as `/`, if it does not show all cells.
    pub(super) root: Option<CellName>,
    pub(super) id: i64,
    /// The password with the ticket of this connection.
    pub(super) password: Password,
    pub(super) origin: Origin,
    pub(super) timeout: Duration,
    pub(super) read_only: ReadOnly,
    /// The client's `auth` requests.
    pub(super) credentials: Vec<Request>,
    pub(super) position: ClientPosition,
    pub(super) home: Option<Home>,
    /// Whether the client has sent a `sync` for all cells. Cells that it uses later must catch up first.
    pub(super) has_synced_all: bool,
    doubt_until: Option<Moment>,
    has_seen_only_caches: bool,
}

impl Client {
    /// Returns the client that has sent `request`, and what is known of its sessions. `password` has the new ticket.
    pub(super) fn new(
        (core, peer): (Arc<Core>, Arc<Peer>),
        root: Option<CellName>,
        request: &ConnectRequest,
        (password, presented): (Password, Option<Ticket>),
        now: Moment,
    ) -> (Client, Evidence) {
        let id = password.session_id();
        let timeout = core.grant(request.timeout);
        let recalled = presented.and_then(|ticket| core.sessions.recall(id, ticket));
        let sent = ClientPosition::decode(request.last_zxid_seen).filter(|_| presented.is_some());
        // The client may have lost the reply that counts its newest record.
        let remembered = recalled.map(|it| it.position);
        let position = [remembered, sent].into_iter().flatten().max_by_key(|it| it.records);
        let is_recent = recalled.is_some_and(|it| it.alive_until.is_none_or(|until| now < until));
        let evidence = match position {
            Some(position) if sent.is_some() || position.records > 0 => {
                Evidence::Position(position)
            }
            Some(_) if is_recent => Evidence::WasReader,
            _ => Evidence::None,
        };
        let (origin, doubt_until, has_seen_only_caches) = match (presented, recalled) {
            (None, _) => (Origin::New, None, true),
            (Some(ticket), Some(last)) => {
                (Origin::Returned(ticket), last.doubt_until, last.has_seen_only_caches)
            }
            (Some(ticket), None) => {
                // Attaching to a home session stops the former gateway. Without one, its first write may still come,
                // and the session of that write lives for a timeout more.
                let has_no_home = position.is_some_and(|it| it.records == 0);
                (Origin::Moved(ticket), has_no_home.then(|| now.plus(timeout * 2)), false)
            }
        };
        let client = Client {
            read_only: match request.read_only {
                None => ReadOnly::Unknown,
                Some(false) => ReadOnly::Refused,
                Some(true) => ReadOnly::Allowed,
            },
            credentials: Vec::new(),
            position: position.unwrap_or(ClientPosition::START),
            home: None,
            has_synced_all: false,
            core,
            peer,
            root,
            id,
            password,
            origin,
            timeout,
            doubt_until,
            has_seen_only_caches,
        };
        (client, evidence)
    }

    /// Returns the ticket with which the client has resumed its session.
    pub(super) fn presented(&self) -> Option<Ticket> {
        match self.origin {
            Origin::New => None,
            Origin::Returned(ticket) | Origin::Moved(ticket) => Some(ticket),
        }
    }

    pub(super) fn is_resumed(&self) -> bool {
        self.presented().is_some()
    }

    /// Rule 9: whether another gateway may still be about to send a first write of this client.
    pub(super) fn is_in_doubt(&self, now: Moment) -> bool {
        self.doubt_until.is_some_and(|until| now < until)
    }

    pub(super) fn allows_read_only(&self) -> bool {
        matches!(self.read_only, ReadOnly::Allowed | ReadOnly::Announced)
    }

    /// Whether the client may read the cache of a cell that is down.
    pub(super) fn accepts_stale(&self) -> bool {
        self.allows_read_only() && self.has_seen_only_caches && !self.has_synced_all
    }

    /// Whether a port in this state is right for the client.
    pub(super) fn is_served_at(&self, health: Health) -> bool {
        match health {
            Health::Serving => self.read_only != ReadOnly::Announced,
            Health::ReadOnly => self.allows_read_only(),
            Health::Down => false,
        }
    }

    pub(super) fn health(&self, now: Moment) -> Health {
        self.core.health(self.root.as_ref(), now)
    }

    fn continuity(&self, alive_until: Option<Moment>) -> Continuity {
        Continuity {
            position: self.position,
            doubt_until: self.doubt_until,
            has_seen_only_caches: self.has_seen_only_caches,
            alive_until,
        }
    }

    /// Notes that the client is about to get its greeting.
    pub(super) fn issue_ticket(&self) {
        // The client returns with the ticket that it has presented if the greeting is lost. So does `ZkConn` if it gives
        // up a dial while it waits for its first reply.
        let earlier = self.presented().filter(|_| matches!(self.origin, Origin::Returned(_)));
        self.core.sessions.issue(
            self.id,
            [Some(self.password.ticket), earlier],
            self.continuity(None),
        );
    }

    /// Updates the note for the next connection of the session.
    pub(super) fn remember(&self) {
        self.core.sessions.update(self.id, self.password.ticket, self.continuity(None));
    }

    /// Like [`remember`](Self::remember), for a connection that ends. The client was `last_heard` then.
    pub(super) fn remember_departure(&self, last_heard: Moment) {
        let continuity = self.continuity(Some(last_heard.plus(self.timeout)));
        self.core.sessions.update(self.id, self.password.ticket, continuity);
    }

    /// Notes that the client reads from servers, which may be ahead of the caches.
    pub(super) fn leave_caches(&mut self) {
        self.has_seen_only_caches = false;
    }

    pub(super) fn set_home(&mut self, home: Home, tag: Tag) {
        self.position.set_home(tag, home.records);
        self.home = Some(home);
    }

    /// Returns how the client's port shows `upstream`.
    pub(super) fn mount<'a>(&self, upstream: &'a Upstream) -> &'a Arc<Mount> {
        if self.root.is_some() { &upstream.as_root } else { &upstream.in_tree }
    }

    /// Returns the cell with this name, if the client's port has it.
    pub(super) fn upstream(&self, cell: &str) -> Option<Arc<Upstream>> {
        self.core.upstream(cell).filter(|upstream| self.shows(upstream))
    }

    /// Returns the cells of the client's port.
    pub(super) fn upstreams(&self) -> Vec<Arc<Upstream>> {
        let mut cells = self.core.upstreams();
        cells.retain(|upstream| self.shows(upstream));
        cells
    }

    fn shows(&self, upstream: &Upstream) -> bool {
        self.root.as_ref().is_none_or(|root| *root == upstream.config.name)
    }

    /// Returns the cells that `tag` can stand for.
    pub(super) fn tagged(&self, tag: Tag) -> Vec<Arc<Upstream>> {
        let mut cells = self.upstreams();
        cells.retain(|upstream| self.mount(upstream).tag == tag);
        cells
    }

    /// Compares `position` with `upstream`, which has reached `newest`. A tag of two cells tells nothing about either.
    pub(super) fn standing(
        &self,
        position: ClientPosition,
        upstream: &Upstream,
        newest: i64,
    ) -> Standing {
        let tag = self.mount(upstream).tag;
        if position.tag != tag || self.tagged(tag).len() > 1 {
            return Standing::Unknown;
        }
        position.standing(tag, newest)
    }

    /// Rule 10: returns how long after the start of an outage requests stop waiting for `upstream`.
    pub(super) fn patience(&self, upstream: &Upstream) -> Duration {
        let is_starting = upstream.shared.status().phase == Phase::Starting;
        if is_starting { self.timeout / 3 } else { PATIENCE.min(self.timeout / 6) }
    }

    /// Returns when requests stop waiting for `upstream`, if it is down or goes down `now`.
    pub(super) fn give_up_at(&self, upstream: &Upstream, now: Moment) -> Moment {
        upstream.shared.status().down_since().unwrap_or(now).plus(self.patience(upstream))
    }

    /// Returns `None` if the gateway has no audit log.
    pub(super) fn auditor(&self) -> Option<Box<Auditor>> {
        Auditor::new(&self.core, self.peer.address, Some(self.id))
    }

    pub(super) fn log_refusal(&self, reason: impl Into<String>) {
        self.core.log.refused(self.peer.address, reason.into());
    }
}
