//! What a gateway reports to its operators: the log, the audit log, metrics and `zk top`; and its rate limit.

use std::num::NonZeroU32;
use std::path::Path;
use std::time::Instant;

use tempfile::TempDir;
use tokio::process::Command;
use zkcells::{Auth, Secret, SessionOptions, ZkConn};
use zkcells_wire::{ConnectRequest, MultiRequest};

use super::*;
use crate::support::raw::{ALICE, create_private, delete};

/// A gateway to `address` with an audit log, and the directory of that log.
async fn audited(address: &str) -> (Running, TempDir) {
    let dir = TempDir::new().unwrap();
    let options = gateway_to(whole(address)).with_audit_log(dir.path().join("audit"));
    (Running::start(options).await, dir)
}

fn lines_of(file: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(file).unwrap();
    assert!(!text.contains("secret") && !text.contains("canary"), "{text}");
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Stops the gateway, and returns its audit log.
async fn audit_log(running: Running, dir: &TempDir) -> Vec<Value> {
    running.gateway.shutdown().await;
    lines_of(&dir.path().join("audit"))
}

fn summary(line: &Value) -> String {
    ["op", "path", "result"].map(|field| line[field].as_str().unwrap()).join(" ")
}

#[tokio::test]
async fn the_audit_log_has_each_write_with_its_session_and_no_data() {
    let (_server, proxy, direct) = cell().await;
    let (running, dir) = audited(&proxy.addr()).await;
    let mut client = RawClient::connect(&running.cell_port).await;
    let acl = acl("world", "anyone");
    let sequential = Request::Create { path: "/s-".into(), data: None, acl, flags: 3 };
    let multi = |ops| Request::Multi { ops: MultiRequest(ops) };
    let check = Request::Check { path: "/a".into(), version: -1 };
    let replies = client.pipeline([
        add_auth(ALICE),
        add_auth("secret-without-a-user"),
        sequential,
        get("/a"),
        set("/a", "canary"),
        delete("/missing"),
        multi(vec![check, create("/b"), set("/b", "canary")]),
        multi(vec![create("/c"), create("/b")]),
        add_auth("later:secret"),
    ]);
    let Ok(Response::Create { path }) = &replies.await[2] else { panic!("no node") };
    let owner = direct.exists(path).await.unwrap().unwrap().ephemeral_owner;
    let lines = audit_log(running, &dir).await;
    assert_eq!(
        lines.iter().map(summary).collect::<Vec<_>>(),
        [
            &format!("create /zk/nyc{path} Ok"),
            "setData /zk/nyc/a Ok",
            "delete /zk/nyc/missing NoNode",
            "create /zk/nyc/b Ok",
            "setData /zk/nyc/b Ok",
            "create /zk/nyc/c NodeExists",
            "create /zk/nyc/b NodeExists",
        ]
    );
    for line in lines {
        assert!(line["client"].as_str().unwrap().starts_with("127.0.0.1:"));
        assert_eq!(line["identities"], json!(["digest:alice", "digest:***"]));
        assert_eq!(line["session"], format!("{owner:#x}"));
    }
}

#[tokio::test]
async fn the_audit_log_has_writes_without_a_reply() {
    let (_server, proxy, _direct) = cell().await;
    let (running, dir) = audited(&proxy.addr()).await;
    let mut client = RawClient::connect(&running.cell_port).await;
    proxy.swallow_reply(zkcells::fault::OpKind::Write);
    client.send(&[set("/a", "2")]).await;
    assert_eq!(client.reply().await, None);
    let lines: Vec<_> = audit_log(running, &dir).await.iter().map(summary).collect();
    assert_eq!(lines, ["setData /zk/nyc/a OutcomeUnknown"]);
}

#[tokio::test]
async fn the_audit_log_has_refused_writes_and_is_opened_again_by_a_reload() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("audit");
    let rotated = dir.path().join("audit.1");
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let running = Running::start(Gateway::builder(cells).with_audit_log(&file)).await;
    std::fs::rename(&file, &rotated).unwrap();
    running.gateway.reload().unwrap();
    let writes = [create("/outside"), create("/zk"), set("/zk/nyc/a", "canary")];
    drop(RawClient::connect(&running.read_port).await.pipeline(writes).await);
    let lines: Vec<_> = audit_log(running, &dir).await.iter().map(summary).collect();
    assert_eq!(
        lines,
        ["create /outside NotReadOnly", "create /zk NodeExists", "setData /zk/nyc/a NotReadOnly"]
    );
    assert!(lines_of(&rotated).is_empty());
}

#[tokio::test]
async fn a_client_without_permissions_cannot_inflate_the_audit_log() {
    let dir = TempDir::new().unwrap();
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let running =
        Running::start(Gateway::builder(cells).with_audit_log(dir.path().join("audit"))).await;
    let mut client = RawClient::connect(&running.read_port).await;
    for number in 0..10 {
        client.call(add_auth(&format!("{}{number}:x", "n".repeat(200)))).await.unwrap();
    }
    let ops = MultiRequest((0..1000).map(|_| delete("/outside")).collect());
    drop(client.call(Request::Multi { ops }).await);
    let lines = audit_log(running, &dir).await;
    assert_eq!((lines.len(), &lines[0]["identities"][2]), (100, &json!("…")));
}

#[tokio::test]
async fn probes_get_through_while_the_http_port_is_full() {
    let mut running = Running::start(gateway_to(json!("memory:"))).await;
    let metrics = running.gateway.bind_metrics("127.0.0.1:0", String::new).await.unwrap();
    let request = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let mut idle = Vec::new();
    // An eighth of the limit on open files, and at most 1,024, are served at a time.
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    for _ in 0..(limit.unwrap_or(u64::MAX) / 8).min(1024) {
        idle.push(TcpStream::connect(&running.http).await.unwrap());
    }
    for _ in 0..3 {
        let mut probe = TcpStream::connect(metrics).await.unwrap();
        probe.write_all(request).await.unwrap();
        assert!(soon("a reply", probe.read(&mut [0; 100])).await.unwrap() > 0);
        idle.push(probe);
    }
}

#[tokio::test]
async fn top_names_a_client_whose_requests_get_no_reply() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let mut client = RawClient::connect(&running.cell_port).await;
    proxy.delay(Duration::from_secs(600));
    client.send(&[set("/a", "1"), set("/a", "2")]).await;
    until("the stalled requests", || async {
        let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
        let output = command
            .args(["top", "--gateway-url", &running.http, "--once", "--json"])
            .output()
            .await;
        let report: Value = serde_json::from_slice(&output.unwrap().stdout).unwrap();
        report["clients"][0]["stalled"] == 2
    })
    .await;
}

#[tokio::test]
async fn reconnects_and_restored_watches_count_against_the_rate_limit() {
    let options = gateway_to(json!("memory:")).with_rate_limit(NonZeroU32::new(100).unwrap());
    let running = Running::start(options).await;
    let throttled = async || running.metric("zkcells_gateway_throttled_requests_total").await;
    let mut client = RawClient::connect(&running.cell_port).await;
    let exist = (0..1000).map(|number| format!("/{number}")).collect();
    let watches = Request::SetWatches { relative_zxid: 0, data: vec![], exist, child: vec![] };
    client.call(watches).await.unwrap();
    assert_eq!(throttled().await, 1);
    let start = Instant::now();
    let _resumed = RawClient::resume(&running.cell_port, &client.session).await.unwrap();
    // The debt lasts for 5 s.
    assert!(throttled().await == 2 || start.elapsed() > Duration::from_secs(2));
}

/// Servers before ZooKeeper 3.7 close the connection at `whoAmI`.
#[tokio::test]
async fn the_audit_log_names_a_sasl_user_if_the_server_can() {
    for (version, identity) in [([3, 9, 5], "sasl:alice"), ([3, 6, 4], "sasl")] {
        let server = Server::memory().with_version(version).with_sasl_user(Secret::new(ALICE));
        let server = server.bind("127.0.0.1:0").await.unwrap();
        let (running, dir) = audited(&server.address().to_string()).await;
        let options = SessionOptions::default().with_auth(Auth::new("sasl", Secret::new(ALICE)));
        let conn = ZkConn::connect(&running.cell_port, options).await.unwrap();
        conn.create("/mine", "", Mode::Persistent).await.unwrap();
        assert_eq!(audit_log(running, &dir).await[0]["identities"], json!([identity]));
    }
}

#[tokio::test]
async fn metrics_count_what_clients_see() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let expect = async |metrics: &[(&str, u64)]| {
        for (name, value) in metrics {
            assert_eq!(running.metric(&format!("zkcells_gateway_{name}")).await, *value, "{name}");
        }
    };
    let mut reader = RawClient::connect(&running.read_port).await;
    for _ in 0..3 {
        reader.call(get("/zk/nyc/a")).await.unwrap();
    }
    let misses = reader.pipeline([get("/zk/nyc/x"), get("/zk/nyc/y"), get("/zk/nyc/z")]).await;
    assert!(misses.iter().all(Result::is_err));
    let mut dedicated = RawClient::connect(&running.read_port).await;
    drop(dedicated.pipeline([add_auth(ALICE), create("/zk/nyc/b")]).await);
    let mut writer = RawClient::connect(&running.cell_port).await;
    writer.call(create("/b")).await.unwrap();
    expect(&[
        (r#"request_duration_seconds_count{kind="read"}"#, 6),
        (r#"request_duration_seconds_bucket{kind="write",le="+Inf"}"#, 2),
        (r#"errors_total{kind="read",code="NoNode"}"#, 3),
        (r#"errors_total{kind="write",code="NotReadOnly"}"#, 1),
        (r#"cache_hits_total{cell="nyc"}"#, 1),
        (r#"cache_misses_total{cell="nyc"}"#, 5),
        (r#"stale_replies_total{cell="nyc"}"#, 0),
        (r#"sessions{kind="shared"}"#, 1),
        (r#"sessions{kind="dedicated"}"#, 1),
        (r#"sessions{kind="cell_port"}"#, 1),
    ])
    .await;
    proxy.down();
    running.until_isro("ro").await;
    let lenient = ConnectRequest { session_id: 0, read_only: Some(true), ..reader.session.clone() };
    RawClient::resume(&running.read_port, &lenient)
        .await
        .unwrap()
        .call(get("/zk/nyc/a"))
        .await
        .unwrap();
    expect(&[(r#"stale_replies_total{cell="nyc"}"#, 1)]).await;
}

#[tokio::test]
async fn a_write_without_a_reply_counts_as_a_failed_write() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let name = r#"zkcells_gateway_errors_total{kind="write",code="ConnectionLoss"}"#;
    assert_eq!(running.metric(name).await, 0);
    let mut client = RawClient::connect(&running.cell_port).await;
    proxy.swallow_reply(zkcells::fault::OpKind::Write);
    client.send(&[set("/a", "2")]).await;
    assert_eq!(client.reply().await, None);
    until("the failed write", || async { running.metric(name).await == 1 }).await;
}

#[tokio::test]
async fn cache_bytes_counts_what_the_http_cache_holds() {
    const SIZE: u64 = 100_000;
    let (_server, proxy, direct) = cell().await;
    direct.create("/large", vec![b'x'; SIZE as usize], Mode::Persistent).await.unwrap();
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let cache_bytes = async || running.metric("zkcells_gateway_cache_bytes").await;
    until("the cached node", || async {
        fetch(&running.http, "/v1/zk/nyc/large").await;
        cache_bytes().await >= SIZE
    })
    .await;
    let bytes = cache_bytes().await;
    assert!(bytes < 3 * SIZE, "{bytes}");
}

#[tokio::test]
async fn top_names_the_busiest_connection_its_path_and_the_holder_of_watches() {
    let running = Running::start(gateway_to(json!("memory:"))).await;
    let mut watcher = RawClient::connect(&running.read_port).await;
    for path in ["/zk/nyc/w1", "/zk/nyc/w2"] {
        watcher.call(Request::Exists { path: path.into(), watch: true }).await.unwrap_err();
    }
    let mut flooder = RawClient::connect(&running.cell_port).await;
    flooder.call(Request::Exists { path: "/w3".into(), watch: true }).await.unwrap_err();
    let ids = [&flooder, &watcher].map(|client| format!("{:#x}", client.session.session_id));
    let top = async |options: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
        let output = command
            .args(["top", "--gateway-url", &running.http, "--once"])
            .args(options.split(' '));
        let output = soon("zk top", output.output()).await.unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let flood = async {
        loop {
            drop(flooder.pipeline([(); 50].map(|()| get("/hot"))).await);
        }
    };
    let named = until("the flooder on top", || async {
        let report: Value = serde_json::from_str(&top("--json").await).unwrap();
        let first = &report["connections"][0];
        let text = top("--connections").await;
        let row = text.lines().nth(2).unwrap_or_default();
        (first["session"] == ids[0] && first["busiest"] == "/zk/nyc/hot")
            && report["paths"][0]["name"] == "/zk/nyc/hot"
            && report["clients"][0]["name"] == "127.0.0.1"
            && (row.contains(&ids[0]) && row.ends_with(" /zk/nyc/hot"))
    });
    tokio::select! { () = named => {}, () = flood => {} }
    let report: Value = serde_json::from_str(&top("--json --by watches").await).unwrap();
    let first = &report["connections"][0];
    assert_eq!((&first["session"], &first["watches"]), (&json!(ids[1]), &json!(2)));
    assert_eq!(report["connections"][1]["watches"], 1);
}

#[tokio::test]
async fn top_names_only_nodes_that_its_user_may_list() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let mut owner = RawClient::connect(&running.cell_port).await;
    owner.call_all([add_auth(ALICE), create_private("/private"), create("/private/canary")]).await;
    let mut reader = RawClient::connect(&running.read_port).await;
    let flood = async {
        loop {
            let paths = ["/private/canary", "/private/canary//", "/gone/canary", "/a"];
            drop(owner.pipeline(paths.map(get)).await);
            drop(reader.pipeline(["/private/canary", "canary"].map(get)).await);
        }
    };
    let check = async {
        until("the listable paths", || async {
            let report = fetch(&running.http, "/v1/top").await;
            assert!(!report.contains("canary"), "{report}");
            let rows = |path| report.matches(&format!(r#""name":"/zk/nyc/{path}""#)).count();
            rows("a") == 1 && rows("private") == 1
        })
        .await;
        let request =
            "GET /v1/top HTTP/1.0\r\nHost: localhost\r\nZooKeeper-Digest: YWxpY2U6c2VjcmV0\r\n\r\n";
        until("the path for its owner", || async {
            ask(&running.http, request).await.contains("/zk/nyc/private/canary")
        })
        .await;
    };
    tokio::select! { () = check => {}, () = flood => {} }
}

#[tokio::test]
async fn the_rate_limit_delays_requests_and_keeps_their_order() {
    const RATE: u32 = 200;
    const COUNT: usize = 300;
    for index in 0..2 {
        let options = gateway_to(json!("memory:")).with_rate_limit(NonZeroU32::new(RATE).unwrap());
        let running = Running::start(options).await;
        let (port, root) = running.ports()[index];
        let start = Instant::now();
        let mut client = RawClient::connect(port).await;
        let paths: [_; COUNT] = std::array::from_fn(|number| format!("{root}/{number}"));
        let replies = client.pipeline(paths.each_ref().map(|path| sync(path))).await;
        assert_eq!(replies, paths.map(|path| Ok(Response::Sync { path })));
        // The requests of the first second are free.
        assert!(start.elapsed().as_secs_f64() >= COUNT as f64 / f64::from(RATE) - 1.0);
    }
}

#[tokio::test]
async fn the_log_has_lost_cells_refusals_and_slow_requests() {
    let (_server, proxy, _direct) = cell().await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
    command.args(["--server", &proxy.addr(), "--log-format", "json"]).env_remove("RUST_LOG");
    command.args("gateway --port 0 --max-frame 100 --slow-request 20ms".split(' '));
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
    let first = soon("an address", output.next_line()).await.unwrap().unwrap();
    let address = first.rsplit(' ').next().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut next = async |message: &str| loop {
        let line = soon(message, log.next_line()).await.unwrap().unwrap();
        let event: Value = serde_json::from_str(&line).unwrap();
        if event["message"] == message {
            break event;
        }
    };
    until("the cell", || async { ask(address, "isro").await == "rw" }).await;
    let mut client = RawClient::connect(address).await;
    proxy.delay(Duration::from_millis(30));
    client.call(get("/a")).await.unwrap();
    let slow = next("slow request").await;
    assert_eq!([&slow["op"], &slow["path"]], ["getData", "/zk/server/a"]);
    client.send(&[set("/a", &"x".repeat(100))]).await;
    assert!(next("client refused").await["reason"].as_str().unwrap().contains("--max-frame"));
    proxy.down();
    assert_eq!(next("cell lost").await["cell"], "server");
    proxy.accept();
    assert!(next("cell back").await["outage_ms"].is_u64());
}
