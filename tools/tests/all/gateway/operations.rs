//! Running a gateway: its limits, its health checks, its shutdown, and cells that are secured or read-only.

mod limits;
mod prefixes;
mod proxy_protocol;
mod resuming;
mod special_cells;
#[cfg(target_os = "linux")]
mod systemd;
mod traffic;

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use zkcells::{CacheOptions, CellName, Cells, ConnExt as _, MemoryConn, Mode};
use zkcells_server::{Gateway, GatewayBuilder};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_wire::{ErrorCode, OpCode, Request, Response, ServerFrame, xid};

use crate::support::gateway_options::GatewayOptions as _;
use crate::support::raw::{RawClient, Refusal, acl, add_auth, create, get, set, sync};
use crate::support::servers::ask;
use crate::support::table::Table;
use crate::support::{LIMIT, soon, until};

const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests\n";

/// A server in memory with the node `/a`, a proxy before it, and a direct connection.
async fn cell() -> (Server, FaultProxy, MemoryConn) {
    let server = Server::memory().with_tree(r#"{"/a": "1"}"#).unwrap();
    let server = server.with_tick(LIMIT / 10).bind("127.0.0.1:0").await.unwrap();
    let proxy = FaultProxy::start(&server.address().to_string()).await.unwrap();
    let direct = server.ensemble().connect();
    (server, proxy, direct)
}

/// Returns the options of a gateway to the one cell `nyc`.
fn gateway_to(nyc: Value) -> GatewayBuilder {
    let cells = Cells::builder().config_json(json!({ "nyc": nyc }).to_string()).build().unwrap();
    let cache = CacheOptions::default().with_acl_bound(LIMIT * 10).with_max_stale(LIMIT * 10);
    Gateway::builder(cells).with_cache(cache).with_tick(LIMIT / 10)
}

fn nyc_name() -> CellName {
    CellName::new("nyc").unwrap()
}

fn whole(address: &str) -> Value {
    json!({ "addrs": address, "root": "/" })
}

/// A gateway with its addresses.
struct Running {
    gateway: Gateway,
    read_port: String,
    cell_port: String,
    http: String,
}

impl Running {
    /// Starts a gateway, and waits until it has reached its cell.
    async fn start(options: GatewayBuilder) -> Running {
        let mut gateway = options.bind("127.0.0.1:0").await.unwrap();
        let cell_port = gateway.bind_cell(&nyc_name(), "127.0.0.1:0").await.unwrap().to_string();
        let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
        let running =
            Running { read_port: gateway.address().to_string(), gateway, cell_port, http };
        running.until_isro("rw").await;
        running
    }

    /// Returns both ZooKeeper ports, each with what it puts before the paths of the cell.
    fn ports(&self) -> [(&str, &'static str); 2] {
        [(&self.read_port, "/zk/nyc"), (&self.cell_port, "")]
    }

    async fn until_isro(&self, state: &str) {
        until(state, || async { ask(&self.read_port, "isro").await == state }).await;
    }

    async fn metric(&self, name: &str) -> u64 {
        metric_at(&self.http, name).await
    }
}

async fn metric_at(address: &str, name: &str) -> u64 {
    let page = fetch(address, "/metrics").await;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap().parse().unwrap()
}

/// Returns the whole reply to a `GET`.
async fn fetch(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    soon("a reply", stream.read_to_string(&mut reply)).await.unwrap();
    reply
}

fn ephemeral(path: &str) -> Request {
    Request::Create { path: path.into(), data: None, acl: acl("world", "anyone"), flags: 1 }
}

/// Returns how many requests for `op` have passed `proxy`.
fn sent(proxy: &FaultProxy, op: OpCode) -> usize {
    let log = proxy.log();
    log.iter().filter(|it| it.direction == Direction::ToServer && it.op == Some(op)).count()
}

#[tokio::test]
async fn a_gateway_without_its_cells_is_read_only_while_it_has_a_cache() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let mut client = RawClient::connect(&running.read_port).await;
    client.call_all([get("/zk/nyc/a"), get("/zk/nyc/a")]).await;
    let mut fresh = client.session.clone();
    fresh.session_id = 0;
    assert_eq!(ask(&running.cell_port, "isro").await, "rw");
    proxy.down();
    running.until_isro("ro").await;
    assert!(ask(&running.read_port, "srvr").await.contains("\nMode: read-only\n"));
    assert!(ask(&running.read_port, "mntr").await.contains("zk_server_state\tread-only\n"));
    let ready = fetch(&running.http, "/readyz").await;
    assert!(ready.contains(" 503 ") && ready.contains("read-only"), "{ready}");
    assert_eq!(ask(&running.cell_port, "isro").await, "null");
    assert_eq!(RawClient::handshake(&running.read_port, &fresh).await.err(), Some(Refusal::Closed));
    fresh.read_only = Some(true);
    RawClient::handshake(&running.read_port, &fresh)
        .await
        .unwrap()
        .call(get("/zk/nyc/a"))
        .await
        .unwrap();
    proxy.accept();
    running.until_isro("rw").await;
}

/// Kazoo 2.11 learns of read-only mode only from a handshake, and sends no pings while it keeps reading.
#[tokio::test]
async fn a_client_that_allows_read_only_mode_reconnects_once_to_learn_of_it() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let mut lenient = RawClient::connect(&running.read_port).await.session.clone();
    lenient.session_id = 0;
    lenient.read_only = Some(true);
    let mut client = RawClient::handshake(&running.read_port, &lenient).await.unwrap();
    let watch = zkcells_wire::Request::GetData { path: "/zk/nyc/a".into(), watch: true };
    client.call(watch).await.unwrap();
    proxy.down();
    running.until_isro("ro").await;
    // A silent client would be disconnected, too, but much later.
    let limit = client.timeout() / 2;
    let closed = async { while client.frame().await.is_some() {} };
    tokio::time::timeout(limit, closed).await.expect("it stays connected");

    let mut client = RawClient::handshake(&running.read_port, &lenient).await.unwrap();
    for _ in 0..3 {
        client.call(get("/zk/nyc/a")).await.unwrap();
        client.call(get("/zk/nyc/missed")).await.unwrap_err();
    }

    // Even a client that has lost nothing must reconnect to leave that mode.
    let mut client = RawClient::handshake(&running.read_port, &lenient).await.unwrap();
    client.call(get("/zk/nyc/a")).await.unwrap();
    proxy.accept();
    running.until_isro("rw").await;
    let closed = async { while client.frame().await.is_some() {} };
    tokio::time::timeout(limit, closed).await.expect("it stays read-only");
}

/// HAProxy 2.6 takes a server out by these replies. A server without a quorum gives the same.
#[tokio::test]
async fn a_gateway_without_its_cells_and_its_cache_fails_health_checks() {
    let (_server, proxy, _direct) = cell().await;
    let options = gateway_to(whole(&proxy.addr())).with_cache(CacheOptions::default());
    let running = Running::start(options).await;
    let mut client = RawClient::connect_with_timeout(&running.read_port, LIMIT / 5).await;
    proxy.down();
    running.until_isro("null").await;
    for word in ["srvr", "stat", "mntr"] {
        assert_eq!(ask(&running.read_port, word).await, NOT_SERVING);
    }
    assert_eq!(ask(&running.read_port, "ruok").await, "imok");
    assert!(fetch(&running.http, "/readyz").await.contains(" 503 "));
    assert!(fetch(&running.http, "/healthz").await.contains(" 200 "));
    // Its clients go to another gateway.
    client.send(&[Request::Ping {}]).await;
    assert_eq!(client.reply().await, None);
    let refusal = RawClient::handshake(&running.read_port, &client.session).await.err();
    assert_eq!(refusal, Some(Refusal::Closed));
}

async fn receives_ping_reply(client: &mut RawClient) -> bool {
    let frame = soon("a reply", client.receive()).await.unwrap();
    matches!(frame, ServerFrame::Reply { xid: xid::PING, .. })
}

/// The crates zookeeper 0.8 and zookeeper-async match replies to requests by their position, even for pings.
#[tokio::test]
async fn the_reply_to_a_ping_keeps_its_position() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    for (port, top) in running.ports() {
        for credentials in [None, Some(add_auth("ann:secret"))] {
            let mut client = RawClient::connect(port).await;
            if let Some(credentials) = credentials {
                client.call(credentials).await.unwrap();
            }
            // A reply that takes a second is overtaken, as it should be. So a busy machine needs further attempts.
            let mut is_ping = [false; 4];
            for _ in 0..5 {
                let read = || get(&format!("{top}/a"));
                client.send(&[read(), read(), Request::Ping {}, read()]).await;
                for place in &mut is_ping {
                    *place = receives_ping_reply(&mut client).await;
                }
                if is_ping[2] {
                    break;
                }
            }
            assert_eq!(is_ping, [false, false, true, false], "{port}");
        }
    }
}

#[tokio::test]
async fn a_ping_overtakes_a_request_that_has_waited_a_second() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let mut client = RawClient::connect(&running.read_port).await;
    proxy.black_hole(Direction::ToClient);
    client.send(&[get("/zk/nyc/a"), Request::Ping {}]).await;
    assert!(receives_ping_reply(&mut client).await);
}

#[tokio::test]
async fn readiness_is_per_cell() {
    let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "127.0.0.1:1");
    let options = Gateway::builder(cells.local_cell("nyc").build().unwrap());
    let running = Running::start(options.with_tick(LIMIT / 10)).await;
    let mut table = Table::default();
    for (query, status) in [
        ("", "200"),
        ("?cell=nyc", "200"),
        ("?cell=local", "200"),
        ("?cell=sjc", "503"),
        ("?cell=unknown", "503"),
        ("?cell=", "503"),
        ("?cells=sjc", "400"),
        ("?cell=sjc&cell=nyc", "400"),
    ] {
        let reply = fetch(&running.http, &format!("/readyz{query}")).await;
        if reply.split(' ').nth(1) != Some(status) {
            table.fail(query, reply, status);
        }
    }
}

/// Kazoo 2.11 would stay suspended forever, because servers close the connection of a client that is ahead of them.
#[tokio::test]
async fn a_session_of_the_read_port_expires_on_a_cell_port() {
    let running = Running::start(gateway_to(json!("memory:"))).await;
    let mut reader = RawClient::connect(&running.read_port).await;
    reader.call(get("/zk")).await.unwrap();
    let refusal = RawClient::handshake(&running.cell_port, &reader.session).await.err();
    assert_eq!(refusal, Some(Refusal::Expired));
    reader.session.session_id = 0;
    RawClient::handshake(&running.cell_port, &reader.session).await.unwrap();
}

#[tokio::test]
async fn mntr_leaves_out_what_a_gateway_does_not_measure() {
    let running = Running::start(gateway_to(json!("memory:"))).await;
    let mut client = RawClient::connect(&running.read_port).await;
    client.call(Request::Exists { path: "/zk/nyc/a".into(), watch: true }).await.unwrap_err();
    let text = ask(&running.read_port, "mntr").await;
    for line in ["zk_num_alive_connections\t1\n", "zk_watch_count\t1\n", "zk_packets_received\t1\n"]
    {
        assert!(text.contains(line), "{text}");
    }
    for name in ["latency", "znode_count", "ephemerals_count", "data_size", "outstanding"] {
        assert!(!text.contains(name), "{text}");
    }
}

#[tokio::test]
async fn srst_does_not_reset_prometheus_counters() {
    let running = Running::start(gateway_to(json!("memory:"))).await;
    let mut client = RawClient::connect(&running.read_port).await;
    client.call(get("/zk")).await.unwrap();
    let before = running.metric("packets_received").await;
    ask(&running.read_port, "srst").await;
    assert!(ask(&running.read_port, "srvr").await.contains("\nReceived: 0\n"));
    assert_eq!(running.metric("packets_received").await, before);
}

#[tokio::test]
async fn unsupported_commands_are_reported_as_not_in_the_whitelist() {
    let running = Running::start(gateway_to(json!("memory:"))).await;
    for port in [&running.read_port, &running.cell_port] {
        for word in ["dump", "wchc", "wchp", "dirs"] {
            let expected = format!("{word} is not executed because it is not in the whitelist.\n");
            assert_eq!(ask(port, word).await, expected);
        }
    }
}

#[tokio::test]
async fn a_changed_cell_disconnects_only_its_own_clients() {
    let (_server, proxy, _direct) = cell().await;
    let file = std::env::temp_dir().join(zkcells_testkit::cells::fresh_root());
    let write =
        |nyc: Value| std::fs::write(&file, json!({ "nyc": nyc, "sjc": "memory:" }).to_string());
    write(whole(&proxy.addr())).unwrap();
    let options = Gateway::builder(Cells::load(&file).unwrap()).with_tick(LIMIT / 10);
    let running = Running::start(options).await;
    let mut nyc = RawClient::connect(&running.read_port).await;
    let mut sjc = RawClient::connect(&running.read_port).await;
    nyc.call(get("/zk/nyc/a")).await.unwrap();
    sjc.call(sync("/zk/sjc")).await.unwrap();
    // The same server at another address.
    let moved = FaultProxy::start(&proxy.addr()).await.unwrap();
    write(whole(&moved.addr())).unwrap();
    running.gateway.reload().unwrap();
    std::fs::remove_file(&file).unwrap();
    assert_eq!(nyc.reply().await, None);
    sjc.call(sync("/zk/sjc")).await.unwrap();
    RawClient::resume(&running.read_port, &nyc.session)
        .await
        .unwrap()
        .call(get("/zk/nyc/a"))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_harmless_reload_disconnects_nobody_and_takes_effect() {
    let (server, old, _direct) = cell().await;
    let new = server.address().to_string();
    let file = std::env::temp_dir().join(zkcells_testkit::cells::fresh_root());
    let write = |nyc: &Value| std::fs::write(&file, json!({ "nyc": nyc }).to_string()).unwrap();
    let mut nyc = whole(&old.addr());
    write(&nyc);
    let options = Gateway::builder(Cells::load(&file).unwrap()).with_tick(LIMIT / 10);
    let running = Running::start(options).await;
    let mut table = Table::default();
    for (key, value) in [
        ("session_timeout", json!("25s")),
        ("acl", json!("creator")),
        ("allow_read_only", json!(true)),
        ("follow_members", json!(true)),
        ("addrs", json!(format!("{},127.0.0.1:1", old.addr()))),
        // A member that is down is replaced.
        ("addrs", json!(format!("{},{new}", old.addr()))),
    ] {
        running.until_isro("rw").await;
        let mut clients = Vec::new();
        for (port, root) in running.ports() {
            let path = format!("{root}/a");
            let mut client = RawClient::connect(port).await;
            client.call(get(&path)).await.unwrap();
            clients.push((client, path));
        }
        nyc[key] = value;
        write(&nyc);
        running.gateway.reload().unwrap();
        for (mut client, path) in clients {
            client.send(&[get(&path)]).await;
            let reply = client.reply().await;
            if !matches!(reply, Some(Ok(_))) {
                table.fail((key, path), reply, "a successful reply");
            }
        }
    }
    std::fs::remove_file(&file).unwrap();
    old.refuse();
    RawClient::connect(&running.cell_port).await.call(get("/a")).await.unwrap();
}

#[tokio::test]
async fn a_cell_is_served_only_once_its_secret_was_read() {
    let (server, _proxy, _direct) = cell().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cells.json");
    let nyc = whole(&server.address().to_string());
    let mut sjc = nyc.clone();
    sjc["auth"] = json!([{ "scheme": "digest", "file": "secret" }]);
    std::fs::write(&file, json!({ "nyc": nyc, "sjc": sjc }).to_string()).unwrap();
    let options = Gateway::builder(Cells::load(&file).unwrap()).with_tick(LIMIT / 10);
    let mut running = Running::start(options).await;
    let name = CellName::new("sjc").unwrap();
    let port = running.gateway.bind_cell(&name, "127.0.0.1:0").await.unwrap().to_string();
    RawClient::connect(&running.read_port).await.call(get("/zk/nyc/a")).await.unwrap();
    running.gateway.reload().unwrap();
    assert_ne!(ask(&port, "isro").await, "rw");

    let mut secret = tempfile::NamedTempFile::new_in(dir.path()).unwrap();
    std::io::Write::write_all(&mut secret, b"app:one").unwrap();
    secret.persist(dir.path().join("secret")).unwrap();
    running.gateway.reload().unwrap();
    until("the cell", || async { ask(&port, "isro").await == "rw" }).await;

    std::fs::remove_file(dir.path().join("secret")).unwrap();
    running.gateway.reload().unwrap_err();
    RawClient::connect(&port).await.call(get("/a")).await.unwrap();
}

#[tokio::test]
async fn a_cell_without_its_secret_is_down_in_the_metrics_and_the_overview() {
    let auth = json!([{ "scheme": "digest", "file": "/nonexistent/password" }]);
    let config = json!({ "ams": { "addrs": "memory:", "auth": auth }, "nyc": "memory:" });
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let running = Running::start(Gateway::builder(cells).with_tick(LIMIT / 10)).await;
    assert_eq!(running.metric(r#"zkcells_gateway_cell_up{cell="ams"}"#).await, 0);
    let nyc_is_up = r#"zkcells_gateway_cell_up{cell="nyc"}"#;
    until("the usable cell", || async { running.metric(nyc_is_up).await == 1 }).await;

    let reply = fetch(&running.http, "/v1/cells").await;
    assert!(!reply.contains("nonexistent"), "{reply}");
    let (_, body) = reply.split_once("\r\n\r\n").unwrap();
    let overview: Value = serde_json::from_str(body).unwrap();
    assert_eq!(overview["cells"][0]["name"], "ams");
    assert_eq!(overview["cells"][0]["state"], "down");
    assert_eq!(overview["cells"][1]["name"], "nyc");
}

#[tokio::test]
async fn no_link_stays_on_a_server_that_reloads_have_removed() {
    let mut table = Table::default();
    for is_same_ensemble in [true, false] {
        let (server, old, _direct) = cell().await;
        let other = Server::memory().with_tree(r#"{"/a": "2"}"#).unwrap();
        let other = other.with_tick(LIMIT / 10).bind("127.0.0.1:0").await.unwrap();
        let (new, data) = if is_same_ensemble { (&server, "1") } else { (&other, "2") };
        let new = new.address().to_string();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cells.json");
        let write = |addrs: &str| std::fs::write(&file, json!({ "nyc": whole(addrs) }).to_string());
        write(&old.addr()).unwrap();
        let options = Gateway::builder(Cells::load(&file).unwrap()).with_tick(LIMIT / 10);
        let running = Running::start(options).await;
        let mut holder = RawClient::connect(&running.cell_port).await;
        holder.call(ephemeral("/lock")).await.unwrap();
        let mut dedicated = RawClient::connect(&running.read_port).await;
        dedicated.call_all([add_auth("ann:secret"), get("/zk/nyc/a")]).await;
        let mut shared = RawClient::connect(&running.read_port).await;
        shared.call(get("/zk/nyc/a")).await.unwrap();
        let fresh = zkcells_wire::ConnectRequest {
            session_id: 0,
            last_zxid_seen: 0,
            ..shared.session.clone()
        };

        for addrs in [format!("{},{new}", old.addr()), new] {
            write(&addrs).unwrap();
            running.gateway.reload().unwrap();
        }
        for (client, path) in [(&mut holder, "/a"), (&mut dedicated, "/zk/nyc/a")] {
            client.send(&[get(path)]).await;
            if let Some(reply) = client.reply().await {
                table.fail((is_same_ensemble, path), reply, "a closed connection");
            }
        }
        until("the data of the listed server", || async {
            let mut reader = RawClient::resume(&running.read_port, &fresh).await.unwrap();
            reader.send(&[get("/zk/nyc/a")]).await;
            let reply = reader.reply().await;
            matches!(reply, Some(Ok(Response::GetData { data: Some(it), .. })) if it == data)
        })
        .await;
        if is_same_ensemble {
            shared.call(get("/zk/nyc/a")).await.unwrap();
            let mut holder = RawClient::resume(&running.cell_port, &holder.session).await.unwrap();
            holder.call(get("/lock")).await.unwrap();
        }
    }
}

#[tokio::test]
async fn sigterm_leaves_sessions_open_for_the_next_gateway() {
    let (_server, proxy, direct) = cell().await;
    let start = async || {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_zk"));
        command.args(["--server", &proxy.addr(), "gateway", "--port", "0", "--port", "server=0"]);
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut addresses = Vec::new();
        while addresses.len() < 2 {
            let line = soon("an address", lines.next_line()).await.unwrap().unwrap();
            addresses.push(line.rsplit(' ').next().unwrap().to_string());
        }
        until("the cell", || async { ask(&addresses[0], "isro").await == "rw" }).await;
        (child, addresses)
    };
    let (mut old, old_ports) = start().await;
    let (_new, new_ports) = start().await;
    let mut clients = Vec::new();
    for (number, port) in old_ports.iter().enumerate() {
        let mut client = RawClient::connect(port).await;
        client.call(ephemeral(&format!("/e{number}"))).await.unwrap();
        clients.push(client);
    }
    kill_process(Pid::from_raw(old.id().unwrap().cast_signed()).unwrap(), Signal::TERM).unwrap();
    assert!(soon("the exit", old.wait()).await.unwrap().success());
    for (number, (client, port)) in clients.iter().zip(&new_ports).enumerate() {
        let path = format!("/e{number}");
        let mut client = RawClient::resume(port, &client.session).await.unwrap();
        let own = client.call(Request::GetEphemerals { prefix: "/".into() }).await;
        assert_eq!(own, Ok(Response::GetEphemerals { paths: vec![path.clone()] }));
        client.call(Request::CloseSession {}).await.unwrap();
        assert_eq!(direct.exists(path).await.unwrap(), None);
    }
}

/// ZooKeeper 3.8.0 names such a path in an event in an encoding of its own.
#[tokio::test]
async fn a_path_that_servers_cannot_store_leaves_the_shared_link_alone() {
    let running = Running::start(gateway_to(whole(&crate::support::servers::nyc()))).await;
    let mut client = RawClient::connect(&running.read_port).await;
    assert_eq!(client.call(get("/zk/nyc/\u{1f600}")).await, Err(ErrorCode::NO_NODE));
}

#[tokio::test]
async fn a_watched_node_is_cached_again_after_a_change_of_its_stat() {
    let (_server, proxy, direct) = cell().await;
    let cache = CacheOptions::default().with_acl_bound(Duration::from_secs(1));
    let running = Running::start(gateway_to(whole(&proxy.addr())).with_cache(cache)).await;
    let mut client = RawClient::connect(&running.read_port).await;
    client.call(Request::GetData { path: "/zk/nyc/a".into(), watch: true }).await.unwrap();
    direct.create("/a/child", "", Mode::Persistent).await.unwrap();
    until("a second read", || async { sent(&proxy, OpCode::GetData) >= 2 }).await;
}

#[tokio::test]
async fn the_watches_of_both_ports_are_counted() {
    let running = Running::start(gateway_to(json!("memory:"))).await;
    let mut clients = Vec::new();
    for (port, root) in running.ports() {
        let watch = |name| Request::Exists { path: format!("{root}/{name}"), watch: true };
        let mut client = RawClient::connect(port).await;
        let replies = client.pipeline(["a", "b", "b"].map(watch)).await;
        assert_eq!(replies, [const { Err(ErrorCode::NO_NODE) }; 3]);
        clients.push(client);
    }
    until("all watches", || async { running.metric("watch_count").await == 4 }).await;
    clients[1].call(create("/a")).await.unwrap();
    until("the events", || async { running.metric("watch_count").await == 2 }).await;
}

#[tokio::test]
async fn pipelined_reads_of_one_node_are_not_all_misses() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    RawClient::connect(&running.read_port)
        .await
        .call_all([(); 100].map(|()| get("/zk/nyc/a")))
        .await;
    assert_eq!(running.metric("zkcells_gateway_cache_misses_total{cell=\"nyc\"}").await, 2);
}

mod real_time {
    use zkcells_testkit::servers::Ensemble;

    use super::*;

    /// tokio-zookeeper pings every 2T/3, according to its source.
    #[tokio::test]
    async fn an_idle_client_may_ping_rarely() {
        let running =
            Running::start(gateway_to(json!("memory:")).with_tick(Duration::from_secs(1))).await;
        let mut client =
            RawClient::connect_with_timeout(&running.read_port, Duration::from_secs(4)).await;
        client.call(sync("/zk/nyc")).await.unwrap();
        for _ in 0..2 {
            tokio::time::sleep(client.timeout() * 2 / 3).await;
            client.send(&[Request::Ping {}]).await;
            assert!(client.receive().await.is_some());
        }
        client.call(sync("/zk/nyc")).await.unwrap();
    }

    /// Kazoo 2.11 gives up its connection if a ping has no reply after 2T/3.
    #[tokio::test]
    async fn a_ping_of_a_short_session_waits_less_than_a_second() {
        let (_server, proxy, _direct) = cell().await;
        let options = gateway_to(whole(&proxy.addr())).with_tick(Duration::from_millis(500));
        let running = Running::start(options).await;
        let timeout = Duration::from_millis(1200);
        let mut client = RawClient::connect_with_timeout(&running.read_port, timeout).await;
        proxy.black_hole(Direction::ToClient);
        client.send(&[get("/zk/nyc/a"), Request::Ping {}]).await;
        let replied = tokio::time::timeout(timeout * 2 / 3, receives_ping_reply(&mut client));
        assert_eq!(replied.await, Ok(true));
    }

    /// Starts three servers, and a gateway to the followers. Also returns the follower with the shared link.
    async fn behind_followers(tick: Duration) -> (Ensemble, Running, usize) {
        let ensemble = Ensemble::start(3).await.unwrap();
        let leader = ensemble.until_one_leads().await;
        let followers: Vec<_> = (1..=3).filter(|n| *n != leader).collect();
        let addresses = [ensemble.addr(followers[0]), ensemble.addr(followers[1])].join(",");
        let running = Running::start(gateway_to(whole(&addresses)).with_tick(tick)).await;
        let is_on_first = !ensemble.connected(followers[0]).await.is_empty();
        (ensemble, running, followers[usize::from(!is_on_first)])
    }

    #[tokio::test]
    async fn the_shared_link_leaves_a_frozen_server_in_time_for_short_sessions() {
        let (ensemble, running, follower) = behind_followers(LIMIT / 10).await;
        let mut client = RawClient::connect(&running.read_port).await;
        client.call(get("/zk/nyc")).await.unwrap();
        ensemble.stop(follower);
        let start = std::time::Instant::now();
        client.call(sync("/zk/nyc")).await.unwrap();
        assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn watchers_keep_their_connections_and_events_when_a_follower_pauses_and_dies() {
        let (ensemble, running, follower) = behind_followers(Duration::from_secs(2)).await;
        let mut writer = RawClient::connect(ensemble.addr(ensemble.until_one_leads().await)).await;
        writer.call_all([create("/during"), create("/after")]).await;
        let watch = |path: &str| Request::GetData { path: format!("/zk/nyc{path}"), watch: true };
        let mut watchers = Vec::new();
        for _ in 0..15 {
            let timeout = Duration::from_secs(20);
            let mut watcher = RawClient::connect_with_timeout(&running.read_port, timeout).await;
            watcher.call_all([watch("/during"), watch("/after")]).await;
            watchers.push(watcher);
        }
        ensemble.stop(follower);
        writer.call(set("/during", "new")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        ensemble.kill(follower);
        for path in ["/during", "/after"] {
            for watcher in &mut watchers {
                let frame = watcher.frame().await;
                let Some(ServerFrame::Event { event, .. }) = frame else { panic!("{frame:?}") };
                assert_eq!(event.path, format!("/zk/nyc{path}"));
                let read = watcher.call(get(&event.path)).await;
                assert!(
                    matches!(read, Ok(Response::GetData { data: Some(it), .. }) if it == "new")
                );
                assert!(watcher.events.is_empty(), "{:?}", watcher.events);
            }
            writer.call(set("/after", "new")).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_client_that_only_watches_leaves_a_frozen_server() {
        let (_server, proxy, _direct) = cell().await;
        let options = gateway_to(whole(&proxy.addr())).with_tick(Duration::from_secs(1));
        let running = Running::start(options).await;
        let mut client =
            RawClient::connect_with_timeout(&running.read_port, Duration::from_secs(4)).await;
        client.call(Request::AddWatch { path: "/zk/nyc/a".into(), mode: 0 }).await.unwrap();
        proxy.black_hole(Direction::ToClient);
        assert_eq!(client.reply().await, None);
    }

    /// APScheduler 3.11.3 deletes a job whose read fails.
    #[tokio::test]
    async fn a_shutdown_completes_the_requests_in_flight() {
        let (server, proxy, _direct) = cell().await;
        let Running { gateway, read_port, cell_port, http } =
            Running::start(gateway_to(whole(&proxy.addr()))).await;
        let mut idle = RawClient::connect(&read_port).await;
        let mut busy = [RawClient::connect(&read_port).await, RawClient::connect(&cell_port).await];
        busy[0].call_all([add_auth("ann:secret"), sync("/zk/nyc")]).await;
        server.delay(Duration::from_secs(1));
        proxy.clear_log();
        for (client, path) in busy.iter_mut().zip(["/zk/nyc/a", "/a"]) {
            client.send(&[get(path)]).await;
        }
        until("the requests", || async { sent(&proxy, OpCode::GetData) == 2 }).await;
        let shutdown = tokio::spawn(gateway.shutdown());
        assert_eq!(idle.reply().await, None);
        assert!(fetch(&http, "/readyz").await.contains(" 503 "));
        for mut client in busy {
            assert!(matches!(client.reply().await, Some(Ok(Response::GetData { .. }))));
            assert_eq!(client.reply().await, None);
        }
        soon("the shutdown", shutdown).await.unwrap();
    }

    #[tokio::test]
    async fn a_shutdown_waits_only_five_seconds_for_a_cell() {
        let (server, proxy, _direct) = cell().await;
        let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
        let mut client = RawClient::connect(&running.cell_port).await;
        server.delay(LIMIT);
        client.send(&[set("/a", "2")]).await;
        until("the request", || async { sent(&proxy, OpCode::SetData) == 1 }).await;
        let start = std::time::Instant::now();
        running.gateway.shutdown().await;
        assert_eq!(start.elapsed().as_secs(), 5);
        assert_eq!(client.reply().await, None);
    }
}
