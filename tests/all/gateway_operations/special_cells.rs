//! Cells that are closed or read-only, enforce authentication, see a client certificate, or are replicated.

use std::sync::Arc;

use zkcells::internal::replication::Replicate;
use zkcells::recipes::Barrier;
use zkcells::{
    Acl, Auth, CreateOptions, ErrorKind, GlobalConn, GlobalOptions, Perms, Secret, SessionOptions,
    Version, ZkConn, ZkPath,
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
    Gateway::builder(cells.auth(alice()).build().unwrap()).with_tick(LIMIT / 10)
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
    let running = Running::start(gateway_to(nyc)).await;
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

/// A replicated cell of two servers, each behind a proxy.
struct Replicated {
    servers: [(Server, FaultProxy, MemoryConn); 2],
    admin: GlobalConn,
    gateway: Gateway,
    read_port: String,
}

impl Replicated {
    async fn start() -> Replicated {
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
        let options = Gateway::builder(cells.build().unwrap()).with_tick(LIMIT / 10);
        let gateway = options.bind("127.0.0.1:0").await.unwrap();
        let read_port = gateway.address().to_string();
        until("the cell", || async { ask(&read_port, "isro").await == "rw" }).await;
        Replicated { servers, admin, gateway, read_port }
    }
}

#[tokio::test]
async fn a_gateway_replicates_private_nodes() {
    let Replicated { servers, admin, mut gateway, .. } = Replicated::start().await;
    let http = gateway.bind_http("127.0.0.1:0", String::new).await.unwrap().to_string();
    // An anonymous reader must not become the replicator, which could not copy private nodes.
    fetch(&http, "/v1/zk/nyc").await;
    let private = CreateOptions::default().with_acl(vec![Acl::creator(Perms::ALL)]);
    admin.create("/a", "1", private).await.unwrap();
    let replica = servers[1].0.ensemble().connect_as_superuser();
    assert_eq!(replica.get("/a").await.unwrap().data, "1");
}

#[tokio::test]
async fn an_old_primary_that_returns_serves_no_client() {
    let Replicated { servers, admin, read_port, gateway: _gateway } = Replicated::start().await;
    admin.create("/a", "", Mode::Persistent).await.unwrap();
    let session = RawClient::connect(&read_port).await.session;
    servers.iter().for_each(|(_, proxy, _)| proxy.down());
    until("the outage", || async { ask(&read_port, "isro").await != "rw" }).await;
    drop(admin);
    let lines = [MemoryConn::new(), servers[1].0.ensemble().connect_as_superuser()];
    let options = GlobalOptions::default().with_home(ZkPath::new("/zkcells/nyc").unwrap());
    let mut failover = zkcells::internal::replication::Promotion::default();
    failover.old_primary_is_off = true;
    failover.accept_loss = true;
    GlobalConn::new(lines, options).promote(failover).await.unwrap();
    let old_primary = &servers[0].1;
    old_primary.clear_log();
    old_primary.accept();
    until("a request", || async { old_primary.log().iter().any(|it| !it.paths.is_empty()) }).await;
    // A shared link that had accepted these servers would not connect again and again.
    let opened = old_primary.opened();
    until("more attempts", || async { old_primary.opened() >= opened + 2 }).await;
    assert_eq!(RawClient::handshake(&read_port, &session).await.err(), Some(Refusal::Closed));
}

#[tokio::test]
async fn a_waiter_on_the_read_port_does_not_pass_a_barrier_at_a_promotion() {
    let Replicated { servers, admin, read_port, gateway: _gateway } = Replicated::start().await;
    // The ensembles get different zxids.
    for _ in 0..1000 {
        servers[1].2.delete("/none", Version::Any).await.unwrap_err();
    }
    let admin = Arc::new(admin);
    let barrier = Barrier::new(admin.clone(), "/frozen");
    barrier.set().await.unwrap();
    let reader = ZkConn::new(&read_port, SessionOptions::default()).unwrap();
    let (is_read, mut reads) = tokio::sync::watch::channel(0);
    let reader = zkcells::Intercept::new(Arc::new(reader)).on(move |request| {
        is_read.send_modify(|count| *count += usize::from(request.op.name() == "get"));
        None
    });
    let waiter = Barrier::new(reader.clone(), "/zk/nyc/frozen");
    let mut waiting = waiter.wait();
    let promotion = async {
        // The waiter reads the data once on each primary.
        reads.wait_for(|count| *count > 0).await.unwrap();
        reader.sync("/zk/nyc").await.unwrap();
        admin.promote(Default::default()).await.unwrap();
        reads.wait_for(|count| *count > 1).await.unwrap();
        reader.sync("/zk/nyc").await.unwrap();
    };
    tokio::select! {
        biased;
        passed = &mut waiting => panic!("{passed:?}"),
        () = soon("the promotion", promotion) => {}
    }
    barrier.unset().await.unwrap();
    soon("the opening", waiting).await.unwrap();
}

#[tokio::test]
async fn readers_follow_a_promotion_and_watchers_are_notified() {
    let Replicated { servers, admin, read_port, gateway: _gateway } = Replicated::start().await;
    admin.create("/a", "old", Mode::Persistent).await.unwrap();
    // The old primary's zxids are ahead of the new one's.
    for _ in 0..1000 {
        servers[0].2.delete("/none", Version::Any).await.unwrap_err();
    }
    let mut reader = RawClient::connect(&read_port).await;
    reader.call(Request::GetData { path: "/zk/nyc/a".into(), watch: true }).await.unwrap();
    assert_eq!(admin.promote(Default::default()).await.unwrap().ensemble, 2);
    assert_eq!(reader.reply().await, None);
    // Replicas get no ephemeral nodes, so only the new primary has it.
    servers[1].2.create("/e", "", Mode::Ephemeral).await.unwrap();
    admin.set("/a", "new", Version::Any).await.unwrap();
    let mut reader = RawClient::resume(&read_port, &reader.session).await.unwrap();
    let relative_zxid = reader.session.last_zxid_seen;
    let data = vec!["/zk/nyc/a".into()];
    let restore = Request::SetWatches { relative_zxid, data, exist: vec![], child: vec![] };
    reader.call_all([restore, get("/zk/nyc/e")]).await;
    assert_eq!(reader.events.len(), 1);
}

#[tokio::test]
async fn a_cell_port_creates_no_root_in_a_closed_ensemble() {
    let (_server, proxy, direct) = cell().await;
    let own = Acl::digest(Perms::ALL, "alice", "secret");
    direct.delete("/a", Version::Any).await.unwrap();
    direct.set_acl("/", vec![own, Acl::world(Perms::READ)], Version::Any).await.unwrap();
    let nyc = json!({ "addrs": proxy.addr(), "root": "/app/prod", "acl": "creator" });
    let cells = Cells::builder().config_json(json!({ "nyc": nyc }).to_string()).auth(alice());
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
