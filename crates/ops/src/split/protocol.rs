//! The writes with which `zk split` pauses a cell, and commits its move. `zkcells::split` has the nodes.
//!
//! ```text
//!              pause: an ephemeral node              commit: one transaction
//!   serving ───────────────────────────▶ paused ─────────────────────────────▶ moved
//!      ▲                                    │
//!      └────────────────────────────────────┘
//!        the node is deleted: by `zk split`, with its session, or by a gateway at the deadline
//! ```
//!
//! The commit deletes the pause, so only one of them wins. It gives the new node a child, so no later delete can win.
//!
//! Only the identity of `zk split`, the *owner*, may create or change the state. Gateways have no identity, so anyone
//! may delete nodes of the directory during a pause, and after a killed run until the next claim. That can only abort
//! the move.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use zkcells::recipes::Owner;
use zkcells::split::{SplitPaths, State};
use zkcells::{
    Acl, Auth, CellConfig, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, Moment,
    Multi, Perms, ScopedConn, Version, ZkPath, if_exists,
};
use zkcells_data::offline::Marker;

use super::SplitError;
use crate::model::text::{exact, printable};
use crate::reservation::directory_acl;

/// The child of a committed state. It holds the zxid of the pause, and backups leave it out.
pub(super) const COMMITTED: &str = "committed";

/// The child of the cell's directory that changes whenever a forwarding address is retired.
pub(super) const RETIRED: &str = "retired";

/// How long the node of another run may take to expire.
const CLAIM_WAIT: Duration = Duration::from_secs(15);

/// How long a run tries to learn whether its commit has happened.
const DECISION_WAIT: Duration = Duration::from_secs(30);

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The most reports that are read. Anyone may add one.
const MAX_REPORTS: usize = 2000;

/// How many characters of a gateway's error are kept.
const MAX_ERROR_CHARS: usize = 500;

/// The data of the node `plan`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunInfo {
    /// The new servers.
    pub to: String,
    /// The process of `zk split`, such as `host (pid 7)`.
    pub by: String,
    /// Whether the gateways must open their connections to the new servers, and keep them until this changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_probe: bool,
}

/// What a gateway reports to `zk split`. It does so at each change of `plan`, and at the pause.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GatewayReport {
    /// The `czxid` of the node `plan`.
    pub plan: i64,
    /// The process of the gateway.
    pub name: String,
    /// The sessions that have had a link through it since the plan began.
    pub sessions: Vec<i64>,
    /// Whether its `may_move_to` has the new servers.
    pub follows: bool,
    /// How many connections it holds to the new servers, or why it cannot use them; `None` unless that was requested.
    #[serde(default)]
    pub probe: Option<Result<usize, String>>,
}

/// The sum of the gateways' reports.
#[derive(Clone, Debug, Default)]
pub struct Gateways {
    /// Their processes.
    pub names: BTreeSet<String>,
    /// The gateways whose last report states that they would not follow.
    pub refusing: BTreeSet<String>,
    /// The sessions of their clients, and their own.
    pub sessions: BTreeSet<i64>,
    /// The [probe](GatewayReport::probe) of each gateway that has reported one.
    pub probes: BTreeMap<String, Result<usize, String>>,
}

/// Identifies one run of `zk split` in the directories of the new servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RunId {
    /// The same for all splits of one cell from one ensemble.
    pub(super) source: String,
    /// The fencing token: a later run has a higher one.
    pub(super) token: i64,
}

impl RunId {
    pub(super) fn file_name(&self) -> String {
        format!("zkcells-split.{}.{}", self.source, self.token)
    }

    /// Returns the run with the [`file_name`](Self::file_name) `name`, if it has the same source.
    pub(super) fn sibling(&self, name: &str) -> Option<RunId> {
        let token = name.rsplit_once('.')?.1.parse().ok()?;
        Some(RunId { source: self.source.clone(), token }).filter(|run| run.file_name() == name)
    }
}

/// The exclusive right to move one cell. It ends with the session in which it was taken.
#[derive(Debug)]
pub struct SplitClaim {
    conn: Arc<dyn Conn>,
    bound: ScopedConn,
    session: i64,
    paths: SplitPaths,
    run_info: RunInfo,
    /// The `czxid` of the node `plan`.
    plan: i64,
    /// A zxid and the `ctime` of the node `gateways`. No copy has that node, so they identify this ensemble.
    origin: (i64, i64),
    /// The ACL entry that gives the identity of `zk split` all permissions.
    owner: Acl,
    /// The version of the node `gateways` after the last marker.
    markers: AtomicI32,
}

/// The session timeouts at the time of a move.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct SessionTimeouts {
    /// The longest timeout of the cell's sessions.
    pub(super) longest: Duration,
    /// The longest timeout that the new servers grant.
    pub(super) maximum: Duration,
}

/// What happens while the cell is paused.
pub trait Steps: Send {
    /// Starts the new servers on a copy of the cell with the state `Arriving`, and makes sure that it lacks no write
    /// that was confirmed.
    fn prepare(
        &mut self,
        claim: &SplitClaim,
        copy: &str,
    ) -> impl Future<Output = Result<(), SplitError>> + Send;
}

/// How a pause has ended.
#[derive(Debug)]
pub enum PauseEnd {
    /// The cell is on the new servers.
    Moved,
    /// The old servers serve the cell again, for this reason. Only now may the new servers be emptied.
    Reopened(SplitError),
    /// The old servers did not report whether the commit has happened.
    Unknown(Error),
}

pub(super) async fn create_if_missing(
    conn: &dyn Conn,
    path: &ZkPath,
    acl: Vec<Acl>,
) -> Result<(), Error> {
    // Servers check permissions first, so a create alone cannot tell whether it is needed.
    if !matches!(conn.exists(path).await, Ok(None)) {
        return Ok(());
    }
    match conn.create(path, "", CreateOptions::default().with_acl(acl)).await {
        Err(err) if err.kind() != ErrorKind::NodeExists => Err(err),
        _ => Ok(()),
    }
}

/// Returns the credentials whose identity owns the nodes of a split: the last ones, because `--auth` comes after the
/// configuration. Any others may belong to the cell's clients.
pub(super) fn own_credentials(config: &CellConfig) -> Result<&Auth, SplitError> {
    let why = "it needs an identity, which will own the cell's forwarding address; write USER:PASSWORD to a file, \
               keep that file, and add --auth digest:FILE";
    config.auth.last().ok_or_else(|| SplitError::Invalid(why.into()))
}

/// Returns the ACL entry for `credentials`, as the servers spell it. It replaces the ACL of `path` to find out.
async fn entry_of(conn: &dyn Conn, path: &ZkPath, credentials: &Auth) -> Result<Acl, SplitError> {
    conn.set_acl(path, [Acl::world(Perms::READ), Acl::creator(Perms::ALL)], Version::Any).await?;
    let user = credentials.secret.expose().split(':').next();
    let is_own = |entry: &Acl| match credentials.scheme.as_str() {
        "digest" => entry.scheme == "digest" && entry.id.split(':').next() == user,
        "kerberos" => entry.scheme == "sasl",
        scheme => entry.scheme == scheme,
    };
    let why = "the servers derive no identity from the last credentials; add --auth digest:FILE";
    let (acl, _) = conn.acl(path).await?;
    acl.into_iter().find(is_own).ok_or_else(|| SplitError::Invalid(why.into()))
}

/// Returns the owner of the cell's state, if there is one. Another owner would take the closed ACLs for open ones.
async fn recorded_owner(conn: &dyn Conn, paths: &SplitPaths) -> Result<Option<Acl>, Error> {
    let Some((acl, _)) = if_exists(conn.acl(&paths.state).await)? else { return Ok(None) };
    Ok(acl.into_iter().find(|entry| entry.scheme != "world" && !entry.is_hidden()))
}

fn pause_has_ended() -> SplitError {
    let why =
        "the pause ended before the commit, because it timed out or a client deleted its node";
    SplitError::Refused(why.into())
}

impl SplitClaim {
    /// Claims the cell `config` for a move to the servers `to`. `conn` leads to its ensemble, without a chroot.
    ///
    /// # Errors
    ///
    /// `Invalid` if the cell cannot be split, or has no `may_move_to` or credentials. `Refused` if it is closed, if its
    /// nodes belong to another identity, or if another `zk split` is running. `Failed` for the errors of requests.
    pub async fn take(
        conn: Arc<dyn Conn>,
        config: &CellConfig,
        to: &str,
    ) -> Result<SplitClaim, SplitError> {
        let claim = SplitClaim::take_in_any_state(conn, config, to).await?;
        match claim.paths.read_state(&claim.bound).await? {
            None => Ok(claim),
            Some(state) => Err(SplitError::Refused(state.explain())),
        }
    }

    /// Like [`take`](Self::take), also for a cell that is closed. No earlier run can commit after this.
    pub(super) async fn take_in_any_state(
        conn: Arc<dyn Conn>,
        config: &CellConfig,
        to: &str,
    ) -> Result<SplitClaim, SplitError> {
        match SplitClaim::create_nodes(conn, config, to).await {
            Err(SplitError::Failed(err)) if err.kind() == ErrorKind::NoAuth => {
                Err(SplitError::Refused(format!(
                    "this identity may not write {}; use the credentials of the cell's first zk split, or let an \
                     administrator change that ACL",
                    err.path()
                )))
            }
            claim => claim,
        }
    }

    async fn create_nodes(
        conn: Arc<dyn Conn>,
        config: &CellConfig,
        to: &str,
    ) -> Result<SplitClaim, SplitError> {
        let paths = super::paths_of(config)?;
        let credentials = own_credentials(config)?;
        let session = conn.session("/").await?;
        let bound = ScopedConn::new(conn.clone()).with_session(&session);
        let splits = ZkPath::new(SplitPaths::PARENT)?;
        for path in splits.parent().iter().chain([&splits]) {
            create_if_missing(&bound, path, directory_acl(config)).await?;
        }
        let acl = |world| vec![Acl::world(world), Acl::creator(Perms::ALL)];
        // Any gateway may respond.
        let open_to_gateways = Perms::READ | Perms::CREATE;
        create_if_missing(&bound, &paths.directory, acl(Perms::READ)).await?;
        create_if_missing(&bound, &paths.gateways, acl(open_to_gateways)).await?;
        let Owner { hostname, pid, .. } = Owner::here("");
        let by = format!("{hostname} (pid {pid})");
        let run_info = RunInfo { to: to.into(), by, wants_probe: false };
        let plan = create_plan(&bound, &paths, &run_info, acl(Perms::READ)).await?;
        let owner = match recorded_owner(&bound, &paths).await? {
            Some(owner) => owner,
            None => entry_of(&bound, &paths.plan, credentials).await?,
        };
        let origin = bound.get(&paths.gateways).await?.stat;
        // A killed run may have left its mark on a live copy. Another cell at the same path must not claim that.
        let retired = bound.exists(paths.directory.child(RETIRED)).await?;
        let origin = (retired.map_or(origin.czxid, |it| it.mzxid), origin.ctime);
        let markers = AtomicI32::new(0);
        let session = session.id();
        let claim =
            SplitClaim { conn, bound, session, paths, run_info, plan, origin, owner, markers };
        // Only now, because another run's pause needs the ACL of the directory as it is.
        claim.restrict(&claim.paths.directory, Perms::READ).await?;
        claim.restrict(&claim.paths.gateways, open_to_gateways).await?;
        claim.mark().await?;
        Ok(claim)
    }

    /// Returns the ACL that gives all permissions to the owner, and only `world` to everyone else.
    pub(super) fn acl(&self, world: Perms) -> Vec<Acl> {
        vec![Acl::world(world), self.owner.clone()]
    }

    async fn restrict(&self, path: &ZkPath, world: Perms) -> Result<(), Error> {
        self.bound.set_acl(path, self.acl(world), Version::Any).await.map(drop)
    }

    /// Returns the nodes of the cell.
    pub fn paths(&self) -> &SplitPaths {
        &self.paths
    }

    /// Returns the connection whose requests fail once the claim's session has ended.
    pub(super) fn conn(&self) -> &dyn Conn {
        &self.bound
    }

    pub(super) fn session(&self) -> i64 {
        self.session
    }

    pub(super) fn owner(&self) -> &Acl {
        &self.owner
    }

    pub(super) fn run_id(&self) -> RunId {
        RunId { source: format!("{:x}-{:x}", self.origin.0, self.origin.1), token: self.plan }
    }

    /// Commits a transaction that changes nothing of the cell.
    ///
    /// # Errors
    ///
    /// The errors of writes; `SessionExpired` if the claim is lost.
    pub async fn mark(&self) -> Result<Marker, Error> {
        let marker = self.bound.set(&self.paths.gateways, "", Version::Any);
        let (stat, plan) = futures::try_join!(marker, self.bound.exists(&self.paths.plan))?;
        // Anyone may delete it during a pause, and another run may then take a claim.
        if plan.is_none_or(|plan| plan.czxid != self.plan) {
            let lost = Error::new("", &self.paths.plan, ErrorKind::Contended);
            return Err(lost.with_detail("another client has deleted the claim of this run"));
        }
        self.markers.store(stat.version, Ordering::Relaxed);
        Ok(Marker { zxid: stat.mzxid, session: self.session })
    }

    /// Stores the session timeouts for which a revert must wait.
    pub(super) async fn record_timeouts(&self, timeouts: SessionTimeouts) -> Result<(), Error> {
        // Numbers always convert.
        let data = serde_json::to_vec(&timeouts).unwrap_or_default();
        self.bound.set(&self.paths.directory, data, Version::Any).await.map(drop)
    }

    pub(super) async fn recorded_timeouts(&self) -> Result<SessionTimeouts, Error> {
        let node = self.bound.get(&self.paths.directory).await?;
        if node.data.is_empty() {
            return Ok(SessionTimeouts::default());
        }
        serde_json::from_slice(&node.data).map_err(|_| {
            Error::new("get", &self.paths.directory, ErrorKind::BadData)
                .with_detail("it holds no session timeouts")
        })
    }

    /// Makes the gateways report again.
    ///
    /// # Errors
    ///
    /// As for [`mark`](Self::mark).
    pub async fn ask_gateways(&self) -> Result<(), Error> {
        self.ask(&self.run_info).await
    }

    /// Makes the gateways connect to the new servers and report, until the next [`ask_gateways`](Self::ask_gateways).
    ///
    /// # Errors
    ///
    /// As for [`mark`](Self::mark).
    pub async fn request_probes(&self) -> Result<(), Error> {
        self.ask(&RunInfo { wants_probe: true, ..self.run_info.clone() }).await
    }

    async fn ask(&self, run_info: &RunInfo) -> Result<(), Error> {
        let data = serde_json::to_vec(run_info).unwrap_or_default();
        self.bound.set(&self.paths.plan, data, Version::Any).await.map(drop)
    }

    /// Adds the reports that are there now to `gateways`, and deletes them.
    ///
    /// # Errors
    ///
    /// As for [`mark`](Self::mark).
    pub async fn collect_reports(&self, gateways: &mut Gateways) -> Result<(), Error> {
        let mut names = self.bound.children(&self.paths.gateways).await?.names;
        names.sort_unstable();
        let paths = names.iter().take(MAX_REPORTS).map(|name| self.paths.gateways.child(name));
        let requests: Vec<_> = paths
            .map(|path| (self.bound.get(&path), self.bound.delete(&path, Version::Any)))
            .collect();
        for (node, deleted) in requests {
            // A node that is gone, unreadable or has children is no report.
            let (node, _) = futures::join!(node, deleted);
            let Ok(node) = node else { continue };
            let report = serde_json::from_slice::<GatewayReport>(&node.data).ok();
            let Some(report) = report.filter(|report| report.plan == self.plan) else { continue };
            let name = printable(&report.name);
            if report.follows {
                gateways.refusing.remove(&name);
            } else {
                gateways.refusing.insert(name.clone());
            }
            if let Some(probe) = report.probe {
                let one_line = |why: String| {
                    why.chars().filter(|it| !it.is_control()).take(MAX_ERROR_CHARS).collect()
                };
                gateways.probes.insert(name.clone(), probe.map_err(one_line));
            }
            gateways.names.insert(name);
            gateways.sessions.extend(report.sessions);
            gateways.sessions.insert(node.stat.ephemeral_owner);
        }
        Ok(())
    }

    /// Pauses the cell for at most `limit`, runs `steps`, and commits the move. Call it at most once.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before the commit, the pause ends with the session or at `limit`.
    pub async fn switch(&self, limit: Duration, steps: &mut impl Steps) -> PauseEnd {
        let copy = format!("{:032x}", fastrand::u128(..));
        let moved = State::Moved { to: self.run_info.to.clone(), copy: copy.clone() };
        self.switch_to(&moved, &copy, limit, steps).await
    }

    /// Like [`switch`](Self::switch), but commits the state `last`, which is about the copy with the name `copy`.
    pub(super) async fn switch_to(
        &self,
        last: &State,
        copy: &str,
        limit: Duration,
        steps: &mut impl Steps,
    ) -> PauseEnd {
        // With this, gateways end a pause at its limit, and open a copy that is committed.
        if let Err(err) = self.restrict(&self.paths.directory, Perms::READ | Perms::DELETE).await {
            return PauseEnd::Reopened(err.into());
        }
        let outcome = self.decide(last, copy, limit, steps).await;
        // Otherwise the next claim does it.
        let _ = self.restrict(&self.paths.directory, Perms::READ).await;
        outcome
    }

    async fn decide(
        &self,
        last: &State,
        copy: &str,
        limit: Duration,
        steps: &mut impl Steps,
    ) -> PauseEnd {
        let preparing = async {
            let paused = self.pause(limit).await?;
            let prepared = steps.prepare(self, copy).await;
            // Clients may write again after the pause, so they are not to blame.
            if prepared.is_err() && matches!(self.bound.exists(&self.paths.state).await, Ok(None)) {
                return Err(pause_has_ended());
            }
            prepared.map(|()| paused)
        };
        let failure = match timeout(limit, preparing).await {
            Ok(Ok(paused)) => match self.commit(last, paused).await {
                Ok(()) => return PauseEnd::Moved,
                Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::BadVersion) => {
                    pause_has_ended()
                }
                Err(err) => err.into(),
            },
            Ok(Err(err)) => err,
            Err(_) => SplitError::Refused(format!(
                "the new servers were not ready within the limit of {}",
                exact(limit)
            )),
        };
        // A commit whose reply was lost may have happened, or may still be on its way.
        let deadline = Moment::after(DECISION_WAIT);
        loop {
            match self.end_pause().await {
                Ok(Some(state)) if state == *last => return PauseEnd::Moved,
                Ok(None) => return PauseEnd::Reopened(failure),
                // Another run has taken over, perhaps with the same servers.
                Ok(Some(state)) => {
                    return PauseEnd::Unknown(
                        Error::from(ErrorKind::Contended).with_detail(state.explain()),
                    );
                }
                Err(err) if deadline.is_past() => return PauseEnd::Unknown(err),
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Returns the zxid of the pause.
    async fn pause(&self, limit: Duration) -> Result<i64, Error> {
        let state = State::Paused { limit_ms: limit.as_millis().try_into().unwrap_or(u64::MAX) };
        let options = CreateOptions::from(Mode::Ephemeral).with_acl(vec![Acl::world(Perms::READ)]);
        Ok(self.bound.create(&self.paths.state, state.to_json(), options).await?.1.czxid)
    }

    async fn commit(&self, last: &State, paused: i64) -> Result<(), Error> {
        let SplitPaths { state, gateways, .. } = &self.paths;
        let options = CreateOptions::default().with_acl(self.acl(Perms::READ));
        // Any other run has written a marker before its own pause.
        let steps = Multi::new()
            .check(gateways, Version::Exact(self.markers.load(Ordering::Relaxed)))
            .delete(state, Version::Any)
            .create(state, last.to_json(), options.clone())
            .create(state.child(COMMITTED), paused.to_string(), options);
        self.bound.multi(steps).await.map(drop)
    }

    /// Deletes this claim's pause, if it still exists, and returns the state after that.
    async fn end_pause(&self) -> Result<Option<State>, Error> {
        self.conn.sync("/").await?;
        let stat = self.conn.exists(&self.paths.state).await?;
        if stat.is_some_and(|stat| stat.ephemeral_owner == self.session) {
            match if_exists(self.conn.delete(&self.paths.state, Version::Any).await) {
                Err(err) if err.kind() != ErrorKind::NotEmpty => return Err(err),
                _ => {}
            }
        }
        self.paths.read_state(&*self.conn).await
    }
}

/// Creates the node `plan`, and returns its `czxid`. Waits for the node of a run that was killed to expire.
async fn create_plan(
    conn: &dyn Conn,
    paths: &SplitPaths,
    run_info: &RunInfo,
    acl: Vec<Acl>,
) -> Result<i64, SplitError> {
    let data = serde_json::to_vec(run_info).unwrap_or_default();
    let deadline = Moment::after(CLAIM_WAIT);
    loop {
        let options = CreateOptions::from(Mode::Ephemeral).with_acl(acl.clone());
        match conn.create(&paths.plan, &data, options).await {
            Err(err) if err.kind() == ErrorKind::NodeExists => {}
            created => return Ok(created?.1.czxid),
        }
        let Some((node, changed)) = if_exists(conn.get_watch(&paths.plan).await)? else { continue };
        if timeout(deadline.remaining(), changed).await.is_err() {
            let other =
                serde_json::from_slice::<RunInfo>(&node.data).map(|it| it.by).unwrap_or_default();
            return Err(SplitError::Refused(format!(
                "another zk split of this cell is running on {}",
                printable(&other)
            )));
        }
    }
}
