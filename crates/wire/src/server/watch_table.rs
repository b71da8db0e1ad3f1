//! The server-side table of client watches, used by the in-memory server and the gateway.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::code::ErrorCode;
use crate::request::Request;
use crate::{EventKind, Stat};

/// The watches of one client on one path, as bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kinds(u8);

impl Kinds {
    /// No watch.
    pub const NONE: Kinds = Kinds(0);
    /// A one-shot data watch.
    pub const DATA: Kinds = Kinds(1);
    /// A one-shot child watch.
    pub const CHILDREN: Kinds = Kinds(2);
    /// A persistent watch: events of the node and of its list of children.
    pub const PERSISTENT: Kinds = Kinds(Kinds::PERSISTENT_DATA.0 | Kinds::PERSISTENT_CHILDREN.0);
    const PERSISTENT_DATA: Kinds = Kinds(4);
    const PERSISTENT_CHILDREN: Kinds = Kinds(8);
    /// A persistent recursive watch: events of the node and of all nodes below it.
    pub const RECURSIVE: Kinds = Kinds(16);
    /// Watches of all kinds.
    pub const ANY: Kinds = Kinds(31);

    /// Decodes the watcher type of `checkWatches` and `removeWatches`. Versions before 3.9 know fewer types.
    pub fn of(number: i32, is_3_9: bool) -> Result<Kinds, ErrorCode> {
        Ok(match number {
            1 => Kinds::CHILDREN,
            2 => Kinds::DATA,
            3 => Kinds::ANY,
            4 if is_3_9 => Kinds::PERSISTENT,
            5 if is_3_9 => Kinds::RECURSIVE,
            _ => return Err(ErrorCode::MARSHALLING),
        })
    }

    /// Returns the one-shot watches that an event of this `kind` uses up.
    pub fn ended_by(kind: EventKind) -> Kinds {
        match kind {
            EventKind::Deleted => Kinds::DATA.with(Kinds::CHILDREN),
            EventKind::ChildrenChanged => Kinds::CHILDREN,
            _ => Kinds::DATA,
        }
    }

    /// Whether `self` has any of the kinds in `other`.
    pub fn has(self, other: Kinds) -> bool {
        self.0 & other.0 != 0
    }

    /// Returns the union.
    pub fn with(self, other: Kinds) -> Kinds {
        Kinds(self.0 | other.0)
    }

    /// Returns the difference.
    pub fn without(self, other: Kinds) -> Kinds {
        Kinds(self.0 & !other.0)
    }
}

/// One of the lists in a `setWatches`, with which a client restores its watches after a reconnect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum List {
    /// Data watches on existing nodes.
    Data,
    /// Watches on missing nodes.
    Exist,
    /// Child watches.
    Child,
    /// Persistent watches.
    Persistent,
    /// Recursive watches.
    Recursive,
}

impl List {
    const ALL: [List; 5] =
        [List::Data, List::Exist, List::Child, List::Persistent, List::Recursive];

    /// Returns the kind of the watches in this list.
    pub fn kinds(self) -> Kinds {
        match self {
            List::Data | List::Exist => Kinds::DATA,
            List::Child => Kinds::CHILDREN,
            List::Persistent => Kinds::PERSISTENT,
            List::Recursive => Kinds::RECURSIVE,
        }
    }

    /// Returns the event that a watch has missed, given its node's `stat` and the last zxid that it has seen.
    pub fn missed(self, stat: Option<Stat>, since: i64) -> Option<EventKind> {
        match (self, stat) {
            (List::Data | List::Child, None) => Some(EventKind::Deleted),
            (List::Data, Some(stat)) => (stat.mzxid > since).then_some(EventKind::DataChanged),
            (List::Child, Some(stat)) => (stat.pzxid > since).then_some(EventKind::ChildrenChanged),
            (List::Exist, stat) => stat.map(|_| EventKind::Created),
            (List::Persistent | List::Recursive, _) => None,
        }
    }
}

/// The watches of a `setWatches`.
#[derive(Debug, Default)]
pub struct WatchLists(Vec<(List, String)>);

impl FromIterator<(List, String)> for WatchLists {
    fn from_iter<I: IntoIterator<Item = (List, String)>>(watches: I) -> Self {
        WatchLists(watches.into_iter().collect())
    }
}

impl WatchLists {
    /// Returns the watches and the zxid of a `setWatches` or `setWatches2`.
    pub fn of(request: Request) -> Option<(WatchLists, i64)> {
        let (lists, since) = match request {
            Request::SetWatches { relative_zxid, data, exist, child } => {
                ([data, exist, child, Vec::new(), Vec::new()], relative_zxid)
            }
            Request::SetWatches2 { relative_zxid, data, exist, child, persistent, recursive } => {
                ([data, exist, child, persistent, recursive], relative_zxid)
            }
            _ => return None,
        };
        let lists = List::ALL.into_iter().zip(lists);
        let watches =
            lists.flat_map(|(list, paths)| paths.into_iter().map(move |path| (list, path)));
        Some((watches.collect(), since))
    }

    /// Returns each path with its list.
    pub fn into_paths(self) -> impl DoubleEndedIterator<Item = (List, String)> {
        self.0.into_iter()
    }

    /// Borrows each path with its list.
    pub fn iter(&self) -> impl Iterator<Item = (List, &String)> {
        self.0.iter().map(|(list, path)| (*list, path))
    }

    /// Returns requests that set these watches. Each is short enough for a server, even with longer paths.
    pub fn into_requests(self, relative_zxid: i64) -> Vec<Request> {
        const MAX_PATHS: usize = 1000;
        const MAX_BYTES: usize = 128 << 10;
        let mut requests = Vec::new();
        let mut watches = self.0.into_iter().peekable();
        while watches.peek().is_some() {
            let mut lists = <[Vec<String>; 5]>::default();
            let mut bytes = 0;
            for (list, path) in watches.by_ref().take(MAX_PATHS) {
                bytes += path.len();
                // Invariant: there is one vector for each `List`.
                lists[list as usize].push(path);
                if bytes > MAX_BYTES {
                    break;
                }
            }
            let [data, exist, child, persistent, recursive] = lists;
            requests.push(if persistent.is_empty() && recursive.is_empty() {
                Request::SetWatches { relative_zxid, data, exist, child }
            } else {
                Request::SetWatches2 { relative_zxid, data, exist, child, persistent, recursive }
            });
        }
        requests
    }
}

/// All watches, by path and by session.
#[derive(Debug, Default)]
pub struct WatchTable {
    by_path: HashMap<Arc<str>, HashMap<i64, Kinds>>,
    by_session: HashMap<i64, HashSet<Arc<str>>>,
    /// The size of each session's paths.
    bytes: HashMap<i64, usize>,
    /// The number of recursive watches.
    recursive: usize,
}

impl WatchTable {
    /// The number of watched paths, counted for each session.
    pub fn count(&self) -> usize {
        self.by_session.values().map(HashSet::len).sum()
    }

    /// Returns the watches of `session`.
    pub fn of(&self, session: i64) -> impl Iterator<Item = (&str, Kinds)> {
        let paths = self.by_session.get(&session).into_iter().flatten();
        paths.map(move |path| (&**path, self.kinds_of(session, path)))
    }

    /// Counts the watches of `session` as `mntr` does: a persistent watch is on the data and on the children.
    pub fn watches_of(&self, session: i64) -> usize {
        self.of(session).map(|(_, kinds)| kinds.0.count_ones() as usize).sum()
    }

    /// Returns how many paths `session` watches.
    pub fn count_of(&self, session: i64) -> usize {
        self.by_session.get(&session).map_or(0, HashSet::len)
    }

    /// Returns the size of the paths that `session` watches, in bytes.
    pub fn bytes_of(&self, session: i64) -> usize {
        self.bytes.get(&session).copied().unwrap_or_default()
    }

    /// Adds watches of `session` on `path`.
    pub fn add(&mut self, session: i64, path: &str, kinds: Kinds) {
        let old = self.kinds_of(session, path);
        self.set(session, path, old.with(kinds));
    }

    /// Removes some kinds of watches. Returns whether any of them existed.
    pub fn remove(&mut self, session: i64, path: &str, kinds: Kinds) -> bool {
        let old = self.kinds_of(session, path);
        self.set(session, path, old.without(kinds));
        old.has(kinds)
    }

    /// Whether `session` has one of `kinds` on `path`.
    pub fn has(&self, session: i64, path: &str, kinds: Kinds) -> bool {
        self.kinds_of(session, path).has(kinds)
    }

    /// Removes all watches of a session, and returns them.
    pub fn end(&mut self, session: i64) -> Vec<(Arc<str>, Kinds)> {
        let mut ended = Vec::new();
        self.bytes.remove(&session);
        for path in self.by_session.remove(&session).unwrap_or_default() {
            if let Some(sessions) = self.by_path.get_mut(&path) {
                let kinds = sessions.remove(&session).unwrap_or(Kinds::NONE);
                self.recursive -= usize::from(kinds.has(Kinds::RECURSIVE));
                if sessions.is_empty() {
                    self.by_path.remove(&path);
                }
                ended.push((path, kinds));
            }
        }
        ended
    }

    /// Whether a session watches exactly this path.
    pub fn is_watched(&self, path: &str) -> bool {
        self.by_path.contains_key(path)
    }

    /// Returns the sessions to notify of an event, each once, and removes the one-shot watches that fired.
    pub fn fire(&mut self, path: &str, kind: EventKind) -> Vec<i64> {
        let mut fired = Vec::new();
        if self.by_path.is_empty() {
            return fired;
        }
        let kinds_fired = match kind {
            EventKind::Deleted => Kinds::ANY,
            EventKind::ChildrenChanged => Kinds::CHILDREN.with(Kinds::PERSISTENT_CHILDREN),
            _ => Kinds::DATA.with(Kinds::PERSISTENT_DATA).with(Kinds::RECURSIVE),
        };
        let once = Kinds::ended_by(kind);
        if let Some(sessions) = self.by_path.get(path) {
            let sessions = sessions.iter().filter(|(_, kinds)| kinds.has(kinds_fired));
            fired.extend(sessions.map(|(session, _)| *session));
            for session in &fired {
                self.remove(*session, path, once);
            }
        }
        if kind != EventKind::ChildrenChanged && self.recursive > 0 {
            let ancestors = path.match_indices('/').filter_map(|(at, _)| path.get(..at.max(1)));
            for ancestor in ancestors {
                let sessions = self.by_path.get(ancestor).into_iter().flatten();
                fired.extend(
                    sessions.filter(|(_, kinds)| kinds.has(Kinds::RECURSIVE)).map(|it| *it.0),
                );
            }
        }
        // `dedup` needs the sort. It also makes simulations repeatable, which the order of a hash table is not.
        fired.sort_unstable();
        fired.dedup();
        fired
    }

    fn kinds_of(&self, session: i64, path: &str) -> Kinds {
        let sessions = self.by_path.get(path);
        sessions.and_then(|sessions| sessions.get(&session)).copied().unwrap_or(Kinds::NONE)
    }

    fn set(&mut self, session: i64, path: &str, kinds: Kinds) {
        let old = self.kinds_of(session, path);
        if old == kinds {
            return;
        }
        self.recursive += usize::from(kinds.has(Kinds::RECURSIVE));
        self.recursive -= usize::from(old.has(Kinds::RECURSIVE));
        if old == Kinds::NONE {
            *self.bytes.entry(session).or_default() += path.len();
        }
        if kinds != Kinds::NONE {
            let known = self.by_path.get_key_value(path).map(|(path, _)| path.clone());
            let path = known.unwrap_or_else(|| path.into());
            self.by_session.entry(session).or_default().insert(path.clone());
            self.by_path.entry(path).or_default().insert(session, kinds);
            return;
        }
        if let Some(paths) = self.by_session.get_mut(&session) {
            paths.remove(path);
            self.bytes.entry(session).and_modify(|bytes| *bytes -= path.len());
            if paths.is_empty() {
                self.bytes.remove(&session);
                self.by_session.remove(&session);
            }
        }
        if let Some(sessions) = self.by_path.get_mut(path) {
            sessions.remove(&session);
            if sessions.is_empty() {
                self.by_path.remove(path);
            }
        }
    }
}
