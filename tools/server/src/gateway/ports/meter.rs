//! `Meter`: measures and paces the requests of one connection, on either kind of port.
//!
//! It sees each request when it is read, and each frame when it may be sent. So latencies include all waiting inside
//! the gateway, whoever replies.

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Sleep, sleep};
use zkcells::{Cells, Moment};
use zkcells_wire::{ErrorCode, OpCode, Request, xid};

use crate::gateway::cache::peer::Peer;
use crate::gateway::rate_limit::Budget;
use crate::gateway::state::Core;
use crate::observe::auditor::truncated;
use crate::observe::metrics::RequestKind;
use crate::observe::top::Usage;

/// How many bytes of a path are kept for statistics and logs.
const MAX_PATH: usize = 256;

/// Pings that are at least this far apart cost nothing of the rate limit.
const FREE_PING_INTERVAL: Duration = Duration::from_millis(100);

/// The pause after each write while the audit log is behind.
const AUDIT_PAUSE: Duration = Duration::from_millis(100);

/// Where a payload has its error code: after the xid (4 bytes) and the zxid (8).
const CODE_OFFSET: usize = 12;

/// Where an event has its path: after the code, the type, the state and the length of the path (4 bytes each).
const EVENT_PATH_OFFSET: usize = CODE_OFFSET + 16;

/// A request without a reply.
struct Pending {
    xid: i32,
    op: Option<OpCode>,
    kind: RequestKind,
    arrived: Moment,
    bytes: usize,
    watches: usize,
    /// Where its path is in [`Paths`].
    path: Range<usize>,
}

/// The paths of the pending requests, one after the other, so that a request needs no allocation.
#[derive(Default)]
struct Paths {
    text: String,
    /// How many bytes were removed from the start of `text`.
    removed: usize,
}

impl Paths {
    /// Appends a client's `path` as `/zk/<cell>/…`, shortened.
    fn push(&mut self, prefix: &str, path: &str) -> Range<usize> {
        let start = self.end();
        let path = truncated(path, MAX_PATH);
        if !path.is_empty() {
            self.text += prefix;
        }
        // The root of a cell is `/zk/<cell>`, without a trailing slash.
        if path != "/" || prefix.is_empty() {
            self.text += path;
        }
        start..self.end()
    }

    /// Returns the position after the last path. Positions count removed bytes too, so ranges stay valid.
    fn end(&self) -> usize {
        self.removed + self.text.len()
    }

    fn get(&self, range: &Range<usize>) -> &str {
        // Invariant: only paths before the oldest pending request's path are removed.
        &self.text[range.start - self.removed..range.end - self.removed]
    }

    fn remove_before(&mut self, position: usize) {
        self.text.drain(..position - self.removed);
        self.removed = position;
    }
}

/// The statistics and the rate limit of one connection.
pub(super) struct Meter {
    core: Arc<Core>,
    peer: Arc<Peer>,
    /// `/zk/<cell>` if the port shows one cell as `/`; otherwise empty.
    prefix: String,
    pending: VecDeque<Pending>,
    paths: Paths,
    /// Whether the reply to the handshake, which has no header, has passed.
    is_greeted: bool,
    budget: Option<Budget>,
    last_ping: Option<Moment>,
    pause: Option<Pin<Box<Sleep>>>,
}

/// What a request counts as, in the statistics and for the rate limit.
struct RequestCost {
    kind: RequestKind,
    operations: usize,
    /// How many watches it sets.
    watches: usize,
}

impl RequestCost {
    const READ: Self = RequestCost { kind: RequestKind::Read, operations: 1, watches: 0 };
    const WRITE: Self = RequestCost { kind: RequestKind::Write, operations: 1, watches: 0 };
    const OTHER: Self = RequestCost { kind: RequestKind::Other, operations: 1, watches: 0 };
}

fn cost_of(request: &Request) -> RequestCost {
    use Request as R;
    match request {
        R::Exists { watch, .. }
        | R::GetData { watch, .. }
        | R::GetChildren { watch, .. }
        | R::GetChildren2 { watch, .. } => {
            RequestCost { watches: usize::from(*watch), ..RequestCost::READ }
        }
        R::MultiRead { ops } => {
            let watches = ops.0.iter().map(|op| cost_of(op).watches).sum();
            RequestCost { operations: ops.0.len(), watches, ..RequestCost::READ }
        }
        R::GetAcl { .. } | R::GetEphemerals { .. } | R::GetAllChildrenNumber { .. } => {
            RequestCost::READ
        }
        R::Multi { ops } => RequestCost { operations: ops.0.len(), ..RequestCost::WRITE },
        write if write.is_transaction() => RequestCost::WRITE,
        R::AddWatch { .. } => RequestCost { watches: 1, ..RequestCost::OTHER },
        R::SetWatches { data, exist, child, .. } => {
            RequestCost { watches: data.len() + exist.len() + child.len(), ..RequestCost::OTHER }
        }
        R::SetWatches2 { data, exist, child, persistent, recursive, .. } => {
            let lists = [data, exist, child, persistent, recursive];
            RequestCost { watches: lists.into_iter().map(Vec::len).sum(), ..RequestCost::OTHER }
        }
        _ => RequestCost::OTHER,
    }
}

/// Returns the big-endian integer at `offset`, or 0 if `payload` is too short.
fn number_at(payload: &[u8], offset: usize) -> i32 {
    payload.get(offset..).and_then(<[u8]>::first_chunk).map_or(0, |it| i32::from_be_bytes(*it))
}

/// Removes the request that a frame with this `xid` replies to.
fn take_request(pending: &mut VecDeque<Pending>, xid: i32) -> Option<Pending> {
    match pending.front()?.xid {
        first if first == xid => pending.pop_front(),
        // Events and ping replies have no pending request, so the queue need not be searched.
        _ if xid == xid::EVENT || xid == xid::PING => None,
        // Replies to `auth` and `sasl` overtake others.
        _ => pending.remove(pending.iter().position(|request| request.xid == xid)?),
    }
}

impl Meter {
    /// Returns the meter of `peer`, whose port shows the cell `root` as `/`, or all cells.
    pub(super) fn new(core: &Arc<Core>, peer: &Arc<Peer>, root: Option<&str>) -> Self {
        Meter {
            core: core.clone(),
            peer: peer.clone(),
            prefix: root.map(|cell| format!("{}/{cell}", Cells::PREFIX)).unwrap_or_default(),
            pending: VecDeque::new(),
            paths: Paths::default(),
            is_greeted: false,
            budget: core.rate_limit.as_ref().map(|limit| limit.budget(peer.address.ip())),
            last_ping: None,
            pause: None,
        }
    }

    /// Whether the next request must stay unread. The task is woken when that changes.
    pub(super) fn poll_pause(&mut self, cx: &mut Context<'_>) -> bool {
        self.pause.take_if(|pause| pause.as_mut().poll(cx).is_ready());
        self.pause.is_some()
    }

    /// Notes a request of `bytes` that was read `now`. It is `None` if it could not be decoded.
    pub(super) fn on_request(
        &mut self,
        xid: i32,
        request: Option<&Request>,
        bytes: usize,
        now: Moment,
    ) {
        let RequestCost { kind, operations, watches } = request.map_or(RequestCost::OTHER, cost_of);
        let op = request.map(Request::op);
        if op == Some(OpCode::Ping) {
            // A client must be able to keep its session alive for free, but a flood of pings counts.
            let previous = self.last_ping.replace(now);
            if previous.is_none_or(|at| at <= now.minus(FREE_PING_INTERVAL)) {
                return;
            }
        } else {
            let path =
                self.paths.push(&self.prefix, request.and_then(Request::path).unwrap_or_default());
            self.pending.push_back(Pending { xid, op, kind, arrived: now, bytes, watches, path });
            self.peer.pending.store(self.pending.len(), Ordering::Relaxed);
            if self.pending.len() == 1 {
                *self.peer.oldest_pending.lock() = Some(now);
            }
        }
        let waits_for_audit = kind == RequestKind::Write
            && self.core.audit.as_ref().is_some_and(|log| log.is_behind());
        let mut pause = if waits_for_audit { AUDIT_PAUSE } else { Duration::ZERO };
        // Each operation or watch counts, so that a large `multi` or `setWatches` cannot bypass the limit.
        if let Some(debt) =
            self.budget.as_ref().map(|it| it.spend(operations.max(watches).max(1), now))
            && !debt.is_zero()
        {
            self.core.throttled.fetch_add(1, Ordering::Relaxed);
            self.core.request_log.throttled(self.peer.address);
            pause = pause.max(debt);
        }
        if !pause.is_zero() {
            self.pause_for(pause);
        }
    }

    /// Logs why a frame with an invalid length closes the connection.
    pub(super) fn on_invalid_frame(&self) {
        let limit = self.core.options.limits.frame;
        let reason = format!("a request is malformed, or larger than {limit} bytes (--max-frame)");
        self.core.refuse(self.peer.address, reason);
    }

    /// Pauses for at most a sixth of the session timeout, so that the session survives.
    fn pause_for(&mut self, wanted: Duration) {
        let timeout = Duration::from_millis(self.peer.session.lock().timeout_ms.unsigned_abs());
        self.pause = Some(Box::pin(sleep(wanted.min(timeout / 6))));
    }

    /// Records the errors, latencies and usage of `frames`, which may now be sent to the client.
    pub(super) fn on_output(&mut self, mut frames: &[u8]) {
        if frames.is_empty() {
            return;
        }
        let now = Moment::now();
        let slow = self.core.options.slow_request;
        let mut guard = self.core.traffic.lock();
        // All connections share the lock on `traffic`, so a slow request is logged only after it is released.
        let mut first_slow = None;
        let traffic = &mut *guard;
        let mut top = traffic.top.as_mut().map(|top| top.entry(self.peer.address, now));
        let mut sent = 0;
        while let Some((length, rest)) = frames.split_first_chunk()
            && let Some((payload, rest)) =
                rest.split_at_checked(u32::from_be_bytes(*length) as usize)
        {
            frames = rest;
            if !std::mem::replace(&mut self.is_greeted, true) {
                continue;
            }
            sent += 1;
            let xid = number_at(payload, 0);
            let code = ErrorCode(number_at(payload, CODE_OFFSET));
            let mut usage = Usage { bytes: 4 + payload.len() as u64, ..Usage::default() };
            let request = take_request(&mut self.pending, xid);
            if code != ErrorCode::OK {
                let kind = request.as_ref().map_or(RequestKind::Other, |request| request.kind);
                traffic.replies.add_errors(kind, code, 1);
            }
            let Some(request) = request else {
                // An event counts as bytes of its path. A ping is never pending, so its reply counts the request.
                if let Some(top) = &mut top {
                    let path = payload.get(EVENT_PATH_OFFSET..).filter(|_| xid == xid::EVENT);
                    let path = String::from_utf8_lossy(path.unwrap_or_default());
                    usage.requests = u64::from(xid == xid::PING);
                    let mut event_path = Paths::default();
                    event_path.push(&self.prefix, &path);
                    top.add(&event_path.text, &usage);
                }
                continue;
            };
            let latency = now.duration_since(request.arrived);
            let micros = latency.as_micros().try_into().unwrap_or(u64::MAX);
            traffic.replies.add_latency(request.kind, micros);
            if let Some(top) = &mut top {
                let bytes = usage.bytes + 4 + request.bytes as u64;
                let watches = request.watches as u64;
                top.add(
                    self.paths.get(&request.path),
                    &Usage { requests: 1, bytes, watches, micros, max_micros: micros },
                );
            }
            if latency >= slow && first_slow.is_none() {
                first_slow = Some((request, latency, code));
            }
        }
        drop(guard);
        self.core.sent.fetch_add(sent, Ordering::Relaxed);
        self.peer.sent.fetch_add(sent, Ordering::Relaxed);
        if let Some((request, latency, code)) = first_slow {
            let path = self.paths.get(&request.path).into();
            let session = self.peer.session.lock().id;
            self.core.request_log.slow_request(
                self.peer.address,
                session,
                request.op,
                path,
                latency,
                code,
            );
        }
        self.peer.pending.store(self.pending.len(), Ordering::Relaxed);
        *self.peer.oldest_pending.lock() = self.pending.front().map(|request| request.arrived);
        // Paths are removed last, because the log entry above reads the path of a completed request.
        let oldest = self.pending.front().map(|request| request.path.start);
        self.paths.remove_before(oldest.unwrap_or(self.paths.end()));
        // An idle connection must stay small.
        if oldest.is_none() {
            self.pending.shrink_to(2);
            self.paths.text.shrink_to(MAX_PATH);
        }
    }
}

impl Drop for Meter {
    /// Counts the requests without a reply, as their client sees them.
    fn drop(&mut self) {
        if !self.pending.is_empty() {
            let mut traffic = self.core.traffic.lock();
            for request in &self.pending {
                traffic.replies.add_errors(request.kind, ErrorCode::CONNECTION_LOSS, 1);
            }
        }
    }
}
