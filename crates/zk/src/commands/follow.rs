//! `zk sync --follow`: runs a mirror for each target, until a signal arrives or all of them have stopped.
//!
//! The mirrors log their own states. After a signal, `lifecycle` drops them and closes their sessions, which releases
//! their locks.

use std::collections::{BTreeMap, BTreeSet};
#[cfg(feature = "servers")]
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{Level, info};
use zkcells::internal::telemetry;
use zkcells::mirror::{Mirror, State};
use zkcells::wildcard::Pattern;
use zkcells::{CellName, Cells, Conn, Error, ErrorKind, MetaConn, ScopedConn, ZkPath};

use crate::connect;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::side::{is_pattern, node_path};
use crate::input::{address, target};
use crate::options::{SideOptions, SideSecurity};

/// How often the configuration and the states of the mirrors are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two starts of a mirror. A stopped mirror does not notice a repair by itself.
const RESTART_INTERVAL: Duration = Duration::from_secs(30);

const LOG_TARGET: &str = "zkcells::mirror";
const HEADING: &str = "Mirrors";

/// The options of `zk sync` that only apply to a plan.
const PLAN_OPTIONS: [&str; 25] = [
    "allow_empty",
    "allow_inconsistent",
    "allow_invalid_json",
    "check",
    "check_timeout",
    "container",
    "dry_run",
    "exclude",
    "first",
    "force_top",
    "keep",
    "max_steps",
    "no_acl",
    "no_counters",
    "no_undo",
    "open_temporarily",
    "partial",
    "pause",
    "prune",
    "save",
    "show_secrets",
    "version_of",
    "versions",
    "waves",
    "yes",
];

/// The options of `zk sync` for mirrors.
#[derive(Debug, clap::Args)]
pub(super) struct FollowArgs {
    /// Create TARGET as a read-only copy, and keep it up to date until this command is stopped
    #[arg(long, help_heading = HEADING, conflicts_with_all = PLAN_OPTIONS)]
    pub(super) follow: bool,
    /// With --follow: serve /metrics at this address, without a login
    #[cfg(feature = "servers")]
    #[arg(long, help_heading = HEADING, value_name = "IP:PORT")]
    #[arg(requires = "follow", conflicts_with_all = PLAN_OPTIONS)]
    metrics: Option<SocketAddr>,
}

impl FollowArgs {
    /// Mirrors `from` to `to`, which are the arguments as they were typed.
    pub(super) async fn run(
        &self,
        context: &mut Context,
        from: &str,
        to: &str,
        sides: &SideOptions,
    ) -> Result<(), Stop> {
        if let Some(text) = [from, to].into_iter().find(|text| node_path(text).is_none()) {
            return Err(usage(
                text,
                "--follow copies only between nodes; name a path or zk://HOST:PORT/PATH",
            ));
        }
        if is_pattern(from) {
            return Err(usage(from, "a mirror has one source; name it without wildcards"));
        }
        // Connections create their metrics once, so the recorder comes first.
        #[cfg(feature = "servers")]
        let _metrics = match self.metrics {
            Some(address) => Some(serve_metrics(address).await?),
            None => None,
        };
        let source = MirrorSide::open(context, from, &sides.source())?;
        let copies = MirrorSide::open(context, to, &sides.target())?;
        let top = target::literal(address::path(from))?;
        let targets = Targets::new(to, copies.tree, source.cell_of(&top)?)?;
        let mut mirrors =
            Mirrors { source: source.conn, top, target: copies.conn, by_copy: BTreeMap::new() };
        loop {
            mirrors.update(targets.paths()?)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn usage(text: &str, why: &str) -> Stop {
    Stop::usage(address::path(text), why)
}

/// Serves the library's metrics, until the result is dropped.
#[cfg(feature = "servers")]
async fn serve_metrics(
    address: SocketAddr,
) -> Result<tokio::task::JoinSet<std::io::Result<()>>, Error> {
    let failed =
        |err: std::io::Error| Error::new("", address.to_string(), ErrorKind::Io).with_cause(err);
    let listener = tokio::net::TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    telemetry::send(Level::INFO, move || info!(target: LOG_TARGET, "metrics on {bound}"));
    let render = zkcells_server::record_metrics();
    let page = axum::routing::get(move || std::future::ready(render()));
    let routes: axum::Router = axum::Router::new().route("/metrics", page);
    let mut server = tokio::task::JoinSet::new();
    server.spawn(axum::serve(listener, routes).into_future());
    Ok(server)
}

/// The connection to the source or to the targets. It never gives up on a cell, and reloads the configuration.
///
/// Read servers are not used, because each request of a mirror names its session.
struct MirrorSide {
    conn: Arc<dyn Conn>,
    /// The same connection; `None` for a single ensemble.
    tree: Option<MetaConn>,
}

impl MirrorSide {
    fn open(context: &Context, text: &str, security: &SideSecurity) -> Result<Self, Error> {
        let cells = match address::split(text)? {
            Some((servers, _)) => {
                connect::with_single_ensemble(context.cells.settings(), servers)?.build()?
            }
            None => context.cells.clone(),
        };
        let cells = security.apply(&cells)?;
        let has_cells = !context.is_single_ensemble && !address::is_address(text);
        let tree = has_cells.then(|| MetaConn::new(cells.clone()));
        let conn: Arc<dyn Conn> = match &tree {
            Some(tree) => {
                if cells.file().is_some() {
                    tree.reload_when_changed(POLL_INTERVAL)?;
                }
                Arc::new(tree.clone())
            }
            None => connect::open(cells, true, None)?,
        };
        let conn = Arc::new(ScopedConn::new(conn).with_timeout(context.timeout));
        Ok(MirrorSide { conn: context.close_at_end(security.flag, conn), tree })
    }

    /// Returns the cell of `path`, with `local` resolved; `None` for a single ensemble.
    fn cell_of(&self, path: &ZkPath) -> Result<Option<CellName>, Error> {
        let Some(tree) = &self.tree else { return Ok(None) };
        Ok(Some(tree.cells().cell(&Cells::cell_of(path)?)?.name))
    }
}

/// Where the copies are.
enum Targets {
    One(ZkPath),
    /// In each cell of `tree` that matches `pattern`, except in the source's cell.
    Matching {
        pattern: Pattern,
        tree: MetaConn,
        source_cell: Option<CellName>,
    },
}

impl Targets {
    fn new(
        text: &str,
        tree: Option<MetaConn>,
        source_cell: Option<CellName>,
    ) -> Result<Self, Stop> {
        let path = target::trimmed(address::path(text));
        let pattern = target::pattern(path).map_err(Stop::Usage)?;
        if pattern.is_literal() {
            return Ok(Targets::One(target::literal(path)?));
        }
        let in_any_cell = pattern.extend_to_wildcard(Cells::path_of(&CellName::local()));
        match tree {
            Some(tree) if in_any_cell.components().count() == target::depth(path) => {
                Ok(Targets::Matching { pattern, tree, source_cell })
            }
            _ => Err(usage(
                text,
                "with --follow, only the name of a cell can have wildcards, as in '/zk/*/config'",
            )),
        }
    }

    /// Returns the paths of the copies by the current configuration, without a request. Fails if there is none.
    fn paths(&self) -> Result<BTreeSet<ZkPath>, Error> {
        let (pattern, tree, source_cell) = match self {
            Targets::One(path) => return Ok(BTreeSet::from([path.clone()])),
            Targets::Matching { pattern, tree, source_cell } => (pattern, tree, source_cell),
        };
        let cells = tree.cells().listed();
        let paths: BTreeSet<ZkPath> = cells
            .iter()
            .filter(|cell| Some(*cell) != source_cell.as_ref())
            .map(|cell| pattern.extend_to_wildcard(Cells::path_of(cell)))
            .filter(|path| pattern.matches(path))
            .collect();
        if paths.is_empty() {
            let why = format!(
                "{} matches no cell other than the source's; \"zk cells\" lists the cells",
                pattern.as_str()
            );
            return Err(Error::from(ErrorKind::BadArguments).with_detail(why));
        }
        Ok(paths)
    }
}

/// The mirrors of this process.
struct Mirrors {
    source: Arc<dyn Conn>,
    top: ZkPath,
    target: Arc<dyn Conn>,
    /// Each mirror, and when it was started.
    by_copy: BTreeMap<ZkPath, (Mirror, Instant)>,
}

impl Mirrors {
    /// Starts and drops mirrors, so that each of `copies` has one. Fails with one's reason if all have stopped.
    fn update(&mut self, copies: BTreeSet<ZkPath>) -> Result<(), Error> {
        for copy in self.by_copy.keys().filter(|copy| !copies.contains(*copy)) {
            let copy = copy.clone();
            telemetry::send(Level::INFO, move || {
                info!(target: LOG_TARGET, %copy, "its cell has left the configuration; the copy stays");
            });
        }
        self.by_copy.retain(|copy, _| copies.contains(copy));

        let mut stopped = 0;
        for copy in &copies {
            if let Some((mirror, started)) = self.by_copy.get(copy) {
                let State::Stopped(err) = mirror.state() else { continue };
                stopped += 1;
                if stopped == copies.len() {
                    return Err(err);
                }
                if started.elapsed() < RESTART_INTERVAL {
                    continue;
                }
            }
            let mirror = Mirror::start(self.source.clone(), &self.top, self.target.clone(), copy)?;
            self.by_copy.insert(copy.clone(), (mirror, Instant::now()));
        }
        Ok(())
    }
}
