//! `zk diff PATTERN`: compares the fields of the same nodes in several cells.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use serde_json::json;
use zkcells::tree::{self, Entry, ScanOptions, Source as _};
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_change::fields::{self, FieldValues};
use zkcells_change::plans::{Secrets, below_cell, one_line};
use zkcells_data::inspect::item::Item;

use super::DiffArgs;
use crate::change::targets::{cell_of, has_cell_wildcard};
use crate::context::{Context, Missing};
use crate::exit::Stop;
use crate::input::args::PathArgs;
use crate::input::location::{Location, servers_of};
use crate::input::read_ahead::ReadAhead;
use crate::input::target::{self, NodeTarget};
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
/// The most bytes of paths and distinct data that are compared.
const MAX_BYTES: usize = 1 << 30;

/// The nodes of all cells.
#[derive(Default)]
struct Fleet {
    /// The copies of each node, by its path below the cell.
    copies: BTreeMap<String, Vec<CellNode>>,
    /// The subtrees that could not be read.
    unread: Vec<String>,
    has_children: bool,
    bytes: usize,
}

/// A node in one cell.
struct CellNode {
    cell: String,
    data: Bytes,
}

impl Fleet {
    fn add(
        &mut self,
        context: &mut Context,
        missing: Missing,
        read: Result<Entry, Error>,
    ) -> Result<(), Error> {
        if let Some(err) = read.as_ref().err().filter(|err| err.kind() != ErrorKind::NoNode) {
            self.unread.push(err.path().into());
        }
        let Some(node) = context.check(missing, read) else { return Ok(()) };
        self.has_children |= node.stat.num_children > 0;
        let cell = cell_of(node.path.as_str());
        let copies = self.copies.entry(below_cell(&node.path, cell).into()).or_default();
        // Equal data is kept once. Other data is copied, because it may share its buffer with a whole reply.
        let data = match copies.iter().find(|other| other.data == node.data) {
            Some(other) => other.data.clone(),
            None => {
                self.bytes += node.data.len();
                Bytes::copy_from_slice(&node.data)
            }
        };
        self.bytes += node.path.as_str().len() + size_of::<CellNode>();
        copies.push(CellNode { cell: cell.into(), data });
        if self.bytes > MAX_BYTES {
            let why =
                format!("they have more than {} MiB; compare smaller subtrees", MAX_BYTES >> 20);
            return Err(Error::new("", "the matches", ErrorKind::TooLarge).with_detail(why));
        }
        Ok(())
    }

    async fn read_nodes(
        &mut self,
        context: &mut Context,
        targets: &[NodeTarget],
    ) -> Result<(), Stop> {
        let mut ahead =
            ReadAhead::new(context.conn.clone(), targets.iter().map(|it| it.path.clone()));
        for target in targets {
            let Some(reply) = ahead.next().await else { break };
            let read = reply.map(|node| Entry::new(target.path.clone(), node.data, node.stat));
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
        let mut scans_by_address = HashMap::new();
        let mut rounds: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for target in targets {
            let mut location = Location::nodes(context, vec![target.path.clone()]);
            location.exclude(excluded)?;
            let mut options = ScanOptions::default();
            options.excluded = location.scope().excluded.clone();
            let top = target.path.clone();
            // Only a node that may not be read lets the scan continue.
            let name_subtree = move |err: Error| match err.kind() {
                ErrorKind::NoAuth => err,
                _ => err.at(&top),
            };
            let entries = tree::scan(&*conn, &target.path, options);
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
                if !read.as_ref().is_ok_and(|node| node.stat.is_ephemeral()) {
                    self.add(context, Missing::Ignore, read)?;
                }
            }
        }
        self.copies
            .values_mut()
            .for_each(|copies| copies.sort_by(|one, other| one.cell.cmp(&other.cell)));
        Ok(())
    }

    /// Whether `cell` is known to lack the node `below`, whose `copies` are given.
    fn lacks(&self, cell: &str, below: &str, copies: &[CellNode]) -> bool {
        let may_have_it = || {
            let path = format!("/zk/{cell}{below}/");
            self.unread.iter().any(|top| {
                path.strip_prefix(top.as_str()).is_some_and(|rest| rest.starts_with('/'))
            })
        };
        !copies.iter().any(|copy| copy.cell == cell) && !may_have_it()
    }
}

/// Fails if an argument would have no effect with one pattern.
fn check_arguments(args: &DiffArgs) -> Result<(), Stop> {
    let why = if !has_cell_wildcard(&args.source) {
        "name two trees, or one pattern for several cells, such as '/zk/*/app/config'"
    } else if args.source.contains("**") {
        "** matches only one name; use -r for all descendants"
    } else if args.filter.has_aspects()
        || args.sides.source().is_set()
        || args.sides.target().is_set()
    {
        "one pattern compares only data, so it takes no options for ACLs, counters, versions or one side"
    } else if !args.filter.exclude.is_empty() && !args.filter.recursive.is_given {
        "with one pattern, --exclude needs -r"
    } else {
        return Ok(());
    };
    Err(Stop::Usage(Error::from(ErrorKind::BadArguments).with_detail(why)))
}

pub(super) async fn run(context: &mut Context, args: &DiffArgs) -> Result<(), Stop> {
    check_arguments(args)?;
    let text = &args.source;
    let is_recursive = args.filter.recursive.is_given;
    let nodes = PathArgs { force: false, paths: vec![text.clone()] };
    let (targets, failures) = target::resolve_all(context, &nodes).await;
    let mut fleet = Fleet::default();
    for err in failures {
        fleet.unread.push(err.path().into());
        context.report(err);
    }
    if is_recursive {
        fleet.read_trees(context, &targets, &args.filter.exclude).await?;
    } else {
        fleet.read_nodes(context, &targets).await?;
    }
    let pattern = target::pattern(target::trimmed(text))?;
    // With --server, as for a gateway, only the matches tell which cells there are.
    let mut cells: Vec<String> = if context.is_single_ensemble {
        targets.iter().map(|it| cell_of(it.path.as_str()).to_owned()).collect()
    } else {
        context.cells.listed().iter().map(ToString::to_string).collect()
    };
    cells.dedup();
    // The global cell holds other nodes than the sites do, so it never lacks one.
    cells.retain(|it| it != "global" && pattern.matches_name(1, it));
    let is_one_node = fleet.copies.len() == 1;
    let mut drifted = 0;
    for (below, copies) in &fleet.copies {
        let parent = below.rsplit_once('/').map(|(parent, _)| parent).filter(|_| is_recursive);
        let parents = parent.and_then(|parent| fleet.copies.get(parent));
        // A missing subtree is reported at its top only.
        let has_parent =
            |cell: &str| parents.is_none_or(|all| all.iter().any(|it| it.cell == cell));
        let missing =
            cells.iter().filter(|cell| fleet.lacks(cell, below, copies) && has_parent(cell));
        let missing: Vec<String> = missing.cloned().collect();
        let is_equal =
            copies.windows(2).all(|two| matches!(two, [one, other] if one.data == other.data));
        if is_recursive && !is_one_node && is_equal && missing.is_empty() {
            continue;
        }
        let fields = compare(below, copies, args.shown.secrets());
        let has_drifted = !missing.is_empty() || fields.iter().any(is_drift);
        if has_drifted {
            drifted += 1;
            context.count_difference();
        }
        context.out.item(|| item(below, &fields, &missing))?;
        if has_drifted
            || (!args.brief && (is_one_node || fields.iter().any(|it| it.values.len() > 1)))
        {
            context.out.line(format!(
                "{}: in {}",
                display_name(below),
                counted(copies.len(), "cell")
            ))?;
            print_fields(&mut context.out, &fields, &missing, args.brief)?;
        }
    }
    context.out.flush()?;
    if fleet.has_children && !is_recursive {
        print_message("children are not compared; add -r for those");
    }
    if fleet.copies.len() > 1 {
        print_message(format!(
            "{} compared, {drifted} with drift",
            counted(fleet.copies.len(), "path")
        ));
    }
    Ok(())
}

/// Compares the fields of the `copies` of the node `below`.
fn compare(below: &str, copies: &[CellNode], secrets: Secrets) -> Vec<FieldValues> {
    let fields = |copy: &CellNode| {
        // The decoder recognizes some formats by their paths.
        let path =
            ZkPath::new(format!("/zk/{}{below}", copy.cell)).unwrap_or_else(|_| ZkPath::root());
        (copy.cell.clone(), fields::fields_or_data(&path, &copy.data))
    };
    let mut fields = fields::compare(&copies.iter().map(fields).collect::<Vec<_>>());
    for FieldValues { name, values } in &mut fields {
        let values = values.iter_mut().flat_map(|(value, _)| value);
        values
            .filter(|value| secrets.hides(below, name, value))
            .for_each(|value| *value = "***".into());
    }
    fields
}

/// Whether `field` differs. If each of three or more cells has its own value, that is taken for the intention.
fn is_drift(field: &FieldValues) -> bool {
    let has_shared_value = field.values.iter().any(|(_, cells)| cells.len() > 1);
    field.values.len() == 2 || (field.values.len() > 2 && has_shared_value)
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

fn print_fields(
    out: &mut Output,
    fields: &[FieldValues],
    missing: &[String],
    is_brief: bool,
) -> Result<(), Stop> {
    if !missing.is_empty() {
        out.line(out.paint(Colour::Red, format!("! missing in {}", missing.join(" "))))?;
    }
    // Each row is whether it is an outlier, a field, a value, and cells.
    let mut rows = Vec::new();
    let shown =
        fields.iter().filter(|field| is_drift(field) || (!is_brief && field.values.len() > 1));
    for field in shown {
        let limit = if field.has_majority() || field.values.len() == MAX_VALUES + 1 {
            usize::MAX
        } else {
            MAX_VALUES
        };
        for (index, (value, cells)) in field.values.iter().take(limit).enumerate() {
            let is_outlier = index > 0 && field.has_majority();
            let name = if index == 0 { one_line(&field.name) } else { String::new() };
            let value = value.as_deref().map_or("(none)".into(), one_line);
            let cells = if is_outlier || cells.len() <= MAX_NAMED_CELLS {
                cells.join(" ")
            } else {
                counted(cells.len(), "cell")
            };
            rows.push((is_outlier, name, value, cells));
        }
        if field.values.len() > limit {
            rows.push((
                false,
                String::new(),
                "…".into(),
                format!("{} more values", field.values.len() - limit),
            ));
        }
    }
    let name_width = rows.iter().map(|row| row.1.chars().count()).max().unwrap_or(0);
    let value_width = rows.iter().map(|row| row.2.chars().count()).max().unwrap_or(0);
    for (is_outlier, name, value, cells) in rows {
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
