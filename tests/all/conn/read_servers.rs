//! `MetaConn::from_read_servers` reads only from read servers, and no other `MetaConn` does.

use futures::FutureExt as _;
use serde_json::{Value, json};
use zkcells::recipes::{
    Barrier, Counter, CyclicBarrier, Group, Layout, Lock, Queue, QueueLock, Semaphore, TypedNode,
};
use zkcells::view::{self, ViewOptions};
use zkcells::{
    Cells, ConnExt as _, ErrorKind, MetaConn, Mode, Read, Version, ZkPath, tree, wildcard,
};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{FaultProxy, Route};

use crate::support::soon;
use crate::support::table::Table;
use crate::tree::permissions::{CALLS, call};

/// An address that refuses connections.
const CLOSED: &str = "127.0.0.1:1";

async fn server(tree: Value) -> Server {
    Server::memory().with_tree(tree.to_string()).unwrap().bind("127.0.0.1:0").await.unwrap()
}

fn cells(config: Value) -> Cells {
    Cells::builder().config_json(config.to_string()).local_cell("nyc").build().unwrap()
}

/// Returns a tree whose cell `nyc` is down, and has the read server at `address`.
fn reader(address: &str) -> MetaConn {
    let nyc = json!({ "addrs": CLOSED, "root": "/app" });
    MetaConn::from_read_servers(cells(json!({ "nyc": nyc, "nyc:_zkocc": address })))
}

#[tokio::test]
async fn other_constructors_ignore_the_read_server() {
    let stale = server(json!({ "/zk/nyc/old": "" })).await;
    let conn = MetaConn::new(cells(json!({ "nyc": "memory:", "nyc:_zkocc": stale.address() })));
    assert_eq!(conn.exists("/zk/nyc/old").await.unwrap(), None);
}

#[tokio::test]
async fn reads_watches_and_syncs_need_no_ensemble() {
    let server = server(json!({ "/zk/nyc/a": "1", "/zk/global/a": "2" })).await;
    let address = server.address();
    let conn = MetaConn::from_read_servers(cells(json!({
        "nyc": CLOSED, "nyc:_zkocc": address, "nyc-global": CLOSED, "nyc-global:_zkocc": address,
    })));
    conn.sync("/zk/local").await.unwrap();
    assert_eq!(conn.get("/zk/global/a").await.unwrap().data, "2");
    assert_eq!(conn.get("/zk/local/b").await.unwrap_err().kind(), ErrorKind::NoNode);
    let (_, changed) = conn.get_watch("/zk/local/a").await.unwrap();
    server.ensemble().connect().set("/zk/nyc/a", "3", Version::Any).await.unwrap();
    assert_eq!(soon("the event", changed).await.path, "/zk/local/a");

    let view = view::watch(conn.clone(), "/zk/*/a", ViewOptions::default()).unwrap();
    soon("the view", view.ready()).await.unwrap();
    assert_eq!(view.nodes().complete().unwrap().len(), 2);
    assert_eq!(tree::walk(&conn, "/zk/nyc").await.unwrap(), ["/zk/nyc/a"]);
    Barrier::new(conn.clone(), "/zk/nyc/open").wait().await.unwrap();
    Group::new(conn.clone(), "/zk/nyc/group").members().await.unwrap();
    assert_eq!(Counter::new(conn.clone(), "/zk/nyc/a").get().await.unwrap(), 3);
    TypedNode::<u32>::new(conn, "/zk/nyc/a").follow().await.unwrap();
}

#[tokio::test]
async fn whatever_writes_fails_at_once() {
    assert_writes_are_refused("/zk/nyc/a/b").await;
}

#[tokio::test]
async fn whatever_writes_to_the_root_of_a_cell_fails_at_once() {
    assert_writes_are_refused("/zk/nyc").await;
}

/// The read server is down, so a call that sent anything would wait for its deadline and fail otherwise.
async fn assert_writes_are_refused(path: &'static str) {
    let conn = reader(CLOSED);
    let lock = Lock::new(conn.clone(), path);
    let queue = Queue::new(conn.clone(), path);
    let action = QueueLock::new(conn.clone(), path);
    let barrier = Barrier::new(conn.clone(), path);
    let cyclic = CyclicBarrier::new(conn.clone(), path, 2);
    let typed = TypedNode::<u32>::new(conn.clone(), path);
    let semaphore = Semaphore::new(conn.clone(), path, 1);
    let mut rows = vec![
        ("unset", barrier.unset().boxed_local()),
        ("reset", cyclic.reset().map(|it| it.map(drop)).boxed_local()),
        ("update", typed.update(|_| Ok(1)).map(|it| it.map(drop)).boxed_local()),
        ("set_limit", semaphore.set_limit(2).boxed_local()),
        ("set", conn.set(path, "", Version::Any).map(|it| it.map(drop)).boxed_local()),
        ("ensure_path", tree::ensure_path(&conn, path).map(|it| it.map(drop)).boxed_local()),
        ("remove_all", tree::remove_all(&conn, path).map(|it| it.map(drop)).boxed_local()),
    ];
    let change = conn.retry_change(path, Mode::Persistent, |_| Ok(None::<&str>));
    rows.push(("retry_change", change.map(|it| it.map(drop)).boxed_local()));
    rows.push(("try_acquire", lock.try_acquire().map(|it| it.map(drop)).boxed_local()));
    rows.push(("take", queue.take().map(|it| it.map(drop)).boxed_local()));
    rows.push(("try_take", queue.try_take().map(|it| it.map(drop)).boxed_local()));
    rows.push(("QueueLock", action.acquire().map(|it| it.map(drop)).boxed_local()));
    for layout in [Layout::Curator, Layout::Kazoo] {
        let acquire = semaphore.clone().with_layout(layout).acquire();
        rows.push(("a shared permit", acquire.map(|it| it.map(drop)).boxed_local()));
    }
    for name in CALLS.into_iter().chain(["ShardLock"]) {
        rows.push((name, call(name, conn.clone(), path, Vec::new()).boxed_local()));
    }
    let (names, calls): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
    let results = soon("the calls", futures::future::join_all(calls)).await;
    let mut table = Table::default();
    for (name, result) in names.into_iter().zip(results) {
        table.check(name, result.map_err(|err| err.kind()), Err(ErrorKind::Unsupported));
    }
}

#[tokio::test]
async fn a_server_without_the_cell_reports_no_missing_node_even_in_a_later_session() {
    let right = server(json!({ "/zk/nyc/a": "" })).await;
    for other in [json!({}), json!({ "/zk/sjc/a": "" })] {
        let wrong = server(other).await;
        let proxy = FaultProxy::start(&right.connect_string()).await.unwrap();
        let earlier = reader(&proxy.addr());
        assert_eq!(earlier.exists("/zk/nyc/b").await.unwrap(), None);
        let session = earlier.session("/zk/nyc").await.unwrap();
        let address = wrong.address();
        proxy.route(move |_| Route::ForwardTo(address));
        proxy.cut();
        soon("the end of the session", session.lost()).await;

        let mut table = Table::default();
        for (age, conn) in [("earlier", earlier), ("new", reader(&proxy.addr()))] {
            let path = ZkPath::new("/zk/nyc/a").unwrap();
            let many = conn.read_many([Read::Get(path.clone())]).await.unwrap().remove(0);
            for (name, result) in [
                ("read_many", many.map(drop)),
                ("get", conn.get(&path).await.map(drop)),
                ("exists", conn.exists(&path).await.map(drop)),
                ("exists_watch", conn.exists_watch(&path).await.map(drop)),
                ("wildcard", wildcard::read(&conn, "/zk/nyc/*").await.map(drop)),
            ] {
                let kind = result.map_err(|err| err.kind());
                table.check((age, name), kind, Err(ErrorKind::NoCellRoot));
            }
        }
    }
}

#[tokio::test]
async fn a_cell_needs_its_entry_and_its_key_and_a_reload_applies_both() {
    let old = server(json!({ "/zk/nyc/a": "old", "/zk/lax/a": "" })).await;
    let new = server(json!({ "/zk/nyc/a": "new", "/zk/sjc/a": "new" })).await;
    let conn = MetaConn::from_read_servers(cells(json!({
        "nyc": CLOSED, "nyc:_zkocc": old.address(), "sjc": "memory:", "lax:_zkocc": old.address(),
    })));
    assert_eq!(conn.get("/zk/sjc/a").await.unwrap_err().kind(), ErrorKind::Config);
    assert_eq!(conn.get("/zk/lax/a").await.unwrap_err().kind(), ErrorKind::UnknownCell);
    let found = wildcard::resolve(&conn, "/zk/*/a").await.unwrap();
    assert_eq!(found.found, ["/zk/nyc/a"]);
    assert_eq!(found.failed[0].prefix, "/zk/sjc");

    let (_, watch) = conn.get_watch("/zk/nyc/a").await.unwrap();
    let moved = json!({ "sjc": "memory:", "sjc:_zkocc": new.address(), "nyc": CLOSED, "nyc:_zkocc": new.address() });
    conn.replace(cells(moved)).unwrap();
    soon("the end of the watch", watch).await;
    for path in ["/zk/nyc/a", "/zk/sjc/a"] {
        assert_eq!(conn.get(path).await.unwrap().data, "new");
    }
    conn.replace(cells(json!({ "nyc": "memory:" }))).unwrap();
    assert_eq!(conn.get("/zk/nyc/a").await.unwrap_err().kind(), ErrorKind::Config);
}
