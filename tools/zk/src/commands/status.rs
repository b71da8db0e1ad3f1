//! `zk status`: shows the members of each cell, and a verdict.

use std::collections::BTreeMap;

use zkcells_data::inspect::item::Item;
use zkcells_ops::{CheckOptions, MemberStatus, Report, Target, Verdict, check_readiness, status};

use crate::context::Context;
use crate::exit::{FAILED, PARTIAL, Stop};
use crate::input::ensembles::{ProbeArgs, cells_named, target_of, unusable_report};
use crate::term::health::{item, print_findings, print_unchecked, print_verdict};
use crate::term::output::{Output, print_message, table};

const HEADER: [&str; 9] =
    ["  ID", "ADDRESS", "ROLE", "STATE", "VERSION", "LAG", "CONNECTIONS", "WATCHES", "LATENCY"];

/// The arguments of `zk status`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: server id, address, role, state, version, transactions behind the leader,
client connections, watches, average latency. Watches need mntr or --admin-port.

Verdicts, and their exit codes:
  healthy   0  each member has committed a transaction, and none has shown a fault
  unknown   3  some members are unreachable or refuse zk's sessions, or none commits in time
  degraded  3  the cell works, but a member has a fault
  failing   1  the cell works, but not correctly: for example, its servers have different trees
  down      1  no server serves, and most refuse connections or report no quorum

zk finds the members in /zookeeper/config. It opens a session on each member, and commits one
transaction there, which changes no node. Without mntr or --admin-port, it can miss a stalled disk
or different trees. A healthy verdict then lists these checks as unchecked, with the reason below.

With --member-of, zk checks only the server at the address. It exits with 0 if that server commits
a transaction, and its configuration lists both the server itself and most of the expected members.
Otherwise it exits with 1. Prefer hosts to ids, because another ensemble may have the same ids.
If you expect only one member, any standalone server passes.

Examples:
  zk status --problems        the cells that are not healthy
  zk status nyc 'eu-*'
  zk --server zk1:2181 status
  zk --server localhost status --member-of zk-0,zk-1,zk-2     a readiness probe")]
pub(crate) struct StatusArgs {
    /// The cells, or patterns for their names [default: all]
    #[arg(value_name = "CELL")]
    cells: Vec<String>,
    /// Leave out the healthy cells
    #[arg(long)]
    problems: bool,
    /// Check only that this server is a synced member of the ensemble with these hosts or ids
    #[arg(long, value_name = "MEMBER", value_delimiter = ',', conflicts_with = "problems")]
    member_of: Vec<String>,
    #[command(flatten)]
    probe: ProbeArgs,
}

pub(super) async fn run(context: &mut Context, args: StatusArgs) -> Result<(), Stop> {
    let options = args.probe.options(context);
    let mut targets = Vec::new();
    let mut unusable = Vec::new();
    for cell in cells_named(context, &args.cells)? {
        match target_of(context, &cell) {
            Ok(target) => targets.push(target),
            Err(err) if args.member_of.is_empty() => {
                unusable.push(unusable_report(&cell, err, &options));
            }
            Err(err) => return Err(err.into()),
        }
    }
    if !args.member_of.is_empty() {
        return probe_member(context, &targets, &args.member_of, &options).await;
    }
    let mut reports = status(&targets, &options).await;
    reports.extend(unusable);
    let left_out = context.unusable_global().filter(|_| args.cells.is_empty());
    if let Some(err) = &left_out {
        context.print(err.clone());
    }
    context.exit_with(match reports.iter().map(|report| report.verdict).max() {
        Some(Verdict::Healthy) if left_out.is_some() => PARTIAL,
        Some(Verdict::Healthy) => 0,
        Some(Verdict::Unknown | Verdict::Degraded) | None => PARTIAL,
        Some(Verdict::Failing | Verdict::Down) => FAILED,
    });
    let shown: Vec<_> =
        reports.iter().filter(|it| !args.problems || it.verdict != Verdict::Healthy).collect();
    for report in &shown {
        context.out.item(|| item(report))?;
        context.out.block()?;
        print_verdict(&mut context.out, report)?;
        // Logs of automation need the header, too. Scripts read JSON.
        let header = (!report.members.is_empty()).then(|| HEADER.map(String::from).to_vec());
        let rows: Vec<_> = header.into_iter().chain(report.members.iter().map(row)).collect();
        table(&mut context.out, &rows)?;
        print_findings(&mut context.out, report)?;
    }
    print_unchecked(&mut context.out, &shown)?;
    print_totals(&mut context.out, &reports)
}

async fn probe_member(
    context: &mut Context,
    targets: &[Target],
    expected: &[String],
    options: &CheckOptions,
) -> Result<(), Stop> {
    let [target] = targets else {
        let why = "--member-of checks one server; name it with --server";
        return Err(Stop::usage("", why));
    };
    match check_readiness(target, expected, options).await {
        Ok(member) => {
            context.out.item(|| Item::default().with("ready", true).with("member", &member))?;
            let role = member.role.map(|role| format!(": {role}")).unwrap_or_default();
            context.out.line(format!("{member} is ready{role}"))
        }
        Err(why) => {
            context.exit_with(FAILED);
            print_message(format!("not ready: {why}"));
            context.out.item(|| Item::default().with("ready", false).with("reason", &why))
        }
    }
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
