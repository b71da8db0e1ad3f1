//! Subtrees, changes and wildcards on real servers, with concurrent clients.

use zkcells::{
    Acl, Cells, ConnExt as _, CreateOptions, Error, ErrorKind, MetaConn, Mode, Perms, Version,
    ZkPath, tree, wildcard,
};
use zkcells_testkit::cells::{AGED_ROOT, LocalCells, fresh_root};

/// Connects to the cells with new sessions. The cell `down` has no server.
fn connect() -> MetaConn {
    let local = LocalCells::up().unwrap();
    let config = serde_json::json!({
        "nyc": {"addrs": local.addrs("nyc").unwrap(), "root": AGED_ROOT},
        "sjc": local.addrs("sjc").unwrap(),
        "down": "127.0.0.1:1",
    });
    let cells = Cells::builder().config_json(config.to_string()).local_cell("nyc").build().unwrap();
    MetaConn::new(cells)
}

#[tokio::test]
async fn a_subtree_can_be_created_listed_and_removed() {
    let conn = connect();
    let root = fresh_root();
    let nodes = (0..5000).map(|n| (format!("/zk/nyc/{root}/{}/{n}", n % 10), format!("{n}")));
    let done = tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
    assert_eq!((done.created, done.existed.len()), (5000, 0));
    tree::create_all(&conn, format!("/zk/nyc/{root}/3/me"), "", Mode::Ephemeral).await.unwrap();
    let top = format!("/zk/local/{root}");
    assert_eq!(tree::walk(&conn, &top).await.unwrap().len(), 5011);
    assert_eq!(tree::remove_all(&conn, &top).await.unwrap(), 5012);
}

#[tokio::test]
async fn concurrent_calls_count_each_node_once() {
    let one = connect();
    let two = connect();
    let root = fresh_root();
    let nodes = || (0..3000).map(|n| (format!("/zk/nyc/{root}/{}/{n}", n % 7), ""));
    let (first, second) = tokio::join!(
        tree::create_many(&one, nodes(), Mode::Persistent),
        tree::create_many(&two, nodes(), Mode::Persistent),
    );
    let first = first.unwrap();
    let second = second.unwrap();
    assert_eq!(first.created + second.created, 3000);
    assert_eq!(first.existed.len() + second.existed.len(), 3000);

    let top = format!("/zk/nyc/{root}");
    let (first, second) = tokio::join!(tree::remove_all(&one, &top), tree::remove_all(&two, &top));
    // A call that comes last finds no node.
    let removed = |result: Result<usize, Error>| match result {
        Err(err) if err.kind() == ErrorKind::NoNode => 0,
        other => other.unwrap(),
    };
    assert_eq!(removed(first) + removed(second), 3008);
    assert_eq!(one.exists(&top).await.unwrap(), None);
}

#[tokio::test]
async fn create_all_survives_a_concurrent_remove_all_or_fails_cleanly() {
    let maker = connect();
    let taker = connect();
    let root = fresh_root();
    let top = format!("/zk/nyc/{root}/top");
    let make = async {
        for n in 0..300 {
            let made = tree::create_all(&maker, format!("{top}/a/b/{n}"), "", Mode::Persistent);
            if let Err(err) = made.await {
                assert_eq!(err.kind(), ErrorKind::Contended, "{err}");
            }
        }
    };
    let take = async {
        for _ in 0..30 {
            if let Err(err) = tree::remove_all(&taker, &top).await {
                let expected = [ErrorKind::Contended, ErrorKind::NoNode];
                assert!(expected.contains(&err.kind()), "{err}");
            }
        }
    };
    tokio::join!(make, take);
    tree::remove_all(&taker, format!("/zk/nyc/{root}")).await.unwrap();
}

#[tokio::test]
async fn protected_ancestors_are_not_changed_and_named_in_errors() {
    let conn = connect();
    let root = fresh_root();
    let top = format!("/zk/nyc/{root}");
    tree::create_all(&conn, format!("{top}/q"), "", Mode::Persistent).await.unwrap();
    conn.set_acl(&top, vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
    let options =
        CreateOptions::from(Mode::Ephemeral).with_acl(vec![Acl::world(zkcells::vitess::PERM_FILE)]);
    tree::create_all(&conn, format!("{top}/q/r/s"), "", &options).await.unwrap();
    assert_eq!(conn.acl(format!("{top}/q/r")).await.unwrap().0, Acl::open());
    let err = tree::create_all(&conn, format!("{top}/x/y"), "", &options).await.unwrap_err();
    assert_eq!((err.kind(), err.path()), (ErrorKind::NoAuth, format!("{top}/x").as_str()));
    let err = tree::remove_all(&conn, &top).await.unwrap_err();
    assert_eq!((err.kind(), err.path()), (ErrorKind::NoAuth, top.as_str()));
    conn.set_acl(&top, Acl::open(), Version::Any).await.unwrap();
    tree::remove_all(&conn, &top).await.unwrap();
}

#[tokio::test]
async fn eight_writers_lose_no_increment() {
    let root = fresh_root();
    let path = format!("/zk/nyc/{root}");
    let writers: Vec<_> = (0..8)
        .map(|_| {
            let conn = connect();
            let path = path.clone();
            tokio::spawn(async move {
                for _ in 0..25 {
                    conn.retry_change(&path, Mode::Persistent, |old| {
                        let count = old.map_or(0, |node| node.data.len());
                        Ok(Some("x".repeat(count + 1)))
                    })
                    .await
                    .unwrap();
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.unwrap();
    }
    let conn = connect();
    assert_eq!(conn.get(&path).await.unwrap().data.len(), 200);
    tree::remove_all(&conn, &path).await.unwrap();
}

#[tokio::test]
async fn a_wildcard_reports_unreachable_cells() {
    let conn = connect();
    let root = fresh_root();
    for path in ["nyc/{}/b/x", "nyc/{}/a/x", "sjc/{}/c/x", "sjc/{}/d"] {
        let path = format!("/zk/{}", path.replace("{}", &root));
        tree::create_all(&conn, path, "", Mode::Persistent).await.unwrap();
    }
    let found = wildcard::resolve(&conn, format!("/zk/*/{root}/[a-d]/x")).await.unwrap();
    let expected = ["nyc/{}/a/x", "nyc/{}/b/x", "sjc/{}/c/x"];
    let spelled = |path: &str| ZkPath::new(format!("/zk/{}", path.replace("{}", &root))).unwrap();
    assert_eq!(found.found, expected.map(spelled));
    assert_eq!(found.failed.len(), 1);
    assert_eq!(found.failed[0].prefix, "/zk/down");
    for cell in ["nyc", "sjc"] {
        tree::remove_all(&conn, format!("/zk/{cell}/{root}")).await.unwrap();
    }
}
