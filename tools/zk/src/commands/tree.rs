//! `zk tree`: prints subtrees as a tree.

use zkcells::tree::Entry;
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::search::{SubtreeSearch, Visit, Wanted};
use crate::input::target::PathArgs;
use crate::term::describe::{coloured, preview};
use crate::term::names::display_name;
use crate::term::output::Colour;

/// The arguments of `zk tree`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
With -0, full paths are printed instead of the tree. Unreadable subtrees are
reported on stderr, and the exit code is 3.

Examples:
  zk tree -d 2 /zk                  all cells and their top-level nodes
  zk tree -l '/zk/*/app'            with data")]
pub(crate) struct TreeArgs {
    /// Descend at most N levels; +3 marks a node with 3 hidden children
    #[arg(short = 'd', short_alias = 'L', long, value_name = "N")]
    max_depth: Option<usize>,
    /// Also print a preview of the decoded data
    #[arg(short)]
    long: bool,
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, args: TreeArgs) -> Result<(), Stop> {
    let conn = context.conn.clone();
    let wanted = if args.long { Wanted::Data } else { Wanted::Stat };
    let mut search =
        SubtreeSearch::start(context, &*conn, &args.nodes, args.max_depth, wanted).await;
    // For each ancestor, the number of its children that are not drawn yet.
    let mut undrawn: Vec<i32> = Vec::new();
    while let Some(Visit { path, depth, entry }) = search.next(context).await? {
        let out = &mut context.out;
        undrawn.truncate(depth);
        let mut line = branches(&mut undrawn);
        let name = display_name(if depth == 0 { path.as_str() } else { path.name() });
        let Some(Entry { data, stat, .. }) = entry else {
            if !out.is_null_terminated() {
                out.line(format_args!("{line}{} (unreadable)", out.paint(Colour::Red, name)))?;
            }
            continue;
        };
        undrawn.push(stat.num_children);
        let text = (args.long && !data.is_empty()).then(|| preview(&path, &data));
        out.item(|| {
            Item::new(&path).with("depth", depth).with("stat", stat).with("preview", &text)
        })?;
        line += &coloured(out, &stat, &name);
        if stat.is_ephemeral() {
            line += " (ephemeral)";
        }
        if args.max_depth == Some(depth) && stat.num_children > 0 {
            line += &format!(" +{}", stat.num_children);
        }
        line.extend(text.map(|text| format!("  {text}")));
        out.line(if out.is_null_terminated() { display_name(&path) } else { line })?;
    }
    Ok(())
}

/// Counts a child of the last ancestor, and returns the box-drawing prefix of its name.
fn branches(undrawn: &mut [i32]) -> String {
    let Some((siblings, above)) = undrawn.split_last_mut() else { return String::new() };
    *siblings = siblings.saturating_sub(1);
    let above = above.iter().map(|undrawn| if *undrawn > 0 { "│   " } else { "    " });
    above.chain([if *siblings > 0 { "├── " } else { "└── " }]).collect()
}
