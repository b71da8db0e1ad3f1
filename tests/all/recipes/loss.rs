//! A loss always wins: no `run` reports work that outlived its grant, and no signal can be starved.

use std::cell::Cell;
use std::future::{pending, ready};
use std::ops::{ControlFlow, Deref};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use tokio::sync::Notify;
use tokio::task::coop::{consume_budget, has_budget_remaining};
use tokio::time::{sleep, timeout};
use zkcells::conn::plumbing::{LeaseFrom, Op, Reply};
use zkcells::recipes::{
    DoubleBarrier, Election, Grant, Guard, Lock, PidNode, Queue, QueueLock, RwLock, Semaphore,
    ShardLock,
};
use zkcells::{
    BoxError, Conn, ConnExt as _, ErrorKind, Intercept, Lease, MemoryConn, Mode, Moment, Pending,
    Result, ScopedConn, Version, tree,
};
use zkcells_testkit::UntilStalled as _;

use crate::support::table::Table;
use crate::support::{LIMIT, soon, until};

const LEASE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The control.
    None,
    Expiry,
    Deletion,
    /// The lease has not reported the deletion yet.
    UnnoticedDeletion,
    /// The connection neither renews the lease nor reports its end.
    Stall,
    Shutdown,
}

/// A client that suffers one fault.
struct Client {
    fault: Fault,
    memory: Arc<MemoryConn>,
    conn: Arc<dyn Conn>,
    shutdown: Notify,
    has_worked: Cell<bool>,
}

impl Client {
    async fn new(fault: Fault) -> Client {
        let memory = Arc::new(MemoryConn::new());
        let session = memory.session("/").await.unwrap();
        let mut senders = Vec::new();
        let conn = Intercept::new(memory.clone()).on(move |request| match request.op {
            Op::Lease { from: LeaseFrom::Nothing, .. } => None,
            Op::Lease { .. } if matches!(fault, Fault::Stall | Fault::UnnoticedDeletion) => {
                let end = Some(Moment::after(LEASE));
                let (sender, lease) = Lease::channel(request.path.clone(), session.clone(), end);
                senders.push(sender);
                Some(Pending::ready(Ok(Reply::Lease(lease))))
            }
            _ => None,
        });
        Client { fault, memory, conn, shutdown: Notify::new(), has_worked: Cell::new(false) }
    }

    async fn inject(&self, held: &Grant) {
        match self.fault {
            Fault::None => {}
            Fault::Expiry => self.memory.expire(),
            Fault::Deletion | Fault::UnnoticedDeletion => {
                self.memory.delete(held.path(), Version::Any).await.unwrap();
            }
            Fault::Stall => sleep(2 * LEASE).await,
            Fault::Shutdown => self.shutdown.notify_one(),
        }
    }

    /// The work of a `run` that starts again. Only its first start has the fault.
    async fn work(&self, held: impl Deref<Target = Grant>) -> Result<ControlFlow<bool>, BoxError> {
        let is_faulty = !self.has_worked.replace(true) && self.fault != Fault::None;
        if is_faulty {
            self.inject(&held).await;
        }
        Ok(ControlFlow::Break(!is_faulty))
    }

    /// Runs work that ends with the fault. The result of the work is whether its grant was valid then.
    async fn run(&self, recipe: &str) -> Result<Option<bool>> {
        let conn = self.conn.clone();
        let guard = match recipe {
            "lock" => Lock::new(conn, "/r").acquire().await?,
            "reader" => RwLock::new(conn, "/r").read().await?,
            "writer" => Guard::from(RwLock::new(conn, "/r").write().await?),
            "semaphore" => Semaphore::new(conn, "/r", 1).acquire().await?,
            "campaign" => Election::new(conn, "/r").campaign().await?,
            "queue lock" => {
                tree::create_all(&conn, "/r/a", "", Mode::Ephemeral).await?;
                QueueLock::new(conn, "/r/a").acquire().await?
            }
            "election" => {
                let election = Election::new(conn, "/r");
                return election.run(pending(), |leader| self.work(leader)).await;
            }
            "shard lock" => {
                return ShardLock::new(conn, "/r").run(pending(), |shard| self.work(shard)).await;
            }
            _ => unreachable!("{recipe}"),
        };
        let run = guard.run(async |guard| {
            self.inject(guard).await;
            Some(guard.is_valid())
        });
        run.await
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_guard_does_not_delete_a_later_node_of_its_name() {
    let mut table = Table::default();
    for recipe in ["claim", "lock", "double barrier"] {
        for is_replaced in [false, true] {
            let conn = Arc::new(MemoryConn::new());
            let guard: Box<dyn Deref<Target = Grant>> = match recipe {
                "claim" => {
                    let queue = Queue::new(conn.clone(), "/r");
                    queue.put("job").await.unwrap();
                    Box::new(queue.take().await.unwrap())
                }
                "lock" => Box::new(Lock::new(conn.clone(), "/r").acquire().await.unwrap()),
                _ => {
                    Box::new(DoubleBarrier::new(conn.clone(), "/r", "a", 1).enter().await.unwrap())
                }
            };
            let path = guard.path().clone();
            conn.lose_connection();
            guard.lost().await;
            conn.accept();
            let other = conn.ensemble().connect();
            if is_replaced {
                other.delete(&path, Version::Any).await.unwrap();
                tree::create_all(&other, &path, "", Mode::Ephemeral).await.unwrap();
            }
            sleep(Duration::from_secs(1)).await;
            drop(guard);
            sleep(Duration::from_secs(1)).await;
            let exists = other.exists(&path).await.unwrap().is_some();
            table.check((recipe, is_replaced), exists, is_replaced);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_run_returns_the_result_of_work_that_ended_after_a_loss() {
    let recipes = [
        "lock",
        "reader",
        "writer",
        "semaphore",
        "campaign",
        "queue lock",
        "election",
        "shard lock",
    ];
    let mut table = Table::default();
    for recipe in recipes {
        for (fault, on_loss) in [
            (Fault::None, Ok(Some(true))),
            (Fault::Expiry, Err(ErrorKind::SessionExpired)),
            (Fault::Deletion, Err(ErrorKind::Revoked)),
            (Fault::UnnoticedDeletion, Err(ErrorKind::Revoked)),
            (Fault::Stall, Err(ErrorKind::SessionExpired)),
        ] {
            let repeats_work = matches!(recipe, "election" | "shard lock");
            let expected = if repeats_work { Ok(Some(true)) } else { on_loss };
            let client = Client::new(fault).await;
            let result =
                soon(recipe, client.run(recipe).boxed_local()).await.map_err(|err| err.kind());
            table.check((recipe, fault), result, expected);
        }
    }
}

/// Polls `signal` once, as a `select!` does after a branch that has used up the task's budget.
async fn fires_without_budget(signal: impl Future<Output = ()>) -> bool {
    while has_budget_remaining() {
        consume_budget().await;
    }
    signal.now_or_never().is_some()
}

#[tokio::test(start_paused = true)]
async fn every_loss_signal_fires_in_a_busy_task() {
    let mut table = Table::default();
    for fault in [Fault::None, Fault::Expiry, Fault::Stall] {
        let client = Client::new(fault).await;
        let conn = || client.conn.clone();
        let shard = ShardLock::new(conn(), "/shards").acquire().await.unwrap();
        let guard = Lock::new(conn(), "/lock").acquire().await.unwrap();
        let inside = DoubleBarrier::new(conn(), "/barrier", "a", 1).enter().await.unwrap();
        let queue = Queue::new(conn(), "/queue");
        queue.put("job").await.unwrap();
        let claim = queue.take().await.unwrap();
        let bound = ScopedConn::new(client.memory.clone()).with_session(guard.session());
        let pid = PidNode::new(bound, "/pid").hold().await.unwrap();
        let mut signals: Vec<(&str, LocalBoxFuture<'_, ()>)> = vec![
            ("lease", guard.lease().lost().map(drop).boxed_local()),
            ("guard", guard.lost().map(drop).boxed_local()),
            ("double barrier", inside.lost().map(drop).boxed_local()),
            ("claim", claim.lost().map(drop).boxed_local()),
            ("shard stopped", shard.stopped().boxed_local()),
            ("shard requested", shard.requested().map(drop).boxed_local()),
        ];
        if fault != Fault::Stall {
            let session_states = futures::StreamExt::count(guard.session().states());
            let pid_states = futures::StreamExt::count(pid.states());
            signals.push(("session", guard.session().lost().map(drop).boxed_local()));
            signals.push(("session states", session_states.map(drop).boxed_local()));
            signals.push(("pid node", pid.lost().map(drop).boxed_local()));
            signals.push(("pid states", pid_states.map(drop).boxed_local()));
        }
        for (name, signal) in &mut signals {
            assert!(signal.until_stalled().is_none(), "{name} fired before the fault");
        }
        client.inject(&guard).await;
        // The task of the PID node gives up meanwhile.
        sleep(LEASE).await;
        for (name, signal) in signals {
            table.check((name, fault), fires_without_budget(signal).await, fault != Fault::None);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_holder_is_woken_even_if_its_connection_stalls() {
    for fault in [Fault::None, Fault::Stall] {
        let client = Client::new(fault).await;
        let guard = Lock::new(client.conn.clone(), "/lock").acquire().await.unwrap();
        let holder = tokio::spawn(async move { guard.lost().await });
        assert_eq!(timeout(2 * LEASE, holder).await.is_ok(), fault == Fault::Stall);
    }
}

/// Whether `stopped` fires in a task that uses up its budget in each poll.
async fn stops_while_busy<F: Future<Output = ()>>(stopped: impl Fn() -> F) -> bool {
    for _ in 0..3 {
        if fires_without_budget(stopped()).await {
            return true;
        }
        consume_budget().await;
    }
    false
}

#[tokio::test(start_paused = true)]
async fn a_busy_task_of_a_run_is_told_to_stop() {
    let mut table = Table::default();
    for fault in [Fault::None, Fault::Shutdown] {
        let client = &Client::new(fault).await;
        let was_told = &Cell::new(false);
        let election = Election::new(client.conn.clone(), "/election");
        let run = election.run(client.shutdown.notified(), |leader| async move {
            client.inject(&leader).await;
            let is_stopped = stops_while_busy(|| leader.stopped()).await;
            // The task may still clean up.
            sleep(LEASE).await;
            was_told.set(is_stopped);
            Ok(ControlFlow::Break(()))
        });
        let result = soon("the end of the run", run).await;
        table.check(("election", fault, result), was_told.get(), fault != Fault::None);
    }
    for (fault, expected) in [(Fault::None, Some(false)), (Fault::Shutdown, None)] {
        let client = &Client::new(fault).await;
        let shards = ShardLock::new(client.conn.clone(), "/shards");
        let run = shards.run(client.shutdown.notified(), |shard| async move {
            client.inject(&shard).await;
            let is_stopped = stops_while_busy(|| shard.stopped()).await;
            Ok(ControlFlow::Break(is_stopped))
        });
        let result = soon("the end of the run", run).await.unwrap();
        table.check(("shard lock", fault), result, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn work_with_steps_shorter_than_a_round_trip_sees_a_reshard() {
    let conn = MemoryConn::new();
    conn.delay(Duration::from_millis(200));
    let newcomer = &ShardLock::new(conn.ensemble().connect(), "/shards");
    let shards = ShardLock::new(conn, "/shards");
    let stop = &Notify::new();
    let run = shards.run(stop.notified(), |shard| async move {
        let joining = tokio::spawn(newcomer.acquire());
        while timeout(Duration::from_millis(100), shard.stopped()).await.is_err() {}
        joining.abort();
        stop.notify_one();
        Ok(ControlFlow::Break(()))
    });
    assert_eq!(soon("the reshard", run).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_stop_signal_cancels_calls_that_need_not_wait() {
    let conn = Arc::new(MemoryConn::new());
    let queue = Queue::new(conn.clone(), "/queue");
    queue.put("job").await.unwrap();
    let results = [
        ("put", queue.put("job").until(ready(())).await.err()),
        ("take", queue.take().until(ready(())).await.err()),
        ("lock", Lock::new(conn.clone(), "/lock").acquire().until(ready(())).await.err()),
        ("campaign", Election::new(conn, "/election").campaign().until(ready(())).await.err()),
    ];
    let kinds = results.map(|(name, err)| (name, err.map(|err| err.kind())));
    assert!(kinds.iter().all(|(_, kind)| *kind == Some(ErrorKind::Cancelled)), "{kinds:?}");
}

#[tokio::test(start_paused = true)]
async fn cancelled_takes_use_up_no_attempts() {
    let conn = Arc::new(MemoryConn::new());
    let queue = Queue::new(conn.clone(), "/queue").with_max_attempts(1);
    queue.put("job").await.unwrap();
    conn.delay(Duration::from_millis(400));
    // Each take gets further than the previous one, so some are cancelled during their claim.
    for step in 1..100 {
        if let Ok(claim) = timeout(Duration::from_millis(150) * step, queue.take()).await {
            assert_eq!(claim.unwrap().attempt(), Some(1));
            return;
        }
        sleep(LIMIT).await;
    }
    panic!("the item was never delivered");
}

#[tokio::test(start_paused = true)]
async fn a_wait_continues_if_an_expiry_is_first_reported_as_a_deletion() {
    for expires in [false, true] {
        let conn = Arc::new(MemoryConn::new());
        let other = Arc::new(conn.ensemble().connect());
        let lock = Lock::new(other.clone(), "/lock");
        let holder = lock.acquire().await.unwrap();
        let mut wait = Lock::new(conn.clone(), "/lock").acquire();
        assert!(timeout(LEASE, &mut wait).await.is_err());
        let waiter = lock.contenders().await.unwrap().pop().unwrap();
        other.delete(&waiter.path, Version::Any).await.unwrap();
        sleep(LEASE).await;
        if expires {
            conn.expire();
        }
        holder.release().await;
        let failure = soon("the end of the wait", wait).await.err().map(|err| err.kind());
        assert_eq!(failure, (!expires).then_some(ErrorKind::Revoked));
    }
}

#[tokio::test(start_paused = true)]
async fn a_queue_lock_that_times_out_deletes_its_node_even_without_waiting() {
    for limit in [LEASE, Duration::ZERO] {
        let conn = Arc::new(MemoryConn::new());
        tree::ensure_path(&conn, "/queue/a").await.unwrap();
        tree::ensure_path(&conn, "/queue/b").await.unwrap();
        let wait = QueueLock::new(conn.clone(), "/queue/b").acquire().within(limit);
        assert_eq!(wait.await.unwrap_err().kind(), ErrorKind::Timeout);
        until("the deletion", || async { conn.exists("/queue/b").await.unwrap().is_none() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_queue_lock_deletes_its_persistent_node() {
    let conn = Arc::new(MemoryConn::new());
    tree::create_all(&conn, "/queue/a", "", Mode::Persistent).await.unwrap();
    let guard = QueueLock::new(conn.clone(), "/queue/a").acquire().await.unwrap();
    conn.expire();
    assert!(conn.exists("/queue/a").await.unwrap().is_some());
    guard.release().await;
    until("the deletion", || async { conn.exists("/queue/a").await.unwrap().is_none() }).await;
}

#[tokio::test(start_paused = true)]
async fn a_downgrade_ends_the_exclusive_lease_without_an_event() {
    let client = Client::new(Fault::Stall).await;
    let writer = RwLock::new(client.conn.clone(), "/lock").write().await.unwrap();
    let exclusive = writer.lease().clone();
    assert!(exclusive.is_valid());
    let reader = writer.downgrade().await.unwrap();
    assert!(reader.is_valid() && !exclusive.is_valid());
}

#[tokio::test(start_paused = true)]
async fn a_queue_lock_that_gives_up_in_an_outage_deletes_its_persistent_node() {
    for expires in [false, true] {
        let conn = Arc::new(MemoryConn::new());
        tree::ensure_path(&conn, "/queue/a").await.unwrap();
        tree::ensure_path(&conn, "/queue/b").await.unwrap();
        let mut wait = QueueLock::new(conn.clone(), "/queue/b").acquire();
        assert!(timeout(LEASE, &mut wait).await.is_err());
        conn.lose_connection();
        drop(wait);
        if expires {
            conn.expire();
        }
        conn.accept();
        until("the deletion", || async { conn.exists("/queue/b").await.unwrap().is_none() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_observer_reports_an_outage_at_once_and_then_repeats_its_leader() {
    for is_polled in [false, true] {
        let conn = MemoryConn::new();
        let guard = Election::new(conn.ensemble().connect(), "/e").campaign().await.unwrap();
        let mut leaders = Election::new(conn.clone(), "/e").observe();
        leaders.next().await.unwrap().unwrap();
        if is_polled {
            timeout(Duration::from_secs(1), leaders.next()).await.unwrap_err();
        }
        conn.lose_connection();
        let outage = timeout(Duration::from_millis(1), leaders.next()).await;
        assert_eq!(outage.unwrap().unwrap().unwrap_err().kind(), ErrorKind::ConnectionLoss);
        conn.accept();
        let seen = soon("the leader", leaders.next()).await;
        assert_eq!(&seen.unwrap().unwrap().unwrap().token, guard.token());
    }
}

#[tokio::test(start_paused = true)]
async fn an_observer_drops_a_leader_that_a_restore_has_removed() {
    let conn = Arc::new(MemoryConn::new());
    let backup = conn.ensemble().snapshot();
    for _ in 0..100 {
        conn.create("/n-", "", Mode::PersistentSequential).await.unwrap();
    }
    let election = Election::new(conn.clone(), "/election");
    let mut leaders = election.observe();
    let old = election.campaign().await.unwrap();
    assert_eq!(&leaders.next().await.unwrap().unwrap().unwrap().token, old.token());
    conn.ensemble().restore(&backup);
    let new = election.campaign().await.unwrap();
    assert!(new.token() < old.token());
    // The restore has ended the session.
    assert_eq!(leaders.next().await.unwrap().unwrap_err().kind(), ErrorKind::ConnectionLoss);
    let seen = soon("the new leader", leaders.next()).await;
    assert_eq!(&seen.unwrap().unwrap().unwrap().token, new.token());
}

#[tokio::test(start_paused = true)]
async fn a_zero_timeout_fails_only_parties_that_have_to_wait() {
    let conn = Arc::new(MemoryConn::new());
    conn.delay(Duration::from_millis(10));
    let enter = |id: &str| DoubleBarrier::new(conn.clone(), "/barrier", id, 2).enter();
    assert_eq!(enter("early").within(Duration::ZERO).await.unwrap_err().kind(), ErrorKind::Timeout);
    sleep(LEASE).await;
    let first = tokio::spawn(enter("first"));
    sleep(LEASE).await;
    let _last = enter("last").within(Duration::ZERO).await.unwrap();
    let _first = first.await.unwrap().unwrap();
    let late = soon("the timeout", enter("late").within(Duration::ZERO)).await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::Timeout);
}

#[tokio::test(start_paused = true)]
async fn clean_up_outlasts_the_timeout_of_its_connection() {
    let memory = Arc::new(MemoryConn::new());
    let other = memory.ensemble().connect();
    let hasty = ScopedConn::new(memory.clone()).with_timeout(Duration::from_millis(50));
    let lock = Lock::new(hasty, "/lock");
    let guard = lock.acquire().await.unwrap();
    let mut waiter = lock.acquire();
    assert!(timeout(LEASE, &mut waiter).await.is_err());
    memory.lose_connection();
    drop((guard, waiter));
    memory.delay(Duration::from_millis(200));
    memory.accept();
    sleep(LEASE).await;
    assert_eq!(other.children("/lock").await.unwrap().names, [""; 0]);
}
