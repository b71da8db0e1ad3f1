//! Everything that keeps data or a registration alive, in each kind of outage.
//!
//! Each `Part` runs in a task of its own, and records what its user would see. `expected` is the table that
//! `etc/docs/outages.md` shows to users.

use std::cell::RefCell;
use std::future::{pending, ready};
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use zkcells::conn::plumbing::Op;
use zkcells::recipes::{
    Barrier, Election, Group, Guard, LiveValue, Lock, Membership, PidGuard, PidNode, PidState,
    Queue, Semaphore, ShardLock, TypedNode, Wait,
};
use zkcells::view::{self, Change, State, TreeView, ViewOptions};
use zkcells::{
    BoxError, CacheOptions, CachedConn, Conn, ConnExt as _, DEFAULT_TIMEOUT, ErrorKind, Intercept,
    MemoryConn, MemoryEnsemble, Mode, Pending, Read, ReadReply, Result, SessionOptions, Version,
    ZkPath, tree,
};

use crate::support::link::{Fault, Link, SILENCE_NOTICED};
use crate::support::table::Table;
use crate::support::{LIMIT, soon, until};

const SESSION_TIMEOUT: Duration = SessionOptions::TIMEOUT;
/// An outage that each lease outlasts.
const BRIEF_OUTAGE: Duration = Duration::from_secs(5);
/// A read through the cache counts as failed if it takes longer.
const READ_LIMIT: Duration = Duration::from_secs(3);
const READ_INTERVAL: Duration = Duration::from_millis(200);
const FOREVER: Duration = Duration::from_secs(3600);

/// The node that the views follow, and that the cache preloads.
const VALUE: &str = "/config/value";
/// The default of `VALUE`.
const DEFAULT: u32 = 0;
/// The node that the cache has only because it was read.
const MOTD: &str = "/motd";

/// Something that keeps data or a registration alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Cache,
    TreeView,
    WildcardView,
    LiveValue,
    ValueWithDefault,
    MemberList,
    Observer,
    Member,
    PidNode,
    ElectionRun,
    ShardRun,
}

impl Part {
    const ALL: [Part; 11] = [
        Part::Cache,
        Part::TreeView,
        Part::WildcardView,
        Part::LiveValue,
        Part::ValueWithDefault,
        Part::MemberList,
        Part::Observer,
        Part::Member,
        Part::PidNode,
        Part::ElectionRun,
        Part::ShardRun,
    ];

    /// Returns the path at or below which it holds an ephemeral node; `None` if it only reads.
    fn held_path(self) -> Option<&'static str> {
        match self {
            Part::Member => Some("/joined"),
            Part::PidNode => Some("/pid"),
            Part::ElectionRun => Some("/led"),
            Part::ShardRun => Some("/shards"),
            _ => None,
        }
    }
}

/// What the user of a part sees. All data is a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Starting,
    /// A call has failed because of the outage.
    Failed,
    /// It reports the outage, and still has this data.
    Down(Option<u32>),
    Live(u32),
    /// Its guard is valid, or its work runs.
    Held,
    Suspended,
    /// It has given up, with this error.
    Ended(Option<ErrorKind>),
}

/// A time at which the parts are checked.
#[derive(Clone, Copy, Debug)]
enum Phase {
    /// They were started during an outage, at least one deadline ago.
    DownAtStart,
    Up,
    /// The outage has lasted for `BRIEF_OUTAGE`.
    LeasesValid,
    /// The connection knows of the outage.
    Noticed,
    /// The outage has lasted for a session timeout at most.
    LeasesLost,
    Recovered,
    /// Another client has changed all data from 1 to 2.
    Changed,
}

/// Returns the latest statuses that `part` must have had in `phase`. An empty list allows any.
fn expected(part: Part, phase: Phase) -> &'static [Status] {
    use Status::{Down, Failed, Held, Live, Starting, Suspended};
    let is_holder = part.held_path().is_some();
    let is_pid_node = matches!(part, Part::Member | Part::PidNode);
    match phase {
        Phase::DownAtStart => match part {
            Part::Cache | Part::LiveValue | Part::Member | Part::PidNode => &[Starting, Failed],
            Part::ElectionRun | Part::ShardRun => &[Starting],
            Part::ValueWithDefault => &[Starting, Down(Some(DEFAULT))],
            _ => &[Starting, Down(None)],
        },
        Phase::Up | Phase::Changed if is_holder => &[Held],
        // Only the session tells a PID node of an outage, and a silent server takes longer to notice.
        Phase::LeasesValid if is_pid_node => &[],
        Phase::Noticed if is_pid_node => &[Held, Suspended],
        Phase::LeasesValid if is_holder => &[Starting, Held],
        Phase::LeasesLost if is_holder => &[Held, Suspended],
        Phase::Recovered if is_holder => &[Suspended, Held],
        Phase::Noticed if is_holder => &[],
        Phase::Noticed if part == Part::Observer => &[Down(None)],
        Phase::Noticed => &[Down(Some(1))],
        Phase::LeasesValid | Phase::LeasesLost => &[],
        Phase::Up | Phase::Recovered => &[Live(1)],
        Phase::Changed => &[Live(2)],
    }
}

/// The statuses of one part, oldest first.
struct History(watch::Sender<Vec<Status>>);

impl History {
    fn push(&self, status: Status) {
        self.0.send_if_modified(|all| {
            let is_new = all.last() != Some(&status);
            if is_new {
                all.push(status);
            }
            is_new
        });
    }

    /// Records `data`, and whether its part claims that it is current.
    fn push_data(&self, data: Option<u32>, is_current: bool) {
        self.push(data.filter(|_| is_current).map_or(Status::Down(data), Status::Live));
    }
}

fn number(data: &[u8]) -> u32 {
    serde_json::from_slice(data).unwrap()
}

/// Uses `part` as a service would, until it gives up.
async fn run_part(part: Part, conn: Arc<dyn Conn>, history: &History) -> Result<()> {
    let path = part.held_path().unwrap_or_default();
    match part {
        Part::Cache => unreachable!("it needs a `CachedConn`"),
        Part::TreeView => follow_tree(conn, history).await,
        Part::WildcardView => follow_pattern(conn, history).await,
        Part::LiveValue => {
            let node = TypedNode::new(conn, VALUE);
            follow_value(start(|| node.follow(), history).await?, history).await
        }
        Part::ValueWithDefault => {
            follow_value(TypedNode::new(conn, VALUE).follow_or(DEFAULT).await?, history).await
        }
        Part::MemberList => follow_members(conn, history).await,
        Part::Observer => follow_leaders(conn, history).await,
        Part::Member => {
            let group = Group::new(conn, path);
            let membership = start(|| group.join("me", ""), history).await?;
            follow_guard(&membership, history).await
        }
        Part::PidNode => {
            let node = PidNode::new(conn, path);
            let guard = start(|| node.hold(), history).await?;
            follow_guard(&guard, history).await
        }
        Part::ElectionRun => {
            let election = Election::new(conn, path);
            let run = election
                .run(pending(), |leader| async move { work(leader.stopped(), history).await });
            run.await.map(drop)
        }
        Part::ShardRun => {
            let shards = ShardLock::new(conn, path);
            let run =
                shards.run(pending(), |shard| async move { work(shard.stopped(), history).await });
            run.await.map(drop)
        }
    }
}

/// Makes `call` with its default. If that fails in an outage, makes it again with a time limit.
async fn start<T: Send + 'static>(
    call: impl Fn() -> Wait<'static, T>,
    history: &History,
) -> Result<T> {
    match call().await {
        Err(err) if err.is_unavailable() || err.kind() == ErrorKind::ReadOnly => {
            history.push(Status::Failed)
        }
        started => return started,
    }
    call().within(FOREVER).await
}

async fn read_cache(cache: CachedConn, history: &History) {
    let read = async |path: &str| {
        let read = cache.read(Read::Get(ZkPath::new(path).unwrap()));
        let cached = timeout(READ_LIMIT, read).await.ok()?.ok()?;
        let ReadReply::Node(node) = cached.reply else { return None };
        Some((number(&node.data), cached.is_reachable))
    };
    loop {
        let status = match read(MOTD).await {
            Some((data, true)) => Status::Live(data),
            // The preloaded node is read only now, so that no earlier read has cached it.
            Some((data, false)) if read(VALUE).await.is_some() => Status::Down(Some(data)),
            _ => Status::Failed,
        };
        history.push(status);
        sleep(READ_INTERVAL).await;
    }
}

async fn follow_tree(conn: Arc<dyn Conn>, history: &History) -> Result<()> {
    let view = TreeView::new(conn, "/config", ViewOptions::default())?;
    let mut changes = view.changes();
    while let Some(change) = changes.next().await {
        let state = match change {
            Change::State(_, state) => state,
            _ => view.state(),
        };
        if !matches!(state, State::Reading) {
            let data = view.get(VALUE).map(|node| number(&node.data));
            history.push_data(data, matches!(state, State::Live));
        }
    }
    Ok(())
}

async fn follow_pattern(conn: Arc<dyn Conn>, history: &History) -> Result<()> {
    let view = view::watch(conn, "/config/*", ViewOptions::default())?;
    if view.ready().await.is_err() {
        history.push(Status::Down(None));
    }
    let mut changes = view.changes();
    while changes.next().await.is_some() {
        let nodes = view.nodes();
        let data = nodes.found.first().map(|(_, node)| number(&node.data));
        history.push_data(data, nodes.failed.is_empty());
    }
    Ok(())
}

async fn follow_value(mut value: LiveValue<u32>, history: &History) -> Result<()> {
    history.push_data(Some(*value.get()), value.error().is_none());
    while let Some(next) = value.next().await {
        history.push_data(Some(*value.get()), next.is_ok());
    }
    Ok(())
}

async fn follow_members(conn: Arc<dyn Conn>, history: &History) -> Result<()> {
    let mut lists = Group::new(conn, "/web").follow()?;
    while let Some(members) = lists.next().await {
        let data = members.found.first().map(|member| number(&member.data));
        history.push_data(data, members.failed.is_empty());
    }
    Ok(())
}

async fn follow_leaders(conn: Arc<dyn Conn>, history: &History) -> Result<()> {
    let mut leaders = Election::new(conn, "/observed").observe();
    while let Some(leader) = leaders.next().await {
        match leader {
            Ok(Some(leader)) => history.push(Status::Live(number(leader.info.unwrap().as_bytes()))),
            Ok(None) => {}
            Err(err) if err.is_unavailable() => history.push(Status::Down(None)),
            Err(err) => return Err(err),
        }
    }
    Ok(())
}

async fn follow_guard(guard: &PidGuard, history: &History) -> Result<()> {
    let mut states = guard.states();
    while let Some(state) = states.next().await {
        history.push(if state == PidState::Held { Status::Held } else { Status::Suspended });
    }
    Ok(())
}

/// The work of a `run`. It is `Held` until it returns or is dropped.
async fn work(
    stopped: impl Future<Output = ()>,
    history: &History,
) -> Result<ControlFlow<()>, BoxError> {
    struct Working<'a>(&'a History);
    impl Drop for Working<'_> {
        fn drop(&mut self) {
            self.0.push(Status::Suspended);
        }
    }
    history.push(Status::Held);
    let _working = Working(history);
    stopped.await;
    Ok(ControlFlow::Continue(()))
}

/// A client that no fault affects. It owns the data that the parts follow.
struct Publisher {
    conn: MemoryConn,
    membership: Membership,
    leader: Guard,
}

impl Publisher {
    /// Sets all data to 1.
    async fn start(ensemble: &MemoryEnsemble) -> Publisher {
        let conn = ensemble.connect();
        for path in [VALUE, MOTD] {
            tree::create_all(&conn, path, "1", Mode::Persistent).await.unwrap();
        }
        let membership = Group::new(conn.clone(), "/web").join("other", "1").await.unwrap();
        let election = Election::new(conn.clone(), "/observed").with_info("1");
        let leader = election.campaign().await.unwrap();
        Publisher { conn, membership, leader }
    }

    /// Sets all data to 2.
    async fn change(self) -> Publisher {
        let Publisher { conn, membership, leader } = self;
        for path in [VALUE, MOTD] {
            conn.set(path, "2", Version::Any).await.unwrap();
        }
        membership.set_data("2").await.unwrap();
        leader.release().await;
        let election = Election::new(conn.clone(), "/observed").with_info("2");
        let leader = election.campaign().await.unwrap();
        Publisher { conn, membership, leader }
    }
}

/// Returns how long the cell is unreachable in `fault`. That is always more than two deadlines.
fn length(fault: Fault) -> Option<Duration> {
    match fault {
        Fault::Refused => Some(Duration::from_secs(25)),
        Fault::RefusedUntilExpiry | Fault::Silent => Some(Duration::from_secs(35)),
        // A session that was open before becomes read-only after its timeout.
        Fault::ReadOnly => Some(Duration::from_secs(45)),
        Fault::Expiry => None,
    }
}

/// Returns how long "at once" may take on `link`.
fn slack(link: &Link) -> Duration {
    match link {
        Link::Memory(_) => 2 * READ_INTERVAL,
        Link::Port { .. } => Duration::from_secs(3),
    }
}

/// When the fault begins.
#[derive(Clone, Copy, Debug)]
enum Onset {
    BeforeStart,
    WhileRunning,
}

/// One row of the table: some parts on one connection, and their fault.
struct Row<'a> {
    name: String,
    link: Link,
    fault: Fault,
    histories: Vec<(Part, watch::Receiver<Vec<Status>>)>,
    tasks: JoinSet<()>,
    table: &'a RefCell<Table>,
}

impl Row<'_> {
    /// Starts `parts`. If the cache is one of them, all others use it as their connection.
    fn start(&mut self, parts: &[Part]) {
        let options = CacheOptions::default().with_max_stale(FOREVER);
        let options = options.with_preload("/config").unwrap();
        let cache =
            parts.contains(&Part::Cache).then(|| CachedConn::new(self.link.conn(), options));
        for &part in parts {
            let (sender, receiver) = watch::channel(vec![Status::Starting]);
            self.histories.push((part, receiver));
            let history = History(sender);
            let conn = self.link.conn();
            let cache = cache.clone();
            self.tasks.spawn_local(async move {
                let ended = match cache {
                    Some(cache) if part == Part::Cache => return read_cache(cache, &history).await,
                    Some(cache) => run_part(part, Arc::new(cache), &history).await,
                    None => run_part(part, conn, &history).await,
                };
                history.push(Status::Ended(ended.err().map(|err| err.kind())));
            });
        }
    }

    /// Checks that each part is as `expected` in `phase`, within `limit` from now.
    async fn check(&self, phase: Phase, limit: Duration) {
        let deadline = Instant::now() + limit;
        for (part, history) in &self.histories {
            let latest = expected(*part, phase);
            let mut history = history.clone();
            let reached = history.wait_for(|all| all.ends_with(latest));
            if !timeout_at(deadline, reached).await.is_ok_and(|reached| reached.is_ok()) {
                let row = (&self.name, part, phase);
                self.table.borrow_mut().fail(row, &*history.borrow(), format!("… {latest:?}"));
            }
        }
    }

    fn assert(&self, claim: &str, holds: bool) {
        self.table.borrow_mut().check((&self.name, claim), holds, true);
    }

    /// Begins the fault. After an expiry, also waits until the connection knows of it.
    async fn begin_fault(&self) {
        if self.fault != Fault::Expiry {
            return self.link.fail(self.fault);
        }
        let session = self.link.conn().session("/").await.unwrap();
        self.link.fail(self.fault);
        session.lost().await;
    }

    /// Ends the outage at `end`, after a control: it fails a plain read, or has made the session read-only.
    async fn recover_at(&self, end: Instant) {
        sleep_until(end - READ_LIMIT).await;
        if self.fault == Fault::ReadOnly {
            let session = self.link.conn().session("/").await;
            self.assert("the session is read-only", session.is_ok_and(|it| it.is_read_only()));
        } else {
            let read = timeout(READ_LIMIT, self.link.conn().get(MOTD)).await;
            self.assert("a plain read fails", !read.is_ok_and(|read| read.is_ok()));
        }
        self.link.recover();
    }

    async fn fail_before_start(&mut self, parts: &[Part]) {
        let began = Instant::now();
        self.begin_fault().await;
        self.start(parts);
        if let Some(length) = length(self.fault) {
            self.check(Phase::DownAtStart, DEFAULT_TIMEOUT + slack(&self.link)).await;
            self.recover_at(began + length).await;
        }
        self.check(Phase::Up, LIMIT).await;
    }

    async fn fail_while_running(&mut self, parts: &[Part]) {
        self.start(parts);
        self.check(Phase::Up, LIMIT).await;
        // The first entries of the cache expire meanwhile.
        sleep(CacheOptions::default().acl_bound() + READ_LIMIT).await;
        let mut states = self.link.conn().session("/").await.unwrap().states();
        states.next().await;
        let began = Instant::now();
        self.begin_fault().await;
        if let Some(length) = length(self.fault) {
            let slack = slack(&self.link);
            let readers = async {
                let wait =
                    if self.fault == Fault::Silent { SILENCE_NOTICED } else { Duration::ZERO };
                let noticed = timeout(wait + slack, states.next()).await;
                self.assert("the connection notices the outage", noticed.is_ok());
                self.check(Phase::Noticed, slack).await;
            };
            let holders = async {
                sleep(BRIEF_OUTAGE).await;
                self.check(Phase::LeasesValid, Duration::ZERO).await;
                self.check(Phase::LeasesLost, SESSION_TIMEOUT - BRIEF_OUTAGE).await;
            };
            tokio::join!(readers, holders);
            sleep_until(began + length - READ_LIMIT).await;
            self.check(Phase::Noticed, Duration::ZERO).await;
            self.recover_at(began + length).await;
        }
        self.check(Phase::Recovered, LIMIT).await;
        for (part, history) in &self.histories {
            let has_failed = history.borrow().contains(&Status::Failed);
            self.assert(&format!("no call of {part:?} fails"), !has_failed);
        }
    }

    async fn run(mut self, onset: Onset, parts: Vec<Part>) {
        let publisher = Publisher::start(self.link.ensemble()).await;
        match onset {
            Onset::BeforeStart => self.fail_before_start(&parts).await,
            Onset::WhileRunning => self.fail_while_running(&parts).await,
        }
        let _publisher = publisher.change().await;
        self.check(Phase::Changed, LIMIT).await;
        let conn = self.link.conn();
        for path in parts.iter().filter_map(|part| part.held_path()) {
            let nodes = conn.ephemerals(path).await.unwrap();
            self.assert(&format!("the current session has a node in {path}"), !nodes.is_empty());
        }
        self.tasks.shutdown().await;
        conn.close().await.unwrap();
    }
}

/// Runs each of `parts` alone, and all together, in each of `faults`. Each row gets a new link from `connect`.
async fn check_table(
    onset: Onset,
    faults: &[Fault],
    parts: &[Part],
    connect: impl AsyncFn() -> Link,
) {
    let table = &RefCell::new(Table::default());
    let mut rows = Vec::new();
    for &fault in faults {
        let alone = parts.iter().map(|part| ("alone", vec![*part]));
        for (company, parts) in alone.chain([("together", parts.to_vec())]) {
            let name = format!("{fault:?}, {company}");
            let link = connect().await;
            let tasks = JoinSet::new();
            let row = Row { name, link, fault, histories: Vec::new(), tasks, table };
            rows.push(Box::pin(row.run(onset, parts)));
        }
    }
    LocalSet::new().run_until(join_all(rows)).await;
}

#[tokio::test(start_paused = true)]
async fn each_part_can_start_during_an_outage() {
    check_table(Onset::BeforeStart, &Fault::ALL, &Part::ALL, async || {
        Link::Memory(MemoryConn::new())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn each_part_reports_an_outage_and_recovers() {
    check_table(Onset::WhileRunning, &Fault::ALL, &Part::ALL, async || {
        Link::Memory(MemoryConn::new())
    })
    .await;
}

#[tokio::test]
async fn in_a_read_only_session_calls_wait_for_a_quorum_only_if_they_outlast_outages() {
    let link = Link::read_only_port().await;
    link.fail(Fault::ReadOnly);
    let conn = link.conn();
    until("a read-only session", async || {
        conn.session("/").await.is_ok_and(|it| it.is_read_only())
    })
    .await;
    let err = Group::new(conn.clone(), "/web").join("me", "").await.unwrap_err();
    assert_eq!((err.kind(), err.is_transient()), (ErrorKind::ReadOnly, false));
    let lock = Lock::new(conn.clone(), "/lock");
    assert_eq!(lock.try_acquire().await.unwrap_err().kind(), ErrorKind::ReadOnly);

    let election = Election::new(conn.clone(), "/led");
    let shards = ShardLock::new(conn.clone(), "/shards").with_wait_time(READ_INTERVAL);
    let done = || ready(Ok(ControlFlow::Break(())));
    let mut calls = pin!(async {
        tokio::try_join!(
            election.run(pending(), |_| done()),
            shards.run(pending(), |_| done()),
            lock.acquire().within(FOREVER),
            conn.until_ready("/", FOREVER),
            Group::new(conn.clone(), "/web").join("me", "").within(FOREVER),
            PidNode::new(conn.clone(), "/pid").hold().within(FOREVER),
            Semaphore::new(conn.clone(), "/permits", 1).acquire().within(FOREVER),
            Barrier::new(conn.clone(), "/barrier").wait().within(FOREVER),
        )
        .map(drop)
    });
    timeout(Duration::from_secs(1), &mut calls).await.unwrap_err();
    link.recover();
    soon("the calls", calls).await.unwrap();
}

#[tokio::test]
async fn a_put_whose_reply_is_lost_outlasts_a_read_only_session() {
    let link = Link::read_only_port().await;
    link.fail(Fault::ReadOnly);
    let read_only = link.conn();
    until("a read-only session", async || read_only.session("/").await.is_ok()).await;
    let memory = MemoryConn::new();
    let mut writes = 0;
    let conn = Intercept::new(Arc::new(memory.clone()));
    let queue = Queue::new(conn.clone(), "/jobs");
    queue.put("first").await.unwrap();
    conn.on(move |request| {
        let Op::Multi(_) = request.op else { return None };
        writes += 1;
        let lost = request.error(ErrorKind::OutcomeUnknown);
        match writes {
            1 => Some(memory.call(request.clone()).and_then(|_| Err(lost))),
            2 => Some(read_only.call(request.clone())),
            _ => None,
        }
    });
    queue.put("second").await.unwrap();
    assert_eq!(queue.list().await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_run_fails_at_once_if_anything_but_its_session_is_read_only() {
    let conn = Intercept::new(Arc::new(MemoryConn::new())).on(|request| {
        request.op.is_write().then(|| Pending::ready(Err(request.error(ErrorKind::ReadOnly))))
    });
    let election = Election::new(conn, "/led");
    let run = election.run(pending(), |_| ready(Ok(ControlFlow::Break(()))));
    let err = timeout(READ_LIMIT, run).await.unwrap().unwrap_err();
    assert_eq!(err.kind(), ErrorKind::ReadOnly);
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn each_holder_outlasts_read_only_mode() {
        let mut holders = Part::ALL.to_vec();
        holders.retain(|part| part.held_path().is_some());
        let check = |onset| check_table(onset, &[Fault::ReadOnly], &holders, Link::read_only_port);
        tokio::join!(check(Onset::BeforeStart), check(Onset::WhileRunning));
    }

    #[tokio::test]
    async fn each_part_can_start_during_an_outage() {
        check_table(Onset::BeforeStart, &Fault::ALL, &Part::ALL, Link::port).await;
    }

    #[tokio::test]
    async fn each_part_reports_an_outage_and_recovers() {
        check_table(Onset::WhileRunning, &Fault::ALL, &Part::ALL, Link::port).await;
    }
}
