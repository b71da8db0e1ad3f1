//! Finds the missing ancestors of a node, and derives their ACLs. All code that creates parents uses this.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::read::send_batch;
use crate::conn::Conn;
use crate::model::{
    Acl, CreateOptions, Error, ErrorKind, MultiOp, Perms, Position, Read, ReadReply, Result, ZkPath,
};

/// Returns the ancestors of `path`, from its parent upwards, without the root.
pub(super) fn ancestors(path: &ZkPath) -> impl Iterator<Item = ZkPath> + use<> {
    std::iter::successors(path.parent(), ZkPath::parent).take_while(|path| !path.is_root())
}

/// Returns the options for `path`, a missing ancestor of a node with the options `child`.
///
/// It is persistent and has the child's ACL, in which `WRITE` also gives `CREATE` and `DELETE`. A
/// [shared](Position::is_shared) ancestor gets the default ACL instead, which must be private if the child is.
///
/// # Errors
///
/// `InvalidAcl` if no client could create the child.
pub fn parent_options(path: &ZkPath, child: &CreateOptions) -> Result<CreateOptions> {
    if Position::of(path).is_shared() {
        let must_be_private = child.must_be_private || child.is_private();
        return Ok(CreateOptions { must_be_private, ..CreateOptions::default() });
    }
    let mut acl: Vec<Acl> = Vec::new();
    for mut entry in child.acl.iter().cloned() {
        if entry.perms.has(Perms::WRITE) {
            entry.perms = entry.perms | Perms::CREATE | Perms::DELETE;
        }
        if !acl.contains(&entry) {
            acl.push(entry);
        }
    }
    if !acl.is_empty() && !acl.iter().any(|entry| entry.perms.has(Perms::CREATE)) {
        return Err(Error::new("create", path, ErrorKind::InvalidAcl).with_detail(
            "this missing parent would get the ACL of its child, which lets no client write; create it first",
        ));
    }
    Ok(CreateOptions::default().with_acl(acl))
}

/// Returns the operations that create the missing ancestors `paths` of a node with the options `child`.
pub(super) fn creates(paths: Vec<ZkPath>, child: &CreateOptions) -> Result<Vec<MultiOp>> {
    let mut ops = Vec::new();
    for path in paths {
        let options = parent_options(&path, child)?;
        ops.push(MultiOp::Create { path, data: Bytes::new(), options });
    }
    Ok(ops)
}

/// The most levels that are created for one path. Each repeats the names above it, so their size is quadratic.
pub(crate) const MAX_NEW_LEVELS: usize = 1000;

/// Checks that at most 1,000 levels of `path` are missing. Only a deeper path costs a request.
///
/// # Errors
///
/// `BadPath` if more are missing, and the errors of `exists`.
///
/// # Cancel safety
///
/// It only reads.
pub async fn check_new_levels(conn: &dyn Conn, path: &ZkPath) -> Result<()> {
    let slash = path.as_str().rmatch_indices('/').nth(MAX_NEW_LEVELS - 1);
    let Some((end @ 1.., _)) = slash else { return Ok(()) };
    let ancestor = ZkPath::new(path.as_str().split_at(end).0)?;
    if exist(conn, &[ancestor], "create").await?.pop().transpose()? != Some(false) {
        return Ok(());
    }
    let start: String = path.as_str().chars().take(80).collect();
    let why =
        format!("at most {MAX_NEW_LEVELS} levels of a path may be missing; use a shorter one");
    Err(Error::new("create", format!("{start}…"), ErrorKind::BadPath).with_detail(why))
}

/// The result of a search for the missing ancestors of some nodes.
#[derive(Debug, Default)]
pub struct MissingAncestors {
    /// The ancestors that are known to be missing. Each sorts before its descendants.
    pub paths: BTreeSet<ZkPath>,
    /// The first failure that may hide another one.
    pub error: Option<Error>,
}

impl MissingAncestors {
    /// Checks up to 1,000 ancestors of each of `paths`, from its parent up to the first one that `is_known`.
    ///
    /// A failure above an existing ancestor is ignored, because this client may have no access there.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    pub async fn find<'a>(
        conn: &dyn Conn,
        paths: impl IntoIterator<Item = &'a ZkPath>,
        is_known: impl Fn(&ZkPath) -> bool,
    ) -> Self {
        let mut candidates = Vec::new();
        let mut unique = BTreeSet::new();
        for path in paths {
            // The ancestors of an earlier candidate are candidates already.
            let is_new = |ancestor: &ZkPath| !is_known(ancestor) && unique.insert(ancestor.clone());
            candidates.extend(ancestors(path).take(MAX_NEW_LEVELS).take_while(is_new));
        }
        let found = match exist(conn, &candidates, "create").await {
            Ok(found) => found,
            Err(err) => return MissingAncestors { error: Some(err), ..Self::default() },
        };
        let mut missing = Self::default();
        let mut existing: Option<ZkPath> = None;
        for (path, exists) in candidates.into_iter().zip(found) {
            match exists {
                _ if existing.as_ref().is_some_and(|below| below.is_in(&path)) => {}
                Ok(true) => existing = Some(path),
                Ok(false) => drop(missing.paths.insert(path)),
                Err(err) => missing.error = missing.error.or(Some(err)),
            }
        }
        missing
    }

    /// Returns the paths from the top down, unless the search has failed.
    pub(super) fn complete(self, operation: &'static str) -> Result<Vec<ZkPath>> {
        self.error.map_or_else(|| Ok(Vec::from_iter(self.paths)), |err| Err(err.with_op(operation)))
    }
}

/// Returns the missing ancestors of `path`, from the top down.
pub(super) async fn missing(
    conn: &dyn Conn,
    path: &ZkPath,
    operation: &'static str,
) -> Result<Vec<ZkPath>> {
    check_new_levels(conn, path).await.map_err(|err| err.with_op(operation))?;
    MissingAncestors::find(conn, [path], |_| false).await.complete(operation)
}

/// Returns for each of `paths` whether the node exists. A node that this client may not read counts as existing.
pub(super) async fn exist(
    conn: &dyn Conn,
    paths: &[ZkPath],
    operation: &'static str,
) -> Result<Vec<Result<bool>>> {
    let reads = paths.iter().cloned().map(Read::Exists).collect();
    let replies = send_batch(&|request| conn.call(request.for_decision()), reads);
    let replies = replies.await.map_err(|err| err.with_op(operation))?;
    let exists = paths.iter().zip(replies).map(|(path, reply)| match reply {
        Ok(ReadReply::Exists(stat)) => Ok(stat.is_some()),
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(true),
        Err(err) => Err(err.with_op(operation)),
        Ok(_) => Err(Error::new(operation, path, ErrorKind::Unexpected)),
    });
    Ok(exists.collect())
}
