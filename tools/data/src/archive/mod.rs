//! Backup files.
//!
//! The guide `etc/docs/backups.md` describes what a backup keeps, and lists its limits, also with ClickHouse Keeper.
//!
//! # Example
//!
//! An [`Archive`] is a [`Source`], so `zkcells_change::plan_sync` plans its restore, and
//! [`diff`](crate::sources::diff) compares it. This module reads and writes files with blocking calls.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use zkcells_data::archive::{self, Archive, BackupOptions};
//! use futures::StreamExt;
//! use zkcells::tree::Aspects;
//! use zkcells_data::sources::{Subtree, diff};
//! use zkcells::MemoryEnsemble;
//! let conn = MemoryEnsemble::from_json(r#"{"/app/motd": "hello"}"#)?.connect();
//! let file = tempfile::NamedTempFile::new()?;
//! archive::backup(&Subtree::at(&conn, "/app")?, file.as_file(), BackupOptions::default(), |_| {}).await?;
//!
//! let saved = Archive::open(file.path())?;
//! let live = Subtree::at(&conn, "/app")?;
//! assert_eq!(diff(&saved, &live, Aspects::default()).count().await, 0);
//! # Ok(()) }
//! ```
//!
//! # Sharing a connection
//!
//! A consistent backup ends with one large multi-read. On a slow network, that reply can delay the other calls on its
//! connection for long enough to lose a lock.

mod base;
mod cut;
pub(crate) mod format;
mod hidden_acls;
mod parents;
mod partial;
mod snapshot;
mod spool;

use std::fs::File;
use std::io;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use futures::{StreamExt as _, stream};
use zkcells::internal::Position;
use zkcells::internal::tree::Scope;
use zkcells::tree::{Entry, ScanOptions, depth_first};
use zkcells::{Error, ErrorKind, IntoPath, ZkPath};
use zkcells_os::files;

pub use self::cut::{Cut, CutOptions};
use self::format::{BackupReader, EndLine, HeaderLine, NodeLine, Saved, write_line};
use self::hidden_acls::HiddenAcls;
pub use self::partial::{is_misconfigured_cell, makes_partial};

pub use self::format::{BackupOptions, Format};
pub use self::snapshot::{SnapshotOptions, WrittenSnapshot, write_snapshot};
use crate::sources::{CaptureInfo, Consistency, EntryStream, Source, hidden_acl};

/// Writes a backup of `source` to `to`, and returns whether it is a state that the source really had.
///
/// A live source is read as a [`Cut`]. For other [options](CutOptions), pass your own cut.
///
/// `report` gets each node that was read, and each error that makes the backup partial: missing permissions,
/// or a cell that is unreachable from the start or has no root node.
///
/// If `source` is live and `source.capture_info().places` is empty, the file records the `Display` text of its connection.
/// For a `ZkConn`, that includes the connect string.
///
/// # Errors
///
/// `Io` if `to` fails, and the errors of [`Cut::take`].
///
/// # Cancel safety
///
/// If it fails or the future is dropped, the output lacks its last line, so [`Archive::open`] rejects it.
pub async fn backup(
    source: &dyn Source,
    mut to: impl Write + Send,
    options: BackupOptions,
    mut report: impl FnMut(Result<&Entry, &Error>) + Send,
) -> Result<Consistency, Error> {
    let cut = Cut::take(source, CutOptions { no_acl: options.no_acl, base: None }, || {}).await;
    let cut = cut.map_err(|err| err.with_op("backup"))?;
    if options.format == Format::Jsonl {
        write_lines(&cut, &mut to, options, &mut report).await?;
        return Ok(cut.consistency());
    }
    #[cfg(feature = "zstd")]
    {
        let mut packed = zstd::Encoder::new(to, 0).map_err(write_error)?;
        packed.include_checksum(true).map_err(write_error)?;
        write_lines(&cut, &mut packed, options, &mut report).await?;
        packed.finish().and_then(|mut to| to.flush()).map_err(write_error)?;
        Ok(cut.consistency())
    }
    #[cfg(not(feature = "zstd"))]
    Err(write_error(crate::no_zstd()))
}

async fn write_lines(
    cut: &Cut<'_>,
    to: &mut (dyn Write + Send),
    options: BackupOptions,
    report: &mut (impl FnMut(Result<&Entry, &Error>) + Send),
) -> Result<(), Error> {
    let mut to = BufWriter::new(to);
    let header = HeaderLine::new(cut, options);
    let mut node_count = 0;
    write_line(&mut to, &header).map_err(write_error)?;
    let Scope { roots, excluded } = cut.scope().clone();
    let mut scan = ScanOptions::default();
    scan.acl = !options.no_acl;
    scan.excluded = excluded;
    let mut hidden_acls = HiddenAcls::default();
    let mut entries = cut.entries(roots.clone(), scan.clone());
    while let Some(entry) = entries.next().await {
        let line = match &entry {
            // Ephemeral nodes are optional, except for roots, because readers need a line for each root.
            Ok(entry) if entry.stat.is_ephemeral() && !roots.contains(&entry.path) => {
                options.ephemerals.then(|| NodeLine::of(entry))
            }
            Ok(entry) => {
                match hidden_acl(entry) {
                    Some(_) if cut.conn().is_some() => hidden_acls.add(&entry.path, &roots),
                    Some(err) => report(Err(&err)),
                    None => {}
                }
                Some(NodeLine::of(entry))
            }
            // A cut has such errors only for whole subtrees.
            Err(err) if makes_partial(err) => {
                Some(NodeLine::unreadable(ZkPath::new(err.path())?, err.kind()))
            }
            Err(err) => return Err(err.clone().with_op("backup")),
        };
        report(entry.as_ref());
        if let Some(line) = line {
            write_line(&mut to, &line).map_err(write_error)?;
            node_count += 1;
        }
    }
    hidden_acls.report(cut, scan, report).await?;
    write_line(&mut to, &EndLine { end: node_count }).and_then(|()| to.flush()).map_err(write_error)
}

fn write_error(err: io::Error) -> Error {
    Error::new("backup", "output", ErrorKind::Io).with_cause(err)
}

/// A backup in a file, which was checked from its first line to its last.
#[derive(Debug)]
pub struct Archive {
    name: PathBuf,
    /// Stays open, so that reads see the checked content even if a newer backup takes the same name.
    file: File,
    header: HeaderLine,
    scope: Scope,
    nodes: usize,
    missing: Vec<ZkPath>,
}

impl Archive {
    /// Opens the backup `name` and checks all of it. Pipes are copied to a temporary file.
    ///
    /// # Errors
    ///
    /// `Io` if the file cannot be read. `BadData` if it is damaged or incomplete, or has a newer version.
    pub fn open(name: impl AsRef<Path>) -> Result<Self, Error> {
        let mut archive = Archive::open_unchecked(name.as_ref())?;
        let mut count = || {
            let mut reader = BackupReader::new(&archive.file)?;
            let mut nodes = 0;
            while let Some((path, entry)) = reader.next()? {
                if entry.is_err()
                    && (Position::of(&path).is_mount() || archive.scope.roots.contains(&path))
                {
                    archive.missing.push(path);
                }
                nodes += 1;
            }
            Ok(nodes)
        };
        archive.nodes = count().map_err(|err| read_error(&archive.name, &err))?;
        Ok(archive)
    }

    /// Like [`open`](Self::open), but damage only shows among the entries, at the latest as the last one.
    pub fn open_unchecked(name: &Path) -> Result<Self, Error> {
        let open = || {
            let mut file = files::open(name)?;
            if files::is_pipe(&file)? {
                let mut pipe = std::mem::replace(&mut file, tempfile::tempfile()?);
                io::copy(&mut pipe, &mut file)?;
            }
            let reader = BackupReader::new(&file)?;
            let scope = reader.scope();
            let header = reader.header.clone();
            drop(reader);
            Ok(Archive { name: name.into(), file, header, scope, nodes: 0, missing: Vec::new() })
        };
        open().map_err(|err| read_error(name, &err))
    }

    /// Returns the number of nodes in the file.
    pub fn nodes(&self) -> usize {
        self.nodes
    }

    /// Limits the backup to its subtree `path`.
    ///
    /// # Errors
    ///
    /// `NoNode` if the backup does not contain `path`, and the errors of [`open`](Self::open).
    pub fn subtree(mut self, path: impl IntoPath) -> Result<Self, Error> {
        let path = path.into_path()?;
        let first = self.read(vec![path.clone()], ScanOptions::default()).next().transpose()?;
        if first.is_none_or(|first| first.path != path) {
            let why = format!("it is not in {}", self.name.display());
            return Err(Error::new("restore", path, ErrorKind::NoNode).with_detail(why));
        }
        self.scope.roots = vec![path];
        Ok(self)
    }

    fn read(
        &self,
        roots: Vec<ZkPath>,
        options: ScanOptions,
    ) -> impl Iterator<Item = Result<Entry, Error>> + Send {
        let mut state = Some(BackupReader::new(&self.file));
        let mut next = move || {
            let Some(mut reader) = state.take().transpose()? else { return Ok(None) };
            let node = reader.next()?;
            state = node.is_some().then_some(Ok(reader));
            Ok(node)
        };
        let nodes = std::iter::from_fn(move || next().transpose());
        select(nodes.map(|node| node.map_err(|err| read_error(&self.name, &err))), roots, options)
    }
}

/// Returns the `nodes` that a scan of `roots` would read.
fn select(
    nodes: impl Iterator<Item = Result<Saved, Error>> + Send,
    roots: Vec<ZkPath>,
    options: ScanOptions,
) -> impl Iterator<Item = Result<Entry, Error>> + Send {
    let roots = Scope::new(roots).roots;
    nodes.filter_map(move |node| {
        let (path, entry) = match node {
            Ok(node) => node,
            Err(err) => return Some(Err(err)),
        };
        // The roots are sorted and disjoint, so only the last one at or before `path` can contain it.
        let earlier = roots.partition_point(|root| depth_first(root, &path).is_le());
        let root = roots.get(earlier.checked_sub(1)?).filter(|root| path.is_in(root))?;
        let depth = || path.components().count() - root.components().count();
        if options.excludes(&path) || options.max_depth.is_some_and(|max_depth| depth() > max_depth)
        {
            return None;
        }
        Some(if options.acl { entry } else { entry.map(|entry| entry.with_acl(Vec::new())) })
    })
}

impl Source for Archive {
    fn scope(&self) -> &Scope {
        &self.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_> {
        stream::iter(self.read(roots, options)).boxed()
    }

    fn consistency(&self) -> Consistency {
        self.header.consistency()
    }

    fn capture_info(&self) -> CaptureInfo {
        self.header.capture_info()
    }

    fn missing(&self) -> &[ZkPath] {
        &self.missing
    }

    fn has_acls(&self) -> bool {
        self.header.has_acls()
    }
}

fn read_error(name: &Path, err: &io::Error) -> Error {
    Error::new("restore", name.to_string_lossy(), read_error_kind(err)).with_detail(err.to_string())
}

/// Returns `Io` if the operating system could not read a file, and `BadData` if a decoder rejected its content.
pub(crate) fn read_error_kind(err: &io::Error) -> ErrorKind {
    if err.raw_os_error().is_some() { ErrorKind::Io } else { ErrorKind::BadData }
}
