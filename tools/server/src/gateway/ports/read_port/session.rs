//! `DedicatedSession`: a session in one cell that reads for one client, and closes with that client's connection.
//!
//! The local cell has two *aliases*: `/zk/<name>` and `/zk/local`. Its server has one watch for both, so the session
//! keeps its own table of watches to give each event the path that the client has used.

use std::time::Duration;

use bytes::BytesMut;
use zkcells::Moment;
use zkcells_wire::server::watch_table::{Kinds, WatchTable};
use zkcells_wire::{ErrorCode, OpCode, Request, WatchEvent, raw};

use super::SOLE_WATCHER;
use super::clock::Clock;
use crate::gateway::ports::relay::{Relay, Sent};
use crate::gateway::ports::watch_change::WatchChange;
use crate::mount::Mount;

/// What a session may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Only credentials. The cell enforces authentication, and would close the link at any other request.
    Unauthenticated,
    Open,
    /// Anything but a `sync`. Its server has no quorum.
    ReadOnly,
}

/// Who gets the reply to a request.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// The client, with this xid.
    Client(i32, WatchChange),
    /// `ScatterGather`, because this is one part of a request that spans cells.
    Content,
    /// Nobody, but the session is useless if it fails.
    Credentials,
    /// As `Credentials`. The client's next request waits for the events of this `setWatches`.
    Watches,
    /// Nobody. This is the session's first `sync`. The session is dropped if the reply has a lower zxid than this.
    CatchUp(i64),
    Nobody,
}

impl Purpose {
    /// Whether requests for other cells must wait for the reply.
    fn is_awaited(self) -> bool {
        matches!(self, Purpose::Client(..) | Purpose::Content | Purpose::Watches)
    }
}

pub(super) struct DedicatedSession {
    pub(super) relay: Relay<Purpose>,
    pub(super) stage: Stage,
    /// The client's watches here, by the client's paths. They distinguish the aliases of the cell.
    pub(super) watches: WatchTable,
    /// When the client last sent a request here.
    pub(super) last_used: Moment,
    /// The alias of the latest event.
    last_alias: usize,
    /// The zxid that the server must reach before the first request. It may lag behind what the client has seen.
    catch_up: Option<i64>,
    /// The number of requests in flight whose purpose is awaited.
    awaited: usize,
    /// The session timeout that the server has granted.
    timeout: Duration,
    last_request: Moment,
    /// When bytes last arrived, or could not be read.
    last_bytes: Moment,
}

impl DedicatedSession {
    /// Returns a session that has just been opened.
    pub(super) fn new(stage: Stage, catch_up: i64, timeout: Duration, now: Moment) -> Self {
        DedicatedSession {
            watches: WatchTable::default(),
            last_used: now,
            last_alias: 0,
            catch_up: (stage != Stage::ReadOnly).then_some(catch_up),
            awaited: 0,
            last_request: now,
            last_bytes: now,
            relay: Relay::new(None),
            stage,
            timeout,
        }
    }

    /// Whether no request of the client is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.awaited == 0
    }

    pub(super) fn has_watches(&self) -> bool {
        self.watches.count_of(SOLE_WATCHER) > 0
    }

    /// Sends a request with server-side paths.
    pub(super) fn send(
        &mut self,
        request: Request,
        paths: Vec<String>,
        purpose: Purpose,
        now: Moment,
    ) {
        if request.op() == OpCode::Auth {
            if self.stage == Stage::Unauthenticated {
                self.stage = Stage::Open;
            }
            // `last_request` stays as it is, because an `auth` does not keep a session alive.
            return self.relay.send(request, paths, purpose, now);
        }
        if let Some(zxid) = self.catch_up.take() {
            let sync = Request::Sync { path: "/".into() };
            self.relay.send(sync, Vec::new(), Purpose::CatchUp(zxid), now);
        }
        self.awaited += usize::from(purpose.is_awaited());
        self.last_request = now;
        self.relay.send(request, paths, purpose, now);
    }

    /// Returns the last frames for the link, which close the session. If they are lost, it expires.
    pub(super) fn close(&mut self, now: Moment) -> BytesMut {
        self.relay.send(Request::CloseSession {}, Vec::new(), Purpose::Nobody, now);
        std::mem::take(&mut self.relay.output)
    }

    /// Notes the reply to `sent`, which has `code`.
    pub(super) fn on_reply(&mut self, sent: &Sent<Purpose>, code: ErrorCode) {
        self.awaited -= usize::from(sent.purpose.is_awaited());
        if let (Purpose::Client(_, change), Some(path)) = (sent.purpose, sent.paths.first())
            && let (added, removed) = change.effect(code)
            && added != removed
        {
            self.watches.add(SOLE_WATCHER, path, added);
            self.watches.remove(SOLE_WATCHER, path, removed);
        }
    }

    /// Adds an event to `output`, once for each alias under which the client watches its node.
    pub(super) fn deliver(
        &mut self,
        mount: &Mount,
        zxid: i64,
        event: WatchEvent,
        output: &mut BytesMut,
    ) {
        let mut is_delivered = false;
        for alias in 0..mount.alias_count() {
            let Some(path) = mount.to_client(alias, &event.path) else { continue };
            if event.change().is_some_and(|kind| !self.watches.fire(&path, kind).is_empty()) {
                raw::put_event(output, zxid, &WatchEvent { path, ..event });
                self.last_alias = alias;
                is_delivered = true;
            }
        }
        // A node that was on two lists of a `setWatches` gets two events. The first has removed both watches from the
        // table, so the second matches none. It is delivered with the same alias as the first.
        if !is_delivered && let Some(path) = mount.to_client(self.last_alias, &event.path) {
            raw::put_event(output, zxid, &WatchEvent { path, ..event });
        }
    }

    /// Handles a `checkWatches` or `removeWatches` for `path` locally, if the server's watch must stay because the
    /// client also watches the `other` alias. The request asks about `kinds`, and removes `remove`.
    ///
    /// Returns whether `path` had such a watch; `None` if the request must go to the server.
    pub(super) fn remove_alias_watch(
        &mut self,
        path: &str,
        other: &str,
        (kinds, remove): (Kinds, Kinds),
    ) -> Option<bool> {
        if !self.watches.has(SOLE_WATCHER, other, kinds) {
            return None;
        }
        let has_watch = self.watches.has(SOLE_WATCHER, path, kinds);
        self.watches.remove(SOLE_WATCHER, path, remove);
        Some(has_watch)
    }

    pub(super) fn on_bytes(&mut self, now: Moment) {
        self.last_bytes = now;
    }

    /// Returns since when the server has sent nothing although a reply is due.
    pub(super) fn silent_since(&self) -> Option<Moment> {
        Some(self.relay.oldest()?.max(self.last_bytes))
    }

    /// Pings an idle session as often as a client with the session timeout `timeout` would, or as the server needs.
    pub(super) fn keep_alive(&mut self, clock: &mut Clock, timeout: Duration) {
        let interval = timeout.min(self.timeout) / 3;
        if self.stage != Stage::Unauthenticated
            && clock.poll_reached(self.last_request.plus(interval))
        {
            self.last_request = clock.now;
            self.relay.send(Request::Ping {}, Vec::new(), Purpose::Nobody, clock.now);
            // This only schedules the wake-up for the next ping.
            clock.poll_reached(clock.now.plus(interval));
        }
    }
}
