//! What a proxy needs to relay frames to a replicated cell: its primary, and confirmation of writes.

use std::sync::Arc;

use super::GlobalConn;
use super::nodes::Term;
use super::route::Route;
use super::witness::Purpose;
use crate::model::{DEFAULT_TIMEOUT, ErrorKind, Moment, Op, Request, Result, ZkPath};

/// The primary of a replicated cell, until the next promotion.
#[derive(Clone)]
pub struct Primary {
    conn: Arc<GlobalConn>,
    /// The position of the primary in the list of ensembles.
    pub index: usize,
    term: Term,
}

impl Primary {
    /// Waits until `conn` has verified a primary.
    pub async fn of(conn: &Arc<GlobalConn>) -> Primary {
        conn.0.start();
        let route = conn.0.next_route().await;
        Primary { conn: conn.clone(), index: route.index, term: route.identity.term }
    }

    /// Returns the epoch of this primary.
    pub fn epoch(&self) -> u64 {
        self.term.epoch
    }

    /// Waits until another primary has been promoted.
    pub async fn replaced(&self) {
        self.conn.0.term_ended(self.term).await;
    }

    /// Checks that a session that has just connected to this primary may read there.
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if the primary was replaced, and `NotSent` if too few replicas have shown the contrary at
    /// the deadline, or after 10 s.
    pub async fn check_session(&self, deadline: Moment) -> Result<()> {
        let cell = &self.conn.0;
        let deadline = deadline.min(Moment::after(DEFAULT_TIMEOUT));
        // This waits for a route, and has the reason if there is none.
        let session = Request::new(Op::Session, cell.options.home.clone()).with_deadline(deadline);
        cell.call(session, None).await?;
        let route = self.route(deadline).await?;
        if cell.options.allow_stale_reads {
            return Ok(());
        }
        cell.check_term(&route, Purpose::Session, deadline).await
    }

    /// Checks that a session that was just resumed on this primary may use its ephemeral nodes.
    ///
    /// Their creation may never have been confirmed, and a lock recipe looks for its node after a lost reply.
    ///
    /// # Errors
    ///
    /// The errors of [`check_session`](Self::check_session).
    pub async fn check_resumed(&self, deadline: Moment) -> Result<()> {
        let cell = &self.conn.0;
        let route = self.route(deadline).await?;
        if !cell.options.allow_stale_reads && route.identity.require > 0 {
            // `check_session` has asked as many replicas.
            return Ok(());
        }
        cell.check_grant(&route, deadline.min(Moment::after(DEFAULT_TIMEOUT))).await
    }

    /// Confirms the writes that another session has sent to this primary so far.
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if the primary is sealed or replaced, and `NotReplicated` or `NotSent` if too few replicas
    /// have confirmed the writes at the deadline.
    pub async fn confirm(self, writes: RelayedWrites, deadline: Moment) -> Result<()> {
        let cell = &self.conn.0;
        let route = self.route(deadline).await?;
        if route.identity.sealed.is_some() {
            return Err(cell.error(ErrorKind::WrongEnsemble, "the primary is sealed"));
        }
        let RelayedWrites { mut paths, creates_ephemeral } = writes;
        paths.retain(|path| cell.options.is_replicated(path));
        let request = Request {
            session: Some(route.session.id()),
            ..Request::new(Op::Sync, cell.options.home.clone()).with_deadline(deadline)
        };
        let required = if paths.is_empty() { 0 } else { cell.required(&route) };
        let confirmed = async {
            // This write is guarded, so it fails if the primary was sealed before.
            let zxid = cell.announce(&route, &request, &paths).await?;
            cell.wait_for((self.term, zxid), &paths, |have| have.len() >= required, deadline).await
        };
        if creates_ephemeral && required == 0 {
            return tokio::try_join!(confirmed, cell.check_grant(&route, deadline)).map(drop);
        }
        confirmed.await
    }

    /// Returns the route, if it still leads to this primary.
    async fn route(&self, deadline: Moment) -> Result<Arc<Route>> {
        let cell = &self.conn.0;
        let route = tokio::time::timeout(deadline.remaining(), cell.next_route()).await;
        let route = route.ok().filter(|it| it.identity.term == self.term);
        route.ok_or_else(|| cell.error(ErrorKind::WrongEnsemble, "the primary is down or replaced"))
    }
}

/// Writes that a proxy has relayed to a primary.
#[derive(Debug, Default)]
pub struct RelayedWrites {
    /// The persistent nodes that were written.
    pub paths: Vec<ZkPath>,
    /// Whether an ephemeral node was created, which may be a lock.
    pub creates_ephemeral: bool,
}
