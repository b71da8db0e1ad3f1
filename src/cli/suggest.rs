//! Spelling hints of `zk`: after an error about a missing node or cell, suggests similar names.

use std::time::Duration;

use crate::conn::ConnExt as _;
use crate::path::ZkPath;

use super::context::Context;
use super::names::{self, is_cell_list, shown};
use super::output::print_message;

/// How long the search may delay the end of the command.
const LIMIT: Duration = Duration::from_secs(1);
/// Parents with more children are not listed: that is too much work for a hint.
const CHILDREN: i32 = 10_000;
/// The maximum number of suggestions. More matches, as with numbered nodes, would not help the user.
const SHOWN: usize = 3;

/// Prints the nodes that the user may have meant by `path`.
pub(super) async fn print(context: &Context, path: &ZkPath) {
    if let Ok(Some(paths)) = tokio::time::timeout(LIMIT, similar(context, path)).await {
        print_message(format_args!("did you mean {}?", paths.join(" or ")));
    }
}

/// Returns the nearest siblings of the first node on the way to `path` that is missing.
async fn similar(context: &Context, path: &ZkPath) -> Option<Vec<String>> {
    let way = std::iter::successors(Some(path.clone()), ZkPath::parent);
    for missing in way.take_while(|node| node.components().count() >= names::cell_depth()) {
        let parent = missing.parent()?;
        let siblings = match context.conn.exists(&parent).await {
            _ if is_cell_list(&parent) => names::of_cells(&context.cells),
            Ok(Some(stat)) if stat.num_children > CHILDREN => return None,
            Ok(Some(_)) => context.conn.children(&parent).await.ok()?.names,
            _ => continue,
        };
        let nearest = nearest(missing.name(), &siblings)?;
        return Some(nearest.into_iter().map(|name| shown(parent.child(name))).collect());
    }
    None
}

fn nearest<'a>(typed: &str, names: &'a [String]) -> Option<Vec<&'a String>> {
    // The cost of a distance grows with the square of the length.
    if typed.len() > 100 || names.iter().any(|name| name == typed) {
        return None;
    }
    let (typed, most) = (typed.to_lowercase(), (typed.len() / 3).min(2));
    let names = names.iter().filter(|name| name.len().abs_diff(typed.len()) <= most);
    let names: Vec<_> =
        names.map(|name| (strsim::osa_distance(&typed, &name.to_lowercase()), name)).collect();
    let least = names.iter().map(|(distance, _)| *distance).min().filter(|least| *least <= most)?;
    let nearest: Vec<_> = names
        .into_iter()
        .filter_map(|(distance, name)| (distance == least).then_some(name))
        .collect();
    (nearest.len() <= SHOWN).then_some(nearest)
}
