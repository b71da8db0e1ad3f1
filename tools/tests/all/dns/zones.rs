//! DNS zones: their responses, the DNS server and `zk pdns`.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use hickory_server::proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_server::proto::rr::{Name, RData, RecordType};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::{TcpStream, UdpSocket};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use zkcells::naming::{Service, ServiceEntry, lookup, register};
use zkcells::{Cells, ConnExt as _, MetaConn, Mode, SessionOptions, Version, ZkConn, naming};
use zkcells_server::dns::{Answer, Dns, Kind, RecordData, Zone, ZoneOptions};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::FaultProxy;

use crate::support::random::{random, rounds};
use crate::support::servers::{addrs, nyc};
use crate::support::table::Table;
use crate::support::{soon, until};

/// A tree with two cells in memory.
fn memory() -> (Arc<MetaConn>, Cells) {
    let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build().unwrap();
    (Arc::new(MetaConn::new(cells.clone())), cells)
}

fn ip(text: &str) -> ServiceEntry {
    ServiceEntry::address(text.parse().unwrap())
}

async fn put(conn: &MetaConn, path: &str, entries: Vec<ServiceEntry>) {
    naming::write(conn, path, &entries.into(), Version::Any).await.unwrap();
}

/// A zone with one name of each kind.
async fn zone() -> (Arc<MetaConn>, Zone) {
    let (conn, cells) = memory();
    put(&conn, "/zk/nyc/ns/a", vec![ip("10.0.0.1"), ip("::1")]).await;
    put(&conn, "/zk/sjc/ns/A", vec![ip("10.0.0.2")]).await;
    put(&conn, "/zk/nyc/ns/alias", vec![ServiceEntry::host("a.zk.example")]).await;
    put(&conn, "/zk/nyc/ns/out", vec![ServiceEntry::host("elsewhere.example")]).await;
    let api = |host: &str, port| ServiceEntry::host(host).with_port("_http", port);
    put(&conn, "/zk/nyc/ns/deep/api", vec![api("h1", 80), api("h2", 81)]).await;
    let mut text = ip("10.0.0.3");
    text.txt = vec!["a \"b\"".into()];
    put(&conn, "/zk/nyc/ns/text", vec![text]).await;
    let options = ZoneOptions::default().with_server("ns.example");
    let zone = Zone::new(conn.clone(), &cells, "ZK.example.", "/zk/*/ns", options).unwrap();
    soon("the names", zone.ready()).await;
    (conn, zone)
}

/// The records of a name, in the order of the answer.
fn data(zone: &Zone, name: &str, kind: Kind) -> Vec<RecordData> {
    match zone.answer(name, kind) {
        Answer::Records(records) => records.into_iter().map(|record| record.data).collect(),
        answer => panic!("{name} {kind:?}: {answer:?}"),
    }
}

fn sorted<T: std::fmt::Debug>(mut records: Vec<T>) -> Vec<T> {
    records.sort_by_key(|record| format!("{record:?}"));
    records
}

#[tokio::test]
async fn a_zone_answers_for_all_cells_and_types() {
    let (conn, zone) = zone().await;
    let a = |text: &str| RecordData::A(text.parse().unwrap());
    let found = sorted(data(&zone, "A.zk.EXAMPLE.", Kind::A));
    assert_eq!(found, [a("10.0.0.1"), a("10.0.0.2")]);
    assert_eq!(data(&zone, "a.zk.example", Kind::Any).len(), 3);
    let srv = |weight, port, target: &str| RecordData::Srv {
        priority: 0,
        weight,
        port,
        target: target.into(),
    };
    let both = [srv(1, 80, "h1"), srv(1, 81, "h2")];
    assert_eq!(sorted(data(&zone, "_http.api.deep.zk.example", Kind::Srv)), both);
    assert_eq!(sorted(data(&zone, "_http._tcp.api.deep.zk.example", Kind::Any)), both);
    let alias = [RecordData::Cname("a.zk.example".into())];
    assert_eq!(data(&zone, "alias.zk.example", Kind::Aaaa), alias);
    assert_eq!(data(&zone, "zk.example", Kind::Ns), [RecordData::Ns("ns.example".into())]);
    assert!(matches!(data(&zone, "zk.example", Kind::Soa)[..], [RecordData::Soa { .. }]));
    for (name, kind, answer) in [
        ("text.zk.example", Kind::Aaaa, Answer::NoRecords),
        ("a.zk.example", Kind::Other, Answer::NoRecords),
        ("deep.zk.example", Kind::A, Answer::NoRecords),
        ("_tcp.api.deep.zk.example", Kind::Srv, Answer::NoRecords),
        ("_http.api.deep.zk.example", Kind::A, Answer::NoRecords),
        ("_other.api.deep.zk.example", Kind::Srv, Answer::NoName),
        ("none.zk.example", Kind::A, Answer::NoName),
        ("a..zk.example", Kind::A, Answer::NoName),
        ("a/../a.zk.example", Kind::A, Answer::NoName),
        ("xzk.example", Kind::A, Answer::OtherZone),
        ("example", Kind::A, Answer::OtherZone),
        ("", Kind::A, Answer::OtherZone),
    ] {
        assert_eq!(zone.answer(name, kind), answer, "{name} {kind:?}");
    }
    conn.delete("/zk/nyc/ns/a", Version::Any).await.unwrap();
    until("one cell", || async { data(&zone, "a.zk.example", Kind::A).len() == 1 }).await;
    conn.delete("/zk/sjc/ns/A", Version::Any).await.unwrap();
    until("no name", || async { zone.answer("a.zk.example", Kind::A) == Answer::NoName }).await;
}

#[tokio::test]
async fn members_belong_to_their_service() {
    let (conn, zone) = zone().await;
    let guard = register(conn.clone(), "/zk/nyc/ns/jobs", ip("10.1.0.1").with_port("_http", 8080));
    let guard = guard.await.unwrap();
    let name = "_http.jobs.zk.example";
    until("the member", || async { zone.answer(name, Kind::Srv) != Answer::NoName }).await;
    let [RecordData::Srv { port: 8080, target, .. }] = &data(&zone, name, Kind::Srv)[..] else {
        panic!("one target");
    };
    assert_eq!(data(&zone, target, Kind::A), data(&zone, "jobs.zk.example", Kind::A));
    guard.release().await;
    until("its end", || async { zone.answer(name, Kind::Srv) == Answer::NoName }).await;
}

#[tokio::test]
async fn bad_entries_hide_no_good_records() {
    let (conn, zone) = zone().await;
    let bad = r#"{"entries": [{"host": "x\nDATA"}, {"ipv4": "10.0.0.9"}]}"#;
    conn.create("/zk/nyc/ns/mixed", bad, Mode::Persistent).await.unwrap();
    until("it", || async { zone.answer("mixed.zk.example", Kind::A) != Answer::NoName }).await;
    assert_eq!(data(&zone, "mixed.zk.example", Kind::Any).len(), 1);
}

#[tokio::test]
async fn the_last_answers_of_a_cell_stay_while_it_is_down() {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let root = fresh_root();
    let cells = Cells::builder().cell("nyc", proxy.addr()).cell("sjc", addrs("sjc"));
    let cells = cells.build().unwrap();
    let conn = Arc::new(MetaConn::new(cells.clone()));
    put(&conn, &format!("/zk/nyc/{root}/a"), vec![ip("10.0.0.1")]).await;
    put(&conn, &format!("/zk/sjc/{root}/b"), vec![ip("10.0.0.2")]).await;
    let open = |max_stale| {
        let options = ZoneOptions::default().with_max_stale(max_stale);
        Zone::new(conn.clone(), &cells, "zk", &format!("/zk/*/{root}"), options).unwrap()
    };
    let patient = open(Duration::from_secs(600));
    let strict = open(Duration::ZERO);
    soon("the names", patient.ready()).await;
    soon("the names", strict.ready()).await;
    proxy.down();
    until("the outage", || async { strict.answer("a.zk", Kind::A) == Answer::Unknown }).await;
    assert_eq!(data(&patient, "a.zk", Kind::A).len(), 1);
    assert_eq!(data(&strict, "b.zk", Kind::A).len(), 1);
    // It may be in the cell that is down.
    assert_eq!(strict.answer("c.zk", Kind::A), Answer::Unknown);
    proxy.accept();
    until("its return", || async { strict.answer("c.zk", Kind::A) == Answer::NoName }).await;
}

fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

#[cfg(unix)]
#[tokio::test]
async fn the_names_of_a_gateway_follow_a_reload() {
    let dir = tempfile::TempDir::new().unwrap();
    let server = async |tree: &str| {
        let server = zkcells_test_server::Server::memory().with_tree(tree).unwrap();
        server.bind("127.0.0.1:0").await.unwrap()
    };
    let old = server(r#"{"/zk/nyc/ns/old": ""}"#).await;
    let new = server(r#"{"/zk/nyc/ns/new": "", "/zk/sjc/ns/added": ""}"#).await;
    let configure = |cells: &[&str], server: &zkcells_test_server::Server| {
        let config: serde_json::Value =
            cells.iter().map(|it| (*it, server.connect_string())).collect();
        std::fs::write(dir.path().join("cells"), config.to_string()).unwrap();
    };
    configure(&["nyc"], &old);
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
    let arguments = "--config cells gateway --port 0 --dns 127.0.0.1:0 \
                     --dns-zone nyc=/zk/nyc/ns --dns-zone all=/zk/*/ns";
    command.env_clear().current_dir(&dir).args(arguments.split(' ')).stderr(Stdio::null());
    let mut gateway = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(gateway.stdout.take().unwrap()).lines();
    soon("the read port", lines.next_line()).await.unwrap();
    let line = lines.next_line().await.unwrap().unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(line.strip_prefix("dns on ").unwrap()).await.unwrap();
    let gets = async |name: &str, code: ResponseCode| {
        socket.send(&query(name, RecordType::A).to_vec().unwrap()).await.unwrap();
        let mut reply = [0; 4096];
        let length = socket.recv(&mut reply).await.unwrap();
        Message::from_vec(&reply[..length]).unwrap().metadata.response_code == code
    };
    let reload = |cells: &[&str]| {
        configure(cells, &new);
        crate::support::command::signal(gateway.id().unwrap(), "-HUP");
    };
    until("the old name", || gets("old.nyc.", ResponseCode::NoError)).await;
    reload(&["nyc"]);
    until("the new name", || gets("new.nyc.", ResponseCode::NoError)).await;
    until("the new name in all cells", || gets("new.all.", ResponseCode::NoError)).await;
    reload(&["sjc"]);
    until("the added cell", || gets("added.all.", ResponseCode::NoError)).await;
    until("the removed cell", || gets("new.all.", ResponseCode::NXDomain)).await;
    until("the zone of the removed cell", || gets("new.nyc.", ResponseCode::ServFail)).await;
    reload(&["nyc", "sjc"]);
    until("the restored cell", || gets("new.nyc.", ResponseCode::NoError)).await;
}

/// Returns the addresses and ports to which the SRV records of `_http.api.zk` lead.
fn endpoints(zone: &Zone) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for record in data(zone, "_http.api.zk", Kind::Srv) {
        let RecordData::Srv { port, target, .. } = record else { panic!("{record:?}") };
        for address in data(zone, &target, Kind::Any) {
            match address {
                RecordData::A(ip) => all.insert(format!("{ip}:{port}")),
                RecordData::Aaaa(ip) => all.insert(format!("[{ip}]:{port}")),
                other => panic!("{target} has {other:?}"),
            };
        }
    }
    all
}

/// A zone `zk` with `nodes`. Those below `api` are its members.
async fn zone_of(nodes: Vec<(&str, Vec<ServiceEntry>)>) -> Zone {
    let (conn, cells) = memory();
    for (path, entries) in nodes {
        let mode = if path.contains("/api/") { Mode::Ephemeral } else { Mode::Persistent };
        let data = Service::from(entries).to_json();
        zkcells::tree::create_all(&conn, path, data, mode).await.unwrap();
    }
    let zone = Zone::new(conn, &cells, "zk", "/zk/*/ns", ZoneOptions::default()).unwrap();
    soon("the names", zone.ready()).await;
    zone
}

fn standby(mut entry: ServiceEntry) -> ServiceEntry {
    entry.priority = 1;
    entry
}

#[tokio::test]
async fn no_srv_record_leads_to_the_port_of_another_address() {
    let first = || vec![ip("10.0.0.1").with_port("_http", 80)];
    let second = || ip("::2").with_port("_http", 81);
    let mut table = Table::default();
    for (one, other, entry) in [
        ("/zk/nyc/ns/api", "/zk/nyc/ns/api/member", second()),
        ("/zk/nyc/ns/api", "/zk/sjc/ns/api", second()),
        ("/zk/nyc/ns/api", "/zk/sjc/ns/api", standby(second())),
        ("/zk/nyc/ns/api/1", "/zk/sjc/ns/api/1", second()),
    ] {
        let zone = zone_of(vec![(one, first()), (other, vec![entry])]).await;
        let expected = BTreeSet::from(["10.0.0.1:80".into(), "[::2]:81".into()]);
        table.check((one, other), endpoints(&zone), expected);
    }
    let portless = ("/zk/nyc/ns/api/member", vec![ip("10.0.0.2")]);
    let zone = zone_of(vec![("/zk/nyc/ns/api", first()), portless]).await;
    table.check("no port", endpoints(&zone), BTreeSet::from(["10.0.0.1:80".into()]));
}

/// A resolver may keep an SRV record for longer than the addresses of its target.
#[tokio::test]
async fn no_other_node_adds_an_address_to_an_srv_target() {
    let first = || vec![ip("10.0.0.1").with_port("_http", 80)];
    for (one, other) in
        [("/zk/nyc/ns/api", "/zk/sjc/ns/api"), ("/zk/nyc/ns/api/web", "/zk/sjc/ns/api/web")]
    {
        let before = zone_of(vec![(one, first())]).await;
        let [RecordData::Srv { target, .. }] = &data(&before, "_http.api.zk", Kind::Srv)[..] else {
            panic!("one target");
        };
        let added = vec![ip("10.0.0.2").with_port("_http", 81)];
        let after = zone_of(vec![(one, first()), (other, added)]).await;
        assert_eq!(data(&after, target, Kind::A), [RecordData::A([10, 0, 0, 1].into())], "{one}");
    }
}

#[tokio::test]
async fn addresses_leave_out_a_standby() {
    let spares = || vec![standby(ip("10.0.0.2")), standby(ip("::2"))];
    let mut noted = standby(ip("10.0.0.2"));
    noted.txt.push("spare".into());
    let zone = zone_of(vec![
        ("/zk/nyc/ns/api", vec![ip("10.0.0.1")]),
        ("/zk/sjc/ns/api", spares()),
        ("/zk/nyc/ns/db", vec![ServiceEntry::host("db.example")]),
        ("/zk/sjc/ns/db", spares()),
        ("/zk/sjc/ns/alone", spares()),
        ("/zk/nyc/ns/noted", vec![ServiceEntry::host("db.example"), noted]),
    ])
    .await;
    assert_eq!(data(&zone, "api.zk", Kind::Any), [RecordData::A([10, 0, 0, 1].into())]);
    assert_eq!(data(&zone, "db.zk", Kind::A), [RecordData::Cname("db.example".into())]);
    assert_eq!(data(&zone, "noted.zk", Kind::A), [RecordData::Cname("db.example".into())]);
    assert_eq!(data(&zone, "alone.zk", Kind::Any).len(), 2);
}

#[tokio::test]
async fn the_records_of_a_set_have_its_shortest_ttl() {
    let entries = [("10.0.0.1", 60), ("10.0.0.2", 7)].map(|(address, ttl)| {
        let mut entry = ip(address).with_port("_http", 80 + ttl);
        entry.ttl = Some(ttl.into());
        entry
    });
    let zone = zone_of(vec![("/zk/nyc/ns/api", entries.into())]).await;
    for (name, kind) in [("api.zk", Kind::A), ("_http.api.zk", Kind::Srv)] {
        let Answer::Records(records) = zone.answer(name, kind) else { panic!("{name}") };
        assert_eq!(records.iter().map(|it| it.ttl).collect::<Vec<_>>(), [7, 7], "{name}");
    }
}

#[tokio::test]
async fn any_resolver_can_ask_by_udp_and_tcp() {
    let (conn, zone) = zone().await;
    put(&conn, "/zk/nyc/ns/large", (0..100).map(|n| ip(&format!("10.9.0.{n}"))).collect()).await;
    let name = "large.zk.example";
    until("it", || async { zone.answer(name, Kind::A) != Answer::NoName }).await;
    let server = Dns::bind("127.0.0.1:0", [zone]).await.unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(server.address()).await.unwrap();
    let ask = async |name: &str, kind| {
        socket.send(&query(name, kind).to_vec().unwrap()).await.unwrap();
        let mut reply = [0; 4096];
        let length = soon("a reply", socket.recv(&mut reply)).await.unwrap();
        Message::from_vec(&reply[..length]).unwrap()
    };
    let reply = ask("alias.zk.example.", RecordType::A).await;
    assert_eq!(reply.answers.len(), 3, "{reply}");
    assert!(reply.metadata.authoritative);
    let reply = ask("out.zk.example.", RecordType::A).await;
    assert!(
        matches!(reply.answers[..], [ref one] if matches!(one.data, RData::CNAME(_))),
        "{reply}"
    );
    for (name, code) in
        [("none.zk.example.", ResponseCode::NXDomain), ("text.zk.example.", ResponseCode::NoError)]
    {
        let reply = ask(name, RecordType::AAAA).await;
        assert_eq!((reply.metadata.response_code, reply.answers.len()), (code, 0), "{reply}");
        assert_eq!(reply.authorities[0].name.to_ascii(), "zk.example.", "{reply}");
    }
    let reply = ask("other.example.", RecordType::A).await;
    assert_eq!(reply.metadata.response_code, ResponseCode::Refused);
    // Too long for this protocol.
    assert!(ask("large.zk.example.", RecordType::A).await.metadata.truncation);
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    // glibc asks twice in one connection.
    for _ in 0..2 {
        let query = query("large.zk.example.", RecordType::A).to_vec().unwrap();
        stream.write_u16(query.len() as u16).await.unwrap();
        stream.write_all(&query).await.unwrap();
        let mut reply = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut reply).await.unwrap();
        assert_eq!(Message::from_vec(&reply).unwrap().answers.len(), 100);
    }
}

/// `zk pdns` as PowerDNS starts it.
struct Pipe {
    process: Child,
    input: Option<ChildStdin>,
    output: Lines<BufReader<ChildStdout>>,
}

impl Pipe {
    /// Serves the names below `root` on the servers of `nyc`.
    fn to(domain: &str, root: &str) -> Pipe {
        Pipe::start(&["--server", &nyc(), "pdns", "--zone", &format!("{domain}={root}")])
    }

    fn start(arguments: &[&str]) -> Pipe {
        let mut process = Command::new(env!("CARGO_BIN_EXE_zk"))
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let input = process.stdin.take();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Pipe { process, input, output }
    }

    /// Sends a line, and returns the reply.
    async fn ask(&mut self, line: &str) -> Vec<String> {
        let input = self.input.as_mut().unwrap();
        input.write_all(format!("{line}\n").as_bytes()).await.unwrap();
        let mut reply = Vec::new();
        loop {
            let line = soon("a reply", self.output.next_line()).await.unwrap().unwrap();
            reply.push(line.clone());
            if !line.starts_with("DATA") {
                return reply;
            }
        }
    }

    /// Asks for all records of a name, when the names have been read.
    async fn all(&mut self, name: &str) -> Vec<String> {
        loop {
            let line = format!("Q\t{name}\tIN\tANY\t-1\t127.0.0.1\t127.0.0.1");
            let reply = self.ask(&line).await;
            if reply != ["FAIL"] {
                return reply;
            }
        }
    }
}

#[tokio::test]
async fn powerdns_gets_its_answers_through_a_pipe() {
    let root = format!("/{}", fresh_root());
    let conn = ZkConn::connect(&nyc(), SessionOptions::default()).await.unwrap();
    let service = Service::from([ServiceEntry::host("h1").with_port("_http", 80)]);
    naming::write(&conn, format!("{root}/api"), &service, Version::Any).await.unwrap();
    let mut pipe = Pipe::to("zk.example", &root);
    assert_eq!(pipe.ask("PING").await, ["FAIL"], "before the first line");
    assert_eq!(pipe.ask("HELO\t4").await, ["FAIL"]);
    assert_eq!(pipe.ask("HELO\t2").await, ["OK\tzk pdns"]);
    // At once, without the names.
    let soa = pipe.ask("Q\tzk.example\tIN\tSOA\t-1\t0.0.0.0\t0.0.0.0").await;
    assert!(soa[0].starts_with("DATA\tzk.example\tIN\tSOA\t5\t1\t"), "{soa:?}");
    let name = "_http.API.zk.example";
    let srv = "IN\tSRV\t5\t1\t0\t1 80 h1";
    assert_eq!(pipe.all(name).await, [&*format!("DATA\t{name}\t{srv}"), "END"]);
    assert_eq!(pipe.ask("HELO\t3").await, ["OK\tzk pdns"]);
    assert_eq!(pipe.all(name).await, [&*format!("DATA\t0\t1\t{name}\t{srv}"), "END"]);
    assert_eq!(pipe.ask(&"x".repeat(9000)).await, ["FAIL"]);
    assert_eq!(pipe.ask("PING").await, ["END"]);
    drop(pipe.input.take());
    assert!(soon("its end", pipe.process.wait()).await.unwrap().success());
}

#[tokio::test]
async fn the_names_of_a_pipe_follow_the_configuration() {
    let dir = tempfile::TempDir::new().unwrap();
    let server = zkcells_test_server::Server::memory().bind("127.0.0.1:0").await.unwrap();
    let service = Service::from([ServiceEntry::host("h1")]);
    for path in ["/zk/nyc/ns/old", "/zk/sjc/ns/new"] {
        naming::write(&server.ensemble().connect(), path, &service, Version::Any).await.unwrap();
    }
    let file = dir.path().join("cells");
    let configure = |cell: &str| {
        let config = serde_json::json!({ cell: server.connect_string() });
        std::fs::write(dir.path().join("next"), config.to_string()).unwrap();
        std::fs::rename(dir.path().join("next"), &file).unwrap();
    };
    configure("nyc");
    let mut pipe =
        Pipe::start(&["--config", file.to_str().unwrap(), "pdns", "--zone", "all=/zk/*/ns"]);
    pipe.ask("HELO\t2").await;
    assert_eq!(pipe.all("old.all").await.len(), 2);
    configure("sjc");
    soon("the reload", async {
        while pipe.all("old.all").await.len() > 1 || pipe.all("new.all").await.len() < 2 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

/// The nodes and queries of the tests of Vitess's `zkns2pdns`.
#[tokio::test]
async fn names_of_vitess_have_its_answers() {
    let root = format!("/{}", fresh_root());
    let conn = ZkConn::connect(&nyc(), SessionOptions::default()).await.unwrap();
    conn.create(&root, "", Mode::Persistent).await.unwrap();
    for (name, entries) in [
        (
            "srv",
            r#"{"host": "test1", "named_port_map": {"_http": 8080}},
               {"host": "test2", "named_port_map": {"_http": 8080}}"#,
        ),
        ("cname", r#"{"host": "test1"}"#),
        ("a", r#"{"ipv4": "0.0.0.1"}"#),
    ] {
        let data = format!(r#"{{"Entries": [{entries}]}}"#);
        conn.create(format!("{root}/{name}"), data, Mode::Persistent).await.unwrap();
    }
    let mut pipe = Pipe::to(".zkns.test.zk", &root);
    pipe.ask("HELO\t2").await;
    for (name, records) in [
        ("_http.srv", &["SRV\t5\t1\t0\t1 8080 test1", "SRV\t5\t1\t0\t1 8080 test2"][..]),
        ("cname", &["CNAME\t5\t1\ttest1"]),
        ("a", &["A\t5\t1\t0.0.0.1"]),
        ("unknown", &[]),
    ] {
        let name = format!("{name}.zkns.test.zk");
        let records = records.iter().map(|record| format!("DATA\t{name}\tIN\t{record}"));
        let expected: Vec<String> = records.chain(["END".into()]).collect();
        assert_eq!(sorted(pipe.all(&name).await), expected);
    }
    assert_eq!(pipe.all("_http.srv.zkns.other.zk").await, ["END"]);
}

#[tokio::test]
async fn no_packet_crashes_the_server_or_gets_a_record_for_another_name() {
    let mut random = random("packets");
    let (_conn, zone) = zone().await;
    let server = Dns::bind("127.0.0.1:0", [zone]).await.unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(server.address()).await.unwrap();
    let good = query("a.zk.example.", RecordType::ANY).to_vec().unwrap();
    let mut reply = [0; 4096];
    let mut responses = 0;
    for _ in 0..rounds(5000, 1_000_000) {
        let mut packet = good.clone();
        for _ in 0..random.usize(1..4) {
            let place = random.usize(..packet.len());
            packet[place] = random.u8(..);
        }
        packet.truncate(random.usize(packet.len() / 2..=2 * packet.len()));
        socket.send(&packet).await.unwrap();
        while let Ok(length) = socket.try_recv(&mut reply) {
            let Ok(reply) = Message::from_vec(&reply[..length]) else { continue };
            responses += 1;
            for one in &reply.answers {
                assert_eq!(Some(&one.name), reply.queries.first().map(Query::name), "{reply}");
            }
        }
    }
    assert!(responses > 100, "{responses}");
    // Its reply comes after all others.
    let last = query("alias.zk.example.", RecordType::CNAME).to_vec().unwrap();
    let is_last = async {
        loop {
            socket.send(&last).await.unwrap();
            let length = socket.recv(&mut reply).await.unwrap();
            let reply = Message::from_vec(&reply[..length]);
            if reply.is_ok_and(|reply| matches!(reply.answers[..], [ref one] if matches!(one.data, RData::CNAME(_)))) {
                return;
            }
        }
    };
    soon("the last reply", is_last).await;
}

#[tokio::test]
async fn a_zone_whose_view_has_ended_is_ready_and_denies_no_name() {
    let (conn, cells) = memory();
    zkcells::Conn::close(&conn).await.unwrap();
    let zone = Zone::new(conn, &cells, "zk", "/zk/*/ns", ZoneOptions::default()).unwrap();
    soon("the end of the wait", zone.ready()).await;
    assert_eq!(zone.answer("web.zk", Kind::A), Answer::Unknown);
}

/// A zone `zk` with instances as Spring Cloud Zookeeper registers them: path, address and status.
async fn spring_cloud_zone(instances: &[(&str, &str, &str)]) -> (Arc<MetaConn>, Zone) {
    let (conn, cells) = memory();
    for (path, address, status) in instances {
        let data = format!(
            r#"{{"name":"api","id":"1","address":"{address}","port":8080,"sslPort":null,
            "payload":{{"@class":"org.springframework.cloud.zookeeper.discovery.ZookeeperInstance",
            "id":"api","name":"api","metadata":{{"instance_status":"{status}"}}}},
            "registrationTimeUTC":1,"serviceType":"DYNAMIC"}}"#
        );
        let path = format!("/zk/nyc/services/{path}");
        zkcells::tree::create_all(&conn, path, data, Mode::Ephemeral).await.unwrap();
    }
    let zone = Zone::new(conn.clone(), &cells, "zk", "/zk/nyc/services", ZoneOptions::default());
    let zone = zone.unwrap();
    soon("the names", zone.ready()).await;
    (conn, zone)
}

/// The records that come first in 200 answers.
fn first_records(zone: &Zone, name: &str, kind: Kind) -> BTreeSet<String> {
    (0..200).map(|_| format!("{:?}", data(zone, name, kind)[0])).collect()
}

#[tokio::test]
async fn spring_cloud_instances_that_are_not_up_are_left_out() {
    let (conn, zone) = spring_cloud_zone(&[
        ("api/1", "10.0.0.1", "UP"),
        ("api/2", "10.0.0.2", "OUT_OF_SERVICE"),
        ("api/3", "10.0.0.3", "DOWN"),
    ])
    .await;
    assert_eq!(data(&zone, "api.zk", Kind::A), [RecordData::A([10, 0, 0, 1].into())]);
    assert_eq!(lookup(&conn, "/zk/nyc/services/api").await.unwrap().len(), 1);
}

#[tokio::test]
async fn each_instance_comes_first_in_some_answers_and_no_address_comes_twice() {
    let instances =
        [("api/1", "10.0.0.1", "UP"), ("api/2", "10.0.0.2", "UP"), ("api/3", "10.0.0.1", "UP")];
    let (_conn, zone) = spring_cloud_zone(&instances).await;
    assert_eq!(first_records(&zone, "api.zk", Kind::A).len(), 2);
    assert_eq!(first_records(&zone, "_http._tcp.api.zk", Kind::Srv).len(), 2);
    assert_eq!(data(&zone, "api.zk", Kind::A).len(), 2);
}

#[tokio::test]
async fn a_service_with_several_host_names_is_an_alias_of_each_in_turn() {
    let instances = [("api/1", "h1.example", "UP"), ("api/2", "h2.example", "UP")];
    let (_conn, zone) = spring_cloud_zone(&instances).await;
    assert!(matches!(data(&zone, "api.zk", Kind::A)[..], [RecordData::Cname(_)]));
    assert_eq!(first_records(&zone, "api.zk", Kind::A).len(), 2);
}

#[tokio::test]
async fn node_names_with_dots_and_other_characters_are_served() {
    let (conn, zone) = spring_cloud_zone(&[
        ("com.acme.sales/10.0.0.1:8080", "10.0.0.1", "UP"),
        ("sales/acme/com/1", "10.0.0.2", "UP"),
        ("org.acme.my shop/1", "10.0.0.3", "UP"),
    ])
    .await;
    // A client that may only create nodes in the root cannot add addresses to a deeper node.
    assert_eq!(data(&zone, "com.acme.sales.zk", Kind::A), [RecordData::A([10, 0, 0, 2].into())]);
    assert_eq!(data(&zone, "org.acme.my-shop.zk", Kind::A).len(), 1);
    // A resolver that gets NXDOMAIN here does not ask for the longer name.
    assert_eq!(zone.answer("acme.my-shop.zk", Kind::A), Answer::NoRecords);
    zkcells::tree::remove_all(&conn, "/zk/nyc/services/sales").await.unwrap();
    zkcells::tree::remove_all(&conn, "/zk/nyc/services/org.acme.my shop").await.unwrap();
    until("the removal", || async { zone.answer("my-shop.zk", Kind::A) == Answer::NoName }).await;
    let found = data(&zone, "_http.com.acme.sales.zk", Kind::Srv);
    let [RecordData::Srv { target, .. }] = &found[..] else { panic!("{found:?}") };
    assert_eq!(data(&zone, target, Kind::A), [RecordData::A([10, 0, 0, 1].into())]);
}

#[test]
fn a_zone_whose_runtime_is_gone_does_not_claim_to_be_current() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let zone = runtime.block_on(async {
        let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
        let options = ZoneOptions::default().with_max_stale(Duration::ZERO);
        let zone =
            Zone::new(MetaConn::new(cells.clone()), &cells, "zk", "/zk/*/ns", options).unwrap();
        zone.ready().await;
        zone
    });
    assert_eq!(zone.answer("web.zk", Kind::A), Answer::NoName);
    drop(runtime);
    std::thread::sleep(Duration::from_millis(1));
    assert_eq!(zone.answer("web.zk", Kind::A), Answer::Unknown);
}
