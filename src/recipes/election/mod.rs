//! An election: one leader at a time, visible to all clients.
//!
//! ```text
//! <path>                                   persistent
//! <path>/!…!lead-<id>__lock__0000000007    one per candidate: ephemeral sequential, its owner as JSON
//! <path>/leader                            the leader, as JSON; stays after the leadership ends
//! ```
//!
//! The candidate with the lowest number leads. It writes `leader` with its guard's `multi`, so only the current
//! leader can write it. Observers trust `leader` as long as the candidate that it names exists. A leadership
//! ends like a lock: when its session ends, its node is deleted, or its lease expires.
//!
//! In `Layout::Vitess`, the candidates are `<path>/candidates/lock-N` instead. The other chosen layouts have no node
//! `leader`: the first candidate leads, and its own data describes it.
//!
//! Based on Vitess's `ZElector`, with the lock of this crate.

mod observe;
mod run;

use std::convert::Infallible;

use futures::stream;

pub use run::Leadership;

pub use self::observe::Leader;
use self::observe::{LeaderRecord, Observer};
use super::common::layouts::node_names::{CANDIDATES, LEADER};
use super::common::layouts::rivals::check_no_rivals;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Acl, CreateOptions, ErrorKind, IntoPath, Mode, Multi, Result, Updates, Version, ZkPath,
};
use crate::recipes::common::{
    Contender, ContenderQueue, Guard, Json, LONG_PAUSE, Layout, LeaderRead, LockRole, NameChoice,
    Owner, RETRY_PAUSE, Wait, WaitLimit, contenders, explain_loss, foreign_data, loss_error,
};
use crate::runtime::background::sleep;

const OP: &str = "campaign";

/// An election at a path.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::Election;
/// let conn = MemoryConn::new();
/// let election = Election::new(conn.clone(), "/app/election").with_info("web-7:8080");
/// let leader = election.campaign().await?;
/// let seen = election.leader().await?.unwrap();
/// assert_eq!(seen.info.as_deref(), Some("web-7:8080"));
/// assert_eq!(&seen.token, leader.token());
/// leader.release().await;
/// assert!(election.leader().await?.is_none());
/// # Ok(()) }
/// ```
///
/// [`run`](Self::run) runs a task while this process leads, and campaigns again after a loss.
///
/// # Shared paths
///
/// The elections of Kazoo and Curator wait for a candidate in the default layout. The reverse does not work: if a
/// default candidate finds one of their candidates or a lock ahead of it, it fails with `BadArguments`, and the error
/// names the [layout](Self::with_layout) to use.
///
/// Vitess's `ZElector` and [`Layout::Vitess`] queue in `<path>/candidates`, where other libraries do not look. So all
/// other layouts fail while that node has a contender. Likewise, a candidate in `Layout::Vitess` fails when its turn
/// comes if `<path>` has a contender or is unreadable. But once it leads, it does not notice a client of another
/// library that arrives later.
///
/// # Schedule jobs as the leader
///
/// A plain `Queue::put` is not fenced, so a scheduler should use `put_with`. It queues a job and records the progress
/// in one transaction, so a successor neither repeats nor skips a job. The queue must be in the election's cell, and
/// use the same connection:
///
/// ```
/// use std::ops::ControlFlow;
/// use zkcells::recipes::{Election, Leadership, Queue};
/// use zkcells::{BoxError, ConnExt, Error, MemoryConn, Multi, Version, tree};
///
/// async fn schedule(conn: &MemoryConn, leader: &Leadership) -> Result<(), BoxError> {
///     let jobs = Queue::new(conn.clone(), "/app/jobs");
///     tree::ensure_path(conn, "/app/last_job").await?;
///     loop {
///         let last = conn.get("/app/last_job").await?;
///         let job = if last.data.is_empty() { 1 } else { str::from_utf8(&last.data)?.parse::<u64>()? + 1 };
///         if job > 3 {
///             return Ok(()); // a service would wait until the job is due, or until `leader.stopped()`
///         }
///         let progress = Multi::new().set("/app/last_job", job.to_string(), Version::Exact(last.stat.version));
///         jobs.put_with(format!("job {job}"), leader, progress).until(leader.stopped()).await?;
///     }
/// }
///
/// #[tokio::main]
/// async fn main() -> zkcells::Result<()> {
///     let conn = MemoryConn::new();
///     let election = Election::new(conn.clone(), "/app/scheduler");
///     let shutdown = async { drop(tokio::signal::ctrl_c().await) };
///     let run = election.run(shutdown, async |leader| match schedule(&conn, &leader).await {
///         // Even after `OutcomeUnknown`, the next leader finds the progress in the node.
///         Err(error) if error.downcast_ref().is_some_and(Error::is_transient) => Ok(ControlFlow::Continue(())),
///         ended => ended.map(ControlFlow::Break),
///     });
///     run.await?;
///     assert_eq!(Queue::new(conn, "/app/jobs").list().await?.len(), 3);
///     Ok(())
/// }
/// ```
///
/// # Demote a leader after a loss
///
/// After a loss, `run` drops your task, so code after `leader.stopped().await` does not run. If the leader must undo
/// something, such as accepting writes, campaign in your own loop:
///
/// ```
/// use std::{pin::pin, time::Duration};
/// use zkcells::recipes::{Election, Token};
/// use zkcells::{Conn, ErrorKind, MemoryConn, Result};
///
/// async fn promote(token: &Token) { println!("primary, with the token {token}") }
/// async fn demote() { println!("replica") }
///
/// async fn lead(election: &Election, shutdown: impl Future<Output = ()> + Send) -> Result<()> {
///     let mut shutdown = pin!(shutdown);
///     loop {
///         let leader = match election.campaign().within(Duration::MAX).until(&mut shutdown).await {
///             Err(error) if error.kind() == ErrorKind::Cancelled => return Ok(()),
///             Err(error) if error.kind() == ErrorKind::Revoked => continue, // another client has deleted its node
///             leader => leader?,
///         };
///         let serve = async {
///             promote(leader.token()).await;
///             (&mut shutdown).await;
///         };
///         let is_shutdown = tokio::select! {
///             biased;
///             _ = leader.lost() => false,
///             () = serve => true,
///         };
///         demote().await;
///         leader.release().await;
///         if is_shutdown {
///             return Ok(());
///         }
///     }
/// }
///
/// #[tokio::main]
/// async fn main() -> Result<()> {
///     let conn = MemoryConn::new();
///     let shutdown = tokio::time::sleep(Duration::from_millis(100));
///     let result = lead(&Election::new(conn.clone(), "/app/election"), shutdown).await;
///     conn.close().await?; // deletes the node of a standby
///     result
/// }
/// ```
///
/// A successor can begin before `demote` ends, so let your resource check the token. A leader that deadlocks keeps
/// leading, because another thread renews its lease; give such a process a watchdog that exits.
#[derive(Clone, Debug)]
#[doc(alias = "ZElector")]
#[doc(alias = "LeaderSelector")]
pub struct Election {
    queue: ContenderQueue,
    path: Result<ZkPath>,
}

impl Election {
    /// An election at `path`. No request is sent; an invalid path is reported on first use.
    #[doc(alias = "CreateElection")]
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        let path = path.into_path();
        let conn = ScopedConn::for_recipe(conn);
        let queue = ContenderQueue::new(conn, path.clone(), LockRole::Leader);
        Election { queue, path }.with_directories()
    }

    /// Uses the node names of another system, for elections with its clients: [`Layout::CuratorLatch`] for
    /// a `LeaderLatch`, as in Spark and Flink. The rules of [`Lock::with_layout`](super::Lock::with_layout) apply.
    ///
    /// In these layouts, except [`Layout::Vitess`], there is no node `leader`. The [info](Self::with_info) is stored as
    /// the data of this client's node instead, where Curator clients read it as the participant id. With
    /// [`Layout::VitessTopo`], the info is not published, because the data must identify the node.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::MemoryConn;
    /// use zkcells::recipes::{Election, Layout};
    /// let election = Election::new(MemoryConn::new(), "/spark/leader_election")
    ///     .with_layout(Layout::CuratorLatch)
    ///     .with_info("standby-3");
    /// let leader = election.campaign().await?;
    /// assert!(leader.path().name().contains("-latch-"));
    /// assert_eq!(election.leader().await?.unwrap().info.as_deref(), Some("standby-3"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_layout(mut self, layout: Layout) -> Self {
        self.queue.names = NameChoice::new(layout);
        self.with_directories()
    }

    /// Sets the directory of the candidates, which depends on the layout.
    fn with_directories(mut self) -> Self {
        let path = self.path.as_ref().ok();
        let is_below = self.queue.names.layout == Layout::Vitess;
        self.queue.dir =
            self.path.clone().map(|top| if is_below { top.child(CANDIDATES) } else { top });
        self.queue.rival_dir = path.filter(|_| is_below).cloned();
        self.queue.leader = path.filter(|_| self.has_leader_node()).map(|path| path.child(LEADER));
        self
    }

    /// Whether the election has the node `leader`.
    fn has_leader_node(&self) -> bool {
        matches!(self.queue.names.layout, Layout::Native | Layout::Vitess)
    }

    /// Publishes `info` while this process leads, such as its address.
    #[must_use]
    pub fn with_info(mut self, info: impl Into<String>) -> Self {
        self.queue.info = Some(info.into());
        self
    }

    /// Uses `acl` for all created nodes.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.queue.acl = acl.into();
        self
    }

    /// Requires that the parent of the election's path exists, instead of creating it.
    ///
    /// Use it for an election below the record that its leader manages, such as a keyspace. A candidate then cannot
    /// create a record whose path was mistyped, or restore a deleted one: [`campaign`](Self::campaign) fails with
    /// `NoNode` instead. When the parent is deleted, [`run`](Self::run) ends with that error, on the leader and on each
    /// standby. The election still creates its own path.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::Election;
    /// use zkcells::{ErrorKind, MemoryConn, tree};
    /// let conn = MemoryConn::new();
    /// tree::ensure_path(&conn, "/keyspaces/commerce").await?;
    /// let election = Election::new(conn.clone(), "/keyspaces/commerce/election").with_required_parent();
    /// election.campaign().await?.release().await;
    /// tree::remove_all(&conn, "/keyspaces/commerce").await?;
    /// assert_eq!(election.campaign().await.unwrap_err().kind(), ErrorKind::NoNode);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_required_parent(mut self) -> Self {
        self.queue.requires_parent = true;
        self
    }

    /// Waits until this candidate leads. Use [`Wait`] to set a timeout. Releasing the guard resigns.
    ///
    /// # Errors
    ///
    /// The errors of [`Lock::acquire`](super::Lock::acquire) and of writing `leader`.
    ///
    /// `BadArguments` if the path has a contender with which it cannot take turns; see [shared
    /// paths](Self#shared-paths).
    ///
    /// `BadData` if `leader` has data that does not describe a leader, because that data would be lost.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future withdraws the candidate.
    pub fn campaign<'a>(&self) -> Wait<'a, Guard> {
        let this = self.clone();
        Wait::new(OP, &self.queue.dir, async move |limit| {
            loop {
                let (guard, read) = this.queue.acquire_with_leader(&limit).await?;
                let Err(err) = this.announce(&guard, &limit, read).await else { return Ok(guard) };
                let err = explain_loss(&guard.conn, guard.session(), err).await;
                // The old candidate may still exist, so a call that may not wait would take it for another client.
                if err.kind() != ErrorKind::SessionExpired || !limit.may_wait {
                    return Err(err);
                }
            }
        })
    }

    /// Becomes the leader if there is no other candidate. Otherwise deletes this client's candidate and returns
    /// `None`. **Keep the guard**, because dropping it resigns.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::MemoryConn;
    /// use zkcells::recipes::Election;
    /// let election = Election::new(MemoryConn::new(), "/app/election");
    /// let leader = election.try_campaign().await?.unwrap();
    /// assert!(election.try_campaign().await?.is_none());
    /// assert_eq!(election.contenders().await?.len(), 1);
    /// leader.release().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`campaign`](Self::campaign), except that an outage ends the call with [these
    /// errors](Wait#calls-that-may-not-wait).
    ///
    /// # Cancel safety
    ///
    /// Same as [`campaign`](Self::campaign).
    pub async fn try_campaign(&self) -> Result<Option<Guard>> {
        self.campaign().without_waiting().await
    }

    /// The current leader; `None` if there is none. The result can be stale, like any read.
    ///
    /// # Errors
    ///
    /// The errors of `get`. `BadArguments` if there is no leader, but a contender in another layout. The default layout
    /// also finds a leader in [`Layout::Vitess`].
    pub async fn leader(&self) -> Result<Option<Leader>> {
        self.observer()?.read_leader(&mut Vec::new()).await
    }

    /// A stream of leaders: first the current leader, then the new leader after each change.
    ///
    /// If another client deletes or clears `leader`, the stream shows no leader until [`run`](Self::run) has repaired
    /// it, or the next leader is elected. Leaderships that end before they can be read are left out. The stream
    /// continues in new sessions. Tokens decrease only if reads go back in time, as after a restore of the ensemble.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::MemoryConn;
    /// use zkcells::recipes::Election;
    /// let conn = MemoryConn::new();
    /// let election = Election::new(conn.clone(), "/app/election");
    /// let mut leaders = election.observe();
    /// assert!(leaders.next().await.unwrap()?.is_none());
    /// let guard = election.campaign().await?;
    /// assert_eq!(&leaders.next().await.unwrap()?.unwrap().token, guard.token());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// An item is `ConnectionLoss` as soon as the connection detects an outage or a session expiry. Even a restart of
    /// one server causes that, so a service should log the error and continue. Items can also be errors of
    /// [`leader`](Self::leader).
    ///
    /// The stream continues after an error, and its next leader can be the same as before. It does not end when the
    /// connection is closed, so stop reading at `Closed`.
    ///
    /// A server that stops responding is noticed only after two fifths of the session timeout, so during a network
    /// partition **the last leader can be stale**. A wrong layout can take most of a minute to be reported.
    pub fn observe(&self) -> Updates<Result<Option<Leader>>> {
        match self.observer() {
            Ok(observer) => Updates::new(stream::unfold(observer, |mut observer| async {
                Some((tokio::task::unconstrained(observer.next()).await, observer))
            })),
            Err(err) => Updates::new(stream::iter([Err(err)])),
        }
    }

    /// The leader and the other candidates, in queue order.
    ///
    /// # Errors
    ///
    /// The errors of [`Lock::contenders`](super::Lock::contenders) and of [`leader`](Self::leader).
    pub async fn contenders(&self) -> Result<Vec<Contender>> {
        const OP: &str = "contenders";
        let dir = self.queue.dir.clone().map_err(|err| err.with_op(OP))?;
        let mut found = contenders(&self.queue.conn, &dir).await?;
        let layout = self.queue.names.layout;
        if found.is_empty() || layout == Layout::Native {
            let top = self.queue.rival_dir.as_ref().unwrap_or(&dir);
            check_no_rivals(&self.queue.conn, top, layout).await.map_err(|err| err.with_op(OP))?;
        }
        if found.is_empty() && layout == Layout::Native {
            found = contenders(&self.queue.conn, dir.child(CANDIDATES)).await?;
        }
        Ok(found)
    }

    fn observer(&self) -> Result<Observer> {
        let candidates = self.queue.dir.clone().map_err(|err| err.with_op("observe"))?;
        Ok(Observer::new(self.queue.clone(), self.queue.leader.clone(), candidates))
    }

    /// Writes `leader` again whenever another client has deleted or cleared it. It never returns.
    async fn keep_announced(&self, guard: &Guard) -> Infallible {
        if self.has_leader_node()
            && let Ok(observer) = self.observer()
        {
            // A later candidate in another layout must not prevent the repair.
            let mut observer = observer.ignoring_rivals();
            while guard.is_valid() {
                let is_own = |leader: Leader| leader.token == *guard.token();
                if observer.next().await.is_ok_and(|leader| !leader.is_some_and(is_own)) {
                    // Foreign data stays, and is read again after the pause.
                    let limit = WaitLimit::none(OP, guard.path().clone());
                    let announced = self.announce(guard, &limit, None).await;
                    let is_denied = announced.is_err_and(|err| err.kind() == ErrorKind::NoAuth);
                    observer.forget();
                    // Neither an ACL nor a client that keeps overwriting the node may cause a flood of writes.
                    sleep(if is_denied { 30 * LONG_PAUSE } else { LONG_PAUSE }).await;
                }
            }
        }
        std::future::pending().await
    }

    /// Writes `leader`, if this process still leads. The first attempt uses the read that was `sent` already.
    async fn announce(
        &self,
        guard: &Guard,
        limit: &WaitLimit,
        mut sent: Option<LeaderRead>,
    ) -> Result<()> {
        let Some(leader) = &self.queue.leader else { return Ok(()) };
        let record = LeaderRecord {
            owner: Owner { info: self.queue.info.clone(), ..Owner::here("") },
            candidate: Some(guard.path().name().to_owned()),
            token: Some(guard.token().to_string()),
        };
        let options = CreateOptions::from(Mode::Persistent).with_acl(self.queue.acl.clone());
        loop {
            if let Some(loss) = guard.loss() {
                return Err(loss_error(OP, guard.path(), loss));
            }
            let read = sent.take().unwrap_or_else(|| guard.conn.get_opt(leader).start());
            let err = match write_leader(guard, leader, read, &record, &options).await {
                Ok(()) => return Ok(()),
                Err(err) => err.with_op(OP),
            };
            match err.kind() {
                // The node has changed since it was read.
                ErrorKind::NoNode | ErrorKind::NodeExists | ErrorKind::BadVersion => {
                    sleep(RETRY_PAUSE).await
                }
                _ => limit.pause_after(&guard.conn, err).await?,
            }
        }
    }
}

/// Tries once to store `record` in the node `leader`, unless its `read` shows foreign data.
async fn write_leader(
    guard: &Guard,
    leader: &ZkPath,
    read: LeaderRead,
    record: &LeaderRecord,
    options: &CreateOptions,
) -> Result<()> {
    let write = match read.await? {
        None => Multi::new().create(leader, record.to_json(), options),
        Some(node) => {
            foreign_data::own_record::<LeaderRecord>("an election", leader, &node.data)?;
            Multi::new().set(leader, record.to_json(), Version::Exact(node.stat.version))
        }
    };
    guard.multi_reorderable(write).await.map(drop)
}

#[cfg(test)]
mod tests;
