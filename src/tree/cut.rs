//! Finds a consistent cut of a tree in use: a zxid, and the values that the changed nodes had at that zxid.
//!
//! The caller sets a recursive watch, and then reads the tree in any way. Those are the *old* values. Two facts
//! of ZooKeeper make the rest possible: one multi-read is atomic, and a session gets the events of a change
//! before any reply that shows it. Each round has these steps:
//!
//! 1. All paths with an event are *dirty*. They are read in one multi-read. The cut is at the highest zxid that
//!    any reply has shown so far.
//! 2. Paths whose events arrived during step 1 are *late*: they may have changed before or after the cut. They
//!    are read, too. Their zxids and events usually tell whether the old or the new value is the one at the cut.
//! 3. If they do not, the path joins the multi-read of all later rounds.
//!
//! A dirty set that is too large for one request is first shrunk by ordinary reads.
//!
//! A directory is *full* after 2^31 creates. A create then leaves no zxid in its stat, so only a list of its
//! children in the multi-read tells which creates came before the cut.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures::future::join;
use parking_lot::Mutex;

use super::diff::Scope;
use super::openness::is_same_acl_version;
use super::scan::{Entry, NODES_PER_REQUEST, get_all};
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{
    Acl, Error, ErrorKind, EventKind, Op, Read, ReadReply, Reply, Request, Stat, TreeEvent, ZkPath,
};

/// How many rounds one cut may take.
const MAX_ROUNDS: usize = 200;
/// How many rounds may fail to halve a dirty set that is too large.
const MAX_SLOW_SHRINKS: usize = 10;
/// The most paths in the multi-read, during which a server applies no writes.
const MAX_ATOMIC_PATHS: usize = 4096;
/// The most bytes of paths in the multi-read. It is half of the default `jute.maxbuffer`.
const MAX_ATOMIC_REQUEST: usize = 512 << 10;
/// The most bytes of data in a reply, by the last known sizes of the nodes. Servers hold it several times.
const MAX_REPLY_BYTES: usize = 8 << 20;
/// The most nodes that are read without asking for their sizes first.
const MAX_UNKNOWN_SIZES: usize = 8;
/// The number of paths in a round of ordinary reads.
const CHUNK_PATHS: usize = 256;
/// The most paths whose events or values are remembered.
const MAX_CHANGED_PATHS: usize = 1_000_000;
/// The most bytes of changed data that are remembered.
const MAX_CHANGED_BYTES: usize = 512 << 20;

const OPERATION: &str = "cut";

/// A node at one time: `None` if it does not exist, `NoAuth` if it cannot be read.
pub type Value = Result<Option<Entry>, Error>;

/// The result of [`Tracker::cut`].
#[derive(Debug)]
pub struct Changes {
    /// The zxid of the cut.
    pub zxid: i64,
    /// The values at `zxid` of all nodes that have changed since the last cut, and perhaps of others.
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
            self.gap.get_or_insert("the connection was interrupted while the tree was read");
            return;
        };
        if self.paths.len() >= MAX_CHANGED_PATHS {
            self.gap.get_or_insert("too many nodes changed while the tree was read");
            return;
        }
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
    with_acl: bool,
    max_rounds: usize,
    /// How many more requests all cuts together may send.
    budget: usize,
    /// The paths that kept the last round from finding a cut.
    busy: Vec<ZkPath>,
    /// The full and nearly full directories, which every multi-read includes.
    full: BTreeSet<ZkPath>,
    /// The ACLs that were read since the last cut. ZooKeeper cannot batch requests for them, so those would make
    /// a round longer, and more paths late.
    acls: HashMap<ZkPath, (Arc<[Acl]>, Stat)>,
    /// The ACL that was remembered last, which the next node probably shares.
    last_acl: Arc<[Acl]>,
    events: Arc<Mutex<Events>>,
    /// The highest zxid that any reply has shown.
    zxid: i64,
    /// Paths that are dirty without an event.
    marked: BTreeSet<ZkPath>,
    /// The values that were read since the last cut. They replace the caller's as the old values.
    nodes: BTreeMap<ZkPath, Value>,
    /// The size of the data in `nodes`.
    bytes: usize,
}

/// What the rounds of one cut have learned.
struct HotPaths {
    /// The paths that were late, and whose value at the cut was unknown.
    nodes: BTreeSet<ZkPath>,
    /// The parents of such paths that were deleted, and full directories. Only a list tells when they changed.
    listed: BTreeSet<ZkPath>,
    /// The paths that get a new node or ACL so often that an ACL from before the multi-read may not fit.
    replaced: BTreeSet<ZkPath>,
}

impl HotPaths {
    fn new(full: &BTreeSet<ZkPath>) -> Self {
        HotPaths { nodes: full.clone(), listed: full.clone(), replaced: BTreeSet::new() }
    }
}

impl Tracker {
    /// Returns a tracker of the nodes in `scope`. With `with_acl`, values have their ACLs.
    pub fn new(scope: Scope, with_acl: bool) -> Self {
        Tracker {
            scope: Arc::new(scope),
            with_acl,
            max_rounds: MAX_ROUNDS,
            budget: usize::MAX,
            busy: Vec::new(),
            full: BTreeSet::new(),
            acls: HashMap::new(),
            last_acl: Arc::default(),
            events: Arc::default(),
            zxid: 0,
            marked: BTreeSet::new(),
            nodes: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Makes each cut give up after `rounds` rounds.
    pub(crate) fn limit_rounds(&mut self, rounds: usize) {
        self.max_rounds = rounds;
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
        let (scope, events) = (self.scope.clone(), self.events.clone());
        move |event| events.lock().record(&scope, event)
    }

    /// Makes the next cut read `path`, because it has changed without an event.
    pub fn mark(&mut self, path: ZkPath) {
        self.acls.remove(&path);
        self.marked.insert(path);
    }

    /// Notes an old value that the caller has read.
    pub fn note_scanned(&mut self, entry: &Entry) {
        self.note(&entry.stat);
        // A directory that became full later would cost another cut.
        const MARGIN: u32 = 1 << 20;
        if entry.stat.next_sequence() >= i32::MAX.unsigned_abs() - MARGIN {
            self.full.insert(entry.path.clone());
        }
    }

    /// Keeps the ACL of `entry` until the next cut. It is used only for the same node with the same `aversion`.
    pub fn remember_acl(&mut self, entry: &Entry) {
        if self.with_acl {
            if *self.last_acl != *entry.acl {
                self.last_acl = entry.acl.as_slice().into();
            }
            self.acls.insert(entry.path.clone(), (self.last_acl.clone(), entry.stat));
        }
    }

    /// Notes the stat of an old value. The next cut is not older than it.
    fn note(&mut self, stat: &Stat) {
        self.zxid = self.zxid.max(stat.mzxid).max(stat.pzxid);
    }

    /// Whether a child of `path` was created or deleted without an event, between its stat `old` in the last
    /// cut and `new`. Newer servers send no events for nodes that the session may not read.
    pub fn has_missed_children(&mut self, path: &ZkPath, old: &Stat, new: &Stat) -> bool {
        if is_full(new) {
            // Its stat does not count changes, so it is exact only if it is from the multi-read.
            return self.full.insert(path.clone());
        }
        let events = || self.events.lock().paths.get(path).map_or(0, |counts| counts.children);
        new.pzxid != old.pzxid && new.cversion.wrapping_sub(old.cversion).cast_unsigned() > events()
    }

    /// Returns the next cut.
    ///
    /// # Errors
    ///
    /// `Contended` if the tree is too busy or events are missing, and the errors of reads. A later call
    /// continues the work, unless events are missing.
    pub async fn cut(&mut self, conn: &dyn Conn) -> Result<Changes, Error> {
        let mut hot = HotPaths::new(&self.full);
        let mut last_shrunk = usize::MAX;
        let mut slow_shrinks = 0;
        for _ in 0..self.max_rounds {
            let events = std::mem::take(&mut self.events.lock().paths);
            self.forget_acls(&events);
            // They stay marked until they are read, so that an error loses none.
            self.marked.extend(events.into_keys());
            self.check_events()?;
            let dirty: Vec<_> = self.marked.union(&hot.nodes).cloned().collect();
            let is_shrinking = self.marked.len() > CHUNK_PATHS && dirty.len() < last_shrunk / 2;
            if is_shrinking || !self.fits_one_request(conn, &dirty).await? {
                last_shrunk = dirty.len();
                hot = HotPaths::new(&self.full);
                self.busy = dirty;
                slow_shrinks += usize::from(!is_shrinking);
                if slow_shrinks > MAX_SLOW_SHRINKS {
                    break;
                }
                self.shrink(conn).await?;
                continue;
            }
            self.busy = self.round(conn, dirty, &mut hot).await?;
            if self.busy.is_empty() {
                self.acls = HashMap::new();
                self.bytes = 0;
                return Ok(Changes { zxid: self.zxid, nodes: std::mem::take(&mut self.nodes) });
            }
        }
        Err(self.too_fast(&self.busy))
    }

    /// Forgets the ACLs of the nodes that `events` may have replaced.
    fn forget_acls(&mut self, events: &BTreeMap<ZkPath, Counts>) {
        for (path, _) in events.iter().filter(|(_, counts)| counts.created > 0) {
            self.acls.remove(path);
        }
    }

    /// Takes `requests` requests for `paths` from the budget, or fails.
    fn spend(&mut self, requests: usize, paths: &[ZkPath]) -> Result<(), Error> {
        let busy = if self.busy.is_empty() { paths } else { &self.busy };
        self.budget = self.budget.checked_sub(requests).ok_or_else(|| self.too_fast(busy))?;
        Ok(())
    }

    fn too_fast(&self, busy: &[ZkPath]) -> Error {
        self.contended(format!("the tree changes too fast, at {}", some_of(busy)))
    }

    fn contended(&self, why: impl Into<String>) -> Error {
        Error::new(OPERATION, self.scope.top(), ErrorKind::Contended).with_detail(why.into())
    }

    /// Fails with `Contended` if events are missing.
    pub fn check_events(&self) -> Result<(), Error> {
        self.events.lock().gap.map_or(Ok(()), |why| Err(self.contended(why)))
    }

    async fn fits_one_request(&mut self, conn: &dyn Conn, paths: &[ZkPath]) -> Result<bool, Error> {
        let request: usize = paths.iter().map(|path| path.as_str().len() + 16).sum();
        Ok(paths.len() <= MAX_ATOMIC_PATHS
            && request <= MAX_ATOMIC_REQUEST
            && self.sizes(conn, paths).await?.iter().sum::<usize>() <= MAX_REPLY_BYTES)
    }

    /// Returns the last known data sizes of `paths` in any order, without a few unknown ones.
    async fn sizes(&mut self, conn: &dyn Conn, paths: &[ZkPath]) -> Result<Vec<usize>, Error> {
        let mut sizes: Vec<_> =
            paths.iter().filter_map(|path| self.nodes.get(path).map(size)).collect();
        let unknown = paths.iter().filter(|path| !self.nodes.contains_key(*path));
        let reads: Vec<_> = unknown.cloned().map(Read::Exists).collect();
        if reads.len() <= MAX_UNKNOWN_SIZES {
            return Ok(sizes);
        }
        self.spend(reads.len().div_ceil(NODES_PER_REQUEST), paths)?;
        for reply in conn.read_many(reads).await? {
            match reply {
                Ok(ReadReply::Exists(Some(stat))) => {
                    sizes.push(stat.data_length.unsigned_abs() as usize)
                }
                Err(err) if !is_about_node(&err) => return Err(err),
                _ => {}
            }
        }
        Ok(sizes)
    }

    /// Reads `paths` with ordinary requests, in one round trip. The result is that of `with_acls`.
    async fn read(
        &mut self,
        conn: &dyn Conn,
        paths: &[ZkPath],
    ) -> Result<Vec<Option<Value>>, Error> {
        self.spend(paths.len().div_ceil(NODES_PER_REQUEST), paths)?;
        let acls = self.request_acls(conn, paths)?;
        let values = get_all(conn, paths).await.into_iter().map(value).collect();
        self.with_acls(values, acls).await
    }

    /// Reads the marked paths one chunk after another. Each is clean then, until its next event.
    async fn shrink(&mut self, conn: &dyn Conn) -> Result<(), Error> {
        let paths: Vec<_> = self.marked.iter().cloned().collect();
        for paths in paths.chunks(CHUNK_PATHS) {
            let largest = self.sizes(conn, paths).await?.into_iter().max().unwrap_or(0);
            for chunk in paths.chunks((MAX_REPLY_BYTES / 2 / largest.max(1)).max(1)) {
                for (path, value) in chunk.iter().zip(self.read(conn, chunk).await?) {
                    self.store(path, value)?;
                }
            }
        }
        Ok(())
    }

    /// Makes `value` the old value of `path`. Without a value, the path stays dirty.
    fn store(&mut self, path: &ZkPath, value: Option<Value>) -> Result<(), Error> {
        let Some(value) = value else {
            self.mark(path.clone());
            return Ok(());
        };
        if let Ok(Some(entry)) = &value {
            self.note(&entry.stat);
            self.remember_acl(entry);
        }
        self.marked.remove(path);
        self.bytes += size(&value);
        self.bytes -= self.nodes.insert(path.clone(), value).as_ref().map_or(0, size);
        if self.bytes > MAX_CHANGED_BYTES || self.nodes.len() > MAX_CHANGED_PATHS {
            return Err(self.contended("too much data changed while the tree was read"));
        }
        Ok(())
    }

    /// Runs one round. Returns the paths whose values at the cut are unknown.
    async fn round(
        &mut self,
        conn: &dyn Conn,
        dirty: Vec<ZkPath>,
        hot: &mut HotPaths,
    ) -> Result<Vec<ZkPath>, Error> {
        // A large multi-read counts as several requests, because it costs the server as much.
        let repeated_acls = if self.with_acl { hot.replaced.len() } else { 0 };
        self.spend(dirty.len().div_ceil(CHUNK_PATHS) + repeated_acls, &dirty)?;
        let acls = self.request_acls(conn, &dirty)?;
        let request_again = async {
            let not_requested = || Pending::ready(Err(ErrorKind::NoNode.into()));
            let request =
                |path| if hot.replaced.contains(path) { conn.acl(path) } else { not_requested() };
            dirty.iter().filter(|_| self.with_acl).map(request).collect()
        };
        let (read, later_acls) =
            join(read_atomically(conn, &dirty, &hot.listed), request_again).await;
        let (values, lists) = read?;
        let mut early = self.events.lock().paths.clone();
        let is_dirty = |path: &ZkPath| dirty.binary_search(path).is_ok();
        // A deletion leaves its zxid only in the parent. Without the parent, the cut might precede it.
        let mut unknown = Vec::new();
        for (path, _) in early.iter().filter(|(path, counts)| counts.deleted > 0 && is_dirty(path))
        {
            unknown.extend(path.parent().filter(|it| self.scope.contains(it) && !is_dirty(it)));
        }
        // A create in a full directory leaves its zxid only in the child. Without a list, the cut might precede it.
        let read = values.iter().flatten().flatten();
        let full: BTreeSet<_> =
            read.filter(|it| is_full(&it.stat)).map(|it| it.path.clone()).collect();
        for (path, _) in early.iter().filter(|(_, counts)| counts.created > 0) {
            let unlisted = path.parent().filter(|it| full.contains(it) && !lists.contains_key(it));
            hot.listed.extend(unlisted.clone());
            unknown.extend(unlisted);
        }
        early.retain(|path, _| !is_dirty(path));
        let late: Vec<_> = early.keys().cloned().collect();
        self.forget_acls(&early);
        let late_values = self.read(conn, &late).await?;
        let counts: Vec<_> = {
            let events = self.events.lock();
            late.iter().map(|path| events.paths.get(path).copied().unwrap_or_default()).collect()
        };

        let mut verdicts = HashMap::new();
        let later = self.with_acls(values.clone(), later_acls).await?;
        let values = self.with_acls(values, acls).await?.into_iter().zip(later);
        for (path, value) in dirty.iter().zip(values.map(|(value, later)| value.or(later))) {
            let verdict = match &value {
                Some(Ok(None)) => {
                    hot.nodes.remove(path);
                    hot.listed.remove(path);
                    hot.replaced.remove(path);
                    Verdict::Absent
                }
                Some(_) => Verdict::Read,
                None => {
                    hot.replaced.insert(path.clone());
                    unknown.push(path.clone());
                    Verdict::Unknown
                }
            };
            verdicts.insert(path.clone(), verdict);
            self.store(path, value)?;
        }
        self.check_events()?;
        for (value, counts) in late_values.iter().zip(&counts) {
            // This very node existed at the multi-read, even if no stat in it shows its creation.
            if let Some(Ok(Some(entry))) = value
                && counts.deleted == 0
                && is_listed(&lists, &entry.path) == Some(true)
            {
                self.zxid = self.zxid.max(entry.stat.czxid);
            }
        }
        // Parents sort before their children.
        for (((path, early), counts), value) in early.into_iter().zip(counts).zip(late_values) {
            let parent = path.parent().unwrap_or_else(ZkPath::root);
            let late = LatePath {
                value: value.as_ref(),
                counts,
                was_deleted_before_read: early.deleted > 0 && early == counts,
                parent: verdicts.get(&parent).copied(),
                is_listed: is_listed(&lists, &path),
            };
            let verdict = late.verdict(self.zxid);
            match verdict {
                Verdict::New => self.store(&path, value)?,
                Verdict::Absent => self.store(&path, Some(Ok(None)))?,
                Verdict::Old | Verdict::Read => {}
                Verdict::Unknown => {
                    match &value {
                        Some(Ok(Some(entry))) if is_full(&entry.stat) => {
                            hot.listed.extend([path.clone()])
                        }
                        None => drop(self.acls.remove(&path)),
                        _ => {}
                    }
                    if counts.created > 0 && counts.deleted > 0 {
                        hot.replaced.insert(path.clone());
                    }
                    if counts.deleted > 0 && self.scope.contains(&parent) {
                        hot.listed.insert(parent.clone());
                        hot.nodes.insert(parent);
                    }
                    unknown.push(path.clone());
                }
            }
            verdicts.insert(path, verdict);
        }
        hot.nodes.extend(unknown.iter().cloned());
        Ok(unknown)
    }

    /// Returns the ACLs of `paths`, and requests those that are not remembered.
    fn request_acls(&mut self, conn: &dyn Conn, paths: &[ZkPath]) -> Result<Vec<AclReply>, Error> {
        if !self.with_acl {
            return Ok(Vec::new());
        }
        self.spend(paths.iter().filter(|path| !self.acls.contains_key(*path)).count(), paths)?;
        let request = |path: &ZkPath| match self.acls.get(path) {
            Some((acl, stat)) => Pending::ready(Ok((acl.to_vec(), *stat))),
            None => conn.acl(path),
        };
        Ok(paths.iter().map(request).collect())
    }

    /// Adds the ACLs to `values`. A node becomes `None` if its ACL belongs to another time than its data.
    async fn with_acls(
        &self,
        values: Vec<Value>,
        acls: Vec<AclReply>,
    ) -> Result<Vec<Option<Value>>, Error> {
        let (mut acls, mut joined) = (acls.into_iter(), Vec::new());
        for value in values {
            let acl = match acls.next() {
                Some(reply) => Some(reply.await),
                None => None,
            };
            joined.push(match (value, acl) {
                (Err(err), _) | (_, Some(Err(err))) if !is_about_node(&err) => return Err(err),
                (Ok(Some(entry)), Some(Ok((acl, stat)))) => is_same_acl_version(&stat, &entry.stat)
                    .then(|| Ok(Some(Entry { acl, ..entry }))),
                (Ok(Some(_)), Some(Err(_))) => None,
                (value, _) => Some(value),
            });
        }
        Ok(joined)
    }
}

type AclReply = Pending<(Vec<Acl>, Stat)>;

/// Whether the creation of a child no longer changes the `pzxid` and the sequence counter of the node.
fn is_full(stat: &Stat) -> bool {
    stat.sequences_left() == 0
}

/// Whether `lists` have `path` among the children of its parent, if they have that parent.
fn is_listed(lists: &HashMap<ZkPath, BTreeSet<String>>, path: &ZkPath) -> Option<bool> {
    Some(lists.get(&path.parent()?)?.contains(path.name()))
}

fn is_about_node(err: &Error) -> bool {
    matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth)
}

fn value(read: Result<Entry, Error>) -> Value {
    crate::model::if_exists(read)
}

fn size(value: &Value) -> usize {
    if let Ok(Some(entry)) = value { entry.data.len() } else { 0 }
}

/// Names the first few of `paths`, for a message.
pub fn some_of(paths: &[ZkPath]) -> String {
    let names: Vec<_> = paths.iter().take(3).map(ZkPath::as_str).collect();
    match paths.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Reads the nodes `paths` and the children of `listed` in one request.
async fn read_atomically(
    conn: &dyn Conn,
    paths: &[ZkPath],
    listed: &BTreeSet<ZkPath>,
) -> Result<(Vec<Value>, HashMap<ZkPath, BTreeSet<String>>), Error> {
    let (mut values, mut lists) = (Vec::new(), HashMap::new());
    let Some(first) = paths.first() else { return Ok((values, lists)) };
    let gets = paths.iter().cloned().map(Read::Get);
    let reads: Vec<_> = gets.chain(listed.iter().cloned().map(Read::Children)).collect();
    let request = Request::new(Op::ReadMany(reads.clone()), first.clone());
    let replies = match conn.call(Request { is_atomic: true, ..request }).await? {
        Reply::Many(replies) if replies.len() == reads.len() => replies,
        _ => return Err(Error::unexpected_reply(OPERATION, first)),
    };
    for (read, reply) in reads.into_iter().zip(replies) {
        match (read, reply) {
            (Read::Get(path), Ok(ReadReply::Node(node))) => {
                values.push(Ok(Some(Entry::without_acl(path, node))));
            }
            (Read::Get(_), Err(err)) => values.push(value(Err(err))),
            (Read::Children(path), Ok(ReadReply::Children(names))) => {
                lists.insert(path, names.into_iter().collect());
            }
            (Read::Children(_), Err(_)) => {}
            (read, _) => return Err(Error::unexpected_reply(OPERATION, read.path())),
        }
    }
    Ok((values, lists))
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

/// What is known about a late path.
struct LatePath<'a> {
    /// What was read after the multi-read.
    value: Option<&'a Value>,
    /// Its events, from the time of its old value until after that read.
    counts: Counts,
    /// Whether it was deleted before the late paths were read, and has had no event since.
    was_deleted_before_read: bool,
    parent: Option<Verdict>,
    /// Whether the multi-read has it among the children of its parent, if it lists them.
    is_listed: Option<bool>,
}

impl LatePath<'_> {
    fn verdict(&self, cut: i64) -> Verdict {
        let Counts { created, deleted, set, children } = self.counts;
        // The multi-read may be later than the cut, but the nodes in it have not changed in between.
        if self.parent == Some(Verdict::Absent) || self.is_listed == Some(false) {
            return Verdict::Absent;
        }
        match self.value {
            Some(Err(_)) => Verdict::New,
            Some(Ok(Some(Entry { stat, .. }))) => {
                // A single change after the cut leaves no room for one before it.
                let is_after_cut = |events, zxid| events == 0 || (events == 1 && zxid > cut);
                if children > 0 && is_full(stat) {
                    Verdict::Unknown
                } else if stat.mzxid.max(stat.pzxid) <= cut {
                    Verdict::New
                } else if deleted > 0 {
                    Verdict::Unknown
                } else if stat.czxid > cut {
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
            Some(Ok(None)) if self.parent == Some(Verdict::New) && self.was_deleted_before_read => {
                Verdict::Absent
            }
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
