//! Lost connections: what happens to calls, watches and sessions.

use std::time::Duration;

use futures::FutureExt as _;

use crate::conn::options::SessionOptions;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn as _, ConnExt as _, MemoryConn, MemoryEnsemble};
use crate::model::{
    Acl, ErrorKind, Event, EventKind, LeaveWatch, Loss, Mode, Op, Perms, Request, SessionState,
    TreeEvent, Version, ZkPath,
};

const ANY: Version = Version::Any;
const PERSISTENT: Mode = Mode::Persistent;

/// A connection that the test breaks, and another client.
fn two() -> (MemoryConn, MemoryConn) {
    let conn = MemoryConn::new();
    let rival = conn.ensemble().connect();
    (conn, rival)
}

#[tokio::test]
async fn a_lost_connection_keeps_calls_until_their_deadlines() {
    let (conn, rival) = two();
    conn.lose_connection();
    let soon = Duration::from_millis(30);
    let read = Request::new(Op::Get(LeaveWatch::No), ZkPath::root()).with_timeout(soon);
    let err = conn.call(read).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NotSent, "{err}");
    let within = ScopedConn::new(conn).with_timeout(soon);
    let err = within.create("/a", "", PERSISTENT).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NotSent, "{err}");
    drop(within);
    assert_eq!(rival.exists("/a").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_call_past_its_deadline_is_not_executed_later() {
    let (conn, rival) = two();
    conn.lose_connection();
    let create = Op::Create { data: "".into(), options: PERSISTENT.into() };
    let late = Request::new(create, ZkPath::new("/late").unwrap())
        .with_timeout(Duration::from_millis(500));
    assert_eq!(conn.call(late).await.unwrap_err().kind(), ErrorKind::NotSent);
    conn.accept();
    assert_eq!(rival.exists("/late").await.unwrap(), None);
    let counts = conn.fault_counts();
    assert_eq!((counts.cut, counts.held), (1, 1));
}

#[tokio::test]
async fn waiting_calls_are_executed_in_order() {
    let (conn, _) = two();
    conn.create("/q", "", PERSISTENT).await.unwrap();
    conn.lose_connection();
    let calls: Vec<_> = (0..20)
        .map(|_| {
            (
                conn.create("/q/n-", "", Mode::PersistentSequential).start(),
                conn.children("/q").start(),
            )
        })
        .collect();
    conn.accept();
    for (n, (create, list)) in calls.into_iter().enumerate() {
        assert_eq!(create.await.unwrap().0, format!("/q/n-{n:010}").as_str());
        assert_eq!(list.await.unwrap().names.len(), n + 1);
    }
    assert_eq!(conn.fault_counts().held, 40);
}

#[tokio::test]
async fn a_dropped_call_is_cancelled() {
    let (conn, rival) = two();
    conn.lose_connection();
    drop(conn.create("/dropped", "", PERSISTENT).start());
    let kept = conn.create("/kept", "", PERSISTENT).start();
    conn.accept();
    kept.await.unwrap();
    assert_eq!(rival.exists("/dropped").await.unwrap(), None);
}

#[tokio::test]
async fn a_short_loss_keeps_the_session() {
    let (conn, rival) = two();
    let session = conn.session("/").await.unwrap();
    conn.create("/mine", "", Mode::Ephemeral).await.unwrap();
    conn.lose_connection();
    assert_eq!(session.state(), SessionState::Disconnected);
    conn.ensemble().advance(session.timeout() / 2);
    conn.accept();
    assert_eq!(session.state(), SessionState::Connected);
    conn.ensemble().advance(session.timeout() * 2);
    assert_eq!(conn.session("/").await.unwrap().id(), session.id());
    assert!(rival.exists("/mine").await.unwrap().is_some());
}

#[tokio::test]
async fn one_shot_watches_report_what_they_missed() {
    let (conn, rival) = two();
    for node in ["/set", "/gone", "/again", "/parent", "/same"] {
        conn.create(node, "", PERSISTENT).await.unwrap();
    }
    let (_, set) = conn.get_watch("/set").await.unwrap();
    let (_, gone) = conn.get_watch("/gone").await.unwrap();
    let (_, again) = conn.get_watch("/again").await.unwrap();
    let (_, made) = conn.exists_watch("/made").await.unwrap();
    let (_, children) = conn.children_watch("/parent").await.unwrap();
    let (_, same) = conn.get_watch("/same").await.unwrap();
    let (_, flash) = conn.exists_watch("/flash").await.unwrap();
    conn.lose_connection();
    rival.set("/set", "x", ANY).await.unwrap();
    rival.delete("/gone", ANY).await.unwrap();
    rival.delete("/again", ANY).await.unwrap();
    rival.create("/again", "", PERSISTENT).await.unwrap();
    rival.create("/made", "", PERSISTENT).await.unwrap();
    rival.create("/parent/child", "", PERSISTENT).await.unwrap();
    rival.create("/flash", "", PERSISTENT).await.unwrap();
    rival.delete("/flash", ANY).await.unwrap();
    let mut watches = [set, gone, again, made, children];
    assert!(watches.iter_mut().all(|watch| watch.now_or_never().is_none()));
    conn.accept();
    let changes = watches.map(|watch| watch.now_or_never().unwrap().kind);
    use EventKind::{ChildrenChanged, Created, DataChanged, Deleted, SessionEnded};
    assert_eq!(changes, [DataChanged, Deleted, DataChanged, Created, ChildrenChanged]);
    // The nodes look unchanged, so these watches are still active.
    rival.set("/same", "x", ANY).await.unwrap();
    assert_eq!(same.await.kind, DataChanged);
    conn.expire();
    assert_eq!(flash.await.kind, SessionEnded);
}

#[tokio::test]
async fn a_tree_watch_reports_a_gap_and_continues() {
    let (conn, rival) = two();
    let mut tree = conn.watch_tree("/").await.unwrap();
    conn.lose_connection();
    rival.create("/missed", "", PERSISTENT).await.unwrap();
    conn.accept();
    rival.create("/seen", "", PERSISTENT).await.unwrap();
    assert_eq!(tree.next().await, Some(TreeEvent::Gap));
    let seen = Event::new(EventKind::Created, ZkPath::new("/seen").unwrap());
    assert_eq!(tree.next().await, Some(TreeEvent::Changed(seen)));
}

#[tokio::test]
async fn a_disconnected_session_expires_by_the_clock() {
    let (conn, rival) = two();
    let session = conn.session("/").await.unwrap();
    conn.create("/mine", "", Mode::Ephemeral).await.unwrap();
    let (_, watch) = conn.exists_watch("/none").await.unwrap();
    let (_, freed) = rival.exists_watch("/mine").await.unwrap();
    conn.lose_connection();
    conn.ensemble().advance(session.timeout());
    assert_eq!(freed.await.kind, EventKind::Deleted);
    // A disconnected client does not learn of it.
    assert_eq!(session.state(), SessionState::Disconnected);
    assert!(session.valid_until().is_past());
    let waiting = conn.create("/mine", "", Mode::Ephemeral).start();
    conn.accept();
    assert_eq!(session.lost().await, SessionState::Expired);
    assert_eq!(watch.await.kind, EventKind::SessionEnded);
    let next = conn.session("/").await.unwrap();
    assert_eq!((session.generation(), next.generation()), (1, 2));
    assert!(next.owns(&waiting.await.unwrap().1));
    assert_eq!(conn.fault_counts().ended, 1);
}

#[tokio::test]
async fn after_the_end_of_a_session_the_next_call_opens_another() {
    let (conn, rival) = two();
    let first = conn.session("/").await.unwrap();
    conn.expire();
    let (_, stat) = conn.create("/mine", "", Mode::Ephemeral).await.unwrap();
    let second = conn.session("/").await.unwrap();
    assert!(second.owns(&stat) && !first.owns(&stat));
    assert!(rival.ensemble().expire(second.id()));
    assert_eq!(conn.exists("/mine").await.unwrap(), None);
    assert_eq!(conn.session("/").await.unwrap().generation(), 3);
}

#[tokio::test]
async fn a_lease_is_lost_before_others_can_create_its_node() {
    let (conn, rival) = two();
    conn.create("/lock", "", Mode::Ephemeral).await.unwrap();
    let hold = conn.lease("/lock").await.unwrap();
    conn.lose_connection();
    conn.ensemble().advance(hold.session().timeout() / 4);
    assert!(hold.is_valid());
    conn.ensemble().advance(hold.session().timeout() / 4);
    assert!(!hold.is_valid() && hold.valid_until().is_past());
    assert_eq!(hold.lost().await, Loss::Unproven);
    assert!(rival.exists("/lock").await.unwrap().is_some());
    // A late renewal does not revive the lease.
    conn.accept();
    assert!(!hold.is_valid());
}

#[tokio::test]
async fn a_lease_expires_in_real_time_too() {
    let timeout = Duration::from_secs(1);
    let options = SessionOptions::default().with_session_timeout(timeout);
    let conn = MemoryEnsemble::new().connect_with(options);
    let hold = conn.lease("/").await.unwrap();
    conn.lose_connection();
    assert_eq!(hold.lost().await, Loss::Unproven);
}

#[tokio::test]
async fn a_lease_survives_a_short_disconnection_and_detects_a_deletion() {
    let (conn, rival) = two();
    conn.create("/a", "", PERSISTENT).await.unwrap();
    conn.create("/b", "", PERSISTENT).await.unwrap();
    let a = conn.lease("/a").await.unwrap();
    let b = conn.lease("/b").await.unwrap();
    conn.lose_connection();
    rival.delete("/a", ANY).await.unwrap();
    rival.create("/a", "", PERSISTENT).await.unwrap();
    assert!(a.is_valid());
    conn.accept();
    assert_eq!(a.lost().await, Loss::Deleted);
    assert!(b.is_valid());
    conn.ensemble().advance(b.session().timeout() * 3);
    assert!(b.is_valid());
    rival.delete("/b", ANY).await.unwrap();
    assert_eq!(b.lost().await, Loss::Deleted);
}

#[tokio::test]
async fn a_lease_ends_with_a_node_that_has_become_unreadable() {
    let (conn, rival) = two();
    conn.create("/a", "", Mode::Ephemeral).await.unwrap();
    let lease = conn.lease("/a").await.unwrap();
    rival.set_acl("/a", vec![Acl::world(Perms::ADMIN)], ANY).await.unwrap();
    rival.delete("/a", ANY).await.unwrap();
    assert_eq!(lease.loss(), Some(Loss::Deleted));
}

#[tokio::test]
async fn close_delivers_late_events() {
    let (conn, rival) = two();
    let (_, watch) = conn.get_watch("/").await.unwrap();
    conn.late_event(Duration::from_secs(3600));
    rival.set("/", "x", ANY).await.unwrap();
    conn.close().await.unwrap();
    assert_eq!(watch.now_or_never().unwrap().kind, EventKind::DataChanged);
}

#[tokio::test]
async fn close_without_a_connection_leaves_the_session_to_its_timeout() {
    let (conn, rival) = two();
    let session = conn.session("/").await.unwrap();
    conn.create("/mine", "", Mode::Ephemeral).await.unwrap();
    let (_, watch) = conn.exists_watch("/none").await.unwrap();
    conn.lose_connection();
    let waiting = conn.get("/").start();
    conn.close().await.unwrap();
    assert_eq!(waiting.await.unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(session.state(), SessionState::Closed);
    assert_eq!(watch.await.kind, EventKind::SessionEnded);
    conn.accept();
    assert_eq!(conn.get("/").await.unwrap_err().kind(), ErrorKind::Closed);
    assert!(rival.exists("/mine").await.unwrap().is_some());
    rival.ensemble().advance(session.timeout());
    assert_eq!(rival.exists("/mine").await.unwrap(), None);
}
