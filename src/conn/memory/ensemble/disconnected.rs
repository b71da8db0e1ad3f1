//! Disconnects and reconnects the session of a `MemoryConn`, and keeps its watches in between.
//!
//! As with servers, the ensemble forgets the watches of a lost connection. After a reconnect the
//! client sets them again, and compares the nodes to find what they missed.

use std::time::Duration;

use super::events::LocalWatcher;
use super::state::EnsembleState;
use super::tree::DataNode;
use super::watches::Detached;
use crate::model::{Moment, SessionSender, SessionState};

/// The client-side state of a disconnected session, including its watches and leases.
pub(crate) struct Disconnected {
    sender: SessionSender,
    watches: Vec<Detached>,
}

impl Disconnected {
    /// Ends the leases that were not renewed in time. Returns when to check again.
    pub(crate) fn check_due(&self) -> Option<Moment> {
        self.watches.iter().filter_map(|detached| detached.registration.watcher.check_due()).min()
    }

    /// Moves deadlines, because the ensemble's clock was advanced.
    pub(crate) fn clock_advanced(&self, by: Duration) {
        self.sender.advance(by);
        for detached in &self.watches {
            if let LocalWatcher::Lease(sender) = &detached.registration.watcher {
                sender.advance(by);
            }
        }
    }

    /// Ends the session for the client.
    pub(crate) fn end(self, final_state: SessionState) {
        self.check_due();
        drop(self.watches);
        self.sender.set(final_state);
    }
}

impl EnsembleState {
    /// Disconnects the client of a session. Returns `None` if there is no such session.
    pub(crate) fn disconnect(&mut self, session: i64) -> Option<Disconnected> {
        self.expire_due();
        let now = self.clock.now();
        let client = self.clients.get_mut(&session)?;
        let sender = client.sender.take()?;
        let timeout = client.session.timeout();
        let due = now.saturating_add(i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX));
        client.expiry_key = Some((due, session));
        self.expiry_queue.insert((due, session));
        sender.set(SessionState::Disconnected);
        let until = Moment::after(timeout / 2);
        let watches =
            self.watches.disconnect(session, |path| self.tree.get(path).map(DataNode::stat));
        for detached in &watches {
            if let LocalWatcher::Lease(sender) = &detached.registration.watcher {
                sender.disconnected(until);
            }
        }
        Some(Disconnected { sender, watches })
    }

    /// Reconnects a session and fires the watches that missed a change.
    ///
    /// # Errors
    ///
    /// Gives `disconnected` back if the session has ended.
    pub(crate) fn reconnect(
        &mut self,
        session: i64,
        disconnected: Disconnected,
    ) -> Result<(), Disconnected> {
        self.expire_due();
        let Some(client) = self.clients.get_mut(&session) else { return Err(disconnected) };
        if let Some(due) = client.expiry_key.take() {
            self.expiry_queue.remove(&due);
        }
        let Disconnected { sender, watches } = disconnected;
        // Servers commit a transaction to resume a session.
        sender.committed(Moment::now());
        sender.set(SessionState::Connected);
        client.sender = Some(sender);
        for detached in watches {
            let now = self.tree.get(&detached.path).map(DataNode::stat);
            self.watches.reconnect(detached, now);
        }
        Ok(())
    }
}
