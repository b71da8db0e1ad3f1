//! The context of a subcommand: connection, cells, output, and counters for the exit code.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use zkcells::internal::tree::BatchReader;
use zkcells::internal::{MAX_REQUEST, Namespace, Position, is_wait_for_servers};
use zkcells::wildcard::Pattern;
use zkcells::{
    CellName, Cells, Conn, ConnExt as _, Error, ErrorKind, Read, ReadReply, ScopedConn, ZkPath,
};
use zkcells_change::new_acls::NewAcls;
use zkcells_data::archive::is_misconfigured_cell;
use zkcells_data::offline::{OfflineConn, OfflineOptions};

use super::child::signals::{SignalHandler, SignalOwner, Signals};
use super::connect;
use super::exit::{FAILED, NOT_ACQUIRED, PARTIAL, Stop, USAGE};
use super::fan_out::FanOut;
use super::input::arguments::Arguments;
use super::options::SideSecurity;
use super::term::output::{ClosedPipe, Output, OutputFormat, print_error, print_error_as_typed};
use super::term::progress::Progress;

/// `read_all` shows its progress if it has more reads than this.
const MAX_READS_WITHOUT_PROGRESS: usize = 4000;

/// How long a cell has to show that it is up, after a wait has timed out.
const OUTAGE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a missing node is an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Missing {
    Report,
    Ignore,
}

impl Missing {
    /// Whether `err` is about a missing node that is not an error.
    pub(super) fn ignores(self, err: &Error) -> bool {
        self == Missing::Ignore && err.kind() == ErrorKind::NoNode
    }
}

/// The settings of a run that follow from the command line.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunMode {
    pub(super) format: OutputFormat,
    pub(super) closed_pipe: ClosedPipe,
    /// How long a cell that has never responded may refuse connections; `None` for the whole timeout.
    pub(super) give_up_after: Option<Duration>,
    /// Whether there is only one ensemble, and no configuration.
    pub(super) is_single_ensemble: bool,
    /// Whether `--timeout` limits a wait, such as for a lock.
    pub(super) waits: bool,
}

/// The state that is passed to every subcommand.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) conn: Arc<dyn Conn>,
    /// `conn` with its concrete type.
    fan_out: Arc<FanOut>,
    /// The tree of `--offline`, which `conn` serves.
    pub(super) offline: Option<OfflineConn>,
    /// How data directories are read.
    pub(super) offline_options: OfflineOptions,
    pub(super) cells: Cells,
    pub(super) arguments: Arguments,
    pub(super) out: Output,
    /// The timeout for one operation.
    pub(super) timeout: Duration,
    /// The value of `--timeout`, for a subcommand that waits.
    pub(super) wait_limit: Option<Duration>,
    /// The exit code of a wait that other clients have held up. With it, no error is printed.
    pub(super) conflict_exit_code: Option<u8>,
    /// How long a cell that has never responded may refuse connections.
    pub(super) give_up_after: Option<Duration>,
    signal_owner: SignalOwner,
    /// The path of the first error about a missing node or cell.
    pub(super) first_missing: OnceLock<ZkPath>,
    /// Whether there is only one ensemble, and no configuration.
    pub(super) is_single_ensemble: bool,
    /// The name of the subcommand, for errors.
    subcommand: &'static str,
    /// Whether the subcommand waits, for example for a lock. A timeout then gives the exit code `NOT_ACQUIRED`.
    waits: bool,
    tally: Tally,
    /// The connections to close at the end besides `conn`, keyed by server list or purpose.
    pub(super) extra_conns: Arc<Mutex<HashMap<String, Arc<dyn Conn>>>>,
    /// The connections besides `conn` that lead to nodes, each with the rule for its cells.
    side_acls: Vec<(Arc<dyn Conn>, NewAcls)>,
    /// Overrides the exit code that follows from `tally`.
    code: Option<u8>,
}

/// Counts results for the exit code.
#[derive(Debug, Default)]
struct Tally {
    done: usize,
    failed: usize,
    /// Cells and subtrees that could not be read.
    unavailable: usize,
    /// Differences between trees, and skipped subtrees.
    differences: usize,
    /// Whether a pattern was invalid. That is a usage error, even if the subcommand has continued with other paths.
    has_bad_pattern: bool,
}

impl Context {
    pub(super) fn new(
        conn: Arc<dyn Conn>,
        cells: Cells,
        timeout: Duration,
        signal_owner: SignalOwner,
        mode: RunMode,
    ) -> Self {
        let fan_out = Arc::new(FanOut::new(conn, timeout));
        Context {
            conn: fan_out.clone(),
            fan_out,
            offline: None,
            offline_options: OfflineOptions::default(),
            cells,
            arguments: Arguments::default(),
            out: Output::new(mode.format, mode.closed_pipe),
            timeout,
            wait_limit: None,
            conflict_exit_code: None,
            give_up_after: mode.give_up_after,
            signal_owner,
            is_single_ensemble: mode.is_single_ensemble,
            first_missing: OnceLock::new(),
            subcommand: "",
            waits: mode.waits,
            tally: Tally::default(),
            extra_conns: Arc::default(),
            side_acls: Vec::new(),
            code: None,
        }
    }

    /// Gives the cells of `patterns` one common deadline for their first reply on `conn`.
    pub(super) fn expect_cells(&self, patterns: &[Pattern]) {
        if !self.is_single_ensemble && self.offline.is_none() {
            self.fan_out.expect(&self.cells, patterns);
        }
    }

    /// Returns a new connection like `conn`, with separate sessions. `wrap` gets the usual dialer.
    #[cfg(feature = "servers")]
    pub(super) fn new_conn<D: zkcells::internal::Dialer>(
        &self,
        wrap: fn(Arc<dyn zkcells::internal::Dialer>) -> D,
    ) -> Result<Arc<dyn Conn>, Error> {
        let dialer = wrap(zkcells::internal::default_dialer(self.give_up_after));
        let tree =
            connect::open_with(self.cells.clone(), self.is_single_ensemble, Arc::new(dialer))?;
        Ok(Arc::new(ScopedConn::new(tree).with_reordering().with_timeout(self.timeout)))
    }

    /// Returns a connection to `servers`, with the credentials of the command line.
    pub(super) fn connect_ensemble(&mut self, servers: &str) -> Result<Arc<dyn Conn>, Error> {
        let cells = connect::with_single_ensemble(self.cells.settings(), servers)?.build()?;
        let address = |cells: &Cells| cells.cell(&CellName::local()).map(|cell| cell.address).ok();
        if self.is_single_ensemble
            && self.offline.is_none()
            && address(&cells) == address(&self.cells)
        {
            return Ok(self.conn.clone());
        }
        let conn = ScopedConn::new(connect::open(cells.clone(), true, self.give_up_after)?)
            .with_reordering()
            .with_timeout(self.timeout);
        let conn = self.close_at_end(servers, Arc::new(conn));
        self.side_acls.push((conn.clone(), NewAcls::new(cells, Namespace::Single)));
        Ok(conn)
    }

    /// Returns a connection to `servers`, or else to the cells, that only one side of a copy uses.
    pub(super) fn connect_side(
        &mut self,
        servers: Option<&str>,
        security: &SideSecurity,
    ) -> Result<Arc<dyn Conn>, Error> {
        let cells = connect::ensemble_or_cells(servers, &self.cells)?;
        let is_single_ensemble = servers.is_some() || self.is_single_ensemble;
        let cells = security.apply(&cells)?;
        let conn = connect::open(cells.clone(), is_single_ensemble, self.give_up_after)?;
        let conn = ScopedConn::new(conn).with_reordering().with_timeout(self.timeout);
        let conn = self.close_at_end(security.flag, Arc::new(conn));
        self.side_acls.push((conn.clone(), NewAcls::new(cells, namespace(is_single_ensemble))));
        Ok(conn)
    }

    /// Returns how the paths of `conn` are laid out. The rule of [`new_acls`](Self::new_acls) knows that for each side.
    pub(super) fn namespace(&self) -> Namespace {
        namespace(self.is_single_ensemble)
    }

    /// Whether `path` is `/zk`, the list of the cells of `conn`.
    pub(super) fn is_cell_list(&self, path: &ZkPath) -> bool {
        self.namespace().place(path).is_cell_list()
    }

    /// Returns the rule for the ACLs of the nodes that are created through `conn`.
    pub(super) fn new_acls(&self, conn: &Arc<dyn Conn>) -> NewAcls {
        match self.side_acls.iter().find(|(side, _)| Arc::ptr_eq(side, conn)) {
            Some((_, rule)) => rule.clone(),
            None => NewAcls::new(self.cells.clone(), self.namespace()),
        }
    }

    /// Registers `conn` to be closed at the end of the command, and returns it.
    ///
    /// If `name` is already registered, returns that earlier connection instead.
    pub(super) fn close_at_end(&self, name: &str, conn: Arc<dyn Conn>) -> Arc<dyn Conn> {
        let mut extra_conns = self.extra_conns.lock();
        extra_conns.entry(name.into()).or_insert(conn).clone()
    }

    /// Makes the subcommand handle signals from now on.
    pub(super) async fn claim_signals(&self) -> Result<Signals, Error> {
        let signals =
            Signals::for_jobs().map_err(|err| Error::from(ErrorKind::Io).with_cause(err))?;
        if !self.signal_owner.claim(SignalHandler::Subcommand) {
            // The process is already exiting, and drops this future.
            std::future::pending::<()>().await;
        }
        Ok(signals)
    }

    /// Sets the name of the subcommand in errors.
    pub(super) fn named(&mut self, subcommand: &'static str) -> &mut Self {
        self.subcommand = subcommand;
        self
    }

    /// Returns the name of the subcommand.
    pub(super) fn subcommand(&self) -> &'static str {
        self.subcommand
    }

    /// Sets the exit code, whatever else is reported.
    pub(super) fn exit_with(&mut self, code: u8) {
        self.code = Some(code);
    }

    /// Counts a success.
    pub(super) fn count_success(&mut self) {
        self.tally.done += 1;
    }

    /// Counts a cell or subtree that could not be read. The exit code becomes 3, or 1 if nothing succeeded.
    pub(super) fn count_unavailable(&mut self) {
        self.tally.unavailable += 1;
    }

    /// Counts a difference between trees, or a skipped subtree.
    ///
    /// The exit code becomes 3, unless an error is also reported.
    pub(super) fn count_difference(&mut self) {
        self.tally.differences += 1;
    }

    /// Whether a difference or a skipped part was counted.
    pub(super) fn has_differences(&self) -> bool {
        self.tally.differences > 0
    }

    /// Whether an error was reported, other than that a cell is unavailable.
    pub(super) fn has_failed(&self) -> bool {
        self.tally.failed > 0
    }

    /// Whether a pattern was invalid. The exit code then promises that no node was changed.
    pub(super) fn has_bad_pattern(&self) -> bool {
        self.tally.has_bad_pattern
    }

    /// Prints an error of the subcommand without counting it.
    pub(super) fn print(&self, err: Error) {
        self.note_missing(&err);
        print_error(&err.with_op(self.subcommand));
    }

    fn note_missing(&self, err: &Error) {
        if let (ErrorKind::NoNode | ErrorKind::UnknownCell, Ok(path)) =
            (err.kind(), ZkPath::new(err.path()))
        {
            self.first_missing.get_or_init(|| path);
        }
    }

    /// Prints and counts an error of one path. The subcommand continues with other paths.
    pub(super) fn report(&mut self, err: Error) {
        let is_in_list = !self.is_single_ensemble && Position::of(err.path()).is_cell_root();
        let err = match err.kind() {
            ErrorKind::NoNode if is_in_list && err.detail().is_none() => {
                err.with_detail("nothing has been written to this cell yet")
            }
            _ => err,
        };
        if err.is_unavailable() || self.is_unusable_cell(&err) {
            self.tally.unavailable += 1
        } else {
            self.tally.failed += 1
        }
        self.print(err);
    }

    /// Returns the error for `global` if only other sites have its address.
    pub(super) fn unusable_global(&self) -> Option<Error> {
        let global = CellName::global();
        let err = self.cells.cell(&global).err()?;
        let is_listed = self.cells.listed().contains(&global);
        (is_listed && err.kind() == ErrorKind::UnknownCell).then_some(err)
    }

    /// Returns the name of the configured `cell`, with `local` resolved, even if its secret is unreadable.
    pub(super) fn configured_name(&self, cell: &CellName) -> Result<CellName, Error> {
        match self.cells.cell(cell) {
            Err(err) if err.kind() == ErrorKind::Config => self.cells.resolve(cell),
            config => Ok(config?.name),
        }
    }

    /// Whether `err` is about a cell that `/zk` lists, but whose nodes the configuration does not lead to.
    pub(super) fn is_unusable_cell(&self, err: &Error) -> bool {
        let cell = ZkPath::new(err.path()).and_then(|path| Cells::cell_of(&path));
        is_misconfigured_cell(err)
            && cell.is_ok_and(|cell| cell.is_local() || self.cells.listed().contains(&cell))
    }

    /// Like [`report`](Self::report), for an error with text from the command line in place of a path.
    pub(super) fn report_as_typed(&mut self, err: Error) {
        self.tally.failed += 1;
        self.tally.has_bad_pattern |= err.kind() == ErrorKind::BadPattern;
        self.note_missing(&err);
        print_error_as_typed(&err.with_op(self.subcommand));
    }

    /// Like [`report`](Self::report), but a missing node counts as a success if `missing` ignores it.
    pub(super) fn report_unless(&mut self, missing: Missing, err: Error) {
        if missing.ignores(&err) {
            self.count_success();
        } else {
            self.report(err);
        }
    }

    /// Reports a node that could not be read, and marks the result as partial.
    pub(super) fn report_partial(&mut self, err: Error) {
        self.print(err);
        self.count_unavailable();
    }

    /// Like [`report_unless`](Self::report_unless), for a read of a subtree: `NoAuth` only makes the result partial.
    pub(super) fn report_subtree(&mut self, missing: Missing, err: Error) {
        if err.kind() == ErrorKind::NoAuth {
            self.report_partial(err);
        } else {
            self.report_unless(missing, err);
        }
    }

    /// Counts the result for one path. Returns its value, or reports its error.
    pub(super) fn check<T>(&mut self, missing: Missing, result: Result<T, Error>) -> Option<T> {
        match result {
            Ok(value) => {
                self.count_success();
                Some(value)
            }
            Err(err) => {
                self.report_unless(missing, err);
                None
            }
        }
    }

    /// Returns the exit code of a subcommand that was not stopped by an error.
    pub(super) fn exit_code(&self) -> u8 {
        if let Some(code) = self.code {
            return code;
        }
        match self.tally {
            Tally { failed: 0, unavailable: 0, differences: 0, .. } => 0,
            Tally { failed: 0, done: 1.., .. } | Tally { failed: 0, differences: 1.., .. } => {
                PARTIAL
            }
            _ => FAILED,
        }
    }

    /// Completes the output, prints the error that stopped the subcommand, and returns the exit code.
    pub(super) async fn finish(&mut self, done: Result<(), Stop>) -> u8 {
        let done = match done {
            Err(Stop::Usage(_)) => done,
            _ => done.and(self.out.finish()),
        };
        let code = match done {
            Ok(()) => self.exit_code(),
            Err(Stop::Output(err)) if err.kind() == std::io::ErrorKind::BrokenPipe => {
                self.exit_code()
            }
            Err(Stop::Output(err)) => {
                let write_error = Error::new("write", "standard output", ErrorKind::Io);
                print_error(&write_error.with_cause(err));
                FAILED
            }
            Err(Stop::Usage(err)) => {
                self.print(err);
                USAGE
            }
            Err(Stop::Failed(err)) => self.report_failure(err).await,
        };
        if self.tally.has_bad_pattern { USAGE } else { code }
    }

    /// Prints the error that has stopped the subcommand, and returns the exit code.
    ///
    /// A wait that other clients have held up gives `NOT_ACQUIRED`, or silently `conflict_exit_code` if that is set. If
    /// its cell turns out to be down, it gives `FAILED`, like all other errors.
    async fn report_failure(&self, err: Error) -> u8 {
        let was_held_up = self.waits
            && matches!(err.kind(), ErrorKind::Timeout | ErrorKind::NodeExists)
            && !is_wait_for_servers(&err);
        let Some(path) = ZkPath::new(err.path()).ok().filter(|_| was_held_up) else {
            self.print(err);
            return FAILED;
        };
        // A watch stays silent during an outage, so what the wait has seen may be stale.
        let conn = ScopedConn::new(self.conn.clone()).with_timeout(OUTAGE_CHECK_TIMEOUT);
        let outage =
            conn.sync(&path).await.err().filter(|it| it.is_unavailable() || it.is_transient());
        if let (None, Some(code)) = (&outage, self.conflict_exit_code) {
            return code;
        }
        self.print(err.clone());
        let Some(outage) = outage else { return NOT_ACQUIRED };
        let has_printed_reason = err.detail().is_some() && err.detail() == outage.detail();
        if !has_printed_reason {
            self.print(outage);
        }
        FAILED
    }

    /// Returns the highest node size limit of all cells, in bytes.
    pub(super) fn max_node_size(&self) -> usize {
        let cells = self.cells.known();
        let cells = cells.iter().filter_map(|name| self.cells.cell(name).ok());
        cells.map(|cell| cell.max_request().unwrap_or(MAX_REQUEST)).max().unwrap_or(MAX_REQUEST)
    }

    /// Performs many small reads in a few round trips. `extract` takes the value from each reply.
    ///
    /// For node data, use [`DataReader`](crate::input::data_reader::DataReader).
    pub(super) async fn read_all<T>(
        &self,
        reads: Vec<Read>,
        extract: fn(ReadReply) -> Option<T>,
    ) -> Vec<Result<T, Error>> {
        let progress =
            (reads.len() > MAX_READS_WITHOUT_PROGRESS).then(|| Progress::new("nodes read"));
        progress.iter().for_each(|progress| progress.add_total(reads.len()));
        let operation = reads.first().map_or("", Read::name);
        let mut reader = BatchReader::new(reads);
        let mut values = Vec::new();
        while let Some((path, reply)) = reader.next(&*self.conn).await {
            if let Some(progress) = &progress {
                progress.add(1);
            }
            let unexpected = || Error::unexpected_reply(operation, path);
            values.push(reply.and_then(|reply| extract(reply).ok_or_else(unexpected)));
        }
        values
    }
}

fn namespace(is_single_ensemble: bool) -> Namespace {
    if is_single_ensemble { Namespace::Single } else { Namespace::Cells }
}
