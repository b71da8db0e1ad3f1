//! `Waiter`: a contender between the creation of its node and its grant, used by several recipes.
//!
//! A waiter waits for other nodes, and fails when its own node or session ends.

use std::time::Duration;

use super::blocking_call::WaitLimit;
use super::grant::{Grant, loss_error};
use super::guard::Guard;
use super::retry::LONG_PAUSE;
use super::token::Token;
use crate::conn::engine::owned_node::{Created, OwnedNode};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt, Pending, lease_from};
use crate::model::{
    DEFAULT_TIMEOUT, Error, ErrorKind, Lease, LeaseFrom, Op, Reply, Request, Result, Session, Stat,
    ZkPath,
};
use crate::runtime::background::{or_pending, sleep};
use crate::runtime::backoff;

/// Why a waiter lists the directory again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Woken {
    /// The awaited event happened, such as the deletion of the node ahead.
    ByEvent,
    /// The recheck interval passed, or the watch could not be set.
    ForRecheck,
}

/// A contender that has created its node, before its grant. Dropping it deletes the node.
pub(crate) struct Waiter {
    pub(crate) conn: ScopedConn,
    pub(crate) session: Session,
    pub(crate) limit: WaitLimit,
    pub(crate) path: ZkPath,
    pub(crate) stat: Stat,
    pub(crate) own_node: OwnedNode,
    /// Reports the end of this client's node, once it is watched.
    lease: Option<Lease>,
}

impl Waiter {
    /// Awaits `created`, and returns the waiter for that node.
    ///
    /// # Errors
    ///
    /// The errors of the create. `SessionExpired` if the node belongs to a later session.
    pub(crate) async fn new(
        conn: &ScopedConn,
        session: &Session,
        limit: &WaitLimit,
        created: impl Future<Output = Result<Created>>,
    ) -> Result<Self> {
        let (own_node, path, stat) = match created.await {
            Ok(created) => created,
            Err(err) => return Err(explain_loss(conn, session, err).await),
        };
        if !session.owns(&stat) {
            return Err(limit.error(ErrorKind::SessionExpired));
        }
        let conn = conn.clone();
        let session = session.clone();
        let limit = limit.clone();
        Ok(Waiter { conn, session, limit, path, stat, own_node, lease: None })
    }

    /// Returns the waiter for the existing node at `limit.path`, which was read with `stat`.
    pub(crate) fn existing(
        conn: &ScopedConn,
        session: &Session,
        limit: &WaitLimit,
        stat: Stat,
    ) -> Self {
        let own_node = OwnedNode::new(conn.clone(), session, &limit.path, &stat);
        let conn = conn.clone();
        let session = session.clone();
        let limit = limit.clone();
        let path = limit.path.clone();
        Waiter { conn, session, limit, path, stat, own_node, lease: None }
    }

    /// Turns the waiter into the guard of its grant.
    pub(crate) fn into_guard(self, lease: Lease, token: Token) -> Guard {
        Guard::new(Grant { conn: self.conn, lease, token }, self.own_node)
    }

    /// Deletes this client's node. A deletion that is not confirmed in time continues in the background.
    pub(crate) async fn delete_node(&mut self) {
        tokio::select! {
            _ = self.own_node.delete() => {}
            () = sleep(DEFAULT_TIMEOUT) => {}
        }
    }

    /// Watches this client's node from now on.
    pub(crate) async fn watch(&mut self) {
        self.lease = self.own_node.watch().await;
    }

    /// Like [`watch`](Self::watch), with a lease that the caller already has.
    pub(crate) fn watched_by(mut self, lease: Option<Lease>) -> Self {
        if let Some(lease) = &lease {
            self.own_node.set_lease(lease);
        }
        Waiter { lease, ..self }
    }

    /// Waits until `next` is deleted or changed. `ahead` describes the wait in a `Timeout` error, and must need no
    /// later reply than that of the watch.
    ///
    /// A lost watch delays the waiter by at most about one session timeout; then it reads again.
    ///
    /// # Errors
    ///
    /// This client's node is deleted, or the session has ended.
    pub(crate) async fn until_deleted(
        &self,
        next: &ZkPath,
        ahead: impl Future<Output = String>,
    ) -> Result<Woken> {
        let watched = self.conn.exists_watch(next).start();
        let deleted = async {
            let watched = watched.await;
            let ahead = ahead.await;
            // Without a reason, a timeout would be reported as an outage.
            if watched.as_ref().is_err_and(|err| {
                matches!(err.kind(), ErrorKind::NoAuth | ErrorKind::TooManyWatches)
            }) {
                self.limit.set_wait_reason(&ahead);
            }
            if let (Some(stat), watch) = watched? {
                // A persistent node blocks the queue forever, as it does for clients of other systems.
                let advice = if stat.is_ephemeral() {
                    ""
                } else {
                    ", which is not ephemeral: delete it if it is not in use"
                };
                self.limit.set_wait_reason(format!("{ahead}{advice}"));
                watch.await;
            }
            Ok(())
        };
        self.until(deleted).await
    }

    /// Waits for `event`, or for about a session timeout: then the caller must read again.
    ///
    /// # Errors
    ///
    /// This client's node is deleted, or the session has ended.
    pub(crate) async fn until(&self, event: impl Future<Output = Result<()>>) -> Result<Woken> {
        let err = tokio::select! {
            biased;
            err = self.lost() => return Err(explain_loss(&self.conn, &self.session, err).await),
            event = event => match event {
                Ok(()) => return Ok(Woken::ByEvent),
                Err(err) => err,
            },
            () = sleep(recheck_interval(&self.session)) => return Ok(Woken::ForRecheck),
        };
        // If the node cannot be watched, the caller polls the directory instead.
        match err.kind() {
            ErrorKind::NoAuth => self.pause_for_hidden_node(err).await?,
            _ => self.pause_after(err).await?,
        }
        Ok(Woken::ForRecheck)
    }

    /// Waits until this client's node is deleted or the session ends, and returns the error for that.
    pub(crate) async fn lost(&self) -> Error {
        tokio::select! {
            biased;
            loss = or_pending(self.lease.as_ref().map(Lease::lost)) => {
                loss_error(self.limit.op, &self.path, loss)
            }
            _ = self.session.lost() => self.error(ErrorKind::SessionExpired),
        }
    }

    /// Sleeps for `wait`.
    ///
    /// # Errors
    ///
    /// This client's node is deleted, or the session has ended.
    pub(crate) async fn pause(&self, wait: Duration) -> Result<()> {
        tokio::select! {
            biased;
            err = self.lost() => Err(explain_loss(&self.conn, &self.session, err).await),
            () = sleep(wait) => Ok(()),
        }
    }

    /// Runs [`WaitLimit::pause_after`], unless this client's node is lost.
    ///
    /// # Errors
    ///
    /// `err`, if the call must not retry. This client's node is deleted, or the session has ended.
    pub(crate) async fn pause_after(&self, err: Error) -> Result<()> {
        match err.kind() {
            // The directory is gone, and this client's node with it.
            ErrorKind::NoNode => Err(self.why_missing().await),
            _ => self.unless_lost(self.limit.pause_after(&self.conn, err)).await,
        }
    }

    /// Like [`pause_after`](Self::pause_after), for the `NoAuth` of a node that the caller waits for.
    ///
    /// The directory must be readable, but that node need not be, because the caller can poll the directory.
    pub(crate) async fn pause_for_hidden_node(&self, denial: Error) -> Result<()> {
        self.unless_lost(self.limit.pause_for(LONG_PAUSE, denial)).await
    }

    /// Awaits `pause`. A loss ends it, but does not replace the error of a pause that fails at once.
    async fn unless_lost(&self, pause: impl Future<Output = Result<()>>) -> Result<()> {
        tokio::select! {
            biased;
            paused = pause => paused,
            err = self.lost() => Err(explain_loss(&self.conn, &self.session, err).await),
        }
    }

    /// Acquires a lease on this client's node, which the caller has just seen.
    ///
    /// # Errors
    ///
    /// This client's node is deleted, or the session has ended.
    pub(crate) async fn lease(&mut self) -> Result<Lease> {
        self.lease_from(LeaseFrom::LastWrite).await
    }

    /// Like [`lease`](Self::lease), with the proof `from`.
    pub(crate) async fn lease_from(&mut self, from: LeaseFrom) -> Result<Lease> {
        loop {
            match lease_from(&self.conn, &self.path, &self.stat, from).await {
                Ok(lease) if lease.is_valid() => return Ok(lease),
                // A lease counts from when its proving write was sent, so after a slow reply it has expired already.
                // The empty pause ends the retries if the node or the session is lost.
                Ok(_) => self.pause(Duration::ZERO).await?,
                Err(err) if err.kind() == ErrorKind::NoNode => {
                    // Another client may have a node of the same name now.
                    self.own_node.disown();
                    return Err(self.why_missing().await);
                }
                Err(err) => self.pause_after(err).await?,
            }
        }
    }

    /// Why this client's node is not listed: the session has ended, or another client deleted the node.
    pub(crate) async fn why_missing(&self) -> Error {
        explain_loss(&self.conn, &self.session, self.error(ErrorKind::Revoked)).await
    }

    /// Returns an error with the path of this client's node.
    pub(crate) fn error(&self, kind: ErrorKind) -> Error {
        Error::new(self.limit.op, &self.path, kind)
    }
}

/// Turns `Revoked` into `SessionExpired` if `session`, to which `conn` is bound, has ended.
///
/// Servers can report a deletion before the expiry that caused it.
pub(crate) async fn explain_loss(conn: &ScopedConn, session: &Session, err: Error) -> Error {
    if err.kind() != ErrorKind::Revoked {
        return err;
    }
    // This request fails if the session has ended.
    let synced = conn.sync(err.path()).await;
    if session.state().is_over() || synced.is_err_and(|err| err.rules().ends_session) {
        Error::new(err.op(), err.path(), ErrorKind::SessionExpired)
    } else {
        err
    }
}

/// Wraps `conn` with a timeout of two session timeouts, so that it has time to resolve a lost write reply.
pub(crate) fn with_long_timeout(conn: &ScopedConn, session: &Session) -> ScopedConn {
    conn.clone().with_timeout(session.timeout() * 2)
}

/// Returns the session in which the caller is going to write `path`. A read server refuses that at once.
pub(crate) async fn session_for_writes(conn: &dyn Conn, path: &ZkPath) -> Result<Session> {
    session_of(conn, Request::new(Op::Session, path.clone()).for_decision()).await
}

/// Fails at once if `path` is at a read server. Recipes call it if they read before their first write.
pub(crate) async fn check_writable(conn: &dyn Conn, path: &ZkPath) -> Result<()> {
    session_for_writes(conn, path).await.map(drop)
}

/// Sends the `sync` before a read that decides a write to `path`. A read server refuses that at once.
pub(crate) fn sync_for_writes(conn: &dyn Conn, path: &ZkPath) -> Pending<Reply> {
    conn.call(Request::new(Op::Sync, path.clone()).for_decision())
}

/// Like [`session_for_writes`] for `limit.path`, by the deadline of `limit`.
pub(crate) async fn wait_for_session(conn: &ScopedConn, limit: &WaitLimit) -> Result<Session> {
    let request = Request::new(Op::Session, limit.path.clone()).no_later_than(limit.deadline);
    session_of(conn, request.for_decision()).await
}

async fn session_of(conn: &dyn Conn, request: Request) -> Result<Session> {
    let path = request.path.clone();
    match conn.call(request).await? {
        Reply::Session(session) => Ok(session),
        _ => Err(Error::new("session", &path, ErrorKind::Unexpected)),
    }
}

/// How long to wait at most for an event before reading again: about a session timeout.
pub(crate) fn recheck_interval(session: &Session) -> Duration {
    backoff::about(session.timeout())
}
