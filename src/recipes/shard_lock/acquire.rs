//! `ShardLock::acquire`: a worker creates its node, and waits until a record lists it.
//!
//! ```text
//!               no holder is left                  the wait time is over
//!   join ──▶ waits for the holders ──▶ waits for more workers ──▶ publishes ──▶ listed
//!                      ▲                          │                              ▲
//!                      └───── without this worker ┴ another waiter publishes ────┘
//! ```

use std::time::Duration;

use super::generation::{Listing, Record, WORKER, node_of, read_workers};
use super::guard::ShardGuard;
use super::shard::Assignment;
use super::{OP, ShardLock};
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt};
use crate::model::{
    CreateOptions, DEFAULT_TIMEOUT, Error, ErrorKind, Mode, Moment, Multi, MultiReply, Position,
    Result, Stat, Version, ZkPath, if_exists,
};
use crate::recipes::common::layouts::node_kind::SHARD_GENERATION;
use crate::recipes::common::topo_paths::check_not_topo_lock;
use crate::recipes::common::{
    Hint, Json, LockMode, Owner, Token, WaitLimit, Waiter, directory, random_id, wait_for_session,
    watched_read,
};
use crate::runtime::background::sleep;
use crate::runtime::backoff;

/// How often a worker tries to create its node.
const MAX_JOIN_ATTEMPTS: u32 = 100;
/// Each waiter publishes this much later than the one before it, so that usually only one reads all workers.
const STAGGER: Duration = Duration::from_millis(10);

impl ShardLock {
    /// Joins with a new node, and waits for a range.
    pub(super) async fn acquire_once(&self, limit: &WaitLimit) -> Result<ShardGuard> {
        check_not_topo_lock(&self.conn, &limit.path).await?;
        let mut worker = self.join(limit).await?;
        worker.waiter.watch().await;
        let Publication { record, index, zxid } = loop {
            match worker.step().await {
                Ok(Some(publication)) => break publication,
                Ok(None) => {}
                Err(err) => worker.waiter.pause_after(err).await?,
            }
        };
        let WaitingWorker { mut waiter, dir, owner, .. } = worker;
        let lease = waiter.lease().await?;
        let token = Token::of(&waiter.session, LockMode::Exclusive, zxid);
        let path = limit.path.clone();
        let assignment = Assignment { path, dir, record, index, owner, acl: self.acl.clone() };
        ShardGuard::new(waiter.into_guard(lease, token), assignment)
    }

    /// Creates this worker's node.
    async fn join(&self, limit: &WaitLimit) -> Result<WaitingWorker> {
        let path = &limit.path;
        let dir = path.child(SHARD_GENERATION);
        let retry_until = Moment::after(DEFAULT_TIMEOUT);
        for attempt in 0..MAX_JOIN_ATTEMPTS {
            backoff::after_conflicts(attempt, Duration::MAX).await;
            // The session may have ended in an earlier attempt.
            let session = wait_for_session(&self.conn, limit).await?;
            let conn = self.conn.clone().with_session(&session);
            let owner = Owner::here(&random_id());
            let joined = async {
                let options = self.options(Mode::Ephemeral).with_id(owner.id.as_str());
                let steps = self.missing_parents(&conn, path, &dir).await?;
                let steps =
                    steps.create(node_of(&dir, WORKER, &owner.id), owner.to_json(), options);
                let created = OwnedNode::create_last(&conn, &session, steps);
                Waiter::new(&conn, &session, limit, created).await
            };
            let err = match joined.await {
                Ok(waiter) => {
                    let wait_time = self.wait_time;
                    return Ok(WaitingWorker { waiter, dir, owner, wait_time, publish_at: None });
                }
                Err(err) => err,
            };
            match err.kind() {
                // Another worker has created the parents.
                ErrorKind::NodeExists => {}
                ErrorKind::NoNode => self.check_parent(&conn, path).await?,
                ErrorKind::SessionExpired if attempt == 0 => {}
                // The connection deletes the node, if there is one. The next node has another id.
                _ if err.may_have_applied() && !retry_until.is_past() => {}
                _ => return Err(err),
            }
        }
        Err(limit.error(ErrorKind::Contended).with_detail("another client keeps deleting the path"))
    }

    /// Returns the creates of `path` and `dir`, as far as they are missing. Refuses a path with other children.
    async fn missing_parents(
        &self,
        conn: &ScopedConn,
        path: &ZkPath,
        dir: &ZkPath,
    ) -> Result<Multi> {
        let options = self.options(Mode::Persistent);
        let Some(children) = if_exists(conn.children(path).await)? else {
            return Ok(Multi::new().create(path, "", &options).create(dir, "", &options));
        };
        match children.names.iter().find(|name| *name != SHARD_GENERATION) {
            // It may belong to a lock of another kind, whose holders this one would not wait for.
            Some(other) => Err(Error::new(OP, path, ErrorKind::BadArguments).with_detail(format!(
                "it has the child {other:?}, but a shard lock needs a path of its own; choose another path"
            ))),
            None if children.names.is_empty() => Ok(Multi::new().create(dir, "", &options)),
            None => Ok(Multi::new()),
        }
    }

    fn options(&self, mode: Mode) -> CreateOptions {
        CreateOptions::from(mode).with_acl(self.acl.clone())
    }

    /// Returns an error if `path` cannot be created. Of all parents, it creates only the root of a new cell.
    async fn check_parent(&self, conn: &dyn Conn, path: &ZkPath) -> Result<()> {
        let Some(parent) = path.parent() else { return Ok(()) };
        if conn.exists(&parent).await?.is_some() {
            return Ok(());
        }
        if Position::of(&parent).is_shared() {
            return directory::make(conn, &parent, "", &self.acl, Mode::Persistent).await;
        }
        Err(Error::new(OP, path, ErrorKind::NoNode)
            .with_detail(format!("its parent must exist; create {parent}")))
    }
}

/// A worker that has its node, but no range yet.
struct WaitingWorker {
    waiter: Waiter,
    /// The node that has the record.
    dir: ZkPath,
    owner: Owner,
    wait_time: Duration,
    /// When this worker stops waiting for more workers. `None` while there are holders.
    publish_at: Option<Moment>,
}

/// A record that lists this worker.
struct Publication {
    record: Record,
    index: usize,
    /// The transaction that has written the record.
    zxid: i64,
}

impl WaitingWorker {
    /// Reads the generation, and then waits for a change or publishes. Returns `None` if it must read again.
    async fn step(&mut self) -> Result<Option<Publication>> {
        // A record that omits this worker was made from a listing older than this one, so its missing workers have left.
        let record_read = watched_read::get(&self.waiter.conn, self.dir.clone());
        let children = self.waiter.conn.children(&self.dir).start();
        let (node, published) = record_read.await?;
        let record = Record::parse(&self.dir, &node.data)?;
        let listing = Listing::of(&record, &children.await?);
        if listing.holders.contains(&self.owner.id) {
            // After a lost reply, the connection creates a deleted node again. Others may have seen the range as free.
            if self.waiter.stat.czxid > node.stat.mzxid {
                return Err(self.waiter.error(ErrorKind::Revoked));
            }
            return Ok(self.publication(record, &node.stat));
        }
        let Ok(rank) = listing.waiters.binary_search(&self.owner.id) else {
            return Err(self.waiter.why_missing().await);
        };
        if let Some(holder) = listing.holders.last() {
            self.publish_at = None;
            self.wait_for_holder(holder, listing.holders.len(), published).await?;
            return Ok(None);
        }
        let stagger = STAGGER.saturating_mul(rank.try_into().unwrap_or(u32::MAX));
        let wait = self.wait_time.saturating_add(stagger);
        let wait_left = self.publish_at.get_or_insert_with(|| Moment::after(wait)).remaining();
        if wait_left.is_zero() {
            return self.publish(&listing, node.stat.version).await;
        }
        let reason = format!("this worker waits {:?} for others to join", self.wait_time);
        self.waiter.limit.set_wait_reason(reason);
        let due = async {
            tokio::select! {
                _ = published.due() => Ok(()),
                () = sleep(wait_left) => Ok(()),
            }
        };
        self.waiter.until(due).await?;
        Ok(None)
    }

    /// Waits for a change of the node of `holder`, one of `count` holders, or of the record.
    async fn wait_for_holder(&self, holder: &str, count: usize, published: Hint) -> Result<()> {
        let holder = node_of(&self.dir, WORKER, holder);
        let reason = format!("it waits for {count} of the older generation's workers");
        self.waiter.limit.set_wait_reason(reason);
        let (stat, changed) = match watched_read::exists(&self.waiter.conn, holder.clone()).await {
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                return self.waiter.pause_for_hidden_node(err).await;
            }
            found => found?,
        };
        let Some(stat) = stat else { return Ok(()) };
        check_session(&holder, &stat)?;
        let due = async {
            watched_read::any_due([changed, published]).await;
            Ok(())
        };
        self.waiter.until(due).await.map(drop)
    }

    /// Replaces the record at `version`, whose holders have all left, with a list of the waiters.
    async fn publish(&self, listing: &Listing, version: i32) -> Result<Option<Publication>> {
        let record = Record { workers: self.live_waiters(listing).await? };
        let mut steps = Multi::new();
        // A worker that has left would request the next reshard at once.
        for id in &record.workers {
            steps = steps.check(node_of(&self.dir, WORKER, id), Version::Any);
        }
        for marker in &listing.markers {
            steps = steps.delete(self.dir.child(marker), Version::Any);
        }
        let steps = steps.set(&self.dir, record.to_json(), Version::Exact(version));
        match self.waiter.conn.multi(steps).await.map(|mut replies| replies.pop()) {
            Ok(Some(MultiReply::Set(stat))) => Ok(self.publication(record, &stat)),
            Ok(_) => Ok(None),
            // Another worker has published, or a waiter has left.
            Err(err) if matches!(err.kind(), ErrorKind::BadVersion | ErrorKind::NoNode) => Ok(None),
            Err(err) => Err(err),
        }
    }

    /// Returns the ids of the waiters in alphabetical order, which is random.
    ///
    /// In the order of arrival, a worker that crashes again and again would always leave the same range unworked.
    async fn live_waiters(&self, listing: &Listing) -> Result<Vec<String>> {
        // The only waiter is this worker.
        if listing.waiters.len() == 1 {
            return Ok(listing.waiters.clone());
        }
        let mut ids = Vec::new();
        for (id, node) in read_workers(&self.waiter.conn, &self.dir, &listing.waiters).await? {
            check_session(&node_of(&self.dir, WORKER, id), &node.stat)?;
            ids.push(id.clone());
        }
        // Without a check of this worker's node, the publication could go into a path that was created again.
        if ids.contains(&self.owner.id) { Ok(ids) } else { Err(self.waiter.why_missing().await) }
    }

    /// Returns this worker's part in `record`, which was written with `stat`.
    fn publication(&self, record: Record, stat: &Stat) -> Option<Publication> {
        let index = record.index_of(&self.owner.id)?;
        Some(Publication { record, index, zxid: stat.mzxid })
    }
}

/// Fails for a `worker` that is not ephemeral, as in a copied tree. It would block the lock forever.
fn check_session(worker: &ZkPath, stat: &Stat) -> Result<()> {
    if stat.is_ephemeral() {
        return Ok(());
    }
    Err(Error::new(OP, worker, ErrorKind::BadData)
        .with_detail("the node is not ephemeral, so it never expires; delete it"))
}
