//! The server-side table of client watches, used by the in-memory server and the gateway.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::code::ErrorCode;
use crate::path::ZkPath;
use crate::watch::EventKind;

/// The watches of one client on one path, as bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kinds(u8);

impl Kinds {
    /// A one-shot data watch.
    pub(crate) const DATA: Kinds = Kinds(1);
    /// A one-shot child watch.
    pub(crate) const CHILDREN: Kinds = Kinds(2);
    /// A persistent watch: 4 stands for events of the node, and 8 for its list of children.
    pub(crate) const PERSISTENT: Kinds = Kinds(4 | 8);
    /// A persistent recursive watch: events of the node and of all nodes below it.
    pub(crate) const RECURSIVE: Kinds = Kinds(16);
    pub(crate) const ANY: Kinds = Kinds(31);

    /// Decodes the watcher type of `checkWatches` and `removeWatches`. Versions before 3.9 know fewer types.
    pub(crate) fn of(number: i32, is_3_9: bool) -> Result<Kinds, ErrorCode> {
        Ok(match number {
            1 => Kinds::CHILDREN,
            2 => Kinds::DATA,
            3 => Kinds::ANY,
            4 if is_3_9 => Kinds::PERSISTENT,
            5 if is_3_9 => Kinds::RECURSIVE,
            _ => return Err(ErrorCode::MARSHALLING),
        })
    }

    /// Whether `self` has any of the kinds in `other`.
    pub(crate) fn has(self, other: Kinds) -> bool {
        self.0 & other.0 != 0
    }

    pub(crate) fn without(self, other: Kinds) -> Kinds {
        Kinds(self.0 & !other.0)
    }
}

/// All watches, by path and by session.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    by_path: HashMap<Arc<str>, HashMap<i64, Kinds>>,
    by_session: HashMap<i64, HashSet<Arc<str>>>,
    /// The number of recursive watches.
    recursive: usize,
}

impl Watches {
    /// The number of watched paths, counted for each session.
    pub(crate) fn count(&self) -> usize {
        self.by_session.values().map(HashSet::len).sum()
    }

    pub(crate) fn count_of(&self, session: i64) -> usize {
        self.by_session.get(&session).map_or(0, HashSet::len)
    }

    pub(crate) fn add(&mut self, session: i64, path: &str, kinds: Kinds) {
        let old = self.kinds_of(session, path);
        self.set(session, path, Kinds(old.0 | kinds.0));
    }

    /// Removes some kinds of watches. Returns whether there was one.
    pub(crate) fn remove(&mut self, session: i64, path: &str, kinds: Kinds) -> bool {
        let old = self.kinds_of(session, path);
        self.set(session, path, old.without(kinds));
        old.has(kinds)
    }

    pub(crate) fn has(&self, session: i64, path: &str, kinds: Kinds) -> bool {
        self.kinds_of(session, path).has(kinds)
    }

    /// Removes all watches of a session, and returns them.
    pub(crate) fn end(&mut self, session: i64) -> Vec<(Arc<str>, Kinds)> {
        let mut ended = Vec::new();
        for path in self.by_session.remove(&session).unwrap_or_default() {
            if let Some(sessions) = self.by_path.get_mut(&path) {
                let kinds = sessions.remove(&session).unwrap_or(Kinds(0));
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
    #[cfg(feature = "serve")]
    pub(crate) fn is_watched(&self, path: &str) -> bool {
        self.by_path.contains_key(path)
    }

    /// Returns the path and session of each persistent or recursive watch.
    #[cfg(feature = "serve")]
    pub(crate) fn persistent(&self) -> impl Iterator<Item = (&str, i64)> {
        let all = self.by_path.iter().flat_map(|(path, sessions)| {
            sessions.iter().map(move |(session, kinds)| (&**path, *session, *kinds))
        });
        all.filter(|(.., kinds)| kinds.has(Kinds(4 | 8 | 16)))
            .map(|(path, session, _)| (path, session))
    }

    /// Returns the sessions to notify of an event, each once, and removes the one-shot watches that fired.
    pub(crate) fn fire(&mut self, path: &ZkPath, kind: EventKind) -> Vec<i64> {
        let mut fired = Vec::new();
        if self.by_path.is_empty() {
            return fired;
        }
        let (kinds_fired, once) = match kind {
            EventKind::Deleted => (Kinds::ANY, Kinds(3)),
            EventKind::ChildrenChanged => (Kinds(2 | 8), Kinds::CHILDREN),
            _ => (Kinds(1 | 4 | 16), Kinds::DATA),
        };
        if let Some(sessions) = self.by_path.get(path.as_str()) {
            let sessions = sessions.iter().filter(|(_, kinds)| kinds.has(kinds_fired));
            fired.extend(sessions.map(|(session, _)| *session));
            for session in &fired {
                self.remove(*session, path.as_str(), once);
            }
        }
        if kind != EventKind::ChildrenChanged && self.recursive > 0 {
            let mut above = path.parent();
            while let Some(parent) = above {
                for (session, kinds) in self.by_path.get(parent.as_str()).into_iter().flatten() {
                    if kinds.has(Kinds::RECURSIVE) {
                        fired.push(*session);
                    }
                }
                above = parent.parent();
            }
            fired.sort_unstable();
            fired.dedup();
        }
        fired
    }

    fn kinds_of(&self, session: i64, path: &str) -> Kinds {
        let sessions = self.by_path.get(path);
        sessions.and_then(|sessions| sessions.get(&session)).copied().unwrap_or(Kinds(0))
    }

    fn set(&mut self, session: i64, path: &str, kinds: Kinds) {
        let old = self.kinds_of(session, path);
        if old == kinds {
            return;
        }
        self.recursive += usize::from(kinds.has(Kinds::RECURSIVE));
        self.recursive -= usize::from(old.has(Kinds::RECURSIVE));
        if kinds != Kinds(0) {
            let known = self.by_path.get_key_value(path).map(|(path, _)| path.clone());
            let path = known.unwrap_or_else(|| path.into());
            self.by_session.entry(session).or_default().insert(path.clone());
            self.by_path.entry(path).or_default().insert(session, kinds);
            return;
        }
        if let Some(paths) = self.by_session.get_mut(&session) {
            paths.remove(path);
            if paths.is_empty() {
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
