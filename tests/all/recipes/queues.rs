//! Queues and counters shared with clients of Kazoo 2.11.0 and Curator 5.4.0, and the faults known of those.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use zkcells::recipes::{Counter, CounterLayout, Layout, NewItem, Queue, Released};
use zkcells::{ConnExt as _, MemoryConn, Mode, Version, ZkConn};
use zkcells_testkit::cells::{LocalCells, fresh_root};

use crate::support::clients::{PATIENT, connect};
use crate::support::fleet::{LIBRARIES, Side, install};
use crate::support::intercept::count_requests;
use crate::support::{soon, until};

/// Returns a queue in the layout of `library`, with the lock path that its test client uses.
fn queue_of(library: &str, conn: impl zkcells::Conn, path: &str) -> Queue {
    let layout = match library {
        "kazoo" => Layout::Kazoo,
        "curator" => Layout::Curator,
        _ => Layout::Native,
    };
    Queue::new(conn, path).with_layout(layout).with_lock_path(format!("{path}-locks"))
}

/// Takes and acknowledges `count` items.
async fn consume(queue: &Queue, count: usize) -> Vec<String> {
    let mut items = Vec::new();
    for _ in 0..count {
        let claim = soon("an item", queue.take()).await.unwrap();
        items.push(String::from_utf8(claim.data().to_vec()).unwrap());
        claim.ack().await.unwrap();
    }
    items
}

fn item(data: &str, priority: u16) -> NewItem {
    NewItem::new(data).with_priority(priority)
}

/// Curator 5.9.0 stores a failed item again without its priority, so that it overtakes all others.
#[tokio::test]
async fn an_item_that_is_given_back_keeps_its_priority() {
    for library in ["zkcells", "kazoo", "curator"] {
        let queue = queue_of(library, MemoryConn::new(), "/q");
        queue.put(item("failed", 5)).await.unwrap();
        let claim = queue.take().await.unwrap();
        queue.put_all([item("later", 9), item("urgent", 1)]).await.unwrap();
        assert_eq!(claim.release().await, Released::Released);
        assert_eq!(consume(&queue, 3).await, ["urgent", "failed", "later"], "{library}");
    }
}

/// After an expiry, the `LockingQueue` of Kazoo 2.11.0 returns the finished item on every call.
#[tokio::test]
async fn a_worker_continues_after_losing_a_claim() {
    for library in ["zkcells", "kazoo", "curator"] {
        let conn = Arc::new(MemoryConn::new());
        let queue = queue_of(library, conn.clone(), "/q");
        let other = queue_of(library, conn.ensemble().connect(), "/q");
        queue.put_all(["a", "b"]).await.unwrap();
        let claim = queue.take().await.unwrap();
        conn.expire();
        assert_eq!(consume(&other, 1).await, ["a"], "{library}");
        claim.ack().await.unwrap_err();
        assert_eq!(consume(&queue, 1).await, ["b"], "{library}");
        assert!(queue.try_take().await.unwrap().is_none(), "{library}");
    }
}

#[tokio::test]
async fn a_worker_that_is_woken_for_nothing_looks_at_most_twice_a_second() {
    let conn = Arc::new(MemoryConn::new());
    let requests = Arc::new(AtomicUsize::new(0));
    let producer = Queue::new(conn.clone(), "/q");
    let worker = Queue::new(count_requests(Arc::new(conn.ensemble().connect()), &requests), "/q");
    producer.put("first").await.unwrap();
    assert_eq!(consume(&worker, 1).await, ["first"]);
    let start = Instant::now();
    let before = requests.load(Ordering::SeqCst);
    let wake = async {
        while start.elapsed() < Duration::from_millis(1500) {
            conn.create("/q/items/100/other", "", Mode::Persistent).await.unwrap();
            conn.delete("/q/items/100/other", Version::Any).await.unwrap();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // Joining the line of idle workers, with its directory, takes five requests once.
        let looks = (requests.load(Ordering::SeqCst) - before).saturating_sub(5);
        assert!(looks as f64 <= 6.0 + 2.0 * start.elapsed().as_secs_f64(), "{looks} requests");
        producer.put("second").await.unwrap();
    };
    assert_eq!(tokio::join!(consume(&worker, 1), wake).0, ["second"]);
}

/// A client of another library, and one of this crate.
struct Peers {
    library: &'static str,
    side: Side,
    conn: Arc<ZkConn>,
    root: String,
}

impl Peers {
    async fn start(library: &'static str) -> Peers {
        let line = install(library);
        let servers = LocalCells::up().unwrap().addrs("nyc").unwrap();
        let conn = connect(&servers, PATIENT).await;
        let root = format!("/{}", fresh_root());
        conn.create(&root, "", Mode::Persistent).await.unwrap();
        Peers { library, side: Side::start(&line, &servers), conn, root }
    }

    fn queue(&self, name: &str) -> (String, Queue) {
        let path = format!("{}/{name}", self.root);
        let queue = queue_of(self.library, self.conn.clone(), &path);
        (path, queue)
    }

    async fn ask(&mut self, command: String) -> Value {
        self.side.send(&command).await;
        self.side.receive().await
    }

    /// Starts Curator's consumer. Kazoo takes items on command.
    async fn start_consumer(&mut self, path: &str, priority: &str) {
        if self.library == "curator" {
            self.ask(format!("queue-consume {path} {priority}")).await;
        }
    }

    /// Lets the other library take and acknowledge `count` items.
    async fn consume(&mut self, path: &str, count: usize) -> Vec<String> {
        let mut items = Vec::new();
        for _ in 0..count {
            let reply = if self.library == "curator" {
                self.ask("queue-next".into()).await
            } else {
                let reply = self.ask(format!("queue-take {path}")).await;
                self.ask(format!("queue-ack {path}")).await;
                reply
            };
            items.push(reply["item"].as_str().unwrap().to_owned());
        }
        items
    }

    async fn we_take_their_items(&mut self) {
        let (path, queue) = self.queue("theirs");
        let put = self.ask(format!("queue-put {path} - a b c"));
        assert_eq!(tokio::join!(consume(&queue, 3), put).0, ["a", "b", "c"]);
        for (priority, data) in [(300, "last"), (2, "first"), (17, "second")] {
            self.ask(format!("queue-put {path} {priority} {data}")).await;
        }
        assert_eq!(consume(&queue, 3).await, ["first", "second", "last"]);
        assert_eq!(queue.list().await.unwrap().len(), 0);
    }

    async fn they_take_our_items(&mut self) {
        let (path, queue) = self.queue("ours");
        queue.put_all(["a", "b", "c"]).await.unwrap();
        self.start_consumer(&path, "-").await;
        assert_eq!(self.consume(&path, 3).await, ["a", "b", "c"]);
        until("an empty queue", || async { queue.list().await.unwrap().is_empty() }).await;
    }

    async fn they_take_by_the_priorities_of_both(&mut self) {
        let (path, queue) = self.queue("priorities");
        queue.put_all([item("last", 300), item("first", 2)]).await.unwrap();
        self.ask(format!("queue-put {path} 17 second")).await;
        self.start_consumer(&path, "0").await;
        assert_eq!(self.consume(&path, 3).await, ["first", "second", "last"]);
    }

    /// Curator's consumers do not watch the claims. They look again only if the queue itself changes.
    async fn they_skip_our_claim_and_take_the_item_that_we_give_back(&mut self) {
        let (path, queue) = self.queue("given-back");
        queue.put_all(["released", "dropped", "free"]).await.unwrap();
        let released = queue.take().await.unwrap();
        let dropped = queue.take().await.unwrap();
        self.start_consumer(&path, "-").await;
        assert_eq!(self.consume(&path, 1).await, ["free"]);
        // The consumer becomes idle.
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(released.release().await, Released::Released);
        assert_eq!(self.consume(&path, 1).await, ["released"]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        drop(dropped);
        assert_eq!(self.consume(&path, 1).await, ["dropped"]);
    }

    /// The control of the case above, and a limit: a claim that ends with its session does not wake Curator.
    async fn curator_misses_a_claim_that_is_only_deleted(&mut self) {
        let (path, queue) = self.queue("expired");
        queue.put_all(["orphan", "free"]).await.unwrap();
        let claim = queue.take().await.unwrap();
        self.start_consumer(&path, "-").await;
        assert_eq!(self.consume(&path, 1).await, ["free"]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.conn.delete(claim.path(), Version::Any).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(queue.list().await.unwrap().len(), 1);
        queue.put("next").await.unwrap();
        assert_eq!(self.consume(&path, 2).await, ["orphan", "next"]);
    }

    async fn both_share_the_items(&mut self) {
        const ITEMS: usize = 200;
        let (path, queue) = self.queue("shared");
        let mut items: Vec<String> = (0..ITEMS).map(|n| format!("{n:03}")).collect();
        queue.put_all(items.clone()).await.unwrap();
        self.start_consumer(&path, "-").await;
        let mut ours = Vec::new();
        // Curator's consumer takes what it can; Kazoo's takes its half.
        let limit = if self.library == "curator" { ITEMS } else { ITEMS / 2 };
        let work = async {
            while ours.len() < limit
                && let Some(claim) = queue.try_take().await.unwrap()
            {
                ours.push(String::from_utf8(claim.data().to_vec()).unwrap());
                claim.ack().await.unwrap();
            }
        };
        let mut theirs = tokio::join!(work, self.consume(&path, ITEMS - limit)).1;
        theirs.extend(self.consume(&path, ITEMS - ours.len() - theirs.len()).await);
        println!("{}: {} items, zkcells: {}", self.library, theirs.len(), ours.len());
        for item in ours.iter().chain(&theirs) {
            items.remove(items.binary_search(item).expect("an item was consumed twice"));
        }
        until("an empty queue", || async { queue.list().await.unwrap().is_empty() }).await;
    }

    async fn we_skip_kazoos_claim_and_take_the_item_that_it_gives_back(&mut self) {
        let (path, queue) = self.queue("claimed");
        queue.put_all(["a", "b"]).await.unwrap();
        assert_eq!(self.ask(format!("queue-take {path}")).await["item"], "a");
        assert_eq!(consume(&queue, 1).await, ["b"]);
        assert!(queue.try_take().await.unwrap().is_none());
        let release = self.ask(format!("queue-release {path}"));
        assert_eq!(tokio::join!(consume(&queue, 1), release).0, ["a"]);
    }

    /// `putMulti` stores several items in one node.
    async fn we_share_a_node_of_several_items_with_curator(&mut self) {
        let (path, queue) = self.queue("multi");
        self.ask(format!("queue-put-multi {path} a b c d")).await;
        assert_eq!(consume(&queue, 2).await, ["a", "b"]);
        self.start_consumer(&path, "-").await;
        assert_eq!(self.consume(&path, 2).await, ["c", "d"]);
    }

    /// Both add 1 at the same time, on a counter that one of them has created.
    async fn both_count(&mut self, kind: &str, layout: CounterLayout) {
        for creator in ["ours", "theirs"] {
            let path = format!("{}/{kind}-{creator}", self.root);
            let counter = Counter::new(self.conn.clone(), &path).with_layout(layout);
            if creator == "ours" {
                assert_eq!(counter.add(1).await.unwrap(), 1);
            } else {
                self.ask(format!("counter-add {path} {kind} 1")).await;
            }
            let add = async {
                for _ in 0..150 {
                    counter.add(1).await.unwrap();
                }
            };
            tokio::join!(add, self.ask(format!("counter-add {path} {kind} 150")));
            assert_eq!(counter.get().await.unwrap(), 301, "{path}");
            assert_eq!(counter.add(-1000).await.unwrap(), -699, "{path}");
            assert_eq!(self.ask(format!("counter-add {path} {kind} 0")).await["value"], -699);
            self.conn.delete(&path, Version::Any).await.unwrap();
        }
    }
}

mod real_time {
    use zkcells::ScopedConn;
    use zkcells_test_server::Server;
    use zkcells_testkit::proxy::FaultProxy;

    use super::*;

    #[tokio::test]
    async fn other_libraries_and_zkcells_share_a_queue() {
        for library in LIBRARIES {
            let mut peers = Peers::start(library).await;
            peers.we_take_their_items().await;
            peers.they_take_our_items().await;
            peers.they_take_by_the_priorities_of_both().await;
            peers.they_skip_our_claim_and_take_the_item_that_we_give_back().await;
            peers.both_share_the_items().await;
            if library == "curator" {
                peers.curator_misses_a_claim_that_is_only_deleted().await;
                peers.we_share_a_node_of_several_items_with_curator().await;
            } else {
                peers.we_skip_kazoos_claim_and_take_the_item_that_it_gives_back().await;
            }
        }
    }

    #[tokio::test]
    async fn other_libraries_and_zkcells_share_a_counter() {
        for library in LIBRARIES {
            let mut peers = Peers::start(library).await;
            peers.both_count("integer", CounterLayout::CuratorInteger).await;
            if library == "curator" {
                peers.both_count("long", CounterLayout::CuratorLong).await;
                peers.both_count("shared", CounterLayout::CuratorInteger).await;
            } else {
                peers.both_count("text", CounterLayout::Text).await;
            }
        }
    }

    #[tokio::test]
    async fn listing_a_long_queue_may_take_longer_than_one_timeout() {
        const TIMEOUT: Duration = Duration::from_secs(3);
        let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let producer = Queue::new(server.ensemble().connect(), "/q");
        for _ in 0..6 {
            producer.put_all(["x"; 1000]).await.unwrap();
        }
        let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
        let conn = ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(TIMEOUT);
        proxy.throttle(Some(125_000));
        let start = Instant::now();
        assert_eq!(Queue::new(conn, "/q").list().await.unwrap().len(), 6000);
        assert!(start.elapsed() > TIMEOUT, "the link is too fast for this test");
    }
}
