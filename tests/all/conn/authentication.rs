//! SASL with servers that require it or ignore it. Kerberos is in `tests/long.d/kerberos`.

use serde_json::{Value, json};
use tempfile::TempDir;
use zkcells::{
    Auth, Cells, ConnExt as _, ErrorKind, EventKind, Identity, Mode, Secret, SessionOptions,
    TreeEvent, Version, ZkConn,
};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::FaultProxy;
use zkcells_testkit::servers::Ensemble;
use zkcells_wire::OpCode;

use crate::support::servers::nyc;
use crate::support::{LIMIT, disconnect, soon};

fn alice(password: &str) -> SessionOptions {
    let auth = Auth::new("sasl", Secret::new(format!("alice:{password}")));
    SessionOptions::default().with_session_timeout(LIMIT).with_auth(auth)
}

/// Starts a server with the SASL user `alice`, and the Java `properties`.
async fn sasl_server(properties: &str) -> (Ensemble, TempDir) {
    let files = TempDir::new().unwrap();
    let jaas = files.path().join("jaas");
    let module = "org.apache.zookeeper.server.auth.DigestLoginModule";
    std::fs::write(&jaas, format!("Server {{ {module} required user_alice=\"right\"; }};"))
        .unwrap();
    let properties = format!("-Djava.security.auth.login.config={} {properties}", jaas.display());
    (Ensemble::start_with(1, &properties, "").await.unwrap(), files)
}

/// `zookeeper-client` 0.11.2 sends `setWatches` before SASL is done, and such a server then closes the connection.
#[tokio::test]
async fn sessions_and_watches_survive_reconnects_to_a_server_that_requires_sasl() {
    let (server, _files) = sasl_server(
        "-Dzookeeper.sessionRequireClientSASLAuth=true \
         -Dzookeeper.authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
    )
    .await;
    let err = ZkConn::connect(server.addr(1), SessionOptions::default()).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::AuthFailed);
    assert!(err.to_string().contains("requires authentication"), "{err}");

    let proxy = FaultProxy::start(server.addr(1)).await.unwrap();
    let conn = ZkConn::connect(&proxy.addr(), alice("right")).await.unwrap();
    let other = ZkConn::connect(server.addr(1), alice("right")).await.unwrap();
    let session = conn.session("/").await.unwrap();
    conn.create("/own", "", Mode::Ephemeral).await.unwrap();
    conn.create("/tree", "", Mode::Persistent).await.unwrap();
    let mut tree = conn.watch_tree("/tree").await.unwrap();
    for round in 0..5 {
        let (_, watch) = conn.get_watch("/own").await.unwrap();
        disconnect(&proxy, &conn).await;
        proxy.accept();
        conn.sync("/").await.unwrap();
        other.set("/own", "new", Version::Any).await.unwrap();
        assert_eq!(soon("the watch", watch).await.kind, EventKind::DataChanged);
        let child = format!("/tree/{round}");
        other.create(&child, "", Mode::Persistent).await.unwrap();
        loop {
            match soon("the tree watch", tree.next()).await.unwrap() {
                TreeEvent::Changed(event) if event.path.as_str() == child => break,
                _ => {}
            }
        }
    }
    assert_eq!(conn.session("/").await.unwrap().id(), session.id());
    assert!(session.owns(&other.get("/own").await.unwrap().stat));
    assert!(conn.who_am_i("/").await.unwrap().contains(&Identity::new("sasl", "alice")));
    assert!(proxy.log().iter().all(|entry| entry.op != Some(OpCode::SetWatches)));
}

#[tokio::test]
async fn sasl_that_leaves_the_session_anonymous_is_an_error() {
    let (lenient, _files) = sasl_server("-Dzookeeper.allowSaslFailedClients=true").await;
    ZkConn::connect(lenient.addr(1), alice("right")).await.unwrap();
    let memory = Server::memory().bind("127.0.0.1:0").await.unwrap();
    let without_sasl = [nyc(), memory.address().to_string()];
    for address in without_sasl.iter().map(String::as_str).chain([lenient.addr(1)]) {
        let err = ZkConn::connect(address, alice("wrong")).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::AuthFailed, "{err}");
        assert!(err.to_string().contains("SASL left the session anonymous"), "{err}");
    }
}

#[cfg(not(feature = "kerberos"))]
#[tokio::test]
async fn a_build_without_kerberos_reports_the_missing_feature() {
    let options = SessionOptions::default().with_auth(Auth::kerberos());
    let err = ZkConn::connect(&nyc(), options).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::AuthFailed);
    assert!(err.to_string().contains("build zkcells with --features kerberos"), "{err}");
}

#[test]
fn the_configuration_names_the_server_principal_and_no_secret() {
    let read = |auth: Value| {
        let config = json!({ "nyc": { "addrs": "zk", "auth": [auth] } }).to_string();
        let cells = Cells::builder().config_json(config).build().map_err(|err| err.to_string())?;
        Ok::<_, String>(cells.cell(&cells.known()[0]).unwrap().auth)
    };
    assert_eq!(read(json!({ "scheme": "kerberos" })), Ok(vec![Auth::kerberos()]));
    let named = |name| read(json!({ "scheme": "kerberos", "server_principal": name }));
    assert_eq!(named("zk/all"), Ok(vec![Auth::kerberos_for("zk/all").unwrap()]));
    assert!(named("zk/all@EXAMPLE").unwrap_err().contains("[domain_realm]"));
    assert!(named("zk/").unwrap_err().contains("SERVICE/HOST"));
    assert!(read(json!({ "scheme": "kerberos", "file": "keytab" })).unwrap_err().contains("kinit"));
}
