//! Expiry in a `MemoryEnsemble`: ends sessions, and deletes ephemeral, container and TTL nodes.

use std::time::Duration;

use super::lifetime::{Lifetime, millis};
use super::state::EnsembleState;
use crate::model::{SessionState, ZkPath};

impl EnsembleState {
    pub(super) fn set_container_check_interval(&mut self, interval: Duration) {
        self.container_check_interval = millis(interval).max(1);
        self.next_container_check = self.clock.now() + self.container_check_interval;
    }

    /// Returns how often [`expire_due`](Self::expire_due) must be called, so that containers are deleted on time.
    pub fn container_check_interval(&self) -> Duration {
        Duration::from_millis(self.container_check_interval.unsigned_abs())
    }

    /// Returns the ephemeral nodes of `session`, sorted, or the ephemeral nodes of all sessions.
    pub fn ephemerals(&self, session: Option<i64>) -> impl Iterator<Item = &ZkPath> {
        let first = Lifetime::Ephemeral(session.unwrap_or(i64::MIN));
        let last = Lifetime::Ephemeral(session.unwrap_or(i64::MAX));
        self.tree.expiry.between(first, last)
    }

    /// Ends a session with its watches and ephemeral nodes. Returns `false` if there is no such
    /// session.
    pub(crate) fn end_session(&mut self, session: i64, final_state: SessionState) -> bool {
        let Some(client) = self.clients.remove(&session) else { return false };
        if let Some(due) = client.expiry_key {
            self.expiry_queue.remove(&due);
        }
        self.expire_due();
        self.watches.end(session);
        let paths: Vec<ZkPath> = self.ephemerals(Some(session)).cloned().collect();
        self.delete_nodes(&paths);
        // A disconnected client has no sender here. It learns of the end when it reconnects.
        if let Some(sender) = client.sender {
            sender.set(final_state);
        }
        true
    }

    /// Deletes nodes in one transaction, without any check. Children must come before their parents.
    pub fn delete_nodes(&mut self, paths: &[ZkPath]) {
        // Cannot fail: there are no checks.
        let _ = self.write(None, |writes| {
            paths.iter().for_each(|path| writes.force_delete(path));
            Ok(())
        });
    }

    /// Ends expired sessions, and deletes emptied containers and expired TTL nodes.
    ///
    /// Servers check containers and TTL nodes once a minute. Here, a TTL node is deleted before any client
    /// could see it expired.
    pub fn expire_due(&mut self) {
        let now = self.clock.now();
        while let Some(&(due, session)) = self.expiry_queue.first()
            && due <= now
        {
            self.end_session(session, SessionState::Expired);
        }
        // Without a quorum, nothing deletes containers and TTL nodes.
        while self.has_quorum() {
            while self.tree.expiry.ttl_due <= now {
                for path in self.expired_ttl_nodes(now) {
                    self.delete_nodes(&[path]);
                }
            }
            if self.next_container_check > now {
                return;
            }
            let emptied = self.emptied_containers(now);
            // If this check finds nothing, the other overdue checks would find nothing either: skip them.
            let skipped_checks = if emptied.is_empty() {
                (now - self.next_container_check) / self.container_check_interval
            } else {
                0
            };
            self.next_container_check += (skipped_checks + 1) * self.container_check_interval;
            for path in emptied {
                self.delete_nodes(&[path]);
            }
        }
    }

    /// Whether the ensemble has a quorum. Only a test server in front of it can simulate the loss of the quorum.
    fn has_quorum(&self) -> bool {
        self.frontends.iter().all(|it| it.has_quorum())
    }

    /// The time until `expire_due` may have something to do; `None` if nothing can expire.
    pub(super) fn until_next_expiry(&mut self) -> Option<Duration> {
        let session = self.expiry_queue.first().map(|(due, _)| *due);
        let ttl = self.tree.expiry.ttls().next().map(|_| self.tree.expiry.ttl_due);
        let container = self.tree.expiry.containers().next().map(|_| self.next_container_check);
        let nodes = [ttl, container].into_iter().filter(|_| self.has_quorum());
        let due = nodes.chain([session]).flatten().min()?;
        let millis = due.saturating_sub(self.clock.now()).try_into().unwrap_or(0);
        (due < i64::MAX).then(|| Duration::from_millis(millis))
    }

    /// Returns the expired TTL nodes without children, and sets `ttl_due` to the next expiry.
    fn expired_ttl_nodes(&mut self, now: i64) -> Vec<ZkPath> {
        let mut ended = Vec::new();
        let mut next = i64::MAX;
        for path in self.tree.expiry.ttls() {
            let Some(record) = self.tree.get(path) else { continue };
            let Lifetime::Ttl(ttl) = record.lifetime else { continue };
            let due = record.mtime.saturating_add(ttl);
            if record.has_children() {
                continue;
            }
            if due <= now {
                ended.push(path.clone());
            } else {
                next = next.min(due);
            }
        }
        self.tree.expiry.ttl_due = next;
        ended
    }

    fn emptied_containers(&self, now: i64) -> Vec<ZkPath> {
        /// Since 3.10, a container that never had a child goes after this time. Before, it stays.
        const NEVER_USED_MILLIS: i64 = 5 * 60 * 1000;
        let is_unused = |mtime: i64| self.version >= [3, 10, 0] && now - mtime > NEVER_USED_MILLIS;
        let is_emptied = |path: &&ZkPath| {
            let record = self.tree.get(path);
            record.is_some_and(|it| (it.creates > 0 || is_unused(it.mtime)) && !it.has_children())
        };
        self.tree.expiry.containers().filter(is_emptied).cloned().collect()
    }
}
