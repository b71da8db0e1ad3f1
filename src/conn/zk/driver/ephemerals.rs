//! Keeps the ephemeral nodes of a session within what its servers can delete.
//!
//! When a session ends, servers delete all its nodes in one transaction, which must fit `jute.maxbuffer`
//! ([ZOOKEEPER-4306](https://issues.apache.org/jira/browse/ZOOKEEPER-4306)). They do not check that when a
//! node is created, so the driver does.

use std::collections::HashSet;

use super::Driver;
use crate::conn::engine::late_copy::Origin;
use crate::conn::zk::queue::Job;
use crate::model::{ErrorKind, MultiOp, MultiReply, Op, Reply, Request, ZkPath, largest_request};

/// The bytes before each path in the transaction.
const LENGTH_PREFIX: usize = 4;
/// The digits that servers append to a sequential name.
const SEQUENCE_DIGITS: usize = 10;

/// The ephemeral nodes of the session. It may include nodes that other clients have deleted.
#[derive(Default)]
pub(super) struct Ephemerals {
    paths: HashSet<ZkPath>,
    bytes: usize,
    /// The bytes of the creates in flight.
    reserved: usize,
    /// Whether the server is being asked for the real list. No call is sent meanwhile.
    pub(super) is_listing: bool,
    /// The last call that was queued when the server was asked. Earlier calls need not ask again.
    listed_for: u64,
    /// Whether the session has ever asked for an ephemeral node.
    has_asked: bool,
}

impl Ephemerals {
    fn insert(&mut self, path: &ZkPath) {
        if self.paths.insert(path.clone()) {
            self.bytes += size(path);
        }
    }

    fn remove(&mut self, path: &ZkPath) {
        if self.paths.remove(path) {
            self.bytes -= size(path);
        }
    }

    /// Describes `session`, which owns these nodes, for a `write` whose reply was lost.
    pub(super) fn origin(&self, session: i64, write: &Request) -> Origin {
        let needs_own_node = write.paths().into_iter().any(|path| self.paths.contains(path));
        Origin { session, may_be_upgraded: self.has_asked, needs_own_node }
    }

    /// Frees what was reserved for `request`, which is no longer in flight.
    pub(super) fn unreserve(&mut self, request: &Request) {
        self.reserved = self.reserved.saturating_sub(needed_by(request));
    }

    pub(super) fn disconnected(&mut self) {
        (self.reserved, self.is_listing, self.listed_for) = (0, false, 0);
    }

    /// Records the nodes that `request` has created and deleted.
    pub(super) fn applied(&mut self, request: &Request, reply: &Reply) {
        match (&request.op, reply) {
            (Op::Create { options, .. }, Reply::Created(path, _))
                if options.mode.is_ephemeral() =>
            {
                self.insert(path);
            }
            (Op::Delete { .. }, _) => self.remove(&request.path),
            (Op::Multi(ops), Reply::Multi(replies)) => {
                for step in ops.iter().zip(replies) {
                    match step {
                        (MultiOp::Create { options, .. }, MultiReply::Created { path, .. })
                            if options.mode.is_ephemeral() =>
                        {
                            self.insert(path);
                        }
                        (MultiOp::Delete { path, .. }, _) => self.remove(path),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
}

impl Driver {
    /// Reserves space for the ephemeral nodes of `job`, and returns it if it may be sent now.
    ///
    /// Otherwise the call fails, or waits until the server has listed the nodes that still exist.
    pub(super) fn reserve_ephemerals(&mut self, seq: u64, mut job: Job) -> Option<Job> {
        let (needed, limit) = (needed_by(&job.request), largest_request(self.options.max_request));
        let ephemerals = &mut self.ephemerals;
        if needed == 0 || ephemerals.bytes + ephemerals.reserved + needed <= limit {
            ephemerals.reserved += needed;
            ephemerals.has_asked |= needed > 0;
            return Some(job);
        }
        if seq <= ephemerals.listed_for {
            let why = format!(
                "the paths of a session's ephemeral nodes are limited to {limit} bytes; use more \
                 sessions, or raise jute.maxbuffer on all servers and max_request here"
            );
            job.fail(ErrorKind::TooLarge, why);
            return None;
        }
        (ephemerals.is_listing, ephemerals.listed_for) = (true, self.next_seq);
        self.queue.insert(seq, job);
        self.send_internal(Op::Ephemerals, ZkPath::root(), |driver, result| {
            let ephemerals = &mut driver.ephemerals;
            ephemerals.is_listing = false;
            // If the server cannot list them, the estimate stays. It is never too low.
            if let Ok(Reply::Paths(paths)) = result.map(|result| result.reply) {
                ephemerals.bytes = paths.iter().map(size).sum();
                ephemerals.paths = paths.into_iter().collect();
            }
        });
        None
    }
}

fn size(path: &ZkPath) -> usize {
    LENGTH_PREFIX + path.as_str().len()
}

/// The maximum number of bytes that the ephemeral nodes of `request` can need.
fn needed_by(request: &Request) -> usize {
    let of_step = |op: &MultiOp| match op {
        MultiOp::Create { path, options, .. } if options.mode.is_ephemeral() => {
            size(path) + SEQUENCE_DIGITS
        }
        _ => 0,
    };
    match &request.op {
        Op::Create { options, .. } if options.mode.is_ephemeral() => {
            size(&request.path) + SEQUENCE_DIGITS
        }
        Op::Multi(ops) => ops.iter().map(of_step).sum(),
        _ => 0,
    }
}
