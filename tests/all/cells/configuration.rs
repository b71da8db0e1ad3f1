//! A configuration hides no cell and drops no security, and a reload reaches everything that it changes.

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use futures::FutureExt as _;
use serde_json::json;
use zkcells::view::{self, TreeView, ViewOptions};
use zkcells::{
    Auth, CacheOptions, CachedConn, CellName, Cells, CellsBuilder, ConnCache, ConnExt as _,
    ErrorKind, MemoryConn, MetaConn, Mode, Tls, tree, wildcard,
};

use crate::support::table::Table;
use crate::support::{soon, until};

/// Replaces `file` atomically by a private file.
pub(super) fn write(file: &Path, text: &str) {
    let mut new = tempfile::NamedTempFile::new_in(file.parent().unwrap()).unwrap();
    new.write_all(text.as_bytes()).unwrap();
    new.persist(file).unwrap();
}

fn two_cells(local: &str) -> CellsBuilder {
    Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").local_cell(local)
}

#[tokio::test]
async fn a_search_reports_global_if_this_site_cannot_reach_it() {
    let mut table = Table::default();
    for (local, is_complete) in [("nyc", true), ("sjc", false), ("ams", false)] {
        let conn = MetaConn::new(two_cells(local).cell("nyc-global", "memory:").build().unwrap());
        let found = wildcard::resolve(&conn, "/zk/*/app").await.unwrap();
        table.check(local, found.failed.is_empty(), is_complete);
    }
}

#[test]
fn an_override_keeps_security_and_drops_the_read_server_or_is_refused() {
    let mut table = Table::default();
    for (key, value) in [
        ("tls", json!(true)),
        ("auth", json!([{ "scheme": "kerberos" }])),
        ("acl", json!("creator")),
        ("root", json!("/app")),
    ] {
        let entry = json!({ "addrs": "old", (key): value });
        let text = json!({
            "nyc": entry, "nyc:_zkocc": "reader:1", "sjc": "old",
            "nyc-global": entry, "global:_zkocc": "reader:1",
        });
        let at = |local: &str| Cells::builder().config_json(text.to_string()).local_cell(local);
        let before = at("nyc").build().unwrap();
        for (row, name, builder, may_refuse) in [
            ("cell", "nyc", at("nyc").cell("nyc", "new"), false),
            ("cell for the site", "global", at("nyc").cell("nyc-global", "new"), false),
            ("cell for all sites", "global", at("nyc").cell("global", "new"), true),
            ("global_addrs", "global", at("nyc").global_addrs("new"), false),
            ("global_addrs at another site", "global", at("sjc").global_addrs("new"), true),
            ("global_addrs at an unknown site", "global", at("ams").global_addrs("new"), true),
        ] {
            let name = CellName::new(name).unwrap();
            let mut expected = before.cell(&name).unwrap();
            expected.address = zkcells::Address::Zk("new".parse().unwrap());
            match builder.build() {
                Ok(cells) => {
                    table.check((row, key), cells.cell(&name).unwrap(), expected);
                    table.check((row, key), cells.read_server_of(&name).unwrap(), None);
                }
                Err(err) if may_refuse => table.check((row, key), err.kind(), ErrorKind::Config),
                Err(err) => table.fail((row, key), err, "a valid configuration"),
            }
        }
    }
}

#[test]
fn a_subprocess_is_refused_if_it_would_lose_settings() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cells.json");
    let text = r#"{"nyc": {"addrs": "a", "tls": true}}"#;
    write(&file, text);
    let from_file = || Cells::builder().config_file(&file);
    let mut table = Table::default();
    for (row, builder, is_refused) in [
        ("file", from_file(), false),
        (
            "tls",
            from_file().session_options(
                zkcells::SessionOptions::default().with_tls(Tls::default().with_ca("ca.pem")),
            ),
            true,
        ),
        (
            "auth",
            from_file().session_options(
                zkcells::SessionOptions::default().with_auth(Auth::digest("app", "secret")),
            ),
            true,
        ),
        ("cell", from_file().cell("nyc", "b"), true),
        ("text", Cells::builder().config_json(text), true),
    ] {
        let child = format!("{:?}", builder.build().unwrap().subprocess());
        table.check((row, &child), child.starts_with("Err"), is_refused);
    }
}

#[tokio::test]
async fn an_early_change_is_loaded_and_a_failed_reload_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cells.json");
    write(&file, r#"{"nyc": "memory:", "sjc": "memory:"}"#);
    let conn = MetaConn::new(Cells::load(&file).unwrap());
    let (_, changed) = conn.children_watch("/zk").await.unwrap();
    write(
        &file,
        r#"{"sjc": {"addrs": "memory:", "auth": [{"scheme": "digest", "file": "secret"}]}}"#,
    );
    conn.reload_when_changed(Duration::from_millis(5)).unwrap();
    until("the first attempt", || async { conn.reload_error().is_some() }).await;
    write(&dir.path().join("secret"), "app:one");
    soon("the retry", changed).await;
    assert!(conn.reload_error().is_none());
}

#[tokio::test]
async fn a_reload_ends_only_the_sessions_that_it_must() {
    let dir = tempfile::tempdir().unwrap();
    let cells = |secret: &str, password: &str, local: &str| {
        let file = dir.path().join(secret);
        write(&file, &format!("app:{password}"));
        two_cells(local)
            .session_options(
                zkcells::SessionOptions::default()
                    .with_auth(Auth::from_file("digest", file).unwrap()),
            )
            .build()
            .unwrap()
    };
    let mut table = Table::default();
    for (row, node, next, stays) in [
        ("no change", "/zk/local/me", cells("a", "old", "nyc"), true),
        ("another password", "/zk/local/me", cells("a", "new", "nyc"), true),
        ("another password file", "/zk/nyc/me", cells("b", "new", "nyc"), false),
        ("another local cell", "/zk/nyc/me", cells("a", "old", "sjc"), true),
        ("a node that cannot be released", "/zk/local/me", cells("a", "old", "sjc"), false),
    ] {
        let conn = MetaConn::new(cells("a", "old", "nyc"));
        tree::create_all(&conn, node, "", Mode::Ephemeral).await.unwrap();
        let _watched = conn.watch_tree("/zk/local").await.unwrap();
        conn.replace(next).unwrap();
        table.check(row, conn.exists("/zk/nyc/me").await.unwrap().is_some(), stays);
    }
}

#[tokio::test]
async fn a_reload_fires_exactly_the_watches_whose_paths_lead_elsewhere() {
    let other_root = r#"{"nyc": {"addrs": "memory:", "root": "/"}}"#;
    let mut table = Table::default();
    for (row, path, next, fires) in [
        ("no change", "/zk/local/a", two_cells("nyc"), false),
        ("another local cell", "/zk/local/a", two_cells("sjc"), true),
        ("the old local cell by its name", "/zk/nyc/a", two_cells("sjc"), false),
        ("another root", "/zk/nyc/a", Cells::builder().config_json(other_root), true),
        ("a removed cell", "/zk/nyc/a", Cells::builder().cell("sjc", "memory:"), true),
    ] {
        for is_supplied in [false, true] {
            let pool = ConnCache::new(two_cells("nyc").build().unwrap());
            let mut conn = MetaConn::from_cache(pool.clone());
            if is_supplied {
                conn = conn.with_conn("nyc", MemoryConn::new()).unwrap();
            }
            tree::create_all(&conn, path, "", Mode::Persistent).await.unwrap();
            let mut subtree = conn.watch_tree(path).await.unwrap();
            let watches = [
                ("get", conn.get_watch(path).await.unwrap().1.map(drop).boxed()),
                ("exists", conn.exists_watch(path).await.unwrap().1.map(drop).boxed()),
                ("children", conn.children_watch(path).await.unwrap().1.map(drop).boxed()),
                ("tree", subtree.next().map(drop).boxed()),
            ];
            pool.replace(next.clone().build().unwrap()).unwrap();
            for (kind, watch) in watches {
                table.check((row, kind, is_supplied), watch.now_or_never().is_some(), fires);
            }
        }
    }
}

#[tokio::test]
async fn views_and_caches_follow_a_reload_of_their_pool() {
    let pool = ConnCache::new(two_cells("nyc").build().unwrap());
    let conn = MetaConn::from_cache(pool.clone());
    tree::create_all(&conn, "/zk/nyc/a", "old", Mode::Persistent).await.unwrap();
    let all = view::watch(conn.clone(), "/zk/*/a", ViewOptions::default()).unwrap();
    all.ready().await.unwrap();
    let local = TreeView::new(conn.clone(), "/zk/local/a", ViewOptions::default()).unwrap();
    local.ready().await.unwrap();
    let options = CacheOptions::default().with_acl_bound(Duration::from_secs(3600));
    let cache = CachedConn::new(conn.clone(), options);
    cache.watched("/zk/local/a").await;
    assert_eq!(cache.get("/zk/local/a").await.unwrap().data, "old");

    pool.replace(two_cells("ams").cell("ams", "memory:").build().unwrap()).unwrap();
    tree::create_all(&conn, "/zk/ams/a", "new", Mode::Persistent).await.unwrap();
    let is_new = |node: Option<zkcells::Node>| node.is_some_and(|node| node.data == "new");
    until("the wildcard view", || async { is_new(all.get("/zk/ams/a")) }).await;
    until("the view", || async { is_new(local.get("/zk/local/a")) }).await;
    until("the cache", || async { is_new(cache.get("/zk/local/a").await.ok()) }).await;
}

#[tokio::test]
async fn put_many_writes_a_repeated_path_once() {
    let conn = MemoryConn::new();
    let nodes = [("/a", "first"), ("/a", "last")];
    let done = tree::put_many(&conn, nodes, Mode::Persistent).await.unwrap();
    assert_eq!((done.created, done.existed.len()), (1, 0));
    let node = conn.get("/a").await.unwrap();
    assert_eq!(node.data, "last");
    assert_eq!(node.stat.mzxid, node.stat.czxid);
}

#[test]
fn session_options_override_only_what_they_set() {
    use zkcells::{Acl, SessionOptions};
    let file = json!({ "nyc": { "addrs": "a", "acl": "creator", "session_timeout": "9s" } });
    let builder = Cells::builder().config_json(file.to_string());
    let with = |options| builder.clone().session_options(options).build();
    let nyc = |cells: Cells| cells.cell(&"nyc".parse().unwrap()).unwrap().session_options(None);
    let of_file = nyc(builder.clone().build().unwrap());
    assert_eq!(nyc(with(SessionOptions::default().with_tunnel()).unwrap()), of_file.with_tunnel());
    let all = SessionOptions::default()
        .with_session_timeout(SessionOptions::TIMEOUT)
        .with_acl(Acl::open())
        .with_auth(Auth::digest("app", "secret"))
        .with_tls(Tls::default())
        .with_max_request(1 << 22)
        .with_give_up_after(Duration::ZERO)
        .with_read_only_allowed()
        .with_members_followed()
        .assume_no_local_sessions()
        .with_null_data();
    assert_eq!(nyc(with(all.clone()).unwrap()), all.clone().with_label("nyc"));
    assert_eq!(with(all.with_label("nyc")).unwrap_err().kind(), ErrorKind::Config);
}
