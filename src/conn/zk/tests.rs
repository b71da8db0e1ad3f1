//! Hosts with several addresses, on real servers with a fake resolver.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt as _, join_all};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;
use zkcells_testkit::cells::LocalCells;
use zkcells_testkit::proxy::FaultProxy;

use super::dial::resolve::Lookup;
use super::*;
use crate::model::Session;

fn nyc() -> String {
    LocalCells::up().unwrap().addrs("nyc").unwrap()
}

async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    match timeout(Duration::from_secs(20), future).await {
        Ok(value) => value,
        Err(_) => panic!("{what} did not come within 20 s"),
    }
}

fn address(proxy: &FaultProxy) -> SocketAddr {
    proxy.addr().parse().unwrap()
}

/// The addresses of a name, which a test can change. Without addresses, the resolver hangs.
type Addresses = Arc<Mutex<Vec<SocketAddr>>>;

fn connection(addresses: Vec<SocketAddr>) -> (ZkConn, Addresses) {
    let addresses = Arc::new(Mutex::new(addresses));
    let current = addresses.clone();
    let lookup: Lookup = Arc::new(move |_| match current.lock().clone() {
        found if found.is_empty() => std::future::pending().boxed(),
        found => std::future::ready(Ok(found)).boxed(),
    });
    let conn = ZkConn::with_lookup("zk.test".parse().unwrap(), SessionOptions::default(), lookup);
    (conn.unwrap(), addresses)
}

/// Breaks the connection and waits until the session has noticed.
async fn cut(proxies: &[&FaultProxy], session: &Session) {
    // It may be connected again before the test looks, so the wait begins before the break.
    let cut = async { proxies.iter().for_each(|proxy| proxy.cut()) };
    soon("the break", async { tokio::join!(biased; session.disconnected(), cut) }).await;
}

/// An address whose backlog is full, so that connections hang.
async fn full() -> (SocketAddr, TcpListener, Vec<TcpStream>) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.3:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    let mut waiting = Vec::new();
    while let Ok(stream) = timeout(Duration::from_millis(300), TcpStream::connect(address)).await {
        waiting.push(stream.unwrap());
        assert!(waiting.len() < 100, "the backlog is never full");
    }
    (address, listener, waiting)
}

#[tokio::test]
async fn silent_addresses_do_not_delay_sessions() {
    let server = FaultProxy::start(&nyc()).await.unwrap();
    let silent = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let (full, _listener, _waiting) = full().await;
    let addresses = vec![silent.local_addr().unwrap(), full, address(&server)];
    let (conn, _) = connection(addresses);
    let session = soon("a session", conn.session("/").start()).await.unwrap();
    for _ in 0..5 {
        cut(&[&server], &session).await;
        soon("service", conn.sync("/").start()).await.unwrap();
        assert_eq!(conn.session("/").await.unwrap().id(), session.id());
    }
}

#[tokio::test]
async fn the_only_address_is_not_probed_before_the_first_session() {
    // A slow server is probed after all, so only a fast dial shows the difference.
    let fast_dial = async {
        loop {
            let server = FaultProxy::start(&nyc()).await.unwrap();
            let start = std::time::Instant::now();
            let (conn, _) = connection(vec![address(&server)]);
            let session = conn.session("/").await.unwrap();
            if start.elapsed() < Duration::from_secs(4) {
                assert_eq!(server.opened(), 1);
                if let Some(version) = session.server_version().await {
                    break version;
                }
            }
        }
    };
    assert!(soon("a fast dial", fast_dial).await.starts_with("3."));
}

#[tokio::test]
async fn clients_spread_over_the_addresses_of_a_name() {
    let proxies =
        join_all((0..2).map(|_| async { FaultProxy::start(&nyc()).await.unwrap() })).await;
    let addresses: Vec<_> = proxies.iter().map(address).collect();
    // On a busy machine, one address may look nearer for a while.
    let spread = async {
        let mut conns = Vec::new();
        while proxies.iter().any(|proxy| proxy.sessions().is_empty()) {
            let (conn, _) = connection(addresses.clone());
            conn.session("/").await.unwrap();
            conns.push(conn);
        }
    };
    soon("a session at each address", spread).await;
}

#[tokio::test]
async fn a_session_follows_its_name_to_another_address() {
    let before = FaultProxy::start(&nyc()).await.unwrap();
    let after = FaultProxy::start(&nyc()).await.unwrap();
    let (conn, addresses) = connection(vec![address(&before)]);
    let session = conn.session("/").await.unwrap();
    *addresses.lock() = vec![address(&after)];
    before.refuse();
    cut(&[&before], &session).await;
    soon("service", conn.sync("/").start()).await.unwrap();
    assert_eq!(after.sessions(), [session.id()]);
}

#[tokio::test]
async fn a_session_survives_a_hanging_resolver() {
    let server = FaultProxy::start(&nyc()).await.unwrap();
    let (conn, addresses) = connection(vec![address(&server)]);
    let session = conn.session("/").await.unwrap();
    addresses.lock().clear();
    cut(&[&server], &session).await;
    soon("service", conn.sync("/").start()).await.unwrap();
    assert_eq!(conn.session("/").await.unwrap().id(), session.id());
}

#[tokio::test]
async fn a_driver_that_panics_ends_its_session_and_opens_another() {
    // The driver itself calls this function when it dials a name.
    let lookup: Lookup = Arc::new(|_| panic!("a bug"));
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let hosts: Hosts = proxy.addr().parse().unwrap();
    let conn = ZkConn::with_lookup(hosts.clone(), SessionOptions::default(), lookup).unwrap();
    let first = conn.session("/").await.unwrap();

    assert!(conn.move_to("zk.test".parse().unwrap()));
    assert_eq!(soon("the end", first.lost()).await, crate::model::SessionState::Expired);
    assert!(conn.move_to("other.test".parse().unwrap()));
    let err = soon("the failure", conn.get("/").start()).await.unwrap_err();
    assert!(err.kind() == ErrorKind::NotSent && err.to_string().contains("panicked"), "{err}");

    assert!(conn.move_to(hosts));
    assert!(conn.session("/").await.unwrap().generation() > first.generation());
}
