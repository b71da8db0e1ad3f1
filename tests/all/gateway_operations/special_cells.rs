//! Cells that refuse records, enforce authentication, see a client certificate, or are replicated.

use std::sync::Arc;

use zkcells::replication::Replicate;
use zkcells::{
    Acl, Auth, CreateOptions, ErrorKind, GlobalConn, GlobalOptions, Perms, Secret, SessionOptions,
    Version, ZkConn, ZkPath,
};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::servers::Ensemble;

use super::*;
use crate::support::raw::{ALICE, ALICE_ID, add_auth, create_private, delete};
use crate::support::secured::{PASSWORD, Secured};

fn alice() -> Auth {
    Auth::new("digest", Secret::new(ALICE))
}

/// Returns the options of a gateway to `nyc` at `address`, with credentials in its configuration.
fn gateway_with_credentials(address: &str) -> GatewayBuilder {
    let cells = Cells::builder().config_json(json!({ "nyc": whole(address) }).to_string());
    Gateway::builder(cells.auth(alice()).build().unwrap())
        .with_root(nyc_name())
        .with_tick(LIMIT / 10)
}

#[tokio::test]
async fn configured_credentials_create_the_directory_and_serve_no_client() {
    let (_server, proxy, direct) = cell().await;
    let own = Acl::digest(Perms::ALL, "alice", "secret");
    direct
        .create("/private", "", CreateOptions::default().with_acl(vec![own.clone()]))
        .await
        .unwrap();
    direct.set_acl("/", vec![own, Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let running = Running::start(gateway_with_credentials(&proxy.addr())).await;
    for port in [&running.main, &running.cell_port] {
        let mut client = RawClient::connect(port).await;
        let replies = client.pipeline([get("/private"), create("/b"), get("/private")]).await;
        assert_eq!(replies, [const { Err(ErrorCode::NO_AUTH) }; 3]);
    }
    let (acl, _) = direct.acl("/zkcells/sessions").await.unwrap();
    let perms: Vec<_> = acl.iter().map(|entry| (entry.scheme.as_str(), entry.perms)).collect();
    assert_eq!(perms, [("world", Perms::READ | Perms::CREATE), ("digest", Perms::ALL)]);
    let records = direct.children("/zkcells/sessions").await.unwrap().names;
    let err =
        direct.delete(format!("/zkcells/sessions/{}", records[0]), Version::Any).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoAuth);
}

#[tokio::test]
async fn a_session_whose_record_is_refused_resumes_only_at_its_gateway() {
    let (_server, proxy, direct) = cell().await;
    direct.set_acl("/", vec![Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let options = gateway_to(whole(&proxy.addr()));
    assert_eq!(options.check().await[0].kind(), ErrorKind::Config);
    let own = Running::start(options.clone()).await;
    let other = Running::start(options).await;
    let mut client = RawClient::connect(&own.main).await;
    client.call(ephemeral("/a/e")).await.unwrap();
    assert_eq!(own.metric("zkcells_gateway_unmovable_sessions").await, 1);
    assert_eq!(RawClient::resume(&other.main, &client.session).await.err(), Some(Refusal::Expired));
    let mut client = RawClient::resume(&own.main, &client.session).await.unwrap();
    client.call(Request::CloseSession {}).await.unwrap();
    assert_eq!(direct.exists("/a/e").await.unwrap(), None);
    assert_eq!(own.metric("zkcells_gateway_unmovable_sessions").await, 0);
}

/// Curator 5.9 finds its lock node by name after a lost reply, and takes it for its own.
#[tokio::test]
async fn a_client_that_lost_all_replies_finds_its_sessions_from_any_cell() {
    let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build().unwrap();
    let running = Running::start(Gateway::builder(cells)).await;
    for (first, second) in [("nyc", "sjc"), ("sjc", "nyc")] {
        let mut client = RawClient::connect(&running.main).await;
        client.call(get("/zk")).await.unwrap();
        let before = client.session.clone();
        client.call_all([ephemeral("/zk/nyc/e"), ephemeral("/zk/sjc/e")]).await;
        let mut client = RawClient::resume(&running.main, &before).await.unwrap();
        for cell in [first, second] {
            let Ok(Response::GetData { stat, .. }) =
                client.call(get(&format!("/zk/{cell}/e"))).await
            else {
                panic!("no node in {cell}");
            };
            assert_eq!(stat.ephemeral_owner, before.session_id, "{cell}");
        }
        client.call(Request::CloseSession {}).await.unwrap();
    }
}

#[tokio::test]
async fn a_client_that_lost_its_only_reply_lists_and_closes_its_node() {
    let (_server, proxy, direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    for last in [Request::GetEphemerals { prefix: "/".into() }, Request::WhoAmI {}] {
        let mut client = RawClient::connect(&running.main).await;
        client.call(get("/")).await.unwrap();
        let before = client.session.clone();
        client.call(ephemeral("/e")).await.unwrap();
        let mut client = RawClient::resume(&running.main, &before).await.unwrap();
        if let Response::GetEphemerals { paths } = client.call(last).await.unwrap() {
            assert_eq!(paths, ["/e"]);
        }
        client.call(Request::CloseSession {}).await.unwrap();
        assert_eq!(direct.exists("/e").await.unwrap(), None);
    }
}

#[tokio::test]
async fn sessions_move_in_a_cell_that_enforces_authentication() {
    let settings = "enforce.auth.enabled=true\nenforce.auth.schemes=digest\n";
    let ensemble = Ensemble::start_with(1, "", settings).await.unwrap();
    let options = gateway_with_credentials(ensemble.addr(1));
    let old = Running::start(options.clone()).await;
    let new = Running::start(options).await;
    let refused = RawClient::connect(&old.main).await.call(get("/")).await;
    assert_eq!(refused, Err(ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH));
    let mut client = RawClient::connect(&old.main).await;
    client.call_all([add_auth("bob:secret"), get("/"), ephemeral("/e")]).await;
    drop(old);
    let mut client = RawClient::resume(&new.main, &client.session).await.unwrap();
    let [_, own] = client
        .pipeline([add_auth("bob:secret"), Request::GetEphemerals { prefix: "/".into() }])
        .await;
    assert_eq!(own, Ok(Response::GetEphemerals { paths: vec!["/e".into()] }));
}

#[tokio::test]
async fn sasl_passes_a_cell_port_and_is_refused_on_the_main_port() {
    let server = Secured::shared().await;
    let running = Running::start(gateway_to(whole(server.ensemble.addr(1)))).await;
    let sasl = SessionOptions::default()
        .with_auth(Auth::new("sasl", Secret::new(format!("alice:{PASSWORD}"))));
    let conn = ZkConn::connect(&running.cell_port, sasl.clone()).await.unwrap();
    let path = format!("/{}", fresh_root());
    let own = vec![Acl::creator(Perms::ALL)];
    conn.create(&path, "", CreateOptions::from(Mode::Ephemeral).with_acl(own)).await.unwrap();
    assert_eq!(conn.acl(&path).await.unwrap().0[0].to_string(), "sasl:alice rwdca");
    assert_eq!(
        ZkConn::connect(&running.main, sasl).await.unwrap_err().kind(),
        ErrorKind::AuthFailed
    );
}

#[tokio::test]
async fn the_certificate_of_the_gateway_gets_into_no_acl() {
    let server = Secured::shared().await;
    let tls = json!({ "ca": server.file("ca.pem"), "cert": server.file("client.pem"), "key": server.file("client.key") });
    let nyc = json!({ "addrs": server.address.to_string(), "root": "/", "tls": tls });
    let running = Running::start(gateway_to(nyc)).await;
    for port in [&running.main, &running.cell_port] {
        let path = format!("/{}", fresh_root());
        let with = |scheme, id| Request::Create {
            path: path.clone(),
            data: None,
            acl: acl(scheme, id),
            flags: 1,
        };
        let mut client = RawClient::connect(port).await;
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
        assert_eq!(RawClient::connect(port).await.call(get(&path)).await, Err(ErrorCode::NO_AUTH));
    }
}

/// A replicated cell of two servers, each behind a proxy.
struct Replicated {
    servers: [(Server, FaultProxy, MemoryConn); 2],
    admin: GlobalConn,
    running: Running,
}

impl Replicated {
    async fn start() -> Replicated {
        Self::start_with(|options| options).await
    }

    async fn start_with(adjust: impl FnOnce(GatewayBuilder) -> GatewayBuilder) -> Replicated {
        let empty = async || {
            let (server, proxy, direct) = cell().await;
            direct.delete("/a", Version::Any).await.unwrap();
            (server, proxy, direct)
        };
        let servers = [empty().await, empty().await];
        let connect = |server: &Server| {
            server.ensemble().connect_with(SessionOptions::default().with_auth(alice()))
        };
        let conns = servers.iter().map(|it| Arc::new(connect(&it.0)) as Arc<dyn zkcells::Conn>);
        let options = GlobalOptions::default().with_home(ZkPath::new("/zkcells/nyc").unwrap());
        let first = GlobalConn::new(conns.clone(), options.clone());
        first.init().await.unwrap();
        zkcells::Conn::close(&first).await.unwrap();
        let admin = GlobalConn::new(conns, options.with_replicate(Replicate::Never));
        let nyc = json!({ "replicas": servers.each_ref().map(|it| it.1.addr()), "root": "/" });
        let cells = Cells::builder().config_json(json!({ "nyc": nyc }).to_string()).auth(alice());
        let options =
            Gateway::builder(cells.build().unwrap()).with_root(nyc_name()).with_tick(LIMIT / 10);
        Replicated { servers, admin, running: Running::start(adjust(options)).await }
    }
}

#[tokio::test]
async fn replicas_have_a_write_before_its_reply() {
    let Replicated { servers: [_primary, (replica, proxy, _)], running, .. } =
        Replicated::start().await;
    let replica = replica.ensemble().connect_with(SessionOptions::default().with_auth(alice()));
    // An anonymous reader must not become the replicator, which could not copy private nodes.
    fetch(&running.http, "/v1/zk/nyc").await;
    proxy.delay(Duration::from_millis(20));
    for (port, path) in [(&running.main, "/a"), (&running.cell_port, "/b")] {
        let mut client = RawClient::connect(port).await;
        client.call_all([add_auth(ALICE), create_private(path), set(path, "2")]).await;
        assert_eq!(replica.get(path).await.unwrap().data, "2");
    }
}

#[tokio::test]
async fn a_lock_is_released_while_a_replica_is_down_and_other_writes_get_no_reply() {
    let Replicated { servers: [_primary, (_replica, proxy, _)], running, .. } =
        Replicated::start().await;
    let mut clients =
        [RawClient::connect(&running.main).await, RawClient::connect(&running.cell_port).await];
    clients[0].call(ephemeral("/lock")).await.unwrap();
    proxy.down();
    clients[0].call(delete("/lock")).await.unwrap();
    clients[0].send(&[create("/a")]).await;
    // Without the replica, nothing shows that the primary has not been replaced.
    clients[1].send(&[ephemeral("/lock")]).await;
    for mut client in clients {
        assert_eq!(client.reply().await, None);
    }
}

/// Lock recipes look for their node after a lost reply.
#[tokio::test]
async fn a_client_cannot_resume_to_find_its_unconfirmed_lock_even_if_stale_reads_are_allowed() {
    let Replicated { servers, .. } = Replicated::start().await;
    let nyc = json!({ "replicas": servers.each_ref().map(|it| it.1.addr()), "root": "/", "allow_read_only": true });
    let cells = Cells::builder().config_json(json!({ "nyc": nyc }).to_string()).auth(alice());
    let options =
        Gateway::builder(cells.build().unwrap()).with_root(nyc_name()).with_tick(LIMIT / 10);
    let running = Running::start(options).await;
    let mut client = RawClient::connect(&running.cell_port).await;
    servers[1].1.down();
    client.send(&[ephemeral("/lock")]).await;
    assert_eq!(client.reply().await, None);
    assert_eq!(
        RawClient::handshake(&running.cell_port, &client.session).await.err(),
        Some(Refusal::Closed)
    );
    RawClient::connect(&running.cell_port).await.call(get("/lock")).await.unwrap();
}

#[tokio::test]
async fn an_old_primary_that_returns_serves_no_client() {
    let Replicated { servers, admin, running } = Replicated::start().await;
    RawClient::connect(&running.main).await.call(create("/a")).await.unwrap();
    let session = RawClient::connect(&running.cell_port).await.session;
    servers.iter().for_each(|(_, proxy, _)| proxy.down());
    drop(admin);
    let lines = [MemoryConn::new(), servers[1].0.ensemble().connect_as_superuser()];
    let options = GlobalOptions::default().with_home(ZkPath::new("/zkcells/nyc").unwrap());
    let mut failover = zkcells::replication::Promotion::default();
    failover.old_primary_is_off = true;
    failover.accept_loss = true;
    GlobalConn::new(lines, options).promote(failover).await.unwrap();
    servers[0].1.accept();
    assert_eq!(
        RawClient::handshake(&running.cell_port, &session).await.err(),
        Some(Refusal::Closed)
    );
}

#[tokio::test]
async fn a_promotion_expires_writers_and_moves_readers() {
    let Replicated { servers, admin, running } = Replicated::start().await;
    let mut writers =
        [RawClient::connect(&running.main).await, RawClient::connect(&running.cell_port).await];
    for (writer, path) in writers.iter_mut().zip(["/a", "/b"]) {
        writer.call(create(path)).await.unwrap();
    }
    // The old primary's zxids are ahead of the new one's.
    for _ in 0..1000 {
        servers[0].2.delete("/none", Version::Any).await.unwrap_err();
    }
    writers[1].call(get("/a")).await.unwrap();
    let mut reader = RawClient::connect(&running.main).await;
    reader.call(get("/a")).await.unwrap();
    assert_eq!(admin.promote(Default::default()).await.unwrap().ensemble, 2);
    for (mut writer, port) in writers.into_iter().zip([&running.main, &running.cell_port]) {
        assert_eq!(writer.reply().await, None);
        assert_eq!(RawClient::resume(port, &writer.session).await.err(), Some(Refusal::Expired));
    }
    let mut reader = RawClient::resume(&running.main, &reader.session).await.unwrap();
    reader.call_all([get("/b"), ephemeral("/e")]).await;
    assert!(servers[1].2.exists("/e").await.unwrap().is_some());
}

#[tokio::test]
async fn the_audit_log_does_not_call_an_unconfirmed_write_ok() {
    let dir = tempfile::TempDir::new().unwrap();
    let log = dir.path().join("audit");
    let Replicated { servers: [(_primary, _proxy, direct), (_replica, proxy, _)], running, .. } =
        Replicated::start_with(|options| options.with_audit_log(&log)).await;
    let mut client = RawClient::connect(&running.main).await;
    client.call(create("/a")).await.unwrap();
    proxy.down();
    client.send(&[create("/b")]).await;
    until("the write", || async { direct.exists("/b").await.unwrap().is_some() }).await;
    assert_eq!(client.reply().await, None);
    running.gateway.shutdown().await;
    let lines = std::fs::read_to_string(log).unwrap();
    let result = |line| serde_json::from_str::<Value>(line).unwrap()["result"].clone();
    assert_eq!(lines.lines().map(result).collect::<Vec<_>>(), ["Ok", "OutcomeUnknown"]);
}

#[tokio::test]
async fn a_closed_ensemble_stays_closed_and_its_administrator_can_delete_everything() {
    let (server, proxy, direct) = cell().await;
    let own = Acl::digest(Perms::ALL, "alice", "secret");
    direct.delete("/a", Version::Any).await.unwrap();
    direct.set_acl("/", vec![own.clone(), Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let admin = server.ensemble().connect_with(SessionOptions::default().with_auth(alice()));
    let nyc = json!({ "addrs": proxy.addr(), "root": "/app/prod", "acl": "creator" });
    let cells = Cells::builder().config_json(json!({ "nyc": nyc }).to_string()).auth(alice());
    let options =
        Gateway::builder(cells.build().unwrap()).with_root(nyc_name()).with_tick(LIMIT / 10);
    let first = Running::start(options.clone()).await;
    let second = Running::start(options).await;

    let mut client = RawClient::connect(&first.main).await;
    client.call(add_auth(ALICE)).await.unwrap();
    assert_eq!(client.call(delete("/none")).await, Err(ErrorCode::NO_NODE));
    RawClient::connect(&first.cell_port).await.call(create("/b")).await.unwrap_err();
    assert_eq!(admin.exists("/app").await.unwrap(), None);
    client.call(create_private("/b")).await.unwrap();
    for path in ["/app", "/app/prod", "/zkcells", "/zkcells/sessions"] {
        assert_eq!(admin.acl(path).await.unwrap().0, std::slice::from_ref(&own), "{path}");
    }
    let record = admin.children("/zkcells/sessions").await.unwrap().names.remove(0);
    let err = direct.get(format!("/zkcells/sessions/{record}")).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoAuth);

    let anonymous =
        Cells::builder().config_json(json!({ "nyc": nyc }).to_string()).build().unwrap();
    let anonymous = Gateway::builder(anonymous).with_root(nyc_name());
    let problems = anonymous.quick_check().await;
    assert!(problems.iter().any(|it| it.to_string().contains("no credentials")), "{problems:?}");
    let anonymous = Running::start(anonymous).await;
    assert_eq!(
        RawClient::handshake(&anonymous.main, &client.session).await.err(),
        Some(Refusal::Closed)
    );
    RawClient::resume(&second.main, &client.session).await.unwrap();
    zkcells::tree::remove_all(&admin, "/zkcells").await.unwrap();
}

#[tokio::test]
async fn an_ephemeral_directory_of_records_fails_the_check() {
    let (_server, proxy, direct) = cell().await;
    direct.create("/zkcells", "", Mode::Persistent).await.unwrap();
    let options = gateway_to(whole(&proxy.addr()));
    assert!(options.check().await.is_empty());
    direct.create("/zkcells/sessions", "", Mode::Ephemeral).await.unwrap();
    assert!(options.check().await[0].to_string().contains("is ephemeral"));
}

#[tokio::test]
async fn both_ports_serve_read_only_clients_from_read_only_servers() {
    let server =
        Server::memory().with_tree(r#"{"/a": "1"}"#).unwrap().with_members(3).with_read_only_mode();
    let server = server.with_tick(LIMIT / 10).bind("127.0.0.1:0").await.unwrap();
    let running = Running::start(gateway_to(whole(&server.connect_string()))).await;
    let mut plain = RawClient::connect(&running.main).await.session;
    plain.session_id = 0;
    let lenient = zkcells_wire::ConnectRequest { read_only: Some(true), ..plain.clone() };
    server.lose_quorum();
    until("read-only mode", || async { ask(&running.cell_port, "isro").await == "ro" }).await;
    for port in [&running.main, &running.cell_port] {
        assert_eq!(RawClient::handshake(port, &plain).await.err(), Some(Refusal::Closed));
        let mut client = RawClient::resume(port, &lenient).await.unwrap();
        client.call(get("/a")).await.unwrap();
        assert_eq!(client.call(set("/a", "2")).await, Err(ErrorCode::NOT_READ_ONLY));
    }
}

#[tokio::test]
async fn a_client_reads_its_own_write_under_another_name_of_the_ensemble() {
    let (_server, proxy, _direct) = cell().await;
    let config = json!({ "nyc": whole(&proxy.addr()), "twin": whole(&proxy.addr()) });
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let running = Running::start(Gateway::builder(cells).with_tick(LIMIT / 10)).await;
    let mut client = RawClient::connect(&running.main).await;
    client.call_all([get("/zk/twin/a"), get("/zk/twin/a")]).await;
    proxy.late_event(LIMIT * 10);
    let [_, read] = client.pipeline([set("/zk/nyc/a", "2"), get("/zk/twin/a")]).await;
    assert!(matches!(read, Ok(Response::GetData { data: Some(data), .. }) if data == "2"));
}

#[tokio::test]
async fn a_writer_resumes_and_reads_another_cell_on_the_same_ensemble() {
    let (_server, proxy, direct) = cell().await;
    let config = json!({ "nyc": whole(&proxy.addr()), "global": whole(&proxy.addr()) });
    let cells = Cells::builder().config_json(config.to_string()).build().unwrap();
    let running = Running::start(Gateway::builder(cells).with_tick(LIMIT / 10)).await;
    let mut client = RawClient::connect(&running.main).await;
    client.call(ephemeral("/zk/nyc/lock")).await.unwrap();
    let mut client = RawClient::resume(&running.main, &client.session).await.unwrap();
    client.call(get("/zk/global/a")).await.unwrap();
    assert!(direct.exists("/lock").await.unwrap().is_some());
}

/// `ZkConn` sends no zxid, and takes the new password only once the first request of a connection is answered.
#[tokio::test]
async fn a_reader_keeps_its_session_after_a_dial_that_it_has_given_up() {
    let (_server, proxy, _direct) = cell().await;
    let running = Running::start(gateway_to(whole(&proxy.addr()))).await;
    let mut first = RawClient::connect(&running.main).await;
    first.call(get("/a")).await.unwrap();
    let session = zkcells_wire::ConnectRequest { last_zxid_seen: 0, ..first.session.clone() };
    for _ in 0..3 {
        RawClient::resume(&running.main, &session).await.unwrap().call(get("/a")).await.unwrap();
    }
}
