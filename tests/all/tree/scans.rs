//! Scans and diffs through the public API, in memory.

use futures::{StreamExt as _, TryStreamExt as _};
use zkcells::tree::{self, Aspects, Entry, Pair, ScanOptions, Versions};
use zkcells::{Acl, ConnExt as _, ErrorKind, MemoryConn, Mode, Perms, Version, ZkPath};

/// Returns a new ensemble with `nodes`.
async fn ensemble(nodes: &[(&str, &str)]) -> MemoryConn {
    let conn = MemoryConn::new();
    tree::create_many(&conn, nodes.iter().copied(), Mode::Persistent).await.unwrap();
    conn
}

async fn set_perms(conn: &MemoryConn, path: &str, perms: Perms) {
    conn.set_acl(path, vec![Acl::world(perms)], Version::Any).await.unwrap();
}

async fn entries(conn: &MemoryConn, options: ScanOptions) -> Vec<Entry> {
    tree::scan(conn.clone(), "/app", options).try_collect().await.unwrap()
}

#[tokio::test]
async fn a_scan_returns_stats_and_on_request_acls() {
    let conn = ensemble(&[("/app/motd", "hello")]).await;
    set_perms(&conn, "/app/motd", Perms::READ).await;
    let stat = conn.get("/app/motd").await.unwrap().stat;
    let motd = Entry::new(ZkPath::new("/app/motd").unwrap(), "hello".into(), stat);
    assert_eq!(entries(&conn, ScanOptions::default()).await[1], motd);
    let with_acls = entries(&conn, ScanOptions::default().including_acls()).await;
    assert_eq!(with_acls[1], motd.with_acl(vec![Acl::world(Perms::READ)]));
    assert_eq!(entries(&conn, ScanOptions::default().without_data()).await[1].stat, stat);
}

#[tokio::test]
async fn a_scan_leaves_out_deep_levels_and_excluded_subtrees() {
    let conn = ensemble(&[("/app/a/deep", ""), ("/app/b/deep", "")]).await;
    let paths = async |options| {
        entries(&conn, options).await.into_iter().map(|entry| entry.path).collect::<Vec<_>>()
    };
    assert_eq!(paths(ScanOptions::default().with_max_depth(1)).await, ["/app", "/app/a", "/app/b"]);
    let without_a = ScanOptions::default().with_excluded(ZkPath::new("/app/a").unwrap());
    assert_eq!(paths(without_a).await, ["/app", "/app/b", "/app/b/deep"]);
}

#[tokio::test]
async fn a_scan_continues_after_an_unreadable_subtree() {
    let conn = ensemble(&[("/app/keys/tls", ""), ("/app/motd", "")]).await;
    set_perms(&conn, "/app/keys", Perms::ADMIN).await;
    let read: Vec<_> = tree::scan(conn, "/app", ScanOptions::default()).collect().await;
    let [Ok(_), Err(err), Ok(motd)] = &read[..] else { panic!("{read:?}") };
    assert_eq!((err.kind(), err.path()), (ErrorKind::NoAuth, "/app/keys"));
    assert_eq!(motd.path, "/app/motd");
}

#[tokio::test]
async fn a_scan_of_an_invalid_or_missing_path_yields_one_error() {
    for (path, kind) in [("app", ErrorKind::BadPath), ("/app", ErrorKind::NoNode)] {
        let mut entries = tree::scan(MemoryConn::new(), path, ScanOptions::default());
        assert_eq!(entries.next().await.unwrap().unwrap_err().kind(), kind);
        assert!(entries.next().await.is_none());
    }
}

/// Compares `/old` of `source` with `/new` of `target`.
async fn differences(source: &MemoryConn, target: &MemoryConn, aspects: Aspects) -> Vec<Pair> {
    tree::diff(source.clone(), "/old", target.clone(), "/new", aspects).try_collect().await.unwrap()
}

#[tokio::test]
async fn a_diff_returns_changed_missing_and_extra_nodes_but_no_ephemeral_ones() {
    let source = ensemble(&[("/old/a", "1"), ("/old/b", ""), ("/old/same", "x")]).await;
    let target = ensemble(&[("/new/a", "2"), ("/new/c", ""), ("/new/same", "x")]).await;
    target.create("/new/member", "", Mode::Ephemeral).await.unwrap();
    let found = differences(&source, &target, Aspects::default()).await;
    let [changed, missing, extra] = &found[..] else { panic!("{found:?}") };
    assert!(changed.path == "/new/a" && changed.data_differs());
    assert!(missing.path == "/new/b" && missing.target.is_none());
    assert_eq!(missing.source.as_ref().unwrap().path, "/old/b");
    assert!(extra.path == "/new/c" && extra.source.is_none());
}

#[tokio::test]
async fn an_ephemeral_node_in_the_source_shows_only_in_the_counter_of_its_parent() {
    let source = ensemble(&[("/old/a", "")]).await;
    let target = ensemble(&[("/new/a", "")]).await;
    source.create("/old/member", "", Mode::Ephemeral).await.unwrap();
    let found = differences(&source, &target, Aspects::default()).await;
    let [parent] = &found[..] else { panic!("{found:?}") };
    assert!(parent.path == "/new" && parent.counter_lag() == 1 && !parent.data_differs());
    assert!(differences(&source, &target, Aspects::default().without_counters()).await.is_empty());
}

#[tokio::test]
async fn a_diff_compares_only_the_chosen_aspects() {
    let source =
        ensemble(&[("/old/acl", ""), ("/old/counter/item", ""), ("/old/version", "")]).await;
    let target = ensemble(&[("/new/acl", ""), ("/new/counter", ""), ("/new/version", "")]).await;
    set_perms(&source, "/old/acl", Perms::READ).await;
    source.delete("/old/counter/item", Version::Any).await.unwrap();
    source.set("/old/version", "", Version::Any).await.unwrap();

    let found =
        differences(&source, &target, Aspects::default().with_versions(Versions::All)).await;
    let [acl, counter, version] = &found[..] else { panic!("{found:?}") };
    assert!(acl.acl_differs() && !acl.data_differs());
    assert_eq!(counter.counter_lag(), 1);
    assert!(version.version_differs(Versions::All));
    let only_data = Aspects::default().without_acls().without_counters();
    assert_eq!(differences(&source, &target, only_data).await, []);
}

#[tokio::test]
async fn a_diff_continues_after_an_unreadable_subtree() {
    let source = ensemble(&[("/old/keys/tls", ""), ("/old/motd", "hello")]).await;
    let target = ensemble(&[("/new/keys/other", ""), ("/new/motd", "bye")]).await;
    set_perms(&source, "/old/keys", Perms::ADMIN).await;
    let found: Vec<_> =
        tree::diff(source, "/old", target, "/new", Aspects::default()).collect().await;
    let [Err(err), Ok(motd)] = &found[..] else { panic!("{found:?}") };
    assert_eq!((err.kind(), err.path(), err.op()), (ErrorKind::NoAuth, "/old/keys", "diff"));
    assert_eq!(motd.path, "/new/motd");
}

#[tokio::test]
async fn a_missing_target_is_a_difference_and_a_missing_or_invalid_source_is_an_error() {
    let conn = ensemble(&[("/old", "")]).await;
    let found = differences(&conn, &conn, Aspects::default()).await;
    assert!(matches!(&found[..], [top] if top.path == "/new" && top.target.is_none()));
    for (path, kind) in [("new", ErrorKind::BadPath), ("/new", ErrorKind::NoNode)] {
        let mut found = tree::diff(conn.clone(), path, conn.clone(), "/old", Aspects::default());
        assert_eq!(found.next().await.unwrap().unwrap_err().kind(), kind);
        assert!(found.next().await.is_none());
    }
}
