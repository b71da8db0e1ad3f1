//! Copies of many nodes, and of large ones, between cells.

use std::collections::HashSet;

use serde_json::json;
use zkcells::{Cells, ConnExt as _, MetaConn, Mode, ZkPath, tree};
use zkcells_testkit::cells::{AGED_ROOT, fresh_root};
use zkcells_testkit::servers::Ensemble;

use crate::support::changes;
use crate::support::servers::addrs;

#[tokio::test]
async fn a_subtree_can_be_created_listed_copied_and_removed() {
    let config = json!({"nyc": {"addrs": addrs("nyc"), "root": AGED_ROOT}, "sjc": addrs("sjc")});
    let cells = Cells::builder().config_json(config.to_string()).local_cell("nyc");
    let conn = MetaConn::new(cells.build().unwrap());
    let root = fresh_root();
    let nodes = (0..5000).map(|n| (format!("/zk/nyc/{root}/{}/{n}", n % 10), format!("{n}")));
    let done = tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
    assert_eq!((done.created, done.existed.len()), (5000, 0));
    tree::create_all(&conn, format!("/zk/nyc/{root}/3/me"), "", Mode::Ephemeral).await.unwrap();

    let from = format!("/zk/local/{root}");
    let to = format!("/zk/sjc/{root}/new/place");
    let done = changes::copy(&conn, &from, &to).await.unwrap();
    // Also two ancestors, and the counter that the ephemeral node has raised.
    assert_eq!((done.edits.len(), done.ephemerals), (5011 + 3, 1));
    let done = changes::copy(&conn, &from, &to).await.unwrap();
    assert_eq!((done.edits.len(), done.ephemerals), (0, 1));

    let names = |paths: Vec<ZkPath>, top: &str| -> HashSet<String> {
        paths.iter().map(|path| path.as_str()[top.len()..].to_string()).collect()
    };
    let mut copied = names(tree::walk(&conn, &to).await.unwrap(), &to);
    copied.insert("/3/me".into());
    assert_eq!(copied, names(tree::walk(&conn, &from).await.unwrap(), &from));
    assert_eq!(conn.get(format!("{to}/7/4567")).await.unwrap().data, "4567");

    assert_eq!(tree::remove_all(&conn, &from).await.unwrap(), 5012);
    assert_eq!(tree::remove_all(&conn, format!("/zk/sjc/{root}")).await.unwrap(), 5013);
}

#[tokio::test]
async fn the_batches_of_a_copy_use_the_size_limit_of_each_cell() {
    let servers = Ensemble::start_with(1, "-Djute.maxbuffer=4194304", "").await.unwrap();
    let cell = |addrs: &str| json!({"addrs": addrs, "max_request": 4_194_304});
    let config = json!({"big": cell(&servers.addrs()), "memory": cell("memory:")});
    let conn = MetaConn::new(Cells::builder().config_json(config.to_string()).build().unwrap());
    let nodes =
        [("", vec![b'y'; 2_000_000]), ("/1", vec![b'x'; 4_190_000]), ("/2", vec![b'y'; 2_000_000])];
    for (below, data) in &nodes {
        tree::create_all(&conn, format!("/zk/big/a{below}"), data, Mode::Persistent).await.unwrap();
    }
    changes::copy(&conn, "/zk/big/a", "/zk/memory/a").await.unwrap();
    changes::copy(&conn, "/zk/memory/a", "/zk/big/b").await.unwrap();
    for (below, data) in &nodes {
        assert!(conn.get(format!("/zk/big/b{below}")).await.unwrap().data == *data, "{below}");
    }
}
