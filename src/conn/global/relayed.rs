//! What a proxy needs to read from a replicated cell: its primary.

use std::sync::Arc;

use super::GlobalConn;
use super::nodes::Term;
use super::route::Route;
use super::witness::Purpose;
use crate::model::{DEFAULT_TIMEOUT, ErrorKind, Moment, Op, Request, Result};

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

    /// Returns the route, if it still leads to this primary.
    async fn route(&self, deadline: Moment) -> Result<Arc<Route>> {
        let cell = &self.conn.0;
        let route = tokio::time::timeout(deadline.remaining(), cell.next_route()).await;
        let route = route.ok().filter(|it| it.identity.term == self.term);
        route.ok_or_else(|| cell.error(ErrorKind::WrongEnsemble, "the primary is down or replaced"))
    }
}
