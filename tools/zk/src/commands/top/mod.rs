//! `zk top`: shows the busiest clients of a cell's servers, or the busiest clients and paths of a gateway.

mod gateway_client;

use std::path::PathBuf;
use std::time::Duration;

use zkcells::{CellName, Error, ErrorKind};
use zkcells_data::inspect::item::Item;
use zkcells_ops::{ClientTraffic, Traffic, TrafficMeter};
use zkcells_server::top::{MAX_ROWS, TopOrder, TopReport, TopRow, busiest_clients};

use self::gateway_client::GatewayClient;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::ensembles::{ProbeArgs, cells_named, target_of};
use crate::term::describe::{printable, short_text};
use crate::term::output::{Output, print_error, table};
use crate::variables;

const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// The arguments of `zk top`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without --gateway-url, it reads the counters of each connection from the cell's servers, which must
allow the four-letter word cons, or have --admin-port. That covers all clients of the ensemble,
even clients of other cells. The row \"all\" includes connections that have closed between two reports.

  QUEUED   requests that wait for a reply
  MEAN     latency since the connection was opened
  LAST     the last operation of the busiest connection

With --gateway-url, the figures cover the last one to two seconds of that gateway's ZooKeeper ports.
Clients that connect to a cell directly, and HTTP clients, are not seen.

  REQ/S    requests, pings and handshakes included; a multi counts once, for its first path
  BYTES/S  bytes of requests, replies and events
  WATCH/S  watches that were set
  WATCHES  paths that the client watches now
  STALLED  requests without a reply, on connections whose oldest has waited for 1 s
  MEAN     latency inside the gateway and the cell; MAX is the longest

The last column shows the path that a client requests most, or the client that requests a path most.
If no path or client has a majority, it shows a recent one. If unauthenticated clients cannot list
a node, the traffic below it is attributed to that node.

An https URL uses the --tls options. With --json, each report is one line.

Examples:
  zk top nyc
  zk top --gateway-url https://gateway.example:8080 --token-file token --by bytes
  zk top --once --connections --json")]
pub(crate) struct TopArgs {
    /// The cell whose servers are queried [default: the local cell]
    cell: Option<String>,
    /// Query the gateway with this --http address instead, which also shows paths, bytes and watches
    #[arg(long, value_name = "URL", env = "ZK_GATEWAY_URL", hide_env_values = true)]
    gateway_url: Option<String>,
    /// What to sort by
    #[arg(long, value_enum, value_name = "MEASURE", default_value = "requests")]
    by: TopOrder,
    /// List each connection with its session id, rather than each client address
    #[arg(long)]
    connections: bool,
    /// How many clients and paths to list, at most 100
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=MAX_ROWS as i64))]
    limit: u8,
    /// The time between two reports
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    #[arg(value_parser = zkcells_text::parse_duration)]
    interval: Duration,
    /// Print one report, and exit
    #[arg(long)]
    once: bool,
    /// Log in with the token in this file
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Log in with the user:password in this file
    #[arg(long, value_name = "FILE", conflicts_with = "token_file")]
    password_file: Option<PathBuf>,
    #[command(flatten)]
    probe: ProbeArgs,
}

impl TopArgs {
    /// Returns the gateway that is asked. A cell on the command line overrides the variable.
    pub(super) fn gateway_url(&self) -> Option<&str> {
        self.gateway_url.as_deref().filter(|_| self.cell.is_none())
    }
}

pub(super) async fn run(context: &mut Context, args: TopArgs) -> Result<(), Stop> {
    match args.gateway_url() {
        Some(url) => show_gateway(context, url, &args).await,
        None => show_servers(context, &args).await,
    }
}

async fn show_servers(context: &mut Context, args: &TopArgs) -> Result<(), Stop> {
    let usage = |why: &str| Stop::usage("", why);
    if matches!(args.by, TopOrder::Bytes | TopOrder::Watches) {
        return Err(usage(
            "servers do not count bytes or watches per connection; that needs --gateway-url",
        ));
    }
    if args.cell.as_ref().is_some_and(|name| name.contains(':')) {
        return Err(usage(
            "expected a cell; name a gateway with --gateway-url, or servers with --server",
        ));
    }
    let names = match &args.cell {
        None if context.cells.known().len() > 1 => vec![CellName::local().to_string()],
        cell => Vec::from_iter(cell.clone()),
    };
    let [cell] = &cells_named(context, &names)?[..] else { return Err(usage("name one cell")) };
    let options = args.probe.options(context);
    let started = TrafficMeter::start(&target_of(context, cell)?, &options).await;
    let mut meter =
        started.map_err(|why| Error::new("top", "", ErrorKind::Unsupported).with_detail(why))?;
    loop {
        tokio::time::sleep(args.interval.max(MIN_INTERVAL)).await;
        let sample = meter.sample().await;
        print_servers(&mut context.out, args, sample)?;
        if args.once {
            return Ok(());
        }
    }
}

fn print_servers(out: &mut Output, args: &TopArgs, sample: Traffic) -> Result<(), Stop> {
    let Traffic { requests_per_second: total, connections: all, unchecked, .. } = sample;
    let clients = busiest_clients(&all, |it| &it.ip, args.by, args.limit.into());
    let connections = busiest_clients(&all, |it| &it.client, args.by, args.limit.into());
    out.item(|| {
        let item = Item::default().with("requests_per_second", total).with("clients", &clients);
        item.with("connections", &connections).with("unchecked", &unchecked)
    })?;
    if !args.once {
        out.clear()?;
    }
    let header = "CLIENT CONNECTIONS REQ/S QUEUED MEAN LAST SESSION SERVER".split(' ');
    let queued: u64 = all.iter().map(|it| it.queued).sum();
    let sums = ["all".into(), all.len().to_string(), short_count(total), queued.to_string()];
    let dashes = std::iter::repeat_n("-".to_string(), 4);
    let mut rows =
        vec![header.map(String::from).collect(), sums.into_iter().chain(dashes).collect()];
    for row in if args.connections { connections } else { clients } {
        let ClientTraffic { mean_latency_ms, last_operation, session, server, .. } = row.busiest;
        rows.push(vec![
            row.name,
            row.connections.to_string(),
            short_count(row.requests_per_second),
            row.queued.to_string(),
            format!("{mean_latency_ms}ms"),
            last_operation,
            session,
            server,
        ]);
    }
    out.block()?;
    table(out, &rows)?;
    unchecked.iter().try_for_each(|why| out.line(format!("unchecked: {}", printable(why))))?;
    out.flush()
}

async fn show_gateway(context: &mut Context, url: &str, args: &TopArgs) -> Result<(), Stop> {
    let tls = match context.cells.cell(&CellName::local()) {
        Ok(cell) => cell.tls,
        // Its secret is unreadable, so its TLS settings are unknown.
        Err(err) if err.kind() == ErrorKind::Config => return Err(err.into()),
        Err(_) => None,
    };
    let failed = |host: &str, why| Error::new("top", host, ErrorKind::Io).with_detail(why);
    let origin = if variables::is_applied("ZK_GATEWAY_URL") { "ZK_GATEWAY_URL" } else { "" };
    let gateway = GatewayClient::new(url, args, tls)
        .map_err(|why| Error::new("top", origin, ErrorKind::BadArguments).with_detail(why))?;
    let mut has_report = false;
    loop {
        let fetched = tokio::time::timeout(context.timeout, gateway.fetch()).await;
        let late = || format!("no reply within {}", humantime::format_duration(context.timeout));
        match fetched.unwrap_or_else(|_| Err(late())) {
            Ok(report) => print(&mut context.out, args, &report)?,
            // The gateway may be restarting.
            Err(why) if has_report => print_error(&failed(&gateway.host, why)),
            Err(why) => return Err(failed(&gateway.host, why).into()),
        }
        if args.once {
            return Ok(());
        }
        has_report = true;
        tokio::time::sleep(args.interval.max(MIN_INTERVAL)).await;
    }
}

fn print(out: &mut Output, args: &TopArgs, report: &TopReport) -> Result<(), Stop> {
    out.item(|| {
        let item = Item::default().with("seconds", report.seconds).with("total", &report.total);
        let item = item.with("clients", &report.clients).with("connections", &report.connections);
        item.with("paths", &report.paths)
    })?;
    if !args.once {
        out.clear()?;
    }
    let (title, clients) = if args.connections {
        ("CONNECTION SESSION", &report.connections)
    } else {
        ("CLIENT", &report.clients)
    };
    let header = |text: &str| text.split(' ').map(String::from).collect::<Vec<_>>();
    // On a terminal, one long path would wrap all rows.
    let shown = if out.shows_headers() { short_text } else { printable };
    let or_dash = |text: &Option<String>| text.as_deref().map_or("-".into(), shown);
    let mut rows =
        vec![header(&format!("{title} REQ/S BYTES/S WATCH/S MEAN MAX WATCHES STALLED PATH"))];
    for row in [&report.total].into_iter().chain(clients) {
        let session = args.connections.then(|| or_dash(&row.session));
        let watches = or_dash(&row.watches.map(|it| it.to_string()));
        let last = [watches, row.stalled.to_string(), or_dash(&row.busiest)];
        let first = [short_text(&row.name)].into_iter().chain(session);
        rows.push(first.chain(figures(row)).chain(last).collect());
    }
    out.block()?;
    table(out, &rows)?;
    let mut rows = vec![header("PATH REQ/S BYTES/S WATCH/S MEAN MAX CLIENT")];
    for row in &report.paths {
        let first = [shown(&row.name)].into_iter();
        rows.push(first.chain(figures(row)).chain([or_dash(&row.busiest)]).collect());
    }
    out.block()?;
    table(out, &rows)?;
    out.flush()
}

fn short_count(value: f64) -> String {
    match value {
        1e9.. => format!("{:.1}G", value / 1e9),
        1e6.. => format!("{:.1}M", value / 1e6),
        1e4.. => format!("{:.1}k", value / 1e3),
        _ => format!("{value:.0}"),
    }
}

fn figures(row: &TopRow) -> [String; 5] {
    [
        short_count(row.requests_per_second),
        short_count(row.bytes_per_second),
        short_count(row.watches_per_second),
        format!("{:.2}ms", row.mean_latency_ms),
        format!("{:.2}ms", row.max_latency_ms),
    ]
}
