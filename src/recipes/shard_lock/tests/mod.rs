//! The shard lock in memory.
//!
//! The clock is paused, because on a busy machine the wait time could end before all workers of a test have joined.

mod foreign_nodes;
mod leaving;
mod limits;
mod nodejs;
mod races;
mod run;
mod unknown_outcomes;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use zkcells_testkit::UntilStalled as _;

use super::*;
use crate::Intercept;
use crate::conn::scoped::ScopedConn;
use crate::conn::{ConnExt as _, MemoryConn, MemoryEnsemble};
use crate::model::{ErrorKind, Loss, Mode, Multi, Perms, Version};
use crate::recipes::common::Released;
use crate::spy::Spy;

const WAIT: Duration = Duration::from_millis(20);
const BASE: &str = "/sys";

/// A worker with its own session.
fn worker(ensemble: &MemoryEnsemble) -> (Arc<MemoryConn>, ShardLock) {
    let conn = Arc::new(ensemble.connect());
    (conn.clone(), ShardLock::new(conn, BASE).with_wait_time(WAIT))
}

/// A worker that cannot open a new session, so that an expiry acts like a crash.
async fn crashable_worker(ensemble: &MemoryEnsemble) -> (Arc<MemoryConn>, ShardLock) {
    let conn = Arc::new(ensemble.connect());
    let bound = ScopedConn::new(conn.clone()).with_session(&conn.session("/").await.unwrap());
    (conn, ShardLock::new(bound, BASE).with_wait_time(WAIT))
}

/// Several workers whose ranges are of one generation, in the order of the ranges.
async fn shards(ensemble: &MemoryEnsemble, count: usize) -> Vec<ShardGuard> {
    let locks: Vec<ShardLock> = (0..count).map(|_| worker(ensemble).1).collect();
    together(&locks).await
}

/// Lets all workers join one group. Returns their guards in the order of the ranges.
async fn together(locks: impl IntoIterator<Item = &ShardLock>) -> Vec<ShardGuard> {
    let mut shards = try_join_all(locks.into_iter().map(ShardLock::acquire)).await.unwrap();
    shards.sort_by_key(|shard| shard.index());
    shards
}

/// Polls `future` for several wait times. Returns its result, or `None` if it still waits.
async fn for_a_while<T>(future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(WAIT * 5, future).await.ok()
}

async fn names(conn: &MemoryConn, path: &str) -> Vec<String> {
    conn.children(path).await.unwrap().names
}

/// Waits until `done` returns `true`: some work continues in the background.
async fn until(mut done: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !done().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), wait).await.unwrap();
}
