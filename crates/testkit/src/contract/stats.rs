//! Which fields of a stat each change affects.
//!
//! `contract_suite!` turns each public function into a test.

use zkcells::{Acl, ConnExt as _, Mode, Stat, Version};

use super::Bench;

pub async fn a_new_node_starts_all_its_counters(b: Bench) {
    let stat = b.make("/a", "four").await;
    assert!(stat.czxid > 0 && stat.ctime > 0, "{b}: {stat:?}");
    let expected = Stat {
        czxid: stat.czxid,
        mzxid: stat.czxid,
        pzxid: stat.czxid,
        ctime: stat.ctime,
        mtime: stat.ctime,
        data_length: 4,
        ..Stat::default()
    };
    assert_eq!(stat, expected, "{b}");
}

pub async fn set_changes_only_the_data_fields(b: Bench) {
    let old = b.make("/a", "").await;
    let new = b.set("/a", "seven..").await;
    assert!(new.mzxid > old.mzxid && new.mtime >= old.mtime, "{b}: {new:?}");
    let expected = Stat { mzxid: new.mzxid, mtime: new.mtime, version: 1, data_length: 7, ..old };
    assert_eq!(new, expected, "{b}");
    assert_eq!(b.stat("/a").await, new, "{b}");
}

pub async fn set_acl_changes_only_the_acl_version(b: Bench) {
    let old = b.make("/a", "x").await;
    let acl = [Acl::world(zkcells::vitess::PERM_FILE)];
    let new = b.ok(b.conn.set_acl(b.at("/a"), acl, Version::Any).await);
    assert_eq!(new, Stat { aversion: 1, ..old }, "{b}");
    assert_eq!(b.stat("/a").await, new, "{b}");
}

pub async fn a_new_child_changes_only_the_child_fields(b: Bench) {
    let old = b.make("/a", "").await;
    let child = b.make("/a/c", "").await;
    let new = b.stat("/a").await;
    let expected = Stat { pzxid: child.czxid, cversion: 1, num_children: 1, ..old };
    assert_eq!(new, expected, "{b}");
}

pub async fn a_deleted_child_changes_only_the_child_fields(b: Bench) {
    b.make("/a", "").await;
    b.make("/a/c", "").await;
    let old = b.stat("/a").await;
    b.delete("/a/c").await;
    let new = b.stat("/a").await;
    assert!(new.pzxid > old.pzxid, "{b}");
    let expected = Stat { pzxid: new.pzxid, cversion: 2, num_children: 0, ..old };
    assert_eq!(new, expected, "{b}");
}

pub async fn the_child_version_counts_creates_and_deletes(b: Bench) {
    b.make("/a", "").await;
    for name in ["/a/1", "/a/2", "/a/3"] {
        b.make(name, "").await;
    }
    b.delete("/a/2").await;
    let stat = b.stat("/a").await;
    assert_eq!((stat.cversion, stat.num_children), (4, 2), "{b}");
}

pub async fn changes_of_a_child_do_not_affect_its_parent(b: Bench) {
    b.make("/a", "").await;
    b.make("/a/c", "").await;
    let before = b.stat("/a").await;
    b.set("/a/c", "x").await;
    b.ok(b.conn.set_acl(b.at("/a/c"), Acl::open(), Version::Any).await);
    b.make("/a/c/grandchild", "").await;
    b.delete("/a/c/grandchild").await;
    assert_eq!(b.stat("/a").await, before, "{b}");
}

pub async fn a_refused_write_changes_no_stat(b: Bench) {
    b.make("/a", "").await;
    let before = b.stat("/a").await;
    let wrong = Version::Exact(7);
    assert!(b.conn.set(b.at("/a"), "x", wrong).await.is_err(), "{b}");
    assert!(b.conn.set_acl(b.at("/a"), Acl::open(), wrong).await.is_err(), "{b}");
    assert!(b.conn.delete(b.at("/a"), wrong).await.is_err(), "{b}");
    assert!(b.conn.delete(b.at("/a/none"), Version::Any).await.is_err(), "{b}");
    assert_eq!(b.stat("/a").await, before, "{b}");
}

pub async fn the_end_of_a_session_counts_as_deletes(b: Bench) {
    b.make("/a", "").await;
    let other = b.another().await;
    b.ok(other.create(b.at("/a/e"), "", Mode::Ephemeral).await);
    let old = b.stat("/a").await;
    b.ok(other.close().await);
    b.ok(b.conn.sync(b.at("")).await);
    let new = b.stat("/a").await;
    assert!(new.pzxid > old.pzxid, "{b}");
    assert_eq!((new.cversion, new.num_children), (2, 0), "{b}");
}

pub async fn transaction_ids_grow_with_every_write(b: Bench) {
    let mut last = b.make("/a", "").await.czxid;
    for n in 0..10 {
        let next = if n % 2 == 0 {
            b.set("/a", "x").await.mzxid
        } else {
            b.make(&format!("/{n}"), "").await.czxid
        };
        assert!(next > last, "{b}: {next} after {last}");
        last = next;
    }
}

pub async fn all_reads_return_the_same_stat(b: Bench) {
    b.make("/a", "data").await;
    b.make("/a/c", "").await;
    let stat = b.stat("/a").await;
    assert_eq!(b.ok(b.conn.get(b.at("/a")).await).stat, stat, "{b}");
    assert_eq!(b.ok(b.conn.children(b.at("/a")).await).stat, stat, "{b}");
    assert_eq!(b.ok(b.conn.acl(b.at("/a")).await).1, stat, "{b}");
    let (node, _watch) = b.ok(b.conn.get_watch(b.at("/a")).await);
    let (children, _watch) = b.ok(b.conn.children_watch(b.at("/a")).await);
    let (exists, _watch) = b.ok(b.conn.exists_watch(b.at("/a")).await);
    assert_eq!([node.stat, children.stat, exists.unwrap()], [stat; 3], "{b}");
}

pub async fn all_sessions_see_the_same_stat(b: Bench) {
    b.make("/a", "data").await;
    let set = b.set("/a", "other").await;
    let other = b.another().await;
    b.ok(other.sync(b.at("")).await);
    assert_eq!(b.ok(other.exists(b.at("/a")).await), Some(set), "{b}");
}
