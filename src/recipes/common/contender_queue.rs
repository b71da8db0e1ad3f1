//! `ContenderQueue`: the queue of sequential nodes on which `Lock`, `RwLock` and `Election` are built.
//!
//! Each contender has a numbered node, and the lowest number is first.
//!
//! ```text
//!   create own node, list ──▶ own node missing ──▶ revoked
//!         ▲                   none before ───────▶ first: hold it
//!         │                   others before ─────▶ watch the nearest of them
//!         └──────────── woken, or a while later ────────────┘
//! ```
//!
//! A wake-up is only a hint to list again. This client's node carries a random id, so a lost reply does not
//! lead to a second node. The node is ephemeral, and is also deleted however the wait ends ([`OwnedNode`]).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::blocking_call::{Wait, WaitLimit};
use super::delay;
use super::directory;
use super::guard::Guard;
use super::json::Json;
use super::name_choice::{NameChoice, Verdict};
use super::node_names::{self, ContenderName, LockNames, LockRole, QueuePosition, queue_position};
use super::owner::Owner;
use super::permits::is_semaphore;
use super::primary_ack::PrimaryAckConn;
use super::sequence_reset::{is_ordered, should_reset_early, try_reset, used_up, wait_for_numbers};
use super::token::Token;
use super::waiter::{Waiter, Woken, retry_after_expiry, wait_for_session};
use crate::conn::bound::BoundConn;
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::{Conn, ConnExt, Pending};
use crate::model::{
    Acl, Children, CreateOptions, Deadline, Error, ErrorKind, Lease, Mode, Session, ZkPath,
    if_exists,
};
use crate::runtime::backoff;

/// How often to try to create this client's node, for example while other clients delete the directory.
const MAX_CREATE_ATTEMPTS: u32 = 10;

/// The directory of a lock, and the settings with which this client queues in it.
#[derive(Clone, Debug)]
pub(crate) struct ContenderQueue {
    pub(crate) conn: PrimaryAckConn,
    pub(crate) dir: Result<ZkPath, Error>,
    pub(crate) names: NameChoice,
    /// For an election: the directory of the candidates in the other layout, which do not see this queue.
    pub(crate) rival_dir: Option<ZkPath>,
    pub(crate) role: LockRole,
    pub(crate) acl: Vec<Acl>,
    /// Replaces the `Owner` as the data of this client's node. Not used with Vitess's names, which have no
    /// id.
    pub(crate) info: Option<String>,
    /// How long to wait after a holder that did not release.
    pub(crate) delay: Option<Duration>,
    /// The operation name in error messages.
    pub(crate) op: &'static str,
    /// The session of the previous attempt, cached to save a request.
    pub(crate) session: Arc<Mutex<Option<Session>>>,
}

impl ContenderQueue {
    /// The queue in `dir`, with an open ACL.
    pub(crate) fn new(
        conn: PrimaryAckConn,
        dir: Result<ZkPath, Error>,
        names: LockNames,
        role: LockRole,
        op: &'static str,
    ) -> Self {
        ContenderQueue {
            conn,
            dir,
            names: NameChoice::by_default(names),
            rival_dir: None,
            role,
            acl: Vec::new(),
            info: None,
            delay: None,
            op,
            session: Arc::default(),
        }
    }

    /// Waits until this client's node is first, and returns its guard.
    pub(crate) fn wait(&self) -> Wait<'_, Guard> {
        Wait::new(self.op, &self.dir, async move |limit| self.acquire(&limit).await)
    }

    /// Same as [`wait`](Self::wait), with the limit of another wait.
    pub(crate) async fn acquire(&self, limit: &WaitLimit) -> Result<Guard, Error> {
        if !limit.may_wait && self.is_taken(&limit.path).await? {
            return Err(limit.set_timeout_error(limit.error(ErrorKind::Timeout)));
        }
        retry_after_expiry(limit, || self.enter_and_wait(limit)).await
    }

    /// Whether a new contender would have to wait. Costs one read.
    async fn is_taken(&self, dir: &ZkPath) -> Result<bool, Error> {
        let Some(children) = if_exists(self.conn.children(dir).await)? else { return Ok(false) };
        let mut others = children.names.iter().filter_map(|name| ContenderName::parse(name));
        Ok(others.any(|other| self.role.waits_for(&other)))
    }

    /// Enters the queue, and waits until this client's node is first.
    async fn enter_and_wait(&self, limit: &WaitLimit) -> Result<Guard, Error> {
        let dir = &limit.path;
        let (mut waiter, mut listing) = self.enter(limit).await?;
        let (mut early_lease, mut is_checked) = (None, false);
        loop {
            let position = match listing {
                Ok(children) => {
                    if !std::mem::replace(&mut is_checked, true)
                        && is_semaphore(&waiter, &children).await?
                    {
                        let why = "it is a semaphore; use `--permits` or `Semaphore`, or choose another path";
                        return Err(refuse(waiter, why.into()).await);
                    }
                    let names = children.names;
                    let own = waiter.path.name();
                    let position = queue_position(&names, own, self.role);
                    match self.names.check(dir, &names, own, self.role) {
                        _ if position == QueuePosition::Missing => position,
                        Verdict::Stay => position,
                        Verdict::QueueAgain => {
                            waiter.delete_node().await;
                            (waiter, listing) = self.enter(limit).await?;
                            (early_lease, is_checked) = (None, false);
                            continue;
                        }
                        Verdict::Refuse(why) => return Err(refuse(waiter, why).await),
                    }
                }
                // The directory was deleted, and this client's node with it.
                Err(err) if err.kind() == ErrorKind::NoNode => QueuePosition::Missing,
                Err(err) => {
                    waiter.pause_after(err).await?;
                    listing = waiter.conn.children(dir).await;
                    continue;
                }
            };
            match position {
                QueuePosition::Missing => {
                    waiter.own_node.confirm_gone();
                    return Err(waiter.why_missing().await);
                }
                QueuePosition::First => {
                    if let Some(why) = self.rivals(&waiter).await? {
                        return Err(refuse(waiter, why).await);
                    }
                    if let Some(delay) = self.delay
                        && !delay::take_over(&mut waiter, dir, delay).await?
                    {
                        return Err(self.leave(waiter).await);
                    }
                    // The node may have been leased when it was listed.
                    let lease = match early_lease.take().filter(Lease::is_valid) {
                        Some(lease) => lease,
                        None => waiter.lease().await?,
                    };
                    let token = Token::of(&waiter.session, self.role.mode(), waiter.stat.czxid);
                    return Ok(waiter.into_guard(lease, token));
                }
                QueuePosition::Behind(..) if !limit.may_wait => {
                    return Err(self.leave(waiter).await);
                }
                QueuePosition::Behind(name, ahead) => {
                    // A lease costs renewals, so a waiter keeps none.
                    drop(early_lease.take());
                    waiter.watch().await;
                    let what = format!("{ahead} ahead, the next of them {name}");
                    let woken = waiter.until_deleted(&dir.child(&name), &what).await?;
                    let pending_listing = waiter.conn.children(dir);
                    // A contender that is probably first checks its node in the same round trip.
                    let pending_lease = (ahead == 1 && woken == Woken::ByEvent)
                        .then(|| waiter.conn.lease_seen(&waiter.path, &waiter.stat));
                    listing = pending_listing.await;
                    early_lease = match pending_lease {
                        Some(pending_lease) => pending_lease.await.ok(),
                        None => None,
                    };
                }
            }
        }
    }

    /// Describes the candidates in `rival_dir`, if there are any.
    async fn rivals(&self, waiter: &Waiter) -> Result<Option<String>, Error> {
        let Some(dir) = &self.rival_dir else { return Ok(None) };
        let children = loop {
            match waiter.conn.children(dir).await {
                Ok(children) => break children.names,
                Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => {
                    return Ok(None);
                }
                Err(err) => waiter.pause_after(err).await?,
            }
        };
        // Only Vitess names use the Vitess layout. Directly below the election's path they belong to a `Lock`.
        let is_vitess = |names| names == LockNames::Vitess;
        let mut found = children.iter().filter_map(|name| Some(ContenderName::parse(name)?.names));
        let rival = found.find(|names| is_vitess(*names) != is_vitess(self.names.configured()));
        Ok(rival.map(LockNames::name).map(|name| {
            format!(
                "{dir} has candidates with the names of {name}, which would lead at the same time; join \
                 them with `--names {name}` or `with_names`"
            )
        }))
    }

    /// Leaves the queue, and returns a `Timeout` error.
    pub(crate) async fn leave(&self, mut waiter: Waiter) -> Error {
        waiter.delete_node().await;
        let limit = &waiter.limit;
        limit.set_timeout_error(limit.error(ErrorKind::Timeout))
    }

    /// Creates this client's node, and lists the directory in the same round trip.
    async fn enter(&self, limit: &WaitLimit) -> Result<(Waiter, Result<Children, Error>), Error> {
        let stem = |id: &str| {
            self.names.stem(self.role, id).ok_or_else(|| {
                limit.error(ErrorKind::BadArguments).with_detail(format!(
                    "{:?} has no names for readers; use zksync, Curator or Kazoo names",
                    self.names.current()
                ))
            })
        };
        self.enter_as(limit, stem, |conn| conn.children(&limit.path)).await
    }

    /// Creates this client's node, and sends `read` in the same round trip. `stem` makes the node's name from its id.
    pub(crate) async fn enter_as<T: Send + 'static>(
        &self,
        limit: &WaitLimit,
        stem: impl Fn(&str) -> Result<String, Error>,
        read: impl Fn(&BoundConn<PrimaryAckConn>) -> Pending<T>,
    ) -> Result<(Waiter, Result<T, Error>), Error> {
        let dir = &limit.path;
        let retry_until = Deadline::after(Deadline::DEFAULT);
        let mut obstacle = Error::new(self.op, dir, ErrorKind::Contended)
            .with_detail("other clients keep deleting the directory");
        for attempt in 0..MAX_CREATE_ATTEMPTS {
            backoff::after_conflicts(attempt, Duration::MAX).await;
            let session = self.session(limit, attempt == 0).await?;
            // Each attempt has a new id, so the cleanup of an earlier one cannot delete this node.
            let id = node_names::random_id_for(self.names.current());
            let options = CreateOptions::from(Mode::EphemeralSequential)
                .with_acl(self.acl.clone())
                .with_id(id.as_str());
            let stem = stem(&id)?;
            let conn = BoundConn::new(self.conn.clone(), &session);
            let data = match &self.info {
                Some(info) if self.names.configured() != LockNames::Vitess => {
                    info.clone().into_bytes()
                }
                _ => Owner::here(&id).to_json(),
            };
            let created = OwnedNode::create(&conn, &session, &dir.child(&stem), data, &options);
            let listing = read(&conn);
            match Waiter::new(&conn, &session, limit, created).await {
                Ok(mut waiter) => {
                    let sequence =
                        waiter.path.name().strip_prefix(&stem).and_then(node_names::sequence_of);
                    match sequence.filter(|sequence| is_ordered(*sequence)) {
                        Some(sequence)
                            if attempt == 0 && should_reset_early(&conn, dir, sequence).await =>
                        {
                            waiter.delete_node().await;
                            // The directory still works if this fails.
                            let _ = try_reset(&conn, dir, sequence.unsigned_abs() + 1).await;
                        }
                        Some(_) => return Ok((waiter, listing.await)),
                        None => {
                            waiter.delete_node().await;
                            wait_for_numbers(&conn, &session, limit).await?;
                            obstacle = used_up(dir, "the server gives out negative numbers");
                        }
                    }
                }
                Err(err) if err.kind() == ErrorKind::NoNode => self.create_dir(&conn, dir).await?,
                // The cached session has ended; the next attempt opens another one.
                Err(err) if err.kind() == ErrorKind::SessionExpired && attempt == 0 => {}
                // The connection deletes the node, if there is one. The next node has another id.
                Err(err) if err.kind() == ErrorKind::OutcomeUnknown && !retry_until.is_past() => {}
                Err(err) if err.kind() == ErrorKind::NodeExists => {
                    wait_for_numbers(&conn, &session, limit).await?;
                    obstacle = used_up(dir, "an existing child has the next number");
                }
                Err(err) => return Err(err),
            }
        }
        Err(obstacle)
    }

    /// Returns the cached session if `use_cached` is set and that session is alive. Otherwise asks the
    /// connection.
    async fn session(&self, limit: &WaitLimit, use_cached: bool) -> Result<Session, Error> {
        let cached = self.session.lock().clone();
        if let Some(session) = cached.filter(|session| use_cached && !session.state().is_over()) {
            return Ok(session);
        }
        let session = wait_for_session(&self.conn, limit).await?;
        *self.session.lock() = Some(session.clone());
        Ok(session)
    }

    /// Creates the directory. It is persistent where clients of another system rely on that.
    async fn create_dir(&self, conn: &dyn Conn, dir: &ZkPath) -> Result<(), Error> {
        let mode = match self.names.current() {
            LockNames::Kazoo => Mode::Persistent,
            // Its data records the last grant.
            _ if self.delay.is_some() => Mode::Persistent,
            _ => Mode::Container,
        };
        directory::make(conn, dir, "", &self.acl, mode).await
    }
}

/// Leaves the queue, and returns a `BadArguments` error that says `why`.
async fn refuse(mut waiter: Waiter, why: String) -> Error {
    waiter.delete_node().await;
    waiter.limit.error(ErrorKind::BadArguments).with_detail(why)
}
