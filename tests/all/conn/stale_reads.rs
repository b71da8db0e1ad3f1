//! One cell's traffic leaves the cached nodes of other cells alone.

use std::time::Duration;

use zkcells::{
    CacheOptions, CachedConn, Cells, ConnExt as _, MetaConn, Mode, Read, Version, ZkPath, tree,
};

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
