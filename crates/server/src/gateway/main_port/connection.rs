//! The task of a connection to the main port. It owns the sockets and the timer, and decides nothing.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, Sleep, sleep, timeout};
use zkcells::unstable::Backoff;
use zkcells::{CellName, Moment};
use zkcells_wire::{ConnectRequest, ConnectResponse, ErrorCode, OpCode, Request, raw};

use super::client::Client;
use super::machine::Machine;
use super::{Command, Dial, Greeting, Input, Outcome, Stop};
use crate::gateway::cell::{Unavailable, Upstream};
use crate::gateway::directory;
use crate::gateway::ends::{Arrival, ClientEnd, ExcessShare, LinkEnd};
use crate::gateway::link::Obstacle;
use crate::gateway::meter::Meter;
use crate::gateway::peer::Peer;
use crate::gateway::record::Password;
use crate::gateway::state::Core;
use crate::gateway::stream::{ClientStream, has_left};
use crate::socket::Socket;

/// How many bytes are read while the machine takes no requests. Reading shows when the client leaves.
const EARLY_INPUT: usize = 64 << 10;

/// How long a search waits for further cells once it has found a record.
const SEARCH_GRACE: Duration = Duration::from_millis(200);

/// The outcome of a command, with the link that it has opened for a route.
type Completion = (Outcome, Option<(usize, LinkEnd)>);

struct Connection {
    machine: Machine,
    core: Arc<Core>,
    peer: Arc<Peer>,
    client: ClientEnd,
    /// Whether the client has closed its socket after `closeSession`.
    has_left: bool,
    /// The links of the dedicated sessions, each with its route.
    links: Vec<(usize, LinkEnd)>,
    command: Option<BoxFuture<'static, Completion>>,
    timer: Pin<Box<Sleep>>,
    timer_due: Moment,
    excess: ExcessShare,
}

/// Makes a connection the only one of its session at this gateway.
struct Claim {
    core: Arc<Core>,
    peer: Arc<Peer>,
    session: i64,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.core.sessions.release(self.session, &self.peer, Moment::now());
    }
}

/// Answers the handshake `request`, and serves the client until its connection closes.
///
/// `root` is the cell that the port shows as `/`, if it does not show all cells.
pub(in crate::gateway) async fn serve(
    core: Arc<Core>,
    root: Option<CellName>,
    peer: Arc<Peer>,
    mut socket: Socket<ClientStream>,
    request: ConnectRequest,
) {
    let presented =
        Password::of(request.session_id, request.passwd.0.as_deref().unwrap_or_default());
    if request.session_id != 0 && presented.is_none() {
        socket.put(&ConnectResponse::expired(&request).encode());
        return Box::pin(socket.close()).await;
    }
    let password = presented.as_ref().map_or_else(Password::random, Password::with_new_ticket);
    // After a pause of this process, the client may have a newer connection, which this one must not replace.
    let Some(password) = password.filter(|_| presented.is_none() || !has_left(&socket)) else {
        return;
    };
    let now = Moment::now();
    let session = password.session_id();
    core.sessions.claim(session, &peer, now);
    let _claim = Claim { core: core.clone(), peer: peer.clone(), session };
    let meter = Meter::new(&core, &peer, root.as_ref().map(CellName::as_str));
    let passwords = (password, presented.map(|presented| presented.ticket));
    let (client, evidence) =
        Client::new((core.clone(), peer.clone()), root, &request, passwords, now);
    drop(request);
    let Some(machine) = Machine::new(client, evidence, now) else { return };
    let mut connection = Box::new(Connection {
        client: ClientEnd::new(socket, meter),
        has_left: false,
        links: Vec::new(),
        command: None,
        timer: Box::pin(sleep(Duration::ZERO)),
        timer_due: now,
        excess: ExcessShare::new(core.excess_bytes.clone()),
        machine,
        core,
        peer,
    });
    let Err(stop) = poll_fn(|cx| connection.poll(cx)).await;
    Box::pin(connection.end(stop)).await;
}

impl Connection {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Infallible, Stop>> {
        loop {
            self.peer.register(cx.waker());
            self.machine.handle(Input::Time(Moment::now()))?;
            let mut has_news = self.read_links(cx)?;
            has_news |= self.poll_command(cx)?;
            has_news |= self.read_client(cx)?;
            let was_accepting = self.machine.accepts_requests();
            self.machine.advance()?;
            has_news |= !was_accepting && self.machine.accepts_requests();
            has_news |= self.start_commands()?;
            has_news |= self.write(cx)?;
            if !has_news && self.poll_timer(cx).is_pending() {
                return Poll::Pending;
            }
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let due = self.machine.wake_at();
        // A timer that fires early costs less than moving it at each request.
        if self.timer.is_elapsed() || due < self.timer_due {
            self.timer.as_mut().reset(Instant::now() + due.remaining());
            self.timer_due = due;
        }
        self.timer.as_mut().poll(cx)
    }

    fn read_links(&mut self, cx: &mut Context<'_>) -> Result<bool, Stop> {
        let mut has_news = false;
        let mut unread: usize = self.links.iter().map(|(_, link)| link.unread()).sum();
        for (route, link) in &mut self.links {
            while self.machine.relay(*route).is_some()
                && self.machine.accepts_frames(*route)
                && let others = unread - link.unread()
                && let Poll::Ready(arrival) = link.poll_next(cx)
            {
                has_news = true;
                unread = others + link.unread();
                self.machine.handle(match arrival {
                    Ok(Arrival::Frame(payload)) => Input::LinkFrame(*route, payload),
                    Ok(Arrival::Bytes) => Input::LinkBytes(*route),
                    Err(_) => Input::LinkBroke(*route),
                })?;
                let held = self.machine.backlog() + unread;
                self.excess.hold(held, &self.core, &self.peer).map_err(|_| Stop::Abort)?;
            }
        }
        self.excess
            .hold(self.machine.backlog() + unread, &self.core, &self.peer)
            .map_err(|_| Stop::Abort)?;
        Ok(has_news)
    }

    fn poll_command(&mut self, cx: &mut Context<'_>) -> Result<bool, Stop> {
        let Some(Poll::Ready((outcome, link))) = self.command.as_mut().map(|it| it.poll_unpin(cx))
        else {
            return Ok(false);
        };
        self.command = None;
        self.machine.handle(Input::Outcome(outcome))?;
        if let Some((route, link)) = link.filter(|(route, _)| self.machine.relay(*route).is_some())
        {
            self.links.reserve_exact(1);
            self.links.push((route, link));
        }
        Ok(true)
    }

    fn read_client(&mut self, cx: &mut Context<'_>) -> Result<bool, Stop> {
        let mut count = 0;
        let mut has_read = false;
        while !self.client.meter.is_paused(cx) {
            let is_accepting = self.machine.accepts_requests();
            if is_accepting && self.read_request()? {
                count += 1;
                continue;
            }
            if has_read
                || self.has_left
                || (!is_accepting && self.client.socket.unread() >= EARLY_INPUT)
            {
                break;
            }
            match self.client.socket.poll_fill(cx) {
                Poll::Pending => break,
                Poll::Ready(Ok(())) => {
                    has_read = true;
                    self.machine.handle(Input::ClientBytes)?;
                }
                Poll::Ready(Err(_)) if self.machine.wants_close() => self.has_left = true,
                // The unread requests may end in a `closeSession`.
                Poll::Ready(Err(_)) if !is_accepting && self.client.socket.unread() > 0 => break,
                Poll::Ready(Err(_)) => return Err(Stop::Abort),
            }
        }
        self.core.count_requests(&self.peer, count);
        Ok(has_read || count > 0)
    }

    /// Passes the next request to the machine. Returns `false` if none has arrived.
    fn read_request(&mut self) -> Result<bool, Stop> {
        let ClientEnd { socket, meter, .. } = &mut self.client;
        // Like ZooKeeper, closes the connection without a reply if the frame length is invalid.
        let payload = socket
            .next_frame(self.core.options.limits.frame)
            .inspect_err(|_| meter.on_invalid_frame());
        let Some(payload) = payload.map_err(|_| Stop::Disconnect)? else { return Ok(false) };
        let bytes = payload.len();
        let (xid, op, body) = raw::split_request(payload).map_err(|_| Stop::Disconnect)?;
        // Current servers accept `check` only inside a multi.
        let op = OpCode::try_from(op)
            .ok()
            .filter(|op| *op != OpCode::Check)
            .ok_or(ErrorCode::UNIMPLEMENTED);
        let request =
            op.and_then(|op| Request::decode_start(op, body).map_err(|_| ErrorCode::MARSHALLING));
        meter.on_request(xid, request.as_ref().ok(), bytes, self.machine.now());
        self.machine.handle(Input::Request(xid, request, bytes))?;
        Ok(true)
    }

    /// Starts the machine's commands. Returns whether there were any.
    fn start_commands(&mut self) -> Result<bool, Stop> {
        let commands = self.machine.take_commands();
        let has_commands = !commands.is_empty();
        let is_gone = || !self.machine.wants_close() && has_left(&self.client.socket);
        for command in commands {
            let outcome = match command {
                Command::HangUp(route) => {
                    self.links.retain(|(own, _)| *own != route);
                    continue;
                }
                Command::CheckClient if is_gone() => return Err(Stop::Abort),
                // A client that has left may use another gateway, and must keep its sessions there.
                Command::Dial(dial) if dial.handshake.session_id != 0 && is_gone() => {
                    return Err(Stop::Abort);
                }
                Command::Dial(command) => {
                    self.command = Some(dial(command).boxed());
                    continue;
                }
                Command::CheckClient => std::future::ready(Outcome::Done).boxed(),
                Command::Pause(pause) => sleep(pause).map(|()| Outcome::Done).boxed(),
                Command::LookUp(upstream, paths, deadline) => {
                    look_up(upstream, paths, deadline).boxed()
                }
                Command::Search(cells) => search(cells).boxed(),
                Command::PrepareDirectory(upstream, deadline) => {
                    prepare_directory(upstream, deadline).boxed()
                }
            };
            self.command = Some(outcome.map(|outcome| (outcome, None)).boxed());
        }
        Ok(has_commands)
    }

    /// Writes to the links and to the client. Returns whether that may have unblocked the machine.
    fn write(&mut self, cx: &mut Context<'_>) -> Result<bool, Stop> {
        let mut has_news = false;
        for (route, link) in &mut self.links {
            let Some(relay) = self.machine.relay(*route) else { continue };
            match link.flush(relay, cx) {
                Ok(is_confirmed) => has_news |= is_confirmed,
                Err(_) => {
                    has_news = true;
                    self.machine.handle(Input::LinkBroke(*route))?;
                }
            }
        }
        self.client.send(self.machine.take_output());
        let is_blocked = self.machine.waits_for_socket();
        match self.client.flush(cx) {
            Ok(0) => return Ok(has_news),
            Ok(_) => {}
            Err(_) if self.machine.wants_close() => self.client.discard(),
            Err(_) => return Err(Stop::Abort),
        }
        self.machine.handle(Input::Sent(self.client.unsent()))?;
        Ok(has_news || is_blocked)
    }

    /// Rule 3: drops the links without closing their sessions, so that the client can resume them anywhere.
    async fn end(&mut self, stop: Stop) {
        self.command = None;
        self.machine.end(stop);
        for (route, mut link) in std::mem::take(&mut self.links) {
            if let Some(relay) = self.machine.relay(route) {
                link.send_last(relay);
            }
        }
        let last = self.machine.take_output();
        self.machine.leave_cells();
        if stop != Stop::Abort {
            self.client.send(last);
            self.client.close().await;
        }
    }
}

async fn look_up(upstream: Arc<Upstream>, paths: Vec<String>, deadline: Moment) -> Outcome {
    directory::look_up(&upstream, &paths, deadline)
        .await
        .map_or(Outcome::Unavailable, Outcome::LookedUp)
}

async fn search(cells: Vec<(Arc<Upstream>, String, Moment)>) -> Outcome {
    let look = |(upstream, path, deadline): (Arc<Upstream>, String, Moment)| async move {
        let lookup = directory::look_up(&upstream, &[path], deadline).await?;
        Ok::<_, Unavailable>(
            lookup.records.into_iter().flatten().next().map(|data| (upstream, data)),
        )
    };
    let mut lookups: FuturesUnordered<_> = cells.into_iter().map(look).collect();
    let mut found = Vec::new();
    let mut is_complete = true;
    loop {
        let limit = if found.is_empty() { Duration::MAX } else { SEARCH_GRACE };
        match timeout(limit, lookups.next()).await {
            Ok(Some(Ok(record))) => found.extend(record),
            Ok(Some(Err(Unavailable))) => is_complete = false,
            Ok(None) => return Outcome::Searched(found, is_complete),
            Err(_) => return Outcome::Searched(found, false),
        }
    }
}

async fn prepare_directory(upstream: Arc<Upstream>, deadline: Moment) -> Outcome {
    // This only waits for the link. The preparation fails if that is still down.
    let _ = upstream.call(&[], deadline).await;
    directory::prepare(&upstream).await.map_or(Outcome::Unavailable, |()| Outcome::Done)
}

async fn dial(Dial { route, upstream, handshake, deadline, patience }: Dial) -> Completion {
    let attempts = async {
        let mut pauses = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));
        loop {
            match upstream.open(&handshake, deadline).await {
                Ok(opened) => return Some(opened),
                Err(refusal) if refusal.obstacle == Obstacle::Full || deadline.is_past() => {
                    return None;
                }
                Err(_) => sleep(pauses.next_delay().min(deadline.remaining())).await,
            }
        }
    };
    let opened = tokio::select! {
        biased;
        () = upstream.until_down_for(patience) => None,
        opened = attempts => opened,
    };
    let Some((link, permit)) = opened else { return (Outcome::Unavailable, None) };
    let Some(response) = link.session() else { return (Outcome::Unavailable, None) };
    let greeting = Greeting { response, opened: link.opened, has_who_am_i: link.has_who_am_i };
    (Outcome::Dialed(greeting), Some((route, LinkEnd::new((link, permit), upstream))))
}
