//! A replicated cell as a part of the whole tree.

use super::*;

#[tokio::test]
async fn replicas_in_the_configuration_make_a_replicated_cell() {
    let text = r#"{"global": {"replicas": ["memory:", "memory:", "memory:"]}, "nyc": "memory:",
                   "app": {"replicas": ["memory:", "memory:"], "root": "/app"}}"#;
    let cells = Cells::builder().config_json(text).local_cell("nyc").build().unwrap();
    let conn = MetaConn::new(cells);
    conn.create("/zk/global/a", "1", Mode::Persistent).await.unwrap();
    conn.create("/zk/app/a", "2", Mode::Persistent).await.unwrap();
    assert_eq!(conn.get("/zk/global/a").await.unwrap().data, "1");
    assert_eq!(conn.get("/zk/app/a").await.unwrap().data, "2");
    assert_eq!(conn.children("/zk").await.unwrap().names, ["app", "global", "nyc"]);
    let shown = conn.to_string();
    assert_eq!(shown.matches("global(memory(").count(), 2, "{shown}");
    let (_, watch) = conn.exists_watch("/zk/global/b").await.unwrap();
    zkcells::tree::create_all(&conn, "/zk/global/b/c", "", Mode::Persistent).await.unwrap();
    assert_eq!(soon("the watch", watch).await.path, "/zk/global/b");
    conn.close().await.unwrap();
}

#[tokio::test]
async fn connections_by_one_configuration_find_the_same_ensembles_in_memory() {
    let text = r#"{"global": {"replicas": ["memory:", "memory:"]}, "nyc": "memory:"}"#;
    let cells = Cells::builder().config_json(text).local_cell("nyc").build().unwrap();
    let one = MetaConn::new(cells.clone());
    let other = MetaConn::new(cells.reload().unwrap());
    for path in ["/zk/nyc/a", "/zk/global/a"] {
        let made = one.create(path, "x", Mode::Ephemeral);
        let seen = other.exists_watch(path);
        made.await.unwrap();
        let (_, gone) = seen.await.unwrap();
        assert_eq!(other.get(path).await.unwrap().data, "x");
        one.delete(path, Version::Any).await.unwrap();
        assert_eq!(soon("the event", gone).await.path, path);
    }
    assert_ne!(
        one.session("/zk/nyc").await.unwrap().id(),
        other.session("/zk/nyc").await.unwrap().id()
    );
    let apart =
        MetaConn::new(Cells::builder().config_json(text).local_cell("nyc").build().unwrap());
    one.create("/zk/nyc/b", "", Mode::Persistent).await.unwrap();
    assert_eq!(apart.exists("/zk/nyc/b").await.unwrap(), None);
}

#[tokio::test]
async fn every_call_reports_that_the_cell_has_no_ensemble() {
    let conn = GlobalConn::new(Vec::<zkcells::MemoryConn>::new(), GlobalOptions::default());
    for err in [
        conn.get("/a").await.unwrap_err(),
        conn.create("/a", "", Mode::Persistent).await.unwrap_err(),
        conn.init().await.unwrap_err(),
    ] {
        assert!(err.to_string().contains("a replicated cell needs at least one ensemble"), "{err}");
    }
    conn.close().await.unwrap();
}

#[tokio::test]
async fn a_cells_session_timeout_applies_to_its_ensembles() {
    let text = r#"{"nyc": {"replicas": ["memory:", "memory:"], "session_timeout": "7s"}}"#;
    let cells = Cells::builder().config_json(text).local_cell("nyc").build().unwrap();
    let session = MetaConn::new(cells).session("/zk/nyc").await.unwrap();
    assert_eq!(session.timeout(), Duration::from_secs(7));
}
