//! `Batcher`: cuts the reads of one `read_many` into requests, and estimates their replies from a sample. It has no I/O.
//!
//! One multi-read of many large nodes can exhaust the heap of a server, or keep a slow link busy until a lock is lost.
//! A stat for each node would prevent that, but costs the server six times as much as the reads. So:
//!
//! 1. A scan first requests the stats of as many nodes as a server answers in one round trip. If those are not all of its
//!    nodes, it shuffles them, so that the *sample* is random.
//! 2. A node in the sample counts with its size. Any other counts with the mean of the sample and of one more node, which
//!    has the largest size, or a quarter of the window if that is more. Each reply adds to the sample.
//! 3. Requests are sent while their expected replies fit the *window* of the [`Pace`].
//!
//! At most four unseen nodes are thus in flight for each seen one. Whatever the tree, the chance that `k` large nodes are
//! in flight before one of them was seen is at most about `0.8^k`. No result depends on these estimates.

use std::collections::VecDeque;
use std::ops::Range;

use super::read_limits::{Pace, ReadLimits};
use crate::model::{NodeSize, Read};

/// What the reply to a read has besides data and names.
pub(super) const REPLY_OVERHEAD: usize = 80;
/// The bytes of a read in a multi-read, without its path.
const READ_OVERHEAD: usize = 16;
/// The most unseen nodes in flight for each seen one.
const MAX_GROWTH: usize = 4;
/// What stands in for the largest size among lists. More would slow each walk, because empty lists never show a fast link.
const LARGE_LIST_BYTES: usize = 256 * 1024;
/// The most bytes that one reply is expected to have, unless it has one node. All its nodes wait for the last.
const MAX_REPLY_BYTES: usize = 256 * 1024;
/// A window holds at least this many requests, so that the server has work while a reply travels.
pub(super) const REQUESTS_PER_WINDOW: usize = 8;
/// A multi-read has no `exists`, and returns the data instead. Above this size, a request for each stat costs less.
const MAX_UNWANTED_BYTES: usize = 1024;

/// One request, by the positions of its reads.
#[derive(Debug)]
pub(super) enum Batch {
    /// An `exists` for the sample. These reads are neighbours, and have its path.
    Sample(Range<usize>),
    /// Reads, and the expected size of their reply.
    Reads(Vec<usize>, usize),
}

/// The reads of one call that have not been sent, and what is known about their sizes.
pub(super) struct Batcher {
    pub(super) reads: Vec<Read>,
    unsampled: VecDeque<Range<usize>>,
    /// The stats of the sample that have not arrived, whether they were requested or not.
    missing_stats: usize,
    unsent: VecDeque<usize>,
    /// Unsent reads that must not share a request.
    alone: VecDeque<usize>,
    /// The size of each read, if it is known. It ends before the reads for which there is no room.
    sizes: Vec<Option<usize>>,
    /// The number and the sum of the known sizes.
    seen: usize,
    seen_bytes: usize,
    /// The expected size of the replies in flight.
    in_flight: usize,
    room: usize,
    largest: usize,
    request_bytes: usize,
    /// Whether the stats of the sample are results already.
    wants_only_stats: bool,
}

impl Batcher {
    /// Returns a batcher that sends `reads` in their order, and has no sample.
    pub(super) fn new(reads: Vec<Read>, limits: &ReadLimits) -> Self {
        let has_only_lists = reads.iter().all(|read| matches!(read, Read::Children(_)));
        Batcher {
            unsampled: VecDeque::new(),
            missing_stats: 0,
            unsent: (0..reads.len()).collect(),
            alone: VecDeque::new(),
            sizes: vec![None; reads.len()],
            seen: 0,
            seen_bytes: 0,
            in_flight: 0,
            room: usize::MAX,
            largest: if has_only_lists { LARGE_LIST_BYTES } else { limits.node_bytes() },
            request_bytes: limits.request_bytes(),
            wants_only_stats: reads.iter().all(is_exists),
            reads,
        }
    }

    /// Serves only as many of the first reads as return about `room` bytes.
    pub(super) fn limit(&mut self, room: Option<usize>) {
        self.room = room.filter(|_| !self.wants_only_stats).unwrap_or(usize::MAX);
    }

    /// Expects each node to have `size`.
    pub(super) fn assume(&mut self, size: NodeSize) {
        self.note_node(0..self.reads.len(), size);
    }

    /// Begins with the stats of up to `length` nodes. If there are more, `shuffle` decides the order of all.
    pub(super) fn sample(&mut self, length: usize, shuffle: impl FnOnce(&mut [Range<usize>])) {
        let mut nodes = Vec::new();
        // The neighbours with one path keep their order, because a list may need the stat that is read after it.
        for neighbours in self.reads.chunk_by(|one, other| one.path() == other.path()) {
            let start = nodes.last().map_or(0, |last: &Range<usize>| last.end);
            nodes.push(start..start + neighbours.len());
        }
        if nodes.len() > length {
            shuffle(&mut nodes);
        }
        self.unsampled = nodes.iter().take(length).cloned().collect();
        self.missing_stats = self.unsampled.len();
        let answered = if self.wants_only_stats { length } else { 0 };
        self.unsent = nodes.into_iter().skip(answered).flatten().collect();
    }

    pub(super) fn wants_only_stats(&self) -> bool {
        self.wants_only_stats
    }

    /// Returns the next request; `None` if there is none, or it must wait for a reply.
    pub(super) fn next(&mut self, pace: Pace) -> Option<Batch> {
        if self.missing_stats > 0 {
            return self.unsampled.pop_front().map(Batch::Sample);
        }
        if let Some(position) = self.alone.pop_front() {
            return Some(Batch::Reads(vec![position], 0));
        }
        while self.shorten() {}
        let (length, bytes) = self.measure_next(pace);
        if length == 0 || (self.in_flight > 0 && self.in_flight.saturating_add(bytes) > pace.window)
        {
            return None;
        }
        self.in_flight += bytes;
        Some(Batch::Reads(self.unsent.drain(..length).collect(), bytes))
    }

    /// Returns how many of the unsent reads fit one request, and the expected size of its reply.
    fn measure_next(&self, pace: Pace) -> (usize, usize) {
        // Without a window, only the length limits a request.
        let is_paced = pace.window < usize::MAX;
        let max_bytes = MAX_REPLY_BYTES.min(pace.window / REQUESTS_PER_WINDOW);
        let extra = self.largest.max(pace.window / MAX_GROWTH);
        let unseen = self.seen_bytes.saturating_add(extra) / (self.seen + 1);
        let mean = self.seen_bytes.checked_div(self.seen);
        let mut length = 0;
        let mut bytes = 0_usize;
        let mut request_bytes = 0;
        for position in self.unsent.iter().take(pace.max_length) {
            let Some(read) = self.reads.get(*position) else { break };
            let size = self.sizes.get(*position).copied().flatten();
            let is_small =
                size.or(mean).is_some_and(|it| it <= REPLY_OVERHEAD + MAX_UNWANTED_BYTES);
            if is_exists(read) && !(is_paced && is_small && pace.max_length > 1) {
                return if length == 0 { (1, 0) } else { (length, bytes) };
            }
            let total = if is_paced { bytes.saturating_add(size.unwrap_or(unseen)) } else { 0 };
            request_bytes += read.path().as_str().len() + READ_OVERHEAD;
            if length > 0 && (total > max_bytes || request_bytes > self.request_bytes) {
                break;
            }
            length += 1;
            bytes = total;
        }
        (length, bytes)
    }

    /// If all replies would exceed the room, keeps only the first reads. Returns whether it has left any out.
    fn shorten(&mut self) -> bool {
        let length = self.sizes.len();
        if self.seen_bytes.checked_div(self.seen).is_none_or(|mean| mean <= self.room / length) {
            return false;
        }
        // The sample's share of three quarters of the room. The margin avoids another cut after the next reply.
        let share = self.room / 4 * 3 / length * self.seen;
        let mut bytes = 0;
        let fitting = self.sizes.iter().take_while(|size| {
            bytes += size.unwrap_or(0);
            bytes <= share
        });
        let mut end = fitting.count().max(1);
        let path = |position: usize| self.reads.get(position).map(Read::path);
        while end < length && path(end) == path(end - 1) {
            end += 1;
        }
        // The sample of the rest says nothing about these reads.
        self.sizes.truncate(end);
        self.seen = self.sizes.iter().flatten().count();
        self.seen_bytes = self.sizes.iter().flatten().sum();
        self.unsent.retain(|position| *position < end);
        end < length
    }

    /// Notes the reply to the sample of the reads at `positions`. Without a `size`, their node stays unseen.
    pub(super) fn sampled(&mut self, positions: Range<usize>, size: Option<NodeSize>) {
        self.missing_stats -= 1;
        if let Some(size) = size {
            self.note_node(positions, size);
        }
    }

    fn note_node(&mut self, positions: Range<usize>, size: NodeSize) {
        for position in positions {
            self.note(position, self.reads.get(position).map_or(0, |read| read.bytes_for(size)));
        }
    }

    /// Notes that the read at `position` transfers `bytes` of data or names.
    pub(super) fn note(&mut self, position: usize, bytes: usize) {
        let Some(size) = self.sizes.get_mut(position) else { return };
        let old = size.replace(REPLY_OVERHEAD + bytes);
        self.seen += usize::from(old.is_none());
        self.seen_bytes = self.seen_bytes + REPLY_OVERHEAD + bytes - old.unwrap_or(0);
    }

    /// Notes that a request whose reply was expected to have `bytes` is no longer in flight.
    pub(super) fn replied(&mut self, bytes: usize) {
        self.in_flight -= bytes;
    }

    /// Sends the reads at `positions` again, each in a request of its own, before all unsent reads.
    pub(super) fn repeat_alone(&mut self, positions: impl IntoIterator<Item = usize>) {
        self.alone.extend(positions);
    }

    /// Makes the reads at `positions` the first unsent ones.
    pub(super) fn put_back(&mut self, positions: Vec<usize>) {
        let kept = positions.into_iter().rev().filter(|position| *position < self.sizes.len());
        kept.for_each(|position| self.unsent.push_front(position));
    }
}

pub(super) fn is_exists(read: &Read) -> bool {
    matches!(read, Read::Exists(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::options::SessionOptions;
    use crate::model::ZkPath;

    const MIB: usize = 1 << 20;

    fn gets(count: usize) -> Vec<Read> {
        (0..count).map(|n| Read::Get(ZkPath::root().child(&n.to_string()))).collect()
    }

    /// What a scan has cost.
    #[derive(Debug, Default)]
    struct Cost {
        round_trips: usize,
        requests: usize,
        /// The most bytes in one round trip.
        peak: usize,
        bytes: usize,
        read: Vec<usize>,
    }

    /// Reads nodes of `sizes` in lock step. Without a `seed`, it does not shuffle.
    fn scan(
        reads: &[Read],
        sizes: &[usize],
        window: usize,
        room: Option<usize>,
        seed: Option<u64>,
    ) -> Cost {
        let mut batcher =
            Batcher::new(reads.to_vec(), &ReadLimits::new(&SessionOptions::default()));
        batcher.limit(room);
        batcher.sample(1000, |nodes| {
            if let Some(seed) = seed {
                fastrand::Rng::with_seed(seed).shuffle(nodes);
            }
        });
        let pace = Pace { window, sample: 1000, max_length: 250, is_read_port: false };
        let mut cost = Cost::default();
        loop {
            let sent: Vec<_> = std::iter::from_fn(|| batcher.next(pace)).collect();
            if sent.is_empty() {
                return cost;
            }
            cost.round_trips += 1;
            cost.requests += sent.len();
            let before = cost.bytes;
            for batch in sent {
                match batch {
                    Batch::Sample(node) => {
                        let size = NodeSize { data: sizes[node.start], names: 0 };
                        batcher.sampled(node, Some(size));
                    }
                    Batch::Reads(positions, expected) => {
                        batcher.replied(expected);
                        for position in positions {
                            batcher.note(position, sizes[position]);
                            cost.bytes += sizes[position];
                            cost.read.push(position);
                        }
                    }
                }
            }
            cost.peak = cost.peak.max(cost.bytes - before);
        }
    }

    fn with_large_nodes(count: usize, large: Range<usize>) -> Vec<usize> {
        (0..count).map(|n| if large.contains(&n) { 1_000_000 } else { 100 }).collect()
    }

    #[test]
    fn small_nodes_take_few_requests_and_round_trips() {
        let mut cost = scan(&gets(20_000), &[100; 20_000], 16 * MIB, None, Some(1));
        assert!(
            cost.round_trips <= 4 && cost.requests < 1200,
            "{} {}",
            cost.round_trips,
            cost.requests
        );
        cost.read.sort_unstable();
        assert!(cost.read.into_iter().eq(0..20_000));
    }

    #[test]
    fn hidden_large_nodes_stay_near_the_window_only_because_of_the_shuffle() {
        let reads = gets(5000);
        let sizes = with_large_nodes(5000, 2000..2200);
        for (window, bound) in [(16 * MIB, 32 * MIB), (MIB / 2, 6 * MIB)] {
            for seed in 0..40 {
                let peak = scan(&reads, &sizes, window, None, Some(seed)).peak;
                assert!(peak <= bound, "seed {seed}: {peak}");
            }
            let control = scan(&reads, &sizes, window, None, None).peak;
            assert!(control > 4 * bound, "{control}");
        }
    }

    #[test]
    fn a_level_that_is_sampled_whole_keeps_its_order_and_its_window() {
        let cost = scan(&gets(1000), &with_large_nodes(1000, 300..400), 4 * MIB, None, Some(1));
        assert!(cost.read.into_iter().eq(0..1000) && cost.peak <= 4 * MIB, "{}", cost.peak);
    }

    #[test]
    fn a_limited_call_serves_its_first_read_and_stays_near_its_room() {
        let reads = gets(5000);
        for large in [0..5000, 0..100, 2000..2200, 4900..5000] {
            let sizes = with_large_nodes(5000, large.clone());
            for seed in 0..10 {
                let cost = scan(&reads, &sizes, 16 * MIB, Some(16 * MIB), Some(seed));
                assert!(
                    cost.read.contains(&0) && cost.bytes < 48 * MIB,
                    "{large:?} {seed}: {}",
                    cost.bytes
                );
            }
        }
    }

    #[test]
    fn the_reads_of_one_node_stay_together() {
        let pair = |get: Read| [Read::Children(get.path().clone()), get];
        let reads: Vec<_> = gets(3000).into_iter().flat_map(pair).collect();
        let cost = scan(&reads, &[10; 6000], MIB, None, Some(1));
        assert!(!cost.read.is_sorted());
        assert!(cost.read.chunks(2).all(|pair| pair[0] % 2 == 0 && pair[1] == pair[0] + 1));
    }
}
