//! Requests are sent in the order of the calls, however the replies are awaited.
//!
//! `contract_suite!` turns each public function into a test.

use std::time::Duration;

use zkcells::{ConnExt as _, ErrorKind, EventKind, Mode, Multi, ScopedConn, Version};

use super::Bench;

/// More than a connection sends at once.
const MANY: usize = 300;

pub async fn many_creates_are_numbered_in_the_order_of_the_calls(b: Bench) {
    let calls: Vec<_> = (0..MANY)
        .map(|_| b.conn.create(b.at("/n-"), "", Mode::PersistentSequential).start())
        .collect();
    for (n, call) in calls.into_iter().enumerate() {
        let (path, _) = b.ok(call.await);
        assert_eq!(path.name(), format!("n-{n:010}"), "{b}");
    }
}

pub async fn replies_may_be_awaited_in_any_order(b: Bench) {
    let calls: Vec<_> = (0..MANY)
        .map(|_| b.conn.create(b.at("/n-"), "", Mode::PersistentSequential).start())
        .collect();
    for (n, call) in calls.into_iter().enumerate().rev() {
        let (path, _) = b.ok(call.await);
        assert_eq!(path.name(), format!("n-{n:010}"), "{b}");
    }
}

pub async fn a_read_sees_the_write_called_before_it(b: Bench) {
    b.make("/a", "zero").await;
    // Each turn waits for the last, which is slow on a busy machine if mirrors confirm it.
    for n in 0..MANY / 10 {
        let data = n.to_string();
        let set = b.conn.set(b.at("/a"), &data, Version::Any).start();
        let get = b.conn.get(b.at("/a")).start();
        assert_eq!(b.ok(get.await).data, data, "{b}");
        b.ok(set.await);
    }
}

pub async fn a_read_does_not_see_the_write_called_after_it(b: Bench) {
    b.make("/a", "old").await;
    let get = b.conn.get(b.at("/a")).start();
    let set = b.conn.set(b.at("/a"), "new", Version::Any).start();
    b.ok(set.await);
    assert_eq!(b.ok(get.await).data, "old", "{b}");
}

pub async fn writes_apply_in_the_order_of_the_calls(b: Bench) {
    b.make("/a", "").await;
    let calls: Vec<_> = (0..100)
        .map(|n| b.conn.set(b.at("/a"), n.to_string(), Version::Exact(n)).start())
        .collect();
    for call in calls {
        b.ok(call.await);
    }
    assert_eq!(b.data("/a").await, "99", "{b}");
}

pub async fn operations_of_all_kinds_keep_their_order(b: Bench) {
    let path = b.at("/a");
    let create = b.conn.create(&path, "1", Mode::Persistent).start();
    let exists = b.conn.exists(&path).start();
    let multi = b.conn.multi(Multi::new().set(&path, "2", Version::Exact(0))).start();
    let get = b.conn.get(&path).start();
    let children = b.conn.children(b.at("")).start();
    let delete = b.conn.delete(&path, Version::Exact(1)).start();
    let gone = b.conn.exists(&path).start();
    let again = b.conn.create(&path, "3", Mode::Persistent).start();
    assert!(b.ok(gone.await).is_none(), "{b}");
    assert!(b.ok(exists.await).is_some(), "{b}");
    assert_eq!(b.ok(get.await).data, "2", "{b}");
    assert_eq!(b.ok(children.await).names, ["a"], "{b}");
    b.ok(create.await);
    b.ok(multi.await);
    b.ok(delete.await);
    b.ok(again.await);
    assert_eq!(b.data("/a").await, "3", "{b}");
}

pub async fn a_refused_call_does_not_delay_the_next(b: Bench) {
    let refused = b.conn.get(b.at("/none")).start();
    let create = b.conn.create(b.at("/a"), "", Mode::Persistent).start();
    b.ok(create.await);
    b.refused(refused.await, ErrorKind::NoNode);
}

pub async fn a_watch_is_set_in_the_order_of_the_calls(b: Bench) {
    b.make("/a", "").await;
    let first = b.conn.set(b.at("/a"), "first", Version::Any).start();
    let watched = b.conn.get_watch(b.at("/a")).start();
    let second = b.conn.set(b.at("/a"), "second", Version::Any).start();
    let (node, watch) = b.ok(watched.await);
    assert_eq!(node.data, "first", "{b}");
    assert_eq!(b.fires(watch).await, EventKind::DataChanged, "{b}");
    b.ok(first.await);
    b.ok(second.await);
}

pub async fn sync_shows_writes_confirmed_to_others(b: Bench) {
    let other = b.another().await;
    b.make("/a", "").await;
    for n in 0..50 {
        let data = n.to_string();
        b.set("/a", &data).await;
        b.ok(other.sync(b.at("/a")).await);
        assert_eq!(b.ok(other.get(b.at("/a")).await).data, data, "{b}");
    }
}

pub async fn sync_needs_no_node(b: Bench) {
    b.ok(b.conn.sync(b.at("/none")).await);
    b.ok(b.conn.sync(b.at("/none/below")).await);
}

pub async fn sync_changes_nothing(b: Bench) {
    b.make("/a", "").await;
    let before = b.stat("/a").await;
    b.ok(b.conn.sync(b.at("/a")).await);
    assert_eq!(b.stat("/a").await, before, "{b}");
    assert_eq!(b.ok(b.conn.children(b.at("")).await).names, ["a"], "{b}");
}

pub async fn a_write_behind_one_that_was_not_sent_is_not_sent(b: Bench) {
    b.make("/data", "old").await;
    b.make("/ready", "old").await;
    let impatient = ScopedConn::new(b.conn.clone()).with_timeout(Duration::ZERO);
    let data = impatient.set(b.at("/data"), "new", Version::Any).start();
    let ready = b.conn.set(b.at("/ready"), "new", Version::Any).start();
    b.refused(ready.await, ErrorKind::NotSent);
    b.refused(data.await, ErrorKind::NotSent);
    assert_eq!(b.data("/ready").await, "old", "{b}");
    b.set("/ready", "later").await;
}
