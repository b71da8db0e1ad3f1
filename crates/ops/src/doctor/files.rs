//! Checks a data directory, a snapshot or a backup.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use zkcells::conn::plumbing::Rebase;
use zkcells::tree::{Consistency, ScanOptions, Source as _};
use zkcells::{Error, ZkPath};
use zkcells_data::offline::{NumberedFile, OfflineConn};

use super::nodes::{NodeChecks, TreeAge};
use super::quotas::{self, Enforcement};
use crate::model::text::{counted, grouped, rough};
use crate::model::{Check, CheckOptions, Finding, Report};

/// Checks the subtrees `roots` of `tree`, which was read from `name`, and the files there.
///
/// `log_dir` is the server's `dataLogDir`, and `max_request` its `jute.maxbuffer` in bytes. The function blocks while
/// it lists files, and writes nothing. Findings about nodes have no time left, because a saved tree has no rate.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells_data::offline::OfflineConn;
/// let name = std::path::Path::new("/var/lib/zookeeper");
/// let tree = OfflineConn::open(name, &Default::default())?;
/// let roots = [zkcells::ZkPath::root()];
/// let report = zkcells_ops::check_files(&tree, name, None, &roots, 1 << 20, &Default::default()).await;
/// println!("{:?}", report.findings);
/// # Ok(()) }
/// ```
pub async fn check_files(
    tree: &OfflineConn,
    name: &Path,
    log_dir: Option<&Path>,
    roots: &[ZkPath],
    max_request: usize,
    options: &CheckOptions,
) -> Report {
    let mut report = Report::new(name.to_string_lossy());
    for warning in tree.warnings() {
        report.add(Finding::new(Check::DamagedFile, warning.to_string()), options);
    }
    if name.is_dir() {
        match check_growth(name, log_dir.unwrap_or(name), options) {
            Ok(finding) => finding.into_iter().for_each(|finding| report.add(finding, options)),
            Err(err) => report.leave_unchecked(&[Check::LogsOnlyGrow], &err.to_string(), options),
        }
    }
    let mut moment = String::new();
    if let Consistency::At(points) = tree.consistency() {
        moment = points.first().map(|(_, zxid)| format!(" after {zxid:#x}")).unwrap_or_default();
        for finding in points.iter().filter_map(|(_, zxid)| super::zxid_finding(*zxid, options)) {
            report.add(finding, options);
        }
    }
    let unchanged = Rebase::new(ZkPath::root(), ZkPath::root());
    let mut checks = NodeChecks::new(&mut report, options, tree, unchanged, max_request as u64);
    let mut scan = ScanOptions::default();
    scan.excluded.push(ZkPath::root().child("zookeeper"));
    let mut nodes = 0;
    for root in roots {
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
        None => checks.report.leave_unchecked(
            &[Check::EphemeralWithoutSession],
            "it needs a whole data directory",
            options,
        ),
    }
    checks.finish(TreeAge::Saved).await;
    report.summary = format!("{}{moment}", counted(nodes, "node"));
    report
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
