//! Copies the current state of nodes from the primary to one replica.
//!
//! The replicator passes changed paths to a `Copier`. The copier reads them on both ensembles, plans the writes
//! that remove the differences, and sends these writes to the replica in batches. Unless one batch ends the
//! round, the module `undo` first saves the nodes that will change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::ReplicatedCell;
use super::compare::{Nodes, Pairs, children_only_in, pair, read};
use super::nodes::{Applied, Beat, Integrity, Position, json};
use super::topology::MemberState;
use super::undo::Records;
use crate::conn::bound::BoundConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, Mode, Multi, MultiOp, Result, Stat, Version, ZkPath,
};
use crate::tree::batch::{Batch, counter_step};
use crate::tree::{self, Entry, Pair, ScanOptions, hidden_acl};

/// How many nodes are read at once.
pub(super) const CHUNK_SIZE: usize = 256;
/// The most that one round raises a sequence counter. A very high counter must not delay other writes.
pub(super) const MAX_COUNTER_STEPS: u32 = 500;
/// How many skipped subtrees are listed. If there are more, the whole tree counts as skipped.
const MAX_SKIPPED: usize = 16;

/// The writer that brings nodes of one replica up to date with the primary.
pub(super) struct Copier<'a> {
    pub(super) cell: &'a ReplicatedCell,
    pub(super) primary: &'a dyn Conn,
    pub(super) conn: BoundConn<Arc<dyn Conn>>,
    pub(super) replica: MemberState,
    /// Subtrees that could not be copied. `commit` stores them in [`Applied::skipped`].
    pub(super) skipped: Vec<ZkPath>,
    /// Nodes whose sequence counters are too low on the replica.
    pub(super) lagging: BTreeSet<ZkPath>,
    pub(super) records: Records,
    /// The node `follower-<session>`, as long as the next complete round must create it.
    missing_follower: Option<ZkPath>,
}

/// What the last batch of a round stores in the node `applied`.
pub(super) struct RoundEnd {
    pub(super) position: Position,
    pub(super) beat: Beat,
    pub(super) integrity: Integrity,
}

/// The writes that make a set of nodes on the replica equal to the primary's.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) batches: Vec<Batch>,
    /// The nodes that change in more than their sequence counter.
    changed: Vec<ZkPath>,
    acls: Vec<(ZkPath, Vec<Acl>, Version)>,
}

impl Plan {
    pub(super) fn push<const N: usize>(&mut self, ops: [MultiOp; N]) {
        let mut batch = self.batches.pop_if(|last| last.can_add(&ops)).unwrap_or_default();
        batch.extend(ops);
        self.batches.push(batch);
    }

    fn change(&mut self, ops: [MultiOp; 1]) {
        self.changed.extend(ops.iter().map(|op| op.path().clone()));
        self.push(ops);
    }

    /// Returns all writes, if a `multi` of `max_size` bytes can hold them.
    fn as_one_multi(&self, max_size: usize) -> Option<Vec<MultiOp>> {
        let ops = || self.batches.iter().flat_map(|batch| &batch.ops);
        let fits =
            self.batches.len() <= 1 || ops().map(MultiOp::wire_size).sum::<usize>() <= max_size;
        (fits && self.acls.is_empty()).then(|| ops().cloned().collect())
    }
}

/// Whether a node is known to be unchanged since `zxid`. An ACL change has no zxid, so `aversion` must be 0.
fn is_unchanged_since(stat: &Stat, zxid: i64) -> bool {
    zxid > 0
        && stat.mzxid.max(stat.pzxid) <= zxid
        && stat.aversion == 0
        && stat.sequences_left() > 0
}

/// Whether the node `path` exists on both sides, and has children on the replica.
fn has_replica_children(pairs: &Pairs, path: &ZkPath) -> bool {
    let Some(Some(pair)) = pairs.get(path) else { return false };
    pair.source.is_some() && pair.target.as_ref().is_some_and(|it| it.stat.num_children > 0)
}

/// Whether `err` says that an ensemble will not accept this read or write, however often it is sent.
pub(super) fn is_refusal(err: &Error) -> bool {
    use ErrorKind::{InvalidAcl, NoAuth, QuotaExceeded, TooLarge};
    matches!(err.kind(), NoAuth | InvalidAcl | QuotaExceeded | TooLarge)
}

fn with_ancestors<'a>(paths: impl IntoIterator<Item = &'a ZkPath>) -> BTreeSet<ZkPath> {
    let lineage = |path: &ZkPath| std::iter::successors(Some(path.clone()), ZkPath::parent);
    paths.into_iter().flat_map(lineage).collect()
}

pub(super) fn delete(path: ZkPath) -> [MultiOp; 1] {
    [MultiOp::Delete { path, version: Version::Any }]
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        cell: &'a ReplicatedCell,
        primary: &'a dyn Conn,
        replica: MemberState,
    ) -> Self {
        let conn = BoundConn::new(cell.ensemble(replica.index).clone(), &replica.session);
        let skipped = replica.applied.skipped.clone();
        Copier {
            cell,
            primary,
            conn,
            replica,
            skipped,
            lagging: BTreeSet::new(),
            records: Records::default(),
            missing_follower: None,
        }
    }

    /// Takes over from earlier replicators. Call it before the first round.
    pub(super) async fn start(&mut self) -> Result<()> {
        self.fence().await?;
        // After the fence, no batch of an earlier run in this session can create the node any more.
        let follower = self.cell.options.follower(self.replica.session.id());
        self.missing_follower = self.conn.exists(&follower).await?.is_none().then_some(follower);
        self.load_records().await
    }

    /// Raises the version of the replica's node `applied`, so that batches of earlier replicators fail.
    pub(super) async fn fence(&mut self) -> Result<()> {
        self.send(Vec::new(), None).await
    }

    /// Reads `paths` and their ancestors on both ensembles.
    async fn read(&self, paths: &[ZkPath]) -> Result<Pairs> {
        self.cell.read_pairs(self.primary, &self.conn, with_ancestors(paths)).await
    }

    /// Adds `paths` and their ancestors on the replica to `known`, unless it has them.
    pub(super) async fn read_replica(&self, paths: &[ZkPath], mut known: Nodes) -> Nodes {
        let is_missing =
            |path: &ZkPath| self.cell.options.is_replicated(path) && !known.contains_key(path);
        let missing: Vec<_> = with_ancestors(paths).into_iter().filter(is_missing).collect();
        let nodes = read(&self.conn, &missing).await;
        known.extend(missing.into_iter().zip(nodes));
        known
    }

    /// Pairs `sources` with the replica's nodes, of which `known` were read already. Other ancestors stay as they are.
    ///
    /// Returns `None` if the replica lacks such an ancestor.
    pub(super) async fn pair_with_replica(
        &self,
        mut sources: Nodes,
        known: Nodes,
    ) -> Result<Option<Pairs>> {
        sources.retain(|path, _| self.cell.options.is_replicated(path));
        let paths: Vec<_> = sources.keys().cloned().collect();
        let wanted = with_ancestors(&paths);
        let existing = sources.iter().filter(|(_, it)| !matches!(it, Ok(None)));
        let required = with_ancestors(existing.map(|(path, _)| path));
        let mut pairs = Pairs::new();
        for (path, target) in self.read_replica(&paths, known).await {
            let source = match (sources.remove(&path), &target) {
                (Some(source), _) => source,
                _ if !wanted.contains(&path) => continue,
                (None, Ok(Some(same))) if !same.stat.is_ephemeral() => {
                    // The zxids of the replica mean nothing on the primary.
                    let stat = Stat { mzxid: 0, pzxid: 0, ..same.stat };
                    Ok(Some(Entry { stat, ..same.clone() }))
                }
                (None, Err(err)) => Err(err.clone()),
                _ if self.is_skipped(&path) || !required.contains(&path) => continue,
                _ => return Ok(None),
            };
            pairs.insert(path.clone(), pair(path, source, target)?);
        }
        Ok(Some(pairs))
    }

    /// Copies `paths`. For each `(root, zxid)` in `scans`, also copies the changes below `root` since `zxid`.
    pub(super) async fn copy_many(
        &mut self,
        scans: Vec<(ZkPath, i64)>,
        mut paths: Vec<ZkPath>,
    ) -> Result<()> {
        for (root, since) in scans {
            let excluded = self.cell.options.scope(&root).excluded;
            let mut entries =
                tree::scan(self.primary, root, ScanOptions { excluded, ..ScanOptions::default() });
            while let Some(entry) = entries.next().await {
                match entry {
                    Ok(entry) if is_unchanged_since(&entry.stat, since) => {}
                    Ok(entry) => paths.push(entry.path),
                    Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => {
                        paths.push(ZkPath::new(err.path())?)
                    }
                    Err(err) => return Err(err),
                }
                if paths.len() >= CHUNK_SIZE {
                    self.copy_and_prune(std::mem::take(&mut paths)).await?;
                }
            }
        }
        self.copy_and_prune(paths).await?;
        // Counters come last, because each copied child raises them.
        for chunk in Vec::from_iter(std::mem::take(&mut self.lagging)).chunks(CHUNK_SIZE) {
            self.copy(self.read(chunk).await?, MAX_COUNTER_STEPS, None).await?;
        }
        Ok(())
    }

    /// Copies `paths`, and deletes their children that only the replica has.
    async fn copy_and_prune(&mut self, paths: Vec<ZkPath>) -> Result<()> {
        for chunk in paths.chunks(CHUNK_SIZE) {
            let pairs = self.read(chunk).await?;
            let lists = chunk
                .iter()
                .filter(|path| has_replica_children(&pairs, path))
                .map(|path| children_only_in(&self.conn, self.primary, path));
            let extra = futures::future::try_join_all(lists.collect::<Vec<_>>()).await?.concat();
            self.copy(pairs, 0, None).await?;
            for chunk in extra.chunks(CHUNK_SIZE) {
                self.copy(self.read(chunk).await?, 0, None).await?;
            }
        }
        Ok(())
    }

    /// Copies `pairs`, and ends the round. Returns the nodes that need another round.
    pub(super) async fn commit(
        &mut self,
        pairs: Pairs,
        end: &RoundEnd,
    ) -> Result<BTreeSet<ZkPath>> {
        self.copy(pairs, MAX_COUNTER_STEPS, Some(end)).await?;
        self.clear_records().await?;
        Ok(std::mem::take(&mut self.lagging))
    }

    /// Writes `pairs`. A node that the replica rejects is skipped, and the others are tried again.
    ///
    /// Each sequence counter rises by `max_steps` at most. The last batch stores `end` in the node `applied`.
    async fn copy(
        &mut self,
        mut pairs: Pairs,
        max_steps: u32,
        end: Option<&RoundEnd>,
    ) -> Result<()> {
        loop {
            let err = match self.write(&pairs, max_steps, end).await {
                Err(err) if is_refusal(&err) => err,
                done => return done,
            };
            let failed =
                ZkPath::new(err.path()).ok().filter(|path| self.cell.options.is_replicated(path));
            let refused = std::iter::successors(failed, ZkPath::parent)
                .find(|path| matches!(pairs.get(path), Some(Some(_))));
            let refused = refused.ok_or(err)?;
            if !self.set_acls_first(&pairs, &refused).await? {
                pairs.insert(refused, None);
            }
            // Earlier batches may be applied, so the replica is read again. Skipped nodes stay `None`.
            let paths = Vec::from_iter(pairs.keys().cloned());
            for (path, target) in self.read_replica(&paths, Nodes::new()).await {
                if let Some(Some(old)) = pairs.remove(&path) {
                    pairs.insert(path.clone(), pair(path, Ok(old.source), target)?);
                } else if paths.binary_search(&path).is_ok() {
                    pairs.insert(path, None);
                }
            }
        }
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
        if hidden_acl(source).is_some() {
            return Ok(false);
        }
        self.save(std::slice::from_ref(path), pairs).await?;
        self.fence().await?;
        let version = Version::Exact(target.stat.aversion);
        Ok(self.conn.set_acl(path, source.acl.clone(), version).await.is_ok())
    }

    pub(super) async fn write(
        &mut self,
        pairs: &Pairs,
        max_steps: u32,
        end: Option<&RoundEnd>,
    ) -> Result<()> {
        let plan = self.plan(pairs, max_steps).await?;
        if let Some(ops) = end.and_then(|_| plan.as_one_multi(self.cell.options.max_multi())) {
            match self.send(ops, end).await {
                // The limit of this connection is lower than that of the cell.
                Err(err) if err.kind() == ErrorKind::TooLarge && plan.batches.len() > 1 => {}
                sent => return sent,
            }
        }
        let Plan { mut batches, changed, acls } = plan;
        self.save(&changed, pairs).await?;
        // The position moves with the last batch, unless ACLs follow it.
        let last = batches.pop_if(|_| acls.is_empty()).unwrap_or_default().ops;
        for batch in batches {
            self.send(batch.ops, None).await?;
        }
        if !acls.is_empty() {
            // A batch cannot set ACLs. An empty batch first checks that this replicator is still current.
            self.fence().await?;
        }
        let acls: Vec<_> = acls
            .into_iter()
            .map(|(path, acl, version)| self.conn.set_acl(path, acl, version))
            .collect();
        futures::future::try_join_all(acls).await?;
        if last.is_empty() && end.is_none() { Ok(()) } else { self.send(last, end).await }
    }

    /// Plans the writes for `pairs`.
    ///
    /// The nodes were read at different moments, so all nodes below an absent node count as absent.
    async fn plan(&mut self, pairs: &Pairs, max_steps: u32) -> Result<Plan> {
        let mut plan = Plan::default();
        // For each node that the replica has after the plan: how far its counter is behind.
        let mut lags = BTreeMap::<ZkPath, u32>::new();
        for (path, pair) in pairs {
            let parent = path.parent().filter(|_| *path != self.cell.options.top);
            if parent.as_ref().is_some_and(|parent| !lags.contains_key(parent)) {
                continue;
            }
            let needs_hashes = |pair: &&Pair| {
                pair.source.as_ref().and_then(hidden_acl).is_some()
                    && (pair.target.is_none() || pair.acl_differs())
            };
            let Some(pair) = pair.as_ref().filter(|pair| !needs_hashes(pair)) else {
                self.skip(path);
                continue;
            };
            let Some(Entry { path, data, stat, acl, .. }) = pair.source.clone() else {
                if let Some(target) = &pair.target {
                    if target.stat.num_children > 0 {
                        for below in tree::walk(&self.conn, path).await?.into_iter().rev() {
                            plan.change(delete(below));
                        }
                    }
                    plan.change(delete(path.clone()));
                }
                continue;
            };
            self.replica.applied.newest =
                self.replica.applied.newest.max(stat.mzxid).max(stat.pzxid);
            lags.insert(path.clone(), pair.counter_lag());
            match &pair.target {
                Some(target) if !target.stat.is_ephemeral() => {
                    if pair.acl_differs() {
                        plan.changed.push(path.clone());
                        plan.acls.push((path.clone(), acl, Version::Exact(target.stat.aversion)));
                    }
                    if pair.data_differs() {
                        plan.change([MultiOp::Set { path, data, version: Version::Any }]);
                    }
                }
                absent_or_ephemeral => {
                    if absent_or_ephemeral.is_some() {
                        plan.change(delete(path.clone()));
                    }
                    let options = CreateOptions::default().with_acl(acl);
                    plan.change([MultiOp::Create { path, data, options }]);
                    if let Some(lag) = parent.and_then(|parent| lags.get_mut(&parent)) {
                        *lag = lag.saturating_sub(1);
                    }
                }
            }
        }
        for (path, lag) in lags {
            for _ in 0..lag.min(max_steps) {
                plan.push(counter_step(&path));
            }
            if lag > max_steps {
                self.lagging.insert(path);
            }
        }
        Ok(plan)
    }

    fn is_skipped(&self, path: &ZkPath) -> bool {
        self.skipped.iter().any(|skipped| path.is_in(skipped))
    }

    fn skip(&mut self, path: &ZkPath) {
        if !self.is_skipped(path) {
            self.skipped.push(path.clone());
        }
        if self.skipped.len() > MAX_SKIPPED {
            self.skipped = vec![self.cell.options.top.clone()];
        }
    }

    /// Sends one batch. It fails if the replica was sealed, or another replicator has written.
    pub(super) async fn send(&mut self, ops: Vec<MultiOp>, end: Option<&RoundEnd>) -> Result<()> {
        let options = &self.cell.options;
        let mut applied = self.replica.applied.clone();
        if let Some(RoundEnd { position, beat, integrity }) = end {
            applied = Applied {
                position: Some(*position),
                beat: *beat,
                integrity: integrity.clone(),
                skipped: self.skipped.clone(),
                counters_lag: !self.lagging.is_empty(),
                ..applied
            };
        }
        let version = self.replica.applied_stat.version;
        let first = ops.first().map_or(&options.home, MultiOp::path).clone();
        let unsealed = Multi::new().check(&options.home, self.replica.version);
        let mut batch = unsealed.set(options.applied(), json(&applied), Version::Exact(version));
        batch.extend(ops);
        if let (Some(_), Some(follower)) = (end, &self.missing_follower) {
            batch = batch.create(follower, "", Mode::Ephemeral);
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
