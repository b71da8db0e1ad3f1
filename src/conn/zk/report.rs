//! Log events and metrics about the life cycle of a connection.
//!
//! Events have the cell, the operation and the session, but never data or secrets. Paths appear at level
//! debug only. The exception is lost leases, whose owners need the paths to find them.
//!
//! At level info an outage is two lines: one when the cell is lost, one when it recovers. A third one follows
//! the first if the reason changes to a failure of authentication or TLS.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::field::{DisplayValue, display};
use tracing::{Level, event, warn};

use super::dial::DialError;
use crate::conn::engine::meters::Meters;
use crate::model::panics::contain;
use crate::model::{CellState, Error, Hosts, Loss, Moment, Request, Session, ZkPath};
use crate::runtime::reports;

/// The target of all events in this folder.
pub(super) const TARGET: &str = "zkcells::conn::zk";
/// Shorter outages are not reported. The restart of one of several servers takes less.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(2);
/// The limit for paths of lost leases in one event.
const MAX_LOGGED_PATHS: usize = 20;

/// Sends an event with these fields, and the cell.
macro_rules! report {
    ($report:expr, $level:ident, $name:literal $(, $field:ident = $value:expr)*) => {{
        let ($($field,)*) = ($($value,)*);
        $report.send(Level::$level, move |cell| {
            event!(target: TARGET, Level::$level, cell, $($field,)* $name);
        });
    }};
}

/// The logger of one `ZkConn`. It tracks the current outage and updates the session metrics.
pub(super) struct SessionReporter {
    cell: Arc<str>,
    meters: Arc<Meters>,
    /// It decides which gauge counts the session, if any.
    state: Arc<Mutex<CellState>>,
    outage: Option<Outage>,
    /// Lost leases that were not reported yet, by reason.
    lost: Arc<Mutex<Vec<LostLeases>>>,
}

/// Why a session has ended while its `ZkConn` is open.
#[derive(Clone, Copy)]
pub(super) enum SessionEnd {
    /// The servers no longer have the session.
    Expired,
    /// The driver has given up the session for this reason. The servers may still have it.
    Abandoned(&'static str),
}

/// Leases that were lost for the same reason, collected for one log event.
struct LostLeases {
    reason: Loss,
    count: usize,
    /// The paths of the first [`MAX_LOGGED_PATHS`] leases.
    paths: Vec<ZkPath>,
}

/// A period in which no server of the cell responds.
struct Outage {
    since: Moment,
    /// Why the last dial failed.
    reason: Option<String>,
    is_reported: bool,
    /// Whether a failure of authentication or TLS has been the reason.
    has_credentials_reason: bool,
}

impl SessionReporter {
    pub(super) fn new(cell: String, meters: Arc<Meters>) -> Self {
        SessionReporter {
            cell: cell.into(),
            meters,
            state: Arc::new(Mutex::new(CellState::Unused)),
            outage: None,
            lost: Arc::default(),
        }
    }

    pub(super) fn cell(&self) -> &str {
        &self.cell
    }

    pub(super) fn meters(&self) -> &Arc<Meters> {
        &self.meters
    }

    pub(super) fn state(&self) -> Arc<Mutex<CellState>> {
        self.state.clone()
    }

    pub(super) fn dialling(&self, hosts: &Hosts) {
        if matches!(*self.state.lock(), CellState::Unused | CellState::Expired) {
            self.set_state(CellState::Connecting);
        }
        report!(self, DEBUG, "dialling", hosts = display(hosts.clone()));
    }

    pub(super) fn dial_failed(&mut self, err: &DialError) {
        self.set_state(CellState::Disconnected);
        let outage = self.outage();
        outage.reason = Some(err.why.clone());
        // Other reasons change often while servers restart, and need nobody's attention.
        let needs_attention = err.is_about_credentials || err.has_rejecting_server;
        let is_new_reason = needs_attention && !outage.has_credentials_reason;
        outage.has_credentials_reason |= needs_attention;
        if is_new_reason && outage.is_reported {
            report!(self, WARN, "cell still unreachable", reason = err.why.clone());
        }
        report!(self, DEBUG, "dial failed", reason = err.why.clone());
    }

    /// Reports that the first dial of a connection failed. The address may have a typo.
    pub(super) fn unreached(&mut self, err: &DialError) {
        self.outage().is_reported = true;
        report!(self, WARN, "cell not reached yet", reason = err.why.clone(), advice = err.advice);
    }

    pub(super) fn opened(&mut self, session: &Session) {
        self.set_state(CellState::Connected);
        contain(|| self.meters.opened.increment(1));
        self.end_outage();
        report!(
            self,
            INFO,
            "session opened",
            session = id(session),
            generation = session.generation(),
            timeout_ms = millis(session.timeout())
        );
    }

    pub(super) fn disconnected(&mut self, session: &Session) {
        self.set_state(CellState::Disconnected);
        self.outage();
        report!(self, DEBUG, "disconnected", session = id(session));
    }

    /// Reports that the session leaves `server`, which does not reply.
    pub(super) fn silent(&self, session: &Session, server: &str) {
        report!(self, INFO, "server silent", session = id(session), server = server.to_owned());
    }

    /// Reports that the new session is with `server`, which is in read-only mode.
    pub(super) fn read_only(&self, session: &Session, server: &str) {
        self.set_state(CellState::ReadOnly);
        report!(self, WARN, "read-only session", session = id(session), server = server.to_owned());
    }

    /// Reports that a server has granted a shorter session timeout than before.
    pub(super) fn shortened(&self, session: &Session) {
        let granted = session.timeout().as_millis();
        let session = id(session);
        report!(self, WARN, "session timeout shortened", session = session, timeout_ms = granted);
    }

    pub(super) fn panicked(&self) {
        report!(self, WARN, "connection restarted", reason = "its task has panicked");
    }

    /// Reports that a closed cell could not delete its ephemeral nodes from this shared session.
    pub(super) fn uncleared(&self, err: &Error) {
        let advice = "they stay until the other cells of the session are closed";
        report!(self, WARN, "ephemeral nodes left", reason = err.to_string(), advice = advice);
    }

    pub(super) fn unknown_members(&self) {
        let advice = "set reconfigEnabled=true, and add client ports to the server lines";
        report!(self, WARN, "cannot follow membership changes", advice = advice);
    }

    pub(super) fn resumed(&mut self, session: &Session) {
        self.set_state(CellState::Connected);
        self.end_outage();
        report!(self, DEBUG, "attached again", session = id(session));
    }

    /// Reports that the session has ended, and with it the leases on `paths`.
    pub(super) fn ended(&mut self, session: &Session, end: SessionEnd, paths: Vec<ZkPath>) {
        self.set_state(CellState::Expired);
        self.end_outage();
        match end {
            SessionEnd::Expired => {
                contain(|| self.meters.expired.increment(1));
                report!(self, WARN, "session expired", session = id(session));
            }
            SessionEnd::Abandoned(reason) => {
                report!(self, WARN, "session abandoned", session = id(session), reason = reason);
            }
        }
        for path in paths {
            self.lease_lost(Some(session), &path, Loss::SessionEnded);
        }
    }

    /// Reports that closing the connection has ended the session. `confirmed` indicates whether a server has
    /// confirmed the end.
    pub(super) fn closed(&mut self, session: &Session, confirmed: bool) {
        self.set_state(CellState::Closed);
        report!(self, INFO, "session closed", session = id(session), confirmed = confirmed);
    }

    /// Reports a lost lease. Leases that are lost together share one event per reason.
    pub(super) fn lease_lost(&self, session: Option<&Session>, path: &ZkPath, reason: Loss) {
        contain(|| self.meters.lost_guards.increment(1));
        let mut lost = self.lost.lock();
        let is_first = lost.is_empty();
        match lost.iter_mut().find(|lost| lost.reason == reason) {
            Some(lost) => lost.add(path),
            None => lost.push(LostLeases { reason, count: 1, paths: vec![path.clone()] }),
        }
        let all = self.lost.clone();
        let session = session.map(id);
        let report = move |cell: &str| {
            let all = std::mem::take(&mut *all.lock());
            for lost in all {
                let leases = lost.count;
                let reason = lost.reason;
                warn!(target: TARGET, cell, session, leases, paths = %lost, ?reason, "leases lost");
            }
        };
        // Only the first loss queues a report, which logs all that have been collected when it runs. If it cannot be
        // queued, the list is cleared, so that the next loss tries again.
        if is_first && !self.send(Level::WARN, report) {
            lost.clear();
        }
    }

    /// Reports a retry.
    pub(super) fn retried(&self, request: &Request) {
        let op = request.op.name();
        let path = request.path.clone();
        self.meters.retried(op);
        report!(self, DEBUG, "retrying", op = op, path = display(path));
    }

    /// Reports the outcome of a write whose reply was lost.
    pub(super) fn resolved(&self, request: &Request, outcome: &'static str) {
        let op = request.op.name();
        let path = request.path.clone();
        report!(self, DEBUG, "outcome resolved", op = op, path = display(path), outcome = outcome);
    }

    /// When to report the current outage, if it has not been reported.
    pub(super) fn due(&self) -> Option<Moment> {
        let outage = self.outage.as_ref().filter(|outage| !outage.is_reported)?;
        Some(outage.since.plus(OUTAGE_THRESHOLD))
    }

    /// Reports the current outage if it is due.
    pub(super) fn check_outage(&mut self) {
        if !self.due().is_some_and(Moment::is_past) {
            return;
        }
        let Some(outage) = &mut self.outage else { return };
        outage.is_reported = true;
        let reason = outage.reason.clone().unwrap_or_else(|| "no server responds".into());
        report!(self, WARN, "cell lost", reason = reason);
    }

    /// The current outage. Starts one if there is none.
    fn outage(&mut self) -> &mut Outage {
        self.outage.get_or_insert_with(|| Outage {
            since: Moment::now(),
            reason: None,
            is_reported: false,
            has_credentials_reason: false,
        })
    }

    /// Ends the current outage, because a server responds. Logs the end if the start was logged.
    fn end_outage(&mut self) {
        let Some(outage) = self.outage.take().filter(|outage| outage.is_reported) else { return };
        report!(self, INFO, "cell back", outage_ms = millis(outage.since.elapsed()));
    }

    fn send(&self, level: Level, event: impl FnOnce(&str) + Send + 'static) -> bool {
        let cell = self.cell.clone();
        reports::send(level, move || event(&cell))
    }

    /// Publishes `state`, and moves the count of this session to its gauge.
    fn set_state(&self, state: CellState) {
        let gauge = |state| match state {
            CellState::Connected | CellState::ReadOnly => Some(&self.meters.connected),
            CellState::Connecting | CellState::Disconnected => Some(&self.meters.disconnected),
            _ => None,
        };
        let before = std::mem::replace(&mut *self.state.lock(), state);
        if before != state {
            contain(|| gauge(state).map(|gauge| gauge.increment(1.0)));
            contain(|| gauge(before).map(|gauge| gauge.decrement(1.0)));
        }
    }
}

impl Drop for SessionReporter {
    fn drop(&mut self) {
        self.set_state(CellState::Closed);
    }
}

/// A session id, formatted as servers print it.
fn id(session: &Session) -> DisplayValue<String> {
    display(format!("{:#x}", session.id()))
}

impl LostLeases {
    fn add(&mut self, path: &ZkPath) {
        self.count += 1;
        if self.paths.len() < MAX_LOGGED_PATHS {
            self.paths.push(path.clone());
        }
    }
}

impl fmt::Display for LostLeases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let paths: Vec<&str> = self.paths.iter().map(ZkPath::as_str).collect();
        f.write_str(&paths.join(", "))?;
        match self.count - paths.len() {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}
