//! The clones of a `Counter` or a `TypedNode` take turns to write.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout};
use zkcells::recipes::{Counter, TypedNode};
use zkcells::{Conn, ConnExt as _, ErrorKind, MemoryConn, MemoryEnsemble, Result};
use zkcells_testkit::Spy;

const ROUND_TRIP: Duration = Duration::from_millis(40);
const SECOND: Duration = Duration::from_secs(1);
/// So many increments in a row take longer than the deadline of a request.
const TASKS: usize = 200;
const RECIPES: [&str; 2] = ["Counter", "TypedNode"];

/// Adds 1 to the node `/n` with a new clone of one recipe.
type Increment = Box<dyn Fn() -> BoxFuture<'static, Result<()>>>;

fn increment_of(recipe: &str, conn: impl Conn) -> Increment {
    if recipe == "Counter" {
        let counter = Counter::new(conn, "/n");
        return Box::new(move || {
            let counter = counter.clone();
            async move { counter.add(1).await.map(drop) }.boxed()
        });
    }
    let node = TypedNode::<u32>::new(conn, "/n");
    Box::new(move || {
        let node = node.clone();
        async move { node.update(|old| Ok(old.unwrap_or(0) + 1)).await.map(drop) }.boxed()
    })
}

fn distant_conn() -> MemoryConn {
    let conn = MemoryEnsemble::from_json(r#"{"/n": "0"}"#).unwrap().connect();
    conn.delay(ROUND_TRIP);
    conn
}

async fn in_many_tasks(increment: &Increment) -> Vec<Result<()>> {
    let tasks = (0..TASKS).map(|_| tokio::spawn(increment()));
    join_all(tasks).await.into_iter().map(Result::unwrap).collect()
}

#[tokio::test(start_paused = true)]
async fn clones_do_not_conflict_even_in_a_long_queue() {
    let mut outcomes = Vec::new();
    for recipe in RECIPES {
        let spy = Arc::new(Spy::new(distant_conn()));
        let results = in_many_tasks(&increment_of(recipe, spy.clone())).await;
        let successes = results.iter().filter(|result| result.is_ok()).count();
        assert_eq!(spy.get("/n").await.unwrap().data, successes.to_string(), "{recipe}");
        outcomes.push((recipe, successes, spy.count("set")));
    }
    assert_eq!(outcomes, RECIPES.map(|recipe| (recipe, TASKS, TASKS)));
}

#[tokio::test(start_paused = true)]
async fn waiting_clones_fail_together_in_an_outage() {
    for recipe in RECIPES {
        let conn = distant_conn();
        let increment = increment_of(recipe, conn.clone());
        let outage = async {
            sleep(SECOND).await;
            conn.lose_connection();
        };
        let start = Instant::now();
        let (results, ()) = tokio::join!(in_many_tasks(&increment), outage);
        assert!(results.iter().any(Result::is_err), "{recipe}");
        // An add whose reply was lost waits a minute for a server.
        assert!(start.elapsed() < 90 * SECOND, "{recipe}: {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_write_passes_its_turn_on() {
    for recipe in RECIPES {
        let increment = increment_of(recipe, distant_conn());
        timeout(ROUND_TRIP * 3 / 2, increment()).await.unwrap_err();
        timeout(SECOND, increment()).await.expect(recipe).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_no_longer_polled_delays_each_clone_by_one_deadline() {
    for recipe in RECIPES {
        let increment = increment_of(recipe, distant_conn());
        let mut stuck = increment();
        timeout(ROUND_TRIP * 3 / 2, &mut stuck).await.unwrap_err();
        let staggered = (0..5).map(async |index| {
            sleep(SECOND * index).await;
            timeout(11 * SECOND, increment()).await.expect(recipe).unwrap();
        });
        join_all(staggered).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_set_does_not_wait_for_queued_updates() {
    let node = TypedNode::<u32>::new(distant_conn(), "/n");
    let updates = join_all((0..50).map(|_| node.update(|old| Ok(old.unwrap_or(0) + 1))));
    let set = async {
        sleep(SECOND).await;
        timeout(2 * ROUND_TRIP, node.set(&1000)).await.unwrap().unwrap();
    };
    let (updated, ()) = tokio::join!(updates, set);
    assert!(updated.iter().all(Result::is_ok));
    assert!(node.get().await.unwrap().value > 1000);
}

#[tokio::test(start_paused = true)]
async fn clones_that_set_a_missing_node_all_succeed() {
    let node = TypedNode::<usize>::new(distant_conn(), "/missing/parent/n");
    let results = join_all((0..TASKS).map(async |value| node.set(&value).await)).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), TASKS);
}

#[tokio::test(start_paused = true)]
async fn clones_that_lose_a_compare_and_set_fail_together() {
    let node = TypedNode::<usize>::new(distant_conn(), "/n");
    let stat = node.get().await.unwrap().stat;
    let writes = (1..=TASKS).map(async |value| node.compare_and_set(Some(&stat), &value).await);
    let results = timeout(SECOND, join_all(writes)).await.unwrap();
    let errors: Vec<_> =
        results.into_iter().filter_map(Result::err).map(|err| err.kind()).collect();
    assert_eq!(errors, [ErrorKind::BadVersion; TASKS - 1]);
}
