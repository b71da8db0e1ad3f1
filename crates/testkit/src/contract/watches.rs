//! One-shot watches: when they fire, in which order, and how they are removed.
//!
//! `contract_suite!` turns each public function into a test.

use zkcells::{Acl, Conn as _, ConnExt as _, ErrorKind, EventKind, Mode, Multi, Version};

use super::Bench;

pub async fn get_watch_fires_for_new_data(b: Bench) {
    b.make("/a", "old").await;
    let (node, watch) = b.ok(b.conn.get_watch(b.at("/a")).await);
    assert_eq!(node.data, "old", "{b}");
    b.set("/a", "new").await;
    assert_eq!(b.fires(watch).await, EventKind::DataChanged, "{b}");
}

pub async fn get_watch_fires_for_a_deletion(b: Bench) {
    b.make("/a", "").await;
    let (_, watch) = b.ok(b.conn.get_watch(b.at("/a")).await);
    b.delete("/a").await;
    b.make("/a", "").await;
    assert_eq!(b.fires(watch).await, EventKind::Deleted, "{b}");
}

pub async fn get_watch_needs_a_node(b: Bench) {
    let err = b.refused(b.conn.get_watch(b.at("/none")).await, ErrorKind::NoNode);
    assert_eq!((err.op(), err.path()), ("get", b.at("/none").as_str()), "{b}");
    // The rejected watch must not affect the next one.
    b.make("/none", "").await;
    let (_, watch) = b.ok(b.conn.get_watch(b.at("/none")).await);
    b.set("/none", "x").await;
    assert_eq!(b.fires(watch).await, EventKind::DataChanged, "{b}");
}

pub async fn get_watch_ignores_children(b: Bench) {
    b.make("/a", "").await;
    let (_, mut watch) = b.ok(b.conn.get_watch(b.at("/a")).await);
    b.make("/a/b", "").await;
    b.set("/a/b", "x").await;
    b.delete("/a/b").await;
    b.expect_quiet(&mut watch).await;
}

pub async fn exists_watch_fires_for_a_creation(b: Bench) {
    let (absent, watch) = b.ok(b.conn.exists_watch(b.at("/a")).await);
    assert_eq!(absent, None, "{b}");
    b.make("/a", "").await;
    assert_eq!(b.fires(watch).await, EventKind::Created, "{b}");
}

pub async fn exists_watch_fires_for_a_creation_whose_parent_was_missing(b: Bench) {
    let (_, watch) = b.ok(b.conn.exists_watch(b.at("/a/b")).await);
    b.make("/a", "").await;
    b.make("/a/b", "").await;
    assert_eq!(b.fires(watch).await, EventKind::Created, "{b}");
}

pub async fn exists_watch_fires_for_new_data(b: Bench) {
    let made = b.make("/a", "").await;
    let (there, watch) = b.ok(b.conn.exists_watch(b.at("/a")).await);
    assert_eq!(there, Some(made), "{b}");
    b.set("/a", "x").await;
    assert_eq!(b.fires(watch).await, EventKind::DataChanged, "{b}");
}

pub async fn exists_watch_fires_for_a_deletion(b: Bench) {
    b.make("/a", "").await;
    let (_, watch) = b.ok(b.conn.exists_watch(b.at("/a")).await);
    b.delete("/a").await;
    assert_eq!(b.fires(watch).await, EventKind::Deleted, "{b}");
}

pub async fn exists_watch_ignores_children(b: Bench) {
    b.make("/a", "").await;
    let (_, mut watch) = b.ok(b.conn.exists_watch(b.at("/a")).await);
    b.make("/a/b", "").await;
    b.delete("/a/b").await;
    b.expect_quiet(&mut watch).await;
}

pub async fn children_watch_fires_for_a_new_child(b: Bench) {
    b.make("/a", "").await;
    let (_, watch) = b.ok(b.conn.children_watch(b.at("/a")).await);
    b.make("/a/b", "").await;
    assert_eq!(b.fires(watch).await, EventKind::ChildrenChanged, "{b}");
}

pub async fn children_watch_fires_for_a_deleted_child(b: Bench) {
    b.make("/a", "").await;
    b.make("/a/b", "").await;
    let (_, watch) = b.ok(b.conn.children_watch(b.at("/a")).await);
    b.delete("/a/b").await;
    assert_eq!(b.fires(watch).await, EventKind::ChildrenChanged, "{b}");
}

pub async fn children_watch_fires_for_the_nodes_deletion(b: Bench) {
    b.make("/a", "").await;
    let (_, watch) = b.ok(b.conn.children_watch(b.at("/a")).await);
    b.delete("/a").await;
    assert_eq!(b.fires(watch).await, EventKind::Deleted, "{b}");
}

pub async fn children_watch_needs_a_node(b: Bench) {
    let err = b.refused(b.conn.children_watch(b.at("/none")).await, ErrorKind::NoNode);
    assert_eq!((err.op(), err.path()), ("children", b.at("/none").as_str()), "{b}");
}

pub async fn children_watch_ignores_data_and_grandchildren(b: Bench) {
    b.make("/a", "").await;
    b.make("/a/b", "").await;
    let (_, mut watch) = b.ok(b.conn.children_watch(b.at("/a")).await);
    b.set("/a", "x").await;
    b.set("/a/b", "x").await;
    b.make("/a/b/c", "").await;
    b.delete("/a/b/c").await;
    b.expect_quiet(&mut watch).await;
}

pub async fn watches_ignore_siblings_and_similar_names(b: Bench) {
    for name in ["/a", "/ab", "/b"] {
        b.make(name, "").await;
    }
    let (_, mut get) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, mut children) = b.ok(b.conn.children_watch(b.at("/a")).await);
    for name in ["/ab", "/b"] {
        b.set(name, "x").await;
        b.make(&format!("{name}/c"), "").await;
    }
    b.expect_quiet(&mut get).await;
    b.expect_quiet(&mut children).await;
}

/// ZooKeeper fires none, so caches of ACLs must poll.
pub async fn set_acl_fires_no_watch(b: Bench) {
    b.make("/a", "").await;
    let (_, mut get) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, mut exists) = b.ok(b.conn.exists_watch(b.at("/a")).await);
    let (_, mut children) = b.ok(b.conn.children_watch(b.at("/a")).await);
    b.ok(b.conn.set_acl(b.at("/a"), Acl::open(), Version::Any).await);
    b.expect_quiet(&mut get).await;
    b.expect_quiet(&mut exists).await;
    b.expect_quiet(&mut children).await;
}

pub async fn refused_writes_fire_no_watch(b: Bench) {
    b.make("/a", "").await;
    let (_, mut get) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, mut absent) = b.ok(b.conn.exists_watch(b.at("/b")).await);
    assert!(b.conn.set(b.at("/a"), "x", Version::Exact(7)).await.is_err(), "{b}");
    let half = Multi::new()
        .set(b.at("/a"), "x", Version::Any)
        .create(b.at("/b"), "", Mode::Persistent)
        .check(b.at("/none"), Version::Any);
    assert!(b.conn.multi(half).await.is_err(), "{b}");
    b.expect_quiet(&mut get).await;
    b.expect_quiet(&mut absent).await;
}

pub async fn a_watch_can_be_set_again_after_it_fired(b: Bench) {
    b.make("/a", "").await;
    for n in 0..5 {
        let (node, watch) = b.ok(b.conn.get_watch(b.at("/a")).await);
        assert_eq!(node.stat.version, n, "{b}");
        b.set("/a", "x").await;
        assert_eq!(b.fires(watch).await, EventKind::DataChanged, "{b}");
    }
}

pub async fn a_watch_names_its_path(b: Bench) {
    b.make("/a", "").await;
    let (_, get) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, exists) = b.ok(b.conn.exists_watch(b.at("/none")).await);
    let (_, children) = b.ok(b.conn.children_watch(b.at("")).await);
    assert_eq!(get.path(), &b.path("/a"), "{b}");
    assert_eq!(exists.path(), &b.path("/none"), "{b}");
    assert_eq!(children.path(), &b.path(""), "{b}");
    b.delete("/a").await;
    assert_eq!(get.await.path, b.path("/a"), "{b}");
}

pub async fn watches_fire_for_changes_by_others(b: Bench) {
    let other = b.another().await;
    b.make("/a", "").await;
    let (_, get) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, children) = b.ok(b.conn.children_watch(b.at("/a")).await);
    let (_, absent) = b.ok(b.conn.exists_watch(b.at("/a/b")).await);
    b.ok(other.set(b.at("/a"), "x", Version::Any).await);
    b.ok(other.create(b.at("/a/b"), "", Mode::Persistent).await);
    assert_eq!(b.fires(get).await, EventKind::DataChanged, "{b}");
    assert_eq!(b.fires(children).await, EventKind::ChildrenChanged, "{b}");
    assert_eq!(b.fires(absent).await, EventKind::Created, "{b}");
}

pub async fn watches_fire_for_the_end_of_an_ephemeral(b: Bench) {
    let other = b.another().await;
    b.make("/a", "").await;
    b.ok(other.create(b.at("/a/e"), "", Mode::Ephemeral).await);
    b.ok(b.conn.sync(b.at("")).await);
    let (_, get) = b.ok(b.conn.get_watch(b.at("/a/e")).await);
    let (_, children) = b.ok(b.conn.children_watch(b.at("/a")).await);
    b.ok(other.close().await);
    assert_eq!(b.fires(get).await, EventKind::Deleted, "{b}");
    assert_eq!(b.fires(children).await, EventKind::ChildrenChanged, "{b}");
}

pub async fn watches_fire_for_the_operations_of_a_multi(b: Bench) {
    b.make("/a", "").await;
    b.make("/old", "").await;
    let (_, get) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, old) = b.ok(b.conn.exists_watch(b.at("/old")).await);
    let (_, new) = b.ok(b.conn.exists_watch(b.at("/new")).await);
    let (_, children) = b.ok(b.conn.children_watch(b.at("")).await);
    let all = Multi::new()
        .set(b.at("/a"), "x", Version::Any)
        .delete(b.at("/old"), Version::Any)
        .create(b.at("/new"), "", Mode::Persistent);
    b.ok(b.conn.multi(all).await);
    assert_eq!(b.expect_fired(get), EventKind::DataChanged, "{b}");
    assert_eq!(b.expect_fired(old), EventKind::Deleted, "{b}");
    assert_eq!(b.expect_fired(new), EventKind::Created, "{b}");
    assert_eq!(b.expect_fired(children), EventKind::ChildrenChanged, "{b}");
}

pub async fn a_watch_is_no_later_than_the_reply_to_our_write(b: Bench) {
    b.make("/a", "").await;
    for _ in 0..20 {
        let (_, watch) = b.ok(b.conn.get_watch(b.at("/a")).await);
        b.set("/a", "x").await;
        assert_eq!(b.expect_fired(watch), EventKind::DataChanged, "{b}");
    }
}

pub async fn a_watch_is_no_later_than_the_read_that_shows_the_change(b: Bench) {
    let other = b.another().await;
    b.make("/a", "").await;
    for n in 1..=20 {
        let (_, watch) = b.ok(b.conn.get_watch(b.at("/a")).await);
        let set = other.set(b.at("/a"), "x", Version::Any).start();
        while b.stat("/a").await.version < n {
            // A `MemoryEnsemble` never yields, and the suite's timeout must get a chance to fire.
            tokio::task::yield_now().await;
        }
        assert_eq!(b.expect_fired(watch), EventKind::DataChanged, "{b}");
        b.ok(set.await);
    }
}

pub async fn two_watches_on_a_path_both_fire(b: Bench) {
    b.make("/a", "").await;
    let (_, first) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, second) = b.ok(b.conn.get_watch(b.at("/a")).await);
    b.set("/a", "x").await;
    assert_eq!(b.fires(first).await, EventKind::DataChanged, "{b}");
    assert_eq!(b.fires(second).await, EventKind::DataChanged, "{b}");
}

pub async fn watches_of_all_kinds_on_a_path_fire(b: Bench) {
    b.make("/a", "").await;
    let (_, get) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, exists) = b.ok(b.conn.exists_watch(b.at("/a")).await);
    let (_, children) = b.ok(b.conn.children_watch(b.at("/a")).await);
    b.delete("/a").await;
    assert_eq!(b.fires(get).await, EventKind::Deleted, "{b}");
    assert_eq!(b.fires(exists).await, EventKind::Deleted, "{b}");
    assert_eq!(b.fires(children).await, EventKind::Deleted, "{b}");
}

pub async fn dropping_a_watch_does_not_affect_another(b: Bench) {
    b.make("/a", "").await;
    for drop_first in [true, false] {
        let (_, first) = b.ok(b.conn.get_watch(b.at("/a")).await);
        let (_, second) = b.ok(b.conn.get_watch(b.at("/a")).await);
        let (dropped, kept) = if drop_first { (first, second) } else { (second, first) };
        drop(dropped);
        b.settle(&b.conn).await;
        b.set("/a", "x").await;
        assert_eq!(b.fires(kept).await, EventKind::DataChanged, "{b}");
    }
}

pub async fn dropping_a_watch_does_not_affect_other_kinds(b: Bench) {
    b.make("/a", "").await;
    let (_, get) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, exists) = b.ok(b.conn.exists_watch(b.at("/a")).await);
    let (_, children) = b.ok(b.conn.children_watch(b.at("/a")).await);
    drop(get);
    b.settle(&b.conn).await;
    b.make("/a/b", "").await;
    assert_eq!(b.fires(children).await, EventKind::ChildrenChanged, "{b}");
    b.set("/a", "x").await;
    assert_eq!(b.fires(exists).await, EventKind::DataChanged, "{b}");
}

/// Removing the first watch on the server must not remove the second.
pub async fn a_watch_set_right_after_another_was_dropped_fires(b: Bench) {
    b.make("/a", "").await;
    for _ in 0..50 {
        let (_, dropped) = b.ok(b.conn.get_watch(b.at("/a")).await);
        drop(dropped);
        let (_, kept) = b.ok(b.conn.get_watch(b.at("/a")).await);
        b.set("/a", "x").await;
        assert_eq!(b.fires(kept).await, EventKind::DataChanged, "{b}");
    }
}

pub async fn a_watch_set_while_another_is_dropped_fires(b: Bench) {
    b.make("/a", "").await;
    for _ in 0..50 {
        let (_, dropped) = b.ok(b.conn.get_watch(b.at("/a")).await);
        let kept = b.conn.get_watch(b.at("/a")).start();
        drop(dropped);
        let (_, kept) = b.ok(kept.await);
        b.set("/a", "x").await;
        assert_eq!(b.fires(kept).await, EventKind::DataChanged, "{b}");
    }
}

/// Either may reach the server after the node has changed.
pub async fn a_watch_can_be_dropped_after_it_fired(b: Bench) {
    b.make("/a", "").await;
    for _ in 0..20 {
        drop(b.conn.get_watch(b.at("/a")).start());
        drop(b.conn.exists_watch(b.at("/none")).start());
        drop(b.conn.children_watch(b.at("/a")).start());
        let (_, kept) = b.ok(b.conn.get_watch(b.at("/a")).await);
        b.set("/a", "x").await;
        assert_eq!(b.fires(kept).await, EventKind::DataChanged, "{b}");
    }
}

pub async fn watches_on_many_paths_all_fire(b: Bench) {
    let made: Vec<_> = (0..200)
        .map(|n| b.conn.create(b.at(&format!("/{n}")), "", Mode::Persistent).start())
        .collect();
    for pending in made {
        b.ok(pending.await);
    }
    let left: Vec<_> = (0..200).map(|n| b.conn.get_watch(b.at(&format!("/{n}"))).start()).collect();
    let mut watches = Vec::new();
    for pending in left {
        watches.push(b.ok(pending.await).1);
    }
    let set: Vec<_> =
        (0..200).map(|n| b.conn.set(b.at(&format!("/{n}")), "x", Version::Any).start()).collect();
    for pending in set {
        b.ok(pending.await);
    }
    for watch in watches {
        assert_eq!(b.fires(watch).await, EventKind::DataChanged, "{b}");
    }
}

pub async fn watches_report_the_end_of_their_session(b: Bench) {
    b.make("/a", "").await;
    let (_, get) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (_, absent) = b.ok(b.conn.exists_watch(b.at("/none")).await);
    let (_, children) = b.ok(b.conn.children_watch(b.at("/a")).await);
    b.ok(b.conn.close().await);
    assert_eq!(b.fires(get).await, EventKind::SessionEnded, "{b}");
    assert_eq!(b.fires(absent).await, EventKind::SessionEnded, "{b}");
    assert_eq!(b.fires(children).await, EventKind::SessionEnded, "{b}");
}
