//! Races: another worker acts between a read and the write that depends on it.

use super::*;
use crate::model::fault::OpKind;
use crate::model::{MultiOp, Op};

/// Whether a transaction publishes the list of a group.
fn publishes(ops: &[MultiOp]) -> bool {
    matches!(ops.last(), Some(MultiOp::Set { data, .. }) if !data.is_empty())
}

#[tokio::test(start_paused = true)]
async fn a_member_too_late_for_the_list_joins_the_next_group() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    // Another member leads, publishes a list without this one, and holds its range.
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create("/sys/group-0000000000", "", Mode::Persistent).await.unwrap();
    let leader = "/sys/group-0000000000/node-0000000000";
    conn.create(leader, "", Mode::Ephemeral).await.unwrap();
    let mut acquiring = Box::pin(lock.acquire());
    assert!(acquiring.as_mut().until_stalled().is_none());
    let group = conn.get("/sys/group-0000000000").await.unwrap();
    assert_eq!(group.stat.version, 1, "the join invalidates a Node.js leader's read");
    let at = Version::Exact(1);
    conn.set("/sys/group-0000000000", [0; 4], at).await.unwrap();
    assert!(for_a_while(&mut acquiring).await.is_none(), "beside the holder");
    assert_eq!(names(&conn, "/sys/group-0000000000").await, ["node-0000000000"]);
    assert_eq!(names(&conn, "/sys/group-0000000001").await.len(), 1);
    conn.delete(leader, Version::Any).await.unwrap();
    let shard = acquiring.await.unwrap();
    assert_eq!((shard.index(), shard.count()), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn no_worker_joins_a_published_group() {
    // It is published between the read and the attempt to join.
    let group = "/sys/group-0000000000";
    let met = Arc::new(AtomicUsize::new(0));
    let counted = met.clone();
    let spy = Spy::meddling(MemoryConn::new(), move |request, other| {
        if let Op::Multi(ops) = &request.op
            && ops.len() == 2
            && counted.fetch_add(1, Ordering::SeqCst) == 0
        {
            other.set(group, [0; 4], Version::Any).until_stalled().unwrap().unwrap();
        }
        None
    });
    let conn = Arc::new(spy);
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create(group, "", Mode::Persistent).await.unwrap();
    conn.create(format!("{group}/node-0000000000"), "ours", Mode::Ephemeral).await.unwrap();
    let lock = ShardLock::new(conn.clone(), BASE).with_wait_time(WAIT);
    let mut acquiring = Box::pin(lock.acquire());
    assert!(for_a_while(&mut acquiring).await.is_none());
    assert!(met.load(Ordering::SeqCst) > 0);
    let listed = conn.children(group).await.unwrap();
    assert_eq!((listed.names.len(), listed.stat.cversion), (1, 1), "a worker joined and left");
}

#[tokio::test(start_paused = true)]
async fn every_member_is_in_the_list() {
    // A worker joins as a Node.js worker does, after the list was read and before the publication.
    let late = Arc::new(AtomicUsize::new(0));
    let counted = late.clone();
    let spy = Spy::meddling(MemoryConn::new(), move |request, other| {
        if let Op::Multi(ops) = &request.op
            && publishes(ops)
            && counted.fetch_add(1, Ordering::SeqCst) == 0
        {
            let path = "/sys/group-0000000000/node-";
            let made = other.create(path, "", Mode::EphemeralSequential).until_stalled();
            made.unwrap().unwrap();
        }
        None
    });
    let shard = ShardLock::new(spy, BASE).with_wait_time(WAIT).acquire().await.unwrap();
    assert_eq!((shard.index(), shard.count()), (0, 2));
    assert_eq!(late.load(Ordering::SeqCst), 2, "published at the second try");
}

/// A member that joined and left does not hide one that joined later.
#[tokio::test(start_paused = true)]
async fn a_member_that_joins_after_a_departure_is_listed() {
    for (leaves, stays) in [("node-", "node-"), ("_c_0123-node-", "_c_4567-node-")] {
        let late = Arc::new(AtomicUsize::new(0));
        let counted = late.clone();
        let spy = Spy::meddling(MemoryConn::new(), move |request, other| {
            if let Op::Multi(ops) = &request.op
                && publishes(ops)
                && counted.fetch_add(1, Ordering::SeqCst) == 0
            {
                let join = |stem: &str| {
                    let path = format!("/sys/group-0000000000/{stem}");
                    let made = other.create(path, "", Mode::EphemeralSequential).until_stalled();
                    made.unwrap().unwrap().0
                };
                let gone = join(leaves);
                join(stays);
                other.delete(gone, Version::Any).until_stalled().unwrap().unwrap();
            }
            None
        });
        let conn = Arc::new(spy);
        let lock = ShardLock::new(conn.clone(), BASE).with_wait_time(WAIT);
        let acquired = for_a_while(lock.acquire()).await;
        let list = conn.get("/sys/group-0000000000").await.unwrap().data;
        if stays.starts_with("node-") {
            assert_eq!(acquired.unwrap().unwrap().count(), 2, "{list:?}")
        } else {
            // The other member leads: its name sorts first.
            assert!(acquired.is_none() && list.is_empty(), "{list:?}")
        }
        let tries = 1 + usize::from(stays.starts_with("node-"));
        assert_eq!(late.load(Ordering::SeqCst), tries, "published after a new listing");
        let left = conn.children("/sys/group-0000000000").await.unwrap().names;
        assert!(left.iter().all(|name| name.contains("node-")), "{left:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_one_group_is_published_at_a_time() {
    // Another group is published between the read of the groups and this worker's publication.
    let met = Arc::new(AtomicUsize::new(0));
    let counted = met.clone();
    let spy = Spy::meddling(MemoryConn::new(), move |request, other| {
        if let Op::Multi(ops) = &request.op
            && publishes(ops)
            && counted.fetch_add(1, Ordering::SeqCst) == 0
        {
            let group = "/sys/group-0000000001";
            let publish = Multi::new()
                .create(group, "", Mode::Persistent)
                .create("/sys/group-0000000001/node-0000000000", "", Mode::Ephemeral)
                .set(group, [0; 4], Version::Any)
                .set(BASE, "", Version::Any);
            other.multi(publish).until_stalled().unwrap().unwrap();
        }
        None
    });
    let conn = Arc::new(spy);
    let lock = ShardLock::new(conn.clone(), BASE).with_wait_time(WAIT);
    let mut acquiring = Box::pin(lock.acquire());
    assert!(for_a_while(&mut acquiring).await.is_none(), "beside another");
    assert_eq!(met.load(Ordering::SeqCst), 1);
    conn.delete("/sys/group-0000000001/node-0000000000", Version::Any).await.unwrap();
    let shard = acquiring.await.unwrap();
    assert!(shard.is_valid());
    // It did not publish, so it need not back off.
    assert_eq!(shard.path().parent().unwrap().as_str(), "/sys/group-0000000000");
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_finds_another_held_group_backs_off() {
    // A Node.js worker publishes without a read of the path, and holds its range.
    let spy = Spy::meddling(MemoryConn::new(), move |request, other| {
        if let Op::Multi(ops) = &request.op
            && publishes(ops)
            && request.path.as_str().contains("group-0000000000")
        {
            let group = "/sys/group-0000000001";
            let publish = Multi::new()
                .create(group, "", Mode::Persistent)
                .create("/sys/group-0000000001/node-0000000000", "", Mode::Ephemeral)
                .set(group, [0; 4], Version::Any);
            // The second attempt finds it.
            let _ = other.multi(publish).until_stalled().unwrap();
        }
        None
    });
    let conn = Arc::new(spy);
    let lock = ShardLock::new(conn.clone(), BASE).with_wait_time(WAIT);
    let mut acquiring = Box::pin(lock.acquire());
    assert!(for_a_while(&mut acquiring).await.is_none(), "beside another");
    conn.delete("/sys/group-0000000001/node-0000000000", Version::Any).await.unwrap();
    let shard = acquiring.await.unwrap();
    assert_eq!(shard.path().parent().unwrap().as_str(), "/sys/group-0000000002");
}

#[tokio::test(start_paused = true)]
async fn one_of_many_concurrent_workers_creates_the_group() {
    let ensemble = MemoryEnsemble::new();
    let spies: Vec<Arc<Spy>> = (0..8).map(|_| Arc::new(Spy::slow(ensemble.connect()))).collect();
    let locks =
        spies.iter().map(|spy| ShardLock::new(spy.clone(), BASE).with_wait_time(100 * WAIT));
    let locks: Vec<ShardLock> = locks.collect();
    let shards = try_join_all(locks.iter().map(ShardLock::acquire)).await.unwrap();
    assert!(shards.iter().all(|shard| shard.count() == 8));
    assert_eq!(ensemble.connect().children(BASE).await.unwrap().names, ["group-0000000000"]);
    for spy in &spies {
        let asked = spy.take();
        assert!(asked.len() <= 20, "{}: {asked:#?}", asked.len());
    }
}

/// A Node.js leader of the earlier group no longer reads other groups: two generations would be held.
#[tokio::test(start_paused = true)]
async fn the_leader_of_a_later_group_joins_the_earlier_one() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let earlier = "/sys/group-0000000000";
    let later = "/sys/group-0000000001";
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create(later, "", Mode::Persistent).await.unwrap();
    let mut acquiring = Box::pin(lock.acquire());
    assert!(acquiring.as_mut().until_stalled().is_none());
    assert_eq!(names(&conn, later).await, ["node-0000000000"]);
    conn.create(earlier, "", Mode::Persistent).await.unwrap();
    conn.create(format!("{earlier}/node-0000000000"), "", Mode::Ephemeral).await.unwrap();
    let moved = until(async || names(&conn, earlier).await.len() == 2);
    tokio::select! {
        _ = &mut acquiring => panic!("it has published beside them"),
        () = moved => {}
    }
    let numbers: Vec<u8> = [0, 1_i32].into_iter().flat_map(i32::to_le_bytes).collect();
    conn.set(earlier, numbers, Version::Any).await.unwrap();
    let shard = acquiring.await.unwrap();
    assert_eq!((shard.index(), shard.count()), (1, 2));
    until(async || names(&conn, BASE).await == ["group-0000000000"]).await;
}

/// Under a Node.js leader, only the data version protects joins, whatever its value.
#[tokio::test(start_paused = true)]
async fn a_group_is_joined_whatever_version_it_has() {
    for leader in ["", "{}"] {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = worker(&ensemble);
        let group = "/sys/group-0000000000";
        conn.create(BASE, "", Mode::Persistent).await.unwrap();
        conn.create(group, "", Mode::Persistent).await.unwrap();
        conn.create(format!("{group}/node-"), leader, Mode::EphemeralSequential).await.unwrap();
        for _ in 0..5 {
            conn.set(group, "", Version::Any).await.unwrap();
        }
        let mut acquiring = Box::pin(lock.acquire());
        assert!(acquiring.as_mut().until_stalled().is_none());
        assert_eq!(names(&conn, group).await.len(), 2, "it waits for {leader:?}");
        let seen = conn.get(group).await.unwrap().stat.version;
        let raised = i32::from(leader.is_empty());
        assert_eq!(seen, 5 + raised, "only a Node.js leader's read is invalidated");
        let list: Vec<u8> = [0, 1_i32].into_iter().flat_map(i32::to_le_bytes).collect();
        conn.set(group, list, Version::Exact(seen)).await.unwrap();
        assert_eq!(acquiring.await.unwrap().index(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_deleted_after_its_listing_is_ignored() {
    // The Node.js package assumes that all members have left, and creates another group.
    let gone = "/sys/group-0000000000";
    let spy = Spy::meddling(MemoryConn::new(), move |request, other| {
        if matches!(request.op, Op::ReadMany(_)) {
            // The second read does not find it.
            let _ = other.delete(gone, Version::Any).until_stalled().unwrap();
        }
        None
    });
    let conn = Arc::new(spy);
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    let waiting = "/sys/group-0000000001";
    for group in [gone, waiting] {
        conn.create(group, "", Mode::Persistent).await.unwrap();
    }
    let lock = ShardLock::new(conn.clone(), BASE).with_wait_time(WAIT);
    let shard = lock.acquire().await.unwrap();
    assert_eq!(conn.children(BASE).await.unwrap().names, ["group-0000000001"]);
    assert_eq!(shard.path().parent().unwrap().as_str(), waiting);
}

/// Loses the reply to the first transaction of `conn`, and its connection until `accept`.
fn stays_away(conn: &Arc<MemoryConn>) -> Arc<Intercept<MemoryConn>> {
    let inner = conn.clone();
    let mut is_first = true;
    Intercept::new(conn.clone()).on(move |request| {
        if matches!(request.op, Op::Multi(_)) && std::mem::take(&mut is_first) {
            inner.refuse();
            inner.swallow_reply(OpKind::Multi);
        }
        None
    })
}

/// The set in the join can no longer be distinguished from another client's, but this worker's node can.
#[tokio::test(start_paused = true)]
async fn a_member_listed_before_its_join_returns_gets_its_range() {
    let ensemble = MemoryEnsemble::new();
    let (conn, _) = worker(&ensemble);
    let group = "/sys/group-0000000000";
    conn.create(BASE, "", Mode::Persistent).await.unwrap();
    conn.create(group, "", Mode::Persistent).await.unwrap();
    conn.create(format!("{group}/node-"), "", Mode::EphemeralSequential).await.unwrap();
    let away = Arc::new(ensemble.connect());
    let lock = ShardLock::new(stays_away(&away), BASE).with_wait_time(WAIT);
    let mut acquiring = Box::pin(lock.acquire());
    assert!(acquiring.as_mut().until_stalled().is_none());
    assert_eq!(away.fault_counts().swallowed, 1);
    let list: Vec<u8> = [0, 1_i32].into_iter().flat_map(i32::to_le_bytes).collect();
    conn.set(group, list, Version::Exact(1)).await.unwrap();
    away.accept();
    let acquired = tokio::time::timeout(Duration::from_secs(30), acquiring).await;
    let shard = acquired.expect("its listed node is thrown away").unwrap();
    assert_eq!((shard.index(), shard.count()), (1, 2));
}
