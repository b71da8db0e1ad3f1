//! Step 2 of a round: writes a heartbeat on the primary, and reads the changed nodes as they were at one zxid.

use std::collections::BTreeSet;

use super::super::GlobalOptions;
use super::super::nodes::{Beat, Heartbeat, json, random};
use super::super::pairs::Nodes;
use super::collect::{Changes, Inbox};
use crate::conn::{Conn, ConnExt as _};
use crate::model::{ErrorKind, Result, Stat, Version, ZkPath};
use crate::tree::cut::Tracker;

/// How often a round tries to read a cut. Writers wait meanwhile.
const MAX_CUT_TRIES: usize = 10;
/// How many ACLs are remembered from one cut to the next. Reading one costs a request.
const MAX_REMEMBERED_ACLS: usize = 10_000;

/// A round after step 2.
pub(super) struct Round {
    /// The paths that had changed when the round began.
    pub(super) changed: BTreeSet<ZkPath>,
    pub(super) heartbeat: Beat,
    /// `None` if the tree is too busy, or events were lost.
    pub(super) cut: Option<Cut>,
}

/// A state that the primary really had.
pub(super) struct Cut {
    /// The replicated nodes that have changed since the last cut.
    pub(super) nodes: Nodes,
    /// The stat of the node `writes`. Its `mzxid` is the position.
    pub(super) writes: Stat,
}

/// Reads the cuts for one replica.
pub(super) struct Cutter<'a> {
    options: &'a GlobalOptions,
    primary: &'a dyn Conn,
    inbox: &'a Inbox,
    tracker: Tracker,
    heartbeat: ZkPath,
    heartbeat_version: i32,
}

impl<'a> Cutter<'a> {
    /// Returns the cutter for the replica `member`. Call `restart` before the first cut.
    pub(super) fn new(
        options: &'a GlobalOptions,
        primary: &'a dyn Conn,
        inbox: &'a Inbox,
        member: &str,
        heartbeat_version: i32,
    ) -> Self {
        let tracker = Tracker::new(options.scope(&options.top), true);
        let heartbeat = options.heartbeat(member);
        Cutter { options, primary, inbox, tracker, heartbeat, heartbeat_version }
    }

    /// Returns all changes so far. The next cut has only later ones.
    pub(super) fn restart(&mut self) -> Changes {
        self.tracker = Tracker::new(self.options.scope(&self.options.top), true);
        self.tracker.limit_rounds(MAX_CUT_TRIES);
        self.tracker.keep_acls(MAX_REMEMBERED_ACLS);
        // So the cut is not older than the heartbeat, and has exactly the writes up to the position.
        self.tracker.always_read([self.heartbeat.clone(), self.options.writes()]);
        self.inbox.restart(Box::new(self.tracker.recorder()))
    }

    /// Runs the step. The replica has the round `finished`, and may be applying the round with the id `applying`.
    pub(super) async fn cut(
        &mut self,
        changed: BTreeSet<ZkPath>,
        finished: Beat,
        applying: Option<u32>,
    ) -> Result<Round> {
        let id = random();
        let started = applying.into_iter().chain([id]).collect();
        let data = json(&Heartbeat { finished, started });
        // The server applies this write before the reads of the cut.
        let stat = self.primary.set(&self.heartbeat, data, Version::Exact(self.heartbeat_version));
        let (stat, found) = tokio::join!(stat, self.tracker.cut(self.primary));
        let stat = stat?;
        self.heartbeat_version = stat.version;
        let heartbeat = Beat { id: Some(id), zxid: stat.mzxid, time: stat.mtime, writes: 0 };
        let cut = match found {
            // The inbox does not pass gaps to the tracker, whose cut may therefore lack changes.
            Ok(_) if self.inbox.has_gap() => None,
            Ok(found) => Some(self.split(found.nodes)?),
            Err(err) if err.kind() == ErrorKind::Contended => None,
            Err(err) => return Err(err),
        };
        Ok(Round { changed, heartbeat, cut })
    }

    /// Separates the metadata from the replicated nodes.
    fn split(&self, mut nodes: Nodes) -> Result<Cut> {
        let path = self.options.writes();
        let writes = nodes.remove(&path).transpose()?.flatten();
        let writes = writes.ok_or_else(|| crate::Error::new("get", &path, ErrorKind::NoNode))?;
        nodes.retain(|path, _| self.options.is_replicated(path));
        Ok(Cut { nodes, writes: writes.stat })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::super::nodes::parse;
    use super::super::tests::{Cell, record};
    use super::*;
    use crate::model::{Op, TreeWatch};

    async fn watched(cell: &Cell) -> (Arc<Inbox>, TreeWatch) {
        let inbox = Arc::new(Inbox::default());
        let mut watch = cell.primary.watch_tree("/").await.unwrap();
        let receiver = inbox.clone();
        let options = cell.options.clone();
        watch.deliver_to(move |event| receiver.receive(&options, event));
        (inbox, watch)
    }

    async fn cutter<'a>(cell: &'a Cell, inbox: &'a Inbox) -> Cutter<'a> {
        let member = &cell.state.identity.member;
        let version = cell.primary.get(cell.options.heartbeat(member)).await.unwrap().stat.version;
        let mut cutter = Cutter::new(&cell.options, &cell.primary, inbox, member, version);
        cutter.restart();
        cutter
    }

    async fn next(cutter: &mut Cutter<'_>) -> Round {
        cutter.cut(cutter.inbox.take_paths(), Beat::default(), Some(7)).await.unwrap()
    }

    #[tokio::test]
    async fn a_cut_has_the_changed_nodes_and_the_last_write() {
        let cell = Cell::with_tree(r#"{"/a": "0", "/b": "0"}"#).await;
        let (inbox, _watch) = watched(&cell).await;
        let mut cutter = cutter(&cell, &inbox).await;
        cell.primary.set("/a", "1", Version::Any).await.unwrap();
        let writes = cell.primary.set(cell.options.writes(), "", Version::Any).await.unwrap();
        let round = next(&mut cutter).await;
        let cut = round.cut.unwrap();
        assert_eq!(Vec::from_iter(cut.nodes.into_keys()), ["/a"]);
        assert_eq!(cut.writes, writes);
        let node = cell.primary.get(&cutter.heartbeat).await.unwrap();
        let heartbeat: Heartbeat = parse(&cutter.heartbeat, &node.data).unwrap();
        assert_eq!(heartbeat.started, [7, round.heartbeat.id.unwrap()]);
    }

    #[tokio::test]
    async fn a_node_that_changes_again_needs_no_request_for_its_acl() {
        let cell = Cell::with_tree(r#"{"/a": "0"}"#).await;
        let (inbox, _watch) = watched(&cell).await;
        let mut cutter = cutter(&cell, &inbox).await;
        cell.primary.set("/a", "1", Version::Any).await.unwrap();
        next(&mut cutter).await;
        cell.primary.set("/a", "2", Version::Any).await.unwrap();
        let requests = record(&cell.primary);
        next(&mut cutter).await;
        assert_eq!(*requests.lock(), ["set", "read_many"]);
    }

    #[tokio::test]
    async fn a_remembered_acl_is_not_used_after_it_has_changed() {
        let cell = Cell::with_tree(r#"{"/a": "0"}"#).await;
        let (inbox, _watch) = watched(&cell).await;
        let mut cutter = cutter(&cell, &inbox).await;
        cell.primary.set("/a", "1", Version::Any).await.unwrap();
        next(&mut cutter).await;
        let acl = vec![crate::Acl::world(crate::Perms::READ)];
        cell.primary.set("/a", "2", Version::Any).await.unwrap();
        cell.primary.set_acl("/a", acl.clone(), Version::Any).await.unwrap();
        let (_, node) = next(&mut cutter).await.cut.unwrap().nodes.pop_first().unwrap();
        assert_eq!(node.unwrap().unwrap().acl, acl);
    }

    #[tokio::test]
    async fn a_gap_during_the_step_leaves_no_cut() {
        let cell = Cell::with_tree("{}").await;
        let (inbox, _watch) = watched(&cell).await;
        let mut cutter = cutter(&cell, &inbox).await;
        let receiver = inbox.clone();
        cell.primary.on(move |request| {
            if matches!(request.op, Op::ReadMany(_)) {
                receiver.note_gap();
            }
            None
        });
        assert!(next(&mut cutter).await.cut.is_none());
    }
}
