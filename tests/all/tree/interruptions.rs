//! Operations on subtrees continue after a lost request or a lost reply.

use std::sync::atomic::Ordering;

use zkcells::{
    ConnExt as _, ErrorKind, MemoryConn, MemoryEnsemble, Mode, SessionOptions, Version, ZkConn,
    tree,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{FaultProxy, OpKind};

use crate::support::lossy::{
    FATES, Fate, assert_gives_up, assert_stops_in_another_ensemble, fill, lossy, nth_write,
};
use crate::support::servers::nyc;

#[tokio::test]
async fn remove_all_deletes_and_counts_each_node_whichever_write_is_lost() {
    for lost in 0..5 {
        for fate in FATES {
            let conn = MemoryConn::new();
            fill(&conn, "/a", 1200, "").await;
            let (is_lost, writes) = nth_write(lost);
            let conn = lossy(conn, fate, is_lost, |_| {});
            let removed = tree::remove_all(&conn, "/a").await.unwrap();
            assert_eq!(removed, 1204, "write {lost}, {fate:?}");
            assert_eq!(conn.exists("/a").await.unwrap(), None);
            assert!(writes.load(Ordering::Relaxed) > lost);
        }
    }
}

#[tokio::test]
async fn remove_all_leaves_a_tree_that_replaces_the_deleted_one() {
    for (old, lost) in [(r#"{"/a": ""}"#, 0), (r#"{"/a/b": ""}"#, 1)] {
        let conn = MemoryEnsemble::from_json(old).unwrap().connect();
        let conn = lossy(conn, Fate::Applied, nth_write(lost).0, |other| {
            drop(other.create("/a", "", Mode::Persistent).start());
            drop(other.create("/a/b", "theirs", Mode::Persistent).start());
        });
        assert_eq!(tree::remove_all(&conn, "/a").await.unwrap(), lost + 1);
        assert_eq!(conn.get("/a/b").await.unwrap().data, "theirs");
    }
}

#[tokio::test]
async fn ensure_path_creates_the_path_whichever_write_is_lost() {
    for lost in 0..2 {
        for fate in FATES {
            let conn = lossy(MemoryConn::new(), fate, nth_write(lost).0, |_| {});
            tree::ensure_path(&conn, "/a/b/c").await.unwrap();
            assert!(conn.exists("/a/b/c").await.unwrap().is_some());
        }
    }
}

#[tokio::test]
async fn an_operation_gives_up_if_each_write_is_lost() {
    assert_gives_up(async |conn| tree::ensure_path(conn, "/new").await).await;
    assert_gives_up(async |conn| tree::remove_all(conn, "/a").await.map(drop)).await;
}

#[tokio::test]
async fn an_operation_does_not_continue_in_another_ensemble() {
    assert_stops_in_another_ensemble(async |conn| tree::remove_all(conn, "/b/c").await.map(drop))
        .await;
}

#[tokio::test]
async fn a_lost_write_is_not_sent_again_in_a_later_session() {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let conn = ZkConn::new(&proxy.addr(), SessionOptions::default()).unwrap();
    let conn = zkcells::ScopedConn::new(conn).with_timeout(crate::support::LIMIT);
    let (path, _) = conn.create(format!("/{}", fresh_root()), "", Mode::Persistent).await.unwrap();
    proxy.refuse();
    proxy.drop_request(OpKind::Delete);
    let deleted = conn.delete(&path, Version::Any).start();
    proxy.until(|counts| counts.refused > 0).await;
    proxy.give_another_session();
    proxy.accept();
    assert_eq!(deleted.await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert!(conn.exists(&path).await.unwrap().is_some());
}
