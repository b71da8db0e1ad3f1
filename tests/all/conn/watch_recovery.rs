//! Watches survive restarts of their server, and report all changes meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;
use futures::FutureExt as _;
use futures::future::join_all;
use zkcells::{
    Conn as _, ConnExt as _, EventKind, Mode, Read, ReadReply, ScopedConn, SessionOptions,
    TreeEvent, TreeWatch, Version, Watch, ZkConn, ZkPath,
};
use zkcells_testkit::cells::{LocalCells, fresh_root};
use zkcells_testkit::proxy::FaultProxy;

use crate::support::random::{random, rounds};
use crate::support::shared::ensemble;
use crate::support::{LIMIT, broken, disconnect, soon};

const NODES: usize = 500;
/// The number of watches: one for the data and one for the children of each node.
const ONE_SHOTS: usize = 2 * NODES;
const TREES: usize = 20;

/// Connects with a session that outlasts the faults.
async fn connect(addrs: &str) -> ZkConn {
    let options = SessionOptions::default().with_session_timeout(Duration::from_secs(30));
    ZkConn::connect(addrs, options).await.unwrap()
}

/// The state of a node, as far as watches report it.
type Seen = BTreeMap<String, i64>;

/// Nodes in `TREES` directories, with one-shot watches for their data and children and a tree watch for each
/// directory, and the last known state.
struct Watched {
    conn: ZkConn,
    root: String,
    once: BTreeMap<(usize, bool), Watch>,
    trees: Vec<(TreeWatch, Seen)>,
}

/// The changes that the watches must report.
#[derive(Default)]
struct Changes {
    once: BTreeSet<(usize, bool)>,
    trees: BTreeSet<usize>,
}

fn directory(root: &str, n: usize) -> String {
    format!("{root}/{n}")
}

fn node(root: &str, n: usize) -> String {
    format!("{root}/{}/{n}", n % TREES)
}

impl Watched {
    async fn new(conn: ZkConn, witness: &ZkConn) -> Watched {
        let root = format!("/{}", fresh_root());
        let made = std::iter::once(root.clone())
            .chain((0..TREES).map(|n| directory(&root, n)))
            .chain((0..NODES).map(|n| node(&root, n)))
            .map(|path| witness.create(path, "", Mode::Persistent).start());
        for made in join_all(made).await {
            made.unwrap();
        }
        conn.sync("/").await.unwrap();
        let mut watched = Watched { conn, root, once: BTreeMap::new(), trees: Vec::new() };
        let all: Vec<_> = (0..NODES).flat_map(|n| [(n, false), (n, true)]).collect();
        watched.leave(all).await;
        for n in 0..TREES {
            let tree = watched.conn.watch_tree(directory(&watched.root, n)).await.unwrap();
            let seen = watched.read(n).await;
            watched.trees.push((tree, seen));
        }
        watched
    }

    /// Sets one-shot watches for the data or the children of nodes.
    async fn leave(&mut self, which: Vec<(usize, bool)>) {
        let left = which.into_iter().map(|(n, of_children)| {
            let path = node(&self.root, n);
            let (children, data) = match of_children {
                true => (Some(self.conn.children_watch(path).start()), None),
                false => (None, Some(self.conn.get_watch(path).start())),
            };
            async move {
                let watch = match (children, data) {
                    (Some(children), _) => children.await.unwrap().1,
                    (_, Some(data)) => data.await.unwrap().1,
                    _ => unreachable!(),
                };
                ((n, of_children), watch)
            }
        });
        self.once.extend(join_all(left).await);
    }

    /// Reads all nodes below directory `n`, with the last transaction that changed each.
    async fn read(&self, n: usize) -> Seen {
        let mut seen = Seen::new();
        let mut todo = vec![ZkPath::new(directory(&self.root, n)).unwrap()];
        while !todo.is_empty() {
            let reads = todo
                .iter()
                .flat_map(|path| [Read::Exists(path.clone()), Read::Children(path.clone())]);
            let found = self.conn.read_many(reads.collect::<Vec<_>>()).await.unwrap();
            let mut next = Vec::new();
            for (path, found) in todo.iter().zip(found.chunks(2)) {
                let [Ok(ReadReply::Exists(Some(stat))), Ok(ReadReply::Children(names))] = found
                else {
                    panic!("{path}: {found:?}");
                };
                seen.insert(path.to_string(), stat.mzxid);
                let child = |name: &String| ZkPath::new(format!("{path}/{name}")).unwrap();
                next.extend(names.iter().map(child));
            }
            todo = next;
        }
        seen
    }

    /// Changes random nodes: sets their data, or creates a child.
    async fn change(&self, witness: &ZkConn, rng: &mut Rng) -> Changes {
        let mut changes = Changes::default();
        for _ in 0..rng.usize(20..60) {
            let n = rng.usize(..NODES);
            let path = node(&self.root, n);
            let of_children = rng.bool();
            if of_children {
                let mode = Mode::PersistentSequential;
                witness.create(format!("{path}/"), "", mode).await.unwrap();
            } else {
                witness.set(&path, rng.u32(..).to_string(), Version::Any).await.unwrap();
            }
            changes.once.insert((n, of_children));
            changes.trees.insert(n % TREES);
        }
        changes
    }

    /// Checks that each change is reported, and nothing else. Then sets the watches again.
    async fn check(&mut self, changes: &Changes, witness: &ZkConn, gaps: bool) {
        // Events come before a later reply that shows their change.
        witness.sync("/").await.unwrap();
        for at in &changes.once {
            let watch = self.once.remove(at).unwrap();
            let kind = soon("a change", watch).await.kind;
            let expected = if at.1 { EventKind::ChildrenChanged } else { EventKind::DataChanged };
            assert_eq!(kind, expected, "{at:?}");
        }
        self.conn.sync("/").await.unwrap();
        self.conn.exists("/").await.unwrap();
        for (at, watch) in &mut self.once {
            let fired = tokio::task::unconstrained(watch).now_or_never();
            assert!(fired.is_none(), "{at:?} fired without a change: {fired:?}");
        }
        self.leave(changes.once.iter().copied().collect()).await;
        assert_eq!(self.once.len(), ONE_SHOTS);
        for n in 0..TREES {
            self.check_tree(n, changes.trees.contains(&n), gaps).await;
        }
    }

    /// Checks that the events of a tree watch explain its changes.
    async fn check_tree(&mut self, n: usize, changed: bool, gap: bool) {
        let mut read_again = false;
        let mut reported = BTreeSet::new();
        let tree = &mut self.trees[n].0;
        if gap {
            // Events before the disconnection are part of the gap.
            let gap = async { while tree.next().await.unwrap() != TreeEvent::Gap {} };
            soon("the gap", gap).await;
            read_again = true;
        }
        while let Some(event) = tokio::task::unconstrained(tree.next()).now_or_never() {
            match event.unwrap() {
                TreeEvent::Gap => read_again = true,
                TreeEvent::Changed(event) => {
                    reported.insert(event.path.to_string());
                }
                other => panic!("tree {n}: {other:?}"),
            }
        }
        let now = self.read(n).await;
        let before = std::mem::replace(&mut self.trees[n].1, now.clone());
        let differs: BTreeSet<_> =
            now.iter().filter(|(path, set)| before.get(*path) != Some(set)).collect();
        assert_eq!(!differs.is_empty(), changed, "tree {n}: the nodes do not show the changes");
        for (path, _) in differs {
            assert!(read_again || reported.contains(path), "tree {n}: no event for {path}");
        }
    }
}

#[tokio::test]
async fn late_and_duplicate_events_change_nothing() {
    let mut rng = random("late and twice");
    let nyc = LocalCells::up().unwrap().addrs("nyc").unwrap();
    let proxy = FaultProxy::start(&nyc).await.unwrap();
    let witness = connect(&nyc).await;
    let mut watched = Watched::new(connect(&proxy.addr()).await, &witness).await;
    let mut late = 0;
    let mut twice = 0;
    for _ in 0..rounds(3, 100) {
        for _ in 0..10 {
            if rng.bool() {
                proxy.duplicate_event();
                twice += 1;
            } else {
                proxy.late_event(Duration::from_millis(rng.u64(1..50)));
                late += 1;
            }
        }
        let changes = watched.change(&witness, &mut rng).await;
        let counts = proxy.until(|counts| counts.late == late && counts.doubled == twice).await;
        assert_eq!((counts.late, counts.doubled), (late, twice));
        watched.check(&changes, &witness, false).await;
    }
    println!("{late} events late, {twice} twice");
}

/// Sets `count` watches, and checks that each reports a change after a reconnect if, and only if, it has one.
async fn watches_survive_a_disconnection(count: usize) {
    let nyc = LocalCells::up().unwrap().addrs("nyc").unwrap();
    let proxy = FaultProxy::start(&nyc).await.unwrap();
    let conn = connect(&proxy.addr()).await;
    let witness = connect(&nyc).await;
    let root = format!("/{}", fresh_root());
    witness.create(&root, "", Mode::Persistent).await.unwrap();
    let mut watches = Vec::new();
    while watches.len() < count {
        let batch = (watches.len()..)
            .take(500)
            .map(|n| conn.exists_watch(format!("{root}/{n:050}")).start());
        watches.extend(join_all(batch).await.into_iter().map(|read| read.unwrap().1));
        proxy.clear_log();
    }
    random("many watches").shuffle(&mut watches);
    disconnect(&proxy, &conn).await;
    let missed: Vec<_> = watches.drain(..50).collect();
    for watch in &missed {
        witness.create(watch.path(), "", Mode::Persistent).await.unwrap();
    }
    proxy.accept();
    ScopedConn::new(conn.clone()).with_timeout(LIMIT).sync("/").await.unwrap();
    let fired = |watch: &mut Watch| tokio::task::unconstrained(watch).now_or_never();
    for mut watch in missed {
        assert!(fired(&mut watch).is_some(), "a reply came before the event for {}", watch.path());
    }
    for watch in watches.drain(..50) {
        witness.create(watch.path(), "", Mode::Persistent).await.unwrap();
        assert_eq!(soon("the watch", watch).await.kind, EventKind::Created);
    }
    assert!(watches.iter_mut().all(|watch| fired(watch).is_none()), "an event without a change");
    conn.close().await.unwrap();
}

/// Their paths are longer than `zookeeper-client` 0.11.2 can restore by itself.
#[tokio::test]
async fn three_thousand_watches_survive_a_disconnection() {
    watches_survive_a_disconnection(3000).await;
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn a_thousand_watches_survive_restarts_without_loss() {
        let mut rng = random("restarts");
        let ensemble = ensemble().await;
        // The server of the witness continues. The server of the watches is restarted.
        // That must be a follower: an election would break the writes of the witness.
        let follower = if ensemble.until_one_leads().await == 2 { 3 } else { 2 };
        let witness = connect(ensemble.addr(1)).await;
        let mut watched = Watched::new(connect(ensemble.addr(follower)).await, &witness).await;
        let id = watched.conn.session("/").await.unwrap().id();
        let mut changed = 0;
        let restarts = rounds(3, 10);
        for _ in 0..restarts {
            // Called while the server can reply.
            let session = watched.conn.session("/").await.unwrap();
            ensemble.kill(follower);
            let during = async {
                broken(&session).await;
                watched.change(&witness, &mut rng).await
            };
            let during = soon("changes during the outage", during).await;
            ensemble.restart(follower);
            ensemble.until_serving(follower).await;
            soon("service", watched.conn.sync("/").start()).await.unwrap();
            watched.check(&during, &witness, true).await;
            let after = watched.change(&witness, &mut rng).await;
            watched.check(&after, &witness, false).await;
            changed += during.once.len() + after.once.len();
        }
        let session = watched.conn.session("/").await.unwrap();
        assert_eq!((session.id(), session.generation()), (id, 1), "another session");
        println!(
            "{restarts} restarts, {changed} one-shot watches fired, none lost, none without a change"
        );
    }

    #[tokio::test]
    async fn a_hundred_thousand_watches_survive_a_disconnection() {
        watches_survive_a_disconnection(100_000).await;
    }
}
