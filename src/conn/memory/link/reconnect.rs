//! Simulates the disconnect, reconnect, session expiry and close of a `MemoryConn`.
//!
//! After a reconnect, writes with lost replies are resolved, and then the waiting calls run.

use std::sync::Arc;

use futures::FutureExt as _;

use super::{Inner, Link, LinkState};
use crate::conn::Pending;
use crate::conn::engine::outcome;
use crate::conn::engine::owned_node::CallbackConn;
use crate::model::{ErrorKind, Request, SessionState};

impl Link {
    /// Ends the session, also while the link is broken.
    pub(super) fn end_session(&self, inner: &mut Inner) {
        self.quorum.state().end_session(inner.session.id(), SessionState::Expired);
        if let LinkState::Lost(client) = &mut inner.state
            && let Some(client) = client.take()
        {
            client.end(SessionState::Expired);
        }
    }

    /// Breaks the link, and restores it at once unless `Faults::refusing` is set.
    ///
    /// Returns `false` if the link was not up.
    pub(super) fn disconnect(&self, inner: &mut Inner) -> bool {
        if !matches!(inner.state, LinkState::Up) {
            return false;
        }
        inner.state = LinkState::Lost(self.quorum.state().disconnect(inner.session.id()));
        for it in std::mem::take(&mut inner.delayed) {
            inner.requeue(it.seq, it.job);
        }
        if !inner.faults.refusing {
            self.reconnect(inner);
        }
        true
    }

    /// Restores the link.
    pub(super) fn reconnect(&self, inner: &mut Inner) {
        let LinkState::Lost(client) = &mut inner.state else { return };
        let client = client.take();
        inner.state = LinkState::Up;
        // Delayed events are delivered with the changes that were missed.
        self.events.flush();
        let session = inner.session.id();
        let expired = client.and_then(|it| self.quorum.state().reconnect(session, it).err());
        if let Some(client) = expired {
            client.end(SessionState::Expired);
            inner.count_end();
        }
        self.resolve_outcomes(inner);
    }

    /// Resolves the outcomes of writes whose replies were lost.
    fn resolve_outcomes(&self, inner: &mut Inner) {
        let mut unresolved = std::mem::take(&mut inner.unresolved);
        unresolved.retain(|_, job| job.is_needed());
        if !unresolved.is_empty() && inner.session.state().is_over() {
            self.open_next_session(inner);
        }
        let (quorum, session) = (self.quorum.clone(), inner.session.id());
        let reader = CallbackConn(Arc::new(move |request: Request| {
            Pending::ready(quorum.state().execute(session, &request.op, &request.path))
        }));
        for (seq, job) in unresolved {
            // Never pending: the quorum answers at once.
            let outcome = outcome::resolve(&reader, &job.request, job.zxid_before).now_or_never();
            let connection_loss = || Err(job.request.error(ErrorKind::ConnectionLoss));
            let outcome = outcome.unwrap_or_else(connection_loss);
            inner.last_zxid =
                inner.last_zxid.max(outcome.as_ref().map_or(0, outcome::Outcome::max_zxid));
            inner.waiting.extend(job.resolved(outcome).map(|job| (seq, job)));
        }
    }

    /// Ends the session and all waiting calls.
    pub(super) fn close(&self) {
        let mut inner = self.inner();
        let before = std::mem::replace(&mut inner.state, LinkState::Closed);
        for mut it in std::mem::take(&mut inner.delayed) {
            it.job.answer(it.answer);
        }
        for (_, mut job) in std::mem::take(&mut inner.waiting) {
            job.refuse();
        }
        for (_, mut job) in std::mem::take(&mut inner.unresolved) {
            job.fail(ErrorKind::OutcomeUnknown, "the connection broke and was closed");
        }
        match before {
            LinkState::Up => {
                self.quorum.state().end_session(inner.session.id(), SessionState::Closed);
            }
            // The quorum ends the session by its timeout.
            LinkState::Lost(Some(client)) => client.end(SessionState::Closed),
            LinkState::Lost(None) | LinkState::Closed => {}
        }
    }
}

impl Inner {
    /// Counts the end of the session, once.
    pub(super) fn count_end(&mut self) {
        if self.counted_session != self.session.id() {
            self.counted_session = self.session.id();
            self.counts.ended += 1;
        }
    }
}
