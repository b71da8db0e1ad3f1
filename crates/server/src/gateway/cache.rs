//! The cache of a shared link, and the watches of the clients that use it.
//!
//! Rule 6 of `etc/docs/gateway.md`: an entry is kept only while the link has a data watch and a child watch on its
//! node, so any change invalidates it. Changes without an event, such as a new ACL, are found by rereading the node.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use zkcells::{EventKind, Moment, Stat, ZkPath};
use zkcells_wire::ErrorCode;
use zkcells_wire::server::watch_table::{Kinds, List, WatchLists, WatchTable};

use super::peer::{Mail, Peer};

/// The memory overhead of a node, in bytes, excluding its path and data.
const NODE_OVERHEAD: usize = 400;

/// What a read returns besides the stat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Stat,
    Data,
    Children,
}

/// The watch that a read sets.
#[derive(Clone, Copy, Debug)]
pub(super) enum WantedWatch {
    NoWatch,
    Watch,
    /// A watch from an earlier connection, which has seen everything up to this zxid.
    Restored(List, i64),
}

/// A client, and the cell name that its request used (`local` or the real name). Watches are keyed by both.
#[derive(Clone, Copy, Debug)]
pub(super) struct CacheReader {
    pub(super) key: i64,
    pub(super) spelling: usize,
}

impl CacheReader {
    fn id(self) -> i64 {
        self.key * 2 + i64::from(self.spelling > 0)
    }

    fn of(id: i64) -> CacheReader {
        CacheReader { key: id / 2, spelling: usize::from(id % 2 == 1) }
    }

    fn all(key: i64) -> [CacheReader; 2] {
        [0, 1].map(|spelling| CacheReader { key, spelling })
    }
}

/// The result of a read.
#[derive(Clone)]
pub(super) struct ReadResult {
    /// The zxid of the link. All events up to it are already queued for the client.
    pub(super) zxid: i64,
    /// The encoded data or list of children, and the stat.
    pub(super) result: Result<(Bytes, Stat), ErrorCode>,
}

/// Which entries are new enough for a read.
#[derive(Clone, Copy)]
pub(super) struct Freshness {
    pub(super) after: Moment,
    /// The sequence number of the link's reply to the client's last `sync`.
    pub(super) after_reply: u64,
}

/// A node that clients read or watch.
struct CachedNode {
    /// The stat at the last fetch, which is what watchers have seen. `None` if the node was missing.
    stat: Option<Stat>,
    entry: Option<CachedParts>,
    /// The time and the sequence number of the last fetch's reply.
    fetched: (Moment, u64),
    /// The link's own watches on the node.
    armed: Kinds,
    /// For each `Part` that is being fetched, the clients that wait for it.
    fetches: [Option<Vec<(CacheReader, WantedWatch)>>; 3],
    /// The parts that watchers have read. They are fetched again, so that they can be read during an outage.
    kept: Kinds,
    /// The node's size in the cache budget; 0 if it is not in `LinkCache::by_age`.
    weight: usize,
}

/// The parts of a node that are current. Its stat always is.
#[derive(Default)]
struct CachedParts {
    data: Option<Bytes>,
    children: Option<Bytes>,
}

impl CachedNode {
    fn fetch(&mut self, part: Part) -> &mut Option<Vec<(CacheReader, WantedWatch)>> {
        let [stat, data, children] = &mut self.fetches;
        match part {
            Part::Stat => stat,
            Part::Data => data,
            Part::Children => children,
        }
    }

    fn is_fetching(&self) -> bool {
        self.fetches.iter().any(Option::is_some)
    }
}

/// A client that uses the cell.
struct Subscriber {
    peer: Arc<Peer>,
    /// The index of the cell among the client's routes.
    route: usize,
    has_own_link: bool,
}

/// The nodes and the clients of one cell.
pub(super) struct LinkCache {
    nodes: HashMap<Arc<str>, CachedNode>,
    /// The nodes that count in the budget, by the sequence number of their last fetch's reply.
    by_age: BTreeMap<u64, Arc<str>>,
    watches: WatchTable,
    subscribers: HashMap<i64, Subscriber>,
    bytes: u64,
    /// The total size of the gateway's caches, in bytes.
    total: Arc<AtomicU64>,
}

impl LinkCache {
    pub(super) fn new(total: Arc<AtomicU64>) -> Self {
        let (nodes, by_age, watches, subscribers) = Default::default();
        LinkCache { nodes, by_age, watches, subscribers, bytes: 0, total }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the cached result of a read, if there is a fresh one.
    pub(super) fn get(
        &self,
        path: &str,
        part: Part,
        fresh: Freshness,
    ) -> Option<Result<(Bytes, Stat), ErrorCode>> {
        let node = self.nodes.get(path)?;
        let (at, number) = node.fetched;
        let entry =
            node.entry.as_ref().filter(|_| at > fresh.after && number > fresh.after_reply)?;
        let Some(stat) = node.stat else { return Some(Err(ErrorCode::NO_NODE)) };
        let body = match part {
            Part::Stat => Bytes::new(),
            Part::Data => entry.data.clone()?,
            Part::Children => entry.children.clone()?,
        };
        Some(Ok((body, stat)))
    }

    /// Registers the watch that a read with `result` sets, as a server does.
    pub(super) fn watch(
        &mut self,
        (reader, wanted): (CacheReader, WantedWatch),
        (path, part): (&str, Part),
        result: &Result<(Bytes, Stat), ErrorCode>,
    ) {
        let stat = match result {
            Ok((_, stat)) => Ok(Some(*stat)),
            Err(ErrorCode::NO_NODE) => Ok(None),
            Err(code) => Err(*code),
        };
        let read = match (wanted, part) {
            (WantedWatch::Watch, Part::Data) | (WantedWatch::Restored(List::Data, _), _) => {
                Kinds::DATA
            }
            (WantedWatch::Watch, Part::Children) | (WantedWatch::Restored(List::Child, _), _) => {
                Kinds::CHILDREN
            }
            _ => Kinds::NONE,
        };
        if read != Kinds::NONE
            && let Some(node) = self.nodes.get_mut(path)
        {
            node.kept = node.kept.with(read);
        }
        match (wanted, stat, part) {
            (WantedWatch::Watch, Ok(_), Part::Stat)
            | (WantedWatch::Watch, Ok(Some(_)), Part::Data) => {
                self.watches.add(reader.id(), path, Kinds::DATA);
            }
            (WantedWatch::Watch, Ok(Some(_)), Part::Children) => {
                self.watches.add(reader.id(), path, Kinds::CHILDREN);
            }
            (WantedWatch::Restored(list, since), stat, _) => {
                // A node without read permission counts as changed: a spurious event is allowed, a lost one is not.
                let changed = Stat { mzxid: i64::MAX, pzxid: i64::MAX, ..Stat::default() };
                match list.missed(stat.unwrap_or(Some(changed)), since) {
                    Some(kind) => self.notify(reader, kind, -1, &path.into()),
                    None => self.watches.add(reader.id(), path, list.kinds()),
                }
            }
            _ => {}
        }
    }

    /// Records that `waiter` needs a fetch. If none is in flight, returns the path, which the caller must fetch.
    pub(super) fn begin_fetch(
        &mut self,
        path: &str,
        part: Part,
        waiter: Option<(CacheReader, WantedWatch)>,
    ) -> Option<Arc<str>> {
        let path = self.nodes.get_key_value(path).map_or_else(|| path.into(), |it| it.0.clone());
        let node = self.nodes.entry(path.clone()).or_insert_with(|| CachedNode {
            stat: None,
            entry: None,
            fetched: (Moment::now(), 0),
            armed: Kinds::NONE,
            fetches: Default::default(),
            kept: Kinds::NONE,
            weight: 0,
        });
        let is_new = node.fetch(part).is_none();
        node.fetch(part).get_or_insert_default().extend(waiter);
        is_new.then_some(path)
    }

    /// Records that the link has set watches on `path`.
    pub(super) fn arm(&mut self, path: &str, kinds: Kinds) {
        if let Some(node) = self.nodes.get_mut(path) {
            node.armed = node.armed.with(kinds);
        }
    }

    /// Stores the result of a fetch, which came in the link's reply `number`. Waiters get it even if it is not cached.
    pub(super) fn finish_fetch(
        &mut self,
        path: &Arc<str>,
        part: Part,
        found: &ReadResult,
        number: u64,
    ) {
        self.unweigh(path);
        let Some(node) = self.nodes.get_mut(path) else { return };
        let waiters = node.fetch(part).take().unwrap_or_default();
        let seen = node.stat;
        let mut entry = node.entry.take();
        node.fetched = (Moment::now(), number);
        if let Ok(_) | Err(ErrorCode::NO_NODE) = found.result {
            node.stat = found.result.as_ref().ok().map(|(_, stat)| *stat);
            entry = entry.filter(|_| node.stat == seen).or_else(|| Some(CachedParts::default()));
            // A copy, so that the entry does not keep the link's whole buffer alive.
            let body = || found.result.as_ref().ok().map(|(body, _)| Bytes::copy_from_slice(body));
            match (&mut entry, part) {
                (Some(entry), Part::Data) => entry.data = body(),
                (Some(entry), Part::Children) => entry.children = body(),
                _ => {}
            }
            let is_armed = node.armed.has(Kinds::DATA)
                && (node.stat.is_none() || node.armed.has(Kinds::CHILDREN));
            // Servers send no events for the empty path, which is the root, nor for the usage of quotas.
            let has_events = ZkPath::new(path).is_ok() && !path.starts_with("/zookeeper/quota/");
            node.entry = entry.filter(|_| is_armed && has_events);
        }
        let parts = node.entry.iter().flat_map(|entry| [&entry.data, &entry.children]).flatten();
        node.weight = NODE_OVERHEAD + path.len() + parts.map(Bytes::len).sum::<usize>();
        let now = node.stat;
        let weight = node.weight as u64;
        self.by_age.insert(number, path.clone());
        self.bytes += weight;
        self.total.fetch_add(weight, Ordering::Relaxed);
        self.fire_missed(path, seen, now);
        for waiter in waiters {
            if let Some(peer) = self.subscribers.get(&waiter.0.key).map(|it| it.peer.clone()) {
                self.watch(waiter, (path, part), &found.result);
                peer.post(Mail::Found(found.clone()));
            }
        }
    }

    /// Returns a part of a watched node that is no longer cached, unless it was evicted.
    pub(super) fn missing_part(&self, path: &str) -> Option<Part> {
        let node = self.nodes.get(path).filter(|node| node.stat.is_some())?;
        let entry = node.entry.as_ref();
        if node.kept.has(Kinds::DATA) && entry.is_none_or(|entry| entry.data.is_none()) {
            return Some(Part::Data);
        }
        let lacks_children = entry.is_none_or(|entry| entry.children.is_none());
        (node.kept.has(Kinds::CHILDREN) && lacks_children).then_some(Part::Children)
    }

    /// Renews a node whose stat is still `stat`, as of the link's reply `number`. Returns `false` if it is not.
    pub(super) fn renew(&mut self, path: &Arc<str>, stat: Option<Stat>, number: u64) -> bool {
        let Some(node) = self.nodes.get_mut(path) else { return true };
        if node.stat != stat {
            return false;
        }
        let (_, before) = std::mem::replace(&mut node.fetched, (Moment::now(), number));
        if node.weight > 0 {
            self.by_age.remove(&before);
            self.by_age.insert(number, path.clone());
        }
        true
    }

    /// Fires the watches that have missed a change from `seen` to `now`.
    fn fire_missed(&mut self, path: &Arc<str>, seen: Option<Stat>, now: Option<Stat>) {
        let missed = match (seen, now) {
            (None, None) => [None, None],
            (None, Some(_)) => [Some(EventKind::Created), None],
            (Some(seen), Some(now)) if seen.czxid == now.czxid => [
                (seen.mzxid != now.mzxid).then_some(EventKind::DataChanged),
                now.has_other_children_than(&seen).then_some(EventKind::ChildrenChanged),
            ],
            (Some(_), _) => [Some(EventKind::Deleted), None],
        };
        missed.into_iter().flatten().for_each(|kind| self.fire(path, kind, -1));
    }

    /// Applies a watch event from the link.
    pub(super) fn apply(&mut self, path: &Arc<str>, kind: EventKind, zxid: i64) {
        let Some(node) = self.nodes.get_mut(path) else { return };
        // Setting a child watch on a missing node produces this event, too.
        let was_missing = kind == EventKind::Deleted && node.stat.is_none();
        if was_missing && node.entry.is_some() {
            return;
        }
        node.entry = None;
        node.armed = node.armed.without(match kind {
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
            let spelling = reader.spelling;
            let path = path.clone();
            peer.post(Mail::Event { route, spelling, kind, zxid, path });
        }
    }

    /// Subtracts a node's size from the cache usage.
    fn unweigh(&mut self, path: &str) {
        let Some(node) = self.nodes.get_mut(path).filter(|node| node.weight > 0) else { return };
        let weight = std::mem::take(&mut node.weight) as u64;
        self.by_age.remove(&node.fetched.1);
        self.bytes -= weight;
        self.total.fetch_sub(weight, Ordering::Relaxed);
    }

    /// Drops the entry of `path`, and the node if no client needs it. Returns whether the link's watches on
    /// it should be removed.
    pub(super) fn evict(&mut self, path: &str) -> bool {
        self.unweigh(path);
        let Some(node) = self.nodes.get_mut(path) else { return false };
        node.entry = None;
        node.kept = Kinds::NONE;
        if node.is_fetching() || self.watches.is_watched(path) {
            return false;
        }
        self.nodes.remove(path).is_some_and(|node| node.armed != Kinds::NONE)
    }

    pub(super) fn oldest(&self) -> Option<Arc<str>> {
        self.by_age.values().next().cloned()
    }

    /// Returns the watched nodes that were fetched before `refresh`, and the unwatched nodes that are unused as of
    /// `expiry`.
    pub(super) fn due(&self, refresh: Moment, expiry: Moment) -> [Vec<Arc<str>>; 2] {
        let mut watched = Vec::new();
        let mut unused = Vec::new();
        for (path, node) in &self.nodes {
            let at = node.fetched.0;
            if (at > refresh.max(expiry) && node.weight > 0) || node.is_fetching() {
                continue;
            }
            if self.watches.is_watched(path) {
                watched.extend((at <= refresh).then(|| path.clone()));
            } else if at <= expiry || node.weight == 0 {
                unused.push(path.clone());
            }
        }
        [watched, unused]
    }

    /// Drops all state that depends on the old link. Returns the watches that the new link must set.
    pub(super) fn clear(&mut self) -> WatchLists {
        self.total.fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
        self.by_age.clear();
        self.nodes.retain(|path, _| self.watches.is_watched(path));
        let mut needed = Vec::new();
        for (path, node) in &mut self.nodes {
            let lists: &[List] =
                if node.stat.is_some() { &[List::Data, List::Child] } else { &[List::Exist] };
            needed.extend(lists.iter().map(|list| (*list, path.to_string())));
            node.armed = lists.iter().fold(Kinds::NONE, |armed, list| armed.with(list.kinds()));
            node.entry = None;
            node.weight = 0;
            node.fetches = Default::default();
        }
        needed.into_iter().collect()
    }

    pub(super) fn subscribe(&mut self, peer: &Arc<Peer>, route: usize) {
        let subscriber = Subscriber { peer: peer.clone(), route, has_own_link: false };
        self.subscribers.insert(peer.key, subscriber);
    }

    pub(super) fn unsubscribe(&mut self, key: i64) {
        self.detach(key);
        self.subscribers.remove(&key);
    }

    /// Removes and returns the watches of a client that has its own link from now on.
    pub(super) fn detach(&mut self, key: i64) -> Vec<(usize, List, Arc<str>)> {
        if let Some(subscriber) = self.subscribers.get_mut(&key) {
            subscriber.has_own_link = true;
        }
        let mut taken = Vec::new();
        for reader in CacheReader::all(key) {
            for (path, kinds) in self.watches.end(reader.id()) {
                let exists = self.nodes.get(&path).is_some_and(|node| node.stat.is_some());
                let lists = [if exists { List::Data } else { List::Exist }, List::Child];
                let lists = lists.into_iter().filter(|list| kinds.has(list.kinds()));
                taken.extend(lists.map(|list| (reader.spelling, list, path.clone())));
            }
        }
        taken
    }

    /// Returns whether `reader` has such a watch. With `remove`, it is removed.
    pub(super) fn has_watch(
        &mut self,
        reader: CacheReader,
        path: &str,
        kinds: Kinds,
        remove: Kinds,
    ) -> bool {
        let has = self.watches.has(reader.id(), path, kinds);
        self.watches.remove(reader.id(), path, remove);
        has
    }

    /// Returns the number of watched paths of one client, or of all.
    pub(super) fn watch_count(&self, key: Option<i64>) -> usize {
        let of = |key| CacheReader::all(key).iter().map(|it| self.watches.count_of(it.id())).sum();
        key.map_or_else(|| self.watches.count(), of)
    }

    /// Returns the key and the number of watched paths of each client that has some.
    pub(super) fn watch_counts(&self) -> Vec<(i64, usize)> {
        let counts = self.subscribers.keys().map(|key| (*key, self.watch_count(Some(*key))));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    pub(super) fn peer(&self, key: i64) -> Option<&Peer> {
        self.subscribers.get(&key).map(|subscriber| &*subscriber.peer)
    }

    pub(super) fn announce_link_change(&self) {
        self.subscribers.values().for_each(|it| it.peer.post(Mail::LinkChanged(it.route)));
    }

    pub(super) fn cut_all(&self) {
        self.subscribers.values().for_each(|subscriber| subscriber.peer.cut());
    }

    /// Disconnects the newest client that has its own link.
    pub(super) fn cut_one_link(&self) {
        let linked = self.subscribers.values().filter(|it| it.has_own_link && !it.peer.is_cut());
        if let Some(newest) = linked.max_by_key(|subscriber| subscriber.peer.key) {
            newest.peer.cut();
        }
    }
}

impl Drop for LinkCache {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
