//! `Queue::run` blames an item only for its own failures.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tracing::field::Field;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use zkcells::recipes::{Delivery, ItemState, Layout, NewItem, Queue, SetAsideReason};
use zkcells::{
    BoxError, Cells, ConnExt as _, Error, ErrorKind, MemoryConn, MetaConn, Mode, Multi, Version,
    tree,
};

use crate::support::own_process::in_own_process;

const SECOND: Duration = Duration::from_secs(1);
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
async fn an_outage_of_the_own_cell_costs_an_attempt_only_if_it_outlasts_a_request() {
    for (outage, expected) in [(8 * SECOND, &[1][..]), (12 * SECOND, &[1, 2])] {
        let conn = MemoryConn::new();
        let queue = Queue::new(conn.clone(), "/q").with_max_attempts(5);
        queue.put("job").await.unwrap();
        let attempts = Mutex::new(Vec::new());
        let run = queue.run(sleep(MINUTE), async |job| {
            attempts.lock().extend(job.attempt());
            sleep(SECOND).await;
            Ok(())
        });
        let fault = async {
            sleep(SECOND / 2).await;
            conn.lose_connection();
            sleep(outage).await;
            conn.accept();
        };
        tokio::join!(run, fault).0.unwrap();
        assert_eq!(*attempts.lock(), expected);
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

#[tokio::test(start_paused = true)]
async fn delays_grow_to_an_hour_only_if_attempts_are_limited() {
    let queue = || Queue::new(MemoryConn::new(), "/q");
    for (queue, expected) in [
        (queue().with_max_attempts(8), [10, 60, 360, 2160, 3600, 3600, 3600]),
        (queue(), [1, 2, 4, 8, 16, 32, 60]),
    ] {
        queue.put("job").await.unwrap();
        let starts = Mutex::new(Vec::new());
        let run = queue.run(sleep(240 * MINUTE), async |_| {
            starts.lock().push(Instant::now());
            Err("poison".into())
        });
        run.await.unwrap();
        let starts = starts.into_inner();
        let delays = starts.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64().round() as u64);
        assert_eq!(delays.take(7).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_cannot_delay_an_item_pauses_only_briefly() {
    let conn = MemoryConn::new();
    let queue = Queue::new(conn.clone(), "/q").with_max_attempts(5);
    queue.put_all(["immovable", "good"]).await.unwrap();
    let item = queue.list().await.unwrap().remove(0).path;
    conn.create(item.child("child"), "", Mode::Persistent).await.unwrap();
    let run =
        queue.run(
            sleep(MINUTE),
            async |job| {
                if job.data() == "good" { Ok(()) } else { Err("poison".into()) }
            },
        );
    run.await.unwrap();
    assert_eq!(left(&queue).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn new_items_go_first_for_as_long_as_a_failed_retry_took() {
    for (fails, expected) in [(true, 10), (false, 1)] {
        let queue = Queue::new(MemoryConn::new(), "/q");
        queue.put_all(["retried"; 2]).await.unwrap();
        for claim in queue.take_batch(2).await.unwrap() {
            claim.postpone(Duration::ZERO).await.unwrap();
        }
        let retry = queue.take().await.unwrap();
        queue.put_all(["new"; 20]).await.unwrap();
        queue.put(NewItem::new("scheduled").with_delay(5 * SECOND)).await.unwrap();
        sleep(10 * SECOND).await;
        if fails { retry.postpone(MINUTE).await } else { retry.ack().await }.unwrap();
        let mut taken = Vec::new();
        loop {
            let claim = queue.take().await.unwrap();
            if claim.data() == "retried" {
                break;
            }
            taken.push(claim.data().clone());
            sleep(SECOND).await;
            claim.ack().await.unwrap();
        }
        assert_eq!(taken.len(), expected);
        assert_eq!(taken[0], "scheduled", "an item that was put with a delay is new");
    }
}

/// The ways in which a handler can give its item back.
#[derive(Clone, Copy, Debug)]
enum Decision {
    Postpone,
    Retry,
    SetAside,
}

impl Decision {
    const ALL: [Decision; 3] = [Decision::Postpone, Decision::Retry, Decision::SetAside];

    async fn apply(self, job: &Delivery) -> zkcells::Result<()> {
        match self {
            Decision::Postpone => job.postpone(60 * MINUTE).await,
            Decision::Retry => job.retry_after(60 * MINUTE).await,
            Decision::SetAside => job.set_aside().await,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_runs_on_after_its_decision_and_its_result_changes_nothing() {
    for decision in Decision::ALL {
        for result in [Ok(()), Err("too late to matter")] {
            let conn = MemoryConn::new();
            let other = Queue::new(conn.ensemble().connect(), "/q");
            other.put("job").await.unwrap();
            let refusals = Mutex::new(Vec::new());
            let queue = Queue::new(conn, "/q").with_max_attempts(5);
            let run = queue.run(sleep(30 * MINUTE), async |job| {
                decision.apply(&job).await?;
                sleep(SECOND).await;
                let again = [decision.apply(&job).await, job.ack_with(Multi::new()).await];
                refusals.lock().extend(again.map(|it| it.map_err(|err| err.kind())));
                Ok(result?)
            });
            run.await.unwrap();
            assert_eq!(*refusals.lock(), [Err(ErrorKind::Revoked); 2], "{decision:?}");
            let items = other.list().await.unwrap();
            let expected = match decision {
                Decision::Postpone => (Some(0), None),
                Decision::Retry => (Some(1), None),
                Decision::SetAside => (None, Some(SetAsideReason::Rejected)),
            };
            assert_eq!((items.len(), (items[0].attempts, items[0].reason)), (1, expected));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_decision_does_not_bring_back_an_acknowledged_item() {
    for decision in Decision::ALL {
        let queue = Queue::new(MemoryConn::new(), "/q");
        queue.put("job").await.unwrap();
        let refusals = Mutex::new(Vec::new());
        let run = queue.run(sleep(MINUTE), async |job| {
            job.ack_with(Multi::new()).await?;
            let refusal = decision.apply(&job).await.map_err(|err| err.kind());
            refusals.lock().push(refusal);
            Ok(())
        });
        run.await.unwrap();
        assert_eq!(*refusals.lock(), [Err(ErrorKind::BadArguments)], "{decision:?}");
        assert_eq!(left(&queue).await, []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_fails_neither_removes_the_item_nor_makes_the_worker_spin() {
    let queue = Queue::new(MemoryConn::new(), "/q").with_layout(Layout::Kazoo);
    queue.put("job").await.unwrap();
    let refusals = AtomicUsize::new(0);
    let run = queue.run(sleep(10 * SECOND), async |job| {
        if job.postpone(MINUTE).await.is_err() {
            refusals.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    });
    run.await.unwrap();
    assert!((5..=11).contains(&refusals.load(Ordering::Relaxed)), "{refusals:?}");
    assert_eq!(left(&queue).await, [None]);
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
async fn only_takes_of_the_same_type_skip_an_item_that_does_not_decode() {
    let queue = Queue::new(MemoryConn::new(), "/q").with_max_attempts(1);
    queue.put_json(&NewJob::Rotate).await.unwrap();
    queue.put("no JSON").await.unwrap();
    queue.put_json(&NewJob::Resize).await.unwrap();
    queue.take_json::<OldJob>().await.unwrap().1.ack().await.unwrap();
    assert_eq!(left(&queue).await, [None, Some(SetAsideReason::Undecodable)]);
    assert!(queue.take_json::<OldJob>().within(MINUTE).await.is_err());
    let untyped = queue.try_take().await.unwrap().unwrap();
    untyped.postpone(Duration::ZERO).await.unwrap();
    let (_, claim) = queue.take_json::<NewJob>().within(SECOND).await.unwrap();
    assert_eq!(claim.attempt(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_take_that_is_cancelled_uses_no_attempt_of_an_item_that_does_not_decode() {
    for millis in (5..300).step_by(10) {
        let conn = MemoryConn::new();
        let other = Queue::new(conn.ensemble().connect(), "/q");
        other.put_json(&NewJob::Rotate).await.unwrap();
        conn.delay(Duration::from_millis(10));
        let queue = Queue::new(conn, "/q").with_max_attempts(1);
        let cancelled = queue.take_json::<OldJob>().until(sleep(Duration::from_millis(millis)));
        assert_eq!(cancelled.await.unwrap_err().kind(), ErrorKind::Cancelled);
        sleep(SECOND).await;
        assert_eq!(other.list().await.unwrap()[0].attempts, Some(0), "after {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_forgets_an_item_that_has_left_the_queue() {
    let conn = MemoryConn::new();
    let queue = Queue::new(conn.clone(), "/q");
    queue.put_json(&NewJob::Rotate).await.unwrap();
    let first_path = queue.list().await.unwrap().remove(0).path;
    assert!(queue.take_json::<OldJob>().within(SECOND).await.is_err());
    let other = Queue::new(conn.ensemble().connect(), "/q");
    other.take().within(SECOND).await.unwrap().ack().await.unwrap();
    assert!(queue.take_json::<OldJob>().within(MINUTE).await.is_err());
    // Only a name that is used again shows what the worker remembers.
    conn.create(first_path, r#""Resize""#, Mode::Persistent).await.unwrap();
    queue.take_json::<OldJob>().within(SECOND).await.unwrap().1.ack().await.unwrap();
}

#[derive(Deserialize)]
#[serde(from = "u32")]
struct Share(u32);

impl From<u32> for Share {
    fn from(parts: u32) -> Self {
        Share(100 / parts)
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_while_decoding_ends_no_worker() {
    let queue = Queue::new(MemoryConn::new(), "/q");
    queue.put_all(["0", "4"]).await.unwrap();
    let shares = Mutex::new(Vec::new());
    let run = queue.run_json(sleep(MINUTE), async |Share(share), _| {
        shares.lock().push(share);
        Ok(())
    });
    run.await.unwrap();
    assert_eq!(*shares.lock(), [25]);
    assert_eq!(left(&queue).await, [None]);
}

/// Records the message of each event of the recipes.
#[derive(Clone, Default)]
struct Messages(Arc<Mutex<Vec<String>>>);

impl<S: tracing::Subscriber> Layer<S> for Messages {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            if event.metadata().target() == "zkcells::recipes" && field.name() == "message" {
                self.0.lock().push(format!("{value:?}"));
            }
        });
    }
}

/// Pauses the clock, and starts to record the messages of this process.
fn record_messages() -> Messages {
    tokio::time::pause();
    let messages = Messages::default();
    let subscriber = tracing_subscriber::registry().with(messages.clone());
    tracing::subscriber::set_global_default(subscriber).unwrap();
    messages
}

#[test]
fn an_item_that_does_not_decode_is_logged_once() {
    in_own_process(an_item_that_does_not_decode_is_logged_once, async {
        let messages = record_messages();
        let conn = MemoryConn::new();
        let other = Queue::new(conn.ensemble().connect(), "/q");
        other.put_json(&NewJob::Rotate).await.unwrap();
        let queue = Queue::new(conn, "/q");
        for _ in 0..3 {
            assert!(queue.take_json::<OldJob>().within(5 * MINUTE).await.is_err());
            // This renames the item.
            other.take().await.unwrap().retry_after(SECOND).await.unwrap();
        }
        assert_eq!(*messages.0.lock(), ["a queue item is not delivered"]);
    });
}

#[test]
fn a_deleted_item_is_not_logged_as_delivered_again() {
    in_own_process(a_deleted_item_is_not_logged_as_delivered_again, async {
        let messages = record_messages();
        let conn = MemoryConn::new();
        let queue = Queue::new(conn.clone(), "/q");
        queue.put("job").await.unwrap();
        let item = queue.list().await.unwrap().remove(0).path;
        let run = queue.run(sleep(MINUTE), async |_| Ok(conn.delete(&item, Version::Any).await?));
        run.await.unwrap();
        assert_eq!(*messages.0.lock(), ["another client has deleted or changed a queue item"]);
    });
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
