//! `ReadLimits`: how much the bulk reads of one session may request at once.
//!
//! A server builds each reply in memory, and keeps it until the client has read it. The driver's `Reads` enforces the
//! limits, and shares the [`Pace`] of its connection here, by which `read_many` cuts its requests.
//!
//! *Bulk reads* are the reads of scans and views, for example. All other calls are *single* calls.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::conn::options::SessionOptions;
use crate::model::{ErrorKind, Op, Read, Request, Result, Stat, largest_request};

/// The default bound.
const DEFAULT_BYTES: usize = 32 << 20;
/// The default bound is raised until it allows this many nodes. Servers for large nodes have large heaps.
const MIN_DEFAULT_NODES: usize = 8;
/// The most nodes of unknown size in one multi-read. A server needs several times the size of a reply to build it.
const MAX_NODES_PER_REQUEST: usize = 16;
/// More nodes than this do not fit the requests that a session may have in flight.
const MAX_NODES: usize = 256 * MAX_NODES_PER_REQUEST;
/// The most bytes of a multi-read that has several nodes. It is far below any usual `jute.maxbuffer`.
const MAX_REQUEST_BYTES: usize = 64 * 1024;

/// What some requests count as while they are in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) requests: usize,
    /// The nodes and lists in their replies.
    pub(crate) nodes: usize,
    /// The bytes that are limited: the requests of single calls, or the replies to bulk reads.
    pub(crate) bytes: usize,
}

impl Load {
    pub(crate) fn add(&mut self, other: Load) {
        self.requests += other.requests;
        self.nodes += other.nodes;
        self.bytes += other.bytes;
    }

    pub(crate) fn subtract(&mut self, other: Load) {
        self.requests -= other.requests;
        self.nodes -= other.nodes;
        self.bytes -= other.bytes;
    }
}

/// How many nodes or lists of children the reply to `request` contains.
pub(super) fn nodes_in(request: &Request) -> usize {
    match &request.op {
        Op::Get(_) | Op::Children(_) => 1,
        Op::ReadMany(reads) => reads.len(),
        _ => 0,
    }
}

/// What the current network connection can take. An outdated pace only makes requests shorter or longer than ideal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pace {
    /// The bytes of replies that scans may expect at a time.
    pub(super) window: usize,
    /// How many stats cost no more time than a round trip.
    pub(super) sample: usize,
    /// The most reads in one request.
    pub(super) max_length: usize,
    /// Whether the server is the read port of a gateway. It bounds its replies itself, and fetches each node whose stat
    /// is requested.
    pub(super) is_read_port: bool,
}

/// How much one session may request at once. A list of children counts as a node.
#[derive(Debug)]
pub(crate) struct ReadLimits {
    nodes: usize,
    node_bytes: usize,
    merges_reads: bool,
    request_bytes: usize,
    /// `None` before the first connection.
    pace: Mutex<Option<Pace>>,
}

impl ReadLimits {
    pub(super) fn new(options: &SessionOptions) -> Arc<Self> {
        let node_bytes = largest_request(options.max_request).max(1);
        let nodes = match options.max_read_bytes {
            Some(bytes) => (bytes / node_bytes).clamp(1, MAX_NODES),
            None => (DEFAULT_BYTES / node_bytes).max(MIN_DEFAULT_NODES),
        };
        let request_bytes = (node_bytes / 2).min(MAX_REQUEST_BYTES);
        Arc::new(ReadLimits {
            nodes,
            merges_reads: options.merges_reads,
            request_bytes,
            node_bytes,
            pace: Mutex::new(None),
        })
    }

    /// The size that a node may have.
    pub(super) fn node_bytes(&self) -> usize {
        self.node_bytes
    }

    /// The most nodes of unknown size in all requests in flight.
    pub(super) fn nodes(&self) -> usize {
        self.nodes
    }

    /// The most such nodes in one request. Two requests fit the bound, so that the server has work while a reply travels.
    pub(super) fn nodes_per_request(&self) -> usize {
        if self.merges_reads { (self.nodes / 2).clamp(1, MAX_NODES_PER_REQUEST) } else { 1 }
    }

    /// How many nodes of unknown size `request` counts as.
    pub(super) fn nodes_of(&self, request: &Request) -> usize {
        // Only an atomic multi-read is longer. It cannot be split, so its caller must keep its reply small.
        nodes_in(request).min(self.nodes_per_request())
    }

    /// Returns the size of the reply to `request`, from the `replies` to `exists` for its paths.
    pub(super) fn reply_bytes(&self, request: &Request, replies: &[Result<Option<Stat>>]) -> usize {
        let size_by = |index: usize, stat: &Stat| match &request.op {
            Op::Children(_) => stat.names_bytes().saturating_add(stat.data_bytes()),
            Op::ReadMany(reads) if matches!(reads.get(index), Some(Read::Children(_))) => {
                stat.names_bytes()
            }
            _ => stat.data_bytes(),
        };
        let sizes = replies.iter().enumerate().map(|(index, reply)| match reply {
            Ok(stat) => stat.as_ref().map_or(0, |stat| size_by(index, stat)),
            // If a server denies `exists`, it denies the read, too.
            Err(err) if err.kind() == ErrorKind::NoAuth => 0,
            _ => self.node_bytes,
        });
        sizes.fold(0, usize::saturating_add)
    }

    /// The most bytes of a multi-read that has several nodes.
    pub(super) fn request_bytes(&self) -> usize {
        self.request_bytes
    }

    /// The most bytes that the replies to all bulk reads in flight are expected to have.
    pub(super) fn budget(&self) -> usize {
        self.nodes.saturating_mul(self.node_bytes)
    }

    pub(super) fn pace(&self) -> Option<Pace> {
        *self.pace.lock()
    }

    pub(super) fn set_pace(&self, pace: Pace) {
        *self.pace.lock() = Some(pace);
    }
}
