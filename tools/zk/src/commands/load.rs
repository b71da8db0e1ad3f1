//! `zk load`: a load generator that reports the request rate and latency of servers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use zkcells::internal::{CellConfig, CellConnection, Dialer};
use zkcells::{Conn, ConnExt as _, CreateOptions, Error, Mode, Version, ZkPath};
use zkcells_data::inspect::item::Item;

use crate::change::NewAclArgs;
use crate::change::new_nodes::DefaultAclConn;
use crate::context::{Context, Missing};
use crate::exit::{FAILED, Stop};
use crate::input::target;
use crate::input::target::PathArgs;
use crate::term::output::table_with_header;

/// The upper bound of the latency histogram: one hour. Longer latencies are recorded as this value.
const MAX_LATENCY_MICROS: u64 = 3_600_000_000;
/// The precision of the latency histogram.
const SIGNIFICANT_DIGITS: u8 = 2;

/// The arguments of `zk load`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: operation, requests per second, latency (median, p99, maximum), errors.
Latency is measured from call to reply, so a larger --window increases it.

Examples:
  zk load /zk/nyc/vt/vschema                                  reads of one node
  zk --server gateway:2181 load '/zk/*/vt/*'                  through a gateway's read port
  zk --server gateway:2182 load --sets 10 '/vt/*'             through a cell port, 10 % writes")]
pub(crate) struct LoadArgs {
    /// The number of sessions
    #[arg(long, value_name = "N", default_value_t = 8)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Concurrent requests per session
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    window: u16,
    /// How long to send requests
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    #[arg(value_parser = zkcells_text::parse_duration)]
    duration: Duration,
    /// The percentage of requests that are writes. They go to new nodes load-… under the first path,
    /// which are deleted at the end unless zk is interrupted
    #[arg(long, value_name = "PERCENT", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u8).range(..=100))]
    sets: u8,
    /// The size of each write, in bytes
    #[arg(long, default_value_t = 100)]
    size: usize,
    #[command(flatten)]
    nodes: PathArgs,
    #[command(flatten)]
    new_acl: NewAclArgs,
}

/// The latencies and error counts of one kind of request.
struct Stats {
    micros: Histogram<u32>,
    errors: BTreeMap<String, u64>,
}

impl Stats {
    fn new() -> Mutex<Stats> {
        let histogram = Histogram::new_with_bounds(1, MAX_LATENCY_MICROS, SIGNIFICANT_DIGITS);
        // Invariant: these are valid bounds.
        let micros = histogram.unwrap_or_else(|_| unreachable!("invalid bounds"));
        Mutex::new(Stats { micros, errors: BTreeMap::new() })
    }

    fn record(&mut self, start: Instant, reply: Result<(), Error>) {
        match reply {
            Ok(()) => {
                let micros = start.elapsed().as_micros().try_into().unwrap_or(MAX_LATENCY_MICROS);
                self.micros.saturating_record(micros);
            }
            Err(err) => *self.errors.entry(err.kind().to_string()).or_default() += 1,
        }
    }

    fn add(&mut self, other: Stats) {
        // Cannot fail: all have the same bounds.
        let _ = self.micros.add(other.micros);
        for (error, count) in other.errors {
            *self.errors.entry(error).or_default() += count;
        }
    }

    fn quantile_millis(&self, quantile: f64) -> f64 {
        self.micros.value_at_quantile(quantile) as f64 / 1e3
    }
}

/// Generates the load of one session: keeps `window` requests in flight until `is_over`.
///
/// Reads go to `paths`, and writes to `write_path`. Returns the statistics of both, in this order.
async fn run_client(
    conn: Arc<dyn Conn>,
    paths: Arc<[ZkPath]>,
    write_path: Option<ZkPath>,
    args: Arc<LoadArgs>,
    is_over: Arc<AtomicBool>,
) -> [Stats; 2] {
    let gets = Stats::new();
    let sets = Stats::new();
    let number = AtomicUsize::new(0);
    let data = vec![b'x'; args.size];
    let requests = (0..args.window).map(async |_| {
        while !is_over.load(Ordering::Relaxed) {
            // An in-memory cell replies immediately. Without a yield, this loop would starve the timer.
            tokio::task::yield_now().await;
            let number = number.fetch_add(1, Ordering::Relaxed);
            let start = Instant::now();
            match &write_path {
                Some(write_path) if number % 100 < args.sets.into() => {
                    let reply = conn.set(write_path, data.clone(), Version::Any).await;
                    sets.lock().record(start, reply.map(drop));
                }
                _ => {
                    let reply = conn.get(&paths[number % paths.len()]).await;
                    gets.lock().record(start, reply.map(drop));
                }
            }
        }
    });
    join_all(requests).await;
    [gets, sets].map(|stats| stats.into_inner())
}

/// Opens sessions that merge no reads, so that each counted call is one request to a server.
#[derive(Debug)]
struct Unmerged(Arc<dyn Dialer>);

impl Dialer for Unmerged {
    fn dial(&self, cell: &CellConfig) -> Result<CellConnection, Error> {
        let mut cell = cell.clone();
        cell.stop_merging_reads();
        self.0.dial(&cell)
    }
}

pub(super) async fn run(context: &mut Context, args: LoadArgs) -> Result<(), Stop> {
    let targets = target::resolve(context, &args.nodes).await;
    let paths: Arc<[ZkPath]> = targets.into_iter().map(|target| target.path).collect();
    let Some(first) = paths.first().cloned() else { return Ok(()) };
    let conns: Vec<_> =
        (0..args.clients).map(|_| context.new_conn(Unmerged)).collect::<Result<_, _>>()?;
    // Opens the sessions, and finds missing nodes before the clock starts.
    try_join_all(conns.iter().flat_map(|conn| paths.iter().map(|path| conn.get(path).start())))
        .await?;
    let mut write_paths = vec![None; conns.len()];
    if args.sets > 0 {
        let stated = args.new_acl.parse()?;
        let acl =
            DefaultAclConn::new(context, &context.conn, stated, &first, context.timeout).await?.acl;
        let options = CreateOptions::from(Mode::PersistentSequential).with_acl(acl);
        let creates =
            conns.iter().map(|conn| conn.create(first.child("load-"), "", &options).start());
        write_paths =
            try_join_all(creates).await?.into_iter().map(|(path, _)| Some(path)).collect();
    }
    let args = Arc::new(args);
    let is_over = Arc::new(AtomicBool::new(false));
    let start = Instant::now();
    let clients = conns.iter().zip(&write_paths).map(|(conn, write_path)| {
        let conn = conn.clone();
        let paths = paths.clone();
        let write_path = write_path.clone();
        tokio::spawn(run_client(conn, paths, write_path, args.clone(), is_over.clone()))
    });
    let clients: Vec<_> = clients.collect();
    tokio::time::sleep(args.duration).await;
    is_over.store(true, Ordering::Relaxed);
    let mut all = [Stats::new(), Stats::new()].map(|stats| stats.into_inner());
    for client in clients {
        // Clients do not panic.
        let Ok(stats) = client.await else { continue };
        all.iter_mut().zip(stats).for_each(|(all, one)| all.add(one));
    }
    let seconds = start.elapsed().as_secs_f64();
    let deleted = join_all(
        write_paths.iter().flatten().map(|path| context.conn.delete(path, Version::Any).start()),
    );
    for result in deleted.await {
        context.check(Missing::Ignore, result);
    }
    join_all(conns.iter().map(|conn| conn.close())).await;
    print_stats(context, &all, seconds)
}

/// Prints the statistics of the reads and the writes of a run that took `seconds`.
fn print_stats(context: &mut Context, all: &[Stats; 2], seconds: f64) -> Result<(), Stop> {
    let mut rows = Vec::new();
    for (op, stats) in ["get", "set"].into_iter().zip(all) {
        let done = stats.micros.len();
        let failed = stats.errors.values().sum::<u64>();
        if done + failed == 0 {
            continue;
        }
        let rate = done as f64 / seconds;
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| stats.quantile_millis(quantile));
        context.out.item(|| {
            Item::default()
                .with("op", op)
                .with("per_second", rate.round() as u64)
                .with("p50_ms", p50)
                .with("p99_ms", p99)
                .with("max_ms", max)
                .with("errors", &stats.errors)
        })?;
        let errors = match stats.errors.iter().max_by_key(|(_, count)| **count) {
            None => "0 errors".to_string(),
            Some((error, _)) => format!("{failed} errors, most often: {error}"),
        };
        rows.push(vec![
            op.to_string(),
            format!("{rate:>9.0}/s"),
            format!("{p50:>8.2}ms"),
            format!("{p99:>8.2}ms"),
            format!("{max:>8.2}ms"),
            errors,
        ]);
        if failed > 0 {
            context.exit_with(FAILED);
        }
    }
    let header = ["OP", "       RATE", "    MEDIAN", "       P99", "       MAX", "ERRORS"];
    table_with_header(&mut context.out, &header, &rows)
}
