//! Dropped futures of recipes leave no node, and do not block the next contender.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use fastrand::Rng;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::{sleep, timeout};
use zkcells::recipes::{Counter, Layout, Queue};
use zkcells::{
    ConnExt as _, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Multi, SessionOptions, ZkConn,
};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::FaultProxy;

use crate::support::dropped::LATE;
use crate::support::random::{random, rounds};
use crate::support::recipes::rw::TheDowngraded;
use crate::support::recipes::semaphore::TheSemaphore;
use crate::support::recipes::{AnyGuard, Recipe, TheMember, all};
use crate::support::{dropped, until};

const PATH: &str = "/app/it";
/// The time limit for the next contender.
const PATIENCE: Duration = Duration::from_secs(60);
/// Longer than any test, even by the clock of an in-memory ensemble. So no node is deleted by the end of
/// its session.
const SESSION: Duration = Duration::from_secs(20 * 24 * 3600);
/// More polls than any future needs without other events.
const POLLS: usize = 24;

/// All recipes, a writer that becomes a reader, the member of a group, and semaphores with other layouts.
fn each() -> Vec<Arc<dyn Recipe>> {
    let mut each = all();
    each.push(Arc::new(TheDowngraded));
    each.push(Arc::new(TheMember));
    each.push(Arc::new(TheSemaphore(Layout::Curator)));
    each.push(Arc::new(TheSemaphore(Layout::Kazoo)));
    each
}

type Step = BoxFuture<'static, Option<Box<dyn AnyGuard>>>;

/// An event while a future is polled.
#[derive(Clone, Copy, Debug)]
enum Meanwhile {
    Nothing,
    /// Another client holds the guard, and releases it before this poll.
    HeldUntil(usize),
    /// The connection is lost before this poll.
    LostAt(usize),
    /// The connection is lost before the first poll, and is back before the second one.
    LostBetween(usize, usize),
}

impl Meanwhile {
    /// The least number of polls after which this differs from a simpler event.
    fn first_polls(self) -> usize {
        match self {
            Meanwhile::Nothing | Meanwhile::HeldUntil(POLLS) => 0,
            Meanwhile::HeldUntil(at) | Meanwhile::LostAt(at) | Meanwhile::LostBetween(_, at) => {
                at + 1
            }
        }
    }
}

fn happenings() -> Vec<Meanwhile> {
    let mut all = vec![Meanwhile::Nothing];
    all.extend((0..12).chain([POLLS]).map(Meanwhile::HeldUntil));
    all.extend((0..8).map(Meanwhile::LostAt));
    all.extend((0..6).map(|at| Meanwhile::LostBetween(at, at + 2)));
    all
}

/// The future that is dropped.
#[derive(Clone, Copy, Debug, PartialEq)]
enum What {
    Acquire,
    Other(usize),
    Release,
}

fn connect(ensemble: &MemoryEnsemble) -> Arc<MemoryConn> {
    let options = SessionOptions::default().with_session_timeout(SESSION);
    Arc::new(ensemble.connect_with(options))
}

async fn future(what: What, recipe: &dyn Recipe, conn: Arc<MemoryConn>) -> Step {
    match what {
        What::Acquire => recipe.acquire(conn, PATH).map(Result::ok).boxed(),
        What::Other(n) => {
            let (_, other) = recipe.others(conn, PATH).swap_remove(n);
            other.map(|taken| taken.ok().flatten()).boxed()
        }
        What::Release => {
            let held = recipe.acquire(conn, PATH).await.unwrap();
            held.release().map(|_| None).boxed()
        }
    }
}

/// Notes that a future was woken.
#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Drops a future after so many polls. Returns whether it had ended.
///
/// Replies are late, so each await of one needs a poll.
async fn drop_after(polls: usize, what: What, recipe: &dyn Recipe, meanwhile: Meanwhile) -> bool {
    let case = format!("{} {what:?}, {meanwhile:?}, {polls} polls", recipe.name());
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble);
    let other = connect(&ensemble);
    recipe.prepare(other.clone(), PATH).await;
    let mut holder = match meanwhile {
        Meanwhile::HeldUntil(_) if what != What::Release => {
            Some(recipe.acquire(other.clone(), PATH).await.unwrap())
        }
        _ => None,
    };
    let mut future = future(what, recipe, conn.clone()).await;
    conn.delay(LATE);
    let mut done = None;
    for poll in 0..polls {
        match meanwhile {
            Meanwhile::HeldUntil(at) if at == poll => {
                if let Some(holder) = holder.take() {
                    holder.release().await;
                }
            }
            Meanwhile::LostAt(at) | Meanwhile::LostBetween(at, _) if at == poll => {
                conn.lose_connection();
            }
            Meanwhile::LostBetween(_, at) if at == poll => conn.accept(),
            _ => {}
        }
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        if let Poll::Ready(end) = future.poll_unpin(&mut Context::from_waker(&waker)) {
            done = Some(end);
            break;
        }
        // Some futures wait for another thread. More polls would not reach another await.
        let may_block = !matches!(meanwhile, Meanwhile::Nothing);
        until(&case, || async {
            ensemble.advance(LATE);
            tokio::task::yield_now().await;
            may_block || woken.0.load(Ordering::SeqCst)
        })
        .await;
    }
    drop(future);
    let ended = done.is_some();
    drop((done, holder));
    conn.delay(Duration::ZERO);
    conn.accept();
    let next = connect(&ensemble);
    let next_in = async {
        // The late replies are delivered.
        let time = async {
            loop {
                ensemble.advance(LATE);
                sleep(Duration::from_millis(1)).await;
            }
        };
        let entered = async {
            let held = recipe.acquire(next.clone(), PATH).await.unwrap();
            while !conn.ephemerals("/").await.unwrap().is_empty() {
                sleep(Duration::from_millis(1)).await;
            }
            held
        };
        tokio::select! {
            held = entered => held,
            () = time => unreachable!("an endless loop"),
        }
    };
    let Ok(held) = timeout(PATIENCE, next_in).await else {
        let left = next.children(recipe.dir(PATH)).await.map(|found| found.names);
        panic!("{case}: the next contender is blocked by {left:?}");
    };
    assert!(held.is_valid(), "{case}");
    ended
}

#[tokio::test]
async fn a_future_dropped_at_any_await_leaves_no_node() {
    let mut cases = 0;
    for recipe in each() {
        let others = recipe.others(connect(&MemoryEnsemble::new()), PATH).len();
        let mut whats = vec![What::Acquire, What::Release];
        whats.extend((0..others).map(What::Other));
        for what in whats {
            let mut needed = POLLS;
            for meanwhile in happenings() {
                for polls in meanwhile.first_polls()..POLLS {
                    cases += 1;
                    if drop_after(polls, what, &*recipe, meanwhile).await {
                        if matches!(meanwhile, Meanwhile::Nothing) {
                            needed = polls;
                        }
                        break;
                    }
                }
            }
            println!("{} {what:?}: {needed} polls without other events", recipe.name());
            assert!(needed > 1, "{} {what:?}: replies were not late", recipe.name());
            assert!(needed < POLLS, "{} {what:?}: later awaits are not tested", recipe.name());
        }
    }
    println!("{cases} cases");
}

/// Runs `case` with 0, 1, 2, … polls, until its future ends before it is dropped.
async fn at_each_await(what: &str, case: impl AsyncFn(usize) -> bool) {
    for polls in 0..2 * POLLS {
        if case(polls).await {
            return assert!(polls > 1, "{what}: replies were not late");
        }
    }
    panic!("{what}: later awaits are not tested");
}

/// Waits until the session of `conn` has no nodes, while late replies are delivered.
async fn until_no_nodes(conn: &MemoryConn) {
    let are_gone = || async {
        conn.ensemble().advance(LATE);
        conn.ephemerals("/").await.unwrap().is_empty()
    };
    until("the end of the nodes", are_gone).await;
}

#[tokio::test]
async fn a_dropped_call_of_a_queue_leaves_no_claim_and_applies_all_or_nothing() {
    let calls = ["put_all", "take_batch", "ack_with", "ack_all", "set_aside"];
    for layout in [Layout::Native, Layout::Kazoo, Layout::Curator] {
        for call in calls {
            let what = format!("{layout:?}, {call}");
            let case = async |polls| {
                let ensemble = MemoryEnsemble::new();
                let conn = connect(&ensemble);
                let other = connect(&ensemble);
                let open =
                    |conn| Queue::new(conn, PATH).with_layout(layout).with_lock_path("/app/locks");
                let queue = open(conn.clone());
                let next = open(other.clone());
                next.put_all(["a", "b"]).await.unwrap();
                let marker = Multi::new().create("/marker", "", Mode::Persistent);
                let (future, if_applied) = match call {
                    "put_all" => (queue.put_all(["c", "d"]).boxed(), "abcd"),
                    "take_batch" => (queue.take_batch(2).map(|it| it.map(drop)).boxed(), "ab"),
                    "ack_with" => {
                        let mut claim = queue.take().await.unwrap();
                        (async move { claim.ack_with(marker).await }.boxed(), "b")
                    }
                    "ack_all" => (queue.ack_all(queue.take_batch(2).await.unwrap()).boxed(), ""),
                    _ => (queue.take().await.unwrap().set_aside().boxed(), "b"),
                };
                let ended = dropped::drop_after(polls, future, &conn, &ensemble).await;
                until_no_nodes(&conn).await;
                let mut left = String::new();
                while let Some(claim) = next.try_take().await.unwrap() {
                    left += std::str::from_utf8(claim.data()).unwrap();
                    claim.ack().await.unwrap();
                }
                let is_applied = left == if_applied;
                let has_ended = ended.map(Result::unwrap).is_some();
                assert!(is_applied || left == "ab" && !has_ended, "{what}, {polls} polls: {left}");
                let has_marker = other.exists("/marker").await.unwrap().is_some();
                assert_eq!(has_marker, call == "ack_with" && is_applied, "{what}, {polls} polls");
                let set_aside = usize::from(call == "set_aside" && is_applied);
                assert_eq!(next.list().await.unwrap().len(), set_aside, "{what}, {polls} polls");
                has_ended
            };
            at_each_await(&what, case).await;
        }
    }
}

#[tokio::test]
async fn a_dropped_add_counts_once_or_not_at_all() {
    for before in [0, 5] {
        let case = async |polls| {
            let ensemble = MemoryEnsemble::new();
            let conn = connect(&ensemble);
            let counter = Counter::new(conn.clone(), PATH);
            if before > 0 {
                counter.add(before).await.unwrap();
            }
            let ended = dropped::drop_after(polls, counter.add(10), &conn, &ensemble).await;
            let value = counter.add(1).await.unwrap() - 1;
            assert!(value == before + 10 || value == before && ended.is_none(), "{polls}: {value}");
            ended.is_some()
        };
        at_each_await("add", case).await;
    }
}

/// Drops contenders at random times on real servers. Some have acquired a guard by then, and some have not.
async fn dropped_at_random(recipe: Arc<dyn Recipe>, mut rng: Rng, turns: usize) {
    let addrs = LocalCells::up().unwrap().addrs("nyc").unwrap();
    let proxy = FaultProxy::start(&addrs).await.unwrap();
    let connect = |addrs: String| async move {
        Arc::new(ZkConn::connect(&addrs, SessionOptions::default()).await.unwrap())
    };
    let conn = connect(proxy.addr()).await;
    let next = connect(addrs).await;
    let root = format!("/{}", fresh_root());
    next.create(&root, "", Mode::Persistent).await.unwrap();
    let path = format!("{root}/{}", recipe.name());
    recipe.prepare(next.clone(), &path).await;
    let mut held = 0;
    // The mean time before a contender is dropped. It follows the speed of the machine, so that about
    // half of them have acquired a guard.
    let mut pace = Duration::from_millis(4);
    for turn in 0..turns + 200 {
        // The pace may need more turns to adapt.
        if turn >= turns && (1..turn).contains(&held) && proxy.fault_counts().cut > 0 {
            return println!("{}: {turn} dropped, {held} of them holders", recipe.name());
        }
        let held_before = held;
        let holder = match rng.bool() {
            true => Some(recipe.acquire(next.clone(), &path).await.unwrap()),
            false => None,
        };
        let mut pause = || sleep(pace.mul_f64(rng.f64() * 2.0));
        let first = pause();
        let then = pause();
        let last = pause();
        let cut = turn % 4 == 0;
        let releases = rng.bool();
        // A cut at the end of the last turn may be noticed only now.
        let may_be_cut = turn % 4 < 2;
        let contender = async {
            let taken = match recipe.acquire(conn.clone(), &path).await {
                // The testkit takes a PID node for lost while it is disconnected, as it is after a cut.
                Err(err)
                    if may_be_cut
                        && !recipe.is_renewed()
                        && err.kind() == ErrorKind::SessionExpired =>
                {
                    return;
                }
                taken => taken.unwrap(),
            };
            held += 1;
            if releases {
                taken.release().await;
            }
        };
        let faults = async {
            first.await;
            if cut {
                proxy.cut();
            }
            then.await;
            if let Some(holder) = holder {
                holder.release().await;
            }
            last.await;
        };
        tokio::select! {
            () = contender => {}
            () = faults => {}
        }
        pace = if held > held_before { pace.mul_f64(0.8) } else { pace.mul_f64(1.25) };
        let case = format!("{}, turn {turn}, cut {cut}", recipe.name());
        let Ok(taken) = timeout(PATIENCE, recipe.acquire(next.clone(), &path)).await else {
            let left = next.children(recipe.dir(&path)).await.map(|found| found.names);
            panic!("{case}: the next contender is blocked by {left:?}");
        };
        assert!(taken.unwrap().is_valid(), "{case}");
        let gone = async {
            while !conn.ephemerals(&root).await.unwrap().is_empty() {
                sleep(Duration::from_millis(2)).await;
            }
        };
        assert!(timeout(PATIENCE, gone).await.is_ok(), "{case}: a node is left");
    }
    panic!(
        "{}: too little has happened: {held} holders, {:?}",
        recipe.name(),
        proxy.fault_counts()
    );
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn a_contender_dropped_at_any_time_does_not_block_the_next_one() {
        let mut rng = random("dropped contenders");
        let turns = rounds(30, 2000);
        let each = each().into_iter().map(|recipe| dropped_at_random(recipe, rng.fork(), turns));
        futures::future::join_all(each).await;
    }
}
