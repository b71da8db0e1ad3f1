//! Implements `read_many` for `ZkConn`: batches reads into multi-reads whose size adapts to the replies.

use std::collections::VecDeque;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};

use super::queue::CallQueue;
use crate::conn::Pending;
use crate::model::{Error, ErrorKind, MAX_REQUEST, Op, Read, ReadReply, Reply, Request};

/// The maximum number of reads in the first multi-read, before the size of replies is known.
const MAX_FIRST_BATCH: usize = 32;
/// The maximum number of reads in any multi-read.
const MAX_BATCH: usize = 256;
/// The maximum number of multi-reads in flight.
const MAX_BATCHES_IN_FLIGHT: usize = 4;
/// A multi-read is full when its paths exceed this size. It is far below `jute.maxbuffer`.
const MAX_BATCH_BYTES: usize = 256 * 1024;
/// The reply size that the batch size aims at.
const TARGET_REPLY_BYTES: usize = 512 * 1024;
/// If nodes have more data than this, `exists` is sent alone, because a multi-read would return the
/// data.
const LARGE_NODE_BYTES: usize = 4 * 1024;
/// The maximum number of single reads in flight.
const MAX_SINGLES_IN_FLIGHT: usize = 128;

/// Answers `reads` in order. `max_request` also bounds the data of one node, and so sizes the first batch.
pub(super) fn read_many(
    queue: CallQueue,
    reads: Vec<Read>,
    template: &Request,
    max_request: usize,
) -> Pending<Reply> {
    let unanswered =
        reads.iter().map(|read| Err(Error::new(read.name(), read.path(), ErrorKind::Unexpected)));
    let mut replies: Vec<Result<ReadReply, Error>> = unanswered.collect();
    let reads = reads.into_iter().enumerate().collect();
    let mut batches = Batches {
        queue,
        template: template.subrequest(Op::Session, template.path.clone()),
        reads,
        // In the worst case, the first reply is as large as with the default limit.
        size: (MAX_FIRST_BATCH * MAX_REQUEST / max_request.max(1)).clamp(1, MAX_FIRST_BATCH),
        has_large_nodes: false,
        singles: Vec::new(),
    };
    // Requests must be queued before this function returns.
    let mut in_flight = FuturesUnordered::new();
    in_flight.extend(batches.next());
    Pending::new(async move {
        while let Some((reads, result)) = in_flight.next().await {
            match result {
                Ok(Reply::Many(found)) => {
                    batches.adapt_size(&found);
                    for ((index, read), reply) in reads.into_iter().zip(found) {
                        // In a multi-read, `exists` reads the data and so needs `READ`. Older servers allow
                        // a single `exists` without it.
                        match &reply {
                            Err(err) if is_exists(&read) && err.kind() == ErrorKind::NoAuth => {
                                batches.singles.push((index, read));
                            }
                            _ => put(&mut replies, index, reply),
                        }
                    }
                }
                // Servers before 3.6 have no multi-read.
                Err(err) if err.kind() == ErrorKind::Unsupported => batches.singles.extend(reads),
                Err(err) => {
                    for (index, read) in reads {
                        let err = err.clone().with_op(read.name()).at(read.path());
                        put(&mut replies, index, Err(err));
                    }
                }
                Ok(_) => {}
            }
            while in_flight.len() < MAX_BATCHES_IN_FLIGHT
                && let Some(batch) = batches.next()
            {
                in_flight.push(batch);
            }
        }
        let singles = std::mem::take(&mut batches.singles);
        let found = futures::stream::iter(singles)
            .map(|(index, read)| {
                let one = batches.template.subrequest(read.op(), read.path().clone());
                let one = batches.queue.push(one);
                async move { (index, one.await.and_then(|reply| read.reply(reply))) }
            })
            .buffer_unordered(MAX_SINGLES_IN_FLIGHT);
        futures::pin_mut!(found);
        while let Some((index, reply)) = found.next().await {
            put(&mut replies, index, reply);
        }
        Ok(Reply::Many(replies))
    })
}

fn put(replies: &mut [Result<ReadReply, Error>], index: usize, reply: Result<ReadReply, Error>) {
    if let Some(place) = replies.get_mut(index) {
        *place = reply;
    }
}

fn is_exists(read: &Read) -> bool {
    matches!(read, Read::Exists(_))
}

/// The unsent reads of one `read_many` call, and the current batch size.
struct Batches {
    queue: CallQueue,
    /// The template for requests: their deadline and session.
    template: Request,
    /// Reads that were not sent yet, with their indexes in the reply.
    reads: VecDeque<(usize, Read)>,
    size: usize,
    /// Whether nodes have so much data that `exists` is sent alone.
    has_large_nodes: bool,
    /// Reads that must be sent alone.
    singles: Vec<(usize, Read)>,
}

type Batch = BoxFuture<'static, (Vec<(usize, Read)>, Result<Reply, Error>)>;

impl Batches {
    /// Queues the next multi-read.
    fn next(&mut self) -> Option<Batch> {
        let mut bytes = 0;
        let mut batch = Vec::new();
        while batch.len() < self.size
            && let Some((index, read)) = self.reads.pop_front()
        {
            if self.has_large_nodes && is_exists(&read) {
                self.singles.push((index, read));
                continue;
            }
            bytes += read.path().as_str().len() + 32;
            batch.push((index, read));
            if bytes > MAX_BATCH_BYTES {
                break;
            }
        }
        let path = batch.first()?.1.path().clone();
        let reads = batch.iter().map(|(_, read)| read.clone()).collect();
        let result = self.queue.push(self.template.subrequest(Op::ReadMany(reads), path));
        Some(async move { (batch, result.await) }.boxed())
    }

    /// Adapts the size of the next multi-reads to the last reply.
    fn adapt_size(&mut self, found: &[Result<ReadReply, Error>]) {
        let bytes: usize = found.iter().map(|reply| reply.as_ref().map_or(0, size)).sum();
        let each = bytes / found.len().max(1) + 1;
        self.has_large_nodes = each > LARGE_NODE_BYTES;
        self.size = (TARGET_REPLY_BYTES / each).clamp(1, MAX_BATCH).min(self.size * 4);
    }
}

fn size(reply: &ReadReply) -> usize {
    match reply {
        ReadReply::Node(node) => node.data.len(),
        ReadReply::Children(names) => names.iter().map(|name| name.len() + 4).sum(),
        // The data was read and discarded.
        ReadReply::Exists(stat) => stat.map_or(0, |stat| stat.data_length.unsigned_abs() as usize),
    }
}
