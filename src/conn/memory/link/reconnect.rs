//! Simulates the disconnect, reconnect, session expiry and close of a `MemoryConn`.
//!
//! After a reconnect, writes with lost replies are resolved, and then the waiting calls run.

use std::sync::Arc;

use futures::FutureExt as _;
use parking_lot::Mutex;

use super::{LinkState, LinkStatus, MemoryLink};
use crate::conn::Pending;
use crate::conn::engine::late_copy::ServerKind;
use crate::conn::engine::outcome;
use crate::conn::engine::owned_node::CallbackConn;
use crate::conn::engine::zxids::SeenZxids;
use crate::model::{ErrorKind, Request, SessionState};

impl MemoryLink {
    /// Breaks the link, and restores it at once unless `InjectedFaults::refusing` is set.
    ///
    /// Returns `false` if the link was not up.
    pub(super) fn disconnect(&self, state: &mut LinkState) -> bool {
        if !matches!(state.status, LinkStatus::Up) {
            return false;
        }
        state.status = LinkStatus::Lost(self.ensemble.state().disconnect(state.session.id()));
        for it in std::mem::take(&mut state.delayed) {
            state.requeue(it.seq, it.job);
        }
        if !state.faults.refusing {
            self.reconnect(state);
        }
        true
    }

    /// Restores the link.
    pub(super) fn reconnect(&self, state: &mut LinkState) {
        let LinkStatus::Lost(client) = &mut state.status else { return };
        let client = client.take();
        state.status = LinkStatus::Up;
        // Delayed events are delivered with the changes that were missed.
        self.events.flush();
        let session = state.session.id();
        // Each reconnect simulates a move to another server, which does not know a local session.
        if self.ensemble.state().is_local(session) {
            self.ensemble.expire(session);
        }
        let expired = client.and_then(|it| self.ensemble.state().reconnect(session, it).err());
        if let Some(client) = expired {
            client.end(SessionState::Expired);
            state.count_end();
        }
        self.resolve_outcomes(state);
    }

    /// Resolves the outcomes of writes whose replies were lost.
    fn resolve_outcomes(&self, state: &mut LinkState) {
        let mut unresolved = std::mem::take(&mut state.unresolved);
        unresolved.retain(|_, job| job.keep_if_needed());
        if !unresolved.is_empty() && state.session.state().is_over() {
            self.open_next_session(state);
        }
        let ensemble = self.ensemble.clone();
        let session = state.session.id();
        // As with `ZkConn`, a new connection knows only the zxids that it has read itself.
        let zxids = Arc::new(Mutex::new(SeenZxids::default()));
        let seen = zxids.clone();
        let reader = CallbackConn(Arc::new(move |request: Request| {
            let result = ensemble.state().execute(session, &request.op, &request.path);
            Pending::ready(result.inspect(|reply| seen.lock().observe(&request, reply)))
        }));
        for (seq, job) in unresolved {
            let options = &self.params.options;
            let late_copy =
                job.issuer.late_copy(&job.request, session, ServerKind::Member, options);
            let zxid_before = job.issuer.zxid_before(session, job.zxid_before);
            // Never pending: the ensemble replies at once.
            let outcome =
                outcome::resolve(&reader, &job.request, job.issuer, zxid_before, late_copy);
            let outcome = tokio::task::unconstrained(outcome).now_or_never();
            let connection_loss = || Err(job.request.error(ErrorKind::ConnectionLoss));
            let outcome = outcome.unwrap_or_else(connection_loss);
            let earlier = state.waiting.before(seq);
            if let Some(job) = job.resolved(outcome, earlier) {
                state.waiting.insert(seq, job);
            }
        }
        state.zxids = std::mem::take(&mut zxids.lock());
    }

    /// Ends the session and all waiting calls.
    pub(super) fn close(&self) {
        let mut state = self.state();
        while let Some(mut it) = state.delayed.pop_front() {
            it.job.respond(it.result);
            // A write may have waited for this reply.
            self.execute_waiting(&mut state);
        }
        self.events.flush();
        let before = std::mem::replace(&mut state.status, LinkStatus::Closed);
        for mut job in state.waiting.take() {
            job.refuse();
        }
        for (_, mut job) in std::mem::take(&mut state.unresolved) {
            job.fail(ErrorKind::OutcomeUnknown, "the connection broke and was closed");
        }
        match before {
            LinkStatus::Up => {
                self.ensemble.state().end_session(state.session.id(), SessionState::Closed);
            }
            // The ensemble expires the session after its timeout.
            LinkStatus::Lost(Some(client)) => client.end(SessionState::Closed),
            LinkStatus::Lost(None) | LinkStatus::Closed => {}
        }
    }
}

impl LinkState {
    /// Counts the end of the session, once.
    pub(super) fn count_end(&mut self) {
        if self.counted_session != self.session.id() {
            self.counted_session = self.session.id();
            self.counts.ended += 1;
        }
    }
}
