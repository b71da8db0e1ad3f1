//! Shuts down the `ZkConn` driver: answers earlier calls, then closes the session on the server.
//!
//! Closing never waits for a dial.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Driver;
use super::lifecycle::{DriverLink, LiveSession};
use super::state::leases::Leases;
use super::state::tasks::Tasks;
use crate::conn::zk::queue::Job;
use crate::conn::{CLOSE_TIMEOUT, Responder};
use crate::model::{Deadline, ErrorKind, SessionState};
use crate::runtime::reports;

/// The minimum time that a server gets to confirm the end of the session.
const MIN_CONFIRM_TIMEOUT: Duration = Duration::from_millis(100);
/// How long to try to end the session after all callers have been answered.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a connection that is being closed.
pub(super) struct Closing {
    pub(super) deadline: Deadline,
    waiting: Vec<Responder<()>>,
}

impl Closing {
    /// Gives the remaining calls more time. Called for each reply, because the server is still responding.
    pub(super) fn extend_deadline(&mut self) {
        self.deadline = Deadline::after(CLOSE_TIMEOUT);
    }

    pub(super) fn add_waiter(&mut self, responder: Responder<()>) {
        self.waiting.push(responder);
    }
}

impl Driver {
    pub(super) fn start_closing(&mut self) {
        if self.closing.is_some() {
            return;
        }
        let deadline = Deadline::after(CLOSE_TIMEOUT);
        self.closing = Some(Closing { deadline, waiting: Vec::new() });
        self.schedule_timer(deadline);
        // Earlier calls are still sent, if there is a connection.
        if self.link.client().is_none() {
            self.refuse_queued();
        }
    }

    /// Whether the session can be ended now. Requests whose callers are gone need not be answered
    /// first.
    pub(super) fn may_end(&self) -> bool {
        let Some(closing) = &self.closing else { return false };
        let is_done = self.queue.is_empty()
            && self.unresolved.is_empty()
            && self.sent.values().all(Job::is_withdrawn);
        is_done || closing.deadline.is_past() || self.link.client().is_none()
    }

    fn refuse_queued(&mut self) {
        while let Some((_, mut job)) = self.queue.pop() {
            job.refuse();
        }
    }

    pub(super) async fn end(mut self) {
        self.refuse_queued();
        self.drain();
        for (seq, job) in std::mem::take(&mut self.sent) {
            self.on_failure(seq, job, ErrorKind::ConnectionLoss.into());
        }
        self.give_up_unresolved();
        let closed = match std::mem::take(&mut self.link) {
            DriverLink::Up(transport) => Some(transport.close()),
            _ => None,
        };
        // Watches are dropped before the session, so that they report its end.
        self.running = Tasks::default();
        self.watches.clear();
        self.leases = Leases::default();
        let Some(deadline) = self.closing.as_ref().map(|closing| closing.deadline) else { return };
        let mut live = self.live_session.take();
        let session = live.as_ref().map(|live| live.session.clone());
        let has_session = live.is_some();
        let end = async move {
            match closed {
                Some(closed) => timeout(END_TIMEOUT, closed).await.unwrap_or(false),
                None => !has_session,
            }
        };
        let late = sleep(deadline.remaining().max(MIN_CONFIRM_TIMEOUT));
        tokio::pin!(end, late);
        let mut is_late = false;
        // Meanwhile, calls are rejected, and further `close` calls wait for the same confirmation.
        let confirmed = loop {
            tokio::select! {
                confirmed = &mut end => break confirmed,
                () = &mut late, if !is_late => is_late = true,
                Some(command) = self.commands.recv() => self.handle_command(command),
            }
            if is_late {
                self.finish_close(live.take());
            }
        };
        if let Some(session) = session {
            self.report.closed(&session, confirmed);
            // A process that exits after `close` still logs its last lines.
            reports::flush().await;
        }
        self.finish_close(live);
        self.commands.close();
        while let Ok(command) = self.commands.try_recv() {
            self.handle_command(command);
        }
        self.finish_close(None);
    }

    /// Marks the session as closed and answers all callers of `close`, even if the server has not confirmed it.
    fn finish_close(&mut self, live: Option<LiveSession>) {
        if let Some(live) = live {
            live.sender.set(SessionState::Closed);
        }
        let waiting = self.closing.iter_mut().flat_map(|closing| closing.waiting.drain(..));
        waiting.for_each(|responder| responder.send(Ok(())));
    }
}
