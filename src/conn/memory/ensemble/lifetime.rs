//! How long a node lives, and the index of the nodes that can expire.

use std::collections::BTreeSet;
use std::time::Duration;

use zkcells_wire::rules::MAX_TTL_MILLIS;

use crate::model::{Mode, ZkPath};

/// The lifetime of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lifetime {
    Persistent,
    /// Until this session ends.
    Ephemeral(i64),
    /// Until its last child is deleted.
    Container,
    /// Until it was unchanged for this many milliseconds.
    Ttl(i64),
}

impl Lifetime {
    /// The lifetime of a node that `session` creates with `mode`.
    pub(crate) fn of(mode: Mode, session: i64) -> Self {
        match mode {
            Mode::Ephemeral | Mode::EphemeralSequential => Lifetime::Ephemeral(session),
            Mode::Container => Lifetime::Container,
            Mode::Ttl(ttl) | Mode::TtlSequential(ttl) => Lifetime::Ttl(millis(ttl)),
            Mode::Persistent | Mode::PersistentSequential => Lifetime::Persistent,
        }
    }

    /// The value of `ephemeralOwner`: 0 for containers and TTL nodes.
    pub(super) fn owner(self) -> i64 {
        match self {
            Lifetime::Ephemeral(session) => session,
            Lifetime::Persistent | Lifetime::Container | Lifetime::Ttl(_) => 0,
        }
    }
}

/// Converts a TTL to milliseconds. `Request::check` has rejected TTLs above the maximum.
pub(super) fn millis(ttl: Duration) -> i64 {
    i64::try_from(ttl.as_millis()).map_or(MAX_TTL_MILLIS, |millis| millis.min(MAX_TTL_MILLIS))
}

/// The nodes with a limited lifetime.
#[derive(Clone, Debug)]
pub(crate) struct ExpiryIndex {
    nodes: BTreeSet<(Lifetime, ZkPath)>,
    /// The earliest time at which a TTL node may expire.
    pub(super) ttl_due: i64,
}

impl ExpiryIndex {
    pub(super) fn new() -> Self {
        ExpiryIndex { nodes: BTreeSet::new(), ttl_due: i64::MAX }
    }

    /// Adds a node whose data was last set at `mtime`.
    pub(super) fn insert(&mut self, path: &ZkPath, lifetime: Lifetime, mtime: i64) {
        if lifetime != Lifetime::Persistent {
            self.nodes.insert((lifetime, path.clone()));
        }
        self.schedule_ttl_check(lifetime, mtime);
    }

    /// Removes a node.
    pub(super) fn remove(&mut self, path: &ZkPath, lifetime: Lifetime) {
        self.nodes.remove(&(lifetime, path.clone()));
    }

    /// Lowers `ttl_due` to the expiry time of a node, if the node has a TTL and expires earlier.
    pub(super) fn schedule_ttl_check(&mut self, lifetime: Lifetime, mtime: i64) {
        if let Lifetime::Ttl(ttl) = lifetime {
            self.ttl_due = self.ttl_due.min(mtime.saturating_add(ttl));
        }
    }

    pub(super) fn containers(&self) -> impl Iterator<Item = &ZkPath> {
        self.between(Lifetime::Container, Lifetime::Container)
    }

    pub(super) fn ttls(&self) -> impl Iterator<Item = &ZkPath> {
        self.between(Lifetime::Ttl(0), Lifetime::Ttl(i64::MAX))
    }

    pub(crate) fn between(&self, first: Lifetime, last: Lifetime) -> impl Iterator<Item = &ZkPath> {
        let from = self.nodes.range((first, ZkPath::root())..);
        from.take_while(move |(lifetime, _)| *lifetime <= last).map(|(_, path)| path)
    }
}
