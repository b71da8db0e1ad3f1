//! Tests of `ZkConn` beyond the contract: dials, broken connections and limits, on real servers.

use std::time::{Duration, Instant};

use futures::FutureExt as _;
use zkcells::conn::plumbing::{LeaveWatch, Op, Request};
use zkcells::{
    Auth, Conn as _, ConnExt as _, ErrorKind, EventKind, Loss, Mode, Multi, ScopedConn,
    SessionOptions, SessionState, TreeEvent, TreeWatch, Version, ZkConn, ZkPath,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy, Greeting, Route};
use zkcells_wire::OpCode;

use crate::support::servers::addrs;
use crate::support::stalls::again_after_stall;
use crate::support::{disconnect, servers, soon, within};

/// On a busy machine, a session on three servers can take longer than the default deadline.
async fn connect(addrs: &str) -> ZkConn {
    let conn = ZkConn::new(addrs, SessionOptions::default()).unwrap();
    ScopedConn::new(conn.clone()).with_timeout(crate::support::LIMIT).session("/").await.unwrap();
    conn
}

/// Returns a connection through a proxy, and the path of a new node.
async fn relayed() -> (FaultProxy, ZkConn, String) {
    let relay = FaultProxy::start(&addrs("nyc")).await.unwrap();
    let conn = connect(&relay.addr()).await;
    let root = format!("/{}", fresh_root());
    conn.create(&root, "", Mode::Persistent).await.unwrap();
    (relay, conn, root)
}

/// Breaks the connection until `meanwhile` has ended. `conn` notices that before.
async fn outage<F: Future<Output = ()>>(relay: &FaultProxy, conn: &ZkConn, meanwhile: F) {
    disconnect(relay, conn).await;
    meanwhile.await;
    relay.heal();
    relay.accept();
}

async fn gap(tree: &mut TreeWatch) {
    soon("the gap", async { while tree.next().await.unwrap() != TreeEvent::Gap {} }).await;
}

// --- dials ------------------------------------------------------------------------------------

#[tokio::test]
async fn unreachable_hosts_are_skipped() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = silent.local_addr().unwrap();
    let hosts = format!("127.0.0.1:1,{},no-such-host.invalid:2181,{silent}", addrs("nyc"));
    let start = Instant::now();
    let conn = connect(&hosts).await;
    conn.exists("/").await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(8), "{:?}", start.elapsed());
    conn.close().await.unwrap();
}

#[tokio::test]
async fn an_unreachable_ensemble_can_be_reported_early() {
    let hasty = SessionOptions::default().with_give_up_after(Duration::ZERO);
    let err = soon("the refusal", ZkConn::connect("127.0.0.1:1", hasty)).await.unwrap_err();
    assert_eq!(
        err.to_string(),
        "connect 127.0.0.1:1: not sent: no server reached (127.0.0.1:1: connection refused); \
         check the address and that the servers run"
    );
    assert_eq!(err.kind(), ErrorKind::NotSent);
}

/// Repeats a failing call until its error contains `reason`. A call may end before the first dial.
async fn error_with(conn: &ZkConn, reason: &str) -> zkcells::Error {
    soon(reason, async {
        loop {
            let sync = Request::new(Op::Sync, ZkPath::root());
            let err = conn.call(sync.with_timeout(Duration::from_millis(500))).await.unwrap_err();
            if err.to_string().contains(reason) {
                return err;
            }
            tokio::task::yield_now().await;
        }
    })
    .await
}

#[tokio::test]
async fn a_client_can_start_before_its_servers() {
    // The port refuses connections, and no other test can take it.
    let port = tokio::net::TcpSocket::new_v4().unwrap();
    port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = port.local_addr().unwrap().to_string();
    let conn = ZkConn::new(&addr, SessionOptions::default()).unwrap();
    let early = conn.exists("/").start();
    let ready = conn.until_ready("/", Duration::from_secs(20));
    error_with(&conn, "connection refused").await;
    let listener = port.listen(128).unwrap().into_std().unwrap();
    let _proxy = FaultProxy::start_on(listener, &addrs("nyc")).await.unwrap();
    early.await.unwrap();
    ready.await.unwrap();
}

#[tokio::test]
async fn a_server_that_hangs_up_is_tried_again_and_reported() {
    let relay = FaultProxy::start(&addrs("nyc")).await.unwrap();
    relay.refuse();
    let hasty = SessionOptions::default().with_give_up_after(Duration::ZERO);
    let conn = ZkConn::new(&relay.addr(), hasty).unwrap();
    let patient = Request::new(Op::Sync, ZkPath::root()).with_timeout(crate::support::LIMIT);
    let patient = conn.call(patient);
    let err = error_with(&conn, "closed the connection immediately").await;
    assert_eq!(err.kind(), ErrorKind::NotSent);
    assert!(err.to_string().contains("maxClientCnxns or maxCnxns"), "{err}");
    relay.accept();
    soon("service", patient).await.unwrap();
}

#[tokio::test]
async fn an_invalid_session_timeout_is_refused() {
    let forever = SessionOptions::default().with_session_timeout(Duration::MAX);
    let err = ZkConn::new("127.0.0.1:1", forever).unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Config);
    assert!(err.to_string().contains("expected between 1ms and 24days"), "{err}");
}

#[tokio::test]
async fn a_call_to_a_silent_ensemble_fails_at_its_deadline() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = silent.local_addr().unwrap().to_string();
    let conn = ZkConn::new(&addr, SessionOptions::default()).unwrap();
    let get = Request::new(Op::Get(LeaveWatch::No), ZkPath::root());
    let start = Instant::now();
    let err = conn.call(get.with_timeout(Duration::from_millis(300))).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NotSent);
    let why = "did not accept the request by the deadline; check that the servers are up";
    assert_eq!(err.to_string(), format!("get /: not sent: {addr} {why}"));
    assert!(start.elapsed() < Duration::from_secs(8), "{:?}", start.elapsed());
    // A dial in progress does not delay the close.
    let start = Instant::now();
    conn.close().await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(8), "{:?}", start.elapsed());
}

#[tokio::test]
async fn a_silent_host_is_skipped_without_four_letter_words() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let good = FaultProxy::start(&addrs("nyc")).await.unwrap();
    good.route(|greeting| match greeting {
        Greeting::FourLetterWord => Route::Reply("srvr is not in the whitelist.".into()),
        _ => Route::Forward,
    });
    let conn = connect(&format!("{},{}", silent.local_addr().unwrap(), good.addr())).await;
    conn.exists("/").await.unwrap();
    conn.close().await.unwrap();
}

#[tokio::test]
async fn a_call_can_have_no_deadline() {
    // No timer reaches the deadlines of its calls.
    let conn = ZkConn::new(&addrs("nyc"), SessionOptions::default()).unwrap();
    let conn = ScopedConn::new(conn).with_timeout(Duration::MAX);
    conn.exists("/").await.unwrap();
    conn.exists("/").await.unwrap();
    conn.close().await.unwrap();
}

#[tokio::test]
async fn servers_grant_the_requested_session_timeout() {
    let options = SessionOptions::default().with_session_timeout(Duration::from_secs(7));
    let conn = ZkConn::connect(&addrs("nyc"), options).await.unwrap();
    assert_eq!(conn.session("/").await.unwrap().timeout(), Duration::from_secs(7));
    conn.close().await.unwrap();
}

#[tokio::test]
async fn missing_permission_names_the_credentials() {
    let nyc = addrs("nyc");
    let owner = SessionOptions::default().with_auth(Auth::digest("app", "right"));
    let owner = ZkConn::connect(&nyc, owner).await.unwrap();
    let root = format!("/{}", fresh_root());
    let private = zkcells::CreateOptions::from(Mode::Persistent)
        .with_acl(vec![zkcells::Acl::creator(zkcells::Perms::ALL)]);
    owner.create(&root, "", private).await.unwrap();
    let stranger = SessionOptions::default().with_auth(Auth::digest("app", "wrong"));
    let stranger = ZkConn::connect(&nyc, stranger).await.unwrap();
    let err = stranger.get(&root).await.unwrap_err();
    assert_eq!(
        err.to_string(),
        format!(
            "get {root}: permission denied: this session authenticated only as digest:app; see zk whoami"
        )
    );
    let path = zkcells::ZkPath::new(&root).unwrap();
    let many = stranger.read_many([zkcells::Read::Get(path)]).await.unwrap();
    assert_eq!(many[0].as_ref().unwrap_err().to_string(), err.to_string());
    let stranger = connect(&nyc).await;
    let err = stranger.get(&root).await.unwrap_err();
    assert_eq!(
        err.to_string(),
        format!(
            "get {root}: permission denied: this session has not authenticated; \
             see \"auth\" of the cell"
        )
    );
    owner.delete(&root, Version::Any).await.unwrap();
}

// --- sessions ---------------------------------------------------------------------------------

#[tokio::test]
async fn dropping_the_last_handle_closes_the_session() {
    let nyc = addrs("nyc");
    let conn = connect(&nyc).await;
    let witness = connect(&nyc).await;
    let root = format!("/{}", fresh_root());
    conn.create(&root, "", Mode::Ephemeral).await.unwrap();
    let (_, gone) = witness.exists_watch(&root).await.unwrap();
    drop(conn);
    assert_eq!(soon("the end", gone).await.kind, EventKind::Deleted);
}

#[tokio::test]
async fn a_second_close_waits_for_the_first() {
    let case = || async {
        let (relay, conn, _) = relayed().await;
        relay.black_hole(Direction::Both);
        let first = conn.close();
        let mut second = conn.close();
        // A call is refused after both closes have been accepted.
        let err = soon("the refusal", conn.exists("/").start()).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Closed);
        let mut third = conn.close();
        assert!((&mut second).now_or_never().is_none(), "the session still exists");
        assert!((&mut third).now_or_never().is_none(), "the session still exists");
        relay.heal();
        for close in [first, second, third] {
            soon("the end", close).await.unwrap();
        }
        conn.close().await.unwrap();
    };
    // In a stall, the close can time out before it is polled.
    again_after_stall(&addrs("nyc"), Duration::from_secs(2), case).await;
}

#[tokio::test]
async fn close_is_short_without_a_server() {
    let case = || async {
        let (relay, conn, _) = relayed().await;
        let session = conn.session("/").await.unwrap();
        relay.black_hole(Direction::Both);
        let start = Instant::now();
        // Close returns early, and the request continues in the background.
        ScopedConn::new(conn.clone())
            .with_timeout(Duration::from_millis(100))
            .close()
            .await
            .unwrap();
        let mut close = conn.close();
        assert!((&mut close).now_or_never().is_none(), "the session still exists");
        close.await.unwrap();
        assert!(start.elapsed() < Duration::from_secs(8), "{:?}", start.elapsed());
        assert_eq!(session.state(), SessionState::Closed);
    };
    // In a stall, the close can finish before the second call.
    again_after_stall(&addrs("nyc"), Duration::from_secs(2), case).await;
}

#[tokio::test]
async fn calls_during_close_are_refused_at_once() {
    let case = || async {
        let (relay, conn, root) = relayed().await;
        relay.black_hole(Direction::Both);
        let _pending = conn.get(&root).start();
        let mut close = conn.close();
        for _ in 0..3 {
            let err = conn.exists("/").await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::Closed);
        }
        assert!((&mut close).now_or_never().is_none(), "the refusals came with the end");
        close.await.unwrap();
    };
    // In a stall, the close can time out before it is polled.
    again_after_stall(&addrs("nyc"), Duration::from_secs(2), case).await;
}

/// The timeout of sessions for whose ping, reconnect or end a test waits.
const SHORT: Duration = Duration::from_secs(2);

/// Returns a connection with a short session that is being closed. The proxy delivers nothing to the server.
async fn closed_in_a_hole() -> (FaultProxy, zkcells::Pending<()>, i64) {
    let relay = FaultProxy::start(&addrs("nyc")).await.unwrap();
    let hasty = SessionOptions::default().with_session_timeout(SHORT);
    let conn = ZkConn::connect(&relay.addr(), hasty).await.unwrap();
    let id = conn.session("/").await.unwrap().id();
    relay.black_hole(Direction::ToServer);
    let close = conn.close();
    (relay, close, id)
}

#[tokio::test]
async fn a_sent_write_has_an_unknown_outcome_after_close() {
    let relay = FaultProxy::start(&addrs("nyc")).await.unwrap();
    // So long that the client does not reconnect before the close ends.
    let patient = SessionOptions::default().with_session_timeout(Duration::from_secs(60));
    let conn = ZkConn::connect(&relay.addr(), patient).await.unwrap();
    conn.session("/").await.unwrap();
    let conn = ScopedConn::new(conn).with_timeout(Duration::from_secs(60));
    relay.black_hole(Direction::Both);
    let write = conn.set("/zk-no-such-node", "x", Version::Any).start();
    let read = conn.get("/").start();
    soon("the end", conn.close()).await.unwrap();
    assert_eq!(read.await.unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(write.await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
}

#[tokio::test]
async fn an_empty_multi_proves_nothing() {
    let conn = connect(&addrs("nyc")).await;
    let session = conn.session("/").await.unwrap();
    let before = session.valid_until();
    conn.call(Request::new(Op::Multi(Vec::new()), ZkPath::root())).await.unwrap();
    assert_eq!(session.valid_until(), before);
    conn.sync("/").await.unwrap();
    assert!(session.valid_until() > before);
    conn.close().await.unwrap();
}

#[tokio::test]
async fn deadlines_apply_to_a_silent_server() {
    let case = || async {
        let (relay, conn, root) = relayed().await;
        relay.black_hole(Direction::Both);
        let conn = ScopedConn::new(conn).with_timeout(Duration::from_millis(1500));
        let start = Instant::now();
        let read = conn.get(&root).start();
        let write = conn.set(&root, "x", Version::Any).start();
        let more: Vec<_> = (0..1050).map(|_| conn.set(&root, "y", Version::Any).start()).collect();
        assert_eq!(soon("a read", read).await.unwrap_err().kind(), ErrorKind::Timeout);
        assert_eq!(soon("a write", write).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
        let more = soon("writes", futures::future::join_all(more)).await;
        let not_sent = |result: &&zkcells::Result<_>| {
            result.as_ref().is_err_and(|err| err.kind() == ErrorKind::NotSent)
        };
        assert_eq!(more.iter().filter(not_sent).count(), 1050 - 998, "1,000 calls are sent");
        assert!(start.elapsed() < Duration::from_secs(8), "{:?}", start.elapsed());
        relay.heal();
        // A reply makes room for the next request.
        let again = soon("room", async {
            loop {
                if let Ok(node) = conn.get(&root).await {
                    break node;
                }
            }
        });
        assert_eq!(again.await.stat.version, 999);
    };
    // In a stall, the deadline can pass before the requests are sent.
    again_after_stall(&addrs("nyc"), Duration::from_secs(2), case).await;
}

#[tokio::test]
async fn a_short_disconnection_keeps_session_and_ephemeral_nodes() {
    let (relay, conn, root) = relayed().await;
    let session = conn.session("/").await.unwrap();
    conn.create(format!("{root}/mine"), "", Mode::Ephemeral).await.unwrap();
    outage(&relay, &conn, async {}).await;
    // A read that is sent meanwhile gets its reply after the disconnection.
    let stat = conn.exists(format!("{root}/mine")).await.unwrap().unwrap();
    assert!(session.owns(&stat));
    assert_eq!(conn.session("/").await.unwrap().id(), session.id());
    assert_eq!(session.state(), SessionState::Connected);
}

#[tokio::test]
async fn repeated_reads_come_before_later_writes() {
    let (relay, conn, root) = relayed().await;
    relay.black_hole(Direction::Both);
    // More requests than are in flight at the same time, so the write is not sent before the disconnection.
    let conn = ScopedConn::new(conn).with_timeout(crate::support::LIMIT);
    let reads: Vec<_> = (0..1050).map(|_| conn.get(&root).start()).collect();
    let write = conn.set(&root, "later", Version::Any).start();
    // This call times out in the queue, so all places are taken then.
    let last = Request::new(Op::Sync, ZkPath::root()).with_timeout(Duration::from_millis(100));
    assert_eq!(conn.call(last).await.unwrap_err().kind(), ErrorKind::NotSent);
    relay.down();
    assert_eq!(relay.fault_counts().cut, 1, "no connection was cut");
    relay.heal();
    relay.accept();
    for read in reads {
        assert_eq!(soon("a read", read).await.unwrap().data, "");
    }
    soon("the write", write).await.unwrap();
}

#[tokio::test]
async fn reads_are_repeated_after_a_disconnection() {
    let (relay, conn, root) = relayed().await;
    let reads: Vec<_> = (0..200).map(|_| conn.get(&root).start()).collect();
    outage(&relay, &conn, async {}).await;
    for read in reads {
        soon("a read", read).await.unwrap();
    }
}

#[tokio::test]
async fn an_applied_write_is_never_reported_as_failed() {
    let (relay, conn, root) = relayed().await;
    let witness = connect(&addrs("nyc")).await;
    for round in 0..10 {
        let path = |n| format!("{root}/{round}-{n}");
        let writes: Vec<_> =
            (0..300).map(|n| conn.create(path(n), "", Mode::Persistent).start()).collect();
        outage(&relay, &conn, async {}).await;
        for (n, write) in writes.into_iter().enumerate() {
            let result = soon("a write", write).await;
            witness.sync("/").await.unwrap();
            let applied = witness.exists(path(n)).await.unwrap().is_some();
            match result.map_err(|err| err.kind()) {
                Ok(_) => assert!(applied, "{n}: reported as applied"),
                Err(ErrorKind::OutcomeUnknown) => {}
                // It was queued behind a write of unknown outcome.
                Err(ErrorKind::NotSent) if !applied => {}
                Err(kind) => panic!("{n}: {kind:?}, applied: {applied}"),
            }
        }
    }
}

// --- watches ----------------------------------------------------------------------------------

#[tokio::test]
async fn a_one_shot_watch_reports_changes_during_a_disconnection() {
    let (relay, conn, root) = relayed().await;
    let witness = connect(&addrs("nyc")).await;
    let (_, data) = conn.get_watch(&root).await.unwrap();
    let (_, absent) = conn.exists_watch(format!("{root}/new")).await.unwrap();
    let (_, children) = conn.children_watch(&root).await.unwrap();
    outage(&relay, &conn, async {
        witness.set(&root, "changed", Version::Any).await.unwrap();
        witness.create(format!("{root}/new"), "", Mode::Persistent).await.unwrap();
    })
    .await;
    assert_eq!(soon("data", data).await.kind, EventKind::DataChanged);
    assert_eq!(soon("created", absent).await.kind, EventKind::Created);
    assert_eq!(soon("children", children).await.kind, EventKind::ChildrenChanged);
}

#[tokio::test]
async fn a_tree_watch_survives_disconnections_and_reports_gaps() {
    let (relay, conn, root) = relayed().await;
    let witness = connect(&addrs("nyc")).await;
    let mut trees = Vec::new();
    for _ in 0..3 {
        trees.push(conn.watch_tree(&root).await.unwrap());
    }
    for round in 0..3 {
        outage(&relay, &conn, async {}).await;
        for tree in &mut trees {
            gap(tree).await;
        }
        let path = format!("{root}/{round}");
        witness.create(&path, "", Mode::Persistent).await.unwrap();
        for tree in &mut trees {
            match soon("an event after the gap", tree.next()).await.unwrap() {
                TreeEvent::Changed(event) => assert_eq!(event.path.as_str(), path),
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn a_one_shot_watch_below_a_tree_watch_reports_changes_during_a_disconnection() {
    let (relay, conn, root) = relayed().await;
    let witness = connect(&addrs("nyc")).await;
    let mut tree = conn.watch_tree(&root).await.unwrap();
    let (_, changed) = conn.get_watch(&root).await.unwrap();
    let (_, deleted) = conn.exists_watch(&root).await.unwrap();
    outage(&relay, &conn, async {
        witness.set(&root, "changed", Version::Any).await.unwrap();
    })
    .await;
    assert_eq!(soon("the change", changed).await.kind, EventKind::DataChanged);
    assert_eq!(soon("the change", deleted).await.kind, EventKind::DataChanged);
    gap(&mut tree).await;
    let (_, unchanged) = conn.get_watch(&root).await.unwrap();
    outage(&relay, &conn, async {}).await;
    gap(&mut tree).await;
    conn.sync("/").await.unwrap();
    conn.exists(&root).await.unwrap();
    assert!(unchanged.now_or_never().is_none(), "an event without a change");
}

#[tokio::test]
async fn a_watch_survives_a_dropped_tree_watch_on_its_path() {
    let (relay, conn, root) = relayed().await;
    relay.black_hole(Direction::Both);
    let tree = conn.watch_tree(&root).start();
    let reads: Vec<_> = (0..10).map(|_| conn.get_watch(&root).start()).collect();
    // Replies come in call order, so the server has all watches.
    conn.session("/").await.unwrap();
    drop(tree);
    outage(&relay, &conn, async {}).await;
    for read in reads {
        let (_, watch) = soon("a read", read).await.unwrap();
        conn.set(&root, "changed", Version::Any).await.unwrap();
        assert_eq!(soon("the change", watch).await.kind, EventKind::DataChanged);
    }
}

#[tokio::test]
async fn a_children_watch_survives_a_concurrent_tree_watch() {
    let (relay, conn, root) = relayed().await;
    relay.black_hole(Direction::Both);
    let children = conn.children_watch(&root).start();
    let tree = conn.watch_tree(&root).start();
    conn.session("/").await.unwrap();
    relay.heal();
    let (_, watch) = soon("the read", children).await.unwrap();
    let mut tree = soon("the tree watch", tree).await.unwrap();
    conn.create(format!("{root}/new"), "", Mode::Persistent).await.unwrap();
    assert_eq!(soon("the change", watch).await.kind, EventKind::ChildrenChanged);
    assert!(matches!(soon("the event", tree.next()).await, Some(TreeEvent::Changed(_))));
}

#[tokio::test]
async fn dropped_watches_are_removed_from_the_server() {
    let nyc = addrs("nyc");
    let conn = connect(&nyc).await;
    let root = format!("/{}", fresh_root());
    conn.create(&root, "", Mode::Persistent).await.unwrap();
    for _ in 0..100 {
        let tree = conn.watch_tree(&root).await.unwrap();
        let (_, data) = conn.get_watch(&root).await.unwrap();
        let (_, children) = conn.children_watch(&root).await.unwrap();
        drop(tree);
        // Now only the one-shot watches need the tree watch.
        conn.exists(&root).await.unwrap();
        drop((data, children));
    }
    soon("silence", async { while servers::ask(&nyc, "wchp").await.contains(&root) {} }).await;
    conn.delete(&root, Version::Any).await.unwrap();
}

#[tokio::test]
async fn the_total_length_of_watched_paths_is_limited() {
    let conn = connect(&addrs("nyc")).await;
    let root = format!("/{}", fresh_root());
    let long = format!("{root}/{}", "x".repeat(100_000));
    let mut watches = Vec::new();
    let refused = loop {
        match conn.exists_watch(format!("{long}{}", watches.len())).await {
            Ok((_, watch)) => watches.push(watch),
            Err(err) => break err,
        }
        assert!(watches.len() < 1000, "never refused");
    };
    assert_eq!(refused.kind(), ErrorKind::TooManyWatches);
    assert!(refused.to_string().ends_with(
        "a session is limited to 200000 watches and 32 MiB of watched paths; use a tree watch"
    ));
    // A dropped watch makes room for another one.
    watches.truncate(watches.len() - 3);
    let mut again = Vec::new();
    soon("room", async {
        while again.len() < 2 {
            again.extend(conn.exists_watch(format!("{long}-again-{}", again.len())).await.ok());
        }
    })
    .await;
}

// --- order and limits -------------------------------------------------------------------------

#[tokio::test]
async fn calls_before_the_session_are_sent_in_call_order() {
    let conn = ZkConn::new(&addrs("nyc"), SessionOptions::default()).unwrap();
    let root = format!("/{}", fresh_root());
    let top = conn.create(&root, "", Mode::Persistent).start();
    let creates: Vec<_> = (0..600)
        .map(|_| conn.create(format!("{root}/"), "", Mode::PersistentSequential).start())
        .collect();
    let children = conn.children(&root).start();
    top.await.unwrap();
    for (n, create) in creates.into_iter().enumerate() {
        assert_eq!(create.await.unwrap().0.as_str(), format!("{root}/{n:010}"));
    }
    assert_eq!(children.await.unwrap().names.len(), 600);
}

#[tokio::test]
async fn a_call_dropped_before_it_was_sent_is_not_sent() {
    let relay = FaultProxy::start(&addrs("nyc")).await.unwrap();
    // The session thread cannot connect before the drop.
    relay.down();
    let conn = ZkConn::new(&relay.addr(), SessionOptions::default()).unwrap();
    let conn = ScopedConn::new(conn).with_timeout(crate::support::LIMIT);
    let root = format!("/{}", fresh_root());
    let create = conn.create(&root, "", Mode::Persistent).start();
    // A dial shows that the call is queued.
    relay.until(|counts| counts.refused > 0).await;
    drop(create);
    relay.accept();
    assert_eq!(conn.exists(&root).await.unwrap(), None);
}

#[tokio::test]
async fn too_large_values_are_refused_without_losing_the_session() {
    let conn = connect(&addrs("global")).await;
    let root = format!("/{}", fresh_root());
    conn.create(&root, "", Mode::Persistent).await.unwrap();
    let id = conn.session("/").await.unwrap().id();
    let most = zkcells::internal::MAX_REQUEST - 64 - root.len();
    conn.set(&root, vec![7; most], Version::Any).await.unwrap();
    assert_eq!(conn.get(&root).await.unwrap().data.len(), most);
    let err =
        conn.set(&root, vec![7; zkcells::internal::MAX_REQUEST], Version::Any).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::TooLarge);
    let half = vec![7; zkcells::internal::MAX_REQUEST / 2];
    let both = Multi::new().set(&root, &half, Version::Any).set(&root, &half, Version::Any);
    assert_eq!(conn.multi(both).await.unwrap_err().kind(), ErrorKind::TooLarge);
    let session = conn.session("/").await.unwrap();
    assert_eq!((session.id(), session.generation()), (id, 1));
    conn.delete(&root, Version::Any).await.unwrap();
}

#[tokio::test]
async fn the_ephemeral_nodes_of_a_session_fit_into_one_request() {
    let options = SessionOptions::default().with_max_request(4096);
    let conn = ZkConn::connect(&addrs("nyc"), options).await.unwrap();
    let witness = connect(&addrs("nyc")).await;
    let root = format!("/{}", fresh_root());
    witness.create(&root, "", Mode::Persistent).await.unwrap();
    let prefix = format!("{root}/{}", "x".repeat(200));
    let create = || conn.create(&prefix, "", Mode::EphemeralSequential).start();
    let results = futures::future::join_all((0..40).map(|_| create())).await;
    let (created, refused): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
    assert_eq!(created.len(), 4096 / (4 + prefix.len() + 10));
    assert!(refused.into_iter().all(|result| result.unwrap_err().kind() == ErrorKind::TooLarge));
    let in_multi = Multi::new().create(&prefix, "", Mode::EphemeralSequential);
    assert_eq!(conn.multi(in_multi).await.unwrap_err().kind(), ErrorKind::TooLarge);
    // A deletion makes room, even if another client does it.
    for (client, node) in [&conn, &witness].into_iter().zip(created) {
        client.delete(node.unwrap().0, Version::Any).await.unwrap();
        create().await.unwrap();
        assert_eq!(create().await.unwrap_err().kind(), ErrorKind::TooLarge);
    }
    conn.close().await.unwrap();
}

// --- leases -----------------------------------------------------------------------------------

/// Returns a connection with a short session through a proxy, its ephemeral node, and a witness.
async fn holding(timeout: Duration) -> (FaultProxy, ZkConn, String, ZkConn) {
    // It comes first, so that the short session does not wait for it.
    let witness = connect(&addrs("nyc")).await;
    let relay = FaultProxy::start(&addrs("nyc")).await.unwrap();
    let options = SessionOptions::default().with_session_timeout(timeout);
    let conn = ZkConn::connect(&relay.addr(), options).await.unwrap();
    let root = format!("/{}", fresh_root());
    conn.create(&root, "", Mode::Ephemeral).await.unwrap();
    (relay, conn, root, witness)
}

#[tokio::test]
async fn a_short_disconnection_loses_no_lease() {
    let (relay, conn, root, _witness) = holding(Duration::from_secs(60)).await;
    let lease = conn.lease(&root).await.unwrap();
    let before = lease.valid_until();
    outage(&relay, &conn, async {}).await;
    soon("another proof", async {
        while lease.valid_until() <= before {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(lease.is_valid());
}

#[tokio::test]
async fn one_write_renews_more_leases_than_it_checks() {
    let (relay, conn, _, _witness) = holding(Duration::from_secs(60)).await;
    let root = format!("/{}", fresh_root());
    conn.create(&root, "", Mode::Persistent).await.unwrap();
    let mut leases = Vec::new();
    for _ in 0..6 {
        let lease = async |_| {
            let create = conn.create(format!("{root}/"), "", Mode::EphemeralSequential).start();
            let (path, stat) = create.await.unwrap();
            conn.lease_seen(path, &stat).await.unwrap()
        };
        leases.extend(futures::future::join_all((0..200).map(lease)).await);
    }
    let before = leases.iter().map(|lease| lease.valid_until()).max().unwrap();
    let first = &leases[0];
    crate::support::until("a renewal", || async { first.valid_until() > before }).await;
    // The renewal may still be going through the leases.
    conn.exists("/").await.unwrap();
    assert!(leases.iter().all(|lease| lease.valid_until() > before));
    assert!(relay.log().iter().all(|entry| entry.paths.len() <= 1000));
}

#[tokio::test]
async fn a_lease_is_lost_if_its_node_is_deleted() {
    let (_relay, conn, root, witness) = holding(Duration::from_secs(60)).await;
    let others = format!("{root}-other");
    witness.create(&others, "", Mode::Persistent).await.unwrap();
    let lease = conn.lease(&root).await.unwrap();
    let other = conn.lease(&others).await.unwrap();
    witness.delete(&root, Version::Any).await.unwrap();
    assert_eq!(soon("the loss", lease.lost()).await, Loss::Deleted);
    assert!(other.is_valid());
    let err = conn.lease(&root).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoNode);
}

mod real_time {
    use super::*;

    /// The client sends a ping after the request, which the server never replies to because it closes the session.
    #[tokio::test]
    async fn a_slow_close_is_confirmed() {
        again_after_stall(&addrs("nyc"), SHORT, async || {
            let (relay, close, id) = closed_in_a_hole().await;
            within(2 * SHORT, "a ping after it", async {
                let ops =
                    || relay.log().into_iter().filter_map(|entry| entry.op).collect::<Vec<_>>();
                while !ops().ends_with(&[OpCode::CloseSession, OpCode::Ping]) {
                    tokio::task::yield_now().await;
                }
            })
            .await;
            relay.heal();
            soon("the end", close).await.unwrap();
            assert!(!servers::serves_session(&addrs("nyc"), id).await);
        })
        .await;
    }

    /// The client repeats the request on a new connection. The server applies the first one, and never
    /// replies to the second one.
    #[tokio::test]
    async fn a_close_sent_on_two_connections_is_confirmed() {
        again_after_stall(&addrs("nyc"), SHORT, async || {
            let (relay, close, id) = closed_in_a_hole().await;
            // One frame is held on the old connection, and one on the new connection.
            relay.until(|counts| counts.held >= 2).await;
            relay.heal();
            soon("the end", close).await.unwrap();
            assert!(!servers::serves_session(&addrs("nyc"), id).await);
        })
        .await;
    }

    #[tokio::test]
    async fn an_expired_session_ends_its_watches_and_is_replaced() {
        again_after_stall(&addrs("nyc"), SHORT, async || {
            let (relay, conn, root, witness) = holding(SHORT).await;
            let session = conn.session("/").await.unwrap();
            let (_, watch) = conn.exists_watch(format!("{root}-other")).await.unwrap();
            let mut tree = conn.watch_tree(format!("{root}-other")).await.unwrap();
            let (_, gone) = witness.exists_watch(&root).await.unwrap();
            outage(&relay, &conn, async {
                assert_eq!(soon("the server's end of it", gone).await.kind, EventKind::Deleted);
                assert_eq!(
                    session.state(),
                    SessionState::Disconnected,
                    "only a server can end a session"
                );
            })
            .await;
            // The client reconnects without a call.
            assert_eq!(soon("the end", session.lost()).await, SessionState::Expired);
            assert_eq!(soon("the end", watch).await.kind, EventKind::SessionEnded);
            assert_eq!(soon("the end", tree.next()).await, Some(TreeEvent::SessionEnded));
            conn.exists("/").await.unwrap();
            let next = conn.session("/").await.unwrap();
            assert_eq!((session.generation(), next.generation()), (1, 2));
            assert_ne!(next.id(), session.id());
            conn.close().await.unwrap();
        })
        .await;
    }

    #[tokio::test]
    async fn a_lease_is_lost_at_its_deadline_before_the_session_expires() {
        let (relay, conn, root, witness) = holding(Duration::from_secs(4)).await;
        let lease = conn.lease(&root).await.unwrap();
        let (_, gone) = witness.exists_watch(&root).await.unwrap();
        relay.down();
        let last = lease.valid_until();
        assert_eq!(soon("the loss", lease.lost()).await, Loss::Unproven);
        assert!(last.is_past() && !lease.is_valid());
        assert!(relay.fault_counts().cut > 0, "no connection was cut");
        assert!(witness.exists(&root).await.unwrap().is_some(), "the session had already ended");
        assert_eq!(soon("the end", gone).await.kind, EventKind::Deleted);
        // The session ends, and a new one replaces it.
        relay.accept();
        let before = lease.session().clone();
        assert_eq!(soon("the event", before.lost()).await, SessionState::Expired);
        let session = conn.session("/").await.unwrap();
        assert_eq!((before.generation(), session.generation()), (1, 2));
        assert_eq!(conn.exists(&root).await.unwrap(), None);
        assert!(!lease.is_valid(), "final");
    }

    #[tokio::test]
    async fn a_lease_is_renewed_until_it_is_dropped() {
        let timeout = Duration::from_secs(3);
        again_after_stall(&addrs("nyc"), timeout, async || {
            let (_relay, conn, root, _witness) = holding(timeout).await;
            let lease = conn.lease(&root).await.unwrap();
            let session = lease.session().clone();
            let first = lease.valid_until();
            let mut renewed = 0;
            soon("renewals", async {
                let mut last = first;
                while renewed < 4 {
                    assert!(lease.is_valid());
                    if lease.valid_until() > last {
                        last = lease.valid_until();
                        renewed += 1;
                    }
                    tokio::task::yield_now().await;
                }
                assert!(
                    last.remaining() <= session.timeout() / 2,
                    "valid for more than half a timeout"
                );
            })
            .await;
            drop(lease);
            // One renewal may be in progress. No other one follows.
            conn.sync("/").await.unwrap();
            let proof = session.valid_until();
            soon("its end", async {
                while !proof.is_past() {
                    tokio::task::yield_now().await;
                }
            })
            .await;
            assert!(session.valid_until().is_past(), "renewed without a lease");
            assert_eq!(session.state(), SessionState::Connected);
        })
        .await;
    }
}
