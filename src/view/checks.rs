//! Finds the changes that have no event: those of ACLs, and of nodes that were private at the time.
//!
//! The views of a session take turns to send one `exists`. A view compares that stat with its own, and reads the node
//! or lists its children only if they differ.

use std::convert::Infallible;
use std::time::Duration;

use parking_lot::RwLock;

use super::filter::NodeFilter;
use super::nodes::{NodeStore, Snapshot};
use super::stat_checks::{Checked, StatChecks};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{ErrorKind, Moment, Session, SessionState, Stat, ZkPath};
use crate::runtime::background::sleep;
use crate::runtime::backoff;

/// The average time between two checks of a session.
const INTERVAL: Duration = Duration::from_secs(10);

/// What a view must read again.
pub(super) enum Outdated {
    Node(ZkPath),
    /// The children of this node, which had this `pzxid` if it was found.
    Children(ZkPath, Option<i64>),
}

/// The checks of one view in one session.
pub(super) struct Checks<'a> {
    /// Bound to `session`, so that no cache replies.
    pub(super) conn: &'a dyn Conn,
    pub(super) session: &'a Session,
    pub(super) filter: &'a NodeFilter,
    pub(super) nodes: &'a RwLock<NodeStore>,
    pub(super) report: &'a (dyn Fn(Outdated) + Sync),
}

impl Checks<'_> {
    /// Checks the root and the other nodes, each in their turns.
    pub(super) async fn run(&self) -> Infallible {
        let top = self.filter.skip_literal_names(self.filter.root.clone());
        tokio::select! {
            never = self.check_root(&top) => never,
            never = self.check_other_nodes(&top), if self.filter.has_below(&top) => never,
        }
    }

    async fn check_root(&self, top: &ZkPath) -> Infallible {
        loop {
            self.wait_for_turn(Checked::Root).await;
            self.check(top).await;
        }
    }

    async fn check_other_nodes(&self, top: &ZkPath) -> Infallible {
        // Nodes that arrive during a round wait for the next one, because the round might otherwise never end.
        let mut round = Vec::new();
        loop {
            self.wait_for_turn(Checked::OtherNode).await;
            let next = {
                let nodes = self.nodes.read();
                while round.pop_if(|path| !nodes.knows(path)).is_some() {}
                if round.is_empty() {
                    round.extend(nodes.paths().filter(|path| *path != top).cloned());
                }
                round.pop()
            };
            self.check(next.as_ref().unwrap_or(top)).await;
        }
    }

    async fn wait_for_turn(&self, checked: Checked) {
        let next = || Moment::after(backoff::about(INTERVAL));
        let checks: StatChecks = self.session.extension();
        let mut turn = checks.next_turn(checked).await;
        sleep(turn.due.get_or_insert_with(next).remaining()).await;
        *turn.due = Some(next());
    }

    async fn check(&self, path: &ZkPath) {
        // A reconnect reads all nodes again, and the view retries unreadable nodes by itself.
        let is_connected = self.session.state() == SessionState::Connected;
        if !is_connected || self.nodes.read().unreadable.contains_key(path) {
            return;
        }
        match self.conn.exists(path).await {
            Ok(found) => self.compare(path, found),
            Err(err) if err.kind() != ErrorKind::NoAuth => {}
            Err(_) if self.filter.has(path) => (self.report)(Outdated::Node(path.clone())),
            Err(_) => (self.report)(Outdated::Children(path.clone(), None)),
        }
    }

    fn compare(&self, path: &ZkPath, found: Option<Stat>) {
        let nodes = self.nodes.read();
        let state = |stat: Stat| (stat.czxid, stat.mzxid, stat.aversion);
        let stored = nodes.snapshot.get(path).map(|node| node.stat);
        let listed = nodes.outline.get(path).copied().flatten();
        if self.filter.has(path) && found.map(state) != stored.map(state) {
            (self.report)(Outdated::Node(path.clone()));
        }
        let pzxid = found.map(|stat| stat.pzxid);
        let has_other_children = match listed {
            Some(_) => pzxid != listed,
            None => found.is_some_and(|stat| stat.num_children > 0),
        };
        if has_other_children
            && self.filter.has_below(path)
            && !found.is_some_and(|stat| has_all_children(&nodes.snapshot, path, &stat))
        {
            (self.report)(Outdated::Children(path.clone(), pzxid));
        }
    }
}

/// Whether `snapshot` has as many children of `dir` as its `stat` shows, among them the one whose creation came last.
///
/// That saves a large group a listing for each member that joins. If one of these children is gone, its own turn shows
/// that, and the numbers then differ.
fn has_all_children(snapshot: &Snapshot, dir: &ZkPath, stat: &Stat) -> bool {
    let names = snapshot.children(dir);
    let is_newest =
        |name: &&str| snapshot.get(dir.child(name)).is_some_and(|it| it.stat.czxid == stat.pzxid);
    usize::try_from(stat.num_children) == Ok(names.len()) && names.iter().rev().any(is_newest)
}
