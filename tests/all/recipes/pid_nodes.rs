//! A PID node knows its state without renewals: from its session, its watch and its own reads.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use zkcells::conn::plumbing::{LeaveWatch, Op};
use zkcells::naming::{self, ServiceEntry};
use zkcells::recipes::{Group, PidLoss, PidNode, PidPolicy, PidState, Released};
use zkcells::{
    Acl, ConnExt as _, ErrorKind, MemoryConn, MemoryEnsemble, Mode, Multi, Perms, SessionOptions,
    Version, ZkConn,
};
use zkcells_test_server::Server;
use zkcells_testkit::Spy;
use zkcells_testkit::proxy::{FaultProxy, OpKind};

use crate::support::servers::proxy_to;
use crate::support::{all_replied, soon, until};

const PATH: &str = "/pid";
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(start_paused = true)]
async fn a_guard_is_suspended_from_a_disconnect_until_a_read_has_found_its_node() {
    let conn = MemoryConn::new();
    let guard = PidNode::new(conn.clone(), PATH).hold().await.unwrap();
    let token = guard.token();
    let mut states = guard.states();
    assert_eq!(states.next().await, Some(PidState::Held));
    conn.lose_connection();
    assert_eq!((guard.state(), guard.token()), (PidState::Suspended, token.clone()));
    assert_eq!(soon("the suspension", states.next()).await, Some(PidState::Suspended));
    conn.delay(SECOND * 2);
    conn.accept();
    sleep(SECOND).await;
    assert_eq!(guard.state(), PidState::Suspended);
    assert_eq!(soon("the read", states.next()).await, Some(PidState::Held));
    assert_eq!(guard.token(), token);
}

#[tokio::test(start_paused = true)]
async fn a_release_waits_for_its_confirmation_however_long_the_guard_was_idle() {
    for (outage, expected) in
        [(SECOND * 5, Released::Released), (SECOND * 15, Released::Unconfirmed)]
    {
        let conn = MemoryConn::new();
        let guard = PidNode::new(conn.clone(), PATH).hold().await.unwrap();
        sleep(HOUR).await;
        conn.lose_connection();
        let recover = async {
            sleep(outage).await;
            conn.accept();
        };
        assert_eq!(tokio::join!(guard.release(), recover).0, expected);
        until("the deletion", async || conn.exists(PATH).await.unwrap().is_none()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_guard_that_may_no_longer_read_its_node_gives_up() {
    let conn = MemoryConn::new();
    let guard = PidNode::new(conn.clone(), PATH).hold().await.unwrap();
    conn.set_acl(PATH, [Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
    let loss = soon("the loss", guard.lost()).await;
    assert!(matches!(&loss, PidLoss::Failed(err) if err.kind() == ErrorKind::NoAuth), "{loss:?}");
}

/// Since ZooKeeper 3.8.4 and 3.9.2, `exists` needs the permission `READ`.
#[tokio::test(start_paused = true)]
async fn a_node_that_may_no_longer_be_read_is_still_deleted() {
    for is_released in [true, false] {
        let conn = MemoryEnsemble::new().with_version([3, 9, 5]).connect();
        let guard = PidNode::new(conn.clone(), PATH).hold().await.unwrap();
        sleep(SECOND).await;
        conn.set_acl(PATH, [Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        if is_released {
            assert_eq!(guard.release().await, Released::Released);
        } else {
            guard.lost().await;
        }
        until("the deletion", async || conn.ephemerals("/").await.unwrap().is_empty()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_does_not_wait_for_a_deletion_that_is_denied() {
    let conn = MemoryConn::new();
    let guard = PidNode::new(conn.clone(), PATH).hold().await.unwrap();
    conn.set_acl("/", [Acl::world(Perms::READ)], Version::Any).await.unwrap();
    assert_eq!(timeout(SECOND, guard.release()).await, Ok(Released::Unconfirmed));
}

#[tokio::test(start_paused = true)]
async fn a_refused_watch_neither_loses_the_node_nor_floods_the_server() {
    let spy = Arc::new(Spy::meddling(MemoryConn::new(), |request, _| {
        matches!(request.op, Op::Get(LeaveWatch::Yes)).then(|| request.error(ErrorKind::Unexpected))
    }));
    let guard = PidNode::new(spy.clone(), PATH).hold().await.unwrap();
    sleep(SECOND * 60).await;
    assert_eq!(guard.state(), PidState::Held);
    assert!(spy.take().len() < 20);
}

#[tokio::test(start_paused = true)]
async fn an_idle_guard_reads_only_its_stat_about_once_in_each_session_timeout() {
    let spy = Arc::new(Spy::new(MemoryConn::new()));
    let _guard = PidNode::new(spy.clone(), PATH).hold().await.unwrap();
    sleep(SECOND).await;
    for _ in 0..100 {
        spy.take();
        sleep(SessionOptions::TIMEOUT * 5 / 4 + SECOND).await;
        let requests = spy.take();
        assert!(requests == ["exists /pid"] || requests == ["exists /pid"; 2], "{requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pending_deletion_does_not_delay_a_conflict_at_another_path() {
    let conn = MemoryConn::new();
    let guard = PidNode::new(conn.clone(), PATH).hold().await.unwrap();
    conn.create("/other", "", Mode::Ephemeral).await.unwrap();
    conn.set_acl("/", [Acl::world(Perms::READ)], Version::Any).await.unwrap();
    drop(guard);
    let held = timeout(SECOND, PidNode::new(conn, "/other").hold()).await.unwrap();
    assert_eq!(held.unwrap_err().kind(), ErrorKind::NodeExists);
}

#[tokio::test(start_paused = true)]
async fn a_new_guard_waits_for_the_node_of_a_cancelled_call() {
    for half_trips in 0..12 {
        let conn = MemoryConn::new();
        conn.delay(SECOND);
        let node = PidNode::new(conn.clone(), PATH);
        drop(timeout(SECOND * half_trips / 2, node.hold()).await);
        let _guard = node.hold().await.unwrap();
        sleep(HOUR).await;
        assert_eq!(conn.ephemerals("/").await.unwrap().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_guard_waits_for_a_dropped_guard_but_not_for_a_live_one() {
    let start = async |call: &str, conn: MemoryConn| -> zkcells::Result<Box<dyn Any>> {
        let guard: Box<dyn Any> = match call {
            "hold" => Box::new(PidNode::new(conn, PATH).hold().await?),
            "join" => Box::new(Group::new(conn, "/web").join("me", "").await?),
            _ => Box::new(naming::register(conn, "/api", ServiceEntry::host("me")).await?),
        };
        Ok(guard)
    };
    for call in ["hold", "join", "register"] {
        for delay in [Duration::ZERO, SECOND] {
            let conn = MemoryConn::new();
            let mut guard = start(call, conn.clone()).await.unwrap();
            conn.delay(delay);
            for _ in 0..3 {
                drop(guard);
                guard = start(call, conn.clone()).await.unwrap();
            }
            let began = tokio::time::Instant::now();
            assert_eq!(start(call, conn).await.unwrap_err().kind(), ErrorKind::NodeExists);
            assert!(began.elapsed() <= delay * 10, "{call}");
        }
    }
}

/// A client whose next watch event is lost.
struct Rig {
    node: PidNode,
    /// Another client.
    other: MemoryConn,
    proxy: FaultProxy,
    _server: Server,
}

impl Rig {
    async fn new(session_timeout: Duration) -> Rig {
        let server = Server::memory().with_max_session_timeout(session_timeout);
        let server = server.bind("127.0.0.1:0").await.unwrap();
        let proxy = proxy_to(&server).await;
        proxy.late_event(HOUR);
        let options = SessionOptions::default().with_session_timeout(session_timeout);
        let conn = ZkConn::new(&proxy.addr(), options).unwrap();
        let node = PidNode::new(conn, PATH).with_contents("ours");
        Rig { node, other: server.ensemble().connect(), proxy, _server: server }
    }

    /// Waits until the guard and its lease have set their watches.
    async fn until_watched(&self) {
        until("the watches", async || {
            let log = self.proxy.log();
            let after_create = log.iter().skip_while(|it| !it.is_request(OpKind::Create));
            after_create.filter(|it| it.is_request(OpKind::Read)).count() >= 2 && all_replied(&log)
        })
        .await;
    }

    async fn replace_node(&self) {
        let delete = Multi::new().delete(PATH, Version::Any);
        self.other.multi(delete.create(PATH, "theirs", Mode::Ephemeral)).await.unwrap();
    }
}

#[tokio::test]
async fn a_deletion_whose_event_is_lost_is_noticed() {
    let rig = Rig::new(SECOND * 8).await;
    let guard = rig.node.hold().await.unwrap();
    let token = guard.token();
    rig.until_watched().await;
    rig.other.delete(PATH, Version::Any).await.unwrap();
    until("a new node", async || guard.token().is_some_and(|new| Some(new) != token)).await;
}

#[tokio::test]
async fn a_replacement_whose_event_is_lost_is_noticed() {
    let rig = Rig::new(SECOND * 8).await;
    let guard = rig.node.hold().await.unwrap();
    rig.until_watched().await;
    rig.replace_node().await;
    let loss = soon("the loss", guard.lost()).await;
    assert!(matches!(&loss, PidLoss::Taken(by) if by == "theirs"), "{loss:?}");
}

/// A process that was paused still sees `Held`.
#[tokio::test]
async fn a_release_spares_a_successor_that_the_guard_has_not_noticed() {
    let rig = Rig::new(HOUR).await;
    let guard = rig.node.clone().with_policy(PidPolicy::Replace).hold().await.unwrap();
    rig.until_watched().await;
    rig.replace_node().await;
    assert_eq!(guard.state(), PidState::Held);
    assert_ne!(guard.release().await, Released::Released);
    assert_eq!(rig.other.get(PATH).await.unwrap().data, "theirs");
}
