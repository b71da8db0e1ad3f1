//! A request that gets `ThrottledOp` was not executed. It is sent again, in order.

use std::time::Duration;

use futures::future::join_all;
use zkcells::fault::OpKind;
use zkcells::recipes::{Lock, Queue, Released};
use zkcells::{ConnExt as _, ErrorKind, Mode, ScopedConn, TreeEvent, Version, tree};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_wire::OpCode;

use super::{gateway, serve};
use crate::support::clients::{PATIENT, connect};
use crate::support::{LIMIT, soon, until};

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
async fn recipes_and_tree_operations_finish_directly_and_through_a_gateway() {
    let (server, direct) = serve(Server::memory()).await;
    let (gateway, cell_port) = gateway(server.connect_string()).await;
    let relayed = connect(&cell_port, PATIENT).await;
    let reader =
        ScopedConn::new(connect(&gateway.address().to_string(), PATIENT).await).with_timeout(LIMIT);
    server.throttle(20);
    for conn in [relayed, direct] {
        let conn = ScopedConn::new(conn).with_timeout(LIMIT);
        let nodes = (0..2000).map(|number| (format!("/app/tree/{number}"), ""));
        tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        reader.sync("/zk/nyc").await.unwrap();
        let reads =
            (0..2000).map(|number| reader.get(format!("/zk/nyc/app/tree/{number}")).start());
        futures::future::try_join_all(reads).await.unwrap();
        let lock = Lock::new(conn.clone(), "/app/lock");
        let queue = Queue::new(conn.clone(), "/app/queue");
        for _ in 0..10 {
            let (guard, put) = tokio::join!(lock.acquire(), queue.put("item"));
            put.unwrap();
            queue.take().await.unwrap().ack().await.unwrap();
            assert_eq!(guard.unwrap().release().await, Released::Released);
        }
        assert!(queue.list().await.unwrap().is_empty());
        assert_eq!(tree::remove_all(&conn, "/app/tree").await.unwrap(), 2001);
    }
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
