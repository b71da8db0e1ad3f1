//! The in-memory server: sessions, limits, four-letter words and real clients.

use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zkcells::{
    Acl, Auth, ConnExt as _, CreateOptions, ErrorKind, Mode, Multi, Perms, Secret, SessionOptions,
    Version, ZkConn,
};
use zkcells_test_server::{Limits, Server};
use zkcells_wire::{
    ConnectRequest, ConnectResponse, ErrorCode, Hidden, MultiRequest, MultiResult, OpCode, Request,
    Response, frame,
};

use crate::support::fleet::package;
use crate::support::raw::{RawClient, acl, create, delete, get};
use crate::support::servers::ask;
use crate::support::soon;

async fn server() -> (Server, String) {
    let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
    let address = server.address().to_string();
    (server, address)
}

/// A connection without a client library.
struct Raw {
    stream: TcpStream,
    input: BytesMut,
}

impl Raw {
    /// Opens or resumes a session. `None` if the server closes the connection.
    async fn connect(
        address: &str,
        session_id: i64,
        passwd: Hidden,
    ) -> (Raw, Option<ConnectResponse>) {
        let stream = TcpStream::connect(address).await.unwrap();
        let mut raw = Raw { stream, input: BytesMut::new() };
        let request = ConnectRequest {
            protocol_version: 0,
            // Later than anything that the server has seen.
            last_zxid_seen: i64::MAX,
            timeout: 30_000,
            session_id,
            passwd,
            read_only: None,
        };
        raw.stream.write_all(&frame::framed(&request.encode())).await.unwrap();
        let response = raw.payload().await.map(|payload| ConnectResponse::decode(payload).unwrap());
        (raw, response)
    }

    async fn payload(&mut self) -> Option<bytes::Bytes> {
        loop {
            if let Some(payload) = frame::next(&mut self.input, frame::FROM_SERVER).unwrap() {
                return Some(payload);
            }
            let read = soon("a frame or the end", self.stream.read_buf(&mut self.input)).await;
            if read.unwrap_or(0) == 0 {
                return None;
            }
        }
    }

    async fn send(&mut self, xid: i32, op: i32, body: &[u8]) {
        let payload = [&xid.to_be_bytes(), &op.to_be_bytes(), body].concat();
        self.stream.write_all(&frame::framed(&payload)).await.unwrap();
    }
}

#[tokio::test]
async fn a_session_can_be_resumed_only_with_its_password() {
    let (_server, address) = server().await;
    let (mut first, response) = Raw::connect(&address, 0, Hidden(None)).await;
    let ConnectResponse { session_id, passwd, timeout, read_only, .. } = response.unwrap();
    assert!(session_id != 0 && timeout == 30_000 && read_only.is_none());
    let (_, wrong) = Raw::connect(&address, session_id, Hidden::from(&[7; 16][..])).await;
    assert_eq!(wrong.unwrap().session_id, 0);
    // The attempt has changed nothing.
    first.send(1, OpCode::Sync.number(), b"\0\0\0\x01/").await;
    assert!(first.payload().await.is_some());
    let (_second, response) = Raw::connect(&address, session_id, passwd).await;
    assert_eq!(response.unwrap().session_id, session_id);
    assert_eq!(first.payload().await, None, "the older connection is closed");
}

#[tokio::test]
async fn sessions_of_an_earlier_server_have_expired() {
    let (_server, address) = server().await;
    let (_, response) = Raw::connect(&address, 0x1234, Hidden::from(&[1; 16][..])).await;
    let response = response.unwrap();
    assert_eq!((response.session_id, response.timeout), (0, 0));
}

#[tokio::test]
async fn an_expired_session_ends_with_its_nodes() {
    let (server, address) = server().await;
    let conn = ZkConn::connect(&address, SessionOptions::default()).await.unwrap();
    conn.create("/mine", "", Mode::Ephemeral).await.unwrap();
    let witness = server.ensemble().connect();
    let (_, gone) = witness.exists_watch("/mine").await.unwrap();
    assert!(server.expire(conn.session("/").await.unwrap().id()));
    soon("the end of the node", gone).await;
}

#[tokio::test]
async fn a_silent_session_expires() {
    let server = Server::memory().with_tick(Duration::from_millis(50));
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let address = server.address().to_string();
    let (mut silent, response) = Raw::connect(&address, 0, Hidden(None)).await;
    let ConnectResponse { session_id, passwd, timeout, .. } = response.unwrap();
    assert_eq!(timeout, 1000, "20 ticks");
    assert_eq!(silent.payload().await, None);
    let (_, resumed) = Raw::connect(&address, session_id, passwd).await;
    assert_eq!(resumed.unwrap().session_id, 0);
}

#[tokio::test]
async fn unknown_requests_and_long_frames_end_the_connection() {
    let (_server, address) = server().await;
    let (mut raw, _) = Raw::connect(&address, 0, Hidden(None)).await;
    raw.send(7, 999, b"").await;
    let reply = raw.payload().await.unwrap();
    assert_eq!(&reply[..], b"\0\0\0\x07\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xfa");
    assert_eq!(raw.payload().await, None);
    let (mut raw, _) = Raw::connect(&address, 0, Hidden(None)).await;
    raw.stream.write_all(&0x10_0000_i32.to_be_bytes()).await.unwrap();
    assert_eq!(raw.payload().await, None);
}

#[tokio::test]
async fn limits_have_the_errors_of_zookeeper() {
    let mut limits = Limits::default();
    limits.connections = 1;
    let server = Server::memory().with_max_watches(1).with_max_bytes(100).with_limits(limits);
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let address = server.address().to_string();
    let (mut raw, _) = Raw::connect(&address, 0, Hidden(None)).await;
    let (_, refused) = Raw::connect(&address, 0, Hidden(None)).await;
    assert_eq!(refused, None);
    for (xid, path, code) in [(1, b'a', -101), (2, b'b', -127)] {
        raw.send(xid, OpCode::Exists.number(), &[0, 0, 0, 2, b'/', path, 1]).await;
        let reply = raw.payload().await.unwrap();
        assert_eq!(reply[12..16], i32::to_be_bytes(code));
    }
}

#[tokio::test]
async fn a_full_server_takes_only_transactions_that_write_no_data() {
    let server = Server::memory().with_max_bytes(1000).bind("127.0.0.1:0").await.unwrap();
    let address = server.address().to_string();
    let conn = ZkConn::connect(&address, SessionOptions::default()).await.unwrap();
    conn.create("/big", vec![0; 1000], Mode::Persistent).await.unwrap();
    let create = || conn.multi(Multi::new().create("/more", "", Mode::Persistent)).start();
    assert_eq!(create().await.unwrap_err().kind(), ErrorKind::QuotaExceeded);
    conn.multi(Multi::new().delete("/big", Version::Any)).await.unwrap();
    create().await.unwrap();
}

#[tokio::test]
async fn users_authenticate_with_sasl() {
    let auth = |password: &str| Secret::new(format!("alice:{password}"));
    let server = Server::memory().with_sasl_user(auth("wonderland")).bind("127.0.0.1:0").await;
    let address = server.as_ref().unwrap().address().to_string();
    let options = |password| SessionOptions::default().with_auth(Auth::new("sasl", auth(password)));
    let conn = ZkConn::connect(&address, options("wonderland")).await.unwrap();
    let acl = vec![Acl::creator(Perms::ALL)];
    conn.create("/mine", "", CreateOptions::from(Mode::Persistent).with_acl(acl)).await.unwrap();
    assert_eq!(conn.acl("/mine").await.unwrap().0[0].to_string(), "sasl:alice rwdca");
    let anonymous = ZkConn::connect(&address, SessionOptions::default()).await.unwrap();
    assert_eq!(anonymous.get("/mine").await.unwrap_err().kind(), ErrorKind::NoAuth);
    let err = ZkConn::connect(&address, options("wrong")).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::AuthFailed);
}

#[tokio::test]
async fn a_sasl_id_with_a_realm_must_be_a_kerberos_principal() {
    let server = Server::memory().with_sasl_user(Secret::new("alice:wonderland"));
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let mut client = RawClient::connect(&server.address().to_string()).await;
    let valid = ["", "a", "a/b/c", "a@B", "a/host@B", "@", "/@"].map(|id| (id, None));
    let malformed = ["a@B@C", "@@", "a/b/c@D", "a@B/C", "a/host@B/"];
    let malformed = malformed.map(|id| (id, Some(ErrorCode::INVALID_ACL)));
    for (id, expected) in valid.into_iter().chain(malformed) {
        client.call_all([create("/a")]).await;
        let replies = client.pipeline([
            Request::Create { path: "/b-".into(), data: None, acl: acl("sasl", id), flags: 2 },
            Request::SetAcl { path: "/a".into(), acl: acl("sasl", id), version: -1 },
        ]);
        assert_eq!(replies.await.map(Result::err), [expected; 2], "{id}");
        client.call_all([delete("/a")]).await;
    }
}

fn create_ttl(path: &str, flags: i32, ttl: i64) -> Request {
    Request::CreateTtl { path: path.into(), data: None, acl: acl("world", "anyone"), flags, ttl }
}

/// The order of `PrepRequestProcessor` in ZooKeeper 3.9: the flags, `extendedTypesEnabled`, and then all the rest.
#[tokio::test]
async fn ttl_nodes_are_refused_before_any_other_check() {
    let (_server, address) = server().await;
    let mut client = RawClient::connect(&address).await;
    let open = || acl("world", "anyone");
    for request in [
        create_ttl("/a", 5, 1000),
        create_ttl("/a", 6, 1000),
        create_ttl("/a", 5, 0),
        create_ttl("/a", 5, 1 << 40),
        create_ttl("relative", 5, 1000),
        create_ttl("/missing/a", 5, 1000),
        create_ttl("/zookeeper", 5, 1000),
        Request::CreateTtl { path: "/a".into(), data: None, acl: None, flags: 5, ttl: 1000 },
        Request::Create { path: "/a".into(), data: None, acl: open(), flags: 5 },
        Request::Create2 { path: "/a".into(), data: None, acl: open(), flags: 6 },
        Request::CreateContainer { path: "/a".into(), data: None, acl: open(), flags: 5 },
    ] {
        let reply = client.call(request.clone()).await;
        assert_eq!(reply, Err(ErrorCode::UNIMPLEMENTED), "{request:?}");
    }
    for flags in [0, 7] {
        let reply = client.call(create_ttl("/a", flags, 1000)).await;
        assert_eq!(reply, Err(ErrorCode::BAD_ARGUMENTS), "flags {flags}");
    }
    assert_eq!(client.call(get("/a")).await, Err(ErrorCode::NO_NODE));
}

#[tokio::test]
async fn a_multi_fails_at_its_ttl_node() {
    let (_server, address) = server().await;
    let mut client = RawClient::connect(&address).await;
    let skipped = ErrorCode::RUNTIME_INCONSISTENCY;
    for (first, codes) in [
        (create("/a"), [ErrorCode::OK, ErrorCode::UNIMPLEMENTED, skipped]),
        (delete("/a"), [ErrorCode::NO_NODE, skipped, skipped]),
    ] {
        let ops = MultiRequest(vec![first, create_ttl("/b", 5, 1000), create("/c")]);
        let results = MultiResult(codes.into_iter().map(Err).collect());
        assert_eq!(client.call(Request::Multi { ops }).await, Ok(Response::Multi { results }));
    }
}

#[tokio::test]
async fn monitoring_tools_get_their_responses() {
    let (_server, address) = server().await;
    let (_raw, _) = Raw::connect(&address, 0, Hidden(None)).await;
    assert_eq!(ask(&address, "ruok\n").await, "imok");
    assert_eq!(ask(&address, "isro").await, "rw");
    assert!(ask(&address, "srvr").await.contains("\nMode: standalone\n"));
    let stat = ask(&address, "stat").await;
    assert!(stat.starts_with("Zookeeper version: 3.9.5-") && stat.contains("\n /127.0.0.1:"));
    for line in ask(&address, "mntr").await.lines() {
        let (name, value) = line.split_once('\t').unwrap();
        assert!(name.starts_with("zk_") && !value.is_empty(), "{line}");
    }
    assert_eq!(ask(&address, "nope").await, "");
}

#[tokio::test]
async fn kazoo_uses_its_recipes_on_the_server() {
    let (_server, address) = server().await;
    let mut python = tokio::process::Command::new("python3");
    python
        .arg(concat!(env!("ZKCELLS_REPOSITORY"), "/tests/data/kazoo_recipes.py"))
        .arg(&address)
        .env("PYTHONPATH", package());
    let output = soon("the end of the script", python.output()).await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn a_bad_tree_is_refused() {
    let err = Server::memory().with_tree(r#"{"a": 1}"#).unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadData);
}

#[tokio::test]
async fn a_busy_port_has_its_own_error_kind() {
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let err = Server::memory().bind(other.local_addr().unwrap()).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::AddressInUse);
}
