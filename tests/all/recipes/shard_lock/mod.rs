//! The shard lock in memory, on servers and over all cells, and under faults.

#[allow(dead_code, unreachable_pub, reason = "tests do not call `main`")]
#[path = "../../../../examples/shards.rs"]
mod example;

mod behaviour;
mod churn;
mod crashes;
mod faults;
mod flawed;
mod history;
mod limits;
pub(crate) mod waiting;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::timeout;
use zkcells::recipes::{ShardGuard, ShardLock};
use zkcells::{
    Conn, ConnExt as _, ErrorKind, Intercept, MemoryEnsemble, Mode, Pending, SessionOptions,
    ZkConn, tree,
};
use zkcells_testkit::cells::{LocalCells, fresh_root};

use crate::support::backends::{Backend, until_children};
use crate::support::soon;

/// How long workers wait for others to join. It is enough for all that a test starts together.
const WAIT: Duration = Duration::from_millis(1000);

/// Returns a path that does not exist yet, in a new tree.
async fn system(backend: &Backend) -> (Arc<dyn Conn>, String) {
    let conn = backend.conn().await;
    let path = backend.at("sys");
    let root = path.rsplit_once('/').unwrap().0;
    tree::create_all(&conn, root, "", Mode::Persistent).await.unwrap();
    (conn, path)
}

/// Returns a worker with a session of its own.
async fn worker(backend: &Backend) -> (Arc<dyn Conn>, ShardLock) {
    let conn = backend.conn().await;
    (conn.clone(), ShardLock::new(conn, backend.at("sys")).with_wait_time(WAIT))
}

/// The record of the shard lock at `path`, which is the parent of the workers' nodes.
fn dir(path: &str) -> String {
    format!("{path}/shard-generation")
}

/// Waits until the shard lock at `path` has `count` holders and waiters.
async fn until_workers(conn: &Arc<dyn Conn>, path: &str, count: usize) {
    let is_worker = |name: &&String| name.starts_with("worker-");
    until_children(conn, &dir(path), |names| names.iter().filter(is_worker).count() == count).await;
}

/// Lets `locks` join one after the other, while there is no other worker. Returns their guards in that order.
///
/// On a busy machine, a worker could miss any wait time. So only the last one publishes.
async fn together(conn: &Arc<dyn Conn>, path: &str, locks: &[ShardLock]) -> Vec<ShardGuard> {
    let mut tasks = Vec::new();
    for (before, lock) in locks.iter().enumerate() {
        let wait_time = if before + 1 == locks.len() { Duration::ZERO } else { Duration::MAX };
        tasks.push(tokio::spawn(lock.clone().with_wait_time(wait_time).acquire()));
        until_workers(conn, path, before + 1).await;
    }
    let guards = soon("their ranges", try_join_all(tasks)).await.unwrap();
    guards.into_iter().map(Result::unwrap).collect()
}

/// Returns the guards of one generation, in the order of their ranges, with their workers.
async fn shards(backend: &Backend, count: usize) -> Vec<(Arc<dyn Conn>, ShardLock, ShardGuard)> {
    let workers = join_all((0..count).map(|_| worker(backend))).await;
    let locks: Vec<_> = workers.iter().map(|(_, lock)| lock.clone()).collect();
    let guards = together(&workers[0].0, &backend.at("sys"), &locks).await;
    let mut shards: Vec<_> =
        workers.into_iter().zip(guards).map(|((conn, lock), guard)| (conn, lock, guard)).collect();
    shards.sort_by_key(|(_, _, shard)| shard.index());
    shards
}

async fn names(conn: &dyn Conn, path: &str) -> Vec<String> {
    conn.sync(path).await.unwrap();
    conn.children(path).await.unwrap().names
}

/// The session timeout of workers that meet faults.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Two ticks of the servers.
const TICKS: Duration = Duration::from_millis(500);
/// The additional time on a busy machine.
const GRACE: Duration = Duration::from_secs(4);

async fn connect(addrs: &str) -> Arc<ZkConn> {
    connect_with(addrs, TIMEOUT).await
}

/// Connects a worker that meets no fault. Its session also lasts on a busy machine.
async fn connect_healthy(addrs: &str) -> Arc<ZkConn> {
    connect_with(addrs, Duration::from_secs(15)).await
}

async fn connect_with(addrs: &str, session_timeout: Duration) -> Arc<ZkConn> {
    let options =
        SessionOptions::default().with_session_timeout(session_timeout).with_label("cell");
    Arc::new(ZkConn::connect(addrs, options).await.unwrap())
}

/// Returns the addresses of a cell, and a path in a new tree.
async fn on_servers(cell: &str) -> (String, String) {
    let addrs = LocalCells::up().unwrap().addrs(cell).unwrap();
    let root = format!("/{}", fresh_root());
    let conn = connect_healthy(&addrs).await;
    conn.create(&root, "", Mode::Persistent).await.unwrap();
    conn.close().await.unwrap();
    (addrs, format!("{root}/sys"))
}

/// One of five workers is killed, and one joins. The example itself checks that each row was processed once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_processes_each_row_once_in_each_pass() {
    let done = timeout(Duration::from_secs(60), example::run()).await;
    done.expect("the example ends").unwrap();
}

/// Replies are late, so workers learn of each other late.
#[tokio::test]
async fn the_example_works_with_slow_connections() {
    let ensemble = MemoryEnsemble::new();
    let connect: example::Connect = Box::new(move || {
        let far = Arc::new(ensemble.connect());
        let conn = Intercept::new(far.clone()).on(move |request| {
            let gone = request.error(ErrorKind::ConnectionLoss);
            let reply = far.call(request.clone());
            let late = tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(80)).await;
                reply.await
            });
            Some(Pending::new(async move { late.await.unwrap_or(Err(gone)) }))
        });
        Box::pin(async move { Ok(conn as Arc<dyn Conn>) })
    });
    let done = timeout(Duration::from_secs(60), example::three_passes(connect, "/table")).await;
    done.expect("the example ends").unwrap();
}
