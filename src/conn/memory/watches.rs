//! `Watches`: the table of all watches and leases on a `MemoryQuorum`, which committed changes notify.

use std::collections::HashMap;
use std::sync::Arc;

use super::access::{self, Identity};
use super::events::Events;
use super::transaction::Change;
use crate::deadline::Deadline;
use crate::lease::{LeaseSender, Loss};
use crate::node::{Perms, Stat};
use crate::path::ZkPath;
use crate::watch::{Event, EventKind, List, TreeSender, WatchSender};

/// The sender of a watch or a lease. Dropping it reports the end of the session.
pub(super) enum Watcher {
    Once(WatchSender),
    Tree(TreeSender),
    Lease(LeaseSender),
}

impl Watcher {
    fn is_withdrawn(&self) -> bool {
        match self {
            Watcher::Once(sender) => sender.is_withdrawn(),
            Watcher::Tree(sender) => sender.is_withdrawn(),
            Watcher::Lease(sender) => sender.is_released(),
        }
    }

    /// Ends a lease that was not renewed in time. Returns when to check again.
    pub(super) fn check_due(&self) -> Option<Deadline> {
        let Watcher::Lease(sender) = self else { return None };
        let until = sender.valid_until().filter(|_| !sender.is_released())?;
        if until.is_past() {
            sender.lose(Loss::Unproven);
            return None;
        }
        Some(until)
    }

    /// Continues after a reconnect. The stat of the node was `before` and is `now`.
    fn reconnected(&self, before: Option<Stat>, now: Option<Stat>) {
        self.check_due();
        match self {
            Watcher::Once(_) => {}
            Watcher::Tree(sender) => sender.gap(),
            Watcher::Lease(sender) if before.map(|it| it.czxid) == now.map(|it| it.czxid) => {
                sender.connected();
            }
            Watcher::Lease(sender) => sender.lose(Loss::Deleted),
        }
    }
}

/// A watch or lease, with its session and the events of its connection.
pub(super) struct Waiting {
    pub(super) session: i64,
    pub(super) events: Arc<Events>,
    pub(super) watcher: Watcher,
}

impl Waiting {
    /// Sends `event` to a watch on everything at and below `path`, or to a lease on `path`.
    fn notify(&self, path: &ZkPath, event: &Event) {
        match &self.watcher {
            Watcher::Tree(sender) => self.events.pass(event, Watcher::Tree(sender.clone())),
            Watcher::Lease(sender) if event.kind == EventKind::Deleted && event.path == *path => {
                sender.lose(Loss::Deleted);
            }
            _ => {}
        }
    }
}

/// The scope of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Watched {
    /// One node, once.
    Once(List),
    /// Everything at and below a path, until the session ends.
    Tree,
    /// Nothing any more: the watch was removed by a change that its session may not see, as on
    /// servers. It can only report the end of the session.
    Silenced,
}

/// A watch or lease whose client is disconnected, with the stat of its node at that time.
pub(super) struct Detached {
    pub(super) what: Watched,
    pub(super) path: ZkPath,
    pub(super) before: Option<Stat>,
    pub(super) waiting: Waiting,
}

/// All watches and leases of a quorum.
#[derive(Default)]
pub(super) struct Watches {
    waiting: HashMap<(Watched, ZkPath), Vec<Waiting>>,
    /// Their number, dropped ones included.
    pub(super) count: usize,
    /// At this count, dropped watches are removed. The limit grows with the count, so the cost per
    /// watch is constant.
    prune_at: usize,
}

impl Watches {
    const FEW: usize = 64;

    pub(super) fn add(&mut self, what: Watched, path: &ZkPath, waiting: Waiting) {
        if self.count >= self.prune_at.max(Self::FEW) {
            self.retain(|waiting| !waiting.watcher.is_withdrawn());
            self.prune_at = self.count * 2;
        }
        self.waiting.entry((what, path.clone())).or_default().push(waiting);
        self.count += 1;
    }

    /// Ends all watches of a session.
    pub(super) fn end(&mut self, session: i64) {
        self.retain(|waiting| waiting.session != session);
    }

    fn retain(&mut self, keep: impl Fn(&Waiting) -> bool) {
        self.count = 0;
        self.waiting.retain(|_, waiting| {
            waiting.retain(&keep);
            self.count += waiting.len();
            !waiting.is_empty()
        });
    }

    /// Removes and returns all watches of a session.
    pub(super) fn disconnect(
        &mut self,
        session: i64,
        stat: impl Fn(&ZkPath) -> Option<Stat>,
    ) -> Vec<Detached> {
        let mut detached = Vec::new();
        self.waiting.retain(|(what, path), waiting| {
            for waiting in waiting.extract_if(.., |waiting| waiting.session == session) {
                let (what, path, before) = (*what, path.clone(), stat(path));
                detached.push(Detached { what, path, before, waiting });
            }
            !waiting.is_empty()
        });
        self.count -= detached.len();
        detached
    }

    /// Continues with a watch after a reconnect, or fires it if it missed a change. The stat of its
    /// node is `now`.
    pub(super) fn reconnect(&mut self, detached: Detached, now: Option<Stat>) {
        let Detached { what, path, before, waiting } = detached;
        if let Watched::Once(list) = what
            && let Some(kind) = list.missed(before, now)
        {
            return waiting.events.pass(&Event::new(kind, path), waiting.watcher);
        }
        waiting.watcher.reconnected(before, now);
        self.add(what, &path, waiting);
    }

    /// Notifies the watches that `change` affects, if their sessions may read the node.
    ///
    /// `identities` returns the identities of a session.
    pub(super) fn notify<'a>(
        &mut self,
        change: &Change,
        identities: impl Fn(i64) -> &'a [Identity],
    ) {
        if self.count == 0 {
            return;
        }
        let Change { event, acl } = change;
        let may_know =
            |waiting: &Waiting| access::allows(acl, Perms::READ, identities(waiting.session));
        let once: &[List] = match event.kind {
            EventKind::Deleted => &[List::Data, List::Children],
            EventKind::ChildrenChanged => &[List::Children],
            _ => &[List::Data],
        };
        for list in once {
            let key = (Watched::Once(*list), event.path.clone());
            let fired = self.waiting.remove(&key).unwrap_or_default();
            self.count -= fired.len();
            for waiting in fired {
                if may_know(&waiting) {
                    waiting.events.pass(event, waiting.watcher);
                } else {
                    self.add(Watched::Silenced, &event.path, waiting);
                }
            }
        }
        if event.kind == EventKind::ChildrenChanged {
            return;
        }
        let mut at = Some(event.path.clone());
        while let Some(path) = at {
            at = path.parent();
            let key = (Watched::Tree, path);
            for waiting in self.waiting.get(&key).into_iter().flatten().filter(|it| may_know(it)) {
                waiting.notify(&key.1, event);
            }
        }
    }
}
