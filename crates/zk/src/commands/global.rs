//! `zk global`: sets up, checks and changes a replicated cell.

use std::convert::Infallible;
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use zkcells::internal::replication::{
    EnsembleStatus, Existing, Progress, Promotion, PromotionPlan, Replicate, Risk, Role, Setup,
};
use zkcells::internal::tree::{Aspects, Pair};
use zkcells::internal::{CellConfig, Rebase};
use zkcells::{Address, CellName, Cells, ConnExt as _, Error, ErrorKind, GlobalConn, ZkPath};
use zkcells_data::inspect::item::Item;

use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::target;
use crate::term::describe::{difference_item, difference_kinds, printable};
use crate::term::names::display_name;
use crate::term::output::{print_message, table};

/// How often `init` looks at the progress of the replicas.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// From this time on, `init` prints how to avoid raising a sequence counter.
const SLOW_COUNTERS: Duration = Duration::from_secs(60);

/// The subcommands of `zk global`.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "\
A replicated cell has `replicas` in its configuration: several ensembles that hold
the same tree. One is the primary, and the others follow it.

Run `init` first, and again after changing `replicas`, `root`, `exclude`, `max_lease` or
`require` (the number of replicas that must confirm a write).")]
pub(crate) enum GlobalCommand {
    /// Set up a replicated cell, or apply changes to its configuration
    #[command(after_help = "\
In a new cell, the first ensemble is the primary. Its tree is copied to the others.
The command shows its progress, and waits for up to an hour. If it is interrupted, any
replicator continues the copy. To lower `max_lease`, it waits for the old value.

An ensemble that has lost its data, or whose --take-over was interrupted, can look like
a replacement. In that case, make sure that it was not promoted, and add --removed-are-off.

Example:
  zk global init")]
    Init {
        #[command(flatten)]
        cell: CellArg,
        /// Overwrite replicas that hold other nodes, were started from a backup, or used to be the primary
        #[arg(long)]
        take_over: bool,
        /// Confirm that the ensembles that were removed, replaced or emptied were not promoted, and stay off
        #[arg(long)]
        removed_are_off: bool,
        /// Change the cell's `root` or `exclude`; clients with the old values are then refused
        #[arg(long)]
        redefine: bool,
    },
    /// Show the state of each ensemble, and whether a failover would succeed
    #[command(after_help = "\
Each replica is compared with the primary. This reads both trees, so it needs read
permission on all nodes. CHANGES is at least the number of nodes that differ.

The last lines show what `promote` would do if the primary were lost now. The exit code
is 3 if an ensemble has a problem, or if that would need --accept-loss.

Example:
  zk global status")]
    Status(CellArg),
    /// Replicate changes until interrupted
    #[command(after_help = "\
Without this command, one of the running zkcells clients replicates changes. Run it
if only other tools write, or with --auth if the clients cannot access some nodes.
Restart it after a change of the configuration. It exits if the cell has another `root`
or `exclude`.

Example:
  zk global follow")]
    Follow(CellArg),
    /// Make a replica the primary
    #[command(after_help = "\
Clients switch over automatically, with new sessions: locks and elections restart.
A healthy primary becomes a replica. If the command is interrupted, run it again.

No lock is granted until the holders on the old primary have released, or the cell's
`max_lease` has passed. The command waits for that, but reads and writes do not. If
it is interrupted then, the wait ends once `follow` or another client has been connected
for `max_lease`.

If the primary is healthy, both trees are compared and repaired, including ACLs.
This needs read permission on all nodes. Writes are rejected during the final
comparison.

The command prints what may be lost, and the next steps. It refuses without
--accept-loss if confirmed writes, a part of a multi or sequence numbers may be lost,
or if the primary is lost and no replicator is running. --dry-run prints the same plan,
and exits with 3 if it needs --accept-loss. While the primary works, that is the plan of
a planned promotion; `status` shows what its loss would cost.

Versions are not replicated: on the new primary they differ, and are often lower.

Example:
  zk global promote --dry-run global")]
    Promote {
        /// The cell, such as global or /zk/global
        cell: String,
        /// The new primary, by its number in `zk global status` [default: the replica with the newest writes]
        #[arg(value_name = "ENSEMBLE")]
        quorum: Option<usize>,
        /// If the old primary is unreachable: confirm that no client can reach it either
        #[arg(long, alias = "old-first-is-gone")]
        old_primary_is_off: bool,
        /// Continue despite any loss, even one that arises after --dry-run
        #[arg(long)]
        accept_loss: bool,
        /// Print the plan, and promote nothing
        #[arg(short = 'n', long)]
        dry_run: bool,
    },
    /// List the nodes that differ between the primary and a replica; exit code 3 if there are any
    #[command(after_help = "\
Example:
  zk global diff /zk/global/app")]
    Diff(SubtreeArgs),
    /// Repair replicas now; replicators also do this periodically
    #[command(after_help = "\
Example:
  zk global repair --yes")]
    Repair {
        /// Write to the replicas; without this, the differences are only listed
        #[arg(short, long)]
        yes: bool,
        /// Only list the differences, which is the default
        #[arg(short = 'n', long, conflicts_with = "yes")]
        dry_run: bool,
        #[command(flatten)]
        trees: SubtreeArgs,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct CellArg {
    /// The cell, such as global or /zk/global
    #[arg(default_value = "global")]
    cell: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SubtreeArgs {
    /// Subtrees, without wildcards
    #[arg(default_value = "/zk/global", value_name = "PATH")]
    paths: Vec<String>,
}

pub(super) async fn run(context: &mut Context, subcommand: GlobalCommand) -> Result<(), Stop> {
    match subcommand {
        GlobalCommand::Init { cell: CellArg { cell }, take_over, removed_are_off, redefine } => {
            let (conn, config) = connect(context.named("global init"), &cell, Replicate::IfNeeded)?;
            let mut setup =
                Setup::from(if take_over { Existing::Overwrite } else { Existing::Refuse });
            setup.removed_are_off = removed_are_off;
            setup.redefine = redefine;
            tokio::select! {
                done = conn.init_with(setup) => done?,
                never = print_progress(&conn, &config) => match never {},
            }
            print_status(context, conn.status().await, &config, None)
        }
        GlobalCommand::Status(CellArg { cell }) => {
            let (conn, config) = connect(context.named("global status"), &cell, Replicate::Never)?;
            let (all, failover) = tokio::join!(conn.status(), conn.plan_failover());
            print_status(context, all, &config, Some(failover))
        }
        GlobalCommand::Follow(CellArg { cell }) => {
            let (conn, _) = connect(context.named("global follow"), &cell, Replicate::Preferred)?;
            // The first call starts replication in the background, which retries unreachable ensembles.
            drop(conn.session("/"));
            let mut last_problems = None;
            loop {
                let all = conn.recorded_status().await;
                let primary = all.iter().find(|it| matches!(it.role, Some((Role::Primary, _))));
                let problem = primary.and_then(|it| it.problem.clone());
                if let Some(err) = problem.filter(|err| err.kind() == ErrorKind::Config) {
                    // Only a restart reads the configuration again.
                    return Err(err.into());
                }
                let problems = all.iter().filter_map(|it| it.problem.as_ref().map(problem_text));
                let problems = problems.fold(Vec::new(), add_once);
                if last_problems.replace(problems.clone()).as_ref() != Some(&problems) {
                    print_message(if problems.is_empty() {
                        "all ensembles are ok".into()
                    } else {
                        problems.join("; ")
                    });
                }
                tokio::time::sleep(context.timeout).await;
            }
        }
        GlobalCommand::Promote { cell, quorum, old_primary_is_off, accept_loss, dry_run } => {
            let replicate = if dry_run { Replicate::Never } else { Replicate::IfNeeded };
            let (conn, _) = connect(context.named("global promote"), &cell, replicate)?;
            let mut promotion = Promotion::default();
            promotion.ensemble = quorum;
            promotion.old_primary_is_off = old_primary_is_off;
            promotion.accept_loss = accept_loss;
            if dry_run {
                let plan = conn.plan_promotion(promotion).await?;
                let outcome = if plan.needs_accept_loss() && !accept_loss {
                    PlanVerdict::WouldBeRefused
                } else {
                    PlanVerdict::WouldSucceed
                };
                print_plan(context, &plan, outcome)
            } else {
                print_plan(context, &conn.promote(promotion).await?, PlanVerdict::Done)?;
                context.out.flush()?;
                wait_for_grants(&conn).await;
                Ok(())
            }
        }
        GlobalCommand::Diff(trees) => {
            compare(context.named("global diff"), trees, Replicate::Never).await
        }
        GlobalCommand::Repair { yes: apply, trees, .. } => {
            let replicate = if apply { Replicate::IfNeeded } else { Replicate::Never };
            compare(context.named("global repair"), trees, replicate).await
        }
    }
}

/// Connects to the cell that `text` names, by its name or a path in it.
fn connect(
    context: &mut Context,
    text: &str,
    replicate: Replicate,
) -> Result<(Arc<GlobalConn>, CellConfig), Error> {
    let name = if text.starts_with('/') {
        Cells::cell_of(&target::literal(text)?)?
    } else {
        CellName::new(text)?
    };
    let config = context.cells.cell(&name)?;
    let (conn, _) = config.connect_to_replicas(context.give_up_after, |it| {
        it.replicate = replicate;
        it.wait = context.timeout;
    })?;
    let conn = Arc::new(conn);
    context.close_at_end(text, conn.clone());
    Ok((conn, config))
}

fn problem_text(err: &Error) -> String {
    err.detail().unwrap_or_default().into()
}

fn add_once(mut all: Vec<String>, text: String) -> Vec<String> {
    if !all.contains(&text) {
        all.push(text);
    }
    all
}

/// Prints what the replicas still lack, from time to time.
async fn print_progress(conn: &GlobalConn, config: &CellConfig) -> Infallible {
    let pause =
        if std::io::stderr().is_terminal() { PROGRESS_INTERVAL } else { 5 * PROGRESS_INTERVAL };
    let mut has_advised = false;
    tokio::time::sleep(PROGRESS_INTERVAL).await;
    loop {
        for (number, status) in (1..).zip(conn.recorded_status().await) {
            let Some(progress) = status.progress else { continue };
            print_message(format_args!("ensemble {number}: {progress}"));
            if let Progress::RaisingCounters { paths, time_left: Some(time), .. } = progress
                && time >= SLOW_COUNTERS
                && !std::mem::replace(&mut has_advised, true)
            {
                let in_cell = Rebase::new(config.mount().to().clone(), ZkPath::root());
                let paths: Vec<_> = paths.iter().filter_map(|path| in_cell.apply(path)).collect();
                print_message(format_args!(
                    "writes are confirmed meanwhile; to avoid the steps, start the replica from a backup with \
                     zk restore --data-dir, or stop replicating these subtrees with \"exclude\": {}",
                    serde_json::json!(paths)
                ));
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Waits until the grace period of a promotion has ended. The command's changes are made, so a failure is only a warning.
async fn wait_for_grants(conn: &GlobalConn) {
    let mut ended = std::pin::pin!(conn.wait_for_grants());
    let ended = match tokio::time::timeout(PROGRESS_INTERVAL, &mut ended).await {
        Ok(ended) => ended,
        Err(_) => {
            if std::io::stderr().is_terminal() {
                print_message("waiting for the old leases to end; reads and writes work already");
            }
            ended.await
        }
    };
    if let Err(err) = ended {
        print_message(format_args!(
            "warning: locks may not be granted yet: {}",
            problem_text(&err)
        ));
    }
}

/// What has become of a plan.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlanVerdict {
    Done,
    WouldSucceed,
    WouldBeRefused,
}

fn risk_items<'a>(risks: impl IntoIterator<Item = &'a Risk>) -> Vec<serde_json::Value> {
    let item = |risk: &Risk| {
        let needs_accept_loss = risk.kind.needs_accept_loss();
        serde_json::json!({ "kind": format!("{:?}", risk.kind), "text": risk.to_string(), "paths": risk.paths, "needs_accept_loss": needs_accept_loss })
    };
    risks.into_iter().map(item).collect()
}

/// Prints a line for `risk`.
fn print_risk(context: &mut Context, risk: &Risk, outcome: PlanVerdict) -> Result<(), Stop> {
    let label = match outcome {
        _ if !risk.kind.needs_accept_loss() => "warning",
        PlanVerdict::WouldBeRefused => "loss",
        PlanVerdict::Done | PlanVerdict::WouldSucceed => "accepted",
    };
    context.out.line(format!("{label}: {}", printable(&risk.to_string())))
}

fn print_plan(
    context: &mut Context,
    plan: &PromotionPlan,
    outcome: PlanVerdict,
) -> Result<(), Stop> {
    let number = plan.ensemble;
    context.out.item(|| {
        Item::default()
            .with("primary", number)
            .with("epoch", plan.epoch)
            .with("promoted", outcome == PlanVerdict::Done)
            .with("risks", risk_items(&plan.risks))
            .with("next_steps", &plan.next_steps)
    })?;
    context.out.line(match outcome {
        PlanVerdict::Done => format!("ensemble {number} is the primary"),
        PlanVerdict::WouldSucceed => format!("ensemble {number} would become the primary"),
        PlanVerdict::WouldBeRefused => {
            format!("ensemble {number} would become the primary only with --accept-loss")
        }
    })?;
    if outcome == PlanVerdict::WouldBeRefused {
        context.count_difference();
    }
    for risk in &plan.risks {
        print_risk(context, risk, outcome)?;
    }
    plan.next_steps.iter().try_for_each(|step| context.out.line(format!("next: {step}")))
}

/// Prints the table of the ensembles `all`, and then what a `failover` would do.
fn print_status(
    context: &mut Context,
    all: Vec<EnsembleStatus>,
    config: &CellConfig,
    failover: Option<Result<PromotionPlan, Error>>,
) -> Result<(), Stop> {
    let Address::Replicated(replicas) = &config.address else { return Ok(()) };
    let header = ["ENSEMBLE", "ADDRESS", "ROLE", "EPOCH", "LAG", "CHANGES", "REPLICATOR", "STATE"];
    let mut rows = vec![header.map(String::from).to_vec()];
    let roles: Vec<_> = all.iter().filter_map(|it| Some(it.role?.0)).collect();
    if !roles.is_empty() && !roles.contains(&Role::Primary) {
        print_message(format!(
            "no primary is reachable; if it is lost, run zk global promote {} --old-primary-is-off",
            config.name
        ));
    }
    for ((number, status), address) in (1_usize..).zip(all).zip(&replicas.ensembles) {
        let role = status.role.map(|(role, _)| role.to_string());
        let epoch = status.role.map(|(_, epoch)| epoch);
        let seconds = status.lag.map(|lag| lag.time.as_secs_f64());
        let changes = status.lag.map(|lag| lag.changes);
        let problem = status.problem.as_ref().map(problem_text);
        let problem = problem.or(status.progress.as_ref().map(Progress::to_string));
        if problem.is_some() {
            context.count_difference();
        }
        context.out.item(|| {
            Item::default()
                .with("quorum", number)
                .with("address", address.to_string())
                .with("role", &role)
                .with("epoch", epoch)
                .with("lag_seconds", seconds)
                .with("lag_changes", changes)
                .with("replicator", &status.replicator)
                .with("problem", &problem)
        })?;
        let columns = [
            Some(number.to_string()),
            Some(address.to_string()),
            role,
            epoch.map(|it| it.to_string()),
            seconds.map(|it| format!("{it:.1}s")),
            changes.map(|it| it.to_string()),
            status.replicator,
            problem.or(Some("ok".into())),
        ];
        rows.push(columns.map(|text| text.unwrap_or("-".into())).to_vec());
    }
    table(&mut context.out, &rows)?;
    failover.map_or(Ok(()), |failover| print_failover(context, failover))
}

fn print_failover(
    context: &mut Context,
    failover: Result<PromotionPlan, Error>,
) -> Result<(), Stop> {
    let plan = match failover {
        Ok(plan) => plan,
        Err(err) => {
            context.count_difference();
            let why = problem_text(&err);
            context
                .out
                .item(|| Item::default().with("failover", "impossible").with("problem", &why))?;
            return context.out.line(format!("a failover is impossible: {why}"));
        }
    };
    let number = plan.ensemble;
    let (outcome, verdict, line) = if plan.needs_accept_loss() {
        context.count_difference();
        (
            PlanVerdict::WouldBeRefused,
            "refused",
            format!("would be refused; ensemble {number} needs --accept-loss"),
        )
    } else {
        (PlanVerdict::WouldSucceed, "ready", format!("would succeed, to ensemble {number}"))
    };
    // The promotion itself warns about locks.
    let risks: Vec<_> = plan.risks.iter().filter(|it| !it.kind.is_about_locks()).collect();
    context.out.item(|| {
        let item = Item::default().with("failover", verdict).with("new_primary", number);
        item.with("risks", risk_items(risks.iter().copied()))
    })?;
    context.out.line(format!("if the primary were lost now, a failover {line}"))?;
    risks.into_iter().try_for_each(|risk| print_risk(context, risk, outcome))
}

/// Lists differences, and also repairs them unless `replicate` is `Never`.
async fn compare(
    context: &mut Context,
    trees: SubtreeArgs,
    replicate: Replicate,
) -> Result<(), Stop> {
    for text in trees.paths {
        let path = target::literal(&text)?;
        let (conn, config) = connect(context, &text, replicate)?;
        let mount =
            Rebase::new(Cells::path_of(&Cells::cell_of(&path)?), config.mount().to().clone());
        let path = mount.apply(&path).unwrap_or(path);
        let unmount = mount.inverse();
        for (number, status) in (1..).zip(conn.recorded_status().await) {
            if matches!(status.role, Some((Role::Primary, _))) {
                continue;
            }
            // No replicator writes to such an ensemble, so its message has the advice.
            let invalid = status.problem.filter(|err| err.kind() != ErrorKind::NotReplicated);
            if let Some(err) = &invalid
                && (status.role.is_none() || replicate != Replicate::Never)
            {
                context.report(err.clone());
                continue;
            }
            let mut printed = Ok(());
            let mut count = 0;
            let print = |mut pair: Pair| {
                count += 1;
                pair.path = unmount.apply(&pair.path).unwrap_or(pair.path);
                if replicate == Replicate::Never {
                    context.count_difference();
                }
                let kinds = difference_kinds(&pair, Aspects::default()).join(",");
                let line =
                    context.out.line(format!("{kinds:8} {number}  {}", display_name(&pair.path)));
                printed =
                    line.and(context.out.item(|| {
                        difference_item(&pair, Aspects::default()).with("quorum", number)
                    }));
            };
            let compared = match replicate {
                Replicate::Never => conn.diff(number, &path, print).await,
                _ => conn.repair(number, &path, print).await,
            };
            printed?;
            if context.check(Missing::Report, compared).is_some() && count > 0 {
                print_message(match (replicate, &invalid) {
                    (Replicate::Never, Some(err)) => {
                        format!("ensemble {number}: {count} different; {}", problem_text(err))
                    }
                    (Replicate::Never, None) => format!(
                        "ensemble {number}: {count} different; \
                         zk global repair --yes corrects them"
                    ),
                    _ => format!("ensemble {number}: {count} corrected"),
                });
            }
        }
    }
    Ok(())
}
