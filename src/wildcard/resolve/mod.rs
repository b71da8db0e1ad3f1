//! Expands wildcard patterns into node paths by listing the tree level by level, with one `Search` per cell.

use std::collections::HashSet;
use std::future::Future;

use futures::stream::{self, StreamExt};

use super::pattern::{Component, IntoPattern, Pattern};
use crate::conn::{Conn, ConnExt};
use crate::model::{Error, ErrorKind, Read, ReadReply, ZkPath};

/// The result of [`resolve`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Resolved {
    /// The matching paths, in the order of the patterns, and sorted by name for each pattern.
    ///
    /// A path that matches two patterns is listed twice.
    pub paths: Vec<ZkPath>,
    /// The parts of the tree that could not be read. If this is empty, `paths` is complete.
    pub failed: Vec<Failed>,
    /// The number of cells that were searched without an error, whether or not they had a match.
    ///
    /// A cell counts once for each pattern that searched it.
    pub searched: usize,
}

impl Resolved {
    /// Returns the paths if the result is complete.
    ///
    /// # Errors
    ///
    /// The error of the first cell or node that could not be read.
    pub fn complete(self) -> Result<Vec<ZkPath>, Error> {
        match self.failed.into_iter().next() {
            None => Ok(self.paths),
            Some(failed) => Err(failed.error),
        }
    }
}

/// A part of the tree that could not be read.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failed {
    /// The top of this part: `/zk/nyc` for a cell, or the path of a node that denied access.
    pub prefix: ZkPath,
    /// The reason.
    pub error: Error,
}

/// How many cells are searched at the same time.
const MAX_CONCURRENT_CELLS: usize = 32;

/// How many reads one request contains. This limits the size of its reply.
const MAX_READS_PER_REQUEST: usize = 1000;

/// The number of components in the path of a cell, such as `/zk/nyc`.
const CELL_LEVEL: usize = 2;

/// Finds the nodes that match `patterns`.
///
/// In `/zk/*/motd`, the star stands for all known cells. If a cell does not answer, it is listed in
/// [`Resolved::failed`], and the result has the nodes of all other cells.
///
/// A [literal](Pattern::is_literal) pattern returns its path without a check that the node exists.
///
/// Each component with a wildcard costs one round trip per cell.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::{MemoryConn, Mode, tree, wildcard};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/zk/nyc/motd", "hello", Mode::Persistent).await?;
/// tree::create_all(&conn, "/zk/lax/motd", "hi", Mode::Persistent).await?;
/// let found = wildcard::resolve(&conn, ["/zk/*/motd", "/zk/nyc/other"]).await?;
/// assert_eq!(found.complete()?, ["/zk/lax/motd", "/zk/nyc/motd", "/zk/nyc/other"]);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `BadPattern` if a pattern is malformed. Errors of cells are in [`Resolved::failed`].
#[doc(alias = "ResolveWildcards")]
pub fn resolve<P: IntoPattern>(
    conn: &dyn Conn,
    patterns: impl IntoIterator<Item = P>,
) -> impl Future<Output = Result<Resolved, Error>> + Send {
    let patterns: Result<Vec<Pattern>, Error> =
        patterns.into_iter().map(IntoPattern::into_pattern).collect();
    async move { Ok(resolve_all(conn, &patterns?).await) }
}

async fn resolve_all(conn: &dyn Conn, patterns: &[Pattern]) -> Resolved {
    // Futures are collected first, here and below. Otherwise the compiler cannot prove that the
    // stream is `Send`.
    let tops: Vec<_> = patterns.iter().map(|pattern| split_by_cell(conn, pattern)).collect();
    let mut tops = stream::iter(tops).buffered(MAX_CONCURRENT_CELLS);
    let mut parts = Vec::new();
    let mut searches = Vec::new();
    while let Some((part, cells)) = tops.next().await {
        parts.push(part);
        for search in cells {
            searches.push((parts.len(), search));
            parts.push(Resolved::default());
        }
    }
    let found = searches.into_iter().map(|(part, mut search)| async move {
        search.descend(usize::MAX).await;
        (part, search.finish().await)
    });
    let found: Vec<_> = found.collect();
    let mut found = stream::iter(found).buffer_unordered(MAX_CONCURRENT_CELLS);
    while let Some((part, resolved)) = found.next().await {
        // Invariant: the loop above has pushed this part.
        parts[part] = resolved;
    }
    merge(parts)
}

/// Resolves the first components of `pattern`. Returns a search for each cell that they match.
async fn split_by_cell<'a>(
    conn: &'a dyn Conn,
    pattern: &'a Pattern,
) -> (Resolved, Vec<Search<'a>>) {
    if let Some(path) = pattern.literal_path() {
        return (Resolved { paths: vec![path], ..Resolved::default() }, Vec::new());
    }
    let mut search = Search::new(conn, pattern);
    search.descend(CELL_LEVEL).await;
    let (cells, failed) = search.split();
    (Resolved { failed, ..Resolved::default() }, cells)
}

fn merge(parts: Vec<Resolved>) -> Resolved {
    let mut all = Resolved::default();
    let mut known = HashSet::new();
    for part in parts {
        all.paths.extend(part.paths);
        all.searched += part.searched;
        // A cell that does not answer fails for each pattern.
        all.failed.extend(part.failed.into_iter().filter(|f| known.insert(f.prefix.clone())));
    }
    all
}

/// The search for one pattern in one cell, or above the cells.
struct Search<'a> {
    conn: &'a dyn Conn,
    pattern: &'a Pattern,
    /// The cell, or the root if the search is above the cells.
    prefix: ZkPath,
    level: usize,
    /// The paths that match the first `level` components, sorted.
    found: Vec<ZkPath>,
    /// Whether these paths are known to exist.
    known_to_exist: bool,
    failed: Vec<Failed>,
    /// Whether the connection has failed. More reads would only wait for the same error.
    is_conn_failed: bool,
}

impl<'a> Search<'a> {
    fn new(conn: &'a dyn Conn, pattern: &'a Pattern) -> Self {
        Search {
            conn,
            pattern,
            prefix: ZkPath::root(),
            level: 0,
            found: vec![ZkPath::root()],
            known_to_exist: true,
            failed: Vec::new(),
            is_conn_failed: false,
        }
    }

    /// Matches the components up to `level`, or up to the end of the pattern.
    async fn descend(&mut self, level: usize) {
        while self.level < level {
            if self.is_conn_failed {
                // These paths match only a part of the pattern.
                self.found.clear();
                return;
            }
            let Some(component) = self.pattern.components().get(self.level) else { return };
            self.level += 1;
            match component {
                Component::Name(name) => {
                    self.found = self.found.iter().map(|path| path.child(name)).collect();
                    self.known_to_exist = false;
                }
                Component::Names(names) => {
                    let below = |path| names.iter().map(move |name| ZkPath::child(path, name));
                    self.found = self.found.iter().flat_map(below).collect();
                    self.known_to_exist = false;
                }
                wild @ Component::Wild(_) => {
                    self.list(wild).await;
                    self.known_to_exist = true;
                }
            }
        }
    }

    /// Returns one search for each cell, and one for all other paths.
    fn split(self) -> (Vec<Search<'a>>, Vec<Failed>) {
        let Search { conn, pattern, level, found, known_to_exist, .. } = self;
        let mut searches: Vec<Search<'a>> = Vec::new();
        for path in found {
            let prefix = if is_cell(&path) { path.clone() } else { ZkPath::root() };
            match searches.last_mut() {
                Some(last) if last.prefix == prefix => last.found.push(path),
                _ => searches.push(Search {
                    conn,
                    pattern,
                    prefix,
                    level,
                    found: vec![path],
                    known_to_exist,
                    failed: Vec::new(),
                    is_conn_failed: false,
                }),
            }
        }
        (searches, self.failed)
    }

    async fn list(&mut self, wild: &Component) {
        let parents = std::mem::take(&mut self.found);
        for parents in parents.chunks(MAX_READS_PER_REQUEST) {
            if self.is_conn_failed {
                return;
            }
            let answers = match parents {
                [parent] => {
                    let listed = self.conn.children(parent).await;
                    vec![listed.map(|children| children.names)]
                }
                _ => self.read(parents, Read::Children, names).await,
            };
            for (parent, answer) in parents.iter().zip(answers) {
                match answer {
                    Ok(mut names) => {
                        names.retain(|name| wild.matches(name));
                        names.sort_unstable();
                        self.found.extend(names.iter().map(|name| parent.child(name)));
                    }
                    Err(err) if err.kind() == ErrorKind::NoNode => {}
                    Err(err) => self.fail(parent, err),
                }
            }
        }
    }

    /// Removes paths that do not exist, and returns the result.
    async fn finish(mut self) -> Resolved {
        if !self.known_to_exist {
            let candidates = std::mem::take(&mut self.found);
            for paths in candidates.chunks(MAX_READS_PER_REQUEST) {
                if self.is_conn_failed {
                    break;
                }
                let answers = match paths {
                    [path] => vec![self.conn.exists(path).await.map(|stat| stat.is_some())],
                    _ => self.read(paths, Read::Exists, exists).await,
                };
                for (path, answer) in paths.iter().zip(answers) {
                    match answer {
                        Ok(true) => self.found.push(path.clone()),
                        Ok(false) => {}
                        Err(err) => self.fail(path, err),
                    }
                }
            }
        }
        let searched = usize::from(self.failed.is_empty() && is_cell(&self.prefix));
        Resolved { paths: self.found, failed: self.failed, searched }
    }

    /// Reads `paths` in one request. If the whole request fails, the result is that one error.
    async fn read<T>(
        &self,
        paths: &[ZkPath],
        read: fn(ZkPath) -> Read,
        extract: fn(ReadReply) -> Option<T>,
    ) -> Vec<Result<T, Error>> {
        match self.conn.read_many(paths.iter().cloned().map(read)).await {
            Ok(answers) => answers
                .into_iter()
                .zip(paths)
                .map(|(answer, path)| {
                    extract(answer?)
                        .ok_or_else(|| Error::new("resolve", path, ErrorKind::Unexpected))
                })
                .collect(),
            Err(err) => vec![Err(err)],
        }
    }

    /// Records an error at `path`. If the connection has failed, the search ends.
    fn fail(&mut self, path: &ZkPath, error: Error) {
        let node_only = matches!(error.kind(), ErrorKind::NoAuth | ErrorKind::BadPath);
        if !node_only && std::mem::replace(&mut self.is_conn_failed, true) {
            return;
        }
        let outside = self.prefix.is_root();
        let prefix = if node_only || outside { path.clone() } else { self.prefix.clone() };
        self.failed.push(Failed { prefix, error });
    }
}

/// Whether `path` is the path of a cell, such as `/zk/nyc`.
fn is_cell(path: &ZkPath) -> bool {
    let mut components = path.components();
    components.next() == Some("zk") && components.next().is_some() && components.next().is_none()
}

fn names(reply: ReadReply) -> Option<Vec<String>> {
    if let ReadReply::Children(names) = reply { Some(names) } else { None }
}

fn exists(reply: ReadReply) -> Option<bool> {
    if let ReadReply::Exists(stat) = reply { Some(stat.is_some()) } else { None }
}

#[cfg(test)]
mod tests;
