//! Forwards watch events from the `ZkConn` driver to callers, and sets the watches again after a reconnect.
//!
//! A recursive watch "feeds" the data watches on its path: they fire from its events.
//! `zk/watches.rs` explains why, and has the table of watches.

use std::sync::Arc;

use futures::FutureExt as _;
use tokio::sync::{Notify, oneshot};

use super::state::own_requests::RestoreStep;
use super::{Driver, callback};
use crate::conn::zk::client::{NodeEvent, PendingEvent, ServerReply, ServerWatch, TreeWatcher};
use crate::conn::zk::queue::Job;
use crate::conn::zk::watches::OneShotId;
use crate::model::{
    Error, ErrorKind, Event, EventKind, LeaveWatch, Loss, Moment, Op, Reply, Result, Stat,
    TreeSender, TreeWatch, Watch, WatchKind, ZkPath,
};

/// The consumer of the events of a recursive watch.
pub(super) enum TreeConsumer {
    Caller(TreeSender),
    /// The caller has dropped the recursive watch. It is kept for the one-shot watches on its path until the receiver
    /// resolves.
    OneShots(oneshot::Receiver<()>),
}

impl TreeConsumer {
    async fn dropped(&mut self) {
        match self {
            TreeConsumer::Caller(sender) => sender.withdrawn().await,
            TreeConsumer::OneShots(stopped) => drop(stopped.await),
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
    /// Frees what `reserve_watch` has reserved for the call `seq`, unless `with_watch` still needs it.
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
        let is_raced = !job.state.watched && self.watches.feed_replied(path, seq);
        if is_raced || result.is_err() {
            self.watches.release(&OneShotId::new(path, watch_kind));
        }
        if is_raced { WatchFeed::Raced } else { WatchFeed::Usable }
    }

    /// Adds the watch to the reply of a read that asked for one.
    pub(super) fn with_watch(&mut self, job: &Job, result: ServerReply, feed: WatchFeed) -> Reply {
        let ServerReply { reply, watcher } = result;
        let path = job.request.path.clone();
        if let Some(ServerWatch::Tree(watcher)) = watcher {
            let (sender, tree) = TreeWatch::channel(path.clone());
            let id = self.watches.tree_added(&path, sender.clone());
            self.follow_tree(path, id, TreeConsumer::Caller(sender), watcher);
            return Reply::Tree(tree);
        }
        let Some(watch_kind) = job.request.op.watch_kind() else { return reply };
        let (sender, watch) = Watch::channel(path.clone());
        if feed == WatchFeed::Raced {
            // The node changes faster than it can be read, so firing the watch is correct.
            sender.fire(watch_kind.any_change());
        } else {
            let id = OneShotId { path, watch_kind };
            let number = self.watches.add_caller(&id, sender, stat_in(&reply));
            self.follow_caller(id.clone(), number);
            self.finish_read(&id, watcher);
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
        if self.watches.has_any_tree() {
            self.postpone_keep_alive(Moment::now());
        }
        let mut one_shots = self.watches.one_shots();
        for id in &one_shots {
            for number in self.watches.callers(id) {
                self.follow_caller(id.clone(), number);
            }
        }
        // A one-shot watch on the path of a recursive watch is restored below, after the reply for the recursive watch,
        // because that request may be throttled and repeated.
        one_shots.retain(|id| !self.watches.has_tree(&id.path));
        self.own_requests.start_restoring(one_shots);
        for (path, id, sender) in self.watches.trees() {
            self.send_internal(Op::WatchTree, path.clone(), move |driver, result| match result {
                Ok(ServerReply { watcher: Some(ServerWatch::Tree(watcher)), .. }) => {
                    sender.gap();
                    for one_shot in OneShotId::both(&path) {
                        driver.restore_one_shot(one_shot);
                    }
                    driver.follow_tree(path, id, TreeConsumer::Caller(sender), watcher);
                }
                // After another break, the watch is set again.
                Err(err) if driver.is_break(&err) => {}
                // The recursive watch ends. Its one-shot watches fire, so that their callers read again.
                _ => driver.watches.tree_lost(&path, id),
            });
        }
    }

    /// Requests the next one-shot watches after a reconnect. After the last watch, lost replies are resolved.
    pub(super) fn restore_one_shots(&mut self) {
        while self.own_requests.is_restoring() && self.link.client().is_some() {
            let renewals = usize::from(self.leases.is_renewing());
            match self.own_requests.next_restore_step(renewals) {
                Some(RestoreStep::Request(id)) => self.restore_one_shot(id),
                Some(RestoreStep::Finish) => return self.resolve_outcomes(),
                None => return,
            }
        }
    }

    /// Sets the one-shot watch `id` again, which the server may have lost, if a caller waits for it.
    pub(super) fn restore_one_shot(&mut self, id: OneShotId) {
        if !self.watches.is_awaited(&id) {
            return;
        }
        // Cannot fail, because the watch is already counted.
        self.watches.reserve(&id);
        let op = match id.watch_kind {
            WatchKind::Data if self.watches.is_fed(&id) => Op::Exists(LeaveWatch::No),
            // Unlike `get`, `exists` also sets a watch on a missing node.
            WatchKind::Data => Op::Exists(LeaveWatch::Yes),
            WatchKind::Children => Op::Children(LeaveWatch::Yes),
        };
        self.send_internal(op, id.path.clone(), move |driver, result| {
            driver.on_watch_restored(&id, result)
        });
    }

    /// Fires a restored one-shot watch if its node has changed. Otherwise waits for its event.
    fn on_watch_restored(&mut self, id: &OneShotId, result: Result<ServerReply>) {
        let missed = match &result {
            Ok(result) => self.watches.missed(id, stat_in(&result.reply)),
            Err(err) if err.kind() == ErrorKind::NoNode => self.watches.missed(id, None),
            // The watch will be set again.
            Err(err) if self.is_break(err) => None,
            // The node can no longer be read. Nothing more can be learned, so report a change.
            Err(_) => Some(id.watch_kind.any_change()),
        };
        if let Some(kind) = missed {
            self.fire(id, kind);
        }
        self.finish_read(id, result.ok().and_then(|result| result.watcher));
    }

    /// Follows the watcher that a read has returned for `id`, and releases the reservation of that read.
    ///
    /// If `id` still has an earlier watcher, the new one is dropped, which sends no request. Both would get the same
    /// event, because replies and events are handled in the order on the wire.
    fn finish_read(&mut self, id: &OneShotId, watcher: Option<ServerWatch>) {
        if let Some(ServerWatch::Once(watcher)) = watcher
            && let Some(unneeded) = self.watches.add_watcher(id)
        {
            self.follow_once(id.clone(), watcher, unneeded);
        }
        self.watches.release(id);
    }

    /// Waits until a one-shot watch on the server fires or is no longer needed.
    fn follow_once(&mut self, id: OneShotId, mut watcher: PendingEvent, unneeded: Arc<Notify>) {
        let can_remove = self.sessions.can_remove_watches();
        let signal = unneeded.clone();
        let waiting = async move {
            tokio::select! {
                biased;
                event = &mut watcher => callback(move |driver| {
                    driver.watches.remove_watcher(&id);
                    if let Some(kind) = event {
                        driver.fire(&id, kind);
                    }
                }),
                () = signal.notified(), if can_remove => callback(move |driver| {
                    // Another watch on the path may have been requested since the signal.
                    if driver.watches.is_needed(&id) {
                        driver.follow_once(id, watcher, unneeded);
                    } else {
                        drop(watcher);
                        driver.watches.remove_watcher(&id);
                    }
                }),
            }
        };
        self.start_task(waiting.boxed());
    }

    /// Removes the caller `number` of a one-shot watch from the table when it drops its watch.
    fn follow_caller(&mut self, id: OneShotId, number: u64) {
        let Some(sender) = self.watches.sender(&id, number) else { return };
        let withdrawal = sender.withdrawal();
        let remove = move |()| callback(move |driver| driver.watches.remove_caller(&id, number));
        self.start_task(withdrawal.map(remove).boxed());
    }

    /// Waits until a recursive watch has events or is no longer needed.
    fn follow_tree(
        &mut self,
        path: ZkPath,
        id: u64,
        mut consumer: TreeConsumer,
        mut watcher: TreeWatcher,
    ) {
        let waiting = async move {
            let batch = tokio::select! {
                biased;
                batch = watcher.next_events() => batch,
                () = consumer.dropped() => return callback(move |driver| {
                    if let TreeConsumer::Caller(_) = consumer
                        && let Some(stopped) = driver.watches.tree_withdrawn(&path, id)
                    {
                        driver.follow_tree(path, id, TreeConsumer::OneShots(stopped), watcher);
                    }
                }),
            };
            callback(move |driver| {
                for event in &batch.events {
                    driver.tree_event(&path, id, &consumer, event);
                }
                if !batch.is_last {
                    driver.follow_tree(path, id, consumer, watcher);
                }
            })
        };
        self.start_task(waiting.boxed());
    }

    /// Forwards an event of a recursive watch to its caller, to leases and to data watches.
    fn tree_event(&mut self, path: &ZkPath, id: u64, consumer: &TreeConsumer, event: &NodeEvent) {
        let kind = event.kind;
        let at = ZkPath::new(&event.path);
        if let TreeConsumer::Caller(sender) = consumer {
            // A path that `ZkPath` rejects cannot be in an event, so the change is reported as a gap.
            match &at {
                Ok(at) => sender.changed(Event::new(kind, at.clone())),
                Err(_) => sender.gap(),
            }
        }
        if let (EventKind::Deleted, Ok(at)) = (kind, &at) {
            self.end_leases(at, Loss::Deleted);
        }
        if event.path == path.as_str() {
            self.watches.feed(path, id, kind);
        }
    }

    /// Advances the session's last contact, if `result` is a server's reply to a request that was sent at `sent`.
    pub(super) fn record_contact(&self, sent: Moment, result: &Result<ServerReply>) {
        // The client crate completes an empty multi and rejects bad arguments without asking the server.
        let is_from_server = match result {
            Ok(result) => !matches!(&result.reply, Reply::Multi(replies) if replies.is_empty()),
            Err(err) => !err.is_transient() && err.kind() != ErrorKind::BadArguments,
        };
        // Until the watches are restored, they may not have reported their gaps.
        if is_from_server
            && !self.own_requests.is_restoring()
            && let Some(sender) = self.sessions.sender()
        {
            sender.replied(sent);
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
        self.watches.fire(id, kind);
    }
}

/// The stat of the node that a reply shows, if it exists.
pub(super) fn stat_in(reply: &Reply) -> Option<Stat> {
    match reply {
        Reply::Node(node, _) => Some(node.stat),
        Reply::Children(children, _) => Some(children.stat),
        Reply::Exists(stat, _) => *stat,
        _ => None,
    }
}
