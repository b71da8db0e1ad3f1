//! Helpers for `create_all` and `create_many`: find missing ancestors and build their create operations.

use bytes::Bytes;

use super::read::{BatchReader, Window};
use crate::conn::Conn;
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, Mode, MultiOp, Perms, Read, ReadReply, Result, ZkPath,
};

/// Returns the ancestors of `path`, from its parent upwards, without the root.
pub(super) fn ancestors(path: &ZkPath) -> impl Iterator<Item = ZkPath> + use<> {
    std::iter::successors(path.parent(), ZkPath::parent).take_while(|path| !path.is_root())
}

/// Returns the options for ancestors of a node with `options`.
///
/// They are persistent. The same clients have access, with the permissions of a directory.
pub(super) fn directory_options(options: &CreateOptions) -> CreateOptions {
    let mut acl: Vec<Acl> = Vec::new();
    for entry in &options.acl {
        let entry = Acl { perms: Perms::DIRECTORY, ..entry.clone() };
        if !acl.contains(&entry) {
            acl.push(entry);
        }
    }
    CreateOptions::from(Mode::Persistent).with_acl(acl)
}

/// Returns the operation that creates an empty node at `path`.
pub(super) fn create(path: ZkPath, options: &CreateOptions) -> MultiOp {
    MultiOp::Create { path, data: Bytes::new(), options: options.clone() }
}

/// Returns the missing ancestors of `path`, from the top down.
///
/// Ancestors above an existing ancestor are ignored, because this client may have no access to them.
pub(super) async fn missing(
    conn: &dyn Conn,
    path: &ZkPath,
    operation: &'static str,
) -> Result<Vec<ZkPath>> {
    let ancestors: Vec<ZkPath> = ancestors(path).collect();
    let exists = exist(conn, &ancestors, operation).await?;
    let mut missing = Vec::new();
    for (path, exists) in ancestors.into_iter().zip(exists) {
        if exists? {
            break;
        }
        missing.push(path);
    }
    missing.reverse();
    Ok(missing)
}

/// Returns for each of `paths` whether the node exists. A node that this client may not read counts as existing.
pub(super) async fn exist(
    conn: &dyn Conn,
    paths: &[ZkPath],
    operation: &'static str,
) -> Result<Vec<Result<bool>>> {
    let mut exists = Vec::with_capacity(paths.len());
    let reads = paths.iter().cloned().map(Read::Exists).collect();
    // Several batches of writes call this at the same time.
    let mut reader = BatchReader::new(conn, reads, Window { batches: 1, ..Window::BULK });
    while let Some(batch) = reader.next().await {
        for (path, reply) in
            batch.paths.iter().zip(batch.replies.map_err(|err| err.with_op(operation))?)
        {
            exists.push(match reply {
                Ok(ReadReply::Exists(stat)) => Ok(stat.is_some()),
                Err(err) if err.kind() == ErrorKind::NoAuth => Ok(true),
                Err(err) => Err(err.with_op(operation)),
                Ok(_) => Err(Error::new(operation, path, ErrorKind::Unexpected)),
            });
        }
    }
    Ok(exists)
}
