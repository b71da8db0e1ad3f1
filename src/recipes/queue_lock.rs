//! `QueueLock`: a lock whose callers create their own queue nodes. Nodes get the lock in the order of names.
//!
//! ```text
//! <queue>            data: who was granted last (JSON; clients of Vitess ignore it)
//! <queue>/<any>      one per contender, made by its owner, of whatever mode and name
//! ```
//!
//! The next holder is the child whose name sorts first, byte by byte. So names decide, and a later node can
//! overtake an earlier one. A grant is a `multi`: it checks this client's node and writes its name to the
//! queue's data. That write is conditional on a version at which the data named no existing holder. So a name
//! that sorts before the holder's still waits for the holder. The zxid of that transaction is the token.
//!
//! Clients of Vitess neither write nor read that record: for them the first name holds. They are mutually
//! exclusive with this lock as long as no new name sorts before the existing ones. That holds for sequential
//! nodes, which Vitess used.
//!
//! Based on Vitess's `ObtainQueueLock`.
//!
//! # Who deletes the node
//!
//! In `acquire`, the node passes from `LookupCleanup` to the `Waiter` that `look_up` returns, and then to the `Guard`.
//! Each of them deletes the node when it is dropped. `disown` prevents that, and `turn` always calls it.
//!
//! | how an attempt ends | the node |
//! |---|---|
//! | in `try_acquire`: `Timeout`, `NotSent`, or any error of `look_up` | stays |
//! | `look_up` is cancelled, or otherwise has a transient error | is deleted by `LookupCleanup`, unless another attempt follows |
//! | `look_up` has another error, or finds a node of another session | stays |
//! | the lock is granted | is deleted by the `Guard` |
//! | `Revoked` | seems to be gone; `confirm_gone` reads it again, and deletes it if it is still there |
//! | `SessionExpired` | is gone if it was ephemeral, and otherwise stays for the next attempt |
//! | `BadData` or `BadArguments`, for a persistent node | stays |
//! | any other error, or a cancellation | is deleted by the `Waiter` |

use std::sync::atomic::{AtomicBool, Ordering};

use futures::TryFutureExt as _;
use parking_lot::Mutex;

use super::common::layouts::node_names::is_contender;
use super::common::sequence_reset::used_up;
use super::common::topo_paths::check_not_topo_lock;
use super::common::{
    ContenderName, GrantRecord, Guard, Layout, LockMode, Token, Wait, WaitLimit, Waiter,
    foreign_data, retry_after_expiry, wait_for_session,
};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt, lease_from};
use crate::model::{
    Error, ErrorKind, IntoPath, LeaseFrom, MultiReply, Node, Result, Stage, Stat, ZkPath,
};
use crate::recipes::common::LONG_PAUSE;
use crate::runtime::background::{BACKGROUND, sleep};

/// The operation name in error messages.
const OP: &str = "queue_lock";
/// How often an abandoned wait tries to find its node in order to delete it.
const MAX_CLEANUP_ATTEMPTS: usize = 100;

/// A lock for which you create the queue node yourself. The node waits among its siblings, in the order of their names,
/// and its *turn* is the time in which it holds the lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::QueueLock;
/// use zkcells::{ConnExt, MemoryConn, Mode};
/// let conn = MemoryConn::new();
/// conn.create("/actions", "", Mode::Persistent).await?;
/// let (node, _) = conn.create("/actions/a-", "backup", Mode::EphemeralSequential).await?;
/// let guard = QueueLock::new(conn.clone(), &node).acquire().await?;
/// assert!(guard.is_valid());
/// guard.release().await;
/// assert!(conn.exists(&node).await?.is_none());
/// # Ok(()) }
/// ```
///
/// Two waits for the same node share one turn: both return with the same token.
///
/// The first call of `acquire` takes ownership of the node, and deletes it when the guard is released, or if the wait
/// fails or is dropped. With [`turn`](Self::turn), you delete the node yourself. If the process exits before the
/// deletion, a persistent node stays, and blocks the queue until it is deleted.
///
/// A wait continues after the session has expired if the node is persistent. An ephemeral node is gone by
/// then, and the wait ends with `SessionExpired`: create another node, and wait for its turn.
#[derive(Clone, Debug)]
#[doc(alias = "ObtainQueueLock")]
pub struct QueueLock {
    conn: ScopedConn,
    path: Result<ZkPath>,
    /// Whether the node stays if its turn has not come or no server responds, as in `try_acquire`.
    keeps_node_on_timeout: bool,
}

/// Deletes the lock's node in the background if a wait ends before `look_up` has a definite result.
struct LookupCleanup<'a> {
    lock: &'a QueueLock,
    /// Set while `look_up` runs, and after it has failed with a transient error.
    is_armed: AtomicBool,
}

impl QueueLock {
    /// A lock for the existing node at `path`. No request is sent.
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        QueueLock {
            conn: ScopedConn::for_recipe(conn),
            path: path.into_path(),
            keeps_node_on_timeout: false,
        }
    }

    /// Waits for the turn of this client's node. Use [`Wait`] to set a timeout.
    ///
    /// # Errors
    ///
    /// - `NoNode` if the node does not exist, and `Revoked` if another client deletes it during the wait.
    /// - `BadArguments` for an ephemeral node of another session, because this connection cannot verify that the
    ///   session is alive.
    /// - `NoAuth` without the permission `WRITE` on the parent, and `SessionExpired`.
    /// - `BadData` if the parent has other data, which the record of the turn would overwrite, and `BadArguments` if
    ///   the parent has contenders of a [`Lock`](super::Lock) or is a [lock of Vitess](Layout#locks-of-todays-vitess).
    ///   In these cases, a persistent node is not deleted.
    ///
    /// Once the node is found, unreachable servers do not end the wait.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future gives up the turn; the node is deleted in the background.
    pub fn acquire<'a>(&self) -> Wait<'a, Guard> {
        let this = self.clone();
        // Even a wait that is cancelled already has to start, because it must delete the node.
        Wait::with_end(OP, &self.path, async move |limit, end| {
            // It outlives the attempts, because the next attempt needs the node.
            let cleanup = LookupCleanup { lock: &this, is_armed: AtomicBool::new(false) };
            tokio::select! {
                biased;
                guard = retry_with_same_node(&limit, || this.acquire_once(&limit, &cleanup)) => guard,
                err = end => Err(err),
            }
        })
    }

    /// Takes the turn if it has come. Returns `None` if not; the node stays for another attempt.
    ///
    /// # Errors
    ///
    /// Same as [`acquire`](Self::acquire), except that an outage ends the call with [these
    /// errors](Wait#calls-that-may-not-wait). After `NotSent` or `Timeout`, the node stays, and may have the turn
    /// already, so try again or delete it.
    ///
    /// # Cancel safety
    ///
    /// Same as [`acquire`](Self::acquire).
    pub async fn try_acquire(&self) -> Result<Option<Guard>> {
        QueueLock { keeps_node_on_timeout: true, ..self.clone() }.acquire().without_waiting().await
    }

    /// Waits for the turn of a node that the caller keeps owning, even a node of another session. The turn
    /// lasts as long as the node exists; nothing watches or renews it here.
    ///
    /// # Errors
    ///
    /// Same as [`acquire`](Self::acquire), except that another session's node is allowed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the node. It may have its turn by then.
    pub fn turn<'a>(&self) -> Wait<'a, Token> {
        let this = self.clone();
        Wait::new(OP, &self.path, async move |limit| {
            let attempt = || async {
                let (mut waiter, dir) = this.look_up(&limit).await?;
                waiter.own_node.disown();
                wait_for_grant(&waiter, &dir).await
            };
            retry_with_same_node(&limit, attempt).await
        })
    }

    async fn acquire_once(&self, limit: &WaitLimit, cleanup: &LookupCleanup<'_>) -> Result<Guard> {
        // After an error, the caller's node may be deleted.
        limit.note_write();
        cleanup.is_armed.store(true, Ordering::Relaxed);
        let found = self.look_up(limit).await;
        // After a success, the waiter deletes the node. After a permanent error, there is no node to delete, or it
        // cannot have a turn and must stay.
        let is_definite = !found.as_ref().is_err_and(|err| err.rules().is_outlasted(Stage::Called));
        // A try keeps the node in any case, because its caller may try again before the deletion.
        if is_definite || self.keeps_node_on_timeout {
            cleanup.is_armed.store(false, Ordering::Relaxed);
        }
        let (mut waiter, dir) = found?;
        if belongs_to_other_session(&waiter) {
            waiter.own_node.disown();
            return Err(limit.error(ErrorKind::BadArguments).with_detail(
                "it is an ephemeral node of another session; create it with this connection",
            ));
        }
        let err = match wait_for_grant(&waiter, &dir).await {
            Ok(token) => match waiter.lease().await {
                Ok(lease) => return Ok(waiter.into_guard(lease, token)),
                Err(err) => err,
            },
            Err(err) => err,
        };
        match err.kind() {
            ErrorKind::Revoked => waiter.own_node.confirm_gone(),
            // The node was deleted with its session, or the wait continues.
            ErrorKind::SessionExpired => waiter.own_node.disown(),
            ErrorKind::Timeout | ErrorKind::NotSent | ErrorKind::ReadOnly
                if self.keeps_node_on_timeout =>
            {
                waiter.own_node.disown()
            }
            // The parent is not a queue, so this node may be someone's data, too.
            ErrorKind::BadData | ErrorKind::BadArguments if !waiter.stat.is_ephemeral() => {
                waiter.own_node.disown()
            }
            _ => {}
        }
        Err(err)
    }

    /// Finds this client's node. Returns its waiter and the path of the queue.
    async fn look_up(&self, limit: &WaitLimit) -> Result<(Waiter, ZkPath)> {
        let Some(dir) = limit.path.parent() else {
            return Err(limit
                .error(ErrorKind::BadArguments)
                .with_detail("expected a node in a queue"));
        };
        let session = wait_for_session(&self.conn, limit).await?;
        let conn = self.conn.clone().with_session(&session);
        let mut found = conn.exists(&limit.path).await?;
        // Another session may have just created the node.
        if found.is_none() && limit.sync_once(&conn).await? {
            found = conn.exists(&limit.path).await?;
        }
        let stat = found.ok_or_else(|| limit.error(ErrorKind::NoNode))?;
        // No await may follow the creation of the waiter: dropping it deletes the node.
        let lease = lease_from(&conn, &limit.path, &stat, LeaseFrom::Nothing).await.ok();
        let mut waiter = Waiter::existing(&conn, &session, limit, stat).watched_by(lease);
        // A persistent node survives an expiry, so its deletion must be able to continue in a later session.
        waiter.own_node.outlive_session(self.conn.clone());
        Ok((waiter, dir))
    }
}

/// The position of a contender in the queue.
enum LockPosition {
    /// First in the queue: the grant may replace the record in the queue's node, which is given here.
    First(Node),
    /// Granted already.
    Granted(Node),
    Behind(ZkPath),
    Missing,
}

impl Drop for LookupCleanup<'_> {
    fn drop(&mut self) {
        if !*self.is_armed.get_mut() {
            return;
        }
        let lock = QueueLock {
            conn: ScopedConn::for_cleanup(self.lock.conn.clone()),
            ..self.lock.clone()
        };
        let Ok(path) = lock.path.clone() else { return };
        let removal = async move {
            let limit = WaitLimit::none(OP, path);
            for _ in 0..MAX_CLEANUP_ATTEMPTS {
                match lock.look_up(&limit).await {
                    Ok((mut waiter, _)) if belongs_to_other_session(&waiter) => {
                        return waiter.own_node.disown();
                    }
                    // Dropping it deletes the node.
                    Ok(_) => return,
                    // A server may be reachable later.
                    Err(err) if err.rules().is_outlasted(Stage::Called) => sleep(LONG_PAUSE).await,
                    Err(_) => return,
                }
            }
        };
        // Without a background thread, the node stays until its session ends.
        let _ = BACKGROUND.spawn(removal);
    }
}

/// Like [`retry_after_expiry`], for attempts that all use the caller's node.
///
/// After an expiry, that node may be missing or belong to another session. The error is then the expiry, which is the
/// real cause.
async fn retry_with_same_node<T, F>(limit: &WaitLimit, attempt: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let expiry = Mutex::new(None);
    let note_expiry = |err: &Error| {
        if err.kind() == ErrorKind::SessionExpired {
            *expiry.lock() = Some(err.clone());
        }
    };
    let done = retry_after_expiry(limit, || attempt().inspect_err(note_expiry)).await;
    done.map_err(|err| match err.kind() {
        ErrorKind::NoNode | ErrorKind::BadArguments => expiry.into_inner().unwrap_or(err),
        _ => err,
    })
}

/// Whether the node of `waiter` is ephemeral and belongs to another session.
fn belongs_to_other_session(waiter: &Waiter) -> bool {
    waiter.stat.is_ephemeral() && !waiter.session.owns(&waiter.stat)
}

/// Waits for the grant.
async fn wait_for_grant(waiter: &Waiter, dir: &ZkPath) -> Result<Token> {
    while let Err(err) = check_not_topo_lock(&waiter.conn, dir).await {
        waiter.pause_after(err).await?;
    }
    let token = |stat: &Stat| Token::of(&waiter.session, LockMode::Exclusive, stat.mzxid);
    loop {
        match read_position(waiter, dir).await {
            Ok(LockPosition::Granted(node)) => return Ok(token(&node.stat)),
            Ok(LockPosition::Missing) => return Err(waiter.why_missing().await),
            Ok(LockPosition::First(node)) => {
                let grant_ops = GrantRecord::grant_ops(waiter, dir, node.stat.version);
                match waiter.conn.multi(grant_ops).await.as_deref() {
                    Ok([.., MultiReply::Set(stat)]) => return Ok(token(stat)),
                    Err(err)
                        if !matches!(err.kind(), ErrorKind::BadVersion | ErrorKind::NoNode) =>
                    {
                        waiter.pause_after(err.clone()).await?;
                    }
                    // The record has changed, or a node is gone. The next read of the queue shows which.
                    _ => {}
                }
            }
            Ok(LockPosition::Behind(next)) => {
                let what = format!("{} is ahead", next.name());
                if !waiter.limit.may_wait {
                    match waiter.limit.sync_once(&waiter.conn).await {
                        Ok(true) => {}
                        Ok(false) => return Err(waiter.limit.set_wait_reason(what)),
                        Err(err) => waiter.pause_after(err).await?,
                    }
                    continue;
                }
                waiter.until_deleted(&next, std::future::ready(what)).await?;
            }
            Err(err) => waiter.pause_after(err).await?,
        }
    }
}

/// The position of this client's node. The record is read before the list, so its holder is listed unless the
/// node is deleted.
async fn read_position(waiter: &Waiter, dir: &ZkPath) -> Result<LockPosition> {
    let read = waiter.conn.get(dir).start();
    let listed = waiter.conn.children(dir).start();
    let node = read.await?;
    let names = listed.await?.names;
    let own = waiter.path.name();
    if !names.iter().any(|name| name == own) {
        return Ok(LockPosition::Missing);
    }
    let record = foreign_data::own_record::<GrantRecord>("a queue lock", dir, &node.data)?;
    if record.as_ref().is_some_and(|record| record.belongs_to(waiter)) {
        // An earlier wait got the grant, or its reply was lost.
        return Ok(LockPosition::Granted(node));
    }
    // Names of the form `lock-N` have the same order for both kinds of lock.
    let is_vitess =
        |name: &str| ContenderName::parse(name).is_some_and(|it| it.names == Layout::Vitess);
    let mut contenders = names.iter().filter(|name| *name != own && is_contender(name));
    if let Some(other) = contenders.find(|other| !(is_vitess(other) && is_vitess(own))) {
        let why = format!(
            "{other} contends for a plain lock, which has another order; use another directory or other names"
        );
        return Err(waiter.error(ErrorKind::BadArguments).with_detail(why));
    }
    if node.stat.sequences_left() == 0 && has_overflowed_number(own) {
        return Err(used_up(dir, "this node's number does not show its position in the queue"));
    }
    // Connections list names in the order of their bytes.
    if let Some(before) = names.iter().take_while(|name| *name != own).last() {
        return Ok(LockPosition::Behind(dir.child(before)));
    }
    // Only the first waiter watches a holder whose name sorts after its own. Otherwise a release would wake
    // all waiters.
    if let Some(record) = record
        && record.holder != own
        && names.contains(&record.holder)
    {
        let holder = dir.child(&record.holder);
        let may_hold = match waiter.conn.exists(&holder).await {
            // The node exists, and only its stat could show that it is not the recorded node.
            Err(err) if err.kind() == ErrorKind::NoAuth => true,
            stat => stat?.is_some_and(|stat| stat.czxid == record.czxid),
        };
        if may_hold {
            return Ok(LockPosition::Behind(holder));
        }
    }
    Ok(LockPosition::First(node))
}

/// Whether `name` ends with 2147483647, or with one of the negative numbers that servers give out after it.
fn has_overflowed_number(name: &str) -> bool {
    let prefix = name.trim_end_matches(|last: char| last.is_ascii_digit());
    // In `job-2000000000`, the `-` is usually a separator, so a negative number is recognized by `--`. The exception is
    // `-2147483648`, whose digits are too large for a positive number.
    let ends_with_digits = prefix != name;
    let is_negative = name.ends_with("-2147483648") || (ends_with_digits && prefix.ends_with("--"));
    name.ends_with("2147483647") || is_negative
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use std::sync::Arc;

    use zkcells_testkit::UntilStalled as _;

    use super::*;
    use crate::conn::{MemoryConn, MemoryEnsemble};
    use crate::model::{Acl, CreateOptions, Mode, Op, Perms, Version};
    use crate::recipes::common::Released;
    use crate::spy::Spy;

    async fn queue(ensemble: &MemoryEnsemble) -> Arc<MemoryConn> {
        let conn = Arc::new(ensemble.connect());
        match conn.create("/queue", "", Mode::Persistent).await {
            Ok(_) => {}
            Err(err) => assert_eq!(err.kind(), ErrorKind::NodeExists),
        }
        conn
    }

    async fn node(conn: &Arc<MemoryConn>, name: &str) -> QueueLock {
        let path = format!("/queue/{name}");
        conn.create(&path, "", Mode::Ephemeral).await.unwrap();
        QueueLock::new(conn.clone(), path)
    }

    #[tokio::test]
    async fn a_name_that_sorts_first_still_waits_for_the_holder() {
        let ensemble = MemoryEnsemble::new();
        let conn = queue(&ensemble).await;
        let held = node(&conn, "m").await.acquire().await.unwrap();
        let earlier = node(&conn, "a").await;
        let mut waits = Box::pin(earlier.acquire());
        assert!(waits.as_mut().until_stalled().is_none(), "granted while the lock is held");
        let old = held.token().clone();
        assert_eq!(held.release().await, Released::Released);
        let guard = waits.await.unwrap();
        assert!(*guard.token() > old, "tokens are ordered by grant");
    }

    #[tokio::test]
    async fn tokens_are_ordered_by_grant_and_not_by_creation() {
        let ensemble = MemoryEnsemble::new();
        let conn = queue(&ensemble).await;
        let late = node(&conn, "z").await;
        let early = node(&conn, "b").await;
        let first = early.acquire().await.unwrap();
        let old = first.token().clone();
        first.release().await;
        assert!(*late.acquire().await.unwrap().token() > old);
    }

    #[tokio::test]
    async fn a_record_without_a_holder_delays_no_contender() {
        let ensemble = MemoryEnsemble::new();
        let conn = queue(&ensemble).await;
        let held = node(&conn, "m").await.acquire().await.unwrap();
        held.release().await;
        // The same name, and another node.
        let _again = node(&conn, "m").await;
        let guard = node(&conn, "a").await.try_acquire().await.unwrap();
        assert!(guard.is_some(), "a node of the recorded name is not the recorded node");
    }

    #[tokio::test]
    async fn a_try_keeps_the_node_and_a_failure_removes_it() {
        let ensemble = MemoryEnsemble::new();
        let conn = queue(&ensemble).await;
        let held = node(&conn, "a").await.acquire().await.unwrap();
        let other = node(&conn, "b").await;
        assert!(other.try_acquire().await.unwrap().is_none());
        assert!(conn.exists("/queue/b").await.unwrap().is_some());
        let err = other.turn().within(Duration::ZERO).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Timeout);
        assert!(conn.exists("/queue/b").await.unwrap().is_some());
        let err = other.acquire().within(Duration::from_millis(1)).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Timeout);
        let (gone, watch) = conn.exists_watch("/queue/b").await.unwrap();
        if gone.is_some() {
            watch.await;
        }
        held.release().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_of_another_session_gives_a_turn_and_no_guard() {
        let ensemble = MemoryEnsemble::new();
        let conn = queue(&ensemble).await;
        let other = queue(&ensemble).await;
        conn.create("/queue/a", "", Mode::Ephemeral).await.unwrap();
        let theirs = QueueLock::new(other.clone(), "/queue/a");
        let err = theirs.acquire().await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadArguments);
        let token = theirs.turn().within(Duration::from_secs(1)).await.unwrap();
        assert_eq!(token, theirs.turn().within(Duration::ZERO).await.unwrap(), "granted once");
        assert!(conn.exists("/queue/a").await.unwrap().is_some());
    }

    #[tokio::test]
    async fn missing_and_deleted_nodes_are_reported() {
        let ensemble = MemoryEnsemble::new();
        let conn = queue(&ensemble).await;
        let err = QueueLock::new(conn.clone(), "/queue/none").acquire().await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NoNode);
        let held = node(&conn, "a").await.acquire().await.unwrap();
        let other = node(&conn, "b").await;
        let mut waits = Box::pin(other.acquire());
        assert!(waits.as_mut().until_stalled().is_none());
        ensemble.connect().delete("/queue/b", Version::Any).await.unwrap();
        assert_eq!(waits.await.unwrap_err().kind(), ErrorKind::Revoked);
        // A holder notices it as well.
        ensemble.connect().delete("/queue/a", Version::Any).await.unwrap();
        assert_eq!(held.lost().await, crate::model::Loss::Deleted);
    }

    #[tokio::test]
    async fn a_persistent_node_holds_as_well() {
        let ensemble = MemoryEnsemble::new();
        let conn = queue(&ensemble).await;
        conn.create("/queue/a", "", Mode::Persistent).await.unwrap();
        let guard = QueueLock::new(conn.clone(), "/queue/a").acquire().await.unwrap();
        assert!(guard.is_valid());
        assert_eq!(guard.release().await, Released::Released);
        assert!(conn.exists("/queue/a").await.unwrap().is_none());
    }

    #[tokio::test]
    async fn a_wait_that_fails_before_it_finds_its_node_still_deletes_it() {
        let ensemble = MemoryEnsemble::new();
        queue(&ensemble).await;
        let mut first = true;
        let spy = Arc::new(crate::spy::Spy::meddling(ensemble.connect(), move |request, _| {
            let is_look = matches!(request.op, crate::model::Op::Exists(_));
            (is_look && std::mem::take(&mut first)).then(|| request.error(ErrorKind::NotSent))
        }));
        let (node, _) = spy.create("/queue/a-", "", Mode::EphemeralSequential).await.unwrap();
        let err = QueueLock::new(spy.clone(), &node).acquire().await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NotSent);
        let (there, gone) = ensemble.connect().exists_watch(&node).await.unwrap();
        if there.is_some() {
            assert!(
                tokio::time::timeout(Duration::from_secs(10), gone).await.is_ok(),
                "it is left"
            );
        }
    }

    #[tokio::test]
    async fn a_failed_wait_does_not_delete_a_later_node() {
        let ensemble = MemoryEnsemble::new();
        queue(&ensemble).await;
        let spy = Arc::new(crate::spy::Spy::new(ensemble.connect()));
        let err = QueueLock::new(spy.clone(), "/queue/a").acquire().await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NoNode);
        // The background thread runs its tasks in order, and this one needs no pause.
        let (sender, dropped) = tokio::sync::oneshot::channel::<()>();
        BACKGROUND.spawn(async { drop(sender) }).unwrap();
        assert!(dropped.await.is_err());
        assert_eq!(
            spy.take(),
            ["session /queue/a", "exists /queue/a", "sync /queue/a", "exists /queue/a"],
            "the cleanup looked for the node"
        );
    }

    #[tokio::test]
    async fn a_wait_that_retries_its_first_read_keeps_its_node() {
        let ensemble = MemoryEnsemble::new();
        let conn = queue(&ensemble).await;
        conn.create("/queue/a", "", Mode::Persistent).await.unwrap();
        let mut is_first = true;
        let spy = Spy::meddling(ensemble.connect(), move |request, _| {
            let fails = matches!(request.op, Op::Exists(_)) && std::mem::take(&mut is_first);
            fails.then(|| request.error(ErrorKind::NotSent))
        });
        let lock = QueueLock::new(spy, "/queue/a");
        assert!(lock.acquire().within(Duration::from_secs(60)).await.unwrap().is_valid());
    }

    #[tokio::test]
    async fn a_try_keeps_its_node_in_an_outage() {
        let requests: [fn(&Op) -> bool; 2] =
            [|op| matches!(op, Op::Exists(_)), |op| matches!(op, Op::Children(_))];
        for is_failing in requests {
            let ensemble = MemoryEnsemble::new();
            let conn = queue(&ensemble).await;
            conn.create("/queue/a", "", Mode::Persistent).await.unwrap();
            let mut is_first = true;
            let spy = Arc::new(Spy::meddling(ensemble.connect(), move |request, _| {
                let fails = is_failing(&request.op) && std::mem::take(&mut is_first);
                fails.then(|| request.error(ErrorKind::NotSent))
            }));
            let err = QueueLock::new(spy.clone(), "/queue/a").try_acquire().await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::NotSent);
            assert_eq!(Arc::strong_count(&spy), 1, "a deletion is running in the background");
            assert!(conn.exists("/queue/a").await.unwrap().is_some());
        }
    }

    #[tokio::test]
    async fn a_try_keeps_its_node_behind_an_unreadable_holder() {
        let ensemble = MemoryEnsemble::new().with_version([3, 9, 2]);
        let conn = queue(&ensemble).await;
        let admin = ensemble.connect_as_superuser();
        let unreadable =
            CreateOptions::from(Mode::Ephemeral).with_acl(vec![Acl::world(Perms::ADMIN)]);
        admin.create("/queue/m", "", unreadable).await.unwrap();
        let held = QueueLock::new(admin.clone(), "/queue/m").acquire().await.unwrap();
        assert_eq!(conn.exists("/queue/m").await.unwrap_err().kind(), ErrorKind::NoAuth);
        let earlier = node(&conn, "a").await;
        assert!(earlier.try_acquire().await.unwrap().is_none());
        let err = earlier.turn().within(Duration::from_millis(10)).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Timeout);
        held.release().await;
        assert!(earlier.try_acquire().await.unwrap().is_some());
    }
}
