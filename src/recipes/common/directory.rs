//! Creates the parent node (directory) under which a recipe puts its nodes.

use crate::conn::Conn;
use crate::conn::root::shows_node;
use crate::model::{
    Acl, BindingPin, CreateOptions, ErrorKind, LeaveWatch, Mode, Op, Request, Result, ZkPath,
};
use crate::tree;
use crate::tree::ancestors::{is_shared, parent_options};

/// The data of a directory that a member of a group has created. `zk who` recognizes a group by it.
pub(crate) const GROUP_MARKER: &str = r#"{"recipe":"group"}"#;

/// Fails if `path` is a missing root that a recipe must not create. Returns whether it is an existing root.
///
/// Connections always allow a create of the root itself, so a recipe must read its path first.
pub(crate) async fn check_root(conn: &dyn Conn, path: &ZkPath) -> Result<bool> {
    if !path.is_root() && !is_shared(path) {
        return Ok(false);
    }
    // This read fails for a missing chroot, which may be a typo, and for the missing root of a cell unless the ensemble
    // is empty. It is pinned, because it decides a write.
    let exists = Request::new(Op::Exists(LeaveWatch::No), path.clone());
    let is_found = shows_node(conn.call(exists.pinned(&BindingPin::default())).await)?;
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
    let mode = if is_shared(dir) { Mode::Persistent } else { mode };
    let options = |mode: Mode| CreateOptions { mode, ..parent.clone() };
    let mut created = tree::create_all(conn, dir, data.as_ref(), options(mode)).await;
    if created.as_ref().is_err_and(|err| err.kind() == ErrorKind::Unsupported) {
        created = tree::create_all(conn, dir, data.as_ref(), options(Mode::Persistent)).await;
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
