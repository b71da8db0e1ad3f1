//! Searches, views and caches find the cells of each kind of connection.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::view::{self, ViewOptions};
use zkcells::{
    CacheOptions, CachedConn, CellName, Cells, Conn, ConnExt as _, DEFAULT_TIMEOUT, ErrorKind,
    Intercept, MemoryConn, MetaConn, Mode, MountedConn, Pending, Read, Version, ZkPath, tree,
    wildcard,
};

use crate::support::table::Table;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Meta,
    MountOfRoot,
    MountOfCells,
    /// One ensemble with real nodes below `/zk`.
    Plain,
}

const KINDS: [Kind; 4] = [Kind::Meta, Kind::MountOfRoot, Kind::MountOfCells, Kind::Plain];

fn cells(names: &[&str], local: &str) -> Cells {
    let cells = names.iter().fold(Cells::builder(), |cells, name| cells.cell(*name, "memory:"));
    cells.local_cell(local).build().unwrap()
}

/// Creates `x` and `y` in `nyc` and `sjc`. Each node has the name of its cell.
async fn fill(conn: &dyn Conn) {
    for cell in ["nyc", "sjc"] {
        let nodes = ["x", "y"].map(|name| (format!("/zk/{cell}/{name}"), cell));
        tree::create_many(conn, nodes, Mode::Persistent).await.unwrap();
    }
}

async fn meta() -> MetaConn {
    let conn = MetaConn::new(cells(&["nyc", "sjc"], "nyc"));
    fill(&conn).await;
    conn
}

/// Returns a connection, and the prefix of its cells.
async fn connect(kind: Kind) -> (Arc<dyn Conn>, &'static str) {
    match kind {
        Kind::Meta => (Arc::new(meta().await), "/zk"),
        Kind::MountOfRoot => (Arc::new(MountedConn::new(meta().await, "/")), "/zk"),
        Kind::MountOfCells => (Arc::new(MountedConn::new(meta().await, "/zk")), ""),
        Kind::Plain => {
            let conn = MemoryConn::new();
            fill(&conn).await;
            (Arc::new(conn), "/zk")
        }
    }
}

async fn viewed(conn: impl Conn, pattern: &str) -> Result<Vec<ZkPath>, ErrorKind> {
    let view = view::watch(conn, pattern, ViewOptions::default()).unwrap();
    view.ready().await.map_err(|err| err.kind())?;
    Ok(view.nodes().found.into_iter().map(|(path, _)| path).collect())
}

#[tokio::test(start_paused = true)]
async fn searches_and_views_find_each_node_once() {
    let mut table = Table::default();
    for kind in KINDS {
        let (conn, top) = connect(kind).await;
        for (cells, expected) in [("*", &["nyc", "sjc"][..]), ("{local,nyc}", &["nyc"])] {
            let pattern = format!("{top}/{cells}/x");
            let path = |cell| ZkPath::new(format!("{top}/{cell}/x")).unwrap();
            let expected: Vec<_> = expected.iter().map(path).collect();
            let found = wildcard::resolve(&conn, &pattern).await.unwrap().found;
            table.check((kind, "search", cells), &found, &expected);
            table.check((kind, "view", cells), viewed(conn.clone(), &pattern).await, Ok(expected));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_needs_one_watch_for_each_cell() {
    let mut table = Table::default();
    for kind in KINDS {
        let (conn, top) = connect(kind).await;
        let cache = CachedConn::new(conn.clone(), CacheOptions::default());
        cache.watched(format!("{top}/sjc/x")).await;
        let sibling = ZkPath::new(format!("{top}/sjc/y")).unwrap();
        cache.get(&sibling).await.unwrap();
        let again = cache.read(Read::Get(sibling.clone())).await.unwrap();
        conn.set(&sibling, "new", Version::Any).await.unwrap();
        let changed = cache.get(&sibling).await.unwrap();
        table.check(kind, (again.is_cached, changed.data), (true, "new".into()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_view_below_a_mount_follows_the_configuration() {
    let conn = meta().await;
    let mount = MountedConn::new(conn.clone(), "/zk");
    let view = view::watch(mount, "/{local,*}/x", ViewOptions::default()).unwrap();
    view.ready().await.unwrap();
    assert_eq!(view.get("/local/x").unwrap().data, "nyc");
    conn.replace(cells(&["ams", "nyc", "sjc"], "sjc")).unwrap();
    conn.create("/zk/ams/x", "ams", Mode::Persistent).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(view.nodes().complete().unwrap().len(), 3);
    assert_eq!(view.get("/local/x").unwrap().data, "sjc");
}

#[tokio::test(start_paused = true)]
async fn a_dead_ensemble_costs_one_deadline_and_a_view_outlasts_it() {
    let conn = MemoryConn::new();
    fill(&conn).await;
    conn.lose_connection();
    let pattern = "/zk/{local,nyc}/x";
    let start = Instant::now();
    let view = view::watch(conn.clone(), pattern, ViewOptions::default()).unwrap();
    let (found, ready) = tokio::join!(wildcard::resolve(&conn, pattern), view.ready());
    assert!(found.unwrap_err().is_unavailable() && ready.unwrap_err().is_unavailable());
    assert!(start.elapsed() < DEFAULT_TIMEOUT + SECOND, "{:?}", start.elapsed());
    assert_eq!(view.nodes().failed[0].prefix, "/zk");
    conn.accept();
    sleep(SECOND * 3).await;
    assert_eq!(view.nodes().complete().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_search_for_a_node_named_local_falls_back_to_a_cache() {
    let conn = MemoryConn::new();
    tree::create_all(&conn, "/local/x", "", Mode::Persistent).await.unwrap();
    let options = CacheOptions::default().with_max_stale(SECOND * 3600).with_preload("/").unwrap();
    let cache = CachedConn::new(conn.clone(), options);
    sleep(SECOND * 5).await;
    conn.lose_connection();
    let found = wildcard::resolve(&cache, "/{local,remote}/x").await.unwrap();
    assert_eq!(found.complete().unwrap(), ["/local/x"]);
}

#[tokio::test]
async fn each_connection_says_where_its_cells_are() {
    let mut table = Table::default();
    let mut rows: Vec<(Arc<dyn Conn>, _)> = Vec::new();
    for (kind, list) in KINDS.into_iter().zip([Some("/zk"), Some("/zk"), Some("/"), None]) {
        rows.push((connect(kind).await.0, list));
    }
    rows.push((Arc::new(MountedConn::new(meta().await, "/zk/nyc")), None));
    for (conn, list) in rows {
        let reply = conn.call(Request::new(Op::Namespace, ZkPath::root())).await.unwrap();
        let Reply::Namespace { cell_list, local_cell } = reply else { panic!("{reply:?}") };
        let found =
            (cell_list.as_ref().map(ZkPath::as_str), local_cell.as_ref().map(CellName::as_str));
        table.check(conn.to_string(), found, (list, list.and(Some("nyc"))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_does_not_support_the_request_has_no_cells() {
    let conn = Intercept::new(connect(Kind::Plain).await.0).on(|request| {
        let refusal = || Pending::ready(Err(request.error(ErrorKind::Unsupported)));
        matches!(request.op, Op::Namespace).then(refusal)
    });
    assert_eq!(viewed(conn.clone(), "/zk/*/x").await.unwrap(), ["/zk/nyc/x", "/zk/sjc/x"]);
    let cache = CachedConn::new(conn, CacheOptions::default());
    cache.watched("/").await;
    assert!(cache.is_watched(&ZkPath::root()));
}

#[tokio::test]
async fn the_list_of_cells_has_no_identity() {
    assert_eq!(meta().await.who_am_i("/zk").await.unwrap_err().kind(), ErrorKind::UnknownCell);
}
