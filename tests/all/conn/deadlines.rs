//! Deadlines and retries: a request is never sent after its deadline, and clients reconnect quickly.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;
use zkcells::conn::plumbing::{LeaveWatch, Op, Reply, Request};
use zkcells::{
    Conn as _, ConnExt as _, DEFAULT_TIMEOUT, ErrorKind, Mode, ScopedConn, SessionOptions, Version,
    ZkConn, ZkPath,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, Fate, FaultProxy, Greeting, LogEntry, OpKind, Route};
use zkcells_testkit::servers::Ensemble;

use crate::support::random::{random, rounds};
use crate::support::servers::nyc;
use crate::support::stalls::again_after_stall;
use crate::support::{broken, disconnect, soon, until};

/// The additional time on a busy machine.
const SLACK: Duration = Duration::from_millis(2500);

/// Returns a proxy, a connection through it, a direct one, and the path of a new node.
async fn through(timeout: Duration) -> (FaultProxy, ZkConn, ZkConn, String) {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let options = SessionOptions::default().with_session_timeout(timeout);
    let conn = ZkConn::connect(&proxy.addr(), options).await.unwrap();
    let witness = ZkConn::connect(&nyc(), SessionOptions::default()).await.unwrap();
    let root = format!("/{}", fresh_root());
    witness.create(&root, "", Mode::Persistent).await.unwrap();
    conn.sync("/").await.unwrap();
    (proxy, conn, witness, root)
}

fn request(op: Op, path: &str) -> Request {
    Request::new(op, ZkPath::new(path).unwrap())
}

fn create(path: &str) -> Request {
    request(Op::create("".into(), Mode::Persistent), path)
}

/// The paths in all requests.
fn asked(proxy: &FaultProxy) -> BTreeSet<String> {
    let log = proxy.log();
    let requests = log.iter().filter(|entry| entry.is_request(OpKind::Any));
    requests.flat_map(|entry| entry.paths.clone()).collect()
}

// --- deadlines --------------------------------------------------------------------------------

// --- what is not sent -------------------------------------------------------------------------

#[tokio::test]
async fn late_and_cancelled_requests_are_never_sent() {
    let (proxy, conn, witness, root) = through(Duration::from_secs(60)).await;
    let mut rng = random("late and withdrawn");
    for round in 0..rounds(3, 60) {
        disconnect(&proxy, &conn).await;
        proxy.clear_log();
        // Some requests of each kind, in random order.
        let mut calls: Vec<(u8, String)> =
            (0..60).map(|n| (n % 3, format!("{root}/{}-{round}-{n}", n % 3))).collect();
        rng.shuffle(&mut calls);
        let mut late = Vec::new();
        let mut wanted = Vec::new();
        for (kind, path) in &calls {
            let wait = Duration::from_millis(rng.u64(1..200));
            match kind {
                // Otherwise a late write would stop those behind it.
                0 => late.push(
                    ScopedConn::new(conn.clone())
                        .with_reordering()
                        .call(create(path).with_timeout(wait)),
                ),
                1 => drop(conn.call(create(path))),
                _ => wanted.push(conn.call(create(path))),
            }
        }
        for call in late {
            let err = soon("its deadline", call).await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::NotSent);
        }
        assert_eq!(asked(&proxy), BTreeSet::new(), "requests were sent during the outage");
        proxy.accept();
        for call in wanted {
            soon("the reply", call).await.unwrap();
        }
        // Requests are sent in call order, so all others would have been sent by now.
        conn.sync("/").await.unwrap();
        let sent = asked(&proxy);
        for (kind, path) in &calls {
            assert_eq!(sent.contains(path), *kind == 2, "{path}");
            assert_eq!(witness.exists(path).await.unwrap().is_some(), *kind == 2, "{path}");
        }
    }
    let counts = proxy.fault_counts();
    println!("{} outages, {} dials refused", counts.cut, counts.refused);
}

#[tokio::test]
async fn a_request_is_not_repeated_after_its_deadline() {
    let case = || async {
        let (proxy, conn, _, root) = through(Duration::from_secs(60)).await;
        proxy.black_hole(Direction::ToServer);
        let brief = Duration::from_millis(1500);
        let write = conn.call(create(&format!("{root}/x")).with_timeout(brief));
        let read = conn.call(request(Op::Get(LeaveWatch::No), &root).with_timeout(brief));
        assert_eq!(write.await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
        assert_eq!(read.await.unwrap_err().kind(), ErrorKind::Timeout);
        proxy.until(|counts| counts.held > 0).await;
        // This discards the bytes in the black hole.
        disconnect(&proxy, &conn).await;
        proxy.heal();
        proxy.clear_log();
        proxy.accept();
        soon("service", conn.sync("/").start()).await.unwrap();
        let log = proxy.log();
        let late = |kind| log.iter().filter(|entry| entry.is_request(kind)).count();
        assert_eq!(late(OpKind::Create), 0, "{log:?}");
        assert!(!asked(&proxy).contains(&root), "{log:?}");
    };
    // In a stall, the deadline can pass before the requests are sent.
    again_after_stall(&nyc(), Duration::from_secs(2), case).await;
}

#[tokio::test]
async fn at_most_1000_reads_are_in_flight() {
    let (proxy, conn, _, root) = through(Duration::from_secs(60)).await;
    proxy.black_hole(Direction::ToClient);
    proxy.clear_log();
    // Unlike gets, these are neither merged nor held back by the bound on replies.
    let calls: Vec<_> = (0..2000).map(|_| conn.exists(&root).start()).collect();
    // The connection may also read the root, as a check that it works.
    let is_ours = |entry: &LogEntry| {
        entry.kind == Some(OpKind::Read) && entry.paths.iter().all(|path| *path == root)
    };
    let sent = |log: &[LogEntry]| {
        let requests = log.iter().filter(|entry| entry.is_request(OpKind::Read));
        requests.filter(|entry| is_ours(entry)).count()
    };
    let under_way = |log: &[LogEntry]| {
        let mut most = 0_i32;
        let mut now = 0_i32;
        for entry in log.iter().filter(|entry| is_ours(entry)) {
            now += if entry.direction == Direction::ToServer { 1 } else { -1 };
            most = most.max(now);
        }
        most
    };
    // That is the limit for a server that has replied fast.
    until("256 requests", || std::future::ready(sent(&proxy.log()) >= 256)).await;
    proxy.until(|counts| counts.held > 0).await;
    // This call times out in the queue, so all places are taken then.
    let last = request(Op::Sync, "/").with_timeout(Duration::from_millis(300));
    assert_eq!(conn.call(last).await.unwrap_err().kind(), ErrorKind::NotSent);
    let log = proxy.log();
    assert!(sent(&log) <= 1000 && proxy.fault_counts().held > 0, "{}", sent(&log));
    proxy.heal();
    for call in join_all(calls).await {
        call.unwrap();
    }
    let log = proxy.log();
    assert_eq!(sent(&log), 2000);
    assert!(under_way(&log) <= 1000, "{}", under_way(&log));
    assert!(log.iter().all(|entry| entry.fate == Fate::Passed));
}

// --- recovery ---------------------------------------------------------------------------------

/// The largest number of connections in an outage.
///
/// The pauses double from 50 to 500 ms, and are up to half shorter. Each dial may connect twice: for a
/// four-letter word and for a session.
fn most_dials(outage: Duration) -> u64 {
    let mut dials = 1;
    let mut at = Duration::ZERO;
    let mut pause = Duration::from_millis(25);
    while at + pause <= outage {
        at += pause;
        pause = (pause * 2).min(Duration::from_millis(250));
        dials += 1;
    }
    2 * dials
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Silence {
    /// There is no reply to anything.
    All,
    /// Four-letter words get a reply, but no client gets a session.
    Sessions,
}

/// Leaves new connections silent forever, as if a host on the way had failed. Returns their count.
fn ignore_connections(proxy: &FaultProxy, silence: Silence) -> watch::Receiver<usize> {
    let (count, silenced) = watch::channel(0_usize);
    proxy.route(move |greeting| {
        if silence == Silence::Sessions && greeting == Greeting::FourLetterWord {
            return Route::Forward;
        }
        // After a break, the client crate opens one connection that it never uses.
        if greeting != Greeting::Empty {
            count.send_modify(|count| *count += 1);
        }
        Route::Ignore
    });
    silenced
}

/// Returns a server that has no quorum at the first probe, and serves afterwards.
async fn electing_server() -> FaultProxy {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let mut first = Some(Route::Reply("not currently serving requests".into()));
    proxy.route(move |_| first.take().unwrap_or(Route::Forward));
    proxy
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn the_default_deadline_is_ten_seconds() {
        let (proxy, conn, _, root) = through(Duration::from_secs(60)).await;
        // One connection has a silent server, and one has none.
        proxy.black_hole(Direction::ToClient);
        let other = FaultProxy::start(&nyc()).await.unwrap();
        other.black_hole(Direction::Both);
        let away = ZkConn::new(&other.addr(), SessionOptions::default()).unwrap();
        let start = Instant::now();
        let timed = async |call: Request, conn: &ZkConn| {
            let reply = conn.call(call).await;
            (reply.unwrap_err().kind(), start.elapsed())
        };
        let get = || request(Op::Get(LeaveWatch::No), &root);
        let set = request(Op::set("x".into(), Version::Any), &root);
        let brief = Duration::from_millis(400);
        let (read, write, waiting, short) = tokio::join!(
            timed(get(), &conn),
            timed(set, &conn),
            timed(get(), &away),
            timed(get().with_timeout(brief), &away),
        );
        assert_eq!([read.0, write.0], [ErrorKind::Timeout, ErrorKind::OutcomeUnknown]);
        assert_eq!([waiting.0, short.0], [ErrorKind::NotSent; 2]);
        for (_, took) in [read, write, waiting] {
            assert!(took >= DEFAULT_TIMEOUT && took < DEFAULT_TIMEOUT + SLACK, "{took:?}");
        }
        assert!(short.1 >= brief && short.1 < brief + SLACK, "{short:?}");
        assert!(proxy.fault_counts().held > 0 && other.fault_counts().held > 0, "nothing was held");
    }

    /// It arrives at 100 kB per second, which takes longer than the session timeout.
    #[tokio::test]
    async fn a_slow_large_reply_is_read_once_and_keeps_the_session() {
        let timeout = Duration::from_secs(4);
        again_after_stall(&nyc(), timeout, async || {
            let (proxy, conn, witness, root) = through(timeout).await;
            let data = vec![b'x'; 1_000_000];
            witness.set(&root, data.clone(), Version::Any).await.unwrap();
            let mine = format!("{root}/mine");
            conn.create(&mine, "", Mode::Ephemeral).await.unwrap();
            let session = conn.session("/").await.unwrap();
            proxy.throttle(Some(100_000));
            proxy.clear_log();
            let get = request(Op::Get(LeaveWatch::No), &root).with_timeout(Duration::from_secs(60));
            let Reply::Node(node, _) = conn.call(get).await.unwrap() else { panic!("no node") };
            assert!(node.data == data && proxy.fault_counts().throttled > 0);
            let log = proxy.log();
            let reads = log.iter().filter(|entry| entry.is_request(OpKind::Read));
            assert_eq!(reads.filter(|entry| entry.paths == [root.clone()]).count(), 1);
            proxy.throttle(None);
            conn.sync("/").await.unwrap();
            assert_eq!(conn.session("/").await.unwrap().id(), session.id());
            assert!(witness.exists(&mine).await.unwrap().is_some());
        })
        .await;
    }

    #[tokio::test]
    async fn clients_reconnect_within_a_second_after_a_partition() {
        let mut rng = random("reconnects");
        let lengths = [500, 3000, 8000].into_iter();
        let outages = lengths.flat_map(|millis| [(millis, true), (millis, false)]);
        let outages = outages.map(|(millis, refusing)| {
            let length = Duration::from_millis(millis + rng.u64(..300));
            async move {
                let (proxy, conn, _, _) = through(Duration::from_secs(4)).await;
                if refusing {
                    disconnect(&proxy, &conn).await;
                } else {
                    proxy.black_hole(Direction::Both);
                    // Later dials get no reply.
                    proxy.cut();
                }
                let before = proxy.fault_counts();
                let start = Instant::now();
                sleep(length).await;
                if refusing {
                    proxy.until(|during| during.refused > before.refused).await;
                }
                let during = proxy.fault_counts();
                let length = start.elapsed();
                let dials = during.refused - before.refused;
                proxy.heal();
                proxy.accept();
                let back = Instant::now();
                soon("service", conn.sync("/").start()).await.unwrap();
                let took = back.elapsed();
                println!("away {length:?}, refusing: {refusing}: {took:?}, {dials} dials");
                assert!(took < Duration::from_secs(1) + SLACK, "{took:?} after {length:?}");
                if refusing {
                    assert!(dials > 0 && dials <= most_dials(length), "{dials} in {length:?}");
                } else {
                    assert!(during.held > 0, "nothing was held: {during:?}");
                }
            }
        });
        join_all(outages).await;
    }

    #[tokio::test]
    async fn clients_reconnect_within_a_second_after_a_restart() {
        let ensemble = Ensemble::start(1).await.unwrap();
        let conn = ZkConn::connect(&ensemble.addrs(), SessionOptions::default()).await.unwrap();
        let id = conn.session("/").await.unwrap().id();
        let lengths = [500, 3000, 8000];
        for millis in &lengths[..rounds(2, 3).min(3)] {
            let session = conn.session("/").await.unwrap();
            ensemble.kill(1);
            broken(&session).await;
            sleep(Duration::from_millis(*millis)).await;
            ensemble.restart(1);
            ensemble.until_serving(1).await;
            let back = Instant::now();
            soon("service", conn.sync("/").start()).await.unwrap();
            let took = back.elapsed();
            println!("down {millis} ms: {took:?}");
            assert!(took < Duration::from_secs(1) + SLACK, "{took:?} after {millis} ms");
            assert_eq!(conn.session("/").await.unwrap().id(), id, "the same session");
        }
    }

    #[tokio::test]
    async fn a_silent_connection_delays_the_reconnect_by_one_attempt() {
        for silence in [Silence::All, Silence::Sessions] {
            let proxy = FaultProxy::start(&nyc()).await.unwrap();
            let conn = ZkConn::connect(&proxy.addr(), SessionOptions::default()).await.unwrap();
            let session = conn.session("/").await.unwrap();
            let mut silenced = ignore_connections(&proxy, silence);
            proxy.cut();
            broken(&session).await;
            soon("a silent connection", silenced.wait_for(|count| *count > 0)).await.unwrap();
            proxy.route(|_| Route::Forward);
            let back = Instant::now();
            soon("service", conn.sync("/").start()).await.unwrap();
            let took = back.elapsed();
            println!("{silence:?} silent: {took:?}");
            assert!(took < Duration::from_secs(4) + SLACK, "{took:?} after {silence:?}");
            assert_eq!(conn.session("/").await.unwrap().id(), session.id());
        }
    }

    #[tokio::test]
    async fn clients_reconnect_at_different_times() {
        let proxy = FaultProxy::start(&nyc()).await.unwrap();
        let addr = proxy.addr();
        let each = (0..8).map(|_| ZkConn::connect(&addr, SessionOptions::default()));
        let conns: Vec<_> = join_all(each).await.into_iter().map(Result::unwrap).collect();
        let start = Instant::now();
        proxy.refuse();
        proxy.cut();
        assert_eq!(proxy.fault_counts().cut, 8);
        // The times of all refused connections. Without jitter, all clients would reconnect together.
        let mut times = Vec::new();
        while times.len() < 112 {
            let counts = proxy.until(|counts| counts.refused > times.len() as u64).await;
            times.resize(counts.refused as usize, start.elapsed());
        }
        let took = start.elapsed();
        assert!(times.len() as u64 <= 8 * most_dials(took), "{} in {took:?}", times.len());
        let steps: BTreeSet<u128> = times.iter().map(|at| at.as_millis() / 10).collect();
        assert!(steps.len() > 20, "clients reconnected together: {times:?}");
        proxy.accept();
        for conn in conns {
            soon("service", conn.sync("/").start()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_dead_or_isolated_leader_does_not_hide_the_end_of_an_election() {
        let failures = [Silence::All, Silence::Sessions].map(|silence| async move {
            let leader = FaultProxy::start(&nyc()).await.unwrap();
            ignore_connections(&leader, silence);
            let electing = electing_server().await;
            let addrs = format!("{},{}", leader.addr(), electing.addr());
            // A third of this is the longest wait for one server.
            let options = SessionOptions::default().with_session_timeout(Duration::from_secs(8));
            let connected = ZkConn::connect(&addrs, options).await;
            connected.err().map(|err| format!("{silence:?}: {err}"))
        });
        assert_eq!(join_all(failures).await, [None, None]);
    }
}
