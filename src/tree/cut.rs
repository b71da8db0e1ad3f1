//! Finds a consistent cut of a tree in use: a zxid, and the values that the changed nodes had at that zxid.
//!
//! The caller sets a recursive watch, and then reads the tree in any way. Those are the *old* values. Two facts
//! of ZooKeeper make the rest possible: one multi-read is atomic, and a session gets the events of a change
//! before any reply that shows it. Each round has these steps:
//!
//! 1. All paths with an event are *dirty*. They are read in one multi-read. The cut is at the highest zxid that
//!    any reply has shown so far.
//! 2. Paths whose events arrived during step 1 are *late*: they may have changed before or after the cut. They
//!    are read, too. Their zxids and events usually show whether the old or the new value is the one at the cut.
//! 3. If they do not, the path joins the multi-read of all later rounds.
//!
//! ```text
//! requests   old values        plan        multi-read        late read
//!          ──────┬──────────────┬──────────────┬─────────────────┬──────────▶ time
//! events         └─ dirty paths ┴─ late paths ─┴─ more changes ──┘
//!                                      ▲          of late paths
//!                                   the cut
//! ```
//!
//! A dirty set that is too large for one request is first shrunk by ordinary reads. So is one that the server has
//! rejected, because it limits multi-reads.
//!
//! A directory is *full* after 2^31 creates. A create then leaves no zxid in its stat, so only a list of its
//! children in the multi-read shows which creates came before the cut.
//!
//! | part | what it knows | for how long |
//! |---|---|---|
//! | `Tracker` | the order of the requests, and their budget | all cuts |
//! | `Events` | which paths have changed, and how often | until the next round is planned |
//! | `KnownNodes`, `AclCache` | what was read, and what must still be read | one cut |
//! | `HotPaths` | what the next multi-read must include | until a cut or a shrink |
//! | `Round`, `LatePath` | which value each path had at the cut; they do no I/O | one round |
//!
//! The cut is determined by zxids, not by the order of events and replies, because `zookeeper-client` can deliver an
//! event before an earlier reply.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;

use super::scan::{Entry, read_sized};
use super::scope::Scope;
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{
    Acl, Batching, Error, ErrorKind, EventKind, Op, Read, ReadReply, Reply, Request, Result, Stat,
    TreeEvent, ZkPath, if_exists,
};

/// How many bytes of data one chunk of ordinary reads should have.
const MAX_CHUNK_BYTES: usize = 4 << 20;
/// How many rounds one cut may take.
const MAX_ROUNDS: usize = 200;
/// How many rounds may fail to halve a dirty set that is too large.
const MAX_SLOW_SHRINKS: usize = 10;
/// The most paths in the multi-read, during which a server applies no writes.
const MAX_ATOMIC_PATHS: usize = 4096;
/// The most bytes of paths in the multi-read. It is half of the default `jute.maxbuffer`.
const MAX_ATOMIC_REQUEST: usize = 512 << 10;
/// The bytes of a read in the multi-read, without its path.
const READ_OVERHEAD: usize = 16;
/// The most bytes of data in a reply, by the last known sizes of the nodes. Servers hold it several times.
const MAX_REPLY_BYTES: usize = 8 << 20;
/// The most nodes that are read without asking for their sizes first.
const MAX_UNKNOWN_SIZES: usize = 8;
/// The most nodes that are read by their sizes in earlier cuts, if those are kept. Each may have grown to 1 MB.
const MAX_EARLIER_SIZES: usize = 32;
/// The number of paths in a round of ordinary reads.
const SHRINK_PATHS: usize = 2000;
/// The most paths in a multi-read that counts as small.
const CHUNK_PATHS: usize = 256;
/// The most paths whose events or values are remembered.
const MAX_CHANGED_PATHS: usize = 1_000_000;
/// The most bytes of changed data that are remembered.
const MAX_CHANGED_BYTES: usize = 512 << 20;

const OPERATION: &str = "cut";

/// A node at one time: `None` if it does not exist, `NoAuth` if it cannot be read.
pub(crate) type Value = Result<Option<Entry>>;

/// The result of [`Tracker::cut`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Changes {
    /// The zxid of the cut.
    pub zxid: i64,
    /// The values at `zxid` of all nodes that have changed since the last cut, and perhaps of others. A value is
    /// `None` if the node does not exist, and `NoAuth` if it cannot be read.
    pub nodes: BTreeMap<ZkPath, Value>,
}

/// How many events of each kind a path has had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    created: u32,
    deleted: u32,
    set: u32,
    /// Creations and deletions of children.
    children: u32,
}

/// The events since the last multi-read was planned.
#[derive(Default)]
struct Events {
    paths: BTreeMap<ZkPath, Counts>,
    /// Why events are missing.
    gap: Option<&'static str>,
}

impl Events {
    fn record(&mut self, scope: &Scope, event: TreeEvent) {
        let TreeEvent::Changed(event) = event else {
            self.gap.get_or_insert(Tracker::INTERRUPTED);
            return;
        };
        if self.paths.len() >= MAX_CHANGED_PATHS {
            self.gap.get_or_insert("too many nodes changed while the tree was read");
            return;
        }
        // A recursive watch has no event for the parent, although a create or a delete changes its stat.
        let is_structural = matches!(event.kind, EventKind::Created | EventKind::Deleted);
        if let Some(parent) = event.path.parent().filter(|it| is_structural && scope.contains(it)) {
            let count = &mut self.paths.entry(parent).or_default().children;
            *count = count.saturating_add(1);
        }
        if scope.contains(&event.path) {
            let counts = self.paths.entry(event.path).or_default();
            let count = match event.kind {
                EventKind::Created => &mut counts.created,
                EventKind::Deleted => &mut counts.deleted,
                _ => &mut counts.set,
            };
            *count = count.saturating_add(1);
        }
    }
}

/// Collects the events of recursive watches in one session, and turns them into cuts.
pub struct Tracker {
    scope: Arc<Scope>,
    max_rounds: usize,
    /// How many more requests all cuts together may send.
    budget: usize,
    /// The paths that kept the last round from finding a cut.
    busy: Vec<ZkPath>,
    /// Why the server has rejected a multi-read of the current cut.
    rejection: Option<Error>,
    /// The full and nearly full directories, which every multi-read includes.
    full: BTreeSet<ZkPath>,
    events: Arc<Mutex<Events>>,
    known: KnownNodes,
}

/// The ACLs that were read since the last cut, and perhaps earlier.
///
/// ZooKeeper cannot batch requests for ACLs, so reading them again would make a round longer, and more paths late.
#[derive(Default)]
struct AclCache {
    /// Whether values have ACLs at all.
    is_enabled: bool,
    /// How many ACLs may be kept from one cut to the next.
    max_kept: usize,
    by_path: HashMap<ZkPath, (Arc<[Acl]>, Stat)>,
    /// The ACL that was remembered last, which the next node probably shares.
    last: Arc<[Acl]>,
}

impl AclCache {
    fn remember(&mut self, entry: &Entry) {
        if !self.is_enabled {
            return;
        }
        if *self.last != *entry.acl {
            self.last = entry.acl.as_slice().into();
        }
        self.by_path.insert(entry.path.clone(), (self.last.clone(), entry.stat));
    }

    fn forget(&mut self, path: &ZkPath) {
        self.by_path.remove(path);
    }

    /// Forgets the ACLs of the nodes that `events` may have replaced.
    fn forget_replaced(&mut self, events: &BTreeMap<ZkPath, Counts>) {
        for (path, _) in events.iter().filter(|(_, counts)| counts.created > 0) {
            self.forget(path);
        }
    }

    /// Returns how many requests [`get`](Self::get) sends for `paths`.
    fn cost(&self, paths: &[ZkPath]) -> usize {
        paths.iter().filter(|path| self.is_enabled && !self.by_path.contains_key(*path)).count()
    }

    /// Returns the ACLs of `paths`, and requests those that are not remembered.
    fn get(&self, conn: &dyn Conn, paths: &[ZkPath]) -> Vec<AclReply> {
        if !self.is_enabled {
            return Vec::new();
        }
        let request = |path: &ZkPath| match self.by_path.get(path) {
            Some((acl, stat)) => Pending::ready(Ok((acl.to_vec(), *stat))),
            None => conn.acl(path).start(),
        };
        paths.iter().map(request).collect()
    }

    /// Like [`get`](Self::get), but requests the ACLs of `replaced`, and has `NoNode` for the other `paths`.
    fn get_fresh(
        &self,
        conn: &dyn Conn,
        paths: &[ZkPath],
        replaced: &BTreeSet<ZkPath>,
    ) -> Vec<AclReply> {
        if !self.is_enabled {
            return Vec::new();
        }
        let request = |path: &ZkPath| {
            if replaced.contains(path) {
                conn.acl(path).start()
            } else {
                Pending::ready(Err(ErrorKind::NoNode.into()))
            }
        };
        paths.iter().map(request).collect()
    }
}

/// The values that were read since the last cut. They replace the caller's as the old values.
#[derive(Default)]
struct KnownNodes {
    values: BTreeMap<ZkPath, Value>,
    /// The size of the data in `values`.
    bytes: usize,
    /// The highest zxid that any old value shows. The next cut is not older.
    zxid: i64,
    /// Paths that are dirty, whether or not `Events` has them.
    marked: BTreeSet<ZkPath>,
    acls: AclCache,
}

impl KnownNodes {
    /// Makes `path` dirty. Its ACL is read again, too, because a new ACL has no event.
    fn mark(&mut self, path: ZkPath) {
        self.acls.forget(&path);
        self.marked.insert(path);
    }

    /// Makes the paths of `events` dirty. They stay so until they are read, so that an error loses none.
    fn mark_changed(&mut self, events: BTreeMap<ZkPath, Counts>) {
        self.acls.forget_replaced(&events);
        self.marked.extend(events.into_keys());
    }

    /// Moves the cut forward, so that it includes the transaction `zxid`.
    fn include(&mut self, zxid: i64) {
        self.zxid = self.zxid.max(zxid);
    }

    /// Makes `value` the old value of `path`. Without a value, the path stays dirty.
    fn store(&mut self, path: &ZkPath, value: Option<Value>) {
        let Some(value) = value else { return self.mark(path.clone()) };
        if let Ok(Some(entry)) = &value {
            self.include(last_change(&entry.stat));
            self.acls.remember(entry);
        } else {
            self.acls.forget(path);
        }
        self.marked.remove(path);
        self.bytes += size(&value);
        self.bytes -= self.values.insert(path.clone(), value).as_ref().map_or(0, size);
    }

    fn is_too_large(&self) -> bool {
        self.bytes > MAX_CHANGED_BYTES || self.values.len() > MAX_CHANGED_PATHS
    }

    /// Returns the values as a cut, and begins the next one.
    fn take_cut(&mut self) -> Changes {
        if self.acls.by_path.len() > self.acls.max_kept {
            self.acls.by_path = HashMap::new();
        }
        self.bytes = 0;
        Changes { zxid: self.zxid, nodes: std::mem::take(&mut self.values) }
    }
}

/// The sizes of the data of some nodes.
struct Sizes {
    /// The last known ones in any order, without a few unknown ones.
    all: Vec<usize>,
    /// Those that were just read, so that the connection need not ask for them again.
    fresh: HashMap<ZkPath, Stat>,
}

impl Sizes {
    fn new() -> Self {
        Sizes { all: Vec::new(), fresh: HashMap::new() }
    }
}

/// What the rounds of one cut have learned.
struct HotPaths {
    /// The paths that were late, and whose value at the cut was unknown.
    nodes: BTreeSet<ZkPath>,
    /// The parents of such paths that were deleted, and full directories. Only a list shows when they changed.
    listed: BTreeSet<ZkPath>,
    /// The paths that get a new node or ACL so often that an ACL from before the multi-read may not fit.
    replaced: BTreeSet<ZkPath>,
}

impl HotPaths {
    fn new(full: &BTreeSet<ZkPath>) -> Self {
        HotPaths { nodes: full.clone(), listed: full.clone(), replaced: BTreeSet::new() }
    }

    /// Forgets a deleted node. Otherwise the short-lived nodes of a queue would fill the multi-read.
    fn forget(&mut self, path: &ZkPath) {
        self.nodes.remove(path);
        self.listed.remove(path);
        self.replaced.remove(path);
    }

    /// Makes later multi-reads include the node `directory` and its list of children.
    fn list(&mut self, directory: ZkPath) {
        self.listed.insert(directory.clone());
        self.nodes.insert(directory);
    }
}

impl Tracker {
    /// How many nodes count as one request, in the costs of a cut and a scan.
    pub const NODES_PER_REQUEST: usize = 16;
    /// Why there is no cut after a gap in the watch.
    pub const INTERRUPTED: &str = "the connection was interrupted while the tree was read";

    /// Returns a tracker of the nodes in `scope`. With `with_acl`, values have their ACLs.
    pub fn new(scope: Scope, with_acl: bool) -> Self {
        let acls = AclCache { is_enabled: with_acl, ..AclCache::default() };
        Tracker {
            scope: Arc::new(scope),
            max_rounds: MAX_ROUNDS,
            budget: usize::MAX,
            busy: Vec::new(),
            rejection: None,
            full: BTreeSet::new(),
            events: Arc::default(),
            known: KnownNodes { acls, ..KnownNodes::default() },
        }
    }

    /// Makes each cut give up after `rounds` rounds.
    pub(crate) fn limit_rounds(&mut self, rounds: usize) {
        self.max_rounds = rounds;
    }

    /// Keeps up to `count` ACLs from one cut to the next. Each is used only for the same node with the same `aversion`.
    pub(crate) fn keep_acls(&mut self, count: usize) {
        self.known.acls.max_kept = count;
    }

    /// Makes cuts give up before they have sent more than `requests` requests in total.
    pub fn limit_requests(&mut self, requests: usize) {
        self.budget = requests;
    }

    /// Returns the nodes that are tracked.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Returns a receiver for `TreeWatch::deliver_to`. The watches must be set before any old value is read.
    pub fn recorder(&self) -> impl FnMut(TreeEvent) + Send + 'static {
        let scope = self.scope.clone();
        let events = self.events.clone();
        move |event| events.lock().record(&scope, event)
    }

    /// Makes the next cut read `path`, because it has changed without an event.
    pub fn mark(&mut self, path: ZkPath) {
        self.known.mark(path);
    }

    /// Notes an old value that the caller has read.
    pub fn note_scanned(&mut self, entry: &Entry) {
        self.known.include(last_change(&entry.stat));
        // A directory that became full later would cost another cut.
        const MARGIN: u32 = 1 << 20;
        if entry.stat.next_sequence() >= i32::MAX.unsigned_abs() - MARGIN {
            self.full.insert(entry.path.clone());
        }
    }

    /// Keeps the ACL of `entry` until the next cut. It is used only for the same node with the same `aversion`.
    pub fn remember_acl(&mut self, entry: &Entry) {
        self.known.acls.remember(entry);
    }

    /// Returns whether a child of `path` was created or deleted without an event, between its stat `old` in the last
    /// cut and `new`. Newer servers send no events for nodes that the session may not read.
    ///
    /// It also records a full directory, so that later cuts include it in their multi-read.
    pub fn track_missed_children(&mut self, path: &ZkPath, old: &Stat, new: &Stat) -> bool {
        if is_full(new) {
            // The stat of a full directory does not count changes, so it is exact only if it is from the multi-read. If
            // the directory was not in `full` yet, children count as missed.
            return self.full.insert(path.clone());
        }
        let events = || self.events.lock().paths.get(path).map_or(0, |counts| counts.children);
        new.pzxid != old.pzxid && new.cversion.wrapping_sub(old.cversion).cast_unsigned() > events()
    }

    /// Whether `path` has had an event that the last cut may lack.
    pub fn has_changed(&self, path: &ZkPath) -> bool {
        self.events.lock().paths.contains_key(path)
    }

    /// Returns the next cut.
    ///
    /// # Errors
    ///
    /// `Contended` if the tree is too busy or events are missing, and the errors of reads. A later call
    /// continues the work, unless events are missing.
    pub async fn cut(&mut self, conn: &dyn Conn) -> Result<Changes> {
        let mut hot = HotPaths::new(&self.full);
        let mut last_shrunk = usize::MAX;
        let mut slow_shrinks = 0;
        self.rejection = None;
        for _ in 0..self.max_rounds {
            let events = std::mem::take(&mut self.events.lock().paths);
            self.known.mark_changed(events);
            self.check_events()?;
            let dirty: Vec<_> = self.known.marked.union(&hot.nodes).cloned().collect();
            // A small multi-read is short, so few paths are late. Shrinking continues while it halves the set.
            let is_worth_shrinking =
                self.known.marked.len() > CHUNK_PATHS && dirty.len() < last_shrunk / 2;
            // The sizes are checked last, because finding them may cost requests.
            if !is_worth_shrinking
                && fits_one_request(&dirty)
                && self.sizes(conn, &dirty).await?.all.iter().sum::<usize>() <= MAX_REPLY_BYTES
            {
                match self.round(conn, &dirty, &mut hot).await {
                    Ok(unknown) if unknown.is_empty() => {
                        self.busy.clear();
                        return Ok(self.known.take_cut());
                    }
                    Ok(unknown) => {
                        self.busy = unknown;
                        continue;
                    }
                    Err(err) if err.is_multi_read_limit() => self.rejection = Some(err),
                    Err(err) => return Err(err),
                }
            }
            last_shrunk = dirty.len();
            hot = HotPaths::new(&self.full);
            self.busy = dirty;
            slow_shrinks += usize::from(!is_worth_shrinking);
            if slow_shrinks > MAX_SLOW_SHRINKS {
                break;
            }
            self.shrink(conn).await?;
        }
        Err(self.too_fast(&self.busy))
    }

    /// Returns the changed nodes, each as it is when it is read. Those whose ACL changes meanwhile stay marked.
    pub(crate) async fn read_without_cut(&mut self, conn: &dyn Conn) -> Result<Changes> {
        let events = std::mem::take(&mut self.events.lock().paths);
        self.known.mark_changed(events);
        self.check_events()?;
        self.shrink(conn).await?;
        self.check_events()?;
        Ok(self.known.take_cut())
    }

    /// Returns the paths that the next cut reads even without another event.
    pub(crate) fn dirty_paths(&self) -> &BTreeSet<ZkPath> {
        &self.known.marked
    }

    /// Fails with `Contended` if the values need too much memory.
    fn check_size(&self) -> Result<()> {
        if self.known.is_too_large() {
            return Err(self.contended("too much data changed while the tree was read"));
        }
        Ok(())
    }

    /// Takes `requests` requests for `paths` from the budget, or fails.
    fn spend(&mut self, requests: usize, paths: &[ZkPath]) -> Result<()> {
        let busy = if self.busy.is_empty() { paths } else { &self.busy };
        self.budget = self.budget.checked_sub(requests).ok_or_else(|| self.too_fast(busy))?;
        Ok(())
    }

    fn too_fast(&self, busy: &[ZkPath]) -> Error {
        let why = format!("the tree changes too fast, at {}", some_of(busy));
        match self.rejection.as_ref().and_then(Error::detail) {
            Some(limit) => self.contended(format!("{why}; {limit}")),
            None => self.contended(why),
        }
    }

    fn contended(&self, why: impl Into<String>) -> Error {
        Error::new(OPERATION, self.scope.top(), ErrorKind::Contended).with_detail(why.into())
    }

    /// Fails with `Contended` if events are missing.
    pub fn check_events(&self) -> Result<()> {
        self.events.lock().gap.map_or(Ok(()), |why| Err(self.contended(why)))
    }

    /// Returns the data sizes of `paths`.
    async fn sizes(&mut self, conn: &dyn Conn, paths: &[ZkPath]) -> Result<Sizes> {
        // A size from an earlier cut may be far too low, so it counts only in a small multi-read.
        let trusts_earlier = self.known.acls.max_kept > 0 && paths.len() <= MAX_EARLIER_SIZES;
        let mut sizes = Sizes::new();
        let mut reads = Vec::new();
        for path in paths {
            match (self.known.values.get(path), self.known.acls.by_path.get(path)) {
                (Some(value), _) => sizes.all.push(size(value)),
                (None, Some((_, stat))) if trusts_earlier => {
                    sizes.all.push(stat.data_bytes());
                }
                (None, _) => reads.push(Read::Exists(path.clone())),
            }
        }
        if reads.len() <= MAX_UNKNOWN_SIZES {
            return Ok(sizes);
        }
        self.spend(reads.len().div_ceil(Tracker::NODES_PER_REQUEST), paths)?;
        for (read, reply) in reads.iter().zip(conn.read_many(reads.clone()).await?) {
            match reply {
                Ok(ReadReply::Exists(Some(stat))) => {
                    sizes.all.push(stat.data_bytes());
                    sizes.fresh.insert(read.path().clone(), stat);
                }
                Err(err) if !is_about_node(&err) => return Err(err),
                _ => {}
            }
        }
        Ok(sizes)
    }

    /// Reads `paths` with ordinary requests. A node is `None` if its ACL belongs to another time than its data.
    async fn read(
        &mut self,
        conn: &dyn Conn,
        paths: &[ZkPath],
        sizes: &Sizes,
    ) -> Result<Vec<Option<Value>>> {
        self.spend(paths.len().div_ceil(Tracker::NODES_PER_REQUEST), paths)?;
        let acls = self.request_acls(conn, paths)?;
        let reads = paths.iter().map(|it| (Read::Get(it.clone()), sizes.fresh.get(it).copied()));
        let values = read_sized(conn, reads.collect()).await.into_iter().map(if_exists);
        with_acls(values.collect(), acls).await
    }

    /// Reads the marked paths one chunk after another. Each is clean then, until its next event.
    async fn shrink(&mut self, conn: &dyn Conn) -> Result<()> {
        let paths: Vec<_> = self.known.marked.iter().cloned().collect();
        for paths in paths.chunks(SHRINK_PATHS) {
            let sizes = self.sizes(conn, paths).await?;
            for chunk in paths.chunks(chunk_length(sizes.all.clone())) {
                for (path, value) in chunk.iter().zip(self.read(conn, chunk, &sizes).await?) {
                    self.known.store(path, value);
                    self.check_size()?;
                }
            }
        }
        Ok(())
    }

    /// Runs one round for the sorted paths `dirty`. Returns the paths whose values at the cut are unknown.
    async fn round(
        &mut self,
        conn: &dyn Conn,
        dirty: &[ZkPath],
        hot: &mut HotPaths,
    ) -> Result<Vec<ZkPath>> {
        let (atomic, acls) = self.read_dirty(conn, dirty, hot).await?;
        // Events precede replies, so these include all changes up to the multi-read. Nothing else is awaited before
        // the late read: the longer that waits, the more paths change twice.
        let events = self.events.lock().paths.clone();
        let late = self.read_late(conn, dirty, &events).await?;
        let values = acls.add_to(&atomic.values).await?;
        self.check_events()?;

        let mut round = Round::new(&self.scope, &atomic, &mut self.known, hot);
        round.find_hidden_zxids(dirty, &events);
        for (path, value) in dirty.iter().cloned().zip(values) {
            round.accept_dirty(path, value);
        }
        let unknown = round.decide_late(late);
        self.check_size()?;
        Ok(unknown)
    }

    /// Step 1: sends the multi-read between two sets of requests for ACLs, and awaits only the multi-read.
    async fn read_dirty(
        &mut self,
        conn: &dyn Conn,
        dirty: &[ZkPath],
        hot: &HotPaths,
    ) -> Result<(AtomicRead, SurroundingAcls)> {
        let repeated_acls = if self.known.acls.is_enabled { hot.replaced.len() } else { 0 };
        // A large multi-read counts as several requests, because it costs the server as much.
        self.spend(dirty.len().div_ceil(CHUNK_PATHS) + repeated_acls, dirty)?;
        let before = self.request_acls(conn, dirty)?;
        let atomic = AtomicRead::send(conn, dirty, &hot.listed);
        let after = self.known.acls.get_fresh(conn, dirty, &hot.replaced);
        Ok((atomic.await?, SurroundingAcls { before, after }))
    }

    /// Step 2: reads the paths of `events` that were not in the multi-read. The result is sorted.
    async fn read_late(
        &mut self,
        conn: &dyn Conn,
        dirty: &[ZkPath],
        events: &BTreeMap<ZkPath, Counts>,
    ) -> Result<Vec<LateRead>> {
        let mut before = events.clone();
        before.retain(|path, _| dirty.binary_search(path).is_err());
        self.known.acls.forget_replaced(&before);
        let paths: Vec<_> = before.keys().cloned().collect();
        let values = self.read(conn, &paths, &Sizes::new()).await?;
        let events = self.events.lock();
        let mut late = Vec::new();
        for ((path, before), value) in before.into_iter().zip(values) {
            let counts = events.paths.get(&path).copied().unwrap_or_default();
            // After another event, the read may show a later deletion than the one that `before` counts.
            let was_deleted_before_read = before.deleted > 0 && before == counts;
            late.push(LateRead { path, value, counts, was_deleted_before_read });
        }
        Ok(late)
    }

    /// Returns the ACLs of `paths`, and pays for those that are not remembered.
    fn request_acls(&mut self, conn: &dyn Conn, paths: &[ZkPath]) -> Result<Vec<AclReply>> {
        self.spend(self.known.acls.cost(paths), paths)?;
        Ok(self.known.acls.get(conn, paths))
    }
}

/// The ACLs of the dirty paths from before and after the multi-read, which cannot read ACLs itself.
struct SurroundingAcls {
    before: Vec<AclReply>,
    after: Vec<AclReply>,
}

impl SurroundingAcls {
    /// Gives each of `values` the ACL that belongs to its stat. A node becomes `None` if neither does.
    async fn add_to(self, values: &[Value]) -> Result<Vec<Option<Value>>> {
        let after = with_acls(values.to_vec(), self.after).await?;
        let before = with_acls(values.to_vec(), self.before).await?;
        Ok(before.into_iter().zip(after).map(|(before, after)| before.or(after)).collect())
    }
}

/// Adds the ACLs to `values`. A node becomes `None` if its ACL belongs to another time than its data.
async fn with_acls(values: Vec<Value>, acls: Vec<AclReply>) -> Result<Vec<Option<Value>>> {
    let mut acls = acls.into_iter();
    let mut joined = Vec::new();
    for value in values {
        let acl = match acls.next() {
            Some(reply) => Some(reply.await),
            None => None,
        };
        joined.push(match (value, acl) {
            (Err(err), _) | (_, Some(Err(err))) if !is_about_node(&err) => return Err(err),
            (Ok(Some(entry)), Some(Ok((acl, stat)))) => {
                stat.has_acl_version_of(&entry.stat).then(|| Ok(Some(Entry { acl, ..entry })))
            }
            // The node was missing or unreadable when its ACL was requested.
            (Ok(Some(_)), Some(Err(_))) => None,
            (value, _) => Some(value),
        });
    }
    Ok(joined)
}

type AclReply = Pending<(Vec<Acl>, Stat)>;

/// Whether the creation of a child no longer changes the `pzxid` and the sequence counter of the node.
fn is_full(stat: &Stat) -> bool {
    stat.sequences_left() == 0
}

/// The zxid of the last change of a node's data or children.
pub(crate) fn last_change(stat: &Stat) -> i64 {
    stat.mzxid.max(stat.pzxid)
}

fn is_about_node(err: &Error) -> bool {
    matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth)
}

/// Whether the request of one multi-read can name all `paths`.
fn fits_one_request(paths: &[ZkPath]) -> bool {
    let request: usize = paths.iter().map(|path| path.as_str().len() + READ_OVERHEAD).sum();
    paths.len() <= MAX_ATOMIC_PATHS && request <= MAX_ATOMIC_REQUEST
}

fn size(value: &Value) -> usize {
    if let Ok(Some(entry)) = value { entry.data.len() } else { 0 }
}

/// Returns how many nodes with these `sizes` may be read at once, even if they are the largest ones.
fn chunk_length(mut sizes: Vec<usize>) -> usize {
    sizes.sort_unstable();
    let mut bytes = 0;
    for (count, size) in sizes.into_iter().rev().enumerate() {
        bytes += size;
        if bytes > MAX_CHUNK_BYTES {
            return count.max(1);
        }
    }
    SHRINK_PATHS
}

/// Names the first few of `paths`, for a message.
pub fn some_of(paths: &[ZkPath]) -> String {
    let names: Vec<_> = paths.iter().take(3).map(ZkPath::as_str).collect();
    match paths.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// The result of the multi-read: nodes and lists of one moment.
#[derive(Default)]
struct AtomicRead {
    /// The values of the dirty paths, in their order, without ACLs.
    values: Vec<Value>,
    lists: HashMap<ZkPath, BTreeSet<String>>,
}

impl AtomicRead {
    /// Sends one request for the nodes `paths` and the children of `listed`.
    fn send(conn: &dyn Conn, paths: &[ZkPath], listed: &BTreeSet<ZkPath>) -> Pending<Self> {
        let Some(first) = paths.first().cloned() else {
            return Pending::ready(Ok(Self::default()));
        };
        let gets = paths.iter().cloned().map(Read::Get);
        let reads: Vec<_> = gets.chain(listed.iter().cloned().map(Read::Children)).collect();
        let request = Request::new(Op::ReadMany(reads.clone()), first.clone());
        conn.call(request.with(|new| new.bulk.batching = Batching::Atomic)).and_then(move |reply| {
            match reply {
                Reply::Many(replies) if replies.len() == reads.len() => Self::parse(reads, replies),
                _ => Err(Error::unexpected_reply(OPERATION, first)),
            }
        })
    }

    fn parse(reads: Vec<Read>, replies: Vec<Result<ReadReply>>) -> Result<Self> {
        let mut found = Self::default();
        for (read, reply) in reads.into_iter().zip(replies) {
            match (read, reply) {
                // A `MetaConn` gives the error of a cell's whole request to each of its reads.
                (_, Err(err)) if !is_about_node(&err) => return Err(err),
                (Read::Get(path), Ok(ReadReply::Node(node))) => {
                    found.values.push(Ok(Some(Entry::without_acl(path, node))));
                }
                (Read::Get(_), Err(err)) => found.values.push(if_exists(Err(err))),
                (Read::Children(path), Ok(ReadReply::Children(names))) => {
                    found.lists.insert(path, names.into_iter().collect());
                }
                (Read::Children(_), Err(_)) => {}
                (read, _) => return Err(Error::unexpected_reply(OPERATION, read.path())),
            }
        }
        Ok(found)
    }

    /// Whether `path` is among the children of its parent, if that parent was listed.
    fn is_listed(&self, path: &ZkPath) -> Option<bool> {
        Some(self.lists.get(&path.parent()?)?.contains(path.name()))
    }

    /// Returns the full directories that were read, but not listed.
    fn unlisted_full_directories(&self) -> BTreeSet<&ZkPath> {
        let full = self.values.iter().flatten().flatten().filter(|entry| is_full(&entry.stat));
        full.map(|entry| &entry.path).filter(|path| !self.lists.contains_key(*path)).collect()
    }
}

/// Turns the reads of one round into old values, and into hot paths for the next round.
///
/// The dirty values fix the zxid of the cut. So they are accepted before any late path is compared with it.
struct Round<'a> {
    scope: &'a Scope,
    atomic: &'a AtomicRead,
    known: &'a mut KnownNodes,
    hot: &'a mut HotPaths,
    /// The verdicts so far. The verdict of a parent can decide about its children.
    verdicts: HashMap<ZkPath, Verdict>,
    /// The paths that keep this round from being a cut.
    unknown: Vec<ZkPath>,
}

impl<'a> Round<'a> {
    fn new(
        scope: &'a Scope,
        atomic: &'a AtomicRead,
        known: &'a mut KnownNodes,
        hot: &'a mut HotPaths,
    ) -> Self {
        Round { scope, atomic, known, hot, verdicts: HashMap::new(), unknown: Vec::new() }
    }

    /// Finds changes whose effect the multi-read may show without their zxid. The cut might then precede a change
    /// that it contains.
    fn find_hidden_zxids(&mut self, dirty: &[ZkPath], events: &BTreeMap<ZkPath, Counts>) {
        let is_dirty = |path: &ZkPath| dirty.binary_search(path).is_ok();
        let unlisted = self.atomic.unlisted_full_directories();
        for (path, counts) in events {
            let Some(parent) = path.parent() else { continue };
            // A deletion leaves its zxid only in the parent.
            if counts.deleted > 0
                && is_dirty(path)
                && self.scope.contains(&parent)
                && !is_dirty(&parent)
            {
                self.unknown.push(parent.clone());
            }
            // A create in a full directory leaves its zxid only in the child.
            if counts.created > 0 && unlisted.contains(&parent) {
                self.hot.list(parent.clone());
                self.unknown.push(parent);
            }
        }
    }

    /// Takes the `value` of `path` from the multi-read. It is `None` if no ACL fits it.
    fn accept_dirty(&mut self, path: ZkPath, value: Option<Value>) {
        let verdict = match &value {
            Some(Ok(None)) => {
                self.hot.forget(&path);
                Verdict::Absent
            }
            Some(_) => Verdict::Read,
            None => {
                self.hot.replaced.insert(path.clone());
                self.unknown.push(path.clone());
                Verdict::Unknown
            }
        };
        self.known.store(&path, value);
        self.verdicts.insert(path, verdict);
    }

    /// Decides about the `late` paths, in which parents come first. Returns all paths that stay unknown.
    fn decide_late(mut self, late: Vec<LateRead>) -> Vec<ZkPath> {
        for read in &late {
            // This very node existed at the multi-read, even if no stat in it shows its creation.
            if let Some(Ok(Some(entry))) = &read.value
                && read.counts.deleted == 0
                && self.atomic.is_listed(&read.path) == Some(true)
            {
                self.known.include(entry.stat.czxid);
            }
        }
        // The zxid is final now: a new value is stored only if it is not after the cut.
        for read in late {
            let parent = read.path.parent().unwrap_or_else(ZkPath::root);
            let late = LatePath {
                read: &read,
                parent: self.verdicts.get(&parent).copied(),
                is_listed: self.atomic.is_listed(&read.path),
            };
            let verdict = late.verdict(self.known.zxid);
            match verdict {
                Verdict::New => self.known.store(&read.path, read.value),
                Verdict::Absent => self.known.store(&read.path, Some(Ok(None))),
                Verdict::Old | Verdict::Read => {}
                Verdict::Unknown => self.postpone(&read, parent),
            }
            self.verdicts.insert(read.path, verdict);
        }
        self.hot.nodes.extend(self.unknown.iter().cloned());
        self.unknown
    }

    /// Step 3: makes later rounds read what was missing for a verdict about `read`.
    fn postpone(&mut self, read: &LateRead, parent: ZkPath) {
        let LateRead { path, value, counts, .. } = read;
        match value {
            Some(Ok(Some(entry))) if is_full(&entry.stat) => self.hot.list(path.clone()),
            // The remembered ACL did not fit.
            None => self.known.acls.forget(path),
            _ => {}
        }
        if counts.created > 0 && counts.deleted > 0 {
            self.hot.replaced.insert(path.clone());
        }
        // The next short-lived child will have another name. A list decides about that one, too.
        if counts.deleted > 0 && self.scope.contains(&parent) {
            self.hot.list(parent);
        }
        self.unknown.push(path.clone());
    }
}

/// Which value a path had at the cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The value in the multi-read.
    Read,
    /// The old value: all its events are about changes after the cut.
    Old,
    /// The value that was read after the multi-read: all its changes came before the cut.
    New,
    Absent,
    Unknown,
}

/// The read of a late path.
struct LateRead {
    path: ZkPath,
    /// What was read after the multi-read; `None` if its ACL did not fit.
    value: Option<Value>,
    /// Its events, from the time of its old value until after that read.
    counts: Counts,
    /// Whether it was deleted before the late paths were read, and has had no event since.
    was_deleted_before_read: bool,
}

/// All that is known about a late path.
struct LatePath<'a> {
    read: &'a LateRead,
    parent: Option<Verdict>,
    /// Whether the multi-read has it among the children of its parent, if it lists them.
    is_listed: Option<bool>,
}

impl LatePath<'_> {
    fn verdict(&self, cut: i64) -> Verdict {
        let Counts { created, deleted, set, children } = self.read.counts;
        // The multi-read may be later than the cut, but the nodes in it have not changed in between.
        if self.parent == Some(Verdict::Absent) || self.is_listed == Some(false) {
            return Verdict::Absent;
        }
        match &self.read.value {
            // An unreadable node has no zxids. The caller learns that it is unreadable.
            Some(Err(_)) => Verdict::New,
            Some(Ok(Some(Entry { stat, .. }))) => {
                // A single change after the cut leaves no room for one before it.
                let is_after_cut = |events, zxid| events == 0 || (events == 1 && zxid > cut);
                if children > 0 && is_full(stat) {
                    // Its `pzxid` does not date the creates.
                    Verdict::Unknown
                } else if last_change(stat) <= cut {
                    Verdict::New
                } else if deleted > 0 {
                    // An earlier node of this name may have existed at the cut.
                    Verdict::Unknown
                } else if created > 0 && stat.czxid > cut {
                    // The node was created after the cut. The `czxid` alone does not prove that: a node without a
                    // create event is older than the watch, even if no reply has shown its zxid yet.
                    Verdict::Absent
                } else if created == 0
                    && is_after_cut(set, stat.mzxid)
                    && is_after_cut(children, stat.pzxid)
                {
                    Verdict::Old
                } else {
                    Verdict::Unknown
                }
            }
            // The parent shows the deletion, and has not changed since the cut.
            Some(Ok(None))
                if self.parent == Some(Verdict::New) && self.read.was_deleted_before_read =>
            {
                Verdict::Absent
            }
            // Its only change is a deletion, which the list or the parent places after the cut.
            Some(Ok(None))
                if (created, deleted, set, children) == (0, 1, 0, 0)
                    && (self.is_listed == Some(true) || self.parent == Some(Verdict::Old)) =>
            {
                Verdict::Old
            }
            _ => Verdict::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Node;

    const NONE: Counts = Counts { created: 0, deleted: 0, set: 0, children: 0 };
    const SET: Counts = Counts { set: 1, ..NONE };
    const CREATED: Counts = Counts { created: 1, ..NONE };
    const DELETED: Counts = Counts { deleted: 1, ..NONE };

    fn path(text: &str) -> ZkPath {
        ZkPath::new(text).unwrap()
    }

    fn node(at: &str, czxid: i64, mzxid: i64) -> Value {
        let stat = Stat { czxid, mzxid, pzxid: czxid, ..Stat::default() };
        Ok(Some(Entry::without_acl(path(at), Node { data: "abc".into(), stat })))
    }

    fn late(at: &str, value: Value, counts: Counts) -> LateRead {
        LateRead { path: path(at), value: Some(value), counts, was_deleted_before_read: false }
    }

    struct CutResult {
        known: KnownNodes,
        hot: HotPaths,
        unknown: Vec<ZkPath>,
    }

    /// Runs a round in which only `/d` is dirty. It has `value`, and the events `counts` during the multi-read.
    fn round(
        value: Value,
        counts: Counts,
        list: Option<&[&str]>,
        late: Vec<LateRead>,
    ) -> CutResult {
        let scope = Scope { roots: vec![ZkPath::root()], excluded: Vec::new() };
        let mut atomic = AtomicRead { values: vec![value.clone()], ..AtomicRead::default() };
        if let Some(names) = list {
            atomic.lists.insert(path("/d"), names.iter().map(ToString::to_string).collect());
        }
        let mut events = BTreeMap::from([(path("/d"), counts)]);
        events.extend(late.iter().map(|read| (read.path.clone(), read.counts)));
        let mut known = KnownNodes::default();
        let mut hot = HotPaths::new(&BTreeSet::new());
        let mut round = Round::new(&scope, &atomic, &mut known, &mut hot);
        round.find_hidden_zxids(&[path("/d")], &events);
        round.accept_dirty(path("/d"), Some(value));
        let unknown = round.decide_late(late);
        CutResult { known, hot, unknown }
    }

    #[test]
    fn zxids_and_events_place_a_late_change_before_or_after_the_cut() {
        for (value, counts, expected) in [
            (node("/a", 1, 10), SET, Verdict::New),
            (node("/a", 1, 11), SET, Verdict::Old),
            (node("/a", 1, 11), Counts { set: 2, ..NONE }, Verdict::Unknown),
            (node("/a", 11, 11), CREATED, Verdict::Absent),
            (node("/a", 9, 11), Counts { set: 1, ..CREATED }, Verdict::Unknown),
            (node("/a", 11, 11), Counts { deleted: 1, ..CREATED }, Verdict::Unknown),
            (Ok(None), DELETED, Verdict::Unknown),
        ] {
            let read = late("/a", value, counts);
            let late = LatePath { read: &read, parent: None, is_listed: None };
            assert_eq!(late.verdict(10), expected, "{counts:?}");
        }
    }

    #[test]
    fn a_late_deletion_is_decided_by_a_list_in_the_next_round() {
        let run =
            |list| round(node("/d", 1, 10), NONE, list, vec![late("/d/a", Ok(None), DELETED)]);
        let first = run(None);
        assert_eq!(first.unknown, ["/d/a"]);
        assert!(first.hot.listed.contains(&path("/d")));
        let before_cut = run(Some(&[]));
        assert!(matches!(before_cut.known.values[&path("/d/a")], Ok(None)));
        let after_cut = run(Some(&["a"]));
        assert!(after_cut.unknown.is_empty());
        assert!(!after_cut.known.values.contains_key(&path("/d/a")));
    }

    #[test]
    fn a_deletion_during_the_multi_read_needs_the_parent() {
        let outcome = round(Ok(None), DELETED, None, Vec::new());
        assert_eq!(outcome.unknown, ["/"]);
        assert_eq!(outcome.hot.nodes, BTreeSet::from([ZkPath::root()]));
    }

    #[test]
    fn a_listed_create_moves_the_cut_before_any_verdict() {
        let reads =
            vec![late("/a", node("/a", 1, 11), SET), late("/d/b", node("/d/b", 12, 12), CREATED)];
        let cut = round(node("/d", 1, 10), NONE, Some(&["b"]), reads).known.take_cut();
        assert_eq!(cut.zxid, 12);
        assert_eq!(cut.nodes.into_keys().collect::<Vec<_>>(), ["/a", "/d", "/d/b"]);
    }

    #[test]
    fn one_large_node_does_not_shorten_the_chunks() {
        for (large, expected) in [(1, SHRINK_PATHS), (5, 4)] {
            assert_eq!(chunk_length([vec![100; 900], vec![1_000_000; large]].concat()), expected);
        }
    }

    #[test]
    fn a_path_is_dirty_until_it_has_a_value_and_its_data_counts_once() {
        let mut known = KnownNodes::default();
        known.store(&path("/a"), Some(node("/a", 1, 2)));
        known.store(&path("/a"), None);
        assert!(known.marked.contains(&path("/a")));
        known.store(&path("/a"), Some(node("/a", 1, 3)));
        assert!(known.marked.is_empty());
        assert_eq!(known.bytes, 3);
    }

    #[test]
    fn an_acl_is_read_again_after_a_create_but_not_after_a_set() {
        let mut acls = AclCache { is_enabled: true, ..AclCache::default() };
        acls.remember(&node("/a", 1, 1).unwrap().unwrap());
        for (counts, requests) in [(SET, 0), (CREATED, 1)] {
            acls.forget_replaced(&BTreeMap::from([(path("/a"), counts)]));
            assert_eq!(acls.cost(&[path("/a")]), requests);
        }
    }
}
