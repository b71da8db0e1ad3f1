//! The subtrees that a copy of a tree leaves out: the values of `--exclude`, and mirrors' copies.

use std::collections::{BTreeMap, HashMap};

use futures::StreamExt as _;
use zkcells::internal::tree::Scope;
use zkcells::internal::{MIRROR_SUFFIX, Position, Rebase};
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Error, ErrorKind, Stat, ZkPath};
use zkcells_data::archive::makes_partial;
use zkcells_data::sources::{Source, Subtree, compared_scope};

use super::{ConfirmArgs, Planner};
use crate::exit::Stop;
use crate::input::location::{Location, subpath};
use crate::term::describe::printable;
use crate::term::names::display_name;
use crate::term::output::print_message;

/// A child of each mirror's `.mirror` node. Ordinary nodes with that suffix lack it.
const WAIT: &str = "wait";

/// Reports each of the `excludes` that matches no node of `source` or of the `targets`.
///
/// It fails if the plan has any edit, because the user may have meant to protect that node, or to keep it private. A
/// dry run only says so.
pub(crate) async fn check_excludes(
    planner: &mut Planner<'_>,
    source: &Location,
    targets: &[ZkPath],
    excludes: &[String],
    confirm: ConfirmArgs,
) -> Result<(), Stop> {
    let conn = planner.conn();
    let live = Subtree { conn: &*conn, scope: Scope::new(targets.to_vec()) };
    let roots_in = |top: &ZkPath| compared_scope(source, &Scope::new([top.clone()])).roots;
    let live_roots: Vec<_> = targets.iter().flat_map(roots_in).collect();
    for text in excludes {
        let subpath = subpath(text)?;
        if source.as_directory().is_some_and(|directory| directory.has_file(&subpath))
            || has_match(source, &source.scope().roots, &subpath).await
            || has_match(&live, &live_roots, &subpath).await
        {
            continue;
        }
        let warning = matches_nothing(text, &live_roots, &subpath);
        if planner.plan().is_empty() {
            print_message(warning);
        } else if confirm.dry_run {
            print_message(format!("{warning}; without --dry-run, this plan is refused"));
        } else {
            let advice = "check the spelling; if that path is right but may be absent, create it first with zk touch -p";
            return Err(Stop::usage("", format!("{warning}; {advice}")));
        }
    }
    Ok(())
}

/// Fails if one of the `excludes` matches no node of `source` below the `roots`, because the node that the user meant
/// would be saved.
///
/// An exclude is accepted if it leads only into subtrees that cannot be read, which are not saved anyway.
pub(crate) async fn require_matches(
    source: &dyn Source,
    roots: &[ZkPath],
    excludes: &[String],
) -> Result<(), Stop> {
    'excludes: for text in excludes {
        let subpath = subpath(text)?;
        let mut is_missing = false;
        for path in roots.iter().map(|root| below(root, &subpath)) {
            match find(source, path.clone()).await {
                Ok(Some(_)) => continue 'excludes,
                Ok(None) => is_missing = true,
                Err(err) if shows_presence(&err, &path) => continue 'excludes,
                Err(err) if makes_partial(&err) => {}
                Err(err) => return Err(err.into()),
            }
        }
        if is_missing {
            let problem = matches_nothing(text, roots, &subpath);
            return Err(Stop::usage(
                "",
                format!(
                    "{problem}; correct it, omit it, or create the node with zk touch -p if it may be absent"
                ),
            ));
        }
    }
    Ok(())
}

fn matches_nothing(text: &str, roots: &[ZkPath], subpath: &ZkPath) -> String {
    let meaning = display_name(below(roots.first().unwrap_or(&ZkPath::root()), subpath));
    let text = printable(text);
    format!(
        "--exclude {text} matches nothing; excludes are relative to the root of the subtree, so it means {meaning}"
    )
}

fn below(root: &ZkPath, subpath: &ZkPath) -> ZkPath {
    subpath.components().fold(root.clone(), |at, name| at.child(name))
}

/// Whether `tree` is known to have the node `subpath` below one of `roots`.
async fn has_match(tree: &dyn Source, roots: &[ZkPath], subpath: &ZkPath) -> bool {
    for root in roots {
        let path = below(root, subpath);
        let found = find(tree, path.clone()).await;
        if found.map_or_else(|err| shows_presence(&err, &path), |stat| stat.is_some()) {
            return true;
        }
    }
    false
}

/// Whether `err`, from a read of `path`, shows that this node exists.
fn shows_presence(err: &Error, path: &ZkPath) -> bool {
    let is_cell = Position::of(path).is_cell_root();
    // Only a node that exists can deny access. A cell that fails exists, too, but shows none of its nodes.
    is_cell || (err.kind() == ErrorKind::NoAuth && *path == err.path())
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

/// Whether a mirror has created `dir`, which it does in one transaction with the copy.
async fn is_mirror_dir(tree: &dyn Source, dir: &ZkPath) -> bool {
    let Some(copy) = copy_of(dir) else { return false };
    let (Ok(Some(stat)), Ok(Some(wait))) =
        (find(tree, dir.clone()).await, find(tree, dir.child(WAIT)).await)
    else {
        return false;
    };
    // Newer servers hide the stat of a private copy, so `wait` is checked in its place.
    let copy = find(tree, copy).await.unwrap_or(Some(wait));
    copy.is_some_and(|copy| copy.czxid == stat.czxid && stat.czxid != 0)
}

/// Removes mirrors' copies and their `.mirror` nodes from the saved `nodes`, and names their live paths.
pub(super) fn remove_copies(nodes: &mut Vec<Entry>, to_live: &Rebase) {
    let czxids: HashMap<_, _> = nodes.iter().map(|node| (&node.path, node.stat.czxid)).collect();
    let mut copies = BTreeMap::new();
    for dir in nodes.iter() {
        if let Some(copy) = copy_of(&dir.path)
            && czxids.get(&copy) == Some(&dir.stat.czxid)
            && czxids.contains_key(&dir.path.child(WAIT))
        {
            copies.insert(copy, dir.path.clone());
        }
    }
    nodes.retain(|node| {
        !copies.iter().any(|(copy, dir)| node.path.is_in(copy) || node.path.is_in(dir))
    });
    print_left_out(&Vec::from_iter(copies.keys().filter_map(|copy| to_live.apply(copy))));
}

pub(super) fn print_left_out(copies: &[ZkPath]) {
    if !copies.is_empty() {
        let names = Vec::from_iter(copies.iter().map(display_name)).join(" ");
        print_message(format!("left out, because only mirrors can write their copies: {names}"));
    }
}

/// Returns the stat of the node `path`, or `None` if it is missing.
async fn find(tree: &dyn Source, path: ZkPath) -> Result<Option<Stat>, Error> {
    let options = ScanOptions::default().with_max_depth(0);
    match tree.entries(vec![path], options).next().await.transpose() {
        Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::UnknownCell) => Ok(None),
        found => Ok(found?.map(|entry| entry.stat)),
    }
}
