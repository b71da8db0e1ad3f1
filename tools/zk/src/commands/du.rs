//! `zk du`: counts the bytes and nodes of subtrees.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use indicatif::HumanBytes;
use zkcells::ZkPath;
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::search::{SubtreeSearch, Visit, Wanted};
use crate::input::target::PathArgs;
use crate::term::names::display_name;
use crate::term::output::{Colour, Output};

/// The arguments of `zk du`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Columns: data size of the subtree, nodes in the subtree, direct children, path.

Unreadable subtrees are reported on stderr, their ancestors are marked as partial,
and the exit code is 3.

Examples:
  zk du /zk                                  the sizes of all cells
  zk du -a --top 10 --sort children /zk/nyc  the ten nodes with the most children")]
pub(crate) struct DuArgs {
    /// Print subtrees down to N levels below PATH; deeper nodes are still counted
    #[arg(short = 'd', long, value_name = "N", default_value_t = 1)]
    max_depth: usize,
    /// Print subtrees at every depth
    #[arg(short, long, conflicts_with = "max_depth")]
    all: bool,
    /// Print only the first N lines
    #[arg(long, value_name = "N")]
    top: Option<usize>,
    /// The column to sort by; `none` prints each subtree as soon as it is counted
    #[arg(long, value_enum, value_name = "COLUMN", default_value = "bytes")]
    sort: SortColumn,
    #[command(flatten)]
    nodes: PathArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum SortColumn {
    Bytes,
    Nodes,
    Children,
    None,
}

/// The totals of a subtree.
struct Usage {
    bytes: u64,
    nodes: u64,
    children: u64,
    is_partial: bool,
}

/// The running totals of `zk du` during its depth-first scan.
struct Sums<'a> {
    args: &'a DuArgs,
    /// The last node and its ancestors, whose totals still grow.
    open: Vec<(ZkPath, Usage)>,
    sorted: BTreeMap<(Reverse<u64>, ZkPath), Usage>,
    /// How many lines may still be printed.
    lines_left: usize,
}

pub(super) async fn run(context: &mut Context, args: DuArgs) -> Result<(), Stop> {
    let conn = context.conn.clone();
    let mut search = SubtreeSearch::start(context, &*conn, &args.nodes, None, Wanted::Stat).await;
    let lines_left = args.top.unwrap_or(usize::MAX);
    let mut sums = Sums { args: &args, open: Vec::new(), sorted: BTreeMap::new(), lines_left };
    while let Some(Visit { path, depth, entry }) = search.next(context).await? {
        sums.close(depth, &mut context.out)?;
        let bytes =
            entry.as_ref().map_or(0, |entry| u64::from(entry.stat.data_length.unsigned_abs()));
        sums.open.push((path, Usage { bytes, nodes: 1, children: 0, is_partial: entry.is_none() }));
    }
    drop(search);
    sums.close(0, &mut context.out)?;
    sums.sorted.iter().try_for_each(|((_, path), usage)| show(&mut context.out, path, usage))
}

impl Sums<'_> {
    /// Completes the open subtrees at `depth` and below.
    fn close(&mut self, depth: usize, out: &mut Output) -> Result<(), Stop> {
        while self.open.len() > depth
            && let Some((path, usage)) = self.open.pop()
        {
            if let Some((_, parent)) = self.open.last_mut() {
                parent.bytes += usage.bytes;
                parent.nodes += usage.nodes;
                parent.children += 1;
                parent.is_partial |= usage.is_partial;
            }
            if self.lines_left == 0 || (!self.args.all && self.open.len() > self.args.max_depth) {
                continue;
            }
            let size = match self.args.sort {
                SortColumn::Bytes => usage.bytes,
                SortColumn::Nodes => usage.nodes,
                SortColumn::Children => usage.children,
                SortColumn::None => {
                    self.lines_left -= 1;
                    show(out, &path, &usage)?;
                    continue;
                }
            };
            self.sorted.insert((Reverse(size), path), usage);
            if self.sorted.len() > self.lines_left {
                self.sorted.pop_last();
            }
        }
        Ok(())
    }
}

fn show(out: &mut Output, path: &ZkPath, usage: &Usage) -> Result<(), Stop> {
    let Usage { bytes, nodes, children, is_partial } = *usage;
    out.item(|| {
        let item = Item::new(path).with("bytes", bytes).with("nodes", nodes);
        item.with("children", children).with("partial", is_partial)
    })?;
    let bytes = if out.is_terminal() { HumanBytes(bytes).to_string() } else { bytes.to_string() };
    let mark = if is_partial { out.paint(Colour::Red, " (partial)") } else { String::new() };
    out.header_once(format_args!("{:>11} {:>8} {:>8}  PATH", "SIZE", "NODES", "CHILDREN"))?;
    out.line(format_args!("{bytes:>11} {nodes:>8} {children:>8}  {}{mark}", display_name(path)))
}
