//! `KnownSessions`: what one gateway remembers of the sessions of its main port.
//!
//! Apart from records that a cell has rejected, none of it is needed to resume a session. It lets a client that returns
//! to the same gateway skip precautions, and ends the attempts of a client that cannot resume.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use zkcells::Moment;

use super::peer::Peer;
use super::record::{ClientPosition, SessionRecord, Ticket};

/// Above this number of sessions, a session is forgotten when its connection closes.
const MAX_SESSIONS: usize = 200_000;

/// What a connection hands on to the next connection of its session, if that follows at the same gateway.
#[derive(Clone, Copy, Debug)]
pub(super) struct Continuity {
    /// Where the client's records are. `ZkConn` does not send its position back.
    pub(super) position: ClientPosition,
    /// Until then, another gateway may have a first write of the client on its way.
    pub(super) doubt_until: Option<Moment>,
    /// Whether the client has seen nothing but this gateway's caches. Only then can a stale cache not be older.
    pub(super) has_seen_only_caches: bool,
    /// Until then, no session that the client may have opened at another gateway can have expired. `None` while the
    /// connection is open.
    pub(super) alive_until: Option<Moment>,
}

/// The handshakes of a client that has not got a new ticket since.
#[derive(Clone, Copy)]
struct Attempts {
    ticket: Ticket,
    first: Moment,
}

struct KnownSession {
    /// The current connection.
    peer: Option<Arc<Peer>>,
    /// When the session is forgotten, unless it has a connection.
    until: Moment,
    /// The ticket of the last connection; and the ticket that the client has presented for it.
    tickets: [Option<Ticket>; 2],
    continuity: Option<Continuity>,
    attempts: Option<Attempts>,
    /// The records that their cell has rejected.
    kept: Vec<SessionRecord>,
}

/// The sessions that are connected, or were a short while ago.
pub(super) struct KnownSessions {
    sessions: Mutex<HashMap<i64, KnownSession>>,
    /// How long a session without a connection is remembered.
    retention: Duration,
}

impl KnownSessions {
    pub(super) fn new(retention: Duration) -> Self {
        KnownSessions { sessions: Mutex::default(), retention }
    }

    /// Makes `peer` the only connection of `session` at this gateway.
    pub(super) fn claim(&self, session: i64, peer: &Arc<Peer>, now: Moment) {
        let mut sessions = self.sessions.lock();
        let known = sessions.entry(session).or_insert_with(|| KnownSession {
            peer: None,
            until: now,
            tickets: [None; 2],
            continuity: None,
            attempts: None,
            kept: Vec::new(),
        });
        if let Some(older) = known.peer.replace(peer.clone()) {
            older.cut();
        }
    }

    /// Notes that the connection `peer` has closed.
    pub(super) fn release(&self, session: i64, peer: &Peer, now: Moment) {
        let mut sessions = self.sessions.lock();
        let is_crowded = sessions.len() > MAX_SESSIONS;
        let Some(known) = sessions.get_mut(&session) else { return };
        if known.peer.take_if(|current| current.key == peer.key).is_none() {
            return;
        }
        known.until = now.plus(self.retention);
        if is_crowded && known.kept.is_empty() {
            sessions.remove(&session);
        }
    }

    /// Forgets a session that has ended.
    pub(super) fn forget(&self, session: i64) {
        self.sessions.lock().remove(&session);
    }

    /// Returns what the last connection has handed on, if the client presents its ticket.
    pub(super) fn recall(&self, session: i64, ticket: Ticket) -> Option<Continuity> {
        let sessions = self.sessions.lock();
        sessions.get(&session).filter(|known| known.tickets.contains(&Some(ticket)))?.continuity
    }

    /// Notes that a greeting has given the client the first of the `tickets`.
    pub(super) fn issue(&self, session: i64, tickets: [Option<Ticket>; 2], continuity: Continuity) {
        if let Some(known) = self.sessions.lock().get_mut(&session) {
            known.tickets = tickets;
            known.continuity = Some(continuity);
        }
    }

    /// Stores what the connection with `ticket` hands on, unless a later connection has had its greeting.
    pub(super) fn update(&self, session: i64, ticket: Ticket, continuity: Continuity) {
        self.with_ticket(session, ticket, |known| known.continuity = Some(continuity));
    }

    /// Notes that the client has got the greeting with `ticket`.
    pub(super) fn confirm(&self, session: i64, ticket: Ticket) {
        self.with_ticket(session, ticket, |known| known.attempts = None);
    }

    fn with_ticket(&self, session: i64, ticket: Ticket, change: impl FnOnce(&mut KnownSession)) {
        let mut sessions = self.sessions.lock();
        if let Some(known) =
            sessions.get_mut(&session).filter(|known| known.tickets[0] == Some(ticket))
        {
            change(known);
        }
    }

    /// Notes an attempt to resume. Returns the time since the first attempt with `ticket`; `None` if this is the first.
    pub(super) fn note_attempt(
        &self,
        session: i64,
        ticket: Ticket,
        now: Moment,
    ) -> Option<Duration> {
        let mut sessions = self.sessions.lock();
        let attempts = &mut sessions.get_mut(&session)?.attempts;
        let earlier = attempts.filter(|earlier| earlier.ticket == ticket);
        *attempts = earlier.or(Some(Attempts { ticket, first: now }));
        earlier.map(|earlier| now.duration_since(earlier.first))
    }

    /// Keeps a record that its cell has rejected. The client can then resume only at this gateway.
    pub(super) fn keep_record(&self, session: i64, record: SessionRecord) {
        if let Some(known) = self.sessions.lock().get_mut(&session) {
            known.kept.push(record);
        }
    }

    pub(super) fn kept_records(&self, session: i64) -> Vec<SessionRecord> {
        self.sessions.lock().get(&session).map(|known| known.kept.clone()).unwrap_or_default()
    }

    /// Returns the number of sessions that cannot move to another gateway.
    pub(super) fn unmovable(&self) -> usize {
        self.sessions.lock().values().filter(|known| !known.kept.is_empty()).count()
    }

    /// Forgets the sessions whose clients have not returned.
    pub(super) fn tidy(&self, now: Moment) {
        self.sessions.lock().retain(|_, known| known.peer.is_some() || known.until > now);
    }
}
