//! Reads lists of nodes. [`BatchReader`] is the only reader that streams, and the only one that walks by levels.
//!
//! A *batch* is one `read_many`, and should have a whole level of a tree: the connection cuts it into requests, and
//! samples its sizes once. So a batch can take many round trips, and its timeout starts again with each reply.

use std::collections::{BTreeMap, VecDeque};

use crate::conn::{Conn, Pending};
use crate::model::{
    Error, ErrorKind, NodeSize, Op, Read, ReadReply, Reply, Request, Result, Scheduling, Stat,
    ZkPath,
};
use crate::runtime::join::join_all;

/// The most nodes in one batch.
pub(super) const MAX_BATCH_NODES: usize = 32_768;

/// About how many bytes of data and names one batch returns at most.
pub(super) const BATCH_ROOM: usize = 16 << 20;

/// So few reads overtake the scans of their session.
const MAX_SHORT_READS: usize = 32;

/// Nodes up to this size count as equally large.
const SMALLEST_CLASS_BYTES: usize = 64;

pub(super) type Replies = Vec<Result<ReadReply>>;

/// A read, and the size of its node if the caller has seen that.
pub(super) type SizedRead = (Read, Option<NodeSize>);

/// Passes a request to a connection.
pub(crate) type Sender<'a> = &'a (dyn Fn(Request) -> Pending<Reply> + Sync);

/// Like `read_many`, but even a few reads are bulk reads, and the timeout starts again with each reply.
pub fn read_batch(conn: &dyn Conn, reads: Vec<Read>) -> Pending<Replies> {
    let total = reads.len();
    send_batch(&|request| call_batch(conn, request, total), reads)
}

/// Sends one batch of `total` reads. If those are few, it does not queue behind scans.
///
/// The length of the batch cannot decide that, because the largest nodes come in the shortest batches.
pub(crate) fn call_batch(conn: &dyn Conn, request: Request, total: usize) -> Pending<Reply> {
    let scheduling = if total <= MAX_SHORT_READS { Scheduling::Short } else { Scheduling::Scan };
    conn.call(request.with(|new| new.bulk.scheduling = scheduling))
}

pub(super) fn send_batch(send: Sender<'_>, reads: Vec<Read>) -> Pending<Replies> {
    let Some(path) = reads.first().map(|read| read.path().clone()) else {
        return Pending::ready(Ok(Vec::new()));
    };
    send(Request::new(Op::ReadMany(reads), path.clone()).in_scan()).and_then(move |reply| {
        match reply {
            Reply::Many(replies) => Ok(replies),
            _ => Err(Error::unexpected_reply("read_many", &path)),
        }
    })
}

/// Returns the replies to all `reads`, in order. If a request fails as a whole, each of its reads gets that error.
pub(super) async fn read_all(conn: &dyn Conn, reads: Vec<SizedRead>) -> Replies {
    read_within(&|request| conn.call(request), reads, None).await.into_iter().flatten().collect()
}

/// Like [`read_all`], but leaves out later reads if their replies would exceed `room`. The first node is always read.
pub(super) async fn read_within(
    send: Sender<'_>,
    reads: Vec<SizedRead>,
    room: Option<usize>,
) -> Vec<Option<Result<ReadReply>>> {
    let mut replies = vec![None; reads.len()];
    // A request has one size for all its nodes, so they should be similar.
    let mut classes: BTreeMap<Option<NodeSize>, (Vec<usize>, Vec<Read>)> = BTreeMap::new();
    let mut known_bytes = 0_usize;
    let mut last_path = None;
    for (position, (read, size)) in reads.into_iter().enumerate() {
        if let Some(size) = size.filter(|_| room.is_some()) {
            let is_full = room.is_some_and(|room| known_bytes >= room / 4 * 3);
            if is_full && last_path.as_ref() != Some(read.path()) {
                break;
            }
            known_bytes += if matches!(read, Read::Exists(_)) { 0 } else { read.bytes_for(size) };
            last_path = Some(read.path().clone());
        }
        let round_up = |bytes: usize| bytes.max(SMALLEST_CLASS_BYTES).next_power_of_two();
        let class = size.map(|it| NodeSize { data: round_up(it.data), names: round_up(it.names) });
        let (positions, reads) = classes.entry(class).or_default();
        positions.push(position);
        reads.push(read);
    }
    let batches = classes.into_iter().map(|(node_size, (positions, reads))| {
        let room = room.filter(|_| node_size.is_none());
        let sent = send_batch(
            &|it| {
                send(it.with(|new| {
                    new.bulk.node_size = node_size;
                    new.bulk.room = room;
                }))
            },
            reads.clone(),
        );
        async move { (positions, reads, room, sent.await) }
    });
    for (positions, reads, room, found) in join_all(Vec::from_iter(batches)).await {
        let found = found
            .unwrap_or_else(|err| reads.iter().map(|it| Err(err.clone().at(it.path()))).collect());
        let first = reads.first().map(Read::path);
        for ((position, read), reply) in positions.into_iter().zip(&reads).zip(found) {
            let is_left_out = room.is_some()
                && Some(read.path()) != first
                && reply.as_ref().is_err_and(|err| err.kind() == ErrorKind::TooLarge);
            if let Some(place) = replies.get_mut(position).filter(|_| !is_left_out) {
                *place = Some(reply);
            }
        }
    }
    replies
}

/// Returns how many nodes with data like that in `replies` fit into `room`, with a margin.
pub(super) fn nodes_that_fit(replies: &[Option<Result<ReadReply>>], room: usize) -> usize {
    let nodes = || replies.iter().flatten().flatten().filter(|it| matches!(it, ReadReply::Node(_)));
    let mean = nodes().map(ReadReply::bytes).sum::<usize>() / nodes().count().max(1);
    (room / 4 * 3 / mean.max(1)).max(1)
}

/// Returns the replies to any number of reads, in order and in bounded memory.
///
/// To walk a tree by levels, [`push`](Self::push) the reads that each reply calls for. That takes the fewest round trips,
/// but memory for the paths of a whole level. `scan` goes depth first instead.
#[derive(Debug)]
pub struct BatchReader {
    queue: VecDeque<(SizedRead, Option<Result<ReadReply>>)>,
    /// How many reads at the front of `queue` the next batch covers.
    length: usize,
}

impl BatchReader {
    /// Returns a reader of `reads`. Nothing is sent yet.
    pub fn new(reads: impl IntoIterator<Item = Read>) -> Self {
        let queue = reads.into_iter().map(|read| ((read, None), None)).collect();
        BatchReader { queue, length: MAX_BATCH_NODES }
    }

    /// Adds `read` at the end. A recent `stat` of its node spares the connection a sample.
    pub fn push(&mut self, read: Read, stat: Option<&Stat>) {
        self.queue.push_back(((read, stat.map(NodeSize::of)), None));
    }

    /// Returns the next path with its reply; `None` after the last. Dropping the future loses no read.
    pub async fn next(&mut self, conn: &dyn Conn) -> Option<(ZkPath, Result<ReadReply>)> {
        self.next_via(&|request| conn.call(request)).await
    }

    /// Like [`next`](Self::next), for a caller that adjusts the requests.
    pub(crate) async fn next_via(
        &mut self,
        send: Sender<'_>,
    ) -> Option<(ZkPath, Result<ReadReply>)> {
        if self.queue.front()?.1.is_none() {
            self.read_front(send).await;
        }
        let ((read, _), reply) = self.queue.pop_front()?;
        let missing = || Err(Error::unexpected_reply(read.name(), read.path()));
        Some((read.path().clone(), reply.unwrap_or_else(missing)))
    }

    async fn read_front(&mut self, send: Sender<'_>) {
        let mut reads: Vec<SizedRead> = Vec::new();
        let mut held = 0;
        for (position, (sized, reply)) in self.queue.iter().enumerate() {
            let continues_node =
                reads.last().is_some_and(|(last, _)| last.path() == sized.0.path());
            if (position >= self.length || held > BATCH_ROOM / 2) && !continues_node {
                break;
            }
            match reply {
                Some(reply) => held += reply.as_ref().map_or(0, ReadReply::bytes),
                None => reads.push(sized.clone()),
            }
        }
        let replies = read_within(send, reads, Some(BATCH_ROOM)).await;
        self.length = nodes_that_fit(&replies, BATCH_ROOM).min(MAX_BATCH_NODES);
        let unread = self.queue.iter_mut().map(|(_, reply)| reply).filter(|reply| reply.is_none());
        for (reply, place) in replies.into_iter().zip(unread) {
            *place = reply;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;
    use crate::spy::{Spy, refuse};

    fn reads(count: usize) -> Vec<Read> {
        (0..count).map(|n| Read::Get(ZkPath::root().child(&n.to_string()))).collect()
    }

    fn size(data: usize) -> Option<NodeSize> {
        Some(NodeSize { data, names: 0 })
    }

    /// They would seem to fill the link, while their replies would never show that it is fast.
    #[tokio::test]
    async fn tiny_nodes_do_not_count_with_the_size_of_a_larger_one() {
        let spy = Spy::new(MemoryConn::new());
        read_all(&spy, reads(4).into_iter().zip([0, 3000, 20, 60].map(size)).collect()).await;
        assert_eq!(spy.take(), ["read_many(3) /0", "read_many(1) /1"]);
    }

    #[tokio::test]
    async fn known_sizes_fill_only_the_room() {
        let conn = MemoryConn::new();
        let sized = reads(9).into_iter().map(|read| (read, size(1000))).collect();
        let replies = read_within(&|request| conn.call(request), sized, Some(4000)).await;
        assert_eq!(replies.iter().take_while(|it| it.is_some()).count(), 3);
        assert_eq!(replies.iter().flatten().count(), 3);
    }

    #[tokio::test]
    async fn a_failed_batch_fails_each_of_its_paths() {
        for kind in [ErrorKind::NotSent, ErrorKind::TooLarge] {
            let spy = Spy::meddling(MemoryConn::new(), move |request, _| refuse(request, kind));
            let mut reader = BatchReader::new(reads(2));
            for path in ["/0", "/1"] {
                assert_eq!(reader.next(&spy).await.unwrap().1.unwrap_err().path(), path);
            }
            assert!(reader.next(&spy).await.is_none());
        }
    }
}
