//! Moves a cell from a shared ensemble to its own servers, with its sessions. The guide is `etc/docs/split.md`.
//!
//! A snapshot holds the session table, and servers that start from it accept those sessions. So the move is a snapshot
//! of the subtree, taken while nobody can get a write confirmed there. A [`Split`] goes through three steps:
//!
//! | step | what it does | clients |
//! |---|---|---|
//! | [`plan`](Split::plan) | reads a member's files, and asks the gateways for their sessions | served |
//! | [`rehearse`](Split::rehearse) | starts the new servers on a copy, checks them with the gateways, and empties them | served |
//! | [`switch`](Split::switch) | pauses the cell, starts the new servers on another copy, and commits | disconnected |
//!
//! A [`CommittedMove`] then looks after the old copy, and can revert the move.
//!
//! # What the rehearsal checks
//!
//! - Each gateway reaches each new server, and can open as many connections to them as it has now.
//! - The servers have SASL if a client has used it, and enforce authentication only if the old ones do.
//! - They grant the cell's longest session timeout, and write their transaction logs to the named directory.
//! - Every node has the same stat, and no ephemeral or TTL node is missing. Ephemeral nodes are checked again after the
//!   real start.
//!
//! # Limits
//!
//! - A cell cannot be merged into an ensemble that is in use. A replicated cell moves by adding a replica and promoting
//!   it instead. Old servers with local sessions must first be restarted with `localSessionsEnabled=false`.
//! - The move reads the files, so it needs no permission on the subtree. Closing the old copy takes one write per node,
//!   while the new servers already serve the cell. Nodes stay open where it lacks READ or ADMIN.
//! - If a run is killed, frozen or cut off before the commit, the cell reopens within about 6 s, or at the pause limit
//!   if that is sooner. The next run empties the new servers. After the commit, the next run closes the old copy.
//! - After the commit, no gateway with `may_move_to` confirms a write on the old copy. This does not depend on clocks.
//! - In Kubernetes, the container of a new server must keep running while the server is stopped.
//! - The new servers need `sh`, `flock` and the usual file tools, and their directories must exist. No file is deleted
//!   there: `version-2` is moved into `zkcells-discarded.*`. A frozen run that resumes after a later one has begun
//!   cannot stop or change them.
//! - The plan waits up to 3 minutes for the session of a direct client that has exited. It detects cells with an
//!   overlapping root only in its own configuration.
//! - The expected gateways must respond both for the plan and just before the pause. If a gateway fails during the
//!   pause, the move continues. An election in the old ensemble, or a write to the paused subtree, aborts the move.
//! - Clients of the read port keep their sessions too, and `/readyz` stays at 200 during the pause.
//! - A reload that adds or removes `may_move_to` disconnects a gateway's clients of that cell once, but their sessions
//!   survive. Changing its servers disconnects nobody. A `MetaConn` keeps its session in both cases.
//! - A revert needs READ on all nodes. A changed ACL prevents it, but an expired ephemeral node does not. A revert
//!   without the new servers is refused while a proxy accepts connections for them.
//! - `--forward-to` refuses while the forwarding address leads to another live copy. Delete that address with `--retire`
//!   only when no configuration names the old servers.
//! - Once the forwarding address has changed, only the last move can be reverted. After such a revert, change the
//!   address back and restart the gateways that followed it.
//! - With the new address, `zk undo` needs `--other-tree` for a change from before the move.
//! - After a move, a backup of the whole old ensemble keeps the forwarding address, but not the saved ACLs. A backup of
//!   a parent node is partial until the old copy is deleted.
//! - A backup of the new servers lacks the record of the move. After restoring one, gateways and `MetaConn` need the
//!   new address in their configuration, and `--delete-old` and `--forward-to` need `--restored`.

mod acls;
mod new_servers;
mod old_copy;
mod protocol;
mod revert;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use zkcells::conn::servers::ServerSession;
use zkcells::split::{SplitPaths, State};
use zkcells::{
    Address, CellConfig, Cells, Conn, ConnExt as _, DEFAULT_TIMEOUT, Error, Hosts, Moment,
    ScopedConn, ZkPath,
};
use zkcells_data::offline::{LiveTree, SessionUse, SubtreeCopy, SubtreeWrite};

use self::acls::{Closed, Saving};
use self::new_servers::{NewServers, Started, probers_of};
pub use self::new_servers::{ServerCommands, Shell, ShellCommand};
pub use self::old_copy::{CommittedMove, OldCopy, SplitStatus, connect_for_status};
use self::protocol::SessionTimeouts;
pub use self::protocol::{GatewayReport, Gateways, PauseEnd, RunInfo, SplitClaim, Steps};
pub use self::revert::RevertBasis;
use crate::members::words::Prober;
use crate::model::text::{counted, exact, listed, printable};

/// The session timeout of `zk split`. If it is killed during the pause, the cell reopens after this time at the latest.
const SESSION_TIMEOUT: Duration = Duration::from_secs(6);

/// How far back the logs are searched for writers.
const LATELY: Duration = Duration::from_secs(600);

/// How long gateways get to report, and how long they get while a session is not accounted for.
const MIN_REPORT_WAIT: Duration = Duration::from_millis(500);
const MAX_REPORT_WAIT: Duration = Duration::from_secs(5);

/// How long gateways get to report their probes of the new servers. They give up after 30 s.
const PROBE_WAIT: Duration = Duration::from_secs(45);
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the subtree must be without a write before it is copied. Writes that were on their way end by then.
const QUIET: Duration = Duration::from_millis(40);

/// How long the log is watched after the commit.
const AFTERMATH: Duration = Duration::from_secs(1);

/// The limit of the pause for a cell without sessions, and the shortest limit of a rehearsal.
const LONG_WAIT: Duration = Duration::from_secs(60);

/// The longest session timeout for whose expiry the plan waits.
const MAX_EXPIRY_WAIT: Duration = Duration::from_secs(180);

/// Why a split has stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SplitError {
    /// The cell or the options do not fit a split.
    #[error("{0}")]
    Invalid(String),
    /// A check has failed.
    #[error("{0}")]
    Refused(String),
    /// A request has failed, or a file cannot be read.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// What a split needs to know.
#[derive(Clone, Debug)]
pub struct SplitOptions {
    /// The new servers, without a chroot.
    pub to: Hosts,
    /// The `dataDir` of a running member of the old ensemble.
    pub data_dir: PathBuf,
    /// Its `dataLogDir`, if it has one.
    pub log_dir: Option<PathBuf>,
    /// How the new servers are reached.
    pub commands: ServerCommands,
    /// The longest pause. Default: a quarter of the shortest session timeout.
    pub max_pause: Option<Duration>,
    /// How many gateways serve the cell. All of them must respond, and there must be at least one.
    ///
    /// Too low a number can lose writes. A gateway without `may_move_to` is invisible until its clients write. The pause
    /// sends the clients of other gateways there, and it confirms their writes on the old copy even after the commit.
    pub gateways: usize,
}

/// A session that uses the subtree without a gateway, and so would stay with the old servers.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Bypasser {
    /// Its id.
    pub session: i64,
    /// Its address, if the servers allow `cons`.
    pub client: Option<String>,
    /// What it does in the subtree.
    pub uses: SessionUse,
    /// Its timeout, if it has no connection. Its client may then have exited, and may have used a gateway.
    pub expires_within: Option<Duration>,
}

/// What a split would move.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SplitPlan {
    /// The root of the cell on the servers.
    pub subtree: ZkPath,
    /// The number of its nodes.
    pub nodes: usize,
    /// The size of the snapshot in bytes.
    pub bytes: usize,
    /// The processes of the gateways that have reported.
    pub gateways: Vec<String>,
    /// The number of open sessions that go through them.
    pub sessions: usize,
    /// The shortest timeout of those sessions.
    pub shortest_timeout: Option<Duration>,
    /// Their longest timeout.
    pub longest_timeout: Option<Duration>,
    /// The longest pause.
    pub limit: Duration,
    /// The sessions that stand in the way.
    pub bypassers: Vec<Bypasser>,
    /// What the operator should know or check.
    pub notes: Vec<String>,
}

/// The result of a rehearsal.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rehearsal {
    /// How long the cell would have been closed.
    pub pause: Duration,
    /// The part of it that the new servers needed to start.
    pub start: Duration,
    /// How many nodes were compared, and how many of them could not be read.
    pub nodes: (usize, usize),
    /// How many connections the gateways have held to the new servers.
    pub connections: usize,
    /// The nodes whose ACLs cannot be closed on the old servers after the move.
    pub left_open: Vec<ZkPath>,
    /// What the operator should know or check.
    pub notes: Vec<String>,
}

/// A split that is committed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Moved {
    /// How long the cell was closed.
    pub pause: Duration,
    /// The part of it that the new servers needed to start.
    pub start: Duration,
    /// The nodes of the old copy whose ACLs could not be closed.
    pub left_open: Vec<ZkPath>,
    /// What has gone wrong after the commit, such as a write to the old subtree.
    pub problems: Vec<String>,
}

/// The move of one cell. Until [`switch`](Self::switch) returns `Ok`, the cell stays where it is.
///
/// # Cancel safety
///
/// Any future may be dropped. The next split of the cell empties the new servers, unless the move was committed.
pub struct Split {
    config: CellConfig,
    options: SplitOptions,
    claim: Arc<SplitClaim>,
    copier: Copier,
    plan: SplitPlan,
    /// The longest session timeout that the new servers have granted in the rehearsal.
    max_timeout: Duration,
}

/// Takes copies of the subtree, and starts the new servers on them.
struct Copier {
    tree: Arc<Mutex<LiveTree>>,
    /// The old servers.
    members: Vec<Prober>,
    servers: NewServers,
    gateways: Gateways,
    /// What the start of the new servers is waiting for.
    awaited: Mutex<String>,
    /// How long their last start took.
    start: Duration,
}

/// Returns the nodes of the cell `config`, or why it cannot be split.
fn paths_of(config: &CellConfig) -> Result<SplitPaths, SplitError> {
    let paths = SplitPaths::of(config).ok_or_else(|| {
        SplitError::Invalid(match config.address {
            Address::Replicated(_) => "a replicated cell cannot be split; add a replica, and use zk global promote",
            Address::Zk(_) => "the cell is a whole ensemble; move it with zk member replace, one server at a time",
            _ => "the cell has no servers",
        }.into())
    })?;
    if config.may_move_to.is_none() {
        return Err(SplitError::Invalid(
            "the cell has no \"may_move_to\", so it ignores splits; add that key, or, if the cell has already moved, \
             name its old servers with --from"
                .into(),
        ));
    }
    Ok(paths)
}

fn may_not_move(to: &Hosts) -> SplitError {
    SplitError::Invalid(format!(
        "the configuration does not allow this move; give the cell \"may_move_to\": \"{to}\" for zk and for each \
         gateway, and reload the gateways"
    ))
}

/// Fails unless the cell `config` can be split, and its `may_move_to` has the servers `to`.
///
/// # Errors
///
/// `Invalid`.
pub fn check_destination(config: &CellConfig, to: &Hosts) -> Result<(), SplitError> {
    if SplitPaths::of(config).is_some() && !config.allows_move_to(to) {
        return Err(may_not_move(&to.without_chroot()));
    }
    paths_of(config).map(drop)
}

/// Returns the cell `config` at the servers `to`, with the same chroot.
///
/// # Errors
///
/// `Invalid` if `to` is not a list of servers.
pub fn at_servers(config: &CellConfig, to: &str) -> Result<CellConfig, SplitError> {
    let hosts: Hosts = to.parse()?;
    let chroot = match &config.address {
        Address::Zk(old) => old.chroot().as_str().trim_end_matches('/'),
        _ => "",
    };
    if !hosts.chroot().is_root() && hosts.chroot() != chroot {
        return Err(SplitError::Invalid(format!(
            "{to} has another chroot; the cell keeps its paths, so omit the chroot"
        )));
    }
    let mut moved = config.clone();
    moved.address = Address::Zk(format!("{}{chroot}", hosts.without_chroot()).parse()?);
    Ok(moved)
}

/// Fails if another cell lies inside the subtree. Returns notes about the cells that contain it.
fn check_neighbours(
    cells: &Cells,
    config: &CellConfig,
    subtree: &ZkPath,
) -> Result<Vec<String>, SplitError> {
    let Address::Zk(own) = &config.address else { return Ok(Vec::new()) };
    let mut notes = Vec::new();
    for other in cells.known().iter().filter_map(|name| cells.cell(name).ok()) {
        let addresses = match &other.address {
            Address::Replicated(replicas) => replicas.ensembles.clone(),
            address => vec![address.clone()],
        };
        for address in addresses {
            let Address::Zk(hosts) = address else { continue };
            let root = hosts.on_servers(other.mount().to());
            let follows = root == *subtree && SplitPaths::if_movable(&other).is_some();
            if follows || !hosts.hosts().iter().any(|host| own.hosts().contains(host)) {
                continue;
            }
            if root == *subtree && SplitPaths::of(&other).is_some() {
                return Err(SplitError::Invalid(format!(
                    "the cell {} has the same root, and would not follow; give it the same \"may_move_to\"",
                    other.name
                )));
            }
            if root.is_in(subtree) {
                return Err(SplitError::Invalid(format!(
                    "the cell {} lies inside {subtree}, and would not follow; remove it from the configuration",
                    other.name
                )));
            }
            if subtree.is_in(&root) {
                notes.push(format!(
                    "the cell {} contains {subtree}, and will find only the closed old copy there",
                    other.name
                ));
            }
        }
    }
    Ok(notes)
}

/// Returns the address of each session that is connected to one of `servers`; `None` unless they allow `cons`.
async fn clients_of(servers: &[Prober]) -> Option<BTreeMap<i64, String>> {
    let lists: Vec<_> =
        join_all(servers.iter().map(Prober::connections)).await.into_iter().flatten().collect();
    (!lists.is_empty())
        .then(|| lists.into_iter().flatten().map(|it| (it.session, it.client)).collect())
}

/// Returns the one line about `bypassers`, of which there is at least one.
fn describe_bypassers(bypassers: &BTreeMap<i64, SessionUse>) -> String {
    let first = bypassers
        .iter()
        .map(|(session, uses)| format!("{session:#x} at {}", printable(&uses.example)))
        .take(1);
    format!(
        "the cell is used without a gateway, by {}, such as {}; give those clients only the addresses of gateways, \
         and each gateway the cell's may_move_to",
        counted(bypassers.len() as u64, "session"),
        listed(first)
    )
}

impl Copier {
    /// Runs `action`, which may block.
    async fn with_tree<T: Send + 'static>(
        &self,
        action: impl FnOnce(&mut LiveTree) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let tree = self.tree.clone();
        blocking(move || action(&mut tree.lock().unwrap_or_else(PoisonError::into_inner))).await
    }

    /// Brings the tree up to date. Returns the writes to the subtree since the last call.
    async fn catch_up(&self, claim: &SplitClaim) -> Result<Vec<SubtreeWrite>, Error> {
        let marker = claim.mark().await?;
        self.with_tree(move |tree| tree.advance(marker, DEFAULT_TIMEOUT)).await
    }

    async fn copy(&self, paths: &SplitPaths, name: &str) -> Result<SubtreeCopy, Error> {
        let state = State::Arriving { copy: name.into() }.to_json();
        let path = paths.state.clone();
        self.with_tree(move |tree| tree.copy(&path, &state)).await
    }

    /// Returns the users of the subtree that no gateway has named so far.
    async fn unknown_users(
        &mut self,
        claim: &SplitClaim,
    ) -> Result<BTreeMap<i64, SessionUse>, Error> {
        claim.collect_reports(&mut self.gateways).await?;
        let mut users = self.with_tree(|tree| Ok(tree.users())).await?;
        users.retain(|session, _| !self.gateways.sessions.contains(session));
        Ok(users)
    }

    /// Asks the gateways, of which `gateways` are expected, and returns the users of the subtree that none of them names.
    async fn find_bypassers(
        &mut self,
        claim: &SplitClaim,
        gateways: usize,
    ) -> Result<BTreeMap<i64, SessionUse>, Error> {
        // Only new responses count, because a gateway that has restarted has another name. Its sessions stay known.
        claim.collect_reports(&mut self.gateways).await?;
        self.gateways.names.clear();
        let deadline = Moment::after(MAX_REPORT_WAIT);
        loop {
            // In this order, each user is older than the reports, unless it has closed its session since.
            self.catch_up(claim).await?;
            claim.ask_gateways().await?;
            sleep(MIN_REPORT_WAIT).await;
            let unknown = self.unknown_users(claim).await?;
            if unknown.is_empty() && self.gateways.names.len() >= gateways || deadline.is_past() {
                return Ok(unknown);
            }
        }
    }

    /// Returns the timeouts of those `sessions` that are open.
    async fn timeouts_of(&self, sessions: Vec<i64>) -> Result<BTreeMap<i64, Duration>, Error> {
        self.with_tree(move |tree| {
            Ok(sessions.into_iter().filter_map(|it| Some((it, tree.timeout(it)?))).collect())
        })
        .await
    }

    /// Like [`find_bypassers`](Self::find_bypassers), but waits for sessions without a known connection to expire.
    async fn identify_bypassers(
        &mut self,
        claim: &SplitClaim,
        gateways: usize,
        on_wait: &(dyn Fn(String) + Sync),
    ) -> Result<Vec<Bypasser>, Error> {
        let mut found = self.find_bypassers(claim, gateways).await?;
        let clients = clients_of(&self.members).await;
        let client_of = |session: &i64| clients.as_ref().and_then(|all| all.get(session)).cloned();
        let timeouts = self.timeouts_of(found.keys().copied().collect()).await?;
        let is_connected = found.keys().any(|session| client_of(session).is_some());
        let wait = timeouts.values().max().filter(|it| **it <= MAX_EXPIRY_WAIT && !is_connected);
        if let Some(&timeout) = wait {
            on_wait(format!(
                "waiting about {} for {} without a known connection to expire",
                exact(timeout),
                counted(found.len() as u64, "session")
            ));
            // Servers round an expiry up to their tick, which is at most half a timeout.
            let deadline = Moment::after(timeout * 3 / 2);
            while !found.is_empty() && !deadline.is_past() {
                found = self.find_bypassers(claim, gateways).await?;
            }
        }
        // A session that has outlived its timeout has a client.
        let may_be_dead = clients.is_some() && wait.is_none();
        let bypasser = |(session, uses)| {
            let client = client_of(&session);
            let expires_within =
                timeouts.get(&session).copied().filter(|_| may_be_dead && client.is_none());
            Bypasser { session, client, uses, expires_within }
        };
        Ok(found.into_iter().map(bypasser).collect())
    }

    /// Fails if a session or a gateway would not follow the cell.
    fn check_clients(
        &self,
        bypassers: &BTreeMap<i64, SessionUse>,
        SplitOptions { to, gateways, .. }: &SplitOptions,
    ) -> Result<(), SplitError> {
        if !bypassers.is_empty() {
            return Err(SplitError::Refused(describe_bypassers(bypassers)));
        }
        let responded = self.gateways.names.len();
        if responded < *gateways {
            return Err(SplitError::Refused(format!(
                "{} {} responded, and --gateways is {gateways}; a gateway without the cell's may_move_to would keep \
                 confirming writes on the old copy, so give it \"may_move_to\": \"{to}\", and reload it",
                counted(responded as u64, "gateway"),
                if responded == 1 { "has" } else { "have" }
            )));
        }
        if responded == 0 {
            let why =
                "no gateway has responded, so nothing shows that clients can follow; start one";
            return Err(SplitError::Refused(why.into()));
        }
        if self.gateways.refusing.is_empty() {
            return Ok(());
        }
        Err(SplitError::Refused(format!(
            "the gateway on {} would not follow to the new servers; give the cell \"may_move_to\": \"{to}\" \
             in its configuration, and reload it",
            listed(&self.gateways.refusing)
        )))
    }

    /// Lets the gateways connect to the new servers. Returns how many connections they have held at once.
    async fn probe(&mut self, claim: &SplitClaim) -> Result<usize, SplitError> {
        claim.request_probes().await?;
        let deadline = Moment::after(PROBE_WAIT);
        while self.unprobed().is_some() && !deadline.is_past() {
            sleep(PROBE_POLL_INTERVAL).await;
            claim.collect_reports(&mut self.gateways).await?;
        }
        claim.ask_gateways().await?;
        self.check_probes()
    }

    /// Returns a gateway that has reported no probe.
    fn unprobed(&self) -> Option<&String> {
        self.gateways.names.iter().find(|name| !self.gateways.probes.contains_key(*name))
    }

    /// Fails unless each gateway has used the new servers. Returns the number of their connections.
    fn check_probes(&self) -> Result<usize, SplitError> {
        let mut connections = 0;
        for (name, probe) in &self.gateways.probes {
            connections += probe.as_ref().map_err(|why| {
                SplitError::Refused(format!(
                    "the gateway on {name} cannot use the new servers: {why}"
                ))
            })?;
        }
        match self.unprobed() {
            None => Ok(connections),
            Some(name) => Err(SplitError::Refused(format!(
                "the gateway on {name} has not reported in the rehearsal that it can use the new servers; check that \
                 it runs this version, and repeat the command"
            ))),
        }
    }

    /// Fails if a session that no gateway has named uses the subtree, or if anyone has written it since the copy.
    async fn check_writers(&mut self, claim: &SplitClaim) -> Result<(), SplitError> {
        let unknown = self.unknown_users(claim).await?;
        if !unknown.is_empty() {
            return Err(SplitError::Refused(describe_bypassers(&unknown)));
        }
        match self.catch_up(claim).await?.first() {
            None => Ok(()),
            Some(SubtreeWrite { session, path, .. }) => Err(SplitError::Refused(format!(
                "the session {session:#x} has written {} during the pause; it bypasses the gateways, or its gateway was \
                 stalled",
                printable(path.as_str())
            ))),
        }
    }

    /// Starts the new servers on a copy of the tree as it is.
    async fn start_on_copy(
        &mut self,
        paths: &SplitPaths,
        name: &str,
    ) -> Result<Started, SplitError> {
        let SubtreeCopy { zxid, bytes, ttl_node, total, mut ephemerals, .. } =
            self.copy(paths, name).await?;
        self.servers.fill(zxid, bytes.into()).await?;
        let started = Instant::now();
        let counts = self.servers.start(zxid, &self.awaited).await?;
        self.start = started.elapsed();
        self.take_awaited();
        // Reading each ephemeral node would lengthen the pause, and is needed only if a node is missing. Servers count
        // the root twice.
        if counts.iter().all(|count| *count == Some(total + 1)) {
            ephemerals.clear();
        }
        self.servers.verify(paths, name, ttl_node.as_ref(), ephemerals).await
    }

    /// Returns what an unfinished start was waiting for, to end a message.
    fn take_awaited(&self) -> String {
        let awaited =
            std::mem::take(&mut *self.awaited.lock().unwrap_or_else(PoisonError::into_inner));
        if awaited.is_empty() { awaited } else { format!(": {awaited}") }
    }
}

impl Steps for Copier {
    async fn prepare(&mut self, claim: &SplitClaim, copy: &str) -> Result<(), SplitError> {
        // Only clients that bypass the fence keep writing. The check after the start finds them.
        let give_up = Moment::after(QUIET * 25);
        self.catch_up(claim).await?;
        loop {
            sleep(QUIET).await;
            if self.catch_up(claim).await?.is_empty() || give_up.is_past() {
                break;
            }
        }
        let started = self.start_on_copy(claim.paths(), copy).await?;
        // They use different ensembles, so the pause needs only the time of the slower one.
        let (deletions, writers) =
            tokio::join!(started.check_deletions(), self.check_writers(claim));
        // Otherwise it expires.
        tokio::spawn(started.session.close());
        deletions.and(writers)
    }
}

async fn blocking<T: Send + 'static>(
    action: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    match tokio::task::spawn_blocking(action).await {
        Ok(result) => result,
        Err(err) => Err(Error::from(zkcells::ErrorKind::Unexpected).with_cause(err)),
    }
}

impl Split {
    /// Returns the connection for a split of the cell `config`. Closing it releases the split's claim and pause.
    ///
    /// # Errors
    ///
    /// `Invalid` if the cell is not a subtree of one ensemble, or has no `may_move_to` or credentials.
    pub fn connect(config: &CellConfig) -> Result<Arc<dyn Conn>, SplitError> {
        paths_of(config)?;
        protocol::own_credentials(config)?;
        let mut config = config.clone();
        config.session_timeout = Some(SESSION_TIMEOUT);
        config.allow_read_only = false;
        Ok(config.connect_without_chroot(None)?.0)
    }

    /// Plans the move of the cell `config`, which is one of `cells`. It writes only below `/zkcells/splits`.
    ///
    /// `on_wait` gets the reason for a long wait.
    ///
    /// # Errors
    ///
    /// `Invalid` for a cell that cannot be split, or whose `may_move_to` lacks the new servers. `Refused` if the old
    /// ensemble has local sessions, or the new servers are not empty. `Failed` if the files are damaged or not a
    /// member's. Sessions that bypass the gateways are not an error here: see [`check`](Self::check).
    pub async fn plan(
        conn: Arc<dyn Conn>,
        (cells, config): (&Cells, CellConfig),
        options: SplitOptions,
        shell: Arc<dyn Shell>,
        on_wait: &(dyn Fn(String) + Sync),
    ) -> Result<Split, SplitError> {
        check_destination(&config, &options.to)?;
        let subtree = paths_of(&config)?.subtree;
        let mut notes = check_neighbours(cells, &config, &subtree)?;
        let to = options.to.to_string();
        let moved = at_servers(&config, &to)?;
        let claim = SplitClaim::take(conn, &config, &to).await?;
        let servers =
            NewServers::new(&options.to, moved, &options.commands, shell, &claim.run_id()).await?;
        let Address::Zk(hosts) = &config.address else {
            return Err(SplitError::Invalid("it has no servers".into()));
        };
        let members = join_all(hosts.hosts().iter().map(|host| probers_of(host, &config))).await;
        let members: Vec<Prober> = members.into_iter().flatten().flatten().collect();
        let tree = read_tree(&claim, &config, &members, &options).await?;
        if !tree.has_node(subtree.as_str()) {
            return Err(SplitError::Invalid(format!(
                "{subtree} does not exist on {hosts}; check the cell's root"
            )));
        }
        let above = std::iter::successors(subtree.parent(), ZkPath::parent);
        for path in
            above.filter(|path| tree.has_node(&format!("/zookeeper/quota{path}/zookeeper_limits")))
        {
            notes.push(format!(
                "the quota of {path} also covers other nodes, so it stays on the old servers"
            ));
        }
        let mut copier = Copier {
            tree: Arc::new(Mutex::new(tree)),
            members,
            servers,
            gateways: Gateways::default(),
            awaited: Mutex::default(),
            start: Duration::ZERO,
        };
        let SubtreeCopy { nodes, bytes, .. } = copier.copy(claim.paths(), "").await?;
        if copier.servers.check(claim.paths(), bytes.len()).await? {
            notes.push("the new servers have the copy of an earlier attempt, and will be stopped and emptied".into());
        }
        let bypassers = copier.identify_bypassers(&claim, options.gateways, on_wait).await?;
        let clients = clients_of(&copier.members).await;
        notes.push(describe_readers(clients.as_ref(), &copier.gateways));
        let mut plan = SplitPlan {
            subtree,
            nodes,
            bytes: bytes.len(),
            gateways: copier.gateways.names.iter().cloned().collect(),
            sessions: 0,
            shortest_timeout: None,
            longest_timeout: None,
            limit: LONG_WAIT,
            bypassers,
            notes,
        };
        plan.count_sessions(&copier, options.max_pause).await?;
        Ok(Split {
            config,
            options,
            claim: Arc::new(claim),
            copier,
            plan,
            max_timeout: Duration::ZERO,
        })
    }

    /// Returns what would move.
    pub fn summary(&self) -> &SplitPlan {
        &self.plan
    }

    /// Fails if the plan has found a session or a gateway that would not follow the cell.
    ///
    /// # Errors
    ///
    /// `Refused`.
    pub fn check(&self) -> Result<(), SplitError> {
        let alive = self.plan.bypassers.iter().filter(|it| it.expires_within.is_none());
        let alive = alive.map(|it| (it.session, it.uses.clone())).collect();
        self.copier.check_clients(&alive, &self.options)?;
        match self.plan.bypassers.iter().filter_map(|it| it.expires_within).max() {
            None => Ok(()),
            Some(timeout) => Err(SplitError::Refused(format!(
                "the cell was used by {} without a connection; repeat the command after the session timeout of {}",
                counted(self.plan.bypassers.len() as u64, "session"),
                exact(timeout)
            ))),
        }
    }

    /// Starts the new servers on a copy, checks that they and the gateways could serve it, and stops and empties them.
    ///
    /// `progress` gets the number of nodes that were compared.
    ///
    /// # Errors
    ///
    /// `Refused` if a command fails, if the servers do not come up as one ensemble with that copy, if a gateway cannot
    /// use them, or if the pause would exceed its limit.
    pub async fn rehearse(
        &mut self,
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<Rehearsal, SplitError> {
        self.reserve().await?;
        let rehearsed = self.try_once(progress).await;
        let emptied = self.empty().await;
        let rehearsal = rehearsed?;
        emptied?;
        if rehearsal.pause > self.plan.limit {
            return Err(SplitError::Refused(format!(
                "the cell would be closed for {:.1?}, and the limit is {}; raise the clients' session timeouts, make \
                 the servers start faster, or accept the risk of lost sessions with --max-pause",
                rehearsal.pause,
                exact(self.plan.limit)
            )));
        }
        Ok(rehearsal)
    }

    async fn try_once(
        &mut self,
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<Rehearsal, SplitError> {
        let copier = &mut self.copier;
        copier.catch_up(&self.claim).await?;
        let name = format!("{:032x}", fastrand::u128(..));
        let began = Instant::now();
        let wait = self.plan.limit.max(LONG_WAIT);
        let Ok(started) = timeout(wait, copier.start_on_copy(self.claim.paths(), &name)).await
        else {
            let why = format!(
                "the new servers were not ready after {}{}",
                exact(wait),
                copier.take_awaited()
            );
            return Err(SplitError::Refused(why));
        };
        let started = started?;
        let deletions = started.check_deletions().await;
        let pause = began.elapsed() + 2 * QUIET;
        // A log in another directory is the better explanation of missing nodes.
        copier.servers.check_logs().await?;
        deletions?;
        let nodes = copier.with_tree(|tree| Ok(tree.nodes())).await?;
        let unreadable = started.check_stats(&nodes, progress).await?;
        // Otherwise the session expires.
        let _ = started.session.close().await;
        let longest = self.plan.longest_timeout.unwrap_or_default();
        self.max_timeout = copier.servers.max_session_timeout(longest).await?;
        let mut notes = copier.servers.compare_settings(&copier.members).await;
        let connections = copier.probe(&self.claim).await?;
        let nodes = (nodes.len(), unreadable);
        let Closed { left_open, names_owner } = self.close_rehearsed_copy().await?;
        if names_owner {
            let note = "the cell's ACLs name the identity of zk split, so its clients could still use the old copy; \
                        give zk split its own identity, as the last --auth";
            notes.push(note.into());
        }
        let left_open = left_open.into_iter().collect();
        Ok(Rehearsal { pause, start: self.copier.start, nodes, connections, left_open, notes })
    }

    /// Closes the ACLs on the new servers, which have the same permissions as the old copy will have.
    async fn close_rehearsed_copy(&self) -> Result<Closed, SplitError> {
        let moved = at_servers(&self.config, &self.options.to.to_string())?;
        let (conn, subtree) = moved.connect_without_chroot(None)?;
        // This session began while the claim was held, so the live copy of a later run does not have it.
        let bound = ScopedConn::new(conn.clone()).with_session(&conn.session("/").await?);
        self.claim.mark().await?;
        let closed = acls::close(&bound, &subtree, self.claim.owner(), Saving::Nowhere).await;
        // Otherwise the session expires.
        let _ = conn.close().await;
        Ok(closed?)
    }

    async fn reserve(&self) -> Result<(), SplitError> {
        self.claim.mark().await?;
        self.copier.servers.reserve(self.claim.paths()).await
    }

    async fn empty(&self) -> Result<(), SplitError> {
        // The marks do not protect a server if this run has marked a directory that it does not use.
        self.claim.mark().await?;
        self.copier.servers.empty().await
    }

    /// Pauses the cell, starts the new servers on a copy, and commits the move.
    ///
    /// # Errors
    ///
    /// The message states where the cell is: back on the old servers, unless those were unreachable at the commit.
    pub async fn switch(mut self) -> Result<Moved, SplitError> {
        let claim = self.claim.clone();
        self.reserve().await?;
        let bypassers = self.copier.find_bypassers(&claim, self.options.gateways).await?;
        self.plan.count_sessions(&self.copier, self.options.max_pause).await?;
        let checked = self.copier.check_clients(&bypassers, &self.options);
        let checked = checked.and_then(|()| self.copier.check_probes());
        let longest = self.plan.longest_timeout.unwrap_or_default();
        claim
            .record_timeouts(SessionTimeouts { longest, maximum: self.max_timeout.max(longest) })
            .await?;
        self.copier.catch_up(&claim).await?;
        let began = Instant::now();
        let outcome = match checked {
            Ok(_) => claim.switch(self.plan.limit, &mut self.copier).await,
            Err(why) => PauseEnd::Reopened(why),
        };
        match outcome {
            PauseEnd::Moved => Ok(self.finish(began.elapsed()).await),
            PauseEnd::Reopened(why) => {
                let awaited = self.copier.take_awaited();
                let rest = if self.empty().await.is_ok() {
                    ""
                } else {
                    "; the next run empties the new servers"
                };
                Err(SplitError::Refused(format!(
                    "{why}{awaited}; the cell stays on its old servers{rest}"
                )))
            }
            PauseEnd::Unknown(err) => Err(SplitError::Refused(format!(
                "it is unknown whether the cell has moved ({err}); leave the new servers running, and check with --status"
            ))),
        }
    }

    /// Opens the new servers, closes the old copy, and looks for writes that the commit has missed.
    async fn finish(&self, pause: Duration) -> Moved {
        let mut problems = Vec::new();
        let complete = async {
            CommittedMove::read(self.claim.clone(), self.config.clone()).await?.complete().await
        };
        let (kept, completed) = tokio::join!(self.copier.servers.keep(), complete);
        if let Err(err) = kept {
            problems.push(format!(
                "the empty directory zkcells-split.* stays in version-2 of a new server ({err}); delete it"
            ));
        }
        let left_open = completed.unwrap_or_else(|err| {
            problems.push(format!("the old copy could not be closed ({err}); repeat this command"));
            Vec::new()
        });
        sleep(AFTERMATH).await;
        match self.copier.catch_up(&self.claim).await {
            Ok(writes) => {
                let late = writes.iter().filter(|write| write.session != self.claim.session());
                problems.extend(late.map(|write| self.describe_late(write)));
            }
            Err(err) => problems
                .push(format!("the old subtree could not be checked for late writes: {err}")),
        }
        Moved { pause, start: self.copier.start, left_open, problems }
    }

    fn describe_late(&self, SubtreeWrite { session, path, zxid }: &SubtreeWrite) -> String {
        let meaning = if self.copier.gateways.sessions.contains(session) {
            "it had used a gateway, which confirms no such write"
        } else {
            "it bypasses the gateways, so that write may be lost"
        };
        let path = printable(path.as_str());
        format!(
            "the session {session:#x} has written {path} on the old servers after the copy, at {zxid:#x}; {meaning}"
        )
    }
}

impl SplitPlan {
    /// Counts the sessions that the gateways have named, and sets the limit of the pause by them.
    async fn count_sessions(
        &mut self,
        copier: &Copier,
        max_pause: Option<Duration>,
    ) -> Result<(), Error> {
        let timeouts =
            copier.timeouts_of(copier.gateways.sessions.iter().copied().collect()).await?;
        self.sessions = timeouts.len();
        self.shortest_timeout = timeouts.values().min().copied();
        self.longest_timeout = timeouts.values().max().copied();
        // A session ages from its last ping, and its client backs off before it reconnects.
        self.limit =
            max_pause.or(self.shortest_timeout.map(|timeout| timeout / 4)).unwrap_or(LONG_WAIT);
        Ok(())
    }
}

/// Reads the files of a member. Fails if one of `members` opens local sessions, which no snapshot has.
async fn read_tree(
    claim: &SplitClaim,
    config: &CellConfig,
    members: &[Prober],
    options: &SplitOptions,
) -> Result<LiveTree, SplitError> {
    let session_options = config.session_options(None);
    let mut probes = Vec::new();
    for member in members {
        probes.push(timeout(
            DEFAULT_TIMEOUT / 4,
            ServerSession::open(&member.server, &session_options),
        ));
    }
    let probes: Vec<ServerSession> =
        join_all(probes).await.into_iter().flatten().flatten().collect();
    let marker = claim.mark().await;
    // Otherwise they expire.
    let _ = timeout(DEFAULT_TIMEOUT, join_all(probes.iter().map(Conn::close))).await;
    let marker = marker?;
    let SplitOptions { data_dir, log_dir, .. } = options.clone();
    let subtree = claim.paths().subtree.clone();
    let read = move || {
        LiveTree::open(
            &data_dir,
            log_dir.as_deref(),
            subtree,
            marker,
            (DEFAULT_TIMEOUT / 2, LATELY),
        )
    };
    let tree = blocking(read).await?;
    if probes.iter().any(|probe| tree.timeout(probe.id()).is_none()) {
        let why = "the ensemble has local sessions, which cannot move; restart its servers with localSessionsEnabled=false";
        return Err(SplitError::Refused(why.into()));
    }
    Ok(tree)
}

/// Returns the note about the clients that only read, and so leave no trace in the log.
fn describe_readers(clients: Option<&BTreeMap<i64, String>>, gateways: &Gateways) -> String {
    const SHOWN: usize = 10;
    let advice = "a client that only reads the cell without a gateway would lose its access";
    let Some(clients) = clients else {
        return format!(
            "{advice}; look for one with ss -tn, or add cons to 4lw.commands.whitelist to have the connections listed here"
        );
    };
    let others: Vec<_> =
        clients.iter().filter(|(session, _)| !gateways.sessions.contains(session)).collect();
    let hosts: BTreeSet<_> =
        others.iter().filter_map(|(_, address)| Some(address.rsplit_once(':')?.0)).collect();
    let more = if hosts.len() > SHOWN { " and more" } else { "" };
    format!(
        "{advice}; check the ensemble's {}, from {}{more}",
        counted(others.len() as u64, "other connection"),
        listed(hosts.iter().take(SHOWN))
    )
}

impl std::fmt::Debug for Split {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Split").field("plan", &self.plan).finish_non_exhaustive()
    }
}
