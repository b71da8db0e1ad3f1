//! The connection of recipes, whose writes do not wait for replicas.
//!
//! Most of these writes are about sessions, which a promotion ends. A recipe whose promise rests on a persistent
//! node confirms its writes before it returns.

use std::sync::Arc;

use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Ack, ErrorKind, Op, Request, Result, Session, ZkPath};

impl ScopedConn {
    /// Returns a connection whose writes are confirmed by the primary of a replicated cell. The primary alone decides
    /// which contenders hold or wait, so a recipe needs no replication round. Replicas get the writes later.
    ///
    /// The writes of `Grant::multi` are its caller's. They have an `ack`, so they keep it, and their order.
    pub(crate) fn for_recipe(conn: impl Conn) -> Self {
        ScopedConn::new(Arc::new(conn) as Arc<dyn Conn>).with_default_ack(Ack::Primary)
    }

    /// Runs `writes` to the node `path`. On a replicated cell, then waits until replicas have them.
    ///
    /// # Errors
    ///
    /// The errors of `writes`. After them, `NotReplicated`, or `OutcomeUnknown` if the primary was replaced.
    pub(crate) async fn confirmed<T>(
        &self,
        path: &ZkPath,
        writes: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let before = self.session(path).await?;
        let done = writes.await?;
        self.confirm(&before, path).await.map(|()| done)
    }

    /// Waits until replicas have the writes to `path` that were made since `before` was the session.
    pub(crate) async fn confirm(&self, before: &Session, path: &ZkPath) -> Result<()> {
        if before.epoch() == 0 {
            return Ok(());
        }
        let request =
            Request { ack: Some(Ack::EarlierWrites), ..Request::new(Op::Sync, path.clone()) };
        let confirmed = async {
            self.call(request.clone()).await?;
            if self.session(path).await?.epoch() != before.epoch() {
                let why = "the primary was replaced before replicas confirmed it";
                return Err(request.error(ErrorKind::OutcomeUnknown).with_detail(why));
            }
            Ok(())
        };
        confirmed.await.map_err(crate::Error::after_write)
    }
}
