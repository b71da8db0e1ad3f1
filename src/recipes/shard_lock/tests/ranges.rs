//! The tree, the ranges and reshard requests.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_lone_worker_holds_everything() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let shard = lock.acquire().await.unwrap();
    assert_eq!(
        (shard.range().start, shard.range().end, shard.index(), shard.count()),
        (0.0, 1.0, 0, 1)
    );
    assert_eq!(shard.lock_path().as_str(), BASE);
    assert_eq!(shard.path().parent().unwrap(), DIR);
    let id = shard.path().name().strip_prefix(WORKER).unwrap();
    let record = conn.get(DIR).await.unwrap();
    assert_eq!(record.data, format!(r#"{{"workers":["{id}"]}}"#));
    assert_eq!(shard.token().zxid(), record.stat.mzxid, "of the publication");
    assert!(conn.exists(shard.path()).await.unwrap().unwrap().is_ephemeral());
    assert_eq!(shard.release().await, Released::Released);
    assert!(names(&conn, DIR).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn ranges_of_a_generation_are_disjoint_and_cover_everything() {
    let ensemble = MemoryEnsemble::new();
    for count in [2, 3, 7] {
        let shards = shards(&ensemble, count).await;
        let mut edge = 0.0;
        for (index, shard) in shards.iter().enumerate() {
            assert_eq!((shard.index(), shard.count()), (index, count));
            assert!(shard.range().start.to_bits() == f64::to_bits(edge), "{shard:?}");
            assert_eq!(shard.token(), shards[0].token());
            edge = shard.range().end;
        }
        assert!(edge.to_bits() == 1.0_f64.to_bits());
        join_all(shards.into_iter().map(ShardGuard::release)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_requests_a_reshard_and_gets_in_after_the_last_release() {
    let ensemble = MemoryEnsemble::new();
    let (_a, first) = worker(&ensemble);
    let old = shards(&ensemble, 2).await;
    let token = old[0].token().clone();
    let asked: Vec<_> = old.iter().map(|shard| shard.requested()).collect();
    let mut asked = Box::pin(join_all(asked));
    assert!(asked.as_mut().until_stalled().is_none(), "no worker came yet");
    let mut newcomer = Box::pin(first.acquire());
    assert!(newcomer.as_mut().until_stalled().is_none());
    for requested in asked.await {
        requested.unwrap();
    }
    let mut old = old.into_iter();
    let a = old.next().unwrap();
    let b = old.next().unwrap();
    assert!(a.check().await.unwrap());
    assert_eq!(a.ack().await, Released::Released);
    let (_b, second) = worker(&ensemble);
    let mut again = Box::pin(second.acquire());
    let neither = async {
        tokio::select! { _ = &mut newcomer => {}, _ = &mut again => {} }
    };
    assert!(for_a_while(neither).await.is_none());
    assert!(b.is_valid());
    b.ack().await;
    let (third, again) = tokio::try_join!(newcomer, again).unwrap();
    assert_eq!((third.count(), again.count()), (2, 2));
    assert!(*third.token() > token, "tokens grow with the generations");
}

#[tokio::test(start_paused = true)]
async fn a_departure_without_an_ack_requests_a_reshard() {
    let ensemble = MemoryEnsemble::new();
    let mut shards = shards(&ensemble, 3).await;
    assert_eq!(shards.remove(0).ack().await, Released::Released);
    assert!(!shards[0].check().await.unwrap() && !is_requested(&shards[0]).await, "it was done");
    ensemble.expire(shards[1].session().id());
    assert!(shards[0].check().await.unwrap(), "the dead holder left no ack");
    assert!(is_requested(&shards[0]).await);
    assert_eq!(shards[0].range().start, 1.0 / 3.0, "its range does not change until then");
}

#[tokio::test(start_paused = true)]
async fn a_lone_worker_takes_five_round_trips() {
    let spy = Arc::new(Spy::new(MemoryConn::new()));
    let lock = ShardLock::new(spy.clone(), BASE).with_wait_time(WAIT);
    let shard = lock.acquire().await.unwrap();
    // These ask no server.
    let session = "session /sys".to_owned();
    let lease = format!("lease {}", shard.path());
    let read = [format!("get {DIR}"), format!("children {DIR}")];
    let round_trips = [
        vec![session, "children /sys".into()],
        vec!["multi(3) /sys".into(), lease.clone()],
        read.to_vec(),
        read.to_vec(),
        vec![format!("multi(2) {}", shard.path()), lease],
    ];
    assert_eq!(spy.take(), round_trips.concat());
}

#[tokio::test(start_paused = true)]
async fn any_waiter_publishes() {
    let ensemble = MemoryEnsemble::new();
    let patient = worker(&ensemble).1.with_wait_time(Duration::from_secs(600));
    let both = for_a_while(together([&patient, &worker(&ensemble).1])).await.unwrap();
    assert!(both.iter().all(|shard| shard.count() == 2));
}

#[tokio::test(start_paused = true)]
async fn the_parent_must_exist_and_the_path_need_not() {
    let conn = MemoryConn::new();
    let err = ShardLock::new(conn, "/none/sys").acquire().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoNode);
    assert_eq!(
        err.to_string(),
        "acquire /none/sys: no such node: its parent must exist; create /none"
    );
    let err = ShardLock::new(MemoryConn::new(), "bad").acquire().await.unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::BadPath, "acquire"));
}

#[tokio::test(start_paused = true)]
async fn contenders_lists_holders_and_waiters() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    assert!(lock.contenders().await.unwrap().is_empty());
    let shards = shards(&ensemble, 2).await;
    let mut waits = Box::pin(lock.acquire());
    assert!(waits.as_mut().until_stalled().is_none());
    let all = lock.contenders().await.unwrap();
    let ranges: Vec<_> = all.iter().map(|one| one.range()).collect();
    assert_eq!(ranges, [Some(0.0..0.5), Some(0.5..1.0), None]);
    assert_eq!(all[0].token.as_ref(), Some(shards[0].token()));
    assert_eq!(all[0].path, *shards[0].path());
    for one in &all {
        let owner = one.owner.as_ref().unwrap();
        assert_eq!(owner.pid, std::process::id());
        assert!(!owner.hostname.is_empty());
    }
    drop(conn);
}

#[tokio::test(start_paused = true)]
async fn one_connection_may_hold_several_ranges() {
    let ensemble = MemoryEnsemble::new();
    let (_conn, lock) = worker(&ensemble);
    let mut shards = together([&lock; 3]).await;
    assert!(shards.iter().all(|shard| shard.count() == 3));
    assert_eq!(shards.pop().unwrap().release().await, Released::Released);
    assert!(shards.iter().all(|shard| shard.is_valid()), "a release frees one range");
}

#[tokio::test(start_paused = true)]
async fn writes_of_a_lost_guard_are_refused() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let shard = lock.acquire().await.unwrap();
    shard.multi(Multi::new().create("/row", "1", Mode::Persistent)).await.unwrap();
    conn.delete(shard.path(), Version::Any).await.unwrap();
    let err = shard.multi(Multi::new().delete("/row", Version::Any)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Revoked);
    // Without any message from a server it is lost, too.
    let shard = lock.acquire().await.unwrap();
    conn.lose_connection();
    ensemble.advance(shard.session().timeout() / 2);
    assert_eq!(shard.lost().await, Loss::Unproven);
    assert!(!shard.is_valid());
}

#[test]
fn guards_and_their_futures_are_send_and_sync() {
    fn send<T: Send + 'static>(_: &T) {}
    fn shared<T: Send + Sync + 'static>() {}
    shared::<ShardLock>();
    shared::<ShardGuard>();
    shared::<Shard>();
    let lock = ShardLock::new(MemoryConn::new(), "/sys");
    send(&async move {
        if let Ok(guard) = lock.acquire().within(Duration::from_secs(1)).await {
            let shard = guard.shard().clone();
            shard.requested().await.ok();
            shard.stopped().await;
            guard.ack().await;
        }
        lock.run(async {}, |_| async { Ok(ControlFlow::Break(())) }).await.ok();
    });
}
