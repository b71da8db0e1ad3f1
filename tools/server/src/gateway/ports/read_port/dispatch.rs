//! `Dispatcher`: starts a client's requests in order, and picks the link for each.
//!
//! A request starts when all earlier ones have replies, or were sent on the same link. So replies
//! and events keep their order.
//!
//! | term | meaning |
//! |---|---|
//! | step | an item of the [`Queue`]: a request, or a part of one |
//! | route | how this client reaches one cell: by the shared link, or by a dedicated session |
//! | shared link | the gateway's anonymous session with a cell, which has the cache |
//! | sync link | a second session beside the shared link, which carries the `sync` requests |
//! | dedicated session | a session for this client alone, for example because it has credentials or reads in bulk |
//! | catch-up | a `sync` before the first use of a route, so that the client reads nothing older than it has seen |
//! | position | the [`ClientPosition`] in reply headers, which says up to which zxid the client has all events |
//! | enforcing | a cell that rejects anonymous sessions |
//!
//! The parent module states the rules and their time limits.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use zkcells::{CellName, Moment};
use zkcells_wire::raw::RawReply;
use zkcells_wire::server::watch_table::{List, WatchLists};
use zkcells_wire::{ClientInfo, ErrorCode, JuteRecord, OpCode, Request, Response, raw};

use super::queue::{InFlight, LinkRequirement, MAX_SHARED_REQUEST, Queue, QueuedRequest, Work};
use super::routes::{OutageImpact, Place, Reading, Route};
use super::scatter_gather::{self, ScatterGather};
use super::session::{Purpose, Stage};
use super::virtual_nodes::{VirtualNodes, check_multi_read, removal, removal_reply};
use super::writes::{Rejections, is_write};
use super::{Context, Stop};
use crate::gateway::cache::entries::{CacheReader, WantedWatch, WatchUsage};
use crate::gateway::cache::peer::{ReadResult, SharedReply};
use crate::gateway::cache::position::{ClientPosition, RelativePosition};
use crate::gateway::cache::shared_link::{NodeRead, NotSent, ReadOutcome, ReadTerms};
use crate::gateway::ports::watch_change::WatchChange;

/// How many requests of one client may be in flight on a shared link.
const MAX_FORWARDED: usize = 64;

/// For how many nodes a client may have values of unknown size in flight on a shared link.
///
/// The limit keeps bulk reads from delaying the other clients of that link.
const MAX_UNKNOWN_SIZES: usize = 4;

/// A client whose queue asks for more values of unknown size than this counts as a bulk reader.
const MAX_WAITING_SIZES: usize = 16;

/// How many steps of one client are looked at ahead of their turn.
const LOOK_AHEAD: usize = 128;

/// A bulk reader returns to the shared link after this many reads in a row that the cache could have served.
const REPEATS_TO_RETURN: usize = 256;

/// The size of all paths that one client may watch.
const MAX_WATCH_BYTES: usize = 32 << 20;

/// The limits on one client's credentials: their number, and the size of each in bytes.
const MAX_CREDENTIALS: usize = 64;
const MAX_CREDENTIAL_BYTES: usize = 16 << 10;

/// In how many unknown cells one client may restore watches.
const MAX_UNWATCHED_CELLS: usize = 4096;

/// The pause after a server has throttled the `sync` that comes before the first use of a cell.
const THROTTLED_PAUSE: Duration = Duration::from_millis(100);

/// How long a cache miss waits for a leader election, if the client gets stale reads.
const MISS_PATIENCE: Duration = Duration::from_secs(5);

/// The same, if the miss holds up other requests.
const BLOCKING_MISS_PATIENCE: Duration = Duration::from_secs(1);

const TOO_MANY_WATCHES: &str =
    "it watches too many paths; raise --max-watches, unless the paths take 32 MiB";

/// What follows an attempt to start the next request.
pub(super) enum Next {
    /// The request has started, so the one after it may start, too.
    Continue,
    /// There is no request, or it must wait for an input.
    Wait,
    /// This route needs a dedicated session first.
    Dial(usize, LinkRequirement),
    /// This route must give up its dedicated session first.
    HangUp(usize),
}

/// Who serves a step.
enum Target {
    Cell(usize),
    UnknownCell(CellName),
    Gateway,
}

#[derive(Default)]
pub(super) struct Dispatcher {
    pub(super) queue: Queue,
    /// The route of the last request. Only this route may have requests in flight.
    current: usize,
    pub(super) scatter_gather: ScatterGather,
    virtual_nodes: VirtualNodes,
    /// An upper bound on the client's watches.
    watch_estimate: WatchUsage,
    rejections: Rejections,
    /// When a throttled `sync` may be sent again.
    throttled_until: Option<Moment>,
    /// Since when the client has waited for a reply of the sync link.
    syncing_since: Option<Moment>,
    /// Whether the client has used a cell that this gateway does not know.
    has_used_unknown_cell: bool,
    /// The unknown cells whose watches were not restored. If a reload adds one, a read could overtake its event.
    unwatched_cells: BTreeSet<String>,
}

/// The order of requests, and their failures.
impl Dispatcher {
    /// Whether no request of the client is in flight.
    pub(super) fn is_idle(&self, cx: &Context) -> bool {
        self.queue.in_flight == InFlight::Nothing
            && cx.routes.session(self.current).is_none_or(|it| it.is_idle())
    }

    pub(super) fn start_next(&mut self, cx: &mut Context) -> Result<Next, Stop> {
        let Some(step) = self.queue.next() else { return Ok(Next::Wait) };
        let target = target(cx, step);
        let watched =
            step.request().filter(|it| WatchChange::of(it).adds()).and_then(Request::path);
        let added = WatchUsage {
            paths: usize::from(watched.is_some()),
            bytes: watched.map_or(0, str::len),
        };
        let is_idle = self.is_idle(cx);
        // The estimate ignores watches that have fired. Near the limit they are counted exactly, which is possible only
        // while no request is in flight.
        let is_near_limit = added.paths > 0 && !fits(cx, [self.watch_estimate, added]);
        let is_on_current = matches!(target, Target::Cell(index) if index == self.current);
        if !is_idle && (is_near_limit || !is_on_current) {
            return Ok(Next::Wait);
        }
        if is_near_limit && !self.recount_and_check_watches(cx, added) {
            cx.client.log_refusal(TOO_MANY_WATCHES);
            return Ok(self.finish(cx, &Err(ErrorCode::THROTTLED_OP)));
        }
        let next = match target {
            Target::Cell(index) => self.start_in_cell(cx, index, is_idle)?,
            Target::UnknownCell(name) => {
                self.note_unknown_cell(cx, &name);
                self.fail(cx)?
            }
            Target::Gateway => self.respond(cx)?,
        };
        if matches!(next, Next::Continue) {
            self.watch_estimate = [self.watch_estimate, added].into_iter().sum();
        }
        Ok(next)
    }

    /// Starts the next step on the route `index`, or what that route needs first: a catch-up or a dedicated session.
    fn start_in_cell(
        &mut self,
        cx: &mut Context,
        index: usize,
        is_idle: bool,
    ) -> Result<Next, Stop> {
        self.current = index;
        let Some(step) = self.queue.next() else { return Ok(Next::Wait) };
        let required = required_link(cx, index, step);
        let route = &mut cx.routes[index];
        route.has_synced |= step.is_sync();
        if !self.unwatched_cells.is_empty() && self.unwatched_cells.remove(route.upstream().name())
        {
            route.impact = OutageImpact::WatchesLost;
        }
        let may_read_stale = required == LinkRequirement::SharedLink
            && cx.client.stale_until(route.upstream(), cx.clock.now).is_some();
        let has_lost_watches = route.impact == OutageImpact::WatchesLost && !may_read_stale;
        // A new dedicated session catches up by itself, but only the shared link can check the position of a client.
        let must_catch_up = !route.is_entered
            && !may_read_stale
            && (required == LinkRequirement::SharedLink || cx.client.is_resumed)
            && required != LinkRequirement::ReadOnlySession
            && !route.upstream().is_enforcing();
        let must_dial = required > LinkRequirement::SharedLink && route.session.is_none();
        if !is_idle && (has_lost_watches || must_catch_up || must_dial) {
            Ok(Next::Wait)
        } else if has_lost_watches {
            self.fail(cx)
        } else if must_catch_up {
            self.catch_up(cx)
        } else if must_dial {
            Ok(Next::Dial(index, required))
        } else if route.session.is_some() {
            Ok(self.start_on_session(cx, is_idle))
        } else {
            self.start_on_shared_link(cx)
        }
    }

    /// Replies to the first step, which has reached no cell.
    fn finish(&mut self, cx: &mut Context, result: &Result<Response, ErrorCode>) -> Next {
        let Some(QueuedRequest { xid, .. }) = self.queue.pop() else { return Next::Wait };
        cx.reply(xid, result);
        Next::Continue
    }

    /// Whether the requests for the route `index` must stop waiting for its cell, which is silent `since`.
    ///
    /// They wait less if they hold up a request for another cell. The machine runs again when their wait ends.
    pub(super) fn poll_given_up(&self, cx: &mut Context, index: usize, since: Moment) -> bool {
        let mount = cx.routes[index].mount();
        let is_elsewhere = |step: &QueuedRequest| match &step.work {
            Work::Content(other, _) | Work::Watches(other, ..) | Work::Watch(other, ..) => {
                *other != index
            }
            Work::Request(request) => {
                request.path().is_some_and(|path| mount.split(path).is_none())
            }
            Work::Reply(_) | Work::Collect(_) => false,
        };
        let mut patience = cx.client.patience();
        if !cx.routes[index].upstream().is_up() && self.queue.iter().any(is_elsewhere) {
            patience = patience.min(cx.client.core.settings.max_silence());
        }
        cx.clock.poll_reached(since.plus(patience))
    }

    /// Disconnects the client if its `sync` takes as long as a client waits for a silent server.
    ///
    /// The cell counts as up meanwhile, but another gateway may have a server that reaches the leader.
    pub(super) fn limit_sync(&mut self, cx: &mut Context) {
        if self.queue.is_syncing() {
            let since = *self.syncing_since.get_or_insert(cx.clock.now);
            if cx.clock.poll_reached(since.plus(cx.client.timeout * 2 / 3)) {
                cx.clock.leave_within(Duration::ZERO);
            }
        }
    }

    /// Fails the first step, because its cell is unavailable, and makes the client reconnect.
    ///
    /// A client that gets stale reads stays until they end.
    pub(super) fn fail(&mut self, cx: &mut Context) -> Result<Next, Stop> {
        let Some(step) = self.queue.first() else { return Ok(Next::Wait) };
        cx.client.core.unsent.fetch_add(1, Ordering::Relaxed);
        let stale_time = match target(cx, step) {
            Target::Cell(index)
                if required_link(cx, index, step) == LinkRequirement::SharedLink =>
            {
                let end = cx.client.stale_until(cx.routes[index].upstream(), cx.clock.now);
                end.map(|end| end.duration_since(cx.clock.now))
            }
            _ => None,
        };
        if let Work::Watches(index, ..) | Work::Watch(index, ..) = step.work {
            let waited = cx.clock.now.duration_since(step.arrived);
            self.queue.pop();
            cx.routes[index].impact = OutageImpact::WatchesLost;
            // A client that restores watches has just reconnected, most likely from another gateway. It already knows
            // of the outage, so it is not disconnected again at once.
            let grace = (cx.client.timeout * 2 / 3).saturating_sub(waited);
            cx.clock.leave_within(stale_time.unwrap_or(grace));
            return Ok(Next::Continue);
        }
        if let Target::Cell(index) = target(cx, step) {
            let route = &mut cx.routes[index];
            route.impact = route.impact.max(OutageImpact::Failed);
            cx.client.log_refusal(format!(
                "a request was not sent, because {} is down or accepts no connection",
                route.upstream().name()
            ));
        }
        match stale_time {
            Some(time) => cx.clock.leave_within(time),
            None => cx.on_connection_loss()?,
        }
        if let Work::Content(index, _) = step.work {
            self.queue.pop();
            self.scatter_gather.add(index, Err(ErrorCode::CONNECTION_LOSS), 0)?;
            return Ok(Next::Continue);
        }
        Ok(self.finish(cx, &Err(ErrorCode::CONNECTION_LOSS)))
    }

    fn note_unknown_cell(&mut self, cx: &Context, name: &CellName) {
        self.has_used_unknown_cell = true;
        cx.client.core.warn_of_unknown_cell(cx.client.peer.address, name);
    }

    /// Fires the watches on the list of cells. A client that has used an unknown cell reconnects, as it may exist now.
    pub(super) fn on_cells_changed(&mut self, cx: &mut Context) {
        self.virtual_nodes.on_cells_changed(cx);
        if self.has_used_unknown_cell {
            cx.clock.leave_within(Duration::ZERO);
        }
    }

    /// Returns the watches that are not on a shared link.
    pub(super) fn own_watches(&self, cx: &Context) -> WatchUsage {
        [self.virtual_nodes.watch_usage(), cx.routes.own_watches()].into_iter().sum()
    }

    /// Recounts the client's watches, and returns whether `more` fit. Requests in flight must have completed.
    fn recount_and_check_watches(&mut self, cx: &Context, more: WatchUsage) -> bool {
        self.watch_estimate =
            cx.routes.iter().map(Route::shared_watches).chain([self.own_watches(cx)]).sum();
        fits(cx, [self.watch_estimate, more])
    }
}

fn fits(cx: &Context, usages: [WatchUsage; 2]) -> bool {
    let usage: WatchUsage = usages.into_iter().sum();
    usage.paths <= cx.client.core.options.max_watches && usage.bytes <= MAX_WATCH_BYTES
}

/// Returns who serves `step`. For a request that spans cells, that is the gateway, which splits it.
fn target(cx: &mut Context, step: &QueuedRequest) -> Target {
    let request = match &step.work {
        Work::Content(index, _) | Work::Watches(index, ..) | Work::Watch(index, ..) => {
            return Target::Cell(*index);
        }
        Work::Reply(_) | Work::Collect(_) | Work::Request(Request::GetEphemerals { .. }) => {
            return Target::Gateway;
        }
        Work::Request(write) if is_write(write) => return Target::Gateway,
        // The gateway rejects it, so that no write in it reaches a cell.
        Work::Request(Request::MultiRead { ops }) if check_multi_read(ops).is_err() => {
            return Target::Gateway;
        }
        Work::Request(request) => request,
    };
    let Some(path) = request.path() else { return Target::Gateway };
    let first = cx.routes.locate(&cx.client, path);
    let others = scatter_gather::places(cx, request).into_iter().filter(|place| *place != first);
    // One unknown cell fails the whole request, so it takes precedence over the other places.
    let other = others.max_by_key(|place| matches!(place, Place::Unknown(_)));
    match (first, other) {
        (Place::Unknown(name), _) | (_, Some(Place::Unknown(name))) => Target::UnknownCell(name),
        (Place::Cell(index), None) => Target::Cell(index),
        _ => Target::Gateway,
    }
}

/// Returns what `step` needs of the route `index`, for this client and in the present state of the cell.
fn required_link(cx: &Context, index: usize, step: &QueuedRequest) -> LinkRequirement {
    let client = &cx.client;
    let route = &cx.routes[index];
    let own = step.required_link();
    let is_read_only = match &route.session {
        Some(session) => session.stage == Stage::ReadOnly,
        None => client.allows_read_only() && route.upstream().is_read_only(),
    };
    if is_read_only {
        return LinkRequirement::ReadOnlySession;
    }
    if own > LinkRequirement::SharedLink || route.session.is_some() {
        return own;
    }
    // The shared link is anonymous.
    if !client.credentials.is_empty() || route.upstream().is_enforcing() {
        LinkRequirement::Session
    } else if matches!(route.reading, Reading::Bulk { .. }) && route.upstream().is_up() {
        LinkRequirement::Bulk
    } else {
        LinkRequirement::SharedLink
    }
}

/// Returns the cell's zxid up to which a client at `seen` has events; 0 unless it is the client's main cell.
fn zxid_seen(cx: &Context, route: &Route, seen: ClientPosition) -> i64 {
    match route.relative_position(&cx.client, seen) {
        RelativePosition::At(zxid) => zxid,
        RelativePosition::Unknown | RelativePosition::Ahead => 0,
    }
}

/// Requests on a dedicated session.
impl Dispatcher {
    fn start_on_session(&mut self, cx: &mut Context, is_idle: bool) -> Next {
        let route = &mut cx.routes[self.current];
        let Some(step) = self.queue.next() else { return Next::Wait };
        let returns_to_shared_link =
            matches!(route.reading, Reading::Bulk { repeats: REPEATS_TO_RETURN.. })
                && step.cached_read().is_some()
                && route.could_share(&cx.client);
        // A client can watch one node under both `/zk/local` and the cell's name, but the server has one watch for
        // both. So the gateway may have to reply to a `checkWatches` or `removeWatches` itself.
        let kinds = step.request().and_then(|request| removal(&cx.client, request));
        let other_alias = kinds.and_then(|_| route.mount().other_alias(step.request()?.path()?));
        let Some(session) = &mut route.session else { return Next::Wait };
        // A hang-up would lose the replies in flight, and a reply from the gateway would overtake them.
        if session.relay.is_full()
            || (!is_idle && (returns_to_shared_link || other_alias.is_some()))
        {
            return Next::Wait;
        }
        if returns_to_shared_link {
            return Next::HangUp(self.current);
        }
        if let (Some(Ok(kinds)), Some(other), Some(path)) =
            (kinds, other_alias, step.request().and_then(Request::path))
            && let Some(has_watch) = session.remove_alias_watch(path, &other, kinds)
        {
            return self.finish(cx, &removal_reply(has_watch));
        }
        if let Reading::Bulk { repeats } = route.reading {
            let was_read = |(path, ..): (&str, _, _)| {
                route.upstream().shared.note_bypass(&route.mount().to_server(path))
            };
            let is_repeat =
                route.could_share(&cx.client) && step.cached_read().is_some_and(was_read);
            route.reading = Reading::Bulk { repeats: if is_repeat { repeats + 1 } else { 0 } };
        }
        self.relay(cx);
        Next::Continue
    }

    /// Sends the first step on the dedicated session.
    fn relay(&mut self, cx: &mut Context) {
        let now = cx.clock.now;
        let Some(QueuedRequest { xid, work, .. }) = self.queue.pop() else { return };
        match work {
            Work::Request(request) => {
                let purpose = Purpose::Client(xid, WatchChange::of(&request));
                cx.routes[self.current].send(request, purpose, now);
            }
            Work::Content(index, request) => cx.routes[index].send(request, Purpose::Content, now),
            Work::Watches(index, lists, seen) => {
                let since = zxid_seen(cx, &cx.routes[index], seen);
                cx.routes[index].set_watches(*lists, since, now);
            }
            Work::Watch(index, list, path, since) => {
                cx.routes[index].set_watches([(list, path)].into_iter().collect(), since, now);
            }
            Work::Reply(_) | Work::Collect(_) => {}
        }
    }
}

/// Returns the read of `step` with its path on the servers, if the cache of `route` can serve it.
fn node_read<'a>(route: &'a Route, step: &'a QueuedRequest) -> Option<NodeRead<'a>> {
    let (path, part, watch) = step.cached_read().filter(|_| step.bytes <= MAX_SHARED_REQUEST)?;
    route.mount().split(path)?;
    Some(NodeRead { path: route.mount().to_server(path), part, watch })
}

/// Requests on the shared link.
impl Dispatcher {
    /// Makes the shared link catch up before the client's first use of it, as a new session would.
    fn catch_up(&mut self, cx: &mut Context) -> Result<Next, Stop> {
        if let (Some(until), Some(step)) = (self.throttled_until, self.queue.first()) {
            if self.poll_given_up(cx, self.current, step.arrived) {
                self.throttled_until = None;
                return self.fail(cx);
            }
            if !cx.clock.poll_reached(until) {
                return Ok(Next::Wait);
            }
        }
        let shared = &cx.routes[self.current].upstream().shared;
        if let Err(why) = shared.forward(&cx.client.peer, &Request::Sync { path: "/".into() }) {
            return self.on_not_sent(cx, &why);
        }
        self.queue.in_flight = InFlight::CatchUp;
        Ok(Next::Wait)
    }

    fn on_caught_up(&mut self, cx: &mut Context, SharedReply { reply, number }: &SharedReply) {
        self.queue.in_flight = InFlight::Nothing;
        self.throttled_until = None;
        if reply.code != ErrorCode::OK {
            self.throttled_until = Some(cx.clock.now.plus(THROTTLED_PAUSE));
            return;
        }
        let route = &mut cx.routes[self.current];
        route.is_entered = true;
        // The client's own `sync` may not have gone through this link, so the catch-up stands in for it.
        if route.has_synced || cx.client.has_synced_all {
            route.synced = *number;
        }
        // The cell was restored. The position must not claim events that are still to come.
        if route.relative_position(&cx.client, cx.client.position) == RelativePosition::Ahead {
            cx.client.position = ClientPosition::default();
        }
    }

    fn start_on_shared_link(&mut self, cx: &mut Context) -> Result<Next, Stop> {
        let Some(step) = self.queue.next() else { return Ok(Next::Wait) };
        let route = &cx.routes[self.current];
        let is_first = self.queue.in_flight == InFlight::Nothing;
        if let Some(read) = node_read(route, step) {
            let is_admitted = || {
                read.watch != WantedWatch::NoWatch
                    || route.upstream().shared.with_cache(|it| it.admits(&read.path))
            };
            return match is_first {
                true => self.read_cache(cx),
                // The cache serves only the first request. A read that bypasses it can be pipelined.
                false if is_admitted() => Ok(Next::Wait),
                false => self.forward(cx),
            };
        }
        let Some(request) = step.request() else {
            // The only step here without a request is a part of a `setWatches`.
            return Ok(if is_first { self.split_watches(cx) } else { Next::Wait });
        };
        match removal(&cx.client, request) {
            // The server does not know the watches of single clients, so the gateway checks and removes them itself.
            Some(kinds) if is_first => Ok(self.remove_shared_watch(cx, kinds)),
            Some(_) => Ok(Next::Wait),
            None => self.forward(cx),
        }
    }

    /// Serves the first step from the cache, or starts a fetch of its node.
    fn read_cache(&mut self, cx: &mut Context) -> Result<Next, Stop> {
        let route = &cx.routes[self.current];
        let Some(step) = self.queue.first() else { return Ok(Next::Wait) };
        let (Some(read), Some((path, ..))) = (node_read(route, step), step.cached_read()) else {
            return Ok(Next::Wait);
        };
        let reader = CacheReader { key: cx.client.peer.key, alias: route.mount().alias(path) };
        let terms = ReadTerms {
            now: cx.clock.now,
            synced: route.synced,
            accepts_stale: cx.client.allows_read_only(),
        };
        let shared = &route.upstream().shared;
        let watch = read.watch;
        match shared.read((&cx.client.peer, reader), &read, terms) {
            ReadOutcome::Hit(found) => {
                self.finish_read(cx, found);
                if watch == WantedWatch::NoWatch && !self.queue.is_empty() {
                    self.read_more_hits(cx, terms);
                }
            }
            ReadOutcome::StaleHit(found) => {
                // If the client has seen newer data, its position would hide the events of the watches that it sets now.
                if route.relative_position(&cx.client, cx.client.position)
                    == RelativePosition::Ahead
                {
                    cx.client.position = ClientPosition::default();
                    cx.client.position.advance(route.tag, found.zxid);
                }
                // No link backs this watch, so the client is disconnected unless the cell recovers in time.
                if watch != WantedWatch::NoWatch {
                    cx.routes[self.current].watch_deadline = shared.stale_until(cx.clock.now);
                }
                self.finish_read(cx, found);
            }
            ReadOutcome::Fetching => {
                let ahead = self.queue.iter().skip(1).take(LOOK_AHEAD);
                shared.read_ahead(ahead.map_while(|step| node_read(route, step)), terms);
                self.queue.in_flight = InFlight::Fetch;
            }
            ReadOutcome::NotAdmitted => return self.forward(cx),
            ReadOutcome::NotSent(why) => return self.on_not_sent(cx, &why),
        }
        Ok(Next::Continue)
    }

    /// Serves the cache hits that follow the first one. They set no watch, so the checks of the first read cover them.
    fn read_more_hits(&mut self, cx: &mut Context, terms: ReadTerms) {
        let route = &cx.routes[self.current];
        let reads = self.queue.iter().take(LOOK_AHEAD).map_while(|step| node_read(route, step));
        for found in route.upstream().shared.read_hits(&cx.client.peer, reads, terms) {
            self.finish_read(cx, found);
        }
    }

    /// Lets a step wait that the shared link has not taken, or fails it if its cell has been down for too long.
    fn on_not_sent(&mut self, cx: &mut Context, why: &NotSent) -> Result<Next, Stop> {
        if matches!(why, NotSent::Down) && self.queue.in_flight == InFlight::Nothing {
            let upstream = cx.routes[self.current].upstream();
            let reads_stale = cx.client.stale_until(upstream, cx.clock.now).is_some();
            let down_since = upstream.shared.status().down_since();
            let since = *self.queue.first_outage.get_or_insert(down_since.unwrap_or(cx.clock.now));
            let is_blocking = self.queue.iter().nth(1).is_some();
            let patience = if is_blocking { BLOCKING_MISS_PATIENCE } else { MISS_PATIENCE };
            if (reads_stale && cx.clock.poll_reached(since.plus(patience)))
                || self.poll_given_up(cx, self.current, since)
            {
                return self.fail(cx);
            }
        }
        // A message, or the time, makes the machine run again.
        Ok(Next::Wait)
    }

    /// Serves the first step, a read, with the result of a fetch, of which `bytes` count for this client.
    pub(super) fn on_found(&mut self, cx: &mut Context, found: ReadResult, bytes: usize) {
        cx.routes[self.current].reading.on_reply(bytes, cx.clock.now);
        self.finish_read(cx, found);
    }

    fn finish_read(&mut self, cx: &mut Context, found: ReadResult) {
        let Some(QueuedRequest { xid, work: Work::Request(request), .. }) = self.queue.pop() else {
            return;
        };
        let route = &cx.routes[self.current];
        // A stale read must not claim the events of watches that could not be restored.
        if route.impact != OutageImpact::WatchesLost {
            cx.client.position.advance(route.tag, found.zxid);
        }
        let (body, stat) = match found.result {
            Ok(found) => found,
            Err(code) => return cx.reply(xid, &Err(code)),
        };
        let put_body = |to: &mut BytesMut| {
            to.put_slice(&body);
            // Unlike `getChildren2`, `getChildren` has no stat in its reply.
            if request.op() != OpCode::GetChildren {
                JuteRecord::write(&stat, to);
            }
        };
        let zxid = cx.client.position.encode();
        let Some(path) = request.path().filter(|path| route.translation.is_config(path)) else {
            return raw::put_reply_with(&mut cx.output, (xid, zxid, ErrorCode::OK), put_body);
        };
        // The reply for `/zookeeper/config` must be translated, which hides the addresses of the servers.
        let mut whole = BytesMut::new();
        put_body(&mut whole);
        let reply = RawReply { xid, zxid, code: ErrorCode::OK, body: whole.freeze() };
        route.translation.put_reply(
            &mut cx.output,
            (xid, zxid),
            (request.op(), &[path.into()]),
            &reply,
        );
    }

    /// Sends the next request on the shared link, as one request.
    fn forward(&mut self, cx: &mut Context) -> Result<Next, Stop> {
        let route = &mut cx.routes[self.current];
        let Some(step) = self.queue.next() else { return Ok(Next::Wait) };
        let sizes = step.unknown_sizes();
        if sizes > 0
            && matches!(route.reading, Reading::Light(_))
            && route.upstream().is_up()
            && self.reads_in_bulk(route)
        {
            // The step stays in the queue. Its next attempt asks for a dedicated session.
            route.reading = Reading::BULK;
            return Ok(Next::Continue);
        }
        let forwarded = self.queue.forwarded();
        let sizes_in_flight: usize =
            self.queue.iter().take(forwarded).map(QueuedRequest::unknown_sizes).sum();
        // A `sync` takes another link than a read.
        let changes_links = forwarded > 0 && step.is_sync() != self.queue.is_syncing();
        if changes_links
            || forwarded >= MAX_FORWARDED
            || (sizes_in_flight > 0 && sizes_in_flight + sizes > MAX_UNKNOWN_SIZES)
        {
            return Ok(Next::Wait);
        }
        let Some(mut request) = step.request().cloned() else { return Ok(Next::Wait) };
        route.translation.outbound(&mut request);
        let shared = &route.upstream().shared;
        if let Err(why) = shared.forward(&cx.client.peer, &request) {
            return self.on_not_sent(cx, &why);
        }
        if let Some(read) = node_read(route, step) {
            shared.note_bypass(&read.path);
        }
        self.queue.in_flight = InFlight::Forwarded(forwarded + 1);
        Ok(Next::Continue)
    }

    /// Whether the waiting requests would get too many values of unknown size from the shared link.
    fn reads_in_bulk(&self, route: &Route) -> bool {
        if self.queue.next().is_some_and(|step| step.unknown_sizes() > MAX_UNKNOWN_SIZES) {
            return true;
        }
        let is_here = |step: &&QueuedRequest| {
            step.request()
                .and_then(Request::path)
                .is_some_and(|it| route.mount().split(it).is_some())
        };
        let waiting = self.queue.iter().take(LOOK_AHEAD).take_while(is_here);
        let mut first_reads = Vec::new();
        let mut others = 0;
        for step in waiting.filter(|step| step.unknown_sizes() > 0) {
            // Reads that the cache will take do not count, and neither does a repeated read of a node.
            match node_read(route, step) {
                None => others += step.unknown_sizes(),
                Some(read)
                    if read.watch != WantedWatch::NoWatch || first_reads.contains(&read.path) => {}
                Some(read)
                    if route.upstream().shared.with_cache(|cache| cache.admits(&read.path)) => {}
                Some(read) => first_reads.push(read.path),
            }
            if others + first_reads.len() > MAX_WAITING_SIZES {
                return true;
            }
        }
        false
    }

    /// Takes the reply to the oldest request on the shared link.
    pub(super) fn on_forwarded(
        &mut self,
        cx: &mut Context,
        shared: &SharedReply,
    ) -> Result<(), Stop> {
        self.syncing_since = None;
        if self.queue.in_flight == InFlight::CatchUp {
            self.on_caught_up(cx, shared);
            return Ok(());
        }
        let SharedReply { reply, number } = shared;
        let Some(QueuedRequest { xid, work, .. }) = self.queue.pop() else { return Ok(()) };
        let is_part = matches!(work, Work::Content(..));
        let (Work::Request(mut request) | Work::Content(_, mut request)) = work else {
            return Ok(());
        };
        let route = &mut cx.routes[self.current];
        route.reading.on_reply(reply.body.len(), cx.clock.now);
        // From now on, the client uses only entries that are fetched after this reply.
        if request.op() == OpCode::Sync {
            route.synced = *number;
        }
        // `forward` has translated only a copy, because the step must be able to start again after a break.
        let paths = route.translation.outbound(&mut request);
        cx.client.position.advance(route.tag, reply.zxid);
        if is_part {
            return self.scatter_gather.add(
                self.current,
                route.translation.inbound(request.op(), &paths, reply),
                reply.body.len(),
            );
        }
        let header = (xid, cx.client.position.encode());
        route.translation.put_reply(&mut cx.output, header, (request.op(), &paths), reply);
        Ok(())
    }

    /// Notes that the steps in flight on the shared link of the route `index` get no reply. They start again.
    pub(super) fn on_link_down(&mut self, index: usize) {
        if index == self.current {
            self.syncing_since = None;
            self.queue.in_flight = InFlight::Nothing;
        }
    }

    fn remove_shared_watch(
        &mut self,
        cx: &mut Context,
        kinds: super::virtual_nodes::Removal,
    ) -> Next {
        let route = &cx.routes[self.current];
        let path = self.queue.first().and_then(|step| step.request()?.path()).unwrap_or_default();
        let reader = CacheReader { key: cx.client.peer.key, alias: route.mount().alias(path) };
        let path = route.mount().to_server(path);
        let has_watch = route.upstream().shared.with_cache(|cache| {
            // A watch that has fired is gone, and its event comes first.
            let is_settled = !cx.client.peer.has_messages();
            is_settled.then(|| kinds.map(|kinds| cache.remove_watch(reader, &path, kinds)))
        });
        match has_watch {
            Some(has_watch) => self.finish(cx, &has_watch.and_then(removal_reply)),
            None => Next::Wait,
        }
    }

    /// Replaces the first step with one step for each of its watches.
    fn split_watches(&mut self, cx: &Context) -> Next {
        if let Some(QueuedRequest {
            xid, arrived, work: Work::Watches(index, lists, seen), ..
        }) = self.queue.pop()
        {
            let since = zxid_seen(cx, &cx.routes[index], seen);
            let watches =
                lists.into_paths().map(|(list, path)| (Work::Watch(index, list, path, since), 0));
            self.queue.push_parts((xid, arrived), watches);
        }
        Next::Continue
    }
}

/// Requests that the gateway handles itself. No other request is in flight.
impl Dispatcher {
    fn respond(&mut self, cx: &mut Context) -> Result<Next, Stop> {
        // A reply comes after the events that have arrived so far.
        let Some(step) = self.queue.first().filter(|_| !cx.client.peer.has_messages()) else {
            return Ok(Next::Wait);
        };
        let xid = step.xid;
        let request = match &step.work {
            // ZooKeeper also closes the connection after this reply.
            Work::Reply(Err(code @ ErrorCode::UNIMPLEMENTED)) => {
                cx.client.log_refusal("a request has an unknown opcode");
                raw::put_reply(&mut cx.output, xid, -1, &Err(*code));
                return Err(Stop::Disconnect);
            }
            Work::Reply(result) => return Ok(self.finish(cx, &result.clone())),
            Work::Collect(write) if is_write(write) => {
                if !cx.clock.poll_reached(self.rejections.due(step.arrived)) {
                    return Ok(Next::Wait);
                }
                let code = self.scatter_gather.reject(cx, write);
                self.rejections.add(&cx.client, write, code, cx.clock.now);
                return Ok(self.finish(cx, &Err(code)));
            }
            Work::Collect(request) => {
                let result = self.scatter_gather.collect(cx, request);
                return Ok(self.finish(cx, &result));
            }
            _ => step.request().ok_or(Stop::Disconnect)?,
        };
        let result = match request {
            Request::CloseSession {} => {
                cx.reply(xid, &Ok(Response::CloseSession {}));
                return Err(Stop::Disconnect);
            }
            Request::Auth { .. } => return self.authenticate(cx),
            // A SASL exchange belongs to one connection, and the client may use several cells.
            Request::Sasl { .. } => {
                cx.client.log_refusal("the read port has no SASL; use a cell port");
                raw::put_sasl_failure(&mut cx.output, xid);
                return Err(Stop::Disconnect);
            }
            Request::SetWatches { .. } | Request::SetWatches2 { .. } => {
                return self.restore_watches(cx);
            }
            // No write reaches a cell, so the session owns no nodes.
            Request::GetEphemerals { .. } => Ok(Response::GetEphemerals { paths: Vec::new() }),
            Request::WhoAmI {} => Ok(who_am_i(cx)),
            Request::MultiRead { ops } if check_multi_read(ops).is_err() => {
                Err(ErrorCode::MARSHALLING)
            }
            Request::MultiRead { .. } => return Ok(self.scatter(cx)),
            Request::Sync { .. } => {
                cx.client.has_synced_all = true;
                return Ok(self.scatter(cx));
            }
            write if is_write(write) => return Ok(self.scatter(cx)),
            request => self.virtual_nodes.respond(&cx.client, request),
        };
        Ok(self.finish(cx, &result))
    }

    /// Replaces the first request with its part for each cell, and a final step for the reply.
    fn scatter(&mut self, cx: &mut Context) -> Next {
        if let Some(QueuedRequest { xid, arrived, bytes, work: Work::Request(request) }) =
            self.queue.pop()
        {
            let parts = scatter_gather::parts(cx, &request).into_iter().map(|(index, part)| {
                let bytes = part.encode().len();
                (Work::Content(index, part), bytes)
            });
            self.queue.push_parts((xid, arrived), parts.chain([(Work::Collect(request), bytes)]));
        }
        Next::Continue
    }

    /// Accepts credentials at once. A cell that rejects them later closes the connection with `AuthFailed`.
    fn authenticate(&mut self, cx: &mut Context) -> Result<Next, Stop> {
        let Some(QueuedRequest {
            xid,
            arrived,
            bytes,
            work: Work::Request(Request::Auth { kind, scheme, mut auth }),
        }) = self.queue.pop()
        else {
            return Ok(Next::Wait);
        };
        // Servers take the address from the connection.
        let has_effect = scheme != "ip";
        // A copy, so that the credentials do not keep the socket's whole buffer alive.
        auth.0 = auth.0.as_deref().map(Bytes::copy_from_slice);
        let request = Request::Auth { kind, scheme, auth };
        let credentials = &cx.client.credentials;
        let is_new = has_effect && !credentials.contains(&request);
        if is_new && (credentials.len() >= MAX_CREDENTIALS || bytes > MAX_CREDENTIAL_BYTES) {
            cx.client.log_refusal("it sent too many credentials, or they are too long");
            raw::put_reply(&mut cx.output, xid, 0, &Err(ErrorCode::AUTH_FAILED));
            return Err(Stop::Disconnect);
        }
        raw::put_reply(&mut cx.output, xid, 0, &Ok(Response::Auth {}));
        if !is_new {
            return Ok(Next::Continue);
        }
        let mut moves = Vec::new();
        for index in cx.routes.indexes() {
            let route = &mut cx.routes[index];
            match &route.session {
                Some(_) => route.send(request.clone(), Purpose::Credentials, cx.clock.now),
                // Servers send events only to clients that may read the node, so the watches must move.
                None if route.shared_watches().paths > 0 => {
                    moves.push((Work::Watches(index, Box::default(), cx.client.position), 0))
                }
                None => {}
            }
        }
        cx.client.credentials.push(request);
        self.queue.push_parts((xid, arrived), moves.into_iter());
        Ok(Next::Continue)
    }

    /// Splits a `setWatches` into one step for each cell, and a final step for the reply.
    fn restore_watches(&mut self, cx: &mut Context) -> Result<Next, Stop> {
        let Some(QueuedRequest { xid, arrived, bytes, work: Work::Request(request) }) =
            self.queue.pop()
        else {
            return Ok(Next::Wait);
        };
        let Some((lists, seen)) = WatchLists::of(request) else { return Ok(Next::Wait) };
        // A path can be on several lists, so one request may exceed the limit. Clients ignore the error.
        if !self.recount_and_check_watches(cx, WatchUsage::default()) {
            cx.client.log_refusal(TOO_MANY_WATCHES);
            cx.reply(xid, &Err(ErrorCode::THROTTLED_OP));
            return Err(Stop::Disconnect);
        }
        self.watch_estimate =
            [self.watch_estimate, WatchUsage { paths: lists.iter().count(), bytes }]
                .into_iter()
                .sum();
        let mut by_route: Vec<Vec<(List, String)>> = Vec::new();
        for (list, path) in lists.into_paths() {
            match cx.routes.locate(&cx.client, &path) {
                Place::Virtual => self.virtual_nodes.restore(cx, list, &path),
                Place::Unknown(name) => {
                    self.note_unknown_cell(cx, &name);
                    cx.clock.leave_within(cx.client.timeout * 2 / 3);
                    self.unwatched_cells.insert(name.as_str().into());
                    if self.unwatched_cells.len() > MAX_UNWATCHED_CELLS {
                        return Err(Stop::Disconnect);
                    }
                }
                Place::Cell(index) => {
                    weigh_restored_watch(&mut cx.routes[index], &path);
                    by_route.resize_with(by_route.len().max(index + 1), Vec::new);
                    if let Some(watches) = by_route.get_mut(index) {
                        watches.push((list, path));
                    }
                }
            }
        }
        let seen = ClientPosition::decode(seen);
        let parts = by_route.into_iter().enumerate().filter(|(_, watches)| !watches.is_empty());
        let parts = parts.map(|(index, watches)| {
            (Work::Watches(index, Box::new(watches.into_iter().collect()), seen), 0)
        });
        self.queue.push_parts(
            (xid, arrived),
            parts.chain([(Work::Reply(Ok(Response::SetWatches {})), bytes)]),
        );
        Ok(Next::Continue)
    }
}

/// Counts a watch that the shared link would have to fetch.
fn weigh_restored_watch(route: &mut Route, path: &str) {
    if route.session.is_some() || route.reading == Reading::Crowded {
        return;
    }
    let path = route.mount().to_server(path);
    let was_read = route
        .upstream()
        .shared
        .with_cache(|cache| (!cache.has_node(&path)).then(|| cache.recent.note(&path)));
    if let Some(was_read) = was_read {
        route.reading.on_restored_watch(was_read);
    }
}

fn who_am_i(cx: &Context) -> Response {
    let identity =
        |scheme: &str, user: String| ClientInfo { scheme: scheme.into(), user: Some(user) };
    let users = cx.client.credentials.iter().filter_map(|request| match request {
        Request::Auth { scheme, auth, .. } if scheme == "digest" => {
            let secret = String::from_utf8_lossy(auth.0.as_deref()?);
            Some(identity("digest", secret.split(':').next()?.to_string()))
        }
        _ => None,
    });
    let address = identity("ip", cx.client.peer.address.ip().to_string());
    Response::WhoAmI { identities: [address].into_iter().chain(users).collect() }
}
