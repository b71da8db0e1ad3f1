//! Views and caches find the cells behind a read port, as they do on a `MetaConn`.

use std::path::Path;
use std::time::Duration;

use serde_json::json;
use tempfile::NamedTempFile;
use zkcells::view::{self, ViewOptions, WildcardView};
use zkcells::{
    CacheOptions, CachedConn, Cells, ConnExt as _, Mode, Read, ScopedConn, SessionOptions, Version,
    ZkConn, ZkPath,
};
use zkcells_server::Gateway;
use zkcells_test_server::Server;
use zkcells_testkit::proxy::FaultProxy;

use crate::support::{LIMIT, soon, until};

/// A gateway to `nyc` and `sjc`, which both have the node `x`.
struct Fleet {
    gateway: Gateway,
    config: NamedTempFile,
    nyc: Server,
    _sjc: Server,
    /// Between the gateway and `sjc`.
    to_sjc: FaultProxy,
    /// Between the clients and the gateway.
    front: FaultProxy,
}

impl Fleet {
    async fn new() -> Fleet {
        let nyc = serve().await;
        let sjc = serve().await;
        let to_sjc = FaultProxy::start(&sjc.connect_string()).await.unwrap();
        let config = NamedTempFile::new().unwrap();
        configure(config.path(), &[("nyc", nyc.connect_string()), ("sjc", to_sjc.addr())]);
        let cells = Cells::builder().config_file(config.path()).local_cell("nyc").build().unwrap();
        let gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
        let front = FaultProxy::start(&gateway.address().to_string()).await.unwrap();
        Fleet { gateway, config, nyc, _sjc: sjc, to_sjc, front }
    }

    fn client(&self, chroot: &str) -> ZkConn {
        ZkConn::new(&format!("{}{chroot}", self.front.addr()), SessionOptions::default()).unwrap()
    }

    async fn set_in_nyc(&self, data: &str) {
        self.nyc.ensemble().connect().set("/x", data, Version::Any).await.unwrap();
    }
}

async fn serve() -> Server {
    let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
    server.ensemble().connect().create("/x", "1", Mode::Persistent).await.unwrap();
    server
}

fn configure(file: &Path, addresses: &[(&str, String)]) {
    let entry =
        |(name, addrs): &(&str, String)| (name.to_string(), json!({"addrs": addrs, "root": "/"}));
    let config = serde_json::Value::Object(addresses.iter().map(entry).collect());
    std::fs::write(file, config.to_string()).unwrap();
}

async fn until_complete(view: &WildcardView, count: usize) {
    until("all cells", || async { view.nodes().complete().is_ok_and(|all| all.len() == count) })
        .await;
}

#[tokio::test]
async fn a_view_follows_each_cell_of_a_read_port() {
    for (chroot, top) in [("", "/zk"), ("/zk", "")] {
        let fleet = Fleet::new().await;
        let pattern = format!("{top}/*/x");
        let view = view::watch(fleet.client(chroot), pattern, ViewOptions::default()).unwrap();
        until_complete(&view, 2).await;
        fleet.set_in_nyc("2").await;
        let path = format!("{top}/nyc/x");
        until("the change", || async { view.get(&path).unwrap().data == "2" }).await;
    }
}

#[tokio::test]
async fn a_view_that_starts_before_its_gateway_finds_the_cells_and_follows_a_reload() {
    let fleet = Fleet::new().await;
    fleet.front.down();
    let view = view::watch(fleet.client(""), "/zk/*/x", ViewOptions::default()).unwrap();
    assert!(soon("the outage", view.ready()).await.unwrap_err().is_unavailable());
    fleet.front.accept();
    until_complete(&view, 2).await;
    fleet.front.cut();
    configure(fleet.config.path(), &[("nyc", fleet.nyc.connect_string())]);
    fleet.gateway.reload().unwrap();
    until_complete(&view, 1).await;
}

#[tokio::test]
async fn a_view_of_a_read_port_names_a_cell_that_is_down_and_follows_the_others() {
    let fleet = Fleet::new().await;
    fleet.to_sjc.down();
    let options = SessionOptions::default().with_session_timeout(Duration::from_secs(6));
    let conn = ZkConn::new(&fleet.front.addr(), options).unwrap();
    let view = view::watch(conn, "/zk/*/x", ViewOptions::default()).unwrap();
    until("the failed cell", || async { view.nodes().failed_cells() == ["sjc"] }).await;
    fleet.set_in_nyc("2").await;
    until("the change", || async { view.get("/zk/nyc/x").is_some_and(|it| it.data == "2") }).await;
    fleet.to_sjc.accept();
    until_complete(&view, 2).await;
}

#[tokio::test]
async fn a_cache_of_a_read_port_serves_reads_until_a_change() {
    let fleet = Fleet::new().await;
    let conn = ScopedConn::new(fleet.client("")).with_timeout(LIMIT);
    let cache = CachedConn::new(conn, CacheOptions::default().with_acl_bound(LIMIT * 10));
    let read = async || cache.read(Read::Get(ZkPath::new("/zk/nyc/x").unwrap())).await.unwrap();
    until("a hit", || async { read().await.is_cached }).await;
    fleet.set_in_nyc("2").await;
    until("the change", || async { cache.get("/zk/nyc/x").await.unwrap().data == "2" }).await;
}
