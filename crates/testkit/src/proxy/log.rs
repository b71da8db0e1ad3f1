//! The log of frames that reached a proxy.

use std::collections::VecDeque;
use std::time::Instant;

use zkcells::fault::OpKind;
use zkcells_wire::{ErrorCode, OpCode};

use super::faults::Direction;

/// The maximum number of frames in the log.
const CAPACITY: usize = 10_000;

/// A frame that reached a [`FaultProxy`](super::FaultProxy).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LogEntry {
    /// When it reached the proxy.
    pub at: Instant,
    /// The number of the connection, from 1.
    pub connection: u64,
    /// Its direction: `ToServer` or `ToClient`.
    pub direction: Direction,
    /// The size of its payload in bytes.
    pub bytes: usize,
    /// The number of the request or reply; 0 for the handshake, -1 for a watch event.
    pub xid: i32,
    /// The operation of a request or reply. `None` for the handshake, a watch event, and unreadable
    /// frames.
    pub op: Option<OpCode>,
    /// The kind of the request, or of the request that a reply belongs to.
    pub kind: Option<OpKind>,
    /// Its paths. A multi has the paths of all its operations; many frames have none.
    pub paths: Vec<String>,
    /// The error in a reply; for a multi, the error of the failed operation.
    pub error: Option<ErrorCode>,
    /// What the proxy did with it.
    pub fate: Fate,
}

impl LogEntry {
    /// Whether it is a request of `kind`.
    pub fn is_request(&self, kind: OpKind) -> bool {
        self.direction == Direction::ToServer && self.kind.is_some_and(|own| kind.includes(own))
    }

    /// Whether it is a watch event.
    pub fn is_event(&self) -> bool {
        self.direction == Direction::ToClient && self.xid == zkcells_wire::xid::EVENT
    }
}

/// What a proxy did with a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Fate {
    /// Delivered, unless its connection broke or a black hole stopped it.
    Passed,
    /// Not delivered: a dropped request, a swallowed reply, or a request of a client that was notified
    /// that its session had expired.
    Withheld,
    /// Delivered after later frames.
    Late,
    /// Delivered twice.
    Doubled,
}

#[derive(Debug, Default)]
pub(super) struct Log(VecDeque<LogEntry>);

impl Log {
    pub(super) fn enter(&mut self, entry: LogEntry) {
        if self.0.len() == CAPACITY {
            self.0.pop_front();
        }
        self.0.push_back(entry);
    }

    pub(super) fn entries(&self) -> Vec<LogEntry> {
        self.0.iter().cloned().collect()
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
