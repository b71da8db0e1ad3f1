//! Delays the reply to a `GlobalConn` write until enough replicas have applied the write.
//!
//! One observer per replica reads its position (the last applied write) for all waiting writes.
//!
//! A replica has a write if its position and its heartbeat on the primary are both at least that write.
//! The position alone is not enough, because a restored primary reuses old zxids. Such a primary
//! gets no more heartbeats, so the observer reads both values after the write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::nodes::{Applied, Position, Term, parse};
use super::route::Route;
use super::{ReplicatedCell, reason, until};
use crate::conn::ConnExt as _;
use crate::model::{ErrorKind, Moment, Result, ZkPath};
use crate::runtime::background::sleep;

/// How long `close` waits for replicas to get the last write.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The channels between waiting writes and the observers of the replicas.
#[derive(Default)]
pub(super) struct Confirmations {
    /// The newest write of this connection.
    pub(super) written: watch::Sender<Option<Position>>,
    /// Has a receiver for each write that needs confirmation and has not returned yet.
    pub(super) in_progress: watch::Sender<()>,
    /// The number of `wait_for` calls that had to wait. Each one makes the observers read again.
    waits: watch::Sender<u64>,
    /// The progress of each replica, by ensemble index.
    seen: watch::Sender<BTreeMap<usize, ReplicaProgress>>,
}

/// The progress of one replica, as its observer last read it.
struct ReplicaProgress {
    /// The value of `Confirmations::waits` before the read. Later waits must not rely on this read.
    waits: u64,
    position: Option<Position>,
    skipped: Vec<ZkPath>,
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
        let Confirmations { written, waits, seen, .. } = &self.confirmations;
        written.send_modify(|newest| *newest = Some(position).max(*newest));
        if enough(&[]) {
            return Ok(());
        }
        let mut number = 0;
        waits.send_modify(|waits| {
            *waits += 1;
            number = *waits;
        });
        let reached = |it: &ReplicaProgress| {
            it.waits >= number && it.position.is_some_and(|at| at.0 == position.0 && at >= position)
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
        let Some(primary) = self.route.borrow().clone() else {
            return Err(self.error(ErrorKind::NotReplicated, "the primary is no longer available"));
        };
        let replicas = self.replicas.borrow().clone();
        let seen = seen.borrow();
        let lacking = (0..)
            .zip(replicas)
            .filter(|(index, _)| *index != primary.index && !seen.get(index).is_some_and(has));
        let name = self.name();
        let reasons =
            lacking.map(|(index, replica)| match (replica, seen.get(&index).and_then(skipped)) {
                (Err(err), _) => reason(&err),
                (_, Some(path)) => self.skipped_message(index, &path),
                _ => {
                    format!(
                        "ensemble {} has not caught up; see `zk global status {name}`",
                        index + 1
                    )
                }
            });
        Err(self.error(ErrorKind::NotReplicated, reasons.collect::<Vec<_>>().join("; ")))
    }

    /// Waits until the verified primary has a term other than `term`.
    pub(super) async fn term_ended(&self, term: Term) {
        let is_other = |route: &Arc<Route>| route.identity.term != term;
        until(&self.route, |now| now.as_ref().is_some_and(is_other).then_some(())).await;
    }

    pub(super) fn skipped_message(&self, index: usize, path: &ZkPath) -> String {
        let name = self.name();
        format!(
            "the replicator cannot copy {path} to ensemble {}; \
             run `zk global follow {name}` with all permissions",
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
        until(&self.confirmations.waits, |waits| (*waits > 0).then_some(())).await;
        loop {
            let (route, member) = self.next_replica(index).await;
            tokio::select! {
                () = self.route_lost(&route) => {}
                observed = self.observe_once(&route, index, &member) => {
                    // The survey reports what is wrong with the replica.
                    if observed.is_err() {
                        sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
    }

    /// Publishes the position of the replica `index`, and waits until a reread is due.
    async fn observe_once(&self, route: &Route, index: usize, member: &str) -> Result<()> {
        let Confirmations { written, waits, seen, .. } = &self.confirmations;
        let before = *waits.borrow();
        let wanted = *written.borrow();
        let ((beat, next_beat), (applied, next_batch)) = tokio::try_join!(
            self.ensemble(route.index).exists_watch(self.options.heartbeat(member)),
            self.ensemble(index).get_watch(self.options.applied()),
        )?;
        let Applied { position: applied, skipped, .. } = parse(&self.options.home, &applied.data)?;
        let beat = beat.map(|stat| (route.identity.term, stat.mzxid));
        let position = applied.filter(|(term, _)| *term == route.identity.term).min(beat);
        let lacks_writes = applied < wanted || !skipped.is_empty();
        seen.send_modify(|seen| {
            seen.insert(index, ReplicaProgress { waits: before, position, skipped });
        });
        tokio::select! {
            // A round writes its heartbeat before its batch, so it is usually enough to wait for the batch.
            _ = next_batch, if lacks_writes => {}
            _ = next_beat, if beat < applied => {}
            () = until(waits, |now| (*now > before).then_some(())) => {}
        }
        Ok(())
    }
}
