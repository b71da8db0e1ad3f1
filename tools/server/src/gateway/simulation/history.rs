//! What has really happened in a run, and the promises against which each observation of a client is checked.

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::fleet::CELLS;
use super::network::HostId;

/// A node that changes without a gateway.
pub(super) const CONFIG: &str = "/config";

/// A node that appears and vanishes. Its value is 1 while it exists, and otherwise 0.
pub(super) const FLAG: &str = "/flag";

/// A promise that a run has broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    /// A reply has overtaken another one, or a read has shown a change before its event.
    Order,
    /// A session has read an older value after a newer one.
    ReadWentBack,
    /// A read has missed a write that had finished before its `sync`.
    StaleRead,
    /// A node that exists was reported as missing or deleted.
    FalseDeletion,
    /// A connection has stayed open for a session timeout after a watched node changed, without the event.
    /// The time does not count in which the gateway was frozen, or cut off from the client.
    MissedEvent,
    /// A client of a shared link was disconnected, although no fault has lasted longer than a second.
    NeedlessDisconnect,
    TwoHolders,
    /// A write was applied after a `sync` and a read had shown that it was not.
    LateWrite,
    /// A session of the read port has expired, or any session has ended although no fault gave a reason.
    LostSession,
    /// A watcher still has an old value long after the last fault.
    StaleWatcher,
    /// A client has not been served since the last fault.
    NoProgress,
    /// A lock has stayed for three session timeouts after its holder was last connected.
    LockNotFreed,
}

/// A node: the index of its cell, and its path below the cell's root.
pub(super) type Node = (usize, String);

/// The record of one run.
pub(super) struct History {
    start: Instant,
    /// What happened, in order. Two runs with one seed have the same lines.
    pub(super) lines: Vec<String>,
    pub(super) violations: Vec<Violation>,
    last_number: u64,
    /// The times and values of the changes that bypass the gateways.
    changes: BTreeMap<Node, Vec<(Instant, u64)>>,
    /// The last value whose write has finished.
    finished: BTreeMap<Node, u64>,
    /// When a host could not reach another one, or any if that is `None`.
    silences: Vec<(HostId, Option<HostId>, Range<Instant>)>,
    /// For each client that takes itself for a lock holder, the cell, and until when.
    holders: BTreeMap<usize, (usize, Instant)>,
    /// When each session that is not connected was last connected.
    absent: BTreeMap<u64, Instant>,
    /// When the servers of each cell last gave all sessions a new timeout.
    renewed: [Instant; CELLS.len()],
    /// Sessions and requests with a lower number began before the cell was last restored or wiped.
    replaced_at: [u64; CELLS.len()],
    /// Whether the values of a cell have gone back.
    pub(super) is_restored: [bool; CELLS.len()],
}

impl History {
    pub(super) fn new() -> History {
        History {
            start: Instant::now(),
            lines: Vec::new(),
            violations: Vec::new(),
            last_number: 0,
            changes: BTreeMap::new(),
            finished: BTreeMap::new(),
            silences: Vec::new(),
            holders: BTreeMap::new(),
            absent: BTreeMap::new(),
            renewed: [Instant::now(); CELLS.len()],
            replaced_at: [0; CELLS.len()],
            is_restored: [false; CELLS.len()],
        }
    }

    pub(super) fn note(&mut self, line: Arguments<'_>) {
        self.lines.push(format!("{:6} ms  {line}", self.start.elapsed().as_millis()));
    }

    pub(super) fn violated(&mut self, violation: Violation, detail: Arguments<'_>) {
        if !self.violations.contains(&violation) {
            self.violations.push(violation);
            self.note(format_args!("VIOLATION {violation:?}: {detail}"));
        }
    }

    /// Returns a number above all earlier ones, for values, sessions and processes.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn changed(&mut self, node: Node, value: u64) {
        self.note(format_args!("{node:?} becomes {value}"));
        self.finish_write(node.clone(), value);
        self.changes.entry(node).or_default().push((Instant::now(), value));
    }

    /// Returns since when `node` has not had the value `seen`.
    pub(super) fn outdated_since(&self, node: &Node, seen: u64) -> Option<Instant> {
        let newest_first = self.changes.get(node)?.iter().rev();
        newest_first.take_while(|(_, value)| *value != seen).last().map(|(at, _)| *at)
    }

    pub(super) fn finish_write(&mut self, node: Node, value: u64) {
        self.finished.insert(node, value);
    }

    pub(super) fn last_write(&self, node: &Node) -> u64 {
        self.finished.get(node).copied().unwrap_or_default()
    }

    pub(super) fn silenced(&mut self, from: HostId, to: Option<HostId>, duration: Duration) {
        self.silences.push((from, to, Instant::now()..Instant::now() + duration));
    }

    /// Returns for how long after `start` the host `from` has been able to reach `to`.
    pub(super) fn time_in_reach(&self, from: HostId, to: HostId, start: Instant) -> Duration {
        let now = Instant::now();
        // Silences are ordered by their start, but may overlap. This keeps any time from being counted twice.
        let mut counted_to = start;
        let mut silent = Duration::ZERO;
        for (host, other, time) in &self.silences {
            if *host == from && other.is_none_or(|other| other == to) {
                let end = time.end.min(now);
                silent += end.saturating_duration_since(time.start.max(counted_to));
                counted_to = counted_to.max(end);
            }
        }
        now - start - silent
    }

    /// Notes that `client` takes itself for the holder of the lock in `cell` up to `until`.
    pub(super) fn hold(&mut self, client: usize, cell: usize, until: Instant) {
        let now = Instant::now();
        self.holders.remove(&client);
        let rival = self.holders.iter().find(|(_, held)| held.0 == cell && held.1 > now);
        if let Some((&rival, _)) = rival.filter(|_| until > now) {
            let cell = CELLS[cell];
            self.violated(Violation::TwoHolders, format_args!("{client} and {rival} in {cell}"));
        }
        self.holders.insert(client, (cell, until));
    }

    pub(super) fn stop_holding(&mut self, client: usize) {
        self.holders.remove(&client);
    }

    pub(super) fn connected(&mut self, session: u64) {
        self.absent.remove(&session);
    }

    pub(super) fn disconnected(&mut self, session: u64) {
        self.absent.entry(session).or_insert_with(Instant::now);
    }

    /// Returns how long `session` has been disconnected, at most since `cell` last renewed all session timeouts.
    pub(super) fn absence(&self, session: u64, cell: usize) -> Duration {
        let since = self.absent.get(&session).map(|since| self.renewed[cell].max(*since));
        since.map(|since| since.elapsed()).unwrap_or_default()
    }

    pub(super) fn sessions_renewed(&mut self, cell: usize) {
        self.renewed[cell] = Instant::now();
    }

    /// Notes that `cell` was restored or wiped. Its lock holders cannot know that.
    pub(super) fn replaced(&mut self, cell: usize) {
        self.replaced_at[cell] = self.next_number();
        self.holders.retain(|_, held| held.0 != cell);
        self.sessions_renewed(cell);
    }

    /// Whether `cell` was restored or wiped after a session or a request got `number`.
    pub(super) fn was_replaced(&self, cell: usize, number: u64) -> bool {
        number < self.replaced_at[cell]
    }
}
