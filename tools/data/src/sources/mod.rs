//! What backups, copies and moves must know about the trees that they read.

mod compare;
mod source;

use futures::TryStreamExt as _;
use zkcells::internal::tree::{CellList, Reserved, Scope, looks_virtual};
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Acl, Cells, Conn, ConnExt as _, Error, ErrorKind, Result, ZkPath};

pub use self::compare::{common_aspects, compared_scope, diff, no_acls, pairs};
pub use self::source::{CaptureInfo, Consistency, EntryStream, Place, Source, Subtree};

/// Whether `entry` is a saved virtual node above the cells. Its blank stat does not fit a real node.
pub fn is_above_cells(entry: &Entry) -> bool {
    (entry.path.is_root() || entry.path == Cells::PREFIX) && looks_virtual(&entry.stat)
}

/// Returns an error if the ACL of `entry` lacks its password hashes. A copy would lock the owner out.
pub fn hidden_acl(entry: &Entry) -> Option<Error> {
    entry.acl.iter().any(Acl::is_hidden).then(|| {
        Error::new("sync", &entry.path, ErrorKind::NoAuth).with_detail(
            "only clients with the ADMIN permission see its whole ACL; \
             use such credentials, or leave out ACLs",
        )
    })
}

/// Whether two paths are known to be in the same cell.
pub async fn is_one_cell(conn: &dyn Conn, from: &ZkPath, to: &ZkPath) -> Result<bool> {
    let (source, target, cells) = tokio::try_join!(
        conn.session(from).start(),
        conn.session(to).start(),
        CellList::find(conn)
    )?;
    Ok(cells.history_of(from, &source) == cells.history_of(to, &target))
}

/// Returns the scope of `tree` without its [`Reserved`] subtrees.
pub async fn scope_without_reserved(tree: &dyn Source) -> Result<Scope> {
    let mut scope = tree.scope().clone();
    scope.excluded.extend(Reserved::find(tree.conn(), tree.scope()).await?.subtrees);
    Ok(scope)
}

/// Reads the nodes of `source` with their ACLs, as a test server loads them: without reserved and virtual nodes.
pub async fn nodes_to_serve(source: &dyn Source) -> Result<Vec<Entry>> {
    let Scope { roots, excluded } = scope_without_reserved(source).await?;
    let mut options = ScanOptions::default().including_acls();
    options.excluded = excluded;
    let mut nodes: Vec<_> = source.entries(roots, options).try_collect().await?;
    nodes.retain(|node| !is_above_cells(node));
    Ok(nodes)
}

/// Identifies the root of a tree, so that its replacement during a read can be detected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RootIdentity {
    /// The `czxid` of the root. It is 0 if it is unknown, and for the top of an ensemble.
    pub(crate) czxid: i64,
    /// The id of the session that reads the root, or 0 if it is unknown.
    session: i64,
}

/// Reads the identity of `root`, for a later [`check_root_identity`].
pub async fn root_identity(source: &dyn Source, root: &ZkPath) -> Result<RootIdentity> {
    let Some(conn) = source.conn() else { return Ok(RootIdentity::default()) };
    // Without the sync, a server that lags behind would hide new nodes. The list of cells has no server.
    match tokio::join!(conn.sync(root), conn.exists(root), conn.session(root)) {
        (Err(err), ..) | (_, Err(err), _) if err.is_unavailable() => Err(err),
        (_, stat, session) => Ok(RootIdentity {
            czxid: stat.ok().flatten().map_or(0, |it| it.czxid),
            session: session.map_or(0, |it| it.id()),
        }),
    }
}

/// Fails if `root` was deleted or the session has changed since `before`.
///
/// Unread nodes would otherwise look deleted.
pub async fn check_root_identity(
    source: &dyn Source,
    root: &ZkPath,
    before: RootIdentity,
) -> Result<()> {
    if root_identity(source, root).await? == before {
        return Ok(());
    }
    let why = "it was deleted or its session ended while it was read; try again";
    Err(Error::new("sync", root, ErrorKind::Contended).with_detail(why))
}
