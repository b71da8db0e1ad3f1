//! Implements `read_many` for `ZkConn`: batches reads into multi-reads whose size adapts to the replies.

use std::collections::VecDeque;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};

use super::queue::CallQueue;
use crate::conn::{LARGE_NODE_BYTES, Pending};
use crate::model::{
    Error, ErrorKind, MAX_REQUEST, Op, Read, ReadReply, Reply, Request, Result, ZkPath,
};

/// The maximum number of nodes whose data one multi-read returns. A server builds the whole reply in memory, and
/// any node may have the largest size, however small the earlier ones were.
const MAX_NODES: usize = 32;
/// The maximum number of reads in any multi-read, including lists of children.
const MAX_BATCH: usize = 256;
/// The maximum number of multi-reads in flight.
const MAX_BATCHES_IN_FLIGHT: usize = 4;
/// The same within a directory whose nodes have been small so far.
const MAX_SMALL_BATCHES_IN_FLIGHT: usize = 32;
/// A multi-read is full when its paths exceed this size. It is far below `jute.maxbuffer`.
const MAX_BATCH_BYTES: usize = 256 * 1024;
/// The reply size that the batch size aims at.
const TARGET_REPLY_BYTES: usize = 512 * 1024;
/// The maximum number of single reads in flight.
const MAX_SINGLES_IN_FLIGHT: usize = 128;

/// Answers `reads` in order. `max_request` also bounds the data of one node, and so sizes the batches.
pub(super) fn read_many(
    queue: CallQueue,
    reads: Vec<Read>,
    template: &Request,
    max_request: usize,
) -> Pending<Reply> {
    let unanswered =
        reads.iter().map(|read| Err(Error::new(read.name(), read.path(), ErrorKind::Unexpected)));
    let mut replies: Vec<Result<ReadReply>> = unanswered.collect();
    let reads = reads.into_iter().enumerate().collect();
    // In the worst case, a reply is as large as with the default limit.
    let max_nodes = (MAX_NODES * MAX_REQUEST / max_request.max(1)).clamp(1, MAX_NODES);
    let mut batches = Batches {
        queue,
        template: template.subrequest(Op::Session, template.path.clone()),
        reads,
        size: max_nodes,
        max_nodes,
        small_directory: None,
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
                    batches.adapt_size(&reads, &found);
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
            while in_flight.len() < batches.max_in_flight()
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

fn put(replies: &mut [Result<ReadReply>], index: usize, reply: Result<ReadReply>) {
    if let Some(place) = replies.get_mut(index) {
        *place = reply;
    }
}

fn returns_data(read: &Read) -> bool {
    !matches!(read, Read::Children(_))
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
    /// The maximum number of reads in a batch that return data.
    max_nodes: usize,
    /// The parent of the first node in the last reply, if that reply had the data of small nodes.
    small_directory: Option<ZkPath>,
    /// Whether nodes have so much data that `exists` is sent alone.
    has_large_nodes: bool,
    /// Reads that must be sent alone.
    singles: Vec<(usize, Read)>,
}

type Batch = BoxFuture<'static, (Vec<(usize, Read)>, Result<Reply>)>;

impl Batches {
    fn max_in_flight(&self) -> usize {
        let directory = self.reads.front().and_then(|(_, read)| read.path().parent());
        if directory.is_some() && directory == self.small_directory {
            MAX_SMALL_BATCHES_IN_FLIGHT
        } else {
            MAX_BATCHES_IN_FLIGHT
        }
    }

    /// Queues the next multi-read.
    fn next(&mut self) -> Option<Batch> {
        let mut bytes = 0;
        let mut batch = Vec::new();
        let mut nodes = 0;
        while batch.len() < self.size
            && nodes < self.max_nodes
            && let Some((index, read)) = self.reads.pop_front()
        {
            if self.has_large_nodes && is_exists(&read) {
                self.singles.push((index, read));
                continue;
            }
            nodes += usize::from(returns_data(&read));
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
    fn adapt_size(&mut self, reads: &[(usize, Read)], found: &[Result<ReadReply>]) {
        let bytes: usize = found.iter().map(|reply| reply.as_ref().map_or(0, size)).sum();
        let each = bytes / found.len().max(1) + 1;
        self.has_large_nodes = each > LARGE_NODE_BYTES;
        let small = reads.first().filter(|(_, read)| returns_data(read) && !self.has_large_nodes);
        self.small_directory = small.and_then(|(_, read)| read.path().parent());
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
