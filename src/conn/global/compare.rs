//! Compares replicas with the primary, for `GlobalConn::diff`, `repair` and compared reads.
//!
//! A difference counts only if it remains after the replica has caught up, so lag is not reported.

use std::collections::BTreeSet;

use futures::stream::{StreamExt as _, TryStreamExt as _};

use super::nodes::LowCounter;
use super::pairs::{CHUNK_SIZE, children_only_in, read_pairs};
use super::route::Route;
use super::{GlobalConn, ReplicatedCell};
use crate::conn::ConnExt as _;
use crate::model::{Error, ErrorKind, IntoPath, Op, Request, Result, ZkPath, if_exists};
use crate::runtime::background::sleep;
use crate::tree::{self, Aspects, Entry, Pair, Subtree};

/// How many low sequence counters a comparison names.
const MAX_NAMED_COUNTERS: usize = 16;

impl GlobalConn {
    /// Calls `found` with each node of the subtree `path` that differs on the replica `ensemble`.
    ///
    /// Nodes that clients change meanwhile are left out.
    ///
    /// # Errors
    ///
    /// `BadArguments` if `path` is not replicated or `ensemble` is not a replica, and the first error of a read.
    #[doc(hidden)]
    pub async fn diff(
        &self,
        ensemble: usize,
        path: impl IntoPath,
        found: impl FnMut(Pair) + Send,
    ) -> Result<()> {
        self.differences(ensemble, path.into_path()?, false, found).await
    }

    /// Like [`diff`](Self::diff), but also waits until the replicator has copied each node.
    ///
    /// Replicators also do this periodically.
    ///
    /// # Errors
    ///
    /// The errors of `diff`, and `NotReplicated` if the replica does not catch up.
    #[doc(hidden)]
    pub async fn repair(
        &self,
        ensemble: usize,
        path: impl IntoPath,
        found: impl FnMut(Pair) + Send,
    ) -> Result<()> {
        self.differences(ensemble, path.into_path()?, true, found).await.map_err(Error::after_write)
    }

    async fn differences(
        &self,
        ensemble: usize,
        path: ZkPath,
        repairs: bool,
        mut found: impl FnMut(Pair) + Send,
    ) -> Result<()> {
        let cell = &self.0;
        let index = self.0.index(ensemble)?;
        let route = cell.current_route().await?;
        if index == route.index || !cell.options.is_replicated(&path) {
            let why = format!("{path} is not replicated to ensemble {ensemble}");
            return Err(cell.error(ErrorKind::BadArguments, why));
        }
        // A replica can be compared even if replication to it has stopped.
        let is_valid = cell.replicas.borrow().get(index).is_some_and(Result::is_ok);
        let has_replicator =
            cell.options.replicate != super::Replicate::Never || cell.has_replicator(index).await;
        let follows = repairs || (is_valid && has_replicator);
        let (source, target) = cell.trees(route.index, index, &path);
        let mut chunks = tree::diff(&source, &target, Aspects::default()).chunks(CHUNK_SIZE);
        while let Some(chunk) = chunks.next().await {
            let mut pairs = match if_exists(chunk.into_iter().collect())? {
                Some(pairs) => pairs,
                None => cell.read_differences(&route, index, [path.clone()].into()).await?,
            };
            if follows {
                pairs = cell.lasting_differences(&route, index, pairs).await?;
            }
            if repairs {
                let paths: Vec<_> = pairs.iter().map(|pair| pair.path.clone()).collect();
                cell.flush(&route, &paths, |have| have.contains(&index)).await?;
            }
            pairs.into_iter().for_each(&mut found);
        }
        Ok(())
    }
}

impl ReplicatedCell {
    /// Counts the nodes in which the ensemble `index` differs from the ensemble `primary`.
    ///
    /// Sequence counters are left out: the replicator records those that are low.
    pub(super) async fn count_differences(&self, primary: usize, index: usize) -> Result<u32> {
        let top = &self.options.top;
        let (source, target) = self.trees(primary, index, top);
        let differences = tree::diff(&source, &target, without_counters());
        let count =
            differences.try_fold(0_u32, |count, _| futures::future::ok(count.saturating_add(1)));
        match if_exists(count.await)? {
            Some(count) => Ok(count),
            // The primary has no tree.
            None => Ok(target.conn.exists(top).await?.is_some().into()),
        }
    }

    /// Returns the first few counters of the ensemble `index` that are over `min_steps` behind `primary`.
    pub(super) async fn find_low_counters(
        &self,
        primary: usize,
        index: usize,
        min_steps: u32,
    ) -> Result<Vec<LowCounter>> {
        let (source, target) = self.trees(primary, index, &self.options.top);
        let mut differences = tree::diff(&source, &target, Aspects::default());
        let mut found = Vec::new();
        while let Some(pair) = if_exists(differences.try_next().await)?.flatten() {
            let children = |entry: &Option<Entry>| {
                entry.as_ref().map_or(0, |it| it.stat.num_children.unsigned_abs())
            };
            // Each child that is still to be copied raises the counter.
            let steps = pair
                .counter_lag()
                .saturating_sub(children(&pair.source).saturating_sub(children(&pair.target)));
            if let Some(source) =
                pair.source.filter(|_| steps > min_steps && found.len() < MAX_NAMED_COUNTERS)
            {
                found.push(LowCounter {
                    path: pair.path,
                    next: source.stat.next_sequence(),
                    steps,
                });
            }
        }
        Ok(found)
    }

    /// Makes the replicator copy each node in which the replica `index` differs, and returns the count.
    /// A sequence counter is not counted, because it may take many rounds.
    ///
    /// Unlike `GlobalConn::repair`, it includes nodes that change meanwhile, and `primary` may be sealed.
    pub(super) async fn copy_differences(&self, primary: &Route, index: usize) -> Result<usize> {
        let top = &self.options.top;
        let (source, target) = self.trees(primary.index, index, top);
        let mut chunks = tree::diff(&source, &target, Aspects::default()).chunks(CHUNK_SIZE);
        let mut count = 0;
        while let Some(chunk) = chunks.next().await {
            let pairs = match if_exists(chunk.into_iter().collect())? {
                Some(pairs) => pairs,
                None => self.read_differences(primary, index, [top.clone()].into()).await?,
            };
            let paths: Vec<_> = pairs.iter().map(|pair| pair.path.clone()).collect();
            self.flush(primary, &paths, |have| have.contains(&index)).await?;
            count +=
                pairs.into_iter().filter_map(|it| it.into_difference(without_counters())).count();
        }
        Ok(count)
    }

    /// Returns the subtree `root` of the ensembles `primary` and `index`.
    pub(super) fn trees(
        &self,
        primary: usize,
        index: usize,
        root: &ZkPath,
    ) -> (Subtree<'_>, Subtree<'_>) {
        let tree =
            |index| Subtree { conn: &**self.ensemble(index), scope: self.options.scope(root) };
        (tree(primary), tree(index))
    }

    /// Fails if a replica differs in what `request` reads.
    pub(super) async fn compare(&self, route: &Route, request: &Request) -> Result<()> {
        let reads: Vec<_> = match &request.op {
            Op::ReadMany(reads) => reads.iter().map(|read| (read.op(), read.path())).collect(),
            Op::Get(_) | Op::Exists(_) | Op::Acl | Op::Children(_) => {
                vec![(request.op.clone(), &request.path)]
            }
            _ => return Ok(()),
        };
        let replicas = (0..self.ensembles.len()).filter(|index| *index != route.index);
        let all: Vec<_> =
            replicas.map(|index| self.compare_replica(route, index, &reads)).collect();
        let compared = tokio::select! {
            compared = futures::future::try_join_all(all) => compared,
            () = sleep(request.deadline().remaining()) => {
                let why = "not all replicas could be compared";
                return Err(request.error(ErrorKind::Timeout).with_detail(why));
            }
        };
        compared.map(drop).map_err(|err| match err.kind() {
            ErrorKind::Diverged => err.with_op(request.op.name()).at(&request.path),
            _ => request.error(ErrorKind::ConnectionLoss).with_detail(super::reason(&err)),
        })
    }

    /// Fails with `Diverged` if the replica `index` differs from the primary in one of `reads`.
    async fn compare_replica(
        &self,
        route: &Route,
        index: usize,
        reads: &[(Op, &ZkPath)],
    ) -> Result<()> {
        let primary = self.ensemble(route.index);
        let replica = self.ensemble(index);
        let mut paths = BTreeSet::new();
        for (op, path) in reads {
            paths.insert((*path).clone());
            if let Op::Children(_) = op {
                let (missing, extra) = tokio::try_join!(
                    children_only_in(primary, replica, path),
                    children_only_in(replica, primary, path)
                )?;
                paths.extend([missing, extra].concat());
            }
        }
        let mut pairs = self.read_differences(route, index, paths).await?;
        let aspects =
            Aspects { acl: true, counters: false, versions: crate::tree::Versions::Ignored };
        pairs.retain(|pair| pair.clone().into_difference(aspects).is_some());
        let Some(Pair { path, .. }) = self.lasting_differences(route, index, pairs).await?.pop()
        else {
            return Ok(());
        };
        let why = format!("ensemble {} differs at {path}; compare the ensembles", index + 1);
        Err(self.error(ErrorKind::Diverged, why))
    }

    async fn read_differences(
        &self,
        route: &Route,
        index: usize,
        paths: BTreeSet<ZkPath>,
    ) -> Result<Vec<Pair>> {
        let pairs =
            read_pairs(&self.options, self.ensemble(route.index), self.ensemble(index), paths)
                .await?;
        Ok(pairs
            .into_values()
            .filter_map(|pair| pair?.into_difference(Aspects::default()))
            .collect())
    }

    /// Waits for the replica to catch up, and returns the `pairs` that still differ in the same way.
    async fn lasting_differences(
        &self,
        route: &Route,
        index: usize,
        pairs: Vec<Pair>,
    ) -> Result<Vec<Pair>> {
        if !pairs.is_empty() {
            self.flush(route, &[], |have| have.contains(&index)).await?;
        }
        let paths = pairs.iter().map(|pair| pair.path.clone()).collect();
        let again = self.read_differences(route, index, paths).await?;
        Ok(again.into_iter().filter(|pair| pairs.contains(pair)).collect())
    }
}

pub(super) fn without_counters() -> Aspects {
    Aspects { counters: false, ..Aspects::default() }
}
