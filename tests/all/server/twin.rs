//! The in-memory server and a real server reply to the same requests with the same frames.
//!
//! Session ids, transaction numbers and times differ, and are compared by their pattern only.
//! `ZKCELLS_TWIN=127.0.0.1:2181` compares the server at that address instead of one in this process. It must accept
//! TTL nodes.

use std::collections::{HashMap, VecDeque};

use bytes::BytesMut;
use fastrand::Rng;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zkcells::{MemoryEnsemble, Stat};
use zkcells_test_server::Server;
use zkcells_testkit::cells::fresh_root;
use zkcells_testkit::servers::Ensemble;
use zkcells_wire::{
    Acl, ClientFrame, ConnectRequest, Dialogue, ErrorCode, Hidden, MultiRequest, MultiResult,
    Request, Response, ServerFrame, WireError, frame,
};

use crate::support::random::{random, rounds};
use crate::support::raw::RawClient;
use crate::support::requests::Requests;
use crate::support::servers::{ask, nyc};
use crate::support::{raw, soon, until};

const CLIENTS: usize = 3;
const BATCH: usize = 50;
/// The number of batches for one pair of servers.
///
/// Sequential nodes pile up, and slow each listing. After an hour, TTL nodes end at different times.
const STAGE: usize = 2_000;

struct Client {
    stream: TcpStream,
    input: BytesMut,
    dialogue: Dialogue,
    next: i32,
}

impl Client {
    /// Opens a session. Returns its id, too.
    async fn connect(addr: &str) -> (Client, i64) {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        let hello = ClientFrame::Connect(ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: 0,
            timeout: 30_000,
            session_id: 0,
            passwd: Hidden::from(&[0; 16][..]),
            read_only: Some(false),
        });
        let mut dialogue = Dialogue::new();
        dialogue.client(hello.encode()).unwrap();
        stream.write_all(&frame::framed(&hello.encode())).await.unwrap();
        let mut client = Client { stream, input: BytesMut::new(), dialogue, next: 1 };
        let ServerFrame::Connected(response) = client.frame().await.unwrap() else { panic!() };
        (client, response.session_id)
    }

    /// The next frame; `None` at the end of the connection.
    async fn frame(&mut self) -> Option<ServerFrame> {
        loop {
            if let Some(payload) = frame::next(&mut self.input, frame::FROM_SERVER).unwrap() {
                return Some(self.dialogue.server(payload).unwrap());
            }
            if soon("a frame", self.stream.read_buf(&mut self.input)).await.unwrap() == 0 {
                return None;
            }
        }
    }

    /// Sends all requests at once, and then a ping. Returns what comes up to its reply.
    async fn ask(&mut self, requests: &[Request]) -> Vec<ServerFrame> {
        let mut bytes = BytesMut::new();
        for request in requests.iter().chain([&Request::Ping {}]) {
            let xid = if let Request::Ping {} = request { -2 } else { self.next };
            self.next += 1;
            let payload = ClientFrame::Request { xid, request: request.clone() }.encode();
            match self.dialogue.client(payload.clone()) {
                Ok(_) | Err(WireError::OpCode(_)) => {}
                Err(err) => panic!("{err}: {request:?}"),
            }
            bytes.extend_from_slice(&frame::framed(&payload));
        }
        self.stream.write_all(&bytes).await.unwrap();
        let mut frames = Vec::new();
        loop {
            let frame = self.frame().await.expect("the connection closed");
            let is_last = matches!(frame, ServerFrame::Reply { xid: -2, .. });
            frames.push(frame);
            if is_last {
                return frames;
            }
        }
    }
}

/// One of the two servers, with the same clients.
struct Side {
    addr: String,
    clients: Vec<Client>,
    /// Numbers for ids, in the order in which they were seen.
    sessions: HashMap<i64, i64>,
    zxids: HashMap<i64, i64>,
}

impl Side {
    async fn new(addr: String) -> Side {
        let mut side = Side {
            addr,
            clients: Vec::new(),
            sessions: HashMap::from([(0, 0)]),
            zxids: HashMap::new(),
        };
        for _ in 0..CLIENTS {
            side.open().await;
        }
        side
    }

    async fn open(&mut self) {
        let (client, session) = Client::connect(&self.addr).await;
        self.sessions.insert(session, self.sessions.len() as i64);
        self.clients.push(client);
    }

    /// What a client gets, in a form that is the same for both servers.
    async fn ask(&mut self, client: usize, requests: &[Request]) -> Vec<ServerFrame> {
        let mut frames = self.clients[client].ask(requests).await;
        for frame in &mut frames {
            match frame {
                ServerFrame::Reply { zxid, result, .. } => {
                    *zxid = 0;
                    if let Ok(response) = result {
                        self.simplify(response);
                    }
                }
                ServerFrame::Event { zxid, .. } => *zxid = 0,
                _ => {}
            }
        }
        frames
    }

    fn simplify(&mut self, response: &mut Response) {
        match response {
            Response::Exists { stat }
            | Response::GetData { stat, .. }
            | Response::SetData { stat }
            | Response::SetAcl { stat }
            | Response::Create2 { stat, .. }
            | Response::CreateContainer { stat, .. }
            | Response::CreateTtl { stat, .. } => self.simplify_stat(stat),
            Response::GetChildren { children } => children.sort(),
            Response::GetChildren2 { children, stat } => {
                children.sort();
                self.simplify_stat(stat);
            }
            Response::GetEphemerals { paths } => paths.sort(),
            // Identities have no order, nor do the entries that stand for them.
            Response::WhoAmI { identities } => identities.sort_by_key(|it| format!("{it:?}")),
            Response::GetAcl { acl, stat } => {
                acl.sort_by_key(|entry| format!("{entry:?}"));
                self.simplify_stat(stat);
            }
            Response::Multi { results: MultiResult(results) }
            | Response::MultiRead { results: MultiResult(results) } => {
                results.iter_mut().flatten().for_each(|response| self.simplify(response));
            }
            _ => {}
        }
    }

    fn simplify_stat(&mut self, stat: &mut Stat) {
        stat.ctime = 0;
        stat.mtime = 0;
        stat.ephemeral_owner = self.sessions[&stat.ephemeral_owner];
        for zxid in [&mut stat.czxid, &mut stat.mzxid, &mut stat.pzxid] {
            let next = self.zxids.len() as i64;
            *zxid = *self.zxids.entry(*zxid).or_insert(next);
        }
    }
}

#[tokio::test]
async fn the_in_memory_server_responds_like_a_real_one() {
    let mut rng = random("twin");
    let count = rounds(400, 200_000);
    for done in (0..count).step_by(STAGE) {
        let batches = STAGE.min(count - done);
        compare(batches, &mut rng).await;
        println!("{} requests, no difference", (done + batches) * BATCH);
    }
}

async fn version_of(server: &str) -> [u32; 3] {
    let words = ask(server, "srvr").await;
    let version = words.split([' ', '.', '-']).filter_map(|word| word.parse().ok());
    version.take(3).collect::<Vec<u32>>().try_into().unwrap()
}

/// Sends `count` batches of random requests to two new servers.
async fn compare(count: usize, rng: &mut Rng) {
    // Not a shared server: to count descendants, ZooKeeper visits all nodes that it has.
    let ensemble = Ensemble::start(1).await.unwrap();
    let version = version_of(ensemble.addr(1)).await;
    let server = Server::builder(MemoryEnsemble::new()).with_version(version).with_ttl_nodes();
    let server = server.bind("127.0.0.1:0").await.unwrap();
    let other = std::env::var("ZKCELLS_TWIN").unwrap_or_else(|_| server.address().to_string());
    let mut real = Side::new(ensemble.addrs()).await;
    let mut ours = Side::new(other).await;
    let root = format!("/{}", fresh_root());
    let open = Some(vec![Acl { perms: 31, scheme: "world".into(), id: "anyone".into() }]);
    let top = Request::Create { path: root.clone(), data: None, acl: open, flags: 0 };
    assert_eq!(real.ask(0, std::slice::from_ref(&top)).await, ours.ask(0, &[top]).await);
    // The latest requests, to explain a difference.
    let mut latest: VecDeque<(usize, Request)> = VecDeque::new();
    for round in 0..count {
        let client = rng.usize(..CLIENTS);
        let mut requests = Requests { rng, root: &root, is_persistent: client == CLIENTS - 1 };
        let requests: Vec<Request> = match round % 25 {
            // These are alone: servers authenticate before they reply to earlier requests, and check later
            // requests by the old ACL until they have replied to the one that sets it.
            23 => vec![requests.auth()],
            _ if round % 5 == 4 => vec![requests.set_acl()],
            _ => (0..BATCH).map(|_| requests.any()).collect(),
        };
        let expected = real.ask(client, &requests).await;
        let found = ours.ask(client, &requests).await;
        if expected != found {
            let place = expected.iter().zip(&found).position(|(one, other)| one != other);
            let place = place.unwrap_or(expected.len().min(found.len()));
            let replies = expected[..place].iter();
            let replied = replies.filter(|it| matches!(it, ServerFrame::Reply { .. })).count();
            let differs = requests.get(replied);
            let path = differs.and_then(Request::path);
            latest.extend(requests[..replied].iter().map(|request| (client, request.clone())));
            for (client, request) in latest.iter().filter(|(_, request)| request.path() == path) {
                println!("client {client}: {request:?}");
            }
            panic!(
                "client {client} in round {round}: {differs:?}\nreal: {:#?}\nours: {:#?}",
                expected.get(place..expected.len().min(place + 3)),
                found.get(place..found.len().min(place + 3)),
            );
        }
        latest.extend(requests.into_iter().map(|request| (client, request)));
        latest.drain(..latest.len().saturating_sub(100 * BATCH));
        for other in (0..CLIENTS).filter(|other| *other != client) {
            let expected = real.ask(other, &[]).await;
            let found = ours.ask(other, &[]).await;
            assert_eq!(expected, found, "events of client {other} in round {round}");
        }
    }
}

/// A real server and one in memory, with a quota on the same path.
struct QuotaTwins {
    real: Side,
    ours: Side,
    /// The parent of the limits node and the stats node.
    quota_dir: String,
}

impl QuotaTwins {
    /// Sends `request` to both, and compares the replies and the usage. Returns the reply.
    ///
    /// Requests are not pipelined: servers check quotas without the writes that are still in progress.
    async fn ask(&mut self, request: Request) -> raw::Reply {
        let requests = [request, raw::get(&format!("{}/zookeeper_stats", self.quota_dir))];
        let mut expected = self.real.ask(0, &requests).await;
        assert_eq!(self.ours.ask(0, &requests).await, expected, "{requests:?}");
        let ServerFrame::Reply { result, .. } = expected.remove(0) else { panic!("{expected:?}") };
        result
    }
}

#[tokio::test]
async fn quotas_are_counted_and_enforced_as_on_a_real_server() {
    let version = version_of(&nyc()).await;
    let is_enforced = version >= [3, 7, 0];
    let ensemble = MemoryEnsemble::new();
    let ensemble = if is_enforced { ensemble.with_enforced_quotas() } else { ensemble };
    let server = Server::builder(ensemble.clone()).with_version(version).bind("127.0.0.1:0");
    let server = server.await.unwrap();
    let root = format!("/{}", fresh_root());
    let top = format!("{root}/a");
    let quota_dir = format!("/zookeeper/quota{root}/a");
    let [limits, stats] = ["limits", "stats"].map(|name| format!("{quota_dir}/zookeeper_{name}"));
    let real = Side::new(nyc()).await;
    let ours = Side::new(server.address().to_string()).await;
    let mut twins = QuotaTwins { real, ours, quota_dir: quota_dir.clone() };
    let create = |path: &str, data: &str, flags| {
        let data = Some(data.to_owned().into());
        let acl = raw::acl("world", "anyone");
        Request::Create { path: path.into(), data, acl, flags }
    };
    let multi = |ops: &[Request]| Request::Multi { ops: MultiRequest(ops.to_vec()) };
    let quota_parent = format!("/zookeeper/quota{root}");
    for path in [&root, &top, &quota_parent, &quota_dir] {
        twins.ask(create(path, "old", 0)).await.unwrap();
    }
    let quota = [create(&limits, "count=1,bytes=1", 0), create(&stats, "count=0,bytes=0", 0)];
    twins.ask(multi(&quota)).await.unwrap();

    // An ephemeral node in a container. The servers delete both.
    let path = format!("{top}/box");
    let data = Some("box".into());
    let acl = raw::acl("world", "anyone");
    twins.ask(Request::CreateContainer { path: path.clone(), data, acl, flags: 4 }).await.unwrap();
    let mut owners = Vec::new();
    for addr in [&twins.real.addr, &twins.ours.addr] {
        let mut owner = RawClient::connect(addr).await;
        owner.call(create(&format!("{path}/own"), "own", 1)).await.unwrap();
        owners.push(owner);
    }
    twins.ask(Request::Sync { path: top.clone() }).await.unwrap();
    for mut owner in owners {
        owner.call(Request::CloseSession {}).await.unwrap();
    }
    ensemble.advance(std::time::Duration::from_secs(60));
    until("the deletion of the container", || async {
        let mut client = RawClient::connect(&nyc()).await;
        let found = client.call(raw::get(&path)).await;
        client.call(Request::CloseSession {}).await.unwrap();
        found.is_err()
    })
    .await;
    // The sessions may have expired meanwhile.
    for side in [&mut twins.real, &mut twins.ours] {
        side.clients.clear();
        side.open().await;
    }
    twins.ask(Request::Sync { path: top.clone() }).await.unwrap();

    let mut rng = random("quotas");
    let mut rejected = 0;
    for round in 0..rounds(1_500, 30_000) {
        if round % 50 == 0 {
            // Often below the current usage. The first limits are exceeded for certain.
            let (bytes, count) =
                if round == 0 { (0, 0) } else { (rng.i32(-1..20), rng.i32(-1..8)) };
            let data = format!("count=1,bytes=1=;byteHardLimit={bytes};countHardLimit={count}");
            twins.ask(raw::set(&limits, &data)).await.unwrap();
        }
        let write = |rng: &mut Rng| {
            let names = ["/ab", "/a", "/a/b", "/a/c", "/a/d", "/a/b/a", "/a/b/b"];
            let path = format!("{root}{}", rng.choice(names).unwrap());
            let data = "x".repeat(rng.usize(..6));
            match rng.u8(..8) {
                0..3 => create(&path, &data, 0),
                3 => Request::SetData { path, data: None, version: rng.i32(-1..2) },
                4 => Request::SetData { path, data: Some(data.into()), version: 7 },
                5 => raw::set(&path, &data),
                _ => raw::delete(&path),
            }
        };
        let request = match rng.u8(..4) {
            0 => multi(&[write(&mut rng), write(&mut rng), write(&mut rng)]),
            _ => write(&mut rng),
        };
        rejected += usize::from(twins.ask(request).await == Err(ErrorCode::QUOTA_EXCEEDED));
    }
    assert_eq!(rejected > 0, is_enforced);

    // Without its limits node, a quota is no longer counted.
    twins.ask(raw::delete(&limits)).await.unwrap();
    let _exists_already = twins.ask(raw::create(&top)).await;
    twins.ask(create(&format!("{top}/free"), "free", 0)).await.unwrap();
    for path in [stats, quota_dir, quota_parent] {
        twins.ask(raw::delete(&path)).await.unwrap();
    }
}

#[tokio::test]
async fn an_acl_entry_with_a_null_id_is_invalid() {
    let server = Server::memory().bind("127.0.0.1:0").await.unwrap();
    for addr in [nyc(), server.address().to_string()] {
        raw::assert_null_ids_are_invalid(&addr).await;
    }
}
