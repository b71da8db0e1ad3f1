//! Forwards watch events from the `ZkConn` driver to callers, and sets the watches again after a reconnect.
//!
//! A recursive watch "feeds" the one-shot watches on its path: they fire from its events.
//! `zk/watches.rs` explains why, and has the table of watches.

use futures::FutureExt as _;
use tokio::sync::oneshot;

use super::replies::stat_in;
use super::state::own_requests::RestoreStep;
use super::{Driver, callback};
use crate::conn::zk::client::{NodeEvent, OneShotWatcher, ServerReply, ServerWatch, TreeWatcher};
use crate::conn::zk::queue::Job;
use crate::conn::zk::watches::OneShotId;
use crate::model::{
    Error, ErrorKind, Event, EventKind, LeaveWatch, Loss, Op, Reply, Result, TreeSender, TreeWatch,
    Watch, WatchKind, ZkPath,
};

/// The consumer of the events of a recursive watch.
pub(super) enum Follower {
    Caller(TreeSender),
    /// The caller has dropped the recursive watch. It feeds the one-shot watches on its path until the receiver
    /// resolves.
    OneShots(oneshot::Receiver<()>),
}

impl Follower {
    async fn dropped(&mut self) {
        match self {
            Follower::Caller(sender) => sender.withdrawn().await,
            Follower::OneShots(stopped) => drop(stopped.await),
        }
    }
}

/// Whether a recursive watch can feed the one-shot watch of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WatchFeed {
    /// It can, or the read does not need that.
    Usable,
    /// An event came during the read, or the recursive watch has ended. The node may have changed since the read.
    Raced,
}

impl Driver {
    /// Frees what `reserve_watch` has reserved for the call `seq`, unless the server has set the watch.
    pub(super) fn settle_watch(
        &mut self,
        seq: u64,
        job: &Job,
        result: &Result<ServerReply>,
    ) -> WatchFeed {
        let path = &job.request.path;
        if matches!(job.request.op, Op::WatchTree) && result.is_err() {
            self.watches.tree_failed(path);
        }
        let Some(watch_kind) = job.request.op.watch_kind() else { return WatchFeed::Usable };
        if job.state.watched {
            if !matches!(result, Ok(ServerReply { watcher: Some(_), .. })) {
                self.watches.release(path, watch_kind);
            }
        } else if self.watches.feed_replied(path, seq) {
            return WatchFeed::Raced;
        }
        WatchFeed::Usable
    }

    /// Adds the watch to the reply of a read that asked for one.
    pub(super) fn with_watch(&mut self, job: &Job, result: ServerReply, feed: WatchFeed) -> Reply {
        let ServerReply { reply, watcher } = result;
        let path = job.request.path.clone();
        if let Some(ServerWatch::Tree(watcher)) = watcher {
            let (sender, tree) = TreeWatch::channel(path.clone());
            let id = self.watches.tree_added(&path, sender.clone());
            self.follow_tree(path.clone(), id, Follower::Caller(sender), watcher);
            self.check_feed(path);
            return Reply::Tree(tree);
        }
        let Some(watch_kind) = job.request.op.watch_kind() else { return reply };
        let (sender, watch) = Watch::channel(path.clone());
        let id = self.watches.add_one_shot(&path, watch_kind, sender, stat_in(&reply));
        match watcher {
            Some(ServerWatch::Once(watcher)) => {
                self.follow_once(id, watcher);
                // A recursive watch on the same path was set meanwhile.
                if self.watches.has_tree(&path) {
                    self.check_feed(path);
                }
            }
            // The node changes faster than it can be read, so firing the watch is correct.
            _ if feed == WatchFeed::Raced => self.fire(&id, watch_kind.any_change()),
            _ => self.follow_fed(id),
        }
        match reply {
            Reply::Node(node, _) => Reply::Node(node, Some(watch)),
            Reply::Children(children, _) => Reply::Children(children, Some(watch)),
            Reply::Exists(stat, _) => Reply::Exists(stat, Some(watch)),
            other => other,
        }
    }

    /// Sets all watches again on the new server.
    ///
    /// These requests are sent before any waiting call, so no reply shows a change before its
    /// event.
    pub(super) fn restore_watches(&mut self) {
        for (path, id, sender) in self.watches.trees() {
            let at = path.clone();
            self.send_internal(Op::WatchTree, path.clone(), move |driver, result| match result {
                Ok(ServerReply { watcher: Some(ServerWatch::Tree(watcher)), .. }) => {
                    sender.gap();
                    driver.follow_tree(at, id, Follower::Caller(sender), watcher);
                }
                // After another break, the watch is set again.
                Err(err) if driver.is_break(&err) => {}
                // The recursive watch ends. Its one-shot watches fire, so that their callers read again.
                _ => driver.watches.tree_lost(&at, id),
            });
            self.check_feed(path);
        }
        let (fed, unfed) = self.watches.one_shots();
        for id in fed {
            self.follow_fed(id);
        }
        self.own_requests.start_restoring(unfed);
    }

    /// Requests the next one-shot watches after a reconnect. After the last watch, lost replies are resolved.
    pub(super) fn restore_one_shots(&mut self) {
        while self.own_requests.is_restoring() && self.link.client().is_some() {
            let renewals = usize::from(self.leases.is_renewing());
            let id = match self.own_requests.next_restore_step(renewals) {
                Some(RestoreStep::Request(id)) => id,
                Some(RestoreStep::Finish) => return self.resolve_outcomes(),
                None => return,
            };
            // Cannot fail: the same paths were within the limit before the reconnect.
            self.watches.reserve(&id.path, id.watch_kind);
            let op = match id.watch_kind {
                // Unlike `get`, `exists` also sets a watch on a missing node.
                WatchKind::Data => Op::Exists(LeaveWatch::Yes),
                WatchKind::Children => Op::Children(LeaveWatch::Yes),
            };
            self.send_internal(op, id.path.clone(), move |driver, result| {
                driver.on_watch_restored(id, result)
            });
        }
    }

    /// Fires a restored one-shot watch if its node has changed. Otherwise waits for its event.
    fn on_watch_restored(&mut self, id: OneShotId, result: Result<ServerReply>) {
        let now = match &result {
            Ok(result) => stat_in(&result.reply),
            Err(err) => match err.kind() {
                ErrorKind::NoNode => None,
                // The watch will be set again.
                _ if self.is_break(err) => return,
                _ => {
                    // The node can no longer be read. Nothing more can be learned, so report a
                    // change.
                    self.watches.release(&id.path, id.watch_kind);
                    return self.fire(&id, id.watch_kind.any_change());
                }
            },
        };
        let waiting = self.watches.seen_by_caller(&id);
        let missed = waiting.and_then(|before| id.watch_kind.missed(before, now));
        match result {
            Ok(ServerReply { watcher: Some(ServerWatch::Once(watcher)), .. })
                if waiting.is_some() && missed.is_none() =>
            {
                self.follow_once(id, watcher);
            }
            result => {
                // Dropping the client crate's watcher removes it from the server.
                drop(result);
                self.watches.release(&id.path, id.watch_kind);
                match missed {
                    Some(kind) => self.fire(&id, kind),
                    None => drop(self.watches.take(&id)),
                }
            }
        }
    }

    /// Waits until a one-shot watch fires or is dropped.
    fn follow_once(&mut self, id: OneShotId, watcher: OneShotWatcher) {
        let withdrawal = self.watches.withdrawal(&id);
        let can_remove = self.sessions.can_remove_watches();
        let waiting = async move {
            let mut pending_event = watcher.event();
            tokio::select! {
                biased;
                event = &mut pending_event => callback(move |driver| {
                    driver.watches.release(&id.path, id.watch_kind);
                    if let Some(kind) = event {
                        driver.fire(&id, kind);
                    }
                }),
                () = withdrawal, if can_remove => callback(move |driver| {
                    driver.watches.take(&id);
                    // Removing it from the server would also remove a recursive watch on the path.
                    if let Some(unparked) = driver.watches.park(&id, pending_event) {
                        drop(unparked);
                        driver.watches.release(&id.path, id.watch_kind);
                    }
                }),
            }
        };
        self.start_task(waiting.boxed());
    }

    /// Removes a fed one-shot watch from the table when its caller drops it.
    fn follow_fed(&mut self, id: OneShotId) {
        let withdrawal = self.watches.withdrawal(&id);
        self.start_task(
            withdrawal.map(|()| callback(move |driver| drop(driver.watches.take(&id)))).boxed(),
        );
    }

    /// Waits until a recursive watch has events or is no longer needed.
    fn follow_tree(
        &mut self,
        path: ZkPath,
        id: u64,
        mut follower: Follower,
        mut watcher: TreeWatcher,
    ) {
        let waiting = async move {
            let batch = tokio::select! {
                biased;
                batch = watcher.next_events() => batch,
                () = follower.dropped() => return callback(move |driver| {
                    if let Follower::Caller(_) = follower
                        && let Some(stopped) = driver.watches.tree_withdrawn(&path, id)
                    {
                        driver.follow_tree(path, id, Follower::OneShots(stopped), watcher);
                    }
                }),
            };
            callback(move |driver| {
                for event in &batch.events {
                    driver.tree_event(&path, id, &follower, event);
                }
                if !batch.is_last {
                    driver.follow_tree(path, id, follower, watcher);
                }
            })
        };
        self.start_task(waiting.boxed());
    }

    /// Forwards an event of a recursive watch to its caller, to leases and to one-shot watches.
    fn tree_event(&mut self, path: &ZkPath, id: u64, follower: &Follower, event: &NodeEvent) {
        let kind = event.kind;
        let at = ZkPath::new(&event.path);
        if let Follower::Caller(sender) = follower {
            // A path that `ZkPath` rejects cannot be in an event, so the change is reported as a gap.
            match &at {
                Ok(at) => sender.changed(Event::new(kind, at.clone())),
                Err(_) => sender.gap(),
            }
        }
        if let (EventKind::Deleted, Ok(at)) = (kind, &at) {
            self.end_leases(at, Loss::Deleted);
        }
        self.watches.on_tree_event(path, id, kind, &event.path);
    }

    /// Checks the node again after a recursive watch was set on `path`, if it has one-shot watches.
    ///
    /// The server may drop one-shot watches on that path, so the recursive watch fires them from now on.
    /// Another read shows what changed since each of them was set.
    fn check_feed(&mut self, path: ZkPath) {
        if self.watches.has_one_shots(&path) {
            self.send_internal(Op::Exists(LeaveWatch::No), path.clone(), move |driver, result| {
                match result {
                    Ok(ServerReply { reply, .. }) => {
                        driver.watches.fire_missed(&path, stat_in(&reply))
                    }
                    Err(err) if driver.is_break(&err) => {}
                    Err(_) => driver.watches.fire_all(&path),
                }
            });
        }
    }

    /// Whether `err` means that the connection broke. A gateway reports `ConnectionLoss` for a cell that
    /// is down, and keeps the connection.
    fn is_break(&self, err: &Error) -> bool {
        err.kind() == ErrorKind::ConnectionLoss && self.link.client().is_none()
    }

    fn fire(&mut self, id: &OneShotId, kind: EventKind) {
        if kind == EventKind::Deleted {
            self.end_leases(&id.path, Loss::Deleted);
        }
        if let Some(sender) = self.watches.take(id) {
            sender.fire(kind);
        }
    }
}
