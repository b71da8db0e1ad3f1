//! A cell whose secret cannot be read fails only its own calls, and never replaces a working cell.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use zkcells::view::{self, ViewOptions};
use zkcells::{CellName, Cells, ConnCache, ConnExt as _, ErrorKind, MetaConn, Mode, wildcard};

use super::configuration::write;
use crate::support::existing_ensembles::{assert_error_explains, server_with};
use crate::support::table::Table;
use crate::support::{soon, until};

const UNSET: &str = "ZKCELLS_TEST_UNSET";

/// Returns the settings whose secret cannot be read, each with a part of its error. Files are in `dir`.
fn unreadable_settings(dir: &Path) -> Vec<(&'static str, Value, &'static str)> {
    write(&dir.join("empty"), "");
    write(&dir.join("good"), "app:one");
    let file = |scheme: &str, file: &str| json!({ "scheme": scheme, "file": file });
    vec![
        ("auth", json!([file("digest", "missing")]), "missing cannot be read"),
        ("auth", json!([file("jaas", "missing")]), "missing cannot be read"),
        ("auth", json!([file("digest", "empty")]), "is empty"),
        ("auth", json!([file("digest", "good"), file("sasl", "missing")]), "auth[1]"),
        ("auth", json!([{ "scheme": "digest", "env": UNSET }]), "is not set"),
        ("tls", json!({ "password": { "env": UNSET } }), "is not set"),
        ("tls", json!({ "ca_password": { "env": UNSET } }), "is not set"),
        ("tls", json!({ "properties": "missing" }), "cannot be read"),
    ]
}

/// Writes `config` into the configuration file in `dir`, and loads it with `nyc` as the local cell.
fn load(dir: &Path, config: Value) -> zkcells::Result<Cells> {
    let file = dir.join("cells.json");
    write(&file, &config.to_string());
    Cells::builder().config_file(file).local_cell("nyc").build()
}

/// Returns a cell in memory whose password is in `file`.
fn secured(file: &str) -> Value {
    json!({ "addrs": "memory:", "auth": [{ "scheme": "digest", "file": file }] })
}

#[tokio::test]
async fn a_cell_without_its_secret_fails_alone_and_never_connects() {
    let dir = tempfile::tempdir().unwrap();
    let server = server_with(json!({ "/zk/sjc/app": "" })).await;
    let addrs = server.connect_string();
    let control = MetaConn::new(load(dir.path(), json!({ "sjc": addrs })).unwrap());
    control.get("/zk/sjc/app").await.expect("the server needs no secret");

    for (key, value, why) in unreadable_settings(dir.path()) {
        let sjc = json!({ "addrs": addrs, (key): value });
        let config = json!({ "nyc": "memory:", "sjc": sjc, "sjc:_zkocc": addrs });
        let cells = load(dir.path(), config).unwrap();
        let pool = ConnCache::new(cells.clone());
        let conn = MetaConn::from_cache(pool.clone());
        conn.create("/zk/nyc/app", "", Mode::Persistent).await.unwrap();

        let reader = MetaConn::from_read_servers(cells.clone());
        assert_error_explains(reader.get("/zk/sjc/app").await, why);
        let err = conn.get("/zk/sjc/app").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Config, "{sjc}");
        assert_error_explains(Err::<(), _>(err), why);
        assert_error_explains(conn.create("/zk/sjc/new", "", Mode::Persistent).await, why);
        assert_error_explains(pool.conn(&CellName::new("sjc").unwrap()), why);
        // The tools connect with what these two return.
        assert_error_explains(cells.cell(&CellName::new("sjc").unwrap()), why);
        let moved = cells.settings().cell("sjc", "memory:").build().unwrap();
        assert_error_explains(moved.cell(&CellName::new("sjc").unwrap()), why);

        let found = wildcard::resolve(&conn, "/zk/*/app").await.unwrap();
        assert_eq!(found.found, ["/zk/nyc/app"]);
        let view = view::watch(conn.clone(), "/zk/*/app", ViewOptions::default()).unwrap();
        for failed in [found.failed, soon("the view", view.ready()).await.unwrap()] {
            let failed: Vec<_> = failed.iter().map(|it| it.error.kind()).collect();
            assert_eq!(failed, [ErrorKind::Config], "{sjc}");
        }
        assert!(!pool.to_string().contains("sjc"), "{pool}");
    }
}

#[test]
fn other_errors_refuse_the_file_even_beside_an_unreadable_secret() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir.path().join("plain"), "no colon");
    let missing = json!({ "scheme": "digest", "file": "missing" });
    let mut table = Table::default();
    for sjc in [
        json!({ "addrs": "a", "auth": [missing], "typo": 1 }),
        json!({ "addrs": "a", "auth": [missing, { "scheme": "digest" }] }),
        json!({ "addrs": "a", "auth": [{ "scheme": "", "file": "missing" }] }),
        json!({ "auth": [missing] }),
        json!({ "addrs": "a", "tls": { "password": { "env": UNSET }, "typo": 1 } }),
        json!({ "addrs": "a", "tls": { "properties": "plain" } }),
        secured("plain"),
    ] {
        let loaded = load(dir.path(), json!({ "nyc": "memory:", "sjc": sjc }));
        table.check(sjc.to_string(), loaded.err().map(|err| err.kind()), Some(ErrorKind::Config));
    }
}

#[tokio::test]
async fn a_reload_never_replaces_a_working_cell_with_a_broken_one() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir.path().join("good"), "app:one");
    let working = json!({ "nyc": secured("good"), "sjc": secured("missing") });
    let conn = MetaConn::new(load(dir.path(), working).unwrap());
    conn.create("/zk/nyc/me", "", Mode::Ephemeral).await.unwrap();

    let in_broken_cell = conn.cells().settings().local_cell("sjc").build().unwrap();
    assert_error_explains(conn.replace(in_broken_cell), "missing cannot be read");
    // These files are read only for a dial.
    let tls_files = [
        json!({ "ca": "missing" }),
        json!({ "cert": "good", "key": "missing" }),
        json!({ "cert": "good", "password": { "file": "missing" } }),
    ];
    let tls_files = tls_files.map(|tls| ("tls", tls, "missing cannot be read"));
    for (key, value, why) in unreadable_settings(dir.path()).into_iter().chain(tls_files) {
        let broken = json!({ "nyc": { "addrs": "memory:", (key): value } });
        let broken = load(dir.path(), broken).unwrap();
        assert_error_explains(conn.cells().reload(), why);
        assert_error_explains(conn.reload(), why);
        assert_error_explains(conn.replace(broken), why);
        assert!(conn.exists("/zk/local/me").await.unwrap().is_some());
    }

    // A cell that was broken before, or is new, does not block other changes.
    let more =
        json!({ "nyc": secured("good"), "sjc": secured("missing"), "ams": secured("missing") });
    load(dir.path(), more).unwrap();
    conn.reload().unwrap();
    assert_eq!(conn.children("/zk").await.unwrap().names, ["ams", "nyc", "sjc"]);
    assert!(conn.exists("/zk/nyc/me").await.unwrap().is_some());

    // Neither does a cell whose certificate this host has never had.
    for ca in ["missing", "renamed"] {
        let lax = json!({ "addrs": "lax:2281", "tls": { "ca": ca } });
        load(dir.path(), json!({ "nyc": secured("good"), "lax": lax })).unwrap();
        conn.reload().unwrap();
    }
}

#[tokio::test]
async fn a_cell_recovers_when_its_secret_appears() {
    let dir = tempfile::tempdir().unwrap();
    let config = json!({ "nyc": "memory:", "sjc": secured("late") });
    let conn = MetaConn::new(load(dir.path(), config).unwrap());
    conn.reload_when_changed(Duration::from_millis(5)).unwrap();
    let view = view::watch(conn.clone(), "/zk/*/app", ViewOptions::default()).unwrap();
    assert_eq!(soon("the view", view.ready()).await.unwrap().len(), 1);

    write(&dir.path().join("late"), "app:one");
    until("the reload", || async { conn.exists("/zk/sjc").await.is_ok() }).await;
    until("the view's recovery", || async { view.nodes().failed.is_empty() }).await;
}
