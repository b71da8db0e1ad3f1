//! Nothing hangs under another executor's `block_on` inside Tokio, where the task's cooperative budget is never renewed.

use std::collections::VecDeque;
use std::future::pending;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use futures::future::{LocalBoxFuture, join};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio::task::coop::{consume_budget, has_budget_remaining};
use zkcells::mirror::{Mirror, MirrorOptions};
use zkcells::recipes::{
    Barrier, Counter, CyclicBarrier, DoubleBarrier, Election, FencedRegister, Group, Lock, PidNode,
    Queue, RwLock, Semaphore, ShardLock, TypedNode, inspect,
};
use zkcells::view::{self, TreeView, ViewOptions};
use zkcells::{
    CacheOptions, CachedConn, Conn as _, ConnExt as _, Mode, Result, Version, ZkConn, tree,
    wildcard,
};
use zkcells_testkit::cells::fresh_root;

use crate::support::LIMIT;
use crate::support::clients::{PATIENT, connect};
use crate::support::servers::nyc;

type Row = (&'static str, fn(Arc<ZkConn>, String) -> LocalBoxFuture<'static, Result<()>>);

macro_rules! rows {
    (|$conn:ident, $path:ident| $($name:literal => $body:block)*) => {
        [$(($name, |$conn: Arc<ZkConn>, $path: String| async move { $body; Ok(()) }.boxed_local())),*]
    };
}

/// Each row gets its own connection, and a path that does not exist.
const ROWS: &[Row] = &rows! { |conn, path|
    "calls" => {
        for _ in 0..300 {
            conn.exists(&path).await?;
        }
        conn.until_ready("/", LIMIT).await?;
        let session = conn.session("/").await?;
        session.server_version().await;
        session.states().next().await;
        conn.close().await?;
        session.lost().await;
    }
    "watches" => {
        let (_, watch) = conn.exists_watch(&path).await?;
        let mut events = conn.watch_tree(&path).await?;
        conn.create(&path, "", Mode::Persistent).await?;
        watch.await;
        for _ in 0..300 {
            conn.set(&path, "", Version::Any).await?;
            events.next().await;
        }
    }
    "trees" => {
        tree::create_many(&conn, (0..300).map(|it| (format!("{path}/{it}"), "")), Mode::Persistent).await?;
        tree::read(conn.clone(), &path).try_collect::<Vec<_>>().await?;
        assert_eq!(wildcard::read(&conn, format!("{path}/*")).await?.found.len(), 300);
        tree::remove_all(&conn, &path).await?;
    }
    "cache" => {
        let cached = CachedConn::new(conn, CacheOptions::default());
        cached.watched(&path).await;
        cached.get_opt(&path).await?;
    }
    "tree view" => {
        let view = TreeView::new(conn.clone(), &path, ViewOptions::default())?;
        view.ready().await?;
        let mut changes = view.changes();
        tree::ensure_path(&conn, format!("{path}/new")).await?;
        while !changes.next().await.unwrap().path().as_str().ends_with("/new") {}
    }
    "wildcard view" => {
        let view = view::watch(conn.clone(), format!("{path}/*"), ViewOptions::default())?;
        view.ready().await?;
        let mut changes = view.changes();
        tree::ensure_path(&conn, format!("{path}/new")).await?;
        while !changes.next().await.unwrap().path().as_str().ends_with("/new") {}
    }
    "typed node" => {
        let node = TypedNode::<u32>::new(conn, &path);
        let mut with_default = node.follow_or(0).await?;
        join(with_default.next(), node.update(|_| Ok(1))).await.1?;
        node.follow().await?;
    }
    "counter" => {
        let counter = Counter::new(conn, &path);
        let (first, second) = join(counter.add(1), counter.reserve(2)).await;
        first.and(second)?;
    }
    "locks" => {
        let lock = Lock::new(conn.clone(), &path);
        let guard = lock.acquire().await?;
        assert!(lock.acquire().within(Duration::from_millis(20)).await.is_err());
        inspect(&conn, &path).await?;
        FencedRegister::new(conn.clone(), format!("{path}-fence")).write(guard.token(), "").await?;
        let (next, _) = join(lock.acquire(), guard.release()).await;
        next?.run(async |_| {}).await?;
        RwLock::new(conn.clone(), &path).write().await?.downgrade().await?.release().await;
        let semaphore = Semaphore::new(conn, format!("{path}-permits"), 1);
        semaphore.acquire().await?.release().await;
        semaphore.set_limit(2).await?;
    }
    "election" => {
        let election = Election::new(conn, &path);
        election.observe().next().await;
        let mut results = [ControlFlow::Continue(()), ControlFlow::Break(())].into_iter();
        election.run(pending(), |_| std::future::ready(Ok(results.next().unwrap()))).await?;
        let (stop, stopped) = futures::channel::oneshot::channel::<()>();
        let mut stop = Some(stop);
        election.run(stopped.map(drop), |leadership| {
            drop(stop.take());
            async move {
                leadership.stopped().await;
                Ok(ControlFlow::<()>::Continue(()))
            }
        }).await?;
    }
    "shard lock" => {
        let lock = ShardLock::new(conn, &path).with_wait_time(Duration::ZERO);
        lock.acquire().await?.release().await;
        lock.run(pending(), async |_| Ok(ControlFlow::Break(()))).await?;
    }
    "queue" => {
        let queue = Queue::new(conn, &path);
        let (claim, put) = join(queue.take(), queue.put_all(["1", "2"])).await;
        put?;
        claim?.release().await;
        queue.take().await?.postpone(Duration::from_millis(20)).await?;
        queue.take().await?.ack().await?;
        queue.take().await?.set_aside().await?;
        queue.list().await?;
    }
    "barriers" => {
        let barrier = Barrier::new(conn.clone(), &path);
        barrier.set().await?;
        let (waited, unset) = join(barrier.wait(), barrier.unset()).await;
        waited.and(unset)?;
        DoubleBarrier::new(conn.clone(), format!("{path}-double"), "a", 1).enter().await?.exit().await?;
        let cyclic = CyclicBarrier::new(conn, format!("{path}-cyclic"), 1);
        cyclic.wait().await?;
        cyclic.reset().await?;
    }
    "members" => {
        let group = Group::new(conn.clone(), &path);
        let mut live = group.follow()?;
        live.ready().await?;
        let member = group.join("a", "").await?;
        while live.next().await.unwrap().found.is_empty() {}
        member.set_data("new").await?;
        member.leave().await;
        let guard = PidNode::new(conn, format!("{path}-pid")).hold().await?;
        guard.states().next().await;
        guard.release().await;
    }
    "mirror" => {
        tree::ensure_path(&conn, &path).await?;
        let options = MirrorOptions::default().with_credentials_optional();
        Mirror::start_with(conn, &path, zkcells::MemoryConn::new(), "/copy", options)?.ready().await?;
    }
};

/// Where a row calls `block_on`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    OutsideTokio,
    InTask,
    InTaskWithoutBudget,
}

impl Place {
    fn block_on<T>(self, future: impl Future<Output = T>) -> T {
        if self == Place::OutsideTokio {
            return block_on(future);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            while self == Place::InTaskWithoutBudget && has_budget_remaining() {
                consume_budget().await;
            }
            block_on(future)
        })
    }
}

#[tokio::test]
async fn no_call_wait_or_stream_hangs() {
    let (finished, results) = mpsc::channel();
    let mut running = Vec::new();
    for &(name, row) in ROWS {
        for place in [Place::OutsideTokio, Place::InTask, Place::InTaskWithoutBudget] {
            let conn = connect(&nyc(), PATIENT).await;
            let root = format!("/{}", fresh_root());
            tree::ensure_path(&conn, &root).await.unwrap();
            let finished = finished.clone();
            running.push((name, place));
            thread::spawn(move || {
                let result = place.block_on(row(conn, format!("{root}/node")));
                drop(finished.send(((name, place), result)));
            });
        }
    }
    let deadline = Instant::now() + LIMIT;
    while !running.is_empty() {
        let result = results.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        let (row, result) =
            result.unwrap_or_else(|_| panic!("these rows hang or panic: {running:?}"));
        result.unwrap_or_else(|err| panic!("{row:?}: {err}"));
        running.retain(|other| *other != row);
    }
}

/// Returns whether another task runs during `work`.
async fn lets_others_run(work: impl Future<Output = ()>) -> bool {
    let has_run = Arc::new(AtomicBool::new(false));
    let flag = has_run.clone();
    tokio::spawn(async move { flag.store(true, Ordering::Relaxed) });
    work.await;
    has_run.load(Ordering::Relaxed)
}

#[tokio::test]
async fn a_loop_over_results_that_are_ready_lets_other_tasks_run() {
    const COUNT: usize = 300;
    let conn = connect(&nyc(), PATIENT).await;
    let root = format!("/{}", fresh_root());
    tree::ensure_path(&conn, &root).await.unwrap();
    let mut events = conn.watch_tree(&root).await.unwrap();
    let create = |it| conn.create(format!("{root}/{it}"), "", Mode::Ephemeral).start();
    let replies: VecDeque<_> = (0..COUNT).map(create).collect();
    conn.sync(&root).await.unwrap();
    let view = TreeView::new(conn.clone(), &root, ViewOptions::default()).unwrap();
    view.ready().await.unwrap();

    assert!(!lets_others_run(async {}).await, "the control has yielded");
    let calls = async {
        for reply in replies {
            reply.await.unwrap();
        }
    };
    assert!(lets_others_run(calls).await);
    assert!(lets_others_run((&mut events).take(COUNT).count().map(drop)).await);
    assert!(lets_others_run(view.changes().take(COUNT).count().map(drop)).await);
}
