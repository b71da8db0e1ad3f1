//! `zk multi`: applies the writes of a file as one transaction.

use std::path::PathBuf;

use clap::Parser;
use zkcells::unstable::tree::get_all;
use zkcells::{ConnExt as _, Error, ErrorKind, MultiOp, MultiReply, Version};
use zkcells_change::fields::is_json;
use zkcells_change::rollout::Edit;
use zkcells_data::inspect::item::Item;

use crate::change::JsonArgs;
use crate::context::Context;
use crate::exit::Stop;
use crate::input::endpoint::Endpoint;
use crate::input::new_node::{Data, NewNode};
use crate::input::target;
use crate::term::names::display_name;
use crate::term::output::with_causes;
use crate::term::prompt;

/// The arguments of `zk multi`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each line is one operation. All paths must be in one cell, without wildcards.
Quoting and # comments work as in a shell.
  create [-s] [-c] [--ttl DURATION] [--acl ENTRIES] PATH [VALUE | --file FILE]
  set    [--version N] PATH (VALUE | --file FILE)
  rm     [--version N] PATH
  check  [--version N] PATH

Example:
  zk multi - <<END
  check --version 3 /zk/nyc/app/config
  create /zk/nyc/app/done/7 'all went well'
  rm /zk/nyc/app/jobs/7
  END")]
pub(crate) struct MultiArgs {
    /// Parse the file and print its operations without sending them
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Do not ask before deleting more than 100 nodes
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    json_check: JsonArgs,
    /// The file of operations, or - for standard input
    file: PathBuf,
}

/// A line of the file.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
enum ScriptLine {
    Create(NewNode),
    #[command(mut_group("Data", |data| data.required(true)))]
    Set {
        #[command(flatten)]
        node: ExistingNode,
        #[command(flatten)]
        data: Data,
    },
    #[command(alias = "delete")]
    Rm(ExistingNode),
    Check(ExistingNode),
}

#[derive(Debug, clap::Args)]
struct ExistingNode {
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    version: Option<i32>,
    path: String,
}

pub(super) async fn run(context: &mut Context, args: MultiArgs) -> Result<(), Stop> {
    let is_stream = args.file.as_os_str() == "-";
    let file = if is_stream { Endpoint::Stream } else { Endpoint::File(args.file) };
    let (numbers, ops) = read(&file, context.max_node_size()).await?;
    let mut replies = Vec::new();
    if !args.dry_run && !ops.is_empty() {
        if !args.yes {
            let deletes = ops.iter().filter(|op| matches!(op, MultiOp::Delete { .. })).count();
            prompt::confirm_deletes(deletes).await?;
        }
        check_json(context, &ops, args.json_check).await?;
        replies = context.conn.multi(ops.clone()).await.map_err(|err| {
            let failed = err.index().and_then(|index| numbers.get(index).zip(ops.get(index)));
            let Some((number, op)) = failed else { return err };
            let why = err.detail().map(|why| format!("{why}; ")).unwrap_or_default();
            let why = format!("{why}line {number} failed, so nothing was changed");
            err.at(op.path()).at_index(None).with_detail(why)
        })?;
    }
    for (index, op) in ops.iter().enumerate() {
        let (path, stat) = match replies.get(index) {
            Some(MultiReply::Created { path, stat }) => (path, *stat),
            Some(MultiReply::Set(stat)) => (op.path(), Some(*stat)),
            _ => (op.path(), None),
        };
        context.out.item(|| Item::new(path).with("op", op.name()).with("stat", stat))?;
        context.out.line(format_args!("{:8}{}", op.name(), display_name(path)))?;
    }
    Ok(())
}

/// Fails if one of `ops` sets a node with JSON to something else. The transaction reports unreadable nodes.
async fn check_json(context: &Context, ops: &[MultiOp], json: JsonArgs) -> Result<(), Error> {
    let sets = ops.iter().filter_map(|op| match op {
        MultiOp::Set { path, data, .. } if !is_json(data) => Some((path.clone(), data.clone())),
        _ => None,
    });
    let (paths, data): (Vec<_>, Vec<_>) = sets.unzip();
    let nodes = get_all(&*context.conn, &paths).await.into_iter().zip(data);
    let edits: Vec<_> =
        nodes.filter_map(|(node, data)| Some(Edit::Set { before: node.ok()?, data })).collect();
    json.check(&edits)
}

/// Parses `file` into line numbers and operations. Fails if the operations exceed `max_bytes`.
async fn read(file: &Endpoint, max_bytes: usize) -> Result<(Vec<usize>, Vec<MultiOp>), Stop> {
    let too_large = || {
        let err = Error::new("", file.to_string(), ErrorKind::TooLarge);
        err.with_detail(format!("a transaction holds less than {max_bytes} bytes; split it"))
    };
    // Quotes and comments need room, too.
    let text = file.read(max_bytes.saturating_mul(4)).await;
    let text =
        text.map_err(|err| if err.kind() == ErrorKind::TooLarge { too_large() } else { err })?;
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
    let mut numbers = Vec::new();
    let mut ops = Vec::new();
    let mut size = 0;
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        let bad = |why: String| {
            let err = Error::new("", format!("line {number}"), ErrorKind::BadArguments);
            Stop::Usage(err.with_detail(why))
        };
        let Some(line) = parse(line).map_err(bad)? else { continue };
        let op = operation(line, max_bytes).await.map_err(|stop| match stop {
            Stop::Failed(err) | Stop::Usage(err) => {
                bad(with_causes(&err.with_op("")).trim().into())
            }
            stop => stop,
        })?;
        size += op.wire_size();
        if size > max_bytes {
            return Err(too_large().into());
        }
        numbers.push(number);
        ops.push(op);
    }
    Ok((numbers, ops))
}

/// Parses a line. Returns `None` if it is blank or a comment.
fn parse(line: &[u8]) -> Result<Option<ScriptLine>, String> {
    let line = str::from_utf8(line).map_err(|_| "it is not UTF-8; use --file for binary data")?;
    let words = shlex::split(line.trim_end_matches('\r'));
    let words = words.ok_or("a quote is not closed; use --file for data with several lines")?;
    if words.is_empty() {
        return Ok(None);
    }
    ScriptLine::try_parse_from(words).map(Some).map_err(|err| {
        let text = err.to_string();
        let why: Vec<_> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
        format!("{}; see zk multi --help", why.join(" ").trim_start_matches("error: "))
    })
}

async fn operation(line: ScriptLine, max_bytes: usize) -> Result<MultiOp, Stop> {
    let path = |node: &ExistingNode| target::literal(&node.path);
    let version = |node: &ExistingNode| node.version.map_or(Version::Any, Version::Exact);
    Ok(match line {
        ScriptLine::Create(node) => {
            let path = node.path()?;
            let options = node.options()?;
            MultiOp::Create { path, options, data: node.data.read(max_bytes).await? }
        }
        ScriptLine::Set { node, data } => {
            let data = data.read(max_bytes).await?;
            MultiOp::Set { path: path(&node)?, version: version(&node), data }
        }
        ScriptLine::Rm(node) => MultiOp::Delete { path: path(&node)?, version: version(&node) },
        ScriptLine::Check(node) => MultiOp::Check { path: path(&node)?, version: version(&node) },
    })
}
