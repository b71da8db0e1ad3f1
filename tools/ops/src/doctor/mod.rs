//! The doctor: adds the checks of clients, settings and nodes to a survey of the members.
//!
//! A [`Survey`] is what was observed on each server of an ensemble. A server is *committing* if it has committed a
//! transaction for the survey.
//!
//! Each report has a checklist: `require` adds checks to it, `complete` marks them as made, and `leave` marks them as
//! unchecked, with the reason.

mod files;
mod mirrors;
mod near_limits;
mod nodes;
mod quotas;
mod settings;
mod startup;
#[cfg(test)]
mod tests;

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use zkcells::internal::tree::scan_all;
use zkcells::internal::{MAX_REQUEST, Rebase, TopLevel};
use zkcells::tree::ScanOptions;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, ZkPath};

pub use self::files::{SavedFiles, check_files};
use self::near_limits::SAMPLE;
use self::nodes::{NEED_NODES, NodeChecks, TreeAge};
pub use self::quotas::probe_quotas;
use self::quotas::{Enforcement, NEED_QUOTAS};
pub use self::startup::ServerConfig;
use crate::members::judge::{MANY_WATCHES, NO_SERVER};
use crate::members::observed::{WriteTest, epoch_of, parse};
use crate::members::pace::{OnProgress, Pace};
use crate::members::roster::Roster;
use crate::members::survey::{Surveyed, survey};
use crate::members::unchecked::{NEEDS_FILES, WORD_REFUSED, WORD_TIMED_OUT};
use crate::members::words::{Numbers, Prober};
use crate::members::{Survey, by_servers, in_memory, in_order, max_concurrent_surveys};
use crate::model::text::{exact, grouped, share};
use crate::model::{
    Check, CheckOptions, CompareTrees, Finding, MemberState, Report, Role, Severity, Target,
};

/// The checks that need a server's files.
const NEED_FILES: [Check; 2] = [Check::LogsOnlyGrow, Check::DiskFull];

/// How many ensembles have their nodes read at once.
const MAX_CONCURRENT_SCANS: usize = 8;
/// The most watches that a server is asked to list. It sets and fires none meanwhile.
const MAX_LISTED_WATCHES: u64 = 500_000;
/// The pause between two lists of the sessions. A leader omits a session for a moment whenever it hears of it.
const SESSIONS_PAUSE: Duration = Duration::from_millis(500);

/// Checks the members, the clients, the settings and the nodes of each of `targets`.
///
/// Returns a report for each target, in their order, with the survey on which it rests. Each node is read once, from a
/// follower if there is one, and again from each member for a [comparison](CompareTrees). No node is changed.
/// `on_progress` gets the number of nodes since its last call.
///
/// # Limits
///
/// `zk doctor --help` and `etc/docs/operating.md` describe the checks and their limits. In addition:
///
/// - `mixed-lock-names` also reports an election that `zk elect` shares with another library.
/// - A value near its limit is a failure rather than a warning if reaching the limit would break something.
/// - The time until a limit is reached is estimated from two readings at least 2 s apart. For ephemeral nodes, it is
///   estimated from the last ten minutes.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells_ops::{CheckOptions, Target, doctor};
/// let cells = zkcells::Cells::builder().cell("nyc", "memory:").build()?;
/// let targets = [Target::new(&cells.cell(&zkcells::CellName::new("nyc")?)?)];
/// for (report, _) in doctor(&targets, &CheckOptions::default(), &|_| {}).await {
///     assert_eq!(report.findings, []);
/// }
/// # Ok(()) }
/// ```
///
/// # Cancel safety
///
/// If the future is dropped, its sessions close or expire.
pub async fn doctor(
    targets: &[Target],
    options: &CheckOptions,
    on_progress: &(dyn Fn(usize) + Sync),
) -> Vec<(Report, Survey)> {
    let scans = Semaphore::new(MAX_CONCURRENT_SCANS);
    let groups = by_servers(targets);
    let checks: Vec<_> =
        groups.iter().map(|group| check_group(group, options, &scans, on_progress)).collect();
    in_order(stream::iter(checks).buffer_unordered(max_concurrent_surveys()).concat().await)
}

/// Like [`doctor`] for one target, but lists no watches and reads no nodes. So it can run every minute.
///
/// The summary of a healthy ensemble ends with its [caveat](Report::caveat).
///
/// # Cancel safety
///
/// If the future is dropped, its sessions expire.
pub async fn check_servers(target: &Target, options: &CheckOptions) -> Report {
    let mut exam = Exam::start(target, options).await;
    exam.judge();
    exam.check_zxid().await;
    exam.check_limits(target);
    exam.report.summary = exam.report.summary_with_caveat();
    exam.report.about(target)
}

/// Checks targets with the same servers, one after the other.
async fn check_group(
    group: &[(usize, &Target)],
    options: &CheckOptions,
    scans: &Semaphore,
    on_progress: OnProgress<'_>,
) -> Vec<(usize, (Report, Survey))> {
    let Some((_, first)) = group.first() else { return Vec::new() };
    let mut exam = Exam::start(first, options).await;
    // The semaphore is never closed.
    let _permit = scans.acquire().await;
    exam.list_watches().await;
    if options.wants(Check::PeerPort) {
        exam.surveyed.survey.add_peer_ports().await;
    }
    let mut pace = Pace::new(options, on_progress);
    if exam.needs_comparison(group.iter().map(|(_, target)| *target)) {
        let trees = exam.surveyed.compare_trees(first, options, &mut pace).await;
        exam.surveyed.survey.trees = Some(trees);
    }
    exam.judge();
    exam.check_zxid().await;
    let common = exam.report.clone();
    let mut reports = Vec::new();
    for (index, target) in group {
        exam.report = common.clone().about(target);
        exam.check_limits(target);
        let checks = [&NEED_NODES[..], &NEED_QUOTAS].concat();
        exam.report.checks.require(&checks, options);
        match exam.check_nodes(target, &mut pace).await {
            Ok(()) => exam.report.checks.complete(&checks),
            Err(reason) => exam.report.checks.leave(&checks, &reason),
        }
        reports.push((*index, (exam.report.clone(), exam.surveyed.survey.clone())));
    }
    reports
}

/// Returns a finding if the low half of `zxid` is near its end. A standalone server, in epoch 0, just continues.
fn zxid_finding(zxid: i64, options: &CheckOptions) -> Option<Finding> {
    let used = zxid.cast_unsigned() & u64::from(u32::MAX);
    let evidence = format!(
        "epoch {} has used {}",
        epoch_of(zxid),
        share(used, u32::MAX.into(), "transactions")
    );
    (epoch_of(zxid) > 0 && options.is_near(used, u32::MAX.into()))
        .then(|| Finding::new(Check::ZxidNearEnd, evidence))
}

/// The examination of one ensemble.
struct Exam<'a> {
    options: &'a CheckOptions,
    surveyed: Surveyed,
    report: Report,
}

impl<'a> Exam<'a> {
    async fn start(target: &Target, options: &'a CheckOptions) -> Self {
        let mut surveyed = survey(target, options).await;
        surveyed.add_digests().await;
        if options.wants(Check::BusyClient) || options.wants(Check::ConnectionsNearLimit) {
            let servers: Vec<_> = surveyed.committing().collect();
            for (prober, observed) in servers {
                observed.connections = prober.connections().await.map(|all| {
                    let mut counts = Numbers::new();
                    for connection in all {
                        *counts.entry(connection.ip().into()).or_default() += 1;
                    }
                    counts
                });
                observed.has_timed_out |= prober.take_timeout();
            }
        }
        // `judge` replaces this report, unless the target has no servers.
        Exam { options, surveyed, report: in_memory() }
    }

    async fn list_watches(&mut self) {
        let servers: Vec<_> = self.surveyed.committing().collect();
        for (prober, observed) in servers {
            let is_due = observed
                .metric("watch_count")
                .is_some_and(|it| (MANY_WATCHES..=MAX_LISTED_WATCHES).contains(&it));
            if is_due && self.options.wants(Check::BusyClient) {
                observed.top_watcher = prober.top_watcher().await;
            }
        }
    }

    fn has_servers(&self) -> bool {
        !self.surveyed.survey.servers.is_empty()
    }

    fn judge(&mut self) {
        if !self.has_servers() {
            return;
        }
        self.report = self.surveyed.survey.judge(self.options);
        let has_server = self.surveyed.survey.reference().is_some();
        self.report.checks.require(&NEED_FILES, self.options);
        self.report.checks.leave(&NEED_FILES, if has_server { NEEDS_FILES } else { NO_SERVER });
    }

    fn leader(&self) -> Option<&Prober> {
        self.surveyed.prober(Roster::of(&self.surveyed.survey).leader()?.survey_index()?)
    }

    async fn check_zxid(&mut self) {
        if !self.has_servers() {
            return;
        }
        let survey = &self.surveyed.survey;
        // Any member shows the epoch and its counter. A standalone server just continues after it overflows.
        let server =
            survey.reference().and_then(|index| survey.servers.get(index)).map(|it| it.latest());
        self.report.checks.require(&[Check::ZxidNearEnd], self.options);
        self.report.checks.record(Check::ZxidNearEnd, server.is_none().then(|| NO_SERVER.into()));
        let zxid = server.filter(|it| it.mode != Some("standalone")).and_then(|it| it.zxid);
        let wanted = zxid.filter(|_| self.options.wants(Check::ZxidNearEnd));
        let Some(mut finding) = wanted.and_then(|zxid| zxid_finding(zxid, self.options)) else {
            return;
        };
        if let Some(leader) = self.leader() {
            let before = parse(&leader.srvr().await).zxid;
            let start = Instant::now();
            sleep(SAMPLE).await;
            let after = parse(&leader.srvr().await).zxid;
            if let Some((before, after)) =
                before.zip(after).filter(|(one, other)| epoch_of(*one) == epoch_of(*other))
            {
                let left = u64::from(u32::MAX - after as u32);
                finding = finding.with_forecast(left, after.abs_diff(before), start.elapsed());
            }
        }
        self.report.add(finding, self.options);
    }

    /// Compares the limits in the configuration of `target` with the servers' limits.
    fn check_limits(&mut self, target: &Target) {
        let roster = Roster::of(&self.surveyed.survey);
        let mut findings = Vec::new();
        for (status, server) in roster.committing() {
            if let (Some(wanted), Some(WriteTest::Committed { timeout, .. })) =
                (target.config.session_timeout(), &server.write)
                && wanted != *timeout
            {
                let evidence = format!(
                    "the session timeout is {}, but {status} grants {}",
                    exact(wanted),
                    exact(*timeout)
                );
                findings.push(
                    Finding::new(Check::Configuration, evidence).with_severity(Severity::Notice),
                );
            }
            // An unset property means the default limit, but only if the server's properties could be read at all.
            let limit = server
                .property("jute.maxbuffer")
                .map_or(Some(MAX_REQUEST as u64), parse_java_number);
            if let Some(limit) =
                limit.filter(|limit| server.properties.is_some() && *limit < target.max_request())
            {
                let evidence = format!(
                    "max_request is {}, but {status} has jute.maxbuffer={limit}",
                    grouped(target.max_request())
                );
                let advice = "raise jute.maxbuffer on that member, because a larger transaction drops it from the quorum; if \
                              all members have this limit, set the cell's max_request to it";
                let finding = Finding::new(Check::Configuration, evidence);
                findings.push(finding.with_severity(Severity::Warning).with_advice(advice));
            }
        }
        for finding in findings {
            self.report.add(finding, self.options);
        }
    }

    /// Whether the trees of all members are to be read for `targets`.
    fn needs_comparison<'t>(&self, mut targets: impl Iterator<Item = &'t Target>) -> bool {
        let survey = &self.surveyed.survey;
        let is_due = match self.options.compare_trees {
            CompareTrees::WithoutDigests => {
                targets.any(Target::is_whole_cell) && survey.why_trees_unchecked().is_some()
            }
            CompareTrees::Always => true,
        };
        let findings = survey.judge(self.options).findings;
        self.options.wants(Check::TreesDiffer)
            && (is_due || findings.iter().any(|it| it.check == Check::TreesDiffer))
    }

    /// Checks the root, the nodes and the quotas of `target`. The error explains why it could not.
    async fn check_nodes(&mut self, target: &Target, pace: &mut Pace<'_>) -> Result<(), String> {
        let connected = if self.has_servers() {
            let roster = Roster::of(&self.surveyed.survey);
            let usable = roster.rows.iter().filter(|row| row.commits());
            // The scan is a load, so it prefers a healthy member, and among those a follower.
            let row = usable.min_by_key(|row| {
                (row.status.state != MemberState::Ok, row.status.role == Some(Role::Leader))
            });
            let index = row.and_then(|row| row.survey_index());
            // A load balancer has no row, but nodes can be read through it.
            let index = index.or(self.surveyed.survey.reference()).ok_or(NO_SERVER)?;
            self.surveyed.connect(index, target, self.options)
        } else {
            target.connect(self.options.read_timeout)
        };
        let (conn, root) = connected.map_err(|err| err.to_string())?;
        let checked = self.check_tree(&*conn, root, target, pace).await;
        // A session that cannot be closed expires.
        let _ = conn.close().await;
        checked.map_err(|err| err.to_string())
    }

    async fn check_tree(
        &mut self,
        conn: &dyn Conn,
        root: ZkPath,
        target: &Target,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let options = self.options;
        // A missing root is normal on an unused ensemble. The top nodes show whether the cell is misconfigured instead.
        if conn.exists(&root).await.is_ok_and(|stat| stat.is_none()) {
            let chroot = target.hosts().map_or(ZkPath::root(), |hosts| hosts.chroot().clone());
            let top = TopLevel::of(conn.children(&chroot).await)?;
            let top = top.without_empty_zk(conn.exists(chroot.child("zk")).await.ok().flatten());
            if let Some(why) = target.config.explain_missing_root(&top) {
                self.report.add(Finding::new(Check::Configuration, why), options);
                return Err(Error::new("", &target.top, ErrorKind::NoCellRoot));
            }
            return Ok(());
        }
        self.check_second_root(conn, &root, target).await;
        let to_shown = Rebase::new(root, target.top.clone());
        let roots: Vec<_> =
            target.subtrees.iter().filter_map(|path| to_shown.inverse().apply(path)).collect();
        let enforcement = self.enforcement();
        let leader = Roster::of(&self.surveyed.survey)
            .leader()
            .and_then(|row| self.surveyed.prober(row.survey_index()?));
        let has_servers = self.has_servers();
        let mut checks =
            NodeChecks::new(&mut self.report, options, conn, to_shown, target.max_request());
        let mut scan_options = ScanOptions::default();
        scan_options.only_stats = true;
        scan_options.max_round = options.nodes_per_second.map(|rate| rate as usize);
        scan_options.excluded.push(ZkPath::root().child("zookeeper"));
        let wants_nodes = NEED_NODES.iter().any(|check| options.wants(*check));
        for root in roots.iter().filter(|_| wants_nodes) {
            checks.find_copy_around(root).await;
            let mut entries = scan_all(conn, vec![root.clone()], scan_options.clone());
            while let Some(entry) = entries.next().await {
                if checks.visit(entry) {
                    checks.check_suspects().await;
                }
                pace.count().await;
            }
        }
        if NEED_QUOTAS.iter().any(|check| options.wants(*check)) {
            quotas::check(&mut checks, &roots, enforcement).await;
        }
        if has_servers
            && options.wants(Check::EphemeralWithoutSession)
            && check_sessions(&mut checks, leader).await.is_none()
        {
            let reason = if leader.is_some_and(Prober::take_timeout) {
                WORD_TIMED_OUT
            } else if leader.is_some() {
                WORD_REFUSED
            } else {
                "only the leader lists the sessions; list its address"
            };
            checks.report.checks.leave(&[Check::EphemeralWithoutSession], reason);
        }
        checks.finish(TreeAge::Live).await;
        Ok(())
    }

    /// Warns if clients seem to use the cell with two different roots.
    async fn check_second_root(&mut self, conn: &dyn Conn, root: &ZkPath, target: &Target) {
        let name = &target.config.name;
        if target.config.mount().to().is_root()
            && !target.top.is_root()
            && let Ok(Some(_)) = conn.exists(root.child("zk").child(name.as_str())).await
        {
            let evidence = format!(
                "its root is /, but it also has /zk/{name}, where clients without that root keep their nodes and locks"
            );
            let finding =
                Finding::new(Check::Configuration, evidence).with_severity(Severity::Warning);
            self.report
                .add(finding.with_advice("give the cell the same root on all hosts"), self.options);
        }
    }

    fn enforcement(&self) -> Enforcement {
        let roster = Roster::of(&self.surveyed.survey);
        let known = roster.committing().filter(|(_, it)| it.properties.is_some());
        let settings: Vec<_> = known.map(|(_, it)| it.property("zookeeper.enforceQuota")).collect();
        if !self.has_servers() {
            Enforcement::NotApplicable
        } else if settings
            .iter()
            .any(|it| !it.is_some_and(|value| value.eq_ignore_ascii_case("true")))
        {
            Enforcement::Off
        } else if settings.len() == roster.committing().count() {
            Enforcement::On
        } else {
            Enforcement::Unknown
        }
    }
}

/// Reports the owners of ephemeral nodes that the leader does not know. `None` if it does not list its sessions.
async fn check_sessions(checks: &mut NodeChecks<'_>, leader: Option<&Prober>) -> Option<()> {
    let mut unknown: Vec<i64> = checks.sessions.keys().copied().collect();
    unknown.sort_unstable();
    for pause in [Duration::ZERO, SESSIONS_PAUSE] {
        if unknown.is_empty() {
            return Some(());
        }
        sleep(pause).await;
        // The session of this check is open, so an empty list comes from a server that no longer leads.
        let open = leader?.sessions().await.filter(|open| !open.is_empty())?;
        unknown.retain(|session| !open.contains(session));
    }
    // A session that has closed or expired since the scan has lost its nodes by now.
    checks.conn.sync("/").await.ok()?;
    for session in unknown {
        let stat = checks.conn.exists(&checks.sessions.get(&session)?.first).await.ok()?;
        if stat.is_some_and(|stat| stat.ephemeral_owner == session) {
            checks.add_abandoned(session);
        }
    }
    Some(())
}

/// Parses a decimal or hexadecimal number, as Java's `Integer.getInteger` does.
fn parse_java_number(text: &str) -> Option<u64> {
    zkcells_wire::parse_id(text).map(i64::cast_unsigned).or(text.parse().ok())
}
