//! Races: another worker acts between a read and the write that depends on it.

use super::*;
use crate::model::{MultiOp, Op};

/// Whether `op` publishes a record.
fn publishes(op: &Op) -> bool {
    matches!(op, Op::Multi(ops) if matches!(ops.last(), Some(MultiOp::Set { .. })))
}

/// A connection on which another client writes `steps` just before the first publication.
fn raced_by(ensemble: &MemoryEnsemble, steps: Multi) -> Arc<Spy> {
    let mut steps = Some(steps);
    Arc::new(Spy::meddling(ensemble.connect(), move |request, other| {
        if let Some(steps) = steps.take_if(|_| publishes(&request.op)) {
            other.multi(steps).until_stalled().unwrap().unwrap();
        }
        None
    }))
}

#[tokio::test(start_paused = true)]
async fn only_one_record_is_published_at_a_time() {
    let ensemble = MemoryEnsemble::new();
    let rival = node(WORKER, 'a');
    let steps =
        Multi::new().create(&rival, "", Mode::Ephemeral).set(DIR, record("a"), Version::Any);
    let conn = raced_by(&ensemble, steps);
    let mut acquiring = ShardLock::new(conn.clone(), BASE).with_wait_time(WAIT).acquire();
    assert!(for_a_while(&mut acquiring).await.is_none(), "beside another holder");
    conn.delete(&rival, Version::Any).await.unwrap();
    assert_eq!(acquiring.await.unwrap().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_worker_too_late_for_the_record_causes_the_next_reshard() {
    let ensemble = MemoryEnsemble::new();
    let conn = raced_by(&ensemble, Multi::new().create(node(WORKER, 'a'), "", Mode::Ephemeral));
    let shard = ShardLock::new(conn, BASE).with_wait_time(WAIT).acquire().await.unwrap();
    assert_eq!(shard.count(), 1);
    assert!(is_requested(&shard).await);
}

/// Its range would have no worker.
#[tokio::test(start_paused = true)]
async fn a_waiter_that_leaves_before_the_publication_is_not_listed() {
    let ensemble = MemoryEnsemble::new();
    let other = ensemble.connect();
    tree::create_all(&other, node(WORKER, 'a'), "", Mode::Ephemeral).await.unwrap();
    let conn = raced_by(&ensemble, Multi::new().delete(node(WORKER, 'a'), Version::Any));
    let shard = ShardLock::new(conn, BASE).with_wait_time(WAIT).acquire().await.unwrap();
    assert_eq!((shard.count(), shard.check().await.unwrap()), (1, false));
}

/// The version of the record starts again at 0 in a new path.
#[tokio::test(start_paused = true)]
async fn nothing_is_published_into_a_path_that_was_created_again() {
    // The path is replaced before the publication, or before the read of the waiters that precedes it.
    for is_next in [publishes, |op: &Op| matches!(op, Op::ReadMany(_))] {
        let ensemble = MemoryEnsemble::new();
        let conn = ensemble.connect();
        tree::create_all(&conn, node(WORKER, 'a'), "", Mode::Ephemeral).await.unwrap();
        let spy = Spy::meddling(ensemble.connect(), move |request, other| {
            if is_next(&request.op) {
                tree::remove_all(other, BASE).until_stalled().unwrap().unwrap();
                tree::ensure_path(other, DIR).until_stalled().unwrap().unwrap();
            }
            None
        });
        let err = ShardLock::new(spy, BASE).with_wait_time(WAIT).acquire().await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Revoked);
        assert!(conn.get(DIR).await.unwrap().data.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_workers_create_the_path_and_publish_once() {
    let ensemble = MemoryEnsemble::new();
    let spies: Vec<Arc<Spy>> = (0..8).map(|_| Arc::new(Spy::slow(ensemble.connect()))).collect();
    let locks =
        spies.iter().map(|spy| ShardLock::new(spy.clone(), BASE).with_wait_time(100 * WAIT));
    let shards = together(&locks.collect::<Vec<_>>()).await;
    assert!(shards.iter().all(|shard| shard.count() == 8));
    assert_eq!(ensemble.connect().get(DIR).await.unwrap().stat.version, 1);
    for spy in &spies {
        let asked = spy.take();
        assert!(asked.len() <= 20, "{}: {asked:#?}", asked.len());
    }
}

/// Starts a worker whose join is applied, but whose reply and connection are lost until `accept`. Then another
/// worker publishes a record with both.
async fn listed_while_disconnected(
    ensemble: &MemoryEnsemble,
) -> (Arc<MemoryConn>, Wait<'static, ShardGuard>, ShardGuard) {
    let (conn, lock) = worker(ensemble);
    tree::ensure_path(&conn, DIR).await.unwrap();
    conn.refuse();
    conn.swallow_reply(OpKind::Multi);
    let mut acquiring = lock.acquire();
    assert!((&mut acquiring).until_stalled().is_none());
    assert_eq!(conn.fault_counts().swallowed, 1);
    let other = worker(ensemble).1.acquire().await.unwrap();
    assert_eq!(other.count(), 2);
    (conn, acquiring, other)
}

#[tokio::test(start_paused = true)]
async fn a_worker_listed_before_its_join_returns_gets_its_range() {
    let ensemble = MemoryEnsemble::new();
    let (conn, acquiring, other) = listed_while_disconnected(&ensemble).await;
    conn.accept();
    let shard = acquiring.await.unwrap();
    assert_eq!((shard.index(), shard.token()), (1 - other.index(), other.token()));
}

/// A waiter may have seen that all holders are gone, and be about to publish.
#[tokio::test(start_paused = true)]
async fn a_listed_node_that_is_created_again_holds_no_range() {
    let ensemble = MemoryEnsemble::new();
    let (conn, acquiring, other) = listed_while_disconnected(&ensemble).await;
    let (operator, lock) = worker(&ensemble);
    let listed = lock.contenders().await.unwrap().remove(1 - other.index());
    operator.delete(listed.path, Version::Any).await.unwrap();
    conn.accept();
    assert_eq!(acquiring.await.unwrap_err().kind(), ErrorKind::Revoked);
}

#[tokio::test(start_paused = true)]
async fn a_lost_publication_changes_nothing() {
    for lose in LOSSES {
        let ensemble = MemoryEnsemble::new();
        let (conn, lock) = worker(&ensemble);
        let mut acquiring = lock.acquire();
        assert!((&mut acquiring).until_stalled().is_none());
        lose(&conn, OpKind::Multi);
        let shard = acquiring.await.unwrap();
        assert_eq!(conn.fault_counts().swallowed + conn.fault_counts().dropped, 1);
        let stat = conn.get(DIR).await.unwrap().stat;
        assert_eq!((stat.version, stat.mzxid), (1, shard.token().zxid()));
    }
}
