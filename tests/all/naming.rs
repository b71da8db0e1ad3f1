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
async fn a_colon_without_an_underscore_is_part_of_the_service_name() {
    let conn = MemoryConn::new();
    let entry = ServiceEntry::host("web1").with_port("_http", 8080).with_port("", 80);
    for name in ["/d/druid:broker", "/d/a:b:c", "/d/a:", "/d/a:_b/c", "/d/a:_b:c", "/d/api"] {
        let _guard = register(conn.clone(), name, entry.clone()).await.unwrap();
        for (suffix, port) in [("", 0), (":_http", 8080), (":_other", 80)] {
            let targets = lookup(&conn, &format!("{name}{suffix}")).await.unwrap();
            assert_eq!(targets[0].port, port, "{name}{suffix}");
        }
        let path = format!("{name}:http");
        let err = lookup(&conn, &path).await.unwrap_err();
        assert_eq!((err.kind(), err.path()), (ErrorKind::NoNode, path.as_str()));
    }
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

#[tokio::test]
async fn long_host_names_that_differ_only_at_their_ends_can_all_register() {
    let conn = MemoryConn::new();
    let pod = "checkout-api-0.checkout-api-headless.payments-production.svc.cluster";
    let targets = [("east", 8080), ("east", 8081), ("west", 8080)];
    let targets = targets.map(|(domain, port)| (format!("{pod}.{domain}"), port));
    let mut guards = Vec::new();
    for (host, port) in &targets {
        let entry = ServiceEntry::host(host).with_port("_http", *port);
        let guard = register(conn.clone(), "/ns/api", entry).await.unwrap();
        assert!(guard.path().name().len() <= 63, "{} is no DNS label", guard.path());
        guards.push(guard);
    }
    let found = lookup(&conn, "/ns/api:_http").await.unwrap();
    let mut found: Vec<_> = found.into_iter().map(|target| (target.host, target.port)).collect();
    found.sort();
    assert_eq!(found, targets);
}

#[tokio::test]
async fn an_entry_with_only_text_cannot_register() {
    let mut entry = ServiceEntry::default();
    entry.txt = vec!["spare".into()];
    let err = register(MemoryConn::new(), "/ns/api", entry).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadData);
    assert!(err.to_string().contains("needs a host"), "{err}");
}
