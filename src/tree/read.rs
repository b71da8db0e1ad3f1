//! Reads many nodes: `BatchReader` pipelines a list of reads, and `LevelWalk` follows a tree with it.
//!
//! A batch is one `read_many`. The connection splits it into multi-reads, and bounds the replies in flight. So a
//! batch can take many round trips, and its timeout starts again with each reply.

use std::collections::BTreeMap;
use std::vec;

use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt as _};

use crate::conn::{Conn, Pending};
use crate::model::{
    Error, Moment, Op, Read, ReadReply, Reply, Request, Result, Scheduling, SizeEstimate, ZkPath,
};
use crate::runtime::join::join_all;

/// The number of nodes of unknown size that one multi-read returns.
pub const NODES_PER_REQUEST: usize = 16;

/// The number of nodes of unknown size that a connection with default options reads at once.
pub const NODES_PER_ROUND_TRIP: usize = 32;

/// How many bytes of data one step of a scan or a cut should read.
pub(super) const MAX_PENDING_BYTES: usize = 4 << 20;

/// Nodes up to this size share a batch. A connection requests 1,000 of them at once, however slow its link seems.
const SMALLEST_CLASS_BYTES: usize = 256;

/// Returns how many nodes of `size` bytes may be requested at once; at least one.
pub(super) fn nodes_that_fit(size: usize) -> usize {
    (MAX_PENDING_BYTES / size.max(1)).max(1)
}

/// How much a [`BatchReader`] requests at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The most reads in one batch.
    pub reads: usize,
    /// The most batches that are sent and not yet returned to the caller.
    pub batches: usize,
}

impl Window {
    /// For any number of reads. One batch gets its sizes while another gets its data, and the third is ready to follow.
    pub const BULK: Window = Window { reads: 1000, batches: 3 };

    /// For lists that a count bounds. A connection with default options has about 4,000 of them in flight.
    pub(crate) const COUNTED: Window = Window { reads: 1000, batches: 6 };

    /// For data of unknown size. The batches are short, so that a caller which has too much data can stop soon.
    pub(crate) const DATA: Window = Window { reads: 128, batches: 16 };
}

type Replies = Vec<Result<ReadReply>>;

/// Changes each request of a reader.
type Adjust<'a> = &'a (dyn Fn(Request) -> Request + Sync);

/// The path of a read, and its reply.
type PathReply = (ZkPath, Result<ReadReply>);

/// Like `read_many`, but even a few reads are bulk reads, and the timeout starts again with each reply.
pub fn read_batch(conn: &dyn Conn, reads: Vec<Read>) -> Pending<Replies> {
    send_batch(conn, reads, |request| Request { scheduling: Scheduling::Short, ..request })
}

/// Like [`read_batch`], as a part of a scan. If the whole batch fails, each read gets that error.
pub(super) async fn read_each(
    conn: &dyn Conn,
    reads: Vec<Read>,
    adjust: impl FnOnce(Request) -> Request,
) -> Replies {
    let replies = send_batch(conn, reads.clone(), |it| adjust(it.in_scan())).await;
    replies
        .unwrap_or_else(|err| reads.iter().map(|read| Err(err.clone().at(read.path()))).collect())
}

/// Returns the replies to `reads`, each of which comes with the current size of its node's data, if that is known.
///
/// The connection need not ask for those sizes again.
pub async fn read_sized(conn: &dyn Conn, reads: Vec<(Read, Option<usize>)>) -> Replies {
    read_sized_at(conn, reads, Moment::now(), &|request| request).await
}

/// Like [`read_sized`], for sizes that were read at `at`.
pub(super) async fn read_sized_at(
    conn: &dyn Conn,
    reads: Vec<(Read, Option<usize>)>,
    at: Moment,
    adjust: Adjust<'_>,
) -> Replies {
    // A batch has one size for all its nodes, so they should be similar.
    let mut classes: BTreeMap<Option<usize>, Vec<_>> = BTreeMap::new();
    for (index, (read, size)) in reads.into_iter().enumerate() {
        let class = size.map(|size| size.max(SMALLEST_CLASS_BYTES).next_power_of_two());
        classes.entry(class).or_default().push((index, read, size));
    }
    let mut order = Vec::new();
    let mut batches = Vec::new();
    for class in classes.into_values() {
        order.extend(class.iter().map(|(index, ..)| *index));
        let largest = class.iter().filter_map(|(.., size)| *size).max();
        let batch = class.into_iter().map(|(_, read, _)| read).collect();
        let node_size = largest.map(|bytes| SizeEstimate { bytes, at });
        batches.push(read_each(conn, batch, move |it| adjust(Request { node_size, ..it })));
    }
    let batches = join_all(batches).await;
    let mut replies: Vec<_> = order.into_iter().zip(batches.into_iter().flatten()).collect();
    replies.sort_by_key(|(index, _)| *index);
    replies.into_iter().map(|(_, reply)| reply).collect()
}

pub(crate) fn send_batch(
    conn: &dyn Conn,
    reads: Vec<Read>,
    adjust: impl FnOnce(Request) -> Request,
) -> Pending<Replies> {
    let Some(path) = reads.first().map(|read| read.path().clone()) else {
        return Pending::ready(Ok(Vec::new()));
    };
    let request = Request::new(Op::ReadMany(reads), path.clone());
    let request = adjust(Request { has_timeout_per_reply: true, ..request });
    conn.call(request).and_then(move |reply| match reply {
        Reply::Many(replies) => Ok(replies),
        _ => Err(Error::unexpected_reply("read_many", &path)),
    })
}

/// The result of one `read_many`.
#[derive(Debug)]
pub struct ReadBatch {
    /// The paths of its reads.
    pub paths: Vec<ZkPath>,
    /// Their replies, or the error of the whole batch.
    pub replies: Result<Replies>,
}

impl ReadBatch {
    /// Returns each path with its reply. If the whole batch has failed, each path gets that error.
    pub fn into_replies(self) -> impl Iterator<Item = PathReply> {
        let for_each_path =
            |err: Error| self.paths.iter().map(|path| Err(err.clone().at(path))).collect();
        let replies = self.replies.unwrap_or_else(for_each_path);
        self.paths.into_iter().zip(replies)
    }
}

/// Sends reads in pipelined batches, and returns their replies in order. Dropping it cancels the rest.
pub struct BatchReader<'a> {
    conn: &'a dyn Conn,
    window: Window,
    adjust: Adjust<'a>,
    unsent: vec::IntoIter<Read>,
    /// All are polled together, because a connection sends the later parts of a batch only while it is polled.
    pending: FuturesOrdered<BoxFuture<'static, ReadBatch>>,
}

impl<'a> BatchReader<'a> {
    /// Returns a reader of `reads`. Nothing is sent yet.
    pub fn new(conn: &'a dyn Conn, reads: Vec<Read>, window: Window) -> Self {
        BatchReader {
            conn,
            window,
            adjust: &|request| request,
            unsent: reads.into_iter(),
            pending: FuturesOrdered::new(),
        }
    }

    pub(super) fn adjusted(self, adjust: Adjust<'a>) -> Self {
        BatchReader { adjust, ..self }
    }

    /// Fills the window, and waits for the oldest batch. Dropping the future loses no batch.
    pub async fn next(&mut self) -> Option<ReadBatch> {
        self.send();
        self.pending.next().await
    }

    /// Fills the window.
    pub(super) fn send(&mut self) {
        while self.pending.len() < self.window.batches.max(1) && self.unsent.len() > 0 {
            let reads: Vec<Read> = self.unsent.by_ref().take(self.window.reads.max(1)).collect();
            let paths = reads.iter().map(|read| read.path().clone()).collect();
            let replies = send_batch(self.conn, reads, |it| (self.adjust)(it.in_scan()));
            self.pending
                .push_back(Box::pin(async move { ReadBatch { paths, replies: replies.await } }));
        }
    }
}

/// Reads a tree one level after the other. The caller adds the reads that each reply calls for.
///
/// It needs the fewest round trips, but memory for the paths of a whole level. `scan` goes depth first instead.
pub(crate) struct LevelWalk<'a> {
    level: BatchReader<'a>,
    /// The rest of the last batch.
    ready: vec::IntoIter<PathReply>,
    next_level: Vec<Read>,
}

impl<'a> LevelWalk<'a> {
    pub(crate) fn new(conn: &'a dyn Conn, first_level: impl IntoIterator<Item = Read>) -> Self {
        LevelWalk {
            level: BatchReader::new(conn, first_level.into_iter().collect(), Window::BULK),
            ready: Vec::new().into_iter(),
            next_level: Vec::new(),
        }
    }

    pub(crate) fn with_window(mut self, window: Window) -> Self {
        self.level.window = window;
        self
    }

    /// Adds `reads` to the next level.
    pub(crate) fn add(&mut self, reads: impl IntoIterator<Item = Read>) {
        self.next_level.extend(reads);
    }

    /// Returns the next reply; `None` if no read is left. An outer error means that a whole batch has failed.
    pub(crate) async fn next(&mut self) -> Result<Option<PathReply>> {
        loop {
            if let Some(reply) = self.ready.next() {
                return Ok(Some(reply));
            }
            match self.level.next().await {
                Some(ReadBatch { replies: Err(err), .. }) => return Err(err),
                Some(batch) => self.ready = batch.into_replies().collect::<Vec<_>>().into_iter(),
                None if self.next_level.is_empty() => return Ok(None),
                None => self.level.unsent = std::mem::take(&mut self.next_level).into_iter(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::ErrorKind;
    use crate::spy::{Spy, refuse};

    fn reads(count: usize) -> Vec<Read> {
        (0..count).map(|n| Read::Exists(ZkPath::root().child(&n.to_string()))).collect()
    }

    #[tokio::test]
    async fn a_reader_is_at_most_one_window_ahead_of_its_caller() {
        let spy = Spy::new(MemoryConn::new());
        let mut reader = BatchReader::new(&spy, reads(9), Window { reads: 2, batches: 2 });
        assert_eq!(reader.next().await.unwrap().paths, ["/0", "/1"]);
        assert_eq!(spy.take(), ["read_many(2) /0", "read_many(2) /2"]);
        assert_eq!(reader.next().await.unwrap().paths, ["/2", "/3"]);
        assert_eq!(spy.take(), ["read_many(2) /4"]);
    }

    /// They would seem to fill the link, while their replies would never show that it is fast.
    #[tokio::test]
    async fn tiny_nodes_do_not_count_with_the_size_of_a_larger_one() {
        let spy = Spy::new(MemoryConn::new());
        let sized = reads(4).into_iter().zip([0, 3000, 20, 200].map(Some)).collect();
        read_sized(&spy, sized).await;
        assert_eq!(spy.take(), ["read_many(3) /0", "read_many(1) /1"]);
    }

    #[tokio::test]
    async fn a_failed_batch_fails_each_of_its_paths_and_ends_a_walk() {
        let spy =
            Spy::meddling(MemoryConn::new(), |request, _| refuse(request, ErrorKind::NotSent));
        let batch = BatchReader::new(&spy, reads(2), Window::BULK).next().await.unwrap();
        let errors: Vec<_> = batch.into_replies().map(|(_, reply)| reply.unwrap_err()).collect();
        assert_eq!(errors.iter().map(Error::path).collect::<Vec<_>>(), ["/0", "/1"]);
        assert!(LevelWalk::new(&spy, reads(2)).next().await.is_err());
    }
}
