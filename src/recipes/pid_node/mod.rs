//! `PidNode`: an ephemeral node that shows that a process runs, and is created again after session expiry.
//!
//! ```text
//! <path>     ephemeral, with data that identifies the process
//! ```
//!
//! ```text
//!   held      ──▶ suspended   the session is disconnected or lost, or the node is deleted
//!   suspended ──▶ held        a read finds the node, or it is created again
//!   suspended ──▶ lost        creating it fails permanently, or another process has the path
//!                             (`PidPolicy::Wait` stays suspended until that node is deleted)
//! ```
//!
//! A node left by an earlier session of this process is recognized by its session id or its contents. The
//! process waits until the servers delete that node. The node of another process is never mistaken for this
//! process's node. Only [`PidPolicy::Replace`] deletes such a node: one transaction replaces it with this
//! process's node, so the other process sees the deletion.
//!
//! The lease on the node is never renewed, so that an idle fleet commits nothing. A watch reports a deletion, and one
//! read in each session timeout finds a deletion whose event was lost.
//!
//! Based on Vitess's `CreatePidNode`.

mod guarded_nodes;
mod state;
mod task;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::unconstrained;

use self::state::{OP, SeenNode, TaskState, Write, next_state, state_of};
pub use self::state::{PidLoss, PidPolicy, PidState};
use crate::conn::Conn;
use crate::conn::scoped::ScopedConn;
use crate::model::origin::Origin;
use crate::model::{
    Acl, DEFAULT_TIMEOUT, ErrorKind, IntoPath, Result, SessionState, Updates, ZkPath, null,
};
use crate::recipes::common::{
    Json, Owner, RETRY_PAUSE, Released, Token, Wait, WaitLimit, random_id,
};
use crate::runtime::background::sleep;

/// A node for this process, not created yet.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::recipes::{PidNode, PidState};
/// use zkcells::{ConnExt, MemoryConn};
/// let conn = MemoryConn::new();
/// let node = PidNode::new(conn.clone(), "/app/tablets/100").with_contents("web-7:8080");
/// let guard = node.hold().await?;
/// assert_eq!(guard.state(), PidState::Held);
/// assert_eq!(conn.get("/app/tablets/100").await?.data, "web-7:8080");
/// guard.release().await;
/// assert!(conn.exists("/app/tablets/100").await?.is_none());
/// # Ok(()) }
/// ```
///
/// A PID node has no queue. Its waiters have no nodes, and acquire it in no particular order.
///
/// A PID node renews no lease, so it commits nothing while it is idle. But **it is [not a
/// lock](PidGuard#no-exclusion)**.
#[derive(Clone, Debug)]
#[doc(alias = "CreatePidNode")]
pub struct PidNode {
    conn: ScopedConn,
    path: Result<ZkPath>,
    contents: Bytes,
    policy: PidPolicy,
    jitter: Duration,
    acl: Vec<Acl>,
    /// Whether this is the node of a group's member. Only its guard changes its contents, and errors omit them.
    is_member: bool,
}

/// A pid node that exists until this is released or dropped.
///
/// # No exclusion
///
/// Two guards of one path can be [`Held`](PidState::Held) at the same time. A server that is cut off from its leader
/// keeps replying for up to `syncLimit` while the session expires, and a process that was paused has not noticed its
/// expiry yet. For work that must not run twice, use a [`Lock`](super::Lock), whose lease is renewed with committed
/// writes.
///
/// A guard notices a deletion of its node at once, or within about a session timeout if the event is lost.
#[derive(Debug)]
#[must_use = "dropping it releases the node"]
pub struct PidGuard {
    path: ZkPath,
    task_state: watch::Receiver<TaskState>,
    stop: oneshot::Sender<()>,
    writes: mpsc::Sender<Write>,
    /// Shows at once that this guard was dropped, while the task takes a moment to notice.
    alive: Arc<()>,
}

impl PidNode {
    /// A node at `path`, with host and process as JSON. No request is sent.
    pub fn new(conn: impl Conn, path: impl IntoPath) -> Self {
        PidNode {
            conn: ScopedConn::for_recipe(conn),
            path: path.into_path(),
            contents: Owner::here(&random_id()).to_json().into(),
            policy: PidPolicy::default(),
            jitter: Duration::from_secs(1),
            acl: Vec::new(),
            is_member: false,
        }
    }

    /// Makes this the node of a group's member.
    pub(super) fn for_member(mut self) -> Self {
        self.is_member = true;
        self
    }

    /// Sets the contents of the node.
    ///
    /// If the guard loses its node and then finds a node with the same contents, it assumes that the node is left over
    /// from this process, and waits for its deletion. So include something that distinguishes processes that run at the
    /// same time, such as host and port.
    #[must_use]
    pub fn with_contents(mut self, contents: impl AsRef<[u8]>) -> Self {
        self.contents = null::copy(contents.as_ref());
        self
    }

    /// Sets what to do if the node of another process exists.
    #[must_use]
    pub fn with_policy(mut self, policy: PidPolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Waits a random time below `jitter` before the node is created in a new session, so that thousands of processes
    /// do not all write at once after an outage. 1 s by default.
    #[must_use]
    pub fn with_jitter(mut self, jitter: Duration) -> Self {
        self.jitter = jitter;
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

    /// Creates the node and its missing ancestors, and keeps it.
    ///
    /// If the cell is down, it fails after one request's deadline, so that a wrong address is noticed. With
    /// [`Wait::within`], it waits for the cell until that timeout instead.
    ///
    /// If the node of a dropped guard of the same connection is still at the path, it waits for that node's deletion.
    ///
    /// # Errors
    ///
    /// `NodeExists`, with the contents, if the node of another process exists and the policy is to fail.
    /// `SessionExpired` if the connection is bound to a session that has ended. Otherwise the errors of `create`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future deletes the node in the background.
    pub fn hold<'a>(&self) -> Wait<'a, PidGuard> {
        let this = self.clone();
        Wait::new(OP, &self.path, async move |limit| this.start(limit).await)
    }
}

impl PidGuard {
    /// The node.
    pub fn path(&self) -> &ZkPath {
        &self.path
    }

    /// The state at this moment. No I/O.
    pub fn state(&self) -> PidState {
        state_of(&self.task_state.borrow())
    }

    /// The fencing token of the current node; `None` while the node is recreated, and after a loss. A later
    /// node of another process has a greater token.
    pub fn token(&self) -> Option<Token> {
        match &*self.task_state.borrow() {
            TaskState::Created(node) if node.lease.is_valid() => Some(node.token.clone()),
            _ => None,
        }
    }

    /// Sets the contents of this node and of later ones. Retries transient errors, and waits while suspended.
    pub(super) async fn write(&self, contents: Bytes, limit: &WaitLimit) -> Result<()> {
        loop {
            let (done, result) = oneshot::channel();
            let write = Write { contents: contents.clone(), origin: Origin::current(), done };
            if self.writes.send(write).await.is_err() {
                return Err(limit.error(ErrorKind::Revoked).with_detail("the membership is lost"));
            }
            match result.await {
                Ok(Err(err)) if err.is_transient() => {
                    if err.may_have_applied() {
                        limit.note_write();
                    }
                    limit.pause_for(RETRY_PAUSE, err).await?;
                }
                Ok(written) => return written,
                // The node was lost during the write.
                Err(_) => limit.note_write(),
            }
        }
    }

    /// Records a suspension as the reason for the wait of `limit`. It never returns.
    ///
    /// A disconnect after the start is no such reason, because a call that may not wait still outlasts a lost reply.
    pub(super) async fn report_suspension(&self, limit: &WaitLimit) -> Infallible {
        let mut task_state = self.task_state.clone();
        let disconnected =
            |node: &SeenNode| node.lease.session().state() == SessionState::Disconnected;
        if matches!(&*task_state.borrow(), TaskState::Created(node) if disconnected(node)) {
            limit.set_outage_reason(None);
        }
        let recreating = task_state.wait_for(|state| matches!(state, TaskState::Recreating(_)));
        if let Ok(TaskState::Recreating(session)) = recreating.await.as_deref() {
            let state = session.state();
            if state == SessionState::Disconnected {
                limit.set_outage_reason(None);
            } else if state.is_over() {
                limit.set_wait_reason("the member is rejoining, or no server is reachable");
            } else {
                limit.set_wait_reason("the member is rejoining");
            }
        }
        std::future::pending().await
    }

    /// Returns a stream of the current state, and then of each change. It ends after `Lost`.
    ///
    /// States that have ended before they are read are left out.
    pub fn states(&self) -> Updates<PidState> {
        Updates::new(stream::unfold(
            (self.task_state.clone(), None),
            |(mut task_state, last)| async move {
                let state = unconstrained(next_state(&mut task_state, last)).await?;
                Some((state, (task_state, Some(state))))
            },
        ))
    }

    /// Waits until the node is given up, and returns the reason.
    ///
    /// An outage only suspends the guard, although another process can take the path meanwhile. Work that must be
    /// exclusive needs a [`Lock`](super::Lock).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn lost(&self) -> PidLoss {
        let mut task_state = self.task_state.clone();
        let ended = task_state.wait_for(|state| matches!(state, TaskState::Ended(..)));
        match unconstrained(ended).await.as_deref() {
            Ok(TaskState::Ended(why, _)) => why.clone(),
            _ => PidLoss::Released,
        }
    }

    /// Deletes the node, and returns whether it was held until then. It takes 10 s at most; the rest is done
    /// in the background.
    ///
    /// Because servers compare only versions, this can delete a node that has just replaced this one, or an unreadable
    /// successor from the same session.
    ///
    /// # Cancel safety
    ///
    /// The operation continues in the background when the future is dropped.
    pub async fn release(self) -> Released {
        unconstrained(self.stop_task()).await
    }

    async fn stop_task(mut self) -> Released {
        drop((self.alive, self.stop));
        let ended = self.task_state.wait_for(|state| matches!(state, TaskState::Ended(..)));
        tokio::select! {
            biased;
            state = ended => match state.as_deref() {
                Ok(TaskState::Ended(_, released)) => *released,
                _ => Released::WasLost,
            },
            () = sleep(DEFAULT_TIMEOUT) => Released::Unconfirmed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::options::SessionOptions;
    use crate::conn::{ConnExt as _, MemoryConn, MemoryEnsemble};
    use crate::model::fault::OpKind;
    use crate::model::{Mode, Multi, Op, Version};
    use crate::spy::Spy;

    const PATH: &str = "/app/pid";

    fn node(ensemble: &MemoryEnsemble, contents: &str) -> (Arc<MemoryConn>, PidNode) {
        let conn = Arc::new(ensemble.connect());
        let node = PidNode::new(conn.clone(), PATH).with_contents(contents);
        (conn, node.with_jitter(Duration::ZERO))
    }

    async fn until(guard: &PidGuard, state: PidState) {
        let mut states = guard.states();
        let reached = async { while states.next().await.unwrap() != state {} };
        tokio::time::timeout(Duration::from_secs(30), reached).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_node_of_another_process_is_left_alone() {
        let ensemble = MemoryEnsemble::new();
        let (conn, first) = node(&ensemble, "one");
        let guard = first.hold().await.unwrap();
        let (_, second) = node(&ensemble, "two");
        // The node may belong to a process that has exited, so it is waited for until the deadline.
        let err = second.hold().within(Duration::from_millis(500)).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NodeExists);
        assert!(err.to_string().contains("of another process: \"one\""), "{err}");
        assert_eq!(conn.get(PATH).await.unwrap().data, "one");
        assert_eq!(guard.release().await, Released::Released);
    }

    #[tokio::test]
    async fn two_pid_nodes_in_one_session_conflict() {
        let ensemble = MemoryEnsemble::new();
        let conn = Arc::new(ensemble.connect());
        let twin = || PidNode::new(conn.clone(), PATH).with_contents("same");
        let _guard = twin().hold().await.unwrap();
        let err = twin().hold().await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NodeExists);
    }

    #[tokio::test]
    async fn it_is_created_again_after_a_session_loss() {
        let ensemble = MemoryEnsemble::new();
        let (conn, node) = node(&ensemble, "one");
        let guard = node.hold().await.unwrap();
        let before = guard.token().unwrap();
        ensemble.expire(conn.session("/").await.unwrap().id());
        until(&guard, PidState::Held).await;
        let mut states = guard.states();
        while guard.token().is_none_or(|token| token <= before) {
            states.next().await;
        }
        assert_eq!(conn.get(PATH).await.unwrap().data, "one");
    }

    #[tokio::test(start_paused = true)]
    async fn the_jitter_applies_however_the_session_has_expired() {
        const MINUTE: Duration = Duration::from_secs(60);
        let long = MINUTE * 10_000_000;
        for fault in [MemoryConn::expire, MemoryConn::lose_connection] {
            for (jitter, state) in [(Duration::ZERO, PidState::Held), (long, PidState::Suspended)] {
                let (conn, node) = node(&MemoryEnsemble::new(), "one");
                let guard = node.with_jitter(jitter).hold().await.unwrap();
                fault(&conn);
                sleep(MINUTE).await;
                conn.accept();
                sleep(MINUTE).await;
                assert_eq!(guard.state(), state);
            }
        }
    }

    #[tokio::test]
    async fn a_node_from_before_a_restart_is_waited_for() {
        let ensemble = MemoryEnsemble::new();
        let (old, _) = node(&ensemble, "");
        // This process, before it was restarted.
        crate::tree::create_all(&old, PATH, "host:7", Mode::Ephemeral).await.unwrap();
        let (_, node) = node(&ensemble, "host:7");
        let mut holding = Box::pin(node.hold());
        let late = tokio::time::timeout(Duration::from_millis(100), &mut holding).await;
        assert!(late.is_err(), "it adopted the old node");
        ensemble.expire(old.session("/").await.unwrap().id());
        assert_eq!(holding.await.unwrap().state(), PidState::Held);
    }

    /// Returns a guard whose path has an older node with `contents` again, as after a restore, and that node's session.
    async fn after_a_restore(policy: PidPolicy, contents: &[u8]) -> (PidGuard, MemoryConn) {
        let ensemble = MemoryEnsemble::new();
        let backup = ensemble.snapshot();
        let (conn, node) = node(&ensemble, "new");
        for _ in 0..100 {
            conn.set("/", "", Version::Any).await.unwrap();
        }
        let guard = node.with_policy(policy).hold().await.unwrap();
        conn.lose_connection();
        ensemble.restore(&backup);
        // Unlike real servers, the in-memory ensemble restores no ephemeral nodes.
        let old = ensemble.connect();
        crate::tree::create_all(&old, PATH, contents, Mode::Ephemeral).await.unwrap();
        conn.accept();
        (guard, old)
    }

    #[tokio::test(start_paused = true)]
    async fn a_restored_node_is_waited_for() {
        let of_this_process = Owner::here("before").to_json();
        for policy in [PidPolicy::Fail, PidPolicy::Wait, PidPolicy::Replace] {
            for contents in [&b"old"[..], &of_this_process[..]] {
                let (guard, old) = after_a_restore(policy, contents).await;
                sleep(Duration::from_secs(30)).await;
                assert_eq!(guard.state(), PidState::Suspended, "{policy:?}");
                old.expire();
                until(&guard, PidState::Held).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_restored_node_whose_session_survives_keeps_the_path() {
        for policy in [PidPolicy::Fail, PidPolicy::Replace] {
            let (guard, old) = after_a_restore(policy, b"old").await;
            sleep(Duration::from_secs(60)).await;
            assert_eq!(guard.state(), PidState::Lost, "{policy:?}");
            assert_eq!(old.get(PATH).await.unwrap().data, "old");
        }
    }

    #[tokio::test]
    async fn a_waiter_gets_the_free_path() {
        let ensemble = MemoryEnsemble::new();
        let (_, first) = node(&ensemble, "one");
        let (_, second) = node(&ensemble, "two");
        let second = second.with_policy(PidPolicy::Wait);
        let guard = first.hold().await.unwrap();
        let err = second.hold().within(Duration::from_millis(10)).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Timeout);
        let (held, _) = tokio::join!(second.hold(), guard.release());
        assert_eq!(held.unwrap().state(), PidState::Held);
    }

    #[tokio::test]
    async fn a_replaced_process_gives_up() {
        let ensemble = MemoryEnsemble::new();
        let (_, first) = node(&ensemble, "one");
        let (conn, second) = node(&ensemble, "two");
        let displaced = first.with_policy(PidPolicy::Replace).hold().await.unwrap();
        let guard = second.with_policy(PidPolicy::Replace).hold().await.unwrap();
        let PidLoss::Taken(by) = displaced.lost().await else { panic!() };
        assert_eq!(by, "two");
        assert_eq!(displaced.state(), PidState::Lost);
        assert_eq!(displaced.release().await, Released::WasLost);
        assert_eq!(conn.get(PATH).await.unwrap().data, "two");
        assert_eq!(guard.state(), PidState::Held);
    }

    #[tokio::test]
    async fn a_node_deleted_by_another_client_is_created_again() {
        let ensemble = MemoryEnsemble::new();
        let (conn, node) = node(&ensemble, "one");
        let guard = node.hold().await.unwrap();
        let before = guard.token();
        ensemble.connect().delete(PATH, Version::Any).await.unwrap();
        let mut states = guard.states();
        while guard.token().is_none() || guard.token() == before {
            states.next().await;
        }
        assert_eq!(conn.get(PATH).await.unwrap().data, "one");
    }

    #[tokio::test]
    async fn a_create_with_a_lost_reply_is_recognized() {
        let ensemble = MemoryEnsemble::new();
        let (conn, node) = node(&ensemble, "one");
        conn.create("/app", "", Mode::Persistent).await.unwrap();
        conn.swallow_reply(OpKind::Create);
        let guard = node.hold().await.unwrap();
        assert_eq!(conn.fault_counts().swallowed, 1);
        assert_eq!(guard.state(), PidState::Held);
        assert_eq!(guard.release().await, Released::Released);
        assert!(conn.exists(PATH).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn dropping_it_deletes_the_node() {
        let ensemble = MemoryEnsemble::new();
        let (_, node) = node(&ensemble, "one");
        let guard = node.hold().await.unwrap();
        let (_, gone) = ensemble
            .connect()
            .exists_watch(PATH)
            .await
            .map(|(stat, watch)| {
                assert!(stat.is_some());
                (stat, watch)
            })
            .unwrap();
        drop(guard);
        let _watched = tokio::time::timeout(Duration::from_secs(10), gone).await.unwrap();
    }

    #[tokio::test]
    async fn an_unconfirmed_create_removes_no_sibling_with_the_same_contents() {
        let ensemble = MemoryEnsemble::new();
        let conn = Arc::new(ensemble.connect());
        let of = |path: &str| PidNode::new(conn.clone(), path).with_contents("host:7");
        let guard = of("/svc/100").hold().await.unwrap();
        let token = guard.token();
        conn.refuse();
        conn.drop_request(OpKind::Create.below("/svc/101"));
        let late = of("/svc/101").hold().within(Duration::from_millis(50)).await;
        assert_eq!(late.unwrap_err().kind(), ErrorKind::Timeout);
        // Another client changed the directory, so the outcome cannot be determined.
        ensemble.connect().create("/svc/other", "", Mode::Persistent).await.unwrap();
        conn.accept();
        for _ in 0..100 {
            conn.sync("/").await.unwrap();
            tokio::task::yield_now().await;
        }
        until(&guard, PidState::Held).await;
        assert_eq!(guard.token(), token);
    }

    /// The node of a process `pid` of this host, in a session of its own.
    async fn left_by(ensemble: &MemoryEnsemble, pid: u32) -> MemoryConn {
        let old = ensemble.connect();
        let owner = Owner { pid, ..Owner::here("before") };
        crate::tree::create_all(&old, PATH, owner.to_json(), Mode::Ephemeral).await.unwrap();
        old
    }

    #[tokio::test]
    async fn a_restarted_process_waits_for_the_end_of_its_old_session() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        let ensemble = MemoryEnsemble::new();
        let old = left_by(&ensemble, child.id()).await;
        let node = PidNode::new(ensemble.connect(), PATH);
        let mut holding = Box::pin(node.hold().within(Duration::from_secs(20)));
        let early = tokio::time::timeout(Duration::from_millis(50), &mut holding).await;
        assert!(early.is_err(), "the old session still lives");
        ensemble.expire(old.session("/").await.unwrap().id());
        assert_eq!(holding.await.unwrap().state(), PidState::Held);
    }

    #[tokio::test]
    async fn a_running_process_is_named_at_once() {
        let ensemble = MemoryEnsemble::new();
        let _old = left_by(&ensemble, std::process::id()).await;
        let err = PidNode::new(ensemble.connect(), PATH).hold().await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NodeExists);
        assert!(err.to_string().contains(&format!("process {}", std::process::id())), "{err}");
    }

    #[tokio::test]
    async fn data_that_was_written_to_the_node_survives_a_new_session() {
        let ensemble = MemoryEnsemble::new();
        let conn = Arc::new(Spy::new(ensemble.connect()));
        let node = PidNode::new(conn.clone(), PATH).with_jitter(Duration::ZERO);
        let guard = node.hold().await.unwrap();
        let before = guard.token().unwrap();
        // Once the task reads the second write, it has stored the first.
        for _ in 0..2 {
            conn.take();
            conn.set(PATH, "draining", Version::Any).await.unwrap();
            while !conn.take().iter().any(|line| line.starts_with("get ")) {
                tokio::task::yield_now().await;
            }
        }
        ensemble.expire(conn.session("/").await.unwrap().id());
        let mut states = guard.states();
        while guard.token().is_none_or(|token| token <= before) {
            states.next().await;
        }
        assert_eq!(conn.get(PATH).await.unwrap().data, "draining");
    }

    #[tokio::test]
    async fn each_change_is_returned_once() {
        let ensemble = MemoryEnsemble::new();
        let (_, first) = node(&ensemble, "one");
        let (_, second) = node(&ensemble, "two");
        let displaced = first.hold().await.unwrap();
        let _guard = second.with_policy(PidPolicy::Replace).hold().await.unwrap();
        let mut states = displaced.states();
        while states.next().await != Some(PidState::Lost) {}
        assert_eq!(states.next().await, None);
    }

    #[tokio::test]
    async fn each_stale_node_gets_the_full_time_to_expire() {
        const TIMEOUT: Duration = Duration::from_secs(1);
        let ensemble = MemoryEnsemble::new();
        let other = ensemble.connect();
        crate::tree::create_all(&other, PATH, "same", Mode::Ephemeral).await.unwrap();
        let conn = ensemble.connect_with(SessionOptions::default().with_session_timeout(TIMEOUT));
        // The first stale node is deleted when it is watched.
        let mut is_first = true;
        let spy = Spy::meddling(conn, move |request, other| {
            if matches!(request.op, Op::Exists(_)) && std::mem::take(&mut is_first) {
                drop(other.delete(PATH, Version::Any).start());
            }
            None
        });
        let node = PidNode::new(spy, PATH).with_contents("same").with_jitter(Duration::ZERO);
        let guard = node.hold().await.unwrap();
        tokio::time::sleep(TIMEOUT).await;
        let start = std::time::Instant::now();
        let replace = Multi::new().delete(PATH, Version::Any).create(PATH, "same", Mode::Ephemeral);
        other.multi(replace).await.unwrap();
        until(&guard, PidState::Lost).await;
        assert!(start.elapsed() >= TIMEOUT, "{:?}", start.elapsed());
    }
}
