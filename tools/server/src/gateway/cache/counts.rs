//! `CacheCounts`: the hits and misses of one cell's cache.

/// What became of the reads of one cell's cache.
#[derive(Clone, Copy, Default)]
pub(crate) struct CacheCounts {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) stale: u64,
    /// The reads that were counted as misses when they were fetched ahead, and are still to come.
    prefetched: u64,
}

impl CacheCounts {
    pub(crate) fn add_prefetch(&mut self) {
        self.misses += 1;
        self.prefetched += 1;
    }

    pub(crate) fn add_hit(&mut self) {
        self.hits += self.unless_prefetched();
    }

    pub(crate) fn add_miss(&mut self) {
        self.misses += self.unless_prefetched();
    }

    pub(crate) fn add_stale_hit(&mut self) {
        self.hits += 1;
        self.stale += 1;
    }

    /// Counts a read that the cache has not admitted.
    pub(crate) fn add_bypass(&mut self) {
        self.misses += 1;
    }

    /// Returns how much a read adds to a counter: 0 if it uses up a prefetch, which was already counted, or else 1.
    fn unless_prefetched(&mut self) -> u64 {
        let count = u64::from(self.prefetched == 0);
        self.prefetched = self.prefetched.saturating_sub(1);
        count
    }
}
