//! Creates the parent node (directory) under which a recipe puts its nodes.

use crate::conn::Conn;
use crate::model::{Acl, CreateOptions, ErrorKind, Mode, Perms, Result, ZkPath};
use crate::tree;

/// The data of a directory that a member of a group has created. `zk who` recognizes a group by it.
pub(crate) const GROUP_MARKER: &str = r#"{"recipe":"group"}"#;

/// Creates `dir` with `data`, and its missing ancestors. The identities in `acl` get `Perms::DIRECTORY`.
///
/// Without support for containers the directory is persistent. `NodeExists` and `OutcomeUnknown`
/// are ignored: the caller tries again if the directory is missing.
pub(crate) async fn make(
    conn: &dyn Conn,
    dir: &ZkPath,
    data: impl AsRef<[u8]>,
    acl: &[Acl],
    mode: Mode,
) -> Result<()> {
    let for_directory = |entry: &Acl| Acl { perms: Perms::DIRECTORY, ..entry.clone() };
    let acl: Vec<Acl> = acl.iter().map(for_directory).collect();
    let options = |mode: Mode| CreateOptions::from(mode).with_acl(acl.clone());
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
