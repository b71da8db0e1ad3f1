//! The replicator: a background task of `GlobalConn` that copies the primary's changes to a replica.
//!
//! For each replica, the clients elect one process as its replicator.
//!
//! It checks that both have the same history, watches the primary, and runs rounds; see `round`. Beside them, an
//! *audit* compares the whole trees from time to time.
//!
//! The election only avoids duplicate work. A replaced replicator can do no harm, because its batches depend
//! on the version of `applied`. So an unresponsive replicator is replaced long before its session expires.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::StreamExt as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::nodes::{Blocked, Heartbeat, MemberState, json, random};
use super::round::{Copier, Inbox, Rounds};
use super::route::Route;
use super::{Replicate, ReplicatedCell, until};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, Mode, Moment, Multi, Perms, Result, TreeWatch, Version,
    ZkPath, if_exists,
};
use crate::runtime::backoff::Backoff;
use crate::tree::{self, Entries, ScanOptions, Scope, Source, Subtree};

/// How often a replicator rewrites its election node. After three intervals without a write, it is replaced.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two audits of the whole tree. Audits take at most 5 % of the time.
const MIN_AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// The suffix of the election node's data if the replicator has [`Replicate::Preferred`].
const PREFERRED_SUFFIX: &str = " (follow)";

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
    ) -> Result<Infallible> {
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
    fn bound_primary(&self, route: &Route) -> ScopedConn {
        ScopedConn::new(self.ensemble(route.index).clone()).with_session(&route.session)
    }

    /// Rewrites the election node `path` for as long as this process owns it and reaches the replica `index`.
    async fn stay_elected(
        &self,
        route: &Route,
        index: usize,
        path: &ZkPath,
        name: &str,
    ) -> Result<Infallible> {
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
    ) -> Result<Infallible> {
        let primary = self.bound_primary(route);
        let inbox = Arc::new(Inbox::default());
        let (replica, heartbeat) = self.verify(route, index, member).await?;
        let mut copier = Copier::new(&self.options, self.ensemble(index).clone(), replica);
        let (_tree, _metadata, (), is_superuser) = tokio::try_join!(
            self.watch(&primary, &self.options.top, &inbox),
            self.watch(&primary, &self.options.home, &inbox),
            copier.start(),
            self.is_superuser(&primary),
        )?;
        copier.sees_all_nodes = is_superuser;
        let raiser = copier.raiser();
        let mut rounds = Rounds::new(&primary, &inbox, copier, heartbeat);
        let has_ended_round = watch::Sender::new(false);
        let on_end = |copier: &Copier| {
            backoff.reset();
            has_ended_round.send_if_modified(|it| !std::mem::replace(it, true));
            self.confirmations.note_own_round(index, &copier.replica.applied);
        };
        let audit = async {
            until(&has_ended_round, |it| it.then_some(())).await;
            self.audit(route, index, &inbox).await
        };
        tokio::select! {
            biased;
            ended = rounds.run(on_end) => ended,
            ended = raiser.run(&inbox) => ended,
            never = audit => Ok(never),
        }
    }

    /// Whether the session on `primary` may read a node whose ACL lets nobody read it.
    async fn is_superuser(&self, primary: &dyn Conn) -> Result<bool> {
        let path = self.options.home.child(&format!("probe-{:x}", random()));
        let options =
            CreateOptions::from(Mode::Ephemeral).with_acl(vec![Acl::world(Perms::CREATE)]);
        let (created, read, deleted) = tokio::join!(
            primary.create(&path, "", options),
            primary.get(&path),
            primary.delete(&path, Version::Any)
        );
        created.and(deleted).map(|()| read.is_ok())
    }

    /// Waits until the election node `path` is free or may be taken over, and then creates it.
    async fn campaign(&self, route: &Route, index: usize, path: &ZkPath, name: &str) -> Result<()> {
        let primary = self.ensemble(route.index);
        // The holder's last keepalive, and when this process first saw it.
        let mut keepalive_zxid = 0;
        let mut seen_at = Moment::now();
        let take_over = loop {
            let (children, holder) =
                tokio::join!(primary.children_watch(&self.options.home), primary.get(path));
            let Some(holder) = if_exists(holder)? else { break Multi::new() };
            if holder.stat.mzxid != keepalive_zxid {
                keepalive_zxid = holder.stat.mzxid;
                seen_at = Moment::now();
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
    ) -> Result<(MemberState, i32)> {
        loop {
            let replica = self.read_fresh(index).await?.filter(|it| it.identity.member == member);
            let replica =
                replica.ok_or_else(|| self.wrong_ensemble(index, "has lost its identity"))?;
            self.check_replica(&route.identity, index, &replica.identity)?;
            let is_same_term = replica.identity.term == route.identity.term;
            if is_same_term {
                self.check_definition(&replica)?;
            }
            if !is_same_term || replica.identity.needs_scan {
                self.adopt(route, &replica).await?;
                continue;
            }
            let primary = self.ensemble(route.index);
            let beat = replica.applied.beat;
            let ((), known) = tokio::try_join!(primary.sync("/"), self.heartbeat(route, member))?;
            let (restored, unchanged) = match known {
                None if beat.id.is_none() => {
                    let path = self.options.heartbeat(member);
                    primary.create(path, json(&Heartbeat::default()), Mode::Persistent).await?;
                    return Ok((replica, 0));
                }
                Some((known, stat)) if known.knows(&beat) => return Ok((replica, stat.version)),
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
    ) -> Result<TreeWatch> {
        let inbox = inbox.clone();
        let options = self.options.clone();
        let mut watch = primary.watch_tree(top).await?;
        watch.deliver_to(move |event| inbox.receive(&options, event));
        Ok(watch)
    }

    /// Finds differences that no event reports: ACLs set by other tools, and writes to the replica.
    async fn audit(&self, route: &Route, index: usize, inbox: &Inbox) -> Infallible {
        sleep(KEEPALIVE_INTERVAL).await;
        loop {
            let start = Moment::now();
            let (source, target) = self.trees(route.index, index, &self.options.top);
            let source = BackgroundScan(source);
            let target = BackgroundScan(target);
            let mut differences = tree::diff(&source, &target, Default::default());
            while let Some(found) = differences.next().await {
                let path = found.map(|pair| pair.path).or_else(|err| ZkPath::new(err.path()));
                if let Ok(path) = path {
                    inbox.mark(path);
                }
                while inbox.is_half_full() {
                    sleep(KEEPALIVE_INTERVAL).await;
                }
            }
            sleep(MIN_AUDIT_INTERVAL.max(start.elapsed() * 20)).await;
            inbox.retry_skipped();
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
