//! The replicator: a background task of `GlobalConn` that copies the primary's changes to a replica.
//!
//! For each replica, the clients elect one process to do this.
//!
//! A round writes a heartbeat on the primary. Its reply follows the events of all earlier changes. The
//! round copies the present state of these nodes, and then moves the position of the replica.
//!
//! The election only avoids double work. A replaced replicator can do no harm, because its batches depend
//! on the version of `applied`. So a silent one is replaced long before its session ends.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::StreamExt as _;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::apply::{CHUNK, Copier};
use super::nodes::{Applied, Beat, Blocked, Heartbeat, json, random};
use super::route::Route;
use super::survey::Member;
use super::{Replicate, Shared, lock, until};
use crate::backoff::Backoff;
use crate::conn::bound::BoundConn;
use crate::conn::{Conn, ConnExt as _};
use crate::deadline::Deadline;
use crate::error::{Error, ErrorKind, if_exists};
use crate::node::{Mode, Version};
use crate::path::ZkPath;
use crate::request::Multi;
use crate::tree::{self, Entries, ScanOptions, Scope, Source, Subtree};
use crate::watch::{TreeEvent, TreeWatch};

/// How often a replicator shows that it works. After three times as long, it is replaced.
const ALIVE: Duration = Duration::from_secs(1);
/// The time between rounds without changes.
const IDLE: Duration = Duration::from_secs(5);
/// The shortest time between comparisons of the whole trees. They take at most 5 % of the time.
const AUDIT: Duration = Duration::from_secs(10);
/// How many changed paths are remembered. If there are more, the tree is scanned for them.
const CHANGES: usize = 100_000;
/// Marks the node of a replicator with [`Replicate::Preferred`].
const PREFERRED: &str = " (follow)";

/// The changes that the next round must copy.
#[derive(Default)]
struct Work {
    paths: BTreeSet<ZkPath>,
    /// Whether events were lost.
    has_gap: bool,
    retries_skipped: bool,
}

/// Collects `Work` for the next round, and wakes the replicator.
#[derive(Default)]
struct Inbox {
    work: Mutex<Work>,
    wake: Notify,
}

impl Inbox {
    fn add(&self, change: impl FnOnce(&mut Work)) {
        let mut work = lock(&self.work);
        change(&mut work);
        if work.paths.len() > CHANGES {
            (work.paths, work.has_gap) = (BTreeSet::new(), true);
        }
        self.wake.notify_one();
    }
}

impl Shared {
    /// Copies changes to the quorum `index` whenever it is a replica and this connection is elected.
    pub(super) async fn replicate(&self, index: usize) {
        match self.options.replicate {
            Replicate::Never => return,
            // A short program that only reads would end before its first round.
            Replicate::IfNeeded => {
                drop(timeout(ALIVE, until(&self.confirmations.written, |it| *it)).await)
            }
            Replicate::Preferred => {}
        }
        let mut backoff = Backoff::new(Duration::from_millis(20), 8 * ALIVE);
        loop {
            let (route, member) = self.next_replica(index).await;
            let mut replicas = self.replicas.subscribe();
            let work = async {
                let Err(err) = self.lead(&route, index, &member, &mut backoff).await;
                let cell = self.options.home.name().to_string();
                crate::reports::send(tracing::Level::INFO, move || {
                    tracing::info!(target: "zkcells::conn::global", cell, quorum = index + 1, reason = %err, "replicator stopped");
                });
                // News about the quorums ends the pause.
                let _ = timeout(backoff.next_delay(), replicas.changed()).await;
            };
            // The work goes on when the primary is sealed, so that a promotion gets its last writes.
            tokio::select! { biased; () = route.session.disconnected() => self.forget(&route), () = work => {} }
        }
    }

    async fn lead(
        &self,
        route: &Route,
        index: usize,
        member: &str,
        backoff: &mut Backoff,
    ) -> Result<Infallible, Error> {
        let primary = BoundConn::new(self.quorum(route.index).clone(), &route.session);
        let (path, host) = (self.options.replicator(member), hostname::get().unwrap_or_default());
        let mark = if self.options.replicate == Replicate::Preferred { PREFERRED } else { "" };
        let name = format!("{}:{}{mark}", host.display(), std::process::id());
        self.campaign(route, index, &path, &name).await?;
        let stay_elected = async {
            let (mut version, replica) = (0, self.quorum(index).session("/").await?);
            // If this process loses the replica, another one may still reach it.
            while timeout(ALIVE, replica.disconnected()).await.is_err() {
                let stat = primary.set(&path, &name, Version::Exact(version)).await?;
                version = if route.session.owns(&stat) { stat.version } else { break };
            }
            Err(self.error(ErrorKind::Revoked, "it was replaced, or has lost the replica"))
        };
        let inbox = Arc::new(Inbox::default());
        let follow = async {
            let (replica, mut heartbeat) = self.verify(route, index, member).await?;
            let mut copier = Copier::new(self, &primary, replica);
            let (top, home) = (&self.options.top, &self.options.home);
            let _watches = tokio::try_join!(
                self.watch(&primary, top, &inbox),
                self.watch(&primary, home, &inbox),
                copier.claim()
            )?;
            inbox.add(|work| (work.has_gap, work.retries_skipped) = (true, true));
            self.round(&mut copier, &inbox, &mut heartbeat).await?;
            backoff.reset();
            let rounds = async {
                loop {
                    // Without changes, a round shows that the replica is up to date.
                    let _ = timeout(IDLE, inbox.wake.notified()).await;
                    // The other events of the same transaction arrive meanwhile.
                    sleep(Duration::from_millis(1)).await;
                    self.round(&mut copier, &inbox, &mut heartbeat).await?;
                }
            };
            tokio::select! { ended = rounds => ended, never = self.audit(route, index, &inbox) => Ok(never) }
        };
        tokio::select! { ended = stay_elected => ended, ended = follow => ended }
    }

    /// Returns when this connection has created the node `path`.
    async fn campaign(
        &self,
        route: &Route,
        index: usize,
        path: &ZkPath,
        name: &str,
    ) -> Result<(), Error> {
        let (primary, mut last_sign) = (self.quorum(route.index), (0, Deadline::now()));
        let take_over = loop {
            let (children, holder) =
                tokio::join!(primary.children_watch(&self.options.home), primary.get(path));
            let Some(holder) = if_exists(holder)? else { break Multi::new() };
            if holder.stat.mzxid != last_sign.0 {
                last_sign = (holder.stat.mzxid, Deadline::now());
            }
            let is_preferred =
                name.ends_with(PREFERRED) && !holder.data.ends_with(PREFERRED.as_bytes());
            if is_preferred
                || route.session.owns(&holder.stat)
                || last_sign.1.elapsed() >= 3 * ALIVE
            {
                break Multi::new().delete(path, Version::Exact(holder.stat.version));
            }
            // The node is read again in either case.
            let _ = timeout(ALIVE * 3 / 2, children?.1).await;
        };
        self.quorum(index).session("/").await?;
        let primary = BoundConn::new(primary.clone(), &route.session);
        primary.multi(take_over.create(path, name, Mode::Ephemeral)).await.map(drop)
    }

    /// Checks that the replica has the history of the primary. Returns it, and the version of its heartbeat.
    async fn verify(
        &self,
        route: &Route,
        index: usize,
        member: &str,
    ) -> Result<(Member, i32), Error> {
        loop {
            let replica = self.read_fresh(index).await?.filter(|it| it.identity.member == member);
            let replica = replica.ok_or_else(|| self.wrong(index, "has lost its identity"))?;
            self.check_replica(&route.identity, &replica)?;
            if replica.identity.term != route.identity.term {
                self.adopt(route, &replica).await?;
                continue;
            }
            let (primary, beat) = (self.quorum(route.index), replica.applied.beat);
            let ((), known) = tokio::try_join!(primary.sync("/"), self.heartbeat(route, member))?;
            let (restored, unchanged) = match known {
                None if beat.id.is_none() => {
                    primary
                        .create(
                            self.options.heartbeat(member),
                            json(&Heartbeat::default()),
                            Mode::Persistent,
                        )
                        .await?;
                    return Ok((replica, 0));
                }
                Some((known, stat))
                    if [None, known.finished.id, Some(known.started)].contains(&beat.id) =>
                {
                    return Ok((replica, stat.version));
                }
                // Another replicator may have gone on since the replica was read.
                Some((_, stat)) if stat.mzxid > beat.zxid => (
                    &replica,
                    Multi::new().check(
                        self.options.applied(),
                        Version::Exact(replica.applied_stat.version),
                    ),
                ),
                _ => (route, Multi::new()),
            };
            self.change(restored, unchanged, |it| it.blocked = Some(Blocked::Restored)).await?;
            return Err(self.wrong(restored.index, "was restored from an old backup"));
        }
    }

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
            match options.noted(&event.path).unwrap_or(event.path) {
                path if options.is_replicated(&path) => inbox.add(|work| work.paths.extend([path])),
                path if path == writes => inbox.wake.notify_one(),
                _ => {}
            }
        });
        Ok(watch)
    }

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
            std::iter::from_fn(|| lock(&inbox.work).paths.pop_first()).take(CHUNK).collect();
        let data = json(&Heartbeat { finished, started: id });
        // The server answers in this order, so the early nodes are newer than the heartbeat.
        let (writes, stat, mut pairs) = tokio::try_join!(
            primary.get(options.writes()),
            primary.set(
                options.heartbeat(&copier.replica.identity.member),
                data,
                Version::Exact(*heartbeat)
            ),
            copier.read(&early),
        )?;
        *heartbeat = stat.version;
        let work = std::mem::take(&mut *lock(&inbox.work));
        let late = Vec::from_iter(work.paths);
        let since = if copier.replica.applied.counters_lag { 0 } else { finished.zxid };
        let mut scans = Vec::from_iter(work.has_gap.then(|| (options.top.clone(), since)));
        if work.retries_skipped {
            scans.extend(copier.skipped.drain(..).map(|path| (path, 0)));
        }
        if scans.is_empty() && late.len() <= CHUNK {
            pairs.extend(copier.read(&late).await?);
        } else {
            pairs.clear();
            copier.copy_many(scans, [early, late].concat()).await?;
            // A scan can miss a node that is deleted or created while it runs.
            let meanwhile = std::mem::take(&mut lock(&inbox.work).paths);
            if lock(&inbox.work).has_gap {
                return Err(
                    self.error(ErrorKind::Contended, "too many nodes changed during a scan")
                );
            }
            copier.copy_many(Vec::new(), Vec::from_iter(meanwhile)).await?;
        }
        let beat =
            Beat { id: Some(id), zxid: stat.mzxid, time: stat.mtime, writes: writes.stat.version };
        let position = (term, writes.stat.mzxid);
        let unfinished = copier.commit(pairs, position, beat).await?;
        let is_ahead = copier.replica.applied.newest > position.1;
        if is_ahead && before == Some(position) {
            // Another tool has written. A new position shows which replicas have that.
            primary.set(options.writes(), "", Version::Any).await?;
        }
        if is_ahead || !unfinished.is_empty() {
            inbox.add(|work| work.paths.extend(unfinished));
        }
        Ok(())
    }

    /// Finds differences that no event reports: access lists set by other tools, and writes to the replica.
    async fn audit(&self, route: &Route, index: usize, inbox: &Inbox) -> Infallible {
        sleep(ALIVE).await;
        loop {
            let (start, trees) = (Deadline::now(), self.trees(route, index, &self.options.top));
            let (source, target) = (Background(trees.0), Background(trees.1));
            let mut differences = tree::diff(&source, &target, Default::default());
            while let Some(found) = differences.next().await {
                let path = found.map(|pair| pair.path).or_else(|err| ZkPath::new(err.path()));
                inbox.add(|work| work.paths.extend(path));
                while lock(&inbox.work).paths.len() > CHANGES / 2 {
                    sleep(ALIVE).await;
                }
            }
            sleep(AUDIT.max(start.elapsed() * 20)).await;
            inbox.add(|work| work.retries_skipped = true);
        }
    }
}

/// A subtree that is read slowly, because the session also has the calls of a client.
struct Background<'a>(Subtree<'a>);

impl Source for Background<'_> {
    fn scope(&self) -> &Scope {
        &self.0.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> Entries<'_> {
        self.0.entries(roots, ScanOptions { is_background: true, ..options })
    }
}
