//! What a proxy needs to relay frames to a replicated cell: its primary, and confirmation of writes.

use std::sync::Arc;

use super::GlobalConn;
use super::nodes::Term;
use crate::model::{ErrorKind, Moment, Op, Request, Result, ZkPath};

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

    /// Confirms the writes that another session has sent to this primary so far. `paths` are the persistent
    /// nodes among them.
    ///
    /// # Errors
    ///
    /// `WrongEnsemble` if the primary is sealed or replaced, and `NotReplicated` if too few replicas have `paths`
    /// at the deadline.
    pub async fn confirm(self, mut paths: Vec<ZkPath>, deadline: Moment) -> Result<()> {
        let cell = &self.conn.0;
        let route = tokio::time::timeout(deadline.remaining(), cell.next_route()).await;
        let route =
            route.ok().filter(|it| it.identity.term == self.term && it.identity.sealed.is_none());
        let Some(route) = route else {
            return Err(cell.error(ErrorKind::WrongEnsemble, "the primary is sealed or replaced"));
        };
        paths.retain(|path| cell.options.is_replicated(path));
        let request = Request {
            session: Some(route.session.id()),
            ..Request::new(Op::Sync, cell.options.home.clone()).with_deadline(deadline)
        };
        // This write is guarded, so it fails if the primary was sealed before.
        let zxid = cell.announce(&route, &request, &paths).await?;
        let required = match cell.options.required(route.identity.members.len()) {
            own if own == 0 || paths.is_empty() => 0,
            own => own.max(route.identity.require),
        };
        cell.wait_for((self.term, zxid), &paths, |have| have.len() >= required, deadline).await
    }
}
