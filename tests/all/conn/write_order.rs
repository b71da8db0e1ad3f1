//! Queued writes take effect as a prefix, and a lost reply delays the connection only briefly.
//!
//! The contract suite has the basic cases for each kind of connection.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use zkcells::recipes::{Counter, Lock, Queue, Released};
use zkcells::{
    Acl, Cells, Conn, ConnExt as _, CreateOptions, ErrorKind, Intercept, MemoryConn, MetaConn,
    Mode, Multi, Pending, Result, ScopedConn, SessionState, Version, ZkConn, tree,
};
use zkcells_test_server::Server;
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::history::{Fault, History};
use zkcells_testkit::proxy::{Direction, FaultProxy, OpKind};

use crate::support::clients::{PATIENT, connect};
use crate::support::table::Table;
use crate::support::{LIMIT, disconnect, soon, until};

/// A connection through a proxy to one of three real servers, below a new node with `/data` and `/ready`.
///
/// Its session has an ephemeral node, so a lost `set` of any version has an unknown outcome.
async fn relayed() -> (FaultProxy, Arc<ZkConn>) {
    let proxy = FaultProxy::start(&first_server()).await.unwrap();
    let conn = connect(&format!("{}/{}", proxy.addr(), fresh_root()), PATIENT).await;
    conn.create("/", "", Mode::Persistent).await.unwrap();
    prepare(&conn).await;
    (proxy, conn)
}

fn first_server() -> String {
    LocalCells::up().unwrap().addrs("global").unwrap().split(',').next().unwrap().to_string()
}

/// The connect string of `conn`, with its chroot.
fn address_of(conn: &ZkConn) -> String {
    conn.to_string().replace("zk(", "").replace(')', "")
}

async fn prepare(conn: &dyn Conn) {
    conn.create("/member", "", Mode::Ephemeral).await.unwrap();
    for path in ["/data", "/ready"] {
        conn.create(path, "old", Mode::Persistent).await.unwrap();
    }
}

async fn in_memory() -> Arc<MemoryConn> {
    let conn = Arc::new(MemoryConn::new());
    prepare(&conn).await;
    conn
}

fn failure<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|err| err.kind())
}

#[tokio::test]
async fn a_ready_node_is_not_set_if_the_data_before_it_was_lost() {
    let (proxy, real) = relayed().await;
    proxy.drop_request(OpKind::Set);
    let memory = in_memory().await;
    memory.drop_request(OpKind::Set);
    for conn in [&real as &dyn Conn, &memory] {
        let data = conn.set("/data", "new", Version::Any).start();
        let ready = conn.set("/ready", "new", Version::Exact(0)).start();
        assert_eq!(failure(data.await), Some(ErrorKind::OutcomeUnknown), "{conn}");
        assert!(ready.await.is_err(), "{conn}");
        assert_eq!(conn.get("/ready").await.unwrap().data, "old", "{conn}");
        conn.set("/ready", "later", Version::Exact(0)).await.unwrap();
    }
}

#[tokio::test]
async fn writes_that_wait_behind_a_lost_one_are_not_sent_unless_they_are_independent() {
    let (proxy, conn) = relayed().await;
    let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
    proxy.refuse();
    proxy.drop_request(OpKind::Set);
    let data = conn.set("/data", "new", Version::Any).start();
    proxy.until(|counts| counts.refused > 0).await;
    let ready = conn.set("/ready", "new", Version::Any).start();
    let independent = ScopedConn::new(conn.clone())
        .with_reordering()
        .create("/other", "", Mode::Persistent)
        .start();
    let accept = async { proxy.accept() };
    let (released, ()) = tokio::join!(guard.release(), accept);
    assert_eq!(released, Released::Released);
    independent.await.unwrap();
    assert_eq!(failure(data.await), Some(ErrorKind::OutcomeUnknown));
    assert_eq!(failure(ready.await), Some(ErrorKind::NotSent));
    assert_eq!(conn.get("/ready").await.unwrap().data, "old");
}

#[tokio::test]
async fn a_write_that_times_out_in_an_outage_stops_those_behind_it() {
    let (proxy, conn) = relayed().await;
    disconnect(&proxy, &conn).await;
    let impatient = ScopedConn::new(conn.clone()).with_timeout(Duration::from_millis(100));
    let data = impatient.set("/data", "new", Version::Any).start();
    let ready = ScopedConn::new(conn.clone())
        .with_timeout(LIMIT)
        .set("/ready", "new", Version::Any)
        .start();
    assert_eq!(failure(data.await), Some(ErrorKind::NotSent));
    proxy.accept();
    assert_eq!(failure(ready.await), Some(ErrorKind::NotSent));
}

#[tokio::test]
async fn a_lost_write_stops_those_behind_it_even_if_its_caller_is_gone() {
    let conn = in_memory().await;
    conn.refuse();
    conn.drop_request(OpKind::Set);
    let data = conn.set("/data", "new", Version::Any).start();
    let ready = conn.set("/ready", "new", Version::Any).start();
    drop(data);
    conn.accept();
    assert_eq!(failure(ready.await), Some(ErrorKind::NotSent));
}

#[tokio::test]
async fn an_error_that_is_never_awaited_stops_only_one_write_of_its_own_task() {
    let conn = in_memory().await;
    conn.drop_request(OpKind::Set);
    let _forgotten = conn.set("/data", "new", Version::Any).start();
    let set = |conn: Arc<MemoryConn>| async move { conn.set("/ready", "", Version::Any).await };
    tokio::spawn(set(conn.clone())).await.unwrap().unwrap();
    assert_eq!(failure(set(conn.clone()).await), Some(ErrorKind::NotSent));
    set(conn).await.unwrap();
}

#[tokio::test]
async fn writes_that_are_proved_applied_stop_nothing() {
    let (proxy, conn) = relayed().await;
    let witness =
        connect(&address_of(&conn).replace(&proxy.addr(), &first_server()), PATIENT).await;
    proxy.black_hole(Direction::ToClient);
    // The check of the first needs one round trip more, because its id is in its data.
    let with_id = CreateOptions::from(Mode::Persistent).with_id("mine");
    let parent = conn.create("/parent", "mine", with_id.clone()).start();
    let child = conn.create("/parent/mine", "", with_id).start();
    until("the writes", || async { witness.exists("/parent/mine").await.unwrap().is_some() }).await;
    disconnect(&proxy, &conn).await;
    let ready = conn.set("/ready", "new", Version::Any).start();
    proxy.heal();
    proxy.accept();
    tokio::try_join!(parent, child, ready).unwrap();
}

#[tokio::test]
async fn a_read_is_not_repeated_behind_a_later_write_to_its_node() {
    let (proxy, conn) = relayed().await;
    let witness =
        connect(&address_of(&conn).replace(&proxy.addr(), &first_server()), PATIENT).await;
    proxy.black_hole(Direction::ToClient);
    let same = conn.get("/data").start();
    let parent = conn.children("/").start();
    let other = conn.get("/ready").start();
    let _set = conn.set("/data", "new", Version::Any).start();
    let _check = conn.multi(Multi::new().check("/ready", Version::Any)).start();
    let _set_child = conn.set("/ready/child", "", Version::Any).start();
    let _create = conn.create("/new", "", Mode::Persistent).start();
    until("the writes", || async { witness.exists("/new").await.unwrap().is_some() }).await;
    disconnect(&proxy, &conn).await;
    proxy.heal();
    proxy.accept();
    assert_eq!(failure(same.await), Some(ErrorKind::ConnectionLoss));
    assert_eq!(failure(parent.await), Some(ErrorKind::ConnectionLoss));
    assert_eq!(other.await.unwrap().data, "old");
}

#[tokio::test]
async fn a_write_ahead_of_one_of_unknown_outcome_is_sent_again() {
    let (proxy, conn) = relayed().await;
    proxy.black_hole(Direction::ToServer);
    proxy.clear_log();
    let data = conn.set("/data", "new", Version::Exact(0)).start();
    let ready = conn.set("/ready", "new", Version::Any).start();
    until_sent(&proxy, OpKind::Set, 2).await;
    proxy.cut();
    proxy.heal();
    data.await.unwrap();
    assert_eq!(failure(ready.await), Some(ErrorKind::OutcomeUnknown));
}

#[tokio::test]
async fn a_lost_write_is_checked_if_the_servers_change_while_watches_are_restored() {
    let (proxy, conn) = relayed().await;
    let session = conn.session("/").await.unwrap();
    let _watch = conn.get_watch("/ready").await.unwrap();
    proxy.black_hole(Direction::ToServer);
    proxy.clear_log();
    let patient = ScopedConn::new(conn.clone()).with_timeout(LIMIT * 10);
    let lost = patient.set("/data", "new", Version::Exact(0)).start();
    until_sent(&proxy, OpKind::Set, 1).await;
    disconnect(&proxy, &conn).await;
    proxy.heal();
    proxy.round_trip(Duration::from_millis(200));
    proxy.accept();
    until("the reconnect", || async { session.state() == SessionState::Connected }).await;
    let direct = address_of(&conn).replace(&proxy.addr(), &first_server());
    assert!(conn.move_to(direct.parse().unwrap()));
    soon("the write", lost).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_lost_write_stops_neither_ensure_path_nor_a_new_counter() {
    let conn = in_memory().await;
    conn.swallow_reply(OpKind::Set);
    let lost = conn.set("/data", "new", Version::Any).start();
    tree::ensure_path(&conn, "/dir").await.unwrap();
    Counter::new(conn.clone(), "/count").add(1).await.unwrap();
    assert_eq!(failure(lost.await), Some(ErrorKind::OutcomeUnknown));
}

async fn until_sent(proxy: &FaultProxy, kind: OpKind, count: usize) {
    let sent = || proxy.log().iter().filter(|entry| entry.is_request(kind)).count();
    until("the requests", || async { sent() >= count }).await;
}

#[tokio::test]
async fn a_rejected_write_is_not_repeated_after_a_later_one_has_removed_its_obstacle() {
    let conn = in_memory().await;
    conn.create("/data/child", "", Mode::Persistent).await.unwrap();
    conn.delay(Duration::from_secs(5));
    let parent = conn.delete("/data", Version::Any).start();
    let child = conn.delete("/data/child", Version::Any).start();
    conn.delay(Duration::ZERO);
    conn.cut();
    assert!(parent.await.is_err());
    assert_eq!(failure(child.await), Some(ErrorKind::OutcomeUnknown));
    assert!(conn.exists("/data").await.unwrap().is_some());
}

#[tokio::test]
async fn a_lost_write_does_not_stop_another_cell_in_the_same_session() {
    let tree = r#"{"/zk/nyc/data": "", "/zk/sjc/data": ""}"#;
    let server = Server::memory().with_tree(tree).unwrap().bind("127.0.0.1:0").await.unwrap();
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let cells = Cells::builder().cell("nyc", proxy.addr()).cell("sjc", proxy.addr());
    let conn = MetaConn::new(cells.local_cell("nyc").build().unwrap());
    for path in ["/zk/nyc/data", "/zk/sjc/data"] {
        conn.get(path).await.unwrap();
    }
    assert_eq!(proxy.sessions().len(), 1);
    proxy.drop_request(OpKind::SetAcl);
    let lost = conn.set_acl("/zk/nyc/data", Acl::open(), Version::Any).start();
    let other_cell = conn.set("/zk/sjc/data", "new", Version::Exact(0)).start();
    let alias = conn.set("/zk/local/data", "new", Version::Exact(0)).start();
    other_cell.await.unwrap();
    assert!(alias.await.is_err());
    assert_eq!(failure(lost.await), Some(ErrorKind::OutcomeUnknown));
}

#[tokio::test]
async fn the_history_checker_catches_writes_that_ignore_the_order() {
    let faults = async |wrap: fn(Arc<MemoryConn>) -> Arc<dyn Conn>| {
        let memory = Arc::new(MemoryConn::new());
        memory.create("/member", "", Mode::Ephemeral).await.unwrap();
        let history = History::new();
        let conn = history.conn(wrap(memory.clone()));
        conn.create("/data", "old", Mode::Persistent).await.unwrap();
        memory.drop_request(OpKind::Set);
        let data = conn.set("/data", "new", Version::Any).start();
        let ready = conn.create("/ready", "", Mode::Persistent).start();
        drop(tokio::join!(data, ready));
        conn.sync("/data").await.unwrap();
        conn.get("/data").await.unwrap();
        history.check().violations.iter().map(|violation| violation.fault).collect::<Vec<_>>()
    };
    assert_eq!(faults(|conn| conn).await, []);
    assert_eq!(
        faults(|conn| Arc::new(ScopedConn::new(conn).with_reordering())).await,
        [Fault::NotAPrefix]
    );
}

#[tokio::test]
async fn memory_and_three_real_servers_resend_the_same_writes() {
    let (proxy, real) = relayed().await;
    let memory = in_memory().await;
    let outcomes = async |conn: &dyn Conn, lose: &dyn Fn()| {
        let mut outcomes = Vec::new();
        for write in 0..5 {
            // Without this, the connection knows too few zxids to prove anything.
            conn.set("/ready", "", Version::Any).await.unwrap();
            lose();
            outcomes.push(match write {
                0 => failure(conn.set("/data", "new", Version::Any).await),
                1 => failure(conn.set("/data", "new", Version::Exact(0)).await),
                2 => failure(conn.create("/plain", "", Mode::Persistent).await),
                3 => failure(conn.create("/own", "", Mode::Ephemeral).await),
                _ => failure(conn.delete("/data", Version::Any).await),
            });
        }
        outcomes
    };
    let unknown = Some(ErrorKind::OutcomeUnknown);
    let expected = [unknown, None, unknown, None, unknown];
    assert_eq!(outcomes(&real, &|| proxy.drop_request(OpKind::Write)).await, expected);
    assert_eq!(outcomes(&memory, &|| memory.drop_request(OpKind::Write)).await, expected);
}

#[tokio::test]
async fn a_cell_without_local_sessions_resends_a_write_that_shows_no_effect() {
    let (proxy, direct) = relayed().await;
    let cell = json!({"addrs": address_of(&direct), "root": "/", "local_sessions": false});
    let cells = Cells::builder().config_json(json!({"nyc": cell}).to_string()).local_cell("nyc");
    let conn = MetaConn::new(cells.build().unwrap());
    conn.create("/zk/nyc/other-member", "", Mode::Ephemeral).await.unwrap();
    proxy.drop_request(OpKind::Set);
    assert_eq!(conn.set("/zk/nyc/data", "new", Version::Any).await.unwrap().version, 1);
    assert_eq!(proxy.fault_counts().dropped, 1);
}

#[tokio::test]
async fn only_a_large_write_is_given_up_after_two_resends() {
    for (bytes, losses, expected) in
        [(9000, 2, None), (9000, 3, Some(ErrorKind::NotSent)), (8000, 5, None)]
    {
        let conn = MemoryConn::new();
        conn.create("/data", "", Mode::Persistent).await.unwrap();
        for _ in 0..losses {
            conn.drop_request(OpKind::Set);
        }
        assert_eq!(failure(conn.set("/data", vec![0; bytes], Version::Any).await), expected);
    }
}

#[tokio::test]
async fn a_write_above_the_limit_of_the_server_fails_no_large_write_of_another_task() {
    let proxy = FaultProxy::start(&crate::support::servers::nyc()).await.unwrap();
    let options = zkcells::SessionOptions::default().with_max_request(4 << 20);
    let real = ZkConn::new(&format!("{}/{}", proxy.addr(), fresh_root()), options).unwrap();
    let conn = ScopedConn::new(real.clone()).with_timeout(LIMIT).with_idempotence();
    conn.create("/", "", Mode::Persistent).await.unwrap();
    disconnect(&proxy, &real).await;
    let oversized = conn.set("/", vec![0; 1_200_000], Version::Any).start();
    let other = std::thread::spawn(move || conn.set("/", vec![0; 20_000], Version::Any).start());
    let other = other.join().unwrap();
    proxy.accept();
    let err = oversized.await.unwrap_err();
    assert!(err.to_string().contains("jute.maxbuffer"), "{err}");
    assert_eq!(proxy.log().iter().filter(|entry| entry.bytes > 1_200_000).count(), 3);
    other.await.unwrap();
}

fn creates(count: usize) -> Multi {
    (0..count).fold(Multi::new(), |ops, n| ops.create(format!("/data/{n}"), "", Mode::Persistent))
}

/// The reads that have reached `proxy`, each as its number of nodes.
fn reads(proxy: &FaultProxy) -> Vec<usize> {
    let log = proxy.log();
    log.iter().filter(|entry| entry.is_request(OpKind::Read)).map(|it| it.paths.len()).collect()
}

#[tokio::test]
async fn the_nodes_of_a_lost_multi_are_read_in_batches() {
    let (proxy, conn) = relayed().await;
    let conn = ScopedConn::new(conn).with_timeout(LIMIT);
    proxy.swallow_reply(OpKind::Multi);
    proxy.clear_log();
    assert_eq!(failure(conn.multi(creates(500)).await), Some(ErrorKind::OutcomeUnknown));
    let reads = reads(&proxy);
    assert!(reads.len() <= 40 && reads.iter().sum::<usize>() <= 510, "{reads:?}");
    assert_eq!(tree::remove_all(&conn, "/data").await.unwrap(), 501);
}

#[tokio::test]
async fn the_check_of_a_lost_write_ends_at_its_deadline() {
    let (proxy, conn) = relayed().await;
    // The whole check would take 30 s.
    proxy.round_trip(Duration::from_millis(300));
    proxy.swallow_reply(OpKind::Multi);
    proxy.clear_log();
    let lost = ScopedConn::new(conn.clone())
        .with_timeout(Duration::from_secs(5))
        .multi(creates(3200))
        .start();
    assert_eq!(failure(lost.await), Some(ErrorKind::OutcomeUnknown));
    let patient = ScopedConn::new(conn).with_timeout(LIMIT);
    soon("the next reply", patient.get("/ready").start()).await.unwrap();
    let nodes: usize = reads(&proxy).iter().sum();
    assert!(nodes < 1600, "{nodes}");
}

#[tokio::test]
async fn idempotent_writes_survive_a_lost_request_or_reply() {
    let failures = async |conn: Arc<dyn Conn>, lose: &dyn Fn()| {
        let plain = ScopedConn::new(conn).with_timeout(LIMIT);
        let conn = plain.clone().with_idempotence();
        let mut failures = Vec::new();
        for write in 0..14_u8 {
            lose();
            let failed = match write {
                0 => {
                    let created = conn.create("/pair", "first", Mode::Persistent).start();
                    let set = conn.set("/pair", "second", Version::Any).start();
                    failure(tokio::try_join!(created, set))
                }
                1 => failure(conn.set("/data", "second", Version::Any).await),
                2 => failure(conn.create("/plain", "", Mode::Persistent).await),
                3 => failure(conn.create("/own", "", Mode::Ephemeral).await),
                4 => failure(conn.set_acl("/data", Acl::open(), Version::Any).await),
                5 => failure(conn.multi(Multi::new().set("/data", "", Version::Any)).await),
                6 => failure(conn.delete("/data", Version::Any).await),
                7 => failure(tree::put(&conn, "/plain", "new", Mode::Persistent).await),
                8 => failure(tree::create_all(&conn, "/leaf", "", Mode::Persistent).await),
                9 => failure(tree::put(&conn, "/absent", "", Mode::Persistent).await),
                10 => failure(tree::create_all(&conn, "/dir/leaf", "", Mode::Persistent).await),
                11 => failure(conn.create("/ready", "", Mode::Persistent).await),
                12 => failure(conn.delete("/dir", Version::Any).await),
                // The control.
                _ => failure(plain.create("/n-", "", Mode::PersistentSequential).await),
            };
            failures.extend(failed.map(|kind| (write, kind)));
        }
        failures
    };
    let expected =
        [(11, ErrorKind::NodeExists), (12, ErrorKind::NotEmpty), (13, ErrorKind::OutcomeUnknown)];
    let (proxy, real) = relayed().await;
    assert_eq!(failures(real, &|| proxy.drop_request(OpKind::Write)).await, expected);
    let (proxy, real) = relayed().await;
    assert_eq!(failures(real, &|| proxy.swallow_reply(OpKind::Write)).await, expected);
    let memory = in_memory().await;
    assert_eq!(failures(memory.clone(), &|| memory.drop_request(OpKind::Write)).await, expected);
    let memory = in_memory().await;
    assert_eq!(failures(memory.clone(), &|| memory.swallow_reply(OpKind::Write)).await, expected);
}

#[tokio::test]
async fn an_idempotent_delete_is_not_repeated_on_the_node_of_a_successor() {
    let hidden = vec![Acl::new(zkcells::Perms::ALL, "ip", "192.0.2.1")];
    for (path, successor) in [
        ("/member", CreateOptions::from(Mode::Ephemeral)),
        ("/member", Mode::Persistent.into()),
        ("/member", CreateOptions::from(Mode::Ephemeral).with_acl(hidden)),
        ("/unconfirmed", Mode::Ephemeral.into()),
    ] {
        let (proxy, real) = relayed().await;
        let address = address_of(&real).replace(&proxy.addr(), &first_server());
        let other = connect(&address, PATIENT).await;
        let conn = ScopedConn::new(real).with_timeout(LIMIT);
        proxy.swallow_reply(OpKind::Create);
        conn.create("/unconfirmed", "", Mode::Ephemeral).await.unwrap_err();
        proxy.refuse();
        proxy.swallow_reply(OpKind::Delete);
        let deleted = conn.clone().with_idempotence().delete(path, Version::Any).start();
        proxy.until(|counts| counts.swallowed == 2).await;
        other.create(path, "", successor.clone()).await.unwrap();
        proxy.accept();
        assert_eq!(failure(deleted.await), Some(ErrorKind::OutcomeUnknown), "{path} {successor:?}");
        other.delete(path, Version::Any).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_idempotent_write_is_not_resent_after_its_session() {
    for event in ["nothing", "expiry", "release"] {
        let conn = in_memory().await;
        let other = conn.ensemble().connect();
        let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
        conn.delay(LIMIT);
        let set = ScopedConn::new(conn.clone())
            .with_idempotence()
            .set("/data", "ours", Version::Any)
            .start();
        if event == "release" {
            tokio::spawn(async move { drop(guard) }).await.unwrap();
        }
        conn.lose_connection();
        conn.delay(Duration::ZERO);
        if event == "expiry" {
            conn.expire();
        }
        other.set("/data", "theirs", Version::Any).await.unwrap();
        conn.accept();
        let is_resent = matches!(event, "nothing" | "release");
        assert_eq!(
            failure(set.await),
            (!is_resent).then_some(ErrorKind::OutcomeUnknown),
            "{event}"
        );
        assert_eq!(other.get("/data").await.unwrap().data == "ours", is_resent, "{event}");
    }
}

#[tokio::test]
async fn a_release_waits_for_idempotent_writes_without_stalling_other_tasks() {
    let check = async |conn: Arc<dyn Conn>, other: &dyn Conn, hold: &dyn Fn(), cut: &dyn Fn()| {
        let conn = ScopedConn::new(conn).with_timeout(LIMIT).with_idempotence();
        let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
        let node = guard.path().clone();
        hold();
        let earlier = conn.set("/data", "earlier", Version::Any).start();
        tokio::spawn(async move { drop(guard) }).await.unwrap();
        let later = conn.set("/ready", "later", Version::Any).start();
        until("the later write", || async { other.get("/ready").await.unwrap().data == "later" })
            .await;
        assert!(other.exists(&node).await.unwrap().is_some());
        other.set("/data", "theirs", Version::Any).await.unwrap();
        cut();
        tokio::try_join!(earlier, later).unwrap();
        until("the release", || async { other.exists(&node).await.unwrap().is_none() }).await;
    };
    let memory = in_memory().await;
    let cut = || {
        memory.delay(Duration::ZERO);
        memory.cut();
    };
    check(memory.clone(), &memory.ensemble().connect(), &|| memory.delay(LIMIT), &cut).await;

    let (proxy, real) = relayed().await;
    let other = connect(&address_of(&real).replace(&proxy.addr(), &first_server()), PATIENT).await;
    let cut = || {
        proxy.cut();
        proxy.heal();
    };
    check(real, &other, &|| proxy.black_hole(Direction::ToClient), &cut).await;
}

#[tokio::test(start_paused = true)]
async fn a_release_waits_for_the_writes_of_helpers_unless_they_are_dropped() {
    let mut table = Table::default();
    for helper in ["retry_change", "ensure_path", "remove_all"] {
        for is_dropped in [false, true] {
            let memory = in_memory().await;
            let other = memory.ensemble().connect();
            let guard = Lock::new(memory.clone(), "/lock").acquire().await.unwrap();
            let node = guard.path().clone();
            let link = memory.clone();
            let conn = Intercept::new(memory.clone()).on(move |request| {
                if request.op.is_write() {
                    link.delay(LIMIT);
                }
                None
            });
            let writer = tokio::spawn(async move {
                match helper {
                    "ensure_path" => failure(tree::ensure_path(&conn, "/dir").await),
                    "remove_all" => failure(tree::remove_all(&conn, "/data").await),
                    _ => failure(
                        conn.retry_change("/data", Mode::Persistent, |_| Ok(Some("new"))).await,
                    ),
                }
            });
            until("the write", || async { memory.fault_counts().delayed > 0 }).await;
            if is_dropped {
                writer.abort();
                writer.await.unwrap_err();
            }
            drop(guard);
            let is_released = other.exists(&node).await.unwrap().is_none();
            table.check((helper, is_dropped), is_released, is_dropped);
            memory.delay(Duration::ZERO);
            memory.cut();
            until("the release", || async { other.exists(&node).await.unwrap().is_none() }).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn close_sends_a_release_that_waits() {
    let memory = in_memory().await;
    let conn = ScopedConn::new(memory.clone()).with_idempotence();
    conn.create("/held", "", Mode::Ephemeral).await.unwrap();
    memory.delay(LIMIT);
    let set = conn.set("/data", "", Version::Any).start();
    let released = conn.delete("/held", Version::Any).start();
    tokio::try_join!(conn.close(), set, released).unwrap();
}

#[tokio::test(start_paused = true)]
async fn idempotent_calls_are_resent_in_order() {
    let memory = in_memory().await;
    let conn = ScopedConn::new(memory.clone()).with_idempotence();
    memory.delay(LIMIT);
    let read = conn.get("/data").start();
    let deleted = conn.delete("/data", Version::Any).start();
    let created = conn.create("/data", "new", Mode::Persistent).start();
    memory.delay(Duration::ZERO);
    memory.cut();
    // The read is resent behind the delete, which was applied, and before the create, which has waited.
    assert_eq!(failure(read.await), Some(ErrorKind::NoNode));
    tokio::try_join!(deleted, created).unwrap();
    assert_eq!(conn.get("/data").await.unwrap().data, "new");
}

#[tokio::test(start_paused = true)]
async fn pipelined_idempotent_writes_to_one_node_end_as_without_a_fault() {
    const WRITES: [&str; 4] = ["create", "set", "multi", "delete"];
    fn send(conn: &dyn Conn, write: &str, path: &str, data: &str) -> Pending<()> {
        match write {
            "create" => conn.create(path, data, Mode::Persistent).start().and_then(|_| Ok(())),
            "set" => conn.set(path, data, Version::Any).start().and_then(|_| Ok(())),
            "multi" => {
                conn.multi(Multi::new().set(path, data, Version::Any)).start().and_then(|_| Ok(()))
            }
            _ => conn.delete(path, Version::Any).start(),
        }
    }
    let run = async |first: &str, second: &str, is_declared: bool, delay: Duration| {
        let memory = in_memory().await;
        let conn = ScopedConn::new(memory.clone()).with_idempotence();
        let path = if first == "create" { "/new" } else { "/data" };
        memory.delay(delay);
        let earlier = send(&conn, first, path, "first");
        let later_conn: &dyn Conn = if is_declared { &conn } else { &memory };
        let later = send(later_conn, second, path, "second");
        memory.delay(Duration::ZERO);
        memory.cut();
        let failures = [failure(earlier.await), failure(later.await)];
        (failures, conn.get(path).await.ok().map(|node| node.data))
    };
    let mut table = Table::default();
    for first in WRITES {
        for second in WRITES {
            for is_declared in [true, false] {
                let seen = run(first, second, is_declared, LIMIT).await;
                let expected = run(first, second, is_declared, Duration::ZERO).await;
                table.check((first, second, is_declared), seen, expected);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_waits_for_an_idempotent_write_delays_no_other_task() {
    let memory = in_memory().await;
    let other = memory.ensemble().connect();
    let conn = ScopedConn::new(memory.clone()).with_idempotence();
    memory.delay(LIMIT);
    let created = conn.create("/new", "first", Mode::Persistent).start();
    let _waiting = conn.set("/new", "second", Version::Any).start();
    tokio::spawn(async move { drop(conn.set("/new", "theirs", Version::Any).start()) })
        .await
        .unwrap();
    let node = other.get("/new").await.unwrap();
    assert_eq!((&node.data[..], node.stat.version), (&b"theirs"[..], 1));
    // The other task has hidden the result of the create, so the error must not deny it.
    memory.delay(Duration::ZERO);
    memory.cut();
    let err = created.await.unwrap_err();
    assert_eq!((err.kind(), err.may_have_applied()), (ErrorKind::NodeExists, true));
}

#[tokio::test]
async fn an_idempotent_connection_refuses_only_the_callers_unrepeatable_writes() {
    let conn = ScopedConn::new(in_memory().await).with_idempotence();
    let guard = Lock::new(conn.clone(), "/lock").acquire().await.unwrap();
    let exact = Version::Exact(0);
    let set = || Multi::new().set("/data", "", Version::Any);
    let refused = [
        failure(conn.create("/n-", "", Mode::PersistentSequential).await),
        failure(conn.set("/data", "", exact).await),
        failure(conn.set_acl("/data", Acl::open(), exact).await),
        failure(conn.delete("/data", exact).await),
        failure(conn.multi(set().check("/ready", exact)).await),
        failure(conn.multi(set().delete("/ready", Version::Any)).await),
        failure(guard.multi(creates(1)).await),
    ];
    assert_eq!(refused, [Some(ErrorKind::BadArguments); 7]);
    let accepted = [
        failure(conn.multi(Multi::new().check("/data", exact)).await),
        failure(guard.multi(set()).await),
        failure(conn.retry_change("/data", Mode::Persistent, |_| Ok(Some("new"))).await),
        failure(Counter::new(conn.clone(), "/count").add(1).await),
        failure(Queue::new(conn.clone(), "/queue").put("job").await),
        failure(tree::remove_all(&conn, "/queue").await),
    ];
    assert_eq!(accepted, [None; 6]);
}

mod real_time {
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::time::sleep;

    use super::*;
    use crate::support::shared::ensemble;

    const HANDLERS: usize = 200;
    const NODES: usize = 20;

    /// Returns a session with an ephemeral node, and creates the nodes of the handlers.
    async fn service(addrs: &str) -> Arc<ZkConn> {
        let conn = connect(&format!("{addrs}/{}", fresh_root()), PATIENT).await;
        conn.create("/", "", Mode::Persistent).await.unwrap();
        prepare(&conn).await;
        conn.multi(creates(NODES)).await.unwrap();
        conn
    }

    /// Lets handlers read and write until `fault` is over. Prints the counts, and returns the failed reads and writes.
    async fn failures(
        name: &str,
        conn: ScopedConn<Arc<ZkConn>>,
        fault: impl Future<Output = ()>,
    ) -> (usize, usize) {
        let is_over = Arc::new(AtomicBool::new(false));
        let start = |number: usize| {
            let conn = conn.clone();
            let is_over = is_over.clone();
            let path = format!("/data/{}", number % NODES);
            let lock = Lock::new(conn.clone(), format!("/lock-{number}"));
            tokio::spawn(async move {
                let mut rounds = Vec::new();
                while !is_over.load(Ordering::Relaxed) {
                    // Every fourth handler works under a lock, so some release is nearly always pending.
                    let _guard = if number.is_multiple_of(4) {
                        Some(lock.acquire().await.unwrap())
                    } else {
                        None
                    };
                    let read = failure(conn.get(&path).await);
                    let write = failure(conn.set(&path, number.to_string(), Version::Any).await);
                    rounds.push((read, write));
                }
                rounds
            })
        };
        let handlers: Vec<_> = (0..HANDLERS).map(start).collect();
        sleep(Duration::from_secs(1)).await;
        fault.await;
        is_over.store(true, Ordering::Relaxed);
        let rounds = futures::future::try_join_all(handlers).await.unwrap().concat();
        let reads = rounds.iter().filter(|(read, _)| read.is_some()).count();
        let writes = rounds.iter().filter(|(_, write)| write.is_some()).count();
        println!("{name}: {reads} reads and {writes} writes failed, of {} each", rounds.len());
        (reads, writes)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn restarts_of_the_leader_fail_no_read_and_no_idempotent_write() {
        let ensemble = ensemble().await;
        let conn = ScopedConn::new(service(&ensemble.addrs()).await).with_timeout(LIMIT);
        let restarts = async || {
            for _ in 0..3 {
                let leader = ensemble.kill_leader().await;
                ensemble.until_another_leads(leader).await;
                ensemble.mend().await;
                sleep(Duration::from_secs(1)).await;
            }
        };
        let (reads, writes) = failures("undeclared", conn.clone(), restarts()).await;
        assert_eq!(reads, 0);
        assert!(writes > 0, "the restarts affected no write");
        assert_eq!(failures("idempotent", conn.with_idempotence(), restarts()).await, (0, 0));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_short_deadlines_of_one_handler_fail_no_other() {
        let proxy = FaultProxy::start(&first_server()).await.unwrap();
        let conn = ScopedConn::new(service(&proxy.addr()).await).with_timeout(LIMIT);
        proxy.round_trip(Duration::from_millis(40));
        let impatient = conn.clone().with_timeout(Duration::from_millis(30));
        let timeouts = async {
            let mut missed = 0;
            for _ in 0..50 {
                missed += usize::from(impatient.set("/ready", "", Version::Any).await.is_err());
                sleep(Duration::from_millis(70)).await;
            }
            println!("the impatient handler missed {missed} deadlines");
            assert!(missed > 0);
        };
        assert_eq!(failures("other handlers", conn, timeouts).await, (0, 0));
    }
}
