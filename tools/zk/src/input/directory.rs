//! Directories of files as trees of nodes, in the layout of `solr zk cp -r`.
//!
//! A node without children is a file. A node with children is a directory, and its own data is in the file
//! `zknode.data`; without that file, it states no data. Symbolic links below the top are never followed, except for the
//! one of a Kubernetes volume. `.git` is never read or written.
//!
//! The top may have a file `zknode.acls` with ACLs, and a directory `zknode.cells` with a directory for each cell that
//! has files of its own.
//!
//! The *top* is the directory or file that the user has named. If it is a part of a larger tree, the directories above
//! it are its *outer* directories, and their `zknode.acls` applies unless the top has its own.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use zkcells::internal::tree::Scope;
use zkcells::tree::{Entry, ScanOptions, depth_first};
use zkcells::{Acl, Cells, Error, ErrorKind, Stat, ZkPath, null};
use zkcells_change::openness::is_open;
use zkcells_data::sources::{EntryStream, Source};
use zkcells_text::file_names::{ACL_FILE, CELLS_DIRECTORY, DATA_FILE, is_special};
use zkcells_text::{TextReader, acl_lines};

use super::new_file::{self, Readers, file_error};
use crate::context::Context;
use crate::sys::directory::{FoldedNames, OpenDirectory, is_in_the_way, is_plain_name, open_plain};

/// The size limit of `zknode.acls`: ten million lines, more than a server has nodes.
const MAX_ACL_FILE_BYTES: u64 = 1 << 30;
/// The link to the current files of a mounted ConfigMap or Secret. The visible names are links through it.
const VOLUME_LINK: &str = "..data";
/// More symbolic links than any system follows in one path.
const MAX_LINKS: usize = 64;

/// Each node and the file with its data, in the order of `walk`.
type Listing = Vec<(ZkPath, Option<PathBuf>)>;

/// The ACLs of subtrees, by their tops.
type StatedAcls = HashMap<ZkPath, Vec<Acl>>;

pub(crate) fn is_git(name: &str) -> bool {
    name.eq_ignore_ascii_case(".git")
}

/// A directory or a single file as a [`Source`]. It is listed once, and files are read when they are needed.
#[derive(Clone)]
pub(crate) struct Directory {
    scope: Scope,
    nodes: Listing,
    /// The nodes of the cells that have their own directory.
    cells: std::sync::Arc<BTreeMap<String, Listing>>,
    acls: StatedAcls,
    /// The nodes whose files cannot be used. They only matter if they are not excluded.
    problems: Vec<(ZkPath, Error)>,
    max_bytes: usize,
}

/// Returns the directories above `top`, up to the top of its Git repository.
fn outer_directories(top: &Path) -> impl Iterator<Item = &Path> {
    let inner = top.ancestors().take_while(|it| it.is_symlink() || !it.join(".git").exists());
    inner.filter_map(Path::parent)
}

/// Fails if `top` is a subdirectory of a tree with files for single cells, which a copy of `top` would overwrite.
pub(crate) fn check_outer_cells(top: &Path) -> Result<(), Error> {
    let real = top.canonicalize().map_err(|err| file_error(top, err))?;
    let mut folders = outer_directories(&real).map(|outer| outer.join(CELLS_DIRECTORY));
    let Some(folder) = folders.find(|it| real.is_dir() && it.is_dir() && !real.starts_with(it))
    else {
        return Ok(());
    };
    let why =
        format!("{} may override its files; use the directory that contains it", folder.display());
    Err(Error::new("", top.to_string_lossy(), ErrorKind::BadArguments).with_detail(why))
}

/// Returns the ACL file of the tree that `top` is a part of, and the path of `top/rest` in it.
///
/// It fails for the file of another user, as in a shared directory.
fn outer_acl_file(top: &Path, rest: &Path) -> Result<Option<(PathBuf, Vec<String>)>, Error> {
    for outer in outer_directories(top) {
        let file = outer.join(ACL_FILE);
        let Ok(metadata) = file.symlink_metadata() else { continue };
        if !top.metadata().is_ok_and(|top| zkcells_os::files::have_same_owner(&top, &metadata)) {
            let why = "it may state ACLs of the source, but has another owner; give both the same owner, or add a zknode.acls to the source";
            return Err(unusable(&file, why));
        }
        let names = top.iter().skip(outer.iter().count()).chain(rest);
        let mut names: Vec<_> = names.map(|name| name.to_string_lossy().into_owned()).collect();
        // The directory of a cell stands for the top.
        if names.len() >= 2 && names.first().is_some_and(|name| name == CELLS_DIRECTORY) {
            names.drain(..2);
        }
        return Ok(Some((file, names)));
    }
    Ok(None)
}

/// Returns each symbolic link that is followed to reach `file`, with the rest of the path after it.
fn links_to(file: &Path) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let mut links = Vec::new();
    let mut path = std::path::absolute(file)?;
    while links.len() < MAX_LINKS {
        // A trailing slash would hide a link.
        path = path.components().collect();
        let Some(link) = path.ancestors().filter(|it| it.is_symlink()).last() else {
            return Ok(links);
        };
        let parent = link.parent().unwrap_or(link).canonicalize()?;
        let rest: PathBuf = path.iter().skip(link.iter().count()).collect();
        let link = parent.join(link.file_name().unwrap_or_default());
        path = parent.join(fs::read_link(&link)?).join(&rest);
        links.push((link, rest));
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

/// Returns the ACL that the tree around `file` states for it, if any.
pub(crate) fn stated_acl(file: &Path, max_bytes: usize) -> Result<Option<Vec<Acl>>, Error> {
    // A pipe or an unnamed file, such as `/dev/stdin`, is in no tree.
    if file.canonicalize().is_err() {
        return Ok(None);
    }
    let mut directory = Directory::open(file, max_bytes)?;
    Ok(directory.acls.remove(&directory.scope.top()))
}

/// Whether the tree of the ACL file `file` has the path `names`, in common or in one cell.
fn exists_in_tree_of(file: &Path, names: &[&str]) -> bool {
    let top = file.with_file_name("");
    let cells = fs::read_dir(top.join(CELLS_DIRECTORY)).into_iter().flatten().flatten();
    let mut tops = cells.map(|cell| cell.path()).chain([top]);
    tops.any(|top| top.join(PathBuf::from_iter(names)).exists())
}

/// Parses an entry of an ACL file. A hidden hash is accepted; its nodes are then copied only with `--no-acl`.
fn parse_acl_entry(text: &str) -> Result<Acl, Error> {
    match text.strip_prefix("digest:").and_then(|rest| rest.rsplit_once(":x:")) {
        Some((user, letters)) => {
            let perms = format!("world:anyone:{letters}").parse::<Acl>()?.perms;
            Ok(Acl::new(perms, "digest", format!("{user}:x")))
        }
        None => text.parse(),
    }
}

fn parse_acl(entries: &str) -> Result<Vec<Acl>, String> {
    let acl: Result<Vec<Acl>, Error> = acl_lines::split_entries(entries.trim())
        .iter()
        .map(|entry| parse_acl_entry(entry))
        .collect();
    let acl = acl.map_err(|err| err.detail().unwrap_or_default().to_owned())?;
    if acl.iter().any(|entry| {
        entry.scheme == "auth" || (entry.scheme == "digest" && !entry.id.contains(':'))
    }) {
        return Err("name each user with a hash, as zk acl get prints it".into());
    }
    Ok(acl)
}

/// Whether the entries in `text` match `acl`. A hidden hash in `acl` matches any hash of its user.
fn states_acl(text: &str, acl: &[Acl]) -> bool {
    let is_same = |(stated, entry): (&Acl, &Acl)| {
        stated == entry
            || (entry.is_hidden() && stated.perms == entry.perms && stated.is_same_identity(entry))
    };
    parse_acl(text).is_ok_and(|it| it.len() == acl.len() && it.iter().zip(acl).all(is_same))
}

impl Directory {
    /// Whether `subpath` is a file of any cell, even an unusable one, or Git's directory, which is never a node.
    pub(crate) fn has_file(&self, subpath: &ZkPath) -> bool {
        let is_subpath = |path: &ZkPath| path.components().skip(1).eq(subpath.components());
        let listed = self.cells.values().flatten().chain(&self.nodes).map(|(path, _)| path);
        let unusable = self.problems.iter().map(|(path, _)| path);
        is_git(subpath.name()) || listed.chain(unusable).any(is_subpath)
    }

    /// Lists `top`. Its nodes are below `/NAME`, and hold at most `max_bytes` bytes.
    pub(crate) fn open(top: &Path, max_bytes: usize) -> Result<Directory, Error> {
        let real = top.canonicalize().map_err(|err| file_error(top, err))?;
        let name = real.file_name().and_then(|name| ZkPath::root().join(name.to_str()?).ok());
        let root = name.unwrap_or_else(|| ZkPath::root().child("dir"));
        let links = links_to(top).map_err(|err| file_error(top, err))?;
        let volume = volume_files(&real);
        let top = volume.as_deref().unwrap_or(top);
        let scope = Scope::new([root.clone()]);
        let mut directory = Directory {
            scope,
            nodes: Vec::new(),
            cells: Default::default(),
            acls: HashMap::new(),
            problems: Vec::new(),
            max_bytes,
        };
        directory.nodes =
            directory.list_tree(&root, if top.is_symlink() { real.clone() } else { top.into() });
        let mut cells = BTreeMap::new();
        let folder = top.join(CELLS_DIRECTORY);
        if let Ok(metadata) = folder.symlink_metadata() {
            let why = "it must be a directory with a directory for each cell";
            if !metadata.is_dir() {
                return Err(unusable(&folder, why));
            }
            for cell in fs::read_dir(&folder).map_err(|err| file_error(&folder, err))? {
                let cell = cell.map_err(|err| file_error(&folder, err))?;
                if cell.file_type().is_ok_and(|kind| kind.is_dir()) {
                    let name = cell.file_name().to_string_lossy().into_owned();
                    cells.insert(name, directory.list_tree(&root, cell.path()));
                } else if !cell.file_name().to_string_lossy().starts_with('.') {
                    return Err(unusable(&folder, why));
                }
            }
        }
        directory.cells = cells.into();
        directory.problems.sort_by(|one, other| depth_first(&one.0, &other.0));
        if top.join(ACL_FILE).symlink_metadata().is_ok() {
            directory.acls = directory.read_acls(&root, &top.join(ACL_FILE), None)?;
        } else if let Some((file, prefix)) = outer_acl_file(&real, Path::new(""))? {
            directory.acls = directory.read_acls(&root, &file, Some(&prefix))?;
        }
        for (link, rest) in links {
            // The links of a volume lead to the same names, under the same ACL file.
            let files = link.parent().and_then(volume_files);
            let has_same_acl_file =
                files.is_some_and(|it| real.starts_with(&it) && it.join(ACL_FILE).exists());
            if !has_same_acl_file {
                directory.check_link(&root, &link, &rest)?;
            }
        }
        Ok(directory)
    }

    /// Fails if the tree around `link` states ACLs for `link/rest`, another name of the top, that would be lost.
    fn check_link(&self, root: &ZkPath, link: &Path, rest: &Path) -> Result<(), Error> {
        let Some((file, prefix)) = outer_acl_file(link, rest)? else { return Ok(()) };
        let stated = self.read_acls(root, &file, Some(&prefix))?;
        if stated.is_empty() || stated == self.acls {
            return Ok(());
        }
        let why = "zknode.acls states other ACLs for this symbolic link than for its target; replace the link with a copy";
        Err(unusable(link, why))
    }

    fn list_tree(&mut self, root: &ZkPath, top: PathBuf) -> Listing {
        let mut nodes = Vec::new();
        let mut unread = vec![(root.clone(), top)];
        while let Some((path, file)) = unread.pop() {
            match self.list(&path, file, &mut unread) {
                Ok(data_file) => nodes.push((path, data_file)),
                Err(err) => self.problems.push((path, err)),
            }
        }
        nodes.sort_unstable_by(|one, other| depth_first(&one.0, &other.0));
        nodes
    }

    /// Reads the ACL file `file`. If it belongs to a larger tree, the top of this one has the path `prefix` there.
    fn read_acls(
        &self,
        root: &ZkPath,
        file: &Path,
        prefix: Option<&[String]>,
    ) -> Result<StatedAcls, Error> {
        let bytes = read_acl_file(&open_regular(file)?).map_err(|err| file_error(file, err))?;
        let text = zkcells_text::decode(&bytes).map_err(|err| file_error(file, err.into()))?;
        let nodes = self.nodes.iter().chain(self.cells.values().flatten());
        let nodes: HashSet<&ZkPath> = nodes.map(|(node, _)| node).collect();
        let mut acls = Vec::new();
        for (number, line) in zkcells_text::lines(&text) {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let failed = |why: String| unusable(file, &format!("line {number}: {why}"));
            let (below, entries) =
                acl_lines::split(line).ok_or_else(|| failed("expected PATH ENTRIES".into()))?;
            let names: Vec<_> = below.split('/').filter(|it| !matches!(*it, "" | ".")).collect();
            let outer = prefix.unwrap_or_default();
            let inner = names.iter().skip(outer.len());
            let path = inner.fold(root.clone(), |path, name| path.child(name));
            let is_for_other_subtree = names.iter().zip(outer).any(|(name, outer)| name != outer);
            if is_for_other_subtree {
                continue;
            }
            // The top is not among the nodes if it is a FIFO or a device.
            if path == *root || nodes.contains(&path) {
                acls.push((names.len(), (path, parse_acl(entries).map_err(failed)?)));
            } else if prefix.is_none() || !exists_in_tree_of(file, &names) {
                return Err(failed(format!(
                    "there is no file or directory {}",
                    below.escape_debug()
                )));
            }
        }
        // Lines for ancestors of the top were all mapped to `root`, where the deepest one wins. The sort is stable, so
        // of two lines for one path, the later one wins.
        acls.sort_by_key(|(depth, _)| *depth);
        Ok(acls.into_iter().map(|(_, stated)| stated).collect())
    }

    /// Fails if a directory is named for a cell that the configuration lacks.
    pub(crate) fn check_cells(&self, context: &Context) -> Result<(), Error> {
        let known = context.cells.known();
        let is_unknown = |name: &&String| !known.iter().any(|cell| cell.as_str() == *name);
        let Some(name) = self.cells.keys().find(is_unknown) else { return Ok(()) };
        let why = "the configuration has no such cell; rename or remove this directory";
        Err(unusable(&Path::new(CELLS_DIRECTORY).join(name), why))
    }

    /// Returns the tree for the cell of `target`, limited to `scope`.
    pub(crate) fn for_target(
        &self,
        context: &Context,
        target: &ZkPath,
        scope: &Scope,
    ) -> Directory {
        let mut directory = Directory { scope: scope.clone(), ..self.clone() };
        let cell = Cells::cell_of(target).and_then(|cell| context.cells.resolve(&cell));
        if let Some(own) = cell.ok().and_then(|cell| self.cells.get(cell.as_str())) {
            let mut nodes: HashMap<_, _> = directory.nodes.into_iter().collect();
            for (path, file) in own {
                let common = nodes.entry(path.clone()).or_default();
                *common = file.clone().or(common.take());
            }
            directory.nodes = nodes.into_iter().collect();
            directory.nodes.sort_unstable_by(|one, other| depth_first(&one.0, &other.0));
        }
        directory
    }

    /// Whether a node below the top has a file, and is not excluded. Files such as `.gitkeep` do not count.
    pub(crate) fn has_files(&self) -> bool {
        let counts = |path: &ZkPath| {
            self.scope.contains(path)
                && !path.components().skip(1).any(|name| name.starts_with('.'))
        };
        self.nodes.iter().skip(1).any(|(path, file)| file.is_some() && counts(path))
    }

    /// Adds the children of the node `path` to `unread`, and returns the file with its data.
    fn list(
        &self,
        path: &ZkPath,
        file: PathBuf,
        unread: &mut Vec<(ZkPath, PathBuf)>,
    ) -> Result<Option<PathBuf>, Error> {
        let failed = |err| file_error(&file, err);
        if !file.symlink_metadata().map_err(failed)?.is_dir() {
            return self.open_file(&file).map(|_| Some(file));
        }
        let is_of_cell = file.parent().is_some_and(|parent| parent.ends_with(CELLS_DIRECTORY));
        let is_top = *path == self.scope.top() && !is_of_cell;
        let mut data_file = None;
        for child in fs::read_dir(&file).map_err(failed)? {
            let child = child.map_err(failed)?;
            match child.file_name().to_str() {
                Some(name) if is_git(name) => {}
                Some(ACL_FILE | CELLS_DIRECTORY) if is_top => {}
                Some(ACL_FILE | CELLS_DIRECTORY) => {
                    return Err(unusable(
                        &child.path(),
                        "this name is only allowed in the root directory; move it there",
                    ));
                }
                Some(DATA_FILE) => {
                    self.open_file(&child.path())?;
                    data_file = Some(child.path());
                }
                name => {
                    let node = name.and_then(|name| path.join(name).ok());
                    let why = "ZooKeeper does not allow this name; rename the file";
                    unread.push((node.ok_or_else(|| unusable(&child.path(), why))?, child.path()));
                }
            }
        }
        Ok(data_file)
    }

    /// Opens `name`, if it is a regular file that fits into a node.
    fn open_file(&self, name: &Path) -> Result<File, Error> {
        let file = open_regular(name)?;
        self.check_size(name, file.metadata().map_err(|err| file_error(name, err))?.len())?;
        Ok(file)
    }

    fn check_size(&self, name: &Path, size: u64) -> Result<(), Error> {
        if size <= self.max_bytes as u64 {
            return Ok(());
        }
        let err = Error::new("", name.to_string_lossy(), ErrorKind::TooLarge);
        Err(err.with_detail(format!("a node holds less than {} bytes", self.max_bytes)))
    }

    fn read(&self, path: &ZkPath, file: Option<&Path>) -> Result<Entry, Error> {
        // Null stands for whatever data the other tree has.
        let Some(name) = file else {
            return Ok(Entry::new(path.clone(), null::data(), Stat::default()));
        };
        let mut data = Vec::new();
        let mut file = self.open_file(name)?.take(self.max_bytes as u64 + 1);
        let size = file.read_to_end(&mut data).map_err(|err| file_error(name, err))?;
        self.check_size(name, size as u64)?;
        Ok(Entry::new(path.clone(), Bytes::from(data), Stat::default()))
    }
}

fn open_regular(name: &Path) -> Result<File, Error> {
    let failed = |err| file_error(name, err);
    let metadata = name.symlink_metadata().map_err(failed)?;
    if metadata.is_symlink() {
        return Err(unusable(name, "symbolic links are not followed; replace it with a copy"));
    }
    if !metadata.is_file() {
        return Err(unusable(name, "it is not a regular file; move it elsewhere"));
    }
    open_plain(name).map_err(failed)
}

fn read_acl_file(mut file: &File) -> io::Result<Vec<u8>> {
    // This refuses a wrong file by its first bytes.
    io::copy(&mut TextReader::new(BufReader::new(file)).take(4096), &mut io::sink())?;
    file.rewind()?;
    zkcells_text::read_at_most(file, MAX_ACL_FILE_BYTES)
}

/// Returns the directory with the files of `top`, if that is a volume of Kubernetes. No other link is followed.
fn volume_files(top: &Path) -> Option<PathBuf> {
    let name = fs::read_link(top.join(VOLUME_LINK)).ok()?;
    let is_version = name.to_str().is_some_and(|name| name.len() > 2 && name.starts_with(".."))
        && name.components().count() == 1;
    Some(top.join(name))
        .filter(|files| is_version && files.symlink_metadata().is_ok_and(|it| it.is_dir()))
}

impl Source for Directory {
    fn scope(&self) -> &Scope {
        &self.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_> {
        let reads_acls = options.acl;
        let is_wanted = move |path: &ZkPath| {
            roots.iter().any(|root| path.is_in(root)) && !options.excludes(path)
        };
        // Before the first node, so that a copy fails before its first write.
        if let Some((_, err)) = self.problems.iter().find(|(path, _)| is_wanted(path)) {
            return stream::iter([Err(err.clone())]).boxed();
        }
        let nodes = self.nodes.iter().filter(move |(path, _)| is_wanted(path));
        let read = move |(path, file): &(ZkPath, Option<PathBuf>)| {
            let top = (reads_acls && self.has_acls()).then(|| path.clone());
            let stated =
                std::iter::successors(top, ZkPath::parent).find_map(|top| self.acls.get(&top));
            Ok(self.read(path, file.as_deref())?.with_acl(stated.cloned().unwrap_or_default()))
        };
        stream::iter(nodes.map(read)).boxed()
    }

    fn has_stats(&self) -> bool {
        false
    }

    fn has_acls(&self) -> bool {
        !self.acls.is_empty()
    }

    fn has_only_data(&self) -> bool {
        true
    }
}

/// Writes nodes as files. No name can lead outside the directory.
pub(crate) struct DirectoryWriter {
    root: ZkPath,
    top: PathBuf,
    /// The directories of the ancestors of the last node.
    open: Vec<(ZkPath, OpenDirectory)>,
    /// The written paths, if the file system folds names.
    written: Option<FoldedNames>,
    /// The ancestors of the last node whose ACLs were stated.
    stated: Vec<(ZkPath, Vec<Acl>)>,
    /// The entries that the ACL file had for each path, once it has been read.
    known_acls: Option<HashMap<String, String>>,
    /// Whether the last line of the ACL file has no end.
    lacks_line_end: bool,
    /// How many protected nodes were written.
    pub(crate) protected: usize,
}

impl DirectoryWriter {
    /// Returns a writer that puts the node `root` at `top`.
    pub(crate) fn new(root: ZkPath, top: PathBuf) -> Self {
        DirectoryWriter {
            root,
            top,
            open: Vec::new(),
            written: None,
            stated: Vec::new(),
            known_acls: None,
            lacks_line_end: false,
            protected: 0,
        }
    }

    /// Returns the name of the file or directory for the node `path`, or why it cannot have one.
    pub(crate) fn file_of(&self, path: &ZkPath) -> Result<PathBuf, Error> {
        let mut file = self.top.clone();
        // Names that came from a server were not validated.
        for name in ZkPath::new(path.as_str())?.components().skip(self.root.components().count()) {
            if is_git(name) || is_special(name) || !is_plain_name(name) {
                let err = Error::new("", path, ErrorKind::BadArguments);
                return Err(err.with_detail("this name is reserved in directories; use zk backup"));
            }
            file.push(name);
        }
        Ok(file)
    }

    /// Writes `entry`, which must follow its parent. After an error, its descendants cannot be written.
    pub(crate) fn write(&mut self, entry: &Entry, readers: Readers) -> Result<(), Error> {
        let file = self.file_of(&entry.path)?;
        if let Some(written) = &self.written
            && file.strip_prefix(&self.top).is_ok_and(|relative| !written.insert(relative))
        {
            let why = "the file system takes its name for another node's; use zk backup";
            return Err(Error::new("", &entry.path, ErrorKind::BadArguments).with_detail(why));
        }
        while self.open.pop_if(|(path, _)| !entry.path.is_in(path)).is_some() {}
        let written = match self.open.last() {
            Some((path, parent)) if entry.path.parent().as_ref() == Some(path) => {
                write_node(parent, entry.path.name().as_ref(), entry, readers)
            }
            None if entry.path == self.root => self.write_top(entry, readers),
            _ => return Err(Error::unexpected_reply("", &entry.path)),
        };
        let directory = written.map_err(|err| {
            let why = "a symbolic link or another kind of file is in the way; move it elsewhere";
            if is_in_the_way(&err) { unusable(&file, why) } else { file_error(&file, err) }
        })?;
        if directory.is_some() && entry.path == self.root {
            self.written = FoldedNames::of(&self.top);
        }
        self.open.extend(directory.map(|directory| (entry.path.clone(), directory)));
        self.state_acl(entry).map_err(|err| file_error(&self.top.join(ACL_FILE), err))
    }

    /// Whether the top is a directory, which can have an ACL file.
    fn can_state_acls(&self) -> bool {
        !self.open.is_empty()
    }

    /// Adds a line to the ACL file, unless `entry` is open or has the stated ACL of an ancestor. Other lines stay.
    fn state_acl(&mut self, entry: &Entry) -> io::Result<()> {
        let is_protected = !entry.acl.is_empty() && !is_open(&entry.acl);
        self.protected += usize::from(is_protected);
        while self.stated.pop_if(|(path, _)| !entry.path.is_in(path)).is_some() {}
        let is_needed = self.stated.last().map_or(is_protected, |(_, acl)| *acl != entry.acl);
        let names: Vec<_> = entry.path.components().skip(self.root.components().count()).collect();
        let below = if names.is_empty() { ".".into() } else { names.join("/") };
        if self.known_acls.is_none() && self.can_state_acls() {
            self.read_known_acls()?;
        }
        let entries: Vec<_> = entry.acl.iter().map(Acl::notation).collect();
        let entries = entries.join(",");
        let old = self.known_acls.as_ref().and_then(|known| known.get(&below));
        // An older line must not make a protected node more open than it is.
        let is_stale = is_protected && old.is_some_and(|old| *old != entries);
        let Some((_, top)) = self.open.first().filter(|_| is_needed || is_stale) else {
            return Ok(());
        };
        self.stated.push((entry.path.clone(), entry.acl.clone()));
        if old.is_some_and(|old| *old == entries || states_acl(old, &entry.acl)) {
            return Ok(());
        }
        if entries.contains(char::is_control) {
            return Err(io::Error::other("an ACL has a control character; use zk backup"));
        }
        // Only its owner may read the file, because ACLs contain password hashes.
        let mut file = top.file(ACL_FILE.as_ref(), 0o600)?.ok_or_else(in_the_way)?;
        file.seek(SeekFrom::End(0))?;
        let separator = if std::mem::take(&mut self.lacks_line_end) { "\n" } else { "" };
        writeln!(file, "{separator}{}", acl_lines::join(&below, &entries))
    }

    fn read_known_acls(&mut self) -> io::Result<()> {
        // If it is not a regular file, the first line that is added fails.
        let file = open_regular(&self.top.join(ACL_FILE)).ok();
        let bytes = file.as_ref().map(read_acl_file).transpose()?.unwrap_or_default();
        let (_, text) = zkcells_text::editable(&bytes).map_err(io::Error::other)?;
        self.lacks_line_end = !text.is_empty() && !text.ends_with('\n');
        let lines = zkcells_text::lines(&text).filter_map(|(_, line)| acl_lines::split(line));
        self.known_acls = Some(lines.map(|(path, entries)| (path, entries.to_owned())).collect());
        Ok(())
    }

    /// Gives the directory of the parent of the ephemeral node `path` a data file, because Git drops empty directories.
    pub(crate) fn keep_parent_of(&self, path: &ZkPath) -> io::Result<()> {
        match self.open.iter().rfind(|(open, _)| path.parent().as_ref() == Some(open)) {
            Some((_, directory)) if directory.is_directory(DATA_FILE.as_ref()).is_none() => {
                write_file(directory, DATA_FILE.as_ref(), b"", Readers::Usual)
            }
            _ => Ok(()),
        }
    }

    /// Writes `entry` as the top. The user has named that path, so a symbolic link is followed.
    fn write_top(&self, entry: &Entry, readers: Readers) -> io::Result<Option<OpenDirectory>> {
        self.top.parent().map_or(Ok(()), fs::create_dir_all)?;
        let top = self.top.canonicalize().unwrap_or_else(|_| self.top.clone());
        write_node(&OpenDirectory::default(), &top, entry, readers)
    }
}

/// Writes `entry` as `name` in `parent`. Returns its directory, if it is one.
fn write_node(
    parent: &OpenDirectory,
    name: &Path,
    entry: &Entry,
    readers: Readers,
) -> io::Result<Option<OpenDirectory>> {
    if entry.stat.num_children == 0 && parent.is_directory(name) != Some(true) {
        return write_file(parent, name, &entry.data, readers).map(|()| None);
    }
    let directory =
        parent.directory(name, if readers == Readers::Owner { 0o700 } else { 0o777 })?;
    if !entry.data.is_empty() || directory.is_directory(DATA_FILE.as_ref()).is_some() {
        write_file(&directory, DATA_FILE.as_ref(), &entry.data, readers)?;
    }
    Ok(Some(directory))
}

fn write_file(
    parent: &OpenDirectory,
    name: &Path,
    data: &[u8],
    readers: Readers,
) -> io::Result<()> {
    let mode = if readers == Readers::Owner { 0o600 } else { 0o666 };
    let file = parent.file(name, mode)?.ok_or_else(in_the_way)?;
    new_file::replace_content(file, data, readers)
}

fn in_the_way() -> io::Error {
    io::Error::other("it is a hard link, or not a regular file; move it elsewhere")
}

fn unusable(file: &Path, why: &str) -> Error {
    Error::new("", file.to_string_lossy(), ErrorKind::Io).with_detail(why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn a_stated_acl_applies_to_every_kind_of_file() {
        let sandbox = tempfile::tempdir().unwrap();
        let at = |name: &str| sandbox.path().join(name);
        fs::create_dir(at("tree")).unwrap();
        fs::write(at("tree/zknode.acls"), ". ip:127.0.0.1:r").unwrap();
        fs::write(at("tree/file"), "").unwrap();
        fs::write(at("file"), "").unwrap();
        for (link, target) in [("link", "file"), ("inward", "tree/file")] {
            std::os::unix::fs::symlink(target, at(link)).unwrap();
        }
        let created = std::process::Command::new("mkfifo").arg(at("tree/fifo")).status();
        assert!(created.unwrap().success());
        let mut names = vec!["file", "link", "/dev/null", "inward", "tree/fifo"];
        names.retain(|name| stated_acl(&at(name), 100).unwrap().is_some());
        assert_eq!(names, ["inward", "tree/fifo"]);
    }

    #[test]
    fn a_name_that_the_file_system_folds_overwrites_no_file() {
        let sandbox = tempfile::tempdir().unwrap();
        let mut writer = DirectoryWriter::new(ZkPath::root(), sandbox.path().into());
        let entry = |path| Entry::new(ZkPath::new(path).unwrap(), Bytes::new(), Stat::default());
        writer.write(&entry("/"), Readers::Usual).unwrap();
        writer.written.insert(FoldedNames::always()).insert("A".as_ref());
        let written = ["/A", "/b"].map(|path| writer.write(&entry(path), Readers::Usual).is_ok());
        assert_eq!(written, [false, true]);
        assert_eq!(fs::read_dir(&sandbox).unwrap().count(), 1);
    }

    #[test]
    fn names_from_a_hostile_server_do_not_lead_out_of_the_directory() {
        let sandbox = tempfile::tempdir().unwrap();
        let root = ZkPath::new("/app").unwrap();
        let top = sandbox.path().join("top");
        let mut writer = DirectoryWriter::new(root.clone(), top.clone());
        let mut write = |path, num_children| {
            let stat = Stat { num_children, ..Stat::default() };
            let entry = Entry::new(path, "x".into(), stat);
            writer.write(&entry, Readers::Usual)
        };
        write(root.clone(), 1).unwrap();
        let absolute = sandbox.path().join("x");
        for name in ["..", "../x", ".", "", "a/b", ".GIT", DATA_FILE, absolute.to_str().unwrap()] {
            assert!(write(root.child(name), 0).is_err(), "{name}");
        }
        write(root.child("plain"), 0).unwrap();
        assert_eq!(fs::read_dir(&sandbox).unwrap().count(), 1);
        assert_eq!(fs::read_dir(top).unwrap().count(), 2);
    }
}
