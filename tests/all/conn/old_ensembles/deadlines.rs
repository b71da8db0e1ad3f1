//! Neither one silent server nor a wrapper may decide the deadline of a call.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use zkcells::recipes::Queue;
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, ScopedConn, SessionOptions, ZkConn};
use zkcells_test_server::Server;

use crate::support::old_ensembles::{half_silent, serve};
use crate::support::stalls::again_after_stall;

#[tokio::test]
async fn a_silent_server_behind_a_load_balancer_fails_no_call() {
    let (server, _) = serve(Server::memory()).await;
    let case = || async {
        let balancer = half_silent(&server).await;
        let conn = ZkConn::new(&balancer.addr(), SessionOptions::default()).unwrap();
        conn.children("/").await.unwrap();
        server.cut();
        conn.children("/").await.unwrap();
    };
    // The silent attempts take half of the deadline, and a stall can take the rest.
    again_after_stall(&server.connect_string(), Duration::from_secs(4), case).await;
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
