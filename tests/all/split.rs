//! `zk split` on real servers, and how the library and the gateway obey its nodes. `tests/long split` has the drills.

use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use zkcells::split::State;
use zkcells::{
    Acl, Auth, CellConfig, CellName, Cells, Conn as _, ConnExt as _, CreateOptions, ErrorKind,
    EventKind, MemoryConn, MemoryEnsemble, MetaConn, Mode, Perms, ScopedConn, Secret,
    SessionOptions, Version, ZkConn, null, tree,
};
use zkcells_ops::split::{
    CommittedMove, Gateways, RevertBasis, Split, SplitClaim, SplitError, Steps,
};
use zkcells_server::{Gateway, Server, ServerBuilder, copy_with_sessions};
use zkcells_testkit::proxy::FaultProxy;
use zkcells_testkit::servers::{Ensemble, ask};
use zkcells_wire::Request;

use crate::gateway_operations::fetch;
use crate::support::command::{Outcome, Workdir, outcome, zk};
use crate::support::raw::{self, RawClient, Refusal, create, get};
use crate::support::{LIMIT, soon, until};

const STATE: &str = "/zkcells/splits/app/state";

const AUTH: [&str; 2] = ["--auth", "digest:split.secret"];

fn nyc() -> CellName {
    CellName::new("nyc").unwrap()
}

/// Returns the credentials of `zk split`.
fn credentials() -> Auth {
    Auth::digest("split", "secret")
}

/// Returns a directory with the cell `nyc`, and with the file that [`AUTH`] names.
fn workdir_for(nyc: serde_json::Value) -> Workdir {
    let workdir = Workdir::new(&json!({"nyc": nyc}).to_string());
    let secret = workdir.dir.join("split.secret");
    std::fs::write(&secret, "split:secret").unwrap();
    std::fs::set_permissions(secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    workdir
}

/// Claims the cell `config` on `server`, for a move to `to`. Also returns the connection that ends the claim.
async fn claim(server: &Server, mut config: CellConfig, to: &str) -> (SplitClaim, Arc<MemoryConn>) {
    config.auth.push(credentials());
    let options = SessionOptions::default().with_auth(credentials());
    let conn = Arc::new(server.ensemble().connect_with(options));
    (SplitClaim::take(conn.clone(), &config, to).await.unwrap(), conn)
}

/// Two test servers: one with the cell `/app`, and one with a copy of it.
struct Pair {
    old: Server,
    new: Server,
    on_old: MemoryConn,
    on_new: MemoryConn,
}

impl Pair {
    async fn start() -> Pair {
        let start = async |value: &str| {
            let tree = json!({"/app/motd": value, "/other": "", "/zkcells/splits/app": ""});
            let builder = Server::memory().with_tree(tree.to_string()).unwrap();
            builder.with_max_session_timeout(LIMIT).bind("127.0.0.1:0").await.unwrap()
        };
        let old = start("old").await;
        let new = start("new").await;
        let pair =
            Pair { on_old: old.ensemble().connect(), on_new: new.ensemble().connect(), old, new };
        let arriving = State::Arriving { copy: "1".into() };
        pair.on_new.create(STATE, arriving.to_json(), Mode::Persistent).await.unwrap();
        pair
    }

    fn cells(&self, address: String, more: serde_json::Value) -> Cells {
        let mut nyc = json!({"addrs": address, "root": "/app", "session_timeout": "60s"});
        nyc["may_move_to"] = self.new.connect_string().into();
        nyc.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        nyc.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        let other = json!({"addrs": address, "root": "/other", "session_timeout": "60s"});
        Cells::builder().config_json(json!({"nyc": nyc, "sjc": other}).to_string()).build().unwrap()
    }

    /// Returns the configuration in which the cell cannot move.
    fn fixed_cells(&self) -> Cells {
        self.cells(self.old.connect_string(), json!({"may_move_to": null}))
    }

    fn conn(&self) -> MetaConn {
        MetaConn::new(self.cells(self.old.connect_string(), json!({})))
    }

    async fn pause(&self) {
        let paused = State::Paused { limit_ms: 3_600_000 };
        self.on_old.create(STATE, paused.to_json(), Mode::Ephemeral).await.unwrap();
    }

    /// Replaces the pause, if there is one, by the forwarding address.
    async fn commit(&self) {
        let moved = State::Moved { to: self.new.connect_string(), copy: "1".into() };
        let mut steps = zkcells::Multi::new();
        if self.on_old.exists(STATE).await.unwrap().is_some() {
            steps = steps.delete(STATE, Version::Any);
        }
        self.on_old.multi(steps.create(STATE, moved.to_json(), Mode::Persistent)).await.unwrap();
    }
}

#[tokio::test]
async fn a_new_connection_never_writes_to_a_subtree_that_has_moved() {
    let pair = Pair::start().await;
    pair.commit().await;
    let conn = pair.conn();
    let read = conn.get("/zk/nyc/motd");
    let written = conn.set("/zk/nyc/motd", "later", Version::Any);
    assert_eq!(read.await.unwrap().data, "new");
    written.await.unwrap();
    assert_eq!(pair.on_old.get("/app/motd").await.unwrap().data, "old");
    assert_eq!(pair.on_new.get("/app/motd").await.unwrap().data, "later");
}

#[tokio::test]
async fn a_write_does_not_follow_a_move_without_the_write_before_it() {
    let pair = Pair::start().await;
    let conn = ScopedConn::new(pair.conn()).with_timeout(LIMIT);
    conn.get("/zk/nyc/motd").await.unwrap();
    // The copy lacks this write, and its caller does not look at the reply yet.
    let data = conn.set("/zk/nyc/motd", "data", Version::Any);
    until("the write", || async { pair.on_old.get("/app/motd").await.unwrap().data == "data" })
        .await;
    pair.commit().await;
    until("the move", || async { conn.get("/zk/nyc/motd").await.is_ok_and(|it| it.data == "new") })
        .await;
    let ready = conn.create("/zk/nyc/ready", "", Mode::Persistent);
    assert_eq!(ready.await.unwrap_err().kind(), ErrorKind::NotSent);
    assert_eq!(data.await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
}

#[tokio::test]
async fn the_watches_of_a_moved_cell_end_and_other_cells_keep_their_session() {
    let pair = Pair::start().await;
    let conn = pair.conn();
    conn.create("/zk/sjc/mine", "", Mode::Ephemeral).await.unwrap();
    let (_, watch) = conn.get_watch("/zk/nyc/motd").await.unwrap();
    pair.pause().await;
    pair.commit().await;
    assert_eq!(soon("the end of the watch", watch).await.kind, EventKind::SessionEnded);
    assert_eq!(conn.get("/zk/nyc/motd").await.unwrap().data, "new");
    assert_eq!(conn.ephemerals("/zk/sjc").await.unwrap().len(), 1);

    let session = conn.session("/zk/nyc").await.unwrap().id();
    let mut updated = json!({"sjc": {"addrs": pair.old.connect_string(), "root": "/other", "session_timeout": "60s"}});
    updated["nyc"] =
        json!({"addrs": pair.new.connect_string(), "root": "/app", "session_timeout": "60s"});
    conn.replace(Cells::builder().config_json(updated.to_string()).build().unwrap());
    assert_eq!(conn.session("/zk/nyc").await.unwrap().id(), session);
}

#[tokio::test]
async fn a_write_that_arrives_after_the_pause_is_confirmed_only_if_the_cell_stays() {
    for moves in [false, true] {
        let pair = Pair::start().await;
        let proxy = FaultProxy::start(&pair.old.connect_string()).await.unwrap();
        let conn =
            ScopedConn::new(MetaConn::new(pair.cells(proxy.addr(), json!({})))).with_timeout(LIMIT);
        conn.get("/zk/nyc/motd").await.unwrap();
        // The library does not hear of the pause, as if its process were frozen.
        proxy.black_hole(zkcells_testkit::proxy::Direction::ToClient);
        pair.pause().await;
        let written = conn.set("/zk/nyc/motd", "late", Version::Any);
        until("the write", || async { pair.on_old.get("/app/motd").await.unwrap().data == "late" })
            .await;
        if moves {
            pair.commit().await;
        } else {
            pair.on_old.delete(STATE, Version::Any).await.unwrap();
        }
        proxy.heal();
        let expected = if moves { Err(ErrorKind::OutcomeUnknown) } else { Ok(()) };
        assert_eq!(written.await.map(drop).map_err(|err| err.kind()), expected);
    }
}

#[tokio::test]
async fn a_copy_that_is_not_committed_is_not_served() {
    let pair = Pair::start().await;
    let conn = MetaConn::new(pair.cells(pair.new.connect_string(), json!({})));
    for err in [
        conn.get("/zk/nyc/motd").await.unwrap_err(),
        conn.set("/zk/nyc/motd", "", Version::Any).await.unwrap_err(),
    ] {
        assert_eq!(err.kind(), ErrorKind::NotSent);
        assert!(err.to_string().contains("not committed"), "{err}");
    }
}

#[tokio::test]
async fn a_cell_follows_only_to_servers_that_its_configuration_names() {
    let pair = Pair::start().await;
    pair.commit().await;
    let cells = pair.cells(pair.old.connect_string(), json!({"may_move_to": "127.0.0.1:1"}));
    let err = MetaConn::new(cells).get("/zk/nyc/motd").await.unwrap_err();
    assert!(err.to_string().contains("may_move_to"), "{err}");
    assert!(pair.on_new.exists(STATE).await.unwrap().is_some());
}

/// Starts a gateway. Returns it with a client of its port for `nyc`.
async fn through_gateway(cells: Cells) -> (Gateway, ScopedConn<ZkConn>) {
    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let port = gateway.bind_cell(&CellName::new("nyc").unwrap(), "127.0.0.1:0").await.unwrap();
    let options = SessionOptions::default().with_session_timeout(LIMIT);
    let options = options.with_auth(Auth::digest("app", "secret"));
    (gateway, ScopedConn::new(ZkConn::new(&port.to_string(), options).unwrap()).with_timeout(LIMIT))
}

#[tokio::test]
async fn a_gateway_stays_ready_during_a_pause() {
    let pair = Pair::start().await;
    let to = pair.new.connect_string();
    let nyc = json!({"addrs": pair.old.connect_string(), "root": "/app", "may_move_to": to});
    let cells = Cells::builder().config_json(json!({"nyc": nyc}).to_string()).build().unwrap();
    let (mut gateway, client) = through_gateway(cells).await;
    let metrics = gateway.bind_metrics("127.0.0.1:0", String::new).await.unwrap().to_string();
    client.get("/motd").await.unwrap();
    pair.pause().await;
    let read_port = gateway.address().to_string();
    until("the pause", || async { ask(&read_port, "isro").await.unwrap() != "rw" }).await;
    until("readiness", || async { fetch(&metrics, "/readyz").await.contains(" 200 ") }).await;
}

#[tokio::test]
async fn without_may_move_to_nobody_reads_the_state_of_a_split() {
    let pair = Pair::start().await;
    pair.commit().await;
    let proxy = FaultProxy::start(&pair.old.connect_string()).await.unwrap();
    let cells = pair.cells(proxy.addr(), json!({"may_move_to": null}));
    assert_eq!(MetaConn::new(cells.clone()).get("/zk/nyc/motd").await.unwrap().data, "old");
    let (_gateway, client) = through_gateway(cells).await;
    client.set("/motd", "mine", Version::Any).await.unwrap();
    assert_eq!(client.get("/motd").await.unwrap().data, "mine");
    let server = format!("{}/app", proxy.addr());
    let cat = move || outcome(zk().args(["--server", &server, "cat", "/motd"]).output().unwrap());
    assert_eq!(tokio::task::spawn_blocking(cat).await.unwrap().1, "mine");
    let paths: Vec<_> = proxy.log().into_iter().flat_map(|entry| entry.paths).collect();
    assert!(paths.iter().all(|path| !path.starts_with("/zkcells/splits")), "{paths:?}");
}

#[tokio::test]
async fn a_reload_adds_and_removes_the_fence_without_ending_the_session() {
    let pair = Pair::start().await;
    let movable = pair.cells(pair.old.connect_string(), json!({}));
    let conn = MetaConn::new(pair.fixed_cells());
    conn.create("/zk/nyc/mine", "", Mode::Ephemeral).await.unwrap();
    pair.on_old.create(STATE, "no state", Mode::Persistent).await.unwrap();
    for _ in 0..2 {
        conn.set("/zk/nyc/mine", "", Version::Any).await.unwrap();
        conn.replace(movable.clone());
        let err = conn.set("/zk/nyc/mine", "", Version::Any).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NotSent);
        conn.replace(pair.fixed_cells());
    }
    assert_eq!(conn.ephemerals("/zk/nyc").await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_gateway_fences_its_clients_after_a_reload_and_keeps_their_sessions() {
    let pair = Pair::start().await;
    let mut config = json!({"nyc": {"addrs": pair.old.connect_string(), "root": "/app"}});
    let workdir = Workdir::new(&config.to_string());
    let file = workdir.dir.join("cells.json");
    let (gateway, client) = through_gateway(Cells::load(&file).unwrap()).await;
    client.create("/mine", "", Mode::Ephemeral).await.unwrap();
    config["nyc"]["may_move_to"] = pair.new.connect_string().into();
    std::fs::write(&file, config.to_string()).unwrap();
    gateway.reload().unwrap();
    assert_eq!(client.ephemerals("/").await.unwrap().len(), 1);
    pair.commit().await;
    let has_followed = || async { client.get("/motd").await.is_ok_and(|node| node.data == "new") };
    until("the move", has_followed).await;
}

/// Returns what a gateway with five clients, of which one uses SASL, reports about the server `new`.
async fn probe(new: &Server) -> Result<usize, String> {
    let old = with_sasl().with_tree(r#"{"/app": ""}"#).unwrap().with_min_session_timeout(LIMIT);
    let old = old.with_max_session_timeout(LIMIT).bind("127.0.0.1:0").await.unwrap();
    let to = new.connect_string();
    let nyc = json!({"addrs": old.connect_string(), "root": "/app", "may_move_to": to});
    let cells = Cells::builder().config_json(json!({"nyc": nyc}).to_string()).build().unwrap();
    let config = cells.cell(&CellName::new("nyc").unwrap()).unwrap();
    let (gateway, _) = through_gateway(cells).await;
    let port = gateway.cell_ports()[0].1.to_string();
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(RawClient::connect(&port).await);
    }
    let options = SessionOptions::default().with_auth(Auth::new("sasl", Secret::new("ann:pw")));
    let with_sasl = ScopedConn::new(ZkConn::new(&port, options).unwrap()).with_timeout(LIMIT);
    with_sasl.get("/").await.unwrap();

    let (claim, _) = claim(&old, config, &to).await;
    claim.request_probes().await.unwrap();
    let report = async {
        let mut gateways = Gateways::default();
        while gateways.probes.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            claim.collect_reports(&mut gateways).await.unwrap();
        }
        gateways.probes.into_values().next().unwrap()
    };
    soon("the gateway's report", report).await
}

fn with_sasl() -> ServerBuilder {
    Server::memory().with_sasl_user(Secret::new("ann:pw"))
}

#[tokio::test]
async fn a_gateway_reports_whether_its_clients_could_use_the_new_servers() {
    let start = async |builder: ServerBuilder| builder.bind("127.0.0.1:0").await.unwrap();
    let new = start(with_sasl()).await;
    assert!(probe(&new).await.unwrap() >= 6);
    new.stop().await;
    assert!(probe(&new).await.unwrap_err().contains("cannot be reached"));
    let full = start(with_sasl().with_max_per_address(4)).await;
    assert!(probe(&full).await.unwrap_err().contains("maxClientCnxns"));
    let plain = start(Server::memory()).await;
    assert!(probe(&plain).await.unwrap_err().contains("has no SASL"));
}

#[test]
fn zk_split_refuses_servers_that_may_move_to_lacks() {
    for key in ["", r#", "may_move_to": "127.0.0.1:3""#] {
        let workdir = Workdir::new(&format!(r#"{{"nyc": {{"addrs": "127.0.0.1:1"{key}}}}}"#));
        let words =
            "split nyc --to 127.0.0.1:2 --gateways 1 --data-dir a --to-dir b --start c --stop d";
        let refused = workdir.run(&words.split(' ').collect::<Vec<_>>());
        assert_refused(refused, "\"may_move_to\"");
    }
}

#[test]
fn zk_split_needs_the_number_of_gateways() {
    let workdir =
        Workdir::new(r#"{"nyc": {"addrs": "127.0.0.1:1", "may_move_to": "127.0.0.1:2"}}"#);
    let words = "split nyc --to 127.0.0.1:2 --data-dir a --to-dir b --start c --stop d";
    let (code, _, stderr) = workdir.run(&words.split(' ').collect::<Vec<_>>());
    assert!(code == Some(2) && stderr.contains("--gateways"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_needs_an_identity() {
    let pair = Pair::start().await;
    let to = pair.new.connect_string();
    let workdir = workdir_for(json!({"addrs": pair.old.connect_string(), "may_move_to": to}));
    let words =
        format!("split nyc --to {to} --gateways 1 --data-dir a --to-dir /b --start c --stop d");
    assert_refused(workdir.run(&words.split(' ').collect::<Vec<_>>()), "needs an identity");
}

/// Ends the pause as a stranger, and then fails as if a client had written.
struct Stranger(MemoryConn);

impl Steps for Stranger {
    async fn prepare(&mut self, _: &SplitClaim, _: &str) -> Result<(), SplitError> {
        self.0.delete(STATE, Version::Any).await.unwrap();
        Err(SplitError::Refused("an innocent client has written".into()))
    }
}

#[tokio::test]
async fn a_stranger_can_end_a_pause_but_cannot_write_the_state() {
    let pair = Pair::start().await;
    let config = pair.cells(pair.old.connect_string(), json!({})).cell(&nyc()).unwrap();
    let (claim, _) = claim(&pair.old, config, &pair.new.connect_string()).await;
    let outcome = claim.switch(LIMIT, &mut Stranger(pair.old.ensemble().connect())).await;
    assert!(format!("{outcome:?}").contains("the pause ended"), "{outcome:?}");
    let forged = pair.on_old.create(STATE, "closed", Mode::Persistent).await;
    assert_eq!(forged.unwrap_err().kind(), ErrorKind::NoAuth);
    let unclaimed = pair.on_old.delete("/zkcells/splits/app/plan", Version::Any).await;
    assert_eq!(unclaimed.unwrap_err().kind(), ErrorKind::NoAuth);
}

#[test]
fn the_status_of_a_cell_without_may_move_to_points_to_from() {
    let workdir = Workdir::new(r#"{"nyc": "127.0.0.1:1"}"#);
    assert_refused(workdir.run(&["split", "nyc", "--status"]), "--from");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_move_to_the_same_servers_does_not_make_the_cell_an_old_copy() {
    let pair = Pair::start().await;
    let address = pair.old.connect_string();
    let forged = State::Moved { to: address.clone(), copy: "1".into() };
    pair.on_old.create(STATE, forged.to_json(), Mode::Persistent).await.unwrap();
    let workdir = workdir_for(json!({"addrs": address, "root": "/app"}));
    let alias = address.replace("127.0.0.1", "localhost");
    let words = ["split", "nyc", "--delete-old", "--yes", "--force", "--from", &alias];
    assert_refused(workdir.run(&[&words[..], &AUTH].concat()), "the same servers");
    assert!(pair.on_old.exists("/app/motd").await.unwrap().is_some());
}

/// Sessions outlive any stall of the machine.
const SETTINGS: &str = "minSessionTimeout=600000\nmaxSessionTimeout=600000";
const TTL_NODES: &str =
    "-Dzookeeper.extendedTypesEnabled=true -Dznode.container.checkIntervalMs=100";

/// A real ensemble with the cell `nyc`, an empty server for it, and a directory in which `zk split` runs.
struct Move {
    old: Ensemble,
    new: Ensemble,
    workdir: Workdir,
}

impl Move {
    async fn start() -> Move {
        let start = || Ensemble::start_with(1, TTL_NODES, SETTINGS);
        let (old, new) = tokio::try_join!(start(), start()).unwrap();
        new.kill(1);
        let nyc = json!({"addrs": old.addrs(), "root": "/apps/nyc", "may_move_to": new.addrs()});
        Move { old, new, workdir: workdir_for(nyc) }
    }

    fn files(&self) -> PathBuf {
        self.new.data_dir(1).join("version-2")
    }

    /// Runs `zk split --to`, and starts and stops the new server when its commands ask for that.
    async fn run(&self, more: &[&str]) -> Outcome {
        let ask = |name| format!("touch {name}; while [ -e {name} ]; do sleep 0.02; done");
        let mut command = self.workdir.zk(&["split", "nyc", "--to", &self.new.addrs(), "--yes"]);
        command
            .arg("--data-dir")
            .arg(self.old.data_dir(1))
            .arg("--to-dir")
            .arg(self.new.data_dir(1));
        command.args(["--start", &ask("start"), "--stop", &ask("stop")]).args(AUTH).args(more);
        if !more.contains(&"--gateways") {
            command.args(["--gateways", "1"]);
        }
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        while child.try_wait().unwrap().is_none() {
            for (name, action) in
                [("start", Ensemble::restart as fn(&Ensemble, usize)), ("stop", Ensemble::kill)]
            {
                let request = self.workdir.dir.join(name);
                if request.exists() {
                    action(&self.new, 1);
                    std::fs::remove_file(request).unwrap();
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        outcome(child.wait_with_output().unwrap())
    }
}

fn assert_refused((code, stdout, stderr): Outcome, reason: &str) {
    assert!(
        code == Some(1) && stderr.lines().last().unwrap().contains(reason),
        "{code:?}\n{stdout}{stderr}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cell_moves_with_its_sessions_and_all_kinds_of_nodes() {
    let split = Move::start().await;
    let connect = |address: &str| {
        ScopedConn::new(ZkConn::new(address, SessionOptions::default().with_null_data()).unwrap())
            .with_timeout(LIMIT)
    };
    let neighbour = connect(&split.old.addrs());
    tree::create_all(&neighbour, "/apps/other", "", Mode::Ephemeral).await.unwrap();
    let direct = connect(&split.old.addrs());
    tree::create_all(&direct, "/apps/nyc/direct", "", Mode::Ephemeral).await.unwrap();

    let cells = Cells::load(split.workdir.dir.join("cells.json")).unwrap();
    let mut gateway = Gateway::builder(cells).bind("127.0.0.1:0").await.unwrap();
    let port =
        gateway.bind_cell(&CellName::new("nyc").unwrap(), "127.0.0.1:0").await.unwrap().to_string();
    let client = connect(&port);
    let mut reader = RawClient::connect_with_timeout(&gateway.address().to_string(), LIMIT).await;
    reader.call_all([get("/zk/nyc")]).await;
    let read_only = CreateOptions::default().with_acl(vec![Acl::world(Perms::READ)]);
    client.create("/lock", "", Mode::Ephemeral).await.unwrap();
    client.create("/null", null::data(), read_only).await.unwrap();
    let no_admin = vec![Acl::world(Perms::READ | Perms::WRITE)];
    client.create("/unowned", "", CreateOptions::default().with_acl(no_admin)).await.unwrap();
    client.create("/ttl", "", Mode::Ttl(Duration::from_secs(3600))).await.unwrap();
    client.create("/container", "", Mode::Container).await.unwrap();
    let (item, _) = client.create("/container/n-", "", Mode::PersistentSequential).await.unwrap();
    let quota = split.workdir.run(&["quota", "set", "/zk/nyc/container", "--nodes", "3"]);
    assert_eq!(quota.0, Some(0), "{quota:?}");
    let (_, watch) = client.get_watch("/ttl").await.unwrap();
    let session = client.session("/").await.unwrap().id();

    assert_refused(split.run(&[]).await, "version-2 is not empty");
    std::fs::remove_dir_all(split.files()).unwrap();
    let refused = split.run(&[]).await;
    let named = format!("session {:#x} from 127.0.0.1", direct.session("/").await.unwrap().id());
    assert!(refused.1.contains(&named), "{refused:?}");
    assert_refused(refused, "without a gateway, by 1 session");
    direct.close().await.unwrap();
    let mut exited = RawClient::connect(&port).await;
    exited.call_all([create("/by-exited")]).await;
    let abandoned = exited.session.clone();
    drop(exited);
    let is_disconnected = || async {
        let connections = ask(split.old.addr(1), "cons").await.unwrap();
        !connections.contains(&format!("sid={:#x}", abandoned.session_id))
    };
    until("the end of its connection", is_disconnected).await;
    assert_refused(split.run(&[]).await, "1 session without a connection");
    let mut exited = RawClient::resume(&port, &abandoned).await.unwrap();
    exited.call_all([Request::CloseSession {}]).await;
    assert_refused(split.run(&["--gateways", "2"]).await, "1 gateway has responded");
    assert_refused(split.run(&["--max-pause", "1ms"]).await, "the limit is 1ms");
    assert!(!split.files().exists());

    let scan = async || {
        let entries = tree::scan(&client, "/", tree::ScanOptions::default().including_acls());
        futures::TryStreamExt::try_collect::<Vec<_>>(entries).await.unwrap()
    };
    let before = scan().await;
    let moved = split.run(&[]).await;
    assert_eq!(moved.0, Some(0), "{moved:?}");
    let listed: Vec<_> =
        moved.1.lines().filter_map(|it| it.strip_prefix("cannot be closed: ")).collect();
    assert_eq!(listed, ["/apps/nyc/null", "/apps/nyc/unowned"]);
    assert_eq!(neighbour.children("/apps/nyc").await.unwrap_err().kind(), ErrorKind::NoAuth);
    assert_eq!(scan().await, before);
    assert_eq!(client.session("/").await.unwrap().id(), session);
    assert!(split.run(&[]).await.1.contains("has already moved"));

    let on_new = connect(&split.new.addrs());
    let (next, stat) =
        client.create("/container/n-", "", Mode::PersistentSequential).await.unwrap();
    assert!(next > item && before.iter().all(|entry| entry.stat.mzxid < stat.czxid));
    let over_quota = client.create("/container/more", "", Mode::Persistent).await;
    assert_eq!(over_quota.unwrap_err().kind(), ErrorKind::QuotaExceeded);
    client.set("/ttl", "changed", Version::Any).await.unwrap();
    assert_eq!(soon("the event", watch).await.kind, EventKind::DataChanged);
    for path in [item, next] {
        client.delete(path, Version::Any).await.unwrap();
    }
    until("the container is removed", || async {
        on_new.exists("/apps/nyc/container").await.unwrap().is_none()
    })
    .await;
    assert_eq!(on_new.children("/apps").await.unwrap().names, ["nyc"]);
    client.create("/after", "", Mode::Persistent).await.unwrap();
    let mut resumed =
        RawClient::resume(&gateway.address().to_string(), &reader.session).await.unwrap();
    resumed.call_all([get("/zk/nyc/after")]).await;

    let (code, stdout, stderr) = split.workdir.run(&["cat", "/zk/nyc/ttl"]);
    assert!(
        code == Some(0) && stdout == "changed" && stderr.contains("out of date"),
        "{stdout}{stderr}"
    );
    for subcommand in ["status", "cells"] {
        assert!(split.workdir.run(&[subcommand]).1.contains(&split.new.addrs()));
    }
    neighbour.set("/apps/nyc/unowned", "lost", Version::Any).await.unwrap();
    let delete_old = |more: &[&str]| {
        split.workdir.run(&[&["split", "nyc", "--delete-old", "--yes"], &AUTH[..], more].concat())
    };
    assert_refused(delete_old(&[]), "1 change that the new servers lack");
    assert_eq!(delete_old(&["--force"]).0, Some(0));
    assert_eq!(neighbour.children("/apps").await.unwrap().names, ["other"]);
    assert_eq!(split.workdir.run(&["cat", "/zk/nyc/ttl"]).1, "changed");
}

/// Copies the old ensemble, as `zk split` does with its files.
struct Copier {
    old: MemoryEnsemble,
    new: Option<MemoryEnsemble>,
}

impl Steps for Copier {
    async fn prepare(&mut self, claim: &SplitClaim, copy: &str) -> Result<(), SplitError> {
        let new = copy_with_sessions(&self.old);
        let conn = new.connect_as_superuser();
        conn.delete(&claim.paths().plan, Version::Any).await?;
        conn.delete(STATE, Version::Any).await?;
        conn.create(STATE, State::Arriving { copy: copy.into() }.to_json(), Mode::Persistent)
            .await?;
        self.new = Some(new);
        // Other applications keep writing, so the commit has a higher zxid than the first writes on the new servers.
        let neighbour = self.old.connect();
        for _ in 0..50 {
            neighbour.set("/", "", Version::Any).await?;
        }
        Ok(())
    }
}

/// Two test servers, between which the cell `/app` has moved.
struct Moved {
    pair: Pair,
    workdir: Workdir,
}

async fn serve(builder: ServerBuilder) -> Server {
    let builder = builder.with_min_session_timeout(LIMIT * 10).with_max_session_timeout(LIMIT * 10);
    builder.bind("127.0.0.1:0").await.unwrap()
}

impl Moved {
    async fn start() -> Moved {
        let tree = json!({"/app/motd": "hello", "/app/locks": "", "/other": ""});
        Moved::away_from(serve(Server::memory().with_tree(tree.to_string()).unwrap()).await).await
    }

    /// Commits a move as a run that is killed right afterwards, and then repeats the command.
    async fn away_from(old: Server) -> Moved {
        let mut cell = json!({"addrs": old.connect_string(), "root": "/app", "may_move_to": "a:1"});
        let cells = Cells::builder().config_json(json!({"nyc": cell}).to_string()).build().unwrap();
        let (claim, conn) = claim(&old, cells.cell(&nyc()).unwrap(), "a:1").await;
        let mut copier = Copier { old: old.ensemble().clone(), new: None };
        claim.switch(LIMIT, &mut copier).await;
        let new = serve(Server::builder(copier.new.unwrap())).await;
        // The port was not known before.
        let to = new.connect_string();
        let state = String::from_utf8(conn.get(STATE).await.unwrap().data.into()).unwrap();
        conn.set(STATE, state.replace("a:1", &to), Version::Any).await.unwrap();
        conn.close().await.unwrap();
        cell["may_move_to"] = to.clone().into();
        let pair =
            Pair { on_old: old.ensemble().connect(), on_new: new.ensemble().connect(), old, new };
        let moved = Moved { pair, workdir: workdir_for(cell) };
        moved.succeed(&format!(
            "--to {to} --gateways 1 --data-dir a --to-dir /b --start c --stop d"
        ));
        moved
    }

    fn command(&self, words: &str) -> std::process::Command {
        let mut command = self.workdir.zk(&["split", "nyc", "--yes"]);
        command.args(AUTH).args(words.split(' ')).env("ZK_TIMEOUT", "60s");
        command
    }

    fn run(&self, words: &str) -> Outcome {
        tokio::task::block_in_place(|| outcome(self.command(words).output().unwrap()))
    }

    fn succeed(&self, words: &str) {
        let outcome = self.run(words);
        assert_eq!(outcome.0, Some(0), "{outcome:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stray_client_gets_an_error_from_the_old_copy() {
    let moved = Moved::start().await;
    let Pair { on_old, on_new, .. } = &moved.pair;
    let lock = on_old.create("/app/locks/mine", "", Mode::Ephemeral).await;
    assert_eq!(lock.unwrap_err().kind(), ErrorKind::NoAuth);
    assert_eq!(on_old.children("/app/locks").await.unwrap_err().kind(), ErrorKind::NoAuth);
    on_new.create("/app/locks/mine", "", Mode::Ephemeral).await.unwrap();

    moved.succeed("--delete-old");
    assert!(on_old.exists("/app").await.unwrap().is_none());
    assert_eq!(
        on_old
            .children(STATE)
            .await
            .unwrap()
            .names
            .iter()
            .filter(|it| it.starts_with("acls"))
            .count(),
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_brings_clients_back_to_the_old_copy_with_its_acls() {
    for words in ["--revert", "--revert --new-servers-are-off"] {
        let old = serve(Server::memory().with_tree(r#"{"/app/motd": "hello"}"#).unwrap()).await;
        let acl =
            vec![Acl::world(Perms::READ | Perms::ADMIN), Acl::digest(Perms::ALL, "app", "secret")];
        old.ensemble().connect().set_acl("/app/motd", acl.clone(), Version::Any).await.unwrap();
        let moved = Moved::away_from(old).await;
        let Pair { on_old, on_new, old, new } = &moved.pair;
        let conn = moved.pair.conn();
        conn.get("/zk/nyc/motd").await.unwrap();
        let (gateway, _) = through_gateway(moved.pair.cells(old.connect_string(), json!({}))).await;
        let port = gateway.cell_ports()[0].1.to_string();
        // The zxids of the new servers get ahead, as after an election.
        for _ in 0..500 {
            on_new.set("/", "", Version::Any).await.unwrap();
        }
        let first = ScopedConn::new(ZkConn::new(&port, SessionOptions::default()).unwrap())
            .with_timeout(LIMIT);
        first.get("/motd").await.unwrap();
        let mut client = RawClient::connect(&port).await;
        client.call_all([get("/motd")]).await;

        if words.contains("off") {
            assert_refused(moved.run(words), "is not off");
            new.stop().await;
        }
        moved.succeed(words);
        assert_eq!(on_old.acl("/app/motd").await.unwrap().0, acl);
        if !words.contains("off") {
            let stray = on_new.create("/app/stray", "", Mode::Persistent).await;
            assert_eq!(stray.unwrap_err().kind(), ErrorKind::NoAuth);
        }
        on_old.create("/app/back", "", Mode::Persistent).await.unwrap();
        until("the library", || async { conn.get("/zk/nyc/back").await.is_ok() }).await;
        until("the gateway's client", || async { first.get("/back").await.is_ok() }).await;
        assert_eq!(RawClient::resume(&port, &client.session).await.err(), Some(Refusal::Expired));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_is_refused_after_any_change_on_the_new_servers() {
    for change in ["set", "create", "delete", "ACL", "lock", "old copy"] {
        let moved = Moved::start().await;
        let Pair { on_old, on_new, .. } = &moved.pair;
        match change {
            "set" => drop(on_new.set("/app/motd", "hello", Version::Any).await.unwrap()),
            "create" => drop(on_new.create("/app/new", "", Mode::Persistent).await.unwrap()),
            "delete" => on_new.delete("/app/motd", Version::Any).await.unwrap(),
            "ACL" => drop(on_new.set_acl("/app/motd", Acl::open(), Version::Any).await.unwrap()),
            "lock" => {
                on_new.create("/app/locks/mine", "", Mode::Ephemeral).await.unwrap();
                on_new.delete("/app/locks/mine", Version::Any).await.unwrap();
            }
            _ => moved.succeed("--delete-old"),
        }
        let reason =
            if change == "old copy" { "was deleted" } else { "has changed since the move" };
        assert_refused(moved.run("--revert"), reason);
        assert!(on_new.exists(STATE).await.unwrap().is_none());
        assert!(on_old.exists(STATE).await.unwrap().is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_just_before_the_pause_of_a_revert_keeps_the_cell_on_the_new_servers() {
    let moved = Moved::start().await;
    let Pair { on_new, old, .. } = &moved.pair;
    let mut config = moved.pair.cells(old.connect_string(), json!({})).cell(&nyc()).unwrap();
    config.auth.push(credentials());
    let committed = CommittedMove::claim(Split::connect(&config).unwrap(), config).await.unwrap();
    committed.check_revert(RevertBasis::Proof).await.unwrap();
    on_new.set("/app/motd", "late", Version::Any).await.unwrap();
    let refused = committed.revert(RevertBasis::Proof, &|_| {}).await.unwrap_err();
    assert!(refused.to_string().contains("/app/motd has changed"), "{refused}");
    assert_eq!(moved.pair.conn().get("/zk/nyc/motd").await.unwrap().data, "late");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_reopens_the_old_copy_only_after_the_locks_have_expired() {
    let old = serve(Server::memory().with_tree(r#"{"/app": ""}"#).unwrap()).await;
    let mut holder = RawClient::connect(&old.connect_string()).await;
    let acl = raw::acl("world", "anyone");
    holder
        .call_all([Request::Create { path: "/app/lock".into(), data: None, acl, flags: 1 }])
        .await;
    let session = holder.session.session_id;
    let moved = Moved::away_from(old).await;
    let Pair { on_old, on_new, old, new } = &moved.pair;
    old.expire(session);

    // This run is killed while it waits, so the next one must resume from there.
    let mut first =
        moved.command("--revert").stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let is_closed =
        || async { on_new.exists(format!("{STATE}/committed")).await.unwrap().is_some() };
    until("the end of the new copy", is_closed).await;
    let err = moved.pair.conn().get("/zk/nyc").await.unwrap_err();
    assert!(err.to_string().contains("reverted"), "{err}");
    assert!(first.try_wait().unwrap().is_none() && on_old.exists(STATE).await.unwrap().is_some());
    first.kill().unwrap();
    first.wait().unwrap();
    old.expire(on_old.get("/zkcells/splits/app/plan").await.unwrap().stat.ephemeral_owner);
    assert_refused(moved.run("--delete-old"), "finish it with --revert");
    new.expire(session);
    moved.succeed("--revert");
    on_old.create("/app/lock", "", Mode::Ephemeral).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promised_revert_waits_for_the_longest_timeout_of_the_new_servers() {
    let moved = Moved::start().await;
    let Pair { old, new, .. } = &moved.pair;
    let timeouts = json!({"longest": Duration::ZERO, "maximum": Duration::from_secs(2)});
    let admin = old.ensemble().connect_as_superuser();
    admin.set("/zkcells/splits/app", timeouts.to_string(), Version::Any).await.unwrap();
    new.stop().await;
    let start = std::time::Instant::now();
    let outcome = moved.run("--revert --new-servers-are-off");
    assert!(outcome.0 == Some(0) && start.elapsed() >= Duration::from_secs(2), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_credentials_that_come_last_do_not_take_a_move_over() {
    let moved = Moved::start().await;
    let mut config =
        moved.pair.cells(moved.pair.old.connect_string(), json!({})).cell(&nyc()).unwrap();
    config.auth.extend([credentials(), Auth::digest("app", "secret")]);
    let conn = Split::connect(&config).unwrap();
    CommittedMove::claim(conn.clone(), config).await.unwrap().complete().await.unwrap();
    conn.close().await.unwrap();
    moved.succeed("--revert");
    moved.pair.on_old.get("/app/motd").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_that_cannot_be_deleted_whole_can_still_be_reopened() {
    let old = serve(Server::memory().with_tree(r#"{"/app/kept/child": ""}"#).unwrap()).await;
    let read_only = vec![Acl::world(Perms::READ)];
    old.ensemble().connect().set_acl("/app/kept", read_only, Version::Any).await.unwrap();
    let moved = Moved::away_from(old).await;
    assert_refused(moved.run("--delete-old"), "/app/kept/child may not be deleted");
    let (code, stdout, _) = moved.run("--revert");
    assert!(code == Some(3) && stdout.contains("is back on its old servers"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_owner_changes_or_retires_a_forwarding_address() {
    let moved = Moved::start().await;
    let Pair { on_old, new, .. } = &moved.pair;
    let empty = serve(Server::memory()).await;
    assert_refused(
        moved.run(&format!("--forward-to {}", empty.address())),
        "does not have the copy",
    );
    let third = serve(Server::builder(copy_with_sessions(new.ensemble()))).await;
    assert_refused(
        moved.run(&format!("--forward-to {}", third.address())),
        "still serves the cell",
    );
    new.stop().await;
    moved.succeed(&format!("--forward-to {}", third.address()));
    assert_refused(moved.run("--revert --new-servers-are-off"), "has changed the address");
    let cells = moved
        .pair
        .cells(moved.pair.old.connect_string(), json!({"may_move_to": third.connect_string()}));
    assert_eq!(MetaConn::new(cells).get("/zk/nyc/motd").await.unwrap().data, "hello");

    assert_refused(moved.run("--retire"), "the old copy still exists");
    tree::remove_all(&moved.pair.old.ensemble().connect_as_superuser(), "/app").await.unwrap();
    let secret = moved.workdir.dir.join("split.secret");
    std::fs::write(&secret, "stranger:secret").unwrap();
    assert_refused(moved.run("--retire"), "this identity may not write");
    std::fs::write(&secret, "split:secret").unwrap();
    moved.succeed("--retire");
    assert!(on_old.exists(STATE).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarding_address_never_leads_to_a_stale_copy_while_the_cell_is_served() {
    let first = Moved::start().await;
    let stale = serve(Server::builder(copy_with_sessions(first.pair.new.ensemble()))).await;
    let old = first.pair.old.connect_string();
    let forward = |to: &Server| {
        // This configuration knows neither the present address nor the one after it.
        let workdir = workdir_for(json!({"addrs": to.connect_string(), "root": "/app"}));
        let words = ["split", "nyc", "--yes", "--from", &old, "--forward-to", &to.connect_string()];
        tokio::task::block_in_place(|| workdir.run(&[&words[..], &AUTH].concat()))
    };
    assert_refused(forward(&stale), "still serves the cell");
    let second = Moved::away_from(first.pair.new).await;
    assert_refused(forward(&stale), "still serves the cell");
    assert_refused(forward(&second.pair.old), "has moved on");
    second.succeed("--delete-old");
    second.succeed("--retire");
    let forwarded = forward(&second.pair.new);
    assert_eq!(forwarded.0, Some(0), "{forwarded:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_notices_late_changes_of_nodes_that_it_cannot_close() {
    for change in ["set", "delete", "none"] {
        let old = serve(Server::memory().with_tree(r#"{"/app/open/child": ""}"#).unwrap()).await;
        let no_admin = vec![Acl::world(Perms::READ | Perms::WRITE | Perms::DELETE)];
        old.ensemble().connect().set_acl("/app/open", no_admin, Version::Any).await.unwrap();
        // The revert waits until this node is gone.
        let mut holder = RawClient::connect(&old.connect_string()).await;
        let acl = raw::acl("world", "anyone");
        let lock = Request::Create { path: "/app/lock".into(), data: None, acl, flags: 1 };
        holder.call_all([lock]).await;
        let moved = Moved::away_from(old).await;
        let Pair { on_old, on_new, old, new } = &moved.pair;
        old.expire(holder.session.session_id);

        let mut command = moved.command("--revert");
        let mut revert = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut messages =
            BufReader::new(revert.stderr.take().unwrap()).lines().map_while(Result::ok);
        assert!(tokio::task::block_in_place(|| messages.any(|it| it.contains("waiting about"))));
        match change {
            "set" => drop(on_new.set("/app/open", "late", Version::Any).await.unwrap()),
            "delete" => on_new.delete("/app/open/child", Version::Any).await.unwrap(),
            _ => {}
        }
        new.expire(holder.session.session_id);
        let (code, stdout, _) =
            tokio::task::block_in_place(|| outcome(revert.wait_with_output().unwrap()));
        if change == "none" {
            assert!(code == Some(3) && stdout.contains("cannot be closed: /app/open"), "{stdout}");
        } else {
            assert!(messages.last().unwrap().contains("changed during the revert"), "{stdout}");
            assert!(on_old.exists(STATE).await.unwrap().is_some());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_revert_does_not_overlook_a_node_that_it_may_not_read() {
    let old = serve(Server::memory().with_tree(r#"{"/app/private": ""}"#).unwrap()).await;
    let private = vec![Acl::digest(Perms::READ | Perms::WRITE, "app", "secret")];
    old.ensemble().connect().set_acl("/app/private", private, Version::Any).await.unwrap();
    let moved = Moved::away_from(old).await;
    // An earlier run, with the clients' credentials, has closed the new copy, and a stray client has written since.
    let state = State::parse(&moved.pair.on_old.get(STATE).await.unwrap().data);
    let Ok(State::Moved { copy, .. }) = state else { panic!("{state:?}") };
    let admin = moved.pair.new.ensemble().connect_as_superuser();
    admin.create(STATE, State::Reverted { copy }.to_json(), Mode::Persistent).await.unwrap();
    admin.set("/app/private", "late", Version::Any).await.unwrap();
    assert_refused(moved.run("--revert"), "/app/private may not be read");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_in_a_container_that_the_old_servers_have_removed_is_a_change() {
    let old = serve(Server::memory().with_tree(r#"{"/app/container": ""}"#).unwrap()).await;
    let moved = Moved::away_from(old).await;
    let Pair { on_new, old, .. } = &moved.pair;
    old.ensemble().connect_as_superuser().delete("/app/container", Version::Any).await.unwrap();
    tree::create_all(on_new, "/app/container/orders/mine", "", Mode::Ephemeral).await.unwrap();
    assert_refused(moved.run("--revert"), "/app/container/orders has changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_without_the_copy_are_not_served_and_count_only_as_restored() {
    let moved = Moved::start().await;
    let Pair { old, new, .. } = &moved.pair;
    // The servers were emptied after a revert that a client has missed, or were restored from a backup.
    tree::remove_all(&new.ensemble().connect_as_superuser(), "/zkcells").await.unwrap();
    let err = moved.pair.conn().get("/zk/nyc/motd").await.unwrap_err();
    assert!(err.to_string().contains("lack the copy"), "{err}");
    let (gateway, _) = through_gateway(moved.pair.cells(old.connect_string(), json!({}))).await;
    let port = gateway.cell_ports()[0].1.to_string();
    let client = ZkConn::new(&port, SessionOptions::default()).unwrap();
    assert!(
        ScopedConn::new(client).with_timeout(Duration::from_secs(3)).get("/motd").await.is_err()
    );

    assert_refused(moved.run("--delete-old"), "with --restored");
    moved.succeed("--delete-old --restored");
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_servers_are_served_once_the_configuration_has_their_address() {
    let moved = Moved::start().await;
    let Pair { new, .. } = &moved.pair;
    tree::remove_all(&new.ensemble().connect_as_superuser(), "/zkcells").await.unwrap();
    let conn = moved.pair.conn();
    conn.get("/zk/nyc/motd").await.unwrap_err();
    conn.replace(moved.pair.cells(new.connect_string(), json!({})));
    until("the cell", || async { conn.get("/zk/nyc/motd").await.is_ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_is_not_deleted_with_another_cell_inside_it() {
    let moved = Moved::start().await;
    let file = moved.workdir.dir.join("cells.json");
    let mut cells: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    cells["inner"] = json!({"addrs": moved.pair.old.connect_string(), "root": "/app/locks"});
    std::fs::write(file, cells.to_string()).unwrap();
    assert_refused(moved.run("--delete-old"), "the cell inner lies inside");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_without_its_saved_acls_is_not_reopened() {
    let moved = Moved::start().await;
    let admin = moved.pair.old.ensemble().connect_as_superuser();
    for name in admin.children(STATE).await.unwrap().names {
        admin.delete(format!("{STATE}/{name}"), Version::Any).await.unwrap();
    }
    assert_refused(moved.run("--revert"), "the saved ACLs of the old copy are missing");
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_are_restored_from_a_backup_keep_the_forwarding_address() {
    let moved = Moved::start().await;
    let address = moved.pair.on_old.get(STATE).await.unwrap().data;
    let whole = format!("zk://{}/", moved.pair.old.address());
    let run = |words: &[&str]| {
        let outcome = tokio::task::block_in_place(|| moved.workdir.run(words));
        assert_eq!(outcome.0, Some(0), "{outcome:?}");
        outcome.1
    };
    run(&["backup", &whole, "-o", "live.zst"]);
    run(&["restore", "live.zst", "--data-dir", "first"]);
    run(&["--offline", "first", "backup", "/", "-o", "offline.zst"]);
    run(&["restore", "offline.zst", "--data-dir", "second"]);
    for directory in ["first", "second"] {
        assert_eq!(run(&["--offline", directory, "cat", STATE]), address);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_reports_a_paused_closed_or_moved_cell() {
    let pair = Pair::start().await;
    let mut cell = json!({"addrs": pair.old.connect_string(), "root": "/app"});
    let fixed = workdir_for(cell.clone());
    cell["may_move_to"] = pair.new.connect_string().into();
    let movable = workdir_for(cell);
    let expect = |workdir: &Workdir, expected_code, evidence: &str| {
        let (code, stdout, stderr) =
            tokio::task::block_in_place(|| workdir.run(&["doctor", "--only", "split"]));
        assert!(
            code == Some(expected_code) && stdout.contains(evidence),
            "{code:?}\n{stdout}{stderr}"
        );
    };
    expect(&movable, 0, "");
    pair.pause().await;
    expect(&movable, 3, "has paused the cell");
    pair.on_old.set(STATE, "no state", Version::Any).await.unwrap();
    expect(&movable, 1, "the cell is closed");
    expect(&fixed, 0, "");
    pair.commit().await;
    pair.on_new.delete(STATE, Version::Any).await.unwrap();
    expect(&movable, 3, "the cell has moved from");
    expect(&fixed, 1, "still leads to the old copy");
}
