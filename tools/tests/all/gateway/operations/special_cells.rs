//! Cells that are closed or read-only, enforce authentication, or see a client certificate.

use zkcells::{
    Acl, Auth, CreateOptions, ErrorKind, Perms, Secret, SessionOptions, Version, ZkConn,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::servers::Ensemble;

use super::*;
use crate::support::raw::{ALICE, ALICE_ID, delete};
use crate::support::secured::{PASSWORD, Secured};

fn alice() -> Auth {
    Auth::new("digest", Secret::new(ALICE))
}

/// Returns the options of a gateway to `nyc` at `address`, with credentials in its configuration.
fn gateway_with_credentials(address: &str) -> GatewayBuilder {
    let cells = Cells::builder().config_json(json!({ "nyc": whole(address) }).to_string());
    Gateway::builder(
        cells.session_options(SessionOptions::default().with_auth(alice())).build().unwrap(),
    )
    .with_tick(LIMIT / 10)
}

#[tokio::test]
async fn configured_credentials_serve_no_client() {
    let (_server, proxy, direct) = cell().await;
    let own = Acl::digest(Perms::ALL, "alice", "secret");
    direct
        .create("/private", "", CreateOptions::default().with_acl(vec![own.clone()]))
        .await
        .unwrap();
    direct.set_acl("/", vec![own, Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let running = Running::start(gateway_with_credentials(&proxy.addr())).await;
    for (port, root) in running.ports() {
        let read = get(&format!("{root}/private"));
        let replies = RawClient::connect(port).await.pipeline([read.clone(), read]).await;
        assert_eq!(replies, [const { Err(ErrorCode::NO_AUTH) }; 2]);
    }
    let written = RawClient::connect(&running.cell_port).await.call(create("/b")).await;
    assert_eq!(written, Err(ErrorCode::NO_AUTH));
}

#[tokio::test]
async fn sessions_move_in_a_cell_that_enforces_authentication() {
    let settings = "enforce.auth.enabled=true\nenforce.auth.schemes=digest\n";
    let ensemble = Ensemble::start_with(1, "", settings).await.unwrap();
    let options = gateway_with_credentials(ensemble.addr(1));
    let old = Running::start(options.clone()).await;
    let new = Running::start(options).await;
    let refused = RawClient::connect(&old.read_port).await.call(get("/zk/nyc")).await;
    assert_eq!(refused, Err(ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH));
    let mut writer = RawClient::connect(&old.cell_port).await;
    writer.call_all([add_auth("bob:secret"), ephemeral("/e")]).await;
    let mut reader = RawClient::connect(&old.read_port).await;
    reader.call_all([add_auth("bob:secret"), get("/zk/nyc/e")]).await;
    drop(old);
    let mut reader = RawClient::resume(&new.read_port, &reader.session).await.unwrap();
    reader.call_all([add_auth("bob:secret"), get("/zk/nyc/e")]).await;
    let mut writer = RawClient::resume(&new.cell_port, &writer.session).await.unwrap();
    let [_, own] = writer
        .pipeline([add_auth("bob:secret"), Request::GetEphemerals { prefix: "/".into() }])
        .await;
    assert_eq!(own, Ok(Response::GetEphemerals { paths: vec!["/e".into()] }));
}

fn with_sasl() -> SessionOptions {
    SessionOptions::default().with_auth(Auth::new("sasl", Secret::new(format!("alice:{PASSWORD}"))))
}

/// Creates a node with an `auth` entry, and returns the ACL that the servers store.
async fn acl_of_creator(conn: &ZkConn) -> Vec<String> {
    let path = format!("/{}", fresh_root());
    let own = vec![Acl::creator(Perms::ALL)];
    conn.create(&path, "", CreateOptions::from(Mode::Ephemeral).with_acl(own)).await.unwrap();
    conn.acl(&path).await.unwrap().0.iter().map(ToString::to_string).collect()
}

#[tokio::test]
async fn sasl_passes_a_cell_port_and_is_refused_on_the_read_port() {
    let server = Secured::shared().await;
    let running = Running::start(gateway_to(whole(server.ensemble.addr(1)))).await;
    let conn = ZkConn::connect(&running.cell_port, with_sasl()).await.unwrap();
    assert_eq!(acl_of_creator(&conn).await, ["sasl:alice rwdca"]);
    let refused = ZkConn::connect(&running.read_port, with_sasl()).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::AuthFailed);
}

#[tokio::test]
async fn the_certificate_of_the_gateway_gets_into_no_acl() {
    let server = Secured::shared().await;
    let tls = json!({ "ca": server.file("ca.pem"), "cert": server.file("client.pem"), "key": server.file("client.key") });
    let nyc = json!({ "addrs": server.address.to_string(), "root": "/", "tls": tls });
    let running = Running::start(gateway_to(nyc).with_shared_certificates()).await;
    let path = format!("/{}", fresh_root());
    let with = |scheme, id| Request::Create {
        path: path.clone(),
        data: None,
        acl: acl(scheme, id),
        flags: 1,
    };
    let mut client = RawClient::connect(&running.cell_port).await;
    let refused =
        client.pipeline([with("auth", ""), with("x509", "CN=rcgen self signed cert")]).await;
    assert_eq!(refused, [const { Err(ErrorCode::INVALID_ACL) }; 2]);
    client.call_all([with("x509", "CN=another")]).await;
    client.call_all([delete(&path)]).await;
    client.call(add_auth(ALICE)).await.unwrap();
    let [_, stored] =
        client.pipeline([with("auth", ""), Request::GetAcl { path: path.clone() }]).await;
    let Ok(Response::GetAcl { acl: stored, .. }) = stored else { panic!("{stored:?}") };
    assert_eq!(Some(stored), acl("digest", ALICE_ID));
    for (port, root) in running.ports() {
        let read = RawClient::connect(port).await.call(get(&format!("{root}{path}"))).await;
        assert_eq!(read, Err(ErrorCode::NO_AUTH));
    }

    let conn = ZkConn::connect(&running.cell_port, with_sasl()).await.unwrap();
    assert_eq!(acl_of_creator(&conn).await, ["sasl:alice rwdca"]);
}

#[tokio::test]
async fn a_cell_port_creates_no_root_in_a_closed_ensemble() {
    let (_server, proxy, direct) = cell().await;
    let own = Acl::digest(Perms::ALL, "alice", "secret");
    direct.delete("/a", Version::Any).await.unwrap();
    direct.set_acl("/", vec![own, Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let nyc = json!({ "addrs": proxy.addr(), "root": "/app/prod", "acl": "creator" });
    let cells = Cells::builder()
        .config_json(json!({ "nyc": nyc }).to_string())
        .session_options(SessionOptions::default().with_auth(alice()));
    let running = Running::start(Gateway::builder(cells.build().unwrap())).await;
    RawClient::connect(&running.cell_port).await.call(create("/b")).await.unwrap_err();
    assert_eq!(direct.children("/").await.unwrap().names, ["zookeeper"]);
}

#[tokio::test]
async fn both_ports_serve_read_only_clients_from_read_only_servers() {
    let server =
        Server::memory().with_tree(r#"{"/a": "1"}"#).unwrap().with_members(3).with_read_only_mode();
    let server = server.with_tick(LIMIT / 10).bind("127.0.0.1:0").await.unwrap();
    let running = Running::start(gateway_to(whole(&server.connect_string()))).await;
    let mut plain = RawClient::connect(&running.read_port).await.session;
    plain.session_id = 0;
    let lenient = zkcells_wire::ConnectRequest { read_only: Some(true), ..plain.clone() };
    server.lose_quorum();
    until("read-only mode", || async { ask(&running.cell_port, "isro").await == "ro" }).await;
    for (port, root) in running.ports() {
        let path = format!("{root}/a");
        assert_eq!(RawClient::handshake(port, &plain).await.err(), Some(Refusal::Closed));
        let mut client = RawClient::resume(port, &lenient).await.unwrap();
        client.call(get(&path)).await.unwrap();
        assert_eq!(client.call(set(&path, "2")).await, Err(ErrorCode::NOT_READ_ONLY));
    }
}

/// `ZkConn` sends no zxid, and takes the new password only once the first request of a connection has its reply.
#[tokio::test]
async fn a_reader_keeps_its_session_after_a_dial_that_it_has_given_up() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let mut first = RawClient::connect(&running.read_port).await;
    first.call(get("/zk/nyc/a")).await.unwrap();
    let session = zkcells_wire::ConnectRequest { last_zxid_seen: 0, ..first.session.clone() };
    for _ in 0..3 {
        RawClient::resume(&running.read_port, &session)
            .await
            .unwrap()
            .call(get("/zk/nyc/a"))
            .await
            .unwrap();
    }
}
