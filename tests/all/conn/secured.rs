//! Connections with TLS and SASL to a real server, and what goes wrong with them.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use zkcells::{
    Auth, Conn, ConnExt as _, Error, ErrorKind, Mode, Pending, Secret, SessionOptions, Tls, ZkConn,
    ZkPath,
};
use zkcells_testkit::contract::Subject;
use zkcells_testkit::contract_suite;

use crate::support::own_process::in_own_process;
use crate::support::secured::{DIGESTS, PASSWORD, Secured};

/// An ensemble that is reached through TLS.
struct Encrypted;

impl Subject for Encrypted {
    fn connect(&self, auth: Vec<Auth>) -> Pending<Arc<dyn Conn>> {
        Pending::new(async move {
            let server = Secured::shared().await;
            // A client certificate would be one more identity.
            let tls = Tls::default().with_ca(server.file("ca.pem"));
            let options = SessionOptions::default().with_tls(tls);
            let options = auth.into_iter().fold(options, SessionOptions::with_auth);
            let address = server.address.to_string();
            let mut conn = ZkConn::connect(&address, options.clone()).await;
            // On a busy machine, the server may not complete a handshake within the deadline of one connect.
            for _ in 0..10 {
                if conn.as_ref().is_err_and(|err| err.kind() == ErrorKind::NotSent) {
                    conn = ZkConn::connect(&address, options.clone()).await;
                }
            }
            Ok(Arc::new(conn?) as Arc<dyn Conn>)
        })
    }

    fn top(&self) -> ZkPath {
        ZkPath::root()
    }
}

contract_suite!(encrypted, Encrypted);

async fn connect(server: &Secured, tls: Tls) -> Result<ZkConn, Error> {
    let address = format!("localhost:{}", server.address.port());
    ZkConn::connect(&address, SessionOptions::default().with_tls(tls)).await
}

/// Asserts that a connection fails at once, and reports why.
async fn assert_refused(server: &Secured, tls: Tls, why: &str) {
    let start = Instant::now();
    let err = connect(server, tls).await.expect_err("a connection");
    let text = format!("{err}: {}", err.detail().unwrap_or_default());
    assert!(text.contains(why), "{text}");
    assert_eq!(err.kind(), ErrorKind::AuthFailed, "{text}");
    assert!(start.elapsed() < Duration::from_secs(8), "it retried: {text}");
}

#[tokio::test]
async fn unknown_authority_is_named() {
    let server = Secured::shared().await;
    let other = crate::support::secured::Authority::new();
    let tls = server.tls().with_ca(other.file("ca.pem"));
    assert_refused(server, tls, "its certificate is not signed by a CA").await;
}

#[tokio::test]
async fn wrong_server_name_is_named() {
    let server = Secured::shared().await;
    assert_refused(server, server.tls().with_server_name("zk.example"), "not for zk.example").await;
}

#[tokio::test]
async fn missing_client_certificate_is_named_and_server_name_replaces_the_host() {
    let server = Secured::start(&["zk.example"], 2100, "need").await;
    assert_refused(&server, server.tls(), "is for zk.example, not for localhost").await;
    let conn = connect(&server, server.tls().with_server_name("zk.example")).await.unwrap();
    conn.get("/").await.unwrap();
    let tls = Tls::default().with_ca(server.file("ca.pem")).with_server_name("zk.example");
    assert_refused(&server, tls, "requires a client certificate").await;
}

#[tokio::test]
async fn expired_certificate_is_named() {
    let server = Secured::start(&["localhost"], 2020, "want").await;
    assert_refused(&server, server.tls(), "has expired").await;
}

#[tokio::test]
async fn unusable_files_are_named() {
    let server = Secured::shared().await;
    let missing = server.tls().with_ca("/nonexistent/ca.pem");
    assert_refused(server, missing, "/nonexistent/ca.pem cannot be read").await;
    let no_key = server.tls().with_identity(server.file("client.pem"), server.file("ca.pem"));
    assert_refused(server, no_key, "ca.pem: it has no private key").await;
    let encrypted = server.file("encrypted.key");
    std::fs::write(&encrypted, "-----BEGIN ENCRYPTED PRIVATE KEY-----\n").unwrap();
    let encrypted = server.tls().with_identity(server.file("client.pem"), encrypted);
    assert_refused(server, encrypted, "encrypted.key: its PEM is damaged").await;
}

#[tokio::test]
async fn tls_to_a_plain_port_and_plain_text_to_a_tls_port_are_named() {
    let server = Secured::shared().await;
    let options = SessionOptions::default().with_tls(server.tls());
    // It may be a server that restarts behind a proxy.
    let options = options.with_give_up_after(Duration::ZERO);
    let err = ZkConn::connect(&server.ensemble.addrs(), options).await.unwrap_err();
    assert!(err.detail().unwrap().contains("is its port for TLS?"), "{err}");
    let address = server.address.to_string();
    let err = ZkConn::connect(&address, SessionOptions::default()).await.unwrap_err();
    assert!(err.detail().unwrap().contains("this port is for TLS"), "{err}");
}

#[tokio::test]
async fn replaced_certificates_are_used_by_new_connections() {
    let server = Secured::shared().await;
    let tls = Tls::default()
        .with_ca(server.file("ca.pem"))
        .with_identity(server.file("rotated.pem"), server.file("rotated.key"));
    server.authority().issue("rotated", &["client"], 2100);
    let before = connect(server, tls.clone()).await.unwrap();
    // An expired certificate takes its place.
    server.authority().issue("rotated", &["client"], 2020);
    before.get("/").await.unwrap();
    let err = connect(server, tls.clone()).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::AuthFailed);
    server.authority().issue("rotated", &["client"], 2100);
    connect(server, tls).await.unwrap().get("/").await.unwrap();
    assert_eq!(before.session("/").await.unwrap().generation(), 1);
}

#[tokio::test]
async fn sasl_authenticates_and_a_wrong_password_fails_at_once() {
    let server = Secured::shared().await;
    let auth = |password| Auth::new("sasl", Secret::new(format!("alice:{password}")));
    let options = |password| SessionOptions::default().with_auth(auth(password));
    let addrs = server.ensemble.addrs();
    let conn = ZkConn::connect(&addrs, options(PASSWORD)).await.unwrap();
    let acl = vec![zkcells::Acl::creator(zkcells::Perms::ALL)];
    let node = zkcells::CreateOptions::from(Mode::Ephemeral).with_acl(acl);
    let path = format!("/{}", zkcells_testkit::cells::fresh_root());
    conn.create(&path, "", node).await.unwrap();
    assert_eq!(conn.acl(&path).await.unwrap().0[0].to_string(), "sasl:alice rwdca");
    let err = ZkConn::connect(&addrs, options("wrong")).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::AuthFailed);
}

/// Everything that was logged.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl log::Log for Log {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = format!("{} {}\n", record.target(), record.args());
        self.0.lock().unwrap().extend(line.into_bytes());
    }

    fn flush(&self) {}
}

impl Log {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned()
    }
}

/// Uses secrets in the library. Returns what values and errors print.
async fn use_secrets(server: &Secured) -> String {
    let sasl = |password| Auth::new("sasl", Secret::new(format!("alice:{password}")));
    let options = SessionOptions::default().with_tls(server.tls()).with_auth(sasl(PASSWORD));
    let digests = DIGESTS.map(|(user, password)| Auth::digest(user, password));
    let options = digests.into_iter().fold(options, SessionOptions::with_auth);
    let mut printed = format!("{options:?} {options:#?}");

    let address = server.address.to_string();
    let conn = ZkConn::connect(&address, options.clone()).await.unwrap();
    let path = format!("/{}", zkcells_testkit::cells::fresh_root());
    let acl = vec![zkcells::Acl::creator(zkcells::Perms::ALL)];
    let node = zkcells::CreateOptions::from(Mode::Persistent).with_acl(acl.clone());
    conn.create(&path, "", node).await.unwrap();
    conn.set_acl(&path, acl, zkcells::Version::Any).await.unwrap();
    printed += &format!("{conn} {conn:?} {:?}", conn.session("/").await.unwrap());
    printed += &format!("{:?} {:?}", conn.acl(&path).await, conn.get(&path).await);
    conn.close().await.unwrap();

    let unknown = Auth::new("nosuch", Secret::new(DIGESTS[0].1));
    let no_key = server.tls().with_identity(server.file("client.key"), server.file("client.key"));
    for wrong in [
        options.clone().with_auth(unknown),
        SessionOptions::default().with_tls(server.tls()).with_auth(sasl(DIGESTS[0].1)),
        options.with_tls(no_key),
    ] {
        let err = ZkConn::connect(&address, wrong).await.unwrap_err();
        printed += &format!("{err} {err:?} {:?}", err.detail());
    }
    printed
}

/// Asserts that no secret is in `log` or `printed`, also not as a list of bytes.
fn assert_no_secrets(server: &Secured, log: &Log, printed: &str) {
    assert_eq!(server.lines_with_secrets(&(log.text() + printed)), [""; 0]);
    // The same search finds secrets that are logged on purpose.
    let secrets = server.secrets();
    for secret in &secrets {
        tracing::trace!("{secret}");
        tracing::trace!("{:?}", secret.as_bytes());
    }
    assert_eq!(server.lines_with_secrets(&log.text()).len(), 2 * secrets.len());
}

#[test]
fn secrets_are_in_no_log_and_no_error() {
    in_own_process(secrets_are_in_no_log_and_no_error, async {
        let log = Log::default();
        let writer = log.clone();
        tracing_subscriber::fmt()
            .with_max_level(tracing::Level::TRACE)
            .with_writer(move || writer.clone())
            .init();
        let server = Secured::shared().await;
        let printed = use_secrets(server).await;
        assert!(log.text().contains("session opened"), "the log is incomplete: {}", log.text());
        assert_no_secrets(server, &log, &printed);
    });
}

#[test]
fn secrets_are_not_in_the_log_of_the_client_crate() {
    in_own_process(secrets_are_not_in_the_log_of_the_client_crate, async {
        let log = Log::default();
        log::set_boxed_logger(Box::new(log.clone())).unwrap();
        log::set_max_level(log::LevelFilter::Trace);
        let server = Secured::shared().await;
        let printed = use_secrets(server).await;
        let is_complete = log.text().contains("zookeeper_client::session");
        assert!(is_complete, "the log is incomplete: {}", log.text());
        assert_no_secrets(server, &log, &printed);
    });
}
