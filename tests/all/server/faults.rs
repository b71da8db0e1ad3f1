//! The faults of the in-memory server: stopped members, lost quorums, lost replies, and the moved clock.
//!
//! The first tests run one script on real servers and on the in-memory server, and compare what clients see.

use std::time::Duration;

use futures::FutureExt as _;
use regex::Regex;
use tokio::net::TcpStream;
use zkcells::{ConnExt as _, ErrorKind, Mode, SessionOptions, Tls, ZkConn};
use zkcells_test_server::{MemberMode, Server, ServerBuilder};
use zkcells_testkit::servers::Ensemble;
use zkcells_wire::{
    ConnectRequest, ErrorCode, Hidden, MultiRequest, OpCode, Request, Response, ServerFrame,
};

use crate::support::pki::Pki;
use crate::support::raw::{DELETED, RawClient, Refusal, acl, create, delete, get, set, sync};
use crate::support::servers::ask;
use crate::support::{soon, until};

const HOUR: Duration = Duration::from_secs(3600);

async fn start(options: ServerBuilder) -> (Server, String) {
    let server = options.with_max_session_timeout(HOUR).bind("127.0.0.1:0").await.unwrap();
    let address = server.address().to_string();
    (server, address)
}

fn ephemeral(path: &str) -> Request {
    Request::Create { path: path.into(), data: None, acl: acl("world", "anyone"), flags: 1 }
}

fn watch(path: &str) -> Request {
    Request::Exists { path: path.into(), watch: true }
}

fn new_session(read_only: bool) -> ConnectRequest {
    ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout: 600_000,
        session_id: 0,
        passwd: Hidden::from(&[0; 16][..]),
        read_only: Some(read_only),
    }
}

enum Subject {
    Real(Ensemble),
    Memory(Server),
}

impl Subject {
    fn address(&self, id: usize) -> String {
        match self {
            Subject::Real(ensemble) => ensemble.addr(id).into(),
            Subject::Memory(server) => server.members()[id - 1].address.to_string(),
        }
    }

    async fn stop(&self, id: usize) {
        match self {
            Subject::Real(ensemble) => {
                ensemble.kill(id);
                until("the exit", || async {
                    TcpStream::connect(ensemble.addr(id)).await.is_err()
                })
                .await;
            }
            Subject::Memory(server) => server.stop_member(id).await.unwrap(),
        }
    }

    async fn start(&self, id: usize) {
        match self {
            Subject::Real(ensemble) => ensemble.restart(id),
            Subject::Memory(server) => server.start_member(id).await.unwrap(),
        }
    }

    /// Waits until the member `id` replies to `isro` with `expected`.
    async fn until_is(&self, id: usize, expected: &str) {
        match self {
            Subject::Real(ensemble) => {
                let is = || async { ensemble.ask(id, "isro").await.as_deref() == Some(expected) };
                until(expected, is).await;
            }
            Subject::Memory(_) => assert_eq!(ask(&self.address(id), "isro").await, expected),
        }
    }

    async fn leader(&self) -> usize {
        match self {
            Subject::Real(ensemble) => ensemble.until_one_leads().await,
            Subject::Memory(server) => {
                server.members().iter().find(|it| it.mode == MemberMode::Leader).unwrap().id
            }
        }
    }
}

/// Stops the members one by one, and starts them again. Returns what the clients saw.
async fn outage(subject: Subject, without_quorum: &str) -> Vec<String> {
    let mut seen = Vec::new();
    let mut see = |what: &str, value: &dyn std::fmt::Debug| seen.push(format!("{what}: {value:?}"));
    let leader = subject.leader().await;
    let [first, last] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let at_first = subject.address(first);
    let at_last = subject.address(last);
    let mut owner = RawClient::resume(&at_first, &new_session(false)).await.unwrap();
    owner.call_all([ephemeral("/mine")]).await;

    subject.stop(first).await;
    see("the stopped member's connection", &owner.reply().await);
    see("its port", &TcpStream::connect(&at_first).await.map(drop).map_err(|err| err.kind()));
    let mut owner = RawClient::resume(&at_last, &owner.session).await.unwrap();
    see("a write with two members", &owner.call(create("/two")).await);
    let epoch = owner.session.last_zxid_seen >> 32;

    subject.stop(leader).await;
    see("the last member's connection", &owner.reply().await);
    subject.until_is(last, without_quorum).await;
    see("ruok", &ask(&at_last, "ruok").await);
    let status = ask(&at_last, "srvr").await;
    see("srvr", &status.lines().find(|line| line.starts_with("Mode") || line.starts_with("This")));
    see("a new session", &RawClient::handshake(&at_last, &new_session(false)).await.map(drop));
    see("the old session", &RawClient::handshake(&at_last, &owner.session).await.map(drop));
    let mut reader = RawClient::handshake(&at_last, &new_session(true)).await;
    see("a read-only session", &reader.as_ref().map(drop));
    if let Ok(reader) = &mut reader {
        let multi = Request::Multi { ops: MultiRequest(vec![delete("/two")]) };
        let requests =
            [get("/mine"), get("/none"), set("/two", ""), create("/b"), sync("/"), multi];
        // One by one: a read-only ZooKeeper sends its refusals ahead of earlier replies.
        for request in requests {
            see(request.op().name(), &reader.call(request).await.map(drop));
        }
    }

    subject.start(leader).await;
    if let Ok(reader) = &mut reader {
        see("the read-only connection", &reader.reply().await);
    }
    subject.until_is(last, "rw").await;
    let mut owner = RawClient::resume(&at_last, &owner.session).await.unwrap();
    see("the ephemeral node", &owner.call(set("/mine", "")).await.map(drop));
    see("a new epoch", &(owner.session.last_zxid_seen >> 32 > epoch));
    seen
}

const LONG_SESSIONS: &str = "maxSessionTimeout=600000\n";

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_looks_as_in_zookeeper() {
    let real = Ensemble::start_with(3, "", LONG_SESSIONS).await.unwrap();
    let (memory, _) = start(Server::memory().with_members(3)).await;
    let expected = outage(Subject::Real(real), "null").await;
    assert_eq!(outage(Subject::Memory(memory), "null").await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_mode_looks_as_in_zookeeper() {
    let settings =
        format!("{LONG_SESSIONS}localSessionsEnabled=true\nlocalSessionsUpgradingEnabled=true\n");
    let real = Ensemble::start_with(3, "-Dreadonlymode.enabled=true", &settings).await.unwrap();
    let (memory, _) = start(Server::memory().with_members(3).with_read_only_mode()).await;
    let expected = outage(Subject::Real(real), "ro").await;
    assert_eq!(outage(Subject::Memory(memory), "ro").await, expected);
}

/// Returns the replies to the four-letter words about clients, without ids and times.
async fn client_reports(address: &str) -> Vec<String> {
    let mut owner = RawClient::connect_with_timeout(address, Duration::from_secs(300)).await;
    let children = Request::GetChildren { path: "/zookeeper".into(), watch: true };
    owner.call_all([ephemeral("/mine"), children, watch("/mine")]).await;
    let ids = Regex::new(r"0x[0-9a-f]+|(:|est=|lresp=|lat=|size: |recved=|sent=|queued=)[0-9.]+");
    let ids = ids.unwrap();
    let mut replies = Vec::new();
    for word in ["wchs", "wchc", "wchp", "dirs", "cons", "dump", "conf", "srst", "crst"] {
        let reply = ask(address, word).await;
        let is_compared = |line: &&str| match word {
            "cons" => line.contains("sid="),
            "conf" => line.contains("SessionTimeout") || line.starts_with("maxClientCnxns"),
            // The sets of ZooKeeper's expiry queues depend on timing.
            "dump" => {
                !line.contains("expire at") && !line.contains("Sets (") && !line.contains("ip: ")
            }
            _ => true,
        };
        let lines: Vec<_> = reply.split('\n').filter(is_compared).collect();
        replies.push(format!("{word}: {}", ids.replace_all(&lines.join("\n"), "$1#")));
    }
    replies
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_about_clients_look_as_in_zookeeper() {
    let settings = "minSessionTimeout=700\nmaxSessionTimeout=3600000\nmaxClientCnxns=77\n";
    let real = Ensemble::start_with(1, "", settings).await.unwrap();
    let options = Server::memory().with_min_session_timeout(Duration::from_millis(700));
    let (_memory, address) = start(options.with_max_per_address(77)).await;
    assert_eq!(client_reports(&address).await, client_reports(real.addr(1)).await);
}

/// `FLWCons` of go-zookeeper/zk 1.0.4 needs all these fields, in this order, and an integer `avglat`.
#[tokio::test]
async fn cons_has_the_fields_that_go_zookeeper_parses() {
    let (_server, address) = start(Server::memory()).await;
    let _client = RawClient::connect(&address).await;
    let reply = ask(&address, "cons").await;
    let fields = reply.split(['(', ')']).nth(1).unwrap().split(',');
    let (names, values): (Vec<_>, Vec<_>) = fields.filter_map(|it| it.split_once('=')).unzip();
    let expected = "queued recved sent sid lop est to lcxid lzxid lresp llat minlat avglat maxlat";
    assert_eq!(names.join(" "), expected);
    assert!(values.iter().all(|it| it.chars().all(char::is_alphanumeric)), "{reply}");
}

#[tokio::test]
async fn srst_resets_the_counts() {
    let (_server, address) = start(Server::memory()).await;
    RawClient::connect(&address).await.call_all([sync("/")]).await;
    assert!(ask(&address, "srvr").await.contains("\nReceived: 2\nSent: 2\n"));
    ask(&address, "srst").await;
    assert!(ask(&address, "srvr").await.contains("\nReceived: 0\nSent: 0\n"));
}

#[tokio::test]
async fn no_session_expires_while_the_server_is_stopped() {
    let (server, address) = start(Server::memory()).await;
    let mut owner = RawClient::connect_with_timeout(&address, HOUR).await;
    owner.call_all([ephemeral("/mine")]).await;
    server.stop().await;
    server.advance(HOUR * 2);
    server.start().await.unwrap();
    server.advance(HOUR / 2);
    let conn = server.ensemble().connect();
    assert!(conn.exists("/mine").await.unwrap().is_some());
    server.advance(HOUR / 2);
    assert_eq!(conn.exists("/mine").await.unwrap(), None);
    let resumed = RawClient::handshake(&address, &owner.session).await;
    assert_eq!(resumed.map(drop), Err(Refusal::Expired));
}

#[tokio::test]
async fn the_moved_clock_expires_ttl_nodes_and_containers_but_no_connected_session() {
    let options = Server::memory().with_ttl_nodes().with_container_check_interval(HOUR);
    let (server, address) = start(options).await;
    let mut client = RawClient::connect(&address).await;
    let data = None;
    let acl = acl("world", "anyone");
    let container =
        Request::CreateContainer { path: "/box".into(), data: None, acl: acl.clone(), flags: 4 };
    let ttl = Request::CreateTtl { path: "/ttl".into(), data, acl, flags: 5, ttl: 9_000_000 };
    client.call_all([container, create("/box/a"), delete("/box/a"), ttl, ephemeral("/mine")]).await;
    client.call_all([watch("/box"), watch("/ttl")]).await;
    for path in ["/box", "/ttl"] {
        server.advance(HOUR * 2);
        client.call_all([get("/mine")]).await;
        let events: Vec<_> = client.events.drain(..).map(|event| event.path).collect();
        assert_eq!(events, [path]);
    }
}

#[tokio::test]
async fn a_client_sees_its_own_ephemeral_node_go_at_expiry() {
    let (server, address) = start(Server::memory()).await;
    let mut client = RawClient::connect(&address).await;
    client.call_all([ephemeral("/mine"), watch("/mine")]).await;
    assert!(server.expire(client.session.session_id));
    let Some(ServerFrame::Event { event, .. }) = client.frame().await else { panic!("no event") };
    assert_eq!((event.kind, &*event.path), (DELETED, "/mine"));
    assert!(client.frame().await.is_none());
}

#[tokio::test]
async fn only_the_matching_request_loses_its_reply() {
    let (server, address) = start(Server::memory()).await;
    server.lose_reply(Some(OpCode::Create), "/b").unwrap();
    let mut client = RawClient::connect(&address).await;
    client.send(&[create("/a"), get("/b"), create("/b"), create("/c")]).await;
    assert_eq!(client.reply().await, Some(Ok(Response::Create { path: "/a".into() })));
    assert_eq!(client.reply().await, Some(Err(ErrorCode::NO_NODE)));
    assert_eq!(client.reply().await, None);
    let mut client = RawClient::resume(&address, &client.session).await.unwrap();
    assert_eq!(client.call(create("/b")).await, Err(ErrorCode::NODE_EXISTS));
    assert_eq!(client.call(get("/c")).await, Err(ErrorCode::NO_NODE));

    server.lose_reply(None, "").unwrap();
    server.heal().await.unwrap();
    client.call_all([get("/b")]).await;
    assert_eq!(server.lose_reply(None, "b").unwrap_err().kind(), ErrorKind::BadArguments);
}

#[tokio::test]
async fn an_ephemeral_node_survives_a_lost_reply_and_a_partition() {
    let (server, _) = start(Server::memory().with_members(3)).await;
    let conn = ZkConn::connect(&server.connect_string(), SessionOptions::default()).await.unwrap();
    server.lose_reply(None, "/mine").unwrap();
    let err = conn.create("/mine", "", Mode::Ephemeral).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::OutcomeUnknown);
    server.lose_quorum();
    assert!(
        server.members().iter().all(|it| it.mode == MemberMode::Looking && it.sessions.is_empty())
    );
    server.restore_quorum();
    assert!(conn.exists("/mine").await.unwrap().is_some());
}

#[tokio::test]
async fn each_member_limits_the_connections_of_an_address() {
    let (server, first) = start(Server::memory().with_members(2).with_max_per_address(1)).await;
    let mut admitted = RawClient::connect(&first).await;
    let refused = RawClient::handshake(&first, &new_session(false)).await;
    assert_eq!(refused.map(drop), Err(Refusal::Closed));
    RawClient::connect(&server.members()[1].address.to_string()).await;
    // The client keeps its end open.
    server.cut();
    assert!(admitted.frame().await.is_none());
    RawClient::connect(&first).await;
}

#[tokio::test]
async fn the_tls_port_stops_and_starts_with_its_member() {
    let pki = Pki::new();
    let tls = Tls::default().with_identity(pki.file("server.pem"), pki.file("server.key"));
    let (server, _) = start(Server::memory().with_tls(tls, [])).await;
    let secure = server.members()[0].secure_address.unwrap().to_string();
    let options = SessionOptions::default().with_tls(pki.trusting("site"));
    let conn = ZkConn::connect(&secure, options).await.unwrap();
    conn.create("/mine", "", Mode::Ephemeral).await.unwrap();
    server.stop().await;
    assert!(TcpStream::connect(&secure).await.is_err());
    server.start().await.unwrap();
    assert!(soon("a reply", conn.exists("/mine").start()).await.unwrap().is_some());
}

#[tokio::test]
async fn a_delay_holds_back_only_replies_and_ends_at_once() {
    let (server, address) = start(Server::memory()).await;
    let mut client = RawClient::connect(&address).await;
    let conn = server.ensemble().connect();
    server.delay(HOUR);
    for path in ["/a", "/b"] {
        client.send(&[create(path)]).await;
        until("the write", || async { conn.exists(path).await.unwrap().is_some() }).await;
    }
    assert!(client.receive().now_or_never().is_none());
    server.heal().await.unwrap();
    assert_eq!(client.reply().await, Some(Ok(Response::Create { path: "/a".into() })));
    server.delay(HOUR);
    client.send(&[create("/c")]).await;
    drop(client);
    until("the disconnect", || async { server.members()[0].sessions.is_empty() }).await;
}

#[tokio::test]
async fn nothing_changes_without_a_quorum() {
    let (server, address) = start(Server::memory().with_ttl_nodes().with_read_only_mode()).await;
    let data = None;
    let acl = acl("world", "anyone");
    let ttl = Request::CreateTtl { path: "/ttl".into(), data, acl, flags: 5, ttl: 1_000_000 };
    let mut writer = RawClient::connect(&address).await;
    writer.call_all([ttl]).await;
    server.lose_quorum();
    server.advance(HOUR);
    for _ in 0..2 {
        let mut reader = RawClient::handshake(&address, &new_session(true)).await.unwrap();
        reader.call_all([get("/ttl"), Request::CloseSession {}]).await;
        assert_eq!(reader.session.last_zxid_seen, writer.session.last_zxid_seen);
    }
    server.restore_quorum();
    assert_eq!(RawClient::connect(&address).await.call(get("/ttl")).await, Err(ErrorCode::NO_NODE));
}

#[tokio::test]
async fn a_reset_rewinds_the_clock_and_reaches_disconnected_watchers() {
    let (server, address) = start(Server::memory()).await;
    let mut client = RawClient::connect_with_timeout(&address, HOUR).await;
    server.advance(HOUR * 24);
    client.call_all([create("/a")]).await;
    let ctime = |reply| match reply {
        Ok(Response::GetData { stat, .. }) => stat.ctime,
        other => panic!("{other:?}"),
    };
    let ahead = ctime(client.call(get("/a")).await);
    server.cut();
    server.reset();
    let relative_zxid = client.session.last_zxid_seen;
    let mut client = RawClient::resume(&address, &client.session).await.unwrap();
    let child = vec!["/".into()];
    client
        .call_all([Request::SetWatches { relative_zxid, data: vec![], exist: vec![], child }])
        .await;
    assert_eq!(client.events.len(), 1);
    client.call_all([create("/a")]).await;
    assert!(ctime(client.call(get("/a")).await) < ahead);
}

#[tokio::test]
async fn senseless_settings_are_refused() {
    for options in [
        Server::memory().with_tick(Duration::ZERO),
        Server::memory().with_min_session_timeout(HOUR),
        Server::memory().with_super_digest("super"),
        Server::memory().with_member_ports([0]),
    ] {
        assert_eq!(options.bind("127.0.0.1:0").await.unwrap_err().kind(), ErrorKind::BadArguments);
    }
}
