//! Creates the parent node (directory) under which a recipe puts its nodes.

use crate::conn::Conn;
use crate::error::{Error, ErrorKind};
use crate::node::{Acl, CreateOptions, Mode, Perms};
use crate::path::ZkPath;
use crate::tree;

/// Creates `dir` with `data`, and its missing ancestors. The identities in `acl` get the rights for
/// directories.
///
/// Without support for containers the directory is persistent. `NodeExists`, `OutcomeUnknown` and
/// `NotReplicated` are no errors here: the caller tries again if the directory is missing.
pub(super) async fn make(
    conn: &dyn Conn,
    dir: &ZkPath,
    data: impl AsRef<[u8]>,
    acl: &[Acl],
    mode: Mode,
) -> Result<(), Error> {
    let open = |entry: &Acl| Acl { perms: Perms::DIRECTORY, ..entry.clone() };
    let acl: Vec<Acl> = acl.iter().map(open).collect();
    let with = |mode: Mode| CreateOptions::from(mode).with_acl(acl.clone());
    let mut made = tree::create_all(conn, dir, data.as_ref(), with(mode)).await;
    if made.as_ref().is_err_and(|err| err.kind() == ErrorKind::Unsupported) {
        made = tree::create_all(conn, dir, data.as_ref(), with(Mode::Persistent)).await;
    }
    match made {
        Ok(_) => Ok(()),
        Err(err) => match err.kind() {
            ErrorKind::NodeExists | ErrorKind::OutcomeUnknown | ErrorKind::NotReplicated => Ok(()),
            _ => Err(err),
        },
    }
}
