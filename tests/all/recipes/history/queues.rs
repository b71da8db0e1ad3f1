//! Queues and counters under lost requests and replies, expiries and killed workers.
//!
//! Each acknowledgment creates a sequential marker for its item in the same transaction. So an item without a
//! marker was lost, and an item with two was stored or acknowledged twice.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fastrand::Rng;
use futures::future::join_all;
use tokio::task::yield_now;
use tokio::time::sleep;
use zkcells::fault::OpKind;
use zkcells::recipes::{Claim, Counter, NewItem, Queue};
use zkcells::{
    Conn, ConnExt as _, Error, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Multi, SessionOptions,
    Version, ZkConn, tree,
};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::FaultProxy;

use crate::support::clients::{PATIENT, connect};
use crate::support::random::{random, rounds};
use crate::support::{LIMIT, until};

/// The clients that meet faults. The first two also produce.
const CLIENTS: usize = 6;
const MARKERS_PER_DIRECTORY: usize = 1000;

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    ReplyLost,
    RequestLost,
    /// The session expires before the client can find out what happened to its write.
    ReplyLostAndExpiry,
}

/// A client, and the means to inject its faults.
enum Client {
    Memory(Arc<MemoryConn>),
    Real(Arc<ZkConn>, FaultProxy),
}

/// Runs the same code on a connection in memory and on a proxy, whose faults have the same names.
macro_rules! on_link {
    ($client:expr, $link:ident => $code:expr) => {
        match $client {
            Client::Memory($link) => $code,
            Client::Real(_, $link) => $code,
        }
    };
}

impl Client {
    fn conn(&self) -> Arc<dyn Conn> {
        match self {
            Client::Memory(conn) => conn.clone(),
            Client::Real(conn, _) => conn.clone(),
        }
    }

    fn dropped(&self) -> u64 {
        on_link!(self, link => link.fault_counts().dropped)
    }

    fn swallowed(&self) -> u64 {
        on_link!(self, link => link.fault_counts().swallowed)
    }

    async fn expire(&self) {
        match self {
            Client::Memory(conn) => conn.expire(),
            Client::Real(_, proxy) => {
                proxy.end_sessions().await.unwrap();
                proxy.clear_log();
            }
        }
    }

    /// Runs `call`, whose first write meets `fault`.
    async fn under<T>(&self, fault: Fault, call: impl Future<Output = T>) -> T {
        // Calls in memory do not yield by themselves.
        yield_now().await;
        let mut call = pin!(call);
        let before = self.swallowed();
        match fault {
            Fault::None => {}
            Fault::RequestLost => on_link!(self, link => link.drop_request(OpKind::Write)),
            Fault::ReplyLost => on_link!(self, link => link.swallow_reply(OpKind::Write)),
            Fault::ReplyLostAndExpiry => {
                on_link!(self, link => link.swallow_reply(OpKind::Write));
                on_link!(self, link => link.refuse());
                // The call may not write, or the client may be unable to send it.
                let lost = until("the lost reply", || async { self.swallowed() > before });
                let done = tokio::select! {
                    done = &mut call => Some(done),
                    _ = tokio::time::timeout(Duration::from_millis(500), lost) => None,
                };
                self.expire().await;
                on_link!(self, link => link.accept());
                if let Some(done) = done {
                    return done;
                }
            }
        }
        call.await
    }
}

/// The clients of one run.
struct Site {
    clients: Vec<Client>,
    healthy: Arc<dyn Conn>,
    root: String,
    /// One of this many calls meets a fault.
    odds: usize,
    /// The largest number of items in one call.
    batch: usize,
    rng: RefCell<Rng>,
}

impl Site {
    fn memory() -> Site {
        let ensemble = MemoryEnsemble::new();
        let options = SessionOptions::default().with_session_timeout(Duration::from_secs(3600));
        let connect = || Arc::new(ensemble.connect_with(options.clone()));
        let clients = (0..CLIENTS).map(|_| Client::Memory(connect())).collect();
        let rng = RefCell::new(random("queues in memory"));
        Site { clients, healthy: connect(), root: "/app".into(), odds: 3, batch: 3, rng }
    }

    async fn real() -> Site {
        let server = LocalCells::up().unwrap().addrs("nyc").unwrap();
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let proxy = FaultProxy::start(&server).await.unwrap();
            clients.push(Client::Real(connect(&proxy.addr(), PATIENT).await, proxy));
        }
        let healthy = connect(&server, PATIENT).await;
        let root = format!("/{}", fresh_root());
        let rng = RefCell::new(random("queues on a server"));
        Site { clients, healthy, root, odds: 12, batch: 40, rng }
    }

    fn below(&self, limit: usize) -> usize {
        self.rng.borrow_mut().usize(..limit)
    }

    fn fault(&self) -> Fault {
        let faults = [Fault::ReplyLost, Fault::RequestLost, Fault::ReplyLostAndExpiry];
        faults.get(self.below(faults.len() * self.odds)).copied().unwrap_or(Fault::None)
    }

    /// Returns the number of lost replies and requests. Fails if there were none.
    async fn end(self) -> (u64, u64) {
        let replies = self.clients.iter().map(Client::swallowed).sum();
        let requests = self.clients.iter().map(Client::dropped).sum();
        assert!(
            replies > 0 && requests > 0,
            "too few faults: {replies} replies, {requests} requests"
        );
        join_all(self.clients.iter().map(|client| client.conn().close())).await;
        tree::remove_all(&self.healthy, &self.root).await.unwrap();
        (replies, requests)
    }
}

/// Fails unless the faults of this module can cause `err`.
fn assert_expected(err: &Error) {
    use ErrorKind::{Contended, NotSent, OutcomeUnknown, Revoked, SessionExpired};
    let kinds = [Contended, NotSent, OutcomeUnknown, Revoked, SessionExpired];
    assert!(kinds.contains(&err.kind()), "{err}");
}

/// A defect of the callers, which the check must find.
#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    None,
    /// A write whose reply was lost is sent again, as Curator does.
    Repeats,
    /// A worker records its result, and then acknowledges.
    MarksFirst,
    /// A worker removes its item, and then records the result, as in queues without claims.
    AcksFirst,
    /// A counter is written without a check of its version.
    Overwrites,
}

/// The outcome of a write, as its client saw it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Reported {
    Done,
    Unknown,
    NotDone,
}

fn reported<T>(result: &Result<T, Error>) -> Reported {
    match result.as_ref().inspect_err(|err| assert_expected(err)) {
        Ok(_) => Reported::Done,
        Err(err) if err.kind() == ErrorKind::OutcomeUnknown => Reported::Unknown,
        Err(_) => Reported::NotDone,
    }
}

/// Producers and workers of one queue. The data of an item is its index in `puts`.
struct Run<'a> {
    site: &'a Site,
    flaw: Flaw,
    puts: RefCell<Vec<Reported>>,
    stored: Cell<usize>,
    acks: RefCell<Vec<(usize, Reported)>>,
    ended_sessions: Cell<usize>,
    /// The number of workers that have claims, or wait for the outcome of an acknowledgment.
    busy: Cell<usize>,
}

impl Run<'_> {
    fn queue(&self, conn: Arc<dyn Conn>) -> Queue {
        Queue::new(conn, format!("{}/queue", self.site.root))
    }

    fn markers_of(&self, item: usize) -> String {
        format!("{}/markers/{}", self.site.root, item / MARKERS_PER_DIRECTORY)
    }

    /// Adds items until `count` are confirmed.
    async fn produce(&self, client: &Client, count: usize) {
        let queue = self.queue(client.conn());
        while self.stored.get() < count {
            let first = self.puts.borrow().len();
            let items = first..first + 1 + self.site.below(self.site.batch);
            self.puts.borrow_mut().resize(items.end, Reported::Unknown);
            tree::ensure_path(&self.site.healthy, self.markers_of(items.end)).await.unwrap();
            let priority = self.site.below(3) as u16;
            let item = |n: usize| NewItem::new(n.to_string()).with_priority(priority);
            let put = || queue.put_all(items.clone().map(item).collect::<Vec<_>>());
            let fault = self.site.fault();
            let mut result = client.under(fault, put()).await;
            if self.flaw == Flaw::Repeats && fault == Fault::ReplyLost {
                result = put().await;
            }
            self.puts.borrow_mut()[items.clone()].fill(reported(&result));
            self.stored.set(self.stored.get() + result.map_or(0, |()| items.len()));
        }
    }

    async fn work(&self, client: &Client) {
        let mut queue = self.queue(client.conn());
        loop {
            let take = queue.take_batch(1 + self.site.below(self.site.batch));
            let claims = match client.under(self.site.fault(), take).await {
                Ok(claims) => claims,
                Err(err) => {
                    assert_expected(&err);
                    continue;
                }
            };
            self.busy.set(self.busy.get() + 1);
            let fate = self.site.below(3 * self.site.odds);
            let is_killed = fate == 0;
            let has_expired = fate == 1;
            if has_expired {
                // The worker does not notice, and acknowledges items that others can take.
                client.expire().await;
            }
            let finish = join_all(claims.into_iter().map(|it| self.finish(it, is_killed)));
            let fault = if is_killed { Fault::None } else { self.site.fault() };
            let unfinished = client.under(fault, finish).await;
            if is_killed {
                // A killed process gives nothing back, and its successor remembers nothing.
                client.expire().await;
                queue = self.queue(client.conn());
            }
            drop(unfinished);
            self.busy.set(self.busy.get() - 1);
            self.ended_sessions.set(self.ended_sessions.get() + usize::from(fate < 2));
        }
    }

    /// Acknowledges `claim`, and creates its marker. A worker that `is_killed` omits its last write.
    async fn finish(&self, mut claim: Claim, is_killed: bool) -> Option<Claim> {
        let item: usize = std::str::from_utf8(claim.data()).unwrap().parse().unwrap();
        let marker = format!("{}/{item}-", self.markers_of(item));
        let marker = Multi::new().create(marker, "", Mode::PersistentSequential);
        if self.flaw == Flaw::AcksFirst {
            let result = claim.ack().await;
            self.acks.borrow_mut().push((item, reported(&result)));
            if result.is_ok() && !is_killed {
                self.site.healthy.multi(marker).await.unwrap();
            }
            return None;
        }
        let rest = if self.flaw == Flaw::MarksFirst {
            self.site.healthy.multi(marker).await.unwrap();
            Multi::new()
        } else {
            marker
        };
        if is_killed {
            return Some(claim);
        }
        let result = claim.ack_with(rest).await;
        self.acks.borrow_mut().push((item, reported(&result)));
        None
    }

    /// Waits until the producers have ended and the queue is empty.
    async fn drained(&self, has_produced: &Cell<bool>) {
        let queue = self.queue(self.site.healthy.clone());
        let mut progress = (0, 0);
        let mut since = Instant::now();
        loop {
            sleep(Duration::from_millis(50)).await;
            let now = (self.stored.get(), self.acks.borrow().len());
            if std::mem::replace(&mut progress, now) != now {
                since = Instant::now();
            } else if self.busy.get() == 0 || since.elapsed() > LIMIT {
                let is_complete = has_produced.get();
                let left = queue.list().await.unwrap();
                if is_complete && left.is_empty() && self.busy.get() == 0 {
                    return;
                }
                assert!(since.elapsed() <= LIMIT, "no worker takes {:?}", left.first());
            }
        }
    }

    /// Compares the markers with the outcomes that clients saw. Returns the violations.
    async fn check(&self) -> Vec<String> {
        let puts = self.puts.take();
        let mut markers = HashMap::<usize, usize>::new();
        for first in (0..puts.len()).step_by(MARKERS_PER_DIRECTORY) {
            for name in self.site.healthy.children(self.markers_of(first)).await.unwrap().names {
                *markers.entry(name.split_once('-').unwrap().0.parse().unwrap()).or_default() += 1;
            }
        }
        let mut acks = vec![[0; 3]; puts.len()];
        for (item, reported) in self.acks.take() {
            acks[item][reported as usize] += 1;
        }
        let violations = puts.iter().zip(acks).enumerate().filter_map(|(item, (put, acks))| {
            let [done, unknown, _] = acks;
            let what = match (put, markers.get(&item).copied().unwrap_or(0)) {
                (_, 2..) => "twice",
                _ if done > 1 => "twice",
                (Reported::Done, 0) => "lost",
                (Reported::NotDone, 1) => "stored after an error",
                (_, 1) if done + unknown == 0 => "acknowledged after an error",
                _ => return None,
            };
            Some(format!("{what}: item {item}"))
        });
        violations.collect()
    }
}

/// Passes at least `count` items through a queue. Returns the violations.
async fn pass_items(site: Site, count: usize, flaw: Flaw) -> Vec<String> {
    let (puts, stored, acks, ended_sessions, busy) = Default::default();
    let run = Run { site: &site, flaw, puts, stored, acks, ended_sessions, busy };
    tree::ensure_path(&site.healthy, run.markers_of(0)).await.unwrap();
    let (producers, workers) = site.clients.split_at(2);
    let has_produced = Cell::new(false);
    let produce = async {
        join_all(producers.iter().map(|client| run.produce(client, count))).await;
        has_produced.set(true);
    };
    tokio::select! {
        _ = async { tokio::join!(produce, run.drained(&has_produced)) } => {}
        _ = join_all(workers.iter().map(|client| run.work(client))) => {}
    }
    let unknown = run.puts.borrow().iter().filter(|put| **put == Reported::Unknown).count();
    let violations = run.check().await;
    let stored = run.stored.get();
    let ended = run.ended_sessions.get();
    let (replies, requests) = site.end().await;
    println!(
        "{stored} items stored, {unknown} unknown; {replies} replies and {requests} requests lost, \
         {ended} workers killed or expired; {} violations",
        violations.len()
    );
    assert!(ended > 0, "no worker was killed");
    violations
}

/// Lets each client add 1 to a counter `times` times. Returns the violation.
async fn count(site: Site, times: usize, flaw: Flaw) -> Option<String> {
    let path = format!("{}/counter", site.root);
    tree::create_all(&site.healthy, &path, "0", Mode::Persistent).await.unwrap();
    let adder = async |client: &Client| {
        let conn = client.conn();
        let mut results = Vec::new();
        let counter = Counter::new(conn.clone(), &path);
        let add = async || {
            if flaw != Flaw::Overwrites {
                return counter.add(1).await;
            }
            let next = counter.get().await? + 1;
            yield_now().await;
            conn.set(&path, next.to_string(), Version::Any).await.map(|_| next)
        };
        for _ in 0..times {
            let fault = site.fault();
            let mut result = client.under(fault, add()).await;
            if flaw == Flaw::Repeats && fault == Fault::ReplyLost {
                result = add().await;
            }
            results.push(result);
        }
        results
    };
    let results: Vec<_> = join_all(site.clients.iter().map(adder)).await.concat();
    let value = Counter::new(site.healthy.clone(), &path).get().await.unwrap() as usize;
    let unknown = results.iter().filter(|result| reported(result) == Reported::Unknown).count();
    let mut values: Vec<i64> = results.into_iter().flatten().collect();
    let confirmed = values.len();
    values.sort_unstable();
    values.dedup();
    let (replies, requests) = site.end().await;
    println!(
        "counter {value}: {confirmed} confirmed, {unknown} unknown; \
         {replies} replies and {requests} requests lost"
    );
    if value < confirmed {
        Some(format!("too low: {value} after {confirmed} confirmed adds"))
    } else if value > confirmed + unknown {
        Some(format!("too high: {value} after {confirmed} confirmed and {unknown} unknown adds"))
    } else {
        (values.len() < confirmed).then(|| "two adds returned the same value".into())
    }
}

#[tokio::test]
async fn no_item_is_lost_or_acknowledged_twice() {
    assert_eq!(pass_items(Site::memory(), rounds(400, 10_000), Flaw::None).await, [""; 0]);
}

#[tokio::test]
async fn the_check_finds_lost_and_doubled_items() {
    let flaws = [(Flaw::Repeats, "twice"), (Flaw::MarksFirst, "twice"), (Flaw::AcksFirst, "lost")];
    for (flaw, expected) in flaws {
        let violations = pass_items(Site::memory(), 400, flaw).await;
        assert!(violations.iter().any(|it| it.starts_with(expected)), "{violations:?}");
    }
}

#[tokio::test]
async fn a_counter_lies_between_the_confirmed_adds_and_those_plus_the_unknown_ones() {
    assert_eq!(count(Site::memory(), rounds(60, 1000), Flaw::None).await, None);
}

#[tokio::test]
async fn the_check_finds_lost_and_doubled_adds() {
    for (flaw, expected) in [(Flaw::Repeats, "too high"), (Flaw::Overwrites, "too low")] {
        let violation = count(Site::memory(), 60, flaw).await.unwrap();
        assert!(violation.starts_with(expected), "{violation}");
    }
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn no_item_is_lost_or_acknowledged_twice_on_a_server() {
        let violations = pass_items(Site::real().await, rounds(5000, 100_000), Flaw::None).await;
        assert_eq!(violations, [""; 0]);
    }

    #[tokio::test]
    async fn a_counter_on_a_server_lies_between_its_bounds() {
        assert_eq!(count(Site::real().await, rounds(100, 1000), Flaw::None).await, None);
    }
}
