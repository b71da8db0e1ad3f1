//! The HTTP API behind the web UI: its OpenAPI description, searches, credentials, and deletes of subtrees.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use regex::Regex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use zkcells::recipes::Lock;
use zkcells::{Acl, Cells, ConnExt as _, CreateOptions, MemoryConn, Mode, Perms, Version, tree};
use zkcells_server::{CellsOption, Gateway};
use zkcells_test_server::Server;

use crate::support::gateway_options::GatewayOptions as _;
use crate::support::raw::ALICE;
use crate::support::table::Table;
use crate::support::{soon, until};

/// A gateway to `nyc` with three servers, and to `sjc`. Both have `/app/config` and `/old/child`.
struct Fleet {
    http: SocketAddr,
    nyc: Server,
    admin: MemoryConn,
    _sjc: Server,
    _gateway: Gateway,
}

/// Starts servers with `data` in `/app/config`.
async fn ensemble(members: usize, data: &str) -> Server {
    let tree = json!({ "/app/config": data, "/old/child": "" }).to_string();
    let builder = Server::memory().with_members(members).with_tree(tree).unwrap();
    builder.bind("127.0.0.1:0").await.unwrap()
}

struct Reply {
    status: u16,
    head: String,
    body: BufReader<TcpStream>,
}

impl Fleet {
    async fn new() -> Fleet {
        let nyc = ensemble(3, "on").await;
        let sjc = ensemble(1, "off").await;
        let cell = |server: &Server| json!({ "addrs": server.connect_string(), "root": "/" });
        let config = json!({ "nyc": cell(&nyc), "sjc": cell(&sjc) });
        let cells =
            Cells::builder().config_json(config.to_string()).local_cell("nyc").build().unwrap();
        let options = Gateway::builder(cells).with_http_writes(CellsOption::Default);
        let gateway = options.bind_only_http("127.0.0.1:0").await.unwrap();
        let http = gateway.address();
        let admin = nyc.ensemble().connect_as_superuser();
        let fleet = Fleet { http, nyc, admin, _sjc: sjc, _gateway: gateway };
        until("readiness", || async { fleet.get("/readyz").await.status == 200 }).await;
        fleet
    }

    async fn send(&self, line: &str, credentials: Option<&str>, body: &str) -> Reply {
        self.send_from(1, line, credentials, body).await
    }

    /// Sends a request from `127.0.0.<host>`. Uses HTTP/1.0, so that streams come without chunks.
    async fn send_from(
        &self,
        host: u8,
        line: &str,
        credentials: Option<&str>,
        body: &str,
    ) -> Reply {
        let digest = credentials.map(|it| format!("ZooKeeper-Digest: {}\r\n", STANDARD.encode(it)));
        let request = format!(
            "{line} HTTP/1.0\r\nHost: localhost\r\n{}Content-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            digest.unwrap_or_default(),
            body.len()
        );
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        let mut stream = socket.connect(self.http).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut body = BufReader::new(stream);
        let mut head = String::new();
        while soon(line, body.read_line(&mut head)).await.unwrap() > 2 {}
        Reply { status: head.split(' ').nth(1).unwrap().parse().unwrap(), head, body }
    }

    async fn get(&self, target: &str) -> Reply {
        self.send(&format!("GET {target}"), None, "").await
    }

    /// Creates `/app/private` with a child. Only Alice may use it.
    async fn create_private(&self) {
        let acl = vec![Acl::digest(Perms::ALL, "alice", "secret")];
        let options = CreateOptions::from(Mode::Persistent).with_acl(acl);
        self.admin.create("/app/private", "canary", options).await.unwrap();
        self.admin.create("/app/private/canary", "canary", Mode::Persistent).await.unwrap();
    }
}

impl Reply {
    async fn text(mut self) -> String {
        let mut text = String::new();
        soon("the body", self.body.read_to_string(&mut text)).await.unwrap();
        text
    }

    async fn json(self) -> Value {
        serde_json::from_str(&self.text().await).unwrap()
    }

    async fn event(&mut self) -> Option<(String, Value)> {
        let mut text = String::new();
        while !(text.contains("data: ") && text.ends_with("\n\n")) {
            if soon("an event", self.body.read_line(&mut text)).await.unwrap() == 0 {
                return None;
            }
        }
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        Some((field("event: ").into(), serde_json::from_str(field("data: ")).unwrap()))
    }

    /// Reads to the end of the stream, and returns the events `name`.
    async fn events(mut self, name: &str) -> Vec<Value> {
        let mut found = Vec::new();
        while let Some((kind, data)) = self.event().await {
            found.extend((kind == name).then_some(data));
        }
        found
    }

    async fn until(&mut self, is_wanted: impl Fn(&str, &Value) -> bool) {
        let waiting =
            async { while !self.event().await.map(|it| is_wanted(&it.0, &it.1)).unwrap() {} };
        soon("the expected event", waiting).await;
    }
}

fn resolved<'a>(document: &'a Value, part: &'a Value) -> &'a Value {
    part["$ref"].as_str().map_or(part, |target| document.pointer(&target[1..]).unwrap())
}

/// Whether `value` fits `schema`, for the keywords that the description uses.
fn fits(document: &Value, schema: &Value, value: &Value) -> bool {
    let schema = resolved(document, schema);
    let list = |value: &Value| value.as_array().cloned().unwrap_or_else(|| vec![value.clone()]);
    if let Some(choices) = schema["anyOf"].as_array() {
        return choices.iter().any(|choice| fits(document, choice, value));
    }
    let has_type = list(&schema["type"]).iter().any(|name| match (name.as_str().unwrap(), value) {
        ("integer", value) => value.is_i64(),
        ("null", Value::Null) | ("boolean", Value::Bool(_)) => true,
        ("number", Value::Number(_)) | ("string", Value::String(_)) => true,
        ("array", Value::Array(items)) => {
            items.iter().all(|it| fits(document, &schema["items"], it))
        }
        ("object", Value::Object(fields)) => {
            let mut required = schema["required"].as_array().into_iter().flatten();
            let field_fits = |(name, value): (&String, _)| match schema["properties"].get(name) {
                Some(schema) => fits(document, schema, value),
                None => schema["additionalProperties"] != false,
            };
            required.all(|name| fields.contains_key(name.as_str().unwrap()))
                && fields.iter().all(field_fits)
        }
        _ => false,
    });
    has_type && schema["enum"].as_array().is_none_or(|values| values.contains(value))
}

/// Returns the request line and the body of the example of `operation`.
fn example(document: &Value, method: &str, path: &str, operation: &Value) -> (String, String) {
    let mut path = path.to_string();
    let mut query = String::new();
    for parameter in operation["parameters"].as_array().into_iter().flatten() {
        let parameter = resolved(document, parameter);
        let Some(value) = parameter.get("example") else { continue };
        let name = parameter["name"].as_str().unwrap();
        let value = value.to_string().replace('"', "");
        path = path.replace(&format!("{{{name}}}"), &value);
        if parameter["in"] == "query" {
            query += &format!("{name}={value}&");
        }
    }
    let body = operation["requestBody"]["content"].as_object().and_then(|it| it.values().next());
    let body = body.map(|content| content["example"].to_string()).unwrap_or_default();
    (format!("{} {path}?{query}", method.to_uppercase()), body)
}

#[tokio::test]
async fn each_example_of_the_description_gets_the_described_reply() {
    let fleet = Fleet::new().await;
    fleet.create_private().await;
    let _guard =
        Lock::new(Arc::new(fleet.nyc.ensemble().connect()), "/app/lock").acquire().await.unwrap();
    let document = fleet.get("/v1/openapi.json").await.json().await;
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let (line, body) = example(&document, method, path, operation);
            let mut reply = fleet.send(&line, None, &body).await;
            assert!(reply.status == 200, "{line}: {}", reply.text().await);
            let contents = operation["responses"]["200"]["content"].as_object().unwrap();
            let (kind, content) = contents.iter().next().unwrap();
            assert!(
                reply.head.contains(&format!("content-type: {kind}")),
                "{line}: {}",
                reply.head
            );
            if let Some(events) = content.get("x-events") {
                let is_endless = events.get("done").is_none();
                for _ in 0..if is_endless { 3 } else { usize::MAX } {
                    let Some((name, data)) = reply.event().await else { break };
                    assert!(fits(&document, &events[&name], &data), "{line}: {name} {data}");
                }
            } else if kind == "application/json" {
                let value = reply.json().await;
                assert!(fits(&document, &content["schema"], &value), "{line}: {value}");
            }
        }
    }
    let schema = |name| &document["components"]["schemas"][name];
    for (target, status) in [
        ("/v1/zk/nyc/none", 404),
        ("/v1/acl/nyc/app/private", 403),
        ("/v1/match", 400),
        ("/v1/drift?pattern=/zk/*/app&descendant=true", 400),
        ("/v1/zk/nyc/app?Sync=true", 400),
    ] {
        let reply = fleet.get(target).await;
        assert_eq!(reply.status, status, "{target}");
        assert!(fits(&document, schema("Error"), &reply.json().await), "{target}");
    }
    for control in [json!({}), json!({ "error": 1 }), json!({ "error": "", "more": "" })] {
        assert!(!fits(&document, schema("Error"), &control), "{control}");
    }
}

#[test]
fn the_description_has_every_route() {
    let document = include_str!("../../../server/src/web/page/openapi.json");
    let document: Value = serde_json::from_str(document).unwrap();
    let source = concat!(
        include_str!("../../../server/src/web/mod.rs"),
        include_str!("../../../server/src/web/monitoring.rs")
    );
    let route = Regex::new(r#"\.route\(\s*"(/[^"]+)""#).unwrap();
    let routes: BTreeSet<_> =
        route.captures_iter(source).map(|it| it[1].replace('*', "")).collect();
    assert_eq!(routes, document["paths"].as_object().unwrap().keys().cloned().collect());
}

#[tokio::test]
async fn only_the_right_credentials_show_and_change_a_private_node() {
    let fleet = Fleet::new().await;
    fleet.create_private().await;
    let scans = [
        "match?pattern=/zk/*/app/*/*",
        "drift?pattern=/zk/*/app&descendants=true",
        "search?pattern=/zk&data=ana",
        "usage?pattern=/zk/nyc/app/*/*",
    ];
    for target in ["zk/nyc/app/private"].into_iter().chain(scans) {
        // Alice comes first, so that a shared cache would show.
        for credentials in [Some(ALICE), Some("alice:wrong"), None] {
            let reply = fleet.send(&format!("GET /v1/{target}"), credentials, "").await;
            assert!(reply.head.contains("cache-control: no-store"));
            let text = reply.text().await;
            assert_eq!(text.contains("canary"), credentials == Some(ALICE), "{target}: {text}");
        }
    }
    let put = "PUT /v1/zk/nyc/app/private?version=0";
    assert_eq!(fleet.send(put, None, "new").await.status, 403);
    assert_eq!(fleet.send(put, Some(ALICE), "new").await.status, 200);
    let acl = fleet.send("GET /v1/acl/nyc/app/private", Some(ALICE), "").await.json().await;
    assert_eq!(acl["acl"][0]["id"], "alice:***");
    let refusal = fleet.send("GET /v1/zk/nyc", Some("canary"), "").await;
    assert_eq!(refusal.status, 400);
    assert!(!refusal.text().await.contains("canary"));
}

#[tokio::test]
async fn drift_compares_by_hash_what_has_too_long_field_names() {
    let fleet = Fleet::new().await;
    let fields: serde_json::Map<_, _> = (0..1000).map(|it| (it.to_string(), json!(0))).collect();
    let data = json!({ "k".repeat(20_000): fields }).to_string();
    fleet.admin.set("/old", data, Version::Any).await.unwrap();
    let events = fleet.get("/v1/drift?pattern=/zk/*/old").await.text().await;
    assert!(events.contains("(hash)"), "{events}");
}

#[tokio::test]
async fn drift_shows_a_node_that_is_private_in_only_some_cells() {
    let fleet = Fleet::new().await;
    let drift = async || fleet.get("/v1/drift?pattern=/zk/*/old").await.text().await;
    assert!(drift().await.contains(r#""drifted":0"#));
    let private = vec![Acl::new(Perms::ALL, "ip", "127.0.0.1")];
    fleet.admin.set_acl("/old", private, Version::Any).await.unwrap();
    let events = drift().await;
    assert!(events.contains(r#""drifted":1"#) && events.contains("(acl)"), "{events}");
}

#[tokio::test]
async fn a_search_reads_a_cell_once_that_is_also_named_as_local() {
    let fleet = Fleet::new().await;
    for (named, expected) in [("local,nyc,sjc", ["nyc", "sjc"]), ("local,sjc", ["sjc", "local"])] {
        let target = format!("/v1/search?pattern=/zk/%7B{named}%7D/old");
        assert_eq!(fleet.get(&target).await.events("cells").await, [json!(expected)], "{named}");
    }
}

#[tokio::test]
async fn drift_leaves_out_the_ignored_fields() {
    let fleet = Fleet::new().await;
    let target = "/v1/drift?pattern=/zk/*/app/config&ignore=";
    for (ignore, has_drift) in [("", true), ("site", true), ("site,(data)", false)] {
        let events = fleet.get(&format!("{target}{ignore}")).await.text().await;
        assert_eq!(events.contains(r#""drifted":1"#), has_drift, "{ignore}: {events}");
    }
    assert_eq!(fleet.get(&format!("{target}a..b")).await.status, 400);
}

#[tokio::test]
async fn a_misspelled_cell_is_not_left_out() {
    let fleet = Fleet::new().await;
    let mut table = Table::default();
    for route in ["match", "drift", "locks", "search", "usage", "changes"] {
        for (cells, expected) in [("nyc,sjc", 200), ("nyc,scj", 404), ("n*,scj", 404)] {
            let target = format!("/v1/{route}?pattern=/zk/%7B{cells}%7D/app");
            table.check(&target, fleet.get(&target).await.status, expected);
        }
    }
}

#[tokio::test]
async fn drift_masks_secrets() {
    let fleet = Fleet::new().await;
    fleet.admin.set("/old", r#"{"password": "hunter2"}"#, Version::Any).await.unwrap();
    let events = fleet.get("/v1/drift?pattern=/zk/*/old").await.text().await;
    assert!(events.contains("***") && !events.contains("hunter2"), "{events}");
}

#[tokio::test]
async fn one_client_cannot_take_all_credentials_or_streams() {
    let fleet = Fleet::new().await;
    let line = "GET /v1/changes?path=/zk/sjc";
    let mut streams = Vec::new();
    for user in 0..16 {
        streams.push(fleet.send_from(2, line, Some(&format!("{user}:")), "").await);
    }
    assert_eq!(fleet.send(line, Some(ALICE), "").await.status, 200);
    for _ in 0..100 {
        streams.push(fleet.send_from(2, line, None, "").await);
    }
    assert_eq!(fleet.get("/v1/changes?path=/zk/sjc").await.status, 200);
    assert_eq!(streams.pop().unwrap().status, 503);
    streams.clear();
    until("room", || async { fleet.send_from(2, line, Some("new:"), "").await.status == 200 })
        .await;
}

#[tokio::test]
async fn credentials_in_use_are_bounded_and_idle_ones_make_room() {
    let fleet = Fleet::new().await;
    let mut streams = Vec::new();
    for user in 0..16 {
        let line = "GET /v1/changes?path=/zk/sjc";
        streams.push(fleet.send_from(2 + user, line, Some(&format!("{user}:")), "").await);
    }
    let status = async |credentials| fleet.send("GET /v1/zk/sjc", credentials, "").await.status;
    assert_eq!(
        [status(Some(ALICE)).await, status(Some("3:")).await, status(None).await],
        [503, 200, 200]
    );
    streams.pop();
    until("room", || async { status(Some(ALICE)).await == 200 }).await;
}

#[tokio::test]
async fn a_delete_takes_no_more_nodes_than_it_names() {
    let fleet = Fleet::new().await;
    tree::ensure_path(&fleet.admin, "/zookeeper/quota/old").await.unwrap();
    let paths = (0..1200).map(|number| format!("/old/child/{}/{number}", number % 7));
    for path in paths {
        tree::ensure_path(&fleet.admin, path).await.unwrap();
    }
    for (query, status) in [
        ("old", 409),
        ("old?force_top=true&nodes=1208", 409),
        ("old?force_top=true&nodes=1209&version=1", 409),
        ("?force_top=true&nodes=9999", 400),
        ("old?nodes=1209", 400),
        ("zookeeper?force_top=true&nodes=9", 400),
    ] {
        let line = format!("DELETE /v1/zk/nyc/{query}").replace("/?", "?");
        assert_eq!(fleet.send(&line, None, "").await.status, status, "{line}");
        assert_eq!(tree::walk(&fleet.admin, "/old").await.unwrap().len(), 1208);
    }
    assert!(fleet.admin.exists("/zookeeper/quota/old").await.unwrap().is_some());
    let deleted =
        fleet.send("DELETE /v1/zk/nyc/old?force_top=true&nodes=1209&version=0", None, "").await;
    assert_eq!(deleted.json().await["deleted"], 1209);
    assert_eq!(fleet.admin.exists("/old").await.unwrap(), None);
}

#[tokio::test]
async fn usage_adds_up_and_keeps_the_largest_parts() {
    let fleet = Fleet::new().await;
    for number in 0..1500 {
        let data = vec![
            0;
            if number == 3 {
                5000
            } else if number >= 1420 {
                2
            } else {
                1
            }
        ];
        tree::create_all(&fleet.admin, format!("/big/{number}"), data, Mode::Persistent)
            .await
            .unwrap();
    }
    tree::ensure_path(&fleet.admin, "/big/1/a/b").await.unwrap();
    let usage = &fleet.get("/v1/usage?pattern=/zk/nyc/big").await.events("usage").await[0];
    assert_eq!((&usage["bytes"], &usage["nodes"]), (&json!(6579), &json!(1503)));
    let parts = usage["parts"].as_array().unwrap();
    assert_eq!(parts.len(), 200);
    assert_eq!(parts.iter().filter(|part| part["bytes"] == 2).count(), 80);
    assert!(parts.contains(&json!({ "path": "/zk/nyc/big/3", "bytes": 5000, "nodes": 1 })));
    assert!(parts.contains(&json!({ "path": "/zk/nyc/big/1", "bytes": 1, "nodes": 3 })));

    let search = "/v1/search?pattern=/zk/nyc/big";
    assert_eq!(fleet.get(search).await.events("node").await.len(), 1000);
    let failed = fleet.get(search).await.events("failed").await;
    assert!(failed[0]["error"].as_str().unwrap().contains("only the first 1000"));
}

#[tokio::test]
async fn the_doctors_verdict_is_in_the_list_of_cells_and_in_the_metrics() {
    let fleet = Fleet::new().await;
    fleet.nyc.stop_member(1).await.unwrap();
    until("the finding", || async {
        let report = &fleet.get("/v1/cells").await.json().await["cells"][0]["ensemble"]["report"];
        report["verdict"] == "degraded" && report["findings"][0]["check"] == "member-down"
    })
    .await;
    let series =
        r#"zkcells_ensemble_findings{cell="nyc",check="member-down",severity="warning"} 1"#;
    until("the metric", || async { fleet.get("/metrics").await.text().await.contains(series) })
        .await;
}

#[tokio::test]
async fn a_cell_that_is_down_is_reported_and_delays_no_other() {
    let fleet = Fleet::new().await;
    let mut events = fleet.get("/v1/changes?pattern=/zk/*/app&status=true").await;
    let is = |state: &'static str, watched: Value| {
        move |name: &str, data: &Value| {
            name == "status" && data["cells"][0]["state"] == state && data["watched"] == watched
        }
    };
    events.until(is("up", json!(["nyc", "sjc"]))).await;
    fleet.nyc.stop_member(1).await.unwrap();
    events.until(is("degraded", json!(["nyc", "sjc"]))).await;
    fleet.nyc.stop_member(2).await.unwrap();
    events.until(is("down", json!(["sjc"]))).await;
    until("the roles", || async {
        let nyc = &fleet.get("/v1/cells").await.json().await["cells"][0];
        nyc["error"] == "no quorum" && nyc["ensemble"]["servers"][2]["role"] == "no quorum"
    })
    .await;

    let mut matching = fleet.get("/v1/match?pattern=/zk/*/app/config").await;
    matching.until(|name, data| name == "node" && data["decoded"]["text"] == "off").await;
    fleet.nyc.heal().await.unwrap();
    events.until(is("up", json!(["nyc", "sjc"]))).await;
}

#[tokio::test]
async fn drift_is_complete_only_if_everything_was_read() {
    let fleet = Fleet::new().await;
    let drift =
        async |top| fleet.get(&format!("/v1/drift?descendants=true&pattern=/zk/*/{top}")).await;
    fleet.create_private().await;
    for (top, is_complete) in [("old", true), ("app", false)] {
        assert_eq!(drift(top).await.events("drift").await.pop().unwrap()["complete"], is_complete);
    }
    for member in 1..=3 {
        fleet.nyc.stop_member(member).await.unwrap();
    }
    drift("old").await.until(|name, data| name == "drift" && data["complete"] == false).await;
}
