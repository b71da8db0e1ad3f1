//! Checks a data directory, a snapshot or a backup.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use zkcells::internal::Rebase;
use zkcells::tree::ScanOptions;
use zkcells::{Error, ZkPath};
use zkcells_data::offline::{NumberedFile, OfflineConn};
use zkcells_data::sources::{Consistency, Source as _};

use super::nodes::{NEED_NODES, NodeChecks, TreeAge};
use super::quotas::{self, Enforcement, NEED_QUOTAS};
use super::startup::{self, ServerConfig};
use crate::model::text::{counted, grouped, rough};
use crate::model::{Check, CheckOptions, Finding, Report, Severity};

/// The checks that need a data directory, and not only its tree.
const NEED_DIRECTORY: [Check; 3] = [Check::LogsOnlyGrow, Check::WillNotStart, Check::DiskFull];

/// The size by which a server extends its transaction log, by default.
const LOG_STEP: u64 = 64 << 20;

/// A data directory, a snapshot or a backup.
#[derive(Clone, Copy, Debug)]
pub struct SavedFiles<'a> {
    /// The directory or the file.
    pub name: &'a Path,
    /// The server's `dataLogDir`.
    pub log_dir: Option<&'a Path>,
    /// The server's `zoo.cfg`.
    pub config: Option<&'a ServerConfig>,
    /// The tree that was read from there, or why there is none.
    pub tree: Result<&'a OfflineConn, &'a str>,
}

/// Checks `files`, and the subtrees `roots` of their tree.
///
/// `max_request` is the server's `jute.maxbuffer` in bytes. The function blocks while it lists files, and writes
/// nothing. Findings about nodes have no forecast, because a saved tree shows no rate of growth.
///
/// `disk-full` means less than 128 MiB, or no room for two more snapshots. The growth of logs is estimated from the
/// last week. `will-not-start` finds a bad `zoo.cfg`, `myid`, `currentEpoch` or `acceptedEpoch`, and logs in the wrong
/// directory. It does not resolve hosts, bind ports or open key stores. It is unchecked without a `zoo.cfg`, and if a
/// directory is read-only for this process, which should therefore run as the server's user.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells_data::offline::OfflineConn;
/// let name = std::path::Path::new("/var/lib/zookeeper");
/// let tree = OfflineConn::open(name, &Default::default())?;
/// let files = zkcells_ops::SavedFiles { name, log_dir: None, config: None, tree: Ok(&tree) };
/// let roots = [zkcells::ZkPath::root()];
/// let report = zkcells_ops::check_files(files, &roots, 1 << 20, &Default::default()).await;
/// println!("{:?}", report.findings);
/// # Ok(()) }
/// ```
pub async fn check_files(
    files: SavedFiles<'_>,
    roots: &[ZkPath],
    max_request: usize,
    options: &CheckOptions,
) -> Report {
    let mut report = Report::new(files.name.to_string_lossy());
    if files.name.is_dir() {
        check_directory(&mut report, files, options);
    }
    let checks = [&NEED_NODES[..], &NEED_QUOTAS, &[Check::ZxidNearEnd]].concat();
    report.checks.require(&checks, options);
    report.checks.require(&[Check::DamagedFile], options);
    report.checks.complete(&[Check::DamagedFile]);
    match files.tree {
        Ok(tree) => {
            check_tree(&mut report, tree, roots, max_request, options).await;
            report.checks.complete(&checks);
        }
        Err(_) if is_new_server(files) => {
            report.summary = "the server has no data yet".into();
            report.checks.leave(&checks, "there are no snapshots and no logs");
        }
        Err(why) => {
            report.summary = "the tree cannot be read".into();
            let finding = Finding::new(Check::DamagedFile, why).with_severity(Severity::Failure);
            let advice = "if the server has a dataLogDir, pass its zoo.cfg to --offline; otherwise back up the \
                          directory, check the disk, and see the recovery guide";
            let has_all_files =
                files.log_dir.is_some() || files.config.is_some() || !files.name.is_dir();
            // This finding cannot be skipped, because the other checks would seem to pass.
            report.add(
                if has_all_files { finding } else { finding.with_advice(advice) },
                &CheckOptions::default(),
            );
            report.checks.leave(&checks, "the tree cannot be read");
        }
    }
    report
}

/// Whether `files` are a data directory with `myid`, on which no server has run.
fn is_new_server(files: SavedFiles<'_>) -> bool {
    let log_dir = files.log_dir.unwrap_or(files.name);
    files.name.join("myid").is_file()
        && !files.name.join("version-2/currentEpoch").exists()
        && startup::lacks(files.name, "snapshot")
        && (!log_dir.exists() || startup::lacks(log_dir, "log"))
}

fn check_directory(report: &mut Report, files: SavedFiles<'_>, options: &CheckOptions) {
    report.checks.require(&NEED_DIRECTORY, options);
    let log_dir = files.log_dir.unwrap_or(files.name);
    let last_zxid = files.tree.ok().and_then(|tree| match tree.consistency() {
        Consistency::At(points) => points.first().map(|(_, zxid)| *zxid),
        _ => None,
    });
    let startup::Obstacles { mut findings, why_unchecked } =
        startup::check(files.name, log_dir, files.config, last_zxid);
    report.checks.record(Check::WillNotStart, why_unchecked);
    for (check, result) in [
        (
            Check::LogsOnlyGrow,
            check_growth(files.name, log_dir, options).map_err(|err| err.to_string()),
        ),
        (Check::DiskFull, check_space(files.name, log_dir)),
    ] {
        report.checks.record(check, result.as_ref().err().cloned());
        findings.extend(result.ok().flatten());
    }
    for finding in findings {
        report.add(finding, options);
    }
}

/// Returns a finding if a disk has no room for two more snapshots and extensions of the log.
fn check_space(directory: &Path, log_dir: &Path) -> Result<Option<Finding>, String> {
    let snapshots = NumberedFile::list(directory, "snapshot").map_err(|err| err.to_string())?;
    let sizes = snapshots.iter().rev().take(2).filter_map(|file| fs::metadata(&file.path).ok());
    // The newest one may have been cut short by the full disk.
    let snapshot = sizes.map(|it| it.len()).max().unwrap_or_default();
    for (directory, needed) in [(directory, snapshot), (log_dir, LOG_STEP)] {
        let free = zkcells_os::files::free_bytes(directory)
            .ok_or("this system does not report free disk space")?;
        let reserve = 2 * needed.max(LOG_STEP);
        if free < reserve {
            let evidence = format!(
                "{} has {} MB free, and should have {} MB",
                directory.display(),
                grouped(free / 1_000_000),
                grouped(reserve.div_ceil(1_000_000))
            );
            let severity = if free <= needed { Severity::Failure } else { Severity::Warning };
            return Ok(Some(Finding::new(Check::DiskFull, evidence).with_severity(severity)));
        }
    }
    Ok(None)
}

async fn check_tree(
    report: &mut Report,
    tree: &OfflineConn,
    roots: &[ZkPath],
    max_request: usize,
    options: &CheckOptions,
) {
    for warning in tree.warnings() {
        report.add(Finding::new(Check::DamagedFile, warning.to_string()), options);
    }
    let mut moment = String::new();
    if let Consistency::At(points) = tree.consistency() {
        moment = points.first().map(|(_, zxid)| format!(" after {zxid:#x}")).unwrap_or_default();
        for finding in points.iter().filter_map(|(_, zxid)| super::zxid_finding(*zxid, options)) {
            report.add(finding, options);
        }
    }
    let unchanged = Rebase::new(ZkPath::root(), ZkPath::root());
    let mut checks = NodeChecks::new(report, options, tree, unchanged, max_request as u64);
    let mut scan = ScanOptions::default();
    scan.excluded.push(ZkPath::root().child("zookeeper"));
    let mut nodes = 0;
    for root in roots {
        checks.find_copy_around(root).await;
        for entry in tree.clone().into_subtree(root.clone(), scan.clone()) {
            nodes += 1;
            if checks.visit(entry) {
                checks.check_suspects().await;
            }
        }
    }
    quotas::check(&mut checks, roots, Enforcement::NotApplicable).await;
    let mut owners: Vec<i64> = checks.sessions.keys().copied().collect();
    owners.sort_unstable();
    match tree.sessions() {
        Some(open) => owners
            .into_iter()
            .filter(|it| !open.contains(it))
            .for_each(|it| checks.add_abandoned(it)),
        None if owners.is_empty() => {}
        None => checks
            .report
            .checks
            .leave(&[Check::EphemeralWithoutSession], "it needs a whole data directory"),
    }
    checks.finish(TreeAge::Saved).await;
    report.summary = format!("{}{moment}", counted(nodes, "node"));
}

/// Returns a finding if there are more snapshots than a purge would leave.
fn check_growth(
    directory: &Path,
    log_dir: &Path,
    options: &CheckOptions,
) -> Result<Option<Finding>, Error> {
    let snapshots = NumberedFile::list(directory, "snapshot")?;
    if snapshots.len() <= options.max_snapshots {
        return Ok(None);
    }
    let logs = NumberedFile::list(log_dir, "log")?;
    // A file may have been purged meanwhile.
    let sizes = |files: &[NumberedFile]| -> Vec<(SystemTime, u64)> {
        let metadata = files.iter().filter_map(|file| fs::metadata(&file.path).ok());
        metadata.filter_map(|it| Some((it.modified().ok()?, it.len()))).collect()
    };
    let files = [sizes(&snapshots), sizes(&logs)].concat();
    let bytes: u64 = files.iter().map(|(_, bytes)| bytes).sum();
    let age = |time: &SystemTime| time.elapsed().unwrap_or_default();
    let oldest = files.iter().map(|(time, _)| age(time)).max().unwrap_or_default();
    let finding = Finding::new(
        Check::LogsOnlyGrow,
        format!(
            "{} and {} take {} MB; the oldest is {} old",
            counted(snapshots.len() as u64, "snapshot"),
            counted(logs.len() as u64, "log"),
            grouped(bytes / 1_000_000),
            rough(oldest)
        ),
    );
    let window = oldest.min(Duration::from_secs(7 * 86_400));
    let growth = files.iter().filter(|(time, _)| age(time) <= window).map(|(_, bytes)| bytes).sum();
    let free = [directory, log_dir].into_iter().filter_map(zkcells_os::files::free_bytes).min();
    Ok(Some(match free {
        Some(free) => finding.with_forecast(free, growth, window),
        None => finding,
    }))
}
