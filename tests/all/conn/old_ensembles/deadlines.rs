//! Neither one silent server nor a wrapper may decide the deadline of a call.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use zkcells::recipes::Queue;
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode, ScopedConn, SessionOptions, ZkConn};
use zkcells_server::Server;

use super::{gateway, serve};
use crate::support::LIMIT;

/// Returns the address of a load balancer that gives connections in turn to `server` and to a silent server.
///
/// Probes always reach `server`, and the next connection does not. That is the worst case of a round robin.
async fn half_silent(server: &Server) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = server.address();
    tokio::spawn(async move {
        let mut ignored = Vec::new();
        let mut was_silent = false;
        while let Ok((mut client, _)) = listener.accept().await {
            let mut start = [0];
            let is_probe = client.peek(&mut start).await.is_ok() && start != [0];
            was_silent = !was_silent && !is_probe;
            if was_silent {
                ignored.push(client);
                continue;
            }
            let mut upstream = TcpStream::connect(server).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut upstream).await },
            );
        }
    });
    address
}

#[tokio::test]
async fn a_silent_server_behind_a_load_balancer_fails_no_call() {
    let (server, _) = serve(Server::memory()).await;
    let conn = ZkConn::new(&half_silent(&server).await, SessionOptions::default()).unwrap();
    conn.children("/").await.unwrap();
    server.cut();
    conn.children("/").await.unwrap();
}

#[tokio::test]
async fn a_gateway_gets_past_a_silent_server_behind_a_load_balancer() {
    let (server, _) = serve(Server::memory()).await;
    let (gateway, cell_port) = gateway(half_silent(&server).await).await;
    let connect = |port: &str| {
        ScopedConn::new(ZkConn::new(port, SessionOptions::default()).unwrap()).with_timeout(LIMIT)
    };
    connect(&cell_port).create("/a", "", Mode::Persistent).await.unwrap();
    connect(&gateway.address().to_string()).get("/zk/nyc/a").await.unwrap();
}

async fn seconds<T>(call: impl Future<Output = T>) -> u64 {
    let start = Instant::now();
    call.await;
    start.elapsed().as_secs_f64().round() as u64
}

#[tokio::test(start_paused = true)]
async fn with_timeout_replaces_only_the_default_deadline() {
    let down = Arc::new(MemoryConn::new());
    let session = down.session("/").await.unwrap();
    down.lose_connection();
    let conn = ScopedConn::new(down).with_timeout(Duration::from_secs(60));
    assert_eq!(seconds(conn.get("/").start()).await, 60);
    assert_eq!(seconds(conn.until_ready("/", Duration::from_secs(1))).await, 1);
    for wait in [2, 30, 90] {
        let timeout = Duration::from_secs(wait);
        assert_eq!(
            seconds(ScopedConn::new(conn.clone()).with_timeout(timeout).get("/").start()).await,
            wait
        );
        let bound = ScopedConn::new(conn.clone()).with_session(&session);
        assert_eq!(seconds(bound.get("/").within(timeout)).await, wait);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_at_any_of_its_stop_signals() {
    let queue = Queue::new(MemoryConn::new(), "/q");
    let wait = queue.take().within(Duration::from_secs(1)).until(ready(())).until(pending());
    assert_eq!(wait.await.unwrap_err().kind(), ErrorKind::Cancelled);
}
