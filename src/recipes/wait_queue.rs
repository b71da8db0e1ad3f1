//! `WaitQueue`: the queue of sequential nodes on which `Lock`, `RwLock` and `Election` are built.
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
//! lead to a second node. The node ends with its session, and every exit deletes it ([`OwnedNode`]).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::delay;
use super::directory;
use super::guard::Guard;
use super::json::Json;
use super::names::{self, ContenderName, LockNames, Role, Standing, standing};
use super::owner::Owner;
use super::primary_ack::PrimaryAckConn;
use super::token::Token;
use super::wait::{Wait, WaitLimit};
use super::waiting::{Waiter, Woken, session as session_of, wait_again};
use crate::background::sleep;
use crate::backoff;
use crate::conn::bound::BoundConn;
use crate::conn::owned_node::OwnedNode;
use crate::conn::{Conn, ConnExt};
use crate::deadline::Deadline;
use crate::error::{Error, ErrorKind, if_exists};
use crate::lease::Lease;
use crate::node::{Acl, Children, CreateOptions, Mode};
use crate::path::ZkPath;
use crate::session::Session;

/// How often a directory that other clients delete is created again.
const ROUNDS: u32 = 10;

/// The directory of a lock, and the settings with which this client queues in it.
#[derive(Clone, Debug)]
pub(crate) struct WaitQueue {
    pub(crate) conn: PrimaryAckConn,
    pub(crate) dir: Result<ZkPath, Error>,
    pub(crate) names: LockNames,
    pub(crate) role: Role,
    pub(crate) acl: Vec<Acl>,
    /// The data of this client's node instead of its owner, if the name has an id.
    pub(crate) info: Option<String>,
    /// How long to wait after a holder that did not release.
    pub(crate) delay: Option<Duration>,
    /// The operation name in error messages.
    pub(crate) verb: &'static str,
    /// The session of the last contender.
    pub(crate) session: Arc<Mutex<Option<Session>>>,
}

impl WaitQueue {
    /// The queue in `dir`, with an open access list.
    pub(crate) fn new(
        conn: PrimaryAckConn,
        dir: Result<ZkPath, Error>,
        names: LockNames,
        role: Role,
        verb: &'static str,
    ) -> Self {
        WaitQueue {
            conn,
            dir,
            names,
            role,
            acl: Vec::new(),
            info: None,
            delay: None,
            verb,
            session: Arc::default(),
        }
    }

    /// Waits until this client's node is first, and returns its guard.
    pub(crate) fn wait(&self) -> Wait<'_, Guard> {
        Wait::new(self.verb, &self.dir, async move |limit| self.acquire(&limit).await)
    }

    /// As [`wait`](Self::wait), with the limit of another wait.
    pub(crate) async fn acquire(&self, limit: &WaitLimit) -> Result<Guard, Error> {
        if !limit.may_wait && self.is_taken(&limit.path).await? {
            return Err(limit.fails_with(limit.error(ErrorKind::Timeout)));
        }
        wait_again(limit, || self.enter_and_wait(limit)).await
    }

    /// Whether a new contender would have to wait. It costs one read.
    async fn is_taken(&self, dir: &ZkPath) -> Result<bool, Error> {
        let Some(children) = if_exists(self.conn.children(dir).await)? else { return Ok(false) };
        let mut others = children.names.iter().filter_map(|name| ContenderName::parse(name));
        Ok(others.any(|other| self.role.waits_for(&other)))
    }

    /// Enters the queue, and waits until this client's node is first.
    async fn enter_and_wait(&self, limit: &WaitLimit) -> Result<Guard, Error> {
        let dir = &limit.path;
        let (mut waiter, mut listing) = self.enter(limit).await?;
        let mut held = None;
        loop {
            let position = match listing {
                Ok(children) => standing(&children.names, waiter.path.name(), self.role),
                // The directory was deleted, and this client's node with it.
                Err(err) if err.kind() == ErrorKind::NoNode => Standing::Missing,
                Err(err) => {
                    waiter.pause_after(err).await?;
                    listing = waiter.conn.children(dir).await;
                    continue;
                }
            };
            match position {
                Standing::Missing => {
                    waiter.own_node.disown();
                    return Err(waiter.why_missing().await);
                }
                Standing::First => {
                    if let Some(delay) = self.delay
                        && !delay::take_over(&mut waiter, dir, delay).await?
                    {
                        return Err(self.leave(waiter).await);
                    }
                    // The node may have been leased when it was listed.
                    let lease = match held.take().filter(Lease::is_valid) {
                        Some(lease) => lease,
                        None => waiter.lease().await?,
                    };
                    let token = Token::of(&waiter.session, self.role.mode(), waiter.stat.czxid);
                    return Ok(waiter.into_guard(lease, token));
                }
                Standing::Behind(..) if !limit.may_wait => return Err(self.leave(waiter).await),
                Standing::Behind(name, ahead) => {
                    // Only a held node is renewed.
                    drop(held.take());
                    waiter.watch().await;
                    let what = format!("{ahead} ahead, the next of them {name}");
                    let woken = waiter.until_deleted(&dir.child(&name), &what).await?;
                    let asked = waiter.conn.children(dir);
                    // A contender that is probably first checks its node in the same round trip.
                    let proved = (ahead == 1 && woken == Woken::ByEnd)
                        .then(|| waiter.conn.lease_seen(&waiter.path, &waiter.stat));
                    listing = asked.await;
                    held = match proved {
                        Some(proved) => proved.await.ok(),
                        None => None,
                    };
                }
            }
        }
    }

    /// Leaves the queue. A deletion that is not confirmed in time continues in the background.
    async fn leave(&self, mut waiter: Waiter) -> Error {
        tokio::select! {
            _ = waiter.own_node.delete() => {}
            () = sleep(Deadline::DEFAULT) => {}
        }
        let limit = &waiter.limit;
        limit.fails_with(limit.error(ErrorKind::Timeout))
    }

    /// Creates this client's node, and lists the directory in the same round trip.
    async fn enter(&self, limit: &WaitLimit) -> Result<(Waiter, Result<Children, Error>), Error> {
        let dir = &limit.path;
        let long = Deadline::after(Deadline::DEFAULT);
        for round in 0..ROUNDS {
            backoff::after_conflicts(round, Duration::MAX).await;
            let session = self.session(limit, round == 0).await?;
            // What an earlier round left is removed by its own id.
            let id = names::random_id_for(self.names);
            let options = CreateOptions::from(Mode::EphemeralSequential)
                .with_acl(self.acl.clone())
                .with_id(id.as_str());
            let Some(stem) = names::stem(self.names, self.role, &id) else {
                return Err(limit.error(ErrorKind::BadArguments).with_detail(format!(
                    "{:?} has no names for readers; take those of zksync, Curator or Kazoo",
                    self.names
                )));
            };
            let conn = BoundConn::new(self.conn.clone(), &session);
            let data = match &self.info {
                Some(info) if self.names != LockNames::Vitess => info.clone().into_bytes(),
                _ => Owner::here(&id).to_json(),
            };
            let created = OwnedNode::create(&conn, &session, &dir.child(&stem), data, &options);
            let listing = conn.children(dir);
            match Waiter::new(&conn, &session, limit, created).await {
                Ok(waiter) => return Ok((waiter, listing.await)),
                Err(err) if err.kind() == ErrorKind::NoNode => self.make(&conn, dir).await?,
                // The known session is over; the next round opens another one.
                Err(err) if err.kind() == ErrorKind::SessionExpired && round == 0 => {}
                // The connection deletes the node, if there is one. The next node has another id.
                Err(err) if err.kind() == ErrorKind::OutcomeUnknown && !long.is_past() => {}
                Err(err) if err.kind() == ErrorKind::NodeExists => {
                    return Err(err.with_detail(
                        "the directory's numbers are used up; delete it while it is not in use",
                    ));
                }
                Err(err) => return Err(err),
            }
        }
        Err(Error::new(self.verb, dir, ErrorKind::Contended).with_detail("it keeps being deleted"))
    }

    /// The session to use. The last one needs no request, if it `may` be used and is not over.
    async fn session(&self, limit: &WaitLimit, may: bool) -> Result<Session, Error> {
        let known = self.known().clone();
        if let Some(session) = known.filter(|session| may && !session.state().is_over()) {
            return Ok(session);
        }
        let session = session_of(&self.conn, limit).await?;
        *self.known() = Some(session.clone());
        Ok(session)
    }

    fn known(&self) -> MutexGuard<'_, Option<Session>> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates the directory. It is persistent where clients of another system rely on that.
    async fn make(&self, conn: &dyn Conn, dir: &ZkPath) -> Result<(), Error> {
        let mode = match self.names {
            LockNames::Kazoo => Mode::Persistent,
            // Its data records the last grant.
            _ if self.delay.is_some() => Mode::Persistent,
            _ => Mode::Container,
        };
        directory::make(conn, dir, "", &self.acl, mode).await
    }
}
