//! Expiry in a `MemoryQuorum`: ends sessions, and deletes ephemeral, container and TTL nodes.
//!
//! `Life` is the lifetime of one node. `Lives` indexes the nodes that are not persistent.

use std::collections::BTreeSet;
use std::time::Duration;

use super::state::State;
use crate::node::Mode;
use crate::path::ZkPath;
use crate::session::SessionState;

/// The lifetime of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Life {
    Persistent,
    /// Until this session ends.
    Ephemeral(i64),
    /// Until its last child is deleted.
    Container,
    /// Until it was unchanged for this many milliseconds.
    Ttl(i64),
}

impl Life {
    /// The lifetime of a node that `session` creates with `mode`.
    pub(super) fn of(mode: Mode, session: i64) -> Self {
        match mode {
            Mode::Ephemeral | Mode::EphemeralSequential => Life::Ephemeral(session),
            Mode::Container => Life::Container,
            Mode::Ttl(ttl) | Mode::TtlSequential(ttl) => Life::Ttl(millis(ttl)),
            Mode::Persistent | Mode::PersistentSequential => Life::Persistent,
        }
    }

    /// The value of `ephemeralOwner`: 0 for containers and TTL nodes.
    pub(super) fn owner(self) -> i64 {
        match self {
            Life::Ephemeral(session) => session,
            Life::Persistent | Life::Container | Life::Ttl(_) => 0,
        }
    }
}

/// Servers store a time to live in five bytes; `Request::check` refuses longer ones.
fn millis(ttl: Duration) -> i64 {
    let longest = (1 << 40) - 1;
    i64::try_from(ttl.as_millis()).map_or(longest, |millis| millis.min(longest))
}

/// The nodes with a limited lifetime.
#[derive(Debug)]
pub(super) struct Lives {
    nodes: BTreeSet<(Life, ZkPath)>,
    /// The earliest time at which a TTL node may expire.
    pub(super) ttl_due: i64,
}

impl Lives {
    pub(super) fn new() -> Self {
        Lives { nodes: BTreeSet::new(), ttl_due: i64::MAX }
    }

    /// Adds a node whose data was last set at `mtime`.
    pub(super) fn enter(&mut self, path: &ZkPath, life: Life, mtime: i64) {
        if life != Life::Persistent {
            self.nodes.insert((life, path.clone()));
        }
        self.look_again(life, mtime);
    }

    /// Removes a node.
    pub(super) fn leave(&mut self, path: &ZkPath, life: Life) {
        self.nodes.remove(&(life, path.clone()));
    }

    /// Plans a check of a node, if it is one that may expire.
    pub(super) fn look_again(&mut self, life: Life, mtime: i64) {
        if let Life::Ttl(ttl) = life {
            self.ttl_due = self.ttl_due.min(mtime.saturating_add(ttl));
        }
    }

    /// The ephemeral nodes of a session, sorted.
    pub(super) fn ephemerals(&self, session: i64) -> impl Iterator<Item = &ZkPath> {
        self.between(Life::Ephemeral(session), Life::Ephemeral(session))
    }

    pub(super) fn containers(&self) -> impl Iterator<Item = &ZkPath> {
        self.between(Life::Container, Life::Container)
    }

    pub(super) fn ttls(&self) -> impl Iterator<Item = &ZkPath> {
        self.between(Life::Ttl(0), Life::Ttl(i64::MAX))
    }

    pub(super) fn between(&self, first: Life, last: Life) -> impl Iterator<Item = &ZkPath> {
        let from = self.nodes.range((first, ZkPath::root())..);
        from.take_while(move |(life, _)| *life <= last).map(|(_, path)| path)
    }
}

/// The interval of container checks in milliseconds: the default of servers.
pub(super) const CONTAINER_CHECK: i64 = 60_000;

impl State {
    /// Ends a session with its watches and ephemeral nodes. Returns `false` if there is no such
    /// session.
    pub(super) fn end(&mut self, session: i64, how: SessionState) -> bool {
        let Some(client) = self.clients.remove(&session) else { return false };
        if let Some(due) = client.silent {
            self.silent.remove(&due);
        }
        self.expire_due();
        self.watches.end(session);
        let paths: Vec<ZkPath> = self.tree.lives.ephemerals(session).cloned().collect();
        self.end_nodes(&paths);
        // A disconnected client learns it when it reconnects.
        if let Some(sender) = client.sender {
            sender.set(how);
        }
        true
    }

    /// Deletes nodes in one transaction.
    pub(super) fn end_nodes(&mut self, paths: &[ZkPath]) {
        // Cannot fail: there are no checks.
        let _ = self.write(None, |writes| {
            paths.iter().for_each(|path| writes.end(path));
            Ok(())
        });
    }

    /// Ends expired sessions, and deletes emptied containers and expired TTL nodes.
    ///
    /// Servers check both once a minute. Here, a TTL node is deleted before any client could see it
    /// expired.
    pub(super) fn expire_due(&mut self) {
        let now = self.clock.now();
        while let Some(&(due, session)) = self.silent.first()
            && due <= now
        {
            self.end(session, SessionState::Expired);
        }
        loop {
            while self.tree.lives.ttl_due <= now {
                for path in self.ended_ttls(now) {
                    self.end_nodes(&[path]);
                }
            }
            if self.next_check > now {
                return;
            }
            let emptied = self.emptied_containers();
            // If this check finds nothing, neither would the missed ones since.
            let checks =
                if emptied.is_empty() { (now - self.next_check) / CONTAINER_CHECK } else { 0 };
            self.next_check += (checks + 1) * CONTAINER_CHECK;
            for path in emptied {
                self.end_nodes(&[path]);
            }
        }
    }

    fn ended_ttls(&mut self, now: i64) -> Vec<ZkPath> {
        let mut ended = Vec::new();
        let mut next = i64::MAX;
        for path in self.tree.lives.ttls() {
            let Some(record) = self.tree.get(path) else { continue };
            let Life::Ttl(ttl) = record.life else { continue };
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
        self.tree.lives.ttl_due = next;
        ended
    }

    fn emptied_containers(&self) -> Vec<ZkPath> {
        let is_emptied = |path: &&ZkPath| {
            // A container that never had a child stays.
            self.tree.get(path).is_some_and(|it| it.creates > 0 && !it.has_children())
        };
        self.tree.lives.containers().filter(is_emptied).cloned().collect()
    }
}
