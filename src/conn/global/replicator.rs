//! The replicator: a background task of `GlobalConn` that copies the primary's changes to a replica.
//!
//! For each replica, the clients elect one process as its replicator.
//!
//! The replicator works in *rounds*. A round first writes a *heartbeat*, a node on the primary. The reply to
//! that write arrives after the watch events of all earlier changes. The round copies the current state of
//! the changed nodes, and then advances the position of the replica. The module `nodes` describes positions,
//! terms, and the metadata nodes `applied`, `writes` and `heartbeat-<member>`.
//!
//! The election only avoids duplicate work. A replaced replicator can do no harm, because its batches depend
//! on the version of `applied`. So an unresponsive replicator is replaced long before its session expires.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::apply::{CHUNK_SIZE, Copier};
use super::nodes::{Applied, Beat, Blocked, Heartbeat, json, random};
use super::route::Route;
use super::topology::MemberState;
use super::{Replicate, ReplicatedCell, until};
use crate::conn::bound::BoundConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Deadline, Error, ErrorKind, Mode, Multi, TreeEvent, TreeWatch, Version, ZkPath, if_exists,
};
use crate::runtime::backoff::Backoff;
use crate::tree::{self, Entries, ScanOptions, Scope, Source, Subtree};

/// How often a replicator rewrites its election node. After three intervals without a write, it is replaced.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between rounds without changes.
pub(super) const IDLE_ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two audits of the whole tree. Audits take at most 5 % of the time.
const MIN_AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// How many changed paths are remembered. If there are more, the tree is scanned for them.
const MAX_CHANGED_PATHS: usize = 100_000;
/// The suffix of the election node's data if the replicator has [`Replicate::Preferred`].
const PREFERRED_SUFFIX: &str = " (follow)";

/// The changes that the next round must copy.
#[derive(Default)]
struct RoundInput {
    paths: BTreeSet<ZkPath>,
    /// Whether events were lost.
    has_gap: bool,
    /// Whether to scan `Copier::skipped` again: the subtrees that earlier rounds could not copy.
    retries_skipped: bool,
}

/// Collects `RoundInput` for the next round, and wakes the replicator.
#[derive(Default)]
struct Inbox {
    work: Mutex<RoundInput>,
    wake: Notify,
}

impl Inbox {
    fn add(&self, change: impl FnOnce(&mut RoundInput)) {
        let mut work = self.work.lock();
        change(&mut work);
        if work.paths.len() > MAX_CHANGED_PATHS {
            work.paths.clear();
            work.has_gap = true;
        }
        self.wake.notify_one();
    }
}

impl ReplicatedCell {
    /// Copies changes to the ensemble `index` whenever it is a replica and this connection is elected.
    pub(super) async fn replicate(&self, index: usize) {
        match self.options.replicate {
            Replicate::Never => return,
            // Starts late, or at the first write: a short program that only reads should not campaign.
            Replicate::IfNeeded => {
                let first_write = until(&self.confirmations.written, |it| *it);
                let _ = timeout(KEEPALIVE_INTERVAL, first_write).await;
            }
            Replicate::Preferred => {}
        }
        let mut backoff = Backoff::new(Duration::from_millis(20), 8 * KEEPALIVE_INTERVAL);
        loop {
            let (route, member) = self.next_replica(index).await;
            let mut replicas = self.replicas.subscribe();
            let work = async {
                let Err(err) = self.run_replicator(&route, index, &member, &mut backoff).await;
                self.report_stop(index, err);
                // A new survey result ends the backoff early.
                let _ = timeout(backoff.next_delay(), replicas.changed()).await;
            };
            // Replication continues when the primary is sealed, so that a promotion gets its last writes.
            tokio::select! {
                biased;
                () = route.session.disconnected() => self.invalidate_route(&route),
                () = work => {}
            }
        }
    }

    /// Logs why the replicator of the replica `index` has stopped.
    fn report_stop(&self, index: usize, err: Error) {
        let cell = self.options.home.name().to_string();
        crate::runtime::reports::send(tracing::Level::INFO, move || {
            tracing::info!(
                target: "zkcells::conn::global",
                cell,
                quorum = index + 1,
                reason = %err,
                "replicator stopped"
            );
        });
    }

    /// Wins the election for the replica `index`, and then runs rounds until an error.
    async fn run_replicator(
        &self,
        route: &Route,
        index: usize,
        member: &str,
        backoff: &mut Backoff,
    ) -> Result<Infallible, Error> {
        let path = self.options.replicator(member);
        let host = hostname::get().unwrap_or_default();
        let suffix =
            if self.options.replicate == Replicate::Preferred { PREFERRED_SUFFIX } else { "" };
        let name = format!("{}:{}{suffix}", host.display(), std::process::id());
        self.campaign(route, index, &path, &name).await?;
        tokio::select! {
            ended = self.stay_elected(route, index, &path, &name) => ended,
            ended = self.copy_changes(route, index, member, backoff) => ended,
        }
    }

    /// Returns the connection to the primary, bound to the session of `route`.
    fn bound_primary(&self, route: &Route) -> BoundConn<Arc<dyn Conn>> {
        BoundConn::new(self.ensemble(route.index).clone(), &route.session)
    }

    /// Rewrites the election node `path` for as long as this process owns it and reaches the replica `index`.
    async fn stay_elected(
        &self,
        route: &Route,
        index: usize,
        path: &ZkPath,
        name: &str,
    ) -> Result<Infallible, Error> {
        let primary = self.bound_primary(route);
        let replica = self.ensemble(index).session("/").await?;
        let mut version = 0;
        // If this process loses the replica, another process may still reach it.
        while timeout(KEEPALIVE_INTERVAL, replica.disconnected()).await.is_err() {
            let stat = primary.set(path, name, Version::Exact(version)).await?;
            if !route.session.owns(&stat) {
                break;
            }
            version = stat.version;
        }
        let why = "the replicator was replaced, or has lost its connection to the replica";
        Err(self.error(ErrorKind::Revoked, why))
    }

    /// Catches the replica `index` up, and then keeps it up to date until an error.
    async fn copy_changes(
        &self,
        route: &Route,
        index: usize,
        member: &str,
        backoff: &mut Backoff,
    ) -> Result<Infallible, Error> {
        let primary = self.bound_primary(route);
        let inbox = Arc::new(Inbox::default());
        let (replica, mut heartbeat) = self.verify(route, index, member).await?;
        let mut copier = Copier::new(self, &primary, replica);
        let _watches = tokio::try_join!(
            self.watch(&primary, &self.options.top, &inbox),
            self.watch(&primary, &self.options.home, &inbox),
            copier.start()
        )?;
        inbox.add(|work| {
            work.has_gap = true;
            work.retries_skipped = true;
        });
        self.round(&mut copier, &inbox, &mut heartbeat).await?;
        backoff.reset();
        tokio::select! {
            ended = self.run_rounds(&mut copier, &inbox, &mut heartbeat) => ended,
            never = self.audit(route, index, &inbox) => Ok(never),
        }
    }

    /// Runs a round after each change, until an error.
    async fn run_rounds(
        &self,
        copier: &mut Copier<'_>,
        inbox: &Inbox,
        heartbeat: &mut i32,
    ) -> Result<Infallible, Error> {
        loop {
            // Without changes, a round shows that the replica is up to date.
            let _ = timeout(IDLE_ROUND_INTERVAL, inbox.wake.notified()).await;
            // The other events of the same transaction arrive meanwhile.
            sleep(Duration::from_millis(1)).await;
            self.round(copier, inbox, heartbeat).await?;
        }
    }

    /// Waits until the election node `path` is free or may be taken over, and then creates it.
    async fn campaign(
        &self,
        route: &Route,
        index: usize,
        path: &ZkPath,
        name: &str,
    ) -> Result<(), Error> {
        let primary = self.ensemble(route.index);
        // The holder's last keepalive, and when this process first saw it.
        let (mut keepalive_zxid, mut seen_at) = (0, Deadline::now());
        let take_over = loop {
            let (children, holder) =
                tokio::join!(primary.children_watch(&self.options.home), primary.get(path));
            let Some(holder) = if_exists(holder)? else { break Multi::new() };
            if holder.stat.mzxid != keepalive_zxid {
                (keepalive_zxid, seen_at) = (holder.stat.mzxid, Deadline::now());
            }
            let is_preferred = name.ends_with(PREFERRED_SUFFIX)
                && !holder.data.ends_with(PREFERRED_SUFFIX.as_bytes());
            if is_preferred
                || route.session.owns(&holder.stat)
                || seen_at.elapsed() >= 3 * KEEPALIVE_INTERVAL
            {
                break Multi::new().delete(path, Version::Exact(holder.stat.version));
            }
            // After an event or the timeout, the loop reads the node again.
            let _ = timeout(KEEPALIVE_INTERVAL * 3 / 2, children?.1).await;
        };
        self.ensemble(index).session("/").await?;
        let primary = self.bound_primary(route);
        primary.multi(take_over.create(path, name, Mode::Ephemeral)).await.map(drop)
    }

    /// Checks that the replica and the primary have the same history, and blocks a restored ensemble.
    ///
    /// Returns the replica and the version of its heartbeat node.
    async fn verify(
        &self,
        route: &Route,
        index: usize,
        member: &str,
    ) -> Result<(MemberState, i32), Error> {
        loop {
            let replica = self.read_fresh(index).await?.filter(|it| it.identity.member == member);
            let replica =
                replica.ok_or_else(|| self.wrong_ensemble(index, "has lost its identity"))?;
            self.check_replica(&route.identity, &replica)?;
            if replica.identity.term != route.identity.term {
                self.adopt(route, &replica).await?;
                continue;
            }
            let (primary, beat) = (self.ensemble(route.index), replica.applied.beat);
            let ((), known) = tokio::try_join!(primary.sync("/"), self.heartbeat(route, member))?;
            let (restored, unchanged) = match known {
                None if beat.id.is_none() => {
                    let path = self.options.heartbeat(member);
                    primary.create(path, json(&Heartbeat::default()), Mode::Persistent).await?;
                    return Ok((replica, 0));
                }
                Some((known, stat))
                    if [None, known.finished.id, Some(known.started)].contains(&beat.id) =>
                {
                    return Ok((replica, stat.version));
                }
                // The replica is older than the heartbeat, so it was restored. The version check fails if
                // another replicator has advanced the replica since it was read.
                Some((_, stat)) if stat.mzxid > beat.zxid => {
                    let version = Version::Exact(replica.applied_stat.version);
                    (&replica, Multi::new().check(self.options.applied(), version))
                }
                // The replica has a round that the primary does not know, so the primary was restored.
                _ => (route, Multi::new()),
            };
            self.update_identity(restored, unchanged, |it| it.blocked = Some(Blocked::Restored))
                .await?;
            return Err(self.wrong_ensemble(restored.index, "was restored from an old backup"));
        }
    }

    /// Watches the subtree `top` on the primary, and adds its changed paths to `inbox`.
    async fn watch(
        &self,
        primary: &dyn Conn,
        top: &ZkPath,
        inbox: &Arc<Inbox>,
    ) -> Result<TreeWatch, Error> {
        let (inbox, options, writes) = (inbox.clone(), self.options.clone(), self.options.writes());
        let mut watch = primary.watch_tree(top).await?;
        watch.deliver_to(move |event| {
            let TreeEvent::Changed(event) = event else {
                return inbox.add(|work| work.has_gap = true);
            };
            match options.path_of_note(&event.path).unwrap_or(event.path) {
                path if options.is_replicated(&path) => inbox.add(|work| work.paths.extend([path])),
                path if path == writes => inbox.wake.notify_one(),
                _ => {}
            }
        });
        Ok(watch)
    }

    /// Runs one replication round. `heartbeat` is the version of the heartbeat node.
    async fn round(
        &self,
        copier: &mut Copier<'_>,
        inbox: &Inbox,
        heartbeat: &mut i32,
    ) -> Result<(), Error> {
        let (primary, options, id) = (copier.primary, &self.options, random());
        let Applied { position: before, term, beat: finished, .. } = copier.replica.applied;
        // This round covers all earlier wake-ups.
        futures::FutureExt::now_or_never(inbox.wake.notified());
        let early: Vec<_> =
            std::iter::from_fn(|| inbox.work.lock().paths.pop_first()).take(CHUNK_SIZE).collect();
        let heartbeat_path = options.heartbeat(&copier.replica.identity.member);
        let data = json(&Heartbeat { finished, started: id });
        // `early` has paths that changed before this round; `late` gets the rest after the heartbeat's reply.
        // The server processes them in this order, so `early` is read after the heartbeat is written.
        let (writes, stat, mut pairs) = tokio::try_join!(
            primary.get(options.writes()),
            primary.set(heartbeat_path, data, Version::Exact(*heartbeat)),
            copier.read(&early),
        )?;
        *heartbeat = stat.version;
        let work = std::mem::take(&mut *inbox.work.lock());
        let late = Vec::from_iter(work.paths);
        let since = if copier.replica.applied.counters_lag { 0 } else { finished.zxid };
        let mut scans = Vec::from_iter(work.has_gap.then(|| (options.top.clone(), since)));
        if work.retries_skipped {
            scans.extend(copier.skipped.drain(..).map(|path| (path, 0)));
        }
        if scans.is_empty() && late.len() <= CHUNK_SIZE {
            pairs.extend(copier.read(&late).await?);
        } else {
            pairs.clear();
            copier.copy_many(scans, [early, late].concat()).await?;
            // A scan can miss a node that is deleted or created while it runs.
            let meanwhile = std::mem::take(&mut inbox.work.lock().paths);
            if inbox.work.lock().has_gap {
                let why = "too many nodes changed during a scan";
                return Err(self.error(ErrorKind::Contended, why));
            }
            copier.copy_many(Vec::new(), Vec::from_iter(meanwhile)).await?;
        }
        let beat =
            Beat { id: Some(id), zxid: stat.mzxid, time: stat.mtime, writes: writes.stat.version };
        let position = (term, writes.stat.mzxid);
        let unfinished = copier.commit(pairs, position, beat).await?;
        let is_ahead = copier.replica.applied.newest > position.1;
        if is_ahead && before == Some(position) {
            // A client without `GlobalConn` has written. Setting `writes` gives that change a position.
            primary.set(options.writes(), "", Version::Any).await?;
        }
        if is_ahead || !unfinished.is_empty() {
            inbox.add(|work| work.paths.extend(unfinished));
        }
        Ok(())
    }

    /// Finds differences that no event reports: ACLs set by other tools, and writes to the replica.
    async fn audit(&self, route: &Route, index: usize, inbox: &Inbox) -> Infallible {
        sleep(KEEPALIVE_INTERVAL).await;
        loop {
            let start = Deadline::now();
            let (source, target) = self.trees(route.index, index, &self.options.top);
            let (source, target) = (BackgroundScan(source), BackgroundScan(target));
            let mut differences = tree::diff(&source, &target, Default::default());
            while let Some(found) = differences.next().await {
                let path = found.map(|pair| pair.path).or_else(|err| ZkPath::new(err.path()));
                inbox.add(|work| work.paths.extend(path));
                while inbox.work.lock().paths.len() > MAX_CHANGED_PATHS / 2 {
                    sleep(KEEPALIVE_INTERVAL).await;
                }
            }
            sleep(MIN_AUDIT_INTERVAL.max(start.elapsed() * 20)).await;
            inbox.add(|work| work.retries_skipped = true);
        }
    }
}

/// A subtree that is scanned slowly, so that the audit does not delay application calls in the same session.
struct BackgroundScan<'a>(Subtree<'a>);

impl Source for BackgroundScan<'_> {
    fn scope(&self) -> &Scope {
        &self.0.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> Entries<'_> {
        self.0.entries(roots, ScanOptions { is_background: true, ..options })
    }
}
