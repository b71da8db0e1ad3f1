//! Delays the reply to a `GlobalConn` write until enough replicas have applied the write.
//!
//! One observer per replica reads its position (the last applied write) for all waiting writes.
//!
//! A restored primary reuses old zxids, so a position from before the restore would seem to include new writes. Such
//! a primary gets no more heartbeats. So on each new route, a position counts only up to the replica's heartbeat,
//! until the observer has seen that heartbeat change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::nodes::{Applied, Position, Term, parse};
use super::route::Route;
use super::{ReplicatedCell, reason, until};
use crate::conn::ConnExt as _;
use crate::model::{ErrorKind, Moment, Result, ZkPath};
use crate::runtime::background::{or_pending, sleep};

/// How long `close` waits for replicas to get the last write.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The channels between waiting writes and the observers of the replicas.
#[derive(Default)]
pub(super) struct Confirmations {
    /// The newest write of this connection.
    pub(super) written: watch::Sender<Option<Position>>,
    /// Has a receiver for each write that `close` waits for.
    pub(super) in_progress: watch::Sender<()>,
    /// The newest write that a caller has waited for. Observers read until their replica has it.
    awaited: watch::Sender<Option<Position>>,
    /// The progress of each replica on the current route, by ensemble index.
    seen: watch::Sender<BTreeMap<usize, ReplicaProgress>>,
}

/// The progress of one replica.
#[derive(Default)]
struct ReplicaProgress {
    position: Option<Position>,
    skipped: Vec<ZkPath>,
}

/// What an observer knows about the heartbeat of its replica on one route.
#[derive(Clone, Copy)]
enum HeartbeatState {
    Unread,
    /// It has had this zxid in all reads.
    Unchanged(Option<i64>),
    Changed,
}

impl Confirmations {
    /// Forgets what was seen on an earlier route.
    pub(super) fn reset(&self) {
        self.seen.send_modify(BTreeMap::clear);
    }

    /// Notes a round of this connection's replicator, which has checked the history of the replica `index`.
    pub(super) fn note_own_round(&self, index: usize, applied: &Applied) {
        let progress =
            ReplicaProgress { position: applied.position, skipped: applied.skipped.clone() };
        self.seen.send_modify(|seen| advance(seen, index, progress));
    }
}

/// Stores `progress` for the replica `index`, unless a later one is known.
fn advance(seen: &mut BTreeMap<usize, ReplicaProgress>, index: usize, progress: ReplicaProgress) {
    let known = seen.entry(index).or_default();
    if progress.position >= known.position {
        *known = progress;
    }
}

impl ReplicatedCell {
    /// Waits until `enough` accepts the list of replicas that have the write to `paths` at `position`.
    pub(super) async fn wait_for(
        &self,
        position: Position,
        paths: &[ZkPath],
        enough: impl Fn(&[usize]) -> bool,
        deadline: Moment,
    ) -> Result<()> {
        let Confirmations { written, awaited, seen, .. } = &self.confirmations;
        written.send_modify(|newest| *newest = Some(position).max(*newest));
        // `close` waits for `written` in any case. `awaited` stays as it is, so that the observers stay idle.
        if enough(&[]) {
            return Ok(());
        }
        awaited.send_modify(|newest| *newest = Some(position).max(*newest));
        // A position in a later term proves nothing, because the promotion may have lost the write.
        let reached = |it: &ReplicaProgress| {
            it.position.is_some_and(|at| at.0 == position.0 && at >= position)
        };
        let skipped = |it: &ReplicaProgress| {
            it.skipped.iter().find(|top| paths.iter().any(|path| path.is_in(top))).cloned()
        };
        let has = |it: &ReplicaProgress| reached(it) && skipped(it).is_none();
        let confirmed = until(seen, |seen| {
            let have: Vec<_> =
                seen.iter().filter(|(_, it)| has(it)).map(|(index, _)| *index).collect();
            enough(&have).then_some(())
        });
        tokio::select! {
            biased;
            () = confirmed => return Ok(()),
            () = self.term_ended(position.0) => {
                let why = "the primary was replaced before replicas confirmed it";
                return Err(self.error(ErrorKind::OutcomeUnknown, why));
            }
            () = sleep(deadline.remaining()) => {}
            () = self.stopped() => {}
        }
        // The write is not confirmed. The rest finds the reason for each replica that lacks it.
        let Some(primary) = self.route.borrow().clone() else {
            return Err(self.error(ErrorKind::NotReplicated, "the primary is no longer available"));
        };
        let replicas = self.replicas.borrow().clone();
        let seen = seen.borrow();
        let lacking = (0..)
            .zip(replicas)
            .filter(|(index, _)| *index != primary.index && !seen.get(index).is_some_and(has));
        let reasons =
            lacking.map(|(index, replica)| match (replica, seen.get(&index).and_then(skipped)) {
                (Err(err), _) => reason(&err),
                (_, Some(path)) => self.skipped_message(index, &[path]),
                _ => {
                    format!("ensemble {} has not caught up; see the replication status", index + 1)
                }
            });
        Err(self.error(ErrorKind::NotReplicated, reasons.collect::<Vec<_>>().join("; ")))
    }

    /// Waits until the verified primary has a term other than `term`.
    pub(super) async fn term_ended(&self, term: Term) {
        let is_other = |route: &Arc<Route>| route.identity.term != term;
        until(&self.route, |now| now.as_ref().is_some_and(is_other).then_some(())).await;
    }

    pub(super) fn skipped_message(&self, index: usize, paths: &[ZkPath]) -> String {
        let paths = super::nodes::list(paths);
        format!(
            "the replicator cannot copy {paths} to ensemble {}; \
             run a replicator with all permissions",
            index + 1
        )
    }

    /// Waits until all writes have returned, and the reachable replicas have them.
    pub(super) async fn finish_writes(&self) {
        let deadline = Moment::after(CLOSE_TIMEOUT);
        tokio::select! {
            // Each of these writes has a deadline.
            () = self.confirmations.in_progress.closed() => {}
            () = self.any_down_after(CLOSE_TIMEOUT) => {}
        }
        let written = *self.confirmations.written.borrow();
        let replicas = self.replicas.borrow().iter().flatten().count();
        if let Some(position) = written {
            // The connection closes in any case.
            let _ = self.wait_for(position, &[], |have| have.len() >= replicas, deadline).await;
        }
    }

    /// Waits for `delay`, and then until the primary or a replica is unusable.
    async fn any_down_after(&self, delay: Duration) {
        sleep(delay).await;
        let is_any_down = |all: &Vec<Result<_, _>>| {
            // The primary has an entry too, which is never a valid replica.
            all.iter().flatten().count() + 1 < all.len() || self.route.borrow().is_none()
        };
        until(&self.replicas, |all| is_any_down(all).then_some(())).await;
    }

    /// Waits until the ensemble `index` is a valid replica. Returns the primary and the member id.
    pub(super) async fn next_replica(&self, index: usize) -> (Arc<Route>, String) {
        loop {
            let route = self.next_route().await;
            let member = until(&self.replicas, |all| {
                all.get(index)?.clone().ok().filter(|_| route.index != index)
            });
            tokio::select! {
                biased;
                () = self.route_lost(&route) => {}
                member = member => return (route, member),
            }
        }
    }

    /// Reads the position of the replica `index` whenever a write waits for it.
    pub(super) async fn observe(&self, index: usize) {
        // A connection that never waits for a write causes no reads here.
        until(&self.confirmations.awaited, |it| *it).await;
        loop {
            let (route, member) = self.next_replica(index).await;
            tokio::select! {
                biased;
                () = self.route_lost(&route) => {}
                // The survey reports what is wrong with the replica.
                _ = self.observe_on(&route, index, &member) => sleep(Duration::from_millis(100)).await,
            }
        }
    }

    /// Publishes the position of the replica `index` for as long as it is the valid replica `member`.
    async fn observe_on(&self, route: &Arc<Route>, index: usize, member: &str) -> Result<()> {
        let Confirmations { awaited, seen, .. } = &self.confirmations;
        let term = route.identity.term;
        let mut heartbeat = HeartbeatState::Unread;
        loop {
            let is_behind = |awaited: &Option<Position>| {
                let seen = seen.borrow();
                // A later round can copy a skipped subtree without moving the position, so reading continues.
                let has = |it: &ReplicaProgress| it.position >= *awaited && it.skipped.is_empty();
                (!seen.get(&index).is_some_and(has)).then_some(())
            };
            until(awaited, is_behind).await;
            if self.next_replica(index).await.1 != member {
                return Ok(());
            }
            let beat = match heartbeat {
                HeartbeatState::Changed => None,
                _ => Some(self.ensemble(route.index).exists_watch(self.options.heartbeat(member))),
            };
            let (node, next_batch) = self.ensemble(index).get_watch(self.options.applied()).await?;
            let Applied { position, skipped, .. } = parse(&self.options.home, &node.data)?;
            let applied = position.filter(|(of, _)| *of == term);
            let mut position = applied;
            let mut next_beat = None;
            if let Some(beat) = beat {
                let (stat, watch) = beat.await?;
                let zxid = stat.map(|stat| stat.mzxid);
                heartbeat = match heartbeat {
                    HeartbeatState::Unchanged(first) if first != zxid => HeartbeatState::Changed,
                    _ => HeartbeatState::Unchanged(zxid),
                };
                // The primary may have been restored, so a position beyond its heartbeat may be from before that.
                position = applied.min(zxid.map(|zxid| (term, zxid)));
                next_beat = (position < applied).then_some(watch);
            }
            seen.send_modify(|seen| {
                // `reset` follows each change of the route.
                if self.is_current(route) {
                    advance(seen, index, ReplicaProgress { position, skipped });
                }
            });
            // A round writes its heartbeat before its batch, so it is usually enough to wait for the batch.
            tokio::select! {
                _ = next_batch => {}
                _ = or_pending(next_beat) => {}
            }
        }
    }
}
