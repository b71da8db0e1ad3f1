//! `Edits`: a list of edits of any length, in bounded memory.
//!
//! The list is divided into pages. The last page is in memory, and the others are in a temporary file, as the same lines
//! that the journal and saved plans have.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use zkcells::{Acl, Error, ErrorKind, Result, ZkPath};

use super::{Edit, EditKind};

/// A page is full with this many edits, or with this many bytes.
const PAGE_EDITS: usize = if cfg!(test) { 4 } else { 8192 };
const PAGE_BYTES: usize = 4 << 20;

/// The temporary file, while any list has pages in it. One file for each cell would exceed the limit on open files.
static SPOOL: Mutex<Weak<Mutex<File>>> = Mutex::new(Weak::new());

/// A line of a page.
#[derive(Serialize, Deserialize)]
struct Line<E> {
    edit: E,
}

/// A page in the temporary file.
#[derive(Clone, Debug)]
struct SpooledPage {
    file: Arc<Mutex<File>>,
    offset: u64,
    bytes: usize,
    edits: usize,
    /// If the page has only creates, the deepest node whose subtree has all of them.
    created_in: Option<ZkPath>,
}

impl SpooledPage {
    fn write(edits: &[Edit]) -> io::Result<Self> {
        let mut lines = Vec::new();
        write_lines(edits, &mut lines)?;
        let file = open_spool()?;
        let mut locked = file.lock();
        let offset = locked.seek(SeekFrom::End(0))?;
        locked.write_all(&lines)?;
        drop(locked);
        let created_in = subtree_of_creates(edits);
        Ok(SpooledPage { file, offset, bytes: lines.len(), edits: edits.len(), created_in })
    }

    fn lines(&self) -> io::Result<Vec<u8>> {
        let mut lines = vec![0; self.bytes];
        let mut file = self.file.lock();
        file.seek(SeekFrom::Start(self.offset))?;
        file.read_exact(&mut lines)?;
        Ok(lines)
    }

    fn read(&self) -> io::Result<Vec<Edit>> {
        let lines = self.lines()?;
        let lines = serde_json::Deserializer::from_slice(&lines).into_iter::<Line<Edit>>();
        lines.map(|line| Ok(line?.edit)).collect()
    }
}

fn subtree_of_creates(edits: &[Edit]) -> Option<ZkPath> {
    let mut top = edits.first()?.path().clone();
    for edit in edits {
        let Edit::Create(node) = edit else { return None };
        while !node.path.is_in(&top) {
            top = top.parent()?;
        }
    }
    Some(top)
}

fn open_spool() -> io::Result<Arc<Mutex<File>>> {
    let mut spool = SPOOL.lock();
    if let Some(file) = spool.upgrade() {
        return Ok(file);
    }
    let file = Arc::new(Mutex::new(tempfile::tempfile()?));
    *spool = Arc::downgrade(&file);
    Ok(file)
}

fn write_lines(edits: &[Edit], writer: &mut impl Write) -> io::Result<()> {
    for edit in edits {
        serde_json::to_writer(&mut *writer, &Line { edit })?;
        writer.write_all(b"\n")?;
    }
    Ok(())
}

fn spool_error(err: io::Error) -> Error {
    Error::new("", std::env::temp_dir().display().to_string(), ErrorKind::Io).with_detail(format!(
        "{err}; a large plan needs a temporary file, so set TMPDIR to a directory with room"
    ))
}

/// Consecutive edits of a list.
#[derive(Debug)]
pub struct Page {
    /// The position of the first edit in the list.
    pub start: usize,
    /// The edits.
    pub edits: Vec<Edit>,
}

impl Page {
    /// Returns each edit with its position in the list.
    pub fn numbered(&self) -> impl DoubleEndedIterator<Item = (usize, &Edit)> {
        (self.start..self.start + self.edits.len()).zip(&self.edits)
    }
}

/// The edits of one cell. Reading them fails with `Io` if the temporary file could not be written or read.
///
/// There may be any number. Beyond 8,192 edits or 4 MiB, they go to a file in `$TMPDIR`, which holds the old and new
/// data in Base64, plus about 200 bytes per node. Each edit also takes tens of bytes of memory, or more when `zk` plans
/// wildcards, `acl -R` or `unzip`.
#[derive(Clone, Debug, Default)]
pub struct Edits {
    spooled: Vec<SpooledPage>,
    last_page: Vec<Edit>,
    last_page_bytes: usize,
    counts: BTreeMap<&'static str, usize>,
    /// How many nodes are deleted without an edit of their own.
    descendants: usize,
    /// Whether a create was added without an ACL.
    lacks_acl: bool,
    /// The nodes that sequential creates have made, by position.
    created_paths: HashMap<usize, ZkPath>,
    /// Why a page is missing.
    failure: Option<Error>,
}

impl Edits {
    /// Returns `edits` as one page, however many they are.
    pub(super) fn in_memory(edits: Vec<Edit>) -> Edits {
        let mut list = Edits::default();
        for edit in edits {
            list.push_to_last_page(edit);
        }
        list
    }

    pub(super) fn push(&mut self, edit: Edit) {
        if self.last_page.len() >= PAGE_EDITS || self.last_page_bytes >= PAGE_BYTES {
            self.spool_last_page();
        }
        self.push_to_last_page(edit);
    }

    fn push_to_last_page(&mut self, edit: Edit) {
        *self.counts.entry(edit.name()).or_default() += 1;
        self.descendants += edit.descendants();
        self.lacks_acl |= edit.new_acl().is_some_and(<[Acl]>::is_empty);
        self.last_page_bytes += edit.size();
        self.last_page.push(edit);
    }

    fn spool_last_page(&mut self) {
        let edits = std::mem::take(&mut self.last_page);
        self.last_page_bytes = 0;
        if edits.is_empty() || self.failure.is_some() {
            return;
        }
        match SpooledPage::write(&edits) {
            Ok(page) => self.spooled.push(page),
            Err(err) => self.failure = Some(spool_error(err)),
        }
    }

    pub(super) fn append(&mut self, mut other: Edits) {
        if !other.is_paged() {
            return other.last_page.into_iter().for_each(|edit| self.push(edit));
        }
        self.spool_last_page();
        self.spooled.append(&mut other.spooled);
        self.last_page = other.last_page;
        self.last_page_bytes = other.last_page_bytes;
        self.failure = self.failure.take().or(other.failure);
        self.descendants += other.descendants;
        self.lacks_acl |= other.lacks_acl;
        for (name, count) in other.counts {
            *self.counts.entry(name).or_default() += count;
        }
    }

    /// Returns the number of edits.
    pub fn len(&self) -> usize {
        self.counts.values().sum()
    }

    /// Whether there is no edit.
    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Returns the number of edits of each [name](Edit::name).
    pub fn counts(&self) -> &BTreeMap<&'static str, usize> {
        &self.counts
    }

    pub(super) fn count(&self, kind: EditKind) -> usize {
        self.counts.get(kind.name()).copied().unwrap_or(0)
    }

    pub(crate) fn has(&self, kind: EditKind) -> bool {
        self.count(kind) > 0
    }

    /// Like [`counts`](Self::counts), but the delete of a subtree counts as all its nodes.
    pub fn node_counts(&self) -> BTreeMap<&'static str, usize> {
        let mut counts = self.counts.clone();
        counts.entry(EditKind::Delete.name()).and_modify(|count| *count += self.descendants);
        counts
    }

    /// Whether the edits are too many for one page.
    pub fn is_paged(&self) -> bool {
        !self.spooled.is_empty() || self.failure.is_some()
    }

    /// Returns the edits, unless they are [paged](Self::is_paged).
    pub(super) fn only_page(&mut self) -> Option<&mut [Edit]> {
        (!self.is_paged()).then_some(&mut self.last_page)
    }

    pub(crate) fn has_create_without_acl(&self) -> bool {
        self.lacks_acl
    }

    /// Gives each create that has no ACL the result of `acl_of`.
    pub(crate) fn fill_acls(&mut self, acl_of: impl Fn(&ZkPath) -> Result<Vec<Acl>>) -> Result<()> {
        if let Some(page) = self.only_page() {
            return page.iter_mut().try_for_each(|edit| edit.fill_acl(&acl_of));
        }
        let mut filled = Edits::default();
        for edit in self.iter() {
            let mut edit = edit?;
            edit.fill_acl(&acl_of)?;
            filled.push(edit);
        }
        *self = filled;
        Ok(())
    }

    /// Makes the sequential create at `position` the create of the node `path`.
    pub(super) fn set_created_path(&mut self, position: usize, path: ZkPath) {
        self.created_paths.insert(position, path);
    }

    /// Returns an item for each page: the subtree of its edits, if it is in the temporary file and has only creates.
    pub(super) fn created_subtrees(&self) -> impl Iterator<Item = Option<&ZkPath>> {
        self.spooled.iter().map(|page| page.created_in.as_ref()).chain([None])
    }

    pub(super) fn page(&self, number: usize) -> Result<Page> {
        self.failure.clone().map_or(Ok(()), Err)?;
        let start = self.spooled.iter().take(number).map(|page| page.edits).sum();
        let mut edits = match self.spooled.get(number) {
            Some(page) => page.read().map_err(spool_error)?,
            None => self.last_page.clone(),
        };
        for (position, edit) in (start..).zip(&mut edits) {
            if let Some(path) = self.created_paths.get(&position) {
                edit.set_created_path(path);
            }
        }
        Ok(Page { start, edits })
    }

    /// Reads one page at a time.
    pub fn pages(&self) -> impl DoubleEndedIterator<Item = Result<Page>> + Send {
        (0..=self.spooled.len()).map(|number| self.page(number))
    }

    /// Returns all edits in order.
    pub fn iter(&self) -> impl Iterator<Item = Result<Edit>> + Send {
        self.pages().flat_map(edits_of)
    }

    /// Returns all edits except creates. That is faster than a filter, because it skips whole pages.
    pub(crate) fn without_creates(&self) -> impl Iterator<Item = Result<Edit>> + Send {
        let is_needed =
            |number: &usize| self.spooled.get(*number).is_none_or(|page| page.created_in.is_none());
        let pages = (0..=self.spooled.len()).filter(is_needed).map(|number| self.page(number));
        pages.flat_map(edits_of).filter(|edit| !matches!(edit, Ok(Edit::Create(_))))
    }

    /// Writes one line for each edit.
    pub(crate) fn write_to(&self, writer: &mut impl Write) -> io::Result<()> {
        self.failure.clone().map_or(Ok(()), |err| Err(io::Error::other(err)))?;
        for page in &self.spooled {
            writer.write_all(&page.lines()?)?;
        }
        write_lines(&self.last_page, writer)
    }
}

fn edits_of(page: Result<Page>) -> Vec<Result<Edit>> {
    match page {
        Ok(page) => page.edits.into_iter().map(Ok).collect(),
        Err(err) => vec![Err(err)],
    }
}
