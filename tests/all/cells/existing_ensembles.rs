//! Ensembles that were in use before they became cells: missing roots, foreign connect strings, and server limits.

use std::sync::Arc;

use serde_json::{Value, json};
use zkcells::recipes::Lock;
use zkcells::{
    ConnExt as _, ErrorKind, Hosts, MetaConn, Mode, Multi, Read, SessionOptions, ZkConn, ZkPath,
    tree, wildcard,
};
use zkcells_test_server::{Limits, Server};
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_wire::OpCode;

use crate::support::existing_ensembles::{
    assert_error_explains, cells, server_in_use, server_with, top_level, wrong_entries,
};

#[tokio::test]
async fn a_missing_root_is_named_and_makes_wildcards_partial() {
    let server = server_in_use().await;
    for (entry, why) in wrong_entries(&server) {
        let conn = MetaConn::new(cells(json!({ "prod": entry, "new": "memory:" })));
        conn.create("/zk/new/a", "", Mode::Persistent).await.unwrap();
        assert_error_explains(conn.children("/zk/prod").await, why);
        assert_error_explains(conn.exists("/zk/local/a/b").await, why);
        for pattern in ["/zk/*/a", "/zk/*/*", "/zk/*/{a,b}"] {
            let found = wildcard::resolve(&conn, pattern).await.unwrap();
            assert_eq!(found.found, ["/zk/new/a"]);
            assert_error_explains(found.complete(), why);
        }
    }
}

#[tokio::test]
async fn only_a_create_of_the_root_itself_starts_a_tree_beside_others() {
    for number in 0..3 {
        let server = server_in_use().await;
        let (entry, why) = &wrong_entries(&server)[number];
        let conn = Arc::new(MetaConn::new(cells(json!({ "prod": entry }))));
        assert_error_explains(conn.create("/zk/prod/a", "", Mode::Persistent).await, why);
        assert_error_explains(
            conn.multi(Multi::new().create("/zk/prod/a", "", Mode::Persistent)).await,
            why,
        );
        assert_error_explains(tree::ensure_path(&conn, "/zk/prod/a/b").await, why);
        assert_error_explains(Lock::new(conn.clone(), "/zk/prod/locks/a").acquire().await, why);
        assert_eq!(top_level(&server).await, ["kafka", "zookeeper"]);

        let operator = MetaConn::new(conn.cells());
        operator.create("/zk/prod", "", Mode::Persistent).await.unwrap();
        assert_eq!(conn.exists("/zk/prod/a").await.unwrap(), None);
    }
}

#[tokio::test]
async fn a_missing_root_names_the_cell_that_has_the_same_address() {
    let server = server_with(json!({})).await;
    let addrs = server.connect_string();
    let alone = cells(json!({ "global": addrs, "elsewhere": format!("{addrs}/other") }));
    let both = |global: Value| cells(json!({ "prod": addrs, "global": global }));
    let conn = MetaConn::new(both(json!(addrs)));
    tree::create_all(&conn, "/zk/prod/a", "", Mode::Persistent).await.unwrap();

    let advice = "the cell prod has the same address; if both cells belong on these servers, create /zk/global";
    for global in [json!(addrs), json!({ "addrs": addrs, "root": "/shared" })] {
        let conn = MetaConn::new(both(global));
        let err = tree::ensure_path(&conn, "/zk/global/a").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NoCellRoot);
        assert!(err.to_string().contains(advice), "{err}");
    }

    // The advice follows the configuration, but another cell ends no session.
    let reloaded = MetaConn::new(alone);
    let session = reloaded.session("/zk/global").await.unwrap();
    assert_error_explains(reloaded.get("/zk/global/a").await, "no /zk/global; check the address");
    reloaded.replace(both(json!(addrs))).unwrap();
    assert_error_explains(reloaded.get("/zk/global/a").await, advice);
    assert_eq!(reloaded.session("/zk/global").await.unwrap().id(), session.id());

    conn.create("/zk/global", "", Mode::Persistent).await.unwrap();
    tree::ensure_path(&conn, "/zk/global/a").await.unwrap();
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
    let conn = MetaConn::new(cells);
    let found = wildcard::resolve(&conn, "/zk/*/a").await.unwrap();
    assert_error_explains(found.complete(), "the local cell is prod");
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
    assert_error_explains(
        conn.create("/a", vec![0; 50_000], Mode::Persistent).await,
        "largeRequestMaxBytes",
    );
}

#[tokio::test]
async fn an_empty_zk_beside_other_nodes_does_not_make_a_cell_new() {
    let server = server_with(json!({ "/kafka": "", "/zk": "" })).await;
    let cells = cells(json!({ "prod": server.connect_string() }));
    assert_error_explains(MetaConn::new(cells).children("/zk/prod").await, "have /kafka, but");
}

/// Returns the paths in each multi-read that `proxy` has seen.
fn multi_reads(proxy: &FaultProxy) -> Vec<Vec<String>> {
    let mut log = proxy.log();
    log.retain(|it| it.direction == Direction::ToServer && it.op == Some(OpCode::MultiRead));
    log.into_iter().map(|it| it.paths).collect()
}

#[tokio::test]
async fn a_multi_read_asks_for_the_data_of_at_most_250_nodes() {
    let server = server_in_use().await;
    let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
    let conn = ZkConn::connect(&proxy.addr(), SessionOptions::default()).await.unwrap();
    for read in [Read::Get, Read::Exists] {
        let paths = (0..1000).map(|n| ZkPath::new(format!("/kafka/{n}")).unwrap());
        conn.read_many(paths.map(read)).await.unwrap();
    }
    assert!(matches!(multi_reads(&proxy).iter().map(Vec::len).max(), Some(2..=250)));
}
