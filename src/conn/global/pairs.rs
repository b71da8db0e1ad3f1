//! Reads the same nodes on the primary and on a replica, for rounds and for comparisons.

use std::collections::{BTreeMap, BTreeSet};

use super::GlobalOptions;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{ErrorKind, Result, ZkPath, if_exists};
use crate::tree::{Entry, Pair, get_all};

/// How many nodes are read at once.
pub(super) const CHUNK_SIZE: usize = 256;

/// Nodes of the primary and a replica, parents first. `None` marks a node without read permission.
pub(super) type Pairs = BTreeMap<ZkPath, Option<Pair>>;

/// Nodes of one ensemble. `None` marks an absent node.
pub(super) type Nodes = BTreeMap<ZkPath, Result<Option<Entry>>>;

/// Reads the replicated `paths` on both ensembles. Ephemeral nodes of the primary count as absent.
pub(super) async fn read_pairs(
    options: &GlobalOptions,
    primary: &dyn Conn,
    replica: &dyn Conn,
    paths: BTreeSet<ZkPath>,
) -> Result<Pairs> {
    let paths: Vec<_> = paths.into_iter().filter(|path| options.is_replicated(path)).collect();
    let (sources, targets) = tokio::join!(read(primary, &paths), read(replica, &paths));
    let mut pairs = Pairs::new();
    for (path, (source, target)) in paths.into_iter().zip(sources.into_iter().zip(targets)) {
        pairs.insert(path.clone(), pair(path, source, target)?);
    }
    Ok(pairs)
}

/// Joins the reads of one node on the primary and a replica. Returns `None` if either lacks permission.
pub(super) fn pair(
    path: ZkPath,
    source: Result<Option<Entry>>,
    target: Result<Option<Entry>>,
) -> Result<Option<Pair>> {
    match (source, target) {
        (Ok(source), Ok(target)) => {
            let source = source.filter(|entry| !entry.stat.is_ephemeral());
            Ok(Some(Pair { path, source, target }))
        }
        (Err(err), _) | (_, Err(err)) if err.kind() != ErrorKind::NoAuth => Err(err),
        _ => Ok(None),
    }
}

/// Reads the nodes `paths` with their ACLs.
pub(super) async fn read(conn: &dyn Conn, paths: &[ZkPath]) -> Vec<Result<Option<Entry>>> {
    let acls: Vec<_> = paths.iter().map(|path| conn.acl(path)).collect();
    let (entries, acls) = tokio::join!(get_all(conn, paths), futures::future::join_all(acls));
    let entries =
        entries.into_iter().zip(acls).map(|(entry, acl)| Ok(Entry { acl: acl?.0, ..entry? }));
    entries.map(if_exists).collect()
}

/// Returns the children of `path` that `one` has and `other` lacks.
pub(super) async fn children_only_in(
    one: &dyn Conn,
    other: &dyn Conn,
    path: &ZkPath,
) -> Result<Vec<ZkPath>> {
    let (own, others) = tokio::join!(one.children(path), other.children(path));
    let own = if_exists(own)?.unwrap_or_default().names;
    let others = if_exists(others)?.unwrap_or_default().names;
    let only_own = own.iter().filter(|name| others.binary_search(name).is_err());
    Ok(only_own.map(|name| path.child(name)).collect())
}
