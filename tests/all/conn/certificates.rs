//! Views and calls outlast a certificate file that is being replaced.

use std::time::Duration;

use zkcells::conn::plumbing::{Op, Request};
use zkcells::view::{State, TreeView, ViewOptions};
use zkcells::{Conn as _, ConnExt as _, ErrorKind, Mode, ZkPath, tree};

use crate::support::tls_front::TlsSite;
use crate::support::{soon, until};

#[tokio::test]
async fn a_view_that_starts_without_the_certificate_file_recovers() {
    let site = TlsSite::start().await;
    tree::ensure_path(&site.server.ensemble().connect(), "/ns/web").await.unwrap();
    site.rename("ca.pem", "away.pem");
    let view = TreeView::new(site.conn.clone(), "/ns", ViewOptions::default()).unwrap();
    let err = soon("the error", view.ready()).await.unwrap_err();
    assert!(err.to_string().contains("ca.pem cannot be read"), "{err}");
    assert!(matches!(view.state(), State::Down(Some(_))), "{view:?}");
    site.rename("away.pem", "ca.pem");
    until("the nodes", || async { view.get("/ns/web").is_some() }).await;
}

#[tokio::test]
async fn calls_wait_for_a_certificate_file_that_was_there_before() {
    let site = TlsSite::start().await;
    let view = TreeView::new(site.conn.clone(), "/a", ViewOptions::default()).unwrap();
    soon("the view", view.ready()).await.unwrap();
    let session = site.conn.session("/").await.unwrap();
    site.rename("ca.pem", "away.pem");
    site.server.expire(session.id());
    crate::support::broken(&session).await;
    until("a failed dial", || async {
        let request = Request::new(Op::Sync, ZkPath::root());
        let err =
            site.conn.call(request.with_timeout(Duration::from_millis(50))).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NotSent, "{err}");
        err.to_string().contains("ca.pem cannot be read")
    })
    .await;
    site.server.ensemble().connect().create("/a", "", Mode::Persistent).await.unwrap();
    site.rename("away.pem", "ca.pem");
    until("the node", || async { view.get("/a").is_some() }).await;
}
