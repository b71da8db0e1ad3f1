//! `Cut`: a live tree as it was at one zxid.
//!
//! A scan goes to a temporary file. The nodes that changed meanwhile stay in memory, with the values that
//! `tree::cut` finds for them, and replace the scanned nodes whenever the cut is read.
//!
//! 1. A recursive watch on each root reports changes to the [`Tracker`] of its cell.
//! 2. The tree is scanned into the [`Spool`], which is the temporary file.
//! 3. Each tracker reads the changed nodes again, until it knows all their values at one zxid.
//! 4. A second pass looks for *silent* changes, which fire no watch. If it finds any, step 3 is repeated.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::{fmt, io};

use futures::future::{join_all, try_join_all, try_join3};
use futures::stream::{StreamExt as _, TryStreamExt as _};
use futures::{FutureExt as _, stream};
use zkcells::internal::tree::{
    CellList, Reserved, Scope, Tracker, looks_virtual, read_sized, some_of,
};
use zkcells::tree::{Entry, ScanOptions, depth_first};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Read, TreeWatch, ZkPath};

use super::base::scan_with_base;
use super::format::Saved;
use super::partial::makes_partial;
use super::spool::Spool;
use super::{Archive, select};
use crate::sources::{
    CaptureInfo, Consistency, EntryStream, Place, RootIdentity, Source, check_root_identity,
    root_identity,
};

/// How often a tree is read again because the connection was interrupted.
const MAX_INTERRUPTIONS: u32 = 5;
/// How many cuts are tried while nodes change without events.
const MAX_CHECKS: usize = 4;
/// How many nodes are checked for such changes at the same time.
const CHECKED_NODES: usize = 8000;
/// How many cells look for their cuts at the same time.
const MAX_CONCURRENT_CELLS: usize = 64;
/// How many requests the search for a cut may send for each request of the scan.
const REQUEST_FACTOR: usize = 8;
/// How many it may send in any case, because even a small tree may need many rounds.
const MIN_REQUESTS: usize = 1000;
/// How many of the scanned ACLs stay in memory, so that they are not requested again if their nodes change.
const MAX_REMEMBERED_ACLS: usize = 1 << 16;

const OPERATION: &str = "cut";

/// The values at the cut of the nodes that changed during the scan, as [`Tracker::cut`] returns them.
type ChangedNodes = BTreeMap<TreeOrder, Result<Option<Entry>, Error>>;

/// The options of [`Cut::take`].
#[derive(Clone, Copy, Debug, Default)]
pub struct CutOptions<'a> {
    /// Whether ACLs are left out. Default: no.
    pub no_acl: bool,
    /// An earlier backup of the same tree. It provides the ACLs that have not changed since their nodes were created.
    pub base: Option<&'a Archive>,
}

/// A consistent cut: a state that a tree really had, read without stopping its writers.
///
/// Each cell has its own cut. The nodes are kept in a temporary file that only this process can open.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells_data::archive::{Cut, CutOptions};
/// use futures::StreamExt;
/// use zkcells::tree::Aspects;
/// use zkcells_data::sources::{Consistency, Source, Subtree, diff};
/// use zkcells::{ConnExt, MemoryEnsemble, Version};
/// let conn = MemoryEnsemble::from_json(r#"{"/app/motd": "hello"}"#)?.connect();
/// let live = Subtree::at(&conn, "/app")?;
/// let cut = Cut::take(&live, CutOptions::default(), || {}).await?;
/// assert!(matches!(cut.consistency(), Consistency::At(_)));
///
/// conn.set("/app/motd", "bye", Version::Any).await?;
/// assert_eq!(diff(&cut, &live, Aspects::default()).count().await, 1);
/// # Ok(()) }
/// ```
pub struct Cut<'a> {
    source: &'a dyn Source,
    scope: Scope,
    /// `None` if the source is not live, and so needs no cut.
    scanned: Option<Spool>,
    /// The values that replace scanned nodes.
    changes: ChangedNodes,
    consistency: Consistency,
    capture_info: CaptureInfo,
    has_acls: bool,
    /// Whether a gap in a watch has prevented a cut.
    is_interrupted: bool,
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
    roots: Vec<ZkPath>,
    watches: Vec<TreeWatch>,
    /// The tracker, or why there is none.
    tracker: Result<Tracker, String>,
    /// Where the spool has the nodes of this cell.
    parts: Vec<Range<u64>>,
    /// The values that replace scanned nodes.
    changes: ChangedNodes,
    /// How many nodes the scan has read in batches.
    nodes: usize,
    /// How many other requests the scan has needed at least.
    single_requests: usize,
}

impl CellCut {
    /// Sets a recursive watch on each root of `scope`. Unreadable roots become errors among the changes.
    async fn watch(conn: &dyn Conn, scope: Scope, options: CutOptions<'_>) -> Self {
        let replies = join_all(scope.roots.iter().map(|root| conn.watch_tree(root).start())).await;
        let tracker = Tracker::new(scope.clone(), !options.no_acl);
        let mut roots = Vec::new();
        let mut watches = Vec::new();
        let mut changes = BTreeMap::new();
        let mut problem = None;
        for (root, watch) in scope.roots.into_iter().zip(replies) {
            match watch {
                Ok(mut watch) => {
                    watch.deliver_to(tracker.recorder());
                    watches.push(watch);
                }
                Err(err) if makes_partial(&err) => {
                    changes.insert(TreeOrder(root), Err(err));
                    continue;
                }
                Err(err) if err.kind() == ErrorKind::Unsupported => {
                    problem = Some(format!(
                        "the servers of {root} have no recursive watches, which need ZooKeeper 3.6 and its default zookeeper.watchManagerName"
                    ));
                }
                Err(err) => problem = Some(format!("{root} cannot be watched ({})", err.kind())),
            }
            roots.push(root);
        }
        let tracker = problem.map_or(Ok(tracker), Err);
        CellCut {
            roots,
            watches,
            tracker,
            parts: Vec::new(),
            changes,
            nodes: 0,
            single_requests: 0,
        }
    }
}

/// A root, and its identity at the start of the read.
type WatchedRoot = (ZkPath, RootIdentity);

/// Whether `roots` are still the same nodes, so that another read cannot take a replaced ensemble for the source.
async fn are_same_trees(source: &dyn Source, roots: &[WatchedRoot]) -> Result<bool, Error> {
    let reads: Vec<_> = roots.iter().map(|(root, _)| root_identity(source, root)).collect();
    let identities = try_join_all(reads).await?;
    // The top of each ensemble has the `czxid` 0, so only the session identifies it.
    Ok(roots.iter().zip(identities).all(|((_, before), now)| {
        let is_same_node = now.czxid != 0 && now.czxid == before.czxid;
        is_same_node || now == *before
    }))
}

impl<'a> Cut<'a> {
    /// Reads `source`, and calls `on_node` for each node. A source without a connection is used as it is.
    ///
    /// After a reconnect or a session expiry the tree is read again, up to five times, and so `on_node` is called again.
    /// If the tree is too busy, each read is interrupted, or the servers are older than ZooKeeper 3.6,
    /// the result has the nodes of an ordinary scan, and its [`consistency`](Source::consistency) gives the reason.
    /// Subtrees that the session may not read, and cells that are unreachable from the start or have no
    /// root node, become errors among the entries.
    ///
    /// A busy cell gets about 8 times the requests of its scan, or 1,000 if that is more, to reach a cut.
    ///
    /// A tree is too busy if its ACLs, or more than 4,096 nodes or 8 MiB, change all the time, or more nodes
    /// than the server allows in one multi-read. The search for a cut also stops after 200 tries.
    ///
    /// ACL changes, and changes to unreadable nodes, are found by a second pass, which misses nodes that are deleted
    /// before it. An ACL change within a round trip of the cut may be wrongly included or left out.
    ///
    /// # Errors
    ///
    /// `NoNode` for a missing root, `Io` if the temporary file cannot be written, and the error of a cell that becomes
    /// unreachable. `Contended` if a root is deleted meanwhile, or if it is the top of an ensemble and the session ends.
    ///
    /// # Cancel safety
    ///
    /// It writes nothing. Dropping the future removes its watches and its file.
    pub async fn take(
        source: &'a dyn Source,
        options: CutOptions<'_>,
        on_node: impl FnMut() + Send,
    ) -> Result<Self, Error> {
        Cut::take_partial(source, options, Vec::new(), on_node).await
    }

    /// Like [`take`](Self::take), but the subtrees in `failed` are not read, and get these errors.
    pub async fn take_partial(
        source: &'a dyn Source,
        options: CutOptions<'_>,
        failed: Vec<(ZkPath, Error)>,
        mut on_node: impl FnMut() + Send,
    ) -> Result<Self, Error> {
        let mut interruptions = 0;
        loop {
            let (cut, roots) = Cut::read(source, options, failed.clone(), &mut on_node).await?;
            if cut.is_interrupted
                && interruptions < MAX_INTERRUPTIONS
                && are_same_trees(source, &roots).await?
            {
                interruptions += 1;
                continue;
            }
            let mut checks = Vec::new();
            for (root, before) in &roots {
                // Without a cut, the nodes that were unread when a root or the session was lost would look deleted.
                let has_no_cut = matches!(cut.consistency, Consistency::Inconsistent(_));
                let is_deleted =
                    matches!(cut.changes.get(&TreeOrder(root.clone())), Some(Ok(None)));
                if has_no_cut || is_deleted {
                    checks.push(check_root_identity(source, root, *before));
                }
            }
            try_join_all(checks).await?;
            return Ok(cut);
        }
    }

    /// Reads `source` once. Also returns the watched roots, with the identities that they had at the start.
    async fn read(
        source: &'a dyn Source,
        options: CutOptions<'_>,
        failed: Vec<(ZkPath, Error)>,
        on_node: &mut (dyn FnMut() + Send),
    ) -> Result<(Self, Vec<WatchedRoot>), Error> {
        let mut cut = Cut {
            source,
            scope: source.scope().clone(),
            scanned: None,
            changes: BTreeMap::new(),
            consistency: source.consistency(),
            capture_info: source.capture_info(),
            has_acls: source.has_acls() && !options.no_acl,
            is_interrupted: false,
        };
        #[allow(clippy::disallowed_methods, reason = "the time is only shown")]
        cut.capture_info.time.get_or_insert_with(std::time::SystemTime::now);
        let (Some(conn), Consistency::Unknown) = (source.conn(), &cut.consistency) else {
            return Ok((cut, Vec::new()));
        };
        for (path, err) in failed {
            cut.changes.insert(TreeOrder(path.clone()), Err(err.at(path)));
        }
        let mut cells = cut.watch(conn, options).await?;
        let roots: Vec<_> = cells.iter().flat_map(|cell| cell.roots.clone()).collect();
        let identities = try_join_all(roots.iter().map(|it| root_identity(source, it))).await?;
        let mut problem = cut.scan(conn, options, &mut cells, on_node).await?;

        let searches: Vec<_> = cells.iter_mut().map(|cell| cut.find_cut(conn, cell)).collect();
        let results: Vec<_> =
            stream::iter(searches).buffered(MAX_CONCURRENT_CELLS).try_collect().await?;
        let mut zxids = Vec::new();
        for (cell, result) in cells.into_iter().zip(results) {
            cut.changes.extend(cell.changes);
            match result {
                Ok(zxid) => zxids.extend(cell.roots.first().map(|root| (root.clone(), zxid))),
                Err(why) => {
                    cut.is_interrupted |= why == Tracker::INTERRUPTED;
                    problem = problem.or(Some(why));
                }
            }
        }
        if cut.capture_info.places.is_empty() {
            let place = Place::new(cut.scope.top(), conn.to_string(), None);
            cut.capture_info.places.push(place);
        }
        cut.consistency = problem.map_or(Consistency::At(zxids), Consistency::Inconsistent);
        Ok((cut, roots.into_iter().zip(identities).collect()))
    }

    /// Whether the connection was interrupted during each read, so that a later call may find a cut.
    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted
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
        let mut watches = Vec::new();
        for roots in self.roots_by_cell(conn).await? {
            let mut scope = Scope::new(roots);
            let is_inside = |path: &&ZkPath| scope.roots.iter().any(|root| path.is_in(root));
            scope.excluded = self.scope.excluded.iter().filter(is_inside).cloned().collect();
            watches.push(CellCut::watch(conn, scope, options));
        }
        let mut cells = join_all(watches).await;
        for cell in &mut cells {
            self.changes.extend(std::mem::take(&mut cell.changes));
        }
        cells.retain(|cell| !cell.roots.is_empty());
        Ok(cells)
    }

    /// Groups the roots whose zxids are comparable, and excludes their reserved nodes.
    async fn roots_by_cell(&mut self, conn: &dyn Conn) -> Result<Vec<Vec<ZkPath>>, Error> {
        let list = match CellList::find(conn).await {
            Err(err) if makes_partial(&err) => {
                for root in &self.scope.roots {
                    self.changes.insert(TreeOrder(root.clone()), Err(err.clone().at(root)));
                }
                return Ok(Vec::new());
            }
            list => list?,
        };
        let mut roots = list.split(conn, &self.scope).await?;
        roots.retain(|root| !self.changes.contains_key(&TreeOrder(root.clone())));
        if self.scope.roots.contains(&ZkPath::root()) && !roots.contains(&ZkPath::root()) {
            self.exclude(Reserved::at(conn, &ZkPath::root()).await?);
        }
        let probes = roots.iter().map(|root| {
            try_join3(
                conn.session(root).start(),
                Reserved::at(conn, root),
                list.check_root(conn, root),
            )
        });
        let probes = join_all(probes).await;
        let mut cells = BTreeMap::<_, Vec<ZkPath>>::new();
        for (root, probe) in roots.into_iter().zip(probes) {
            match probe {
                Ok((session, reserved, ())) => {
                    self.exclude(reserved);
                    cells.entry(list.history_of(&root, &session)).or_default().push(root);
                }
                Err(err) if makes_partial(&err) => {
                    self.changes.insert(TreeOrder(root.clone()), Err(err.at(root)));
                }
                Err(err) => return Err(err),
            }
        }
        let mut cells: Vec<_> = cells.into_values().collect();
        cells.sort();
        Ok(cells)
    }

    fn exclude(&mut self, reserved: Reserved) {
        self.scope.excluded.extend(reserved.subtrees);
        self.capture_info.ensembles.extend(reserved.ensembles);
    }

    /// Reads the nodes into the spool. Returns why they allow no cut, if they do not match the watched roots.
    async fn scan(
        &mut self,
        conn: &dyn Conn,
        options: CutOptions<'_>,
        cells: &mut [CellCut],
        on_node: &mut (dyn FnMut() + Send),
    ) -> Result<Option<String>, Error> {
        let mut excluded = self.scope.excluded.clone();
        excluded.extend(self.changes.keys().map(|unreadable| unreadable.0.clone()));
        let mut scan = ScanOptions::default();
        scan.acl = !options.no_acl;
        scan.excluded = excluded;
        let mut entries = match options.base.filter(|_| scan.acl) {
            Some(base) => scan_with_base(conn, self.scope.roots.clone(), scan, base),
            None => self.source.entries(self.scope.roots.clone(), scan),
        };
        let mut spool = Spool::new().map_err(spool_error)?;
        let mut cell_of_root = HashMap::new();
        for (index, cell) in cells.iter().enumerate() {
            cell_of_root
                .extend(cell.roots.iter().map(|root| (root.to_string(), (index, root.clone()))));
        }
        let requests_acls = !options.no_acl && options.base.is_none();
        let mut problem = None;
        // The last watched root, with the index of its cell.
        let mut current = None;
        while let Some(entry) = entries.next().await {
            let path = match &entry {
                Ok(entry) => entry.path.as_str(),
                Err(err) if err.kind() == ErrorKind::NoAuth => err.path(),
                // More than this subtree may be missing.
                Err(err) => return Err(err.clone()),
            };
            current = cell_of_root.remove(path).or(current);
            if let Ok(entry) = &entry {
                current.take_if(|(_, root)| !entry.path.is_in(root));
                if current.is_none() && !looks_virtual(&entry.stat) {
                    problem.get_or_insert_with(|| format!("{path} was read without a watch"));
                }
            }
            let mut cell = current.as_ref().and_then(|(index, _)| cells.get_mut(*index));
            if let Ok(entry) = &entry {
                on_node();
                if let Some(CellCut { tracker: Ok(tracker), nodes, single_requests, .. }) =
                    &mut cell
                {
                    *nodes += 1;
                    *single_requests +=
                        usize::from(requests_acls) + usize::from(entry.stat.num_children > 0);
                    tracker.note_scanned(entry);
                    if spool.len() < MAX_REMEMBERED_ACLS {
                        tracker.remember_acl(entry);
                    }
                }
            }
            let start = spool.end();
            spool.push(entry).map_err(spool_error)?;
            if let Some(CellCut { parts, .. }) = cell {
                // A record that directly follows the cell's last part extends that part.
                let start = parts.pop_if(|last| last.end == start).map_or(start, |last| last.start);
                parts.push(start..spool.end());
            }
        }
        spool.flush().map_err(spool_error)?;
        self.scanned = Some(spool);
        let unseen = cell_of_root.into_keys().min();
        Ok(problem.or(unseen.map(|root| format!("{root} was deleted while the tree was read"))))
    }

    /// Finds the cut of `cell`. Returns its zxid, or why there is none.
    async fn find_cut(
        &self,
        conn: &dyn Conn,
        cell: &mut CellCut,
    ) -> Result<Result<i64, String>, Error> {
        let tracker = match &mut cell.tracker {
            Ok(tracker) => tracker,
            Err(why) => return Ok(Err(why.clone())),
        };
        let scan_requests = cell.single_requests + cell.nodes / Tracker::NODES_PER_REQUEST;
        tracker.limit_requests((REQUEST_FACTOR * scan_requests).max(MIN_REQUESTS));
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
            // The tracker does not record the end of a session, and may learn of a gap late. So both are checked after
            // one more round trip.
            match try_join_all(cell.roots.first().map(|root| conn.sync(root).start())).await {
                Err(err) if err.kind() == ErrorKind::ReadOnly => {
                    return Ok(Err("the server is in read-only mode".into()));
                }
                synced => synced?,
            };
            // Tokio's cooperative budget must not hide an event.
            let has_ended = cell
                .watches
                .iter_mut()
                .any(|it| tokio::task::unconstrained(it.next()).now_or_never().is_some());
            if has_ended || tracker.check_events().is_err() {
                return Ok(Err(Tracker::INTERRUPTED.into()));
            }
            cell.changes.extend(changes.nodes.into_iter().map(|(path, it)| (TreeOrder(path), it)));
            let nodes = self.merged(cell.parts.clone(), &cell.changes, &cell.roots);
            let silent = self.find_silent_changes(conn, nodes, tracker).await?;
            stale = silent.stale;
            if stale.is_empty() {
                return Ok(silent.miscounted.map_or(Ok(changes.zxid), |path| {
                    Err(format!("children of {path} that this session may not read have changed"))
                }));
            }
            stale.iter().for_each(|path| tracker.mark(path.clone()));
        }
        Ok(Err(format!("ACLs or unreadable children keep changing, at {}", some_of(&stale))))
    }

    /// Compares `nodes` with their present stats, to find the changes that raise no event.
    async fn find_silent_changes(
        &self,
        conn: &dyn Conn,
        nodes: SavedNodes<'_>,
        tracker: &mut Tracker,
    ) -> Result<SilentChanges, Error> {
        let mut stale = Vec::new();
        let mut counter = ChildCounter::default();
        let mut nodes = nodes.peekable();
        while nodes.peek().is_some() {
            let mut scanned = Vec::new();
            for node in nodes.by_ref().take(CHECKED_NODES) {
                let (path, entry) = node.map_err(spool_error)?;
                let stat = entry.ok().map(|entry| entry.stat);
                let is_whole = !tracker.scope().excluded.iter().any(|it| it.is_in(&path));
                counter.enter(&path, stat.filter(|_| is_whole).map(|it| it.num_children));
                if let Some(stat) = stat {
                    scanned.push((path, stat));
                }
            }
            let mut reads = Vec::with_capacity(scanned.len());
            for (path, stat) in &scanned {
                // Without an event, a node still has its size.
                let size = (!tracker.has_changed(path)).then_some(*stat);
                reads.push((Read::Exists(path.clone()), size));
            }
            let replies = read_sized(conn, reads).await;
            for ((path, old), reply) in scanned.into_iter().zip(replies) {
                match reply {
                    Ok(Entry { stat: new, .. }) if new.czxid == old.czxid => {
                        let has_new_acl = self.has_acls && new.aversion != old.aversion;
                        if has_new_acl || tracker.track_missed_children(&path, &old, &new) {
                            stale.push(path);
                        }
                    }
                    Err(err) if err.kind() == ErrorKind::NoAuth => stale.push(path),
                    Err(err) if err.kind() == ErrorKind::NoNode => {}
                    reply => drop(reply?),
                }
            }
        }
        counter.leave_until(None);
        Ok(SilentChanges { stale, miscounted: counter.miscounted })
    }

    /// Returns the subtrees `roots`, which are in these `parts` of the spool, with `changes` applied.
    fn merged<'b>(
        &'b self,
        parts: Vec<Range<u64>>,
        changes: &'b ChangedNodes,
        roots: &'b [ZkPath],
    ) -> SavedNodes<'b> {
        let parts = parts.into_iter().filter_map(|part| Some(self.scanned.as_ref()?.read(part)));
        let mut scanned = parts.flatten().peekable();
        let mut changes = changes.iter().peekable();
        let mut ancestors: Vec<ZkPath> = Vec::new();
        Box::new(std::iter::from_fn(move || {
            loop {
                // Both lists are in tree order. If both have the next path, both advance.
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
                    // The node does not exist at the cut.
                    (_, Some((_, Ok(None)))) => continue,
                    // An unchanged node is as scanned. An unreadable one stays so, because its subtree was not scanned.
                    (Some(old @ (_, Err(_))), _) | (Some(old), None) => old,
                    (_, Some((path, Ok(Some(entry))))) => (path.0.clone(), Ok(entry.clone())),
                    (_, Some((path, Err(err)))) => (path.0.clone(), Err(err.clone())),
                };
                // A node is left out if its parent is deleted or unreadable, so that the result is a tree.
                while ancestors.pop_if(|ancestor| !path.is_in(ancestor)).is_some() {}
                let has_parent = match ancestors.last() {
                    Some(parent) => path.parent().as_ref() == Some(parent),
                    None => roots.contains(&path),
                };
                if has_parent {
                    ancestors.extend(entry.is_ok().then(|| path.clone()));
                    return Some(Ok((path, entry)));
                }
            }
        }))
    }
}

type SavedNodes<'a> = Box<dyn Iterator<Item = io::Result<Saved>> + Send + 'a>;

/// The changes that no watch reports: new ACLs, and changes of unreadable children.
struct SilentChanges {
    /// The nodes with such a change since they were read.
    stale: Vec<ZkPath>,
    /// A node with more or fewer children than its stat reports.
    miscounted: Option<ZkPath>,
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
    Error::new(OPERATION, std::env::temp_dir().to_string_lossy(), ErrorKind::Io)
        .with_detail(format!("{err}; set TMPDIR to a directory with room for a copy of the tree"))
}

impl Source for Cut<'_> {
    fn scope(&self) -> &Scope {
        &self.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_> {
        let Some(spool) = &self.scanned else { return self.source.entries(roots, options) };
        let all = 0..spool.end();
        let nodes = self.merged(vec![all], &self.changes, &self.scope.roots);
        let nodes = nodes.map(|node| node.map_err(spool_error));
        stream::iter(select(nodes, roots, options)).boxed()
    }

    fn conn(&self) -> Option<&dyn Conn> {
        self.source.conn()
    }

    fn consistency(&self) -> Consistency {
        self.consistency.clone()
    }

    fn capture_info(&self) -> CaptureInfo {
        self.capture_info.clone()
    }

    fn missing(&self) -> &[ZkPath] {
        self.source.missing()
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
