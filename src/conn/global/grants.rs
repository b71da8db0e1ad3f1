//! The leases of a replicated cell. No two primaries have valid leases at the same time.
//!
//! 1. A lease expires `max_lease` after the start of its last *renewal*: a term check, together with a committed check
//!    that the primary is not sealed. A promotion seals one of these ensembles, so each renewal that succeeds has begun
//!    before the last seal.
//! 2. A session gets its first lease only after it has created a node in `holders-<term>` on the primary.
//! 3. A new primary lacks that directory, which is its *grace period*. Any client creates it when it has known the new
//!    term for `max_lease`. So the period ends even if the promoting process dies, once another client has run
//!    for that long. Clocks need not be in sync.
//! 4. A client creates it earlier when the directory of the previous term is empty. That primary is sealed, so it gets
//!    no new holders. If it lacks the directory, its own grace period had not ended, and the full wait is needed.
//!
//! ```text
//!  old primary   ── renewal ──── seal ── holder's session ends ──▶
//!                   └────────────── max_lease ──────────────┘
//!  new primary                    └─ identity ─ grace period ─┴─ grants ──▶
//!                                    ends with the old holders, or after max_lease
//! ```

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, join3};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tracing::{Level, warn};

use super::nodes::Term;
use super::route::Route;
use super::witness::Purpose;
use super::{ReplicatedCell, THREAD, reason, until};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Error, ErrorKind, LeaseLimit, Loss, Mode, Moment, Multi, Op, Reply, Request, Result, Version,
    ZkPath,
};
use crate::runtime::background::sleep;
use crate::runtime::reports;
use crate::tree;

/// How often leases are renewed within `max_lease`.
const RENEWALS_PER_LEASE: u32 = 6;
/// The pause after a failure, and the longest sleep before a deadline. Timers stop while the machine is suspended.
const INTERVAL: Duration = Duration::from_millis(250);

/// The channels between grants and the background task that renews leases.
#[derive(Default)]
pub(super) struct Grants {
    /// The last term whose grace period has ended.
    open_term: watch::Sender<Option<Term>>,
    /// The last session that has registered as a holder.
    holder: watch::Sender<Option<Holder>>,
    /// The ensemble index and the id of the last session that `end_session` has ended. It gets no new limit.
    ended: Mutex<Option<(usize, i64)>>,
    /// Has a receiver for each grant that is under way.
    waiting: watch::Sender<()>,
    /// Signals that a grant has begun.
    wanted: Notify,
    /// Why the last attempt to end the grace period or to renew has failed.
    problem: Mutex<Option<Error>>,
    /// Whether `close` was called. The cell stops later, when its last writes are confirmed.
    is_closing: watch::Sender<bool>,
}

/// A session that has a node in the directory of holders.
#[derive(Clone)]
struct Holder {
    term: Term,
    session: i64,
    /// The deadline of all its leases. A renewal replaces a limit that has expired.
    limit: Arc<LeaseLimit>,
}

impl Holder {
    /// Returns the limit if this is the session of `route`.
    fn limit_on(&self, route: &Route) -> Option<Arc<LeaseLimit>> {
        let is_same = (self.term, self.session) == (route.identity.term, route.session.id());
        is_same.then(|| self.limit.clone())
    }
}

impl Grants {
    /// Ends all leases, because the connection is closed.
    pub(super) fn stop(&self) {
        // Excludes a renewal that is about to store a new limit.
        let _ended = self.ended.lock();
        if let Some(holder) = &*self.holder.borrow() {
            holder.limit.lose(Loss::SessionEnded);
        }
        self.is_closing.send_replace(true);
    }

    fn limit_on(&self, route: &Route) -> Option<Arc<LeaseLimit>> {
        self.holder.borrow().as_ref()?.limit_on(route)
    }
}

// Grants.
impl ReplicatedCell {
    /// Waits until the primary's `reply` may be used. A lease is limited to `max_lease`.
    ///
    /// Fails with `NotSent` at `deadline`, and with `WrongEnsemble` if the primary was replaced.
    pub(super) async fn grant(
        &self,
        route: &Route,
        reply: Reply,
        deadline: Moment,
    ) -> Result<Reply> {
        // Keeps the renewals going until the lease does that.
        let _waiting = self.grants.waiting.subscribe();
        self.grants.wanted.notify_one();
        let checked = async {
            self.check_term(route, Purpose::Grant, deadline).await?;
            self.fresh_limit(route, deadline).await
        };
        let limit = self.unless_replaced(route, checked).await?;
        Ok(match reply {
            Reply::Lease(lease) => Reply::Lease(lease.within(limit)),
            other => other,
        })
    }

    /// Waits until the session of `route` has a limit of which at least half is left.
    async fn fresh_limit(&self, route: &Route, deadline: Moment) -> Result<Arc<LeaseLimit>> {
        let is_fresh = |limit: &Arc<LeaseLimit>| {
            limit.loss().is_none() && limit.until().remaining() >= route.identity.max_lease / 2
        };
        let fresh = until(&self.grants.holder, |it| it.as_ref()?.limit_on(route).filter(is_fresh));
        tokio::select! {
            biased;
            limit = fresh => Ok(limit),
            _ = route.session.lost() => Err(ErrorKind::SessionExpired.into()),
            () = self.stopped() => Err(ErrorKind::Closed.into()),
            () = sleep(deadline.remaining()) => Err(self.no_grant_error(route)),
        }
    }

    /// Waits until the grace period of `route`, or of a later term, has ended.
    pub(super) async fn wait_for_grace(&self, route: &Route, deadline: Moment) -> Result<()> {
        let has_ended = |open: &Option<Term>| (*open >= Some(route.identity.term)).then_some(());
        tokio::select! {
            biased;
            () = until(&self.grants.open_term, has_ended) => Ok(()),
            () = self.stopped() => Err(self.error(ErrorKind::Closed, "during the grace period")),
            () = sleep(deadline.remaining()) => Err(self.no_grant_error(route)),
        }
    }

    fn no_grant_error(&self, route: &Route) -> Error {
        let why = match &*self.grants.problem.lock() {
            Some(problem) => reason(problem),
            None if *self.grants.open_term.borrow() == Some(route.identity.term) => {
                "the ensembles have not confirmed the primary in time".into()
            }
            None => format!(
                "no lock is granted for up to {} after a promotion; if this lasts, run a replicator",
                humantime::format_duration(route.identity.grace)
            ),
        };
        self.error(ErrorKind::NotSent, why)
    }
}

// The background task.
impl ReplicatedCell {
    /// Ends the grace period of each term, and renews and expires the leases of this connection.
    ///
    /// It also reads the replicas for term checks, so that a replicator cannot delay them.
    pub(super) async fn keep_leases(self: Arc<Self>) {
        let reads = join_all((0..self.ensembles.len()).map(|index| self.read_for_checks(index)));
        tokio::select! {
            biased;
            () = self.stopped() => {}
            _ = join3(self.follow_routes(), self.expire_leases(), reads) => {}
        }
        self.grants.stop();
    }

    async fn follow_routes(&self) {
        // The current term, and when it was first seen.
        let mut known = None;
        loop {
            let route = self.next_route().await;
            let term = route.identity.term;
            known = known.filter(|(known, _)| *known == term);
            let (_, since) = *known.get_or_insert((term, Moment::now()));
            let retries = async {
                self.grants.problem.lock().take();
                loop {
                    let Err(err) = self.keep_leases_on(&route, since).await;
                    *self.grants.problem.lock() = Some(err);
                    sleep(INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = self.route_lost(&route) => {}
                () = retries => {}
            }
        }
    }

    /// Waits out the grace period, which began before `since`, and then renews while there are leases.
    async fn keep_leases_on(&self, route: &Route, since: Moment) -> Result<Infallible> {
        if route.identity.sealed.is_some() {
            return Err(self.sealed_error(route.index));
        }
        let grants = &self.grants;
        let primary =
            ScopedConn::new(self.ensemble(route.index).clone()).with_session(&route.session);
        self.end_grace(&primary, route, since).await?;
        grants.open_term.send_replace(Some(route.identity.term));
        let max_lease = route.identity.max_lease;
        loop {
            let limit = grants.limit_on(route);
            if let Some(limit) = &limit {
                let due = limit.until().minus(max_lease - max_lease / RENEWALS_PER_LEASE);
                sleep(due.remaining().min(max_lease / RENEWALS_PER_LEASE)).await;
            }
            // A grant holds the limit before it stops waiting, so this order misses none.
            while grants.waiting.receiver_count() == 0
                && !limit.as_ref().is_some_and(|it| it.is_held() && it.loss().is_none())
            {
                grants.wanted.notified().await;
            }
            self.renew(&primary, route, limit).await?;
            grants.problem.lock().take();
        }
    }

    /// Renews `limit`. Without one, also registers the session as a holder.
    async fn renew(
        &self,
        primary: &dyn Conn,
        route: &Route,
        limit: Option<Arc<LeaseLimit>>,
    ) -> Result<()> {
        let max_lease = route.identity.max_lease;
        let start = Moment::now();
        let is_unsealed = async {
            let check = || Multi::new().check(&self.options.home, route.version);
            if limit.is_none() {
                let register = check().create(self.holder_path(route, ""), "", Mode::Ephemeral);
                match primary.multi(register).await {
                    // An earlier attempt has created it.
                    Err(err) if err.kind() == ErrorKind::NodeExists => {}
                    registered => return registered,
                }
            }
            primary.multi(check()).await
        };
        let checked = self.check_term(route, Purpose::Grant, start.plus(max_lease / 2));
        tokio::try_join!(is_unsealed, checked)?;
        // If the session is being ended, it leaves the directory of holders, and a new primary would not wait for it.
        // `ended` stays locked until the new limit is stored, so `stop` and `end_session` either find it or prevent it.
        let ended = self.grants.ended.lock();
        if *self.grants.is_closing.borrow() {
            return Err(self.error(ErrorKind::Closed, "during a renewal"));
        }
        if *ended == Some((route.index, route.session.id())) {
            return Err(self.error(ErrorKind::WrongEnsemble, "the primary was replaced"));
        }
        // The clock of the client that ends the grace period may run a little faster.
        let duration = max_lease - max_lease / 1000;
        let limit = match limit {
            Some(limit) if limit.renew(start, duration) => limit,
            _ => LeaseLimit::new(start, duration),
        };
        let holder = Holder { term: route.identity.term, session: route.session.id(), limit };
        let old = self.grants.holder.send_replace(Some(holder.clone()));
        if let Some(old) = old.filter(|old| !Arc::ptr_eq(&old.limit, &holder.limit)) {
            old.limit.lose(old.limit.loss().unwrap_or(Loss::SessionEnded));
        }
        Ok(())
    }

    /// Wakes the holders of leases whose limit has passed.
    async fn expire_leases(&self) {
        let mut holders = self.grants.holder.subscribe();
        // The channel stays open while `self` is borrowed.
        while holders.changed().await.is_ok() {
            let limit = || Some(self.grants.holder.borrow().as_ref()?.limit.clone());
            while let Some(limit) = limit() {
                if let Some(why) = limit.loss() {
                    // The holders may release as soon as they are woken.
                    let is_held = limit.is_held();
                    if limit.lose(why) && is_held {
                        self.report_expiry();
                    }
                    break;
                }
                sleep(limit.until().remaining().min(INTERVAL)).await;
            }
        }
    }

    /// Logs on another thread, because a blocked logger must not stop the renewals of other cells.
    fn report_expiry(&self) {
        let cell = self.name().to_owned();
        reports::send(Level::WARN, move || {
            warn!(target: "zkcells::conn::global", cell,
                "leases lost, because too few ensembles have confirmed the primary within max_lease");
        });
    }

    fn holder_path(&self, route: &Route, suffix: &str) -> ZkPath {
        let name = format!("{:x}{suffix}", route.session.id());
        self.options.holders(route.identity.term).child(&name)
    }
}

// The grace period.
impl ReplicatedCell {
    /// Waits until the `primary` has the directory of holders. Creates it when no older lease can be valid.
    async fn end_grace(&self, primary: &dyn Conn, route: &Route, since: Moment) -> Result<()> {
        let term = route.identity.term;
        let holders = self.options.holders(term);
        if primary.exists(&holders).await?.is_some() {
            return Ok(());
        }
        self.grants.problem.lock().take();
        let created_by_other = async {
            while let (None, changed) = primary.exists_watch(&holders).await? {
                changed.await;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            created = created_by_other => return created,
            () = self.old_holders_gone(route) => {}
            () = sleep(since.plus(route.identity.grace).remaining()) => {}
        }
        match primary.create(&holders, "", Mode::Persistent).await {
            Err(err) if err.kind() == ErrorKind::NodeExists => return Ok(()),
            created => created?,
        };
        // Leftovers do no harm, and the next promotion of this ensemble tries again.
        let _ = self.remove_old_holders(primary, term).await;
        Ok(())
    }

    /// Deletes the directories of the terms before `term`, in which this ensemble was the primary, too.
    async fn remove_old_holders(&self, primary: &dyn Conn, term: Term) -> Result<()> {
        let names = primary.children(&self.options.home).await?.names;
        for old in names.iter().filter_map(|it| Term::of_holders(it)).filter(|old| *old < term) {
            tree::remove_all(primary, self.options.holders(old)).await?;
        }
        Ok(())
    }

    /// Waits until the previous primary has no holders. Never returns if that cannot be known.
    async fn old_holders_gone(&self, route: &Route) {
        if let Some((member, term)) = &route.identity.predecessor {
            loop {
                match self.watch_old_holders(route, member, *term).await {
                    Ok(()) => return,
                    Err(err) if err.is_transient() => sleep(INTERVAL).await,
                    Err(_) => break,
                }
            }
        }
        std::future::pending().await
    }

    /// Waits until the directory of `term` on `member` is empty. Fails with `NoNode` if it is missing.
    async fn watch_old_holders(&self, route: &Route, member: &str, term: Term) -> Result<()> {
        let index = until(&self.replicas, |all| {
            let replica = all.iter().position(|id| id.as_ref().is_ok_and(|id| id == member));
            replica.or((route.identity.member == member).then_some(route.index))
        });
        let index = index.await;
        // A server that shows this promotion has all holders: they have registered before the seal.
        let old = self.read_fresh(index).await?.filter(|old| {
            old.identity.member == member
                && old.identity.sealed.unwrap_or(old.identity.term) == route.identity.term
        });
        let old = old.ok_or(ErrorKind::WrongEnsemble)?;
        let conn = ScopedConn::new(self.ensemble(index).clone()).with_session(&old.session);
        loop {
            let (holders, changed) = conn.children_watch(self.options.holders(term)).await?;
            if holders.names.is_empty() {
                return Ok(());
            }
            changed.await;
        }
    }
}

// The end of a term.
impl ReplicatedCell {
    /// Ends the leases, watches and ephemeral nodes on a replaced primary, so that their owners start again.
    pub(super) fn end_session(self: &Arc<Self>, old: &Route) {
        *self.grants.ended.lock() = Some((old.index, old.session.id()));
        let limit = self.grants.limit_on(old);
        let is_first = limit.as_ref().is_some_and(|limit| limit.lose(Loss::SessionEnded));
        let Some(limit) = limit.filter(|limit| limit.is_held() && !limit.until().is_past()) else {
            return self.close_session(old);
        };
        if is_first {
            let in_progress = self.confirmations.in_progress.subscribe();
            let stopping = self.clone().stop_holding(old.clone(), limit, in_progress);
            // The thread runs, because this is called on it.
            let _ = THREAD.spawn(stopping);
        }
    }

    fn close_session(&self, old: &Route) {
        let end = Request::new(Op::EndSession, self.options.home.clone());
        drop(self.ensemble(old.index).call(Request { session: Some(old.session.id()), ..end }));
    }

    /// Ends the session of `old`, but stays in the directory of holders until the lost leases are released.
    ///
    /// Their holders may work until the deadline that they last saw. A persistent node covers that time, so that the
    /// watches of the session need not wait for it.
    async fn stop_holding(
        self: Arc<Self>,
        old: Route,
        limit: Arc<LeaseLimit>,
        _in_progress: watch::Receiver<()>,
    ) {
        let deadline = limit.until().min(Moment::after(old.session.timeout()));
        let released = || async {
            tokio::select! {
                () = limit.released() => {}
                () = sleep(deadline.remaining()) => {}
                () = until(&self.grants.is_closing, |is_closing| is_closing.then_some(())) => {}
            }
        };
        let conn = self.ensemble(old.index);
        let marker = self.holder_path(&old, "-stopping");
        let created = ScopedConn::new(conn.clone()).with_session(&old.session).create(
            &marker,
            "",
            Mode::Persistent,
        );
        let has_marker = tokio::select! {
            biased;
            created = created => created.is_ok(),
            () = old.session.disconnected() => false,
        };
        if !has_marker {
            released().await;
            return self.close_session(&old);
        }
        self.close_session(&old);
        released().await;
        // If this fails, the grace period lasts `max_lease`.
        let _ = conn.delete(&marker, Version::Any).await;
    }
}
