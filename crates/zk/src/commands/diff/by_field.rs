//! `zk diff PATTERN`: compares the fields of the same node in several cells.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use zkcells::{Error, ErrorKind};
use zkcells_change::fields::{self, FieldValues};
use zkcells_change::plans::{below_cell, is_secret, one_line};
use zkcells_data::inspect::item::Item;

use crate::change::targets::{cell_of, has_cell_wildcard};
use crate::context::Context;
use crate::exit::Stop;
use crate::input::args::PathArgs;
use crate::input::read_ahead::ReadAhead;
use crate::input::target;
use crate::term::describe::counted;
use crate::term::names::display_name;
use crate::term::output::{Colour, Output, print_message};

/// The most cells that a line names, unless they are outliers.
const MAX_NAMED_CELLS: usize = 6;
/// The most values that are shown for a field without a majority.
const MAX_VALUES: usize = 3;

/// The fields of one node, with the name of each cell that has it.
type Copies = Vec<(String, Vec<(String, String)>)>;

pub(super) async fn run(context: &mut Context, text: &str, is_brief: bool) -> Result<(), Stop> {
    let nodes = PathArgs { force: false, paths: vec![text.into()] };
    if !has_cell_wildcard(text) {
        let why = "name two trees, or one pattern for several cells, such as '/zk/*/app/config'";
        return Err(Stop::Usage(Error::from(ErrorKind::BadArguments).with_detail(why)));
    }
    let (targets, failures) = target::resolve_all(context, &nodes).await;
    let mut unread: BTreeSet<String> =
        failures.iter().map(|err| cell_of(err.path()).into()).collect();
    failures.into_iter().for_each(|err| context.report(err));
    let mut ahead = ReadAhead::new(context.conn.clone(), targets.iter().map(|it| it.path.clone()));
    let mut by_path: BTreeMap<&str, Copies> = BTreeMap::new();
    let mut has_children = false;
    for target in &targets {
        let Some(reply) = ahead.next().await else { break };
        let cell = cell_of(target.path.as_str());
        let Some(node) = context.check(target.missing, reply) else {
            unread.insert(cell.into());
            continue;
        };
        has_children |= node.stat.num_children > 0;
        let fields = fields::fields_or_data(&target.path, &node.data);
        by_path.entry(below_cell(&target.path, cell)).or_default().push((cell.into(), fields));
    }
    let pattern = target::pattern(target::trimmed(text))?;
    // With --server, as for a gateway, only the matches tell which cells there are.
    let listed = context
        .cells
        .listed()
        .into_iter()
        .filter(|_| !context.is_single_ensemble)
        .map(|cell| cell.to_string());
    // The global cell holds other nodes than the sites do, so it never lacks one.
    let cells: Vec<_> = listed
        .filter(|it| it != "global" && pattern.matches_name(1, it) && !unread.contains(it))
        .collect();
    let mut odd_nodes = 0;
    for (below, copies) in &by_path {
        let is_missing = |cell: &&String| !copies.iter().any(|(name, _)| name == *cell);
        let missing: Vec<String> = cells.iter().filter(is_missing).cloned().collect();
        let mut fields = fields::compare(copies);
        for field in &mut fields {
            let name = format!("{below} {}", field.name);
            let secrets = field
                .values
                .iter_mut()
                .flat_map(|(value, _)| value)
                .filter(|value| is_secret(&name, value));
            secrets.for_each(|value| *value = "***".into());
        }
        let is_odd = !missing.is_empty() || fields.iter().any(has_outliers);
        if is_odd {
            odd_nodes += 1;
            context.count_difference();
        }
        context.out.item(|| item(below, &fields, &missing))?;
        if is_odd
            || (!is_brief && (by_path.len() == 1 || fields.iter().any(|it| it.values.len() > 1)))
        {
            context.out.line(format!(
                "{}: in {}",
                display_name(below),
                counted(copies.len(), "cell")
            ))?;
            print_fields(&mut context.out, &fields, &missing, is_brief)?;
        }
    }
    context.out.flush()?;
    if has_children {
        print_message(format!(
            "children are not compared; for those, use '{}/*'",
            target::trimmed(text)
        ));
    }
    if by_path.len() > 1 {
        print_message(format!(
            "{} compared, {odd_nodes} with outliers",
            counted(by_path.len(), "path")
        ));
    }
    Ok(())
}

fn has_outliers(field: &FieldValues) -> bool {
    field.has_majority() && field.values.len() > 1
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
        fields.iter().filter(|field| has_outliers(field) || (!is_brief && field.values.len() > 1));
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
