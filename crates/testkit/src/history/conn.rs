//! `HistoryConn`: a connection wrapper that records its calls in a `History` for consistency checks.

use std::fmt;
use std::sync::Arc;

use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::{Conn, Error, ErrorKind, Mode, MultiOp, Pending};

use super::record::{CallOutcome, History, Requested};

/// A connection that records its calls in a [`History`]. Created by [`History::conn`].
///
/// It records `get`, `exists`, `create` of persistent nodes, `set`, `delete` and `sync`. Other
/// reads are not recorded. After other writes, the history reports that it cannot be checked.
pub struct HistoryConn {
    inner: Arc<dyn Conn>,
    history: History,
    number: usize,
}

impl HistoryConn {
    pub(super) fn new(inner: Arc<dyn Conn>, history: History, number: usize) -> Self {
        HistoryConn { inner, history, number }
    }
}

impl Conn for HistoryConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        let Some(requested) = requested_by(&request.op) else { return self.inner.call(request) };
        let place = self.history.begin(self.number, request.path.clone(), requested);
        let history = self.history.clone();
        let result = self.inner.call(request);
        Pending::new(async move {
            let result = result.await;
            history.finish(place, outcome_of(&result));
            result
        })
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

fn requested_by(op: &Op) -> Option<Requested> {
    Some(match op {
        Op::Get(_) => Requested::Get,
        Op::Exists(_) => Requested::Exists,
        Op::Sync => Requested::Sync,
        Op::Create { data, options, .. } if options.mode == Mode::Persistent => {
            Requested::Create { data: data.clone() }
        }
        Op::Set { data, version, .. } => Requested::Set { data: data.clone(), version: *version },
        Op::Delete { version, .. } => Requested::Delete { version: *version },
        Op::Create { .. } => Requested::Other(op.name()),
        Op::Multi(ops) if ops.iter().any(|op| !matches!(op, MultiOp::Check { .. })) => {
            Requested::Other(op.name())
        }
        _ => return None,
    })
}

fn outcome_of(result: &Result<Reply, Error>) -> CallOutcome {
    match result {
        Ok(Reply::Node(node, _)) => CallOutcome::Seen(Some((Some(node.data.clone()), node.stat))),
        Ok(Reply::Exists(stat, _)) => CallOutcome::Seen(stat.map(|stat| (None, stat))),
        Ok(Reply::Created(_, stat) | Reply::Stat(stat)) => CallOutcome::Done(Some(*stat)),
        Ok(_) => CallOutcome::Done(None),
        Err(err) if err.op() == "get" && err.kind() == ErrorKind::NoNode => CallOutcome::Seen(None),
        Err(err) => CallOutcome::Failed(err.kind()),
    }
}

impl fmt::Display for HistoryConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "history({})", self.inner)
    }
}

impl fmt::Debug for HistoryConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistoryConn")
            .field("number", &self.number)
            .field("inner", &self.inner)
            .finish_non_exhaustive()
    }
}
