//! The subtrees that a copy of a tree leaves out: the values of `--exclude`, and mirrors' copies.

use futures::StreamExt as _;
use zkcells::internal::tree::Scope;
use zkcells::internal::{MIRROR_SUFFIX, Rebase};
use zkcells::tree::ScanOptions;
use zkcells::{Error, ErrorKind, Stat, ZkPath};
use zkcells_change::rollout::Edit;
use zkcells_data::sources::{Source, Subtree, compared_scope};

use super::Planner;
use crate::exit::Stop;
use crate::input::location::subpath;
use crate::term::names::display_name;

/// Adds a note for each of the `excludes` that matches no node of `source` or of the `targets`.
///
/// Fails instead if the plan deletes or overwrites a deeper path that ends with it, which the user probably meant.
pub(crate) async fn check_excludes(
    planner: &mut Planner<'_>,
    source: &dyn Source,
    targets: &[ZkPath],
    excludes: &[String],
) -> Result<(), Stop> {
    let conn = planner.conn.clone();
    let live = Subtree { conn: &*conn, scope: Scope::new(targets.to_vec()) };
    let roots_in = |top: &ZkPath| compared_scope(source, &Scope::new([top.clone()])).roots;
    let live_roots: Vec<_> = targets.iter().flat_map(roots_in).collect();
    for text in excludes {
        let subpath = subpath(text)?;
        if has_match(source, &source.scope().roots, &subpath).await
            || has_match(&live, &live_roots, &subpath).await
        {
            continue;
        }
        for edit in planner.plan().edits() {
            let edit = edit?;
            let overwrites =
                matches!(edit, Edit::Delete(_) | Edit::Set { .. } | Edit::SetAcl { .. });
            let mut ancestors = std::iter::successors(Some(edit.path().clone()), ZkPath::parent);
            // A later ACL alone belongs to a new node.
            if overwrites
                && !edit.is_later_acl()
                && let Some(meant) = ancestors.find(|it| it.as_str().ends_with(subpath.as_str()))
                && let Some(root) = live_roots.iter().find(|it| meant.is_in(it) && meant != **it)
            {
                let relative = Vec::from_iter(meant.components().skip(root.components().count()));
                let why = format!(
                    "--exclude {text} matches nothing, so this path would be changed; excludes are relative to {}, so use --exclude {}",
                    display_name(root),
                    relative.join("/")
                );
                return Err(Stop::Usage(
                    Error::new("", meant, ErrorKind::BadArguments).with_detail(why),
                ));
            }
        }
        planner.note(format!("--exclude {text} matches nothing"));
    }
    Ok(())
}

/// Whether `tree` may have the node `subpath` below one of `roots`.
async fn has_match(tree: &dyn Source, roots: &[ZkPath], subpath: &ZkPath) -> bool {
    for root in roots {
        let path = subpath.components().fold(root.clone(), |at, name| at.child(name));
        // A node that cannot be read may exist.
        if !matches!(find(tree, path).await, Ok(None)) {
            return true;
        }
    }
    false
}

/// Returns the mirror's copy that belongs to the node `dir` of `target`, if `target` or `source` has one.
pub(super) async fn copy_beside(
    source: &dyn Source,
    target: &Subtree<'_>,
    dir: &ZkPath,
) -> Option<ZkPath> {
    let top = target.scope.top();
    let saved_dir = Rebase::new(top.clone(), source.scope().top()).apply(dir)?;
    let is_copy = *dir != top
        && (is_mirror_dir(target, dir).await || is_mirror_dir(source, &saved_dir).await);
    copy_of(dir).filter(|_| is_copy)
}

fn copy_of(dir: &ZkPath) -> Option<ZkPath> {
    ZkPath::new(dir.as_str().strip_suffix(MIRROR_SUFFIX)?).ok()
}

/// Whether a mirror has created `dir`, which it does in one transaction with the copy and with `wait`.
///
/// `wait` tells it from two ordinary nodes that a restore has created together. It also stands in for a copy that is
/// private, and so may have no visible stat.
async fn is_mirror_dir(tree: &dyn Source, dir: &ZkPath) -> bool {
    let (Some(copy), Ok(Some(stat))) = (copy_of(dir), find(tree, dir.clone()).await) else {
        return false;
    };
    let is_as_old = |other: Stat| other.czxid == stat.czxid && stat.czxid != 0;
    find(tree, dir.child("wait")).await.is_ok_and(|wait| wait.is_some_and(is_as_old))
        && find(tree, copy).await.map_or(true, |copy| copy.is_some_and(is_as_old))
}

/// Returns the stat of the node `path`, or `None` if it is missing.
async fn find(tree: &dyn Source, path: ZkPath) -> Result<Option<Stat>, Error> {
    let options = ScanOptions::default().with_max_depth(0);
    match tree.entries(vec![path], options).next().await.transpose() {
        Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::UnknownCell) => Ok(None),
        found => Ok(found?.map(|entry| entry.stat)),
    }
}
