//! Step 4 of a round: turns the differences between two trees into writes. It does no I/O.

use std::collections::BTreeMap;

use super::super::nodes::LowCounter;
use super::super::pairs::Pairs;
use crate::model::{Acl, CreateOptions, MultiOp, Version, ZkPath};
use crate::tree::{Entry, Pair};

/// The writes that make a set of nodes on the replica equal to the primary's.
#[derive(Debug, Default)]
pub(super) struct RoundPlan {
    /// Nodes to delete with their descendants.
    pub(super) deleted_trees: Vec<ZkPath>,
    /// The other creates, sets and deletes, parents first.
    pub(super) ops: Vec<MultiOp>,
    /// ACLs to set, which a `multi` cannot do.
    pub(super) acls: Vec<(ZkPath, Vec<Acl>, Version)>,
    /// The sequence counters that are too low after `ops`.
    pub(super) counters: Vec<LowCounter>,
    /// Subtrees that cannot be copied with the replicator's permissions.
    pub(super) skipped: Vec<ZkPath>,
    /// The highest zxid of the primary's nodes.
    pub(super) newest: i64,
}

pub(super) fn delete(path: ZkPath) -> MultiOp {
    MultiOp::Delete { path, version: Version::Any }
}

/// Whether the pair's ACL must be copied, but the server hides its password hashes.
fn needs_hashes(pair: &Pair) -> bool {
    pair.source.as_ref().and_then(Entry::hidden_acl).is_some()
        && (pair.target.is_none() || pair.acl_differs())
}

impl RoundPlan {
    /// Plans the writes for `pairs`, which has all ancestors of its nodes up to `top`.
    ///
    /// A catch-up reads nodes at different moments, so all nodes below an absent node count as absent.
    ///
    /// Data that was set after the zxid `rewrite_after` is written even if it seems equal. The replica's side may be
    /// only remembered, and another client may have overwritten it.
    pub(super) fn of(pairs: &Pairs, top: &ZkPath, rewrite_after: Option<i64>) -> RoundPlan {
        let mut plan = RoundPlan::default();
        // The counters of all nodes that the replica has after the plan.
        let mut counters = BTreeMap::<ZkPath, LowCounter>::new();
        for (path, pair) in pairs {
            let parent = path.parent().filter(|_| path != top);
            // A parent that is not in `counters` is absent, deleted or skipped, which covers its whole subtree.
            if parent.as_ref().is_some_and(|parent| !counters.contains_key(parent)) {
                continue;
            }
            let Some(pair) = pair.as_ref().filter(|pair| !needs_hashes(pair)) else {
                plan.skipped.push(path.clone());
                continue;
            };
            let Some(source) = &pair.source else {
                plan.remove(pair.target.as_ref());
                continue;
            };
            plan.newest = plan.newest.max(source.stat.mzxid).max(source.stat.pzxid);
            let next = source.stat.next_sequence();
            counters.insert(
                path.clone(),
                LowCounter { path: path.clone(), next, steps: pair.counter_lag() },
            );
            // An ephemeral node belongs to a client of the replica, so it is replaced instead of updated.
            match pair.target.as_ref().filter(|target| !target.stat.is_ephemeral()) {
                Some(target) => plan.update(pair, source, target, rewrite_after),
                None => {
                    plan.remove(pair.target.as_ref());
                    plan.create(source);
                    // The create itself raises the parent's counter by one.
                    if let Some(parent) = parent.and_then(|parent| counters.get_mut(&parent)) {
                        parent.steps = parent.steps.saturating_sub(1);
                    }
                }
            }
        }
        plan.counters = counters.into_values().filter(|counter| counter.steps > 0).collect();
        plan
    }

    fn remove(&mut self, target: Option<&Entry>) {
        match target {
            Some(target) if target.stat.num_children > 0 => {
                self.deleted_trees.push(target.path.clone());
            }
            Some(target) => self.ops.push(delete(target.path.clone())),
            None => {}
        }
    }

    fn create(&mut self, source: &Entry) {
        let Entry { path, data, acl, .. } = source.clone();
        self.ops.push(MultiOp::Create {
            path,
            data,
            options: CreateOptions::default().with_acl(acl),
        });
    }

    fn update(&mut self, pair: &Pair, source: &Entry, target: &Entry, rewrite_after: Option<i64>) {
        let path = &pair.path;
        if pair.acl_differs() {
            self.acls.push((
                path.clone(),
                source.acl.clone(),
                Version::Exact(target.stat.aversion),
            ));
        }
        let stat = &source.stat;
        let was_set = rewrite_after.is_some_and(|zxid| stat.mzxid > zxid.max(stat.czxid));
        if pair.data_differs() || was_set {
            let data = source.data.clone();
            self.ops.push(MultiOp::Set { path: path.clone(), data, version: Version::Any });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{node, path};
    use super::*;
    use crate::model::{Perms, Stat};

    /// Plans the pairs of a source and a target, below `/a`, which is equal on both sides.
    fn plan(pairs: impl IntoIterator<Item = (Option<Entry>, Option<Entry>)>) -> RoundPlan {
        let top = (Some(node("/a", "", 0)), Some(node("/a", "", 0)));
        let pairs = [top].into_iter().chain(pairs).map(|(source, target)| {
            let path = source.as_ref().or(target.as_ref()).unwrap().path.clone();
            (path.clone(), Some(Pair { path, source, target }))
        });
        RoundPlan::of(&pairs.collect(), &path("/a"), Some(10))
    }

    fn ops(plan: &RoundPlan) -> Vec<String> {
        let name = |op: &MultiOp| match op {
            MultiOp::Create { .. } => "create",
            MultiOp::Set { .. } => "set",
            _ => "delete",
        };
        plan.ops.iter().map(|op| format!("{} {}", name(op), op.path())).collect()
    }

    #[test]
    fn only_differences_are_written() {
        let plan = plan([
            (Some(node("/a/equal", "1", 0)), Some(node("/a/equal", "1", 0))),
            (None, Some(node("/a/gone", "", 0))),
            (Some(node("/a/new", "", 0)), None),
            (Some(node("/a/other", "1", 0)), Some(node("/a/other", "2", 0))),
        ]);
        assert_eq!(ops(&plan), ["delete /a/gone", "create /a/new", "set /a/other"]);
    }

    #[test]
    fn equal_data_is_written_if_it_was_set_since_the_last_round() {
        let pair = |name, czxid, mzxid| {
            let stat = Stat { czxid, mzxid, ..Stat::default() };
            (Some(Entry { stat, ..node(name, "1", 0) }), Some(node(name, "1", 0)))
        };
        let plan = plan([pair("/a/created", 11, 11), pair("/a/old", 1, 10), pair("/a/set", 1, 11)]);
        assert_eq!(ops(&plan), ["set /a/set"]);
    }

    #[test]
    fn nodes_below_an_absent_node_are_deleted_with_it() {
        let stat = Stat { num_children: 1, ..Stat::default() };
        let plan = plan([
            (None, Some(Entry { stat, ..node("/a/b", "", 0) })),
            (Some(node("/a/b/read-earlier", "", 0)), None),
        ]);
        assert_eq!(plan.deleted_trees, ["/a/b"]);
        assert!(plan.ops.is_empty());
    }

    #[test]
    fn an_ephemeral_node_of_the_replica_is_replaced() {
        let stat = Stat { ephemeral_owner: 7, ..Stat::default() };
        let plan = plan([(Some(node("/a/b", "", 0)), Some(Entry { stat, ..node("/a/b", "", 0) }))]);
        assert_eq!(ops(&plan), ["delete /a/b", "create /a/b"]);
    }

    #[test]
    fn a_created_child_counts_as_a_step_of_the_counter() {
        let plan = plan([
            (Some(node("/a/b", "", 10)), Some(node("/a/b", "", 3))),
            (Some(node("/a/b/c", "", 0)), None),
            (Some(node("/a/higher", "", 1)), Some(node("/a/higher", "", 5))),
        ]);
        assert_eq!(plan.counters, [LowCounter { path: path("/a/b"), next: 10, steps: 6 }]);
    }

    #[test]
    fn a_subtree_with_hidden_password_hashes_is_skipped() {
        let hidden = Acl { id: "ann:x".into(), ..Acl::digest(Perms::ALL, "ann", "secret") };
        let plan = plan([
            (Some(Entry { acl: vec![hidden], ..node("/a/b", "", 0) }), None),
            (Some(node("/a/b/c", "", 0)), None),
        ]);
        assert_eq!(plan.skipped, ["/a/b"]);
        assert!(plan.ops.is_empty());
    }
}
