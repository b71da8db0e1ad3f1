//! `zk status`: shows the members of each cell, and a verdict.

use std::collections::BTreeMap;

use zkcells_ops::{MemberStatus, Report, Verdict, status};

use crate::context::Context;
use crate::exit::{FAILED, PARTIAL, Stop};
use crate::input::ensembles::{ProbeArgs, cells_named, targets_of};
use crate::term::health::{item, print_findings, print_verdict};
use crate::term::output::{Output, table_with_header};

const HEADER: [&str; 9] =
    ["  ID", "ADDRESS", "ROLE", "STATE", "VERSION", "LAG", "CONNECTIONS", "WATCHES", "LATENCY"];

/// The arguments of `zk status`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: server id, address, role, state, version, transactions behind the leader,
client connections, watches, average latency. Watches need mntr or --admin-port.

Verdicts, and their exit codes:
  healthy   0  each member has committed a transaction, and none has shown a fault
  unknown   3  no fault has shown, but some members could not be asked
  degraded  3  the cell works, but a member has a fault
  failing   1  the cell works, but not correctly: for example, its servers have different trees
  down      1  no server commits a transaction

Members are found through /zookeeper/config. Each gets one session and one transaction, which
changes no node. Without mntr or --admin-port, a stalled disk and different trees can go
unnoticed; zk doctor lists what could not be checked.

Examples:
  zk status --problems        the cells that are not healthy
  zk status nyc 'eu-*'
  zk --server zk1:2181 status")]
pub(crate) struct StatusArgs {
    /// The cells, or patterns for their names [default: all]
    #[arg(value_name = "CELL")]
    cells: Vec<String>,
    /// Leave out the healthy cells
    #[arg(long)]
    problems: bool,
    #[command(flatten)]
    probe: ProbeArgs,
}

pub(super) async fn run(context: &mut Context, args: StatusArgs) -> Result<(), Stop> {
    let mut targets = Vec::new();
    for cell in cells_named(context, &args.cells)? {
        targets.extend(targets_of(context, &cell)?);
    }
    let reports = status(&targets, &args.probe.options(context)).await;
    context.exit_with(match reports.iter().map(|report| report.verdict).max() {
        Some(Verdict::Healthy) => 0,
        Some(Verdict::Unknown | Verdict::Degraded) | None => PARTIAL,
        Some(Verdict::Failing | Verdict::Down) => FAILED,
    });
    for report in reports.iter().filter(|it| !args.problems || it.verdict != Verdict::Healthy) {
        context.out.item(|| item(report))?;
        context.out.block()?;
        print_verdict(&mut context.out, report)?;
        let rows: Vec<_> = report.members.iter().map(row).collect();
        table_with_header(&mut context.out, &HEADER, &rows)?;
        print_findings(&mut context.out, report)?;
    }
    print_totals(&mut context.out, &reports)
}

fn print_totals(out: &mut Output, reports: &[Report]) -> Result<(), Stop> {
    if reports.len() < 2 || !out.shows_headers() {
        return Ok(());
    }
    let mut counts = BTreeMap::<Verdict, usize>::new();
    for report in reports {
        *counts.entry(report.verdict).or_default() += 1;
    }
    let counts: Vec<_> =
        counts.iter().map(|(verdict, count)| format!("{count} {verdict}")).collect();
    out.block()?;
    out.line(counts.join(", "))
}

fn row(member: &MemberStatus) -> Vec<String> {
    fn column(value: Option<impl ToString>) -> String {
        value.map_or_else(|| "-".into(), |value| value.to_string())
    }
    vec![
        format!("  {}", column(member.id)),
        column(member.address.as_ref()),
        column(member.role),
        member.state.to_string(),
        column(member.version.as_ref()),
        column(member.lag.and_then(|lag| lag.transactions)),
        column(member.connections),
        column(member.watches),
        column(member.latency_ms.map(|latency| format!("{latency:.1}ms"))),
    ]
}
