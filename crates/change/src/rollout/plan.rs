//! `Plan`: writes by cell, each with the node that it replaces.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use zkcells::tree::{Entry, Pair, Versions};
use zkcells::unstable::tree::{hidden_acl, reveals};
use zkcells::{Acl, Cells, CreateOptions, Error, ErrorKind, Mode, MultiOp, Stat, ZkPath};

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
    /// Sends this operation without knowing its node, which may be unreadable or have no name yet.
    ///
    /// It is not sent again after a lost reply, and cannot be rolled back. But once a sequential create is confirmed,
    /// it becomes a `Create` of the numbered node.
    Blind(MultiOp),
    /// Deletes whatever is at and below a path. That cannot be rolled back.
    DeleteAll {
        /// The top of the subtree.
        path: ZkPath,
        /// The number of its nodes, if they were counted.
        nodes: Option<usize>,
    },
}

impl Edit {
    /// Returns the path of the node.
    pub fn path(&self) -> &ZkPath {
        match self {
            Edit::Create(node) | Edit::Delete(node) | Edit::RaiseVersion(node) => &node.path,
            Edit::Set { before, .. } | Edit::SetAcl { before, .. } => &before.path,
            Edit::RaiseCounter { path, .. } | Edit::DeleteAll { path, .. } => path,
            Edit::Blind(op) => op.path(),
        }
    }

    /// Returns `create`, `set`, `acl`, `delete`, `counter`, `version` or `check`.
    pub fn name(&self) -> &'static str {
        match self {
            Edit::Create(_) => "create",
            Edit::Set { .. } => "set",
            Edit::SetAcl { .. } => "acl",
            Edit::Delete(_) | Edit::DeleteAll { .. } => "delete",
            Edit::Blind(op) => op.name(),
            Edit::RaiseCounter { .. } => "counter",
            Edit::RaiseVersion(_) => "version",
        }
    }

    /// Returns the approximate number of bytes that the edit holds.
    pub fn size(&self) -> usize {
        let data = match self {
            Edit::Create(node) | Edit::Delete(node) | Edit::RaiseVersion(node) => node.data.len(),
            Edit::Set { before, data } => before.data.len() + data.len(),
            Edit::Blind(op) => op.wire_size(),
            Edit::SetAcl { .. } | Edit::RaiseCounter { .. } | Edit::DeleteAll { .. } => 0,
        };
        data + self.path().as_str().len() + size_of::<Edit>()
    }

    /// Returns the edit that creates `path`.
    pub fn create(path: ZkPath, data: Bytes, options: CreateOptions) -> Edit {
        if options.mode.is_sequential() {
            return Edit::Blind(MultiOp::Create { path, data, options });
        }
        let mode = Some(options.mode).filter(|mode| *mode != Mode::Persistent);
        Edit::Create(Entry::new(path, data, Stat::default()).with_acl(options.acl).with_mode(mode))
    }

    /// Whether the edit is conditional on its node, so that the node shows whether it was applied.
    pub(super) fn is_conditional(&self) -> bool {
        matches!(self, Edit::Create(_) | Edit::Set { .. } | Edit::SetAcl { .. } | Edit::Delete(_))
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
            Edit::Blind(MultiOp::Check { .. }) => None,
            Edit::Blind(MultiOp::Create { options, .. }) if options.mode.is_sequential() => None,
            Edit::Blind(_) | Edit::DeleteAll { .. } => {
                let err = Error::new(OPERATION, self.path(), ErrorKind::Unsupported);
                Some(err.with_detail("what it replaces is not known, so that cannot be restored"))
            }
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
    /// Whether the edits are one transaction, however large that is.
    pub is_atomic: bool,
}

impl CellPlan {
    fn new(cell: &str, edits: Vec<Edit>) -> Self {
        CellPlan { cell: cell.into(), edits, is_atomic: false }
    }
}

/// Edits by cell. Fill it with [`extend`](Extend::extend), as the [module's example](super) does.
///
/// Cells are written in the order of their first edits. Of several edits of the same kind to one node, the first counts.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    cells: Vec<CellPlan>,
    positions: HashMap<String, usize>,
    known: HashSet<(&'static str, ZkPath)>,
    /// Whether the children of `/zk` are not cells: in one transaction, or if `/zk` itself is created or deleted.
    is_one_tree: bool,
}

impl Plan {
    /// Returns the plan that applies `edits` in their order as one transaction. They must be creates, sets, deletes and
    /// blind operations in one cell, and only blind operations may share a node.
    pub fn transaction(edits: Vec<Edit>) -> Plan {
        if edits.is_empty() {
            return Plan::default();
        }
        Plan {
            cells: vec![CellPlan { cell: String::new(), edits, is_atomic: true }],
            positions: HashMap::from([(String::new(), 0)]),
            known: HashSet::new(),
            is_one_tree: true,
        }
    }

    /// Whether this is a [`transaction`](Self::transaction).
    pub fn is_atomic(&self) -> bool {
        self.cells.iter().any(|cell| cell.is_atomic)
    }

    /// Returns the cells that have edits, and those that were [put first](Self::put_first).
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

    /// Moves the cells `names` to the front, in that order.
    ///
    /// A cell without edits is added unless the plan is empty, so that a canary is checked even if it has the change.
    pub fn put_first(&mut self, names: &[String]) {
        for name in names {
            if !self.is_empty() && self.position(name).is_none() {
                self.positions.insert(name.clone(), self.cells.len());
                self.cells.push(CellPlan::new(name, Vec::new()));
            }
        }
        let rank = |plan: &CellPlan| names.iter().position(|name| *name == plan.cell);
        self.cells.sort_by_key(|plan| rank(plan).unwrap_or(names.len()));
        let positions = self.cells.iter().enumerate();
        self.positions = positions.map(|(index, plan)| (plan.cell.clone(), index)).collect();
    }

    /// Moves the counters and versions of each cell behind its other edits, which can then be one transaction.
    ///
    /// A cell with new ACLs keeps its order, because they may forbid these writes.
    pub fn put_counters_last(&mut self) {
        for CellPlan { edits, .. } in &mut self.cells {
            if !edits.iter().any(|edit| matches!(edit, Edit::SetAcl { .. })) {
                edits.sort_by_key(|it| {
                    matches!(it, Edit::RaiseCounter { .. } | Edit::RaiseVersion(_))
                });
            }
        }
    }

    /// Replaces a sequential create by the create of the node `named`, which it has made.
    pub(super) fn name(&mut self, cell: usize, edit: usize, named: &str) {
        let edit = self.cells.get_mut(cell).and_then(|cell| cell.edits.get_mut(edit));
        if let (Some(edit), Ok(path)) = (edit, ZkPath::new(named))
            && let Edit::Blind(MultiOp::Create { data, options, .. }) = edit
        {
            let mode = options.mode.ttl().map_or(Mode::Persistent, Mode::Ttl);
            let options = CreateOptions::from(mode).with_acl(options.acl.clone());
            *edit = Edit::create(path, data.clone(), options);
        }
    }

    pub(super) fn position(&self, cell: &str) -> Option<usize> {
        self.positions.get(if self.is_one_tree { "" } else { cell }).copied()
    }
}

/// Returns the [`CellPlan::cell`] of `path`.
pub fn cell_name(path: &str) -> &str {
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
                self.cells = vec![CellPlan::new("", edits)];
                self.positions = HashMap::from([(String::new(), 0)]);
            }
            let cell = cell_name(edit.path().as_str());
            match self.position(cell).and_then(|index| self.cells.get_mut(index)) {
                Some(plan) => plan.edits.push(edit),
                None => {
                    self.positions.insert(cell.into(), self.cells.len());
                    let cell = cell.to_owned();
                    self.cells.push(CellPlan::new(&cell, vec![edit]));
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
