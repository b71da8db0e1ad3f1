//! `zk split` in the simulation: each party is killed, frozen or cut off at each step of a move.
//!
//! The gateways and the protocol of `zk split` are the real ones. A copy of the ensemble in memory stands for the snapshot.
//! Writers use the cell ports, and readers the read ports.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use zkcells::fault::OpKind;
use zkcells::split::{SplitPaths, State};
use zkcells::{
    Acl, Auth, CellConfig, CellName, ConnExt as _, MemoryConn, MemoryEnsemble, Mode,
    SessionOptions, Version, tree,
};
use zkcells_ops::split::{Gateways, PauseEnd, SplitClaim, SplitError, Steps};
use zkcells_wire::raw::{self, RawReply};
use zkcells_wire::rules::create_flags;
use zkcells_wire::{
    ConnectRequest, ConnectResponse, ErrorCode, Hidden, OpCode, Request, Response, xid,
};

use super::fleet::{Configuration, Fault, Fleet, client_host, gateway_host, serve_ensemble};
use super::network::{Endpoint, HostId, Process};
use super::{millis, simulate};
use crate::gateway::upstream::link::handshake;
use crate::socket::Socket;

/// The cell that moves, which is also the host of its old servers.
pub(super) const OLD: usize = 1;
const ROOT: &str = "/zk/sjc";
pub(super) const NEW: HostId = 30;
const COMMAND: HostId = 31;

/// The clients after the writers are readers, and the last one has credentials.
const WRITERS: usize = 4;
const CLIENTS: usize = WRITERS + 2;
const SESSION_TIMEOUT: Duration = Duration::from_secs(12);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a run lasts, apart from its fault.
const LENGTH: Duration = Duration::from_secs(20);

/// When a fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FaultStart {
    BeforePlan,
    BeforePause,
    Paused,
    BeforeCommit,
    Committed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    KillGateway,
    FreezeGateway,
    CutGateway,
    /// The gateway hears nothing from the old servers, which still get its requests.
    CutRepliesToGateway,
    KillCommand,
    FreezeCommand,
    CutCommand,
    LoseCommitRequest,
    LoseCommitReply,
    StopOldServers,
    CutNewServers,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    trouble: Trouble,
    step: FaultStart,
    duration: Duration,
    has_fence: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    LostWrite,
    LostSession,
    TwoHolders,
    ZxidWentBack,
    /// A read behind a `sync` has missed a confirmed write.
    StaleRead,
    /// A read has shown a change before its event.
    MissedEvent,
    NoProgress,
    WrongOutcome,
    /// A writer was disconnected more than once by a move without faults.
    Flapping,
}

/// What the clients have seen.
#[derive(Default)]
struct Seen {
    /// The nodes whose creation was confirmed.
    confirmed: Vec<String>,
    /// The client that believes to hold the lock, and until when.
    holder: Option<(usize, Instant)>,
    violations: BTreeSet<Violation>,
}

struct Run {
    case: Case,
    fleet: Arc<Fleet>,
    seen: Mutex<Seen>,
    step: watch::Sender<Option<FaultStart>>,
    new: Mutex<Option<MemoryEnsemble>>,
}

impl Run {
    fn violated(&self, violation: Violation) {
        self.seen.lock().violations.insert(violation);
    }

    /// Lets the fault of `step` begin.
    async fn reach(&self, step: FaultStart) {
        self.step.send_replace(Some(step));
        sleep(millis(1..30)).await;
    }

    fn config(&self) -> CellConfig {
        self.fleet.gateway(0).core.cells().cell(&CellName::new("sjc").unwrap()).unwrap()
    }
}

/// Writes one node after the other, and takes a lock now and then. Or reads these nodes, and watches the lock.
struct Client {
    run: Arc<Run>,
    id: usize,
    handshake: ConnectRequest,
    writes: usize,
    events: usize,
    connections: usize,
    last_success: Instant,
}

impl Client {
    async fn work(&mut self) {
        // Readers start at the gateway that the faults hit.
        for gateway in (0..2).cycle().skip(self.id.min(WRITERS)) {
            sleep(millis(10..300)).await;
            if let Ok(Some(socket)) = timeout(SESSION_TIMEOUT / 4, self.connect(gateway)).await {
                if self.id >= WRITERS {
                    self.read(socket).await;
                    continue;
                }
                self.connections += 1;
                if self.connections > 2 && self.run.case.trouble == Trouble::None {
                    self.run.violated(Violation::Flapping);
                }
                self.write(socket).await;
            }
            self.run.seen.lock().holder.take_if(|(holder, _)| *holder == self.id);
        }
    }

    async fn connect(&mut self, gateway: usize) -> Option<Socket<Endpoint>> {
        let port = (self.id < WRITERS).then_some(OLD);
        let stream =
            self.run.fleet.network.connect(client_host(self.id), gateway_host(gateway), port).await;
        let mut socket = Socket::new(stream.ok()?);
        socket.put(&self.handshake.encode());
        socket.flush().await.ok()?;
        let greeting = ConnectResponse::decode(socket.frame(1 << 10).await.ok()?).unwrap();
        if greeting.timeout == 0 {
            self.run.violated(Violation::LostSession);
            self.handshake = handshake(SESSION_TIMEOUT, None);
            return None;
        }
        self.handshake.session_id = greeting.session_id;
        self.handshake.passwd = greeting.passwd;
        Some(socket)
    }

    fn create(&self, node: &str, flags: i32) -> Request {
        let acl = Some(Acl::open().into_iter().map(Into::into).collect());
        Request::Create { path: node.into(), data: None, acl, flags }
    }

    /// Returns the reply; `None` if the client must reconnect.
    async fn call(&mut self, socket: &mut Socket<Endpoint>, request: Request) -> Option<RawReply> {
        raw::put_request(&mut socket.output, 1, &request);
        socket.flush().await.ok()?;
        loop {
            let frame = timeout(SESSION_TIMEOUT * 2 / 3, socket.frame(1 << 20)).await.ok()?.ok()?;
            let reply = RawReply::split(frame).unwrap();
            if reply.xid == xid::EVENT {
                self.events += 1;
                continue;
            }
            if self.id < WRITERS && reply.zxid < self.handshake.last_zxid_seen {
                self.run.violated(Violation::ZxidWentBack);
            }
            self.handshake.last_zxid_seen = reply.zxid;
            return (reply.code != ErrorCode::CONNECTION_LOSS).then_some(reply);
        }
    }

    async fn read(&mut self, mut socket: Socket<Endpoint>) -> Option<()> {
        if self.id == CLIENTS - 1 {
            let auth = Hidden::from(&b"user:secret"[..]);
            self.call(&mut socket, Request::Auth { kind: 0, scheme: "digest".into(), auth })
                .await?;
        }
        let mut watched = None;
        loop {
            let confirmed = self.run.seen.lock().confirmed.last().cloned();
            self.call(&mut socket, Request::Sync { path: ROOT.into() }).await?;
            if let Some(node) = confirmed {
                let exists = Request::Exists { path: format!("{ROOT}{node}"), watch: false };
                if self.call(&mut socket, exists).await?.code != ErrorCode::OK {
                    self.run.violated(Violation::StaleRead);
                }
            }
            // The lock comes and goes in this list.
            let list = Request::GetChildren { path: ROOT.into(), watch: true };
            let reply = self.call(&mut socket, list).await?.decode(OpCode::GetChildren);
            let Ok(Response::GetChildren { children }) = reply else { panic!("{reply:?}") };
            let before = watched.replace(children.len());
            if std::mem::take(&mut self.events) == 0 && before.is_some() && before != watched {
                self.run.violated(Violation::MissedEvent);
            }
            self.last_success = Instant::now();
            sleep(millis(10..1500)).await;
        }
    }

    async fn write(&mut self, mut socket: Socket<Endpoint>) -> Option<()> {
        loop {
            self.writes += 1;
            let node = format!("/writes/{}-{}", self.id, self.writes);
            if self.call(&mut socket, self.create(&node, create_flags::PERSISTENT)).await?.code
                == ErrorCode::OK
            {
                self.run.seen.lock().confirmed.push(node);
                self.last_success = Instant::now();
            }
            sleep(millis(10..400)).await;
            let sent = Instant::now();
            if self.call(&mut socket, self.create("/lock", create_flags::EPHEMERAL)).await?.code
                != ErrorCode::OK
            {
                continue;
            }
            let before =
                self.run.seen.lock().holder.replace((self.id, sent + SESSION_TIMEOUT * 2 / 3));
            if before.is_some_and(|(_, until)| Instant::now() < until) {
                self.run.violated(Violation::TwoHolders);
            }
            // A lock whose release is lost stays with its session, which is what the copy must keep.
            sleep(millis(10..800)).await;
            self.run.seen.lock().holder.take_if(|(holder, _)| *holder == self.id);
            self.call(&mut socket, Request::Delete { path: "/lock".into(), version: -1 }).await?;
        }
    }
}

/// Starts the new servers on a copy, as `zkcells_ops::split` does with files.
struct Copier(Arc<Run>);

impl Steps for Copier {
    async fn prepare(&mut self, claim: &SplitClaim, copy: &str) -> Result<(), SplitError> {
        let run = &self.0;
        let old = &run.fleet.cells[OLD];
        run.reach(FaultStart::Paused).await;
        sleep(Duration::from_millis(100)).await;
        claim.mark().await?;
        let new = crate::served::copy_with_sessions(&old.ensemble);
        let conn = new.connect_as_superuser();
        let written =
            async |conn: &MemoryConn| conn.get(format!("{ROOT}/writes")).await.map(|it| it.stat);
        let copied = written(&conn).await?;
        let SplitPaths { state, plan, .. } = claim.paths();
        conn.delete(plan, Version::Any).await?;
        conn.delete(state, Version::Any).await?;
        conn.create(state, State::Arriving { copy: copy.into() }.to_json(), Mode::Persistent)
            .await?;
        sleep(millis(500..2000)).await;
        serve_ensemble(&run.fleet.network, NEW, &new);
        *run.new.lock() = Some(new);
        claim.mark().await?;
        if written(&old.direct).await? != copied {
            return Err(SplitError::Refused("a write during the pause".into()));
        }
        run.reach(FaultStart::BeforeCommit).await;
        Ok(())
    }
}

fn credentials() -> Auth {
    Auth::digest("split", "secret")
}

/// Returns whether `zk split` has reported a move; `None` if its outcome is unknown.
async fn move_cell(run: Arc<Run>, conn: Arc<MemoryConn>) -> Option<bool> {
    sleep(millis(3000..4000)).await;
    run.reach(FaultStart::BeforePlan).await;
    let to = format!("127.0.0.1:{}", NEW + 1);
    let mut config = run.config();
    config.auth.push(credentials());
    let Ok(claim) = SplitClaim::take(conn, &config, &to).await else { return Some(false) };
    sleep(Duration::from_millis(500)).await;
    let mut gateways = Gateways::default();
    claim.collect_reports(&mut gateways).await.ok()?;
    if run.case.trouble == Trouble::None {
        assert!(gateways.sessions.len() >= WRITERS + 2, "{gateways:?}");
    }
    run.reach(FaultStart::BeforePause).await;
    match claim.switch(SESSION_TIMEOUT / 4, &mut Copier(run.clone())).await {
        PauseEnd::Moved => {
            run.reach(FaultStart::Committed).await;
            Some(true)
        }
        PauseEnd::Reopened(_) => Some(false),
        PauseEnd::Unknown(_) => None,
    }
}

async fn suffer(run: Arc<Run>, command: Arc<Process>, conn: Arc<MemoryConn>) {
    let Case { trouble, step, duration, .. } = run.case;
    let fleet = &run.fleet;
    let session = conn.session("/").await.unwrap().id();
    run.step.subscribe().wait_for(|now| *now >= Some(step)).await.unwrap();
    let stay_down = async || {
        sleep(duration.min(COMMAND_TIMEOUT)).await;
        if duration > COMMAND_TIMEOUT || trouble == Trouble::KillCommand {
            fleet.cells[OLD].ensemble.expire(session);
        }
        sleep(duration.saturating_sub(COMMAND_TIMEOUT)).await;
    };
    let cut = async |one, other| {
        let there = fleet.suffer(Fault::Cut { from: one, to: other }, duration);
        tokio::join!(there, fleet.suffer(Fault::Cut { from: other, to: one }, duration));
    };
    match trouble {
        Trouble::None => {}
        Trouble::KillGateway => fleet.suffer(Fault::Kill { gateway: 0 }, duration).await,
        Trouble::FreezeGateway => fleet.suffer(Fault::Freeze { gateway: 0 }, duration).await,
        Trouble::CutGateway => cut(gateway_host(0), OLD).await,
        Trouble::CutRepliesToGateway => {
            fleet.suffer(Fault::Cut { from: OLD, to: gateway_host(0) }, duration).await
        }
        Trouble::KillCommand => {
            command.kill();
            stay_down().await;
        }
        Trouble::FreezeCommand => {
            command.freeze();
            stay_down().await;
            command.thaw();
        }
        Trouble::CutCommand => {
            conn.refuse();
            conn.cut();
            stay_down().await;
            conn.accept();
        }
        Trouble::LoseCommitRequest => conn.drop_request(OpKind::Multi),
        Trouble::LoseCommitReply => conn.swallow_reply(OpKind::Multi),
        Trouble::StopOldServers => fleet.suffer(Fault::LoseQuorum { cell: OLD }, duration).await,
        Trouble::CutNewServers => {
            tokio::join!(cut(gateway_host(0), NEW), cut(gateway_host(1), NEW));
        }
    }
}

/// Returns whether the cell has moved, and the violations.
async fn execute(case: Case) -> (bool, BTreeSet<Violation>) {
    let fenced = Configuration::default();
    let first = Configuration { lacks_fence: !case.has_fence, ..fenced };
    let fleet = Fleet::start(&["/writes".into()], &[first, fenced]).await;
    for gateway in (0..2).map(gateway_host) {
        [OLD, NEW].into_iter().for_each(|cell| fleet.set_latency(gateway, cell, millis(1..20)));
        (0..CLIENTS).for_each(|it| fleet.set_latency(gateway, client_host(it), millis(1..5)));
    }
    let step = watch::Sender::new(None);
    let run = Arc::new(Run {
        case,
        fleet: fleet.clone(),
        seen: Mutex::default(),
        step,
        new: Mutex::default(),
    });
    let options = SessionOptions::default().with_auth(credentials());
    let conn = Arc::new(fleet.cells[OLD].ensemble.connect_with(options));
    let command = Process::new(&fleet.network, COMMAND);
    let (report, reported) = watch::channel(None);
    let moving = move_cell(run.clone(), conn.clone());
    command.spawn(async move {
        report.send_replace(moving.await);
    });
    tokio::spawn(suffer(run.clone(), command.clone(), conn));
    let work = async |id| {
        let handshake = handshake(SESSION_TIMEOUT, None);
        let mut client = Client {
            run: run.clone(),
            id,
            handshake,
            writes: 0,
            events: 0,
            connections: 0,
            last_success: Instant::now(),
        };
        // Only the time ends it.
        let _ = timeout(LENGTH + case.duration, client.work()).await;
        if client.last_success.elapsed() > Duration::from_secs(5) {
            run.violated(Violation::NoProgress);
        }
    };
    futures::future::join_all((0..CLIENTS).map(work)).await;

    let paths = SplitPaths::of(&run.config()).unwrap();
    let has_moved = paths.read_state(&fleet.cells[OLD].direct).await.unwrap().is_some();
    if reported.borrow().is_some_and(|reported| reported != has_moved) {
        run.violated(Violation::WrongOutcome);
    }
    let new = run.new.lock().clone();
    let home = new.filter(|_| has_moved).unwrap_or_else(|| fleet.cells[OLD].ensemble.clone());
    let nodes: BTreeSet<_> =
        tree::walk(&home.connect(), ROOT).await.unwrap().iter().map(ToString::to_string).collect();
    command.kill();
    fleet.network.stop_listening(NEW);
    fleet.stop();
    let mut seen = run.seen.lock();
    if !seen.confirmed.iter().all(|node| nodes.contains(&format!("{ROOT}{node}"))) {
        seen.violations.insert(Violation::LostWrite);
    }
    (has_moved, std::mem::take(&mut seen.violations))
}

const STEPS: [FaultStart; 5] = [
    FaultStart::BeforePlan,
    FaultStart::BeforePause,
    FaultStart::Paused,
    FaultStart::BeforeCommit,
    FaultStart::Committed,
];

fn seeds() -> std::ops::Range<u64> {
    let first = super::variable("ZKCELLS_SEED").unwrap_or_default();
    first..first + super::variable("ZKCELLS_RUNS").map_or(1, |runs| runs.div_ceil(200))
}

/// Runs `troubles` at each step, briefly and for longer than any timeout.
fn check(troubles: &[Trouble]) {
    let mut number = 0;
    let mut moves = 0;
    for (&trouble, step) in troubles.iter().flat_map(|trouble| STEPS.map(|step| (trouble, step))) {
        for seconds in [4, 20] {
            let case =
                Case { trouble, step, duration: Duration::from_secs(seconds), has_fence: true };
            number += 1;
            for seed in seeds() {
                let (has_moved, mut violations) = simulate(seed * 1000 + number, execute(case));
                // Faults of `zk split` must cost no session. The others' may, as they do without a move.
                let is_command_fault = !matches!(
                    trouble,
                    Trouble::KillGateway
                        | Trouble::FreezeGateway
                        | Trouble::CutGateway
                        | Trouble::CutRepliesToGateway
                        | Trouble::StopOldServers
                        | Trouble::CutNewServers
                );
                if !is_command_fault && seconds > 4 {
                    violations.remove(&Violation::LostSession);
                }
                assert!(violations.is_empty(), "seed {seed}, {case:?}: {violations:?}");
                assert!(has_moved || trouble != Trouble::None);
                moves += usize::from(has_moved);
            }
        }
    }
    assert!(moves > 0);
}

#[test]
fn a_split_keeps_writes_sessions_and_locks() {
    check(&[Trouble::None, Trouble::StopOldServers, Trouble::CutNewServers]);
}

#[test]
fn a_split_is_safe_whatever_happens_to_a_gateway() {
    check(&[
        Trouble::KillGateway,
        Trouble::FreezeGateway,
        Trouble::CutGateway,
        Trouble::CutRepliesToGateway,
    ]);
}

#[test]
fn a_split_is_safe_whatever_happens_to_the_command() {
    use Trouble::{CutCommand, FreezeCommand, KillCommand, LoseCommitReply, LoseCommitRequest};
    check(&[KillCommand, FreezeCommand, CutCommand, LoseCommitRequest, LoseCommitReply]);
}

/// The control: a gateway that wakes up after the commit confirms a write before its shared link learns of the move.
#[test]
fn without_the_fence_a_frozen_gateway_loses_a_write() {
    let duration = Duration::from_secs(4);
    let case = Case {
        trouble: Trouble::FreezeGateway,
        step: FaultStart::BeforePause,
        duration,
        has_fence: false,
    };
    let loses_write = |case, seed| simulate(seed, execute(case)).1.contains(&Violation::LostWrite);
    let seed = (0..20).find(|seed| loses_write(case, *seed)).expect("no write was lost");
    assert!(!loses_write(Case { has_fence: true, ..case }, seed));
}
