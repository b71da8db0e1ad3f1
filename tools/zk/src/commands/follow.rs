//! `zk sync --follow`: runs a mirror for each target, until a signal arrives or all of them are refused.
//!
//! The mirrors log their own states. After a signal, `lifecycle` drops them and closes their sessions, which releases
//! their locks.
//!
//! A mirror is *refused* if it has stopped for any reason but `WrongEnsemble`, from which it recovers by itself. Each
//! copy has a `state` node, which an operator deletes to let a stopped mirror resume.

use std::collections::{BTreeMap, BTreeSet};
#[cfg(feature = "servers")]
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tracing::{Level, info, warn};
use zkcells::internal::{MIRROR_SUFFIX, default_dialer, telemetry};
use zkcells::mirror::{Mirror, MirrorOptions, State};
use zkcells::wildcard::Pattern;
use zkcells::{
    CellName, Cells, Conn, ConnExt as _, Error, ErrorKind, MetaConn, ScopedConn, ZkPath,
};
use zkcells_data::sources::Subtree;

use crate::change::excludes::require_matches;
use crate::connect;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::address::node_path;
use crate::input::location::subpath;
use crate::input::side::is_pattern;
use crate::input::{address, target};
use crate::options::{SideOptions, SideSecurity};
use crate::term::names::shell_quoted;

/// How often the configuration and the states of the mirrors are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two starts of a mirror. A refused mirror does not notice a repair by itself.
const RESTART_INTERVAL: Duration = Duration::from_secs(30);

const LOG_TARGET: &str = "zkcells::mirror";
const HEADING: &str = "Mirrors";

/// The options of `zk sync` that only apply to a plan.
const PLAN_OPTIONS: [&str; 25] = [
    "allow_empty",
    "allow_inconsistent",
    "allow_invalid_json",
    "allow_public",
    "check",
    "check_timeout",
    "container",
    "dry_run",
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
    /// With --follow: also copy ephemeral nodes, as persistent ones
    #[arg(long, help_heading = HEADING, requires = "follow", conflicts_with_all = PLAN_OPTIONS)]
    ephemerals: bool,
    /// With --follow: run without credentials on the target, so that any client can write the copy
    #[arg(long, help_heading = HEADING, requires = "follow", conflicts_with_all = PLAN_OPTIONS)]
    insecure: bool,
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
        excluded: &[String],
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
        let security = sides.target();
        // Applications have the credentials of a cell or of the environment too, and so could write the copy.
        let target_cells = context.cells.without_credentials()?;
        let source = MirrorSide::open(context, &context.cells, from, &sides.source())?;
        let copies = MirrorSide::open(context, &target_cells, to, &security)?;
        let top = target::literal(address::path(from))?;
        let source_cell = source.cell_of(&top)?;
        // This replaces `/zk/local`, which is another cell on another host.
        let source_name = match &source_cell {
            Some(cell) => top
                .components()
                .skip(2)
                .fold(Cells::path_of(cell), |at, name| at.child(name))
                .to_string(),
            None => from.into(),
        };
        let targets = Targets::new(to, copies.tree, source_cell)?;
        let options = self.options(excluded)?.with_source_name(source_name);
        if !self.insecure && !copies.has_credentials {
            return Err(usage(
                to,
                "without credentials of its own, a mirror lets any client write the copy; add \
                 --target-auth digest:FILE, where FILE contains a new user:password, or --insecure",
            ));
        }
        if !address::is_address(to) {
            log_unused_credentials(&context.cells, &target_cells, &targets.paths()?);
        }
        let copy_paths = targets.paths()?;
        while let Err(stop) =
            check_first_excludes(&*source.conn, &top, &*copies.conn, &copy_paths, excluded).await
        {
            match stop {
                Stop::Failed(err) if err.is_unavailable() => {
                    let why = err.to_string();
                    telemetry::send(Level::WARN, move || {
                        warn!(target: LOG_TARGET, why, "waiting for a cell, to check --exclude");
                    });
                    tokio::time::sleep(context.timeout).await;
                }
                stop => return Err(stop),
            }
        }
        let mut mirrors = Mirrors {
            source: source.conn,
            top,
            target: copies.conn,
            options,
            resume: ResumeCommand::new(to, &security)?,
            by_copy: BTreeMap::new(),
        };
        loop {
            mirrors.update(targets.paths()?)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn options(&self, excluded: &[String]) -> Result<MirrorOptions, Stop> {
        let mut options = MirrorOptions::default();
        if self.ephemerals {
            options = options.with_ephemerals();
        }
        if self.insecure {
            options = options.with_credentials_optional();
        }
        for text in excluded {
            options = options.with_excluded(subpath(text)?.as_str().trim_start_matches('/'));
        }
        Ok(options)
    }
}

/// Fails if one of `excludes` matches nothing below `top`, because the subtree that was meant would reach every site.
///
/// A copy with a state has passed this check, and accepts no other excludes. Their nodes may vanish after that.
async fn check_first_excludes(
    source: &dyn Conn,
    top: &ZkPath,
    target: &dyn Conn,
    copies: &BTreeSet<ZkPath>,
    excludes: &[String],
) -> Result<(), Stop> {
    if excludes.is_empty() {
        return Ok(());
    }
    let state = |copy: &ZkPath| target.exists(format!("{copy}{MIRROR_SUFFIX}/state")).start();
    let mut states: FuturesUnordered<_> = copies.iter().map(state).collect();
    let mut failures = Vec::new();
    while let Some(state) = states.next().await {
        match state {
            Ok(Some(_)) => return Ok(()),
            Err(err) if err.is_unavailable() => failures.push(err),
            _ => {}
        }
    }
    if failures.len() == copies.len()
        && let Some(err) = failures.pop()
    {
        return Err(err.into());
    }
    // The mirror itself refuses a source that is missing.
    if source.exists(top).await?.is_none() {
        return Ok(());
    }
    require_matches(&Subtree::at(source, top)?, std::slice::from_ref(top), excludes).await
}

/// Names the `copies` whose cells have `configured` credentials that are not `used`, which explains a later denial.
fn log_unused_credentials(configured: &Cells, used: &Cells, copies: &BTreeSet<ZkPath>) {
    for copy in copies {
        let security = |cells: &Cells| {
            let cell = cells.cell(&Cells::cell_of(copy).ok()?).ok()?;
            Some((cell.auth, cell.tls))
        };
        if security(configured) != security(used) {
            let copy = copy.clone();
            telemetry::send(Level::INFO, move || {
                info!(target: LOG_TARGET, %copy,
                    "the cell's credentials and certificate are not used; see --target-auth and --target-tls-cert");
            });
        }
    }
}

/// The command that deletes the state of a copy, without the path.
struct ResumeCommand {
    flags: String,
    /// `zk://HOST:PORT`, or empty.
    servers: String,
}

impl ResumeCommand {
    fn new(to: &str, security: &SideSecurity) -> Result<Self, Error> {
        let flags =
            security.auth().iter().map(|it| format!(" --auth {}", shell_quoted(it))).collect();
        let servers = address::split(to)?.map(|(servers, _)| format!("zk://{servers}"));
        Ok(ResumeCommand { flags, servers: servers.unwrap_or_default() })
    }

    fn log(&self, copy: ZkPath) {
        let state = zkcells::wildcard::escape(format!("{copy}{MIRROR_SUFFIX}/state"));
        let state = shell_quoted(format!("{}{state}", self.servers));
        let command = format!("zk rm{} {state}", self.flags);
        telemetry::send(Level::WARN, move || {
            warn!(target: LOG_TARGET, %copy, "once the source is right, resume with \"{command}\" and this command's other connection options");
        });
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
    let render = zkcells_server::record_metrics()?;
    let page = axum::routing::get(move || std::future::ready(render()));
    let routes: axum::Router = axum::Router::new().route("/metrics", page);
    let mut server = tokio::task::JoinSet::new();
    server.spawn(axum::serve(listener, routes).into_future());
    Ok(server)
}

/// The connection to the source or to the targets. It never gives up on a cell, and reloads the configuration.
struct MirrorSide {
    conn: Arc<dyn Conn>,
    /// The same connection; `None` for a single ensemble.
    tree: Option<MetaConn>,
    /// Whether the options of the command give it credentials.
    has_credentials: bool,
}

impl MirrorSide {
    fn open(
        context: &Context,
        cells: &Cells,
        text: &str,
        security: &SideSecurity,
    ) -> Result<Self, Error> {
        let servers = address::split(text)?.map(|(servers, _)| servers);
        let cells = security.apply(&connect::ensemble_or_cells(servers, cells)?)?;
        let has_credentials = cells.has_common_credentials();
        let has_cells = !context.is_single_ensemble && !address::is_address(text);
        let tree = has_cells.then(|| MetaConn::new(cells.clone()));
        let conn: Arc<dyn Conn> = match &tree {
            Some(tree) => {
                if cells.file().is_some() {
                    tree.reload_when_changed(POLL_INTERVAL)?;
                }
                Arc::new(tree.clone())
            }
            None => connect::open_with(cells, true, default_dialer(None))?,
        };
        let conn = Arc::new(ScopedConn::new(conn).with_timeout(context.timeout));
        Ok(MirrorSide { conn: context.close_at_end(security.flag, conn), tree, has_credentials })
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
        // It has the full depth only if no wildcard follows the name of the cell.
        let in_any_cell = pattern.extend_to_wildcard(Cells::path_of(&CellName::local()));
        match tree {
            Some(tree) if in_any_cell.components().count() == target::depth(path) => {
                let mut cells = tree.cells().listed();
                cells.retain(|cell| Some(cell) != source_cell.as_ref());
                let is_skipped = |name: &&String| cells.iter().all(|cell| cell.as_str() != *name);
                let named_cells = pattern.names_at(1);
                if let Some(name) = named_cells.iter().find(is_skipped) {
                    let why = format!(
                        "{name} is the source's cell, or \"zk cells\" does not list it; name other cells"
                    );
                    return Err(Stop::usage(text, why));
                }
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
    options: MirrorOptions,
    resume: ResumeCommand,
    by_copy: BTreeMap<ZkPath, Running>,
}

struct Running {
    mirror: Mirror,
    started: Instant,
    /// Whether the [`ResumeCommand`] was logged since the mirror last stopped.
    has_advised: bool,
}

impl Mirrors {
    /// Starts and drops mirrors, so that each of `copies` has one. Fails with one's reason if all are refused.
    fn update(&mut self, copies: BTreeSet<ZkPath>) -> Result<(), Error> {
        for copy in self.by_copy.keys().filter(|copy| !copies.contains(*copy)) {
            let copy = copy.clone();
            telemetry::send(Level::INFO, move || {
                info!(target: LOG_TARGET, %copy, "its cell has left the configuration; the copy stays");
            });
        }
        self.by_copy.retain(|copy, _| copies.contains(copy));

        let mut refused = 0;
        for copy in &copies {
            if let Some(running) = self.by_copy.get_mut(copy) {
                let State::Stopped(err) = running.mirror.state() else {
                    running.has_advised = false;
                    continue;
                };
                let is_about_copy = err.op() == "mirror";
                // This mirror notices the repair by itself.
                if err.kind() == ErrorKind::WrongEnsemble {
                    if is_about_copy && !std::mem::replace(&mut running.has_advised, true) {
                        self.resume.log(copy.clone());
                    }
                    continue;
                }
                refused += 1;
                if refused == copies.len() {
                    return Err(err);
                }
                // A mirror whose options differ from the copy's is not restarted. It would impose its options as soon
                // as the `state` node is deleted for another reason.
                let has_other_options = is_about_copy && err.kind() == ErrorKind::Config;
                if has_other_options || running.started.elapsed() < RESTART_INTERVAL {
                    continue;
                }
            }
            let Mirrors { source, top, target, options, .. } = &*self;
            let mirror =
                Mirror::start_with(source.clone(), top, target.clone(), copy, options.clone())?;
            let running = Running { mirror, started: Instant::now(), has_advised: false };
            self.by_copy.insert(copy.clone(), running);
        }
        Ok(())
    }
}
