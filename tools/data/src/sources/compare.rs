//! Compares two sources, each of them live or in a file.
//!
//! The library merges their nodes. This module adds what files may lack: ACLs, stats, and whole subtrees. A *bare* tree
//! has only names and data, as a directory of files does.

use bytes::Bytes;
use futures::future;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use zkcells::internal::tree::{self, ComparedTree, Scope, difference};
use zkcells::tree::{Aspects, Entry, Pair, Versions};
use zkcells::{Error, ErrorKind, Result, Stat, ZkPath, null};

use super::source::Source;

/// Returns the nodes in which `target` differs from `source`, in the order of [`walk`](zkcells::tree::walk()).
///
/// Ephemeral nodes, zxids and times are not compared. It needs as much memory as two scans.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use futures::TryStreamExt;
/// use zkcells::tree::Aspects;
/// use zkcells_data::sources::{Subtree, diff};
/// let conn = zkcells::MemoryEnsemble::from_json(r#"{"/a/motd": "hello", "/b/motd": "bye"}"#)?.connect();
/// let a = Subtree::at(&conn, "/a")?;
/// let b = Subtree::at(&conn, "/b")?;
/// let found: Vec<_> = diff(&a, &b, Aspects::default()).try_collect().await?;
/// assert!(found.len() == 1 && found[0].path == "/b/motd" && found[0].data_differs());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `NoAuth` names a subtree that was not compared, and the stream continues. Any other error ends it,
/// such as `NoNode` for a missing root of `source`, or `Unsupported` for a sequence counter that
/// ClickHouse Keeper does not show. `InvalidAcl` if ACLs are compared, but a backup has none.
///
/// # Cancel safety
///
/// Dropping the future of `next` loses nothing.
pub fn diff<'a>(
    source: &'a dyn Source,
    target: &'a dyn Source,
    aspects: Aspects,
) -> BoxStream<'a, Result<Pair>> {
    let aspects = common_aspects(aspects, source, target);
    pairs(source, target, aspects)
        .try_filter_map(move |pair| future::ok(difference(pair, aspects)))
        .boxed()
}

/// Like [`diff`], but also yields equal and ephemeral nodes.
pub fn pairs<'a>(
    source: &'a dyn Source,
    target: &'a dyn Source,
    mut aspects: Aspects,
) -> BoxStream<'a, Result<Pair>> {
    let source_is_bare = source.has_only_data();
    let target_is_bare = target.has_only_data();
    if source_is_bare || target_is_bare {
        // Plain files without ACLs are compared without them, whereas such a backup is an error.
        aspects.acl &= [source, target].iter().all(|tree| tree.has_acls() || !tree.has_only_data());
        aspects.counters = false;
    }
    if aspects.acl
        && let Some(tree) = [source, target].into_iter().find(|tree| !tree.has_acls())
    {
        return stream::iter([Err(no_acls(&tree.scope().top()))]).boxed();
    }
    let complete_bare_node = move |mut pair: Pair| {
        match (&mut pair.source, &mut pair.target) {
            (Some(source), Some(target)) if source_is_bare => fill_in(source, target),
            (Some(source), Some(target)) if target_is_bare => fill_in(target, source),
            // Null data is empty, too. Here it means "not stated", so a new node must not get it.
            (Some(source), None) if source_is_bare && source.data.is_empty() => {
                source.data = Bytes::new();
            }
            _ => {}
        }
        pair
    };
    tree::pairs(side(source), side(target), aspects).map_ok(complete_bare_node).boxed()
}

fn side(tree: &dyn Source) -> ComparedTree<'_> {
    ComparedTree {
        conn: tree.conn(),
        scope: tree.scope(),
        missing: tree.missing(),
        read: Box::new(move |roots, options| tree.entries(roots, options)),
    }
}

/// Gives `bare`, which has only a name and data, the rest of `other`, so that it does not differ in that.
///
/// Null data in `bare` means that it does not state any data either.
fn fill_in(bare: &mut Entry, other: &Entry) {
    bare.stat = Stat { ephemeral_owner: 0, ..other.stat };
    if null::is_null(&bare.data) || (bare.data.is_empty() && other.data.is_empty()) {
        bare.data = other.data.clone();
    }
}

/// Returns those `aspects` that both trees have. Versions are ignored if a tree has [no stats](Source::has_stats).
pub fn common_aspects(mut aspects: Aspects, source: &dyn Source, target: &dyn Source) -> Aspects {
    if !(source.has_stats() && target.has_stats()) {
        aspects.versions = Versions::Ignored;
    }
    aspects
}

/// Returns the part of `target` that is read for a comparison with `source`.
pub fn compared_scope(source: &dyn Source, target: &Scope) -> Scope {
    source.scope().in_target(target, source.missing())
}

/// Returns the error for a copy or a comparison that needs the ACL of `path`, which a backup lacks.
pub fn no_acls(path: &ZkPath) -> Error {
    Error::new("diff", path, ErrorKind::InvalidAcl).with_detail(
        "the backup has no ACLs, so they cannot be compared, and a copy may be open to all \
         clients; leave ACLs out to accept that",
    )
}
