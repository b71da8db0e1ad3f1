//! A stale read decides no write, and one cell's traffic leaves the cached nodes of other cells alone.

use std::time::Duration;

use serde_json::json;
use zkcells::recipes::{Counter, Lock};
use zkcells::{
    CacheOptions, CachedConn, Cells, ConnExt as _, MetaConn, Mode, Read, Version, ZkPath, tree,
};
use zkcells_test_server::Server;

#[tokio::test]
async fn a_read_that_decides_a_write_bypasses_the_read_server() {
    let outdated = json!({
        "/zk/nyc/flag": "on",
        "/zk/nyc/count": "not a number",
        "/zk/nyc/dir": "",
        "/zk/nyc/parent": "",
        "/zk/nyc/lock/lock-0000000000": "",
    });
    let server = Server::memory().with_tree(outdated.to_string()).unwrap();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let config = json!({ "nyc": "memory:", "nyc:_zkocc": server.address().to_string() });
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let fresh = || MetaConn::new(cells.clone());
    let direct = fresh();
    direct.create("/zk/nyc/flag", "off", Mode::Persistent).await.unwrap();

    let changed = fresh().retry_change("/zk/nyc/flag", Mode::Persistent, |_| Ok(Some("on"))).await;
    tree::ensure_path(&fresh(), "/zk/nyc/dir").await.unwrap();
    let created = tree::create_many(&fresh(), [("/zk/nyc/parent/a", "")], Mode::Persistent).await;
    let guard = Lock::new(fresh(), "/zk/nyc/lock").try_acquire().await.unwrap();
    let rows = [
        ("retry_change", changed.unwrap().is_written()),
        ("ensure_path", direct.exists("/zk/nyc/dir").await.unwrap().is_some()),
        ("create_many", created.is_ok()),
        ("try_acquire", guard.is_some()),
        ("add", Counter::new(fresh(), "/zk/nyc/count").add(1).await.is_ok()),
    ];
    assert!(rows.iter().all(|(_, has_written)| *has_written), "{rows:?}");
}

#[tokio::test]
async fn the_traffic_of_one_cell_evicts_no_node_of_another() {
    let cells = Cells::builder().cell("nyc", "memory:").cell("global", "memory:").build().unwrap();
    let direct = MetaConn::new(cells);
    let options = CacheOptions::default().with_acl_bound(Duration::from_secs(3600));
    let nodes = |cell: &'static str, count| (0..count).map(move |n| format!("/zk/{cell}/{n}"));
    let mut evicted = Vec::new();
    for traffic in ["events", "own write", "reads"] {
        let cache = CachedConn::new(direct.clone(), options.clone().with_max_bytes(200_000));
        cache.watched("/zk/global").await;
        cache.watched("/zk/nyc").await;
        let misses = async |cell, count| {
            let mut misses = 0;
            for path in nodes(cell, count) {
                let reply = cache.read(Read::Exists(ZkPath::new(path).unwrap())).await.unwrap();
                misses += usize::from(!reply.is_cached);
            }
            misses
        };
        assert_eq!(misses("global", 500).await, 500);
        match traffic {
            "events" => {
                let nodes = nodes("nyc", 3000).map(|path| (path, ""));
                tree::create_many(&direct, nodes, Mode::Persistent).await.unwrap();
            }
            "own write" => cache.delete("/zk/nyc/0", Version::Any).await.unwrap(),
            _ => assert_eq!(misses("nyc", 3000).await, 3000),
        }
        evicted.push((traffic, misses("global", 500).await));
    }
    assert!(evicted.iter().all(|(_, count)| *count == 0), "{evicted:?}");
}
