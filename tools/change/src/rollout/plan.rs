//! `Plan`: writes by cell, each with the node that it replaces.
//!
//! An edit keeps the earlier state of its node, so that a rollback can restore it, and can detect writes of other
//! clients. No real ACL is empty, so an empty ACL means "not read" in such a state, and "the default" in a create.

use std::collections::{HashMap, HashSet, hash_map};
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;
use zkcells::internal::Position;
use zkcells::internal::tree::parent_options;
use zkcells::tree::{Entry, Versions};
use zkcells::{Acl, Cells, CreateOptions, Error, ErrorKind, Mode, MultiOp, Result, Stat, ZkPath};
use zkcells_data::sources::hidden_acl;

use super::Edits;

pub(super) const OPERATION: &str = "rollout";

/// The most steps by which a rollback raises one counter. Each step is a write.
const MAX_COUNTER_STEPS: u32 = 1_000_000;

/// The `czxid` of a node that the plan has not read in this state, because an earlier edit creates it or sets its ACL.
/// No real node has it, so it marks an [`Edit::later_acl`].
const PREDICTED_CZXID: i64 = -1;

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
        /// The node as the plan saw it. A rollback compares the ACL before it restores the data. If the ACL is empty
        /// because it was not read, any write of the ACL by others therefore prevents a rollback.
        before: Entry,
        /// The new data.
        data: Bytes,
    },
    /// Replaces the ACL of a node.
    SetAcl {
        /// The node with its ACL, as it is after the earlier edits of the plan. Restoring a wider ACL could expose
        /// data that was written since, so a rollback does that only while the node has this data or this version.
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
        /// How far the plan saw the counter behind.
        by: u32,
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
        /// The number of its nodes when the plan was made.
        nodes: usize,
        /// Its descendants at that time, or none. They only save a walk, so they are not stored.
        listed: Arc<[ZkPath]>,
    },
}

/// What an [`Edit`] does to its node, whether or not it is blind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum EditKind {
    Create,
    Set,
    SetAcl,
    Delete,
    RaiseCounter,
    RaiseVersion,
    Check,
}

impl EditKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            EditKind::Create => "create",
            EditKind::Set => "set",
            EditKind::SetAcl => "acl",
            EditKind::Delete => "delete",
            EditKind::RaiseCounter => "counter",
            EditKind::RaiseVersion => "version",
            EditKind::Check => "check",
        }
    }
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
        self.kind().name()
    }

    pub(crate) fn kind(&self) -> EditKind {
        match self {
            Edit::Create(_) | Edit::Blind(MultiOp::Create { .. }) => EditKind::Create,
            Edit::Set { .. } | Edit::Blind(MultiOp::Set { .. }) => EditKind::Set,
            Edit::SetAcl { .. } => EditKind::SetAcl,
            Edit::Delete(_) | Edit::DeleteAll { .. } | Edit::Blind(MultiOp::Delete { .. }) => {
                EditKind::Delete
            }
            Edit::RaiseCounter { .. } => EditKind::RaiseCounter,
            Edit::RaiseVersion(_) => EditKind::RaiseVersion,
            Edit::Blind(MultiOp::Check { .. }) => EditKind::Check,
            // An operation that a later library adds must count as a write.
            Edit::Blind(_) => EditKind::Set,
        }
    }

    /// Returns how many nodes the edit changes besides its own.
    pub(crate) fn descendants(&self) -> usize {
        if let Edit::DeleteAll { nodes, .. } = self { nodes.saturating_sub(1) } else { 0 }
    }

    /// Returns the approximate number of bytes that the edit holds.
    pub(super) fn size(&self) -> usize {
        let data = match self {
            Edit::Create(node) | Edit::Delete(node) | Edit::RaiseVersion(node) => node.data.len(),
            Edit::Set { before, data } => before.data.len() + data.len(),
            Edit::Blind(op) => op.wire_size(),
            Edit::SetAcl { before, .. } => before.data.len(),
            Edit::RaiseCounter { .. } | Edit::DeleteAll { .. } => 0,
        };
        data + self.path().as_str().len() + size_of::<Edit>()
    }

    /// Returns the edit that creates `path`.
    pub fn create(path: ZkPath, data: Bytes, options: CreateOptions) -> Edit {
        if options.mode.is_sequential() {
            return Edit::Blind(MultiOp::create(path, data, options));
        }
        let mode = Some(options.mode).filter(|mode| *mode != Mode::Persistent);
        Edit::Create(Entry::new(path, data, Stat::default()).with_acl(options.acl).with_mode(mode))
    }

    /// Returns the edit that creates `path`, a missing ancestor of a node with the ACL `child`.
    ///
    /// # Errors
    ///
    /// `InvalidAcl` if `child` lets no client write.
    pub fn create_parent(path: ZkPath, child: &[Acl]) -> Result<Edit> {
        new_parent(path, child).map(Edit::Create)
    }

    /// Returns the ACL of the node that the edit creates, if it creates one. It is empty for the default ACL.
    pub fn new_acl(&self) -> Option<&[Acl]> {
        match self {
            Edit::Create(node) => Some(&node.acl),
            Edit::Blind(MultiOp::Create { options, .. }) => Some(&options.acl),
            _ => None,
        }
    }

    /// Gives a create that has no ACL the result of `acl_of`.
    pub(super) fn fill_acl(&mut self, acl_of: &impl Fn(&ZkPath) -> Result<Vec<Acl>>) -> Result<()> {
        let (path, acl) = match self {
            Edit::Create(node) => (&node.path, &mut node.acl),
            Edit::Blind(MultiOp::Create { path, options, .. }) => (&*path, &mut options.acl),
            _ => return Ok(()),
        };
        if acl.is_empty() {
            *acl = acl_of(path)?;
        }
        Ok(())
    }

    /// Whether the edit is conditional on its node, so that the node shows whether it was applied.
    pub(super) fn is_conditional(&self) -> bool {
        matches!(self, Edit::Create(_) | Edit::Set { .. } | Edit::SetAcl { .. } | Edit::Delete(_))
    }

    /// Whether the edit creates a node or sets its data.
    fn is_create_or_set(&self) -> bool {
        matches!(self.kind(), EditKind::Create | EditKind::Set)
    }

    /// Whether the edit raises a counter or a version.
    pub(super) fn is_raise(&self) -> bool {
        matches!(self, Edit::RaiseCounter { .. } | Edit::RaiseVersion(_))
    }

    /// Returns the edit that sets `acl`, after an earlier edit has created the node `before` or has set its ACL.
    pub(crate) fn later_acl(mut before: Entry, acl: Vec<Acl>) -> Edit {
        before.stat.czxid = PREDICTED_CZXID;
        Edit::SetAcl { before, acl }
    }

    /// Whether this edit replaces a temporary ACL that an earlier edit of its plan has set.
    pub fn is_later_acl(&self) -> bool {
        matches!(self, Edit::SetAcl { before, .. } if before.stat.czxid == PREDICTED_CZXID)
    }

    /// Turns a sequential create into the create of the node `path`, which it has made.
    pub(super) fn set_created_path(&mut self, path: &ZkPath) {
        if let Edit::Blind(MultiOp::Create { data, options, .. }) = self {
            let mode = options.mode.ttl().map_or(Mode::Persistent, Mode::Ttl);
            let options = CreateOptions::from(mode).with_acl(options.acl.clone());
            *self = Edit::create(path.clone(), data.clone(), options);
        }
    }

    /// Returns why this edit cannot be rolled back completely, or `None` if it can.
    pub(crate) fn irreversibility(&self) -> Option<Error> {
        match self {
            Edit::Delete(node) => unrestorable(node).or_else(|| counter_too_high(node)),
            Edit::SetAcl { before, .. } => hidden_acl(before).map(|_| hash_is_hidden(before)),
            Edit::Blind(MultiOp::Check { .. }) => None,
            Edit::Blind(MultiOp::Create { options, .. }) if options.mode.is_sequential() => None,
            Edit::Blind(_) | Edit::DeleteAll { .. } => {
                let err = Error::new(OPERATION, self.path(), ErrorKind::Unsupported);
                Some(err.with_detail("its previous state is unknown, so it cannot be restored"))
            }
            _ => None,
        }
    }
}

/// Returns `node` as it is after its ACL has been set to `acl`.
pub(crate) fn after_set_acl(mut node: Entry, acl: Vec<Acl>) -> Entry {
    node.stat.aversion = node.stat.aversion.wrapping_add(1);
    node.with_acl(acl)
}

/// Returns the node `path` just after its create with `acl`, without its data.
pub(crate) fn after_create(path: &ZkPath, acl: &[Acl]) -> Entry {
    Entry::new(path.clone(), Bytes::new(), Stat::default()).with_acl(acl.to_vec())
}

/// Returns the empty node `path` as an ancestor of a node with the ACL `child`.
pub(crate) fn new_parent(path: ZkPath, child: &[Acl]) -> Result<Entry> {
    let mut acl = parent_options(&path, &CreateOptions::default().with_acl(child.to_vec()))?.acl;
    // The copy of an open node must not open its parents in a cell whose default ACL is stricter.
    if acl == Acl::open() {
        acl.clear();
    }
    Ok(Entry::new(path, Bytes::new(), Stat::default()).with_acl(acl))
}

/// Returns a hash of `acl` that does not depend on the order of its entries.
pub(crate) fn acl_key(acl: &[Acl]) -> u64 {
    acl.iter().map(key_of).fold(0, u64::wrapping_add)
}

/// Returns the error for a new `parent` whose children call for different ACLs.
pub(crate) fn conflicting_parent(parent: &ZkPath) -> Error {
    Error::new(OPERATION, parent, ErrorKind::InvalidAcl).with_detail(
        "this missing parent would get the ACL of its children, but their ACLs differ; create it first",
    )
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
    // Restoring the children raises the counter, too, so only the rest takes steps.
    let what = if sequence.saturating_sub(node.stat.num_children.unsigned_abs()) > MAX_COUNTER_STEPS
    {
        format!("its sequence counter is at {sequence}")
    } else if Versions::Counters.include(node) && version > MAX_COUNTER_STEPS {
        format!("its version is a counter at {version}")
    } else {
        return None;
    };
    let why = format!("{what}, which is too high to restore; a new node would reuse numbers");
    Some(Error::new(OPERATION, &node.path, ErrorKind::TooLarge).with_detail(why))
}

/// Returns a hash that stands for `value` in sets with an entry for each edit, which saves most of their memory.
pub(crate) fn key_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The edits of one cell, in the order in which they are written.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CellPlan {
    /// The name after `/zk/` in the paths. It is empty for other paths, as on a `ZkConn`.
    ///
    /// It is also empty if the plan is not split by cell: in a transaction, or if `/zk` itself is edited.
    pub cell: String,
    /// The edits. Parents are created before their children, and deleted after them.
    pub edits: Edits,
    /// Whether the edits are one transaction, however large that is.
    pub is_atomic: bool,
}

/// Edits by cell. Cells are written in the order of their first edits. See the [module](super) for an example.
///
/// A plan may have any size, because all but the last few thousand edits of a cell are in a temporary file.
///
/// # Duplicates
///
/// Two edits are duplicates if they have the same kind and path. That includes sequential creates with one prefix.
///
/// - [`push`](Self::push), [`append`](Self::append) and `collect` keep all edits.
/// - [`extend`](Extend::extend) and [`try_extend`](Self::try_extend) drop duplicates, but only of edits that one of
///   these two methods has added to this plan.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Whether the deletes remove the originals of the nodes that the plan creates.
    ///
    /// The cells are then written one by one, and a rollback keeps the copies unless it can restore the originals.
    pub is_move: bool,
    cells: Vec<CellPlan>,
    /// The index in `cells` of each cell name.
    positions: HashMap<String, usize>,
    /// The edits that [`extend`](Extend::extend) has added, each with the [`acl_key`] of the ACL that it creates.
    added_by_extend: HashMap<(EditKind, ZkPath), u64>,
    /// Whether the children of `/zk` are not cells: in one transaction, or if `/zk` itself is created or deleted.
    is_one_tree: bool,
    /// If this plan undoes another: the [`key_of`] each path whose original edit no server has confirmed, so that it
    /// may never have been applied. The set is not stored with the plan.
    pub(super) unconfirmed: HashSet<u64>,
}

impl Plan {
    /// Returns the plan that applies `edits` in their order as one transaction.
    ///
    /// They must be in one cell, and must not change ACLs or delete whole subtrees. Only blind operations, and the
    /// counters of a new node, may share a node with another edit.
    pub fn transaction(edits: Vec<Edit>) -> Plan {
        if edits.is_empty() {
            return Plan::default();
        }
        let edits = Edits::in_memory(edits);
        Plan {
            cells: vec![CellPlan { cell: String::new(), edits, is_atomic: true }],
            positions: HashMap::from([(String::new(), 0)]),
            is_one_tree: true,
            ..Plan::default()
        }
    }

    /// Whether `other` has the same edits in the same order.
    ///
    /// Read errors of the temporary files are not reported, and two at the same position count as equal.
    pub fn has_same_edits(&self, other: &Plan) -> bool {
        self.edits().map(Result::ok).eq(other.edits().map(Result::ok))
    }

    /// Whether this is a [`transaction`](Self::transaction).
    pub fn is_atomic(&self) -> bool {
        self.cells.iter().any(|cell| cell.is_atomic)
    }

    /// Returns the cells that have edits, and those that were [put first](Self::put_first).
    pub fn cells(&self) -> &[CellPlan] {
        &self.cells
    }

    /// Returns the edits of each cell, so that details can be added to them.
    pub(crate) fn edits_mut(&mut self) -> impl Iterator<Item = &mut Edits> {
        self.cells.iter_mut().map(|cell| &mut cell.edits)
    }

    /// Returns all edits, cell by cell. For errors, see [`Edits`].
    pub fn edits(&self) -> impl Iterator<Item = Result<Edit>> + Send {
        self.cells.iter().flat_map(|cell| cell.edits.iter())
    }

    /// Returns the number of edits.
    pub fn len(&self) -> usize {
        self.cells.iter().map(|cell| cell.edits.len()).sum()
    }

    /// Returns the number of edits that create.
    pub fn creates(&self) -> usize {
        self.cells.iter().map(|cell| cell.edits.count(EditKind::Create)).sum()
    }

    /// Returns the number of edits that delete.
    pub fn deletes(&self) -> usize {
        self.cells.iter().map(|cell| cell.edits.count(EditKind::Delete)).sum()
    }

    /// Whether this plan is an undo, and no server has confirmed the edit of `path` that it reverts.
    pub fn reverts_unconfirmed(&self, path: &ZkPath) -> bool {
        !self.unconfirmed.is_empty() && self.unconfirmed.contains(&key_of(path))
    }

    /// Returns the number of nodes for which [`reverts_unconfirmed`](Self::reverts_unconfirmed) holds.
    pub fn unconfirmed_nodes(&self) -> usize {
        self.unconfirmed.len()
    }

    /// Whether it only creates or sets one node, after creating any missing parents.
    pub fn is_single_write(&self) -> bool {
        let mut previous: Option<Edit> = None;
        for edit in self.edits() {
            let Ok(edit) = edit else { return false };
            let is_its_parent = |earlier: Edit| {
                let Edit::Create(node) = earlier else { return false };
                node.data.is_empty() && edit.path().parent().as_ref() == Some(&node.path)
            };
            if !edit.is_create_or_set() || !previous.is_none_or(is_its_parent) {
                return false;
            }
            previous = Some(edit);
        }
        previous.is_some() && !self.is_move
    }

    /// Whether the plan has no [cells](Self::cells). A cell that was [put first](Self::put_first) counts even without edits.
    pub fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// Adds `edit`, even if the plan already has such an edit of its node.
    pub fn push(&mut self, edit: Edit) {
        if *edit.path() == Cells::PREFIX {
            self.merge_cells();
        }
        let edits = self.edits_of(cell_name(edit.path().as_str()));
        edits.push(edit);
    }

    /// Like [`extend`](Extend::extend), for `edits` that may share new parents with earlier edits.
    ///
    /// # Errors
    ///
    /// `InvalidAcl` if such a parent already has another ACL, which may be too open. Then no edit is added.
    pub fn try_extend(&mut self, edits: Vec<Edit>) -> Result<()> {
        for edit in &edits {
            let known = self.added_by_extend.get(&(edit.kind(), edit.path().clone()));
            if known.is_some_and(|key| *key != acl_key(edit.new_acl().unwrap_or_default())) {
                return Err(conflicting_parent(edit.path()));
            }
        }
        self.extend(edits);
        Ok(())
    }

    /// Adds all edits of `other`, each behind the edits that its cell already has.
    ///
    /// This plan does not become a transaction or a move because `other` is one.
    pub fn append(&mut self, other: Plan) {
        if other.is_one_tree {
            self.merge_cells();
        }
        self.unconfirmed.extend(other.unconfirmed);
        for CellPlan { cell, edits, .. } in other.cells {
            self.edits_of(&cell).append(edits);
        }
    }

    /// Removes the cell `name`, and returns its edits.
    pub fn remove_cell(&mut self, name: &str) -> Option<Edits> {
        let removed = self.cells.remove(*self.positions.get(name)?);
        self.update_positions();
        Some(removed.edits)
    }

    /// Returns the edits of `cell`, which is added if it is new.
    fn edits_of(&mut self, cell: &str) -> &mut Edits {
        let position = self.position(cell).unwrap_or_else(|| {
            let cell = if self.is_one_tree { String::new() } else { cell.to_owned() };
            self.positions.insert(cell.clone(), self.cells.len());
            self.cells.push(CellPlan { cell, edits: Edits::default(), is_atomic: false });
            self.cells.len() - 1
        });
        // `positions` is updated whenever `cells` changes, so it holds only valid indexes.
        &mut self.cells[position].edits
    }

    pub(crate) fn is_one_tree(&self) -> bool {
        self.is_one_tree
    }

    /// Makes the plan one tree, whose only cell has the name `""`.
    pub(crate) fn merge_cells(&mut self) {
        if !self.is_one_tree {
            let cells = std::mem::take(&mut self.cells);
            self.positions.clear();
            self.is_one_tree = true;
            self.append(Plan { cells, ..Plan::default() });
        }
    }

    fn update_positions(&mut self) {
        let positions = self.cells.iter().enumerate();
        self.positions = positions.map(|(index, plan)| (plan.cell.clone(), index)).collect();
    }

    /// Moves the cells `names` to the front, in that order.
    ///
    /// A cell without edits is added, so that a canary is checked even if it already has the change.
    pub fn put_first(&mut self, names: &[String]) {
        for name in names {
            self.edits_of(name);
        }
        let rank = |plan: &CellPlan| names.iter().position(|name| *name == plan.cell);
        self.cells.sort_by_key(|plan| rank(plan).unwrap_or(names.len()));
        self.update_positions();
    }

    /// Moves the counters and versions of each small cell behind its other edits, which can then be one transaction.
    ///
    /// A cell is small if none of its edits are in the temporary file.
    /// A cell with new ACLs keeps its order, because they may forbid these writes. So does a move.
    pub fn put_counters_last(&mut self) {
        for CellPlan { edits, .. } in &mut self.cells {
            if !self.is_move
                && !edits.has(EditKind::SetAcl)
                && let Some(edits) = edits.only_page()
            {
                edits.sort_by_key(Edit::is_raise);
            }
        }
    }

    /// Replaces a sequential create by the create of the node `named`, which it has made.
    pub(super) fn set_created_path(&mut self, cell: usize, edit: usize, named: &str) {
        if let (Some(cell), Ok(path)) = (self.cells.get_mut(cell), ZkPath::new(named)) {
            cell.edits.set_created_path(edit, path);
        }
    }

    pub(super) fn position(&self, cell: &str) -> Option<usize> {
        self.positions.get(if self.is_one_tree { "" } else { cell }).copied()
    }
}

/// Returns the [`CellPlan::cell`] of `path`.
pub fn cell_name(path: &str) -> &str {
    Position::of(path).cell().unwrap_or_default()
}

/// Of several edits of the same kind to one node that are added in this way, the first counts.
impl Extend<Edit> for Plan {
    fn extend<I: IntoIterator<Item = Edit>>(&mut self, edits: I) {
        for edit in edits {
            if let hash_map::Entry::Vacant(slot) =
                self.added_by_extend.entry((edit.kind(), edit.path().clone()))
            {
                slot.insert(acl_key(edit.new_acl().unwrap_or_default()));
                self.push(edit);
            }
        }
    }
}

impl FromIterator<Edit> for Plan {
    fn from_iter<I: IntoIterator<Item = Edit>>(edits: I) -> Self {
        let mut plan = Plan::default();
        for edit in edits {
            plan.push(edit);
        }
        plan
    }
}

/// Returns the [`key_of`] each ancestor of `path`.
pub(super) fn ancestor_keys(path: &ZkPath) -> impl Iterator<Item = u64> + use<> {
    std::iter::successors(path.parent(), ZkPath::parent).map(key_of)
}
