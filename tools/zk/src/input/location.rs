//! `Location`: a tree named on the command line of `zk backup`, `restore`, `sync` or `diff`.
//!
//! The argument is a node path, `zk://SERVERS/PATH`, a backup file, or a data directory.

use std::path::Path;
use std::sync::Arc;

use futures::{FutureExt as _, StreamExt as _, stream};
use zkcells::internal::tree::{Scope, scan_all};
use zkcells::internal::{Namespace, Rebase};
use zkcells::tree::{Aspects, ScanOptions, Versions};
use zkcells::{CellName, Cells, Conn, Error, ErrorKind, ZkPath};
use zkcells_change::trees;
use zkcells_data::archive::Archive;
use zkcells_data::offline;
use zkcells_data::offline::{OfflineConn, OfflineOptions};
use zkcells_data::sources::{CaptureInfo, Consistency, EntryStream, Place, Source, Subtree};
use zkcells_os::files;

use super::args::AlwaysRecursive;
use super::directory::{Directory, check_outer_cells};
use super::{address, saved, target};
use crate::context::Context;
use crate::exit::Stop;
use crate::term::names;

/// The options that exclude subtrees or properties from a comparison.
#[derive(Debug, clap::Args)]
pub(crate) struct FilterArgs {
    /// Skip this subtree on both sides. The path has no wildcards, and is relative to the root of each subtree that is read: in a backup of /zk, write nyc/app/locks. If it matches nothing, sync and restore fail
    #[arg(long, value_name = "SUBPATH")]
    pub(crate) exclude: Vec<String>,
    /// Do not compare or copy ACLs
    #[arg(long)]
    no_acl: bool,
    /// Ignore sequence counters, and the versions that Kafka and ClickHouse use as counters
    #[arg(long)]
    no_counters: bool,
    /// Include the data versions of all nodes
    #[arg(long)]
    versions: bool,
    #[command(flatten)]
    pub(crate) recursive: AlwaysRecursive,
}

impl FilterArgs {
    /// Whether an option selects the properties to compare.
    pub(crate) fn has_aspects(&self) -> bool {
        self.no_acl || self.no_counters || self.versions
    }

    /// Removes the excluded subtrees from `source`, and returns the properties to compare.
    pub(crate) fn apply(&self, context: &Context, source: &mut Location) -> Result<Aspects, Stop> {
        let roots = source.scope.roots.clone();
        source.exclude(context.namespace(), &roots, &self.exclude)?;
        let versions = match (self.versions, self.no_counters) {
            (true, _) => Versions::All,
            (false, true) => Versions::Ignored,
            (false, false) => Versions::Counters,
        };
        let mut aspects = Aspects::default();
        aspects.acl = !self.no_acl;
        aspects.counters = !self.no_counters;
        aspects.versions = versions;
        Ok(aspects)
    }
}

/// Parses a value of `--exclude` into a path in which `/` is the top of the tree.
pub(crate) fn subpath(text: &str) -> Result<ZkPath, Stop> {
    let is_relative = !text.is_empty() && !text.starts_with('/');
    target::literal(&format!("/{text}")).ok().filter(|_| is_relative).ok_or_else(|| {
        Stop::usage(text, "--exclude takes a relative path without wildcards, such as locks/old")
    })
}

/// A source or destination: subtrees in a cell, in an ensemble given by address, or in a backup file.
pub(crate) struct Location {
    scope: Scope,
    store: Store,
    /// The servers of live nodes, if the configuration names them.
    places: Vec<Place>,
}

/// The storage of a `Location`: live servers, a backup file, or files that were read into memory.
enum Store {
    Nodes(Arc<dyn Conn>),
    File(Archive),
    Directory(Directory),
    Offline(OfflineConn),
}

/// When a backup file is checked for damage.
#[derive(Clone, Copy)]
pub(crate) enum Check {
    /// Before anything is read from it.
    First,
    /// In the same pass, for a caller whose result only appears after the last node.
    WhileRead,
}

impl Location {
    fn new(scope: Scope, store: Store) -> Location {
        Location { scope, store, places: Vec::new() }
    }

    /// Opens a path, `zk://SERVERS/PATH`, or a file.
    pub(crate) fn open(context: &mut Context, text: &str) -> Result<Location, Error> {
        if let Some((servers, path)) = address::split(text)? {
            let scope = Scope::new([target::literal(path)?]);
            return Ok(Location::on_conn(context.connect_ensemble(servers)?, scope));
        }
        if names::is_node(text) || text == "/" {
            Ok(Location::nodes(context, vec![target::literal(text)?]))
        } else {
            Location::file(context, text, None, Check::First)
        }
    }

    /// Selects the live subtrees at `roots`, on the connection of `context`.
    pub(crate) fn nodes(context: &Context, roots: Vec<ZkPath>) -> Location {
        let scope = Scope::new(roots);
        if let Some(offline) = &context.offline {
            return Location::offline(offline.clone(), scope);
        }
        let places = places_of(context, &scope);
        Location { scope, store: Store::Nodes(context.conn.clone()), places }
    }

    /// Like [`nodes`](Self::nodes), but an ancestor of the subtrees in an offline backup stands for those subtrees.
    pub(crate) fn saved_nodes(context: &Context, roots: Vec<ZkPath>) -> Location {
        let Some(conn) = &context.offline else { return Location::nodes(context, roots) };
        let narrow = |root: ZkPath| {
            let saved: Vec<_> = saved_below(conn, &root).cloned().collect();
            if saved.is_empty() { vec![root] } else { saved }
        };
        Location::nodes(context, roots.into_iter().flat_map(narrow).collect())
    }

    fn offline(conn: OfflineConn, mut scope: Scope) -> Location {
        // What a backup has left out must not look deleted.
        let is_new = |path: &&ZkPath| {
            !scope.excluded.contains(path)
                && scope.roots.iter().any(|root| path.is_in(root) && root != *path)
        };
        let excluded: Vec<_> = conn.scope().excluded.iter().filter(is_new).cloned().collect();
        scope.excluded.extend(excluded);
        Location::new(scope, Store::Offline(conn))
    }

    /// Opens a backup, a data directory or a snapshot, or only its `subtree`.
    pub(crate) fn file(
        context: &Context,
        name: &str,
        subtree: Option<&str>,
        check: Check,
    ) -> Result<Location, Error> {
        if address::split(name)?.is_some() {
            let why = "a backup must be a file; use zk sync to copy from servers";
            return Err(Error::new("", name, ErrorKind::BadArguments).with_detail(why));
        }
        let name = file_name(name);
        if name.is_dir() || offline::is_snapshot(name) {
            let options =
                if name.is_dir() { &context.offline_options } else { &OfflineOptions::default() };
            let conn = saved::open(name, options)?;
            let root = target::literal(subtree.unwrap_or("/"))?;
            let mut entries = conn.entries(vec![root.clone()], ScanOptions::default());
            let first = tokio::task::unconstrained(entries.next()).now_or_never();
            drop(entries);
            if let Some(Some(Err(err))) = first {
                return Err(err.with_detail(format!("it is not in {}", name.display())));
            }
            return Ok(Location::offline(conn, Scope::new([root])));
        }
        let mut archive = match check {
            Check::First => Archive::open(name)?,
            Check::WhileRead => Archive::open_unchecked(name)?,
        };
        if let Some(path) = subtree {
            archive = archive.subtree(resolve_local(context, &target::literal(path)?))?;
        }
        Ok(Location::new(archive.scope().clone(), Store::File(archive)))
    }

    /// Selects live subtrees on `conn`.
    pub(crate) fn on_conn(conn: Arc<dyn Conn>, scope: Scope) -> Location {
        Location::new(scope, Store::Nodes(conn))
    }

    /// Opens a directory in which each file is a node.
    pub(crate) fn directory(context: &Context, top: &Path) -> Result<Location, Error> {
        check_outer_cells(top)?;
        let directory = Directory::open(top, context.max_node_size())?;
        directory.check_cells(context)?;
        Ok(Location::new(directory.scope().clone(), Store::Directory(directory)))
    }

    /// Returns the directory, if this is one.
    pub(crate) fn as_directory(&self) -> Option<&Directory> {
        if let Store::Directory(directory) = &self.store { Some(directory) } else { None }
    }

    /// If this is a directory, selects its files for the cell of `target`.
    pub(crate) fn select_cell(&mut self, context: &Context, target: &ZkPath) {
        if let Store::Directory(directory) = &mut self.store {
            *directory = directory.for_target(context, target, &self.scope);
        }
    }

    /// Returns the connection, if the nodes are live.
    pub(crate) fn shared_conn(&self) -> Option<&Arc<dyn Conn>> {
        if let Store::Nodes(conn) = &self.store { Some(conn) } else { None }
    }

    /// Excludes `target` if it is inside this whole ensemble or cell, as a new chroot is.
    pub(crate) async fn exclude_target(&mut self, target: &Location) -> Result<(), Error> {
        let (Some(source), Some(target)) = (self.subtree(), target.subtree()) else {
            return Ok(());
        };
        let inside = zkcells_change::target_inside(&source, &target).await?;
        self.scope.excluded.extend(inside);
        Ok(())
    }

    /// Selects only the subtree `root`.
    pub(crate) fn narrow_to(&mut self, root: ZkPath) {
        self.scope.roots = vec![root];
    }

    /// Excludes the relative `paths` below each of `tops`.
    pub(crate) fn exclude(
        &mut self,
        namespace: Namespace,
        tops: &[ZkPath],
        paths: &[String],
    ) -> Result<(), Stop> {
        for path in paths {
            let path = subpath(path)?;
            let below =
                |root: &ZkPath| path.components().fold(root.clone(), |at, name| at.child(name));
            for (root, excluded) in tops.iter().zip(tops.iter().map(below)) {
                // A scan of all cells uses their own names, so it would not skip this path.
                if root.components().count() < namespace.cell_depth()
                    && Cells::cell_of(&excluded).is_ok_and(|cell| cell.is_local())
                {
                    let why = "--exclude needs the name of the cell in place of local";
                    return Err(Stop::usage(excluded.as_str(), why));
                }
                if let Some(top) = tops.iter().find(|top| top.is_in(&excluded)) {
                    let why = "--exclude would leave out this PATH; omit one of the two";
                    return Err(Stop::usage(top.as_str(), why));
                }
                self.scope.roots.retain(|root| !root.is_in(&excluded));
                self.scope.excluded.push(excluded);
            }
        }
        Ok(())
    }

    /// Returns the number of nodes in a backup file, or 0 for live nodes, whose number is unknown.
    pub(crate) fn node_count(&self) -> usize {
        if let Store::File(archive) = &self.store { archive.nodes() } else { 0 }
    }

    /// Returns the tree, unless it is live.
    fn stored(&self) -> Option<&dyn Source> {
        match &self.store {
            Store::Nodes(_) => None,
            Store::File(archive) => Some(archive),
            Store::Directory(directory) => Some(directory),
            Store::Offline(conn) => Some(conn),
        }
    }

    /// Returns the live subtree, or `None` for a backup file.
    pub(crate) fn subtree(&self) -> Option<Subtree<'_>> {
        Some(Subtree { conn: self.conn()?, scope: self.scope.clone() })
    }
}

impl Source for Location {
    fn scope(&self) -> &Scope {
        &self.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_> {
        match &self.store {
            Store::Nodes(conn) => scan_all(&**conn, roots, options),
            Store::File(archive) => archive.entries(roots, options),
            Store::Directory(directory) => directory.entries(roots, options),
            Store::Offline(conn) => {
                match roots.iter().find_map(|root| unsaved_ancestor(conn, root)) {
                    Some(err) => stream::iter([Err(err)]).boxed(),
                    None => conn.entries(roots, options),
                }
            }
        }
    }

    fn has_only_data(&self) -> bool {
        self.stored().is_some_and(Source::has_only_data)
    }

    fn conn(&self) -> Option<&dyn Conn> {
        if let Store::Nodes(conn) = &self.store { Some(&**conn) } else { None }
    }

    fn consistency(&self) -> Consistency {
        self.stored().map_or(Consistency::Unknown, Source::consistency)
    }

    fn capture_info(&self) -> CaptureInfo {
        if let Some(stored) = self.stored() {
            return stored.capture_info();
        }
        let mut capture_info = CaptureInfo::default();
        capture_info.places = self.places.clone();
        capture_info
    }

    fn missing(&self) -> &[ZkPath] {
        self.stored().map_or(&[], Source::missing)
    }

    fn has_stats(&self) -> bool {
        self.stored().is_none_or(Source::has_stats)
    }

    fn has_acls(&self) -> bool {
        self.stored().is_none_or(Source::has_acls)
    }
}

/// Returns the servers of each root or cell in `scope`.
pub(crate) fn places_of(context: &Context, scope: &Scope) -> Vec<Place> {
    let mut paths = scope.roots.clone();
    if paths.iter().any(|path| context.is_cell_list(path)) {
        paths = context.cells.known().iter().map(Cells::path_of).collect();
    }
    paths.retain(|path| scope.contains(path));
    paths.iter().filter_map(|path| place_of(context, path)).collect()
}

/// Returns the servers that the connection of `context` uses for `path`.
pub(crate) fn place_of(context: &Context, path: &ZkPath) -> Option<Place> {
    trees::place_of(&context.cells, context.namespace(), path)
}

/// Replaces `local` in `path` with the local cell's name.
pub(crate) fn resolve_local(context: &Context, path: &ZkPath) -> ZkPath {
    if context.is_single_ensemble || context.offline.is_some() {
        return path.clone();
    }
    let resolved = Cells::cell_of(path).ok().filter(CellName::is_local).and_then(|cell| {
        let name = context.cells.resolve(&cell).ok()?;
        Rebase::new(Cells::path_of(&cell), Cells::path_of(&name)).apply(path)
    });
    resolved.unwrap_or_else(|| path.clone())
}

/// Returns the connect string of `path`. Cells with the same one may share a session.
pub(crate) fn servers_of(context: &Context, path: &ZkPath) -> Option<String> {
    place_of(context, path).map(|place| place.servers)
}

/// Returns the saved subtrees of `conn` that are descendants of `path`.
fn saved_below<'a>(conn: &'a OfflineConn, path: &'a ZkPath) -> impl Iterator<Item = &'a ZkPath> {
    conn.scope().roots.iter().filter(move |saved| saved.is_in(path) && *saved != path)
}

/// Returns an error if `path` is above a saved subtree. Its data and its other children would look deleted.
fn unsaved_ancestor(conn: &OfflineConn, path: &ZkPath) -> Option<Error> {
    let saved = names::display_name(saved_below(conn, path).next()?);
    let why = format!("the backup has only a part of it; name a saved subtree, such as {saved}");
    Some(Error::new("", path, ErrorKind::BadArguments).with_detail(why))
}

/// Returns the error for `--versions` with a directory of files.
pub(crate) fn no_versions() -> Stop {
    Stop::usage("--versions", "directories of files have no versions")
}

/// Returns the file that the argument `text` names.
pub(crate) fn file_name(text: &str) -> &Path {
    Path::new(if text == "-" { files::STDIN } else { text.strip_prefix("file:").unwrap_or(text) })
}

pub(crate) fn not_a_node(text: &str) -> Stop {
    Stop::usage(text, "the target must be a node; use zk backup or zk cp -r to write files")
}
