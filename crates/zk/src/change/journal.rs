//! The journal of `zk undo` and `zk resume`: a private directory with one file for each change.
//!
//! A file is named `NUMBER.jsonl`, and is only appended to. It has a header, the servers of each cell, the edits,
//! the events of the rollout, and an ending. A file without an ending is in use if it is locked, and otherwise its
//! process was interrupted.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{
    self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write as _,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zkcells::{CellName, Cells, Conn, Error, ErrorKind, Read, ReadReply, Stat, ZkPath};
use zkcells_change::rollout::{CellReport, Edit, EditState, Plan, Receipt, Rollout, RolloutEvent};
use zkcells_os::files;

use super::targets::cell_of;
use super::waves::CheckSettings;
use crate::context::Context;
use crate::input::location::place_of;
use crate::input::new_file::file_error;
use crate::term::output::{print_message, with_causes};

const FORMAT: u32 = 1;
const MAX_FILES: usize = 1000;
const MAX_BYTES: u64 = 512 << 20;
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3600);
/// The most bytes of a change that is written without a plan, such as a large restore.
const MAX_DIRECT_BYTES: usize = 64 << 20;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Line {
    Header(Header),
    Cell(String, Servers),
    /// An edit of a plan.
    Edit(Edit),
    /// An edit that a subcommand has written by itself.
    Direct(Edit, Option<Receipt>),
    /// The `czxid` of the node of a direct create or delete, if it has one after the subcommand's writes.
    Found(String, Option<i64>),
    Event(RolloutEvent),
    End(Ending),
}

/// The first line of a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    format: u32,
    /// Milliseconds since 1970.
    pub(crate) time: i64,
    /// The subcommand and its path, without data.
    pub(crate) title: String,
    /// The number of edits of the plan; 0 without a plan.
    edits: usize,
    pub(crate) settings: CheckSettings,
}

impl Header {
    pub(crate) fn has_plan(&self) -> bool {
        self.edits > 0
    }
}

/// Where a cell was when it was changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Servers {
    hosts: String,
    root: String,
}

impl Servers {
    fn of(context: &Context, cell: &str) -> Option<Servers> {
        let top = match CellName::new(cell) {
            _ if context.is_single_ensemble => ZkPath::root(),
            name => Cells::path_of(&name.ok()?),
        };
        let place = place_of(context, &top)?;
        // With --server, the path of a cell is a plain path.
        let root = format!("{} at {top}", place.server_path?);
        Some(Servers { hosts: place.servers, root })
    }

    /// Whether both are the same tree, also if some members were replaced.
    fn is_same(&self, other: &Servers) -> bool {
        let is_shared = |host| other.hosts.split(',').any(|theirs| theirs == host);
        self.root == other.root && self.hosts.split(',').any(is_shared)
    }
}

/// How a change has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Ending {
    Done,
    RolledBack,
    /// Some nodes were left, because other clients have written them.
    PartlyRolledBack,
    /// It was to be rolled back, but a cell did not respond, or refused a write.
    Unfinished,
}

impl Ending {
    pub(crate) fn after_rolling_back(cells: &[CellReport]) -> Ending {
        use ErrorKind::{BadVersion, NoNode, NodeExists, NotEmpty, TooLarge, Unsupported};
        // Other clients' writes and what cannot be restored are final. An outage or missing credentials are not.
        let is_final = |err: &Error| {
            matches!(
                err.kind(),
                BadVersion | NoNode | NodeExists | NotEmpty | TooLarge | Unsupported
            )
        };
        let is_open = |cell: &CellReport| !cell.problems.iter().all(is_final);
        if cells.iter().any(is_open) {
            Ending::Unfinished
        } else if cells.iter().any(|cell| !cell.problems.is_empty()) {
            Ending::PartlyRolledBack
        } else {
            Ending::RolledBack
        }
    }
}

/// The directory of the journal.
#[derive(Clone, Debug)]
pub(crate) struct Journal(PathBuf);

/// The header and the ending of a file.
pub(crate) struct Listed {
    pub(crate) id: u64,
    pub(crate) header: Header,
    pub(crate) ending: Option<Ending>,
    pub(crate) is_running: bool,
}

/// A change that was read from its file.
pub(crate) struct Loaded {
    pub(crate) rollout: Rollout,
    pub(crate) file: JournalFile,
    cells: BTreeMap<String, Servers>,
}

impl Loaded {
    /// Fails unless the configuration of `context` leads to the servers on which the change was made.
    pub(crate) fn check_servers(&self, context: &Context) -> Result<(), Error> {
        for (cell, then) in &self.cells {
            if !Servers::of(context, cell).is_some_and(|now| now.is_same(then)) {
                let Servers { hosts, root } = then;
                return Err(Error::from(ErrorKind::WrongEnsemble).with_detail(format!(
                    "change {} was made on {hosts}, with {root}; use the same configuration or --server",
                    self.file.id
                )));
            }
        }
        Ok(())
    }
}

impl Journal {
    /// Returns the journal of this user, unless it is turned off or the user has no home directory.
    pub(crate) fn from_env() -> Option<Journal> {
        let variable =
            |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        if let Some(directory) = variable("ZK_JOURNAL") {
            return (directory != Path::new("off")).then_some(Journal(directory));
        }
        let state = variable("XDG_STATE_HOME")
            .or_else(|| variable("LOCALAPPDATA"))
            .or_else(|| Some(variable("HOME")?.join(".local/state")))?;
        Some(Journal(state.join("zkcells/journal")))
    }

    /// Returns the journal for a change on `conn`. `zk undo` has only the connection of `context`.
    pub(crate) fn of(context: &Context, conn: &Arc<dyn Conn>) -> Option<Journal> {
        Journal::from_env()
            .filter(|_| Arc::ptr_eq(conn, &context.conn) && context.offline.is_none())
    }

    fn path(&self, id: u64) -> PathBuf {
        self.0.join(format!("{id}.jsonl"))
    }

    /// Returns the numbers of the files, newest first.
    pub(crate) fn ids(&self) -> io::Result<Vec<u64>> {
        let files = match fs::read_dir(&self.0) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files?,
        };
        // A file has writes and a command that `zk undo` and `zk resume` would carry out.
        if files::others_may_write(&fs::metadata(&self.0)?) {
            return Err(io::Error::other("other users may write to this directory; use chmod 700"));
        }
        let id = |name: &str| name.strip_suffix(".jsonl")?.parse().ok();
        let mut ids: Vec<u64> =
            files.flatten().filter_map(|file| id(file.file_name().to_str()?)).collect();
        ids.sort_unstable_by(|one, other| other.cmp(one));
        Ok(ids)
    }

    pub(crate) fn error(&self, err: io::Error) -> Error {
        file_error(&self.0, err)
    }

    /// Creates the next file, and deletes the oldest ones beyond the limits.
    fn create(
        &self,
        title: String,
        edits: usize,
        settings: CheckSettings,
    ) -> io::Result<JournalFile> {
        files::create_private_dirs(&self.0)?;
        let ids = self.ids()?;
        let mut id = ids.first().map_or(1, |last| last.saturating_add(1));
        let file = loop {
            match files::options_with_mode(0o600).append(true).create_new(true).open(self.path(id))
            {
                Err(err) if err.kind() == io::ErrorKind::AlreadyExists && id < u64::MAX => id += 1,
                file => break file?,
            }
        };
        files::lock(&file)?;
        self.prune(&ids);
        let time = jiff::Timestamp::now().as_millisecond();
        let mut file = JournalFile::new(id, self.path(id), file);
        file.add(&Line::Header(Header { format: FORMAT, time, title, edits, settings }))?;
        Ok(file)
    }

    fn prune(&self, ids: &[u64]) {
        let mut bytes = 0;
        for (position, id) in ids.iter().enumerate() {
            let path = self.path(*id);
            let Ok(metadata) = fs::metadata(&path) else { continue };
            bytes += metadata.len();
            let is_old =
                metadata.modified().is_ok_and(|time| time.elapsed().is_ok_and(|age| age > MAX_AGE));
            let is_unused =
                || File::open(&path).and_then(|file| files::try_lock(&file)).unwrap_or(false);
            if (is_old || position + 1 >= MAX_FILES || bytes > MAX_BYTES) && is_unused() {
                // The next change tries again.
                let _ = fs::remove_file(&path);
            }
        }
    }

    /// Stores `plan` on disk, before its first write.
    pub(crate) fn begin_plan(
        &self,
        context: &Context,
        subject: &str,
        plan: &Plan,
        settings: &CheckSettings,
    ) -> Result<JournalFile, Error> {
        let store = || {
            let title = format!("{} {subject}", context.subcommand());
            let mut file = self.create(title, plan.edits().count(), settings.clone())?;
            for edit in plan.edits() {
                file.add_cell(context, edit.path())?;
                file.add(&Line::Edit(edit.clone()))?;
            }
            file.writer.flush()?;
            file.writer.get_ref().sync_all().map(|()| file)
        };
        let why = "nothing was changed; set ZK_JOURNAL to another directory, or add --no-undo";
        store().map_err(|err| self.error(err).with_detail(why))
    }

    /// Reads the header and the ending of a file. Returns `None` if it has no header of this format.
    pub(crate) fn list(&self, id: u64) -> Option<Listed> {
        let mut file = File::open(self.path(id)).ok()?;
        let first = BufReader::new(&file).lines().next()?.ok()?;
        let Line::Header(header @ Header { format: FORMAT, .. }) =
            serde_json::from_str(&first).ok()?
        else {
            return None;
        };
        let length = file.metadata().ok()?.len();
        let mut tail = Vec::new();
        file.seek(SeekFrom::Start(length.saturating_sub(64)))
            .and_then(|_| file.read_to_end(&mut tail))
            .ok()?;
        let ending = match String::from_utf8_lossy(&tail).lines().last().map(serde_json::from_str) {
            Some(Ok(Line::End(ending))) => Some(ending),
            _ => None,
        };
        let is_running = ending.is_none() && !files::try_lock(&file).unwrap_or(true);
        Some(Listed { id, header, ending, is_running })
    }

    /// Returns the newest of the last few changes that was interrupted.
    pub(crate) fn last_interrupted(&self) -> Option<Listed> {
        let mut recent = self.ids().ok()?.into_iter().take(10).filter_map(|id| self.list(id));
        recent.find(|it| it.ending.is_none() && !it.is_running && it.header.has_plan())
    }

    /// Reads and locks a file.
    pub(crate) fn load(&self, id: u64) -> Result<Loaded, Error> {
        let path = self.path(id);
        let failed = |err| file_error(&path, err);
        let file = File::options().read(true).append(true).open(&path).map_err(failed)?;
        if !files::try_lock(&file).map_err(failed)? {
            let why = format!("change {id} is still running; wait for it, or interrupt it");
            return Err(Error::from(ErrorKind::Contended).with_detail(why));
        }
        let mut content = Content::default();
        let mut reader = BufReader::new(&file);
        let mut line = Vec::new();
        let mut length = 0;
        while reader.read_until(b'\n', &mut line).map_err(failed)? > 0 && line.ends_with(b"\n") {
            length += line.len() as u64;
            let damaged = |err| {
                Error::new("", path.display().to_string(), ErrorKind::BadData).with_cause(err)
            };
            content.add(serde_json::from_slice(&line).map_err(damaged)?);
            line.clear();
        }
        // A kill may have cut the last line. Nothing was sent after it.
        file.set_len(length).map_err(failed)?;
        let cells = std::mem::take(&mut content.cells);
        let mut file = JournalFile::new(id, path, file);
        file.is_rolling_back = content.events.contains(&RolloutEvent::RollingBack);
        Ok(Loaded { rollout: content.into_rollout(), file, cells })
    }

    /// Returns the receipts of all changes after `id`.
    pub(crate) fn later_receipts(&self, id: u64) -> Vec<Receipt> {
        let mut receipts = Vec::new();
        for later in self.ids().unwrap_or_default().into_iter().take_while(|later| *later > id) {
            let Ok(file) = File::open(self.path(later)) else { continue };
            let lines = BufReader::new(file).lines().map_while(Result::ok);
            for line in lines.filter(|line| line.starts_with(r#"{"event":{"wrote""#)) {
                if let Ok(Line::Event(RolloutEvent::Wrote(more))) = serde_json::from_str(&line) {
                    receipts.extend(more);
                }
            }
        }
        receipts
    }
}

/// The lines of a file.
#[derive(Default)]
struct Content {
    planned_edits: usize,
    cells: BTreeMap<String, Servers>,
    edits: Vec<Edit>,
    receipts: Vec<Receipt>,
    found: HashMap<String, Option<i64>>,
    events: Vec<RolloutEvent>,
}

impl Content {
    fn add(&mut self, line: Line) {
        match line {
            Line::Header(header) => self.planned_edits = header.edits,
            Line::Cell(cell, servers) => {
                self.cells.insert(cell, servers);
            }
            Line::Edit(edit) => self.edits.push(edit),
            Line::Direct(edit, receipt) => {
                self.edits.push(edit);
                self.receipts.extend(receipt);
            }
            Line::Found(path, czxid) => {
                self.found.insert(path, czxid);
            }
            Line::Event(event) => self.events.push(event),
            Line::End(_) => {}
        }
    }

    /// Drops the creates and deletes that were not applied, and ties the receipts of creates to their nodes.
    fn settle(&mut self) {
        let mut vague = HashSet::new();
        self.edits.retain(|edit| match (edit, self.found.get(edit.path().as_str())) {
            (Edit::Create(node), Some(czxid)) => {
                vague.extend(Receipt::of_edit(edit));
                self.receipts.extend(czxid.map(|czxid| Receipt::of_data(&node.path, czxid, 0)));
                czxid.is_some()
            }
            (Edit::Delete(node), Some(czxid)) => *czxid != Some(node.stat.czxid),
            _ => true,
        });
        self.receipts.retain(|receipt| !vague.contains(receipt));
    }

    fn into_rollout(mut self) -> Rollout {
        self.settle();
        let mut rollout = if self.planned_edits == 0 {
            // A sync reports the nodes that it will delete parents first.
            let depth = |edit: &Edit| edit.path().components().count();
            self.edits.sort_by_key(|edit| {
                matches!(edit, Edit::Delete(_)).then(|| usize::MAX - depth(edit))
            });
            applied(self.edits.into_iter().collect())
        } else if self.edits.len() == self.planned_edits {
            Rollout::new(self.edits.into_iter().collect())
        } else {
            // The process was killed while it stored the plan.
            Rollout::new(Plan::default())
        };
        rollout.accept(&self.receipts);
        self.events.iter().for_each(|event| rollout.replay(event));
        rollout
    }
}

/// Returns the rollout that has applied all of `plan`.
pub(crate) fn applied(plan: Plan) -> Rollout {
    let sizes: Vec<usize> = plan.cells().iter().map(|cell| cell.edits.len()).collect();
    let mut rollout = Rollout::new(plan);
    rollout.replay(&RolloutEvent::Checked(sizes.len()));
    for (cell, size) in sizes.into_iter().enumerate() {
        rollout.replay(&RolloutEvent::Edits {
            cell,
            edits: (0..size).collect(),
            state: EditState::Applied,
        });
    }
    rollout
}

/// The locked file of one change.
#[derive(Debug)]
pub(crate) struct JournalFile {
    pub(crate) id: u64,
    pub(crate) is_rolling_back: bool,
    path: PathBuf,
    writer: BufWriter<File>,
    /// The cells whose servers this process has added.
    cells: Vec<String>,
}

impl JournalFile {
    fn new(id: u64, path: PathBuf, file: File) -> Self {
        JournalFile {
            id,
            is_rolling_back: false,
            path,
            writer: BufWriter::new(file),
            cells: Vec::new(),
        }
    }

    fn add(&mut self, line: &Line) -> io::Result<()> {
        serde_json::to_writer(&mut self.writer, line)?;
        self.writer.write_all(b"\n")
    }

    fn add_cell(&mut self, context: &Context, path: &ZkPath) -> io::Result<()> {
        let cell = cell_of(path.as_str());
        if self.cells.iter().rev().any(|known| known == cell) {
            return Ok(());
        }
        self.cells.push(cell.into());
        let servers = Servers::of(context, cell)
            .ok_or(io::Error::other("the servers of the cell are unknown"))?;
        self.add(&Line::Cell(cell.into(), servers))
    }

    /// Hands `event` to the system, so that it survives the death of this process.
    pub(crate) fn add_event(&mut self, event: &RolloutEvent) -> Result<(), Error> {
        self.is_rolling_back |= *event == RolloutEvent::RollingBack;
        let added = self.add(&Line::Event(event.clone())).and_then(|()| self.writer.flush());
        added.map_err(|err| file_error(&self.path, err))
    }

    pub(crate) fn end(mut self, ending: Ending) {
        // Without its ending, the change is listed as interrupted, and can be rolled back all the same.
        let _ = self.add(&Line::End(ending)).and_then(|()| self.writer.flush());
    }
}

/// Records the edits that a subcommand writes by itself. A failure only prints a warning.
pub(crate) struct Recorder {
    /// `None` if nothing is recorded.
    journal: Option<Journal>,
    title: String,
    /// It is created for the first edit.
    file: Option<JournalFile>,
    bytes: usize,
    /// The nodes of creates and deletes whose result is not known.
    unsettled: Vec<ZkPath>,
}

impl Recorder {
    pub(crate) fn new(
        context: &Context,
        conn: &Arc<dyn Conn>,
        args: &super::PlanArgs,
        subject: &str,
    ) -> Self {
        let journal = Journal::of(context, conn).filter(|_| !args.no_undo && !args.confirm.dry_run);
        Recorder {
            journal,
            title: format!("{} {subject}", context.subcommand()),
            file: None,
            bytes: 0,
            unsettled: Vec::new(),
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.journal.is_some()
    }

    /// Records `edits`, which have just been written, or are about to be.
    pub(crate) fn add(&mut self, context: &Context, edits: impl IntoIterator<Item = Edit>) {
        for edit in edits {
            let receipt = Receipt::of_edit(&edit);
            if self.is_on() && matches!(edit, Edit::Create(_) | Edit::Delete(_)) {
                self.unsettled.push(edit.path().clone());
            }
            self.add_line(context, edit, receipt);
        }
    }

    /// Like [`add`](Self::add), for a create or a set that has returned `stat`.
    pub(crate) fn add_confirmed(&mut self, context: &Context, edit: Edit, stat: &Stat) {
        let receipt = match &edit {
            Edit::Create(node) => Some(Receipt::of_data(&node.path, stat.czxid, stat.version)),
            // If another client has written in between, the stat does not fit this receipt. Then nothing is undone.
            edit => Receipt::of_edit(edit),
        };
        self.add_line(context, edit, receipt);
    }

    /// Records which of the created and deleted nodes exist now, so that undo does not take other nodes for them.
    pub(crate) async fn settle(&mut self, context: &Context) {
        let paths = std::mem::take(&mut self.unsettled);
        let Some(file) = &mut self.file else { return };
        let reads = paths.iter().cloned().map(Read::Exists).collect();
        let stat = |reply| if let ReadReply::Exists(stat) = reply { Some(stat) } else { None };
        for (path, stat) in paths.iter().zip(context.read_all(reads, stat).await) {
            if let Ok(stat) = stat {
                // Without this line, undo goes by the data and the version.
                let _ = file.add(&Line::Found(path.to_string(), stat.map(|stat| stat.czxid)));
            }
        }
    }

    fn add_line(&mut self, context: &Context, edit: Edit, receipt: Option<Receipt>) {
        self.bytes += edit.size();
        if self.is_on() && self.bytes > MAX_DIRECT_BYTES {
            return self.give_up(&format!("it has more than {} MiB", MAX_DIRECT_BYTES >> 20));
        }
        let Some(journal) = &self.journal else { return };
        let store = || {
            let file = match &mut self.file {
                Some(file) => file,
                none => {
                    none.insert(journal.create(self.title.clone(), 0, CheckSettings::default())?)
                }
            };
            file.add_cell(context, edit.path())?;
            file.add(&Line::Direct(edit, receipt))?;
            file.writer.flush()
        };
        if let Err(err) = store() {
            let err = with_causes(&journal.error(err));
            self.give_up(&format!(
                "{}; set ZK_JOURNAL to another directory, or to off",
                err.trim()
            ));
        }
    }

    /// Stops recording, and says why.
    pub(crate) fn give_up(&mut self, why: &str) {
        if self.journal.take().is_some() {
            print_message(format!("zk undo cannot roll this change back: {why}"));
        }
        if let Some(file) = self.file.take() {
            // If it stays, it is only pruned later.
            let _ = fs::remove_file(&file.path);
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            file.end(Ending::Done);
        }
    }
}
