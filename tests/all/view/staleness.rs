//! In views, caches and watches, incomplete never looks complete, and stale never looks live.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::try_join_all;
use tokio::task::unconstrained;
use tokio::time::{sleep, timeout};
use zkcells::conn::plumbing::Op;
use zkcells::fault::OpKind;
use zkcells::recipes::Group;
use zkcells::view::{self, Change, TreeView, ViewOptions};
use zkcells::{
    Acl, CacheOptions, CachedConn, Cells, Conn, ConnExt as _, CreateOptions, ErrorKind, EventKind,
    Intercept, MemoryConn, MemoryEnsemble, MetaConn, Mode, Moment, Pending, Perms, Read, TreeEvent,
    Updates, Version, ZkPath, tree, wildcard,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy};

use crate::support::clients::{PATIENT, connect};
use crate::support::servers::nyc;
use crate::support::table::Table;
use crate::support::{LIMIT, broken, disconnect, soon};

fn unreadable() -> Vec<Acl> {
    vec![Acl::world(Perms::ADMIN)]
}

/// Returns a connection to `/web/a/x` and `/web/b`, on which the node `private` may not be read.
async fn web(private: Option<&str>) -> Arc<dyn Conn> {
    let conn = MemoryEnsemble::from_json(r#"{"/web/a/x": "", "/web/b": ""}"#).unwrap().connect();
    if let Some(path) = private {
        conn.set_acl(path, unreadable(), Version::Any).await.unwrap();
    }
    Arc::new(conn)
}

/// Returns a connection whose server fails the requests that `fails` selects.
async fn failing(fails: fn(&Op) -> bool) -> Arc<dyn Conn> {
    let conn = Intercept::new(web(None).await);
    conn.on(move |request| {
        fails(&request.op).then(|| Pending::ready(Err(request.error(ErrorKind::Unexpected))))
    });
    conn
}

fn cells(names: &[&str]) -> Cells {
    let builder = names.iter().fold(Cells::builder(), |all, name| all.cell(*name, "memory:"));
    builder.local_cell("nyc").build().unwrap()
}

/// Returns the first failure in `changes`. It needs a paused clock.
async fn failure_in(mut changes: Updates<Change>) -> Option<ErrorKind> {
    let first = async {
        loop {
            if let Change::State(_, state) = changes.next().await?
                && let Some(err) = state.failure()
            {
                return Some(err.kind());
            }
        }
    };
    timeout(LIMIT, first).await.ok().flatten()
}

#[tokio::test(start_paused = true)]
async fn every_reader_of_a_view_learns_what_it_lacks() {
    let meta: Arc<dyn Conn> = Arc::new(MetaConn::new(cells(&["nyc"])));
    let denied = Some(ErrorKind::NoAuth);
    let failed = Some(ErrorKind::Unexpected);
    let unknown = Some(ErrorKind::UnknownCell);
    let no_watch = failing(|op| matches!(op, Op::WatchTree)).await;
    let no_read = failing(|op| !matches!(op, Op::WatchTree | Op::Session)).await;
    let cases = [
        ("control", web(None).await, "/web", None),
        ("private root", web(Some("/web")).await, "/web", denied),
        ("private child", web(Some("/web/a")).await, "/web", denied),
        ("failing watch", no_watch, "/web", failed),
        ("failing read", no_read, "/web", failed),
        ("unknown cell", meta.clone(), "/zk/typo/web", unknown),
        ("unknown cell in braces", meta.clone(), "/zk/{nyc,typo}/web", unknown),
        ("unknown cell beside a star", meta, "/zk/{n*,typo}/web", unknown),
    ];
    let mut table = Table::default();
    for (case, conn, dir, expected) in cases {
        let all = view::watch(conn.clone(), format!("{dir}/*"), ViewOptions::default()).unwrap();
        let ready = match soon("the view", all.ready()).await {
            Ok(failed) => failed.first().map(|it| it.error.kind()),
            Err(err) => Some(err.kind()),
        };
        let mut seen = vec![("ready", ready), ("changes", failure_in(all.changes()).await)];
        seen.push(("nodes", all.nodes().complete().err().map(|err| err.kind())));
        if !dir.contains('{') {
            let tree = TreeView::new(conn.clone(), dir, ViewOptions::default()).unwrap();
            let ready = timeout(LIMIT, tree.ready()).await.ok().and_then(Result::err);
            seen.push(("tree's ready", ready.map(|err| err.kind())));
            seen.push(("tree's changes", failure_in(tree.changes()).await));
        }
        let members = Group::new(conn, dir).follow().unwrap();
        sleep(LIMIT).await;
        // A group also rejects the persistent nodes of this tree.
        let kinds: Vec<_> = members.get().failed.iter().map(|it| it.error.kind()).collect();
        seen.push(("group", kinds.into_iter().find(|kind| *kind != ErrorKind::BadArguments)));
        for (reader, kind) in seen {
            table.check((case, reader), kind, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_view_becomes_complete_when_its_nodes_can_be_read() {
    let mut sizes = Vec::new();
    for has_event in [false, true] {
        let conn = web(Some("/web/a")).await;
        let view = TreeView::new(conn.clone(), "/web", ViewOptions::default()).unwrap();
        sleep(LIMIT).await;
        conn.set_acl("/web/a", Acl::open(), Version::Any).await.unwrap();
        if has_event {
            conn.set("/web/a", "new", Version::Any).await.unwrap();
        }
        sleep(LIMIT).await;
        view.ready().await.unwrap();
        sizes.push(view.snapshot().len());
    }
    assert_eq!(sizes, [4, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_pattern_covers_each_cell_that_it_names() {
    let conn = MetaConn::new(cells(&["nyc", "sjc"]));
    for path in ["/zk/nyc/a", "/zk/sjc/a"] {
        tree::create_all(&conn, path, "", Mode::Persistent).await.unwrap();
    }
    let mut table = Table::default();
    for pattern in ["/zk/*/a", "/zk/{local,sjc}/a", "/zk/{local,s*}/a", "/zk/{nyc,*}/a"] {
        let view = view::watch(conn.clone(), pattern, ViewOptions::default()).unwrap();
        view.ready().await.unwrap();
        let resolved = wildcard::resolve(&conn, pattern).await.unwrap();
        let counts = [view.nodes().found.len(), resolved.found.len()];
        table.check(pattern, counts, [2, 2]);
    }

    let view = view::watch(conn.clone(), "/zk/{ams,nyc}/a", ViewOptions::default()).unwrap();
    assert_eq!(view.ready().await.unwrap().len(), 1);
    conn.replace(cells(&["ams", "nyc"])).unwrap();
    sleep(LIMIT).await;
    assert!(view.ready().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_view_resumes_when_its_cell_is_configured_again() {
    let conn = MetaConn::new(cells(&["nyc", "sjc"]));
    let view = TreeView::new(conn.clone(), "/zk/sjc", ViewOptions::default()).unwrap();
    view.ready().await.unwrap();
    conn.replace(cells(&["nyc"])).unwrap();
    sleep(LIMIT).await;
    assert_eq!(view.ready().await.unwrap_err().kind(), ErrorKind::UnknownCell);
    conn.replace(cells(&["nyc", "sjc"])).unwrap();
    sleep(LIMIT).await;
    view.ready().await.unwrap();
}

#[tokio::test]
async fn ages_count_from_the_last_reply() {
    const MAX_STALE: Duration = Duration::from_millis(200);
    // On a shared server, the changes of other tests could invalidate cached entries.
    let server = zkcells_test_server::Server::memory().bind("127.0.0.1:0").await.unwrap();
    let proxy = FaultProxy::start(&server.address().to_string()).await.unwrap();
    let conn = connect(&proxy.addr(), PATIENT).await;
    let session = conn.session("/").await.unwrap();
    let root = format!("/{}", fresh_root());
    conn.create(&root, "", Mode::Persistent).await.unwrap();
    let tree = TreeView::new(conn.clone(), &root, ViewOptions::default()).unwrap();
    let all = view::watch(conn.clone(), &root, ViewOptions::default()).unwrap();
    soon("the view", tree.ready()).await.unwrap();
    soon("the view", all.ready()).await.unwrap();
    let caches = [MAX_STALE, LIMIT * 10].map(|max_stale| {
        let options = CacheOptions::default().with_acl_bound(LIMIT * 10).with_max_stale(max_stale);
        CachedConn::new(conn.clone(), options)
    });
    for cache in &caches {
        soon("the cache", cache.watched(&root)).await;
        cache.get(&root).await.unwrap();
    }
    let before_reply = Moment::now();
    conn.exists(&root).await.unwrap();
    let mut checks = vec![("a reply renews the age", tree.age() <= before_reply.elapsed())];

    proxy.black_hole(Direction::Both);
    let silence = Moment::now();
    // A longer sleep cannot fail the test.
    sleep(MAX_STALE).await;
    checks.push(("a silent tree view", silence.elapsed() <= tree.age()));
    checks.push(("a silent wildcard view", silence.elapsed() <= all.age()));
    proxy.down();
    broken(&session).await;
    checks.push(("a view that is down", silence.elapsed() <= tree.age()));
    let [strict, patient] = caches.map(|cache| {
        let read = cache.read(Read::Get(ZkPath::new(&root).unwrap()));
        read.now_or_never().is_some_and(|reply| reply.is_ok())
    });
    checks.push(("a cache beyond its limit", !strict));
    checks.push(("a cache within its limit", patient));
    let tree = TreeView::new(conn.clone(), &root, ViewOptions::default()).unwrap();
    let all = view::watch(conn, &root, ViewOptions::default()).unwrap();
    checks.push(("an unread tree view", tree.age() == Duration::MAX));
    checks.push(("an unread wildcard view", all.age() == Duration::MAX));
    checks.retain(|(_, holds)| !holds);
    assert!(checks.is_empty(), "expected true, found {checks:?}");
}

#[tokio::test(start_paused = true)]
async fn a_view_ages_while_it_has_not_read_a_change() {
    let conn = Intercept::new(Arc::new(MemoryConn::new()));
    let view = TreeView::new(conn.clone(), "/a", ViewOptions::default()).unwrap();
    sleep(LIMIT).await;
    assert_eq!(view.age(), Duration::ZERO);
    conn.on(|_| Some(Pending::new(std::future::pending())));
    conn.inner().create("/a", "", Mode::Persistent).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!(view.age() >= Duration::from_secs(1));
}

#[tokio::test]
async fn a_child_watch_beside_a_tree_watch_reports_an_unreadable_child() {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let conn = connect(&proxy.addr(), PATIENT).await;
    let mut table = Table::default();
    for steps in [
        "children",
        "tree children",
        "children tree",
        "tree children tree",
        "tree children drop",
        "tree children reconnect",
    ] {
        let root = format!("/{}", fresh_root());
        conn.create(&root, "", Mode::Persistent).await.unwrap();
        let mut trees = Vec::new();
        let mut children = None;
        for step in steps.split(' ') {
            match step {
                "children" => children = Some(conn.children_watch(&root).await.unwrap().1),
                "tree" => trees.push(conn.watch_tree(&root).await.unwrap()),
                "drop" => trees.clear(),
                _ => {
                    disconnect(&proxy, &conn).await;
                    proxy.accept();
                }
            }
        }
        conn.sync(&root).await.unwrap();
        let mut children = children.unwrap();
        assert!(unconstrained(&mut children).now_or_never().is_none(), "{steps}: no change yet");
        let private = CreateOptions::default().with_acl(unreadable());
        conn.create(format!("{root}/private"), "", private).await.unwrap();
        // An event comes before the reply that shows its change.
        conn.children(&root).await.unwrap();
        let kind = unconstrained(children).now_or_never().map(|event| event.kind);
        table.check(steps, kind, Some(EventKind::ChildrenChanged));
        conn.delete(format!("{root}/private"), Version::Any).await.unwrap();
        let (open, _) = conn.create(format!("{root}/open"), "", Mode::Persistent).await.unwrap();
        for mut tree in trees {
            let is_open = |event| matches!(event, TreeEvent::Changed(it) if it.path == open);
            while !is_open(soon(steps, tree.next()).await.unwrap()) {}
        }
    }
}

#[tokio::test]
async fn watches_on_one_path_are_restored_as_one() {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let conn = connect(&proxy.addr(), PATIENT).await;
    let path = format!("/{}", fresh_root());
    let mut watches =
        try_join_all((0..500).map(|_| conn.exists_watch(&path).start())).await.unwrap();
    disconnect(&proxy, &conn).await;
    proxy.clear_log();
    proxy.accept();
    conn.sync("/").await.unwrap();
    let reads = proxy.log().iter().filter(|entry| entry.is_request(OpKind::Read)).count();
    assert!(reads < 50, "{reads} reads");
    watches.drain(..250);
    conn.create(&path, "", Mode::Ephemeral).await.unwrap();
    for (_, watch) in watches {
        assert_eq!(soon("the event", watch).await.kind, EventKind::Created);
    }
}

mod real_time {
    use super::*;
    use crate::support::clients::TIMEOUT;
    use crate::support::until;

    #[tokio::test]
    async fn the_age_of_an_idle_view_is_renewed() {
        let conn = connect(&nyc(), TIMEOUT).await;
        let root = format!("/{}", fresh_root());
        let view = TreeView::new(conn, root, ViewOptions::default()).unwrap();
        soon("the view", view.ready()).await.unwrap();
        let later = Moment::after(TIMEOUT);
        until("a reply", || async { view.age() < later.elapsed() }).await;
    }
}
