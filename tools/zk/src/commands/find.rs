//! `zk find`: prints the nodes that meet all given conditions.

use std::cmp::Ordering;
use std::time::Duration;

use regex::bytes::RegexBuilder;
use zkcells::Stat;
use zkcells::internal::wall_clock;
use zkcells::wildcard::Pattern;
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::Stop;
use crate::input::search::{SubtreeSearch, Visit, Wanted, compile_regex, searchable, usage_error};
use crate::input::target;
use crate::input::target::PathArgs;
use crate::term::describe::{coloured, long_line};
use crate::term::names::display_name;

/// The arguments of `zk find`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A node must meet all conditions. Ages compare this host's clock with the server's.
Unreadable subtrees are reported on stderr, and the exit code is 3.

Examples:
  zk find /zk --size +500k -l
  zk find '/zk/*/app' --name '*lock*' --ephemeral
  zk find '/zk/nyc/jobs/*' --persistent --leaf --size 0 --older 30d -0 | xargs -0r zk rm")]
pub(crate) struct FindArgs {
    /// The name matches this wildcard pattern
    #[arg(long, value_name = "PATTERN")]
    name: Option<String>,
    /// The data size is more than (+10k), less than (-1M) or exactly (0) SIZE; may be repeated
    #[arg(long, allow_hyphen_values = true, value_parser = parse_size)]
    size: Vec<(Ordering, i64)>,
    /// The data was last modified more than DURATION ago
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    older: Option<Duration>,
    /// The data was modified within the last DURATION
    #[arg(long, value_name = "DURATION", value_parser = zkcells_text::parse_duration)]
    newer: Option<Duration>,
    /// The node is ephemeral
    #[arg(long)]
    ephemeral: bool,
    /// The node is not ephemeral
    #[arg(long, conflicts_with_all = ["ephemeral", "owner"])]
    persistent: bool,
    /// The node is owned by this session, as printed by `zk sessions`
    #[arg(long, value_name = "SESSION", value_parser = parse_session)]
    owner: Option<i64>,
    /// The decoded data matches this regular expression
    #[arg(long, value_name = "REGEX")]
    data: Option<String>,
    /// The node has no children
    #[arg(long)]
    leaf: bool,
    /// The node is at least N levels below PATH
    #[arg(long, value_name = "N", default_value_t = 0)]
    min_depth: usize,
    /// Descend at most N levels
    #[arg(short = 'd', long, value_name = "N")]
    max_depth: Option<usize>,
    /// Also print kind, size and modification time
    #[arg(short)]
    long: bool,
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, args: FindArgs) -> Result<(), Stop> {
    let name = args.name.as_deref().map(name_pattern).transpose()?;
    let regex = args.data.as_deref().map(|text| compile_regex(text, &mut RegexBuilder::new(text)));
    let regex = regex.transpose()?;
    let conn = context.conn.clone();
    let now = wall_clock();
    let wanted = if regex.is_some() { Wanted::Data } else { Wanted::Stat };
    let mut search =
        SubtreeSearch::start(context, &*conn, &args.nodes, args.max_depth, wanted).await;
    while let Some(Visit { path, depth, entry }) = search.next(context).await? {
        if let Some(entry) = entry
            && depth >= args.min_depth
            && args.accepts(&entry.stat, now)
            && name.as_ref().is_none_or(|name| name.matches_name(0, path.name()))
            && regex.as_ref().is_none_or(|it| it.is_match(&searchable(context, &entry).content))
        {
            let out = &mut context.out;
            out.item(|| Item::new(&path).with("stat", entry.stat))?;
            let path = coloured(out, &entry.stat, &display_name(&path));
            out.line(if args.long { long_line(&entry.stat, &path) } else { path })?;
        }
    }
    Ok(())
}

impl FindArgs {
    fn accepts(&self, stat: &Stat, now: Duration) -> bool {
        let age = now.saturating_sub(Duration::from_millis(stat.mtime.try_into().unwrap_or(0)));
        self.size.iter().all(|(order, bytes)| i64::from(stat.data_length).cmp(bytes) == *order)
            && self.older.is_none_or(|older| age >= older)
            && self.newer.is_none_or(|newer| age < newer)
            && self.owner.is_none_or(|owner| stat.ephemeral_owner == owner)
            && (!self.ephemeral || stat.is_ephemeral())
            && (!self.persistent || !stat.is_ephemeral())
            && (!self.leaf || stat.num_children == 0)
    }
}

fn name_pattern(text: &str) -> Result<Pattern, Stop> {
    if text.is_empty() || text.contains('/') {
        return Err(usage_error(
            text,
            "--name takes one name without /; PATH may have wildcards too",
        ));
    }
    target::pattern(&format!("/{text}")).map_err(Stop::Usage)
}

fn parse_size(text: &str) -> Result<(Ordering, i64), &'static str> {
    let (order, text) = match text.split_at_checked(1) {
        Some(("+", rest)) => (Ordering::Greater, rest),
        Some(("-", rest)) => (Ordering::Less, rest),
        _ => (Ordering::Equal, text),
    };
    Ok((order, zkcells_text::parse_size(text)?))
}

fn parse_session(text: &str) -> Result<i64, &'static str> {
    let id = zkcells_wire::parse_id(text).or(text.parse().ok());
    id.ok_or("expected a session, such as 0x100a2b3c4d50001")
}
