//! `History`: the log of calls that the linearizability checker examines.
//!
//! Each `RecordedCall` has a request, an outcome, and start and end times on a logical clock.

use std::fmt;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use zkcells::{Conn, ErrorKind, Stat, Version, ZkPath};

use super::check::leaves_open;
use super::report::Report;
use super::{HistoryConn, check};

/// The requests for some nodes, and their replies.
///
/// Clones refer to the same history. The nodes must not exist at the beginning, and must only be
/// written through its connections.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use std::sync::Arc;
/// use zkcells_testkit::history::History;
/// use zkcells::{ConnExt, MemoryConn, Mode};
/// let history = History::new();
/// let conn = history.conn(Arc::new(MemoryConn::new()));
/// conn.create("/motd", "hello", Mode::Persistent).await?;
/// conn.get("/motd").await?;
/// let report = history.check();
/// assert_eq!((report.calls, report.violations.len()), (2, 0));
/// # Ok(()) }
/// ```
#[derive(Clone, Default)]
pub struct History(Arc<HistoryState>);

#[derive(Default)]
struct HistoryState {
    /// Numbers the events in order, which is more precise than real time.
    clock: AtomicI64,
    connections: AtomicUsize,
    calls: Mutex<Vec<RecordedCall>>,
}

/// One call.
#[derive(Clone, Debug)]
pub(super) struct RecordedCall {
    pub(super) connection: usize,
    pub(super) key: ZkPath,
    pub(super) requested: Requested,
    /// When the request was sent.
    pub(super) start: i64,
    /// When the reply came, if it did.
    pub(super) end: Option<i64>,
    pub(super) outcome: CallOutcome,
}

/// The operation of a recorded call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Requested {
    Create {
        data: Bytes,
    },
    Set {
        data: Bytes,
        version: Version,
    },
    Delete {
        version: Version,
    },
    Get,
    Exists,
    Sync,
    /// A write that cannot be checked.
    Other(&'static str),
}

/// The result of a recorded call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CallOutcome {
    /// No reply, at least not yet.
    Nothing,
    /// Success. `None` for a delete.
    Done(Option<Stat>),
    /// The result of a read. `exists` returns no data.
    Seen(Option<(Option<Bytes>, Stat)>),
    /// An error. The write may have been applied or not.
    Failed(ErrorKind),
}

impl RecordedCall {
    /// Whether this is a write that may have been applied.
    pub(super) fn may_be_applied(&self) -> bool {
        self.is_write()
            && match self.outcome {
                CallOutcome::Nothing | CallOutcome::Done(_) => true,
                CallOutcome::Seen(_) => false,
                CallOutcome::Failed(kind) => leaves_open(kind),
            }
    }

    /// Whether this is a write of unknown outcome.
    pub(super) fn is_unknown(&self) -> bool {
        self.may_be_applied() && !matches!(self.outcome, CallOutcome::Done(_))
    }

    pub(super) fn is_write(&self) -> bool {
        matches!(
            self.requested,
            Requested::Create { .. }
                | Requested::Set { .. }
                | Requested::Delete { .. }
                | Requested::Other(_)
        )
    }

    pub(super) fn data(&self) -> Option<&Bytes> {
        match &self.requested {
            Requested::Create { data } | Requested::Set { data, .. } => Some(data),
            _ => None,
        }
    }
}

impl History {
    /// An empty history.
    pub fn new() -> Self {
        History::default()
    }

    /// Returns a connection whose calls are recorded.
    pub fn conn(&self, inner: Arc<dyn Conn>) -> HistoryConn {
        let number = self.0.connections.fetch_add(1, Ordering::Relaxed);
        HistoryConn::new(inner, self.clone(), number)
    }

    /// Checks the history. Pending calls count as having no reply.
    ///
    /// Computes on other threads, for at most a minute per node.
    pub fn check(&self) -> Report {
        let calls = self.0.calls.lock().clone();
        check::check(&calls)
    }

    /// Formats the calls on one node, one per line, to investigate a violation.
    pub fn show(&self, key: &ZkPath) -> String {
        let mut text = String::new();
        for call in self.0.calls.lock().iter().filter(|call| call.key == *key) {
            // Writing to a string does not fail.
            let _ = writeln!(text, "{call}");
        }
        text
    }

    /// Records a request before it is sent. Returns its index.
    pub(super) fn begin(&self, connection: usize, key: ZkPath, requested: Requested) -> usize {
        let mut calls = self.0.calls.lock();
        let start = self.0.clock.fetch_add(1, Ordering::SeqCst);
        calls.push(RecordedCall {
            connection,
            key,
            requested,
            start,
            end: None,
            outcome: CallOutcome::Nothing,
        });
        calls.len() - 1
    }

    /// Records a reply.
    pub(super) fn finish(&self, place: usize, outcome: CallOutcome) {
        let mut calls = self.0.calls.lock();
        let end = self.0.clock.fetch_add(1, Ordering::SeqCst);
        if let Some(call) = calls.get_mut(place) {
            call.end = Some(end);
            call.outcome = outcome;
        }
    }
}

impl fmt::Display for RecordedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = self.end.map(|end| end.to_string()).unwrap_or_default();
        write!(f, "{:>7}..{end:<7} conn {} ", self.start, self.connection)?;
        match &self.requested {
            Requested::Create { data } => write!(f, "create {data:?}")?,
            Requested::Set { data, version } => write!(f, "set {data:?} at {version:?}")?,
            Requested::Delete { version } => write!(f, "delete at {version:?}")?,
            Requested::Get => write!(f, "get")?,
            Requested::Exists => write!(f, "exists")?,
            Requested::Sync => write!(f, "sync")?,
            Requested::Other(name) => write!(f, "{name}")?,
        }
        let stat = |f: &mut fmt::Formatter<'_>, stat: &Stat| {
            write!(f, "version {}, made {:#x}, set {:#x}", stat.version, stat.czxid, stat.mzxid)
        };
        match &self.outcome {
            CallOutcome::Nothing => write!(f, ": no reply"),
            CallOutcome::Done(None) => write!(f, ": done"),
            CallOutcome::Done(Some(now)) => write!(f, ": done, ").and_then(|()| stat(f, now)),
            CallOutcome::Seen(None) => write!(f, ": no node"),
            CallOutcome::Seen(Some((Some(data), now))) => {
                write!(f, ": {data:?}, ").and_then(|()| stat(f, now))
            }
            CallOutcome::Seen(Some((None, now))) => write!(f, ": ").and_then(|()| stat(f, now)),
            CallOutcome::Failed(kind) => write!(f, ": {kind}"),
        }
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History").field("calls", &self.0.calls.lock().len()).finish_non_exhaustive()
    }
}
