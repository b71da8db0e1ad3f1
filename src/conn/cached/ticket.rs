//! `Ticket`: shows whether a cached reply is still valid, and `Period`, which issues tickets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;

use super::stamps::{PathStamp, Stamps};
use crate::model::{Moment, Session, SessionState};

/// An interval in which the watch of a subtree missed no change.
#[derive(Debug)]
pub(super) struct Period {
    pub(super) session: Session,
    stamps: Arc<Stamps>,
    is_over: AtomicBool,
    /// The number of finished syncs.
    syncs: AtomicU64,
    /// When the read was called that has found the cell silent; `None` once the cell has replied again.
    silent_since: RwLock<Option<Moment>>,
}

impl Period {
    pub(super) fn new(session: Session, stamps: Arc<Stamps>) -> Period {
        Period {
            session,
            stamps,
            is_over: AtomicBool::new(false),
            syncs: AtomicU64::new(0),
            silent_since: RwLock::default(),
        }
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

    /// Notes that a read has had no reply `since` its call. Returns `false` if the cell was silent already.
    pub(super) fn mark_silent(&self, since: Moment) -> bool {
        let mut silent_since = self.silent_since.write();
        let is_news = silent_since.is_none();
        silent_since.get_or_insert(since);
        is_news
    }

    /// Whether the silence that was marked with `since` still lasts, and so does this period.
    pub(super) fn is_silent_since(&self, since: Moment) -> bool {
        *self.silent_since.read() == Some(since) && !self.is_over.load(Ordering::SeqCst)
    }

    /// Notes that the cell has replied.
    pub(super) fn replied(&self) {
        *self.silent_since.write() = None;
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
        let silent_since = *self.period.silent_since.read();
        match (session.state(), silent_since) {
            (SessionState::Connected, None) => Connectivity::Connected,
            (SessionState::Connected | SessionState::Disconnected, since) => {
                Connectivity::Outage(self.silence(since.unwrap_or_else(Moment::now)))
            }
            _ => Connectivity::SessionEnded,
        }
    }

    /// Whether the session has reported a reply to a request that was sent in the last `time`.
    pub(super) fn has_replied_within(&self, time: Duration) -> bool {
        self.period.session.last_reply().is_some_and(|sent| sent.elapsed() < time)
    }

    /// Returns the time since the last reply, if a read has been waiting `since` then. Not all sessions report replies.
    pub(super) fn silence(&self, since: Moment) -> Duration {
        self.period.session.last_contact().min(since).elapsed()
    }
}

/// The state of the session whose watch has issued a `Ticket`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Connectivity {
    Connected,
    /// Disconnected or silent, with the time since the last reply.
    Outage(Duration),
    /// No entry may be used, because other reads may have seen a newer state.
    SessionEnded,
}
