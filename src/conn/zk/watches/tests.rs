//! Tests of the watch table without a server.

use futures::FutureExt as _;
use oneshot::error::TryRecvError;

use super::*;
use crate::watch::{TreeWatch, Watch};

fn path(text: &str) -> ZkPath {
    ZkPath::new(text).unwrap()
}

fn facts(set: i64, children: i64) -> Option<Stat> {
    Some(Stat { czxid: 1, mzxid: set, pzxid: children, ..Stat::default() })
}

fn wait(
    watches: &mut Watches,
    at: &ZkPath,
    watch_kind: WatchKind,
    seen: Option<Stat>,
) -> (OneShotId, Watch) {
    let (sender, watch) = Watch::channel(at.clone());
    (watches.add_one_shot(at, watch_kind, sender, seen), watch)
}

#[test]
fn paths_are_counted_once_per_list() {
    let mut watches = Watches::default();
    let long = path(&format!("/{}", "x".repeat(MAX_WATCHED_BYTES / 2)));
    assert!(watches.reserve(&long, WatchKind::Data));
    assert!(watches.reserve(&long, WatchKind::Data));
    assert!(!watches.reserve(&long, WatchKind::Children));
    watches.release(&long, WatchKind::Data);
    assert!(!watches.reserve(&long, WatchKind::Children));
    watches.release(&long, WatchKind::Data);
    assert!(watches.reserve(&long, WatchKind::Children));
    watches.disconnected();
    assert_eq!((watches.bytes, watches.on_server.len()), (0, 0));
}

#[test]
fn an_event_during_a_fed_read_repeats_the_read() {
    let (mut watches, at) = (Watches::default(), path("/a"));
    watches.tree_requested(&at);
    let (sender, _tree) = TreeWatch::channel(at.clone());
    let id = watches.tree_added(&at, sender);
    watches.feed_requested(&at, WatchKind::Data, 1);
    watches.feed_requested(&at, WatchKind::Children, 2);
    watches.on_tree_event(&at, id, EventKind::Created, "/a/below");
    assert!(!watches.feed_answered(&at, 1));
    assert!(watches.feed_answered(&at, 2));
    watches.feed_requested(&at, WatchKind::Data, 3);
    watches.feed_requested(&at, WatchKind::Children, 4);
    watches.on_tree_event(&at, id, EventKind::DataChanged, "/a");
    assert!(watches.feed_answered(&at, 3));
    assert!(!watches.feed_answered(&at, 4));
}

#[test]
fn a_read_is_repeated_if_the_tree_watch_that_would_feed_it_failed() {
    let (mut watches, at) = (Watches::default(), path("/a"));
    watches.tree_requested(&at);
    watches.feed_requested(&at, WatchKind::Data, 1);
    watches.tree_failed(&at);
    assert!(watches.feed_answered(&at, 1));
}

#[tokio::test]
async fn a_later_read_fires_watches_that_missed_a_change() {
    let (mut watches, at) = (Watches::default(), path("/a"));
    let (_, unchanged) = wait(&mut watches, &at, WatchKind::Data, facts(5, 1));
    let (_, changed) = wait(&mut watches, &at, WatchKind::Data, facts(4, 1));
    let (_, more) = wait(&mut watches, &at, WatchKind::Children, facts(5, 0));
    watches.fire_missed(&at, facts(5, 1));
    assert_eq!(changed.await.kind, EventKind::DataChanged);
    assert_eq!(more.await.kind, EventKind::ChildrenChanged);
    assert!(unchanged.now_or_never().is_none());
}

#[test]
fn a_dropped_tree_watch_is_kept_while_a_one_shot_watch_needs_it() {
    let (mut watches, at) = (Watches::default(), path("/a"));
    assert!(watches.reserve(&at, WatchKind::Children));
    let (id, watch) = wait(&mut watches, &at, WatchKind::Children, facts(1, 1));
    let (sender, _tree) = TreeWatch::channel(at.clone());
    let tree = watches.tree_added(&at, sender);
    let mut stopped = watches.tree_withdrawn(&at, tree).unwrap();
    assert!(stopped.try_recv().is_err_and(|err| err == TryRecvError::Empty));
    watches.on_tree_event(&at, tree, EventKind::Deleted, "/a/b");
    assert_eq!(watch.now_or_never().unwrap().kind, EventKind::ChildrenChanged);
    assert!(stopped.try_recv().is_err_and(|err| err == TryRecvError::Closed));
    assert!(watches.take(&id).is_none() && !watches.has_tree(&at));
}

#[test]
fn parked_watches_are_removed_with_the_tree_watch() {
    let (mut watches, at) = (Watches::default(), path("/a"));
    let (sender, _tree) = TreeWatch::channel(at.clone());
    let tree = watches.tree_added(&at, sender);
    assert!(watches.reserve(&at, WatchKind::Data));
    let (id, watch) = wait(&mut watches, &at, WatchKind::Data, facts(1, 1));
    drop((watch, watches.take(&id)));
    assert!(watches.park(&id, std::future::pending().boxed()).is_none());
    assert_eq!(watches.on_server.len(), 1);
    watches.tree_withdrawn(&at, tree);
    assert_eq!((watches.bytes, watches.on_server.len(), watches.trees.len()), (0, 0, 0));
}

#[test]
fn after_a_break_only_needed_watches_are_set_again() {
    let (mut watches, at, beside) = (Watches::default(), path("/a"), path("/b"));
    let (sender, _tree) = TreeWatch::channel(at.clone());
    watches.tree_added(&at, sender);
    let (sender, gone) = TreeWatch::channel(beside.clone());
    watches.tree_added(&beside, sender);
    let (_, _fed) = wait(&mut watches, &at, WatchKind::Data, None);
    let (alone, _watch) = wait(&mut watches, &beside, WatchKind::Data, None);
    let (_, withdrawn) = wait(&mut watches, &beside, WatchKind::Data, None);
    drop((gone, withdrawn));
    watches.disconnected();
    assert_eq!(watches.trees().into_iter().map(|(path, ..)| path).collect::<Vec<_>>(), [at]);
    assert_eq!(watches.one_shots().1, [alone]);
}

#[test]
fn only_direct_children_are_children() {
    let child = |of: &str, at| is_child(&path(of), at);
    assert!(child("/a", "/a/b") && child("/", "/a"));
    assert!(!child("/a", "/a/b/c") && !child("/a", "/ab") && !child("/", "/a/b"));
    assert!(!child("/", "/"));
}
