//! `Ephemerals`: keeps the ephemeral nodes of a session within what its servers can delete.
//!
//! When a session ends, servers delete all its nodes in one transaction, which must fit `jute.maxbuffer`
//! ([ZOOKEEPER-4306](https://issues.apache.org/jira/browse/ZOOKEEPER-4306)). They do not check that when a
//! node is created, so the driver does.

use std::collections::HashSet;

use crate::conn::engine::late_copy::IssuingSession;
use crate::model::{MultiOp, MultiReply, Op, Reply, Request, ZkPath};

/// The bytes before each path in the transaction.
const LENGTH_PREFIX: usize = 4;
/// The digits that servers append to a sequential name.
const SEQUENCE_DIGITS: usize = 10;

/// The ephemeral nodes of the session. It may include nodes that other clients have deleted.
#[derive(Default)]
pub(crate) struct Ephemerals {
    paths: HashSet<ZkPath>,
    bytes: usize,
    /// The bytes of the creates in flight.
    reserved: usize,
    /// Whether the server is being asked for the real list. No call is sent meanwhile.
    is_listing: bool,
    /// The last call that was queued when the server was asked. Earlier calls need not ask again.
    listed_for: u64,
    /// Whether the session has ever asked for an ephemeral node.
    has_asked: bool,
}

/// Whether the ephemeral nodes of a call fit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum EphemeralRoom {
    Reserved,
    /// Only if other clients have deleted nodes of the session. The server must list them.
    Unknown,
    Full,
}

impl Ephemerals {
    /// Reserves space for the nodes of `request`, the call `seq`, within `limit` bytes.
    pub(crate) fn reserve(&mut self, seq: u64, request: &Request, limit: usize) -> EphemeralRoom {
        let needed = needed_by(request);
        if needed == 0 || self.bytes + self.reserved + needed <= limit {
            self.reserved += needed;
            self.has_asked |= needed > 0;
            EphemeralRoom::Reserved
        } else if seq <= self.listed_for {
            EphemeralRoom::Full
        } else {
            EphemeralRoom::Unknown
        }
    }

    /// Notes that the server is asked for the nodes, on behalf of all calls up to `last_seq`.
    pub(crate) fn start_listing(&mut self, last_seq: u64) {
        self.is_listing = true;
        self.listed_for = last_seq;
    }

    pub(crate) fn is_listing(&self) -> bool {
        self.is_listing
    }

    /// Takes the server's list. If the server cannot list the nodes, the estimate stays; it is never too low.
    pub(crate) fn listed(&mut self, paths: Option<Vec<ZkPath>>) {
        self.is_listing = false;
        if let Some(paths) = paths {
            self.bytes = paths.iter().map(size).sum();
            self.paths = paths.into_iter().collect();
        }
    }

    pub(crate) fn contains(&self, path: &ZkPath) -> bool {
        self.paths.contains(path)
    }

    pub(crate) fn has_any_in(&self, region: &ZkPath) -> bool {
        self.paths.iter().any(|path| path.is_in(region))
    }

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
    pub(crate) fn issuer(&self, session: i64, write: &Request) -> IssuingSession {
        let needs_own_node = write.paths().into_iter().any(|path| self.contains(path));
        IssuingSession { session, may_be_upgraded: self.has_asked, needs_own_node }
    }

    /// Frees what was reserved for `request`, which is no longer in flight.
    pub(crate) fn unreserve(&mut self, request: &Request) {
        debug_assert!(needed_by(request) <= self.reserved, "a create was sent without room");
        self.reserved = self.reserved.saturating_sub(needed_by(request));
    }

    pub(crate) fn disconnected(&mut self) {
        // No call is in flight any more. A create whose reply was lost is counted if it turns out to be applied.
        self.reserved = 0;
        self.is_listing = false;
        self.listed_for = 0;
    }

    /// Records the nodes that `request` has created and deleted.
    pub(crate) fn applied(&mut self, request: &Request, reply: &Reply) {
        match (&request.op, reply) {
            (op, Reply::Created(path, _)) if op.creates_ephemeral() => self.insert(path),
            (Op::Delete { .. }, _) => self.remove(&request.path),
            (Op::Multi(ops), Reply::Multi(replies)) => {
                for step in ops.iter().zip(replies) {
                    match step {
                        (op, MultiReply::Created { path, .. }) if op.creates_ephemeral() => {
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

fn size(path: &ZkPath) -> usize {
    LENGTH_PREFIX + path.as_str().len()
}

/// The maximum number of bytes that the ephemeral nodes of `request` can need.
fn needed_by(request: &Request) -> usize {
    let max_size = |path| size(path) + SEQUENCE_DIGITS;
    match &request.op {
        Op::Multi(ops) => {
            ops.iter().filter(|op| op.creates_ephemeral()).map(|op| max_size(op.path())).sum()
        }
        op if op.creates_ephemeral() => max_size(&request.path),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Mode;

    fn create() -> Request {
        let op = Op::Create { data: "".into(), options: Mode::Ephemeral.into() };
        Request::new(op, ZkPath::new("/a").unwrap())
    }

    #[test]
    fn a_create_in_flight_counts_until_its_reply() {
        let mut ephemerals = Ephemerals::default();
        let limit = needed_by(&create());
        assert_eq!(ephemerals.reserve(1, &create(), limit), EphemeralRoom::Reserved);
        assert_eq!(ephemerals.reserve(2, &create(), limit), EphemeralRoom::Unknown);
        ephemerals.unreserve(&create());
        assert_eq!(ephemerals.reserve(2, &create(), limit), EphemeralRoom::Reserved);
    }

    #[test]
    fn a_create_is_refused_only_after_a_listing_that_is_newer_than_its_call() {
        let mut ephemerals = Ephemerals::default();
        let limit = needed_by(&create());
        ephemerals.start_listing(2);
        ephemerals.listed(Some(vec![create().path]));
        assert_eq!(ephemerals.reserve(2, &create(), limit), EphemeralRoom::Full);
        assert_eq!(ephemerals.reserve(3, &create(), limit), EphemeralRoom::Unknown);
        ephemerals.start_listing(3);
        ephemerals.listed(Some(Vec::new()));
        assert_eq!(ephemerals.reserve(3, &create(), limit), EphemeralRoom::Reserved);
    }
}
