//! The cache of a shared link, and the watches of the clients that use it.
//!
//! An entry is kept only while the link has a data watch and a child watch on its node, so any change
//! invalidates it. Changes without an event, such as a new ACL, are found by rereading the node.
//!
//! | term | meaning |
//! |---|---|
//! | link | the gateway's one session with the cell, which its anonymous readers share |
//! | entry | the cached values of a node. A [`CachedNode`] outlives its entry while clients watch it |
//! | fetch | a read that the link sends to fill an entry |
//! | link watch | a watch that the link has set on the server. The watches of clients exist only in the gateway |
//! | key | the number of a client's connection |
//! | alias | which name a client has used for the cell: 0 for its real name, 1 for `local` |

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use zkcells::{EventKind, Moment, Stat, ZkPath};
use zkcells_wire::ErrorCode;
use zkcells_wire::server::watch_table::{Kinds, List, WatchLists, WatchTable};

use super::peer::{Peer, PeerMessage, ReadResult};
use super::position::Tag;

/// The memory overhead of a node, in bytes, excluding its path and data.
const NODE_OVERHEAD: usize = 400;

/// The bytes that a child is expected to take in a list.
const CHILD_BYTES: usize = 100;

/// How many paths one period of [`RecentReads`] holds.
const MAX_RECENT_READS: usize = 200_000;

/// Returns a hash of `path` that is the same in each run.
pub(crate) fn hash_of(path: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(path.as_bytes());
    hasher.finish()
}

/// What a read returns besides the stat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Stat,
    Data,
    Children,
}

/// The watch that a read sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WantedWatch {
    NoWatch,
    Watch,
    /// A watch from an earlier connection, which has seen everything up to this zxid.
    Restored(List, i64),
}

/// A client, and the cell name that its request used (`local` or the real name). Watches are keyed by both.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheReader {
    pub(crate) key: i64,
    pub(crate) alias: usize,
}

impl CacheReader {
    /// Returns the reader's session id in the watch table. Its lowest bit is the alias.
    fn id(self) -> i64 {
        self.key * 2 + i64::from(self.alias > 0)
    }

    fn of(id: i64) -> CacheReader {
        CacheReader { key: id / 2, alias: usize::from(id % 2 == 1) }
    }

    fn all(key: i64) -> [CacheReader; 2] {
        [0, 1].map(|alias| CacheReader { key, alias })
    }
}

/// How new a fetch is, or has to be for a read.
#[derive(Clone, Copy)]
pub(crate) struct Freshness {
    pub(crate) at: Moment,
    /// The sequence number of a reply of the link.
    pub(crate) reply: u64,
}

/// How many paths a client watches, and their size in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WatchUsage {
    pub(crate) paths: usize,
    pub(crate) bytes: usize,
}

impl WatchUsage {
    pub(crate) fn of(table: &WatchTable, session: i64) -> WatchUsage {
        WatchUsage { paths: table.count_of(session), bytes: table.bytes_of(session) }
    }
}

impl std::iter::Sum for WatchUsage {
    fn sum<I: Iterator<Item = WatchUsage>>(parts: I) -> WatchUsage {
        parts.fold(WatchUsage::default(), |sum, part| WatchUsage {
            paths: sum.paths + part.paths,
            bytes: sum.bytes + part.bytes,
        })
    }
}

/// The paths that were read a short while ago, and are worth caching at their next read.
#[derive(Default)]
pub(crate) struct RecentReads {
    current: HashSet<u64>,
    previous: HashSet<u64>,
}

impl RecentReads {
    pub(crate) fn contains(&self, path: &str) -> bool {
        let hash = hash_of(path);
        self.current.contains(&hash) || self.previous.contains(&hash)
    }

    /// Notes a read. Returns whether `path` was read before.
    pub(crate) fn note(&mut self, path: &str) -> bool {
        if self.current.len() >= MAX_RECENT_READS {
            self.start_period();
        }
        let hash = hash_of(path);
        !self.current.insert(hash) || self.previous.contains(&hash)
    }

    /// Forgets the reads before the current period.
    pub(crate) fn start_period(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}

/// A read of a node that the link has sent.
struct Fetch {
    part: Content,
    waiters: Vec<(CacheReader, WantedWatch)>,
}

/// A node that clients read or watch.
struct CachedNode {
    /// The stat at the last fetch, which is what watchers have seen. `None` if the node was missing.
    stat: Option<Stat>,
    entry: Option<CachedParts>,
    fetched: Freshness,
    /// The link's own watches on the node.
    link_watches: Kinds,
    /// The fetches in flight, oldest first.
    fetches: VecDeque<Fetch>,
    /// The parts that watchers have read. They are fetched again, so that they can be read during an outage.
    watched_parts: Kinds,
    /// Whether the entry has served a read.
    was_hit: bool,
    /// The node's size in the cache budget; 0 if it is not in `LinkCache::by_age`.
    weight: usize,
}

/// The parts of a node that are current. Its stat always is.
#[derive(Default)]
struct CachedParts {
    data: Option<Bytes>,
    children: Option<Bytes>,
}

/// A client that uses the cell.
struct Subscriber {
    peer: Arc<Peer>,
    /// The index of the cell among the client's routes.
    route: usize,
}

/// The nodes and the clients of one cell.
pub(crate) struct LinkCache {
    nodes: HashMap<Arc<str>, CachedNode>,
    /// The nodes that count in the budget, by the sequence number of their last fetch's reply.
    by_age: BTreeMap<u64, Arc<str>>,
    pub(crate) recent: RecentReads,
    watches: WatchTable,
    subscribers: BTreeMap<i64, Subscriber>,
    bytes: u64,
    /// The total size of the gateway's caches, in bytes.
    total: Arc<AtomicU64>,
}

impl LinkCache {
    pub(crate) fn new(total: Arc<AtomicU64>) -> Self {
        let (nodes, by_age, recent, watches, subscribers) = Default::default();
        LinkCache { nodes, by_age, recent, watches, subscribers, bytes: 0, total }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the cache has the node at `path`, even if its entry is old.
    pub(crate) fn has_node(&self, path: &str) -> bool {
        self.nodes.contains_key(path)
    }

    pub(crate) fn is_watched(&self, path: &str) -> bool {
        self.watches.is_watched(path)
    }

    /// Whether a read of `path` without a watch is worth an entry.
    pub(crate) fn admits(&self, path: &str) -> bool {
        self.has_node(path) || self.recent.contains(path)
    }

    /// Returns the cached result of a read, if it is newer than `least`.
    pub(crate) fn get(
        &mut self,
        path: &str,
        part: Content,
        least: Freshness,
    ) -> Option<Result<(Bytes, Stat), ErrorCode>> {
        let node = self.nodes.get_mut(path)?;
        let fetched = node.fetched;
        // The entry must be within the ACL bound, and newer than the client's last `sync`.
        let is_fresh = fetched.at > least.at && fetched.reply > least.reply;
        let entry = node.entry.as_ref().filter(|_| is_fresh)?;
        node.was_hit = true;
        let Some(stat) = node.stat else { return Some(Err(ErrorCode::NO_NODE)) };
        let body = match part {
            Content::Stat => Bytes::new(),
            Content::Data => entry.data.clone()?,
            Content::Children => entry.children.clone()?,
        };
        Some(Ok((body, stat)))
    }

    /// Returns about how many bytes a fetch of `part` transfers, if the node's current stat is known.
    pub(crate) fn expected_bytes(&self, path: &str, part: Content) -> Option<usize> {
        let node = self.nodes.get(path).filter(|node| node.entry.is_some())?;
        let stat = node.stat.unwrap_or_default();
        Some(match part {
            Content::Stat => 0,
            Content::Data => stat.data_length.unsigned_abs() as usize,
            Content::Children => stat.num_children.unsigned_abs() as usize * CHILD_BYTES,
        })
    }

    /// Registers the watch that a read with `result` sets, as a server does.
    pub(crate) fn watch(
        &mut self,
        (reader, wanted): (CacheReader, WantedWatch),
        (path, part): (&str, Content),
        result: &Result<(Bytes, Stat), ErrorCode>,
    ) {
        let stat = match result {
            Ok((_, stat)) => Ok(Some(*stat)),
            Err(ErrorCode::NO_NODE) => Ok(None),
            Err(code) => Err(*code),
        };
        // Each watch belongs to one list of `setWatches`. Only a restored watch can have missed a change.
        let (list, since) = match (wanted, part) {
            (WantedWatch::NoWatch, _) => return,
            (WantedWatch::Watch, Content::Stat) => (List::Exist, None),
            (WantedWatch::Watch, Content::Data) => (List::Data, None),
            (WantedWatch::Watch, Content::Children) => (List::Child, None),
            (WantedWatch::Restored(list, since), _) => (list, Some(since)),
        };
        let has_read_part = matches!(list, List::Data | List::Child);
        if has_read_part && let Some(node) = self.nodes.get_mut(path) {
            node.watched_parts = node.watched_parts.with(list.kinds());
        }
        if let Some(since) = since {
            // A node without read permission counts as changed: a spurious event is allowed, a lost one is not.
            let changed = Stat { mzxid: i64::MAX, pzxid: i64::MAX, ..Stat::default() };
            match list.missed(stat.unwrap_or(Some(changed)), since) {
                Some(kind) => self.notify(reader, kind, -1, &path.into()),
                None => self.watches.add(reader.id(), path, list.kinds()),
            }
        } else if stat.is_ok_and(|stat| stat.is_some() || list == List::Exist) {
            // Only `exists` leaves a watch on a missing node.
            self.watches.add(reader.id(), path, list.kinds());
        }
    }

    /// Adds `waiter` to a fetch in flight. Returns `false` if there is none.
    pub(crate) fn join_fetch(
        &mut self,
        (path, part): (&str, Content),
        waiter: Option<(CacheReader, WantedWatch)>,
    ) -> bool {
        let mut fetches = self.nodes.get_mut(path).into_iter().flat_map(|node| &mut node.fetches);
        let Some(fetch) = fetches.find(|it| it.part == part) else { return false };
        fetch.waiters.extend(waiter);
        true
    }

    /// Records a fetch that the caller sends. Returns its path, and the watches that the link has on an existing node.
    pub(crate) fn begin_fetch(
        &mut self,
        (path, part): (&str, Content),
        sent: Freshness,
        waiter: Option<(CacheReader, WantedWatch)>,
    ) -> (Arc<str>, Kinds) {
        let path = self.nodes.get_key_value(path).map_or_else(|| path.into(), |it| it.0.clone());
        let node = self.nodes.entry(path.clone()).or_insert_with(|| CachedNode {
            stat: None,
            entry: None,
            fetched: sent,
            link_watches: Kinds::NONE,
            fetches: VecDeque::new(),
            watched_parts: Kinds::NONE,
            was_hit: false,
            weight: 0,
        });
        // Most nodes have one fetch at a time, and the default growth would allocate room for several.
        node.fetches.reserve_exact(1);
        node.fetches.push_back(Fetch { part, waiters: Vec::from_iter(waiter) });
        (path, if node.stat.is_some() { node.link_watches } else { Kinds::NONE })
    }

    /// Records that the link has set watches on `path`.
    pub(crate) fn mark_watched(&mut self, path: &str, kinds: Kinds) {
        if let Some(node) = self.nodes.get_mut(path) {
            node.link_watches = node.link_watches.with(kinds);
        }
    }

    /// Stores the result of the oldest fetch of `path`. Waiters get it even if it is not cached.
    pub(crate) fn finish_fetch(&mut self, path: &Arc<str>, found: &ReadResult, fetched: Freshness) {
        self.release_weight(path);
        let Some(node) = self.nodes.get_mut(path) else { return };
        let Some(Fetch { part, waiters }) = node.fetches.pop_front() else { return };
        node.fetches.shrink_to_fit();
        let seen = node.stat;
        let mut entry = node.entry.take();
        node.fetched = fetched;
        if let Ok(_) | Err(ErrorCode::NO_NODE) = found.result {
            node.stat = found.result.as_ref().ok().map(|(_, stat)| *stat);
            // A part from an earlier fetch stays valid only if the stat is unchanged.
            entry = entry.filter(|_| node.stat == seen).or_else(|| Some(CachedParts::default()));
            // A copy, so that the entry does not keep the link's whole buffer alive.
            let body = || found.result.as_ref().ok().map(|(body, _)| Bytes::copy_from_slice(body));
            match (&mut entry, part) {
                (Some(entry), Content::Data) => entry.data = body(),
                (Some(entry), Content::Children) => entry.children = body(),
                _ => {}
            }
            // A missing node can have no child watch, but its data watch reports the create.
            let has_link_watches = node.link_watches.has(Kinds::DATA)
                && (node.stat.is_none() || node.link_watches.has(Kinds::CHILDREN));
            // Servers send no events for the empty path, which is the root, nor for the usage of quotas.
            let has_events = ZkPath::new(path).is_ok() && !path.starts_with("/zookeeper/quota/");
            node.entry = entry.filter(|_| has_link_watches && has_events);
        }
        let parts = node.entry.iter().flat_map(|entry| [&entry.data, &entry.children]).flatten();
        node.weight = NODE_OVERHEAD + path.len() + parts.map(Bytes::len).sum::<usize>();
        let now = node.stat;
        let weight = node.weight as u64;
        self.by_age.insert(fetched.reply, path.clone());
        self.bytes += weight;
        self.total.fetch_add(weight, Ordering::Relaxed);
        // This must precede the watches of the waiters, which get the new state and so have missed nothing.
        self.fire_missed(path, seen, now);
        // The waiters share the cost of the fetch.
        let bytes = found.result.as_ref().map_or(0, |(body, _)| body.len()) / waiters.len().max(1);
        for waiter in waiters {
            if let Some(peer) = self.subscribers.get(&waiter.0.key).map(|it| it.peer.clone()) {
                self.watch(waiter, (path, part), &found.result);
                peer.post(PeerMessage::Found { found: found.clone(), bytes });
            }
        }
    }

    /// Returns a part of a watched node that is no longer cached, unless it was evicted.
    pub(crate) fn missing_part(&self, path: &str) -> Option<Content> {
        let node = self.nodes.get(path).filter(|node| node.stat.is_some())?;
        let entry = node.entry.as_ref();
        if node.watched_parts.has(Kinds::DATA) && entry.is_none_or(|entry| entry.data.is_none()) {
            return Some(Content::Data);
        }
        let lacks_children = entry.is_none_or(|entry| entry.children.is_none());
        (node.watched_parts.has(Kinds::CHILDREN) && lacks_children).then_some(Content::Children)
    }

    /// Renews a node whose stat is still `stat`. Returns `false` if it is not.
    pub(crate) fn renew(
        &mut self,
        path: &Arc<str>,
        stat: Option<Stat>,
        fetched: Freshness,
    ) -> bool {
        let Some(node) = self.nodes.get_mut(path) else { return true };
        if node.stat != stat {
            return false;
        }
        let before = std::mem::replace(&mut node.fetched, fetched);
        if node.weight > 0 {
            self.by_age.remove(&before.reply);
            self.by_age.insert(fetched.reply, path.clone());
        }
        true
    }

    /// Fires the watches that have missed a change from `seen` to `now`.
    fn fire_missed(&mut self, path: &Arc<str>, seen: Option<Stat>, now: Option<Stat>) {
        let missed = match (seen, now) {
            (None, None) => [None, None],
            (None, Some(_)) => [Some(EventKind::Created), None],
            // After a restore, the same zxids can belong to other writes.
            (Some(seen), Some(now)) if (seen.czxid, seen.ctime) == (now.czxid, now.ctime) => [
                ((seen.mzxid, seen.mtime) != (now.mzxid, now.mtime))
                    .then_some(EventKind::DataChanged),
                now.has_other_children_than(&seen).then_some(EventKind::ChildrenChanged),
            ],
            (Some(_), _) => [Some(EventKind::Deleted), None],
        };
        missed.into_iter().flatten().for_each(|kind| self.fire(path, kind, -1));
    }

    /// Applies a watch event from the link.
    pub(crate) fn apply(&mut self, path: &Arc<str>, kind: EventKind, zxid: i64) {
        let Some(node) = self.nodes.get_mut(path) else { return };
        // Setting a child watch on a missing node produces this event, too.
        let was_missing = kind == EventKind::Deleted && node.stat.is_none();
        if was_missing && node.entry.is_some() {
            return;
        }
        node.entry = None;
        node.link_watches = node.link_watches.without(match kind {
            EventKind::ChildrenChanged => Kinds::CHILDREN,
            EventKind::Deleted => Kinds::ANY,
            _ => Kinds::DATA,
        });
        if !was_missing {
            self.fire(path, kind, zxid);
        }
    }

    fn fire(&mut self, path: &Arc<str>, kind: EventKind, zxid: i64) {
        for id in self.watches.fire(path, kind) {
            self.notify(CacheReader::of(id), kind, zxid, path);
        }
    }

    fn notify(&self, reader: CacheReader, kind: EventKind, zxid: i64, path: &Arc<str>) {
        if let Some(Subscriber { peer, route, .. }) = self.subscribers.get(&reader.key) {
            let route = *route;
            let alias = reader.alias;
            let path = path.clone();
            peer.post(PeerMessage::Event { route, alias, kind, zxid, path });
        }
    }

    /// Subtracts a node's size from the cache usage.
    fn release_weight(&mut self, path: &str) {
        let Some(node) = self.nodes.get_mut(path).filter(|node| node.weight > 0) else { return };
        let weight = std::mem::take(&mut node.weight) as u64;
        self.by_age.remove(&node.fetched.reply);
        self.bytes -= weight;
        self.total.fetch_sub(weight, Ordering::Relaxed);
    }

    /// Drops the entry of `path`, and the node if no client needs it. Returns whether the link's watches on
    /// it should be removed.
    pub(crate) fn evict(&mut self, path: &str) -> bool {
        self.release_weight(path);
        let Some(node) = self.nodes.get_mut(path) else { return false };
        node.entry = None;
        node.watched_parts = Kinds::NONE;
        // Fetches and watchers still need the node's last stat and the link's watches.
        if !node.fetches.is_empty() || self.watches.is_watched(path) {
            return false;
        }
        // A node whose entry was useful is admitted again at its next read.
        if node.was_hit {
            self.recent.note(path);
        }
        self.nodes.remove(path).is_some_and(|node| node.link_watches != Kinds::NONE)
    }

    pub(crate) fn oldest(&self) -> Option<Arc<str>> {
        self.by_age.values().next().cloned()
    }

    /// Returns the watched nodes that were fetched before `refresh`, and the unwatched nodes that are unused as of
    /// `expiry`. Both lists start with the newest.
    pub(crate) fn due(&self, refresh: Moment, expiry: Moment) -> [Vec<Arc<str>>; 2] {
        let mut watched = Vec::new();
        let mut unused = Vec::new();
        for (path, node) in &self.nodes {
            let Freshness { at, reply, .. } = node.fetched;
            let is_recent = at > refresh.max(expiry);
            let is_in_budget = node.weight > 0;
            if (is_recent && is_in_budget) || !node.fetches.is_empty() {
                continue;
            }
            if self.watches.is_watched(path) {
                watched.extend((at <= refresh).then(|| (reply, path.clone())));
            } else if at <= expiry || !is_in_budget {
                unused.push((reply, path.clone()));
            }
        }
        [watched, unused].map(|mut nodes| {
            nodes.sort_unstable_by_key(|(reply, _)| std::cmp::Reverse(*reply));
            nodes.into_iter().map(|(_, path)| path).collect()
        })
    }

    /// Returns the watches that the link has set, which a new link must set again.
    pub(crate) fn link_watches(&self) -> WatchLists {
        let mut watches = Vec::new();
        for (path, node) in &self.nodes {
            let lists: &[List] =
                if node.stat.is_some() { &[List::Data, List::Child] } else { &[List::Exist] };
            let watched = lists.iter().filter(|list| node.link_watches.has(list.kinds()));
            watches.extend(watched.map(|list| (*list, path.to_string())));
        }
        // The order of a hash map is random, but the simulation must be reproducible from its seed.
        watches.sort_by(|one, other| one.1.cmp(&other.1));
        watches.into_iter().collect()
    }

    /// Makes all clients reconnect, because they may have seen what the cell has lost.
    pub(crate) fn reset_clients(&self) {
        self.subscribers.values().for_each(|it| it.peer.post(PeerMessage::Reset(it.route)));
    }

    /// Drops all nodes and all watches. The clients that had watches must reconnect.
    pub(crate) fn clear(&mut self) {
        for (key, _) in self.watch_counts() {
            self.post(key, PeerMessage::Reset);
        }
        self.watches = WatchTable::default();
        self.total.fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
        self.by_age.clear();
        self.nodes = HashMap::new();
    }

    pub(crate) fn subscribe(&mut self, peer: &Arc<Peer>, route: usize) {
        let subscriber = Subscriber { peer: peer.clone(), route };
        self.subscribers.insert(peer.key, subscriber);
    }

    pub(crate) fn unsubscribe(&mut self, key: i64) {
        for reader in CacheReader::all(key) {
            self.watches.end(reader.id());
        }
        self.subscribers.remove(&key);
    }

    /// Removes and returns the watches of a client, each with its alias.
    pub(crate) fn take_watches(&mut self, key: i64) -> Vec<(usize, List, Arc<str>)> {
        let mut taken = Vec::new();
        for reader in CacheReader::all(key) {
            for (path, kinds) in self.watches.end(reader.id()) {
                let exists = self.nodes.get(&path).is_some_and(|node| node.stat.is_some());
                // The table has one kind of data watch, but `setWatches` has a separate list for missing nodes.
                let lists = [if exists { List::Data } else { List::Exist }, List::Child];
                let lists = lists.into_iter().filter(|list| kinds.has(list.kinds()));
                taken.extend(lists.map(|list| (reader.alias, list, path.clone())));
            }
        }
        taken.sort_by(|one, other| one.2.cmp(&other.2));
        taken
    }

    /// Removes the watches of the kinds `remove` that `reader` has on `path`. Returns whether it had one of `kinds`.
    pub(crate) fn remove_watch(
        &mut self,
        reader: CacheReader,
        path: &str,
        (kinds, remove): (Kinds, Kinds),
    ) -> bool {
        let has = self.watches.has(reader.id(), path, kinds);
        self.watches.remove(reader.id(), path, remove);
        has
    }

    /// Returns the number of watched paths of all clients.
    pub(crate) fn watch_count(&self) -> usize {
        self.watches.count()
    }

    pub(crate) fn watch_usage(&self, key: i64) -> WatchUsage {
        CacheReader::all(key).iter().map(|it| WatchUsage::of(&self.watches, it.id())).sum()
    }

    /// Returns the key and the number of watched paths of each client that has some.
    pub(crate) fn watch_counts(&self) -> Vec<(i64, usize)> {
        let counts = self.subscribers.keys().map(|key| (*key, self.watch_usage(*key).paths));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Sends the client `key` the message that `message` builds from the index of its route.
    pub(crate) fn post(&self, key: i64, message: impl FnOnce(usize) -> PeerMessage) {
        if let Some(subscriber) = self.subscribers.get(&key) {
            subscriber.peer.post(message(subscriber.route));
        }
    }

    /// Forgets the fetches in flight, and notifies all clients. Their watches stay, for the next link to restore.
    pub(crate) fn announce_break(&mut self) {
        self.nodes.values_mut().for_each(|node| node.fetches.clear());
        self.subscribers.values().for_each(|it| it.peer.post(PeerMessage::LinkDown(it.route)));
    }

    pub(crate) fn announce_recovery(&self, tag: Option<Tag>) {
        self.subscribers.values().for_each(|it| it.peer.post(PeerMessage::LinkUp(it.route, tag)));
    }

    pub(crate) fn cut_all(&self) {
        self.subscribers.values().for_each(|subscriber| subscriber.peer.cut());
    }
}

impl Drop for LinkCache {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
