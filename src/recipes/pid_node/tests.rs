use std::sync::Arc;

use super::*;
use crate::conn::options::SessionOptions;
use crate::conn::{ConnExt as _, MemoryConn, MemoryQuorum};
use crate::fault::OpKind;
use crate::node::{Mode, Version};
use crate::request::{Multi, Op};
use crate::spy::Spy;

const PATH: &str = "/app/pid";

fn node(quorum: &MemoryQuorum, contents: &'static str) -> (Arc<MemoryConn>, PidNode) {
    let conn = Arc::new(quorum.connect());
    let node = PidNode::new(conn.clone(), PATH).with_contents(contents);
    (conn, node.with_jitter(Duration::ZERO))
}

async fn until(guard: &mut PidGuard, state: PidState) {
    let reached = async {
        while guard.state() != state {
            // It may have been reached just now. Then there is no further change.
            let _ = tokio::time::timeout(Duration::from_millis(10), guard.changed()).await;
        }
    };
    let reached = tokio::time::timeout(Duration::from_secs(30), reached).await;
    assert!(reached.is_ok(), "never {state:?}");
}

#[tokio::test]
async fn another_s_node_is_left_alone() {
    let quorum = MemoryQuorum::new();
    let (conn, first) = node(&quorum, "one");
    let guard = first.hold().await.unwrap();
    let (_, second) = node(&quorum, "two");
    // It may be that of a process that has ended, so it is waited for until the deadline.
    let err = second.hold().within(Duration::from_millis(500)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NodeExists);
    assert!(err.to_string().contains("of another process: \"one\""), "{err}");
    assert_eq!(conn.get(PATH).await.unwrap().data, "one");
    assert_eq!(guard.release().await, Released::Released);
}

#[tokio::test]
async fn two_in_one_session_are_two() {
    let quorum = MemoryQuorum::new();
    let conn = Arc::new(quorum.connect());
    let twin = || PidNode::new(conn.clone(), PATH).with_contents("same");
    let _guard = twin().hold().await.unwrap();
    let err = twin().hold().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NodeExists);
}

#[tokio::test]
async fn it_is_created_again_after_a_session_loss() {
    let quorum = MemoryQuorum::new();
    let (conn, node) = node(&quorum, "one");
    let mut guard = node.hold().await.unwrap();
    let before = guard.token().unwrap();
    quorum.expire(conn.session("/").await.unwrap().id());
    until(&mut guard, PidState::Held).await;
    while guard.token().is_none_or(|token| token <= before) {
        guard.changed().await;
    }
    assert_eq!(conn.get(PATH).await.unwrap().data, "one");
}

#[tokio::test]
async fn the_own_former_node_is_waited_for() {
    let quorum = MemoryQuorum::new();
    let (old, _) = node(&quorum, "");
    // This process, before it was restarted.
    crate::tree::create_all(&old, PATH, "host:7", Mode::Ephemeral).await.unwrap();
    let (_, node) = node(&quorum, "host:7");
    let mut holding = Box::pin(node.hold());
    let late = tokio::time::timeout(Duration::from_millis(100), &mut holding).await;
    assert!(late.is_err(), "taken for its own");
    quorum.expire(old.session("/").await.unwrap().id());
    assert_eq!(holding.await.unwrap().state(), PidState::Held);
}

#[tokio::test]
async fn a_waiter_gets_the_free_path() {
    let quorum = MemoryQuorum::new();
    let (_, first) = node(&quorum, "one");
    let (_, second) = node(&quorum, "two");
    let second = second.with_policy(PidPolicy::Wait);
    let guard = first.hold().await.unwrap();
    let err = second.hold().within(Duration::from_millis(10)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Timeout);
    let (held, _) = tokio::join!(second.hold(), guard.release());
    assert_eq!(held.unwrap().state(), PidState::Held);
}

#[tokio::test]
async fn a_replaced_process_gives_up() {
    let quorum = MemoryQuorum::new();
    let (_, first) = node(&quorum, "one");
    let (conn, second) = node(&quorum, "two");
    let displaced = first.with_policy(PidPolicy::Replace).hold().await.unwrap();
    let guard = second.with_policy(PidPolicy::Replace).hold().await.unwrap();
    let PidLoss::Taken(by) = displaced.lost().await else { panic!() };
    assert_eq!(by, "two");
    assert_eq!(displaced.state(), PidState::Lost);
    assert_eq!(displaced.release().await, Released::WasLost);
    assert_eq!(conn.get(PATH).await.unwrap().data, "two");
    assert_eq!(guard.state(), PidState::Held);
}

#[tokio::test]
async fn a_node_deleted_by_another_client_is_created_again() {
    let quorum = MemoryQuorum::new();
    let (conn, node) = node(&quorum, "one");
    let mut guard = node.hold().await.unwrap();
    let before = guard.token();
    quorum.connect().delete(PATH, Version::Any).await.unwrap();
    while guard.token().is_none() || guard.token() == before {
        guard.changed().await;
    }
    assert_eq!(conn.get(PATH).await.unwrap().data, "one");
}

#[tokio::test]
async fn a_create_with_a_lost_reply_is_recognized() {
    let quorum = MemoryQuorum::new();
    let (conn, node) = node(&quorum, "one");
    conn.create("/app", "", Mode::Persistent).await.unwrap();
    conn.swallow_reply(OpKind::Create);
    let guard = node.hold().await.unwrap();
    assert_eq!(conn.fault_counts().swallowed, 1);
    assert_eq!(guard.state(), PidState::Held);
    assert_eq!(guard.release().await, Released::Released);
    assert!(conn.exists(PATH).await.unwrap().is_none());
}

#[tokio::test]
async fn dropping_it_deletes_the_node() {
    let quorum = MemoryQuorum::new();
    let (_, node) = node(&quorum, "one");
    let guard = node.hold().await.unwrap();
    let (_, gone) = quorum
        .connect()
        .exists_watch(PATH)
        .await
        .map(|(stat, watch)| {
            assert!(stat.is_some());
            (stat, watch)
        })
        .unwrap();
    drop(guard);
    let _watched = tokio::time::timeout(Duration::from_secs(10), gone).await.unwrap();
}

#[tokio::test]
async fn a_create_in_doubt_removes_no_sibling_with_the_same_contents() {
    let quorum = MemoryQuorum::new();
    let conn = Arc::new(quorum.connect());
    let of = |path: &str| PidNode::new(conn.clone(), path).with_contents("host:7");
    let guard = of("/svc/100").hold().await.unwrap();
    let token = guard.token();
    conn.refuse();
    conn.drop_request(OpKind::Create.below("/svc/101"));
    let late = of("/svc/101").hold().within(Duration::from_millis(50)).await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::Timeout);
    // Another client changed the directory, so the outcome cannot be found out.
    quorum.connect().create("/svc/other", "", Mode::Persistent).await.unwrap();
    conn.join();
    for _ in 0..100 {
        conn.sync("/").await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!((guard.state(), guard.token()), (PidState::Held, token));
}

/// The node of a process `pid` of this host, in a session of its own.
async fn left_by(quorum: &MemoryQuorum, pid: u32) -> MemoryConn {
    let old = quorum.connect();
    let owner = Owner { pid, ..Owner::here("before") };
    crate::tree::create_all(&old, PATH, owner.to_json(), Mode::Ephemeral).await.unwrap();
    old
}

#[tokio::test]
async fn a_restarted_process_waits_for_the_end_of_its_old_session() {
    let mut child = std::process::Command::new("true").spawn().unwrap();
    child.wait().unwrap();
    let quorum = MemoryQuorum::new();
    let old = left_by(&quorum, child.id()).await;
    let node = PidNode::new(quorum.connect(), PATH);
    let mut holding = Box::pin(node.hold().within(Duration::from_secs(20)));
    let early = tokio::time::timeout(Duration::from_millis(50), &mut holding).await;
    assert!(early.is_err(), "the old session still lives");
    quorum.expire(old.session("/").await.unwrap().id());
    assert_eq!(holding.await.unwrap().state(), PidState::Held);
}

#[tokio::test]
async fn a_running_process_is_named_at_once() {
    let quorum = MemoryQuorum::new();
    let _old = left_by(&quorum, std::process::id()).await;
    let err = PidNode::new(quorum.connect(), PATH).hold().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NodeExists);
    assert!(err.to_string().contains(&format!("process {}", std::process::id())), "{err}");
}

#[tokio::test]
async fn data_that_was_written_to_the_node_survives_a_new_session() {
    let quorum = MemoryQuorum::new();
    let conn = Arc::new(Spy::new(quorum.connect()));
    let node = PidNode::new(conn.clone(), PATH).with_jitter(Duration::ZERO);
    let mut guard = node.hold().await.unwrap();
    let before = guard.token().unwrap();
    // When the second one is read, the first one is known.
    for _ in 0..2 {
        conn.take();
        conn.set(PATH, "draining", Version::Any).await.unwrap();
        while !conn.take().iter().any(|line| line.starts_with("get ")) {
            tokio::task::yield_now().await;
        }
    }
    quorum.expire(conn.session("/").await.unwrap().id());
    while guard.token().is_none_or(|token| token <= before) {
        guard.changed().await;
    }
    assert_eq!(conn.get(PATH).await.unwrap().data, "draining");
}

#[tokio::test]
async fn each_change_is_returned_once() {
    let quorum = MemoryQuorum::new();
    let (_, first) = node(&quorum, "one");
    let (_, second) = node(&quorum, "two");
    let mut displaced = first.hold().await.unwrap();
    let _guard = second.with_policy(PidPolicy::Replace).hold().await.unwrap();
    while displaced.changed().await != PidState::Lost {}
    assert!(futures::FutureExt::now_or_never(displaced.changed()).is_none());
}

#[tokio::test]
async fn each_stale_node_gets_the_full_time_to_expire() {
    const TIMEOUT: Duration = Duration::from_secs(1);
    let quorum = MemoryQuorum::new();
    let other = quorum.connect();
    crate::tree::create_all(&other, PATH, "same", Mode::Ephemeral).await.unwrap();
    let conn = quorum.connect_with(SessionOptions::default().with_session_timeout(TIMEOUT));
    // The first stale node is deleted when it is watched.
    let mut is_first = true;
    let spy = Spy::meddling(conn, move |request, other| {
        if matches!(request.op, Op::Exists(_)) && std::mem::take(&mut is_first) {
            drop(other.delete(PATH, Version::Any));
        }
        None
    });
    let node = PidNode::new(spy, PATH).with_contents("same").with_jitter(Duration::ZERO);
    let mut guard = node.hold().await.unwrap();
    tokio::time::sleep(TIMEOUT).await;
    let start = std::time::Instant::now();
    let replace = Multi::new().delete(PATH, Version::Any).create(PATH, "same", Mode::Ephemeral);
    other.multi(replace).await.unwrap();
    until(&mut guard, PidState::Lost).await;
    assert!(start.elapsed() >= TIMEOUT, "{:?}", start.elapsed());
}
