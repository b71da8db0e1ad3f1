//! Per-path change counters, with which `CachedConn` detects outdated entries.
//!
//! A read records the counter of its path as a `PathStamp`. A change increments the counter, which invalidates
//! all earlier stamps.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU32, Ordering};

/// The number of counters. Paths with the same counter only cause needless reads.
const COUNTERS: usize = 1 << 16;

/// The change counters of one subtree, indexed by a hash of the path.
#[derive(Debug)]
pub(super) struct Stamps {
    counters: Box<[AtomicU32]>,
    hasher: RandomState,
}

/// The counter of a path, and its value.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathStamp {
    counter: usize,
    value: u32,
}

impl Stamps {
    pub(super) fn new() -> Stamps {
        let counters = (0..COUNTERS).map(|_| AtomicU32::new(0)).collect();
        Stamps { counters, hasher: RandomState::new() }
    }

    fn counter(&self, path: &str) -> usize {
        self.hasher.hash_one(path) as usize % COUNTERS
    }

    /// The stamp of `path`, which is relative to its subtree.
    pub(super) fn now(&self, path: &str) -> PathStamp {
        let counter = self.counter(path);
        PathStamp { counter, value: self.counters[counter].load(Ordering::SeqCst) }
    }

    /// Makes all earlier stamps of `path` outdated.
    pub(super) fn changed(&self, path: &str) {
        self.counters[self.counter(path)].fetch_add(1, Ordering::SeqCst);
    }

    /// Whether the path has not changed since `stamp`.
    pub(super) fn is_current(&self, stamp: PathStamp) -> bool {
        self.counters[stamp.counter].load(Ordering::SeqCst) == stamp.value
    }
}
