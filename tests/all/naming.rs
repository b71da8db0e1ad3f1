//! Service names: entries in the tree, members and lookups.

use zkcells::naming::{self, Service, ServiceEntry, lookup, register};
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode, Version};

#[tokio::test]
async fn a_lookup_finds_the_named_port_of_a_member() {
    let conn = MemoryConn::new();
    let entry = ServiceEntry::address("10.1.0.1".parse().unwrap()).with_port("_http", 8080);
    let _guard = register(conn.clone(), "/ns/jobs", entry).await.unwrap();
    let targets = lookup(&conn, "/ns/jobs:_http").await.unwrap();
    assert_eq!((&*targets[0].host, targets[0].port), ("10.1.0.1", 8080));
    let err = lookup(&conn, "/ns/jobs:_other").await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoNode, "{err}");
}

#[tokio::test]
async fn bad_entries_are_errors_and_hide_no_good_ones() {
    let conn = MemoryConn::new();
    let bad = r#"{"entries": [{"host": "x\nDATA"}, {"ipv4": "10.0.0.9"}]}"#;
    conn.create("/mixed", bad, Mode::Persistent).await.unwrap();
    let err = naming::read(&conn, "/mixed").await.unwrap_err();
    assert_eq!((err.kind(), err.path()), (ErrorKind::BadData, "/mixed"));
    let targets = lookup(&conn, "/mixed").await.unwrap();
    assert_eq!((targets.len(), &*targets[0].host), (1, "10.0.0.9"));
    let newline = Service::from([ServiceEntry::host("x\ny")]);
    let err = naming::write(&conn, "/new", &newline, Version::Any).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadData, "{err}");
}
