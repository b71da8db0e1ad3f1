//! Sessions leave servers and connections that are silent, and keep those that are only slow.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use zkcells::{ConnExt as _, Mode, Pending, ScopedConn, SessionOptions, Stat, Version, ZkConn};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::support::servers::nyc;
use crate::support::{LIMIT, soon, until};

/// The client crate leaves a silent connection after two fifths of this time, which no test waits for.
const LONG: Duration = Duration::from_secs(300);

/// Returns a server in memory that grants `LONG` sessions.
async fn server() -> zkcells_test_server::Server {
    zkcells_test_server::Server::memory().with_tick(LONG / 20).bind("127.0.0.1:0").await.unwrap()
}

#[tokio::test]
async fn a_call_on_a_silent_connection_fails_over_to_another_server() {
    let server = server().await;
    let address = server.address().to_string();
    let (first, second) =
        tokio::try_join!(FaultProxy::start(&address), FaultProxy::start(&address)).unwrap();
    let options = SessionOptions::default().with_session_timeout(LONG);
    let hosts = format!("{},{}", first.addr(), second.addr());
    let conn = ScopedConn::new(ZkConn::connect(&hosts, options).await.unwrap()).with_timeout(LIMIT);
    let session = conn.session("/").await.unwrap();
    let used = if first.sessions().contains(&session.id()) { &first } else { &second };
    used.black_hole(Direction::Both);
    conn.get("/").await.unwrap();
    assert_eq!(conn.session("/").await.unwrap().id(), session.id());
}

/// A busy session pauses between its polls, which must not hide a silence.
#[tokio::test]
async fn a_silent_server_is_left_with_many_writes_in_flight() {
    let server = server().await;
    let address = server.address().to_string();
    let (first, second) =
        tokio::try_join!(FaultProxy::start(&address), FaultProxy::start(&address)).unwrap();
    let options = SessionOptions::default().with_session_timeout(LONG);
    let conn =
        ZkConn::connect(&format!("{},{}", first.addr(), second.addr()), options).await.unwrap();
    let id = conn.session("/").await.unwrap().id();
    let (used, other) =
        if first.sessions().contains(&id) { (&first, &second) } else { (&second, &first) };
    used.black_hole(Direction::Both);
    let conn = ScopedConn::new(conn).with_timeout(LONG);
    let write = || conn.set("/", "", Version::Any).start();
    let mut writes: Vec<_> = (0..100).map(|_| write()).collect();
    // Further writes make the session poll, and so pause.
    while !other.sessions().contains(&id) {
        assert!(writes.len() < 900, "the session stays at the silent server");
        writes.push(write());
        tokio::task::yield_now().await;
        writes.push(write());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Sends a call whose deadline is so early that a silent connection is replaced as soon as possible.
fn impatient_call(conn: &ZkConn) -> Pending<Option<Stat>> {
    ScopedConn::new(conn.clone()).with_timeout(Duration::from_secs(1)).exists("/").start()
}

#[tokio::test]
async fn a_dead_connection_to_a_healthy_server_is_replaced_in_time_for_a_second_attempt() {
    let server = server().await;
    let proxy = FaultProxy::start(&server.address().to_string()).await.unwrap();
    let options = SessionOptions::default().with_session_timeout(LONG);
    let conn = ZkConn::connect(&proxy.addr(), options).await.unwrap();
    proxy.stall();
    let conn = ScopedConn::new(conn).with_timeout(Duration::from_secs(20));
    conn.create("/once", "", Mode::Persistent).await.unwrap();
}

#[tokio::test]
async fn the_connection_to_the_only_server_is_kept_while_that_server_is_frozen() {
    let server = server().await;
    let proxy = FaultProxy::start(&server.address().to_string()).await.unwrap();
    let options = SessionOptions::default().with_session_timeout(LONG);
    let conn = ZkConn::connect(&proxy.addr(), options).await.unwrap();
    let before = proxy.opened();
    proxy.black_hole(Direction::ToClient);
    let write =
        ScopedConn::new(conn.clone()).with_timeout(LIMIT).set("/", "x", Version::Any).start();
    let _impatient = impatient_call(&conn);
    until("a second probe", || async { proxy.opened() >= before + 2 }).await;
    proxy.heal();
    // After a reconnect, its outcome would be unknown.
    write.await.unwrap();
}

/// 250 kB at 50 kB a second take longer than a connection may be silent.
#[tokio::test]
async fn a_slow_connection_that_delivers_bytes_is_kept() {
    let server = server().await;
    let patient = SessionOptions::default().with_session_timeout(LONG);
    let transfer = async |options: SessionOptions, is_upload: bool| {
        let proxy = FaultProxy::start(&server.address().to_string()).await.unwrap();
        let conn = ZkConn::connect(&proxy.addr(), options).await.unwrap();
        let path = format!("/{}", fresh_root());
        let data = vec![b'x'; 250_000];
        conn.create(&path, &data, Mode::Persistent).await.unwrap();
        let mut tree = conn.watch_tree("/unused").await.unwrap();
        proxy.throttle(Some(50_000));
        let slow = ScopedConn::new(conn.clone()).with_timeout(LIMIT);
        if is_upload {
            let write = slow.set(&path, &data, Version::Any).start();
            let _impatient = impatient_call(&conn);
            write.await.unwrap();
        } else {
            let read = slow.get(&path).start();
            let _impatient = impatient_call(&conn);
            assert!(read.await.unwrap().data == data);
        }
        assert!(proxy.fault_counts().throttled > 0);
        assert_eq!(tree.next().now_or_never(), None, "it has connected again");
    };
    tokio::join!(
        transfer(patient.clone(), false),
        transfer(patient.clone(), true),
        transfer(patient.clone().with_null_data(), false),
    );
}

#[tokio::test]
async fn leases_count_on_a_shorter_timeout_from_the_moment_it_is_granted() {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let options = SessionOptions::default().with_session_timeout(Duration::from_secs(60));
    let conn = Arc::new(ZkConn::connect(&proxy.addr(), options).await.unwrap());
    let path = format!("/{}", fresh_root());
    conn.create(&path, "", Mode::Ephemeral).await.unwrap();
    let lease = conn.lease(&path).await.unwrap();
    // No write is committed over the later connections.
    for _ in 0..1000 {
        proxy.drop_request(zkcells::fault::OpKind::Check);
    }
    let short = Duration::from_secs(10);
    proxy.shorten_session_timeout(short);
    soon(
        "a write after the reconnect",
        proxy.until(|counts| counts.shortened > 0 && counts.dropped > 0),
    )
    .await;
    assert_eq!(lease.session().timeout(), short);
    assert!(lease.valid_until().remaining() <= short / 2, "{:?}", lease.valid_until().remaining());
}

mod real_time {
    use std::time::Instant;

    use futures::future::join_all;
    use zkcells::Multi;
    use zkcells::recipes::Lock;
    use zkcells_testkit::servers::Ensemble;

    use super::*;
    use crate::support::random::rounds;
    use crate::support::shared::ensemble;

    /// Returns a client with default settings, and the follower that serves it.
    async fn on_a_follower(ensemble: &Ensemble) -> (ZkConn, usize) {
        let leader = ensemble.until_one_leads().await;
        let one = leader % 3 + 1;
        let other = (leader + 1) % 3 + 1;
        let hosts = format!("{},{}", ensemble.addr(one), ensemble.addr(other));
        let conn = ZkConn::connect(&hosts, SessionOptions::default()).await.unwrap();
        let id = conn.session("/").await.unwrap().id();
        (conn, if ensemble.connected(one).await.contains(&id) { one } else { other })
    }

    #[tokio::test]
    async fn a_client_of_a_frozen_follower_is_served_by_another_server_within_seconds() {
        let ensemble = ensemble().await;
        let (conn, follower) = on_a_follower(&ensemble).await;
        ensemble.stop(follower);
        let start = Instant::now();
        conn.get("/").await.unwrap();
        assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn a_follower_that_waits_for_its_leader_is_kept() {
        let ensemble = ensemble().await;
        let (conn, _) = on_a_follower(&ensemble).await;
        let mut tree = conn.watch_tree(format!("/{}", fresh_root())).await.unwrap();
        let leader = ensemble.until_one_leads().await;
        ensemble.stop(leader);
        let synced = conn.sync("/").start();
        tokio::time::sleep(Duration::from_millis(3800)).await;
        ensemble.cont(leader);
        synced.await.unwrap();
        assert_eq!(tree.next().now_or_never(), None, "it has connected again");
    }

    #[tokio::test]
    async fn a_commit_that_takes_most_of_the_timeout_costs_no_connection() {
        let proxy = FaultProxy::start(&nyc()).await.unwrap();
        let conn = ZkConn::connect(&proxy.addr(), SessionOptions::default()).await.unwrap();
        let path = format!("/{}", fresh_root());
        let mut tree = conn.watch_tree("/unused").await.unwrap();
        proxy.delay(Duration::from_millis(6500));
        let write = conn.create(&path, "", Mode::Ephemeral).start();
        let read = conn.get(&path).start();
        let is_sent = || async { proxy.log().iter().any(|entry| entry.paths.contains(&path)) };
        until("the write", is_sent).await;
        // Probes get their replies at once.
        proxy.delay(Duration::ZERO);
        tokio::try_join!(write, read).unwrap();
        assert_eq!(tree.next().now_or_never(), None, "it has connected again");
    }

    #[tokio::test]
    async fn a_write_with_the_default_timeout_survives_a_dead_connection() {
        let proxy = FaultProxy::start(&nyc()).await.unwrap();
        let conn = ZkConn::connect(&proxy.addr(), SessionOptions::default()).await.unwrap();
        let path = format!("/{}", fresh_root());
        conn.create(&path, "", Mode::Ephemeral).await.unwrap();
        proxy.stall();
        tokio::try_join!(conn.set(&path, "new", Version::Any).start(), conn.get(&path).start())
            .unwrap();
    }

    #[tokio::test]
    async fn a_server_that_restarts_with_a_lower_limit_allows_no_second_holder() {
        let server = Ensemble::start(1).await.unwrap();
        let proxy = FaultProxy::start(server.addr(1)).await.unwrap();
        let options = SessionOptions::default().with_session_timeout(Duration::from_secs(60));
        let conn = Arc::new(ZkConn::connect(&proxy.addr(), options).await.unwrap());
        let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
        server.kill(1);
        server.set_settings("maxSessionTimeout=4000");
        server.restart(1);
        server.until_serving(1).await;
        conn.sync("/").await.unwrap();
        assert!(guard.is_valid());
        proxy.down();
        let other = ZkConn::connect(server.addr(1), SessionOptions::default()).await.unwrap();
        let _next =
            soon("the lock", async { Lock::new(other, "/lock").acquire().await }).await.unwrap();
        assert!(!guard.is_valid(), "two holders for {:?}", guard.valid_until().remaining());
    }

    #[tokio::test]
    async fn thousands_of_guards_survive_a_reconnect() {
        const MAXBUFFER: usize = 8 << 20;
        let server = Ensemble::start_with(1, &format!("-Xmx1g -Djute.maxbuffer={MAXBUFFER}"), "")
            .await
            .unwrap();
        let proxy = FaultProxy::start(server.addr(1)).await.unwrap();
        let options = SessionOptions::default().with_max_request(MAXBUFFER);
        let conn = Arc::new(ZkConn::connect(&proxy.addr(), options).await.unwrap());
        conn.create("/locks", "", Mode::Persistent).await.unwrap();
        let mut guards = Vec::new();
        for batch in 0..rounds(20, 200).min(200) {
            let paths: Vec<_> = (0..500).map(|n| format!("/locks/{batch}-{n}")).collect();
            let create = |multi: Multi, path| multi.create(path, "", Mode::Persistent);
            conn.multi(paths.iter().fold(Multi::new(), create)).await.unwrap();
            let locks: Vec<_> = paths.iter().map(|path| Lock::new(conn.clone(), path)).collect();
            let acquired = join_all(locks.iter().map(|lock| lock.acquire())).await;
            guards.extend(acquired.into_iter().map(Result::unwrap));
            proxy.clear_log();
        }
        let are_watched = || async { server.watches(1).await == Some(guards.len()) };
        until("the watches", are_watched).await;

        let witness = ZkConn::connect(server.addr(1), SessionOptions::default()).await.unwrap();
        crate::support::disconnect(&proxy, &conn).await;
        let revoked = guards.swap_remove(guards.len() / 2);
        witness.delete(revoked.path(), Version::Any).await.unwrap();
        let start = Instant::now();
        proxy.accept();
        ScopedConn::new(conn.clone()).with_timeout(LIMIT).sync("/").await.unwrap();
        println!(
            "{} guards: the first call got its reply after {:?}",
            guards.len(),
            start.elapsed()
        );
        assert_eq!(revoked.loss(), Some(zkcells::Loss::Deleted));
        until("the watches", || async { server.watches(1).await == Some(guards.len()) }).await;
        let later = guards[0].valid_until().plus(Duration::from_secs(5));
        until("renewals", || async { guards[0].valid_until() > later }).await;
        // The renewal may still be going through the leases.
        conn.exists("/").await.unwrap();
        assert_eq!(guards.iter().filter(|guard| guard.valid_until() <= later).count(), 0);
        zkcells::Conn::close(&conn).await.unwrap();
    }
}
