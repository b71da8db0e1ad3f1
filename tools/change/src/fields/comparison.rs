//! Lists the fields of a node, and compares them across cells.

use std::collections::HashMap;

use zkcells::ZkPath;
use zkcells_data::decode::Decoded;
use zkcells_text::Mark;
use zkcells_text::json::compact;

use super::json::{elements, entries, text_of};
use super::lines;
use super::name::{FieldName, MAX_DEPTH, MAX_NAME_BYTES};

/// Returns the names and values of the fields of a JSON object, or of lines of the form `KEY=VALUE`.
///
/// The fields of nested objects are listed in their place. An array is one value. A repeated name gets a number, as in
/// `host (2)`, and all comment lines are the field `(comments)`. Returns `None` for other data, if the names would take
/// more than 16 MiB, or if a top-level key has an unpaired surrogate.
pub fn fields_of(data: &[u8]) -> Option<Vec<(String, String)>> {
    let text = text_of(data).ok()?;
    let Some(members) = entries(&text) else {
        return Some(with_comments(with_repeats_numbered(lines::fields(&text)?), &text));
    };
    let mut fields = Vec::new();
    let mut budget = MAX_NAME_BYTES;
    add_fields(&FieldName::default(), members, &mut fields, &mut budget)?;
    Some(fields)
}

/// Like [`fields_of`], for a single `KEY=VALUE` line. It could be any text, so it counts only if `names` has its key.
pub(crate) fn fields_of_named_line(
    data: &[u8],
    names: &[FieldName],
) -> Option<Vec<(String, String)>> {
    let text = zkcells_text::decode(data).ok().filter(|_| !names.is_empty())?;
    let line =
        lines::parse(&text).ok().filter(|it| it.len() == 1 && lines::are_fields(it))?.pop()?;
    let is_named = names.iter().any(|name| name.contains(&line.key));
    is_named.then(|| with_comments(vec![(line.key, line.value)], &text))
}

fn with_comments(mut fields: Vec<(String, String)>, text: &str) -> Vec<(String, String)> {
    let lines: Vec<_> = lines::comments(text).collect();
    if !lines.is_empty() {
        fields.push(("(comments)".into(), lines.join("\n")));
    }
    fields
}

fn with_repeats_numbered<V>(mut fields: Vec<(String, V)>) -> Vec<(String, V)> {
    let mut counts: HashMap<String, usize> = HashMap::new();
    for (name, _) in &mut fields {
        let count = counts.entry(name.clone()).or_default();
        *count += 1;
        if *count > 1 {
            *name = format!("{name} ({count})");
        }
    }
    fields
}

/// Returns `None` if the names take more bytes than are left in `budget`.
fn add_fields(
    name: &FieldName,
    members: Vec<(String, &str)>,
    fields: &mut Vec<(String, String)>,
    budget: &mut usize,
) -> Option<()> {
    for (key, value) in with_repeats_numbered(members) {
        let name = name.child_within(&key, budget)?;
        match entries(value).filter(|nested| !nested.is_empty() && name.keys.len() < MAX_DEPTH) {
            Some(nested) => add_fields(&name, nested, fields, budget)?,
            None => fields.push((name.to_string(), compact(value))),
        }
    }
    Some(())
}

/// Returns the elements of `value` if it is a JSON array, or else its lines, or else its parts between commas.
pub(crate) fn list_items(value: &str) -> Vec<&str> {
    let separator = if value.trim_end().contains('\n') { '\n' } else { ',' };
    elements(value).unwrap_or_else(|| value.split(separator).collect())
}

/// The name of the only field of data that has no fields.
pub const WHOLE_DATA: &str = "(data)";

/// One field in several cells.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldValues {
    /// The name of the field.
    pub name: String,
    /// Each value with its cells, the most common first. `None` stands for a missing field.
    pub values: Vec<(Option<String>, Vec<String>)>,
}

impl FieldValues {
    /// Whether more than half of the cells agree, so that the others are outliers.
    pub fn has_majority(&self) -> bool {
        let total: usize = self.values.iter().map(|(_, cells)| cells.len()).sum();
        self.values.first().is_some_and(|(_, cells)| cells.len() * 2 > total)
    }

    /// Whether the field differs between cells.
    pub fn is_drift(&self) -> bool {
        self.values.len() > 1
    }
}

/// Returns the fields of the node `path` as [`fields_of`] does, or else its decoded data as the field [`WHOLE_DATA`].
pub fn fields_or_data(path: &ZkPath, data: &[u8]) -> Vec<(String, String)> {
    let decoded = Decoded::new(path, data);
    fields_of(&decoded.content).unwrap_or_else(|| vec![(WHOLE_DATA.into(), whole_text(&decoded))])
}

/// Returns the content of `decoded`, with escapes if it is binary. Unlike a hex dump, it is never cut.
pub(crate) fn whole_text(decoded: &Decoded<'_>) -> String {
    let is_wide = zkcells_text::split_mark(&decoded.content).0 == Some(Mark::Utf16);
    // As escapes, a password in UTF-16 would not be masked.
    let wide = || is_wide.then(|| zkcells_text::decode(&decoded.content).ok()).flatten();
    let text = decoded.as_str().map(String::from).or_else(|| Some(wide()?.into_owned()));
    text.unwrap_or_else(|| decoded.content.escape_ascii().to_string())
}

/// Compares the fields of one node in several cells, which are given by name. Fields keep their order.
pub fn compare(cells: &[(String, Vec<(String, String)>)]) -> Vec<FieldValues> {
    let mut names = Vec::new();
    let mut by_name: HashMap<&str, HashMap<&str, &str>> = HashMap::new();
    for (cell, fields) in cells {
        for (name, value) in fields {
            let values = by_name.entry(name).or_default();
            if values.is_empty() {
                names.push(name);
            }
            values.insert(cell, value);
        }
    }
    let row = |name: &String| {
        let mut values: Vec<(Option<String>, Vec<String>)> = Vec::new();
        for (cell, _) in cells {
            let value =
                by_name.get(name.as_str()).and_then(|values| values.get(cell.as_str())).copied();
            match values.iter_mut().find(|(known, _)| known.as_deref() == value) {
                Some((_, cells)) => cells.push(cell.clone()),
                None => values.push((value.map(String::from), vec![cell.clone()])),
            }
        }
        // Among equally common values, "missing" comes first, so that it still shows in a shortened list. Two cells
        // keep their order, because they may stand for the old and the new data.
        let is_pair = cells.len() == 2;
        values.sort_by_key(|(value, cells)| {
            (std::cmp::Reverse(cells.len()), !is_pair && value.is_some())
        });
        FieldValues { name: name.clone(), values }
    };
    names.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_object_differs_from_one_with_all_its_fields() {
        assert_ne!(
            fields_of(br#"{"db":{"a":1},"db":{"b":2}}"#),
            fields_of(br#"{"db":{"a":1,"b":2}}"#)
        );
    }
}
