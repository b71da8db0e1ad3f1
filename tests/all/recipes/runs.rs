//! `run` drops its work at a loss, and a shard lock counts no interrupted work as done.

use std::any::Any;
use std::cell::Cell;
use std::future::pending;
use std::ops::ControlFlow;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use zkcells::recipes::{Election, Layout, Queue, ShardLock};
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode, MountedConn};

use crate::support::table::Table;
use crate::support::until;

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

/// Runs an election or a shard lock as a standby, until `stop`. Its work must never begin.
async fn stand_by(conn: &MemoryConn, layout: Option<Layout>, stop: impl Future<Output = ()>) {
    let work = || async { unreachable!("a standby works") };
    let ended: Option<()> = match layout {
        Some(layout) => {
            let election = Election::new(conn.clone(), "/r").with_layout(layout);
            election.run(stop, |_| work()).await.unwrap()
        }
        None => ShardLock::new(conn.clone(), "/r").run(stop, |_| work()).await.unwrap(),
    };
    assert_eq!(ended, None);
}

/// Returns the guard of another client that keeps a standby waiting.
async fn block(conn: &MemoryConn, layout: Option<Layout>) -> Box<dyn Any> {
    let other = conn.ensemble().connect();
    match layout {
        Some(layout) => {
            Box::new(Election::new(other, "/r").with_layout(layout).campaign().await.unwrap())
        }
        None => Box::new(ShardLock::new(other, "/r").acquire().await.unwrap()),
    }
}

/// The process may exit as soon as `run` has returned.
#[tokio::test(start_paused = true)]
async fn a_stopped_standby_leaves_no_node_behind() {
    let round_trip = Duration::from_millis(100);
    let mut table = Table::default();
    for layout in [Some(Layout::Vitess), Some(Layout::CuratorLatch), None] {
        // The stop arrives during each request in turn, and at last while the standby waits.
        for half_trips in (0..20).chain([200]) {
            let conn = MemoryConn::new();
            let _holder = block(&conn, layout).await;
            conn.delay(round_trip);
            let stop_at = Instant::now() + round_trip * half_trips / 2;
            stand_by(&conn, layout, sleep_until(stop_at)).await;
            table.check((layout, half_trips, "prompt"), stop_at.elapsed() < STEP, true);
            // This reply follows those of all requests that the run has sent.
            table.check((layout, half_trips), conn.ephemerals("/").await.unwrap(), Vec::new());
            conn.delay(Duration::ZERO);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_standby_that_is_stopped_in_an_outage_waits_two_seconds() {
    for layout in [Some(Layout::Vitess), None] {
        let conn = MemoryConn::new();
        let _holder = block(&conn, layout).await;
        let began = Instant::now();
        let stop = async {
            sleep(STEP).await;
            conn.lose_connection();
        };
        stand_by(&conn, layout, stop).await;
        assert_eq!(began.elapsed().as_secs(), 3, "{layout:?}");
        conn.accept();
        until("the deletion", async || conn.ephemerals("/").await.unwrap().is_empty()).await;
    }
}

/// A mount checks its root with a request of its own, which it keeps.
#[tokio::test(start_paused = true)]
async fn a_standby_under_a_mount_stops_as_soon_as_its_node_is_deleted() {
    let conn = MemoryConn::new();
    conn.create("/app", "", Mode::Persistent).await.unwrap();
    conn.delay(STEP / 10);
    for half_trips in 1..6 {
        let election = Election::new(MountedConn::new(conn.clone(), "/app"), "/r");
        let run = election.run(sleep(STEP * half_trips / 20), async |leader| {
            leader.stopped().await;
            Ok(ControlFlow::Break(()))
        });
        timeout(STEP * 3 / 2, run).await.unwrap().unwrap();
    }
}
