//! The gateway's state for one client session.
//!
//! A `Client` has a `Link` (its current TCP connection) and a `Queue` (its ordered queue of requests). A
//! client that creates ephemeral nodes also has `Dedicated` upstream sessions. The module `requests`
//! processes the queue.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::translate::{Call, Prefix, ReplyForm};
use super::upstream::{Credentials, SavedWatch, Upstream};
use crate::conn::Pending;
use crate::conn::memory::served::watch_event;
use crate::conn::meta::MetaConn;
use crate::path::{CellName, ZkPath};
use crate::request::Reply;
use crate::session::{Session, SessionState};
use crate::watch::EventKind;
use crate::wire::outbox::{End, Outbox};
use crate::wire::watches::Kinds;
use crate::wire::{ErrorCode, Request, Response};

/// The minimum timeout of an upstream request. A busy cell needs this long to open a session.
const MIN_UPSTREAM_TIMEOUT: Duration = Duration::from_secs(3);

/// The session of a client with this server.
pub(super) struct Client {
    pub(super) id: i64,
    pub(super) password: Bytes,
    /// The negotiated session timeout in milliseconds.
    pub(super) timeout: AtomicU64,
    /// When its last request came, in milliseconds since the start of the server.
    pub(super) last_request: AtomicU64,
    pub(super) received: AtomicU64,
    /// Whether the client has a dedicated session with any cell.
    pub(super) has_dedicated: AtomicBool,
    queue: Mutex<Queue>,
    link: Mutex<Option<Link>>,
}

/// The connection of a client.
pub(super) struct Link {
    pub(super) connection: u64,
    pub(super) address: SocketAddr,
    pub(super) prefix: Prefix,
    pub(super) out: Arc<Outbox>,
    /// Watches whose reads are still unanswered. A client registers a watch only when the reply arrives.
    unanswered: Vec<(Arc<str>, Kinds)>,
    /// Events held back until the reads in `unanswered` are answered.
    held: Vec<(EventKind, ZkPath)>,
}

/// A client's queue of unanswered requests, and the state needed to route them.
pub(super) struct Queue {
    pub(super) steps: VecDeque<Step>,
    /// Whether a task is processing `steps`.
    pub(super) is_running: bool,
    /// Whether that task is handling a request that later requests must not overtake.
    pub(super) is_exclusive: bool,
    pub(super) credentials: Credentials,
    pub(super) upstream: Arc<Upstream>,
    /// The upstream of the last read. A different upstream may lag behind it.
    pub(super) read_from: Option<Arc<Upstream>>,
    /// The watches of the previous connection, kept for `setWatches`.
    pub(super) saved_watches: HashMap<Arc<str>, SavedWatch>,
    /// The client's dedicated sessions, which own its ephemeral nodes.
    pub(super) dedicated: Option<Arc<Dedicated>>,
    /// The route of the requests in flight.
    pub(super) route: Route,
    /// The cells in which reads could miss a write of this client.
    pub(super) unsynced: HashSet<CellName>,
    /// The cells in which a write without a reply may still take effect.
    pub(super) unknown_outcomes: HashSet<CellName>,
}

/// The sessions of one client with cells in which it has had ephemeral nodes.
pub(super) struct Dedicated {
    pub(super) conn: Arc<MetaConn>,
    pub(super) credentials: Credentials,
    pub(super) sessions: Mutex<HashMap<CellName, Session>>,
}

/// The upstream session through which a request is sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Route {
    /// A session shared with other clients.
    #[default]
    Shared,
    /// The client's dedicated session with a cell.
    Dedicated(CellName),
}

/// One queued request. Replies are sent in queue order.
pub(super) struct Step {
    pub(super) xid: i32,
    pub(super) work: Work,
    pub(super) out: Arc<Outbox>,
}

/// The processing state of a queued request.
pub(super) enum Work {
    /// The reply is known.
    Known(Result<Response, ErrorCode>),
    /// The reply is known, and ends the connection.
    Last(Result<Response, ErrorCode>),
    /// Sent to a cell.
    Sent(Sent),
    /// Not sent yet. The request may need earlier replies, a session, a sync or an upstream watch first.
    Waiting(Call),
    /// Handled by the module `exclusive`, after all earlier requests are answered.
    Exclusive(Request),
}

/// A request in flight to a cell, with the data needed to translate its reply.
pub(super) struct Sent {
    pub(super) form: ReplyForm,
    pub(super) path: ZkPath,
    pub(super) route: Route,
    pub(super) watch: Option<RequestedWatch>,
    pub(super) upstream: Arc<Upstream>,
    pub(super) reply: Pending<Reply>,
}

/// A watch that a request asks for.
pub(super) struct RequestedWatch {
    pub(super) path: Arc<str>,
    pub(super) kinds: Kinds,
    /// Whether the client did not have this watch before.
    pub(super) is_new: bool,
}

impl Client {
    pub(super) fn new(id: i64, password: Bytes, timeout: u64, upstream: Arc<Upstream>) -> Client {
        let queue = Queue {
            steps: VecDeque::new(),
            is_running: false,
            is_exclusive: false,
            credentials: Credentials::new(),
            upstream,
            read_from: None,
            saved_watches: HashMap::new(),
            dedicated: None,
            route: Route::Shared,
            unsynced: HashSet::new(),
            unknown_outcomes: HashSet::new(),
        };
        Client {
            id,
            password,
            timeout: AtomicU64::new(timeout),
            last_request: AtomicU64::new(0),
            received: AtomicU64::new(0),
            has_dedicated: AtomicBool::new(false),
            queue: Mutex::new(queue),
            link: Mutex::new(None),
        }
    }

    pub(super) fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn link(&self) -> MutexGuard<'_, Option<Link>> {
        self.link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the timeout of an upstream request. An unreachable cell delays later replies by this long.
    pub(super) fn upstream_timeout(&self) -> Duration {
        Duration::from_millis(self.timeout.load(Ordering::Relaxed) / 3).max(MIN_UPSTREAM_TIMEOUT)
    }

    /// Whether a dedicated session is disconnected. The client must then be disconnected too, or it would
    /// trust its locks for too long.
    pub(super) fn is_dedicated_disconnected(&self) -> bool {
        let dedicated = self.queue().dedicated.clone();
        dedicated.is_some_and(|dedicated| {
            dedicated.sessions().values().any(|session| session.state() != SessionState::Connected)
        })
    }

    /// Ends the connection, but not the session.
    pub(super) fn cut(&self) {
        if let Some(link) = &*self.link() {
            link.out.end(End::Now);
        }
    }

    /// Sends an event, or holds it back until the read that has left the watch has its reply.
    pub(super) fn notify(&self, kind: EventKind, path: &ZkPath) {
        let mut link = self.link();
        let Some(link) = link.as_mut() else { return };
        if link.unanswered.iter().any(|(requested, _)| **requested == *path.as_str()) {
            link.held.push((kind, path.clone()));
        } else {
            link.send(kind, path);
        }
    }

    /// Holds back events for `path` until the request that sets this watch is answered.
    pub(super) fn hold_events(&self, path: &Arc<str>, kinds: Kinds) {
        if let Some(link) = self.link().as_mut() {
            link.unanswered.push((path.clone(), kinds));
        }
    }

    /// Undoes [`hold_events`](Self::hold_events) for a watch that was refused.
    pub(super) fn cancel_hold(&self, path: &Arc<str>, kinds: Kinds) {
        if let Some(link) = self.link().as_mut() {
            link.end_hold(path, kinds);
        }
    }

    /// Whether another read may need the watch on `path`.
    ///
    /// That is so while a read of `path` is unanswered, or if `out` is no longer the client's connection.
    pub(super) fn may_need_watch(&self, path: &str, out: &Outbox) -> bool {
        self.link().as_ref().is_none_or(|link| {
            !std::ptr::eq(&*link.out, out)
                || link.unanswered.iter().any(|(requested, _)| **requested == *path)
        })
    }

    pub(super) fn has_dedicated(&self) -> bool {
        self.has_dedicated.load(Ordering::Relaxed)
    }

    /// Sends a reply, and then the events that were held back for it.
    ///
    /// `watch` is the watch that the request asked for, and whether the request has set it.
    pub(super) fn reply(
        &self,
        out: &Outbox,
        xid: i32,
        zxid: i64,
        response: &Result<Response, ErrorCode>,
        watch: Option<(&RequestedWatch, bool)>,
    ) {
        let mut link = self.link();
        out.reply(xid, zxid, response);
        let (Some(link), Some((requested, is_set))) = (link.as_mut(), watch) else { return };
        link.end_hold(&requested.path, requested.kinds);
        if link.unanswered.iter().any(|(path, _)| *path == requested.path) {
            return;
        }
        let (due, held) = std::mem::take(&mut link.held)
            .into_iter()
            .partition(|(_, path): &(_, ZkPath)| path.as_str() == &*requested.path);
        link.held = held;
        let due: Vec<_> = due;
        if is_set || !requested.is_new {
            due.iter().for_each(|(kind, path)| link.send(*kind, path));
        }
    }
}

impl Link {
    pub(super) fn new(
        connection: u64,
        address: SocketAddr,
        prefix: Prefix,
        out: Arc<Outbox>,
    ) -> Link {
        let (unanswered, held) = (Vec::new(), Vec::new());
        Link { connection, address, prefix, out, unanswered, held }
    }

    /// Removes the hold of one request. Other requests may hold back the same events.
    fn end_hold(&mut self, path: &str, kinds: Kinds) {
        let index = self.unanswered.iter().position(|hold| (&*hold.0, hold.1) == (path, kinds));
        if let Some(index) = index {
            self.unanswered.swap_remove(index);
        }
    }

    fn send(&self, kind: EventKind, path: &ZkPath) {
        self.out.event(-1, &watch_event(kind, self.prefix.strip(path.as_str())));
    }
}

impl Dedicated {
    pub(super) fn sessions(&self) -> MutexGuard<'_, HashMap<CellName, Session>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn session(&self, cell: &CellName) -> Option<Session> {
        self.sessions().get(cell).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cells::Cells;
    use crate::conn::cached::CacheOptions;

    #[tokio::test]
    async fn a_refused_watch_does_not_let_an_event_overtake_an_earlier_reply() {
        let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
        let upstream =
            Upstream::new(cells, &Credentials::new(), CacheOptions::default(), Box::new(|_| {}));
        let client = Client::new(1, Bytes::new(), 1000, Arc::new(upstream));
        let (out, path) = (Arc::<Outbox>::default(), Arc::from("/zk/nyc/a"));
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        *client.link() = Some(Link::new(1, address, Prefix("".into()), out.clone()));
        client.hold_events(&path, Kinds::DATA);
        client.hold_events(&path, Kinds::DATA);
        client.cancel_hold(&path, Kinds::DATA);
        client.notify(EventKind::DataChanged, &ZkPath::new(&*path).unwrap());
        assert_eq!(out.len(), 0);
    }
}
