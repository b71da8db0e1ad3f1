//! Stores changes: the journal of `zk undo`, and saved plans.
//!
//! Both are files of JSON lines in one format: a header, the tree of each cell, the edits, the events of the rollout, and
//! an ending. A saved plan has no events. The files hold old and new data, so they are private.
//!
//! The journal is a directory with a file `NUMBER.jsonl` for each change. A file is only appended to. Without an ending,
//! it is in use if it is locked, and otherwise its process was interrupted.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use sha1::{Digest as _, Sha1};
use zkcells::internal::tree::TreeIdentity;
use zkcells::{Acl, Error, ErrorKind, Result};
use zkcells_os::files;
use zkcells_text::TextReader;

use crate::Fingerprint;
use crate::rollout::{Edit, EditState, Plan, Rollout, RolloutEvent, is_permanent};
use crate::rules::AclOrigin;

const FORMAT: u32 = 6;
const MAX_FILES: usize = 1000;
const MAX_BYTES: u64 = 512 << 20;
/// Changes of the last day may take more, so that a large one can be undone after the next write.
const MAX_RECENT_BYTES: u64 = 8 << 30;
const RECENT: Duration = Duration::from_secs(24 * 3600);
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3600);
/// The longest line that is read. An edit has the old and the new data of a node.
const MAX_LINE_BYTES: u64 = 1 << 30;
/// The longest first line. A wrong file is refused after that.
const MAX_HEADER_BYTES: u64 = 16 << 20;
/// What people write to turn a setting on or off. As the name of a directory, it is a mistake.
const SWITCH_WORDS: [&str; 14] = [
    "off", "no", "n", "false", "0", "none", "null", "disable", "disabled", "on", "yes", "y",
    "true", "1",
];
/// How much of the end of a file is read to find its `Line::End`, which is shorter.
const TAIL_BYTES: u64 = 64;
/// How many of the last changes are searched for interrupted ones.
const MAX_SEARCHED_CHANGES: usize = 10;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Line {
    Header(Header),
    Tree(String, Tree),
    Read(Fingerprint),
    Edit(Edit),
    Event(RolloutEvent),
    End(Ending),
}

/// The id of a change, such as `17-3fa9c1`.
///
/// The number orders the changes of one journal. The random tag keeps the id from matching another change with that
/// number, as in the journal of another machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ChangeId {
    number: u64,
    tag: u64,
}

impl fmt::Display for ChangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:06x}", self.number, self.tag)
    }
}

impl FromStr for ChangeId {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        let parts = text.split_once('-').filter(|(_, tag)| tag.len() == 6);
        let id = parts.and_then(|(number, tag)| {
            Some(ChangeId { number: number.parse().ok()?, tag: u64::from_str_radix(tag, 16).ok()? })
        });
        id.ok_or("expected the whole id of a change, such as 17-3fa9c1; see zk undo --list")
    }
}

/// The first line of a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Header {
    format: u32,
    /// The tag of its [`ChangeId`].
    tag: u64,
    /// When the change was planned, in milliseconds since 1970.
    pub time: i64,
    /// The subcommand and its paths, without data.
    pub title: String,
    /// A hash of the arguments that `title` leaves out, which tells the runs of one command from others. It may be unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arguments: Option<[u8; 20]>,
    /// What follows the header.
    pub kind: Kind,
    /// How the plan is rolled out.
    pub schedule: Schedule,
    /// The change that this one undoes.
    pub undoes: Option<ChangeId>,
    /// Whether the paths stand for the nodes in which ZooKeeper stores the quotas of these paths.
    pub is_for_quotas: bool,
    /// Whether the journal stores only the header. The change cannot be undone then, but is still listed, so that `zk
    /// undo` does not take an earlier change for the last one.
    pub no_undo: bool,
    /// Whether the plan leaves out a part of what the user has asked for.
    pub is_partial: bool,
    /// Whether the plan copies data without its ACLs, so that any value may be private.
    pub drops_acls: bool,
    /// Where the ACLs of the plan come from. A file without this field does not say what its user has asked for.
    #[serde(default = "requested")]
    pub acl_origin: AclOrigin,
}

fn requested() -> AclOrigin {
    AclOrigin::Requested
}

impl Header {
    /// Returns the header of a change that is made now, in all cells at once.
    pub fn new(title: String, kind: Kind) -> Header {
        let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let time = time.try_into().unwrap_or(i64::MAX);
        Header {
            format: FORMAT,
            tag: RandomState::new().hash_one(&title) & 0xff_ffff,
            time,
            title,
            arguments: None,
            kind,
            schedule: Schedule::default(),
            undoes: None,
            is_for_quotas: false,
            no_undo: false,
            is_partial: false,
            drops_acls: false,
            acl_origin: AclOrigin::default(),
        }
    }

    /// Returns the value of [`arguments`](Self::arguments) for these `words`.
    pub fn hash_arguments<'a>(words: impl IntoIterator<Item = &'a [u8]>) -> [u8; 20] {
        let add = |hash: Sha1, word| hash.chain_update(word).chain_update([0]);
        words.into_iter().fold(Sha1::new(), add).finalize().into()
    }

    /// Whether both changes come from the same command, though perhaps with other options.
    pub fn is_same_command(&self, other: &Header) -> bool {
        let arguments = self.arguments.zip(other.arguments);
        self.title == other.title && arguments.is_none_or(|(own, other)| own == other)
    }

    /// Whether the change is a move, a part of one, or the undo of either.
    pub fn is_move(&self) -> bool {
        matches!(self.kind, Kind::Plan { is_move: true, .. })
    }

    /// Whether the change may be undone.
    ///
    /// The copy of a move in two changes may not, and neither may the undo of a move. Undoing either would delete nodes
    /// whose other half the plan does not check, and so could delete the only copy of their data.
    pub fn allows_undo(&self) -> bool {
        match self.kind {
            Kind::Plan { is_move: true, deletes, .. } => deletes > 0 && self.undoes.is_none(),
            Kind::Plan { .. } => true,
            Kind::Irreversible => false,
        }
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
        /// How many of them delete.
        deletes: usize,
        /// Whether they are one transaction.
        is_atomic: bool,
        /// See [`Plan::is_move`].
        is_move: bool,
        /// Whether the children of `/zk` are not cells.
        is_one_tree: bool,
    },
    /// No edits, so the change cannot be undone.
    Irreversible,
}

impl Kind {
    /// Returns the kind of a file with `plan`.
    pub fn of(plan: &Plan) -> Kind {
        Kind::Plan {
            edits: plan.len(),
            deletes: plan.deletes(),
            is_atomic: plan.is_atomic(),
            is_move: plan.is_move,
            is_one_tree: plan.is_one_tree(),
        }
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
}

/// The tree on which a change to one cell was planned.
///
/// `zk undo` and `zk apply` recognize a tree by the `czxid` and `ctime` of a node that the change keeps and of its
/// ancestors. They recognize a renamed cell by its address. If an ensemble was empty before the change, only its
/// address is compared. With `--other-tree`, ACLs must still match, though only by user name if the server hides
/// password hashes.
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
    /// The ACL of the nodes that the change creates without one, if it is known.
    pub default_acl: Option<Vec<Acl>>,
}

/// How a change has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ending {
    /// All was written.
    Done,
    /// An undo has stopped midway. It is not rolled back.
    Failed,
    /// All was rolled back.
    RolledBack,
    /// Some nodes were left, because other clients have written them.
    PartlyRolledBack,
    /// It has stopped at a conflict, the outcome of a write is unknown, or its rollback has failed.
    Unfinished,
}

impl Ending {
    /// Returns the ending after a rollback with these `problems`.
    pub fn after_rolling_back<'a>(problems: impl IntoIterator<Item = &'a Error>) -> Ending {
        let mut problems = problems.into_iter().peekable();
        if problems.peek().is_none() {
            Ending::RolledBack
        } else if problems.all(is_permanent) {
            Ending::PartlyRolledBack
        } else {
            Ending::Unfinished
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
    /// Returns the change that applies `plan` now, in all cells at once and in any tree.
    pub fn new(title: String, plan: Plan) -> Change {
        let header = Header::new(title, Kind::of(&plan));
        Change { header, trees: BTreeMap::new(), reads: Vec::new(), rollout: Rollout::new(plan) }
    }

    /// Writes the change without its progress.
    ///
    /// # Errors
    ///
    /// The errors of `writer`, and of the temporary file of a large plan.
    pub fn write_to(&self, writer: &mut impl Write) -> io::Result<()> {
        write_line(writer, &Line::Header(self.header.clone()))?;
        for (cell, tree) in &self.trees {
            write_line(writer, &Line::Tree(cell.clone(), tree.clone()))?;
        }
        for read in &self.reads {
            write_line(writer, &Line::Read(read.clone()))?;
        }
        for cell in self.rollout.plan().cells() {
            cell.edits.write_to(writer)?;
        }
        writer.flush()
    }

    /// Gives the rollout the default ACLs of its trees.
    pub(crate) fn use_default_acls(&mut self) {
        for (cell, tree) in &self.trees {
            self.rollout.set_default_acl(cell, tree.default_acl.clone());
        }
    }

    /// If `event` is the restore of a node that identifies one of the trees, accepts the new node, too.
    fn follow_restore(&mut self, event: &RolloutEvent) {
        let RolloutEvent::Restored { path, old_czxid, new_czxid } = event else { return };
        for tree in self.trees.values_mut() {
            tree.identity.add_successor(path, *old_czxid, *new_czxid);
        }
    }

    /// Writes the change as the journal stores it.
    fn write_entry(&self, writer: &mut impl Write) -> io::Result<()> {
        if !self.header.no_undo {
            return self.write_to(writer);
        }
        // The arguments and the command of a check may contain secrets, too.
        let schedule = Schedule::default();
        let header =
            Header { kind: Kind::Irreversible, schedule, arguments: None, ..self.header.clone() };
        write_line(writer, &Line::Header(header))?;
        writer.flush()
    }

    /// Reads a plan that [`write_to`](Self::write_to) has saved in `path`.
    ///
    /// # Errors
    ///
    /// `Io`, and `BadData` unless the file is a whole plan that has not begun.
    pub fn open(path: &Path) -> Result<Change> {
        let file = File::open(path).map_err(|err| file_error(path, err))?;
        let mut content = Content::default();
        let mut has_begun = false;
        // An editor may have changed the encoding, or dropped the last line end.
        let text = TextReader::new(BufReader::new(file)).chain(&b"\n"[..]);
        read_lines(text, path, |line| has_begun |= content.add(line).is_some())?;
        content.into_change(EditState::Pending).filter(|_| !has_begun).ok_or_else(|| damaged(path))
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
    Error::new("", path.display().to_string(), ErrorKind::BadData).with_detail(
        "it is not a plan, is incomplete, or is from another version of zk; make the plan again",
    )
}

/// The directory of the journal.
///
/// It keeps up to 1,000 changes, 512 MiB or 30 days. Changes from the last day may exceed that size, up to 8 GiB; a
/// change above 8 GiB is kept only until the next one. A plan that needs a confirmation is synced to disk before its
/// first write. A power loss can drop other plans.
///
/// So that routine writes do not evict them, changes that delete have a second budget of that size, and changes that
/// delete several nodes have a third.
///
/// A failed rollout is rolled back even if the journal is off.
#[derive(Clone, Debug)]
pub struct Journal(PathBuf);

/// The header and the ending of a file.
#[derive(Debug)]
pub struct Listed {
    /// The id of the change.
    pub id: ChangeId,
    /// Its first line.
    pub header: Header,
    /// `None` if it is running or was interrupted.
    pub ending: Option<Ending>,
    /// Whether a process is working on it.
    pub is_running: bool,
}

impl Listed {
    /// Whether the change has left out a part of its work, or has stopped midway and was not rolled back completely.
    pub fn is_unfinished(&self) -> bool {
        match self.ending {
            Some(Ending::Done) => self.header.is_partial,
            ending => ending != Some(Ending::RolledBack),
        }
    }
}

impl Journal {
    /// Returns the journal of this user, or `None` if it is turned off.
    ///
    /// It reads `ZK_JOURNAL`, `XDG_STATE_HOME`, `LOCALAPPDATA` and `HOME`, in this order.
    ///
    /// # Errors
    ///
    /// `Io` if the user has no home directory. `Config` if `ZK_JOURNAL` starts with `~` or `$`, or looks like another switch
    /// than `off`.
    pub fn from_env() -> Result<Option<Journal>> {
        let variable =
            |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        if let Some(directory) = variable("ZK_JOURNAL") {
            let text = directory.to_string_lossy();
            let word = text.trim().trim_matches(['"', '\'']).trim_end_matches('/').to_lowercase();
            let why = match &*text {
                "off" => return Ok(None),
                _ if word.starts_with(['~', '$']) => {
                    "no shell has expanded its ~ or $; write the whole path"
                }
                _ if SWITCH_WORDS.contains(&&*word) => {
                    "expected off, or a directory such as ./journal"
                }
                _ => return Ok(Some(Journal(directory))),
            };
            return Err(Error::new("", "ZK_JOURNAL", ErrorKind::Config).with_detail(why));
        }
        let state = variable("XDG_STATE_HOME")
            .filter(|state| !state.to_string_lossy().starts_with(['~', '$']))
            .or_else(|| variable("LOCALAPPDATA"))
            .or_else(|| Some(std::env::home_dir()?.join(".local/state")))
            .ok_or_else(|| {
                Error::new("", "the journal", ErrorKind::Io)
                    .with_detail("there is no home directory")
            })?;
        Ok(Some(Journal(state.join("zkcells/journal"))))
    }

    fn path(&self, number: u64) -> PathBuf {
        self.0.join(format!("{number}.jsonl"))
    }

    /// Returns the changes, newest first.
    ///
    /// # Errors
    ///
    /// `Io`, also if other users may write to the directory.
    pub fn changes(&self) -> Result<impl Iterator<Item = Listed>> {
        Ok(self.numbers()?.into_iter().filter_map(move |number| self.list(number)))
    }

    /// Returns the change `id`, if it is in this journal.
    pub fn find(&self, id: ChangeId) -> Option<Listed> {
        self.list(id.number).filter(|listed| listed.id == id)
    }

    fn numbers(&self) -> Result<Vec<u64>> {
        let failed = |err| file_error(&self.0, err);
        let files = match fs::read_dir(&self.0) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files.map_err(failed)?,
        };
        // A file has writes that `zk undo` would carry out.
        if files::others_may_write(&fs::metadata(&self.0).map_err(failed)?) {
            return Err(failed(io::Error::other(
                "other users may write to this directory; use chmod 700",
            )));
        }
        let number = |name: &str| name.strip_suffix(".jsonl")?.parse().ok();
        let mut numbers: Vec<u64> =
            files.flatten().filter_map(|file| number(file.file_name().to_str()?)).collect();
        numbers.sort_unstable_by(|one, other| other.cmp(one));
        Ok(numbers)
    }

    /// Returns the journal of [`from_env`](Self::from_env), and creates its directory if that is missing.
    pub(crate) fn create() -> Result<Option<Journal>> {
        let journal = Journal::from_env()?;
        if let Some(Journal(directory)) = &journal {
            files::create_private_dirs(directory).map_err(|err| file_error(directory, err))?;
        }
        Ok(journal)
    }

    /// Stores `change` as the next one, and deletes the oldest ones beyond the limits.
    ///
    /// # Errors
    ///
    /// `Io`. The change is then not in the journal.
    pub(crate) fn begin(&self, change: &Change) -> Result<JournalFile> {
        let failed = |err| file_error(&self.0, err);
        let numbers = self.numbers()?;
        let mut number = numbers.first().map_or(1, |last| last.saturating_add(1));
        let file = loop {
            match files::options_with_mode(0o600)
                .append(true)
                .create_new(true)
                .open(self.path(number))
            {
                Err(err) if err.kind() == io::ErrorKind::AlreadyExists && number < u64::MAX => {
                    number += 1
                }
                file => break file.map_err(failed)?,
            }
        };
        let locked = files::lock(&file);
        self.prune(&numbers);
        let id = ChangeId { number, tag: change.header.tag };
        let kind = if change.header.no_undo { Kind::Irreversible } else { change.header.kind };
        let mut file = JournalFile::new(id, kind, self.path(number), file);
        match locked.and_then(|()| change.write_entry(&mut file.writer)) {
            Ok(()) => Ok(file),
            Err(err) => {
                file.discard();
                Err(failed(err))
            }
        }
    }

    /// Deletes the changes that are too old, or fit into none of the budgets of [`Journal`]. `numbers` is newest first.
    fn prune(&self, numbers: &[u64]) {
        /// Room for the changes that have at least `min_deletes`, and how much of it is used.
        struct Budget {
            min_deletes: usize,
            files: usize,
            bytes: u64,
        }
        let mut budgets = [
            // This one already has the new change.
            Budget { min_deletes: 0, files: 1, bytes: 0 },
            Budget { min_deletes: 1, files: 0, bytes: 0 },
            Budget { min_deletes: 2, files: 0, bytes: 0 },
        ];
        for number in numbers {
            let path = self.path(*number);
            let Ok(metadata) = fs::metadata(&path) else { continue };
            let age =
                metadata.modified().ok().and_then(|time| time.elapsed().ok()).unwrap_or_default();
            let max_bytes = if age < RECENT { MAX_RECENT_BYTES } else { MAX_BYTES };
            let has_deletes = |min: usize| {
                let kind = || self.list(*number).map(|listed| listed.header.kind);
                min == 0 || matches!(kind(), Some(Kind::Plan { deletes, .. }) if deletes >= min)
            };
            // Each budget demands more deletes than the one before, so only the first with room need be tried.
            let with_room = budgets
                .iter_mut()
                .find(|it| it.files < MAX_FILES && it.bytes + metadata.len() <= max_bytes);
            if let Some(budget) = with_room
                && age <= MAX_AGE
                && has_deletes(budget.min_deletes)
            {
                budget.files += 1;
                budget.bytes += metadata.len();
            } else if is_unused_change(&path).unwrap_or(false) {
                // The next change tries again.
                let _ = fs::remove_file(&path);
            }
        }
    }

    /// Reads the header and the ending of a file. Returns `None` if it has no header of this format.
    fn list(&self, number: u64) -> Option<Listed> {
        let mut file = File::open(self.path(number)).ok()?;
        let first = BufReader::new(&file).lines().next()?.ok()?;
        let Line::Header(header @ Header { format: FORMAT, .. }) =
            serde_json::from_str(&first).ok()?
        else {
            return None;
        };
        let length = file.metadata().ok()?.len();
        let mut tail = Vec::new();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))
            .and_then(|_| file.read_to_end(&mut tail))
            .ok()?;
        let ending = match String::from_utf8_lossy(&tail).lines().last().map(serde_json::from_str) {
            Some(Ok(Line::End(ending))) => Some(ending),
            _ => None,
        };
        let is_running = ending.is_none() && !files::try_lock(&file).unwrap_or(true);
        Some(Listed { id: ChangeId { number, tag: header.tag }, header, ending, is_running })
    }

    /// Returns the recent interrupted changes that can be undone, except for undos and changes that were run again since.
    pub fn interrupted(&self) -> impl Iterator<Item = Listed> {
        let mut finished = Vec::new();
        self.changes().into_iter().flatten().take(MAX_SEARCHED_CHANGES).filter(move |it| {
            if it.ending == Some(Ending::Done) {
                finished.push(it.header.title.clone());
            }
            let is_undoable = it.header.allows_undo() && it.header.undoes.is_none();
            is_undoable
                && it.ending.is_none()
                && !it.is_running
                && !finished.contains(&it.header.title)
        })
    }

    /// Reads the change `id` as it is now, even if it is running.
    ///
    /// # Errors
    ///
    /// `Io`, and `BadData` if a crash has cut its plan.
    pub fn read(&self, id: ChangeId) -> Result<Change> {
        let path = self.path(id.number);
        let file = File::open(&path).map_err(|err| file_error(&path, err))?;
        Ok(read_change(&file, &path)?.0)
    }

    /// Reads and locks the change `id`.
    ///
    /// # Errors
    ///
    /// `Io`, `BadData`, and `Contended` if the change is running.
    pub fn load(&self, id: ChangeId) -> Result<(Change, JournalFile)> {
        let path = self.path(id.number);
        let failed = |err| file_error(&path, err);
        let file = File::options().read(true).append(true).open(&path).map_err(failed)?;
        if !files::try_lock(&file).map_err(failed)? {
            let why = format!("change {id} is still running; wait for it, or interrupt it");
            return Err(Error::from(ErrorKind::Contended).with_detail(why));
        }
        let (mut change, length) = read_change(&file, &path)?;
        // A crash may have cut the last event.
        file.set_len(length).map_err(failed)?;
        change.use_default_acls();
        let later: Vec<_> = self.changes()?.take_while(|later| later.id > id).collect();
        for later in later.iter().rev() {
            self.follow_restores(later, &mut change);
        }
        let file = JournalFile::new(id, change.header.kind, path, file);
        Ok((change, file))
    }

    /// Lets the `earlier` change recognize its trees by the nodes that `listed` has restored, as an undo or in its rollback.
    fn follow_restores(&self, listed: &Listed, earlier: &mut Change) {
        let path = self.path(listed.id.number);
        let may_restore = listed.header.undoes.is_some() || listed.ending != Some(Ending::Done);
        let Some(file) = File::open(&path).ok().filter(|_| may_restore) else { return };
        // Without these events, an undo may need `--other-tree`.
        let _ = read_lines(BufReader::new(&file), &path, |line| {
            if let Line::Event(event) = line {
                earlier.follow_restore(&event);
            }
        });
    }
}

/// Reads a change with its progress from the `file` at `path`. Also returns the length of its whole lines.
fn read_change(file: &File, path: &Path) -> Result<(Change, u64)> {
    let mut content = Content::default();
    let mut change = None;
    let length = read_lines(BufReader::new(file), path, |line| {
        // The events follow the edits, so the plan is complete at the first event. Each event is replayed as it is
        // read, because there may be too many to keep in memory.
        let Some(event) = content.add(line) else { return };
        change =
            change.take().or_else(|| std::mem::take(&mut content).into_change(EditState::Unknown));
        if let Some(change) = &mut change {
            change.follow_restore(&event);
            change.rollout.replay(&event);
        }
    })?;
    let change =
            change.or_else(|| content.into_change(EditState::Unknown)).ok_or_else(|| {
                damaged(path).with_detail(
                    "a crash has cut its plan, so it cannot be undone; check its nodes, or name an earlier change by its id",
                )
            })?;
    Ok((change, length))
}

/// Whether the file `path` is a change that no process works on. `ZK_JOURNAL` may name a directory with other files.
fn is_unused_change(path: &Path) -> io::Result<bool> {
    const START: &[u8] = br#"{"header":{"format":"#;
    let file = File::open(path)?;
    let mut start = Vec::new();
    (&file).take(START.len() as u64).read_to_end(&mut start)?;
    // A kill may have cut the header.
    Ok(START.starts_with(&start) && files::try_lock(&file)?)
}

/// Passes the whole lines of the file `path` to `add`. Returns their length.
fn read_lines(mut reader: impl BufRead, path: &Path, mut add: impl FnMut(Line)) -> Result<u64> {
    let mut limit = MAX_HEADER_BYTES;
    let mut line = Vec::new();
    let mut length = 0;
    let mut has_edits = false;
    loop {
        line.clear();
        let read = (&mut reader).take(limit).read_until(b'\n', &mut line);
        read.map_err(|err| file_error(path, err))?;
        if !line.ends_with(b"\n") {
            return Ok(length);
        }
        length += line.len() as u64;
        match serde_json::from_slice(&line) {
            Ok(parsed) => {
                limit = MAX_LINE_BYTES;
                has_edits |= matches!(parsed, Line::Edit(_));
                add(parsed);
            }
            // The header shows if an edit is missing, and an undo can do without an event.
            Err(_) if has_edits || line.trim_ascii().is_empty() => {}
            Err(_) => return Err(damaged(path)),
        }
    }
}

/// The lines of a file before its events.
#[derive(Default)]
struct Content {
    header: Option<Header>,
    trees: BTreeMap<String, Tree>,
    reads: Vec<Fingerprint>,
    plan: Plan,
    /// The edits if they are one transaction.
    transaction: Vec<Edit>,
}

impl Content {
    /// Adds `line`, or returns its event.
    fn add(&mut self, line: Line) -> Option<RolloutEvent> {
        let is_atomic = matches!(self.kind(), Some(Kind::Plan { is_atomic: true, .. }));
        match line {
            Line::Header(header) => {
                if matches!(header.kind, Kind::Plan { is_one_tree: true, .. }) {
                    self.plan.merge_cells();
                }
                self.header = Some(header).filter(|it| it.format == FORMAT);
            }
            Line::Tree(cell, tree) => {
                self.trees.insert(cell, tree);
            }
            Line::Read(read) => self.reads.push(read),
            Line::Edit(edit) if is_atomic => self.transaction.push(edit),
            Line::Edit(edit) => self.plan.push(edit),
            Line::Event(event) => return Some(event),
            Line::End(_) => {}
        }
        None
    }

    fn kind(&self) -> Option<Kind> {
        self.header.as_ref().map(|header| header.kind)
    }

    fn is_whole_plan(&self) -> bool {
        let count = self.plan.len() + self.transaction.len();
        matches!(self.kind(), Some(Kind::Plan { edits, .. }) if edits == count)
    }

    /// Returns the change, whose edits have `state`, if its plan is whole.
    fn into_change(self, state: EditState) -> Option<Change> {
        let is_whole = self.is_whole_plan();
        let header = self.header.filter(|_| is_whole)?;
        let mut plan = match header.kind {
            Kind::Plan { is_atomic: true, .. } => Plan::transaction(self.transaction),
            _ => self.plan,
        };
        plan.is_move = header.is_move();
        plan.put_first(&header.schedule.first);
        let rollout = Rollout::with_state(plan, state);
        Some(Change { header, trees: self.trees, reads: self.reads, rollout })
    }
}

/// The locked file of one change.
///
/// Each method hands its line to the system, so that it survives the death of this process. Errors are ignored,
/// because an undo takes a missing event as a possible write.
#[derive(Debug)]
pub struct JournalFile {
    /// The id of the change.
    pub id: ChangeId,
    /// Which edits the file has.
    pub kind: Kind,
    path: PathBuf,
    writer: BufWriter<File>,
    /// Whether a write has failed. It may have cut a line, which the next line would continue.
    has_failed: bool,
}

impl JournalFile {
    fn new(id: ChangeId, kind: Kind, path: PathBuf, file: File) -> Self {
        JournalFile { id, kind, path, writer: BufWriter::new(file), has_failed: false }
    }

    fn add(&mut self, line: Line) {
        if !self.has_failed {
            self.has_failed =
                write_line(&mut self.writer, &line).and_then(|()| self.writer.flush()).is_err();
        }
    }

    /// Waits until the lines so far would survive a power loss.
    pub(crate) fn sync(&self) -> Result<()> {
        self.writer.get_ref().sync_all().map_err(|err| file_error(&self.path, err))
    }

    /// Adds `event`, unless the file has no edits.
    pub fn add_event(&mut self, event: &RolloutEvent) {
        if self.kind != Kind::Irreversible {
            self.add(Line::Event(event.clone()));
        }
    }

    /// Adds the ending, and unlocks the file.
    pub fn end(mut self, ending: Ending) {
        self.add(Line::End(ending));
    }

    /// Deletes the file of a change that has written nothing. The next change may get its number.
    pub(crate) fn discard(self) {
        // If it stays, it is listed as interrupted, and is pruned later.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_stays_readable_if_the_disk_recovers_after_a_cut_line() {
        let directory = tempfile::tempdir().unwrap();
        let journal = Journal(directory.path().join("journal"));
        files::create_private_dirs(&journal.0).unwrap();
        let mut file = journal.begin(&Change::new("rm".into(), Plan::default())).unwrap();
        let id = file.id;
        let read_only = File::open(&file.path).unwrap();
        let writable = std::mem::replace(file.writer.get_mut(), read_only);
        let edits = (0..100_000).collect();
        file.add_event(&RolloutEvent::Edits { cell: 0, edits, state: EditState::Applied });
        assert!(file.has_failed);
        *file.writer.get_mut() = writable;
        file.end(Ending::Unfinished);
        journal.load(id).unwrap();
    }
}
