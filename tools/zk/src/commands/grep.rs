//! `zk grep`: prints the lines of decoded data that match a regular expression.

use std::borrow::Cow;

use regex::bytes::{Regex, RegexBuilder};
use zkcells::ZkPath;
use zkcells_data::decode::{Decoded, escaped};
use zkcells_data::inspect::item::Item;

use crate::context::Context;
use crate::exit::{NOT_ACQUIRED, Stop};
use crate::input::args::AlwaysRecursive;
use crate::input::search::{SubtreeSearch, Visit, Wanted, compile_regex, searchable};
use crate::input::target::PathArgs;
use crate::term::names::display_name;
use crate::term::output::{Colour, Output};

/// How many characters a terminal shows on each side of a match. JSON is often one long line.
const CONTEXT_CHARS: usize = 60;

/// The arguments of `zk grep`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
All descendants are searched. Data is decoded as in `zk cat --decode`, but JSON is
not indented. On a terminal, long lines are trimmed to the text around each match.

Exit codes: 0 something matches; 5 nothing matches; 3 some nodes could not be
searched, and are named on stderr; 1 an error.

Examples:
  zk grep -F db1.example.com /zk
  zk grep -il 'offline|error' /zk/nyc/pinot/EXTERNALVIEW")]
pub(crate) struct GrepArgs {
    /// Ignore case
    #[arg(short, long)]
    ignore_case: bool,
    /// Treat REGEX as plain text
    #[arg(short = 'F', long)]
    fixed_strings: bool,
    /// Print only the paths
    #[arg(short = 'l', long)]
    paths_only: bool,
    /// Search the stored bytes, without decoding; (?-u)\xff matches a byte
    #[arg(long)]
    raw: bool,
    /// Descend at most N levels
    #[arg(short = 'd', long, value_name = "N")]
    max_depth: Option<usize>,
    #[command(flatten)]
    _recursive: AlwaysRecursive,
    /// A regular expression
    regex: String,
    #[command(flatten)]
    nodes: PathArgs,
}

pub(super) async fn run(context: &mut Context, args: GrepArgs) -> Result<(), Stop> {
    let text = if args.fixed_strings { regex::escape(&args.regex) } else { args.regex.clone() };
    let regex =
        compile_regex(&args.regex, RegexBuilder::new(&text).case_insensitive(args.ignore_case))?;
    let conn = context.conn.clone();
    let mut search =
        SubtreeSearch::start(context, &*conn, &args.nodes, args.max_depth, Wanted::Data).await;
    let mut has_match = false;
    while let Some(Visit { path, entry, .. }) = search.next(context).await? {
        let Some(entry) = entry else { continue };
        let decoded = if args.raw {
            Decoded { formats: Vec::new(), content: Cow::Borrowed(&entry.data) }
        } else {
            searchable(context, &entry)
        };
        has_match |= show(&mut context.out, &args, &regex, &path, &decoded)?;
    }
    // Unlike in grep(1), the code is not 1, because a script must not take an outage for "no match".
    if !has_match && context.exit_code() == 0 {
        context.exit_with(NOT_ACQUIRED);
    }
    Ok(())
}

/// Prints the matches of one node, and returns whether it has any.
fn show(
    out: &mut Output,
    args: &GrepArgs,
    regex: &Regex,
    path: &ZkPath,
    decoded: &Decoded<'_>,
) -> Result<bool, Stop> {
    let name = |out: &Output| out.paint(Colour::Magenta, display_name(path));
    let Some(text) = decoded.as_str() else {
        let has_match = regex.is_match(&decoded.content);
        if has_match {
            out.item(|| Item::new(path).with("binary", true))?;
            out.line(name(out) + if args.paths_only { "" } else { ": binary data matches" })?;
        }
        return Ok(has_match);
    };
    let mut has_match = false;
    for (line, number) in text.lines().zip(1..).filter(|(line, _)| regex.is_match(line.as_bytes()))
    {
        if args.paths_only {
            out.item(|| Item::new(path))?;
            return out.line(name(out)).map(|()| true);
        }
        has_match = true;
        out.item(|| Item::new(path).with("line", number).with("text", line))?;
        let line =
            if out.is_terminal() { highlight_matches(out, regex, line) } else { escaped(line) };
        out.line(format_args!("{}:{line}", name(out)))?;
    }
    Ok(has_match)
}

/// Colours the matches in `line`, and shortens the text between them.
fn highlight_matches(out: &Output, regex: &Regex, line: &str) -> String {
    let mut text = String::new();
    let mut end = 0;
    for found in regex.find_iter(line.as_bytes()).filter(|found| !found.is_empty()) {
        // A pattern for bytes can match a part of a character.
        if let (Some(before), Some(matched)) =
            (line.get(end..found.start()), line.get(found.range()))
        {
            text.extend([elide_middle(before), out.paint(Colour::Red, escaped(matched))]);
            end = found.end();
        }
    }
    text + &elide_middle(line.split_at(end).1)
}

/// Escapes `text`, and replaces all but `CONTEXT_CHARS` characters at each end by an ellipsis.
fn elide_middle(text: &str) -> String {
    let mut offsets = text.char_indices().map(|(at, _)| at);
    match (offsets.nth(CONTEXT_CHARS), offsets.nth_back(CONTEXT_CHARS - 1)) {
        (Some(from), Some(to)) => escaped(&[text.split_at(from).0, text.split_at(to).1].join("…")),
        _ => escaped(text),
    }
}
