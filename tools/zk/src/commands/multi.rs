//! `zk multi`: applies the writes of a file as one transaction.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use clap::Parser;
use clap::error::ErrorKind::MissingRequiredArgument;
use futures::stream::{self, StreamExt as _};
use zkcells::internal::tree::check_new_levels;
use zkcells::{Cells, Conn, Error, ErrorKind, MultiOp, Version, ZkPath};
use zkcells_change::rollout::{Edit, read_with_acl};

use crate::change::data::check_input;
use crate::change::{ChangeKind, Found, JsonArgs, NewAclArgs, PlanArgs, Planner};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::arguments::Arguments;
use crate::input::endpoint::Endpoint;
use crate::input::new_node::{Data, NewNode};
use crate::input::target;
use crate::term::names;
use crate::term::names::display_name;
use crate::term::output::with_causes;

/// How much larger than a transaction its file may be, because quotes and comments need room, too.
const MAX_FILE_FACTOR: usize = 4;
/// How many nodes are read at the same time.
const MAX_CONCURRENT_READS: usize = 256;

/// The arguments of `zk multi`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each line is one operation. All paths must be in one cell, without wildcards.
Quoting and # comments work as in a shell. Put a value with quotes, backslashes or
a leading # in single quotes.
  create [-s] [-c] [--ttl DURATION] [--acl ENTRIES] PATH [VALUE | --file FILE]
  set    [--version N] PATH (VALUE | --file FILE)
  rm     [--version N] PATH
  check  [--version N] PATH

zk undo reverts the transaction, except for nodes that it writes more than once.

Example:
  zk multi - <<END
  check --version 3 /zk/nyc/app/config
  create /zk/nyc/app/done/7 'all went well'
  rm /zk/nyc/app/jobs/7
  END")]
pub(crate) struct MultiArgs {
    #[command(flatten)]
    json_check: JsonArgs,
    /// The file of operations, or - for standard input
    file: PathBuf,
    #[command(flatten)]
    new_acl: NewAclArgs,
    #[command(flatten)]
    plan: PlanArgs,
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
    let file = if is_stream { Endpoint::Stream } else { Endpoint::File(args.file.clone()) };
    let max_bytes = context.max_node_size();
    let Script { numbers, ops, from_files } =
        read(&file, max_bytes, &mut context.arguments).await?;
    let Some(first) = ops.first().map(|op| op.path().parent().unwrap_or_else(ZkPath::root)) else {
        return Ok(());
    };
    let name_line = |stop| {
        let Stop::Failed(err) = stop else { return stop };
        let failed = err.index().and_then(|index| numbers.get(index).zip(ops.get(index)));
        let Some((number, op)) = failed else { return err.into() };
        let why = err.detail().map(|why| format!("{why}; ")).unwrap_or_default();
        let why = format!("{why}line {number} failed, so nothing was changed");
        err.at(op.path()).at_index(None).with_detail(why).into()
    };
    check_one_cell(context, &ops).map_err(|err| name_line(err.into()))?;
    let conn = context.conn.clone();
    let kind = ChangeKind { stated_acl: args.new_acl.parse()?, ..ChangeKind::of(file.to_string()) };
    let mut planner = Planner::new(context, conn.clone(), &args.plan, kind);
    planner.origins().states_acls = true;
    while planner.needs_attempt() {
        let added =
            planner.add_transaction(&first, plan(&*conn, &ops, &from_files, args.json_check)).await;
        added.map_err(|err| name_line(err.into()))?;
        planner.execute(context).await.map_err(name_line)?;
    }
    for edit in planner.applied().iter().flat_map(|plan| plan.edits()) {
        let edit = edit?;
        context.out.line(format_args!("{:8}{}", edit.name(), display_name(edit.path())))?;
    }
    Ok(())
}

fn check_one_cell(context: &Context, ops: &[MultiOp]) -> Result<(), Error> {
    let cell_of = |op: &MultiOp| context.cells.resolve(&Cells::cell_of(op.path()).ok()?).ok();
    let Some(first) = ops.first().and_then(cell_of).filter(|_| !context.is_single_ensemble) else {
        return Ok(());
    };
    let other = ops.iter().position(|op| cell_of(op).is_some_and(|cell| cell != first));
    other.map_or(Ok(()), |index| {
        let why = format!("the first path is in {first}, and a transaction is within one cell");
        Err(Error::from(ErrorKind::CrossCell).with_detail(why).at_index(Some(index)))
    })
}

/// Returns one edit for each of `ops`. An error has the index of its operation.
async fn plan(
    conn: &dyn Conn,
    ops: &[MultiOp],
    from_files: &HashSet<ZkPath>,
    json: JsonArgs,
) -> Result<Vec<Edit>, Error> {
    let mut writes: HashMap<&ZkPath, usize> = HashMap::new();
    for op in ops.iter().filter(|op| !matches!(op, MultiOp::Check { .. })) {
        *writes.entry(op.path()).or_default() += 1;
    }
    let reads: Vec<_> = ops
        .iter()
        .map(|op| plan_op(conn, op, writes.get(op.path()) == Some(&1), from_files, json))
        .collect();
    let edits: Vec<_> = stream::iter(reads).buffered(MAX_CONCURRENT_READS).collect().await;
    let name =
        |(index, edit): (usize, Result<Edit, Error>)| edit.map_err(|err| err.at_index(Some(index)));
    edits.into_iter().enumerate().map(name).collect()
}

/// Returns the edit for `op`.
///
/// If the transaction writes the node more than once, or the node is unreadable, its state before `op` is unknown. The
/// edit is then *blind*: `op` is sent as it is, and cannot be undone.
async fn plan_op(
    conn: &dyn Conn,
    op: &MultiOp,
    is_only_write: bool,
    from_files: &HashSet<ZkPath>,
    json: JsonArgs,
) -> Result<Edit, Error> {
    if let MultiOp::Create { path, .. } = op {
        check_new_levels(conn, path).await?;
    }
    let (edit, version) = match op {
        MultiOp::Create { path, data, options, .. } if is_only_write => {
            return Ok(Edit::create(path.clone(), data.clone(), options.clone()));
        }
        MultiOp::Set { path, data, version, .. } => {
            // Even a set that ends up blind reads its node, for the JSON check.
            let before = read_with_acl(conn, path).await;
            if from_files.contains(path) {
                let found = match &before {
                    Ok(node) => Found::Node(node.clone()),
                    Err(err) if err.kind() == ErrorKind::NoAuth => Found::Unreadable(err.clone()),
                    Err(_) => Found::Missing,
                };
                check_input(path, &found, data)?;
            }
            let edit = before.map(|before| Edit::Set { before, data: data.clone() });
            json.check(edit.as_ref().map(std::slice::from_ref).unwrap_or_default())?;
            (edit, *version)
        }
        MultiOp::Delete { path, version, .. } if is_only_write => {
            (read_with_acl(conn, path).await.map(Edit::Delete), *version)
        }
        _ => return Ok(Edit::Blind(op.clone())),
    };
    match (edit, version) {
        _ if !is_only_write => Ok(Edit::Blind(op.clone())),
        (Err(err), _) if err.kind() == ErrorKind::NoAuth => Ok(Edit::Blind(op.clone())),
        (Ok(Edit::Set { before, .. } | Edit::Delete(before)), Version::Exact(expected))
            if before.stat.version != expected =>
        {
            let err = Error::new("", op.path(), ErrorKind::BadVersion);
            Err(err
                .with_detail(format!("expected version {expected}, found {}", before.stat.version)))
        }
        (edit, _) => edit,
    }
}

/// The content of the file.
struct Script {
    /// The line number of each of `ops`.
    numbers: Vec<usize>,
    ops: Vec<MultiOp>,
    /// The nodes that are set to the content of a file.
    from_files: HashSet<ZkPath>,
}

/// Parses `file`, and adds the paths that it changes to `arguments`. Fails if the operations exceed `max_bytes`.
async fn read(
    file: &Endpoint,
    max_bytes: usize,
    arguments: &mut Arguments,
) -> Result<Script, Stop> {
    let too_large = || {
        let err = Error::new("", file.to_string(), ErrorKind::TooLarge);
        err.with_detail(format!("a transaction holds less than {max_bytes} bytes; split it"))
    };
    let text = file.read(max_bytes.saturating_mul(MAX_FILE_FACTOR)).await;
    let text =
        text.map_err(|err| if err.kind() == ErrorKind::TooLarge { too_large() } else { err })?;
    let text = zkcells_text::decode(&text).map_err(|err| {
        Stop::usage(&file.to_string(), format!("{err}, and use --file for binary data"))
    })?;
    let mut numbers = Vec::new();
    let mut ops = Vec::new();
    let mut from_files = HashSet::new();
    let mut size = 0;
    for (number, line) in zkcells_text::lines(&text) {
        let bad = |why: String| Stop::usage(&format!("line {number}"), why);
        let Some(line) = parse(line).map_err(bad)? else { continue };
        if let ScriptLine::Set { node, .. } | ScriptLine::Rm(node) = &line {
            arguments.add_path(&node.path);
        }
        let is_from_file = matches!(&line, ScriptLine::Set { data, .. } if data.value.is_none());
        let op = operation(line, max_bytes).await.map_err(|stop| match stop {
            Stop::Failed(err) | Stop::Usage(err) => {
                bad(with_causes(&err.with_op("")).trim().into())
            }
            stop => stop,
        })?;
        names::style().check_meaning(op.path().as_str()).map_err(bad)?;
        size += op.wire_size();
        if size > max_bytes {
            return Err(too_large().into());
        }
        from_files.extend(is_from_file.then(|| op.path().clone()));
        numbers.push(number);
        ops.push(op);
    }
    Ok(Script { numbers, ops, from_files })
}

/// Parses a line. Returns `None` if it is blank or a comment.
fn parse(line: &str) -> Result<Option<ScriptLine>, String> {
    let comment = zkcells_text::quoting::check(line)?;
    let words = shlex::split(line);
    let words = words.ok_or("a quote is not closed, or a backslash ends the line; use --file for data with several lines")?;
    if words.is_empty() {
        return Ok(None);
    }
    let parsed = ScriptLine::try_parse_from(&words);
    let lacks_data = match &parsed {
        Ok(ScriptLine::Create(node)) => node.data.is_missing(),
        Ok(_) => false,
        Err(err) => words.starts_with(&["set".into()]) && err.kind() == MissingRequiredArgument,
    };
    if lacks_data && comment.starts_with(|first: char| !first.is_whitespace()) {
        return Err("#text is read as a comment, so the value is missing; put it in single quotes, or a space after the #".into());
    }
    parsed.map(Some).map_err(|err| {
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
            MultiOp::create(path, node.data.read(max_bytes).await?, options)
        }
        ScriptLine::Set { node, data } => {
            let data = data.read(max_bytes).await?;
            MultiOp::set(path(&node)?, data, version(&node))
        }
        ScriptLine::Rm(node) => MultiOp::delete(path(&node)?, version(&node)),
        ScriptLine::Check(node) => MultiOp::check(path(&node)?, version(&node)),
    })
}
