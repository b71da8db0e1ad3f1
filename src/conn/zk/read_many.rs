//! Implements `read_many` for `ZkConn`: queues the requests that a [`Batcher`] cuts, and collects their results.
//!
//! A call that fits the budget of [`ReadLimits`] even with nodes of the largest size is queued at once. A longer call is
//! a *scan*: it keeps only one window of replies requested, and continues as they arrive and its caller polls it.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use zkcells_wire::rules::MultiReadLimits;

use super::batcher::{Batch, Batcher, REQUESTS_PER_WINDOW, is_exists};
use super::queue::CallQueue;
use super::read_limits::{Pace, ReadLimits};
use crate::conn::Pending;
use crate::model::{
    Batching, Error, ErrorKind, LeaveWatch, NodeSize, Op, Read, ReadReply, Reply, Request, Result,
    Scheduling,
};

/// The most requests of one call without a result: those of one round trip, and as many that are ready to follow.
const MAX_REQUESTS: usize = 2000;
/// The caller's room for each request at a read port, where only replies show sizes.
const ROOM_PER_UNSIZED_REQUEST: usize = 64 * 1024;
/// The caller is woken once for this many reads, because waking another thread costs more than a reply.
const READS_PER_WAKEUP: usize = 128;
/// The most nodes whose data or children are read regardless of the network's speed. More could fill a slow link.
const MAX_UNPACED_NODES: usize = 2;

/// Executes `reads`. `request` has their deadline and session.
pub(super) fn read_many(
    queue: CallQueue,
    limits: Arc<ReadLimits>,
    reads: Vec<Read>,
    mut request: Request,
) -> Pending<Reply> {
    let nodes = reads.chunk_by(|one, other| one.path() == other.path());
    let may_fill_link =
        nodes.filter(|it| !it.iter().all(is_exists)).nth(MAX_UNPACED_NODES).is_some();
    request.bulk.scheduling = match request.bulk.scheduling {
        other if request.bulk.batching == Batching::AtOnce => other,
        _ if reads.len() > limits.nodes() => Scheduling::Scan,
        Scheduling::Scan if !may_fill_link && request.bulk.node_size.is_none() => Scheduling::Short,
        other => other,
    };
    let timeout = request.deadline().remaining();
    if request.bulk.scheduling != Scheduling::Scan || limits.pace().is_some() {
        // Requests must be queued before this function returns.
        return Pending::new(ReadMany::start(queue, limits, reads, request).finish(timeout));
    }
    // How a scan begins depends on its server.
    let connected = queue.push(request.subrequest(Op::Session, request.path.clone()));
    Pending::new(async move {
        match connected.await {
            Ok(_) => {
                if request.bulk.has_timeout_per_reply {
                    request = request.with_timeout(timeout);
                }
                ReadMany::start(queue, limits, reads, request).finish(timeout).await
            }
            Err(err) => {
                Ok(Reply::Many(reads.iter().map(|read| Err(error_of(read, &err))).collect()))
            }
        }
    })
}

/// One call of `read_many`.
struct ReadMany {
    queue: CallQueue,
    limits: Arc<ReadLimits>,
    /// What all its requests have in common.
    template: Request,
    batcher: Batcher,
    /// For each read of the caller, its position in `batcher`.
    positions: Vec<usize>,
    /// The most reads in one request, apart from the limit of the connection.
    max_length: usize,
    max_requests: usize,
    /// Whether the server has refused a multi-read.
    is_refused: bool,
    sent: VecDeque<(Batch, Pending<Reply>)>,
    results: Vec<Result<ReadReply>>,
}

impl ReadMany {
    fn start(
        queue: CallQueue,
        limits: Arc<ReadLimits>,
        reads: Vec<Read>,
        template: Request,
    ) -> Self {
        let is_scan = template.bulk.scheduling == Scheduling::Scan;
        let (positions, reads) =
            if is_scan { without_repeats(reads) } else { ((0..reads.len()).collect(), reads) };
        let gets = reads.iter().filter(|read| matches!(read, Read::Get(_))).count();
        let max_length = match template.bulk.batching {
            Batching::AtOnce => MultiReadLimits::DEFAULT.reads,
            _ if is_scan => usize::MAX,
            // A reply arrives whole, so large nodes on a slow link would all miss a fixed deadline together.
            // The driver merges them while nodes are small.
            _ if gets > MAX_UNPACED_NODES && !template.bulk.has_timeout_per_reply => 1,
            _ => limits.nodes_per_request(),
        };
        let results = vec![Err(template.error(ErrorKind::TooLarge)); reads.len()];
        let mut batcher = Batcher::new(reads, &limits);
        let mut max_requests = MAX_REQUESTS;
        if let Some(pace) = limits.pace().filter(|_| is_scan) {
            batcher.limit(template.bulk.room);
            match template.bulk.node_size {
                Some(size) => batcher.assume(size),
                None if pace.is_read_port => batcher.assume(NodeSize::default()),
                None => batcher.sample(pace.sample, fastrand::shuffle),
            }
            if let Some(room) = template.bulk.room.filter(|_| pace.is_read_port && gets > 0) {
                max_requests = room.div_ceil(ROOM_PER_UNSIZED_REQUEST);
            }
        }
        let sent = VecDeque::new();
        let mut call = ReadMany {
            queue,
            limits,
            template,
            batcher,
            positions,
            max_length,
            max_requests,
            is_refused: false,
            sent,
            results,
        };
        call.fill();
        call
    }

    /// Awaits all replies, and returns them in the order of the caller's reads.
    async fn finish(mut self, timeout: Duration) -> Result<Reply> {
        while let Some((count, last)) = self.next_group() {
            let reply = (&mut *last).await;
            let is_alive = !reply.as_ref().is_err_and(Error::is_unavailable);
            // The reply is put back, so that the loop accepts all in their order.
            *last = Pending::ready(reply);
            if self.template.bulk.has_timeout_per_reply && is_alive {
                self.template = self.template.with_timeout(timeout);
            }
            for _ in 0..count {
                let Some((batch, reply)) = self.sent.pop_front() else { break };
                self.accept(batch, reply.await);
            }
            self.fill();
        }
        if self.positions.len() == self.results.len() {
            return Ok(Reply::Many(self.results));
        }
        let results = self.positions.iter().filter_map(|at| self.results.get(*at).cloned());
        Ok(Reply::Many(results.collect()))
    }

    /// Returns the pace of a scan. Other calls are queued at once, and the driver counts their nodes with the largest size.
    fn pace(&self) -> Pace {
        match self.limits.pace().filter(|_| self.template.bulk.scheduling == Scheduling::Scan) {
            Some(pace) => Pace { max_length: pace.max_length.min(self.max_length), ..pace },
            None => Pace {
                window: usize::MAX,
                sample: 0,
                max_length: self.max_length,
                is_read_port: false,
            },
        }
    }

    /// Queues requests until the window is full.
    fn fill(&mut self) {
        let pace = self.pace();
        let keeps_lists = !self.is_refused && self.limits.pace().is_none_or(|it| it.max_length > 1);
        // A crowded queue must keep room for other calls.
        let max_requests =
            if self.queue.is_crowded() { self.limits.nodes() } else { self.max_requests };
        while self.sent.len() < max_requests
            && let Some(batch) = self.batcher.next(pace)
        {
            let read = |position: &usize| self.batcher.reads.get(*position);
            let (op, first, bytes) = match &batch {
                Batch::Sample(node) => (Op::Exists(LeaveWatch::No), read(&node.start), 0),
                Batch::Reads(positions, bytes) => {
                    let op = match Vec::from_iter(positions.iter().filter_map(read))[..] {
                        // A lone list stays a batch, because a plain `children` can be merged only with the data of its node.
                        [read @ Read::Children(_)] if keeps_lists => {
                            Op::ReadMany(vec![read.clone()])
                        }
                        [read] => read.op(),
                        ref reads => Op::ReadMany(reads.iter().copied().cloned().collect()),
                    };
                    (op, positions.first().and_then(read), *bytes)
                }
            };
            let path = first.map_or(&self.template.path, Read::path).clone();
            let bytes = (self.template.bulk.scheduling == Scheduling::Scan).then_some(bytes);
            let reply = self.queue.push_sized(self.template.subrequest(op, path), bytes);
            self.sent.push_back((batch, reply));
        }
    }

    /// Returns how many requests are accepted together next, and the reply to the last of them.
    fn next_group(&mut self) -> Option<(usize, &mut Pending<Reply>)> {
        let max_bytes = self.pace().window / REQUESTS_PER_WINDOW;
        let mut reads = 0;
        let mut bytes = 0;
        let full = self.sent.iter().position(|(batch, _)| {
            match batch {
                Batch::Sample(_) => reads += 1,
                Batch::Reads(positions, expected) => {
                    reads += positions.len();
                    bytes += expected;
                }
            }
            reads >= READS_PER_WAKEUP || bytes >= max_bytes
        });
        let last = full.or(self.sent.len().checked_sub(1))?;
        self.sent.get_mut(last).map(|(_, reply)| (last + 1, reply))
    }

    /// Stores the results in the `reply` to `batch`. Reads that need another attempt become unsent again.
    fn accept(&mut self, batch: Batch, reply: Result<Reply>) {
        let positions = match batch {
            Batch::Sample(node) => {
                let size = match &reply {
                    Ok(Reply::Exists(stat, _)) => {
                        Some(stat.as_ref().map(NodeSize::of).unwrap_or_default())
                    }
                    // Such a node returns no data either.
                    Err(err) if err.kind() == ErrorKind::NoAuth => Some(NodeSize::default()),
                    _ => None,
                };
                self.batcher.sampled(node.clone(), size);
                if self.batcher.wants_only_stats() {
                    self.store(node.start, |read| {
                        read.reply(reply.map_err(|err| error_of(read, &err))?)
                    });
                }
                return;
            }
            Batch::Reads(positions, bytes) => {
                self.batcher.replied(bytes);
                positions
            }
        };
        match reply {
            Ok(Reply::Many(found)) => {
                for (position, result) in positions.into_iter().zip(found) {
                    // In a multi-read, `exists` needs `READ`. Older servers allow a single `exists` without it.
                    if result.as_ref().is_err_and(|err| err.kind() == ErrorKind::NoAuth)
                        && self.batcher.reads.get(position).is_some_and(is_exists)
                    {
                        self.batcher.repeat_alone([position]);
                    } else {
                        self.store(position, |_| result);
                    }
                }
            }
            Ok(reply) => {
                self.store(positions.first().copied().unwrap_or(0), |read| read.reply(reply))
            }
            // Servers before 3.6 have no multi-read, and Keeper gets none.
            Err(err) if !self.is_refused && err.kind() == ErrorKind::Unsupported => {
                self.restart_singly(positions)
            }
            Err(err) => {
                positions
                    .into_iter()
                    .for_each(|at| self.store(at, |read| Err(error_of(read, &err))));
            }
        }
    }

    /// Makes the reads at `positions` and all behind them unsent again. Recipes rely on the order of their reads.
    fn restart_singly(&mut self, mut positions: Vec<usize>) {
        for (batch, _) in self.sent.drain(..) {
            if let Batch::Reads(later, bytes) = batch {
                self.batcher.replied(bytes);
                positions.extend(later);
            }
        }
        self.batcher.put_back(positions);
        self.max_length = 1;
        self.is_refused = true;
    }

    fn store(&mut self, position: usize, result_of: impl FnOnce(&Read) -> Result<ReadReply>) {
        let read = self.batcher.reads.get(position);
        let Some((read, place)) = read.zip(self.results.get_mut(position)) else { return };
        *place = result_of(read);
        self.batcher.note(position, place.as_ref().map_or(0, ReadReply::transferred_bytes));
    }
}

fn error_of(read: &Read, err: &Error) -> Error {
    err.clone().with_op(read.name()).at(read.path())
}

/// Returns the new position of each of `reads`, and those that remain without their repetitions.
///
/// One write would enlarge the replies to all repetitions, and each would have its own copy in a multi-read.
pub(super) fn without_repeats(reads: Vec<Read>) -> (Vec<usize>, Vec<Read>) {
    let mut firsts = HashMap::with_capacity(reads.len());
    let mut positions = Vec::with_capacity(reads.len());
    for read in &reads {
        let next = firsts.len();
        positions.push(*firsts.entry(read).or_insert(next));
    }
    let mut distinct = Vec::with_capacity(firsts.len());
    for (read, position) in reads.into_iter().zip(&positions) {
        if *position == distinct.len() {
            distinct.push(read);
        }
    }
    (positions, distinct)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::conn::engine::meters::Meters;
    use crate::conn::options::SessionOptions;
    use crate::conn::zk::queue::Command;
    use crate::model::ZkPath;

    #[test]
    fn the_reads_of_a_rejected_batch_stay_ahead_of_later_reads() {
        let (queue, mut commands) = CallQueue::new(Arc::new(Meters::new("nyc")));
        let limits = ReadLimits::new(&SessionOptions::default());
        let paths: Vec<_> = (0..32).map(|n| ZkPath::new(format!("/{n}")).unwrap()).collect();
        let reads = paths.iter().cloned().map(Read::Children).collect();
        let request = Request::new(Op::ReadMany(Vec::new()), ZkPath::root());
        let mut call = read_many(queue, limits, reads, request);
        for reply in [Err(ErrorKind::Unsupported.into()), Ok(Reply::Many(Vec::new()))] {
            let Ok(Command::Call(mut batch)) = commands.try_recv() else { panic!("no call") };
            batch.respond(reply);
        }
        assert!((&mut call).now_or_never().is_none());
        let mut queued = Vec::new();
        while let Ok(Command::Call(job)) = commands.try_recv() {
            queued.extend(job.request.paths().into_iter().cloned());
        }
        assert_eq!(queued, paths);
    }
}
