//! Views, DNS zones and calls outlast a certificate file that is being replaced.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::Command;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, crypto};
use zkcells::conn::plumbing::{Op, Request};
use zkcells::naming::{Service, ServiceEntry};
use zkcells::view::{State, TreeView, ViewOptions};
use zkcells::{
    Cells, Conn as _, ConnExt as _, ErrorKind, Mode, SessionOptions, Tls, Version, ZkConn, ZkPath,
    naming,
};
use zkcells_server::dns::{Answer, Kind, Zone, ZoneOptions};
use zkcells_test_server::Server;

use crate::support::command::zk;
use crate::support::secured::Authority;
use crate::support::tls_front::tls_front;
use crate::support::{soon, until};

/// An in-memory server behind TLS, and a client that has not connected yet.
struct Site {
    server: Server,
    authority: Authority,
    address: SocketAddr,
    conn: Arc<ZkConn>,
}

impl Site {
    async fn start() -> Site {
        let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
        let authority = Authority::new();
        authority.issue("server", &["127.0.0.1"], 2100);
        let certificate = CertificateDer::from_pem_file(authority.file("server.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(authority.file("server.key")).unwrap();
        #[expect(deprecated, reason = "the client uses this provider, too")]
        let provider = Arc::new(crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key);
        let address = tls_front(server.address(), config.unwrap()).await;
        let tls = Tls::default().with_ca(authority.file("ca.pem"));
        let conn = ZkConn::new(&address.to_string(), SessionOptions::default().with_tls(tls));
        Site { server, authority, address, conn: Arc::new(conn.unwrap()) }
    }

    fn rename(&self, from: &str, to: &str) {
        std::fs::rename(self.authority.file(from), self.authority.file(to)).unwrap();
    }
}

#[tokio::test]
async fn a_view_and_a_zone_that_start_without_the_certificate_file_recover() {
    let site = Site::start().await;
    let web = Service::from([ServiceEntry::address("10.0.0.1".parse().unwrap())]);
    naming::write(&site.server.ensemble().connect(), "/ns/web", &web, Version::Any).await.unwrap();
    site.rename("ca.pem", "away.pem");
    let view = TreeView::new(site.conn.clone(), "/ns", ViewOptions::default()).unwrap();
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let zone = Zone::new(site.conn.clone(), &cells, "zk", "/ns", ZoneOptions::default()).unwrap();
    let err = soon("the error", view.ready()).await.unwrap_err();
    assert!(err.to_string().contains("ca.pem cannot be read"), "{err}");
    soon("the end of the wait", zone.ready()).await;
    assert!(matches!(view.state(), State::Down(Some(_))), "{view:?}");
    site.rename("away.pem", "ca.pem");
    until("the nodes", || async { view.get("/ns/web").is_some() }).await;
    until("the name", || async { matches!(zone.answer("web.zk", Kind::A), Answer::Records(_)) })
        .await;
}

#[tokio::test]
async fn calls_wait_for_a_certificate_file_that_was_there_before() {
    let site = Site::start().await;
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

/// Reads `output` up to a line that contains `part`.
async fn line_with(output: &mut (impl AsyncRead + Unpin), part: &str) {
    let mut lines = BufReader::new(output).lines();
    soon(part, async { while !lines.next_line().await.unwrap().unwrap().contains(part) {} }).await;
}

#[tokio::test]
async fn watch_and_serve_print_why_a_certificate_file_causes_an_outage() {
    let serve = "gateway --port 0 --dns 127.0.0.1:0 --dns-zone zk=/ns";
    for (args, ready) in [("watch /ns", "live"), (serve, "dns on")] {
        let site = Site::start().await;
        let mut command = Command::from(zk());
        command.args(["--server", &site.address.to_string(), "--tls-ca"]);
        command.arg(site.authority.file("ca.pem")).args(args.split(' '));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        line_with(child.stdout.as_mut().unwrap(), ready).await;
        site.rename("ca.pem", "away.pem");
        // A connection that was opened before may reach the server only now.
        let cuts = until("the reason", || async {
            site.server.cut();
            false
        });
        tokio::select! {
            () = line_with(child.stderr.as_mut().unwrap(), "ca.pem cannot be read") => {}
            () = cuts => {}
        }
    }
}
