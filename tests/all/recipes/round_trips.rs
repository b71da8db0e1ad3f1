//! The requests of each round trip of a recipe, so that no change adds one unnoticed.
//!
//! Time is paused, so a reply is held until the client has nothing more to send without it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regex::Regex;
use tokio::time::{Instant, sleep};
use zkcells::conn::plumbing::{LeaseFrom, Op, Request};
use zkcells::recipes::{DoubleBarrier, Election, Layout, Lock, Queue, RwLock, Semaphore};
use zkcells::{Conn, Intercept, MemoryConn, MemoryEnsemble, Pending, Result};

const ROUND_TRIP: Duration = Duration::from_millis(10);
/// Marks the requests whose replies a call does not wait for.
const UNAWAITED: &str = "unawaited: ";

/// A client whose replies all take one round trip.
struct Client {
    conn: Arc<dyn Conn>,
    /// Another session, whose replies are immediate.
    other: MemoryConn,
    /// The requests, each with the time when it was sent.
    log: Arc<Mutex<Vec<(Instant, String)>>>,
}

impl Client {
    /// Connects to an ensemble that has the node `/app`.
    fn new() -> Self {
        let ensemble = MemoryEnsemble::from_json(r#"{"/app": ""}"#).unwrap();
        let inner = Arc::new(ensemble.connect());
        let log = Arc::new(Mutex::new(Vec::new()));
        let written = log.clone();
        let conn = Intercept::new(inner.clone()).on(move |request| {
            written.lock().push((Instant::now(), describe(request)?));
            let reply = inner.call(request.clone());
            let held = sleep(ROUND_TRIP);
            Some(Pending::new(async move {
                held.await;
                reply.await
            }))
        });
        Client { conn, other: ensemble.connect(), log }
    }

    /// Checks that `call` sends exactly the `expected` requests in each round trip, and waits for nothing else.
    async fn check<T>(&self, call: impl Future<Output = Result<T>>, expected: &[&str]) -> T {
        self.log.lock().clear();
        let start = Instant::now();
        let result = call.await.unwrap();
        let end = Instant::now();
        let mut rounds = Vec::new();
        for round in self.log.lock().chunk_by(|one, other| one.0 == other.0) {
            let requests: Vec<_> = round.iter().map(|(_, request)| request.as_str()).collect();
            let mark = if round[0].0 == end { UNAWAITED } else { "" };
            rounds.push(format!("{mark}{}", requests.join(", ")));
        }
        assert_eq!(rounds, expected);
        let awaited = rounds.iter().filter(|round| !round.starts_with(UNAWAITED)).count();
        assert_eq!(end - start, ROUND_TRIP * awaited.try_into().unwrap());
        result
    }
}

/// Describes `request`, with a star for each id or sequence number, and only the role of a default name.
///
/// `None` if it needs no server.
fn describe(request: &Request) -> Option<String> {
    if let Op::Session
    | Op::Namespace
    | Op::Lease { from: LeaseFrom::LastWrite | LeaseFrom::Nothing, .. } = request.op
    {
        return None;
    }
    let default_name = Regex::new("!.*!(.*-)[0-9a-f]+__lock__").unwrap();
    let path = default_name.replace(request.path.as_str(), "$1");
    let path = Regex::new("[0-9a-f]{8,}").unwrap().replace_all(&path, "*");
    Some(format!("{} {}", request.op.name(), path.trim_start_matches("/app/")))
}

#[tokio::test(start_paused = true)]
async fn a_lock_takes_one_round_trip_and_two_if_its_directory_is_missing() {
    let client = Client::new();
    let lock = Lock::new(client.conn.clone(), "/app/l");
    let enter = "create l/write-, children l";
    let guard = client.check(lock.acquire(), &[enter, &format!("create l, {enter}")]).await;
    client.check(async { Ok(guard.release().await) }, &["delete l/write-*"]).await;
    let _guard = client.check(lock.acquire(), &[enter]).await;
}

#[tokio::test(start_paused = true)]
async fn a_lock_whose_parent_is_missing_takes_five_round_trips() {
    let client = Client::new();
    let lock = Lock::new(client.conn.clone(), "/app/a/l");
    let enter = "create a/l/write-, children a/l";
    let retry = format!("create a/l, {enter}");
    let _guard = client
        .check(lock.acquire(), &[enter, &retry, "read_many a", "create a, create a/l", &retry])
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_reader_beside_another_takes_one_round_trip() {
    let client = Client::new();
    let _other = RwLock::new(client.other.clone(), "/app/l").read().await.unwrap();
    let lock = RwLock::new(client.conn.clone(), "/app/l");
    let _guard = client.check(lock.read(), &["create l/read-, children l"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_waiter_needs_one_round_trip_after_the_release() {
    let client = Client::new();
    let holder = Lock::new(client.other.clone(), "/app/l").acquire().await.unwrap();
    let waiter = tokio::spawn(Lock::new(client.conn.clone(), "/app/l").acquire());
    sleep(10 * ROUND_TRIP).await;
    let handover = async {
        holder.release().await;
        waiter.await.unwrap()
    };
    let _guard = client.check(handover, &["children l"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_permit_takes_one_round_trip() {
    let client = Client::new();
    let _other = Semaphore::new(client.other.clone(), "/app/s", 2).acquire().await.unwrap();
    let semaphore = Semaphore::new(client.conn.clone(), "/app/s", 2);
    let enter = "create s/permits-1-, acl s/locks, read_many s-__lock__";
    let _guard = client.check(semaphore.acquire(), &[enter]).await;
}

#[tokio::test(start_paused = true)]
async fn a_campaign_takes_two_round_trips_and_three_if_its_directory_is_missing() {
    let client = Client::new();
    let election = Election::new(client.conn.clone(), "/app/e");
    let enter = "create e/lead-, children e, get e/leader";
    let announce = "multi e/lead-*";
    let retry = format!("create e, {enter}");
    client.check(election.campaign(), &[enter, &retry, announce]).await.release().await;
    let _guard = client.check(election.campaign(), &[enter, announce]).await;
}

#[tokio::test(start_paused = true)]
async fn a_successor_needs_two_round_trips_after_the_resignation() {
    let client = Client::new();
    let leader = Election::new(client.other.clone(), "/app").campaign().await.unwrap();
    let successor = tokio::spawn(Election::new(client.conn.clone(), "/app").campaign());
    sleep(10 * ROUND_TRIP).await;
    let handover = async {
        leader.release().await;
        successor.await.unwrap()
    };
    let expected = ["children /app, get leader", "multi lead-*"];
    let _guard = client.check(handover, &expected).await;
}

#[tokio::test(start_paused = true)]
async fn a_campaign_without_a_leader_node_takes_one_round_trip() {
    let client = Client::new();
    let election = Election::new(client.conn.clone(), "/app").with_layout(Layout::Kazoo);
    let expected = ["create *__lock__, children /app"];
    let _guard = client.check(election.campaign(), &expected).await;
}

#[tokio::test(start_paused = true)]
async fn a_party_enters_a_new_barrier_in_four_round_trips() {
    let client = Client::new();
    let barrier = DoubleBarrier::new(client.conn.clone(), "/app/b", "own", 1);
    let enter = "create b/own, exists b/ready, children b";
    let retry = format!("create b, {enter}");
    let expected = [enter, &retry, "get b, read_many b/own", "multi b/own, get b/ready"];
    let _guard = client.check(barrier.enter(), &expected).await;
}

#[tokio::test(start_paused = true)]
async fn a_party_creates_its_directory_at_each_attempt_after_the_first() {
    let client = Client::new();
    let barrier = DoubleBarrier::new(client.conn.clone(), "/app/a/b", "own", 1);
    let _guard = barrier.enter().await.unwrap();
    let log = client.log.lock();
    let requests: Vec<_> = log.iter().map(|(_, request)| request.as_str()).collect();
    let retries = requests.windows(2).filter(|pair| *pair == ["create a/b", "create a/b/own"]);
    assert_eq!(retries.count(), 2, "{requests:?}");
    assert_eq!(requests.iter().filter(|request| **request == "create a/b").count(), 3);
}

#[tokio::test(start_paused = true)]
async fn only_the_first_put_of_a_queue_value_takes_two_round_trips() {
    let client = Client::new();
    Queue::new(client.other.clone(), "/app/q").put("first").await.unwrap();
    // The receipt of that put is deleted in the background.
    sleep(ROUND_TRIP).await;
    let queue = Queue::new(client.conn.clone(), "/app/q");
    let check = "children q/receipts, exists q/items/100, children q, \
                 exists q/items, exists q/claims, exists q/failed, exists q/receipts";
    let store = "multi q/receipts/receipt-*";
    let clean_up = "unawaited: delete q/receipts/receipt-*";
    client.check(queue.put("second"), &[check, store, clean_up]).await;
    client.check(queue.put("third"), &[store, clean_up]).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_semaphore_takes_five_round_trips() {
    let client = Client::new();
    let semaphore = Semaphore::new(client.conn.clone(), "/app/s", 2);
    let read = "acl s/locks, read_many s-__lock__";
    let enter = format!("create s/permits-1-, {read}");
    let retry = format!("create s, {enter}");
    let expected = [&enter, &retry, "acl s, multi s/permits-1-*", "create s/locks", read];
    let _guard = client.check(semaphore.acquire(), &expected).await;
}

#[tokio::test(start_paused = true)]
async fn a_lone_party_exits_in_three_round_trips() {
    let client = Client::new();
    let inside = DoubleBarrier::new(client.conn.clone(), "/app/b", "own", 1).enter().await.unwrap();
    client.check(inside.exit(), &["children b", "acl b", "multi b/own"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_with_a_backlog_takes_in_one_round_trip_and_acknowledges_in_another() {
    let client = Client::new();
    let producer = Queue::new(client.other.clone(), "/app/q");
    for item in ["first", "second", "third"] {
        producer.put(item).await.unwrap();
    }
    let queue = Queue::new(client.conn.clone(), "/app/q");
    queue.take().await.unwrap().ack().await.unwrap();
    let take = "multi q/claims/100_*-*, read_many q/claims/100_*-*";
    let claim = client.check(queue.take(), &[take]).await;
    client.check(claim.ack(), &["multi q/claims/100_*-*"]).await;
}
