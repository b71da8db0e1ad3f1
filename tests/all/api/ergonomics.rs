//! Lines that a new user writes without looking them up. These tests are mostly about compiling.

use std::time::{Duration, Instant};

use futures::StreamExt as _;
use zkcells::prelude::*;
use zkcells::recipes::{Election, Group, Lock, PidNode, TypedNode};

const LONG: Duration = Duration::from_secs(3600);

fn cells() -> MetaConn {
    MetaConn::new(Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build().unwrap())
}

#[tokio::test]
async fn a_wait_can_be_spawned_with_any_deadline() {
    let conn = cells();
    let lock = Lock::new(conn.clone(), "/zk/nyc/lock");
    let guard = tokio::spawn(lock.acquire().within(Instant::now() + LONG)).await.unwrap().unwrap();
    let refused = lock.acquire().within(tokio::time::Instant::now()).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Timeout);
    assert!(guard.run(async |guard| guard.is_valid()).await.unwrap());
    let campaign = Election::new(conn, "/zk/nyc/election").campaign().within(LONG);
    assert!(tokio::spawn(campaign).await.unwrap().is_ok());
}

#[tokio::test]
async fn retry_change_is_a_method_that_takes_any_error_and_can_be_spawned() {
    let conn: std::sync::Arc<dyn Conn> = std::sync::Arc::new(cells());
    conn.create("/zk/nyc/ports", "[80]", Mode::Persistent).await.unwrap();
    let changed = tokio::spawn(async move {
        let conn: &dyn Conn = &*conn;
        conn.retry_change("/zk/nyc/ports", Mode::Persistent, |node| {
            let mut ports: Vec<u16> = serde_json::from_slice(&node.ok_or("no ports")?.data)?;
            ports.push("443".parse()?);
            Ok(Some(serde_json::to_vec(&ports)?))
        })
        .await
    });
    assert_eq!(changed.await.unwrap().unwrap().into_node().unwrap().data, "[80,443]");
}

#[tokio::test]
async fn recipes_take_borrowed_data() {
    let conn = cells();
    let address = String::from("web-7:80");
    let pid = PidNode::new(conn.clone(), "/zk/nyc/pid").with_contents(&address);
    let _pid = pid.hold().await.unwrap();
    assert_eq!(conn.get("/zk/nyc/pid").await.unwrap().data, address);

    let group = Group::new(conn.clone(), "/zk/nyc/web");
    let member = group.join("web-7", address.as_str()).await.unwrap();
    assert_eq!(conn.get(member.path()).await.unwrap().data, address);
    member.set_data(&address.as_bytes()[..5]).await.unwrap();
    assert_eq!(conn.get(member.path()).await.unwrap().data, "web-7");
}

#[tokio::test]
async fn values_over_time_are_streams() {
    let conn = cells();
    let mut leaders = Election::new(conn.clone(), "/zk/nyc/election").observe();
    assert!(leaders.next().await.unwrap().unwrap().is_none());

    let group = Group::new(conn.clone(), "/zk/nyc/web");
    let mut sizes = group.follow().unwrap().map(|members| members.found.len());
    assert_eq!(sizes.next().await, Some(0));
    let _me = group.join("web-7", "").await.unwrap();
    while sizes.next().await.unwrap() != 1 {}

    let limit = TypedNode::<u32>::new(conn, "/zk/nyc/limit");
    limit.set(&1).await.unwrap();
    let mut limits = limit.follow().await.unwrap().map(|limit| *limit.unwrap());
    limit.set(&2).await.unwrap();
    assert_eq!(limits.next().await, Some(2));
}

#[tokio::test]
async fn a_function_can_return_the_stream_of_a_subtree() {
    fn settings(conn: &MetaConn, cell: &str) -> tree::Nodes {
        tree::read(conn.clone(), format!("/zk/{cell}/settings"))
    }
    let conn = cells();
    tree::create_all(&conn, "/zk/nyc/settings/port", "80", Mode::Persistent).await.unwrap();
    let nodes = settings(&conn, "nyc").map(|node| node.unwrap().1.data);
    assert_eq!(tokio::spawn(nodes.collect::<Vec<_>>()).await.unwrap(), ["", "80"]);
}

#[tokio::test(start_paused = true)]
async fn a_wildcard_view_is_ready_although_a_cell_is_down() {
    let sjc = std::sync::Arc::new(zkcells::MemoryConn::new());
    let conn = cells().with_conn("sjc", sjc.clone()).unwrap();
    tree::create_all(&conn, "/zk/nyc/hosts/1", "up", Mode::Persistent).await.unwrap();
    sjc.lose_connection();
    assert_eq!(wildcard::resolve(&conn, "/zk/*/hosts/*").await.unwrap().found.len(), 1);

    let hosts = view::watch(conn.clone(), "/zk/*/hosts/*", Default::default()).unwrap();
    let down = hosts.ready().await.unwrap();
    assert!(matches!(&down[..], [cell] if cell.prefix == "/zk/sjc/hosts"), "{down:?}");
    assert_eq!(hosts.get("/zk/nyc/hosts/1").unwrap().data, "up");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(hosts.age() >= Duration::from_secs(1) && hosts.nodes().complete().is_err());

    let only_down = view::watch(conn, "/zk/sjc/hosts/*", Default::default()).unwrap();
    assert!(only_down.ready().await.is_err());
}
