//! `run` drops its work at a loss, and a shard lock counts no interrupted work as done.

use std::cell::Cell;
use std::future::pending;
use std::ops::ControlFlow;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;
use zkcells::recipes::{Election, Queue, ShardLock};
use zkcells::{ConnExt as _, ErrorKind, MemoryConn};

const STEP: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn an_election_drops_its_task_at_a_loss_and_campaigns_again() {
    let conn = &MemoryConn::new();
    let election = Election::new(conn.clone(), "/e");
    let starts = &Cell::new(0);
    let run = election.run(pending(), |leadership| async move {
        if starts.replace(starts.get() + 1) == 0 {
            conn.expire();
        }
        sleep(STEP).await;
        assert!(leadership.is_valid(), "the task has outlived its leadership");
        Ok(ControlFlow::Break(starts.get()))
    });
    assert_eq!(run.await.unwrap(), Some(2));
}

#[tokio::test(start_paused = true)]
async fn work_that_sees_the_shutdown_by_itself_is_not_done() {
    for yields in [false, true] {
        let shards = ShardLock::new(MemoryConn::new(), "/s");
        let shutdown = &Notify::new();
        let run = shards.run(shutdown.notified(), |_| async move {
            shutdown.notify_one();
            if yields {
                sleep(STEP).await;
            }
            Ok(ControlFlow::Break(()))
        });
        assert_eq!(run.await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_of_the_work_ends_its_run_after_the_release() {
    for (path, kind) in [("/missing", ErrorKind::NoNode), ("/", ErrorKind::Aborted)] {
        let conn = &MemoryConn::new();
        let work = || async move {
            let number: u32 = serde_json::from_slice(&conn.get(path).await?.data)?;
            Ok(ControlFlow::Break(number))
        };
        let led = Election::new(conn.clone(), "/e").run(pending(), |_| work()).await;
        let worked = ShardLock::new(conn.clone(), "/s").run(pending(), |_| work()).await;
        assert_eq!([led, worked].map(|run| run.unwrap_err().kind()), [kind; 2]);
        assert!(conn.ephemerals("/").await.unwrap().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_the_stop_signal_cancels_is_no_error_of_the_work() {
    let conn = MemoryConn::new();
    let queue = &Queue::new(conn.clone(), "/q");
    let election = Election::new(conn.clone(), "/e");
    let run = election.run(sleep(STEP), |leader| async move {
        Ok(ControlFlow::Break(queue.take().until(leader.stopped()).await.map(drop)?))
    });
    assert_eq!(run.await.unwrap(), None);

    let shards = &ShardLock::new(conn, "/s");
    let newcomer = &Cell::new(None);
    let run = shards.run(pending(), |shard| async move {
        if shard.count() == 1 {
            newcomer.set(Some(tokio::spawn(shards.acquire())));
            drop(queue.take().until(shard.stopped()).await?);
        }
        Ok(ControlFlow::Break(shard.count()))
    });
    assert_eq!(run.await.unwrap(), Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_sees_the_shutdown_before_its_run_is_no_error_either() {
    let conn = MemoryConn::new();
    let queue = &Queue::new(conn.clone(), "/q");
    let shutdown = &Notify::new();
    let work = || async move {
        shutdown.notify_one();
        Ok(ControlFlow::Break(queue.take().until(async {}).await.map(drop)?))
    };
    let led = Election::new(conn.clone(), "/e").run(shutdown.notified(), |_| work()).await;
    let worked = ShardLock::new(conn, "/s").run(shutdown.notified(), |_| work()).await;
    assert_eq!([led.unwrap(), worked.unwrap()], [None; 2]);
}
