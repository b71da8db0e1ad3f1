//! Creates the parent node (directory) under which a recipe puts its nodes.
//!
//! People store data in the node that they lock, and servers delete a container even if it has data. So a recipe's
//! directory is persistent. If it should not stay, [`make_temporary`] has the connection remove it after its last use.

use std::sync::Arc;

use crate::conn::engine::owned_node::CallbackConn;
use crate::conn::root::shows_node;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{
    Acl, CreateOptions, DirectoryIntent, DirectoryKind, ErrorKind, LeaveWatch, Mode, Op, Position,
    Request, Result, Stat, TemporaryDirectory, ZkPath,
};
use crate::tree;
use crate::tree::ancestors::parent_options;

/// The data of a directory that a member of a group has created. `zk who` recognizes a group by it.
pub(crate) const GROUP_MARKER: &str = r#"{"recipe":"group"}"#;

/// Fails if `path` is a missing root that a recipe must not create. Returns whether it is an existing root.
///
/// Connections always allow a create of the root itself, so a recipe must read its path first.
pub(crate) async fn check_root(conn: &dyn Conn, path: &ZkPath) -> Result<bool> {
    if !path.is_root() && !Position::of(path).is_shared() {
        return Ok(false);
    }
    // This read fails for a missing chroot, which may be a typo, and for the missing root of a cell unless the ensemble
    // is empty. It is pinned, because it decides a write.
    let exists = Request::new(Op::Exists(LeaveWatch::No), path.clone());
    let is_found = shows_node(conn.call(exists.for_decision()).await)?;
    Ok(is_found || path.is_root())
}

/// Creates `dir` with `data`, and its missing ancestors, as the parent of nodes with `acl`.
///
/// The directory is persistent if it is `/zk` or the root of a cell, or if the servers do not support containers.
/// `NodeExists` and `OutcomeUnknown` are ignored: the caller tries again if the directory is missing.
pub(crate) async fn make(
    conn: &dyn Conn,
    dir: &ZkPath,
    data: impl AsRef<[u8]>,
    acl: &[Acl],
    mode: Mode,
) -> Result<()> {
    if check_root(conn, dir).await? {
        return Ok(());
    }
    let parent = parent_options(dir, &CreateOptions::default().with_acl(acl.to_vec()))?;
    let mode = if Position::of(dir).is_shared() { Mode::Persistent } else { mode };
    create(parent, mode, |options| tree::create_all(conn, dir, data.as_ref(), options)).await
}

/// Like [`make`], for an empty directory that is removed when the last clone of `conn` is dropped.
pub(crate) async fn make_temporary(
    conn: &ScopedConn,
    dir: &ZkPath,
    acl: &[Acl],
    kind: DirectoryKind,
) -> Result<()> {
    make(&with_temporary(conn, dir, kind), dir, "", acl, Mode::Persistent).await
}

/// Wraps `conn`, so that `dir` is removed after its last use if the wrapper creates it.
pub(super) fn with_temporary(conn: &ScopedConn, dir: &ZkPath, kind: DirectoryKind) -> CallbackConn {
    let temporary = Arc::new(TemporaryDirectory { used_by: conn.directory_use(), kind });
    let inner = conn.clone();
    let own = Some(dir.clone()).filter(|dir| !Position::of(dir).is_shared());
    CallbackConn(Arc::new(move |mut request: Request| {
        if matches!(request.op, Op::Create { .. }) && own.as_ref() == Some(&request.path) {
            request.ownership.directory = DirectoryIntent::Create(temporary.clone());
        }
        inner.call(request)
    }))
}

/// Like [`make`], for an empty directory whose parent must exist. Otherwise it fails with `NoNode` and the `advice`.
pub(super) async fn make_in_parent(
    conn: &dyn Conn,
    dir: &ZkPath,
    acl: &[Acl],
    mode: Mode,
    advice: &str,
) -> Result<()> {
    if check_root(conn, dir).await? {
        return Ok(());
    }
    let options = parent_options(dir, &CreateOptions::default().with_acl(acl.to_vec()))?;
    let created = create(options, mode, |options| conn.create(dir, "", options).start());
    created.await.map_err(|err| match dir.parent() {
        Some(parent) if err.kind() == ErrorKind::NoNode => {
            err.with_detail(format!("its parent {parent} does not exist; {advice}"))
        }
        _ => err,
    })
}

/// Creates a directory with `send`, in this `mode` if the servers have it. It may exist already.
async fn create<F: Future<Output = Result<(ZkPath, Stat)>>>(
    options: CreateOptions,
    mode: Mode,
    send: impl Fn(CreateOptions) -> F,
) -> Result<()> {
    let mut created = send(CreateOptions { mode, ..options.clone() }).await;
    if created.as_ref().is_err_and(|err| err.kind() == ErrorKind::Unsupported) {
        created = send(options).await;
    }
    match created {
        Ok(_) => Ok(()),
        Err(err) => match err.kind() {
            ErrorKind::NodeExists | ErrorKind::OutcomeUnknown => Ok(()),
            _ => Err(err),
        },
    }
}

/// Creates `path` with exactly `acl`, and its ancestors, unless it exists. After a lost reply, the caller's next
/// request finds out.
pub(crate) async fn create_if_missing(
    conn: &dyn Conn,
    path: &ZkPath,
    data: &[u8],
    acl: &[Acl],
) -> Result<()> {
    let options = CreateOptions::from(Mode::Persistent).with_acl(acl.to_vec());
    match tree::create_all(conn, path, data, options).await {
        Err(err) if matches!(err.kind(), ErrorKind::NodeExists | ErrorKind::Contended) => Ok(()),
        Err(err) if !err.may_have_applied() => Err(err),
        _ => Ok(()),
    }
}
