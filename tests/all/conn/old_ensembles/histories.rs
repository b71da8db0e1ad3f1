//! A zxid is evidence only within the history that it came from.

use zkcells::fault::OpKind;
use zkcells::{Conn, ConnExt as _, ErrorKind, MemoryConn, Mode, Version};
use zkcells_testkit::proxy::FaultProxy;
use zkcells_testkit::servers::Ensemble;

use crate::support::clients::{PATIENT, connect};
use crate::support::{LIMIT, broken};

/// Sets `path`, which has version 0. The reply must be about to be lost.
async fn assert_set_once(conn: &dyn Conn, path: &str) {
    let set = conn.set(path, "new", Version::Any).await;
    assert_eq!(conn.get(path).await.unwrap().stat.version, 1);
    let err = set.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::OutcomeUnknown);
    assert!(err.to_string().contains("has the same data"), "{err}");
}

async fn raise_zxid(conn: &dyn Conn) {
    for _ in 0..50 {
        conn.set("/a", "lost", Version::Any).await.unwrap();
    }
}

#[tokio::test]
async fn zxids_from_before_a_restore_do_not_repeat_a_write_in_memory() {
    let conn = MemoryConn::new();
    conn.create("/a", "", Mode::Persistent).await.unwrap();
    let snapshot = conn.ensemble().snapshot();
    raise_zxid(&conn).await;
    conn.ensemble().restore(&snapshot);
    conn.swallow_reply(OpKind::Set);
    assert_set_once(&conn, "/a").await;
}

/// The copy has the session, so the client sees only a reconnect.
#[tokio::test]
async fn zxids_from_before_a_restore_do_not_repeat_a_write() {
    let ensemble = Ensemble::start(1).await.unwrap();
    let proxy = FaultProxy::start(ensemble.addr(1)).await.unwrap();
    let conn = connect(&proxy.addr(), PATIENT).await;
    let session = conn.session("/").await.unwrap();
    conn.create("/a", "", Mode::Persistent).await.unwrap();
    ensemble.back_up(1);
    raise_zxid(&conn).await;
    ensemble.restore(1);
    broken(&session).await;
    conn.until_ready("/", LIMIT).await.unwrap();
    proxy.swallow_reply(OpKind::Set);
    assert_set_once(&conn, "/a").await;
}
