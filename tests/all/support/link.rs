//! A connection whose cell can have an outage, in memory or behind a real port.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use zkcells::{Conn, MemoryConn, MemoryEnsemble, SessionOptions, ZkConn};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, FaultProxy};

use super::servers::proxy_to;

/// When a `ZkConn` notices a silent server at the latest: after two fifths of the session timeout.
pub const SILENCE_NOTICED: Duration =
    Duration::from_secs(SessionOptions::TIMEOUT.as_secs() * 2 / 5);
/// The delay of a reply that never arrives.
const FOREVER: Duration = Duration::from_secs(3600);

/// A kind of outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Connections are refused, and the session survives.
    Refused,
    /// Connections are refused until the session has expired.
    RefusedUntilExpiry,
    Silent,
    /// The session expires, although the servers are reachable.
    Expiry,
    /// The servers have no quorum, and grant read-only sessions. Only [`Link::read_only_port`] has it.
    ReadOnly,
}

impl Fault {
    /// The faults that every link has.
    pub const ALL: [Fault; 4] =
        [Fault::Refused, Fault::RefusedUntilExpiry, Fault::Silent, Fault::Expiry];
}

/// A connection and its cell, which has the faults.
pub enum Link {
    Memory(MemoryConn),
    Port { conn: ZkConn, proxy: Box<FaultProxy>, server: Box<Server> },
}

impl Link {
    /// Returns a link to a new test server.
    pub async fn port() -> Link {
        let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
        Link::to(server, SessionOptions::default()).await
    }

    /// Like [`port`](Self::port), with read-only mode on both sides.
    pub async fn read_only_port() -> Link {
        let server = Server::memory().with_read_only_mode().bind("127.0.0.1:0").await.unwrap();
        Link::to(server, SessionOptions::default().with_read_only_allowed()).await
    }

    async fn to(server: Server, options: SessionOptions) -> Link {
        let proxy = proxy_to(&server).await;
        let conn = ZkConn::new(&proxy.addr(), options).unwrap();
        Link::Port { conn, proxy: Box::new(proxy), server: Box::new(server) }
    }

    pub fn conn(&self) -> Arc<dyn Conn> {
        match self {
            Link::Memory(conn) => Arc::new(conn.clone()),
            Link::Port { conn, .. } => Arc::new(conn.clone()),
        }
    }

    pub fn ensemble(&self) -> &MemoryEnsemble {
        match self {
            Link::Memory(conn) => conn.ensemble(),
            Link::Port { server, .. } => server.ensemble(),
        }
    }

    /// Begins `fault`. An expiry needs an open session.
    pub fn fail(&self, fault: Fault) {
        match (self, fault) {
            (Link::Memory(conn), Fault::Expiry) => conn.expire(),
            (Link::Memory(conn), Fault::Silent) => {
                conn.delay(FOREVER);
                // A `MemoryConn` does not give up a silent connection by itself.
                let conn = conn.clone();
                tokio::spawn(async move {
                    sleep(SILENCE_NOTICED).await;
                    conn.lose_connection();
                });
            }
            (Link::Memory(_), Fault::ReadOnly) => panic!("a `MemoryConn` has no read-only mode"),
            (Link::Memory(conn), _) => conn.lose_connection(),
            (Link::Port { proxy, server, .. }, Fault::Expiry) => {
                assert!(proxy.sessions().into_iter().any(|session| server.expire(session)));
            }
            (Link::Port { server, .. }, Fault::ReadOnly) => server.lose_quorum(),
            (Link::Port { proxy, .. }, Fault::Silent) => proxy.black_hole(Direction::Both),
            (Link::Port { proxy, .. }, _) => proxy.down(),
        }
    }

    pub fn recover(&self) {
        match self {
            Link::Memory(conn) => {
                conn.delay(Duration::ZERO);
                conn.accept();
            }
            Link::Port { proxy, server, .. } => {
                server.restore_quorum();
                proxy.heal();
                proxy.accept();
            }
        }
    }
}
