//! Ensembles that were in use before they became cells: missing roots, foreign connect strings, and server limits.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use zkcells::recipes::Lock;
use zkcells::{
    CellName, Cells, ConnExt as _, Error, ErrorKind, Hosts, MetaConn, Mode, Multi, Read,
    ScopedConn, SessionOptions, ZkConn, ZkPath, tree, wildcard,
};
use zkcells_server::{Gateway, Limits};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_wire::OpCode;

use crate::support::command::{Workdir, outcome};
use crate::support::servers::ask;
use crate::support::until;

async fn server_with(tree: Value) -> Server {
    Server::memory().with_tree(tree.to_string()).unwrap().bind("127.0.0.1:0").await.unwrap()
}

async fn in_use() -> Server {
    server_with(json!({ "/kafka/controller": "1" })).await
}

fn cells(config: Value) -> Cells {
    Cells::builder().config_json(config.to_string()).local_cell("prod").build().unwrap()
}

/// Returns entries for `server` whose root does not exist, each with a part of its message.
fn wrong_entries(server: &Server) -> [(Value, &'static str); 3] {
    let addrs = server.connect_string();
    [
        (json!(addrs), "have /kafka, but no /zk"),
        (json!({ "addrs": addrs, "root": "/kafak" }), "have /kafka, but no /kafak"),
        (json!({ "addrs": format!("{addrs}/kafak"), "root": "/" }), "the chroot /kafak"),
    ]
}

#[track_caller]
fn assert_names<T>(result: Result<T, Error>, why: &str) {
    let Err(err) = result else { panic!("no error with: {why}") };
    assert!(err.kind() != ErrorKind::NoNode && err.to_string().contains(why), "{err}");
}

async fn top_level(server: &Server) -> Vec<String> {
    server.ensemble().connect().children("/").await.unwrap().names
}

#[tokio::test]
async fn a_missing_root_is_named_and_makes_wildcards_partial() {
    let server = in_use().await;
    for (entry, why) in wrong_entries(&server) {
        let conn = MetaConn::new(cells(json!({ "prod": entry, "new": "memory:" })));
        conn.create("/zk/new/a", "", Mode::Persistent).await.unwrap();
        assert_names(conn.children("/zk/prod").await, why);
        assert_names(conn.exists("/zk/local/a/b").await, why);
        for pattern in ["/zk/*/a", "/zk/*/*", "/zk/*/{a,b}"] {
            let found = wildcard::resolve(&conn, pattern).await.unwrap();
            assert_eq!(found.found, ["/zk/new/a"]);
            assert_names(found.complete(), why);
        }
    }
}

#[tokio::test]
async fn only_a_create_of_the_root_itself_starts_a_tree_beside_others() {
    for number in 0..3 {
        let server = in_use().await;
        let (entry, why) = &wrong_entries(&server)[number];
        let conn = Arc::new(MetaConn::new(cells(json!({ "prod": entry }))));
        assert_names(conn.create("/zk/prod/a", "", Mode::Persistent).await, why);
        assert_names(
            conn.multi(Multi::new().create("/zk/prod/a", "", Mode::Persistent)).await,
            why,
        );
        assert_names(tree::ensure_path(&conn, "/zk/prod/a/b").await, why);
        assert_names(Lock::new(conn.clone(), "/zk/prod/locks/a").acquire().await, why);
        assert_eq!(top_level(&server).await, ["kafka", "zookeeper"]);

        let operator = MetaConn::new(conn.cells());
        operator.create("/zk/prod", "", Mode::Persistent).await.unwrap();
        assert_eq!(conn.exists("/zk/prod/a").await.unwrap(), None);
    }
}

#[tokio::test]
async fn an_empty_ensemble_needs_no_setup() {
    for (tree, root) in [
        (json!({}), "/zk/prod"),
        (json!({ "/zkcells/gateway": "" }), "/apps/prod"),
        (json!({ "/zk": "" }), "/zk/prod"),
    ] {
        let server = server_with(tree).await;
        let entry = json!({ "addrs": server.connect_string(), "root": root });
        let conn = MetaConn::new(cells(json!({ "prod": entry })));
        assert_eq!(conn.get("/zk/prod/a").await.unwrap_err().kind(), ErrorKind::NoNode);
        tree::create_all(&conn, "/zk/prod/a", "", Mode::Persistent).await.unwrap();
    }
}

#[tokio::test]
async fn misses_in_a_healthy_cell_need_no_second_round_trip() {
    let server = server_with(json!({ "/kafka": "", "/zk/prod/a": "" })).await;
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let conn = MetaConn::new(cells(json!({ "prod": proxy.addr() })));
    let first = conn.exists("/zk/prod/b").start();
    let second = conn.exists("/zk/prod/c").start();
    conn.sync("/zk/prod").await.unwrap();
    proxy.down();
    assert_eq!(first.await.unwrap(), None);
    assert_eq!(second.await.unwrap(), None);
}

#[tokio::test]
async fn an_unknown_local_cell_does_not_hide_the_global_cell() {
    let cells = cells(json!({ "nyc": "memory:", "nyc-global": "memory:" }));
    let conn = MetaConn::new(cells.clone());
    let found = wildcard::resolve(&conn, "/zk/*/a").await.unwrap();
    assert_names(found.complete(), "the local cell is prod");
    let problems = Gateway::builder(cells).check().await;
    assert!(format!("{problems:?}").contains("the local cell is prod"), "{problems:?}");
}

#[tokio::test]
async fn a_gateway_serves_a_cell_only_once_its_root_exists() {
    for number in 0..3 {
        let server = in_use().await;
        let (entry, why) = &wrong_entries(&server)[number];
        let cells = cells(json!({ "prod": entry, "new": "memory:" }));
        let options = Gateway::builder(cells.clone());
        assert_names(options.check().await.pop().map_or(Ok(()), Err), why);

        let mut gateway = options.bind("127.0.0.1:0").await.unwrap();
        let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
        for target in ["/v1/zk/prod/kafka", "/v1/cells", "/v1/search?pattern=/zk/*"] {
            let request = format!("GET {target} HTTP/1.0\r\nHost: localhost\r\n\r\n");
            until(target, || async { ask(&http, &request).await.contains("root is missing") })
                .await;
        }
        let cell_port = gateway.bind_cell(&CellName::local(), "127.0.0.1:0").await.unwrap();
        let ports = [(gateway.address(), "/zk/prod/a"), (cell_port, "/b")];
        for (port, path) in ports {
            let conn = ZkConn::new(&port.to_string(), SessionOptions::default()).unwrap();
            let conn = ScopedConn::new(conn).with_timeout(Duration::from_millis(200));
            conn.exists(path).await.unwrap_err();
        }
        assert_eq!(top_level(&server).await, ["kafka", "zookeeper"]);

        MetaConn::new(cells).create("/zk/prod", "", Mode::Persistent).await.unwrap();
        for (port, path) in ports {
            let conn = ZkConn::new(&port.to_string(), SessionOptions::default()).unwrap();
            until("the cell", || async { conn.exists(path).await.is_ok() }).await;
        }
        let writer = ZkConn::new(&cell_port.to_string(), SessionOptions::default()).unwrap();
        writer.create("/b", "", Mode::Persistent).await.unwrap();
    }
}

#[test]
fn connect_strings_of_hbase_pulsar_and_bookkeeper_are_accepted() {
    for (given, expected) in [
        ("h1,h2:2222:/hbase", "h1:2222,h2:2222/hbase"),
        ("h1:1,h2:2:/hbase", "h1:1,h2:2/hbase"),
        ("h1,h2:2:2222:/hbase", "h1:2222,h2:2/hbase"),
        ("zk:2222:/hbase", "zk:2222/hbase"),
        ("hbase+zk://h1:1,h2:2/hbase", "h1:1,h2:2/hbase"),
        ("zk:h1:1,h2:2/pulsar", "h1:1,h2:2/pulsar"),
        ("zk:10.0.0.1:1", "10.0.0.1:1"),
        ("metadata-store:zk:h1:1;h2:2/ledgers", "h1:1,h2:2/ledgers"),
        ("zk+hierarchical://h1;h2:2/ledgers", "h1:2181,h2:2/ledgers"),
        ("zk+null://h1/ledgers", "h1:2181/ledgers"),
        // A host that is called zk.
        ("zk:2222,h2:2/app", "zk:2222,h2:2/app"),
    ] {
        assert_eq!(given.parse::<Hosts>().unwrap().to_string(), expected);
    }
    for bad in ["zk:", "zk:218l", "h1:/hbase", "h1:2181:", "etcd+hierarchical://h1"] {
        assert!(bad.parse::<Hosts>().is_err(), "{bad}");
    }
}

#[tokio::test]
async fn a_large_write_that_breaks_the_connection_names_the_limits() {
    let mut limits = Limits::default();
    limits.frame = 20_000;
    let server = Server::memory().with_limits(limits).bind("127.0.0.1:0").await.unwrap();
    let conn = ZkConn::connect(&server.connect_string(), SessionOptions::default()).await.unwrap();
    assert_names(
        conn.create("/a", vec![0; 50_000], Mode::Persistent).await,
        "largeRequestMaxBytes",
    );
}

#[tokio::test]
async fn a_gateway_accepts_the_largest_request_of_its_cells() {
    let cells = cells(json!({ "prod": { "addrs": "memory:", "max_request": 4 << 20 } }));
    let gateway =
        Gateway::builder(cells).with_root(CellName::local()).bind("127.0.0.1:0").await.unwrap();
    let options = SessionOptions::default().with_max_request(4 << 20);
    let conn = ZkConn::connect(&gateway.address().to_string(), options).await.unwrap();
    conn.create("/a", vec![0; 2 << 20], Mode::Persistent).await.unwrap();
}

#[tokio::test]
async fn an_empty_zk_beside_other_nodes_does_not_make_a_cell_new() {
    let server = server_with(json!({ "/kafka": "", "/zk": "" })).await;
    let cells = cells(json!({ "prod": server.connect_string() }));
    assert_names(MetaConn::new(cells.clone()).children("/zk/prod").await, "have /kafka, but");
    let options = Gateway::builder(cells);
    assert_names(options.check().await.pop().map_or(Ok(()), Err), "not through a gateway");
    let mut gateway = options.bind("127.0.0.1:0").await.unwrap();
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
    let request = "GET /v1/cells HTTP/1.0\r\nHost: localhost\r\n\r\n";
    until("the check", || async { ask(&http, request).await.contains("root is missing") }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_cell_is_added_to_an_empty_file_and_needs_no_local_cell() {
    let server = in_use().await;
    let work = Workdir::new("\n");
    let (code, _, stderr) = work.run(&["cells", "add", "prod", &server.connect_string()]);
    assert_eq!(code, Some(0), "{stderr}");
    let listed = work.zk(&["cells"]).env_remove("ZK_CLIENT_LOCAL_CELL").output().unwrap();
    assert_eq!(outcome(listed).2, "");
    assert!(work.run(&["cells"]).2.contains("the local cell is nyc"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_nodes_get_a_second_cell_only_after_the_first_is_removed() {
    let server = Server::memory().with_tree(r#"{"/app": ""}"#).unwrap();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let work = Workdir::new("{}");
    for (line, expected, message) in [
        ("cells add nyc @/app --root /", 0, "added"),
        ("cells add twin @/app --root /", 1, "the cell nyc has these nodes"),
        ("cells add twin @ --root /app", 1, "the cell nyc has these nodes"),
        ("cells add all @", 0, "added"),
        ("cells rm nyc", 0, "removed"),
        ("cells remove nyc", 1, "unknown cell"),
        ("cells add twin @/app --root /", 0, "added"),
        ("stat /zk/all/app", 0, ""),
    ] {
        let line = line.replace('@', &server.connect_string());
        let (code, _, stderr) = work.run(&line.split(' ').collect::<Vec<_>>());
        assert!(code == Some(expected) && stderr.contains(message), "{line}: {stderr}");
    }
}

/// Returns the paths in each multi-read that `proxy` has seen.
fn multi_reads(proxy: &FaultProxy) -> Vec<Vec<String>> {
    let mut log = proxy.log();
    log.retain(|it| it.direction == Direction::ToServer && it.op == Some(OpCode::MultiRead));
    log.into_iter().map(|it| it.paths).collect()
}

#[tokio::test]
async fn a_multi_read_asks_for_the_data_of_at_most_64_nodes() {
    let server = in_use().await;
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let conn = ZkConn::connect(&proxy.addr(), SessionOptions::default()).await.unwrap();
    for read in [Read::Get, Read::Exists] {
        let paths = (0..1000).map(|n| ZkPath::new(format!("/kafka/{n}")).unwrap());
        conn.read_many(paths.map(read)).await.unwrap();
    }
    assert!(matches!(multi_reads(&proxy).iter().map(Vec::len).max(), Some(2..=64)));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_a_directory_of_files_is_not_read_for_its_stats() {
    let files = (0..40).map(|n| (format!("/app/files/{n}"), "x".repeat(5000)));
    let server = server_with(files.collect()).await;
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let work = Workdir::new("{}");
    // `who` lists the children of each node, and `backup` reads its data.
    for command in [&["who", "/app"][..], &["who", "/app/files"], &["backup", "/app", "-o", "f"]] {
        proxy.clear_log();
        assert_eq!(work.run(&[&["--server", &proxy.addr()], command].concat()).0, Some(0));
        let mut log = proxy.log();
        log.retain(|it| it.direction == Direction::ToServer);
        log.retain(|it| {
            matches!(it.op, Some(OpCode::MultiRead | OpCode::GetData | OpCode::GetChildren))
        });
        let paths: Vec<String> = log.into_iter().flat_map(|it| it.paths).collect();
        let names = paths.iter().filter_map(|path| path.strip_prefix("/app/files/"));
        let reads = names.filter(|name| name.parse::<usize>().is_ok()).count();
        assert_eq!(reads, 40, "{command:?}");
    }
}
