//! Stores changes: the journal of `zk undo`, and saved plans.
//!
//! Both are files of JSON lines in one format: a header, the tree of each cell, the edits, the events of the rollout, and
//! an ending. A saved plan has no events. The files hold old and new data, so they are private.
//!
//! The journal is a directory with a file `NUMBER.jsonl` for each change. A file is only appended to. Without an ending,
//! it is in use if it is locked, and otherwise its process was interrupted.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use zkcells::unstable::tree::TreeIdentity;
use zkcells::{Error, ErrorKind, Result, ZkPath};
use zkcells_os::files;

use crate::Fingerprint;
use crate::rollout::{CellReport, Edit, EditState, Plan, Receipt, Rollout, RolloutEvent};

const FORMAT: u32 = 2;
const MAX_FILES: usize = 1000;
const MAX_BYTES: u64 = 512 << 20;
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3600);
/// The longest line that is read. An edit has the old and the new data of a node.
const MAX_LINE_BYTES: u64 = 1 << 30;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Line {
    Header(Header),
    Tree(String, Tree),
    Read(Fingerprint),
    Edit(Edit),
    /// The streamed deletes so far are about to be sent. Those after the last such line were never sent.
    Deleting,
    /// The `czxid` of the node of a streamed create or delete, if it has one after all writes.
    Found(String, Option<i64>),
    Event(RolloutEvent),
    End(Ending),
}

/// The first line of a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Header {
    format: u32,
    /// When the change was planned, in milliseconds since 1970.
    pub time: i64,
    /// The subcommand and its paths, without data.
    pub title: String,
    /// What follows the header.
    pub kind: Kind,
    /// How the plan is rolled out.
    pub schedule: Schedule,
    /// The number of the change that this one undoes.
    pub undoes: Option<u64>,
}

impl Header {
    /// Returns the header of a change that is made now, in all cells at once.
    pub fn new(title: String, kind: Kind) -> Header {
        let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let time = time.try_into().unwrap_or(i64::MAX);
        Header { format: FORMAT, time, title, kind, schedule: Schedule::default(), undoes: None }
    }
}

/// Which edits a file has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A whole plan, which was stored before its first write.
    Plan {
        /// The number of its edits.
        edits: usize,
        /// Whether they are one transaction.
        is_atomic: bool,
    },
    /// The edits of a streamed copy. Each was stored before it was written.
    Stream,
    /// No edits, so the change cannot be undone.
    Irreversible,
}

impl Kind {
    /// Returns the kind of a file with `plan`.
    pub fn of(plan: &Plan) -> Kind {
        Kind::Plan { edits: plan.edits().count(), is_atomic: plan.is_atomic() }
    }
}

/// The waves of a rollout, and what happens between them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Schedule {
    /// The cells that come first.
    pub first: Vec<String>,
    /// As in [`RolloutOptions`](crate::rollout::RolloutOptions).
    pub waves: Vec<usize>,
    /// The time between a wave and its check.
    pub pause: Option<Duration>,
    /// The shell command that checks a wave.
    pub command: Option<String>,
    /// How long `command` may take.
    pub timeout: Duration,
    /// The working directory of `command`, or `None` for the current one.
    pub directory: Option<PathBuf>,
}

/// The tree on which a change to one cell was planned.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Tree {
    /// A path in the cell.
    pub path: String,
    /// The connect string, without a chroot.
    pub servers: String,
    /// Where `path` is on these servers.
    pub server_path: String,
    /// Identifies the tree.
    pub identity: TreeIdentity,
}

/// How a change has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ending {
    /// All was written.
    Done,
    /// It stopped midway, and was not rolled back.
    Failed,
    /// All was rolled back.
    RolledBack,
    /// Some nodes were left, because other clients have written them.
    PartlyRolledBack,
    /// It was to be rolled back, but a cell did not respond, or refused a write.
    Unfinished,
}

impl Ending {
    /// Returns the ending after a rollback with the results `cells`.
    pub fn after_rolling_back(cells: &[CellReport]) -> Ending {
        use ErrorKind::{BadVersion, NoNode, NodeExists, NotEmpty, TooLarge, Unsupported};
        // Other clients' writes and what cannot be restored are permanent. An outage or missing credentials are not.
        let is_permanent = |err: &Error| {
            matches!(
                err.kind(),
                BadVersion | NoNode | NodeExists | NotEmpty | TooLarge | Unsupported
            )
        };
        let is_open = |cell: &CellReport| !cell.problems.iter().all(is_permanent);
        if cells.iter().any(is_open) {
            Ending::Unfinished
        } else if cells.iter().any(|cell| !cell.problems.is_empty()) {
            Ending::PartlyRolledBack
        } else {
            Ending::RolledBack
        }
    }
}

/// A plan with all that is needed to apply it or to roll it back in another process.
#[derive(Debug)]
pub struct Change {
    /// What it is.
    pub header: Header,
    /// The tree of each cell.
    pub trees: BTreeMap<String, Tree>,
    /// The nodes that a saved plan has read.
    pub reads: Vec<Fingerprint>,
    /// The plan and its progress.
    pub rollout: Rollout,
}

impl Change {
    /// Writes the change without its progress.
    ///
    /// # Errors
    ///
    /// Those of `writer`.
    pub fn write_to(&self, writer: &mut impl Write) -> io::Result<()> {
        write_line(writer, &Line::Header(self.header.clone()))?;
        for (cell, tree) in &self.trees {
            write_line(writer, &Line::Tree(cell.clone(), tree.clone()))?;
        }
        for read in &self.reads {
            write_line(writer, &Line::Read(read.clone()))?;
        }
        for edit in self.rollout.plan().edits() {
            write_line(writer, &Line::Edit(edit.clone()))?;
        }
        writer.flush()
    }

    /// Reads a plan that [`write_to`](Self::write_to) has saved in `path`.
    ///
    /// # Errors
    ///
    /// `Io`, and `BadData` unless the file is a whole plan that has not begun.
    pub fn open(path: &Path) -> Result<Change> {
        let file = File::open(path).map_err(|err| file_error(path, err))?;
        let (content, _) = Content::read(&file, path)?;
        if !content.is_whole_plan() || !content.events.is_empty() {
            return Err(damaged(path));
        }
        content.into_change().ok_or_else(|| damaged(path))
    }
}

fn write_line(writer: &mut impl Write, line: &Line) -> io::Result<()> {
    serde_json::to_writer(&mut *writer, line)?;
    writer.write_all(b"\n")
}

fn file_error(path: &Path, err: io::Error) -> Error {
    Error::new("", path.display().to_string(), ErrorKind::Io).with_detail(err.to_string())
}

fn damaged(path: &Path) -> Error {
    Error::new("", path.display().to_string(), ErrorKind::BadData)
        .with_detail("it is not a whole plan of this version of zk; make the plan again")
}

/// The directory of the journal.
#[derive(Clone, Debug)]
pub struct Journal(PathBuf);

/// The header and the ending of a file.
#[derive(Debug)]
pub struct Listed {
    /// The number of the change.
    pub id: u64,
    /// Its first line.
    pub header: Header,
    /// `None` if it is running or was interrupted.
    pub ending: Option<Ending>,
    /// Whether a process is working on it.
    pub is_running: bool,
}

impl Journal {
    /// Returns the journal of this user, or `None` if it is turned off.
    ///
    /// It reads `ZK_JOURNAL`, `XDG_STATE_HOME`, `LOCALAPPDATA` and `HOME`, in this order.
    ///
    /// # Errors
    ///
    /// `Io` if the user has no home directory.
    pub fn from_env() -> Result<Option<Journal>> {
        let variable =
            |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        if let Some(directory) = variable("ZK_JOURNAL") {
            return Ok((directory != Path::new("off")).then_some(Journal(directory)));
        }
        let state = variable("XDG_STATE_HOME")
            .or_else(|| variable("LOCALAPPDATA"))
            .or_else(|| Some(std::env::home_dir()?.join(".local/state")))
            .ok_or_else(|| {
                Error::new("", "the journal", ErrorKind::Io)
                    .with_detail("there is no home directory")
            })?;
        Ok(Some(Journal(state.join("zkcells/journal"))))
    }

    fn path(&self, id: u64) -> PathBuf {
        self.0.join(format!("{id}.jsonl"))
    }

    /// Returns the numbers of the changes, newest first.
    ///
    /// # Errors
    ///
    /// `Io`, also if other users may write to the directory.
    pub fn ids(&self) -> Result<Vec<u64>> {
        let failed = |err| file_error(&self.0, err);
        let files = match fs::read_dir(&self.0) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files.map_err(failed)?,
        };
        // A file has writes and a command that `zk undo` and `zk apply` would carry out.
        if files::others_may_write(&fs::metadata(&self.0).map_err(failed)?) {
            return Err(failed(io::Error::other(
                "other users may write to this directory; use chmod 700",
            )));
        }
        let id = |name: &str| name.strip_suffix(".jsonl")?.parse().ok();
        let mut ids: Vec<u64> =
            files.flatten().filter_map(|file| id(file.file_name().to_str()?)).collect();
        ids.sort_unstable_by(|one, other| other.cmp(one));
        Ok(ids)
    }

    /// Stores `change` as the next one, and deletes the oldest ones beyond the limits.
    ///
    /// # Errors
    ///
    /// `Io`. The change is then not in the journal.
    pub fn begin(&self, change: &Change) -> Result<JournalFile> {
        let failed = |err| file_error(&self.0, err);
        files::create_private_dirs(&self.0).map_err(failed)?;
        let ids = self.ids()?;
        let mut id = ids.first().map_or(1, |last| last.saturating_add(1));
        let file = loop {
            match files::options_with_mode(0o600).append(true).create_new(true).open(self.path(id))
            {
                Err(err) if err.kind() == io::ErrorKind::AlreadyExists && id < u64::MAX => id += 1,
                file => break file.map_err(failed)?,
            }
        };
        let locked = files::lock(&file);
        self.prune(&ids);
        let mut file = JournalFile::new(id, self.path(id), file, change.header.kind);
        match locked.and_then(|()| change.write_to(&mut file.writer)) {
            Ok(()) => Ok(file),
            Err(err) => {
                file.discard();
                Err(failed(err))
            }
        }
    }

    fn prune(&self, ids: &[u64]) {
        let mut bytes = 0;
        for (position, id) in ids.iter().enumerate() {
            let path = self.path(*id);
            let Ok(metadata) = fs::metadata(&path) else { continue };
            let is_old =
                metadata.modified().is_ok_and(|time| time.elapsed().is_ok_and(|age| age > MAX_AGE));
            let is_unused =
                || File::open(&path).and_then(|file| files::try_lock(&file)).unwrap_or(false);
            let is_too_large = bytes + metadata.len() > MAX_BYTES;
            if (is_old || position + 1 >= MAX_FILES || is_too_large) && is_unused() {
                // The next change tries again.
                let _ = fs::remove_file(&path);
            } else {
                bytes += metadata.len();
            }
        }
    }

    /// Reads the header and the ending of a file. Returns `None` if it has no header of this format.
    pub fn list(&self, id: u64) -> Option<Listed> {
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

    /// Returns the newest of the last few plans that was interrupted, and is not an undo.
    pub fn last_interrupted(&self) -> Option<Listed> {
        let mut recent = self.ids().ok()?.into_iter().take(10).filter_map(|id| self.list(id));
        recent.find(|it| {
            let is_plan = matches!(it.header.kind, Kind::Plan { .. }) && it.header.undoes.is_none();
            is_plan && it.ending.is_none() && !it.is_running
        })
    }

    /// Reads and locks the change `id`.
    ///
    /// If later changes were rolled back, the nodes that they have left count as written by this one.
    ///
    /// # Errors
    ///
    /// `Io`, `BadData`, and `Contended` if the change is running.
    pub fn load(&self, id: u64) -> Result<(Change, JournalFile)> {
        let path = self.path(id);
        let failed = |err| file_error(&path, err);
        let file = File::options().read(true).append(true).open(&path).map_err(failed)?;
        if !files::try_lock(&file).map_err(failed)? {
            let why = format!("change {id} is still running; wait for it, or interrupt it");
            return Err(Error::from(ErrorKind::Contended).with_detail(why));
        }
        let (content, length) = Content::read(&file, &path)?;
        // A kill may have cut the last line. Nothing was sent after it.
        file.set_len(length).map_err(failed)?;
        let is_rolling_back = content.events.contains(&RolloutEvent::RollingBack);
        let mut change = content.into_change().ok_or_else(|| damaged(&path))?;
        for later in self.ids()?.into_iter().rev().filter(|later| *later > id) {
            self.adopt_rollback(later, &mut change);
        }
        let mut file = JournalFile::new(id, path, file, change.header.kind);
        file.is_rolling_back = is_rolling_back;
        Ok((change, file))
    }

    /// Lets the `earlier` change accept the nodes that a rollback of the change `id` has written or created again.
    fn adopt_rollback(&self, id: u64, earlier: &mut Change) {
        let path = self.path(id);
        let is_rolled_back = self
            .list(id)
            .is_some_and(|it| !matches!(it.ending, Some(Ending::Done | Ending::Failed)));
        let Some(file) = File::open(&path).ok().filter(|_| is_rolled_back) else { return };
        // Without these receipts, the nodes are only left as they are.
        let Ok((content, _)) = Content::read(&file, &path) else { return };
        let mut deleted = HashMap::new();
        for edit in &content.edits {
            if let Edit::Delete(node) = edit {
                deleted.insert(node.path.as_str(), node.stat.czxid);
            }
        }
        for event in content.events.iter().skip_while(|event| **event != RolloutEvent::RollingBack)
        {
            let RolloutEvent::Wrote(receipts) = event else { continue };
            earlier.rollout.accept(receipts);
            for receipt in receipts {
                let Some(old_czxid) = deleted.get(receipt.path()) else { continue };
                for tree in earlier.trees.values_mut() {
                    tree.identity.add_successor(receipt.path(), *old_czxid, receipt.czxid());
                }
            }
        }
    }
}

/// The lines of a file.
#[derive(Default)]
struct Content {
    header: Option<Header>,
    trees: BTreeMap<String, Tree>,
    reads: Vec<Fingerprint>,
    edits: Vec<Edit>,
    /// How many of `edits` came before the last [`Line::Deleting`].
    before_deleting: usize,
    found: HashMap<String, Option<i64>>,
    events: Vec<RolloutEvent>,
}

impl Content {
    /// Reads the whole lines of `file`, whose name is `path`. Also returns their length.
    fn read(file: &File, path: &Path) -> Result<(Content, u64)> {
        let mut content = Content::default();
        let mut reader = BufReader::new(file);
        let mut line = Vec::new();
        let mut length = 0;
        loop {
            line.clear();
            let read = (&mut reader).take(MAX_LINE_BYTES).read_until(b'\n', &mut line);
            read.map_err(|err| file_error(path, err))?;
            if !line.ends_with(b"\n") {
                return Ok((content, length));
            }
            length += line.len() as u64;
            content.add(serde_json::from_slice(&line).map_err(|_| damaged(path))?);
        }
    }

    fn add(&mut self, line: Line) {
        match line {
            Line::Header(header) => self.header = Some(header).filter(|it| it.format == FORMAT),
            Line::Tree(cell, tree) => {
                self.trees.insert(cell, tree);
            }
            Line::Read(read) => self.reads.push(read),
            Line::Edit(edit) => self.edits.push(edit),
            Line::Deleting => self.before_deleting = self.edits.len(),
            Line::Found(path, czxid) => {
                self.found.insert(path, czxid);
            }
            Line::Event(event) => self.events.push(event),
            Line::End(_) => {}
        }
    }

    fn is_whole_plan(&self) -> bool {
        let kind = self.header.as_ref().map(|header| header.kind);
        matches!(kind, Some(Kind::Plan { edits, .. }) if edits == self.edits.len())
    }

    /// Returns the rollout of a streamed copy, without the creates and deletes that are known not to be applied.
    fn streamed(&mut self) -> Rollout {
        let mut edits = std::mem::take(&mut self.edits);
        let last = edits.split_off(self.before_deleting);
        edits.extend(last.into_iter().filter(|edit| !matches!(edit, Edit::Delete(_))));
        let mut receipts = Vec::new();
        edits.retain(|edit| match (edit, self.found.get(edit.path().as_str())) {
            (Edit::Create(node), Some(czxid)) => {
                receipts.extend(czxid.map(|czxid| Receipt::of_data(&node.path, czxid, 0)));
                czxid.is_some()
            }
            (Edit::Delete(node), Some(czxid)) => *czxid != Some(node.stat.czxid),
            _ => {
                receipts.extend(Receipt::of_streamed(edit));
                true
            }
        });
        // A sync reports the nodes that it will delete parents first.
        let depth = |edit: &Edit| edit.path().components().count();
        edits.sort_by_key(|edit| matches!(edit, Edit::Delete(_)).then(|| usize::MAX - depth(edit)));
        let mut rollout = applied(edits.into_iter().collect());
        rollout.accept(&receipts);
        rollout
    }

    fn into_change(mut self) -> Option<Change> {
        let header = self.header.clone()?;
        let mut rollout = if header.kind == Kind::Stream {
            self.streamed()
        } else {
            let mut plan = match header.kind {
                // The process was killed while it stored the plan.
                _ if !self.is_whole_plan() => Plan::default(),
                Kind::Plan { is_atomic: true, .. } => Plan::transaction(self.edits),
                _ => self.edits.into_iter().collect(),
            };
            plan.put_first(&header.schedule.first);
            Rollout::new(plan)
        };
        self.events.iter().for_each(|event| rollout.replay(event));
        Some(Change { header, trees: self.trees, reads: self.reads, rollout })
    }
}

/// Returns the events that give all edits of `plan` the `state`.
pub fn events_for_all(plan: &Plan, state: EditState) -> Vec<RolloutEvent> {
    let cells = plan.cells().iter().enumerate();
    cells
        .map(|(cell, plan)| RolloutEvent::Edits {
            cell,
            edits: (0..plan.edits.len()).collect(),
            state,
        })
        .collect()
}

/// Returns the rollout that has applied all of `plan`.
pub fn applied(plan: Plan) -> Rollout {
    let mut events = events_for_all(&plan, EditState::Applied);
    events.push(RolloutEvent::Checked(plan.cells().len()));
    let mut rollout = Rollout::new(plan);
    events.iter().for_each(|event| rollout.replay(event));
    rollout
}

/// The locked file of one change.
///
/// Each method hands its line to the system, so that it survives the death of this process, and fails with `Io`.
#[derive(Debug)]
pub struct JournalFile {
    /// The number of the change.
    pub id: u64,
    /// Which edits the file has.
    pub kind: Kind,
    /// Whether the change has begun to roll back.
    pub is_rolling_back: bool,
    path: PathBuf,
    writer: BufWriter<File>,
}

impl JournalFile {
    fn new(id: u64, path: PathBuf, file: File, kind: Kind) -> Self {
        JournalFile { id, kind, is_rolling_back: false, path, writer: BufWriter::new(file) }
    }

    fn add(&mut self, lines: impl IntoIterator<Item = Line>) -> Result<()> {
        let written = lines.into_iter().try_for_each(|line| write_line(&mut self.writer, &line));
        written.and_then(|()| self.writer.flush()).map_err(|err| file_error(&self.path, err))
    }

    /// Waits until the lines so far would survive a power loss.
    pub fn sync(&self) -> Result<()> {
        self.writer.get_ref().sync_all().map_err(|err| file_error(&self.path, err))
    }

    /// Adds `event`, unless the file has no edits.
    pub fn add_event(&mut self, event: &RolloutEvent) -> Result<()> {
        self.is_rolling_back |= *event == RolloutEvent::RollingBack;
        if self.kind == Kind::Irreversible {
            return Ok(());
        }
        self.add([Line::Event(event.clone())])
    }

    /// Adds the tree of a `cell` that a streamed copy writes to.
    pub fn add_tree(&mut self, cell: &str, tree: Tree) -> Result<()> {
        self.add([Line::Tree(cell.into(), tree)])
    }

    /// Adds `edits` of a streamed copy, before they are written.
    pub fn add_edits(&mut self, edits: Vec<Edit>) -> Result<()> {
        self.add(edits.into_iter().map(Line::Edit))
    }

    /// Notes that the streamed deletes so far are about to be sent.
    pub fn begin_deletes(&mut self) -> Result<()> {
        self.add([Line::Deleting])
    }

    /// Adds the `czxid` that each of some streamed creates and deletes has left at its path.
    pub fn add_found(&mut self, found: Vec<(ZkPath, Option<i64>)>) -> Result<()> {
        self.add(found.into_iter().map(|(path, czxid)| Line::Found(path.to_string(), czxid)))
    }

    /// Adds the ending, and unlocks the file.
    pub fn end(mut self, ending: Ending) {
        // Without its ending, the change is listed as interrupted, and can be rolled back all the same.
        let _ = self.add([Line::End(ending)]);
    }

    /// Deletes the file of a change that has written nothing. The next change may get its number.
    pub fn discard(self) {
        // If it stays, it is listed as interrupted, and is pruned later.
        let _ = fs::remove_file(&self.path);
    }
}
