//! `zk doctor`: checks cells or a data directory, and reports what is wrong and what to do.

use std::collections::BTreeMap;
use std::path::PathBuf;

use zkcells::internal::{MAX_REQUEST, Namespace};
use zkcells::{CellName, Cells, ConnExt as _, Error, ErrorKind, ZkPath};
use zkcells_change::trees::cell_at;
use zkcells_ops::{
    Check, CheckOptions, CompareTrees, Finding, Report, SavedFiles, ServerConfig, Severity, Survey,
    Target, Verdict, check_files, doctor,
};
#[cfg(feature = "servers")]
use zkcells_server::Gateway;

use crate::context::Context;
use crate::exit::{FAILED, PARTIAL, Stop};
use crate::input::ensembles::{ProbeArgs, cells_named, check_names, target_of, unusable_report};
use crate::input::target;
use crate::input::target::PathArgs;
use crate::term::describe::{counted, printable};
use crate::term::health::{item, print_findings, print_unchecked, print_verdict};
use crate::term::names::{display_name, shell_quoted};
use crate::term::output::{print_message, with_causes};
use crate::term::progress::Progress;

/// The arguments of `zk doctor`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Checks the members, their settings and clients, and every node. It changes no node.
Each finding has a severity, the name of its check, the evidence, and what to do.
What could not be checked is listed as unchecked. With -0, only the paths of findings
are printed. etc/docs/operating.md describes each check.

If the members show no digests, their trees are compared, unless you name a subtree.
That reads every node from each member; --skip trees-differ avoids it.

Limits:
  - settings-differ compares tickTime, initLimit, syncLimit, the session timeouts and
    maxClientCnxns. With --admin-port, it also compares jute.maxbuffer, enforceQuota,
    forceSync and skipACL.
  - unsafe-setting needs --admin-port, although mntr is enough to find forceSync=no.
  - quota-not-enforced needs --admin-port, or a quota that is already full.
  - ephemerals-near-limit counts only the nodes in the subtrees that are checked.
  - no-vote finds only servers that are in the connect string.
  - no-quorum and configuration cannot be skipped.

Exit codes:
  0  no finding, or only notices
  3  warnings, or the verdict unknown; with --strict, also anything unchecked
  1  failures

Examples:
  zk doctor                                  all cells
  zk doctor nyc --admin-port 8080
  zk doctor --offline zoo.cfg                the files of this server
  zk doctor --gateway                        before a gateway starts on this machine")]
pub(crate) struct DoctorArgs {
    /// The cells to check, or subtrees that limit the node checks [default: all cells]
    #[arg(value_name = "CELL|PATH")]
    places: Vec<String>,
    /// Exit with 3 if anything could not be checked
    #[arg(long)]
    strict: bool,
    /// Run only these checks
    #[arg(long, value_name = "CHECK", value_delimiter = ',', value_parser = check_names(), hide_possible_values = true)]
    only: Vec<Check>,
    /// Skip these checks
    #[arg(long, value_name = "CHECK", value_delimiter = ',', value_parser = check_names(), hide_possible_values = true)]
    skip: Vec<Check>,
    /// Compare the trees of all members, even if their digests are equal. This reads every node from each
    #[arg(long)]
    compare: bool,
    /// Also check that a gateway on this machine can serve the cells safely. This reads every ACL
    #[arg(long)]
    gateway: bool,
    /// Report counters, sizes and quotas that have reached this percentage of their limit
    #[arg(long, value_name = "PERCENT", default_value = "80", value_parser = parse_percent)]
    warn_at: f64,
    /// Report a data directory with more snapshots than this
    #[arg(long, value_name = "N", default_value_t = 50)]
    max_snapshots: usize,
    /// Read at most this many nodes a second from each ensemble [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(100..))]
    rate: Option<u32>,
    /// Print at most this many findings of each check for a cell
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// With --json: add the servers' raw replies, for a bug report
    #[arg(long)]
    survey: bool,
    #[command(flatten)]
    probe: ProbeArgs,
    /// The name that `--offline` has.
    #[arg(skip)]
    pub(crate) offline_name: Option<PathBuf>,
    /// The `zoo.cfg` of those files.
    #[arg(skip)]
    pub(crate) server_config: Option<ServerConfig>,
    /// Why those files give no tree.
    #[arg(skip)]
    pub(crate) damage: Option<Error>,
}

fn parse_percent(text: &str) -> Result<f64, &'static str> {
    let percent = text.trim_end_matches('%').parse().ok().filter(|it| *it > 0.0 && *it <= 100.0);
    percent.map(|it: f64| it / 100.0).ok_or("expected a number above 0, and at most 100")
}

impl DoctorArgs {
    /// Returns the checks that an option asks for.
    fn requested(&self) -> Vec<Check> {
        let mut checks = self.only.clone();
        checks.extend(self.compare.then_some(Check::TreesDiffer));
        checks.extend(self.gateway.then_some(Check::Gateway));
        checks
    }

    fn options(&self, context: &Context) -> CheckOptions {
        let is_skipped = |check: &Check| {
            self.skip.contains(check) || !(self.only.is_empty() || self.requested().contains(check))
        };
        let mut options = self.probe.options(context);
        options.skipped = Check::ALL.iter().copied().filter(is_skipped).collect();
        // These two are never skipped, because the other checks would seem to pass for a cell that cannot be used.
        options.skipped.retain(|check| ![Check::NoQuorum, Check::Configuration].contains(check));
        if self.compare {
            options.compare_trees = CompareTrees::Always;
        }
        options.warn_at = self.warn_at;
        options.max_snapshots = self.max_snapshots;
        options.nodes_per_second = self.rate;
        options.max_findings = self.limit as usize;
        options
    }
}

pub(super) async fn run(context: &mut Context, args: DoctorArgs) -> Result<(), Stop> {
    let options = args.options(context);
    let places = places(context, if args.damage.is_some() { &[] } else { &args.places }).await?;
    // Each result is a report and a survey, which has the raw replies of the servers. Files and unusable
    // cells have no survey.
    let mut results = match &args.offline_name {
        Some(name) => {
            let damage = args.damage.as_ref().map(with_causes).unwrap_or_default();
            let files = SavedFiles {
                name,
                log_dir: context.offline_options.log_dir.as_deref(),
                config: args.server_config.as_ref(),
                tree: context.offline.as_ref().ok_or(&damage),
            };
            let roots = places.into_values().flatten().next().unwrap_or(vec![ZkPath::root()]);
            let limit =
                context.cells.cell(&CellName::local())?.max_request().unwrap_or(MAX_REQUEST);
            vec![(check_files(files, &roots, limit, &options).await, None)]
        }
        None => check_cells(context, places, &options).await,
    };
    let mut requested = args.requested();
    if requested.contains(&Check::Gateway) && args.offline_name.is_none() {
        requested.retain(|check| *check != Check::Gateway);
        #[cfg(feature = "servers")]
        check_gateway(&context.cells, &mut results, &options).await;
        #[cfg(not(feature = "servers"))]
        return Err(Stop::Usage(Error::from(ErrorKind::Unsupported).with_detail(
            "this build has no gateway to check; build zk with the feature servers",
        )));
    }
    for (report, _) in &mut results {
        report.require(&requested, &options);
    }
    let unusable = context.cells.wrong_local_cell().or_else(|| context.unusable_global());
    if let Some((err, (report, _))) = unusable.zip(results.first_mut()) {
        report.add(Finding::new(Check::Configuration, with_causes(&err)), &options);
    }

    let reports: Vec<&Report> = results.iter().map(|(report, _)| report).collect();
    let is_unknown =
        results.iter().any(|(it, survey)| survey.is_some() && it.verdict == Verdict::Unknown);
    let is_incomplete =
        is_unknown || (args.strict && reports.iter().any(|it| !it.unchecked().is_empty()));
    match reports.iter().filter_map(|report| report.worst()).max() {
        Some(Severity::Failure) => context.exit_with(FAILED),
        _ if context.exit_code() == FAILED => {}
        Some(Severity::Warning) => context.exit_with(PARTIAL),
        _ if is_incomplete => context.exit_with(PARTIAL),
        _ => {}
    }
    let out = &mut context.out;
    for (report, survey) in &results {
        out.item(|| {
            let item = item(report).with("omitted", &report.omitted);
            item.with("survey", survey.as_ref().filter(|_| args.survey))
        })?;
        if out.is_null_terminated() {
            report
                .findings
                .iter()
                .filter_map(|it| it.path.as_ref())
                .try_for_each(|path| out.line(display_name(path)))?;
            report.omitted.iter().for_each(|(check, count)| {
                print_message(format!("{count} more of {check}; --limit shows them"))
            });
        } else if survey.is_some() {
            print_verdict(out, report)?;
            print_findings(out, report)?;
        } else {
            let caveat = report.caveat().filter(|_| report.findings.is_empty());
            out.line(format!(
                "{}: {}; {}{}",
                printable(&report.cell),
                report.summary,
                counted(report.findings.len(), "finding"),
                caveat.map(|caveat| format!("; {caveat}")).unwrap_or_default()
            ))?;
            print_findings(out, report)?;
        }
    }
    print_unchecked(out, &reports)
}

/// Returns the cells to check, each with its subtrees; `None` for the whole cell.
async fn places(
    context: &mut Context,
    texts: &[String],
) -> Result<BTreeMap<CellName, Option<Vec<ZkPath>>>, Stop> {
    let namespace = context.namespace();
    let is_subtree = |text: &&String| {
        text.starts_with('/') && target::depth(target::trimmed(text)) > namespace.cell_depth()
    };
    let is_everything =
        |text: &String| text == "/" || namespace.place(target::trimmed(text)).is_cell_list();
    if let Some(directory) =
        texts.iter().find(|text| std::path::Path::new(text).join("version-2").is_dir())
    {
        let quoted = shell_quoted(directory);
        let why = format!("this is a data directory; use zk doctor --offline {quoted}");
        return Err(Stop::usage(directory.as_str(), why));
    }
    let (paths, names): (Vec<&String>, Vec<&String>) = texts.iter().partition(is_subtree);
    let mut places = BTreeMap::new();
    let nodes = PathArgs { force: false, paths: paths.into_iter().cloned().collect() };
    let mut found = target::resolve(context, &nodes).await;
    found.sort_by(|one, other| one.path.cmp(&other.path));
    for target in found {
        let is_missing = context.conn.exists(&target.path).await.is_ok_and(|stat| stat.is_none());
        if is_missing {
            context.report_unless(target.missing, Error::new("", &target.path, ErrorKind::NoNode));
            continue;
        }
        context.count_success();
        let cell = cell_at(namespace, &target.path)?;
        let cell = context.configured_name(&cell)?;
        let top =
            if namespace == Namespace::Single { ZkPath::root() } else { Cells::path_of(&cell) };
        let path = target
            .path
            .components()
            .skip(namespace.cell_depth())
            .fold(top, |path, name| path.child(name));
        let subtrees: &mut Vec<ZkPath> = places.entry(cell).or_insert(None).get_or_insert_default();
        if !subtrees.iter().any(|subtree| path.is_in(subtree)) {
            subtrees.push(path);
        }
    }
    if texts.is_empty() || !names.is_empty() {
        // For `cells_named`, an empty list stands for all cells.
        let names: Vec<String> = if texts.iter().any(is_everything) {
            Vec::new()
        } else {
            names.into_iter().cloned().collect()
        };
        places.extend(cells_named(context, &names)?.into_iter().map(|cell| (cell, None)));
    }
    if places.is_empty() {
        return Err(Error::from(ErrorKind::BadArguments)
            .with_detail("there is nothing to check")
            .into());
    }
    Ok(places)
}

async fn check_cells(
    context: &Context,
    places: BTreeMap<CellName, Option<Vec<ZkPath>>>,
    options: &CheckOptions,
) -> Vec<(Report, Option<Survey>)> {
    let mut targets: Vec<Target> = Vec::new();
    let mut unusable = Vec::new();
    for (cell, subtrees) in places {
        match target_of(context, &cell) {
            Ok(target) => targets.push(subtrees.into_iter().fold(target, Target::with_subtrees)),
            Err(err) => unusable.push((unusable_report(&cell, err, options), None)),
        }
    }
    let progress = Progress::new("nodes read");
    let results = doctor(&targets, options, &|nodes| progress.add(nodes)).await;
    results.into_iter().map(|(report, survey)| (report, Some(survey))).chain(unusable).collect()
}

/// Adds the problems of a gateway to the report of each cell.
#[cfg(feature = "servers")]
async fn check_gateway(
    cells: &Cells,
    results: &mut [(Report, Option<Survey>)],
    options: &CheckOptions,
) {
    let gateway = Gateway::builder(cells.clone());
    for (report, _) in results {
        let Ok(cell) = CellName::new(&report.cell) else { continue };
        let checked = gateway.check_cell(&cell).await;
        if let Some(reason) = &checked.unchecked {
            report.leave_unchecked(Check::Gateway, reason, options);
        }
        for problem in checked.problems {
            report.add(Finding::new(Check::Gateway, with_causes(&problem.with_op(""))), options);
        }
        if let Some(problem) = gateway.check_admission(&cell) {
            let finding = Finding::new(Check::Gateway, with_causes(&problem.with_op("")));
            report.add(finding.with_severity(Severity::Notice), options);
        }
    }
}
