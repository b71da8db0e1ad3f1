//! Single faults at chosen moments, with a client that sends frames as it is told.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use zkcells::{Acl, ConnExt as _, EventKind, Mode, Version, tree};
use zkcells_wire::raw::{self, RawReply};
use zkcells_wire::rules::create_flags;
use zkcells_wire::{
    ConnectRequest, ConnectResponse, ErrorCode, Hidden, MultiRequest, Request, Response, xid,
};

use super::fleet::{CELLS, Configuration, Fault, Fleet, GATEWAYS, client_host, gateway_host};
use super::network::Endpoint;
use super::simulate;
use crate::socket::Socket;

const NYC: usize = 0;
const SJC: usize = 1;
const LAX: usize = 2;

const T: Duration = Duration::from_secs(12);
const SECOND: Duration = Duration::from_secs(1);

/// From a gateway to a cell and back.
const ROUND_TRIP: Duration = Duration::from_millis(20);

type Reply = Result<Response, ErrorCode>;

#[derive(Debug, PartialEq, Eq)]
enum Refusal {
    Expired,
    Closed,
}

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
        Raw::handshake(fleet, gateway, &new_session()).await.unwrap()
    }

    async fn handshake(
        fleet: &Fleet,
        gateway: usize,
        request: &ConnectRequest,
    ) -> Result<Raw, Refusal> {
        let stream = fleet.network.connect(client_host(0), gateway_host(gateway)).await.unwrap();
        let mut socket = Socket::new(stream);
        socket.put(&request.encode());
        socket.flush().await.unwrap();
        let greeting = socket.frame(usize::MAX).await.map_err(|_| Refusal::Closed)?;
        let ConnectResponse { session_id, passwd, timeout, .. } =
            ConnectResponse::decode(greeting).unwrap();
        let session = ConnectRequest { session_id, passwd, timeout, ..request.clone() };
        if timeout == 0 {
            return Err(Refusal::Expired);
        }
        Ok(Raw { socket, session, last_xid: 0, last_sent: Instant::now(), events: Vec::new() })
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
        let mut next = Raw::handshake(fleet, gateway, &self.session).await.unwrap();
        let relative_zxid = self.session.last_zxid_seen;
        next.call(Request::SetWatches { relative_zxid, data, exist: vec![], child: vec![] })
            .await
            .unwrap();
        next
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

fn lock(cell: &str) -> Request {
    let acl = Some(Acl::open().into_iter().map(Into::into).collect());
    let path = format!("/zk/{cell}/lock");
    Request::Create { path, data: Some("1".into()), acl, flags: create_flags::EPHEMERAL }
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
        timeout(Duration::from_secs(600), test(&fleet)).await.unwrap();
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

async fn has_lock(fleet: &Fleet, cell: usize) -> bool {
    fleet.cells[cell].read("/lock").await.is_some()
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
    fleet.cells[NYC].ensemble.status(0).received
}

/// Returns how many connections the servers of `nyc` have, apart from the shared links.
fn dedicated_sessions(fleet: &Fleet) -> usize {
    fleet.cells[NYC].ensemble.status(0).connections.len() - fleet.gateway_count()
}

mod rules {
    use super::*;

    #[test]
    fn writes_to_two_cells_keep_their_order() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call_all(&[set("/zk/nyc/b", "1"), set("/zk/sjc/b", "1")]).await;
            begin(fleet, stall(NYC), SECOND).await;
            client.send(&[set("/zk/nyc/a", "1"), set("/zk/sjc/a", "1")]).await;
            sleep(SECOND / 2).await;
            assert_eq!(fleet.cells[SJC].read("/a").await.unwrap().0, 0);
        });
    }

    #[test]
    fn a_session_outlives_its_connection() {
        scenario(async |fleet| {
            Raw::connect(fleet, 0).await.call(lock("nyc")).await.unwrap();
            sleep(T / 2).await;
            assert!(has_lock(fleet, NYC).await);
        });
    }

    #[test]
    fn a_holder_is_disconnected_before_its_lock_expires() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(lock("nyc")).await.unwrap();
            begin(fleet, stall(NYC), T * 10).await;
            begin(fleet, Fault::Cut { from: NYC, to: gateway_host(0) }, T * 10).await;
            assert!(client.time_to_disconnect().await.is_some());
            assert!(has_lock(fleet, NYC).await);
        });
    }

    #[test]
    fn no_timeout_is_longer_than_a_cell_grants() {
        scenario(async |fleet| {
            let patient = ConnectRequest { timeout: 40_000, ..new_session() };
            assert_eq!(Raw::handshake(fleet, 0, &patient).await.unwrap().session.timeout, 30_000);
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
            let ops = MultiRequest(paths.iter().map(|path| set(path, "1")).collect());
            Raw::connect(fleet, 1)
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
    fn a_watcher_is_told_of_a_stalled_cell_again_and_again_and_when_it_is_back() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(watch("/zk/sjc/a")).await.unwrap();
            begin(fleet, stall(SJC), T * 2).await;
            let start = Instant::now();
            assert!(client.time_to_disconnect().await.is_some_and(|time| time < T / 3));
            fleet.cells[SJC].direct.set("/zk/sjc/a", "1", Version::Any).await.unwrap();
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
    fn a_request_for_a_cell_that_is_down_fails_with_connection_loss_and_a_reconnect_follows() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(lock("nyc")).await.unwrap();
            begin(fleet, Fault::LoseQuorum { cell: SJC }, T * 10).await;
            let start = Instant::now();
            let replies =
                client.pipeline(&[get("/zk/sjc/a"), set("/zk/sjc/a", "1"), get("/zk/nyc/a")]).await;
            assert_eq!(replies[..2], [const { Err(ErrorCode::CONNECTION_LOSS) }; 2]);
            assert!(replies[2].is_ok() && start.elapsed() < SECOND + ROUND_TRIP * 2);
            assert!(client.time_to_disconnect().await.is_some_and(|time| time < T / 3));
            let mut client = Raw::handshake(fleet, 1, &client.session).await.unwrap();
            client.call(get("/zk/nyc/lock")).await.unwrap();
        });
    }

    #[test]
    fn a_short_break_of_the_shared_link_disconnects_its_watchers_and_no_other_reader() {
        scenario(async |fleet| {
            let mut watcher = Raw::connect(fleet, 0).await;
            let mut reader = Raw::connect(fleet, 0).await;
            watcher.call(watch("/zk/sjc/a")).await.unwrap();
            reader.call(get("/zk/sjc/a")).await.unwrap();
            begin(fleet, Fault::Reset { told: gateway_host(0), other: SJC }, SECOND).await;
            reader.call(get("/zk/sjc/b")).await.unwrap();
            assert!(watcher.time_to_disconnect().await.is_some());
            assert_eq!(reader.time_to_disconnect().await, None);
        });
    }

    #[test]
    fn a_holder_with_credentials_stays_connected_when_a_cell_fails_that_it_has_only_read() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            let auth =
                Request::Auth { kind: 0, scheme: "digest".into(), auth: Hidden::from(&b"a:b"[..]) };
            client.call_all(&[auth, lock("nyc"), get("/zk/sjc/a")]).await;
            begin(fleet, stall(SJC), T * 10).await;
            assert_eq!(client.time_to_disconnect().await, None);
        });
    }

    /// `ZkConn` resumes with zxid 0.
    #[test]
    fn a_reader_without_a_zxid_resumes_at_its_gateway_while_a_cell_is_down() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(get("/zk/nyc/a")).await.unwrap();
            begin(fleet, stall(SJC), T * 10).await;
            assert_eq!(client.time_to_disconnect().await, None);
            let session = ConnectRequest { last_zxid_seen: 0, ..client.session.clone() };
            Raw::handshake(fleet, 0, &session).await.unwrap().call(get("/zk/nyc/a")).await.unwrap();
        });
    }

    #[test]
    fn a_client_without_a_zxid_that_has_written_elsewhere_is_not_taken_for_a_reader() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(get("/zk/nyc/a")).await.unwrap();
            let mut client = Raw::handshake(fleet, 1, &client.session).await.unwrap();
            client.call(lock("sjc")).await.unwrap();
            begin(fleet, stall(SJC), T * 10).await;
            let session = ConnectRequest { last_zxid_seen: 0, ..client.session.clone() };
            assert_eq!(Raw::handshake(fleet, 0, &session).await.err(), Some(Refusal::Closed));
        });
    }

    #[test]
    fn only_a_client_that_allows_read_only_mode_reads_a_stale_cache() {
        scenario(async |fleet| {
            let mut plain = Raw::connect(fleet, 0).await;
            plain.call(watch("/zk/sjc/a")).await.unwrap();
            begin(fleet, Fault::LoseQuorum { cell: SJC }, T * 10).await;
            sleep(SECOND).await;
            assert_eq!(
                Raw::connect(fleet, 0).await.call(get("/zk/sjc/a")).await,
                Err(ErrorCode::CONNECTION_LOSS)
            );
            let lenient = ConnectRequest { read_only: Some(true), ..new_session() };
            let mut lenient = Raw::handshake(fleet, 0, &lenient).await.unwrap();
            assert_eq!(data(lenient.call(get("/zk/sjc/a")).await), "0");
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

            let mut writer = Raw::connect(fleet, 0).await;
            writer.call(lock("lax")).await.unwrap();
            assert_eq!(
                Raw::handshake(fleet, 1, &writer.session).await.err(),
                Some(Refusal::Closed)
            );
            Raw::handshake(fleet, 0, &writer.session).await.unwrap();
        });
    }
}

mod resumes {
    use super::*;

    #[test]
    fn a_session_whose_newest_record_was_deleted_expires() {
        for has_zxid in [true, false] {
            scenario(async |fleet| {
                let mut client = Raw::connect(fleet, 0).await;
                let nyc = &fleet.cells[NYC].direct;
                client.call(set("/zk/nyc/a", "1")).await.unwrap();
                let first = nyc.children("/zkcells/sessions").await.unwrap().names;
                client.call(lock("sjc")).await.unwrap();
                let all = nyc.children("/zkcells/sessions").await.unwrap().names;
                let newest = all.iter().find(|name| !first.contains(name)).unwrap();
                nyc.delete(format!("/zkcells/sessions/{newest}"), Version::Any).await.unwrap();
                client.session.last_zxid_seen *= i64::from(has_zxid);
                assert_eq!(
                    Raw::handshake(fleet, 1, &client.session).await.err(),
                    Some(Refusal::Expired)
                );
            });
        }
    }

    #[test]
    fn a_writer_does_not_resume_where_the_local_cell_is_another_one() {
        let other = Configuration { local: SJC, ..Configuration::default() };
        with_gateways(&[Configuration::default(), other], async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(lock("local")).await.unwrap();
            let without_zxid = ConnectRequest { last_zxid_seen: 0, ..client.session.clone() };
            for session in [&client.session, &without_zxid] {
                assert_eq!(Raw::handshake(fleet, 1, session).await.err(), Some(Refusal::Closed));
            }
            sleep(T).await;
            assert_eq!(
                Raw::handshake(fleet, 1, &client.session).await.err(),
                Some(Refusal::Expired)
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
            assert_eq!(client.events, [(EventKind::DataChanged, "/zk/local/a".into())]);
        });
    }

    #[test]
    fn a_session_expires_if_a_cell_has_lost_its_lock_by_a_restore() {
        for cell in [NYC, SJC] {
            scenario(async |fleet| {
                let mut client = Raw::connect(fleet, 0).await;
                client.call_all(&[set("/zk/nyc/a", "1"), set("/zk/sjc/a", "1")]).await;
                begin(fleet, Fault::Restore { cell }, SECOND * 3).await;
                client.call(lock(CELLS[cell])).await.unwrap();
                client.time_to_disconnect().await.unwrap();
                sleep(SECOND).await;
                assert!(!has_lock(fleet, cell).await);
                assert_eq!(
                    Raw::handshake(fleet, 1, &client.session).await.err(),
                    Some(Refusal::Expired)
                );
            });
        }
    }

    #[test]
    fn a_new_gateway_expires_a_client_that_is_ahead_of_its_cell() {
        for request in [get("/zk/nyc/a"), lock("nyc")] {
            scenario(async |fleet| {
                let mut client = Raw::connect(fleet, 0).await;
                client.call(set("/zk/nyc/b", "1")).await.unwrap();
                if request == get("/zk/nyc/a") {
                    client = Raw::connect(fleet, 0).await;
                }
                begin(fleet, Fault::Kill { gateway: 1 }, SECOND * 2).await;
                begin(fleet, Fault::Restore { cell: NYC }, SECOND).await;
                client.call(request).await.unwrap();
                sleep(SECOND * 3).await;
                assert_eq!(
                    Raw::handshake(fleet, 1, &client.session).await.err(),
                    Some(Refusal::Expired)
                );
            });
        }
    }

    /// Kazoo 2.11 leaves each handshake after T divided by the number of its hosts.
    #[test]
    fn the_attempts_of_a_locked_out_client_do_not_keep_its_lock() {
        for (held, blocked) in [(NYC, SJC), (SJC, NYC)] {
            scenario(async |fleet| {
                let mut client = Raw::connect(fleet, 0).await;
                client
                    .call_all(&[set("/zk/nyc/a", "1"), set("/zk/sjc/a", "1"), lock(CELLS[held])])
                    .await;
                for from in (0..GATEWAYS).map(gateway_host) {
                    begin(fleet, Fault::Block { from, to: blocked }, T * 10).await;
                }
                let session = client.session.clone();
                drop(client);
                let start = Instant::now();
                for gateway in (0..GATEWAYS).cycle() {
                    let attempt =
                        timeout(T / 3 - ROUND_TRIP, Raw::handshake(fleet, gateway, &session)).await;
                    assert!(!matches!(attempt, Ok(Ok(_))) && start.elapsed() < T * 3);
                    if !has_lock(fleet, held).await {
                        break;
                    }
                    sleep(ROUND_TRIP).await;
                }
            });
        }
    }

    /// Sends a first write whose record is delayed, and resumes at another gateway without closing the old socket.
    async fn move_during_first_write(fleet: &Arc<Fleet>) -> [Raw; 2] {
        Raw::connect(fleet, 0).await.call(set("/zk/sjc/b", "creates the directory")).await.unwrap();
        let mut old = Raw::connect(fleet, 0).await;
        old.call(get("/zk/sjc/a")).await.unwrap();
        begin(fleet, stall(SJC), Duration::from_millis(900)).await;
        old.send(&[lock("sjc")]).await;
        let new = Raw::handshake(fleet, 1, &old.session).await.unwrap();
        [old, new]
    }

    #[test]
    fn a_first_write_never_lands_after_a_sync_has_shown_that_it_did_not() {
        for path in ["/zk/sjc", "/"] {
            scenario(async |fleet| {
                let [_old, mut new] = move_during_first_write(fleet).await;
                let replies = new.pipeline(&[sync(path), get("/zk/sjc/lock")]).await;
                assert_eq!(replies[1], Err(ErrorCode::NO_NODE));
                sleep(SECOND * 3).await;
                assert!(!has_lock(fleet, SJC).await);
                // The fence does not tie the session to the cell.
                begin(fleet, Fault::LoseQuorum { cell: SJC }, T * 10).await;
                Raw::handshake(fleet, 2, &new.session).await.unwrap();
            });
        }
    }

    /// Curator 5.4 finds its lock node by name after a lost reply, without a `sync`, and takes it for its own.
    #[test]
    fn a_client_sees_a_late_first_write_only_once_its_session_is_adopted() {
        scenario(async |fleet| {
            let [_old, mut new] = move_during_first_write(fleet).await;
            assert_eq!(new.call(get("/zk/sjc/lock")).await, Err(ErrorCode::NO_NODE));
            assert!(new.time_to_disconnect().await.is_some());
            sleep(SECOND).await;
            let mut new = Raw::handshake(fleet, 2, &new.session).await.unwrap();
            new.call(get("/zk/sjc/lock")).await.unwrap();
            assert_eq!(new.time_to_disconnect().await, None);
            assert!(has_lock(fleet, SJC).await);
        });
    }

    #[test]
    fn an_old_password_without_a_zxid_leads_to_the_sessions_that_came_later() {
        scenario(async |fleet| {
            let mut first = Raw::connect(fleet, 0).await;
            let saved = first.session.clone();
            first.call(get("/zk/nyc/a")).await.unwrap();
            Raw::handshake(fleet, 1, &first.session)
                .await
                .unwrap()
                .call(lock("sjc"))
                .await
                .unwrap();
            for _ in 0..2 {
                let mut client = Raw::handshake(fleet, 0, &saved).await.unwrap();
                assert_eq!(client.time_to_disconnect().await, None);
                assert!(has_lock(fleet, SJC).await);
            }
        });
    }

    #[test]
    fn a_cell_with_a_fence_is_not_taken_for_the_home() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(get("/zk/sjc/a")).await.unwrap();
            let mut client = Raw::handshake(fleet, 1, &client.session).await.unwrap();
            client.call_all(&[sync("/zk/sjc"), lock("nyc"), set("/zk/sjc/a", "1")]).await;
            // The search finds the fence, and does not wait for nyc.
            fleet.set_latency(gateway_host(2), NYC, Duration::from_millis(200));
            let session = ConnectRequest { last_zxid_seen: 0, ..client.session.clone() };
            let mut client = Raw::handshake(fleet, 2, &session).await.unwrap();
            assert_eq!(client.time_to_disconnect().await, None);
            assert!(has_lock(fleet, NYC).await);
        });
    }

    #[test]
    fn a_writer_stays_connected_to_a_cell_that_is_slower_than_a_sixth_of_its_timeout() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(lock("nyc")).await.unwrap();
            fleet.set_latency(gateway_host(0), NYC, T / 10);
            assert_eq!(client.time_to_disconnect().await, None);
        });
    }

    #[test]
    fn a_session_lasts_for_its_whole_timeout_after_the_last_ping() {
        scenario(async |fleet| {
            let mut client = Raw::connect(fleet, 0).await;
            client.call(lock("nyc")).await.unwrap();
            sleep(T / 6 - ROUND_TRIP * 2).await;
            client.send(&[Request::Ping {}]).await;
            sleep(T - ROUND_TRIP).await;
            assert!(has_lock(fleet, NYC).await);
            sleep(T / 4).await;
            assert!(!has_lock(fleet, NYC).await);
        });
    }
}

mod reads {
    use super::*;

    #[test]
    fn a_read_sees_what_another_client_has_written_through_the_same_gateway() {
        scenario(async |fleet| {
            let mut reader = Raw::connect(fleet, 0).await;
            let mut writer = Raw::connect(fleet, 0).await;
            let list = Request::GetChildren { path: "/zk/sjc".into(), watch: false };
            writer.call(lock("sjc")).await.unwrap();
            reader.call_all(&[watch("/zk/sjc/a"), list.clone(), list.clone()]).await;
            writer.call(set("/zk/sjc/a", "1")).await.unwrap();
            assert_eq!(data(reader.call(get("/zk/sjc/a")).await), "1");
            writer.call(Request::CloseSession {}).await.unwrap();
            let Ok(Response::GetChildren { children }) = reader.call(list).await else { panic!() };
            assert!(!children.contains(&"lock".into()));
        });
    }

    #[test]
    fn clients_do_not_see_the_nodes_of_the_gateway() {
        scenario(async |fleet| {
            let mut reader = Raw::connect(fleet, 0).await;
            let mut watcher = Raw::connect(fleet, 1).await;
            let path = || "/zk/nyc".to_string();
            let visible = tree::walk(&fleet.cells[NYC].direct, "/").await.unwrap();
            let visible = visible
                .iter()
                .filter(|it| !it.as_str().starts_with("/zkcells") && !it.is_root())
                .count();
            let list = Request::GetChildren2 { path: path(), watch: true };
            let Ok(Response::GetChildren2 { children, .. }) = reader.call(list).await else {
                panic!()
            };
            watcher.call(Request::AddWatch { path: path(), mode: 1 }).await.unwrap();
            Raw::connect(fleet, 2).await.call(set("/zk/nyc/a", "1")).await.unwrap();
            for client in [&mut reader, &mut watcher] {
                let count = Request::GetAllChildrenNumber { path: path() };
                let exists = Request::Exists { path: path(), watch: false };
                let replies = client
                    .pipeline(&[sync("/zk/nyc"), exists, get("/zk/nyc/zkcells"), count])
                    .await;
                assert!(
                    matches!(replies[1], Ok(Response::Exists { stat }) if stat.num_children as usize == children.len())
                );
                assert_eq!(replies[2], Err(ErrorCode::NO_NODE));
                assert_eq!(
                    replies[3],
                    Ok(Response::GetAllChildrenNumber { total: visible as i32 })
                );
            }
            assert!(!children.contains(&"zkcells".into()));
            assert_eq!(reader.events, []);
            assert_eq!(watcher.events, [(EventKind::DataChanged, "/zk/nyc/a".into())]);
        });
    }

    #[test]
    fn a_bulk_reader_delays_no_event_and_no_resume() {
        for read in [get, watch] {
            scenario(async |fleet| {
                let large = many_nodes(fleet, 60, 500_000).await;
                let mut bulk = Raw::connect(fleet, 0).await;
                let mut watcher = Raw::connect(fleet, 0).await;
                let mut holder = Raw::connect(fleet, 0).await;
                bulk.call_all(&vec![read("/zk/nyc/a"); 100]).await;
                watcher.call(watch("/zk/nyc/b")).await.unwrap();
                holder.call(lock("nyc")).await.unwrap();
                fleet.network.change((NYC, gateway_host(0)), |path| path.rate = 1500);
                let reads: Vec<_> = large.iter().map(|path| read(path)).collect();
                let reading = tokio::spawn(async move { bulk.call_all(&reads).await });
                sleep(ROUND_TRIP * 5).await;
                let start = Instant::now();
                fleet.cells[NYC].direct.set("/b", "1", Version::Any).await.unwrap();
                watcher.frame().await.unwrap();
                assert!(start.elapsed() < SECOND, "{:?}", start.elapsed());
                Raw::handshake(fleet, 0, &holder.session).await.unwrap();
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
            assert_eq!(fleet.cells[NYC].ensemble.status(0).watches, 0);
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
                assert!(requests(fleet) - before < 505);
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
            assert_eq!(client.events, [(EventKind::DataChanged, "/zk/nyc/a/7".into())]);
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
