//! `Peer`: the handle through which other tasks reach the task of a client connection.
//!
//! A *shared link* is the gateway's session with a cell, which anonymous readers share. A *route* is the index of a
//! cell among those that one client uses. An *alias* is 0 if the client has used the cell's name, and 1 for `local`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Waker;

use bytes::Bytes;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use zkcells::{EventKind, Stat};
use zkcells_wire::ErrorCode;
use zkcells_wire::raw::RawReply;

use super::position::Tag;

/// A connection of a client, after its handshake.
pub(crate) struct Peer {
    /// A number that no other connection of this gateway has.
    pub(crate) key: i64,
    pub(crate) address: SocketAddr,
    pub(crate) session: Mutex<PeerSession>,
    /// The time of the handshake, in milliseconds since 1970.
    pub(crate) established: i64,
    pub(crate) kind: Mutex<SessionKind>,
    pub(crate) received: AtomicU64,
    pub(crate) sent: AtomicU64,
    /// The number of watched paths, apart from those on shared links.
    pub(crate) watches: AtomicUsize,
    /// The number of requests without a reply, and when the oldest of them arrived.
    pub(crate) pending: AtomicUsize,
    pub(crate) oldest_pending: Mutex<Option<zkcells::Moment>>,
    inbox: Mutex<Vec<PeerMessage>>,
    has_messages: AtomicBool,
    is_cut: AtomicBool,
    waker: AtomicWaker,
}

/// The session of a client. Both fields are 0 until the session is granted.
#[derive(Clone, Copy, Default)]
pub(crate) struct PeerSession {
    pub(crate) id: i64,
    pub(crate) timeout_ms: i64,
}

/// How a client reaches the cells.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionKind {
    /// Through the read port and shared links only.
    Shared,
    /// Through the read port, with a dedicated session in at least one cell.
    Dedicated,
    CellPort,
}

/// A message for a client. A shared link posts its messages in the order of its frames.
///
/// The number of messages is bounded by the client's watches and requests in flight.
pub(crate) enum PeerMessage {
    /// A watch on the shared link of `route` has fired. `path` is the path on the servers.
    Event { route: usize, alias: usize, kind: EventKind, zxid: i64, path: Arc<str> },
    /// The result of the read for which the client waits, and the client's share of the bytes that were fetched.
    Found { found: ReadResult, bytes: usize },
    /// The reply to the oldest forwarded request.
    Reply(SharedReply),
    /// The client must reconnect before it reads more of this route's cell. Its watches on the shared link are gone.
    Reset(usize),
    /// The shared link of this route has broken. Requests in flight there get no reply.
    LinkDown(usize),
    /// The cell of this route has recovered, with this history.
    LinkUp(usize, Option<Tag>),
    /// Cells were added or removed.
    CellsChanged,
    /// The gateway is shutting down.
    Draining,
}

/// The result of a read.
#[derive(Clone)]
pub(crate) struct ReadResult {
    /// The zxid of the link. All events up to it are already queued for the client.
    pub(crate) zxid: i64,
    /// The encoded data or list of children, and the stat.
    pub(crate) result: Result<(Bytes, Stat), ErrorCode>,
}

/// A reply on the shared link.
pub(crate) struct SharedReply {
    pub(crate) reply: RawReply,
    /// How many replies the link has received, this one included.
    pub(crate) number: u64,
}

impl Peer {
    pub(crate) fn new(key: i64, address: SocketAddr) -> Self {
        Peer {
            key,
            address,
            session: Mutex::default(),
            established: zkcells::internal::wall_clock().as_millis().try_into().unwrap_or_default(),
            kind: Mutex::new(SessionKind::Shared),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            watches: AtomicUsize::new(0),
            pending: AtomicUsize::new(0),
            oldest_pending: Mutex::default(),
            inbox: Mutex::default(),
            has_messages: AtomicBool::new(false),
            is_cut: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        }
    }

    pub(crate) fn set_session(&self, id: i64, timeout_ms: i64) {
        *self.session.lock() = PeerSession { id, timeout_ms };
    }

    pub(crate) fn post(&self, message: PeerMessage) {
        let mut waiting = self.inbox.lock();
        waiting.push(message);
        self.has_messages.store(true, Ordering::SeqCst);
        drop(waiting);
        self.waker.wake();
    }

    pub(crate) fn has_messages(&self) -> bool {
        self.has_messages.load(Ordering::SeqCst)
    }

    pub(crate) fn take_messages(&self) -> Vec<PeerMessage> {
        if !self.has_messages() {
            return Vec::new();
        }
        let mut waiting = self.inbox.lock();
        self.has_messages.store(false, Ordering::SeqCst);
        std::mem::take(&mut *waiting)
    }

    /// Closes the connection at once. The client can resume its session.
    pub(crate) fn cut(&self) {
        self.is_cut.store(true, Ordering::SeqCst);
        self.waker.wake();
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::SeqCst)
    }

    /// Wakes `waker` at the next message or cut.
    pub(crate) fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }
}
