//! The cost of a shard lock, and unreachable servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};
use zkcells::conn::plumbing::Op;
use zkcells::recipes::{Released, ShardLock};
use zkcells::{Conn, ErrorKind, Intercept, MemoryEnsemble, ZkConn};
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::recipes::shard_lock::{WAIT, on_servers, soon, together, until_workers};
use crate::support::clients::PATIENT;
use crate::support::{clients, within};

/// Connects with a session that also lasts on a busy machine.
async fn connect(addrs: &str) -> Arc<ZkConn> {
    clients::connect(addrs, PATIENT).await
}

#[tokio::test]
async fn parallel_acquires_share_a_session() {
    let (addrs, path) = on_servers("nyc").await;
    let proxy = FaultProxy::start(&addrs).await.unwrap();
    let conn: Arc<dyn Conn> = connect(&proxy.addr()).await;
    let shards = together(&conn, &path, &vec![ShardLock::new(conn.clone(), &path); 4]).await;
    assert_eq!(proxy.sessions().len(), 1);
    let session = shards[0].session().id();
    assert!(shards.iter().all(|shard| shard.count() == 4 && shard.session().id() == session));
    let mut places: Vec<usize> = shards.iter().map(|shard| shard.index()).collect();
    places.sort_unstable();
    assert_eq!(places, [0, 1, 2, 3]);
    let mut shards = shards;
    assert_eq!(shards.remove(0).ack().await, Released::Released);
    for shard in &shards {
        assert!(shard.is_valid() && !shard.check().await.unwrap());
    }
    for shard in shards {
        assert_eq!(shard.release().await, Released::Released);
    }
    until_workers(&conn, &path, 0).await;
}

/// On the paused clock, each sleep ends when all workers are idle, and long before they read again by themselves.
#[tokio::test(start_paused = true)]
async fn waiters_make_few_calls_and_only_when_they_are_woken() {
    let ensemble = MemoryEnsemble::new();
    let held = ShardLock::new(ensemble.connect(), "/sys").acquire().await.unwrap();
    let counts: [Arc<AtomicUsize>; 8] = Default::default();
    let mut tasks = Vec::new();
    for count in counts.clone() {
        let conn = Intercept::new(Arc::new(ensemble.connect())).on(move |request| {
            if !matches!(request.op, Op::Session) {
                count.fetch_add(1, Ordering::SeqCst);
            }
            None
        });
        tasks.push(tokio::spawn(ShardLock::new(conn, "/sys").with_wait_time(WAIT).acquire()));
        sleep(WAIT / 4).await;
    }
    let take_calls = || counts.each_ref().map(|count| count.swap(0, Ordering::SeqCst));
    take_calls();
    tasks.remove(3).abort();
    sleep(WAIT).await;
    let calls = take_calls();
    assert!(matches!(calls, [0, 0, 0, _, 0, 0, 0, 0]), "a waiter's end wakes no other: {calls:?}");

    assert_eq!(held.release().await, Released::Released);
    let guards = within(WAIT * 2, "all ranges", try_join_all(tasks)).await.unwrap();
    assert!(guards.iter().all(|shard| shard.as_ref().unwrap().count() == 7));
    sleep(WAIT).await;
    // Each reads the record and the workers before and after the wait time, takes a lease, and watches the workers.
    // One of them also reads the waiters' nodes, and publishes.
    let mut calls = take_calls();
    calls.sort_unstable();
    assert_eq!(calls, [0, 6, 6, 6, 6, 6, 6, 8]);
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn an_unreachable_server_is_reported_in_time() {
        let (addrs, path) = on_servers("nyc").await;
        let proxy = FaultProxy::start(&addrs).await.unwrap();
        let conn = connect(&proxy.addr()).await;
        let lock = ShardLock::new(conn, &path).with_wait_time(WAIT);
        // The server refuses connections, or does not reply.
        for silent in [false, true] {
            match silent {
                true => proxy.black_hole(Direction::Both),
                false => proxy.down(),
            }
            let patience = Duration::from_millis(400);
            let start = Instant::now();
            let err = soon("the end", lock.acquire().within(patience)).await.unwrap_err();
            println!("silent {silent}: after {:?}: {err}", start.elapsed());
            assert_eq!((err.kind(), err.op()), (ErrorKind::Timeout, "acquire"), "{err}");
            assert_eq!(err.path(), path);
            assert!(start.elapsed() < Duration::from_secs(8), "{:?}", start.elapsed());
            // Without a limit, the call ends at the deadline of its requests.
            let err = soon("the end", lock.acquire()).await.unwrap_err();
            println!("silent {silent}: without patience: {err}");
            let kinds = [ErrorKind::NotSent, ErrorKind::Timeout, ErrorKind::SessionExpired];
            assert!(kinds.contains(&err.kind()), "{err}");
            proxy.cut();
            proxy.heal();
            proxy.accept();
        }
        assert!(soon("a range", lock.acquire()).await.unwrap().is_valid());
    }
}
