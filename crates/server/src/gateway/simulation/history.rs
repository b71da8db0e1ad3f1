//! What has really happened in a run, and the promises against which each observation of a client is checked.

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::time::Duration;

use tokio::time::Instant;

use super::fleet::CELLS;

/// A promise that a run has broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    /// A reply has overtaken another one, or a read has shown a change before its event.
    Order,
    /// A session has read an older value after a newer one.
    ReadWentBack,
    /// A read has missed a write that another client had finished through the same gateway.
    StaleRead,
    /// A node that exists was reported as missing or deleted.
    FalseDeletion,
    /// A connection has stayed open for a session timeout after a watched node changed, without the event,
    /// and the gateway still sent frames when its disconnect was due.
    DeafWatcher,
    TwoHolders,
    /// A write was applied after a `sync` and a read had shown that it was not.
    LateWrite,
    /// A session has ended although no cell failed in which it had written.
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
    /// The last value that was written through each gateway process.
    finished: BTreeMap<(u64, Node), u64>,
    /// For each client that takes itself for a lock holder, the cell, and until when.
    holders: BTreeMap<usize, (usize, Instant)>,
    /// When each session that is not connected was last connected.
    absent: BTreeMap<u64, Instant>,
    /// When the servers of each cell last gave all sessions a new timeout.
    renewed: [Instant; CELLS.len()],
    is_restored: [bool; CELLS.len()],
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
            holders: BTreeMap::new(),
            absent: BTreeMap::new(),
            renewed: [Instant::now(); CELLS.len()],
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
        self.changes.entry(node).or_default().push((Instant::now(), value));
    }

    /// Returns the time of the first change of `node` to a value above `seen`.
    pub(super) fn first_change(&self, node: &Node, seen: u64) -> Option<Instant> {
        self.changes.get(node)?.iter().find(|(_, value)| *value > seen).map(|(at, _)| *at)
    }

    pub(super) fn finish_write(&mut self, process: u64, node: Node, value: u64) {
        self.finished.insert((process, node), value);
    }

    pub(super) fn last_write(&self, process: u64, node: Node) -> u64 {
        self.finished.get(&(process, node)).copied().unwrap_or_default()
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

    /// Returns for how long `cell` has had no reason to keep `session`.
    pub(super) fn absence(&self, session: u64, cell: usize) -> Duration {
        let since = self.absent.get(&session).map(|since| self.renewed[cell].max(*since));
        since.map(|since| since.elapsed()).unwrap_or_default()
    }

    pub(super) fn sessions_renewed(&mut self, cell: usize) {
        self.renewed[cell] = Instant::now();
    }

    /// Notes that `cell` has lost the values from `first_lost` on. A watcher that reads afterwards gets no event for them.
    pub(super) fn restored(&mut self, cell: usize, first_lost: u64) {
        for (_, changes) in self.changes.iter_mut().filter(|(node, _)| node.0 == cell) {
            changes.retain(|(_, value)| *value < first_lost);
        }
        self.is_restored[cell] = true;
        // The clients are about to notice that their connections have broken.
        self.holders.retain(|_, held| held.0 != cell);
        self.sessions_renewed(cell);
    }

    pub(super) fn is_restored(&self, cell: usize) -> bool {
        self.is_restored[cell]
    }
}
