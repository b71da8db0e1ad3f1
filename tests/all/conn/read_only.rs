//! Reads from a real server in read-only mode, which has lost its quorum.

use std::sync::Arc;
use std::time::Duration;

use zkcells::conn::plumbing::{LeaseFrom, Op, Request};
use zkcells::recipes::Lock;
use zkcells::{
    CacheOptions, CachedConn, Conn as _, ConnExt as _, ErrorKind, Mode, SessionOptions,
    SessionState, Version, ZkConn, ZkPath, tree,
};

use crate::support::read_only::{
    LOCAL_SESSIONS, read_only_allowed, read_only_ensemble, until_error, until_read_only,
};
use crate::support::servers::ask;
use crate::support::{soon, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_session_reads_proves_nothing_and_leaves_for_a_quorum() {
    let ensemble = read_only_ensemble(LOCAL_SESSIONS).await;
    let short = read_only_allowed().with_session_timeout(Duration::from_secs(4));
    let earlier = ZkConn::connect(ensemble.addr(1), short).await.unwrap();
    let ordinary = earlier.session("/").await.unwrap();
    assert!(!ordinary.is_read_only());
    ensemble.kill(2);
    ensemble.kill(3);
    until_read_only(&ensemble).await;

    until_error(&ensemble.addrs(), SessionOptions::default(), "allow_read_only").await;
    let conn = Arc::new(ZkConn::connect(&ensemble.addrs(), read_only_allowed()).await.unwrap());
    let session = conn.session("/").await.unwrap();
    assert!(session.is_read_only() && session.valid_until().is_past());
    for from in [LeaseFrom::LastWrite, LeaseFrom::Check, LeaseFrom::Nothing] {
        let lease = Request::new(Op::lease(from, None), ZkPath::new("/a").unwrap());
        assert_eq!(conn.call(lease).await.unwrap_err().kind(), ErrorKind::ReadOnly, "{from:?}");
    }
    assert_eq!(conn.sync("/").await.unwrap_err().kind(), ErrorKind::ReadOnly);
    assert_eq!(conn.set("/a", "", Version::Any).await.unwrap_err().kind(), ErrorKind::ReadOnly);
    // These would succeed without a write, on the evidence of a read that may be stale.
    let unchanged = conn.retry_change("/a", Mode::Persistent, |_| Ok(Some("old"))).await;
    let ensured = tree::ensure_path(&*conn, "/a").await;
    let kinds = [unchanged.map(drop), ensured].map(|result| result.map_err(|err| err.kind()));
    assert_eq!(kinds, [Err(ErrorKind::ReadOnly); 2]);
    let lock = Lock::new(conn.clone(), "/lock");
    assert_eq!(lock.acquire().await.unwrap_err().kind(), ErrorKind::ReadOnly);
    let cached = CachedConn::new(ZkConn::clone(&conn), CacheOptions::default());
    soon("the cache", cached.watched("/a")).await;
    assert_eq!(cached.get("/a").await.unwrap().data, "old");

    // A connection from before the outage gives up its session.
    until("a read", || async { earlier.get("/a").await.is_ok() }).await;
    assert_eq!(ordinary.state(), SessionState::Expired);

    // The other servers form a quorum, while the first stays read-only.
    ensemble.cut_from_peers(1);
    ensemble.restart(2);
    ensemble.restart(3);
    assert_eq!(soon("the end of the session", session.lost()).await, SessionState::Expired);
    let writer = ZkConn::new(ensemble.addr(2), SessionOptions::default()).unwrap();
    until("a write", || async { writer.set("/a", "new", Version::Any).await.is_ok() }).await;
    until("the new data", || async { cached.get("/a").await.is_ok_and(|node| node.data == "new") })
        .await;
    drop(lock.acquire().await.unwrap());
    assert_eq!(soon("the mode", ask(ensemble.addr(1), "isro")).await, "ro");

    // The only server of this connection closes it when it joins the quorum.
    assert_eq!(earlier.get("/a").await.unwrap().data, "old");
    ensemble.join_peers(1);
    until("a write", || async { earlier.set("/a", "newer", Version::Any).await.is_ok() }).await;
}

#[tokio::test]
async fn a_read_only_server_without_local_sessions_is_explained() {
    let ensemble = read_only_ensemble("").await;
    ensemble.kill(2);
    ensemble.kill(3);
    until_read_only(&ensemble).await;
    until_error(ensemble.addr(1), read_only_allowed(), "localSessionsEnabled=true").await;
}
