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

/// After the work, the run checks for a reshard.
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

/// The work may have left rows when it saw the pending reshard.
#[tokio::test(start_paused = true)]
async fn work_that_saw_a_pending_reshard_runs_again_if_that_is_gone() {
    let ensemble = MemoryEnsemble::new();
    let _crashed = crashed_holder(&ensemble).await;
    let (conn, lock) = worker(&ensemble);
    let turns = &Mutex::new(Vec::new());
    let run = lock.run(std::future::pending(), |shard| {
        let conn = conn.clone();
        async move {
            turns.lock().push(shard.token().clone());
            if turns.lock().len() == 1 {
                // A worker joins, and leaves before this work ends.
                conn.create(node(WORKER, 'a'), "", Mode::Ephemeral).await.unwrap();
                assert!(shard.check().await.unwrap());
                conn.delete(node(WORKER, 'a'), Version::Any).await.unwrap();
                assert!(for_a_while(shard.stopped()).await.is_none(), "a check is no signal");
            }
            Ok(ControlFlow::Break(()))
        }
    });
    run.await.unwrap();
    let turns = turns.lock();
    assert_eq!(turns.len(), 2, "its part was considered done");
    assert_eq!(turns[0], turns[1], "no range has changed");
}

/// Adds a worker to the next generation that never answers. Returns its connection.
async fn crashed_holder(ensemble: &MemoryEnsemble) -> MemoryConn {
    let conn = ensemble.connect();
    tree::create_all(&conn, node(WORKER, 'f'), "", Mode::Ephemeral).await.unwrap();
    conn
}

#[tokio::test(start_paused = true)]
async fn work_that_ends_while_a_reshard_is_pending_is_not_done() {
    let ensemble = &MemoryEnsemble::new();
    let crashed = crashed_holder(ensemble).await;
    let newcomer = &Mutex::new(None);
    let lock = worker(ensemble).1;
    let mut run = Box::pin(lock.run(std::future::pending(), |shard| async move {
        if newcomer.lock().is_none() {
            *newcomer.lock() = Some(tokio::spawn(worker(ensemble).1.acquire()));
            assert!(for_a_while(shard.stopped()).await.is_none());
        }
        Ok(ControlFlow::Break(shard.token().clone()))
    }));
    assert!(tokio::time::timeout(50 * WAIT, &mut run).await.is_err(), "it is done");
    crashed.expire();
    let token = run.await.unwrap();
    let newcomer = newcomer.lock().take().unwrap();
    assert_eq!(token.as_ref(), Some(newcomer.await.unwrap().unwrap().token()));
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
    let mut newcomer = worker(&ensemble).1.acquire();
    assert!(for_a_while(&mut newcomer).await.is_none());
    let listed = worker(&ensemble).1.contenders().await.unwrap();
    assert_eq!(listed.iter().filter(|one| one.holds()).count(), 1);
    assert!(!names(&conn, DIR).await.iter().any(|name| name.starts_with(ACK)));
    dies.abort();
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
    let run = lock.run::<(), _>(std::future::pending(), |shard| {
        let conn = conn.clone();
        async move {
            let acl = [Acl::world(Perms::CREATE | Perms::DELETE | Perms::ADMIN)];
            conn.set_acl(DIR, acl, Version::Any).await.unwrap();
            shard.stopped().await;
            Ok(ControlFlow::Break(()))
        }
    });
    let ran = tokio::time::timeout(Duration::from_secs(60), run).await;
    let err = ran.expect("the run ends").unwrap_err();
    assert_eq!((err.kind(), err.path()), (ErrorKind::NoAuth, DIR), "{err}");
    conn.set_acl(DIR, Acl::open(), Version::Any).await.unwrap();
    assert!(names(&conn, DIR).await.is_empty(), "it has released without an ack");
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
