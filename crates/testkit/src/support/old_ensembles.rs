//! Cases on old or overloaded ensembles, which run both directly and through a gateway.

use std::sync::Arc;

use zkcells::fault::OpKind;
use zkcells::recipes::{Lock, Queue, Released};
use zkcells::{ConnExt as _, ErrorKind, Mode, ScopedConn, Version, ZkConn, tree};
use zkcells_test_server::{Server, ServerBuilder};

use super::LIMIT;
use super::clients::{PATIENT, connect};
use crate::proxy::{FaultProxy, Greeting, Route};

/// Starts a test server, and connects to it.
pub async fn serve(options: ServerBuilder) -> (Server, Arc<ZkConn>) {
    let server = options.bind("127.0.0.1:0").await.unwrap();
    let conn = connect(&server.connect_string(), PATIENT).await;
    (server, conn)
}

/// Returns a load balancer that gives connections in turn to `server` and to a silent server.
///
/// Probes always reach `server`, and the next connection does not. That is the worst case of a round robin.
pub async fn half_silent(server: &Server) -> FaultProxy {
    let proxy = FaultProxy::start(&server.address().to_string()).await.unwrap();
    let mut was_silent = false;
    proxy.route(move |greeting| {
        was_silent = !was_silent && greeting != Greeting::FourLetterWord;
        if was_silent { Route::Ignore } else { Route::Forward }
    });
    proxy
}

/// Creates a node with `mode` in a new session with `address`, and returns the result of a set whose request is lost.
pub async fn set_after_loss(address: String, mode: Mode) -> Result<(), ErrorKind> {
    let proxy = FaultProxy::start(&address).await.unwrap();
    let conn = connect(&proxy.addr(), PATIENT).await;
    conn.create("/zk/nyc/n-", "", mode).await.unwrap();
    proxy.drop_request(OpKind::Set);
    conn.set("/zk/nyc/a", "", Version::Any).await.map(drop).map_err(|err| err.kind())
}

/// Uses recipes and tree operations on `conn`. `reader` reads the same nodes, below `top`.
pub async fn use_recipes_and_trees(conn: Arc<ZkConn>, reader: Arc<ZkConn>, top: &str) {
    let reader = ScopedConn::new(reader).with_timeout(LIMIT);
    let conn = ScopedConn::new(conn).with_timeout(LIMIT);
    let nodes = (0..2000).map(|number| (format!("/app/tree/{number}"), ""));
    tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
    reader.sync(format!("{top}/app")).await.unwrap();
    let reads = (0..2000).map(|number| reader.get(format!("{top}/app/tree/{number}")).start());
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
