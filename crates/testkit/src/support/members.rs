//! Proxies for one test server that pose as members of an ensemble, each with its own version.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use zkcells::{ConnExt as _, Mode, ScopedConn, SessionOptions, ZkConn};
use zkcells_test_server::Server;
use zkcells_wire::{ClientFrame, Dialogue, OpCode, Request, ServerFrame};

use super::LIMIT;
use crate::proxy::{Direction, FaultProxy, Greeting, Route};

pub const OLDER: &str = "3.8.0";

pub const NEWER: &str = "3.9.5";

/// In place of a version: the member does not serve yet.
pub const JOINING: &str = "";

/// In place of a version: the member is at its connection limit during the probe.
pub const FULL: &str = "full";

/// In place of a version: the member is in read-only mode during the probe.
pub const READ_ONLY: &str = "read-only";

/// The bytes of a reply before its body.
const REPLY_HEADER: usize = 16;

/// Proxies for one test server, which pose as members of an ensemble.
pub struct Members {
    pub server: Server,
    pub proxies: Vec<FaultProxy>,
    pub seen: Arc<Mutex<Seen>>,
}

impl Members {
    pub async fn start(versions: &[&'static str]) -> Members {
        let server = Server::memory().with_version([3, 9, 5]).bind("127.0.0.1:0").await.unwrap();
        server.ensemble().connect().create("/a", "", Mode::Persistent).await.unwrap();
        let upstream = server.address().to_string();
        let seen = Arc::new(Mutex::new(Seen::default()));
        let mut proxies = Vec::new();
        for &version in versions {
            let proxy = FaultProxy::start(&upstream).await.unwrap();
            proxy.route(move |greeting| match greeting {
                Greeting::FourLetterWord => Route::Reply(probe_reply(version)),
                _ => Route::Forward,
            });
            let seen = seen.clone();
            proxy.rewrite(move || rewriter(seen.clone()));
            proxies.push(proxy);
        }
        Members { server, proxies, seen }
    }

    pub fn hosts(&self) -> String {
        self.proxies.iter().map(FaultProxy::addr).collect::<Vec<_>>().join(",")
    }

    pub async fn connect(&self, options: SessionOptions) -> Arc<dyn zkcells::Conn> {
        let conn =
            ScopedConn::new(ZkConn::new(&self.hosts(), options).unwrap()).with_timeout(LIMIT);
        conn.session("/").await.unwrap();
        Arc::new(conn)
    }

    pub fn count(&self, op: OpCode) -> usize {
        self.seen.lock().unwrap().requests.iter().filter(|request| request.op() == op).count()
    }

    /// Returns the operations of all transactions, except for checks.
    pub fn writes_in_multis(&self) -> Vec<OpCode> {
        let mut all = Vec::new();
        for request in &self.seen.lock().unwrap().requests {
            if let Request::Multi { ops } = request {
                all.extend(ops.0.iter().map(|op| op.op()).filter(|op| *op != OpCode::Check));
            }
        }
        all
    }
}

#[derive(Default)]
pub struct Seen {
    pub handshakes: usize,
    pub requests: Vec<Request>,
    /// The body that the next successful reply to this operation gets.
    pub next_body: Option<(OpCode, &'static [u8])>,
}

fn probe_reply(version: &str) -> String {
    match version {
        JOINING => "This ZooKeeper instance is not currently serving requests\n".to_string(),
        FULL => String::new(),
        READ_ONLY => "Mode: read-only\n".to_string(),
        _ => format!("Zookeeper version: {version}\nMode: follower\nNode count: 5\n"),
    }
}

/// Records the requests of one connection in `seen`, and applies its `next_body`.
fn rewriter(seen: Arc<Mutex<Seen>>) -> impl FnMut(Direction, Bytes) -> Option<Bytes> {
    let mut dialogue = Dialogue::new();
    move |direction, payload| {
        let mut seen = seen.lock().unwrap();
        if direction == Direction::ToServer {
            match dialogue.client(payload.clone()) {
                Ok(ClientFrame::Connect(_)) => seen.handshakes += 1,
                Ok(ClientFrame::Request { request, .. }) => seen.requests.push(request),
                Err(_) => {}
            }
        } else if let Ok(ServerFrame::Reply { result: Ok(reply), .. }) =
            dialogue.server(payload.clone())
            && let Some((_, body)) = seen.next_body.take_if(|(op, _)| *op == reply.op())
        {
            return Some(Bytes::from([&payload[..REPLY_HEADER], body].concat()));
        }
        Some(payload)
    }
}
