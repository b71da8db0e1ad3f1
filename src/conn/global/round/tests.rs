//! Tests of whole rounds, and what the tests of the steps share.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::apply::RoundEnd;
use super::{Copier, Inbox};
use crate::conn::global::nodes::{Applied, Beat, Integrity, MemberState, parse};
use crate::conn::global::pairs::Nodes;
use crate::conn::global::{GlobalConn, GlobalOptions, Replicate};
use crate::conn::{ConnExt as _, Intercept, MemoryConn, MemoryEnsemble};
use crate::model::{Acl, Mode, Node, Result, Stat, Version, ZkPath};
use crate::tree::Entry;

pub(super) fn path(text: &str) -> ZkPath {
    ZkPath::new(text).unwrap()
}

/// Returns a node without children that has had `counter` creates.
pub(super) fn node(at: &str, data: &'static str, counter: i32) -> Entry {
    let stat = Stat { cversion: counter * 2, ..Stat::default() };
    Entry { acl: Acl::open(), ..Entry::without_acl(path(at), Node { data: data.into(), stat }) }
}

pub(super) fn nodes(entries: impl IntoIterator<Item = Entry>) -> Nodes {
    entries.into_iter().map(|entry| (entry.path.clone(), Ok(Some(entry)))).collect()
}

/// A cell of two ensembles without a replicator.
pub(super) struct Cell {
    pub(super) options: GlobalOptions,
    pub(super) primary: Arc<Intercept<MemoryConn>>,
    pub(super) replica: Arc<Intercept<MemoryConn>>,
    pub(super) state: MemberState,
}

impl Cell {
    /// Returns a cell whose ensembles both have the tree `json`.
    pub(super) async fn with_tree(json: &str) -> Cell {
        let primary = crate::MemoryEnsemble::from_json(json).unwrap();
        let replica = crate::MemoryEnsemble::new();
        let options = GlobalOptions::default();
        let first = GlobalConn::new([primary.connect(), replica.connect()], options.clone());
        first.init().await.unwrap();
        crate::Conn::close(&first).await.unwrap();
        let primary = Intercept::new(Arc::new(primary.connect()));
        let replica = Intercept::new(Arc::new(replica.connect()));
        let reader = options.clone().with_replicate(Replicate::Never);
        let reader = GlobalConn::new([primary.clone(), replica.clone()], reader);
        let state = reader.0.read(1).await.unwrap().unwrap();
        Cell { options, primary, replica, state }
    }

    pub(super) fn copier(&self) -> Copier<'_> {
        Copier::new(&self.options, self.replica.clone(), self.state.clone())
    }

    pub(super) async fn replica_data(&self, path: &str) -> Option<bytes::Bytes> {
        self.replica.get(path).await.ok().map(|node| node.data)
    }
}

/// Returns the names of the requests that `conn` gets from now on.
pub(super) fn record(
    conn: &Arc<Intercept<MemoryConn>>,
) -> Arc<parking_lot::Mutex<Vec<&'static str>>> {
    let names = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let recorded = names.clone();
    conn.on(move |request| {
        recorded.lock().push(request.op.name());
        None
    });
    names
}

/// Runs steps 3 to 5 for a cut with `sources`, at the zxid 1000.
pub(super) async fn apply(copier: &mut Copier<'_>, sources: Nodes) -> Result<()> {
    let pairs = copier.compare(&Inbox::default(), sources).await?.unwrap();
    let position = (copier.replica.applied.term, 1000);
    let end = RoundEnd { position, beat: Beat::default(), integrity: Integrity::AtCut };
    copier.commit(pairs, &end).await
}

pub(super) async fn applied(cell: &Cell) -> Applied {
    let path = cell.options.applied();
    parse(&path, &cell.replica.get(&path).await.unwrap().data).unwrap()
}

type Line = Arc<Intercept<MemoryConn>>;

fn connect(ensembles: &[MemoryEnsemble], replicate: Replicate) -> (GlobalConn, Vec<Line>) {
    let lines: Vec<_> = ensembles.iter().map(|it| Intercept::new(Arc::new(it.connect()))).collect();
    (GlobalConn::new(lines.clone(), GlobalOptions::default().with_replicate(replicate)), lines)
}

#[tokio::test(start_paused = true)]
async fn a_confirmed_set_costs_one_request_and_four_for_each_replica() {
    let ensembles = [(); 3].map(|()| MemoryEnsemble::new());
    let (replicator, first_lines) = connect(&ensembles, Replicate::Preferred);
    replicator.init().await.unwrap();
    let (writer, other_lines) = connect(&ensembles, Replicate::Never);
    writer.create("/a", "", Mode::Persistent).await.unwrap();
    for data in ["1", "2", "3"] {
        writer.set("/a", data, Version::Any).await.unwrap();
    }
    sleep(Duration::from_millis(10)).await;
    let requests: Vec<_> = first_lines.iter().chain(&other_lines).map(record).collect();
    for number in 0..10 {
        writer.set("/a", number.to_string(), Version::Any).await.unwrap();
    }
    let requests: Vec<_> = requests.iter().flat_map(|it| it.lock().clone()).collect();
    assert_eq!(requests.len(), 10 * 9, "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn the_next_round_is_cut_while_one_is_applied() {
    let ensembles = [(); 2].map(|()| MemoryEnsemble::new());
    let (conn, lines) = connect(&ensembles, Replicate::Preferred);
    conn.init().await.unwrap();
    conn.create("/a", "", Mode::Persistent).await.unwrap();
    conn.set("/a", "0", Version::Any).await.unwrap();
    sleep(Duration::from_millis(10)).await;
    let round_trip = Duration::from_millis(100);
    lines.iter().for_each(|line| line.inner().delay(round_trip));
    let tool = ensembles[0].connect();
    let replica = ensembles[1].connect();
    tool.set("/a", "1", Version::Any).await.unwrap();
    while replica.get("/a").await.unwrap().data != "1" {
        sleep(Duration::from_millis(1)).await;
    }
    // The reply to that batch is still under way.
    let start = Instant::now();
    tool.set("/a", "2", Version::Any).await.unwrap();
    while replica.get("/a").await.unwrap().data != "2" {
        sleep(Duration::from_millis(1)).await;
    }
    assert!(start.elapsed() < round_trip * 5 / 2, "{:?}", start.elapsed());
}
