//! `Reads`: decides which reads share the next request, and keeps the bulk reads of a session within their budget.
//!
//! *Bulk reads* are *scans* (many reads, as of a subtree) and *short* reads (a few, as for the update of a view). Each
//! kind waits in its own [`Line`] of the queue. All other calls are *single* calls, which form one FIFO.
//!
//! **Merging.** A server spends far more time on a request than on a node. So plain reads that are next to each other in
//! the queue become one request while the latest nodes were small. While a nearby server is busy with a full group, the
//! last few reads wait briefly for more, as in Nagle's algorithm. Otherwise the groups of a pipeline would break up over time.
//!
//! **Limits.** Newer servers reject a multi-read that has too many reads or bytes, and do not say how many they accept.
//! So each rejection halves the length of multi-reads until the next reconnect. A longer batch is then sent in parts.
//!
//! **Budget.** The requests of a scan come with the expected size of their replies; see `Batcher`. Any other node counts
//! with the largest size. Free room goes to the line that has less in flight.
//!
//! **Window.** All replies share one link, so all scans together request only what it has lately delivered in half a second.

use std::sync::Arc;
use std::time::Duration;

use super::MAX_IN_FLIGHT;
use super::calls::{Calls, single_load};
use super::link_speed::LinkSpeed;
use super::merge::merged_nodes;
use crate::conn::LARGE_NODE_BYTES;
use crate::conn::engine::unsent::Line;
use crate::conn::zk::batcher::REPLY_OVERHEAD;
use crate::conn::zk::queue::Job;
use crate::conn::zk::read_limits::{Load, Pace, ReadLimits};
use crate::model::{Moment, Op, Read, ReadReply, Reply, Request, list_bytes};

/// The time that a server needs for one small request.
const REQUEST_TIME: Duration = Duration::from_micros(50);
/// The fewest stats in a sample. A call with so few nodes keeps its order.
const MIN_SAMPLE: usize = 32;
/// The most reads in one request of a scan.
const MAX_SCAN_LENGTH: usize = 250;
/// Scans may have this much in flight, however little the link has lately carried.
const MIN_WINDOW: usize = 256 * 1024;
/// Bulk reads may have this many requests in flight, however near the server is. More would only delay other calls.
const MIN_BULK_REQUESTS: usize = 256;
/// Each line may have this many requests in flight, however many the other line has.
const MIN_LINE_REQUESTS: usize = 64;
/// The most bytes of the reads in a merged request. `Silence` is slower to give up a larger request.
const MAX_MERGED_BYTES: usize = 4 * 1024;
/// An incomplete group waits at most this long after the latest reply.
const MAX_MERGE_DELAY: Duration = Duration::from_millis(10);
/// It does not wait if a round trip takes longer than this, because the server is then idle.
const MAX_MERGE_ROUND_TRIP: Duration = Duration::from_millis(3);
/// Nodes are presumed to be small below this excess; see `Reads::excess_bytes`.
const SMALL_EXCESS: usize = 8 * LARGE_NODE_BYTES;
/// The excess on a new connection and after a timeout. It takes 32 empty nodes to lower it to `SMALL_EXCESS`.
const INITIAL_EXCESS: usize = SMALL_EXCESS + 32 * LARGE_NODE_BYTES;

/// How a server gets multi-reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MultiReads {
    Preferred,
    /// The read port of a gateway, which serves single reads from its cache, and bounds their replies itself.
    BypassCache,
    Avoided,
}

/// The read scheduler of one network connection.
pub(crate) struct Reads {
    limits: Arc<ReadLimits>,
    multi_reads: MultiReads,
    /// The most reads in a multi-read that need not be atomic.
    max_length: usize,
    /// When `max_length` was last lowered.
    shortened_at: Moment,
    link: LinkSpeed,
    /// By how much the latest nodes have exceeded `LARGE_NODE_BYTES` each.
    ///
    /// Later nodes must make up for all of it, or a run of small nodes would cause the next large ones to be merged.
    excess_bytes: usize,
}

/// The calls of one request, each with what it counts as.
type NextRequest = Vec<(u64, Load)>;

impl Reads {
    pub(crate) fn new(limits: Arc<ReadLimits>, multi_reads: MultiReads, now: Moment) -> Self {
        Reads {
            limits,
            multi_reads,
            max_length: usize::MAX,
            shortened_at: now,
            link: LinkSpeed::default(),
            excess_bytes: INITIAL_EXCESS,
        }
    }

    /// Starts afresh on a new network connection.
    pub(crate) fn connected(&mut self, multi_reads: MultiReads, now: Moment) {
        *self = Reads::new(self.limits.clone(), multi_reads, now);
        self.share_pace(now);
    }

    pub(crate) fn limits(&self) -> &Arc<ReadLimits> {
        &self.limits
    }

    // --- learning -----------------------------------------------------------------------------

    /// Disables merging, because the server has rejected a merged request as a whole.
    pub(crate) fn stop_merging(&mut self) {
        self.multi_reads = MultiReads::Avoided;
    }

    /// Notes that a batch of `length` reads, which was sent at `sent`, has exceeded the server's limits.
    pub(crate) fn shorten(&mut self, length: usize, sent: Moment, now: Moment) {
        // An earlier batch was still cut by the old length, so it says nothing about the new one.
        if sent >= self.shortened_at {
            self.max_length = (length.min(self.max_length) / 2).max(1);
            self.shortened_at = now;
        }
    }

    /// Returns the parts in which `request` must be sent, if it is a batch that is too long for the server.
    pub(crate) fn parts(&self, request: &Request) -> Option<Vec<Request>> {
        let Op::ReadMany(reads) = &request.op else { return None };
        if request.is_atomic() || reads.len() <= self.max_length {
            return None;
        }
        let part =
            |reads: &[Read]| request.subrequest(Op::ReadMany(reads.to_vec()), request.path.clone());
        Some(reads.chunks(self.max_length).map(part).collect())
    }

    /// Learns from the `reply` to a request that was sent at `sent`.
    pub(crate) fn replied(&mut self, reply: &Reply, sent: Moment, now: Moment) {
        let Some(size) = ReplySize::of(reply) else { return };
        self.link.replied(size.received, sent, now);
        self.excess_bytes = (self.excess_bytes + size.node_bytes)
            .saturating_sub(size.nodes * LARGE_NODE_BYTES)
            .min(self.limits.budget().max(INITIAL_EXCESS));
        self.share_pace(now);
    }

    /// Compares the `reply` to `job` with the size that was expected for it.
    pub(crate) fn completed(&mut self, job: &Job, reply: &Reply) {
        if let Some(expected) = job.state.reply_bytes
            && self.multi_reads != MultiReads::BypassCache
            && let Some(size) = ReplySize::of(reply)
        {
            self.link.compare(expected, size.received);
        }
    }

    /// Notes that the next reply is overdue. It may be large, so the reads of a caller that tries again are not merged.
    pub(crate) fn timed_out(&mut self) {
        self.excess_bytes = self.excess_bytes.max(INITIAL_EXCESS);
    }

    /// The bytes of replies that all scans may expect at a time.
    fn window(&self, now: Moment) -> usize {
        let half_second = (self.link.bytes_per_second(now) / 2).max(MIN_WINDOW);
        half_second.min(self.limits.budget() / 2) / self.link.overshoot()
    }

    /// How many small requests the server answers in one round trip, up to the limit of a session.
    fn requests_per_round_trip(&self) -> usize {
        let requests = |time: Duration| time.div_duration_f64(REQUEST_TIME) as usize;
        self.link.round_trip().map_or(MAX_IN_FLIGHT, requests).min(MAX_IN_FLIGHT)
    }

    fn share_pace(&self, now: Moment) {
        let merges =
            self.multi_reads == MultiReads::Preferred && self.limits.nodes_per_request() > 1;
        self.limits.set_pace(Pace {
            window: self.window(now),
            sample: self.requests_per_round_trip().max(MIN_SAMPLE),
            max_length: if merges { self.max_length.min(MAX_SCAN_LENGTH) } else { 1 },
            is_read_port: self.multi_reads == MultiReads::BypassCache,
        });
    }

    // --- sending ------------------------------------------------------------------------------

    /// Returns the next request for which there is room; it is empty if there is none. `single` is the head of the FIFO.
    pub(crate) fn next(&self, calls: &Calls, single: Option<u64>, now: Moment) -> NextRequest {
        let bulk = self.next_bulk(calls, single, now);
        bulk.or_else(|| self.next_singles(calls, single?, now)).unwrap_or_default()
    }

    /// Until when an incomplete group waits for more reads, if it does now.
    pub(crate) fn merge_deadline(&self, calls: &Calls, now: Moment) -> Option<Moment> {
        let deadline = calls.last_reply()?.plus(MAX_MERGE_DELAY);
        let is_busy = calls.load(Line::Single).nodes >= self.limits.nodes_per_request();
        (self.link.round_trip()? < MAX_MERGE_ROUND_TRIP && is_busy && now < deadline)
            .then_some(deadline)
    }

    /// The most reads that are merged into one request now.
    fn group_length(&self) -> usize {
        if self.excess_bytes > SMALL_EXCESS {
            return 0;
        }
        self.limits.nodes_per_request().min(self.max_length)
    }

    /// The single call `first`, and the reads that can be merged with it, if there is room for all of them.
    fn next_singles(&self, calls: &Calls, first: u64, now: Moment) -> Option<NextRequest> {
        let mut request = Vec::new();
        let mut nodes = 0;
        for (seq, job) in self.mergeable(calls, first, Line::Single) {
            nodes += merged_nodes(&job.request);
            request.push((seq, single_load(job)));
        }
        // An incomplete group at the end of the queue can still grow, so it may wait.
        let ends_queue = request.last().is_some_and(|(last, _)| *last == calls.last_seq());
        if ends_queue && nodes < self.group_length() && self.merge_deadline(calls, now).is_some() {
            return None;
        }
        if request.is_empty() {
            request.push((first, single_load(calls.unsent().get(first)?)));
        }
        let mut total = Load::default();
        for (_, load) in &request {
            total.add(*load);
        }
        calls.has_room(Load { requests: 1, ..total }).then_some(request)
    }

    /// The next request of bulk reads that were queued before the call `single`, if there is room for it.
    fn next_bulk(&self, calls: &Calls, single: Option<u64>, now: Moment) -> Option<NextRequest> {
        let mut heads = Line::BULK.map(|line| (line, first_before(calls, line, single)));
        let rank = |(line, seq): (Line, Option<u64>)| (calls.load(line).bytes, seq);
        if rank(heads[0]) > rank(heads[1]) {
            heads.reverse();
        }
        let used: usize = Line::BULK.iter().map(|line| calls.load(*line).bytes).sum();
        let mut room =
            if used == 0 { usize::MAX } else { self.limits.budget().saturating_sub(used) };
        for (line, seq) in heads {
            let Some(request) = seq.and_then(|seq| self.bulk_request(calls, line, seq, now)) else {
                continue;
            };
            // The whole request waits, even if some of its reads would fit. The reply to a smaller request would free
            // room only for another small one.
            if request.iter().map(|(_, load)| load.bytes).sum::<usize>() <= room {
                return Some(request);
            }
            // The other line must not take the room that this one waits for.
            room = 0;
        }
        None
    }

    /// The request that starts with `first`, the head of `line`, unless it waits for a slot or for the link.
    fn bulk_request(
        &self,
        calls: &Calls,
        line: Line,
        first: u64,
        now: Moment,
    ) -> Option<NextRequest> {
        let in_flight = calls.load(line);
        let all_requests: usize = Line::BULK.iter().map(|line| calls.load(*line).requests).sum();
        if in_flight.requests >= MIN_LINE_REQUESTS
            && all_requests >= self.requests_per_round_trip().max(MIN_BULK_REQUESTS)
        {
            return None;
        }
        let job = calls.unsent().get(first)?;
        let load = self.bulk_load(job, self.limits.nodes_of(&job.request));
        if line == Line::Scan {
            let fits = in_flight.bytes == 0 || in_flight.bytes + load.bytes <= self.window(now);
            return fits.then(|| vec![(first, load)]);
        }
        let merged = self.mergeable(calls, first, line);
        let merged: NextRequest = merged
            .map(|(seq, job)| (seq, self.bulk_load(job, merged_nodes(&job.request))))
            .collect();
        Some(if merged.len() > 1 { merged } else { vec![(first, load)] })
    }

    /// What the bulk read `job` counts as, whose reply has so many `nodes`.
    fn bulk_load(&self, job: &Job, nodes: usize) -> Load {
        // A gateway bounds the replies to single reads itself.
        let is_bounded = self.multi_reads == MultiReads::BypassCache
            && !matches!(job.request.op, Op::ReadMany(_));
        let largest = if is_bounded { 0 } else { nodes * self.limits.node_bytes() };
        Load { requests: 1, nodes, bytes: job.state.reply_bytes.unwrap_or(largest) }
    }

    /// The adjacent plain reads of `line`, from `first` on, that fit a multi-read.
    fn mergeable<'a>(
        &'a self,
        calls: &'a Calls,
        first: u64,
        line: Line,
    ) -> impl Iterator<Item = (u64, &'a Job)> {
        let max_bytes = MAX_MERGED_BYTES.min(self.limits.request_bytes());
        let mut nodes = 0;
        let mut bytes = 0;
        calls.unsent().run_at(first).take_while(move |(_, job)| {
            let own_nodes = merged_nodes(&job.request);
            if self.multi_reads != MultiReads::Preferred || own_nodes == 0 || Line::of(job) != line
            {
                return false;
            }
            nodes += own_nodes;
            bytes += own_nodes * job.request.wire_size();
            nodes <= self.group_length() && bytes <= max_bytes
        })
    }
}

/// The first read of the bulk `line`, unless it is behind the call `single`.
fn first_before(calls: &Calls, line: Line, single: Option<u64>) -> Option<u64> {
    calls.unsent().first_in(line).filter(|seq| single.is_none_or(|single| *seq < single))
}

/// What the reply to a read shows about sizes.
struct ReplySize {
    nodes: usize,
    /// The data and names that a multi-read would transfer for them.
    node_bytes: usize,
    /// What was transferred. A stat alone shows the size of data that was not.
    received: usize,
}

impl ReplySize {
    fn of(reply: &Reply) -> Option<Self> {
        let (nodes, received, shown) = match reply {
            Reply::Node(node, _) => (1, node.data.len(), 0),
            Reply::Children(list, _) => (1, list_bytes(&list.names), list.stat.data_bytes()),
            Reply::Exists(Some(stat), _) | Reply::Acl(_, stat) => (1, 0, stat.data_bytes()),
            Reply::Exists(None, _) => (1, 0, 0),
            Reply::Many(results) => {
                (results.len(), results.iter().flatten().map(ReadReply::transferred_bytes).sum(), 0)
            }
            _ => return None,
        };
        Some(ReplySize {
            nodes,
            node_bytes: received + shown,
            received: received + nodes * REPLY_OVERHEAD,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::super::calls::SendTurn;
    use super::*;
    use crate::conn::Pending;
    use crate::conn::options::SessionOptions;
    use crate::model::{
        Caller, Children, LeaveWatch, Node, Scheduling, Stat, Version, WriteOrder, ZkPath,
    };

    const GET: Op = Op::Get(LeaveWatch::No);
    const LIST: Op = Op::Children(LeaveWatch::No);
    const NEAR: Duration = Duration::from_millis(1);
    const FAR: Duration = Duration::from_millis(400);

    /// A scheduler with its own clock.
    struct Rig {
        reads: Reads,
        calls: Calls,
        now: Moment,
        callers: Vec<Pending<Reply>>,
    }

    fn stat(data_length: i32) -> Reply {
        Reply::Exists(Some(Stat { data_length, ..Stat::default() }), None)
    }

    fn single(op: Op) -> Request {
        Request::new(op, ZkPath::root())
    }

    fn bulk(op: Op) -> Request {
        single(op).with(|new| new.bulk.scheduling = Scheduling::Scan)
    }

    fn short(op: Op) -> Request {
        single(op).with(|new| new.bulk.scheduling = Scheduling::Short)
    }

    fn node(bytes: usize) -> Reply {
        Reply::Node(Node { data: vec![0_u8; bytes].into(), stat: Stat::default() }, None)
    }

    impl Rig {
        /// Has read small nodes on a server that is `round_trip` away.
        fn new(round_trip: Duration) -> Rig {
            let now = Moment::now().minus(Duration::from_secs(1));
            let limits = ReadLimits::new(&SessionOptions::default());
            let mut reads = Reads::new(limits, MultiReads::Preferred, now);
            for _ in 0..32 {
                reads.replied(&stat(0), now.minus(round_trip), now);
            }
            Rig { reads, calls: Calls::default(), now, callers: Vec::new() }
        }

        fn push(&mut self, request: Request, count: usize) {
            self.push_sized(request, None, count);
        }

        fn push_sized(&mut self, request: Request, bytes: Option<usize>, count: usize) {
            for _ in 0..count {
                let (mut job, caller) = Job::new(request.clone(), None);
                job.state.reply_bytes = bytes;
                self.calls.push(job);
                self.callers.push(caller);
            }
        }

        /// Sends the requests that have room, and returns the number of calls in each.
        fn send(&mut self) -> Vec<usize> {
            let mut lengths = Vec::new();
            loop {
                let request =
                    self.reads.next(&self.calls, self.calls.first_single(self.now), self.now);
                if request.is_empty() {
                    return lengths;
                }
                lengths.push(request.len());
                for (index, (seq, mut load)) in request.into_iter().enumerate() {
                    let job = self.calls.take_unsent(seq).unwrap();
                    load.requests = usize::from(index == 0);
                    self.calls.sent(seq, job, load, self.now);
                }
            }
        }
    }

    #[test]
    fn small_nodes_must_make_up_for_a_large_node_or_a_timeout() {
        let small_nodes_needed = |event: fn(&mut Rig)| {
            let mut rig = Rig::new(NEAR);
            event(&mut rig);
            let mut count = 0;
            while rig.reads.group_length() == 0 {
                rig.reads.replied(&stat(0), rig.now, rig.now);
                count += 1;
            }
            count
        };
        assert_eq!(small_nodes_needed(|_| {}), 0);
        assert_eq!(small_nodes_needed(|rig| rig.reads.timed_out()), 32);
        assert_eq!(
            small_nodes_needed(|rig| rig.reads.replied(&stat(1 << 20), rig.now, rig.now)),
            255
        );
    }

    #[test]
    fn short_reads_are_merged_only_while_nodes_are_small() {
        for (size, expected) in [(0, vec![16; 2]), (900_000, vec![1; 32])] {
            let mut rig = Rig::new(FAR);
            rig.reads.replied(&stat(size), rig.now.minus(FAR), rig.now);
            rig.push(short(GET), 100);
            assert_eq!(rig.send(), expected);
        }
    }

    #[test]
    fn scans_request_half_a_second_of_data_between_a_floor_and_half_the_budget() {
        for (delivered, pause, expected) in
            [(0, 0, 2), (800_000, 0, 10), (800_000, 9, 2), (1 << 26, 0, 167)]
        {
            let mut rig = Rig::new(FAR);
            rig.reads.replied(&node(delivered), rig.now.minus(FAR), rig.now);
            rig.now = rig.now.plus(Duration::from_secs(pause));
            rig.push_sized(bulk(GET), Some(100_000), 500);
            assert_eq!(rig.send().len(), expected, "{delivered}");
        }
    }

    #[test]
    fn replies_that_exceed_their_estimates_shrink_the_window() {
        let mut rig = Rig::new(FAR);
        let (mut job, _caller) = Job::new(bulk(GET), None);
        job.state.reply_bytes = Some(50_000);
        for (bytes, expected) in
            [(50_000, MIN_WINDOW), (500_000, MIN_WINDOW / 8), (50_000, MIN_WINDOW)]
        {
            (0..50).for_each(|_| rig.reads.completed(&job, &node(bytes)));
            assert_eq!(rig.reads.window(rig.now), expected);
        }
    }

    #[test]
    fn only_transferred_data_makes_the_link_look_fast() {
        let large = Stat { data_length: 900_000, ..Stat::default() };
        let replies = [
            Reply::Exists(Some(large), None),
            Reply::Acl(Vec::new(), large),
            Reply::Children(Children { names: vec!["a".into()], stat: large }, None),
            node(900_000),
        ];
        let is_fast = replies.map(|reply| {
            let mut rig = Rig::new(FAR);
            rig.reads.replied(&reply, rig.now.minus(FAR), rig.now);
            rig.reads.window(rig.now) > MIN_WINDOW
        });
        assert_eq!(is_fast, [false, false, false, true]);
    }

    #[test]
    fn a_scan_leaves_room_for_short_reads() {
        let mut rig = Rig::new(FAR);
        rig.reads.replied(&node(1 << 26), rig.now.minus(FAR), rig.now);
        rig.push_sized(bulk(GET), Some(1 << 20), 100);
        rig.send();
        rig.push(std::thread::spawn(|| short(GET)).join().unwrap(), 1);
        assert_eq!(rig.reads.next(&rig.calls, None, rig.now)[0].0, 101);
    }

    #[test]
    fn an_incomplete_group_waits_only_briefly_and_only_for_a_busy_near_server() {
        for (distance, event, expected) in
            [(NEAR, "nothing", 16), (FAR, "nothing", 19), (NEAR, "time", 19), (NEAR, "call", 20)]
        {
            let mut rig = Rig::new(distance);
            rig.calls.progressed(rig.now);
            rig.push(single(GET), 19);
            match event {
                "time" => rig.now = rig.now.plus(MAX_MERGE_DELAY),
                "call" => rig.push(single(Op::Sync), 1),
                _ => {}
            }
            assert_eq!(rig.send().iter().sum::<usize>(), expected, "{event}");
        }
    }

    fn random_request(random: &mut fastrand::Rng, caller: Caller, may_wait: bool) -> Request {
        let set = |data: &'static [u8]| Op::Set { data: data.into(), version: Version::Any };
        let mut request = match random.u8(..if may_wait { 10 } else { 7 }) {
            0 => single(GET),
            1 => single(LIST),
            2 => single(Op::Get(LeaveWatch::Yes)),
            3 => bulk(GET),
            4 => short(LIST),
            5 => single(set(b"")),
            6 => single(set(&[0; 300_000])),
            7 => single(set(b"")).with(|new| new.order.is_idempotent = true),
            8 => single(set(b"")).reorderable(),
            _ => {
                let delete = Op::Delete { version: Version::Any };
                single(delete).with(|new| new.order.is_release = true).reorderable()
            }
        };
        request.order.caller = caller;
        request.path = ZkPath::root().child(&random.u8(..3).to_string());
        if request.op.is_write() && !request.order.is_reorderable {
            request.order.turn = Some(WriteOrder::default().next_turn(caller));
        }
        request
    }

    /// Runs random calls and replies, with the assertions of all parts. Without `exceptions`, the order must be FIFO.
    fn simulate(seed: u64, exceptions: bool) {
        let mut random = fastrand::Rng::with_seed(seed);
        let callers = [(); 3].map(|()| std::thread::spawn(Caller::current).join().unwrap());
        let mut rig = Rig::new(if random.bool() { NEAR } else { FAR });
        let mut wire: VecDeque<Vec<u64>> = VecDeque::new();
        let mut singles = Vec::new();
        for step in 0.. {
            if step < 60 {
                let caller = callers[random.usize(..3)];
                let request = random_request(&mut random, caller, exceptions);
                let is_flood = !request.op.is_write() && random.u8(..25) == 0;
                let bytes =
                    (request.bulk.scheduling == Scheduling::Scan).then(|| 1 << random.u8(..20));
                rig.push_sized(request, bytes, if is_flood { 2100 } else { random.usize(1..6) });
            } else if rig.calls.are_done() {
                break;
            }
            // This outlasts any pause after throttling.
            rig.now = rig.now.plus(Duration::from_secs(1));
            while rig.calls.next_turn(rig.now) == SendTurn::Now {
                let request = rig.reads.next(&rig.calls, rig.calls.first_single(rig.now), rig.now);
                if request.is_empty() {
                    break;
                }
                wire.push_back(request.iter().map(|(seq, _)| *seq).collect());
                for (index, (seq, mut load)) in request.into_iter().enumerate() {
                    load.requests = usize::from(index == 0);
                    let job = rig.calls.take_unsent(seq).unwrap();
                    singles
                        .extend((job.request.bulk.scheduling == Scheduling::Single).then_some(seq));
                    rig.calls.sent(seq, job, load, rig.now);
                }
            }
            assert!(!wire.is_empty(), "the queue is stuck");
            if exceptions && step < 100 && random.u8(..30) == 0 {
                wire.clear();
                for (seq, job) in rig.calls.disconnected() {
                    rig.calls.put_back(seq, job);
                }
            }
            let is_throttled = exceptions && step < 100 && random.u8(..30) == 0;
            for seq in wire.pop_front().unwrap_or_default() {
                let job = rig.calls.replied(seq).unwrap();
                let is_premature = rig.calls.is_behind_throttled(seq) && !job.request.op.is_write();
                if is_throttled || is_premature {
                    rig.calls.repeat_in_order(seq, job, rig.now);
                } else {
                    rig.calls.succeeded(seq, &job, &Reply::Done);
                }
            }
        }
        assert!(exceptions || singles.is_sorted());
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(24))]

        #[test]
        fn random_calls_keep_their_order_and_limits_and_all_complete(seed: u64, exceptions: bool) {
            simulate(seed, exceptions);
        }
    }
}
