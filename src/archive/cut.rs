//! `Cut`: a live tree as it was at one zxid.
//!
//! A scan goes to a temporary file. The nodes that changed meanwhile stay in memory, with the values that
//! `tree::cut` finds for them, and replace the scanned nodes whenever the cut is read.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::{fmt, io};

use futures::FutureExt as _;
use futures::future::{join_all, try_join_all};
use futures::stream::{self, StreamExt as _};

use super::base::scan_with_base;
use super::format::Saved;
use super::spool::Spool;
use super::{Archive, select};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Error, ErrorKind, Read, ReadReply, TreeWatch, ZkPath};
use crate::tree::cut::{Tracker, Value, some_of};
use crate::tree::{
    self, Consistency, Entries, Entry, ScanOptions, Scope, Source, check_root_identity,
    depth_first, root_identity, scope_without_keeper,
};

/// How many cuts are tried while nodes change without events.
const MAX_CHECKS: usize = 4;
/// How many nodes are checked for such changes at the same time.
const CHECKED_NODES: usize = 8192;

const OPERATION: &str = "cut";

/// The options of [`Cut::take`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct CutOptions<'a> {
    /// Whether ACLs are left out. Default: no.
    pub no_acl: bool,
    /// An earlier backup of the same tree. Only ACLs that have changed since are read from the servers.
    ///
    /// It must not be from before a restore of a snapshot, after which `aversion` may repeat with another ACL.
    pub base: Option<&'a Archive>,
}

/// A consistent cut: a state that a tree really had, read without stopping its writers.
///
/// Each cell has its own cut. The nodes are kept in a temporary file that only this process can open.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::archive::{Cut, CutOptions};
/// use zkcells::tree::{self, Consistency, Source, Subtree, SyncOptions};
/// use zkcells::{ConnExt, MemoryQuorum, Version};
/// let conn = MemoryQuorum::from_json(r#"{"/app/motd": "hello"}"#)?.connect();
/// let live = Subtree::at(&conn, "/app")?;
/// let cut = Cut::take(&live, CutOptions::default(), || {}).await?;
/// assert!(matches!(cut.consistency(), Consistency::At(_)));
///
/// conn.set("/app/motd", "bye", Version::Any).await?;
/// tree::sync(&cut, &Subtree::at(&conn, "/copy")?, &SyncOptions::default(), |_| {}).await?;
/// assert_eq!(conn.get("/copy/motd").await?.data, "hello");
/// # Ok(()) }
/// ```
pub struct Cut<'a> {
    source: &'a dyn Source,
    scope: Scope,
    /// `None` if the source is not live, and so needs no cut.
    scanned: Option<Spool>,
    /// The values that replace scanned nodes.
    changes: BTreeMap<TreeOrder, Value>,
    consistency: Consistency,
    has_acls: bool,
}

/// A path that sorts like the nodes of a scan.
#[derive(PartialEq, Eq)]
struct TreeOrder(ZkPath);

impl Ord for TreeOrder {
    fn cmp(&self, other: &Self) -> Ordering {
        depth_first(&self.0, &other.0)
    }
}

impl PartialOrd for TreeOrder {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The subtrees of a cut that are in one cell.
struct CellCut {
    /// The id and the cell of the session.
    session: (i64, String),
    roots: Vec<ZkPath>,
    watches: Vec<TreeWatch>,
    /// The tracker, or why there is none.
    tracker: Result<Tracker, String>,
}

impl<'a> Cut<'a> {
    /// Reads `source`, and calls `on_node` for each node. A source without a connection is used as it is.
    ///
    /// If the tree is too busy, the connection is interrupted, or the servers are older than ZooKeeper 3.6,
    /// the result has the nodes of an ordinary scan, and its [`consistency`](Source::consistency) says why.
    /// Subtrees that the session may not read, and cells that are unreachable from the start, become errors
    /// among the entries.
    ///
    /// # Errors
    ///
    /// `NoNode` for a missing root, `Contended` if a root is deleted meanwhile, `Input` if the temporary file
    /// cannot be written, and the error of a cell that becomes unreachable.
    ///
    /// # Cancel safety
    ///
    /// It writes nothing. Dropping the future removes its watches and its file.
    pub async fn take(
        source: &'a dyn Source,
        options: CutOptions<'_>,
        mut on_node: impl FnMut() + Send,
    ) -> Result<Self, Error> {
        let scope = scope_without_keeper(source).await;
        let consistency = source.consistency();
        let (changes, has_acls) = (BTreeMap::new(), source.has_acls() && !options.no_acl);
        let mut cut = Cut { source, scope, scanned: None, changes, consistency, has_acls };
        let (Some(conn), Consistency::Unknown) = (source.conn(), &cut.consistency) else {
            return Ok(cut);
        };
        let mut cells = cut.watch(conn, options).await?;
        let roots: Vec<_> = cells.iter().flat_map(|cell| cell.roots.clone()).collect();
        let identities = try_join_all(roots.iter().map(|it| root_identity(source, it))).await?;
        cut.scan(conn, options, &mut cells, &mut on_node).await?;

        let (mut zxids, mut problem) = (Vec::new(), None);
        for cell in &mut cells {
            match cut.settle(conn, cell).await? {
                Ok(zxid) => zxids.extend(cell.roots.first().map(|root| (root.clone(), zxid))),
                Err(why) => problem = problem.or(Some(why)),
            }
        }
        for (root, before) in roots.iter().zip(identities) {
            // Without a cut, unread nodes would look deleted.
            if problem.is_some()
                || matches!(cut.changes.get(&TreeOrder(root.clone())), Some(Ok(None)))
            {
                check_root_identity(source, root, before).await?;
            }
        }
        cut.consistency = problem.map_or(Consistency::At(zxids), Consistency::Inconsistent);
        Ok(cut)
    }

    /// Returns about how many nodes were read, or 0 if the source is not live.
    pub fn nodes(&self) -> usize {
        self.scanned.as_ref().map_or(0, Spool::len)
    }

    /// Sets a recursive watch on each root, and groups the roots by cell. Unreadable roots become errors.
    async fn watch(
        &mut self,
        conn: &dyn Conn,
        options: CutOptions<'_>,
    ) -> Result<Vec<CellCut>, Error> {
        let (mut cells, mut roots) = (Vec::<CellCut>::new(), self.scope.roots.clone());
        while !roots.is_empty() {
            roots.retain(|root| self.scope.contains(root));
            let sessions = join_all(roots.iter().map(|root| conn.session(root))).await;
            for (root, session) in std::mem::take(&mut roots).into_iter().zip(sessions) {
                let session = match session {
                    Ok(session) => (session.id(), session.cell().to_owned()),
                    Err(err) if err.is_unavailable() => {
                        self.changes.insert(TreeOrder(root.clone()), Err(err.at(root)));
                        continue;
                    }
                    // The list of cells has no session.
                    Err(_) => {
                        let names = conn.children(&root).await?.names;
                        roots.extend(names.iter().map(|name| root.child(name)));
                        continue;
                    }
                };
                match cells.iter_mut().find(|cell| cell.session == session) {
                    Some(cell) => cell.roots.push(root),
                    None => cells.push(CellCut {
                        session,
                        roots: vec![root],
                        watches: Vec::new(),
                        tracker: Err(String::new()),
                    }),
                }
            }
        }
        for cell in &mut cells {
            let scope = Scope { roots: cell.roots.clone(), excluded: self.scope.excluded.clone() };
            let (tracker, mut problem) = (Tracker::new(scope, !options.no_acl), None);
            let watches = join_all(cell.roots.iter().map(|root| conn.watch_tree(root))).await;
            for (root, watch) in cell.roots.iter().zip(watches) {
                match watch {
                    Ok(mut watch) => {
                        watch.deliver_to(tracker.recorder());
                        cell.watches.push(watch);
                    }
                    Err(err) if err.is_unavailable() => return Err(err),
                    Err(err) if err.kind() == ErrorKind::NoAuth => {
                        self.changes.insert(TreeOrder(root.clone()), Err(err));
                    }
                    Err(err) if err.kind() == ErrorKind::Unsupported => {
                        problem = Some(format!(
                            "the servers of {root} have no recursive watches, which ZooKeeper has since 3.6"
                        ));
                    }
                    Err(err) => {
                        problem = Some(format!("{root} cannot be watched ({})", err.kind()))
                    }
                }
            }
            cell.tracker = problem.map_or(Ok(tracker), Err);
        }
        Ok(cells)
    }

    async fn scan(
        &mut self,
        conn: &dyn Conn,
        options: CutOptions<'_>,
        cells: &mut [CellCut],
        on_node: &mut (dyn FnMut() + Send),
    ) -> Result<(), Error> {
        let mut excluded = self.scope.excluded.clone();
        excluded.extend(self.changes.keys().map(|unreadable| unreadable.0.clone()));
        let scan = ScanOptions { acl: !options.no_acl, excluded, ..ScanOptions::default() };
        let mut entries = match options.base.filter(|_| scan.acl) {
            Some(base) => scan_with_base(conn, self.scope.roots.clone(), scan, base),
            None => self.source.entries(self.scope.roots.clone(), scan),
        };
        let mut spool = Spool::new().map_err(spool_error)?;
        while let Some(entry) = entries.next().await {
            match &entry {
                Ok(Entry { path, stat, .. }) => {
                    let has_node = |cell: &&mut CellCut| cell.roots.iter().any(|it| path.is_in(it));
                    if let Some(Ok(tracker)) =
                        cells.iter_mut().find(has_node).map(|it| &mut it.tracker)
                    {
                        tracker.note(stat);
                    }
                    on_node();
                }
                Err(err) if err.kind() == ErrorKind::NoAuth => {}
                // More than this subtree may be missing.
                Err(err) => return Err(err.clone()),
            }
            spool.push(entry).map_err(spool_error)?;
        }
        spool.flush().map_err(spool_error)?;
        self.scanned = Some(spool);
        Ok(())
    }

    /// Finds the cut of `cell`. Returns its zxid, or why there is none.
    async fn settle(
        &mut self,
        conn: &dyn Conn,
        cell: &mut CellCut,
    ) -> Result<Result<i64, String>, Error> {
        let tracker = match &mut cell.tracker {
            Ok(tracker) => tracker,
            Err(why) => return Ok(Err(why.clone())),
        };
        let mut stale = Vec::new();
        for _ in 0..MAX_CHECKS {
            let changes = match tracker.cut(conn).await {
                Err(err)
                    if matches!(
                        err.kind(),
                        ErrorKind::Contended | ErrorKind::Unsupported | ErrorKind::ReadOnly
                    ) =>
                {
                    return Ok(Err(err.detail().map_or_else(|| err.to_string(), String::from)));
                }
                changes => changes?,
            };
            // The end of a session is not among the recorded events, and a gap may be reported late.
            match try_join_all(cell.roots.first().map(|root| conn.sync(root))).await {
                Err(err) if err.kind() == ErrorKind::ReadOnly => {
                    return Ok(Err("the server is in read-only mode".into()));
                }
                synced => synced?,
            };
            let has_ended = cell.watches.iter_mut().any(|it| it.next().now_or_never().is_some());
            if has_ended || tracker.check_events().is_err() {
                return Ok(Err("the connection was interrupted while the tree was read".into()));
            }
            self.changes.extend(changes.nodes.into_iter().map(|(path, it)| (TreeOrder(path), it)));
            let miscounted;
            (stale, miscounted) = self.check(conn, &cell.roots, tracker).await?;
            if stale.is_empty() {
                return Ok(miscounted.map_or(Ok(changes.zxid), |path| {
                    Err(format!("children of {path} that this session may not read have changed"))
                }));
            }
            stale.iter().for_each(|path| tracker.mark(path.clone()));
        }
        Ok(Err(format!("ACLs or unreadable children keep changing, at {}", some_of(&stale))))
    }

    /// Looks for changes that raise no event. Returns the nodes with such a change since they were read, and
    /// a node with more or fewer children than its stat says.
    async fn check(
        &self,
        conn: &dyn Conn,
        roots: &[ZkPath],
        tracker: &Tracker,
    ) -> Result<(Vec<ZkPath>, Option<ZkPath>), Error> {
        let (mut stale, mut counter) = (Vec::new(), ChildCounter::default());
        let is_in_cell = |path: &ZkPath| roots.iter().any(|root| path.is_in(root));
        let mut nodes = self.merged().peekable();
        while nodes.peek().is_some() {
            let (mut reads, mut stats) = (Vec::new(), Vec::new());
            for node in nodes.by_ref().take(CHECKED_NODES) {
                let (path, entry) = node.map_err(spool_error)?;
                if !is_in_cell(&path) {
                    continue;
                }
                let stat = entry.ok().map(|entry| entry.stat);
                let is_whole = !self.scope.excluded.iter().any(|it| it.is_in(&path));
                counter.enter(&path, stat.filter(|_| is_whole).map(|it| it.num_children));
                if let Some(stat) = stat {
                    reads.push(Read::Exists(path));
                    stats.push(stat);
                }
            }
            let (mut replies, mut stats) = (tree::read(conn, reads), stats.into_iter());
            while let (Some(reply), Some(old)) = (replies.next().await, stats.next()) {
                match reply? {
                    (path, Ok(ReadReply::Exists(Some(new)))) if new.czxid == old.czxid => {
                        let has_new_acl = self.has_acls && new.aversion != old.aversion;
                        if has_new_acl || tracker.has_missed_children(&path, &old, &new) {
                            stale.push(path);
                        }
                    }
                    (path, Err(err)) if err.kind() == ErrorKind::NoAuth => stale.push(path),
                    (_, reply) => drop(reply?),
                }
            }
        }
        counter.leave_until(None);
        Ok((stale, counter.miscounted))
    }

    /// Returns the scanned nodes with the changes applied.
    fn merged(&self) -> impl Iterator<Item = io::Result<Saved>> + Send {
        let mut scanned = self.scanned.iter().flat_map(Spool::read).peekable();
        let mut changes = self.changes.iter().peekable();
        let mut ancestors: Vec<ZkPath> = Vec::new();
        std::iter::from_fn(move || {
            loop {
                let order = match (scanned.peek(), changes.peek()) {
                    (Some(Ok((path, _))), Some((changed, _))) => depth_first(path, &changed.0),
                    (Some(_), _) => Ordering::Less,
                    (None, _) => Ordering::Greater,
                };
                let old = match scanned.next_if(|_| order.is_le()).transpose() {
                    Ok(old) => old,
                    Err(err) => return Some(Err(err)),
                };
                let (path, entry) = match (old, changes.next_if(|_| order.is_ge())) {
                    (None, None) => return None,
                    (_, Some((_, Ok(None)))) => continue,
                    // The descendants of a node that was unreadable have not been scanned.
                    (Some(old @ (_, Err(_))), _) | (Some(old), None) => old,
                    (_, Some((path, Ok(Some(entry))))) => (path.0.clone(), Ok(entry.clone())),
                    (_, Some((path, Err(err)))) => (path.0.clone(), Err(err.clone())),
                };
                while ancestors.pop_if(|ancestor| !path.is_in(ancestor)).is_some() {}
                let has_parent = match ancestors.last() {
                    Some(parent) => path.parent().as_ref() == Some(parent),
                    None => self.scope.roots.contains(&path),
                };
                if has_parent {
                    ancestors.extend(entry.is_ok().then(|| path.clone()));
                    return Some(Ok((path, entry)));
                }
            }
        })
    }
}

/// Compares the number of children in stats with the nodes that follow them.
#[derive(Default)]
struct ChildCounter {
    /// The last node and its ancestors, each with the number of children that are still expected.
    open: Vec<(ZkPath, Option<i32>)>,
    miscounted: Option<ZkPath>,
}

impl ChildCounter {
    fn enter(&mut self, path: &ZkPath, children: Option<i32>) {
        self.leave_until(Some(path));
        if let Some((_, Some(expected))) = self.open.last_mut() {
            *expected -= 1;
        }
        self.open.push((path.clone(), children));
    }

    fn leave_until(&mut self, next: Option<&ZkPath>) {
        while let Some((path, expected)) =
            self.open.pop_if(|(open, _)| next.is_none_or(|next| !next.is_in(open)))
        {
            if expected.is_some_and(|expected| expected != 0) {
                self.miscounted.get_or_insert(path);
            }
        }
    }
}

fn spool_error(err: io::Error) -> Error {
    Error::new(OPERATION, std::env::temp_dir().to_string_lossy(), ErrorKind::Input)
        .with_detail(format!("{err}; set TMPDIR to a directory with room for a copy of the tree"))
}

impl Source for Cut<'_> {
    fn scope(&self) -> &Scope {
        &self.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> Entries<'_> {
        if self.scanned.is_none() {
            return self.source.entries(roots, options);
        }
        let nodes = self.merged().map(|node| node.map_err(spool_error));
        stream::iter(select(nodes, roots, options)).boxed()
    }

    fn conn(&self) -> Option<&dyn Conn> {
        self.source.conn()
    }

    fn consistency(&self) -> Consistency {
        self.consistency.clone()
    }

    fn has_stats(&self) -> bool {
        self.source.has_stats()
    }

    fn has_acls(&self) -> bool {
        self.has_acls
    }

    fn has_only_data(&self) -> bool {
        self.source.has_only_data()
    }
}

impl fmt::Debug for Cut<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut cut = f.debug_struct("Cut");
        cut.field("scope", &self.scope).field("consistency", &self.consistency);
        cut.finish_non_exhaustive()
    }
}
