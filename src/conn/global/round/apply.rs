//! Step 5 of a round: sends a plan to the replica.
//!
//! Each *batch* is a `multi` that checks the replica's identity and sets its node `applied`. So it fails if the
//! replica was sealed, or another replicator has written. The last batch of a round moves the position. Unless it
//! is the only batch, the module `undo` first saves the nodes that will change.

use std::sync::Arc;

use super::super::GlobalOptions;
use super::super::nodes::{Applied, Beat, Integrity, LowCounter, MemberState, Position, json};
use super::super::pairs::{Nodes, Pairs, pair, read};
use super::collect::Inbox;
use super::compare::ReplicaNodes;
use super::counters::{Counters, MAX_STEPS_IN_ROUND};
use super::plan::{RoundPlan, delete};
use super::undo::Records;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Error, ErrorKind, Mode, Multi, MultiOp, Result, Version, ZkPath};
use crate::tree::batch::{Batch, counter_step};
use crate::tree::{self, Pair};

/// How many skipped subtrees are listed. If there are more, the whole tree counts as skipped.
const MAX_SKIPPED: usize = 16;

/// The writer that brings nodes of one replica up to date.
pub(crate) struct Copier<'a> {
    pub(super) options: &'a GlobalOptions,
    pub(super) conn: ScopedConn,
    pub(crate) replica: MemberState,
    pub(super) known: ReplicaNodes,
    /// Subtrees that could not be copied. `commit` stores them in [`Applied::skipped`].
    pub(super) skipped: Vec<ZkPath>,
    pub(super) counters: Counters,
    pub(super) records: Records,
    /// Whether no ACL hides a node of the primary from this process.
    pub(crate) sees_all_nodes: bool,
    /// The node `follower-<session>`, as long as the next complete round must create it.
    missing_follower: Option<ZkPath>,
}

/// What the last batch of a round stores in the node `applied`.
pub(super) struct RoundEnd {
    pub(super) position: Position,
    pub(super) beat: Beat,
    pub(super) integrity: Integrity,
}

/// The part of a round that some writes are.
#[derive(Clone, Copy)]
pub(super) enum Part<'a> {
    /// Children may follow that raise the counters of their parents, so counters are only noted.
    WithoutCounters,
    WithCounters,
    /// The writes include counters, and end the round.
    Last(&'a RoundEnd),
}

/// Writes in batches that any server accepts.
#[derive(Default)]
pub(super) struct Batches(pub(super) Vec<Batch>);

impl Batches {
    /// Adds `ops`, which stay in one batch.
    pub(super) fn push<const N: usize>(&mut self, ops: [MultiOp; N]) {
        let mut batch = self.0.pop_if(|last| last.can_add(&ops)).unwrap_or_default();
        batch.extend(ops);
        self.0.push(batch);
    }

    /// Returns all writes, if a `multi` of `max_size` bytes can hold them.
    fn as_one_multi(&self, max_size: usize) -> Option<Vec<MultiOp>> {
        let ops = || self.0.iter().flat_map(|batch| &batch.ops);
        let fits = self.0.len() <= 1 || ops().map(MultiOp::wire_size).sum::<usize>() <= max_size;
        fits.then(|| ops().cloned().collect())
    }
}

/// Whether `err` means that an ensemble will not accept this read or write, however often it is sent.
pub(super) fn is_refusal(err: &Error) -> bool {
    use ErrorKind::{InvalidAcl, NoAuth, QuotaExceeded, TooLarge};
    matches!(err.kind(), NoAuth | InvalidAcl | QuotaExceeded | TooLarge)
}

impl<'a> Copier<'a> {
    /// Returns a copier for `replica`, which `ensemble` connects to.
    pub(crate) fn new(
        options: &'a GlobalOptions,
        ensemble: Arc<dyn Conn>,
        replica: MemberState,
    ) -> Self {
        Copier {
            options,
            conn: ScopedConn::new(ensemble).with_session(&replica.session),
            known: ReplicaNodes::default(),
            skipped: replica.applied.skipped.clone(),
            counters: Counters::of(&replica.applied.low_counters),
            records: Records::default(),
            sees_all_nodes: false,
            missing_follower: None,
            replica,
        }
    }

    /// Takes over from earlier replicators. Call it before the first round.
    pub(crate) async fn start(&mut self) -> Result<()> {
        self.fence().await?;
        // After the fence, no batch of an earlier run in this session can create the node any more.
        let follower = self.options.follower(self.replica.session.id());
        self.missing_follower = self.conn.exists(&follower).await?.is_none().then_some(follower);
        self.load_records().await
    }

    /// Raises the version of the replica's node `applied`, so that batches of earlier replicators fail.
    pub(super) async fn fence(&mut self) -> Result<()> {
        self.send(Vec::new(), None).await
    }

    pub(super) fn has_skipped(&self) -> bool {
        !self.skipped.is_empty()
    }

    /// Reads `paths` on the replica, unless they are known.
    pub(super) async fn read_ahead(&mut self, inbox: &Inbox, paths: &[ZkPath]) -> Result<()> {
        if inbox.take_marks() {
            self.known.clear();
        }
        self.known.load(self.options, &self.conn, paths).await
    }

    /// Runs step 3 for the nodes `sources` of a cut.
    pub(super) async fn compare(&mut self, inbox: &Inbox, sources: Nodes) -> Result<Option<Pairs>> {
        let paths: Vec<_> = sources.keys().cloned().collect();
        for path in paths.iter().filter(|path| self.counters.is_low(path)) {
            // Its counter rises in the background.
            self.known.forget(path);
        }
        self.read_ahead(inbox, &paths).await?;
        let pairs = self.known.pair(sources, &self.skipped)?;
        if pairs.is_some() {
            // The plan notes these counters again if they are still low.
            self.counters.forget(&paths);
        }
        Ok(pairs)
    }

    /// Runs steps 4 and 5 for `pairs`, which end the round.
    pub(super) async fn commit(&mut self, pairs: Pairs, end: &RoundEnd) -> Result<()> {
        for path in self.counters.take_refused() {
            self.skip(&path);
        }
        self.copy(pairs, Part::Last(end)).await?;
        self.counters.publish();
        self.clear_records().await
    }

    /// Writes `pairs`. A node that the replica rejects is skipped, and the others are tried again.
    pub(super) async fn copy(&mut self, mut pairs: Pairs, part: Part<'_>) -> Result<()> {
        loop {
            let err = match self.write(&pairs, part).await {
                Err(err) if is_refusal(&err) => err,
                done => return done,
            };
            self.known.clear();
            let failed = ZkPath::new(err.path()).ok().filter(|it| self.options.is_replicated(it));
            // The rejected node may have no pair, for example inside a deleted subtree. Its nearest ancestor with a
            // pair is blamed then.
            let refused = std::iter::successors(failed, ZkPath::parent)
                .find(|path| matches!(pairs.get(path), Some(Some(_))));
            let refused = refused.ok_or(err)?;
            if !self.set_acls_first(&pairs, &refused).await? {
                pairs.insert(refused, None);
            }
            pairs = self.read_targets_again(pairs).await?;
        }
    }

    /// Updates the replica's side of `pairs`, after some batches may have been applied. Skipped nodes stay so.
    async fn read_targets_again(&self, mut pairs: Pairs) -> Result<Pairs> {
        let paths: Vec<_> = pairs.values().flatten().map(|pair| pair.path.clone()).collect();
        for (path, target) in paths.iter().zip(read(&self.conn, &paths).await) {
            let source = pairs.remove(path).flatten().and_then(|old| old.source);
            pairs.insert(path.clone(), pair(path.clone(), Ok(source), target)?);
        }
        Ok(pairs)
    }

    /// Copies the nearest changed ACL at or above `refused`, because it may allow the rejected write.
    ///
    /// Returns whether an ACL was set.
    async fn set_acls_first(&mut self, pairs: &Pairs, refused: &ZkPath) -> Result<bool> {
        let changed =
            pairs.values().flatten().rfind(|pair| refused.is_in(&pair.path) && pair.acl_differs());
        let Some(Pair { path, source: Some(source), target: Some(target) }) = changed else {
            return Ok(false);
        };
        if source.hidden_acl().is_some() {
            return Ok(false);
        }
        self.save(std::slice::from_ref(path), pairs).await?;
        // A batch cannot set an ACL, so an empty batch first stores the integrity that `save` has changed.
        self.fence().await?;
        let version = Version::Exact(target.stat.aversion);
        Ok(self.conn.set_acl(path, source.acl.clone(), version).await.is_ok())
    }

    /// Plans the writes for `pairs`, and sends them.
    pub(super) async fn write(&mut self, pairs: &Pairs, part: Part<'_>) -> Result<()> {
        let end = if let Part::Last(end) = part { Some(end) } else { None };
        let applied = &mut self.replica.applied;
        let plan = RoundPlan::of(pairs, &self.options.top, end.map(|_| applied.beat.zxid));
        applied.newest = applied.newest.max(plan.newest);
        plan.skipped.iter().for_each(|path| self.skip(path));
        let mut ops = self.delete_trees(&plan.deleted_trees).await?;
        ops.extend(plan.ops);
        let mut changed: Vec<_> = ops.iter().map(|op| op.path().clone()).collect();
        changed.extend(plan.acls.iter().map(|(path, ..)| path.clone()));
        let mut batches = Batches::default();
        ops.into_iter().for_each(|op| batches.push([op]));
        self.add_counters(&mut batches, plan.counters, part);

        // One multi takes the replica from one cut to the next atomically, so it needs no undo records.
        if end.is_some()
            && plan.acls.is_empty()
            && let Some(ops) = batches.as_one_multi(self.options.max_multi())
        {
            match self.send(ops.clone(), end).await {
                // This connection has a lower limit than the cell.
                Err(err) if err.kind() == ErrorKind::TooLarge && batches.0.len() > 1 => {}
                sent => return sent.map(|()| self.known.replay(&ops)),
            }
        }
        self.known.clear();
        self.save(&changed, pairs).await?;
        // The position moves with the last batch, unless ACLs follow it.
        let last = batches.0.pop_if(|_| plan.acls.is_empty()).unwrap_or_default().ops;
        for batch in batches.0 {
            self.send(batch.ops, None).await?;
        }
        if !plan.acls.is_empty() {
            // A batch cannot set ACLs. An empty batch first checks that this replicator is still current.
            self.fence().await?;
        }
        let acls = plan.acls.into_iter();
        let acls: Vec<_> =
            acls.map(|(path, acl, version)| self.conn.set_acl(path, acl, version)).collect();
        futures::future::try_join_all(acls).await?;
        if last.is_empty() && end.is_none() { Ok(()) } else { self.send(last, end).await }
    }

    /// Returns the deletes of the subtrees `tops` of the replica, children first.
    async fn delete_trees(&self, tops: &[ZkPath]) -> Result<Vec<MultiOp>> {
        let mut ops = Vec::new();
        for top in tops {
            ops.extend(tree::walk(&self.conn, top).await?.into_iter().rev().map(delete));
            ops.push(delete(top.clone()));
        }
        Ok(ops)
    }

    /// Adds the steps of the `counters` that are a little behind to `batches`, and notes the others.
    fn add_counters(&mut self, batches: &mut Batches, counters: Vec<LowCounter>, part: Part<'_>) {
        for counter in counters {
            if matches!(part, Part::WithoutCounters) || counter.steps > MAX_STEPS_IN_ROUND {
                self.counters.note(counter);
            } else {
                (0..counter.steps).for_each(|_| batches.push(counter_step(&counter.path)));
            }
        }
    }

    fn skip(&mut self, path: &ZkPath) {
        if !self.skipped.iter().any(|skipped| path.is_in(skipped)) {
            self.skipped.push(path.clone());
        }
        if self.skipped.len() > MAX_SKIPPED {
            self.skipped = vec![self.options.top.clone()];
        }
    }

    /// Sends one batch.
    pub(super) async fn send(&mut self, ops: Vec<MultiOp>, end: Option<&RoundEnd>) -> Result<()> {
        let options = self.options;
        let mut applied = self.replica.applied.clone();
        if let Some(RoundEnd { position, beat, integrity }) = end {
            applied = Applied {
                position: Some(*position),
                beat: *beat,
                integrity: integrity.clone(),
                skipped: self.skipped.clone(),
                low_counters: self.counters.summary(),
                sees_all_nodes: self.sees_all_nodes,
                scanned: 0,
                ..applied
            };
        }
        let version = self.replica.applied_stat.version;
        let first = ops.first().map_or(&options.home, MultiOp::path).clone();
        let unsealed = Multi::new().check(&options.home, self.replica.version);
        let mut batch = unsealed.set(options.applied(), json(&applied), Version::Exact(version));
        batch.extend(ops);
        if let (Some(_), Some(follower)) = (end, &self.missing_follower) {
            batch = batch.create(follower, json(&options.definition()), Mode::Ephemeral);
        }
        // An error without an index, such as `TooLarge`, is blamed on the first node. A batch that is too
        // large has only that node.
        self.conn
            .multi(batch)
            .await
            .map_err(|err| if err.index().is_none() { err.at(first) } else { err })?;
        self.replica.applied = applied;
        self.replica.applied_stat.version = version.wrapping_add(1);
        if end.is_some() {
            self.missing_follower = None;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Cell, applied, apply, node, nodes, record};
    use super::*;
    use crate::model::{Acl, Perms};
    use crate::tree::Entry;

    #[tokio::test]
    async fn a_small_round_is_one_multi_with_the_position() {
        let cell = Cell::with_tree(r#"{"/a": "0", "/b": "0"}"#).await;
        let mut copier = cell.copier();
        apply(&mut copier, nodes([node("/a", "1", 0), node("/b", "1", 0)])).await.unwrap();
        let requests = record(&cell.replica);
        apply(&mut copier, nodes([node("/a", "2", 3), node("/b", "2", 0)])).await.unwrap();
        assert_eq!(*requests.lock(), ["multi"]);
        assert_eq!(cell.replica.get("/a").await.unwrap().stat.next_sequence(), 3);
        assert_eq!(applied(&cell).await.position.unwrap().1, 1000);
    }

    #[tokio::test]
    async fn a_batch_fails_after_a_seal_or_a_batch_of_another_replicator() {
        for changed in [GlobalOptions::default().home, GlobalOptions::default().applied()] {
            let cell = Cell::with_tree(r#"{"/a": "0"}"#).await;
            cell.replica.set(changed, "", Version::Any).await.unwrap();
            let err = apply(&mut cell.copier(), nodes([node("/a", "1", 0)])).await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::BadVersion);
            assert_eq!(cell.replica_data("/a").await.unwrap(), "0");
        }
    }

    #[tokio::test]
    async fn a_rejected_node_is_skipped_and_the_others_are_written() {
        let cell = Cell::with_tree(r#"{"/a": "0", "/b": "0"}"#).await;
        let acl = vec![Acl::world(Perms::READ)];
        cell.replica.set_acl("/a", acl.clone(), Version::Any).await.unwrap();
        let sources = nodes([Entry { acl, ..node("/a", "1", 0) }, node("/b", "1", 0)]);
        apply(&mut cell.copier(), sources).await.unwrap();
        assert_eq!(applied(&cell).await.skipped, ["/a"]);
        assert_eq!(cell.replica_data("/b").await.unwrap(), "1");
    }

    #[tokio::test]
    async fn a_counter_that_is_far_behind_is_stored_until_a_cut_shows_another_value() {
        let cell = Cell::with_tree(r#"{"/a/b": ""}"#).await;
        let mut copier = cell.copier();
        apply(&mut copier, nodes([node("/a", "", 9000)])).await.unwrap();
        apply(&mut copier, nodes([node("/a/b", "child", 0)])).await.unwrap();
        let low = applied(&cell).await.low_counters;
        assert_eq!((low.listed[0].next, low.steps), (9000, 8999));
        // The directory was replaced on the primary.
        apply(&mut copier, nodes([node("/a", "", 1)])).await.unwrap();
        assert!(applied(&cell).await.is_complete());
    }
}
