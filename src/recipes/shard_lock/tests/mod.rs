//! The shard lock in memory.
//!
//! The clock is paused, because on a busy machine the wait time could end before all workers of a test have joined.

mod decisions;
mod foreign_nodes;
mod leaving;
mod limits;
mod races;
mod ranges;
mod run;
mod unknown_outcomes;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use zkcells_testkit::UntilStalled as _;

use super::generation::{ACK, DECISION, WORKER};
use super::*;
use crate::conn::{ConnExt as _, MemoryConn, MemoryEnsemble};
use crate::model::fault::OpKind;
use crate::model::{ErrorKind, Loss, Mode, Multi, Perms, Version};
use crate::recipes::common::Released;
use crate::spy::Spy;
use crate::{Intercept, tree};

const WAIT: Duration = Duration::from_millis(20);
const BASE: &str = "/sys";
const DIR: &str = "/sys/shard-generation";

/// The ways in which a write can fail without a reply.
const LOSSES: [fn(&MemoryConn, OpKind); 2] = [MemoryConn::swallow_reply, MemoryConn::drop_request];

/// The node of the kind `prefix` of a worker whose id repeats `letter`.
fn node(prefix: &str, letter: char) -> String {
    format!("{DIR}/{prefix}{}", letter.to_string().repeat(32))
}

/// A record that lists a worker for each of these `letters`.
fn record(letters: &str) -> String {
    let ids: Vec<String> = letters.chars().map(|letter| letter.to_string().repeat(32)).collect();
    serde_json::json!({ "workers": ids }).to_string()
}

/// A worker with its own session.
fn worker(ensemble: &MemoryEnsemble) -> (Arc<MemoryConn>, ShardLock) {
    let conn = Arc::new(ensemble.connect());
    (conn.clone(), ShardLock::new(conn, BASE).with_wait_time(WAIT))
}

/// Several workers whose ranges are of one generation, in the order of the ranges.
async fn shards(ensemble: &MemoryEnsemble, count: usize) -> Vec<ShardGuard> {
    let locks: Vec<ShardLock> = (0..count).map(|_| worker(ensemble).1).collect();
    let mut shards = together(&locks).await;
    shards.sort_by_key(|shard| shard.index());
    shards
}

/// Lets all workers join one generation. Returns their guards in the order of `locks`.
async fn together(locks: impl IntoIterator<Item = &ShardLock>) -> Vec<ShardGuard> {
    try_join_all(locks.into_iter().map(ShardLock::acquire)).await.unwrap()
}

/// Polls `future` for several wait times. Returns its result, or `None` if it still waits.
async fn for_a_while<T>(future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(WAIT * 5, future).await.ok()
}

/// Whether a reshard is requested, once the holders have had time to answer.
async fn is_requested(shard: &Shard) -> bool {
    for_a_while(shard.requested()).await.transpose().unwrap().is_some()
}

/// The names of the holders and waiters.
async fn workers(conn: &MemoryConn) -> Vec<String> {
    let mut names = conn.children(DIR).await.map(|found| found.names).unwrap_or_default();
    names.retain(|name| name.starts_with(WORKER));
    names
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
