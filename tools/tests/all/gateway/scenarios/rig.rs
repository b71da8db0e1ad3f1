//! A gateway to two in-memory servers, each behind a proxy, and short forms of requests.

use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;
use zkcells::{CacheOptions, Cells, Stat};
use zkcells_server::{Gateway, GatewayBuilder};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::FaultProxy;
use zkcells_wire::{Request, Response, ServerFrame, WatchEvent};

use crate::support::gateway_options::GatewayOptions as _;
use crate::support::raw::{RawClient, Reply, acl, create, set, sync};
use crate::support::servers::ask;
use crate::support::until;

/// Longer than any test.
pub const FOREVER: Duration = Duration::from_secs(3600);

/// Servers grant session timeouts of 2 to 20 ticks.
pub const TICK: Duration = Duration::from_secs(3);

/// A cell with the nodes `/a` and `/b`, whose data is `old`.
pub struct Cell {
    server: Server,
    pub proxy: FaultProxy,
    tick: Duration,
}

impl Cell {
    pub async fn start(tick: Duration) -> Cell {
        let server = Server::memory().with_tick(tick).bind("127.0.0.1:0").await.unwrap();
        let proxy = FaultProxy::start(&server.address().to_string()).await.unwrap();
        let cell = Cell { server, proxy, tick };
        for path in ["/a", "/b"] {
            cell.call(create(path)).await.unwrap();
            cell.call(set(path, "old")).await.unwrap();
        }
        cell
    }

    /// Opens a session past the gateway and the proxy.
    pub async fn client(&self) -> RawClient {
        RawClient::connect(&self.server.address().to_string()).await
    }

    /// Sends one request past the gateway and the proxy.
    pub async fn call(&self, request: Request) -> Reply {
        let [reply, _] = self.client().await.pipeline([request, Request::CloseSession {}]).await;
        reply
    }

    /// Returns a direct client that watches `path`.
    pub async fn watcher(&self, path: &str) -> RawClient {
        let mut client = self.client().await;
        // A missing node is watched, too.
        let _ = client.call(watch_exists(path)).await;
        client
    }
}

pub struct Rig {
    pub nyc: Cell,
    pub sjc: Cell,
    pub gateway: Gateway,
}

impl Rig {
    pub async fn new() -> Rig {
        Self::of(Cell::start(TICK).await, Cell::start(TICK).await).await
    }

    /// The gateway gets the tick of `nyc`.
    pub async fn of(nyc: Cell, sjc: Cell) -> Rig {
        let gateway = start(options(&nyc, &sjc)).await;
        Rig { nyc, sjc, gateway }
    }

    /// Drops the gateway, which is like `kill -9`, and starts another one.
    pub async fn replace_gateway(&mut self) {
        self.gateway = start(options(&self.nyc, &self.sjc)).await;
    }

    pub fn addr(&self) -> String {
        self.gateway.address().to_string()
    }

    pub async fn client(&self) -> RawClient {
        RawClient::connect(&self.addr()).await
    }

    /// Returns the address of the cell port of `nyc`.
    pub fn cell_port(&self) -> String {
        self.gateway.cell_ports()[0].1.to_string()
    }

    pub async fn writer(&self) -> RawClient {
        RawClient::connect(&self.cell_port()).await
    }

    /// Opens a session for a test that waits for a part of the session timeout.
    pub async fn impatient_client(&self) -> RawClient {
        RawClient::connect_with_timeout(&self.addr(), Duration::from_secs(18)).await
    }
}

/// Returns the output of `violation` if it comes within a moment. No event says that it will not come.
pub async fn watch_for<T>(violation: impl Future<Output = T>) -> Option<T> {
    timeout(Duration::from_millis(300), violation).await.ok()
}

fn options(nyc: &Cell, sjc: &Cell) -> GatewayBuilder {
    let entry = |cell: &Cell| json!({ "addrs": cell.proxy.addr(), "root": "/" });
    let mut config = json!({ "nyc": entry(nyc), "sjc": entry(sjc) });
    config["nyc"]["gateway_port"] = 2182.into();
    let cells = Cells::builder().config_json(config.to_string()).local_cell("nyc").build().unwrap();
    // Entries that expire would hide missing events.
    let cache = CacheOptions::default().with_max_stale(FOREVER).with_acl_bound(FOREVER);
    Gateway::builder(cells).with_cache(cache).with_tick(nyc.tick)
}

/// Starts a gateway, and waits until it has reached both cells.
async fn start(options: GatewayBuilder) -> Gateway {
    let gateway = options.bind("127.0.0.1:0").await.unwrap();
    until_up(&gateway.address().to_string()).await;
    gateway
}

/// Waits until the gateway at `addr` reaches both cells.
async fn until_up(addr: &str) {
    // Until then, the port refuses clients.
    until("a cell", || async { ask(addr, "isro").await == "rw" }).await;
    let is_up = || async {
        let mut client = RawClient::connect(addr).await;
        client.send(&[sync("/zk/nyc"), sync("/zk/sjc")]).await;
        matches!((client.reply().await, client.reply().await), (Some(Ok(_)), Some(Ok(_))))
    };
    until("both cells", is_up).await;
}

pub fn create_ephemeral(path: &str) -> Request {
    Request::Create { path: path.into(), data: None, acl: acl("world", "anyone"), flags: 1 }
}

pub fn watch_data(path: &str) -> Request {
    Request::GetData { path: path.into(), watch: true }
}

pub fn watch_exists(path: &str) -> Request {
    Request::Exists { path: path.into(), watch: true }
}

/// Returns the data and the stat in the reply to `getData`.
pub fn node(reply: Reply) -> (String, Stat) {
    let Ok(Response::GetData { data, stat }) = reply else { panic!("{reply:?}") };
    (String::from_utf8(data.unwrap_or_default().into()).unwrap(), stat)
}

/// Returns the type and the path of the client's next event.
pub async fn next_event(client: &mut RawClient) -> (i32, String) {
    if client.events.is_empty() {
        match client.frame().await {
            Some(ServerFrame::Event { event, .. }) => client.events.push(event),
            other => panic!("{other:?} instead of an event"),
        }
    }
    let WatchEvent { kind, path, .. } = client.events.remove(0);
    (kind, path)
}
