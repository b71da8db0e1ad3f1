//! The in-memory server: sessions, limits, four-letter words, the HTTP control API, and real clients.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zkcells::{
    Acl, Auth, Cells, ConnExt as _, CreateOptions, ErrorKind, Mode, Multi, Perms, Secret,
    SessionOptions, Version, ZkConn,
};
use zkcells_server::{Gateway, Limits};
use zkcells_test_server::Server;
use zkcells_wire::{ConnectRequest, ConnectResponse, Hidden, OpCode, Request, frame};

use crate::support::command::{signal, zk};
use crate::support::fleet::package;
use crate::support::random::{random, rounds};
use crate::support::servers::ask;
use crate::support::soon;

#[path = "../../fuzz/play.rs"]
mod play;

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
async fn the_read_port_refuses_too_many_watches() {
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let gateway = Gateway::builder(cells).with_max_watches(1).bind("127.0.0.1:0").await.unwrap();
    let (mut raw, _) = Raw::connect(&gateway.address().to_string(), 0, Hidden(None)).await;
    let watch = |path: &str| Request::Exists { path: path.into(), watch: true };
    let data = vec![];
    let exist = vec!["/zk/nyc/a".into()];
    let child = vec![];
    let restore = Request::SetWatches { relative_zxid: 0, data, exist, child };
    let mut codes = Vec::new();
    for (op, request) in [
        (OpCode::Exists, watch("/")),
        (OpCode::Exists, watch("/zk")),
        (OpCode::SetWatches, restore.clone()),
        (OpCode::SetWatches, restore),
    ] {
        raw.send(1, op.number(), &request.encode()).await;
        codes.push(i32::from_be_bytes(raw.payload().await.unwrap()[12..16].try_into().unwrap()));
    }
    assert_eq!(codes, [0, -127, 0, -127]);
    // Client libraries ignore the error of a `setWatches`.
    assert!(raw.payload().await.is_none());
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

/// `zk test-server`, and the addresses that it has printed.
struct Process(std::process::Child, Vec<String>);

impl Process {
    fn start(arguments: &[&str], lines: usize) -> Process {
        let mut command = zk();
        Process::of(command.args(["test-server", "--port", "0"]).args(arguments), lines)
    }

    fn of(command: &mut Command, lines: usize) -> Process {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        let last = |line: std::io::Result<String>| line.unwrap().rsplit(' ').next().unwrap().into();
        let addresses = output.take(lines).map(last).collect();
        Process(child, addresses)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        signal(self.0.id(), "-KILL");
        self.0.wait().unwrap();
    }
}

async fn post(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    reply
}

#[tokio::test]
async fn tests_reset_the_tree_and_end_sessions_by_http() {
    let process = Process::start(&["--control", "127.0.0.1:0"], 2);
    let [address, control] = &process.1[..] else { panic!("{:?}", process.1) };
    let conn = ZkConn::connect(address, SessionOptions::default()).await.unwrap();
    conn.create("/a", "", Mode::Persistent).await.unwrap();
    assert!(post(control, "/reset").await.starts_with("HTTP/1.1 200"));
    assert_eq!(conn.exists("/a").await.unwrap(), None);
    let session = conn.session("/").await.unwrap();
    conn.create("/mine", "", Mode::Ephemeral).await.unwrap();
    let ended = post(control, &format!("/expire?session={:#x}", session.id())).await;
    assert!(ended.ends_with("1 sessions ended\n"), "{ended}");
    assert_eq!(conn.exists("/mine").await.unwrap(), None);
    assert_ne!(conn.session("/").await.unwrap().id(), session.id());
    assert!(post(control, "/drop").await.ends_with("1 connections closed\n"));
    assert!(post(control, "/delay?ms=1").await.starts_with("HTTP/1.1 200"));
    conn.sync("/").await.unwrap();
    assert!(post(control, "/expire?session=x").await.starts_with("HTTP/1.1 400"));
}

#[tokio::test]
async fn tests_stop_and_start_members_by_http() {
    let process = Process::start(&["--members", "3", "--control", "127.0.0.1:0"], 2);
    let [addresses, control] = &process.1[..] else { panic!("{:?}", process.1) };
    let second = addresses.split(',').nth(1).unwrap();
    for (request, mode) in [
        ("/stop?member=3", "Mode: leader"),
        ("/stop?member=1", "not currently serving"),
        ("/start?member=3", "Mode: follower"),
        ("/lose-quorum", "not currently serving"),
        ("/restore-quorum", "Mode: follower"),
        ("/restart?member=2", "Mode: follower"),
        ("/lose-reply?op=setData&path=/a", "Mode: follower"),
        ("/advance?ms=86400000", "Mode: follower"),
        ("/heal", "Mode: follower"),
    ] {
        assert!(post(control, request).await.starts_with("HTTP/1.1 200"), "{request}");
        assert!(ask(second, "srvr").await.contains(mode), "{request}");
    }
    for request in [
        "/stop?member=4",
        "/stop?membre=1",
        "/lose-reply?op=make",
        "/lose-reply?op=ping&path=/a",
        "/advance",
        "/advance?ms=9223372036854775807",
        "/lose-quorum?member=1",
        "/delay?ms=1&member=1",
        "/expire?session=1",
    ] {
        assert!(post(control, request).await.starts_with("HTTP/1.1 400"), "{request}");
    }
    let conn = ZkConn::connect(addresses, SessionOptions::default()).await.unwrap();
    conn.create("/a", "", Mode::Persistent).await.unwrap();
}

/// A file of this repository.
fn file(name: &str) -> PathBuf {
    Path::new(env!("ZKCELLS_REPOSITORY")).join(name)
}

#[tokio::test]
async fn kazoo_uses_its_recipes_on_the_server() {
    let (_server, address) = server().await;
    let mut python = tokio::process::Command::new("python3");
    python.arg(file("tests/data/kazoo_recipes.py")).arg(&address).env("PYTHONPATH", package());
    let output = soon("the end of the script", python.output()).await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_pytest_fixture_and_its_examples_work_with_kazoo() {
    let guide = std::fs::read_to_string(file("etc/docs/test-server.md")).unwrap();
    let blocks = guide.split("```python\n").skip(1);
    let example: String = blocks.map(|rest| rest.split("```").next().unwrap()).collect();
    let test = Path::new(env!("CARGO_TARGET_TMPDIR")).join("test_config.py");
    std::fs::write(&test, example).unwrap();
    let packages = std::env::join_paths([file("tools/python"), package().into()]).unwrap();
    let binaries = Path::new(env!("CARGO_BIN_EXE_zk")).parent().unwrap().into();
    let path = std::env::var_os("PATH").unwrap();
    let path = std::env::join_paths([binaries].into_iter().chain(std::env::split_paths(&path)));
    let mut python = Command::new("python3");
    python.args(["-B", "-m", "pytest", "-p", "zkcells.pytest", "-p", "no:cacheprovider"]);
    python.arg(test).arg(file("tools/tests/data/test_fixture.py"));
    let output = python.env("PYTHONPATH", packages).env("PATH", path.unwrap()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn inputs_of_the_fuzzer_do_no_harm() {
    let mut command = zk();
    command.args(["test-server", "--port", "0", "--tick", "50ms"]).stderr(Stdio::piped());
    let mut process = Process::of(&mut command, 1);
    let address = process.1[0].parse().unwrap();
    let inputs = std::fs::read_dir(file("tests/fuzz/corpus/client")).unwrap();
    let inputs: Vec<_> = inputs.map(|it| std::fs::read(it.unwrap().path()).unwrap()).collect();
    let mut rng = random("inputs");
    for input in &inputs {
        play::play(address, input).unwrap();
        for _ in 0..rounds(20, 2000) {
            let mut changed = input.clone();
            for _ in 0..rng.usize(1..4) {
                let place = rng.usize(..input.len());
                let random = rng.u8(..);
                changed[place] = *rng.choice(&[0, 1, 0x7f, 0xff, random]).unwrap();
            }
            play::play(address, &changed).unwrap();
        }
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.0.id())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak: usize = peak.trim().trim_end_matches(" kB").parse().unwrap();
    assert!(peak < 100_000, "{peak} kB");
    let errors = process.0.stderr.take().unwrap();
    drop(process);
    assert_eq!(std::io::read_to_string(errors).unwrap(), "");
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
