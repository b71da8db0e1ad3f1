//! `zk diff PATTERN`: compares the fields of the same nodes in several cells.
//!
//! A node has *drift* if a field differs between cells, or if a cell lacks the node. If most cells agree on a field,
//! the others are *outliers*.

use std::collections::{BTreeMap, HashMap};

use futures::stream::{self, StreamExt as _};
use serde_json::json;
use zkcells::internal::if_exists;
use zkcells::tree::{Entry, ScanOptions, scan};
use zkcells::{Cells, Conn, ConnExt as _, Error, ErrorKind, Node, ZkPath};
use zkcells_change::drift::{Comparison, Extent};
use zkcells_change::fields::FieldValues;
use zkcells_change::plans::{Secrets, one_line, one_line_of};
use zkcells_data::inspect::item::Item;
use zkcells_data::sources::Source as _;

use super::DiffArgs;
use crate::change::targets::has_cell_wildcard;
use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::data_reader::DataReader;
use crate::input::location::{Location, servers_of};
use crate::input::target::{self, NodeTarget, PathArgs};
use crate::term::describe::counted;
use crate::term::names::display_name;
use crate::term::output::{Colour, Output, print_message};
use crate::term::progress::Progress;

/// The most cells that a line names, unless they are outliers.
const MAX_NAMED_CELLS: usize = 6;
/// The most values that are shown for a field without a majority.
const MAX_VALUES: usize = 3;
/// How many subtrees are read at the same time.
const MAX_CONCURRENT_TREES: usize = 256;
/// How many of them may share a session, in which their requests wait for each other.
const MAX_TREES_OF_SESSION: usize = 8;
/// How many ACLs of single nodes are read at the same time. Each holds the data of its node meanwhile.
const MAX_CONCURRENT_ACLS: usize = 256;
/// The most bytes of paths and distinct data that are compared.
const MAX_BYTES: usize = 1 << 30;

/// The nodes of all cells.
struct Fleet {
    comparison: Comparison,
    has_children: bool,
}

impl Fleet {
    fn add(
        &mut self,
        context: &mut Context,
        missing: Missing,
        read: Result<Entry, Error>,
    ) -> Result<(), Error> {
        let node = match read {
            Ok(node) => node,
            Err(err) => {
                if err.kind() != ErrorKind::NoNode {
                    self.comparison.add_unread(err.path())?;
                }
                context.report_subtree(missing, err);
                return Ok(());
            }
        };
        context.count_success();
        self.has_children |= node.stat.num_children > 0;
        self.comparison.add(&node)
    }

    async fn read_nodes(
        &mut self,
        context: &mut Context,
        targets: &[NodeTarget],
    ) -> Result<(), Stop> {
        let conn = context.conn.clone();
        let paths: Vec<_> = targets.iter().map(|it| it.path.clone()).collect();
        let ahead = DataReader::new(conn.clone(), paths.clone());
        let replies =
            stream::unfold(ahead, |mut ahead| async move { Some((ahead.next().await?, ahead)) });
        let reads = replies
            .zip(stream::iter(paths))
            .map(|(reply, path)| with_acl(&*conn, path, reply))
            .buffered(MAX_CONCURRENT_ACLS);
        let mut reads = std::pin::pin!(reads);
        for target in targets {
            let Some(read) = reads.next().await else { break };
            self.add(context, target.missing, read.map_err(|err| err.at(&target.path)))?;
        }
        Ok(())
    }

    async fn read_trees(
        &mut self,
        context: &mut Context,
        targets: &[NodeTarget],
        excluded: &[String],
    ) -> Result<(), Stop> {
        let conn = context.conn.clone();
        // The scans run in rounds, each with at most `MAX_TREES_OF_SESSION` scans for the same servers.
        let mut scans_by_address = HashMap::new();
        let mut rounds: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for target in targets {
            let mut location = Location::nodes(context, vec![target.path.clone()]);
            location.exclude(context.namespace(), std::slice::from_ref(&target.path), excluded)?;
            let mut options = ScanOptions::default().including_acls();
            options.excluded = location.scope().excluded.clone();
            let top = target.path.clone();
            // The scan continues after `NoAuth`. Any other error ends it, and so counts for the whole subtree.
            let name_subtree = move |err: Error| match err.kind() {
                ErrorKind::NoAuth => err,
                _ => err.at(&top),
            };
            let entries = scan(conn.clone(), &target.path, options);
            let earlier = scans_by_address.entry(servers_of(context, &target.path)).or_insert(0);
            let scan = entries.map(move |read| read.map_err(&name_subtree)).boxed();
            rounds.entry(*earlier / MAX_TREES_OF_SESSION).or_default().push(scan);
            *earlier += 1;
        }
        let progress = Progress::new("nodes read");
        for scans in rounds.into_values() {
            let mut entries = stream::iter(scans).flatten_unordered(MAX_CONCURRENT_TREES);
            while let Some(read) = entries.next().await {
                progress.add(1);
                self.add(context, Missing::Ignore, read)?;
            }
        }
        Ok(())
    }
}

/// Returns the node in `reply` with its ACL.
async fn with_acl(
    conn: &dyn Conn,
    path: ZkPath,
    reply: Result<Node, Error>,
) -> Result<Entry, Error> {
    let node = reply?;
    let (acl, _) = conn.acl(&path).await?;
    Ok(Entry::new(path, node.data, node.stat).with_acl(acl))
}

/// Fails if an argument would have no effect with one pattern.
fn check_arguments(context: &Context, args: &DiffArgs) -> Result<(), Stop> {
    let why = if !has_cell_wildcard(context.namespace(), &args.source) {
        "name two trees, one backup, or one pattern for several cells, such as '/zk/*/app/config'"
    } else if args.filter.has_aspects()
        || args.sides.source().is_set()
        || args.sides.target().is_set()
    {
        "one pattern takes no options for ACLs, counters, versions or one side; --ignore '(acl)' leaves out ACLs"
    } else if !args.filter.exclude.is_empty() && !args.filter.recursive.is_given {
        "with one pattern, --exclude needs -r"
    } else {
        return Ok(());
    };
    Err(Stop::usage("", why))
}

pub(super) async fn run(context: &mut Context, args: &DiffArgs) -> Result<(), Stop> {
    check_arguments(context, args)?;
    let text = &args.source;
    let pattern = target::pattern(target::trimmed(text))?;
    let is_recursive = args.filter.recursive.is_given;
    let nodes = PathArgs { force: false, paths: vec![text.clone()] };
    let (targets, failures) = target::resolve_all(context, &nodes).await;
    let extent = if is_recursive { Extent::Subtrees } else { Extent::Matches };
    let mut fleet = Fleet { comparison: Comparison::new(extent, MAX_BYTES), has_children: false };
    for err in failures {
        if err.kind() == ErrorKind::NoNode {
            // A missing name is drift, even in the global cell or in all cells.
            context.count_difference();
            context.print(err);
            continue;
        }
        fleet.comparison.add_unread(err.path())?;
        context.report_subtree(Missing::Report, err);
    }
    if is_recursive {
        fleet.read_trees(context, &targets, &args.filter.exclude).await?;
    } else {
        fleet.read_nodes(context, &targets).await?;
    }
    // With --server, as for a gateway, the configuration does not list the cells.
    let listed: Vec<String> = if context.is_single_ensemble {
        if_exists(context.conn.children(Cells::PREFIX).await)?.unwrap_or_default().names
    } else {
        context.cells.listed().iter().map(ToString::to_string).collect()
    };
    let cells = pattern.without_repeated_cell(&*context.conn).await.cells(listed);
    let paths = fleet.comparison.path_count();
    let is_one_node = paths == 1;
    let mut drifted = 0;
    let mut nodes = Vec::new();
    let mut is_compared = false;
    for node in fleet.comparison.nodes(&cells) {
        is_compared |= node.cells().len() > 1 || !node.missing.is_empty();
        let is_same_everywhere = node.is_equal() && node.missing.is_empty();
        if !is_recursive || is_one_node || !is_same_everywhere {
            nodes.push(node);
        }
    }
    let rules: Vec<_> = nodes.iter().map(|node| node.secrets(args.shown.secrets())).collect();
    if rules.contains(&Secrets::AllMasked) {
        print_message("data that may be private is masked; --show-secrets prints it");
    }
    for (node, secrets) in nodes.iter().zip(rules) {
        let below = node.below;
        let missing = &node.missing;
        let fields = node.unpacked_fields(&args.ignore, secrets)?;
        let has_drifted = !missing.is_empty() || fields.iter().any(FieldValues::is_drift);
        if has_drifted {
            drifted += 1;
            context.count_difference();
        }
        context.out.item(|| item(below, &fields, missing))?;
        if has_drifted || (!args.brief && is_one_node) {
            context.out.line(format!(
                "{}: in {}",
                display_name(below),
                counted(node.cells().len(), "cell")
            ))?;
            print_fields(&mut context.out, &fields, missing, args.brief)?;
        }
    }
    context.out.flush()?;
    if fleet.has_children && !is_recursive {
        print_message("children are not compared; add -r to compare them");
    }
    if paths > 1 && !is_compared {
        print_message("nothing to compare: no node exists in two cells");
    } else if paths > 1 {
        print_message(format!("{} compared, {drifted} with drift", counted(paths, "path")));
    }
    Ok(())
}

fn item(below: &str, fields: &[FieldValues], missing: &[String]) -> Item {
    let field = |field: &FieldValues| {
        let values = field.values.iter().enumerate().map(|(index, (value, cells))| {
            json!({ "value": value, "cells": cells, "outlier": index > 0 && field.has_majority() })
        });
        json!({ "name": field.name, "values": values.collect::<Vec<_>>() })
    };
    let fields: Vec<_> = fields.iter().map(field).collect();
    Item::default().with("path", below).with("missing", missing).with("fields", fields)
}

/// One value of a field, and the cells that have it.
#[derive(Default)]
struct Row {
    is_outlier: bool,
    /// The name of the field, in its first row only.
    name: String,
    value: String,
    cells: String,
}

fn drift_rows(fields: &[FieldValues]) -> Vec<Row> {
    let mut rows = Vec::new();
    for field in fields.iter().filter(|field| field.is_drift()) {
        // Hiding a single value would save no row.
        let limit = if field.has_majority() || field.values.len() == MAX_VALUES + 1 {
            usize::MAX
        } else {
            MAX_VALUES
        };
        for (index, (_, cells)) in field.values.iter().take(limit).enumerate() {
            let is_outlier = index > 0 && field.has_majority();
            let name = if index == 0 { one_line(&field.name) } else { String::new() };
            let value = one_line_of(field, index).unwrap_or("(none)".into());
            let cells = if is_outlier || cells.len() <= MAX_NAMED_CELLS {
                cells.join(" ")
            } else {
                counted(cells.len(), "cell")
            };
            rows.push(Row { is_outlier, name, value, cells });
        }
        if field.values.len() > limit {
            let cells = format!("{} more values", field.values.len() - limit);
            rows.push(Row { value: "…".into(), cells, ..Row::default() });
        }
    }
    rows
}

fn print_fields(
    out: &mut Output,
    fields: &[FieldValues],
    missing: &[String],
    is_brief: bool,
) -> Result<(), Stop> {
    if !missing.is_empty() {
        out.line(out.paint(Colour::Red, format!("! missing in {}", missing.join(" "))))?;
    }
    let rows = drift_rows(fields);
    let name_width = rows.iter().map(|row| row.name.chars().count()).max().unwrap_or(0);
    let value_width = rows.iter().map(|row| row.value.chars().count()).max().unwrap_or(0);
    for Row { is_outlier, name, value, cells } in rows {
        let line = format!("{name:name_width$}  {value:value_width$}  {cells}");
        out.line(if is_outlier {
            out.paint(Colour::Red, format!("! {line}"))
        } else {
            format!("  {line}")
        })?;
    }
    match fields.iter().filter(|field| field.values.len() == 1).count() {
        equal if equal > 0 && !is_brief => {
            out.line(format!("  {} equal in all", counted(equal, "field")))
        }
        _ => Ok(()),
    }
}
