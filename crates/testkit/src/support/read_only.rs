//! Real servers that serve reads after they have lost their quorum.

use std::time::Duration;

use zkcells::{ConnExt as _, Mode, ScopedConn, SessionOptions, ZkConn};

use super::until;
use crate::servers::Ensemble;

pub const LOCAL_SESSIONS: &str = "localSessionsEnabled=true\nlocalSessionsUpgradingEnabled=true\n";

/// The options of a session that accepts a read-only server.
pub fn read_only_allowed() -> SessionOptions {
    SessionOptions::default().with_read_only_allowed()
}

/// Starts three servers with the node `/a`.
pub async fn read_only_ensemble(settings: &str) -> Ensemble {
    let ensemble = Ensemble::start_with(3, "-Dreadonlymode.enabled=true", settings).await.unwrap();
    until("a write", || async {
        let conn = ZkConn::new(ensemble.addr(1), SessionOptions::default()).unwrap();
        conn.create("/a", "old", Mode::Persistent).await.is_ok() || conn.get("/a").await.is_ok()
    })
    .await;
    ensemble
}

/// Waits until server 1 is in read-only mode.
pub async fn until_read_only(ensemble: &Ensemble) {
    until("read-only mode", || async { ensemble.ask(1, "isro").await.as_deref() == Some("ro") })
        .await;
}

/// Waits until a read from `address` fails with an error that contains `text`.
pub async fn until_error(address: &str, options: SessionOptions, text: &str) {
    let conn = ScopedConn::new(ZkConn::new(address, options).unwrap())
        .with_timeout(Duration::from_secs(1));
    until(text, || async { conn.get("/a").await.unwrap_err().to_string().contains(text) }).await;
}
