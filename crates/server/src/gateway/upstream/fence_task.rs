//! What the task of a shared link does for its [`Fence`]: it reads the state of a split, and reports to `zk split`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use zkcells::recipes::Owner;
use zkcells::split::{SplitPaths, State};
use zkcells::{
    Acl, Cells, Conn, ConnExt as _, CreateOptions, DEFAULT_TIMEOUT, ErrorKind, Mode, Moment, Perms,
    Version, ZkPath, if_exists,
};
use zkcells_ops::split::{GatewayReport, RunInfo};
use zkcells_wire::raw::RawReply;
use zkcells_wire::rules::create_flags;
use zkcells_wire::{ErrorCode, OpCode, Request, Response};

use super::cell::{Origin, Unavailable, Upstream};
use super::fence::{Destination, Fence};
use super::link::{Refusal, ServerLink, handshake};
use super::probe::{Needs, Probe};

/// How often the state is read during a pause. The cell reopens that much later.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How often any other state is read, and a failed read is repeated.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many sessions one report lists, so that it fits a node.
const SESSIONS_PER_REPORT: usize = 10_000;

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

    /// Adds an ephemeral child to `directory`. If that is refused, `zk split` misses this gateway, and reports that.
    async fn add(&mut self, directory: &ZkPath, data: Vec<u8>) -> Result<(), Unavailable> {
        let path = directory.child("report-");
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

/// Waits while the state node exists. Returns where the cell has moved, if it has.
async fn until_decided(
    fence: &Fence,
    upstream: &Upstream,
    access: &mut Access<'_>,
) -> Result<Option<Destination>, Unavailable> {
    // The creation of the pause that is being timed, and its end.
    let mut pause: Option<(i64, Moment)> = None;
    while let Some((data, czxid)) = access.read(&fence.paths.state).await? {
        let mut interval = SLOW_POLL_INTERVAL;
        let why = match State::parse(&data) {
            Ok(State::Moved { to, copy }) => match fence.destination(&to, copy) {
                Ok(destination) => return Ok(Some(destination)),
                Err(why) => why,
            },
            Ok(State::Arriving { copy }) if fence.expects(&copy) => {
                if access.delete(&fence.paths.state).await? {
                    continue;
                }
                format!("{} cannot be deleted", fence.paths.state)
            }
            Ok(state @ State::Paused { limit_ms }) => {
                interval = PAUSE_POLL_INTERVAL;
                fence.on_pause_seen();
                match pause.filter(|(known, _)| *known == czxid) {
                    // This cannot undo a commit: the node has a child then.
                    Some((_, end)) if end.is_past() => {
                        access.delete(&fence.paths.state).await?;
                    }
                    Some(_) => {}
                    None => {
                        pause = Some((czxid, Moment::after(Duration::from_millis(limit_ms))));
                        report(fence, upstream, access, &mut None).await?;
                    }
                }
                state.explain()
            }
            Ok(state) => state.explain(),
            Err(why) => why,
        };
        if fence.set_closed(Some(why.clone())).as_ref() != Some(&why) {
            upstream.warn(format_args!("it is not served: {why}"));
        }
        upstream.shared.on_refused(Moment::now());
        sleep(interval).await;
    }
    Ok(None)
}

/// Reports to the running `zk split`, if there is one, which sessions go through this gateway.
///
/// `probe` keeps the connections to the new servers for as long as `zk split` wants them.
async fn report(
    fence: &Fence,
    upstream: &Upstream,
    access: &mut Access<'_>,
    probe: &mut Option<Probe>,
) -> Result<(), Unavailable> {
    let earlier = probe.take();
    let plan = access.read(&fence.paths.plan).await?;
    fence.set_planned(plan.is_some());
    let Some((data, czxid)) = plan else { return Ok(()) };
    let Ok(run_info) = serde_json::from_slice::<RunInfo>(&data) else { return Ok(()) };
    if !matches!(access, Access::Link(_)) {
        note_http_sessions(fence, upstream).await;
    }
    let sessions = fence.sessions();
    let Owner { hostname, pid, .. } = Owner::here("");
    let moved = fence.config().forwarded(&run_info.to).ok();
    *probe = earlier.filter(|earlier| run_info.wants_probe && earlier.plan == czxid);
    if let Some(moved) = moved.as_ref().filter(|_| run_info.wants_probe && probe.is_none()) {
        let needs = Needs {
            // With the shared link.
            links: fence.links() + 1,
            uses_sasl: fence.has_seen_sasl(),
            is_enforcing: upstream.is_enforcing(),
        };
        *probe = Some(Box::pin(Probe::run(czxid, moved, needs, &upstream.settings.files)).await);
    }
    let mut rest = &sessions[..];
    loop {
        let (listed, later) = rest.split_at(rest.len().min(SESSIONS_PER_REPORT));
        let report = GatewayReport {
            plan: czxid,
            name: format!("{hostname} (pid {pid})"),
            sessions: listed.to_vec(),
            follows: moved.is_some(),
            probe: probe.as_ref().map(Probe::report),
        };
        // Strings and numbers always convert.
        let data = serde_json::to_vec(&report).unwrap_or_default();
        access.add(&fence.paths.gateways, data).await?;
        rest = later;
        if rest.is_empty() {
            return Ok(());
        }
    }
}

/// Lists the sessions with which the HTTP interface has written. They have their own fence.
async fn note_http_sessions(fence: &Fence, upstream: &Upstream) {
    let top = Cells::path_of(&upstream.config.name);
    for conn in upstream.settings.http_writers.get().map(|list| list()).unwrap_or_default() {
        if let Ok(Ok(session)) = timeout(SLOW_POLL_INTERVAL, conn.session(&top)).await {
            fence.note_session(session.id());
        }
    }
}

fn unreadable() -> Refusal {
    Refusal::new("the server did not complete a read")
}

/// Fails if a forwarding address has led to servers that lack the copy.
async fn check_copy(fence: &Fence, access: &mut Access<'_>) -> Result<(), Refusal> {
    if fence.is_forwarded()
        && access.read(&fence.paths.directory).await.map_err(|_| unreadable())?.is_none()
    {
        fence.set_closed(Some(SplitPaths::LACKS_COPY.into()));
        return Err(Refusal::new(SplitPaths::LACKS_COPY));
    }
    Ok(())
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
            check_copy(fence, &mut Access::Link(link)).await?;
            fence.set_closed(None);
            return Ok(None);
        }
        let moved = until_decided(fence, upstream, &mut access).await.map_err(|_| unreadable())?;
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
    let Some(conn) = fence.authenticated().await else {
        fence.set_closed(None);
        return Ok(None);
    };
    let moved = match conn.sync("/").await {
        Ok(()) => {
            let mut access = Access::Credentials(conn);
            check_copy(fence, &mut access).await?;
            until_decided(fence, upstream, &mut access).await
        }
        Err(err) if err.kind() == ErrorKind::AuthFailed => Ok(None),
        Err(_) => Err(Unavailable),
    };
    let moved = moved.map_err(|_| unreadable())?;
    if moved.is_none() {
        fence.set_closed(None);
    }
    Ok(moved)
}

/// Reports to each `zk split` while the shared link is up.
pub(crate) async fn attend(upstream: &Upstream) -> Infallible {
    let Some(fence) = &upstream.fence else { return std::future::pending().await };
    let mut access = Access::Shared(upstream);
    let mut probe = None;
    loop {
        let watch = Request::Exists { path: fence.paths.plan.to_string(), watch: true };
        let reported = match access.call(watch).await {
            Ok(reply) if reply.code == ErrorCode::NO_NODE => {
                fence.set_planned(false);
                probe = None;
                Ok(())
            }
            Ok(_) => report(fence, upstream, &mut access, &mut probe).await,
            Err(err) => Err(err),
        };
        match reported {
            Ok(()) => fence.plan_changed.notified().await,
            Err(Unavailable) => sleep(SLOW_POLL_INTERVAL).await,
        }
    }
}

/// Like [`attend`], for a cell that enforces authentication. Returns when the state node may exist.
pub(crate) async fn attend_with_credentials(upstream: &Upstream) {
    let Some(fence) = &upstream.fence else { return std::future::pending().await };
    let Some(conn) = fence.authenticated().await else {
        return std::future::pending().await;
    };
    let mut probe = None;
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
        // Without a report, `zk split` names the sessions of this gateway, and refuses.
        let _ = report(fence, upstream, &mut Access::Credentials(conn), &mut probe).await;
        tokio::select! {
            _ = state_changed => {}
            _ = plan_changed => {}
        }
    }
}

/// Waits until the move that has led to `upstream` is reverted. Returns the ensemble from which the cell came.
pub(crate) async fn until_reverted(upstream: &Upstream) -> Arc<Upstream> {
    while let Some((config, record)) = upstream.fence.as_ref().and_then(|fence| fence.way_back()) {
        sleep(SLOW_POLL_INTERVAL).await;
        if !upstream.is_up()
            && let Ok(previous) = Upstream::new(config, Origin::Configuration, &upstream.settings)
            && timeout(DEFAULT_TIMEOUT, has_node(&previous, &record)).await == Ok(Some(true))
        {
            return previous;
        }
    }
    std::future::pending().await
}

/// Whether `upstream`, which has no shared link, has the node `path`; `None` if it is unreachable.
async fn has_node(upstream: &Upstream, path: &ZkPath) -> Option<bool> {
    let request = handshake(DEFAULT_TIMEOUT, None);
    let mut link = upstream.dial(&request, Moment::after(DEFAULT_TIMEOUT)).await.ok()?;
    let reply = link.call(&Request::Exists { path: path.to_string(), watch: false }).await.ok()?;
    if reply.code == ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH {
        let conn = upstream.fence.as_ref()?.authenticated().await?;
        return Some(conn.exists(path).await.ok()?.is_some());
    }
    // Otherwise the session expires.
    let _ = link.call(&Request::CloseSession {}).await;
    Some(reply.code == ErrorCode::OK)
}
