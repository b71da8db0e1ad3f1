//! The servers of the local cells, and ways to reach any server.

use std::net::{SocketAddr, TcpListener};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zkcells_test_server::Server;

use crate::cells::LocalCells;
use crate::proxy::FaultProxy;

/// The servers of a cell, as a connect string.
pub fn addrs(cell: &str) -> String {
    LocalCells::up().unwrap().addrs(cell).unwrap()
}

/// The server of the cell `nyc`.
pub fn nyc() -> String {
    addrs("nyc")
}

/// A free address for a server that starts later.
///
/// Its port is below those that the system and `cells/up` give to other tests.
pub fn unused_address() -> SocketAddr {
    let bind = |_| TcpListener::bind(("127.0.0.1", fastrand::u16(10_000..20_000))).ok();
    (0..100).find_map(bind).expect("a free port").local_addr().unwrap()
}

/// Sends a four-letter command to `server`, and returns the reply.
pub async fn ask(server: &str, command: &str) -> String {
    let mut stream = TcpStream::connect(server).await.unwrap();
    stream.write_all(command.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Whether one of `servers` (`host:port,host:port`) has a connection of session `id`.
pub async fn serves_session(servers: &str, id: i64) -> bool {
    let sid = format!("sid=0x{id:x},");
    for server in servers.split(',') {
        if ask(server, "cons").await.contains(&sid) {
            return true;
        }
    }
    false
}

/// Starts a proxy in front of a test server.
pub async fn proxy_to(server: &Server) -> FaultProxy {
    FaultProxy::start(&server.address().to_string()).await.unwrap()
}
