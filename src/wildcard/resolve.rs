//! Finds the nodes that match wildcard patterns by listing the tree level by level, with one `CellSearch` per cell.

use std::collections::{HashMap, HashSet};
use std::future::Future;

use futures::stream::{self, StreamExt};
use serde::de::DeserializeOwned;

use super::pattern::{Component, IntoPattern, Pattern};
use crate::conn::Conn;
use crate::model::{
    Error, ErrorKind, Failed, Node, Partial, Position, Read, ReadReply, Request, Result, Versioned,
    ZkPath,
};
use crate::runtime::join::join_all;
use crate::tree::read::{BatchReader, call_batch};

/// The result of a search, even if no cell has replied.
#[derive(Debug, Default)]
pub struct Resolved {
    /// The matching paths, if the goal is `Paths`.
    pub found: Vec<ZkPath>,
    /// The matching nodes, if the goal is `Nodes`.
    nodes: Vec<(ZkPath, Node)>,
    /// The parts that could not be searched.
    pub failed: Vec<Failed>,
    /// How many cells were searched without an error, even if they had no match.
    pub searched: usize,
    has_reply: bool,
}

/// What a search returns for each match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    /// Its path.
    Paths,
    /// Its path, data and stat.
    Nodes,
}

/// How many searches run at the same time, unless there are more cells. Each cell always has one, because a cell
/// that is down would keep others waiting for a whole deadline.
const MAX_CONCURRENT_SEARCHES: usize = 32;

/// The most paths that braces may add below the matches of a wildcard. Beyond that, those matches are listed instead.
const MAX_CANDIDATES: usize = 100_000;

/// The number of components in the path of a cell, such as `/zk/nyc`.
const CELL_LEVEL: usize = 2;

/// Finds the nodes that match `pattern`, sorted by name.
///
/// In `/zk/*/motd`, the star stands for all known cells. If a cell is unreachable, it is listed in
/// [`Partial::failed`], and the result has the nodes of all other cells. All cells are searched at the same
/// time, so any number of unreachable cells cost the deadline of one call.
///
/// A cell whose servers all refuse connections costs at most 2 s, and later searches report it at once, until it
/// accepts a connection. But a search waits for its deadline, like any other call, if it names just one cell, as
/// `/zk/nyc/*` does, or if a cell is silent, has no quorum, or is down behind a gateway.
///
/// Only existing nodes are returned, even for a pattern without wildcards. To get their data as well, use [`read`]. The
/// pattern `/zk/*` sends no request to any cell.
///
/// Each component with a wildcard takes a few round trips, even for thousands of nodes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{MemoryConn, Mode, tree, wildcard};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/zk/nyc/motd", "hello", Mode::Persistent).await?;
/// tree::create_all(&conn, "/zk/lax/motd", "hi", Mode::Persistent).await?;
/// let found = wildcard::resolve(&conn, "/zk/*/motd").await?;
/// assert_eq!(found.complete()?, ["/zk/lax/motd", "/zk/nyc/motd"]);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `BadPattern` if the pattern is malformed. The error of the first cell, such as `NotSent` or `UnknownCell`, if cells
/// were asked and none has replied. Otherwise such errors are in [`Partial::failed`].
pub fn resolve(
    conn: &dyn Conn,
    pattern: impl IntoPattern,
) -> impl Future<Output = Result<Partial<ZkPath>>> + Send {
    resolve_all(conn, [pattern])
}

/// Like [`resolve`], for several patterns. The paths are in the order of `patterns`, so a path may be listed twice.
///
/// A cell that is down is listed once, and delays the call only once.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// let conn = zkcells::MemoryConn::new();
/// let found = zkcells::wildcard::resolve_all(&conn, ["/zookeeper/q*", "/*"]).await?;
/// assert_eq!(found.complete()?, ["/zookeeper/quota", "/zookeeper"]);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// The errors of [`resolve`].
#[doc(alias = "ResolveWildcards")]
pub fn resolve_all<P: IntoPattern>(
    conn: &dyn Conn,
    patterns: impl IntoIterator<Item = P>,
) -> impl Future<Output = Result<Partial<ZkPath>>> + Send {
    let patterns: Result<Vec<Pattern>> =
        patterns.into_iter().map(IntoPattern::into_pattern).collect();
    async move {
        let Resolved { found, failed, .. } = search_patterns(conn, &patterns?, Goal::Paths).await?;
        Ok(Partial { found, failed })
    }
}

/// Reads the nodes that match `pattern`, and returns their paths with their data and stats, sorted by name.
///
/// It searches like [`resolve`], so an unreachable cell is listed in [`Partial::failed`], and the result has the nodes
/// of all other cells. A node that the session may not read is listed there, too. A node that is deleted before its
/// data is read is left out.
///
/// The nodes are read in batches, and the result is not a snapshot. The replies in flight are bounded in bytes, but the
/// result holds the data of all matches. To keep the nodes up to date, use [`view::watch`](crate::view::watch()).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{MemoryConn, Mode, tree, wildcard};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/zk/nyc/hosts/db", "db1:3306", Mode::Persistent).await?;
/// tree::create_all(&conn, "/zk/lax/hosts/db", "db2:3306", Mode::Persistent).await?;
/// let hosts = wildcard::read(&conn, "/zk/*/hosts/*").await?;
/// for failed in &hosts.failed {
///     eprintln!("{} is unknown: {}", failed.prefix, failed.error);
/// }
/// for (path, node) in &hosts.found {
///     println!("{path} has {:?} in version {}", node.data, node.stat.version);
/// }
/// assert_eq!(hosts.found[0].0, "/zk/lax/hosts/db");
/// assert_eq!(hosts.found[0].1.data, "db2:3306");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// The errors of [`resolve`]: `BadPattern`, or the error of the first cell if no cell has replied.
///
/// # Cancel safety
///
/// It writes nothing and sets no watch, so the future can be dropped at any time.
pub fn read(
    conn: &dyn Conn,
    pattern: impl IntoPattern,
) -> impl Future<Output = Result<Partial<(ZkPath, Node)>>> + Send {
    let pattern = pattern.into_pattern();
    async move {
        let patterns = [pattern?];
        let Resolved { nodes, failed, .. } = search_patterns(conn, &patterns, Goal::Nodes).await?;
        Ok(Partial { found: nodes, failed })
    }
}

/// Like [`read`], but decodes each node from JSON. A node that does not decode as `T` is listed as failed, with
/// `BadData`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/ports/web": 80, "/ports/db": "?"}"#)?.connect();
/// let ports = zkcells::wildcard::read_json::<u16>(&conn, "/ports/*").await?;
/// assert_eq!(ports.found[0].1.value, 80);
/// assert_eq!(ports.failed[0].prefix, "/ports/db");
/// # Ok(()) }
/// ```
///
/// To keep the values up to date, use [`view::watch_json`](crate::view::watch_json).
///
/// # Errors
///
/// The errors of [`resolve`].
///
/// # Cancel safety
///
/// It writes nothing and sets no watch, so the future can be dropped at any time.
pub fn read_json<T: DeserializeOwned>(
    conn: &dyn Conn,
    pattern: impl IntoPattern,
) -> impl Future<Output = Result<Partial<(ZkPath, Versioned<T>)>>> + Send {
    let nodes = read(conn, pattern);
    async move { Ok(nodes.await?.try_map(|path, node| Versioned::decode("read", path, node))) }
}

/// Searches for all `patterns`. Fails if cells were asked and none has replied.
async fn search_patterns(conn: &dyn Conn, patterns: &[Pattern], goal: Goal) -> Result<Resolved> {
    let has_several_cells =
        patterns.chunk_by(|a, b| a.named_cells() == b.named_cells()).count() > 1;
    let mut distinct = Vec::new();
    for pattern in patterns {
        // After this error, the search would only wait for another deadline.
        distinct.push(pattern.try_without_repeated_cell(conn).await?);
    }
    let mut searches = Vec::new();
    for pattern in &distinct {
        let fails_fast =
            pattern.spans_cells() || (has_several_cells && pattern.matches_name(0, "zk"));
        searches.push(CellSearch { fails_fast, ..CellSearch::new(conn, pattern) });
    }
    let resolved = search(searches, goal).await;
    match resolved.failed.first() {
        Some(first) if !resolved.has_reply => Err(first.error.clone()),
        _ => Ok(resolved),
    }
}

/// Like [`resolve`], for callers that read the nodes next and report each failure. A literal is not checked, and
/// `conn` decides how long a cell may refuse connections.
///
/// It searches each cell that `pattern` names, so readers first call [`Pattern::without_repeated_cell`].
pub async fn expand(conn: &dyn Conn, pattern: &Pattern) -> Resolved {
    match pattern.literal_path() {
        Some(path) => Resolved { found: vec![path], ..Resolved::default() },
        None => search(vec![CellSearch::new(conn, pattern)], Goal::Paths).await,
    }
}

/// Splits `tops`, which has one search from the root for each pattern, by cell, and searches all cells concurrently.
async fn search(tops: Vec<CellSearch<'_>>, goal: Goal) -> Resolved {
    // Futures are collected first, here and below. Otherwise the compiler cannot prove that the
    // stream is `Send`.
    let tops: Vec<_> = tops.into_iter().map(CellSearch::split).collect();
    let mut tops = stream::iter(tops).buffered(MAX_CONCURRENT_SEARCHES);
    // Searches run by cell, but results keep the order of the patterns. So each search reserves its place here.
    let mut parts = Vec::new();
    let mut searches: HashMap<ZkPath, Vec<_>> = HashMap::new();
    while let Some((part, cells)) = tops.next().await {
        parts.push(part);
        for search in cells {
            searches.entry(search.prefix.clone()).or_default().push((parts.len(), search));
            parts.push(Resolved::default());
        }
    }
    let limit = (MAX_CONCURRENT_SEARCHES / searches.len().max(1)).max(1);
    let cells: Vec<_> = searches.into_values().map(|cell| search_cell(cell, limit, goal)).collect();
    for (part, resolved) in join_all(cells).await.into_iter().flatten() {
        // Invariant: the loop above has pushed this part.
        parts[part] = resolved;
    }
    merge(parts)
}

/// Runs the numbered `searches` of one cell, `limit` at a time, until the cell turns out to be unavailable.
async fn search_cell(
    searches: Vec<(usize, CellSearch<'_>)>,
    limit: usize,
    goal: Goal,
) -> Vec<(usize, Resolved)> {
    let running = searches.into_iter().map(|(part, mut search)| async move {
        search.descend(usize::MAX).await;
        (part, search.finish(goal).await)
    });
    let running: Vec<_> = running.collect();
    let mut running = stream::iter(running).buffer_unordered(limit);
    let mut results = Vec::new();
    while let Some((part, resolved)) = running.next().await {
        let is_down = resolved
            .failed
            .iter()
            .any(|it| Position::of(&it.prefix).is_cell_root() && it.error.is_unavailable());
        results.push((part, resolved));
        if is_down {
            break;
        }
    }
    results
}

fn merge(parts: Vec<Resolved>) -> Resolved {
    let mut all = Resolved::default();
    let mut known = HashSet::new();
    for part in parts {
        all.found.extend(part.found);
        all.nodes.extend(part.nodes);
        all.searched += part.searched;
        all.has_reply |= part.has_reply;
        // An unreachable cell fails for each pattern.
        all.failed.extend(part.failed.into_iter().filter(|f| known.insert(f.prefix.clone())));
    }
    all
}

/// The search for one pattern in one cell, or above the cells.
struct CellSearch<'a> {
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
    /// Whether reads give up before their deadline if the servers keep refusing connections.
    fails_fast: bool,
    /// Whether a server has replied. The list of cells needs none, so it does not count.
    has_reply: bool,
}

impl<'a> CellSearch<'a> {
    fn new(conn: &'a dyn Conn, pattern: &'a Pattern) -> Self {
        CellSearch {
            conn,
            pattern,
            prefix: ZkPath::root(),
            level: 0,
            found: vec![ZkPath::root()],
            known_to_exist: true,
            failed: Vec::new(),
            is_conn_failed: false,
            fails_fast: false,
            has_reply: false,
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
                Component::Names(names) if self.found.len() * names.len() <= MAX_CANDIDATES => {
                    let below = |path| names.iter().map(move |name| ZkPath::child(path, name));
                    self.found = self.found.iter().flat_map(below).collect();
                    self.known_to_exist = false;
                }
                wild => {
                    self.list(wild).await;
                    // A cell that the pattern names may be missing from the listing.
                    self.known_to_exist =
                        self.level != CELL_LEVEL || self.pattern.named_cells().is_empty();
                }
            }
        }
    }

    /// Matches the first components. Returns the result so far, one search for each cell, and one for all other paths.
    async fn split(mut self) -> (Resolved, Vec<CellSearch<'a>>) {
        self.descend(CELL_LEVEL).await;
        let CellSearch { conn, pattern, level, found, known_to_exist, fails_fast, .. } = self;
        let mut searches: Vec<CellSearch<'a>> = Vec::new();
        for path in found {
            let prefix =
                if Position::of(&path).is_cell_root() { path.clone() } else { ZkPath::root() };
            match searches.last_mut() {
                Some(last) if last.prefix == prefix => last.found.push(path),
                _ => {
                    let found = vec![path];
                    let new = CellSearch { fails_fast, ..CellSearch::new(conn, pattern) };
                    searches.push(CellSearch { prefix, level, found, known_to_exist, ..new });
                }
            }
        }
        (
            Resolved { failed: self.failed, has_reply: self.has_reply, ..Resolved::default() },
            searches,
        )
    }

    async fn list(&mut self, wild: &Component) {
        self.read(Read::Children, |search, parent, reply| match reply {
            ReadReply::Children(listed) if parent.as_str() == "/zk" => {
                let cells = search.pattern.cells(listed);
                search.found.extend(cells.iter().map(|cell| parent.child(cell)));
            }
            ReadReply::Children(mut names) => {
                names.retain(|name| wild.matches(name));
                names.sort_unstable();
                search.found.extend(names.iter().map(|name| parent.child(name)));
            }
            _ => search.fail(parent, Error::unexpected_reply("children", parent)),
        })
        .await;
    }

    /// Reads what `goal` needs from the paths that match, and returns the result. Missing nodes are left out.
    async fn finish(mut self, goal: Goal) -> Resolved {
        let mut nodes = Vec::new();
        if goal == Goal::Nodes || !self.known_to_exist {
            let read: fn(ZkPath) -> Read = match goal {
                Goal::Paths => Read::Exists,
                Goal::Nodes => Read::Get,
            };
            self.read(read, |search, path, reply| match (goal, reply) {
                (Goal::Paths, ReadReply::Exists(Some(_))) => search.found.push(path.clone()),
                (Goal::Paths, ReadReply::Exists(None)) => {}
                (Goal::Nodes, ReadReply::Node(node)) => nodes.push((path.clone(), node)),
                _ => search.fail(path, Error::unexpected_reply(read(path.clone()).name(), path)),
            })
            .await;
        }
        let searched =
            usize::from(self.failed.is_empty() && Position::of(&self.prefix).is_cell_root());
        let CellSearch { found, failed, has_reply, .. } = self;
        Resolved { found, nodes, failed, searched, has_reply }
    }

    /// Takes the paths out of `found`, and reads them, until the connection fails.
    ///
    /// `accept` gets the replies in order. Missing nodes are skipped, and other errors are recorded.
    async fn read(
        &mut self,
        read: fn(ZkPath) -> Read,
        mut accept: impl FnMut(&mut Self, &ZkPath, ReadReply),
    ) {
        let paths = std::mem::take(&mut self.found);
        let CellSearch { conn, fails_fast, .. } = *self;
        // Only the sole read of a level is an ordinary call, because its fixed deadline could pass behind other batches.
        if let ([path], false) = (&paths[..], self.is_conn_failed) {
            let read = read(path.clone());
            let reply = conn
                .call(
                    Request::new(read.op(), path.clone())
                        .with(|new| new.bulk.fails_fast = fails_fast),
                )
                .await;
            return self.note(path, reply.and_then(|reply| read.reply(reply)), &mut accept);
        }
        let total = paths.len();
        let reads: Vec<_> = paths.into_iter().map(read).collect();
        // Even a few large nodes can fill a slow link for so long that a lock is lost, so data is always paced.
        let is_paced = matches!(reads.first(), Some(Read::Get(_)));
        let send = |mut request: Request| {
            request.bulk.fails_fast = fails_fast;
            if is_paced { conn.call(request) } else { call_batch(conn, request, total) }
        };
        let mut reader = BatchReader::new(reads);
        while !self.is_conn_failed
            && let Some((path, reply)) = reader.next_via(&send).await
        {
            self.note(&path, reply, &mut accept);
        }
    }

    /// Passes the `reply` for `path` to `accept`, or records its error.
    fn note(
        &mut self,
        path: &ZkPath,
        reply: Result<ReadReply>,
        accept: &mut impl FnMut(&mut Self, &ZkPath, ReadReply),
    ) {
        self.has_reply |= match &reply {
            Ok(_) => path.as_str() != "/zk",
            Err(err) => matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth),
        };
        match reply {
            Ok(reply) => accept(self, path, reply),
            Err(err) if err.kind() == ErrorKind::NoNode => {}
            Err(err) => self.fail(path, err),
        }
    }

    /// Records an error at `path`. If the connection has failed, the search ends.
    fn fail(&mut self, path: &ZkPath, error: Error) {
        let node_only = matches!(error.kind(), ErrorKind::NoAuth | ErrorKind::BadPath);
        // A failed connection is reported once, not for each of its reads.
        if !node_only && std::mem::replace(&mut self.is_conn_failed, true) {
            return;
        }
        let prefix = if node_only {
            path.clone()
        } else if self.prefix.is_root() {
            // The search ends here, so any match outside the cells may be missing, and not only those below `path`.
            self.pattern.extend_to_wildcard(ZkPath::root())
        } else {
            self.prefix.clone()
        };
        self.failed.push(Failed { prefix, error });
    }
}

#[cfg(test)]
mod tests {
    use zkcells_testkit::UntilStalled as _;

    use super::*;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::model::{Mode, Op, Version};
    use crate::spy::{Spy, refuse};
    use crate::tree;

    async fn tree_of(paths: &[&str]) -> MemoryConn {
        let conn = MemoryConn::new();
        for path in paths {
            tree::put(&conn, *path, "", Mode::Persistent).await.unwrap();
        }
        conn
    }

    async fn paths(conn: &dyn Conn, patterns: &[&str]) -> Vec<ZkPath> {
        resolve_all(conn, patterns).await.unwrap().complete().unwrap()
    }

    #[tokio::test]
    async fn patterns_resolve_as_in_vitess() {
        let nothing: &[&str] = &[];
        let conn = tree_of(&["/zk/nyc/path1", "/zk/nyc/path2"]).await;
        assert_eq!(paths(&conn, &["/zk/nyc/missing"]).await, nothing);
        assert_eq!(paths(&conn, &["/zk/nyc/none*"]).await, nothing);
        assert_eq!(paths(&conn, &["/zk/nyc/path1"]).await, ["/zk/nyc/path1"]);
        assert_eq!(paths(&conn, &["/zk/nyc/*"]).await, ["/zk/nyc/path1", "/zk/nyc/path2"]);
        let three = ["/zk/nyc/path2", "/zk/nyc/missing", "/zk/nyc/path1"];
        assert_eq!(paths(&conn, &three).await, ["/zk/nyc/path2", "/zk/nyc/path1"]);
        assert_eq!(paths(&conn, &["/zk/nyc/absent/*/actionlog"]).await, nothing);

        let conn = tree_of(&["/zk/nyc/path1/actionlog", "/zk/nyc/path2/actionlog"]).await;
        assert_eq!(
            paths(&conn, &["/zk/nyc/*/actionlog"]).await,
            ["/zk/nyc/path1/actionlog", "/zk/nyc/path2/actionlog"]
        );

        let conn = tree_of(&[
            "/zk/nyc/path1/shards/shard1/actionlog",
            "/zk/nyc/path1/shards/shard2/other",
            "/zk/nyc/path2/shards/shard3/actionlog",
        ])
        .await;
        assert_eq!(
            paths(&conn, &["/zk/nyc/*/shards/*/actionlog"]).await,
            ["/zk/nyc/path1/shards/shard1/actionlog", "/zk/nyc/path2/shards/shard3/actionlog"]
        );
        assert_eq!(paths(&conn, &["/zk/nyc/shards/*/actionlog"]).await, nothing);

        let conn = tree_of(&["/zk/ny/shards", "/zk/nj/shards"]).await;
        assert_eq!(paths(&conn, &["/zk/*/shards"]).await, ["/zk/nj/shards", "/zk/ny/shards"]);

        let conn = tree_of(&[
            "/zk/ny/shards/b/actionlog",
            "/zk/ny/shards/a/actionlog",
            "/zk/nj/shards/d/actionlog",
            "/zk/nj/shards/c/actionlog",
        ])
        .await;
        assert_eq!(
            paths(&conn, &["/zk/*/shards/*/actionlog"]).await,
            [
                "/zk/nj/shards/c/actionlog",
                "/zk/nj/shards/d/actionlog",
                "/zk/ny/shards/a/actionlog",
                "/zk/ny/shards/b/actionlog",
            ]
        );
    }

    #[tokio::test]
    async fn a_second_wildcard_outside_of_zk_lists_no_cells() {
        let conn = tree_of(&["/zk/nyc", "/foo/bar"]).await;
        let spy = Spy::new(conn);
        assert_eq!(paths(&spy, &["/foo/*"]).await, ["/foo/bar"]);
        assert_eq!(spy.take(), ["children /foo"]);
        assert_eq!(paths(&spy, &["/{foo,zk}/*"]).await, ["/foo/bar", "/zk/nyc"]);
    }

    #[tokio::test]
    async fn listed_nodes_are_not_checked_again() {
        let conn =
            tree_of(&["/zk/a/vt/tablets/1", "/zk/a/vt/tablets/2", "/zk/b/vt/tablets/3", "/zk/c"])
                .await;
        let spy = Spy::new(conn);
        let found = paths(&spy, &["/zk/*/vt/tablets/*"]).await;
        assert_eq!(found, ["/zk/a/vt/tablets/1", "/zk/a/vt/tablets/2", "/zk/b/vt/tablets/3"]);
        assert_eq!((spy.count("children"), spy.count("exists")), (4, 0));
        let mut sent = spy.take();
        sent.sort();
        assert_eq!(
            sent,
            [
                "children /zk",
                "children /zk/a/vt/tablets",
                "children /zk/b/vt/tablets",
                "children /zk/c/vt/tablets"
            ]
        );
        assert_eq!(paths(&spy, &["/zk/*"]).await, ["/zk/a", "/zk/b", "/zk/c"]);
        assert_eq!(spy.take(), ["children /zk"]);
    }

    #[tokio::test]
    async fn nodes_below_the_last_wildcard_are_checked_in_one_request() {
        let conn = tree_of(&["/zk/a/1/motd", "/zk/a/2", "/zk/a/3/motd"]).await;
        let spy = Spy::new(conn);
        assert_eq!(paths(&spy, &["/zk/a/*/motd"]).await, ["/zk/a/1/motd", "/zk/a/3/motd"]);
        assert_eq!(spy.take(), ["children /zk/a", "read_many(3) /zk/a/1/motd"]);
        assert_eq!(paths(&spy, &["/zk/a/*/m*"]).await, ["/zk/a/1/motd", "/zk/a/3/motd"]);
        assert_eq!(spy.take(), ["children /zk/a", "read_many(3) /zk/a/1"]);
    }

    #[tokio::test]
    async fn the_data_of_a_thousand_matches_takes_one_listing_and_one_batch() {
        let conn = MemoryConn::new();
        let nodes = (0..1000).map(|n| (format!("/tablets/{n:03}/action"), "stop"));
        tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        let spy = Spy::meddling(conn, |request, _| {
            if matches!(request.op, Op::ReadMany(_)) {
                assert_ne!(
                    request.bulk.scheduling,
                    crate::model::Scheduling::Single,
                    "only bulk reads are bounded"
                );
            }
            None
        });
        let nodes = read(&spy, "/tablets/*/action").await.unwrap().complete().unwrap();
        assert_eq!((nodes.len(), spy.count("exists")), (1000, 0));
        assert_eq!(spy.take(), ["children /tablets", "read_many(1000) /tablets/000/action"]);
    }

    #[tokio::test]
    async fn a_node_that_is_deleted_after_the_listing_is_not_read() {
        let conn = tree_of(&["/d/1", "/d/2"]).await;
        let spy = Spy::meddling(conn, |request, other| {
            if matches!(request.op, Op::ReadMany(_)) {
                other.delete("/d/1", Version::Any).until_stalled().unwrap().unwrap();
            }
            None
        });
        let nodes = read(&spy, "/d/*").await.unwrap().complete().unwrap();
        assert_eq!(nodes.iter().map(|(path, _)| path.as_str()).collect::<Vec<_>>(), ["/d/2"]);
    }

    #[tokio::test]
    async fn a_cell_that_fails_after_the_listing_is_reported_once() {
        let conn = tree_of(&["/zk/a/1", "/zk/a/2", "/zk/b/1"]).await;
        let spy = Spy::meddling(conn, |request, _| {
            if request.path == "/zk/a/1" { refuse(request, ErrorKind::Timeout) } else { None }
        });
        let Partial { found, failed } = read(&spy, "/zk/*/*").await.unwrap();
        assert_eq!(found.iter().map(|(path, _)| path.as_str()).collect::<Vec<_>>(), ["/zk/b/1"]);
        assert_eq!(failed.iter().map(|it| it.prefix.as_str()).collect::<Vec<_>>(), ["/zk/a"]);
    }

    #[tokio::test]
    async fn a_failure_outside_the_cells_names_the_part_before_the_first_wildcard() {
        for (pattern, prefix) in [
            ("/app/*", "/app"),
            ("/app/*/x", "/app"),
            ("/app/*/*", "/app"),
            ("/app/{k0,k1}/x", "/app"),
            ("/app/k0/*", "/app/k0"),
            ("/a*/k0/x", "/"),
        ] {
            let conn = tree_of(&["/app/k0/x", "/app/k1/x", "/other"]).await;
            let spy = Spy::meddling(conn, |request, _| {
                let fails = request.path.as_str().starts_with("/app/k0");
                if fails { refuse(request, ErrorKind::Timeout) } else { None }
            });
            let patterns = [Pattern::new(pattern).unwrap(), Pattern::new("/o*").unwrap()];
            let failed = search_patterns(&spy, &patterns, Goal::Nodes).await.unwrap().failed;
            let prefixes: Vec<_> = failed.iter().map(|it| it.prefix.as_str()).collect();
            assert_eq!(prefixes, [prefix], "{pattern}");
        }
    }

    #[tokio::test]
    async fn a_level_is_one_batch() {
        let conn = MemoryConn::new();
        let nodes = (0..2500).map(|n| (format!("/d/{n:04}/x"), ""));
        tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        let spy = Spy::new(conn);
        assert_eq!(paths(&spy, &["/d/*/x"]).await.len(), 2500);
        assert_eq!(spy.take(), ["children /d", "read_many(2500) /d/0000/x"]);
    }

    #[tokio::test]
    async fn a_search_ends_with_its_first_failed_batch() {
        let conn = MemoryConn::new();
        let nodes = (0..33_000).map(|n| (format!("/d/{n:05}/x"), ""));
        tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        for pattern in ["/d/*/x", "/d/*/*"] {
            let spy = Spy::meddling(conn.clone(), |request, _| {
                let is_batch = matches!(request.op, Op::ReadMany(_));
                if is_batch { refuse(request, ErrorKind::Timeout) } else { None }
            });
            let Partial { found, failed } = read(&spy, pattern).await.unwrap();
            assert_eq!((found.len(), failed.len()), (0, 1), "{pattern}");
            assert_eq!(spy.take().len(), 2, "{pattern}");
        }
    }

    #[tokio::test]
    async fn braces_without_wildcards_need_no_listing() {
        let conn = tree_of(&["/zk/local/x1", "/zk/global/x2", "/zk/nyc/x3"]).await;
        let spy = Spy::meddling(conn, |request, _| {
            let hidden = request.path == "/zk" && matches!(request.op, Op::Children(_));
            hidden.then(|| request.error(ErrorKind::NoAuth))
        });
        let found = paths(&spy, &["/zk/{local,global}/x*"]).await;
        assert_eq!(found, ["/zk/global/x2", "/zk/local/x1"]);
        assert_eq!(paths(&spy, &["/zk/{nyc,local}/x3"]).await, ["/zk/nyc/x3"]);
    }

    #[tokio::test]
    async fn a_failed_cell_is_asked_once_and_does_not_affect_the_others() {
        let conn =
            tree_of(&["/zk/a/v/1/x", "/zk/a/v/2/x", "/zk/b/v/1/x", "/zk/b/v/2/x", "/zk/c/v/1/x"])
                .await;
        let unreachable = ZkPath::new("/zk/b").unwrap();
        let spy = Spy::meddling(conn, move |request, _| {
            if request.path.is_in(&unreachable) {
                refuse(request, ErrorKind::NotSent)
            } else {
                None
            }
        });
        let found = resolve(&spy, "/zk/*/{v,w}/*/x").await.unwrap();
        assert_eq!(found.found, ["/zk/a/v/1/x", "/zk/a/v/2/x", "/zk/c/v/1/x"]);
        assert_eq!(found.failed.len(), 1, "{:?}", found.failed);
        assert_eq!(found.failed[0].prefix, "/zk/b");
        assert_eq!(found.failed[0].error.kind(), ErrorKind::NotSent);
        let asked = spy.take().iter().filter(|line| line.contains(" /zk/b")).count();
        assert_eq!(asked, 1, "an unreachable cell costs one timeout");

        let twice = resolve_all(&spy, ["/zk/*/v/*", "/zk/b/*"]).await.unwrap();
        assert_eq!((twice.found.len(), twice.failed.len()), (3, 1));
        let err = twice.complete().unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NotSent);
    }

    #[tokio::test]
    async fn a_failed_listing_of_cells_does_not_affect_other_patterns() {
        let conn = tree_of(&["/zk/a/1"]).await;
        let spy = Spy::meddling(conn, |request, _| {
            if request.path == "/zk" { refuse(request, ErrorKind::Timeout) } else { None }
        });
        let found = resolve_all(&spy, ["/zk/*/1", "/zk/a/*", "/zk/literal"]).await.unwrap();
        assert_eq!(found.found, ["/zk/a/1"]);
        assert_eq!(found.failed.len(), 1);
        assert_eq!(found.failed[0].prefix, "/zk");
    }

    #[tokio::test]
    async fn a_node_that_denies_access_affects_only_its_descendants() {
        let conn = tree_of(&["/zk/a/open/1", "/zk/a/secret/2", "/zk/a/tail/3"]).await;
        use crate::model::{Acl, Perms};
        conn.set_acl("/zk/a/secret", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        let found = resolve(&conn, "/zk/a/*/*").await.unwrap();
        assert_eq!(found.found, ["/zk/a/open/1", "/zk/a/tail/3"]);
        assert_eq!(found.failed.len(), 1);
        assert_eq!(found.failed[0].prefix, "/zk/a/secret");
        assert_eq!(found.failed[0].error.kind(), ErrorKind::NoAuth);
    }

    #[tokio::test]
    async fn after_a_malformed_pattern_nothing_is_sent() {
        let spy = Spy::new(MemoryConn::new());
        let err = resolve_all(&spy, ["/zk/*/x", "/zk/none/[a"]).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::BadPattern);
        assert_eq!(spy.take(), [""; 0]);
    }

    #[tokio::test]
    async fn escaped_characters_match_themselves() {
        let conn = tree_of(&["/zk/a/what?"]).await;
        assert_eq!(paths(&conn, &["/zk/a/what\\?"]).await, ["/zk/a/what?"]);
        assert_eq!(paths(&conn, &["/zk/*/what\\?"]).await, ["/zk/a/what?"]);
    }

    #[tokio::test]
    async fn a_single_ensemble_can_be_searched_from_its_root() {
        let conn = tree_of(&["/b/x", "/a/x"]).await;
        assert_eq!(paths(&conn, &["/[ab]/x", "/"]).await, ["/a/x", "/b/x", "/"]);
    }

    #[tokio::test]
    async fn requests_are_limited_to_one_for_each_cell_or_thirty_two() {
        for (cells, most) in [(100, 100), (4, 32)] {
            let conn = MemoryConn::new();
            let nodes = (0..cells).map(|n| (format!("/zk/c{n}/x"), ""));
            tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
            let spy = Spy::slow(conn);
            assert_eq!(paths(&spy, &["/zk/*/x"; 40]).await.len(), 40 * cells);
            assert_eq!(spy.most_in_flight(), most);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn any_number_of_dead_cells_and_patterns_cost_one_deadline() {
        let names: Vec<_> = (0..100).map(|n| format!("down{n}")).collect();
        let cells = crate::Cells::builder().cell("up", "memory:");
        let cells = names.iter().fold(cells, |cells, name| cells.cell(name, "memory:"));
        let mut conn = crate::MetaConn::new(cells.build().unwrap());
        for name in &names {
            let down = MemoryConn::new();
            down.delay(std::time::Duration::from_secs(3600));
            conn = conn.with_conn(name, down).unwrap();
        }
        tree::create_all(&conn, "/zk/up/vt/1", "", Mode::Persistent).await.unwrap();
        let start = tokio::time::Instant::now();
        let found = resolve_all(&conn, ["/zk/*/vt/*"; 3]).await.unwrap();
        assert_eq!(start.elapsed().as_secs_f64().round(), 10.0);
        assert_eq!(found.found, ["/zk/up/vt/1"; 3]);
        assert_eq!(found.failed.len(), 100);
    }

    #[test]
    fn the_future_can_be_spawned() {
        fn is_send<T: Send>(_: T) {}
        let conn = MemoryConn::new();
        is_send(resolve(&conn, "/zk/*"));
        let shared: std::sync::Arc<dyn Conn> = std::sync::Arc::new(conn);
        is_send(resolve(&shared, "/zk/*"));
        is_send(read(&shared, "/zk/*"));
        is_send(resolve_all(&*shared, vec!["/zk/*".to_string()]));
    }

    fn three_cells() -> crate::MetaConn {
        let cells = crate::Cells::builder()
            .cell("ny", "memory:")
            .cell("nj", "memory:")
            .cell("down", "127.0.0.1:1")
            .local_cell("ny")
            .build()
            .unwrap();
        crate::MetaConn::new(cells)
    }

    #[tokio::test]
    async fn a_wildcard_for_the_cell_matches_the_known_cells() {
        let conn = three_cells();
        for path in ["/zk/ny/vt/1", "/zk/local/vt/2", "/zk/nj/vt/3"] {
            tree::create_all(&conn, path, "", Mode::Persistent).await.unwrap();
        }
        assert_eq!(paths(&conn, &["/zk/*"]).await, ["/zk/down", "/zk/nj", "/zk/ny"]);
        let found = paths(&conn, &["/zk/n*/vt/*", "/zk/{local,nj}/vt/*"]).await;
        let expected = ["/zk/nj/vt/3", "/zk/ny/vt/1", "/zk/ny/vt/2"];
        assert_eq!(found[..3], expected);
        assert_eq!(found[3..], ["/zk/local/vt/1", "/zk/local/vt/2", "/zk/nj/vt/3"]);

        let found = resolve_all(&conn, ["/zk/*/vt/*", "/zk/unknown/*", "/foo/*"]).await.unwrap();
        assert_eq!(found.found, expected);
        let failed: Vec<_> = found
            .failed
            .iter()
            .map(|failed| (failed.prefix.as_str(), failed.error.kind()))
            .collect();
        assert_eq!(
            failed[1..],
            [("/zk/unknown", ErrorKind::UnknownCell), ("/foo", ErrorKind::UnknownCell)]
        );
        assert_eq!(failed[0].0, "/zk/down");
    }

    #[tokio::test]
    async fn braces_below_many_matches_do_not_multiply_them() {
        let conn = MemoryConn::new();
        let nodes = (0..101).map(|n| (format!("/d/{n}/007"), ""));
        tree::create_many(&conn, nodes, Mode::Persistent).await.unwrap();
        let spy = Spy::new(conn);
        let pattern = format!("/d/*/{}", "{0,1,2,3,4,5,6,7,8,9}".repeat(3));
        assert_eq!(paths(&spy, &[&pattern]).await.len(), 101);
        assert_eq!(spy.count("exists"), 0);
    }
}
