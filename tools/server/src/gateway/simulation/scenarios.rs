//! Single faults at chosen moments, with a client that sends exactly the given frames.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use zkcells::{Acl, ConnExt as _, EventKind, Mode, Version};
use zkcells_test_server::internal::four_letter_words::Health;
use zkcells_test_server::internal::socket::Socket;
use zkcells_wire::raw::{self, RawReply};
use zkcells_wire::rules::create_flags;
use zkcells_wire::{
    ConnectRequest, ConnectResponse, ErrorCode, Hidden, MultiRequest, Request, Response, xid,
};

use super::fleet::{CELLS, Configuration, Fault, Fleet, GATEWAYS, client_host, gateway_host};
use super::network::{Endpoint, Port};
use super::simulate;
use crate::gateway::cache::entries::{Content, WantedWatch};
use crate::gateway::cache::peer::Peer;
use crate::gateway::cache::shared_link::{NodeRead, ReadTerms};

const NYC: usize = 0;
const SJC: usize = 1;
const LAX: usize = 2;

const T: Duration = Duration::from_secs(12);
const SECOND: Duration = Duration::from_secs(1);

/// From a gateway to a cell and back.
const ROUND_TRIP: Duration = Duration::from_millis(20);

type Reply = Result<Response, ErrorCode>;

/// One connection to a gateway.
struct Raw {
    socket: Socket<Endpoint>,
    /// The handshake that resumes the session.
    session: ConnectRequest,
    last_xid: i32,
    last_sent: Instant,
    events: Vec<(EventKind, String)>,
}

fn new_session() -> ConnectRequest {
    ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout: T.as_millis().try_into().unwrap(),
        session_id: 0,
        passwd: Hidden::from(&[0; 16][..]),
        read_only: Some(false),
    }
}

impl Raw {
    async fn connect(fleet: &Fleet, gateway: usize) -> Raw {
        Raw::handshake(fleet, gateway, &new_session()).await
    }

    async fn handshake(fleet: &Fleet, gateway: usize, request: &ConnectRequest) -> Raw {
        Raw::open(fleet, (gateway, None), request).await
    }

    /// Connects to the cell port of `nyc`.
    async fn writer(fleet: &Fleet, gateway: usize) -> Raw {
        Raw::open(fleet, (gateway, Some(NYC)), &new_session()).await
    }

    async fn open(fleet: &Fleet, (gateway, port): (usize, Port), request: &ConnectRequest) -> Raw {
        let stream =
            fleet.network.connect(client_host(0), gateway_host(gateway), port).await.unwrap();
        let mut socket = Socket::new(stream);
        socket.put(&request.encode());
        socket.flush().await.unwrap();
        let greeting = socket.frame(usize::MAX).await.unwrap();
        let ConnectResponse { session_id, passwd, timeout, .. } =
            ConnectResponse::decode(greeting).unwrap();
        let session = ConnectRequest { session_id, passwd, timeout, ..request.clone() };
        assert!(timeout > 0, "the session has expired");
        Raw { socket, session, last_xid: 0, last_sent: Instant::now(), events: Vec::new() }
    }

    async fn send(&mut self, requests: &[Request]) {
        for request in requests {
            self.last_xid += 1;
            let xid = if *request == (Request::Ping {}) { xid::PING } else { self.last_xid };
            raw::put_request(&mut self.socket.output, xid, request);
        }
        self.last_sent = Instant::now();
        self.socket.flush().await.unwrap();
    }

    /// Returns the next reply or event, and pings meanwhile. `None` at the end of the connection.
    async fn frame(&mut self) -> Option<RawReply> {
        loop {
            let Ok(payload) =
                timeout_at(self.last_sent + T / 3, self.socket.frame(usize::MAX)).await
            else {
                self.send(&[Request::Ping {}]).await;
                continue;
            };
            let reply = RawReply::split(payload.ok()?).unwrap();
            match reply.event().unwrap() {
                Some(event) => self.events.push((event.change().unwrap(), event.path)),
                None if reply.xid == xid::PING => continue,
                None => self.session.last_zxid_seen = reply.zxid.max(self.session.last_zxid_seen),
            }
            return Some(reply);
        }
    }

    async fn reply(&mut self, request: &Request) -> Option<Reply> {
        loop {
            let frame = self.frame().await?;
            if frame.xid != xid::EVENT {
                return Some(frame.decode(request.op()));
            }
        }
    }

    async fn pipeline(&mut self, requests: &[Request]) -> Vec<Reply> {
        self.send(requests).await;
        let mut replies = Vec::new();
        for request in requests {
            replies.push(self.reply(request).await.expect("disconnected"));
        }
        replies
    }

    async fn call(&mut self, request: Request) -> Reply {
        self.pipeline(&[request]).await.remove(0)
    }

    async fn call_all(&mut self, requests: &[Request]) {
        assert_eq!(self.pipeline(requests).await.into_iter().find(Result::is_err), None);
    }

    /// Returns how long the connection stays open; `None` if that is three session timeouts.
    async fn time_to_disconnect(&mut self) -> Option<Duration> {
        let start = Instant::now();
        let closed = async { while self.frame().await.is_some() {} };
        timeout(T * 3, closed).await.ok().map(|()| start.elapsed())
    }

    /// Resumes the session at `gateway`, and sets data watches again.
    async fn resume_watching(&self, fleet: &Fleet, gateway: usize, data: Vec<String>) -> Raw {
        let mut next = Raw::handshake(fleet, gateway, &self.session).await;
        next.call(self.set_watches(data)).await.unwrap();
        next
    }

    fn set_watches(&self, data: Vec<String>) -> Request {
        let relative_zxid = self.session.last_zxid_seen;
        Request::SetWatches { relative_zxid, data, exist: vec![], child: vec![] }
    }
}

fn get(path: &str) -> Request {
    Request::GetData { path: path.into(), watch: false }
}

fn watch(path: &str) -> Request {
    Request::GetData { path: path.into(), watch: true }
}

fn set(path: &str, data: &'static str) -> Request {
    Request::SetData { path: path.into(), data: Some(data.into()), version: -1 }
}

fn sync(path: &str) -> Request {
    Request::Sync { path: path.into() }
}

fn create(path: &str, flags: i32) -> Request {
    let acl = Some(Acl::open().into_iter().map(Into::into).collect());
    Request::Create { path: path.into(), data: Some("1".into()), acl, flags }
}

fn auth() -> Request {
    Request::Auth { kind: 0, scheme: "digest".into(), auth: Hidden::from(&b"a:b"[..]) }
}

fn changed(path: &str) -> (EventKind, String) {
    (EventKind::DataChanged, path.into())
}

fn data(reply: Reply) -> Bytes {
    let Ok(Response::GetData { data, .. }) = reply else { panic!("{reply:?}") };
    data.unwrap()
}

/// Runs `test` with a gateway for each configuration. Each cell has the nodes `/a` and `/b`, with the data `0`.
fn with_gateways(configurations: &[Configuration], test: impl AsyncFnOnce(&Arc<Fleet>)) {
    simulate(0, async {
        let fleet = Fleet::start(&["/a".into(), "/b".into()], configurations).await;
        for gateway in (0..configurations.len()).map(gateway_host) {
            (0..CELLS.len()).for_each(|cell| fleet.set_latency(gateway, cell, ROUND_TRIP / 2));
        }
        sleep(SECOND).await;
        timeout(Duration::from_secs(900), test(&fleet)).await.unwrap();
        fleet.stop();
    });
}

fn scenario(test: impl AsyncFnOnce(&Arc<Fleet>)) {
    with_gateways(&[Configuration::default(); GATEWAYS], test);
}

/// Starts `fault`, which ends after `duration`.
async fn begin(fleet: &Arc<Fleet>, fault: Fault, duration: Duration) {
    let fleet = fleet.clone();
    tokio::spawn(async move { fleet.suffer(fault, duration).await });
    sleep(Duration::from_millis(1)).await;
}

fn stall(cell: usize) -> Fault {
    Fault::Cut { from: gateway_host(0), to: cell }
}

fn block(cell: usize) -> Fault {
    Fault::Block { from: gateway_host(0), to: cell }
}

fn pause_leader(fleet: &Fleet, duration: Duration) {
    let resumes = Some(Instant::now() + duration);
    fleet.network.change((gateway_host(0), NYC), |path| path.leader_resumes = resumes);
}

/// Sets the data of `/a` in `cell` to `1`, without a gateway.
async fn change_a(fleet: &Fleet, cell: usize) {
    let cell = &fleet.cells[cell];
    cell.direct.set(cell.path("/a"), "1", Version::Any).await.unwrap();
}

/// Creates `count` nodes with `bytes` of data each in `nyc`, and returns their paths.
async fn many_nodes(fleet: &Fleet, count: usize, bytes: usize) -> Vec<String> {
    let mut paths = Vec::new();
    for number in 0..count {
        let path = format!("/a/{number}");
        fleet.cells[NYC].direct.create(&path, vec![0; bytes], Mode::Persistent).await.unwrap();
        paths.push(format!("/zk/nyc{path}"));
    }
    paths
}

/// Returns how many requests the servers of `nyc` have received.
fn requests(fleet: &Fleet) -> u64 {
    fleet.cells[NYC].served().status(0).received
}

/// Returns how many connections the servers of `nyc` have, apart from the shared links and the sync links.
fn dedicated_sessions(fleet: &Fleet) -> usize {
    fleet.cells[NYC].served().status(0).connections.len() - 2 * fleet.gateway_count()
}

mod rules {
    use super::*;

    #[test]
    fn replies_of_two_cells_keep_their_order() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            change_a(fleet, NYC).await;
            client.call_all(&[auth(), get("/zk/nyc/b"), get("/zk/sjc/b")]).await;
            begin(fleet, stall(NYC), SECOND).await;
            let replies = client.pipeline(&[get("/zk/nyc/a"), get("/zk/sjc/a")]).await;
            assert_eq!(replies.into_iter().map(data).collect::<Vec<_>>(), ["1", "0"]);
        });
    }

    #[test]
    fn syncs_and_reads_keep_their_order() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(sync("/zk/nyc")).await.unwrap();
            pause_leader(fleet, SECOND);
            let requests = [sync("/zk/nyc"), sync("/zk/nyc/b"), get("/zk/nyc/a"), sync("/zk/nyc")];
            let mut replies = client.pipeline(&requests).await;
            assert_eq!(data(replies.remove(2)), "0");
            let paths = ["/zk/nyc", "/zk/nyc/b", "/zk/nyc"];
            assert_eq!(replies, paths.map(|path| Ok(Response::Sync { path: path.into() })));
        });
    }

    #[test]
    fn a_sync_waits_until_the_shared_link_has_caught_up() {
        scenario(async |fleet| {
            let large = many_nodes(fleet, 1, 500_000).await;
            let mut client = Raw::connect(fleet, 0).await;
            client.call(watch("/zk/nyc/a")).await.unwrap();
            // The event comes behind a reply that takes a second.
            fleet.network.change((NYC, gateway_host(0)), |path| path.rate = 500);
            let mut other = Raw::connect(fleet, 0).await;
            other.send(&[get(&large[0])]).await;
            sleep(ROUND_TRIP * 5).await;
            change_a(fleet, NYC).await;
            client.call(sync("/zk/nyc")).await.unwrap();
            assert_eq!(client.events, [changed("/zk/nyc/a")]);
        });
    }

    #[test]
    fn writes_are_rejected_ever_more_slowly_and_reach_no_cell() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            let zxid = fleet.cells[NYC].zxid();
            let mut delays = Vec::new();
            for _ in 0..9 {
                let start = Instant::now();
                assert_eq!(client.call(set("/zk/nyc/a", "1")).await, Err(ErrorCode::NOT_READ_ONLY));
                delays.push(start.elapsed().as_millis());
            }
            assert_eq!(delays, [0, 10, 20, 40, 80, 160, 320, 500, 500]);
            let creates = ["/zk/nyc/a", "/zk/nyc/c"].map(|it| create(it, create_flags::PERSISTENT));
            let expected = [ErrorCode::NODE_EXISTS, ErrorCode::NOT_READ_ONLY].map(Err);
            assert_eq!(client.pipeline(&creates).await, expected);
            assert_eq!(fleet.cells[NYC].zxid(), zxid);
        });
    }

    #[test]
    fn a_dedicated_session_closes_with_its_connection() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call_all(&[auth(), watch("/zk/nyc/a")]).await;
            assert_eq!(dedicated_sessions(fleet), 1);
            let zxid = fleet.cells[NYC].zxid();
            drop(client);
            sleep(ROUND_TRIP * 2).await;
            assert_eq!(dedicated_sessions(fleet), 0);
            assert_eq!(fleet.cells[NYC].zxid(), zxid + 1, "closing a session is a transaction");
        });
    }

    #[test]
    fn a_sync_shows_a_change_that_has_no_event() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(watch("/zk/nyc/a")).await.unwrap();
            let acl = Some(vec![Acl::world(zkcells::Perms::ADMIN).into()]);
            let deny = Request::SetAcl { path: "/a".into(), acl, version: -1 };
            Raw::writer(fleet, 1).await.call(deny).await.unwrap();
            let replies = client.pipeline(&[sync("/zk/nyc"), get("/zk/nyc/a")]).await;
            assert_eq!(replies[1], Err(ErrorCode::NO_AUTH));
        });
    }

    #[test]
    fn a_cached_stat_follows_the_children() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(watch("/zk/nyc/a")).await.unwrap();
            many_nodes(fleet, 1, 0).await;
            let replies = client.pipeline(&[get("/zk/nyc/a/0"), get("/zk/nyc/a")]).await;
            assert!(
                matches!(replies[1], Ok(Response::GetData { stat, .. }) if stat.num_children == 1)
            );
        });
    }

    #[test]
    fn a_multi_is_never_seen_in_part() {
        scenario(async |fleet| {
            let paths = many_nodes(fleet, 800, 0).await;
            let mut client = Raw::connect(fleet, 0).await;
            client.call_all(&paths.iter().map(|path| watch(path)).collect::<Vec<_>>()).await;
            // So the events arrive in several segments.
            fleet.network.change((NYC, gateway_host(0)), |path| path.rate = 100);
            let ops =
                MultiRequest(paths.iter().map(|path| set(&path["/zk/nyc".len()..], "1")).collect());
            Raw::writer(fleet, 1)
                .await
                .send(&[Request::Multi { ops }, Request::CloseSession {}])
                .await;
            client.frame().await.unwrap();
            assert_eq!(data(client.call(get("/zk/nyc/a/799")).await), "1");
        });
    }
}

mod outages {
    use super::*;

    #[test]
    fn a_watcher_is_disconnected_after_half_its_timeout_and_again_until_its_cell_recovers() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(watch("/zk/sjc/a")).await.unwrap();
            begin(fleet, stall(SJC), T * 2).await;
            let start = Instant::now();
            let time = client.time_to_disconnect().await.unwrap();
            assert!((T / 2..T / 2 + SECOND * 2).contains(&time), "{time:?}");
            change_a(fleet, SJC).await;
            let mut disconnects = 0;
            loop {
                client = client.resume_watching(fleet, 0, vec!["/zk/sjc/a".into()]).await;
                if !client.events.is_empty() {
                    break;
                }
                assert!(client.time_to_disconnect().await.is_some_and(|time| time < T));
                disconnects += 1;
            }
            assert_eq!(disconnects, 3);
            assert!(start.elapsed() < T * 2 + SECOND * 2);
        });
    }

    /// Curator 5.4 and Kazoo 2.11 retry only `ConnectionLoss`, and start their recipes again only after a reconnect.
    #[test]
    fn a_read_of_a_dead_cell_fails_early_if_another_cell_waits_and_a_reconnect_follows() {
        // The link looks for silence twice a second.
        for (fault, millis) in [(Fault::LoseQuorum { cell: SJC }, 2500), (stall(SJC), 3000)] {
            scenario(async |fleet| {
                let mut client = Raw::connect(fleet, 0).await;
                begin(fleet, fault, T * 10).await;
                let start = Instant::now();
                let replies = client.pipeline(&[get("/zk/sjc/a"), get("/zk/nyc/a")]).await;
                assert_eq!(replies[0], Err(ErrorCode::CONNECTION_LOSS));
                assert!(replies[1].is_ok());
                assert!(start.elapsed() < Duration::from_millis(millis) + ROUND_TRIP * 3);
                assert!(client.time_to_disconnect().await.is_some_and(|time| time < T / 3));
            });
        }
    }

    /// go-zookeeper has such a handshake, and does not know `ConnectionLoss`.
    #[test]
    fn a_client_without_the_read_only_flag_is_disconnected_in_place_of_connection_loss() {
        scenario(async |fleet| {
            let old = ConnectRequest { read_only: None, ..new_session() };
            let mut client = Raw::handshake(fleet, 0, &old).await;
            begin(fleet, Fault::LoseQuorum { cell: SJC }, T * 10).await;
            client.send(&[get("/zk/sjc/a")]).await;
            assert!(client.frame().await.is_none());
        });
    }

    #[test]
    fn a_pause_of_the_leader_delays_only_the_client_that_syncs() {
        // Each row has the client's earlier requests, and the request that needs the leader.
        for (earlier, request) in [
            (vec![], get("/zk/nyc/a")),
            (vec![get("/zk/nyc/a")], sync("/zk/nyc")),
            (vec![get("/zk/nyc/a")], sync("/")),
        ] {
            scenario(async |fleet| {
                let mut reader = Raw::connect(fleet, 0).await;
                let mut syncing = Raw::connect(fleet, 0).await;
                reader.call(watch("/zk/nyc/a")).await.unwrap();
                syncing.call_all(&earlier).await;
                let end = Instant::now() + T / 2;
                pause_leader(fleet, T / 2);
                let control = async {
                    let reply = syncing.call(request.clone()).await;
                    reply.is_ok() && Instant::now() >= end
                };
                let reading = async {
                    let uncached = Request::GetAcl { path: "/zk/nyc/b".into() };
                    let mut longest = Duration::ZERO;
                    while Instant::now() < end {
                        let start = Instant::now();
                        reader.call_all(&[get("/zk/nyc/a"), uncached.clone()]).await;
                        longest = longest.max(start.elapsed());
                    }
                    longest
                };
                let (has_waited, longest) = tokio::join!(control, reading);
                assert!(has_waited, "{request:?} failed, or did not wait for the leader");
                let limit = ROUND_TRIP * 3;
                assert!(longest <= limit, "{request:?}: a read took {longest:?}, over {limit:?}");
            });
        }
    }

    #[test]
    fn a_client_whose_sync_gets_no_reply_is_disconnected_within_its_timeout() {
        scenario(async |fleet| {
            let hurried = ConnectRequest { timeout: 6000, ..new_session() };
            let mut client = Raw::handshake(fleet, 0, &hurried).await;
            pause_leader(fleet, T);
            client.send(&[get("/zk/nyc/a")]).await;
            assert!(client.time_to_disconnect().await.is_some_and(|time| time < SECOND * 5));
        });
    }

    #[derive(Clone, Copy, Debug)]
    enum Hiccup {
        Stall,
        Break,
        Expiry,
    }

    #[test]
    fn a_hiccup_of_the_shared_link_disconnects_no_watcher_and_loses_no_event() {
        let hiccups = [Hiccup::Stall, Hiccup::Break, Hiccup::Expiry];
        for (hiccup, seconds) in hiccups.into_iter().flat_map(|it| [(it, 2), (it, 4)]) {
            scenario(async |fleet| {
                let nyc = &fleet.cells[NYC];
                let mut client = Raw::connect(fleet, 0).await;
                let list = Request::GetChildren { path: "/zk/nyc/b".into(), watch: true };
                let exists = Request::Exists { path: "/zk/nyc/c".into(), watch: true };
                client.pipeline(&[watch("/zk/nyc/a"), watch("/zk/nyc/b"), list, exists]).await;
                begin(fleet, block(NYC), SECOND * seconds).await;
                match hiccup {
                    Hiccup::Stall => begin(fleet, stall(NYC), SECOND * seconds).await,
                    Hiccup::Break => fleet.network.reset(gateway_host(0), NYC),
                    Hiccup::Expiry => nyc.ensemble.restore(&nyc.ensemble.snapshot()),
                }
                change_a(fleet, NYC).await;
                nyc.direct.create("/b/1", "", Mode::Persistent).await.unwrap();
                nyc.direct.create("/c", "", Mode::Persistent).await.unwrap();
                // This read has no entry, so it waits for the link.
                client.call(get("/zk/nyc/b/1")).await.unwrap();
                client.events.sort_by(|one, other| one.1.cmp(&other.1));
                let expected = [
                    changed("/zk/nyc/a"),
                    (EventKind::ChildrenChanged, "/zk/nyc/b".into()),
                    (EventKind::Created, "/zk/nyc/c".into()),
                ];
                assert_eq!(std::mem::take(&mut client.events), expected, "{hiccup:?}, {seconds} s");
                assert_eq!(data(client.call(get("/zk/nyc/a")).await), "1");
                nyc.direct.set("/b", "1", Version::Any).await.unwrap();
                client.call(sync("/zk/nyc")).await.unwrap();
                assert_eq!(client.events, [changed("/zk/nyc/b")]);
                assert_eq!(client.time_to_disconnect().await, None, "{hiccup:?}, {seconds} s");
            });
        }
    }

    #[test]
    fn a_client_with_credentials_stays_connected_when_a_cell_fails_in_which_it_has_no_watch() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call_all(&[auth(), watch("/zk/nyc/a"), get("/zk/sjc/a")]).await;
            begin(fleet, stall(SJC), T * 10).await;
            assert_eq!(client.time_to_disconnect().await, None);
        });
    }

    /// `ZkConn` resumes with zxid 0.
    #[test]
    fn a_dead_cell_delays_no_resume_and_no_reader_of_another_cell() {
        scenario(async |fleet| {
            let session = Raw::connect(fleet, 1).await.session;
            begin(fleet, stall(SJC), T * 10).await;
            let mut waiting = Raw::connect(fleet, 0).await;
            waiting.send(&[get("/zk/sjc/a")]).await;
            for _ in 0..10 {
                let start = Instant::now();
                Raw::handshake(fleet, 0, &session).await.call(get("/zk/nyc/a")).await.unwrap();
                assert!(start.elapsed() < ROUND_TRIP * 3);
                sleep(SECOND).await;
            }
        });
    }

    #[test]
    fn a_client_in_read_only_mode_keeps_its_stale_reads_after_a_miss_and_at_another_gateway() {
        scenario(async |fleet| {
            let lenient = ConnectRequest { read_only: Some(true), ..new_session() };
            let mut client = Raw::handshake(fleet, 0, &lenient).await;
            client.call(watch("/zk/sjc/a")).await.unwrap();
            let mut plain = Raw::connect(fleet, 1).await;
            plain.call(watch("/zk/sjc/a")).await.unwrap();
            begin(fleet, Fault::LoseQuorum { cell: SJC }, T * 20).await;
            sleep(SECOND * 5).await;
            let lost = Err(ErrorCode::CONNECTION_LOSS);
            for next_gateway in [1, 0] {
                for _ in 0..10 {
                    let start = Instant::now();
                    assert_eq!(client.call(get("/zk/sjc/b")).await, lost);
                    assert_eq!(data(client.call(watch("/zk/sjc/a")).await), "0");
                    assert!(start.elapsed() < SECOND * 2);
                    sleep(T / 4).await;
                }
                client =
                    client.resume_watching(fleet, next_gateway, vec!["/zk/sjc/b".into()]).await;
            }
            assert_eq!(Raw::connect(fleet, 0).await.call(get("/zk/sjc/a")).await, lost);
        });
    }

    #[test]
    fn a_lone_miss_in_read_only_mode_outlasts_an_election() {
        scenario(async |fleet| {
            let lenient =
                ConnectRequest { read_only: Some(true), timeout: 20_000, ..new_session() };
            let mut client = Raw::handshake(fleet, 0, &lenient).await;
            begin(fleet, Fault::LoseQuorum { cell: SJC }, SECOND * 2).await;
            sleep(SECOND / 2).await;
            assert_eq!(data(client.call(get("/zk/sjc/a")).await), "0");
        });
    }

    #[test]
    fn a_watcher_is_disconnected_when_its_stale_reads_end() {
        scenario(async |fleet| {
            let lenient = ConnectRequest { read_only: Some(true), ..new_session() };
            let mut client = Raw::handshake(fleet, 0, &lenient).await;
            client.call(watch("/zk/sjc/a")).await.unwrap();
            let max_stale = fleet.gateway(0).core.options.cache.max_stale();
            let start = Instant::now();
            begin(fleet, Fault::LoseQuorum { cell: SJC }, max_stale * 3).await;
            while client.time_to_disconnect().await.is_none() {
                assert!(start.elapsed() < max_stale + T);
            }
            assert!(start.elapsed() > max_stale - T);
        });
    }

    #[test]
    fn a_stale_read_does_not_hide_the_event_of_a_watch_that_could_not_be_restored() {
        scenario(async |fleet| {
            let watched = || vec!["/zk/sjc/a".to_string()];
            let lenient = ConnectRequest { read_only: Some(true), ..new_session() };
            let mut client = Raw::handshake(fleet, 0, &lenient).await;
            client.call(watch("/zk/sjc/a")).await.unwrap();
            change_a(fleet, SJC).await;
            Raw::connect(fleet, 0).await.call(watch("/zk/sjc/b")).await.unwrap();
            begin(fleet, Fault::LoseQuorum { cell: SJC }, T).await;
            sleep(SECOND).await;
            // The event is lost with the first connection.
            let mut client = client.resume_watching(fleet, 0, watched()).await;
            assert_eq!(data(client.call(get("/zk/sjc/b")).await), "0");
            sleep(T).await;
            let client = client.resume_watching(fleet, 0, watched()).await;
            assert_eq!(client.events, [changed("/zk/sjc/a")]);
        });
    }

    #[test]
    fn a_read_fails_if_its_cell_is_so_slow_that_each_new_link_breaks() {
        scenario(async |fleet| {
            let patient = ConnectRequest { timeout: 40_000, ..new_session() };
            let mut client = Raw::handshake(fleet, 0, &patient).await;
            fleet.set_latency(gateway_host(0), SJC, Duration::from_millis(1600));
            let reply = timeout(SECOND * 40, client.call(get("/zk/sjc/a"))).await;
            assert_eq!(reply, Ok(Err(ErrorCode::CONNECTION_LOSS)));
        });
    }

    #[test]
    fn a_port_stays_healthy_while_its_shared_link_changes_servers() {
        scenario(async |fleet| {
            for cell in 0..CELLS.len() {
                begin(fleet, Fault::LoseQuorum { cell }, T).await;
            }
            for is_serving in [true, false] {
                sleep(SECOND * 3 / 2).await;
                let health = fleet.gateway(0).core.health(zkcells::Moment::now());
                assert_eq!(health == Health::Serving, is_serving);
            }
        });
    }

    #[test]
    fn a_port_stays_healthy_while_its_shared_link_leaves_a_silent_server() {
        scenario(async |fleet| {
            begin(fleet, stall(NYC), T).await;
            let nyc = fleet.gateway(0).core.upstream("nyc").unwrap();
            while nyc.is_up() {
                sleep(SECOND / 10).await;
            }
            assert!(nyc.is_healthy(zkcells::Moment::now()));
            sleep(SECOND * 3).await;
            assert!(!nyc.is_healthy(zkcells::Moment::now()));
        });
    }

    #[test]
    fn a_long_outage_disconnects_no_reader_that_was_idle() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call_all(&[get("/zk/sjc/a"), get("/zk/sjc/a")]).await;
            begin(fleet, Fault::LoseQuorum { cell: SJC }, T * 4).await;
            for _ in 0..2 {
                assert_eq!(client.time_to_disconnect().await, None);
            }
            assert_eq!(data(client.call(get("/zk/sjc/a")).await), "0");
        });
    }

    #[test]
    fn a_cell_that_a_gateway_does_not_know_is_unavailable_and_not_empty() {
        let lacking = Configuration { missing: Some(LAX), ..Configuration::default() };
        with_gateways(&[Configuration::default(), lacking], async |fleet| {
            let mut watcher = Raw::connect(fleet, 0).await;
            watcher.call(watch("/zk/lax/a")).await.unwrap();
            let mut watcher = watcher.resume_watching(fleet, 1, vec!["/zk/lax/a".into()]).await;
            assert_eq!(watcher.call(get("/zk/lax/a")).await, Err(ErrorCode::CONNECTION_LOSS));
            assert!(watcher.time_to_disconnect().await.is_some() && watcher.events.is_empty());
        });
    }

    #[test]
    fn a_read_of_a_cell_that_a_reload_adds_does_not_overtake_its_event() {
        scenario(async |fleet| {
            let mut old = Raw::connect(fleet, 1).await;
            old.call_all(&[watch("/zk/nyc/a"), watch("/zk/lax/a")]).await;
            change_a(fleet, LAX).await;
            begin(fleet, Fault::RemoveCell { gateway: 0, cell: LAX }, SECOND / 2).await;
            begin(fleet, stall(NYC), SECOND).await;
            let mut client = Raw::handshake(fleet, 0, &old.session).await;
            let restore = old.set_watches(vec!["/zk/nyc/a".into(), "/zk/lax/a".into()]);
            let replies = client.pipeline(&[restore, get("/zk/lax/a")]).await;
            assert_eq!(replies[1], Err(ErrorCode::CONNECTION_LOSS));
        });
    }
}

mod resumes {
    use super::*;

    #[test]
    fn only_the_watches_of_changed_nodes_fire_at_another_gateway() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call_all(&[watch("/zk/nyc/a"), watch("/zk/nyc/b")]).await;
            change_a(fleet, NYC).await;
            let paths = vec!["/zk/nyc/a".into(), "/zk/nyc/b".into()];
            assert_eq!(
                client.resume_watching(fleet, 1, paths).await.events,
                [changed("/zk/nyc/a")]
            );
        });
    }

    #[test]
    fn the_watches_of_a_reader_fire_where_the_local_cell_is_another_one() {
        let other = Configuration { local: SJC, ..Configuration::default() };
        with_gateways(&[Configuration::default(), other], async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call_all(&[get("/zk/sjc/b"), watch("/zk/local/a")]).await;
            let client = client.resume_watching(fleet, 1, vec!["/zk/local/a".into()]).await;
            assert_eq!(client.events, [changed("/zk/local/a")]);
        });
    }

    #[test]
    fn watchers_of_a_restored_or_wiped_cell_are_disconnected_and_notified_at_any_gateway() {
        for fault in [Fault::Restore { cell: NYC }, Fault::Wipe { cell: NYC }] {
            scenario(async |fleet| {
                begin(fleet, fault, SECOND).await;
                begin(fleet, Fault::Kill { gateway: 1 }, SECOND * 2).await;
                change_a(fleet, NYC).await;
                let mut client = Raw::connect(fleet, 0).await;
                client.call(watch("/zk/nyc/a")).await.unwrap();
                assert!(client.time_to_disconnect().await.is_some_and(|time| time < SECOND * 2));
                sleep(SECOND * 2).await;
                for gateway in 0..GATEWAYS {
                    let mut next =
                        client.resume_watching(fleet, gateway, vec!["/zk/nyc/a".into()]).await;
                    assert_eq!(next.events, [changed("/zk/nyc/a")], "{fault:?}, gateway {gateway}");
                    assert_ne!(data(next.call(get("/zk/nyc/a")).await), "1");
                }
            });
        }
    }

    #[test]
    fn a_watch_fires_if_its_cell_is_wiped_while_the_shared_link_restores_it() {
        scenario(async |fleet| {
            let mut old = Raw::connect(fleet, 1).await;
            old.call(watch("/zk/nyc/a")).await.unwrap();
            // That is after the gateway's `sync`, and before its read of the node.
            begin(fleet, Fault::Wipe { cell: NYC }, ROUND_TRIP).await;
            let mut client = old.resume_watching(fleet, 0, vec!["/zk/nyc/a".into()]).await;
            assert!(client.time_to_disconnect().await.is_some());
            let client = client.resume_watching(fleet, 0, vec!["/zk/nyc/a".into()]).await;
            assert_eq!(client.events, [changed("/zk/nyc/a")]);
        });
    }

    #[test]
    fn a_watcher_is_disconnected_if_its_dedicated_session_finds_a_wiped_cell_first() {
        scenario(async |fleet| {
            let mut old = Raw::connect(fleet, 1).await;
            old.call(watch("/zk/nyc/a")).await.unwrap();
            // Connection requests are repeated each second, so the shared link comes half a second later.
            begin(fleet, block(NYC), SECOND * 9 / 10).await;
            begin(fleet, Fault::Wipe { cell: NYC }, SECOND / 2).await;
            let mut client = Raw::handshake(fleet, 0, &old.session).await;
            client.call_all(&[auth(), old.set_watches(vec!["/zk/nyc/a".into()])]).await;
            assert!(client.time_to_disconnect().await.is_some());
        });
    }

    #[test]
    fn a_lock_of_a_cell_port_moves_to_another_gateway_and_expires_without_its_client() {
        scenario(async |fleet| {
            let mut client = Raw::writer(fleet, 0).await;
            client.call(create("/lock", create_flags::EPHEMERAL)).await.unwrap();
            begin(fleet, Fault::Kill { gateway: 0 }, T * 10).await;
            sleep(T / 2).await;
            let mut client = Raw::open(fleet, (1, Some(NYC)), &client.session).await;
            assert_eq!(client.time_to_disconnect().await, None);
            assert_eq!(fleet.cells[NYC].state("/lock").await, 1);
            drop(client);
            sleep(T + SECOND).await;
            assert_eq!(fleet.cells[NYC].state("/lock").await, 0);
        });
    }
}

mod reads {
    use super::*;

    #[test]
    fn a_small_cache_does_not_multiply_the_bytes_of_pipelined_reads() {
        let small = Configuration { cache_bytes: Some(20_000), ..Configuration::default() };
        with_gateways(&[small], async |fleet| {
            let paths = many_nodes(fleet, 100, 2000).await;
            let reads: Vec<_> = paths.iter().map(|path| watch(path)).collect();
            Raw::connect(fleet, 0).await.call_all(&reads).await;
            fleet.network.change((NYC, gateway_host(0)), |path| {
                assert!(path.carried < 100 * 2000 * 3 / 2, "{}", path.carried);
            });
        });
    }

    #[test]
    fn a_node_that_comes_and_goes_fires_its_watch() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.pipeline(&[Request::Exists { path: "/zk/nyc/c".into(), watch: true }]).await;
            fleet.cells[NYC].direct.create("/c", "", Mode::Persistent).await.unwrap();
            fleet.cells[NYC].direct.delete("/c", Version::Any).await.unwrap();
            client.call(sync("/zk/nyc")).await.unwrap();
            assert_eq!(client.events, [(EventKind::Created, "/zk/nyc/c".into())]);
        });
    }

    #[test]
    fn a_bulk_reader_delays_no_event_and_no_resume() {
        for read in [get, watch] {
            scenario(async |fleet| {
                let large = many_nodes(fleet, 60, 500_000).await;
                let mut bulk = Raw::connect(fleet, 0).await;
                let mut watcher = Raw::connect(fleet, 0).await;
                bulk.call_all(&vec![read("/zk/nyc/a"); 100]).await;
                watcher.call(watch("/zk/nyc/b")).await.unwrap();
                fleet.network.change((NYC, gateway_host(0)), |path| path.rate = 1500);
                let reads: Vec<_> = large.iter().map(|path| read(path)).collect();
                let reading = tokio::spawn(async move { bulk.call_all(&reads).await });
                sleep(ROUND_TRIP * 5).await;
                let start = Instant::now();
                fleet.cells[NYC].direct.set("/b", "1", Version::Any).await.unwrap();
                watcher.frame().await.unwrap();
                assert!(start.elapsed() < SECOND, "{:?}", start.elapsed());
                watcher.resume_watching(fleet, 0, vec!["/zk/nyc/b".into()]).await;
                assert!(start.elapsed() < SECOND * 2, "{:?}", start.elapsed());
                reading.await.unwrap();
            });
        }
    }

    #[test]
    fn restored_watches_on_large_nodes_do_not_fill_the_shared_link() {
        scenario(async |fleet| {
            let large = many_nodes(fleet, 60, 500_000).await;
            let mut client = Raw::connect(fleet, 0).await;
            client.call(get("/zk/nyc/b")).await.unwrap();
            fleet.network.change((NYC, gateway_host(0)), |path| path.rate = 1500);
            let mut client = client.resume_watching(fleet, 0, large).await;
            for _ in 0..20 {
                let start = Instant::now();
                client.call(sync("/zk/nyc")).await.unwrap();
                assert!(start.elapsed() < SECOND);
                sleep(SECOND).await;
            }
        });
    }

    #[test]
    fn the_shared_link_drops_the_watches_of_a_client_that_has_left() {
        with_gateways(&[Configuration::default()], async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            let watches =
                (0..6000).map(|it| Request::Exists { path: format!("/zk/nyc/{it}"), watch: true });
            client.pipeline(&watches.collect::<Vec<_>>()).await;
            sleep(SECOND * 4).await;
            drop(client);
            sleep(SECOND * 20).await;
            assert_eq!(fleet.cells[NYC].served().status(0).watches, 0);
        });
    }

    #[test]
    fn a_first_read_costs_one_request_and_a_third_read_none() {
        with_gateways(&[Configuration::default()], async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(get("/zk/nyc/b")).await.unwrap();
            let mut costs = Vec::new();
            for _ in 0..3 {
                let before = requests(fleet);
                client.call(get("/zk/nyc/a")).await.unwrap();
                costs.push(requests(fleet) - before);
            }
            assert_eq!(costs, [1, 3, 0]);
        });
    }

    /// The limit on a client's unsent replies is checked only between batches.
    #[test]
    fn a_batch_of_cache_hits_ends_before_a_large_node() {
        scenario(async |fleet| {
            let nyc = &fleet.cells[NYC];
            nyc.direct.set("/b", vec![0; 500_000], Version::Any).await.unwrap();
            Raw::connect(fleet, 0).await.call_all(&[watch("/zk/nyc/a"), watch("/zk/nyc/b")]).await;
            let reads = ["/a", "/a", "/b", "/a"].map(|path| NodeRead {
                path: nyc.path(path).into(),
                part: Content::Data,
                watch: WantedWatch::NoWatch,
            });
            let peer = Peer::new(0, ([127, 0, 0, 1], 1).into());
            let terms = ReadTerms { now: zkcells::Moment::now(), synced: 0, accepts_stale: false };
            let upstream = fleet.gateway(0).core.upstream("nyc").unwrap();
            assert_eq!(upstream.shared.read_hits(&peer, reads.into_iter(), terms).len(), 2);
        });
    }

    #[test]
    fn reads_that_bypass_the_cache_are_pipelined() {
        let multi = |path: &str| Request::MultiRead { ops: MultiRequest(vec![get(path); 8]) };
        let acl = |path: &str| Request::GetAcl { path: path.into() };
        for read in [get, multi, acl] {
            with_gateways(&[Configuration::default()], async |fleet| {
                let reads: Vec<_> =
                    many_nodes(fleet, 500, 10).await.iter().map(|path| read(path)).collect();
                let mut client = Raw::connect(fleet, 0).await;
                let before = requests(fleet);
                let start = Instant::now();
                client.call_all(&reads).await;
                assert!(start.elapsed() < ROUND_TRIP * 6, "{:?}", start.elapsed());
                assert!(requests(fleet) - before < 510);
                // The idle client gives its session back.
                assert_eq!(client.time_to_disconnect().await, None);
                assert_eq!(dedicated_sessions(fleet), 0);
            });
        }
    }

    #[test]
    fn a_bulk_reader_that_repeats_its_reads_returns_to_the_cache() {
        with_gateways(&[Configuration::default()], async |fleet| {
            let reads: Vec<_> =
                many_nodes(fleet, 500, 10).await.iter().map(|path| get(path)).collect();
            let mut client = Raw::connect(fleet, 0).await;
            for _ in 0..3 {
                client.call_all(&reads).await;
            }
            let before = requests(fleet);
            client.call_all(&reads).await;
            assert_eq!((requests(fleet) - before, dedicated_sessions(fleet)), (0, 0));
        });
    }

    #[test]
    fn many_watches_are_restored_in_few_requests() {
        scenario(async |fleet| {
            let paths = many_nodes(fleet, 3000, 1).await;
            let mut client = Raw::connect(fleet, 0).await;
            client.call(get("/zk/nyc/a")).await.unwrap();
            fleet.cells[NYC].direct.set("/a/7", "1", Version::Any).await.unwrap();
            let before = requests(fleet);
            let client = client.resume_watching(fleet, 1, paths).await;
            assert!(requests(fleet) - before < 15);
            assert_eq!(client.events, [changed("/zk/nyc/a/7")]);
        });
    }

    #[test]
    fn the_watched_paths_of_a_client_are_bounded_in_bytes() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            let long = "x".repeat(500_000);
            let watches =
                (0..80).map(|it| Request::Exists { path: format!("/{it}{long}"), watch: true });
            let replies = client.pipeline(&watches.collect::<Vec<_>>()).await;
            assert_eq!(replies.iter().position(|it| *it == Err(ErrorCode::THROTTLED_OP)), Some(67));
        });
    }
}
