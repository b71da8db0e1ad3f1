//! `Reads`: decides whether the next reads are sent alone, merged into one multi-read, or held back by `ReadLimits`.
//!
//! A server spends far more time on a request than on a node. So plain reads that are next to each other in the queue
//! become one request. No read waits for others to arrive: reads pile up only while the driver is busy, or while the
//! bound is reached.
//!
//! A multi-read lists children without a stat, so a merged `children` also reads the node. Both see the same moment.
//! The data is discarded, so listings are no longer merged once a listed node has had much data.

use std::sync::Arc;
use std::time::Duration;

use crate::conn::zk::read_limits::ReadLimits;
use crate::conn::zk::read_many::size_of_result;
use crate::model::{
    Children, ErrorKind, LeaveWatch, Op, Read, ReadReply, Reply, Request, Result, Stat,
};
use crate::tree::stats::is_large;

/// The most bytes of the reads in a merged request. `Silence` is slower to give up a larger request.
const MAX_MERGED_BYTES: usize = 4 * 1024;
/// A larger reply is a poor sample of the round-trip time.
const MAX_SAMPLE_BYTES: usize = 16 * 1024;

/// The rules for the reads of one `ZkConn`.
pub(crate) struct Reads {
    limits: Arc<ReadLimits>,
    /// Whether the options allow merging, and no server has rejected a merged request.
    is_merging_allowed: bool,
    /// Whether merging suits the current server.
    suits_server: bool,
    has_listed_large_node: bool,
    /// The fastest small reply so far. It outlasts a reconnect, so that an overloaded server does not look distant.
    round_trip: Duration,
}

/// What to do with the first unsent call.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextRequest {
    Alone,
    /// Send this many calls as one multi-read.
    Merged(usize),
    /// Wait for a reply.
    NotYet,
}

impl Reads {
    pub(crate) fn new(limits: Arc<ReadLimits>, is_merging_allowed: bool) -> Self {
        Reads {
            limits,
            is_merging_allowed,
            suits_server: false,
            has_listed_large_node: false,
            round_trip: Duration::MAX,
        }
    }

    pub(crate) fn limits(&self) -> &Arc<ReadLimits> {
        &self.limits
    }

    /// Starts with a new server. `suits_merging` is false if it lacks multi-reads, or if they bypass its cache.
    pub(crate) fn connected(&mut self, suits_merging: bool) {
        self.suits_server = suits_merging;
    }

    /// Disables merging permanently, because a server has rejected a merged request as a whole.
    pub(crate) fn stop_merging(&mut self) {
        self.is_merging_allowed = false;
    }

    /// Learns the round-trip time from a `reply` to a read. `took` returns the time since that was sent.
    pub(crate) fn replied(&mut self, reply: &Reply, took: impl FnOnce() -> Duration) {
        // The minimum can only fall, so a near server stays near, and its replies need no clock read.
        let is_known_near = self.round_trip != Duration::MAX && !self.limits.is_distant();
        if !is_known_near && size_of_reply(reply).is_some_and(|bytes| bytes <= MAX_SAMPLE_BYTES) {
            self.round_trip = self.round_trip.min(took());
            self.limits.set_round_trip(self.round_trip);
        }
    }

    /// Notes the stat of a node that a merged listing has read.
    pub(crate) fn listed(&mut self, stat: &Stat) {
        self.has_listed_large_node |= is_large(stat);
    }

    /// Decides about the start of `unsent`, while `in_flight` nodes are requested.
    pub(crate) fn next<'a>(
        &self,
        unsent: impl Iterator<Item = &'a Request>,
        in_flight: usize,
    ) -> NextRequest {
        let mut unsent = unsent.peekable();
        let Some(&first) = unsent.peek() else { return NextRequest::Alone };
        let is_bulk = matches!(first.op, Op::ReadMany(_));
        let is_merging = self.is_merging_allowed && self.suits_server;
        if !is_bulk && !is_merging {
            return NextRequest::Alone;
        }
        let (request, nodes) = match self.mergeable(unsent) {
            (calls @ 2.., nodes) => (NextRequest::Merged(calls), nodes),
            _ => (NextRequest::Alone, self.limits.nodes_of(first)),
        };
        // The whole request waits, even if some of its reads would fit. The reply to a smaller request would free room
        // only for another small one.
        if nodes == 0 || in_flight + nodes <= self.limits.nodes() {
            request
        } else if !is_bulk && self.limits.is_distant() {
            NextRequest::Alone
        } else {
            NextRequest::NotYet
        }
    }

    /// Returns how many calls at the start of `unsent` fit one multi-read, and their number of nodes.
    fn mergeable<'a>(&self, unsent: impl Iterator<Item = &'a Request>) -> (usize, usize) {
        let max_bytes = MAX_MERGED_BYTES.min(self.limits.request_bytes());
        let mut calls = 0;
        let mut nodes = 0;
        let mut bytes = 0;
        for request in unsent {
            let own_nodes = merged_nodes(&request.op);
            bytes += own_nodes * request.wire_size();
            if own_nodes == 0
                || (self.has_listed_large_node && matches!(request.op, Op::Children(_)))
                || nodes + own_nodes > self.limits.nodes_per_request()
                || bytes > max_bytes
            {
                break;
            }
            calls += 1;
            nodes += own_nodes;
        }
        (calls, nodes)
    }
}

/// How many reads of a multi-read replace `op`; 0 if it cannot be merged.
pub(crate) fn merged_nodes(op: &Op) -> usize {
    match op {
        Op::Get(LeaveWatch::No) => 1,
        Op::Children(LeaveWatch::No) => 2,
        _ => 0,
    }
}

/// Appends the reads that replace `request`.
pub(crate) fn merge(request: &Request, reads: &mut Vec<Read>) {
    reads.push(Read::Get(request.path.clone()));
    if matches!(request.op, Op::Children(_)) {
        reads.push(Read::Children(request.path.clone()));
    }
}

/// Takes the results of the reads that `merge` has appended for `request`, and returns its reply.
pub(crate) fn unmerge(
    request: &Request,
    results: &mut impl Iterator<Item = Result<ReadReply>>,
) -> Result<Reply> {
    let node = results.next();
    let names = matches!(request.op, Op::Children(_)).then(|| results.next());
    match (node, names) {
        (Some(Ok(ReadReply::Node(node))), None) => Ok(Reply::Node(node, None)),
        (Some(Ok(ReadReply::Node(node))), Some(Some(Ok(ReadReply::Children(names))))) => {
            Ok(Reply::Children(Children { names, stat: node.stat }, None))
        }
        (Some(Err(err)), _) | (_, Some(Some(Err(err)))) => Err(err),
        _ => Err(request.error(ErrorKind::Unexpected)),
    }
}

/// The bytes of data and names in the reply to a read; `None` for other replies.
fn size_of_reply(reply: &Reply) -> Option<usize> {
    match reply {
        Reply::Node(node, _) => Some(node.data.len()),
        Reply::Children(children, _) => Some(children.names.iter().map(String::len).sum()),
        Reply::Exists(..) => Some(0),
        Reply::Many(results) => Some(results.iter().flatten().map(size_of_result).sum()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::options::SessionOptions;
    use crate::model::ZkPath;

    const GET: Op = Op::Get(LeaveWatch::No);
    const LIST: Op = Op::Children(LeaveWatch::No);

    fn reads() -> Reads {
        let mut reads = Reads::new(ReadLimits::new(&SessionOptions::default()), true);
        reads.connected(true);
        reads
    }

    fn next(reads: &Reads, ops: &[Op], in_flight: usize) -> NextRequest {
        let unsent: Vec<_> =
            ops.iter().map(|op| Request::new(op.clone(), ZkPath::root())).collect();
        reads.next(unsent.iter(), in_flight)
    }

    #[test]
    fn only_adjacent_plain_reads_are_merged() {
        let reads = reads();
        assert_eq!(next(&reads, &[GET], 0), NextRequest::Alone);
        assert_eq!(next(&reads, &[GET, LIST, Op::Sync, GET], 0), NextRequest::Merged(2));
        assert_eq!(next(&reads, &[GET, Op::Get(LeaveWatch::Yes)], 0), NextRequest::Alone);
        assert_eq!(next(&reads, &[GET; 40], 0), NextRequest::Merged(16));
        assert_eq!(next(&reads, &[LIST; 40], 0), NextRequest::Merged(8));
    }

    #[test]
    fn listings_are_sent_alone_after_one_has_read_much_data() {
        let mut reads = reads();
        reads.listed(&Stat { data_length: 100_000, ..Stat::default() });
        assert_eq!(next(&reads, &[LIST; 2], 0), NextRequest::Alone);
        assert_eq!(next(&reads, &[GET; 2], 0), NextRequest::Merged(2));
    }

    #[test]
    fn single_reads_wait_for_the_bound_unless_the_server_is_distant() {
        let mut reads = reads();
        let bulk = [Op::ReadMany(vec![Read::Get(ZkPath::root()); 16])];
        assert_eq!(next(&reads, &[GET; 40], 17), NextRequest::NotYet);
        assert_eq!(next(&reads, &[Op::Sync], 100), NextRequest::Alone);
        reads.replied(&Reply::Exists(None, None), || Duration::from_millis(20));
        assert_eq!(next(&reads, &[GET; 40], 17), NextRequest::Alone);
        assert_eq!(next(&reads, &bulk, 17), NextRequest::NotYet);
        assert_eq!(next(&reads, &bulk, 16), NextRequest::Alone);
        reads.replied(&Reply::Exists(None, None), || Duration::from_millis(1));
        assert_eq!(next(&reads, &[GET; 40], 17), NextRequest::NotYet);
    }
}
