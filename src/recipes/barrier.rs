//! `Barrier`: blocks waiters while a node exists. `set` closes the barrier, and `unset` opens it.
//!
//! ```text
//! <path>      exists while the barrier is closed; JSON: the process that closed it, and the id of its `set`
//!
//!          set                       unset           set
//!   open ───────▶ closed (czxid 7) ─────────▶ open ───────▶ closed (czxid 9)
//! ```
//!
//! If two clients close it at once, one succeeds and the other gets `NodeExists`. Any client may open it. It
//! stays closed after its owner dies, unless its node is ephemeral.
//!
//! A waiter remembers the node's czxid. If the node is gone or has a different czxid, the barrier has been open
//! in between, so the waiter need not observe that moment.
//!
//! Clients of zksync, Curator (`DistributedBarrier`) and Kazoo (`Barrier`) can share a path with this barrier,
//! because only the existence of the node matters. Their waiters can miss a brief opening.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::common::layouts::node_names;
use super::common::topo_paths::check_not_topo_lock;
use super::common::{
    Hint, Json, Owner, Wait, WaitLimit, directory, foreign_data, sync_for_writes, watched_read,
};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Acl, Cause, CreateOptions, Error, ErrorKind, IntoPath, Mode, Result, Stat, Version, ZkPath,
    if_exists,
};
use crate::tree;

/// A barrier at a path. It is closed while the node exists.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::Barrier;
/// let conn = MemoryConn::new();
/// let barrier = Barrier::new(conn.clone(), "/app/migration");
/// barrier.set().await?;
/// let waiter = barrier.clone();
/// let waiting = tokio::spawn(async move { waiter.wait().await });
/// barrier.unset().await?;
/// waiting.await.expect("it does not panic")?;
/// # Ok(()) }
/// ```
///
/// Modelled on zksync's `Barrier`.
///
/// # Faults
///
/// - If the barrier is opened and immediately closed again, every client that was waiting still passes. See
///   [`wait`](Self::wait) for the details.
/// - Deleting the node opens the barrier, whereas overwriting its data has no effect on waiters.
/// - If several clients open it at once, one succeeds, and the others learn that it was open.
#[derive(Clone, Debug)]
#[doc(alias = "DistributedBarrier")]
pub struct Barrier {
    conn: ScopedConn,
    path: Result<ZkPath>,
    mode: Mode,
    acl: Vec<Acl>,
    /// The id of a `set` with an unknown outcome.
    unresolved_id: Arc<Mutex<Option<String>>>,
}

/// The data of the node: the process that closed the barrier.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct BarrierData {
    #[serde(flatten)]
    owner: Owner,
    /// A constant marker that distinguishes a barrier from other nodes with an `Owner`.
    barrier: Closed,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Closed {
    Closed,
}

/// The process that closed the barrier with this data; `None` for other data.
pub(crate) fn parse_barrier_owner(data: &[u8]) -> Option<Owner> {
    Json::from_json(data).map(|BarrierData { owner, .. }| owner)
}

impl BarrierData {
    fn here(id: &str) -> Self {
        BarrierData { owner: Owner::here(id), barrier: Closed::Closed }
    }
}

/// A `set` in progress. If its outcome stays unknown, the next `set` gets its id.
struct SetAttempt<'a> {
    barrier: &'a Barrier,
    id: String,
    /// Whether the id comes from an earlier attempt.
    is_retry: bool,
    /// Whether the outcome is known. Otherwise `drop` keeps the id for the next `set`.
    settled: bool,
}

impl Barrier {
    /// A barrier at `path`. No request is sent; an invalid path is reported on first use.
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        Barrier {
            conn: ScopedConn::for_recipe(conn),
            path: path.into_path(),
            mode: Mode::Persistent,
            acl: Vec::new(),
            unresolved_id: Arc::default(),
        }
    }

    /// Sets the mode of the node. With [`Mode::Ephemeral`] the barrier opens when the session that closed it
    /// ends. With [`Mode::Ttl`] it opens when the node expires.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::Barrier;
    /// use zkcells::{MemoryEnsemble, Mode};
    /// let ensemble = MemoryEnsemble::new();
    /// let owner = ensemble.connect();
    /// let other = ensemble.connect();
    /// Barrier::new(owner.clone(), "/app/migration").with_mode(Mode::Ephemeral).set().await?;
    /// owner.expire();
    /// Barrier::new(other, "/app/migration").wait().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Uses `acl` for the node.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.acl = acl.into();
        self
    }

    /// Closes the barrier. Missing parents are created.
    ///
    /// # Errors
    ///
    /// `NodeExists` if the barrier is already closed; the error names the process that closed it.
    /// `OutcomeUnknown` if the reply was lost and the outcome cannot be determined. In that case, a later `set`
    /// on this object or a clone recognizes the node of the lost request, and succeeds. `BadArguments` for a
    /// sequential mode.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the barrier may be closed or not. Another `set` recognizes its node in the
    /// same way.
    pub async fn set(&self) -> Result<()> {
        const OP: &str = "set";
        let path = self.path(OP)?;
        if self.mode.is_sequential() {
            let err = Error::new(OP, &path, ErrorKind::BadArguments);
            return Err(err.with_detail("a barrier cannot have a sequential mode"));
        }
        let mut attempt = SetAttempt::of(self);
        let closed = self.close(&path, &attempt).await.map_err(|err| err.with_op(OP));
        attempt.settled = match &closed {
            Ok(()) => true,
            Err(err) if err.kind() == ErrorKind::NodeExists => true,
            Err(err) if err.may_have_applied() => false,
            // This attempt failed. The outcome of an earlier one is still unknown.
            Err(_) => !attempt.is_retry,
        };
        closed
    }

    async fn close(&self, path: &ZkPath, attempt: &SetAttempt<'_>) -> Result<()> {
        directory::check_root(&self.conn, path).await?;
        check_not_topo_lock(&self.conn, path).await?;
        let id = attempt.id.as_str();
        let options = CreateOptions::from(self.mode).with_acl(self.acl.clone()).with_id(id);
        let data = BarrierData::here(id).to_json();
        let err = match tree::create_all(&self.conn, path, data, options).await {
            Ok(_) => return Ok(()),
            Err(err) => err,
        };
        if !matches!(err.kind(), ErrorKind::NodeExists | ErrorKind::OutcomeUnknown) {
            return Err(err);
        }
        let unknown = |err: &Error| {
            Error::new("set", path, ErrorKind::OutcomeUnknown).with_cause(err.clone())
        };
        let Ok(node) = self.conn.get(path).await else {
            let known = err.kind() == ErrorKind::NodeExists && !attempt.is_retry;
            return Err(if known { err } else { unknown(&err) });
        };
        let owner = Owner::parse(&node.data);
        if owner.as_ref().is_some_and(|owner| owner.id == id) {
            if !node.stat.is_ephemeral() {
                return Ok(());
            }
            // The node of an earlier session will be deleted soon.
            let session = self.conn.session(path).await.map_err(|err| unknown(&err))?;
            if session.owns(&node.stat) {
                return Ok(());
            }
        }
        // After a lost reply, other clients may have opened this barrier and closed it again.
        let err =
            Error::new("set", path, ErrorKind::NodeExists).after_write_if(err.may_have_applied());
        Err(match owner {
            Some(owner) => err.with_detail(format!("closed by {owner}")),
            None => err,
        })
    }

    /// Opens the barrier.
    ///
    /// # Errors
    ///
    /// `NoNode` if it was open, or another client opened it first. `NotEmpty` if the node has children: then it
    /// is not a barrier. `OutcomeUnknown` if the reply was lost and the outcome cannot be determined.
    ///
    /// `BadData` if the node has data that no barrier has written, and `NoAuth` if its data cannot be read. An IP
    /// address is accepted as a barrier's data, because Curator writes one.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the barrier may be open or not.
    pub async fn unset(&self) -> Result<()> {
        const OP: &str = "unset";
        let path = self.path(OP)?;
        // The czxid of the node whose deletion has an unknown outcome.
        let mut unknown = None;
        loop {
            // After a lost reply, an error must not claim that nothing was done.
            let describe = |err: Error| match unknown {
                Some(_) if err.cause() == Cause::NoReply => {
                    Error::new(OP, &path, ErrorKind::OutcomeUnknown).with_cause(err)
                }
                Some(_) => err.with_op(OP).after_write(),
                None => err.with_op(OP),
            };
            // Earlier requests are applied before the read, and no server lags.
            let synced = sync_for_writes(&self.conn, &path);
            let read = self.conn.get(&path).start();
            synced.await.map_err(describe)?;
            let closed = match (if_exists(read.await).map_err(describe)?, unknown) {
                (None, None) => return Err(Error::new(OP, &path, ErrorKind::NoNode)),
                // The lost request opened it, or another client did.
                (None, Some(_)) => return Ok(()),
                (Some(node), Some(before)) if node.stat.czxid != before => return Ok(()),
                (Some(node), _) => node,
            };
            foreign_data::check_barrier::<BarrierData>(&path, &closed.data).map_err(describe)?;
            match self.conn.delete(&path, Version::Exact(closed.stat.version)).await {
                Ok(()) => return Ok(()),
                Err(err) if err.kind() == ErrorKind::NoNode && unknown.is_some() => return Ok(()),
                Err(err) if err.may_have_applied() => unknown = Some(closed.stat.czxid),
                Err(err) if err.kind() == ErrorKind::BadVersion => {}
                Err(err) => return Err(describe(err)),
            }
        }
    }

    /// Waits until the barrier is open, or has been open since this call first found it closed. Use [`Wait`] to
    /// set a timeout.
    ///
    /// The first read is preceded by a `sync`, so a lagging server cannot hide a `set` that has completed. The
    /// wait continues after lost connections and in new sessions. If a restore recreates the node, waiters treat the
    /// barrier as opened.
    ///
    /// # Errors
    ///
    /// `NotSent` if no server is reached within the timeout, or within the usual request deadline if there is no
    /// timeout. Permanent errors: `Closed`, `UnknownCell`, `AuthFailed`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future removes its watch and changes nothing else.
    pub fn wait<'a>(&self) -> Wait<'a, ()> {
        let this = self.clone();
        Wait::new("wait", &self.path, async move |limit| {
            limit.wait_for_servers(&this.conn).await;
            // The address may be wrong. Later outages do not end the wait, and the first read reports any other error.
            if limit.deadline.is_none()
                && let Err(err) = this.conn.session(&limit.path).await
                && err.cause() == Cause::NoReply
            {
                return Err(err);
            }
            this.wait_for_opening(&limit).await
        })
    }

    async fn wait_for_opening(&self, limit: &WaitLimit) -> Result<()> {
        let path = &limit.path;
        // The czxid of the node that was first found.
        let mut closed: Option<i64> = None;
        loop {
            let is_open = async {
                let (stat, changed) = self.read_stat(path, closed.is_none()).await?;
                let Some(stat) = stat else { return Ok::<_, Error>(true) };
                if *closed.get_or_insert(stat.czxid) != stat.czxid {
                    return Ok(true);
                }
                limit.set_timeout_error(limit.error(ErrorKind::Timeout));
                watched_read::wait_for_change(&self.conn.session(path).await?, [changed]).await;
                Ok(false)
            };
            let err: Error = match is_open.await {
                Ok(true) => return Ok(()),
                Ok(false) => continue,
                Err(err) => err.for_lack_of_servers(),
            };
            limit.set_timeout_error(match closed {
                Some(_) => limit.error(ErrorKind::Timeout).with_detail(format!(
                    "it was closed at the last read; since then {}",
                    describe_error(&err)
                )),
                None => err.clone().with_op(limit.op),
            });
            limit.pause_after(&self.conn, err).await?;
        }
    }

    async fn read_stat(&self, path: &ZkPath, sync_first: bool) -> Result<(Option<Stat>, Hint)> {
        let synced = sync_first.then(|| self.conn.sync(path).start());
        let read = watched_read::exists(&self.conn, path.clone());
        if let Some(synced) = synced {
            synced.await?;
        }
        read.await
    }

    fn path(&self, op: &'static str) -> Result<ZkPath> {
        self.path.clone().map_err(|err| err.with_op(op))
    }
}

impl<'a> SetAttempt<'a> {
    fn of(barrier: &'a Barrier) -> Self {
        let earlier_id = barrier.unresolved_id.lock().take();
        let is_retry = earlier_id.is_some();
        let id = earlier_id.unwrap_or_else(node_names::random_id);
        SetAttempt { barrier, id, is_retry, settled: false }
    }
}

impl Drop for SetAttempt<'_> {
    fn drop(&mut self) {
        if !self.settled {
            self.barrier.unresolved_id.lock().get_or_insert_with(|| std::mem::take(&mut self.id));
        }
    }
}

/// The text of an error without operation and path.
fn describe_error(err: &Error) -> String {
    match err.detail() {
        Some(why) => format!("{}: {why}", err.kind()),
        None => err.kind().to_string(),
    }
}
