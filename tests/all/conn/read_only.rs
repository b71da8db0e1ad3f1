//! Reads from a real server in read-only mode, which has lost its quorum.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use zkcells::conn::plumbing::{LeaseFrom, Op, Request};
use zkcells::recipes::Lock;
use zkcells::{
    CacheOptions, CachedConn, CellName, Cells, Conn as _, ConnExt as _, ErrorKind, Mode,
    ScopedConn, SessionOptions, SessionState, Version, ZkConn, ZkPath,
};
use zkcells_server::Gateway;
use zkcells_testkit::servers::Ensemble;

use crate::support::command::{Workdir, done};
use crate::support::{soon, until};

fn allowed() -> SessionOptions {
    SessionOptions::default().with_read_only_allowed()
}

/// Starts three servers with the node `/a`.
async fn ensemble(settings: &str) -> Ensemble {
    let ensemble = Ensemble::start_with(3, "-Dreadonlymode.enabled=true", settings).await.unwrap();
    until("a write", || async {
        let conn = ZkConn::new(ensemble.addr(1), SessionOptions::default()).unwrap();
        conn.create("/a", "old", Mode::Persistent).await.is_ok() || conn.get("/a").await.is_ok()
    })
    .await;
    ensemble
}

async fn until_read_only(ensemble: &Ensemble) {
    until("read-only mode", || async { ensemble.ask(1, "isro").await.as_deref() == Some("ro") })
        .await;
}

/// Waits until a read from `address` fails with an error that contains `text`.
async fn until_error(address: &str, options: SessionOptions, text: &str) {
    let conn = ScopedConn::new(ZkConn::new(address, options).unwrap())
        .with_timeout(Duration::from_secs(1));
    until(text, || async { conn.get("/a").await.unwrap_err().to_string().contains(text) }).await;
}

const LOCAL_SESSIONS: &str = "localSessionsEnabled=true\nlocalSessionsUpgradingEnabled=true\n";

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_session_reads_proves_nothing_and_leaves_for_a_quorum() {
    let ensemble = ensemble(LOCAL_SESSIONS).await;
    let short = allowed().with_session_timeout(Duration::from_secs(4));
    let earlier = ZkConn::connect(ensemble.addr(1), short).await.unwrap();
    let ordinary = earlier.session("/").await.unwrap();
    assert!(!ordinary.is_read_only());
    ensemble.kill(2);
    ensemble.kill(3);
    until_read_only(&ensemble).await;

    until_error(&ensemble.addrs(), SessionOptions::default(), "allow_read_only").await;
    let conn = Arc::new(ZkConn::connect(&ensemble.addrs(), allowed()).await.unwrap());
    let session = conn.session("/").await.unwrap();
    assert!(session.is_read_only() && session.valid_until().is_past());
    for from in [LeaseFrom::LastWrite, LeaseFrom::Check, LeaseFrom::Nothing] {
        let lease = Request::new(Op::lease(from, None), ZkPath::new("/a").unwrap());
        assert_eq!(conn.call(lease).await.unwrap_err().kind(), ErrorKind::ReadOnly, "{from:?}");
    }
    assert_eq!(conn.sync("/").await.unwrap_err().kind(), ErrorKind::ReadOnly);
    assert_eq!(conn.set("/a", "", Version::Any).await.unwrap_err().kind(), ErrorKind::ReadOnly);
    let lock = Lock::new(conn.clone(), "/lock");
    assert_eq!(lock.acquire().await.unwrap_err().kind(), ErrorKind::ReadOnly);
    let cached = CachedConn::new(ZkConn::clone(&conn), CacheOptions::default());
    soon("the cache", cached.watched("/a")).await;
    assert_eq!(cached.get("/a").await.unwrap().data, "old");

    // A connection from before the outage gives up its session.
    until("a read", || async { earlier.get("/a").await.is_ok() }).await;
    assert_eq!(ordinary.state(), SessionState::Expired);

    let cell =
        json!({ "nyc": { "addrs": ensemble.addrs(), "root": "/", "allow_read_only": true } });
    let dir = Workdir::new(&cell.to_string());
    assert_eq!(dir.run(&["cat", "/zk/nyc/a"]), done("old"));
    assert!(dir.run(&["cells"]).1.contains(" read-only "));
    let with_flag = ["--server", ensemble.addr(1), "--allow-read-only"];
    assert_eq!(dir.run(&[&with_flag[..], &["cat", "/a"]].concat()), done("old"));
    let (code, _, errors) = dir.run(&[&with_flag[..], &["backup", "/", "-o", "all.zst"]].concat());
    assert_eq!(code, Some(3), "{errors}");
    assert!(
        errors.contains("inconsistent backup") && errors.contains("read-only mode"),
        "{errors}"
    );

    // A gateway passes on a read-only session only if the client allows it.
    let cells = Cells::builder().config_json(cell.to_string()).build().unwrap();
    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let port = gateway.bind_cell(&CellName::new("nyc").unwrap(), "127.0.0.1:0").await.unwrap();
    until_error(&port.to_string(), SessionOptions::default(), "no server reached").await;
    let relayed = ZkConn::new(&port.to_string(), allowed()).unwrap();
    until("a relayed read", || async { relayed.get("/a").await.is_ok() }).await;
    assert!(relayed.session("/").await.unwrap().is_read_only());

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
    assert_eq!(ensemble.ask(1, "isro").await.as_deref(), Some("ro"));

    // The only server of this connection closes it when it joins the quorum.
    assert_eq!(earlier.get("/a").await.unwrap().data, "old");
    ensemble.join_peers(1);
    until("a write", || async { earlier.set("/a", "newer", Version::Any).await.is_ok() }).await;
}

#[tokio::test]
async fn a_read_only_server_without_local_sessions_is_explained() {
    let ensemble = ensemble("").await;
    ensemble.kill(2);
    ensemble.kill(3);
    until_read_only(&ensemble).await;
    until_error(ensemble.addr(1), allowed(), "localSessionsEnabled=true").await;
}
