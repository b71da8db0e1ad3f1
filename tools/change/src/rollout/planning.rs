//! Reads nodes, and returns the edits for a create or a delete. Nothing here changes a node.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::try_join_all;
use zkcells::internal::Position;
use zkcells::internal::tree::{MissingAncestors, scan_all};
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Conn, CreateOptions, Error, ErrorKind, Result, ZkPath};

use super::acls::read_acls;
use super::plan::OPERATION;
use super::{Edit, EditKind, Edits, Plan};

/// Returns the edits that create the missing ancestors of `path`, and then `path` itself.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{MemoryConn, Mode, ZkPath};
/// use zkcells_change::rollout;
/// let path = ZkPath::new("/app/config")?;
/// let edits = rollout::plan_create(&MemoryConn::new(), &path, "on".into(), &Mode::Persistent.into()).await?;
/// assert_eq!(edits[0].path(), "/app");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `BadArguments` for an ephemeral mode, and the errors of [`Edit::create_parent`]. An existing node fails the rollout.
///
/// # Cancel safety
///
/// It only reads.
pub async fn plan_create(
    conn: &dyn Conn,
    path: &ZkPath,
    data: Bytes,
    options: &CreateOptions,
) -> Result<Vec<Edit>> {
    if options.mode.is_ephemeral() {
        let err = Error::new(OPERATION, path, ErrorKind::BadArguments);
        return Err(err.with_detail("a plan cannot create ephemeral nodes"));
    }
    let missing = missing_ancestors(conn, std::slice::from_ref(path)).await;
    let parents = missing.into_iter().map(|parent| Edit::create_parent(parent, &options.acl));
    let mut edits = parents.collect::<Result<Vec<_>>>()?;
    edits.push(Edit::create(path.clone(), data, options.clone()));
    Ok(edits)
}

/// Returns the ancestors of `paths` that are known to be missing, apart from `/zk` and the cells.
///
/// # Cancel safety
///
/// It only reads.
pub async fn missing_ancestors(conn: &dyn Conn, paths: &[ZkPath]) -> BTreeSet<ZkPath> {
    // Read errors are ignored here. If their cause also affects the create, the create reports it.
    MissingAncestors::find(conn, paths, |path| Position::of(path).is_cell_or_above()).await.paths
}

/// Returns the deletes for all nodes of the subtree `path`, with their data and ACLs.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{MemoryEnsemble, ZkPath};
/// use zkcells_change::rollout;
/// let conn = MemoryEnsemble::from_json(r#"{"/app/config": "on"}"#)?.connect();
/// assert_eq!(rollout::plan_removal(&conn, &ZkPath::new("/app")?).await?.len(), 2);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `NoNode` if `path` is missing, and `NoAuth` if a node cannot be read.
///
/// # Cancel safety
///
/// It only reads.
pub async fn plan_removal(conn: &dyn Conn, path: &ZkPath) -> Result<Plan> {
    plan_removal_of_at_most(conn, path, usize::MAX).await
}

/// Like [`plan_removal`], but stops reading and fails with `NotEmpty` if the subtree has more than `max_nodes`.
pub async fn plan_removal_of_at_most(
    conn: &dyn Conn,
    path: &ZkPath,
    max_nodes: usize,
) -> Result<Plan> {
    let mut options = ScanOptions::default().including_acls();
    // This limits how many nodes are read at once, so that the scan does not read far beyond the limit.
    options.max_round = Some(max_nodes);
    let mut entries = scan_all(conn, vec![path.clone()], options);
    let mut removal = Removal::default();
    let mut nodes = 0;
    while let Some(entry) = entries.next().await {
        if nodes == max_nodes && entry.is_ok() {
            let why = format!("it has more than {max_nodes} nodes now; nothing was deleted");
            return Err(Error::new(OPERATION, path, ErrorKind::NotEmpty).with_detail(why));
        }
        nodes += 1;
        removal.add(entry?);
    }
    Ok(removal.finish())
}

/// Turns the nodes of a scan, which has parents first, into deletes that have children first.
#[derive(Default)]
pub(crate) struct Removal {
    plan: Plan,
    /// The last node and its ancestors. Their deletes wait, because the scan may find more descendants.
    pending: Vec<Entry>,
}

impl Removal {
    pub(crate) fn add(&mut self, node: Entry) {
        self.delete_completed(Some(&node.path));
        self.pending.push(node);
    }

    /// Cancels the deletes of the ancestors of `path`, which stays. Returns these ancestors.
    pub(crate) fn keep(&mut self, path: &ZkPath) -> Vec<Entry> {
        self.delete_completed(Some(path));
        std::mem::take(&mut self.pending)
    }

    /// Plans the deletes of the pending nodes whose subtrees end before `next`, which is `None` after the last node.
    fn delete_completed(&mut self, next: Option<&ZkPath>) {
        let is_completed = |node: &mut Entry| next.is_none_or(|next| !next.is_in(&node.path));
        while let Some(node) = self.pending.pop_if(is_completed) {
            self.plan.push(Edit::Delete(node));
        }
    }

    pub(crate) fn finish(mut self) -> Plan {
        self.delete_completed(None);
        self.plan
    }
}

/// Reads the ACLs that the nodes of the [`Edit::Set`]s of `plan` lack. A rollback compares them before it restores data.
///
/// An ACL stays empty if it cannot be read, or if it has changed since its node was read.
///
/// # Errors
///
/// See [`Edits`].
///
/// # Cancel safety
///
/// It only reads.
pub async fn add_acls_to_sets(conn: &dyn Conn, plan: &mut Plan) -> Result<()> {
    let mut cells = Vec::new();
    for edits in plan.edits_mut().filter(|edits| edits.has(EditKind::Set)) {
        cells.push(add_acls_to_cell(conn, edits));
    }
    try_join_all(cells).await.map(drop)
}

async fn add_acls_to_cell(conn: &dyn Conn, edits: &mut Edits) -> Result<()> {
    // Edits that are all in memory are changed in place. Those in a temporary file must be copied, page by page.
    if let Some(page) = edits.only_page() {
        add_acls_to_page(conn, page).await;
        return Ok(());
    }
    let lacks_acl = |edit| matches!(edit, Ok(Edit::Set { before, .. }) if before.acl.is_empty());
    // Leaving out the creates only saves time: pages with nothing else are not loaded.
    if !edits.without_creates().any(lacks_acl) {
        return Ok(());
    }
    let mut completed = Edits::default();
    for page in edits.pages() {
        let mut page = page?;
        add_acls_to_page(conn, &mut page.edits).await;
        for edit in page.edits {
            completed.push(edit);
        }
    }
    *edits = completed;
    Ok(())
}

async fn add_acls_to_page(conn: &dyn Conn, edits: &mut [Edit]) {
    let mut lacking = Vec::new();
    for edit in edits {
        if let Edit::Set { before, .. } = edit
            && before.acl.is_empty()
        {
            lacking.push(before);
        }
    }
    let found = read_acls(conn, &lacking).await;
    for (node, found) in lacking.into_iter().zip(found) {
        if let Ok(found) = found
            && node.stat.has_acl_version_of(&found.stat)
        {
            node.acl = found.acl;
        }
    }
}

/// Returns `deletes` with the ACLs that their nodes lack. Without them, a delete could not be rolled back.
///
/// So it fails if an ACL is unreadable or has changed, unlike [`add_acls_to_sets`], for which ACLs are optional.
pub(crate) async fn add_acls_to_deletes(conn: &dyn Conn, deletes: Plan) -> Result<Plan> {
    let mut plan = Plan::default();
    for cell in deletes.cells() {
        for page in cell.edits.pages() {
            let mut page = page?;
            let mut lacking = Vec::new();
            for edit in &mut page.edits {
                if let Edit::Delete(node) = edit
                    && node.acl.is_empty()
                {
                    lacking.push(node);
                }
            }
            let found = read_acls(conn, &lacking).await;
            for (node, found) in lacking.into_iter().zip(found) {
                let found = found?;
                if !node.stat.has_acl_version_of(&found.stat) {
                    let err = Error::new(OPERATION, &node.path, ErrorKind::Contended);
                    return Err(err.with_detail("its ACL changed while it was read; try again"));
                }
                node.acl = found.acl;
            }
            plan.append(page.edits.into_iter().collect());
        }
    }
    Ok(plan)
}
