use std::collections::BTreeMap;

use super::*;
use crate::conn::{MemoryConn, MemoryQuorum, Pending};
use crate::model::{Acl, Mode, Op, Perms, Version};
use crate::testing::Intercept;
use crate::tree;
use crate::wildcard::Pattern;

async fn make(conn: &MemoryConn, paths: &[&str]) {
    for path in paths {
        tree::create_all(conn, *path, "x", Mode::Persistent).await.unwrap();
    }
}

/// The paths of a view, when it is up to date.
async fn paths(conn: &Arc<MemoryConn>, options: ViewOptions) -> Vec<ZkPath> {
    let view = TreeView::new(conn.clone(), "/a", options).unwrap();
    view.ready().await.unwrap();
    view.snapshot().iter().map(|(path, _)| path.clone()).collect()
}

#[tokio::test]
async fn depth_and_pattern_limit_the_nodes() {
    let conn = Arc::new(MemoryConn::new());
    make(&conn, &["/a/b/c/d", "/a/x/c", "/ab"]).await;
    let of = |options| paths(&conn, options);
    assert_eq!(of(ViewOptions::default().with_depth(0)).await, ["/a"]);
    assert_eq!(of(ViewOptions::default().with_depth(1)).await, ["/a", "/a/b", "/a/x"]);
    let pattern = Pattern::new("/a/*/c").unwrap();
    assert_eq!(of(ViewOptions::default().with_pattern(pattern)).await, ["/a/b/c", "/a/x/c"]);
}

#[tokio::test]
async fn a_view_that_grows_too_large_ends_with_an_error() {
    let conn = Arc::new(MemoryConn::new());
    make(&conn, &["/a/1", "/a/2"]).await;
    let err = |view: TreeView| async move { view.ready().await.unwrap_err().to_string() };
    let new = |options| TreeView::new(conn.clone(), "/a", options).unwrap();
    let few = ViewOptions::default().with_max_nodes(2);
    let why =
        "view /a: too large: it has more than 2 nodes; raise the limit or choose a smaller subtree";
    assert_eq!(err(new(few)).await, why);
    let view = new(ViewOptions::default().with_max_bytes("/a/a/1x/a/2x".len()));
    view.ready().await.unwrap();
    let mut changes = view.changes();
    conn.set("/a/2", "xx", Version::Any).await.unwrap();
    let mut last = None;
    while let Some(change) = changes.next().await {
        last = Some(change);
    }
    let Some(Change::State(_, State::Ended(err))) = last else { panic!("{last:?}") };
    assert_eq!(err.kind(), ErrorKind::TooLarge);
}

#[tokio::test]
async fn a_slow_reader_starts_again() {
    let conn = Arc::new(MemoryConn::new());
    make(&conn, &["/a"]).await;
    let view = TreeView::new(conn.clone(), "/a", ViewOptions::default()).unwrap();
    view.ready().await.unwrap();
    let (mut changes, mut nodes) = (view.changes(), BTreeMap::new());
    changes.next().await.unwrap().apply(&mut nodes);
    // Each change is a message of its own, because the view reads in between.
    for number in 0..MAX_QUEUED_BATCHES + 10 {
        conn.set("/a", number.to_string(), Version::Any).await.unwrap();
        while view.get("/a").unwrap().data != number.to_string() {
            tokio::task::yield_now().await;
        }
    }
    let mut resets = 0;
    let newest = (MAX_QUEUED_BATCHES + 9).to_string();
    while nodes.get("/a").is_none_or(|node: &Node| node.data != newest) {
        let change = changes.next().await.unwrap();
        resets += usize::from(matches!(change, Change::Reset(_)));
        change.apply(&mut nodes);
    }
    assert_eq!(resets, 1);
}

#[tokio::test]
async fn unreadable_nodes_are_listed_and_found_when_they_can_be_read() {
    let quorum = MemoryQuorum::new();
    let (owner, conn) = (quorum.connect(), Arc::new(quorum.connect()));
    make(&owner, &["/a/secret/b", "/a/x"]).await;
    let set = async |perms| {
        owner.set_acl("/a/secret", vec![Acl::world(perms)], Version::Any).await.unwrap();
    };
    set(Perms::ADMIN).await;
    let options = ViewOptions::default().with_reread_every(Duration::from_millis(5));
    let view = TreeView::new(conn, "/a", options).unwrap();
    view.ready().await.unwrap();
    assert_eq!(view.unreadable(), ["/a/secret"]);
    assert_eq!(view.snapshot().len(), 2);
    set(Perms::ALL).await;
    while view.snapshot().len() < 4 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(view.unreadable().is_empty());
}

#[tokio::test]
async fn a_view_ends_with_its_connection() {
    let conn = Arc::new(MemoryConn::new());
    make(&conn, &["/a"]).await;
    let view = TreeView::new(conn.clone(), "/a", ViewOptions::default()).unwrap();
    view.ready().await.unwrap();
    conn.close().await.unwrap();
    let mut changes = view.changes();
    while changes.next().await.is_some() {}
    assert_eq!(view.ready().await.unwrap_err().kind(), ErrorKind::Closed);
    assert!(view.get("/a").is_some() && view.age() > Duration::ZERO);
}

/// Fails the test if `future` does not finish.
async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("it never finished")
}

/// A connection on which `/a/busy` changes during every read.
fn busy(conn: MemoryConn) -> Arc<Intercept<MemoryConn>> {
    let conn = Arc::new(conn);
    Intercept::new(conn.clone()).on(move |request| {
        let Op::ReadMany(_) = request.op else { return None };
        let (reply, changed) = (conn.call(request.clone()), conn.set("/a/busy", "", Version::Any));
        Some(Pending::new(async move {
            changed.await?;
            tokio::task::yield_now().await;
            reply.await
        }))
    })
}

#[tokio::test]
async fn a_view_becomes_ready_although_a_node_changes_during_every_read() {
    let conn = MemoryConn::new();
    make(&conn, &["/a/busy"]).await;
    let view = TreeView::new(busy(conn), "/a", ViewOptions::default()).unwrap();
    soon(view.ready()).await.unwrap();
    assert_eq!(view.snapshot().len(), 2);
}

#[tokio::test]
async fn a_busy_view_rereads_and_finds_a_node_that_it_may_not_read() {
    let quorum = MemoryQuorum::from_json(r#"{"/a/busy": ""}"#).unwrap();
    let options = ViewOptions::default().with_reread_every(Duration::from_millis(5));
    let view = TreeView::new(busy(quorum.connect()), "/a", options).unwrap();
    let mut changes = view.changes();
    while !matches!(changes.next().await, Some(Change::Updated(..))) {}
    let hidden = crate::CreateOptions::default().with_acl(vec![Acl::world(Perms::ADMIN)]);
    quorum.connect().create("/a/secret", "", hidden).await.unwrap();
    soon(async {
        while view.unreadable().is_empty() {
            changes.next().await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_view_reports_an_outage_that_begins_during_a_read() {
    let quorum = MemoryQuorum::from_json(r#"{"/a": ""}"#).unwrap();
    let conn = Intercept::new(Arc::new(quorum.connect()));
    let view = TreeView::new(conn.clone(), "/a", ViewOptions::default()).unwrap();
    view.ready().await.unwrap();
    let (mut changes, inner) = (view.changes(), conn.inner());
    conn.on(move |_| {
        inner.lose_connection();
        Some(Pending::new(std::future::pending()))
    });
    quorum.connect().set("/a", "", Version::Any).await.unwrap();
    soon(async {
        while !matches!(changes.next().await, Some(Change::State(_, State::Away(_)))) {}
    })
    .await;
}

#[cfg(feature = "cache")]
#[tokio::test]
async fn a_view_reads_from_the_servers_and_not_from_a_cache() {
    let quorum = MemoryQuorum::from_json(r#"{"/a": ""}"#).unwrap();
    let options = crate::CacheOptions::default().with_acl_bound(Duration::from_secs(3600));
    let conn = crate::CachedConn::new(quorum.connect(), options);
    conn.watched("/a").await;
    conn.get("/a").await.unwrap();
    let hidden = crate::CreateOptions::default().with_acl(vec![Acl::world(Perms::ADMIN)]);
    quorum.connect().create("/a/secret", "", hidden).await.unwrap();
    let view = TreeView::new(conn, "/a", ViewOptions::default()).unwrap();
    view.ready().await.unwrap();
    assert_eq!(view.unreadable(), ["/a/secret"]);
}
