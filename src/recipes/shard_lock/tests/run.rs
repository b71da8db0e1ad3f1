//! The loop around an acquire.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_continuing_run_holds_its_range_until_a_reshard() {
    let ensemble = MemoryEnsemble::new();
    let (_conn, lock) = worker(&ensemble);
    let seen = &Mutex::new(Vec::new());
    let (_other, other) = worker(&ensemble);
    let mut newcomer = None;
    let holds = &Mutex::new(None);
    let turns = lock.run(std::future::pending(), |shard| {
        let turn = {
            let mut seen = seen.lock();
            seen.push((shard.count(), shard.token().clone()));
            seen.len()
        };
        if turn == 1 {
            let other = other.clone();
            newcomer = Some(tokio::spawn(async move { other.acquire().await.unwrap() }));
            *holds.lock() = Some(shard);
        } else {
            assert!(!holds.lock().as_ref().unwrap().is_valid(), "one range at a time");
        }
        async move {
            match turn {
                // It does not wait for the request: the run does.
                1 => Ok(ControlFlow::Continue(())),
                _ => Ok(ControlFlow::Break(turn)),
            }
        }
    });
    assert_eq!(turns.await.unwrap(), Some(2));
    let seen = std::mem::take(&mut *seen.lock());
    let of: Vec<usize> = seen.iter().map(|(of, _)| *of).collect();
    assert_eq!(of, [1, 2], "once on each range");
    assert!(seen[0].1 < seen[1].1);
    let newcomer = newcomer.unwrap().await.unwrap();
    assert!(!newcomer.check().await.unwrap(), "the work was done, and its range acknowledged");
}

/// After the work, the run checks for a reshard, as the Node.js package asks its users to do.
#[tokio::test(start_paused = true)]
async fn a_run_ends_when_no_part_is_left() {
    let ensemble = MemoryEnsemble::new();
    let (_conn, stays) = worker(&ensemble);
    let (other, crashes) = worker(&ensemble);
    let rows: [f64; 10] = std::array::from_fn(|row| row as f64 / 10.0);
    let done = &Mutex::new([0; 10]);
    let (crashed, has_crashed) = tokio::sync::oneshot::channel::<()>();
    let mut has_crashed = Some(has_crashed);
    let stays = stays.run(std::future::pending(), |shard| {
        let has_crashed = has_crashed.take();
        async move {
            if let Some(has_crashed) = has_crashed {
                assert_eq!(shard.count(), 2);
                drop(has_crashed.await);
            }
            let mut done = done.lock();
            for (row, done) in rows.iter().zip(&mut *done) {
                *done += usize::from(shard.contains(*row));
            }
            Ok(ControlFlow::Break(shard.count()))
        }
    });
    let mut crashed = Some(crashed);
    let crashes = crashes.run::<(), _>(std::future::pending(), |_| {
        let other = other.clone();
        let crashed = crashed.take();
        async move {
            other.close().await.unwrap();
            drop(crashed);
            std::future::pending().await
        }
    });
    let (stayed, crashed) = tokio::join!(stays, crashes);
    assert_eq!(crashed.unwrap_err().kind(), ErrorKind::Closed);
    let done = done.lock();
    assert!(done.iter().all(|times| *times > 0), "{done:?}");
    assert_eq!(stayed.unwrap(), Some(1), "the result comes from the last range");
}

/// The work may have left rows when it was asked to stop.
#[tokio::test(start_paused = true)]
async fn interrupted_work_runs_again_if_the_request_is_gone() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let (_other, second) = worker(&ensemble);
    let turns = &Mutex::new(Vec::new());
    let run = lock.run(std::future::pending(), |shard| {
        let conn = conn.clone();
        let second = second.clone();
        async move {
            let turn = turns.lock().len();
            turns.lock().push(shard.token().clone());
            if turn == 0 {
                // A worker joins, and leaves before this work ends.
                let mut comes = Box::pin(second.acquire());
                assert!(comes.as_mut().until_stalled().is_none());
                shard.stopped().await;
                drop(comes);
                until(async || names(&conn, BASE).await.len() == 1).await;
            }
            Ok(ControlFlow::Break(()))
        }
    });
    run.await.unwrap();
    let turns = turns.lock();
    assert_eq!(turns.len(), 2, "its part was considered done");
    assert_eq!(turns[0], turns[1], "no range has changed");
}

/// A worker that dies between two ranges leaves the rest to the other workers.
#[tokio::test(start_paused = true)]
async fn interrupted_work_is_not_acknowledged() {
    let ensemble = MemoryEnsemble::new();
    let (conn, stays) = worker(&ensemble);
    let (_other, dies) = worker(&ensemble);
    let dies = tokio::spawn(async move {
        dies.run(std::future::pending(), |shard| async move {
            shard.stopped().await;
            Ok(ControlFlow::Break(()))
        })
        .await
    });
    let stays = stays.acquire().await.unwrap();
    assert_eq!(stays.count(), 2);
    let group = stays.path().parent().unwrap();
    let (_third, newcomer) = worker(&ensemble);
    let mut newcomer = Box::pin(newcomer.acquire());
    assert!(newcomer.as_mut().until_stalled().is_none());
    let own = stays.path().name().to_owned();
    let alone = async || {
        let left = names(&conn, group.as_str()).await;
        left.iter().filter(|name| name.starts_with("node-")).eq([&own])
    };
    until(alone).await;
    dies.abort();
    drop(newcomer);
    until(async || names(&conn, BASE).await == [group.name()]).await;
    assert!(stays.check().await.unwrap(), "its part was considered done");
}

#[tokio::test(start_paused = true)]
async fn a_run_continues_after_a_loss_and_never_runs_twice_at_once() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let running = &AtomicUsize::new(0);
    let starts = &AtomicUsize::new(0);
    let run = lock.run(std::future::pending(), |_| {
        let conn = conn.clone();
        async move {
            assert_eq!(running.fetch_add(1, Ordering::SeqCst), 0);
            let _over = Over(running);
            match starts.fetch_add(1, Ordering::SeqCst) {
                0 => {
                    conn.expire();
                    // It does not stop by itself, so it is dropped here.
                    std::future::pending().await
                }
                _ => Ok(ControlFlow::Break(())),
            }
        }
    });
    run.await.unwrap();
    assert_eq!(starts.load(Ordering::SeqCst), 2);
}

/// Decrements the number when it is dropped.
struct Over<'a>(&'a AtomicUsize);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

// A paused clock would not advance in a busy loop.
#[tokio::test]
async fn work_that_never_waits_runs_once_and_hides_no_stop() {
    let spy = Arc::new(Spy::new(MemoryConn::new()));
    let lock = ShardLock::new(spy.clone(), BASE).with_wait_time(WAIT);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let mut turns = 0;
    let started = &tokio::sync::Notify::new();
    let run = lock.run::<(), _>(async { drop(stopped.await) }, |_| {
        turns += 1;
        started.notify_one();
        std::future::ready(Ok(ControlFlow::Continue(())))
    });
    let run = tokio::time::timeout(Duration::from_secs(10), run);
    let (ended, asked) = tokio::join!(run, async {
        started.notified().await;
        spy.take();
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        drop(stop);
        spy.take().len()
    });
    assert_eq!(ended.expect("it continues").unwrap(), None);
    assert_eq!(turns, 1);
    assert!(asked < 20, "{asked} requests");
}

#[tokio::test(start_paused = true)]
async fn a_stopped_run_ends_after_its_work_and_requests_a_reshard() {
    let ensemble = MemoryEnsemble::new();
    let (_conn, lock) = worker(&ensemble);
    let (_other, second) = worker(&ensemble);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let ended = &AtomicUsize::new(0);
    let mut stop = Some(stop);
    let run = lock.run::<(), _>(async { drop(stopped.await) }, |shard| {
        drop(stop.take());
        async move {
            shard.stopped().await;
            assert!(shard.is_valid(), "stopping must not lose the range");
            ended.fetch_add(1, Ordering::SeqCst);
            Ok(ControlFlow::Continue(()))
        }
    });
    let (ran, stays) =
        tokio::task::unconstrained(futures::future::join(run, second.acquire())).await;
    assert_eq!(ran.unwrap(), None);
    assert_eq!(ended.load(Ordering::SeqCst), 1);
    assert!(stays.unwrap().check().await.unwrap());
}

/// The work may have returned early, so other workers have to do the rest.
#[tokio::test(start_paused = true)]
async fn a_stopped_run_is_not_done_even_if_its_work_missed_the_signal() {
    for knows in [true, false] {
        let ensemble = MemoryEnsemble::new();
        let (_conn, lock) = worker(&ensemble);
        let (_other, second) = worker(&ensemble);
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let mut stop = Some(stop);
        let run = lock.run(async { drop(stopped.await) }, |shard| {
            drop(stop.take());
            async move {
                if knows {
                    shard.stopped().await;
                }
                Ok(ControlFlow::Break(7))
            }
        });
        let (ran, stays) =
            tokio::task::unconstrained(futures::future::join(run, second.acquire())).await;
        assert!(stays.unwrap().check().await.unwrap());
        assert_eq!(ran.unwrap(), None);
    }
}

/// A run that only waited for the end of the work would never return.
#[tokio::test(start_paused = true)]
async fn a_run_that_cannot_check_for_a_reshard_fails() {
    let ensemble = MemoryEnsemble::new();
    let (conn, lock) = worker(&ensemble);
    let (_other, second) = worker(&ensemble);
    let (came, has_come) = tokio::sync::oneshot::channel::<()>();
    let mut has_come = Some(has_come);
    let run = lock.run::<(), _>(std::future::pending(), |shard| {
        let conn = conn.clone();
        let has_come = has_come.take();
        async move {
            has_come.unwrap().await.unwrap();
            conn.create("/sys/group-0000000009", "0,1", Mode::Persistent).await.unwrap();
            shard.stopped().await;
            Ok(ControlFlow::Continue(()))
        }
    });
    let run = tokio::time::timeout(Duration::from_secs(20), run);
    let (ran, stays) = tokio::join!(run, async {
        let stays = second.acquire().await.unwrap();
        came.send(()).unwrap();
        stays
    });
    let err = ran.expect("the run ends").unwrap_err();
    assert_eq!((err.kind(), err.path()), (ErrorKind::BadData, "/sys/group-0000000009"), "{err}");
    conn.delete("/sys/group-0000000009", Version::Any).await.unwrap();
    assert!(stays.count() == 2 && stays.check().await.unwrap(), "the other worker left no ack");
}

#[tokio::test(start_paused = true)]
async fn a_run_ends_with_the_session_that_its_connection_is_bound_to() {
    use crate::conn::scoped::ScopedConn;
    let ensemble = MemoryEnsemble::new();
    let conn = Arc::new(ensemble.connect());
    let session = conn.session("/").await.unwrap();
    let bound = ScopedConn::new(conn.clone()).with_session(&session);
    let lock = ShardLock::new(bound, BASE).with_wait_time(WAIT);
    let run = lock.run::<(), _>(std::future::pending(), |_| {
        let conn = conn.clone();
        async move {
            conn.expire();
            std::future::pending().await
        }
    });
    let ended = tokio::time::timeout(Duration::from_secs(20), run).await;
    assert_eq!(ended.expect("it retries forever").unwrap_err().kind(), ErrorKind::SessionExpired);
}
