//! `DedicatedSession`: a session in one cell that serves one client, with the proofs that it is alive.

use std::time::Duration;

use bytes::BytesMut;
use zkcells::Moment;
use zkcells_wire::server::watch_table::{Kinds, WatchTable};
use zkcells_wire::{ErrorCode, OpCode, Request, WatchEvent, raw};

use super::clock::Clock;
use crate::gateway::paths::Mount;
use crate::gateway::record::SessionRecord;
use crate::gateway::relay::{Relay, Sent};
use crate::gateway::watch_change::WatchChange;

/// What ties the client's session to a dedicated session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Binding {
    /// Nothing. The session has only read, and another one can replace it.
    None,
    /// The same, but it owns record 0 in its cell, which stops the first write of a former gateway.
    Fence,
    /// It may own ephemeral nodes, and the client's home has no record of it yet.
    Unlisted,
    /// It may own ephemeral nodes, and is resumed after a reconnect.
    Listed,
}

/// What a session may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Only credentials. The cell enforces authentication, and would close the link at any other request.
    Unauthenticated,
    Open,
    /// Only reads. Its server has no quorum.
    ReadOnly,
    /// Nothing. It has sent `closeSession`.
    Closing,
}

/// Who gets the reply to a request.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// The client, with this xid.
    Client(i32, WatchChange),
    /// The reply to a request that spans cells.
    Part,
    /// The procedure that waits for it.
    Procedure,
    /// Nobody, but the session is useless if it fails.
    Credentials,
    /// As `Credentials`. The client's next request waits for the events of this `setWatches`.
    Watches,
    /// Nobody. A server behind this zxid is useless.
    CatchUp(i64),
    /// Nobody. It sets a watch on the client's record, which must be missing.
    RecordWatch,
    Nobody,
    Close,
}

impl Purpose {
    /// Whether requests for other cells must wait for the reply.
    fn is_awaited(self) -> bool {
        matches!(self, Purpose::Client(..) | Purpose::Part | Purpose::Watches)
    }
}

/// When a session has last shown that it is alive.
struct Proofs {
    last_request: Moment,
    /// When the last answered request was sent.
    answered: Moment,
    /// When the session last produced a frame for the client that is not released yet.
    spoke: Option<Moment>,
    /// When bytes last arrived, or could not be read.
    last_bytes: Moment,
}

pub(super) struct DedicatedSession {
    pub(super) relay: Relay<Purpose>,
    pub(super) record: SessionRecord,
    pub(super) binding: Binding,
    pub(super) stage: Stage,
    /// The client's watches here, by the client's paths. They tell the spellings of the cell apart.
    pub(super) watches: WatchTable,
    /// When the client last sent a request here.
    pub(super) last_used: Moment,
    /// The spelling of the latest event.
    last_spelling: usize,
    /// Each request that is sent from now on sees all writes up to this zxid.
    pub(super) zxid: i64,
    /// The zxid that the server must reach before the first request. It may lag behind what the client has seen.
    catch_up: Option<i64>,
    /// The number of requests in flight whose purpose is awaited.
    awaited: usize,
    proofs: Proofs,
}

impl DedicatedSession {
    /// Returns a session whose handshake was sent at `opened`.
    pub(super) fn new(
        (relay, record): (Relay<Purpose>, SessionRecord),
        stage: Stage,
        catch_up: i64,
        opened: Moment,
    ) -> Self {
        DedicatedSession {
            binding: Binding::None,
            watches: WatchTable::default(),
            last_used: opened,
            last_spelling: 0,
            zxid: 0,
            // A read-only server refuses `sync`.
            catch_up: (stage != Stage::ReadOnly).then_some(catch_up),
            awaited: 0,
            proofs: Proofs {
                last_request: opened,
                answered: opened,
                spoke: None,
                last_bytes: opened,
            },
            relay,
            record,
            stage,
        }
    }

    /// Whether the client's session ends with this one.
    pub(super) fn is_bound(&self) -> bool {
        matches!(self.binding, Binding::Unlisted | Binding::Listed)
    }

    /// Whether no request of the client is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.awaited == 0 && !self.relay.is_unconfirmed()
    }

    pub(super) fn has_watches(&self) -> bool {
        self.watches.count_of(0) > 0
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
            // Servers do not count it as a sign of life.
            return self.relay.send(request, paths, purpose, now);
        }
        // A transaction passes the leader, as a `sync` does.
        let is_barrier = matches!(purpose, Purpose::Procedure) && request.is_transaction();
        if !is_barrier && let Some(zxid) = self.catch_up.take() {
            self.relay.send(
                Request::Sync { path: "/".into() },
                Vec::new(),
                Purpose::CatchUp(zxid),
                now,
            );
        }
        self.awaited += usize::from(purpose.is_awaited());
        self.proofs.last_request = now;
        self.relay.send(request, paths, purpose, now);
    }

    /// Makes the following requests see all writes up to `zxid`.
    pub(super) fn catch_up_to(&mut self, zxid: i64, now: Moment) {
        if zxid > self.zxid && self.stage == Stage::Open {
            self.zxid = zxid;
            if self.catch_up.is_none() {
                self.send(Request::Sync { path: "/".into() }, Vec::new(), Purpose::Nobody, now);
            }
        }
    }

    pub(super) fn close(&mut self, now: Moment) {
        if self.stage != Stage::Closing {
            self.catch_up = None;
            self.send(Request::CloseSession {}, Vec::new(), Purpose::Close, now);
            self.stage = Stage::Closing;
        }
    }

    /// Notes the reply to `sent`, which has `zxid` and `code`.
    pub(super) fn on_reply(
        &mut self,
        sent: &Sent<Purpose>,
        (zxid, code): (i64, ErrorCode),
        now: Moment,
    ) {
        self.zxid = self.zxid.max(zxid);
        self.awaited -= usize::from(sent.purpose.is_awaited());
        if sent.op != OpCode::Auth {
            self.proofs.answered = self.proofs.answered.max(sent.at);
        }
        match (sent.purpose, sent.paths.first()) {
            (Purpose::Client(_, change), path) => {
                self.proofs.spoke = Some(now);
                let (added, removed) = change.effect(code);
                if let Some(path) = path.filter(|_| added != removed) {
                    self.watches.add(0, path, added);
                    self.watches.remove(0, path, removed);
                }
            }
            (Purpose::Procedure, _) if code == ErrorCode::OK => {
                self.catch_up.take_if(|needed| *needed <= zxid);
            }
            _ => {}
        }
    }

    /// Adds an event to `output`, once for each spelling in which the client watches its node.
    pub(super) fn deliver(
        &mut self,
        mount: &Mount,
        (zxid, event): (i64, WatchEvent),
        output: &mut BytesMut,
        now: Moment,
    ) {
        self.proofs.spoke = Some(now);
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

    /// Removes the watches of one spelling, if the server's watch also serves the `other` spelling of the path.
    ///
    /// Returns whether there were such watches; `None` if the server must decide.
    pub(super) fn remove_one_spelling(
        &mut self,
        (path, other): (&str, &str),
        (kinds, remove): (Kinds, Kinds),
    ) -> Option<bool> {
        if !self.watches.has(0, other, kinds) {
            return None;
        }
        let has_watch = self.watches.has(0, path, kinds);
        self.watches.remove(0, path, remove);
        Some(has_watch)
    }

    /// Whether the session is bound, and has answered no request that was sent after `recent`.
    pub(super) fn lacks_proof(&self, recent: Moment) -> bool {
        self.is_bound() && self.proofs.answered <= recent
    }

    /// Rule 4: whether the held frames must wait for this session. Frames of its own are as good as on a server.
    pub(super) fn holds_output(&self, recent: Moment) -> bool {
        (self.lacks_proof(recent) && self.proofs.spoke <= Some(recent))
            || self.relay.is_unconfirmed()
    }

    pub(super) fn on_output_released(&mut self) {
        self.proofs.spoke = None;
    }

    pub(super) fn on_bytes(&mut self, now: Moment) {
        self.proofs.last_bytes = now;
    }

    /// Returns since when the server has sent nothing although a reply is due.
    pub(super) fn silent_since(&self) -> Option<Moment> {
        Some(self.relay.oldest()?.max(self.proofs.last_bytes))
    }

    /// Rule 3: pings at most every T/6, and only soon after the client was heard.
    ///
    /// A ping is due if the client was heard after the last request, or if frames wait for a proof.
    pub(super) fn keep_alive(
        &mut self,
        clock: &mut Clock,
        timeout: Duration,
        is_proof_wanted: bool,
    ) {
        let is_wanted = self.owes_ping(clock) || (is_proof_wanted && self.is_bound());
        if is_wanted && clock.has_reached(self.proofs.last_request.plus(timeout / 6)) {
            self.ping(clock, timeout);
        }
    }

    /// Whether the server has not heard of the session since the gateway last heard the client.
    pub(super) fn owes_ping(&self, clock: &Clock) -> bool {
        self.proofs.last_request < clock.last_heard
    }

    pub(super) fn ping(&mut self, clock: &Clock, timeout: Duration) {
        let may_send = matches!(self.stage, Stage::Open | Stage::ReadOnly);
        if may_send && clock.now < clock.last_heard.plus(timeout / 3) {
            self.proofs.last_request = clock.now;
            self.relay.send(Request::Ping {}, Vec::new(), Purpose::Nobody, clock.now);
        }
    }
}
