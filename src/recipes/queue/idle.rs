//! `IdlePlace`: a line of surplus workers, so that a new item does not wake all of them.
//!
//! A worker joins the line when another worker has taken an item that woke both. It leaves when it gets an item.
//!
//! | worker | waits for |
//! |---|---|
//! | not in the line | a change of the queue, and looks at once |
//! | the first two in the line | a change of the queue, and looks after a pause, so that it seldom races |
//! | the others | one of the two workers before it to leave |
//!
//! So a backlog wakes the workers one after another. The line only saves requests: claims alone decide who gets an
//! item, and each worker also looks about twice a minute, in case the first two are frozen.

use std::time::Duration;

use futures::future::try_join_all;

use super::Queue;
use super::backlog::stale;
use crate::conn::ConnExt as _;
use crate::conn::bound::BoundConn;
use crate::conn::engine::owned_node::OwnedNode;
use crate::model::{CreateOptions, Error, ErrorKind, Mode, Session, ZkPath};
use crate::recipes::common::{
    Json as _, Owner, PrimaryAckConn, directory, random_id, watched_read,
};
use crate::runtime::background::sleep;

/// How many workers of the line watch the queue.
const WATCHERS: usize = 2;
/// The shortest head start that they give to workers outside the line. The longest is twice as long.
const HEAD_START: Duration = Duration::from_millis(100);

/// A worker's place in the line. Dropping it leaves the line.
pub(super) struct IdlePlace {
    conn: BoundConn<PrimaryAckConn>,
    session: Session,
    dir: ZkPath,
    name: String,
    is_watcher: bool,
    _node: OwnedNode,
}

impl IdlePlace {
    /// Joins the line in `dir`.
    pub(super) async fn join(queue: &Queue, dir: &ZkPath) -> Result<Self, Error> {
        let session = queue.primary.session(dir).await?;
        let conn = BoundConn::new(queue.primary.clone(), &session);
        let id = random_id();
        let prefix = dir.child(&format!("{id}-"));
        let options = CreateOptions::from(Mode::EphemeralSequential)
            .with_acl(queue.acl.clone())
            .with_id(id.as_str());
        let create =
            || OwnedNode::create(&conn, &session, &prefix, Owner::here(&id).to_json(), &options);
        let (node, path, _) = match create().await {
            Err(err) if err.kind() == ErrorKind::NoNode => {
                directory::make(&conn, dir, "", &queue.acl, Mode::Container).await?;
                create().await?
            }
            created => created?,
        };
        Ok(IdlePlace {
            conn,
            session,
            dir: dir.clone(),
            name: path.name().to_owned(),
            is_watcher: false,
            _node: node,
        })
    }

    /// Waits until this worker should look for items. `changed` completes when the queue may have changed.
    ///
    /// # Errors
    ///
    /// After any error the place is of no use.
    pub(super) async fn wait(&mut self, changed: impl Future) -> Result<(), Error> {
        if self.session.state().is_over() {
            return Err(Error::new("take", &self.dir, ErrorKind::SessionExpired));
        }
        if self.is_watcher {
            changed.await;
            sleep(HEAD_START.mul_f64(1.0 + fastrand::f64())).await;
            return Ok(());
        }
        tokio::select! {
            advanced = self.advance() => advanced,
            () = stale(None) => Ok(()),
        }
    }

    /// Waits until this worker is one of the watchers.
    async fn advance(&mut self) -> Result<(), Error> {
        loop {
            let mut names = self.conn.children(&self.dir).await?.names;
            // Any order will do if all workers agree on it, so a full sequence counter does no harm.
            names.sort_by(|one, other| one.rsplit('-').cmp(other.rsplit('-')));
            let position = names.iter().position(|name| *name == self.name);
            let position =
                position.ok_or_else(|| Error::new("take", &self.dir, ErrorKind::Revoked))?;
            let Some(skipped) = position.checked_sub(WATCHERS) else {
                self.is_watcher = true;
                return Ok(());
            };
            let ahead = names.iter().skip(skipped).take(WATCHERS);
            let ahead = try_join_all(
                ahead.map(|name| watched_read::exists(&self.conn, self.dir.child(name))),
            )
            .await?;
            if ahead.iter().all(|(stat, _)| stat.is_some()) {
                let hints: Vec<_> = ahead.into_iter().map(|(_, hint)| hint).collect();
                watched_read::any_due(hints).await;
            }
        }
    }
}
