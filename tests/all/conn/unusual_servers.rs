//! A write is applied on members of all versions, and an unusual reply fails only its call, with a true error.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use zkcells::recipes::Lock;
use zkcells::{
    ConnExt as _, ErrorKind, Mode, Multi, MultiReply, Read, ScopedConn, SessionOptions, Version,
    ZkConn, ZkPath,
};
use zkcells_test_server::Server;
use zkcells_testkit::cells::options_without_merging;
use zkcells_testkit::proxy::{Direction, FaultProxy, Greeting, Route};
use zkcells_wire::{ClientFrame, Dialogue, OpCode, Request, ServerFrame};

use crate::support::command::{Workdir, outcome};
use crate::support::keeper::{Flag, Keeper};
use crate::support::table::Table;
use crate::support::{LIMIT, soon, until};

const OLDER: &str = "3.8.0";
const NEWER: &str = "3.9.5";
/// In place of a version: the member does not serve yet.
const JOINING: &str = "";
/// In place of a version: the member is at its connection limit during the probe.
const FULL: &str = "full";
/// In place of a version: the member is in read-only mode during the probe.
const READ_ONLY: &str = "read-only";

/// The bytes of a reply before its body.
const REPLY_HEADER: usize = 16;

/// Proxies for one test server, which pose as members of an ensemble.
struct Members {
    server: Server,
    proxies: Vec<FaultProxy>,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    handshakes: usize,
    requests: Vec<Request>,
    /// The body that the next successful reply to this operation gets.
    next_body: Option<(OpCode, &'static [u8])>,
}

impl Members {
    async fn start(versions: &[&'static str]) -> Members {
        let server = Server::memory().with_version([3, 9, 5]).bind("127.0.0.1:0").await.unwrap();
        server.ensemble().connect().create("/a", "", Mode::Persistent).await.unwrap();
        let upstream = server.address().to_string();
        let seen = Arc::new(Mutex::new(Seen::default()));
        let mut proxies = Vec::new();
        for &version in versions {
            let proxy = FaultProxy::start(&upstream).await.unwrap();
            proxy.route(move |greeting| match greeting {
                Greeting::FourLetterWord => Route::Reply(probe_reply(version)),
                _ => Route::Forward,
            });
            let seen = seen.clone();
            proxy.rewrite(move || rewriter(seen.clone()));
            proxies.push(proxy);
        }
        Members { server, proxies, seen }
    }

    fn hosts(&self) -> String {
        self.proxies.iter().map(FaultProxy::addr).collect::<Vec<_>>().join(",")
    }

    async fn connect(&self, options: SessionOptions) -> Arc<dyn zkcells::Conn> {
        let conn =
            ScopedConn::new(ZkConn::new(&self.hosts(), options).unwrap()).with_timeout(LIMIT);
        conn.session("/").await.unwrap();
        Arc::new(conn)
    }

    fn count(&self, op: OpCode) -> usize {
        self.seen.lock().unwrap().requests.iter().filter(|request| request.op() == op).count()
    }

    /// Returns the operations of all transactions, except for checks.
    fn writes_in_multis(&self) -> Vec<OpCode> {
        let mut all = Vec::new();
        for request in &self.seen.lock().unwrap().requests {
            if let Request::Multi { ops } = request {
                all.extend(ops.0.iter().map(|op| op.op()).filter(|op| *op != OpCode::Check));
            }
        }
        all
    }
}

fn probe_reply(version: &str) -> String {
    match version {
        JOINING => "This ZooKeeper instance is not currently serving requests\n".to_string(),
        FULL => String::new(),
        READ_ONLY => "Mode: read-only\n".to_string(),
        _ => format!("Zookeeper version: {version}\nMode: follower\nNode count: 5\n"),
    }
}

/// Records the requests of one connection in `seen`, and applies its `next_body`.
fn rewriter(seen: Arc<Mutex<Seen>>) -> impl FnMut(Direction, Bytes) -> Option<Bytes> {
    let mut dialogue = Dialogue::new();
    move |direction, payload| {
        let mut seen = seen.lock().unwrap();
        if direction == Direction::ToServer {
            match dialogue.client(payload.clone()) {
                Ok(ClientFrame::Connect(_)) => seen.handshakes += 1,
                Ok(ClientFrame::Request { request, .. }) => seen.requests.push(request),
                Err(_) => {}
            }
        } else if let Ok(ServerFrame::Reply { result: Ok(reply), .. }) =
            dialogue.server(payload.clone())
            && let Some((_, body)) = seen.next_body.take_if(|(op, _)| *op == reply.op())
        {
            return Some(Bytes::from([&payload[..REPLY_HEADER], body].concat()));
        }
        Some(payload)
    }
}

#[tokio::test]
async fn the_library_sends_plain_creates_if_a_member_could_skip_others() {
    let default = SessionOptions::default;
    let rows = [
        ("control", vec![NEWER], default(), OpCode::Create2),
        ("a mix", vec![NEWER, OLDER, OLDER], default(), OpCode::Create),
        ("an unseen follower", vec![NEWER, NEWER, JOINING], default(), OpCode::Create),
        ("an unseen leader", vec![OLDER, OLDER, JOINING], default(), OpCode::Create),
        ("no probe gets a reply", vec![FULL, FULL], default(), OpCode::Create),
        ("a quorum after the probes", vec![READ_ONLY, JOINING], default(), OpCode::Create),
        ("a tunnel for null data", vec![NEWER], default().with_null_data(), OpCode::Create),
    ];
    let mut table = Table::default();
    for (name, versions, options, create) in rows {
        let members = Members::start(&versions).await;
        let conn = members.connect(options).await;
        let steps = Multi::new()
            .create("/a/n-", "", Mode::EphemeralSequential)
            .set("/a", "", Version::Any)
            .create("/b", "", Mode::Persistent)
            .create("/c", "", Mode::Container);
        for reply in conn.multi(steps).await.unwrap() {
            let MultiReply::Created { path, stat, .. } = reply else { continue };
            let actual = conn.exists(&path).await.unwrap();
            if actual.is_none() || (stat.is_some() && stat != actual) {
                table.fail((name, path), actual, format!("a node with {stat:?}"));
            }
        }
        let sent = members.writes_in_multis();
        table.check(name, sent, vec![create, OpCode::SetData, create, OpCode::CreateContainer]);
    }
}

#[tokio::test]
async fn the_command_never_sends_create2_in_a_multi() {
    let dir = Workdir::new("{}");
    std::fs::write(dir.dir.join("steps"), "set /a 50\ncreate /receipt paid\n").unwrap();
    let mut table = Table::default();
    for words in [
        "multi steps",
        "create -p /a/b/c/d x",
        "touch -p /a/b/c/d",
        "queue put /a/jobs x",
        "lock /a/b/c/d -- true",
        "lock --permits 2 /a/b -- true",
        "lock --once-per 1h /a/b -- true",
        "elect /a/b -- true",
    ] {
        let members = Members::start(&[NEWER]).await;
        let mut command = dir.zk(&["--server", &members.hosts()]);
        command.args(words.split(' '));
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        let (code, _, messages) = outcome(output.unwrap().unwrap());
        let sent = members.writes_in_multis();
        if code != Some(0) || sent.contains(&OpCode::Create2) {
            table.fail(words, (code, sent, messages), "exit code 0, and no Create2");
        }
    }
}

const TOO_SHORT: &[u8] = &[0];
/// The end of a list of results. An older follower replies so if it skips the first operation.
const NO_RESULTS: &[u8] = &[255, 255, 255, 255, 1, 255, 255, 255, 255];
/// The header of a result of `sync`, which no list of results can have.
const UNKNOWN_RESULT: &[u8] = &[0, 0, 0, 9, 0, 0, 0, 0, 0];

#[tokio::test]
async fn an_undecodable_reply_fails_only_its_call_with_a_true_error() {
    let mut table = Table::default();
    for (op, body, expected) in [
        (OpCode::GetChildren2, TOO_SHORT, ErrorKind::Unexpected),
        (OpCode::MultiRead, NO_RESULTS, ErrorKind::Unexpected),
        (OpCode::MultiRead, UNKNOWN_RESULT, ErrorKind::Unexpected),
        (OpCode::SetData, TOO_SHORT, ErrorKind::OutcomeUnknown),
        (OpCode::Create2, TOO_SHORT, ErrorKind::OutcomeUnknown),
        (OpCode::Multi, TOO_SHORT, ErrorKind::OutcomeUnknown),
        (OpCode::Multi, NO_RESULTS, ErrorKind::OutcomeUnknown),
        (OpCode::Multi, UNKNOWN_RESULT, ErrorKind::OutcomeUnknown),
    ] {
        let members = Members::start(&[NEWER]).await;
        let conn = members.connect(SessionOptions::default()).await;
        let call = async || match op {
            OpCode::GetChildren2 => conn.children("/a").await.map(drop),
            OpCode::SetData => conn.set("/a", "", Version::Any).await.map(drop),
            OpCode::Create2 => conn.create("/a/n-", "", Mode::PersistentSequential).await.map(drop),
            OpCode::Multi => conn.multi(Multi::new().set("/a", "", Version::Any)).await.map(drop),
            _ => conn.read_many(reads()).await.unwrap().remove(0).map(drop),
        };
        *members.seen.lock().unwrap() = Seen { next_body: Some((op, body)), ..Seen::default() };
        let error = call().await.err().map(|err| err.kind());
        let control = call().await;
        let reconnects = members.seen.lock().unwrap().handshakes;
        let found = (error, control.map_err(|err| err.kind()), reconnects, members.count(op));
        table.check((op, body), found, (Some(expected), Ok(()), 0, 2));
    }
}

#[tokio::test]
async fn an_undecodable_reply_leaves_no_contender_behind() {
    let members = Members::start(&[NEWER]).await;
    let conn = members.connect(SessionOptions::default()).await;
    let lock = Lock::new(conn.clone(), "/a");
    members.seen.lock().unwrap().next_body = Some((OpCode::Create2, TOO_SHORT));
    drop(soon("the result", lock.acquire().into_future()).await);
    assert!(members.seen.lock().unwrap().next_body.is_none());
    let direct = members.server.ensemble().connect();
    until("a free lock", || async { direct.children("/a").await.unwrap().names.is_empty() }).await;
}

/// Returns each kind of read, of a node that exists and of one that does not.
fn reads() -> Vec<Read> {
    let paths = ["/a", "/missing"].map(|path| ZkPath::new(path).unwrap());
    [Read::Get, Read::Children, Read::Exists]
        .into_iter()
        .flat_map(|kind| paths.clone().map(kind))
        .collect()
}

#[tokio::test]
async fn lone_and_unmerged_reads_are_plain_reads_with_the_same_results() {
    let members = Members::start(&[NEWER]).await;
    let conn = members.connect(SessionOptions::default()).await;
    let mut lone = Vec::new();
    for read in reads() {
        lone.extend(conn.read_many([read]).await.unwrap());
    }
    let unmerging = members.connect(options_without_merging().unwrap()).await;
    let unmerged = unmerging.read_many(reads()).await.unwrap();
    assert_eq!(members.count(OpCode::MultiRead), 0);

    let control = conn.read_many(reads()).await.unwrap();
    assert_eq!(members.count(OpCode::MultiRead), 1);
    assert_eq!(format!("{lone:?}"), format!("{control:?}"));
    assert_eq!(format!("{unmerged:?}"), format!("{control:?}"));
}

#[tokio::test]
async fn keeper_gets_no_multi_read_even_if_it_has_the_feature() {
    let keeper = Keeper::start(&[Flag::MultiRead]).await;
    keeper.direct().create("/a", "", Mode::Persistent).await.unwrap();
    let conn = keeper.connect().await;
    let results = conn.read_many(reads()).await.unwrap();
    assert_eq!(keeper.refused(), []);
    let succeeded: Vec<bool> = results.iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, false, true, false, true, true]);
}
