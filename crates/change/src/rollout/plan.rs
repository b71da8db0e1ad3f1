//! `Plan`: writes by cell, each with the node that it replaces.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use zkcells::tree::{Entry, Pair, Versions};
use zkcells::unstable::tree::{hidden_acl, reveals};
use zkcells::{Acl, Cells, Error, ErrorKind, ZkPath};

use super::OPERATION;

/// The most steps by which one counter is raised. Each step is a write.
pub const MAX_COUNTER_STEPS: u32 = 1_000_000;

/// One write of a [`Plan`].
///
/// With serde, it is stored with its data in Base64, and with the parts of the `Stat` that a rollout needs.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(into = "super::stored::StoredEdit", try_from = "super::stored::StoredEdit")]
pub enum Edit {
    /// Creates this node. An empty ACL stands for the connection's default.
    Create(Entry),
    /// Replaces the data of a node.
    Set {
        /// The node as the plan saw it.
        before: Entry,
        /// The new data.
        data: Bytes,
    },
    /// Replaces the ACL of a node.
    SetAcl {
        /// The node as the plan saw it, with its ACL. Its data is not needed.
        before: Entry,
        /// The new ACL.
        acl: Vec<Acl>,
    },
    /// Deletes this node, which the plan saw with this data and ACL.
    Delete(Entry),
    /// Raises the sequence counter of a node. That is harmless, and cannot be rolled back.
    RaiseCounter {
        /// The node.
        path: ZkPath,
        /// The next sequence number afterwards, at least.
        to: u32,
    },
    /// Raises the data version of a node to the version of this entry, if both have the same data.
    RaiseVersion(Entry),
}

impl Edit {
    /// Returns the path of the node.
    pub fn path(&self) -> &ZkPath {
        match self {
            Edit::Create(node) | Edit::Delete(node) | Edit::RaiseVersion(node) => &node.path,
            Edit::Set { before, .. } | Edit::SetAcl { before, .. } => &before.path,
            Edit::RaiseCounter { path, .. } => path,
        }
    }

    /// Returns `create`, `set`, `acl`, `delete`, `counter` or `version`.
    pub fn name(&self) -> &'static str {
        match self {
            Edit::Create(_) => "create",
            Edit::Set { .. } => "set",
            Edit::SetAcl { .. } => "acl",
            Edit::Delete(_) => "delete",
            Edit::RaiseCounter { .. } => "counter",
            Edit::RaiseVersion(_) => "version",
        }
    }

    /// Returns the approximate number of bytes that the edit holds.
    pub fn size(&self) -> usize {
        let data = match self {
            Edit::Create(node) | Edit::Delete(node) | Edit::RaiseVersion(node) => node.data.len(),
            Edit::Set { before, data } => before.data.len() + data.len(),
            Edit::SetAcl { .. } | Edit::RaiseCounter { .. } => 0,
        };
        data + self.path().as_str().len() + size_of::<Edit>()
    }

    /// Returns the edits that give the target of `pair` the existence, data and ACL of its source.
    pub fn of_pair(pair: Pair) -> Vec<Edit> {
        let data_differs = pair.data_differs();
        let acl_differs = pair.acl_differs();
        match (pair.source, pair.target) {
            (Some(mut source), None) => {
                source.path = pair.path;
                vec![Edit::Create(source)]
            }
            (None, Some(target)) => vec![Edit::Delete(target)],
            (Some(source), Some(target)) => {
                // New data must not be readable under the old ACL if the new one hides it.
                let is_acl_first = acl_differs && reveals(&target.acl, &source.acl);
                let mut edits = Vec::new();
                if data_differs {
                    edits.push(Edit::Set { before: target.clone(), data: source.data });
                }
                if acl_differs {
                    edits.push(Edit::SetAcl { before: target, acl: source.acl });
                }
                if is_acl_first {
                    edits.reverse();
                }
                edits
            }
            (None, None) => Vec::new(),
        }
    }

    /// Returns why this edit cannot be rolled back completely, or `None` if it can.
    pub fn irreversibility(&self) -> Option<Error> {
        match self {
            Edit::Delete(node) => unrestorable(node).or_else(|| counter_too_high(node)),
            Edit::SetAcl { before, .. } => hidden_acl(before).map(|_| hash_is_hidden(before)),
            _ => None,
        }
    }
}

/// Returns why the deleted `node` cannot be created again.
pub(super) fn unrestorable(node: &Entry) -> Option<Error> {
    let err = |why| Error::new(OPERATION, &node.path, ErrorKind::Unsupported).with_detail(why);
    if node.stat.is_ephemeral() {
        Some(err("an ephemeral node cannot be restored; only its owner can create it again"))
    } else if node.acl.is_empty() {
        Some(err("its ACL was not read, so it cannot be restored"))
    } else {
        hidden_acl(node).map(|_| hash_is_hidden(node))
    }
}

fn hash_is_hidden(node: &Entry) -> Error {
    Error::new(OPERATION, &node.path, ErrorKind::Unsupported).with_detail(
        "only clients with the ADMIN permission see its whole ACL, so it cannot be restored",
    )
}

/// Returns an error if a counter of the deleted `node` would take too many writes to restore.
pub(super) fn counter_too_high(node: &Entry) -> Option<Error> {
    let sequence = node.stat.next_sequence();
    let version = node.stat.version.cast_unsigned();
    let what = if sequence.saturating_sub(node.stat.num_children.unsigned_abs()) > MAX_COUNTER_STEPS
    {
        format!("its sequence counter is at {sequence}")
    } else if Versions::Counters.include(node) && version > MAX_COUNTER_STEPS {
        format!("its version is a counter at {version}")
    } else {
        return None;
    };
    let why =
        format!("{what}, which is too high to restore; in a new node, numbers are used again");
    Some(Error::new(OPERATION, &node.path, ErrorKind::TooLarge).with_detail(why))
}

/// The edits of one cell, in the order in which they are written.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CellPlan {
    /// The name after `/zk/` in the paths. It is empty for other paths, as on a `ZkConn`.
    pub cell: String,
    /// The edits. Parents are created before their children, and deleted after them.
    pub edits: Vec<Edit>,
}

/// Edits by cell. Fill it with [`extend`](Extend::extend), as the [module's example](super) does.
///
/// Cells are written in the order of their first edits. Of several edits of the same kind to one node, the first counts.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    cells: Vec<CellPlan>,
    positions: HashMap<String, usize>,
    known: HashSet<(&'static str, ZkPath)>,
    /// Whether `/zk` itself is created or deleted. It is a plain node then, and its children are not cells.
    is_one_tree: bool,
}

impl Plan {
    /// Returns the cells that have edits.
    pub fn cells(&self) -> &[CellPlan] {
        &self.cells
    }

    /// Returns all edits, cell by cell.
    pub fn edits(&self) -> impl Iterator<Item = &Edit> {
        self.cells.iter().flat_map(|cell| &cell.edits)
    }

    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// Moves the cells `names` to the front, in that order. Names without edits are ignored.
    pub fn put_first(&mut self, names: &[String]) {
        let rank = |plan: &CellPlan| names.iter().position(|name| *name == plan.cell);
        self.cells.sort_by_key(|plan| rank(plan).unwrap_or(names.len()));
        let positions = self.cells.iter().enumerate();
        self.positions = positions.map(|(index, plan)| (plan.cell.clone(), index)).collect();
    }

    pub(super) fn position(&self, cell: &str) -> Option<usize> {
        self.positions.get(if self.is_one_tree { "" } else { cell }).copied()
    }
}

/// Returns the [`CellPlan::cell`] of `path`.
pub(super) fn cell_name(path: &str) -> &str {
    let below = path.strip_prefix(Cells::PREFIX).and_then(|rest| rest.strip_prefix('/'));
    below.and_then(|rest| rest.split('/').next()).unwrap_or_default()
}

impl Extend<Edit> for Plan {
    fn extend<I: IntoIterator<Item = Edit>>(&mut self, edits: I) {
        for edit in edits {
            if !self.known.insert((edit.name(), edit.path().clone())) {
                continue;
            }
            if *edit.path() == Cells::PREFIX && !std::mem::replace(&mut self.is_one_tree, true) {
                let edits = self.cells.drain(..).flat_map(|plan| plan.edits).collect();
                self.cells = vec![CellPlan { cell: String::new(), edits }];
                self.positions = HashMap::from([(String::new(), 0)]);
            }
            let cell = cell_name(edit.path().as_str());
            match self.position(cell).and_then(|index| self.cells.get_mut(index)) {
                Some(plan) => plan.edits.push(edit),
                None => {
                    self.positions.insert(cell.into(), self.cells.len());
                    self.cells.push(CellPlan { cell: cell.into(), edits: vec![edit] });
                }
            }
        }
    }
}

impl FromIterator<Edit> for Plan {
    fn from_iter<I: IntoIterator<Item = Edit>>(edits: I) -> Self {
        let mut plan = Plan::default();
        plan.extend(edits);
        plan
    }
}
