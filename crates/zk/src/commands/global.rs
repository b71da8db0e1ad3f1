//! `zk global`: sets up, checks and changes a replicated cell.

use std::sync::Arc;

use zkcells::conn::plumbing::Rebase;
use zkcells::replication::{Existing, Promotion, Replicate, Role};
use zkcells::tree::{Aspects, Pair};
use zkcells::unstable::dialer;
use zkcells::{Address, CellConfig, CellName, Cells, ConnExt as _, Error, GlobalConn};
use zkcells_data::inspect::item::Item;

use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::target;
use crate::term::describe::{difference_item, difference_kinds};
use crate::term::names::display_name;
use crate::term::output::{print_message, table};

/// The subcommands of `zk global`.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "\
A replicated cell has `replicas` in its configuration: several ensembles that hold
the same tree. One is the primary, and the others follow it.

Run `init` first, and again after changing `replicas` or `require` (the number of
replicas that must confirm a write).")]
pub(crate) enum GlobalCommand {
    /// Set up a replicated cell, or apply changes to its configuration
    #[command(after_help = "\
In a new cell, the first ensemble is the primary. Its tree is copied to the others.")]
    Init {
        #[command(flatten)]
        cell: CellArg,
        /// Overwrite replicas that hold other nodes, were restored, or used to be the primary
        #[arg(long)]
        take_over: bool,
    },
    /// Show the role, lag and problems of each ensemble
    #[command(after_help = "\
Each replica is compared with the primary. This reads both trees, so it needs read
permission on all nodes. CHANGES is at least the number of nodes that differ.
The exit code is 3 if an ensemble has a problem.")]
    Status(CellArg),
    /// Replicate changes until interrupted
    #[command(after_help = "\
Without this command, one of the running zkcells clients replicates changes. Run it
if only other tools write, or with --auth if the clients cannot access some nodes.")]
    Follow(CellArg),
    /// Make a replica the primary
    #[command(after_help = "\
Clients switch over automatically, with new sessions: locks and elections restart.
A healthy primary becomes a replica. If the command is interrupted, run it again.

If the primary is healthy, both trees are compared and repaired, including ACLs.
This needs read permission on all nodes. Writes are rejected during the final
comparison.

If the primary is lost, the replica has other tools' writes only as far as a
replicator has copied them. If no replicator is running, --accept-loss is required.

A multi that was copied only in part is undone. If that is not possible, the
subtrees in doubt are listed, and --accept-loss is required.

Versions are not replicated: on the new primary they differ, and are often lower.")]
    Promote {
        /// The cell, such as global or /zk/global
        cell: String,
        /// The new primary, by its number in `zk global status` [default: the replica with the newest writes]
        #[arg(value_name = "ENSEMBLE")]
        quorum: Option<usize>,
        /// If the old primary is unreachable: confirm that no client can reach it either
        #[arg(long, alias = "old-first-is-gone")]
        old_primary_is_off: bool,
        /// Continue even if writes may be lost
        #[arg(long)]
        accept_loss: bool,
    },
    /// List the nodes that differ between the primary and a replica; exit code 3 if there are any
    Diff(SubtreeArgs),
    /// Repair replicas now; replicators also do this periodically
    Repair {
        /// Write to the replicas, instead of listing the differences
        #[arg(long, visible_alias = "yes")]
        apply: bool,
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
        GlobalCommand::Init { cell: CellArg { cell }, take_over } => {
            let (conn, config) = connect(context.named("global init"), &cell, Replicate::IfNeeded)?;
            conn.init_with(if take_over { Existing::Overwrite } else { Existing::Refuse }).await?;
            print_status(context, &conn, &config).await
        }
        GlobalCommand::Status(CellArg { cell }) => {
            let (conn, config) = connect(context.named("global status"), &cell, Replicate::Never)?;
            print_status(context, &conn, &config).await
        }
        GlobalCommand::Follow(CellArg { cell }) => {
            let (conn, _) = connect(context.named("global follow"), &cell, Replicate::Preferred)?;
            // The first call starts replication in the background, which retries unreachable ensembles.
            drop(conn.session("/"));
            let mut last_problems = None;
            loop {
                let problems: Vec<_> = conn
                    .recorded_status()
                    .await
                    .iter()
                    .filter_map(|it| it.problem.as_ref().map(problem_text))
                    .collect();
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
        GlobalCommand::Promote { cell, quorum, old_primary_is_off, accept_loss } => {
            let (conn, _) = connect(context.named("global promote"), &cell, Replicate::IfNeeded)?;
            let mut promotion = Promotion::default();
            promotion.ensemble = quorum;
            promotion.old_primary_is_off = old_primary_is_off;
            promotion.accept_loss = accept_loss;
            let number = conn.promote(promotion).await?;
            context.out.item(|| Item::default().with("primary", number))?;
            context.out.line(format!("ensemble {number} is the primary"))
        }
        GlobalCommand::Diff(trees) => {
            compare(context.named("global diff"), trees, Replicate::Never).await
        }
        GlobalCommand::Repair { apply, trees } => {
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
    let (conn, _) = dialer::replicated(&config, context.give_up_after, |it| {
        (it.replicate, it.wait) = (replicate, context.timeout)
    })?;
    let conn = Arc::new(conn);
    context.close_at_end(text, conn.clone());
    Ok((conn, config))
}

fn problem_text(err: &Error) -> String {
    err.detail().unwrap_or_default().into()
}

async fn print_status(
    context: &mut Context,
    conn: &GlobalConn,
    config: &CellConfig,
) -> Result<(), Stop> {
    let Address::Replicated(replicas) = &config.address else { return Ok(()) };
    let mut rows = vec![
        ["ENSEMBLE", "ADDRESS", "ROLE", "EPOCH", "LAG", "CHANGES", "REPLICATOR", "STATE"]
            .map(String::from)
            .to_vec(),
    ];
    let all = conn.status().await;
    if all.iter().filter_map(|it| it.role).map(|(role, _)| role == Role::Primary).max()
        == Some(false)
    {
        print_message(format!(
            "no primary is reachable; if it is lost, run zk global promote {}",
            config.name
        ));
    }
    for ((number, status), address) in (1_usize..).zip(all).zip(&replicas.ensembles) {
        let (role, epoch) = status.role.unzip();
        let role = role.map(|role| if role == Role::Primary { "primary" } else { "replica" });
        let (seconds, changes) =
            status.lag.map(|lag| (lag.time.as_secs_f64(), lag.changes)).unzip();
        let problem = status
            .problem
            .as_ref()
            .map(problem_text)
            .or((!status.is_complete).then(|| "its copy is not complete yet".into()))
            .inspect(|_| context.count_difference());
        let item = Item::default().with("quorum", number).with("address", address.to_string());
        let item = item
            .with("role", role)
            .with("epoch", epoch)
            .with("lag_seconds", seconds)
            .with("lag_changes", changes);
        context
            .out
            .item(|| item.with("replicator", &status.replicator).with("problem", &problem))?;
        let columns = [
            role.map(String::from),
            epoch.map(|it| it.to_string()),
            seconds.map(|it| format!("{it:.1}s")),
            changes.map(|it| it.to_string()),
            status.replicator,
        ];
        let columns = columns.map(|text| text.unwrap_or("-".into()));
        rows.push(
            [
                &[number.to_string(), address.to_string()][..],
                &columns,
                &[problem.unwrap_or("ok".into())],
            ]
            .concat(),
        );
    }
    table(&mut context.out, &rows)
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
            if matches!(status.role, Some((Role::Primary, _))) && status.problem.is_none() {
                continue;
            }
            if let (None, Some(err)) = (status.role, status.problem) {
                context.report(err);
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
                print_message(match replicate {
                    Replicate::Never => format!(
                        "ensemble {number}: {count} different; \
                         zk global repair --apply corrects them"
                    ),
                    _ => format!("ensemble {number}: {count} corrected"),
                });
            }
        }
    }
    Ok(())
}
