//! `LocalWatches`: the table of all watches and leases on a `MemoryEnsemble`, which committed changes notify.

use std::collections::HashMap;
use std::sync::Arc;

use super::access::{self, ClientIdentity};
use super::events::{EventDelivery, LocalWatcher};
use super::tree::NodeChange;
use crate::model::{Event, EventKind, Loss, Perms, Stat, WatchKind, ZkPath};

/// A watch or lease, with its session and the events of its connection.
pub(super) struct Registration {
    pub(super) session: i64,
    pub(super) events: Arc<EventDelivery>,
    pub(super) watcher: LocalWatcher,
}

impl Registration {
    /// Sends `event` to a watch on everything at and below `path`, or to a lease on `path`.
    fn notify(&self, path: &ZkPath, event: &Event) {
        match &self.watcher {
            LocalWatcher::Tree(sender) => {
                self.events.send(event, LocalWatcher::Tree(sender.clone()))
            }
            LocalWatcher::Lease(sender)
                if event.kind == EventKind::Deleted && event.path == *path =>
            {
                sender.lose(Loss::Deleted);
            }
            _ => {}
        }
    }
}

/// The scope of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum WatchScope {
    /// One node, once.
    Once(WatchKind),
    /// Everything at and below a path, until the session ends.
    Tree,
    /// No node: as on servers, a change that the session may not read has consumed the watch silently.
    /// The watch can only report the end of the session.
    Silenced,
}

/// A watch or lease whose client is disconnected, with the stat of its node at that time.
pub(super) struct Detached {
    pub(super) scope: WatchScope,
    pub(super) path: ZkPath,
    pub(super) before: Option<Stat>,
    pub(super) registration: Registration,
}

/// All watches and leases of an ensemble.
#[derive(Default)]
pub(super) struct LocalWatches {
    registrations: HashMap<(WatchScope, ZkPath), Vec<Registration>>,
    /// The number of registrations, including those whose receivers were dropped.
    pub(super) count: usize,
    /// At this count, dropped watches are removed. The limit grows with the count, so the cost per
    /// watch is constant.
    prune_at: usize,
}

impl LocalWatches {
    const MIN_PRUNE_AT: usize = 64;

    pub(super) fn add(&mut self, scope: WatchScope, path: &ZkPath, registration: Registration) {
        if self.count >= self.prune_at.max(Self::MIN_PRUNE_AT) {
            self.retain(|registration| !registration.watcher.is_withdrawn());
            self.prune_at = self.count * 2;
        }
        self.registrations.entry((scope, path.clone())).or_default().push(registration);
        self.count += 1;
    }

    /// Ends all watches of a session.
    pub(super) fn end(&mut self, session: i64) {
        self.retain(|registration| registration.session != session);
    }

    fn retain(&mut self, keep: impl Fn(&Registration) -> bool) {
        self.count = 0;
        self.registrations.retain(|_, entries| {
            entries.retain(&keep);
            self.count += entries.len();
            !entries.is_empty()
        });
    }

    /// Removes and returns all watches of a session.
    pub(super) fn disconnect(
        &mut self,
        session: i64,
        stat: impl Fn(&ZkPath) -> Option<Stat>,
    ) -> Vec<Detached> {
        let mut detached = Vec::new();
        self.registrations.retain(|(scope, path), entries| {
            for registration in
                entries.extract_if(.., |registration| registration.session == session)
            {
                let before = stat(path);
                let path = path.clone();
                detached.push(Detached { scope: *scope, path, before, registration });
            }
            !entries.is_empty()
        });
        self.count -= detached.len();
        detached
    }

    /// Registers a watch again after a reconnect, or fires it if it missed a change.
    ///
    /// `now` is the current stat of the watched node.
    pub(super) fn reconnect(&mut self, detached: Detached, now: Option<Stat>) {
        let Detached { scope, path, before, registration } = detached;
        if let WatchScope::Once(watch_kind) = scope
            && let Some(kind) = watch_kind.missed(before, now)
        {
            return registration.events.send(&Event::new(kind, path), registration.watcher);
        }
        registration.watcher.reconnected(before, now);
        self.add(scope, &path, registration);
    }

    /// Notifies the watches that `change` affects, if their sessions may read the node.
    ///
    /// `identities` returns the identities of a session.
    pub(super) fn notify<'a>(
        &mut self,
        change: &NodeChange,
        identities: impl Fn(i64) -> &'a [ClientIdentity],
    ) {
        if self.count == 0 {
            return;
        }
        let NodeChange { event, acl, .. } = change;
        let is_notified = |registration: &Registration| {
            // Leases ignore the ACL. On real servers a renewal would detect the deletion, but there are no renewals
            // here.
            matches!(registration.watcher, LocalWatcher::Lease(_))
                || access::allows(acl, Perms::READ, identities(registration.session))
        };
        let once: &[WatchKind] = match event.kind {
            EventKind::Deleted => &[WatchKind::Data, WatchKind::Children],
            EventKind::ChildrenChanged => &[WatchKind::Children],
            _ => &[WatchKind::Data],
        };
        for watch_kind in once {
            let key = (WatchScope::Once(*watch_kind), event.path.clone());
            let fired = self.registrations.remove(&key).unwrap_or_default();
            self.count -= fired.len();
            for registration in fired {
                if is_notified(&registration) {
                    registration.events.send(event, registration.watcher);
                } else {
                    self.add(WatchScope::Silenced, &event.path, registration);
                }
            }
        }
        // As on servers, a recursive watch gets only the event of the child itself.
        if event.kind == EventKind::ChildrenChanged {
            return;
        }
        let mut at = Some(event.path.clone());
        while let Some(path) = at {
            at = path.parent();
            let key = (WatchScope::Tree, path);
            for registration in
                self.registrations.get(&key).into_iter().flatten().filter(|it| is_notified(it))
            {
                registration.notify(&key.1, event);
            }
        }
    }
}
