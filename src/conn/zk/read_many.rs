//! Implements `read_many` for `ZkConn`: batches reads into multi-reads whose size adapts to the replies.

use std::collections::VecDeque;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};

use super::queue::Queue;
use crate::conn::Pending;
use crate::error::{Error, ErrorKind};
use crate::request::{MAX_REQUEST, Op, Read, ReadReply, Reply, Request};

/// Reads in the first multi-read, and in any, at most.
const FIRST: usize = 32;
const MOST: usize = 256;
/// Multi-reads sent and not answered yet, at most.
const AT_ONCE: usize = 4;
/// Bytes of paths in one multi-read, at most. Far below the limit of servers.
const MOST_BYTES: usize = 256 * 1024;
/// Desired bytes in one reply.
const ANSWER: usize = 512 * 1024;
/// If nodes have more data than this, `exists` is sent alone, because a multi-read would return the
/// data.
const LARGE: usize = 4 * 1024;
/// Single reads sent and not answered yet, at most.
const SINGLES: usize = 128;

/// Answers `reads` in order. `largest` is about the most data that one node can have.
pub(super) fn read_many(
    queue: Queue,
    reads: Vec<Read>,
    asked: &Request,
    largest: usize,
) -> Pending<Reply> {
    let unanswered =
        reads.iter().map(|read| Err(Error::new(read.name(), read.path(), ErrorKind::Unexpected)));
    let mut replies: Vec<Result<ReadReply, Error>> = unanswered.collect();
    let reads = reads.into_iter().enumerate().collect();
    let mut batches = Batches {
        queue,
        asked: asked.subrequest(Op::Session, asked.path.clone()),
        reads,
        // In the worst case, the first reply is as large as with the default limit.
        size: (FIRST * MAX_REQUEST / largest.max(1)).clamp(1, FIRST),
        large: false,
        singles: Vec::new(),
    };
    // Requests must be queued before this function returns.
    let mut under_way = FuturesUnordered::new();
    under_way.extend(batches.next());
    Pending::new(async move {
        while let Some((reads, answer)) = under_way.next().await {
            match answer {
                Ok(Reply::Many(found)) => {
                    batches.learn(&found);
                    for ((index, read), reply) in reads.into_iter().zip(found) {
                        // In a multi-read, `exists` needs `READ`, which a single one does not.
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
            while under_way.len() < AT_ONCE
                && let Some(batch) = batches.next()
            {
                under_way.push(batch);
            }
        }
        let singles = std::mem::take(&mut batches.singles);
        let found = futures::stream::iter(singles)
            .map(|(index, read)| {
                let one = batches.asked.subrequest(read.op(), read.path().clone());
                let one = batches.queue.push(one);
                async move { (index, one.await.and_then(|reply| read.reply(reply))) }
            })
            .buffer_unordered(SINGLES);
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
    queue: Queue,
    /// The template for requests: their deadline and session.
    asked: Request,
    /// Reads that were not sent yet, with their indexes in the reply.
    reads: VecDeque<(usize, Read)>,
    size: usize,
    /// Whether nodes have so much data that `exists` is sent alone.
    large: bool,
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
            if self.large && is_exists(&read) {
                self.singles.push((index, read));
                continue;
            }
            bytes += read.path().as_str().len() + 32;
            batch.push((index, read));
            if bytes > MOST_BYTES {
                break;
            }
        }
        let path = batch.first()?.1.path().clone();
        let reads = batch.iter().map(|(_, read)| read.clone()).collect();
        let answer = self.queue.push(self.asked.subrequest(Op::ReadMany(reads), path));
        Some(async move { (batch, answer.await) }.boxed())
    }

    /// Adapts the size of the next multi-reads to the last reply.
    fn learn(&mut self, found: &[Result<ReadReply, Error>]) {
        let bytes: usize = found.iter().map(|reply| reply.as_ref().map_or(0, size)).sum();
        let each = bytes / found.len().max(1) + 1;
        self.large = each > LARGE;
        self.size = (ANSWER / each).clamp(1, MOST).min(self.size * 4);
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
