//! `IdlePlace`: a line of surplus workers, so that a new item does not wake all of them.
//!
//! A worker joins the line when another worker has taken an item that woke both. It leaves when it gets an item.
//!
//! | worker | waits for |
//! |---|---|
//! | not in the line | a change of the queue, and looks at once |
//! | the first two in the line | a change of the queue, and looks after a pause, so that it seldom races |
//! | the others | one of the two workers before it to leave; or a change of the queue and a long, random pause |
//!
//! So a backlog wakes the workers one after another. The line only saves requests: claims alone decide who gets an
//! item. The random pauses grow with the line, so that its workers together look about once a second while the queue
//! changes. That finds the items if the first two are frozen or dead.

use std::pin::pin;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};

use super::Queue;
use crate::runtime::backoff;
use crate::runtime::join::try_join_all;

use crate::conn::ConnExt as _;
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::scoped::ScopedConn;
use crate::model::{CreateOptions, Error, ErrorKind, Mode, Result, Session, ZkPath};
use crate::recipes::common::{Json as _, Owner, directory, random_id, watched_read};
use crate::runtime::background::sleep;

/// How many workers of the line watch the queue.
const WATCHERS: usize = 2;
/// The shortest head start that they give to workers outside the line. The longest is twice as long.
const HEAD_START: Duration = Duration::from_millis(100);

/// The longest pause of the other workers, for each worker in the line.
const PAUSE_PER_WORKER: Duration = Duration::from_secs(2);
/// The longest pause in a line of any length.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// A worker's place in the line. Dropping it leaves the line.
pub(super) struct IdlePlace {
    conn: ScopedConn,
    session: Session,
    dir: ZkPath,
    name: String,
    is_watcher: bool,
    /// Completes when one of the two workers before this one has left; `None` if the line must be read.
    ahead_left: Option<BoxFuture<'static, ()>>,
    longest_pause: Duration,
    _node: OwnedNode,
}

impl IdlePlace {
    /// Joins the line in `dir`.
    pub(super) async fn join(queue: &Queue, dir: &ZkPath) -> Result<Self> {
        let session = queue.conn.session(dir).await?;
        let conn = queue.conn.clone().with_session(&session);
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
            ahead_left: None,
            longest_pause: Duration::ZERO,
            _node: node,
        })
    }

    /// Waits until this worker should look for items. `changed` completes when the queue may have changed.
    ///
    /// # Errors
    ///
    /// After any error the place is of no use.
    pub(super) async fn wait(&mut self, changed: impl Future) -> Result<()> {
        if self.session.state().is_over() {
            return Err(Error::new("take", &self.dir, ErrorKind::SessionExpired));
        }
        if self.is_watcher {
            changed.await;
            sleep(backoff::between(HEAD_START, 2 * HEAD_START)).await;
            return Ok(());
        }
        self.read_line().await?;
        let pause = backoff::up_to(self.longest_pause);
        let mut overdue = pin!(changed.then(|_| sleep(pause)));
        while let Some(ahead_left) = &mut self.ahead_left {
            tokio::select! {
                () = ahead_left => self.ahead_left = None,
                () = &mut overdue => break,
            }
            self.read_line().await?;
        }
        Ok(())
    }

    /// Makes this worker a watcher, or sets `ahead_left`.
    async fn read_line(&mut self) -> Result<()> {
        while self.ahead_left.is_none() {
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
                self.ahead_left = Some(watched_read::any_due(hints).boxed());
                self.longest_pause = PAUSE_PER_WORKER.mul_f64(names.len() as f64).min(MAX_PAUSE);
            }
        }
        Ok(())
    }
}
