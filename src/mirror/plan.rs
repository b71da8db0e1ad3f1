//! Compares the changed nodes of the source with their copies, and plans the writes of one round.
//!
//! The [parent module](super) explains rounds and skipped nodes. A `multi` cannot set ACLs, so a plan has three phases:
//! it *narrows* the readers of a node, writes its data, and then *widens* the readers to those of the new ACL.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use futures::future::try_join;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};

use super::acl;
use super::claim::{Claim, Trees};
use super::inbox::{Inbox, with_ancestors};
use crate::conn::ConnExt as _;
use crate::model::{
    Acl, CreateOptions, ErrorKind, MultiOp, Read, ReadReply, Result, Stat, Version, ZkPath,
    if_exists,
};
use crate::tree::cut::Value;
use crate::tree::read::{BatchReader, call_batch};
use crate::tree::scan::Entry;
use crate::tree::walk;

/// How many ACLs of the copy are requested at once. This only keeps the queue short; the connection schedules them.
const MAX_QUEUED_ACLS: usize = 2000;

/// The writes of one round. Each comes with the path in the source that is skipped if the write is rejected.
#[derive(Default)]
pub(super) struct Plan {
    /// The ACLs to set before `ops`, under which both the old and the new data may be read.
    pub(super) narrow: Vec<(ZkPath, AclChange)>,
    pub(super) ops: Vec<(ZkPath, MultiOp)>,
    /// The ACLs to set after `ops`.
    pub(super) widen: Vec<(ZkPath, AclChange)>,
    /// The nodes that cannot be copied, with the reason.
    pub(super) skipped: BTreeMap<ZkPath, String>,
    /// The nodes that were skipped before, and about which this round decides again.
    pub(super) retried: BTreeSet<ZkPath>,
    /// The nodes whose parents may be missing or revoked. The next round reads them with their ancestors.
    pub(super) postponed: Vec<ZkPath>,
    /// The nodes that the copy has after this plan, unless they are skipped. They need not be written.
    pub(super) present: BTreeMap<ZkPath, PlannedNode>,
    /// The nodes whose copies another client has changed.
    pub(super) reverted: Vec<ZkPath>,
}

/// The stats from which the copy of a node was planned.
pub(super) struct PlannedNode {
    pub(super) copy: ZkPath,
    pub(super) source: Stat,
    /// The default if the node had no copy.
    pub(super) old: Stat,
}

/// A new ACL for a node of the copy.
pub(super) struct AclChange {
    pub(super) path: ZkPath,
    pub(super) acl: Vec<Acl>,
    pub(super) version: i32,
}

impl Plan {
    pub(super) fn writes(&self) -> usize {
        self.narrow.len() + self.ops.len() + self.widen.len()
    }

    /// Whether `path` is in a subtree that this round skips.
    pub(super) fn is_skipped(&self, path: &ZkPath) -> bool {
        !self.skipped.is_empty() && with_ancestors(path).any(|it| self.skipped.contains_key(&it))
    }
}

/// A node of the copy.
struct CopiedNode {
    acl: Vec<Acl>,
    stat: Stat,
    needs_data: bool,
    /// Its descendants, parents first, if it is the top of a deleted subtree.
    descendants: Vec<ZkPath>,
}

/// How the data of a copied node compares with its source.
#[derive(PartialEq, Eq)]
enum DataComparison {
    /// It is equal as long as the copy has this `mzxid`.
    EqualAt(i64),
    Different,
}

/// What a plan is made from, apart from the changed nodes.
pub(super) struct RoundPlanner<'a> {
    pub(super) trees: &'a Trees,
    pub(super) claim: &'a Claim,
    pub(super) inbox: &'a Inbox,
    /// The newest zxid that earlier rounds have seen.
    pub(super) position: i64,
    /// The paths in the copy that a comparison has found missing.
    pub(super) missing: &'a HashSet<ZkPath>,
}

/// Returns the node of `value`, if it exists and is readable.
fn existing(value: &Value) -> Option<&Entry> {
    value.as_ref().ok()?.as_ref()
}

/// Whether `nodes` show that an ancestor of `path` does not belong into the copy.
fn has_deleted_ancestor(nodes: &BTreeMap<ZkPath, Value>, path: &ZkPath) -> bool {
    let mut ancestors = with_ancestors(path).skip(1).filter_map(|path| nodes.get(&path));
    ancestors.any(|value| value.is_ok() && existing(value).is_none())
}

impl RoundPlanner<'_> {
    /// Plans the writes that give the copy the `nodes` of the source.
    pub(super) async fn plan(&self, nodes: &BTreeMap<ZkPath, Value>) -> Result<Plan> {
        let mut plan = Plan::default();
        let mut reads = Vec::new();
        let mut compared = Vec::new();
        for (path, value) in nodes {
            if has_deleted_ancestor(nodes, path) {
                // If the nodes were not read at one zxid, this one may have been read after its ancestor was created
                // again. The next round then reads both.
                plan.postponed.extend(existing(value).map(|_| path.clone()));
            } else if let Some(copy) = self.trees.to_copy.apply(path) {
                // If the data was not set since the last round, the node may only have a new child or a repeated event.
                // So it is compared with its copy first, whereas newer data is written without that read.
                let is_missing = existing(value).is_some() && self.is_missing(&copy);
                if let Some(source) = existing(value).filter(|it| it.stat.mzxid <= self.position)
                    && !is_missing
                {
                    compared.push((copy.clone(), source));
                }
                reads.push(async move {
                    let old =
                        if is_missing { Ok(None) } else { self.read_copy(&copy, value).await };
                    match old {
                        Err(err) if err.kind() != ErrorKind::NoAuth => Err(err),
                        old => Ok((path, existing(value), copy, old)),
                    }
                });
            }
        }
        let pairs = stream::iter(reads).buffered(MAX_QUEUED_ACLS).boxed().try_collect::<Vec<_>>();
        let (mut comparisons, pairs) =
            try_join(self.compare_data(&compared).boxed(), pairs.boxed()).await?;

        let was_skipped = self.inbox.skipped.lock();
        let is_retried =
            |path: &&ZkPath| nodes.contains_key(*path) || has_deleted_ancestor(nodes, path);
        plan.retried = was_skipped.iter().filter(is_retried).cloned().collect();
        // Parents come first in `pairs`.
        for (path, source, copy, mut old) in pairs {
            if let Ok(Some(node)) = &mut old {
                // The ledger decides whether the data must be written, unless this round has compared the data itself.
                node.needs_data = source.is_none_or(|source| {
                    !self.inbox.ledger.lock().is_equal(&copy, &source.stat, &node.stat)
                });
                match comparisons.remove(&copy) {
                    Some(Ok(comparison)) => {
                        node.needs_data = comparison != DataComparison::EqualAt(node.stat.mzxid);
                    }
                    Some(Err(err)) if err.kind() == ErrorKind::NoAuth => old = Err(err),
                    Some(Err(err)) => return Err(err),
                    None => {}
                }
            }
            let stays_skipped = |it| was_skipped.contains(&it) && !plan.retried.contains(&it);
            if plan.is_skipped(path) || with_ancestors(path).any(stays_skipped) {
                continue;
            }
            let acl = source.map(|source| self.claim.acls.for_copy(&source.acl)).transpose();
            let (old, acl) = match (old, acl) {
                (Ok(old), Ok(acl)) => (old, acl),
                (Err(err), _) => {
                    plan.skipped.insert(path.clone(), err.to_string());
                    continue;
                }
                (_, Err(why)) => {
                    plan.skipped.insert(path.clone(), why.into());
                    continue;
                }
            };
            self.plan_node(&mut plan, path, source.zip(acl), copy, old);
        }
        Ok(plan)
    }

    /// Whether `copy` needs no read. If another client has created it since, its create fails, and so does the attempt.
    fn is_missing(&self, copy: &ZkPath) -> bool {
        self.missing.contains(copy)
            && *copy != self.trees.paths.copy
            && !self.inbox.ledger.lock().has(copy)
    }

    /// Adds the writes that turn `old`, the node `copy`, into the source's node `path` under the given ACL.
    fn plan_node(
        &self,
        plan: &mut Plan,
        path: &ZkPath,
        source: Option<(&Entry, Vec<Acl>)>,
        copy: ZkPath,
        old: Option<CopiedNode>,
    ) {
        let source_stat = source.as_ref().map(|(entry, _)| entry.stat);
        let old_stat = old.as_ref().map(|old| old.stat);
        let acls = &self.claim.acls;
        let is_parent_in_plan = path == self.trees.top()
            || path.parent().is_some_and(|it| plan.present.contains_key(&it));
        let earlier_writes = plan.writes();
        match (source, old) {
            (None, old) => delete(plan, path, copy.clone(), old),
            (Some(_), None) if !is_parent_in_plan => return plan.postponed.push(path.clone()),
            // This would give readers to a copy that has none. They may have been revoked because of a private
            // ancestor, so the next round must read the ancestors first.
            (Some((_, acl)), Some(old))
                if !is_parent_in_plan
                    && acls.has_only_own_entries(&old.acl)
                    && !acls.has_only_own_entries(&acl) =>
            {
                return plan.postponed.push(path.clone());
            }
            (Some((source, acl)), Some(old)) if !old.stat.is_ephemeral() => {
                self.update(plan, source, acl, copy.clone(), &old);
            }
            // The node is new, or replaces an ephemeral node of another client, which no update can make persistent.
            (Some((source, acl)), old) => {
                delete(plan, path, copy.clone(), old);
                let options = CreateOptions::default().with_acl(acl);
                let create =
                    MultiOp::Create { path: copy.clone(), data: source.data.clone(), options };
                plan.ops.push((path.clone(), create));
            }
        }
        let ledger = self.inbox.ledger.lock();
        let is_written = plan.writes() > earlier_writes;
        if is_written
            && ledger.is_foreign(
                &copy,
                source_stat.as_ref(),
                old_stat.as_ref(),
                self.claim.handover,
            )
        {
            plan.reverted.push(path.clone());
        }
        if let Some(source) = source_stat {
            let node = PlannedNode { copy, source, old: old_stat.unwrap_or_default() };
            plan.present.insert(path.clone(), node);
        }
    }

    /// Compares the data of each path of the copy in `nodes` with its source.
    async fn compare_data(
        &self,
        nodes: &[(ZkPath, &Entry)],
    ) -> Result<BTreeMap<ZkPath, Result<DataComparison>>> {
        // The few reads of a usual round must not queue behind a comparison.
        let send = |request| call_batch(&self.trees.target, request, nodes.len());
        let mut reader = BatchReader::new(nodes.iter().map(|(copy, _)| Read::Get(copy.clone())));
        let mut comparisons = BTreeMap::new();
        for (_, source) in nodes {
            let Some((copy, reply)) = reader.next_via(&send).await else { break };
            let comparison = match reply {
                // Each further batch would cost another timeout.
                Err(err) if err.is_unavailable() => return Err(err),
                Ok(ReadReply::Node(old)) if old.data == source.data => {
                    Ok(DataComparison::EqualAt(old.stat.mzxid))
                }
                reply => reply.map(|_| DataComparison::Different),
            };
            comparisons.insert(copy, comparison);
        }
        Ok(comparisons)
    }

    /// Reads what is needed to give the node `copy` the source's `value`. Fails with `NoAuth` if either is unreadable.
    async fn read_copy(&self, copy: &ZkPath, value: &Value) -> Result<Option<CopiedNode>> {
        value.as_ref().map_err(Clone::clone)?;
        let target = &self.trees.target;
        let found = if_exists(target.acl(copy).await)?;
        if *copy == self.trees.paths.copy
            && found.as_ref().is_none_or(|(_, stat)| stat.czxid != self.claim.czxid)
        {
            return Err(self.trees.error(ErrorKind::NoNode, "another client has deleted the copy"));
        }
        let Some((acl, stat)) = found else { return Ok(None) };
        let mut node = CopiedNode { acl, stat, needs_data: true, descendants: Vec::new() };
        if existing(value).is_none() && stat.num_children > 0 {
            node.descendants = walk(target, copy).await?;
        }
        Ok(Some(node))
    }

    /// Adds the writes that give the existing node `copy` the data of `source`, under `acl`.
    fn update(
        &self,
        plan: &mut Plan,
        source: &Entry,
        acl: Vec<Acl>,
        copy: ZkPath,
        old: &CopiedNode,
    ) {
        let mut version = old.stat.aversion;
        let both = self.claim.acls.intersection(&old.acl, &acl);
        // A former holder's ACL may still be on its way. A new `aversion` makes it fail, so it cannot expose newer data.
        let needs_fence =
            old.needs_data && !acl::is_public(&acl) && old.stat.mzxid < self.claim.since;
        if needs_fence || !acl::is_same(&old.acl, &both) {
            let change = AclChange { path: copy.clone(), acl: both.clone(), version };
            plan.narrow.push((source.path.clone(), change));
            version = version.wrapping_add(1);
        }
        if !acl::is_same(&both, &acl) {
            plan.widen.push((source.path.clone(), AclChange { path: copy.clone(), acl, version }));
        }
        if old.needs_data {
            let set = MultiOp::Set { path: copy, data: source.data.clone(), version: Version::Any };
            plan.ops.push((source.path.clone(), set));
        }
    }
}

/// Adds the deletion of `old`, the node `copy` of the source's `path`, with its descendants.
fn delete(plan: &mut Plan, path: &ZkPath, copy: ZkPath, old: Option<CopiedNode>) {
    let Some(old) = old else { return };
    for node in old.descendants.into_iter().rev().chain([copy]) {
        plan.ops.push((path.clone(), MultiOp::Delete { path: node, version: Version::Any }));
    }
}
