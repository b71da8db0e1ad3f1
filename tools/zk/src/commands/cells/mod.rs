//! `zk cells`: shows the configured cells and their state.

mod add;
mod rm;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::join_all;
use zkcells::internal::CellConfig;
use zkcells::{Address, Cells, Conn, ConnExt as _, Error, ErrorKind, Session};
use zkcells_data::inspect::item::Item;
use zkcells_ops::{CheckOptions, Report, Target, Verdict, status};

use crate::context::Context;
use crate::exit::Stop;
use crate::input::ensembles::ProbeArgs;
use crate::input::local_name::check_local_name;
use crate::options::CommonOptions;
use crate::term::output::{print_error, table_with_header, with_causes};

/// The result of probing a reachable cell.
struct Probe {
    session: Session,
    latency: Duration,
    version: Option<String>,
    report: Option<Report>,
}

impl Probe {
    fn state(&self) -> String {
        match self.report.as_ref().map(|report| report.verdict) {
            _ if self.session.is_read_only() => "read-only".into(),
            _ if self.report.as_ref().is_some_and(Report::is_slow) => "slow".into(),
            None | Some(Verdict::Unknown) => "connected".into(),
            // The cell has just responded, so only some of it is down.
            Some(Verdict::Down) => Verdict::Degraded.to_string(),
            Some(verdict) => verdict.to_string(),
        }
    }

    /// Returns what is wrong with the members.
    fn problem(&self) -> Option<&str> {
        let report = self.report.as_ref().filter(|_| !self.session.is_read_only())?;
        (report.verdict >= Verdict::Degraded || report.is_slow()).then_some(report.summary.as_str())
    }

    /// Returns what the state `healthy` does not cover.
    fn caveat(&self) -> Option<String> {
        self.report.as_ref().filter(|report| report.verdict == Verdict::Healthy)?.caveat()
    }
}

/// The arguments of `zk cells`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: name, state, `sync` latency, session, session timeout, server version,
address. Then follows the cell's problem or, if the cell is healthy, a list of the checks
that could not be made.

States:
  healthy, degraded, failing  the verdict of zk status
  connected                   not all members can be queried, for example behind a gateway
  slow                        the members reply too late
  unreachable                 no server opens a session
  no-root                     the servers lack the root of the cell
  unknown                     any other error

All cells are checked concurrently. To wait for servers that are still starting,
use --timeout 60s.

Examples:
  zk cells
  zk cells add nyc zk1:2181,zk2:2181,zk3:2181")]
pub(crate) struct CellsArgs {
    /// Print names and addresses only, without connecting
    #[arg(long)]
    no_connect: bool,
    #[command(flatten)]
    probe: ProbeArgs,
    #[command(subcommand)]
    command: Option<CellsCommand>,
    /// The file of `--config`.
    #[arg(skip)]
    file: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum CellsCommand {
    /// Inspect an ensemble, and add it to your configuration file
    Add(add::AddArgs),
    /// Remove a cell from your configuration file
    Rm(rm::RmArgs),
}

impl CellsArgs {
    pub(crate) fn edits_file(&self) -> bool {
        self.command.is_some()
    }

    /// Keeps the global options that name the file, or that `zk cells add` writes into it.
    pub(crate) fn take_options(&mut self, options: &CommonOptions) {
        self.file = options.config.clone();
        if let Some(CellsCommand::Add(args)) = &mut self.command {
            args.settings = options.cell_settings();
        }
    }
}

pub(super) async fn run(context: &mut Context, args: CellsArgs) -> Result<(), Stop> {
    if let Some(command) = args.command {
        let configuration = match args.file {
            Some(file) => {
                // The builder makes the name absolute, which would hide how it starts.
                check_local_name(&file)?;
                Cells::builder().config_file(file)
            }
            None => Cells::builder(),
        };
        return match command {
            CellsCommand::Add(args) => {
                add::run(context.named("cells add"), configuration, args).await
            }
            CellsCommand::Rm(args) => rm::run(context.named("cells rm"), configuration, args),
        };
    }
    let cells = context.cells.clone();
    let local = cells.local().ok();
    // A local cell that was only guessed matters only if `global` depends on it.
    if let Some(err) = context.unusable_global() {
        print_error(&err);
        context.count_unavailable();
    } else if let Some(err) = cells.wrong_local_cell() {
        print_error(&err);
    }
    let mut known: Vec<CellConfig> = Vec::new();
    for name in cells.known() {
        match cells.cell(&name) {
            Ok(cell) => known.push(cell),
            // Its secret is unreadable.
            Err(err) => {
                print_error(&err);
                context.count_unavailable();
                context.out.item(|| {
                    Item::default()
                        .with("name", name.as_str())
                        .with("local", local.as_ref() == Some(&name))
                        .with("global", name.is_global())
                        .with("state", failed_state(&err))
                        .with("why", error_reason(&err))
                })?;
            }
        }
    }
    let mut states: Vec<Option<Result<Probe, Error>>> = if args.no_connect {
        known.iter().map(|_| None).collect()
    } else {
        // Concurrently, so that several dead cells cost only one timeout.
        let checks = known.iter().map(|cell| probe_cell(&*context.conn, cell, context.timeout));
        join_all(checks).await.into_iter().map(Some).collect()
    };
    add_verdicts(&known, &mut states, &args.probe.options(context)).await;
    let mut rows = Vec::new();
    for (cell, state) in known.iter().zip(states) {
        match &state {
            Some(Err(_)) => context.count_unavailable(),
            Some(Ok(probe)) if probe.problem().is_some() => context.count_difference(),
            _ => context.count_success(),
        }
        let is_local = local.as_ref() == Some(&cell.name);
        let read_server = cells.read_server_of(&cell.name).ok().flatten();
        context.out.item(|| item(cell, is_local, read_server, state.as_ref()))?;
        rows.push(row(cell, is_local, state));
    }
    let header: &[_] = if args.no_connect {
        &["NAME", "ADDRESS"]
    } else {
        &["NAME", "STATE", "LATENCY", "SESSION", "TIMEOUT", "VERSION", "ADDRESS"]
    };
    table_with_header(&mut context.out, header, &rows)
}

/// Checks the members of the cells that have responded. `states` has an entry for each of `cells`, which is `None` with
/// `--no-connect`.
async fn add_verdicts(
    cells: &[CellConfig],
    states: &mut [Option<Result<Probe, Error>>],
    options: &CheckOptions,
) {
    let probes = states.iter_mut().map(|state| state.as_mut()?.as_mut().ok());
    let probes: Vec<_> =
        cells.iter().zip(probes).filter_map(|(cell, probe)| Some((cell, probe?))).collect();
    let targets: Vec<_> = probes.iter().map(|(cell, _)| Target::new(cell)).collect();
    let reports = status(&targets, options).await;
    for ((_, probe), report) in probes.into_iter().zip(reports) {
        probe.report = Some(report);
    }
}

/// Probes a cell: opens a session and times one `sync`, within `wait`.
async fn probe_cell(conn: &dyn Conn, cell: &CellConfig, wait: Duration) -> Result<Probe, Error> {
    let path = Cells::path_of(&cell.name);
    let start = Instant::now();
    let session = conn.session(&path).await?;
    let left = wait.saturating_sub(start.elapsed());
    let sent = Instant::now();
    let root = conn.exists(&path).start();
    let round_trip = async {
        // A read-only server rejects `sync`.
        if session.is_read_only() {
            conn.exists(&path).await.map(drop)
        } else {
            conn.sync(&path).await
        }
    };
    let Ok(synced) = tokio::time::timeout(left, round_trip).await else {
        let err = Error::new("sync", &path, ErrorKind::Timeout);
        return Err(err.with_detail("a server opened a session, but the ensemble did not respond"));
    };
    synced?;
    let latency = sent.elapsed();
    if let Err(err) = root.await
        && err.kind() != ErrorKind::NoAuth
    {
        return Err(err);
    }
    let version = match &cell.address {
        Address::Memory(_) => Some("memory".to_string()),
        _ => session.server_version().await,
    };
    Ok(Probe { session, latency, version, report: None })
}

fn failed_state(err: &Error) -> &'static str {
    match err.kind() {
        ErrorKind::NoCellRoot => "no-root",
        ErrorKind::NotSent => "unreachable",
        ErrorKind::Timeout => "slow",
        _ => "unknown",
    }
}

/// Returns the text of an error without operation and path.
fn error_reason(err: &Error) -> String {
    with_causes(&err.clone().with_op("").at("")).trim_start_matches(": ").to_string()
}

fn item(
    cell: &CellConfig,
    is_local: bool,
    read_server: Option<&str>,
    state: Option<&Result<Probe, Error>>,
) -> Item {
    let item = Item::default()
        .with("name", cell.name.as_str())
        .with("address", cell.address.to_string())
        .with("local", is_local)
        .with("global", cell.name.is_global())
        .with("root", cell.root.as_ref().map(|root| root.as_str()))
        .with("read_server", read_server)
        .with("session_timeout_ms", cell.session_timeout().map(|wait| wait.as_millis()));
    match state {
        None => item,
        Some(Ok(probe)) => item
            .with("state", probe.state())
            .with("why", probe.problem())
            .with("unchecked", probe.report.as_ref().map(Report::unchecked))
            .with("latency_ms", (probe.latency.as_secs_f64() * 1e6).round() / 1e3)
            .with("session", format!("{:#x}", probe.session.id()))
            .with("granted_timeout_ms", probe.session.timeout().as_millis())
            .with("server_version", &probe.version),
        Some(Err(err)) => item.with("state", failed_state(err)).with("why", error_reason(err)),
    }
}

/// Returns the columns of one line.
fn row(cell: &CellConfig, is_local: bool, state: Option<Result<Probe, Error>>) -> Vec<String> {
    let mut last = cell.address.to_string();
    if let Some(root) = &cell.root {
        last.push_str(&format!("  root {root}"));
    }
    if is_local {
        last.push_str("  local");
    }
    if let Some(Ok(probe)) = &state
        && let Some(remark) = probe.problem().map(String::from).or_else(|| probe.caveat())
    {
        last.push_str(&format!("  {remark}"));
    }
    let mut row = vec![cell.name.to_string()];
    match state {
        None => {}
        Some(Ok(probe)) => row.extend([
            probe.state(),
            format!("{:>7}", format!("{:.1}ms", probe.latency.as_secs_f64() * 1e3)),
            format!("{:#x}", probe.session.id()),
            humantime::format_duration(probe.session.timeout()).to_string(),
            probe.version.unwrap_or_else(|| "-".to_string()),
        ]),
        Some(Err(err)) => {
            row.extend([failed_state(&err), "      -", "-", "-", "-"].map(String::from));
            last.push_str(&format!("  {}", error_reason(&err)));
        }
    }
    row.push(last);
    row
}
