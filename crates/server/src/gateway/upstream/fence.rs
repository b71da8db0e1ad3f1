//! The gateway's part in `zk split`. `zkcells::unstable::split` describes the nodes, and why the fence holds.
//!
//! | what | where |
//! |---|---|
//! | Each link watches the state node, and closes at its event. This alone keeps writes safe. | `relay`, `shared_link` |
//! | The shared link does not come up while that node exists. It leads to the new servers. | [`pass`] |
//! | The reply to a handshake has no event before it, so the state is read after it. | [`confirm_greeting`] |
//! | A running `zk split` is told which sessions go through this gateway. | [`attend`] |

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell};
use tokio::time::{sleep, timeout};
use zkcells::recipes::Owner;
use zkcells::unstable::split::{self, MAX_FORWARDS, SplitPaths, State};
use zkcells::unstable::{dialer, if_exists};
use zkcells::{
    Acl, Address, CellConfig, Cells, Conn, ConnExt as _, CreateOptions, DEFAULT_TIMEOUT, ErrorKind,
    Hosts, Mode, Moment, Perms, Version, ZkPath,
};
use zkcells_ops::split::{GatewayAnswer, Question};
use zkcells_wire::raw::RawReply;
use zkcells_wire::rules::create_flags;
use zkcells_wire::{ErrorCode, OpCode, Request, Response};

use super::cell::{Unavailable, Upstream};
use super::link::{Refusal, ServerLink};

/// How often the state is read during a pause. The cell reopens that much later.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How often any other state is read, and a failed read is repeated.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many sessions without a link are remembered while a `zk split` runs.
const MAX_REMEMBERED: usize = 100_000;

/// How many sessions one answer lists, so that it fits a node.
const SESSIONS_PER_ANSWER: usize = 10_000;

/// Where a cell has moved.
pub(crate) type Destination = (CellConfig, Arrival);

/// How a forwarding address has led to an ensemble.
pub(crate) struct Arrival {
    /// The copy that the address has named.
    copy: String,
    forwards: usize,
}

/// What a gateway knows about splits of a cell, at one ensemble.
pub(crate) struct Fence {
    pub(crate) paths: SplitPaths,
    arrival: Option<Arrival>,
    /// The configuration, with this ensemble's address and the latest `may_move_to`.
    config: Mutex<CellConfig>,
    /// Why the cell is not served, while its state node exists.
    closed: Mutex<Option<String>>,
    /// Whether a `zk split` may be running.
    is_planned: AtomicBool,
    plan_changed: Notify,
    /// The number of links of each session. While a `zk split` runs, sessions stay when their last link closes.
    sessions: Mutex<HashMap<i64, usize>>,
    /// A connection with the configured credentials, for a cell that enforces authentication.
    authenticated: OnceCell<Arc<dyn Conn>>,
}

impl Fence {
    /// Returns the fence of `config`, if that cell may move.
    pub(crate) fn new(config: &CellConfig, arrival: Option<Arrival>) -> Option<Arc<Fence>> {
        Some(Arc::new(Fence {
            paths: SplitPaths::if_movable(config)?,
            // A copy is not served until its state has been deleted.
            closed: Mutex::new(arrival.as_ref().map(|_| "the cell has just moved".into())),
            arrival,
            config: Mutex::new(config.clone()),
            is_planned: AtomicBool::new(false),
            plan_changed: Notify::new(),
            sessions: Mutex::default(),
            authenticated: OnceCell::new(),
        }))
    }

    /// Takes `new` from a reload, if it differs from `old` only in what concerns a split. Returns whether it did.
    ///
    /// A cell that gains or loses `may_move_to` starts anew, because each of its links has the watch or lacks it.
    pub(crate) fn accepts(&self, old: &CellConfig, new: &CellConfig) -> bool {
        let mut config = self.config.lock();
        let mut expected = old.clone();
        expected.may_move_to = new.may_move_to.clone();
        let has_caught_up =
            self.arrival.is_some() && is_same_address(&config.address, &new.address);
        if has_caught_up {
            expected.address = new.address.clone();
        }
        if expected != *new || new.may_move_to.is_none() {
            return false;
        }
        config.may_move_to = new.may_move_to.clone();
        true
    }

    pub(crate) fn why_closed(&self) -> Option<String> {
        self.closed.lock().clone()
    }

    pub(crate) fn is_planned(&self) -> bool {
        self.is_planned.load(Ordering::SeqCst)
    }

    fn set_planned(&self, is_planned: bool) {
        let mut sessions = self.sessions.lock();
        self.is_planned.store(is_planned, Ordering::SeqCst);
        if !is_planned {
            sessions.retain(|_, links| *links > 0);
        }
    }

    /// Takes an event for `path` on any link. Fails if that link must close before its next frame.
    pub(crate) fn on_event(&self, path: &str) -> io::Result<()> {
        if self.paths.state == path {
            return Err(self.on_state_seen());
        }
        if self.paths.plan == path {
            self.plan_changed.notify_one();
        }
        Ok(())
    }

    /// Notes that a link cannot rule out the state node. Returns the reason for closing that link.
    pub(crate) fn on_state_seen(&self) -> io::Error {
        self.set_planned(true);
        self.plan_changed.notify_one();
        io::Error::other("zk split has closed the cell")
    }

    pub(crate) fn on_link_opened(&self, session: i64) {
        *self.sessions.lock().entry(session).or_default() += 1;
    }

    pub(crate) fn on_link_closed(&self, session: i64) {
        let mut sessions = self.sessions.lock();
        let remembers = self.is_planned() && sessions.len() <= MAX_REMEMBERED;
        if let Entry::Occupied(mut links) = sessions.entry(session) {
            *links.get_mut() -= 1;
            if *links.get() == 0 && !remembers {
                links.remove();
            }
        }
    }

    /// Returns the connection for a cell that enforces authentication; `None` without credentials.
    async fn authenticated(&self, upstream: &Upstream) -> Option<&dyn Conn> {
        if upstream.config.auth.is_empty() {
            return None;
        }
        let connect = async || dialer::whole_ensemble(&upstream.config, None).map(|(conn, _)| conn);
        self.authenticated.get_or_try_init(connect).await.ok().map(|conn| &**conn)
    }

    /// Waits while the state node exists. Returns where the cell has moved, if it has.
    async fn until_decided(
        &self,
        upstream: &Upstream,
        access: &mut Access<'_>,
    ) -> Result<Option<Destination>, Unavailable> {
        // The creation of the pause that is being timed, and its end.
        let mut pause: Option<(i64, Moment)> = None;
        while let Some((data, czxid)) = access.read(&self.paths.state).await? {
            let mut interval = SLOW_POLL_INTERVAL;
            let why = match State::parse(&data) {
                Ok(State::Moved { to, copy }) => match self.destination(&to, copy) {
                    Ok(destination) => return Ok(Some(destination)),
                    Err(why) => why,
                },
                Ok(State::Arriving { copy })
                    if self.arrival.as_ref().is_some_and(|it| it.copy == copy) =>
                {
                    if access.delete(&self.paths.state).await? {
                        continue;
                    }
                    format!("{} cannot be deleted", self.paths.state)
                }
                Ok(state @ State::Paused { limit_ms }) => {
                    interval = PAUSE_POLL_INTERVAL;
                    match pause.filter(|(known, _)| *known == czxid) {
                        // This cannot undo a commit: the node has a child then.
                        Some((_, end)) if end.is_past() => {
                            access.delete(&self.paths.state).await?;
                        }
                        Some(_) => {}
                        None => {
                            pause = Some((czxid, Moment::after(Duration::from_millis(limit_ms))));
                            self.answer(upstream, access).await?;
                        }
                    }
                    state.explain()
                }
                Ok(state) => state.explain(),
                Err(why) => why,
            };
            if self.closed.lock().replace(why.clone()).as_ref() != Some(&why) {
                upstream.warn(format_args!("it is not served: {why}"));
            }
            upstream.shared.on_refused(Moment::now());
            sleep(interval).await;
        }
        Ok(None)
    }

    fn destination(&self, to: &str, copy: String) -> Result<Destination, String> {
        let forwards = self.arrival.as_ref().map_or(0, |arrival| arrival.forwards) + 1;
        if forwards > MAX_FORWARDS {
            return Err("its forwarding addresses form a loop; correct its address".into());
        }
        Ok((split::forwarded(&self.config.lock(), to)?, Arrival { copy, forwards }))
    }

    /// Tells the running `zk split`, if there is one, which sessions go through this gateway.
    async fn answer(
        &self,
        upstream: &Upstream,
        access: &mut Access<'_>,
    ) -> Result<(), Unavailable> {
        let plan = access.read(&self.paths.plan).await?;
        self.set_planned(plan.is_some());
        let Some((data, czxid)) = plan else { return Ok(()) };
        let Ok(question) = serde_json::from_slice::<Question>(&data) else { return Ok(()) };
        if !matches!(access, Access::Link(_)) {
            self.note_http_sessions(upstream).await;
        }
        let mut sessions: Vec<i64> = self.sessions.lock().keys().copied().collect();
        sessions.sort_unstable();
        let Owner { hostname, pid, .. } = Owner::here("");
        let config = self.config.lock().clone();
        let is_allowed = question.to.parse().is_ok_and(|to: Hosts| split::is_allowed(&config, &to));
        let mut rest = &sessions[..];
        loop {
            let (listed, later) = rest.split_at(rest.len().min(SESSIONS_PER_ANSWER));
            let answer = GatewayAnswer {
                plan: czxid,
                name: format!("{hostname} (pid {pid})"),
                sessions: listed.to_vec(),
                follows: is_allowed,
            };
            // Strings and numbers always convert.
            let data = serde_json::to_vec(&answer).unwrap_or_default();
            access.add(&self.paths.gateways, data).await?;
            rest = later;
            if rest.is_empty() {
                return Ok(());
            }
        }
    }

    /// Lists the sessions with which the HTTP interface has written. They have their own fence.
    async fn note_http_sessions(&self, upstream: &Upstream) {
        let top = Cells::path_of(&upstream.config.name);
        for conn in upstream.settings.http_writers.get().map(|list| list()).unwrap_or_default() {
            if let Ok(Ok(session)) = timeout(SLOW_POLL_INTERVAL, conn.session(&top)).await {
                self.sessions.lock().entry(session.id()).or_default();
            }
        }
    }
}

fn is_same_address(one: &Address, other: &Address) -> bool {
    let (Address::Zk(one), Address::Zk(other)) = (one, other) else { return false };
    let has_all =
        |one: &Hosts, other: &Hosts| other.hosts().iter().all(|it| one.hosts().contains(it));
    one.chroot() == other.chroot() && has_all(one, other) && has_all(other, one)
}

/// A way to the nodes of a split.
enum Access<'a> {
    /// The future shared link, before it comes up.
    Link(&'a mut ServerLink),
    /// The shared link.
    Shared(&'a Upstream),
    Credentials(&'a dyn Conn),
}

impl Access<'_> {
    /// Sends `request` on a link.
    async fn call(&mut self, request: Request) -> Result<RawReply, Unavailable> {
        match self {
            Access::Link(link) => {
                let reply =
                    timeout(DEFAULT_TIMEOUT.min(link.timeout() / 2), link.call(&request)).await;
                reply.ok().and_then(Result::ok).ok_or(Unavailable)
            }
            Access::Shared(upstream) => {
                let mut replies = upstream.call(&[request], Moment::now()).await?;
                replies.pop().map(|it| it.reply).ok_or(Unavailable)
            }
            Access::Credentials(_) => Err(Unavailable),
        }
    }

    /// Returns the data and the `czxid` of a node.
    async fn read(&mut self, path: &ZkPath) -> Result<Option<(Bytes, i64)>, Unavailable> {
        if let Access::Credentials(conn) = self {
            let node = if_exists(conn.get(path).await).map_err(|_| Unavailable)?;
            return Ok(node.map(|node| (node.data, node.stat.czxid)));
        }
        let reply = self.call(Request::GetData { path: path.to_string(), watch: false }).await?;
        match reply.decode(OpCode::GetData) {
            Ok(Response::GetData { data, stat }) => {
                Ok(Some((data.unwrap_or_default(), stat.czxid)))
            }
            Err(ErrorCode::NO_NODE) => Ok(None),
            // It is no state, and no plan.
            Err(ErrorCode::NO_AUTH) => Ok(Some((Bytes::new(), 0))),
            _ => Err(Unavailable),
        }
    }

    /// Deletes a node. Returns whether it is gone.
    async fn delete(&mut self, path: &ZkPath) -> Result<bool, Unavailable> {
        if let Access::Credentials(conn) = self {
            return Ok(if_exists(conn.delete(path, Version::Any).await).is_ok());
        }
        let reply = self.call(Request::Delete { path: path.to_string(), version: -1 }).await?;
        Ok(matches!(reply.code, ErrorCode::OK | ErrorCode::NO_NODE))
    }

    /// Adds an ephemeral child to `directory`. If that is refused, `zk split` misses this gateway, and says so.
    async fn add(&mut self, directory: &ZkPath, data: Vec<u8>) -> Result<(), Unavailable> {
        let path = directory.child("answer-");
        let acl = vec![Acl::world(Perms::READ)];
        if let Access::Credentials(conn) = self {
            let options = CreateOptions::from(Mode::EphemeralSequential).with_acl(acl);
            return match conn.create(path, data, options).await {
                Err(err) if err.is_unavailable() => Err(Unavailable),
                _ => Ok(()),
            };
        }
        let create = Request::Create {
            path: path.to_string(),
            data: Some(data.into()),
            acl: Some(acl.into_iter().map(Into::into).collect()),
            flags: create_flags::EPHEMERAL_SEQUENTIAL,
        };
        self.call(create).await.map(drop)
    }
}

fn unreadable() -> Refusal {
    Refusal::new("the server did not complete a read")
}

/// Waits until `link`, which has synced, watches the missing state node. Returns where the cell has moved, if it has.
pub(crate) async fn pass(
    upstream: &Upstream,
    link: &mut ServerLink,
) -> Result<Option<Destination>, Refusal> {
    let Some(fence) = &upstream.fence else { return Ok(None) };
    loop {
        let mut access = Access::Link(link);
        let watch = Request::Exists { path: fence.paths.state.to_string(), watch: true };
        if access.call(watch).await.map_err(|_| unreadable())?.code == ErrorCode::NO_NODE {
            link.events.clear();
            *fence.closed.lock() = None;
            return Ok(None);
        }
        let moved = fence.until_decided(upstream, &mut access).await.map_err(|_| unreadable())?;
        if moved.is_some() {
            // Otherwise the session expires.
            let _ = access.call(Request::CloseSession {}).await;
            return Ok(moved);
        }
    }
}

/// Like [`pass`], for a cell that enforces authentication.
///
/// Without credentials that the cell accepts, the gateway cannot follow it. The links of clients still close.
pub(crate) async fn pass_with_credentials(
    upstream: &Upstream,
) -> Result<Option<Destination>, Refusal> {
    let Some(fence) = &upstream.fence else { return Ok(None) };
    let Some(conn) = fence.authenticated(upstream).await else {
        *fence.closed.lock() = None;
        return Ok(None);
    };
    let moved = match conn.sync("/").await {
        Ok(()) => fence.until_decided(upstream, &mut Access::Credentials(conn)).await,
        Err(err) if err.kind() == ErrorKind::AuthFailed => Ok(None),
        Err(_) => Err(Unavailable),
    };
    let moved = moved.map_err(|_| unreadable())?;
    if moved.is_none() {
        *fence.closed.lock() = None;
    }
    Ok(moved)
}

/// Answers each `zk split` while the shared link is up.
pub(crate) async fn attend(upstream: &Upstream) -> Infallible {
    let Some(fence) = &upstream.fence else { return std::future::pending().await };
    let mut access = Access::Shared(upstream);
    loop {
        let watch = Request::Exists { path: fence.paths.plan.to_string(), watch: true };
        let answered = match access.call(watch).await {
            Ok(reply) if reply.code == ErrorCode::NO_NODE => {
                fence.set_planned(false);
                Ok(())
            }
            Ok(_) => fence.answer(upstream, &mut access).await,
            Err(err) => Err(err),
        };
        match answered {
            Ok(()) => fence.plan_changed.notified().await,
            Err(Unavailable) => sleep(SLOW_POLL_INTERVAL).await,
        }
    }
}

/// Like [`attend`], for a cell that enforces authentication. Returns when the state node may exist.
pub(crate) async fn attend_with_credentials(upstream: &Upstream) {
    let Some(fence) = &upstream.fence else { return std::future::pending().await };
    let Some(conn) = fence.authenticated(upstream).await else {
        return std::future::pending().await;
    };
    loop {
        let watches = futures::try_join!(
            conn.exists_watch(&fence.paths.state),
            conn.exists_watch(&fence.paths.plan)
        );
        let ((state, state_changed), (_, plan_changed)) = match watches {
            Ok(watches) => watches,
            Err(err) if err.kind() == ErrorKind::AuthFailed => return std::future::pending().await,
            Err(_) => {
                sleep(SLOW_POLL_INTERVAL).await;
                continue;
            }
        };
        if state.is_some() {
            return;
        }
        // Without an answer, `zk split` names the sessions of this gateway, and refuses.
        let _ = fence.answer(upstream, &mut Access::Credentials(conn)).await;
        tokio::select! {
            _ = state_changed => {}
            _ = plan_changed => {}
        }
    }
}

/// Fails unless the cell is still served here, now that a server has answered a client's handshake.
///
/// After a move, the old servers report every session of the cell as expired. During a pause, they open sessions that
/// the copy lacks.
pub(crate) async fn confirm_greeting(
    upstream: &Upstream,
    fence: &Fence,
    deadline: Moment,
) -> Result<(), Refusal> {
    let is_open = if upstream.is_enforcing() {
        let Some(conn) = fence.authenticated(upstream).await else { return Ok(()) };
        match timeout(deadline.remaining(), split::read_state(conn, &fence.paths)).await {
            Ok(Ok(state)) => state.is_none(),
            Ok(Err(err)) => err.kind() == ErrorKind::AuthFailed,
            Err(_) => false,
        }
    } else {
        let exists = Request::Exists { path: fence.paths.state.to_string(), watch: false };
        let requests = [Request::Sync { path: "/".into() }, exists];
        // A client that is held during a pause would miss the moment at which another gateway opens.
        let wait = if fence.is_planned() { Duration::ZERO } else { SLOW_POLL_INTERVAL };
        let replies = upstream.call(&requests, deadline.min(Moment::after(wait))).await;
        replies.is_ok_and(|all| all.last().is_some_and(|it| it.reply.code == ErrorCode::NO_NODE))
    };
    if is_open { Ok(()) } else { Err(Refusal::new("zk split may have closed the cell")) }
}
