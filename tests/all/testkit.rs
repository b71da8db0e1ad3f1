//! The fault tools of `zkcells_testkit`, with real servers and `ZkConn`.

use std::time::{Duration, Instant};

use futures::FutureExt as _;
use zkcells::conn::plumbing::{LeaveWatch, Op, Reply, Request};
use zkcells::{
    Acl, Conn as _, ConnExt as _, Error, ErrorKind, EventKind, Mode, Multi, Pending, Session,
    SessionOptions, TreeEvent, Version, ZkConn, ZkPath,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, Fate, FaultProxy, OpKind};
use zkcells_testkit::servers;
use zkcells_testkit::servers::Ensemble;
use zkcells_wire::ErrorCode;

use crate::support::clients::PATIENT;
use crate::support::servers::nyc;
use crate::support::shared::{ensemble, heal};
use crate::support::stalls::again_after_stall;
use crate::support::{broken, soon, until};

async fn connect(addrs: &str) -> ZkConn {
    connect_with(addrs, PATIENT).await
}

async fn connect_with(addrs: &str, session_timeout: Duration) -> ZkConn {
    let options = SessionOptions::default().with_session_timeout(session_timeout);
    ZkConn::connect(addrs, options).await.unwrap()
}

/// Returns a proxy, a connection through it, a direct one, and the path of a new node.
async fn through() -> (FaultProxy, ZkConn, ZkConn, String) {
    through_with(PATIENT).await
}

async fn through_with(session_timeout: Duration) -> (FaultProxy, ZkConn, ZkConn, String) {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let witness = connect(&nyc()).await;
    let conn = connect_with(&proxy.addr(), session_timeout).await;
    let root = format!("/{}", fresh_root());
    witness.create(&root, "", Mode::Persistent).await.unwrap();
    (proxy, conn, witness, root)
}

fn within(op: Op, path: &str, wait: Duration) -> Request {
    Request::new(op, ZkPath::new(path).unwrap()).with_timeout(wait)
}

/// Returns the error of a short read. Repeats a read that ends before it is sent.
async fn timed_out_read(conn: &ZkConn, path: &str) -> ErrorKind {
    soon("a read that is sent", async {
        loop {
            let get = within(Op::Get(LeaveWatch::No), path, Duration::from_millis(50));
            match conn.call(get).await.unwrap_err().kind() {
                ErrorKind::NotSent => tokio::task::yield_now().await,
                kind => return kind,
            }
        }
    })
    .await
}

// --- connections ------------------------------------------------------------------------------

#[tokio::test]
async fn cut_breaks_connections_and_accepts_new_ones() {
    let (proxy, conn, _, root) = through().await;
    let id = conn.session("/").await.unwrap().id();
    assert_eq!(proxy.sessions(), [id]);
    proxy.cut();
    assert_eq!(proxy.fault_counts().cut, 1);
    conn.get(&root).await.unwrap();
    proxy.reset();
    assert_eq!(proxy.fault_counts().cut, 2);
    conn.get(&root).await.unwrap();
    assert_eq!(conn.session("/").await.unwrap().id(), id);
}

#[tokio::test]
async fn reset_sends_a_tcp_reset() {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let stream = tokio::net::TcpStream::connect(proxy.addr()).await.unwrap();
    soon("the connection", async {
        while proxy.connections() < 1 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    proxy.reset();
    let end = soon("the end", async {
        stream.readable().await.unwrap();
        stream.try_read(&mut [0; 1])
    });
    assert_eq!(end.await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn refused_clients_connect_after_join() {
    let (proxy, conn, _, root) = through().await;
    proxy.refuse();
    conn.get(&root).await.unwrap();
    assert_eq!(proxy.fault_counts().refused, 0, "open connections stay");
    proxy.cut();
    proxy.until(|counts| counts.cut == 1 && counts.refused > 0).await;
    let get = within(Op::Get(LeaveWatch::No), &root, Duration::from_millis(50));
    conn.call(get).await.unwrap_err();
    proxy.accept();
    conn.get(&root).await.unwrap();
}

#[tokio::test]
async fn a_black_hole_to_the_server_holds_requests() {
    let (proxy, conn, witness, root) = through().await;
    proxy.black_hole(Direction::ToServer);
    let made = conn.create(format!("{root}/x"), "", Mode::Persistent).start();
    proxy.until(|counts| counts.held > 0).await;
    assert_eq!(witness.exists(format!("{root}/x")).await.unwrap(), None);
    proxy.heal();
    soon("the reply", made).await.unwrap();
}

#[tokio::test]
async fn a_black_hole_to_the_client_holds_replies() {
    let (proxy, conn, witness, root) = through().await;
    let path = format!("{root}/x");
    let (_, made) = witness.exists_watch(&path).await.unwrap();
    proxy.black_hole(Direction::ToClient);
    assert_eq!(timed_out_read(&conn, &root).await, ErrorKind::Timeout);
    let create = conn.create(&path, "", Mode::Persistent).start();
    soon("the node", made).await;
    proxy.until(|counts| counts.held > 0).await;
    proxy.heal();
    soon("the reply", create).await.unwrap();
}

#[tokio::test]
async fn delays_keep_the_order_of_frames() {
    let (proxy, conn, _, root) = through().await;
    let start = Instant::now();
    proxy.round_trip(Duration::from_millis(200));
    let both =
        [conn.set(&root, "1", Version::Any).start(), conn.set(&root, "2", Version::Any).start()];
    let [one, two] = both.map(|set| async { set.await.unwrap().version });
    assert_eq!((one.await, two.await), (1, 2));
    let took = start.elapsed();
    assert!(took >= Duration::from_millis(200), "{took:?}");
    assert!(proxy.fault_counts().delayed >= 4, "{:?}", proxy.fault_counts());
}

#[tokio::test]
async fn a_throttle_slows_large_values_down() {
    let (proxy, conn, _, root) = through().await;
    proxy.throttle(Some(100_000));
    let start = Instant::now();
    conn.set(&root, vec![7; 20_000], Version::Any).await.unwrap();
    let took = start.elapsed();
    assert!(took >= Duration::from_millis(200), "{took:?}");
    assert!(proxy.fault_counts().throttled > 0);
    proxy.throttle(None);
}

#[tokio::test]
async fn a_dropped_proxy_stops() {
    let (proxy, conn, ..) = through().await;
    let addr = proxy.addr();
    let session = conn.session("/").await.unwrap();
    drop(proxy);
    broken(&session).await;
    tokio::net::TcpStream::connect(addr).await.unwrap_err();
}

// --- requests ---------------------------------------------------------------------------------

/// A write below `root`, and a check whether it was applied.
type Write = (OpKind, fn(&ZkConn, &str) -> Pending<Reply>, fn(&ZkConn, &str) -> Pending<bool>);

fn call(conn: &ZkConn, op: Op, path: &str) -> Pending<Reply> {
    conn.call(Request::new(op, ZkPath::new(path).unwrap()))
}

const WRITES: [Write; 5] = [
    (
        OpKind::Create,
        |conn, root| {
            let op = Op::create("".into(), Mode::Persistent);
            call(conn, op, &format!("{root}/new"))
        },
        |conn, root| {
            let found = conn.exists(format!("{root}/new")).start();
            Pending::new(async move { Ok(found.await?.is_some()) })
        },
    ),
    (
        OpKind::Set,
        |conn, root| {
            let op = Op::set("x".into(), Version::Any);
            call(conn, op, root)
        },
        |conn, root| {
            let found = conn.get(root).start();
            Pending::new(async move { Ok(found.await?.data == "x") })
        },
    ),
    (
        OpKind::SetAcl,
        |conn, root| {
            let op = Op::set_acl(Acl::open(), Version::Any);
            call(conn, op, root)
        },
        |conn, root| {
            let found = conn.acl(root).start();
            Pending::new(async move { Ok(found.await?.1.aversion > 0) })
        },
    ),
    (
        OpKind::Multi,
        |conn, root| {
            let ops = Multi::new().check("/", Version::Any);
            let ops = ops.create(format!("{root}/by-multi"), "", Mode::Persistent);
            call(conn, Op::Multi(ops.into_ops().unwrap()), "/")
        },
        |conn, root| {
            let found = conn.exists(format!("{root}/by-multi")).start();
            Pending::new(async move { Ok(found.await?.is_some()) })
        },
    ),
    (
        OpKind::Delete,
        |conn, root| {
            let op = Op::delete(Version::Any);
            call(conn, op, &format!("{root}/old"))
        },
        |conn, root| {
            let found = conn.exists(format!("{root}/old")).start();
            Pending::new(async move { Ok(found.await?.is_none()) })
        },
    ),
];

#[tokio::test]
async fn a_write_with_a_swallowed_reply_is_applied() {
    let (proxy, conn, witness, root) = through().await;
    witness.create(format!("{root}/old"), "", Mode::Persistent).await.unwrap();
    for (n, (kind, write, done)) in WRITES.into_iter().enumerate() {
        proxy.clear_log();
        proxy.swallow_reply(kind.below(&root));
        let outcome = write(&conn, &root);
        let counts = proxy.until(|counts| counts.swallowed == n as u64 + 1).await;
        assert_eq!(counts.dropped, 0);
        assert!(done(&witness, &root).await.unwrap(), "{kind:?} is done");
        let log = proxy.log();
        let lost = log.iter().find(|entry| entry.fate == Fate::Withheld).unwrap();
        assert_eq!((lost.direction, lost.kind), (Direction::ToClient, Some(kind)));
        // This test only requires that the call ends.
        soon("the outcome", outcome).await.ok();
        conn.get(&root).await.unwrap();
    }
}

#[tokio::test]
async fn a_dropped_request_is_not_applied() {
    let (proxy, conn, witness, root) = through().await;
    witness.create(format!("{root}/old"), "", Mode::Persistent).await.unwrap();
    for (n, (kind, write, done)) in WRITES.into_iter().enumerate() {
        // The client must not connect again before the check.
        proxy.refuse();
        proxy.drop_request(OpKind::Write);
        let outcome = write(&conn, &root);
        proxy.until(|counts| counts.dropped == n as u64 + 1).await;
        assert!(!done(&witness, &root).await.unwrap(), "{kind:?} is not done");
        proxy.accept();
        soon("the outcome", outcome).await.ok();
        conn.get(&root).await.unwrap();
    }
    assert_eq!(proxy.fault_counts().swallowed, 0);
}

#[tokio::test]
async fn the_log_contains_requests_and_replies() {
    let (proxy, conn, _, root) = through().await;
    let path = format!("{root}/none");
    conn.get(&path).await.unwrap_err();
    let steps = Multi::new().create(&path, "", Mode::Persistent).delete(&path, Version::Exact(7));
    conn.multi(steps).await.unwrap_err();
    let log = proxy.log();
    let get = log.iter().find(|entry| entry.is_request(OpKind::Read)).unwrap();
    assert_eq!(get.paths, std::slice::from_ref(&path));
    let reply = log.iter().find(|e| e.direction == Direction::ToClient && e.xid == get.xid);
    assert_eq!(reply.unwrap().error, Some(ErrorCode::NO_NODE));
    assert_eq!(reply.unwrap().op, get.op);
    let multi = log.iter().filter(|entry| entry.kind == Some(OpKind::Multi));
    let multi: Vec<_> = multi.map(|entry| (entry.paths.len(), entry.error)).collect();
    assert_eq!(multi, [(2, None), (2, Some(ErrorCode::BAD_VERSION))]);
    proxy.clear_log();
    conn.exists(&path).await.unwrap();
    assert!(!proxy.log().iter().any(|entry| entry.is_request(OpKind::Write)));
}

// --- events -----------------------------------------------------------------------------------

#[tokio::test]
async fn an_event_comes_twice() {
    let (proxy, conn, witness, root) = through().await;
    let mut tree = conn.watch_tree(&root).await.unwrap();
    proxy.duplicate_event();
    witness.set(&root, "new", Version::Any).await.unwrap();
    for _ in 0..2 {
        match soon("the event", tree.next()).await.unwrap() {
            TreeEvent::Changed(event) => assert_eq!(event.kind, EventKind::DataChanged),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(proxy.fault_counts().doubled, 1);
}

// --- sessions ---------------------------------------------------------------------------------

#[tokio::test]
async fn a_false_expiry_does_not_end_the_session() {
    let (proxy, conn, witness, root) = through().await;
    let path = format!("{root}/mine");
    conn.create(&path, "", Mode::Ephemeral).await.unwrap();
    let old = conn.session("/").await.unwrap();
    proxy.fake_expiry();
    proxy.until(|counts| counts.false_expirations == 1).await;
    assert!(witness.exists(&path).await.unwrap().is_some(), "the server still has the session");
    let new = soon("a new session", another(&conn, old.id())).await.unwrap();
    assert_eq!(new.generation(), old.generation() + 1);
}

#[tokio::test]
async fn end_sessions_deletes_ephemeral_nodes() {
    let (proxy, conn, witness, root) = through().await;
    let path = format!("{root}/mine");
    conn.create(&path, "", Mode::Ephemeral).await.unwrap();
    let old = conn.session("/").await.unwrap();
    assert_eq!(proxy.end_sessions().await.unwrap(), 1);
    assert_eq!(proxy.fault_counts().ended, 1);
    assert_eq!(witness.exists(&path).await.unwrap(), None);
    let new = soon("a new session", another(&conn, old.id())).await.unwrap();
    assert_eq!(new.generation(), old.generation() + 1);
}

/// Waits for a session other than `id`.
async fn another(conn: &ZkConn, id: i64) -> Result<Session, Error> {
    loop {
        match conn.session("/").await {
            Ok(session) if session.id() == id => tokio::task::yield_now().await,
            other => return other,
        }
    }
}

// --- servers ----------------------------------------------------------------------------------

#[tokio::test]
async fn a_dropped_ensemble_stops_its_servers() {
    let ensemble = Ensemble::start(1).await.unwrap();
    assert_eq!(ensemble.until_one_leads().await, 1);
    let addr = ensemble.addrs();
    ensemble.stop(1);
    drop(ensemble);
    servers::ask(&addr, "srvr").await.unwrap_err();
}

/// So a program that starts cells can hold a lock, or its output can be read to the end.
#[test]
fn servers_inherit_no_open_files() {
    let run = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(fresh_root());
    std::fs::create_dir_all(&run).unwrap();
    std::fs::write(run.join("map"), "one 1").unwrap();
    let script = |line: &str| {
        let mut script = std::process::Command::new("bash");
        script.args(["-c", line]).current_dir(env!("ZKCELLS_REPOSITORY"));
        script.env("ZKCELLS_RUN", &run).env("ZKCELLS_MAP", run.join("map"));
        script.output().unwrap()
    };
    let up = script(r#"exec 7>"$ZKCELLS_RUN/held"; cells/up"#);
    let pid = std::fs::read_to_string(run.join("one/1/pid")).unwrap();
    let open: Vec<_> = std::fs::read_dir(format!("/proc/{}/fd", pid.trim()))
        .unwrap()
        .filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok())
        .collect();
    let down = script("cells/down");
    std::fs::remove_dir_all(&run).unwrap();
    assert!(up.status.success() && down.status.success(), "{up:?} {down:?}");
    let log = run.join("one/1/server.log");
    assert!(open.contains(&log), "{open:?}");
    let theirs = ["held", "lock"].map(|name| run.join(name));
    assert!(!open.iter().any(|file| theirs.contains(file)), "{open:?}");
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn a_black_hole_delivers_requests_of_closed_connections_later() {
        let (proxy, conn, witness, root) = through_with(Duration::from_secs(4)).await;
        let path = format!("{root}/x");
        let (_, made) = witness.exists_watch(&path).await.unwrap();
        // A session that moves to another connection ends the old one.
        proxy.refuse();
        proxy.black_hole(Direction::Both);
        let session = conn.session("/").await.unwrap();
        let create = conn.create(&path, "", Mode::Persistent).start();
        broken(&session).await;
        assert_eq!(witness.exists(&path).await.unwrap(), None);
        proxy.heal();
        soon("the node", made).await;
        drop(create);
    }

    #[tokio::test]
    async fn a_late_event_comes_after_a_reply_that_shows_its_change() {
        let (proxy, conn, witness, root) = through().await;
        let (_, mut watch) = conn.get_watch(&root).await.unwrap();
        proxy.late_event(Duration::from_millis(1500));
        witness.set(&root, "new", Version::Any).await.unwrap();
        assert_eq!(conn.get(&root).await.unwrap().data, "new");
        assert!((&mut watch).now_or_never().is_none(), "not yet");
        assert_eq!(proxy.fault_counts().late, 0);
        assert_eq!(soon("the event", watch).await.kind, EventKind::DataChanged);
        assert_eq!(proxy.fault_counts().late, 1);
    }

    #[tokio::test]
    async fn a_stopped_server_replies_after_it_continues() {
        let ensemble = ensemble().await;
        let conn = connect(ensemble.addr(1)).await;
        ensemble.stop(1);
        assert_eq!(timed_out_read(&conn, "/").await, ErrorKind::Timeout);
        assert!(ensemble.ask(1, "srvr").await.is_none());
        ensemble.cont(1);
        conn.get("/").await.unwrap();
        ensemble.until_serving(1).await;
    }

    #[tokio::test]
    async fn a_killed_leader_rejoins_as_a_follower() {
        let ensemble = ensemble().await;
        let conn = ZkConn::connect(&ensemble.addrs(), SessionOptions::default()).await.unwrap();
        let root = format!("/{}", fresh_root());
        conn.create(&root, "", Mode::Ephemeral).await.unwrap();
        let id = conn.session("/").await.unwrap().id();
        let old = ensemble.kill_leader().await;
        assert!(!ensemble.serves(old).await);
        let new = ensemble.until_another_leads(old).await;
        assert_ne!(new, old);
        conn.set(&root, "still here", Version::Any).await.unwrap();
        assert_eq!(conn.session("/").await.unwrap().id(), id);
        assert!(ensemble.sessions().await.unwrap().contains(&id));
        ensemble.restart(old);
        ensemble.until_serving(old).await;
        assert_eq!(ensemble.info(old).await.unwrap().mode, servers::Mode::Follower);
        let back = connect(ensemble.addr(old)).await;
        back.sync("/").await.unwrap();
        assert_eq!(back.get(&root).await.unwrap().data, "still here");
    }

    #[tokio::test]
    async fn an_isolated_follower_serves_expired_sessions() {
        let ensemble = ensemble().await;
        let timeout = Duration::from_secs(2);
        again_after_stall(&ensemble.addrs(), timeout, async || {
            // An earlier attempt may have left its fault.
            heal(&ensemble).await;
            let leader = ensemble.until_one_leads().await;
            let follower = leader % 3 + 1;
            let witness = connect(ensemble.addr(leader)).await;
            let conn = connect_with(ensemble.addr(follower), timeout).await;
            let root = format!("/{}", fresh_root());
            conn.create(&root, "", Mode::Ephemeral).await.unwrap();
            let id = conn.session("/").await.unwrap().id();
            until("this session alone", || async { ensemble.connected(follower).await == [id] })
                .await;
            witness.sync("/").await.unwrap();
            let (_, gone) = witness.exists_watch(&root).await.unwrap();
            ensemble.cut_from_peers(follower);
            ensemble.until_ended(id).await;
            assert_eq!(soon("the end", gone).await.kind, EventKind::Deleted);
            assert!(
                conn.exists(&root).await.unwrap().is_some(),
                "the isolated server still has it"
            );
            assert!(ensemble.held() > 0);
            ensemble.join_peers(follower);
        })
        .await;
    }

    #[tokio::test]
    async fn an_isolated_leader_is_replaced() {
        let ensemble = ensemble().await;
        let old = ensemble.until_one_leads().await;
        let held = ensemble.held();
        ensemble.cut_from_peers(old);
        let new = ensemble.until_another_leads(old).await;
        connect(ensemble.addr(new)).await.sync("/").await.unwrap();
        assert!(ensemble.held() > held);
        ensemble.join_peers(old);
        ensemble.until_serving(old).await;
        assert_eq!(ensemble.leader().await, Some(new));
    }

    /// See `cells/Server.java`.
    #[tokio::test]
    async fn an_idle_server_checks_for_missed_requests() {
        let ensemble = ensemble().await;
        let settings = ensemble.ask(1, "conf").await.unwrap();
        let data = settings.lines().find_map(|line| line.strip_prefix("dataDir=")).unwrap();
        let pid = std::fs::read_to_string(format!("{data}/../../pid")).unwrap();
        let wake_ups = || -> u64 {
            let threads =
                std::fs::read_dir(format!("/proc/{}/task", pid.trim())).unwrap().flatten();
            let mut all = threads.flat_map(|it| std::fs::read_to_string(it.path().join("status")));
            let status = all.find(|it| it.starts_with("Name:\tCommitProcessor")).unwrap();
            let count = status.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"));
            count.unwrap().trim().parse().unwrap()
        };
        // Sessions that end meanwhile cause some.
        let enough = wake_ups() + 40;
        until("the wake-ups", || async { wake_ups() >= enough }).await;
    }

    #[tokio::test]
    async fn servers_count_watches_and_connections() {
        let ensemble = ensemble().await;
        let conn = connect(ensemble.addr(2)).await;
        let before = ensemble.watches(2).await.unwrap();
        let (_, watch) = conn.exists_watch("/none").await.unwrap();
        assert_eq!(ensemble.watches(2).await.unwrap(), before + 1);
        drop(watch);
        let id = conn.session("/").await.unwrap().id();
        assert_eq!(ensemble.connected(2).await.iter().filter(|own| **own == id).count(), 1);
        conn.close().await.unwrap();
        ensemble.until_ended(id).await;
    }
}
