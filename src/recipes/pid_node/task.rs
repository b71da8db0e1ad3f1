//! `PidTask`: the background task of a `PidNode`. It creates the node, and creates it again after each loss.
//!
//! A *member* is the `PidNode` of a member of a `Group`.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

use super::guarded_nodes::GuardedNodes;
use super::state::{OP, PidLoss, PidPolicy, SeenNode, TaskState, Write};
use super::{PidGuard, PidNode};
use crate::conn::ConnExt;
use crate::conn::engine::owned_node::{OwnedNode, Removed};
use crate::conn::scoped::ScopedConn;
use crate::model::origin::Origin;
use crate::model::panics::contain;
use crate::model::{
    Cause, CreateOptions, DEFAULT_TIMEOUT, Error, ErrorKind, LeaseFrom, Mode, Moment, Multi, Node,
    Result, Session, SessionState, Stage, Stat, Version, ZkPath,
};
use crate::recipes::common::{
    Hint, LockMode, Owner, Released, Token, WaitLimit, Waiter, directory,
    is_bound_to_ended_session, loss_error, recheck_interval, session_for_writes, watched_read,
    with_long_timeout,
};
use crate::runtime::background::{BACKGROUND, or_pending, sleep};
use crate::runtime::backoff::{self, Backoff};

/// The pauses after failed attempts.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// The pause before a member restores contents that another client has overwritten.
const RESTORE_PAUSE: Duration = Duration::from_millis(100);
/// How often a failed read of the node is repeated in one session timeout.
const READ_RETRIES_PER_TIMEOUT: u32 = 6;

impl PidNode {
    /// Creates the node at the path of `limit`, and starts the task that keeps it.
    pub(crate) async fn start(&self, limit: WaitLimit) -> Result<PidGuard> {
        let alive = Arc::new(());
        let mut task = PidTask::new(self, &limit, Arc::downgrade(&alive));
        let held = task.create().await.map_err(|why| match why {
            PidLoss::Taken(contents) => self.taken_error(&limit, ErrorKind::NodeExists, &contents),
            PidLoss::Failed(err) => err,
            PidLoss::Released => limit.error(ErrorKind::Closed),
        })?;
        let (state_sender, task_state) = watch::channel(TaskState::Created(held.clone()));
        let (stop, stopped) = oneshot::channel();
        let (writes, to_write) = mpsc::channel(1);
        BACKGROUND
            .spawn(task.run(held, state_sender, stopped, to_write))
            .map_err(|why| limit.error(ErrorKind::NotSent).with_detail(why))?;
        let path = limit.path;
        Ok(PidGuard { path, task_state, stop, writes, alive })
    }

    /// The error that names the process with these `contents`.
    fn taken_error(&self, limit: &WaitLimit, kind: ErrorKind, contents: &[u8]) -> Error {
        let shown: String = String::from_utf8_lossy(contents).chars().take(80).collect();
        let holder = match Owner::parse(contents) {
            _ if self.is_member => "another member has this id; each needs its own".into(),
            Some(owner) => format!("of {owner}"),
            None => format!("of another process: {shown:?}"),
        };
        limit.error(kind).with_detail(holder)
    }
}

/// Creates the node of a `PidNode`, and creates it again after each loss.
struct PidTask {
    node: PidNode,
    path: ZkPath,
    /// The limit of the wait until the node exists for the first time.
    limit: WaitLimit,
    /// Lives as long as the guard, or the call that waits for the first node.
    guard: Weak<()>,
    /// The node that this task created last; `None` until the first node exists.
    own_node_id: Option<OwnNodeId>,
    /// The last node, which may still exist.
    last_node: Option<(SeenNode, OwnedNode)>,
    /// Whether the outcome of the last create is unknown. If it made a node, the connection deletes that.
    is_create_unconfirmed: bool,
    /// Whether another node was waited for.
    waited: bool,
    /// When the node of a dead process must have expired. A node that lasts longer is in use.
    stale_node_deadline: Option<Moment>,
}

/// Distinguishes a node from earlier and later nodes at its path.
#[derive(Clone, Copy, PartialEq, Eq)]
struct OwnNodeId {
    session: i64,
    czxid: i64,
}

impl PidTask {
    fn new(node: &PidNode, limit: &WaitLimit, guard: Weak<()>) -> Self {
        PidTask {
            node: node.clone(),
            path: limit.path.clone(),
            limit: limit.clone(),
            guard,
            own_node_id: None,
            last_node: None,
            is_create_unconfirmed: false,
            waited: false,
            stale_node_deadline: None,
        }
    }

    /// Keeps the node until `stop` resolves or the node is given up.
    async fn run(
        mut self,
        held: SeenNode,
        task_state: watch::Sender<TaskState>,
        stop: oneshot::Receiver<()>,
        writes: mpsc::Receiver<Write>,
    ) {
        // The caller's limit is for the first node only.
        self.limit.may_wait = true;
        let lost = tokio::select! {
            biased;
            // The guard drops the sender.
            _ = stop => None,
            why = self.maintain(held, &task_state, writes) => Some(why),
        };
        let ended = match (lost, self.last_node) {
            (Some(why), _) => TaskState::Ended(why, Released::WasLost),
            (None, Some((seen, node))) => {
                TaskState::Ended(PidLoss::Released, release(seen, node).await)
            }
            (None, None) => TaskState::Ended(PidLoss::Released, Released::WasLost),
        };
        task_state.send_replace(ended);
    }

    /// Creates the node again after each loss. Returns why it is given up.
    async fn maintain(
        &mut self,
        mut held: SeenNode,
        task_state: &watch::Sender<TaskState>,
        mut writes: mpsc::Receiver<Write>,
    ) -> PidLoss {
        loop {
            let reason = tokio::select! {
                biased;
                loss = held.lease.lost() => loss_error(OP, &self.path, loss),
                Err(err) = self.follow_node(&held, task_state, &mut writes) => err,
            };
            held.lease.release();
            // `last_node` stays, because the node may still exist: an event can be about an earlier node.
            let session = held.lease.session();
            task_state.send_replace(TaskState::Recreating(session.clone()));
            // The connection logs the end of a session.
            if !reason.rules().ends_session {
                contain(|| {
                    warn!(target: "zkcells::recipes", cell = session.cell(), %reason, "PID node lost");
                });
            }
            held = match self.create().await {
                Ok(held) => held,
                Err(why) => {
                    let reason = match &why {
                        PidLoss::Failed(err) => err.to_string(),
                        _ => "another process has its path".into(),
                    };
                    // A program that closes its connection has given the node up itself.
                    if !matches!(&why, PidLoss::Failed(err) if err.cause() == Cause::Closed) {
                        contain(|| {
                            warn!(target: "zkcells::recipes", path = %self.path, reason, "PID node given up");
                        });
                    }
                    return why;
                }
            };
            task_state.send_replace(TaskState::Created(held.clone()));
        }
    }

    /// Creates the node, unless it has a valid lease, or waits until that is possible.
    async fn create(&mut self) -> Result<SeenNode, PidLoss> {
        let mut pauses = RETRY_BACKOFF;
        loop {
            if let Some((seen, _)) =
                self.last_node.as_ref().filter(|(seen, _)| seen.lease.is_valid())
            {
                return Ok(seen.clone());
            }
            match self.attempt().await {
                Err(PidLoss::Failed(err)) if self.should_retry(&err) => {
                    if err.kind() == ErrorKind::SessionExpired
                        && is_bound_to_ended_session(&self.node.conn, self.path.as_str()).await
                    {
                        return Err(PidLoss::Failed(err));
                    }
                    self.limit.pause_for(pauses.next_delay(), err).await?;
                }
                attempted => attempted?,
            }
        }
    }

    /// Whether another attempt makes sense after the error. Unreachable servers are only waited for with a
    /// deadline, or if they were reachable before.
    fn should_retry(&self, err: &Error) -> bool {
        let stage = if self.own_node_id.is_some() { Stage::Established } else { Stage::Called };
        let may_be_mistyped = stage == Stage::Called
            && err.rules().is_outage
            && !(err.may_have_applied() || self.waited || self.limit.deadline.is_some());
        err.rules().is_outlasted(stage) && !may_be_mistyped
    }

    /// Creates the node, or waits until something has changed.
    async fn attempt(&mut self) -> Result<(), PidLoss> {
        let session = session_for_writes(&self.node.conn, &self.path).await?;
        // The jitter applies only in a new session. The ids are compared because servers can report the deletion of the
        // node before the expiry that has caused it.
        if self.last_node.take_if(|(seen, _)| seen.lease.session().id() != session.id()).is_some() {
            sleep(backoff::up_to(self.node.jitter)).await;
        }
        let conn = self.node.conn.clone().with_session(&session);
        // A server without a quorum may show a node that is long gone. It rejects a `sync`.
        if session.is_read_only() {
            conn.sync(&self.path).await?;
        }
        let node = conn.get_opt(&self.path).await?;
        // The last node must not be deleted: it is either adopted below, or deleted already.
        if let Some((_, mut last)) = self.last_node.take() {
            last.disown();
        }
        let Some(node) = node else { return self.create_node(&conn, &session, None).await };
        // If the node has survived the loss of its lease, it only needs a new lease.
        if self.own_node_id == Some(OwnNodeId { session: session.id(), czxid: node.stat.czxid }) {
            return self.hold(Waiter::existing(&conn, &session, &self.limit, node.stat)).await;
        }
        // The node of a dropped guard is no conflict, whatever the policy.
        let is_being_deleted = session.owns(&node.stat)
            && session
                .extension::<GuardedNodes>()
                .is_being_deleted(self.path.name(), node.stat.czxid);
        // Its deletion may also have ended since the read.
        if session.owns(&node.stat) && !is_being_deleted {
            let found = conn.exists(&self.path).await?;
            if found.is_none_or(|found| found.czxid != node.stat.czxid) {
                return Ok(());
            }
        }
        let may_give_up = !self.limit.may_wait || self.node.policy == PidPolicy::Fail;
        if may_give_up && self.own_node_id.is_none() && self.limit.sync_once(&conn).await? {
            return Ok(());
        }
        let is_from_own_session =
            self.own_node_id.is_some_and(|own| own.session == node.stat.ephemeral_owner);
        // A node that is older than this task's last one has not taken over: the ensemble was restored.
        let is_restored = self.own_node_id.is_some_and(|own| node.stat.czxid < own.czxid);
        let may_expire = is_restored
            || is_being_deleted
            || (self.node.policy == PidPolicy::Fail && self.may_be_stale(&session, &node));
        let stale_node_deadline = match self.node.policy {
            // The node of an earlier session of this task expires by itself, so every policy waits for it.
            _ if is_from_own_session && !session.owns(&node.stat) => None,
            PidPolicy::Wait => None,
            // Only the first node replaces another, or two processes would replace each other forever. A persistent
            // node is never replaced, because it is someone's data.
            PidPolicy::Replace
                if self.own_node_id.is_none() && node.stat.is_ephemeral() && !may_expire =>
            {
                return self.create_node(&conn, &session, Some(&node)).await;
            }
            _ if may_expire => {
                // Servers expire a session within its timeout and two ticks.
                let max_lifetime = || Moment::after(session.timeout() * 3 / 2);
                Some(*self.stale_node_deadline.get_or_insert_with(max_lifetime))
            }
            PidPolicy::Fail | PidPolicy::Replace => return Err(PidLoss::Taken(node.data)),
        };
        let kind_at_deadline = match self.node.policy {
            PidPolicy::Fail => ErrorKind::NodeExists,
            PidPolicy::Wait | PidPolicy::Replace => ErrorKind::Timeout,
        };
        self.limit.set_timeout_error(self.node.taken_error(
            &self.limit,
            kind_at_deadline,
            &node.data,
        ));
        if !std::mem::replace(&mut self.waited, true) {
            contain(|| {
                info!(target: "zkcells::recipes", cell = session.cell(), path = %self.path,
                    "waiting for the session that owns this node to end");
            });
        }
        let (Some(_), gone) = watched_read::exists(&conn, self.path.clone()).await? else {
            return Ok(());
        };
        tokio::select! {
            () = watched_read::wait_for_change(&session, [gone]) => Ok(()),
            _ = session.lost() => Ok(()),
            () = or_pending(stale_node_deadline.map(|by| sleep(by.remaining()))) => {
                Err(PidLoss::Taken(node.data))
            }
        }
    }

    /// Whether `node` may belong to a process that has exited, so that its session expires soon.
    fn may_be_stale(&self, session: &Session, node: &Node) -> bool {
        let is_running = Owner::parse(&node.data).and_then(|owner| owner.is_running());
        let has_live_owner = session.owns(&node.stat) || is_running == Some(true);
        let is_taken_over = self.own_node_id.is_some() && node.data != self.node.contents;
        // The connection deletes the node of an unconfirmed create, although its owner is alive.
        node.stat.is_ephemeral()
            && (!has_live_owner || self.is_create_unconfirmed)
            && !is_taken_over
    }

    /// Reads the node after each change and each reconnect, and does the `writes` of the guard.
    ///
    /// # Errors
    ///
    /// An error that shows that the node is gone, or can no longer be followed.
    async fn follow_node(
        &mut self,
        held: &SeenNode,
        task_state: &watch::Sender<TaskState>,
        writes: &mut mpsc::Receiver<Write>,
    ) -> Result<Infallible> {
        let session = held.lease.session();
        let conn = self.node.conn.clone().with_session(session);
        loop {
            // This comes before the read, whose reply may arrive on a later connection. The node is then read again.
            let seen_on = session.connection();
            let next_read = if session.state() == SessionState::Disconnected {
                NextRead::AfterReconnect
            } else {
                match self.read_contents(&conn).await {
                    Ok(next_read) => {
                        let seen = SeenNode { seen_on, ..held.clone() };
                        task_state.send_replace(TaskState::Created(seen));
                        next_read
                    }
                    Err(err) if err.rules().hides_node => return Err(err),
                    Err(_) => NextRead::AfterPause,
                }
            };
            let Write { contents, origin, done } = tokio::select! {
                () = session.connection_changed(seen_on) => continue,
                due = next_read.due(&conn, &self.path, session) => {
                    due?;
                    continue;
                }
                Some(write) = writes.recv() => write,
            };
            if done.is_closed() {
                continue;
            }
            let written = origin.scope(self.write_contents(&conn, &contents)).await;
            // After a lost reply the guard writes again, so the new contents are not another client's.
            if written.as_ref().err().is_none_or(|err| err.may_have_applied()) {
                self.node.contents = contents;
            }
            // The caller may have stopped waiting.
            let _ = done.send(written);
        }
    }

    /// Reads and watches the node. Remembers contents that another client has written, so that the next node has them.
    /// A member restores its own contents instead.
    ///
    /// # Errors
    ///
    /// `Revoked` if the path has another node. Otherwise the errors of `get`.
    async fn read_contents(&mut self, conn: &ScopedConn) -> Result<NextRead> {
        let (node, changed) = watched_read::get(conn, self.path.clone()).await?;
        if !self.is_own(&node) {
            return Err(Error::new("get", &self.path, ErrorKind::Revoked));
        }
        if node.data == self.node.contents {
            return Ok(NextRead::OnChange(node.stat, changed));
        }
        if self.node.is_member {
            contain(|| {
                warn!(target: "zkcells::recipes", path = %self.path, "member data overwritten");
            });
            // Limits the rate of writes if the other client insists.
            sleep(RESTORE_PAUSE).await;
            if self.write_contents(conn, &self.node.contents).await.is_err() {
                return Ok(NextRead::AfterPause);
            }
        } else {
            self.node.contents = node.data;
        }
        Ok(NextRead::OnChange(node.stat, changed))
    }

    /// Sets the data of the node, unless the path has the node of another process by now.
    async fn write_contents(&self, conn: &ScopedConn, contents: &Bytes) -> Result<()> {
        let error = |kind| Error::new("set", &self.path, kind);
        let node = conn.get_opt(&self.path).await?.filter(|node| self.is_own(node));
        let node = node.ok_or_else(|| error(ErrorKind::Revoked))?;
        if node.data == contents {
            return Ok(());
        }
        match conn.set(&self.path, contents, Version::Exact(node.stat.version)).await {
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::BadVersion) => {
                Err(error(ErrorKind::Revoked))
            }
            written => written.map(drop),
        }
    }

    fn is_own(&self, node: &Node) -> bool {
        self.own_node_id.is_some_and(|own| own.czxid == node.stat.czxid)
    }

    /// Creates the node. If there is an `other` node, the same transaction deletes that.
    async fn create_node(
        &mut self,
        conn: &ScopedConn,
        session: &Session,
        other: Option<&Node>,
    ) -> Result<(), PidLoss> {
        let path = &self.path;
        let contents = self.node.contents.clone();
        let mut options = CreateOptions::from(Mode::Ephemeral).with_acl(self.node.acl.clone());
        if let Ok(contents) = std::str::from_utf8(&contents) {
            options = options.with_id(contents);
        }
        let guarded =
            session.extension::<GuardedNodes>().add_create(path.name(), self.guard.clone());
        let long_conn = with_long_timeout(conn, session).with_cleanup(guarded);
        let created = match other {
            None => OwnedNode::create(&long_conn, session, path, contents, &options),
            Some(other) => {
                self.limit.note_write();
                let replacing = Multi::new()
                    .delete(path, Version::Exact(other.stat.version))
                    .create(path, contents, options);
                OwnedNode::create_last(&long_conn, session, replacing)
            }
        };
        let err = match Waiter::new(conn, session, &self.limit, created).await {
            Ok(waiter) => return self.hold(waiter).await,
            Err(err) => err,
        };
        self.is_create_unconfirmed |= err.may_have_applied();
        match (err.kind(), path.parent()) {
            (ErrorKind::NoNode, Some(dir)) if other.is_none() => {
                let data = if self.node.is_member { directory::GROUP_MARKER } else { "" };
                directory::make(conn, &dir, data, &self.node.acl, Mode::Persistent).await?;
                Ok(())
            }
            // The next read shows the other node, or none.
            (ErrorKind::NodeExists | ErrorKind::NoNode | ErrorKind::BadVersion, _) => Ok(()),
            _ => Err(err.into()),
        }
    }

    /// Makes the node of `waiter`, which a reply has just shown, the last node.
    async fn hold(&mut self, mut waiter: Waiter) -> Result<(), PidLoss> {
        self.own_node_id =
            Some(OwnNodeId { session: waiter.session.id(), czxid: waiter.stat.czxid });
        self.stale_node_deadline = None;
        self.is_create_unconfirmed = false;
        let seen_on = waiter.session.connection();
        waiter.own_node.mark_name_shared();
        let guarded =
            waiter.session.extension::<GuardedNodes>().add(waiter.stat.czxid, self.guard.clone());
        waiter.own_node.set_cleanup(guarded);
        let lease = waiter.lease_from(LeaseFrom::Nothing).await?;
        waiter.own_node.set_lease(&lease);
        let token = Token::of(&waiter.session, LockMode::Exclusive, waiter.stat.czxid);
        self.last_node = Some((SeenNode { lease, token, seen_on }, waiter.own_node));
        Ok(())
    }
}

/// When the node must be read again, if its connection stays the same.
enum NextRead {
    /// When it no longer has this stat.
    OnChange(Stat, Hint),
    /// After a pause, because a request has failed.
    AfterPause,
    AfterReconnect,
}

impl NextRead {
    /// Waits until the read is due.
    ///
    /// # Errors
    ///
    /// The errors of `poll_for_change`.
    async fn due(self, conn: &ScopedConn, path: &ZkPath, session: &Session) -> Result<()> {
        match self {
            NextRead::OnChange(stat, hint) => tokio::select! {
                _ = hint.due() => Ok(()),
                changed = poll_for_change(conn, path, session, Some(stat)) => changed,
            },
            NextRead::AfterPause => {
                sleep(session.timeout() / READ_RETRIES_PER_TIMEOUT).await;
                Ok(())
            }
            // Only a request shows that no reconnect will come, because the servers reject the credentials.
            NextRead::AfterReconnect => poll_for_change(conn, path, session, None).await,
        }
    }
}

/// Returns when a periodic read gets any reply but the `known` stat, because events can be lost.
///
/// It reads only the stat, so that an idle member does not download its data.
///
/// # Errors
///
/// The errors of `exists` that show that the node is gone, or can no longer be followed.
async fn poll_for_change(
    conn: &ScopedConn,
    path: &ZkPath,
    session: &Session,
    known: Option<Stat>,
) -> Result<()> {
    loop {
        sleep(recheck_interval(session)).await;
        match conn.exists(path).await {
            Ok(Some(found)) if Some(found) == known => {}
            Ok(_) => return Ok(()),
            Err(err) if err.rules().hides_node => return Err(err),
            Err(_) => {}
        }
    }
}

/// Deletes `node`, and returns whether it existed until then. A slow deletion continues in the background.
async fn release(seen: SeenNode, mut node: OwnedNode) -> Released {
    if !seen.lease.is_valid() {
        return Released::WasLost;
    }
    seen.lease.release();
    let denied = node.delete_denied();
    tokio::select! {
        biased;
        removed = Origin::Direct.scope(node.delete()) => match removed {
            Removed::ByOwner => Released::Released,
            Removed::Absent | Removed::WithSession => Released::WasLost,
        },
        () = denied => Released::Unconfirmed,
        () = sleep(DEFAULT_TIMEOUT) => Released::Unconfirmed,
    }
}
