//! The HTTP ports show only what anonymous clients may read, and reject cross-site requests.

use std::net::SocketAddr;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zkcells::{
    Acl, Cells, ConnExt as _, CreateOptions, MemoryConn, MemoryEnsemble, Mode, Perms, Version, tree,
};
use zkcells_server::{CellsOption, Gateway, GatewayBuilder};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::FaultProxy;

use crate::support::gateway_options::GatewayOptions as _;
use crate::support::keeper::Keeper;
use crate::support::{soon, until};

/// A gateway to the cell `nyc`, whose server sends events of unreadable nodes, as ZooKeeper 3.8.0 does.
struct Site {
    http: SocketAddr,
    admin: MemoryConn,
    _servers: (Server, Gateway),
}

impl Site {
    async fn new(options: impl FnOnce(GatewayBuilder) -> GatewayBuilder) -> Site {
        let server = Server::builder(MemoryEnsemble::new()).with_version([3, 8, 0]);
        let server = server.bind("127.0.0.1:0").await.unwrap();
        let config = json!({"nyc": {"addrs": server.address(), "root": "/"}});
        let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
        let gateway = options(Gateway::builder(cells)).bind_only_http("127.0.0.1:0").await.unwrap();
        let http = gateway.address();
        let admin = server.ensemble().connect_as_superuser();
        Site { http, admin, _servers: (server, gateway) }
    }

    async fn get(&self, target: &str) -> Response {
        Response::to(self.http, &format!("GET {target}"), "Host: localhost").await
    }

    /// Returns the status and the body of the response to `request`.
    async fn json(&self, request: &str, body: &Value) -> (u16, Value) {
        let body = body.to_string();
        let mut text = String::new();
        let headers = format!(
            "Host: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n\
             Content-Length: {}",
            body.len()
        );
        let mut stream = Response::to(self.http, request, &headers).await.stream;
        stream.write_all(body.as_bytes()).await.unwrap();
        soon("the response", stream.read_to_string(&mut text)).await.unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap())
    }

    async fn post_get(&self, paths: &[&str]) -> (u16, Value) {
        self.json("POST /v1/get", &json!({ "paths": paths })).await
    }

    /// Reads `path` until the cache has it.
    async fn cache(&self, path: &str) {
        until("a cached node", || async { self.post_get(&[path]).await.1[0]["cached"] == true })
            .await;
    }
}

/// A response, as far as it has been read.
struct Response {
    stream: TcpStream,
    text: String,
}

impl Response {
    async fn to(address: SocketAddr, request: &str, headers: &str) -> Response {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        Response { stream, text: String::new() }
    }

    /// Reads until `part` has arrived, and returns all text so far.
    async fn until(&mut self, part: &str) -> &str {
        let mut buffer = [0; 4096];
        soon(part, async {
            while !self.text.contains(part) {
                let read = self.stream.read(&mut buffer).await.unwrap();
                assert!(read > 0, "no {part:?} in {}", self.text);
                self.text += &String::from_utf8_lossy(&buffer[..read]);
            }
        })
        .await;
        &self.text
    }
}

async fn status(address: SocketAddr, request: &str, headers: &str) -> u16 {
    let mut response = Response::to(address, request, headers).await;
    response.until("\r\n").await.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Changes nodes below a private node while `target` streams, and returns the events.
async fn events_beside_a_private_node(target: &str) -> String {
    let site = Site::new(|options| options).await;
    let private = CreateOptions::default().with_acl(vec![Acl::digest(Perms::ALL, "ann", "pw")]);
    site.admin.create("/private", "", private).await.unwrap();
    site.admin.create("/open", "", Mode::Persistent).await.unwrap();
    site.get("/v1/zk/nyc").await.until("private").await;
    let mut events = site.get(target).await;
    events.until("event: ").await;
    // Each public node shows that the stream has reached the change before it.
    site.admin.create("/open/public-0", "", Mode::Persistent).await.unwrap();
    events.until("public-0").await;
    tree::create_all(&site.admin, "/private/secret/below", "", Mode::Persistent).await.unwrap();
    site.admin.create("/open/public-1", "", Mode::Persistent).await.unwrap();
    events.until("public-1").await;
    tree::remove_all(&site.admin, "/private").await.unwrap();
    site.admin.delete("/open/public-0", Version::Any).await.unwrap();
    site.admin.create("/open/public-2", "", Mode::Persistent).await.unwrap();
    events.until("public-2").await.to_owned()
}

#[tokio::test]
async fn changes_do_not_name_the_children_of_private_nodes() {
    let events = events_beside_a_private_node("/v1/changes?path=/zk/nyc").await;
    assert!(!events.contains("secret"), "{events}");
}

#[tokio::test]
async fn changes_arrive_from_a_cell_that_no_client_has_read() {
    let site = Site::new(|options| options).await;
    let mut events = site.get("/v1/changes?path=/zk").await;
    events.until("event: changed").await;
    site.admin.create("/new", "", Mode::Persistent).await.unwrap();
    events.until("\"/zk/nyc").await;
}

#[tokio::test]
async fn streams_tell_nginx_not_to_buffer() {
    let site = Site::new(|options| options).await;
    let mut response = site.get("/v1/changes?path=/zk/nyc").await;
    assert!(response.until("\r\n\r\n").await.contains("x-accel-buffering: no"));
}

#[tokio::test]
async fn only_health_checks_are_served_under_a_foreign_host_name() {
    let site = Site::new(|options| options).await;
    let foreign = "Host: other.example:8080";
    for target in ["/", "/v1/zk/nyc", "/v1/cells", "/v1/changes?path=/zk", "/metrics"] {
        assert_eq!(status(site.http, &format!("GET {target}"), foreign).await, 403, "{target}");
    }
    assert_eq!(status(site.http, "GET /healthz", foreign).await, 200);
}

#[tokio::test]
async fn an_allowed_host_name_can_read_and_write() {
    let site = Site::new(|options| {
        options.with_http_writes(CellsOption::Default).with_allowed_host("zk.example")
    })
    .await;
    assert_eq!(status(site.http, "PUT /v1/zk/nyc/a", "Host: other.example").await, 403);
    for request in ["PUT /v1/zk/nyc/a", "GET /v1/zk/nyc/a"] {
        assert_eq!(status(site.http, request, "Host: zk.example").await, 200, "{request}");
    }
}

#[tokio::test]
async fn the_control_port_refuses_web_pages() {
    let mut server = Server::memory().bind("127.0.0.1:0").await.unwrap();
    let control = server.bind_control("127.0.0.1:0").await.unwrap();
    for headers in ["Host: other.example", "Host: 127.0.0.1\r\nOrigin: http://other.example"] {
        assert_eq!(status(control, "POST /reset", headers).await, 403, "{headers}");
    }
    assert_eq!(status(control, "POST /reset", "Host: 127.0.0.1").await, 200);
}

#[tokio::test]
async fn who_lists_the_locks_below_a_path_and_reports_when_it_stops() {
    let site = Site::new(|options| options).await;
    tree::create_all(&site.admin, "/locks/a/lock-", "", Mode::EphemeralSequential).await.unwrap();
    let nodes = (0..1100).map(|n| (format!("/locks/b/{n}"), ""));
    tree::create_many(&site.admin, nodes, Mode::Persistent).await.unwrap();
    let mut response = site.get("/v1/who/nyc/locks").await;
    let text = response.until("]").await;
    assert!(text.contains(r#""path":"/zk/nyc/locks/a","node":"lock-0000000000""#), "{text}");
    assert!(text.contains(r#""kind":"incomplete""#), "{text}");
}

#[tokio::test]
async fn who_names_the_members_of_a_group() {
    let site = Site::new(|options| options).await;
    let party = "/svc/web/0123456789abcdef0123456789abcdef__party__";
    tree::create_all(&site.admin, party, "web-7", Mode::Ephemeral).await.unwrap();
    let mut response = site.get("/v1/who/nyc/svc").await;
    let text = response.until("]").await;
    assert!(text.contains(r#""kind":"member","id":"web-7""#), "{text}");
}

#[tokio::test]
async fn get_does_not_mix_cached_and_fresh_nodes() {
    let site = Site::new(|options| options).await;
    for path in ["/a/child", "/b"] {
        tree::create_all(&site.admin, path, "", Mode::Persistent).await.unwrap();
    }
    site.cache("/zk/nyc/a").await;
    let (_, found) = site.post_get(&["/zk/nyc/b", "no path", "/zk/nyc/a"]).await;
    assert_eq!([&found[0]["cached"], &found[2]["cached"]], [false, false], "{found}");
    assert_eq!(found[1]["path"], "no path");
    assert_eq!(found[2]["children"], json!(["child"]));
}

#[tokio::test]
async fn the_stat_of_a_node_agrees_with_its_children() {
    let site = Site::new(|options| options).await;
    site.admin.create("/a", "", Mode::Persistent).await.unwrap();
    let writes = async {
        for number in 0..u64::MAX {
            site.admin.create(format!("/a/{number}"), "", Mode::Persistent).await.unwrap();
            tokio::task::yield_now().await;
            site.admin.delete(format!("/a/{number}"), Version::Any).await.unwrap();
            tokio::task::yield_now().await;
        }
    };
    let reads = async {
        for _ in 0..200 {
            let (_, node) = site.json("GET /v1/zk/nyc/a", &Value::Null).await;
            assert_eq!(node["stat"]["num_children"], node["children"].as_array().unwrap().len());
        }
    };
    tokio::select! {
        () = writes => {}
        () = reads => {}
    }
}

#[tokio::test]
async fn get_refuses_a_reply_of_unbounded_size() {
    let site = Site::new(|options| options).await;
    site.admin.create("/large", vec![b'x'; 1_000_000], Mode::Persistent).await.unwrap();
    let (status, reply) = site.post_get(&["/zk/nyc/large"; 20]).await;
    assert_eq!(status, 413);
    assert!(reply["error"].as_str().unwrap().contains("16 MiB"), "{reply}");
}

#[tokio::test]
async fn writes_with_a_czxid_spare_a_node_that_was_created_again() {
    let site = Site::new(|options| options.with_http_writes(CellsOption::Default)).await;
    let (_, old) = site.admin.create("/a", "", Mode::Persistent).await.unwrap();
    site.admin.delete("/a", Version::Any).await.unwrap();
    let (_, new) = site.admin.create("/a", "", Mode::Persistent).await.unwrap();
    for (method, stat, expected) in [("PUT", old, 409), ("DELETE", old, 409), ("DELETE", new, 200)]
    {
        let request = format!("{method} /v1/zk/nyc/a?version=0&czxid={}", stat.czxid);
        assert_eq!(status(site.http, &request, "Host: localhost").await, expected, "{request}");
    }
}

#[tokio::test]
async fn changes_do_not_cover_a_cell_without_persistent_watches() {
    let keeper = Keeper::start(&[]).await;
    let config = json!({"nyc": "memory:", "old": {"addrs": keeper.address(), "root": "/"}});
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap();
    let mut events = Response::to(http, "GET /v1/changes?path=/zk", "Host: localhost").await;
    let text = events.until("]").await;
    assert!(text.contains(r#"data: ["/zk/nyc"]"#), "{text}");
}

#[tokio::test]
async fn a_reload_replaces_the_tokens_and_the_metrics_port_needs_none() {
    let file = std::env::temp_dir().join(zkcells_testkit::cells::fresh_root());
    std::fs::write(&file, "old").unwrap();
    let mut site = Site::new(|options| options.with_http_token_file(&file)).await;
    let gateway = &mut site._servers.1;
    let metrics = gateway.bind_metrics("127.0.0.1:0", String::new).await.unwrap();
    assert_eq!(status(metrics, "GET /metrics", "Host: other.example").await, 200);
    let with = |token| format!("Host: localhost\r\nAuthorization: Bearer {token}");
    assert_eq!(status(site.http, "GET /v1/zk", &with("old")).await, 200);
    std::fs::write(&file, "new").unwrap();
    gateway.reload().unwrap();
    assert_eq!(status(site.http, "GET /v1/zk", &with("old")).await, 401);
    assert_eq!(status(site.http, "GET /v1/zk", &with("new")).await, 200);
    std::fs::remove_file(&file).unwrap();
}

fn bearer(token: &str) -> String {
    format!("Host: localhost\r\nConnection: close\r\nAuthorization: Bearer {token}")
}

#[tokio::test]
async fn a_removed_login_stops_working_whatever_else_is_wrong_with_its_file() {
    for (text, kept) in [(Some("kept\nnot a token"), 200), (None, 401)] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "kept\nremoved").unwrap();
        let site = Site::new(|options| options.with_http_token_file(file.path())).await;
        assert_eq!(status(site.http, "GET /v1/zk", &bearer("removed")).await, 200);
        match text {
            Some(text) => std::fs::write(&file, text).unwrap(),
            None => file.close().unwrap(),
        }
        site._servers.1.reload().unwrap_err();
        assert_eq!(status(site.http, "GET /v1/zk", &bearer("removed")).await, 401);
        assert_eq!(status(site.http, "GET /v1/zk", &bearer("kept")).await, kept);
    }
}

#[tokio::test]
async fn a_reload_ends_the_streams_and_uploads_of_a_removed_login() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "kept\nremoved").unwrap();
    let site = Site::new(|options| {
        options.with_http_token_file(file.path()).with_http_writes(CellsOption::Default)
    })
    .await;
    let stream = "GET /v1/changes?path=/zk/nyc";
    let mut kept = Response::to(site.http, stream, &bearer("kept")).await;
    let mut removed = Response::to(site.http, stream, &bearer("removed")).await;
    let headers = bearer("removed") + "\r\nContent-Length: 1\r\nExpect: 100-continue";
    let mut upload = Response::to(site.http, "PUT /v1/zk/nyc/late", &headers).await;
    kept.until("event: ").await;
    removed.until("event: ").await;
    upload.until("100 Continue").await;

    std::fs::write(&file, "kept").unwrap();
    site._servers.1.reload().unwrap();
    // The gateway may have closed these connections already.
    drop(upload.stream.write_all(b"x").await);
    drop(soon("the end", upload.stream.read_to_string(&mut upload.text)).await);
    assert_eq!(site.admin.exists("/late").await.unwrap(), None);
    site.admin.create("/canary", "", Mode::Persistent).await.unwrap();
    kept.until("canary").await;
    drop(soon("the end", removed.stream.read_to_string(&mut removed.text)).await);
    assert!(!removed.text.contains("canary"), "{}", removed.text);
}

#[tokio::test]
async fn a_proxy_is_trusted_by_the_address_of_its_connection() {
    for (proxy, expected) in [("127.0.0.1", 200), ("127.0.0.2", 403)] {
        let proxies = [proxy.parse().unwrap()];
        let site = Site::new(|options| options.with_http_user_header("X-User", proxies)).await;
        assert_eq!(
            status(site.http, "GET /v1/zk", "Host: localhost\r\nX-User: ann").await,
            expected
        );
    }
}

#[tokio::test]
async fn the_web_ui_has_one_session_for_70_cells_on_one_ensemble() {
    let names: Vec<_> = (0..70).map(|number| format!("cell{number}")).collect();
    let nodes: Value = names.iter().map(|name| (format!("/zk/{name}/a"), "")).collect();
    let server = Server::memory().with_tree(nodes.to_string()).unwrap();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let cells = names.iter().fold(Cells::builder(), |cells, name| cells.cell(name, proxy.addr()));
    let ui = Gateway::builder(cells.build().unwrap()).bind_only_http("127.0.0.1:0").await.unwrap();
    let reads = names.iter().map(|name| format!("GET /v1/zk/{name}/a"));
    for request in ["GET /v1/cells".into()].into_iter().chain(reads) {
        assert_eq!(status(ui.address(), &request, "Host: localhost").await, 200, "{request}");
    }
    assert_eq!(proxy.sessions().len(), 1, "{:?}", proxy.sessions());
}

#[tokio::test]
async fn a_gateway_cannot_be_given_http_writes() {
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let options = Gateway::builder(cells).with_http_writes(CellsOption::Default);
    assert_eq!(options.bind("127.0.0.1:0").await.unwrap_err().kind(), zkcells::ErrorKind::Config);
}
