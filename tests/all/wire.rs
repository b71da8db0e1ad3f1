//! Frames of real clients and servers: decoding and encoding returns the same bytes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zkcells::{Auth, ConnExt as _, Mode, Multi, Read, SessionOptions, Version, ZkConn};
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::proxy::{Direction, FaultProxy};
use zkcells_wire::{
    Acl, ClientFrame, ConnectRequest, Dialogue, ErrorCode, Hidden, OpCode, Request, Response,
    ServerFrame, frame,
};

use crate::support::servers::nyc;
use crate::support::soon;

/// The payloads of one connection, in order.
type Recording = Arc<Mutex<Vec<(Direction, Bytes)>>>;

/// Records the frames of each new connection through `proxy`.
fn record(proxy: &FaultProxy) -> Arc<Mutex<Vec<Recording>>> {
    let recordings = Arc::new(Mutex::new(Vec::new()));
    let all = recordings.clone();
    proxy.rewrite(move || {
        let recording = Recording::default();
        all.lock().unwrap().push(recording.clone());
        move |direction: Direction, payload: Bytes| {
            recording.lock().unwrap().push((direction, payload.clone()));
            Some(payload)
        }
    });
    recordings
}

/// Sends all operations of `ZkConn`, and the requests of a reconnect.
async fn use_everything(recorded: &str) {
    let options = SessionOptions::default().with_auth(Auth::digest("app", "secret"));
    let conn = ZkConn::connect(recorded, options).await.unwrap();
    let witness = ZkConn::connect(&nyc(), SessionOptions::default()).await.unwrap();
    let root = format!("/{}", fresh_root());
    let at = |name: &str| format!("{root}/{name}");
    conn.create(&root, "räksmörgås", Mode::Persistent).await.unwrap();
    for (name, mode) in [
        ("p", Mode::Persistent),
        ("e", Mode::Ephemeral),
        ("es-", Mode::EphemeralSequential),
        ("c", Mode::Container),
        ("t", Mode::Ttl(Duration::from_secs(60))),
        ("ts-", Mode::TtlSequential(Duration::from_secs(60))),
    ] {
        conn.create(at(name), vec![7; 1000], mode).await.unwrap();
    }
    conn.create(at("p"), "", Mode::Persistent).await.unwrap_err();
    let private = zkcells::Acl::creator(zkcells::Perms::ALL);
    conn.set_acl(at("p"), vec![private], Version::Any).await.unwrap();
    conn.acl(at("p")).await.unwrap();
    let (_, data) = conn.get_watch(at("p")).await.unwrap();
    let (_, _kept) = conn.get_watch(at("c")).await.unwrap();
    let (_, _absent) = conn.exists_watch(at("none")).await.unwrap();
    let (_, _children) = conn.children_watch(at("t")).await.unwrap();
    let mut tree = conn.watch_tree(at("t")).await.unwrap();
    conn.set(at("p"), "", Version::Exact(0)).await.unwrap();
    soon("the event", data).await;
    conn.set(at("p"), "", Version::Exact(0)).await.unwrap_err();
    witness.create(at("t/below"), "", Mode::Persistent).await.unwrap();
    soon("the event", tree.next()).await.unwrap();
    conn.children(&root).await.unwrap();
    conn.ephemerals(&root).await.unwrap();
    conn.sync(&root).await.unwrap();
    let paths = ["p", "none", "e"].map(|name| zkcells::ZkPath::new(at(name)).unwrap());
    let reads = paths.iter().flat_map(|path| {
        [Read::Get(path.clone()), Read::Children(path.clone()), Read::Exists(path.clone())]
    });
    // A call with few gets is batched on any connection.
    for reads in reads.collect::<Vec<_>>().chunks(6) {
        conn.read_many(reads.to_vec()).await.unwrap();
    }
    let steps = Multi::new()
        .check(at("p"), Version::Exact(1))
        .create(at("m"), "x", Mode::Persistent)
        .create(at("m/"), "y", Mode::PersistentSequential)
        .create(at("mc"), "y", Mode::Container)
        .create(at("mt"), "y", Mode::Ttl(Duration::from_secs(60)))
        .set(at("p"), "z", Version::Any)
        .delete(at("e"), Version::Any);
    conn.multi(steps).await.unwrap();
    let steps = Multi::new().create(at("m2"), "", Mode::Persistent).delete(&root, Version::Any);
    conn.multi(steps).await.unwrap_err();
    let (_, withdrawn) = conn.get_watch(at("mt")).await.unwrap();
    drop(withdrawn);
    conn.delete(at("m2"), Version::Any).await.unwrap_err();
}

/// Decodes a recording. Returns its operations and the number of frames.
fn reread(recording: &Recording) -> (BTreeSet<OpCode>, usize) {
    let frames = recording.lock().unwrap().clone();
    let mut dialogue = Dialogue::new();
    let mut ops = BTreeSet::new();
    for (direction, payload) in frames.iter().cloned() {
        if direction == Direction::ToServer {
            let read = dialogue.client(payload.clone());
            let read = read.unwrap_or_else(|err| panic!("{err}: {payload:?}"));
            assert_eq!(read.encode(), payload, "{read:?}");
            assert_eq!(frame::framed(&payload)[4..], payload);
            if let ClientFrame::Request { request, .. } = &read {
                ops.insert(request.op());
            }
        } else {
            let read = dialogue.server(payload.clone());
            let read = read.unwrap_or_else(|err| panic!("{err}: {payload:?}"));
            assert_eq!(read.encode(), payload, "{read:?}");
        }
    }
    (ops, frames.len())
}

#[tokio::test]
async fn real_frames_are_decoded_and_encoded_without_a_change() {
    let proxy = FaultProxy::start(&nyc()).await.unwrap();
    let recordings = record(&proxy);
    use_everything(&proxy.addr()).await;
    let recordings = std::mem::take(&mut *recordings.lock().unwrap());
    let mut ops = BTreeSet::new();
    let mut frames = 0;
    for recording in &recordings {
        let (some, count) = reread(recording);
        ops.extend(some);
        frames += count;
    }
    // The proxy stops recording at a framing error.
    assert!(ops.contains(&OpCode::Delete), "the last request is missing from {ops:?}");
    assert!(frames > 60, "{frames} frames");
    for op in [
        OpCode::Create2,
        OpCode::CreateContainer,
        OpCode::CreateTtl,
        OpCode::Delete,
        OpCode::Exists,
        OpCode::GetData,
        OpCode::SetData,
        OpCode::GetAcl,
        OpCode::SetAcl,
        OpCode::GetChildren2,
        OpCode::Multi,
        OpCode::MultiRead,
        OpCode::Auth,
        OpCode::GetEphemerals,
        OpCode::AddWatch,
    ] {
        assert!(ops.contains(&op), "{op} was not used: {ops:?}");
    }
}

/// A client that sends single frames.
struct Raw {
    stream: TcpStream,
    bytes: BytesMut,
    dialogue: Dialogue,
    xid: i32,
}

impl Raw {
    async fn connect(session: Option<(i64, Hidden)>, read_only: Option<bool>) -> (Raw, Bytes) {
        let stream = TcpStream::connect(nyc()).await.unwrap();
        let mut raw = Raw { stream, bytes: BytesMut::new(), dialogue: Dialogue::new(), xid: 0 };
        let (session_id, passwd) = session.unwrap_or_default();
        let connect = ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: 0,
            timeout: 30_000,
            session_id,
            passwd,
            read_only,
        };
        raw.send(ClientFrame::Connect(connect)).await;
        let response = raw.receive().await;
        raw.dialogue.server(response.clone()).unwrap();
        (raw, response)
    }

    async fn send(&mut self, frame: ClientFrame) {
        let payload = frame.encode();
        assert_eq!(self.dialogue.client(payload.clone()).unwrap(), frame);
        self.stream.write_all(&frame::framed(&payload)).await.unwrap();
    }

    async fn receive(&mut self) -> Bytes {
        soon("a response", async {
            loop {
                if let Some(payload) = frame::next(&mut self.bytes, frame::FROM_SERVER).unwrap() {
                    return payload;
                }
                assert_ne!(self.stream.read_buf(&mut self.bytes).await.unwrap(), 0, "hung up");
            }
        })
        .await
    }

    /// Sends a request, and returns the response.
    async fn ask(&mut self, request: Request) -> Result<Response, ErrorCode> {
        self.xid += 1;
        let xid = match request.op() {
            OpCode::Ping => zkcells_wire::xid::PING,
            OpCode::Auth => zkcells_wire::xid::AUTH,
            OpCode::SetWatches | OpCode::SetWatches2 => zkcells_wire::xid::SET_WATCHES,
            _ => self.xid,
        };
        let op = request.op();
        self.send(ClientFrame::Request { xid, request }).await;
        loop {
            let payload = self.receive().await;
            let read = self.dialogue.server(payload.clone());
            let read = read.unwrap_or_else(|err| panic!("{op}: {err}: {payload:?}"));
            assert_eq!(read.encode(), payload, "{read:?}");
            match read {
                ServerFrame::Reply { xid: own, result, .. } if own == xid => return result,
                ServerFrame::Event { .. } => {}
                other => panic!("{op}: {other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn a_real_server_accepts_encoded_requests() {
    let (mut raw, _) = Raw::connect(None, Some(false)).await;
    let path = format!("/{}", fresh_root());
    let acl = Some(vec![Acl::from(zkcells::Acl::open().remove(0))]);
    let create =
        |flags| Request::Create { path: path.clone(), data: None, acl: acl.clone(), flags };
    assert_eq!(raw.ask(create(0)).await, Ok(Response::Create { path: path.clone() }));
    assert_eq!(raw.ask(create(0)).await, Err(ErrorCode::NODE_EXISTS));
    assert_eq!(raw.ask(create(99)).await, Err(ErrorCode::BAD_ARGUMENTS));
    match raw.ask(Request::GetData { path: path.clone(), watch: true }).await {
        Ok(Response::GetData { data: None, stat }) => assert_eq!(stat.version, 0),
        other => panic!("{other:?}"),
    }
    let watches = |recursive| Request::SetWatches2 {
        relative_zxid: 0,
        data: vec![path.clone()],
        exist: vec![format!("{path}/none")],
        child: vec![path.clone()],
        persistent: vec![],
        recursive,
    };
    assert_eq!(raw.ask(watches(vec![path.clone()])).await, Ok(Response::SetWatches2 {}));
    let data = vec![path.clone()];
    let exist = vec![];
    let child = vec![];
    let watches = Request::SetWatches { relative_zxid: 0, data, exist, child };
    assert_eq!(raw.ask(watches).await, Ok(Response::SetWatches {}));
    let asked = [
        Request::Ping {},
        Request::GetChildren { path: path.clone(), watch: false },
        Request::GetAllChildrenNumber { path: "/".into() },
        Request::Sync { path: path.clone() },
        Request::WhoAmI {},
        Request::AddWatch { path: path.clone(), mode: 0 },
        Request::CheckWatches { path: path.clone(), kind: 3 },
        Request::RemoveWatches { path: path.clone(), kind: 3 },
        Request::Auth { kind: 0, scheme: "digest".into(), auth: b"app:secret"[..].into() },
    ];
    for request in asked {
        let op = request.op();
        let response = raw.ask(request).await.unwrap_or_else(|err| panic!("{op}: {err}"));
        assert_eq!(response.op(), op);
    }
    let refused = [
        (Request::RemoveWatches { path: path.clone(), kind: 3 }, ErrorCode::NO_WATCHER),
        (Request::AddWatch { path: path.clone(), mode: 9 }, ErrorCode::MARSHALLING),
        (
            Request::Reconfig { joining: None, leaving: None, members: None, config: -1 },
            ErrorCode::RECONFIG_DISABLED,
        ),
    ];
    for (request, error) in refused {
        let op = request.op();
        assert_eq!(raw.ask(request).await, Err(error), "{op}");
    }
    raw.ask(Request::Delete { path: path.clone(), version: -1 }).await.unwrap();
    assert_eq!(raw.ask(Request::CloseSession {}).await, Ok(Response::CloseSession {}));
}

#[tokio::test]
async fn old_clients_get_replies_without_a_read_only_flag() {
    use zkcells_wire::ConnectResponse;
    for read_only in [None, Some(false)] {
        let (mut raw, response) = Raw::connect(None, read_only).await;
        let opened = ConnectResponse::decode(response.clone()).unwrap();
        assert_eq!((opened.read_only, opened.encode()), (read_only, response));
        assert_eq!(opened.timeout, 30_000);
        let session = (opened.session_id, opened.passwd);
        raw.ask(Request::CloseSession {}).await.unwrap();
        // The session is closed, so the encoded reply must be the same.
        let (_, response) = Raw::connect(Some(session.clone()), read_only).await;
        let ask = ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: 0,
            timeout: 30_000,
            session_id: session.0,
            passwd: session.1,
            read_only,
        };
        assert_eq!(ConnectResponse::expired(&ask).encode(), response);
    }
}
