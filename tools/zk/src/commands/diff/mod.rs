//! `zk diff`: compares subtrees and backups.

mod by_field;

use std::time::Duration;

use futures::stream::StreamExt as _;
use similar::TextDiff;
use zkcells::internal::tree::difference;
use zkcells::tree::{Aspects, Entry, Pair, Versions};
use zkcells::{ConnExt as _, ErrorKind, null};
use zkcells_change::fields::FieldName;
use zkcells_change::plans::{self, Secrets};
use zkcells_data::sources::{Consistency, Source, common_aspects, pairs};
use zkcells_data::{decode, offline};

use crate::change::targets::has_cell_wildcard;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::address::node_path;
use crate::input::args::SecretArgs;
use crate::input::location::{FilterArgs, Location, file_name, no_versions, place_of};
use crate::input::saved_places::{check_saved_paths, describe_backup};
use crate::input::side::Side;
use crate::options::SideOptions;
use crate::term::describe::{difference_item, difference_kinds, printable};
use crate::term::names::display_name;
use crate::term::output::{Colour, Output, print_message};
use crate::term::progress::Progress;

/// How long the search for a minimal diff may take, before a coarser diff is accepted.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// The arguments of `zk diff`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  zk diff '/zk/*/app/config'            the fields of one node in all cells
  zk diff -r '/zk/*/app'                also of all its descendants
  zk diff '/zk/*/app/config' --ignore site,db.host
  zk diff /zk/nyc/app /zk/sjc/app
  zk diff app.zst                       what has changed since the backup
  zk diff dir:conf /zk/nyc/conf         a directory of files, as zk cp -r writes it
  zk diff zk://old:2181/ zk://new:2181/

  - PATH    only in A
  + PATH    only in B
  ~ PATH    different data or ACL, or a lower counter in B

When it compares two trees, zk exits with 0 if they are equal, and with 3 if they differ
or a subtree cannot be read. It compares data, ACLs and counters, but not ephemeral nodes,
zxids or times. Counters are sequence counters, and the versions that Kafka and ClickHouse
use as counters. To compare all versions, pass --versions.

If the only argument is a path with wildcards, zk compares that node across cells, and
shows the JSON and KEY=VALUE fields that differ. A ! marks a cell that disagrees with the
majority. zk exits with 3 if a node is missing or has different data, unless --ignore
names the fields that differ. In this mode:
  - With * for the cell, a node that is missing in the global cell is not a difference.
  - The field (acl) appears if a node is public in only some cells, so that anyone may
    read or write it there. ACLs and counters are not compared otherwise.
  - -r skips ephemeral nodes.")]
#[command(mut_arg("recursive", |arg| arg.hide(false).help("When comparing across cells, also compare the descendants")))]
pub(crate) struct DiffArgs {
    /// Print only one line per node
    #[arg(short = 'q', long)]
    brief: bool,
    /// When comparing across cells, ignore these fields and their nested fields, such as site,db.host
    #[arg(long, value_name = "FIELD", value_delimiter = ',', conflicts_with = "target")]
    ignore: Vec<FieldName>,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    shown: SecretArgs,
    /// A node, zk://HOST:PORT/PATH, a backup or a data directory; with --server, write file:/PATH for a file
    #[arg(value_name = "A")]
    pub(super) source: String,
    /// A node, zk://HOST:PORT/PATH, a backup or a data directory
    #[arg(value_name = "B")]
    pub(super) target: Option<String>,
    #[command(flatten)]
    sides: SideOptions,
}

pub(super) async fn run(context: &mut Context, args: DiffArgs) -> Result<(), Stop> {
    let is_backup =
        node_path(&args.source).is_none() && offline::is_backup(file_name(&args.source));
    if args.target.is_none() && !is_backup {
        return by_field::run(context, &args).await;
    }
    if args
        .target
        .iter()
        .chain([&args.source])
        .any(|text| text.starts_with("/zk/") && has_cell_wildcard(context.namespace(), text))
    {
        let why = "to compare a tree with many cells, use zk sync SOURCE PATTERN --dry-run";
        return Err(Stop::usage("", why));
    }
    let mut source = Side::open_tree(context, &args.source, &args.sides.source())?;
    let text = match &args.target {
        Some(text) => text.clone(),
        None if !args.ignore.is_empty() => {
            return Err(Stop::usage("--ignore", "it needs a pattern for several cells"));
        }
        None => saved_top(context, &source)?,
    };
    let mut target = Side::open_tree(context, &text, &args.sides.target())?;
    check_several_subtrees(&source, &target)?;
    check_several_subtrees(&target, &source)?;
    source.select_cell(context, &target.scope().top());
    target.select_cell(context, &source.scope().top());
    let aspects = args.filter.apply(context, &mut source)?;
    if aspects.versions == Versions::All && !(source.has_stats() && target.has_stats()) {
        return Err(no_versions());
    }
    let aspects = common_aspects(aspects, &source, &target);
    for (name, tree) in [("A", &source), ("B", &target)] {
        if let Consistency::Inconsistent(why) = tree.consistency() {
            print_message(format!("{name} is inconsistent: {why}"));
            context.count_difference();
        }
    }
    let progress = Progress::new("nodes compared");
    progress.add_total(source.node_count().max(target.node_count()));
    let mut pairs = pairs(&source, &target, aspects);
    let mut has_counters = false;
    while let Some(pair) = pairs.next().await {
        progress.add(1);
        match pair.map(|pair| difference(pair, aspects)) {
            Ok(None) => {}
            Ok(Some(pair)) => {
                context.count_difference();
                has_counters |= difference_kinds(&pair, aspects) == ["counter"];
                context.out.item(|| difference_item(&pair, aspects))?;
                print_line(&mut context.out, &pair, aspects)?;
                if !args.brief {
                    let mut secrets = args.shown.secrets();
                    if let (Some(old), Some(new)) = (&pair.source, &pair.target)
                        && pair.data_differs()
                        && !context.out.is_json()
                    {
                        secrets = secrets_of(&source, old, secrets).await;
                        secrets = secrets_of(&target, new, secrets).await;
                    }
                    print_details(&mut context.out, &pair, aspects, secrets)?;
                }
            }
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                context.count_difference();
                context.print(err);
            }
            Err(err) => return Err(err.into()),
        }
    }
    if has_counters {
        context.out.flush()?;
        print_message(
            "each child that was ever created raises a counter; --no-counters ignores them",
        );
    }
    Ok(())
}

/// Returns the path from which `backup` was made, as an argument.
fn saved_top(context: &Context, backup: &Location) -> Result<String, Stop> {
    if let Some(text) = describe_backup(backup) {
        print_message(printable(&text));
    }
    check_saved_paths(context, backup)?;
    let top = display_name(backup.scope().top());
    if backup.capture_info().places.iter().any(|saved| place_of(context, &saved.path).is_none()) {
        return Err(Stop::usage(
            &top,
            "a saved path is in no known cell; use the same configuration or --server",
        ));
    }
    Ok(top)
}

/// Fails if `backup` has several subtrees or cells, and `other` is at, above or inside one of them.
///
/// Such a backup is compared by full paths, so all its nodes would seem to be missing.
fn check_several_subtrees(backup: &Location, other: &Location) -> Result<(), Stop> {
    let roots = &backup.scope().roots;
    let top = other.scope().top();
    let has_cells = backup.conn().is_none() && backup.capture_info().places.len() > 1;
    if (roots.len() > 1 || has_cells)
        && top != backup.scope().top()
        && roots.iter().any(|root| top.is_in(root) || root.is_in(&top))
    {
        let why =
            "the backup has several subtrees; zk diff FILE compares each with where it came from";
        return Err(Stop::usage(top.as_str(), why));
    }
    Ok(())
}

/// Returns how to mask the data of `node`, whose ACL is read from `tree` if the comparison has left it out.
async fn secrets_of(tree: &dyn Source, node: &Entry, secrets: Secrets) -> Secrets {
    if secrets != Secrets::Masked || !node.acl.is_empty() {
        return secrets.under(&node.acl);
    }
    match tree.conn() {
        Some(conn) => {
            let acl = conn.acl(&node.path).await.map(|(acl, _)| acl);
            secrets.under(&acl.unwrap_or_default())
        }
        // Looking up an ACL in a backup would take a pass over the file.
        None if tree.has_acls() && !tree.has_only_data() => Secrets::AllMasked,
        None => secrets,
    }
}

fn print_line(out: &mut Output, pair: &Pair, aspects: Aspects) -> Result<(), Stop> {
    let path = display_name(&pair.path);
    out.line(match (&pair.source, &pair.target) {
        (Some(source), None) => out.paint(Colour::Red, format!("- {}", display_name(&source.path))),
        (None, _) => out.paint(Colour::Green, format!("+ {path}")),
        _ => out.paint(
            Colour::Yellow,
            format!("~ {path}: {}", difference_kinds(pair, aspects).join(", ")),
        ),
    })
}

fn print_details(
    out: &mut Output,
    pair: &Pair,
    aspects: Aspects,
    secrets: Secrets,
) -> Result<(), Stop> {
    if out.is_json() {
        return Ok(());
    }
    let (Some(source), Some(target)) = (&pair.source, &pair.target) else {
        return Ok(());
    };
    for kind in difference_kinds(pair, aspects) {
        let [old, new] = [source, target].map(|entry| match kind {
            "data" => text(entry),
            "acl" => secrets.acl_entries(&entry.acl).join("\n") + "\n",
            "version" => format!("version {}\n", entry.stat.version),
            _ => format!("next sequence number {}\n", entry.stat.next_sequence()),
        });
        let has_secret = |entry: &Entry, text: &str| secrets.hides(entry.path.as_str(), "", text);
        if kind == "data" && (has_secret(source, &old) || has_secret(target, &new)) {
            // A line diff cannot be masked, because a line may not show its field. So this prints the differences as a
            // plan does.
            let path = if has_secret(source, "") { &source.path } else { &target.path };
            let lines = plans::differences(path, &source.data, &target.data, secrets);
            lines.iter().try_for_each(|line| out.line(format!("    {line}")))?;
            continue;
        }
        if old == new && kind == "acl" {
            out.line("    the same users, with other passwords")?;
        } else if old == new {
            out.line("    the same content, encoded differently")?;
        }
        let lines = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(&old, &new);
        let lines = lines.unified_diff().missing_newline_hint(false).to_string();
        // The first line is only the `@@` header of the first hunk.
        for line in lines.lines().skip(1) {
            out.line(match line.chars().next() {
                Some('-') => out.paint(Colour::Red, format!("    {line}")),
                Some('+') => out.paint(Colour::Green, format!("    {line}")),
                _ => format!("    {line}"),
            })?;
        }
    }
    Ok(())
}

fn text(entry: &Entry) -> String {
    match &entry.data[..] {
        data if null::is_null(data) => "(null)".into(),
        [] => "(empty)".into(),
        data => decode::text(&entry.path, data),
    }
}
