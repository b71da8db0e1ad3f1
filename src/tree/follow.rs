//! Follows a subtree with a recursive watch, and sets the watch again after a session expiry or an error.
//!
//! The cache, live views and `zk shards --watch` share this loop. Each is a [`WatchConsumer`], which decides what
//! to do with events, and which errors are final.

use crate::conn::{Conn, ConnExt as _};
use crate::model::origin::Origin;
use crate::model::{Error, Result, TreeWatch, ZkPath};
use crate::runtime::background::sleep;
use crate::runtime::backoff::Backoff;

/// The user of the watches that [`follow`] sets.
pub trait WatchConsumer: Send {
    /// Handles the events of `watch` until its session ends, or until an error.
    ///
    /// Changes from before this call may have been missed. The consumer resets `backoff` once it considers
    /// the watch healthy.
    fn consume(
        &mut self,
        watch: TreeWatch,
        backoff: &mut Backoff,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Called when there is no watch: after `err`, or without an error after the end of the session.
    fn interrupted(&mut self, err: Option<Error>) -> impl Future<Output = Rewatch> + Send;
}

/// When [`follow`] sets the watch again.
pub enum Rewatch {
    /// Set a new watch at once.
    Now,
    /// Set a new watch after a pause.
    AfterBackoff,
    /// Stop following.
    Never,
}

/// Passes one recursive watch on `root` after another to `consumer`, until it returns [`Rewatch::Never`].
pub async fn follow(
    conn: &dyn Conn,
    root: &ZkPath,
    mut backoff: Backoff,
    mut consumer: impl WatchConsumer,
) {
    // A caller is probably waiting for the first attempt.
    let mut watched = Origin::Direct.scope(conn.watch_tree(root)).await;
    loop {
        let ended = match watched {
            Ok(watch) => consumer.consume(watch, &mut backoff).await,
            Err(err) => Err(err),
        };
        match consumer.interrupted(ended.err()).await {
            Rewatch::Now => {}
            Rewatch::AfterBackoff => sleep(backoff.next_delay()).await,
            Rewatch::Never => return,
        }
        watched = conn.watch_tree(root).await;
    }
}
