//! A counting semaphore: a limited number of permits, granted in arrival order.
//!
//! ```text
//! <path>                                        persistent; the limit: {"permits":3} or {"permits":3,"override":true}
//! <path>/!…!permits-2-<id>__lock__0000000007    one per contender, here for 2 permits: ephemeral sequential
//! <path>/locks                                  persistent, without `CREATE`; see `arrival`
//! ```
//!
//! A contender holds when its permits and all earlier ones fit in the limit. That sum can only fall, and the
//! limit is read after it, so a contender never acquires early.
//!
//! Only the first waiter watches the directory and the limit. A waiter marks its node (`"waits":true`), and
//! removes the mark when it acquires. So a waiter behind a marked node needs to watch only that node.
//! A waiter that has died keeps its mark, so the waiter behind it also polls the stat of the directory.

mod arrival;
mod foreign;
pub(super) mod layout;
pub(super) mod state;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};
use tracing::warn;

use self::arrival::Arrival;
use self::layout::Directory;
use super::common::layouts::node_names::PermitName;
use super::common::layouts::permits::LimitRecord;
use super::common::watched_read::{self, Hint, any_due};
use super::common::{
    ContenderQueue, Guard, Json, Layout, LockMode, LockRole, NodeKind, Owner, Token, Wait,
    WaitLimit, Waiter, check_writable, directory, retry_after_expiry, topo_paths,
};
use crate::conn::change::retry_change;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, IntoPath, Mode, Multi, Node, Result, Stat, Version,
    ZkPath, if_exists,
};
use crate::tree::ancestors::parent_options;

/// A semaphore at a path. Together, its valid [`Guard`]s never hold more permits than its limit.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::MemoryConn;
/// use zkcells::recipes::Semaphore;
/// let exports = Semaphore::new(MemoryConn::new(), "/app/exports", 3);
/// let small = exports.acquire().await?;
/// let large = exports.acquire_many(2).await?;
/// assert!(exports.try_acquire().await?.is_none());
/// exports.set_limit(4).await?;
/// let fourth = exports.try_acquire().await?.expect("one permit is free");
/// # Ok(()) }
/// ```
///
/// Permits are granted in the order of arrival, so a contender that wants many permits delays later contenders that
/// want few. Only a client with a higher [limit](Self#the-limit) can overtake.
///
/// An uncontended permit costs four requests, including its release. Waiting costs two more writes, plus one small read
/// per second while another waiter is ahead. A release wakes the first waiter, and each waiter that acquires wakes the
/// next one.
///
/// A contender that has died, is frozen or is not polled blocks only its own permits, until its session expires.
/// The waiter behind it acquires about a second late.
///
/// # The limit
///
/// The first client stores its limit in the node at the path, as `{"permits":3}`, even if that node already
/// exists without data. A caller is admitted when it and all earlier contenders fit in **the lower of the stored limit
/// and its own**. So a program can lower its limit, but not raise it.
///
/// To change the limit for all clients, call [`set_limit`](Self::set_limit). It stores `{"permits":5,"override":true}`,
/// which an operator can also write with `zk set`. That limit overrides each client's own limit, and a client whose own
/// limit does not apply logs a warning. To return to the clients' own limits, write the record without `override`. The
/// limit depends only on the node's data, so a copy, a backup or an undo preserves it.
///
/// If the limit is replaced by invalid data, such as an object with other fields or more than 40 bytes, new contenders
/// fail. Waiters keep waiting until it is repaired, unless their session expires. Deleting the directory also deletes
/// the stored limit.
///
/// Lowering the limit revokes no permits. With Curator's or Kazoo's layout, the limit holds only if all clients are
/// given the same one.
///
/// # Tokens
///
/// Tokens are [shared](LockMode::Shared), and grow in the order of arrival. Holders overlap, so a resource
/// cannot reject a holder for its older token. Use [`Grant::multi`](super::Grant::multi) for writes that need
/// the permit.
///
/// # Other recipes on the same path
///
/// A semaphore refuses a path that a lock, an election or a semaphore with another [`Layout`] uses. The locks of
/// this crate refuse a semaphore, but may not recognize an idle one of Curator or Kazoo. A semaphore also refuses the
/// keyspaces, shards and locks of [today's Vitess](Layout#locks-of-todays-vitess).
///
/// In the default layout, other libraries behave as follows:
///
/// - The locks of Kazoo and Curator wait for each holder.
/// - Curator's semaphore fails with `NoAuth`, because this crate keeps a child `locks` without the permission `CREATE`.
///   That does not stop a superuser.
/// - Kazoo's semaphore counts each child as one permit, including `locks`. So it is safe only if it has the same limit
///   and each guard holds a single permit. With a limit of 1, it never acquires.
#[derive(Clone, Debug)]
#[doc(alias = "InterProcessSemaphoreV2")]
pub struct Semaphore {
    /// The queue in the directory at the path.
    pub(super) queue: ContenderQueue,
    /// The limit that was given to `new`.
    pub(super) limit: u32,
    layout: Layout,
    has_warned: Arc<AtomicBool>,
}

/// The data of a contender's node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PermitRecord {
    #[serde(flatten)]
    owner: Owner,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    waits: bool,
}

impl PermitRecord {
    /// Whether `data` has the mark of a waiter.
    pub(crate) fn is_marked(data: &[u8]) -> bool {
        PermitRecord::from_json(data).is_some_and(|record| record.waits)
    }
}

impl Semaphore {
    /// A semaphore at `path` with `limit` permits, unless the path stores [another limit](Self#the-limit).
    ///
    /// No request is sent; an invalid path is reported on first use.
    pub fn new(conn: impl Conn, path: impl IntoPath, limit: u32) -> Self {
        let conn = ScopedConn::for_recipe(conn);
        let path = path.into_path();
        Semaphore {
            queue: ContenderQueue::new(conn, path, LockRole::Permits),
            limit,
            layout: Layout::Native,
            has_warned: Arc::default(),
        }
    }

    /// Uses the nodes of another library, for paths that its clients share.
    ///
    /// - `Native`: [the default name](Layout#the-default-name), with the limit in `<path>`.
    /// - `Curator`: `<path>/leases` and `<path>/locks`, as in `InterProcessSemaphoreV2`. **The limit is stored
    ///   nowhere**: give the same limit to all clients, because a different one is not noticed.
    /// - `Kazoo`: `<path>/<id>` and the sibling `<path>-__lock__`, as in its `Semaphore`. The limit is stored in
    ///   `<path>` as a number, and a client with another limit is refused. Every child of the path counts as a holder.
    ///   If Kazoo was first on a path that already existed, no limit is stored, and a different one is not noticed.
    ///
    /// With the layout of another library, a guard has one permit, the limit cannot be changed while the semaphore
    /// is in use, and a permit costs more requests. Waiters queue for a mutex, so a waiter that has died delays all
    /// later ones until its session expires.
    /// A waiter may also lose its position in a partition.
    #[must_use]
    pub fn with_layout(mut self, layout: Layout) -> Self {
        self.queue.dir =
            layout.checked("semaphore", &[Layout::Curator, Layout::Kazoo], self.queue.dir);
        self.layout = layout;
        self
    }

    /// Uses `acl` for this client's nodes, and for directories that have to be created. Contenders should be
    /// able to read all nodes and to write their own; otherwise a release can wake every waiter.
    ///
    /// Missing parents get their ACL from `acl`, as in [`create_all`](crate::tree::create_all).
    #[must_use]
    pub fn with_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.queue.acl = acl.into();
        self
    }

    /// Stores `info` in this client's nodes, such as the reason for the hold. It is a field of their
    /// [`Owner`], and `zk who` shows it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::{Semaphore, Owner};
    /// use zkcells::{ConnExt, MemoryConn};
    /// let conn = MemoryConn::new();
    /// let guard = Semaphore::new(conn.clone(), "/app/shard", 2).with_info("backup").acquire().await?;
    /// let owner = Owner::parse(&conn.get(guard.path()).await?.data).unwrap();
    /// assert_eq!(owner.info.as_deref(), Some("backup"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_info(mut self, info: impl Into<String>) -> Self {
        self.queue.info = Some(info.into());
        self
    }

    /// Waits for one permit. Use [`Wait`] to set a timeout.
    ///
    /// If the session ends during the wait, the wait continues in a new session, at the end of the queue.
    ///
    /// # Errors
    ///
    /// `BadArguments` if the path has another layout, other data, or an older contender of a lock; the message says
    /// which. Also `BadArguments` if the ACL of the child `locks` grants `CREATE`, and this client may not change that
    /// ACL. Otherwise the same as for [`Lock::acquire`](super::Lock::acquire).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the queue; this client's nodes are deleted in the background.
    pub fn acquire<'a>(&self) -> Wait<'a, Guard> {
        self.acquire_many(1)
    }

    /// Waits for `count` permits, and acquires all of them at once. One guard holds and releases them together.
    ///
    /// # Errors
    ///
    /// `BadArguments` if `count` is 0, or is more than 1 with the layout of another library. Also if it exceeds
    /// the limit, now or during the wait, unless the limit is 0. Otherwise the same as for
    /// [`acquire`](Self::acquire).
    ///
    /// # Cancel safety
    ///
    /// Same as [`acquire`](Self::acquire).
    pub fn acquire_many<'a>(&self, count: u32) -> Wait<'a, Guard> {
        let this = self.clone();
        Wait::new("acquire", &self.queue.dir, async move |wait| {
            retry_after_expiry(&wait, || this.attempt(&wait, count)).await
        })
    }

    /// Fails if `dir` belongs to a lock of today's Vitess, as far as that is known before its children are read.
    async fn check_path(&self, dir: &ZkPath) -> Result<()> {
        topo_paths::check_not_topo_lock(&self.queue.conn, dir).await?;
        match topo_paths::semaphore_refusal(dir, &[]) {
            Some(why) => Err(Error::new("", dir, ErrorKind::BadArguments).with_detail(why)),
            None => Ok(()),
        }
    }

    /// Acquires in one session.
    async fn attempt(&self, wait: &WaitLimit, count: u32) -> Result<Guard> {
        self.check_path(&wait.path).await?;
        let refusal = |why: String| wait.error(ErrorKind::BadArguments).with_detail(why);
        match (self.layout, count) {
            (_, 0) => Err(refusal("the number of permits must be at least 1".into())),
            (Layout::Native, _) => self.acquire_native(wait, count).await,
            (Layout::Curator, 1) => self.acquire_as_curator(wait).await,
            (Layout::Kazoo, 1) => self.acquire_as_kazoo(wait).await,
            (layout, _) => Err(refusal(format!(
                "the {layout} layout cannot grant {count} permits at once; use the native layout"
            ))),
        }
    }

    /// Acquires one permit if that needs no waiting. Otherwise returns `None`.
    ///
    /// For several permits use `acquire_many(count).within(Duration::ZERO)`. With the layout of another library,
    /// it waits up to 2 s for other clients that are acquiring a free permit, and then returns `None`.
    ///
    /// # Errors
    ///
    /// Same as [`acquire`](Self::acquire), except that an outage ends the call with [these
    /// errors](Wait#calls-that-may-not-wait).
    ///
    /// # Cancel safety
    ///
    /// Same as [`acquire`](Self::acquire).
    pub async fn try_acquire(&self) -> Result<Option<Guard>> {
        self.acquire().without_waiting().await
    }

    /// The [limit](Self#the-limit) that applies to this client.
    ///
    /// # Errors
    ///
    /// `BadArguments` if the path has another layout or other data. The errors of reads, except `NoNode`.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn limit(&self) -> Result<u32> {
        const OP: &str = "limit";
        let (dir, found) = self.read_directory(OP).await?;
        if let Some(why) = found.as_ref().and_then(|found| self.layout.conflict(&dir, found)) {
            return Err(Error::new(OP, &dir, ErrorKind::BadArguments).with_detail(why));
        }
        let stored = found.and_then(|found| match self.layout {
            Layout::Native => LimitRecord::in_force(&found.node, self.limit),
            layout => layout.stored_limit(&found.node.data),
        });
        Ok(stored.unwrap_or(self.limit))
    }

    /// Stores a new limit for all clients, whatever their own limits are.
    ///
    /// A higher limit wakes the waiters that fit in it. **A lower limit revokes nothing**: contenders that were within
    /// the old limit may hold until they release, and all others wait for the new one. With a limit of 0, all
    /// contenders wait.
    ///
    /// If the stored limit is invalid, this call treats it as other data and fails, so repair it with a plain `set`.
    ///
    /// # Errors
    ///
    /// `BadArguments` with the layout of another library, whose clients would keep their own limit, and if the
    /// path has another layout or other data. The errors of [`retry_change`](crate::ConnExt::retry_change).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the limit may or may not be changed.
    pub async fn set_limit(&self, limit: u32) -> Result<()> {
        const OP: &str = "set_limit";
        let dir = self.queue.dir.clone().map_err(|err| err.with_op(OP))?;
        check_writable(&self.queue.conn, &dir).await.map_err(|err| err.with_op(OP))?;
        self.check_path(&dir).await.map_err(|err| err.with_op(OP))?;
        let (_, found) = self.read_directory(OP).await?;
        let refusal = |why| Error::new(OP, &dir, ErrorKind::BadArguments).with_detail(why);
        if self.layout != Layout::Native {
            return Err(refusal(format!(
                "clients with the {} layout keep their own limit; use the native layout",
                self.layout
            )));
        }
        let conn = &self.queue.conn;
        let record = LimitRecord { permits: limit, overrides: true }.to_json();
        let is_in_use = found
            .as_ref()
            .is_some_and(|it| NodeKind::SemaphoreChild.is_among(self.layout, &it.names));
        let conflict = found.as_ref().and_then(|found| self.layout.conflict(&dir, found));
        // A foreign child must not block a change of the limit while the semaphore has contenders. Foreign data is
        // still refused below.
        if let Some(why) = conflict.filter(|_| !is_in_use) {
            return Err(refusal(why));
        }
        // A new directory has the limit from the start.
        let is_new = found.is_none();
        if is_new {
            let made = directory::make(conn, &dir, &record, &self.queue.acl, Mode::Persistent);
            made.await.map_err(|err| err.with_op(OP))?;
        }
        // These options are used only if the directory has been deleted meanwhile. That is rare, so an ACL that
        // `parent_options` refuses is no reason to fail.
        let own = CreateOptions::default().with_acl(self.queue.acl.clone());
        let options = parent_options(&dir, &own).unwrap_or(own);
        let changed = retry_change(conn, &dir, options, |node| {
            let conflict = node.and_then(|node| self.layout.data_conflict(&node.data));
            conflict.map_or_else(|| Ok(Some(record.clone())), |why| Err(refusal(why).into()))
        });
        changed.await.map(drop).map_err(|err| err.with_op(OP).after_write_if(is_new))
    }

    /// Returns the path of the directory, and its contents if it exists. They omit the `locks` of the default layout.
    async fn read_directory(&self, op: &'static str) -> Result<(ZkPath, Option<Directory>)> {
        let dir = self.queue.dir.clone().map_err(|err| err.with_op(op))?;
        let found = if_exists(arrival::read_without_own_locks(&self.queue.conn, &dir).await);
        Ok((dir, found.map_err(|err| err.with_op(op))?))
    }

    /// Enters the queue, and waits until `count` permits fit in the limit.
    async fn acquire_native(&self, wait: &WaitLimit, count: u32) -> Result<Guard> {
        let stem = |id: &str| Ok(PermitName::stem(count, id));
        let entered = self.queue.enter_as(wait, stem, |conn| Arrival::read(conn, &wait.path));
        let (waiter, read, _) = entered.await?;
        let mut contender = PermitWaiter {
            waiter,
            count,
            own_limit: self.limit,
            info: self.queue.info.clone(),
            owner: None,
            is_marked: false,
        };
        let admitted = match arrival::check(&contender.waiter, self.limit, read).await {
            Ok(found) => {
                self.warn_if_different(&wait.path, &found.node);
                contender.until_admitted(found).await
            }
            Err(err) => Err(err),
        };
        let mut waiter = contender.waiter;
        match admitted {
            Ok(PermitWait::Admitted) => {
                let lease = waiter.lease().await?;
                let token = Token::of(&waiter.session, LockMode::Shared, waiter.stat.czxid);
                Ok(waiter.into_guard(lease, token))
            }
            Ok(PermitWait::WouldWait) => Err(self.queue.leave(waiter).await),
            Err(err) if err.kind() == ErrorKind::BadArguments => {
                waiter.delete_node().await;
                Err(err)
            }
            Err(err) => Err(err),
        }
    }

    fn warn_if_different(&self, path: &ZkPath, dir: &Node) {
        let limit = LimitRecord::in_force(dir, self.limit).unwrap_or(self.limit);
        if limit != self.limit && !self.has_warned.swap(true, Ordering::Relaxed) {
            let warning = format!("the stored limit of {limit} applies, not {}", self.limit);
            warn!(target: "zkcells::recipes", path = path.as_str(), warning, "limits differ");
        }
    }
}

/// A contender in the native layout, between the creation of its node and its grant.
struct PermitWaiter {
    waiter: Waiter,
    count: u32,
    /// The limit that was given to `Semaphore::new`.
    own_limit: u32,
    info: Option<String>,
    /// Set when the first mark is sent. From then on the mark must be removed before the grant.
    owner: Option<Owner>,
    /// Whether the node certainly has the mark.
    is_marked: bool,
}

/// What a contender keeps of a listing while it waits.
struct PermitPosition {
    /// The number of earlier contenders.
    ahead: usize,
    /// How many contenders must leave first, even if each has the largest count; 0 if the permits fit in the limit.
    departures: u64,
    /// The name of the previous contender, unless it fits in the limit, so that this is the first waiter.
    previous_waiter: Option<String>,
    /// The stat of the directory.
    dir: Stat,
    /// Whether `dir` belongs to the names. It was read after them, so it may already include a departure.
    is_consistent: bool,
}

impl PermitPosition {
    /// Returns the position of the node `own` under this `limit`; `None` if it is not listed.
    fn of(own: &str, found: &Directory, limit: u32) -> Option<Self> {
        let queue = PermitName::queue(&found.names);
        let index = queue.iter().position(|(one, _)| one.name == own)?;
        // `needed` is the sum of this contender's permits and the permits of all contenders `ahead`.
        let (ahead, [(_, needed), ..]) = queue.split_at(index) else { return None };
        let largest = ahead.iter().map(|(one, _)| one.count).fold(1, u32::max);
        let previous = ahead.last().filter(|(_, sum)| *sum > u64::from(limit));
        Some(PermitPosition {
            ahead: ahead.len(),
            departures: needed.saturating_sub(limit.into()).div_ceil(largest.into()),
            previous_waiter: previous.map(|(one, _)| one.name.to_owned()),
            dir: found.node.stat,
            is_consistent: usize::try_from(found.node.stat.num_children) == Ok(found.names.len()),
        })
    }
}

/// The result of one look at the directory.
enum PermitStep {
    Admitted,
    WouldWait,
    ReadAgain,
    /// Read again, and watch the directory and the limit.
    WatchDirectory,
}

/// How the wait for permits has ended.
enum PermitWait {
    Admitted,
    /// The caller does not allow waiting.
    WouldWait,
}

impl PermitWaiter {
    /// Waits until the permits fit in the limit.
    async fn until_admitted(&mut self, first: Directory) -> Result<PermitWait> {
        let conn = self.waiter.conn.clone();
        let dir = self.waiter.limit.path.clone();
        let mut read = Ok((first, Vec::new()));
        loop {
            let step = match read {
                Ok((found, hints)) => self.step(found, hints).await,
                Err(err) => Err(err),
            };
            let step = match step {
                Ok(step) => step,
                Err(err) => self.waiter.pause_after(err).await.map(|()| PermitStep::ReadAgain)?,
            };
            read = match step {
                PermitStep::Admitted => return Ok(PermitWait::Admitted),
                PermitStep::WouldWait => return Ok(PermitWait::WouldWait),
                PermitStep::ReadAgain => {
                    Directory::read(&conn, &dir).await.map(|it| (it, Vec::new()))
                }
                PermitStep::WatchDirectory => Directory::watch(&conn, &dir).await,
            };
        }
    }

    /// Acts on `found`. `hints` are the watches that were set by that read.
    async fn step(&mut self, found: Directory, hints: Vec<Hint>) -> Result<PermitStep> {
        let wait = self.waiter.limit.clone();
        let stored = LimitRecord::in_force(&found.node, self.own_limit);
        let limit = stored.unwrap_or(0);
        let Some(position) = PermitPosition::of(self.waiter.path.name(), &found, limit) else {
            self.waiter.own_node.confirm_gone();
            return Err(self.waiter.why_missing().await);
        };
        if position.departures == 0 {
            if self.owner.is_some() {
                arrival::check_after_wait(&self.waiter, &found.names).await?;
            }
            return self.unmark(&found).await;
        }
        // With a listing for each waiter, memory would grow with the square of the queue.
        drop(found);
        // A limit of 0 pauses the semaphore, so it is no error.
        if (1..self.count).contains(&limit) {
            return Err(wait.error(ErrorKind::BadArguments).with_detail(format!(
                "{} permits exceed the limit of {limit}; acquire fewer, or raise the limit",
                self.count
            )));
        }
        if !wait.may_wait {
            return Ok(PermitStep::WouldWait);
        }
        wait.set_wait_reason(match stored {
            Some(limit) => format!("{} ahead, with a limit of {limit}", position.ahead),
            None => "the stored limit is invalid; set the node to {\"permits\":N}".into(),
        });
        self.mark().await?;
        self.waiter.watch().await;
        // There are watches only if the last step returned `WatchDirectory`.
        if !hints.is_empty() {
            return self.until_due(hints).await;
        }
        let Some(previous) = &position.previous_waiter else {
            return Ok(PermitStep::WatchDirectory);
        };
        match watched_read::get(&self.waiter.conn, wait.path.child(previous)).await {
            Ok((node, hint)) if PermitRecord::is_marked(&node.data) => {
                let due = async {
                    tokio::select! {
                        _ = hint.due() => Ok(()),
                        polled = self.poll_directory(&position) => polled,
                    }
                };
                self.waiter.until(due).await.map(|_| PermitStep::ReadAgain)
            }
            // The previous contender has no mark: it acquired under a higher limit, or has only just arrived.
            Ok(_) => Ok(PermitStep::WatchDirectory),
            Err(err) if err.kind() == ErrorKind::NoAuth => Ok(PermitStep::WatchDirectory),
            Err(err) if err.kind() == ErrorKind::NoNode => Ok(PermitStep::ReadAgain),
            Err(err) => Err(err),
        }
    }

    /// Polls until the limit has changed since `position` was read, or enough contenders have left.
    ///
    /// It reads only the stat, because a listing is large if many contenders wait.
    async fn poll_directory(&self, position: &PermitPosition) -> Result<()> {
        // `cversion` counts the creations and the deletions of children.
        let twice_deleted = |stat: &Stat| stat.cversion.wrapping_sub(stat.num_children);
        let PermitPosition { dir: old, is_consistent, departures, .. } = position;
        loop {
            Hint::Poll.due().await;
            let Some(new) = self.waiter.conn.exists(&self.waiter.limit.path).await? else {
                return Ok(());
            };
            let deleted = twice_deleted(&new).wrapping_sub(twice_deleted(old)).unsigned_abs() / 2;
            if !is_consistent || new.mzxid != old.mzxid || u64::from(deleted) >= *departures {
                return Ok(());
            }
        }
    }

    async fn until_due(&self, hints: Vec<Hint>) -> Result<PermitStep> {
        let due = async {
            any_due(hints).await;
            Ok(())
        };
        self.waiter.until(due).await.map(|_| PermitStep::ReadAgain)
    }

    /// Marks this client's node as waiting.
    async fn mark(&mut self) -> Result<()> {
        if self.is_marked {
            return Ok(());
        }
        let owner = self
            .owner
            .get_or_insert_with(|| Owner { info: self.info.clone(), ..Owner::here("") })
            .clone();
        let data = PermitRecord { owner, waits: true }.to_json();
        match self.waiter.conn.set(&self.waiter.path, data, Version::Any).await {
            Ok(_) => {}
            // Without the mark, the next waiter watches the directory.
            Err(err) if err.kind() == ErrorKind::NoAuth => {}
            Err(err) => return Err(err),
        }
        self.is_marked = true;
        Ok(())
    }

    /// Removes the mark, unless the limit has changed since `found` was read.
    async fn unmark(&mut self, found: &Directory) -> Result<PermitStep> {
        let Some(owner) = &self.owner else { return Ok(PermitStep::Admitted) };
        let grant = Multi::new()
            .check(&self.waiter.limit.path, Version::Exact(found.node.stat.version))
            .set(&self.waiter.path, owner.to_json(), Version::Any);
        self.is_marked = false;
        match self.waiter.conn.multi(grant).await {
            Ok(_) => Ok(PermitStep::Admitted),
            // The node could not be marked either.
            Err(err) if err.kind() == ErrorKind::NoAuth => Ok(PermitStep::Admitted),
            Err(err) if err.kind() == ErrorKind::BadVersion => Ok(PermitStep::ReadAgain),
            Err(err) => Err(err),
        }
    }
}
