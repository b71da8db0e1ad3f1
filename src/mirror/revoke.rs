//! Takes the copies of skipped nodes away from their readers, once the source no longer shows them to all of those.
//!
//! A denial proves a revocation for a public copy, because no credentials were needed to read its source. For a private
//! copy, it does only if the same session could read the source before. Otherwise the mirror may have a wrong password.

use std::collections::BTreeSet;

use futures::StreamExt as _;
use tracing::{Level, warn};

use super::acl::{CopyAcls, is_public, is_same, keeps_readers};
use super::claim::Trees;
use super::inbox::with_ancestors;
use super::plan::{AclChange, Plan};
use super::writer::Writer;
use crate::conn::ConnExt as _;
use crate::model::{ErrorKind, MultiOp, Result, Version, ZkPath};
use crate::runtime::join::try_join_all;
use crate::runtime::reports;
use crate::tree::cut::some_of;
use crate::tree::scan::{Entry, ScanOptions, scan_all};
use crate::tree::scope::Scope;

/// How many ACLs of the source are requested at once.
const MAX_IN_FLIGHT: usize = 1000;

/// Removes all readers from the copies of the revoked nodes in the source's subtrees `skipped`, and from their
/// descendants. A mirror without credentials deletes those copies instead. The other nodes of these subtrees keep their
/// readers, but follow a change of the mirror's identities.
///
/// `lost` has the skipped nodes that this session could copy before.
///
/// Returns the source's paths of the copies that stay public, which must be checked again.
pub(super) async fn apply(
    trees: &Trees,
    acls: &CopyAcls,
    writer: &mut Writer<'_>,
    skipped: &[ZkPath],
    lost: &BTreeSet<ZkPath>,
) -> Result<Vec<ZkPath>> {
    let nodes = read_copies(trees, skipped).await?;
    let mut revoked = BTreeSet::new();
    for nodes in nodes.chunks(MAX_IN_FLIGHT) {
        let checks: Vec<_> = nodes.iter().map(|node| if_revoked(trees, node, lost)).collect();
        revoked.extend(try_join_all(checks).await?.into_iter().flatten());
    }

    // The top of a revoked subtree is changed last, so that the next try finds what an interruption has left.
    let mut descendants = Plan::default();
    let mut tops = Plan::default();
    let mut changed = Vec::new();
    let mut public = Vec::new();
    for Entry { path, acl: old, stat, .. } in nodes.into_iter().rev() {
        let revoked_top = with_ancestors(&path).filter(|it| revoked.contains(it)).last();
        if revoked_top.is_none() && is_public(&old) {
            public.push(path.clone());
        }
        let plan = if revoked_top.as_ref() == Some(&path) { &mut tops } else { &mut descendants };
        if !acls.is_anonymous() {
            // A revoked node loses all its readers, and any other node keeps them.
            let acl = acls.for_skipped(if revoked_top.is_some() { &[] } else { &old });
            if is_same(&acl, &old) {
                continue;
            }
            let change = AclChange { path: path.clone(), acl, version: stat.aversion };
            plan.narrow.push((path.clone(), change));
        } else if revoked_top.is_some() && path != trees.paths.copy {
            let delete = MultiOp::Delete { path: path.clone(), version: Version::Any };
            plan.ops.push((path.clone(), delete));
        } else if revoked_top.is_some() && stat.data_length > 0 {
            // The top node must stay, because its creation proves that a mirror owns the copy.
            let set = MultiOp::Set {
                path: path.clone(),
                data: Default::default(),
                version: Version::Any,
            };
            plan.ops.push((path.clone(), set));
        } else {
            continue;
        }
        writer.ledger.lock().note_skipped(&path);
        changed.extend(revoked_top.map(|_| path));
    }

    // `consistent` does not cover skipped nodes.
    let was_consistent = writer.record.consistent;
    for mut plan in [descendants, tops] {
        if plan.writes() > 0 {
            writer.apply(&mut plan, |_, record| record.consistent = was_consistent).await?;
            changed.retain(|path| !plan.is_skipped(path));
        }
        for (path, reason) in plan.skipped {
            public.push(path.clone());
            let copy = trees.paths.copy.clone();
            reports::send(Level::WARN, move || {
                warn!(target: "zkcells::mirror", %copy, %path, reason, "node keeps its old ACL");
            });
        }
    }
    if !changed.is_empty() {
        changed.reverse();
        let copy = trees.paths.copy.clone();
        let paths = some_of(&changed);
        let action = if acls.is_anonymous() { "removed" } else { "revoked access to" };
        reports::send(Level::WARN, move || {
            warn!(target: "zkcells::mirror", %copy, paths, "{action} nodes that have lost readers at the source");
        });
    }
    let to_source = trees.to_copy.inverse();
    Ok(public.iter().filter_map(|path| to_source.apply(path)).collect())
}

/// Returns the stats and ACLs of the copies of the subtrees `roots`, parents first.
async fn read_copies(trees: &Trees, roots: &[ZkPath]) -> Result<Vec<Entry>> {
    let scope = Scope::new(roots.iter().filter_map(|path| trees.to_copy.apply(path)));
    let options = ScanOptions { only_stats: true, acl: true, ..ScanOptions::default() };
    let mut entries = scan_all(&trees.target, scope.roots, options);
    let mut nodes = Vec::new();
    while let Some(entry) = entries.next().await {
        match entry {
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => {}
            entry => nodes.push(entry?),
        }
    }
    Ok(nodes)
}

/// Returns the path of `copy` if it is public or `lost`, and its source denies some of its readers.
async fn if_revoked(
    trees: &Trees,
    copy: &Entry,
    lost: &BTreeSet<ZkPath>,
) -> Result<Option<ZkPath>> {
    let is_provable = |path: &ZkPath| is_public(&copy.acl) || lost.contains(path);
    let Some(path) = trees.to_copy.inverse().apply(&copy.path).filter(is_provable) else {
        return Ok(None);
    };
    let is_revoked = match trees.source.acl(path).await {
        Ok((acl, _)) => !keeps_readers(&acl, &copy.acl),
        Err(err) if err.kind() == ErrorKind::NoAuth => true,
        Err(err) if err.kind() == ErrorKind::NoNode => false,
        Err(err) => return Err(err),
    };
    Ok(is_revoked.then(|| copy.path.clone()))
}
