//! `Sessions`: the sessions of a `ZkConn`, one after the other. A session can outlive many network connections.
//!
//! A session with a server in read-only mode is special, because no quorum knows it. So it proves nothing and gets no
//! lease, and it cannot move: it ends with its connection, or when a writable server is found. Watches and caches see
//! an ordinary expiry, and start again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::conn::zk::keeper::Keeper;
use crate::model::{ErrorKind, Moment, Op, Request, Result, Session, SessionSender, SessionState};

/// The current session, if there is one.
#[derive(Default)]
pub(crate) struct Sessions {
    live: Option<LiveSession>,
    /// How many sessions have been opened.
    generation: u64,
    /// How many of them were not read-only.
    writable: Arc<AtomicU64>,
}

/// A session that has not ended, as far as this process knows.
struct LiveSession {
    session: Session,
    sender: SessionSender,
    /// The features of its server, if that is ClickHouse Keeper.
    keeper: Option<Keeper>,
    /// When the last connection broke; `None` while connected.
    disconnected_at: Option<Moment>,
}

impl Sessions {
    /// The current session; `None` before the first one, and after a session has ended.
    pub(crate) fn current(&self) -> Option<&Session> {
        self.live.as_ref().map(|live| &live.session)
    }

    /// The id of the current session, or 0.
    pub(crate) fn id(&self) -> i64 {
        self.current().map_or(0, Session::id)
    }

    /// Publishes facts about the current session. Its state changes only through the other methods.
    pub(crate) fn sender(&self) -> Option<&SessionSender> {
        self.live.as_ref().map(|live| &live.sender)
    }

    /// Starts the session `id`, which a server has granted to a request that was sent at `sent`.
    pub(crate) fn open(
        &mut self,
        cell: &str,
        id: i64,
        timeout: Duration,
        sent: Moment,
    ) -> (&SessionSender, &Session) {
        debug_assert!(self.live.is_none(), "a session is replaced without having ended");
        self.generation += 1;
        let (sender, session) = Session::channel(cell, id, timeout, self.generation, sent);
        let live =
            self.live.insert(LiveSession { session, sender, keeper: None, disconnected_at: None });
        (&live.sender, &live.session)
    }

    /// Notes that the session that has just been opened is not read-only.
    pub(crate) fn mark_writable(&self) {
        self.writable.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a condition that holds until the next session is opened that is not read-only.
    pub(crate) fn until_next_writable(&self) -> impl Fn() -> bool + Send + 'static {
        let writable = self.writable.clone();
        let before = writable.load(Ordering::Relaxed);
        move || writable.load(Ordering::Relaxed) == before
    }

    /// Notes that the session is connected again, with a commit that was sent at `sent`. Returns the session.
    pub(crate) fn resume(&mut self, sent: Moment) -> Option<&Session> {
        let live = self.live.as_mut()?;
        live.disconnected_at = None;
        live.sender.committed(sent);
        live.sender.set(SessionState::Connected);
        Some(&live.session)
    }

    /// Notes the features of the session's new server.
    pub(crate) fn set_keeper(&mut self, keeper: Option<Keeper>) {
        let Some(live) = &mut self.live else { return };
        if keeper.is_some() {
            live.sender.mark_keeper();
        }
        live.keeper = keeper;
    }

    /// Notes that the quorum has committed a request that was sent at `sent`, which proves that the session was alive.
    pub(crate) fn committed(&self, sent: Moment) {
        if let Some(live) = &self.live {
            live.sender.committed(sent);
        }
    }

    pub(crate) fn disconnected(&mut self, now: Moment) {
        if let Some(live) = &mut self.live {
            live.disconnected_at.get_or_insert(now);
            live.sender.set(SessionState::Disconnected);
        }
    }

    /// Whether the session has had no connection for its whole timeout.
    ///
    /// By then its leases have expired, and a quorum elsewhere would have expired the session.
    pub(crate) fn is_overdue(&self, now: Moment) -> bool {
        let Some(live) = &self.live else { return false };
        live.disconnected_at.is_some_and(|since| since.plus(live.session.timeout()) <= now)
    }

    /// Ends the session with the final `state`.
    pub(crate) fn end(&mut self, state: SessionState) {
        if let Some(live) = self.live.take() {
            live.sender.set(state);
        }
    }

    /// Rejects a request that the current session or its server cannot execute.
    pub(crate) fn check(&self, request: &Request) -> Result<()> {
        request.check_session(self.id())?;
        let Some(LiveSession { session, keeper, .. }) = &self.live else { return Ok(()) };
        // A pinned read decides a write. From stale data, its caller could conclude that no write is needed.
        // A recipe may still ask for its session, to see that it is read-only.
        let needs_quorum = request.op.is_write()
            || (request.route.pin.is_some() && !matches!(request.op, Op::Session))
            || matches!(request.op, Op::Sync | Op::Lease { .. });
        if needs_quorum && session.is_read_only() {
            let why = "the server has no quorum, and is in read-only mode; start more servers of this ensemble";
            return Err(request.error(ErrorKind::ReadOnly).with_detail(why).for_lack_of_quorum());
        }

        keeper.as_ref().map_or(Ok(()), |keeper| keeper.check(request))
    }

    /// Whether the server is not known to lack multi-reads in ZooKeeper's format.
    pub(crate) fn has_multi_read(&self) -> bool {
        self.live.as_ref().is_none_or(|live| live.keeper.is_none())
    }

    /// Whether a watcher of the client crate may be dropped before it has fired.
    pub(crate) fn can_remove_watches(&self) -> bool {
        self.live.as_ref().and_then(|live| live.keeper.as_ref()).is_none_or(Keeper::removes_watches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ZkPath;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    fn a_request_for_an_ended_session_is_not_sent_in_the_next_one() {
        let mut sessions = Sessions::default();
        let mut request = Request::new(Op::Sync, ZkPath::root());
        request.session = Some(7);
        let first = sessions.open("nyc", 7, TIMEOUT, Moment::now()).1.clone();
        assert!(sessions.check(&request).is_ok());
        sessions.end(SessionState::Expired);
        assert_eq!(first.state(), SessionState::Expired);
        assert_eq!(sessions.open("nyc", 8, TIMEOUT, Moment::now()).1.generation(), 2);
        assert_eq!(sessions.check(&request).unwrap_err().kind(), ErrorKind::SessionExpired);
    }

    #[test]
    fn a_read_only_session_rejects_what_needs_a_quorum() {
        let mut sessions = Sessions::default();
        sessions.open("nyc", 7, TIMEOUT, Moment::now()).0.mark_read_only();
        let check = |op| sessions.check(&Request::new(op, ZkPath::root()));
        assert!(check(Op::Acl).is_ok());
        assert_eq!(check(Op::Sync).unwrap_err().kind(), ErrorKind::ReadOnly);
        let pinned = Request::new(Op::Acl, ZkPath::root()).for_decision();
        assert_eq!(sessions.check(&pinned).unwrap_err().kind(), ErrorKind::ReadOnly);
    }

    #[test]
    fn an_outage_counts_from_the_first_break_until_the_resume() {
        let mut sessions = Sessions::default();
        let start = Moment::now();
        sessions.open("nyc", 7, TIMEOUT, start);
        sessions.disconnected(start);
        sessions.disconnected(start.plus(TIMEOUT / 2));
        assert!(!sessions.is_overdue(start.plus(TIMEOUT / 2)));
        assert!(sessions.is_overdue(start.plus(TIMEOUT)));
        sessions.resume(start);
        assert!(!sessions.is_overdue(start.plus(TIMEOUT)));
    }
}
