//! `Ticket`: shows whether a cached reply is still valid, and `Period`, which issues tickets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::stamps::{PathStamp, Stamps};
use crate::model::{Session, SessionState};

/// An interval in which the watch of a subtree missed no change.
#[derive(Debug)]
pub(super) struct Period {
    pub(super) session: Session,
    stamps: Arc<Stamps>,
    is_over: AtomicBool,
    /// The number of finished syncs.
    syncs: AtomicU64,
}

impl Period {
    pub(super) fn new(session: Session, stamps: Arc<Stamps>) -> Period {
        Period { session, stamps, is_over: AtomicBool::new(false), syncs: AtomicU64::new(0) }
    }

    /// Returns the ticket for a read of `path`, which is relative to the subtree.
    pub(super) fn ticket(self: &Arc<Self>, path: &str) -> Ticket {
        let stamp = self.stamps.now(path);
        Ticket { period: self.clone(), stamp, syncs: self.syncs.load(Ordering::SeqCst) }
    }

    /// Notes that a sync has finished.
    pub(super) fn synced(&self) {
        self.syncs.fetch_add(1, Ordering::SeqCst);
    }

    /// Invalidates all tickets of this period.
    pub(super) fn end(&self) {
        self.is_over.store(true, Ordering::SeqCst);
    }
}

/// The watch period and the path's stamp from before a read. The reply is valid while both are current.
#[derive(Clone, Debug)]
pub(super) struct Ticket {
    period: Arc<Period>,
    stamp: PathStamp,
    /// The number of syncs that had finished in the period.
    syncs: u64,
}

impl Ticket {
    /// Whether nothing has changed since this ticket.
    pub(super) fn is_current(&self) -> bool {
        self.period.stamps.is_current(self.stamp) && !self.period.is_over.load(Ordering::SeqCst)
    }

    /// Whether a sync has finished since this ticket. Changes without an event must be visible after it.
    pub(super) fn predates_sync(&self) -> bool {
        self.syncs != self.period.syncs.load(Ordering::SeqCst)
    }

    pub(super) fn connectivity(&self) -> Connectivity {
        let session = &self.period.session;
        match session.state() {
            SessionState::Connected => Connectivity::Connected,
            SessionState::Disconnected => Connectivity::Outage(session.last_contact().elapsed()),
            _ => Connectivity::SessionEnded,
        }
    }
}

/// The state of the session whose watch has issued a `Ticket`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Connectivity {
    Connected,
    /// Disconnected, with the time since the last reply.
    Outage(Duration),
    /// No entry may be used, because other reads may have seen a newer state.
    SessionEnded,
}
