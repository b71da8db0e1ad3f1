//! Live views equal the servers after random changes, whatever happens to the connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;
use futures::future::join_all;
use tokio::time::timeout;
use zkcells::conn::plumbing::{Op, Reply};
use zkcells::view::{Change, State, TreeView, ViewOptions};
use zkcells::{
    Conn, ConnExt as _, Intercept, Mode, Node, Pending, Read, ReadReply, TreeEvent, TreeWatch,
    Version, ZkConn, ZkPath, tree, view,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::cells::reload::Config;
use crate::support::clients::{TIMEOUT, connect};
use crate::support::random::{random, rounds};
use crate::support::servers::addrs;
use crate::support::shared::{FAULTS, fault_of_server};
use crate::support::{LIMIT, shared, soon};

/// What a view must know about each node.
type Listing = BTreeMap<ZkPath, (Bytes, i64, i64)>;

fn listing<'a>(nodes: impl IntoIterator<Item = (&'a ZkPath, &'a Node)>) -> Listing {
    let known = |node: &Node| (node.data.clone(), node.stat.czxid, node.stat.mzxid);
    nodes.into_iter().map(|(path, node)| (path.clone(), known(node))).collect()
}

/// Reads all nodes from the servers.
async fn read(conn: &ZkConn, root: &str) -> Listing {
    let mut paths = tree::walk(conn, root).await.unwrap();
    paths.push(ZkPath::new(root).unwrap());
    let replies = conn.read_many(paths.iter().cloned().map(Read::Get)).await.unwrap();
    let node = |reply| match reply {
        Ok(ReadReply::Node(node)) => node,
        other => panic!("{other:?}"),
    };
    let nodes: BTreeMap<ZkPath, Node> =
        paths.into_iter().zip(replies.into_iter().map(node)).collect();
    listing(&nodes)
}

/// A view, and a map to which its changes are applied.
struct Follower {
    view: TreeView,
    changes: zkcells::Updates<Change>,
    replayed: BTreeMap<ZkPath, Node>,
}

impl Follower {
    fn new(conn: Arc<dyn Conn>, root: &str) -> Follower {
        let view = TreeView::new(conn, root, ViewOptions::default()).unwrap();
        Follower { changes: view.changes(), view, replayed: BTreeMap::new() }
    }

    /// Waits until both have all earlier changes.
    ///
    /// A view's periodic check can find one new node ahead of the events before it, but then reads those next.
    async fn catch_up(&mut self, writer: &ZkConn, root: &str) {
        self.see_new_node(writer, root).await;
        self.see_new_node(writer, root).await;
    }

    /// Creates a node that sorts last, and waits until both have it.
    async fn see_new_node(&mut self, writer: &ZkConn, root: &str) {
        let last = writer.create(format!("{root}/zz-"), "", Mode::PersistentSequential).await;
        let (last, _) = last.unwrap();
        while !self.replayed.contains_key(&last) {
            let Ok(change) = timeout(LIMIT, self.changes.next()).await else {
                panic!("no change for {last} within {LIMIT:?}: {:?}", self.view);
            };
            change.unwrap().apply(&mut self.replayed);
        }
        assert!(self.view.get(&last).is_some());
    }
}

/// Changes a few nodes in random ways. Most names repeat, so nodes are deleted and created again.
async fn change(conn: &ZkConn, root: &str, rng: &mut Rng) {
    let name = |rng: &mut Rng| {
        let names = (0..rng.usize(1..4)).map(|_| rng.char('a'..='c').to_string());
        format!("{root}/{}", names.collect::<Vec<_>>().join("/"))
    };
    for _ in 0..rng.usize(1..40) {
        let path = name(rng);
        // Most of these fail: the node exists, has children, or lacks a parent.
        let _ = match rng.u8(..10) {
            0..4 => conn.create(&path, rng.u8(..).to_string(), Mode::Persistent).await.map(drop),
            4..6 => conn.set(&path, rng.u8(..).to_string(), Version::Any).await.map(drop),
            6..8 => conn.delete(&path, Version::Any).await,
            8 => tree::remove_all(conn, &path).await.map(drop),
            _ => {
                let burst = (0..100).map(|_| {
                    conn.create(format!("{path}-"), "burst", Mode::PersistentSequential).start()
                });
                join_all(burst).await;
                Ok(())
            }
        };
    }
}

/// Changes nodes while the connection of the view has a random fault.
async fn change_under_fault(proxy: &FaultProxy, conn: &ZkConn, root: &str, rng: &mut Rng) {
    change(conn, root, rng).await;
    match rng.u8(..6) {
        0 => {}
        1 => proxy.cut(),
        2 => proxy.reset(),
        3 => drop(proxy.end_sessions().await.unwrap()),
        4 => {
            proxy.black_hole(Direction::Both);
            change(conn, root, rng).await;
            proxy.cut();
            proxy.heal();
        }
        _ => {
            proxy.down();
            change(conn, root, rng).await;
            proxy.accept();
        }
    }
    change(conn, root, rng).await;
}

#[tokio::test]
async fn a_view_and_its_changes_equal_the_servers_after_faults() {
    let mut rng = random("views");
    let addrs = addrs("nyc");
    let writer = connect(&addrs, TIMEOUT).await;
    let proxy = FaultProxy::start(&addrs).await.unwrap();
    let conn = connect(&proxy.addr(), TIMEOUT).await;
    // A tree grows with each round, so there are several.
    for _ in 0..rounds(1, 20) {
        let root = format!("/{}", fresh_root());
        let mut follower = Follower::new(conn.clone(), &root);
        writer.create(&root, "", Mode::Persistent).await.unwrap();
        for round in 0..rounds(20, 50).min(50) {
            change_under_fault(&proxy, &writer, &root, &mut rng).await;
            follower.catch_up(&writer, &root).await;
            let expected = read(&writer, &root).await;
            assert_eq!(listing(&follower.replayed), expected, "replayed, round {round}");
            assert_eq!(listing(&follower.view.snapshot()), expected, "view, round {round}");
        }
        tree::remove_all(&writer, &root).await.unwrap();
    }
}

/// Forwards the changes of a tree watch, but no gaps.
fn without_gaps(conn: &Arc<ZkConn>) -> Arc<Intercept<ZkConn>> {
    let inner = conn.clone();
    Intercept::new(conn.clone()).on(move |request| {
        let Op::WatchTree = request.op else { return None };
        let watched = inner.watch_tree(&request.path).start();
        let path = request.path.clone();
        Some(Pending::new(async move {
            let mut watched = watched.await?;
            let (sender, tree) = TreeWatch::channel(path);
            tokio::spawn(async move {
                while let Some(event) = watched.next().await {
                    if let TreeEvent::Changed(event) = event {
                        sender.changed(event);
                    }
                }
            });
            Ok(Reply::Tree(tree))
        }))
    })
}

#[tokio::test]
async fn a_view_that_ignores_gaps_is_detected() {
    let mut rng = random("gaps");
    let addrs = addrs("nyc");
    let writer = connect(&addrs, TIMEOUT).await;
    let proxy = FaultProxy::start(&addrs).await.unwrap();
    let root = format!("/{}", fresh_root());
    writer.create(&root, "", Mode::Persistent).await.unwrap();
    let conn = connect(&proxy.addr(), TIMEOUT).await;
    let mut follower = Follower::new(without_gaps(&conn), &root);
    soon("the view", follower.view.ready()).await.unwrap();
    for _ in 0..100 {
        proxy.down();
        change(&writer, &root, &mut rng).await;
        proxy.accept();
        // The watch is set again before this returns.
        soon("the connection", conn.sync("/").start()).await.unwrap();
        follower.catch_up(&writer, &root).await;
        if listing(&follower.replayed) != read(&writer, &root).await {
            return tree::remove_all(&writer, &root).await.map(drop).unwrap();
        }
    }
    panic!("no difference was found");
}

/// Applies changes until one of them is as expected.
async fn until(
    changes: &mut zkcells::Updates<Change>,
    nodes: &mut BTreeMap<ZkPath, Node>,
    is_expected: impl Fn(&Change) -> bool,
) {
    let found = async {
        loop {
            let change = changes.next().await.unwrap();
            let found = is_expected(&change);
            change.apply(nodes);
            if found {
                return;
            }
        }
    };
    soon("the change", found).await;
}

/// Whether the change reports that the state of a cell is as expected.
fn in_cell(cell: &str, is_expected: fn(&State) -> bool) -> impl Fn(&Change) -> bool {
    let top = ZkPath::new(format!("/zk/{cell}")).unwrap();
    move |change| matches!(change, Change::State(path, state) if path.is_in(&top) && is_expected(state))
}

#[tokio::test]
async fn a_pattern_follows_cells_that_come_fail_and_go() {
    let is_live = |state: &State| matches!(state, State::Live);
    let proxy = FaultProxy::start(&addrs("sjc")).await.unwrap();
    let nyc = addrs("nyc");
    let sjc = proxy.addr();
    let dir = fresh_root();
    let config = Config::new(&format!(r#"{{"nyc": "{nyc}"}}"#));
    let conn = config.tree();
    let mut changes = view::watch(conn.clone(), format!("/zk/*/{dir}/*"), ViewOptions::default())
        .unwrap()
        .changes();
    let mut nodes = BTreeMap::new();
    until(&mut changes, &mut nodes, in_cell("nyc", is_live)).await;
    assert!(nodes.is_empty());

    let path = |cell: &str| ZkPath::new(format!("/zk/{cell}/{dir}/x")).unwrap();
    let created = |cell: &str| {
        let path = path(cell);
        move |change: &Change| matches!(change, Change::Created(at, _) if *at == path)
    };
    tree::create_all(&conn, path("nyc"), "1", Mode::Persistent).await.unwrap();
    until(&mut changes, &mut nodes, created("nyc")).await;

    config.write(&format!(r#"{{"nyc": "{nyc}", "sjc": "{sjc}"}}"#));
    conn.reload().unwrap();
    until(&mut changes, &mut nodes, in_cell("sjc", is_live)).await;
    tree::create_all(&conn, path("sjc"), "2", Mode::Persistent).await.unwrap();
    until(&mut changes, &mut nodes, created("sjc")).await;

    // A cell that cannot be reached keeps its nodes.
    proxy.down();
    until(&mut changes, &mut nodes, in_cell("sjc", |state| matches!(state, State::Down(_)))).await;
    assert_eq!(nodes.keys().cloned().collect::<Vec<_>>(), [path("nyc"), path("sjc")]);
    proxy.accept();
    until(&mut changes, &mut nodes, in_cell("sjc", is_live)).await;

    config.write(&format!(r#"{{"sjc": "{sjc}"}}"#));
    conn.reload().unwrap();
    until(&mut changes, &mut nodes, |change| matches!(change, Change::Reset(_))).await;
    assert_eq!(nodes.keys().cloned().collect::<Vec<_>>(), [path("sjc")]);
    conn.close().await.unwrap();
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn a_view_survives_faults_of_servers() {
        let mut rng = random("views of an ensemble");
        let ensemble = shared::ensemble().await;
        let writer = connect(&ensemble.addrs(), TIMEOUT).await;
        let root = format!("/{}", fresh_root());
        writer.create(&root, "", Mode::Persistent).await.unwrap();
        let mut follower = Follower::new(connect(&ensemble.addrs(), TIMEOUT).await, &root);
        for fault in 0..rounds(FAULTS, 10 * FAULTS) {
            change(&writer, &root, &mut rng).await;
            fault_of_server(&ensemble, fault % FAULTS, &mut rng).await;
            change(&writer, &root, &mut rng).await;
            soon("the writer", async { while writer.sync("/").await.is_err() {} }).await;
            follower.catch_up(&writer, &root).await;
            let expected = read(&writer, &root).await;
            assert_eq!(listing(&follower.replayed), expected, "fault {fault}");
        }
    }
}
