//! A request that gets `ThrottledOp` was not executed. It is sent again, in order.

use std::time::Duration;

use futures::future::join_all;
use zkcells::fault::OpKind;
use zkcells::{ConnExt as _, ErrorKind, Mode, ScopedConn, TreeEvent, Version};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_wire::OpCode;

use crate::support::clients::{PATIENT, connect};
use crate::support::old_ensembles::{serve, use_recipes_and_trees};
use crate::support::{soon, until};

#[tokio::test]
async fn pipelined_requests_see_a_throttled_write_before_them() {
    let (server, conn) = serve(Server::memory()).await;
    server.throttle_request(Some(OpCode::Create), "/a").unwrap();
    let parent = conn.create("/a", "1", Mode::Persistent).start();
    let child = conn.create("/a/b", "", Mode::Persistent).start();
    let listed = conn.children_watch("/").start();
    parent.await.unwrap();
    child.await.unwrap();
    let (listed, watch) = listed.await.unwrap();
    assert_eq!(listed.names, ["a", "zookeeper"]);
    conn.create("/c", "", Mode::Persistent).await.unwrap();
    soon("the event", watch).await;
}

#[tokio::test]
async fn a_throttled_write_is_never_applied_after_a_later_one() {
    let (server, _) = serve(Server::memory()).await;
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let conn = connect(&proxy.addr(), PATIENT).await;
    proxy.black_hole(Direction::ToClient);
    server.throttle_request(Some(OpCode::SetData), "/").unwrap();
    let first = conn.set("/", "1", Version::Any).start();
    let second = conn.set("/", "2", Version::Any).start();
    let direct = server.ensemble().connect();
    until("the second write", || async { direct.get("/").await.unwrap().data == "2" }).await;
    proxy.heal();
    assert_eq!(first.await.unwrap_err().kind(), ErrorKind::NotSent);
    second.await.unwrap();
    assert_eq!(conn.get("/").await.unwrap().data, "2");
}

#[tokio::test]
async fn a_server_that_throttles_everything_is_not_flooded() {
    let (server, _) = serve(Server::memory()).await;
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let conn =
        ScopedConn::new(connect(&proxy.addr(), PATIENT).await).with_timeout(Duration::from_secs(1));
    server.throttle(100);
    let results = join_all((0..100).map(|_| conn.get("/").start())).await;
    assert!(results.iter().all(Result::is_err));
    let sent = proxy.log().iter().filter(|entry| entry.is_request(OpKind::Read)).count();
    assert!(sent < 130, "{sent}");
}

#[tokio::test]
async fn recipes_and_tree_operations_finish() {
    let (server, conn) = serve(Server::memory()).await;
    server.throttle(20);
    use_recipes_and_trees(conn.clone(), conn, "").await;
}

#[tokio::test]
async fn a_recursive_watch_survives_a_throttled_reconnect() {
    let (server, conn) = serve(Server::memory()).await;
    let mut watch = conn.watch_tree("/").await.unwrap();
    server.throttle_request(Some(OpCode::AddWatch), "").unwrap();
    server.cut();
    assert_eq!(soon("the gap", watch.next()).await, Some(TreeEvent::Gap));
    conn.create("/a", "", Mode::Persistent).await.unwrap();
    assert!(matches!(soon("the event", watch.next()).await, Some(TreeEvent::Changed(_))));
}
