//! The cost of a shard lock, and unreachable servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use zkcells::conn::plumbing::Op;
use zkcells::fault::OpKind;
use zkcells::recipes::{Released, ShardGuard, ShardLock};
use zkcells::{ErrorKind, Intercept, MemoryEnsemble, ZkConn};
use zkcells_testkit::proxy::{Direction, FaultProxy, LogEntry};

use crate::recipes::shard_lock::mixed::waiting_for_members;
use crate::recipes::shard_lock::{WAIT, on_servers, soon};
use crate::support::backends::until_children;
use crate::support::clients::PATIENT;
use crate::support::{clients, until, within};

/// Connects with a session that also lasts on a busy machine.
async fn connect(addrs: &str) -> Arc<ZkConn> {
    clients::connect(addrs, PATIENT).await
}

/// The Node package opens a connection for each call, and loses all but one.
#[tokio::test]
async fn parallel_acquires_share_a_session() {
    let (addrs, path) = on_servers("nyc").await;
    let proxy = FaultProxy::start(&addrs).await.unwrap();
    let conn = connect(&proxy.addr()).await;
    let group = format!("{path}/group-0000000000");
    let lock = ShardLock::new(waiting_for_members(conn, &group, 4), &path).with_wait_time(WAIT);
    let shards = try_join_all((0..4).map(|_| lock.acquire())).await.unwrap();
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
    let rest = connect(&addrs).await;
    until_children(&rest, &path, <[String]>::is_empty).await;
}

/// Starts waiters in one group behind a holder, each with a proxy.
async fn waiting(
    addrs: &str,
    path: &str,
    count: usize,
) -> (Vec<FaultProxy>, Vec<tokio::task::JoinHandle<zkcells::Result<ShardGuard>>>) {
    let healthy = connect(addrs).await;
    let mut proxies = Vec::new();
    let mut tasks = Vec::new();
    for number in 0..count {
        let proxy = FaultProxy::start(addrs).await.unwrap();
        let conn: Arc<ZkConn> = connect(&proxy.addr()).await;
        let lock = ShardLock::new(conn, path).with_wait_time(WAIT);
        tasks.push(tokio::spawn(async move { lock.acquire().await }));
        let next = format!("{path}/group-0000000001");
        until_children(&healthy, &next, |names| names.len() == number + 1).await;
        proxies.push(proxy);
    }
    (proxies, tasks)
}

/// Waits until the server has replied to a read of `path`.
async fn until_read(proxy: &FaultProxy, path: &str) {
    let is_reply = |entry: &LogEntry| {
        entry.direction == Direction::ToClient
            && entry.kind == Some(OpKind::Read)
            && entry.paths.iter().any(|read| read == path)
    };
    until(&format!("a read of {path}"), || async { proxy.log().iter().any(is_reply) }).await;
}

/// In the Node package, all followers watch their leader.
#[tokio::test]
async fn the_end_of_a_waiter_wakes_only_the_next_one() {
    let (addrs, path) = on_servers("nyc").await;
    let healthy = connect(&addrs).await;
    let held = ShardLock::new(healthy.clone(), &path).with_wait_time(WAIT).acquire().await.unwrap();
    let (proxies, mut tasks) = waiting(&addrs, &path, 8).await;
    // Each waiter watches its predecessor or the node of the holder, and later its own node.
    let next = format!("{path}/group-0000000001");
    let node = |number: usize| format!("{next}/node-{number:010}");
    for (number, proxy) in proxies.iter().enumerate() {
        let before = number.checked_sub(1).map_or_else(|| held.path().to_string(), node);
        until_read(proxy, &before).await;
    }
    // Timers cause requests, but no events. So only events are counted here.
    let take_events = || {
        let count = |proxy: &FaultProxy| proxy.log().iter().filter(|it| it.is_event()).count();
        let mut events: Vec<usize> = proxies.iter().map(count).collect();
        proxies.iter().for_each(FaultProxy::clear_log);
        // The cancelled waiter may get events until its watches are removed.
        events[3] = 0;
        events
    };
    proxies.iter().for_each(FaultProxy::clear_log);
    tasks.remove(3).abort();
    until_read(&proxies[4], &node(2)).await;
    // A waiter that is just reading again finds a change without an event.
    let events = take_events();
    assert!(matches!(events[..], [0, 0, 0, 0, 0 | 1, 0, 0, 0]), "{events:?}");
    assert_eq!(held.release().await, Released::Released);
    let guards = soon("all ranges", join_all(tasks)).await;
    let guards: Vec<ShardGuard> = guards.into_iter().map(|task| task.unwrap().unwrap()).collect();
    assert!(guards.iter().all(|shard| shard.count() == 7));
    // The leader gets an event for the holder's node, and each other one for the list.
    let events = take_events();
    assert_eq!(events.iter().max(), Some(&1), "{events:?}");
    assert_eq!(ShardLock::new(healthy.clone(), &path).contenders().await.unwrap().len(), 7);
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
    // The next waiter reads the list and the members, and sets two watches.
    let calls = take_calls();
    assert!(matches!(calls, [0, 0, 0, _, 1..=4, 0, 0, 0]), "{calls:?}");

    assert_eq!(held.release().await, Released::Released);
    let guards = within(WAIT * 2, "all ranges", try_join_all(tasks)).await.unwrap();
    assert!(guards.iter().all(|shard| shard.as_ref().unwrap().count() == 7));
    let [leader, followers @ ..] = take_calls();
    // Before its wait, the leader lists the members and the groups, and reads the old group if that still exists.
    // Then it lists both again, reads the members' stats, publishes, takes a lease, and lists the groups.
    assert!(leader <= 9, "{leader}");
    // A follower reads the list, takes a lease, and lists the groups.
    assert!(followers.iter().all(|calls| *calls <= 3), "{followers:?}");
}

mod real_time {
    use super::*;

    /// The Node package waits forever, or continues as if it were connected.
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
