//! A view finds the changes for which servers send no event, because the node was private at that time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use zkcells::conn::plumbing::Op;
use zkcells::recipes::TypedNode;
use zkcells::view::{TreeView, ViewOptions};
use zkcells::{
    Acl, CacheOptions, CachedConn, Conn, ConnExt as _, CreateOptions, ErrorKind, Intercept,
    MemoryConn, MemoryEnsemble, Mode, Perms, Read, Version, tree,
};

use crate::support::table::Table;

/// The longest time between two turns.
const TURN: Duration = Duration::from_secs(13);

const TREE: &str = r#"{"/a/x/b": "1", "/a/x/c": "1", "/a/y/b": "1", "/a/z": "1"}"#;

fn ensemble() -> MemoryEnsemble {
    MemoryEnsemble::from_json(TREE).unwrap().with_version([3, 9, 5])
}

fn private() -> Vec<Acl> {
    vec![Acl::world(Perms::ADMIN)]
}

async fn set_acl(owner: &MemoryConn, path: &str, acl: Vec<Acl>) {
    owner.set_acl(path, acl, Version::Any).await.unwrap();
}

/// A change that has no event.
#[derive(Clone, Copy, Debug)]
enum Hidden {
    Set(&'static str),
    Delete(&'static str),
    Replace(&'static str),
    /// Creates the nodes, and then opens them.
    Create(&'static [&'static str]),
}

impl Hidden {
    async fn apply(self, owner: &MemoryConn) {
        let options = CreateOptions::default().with_acl(private());
        let opened = match self {
            Hidden::Set(path) => {
                set_acl(owner, path, private()).await;
                owner.set(path, "2", Version::Any).await.unwrap();
                vec![path]
            }
            Hidden::Delete(path) | Hidden::Replace(path) => {
                set_acl(owner, path, private()).await;
                owner.delete(path, Version::Any).await.unwrap();
                if matches!(self, Hidden::Delete(_)) {
                    return;
                }
                owner.create(path, "2", options).await.unwrap();
                vec![path]
            }
            Hidden::Create(paths) => {
                for path in paths {
                    owner.create(*path, "2", options.clone()).await.unwrap();
                }
                paths.to_vec()
            }
        };
        for path in opened {
            set_acl(owner, path, vec![Acl::world(Perms::ALL)]).await;
        }
    }
}

async fn view_of(conn: impl Conn, pattern: Option<&str>) -> TreeView {
    let mut options = ViewOptions::default();
    if let Some(pattern) = pattern {
        options = options.with_pattern(pattern.parse().unwrap());
    }
    let view = TreeView::new(conn, "/a", options).unwrap();
    view.ready().await.unwrap();
    view
}

fn contents(view: &TreeView) -> BTreeMap<String, Vec<u8>> {
    view.snapshot().iter().map(|(path, node)| (path.to_string(), node.data.to_vec())).collect()
}

/// Returns a connection, and its reads from then on.
fn logged(conn: MemoryConn) -> (Arc<Intercept<MemoryConn>>, Arc<Mutex<Vec<String>>>) {
    let log = Arc::new(Mutex::new(Vec::new()));
    let reads = log.clone();
    let conn = Intercept::new(Arc::new(conn)).on(move |request| {
        let mut reads = reads.lock();
        match &request.op {
            Op::Exists(_) => reads.push(format!("exists {}", request.path)),
            Op::Children(_) => reads.push(format!("children {}", request.path)),
            Op::ReadMany(many) => reads.extend(many.iter().map(|read| match read {
                Read::Children(path) => format!("children {path}"),
                other => format!("get {}", other.path()),
            })),
            other => reads.push(format!("{other:?} {}", request.path)),
        }
        None
    });
    (conn, log)
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_view_finds_each_kind_of_change() {
    let changes = [
        Hidden::Set("/a/x/b"),
        Hidden::Set("/a/z"),
        Hidden::Delete("/a/x/b"),
        Hidden::Delete("/a/z"),
        Hidden::Replace("/a/y/b"),
        Hidden::Create(&["/a/z/b"]),
        Hidden::Create(&["/a/y/new"]),
        Hidden::Create(&["/a/new", "/a/new/b", "/a/new/b/deep"]),
    ];
    let mut table = Table::default();
    let mut missed_at_first = 0;
    for pattern in [None, Some("/a/*"), Some("/a/*/b"), Some("/a/*/*"), Some("/a/x/*")] {
        for change in changes {
            let ensemble = ensemble();
            let view = view_of(ensemble.connect(), pattern).await;
            change.apply(&ensemble.connect_as_superuser()).await;
            let expected = contents(&view_of(ensemble.connect(), pattern).await);
            sleep(Duration::from_secs(1)).await;
            missed_at_first += usize::from(contents(&view) != expected);
            sleep(TURN * 20).await;
            table.check((pattern, change), contents(&view), expected);
        }
    }
    assert!(missed_at_first > 15, "only {missed_at_first} changes had no event");
}

#[tokio::test(start_paused = true)]
async fn a_write_of_the_parent_does_not_hide_its_new_child() {
    let ensemble = ensemble();
    let owner = ensemble.connect_as_superuser();
    let view = view_of(ensemble.connect(), None).await;
    Hidden::Create(&["/a/new"]).apply(&owner).await;
    owner.set("/a", "newer", Version::Any).await.unwrap();
    sleep(TURN * 2).await;
    assert!(view.get("/a/new").is_some());
}

#[tokio::test(start_paused = true)]
async fn nodes_that_keep_arriving_do_not_take_all_turns() {
    let ensemble = ensemble();
    let owner = ensemble.connect_as_superuser();
    let view = view_of(ensemble.connect(), None).await;
    for round in 0..400 {
        owner.create("/a/z/", "", Mode::PersistentSequential).await.unwrap();
        if round == 30 {
            Hidden::Set("/a/x/b").apply(&owner).await;
        }
        sleep(Duration::from_secs(5)).await;
    }
    assert_eq!(view.get("/a/x/b").unwrap().data, "2");
}

#[tokio::test(start_paused = true)]
async fn a_live_value_reports_a_private_node_and_gets_its_value_past_a_cache() {
    let ensemble = ensemble();
    let owner = ensemble.connect_as_superuser();
    let options = CacheOptions::default().with_acl_bound(Duration::from_secs(3600));
    let conn = CachedConn::new(ensemble.connect(), options);
    conn.watched("/a").await;
    assert!(conn.exists("/a/z").await.unwrap().is_some());
    let changed = TypedNode::<u32>::new(conn.clone(), "/a/z").follow().await.unwrap();
    let created = TypedNode::<u32>::new(conn, "/a/new").follow_or(1).await.unwrap();
    set_acl(&owner, "/a/z", private()).await;
    owner.set("/a/z", "2", Version::Any).await.unwrap();
    owner.create("/a/new", "2", CreateOptions::default().with_acl(private())).await.unwrap();
    sleep(TURN * 2).await;
    for (path, live) in [("/a/z", changed), ("/a/new", created)] {
        assert_eq!(live.error().map(|err| err.kind()), Some(ErrorKind::NoAuth), "{path}");
        assert_eq!(*live.get(), 1);
        set_acl(&owner, path, vec![Acl::world(Perms::ALL)]).await;
        sleep(TURN).await;
        assert!(*live.get() == 2 && live.error().is_none(), "{live:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn all_views_of_a_session_share_one_request_and_every_second_one_is_for_a_root() {
    let ensemble = ensemble();
    let (conn, log) = logged(ensemble.connect());
    let mut views = Vec::new();
    for pattern in [None, Some("/a/*")].repeat(10) {
        views.push(view_of(conn.clone(), pattern).await);
    }
    log.lock().clear();
    sleep(Duration::from_secs(2_000)).await;
    let log = log.lock();
    assert!((180..=220).contains(&log.len()), "{} requests", log.len());
    assert!(log.iter().all(|read| read.starts_with("exists ")), "{log:?}");
    for pair in log.windows(2) {
        assert_eq!(pair.iter().filter(|read| *read == "exists /a").count(), 1, "{pair:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_what_differs_is_downloaded() {
    let ensemble = ensemble();
    let owner = ensemble.connect_as_superuser();
    let (conn, log) = logged(ensemble.connect());
    let view = view_of(conn, None).await;
    tree::put(&owner, "/a/announced", "", Mode::Persistent).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    log.lock().clear();
    Hidden::Create(&["/a/new"]).apply(&owner).await;
    sleep(TURN * 50).await;
    assert!(view.get("/a/new").is_some());
    log.lock().retain(|read| !read.starts_with("exists "));
    assert_eq!(*log.lock(), ["children /a", "get /a/new"]);
}

#[tokio::test(start_paused = true)]
async fn new_children_that_had_events_cost_no_listing() {
    let ensemble = ensemble();
    let owner = ensemble.connect_as_superuser();
    let (conn, log) = logged(ensemble.connect());
    let _view = view_of(conn, Some("/a/*")).await;
    log.lock().clear();
    for _ in 0..20 {
        owner.create("/a/", "", Mode::PersistentSequential).await.unwrap();
        sleep(TURN).await;
    }
    assert!(!log.lock().contains(&"children /a".to_owned()), "{log:?}");
}
