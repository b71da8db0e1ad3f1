//! Rule 1: a client has exactly one route to each cell, the shared link or a dedicated session.

use std::sync::Arc;

use bytes::BytesMut;
use zkcells::Moment;
use zkcells_wire::raw::RawReply;
use zkcells_wire::server::watch_table::{Kinds, WatchLists, WatchTable};
use zkcells_wire::{ErrorCode, OpCode, Request, WatchEvent, raw};

use super::{ClientStop, MainPortClient};
use crate::gateway::cell::{Subscription, Upstream};
use crate::gateway::paths::{Mount, Translation};
use crate::gateway::record::SessionRecord;
use crate::gateway::relay::Relay;

/// How one client reaches one cell.
pub(super) struct ClientRoute {
    pub(super) translation: Translation,
    pub(super) session: Option<Box<DedicatedSession>>,
    /// Whether the shared link has caught up for this client, and has been asked for the client's record.
    pub(super) is_entered: bool,
    /// The number of the shared link's reply to the client's last `sync`. Older entries are not used.
    pub(super) synced: u64,
    /// Whether watches of the client could not be restored here. It must reconnect when the cell recovers.
    pub(super) owes_watches: bool,
    _subscription: Subscription,
}

/// A dedicated session.
pub(super) struct DedicatedSession {
    pub(super) relay: Relay<SessionPurpose>,
    pub(super) record: SessionRecord,
    /// Whether the session may own ephemeral nodes, and is resumed after a reconnect.
    pub(super) has_record: bool,
    /// The client's watches here, by the client's paths. They tell the spellings of the cell apart.
    pub(super) watches: WatchTable,
    /// The spelling of the latest event.
    pub(super) last_spelling: usize,
    /// The newest zxid in a reply. The shared link may lag behind it.
    pub(super) zxid: i64,
    /// The number of the client's requests in flight.
    pub(super) awaited: usize,
    /// The reply to the gateway's own request, with the paths of that request.
    pub(super) own_reply: Option<(Vec<String>, RawReply)>,
    pub(super) last_request: Moment,
    /// When the last answered request was sent.
    pub(super) proved: Moment,
    /// When this session last produced a frame for the client that is not released yet.
    pub(super) spoke: Option<Moment>,
    /// The zxid that the server must reach by a `sync` before the first request.
    pub(super) catch_up: Option<i64>,
    /// Whether the server would close the link at any request: before the credentials, or after `closeSession`.
    pub(super) is_muted: bool,
}

/// Who gets the reply to a request on a dedicated session.
#[derive(Clone, Copy)]
pub(super) enum SessionPurpose {
    /// The client, with this xid.
    Client(i32, WatchChange),
    /// The gateway, which waits for it.
    Gateway,
    /// Nobody. An error disconnects the client.
    Setup,
    /// As `Setup`, for a `setWatches`. The client's next request waits for its events.
    Watches,
    /// Nobody. A server behind this zxid disconnects the client.
    CatchUp(i64),
    /// Like `Gateway`, for a request that is sent again if it, or the `CatchUp` before it, is throttled.
    Repeatable,
    Ignore,
    Close,
}

/// What a successful request does to the client's watches.
#[derive(Clone, Copy)]
pub(super) enum WatchChange {
    None,
    Add(Kinds),
    /// Adds a data watch, even if the node is missing.
    AddOnAnyNode,
    Remove(Kinds),
}

impl WatchChange {
    pub(super) fn of(request: &Request) -> WatchChange {
        match request {
            Request::Exists { watch: true, .. } => WatchChange::AddOnAnyNode,
            Request::GetData { watch: true, .. } => WatchChange::Add(Kinds::DATA),
            Request::GetChildren { watch: true, .. }
            | Request::GetChildren2 { watch: true, .. } => WatchChange::Add(Kinds::CHILDREN),
            Request::AddWatch { mode: 0, .. } => WatchChange::Add(Kinds::PERSISTENT),
            Request::AddWatch { .. } => WatchChange::Add(Kinds::RECURSIVE),
            Request::RemoveWatches { kind, .. } => {
                Kinds::of(*kind, true).map_or(WatchChange::None, WatchChange::Remove)
            }
            _ => WatchChange::None,
        }
    }

    pub(super) fn adds(self) -> bool {
        matches!(self, WatchChange::Add(_) | WatchChange::AddOnAnyNode)
    }
}

impl ClientRoute {
    pub(super) fn upstream(&self) -> &Arc<Upstream> {
        &self.translation.upstream
    }

    pub(super) fn mount(&self) -> &Mount {
        &self.translation.mount
    }

    /// Disconnects a client whose watches can be restored by now.
    pub(super) fn check_owed_watches(&self) -> Result<(), ClientStop> {
        let is_back = self.owes_watches && self.upstream().shared.status().down_since().is_none();
        if is_back { Err(ClientStop::Disconnect) } else { Ok(()) }
    }

    /// Sends a request with the client's paths on the dedicated session.
    pub(super) fn send(&mut self, mut request: Request, purpose: SessionPurpose, now: Moment) {
        let paths = self.translation.outbound(&mut request);
        if let Some(session) = &mut self.session {
            session.send(request, paths, purpose, now);
        }
    }

    /// Sets watches on the dedicated session. Watches that have missed a change after `since` fire.
    pub(super) fn set_watches(&mut self, lists: WatchLists, since: i64, now: Moment) {
        if let Some(session) = &mut self.session {
            lists.iter().for_each(|(list, path)| session.watches.add(0, path, list.kinds()));
        }
        for request in lists.into_requests(since) {
            self.send(request, SessionPurpose::Watches, now);
        }
    }
}

impl DedicatedSession {
    /// Sends a request with server-side paths.
    pub(super) fn send(
        &mut self,
        request: Request,
        paths: Vec<String>,
        purpose: SessionPurpose,
        now: Moment,
    ) {
        if request.op() == OpCode::Auth {
            self.is_muted = false;
            return self.relay.send(request, paths, purpose, now);
        }
        // The server may lag behind what the client has seen elsewhere.
        if let Some(zxid) = self.catch_up.take() {
            let sync = Request::Sync { path: "/".into() };
            self.relay.send(sync, Vec::new(), SessionPurpose::CatchUp(zxid), now);
        }
        self.awaited +=
            usize::from(matches!(purpose, SessionPurpose::Client(..) | SessionPurpose::Watches));
        self.last_request = now;
        self.relay.send(request, paths, purpose, now);
    }

    /// Whether the session has shown no sign of life after `recent`.
    pub(super) fn lacks_proof(&self, recent: Moment) -> bool {
        self.proved <= recent && self.spoke <= Some(recent)
    }

    pub(super) fn ping(&mut self, now: Moment) {
        if !self.is_muted {
            self.last_request = now;
            self.relay.send(Request::Ping {}, Vec::new(), SessionPurpose::Ignore, now);
        }
    }

    /// Applies `change` if the request on `paths` has completed with a `code` that lets it take effect.
    pub(super) fn note(&mut self, change: WatchChange, paths: &[String], code: ErrorCode) {
        let Some(path) = paths.first() else { return };
        match (change, code) {
            (WatchChange::Add(kinds), ErrorCode::OK) => self.watches.add(0, path, kinds),
            (WatchChange::AddOnAnyNode, ErrorCode::OK | ErrorCode::NO_NODE) => {
                self.watches.add(0, path, Kinds::DATA);
            }
            (WatchChange::Remove(kinds), ErrorCode::OK | ErrorCode::NO_WATCHER) => {
                self.watches.remove(0, path, kinds);
            }
            _ => {}
        }
    }

    /// Adds an event to `output`, once for each spelling in which the client watches its node.
    pub(super) fn deliver(
        &mut self,
        mount: &Mount,
        zxid: i64,
        event: WatchEvent,
        output: &mut BytesMut,
    ) {
        let mut is_delivered = false;
        for spelling in 0..mount.spellings() {
            let Some(path) = mount.to_client(spelling, &event.path) else { continue };
            if event.change().is_some_and(|kind| !self.watches.fire(&path, kind).is_empty()) {
                raw::put_event(output, zxid, &WatchEvent { path, ..event });
                self.last_spelling = spelling;
                is_delivered = true;
            }
        }
        // A node on two lists of a `setWatches` has two events, and the first has fired both watches.
        if !is_delivered && let Some(path) = mount.to_client(self.last_spelling, &event.path) {
            raw::put_event(output, zxid, &WatchEvent { path, ..event });
        }
    }
}

impl MainPortClient {
    pub(super) fn route(&self, index: usize) -> &ClientRoute {
        // Invariant: indexes come from this list, which only grows.
        &self.routes[index]
    }

    pub(super) fn route_mut(&mut self, index: usize) -> &mut ClientRoute {
        // Invariant: indexes come from this list, which only grows.
        &mut self.routes[index]
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = &DedicatedSession> {
        self.routes.iter().filter_map(|route| route.session.as_deref())
    }

    /// Returns the route to the cell of `path`; `None` if `path` is outside all cells.
    pub(super) fn locate(&mut self, path: &str) -> Option<usize> {
        if let Some(index) =
            self.routes.iter().position(|route| route.mount().split(path).is_some())
        {
            return Some(index);
        }
        match self.root.clone() {
            Some(root) => self.route_to(root.as_str()),
            None => self.route_to(path.strip_prefix("/zk/")?.split('/').next()?),
        }
    }

    /// Returns the route to `cell`; `None` if this port has no such cell.
    pub(super) fn route_to(&mut self, cell: &str) -> Option<usize> {
        let upstream = self.core.upstream(cell)?;
        if self.root.as_ref().is_some_and(|root| root.as_str() != upstream.name()) {
            return None;
        }
        let known = self.routes.iter().position(|route| route.upstream().name() == upstream.name());
        Some(known.unwrap_or_else(|| {
            let index = self.routes.len();
            let mount = if self.root.is_some() { &upstream.as_root } else { &upstream.in_tree };
            self.routes.reserve_exact(1);
            self.routes.push(ClientRoute {
                translation: Translation::new(upstream.clone(), mount.clone()),
                session: None,
                is_entered: false,
                synced: 0,
                owes_watches: false,
                _subscription: upstream.subscribe(&self.peer, index),
            });
            index
        }))
    }

    /// Returns the number of watched paths that this task stores.
    pub(super) fn own_watches(&self) -> usize {
        self.watches_above.count() + self.sessions().map(|it| it.watches.count()).sum::<usize>()
    }

    /// Returns the number of watched paths on the shared link of `route`.
    pub(super) fn shared_watches(&self, route: &ClientRoute) -> usize {
        route.upstream().shared.with_cache(|cache| cache.watch_count(Some(self.peer.key)))
    }

    /// Whether the client may watch `more` paths. Requests in flight must have ended.
    pub(super) fn has_room_for_watches(&mut self, more: usize) -> bool {
        let shared: usize = self.routes.iter().map(|route| self.shared_watches(route)).sum();
        self.watch_estimate = self.own_watches() + shared;
        self.watch_estimate + more <= self.core.options.max_watches
    }
}
