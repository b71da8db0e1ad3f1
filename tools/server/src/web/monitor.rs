//! `EnsembleMonitor`: polls the servers of an ensemble with `srvr`, for the web UI's overview and `GET /v1/cells`.
//!
//! The servers of an ensemble take turns, so it gets less than one request a second, however many pages are open.
//! If a reply is late, or shows a new role, the other servers are asked at once. These polls notice an outage quickly,
//! and feed the charts. What is wrong with the members is reported by the checks of `zk doctor`: see `examination`.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use zkcells::Address;
use zkcells::internal::servers::{ProbedServer, Servers};
use zkcells::internal::{CellConfig, wall_clock};
use zkcells_ops::Verdict;
use zkcells_test_server::internal::Served;
use zkcells_test_server::internal::four_letter_words::{self, ServerConfig};
use zkcells_wire::SrvrReply;

use super::examination::Examination;
use super::sampler::{TrafficSample, TrafficSampler};
use crate::members;

/// The time between two polls while somebody is looking. With `LATE_AFTER` and `SILENT_AFTER`, a frozen cell shows
/// within 2 s. With the pings of the web UI's session, an ensemble gets about one request a second.
const POLL_INTERVAL: Duration = Duration::from_millis(1300);
/// After this time without a reply, the other servers are asked. A distant server gets longer.
const LATE_AFTER: Duration = Duration::from_millis(150);
/// After this time without a reply, a server counts as silent. A distant server gets longer.
const SILENT_AFTER: Duration = Duration::from_millis(450);
/// When a poll or a name lookup is given up.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two points of a chart, and between two polls while nobody is looking.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of points of a chart: five minutes.
const MAX_SAMPLES: usize = 60;
/// The size limit of a reply to `srvr`.
const MAX_SRVR_BYTES: u64 = 4096;
/// How often host names are looked up again.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);

/// The role of a server that responds, but not to `srvr`, such as one that has too many connections.
const UNKNOWN_ROLE: &str = "unknown";
const NO_QUORUM: &str = "no quorum";
/// The error of a silent server, which may be slow, frozen or cut off.
const NO_REPLY: &str = "no reply";

/// What a server reports about itself.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct ServerReport {
    role: String,
    version: Option<String>,
    /// The average since the server started.
    latency_ms: Option<f64>,
    nodes: Option<u64>,
    connections: Option<u64>,
    outstanding: Option<u64>,
    zxid: Option<String>,
    #[serde(skip)]
    received: Option<u64>,
}

impl ServerReport {
    fn parse(srvr: &str) -> ServerReport {
        let srvr = SrvrReply::parse(srvr);
        let other = if srvr.is_not_serving { NO_QUORUM } else { UNKNOWN_ROLE };
        ServerReport {
            role: srvr.mode.unwrap_or(other).into(),
            version: srvr.version.map(String::from),
            latency_ms: srvr.latency_ms,
            nodes: srvr.nodes,
            connections: srvr.connections,
            outstanding: srvr.outstanding,
            zxid: srvr.zxid.map(|zxid| format!("{zxid:#x}")),
            received: srvr.received,
        }
    }
}

/// The last poll of a server. It has neither a report nor an error before the first reply.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct ServerHealth {
    host: String,
    address: Option<SocketAddr>,
    #[serde(flatten)]
    report: Option<ServerReport>,
    error: Option<String>,
    /// How long the poll took, with a new connection.
    poll_ms: Option<f64>,
    requests_per_second: Option<f64>,
}

impl ServerHealth {
    fn has_result(&self) -> bool {
        self.report.is_some() || self.error.is_some()
    }

    fn role(&self) -> Option<&str> {
        self.report.as_ref().map(|report| &*report.role)
    }
}

/// One point of the charts: time in ms since 1970, requests a second, the slowest poll in ms, connections, and nodes.
///
/// It is a tuple because the HTTP API sends it as an array.
type Sample = (u64, Option<f64>, Option<f64>, Option<u64>, Option<u64>);

/// The servers of one ensemble, and their recent past.
#[derive(Default, Serialize)]
pub(super) struct EnsembleHealth {
    servers: Vec<ServerHealth>,
    history: VecDeque<Sample>,
    /// When a server last changed its role, in ms since 1970.
    changed_at: Option<u64>,
    /// Counts the changes of roles. After one, a session may be on a dead server without knowing it.
    #[serde(skip)]
    pub(super) revision: u64,
    #[serde(skip)]
    pub(super) examination: Arc<Examination>,
}

/// The state of an ensemble or a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum CellState {
    /// No server has replied yet.
    Checking,
    Up,
    /// Some servers are down, or the doctor has found a fault of the members.
    Degraded,
    /// No server is known to serve, but too many are silent to conclude that none does.
    Unknown,
    Down,
}

impl EnsembleHealth {
    /// Returns the state, and what is wrong. `has_responded` is whether the ensemble has replied to a read.
    pub(super) fn state(&self, has_responded: bool) -> (CellState, Option<String>) {
        let serves = |server: &&ServerHealth| match server.role() {
            None | Some(NO_QUORUM | "read-only") => false,
            Some(role) => role != UNKNOWN_ROLE || has_responded,
        };
        let all = self.servers.len();
        let serving = self.servers.iter().filter(serves).count();
        let failing = self.servers.iter().filter(|it| it.has_result()).count() - serving;
        let lacks_quorum =
            |server: &ServerHealth| matches!(server.role(), Some(NO_QUORUM | "read-only"));
        let silent = self.servers.iter().filter(|it| it.error.as_deref() == Some(NO_REPLY)).count();
        let silence = format!("no reply in time from {silent} of {all} servers");
        match (serving, failing) {
            (0, _) if all == 0 || failing < all => (CellState::Checking, None),
            // The silent servers may only be slow, or cut off from the gateway.
            (0, _) if 2 * silent >= all => (CellState::Unknown, Some(silence)),
            (0, _) if self.servers.iter().any(lacks_quorum) => {
                (CellState::Down, Some(NO_QUORUM.into()))
            }
            (0, _) => (CellState::Down, Some("no server responds".into())),
            (_, 0) => match self.examination.report() {
                Some(report) if report.verdict >= Verdict::Degraded || report.is_slow() => {
                    (CellState::Degraded, Some(report.summary.clone()))
                }
                _ => (CellState::Up, None),
            },
            _ if silent == failing => (CellState::Degraded, Some(silence)),
            _ => (CellState::Degraded, Some(format!("only {serving} of {all} servers serve"))),
        }
    }

    fn sample(&mut self) {
        let reports = || self.servers.iter().filter_map(|server| server.report.as_ref());
        let rates = self.servers.iter().filter_map(|server| server.requests_per_second);
        let sample = (
            wall_millis(),
            rates.reduce(|one, other| rounded(one + other)),
            self.servers.iter().filter_map(|server| server.poll_ms).reduce(f64::max),
            reports().filter_map(|report| report.connections).reduce(u64::saturating_add),
            reports().filter_map(|report| report.nodes).max(),
        );
        if self.history.len() == MAX_SAMPLES {
            self.history.pop_front();
        }
        self.history.push_back(sample);
    }
}

fn wall_millis() -> u64 {
    u64::try_from(wall_clock().as_millis()).unwrap_or(u64::MAX)
}

fn rounded(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// Polls one ensemble until it is dropped. All cells on that ensemble share it.
pub(super) struct EnsembleMonitor {
    pub(super) health: Arc<Mutex<EnsembleHealth>>,
    pub(super) sampler: TrafficSampler,
    /// The configuration for which it was started.
    pub(super) config: CellConfig,
    /// When an HTTP client last asked for the health of the cells.
    looked: watch::Sender<Instant>,
    _task: JoinSet<()>,
}

impl EnsembleMonitor {
    /// Starts to poll the ensemble in `config`. Each change of a role is announced on `changed`.
    pub(super) fn start(config: CellConfig, changed: watch::Sender<()>) -> EnsembleMonitor {
        let health = Arc::new(Mutex::new(EnsembleHealth::default()));
        let examination = health.lock().examination.clone();
        let poller = Poller {
            servers: Vec::new(),
            polls: FuturesUnordered::new(),
            health: health.clone(),
            changed: changed.clone(),
        };
        let servers = match &config.address {
            Address::Zk(hosts) => Some(Servers::new(hosts, config.tls.clone())),
            _ => None,
        };
        let (looked, looks) = watch::channel(Instant::now());
        let own_config = config.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let servers = servers.as_ref();
            let following = servers.map(|servers| members::follow(&config, servers));
            tokio::join!(
                poller.run(|| targets(&config, servers), looks),
                examination.run(&config, servers, &changed),
                OptionFuture::from(following),
            );
        });
        let sampler = TrafficSampler::default();
        EnsembleMonitor { health, sampler, config: own_config, looked, _task: task }
    }

    /// Returns the recent traffic of the ensemble's clients.
    pub(super) async fn traffic(&self) -> TrafficSample {
        self.sampler.sample(self.config.clone()).await
    }

    /// Keeps the polls frequent for the next seconds.
    pub(super) fn look(&self) {
        // Only the first look after an idle time wakes the poller, which then asks all servers.
        self.looked.send_if_modified(|last| {
            std::mem::replace(last, Instant::now()).elapsed() > SAMPLE_INTERVAL
        });
    }
}

/// Where a poll goes.
enum PollTarget {
    Server(Box<ProbedServer>),
    Memory(Served),
    /// A host without an address, and why.
    Missing(String),
    #[cfg(test)]
    Fake(Arc<tests::FakeEnsemble>),
}

impl PollTarget {
    async fn srvr(&self) -> Result<String, String> {
        match self {
            PollTarget::Missing(why) => Err(why.clone()),
            #[cfg(test)]
            PollTarget::Fake(ensemble) => ensemble.srvr().await,
            PollTarget::Memory(ensemble) => {
                let config = ServerConfig::new(([127, 0, 0, 1], 0).into());
                Ok(four_letter_words::respond_as_member("srvr", ensemble, 0, &config)
                    .unwrap_or_default())
            }
            PollTarget::Server(server) => {
                server.ask("srvr", MAX_SRVR_BYTES).await.map_err(|err| server.explain(&err))
            }
        }
    }
}

/// Returns each address of each host of an ensemble.
async fn targets(config: &CellConfig, servers: Option<&Servers>) -> Vec<(String, PollTarget)> {
    let missing = |why: String| vec![(config.address.to_string(), PollTarget::Missing(why))];
    match (&config.address, servers) {
        (_, Some(servers)) => match servers.list(POLL_TIMEOUT).await {
            Ok(all) => (all.into_iter())
                .map(|(host, it)| {
                    (host, it.map(Box::new).map_or_else(PollTarget::Missing, PollTarget::Server))
                })
                .collect(),
            Err(why) => missing(why),
        },
        (Address::Memory(_), _) => match config.memory_ensemble() {
            Ok(ensemble) => vec![("memory".into(), PollTarget::Memory(Served::of(&ensemble)))],
            Err(err) => missing(err.to_string()),
        },
        _ => missing("this kind of address cannot be polled".into()),
    }
}

/// One server, with its poll in flight.
///
/// | state | fields | next state without a reply |
/// |---|---|---|
/// | idle | not `is_in_flight` | asked, at its turn |
/// | asked | `is_in_flight` | late, after [`LATE_AFTER`]; the other servers are then asked |
/// | late | also `is_late` | silent, after [`SILENT_AFTER`] |
/// | silent | also `health.error` | idle, after [`POLL_TIMEOUT`] |
///
/// All times count from `asked`, and the first two are longer for a server that is usually slow. A reply makes the
/// server idle. A server that already has an error never becomes late.
struct PolledServer {
    id: u64,
    target: Arc<PollTarget>,
    health: ServerHealth,
    asked: Option<Instant>,
    is_in_flight: bool,
    /// Whether the poll in flight has caused polls of the others.
    is_late: bool,
    /// When the last report came.
    reported: Option<Instant>,
    /// How long the last two polls took. The shorter one counts, so that one pause does not hide the next.
    took: [Option<Duration>; 2],
}

impl PolledServer {
    /// Returns when the poll in flight will be late, or else when the server will count as silent.
    fn alarm(&self) -> Option<Instant> {
        let usual = self.took.iter().flatten().min().copied().unwrap_or_default();
        let wait =
            if self.is_late { SILENT_AFTER.max(usual * 3) } else { LATE_AFTER.max(usual * 3 / 2) };
        (self.is_in_flight && self.health.error.is_none()).then_some(self.asked? + wait)
    }

    fn record(&mut self, result: Result<ServerReport, String>) {
        let ServerHealth { host, address, report: before, .. } = std::mem::take(&mut self.health);
        let report = result.clone().ok();
        let error = result.err();
        self.health = ServerHealth { host, address, report, error, ..ServerHealth::default() };
        let Some(report) = &self.health.report else { return };
        let took = self.asked.map(|asked| asked.elapsed());
        self.took = [took, self.took[0]];
        self.health.poll_ms = took.map(|took| rounded(took.as_secs_f64() * 1e3));
        let since = self.reported.replace(Instant::now());
        let requests = report.received.zip(before.and_then(|before| before.received));
        let requests = requests.and_then(|(now, before)| now.checked_sub(before));
        let rate = |(count, since): (u64, Instant)| count as f64 / since.elapsed().as_secs_f64();
        self.health.requests_per_second = requests.zip(since).map(rate).map(rounded);
    }
}

/// The task that polls one ensemble.
struct Poller {
    servers: Vec<PolledServer>,
    polls: FuturesUnordered<BoxFuture<'static, (u64, Result<String, String>)>>,
    health: Arc<Mutex<EnsembleHealth>>,
    changed: watch::Sender<()>,
}

impl Poller {
    /// Polls the servers that `list` returns.
    async fn run<F>(mut self, list: impl Fn() -> F + Sync, mut looked: watch::Receiver<Instant>)
    where
        F: Future<Output = Vec<(String, PollTarget)>> + Send,
    {
        let look_up = |pause| Box::pin(sleep(pause).then(|()| list()));
        let mut lookup = look_up(Duration::ZERO);
        let mut next_poll = Instant::now();
        let mut next_sample = Instant::now() + 2 * POLL_INTERVAL;
        loop {
            let alarms = self.servers.iter().filter_map(PolledServer::alarm);
            let wake = alarms.fold(next_poll.min(next_sample), Instant::min);
            tokio::select! {
                biased;
                Some((id, reply)) = self.polls.next() => self.finish(id, reply),
                found = &mut lookup => {
                    let is_missing = found.iter().any(|it| matches!(it.1, PollTarget::Missing(_)));
                    lookup = look_up(if is_missing { POLL_TIMEOUT } else { LOOKUP_INTERVAL });
                    self.replace_servers(found);
                }
                Ok(()) = looked.changed() => {
                    self.ask(|_| true);
                    next_poll = Instant::now() + POLL_INTERVAL;
                }
                () = sleep_until(wake) => self.raise_alarms(),
            }
            let now = Instant::now();
            if now >= next_poll {
                let is_watched = looked.borrow().elapsed() <= SAMPLE_INTERVAL;
                next_poll = now + if is_watched { POLL_INTERVAL } else { SAMPLE_INTERVAL };
                self.ask_next();
            }
            self.publish();
            if now >= next_sample {
                next_sample = now + SAMPLE_INTERVAL;
                self.health.lock().sample();
            }
        }
    }

    fn replace_servers(&mut self, found: Vec<(String, PollTarget)>) {
        let mut old = std::mem::take(&mut self.servers);
        for (host, target) in found {
            let address = match &target {
                PollTarget::Server(server) => Some(server.address()),
                _ => None,
            };
            let target = Arc::new(target);
            let is_same =
                |it: &PolledServer| it.health.host == host && it.health.address == address;
            self.servers.push(match old.iter().position(is_same) {
                Some(index) => PolledServer { target, ..old.swap_remove(index) },
                None => PolledServer {
                    id: fastrand::u64(..),
                    target,
                    health: ServerHealth { host, address, ..ServerHealth::default() },
                    asked: None,
                    is_in_flight: false,
                    is_late: false,
                    reported: None,
                    took: [None; 2],
                },
            });
        }
        self.ask(|server| server.asked.is_none());
    }

    /// Asks the responding server whose turn it is, and all servers that are down.
    fn ask_next(&mut self) {
        let idle = self.servers.iter().filter(|it| it.health.report.is_some() && !it.is_in_flight);
        let next = idle.min_by_key(|server| server.asked).map(|server| server.id);
        self.ask(|server| Some(server.id) == next || server.health.report.is_none());
    }

    fn ask(&mut self, is_wanted: impl Fn(&PolledServer) -> bool) {
        for server in self.servers.iter_mut().filter(|it| !it.is_in_flight && is_wanted(it)) {
            server.asked = Some(Instant::now());
            server.is_in_flight = true;
            server.is_late = false;
            let id = server.id;
            let target = server.target.clone();
            self.polls.push(Box::pin(async move {
                (id, timeout(POLL_TIMEOUT, target.srvr()).await.unwrap_or(Err(NO_REPLY.into())))
            }));
        }
    }

    /// Asks the servers whose last poll is clearly older than the suspicious poll that was sent at `suspect_asked`.
    fn ask_others(&mut self, suspect_asked: Option<Instant>) {
        let Some(suspect_asked) = suspect_asked else { return };
        self.ask(|server| server.asked.is_some_and(|asked| asked + LATE_AFTER < suspect_asked));
    }

    fn finish(&mut self, id: u64, reply: Result<String, String>) {
        let Some(server) = self.servers.iter_mut().find(|server| server.id == id) else { return };
        let role = server.health.role().map(String::from);
        server.is_in_flight = false;
        server.record(reply.map(|srvr| ServerReport::parse(&srvr)));
        if server.health.role() != role.as_deref() {
            let asked = server.asked;
            self.ask_others(asked);
        }
    }

    /// Handles overdue polls. The first alarm of a poll asks the other servers; the second marks its server as silent.
    fn raise_alarms(&mut self) {
        let now = Instant::now();
        let mut suspect = None;
        for server in self.servers.iter_mut().filter(|it| it.alarm().is_some_and(|at| at <= now)) {
            if std::mem::replace(&mut server.is_late, true) {
                server.record(Err(NO_REPLY.into()));
            } else {
                suspect = server.asked;
            }
        }
        self.ask_others(suspect);
    }

    /// Returns the servers to show. A host with IPv4 and IPv6 addresses is shown once, by the family that responds.
    fn shown_servers(&self) -> Vec<ServerHealth> {
        let all = || self.servers.iter().map(|server| &server.health);
        // If both families respond, or neither does, IPv4 ranks higher.
        let rank = |server: &ServerHealth| {
            let is_v4 = |it: &ServerHealth| it.address.is_some_and(|address| address.is_ipv4());
            let mut family =
                all().filter(|it| it.host == server.host && is_v4(it) == is_v4(server));
            (family.any(|it| it.report.is_some()), is_v4(server))
        };
        let is_shown = |server: &&ServerHealth| {
            all().all(|it| it.host != server.host || rank(it) <= rank(server))
        };
        all().filter(is_shown).cloned().collect()
    }

    /// Updates the shared health, and announces if a role has changed, or an error has come or gone.
    fn publish(&self) {
        let servers = self.shown_servers();
        let summary = |it: &ServerHealth| (it.role().map(String::from), it.error.is_some());
        let mut health = self.health.lock();
        let has_changed = !servers.iter().map(summary).eq(health.servers.iter().map(summary));
        if servers
            .iter()
            .zip(&health.servers)
            .any(|(now, before)| before.has_result() && now.role() != before.role())
        {
            health.changed_at = Some(wall_millis());
            health.examination.is_due.notify_one();
        }
        health.servers = servers;
        health.revision += u64::from(has_changed);
        drop(health);
        if has_changed {
            self.changed.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use super::*;

    /// Three servers that reply at once, or never while they are frozen. Time is simulated.
    #[derive(Default)]
    pub(super) struct FakeEnsemble {
        is_frozen: AtomicBool,
        requests: AtomicUsize,
    }

    impl FakeEnsemble {
        pub(super) async fn srvr(&self) -> Result<String, String> {
            self.requests.fetch_add(1, Ordering::Relaxed);
            if self.is_frozen.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            Ok("Mode: follower\n".into())
        }
    }

    fn start() -> (Arc<FakeEnsemble>, Arc<Mutex<EnsembleHealth>>, JoinSet<()>) {
        let fake = Arc::<FakeEnsemble>::default();
        let health = Arc::<Mutex<_>>::default();
        let polls = FuturesUnordered::new();
        let changed = watch::Sender::new(());
        let poller = Poller { servers: Vec::new(), polls, health: health.clone(), changed };
        let looked = watch::Sender::new(Instant::now() + 1000 * POLL_TIMEOUT);
        let mut tasks = JoinSet::new();
        let ensemble = fake.clone();
        let list = move || {
            let servers =
                ["a", "b", "c"].map(|host| (host.into(), PollTarget::Fake(ensemble.clone())));
            std::future::ready(servers.into())
        };
        tasks.spawn(async move { poller.run(list, looked.subscribe()).await });
        (fake, health, tasks)
    }

    #[tokio::test(start_paused = true)]
    async fn an_ensemble_gets_less_than_one_request_a_second() {
        let (fake, health, _tasks) = start();
        sleep(Duration::from_secs(400)).await;
        assert!((300..320).contains(&fake.requests.load(Ordering::Relaxed)));
        assert_eq!(health.lock().state(false).0, CellState::Up);
        assert_eq!(health.lock().history.len(), MAX_SAMPLES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_ensemble_is_unknown_within_two_seconds() {
        for millis in (0..5000).step_by(50) {
            let (fake, health, _tasks) = start();
            sleep(Duration::from_millis(millis + 1)).await;
            fake.is_frozen.store(true, Ordering::Relaxed);
            sleep(Duration::from_millis(1910)).await;
            assert_eq!(health.lock().state(true).0, CellState::Unknown, "frozen at {millis} ms");
            fake.is_frozen.store(false, Ordering::Relaxed);
            sleep(POLL_TIMEOUT + POLL_INTERVAL).await;
            assert_eq!(health.lock().state(true).0, CellState::Up);
        }
    }
}
