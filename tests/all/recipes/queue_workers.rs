//! `Queue::run` blames an item only for its own failures.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use zkcells::recipes::{ItemState, Layout, Queue, SetAsideReason};
use zkcells::{
    BoxError, Cells, ConnExt as _, Error, ErrorKind, MemoryConn, MetaConn, Mode, Multi, Version,
    tree,
};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns the reason of each item that is left, which is `None` unless it is set aside.
async fn left(queue: &Queue) -> Vec<Option<SetAsideReason>> {
    queue.list().await.unwrap().iter().map(|item| item.reason).collect()
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_another_cell_sets_only_the_poisoned_job_aside() {
    const SITES: [&str; 3] = ["ams", "nyc", "sjc"];
    for uses_run in [true, false] {
        let cells = SITES.iter().fold(Cells::builder(), |cells, site| cells.cell(*site, "memory:"));
        let cells = cells.cell("global", "memory:").local_cell("nyc").build().unwrap();
        let global = MemoryConn::new();
        let conn = MetaConn::new(cells).with_conn("global", global.clone()).unwrap();
        tree::create_all(&conn, "/zk/global/settings", "", Mode::Persistent).await.unwrap();
        let queues = SITES
            .map(|site| Queue::new(conn.clone(), format!("/zk/{site}/jobs")).with_max_attempts(3));
        for queue in &queues {
            queue.put_all(["1", "2", "3", "4"]).await.unwrap();
        }
        queues[1].put("0").await.unwrap();
        let done = AtomicUsize::new(0);
        let handle = async |job: u32| -> Result<(), BoxError> {
            conn.get("/zk/global/settings").await?;
            100_u32.checked_div(job).ok_or("poison")?;
            done.fetch_add(1, Ordering::Relaxed);
            Ok(())
        };
        global.lose_connection();
        let workers = try_join_all(queues.iter().map(async |queue| {
            if uses_run {
                return queue.run_json(sleep(5 * MINUTE), async |job, _| handle(job).await).await;
            }
            // The control drops its claim after any error.
            while let Ok((job, claim)) = queue.take_json().within(MINUTE).await {
                if handle(job).await.is_ok() {
                    claim.ack().await?;
                }
            }
            Ok(())
        }));
        let outage = async {
            sleep(2 * MINUTE).await;
            global.accept();
        };
        tokio::join!(workers, outage).0.unwrap();
        assert_eq!(done.load(Ordering::Relaxed) == 12, uses_run);
        if uses_run {
            let left = [left(&queues[0]).await, left(&queues[1]).await, left(&queues[2]).await];
            assert_eq!(left, [vec![], vec![Some(SetAsideReason::Attempts)], vec![]]);
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum Wrapped {
    #[error(transparent)]
    Transparent(Error),
    #[error("the database has failed")]
    Source(#[source] Error),
    #[error("the database has failed: {0}")]
    Text(Error),
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_recognized_inside_any_wrapper() {
    let wrappers: [fn(Error) -> BoxError; 5] = [
        BoxError::from,
        |err| Wrapped::Transparent(err).into(),
        |err| Wrapped::Source(err).into(),
        |err| Wrapped::Text(err).into(),
        |err| std::io::Error::other(err).into(),
    ];
    for (number, wrap) in wrappers.into_iter().enumerate() {
        for (kind, reason) in
            [(ErrorKind::Timeout, None), (ErrorKind::NoNode, Some(SetAsideReason::Attempts))]
        {
            let queue = Queue::new(MemoryConn::new(), "/q").with_max_attempts(2);
            queue.put("job").await.unwrap();
            queue.run(sleep(MINUTE), async |_| Err(wrap(kind.into()))).await.unwrap();
            assert_eq!(left(&queue).await, [reason], "{number} {kind}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_claim_drops_the_handler_but_its_own_acknowledgement_does_not() {
    let conn = MemoryConn::new();
    conn.create("/result", "", Mode::Persistent).await.unwrap();
    let queue = Queue::new(conn.clone(), "/q");
    queue.put("job").await.unwrap();
    let steps = Mutex::new(Vec::new());
    let run = queue.run(sleep(MINUTE), async |job| {
        if job.attempt() == Some(1) {
            conn.expire();
            sleep(Duration::from_secs(1)).await;
            steps.lock().push("continued without its claim");
        }
        job.ack_with(Multi::new().set("/result", "done", Version::Exact(0))).await?;
        sleep(Duration::from_secs(1)).await;
        steps.lock().push("continued after the acknowledgement");
        Err("too late to matter".into())
    });
    run.await.unwrap();
    assert_eq!(*steps.lock(), ["continued after the acknowledgement"]);
    assert_eq!(left(&queue).await, []);
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_for_the_handler_and_uses_no_attempt() {
    for obeys in [true, false] {
        let queue = Queue::new(MemoryConn::new(), "/q").with_max_attempts(1);
        queue.put_all(["first", "second"]).await.unwrap();
        let empty = Queue::new(MemoryConn::new(), "/empty");
        let run = queue.run(sleep(Duration::from_secs(1)), async |job| {
            if obeys {
                drop(empty.take().until(job.stopped()).await?);
            }
            sleep(Duration::from_secs(5)).await;
            Ok(())
        });
        run.await.unwrap();
        let attempts: Vec<_> = queue.list().await.unwrap().iter().map(|it| it.attempts).collect();
        assert_eq!(attempts, vec![Some(0); 1 + usize::from(obeys)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_outlasts_an_outage_of_its_own_cell_and_can_be_spawned() {
    let conn = MemoryConn::new();
    let queue = Queue::new(conn.clone(), "/q");
    let done = Arc::new(AtomicUsize::new(0));
    conn.lose_connection();
    let (worker, counted) = (queue.clone(), done.clone());
    let handler = move |_: u32, _| {
        counted.fetch_add(1, Ordering::Relaxed);
        async { Ok(()) }
    };
    tokio::spawn(async move { worker.run_json(pending(), handler).await });
    for expected in 1..=2 {
        sleep(2 * MINUTE).await;
        conn.accept();
        queue.put("7").await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(done.load(Ordering::Relaxed), expected);
        conn.lose_connection();
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_pauses_if_the_layout_has_no_delays() {
    let queue = Queue::new(MemoryConn::new(), "/q").with_layout(Layout::Kazoo);
    queue.put("job").await.unwrap();
    let calls = AtomicUsize::new(0);
    let run = queue.run(sleep(Duration::from_secs(10)), async |_| {
        calls.fetch_add(1, Ordering::Relaxed);
        Err("poison".into())
    });
    run.await.unwrap();
    assert!((5..=11).contains(&calls.load(Ordering::Relaxed)), "{calls:?}");
    assert_eq!(queue.list().await.unwrap()[0].state, ItemState::Ready);
}

#[derive(Debug, Deserialize)]
enum OldJob {
    Resize,
}

#[derive(Debug, Serialize, Deserialize)]
enum NewJob {
    Resize,
    Rotate,
}

#[tokio::test(start_paused = true)]
async fn an_old_worker_leaves_newer_items_to_the_new_ones() {
    let queue = Queue::new(MemoryConn::new(), "/q").with_max_attempts(3);
    queue.put_json(&NewJob::Rotate).await.unwrap();
    queue.put("no JSON").await.unwrap();
    queue.put_json(&NewJob::Resize).await.unwrap();
    queue.take_json::<OldJob>().await.unwrap().1.ack().await.unwrap();
    assert_eq!(left(&queue).await, [None, Some(SetAsideReason::Undecodable)]);
    assert!(queue.try_take().await.unwrap().is_none());
    let (_, claim) = queue.take_json::<NewJob>().await.unwrap();
    assert_eq!(claim.attempt(), Some(2));
    drop(claim);
    // Without a new worker, the last attempt sets it aside.
    assert!(queue.take_json::<OldJob>().within(MINUTE).await.is_err());
    assert_eq!(left(&queue).await, [Some(SetAsideReason::Undecodable); 2]);
}

/// The wait for the clean-up is bounded, and the clean-up runs on another thread.
mod real_time {
    use zkcells::Intercept;
    use zkcells::conn::plumbing::Op;

    use super::*;

    #[tokio::test]
    async fn a_stop_waits_until_an_undelivered_item_is_given_back() {
        let conn = Arc::new(MemoryConn::new());
        let queue = Queue::new(conn.clone(), "/jobs");
        queue.put("job").await.unwrap();
        conn.delay(Duration::from_millis(20));
        let stop = Arc::new(tokio::sync::Notify::new());
        let claimed = stop.clone();
        let stopping = Intercept::new(conn).on(move |request| {
            if matches!(request.op, Op::Multi(_)) {
                claimed.notify_one();
            }
            None
        });
        let worker = Queue::new(stopping, "/jobs").with_max_attempts(1);
        worker.run(stop.notified(), async |_| panic!("the item was delivered")).await.unwrap();
        let items = queue.list().await.unwrap();
        assert!(items.len() == 1 && items[0].attempts == Some(0), "{items:?}");
    }
}
