//! Scans and diffs through the public API, in memory.

use futures::{StreamExt as _, TryStreamExt as _};
use zkcells::tree::{self, Entry, ScanOptions};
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
    let without_a = ScanOptions::default().excluding(ZkPath::new("/app/a").unwrap());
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
