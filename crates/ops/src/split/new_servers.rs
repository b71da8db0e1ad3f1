//! `NewServers`: fills, starts, checks and empties the servers to which a cell moves.
//!
//! # The fence on the servers
//!
//! A run may be frozen at any moment, and a command may arrive long after it was sent. So each command that changes
//! something checks on the server that the files are still this run's:
//!
//! ```text
//! DIR/version-2/zkcells-split.<source>.<token>/     the mark: this copy is not committed, and belongs to that run
//! DIR/zkcells-discarded.<random>/version-2/         a copy that was moved away; nothing is ever deleted
//! ```
//!
//! - A script holds `flock` on the data directory from its check of the mark to its end.
//! - The snapshot is written into the mark, so that write fails without it.
//! - A run takes over only a mark with a lower fencing token, by renaming it.
//! - The run removes the mark right after its commit, and nobody marks a `version-2` that has files.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all, try_join_all};
use futures::stream::{self, StreamExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use zkcells::conn::plumbing::wall_clock;
use zkcells::conn::servers::{ServerSession, Servers};
use zkcells::split::{SplitPaths, State};
use zkcells::{
    Address, Bytes, CellConfig, Conn as _, ConnExt as _, DEFAULT_TIMEOUT, ErrorKind, Hosts, Mode,
    Moment, Stat, if_exists,
};
use zkcells_data::offline::CopiedNode;
use zkcells_wire::SrvrReply;

use super::SplitError;
use super::protocol::RunId;
use crate::members::words::{Prober, WordReply};
use crate::model::text::{exact, printable};

/// What a server needs for one copy besides two snapshots: two logs, which it allocates in advance.
const LOG_BYTES: u64 = 128 << 20;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a server may keep its port open after the command that stops it.
const STOP_WAIT: Duration = Duration::from_secs(30);

/// How long a server may take to log its first transaction, and how often its directory is listed meanwhile.
const LOG_WAIT: Duration = Duration::from_secs(10);
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The settings in `conf` that clients notice.
const CLIENT_SETTINGS: [&str; 4] =
    ["maxClientCnxns", "minSessionTimeout", "maxSessionTimeout", "tickTime"];

/// How many nodes are compared at once.
const COMPARISONS: usize = 500;

/// A command line for a [`Shell`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShellCommand {
    /// What messages call the command.
    pub name: String,
    /// The text for the shell.
    pub line: String,
    /// Its stdin.
    pub input: Bytes,
}

/// Runs the commands that reach the new servers.
pub trait Shell: Send + Sync {
    /// Runs `command`. Returns its stdout, or why it has failed.
    ///
    /// Dropping the future kills the command. Processes that it leaves behind when it exits must keep running.
    fn run(&self, command: ShellCommand) -> BoxFuture<'static, Result<String, String>>;
}

/// How the new servers are reached. In each text, `{host}`, `{port}`, `{address}` and `{n}`, the position in the
/// connect string from 1, stand for one server.
#[derive(Clone, Debug, Default)]
pub struct ServerCommands {
    /// The server's `dataDir`.
    pub data_dir: String,
    /// Its `dataLogDir`, if it has one.
    pub log_dir: Option<String>,
    /// The words that run a command on the server as its user, such as `ssh {host} sudo -u zookeeper`. Empty for a
    /// server on this machine.
    pub via: String,
    /// Starts the server in the background. It runs on the server.
    pub start: String,
    /// Stops the server. It runs on the server.
    pub stop: String,
}

/// One new server.
struct NewServer {
    address: String,
    commands: ServerCommands,
    probers: Vec<Prober>,
    shell: Arc<dyn Shell>,
    run: RunId,
}

/// A `version-2` with a copy that is not committed.
struct Leftover {
    store: String,
    owner: RunId,
}

/// The servers to which a cell moves.
pub(super) struct NewServers {
    servers: Vec<NewServer>,
    /// The cell at its new address.
    config: CellConfig,
}

/// New servers that serve the copy.
pub(super) struct Started {
    pub(super) session: ServerSession,
    /// The ephemeral nodes of the copy that may be missing.
    ephemerals: Vec<CopiedNode>,
    /// A server that has deleted the TTL nodes.
    without_ttl: Option<String>,
}

fn refused(address: &str, why: impl std::fmt::Display) -> SplitError {
    SplitError::Refused(format!("{address}: {why}"))
}

/// Returns `commands` for the server `address`, which has the position `number`.
fn filled(
    commands: &ServerCommands,
    address: &str,
    number: usize,
) -> Result<ServerCommands, SplitError> {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let fill = |text: &str| {
        text.replace("{host}", host.trim_matches(['[', ']']))
            .replace("{port}", port)
            .replace("{address}", address)
            .replace("{n}", &number.to_string())
    };
    let directory = |text: &str| {
        let path = fill(text).trim_end_matches('/').to_string();
        let is_plain = path.chars().all(|it| it.is_ascii_alphanumeric() || "/._-+:@".contains(it));
        if is_plain && path.starts_with('/') {
            return Ok(path);
        }
        Err(SplitError::Invalid(format!(
            "{text:?} cannot be the directory of a new server; expected an absolute path of letters, digits and / . _ -"
        )))
    };
    let data_dir = directory(&commands.data_dir)?;
    let log_dir = commands.log_dir.as_deref().map(directory).transpose()?;
    Ok(ServerCommands {
        log_dir: log_dir.filter(|log_dir| *log_dir != data_dir),
        data_dir,
        via: fill(&commands.via),
        start: fill(&commands.start),
        stop: fill(&commands.stop),
    })
}

/// Returns the line of a script that runs the operator's `command`.
fn in_own_shell(command: &str) -> String {
    format!("sh -c '{}'", command.replace('\'', r"'\''"))
}

impl NewServer {
    fn directories(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.commands.data_dir).chain(&self.commands.log_dir).map(String::as_str)
    }

    /// Returns the `version-2` of each directory.
    fn stores(&self) -> impl Iterator<Item = String> {
        self.directories().map(|directory| format!("{directory}/version-2"))
    }

    /// Runs `words`, which need no quoting, on the server. So `ssh` and `kubectl exec` both pass them on.
    async fn run(&self, name: &str, words: &str, input: Bytes) -> Result<String, String> {
        let line = format!("{} {words}", self.commands.via).trim().to_string();
        let name = format!("`{name}` on {}", self.address);
        self.shell.run(ShellCommand { name, line, input }).await
    }

    /// Like [`run`](Self::run), for a command without input.
    async fn output_of(&self, words: &str) -> Result<String, SplitError> {
        self.run(words, words, Bytes::new()).await.map_err(SplitError::Refused)
    }

    /// Runs `lines` on the server until one fails. No other script runs there meanwhile.
    async fn run_script(&self, name: &str, lines: &[String]) -> Result<(), String> {
        // With the braces, a script that arrives in part does nothing.
        let script = format!(
            "{{\nset -e\nexec 9<{}\nflock 9\n{}\n}} </dev/null\n",
            self.commands.data_dir,
            lines.join("\n")
        );
        self.run(name, "sh", script.into()).await.map(drop)
    }

    /// Returns the path of this run's mark in `store`.
    fn mark_in(&self, store: &str) -> String {
        format!("{store}/{}", self.run.file_name())
    }

    /// Returns the line of a script that fails unless `store` is this run's.
    fn require_mark(&self, store: &str) -> String {
        let why = format!("another zk split has taken over {store}");
        format!("[ -d {} ] || {{ echo {why} >&2; exit 1; }}", self.mark_in(store))
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, SplitError> {
        let names = self.output_of(&format!("ls -A {directory}/")).await?;
        Ok(names.lines().map(String::from).collect())
    }

    /// Whether it may be running. A frozen server with a full backlog accepts no connection in time.
    async fn is_running(&self) -> bool {
        try_ports(&self.probers).await.iter().any(|accepts| *accepts != Some(false))
    }

    /// Returns each `version-2` that this run or an earlier one has marked. Fails if anything else is here.
    async fn leftovers(&self) -> Result<Vec<Leftover>, SplitError> {
        let mut marked = Vec::new();
        let mut foreign = None;
        for (directory, store) in self.directories().zip(self.stores()) {
            if !self.list(directory).await?.iter().any(|name| name == "version-2") {
                continue;
            }
            let names = self.list(&store).await?;
            if let Some(owner) = names.iter().find_map(|name| self.run.sibling(name)) {
                if owner.token > self.run.token {
                    let why = format!("another zk split has taken over {store}");
                    return Err(refused(&self.address, why));
                }
                marked.push(Leftover { store, owner });
            } else if let Some(name) = names.first() {
                foreign = Some(format!(
                    "{store} is not empty: it has {}; check that this is the directory of a new server, and not of one in use; after a reverted move, move version-2 elsewhere",
                    printable(name)
                ));
            }
        }
        if marked.is_empty() && self.is_running().await {
            return Err(self.is_in_use());
        }
        foreign.map_or(Ok(marked), |why| Err(refused(&self.address, why)))
    }

    fn is_in_use(&self) -> SplitError {
        let why = "a server is running there; the new servers must be stopped and empty, because \
                   a cell cannot be merged into an ensemble that is in use";
        refused(&self.address, why)
    }

    /// Fails if the server serves anything but a copy that is not committed, whatever its directories contain.
    async fn check_unused(
        &self,
        config: &CellConfig,
        paths: &SplitPaths,
    ) -> Result<(), SplitError> {
        let replies = join_all(self.probers.iter().map(Prober::srvr)).await;
        if !replies
            .iter()
            .any(|it| matches!(it, WordReply::Text(text) if !SrvrReply::parse(text).is_not_serving))
        {
            return Ok(());
        }
        let session = self.connect(config, None).await?;
        let state = paths.read_state(&session).await;
        // Otherwise the session expires.
        let _ = session.close().await;
        if matches!(state?, Some(State::Arriving { .. })) { Ok(()) } else { Err(self.is_in_use()) }
    }

    async fn check_disk(&self, needed: u64) -> Result<(), SplitError> {
        for directory in self.directories() {
            let table = self.output_of(&format!("df -Pk {directory}")).await?;
            // The capacity in percent follows the free kibibytes. Names may have spaces.
            let columns: Vec<_> = table.lines().skip(1).flat_map(str::split_whitespace).collect();
            let free = columns.windows(2).find_map(|pair| match pair {
                [free, capacity] if capacity.ends_with('%') => free.parse::<u64>().ok(),
                _ => None,
            });
            let free =
                free.ok_or_else(|| refused(&self.address, "df does not show the free disk space"))?;
            if free.saturating_mul(1024) < needed {
                let why = format!(
                    "{directory} has {} MiB free, and the cell needs {} MiB; give it a larger disk",
                    free >> 10,
                    needed.div_ceil(1 << 20)
                );
                return Err(refused(&self.address, why));
            }
        }
        Ok(())
    }

    /// Stops the server, and moves its copy away, if it has one from this run or an earlier one.
    async fn empty(&self) -> Result<(), SplitError> {
        let leftovers = self.leftovers().await?;
        if leftovers.is_empty() {
            return Ok(());
        }
        let earlier = leftovers.iter().filter(|it| it.owner != self.run);
        let takeover: Vec<_> = earlier
            .map(|it| {
                format!("mv {}/{} {}", it.store, it.owner.file_name(), self.mark_in(&it.store))
            })
            .collect();
        if !takeover.is_empty() {
            self.run_script("mv", &takeover).await.map_err(SplitError::Refused)?;
        }
        let checks: Vec<_> = leftovers.iter().map(|it| self.require_mark(&it.store)).collect();
        self.stop(checks.clone()).await?;
        let mut script = checks;
        for Leftover { store, .. } in &leftovers {
            let directory = store.trim_end_matches("version-2");
            script.push(format!("aside=$(mktemp -d {directory}zkcells-discarded.XXXXXX)"));
            script.push(format!("mv {store} $aside/"));
        }
        self.run_script("mv", &script).await.map_err(SplitError::Refused)
    }

    /// Stops the server, if the lines of `script` succeed.
    async fn stop(&self, mut script: Vec<String>) -> Result<(), SplitError> {
        script.push(in_own_shell(&self.commands.stop));
        // The command may fail because the server is not running. The port decides.
        let stopped = self.run_script(&self.commands.stop, &script).await;
        let deadline = Moment::after(STOP_WAIT);
        while self.is_running().await {
            if deadline.is_past() || stopped.is_err() {
                let why = stopped
                    .err()
                    .unwrap_or_else(|| "it is still running after the stop command".into());
                return Err(refused(&self.address, format!("{why}; the server is still running")));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Marks each `version-2`, which must be empty or missing.
    async fn reserve(&self) -> Result<(), SplitError> {
        let mut script = Vec::new();
        for store in self.stores() {
            script.push(format!("mkdir -p -m 700 {store}"));
            script.push(format!("names=$(ls -A {store}/)"));
            script.push(format!(
                r#"[ -z "$names" ] || {{ echo {store} is not empty >&2; exit 1; }}"#
            ));
        }
        script.extend(self.stores().map(|store| format!("mkdir {}", self.mark_in(&store))));
        self.run_script("mkdir", &script).await.map_err(SplitError::Refused)
    }

    /// Returns where the snapshot of `zxid` is until the server starts.
    fn upload_path(&self, zxid: i64) -> String {
        let mark = self.mark_in(&format!("{}/version-2", self.commands.data_dir));
        format!("{mark}/snapshot.{zxid:x}")
    }

    /// Runs the command that starts the server, on the snapshot of `zxid`.
    async fn start(&self, zxid: i64) -> Result<(), SplitError> {
        let mut script: Vec<_> = self.stores().map(|store| self.require_mark(&store)).collect();
        script.push(format!("mv {} {}/version-2/", self.upload_path(zxid), self.commands.data_dir));
        // The server would inherit the lock. A late start destroys nothing.
        script.push("exec 9<&-".into());
        script.push(in_own_shell(&self.commands.start));
        self.run_script(&self.commands.start, &script).await.map_err(SplitError::Refused)
    }

    /// Fails unless the server, which has committed a transaction, writes its log where the operator has specified.
    ///
    /// A log elsewhere would outlive the rehearsal, and be replayed over the real copy.
    async fn check_log(&self) -> Result<(), SplitError> {
        let directory = self.commands.log_dir.as_ref().unwrap_or(&self.commands.data_dir);
        let store = format!("{directory}/version-2");
        let deadline = Moment::after(LOG_WAIT);
        while !self.list(&store).await?.iter().any(|name| name.starts_with("log.")) {
            if deadline.is_past() {
                let conf = conf_of(&self.probers).await.unwrap_or_default();
                let real = setting(&conf, "dataLogDir").map(|it| it.trim_end_matches("/version-2"));
                let real = real.map(|it| format!(", {},", it.escape_debug())).unwrap_or_default();
                let why = format!(
                    "it writes no transaction log to {store}; name its dataLogDir{real} with --to-log-dir, and move \
                     version-2 out of that directory, because this rehearsal's log would expire the cell's sessions"
                );
                return Err(refused(&self.address, why));
            }
            sleep(LOG_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the server serves clients, and returns its node count. `state` tells why it does not yet.
    async fn until_serving(&self, state: &std::sync::Mutex<String>) -> Option<u64> {
        loop {
            let mut why = None;
            for prober in &self.probers {
                why = match prober.srvr().await {
                    WordReply::Text(text) if !SrvrReply::parse(&text).is_not_serving => return SrvrReply::parse(&text).nodes,
                    WordReply::Text(_) => {
                        Some("it is running, but not serving yet; its log shows whether it is still starting or has no quorum".into())
                    }
                    WordReply::Refused(reason) | WordReply::Unreachable(reason) => Some(format!("{reason}; check its log")),
                    _ => why,
                };
            }
            if let (Some(why), Ok(mut state)) = (why, state.lock()) {
                *state = format!("{}: {why}", self.address);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Opens a session, or resumes `other`.
    async fn connect(
        &self,
        config: &CellConfig,
        other: Option<&ServerSession>,
    ) -> Result<ServerSession, SplitError> {
        let options = config.session_options(None);
        let deadline = Moment::after(DEFAULT_TIMEOUT);
        // A name may have addresses at which the server does not listen.
        for prober in self.probers.iter().cycle() {
            let opening = async {
                match other {
                    Some(other) => other.resume_on(&prober.server).await,
                    None => ServerSession::open(&prober.server, &options).await,
                }
            };
            match timeout(PROBE_TIMEOUT, opening).await {
                Ok(Ok(session)) => return Ok(session),
                Ok(Err(err)) if err.kind() == ErrorKind::SessionExpired => {
                    let why = "it does not know a session of the first new server, so they are not one \
                               ensemble; check their server lines, and turn local sessions off";
                    return Err(refused(&self.address, why));
                }
                Ok(Err(err)) if err.kind() == ErrorKind::AuthFailed || deadline.is_past() => {
                    return Err(err.into());
                }
                _ if deadline.is_past() => break,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
        Err(refused(&self.address, "it does not open a session"))
    }
}

/// Returns the reply to `conf` from the first of `probers` that allows that word.
async fn conf_of(probers: &[Prober]) -> Option<String> {
    join_all(probers.iter().map(Prober::conf)).await.into_iter().flatten().next()
}

fn setting<'a>(conf: &'a str, name: &str) -> Option<&'a str> {
    conf.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
}

/// Returns a way to ask each address of the server `address`.
pub(super) async fn probers_of(address: &str, config: &CellConfig) -> Result<Vec<Prober>, String> {
    let hosts: Hosts = address.parse().map_err(|_| "it is not a valid address".to_string())?;
    let found = Servers::new(&hosts, config.tls.clone()).list(DEFAULT_TIMEOUT).await?;
    let prober = |server| Prober {
        server,
        admin: None,
        probe_timeout: PROBE_TIMEOUT,
        read_timeout: DEFAULT_TIMEOUT,
    };
    found.into_iter().map(|(_, server)| server.map(prober)).collect()
}

/// Returns whether the server of each of `probers` accepts a connection; `None` if the attempt has timed out.
async fn try_ports(probers: &[Prober]) -> Vec<Option<bool>> {
    let connect = |it: &Prober| timeout(PROBE_TIMEOUT, TcpStream::connect(it.server.address()));
    let results = join_all(probers.iter().map(connect)).await;
    results.into_iter().map(|result| Some(result.ok()?.is_ok())).collect()
}

/// Returns a server of `config` that accepts a connection. A frozen server does, and may wake up.
pub(super) async fn running_server(config: &CellConfig) -> Option<&String> {
    let Address::Zk(hosts) = &config.address else { return None };
    for host in hosts.hosts() {
        let probers = probers_of(host, config).await.unwrap_or_default();
        if try_ports(&probers).await.contains(&Some(true)) {
            return Some(host);
        }
    }
    None
}

impl NewServers {
    /// Returns the servers `to`, without asking them. `config` is the cell at that address.
    pub(super) async fn new(
        to: &Hosts,
        config: CellConfig,
        commands: &ServerCommands,
        shell: Arc<dyn Shell>,
        run: &RunId,
    ) -> Result<NewServers, SplitError> {
        let mut servers = Vec::new();
        let mut places = HashSet::new();
        for (address, number) in to.hosts().iter().zip(1..) {
            let commands = filled(commands, address, number)?;
            if !places.insert((commands.via.clone(), commands.data_dir.clone())) {
                return Err(SplitError::Invalid(
                    "the new servers would share a directory; use {host} or {n} in --via or --to-dir".into(),
                ));
            }
            let probers =
                probers_of(address, &config).await.map_err(|why| refused(address, why))?;
            servers.push(NewServer {
                address: address.clone(),
                commands,
                probers,
                shell: shell.clone(),
                run: run.clone(),
            });
        }
        Ok(NewServers { servers, config })
    }

    /// Checks that the servers have room for a snapshot of `bytes`, and nothing but leftovers of this split.
    /// Returns whether they have those.
    pub(super) async fn check(&self, paths: &SplitPaths, bytes: usize) -> Result<bool, SplitError> {
        let check = async |server: &NewServer| {
            server.check_unused(&self.config, paths).await?;
            let has_leftovers = !server.leftovers().await?.is_empty();
            // The rehearsal's copy stays beside the real one.
            server.check_disk(2 * (2 * bytes as u64 + LOG_BYTES)).await?;
            Ok::<_, SplitError>(has_leftovers)
        };
        let checks: Vec<_> = self.servers.iter().map(check).collect();
        Ok(try_join_all(checks).await?.contains(&true))
    }

    /// Stops and empties the servers that have a copy from this run or an earlier one.
    ///
    /// The caller must know that this run has not committed, and no longer can.
    pub(super) async fn empty(&self) -> Result<(), SplitError> {
        join_all(self.servers.iter().map(NewServer::empty)).await.into_iter().collect()
    }

    /// Empties the servers, and prepares their directories for a copy.
    pub(super) async fn reserve(&self, paths: &SplitPaths) -> Result<(), SplitError> {
        for server in &self.servers {
            server.check_unused(&self.config, paths).await?;
        }
        self.empty().await?;
        try_join_all(self.servers.iter().map(NewServer::reserve)).await.map(drop)
    }

    /// Removes the marks after the commit. No later run could use them, because the old ensemble refuses its claim.
    pub(super) async fn keep(&self) -> Result<(), SplitError> {
        let unmark = async |server: &NewServer| {
            let marks: Vec<_> = server.stores().map(|store| server.mark_in(&store)).collect();
            server.output_of(&format!("rmdir {}", marks.join(" "))).await
        };
        let all: Vec<_> = self.servers.iter().map(unmark).collect();
        try_join_all(all).await.map(drop)
    }

    /// Gives every server the snapshot `bytes` of `zxid`. One that started without it could outvote the others.
    pub(super) async fn fill(&self, zxid: i64, bytes: Bytes) -> Result<(), SplitError> {
        let fill = async |server: &NewServer| {
            let words = format!("dd of={} bs=1048576 conv=fsync", server.upload_path(zxid));
            server.run("dd", &words, bytes.clone()).await.map_err(SplitError::Refused)
        };
        let all: Vec<_> = self.servers.iter().map(fill).collect();
        try_join_all(all).await.map(drop)
    }

    /// Starts the servers on the snapshot of `zxid`, and waits until all serve. Meanwhile, `state` says what is missing.
    ///
    /// Returns the node count of each.
    pub(super) async fn start(
        &self,
        zxid: i64,
        state: &std::sync::Mutex<String>,
    ) -> Result<Vec<Option<u64>>, SplitError> {
        let start = async |server: &NewServer| {
            server.start(zxid).await?;
            Ok::<_, SplitError>(server.until_serving(state).await)
        };
        if let Ok(mut state) = state.lock() {
            *state = "the command that starts a server has not exited; it must start it in the background".into();
        }
        let all: Vec<_> = self.servers.iter().map(start).collect();
        try_join_all(all).await
    }

    /// Fails unless each server writes its transaction log where the operator has specified.
    pub(super) async fn check_logs(&self) -> Result<(), SplitError> {
        try_join_all(self.servers.iter().map(NewServer::check_log)).await.map(drop)
    }

    /// Returns the longest session timeout that a server grants, up to an hour. Fails if one would shorten `longest`.
    pub(super) async fn max_session_timeout(
        &self,
        longest: Duration,
    ) -> Result<Duration, SplitError> {
        let mut config = self.config.clone();
        config.session_timeout = Some(longest.max(Duration::from_secs(3600)));
        let mut maximum = Duration::ZERO;
        for server in &self.servers {
            let session = server.connect(&config, None).await?;
            // Otherwise the session expires.
            let _ = session.close().await;
            if session.timeout() < longest {
                let why = format!(
                    "it grants a session timeout of at most {}, and the cell has sessions of {}; raise its maxSessionTimeout",
                    exact(session.timeout()),
                    exact(longest)
                );
                return Err(refused(&server.address, why));
            }
            maximum = maximum.max(session.timeout());
        }
        Ok(maximum)
    }

    /// Returns a note for each setting in which a server differs from the old `members`.
    pub(super) async fn compare_settings(&self, members: &[Prober]) -> Vec<String> {
        let old = conf_of(members).await;
        let mut notes = Vec::new();
        for server in &self.servers {
            let (Some(old), Some(new)) = (&old, conf_of(&server.probers).await) else {
                let why = "the settings were not compared; add conf to 4lw.commands.whitelist on both ensembles";
                notes.push(why.into());
                break;
            };
            for name in CLIENT_SETTINGS {
                if let (Some(old), Some(new)) = (setting(old, name), setting(&new, name))
                    && old != new
                {
                    notes.push(format!(
                        "{} has {name}={}, and the old servers have {}",
                        server.address,
                        printable(new),
                        printable(old)
                    ));
                }
            }
        }
        notes
    }

    /// Checks that the servers are one ensemble, and have the copy with the name `copy`.
    pub(super) async fn verify(
        &self,
        paths: &SplitPaths,
        copy: &str,
        ttl_node: Option<&CopiedNode>,
        ephemerals: Vec<CopiedNode>,
    ) -> Result<Started, SplitError> {
        let mut session = None;
        let mut without_ttl = None;
        for server in &self.servers {
            let next = server.connect(&self.config, session.as_ref()).await?;
            let state = if_exists(next.get(&paths.state).await)?
                .and_then(|node| State::parse(&node.data).ok());
            if state != Some(State::Arriving { copy: copy.into() }) {
                let why = format!(
                    "it serves another tree; is {} its dataDir? If not, it has left files in its real dataDir, which you must delete",
                    server.commands.data_dir
                );
                return Err(refused(&server.address, why));
            }
            if let Some(node) = ttl_node.filter(|node| !may_be_gone(node))
                && matches!(next.exists(&node.path).await, Ok(None))
            {
                without_ttl = Some(server.address.clone());
            }
            session = Some(next);
        }
        let session =
            session.ok_or_else(|| SplitError::Invalid("there are no new servers".into()))?;
        Ok(Started { session, ephemerals, without_ttl })
    }
}

impl Started {
    /// Fails if the servers have deleted ephemeral or TTL nodes at their start.
    pub(super) async fn check_deletions(&self) -> Result<(), SplitError> {
        let comparison = compare(&self.session, &self.ephemerals, |_| false, &|_| {}).await?;
        if let Comparison::Differs(path) = comparison {
            return Err(SplitError::Refused(format!(
                "the new servers have lost the ephemeral node {path}; they have replayed an old transaction log, \
                 or needed longer than its session timeout to start"
            )));
        }
        let why = "it has deleted the cell's TTL nodes; set extendedTypesEnabled=true there";
        self.without_ttl.as_ref().map_or(Ok(()), |address| Err(refused(address, why)))
    }

    /// Fails unless the servers have `nodes`, with their stats. Returns how many of them exist, but may not be read.
    pub(super) async fn check_stats(
        &self,
        nodes: &[CopiedNode],
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<usize, SplitError> {
        match compare(&self.session, nodes, may_be_gone, progress).await? {
            Comparison::Equal { unreadable } => Ok(unreadable),
            Comparison::Differs(path) => {
                Err(SplitError::Refused(format!("{path} differs on the new servers")))
            }
        }
    }
}

/// Whether servers may have deleted `node` by themselves. Their clocks may be a little ahead.
fn may_be_gone(node: &CopiedNode) -> bool {
    match node.mode.and_then(Mode::ttl) {
        Some(ttl) => {
            Duration::from_millis(node.stat.mtime.unsigned_abs()) + ttl
                < wall_clock() + DEFAULT_TIMEOUT
        }
        None => node.mode.is_some() || node.stat.is_ephemeral(),
    }
}

enum Comparison {
    Equal {
        unreadable: usize,
    },
    /// With the first path that differs, made printable.
    Differs(String),
}

/// Compares the stats of `nodes` with the nodes of `session`.
async fn compare(
    session: &ServerSession,
    nodes: &[CopiedNode],
    may_be_gone: fn(&CopiedNode) -> bool,
    progress: &(dyn Fn(usize) + Sync),
) -> Result<Comparison, SplitError> {
    let mut unreadable = 0;
    let read = |index: usize| session.exists(nodes.get(index).map_or("/", |node| &node.path));
    let mut replies = stream::iter(0..nodes.len()).map(read).buffered(COMPARISONS);
    for node in nodes {
        let Some(reply) = replies.next().await else { break };
        progress(1);
        let is_same = match reply {
            // Expiries change the other fields, and servers differ in how they show containers and TTL nodes.
            Ok(Some(stat)) => {
                let ephemeral_owner = if node.mode.is_some() { 0 } else { stat.ephemeral_owner };
                Stat { cversion: 0, pzxid: 0, num_children: 0, ephemeral_owner, ..stat }
                    == node.stat
            }
            Ok(None) => may_be_gone(node),
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                unreadable += 1;
                true
            }
            Err(err) => return Err(err.into()),
        };
        if !is_same {
            return Ok(Comparison::Differs(printable(&node.path)));
        }
    }
    Ok(Comparison::Equal { unreadable })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::process::{Command, Stdio};
    use std::sync::Mutex;

    use futures::FutureExt as _;
    use zkcells::{CellName, Cells};

    use super::*;

    /// Runs commands on this machine, and remembers them.
    #[derive(Default)]
    struct Recorder(Mutex<Vec<ShellCommand>>);

    fn execute(command: &ShellCommand) -> Result<String, String> {
        let mut shell = Command::new("sh");
        shell.args(["-c", &command.line]);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        // A command that fails may not read it.
        let _ = child.stdin.take().unwrap().write_all(&command.input);
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    impl Shell for Recorder {
        fn run(&self, command: ShellCommand) -> BoxFuture<'static, Result<String, String>> {
            let result = execute(&command);
            self.0.lock().unwrap().push(command);
            std::future::ready(result).boxed()
        }
    }

    /// One run on a server whose start and stop only add a line to the file `calls`.
    struct Run {
        servers: NewServers,
        paths: SplitPaths,
        shell: Arc<Recorder>,
    }

    impl Run {
        async fn new(directory: &str, token: i64) -> Run {
            let cells = Cells::builder().cell("nyc", "127.0.0.1:1").build().unwrap();
            let config = cells.cell(&CellName::new("nyc").unwrap()).unwrap();
            let commands = ServerCommands {
                data_dir: directory.into(),
                start: format!("echo 'start' >>{directory}/calls"),
                stop: format!("echo 'stop' >>{directory}/calls"),
                ..ServerCommands::default()
            };
            let paths = SplitPaths::of(&config).unwrap();
            let shell = Arc::new(Recorder::default());
            let run = RunId { source: "7-7".into(), token };
            let to = "127.0.0.1:1".parse().unwrap();
            let servers = NewServers::new(&to, config, &commands, shell.clone(), &run).await;
            Run { servers: servers.unwrap(), paths, shell }
        }

        async fn start_on(&self, snapshot: &'static str) {
            self.servers.reserve(&self.paths).await.unwrap();
            self.servers.fill(1, snapshot.into()).await.unwrap();
            self.servers.servers[0].start(1).await.unwrap();
        }
    }

    /// Returns the paths below `directory`, and the content of the files.
    fn files_in(directory: &str) -> String {
        let line = format!("find {directory} | sort; grep -r '' {directory} | sort");
        execute(&ShellCommand { name: String::new(), line, input: Bytes::new() }).unwrap()
    }

    #[tokio::test]
    async fn no_late_command_of_an_earlier_run_touches_the_servers() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().to_str().unwrap();
        Run::new(directory, 9).await.start_on("abandoned").await;
        let frozen = Run::new(directory, 10).await;
        frozen.start_on("rehearsed").await;
        frozen.servers.empty().await.unwrap();
        frozen.start_on("stale").await;
        let late_commands = frozen.shell.0.lock().unwrap().clone();

        let later = Run::new(directory, 11).await;
        later.start_on("live").await;
        for is_committed in [false, true] {
            if is_committed {
                later.servers.keep().await.unwrap();
            }
            let before = files_in(directory);
            for command in &late_commands {
                // Only reads succeed.
                let _ = execute(command);
                assert_eq!(files_in(directory), before, "{command:?}");
            }
            assert!(frozen.servers.empty().await.is_err());
            assert!(frozen.servers.reserve(&frozen.paths).await.is_err());
            assert_eq!(files_in(directory), before);
        }
        let files = files_in(directory);
        for snapshot in ["abandoned", "rehearsed", "stale", "live"] {
            assert!(files.contains(&format!("version-2/snapshot.1:{snapshot}")), "{files}");
        }
    }
}
