//! Describes the plan of a rollout as text. Equal changes in different cells are one group.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use similar::{DiffTag, TextDiff};
use zkcells::{Acl, MultiOp, Result, ZkPath};
use zkcells_data::decode::{self, Decoded};
use zkcells_wire::quota::{Fields, LIMITS_NODE};

use crate::fields::{FieldValues, compare, fields_of};
use crate::rollout::{Edit, Page, Plan, key_of};

/// The most lines that describe one change.
const MAX_LINES: usize = 20;
/// The most characters of one value.
const MAX_VALUE_CHARS: usize = 100;
/// How many characters of a long value are shown before its first difference.
const CONTEXT_CHARS: usize = 20;
/// Values are masked if they, their field or their path have one of these words.
const SECRET_WORDS: [&str; 5] = ["password", "passwd", "secret", "token", "credential"];

/// Whether values that may be secrets are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrets {
    /// They print as `***`.
    Masked,
    /// They print like other values.
    Shown,
}

impl Secrets {
    /// Whether `value` is masked, judging by the words in the value, in its `field` and in its node's `path`.
    pub fn hides(self, path: &str, field: &str, value: &str) -> bool {
        let has_secret_word = |text: &str| {
            let text = text.to_lowercase();
            SECRET_WORDS.iter().any(|word| text.contains(word))
        };
        self == Secrets::Masked && [path, field, value].into_iter().any(has_secret_word)
    }

    /// Returns the entries of `acl`. Password hashes are secrets.
    pub fn acl_entries(self, acl: &[Acl]) -> Vec<String> {
        let entry = |entry: &Acl| match entry.id.split_once(':') {
            Some((user, _)) if entry.scheme == "digest" && self == Secrets::Masked => {
                format!("digest:{user}:***:{}", entry.perms.to_string().replace('-', ""))
            }
            _ => entry.notation(),
        };
        acl.iter().map(|it| decode::escaped(&entry(it))).collect()
    }

    /// Returns `value` in one line, or `***`. It is shown beside `other`, which may be empty.
    fn value_text(self, path: &ZkPath, field: &str, value: &str, other: &str) -> String {
        if self.hides(path.as_str(), field, value) && !value.is_empty() {
            "***".into()
        } else {
            one_line_beside(value, other)
        }
    }
}

/// The same change to the same node in one or more cells.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The [name](Edit::name) of the edits.
    pub action: &'static str,
    /// The path below the cell, or the whole path outside of cells.
    pub path: String,
    /// The cells, in the order of the plan.
    pub cells: Vec<String>,
    /// What changes, such as `pool: 10 -> 20`. The lines have no control characters.
    pub details: Vec<String>,
}

/// Returns the part of `path` after the name of `cell`.
pub fn below_cell<'a>(path: &'a ZkPath, cell: &str) -> &'a str {
    let below = path.as_str().strip_prefix("/zk/").and_then(|rest| rest.strip_prefix(cell));
    below.filter(|_| !cell.is_empty()).unwrap_or(path.as_str())
}

/// Returns the groups of the edits of `plan` that `is_shown` accepts, in parts. The groups of one node are next to each other.
///
/// Each part has one [page](Page) of each cell, so a large plan may repeat a group. For errors, see
/// [`Edits`](crate::rollout::Edits).
pub fn groups<'a>(
    plan: &'a Plan,
    is_shown: &'a dyn Fn(&Edit) -> bool,
    secrets: Secrets,
) -> impl Iterator<Item = Result<Vec<Group>>> {
    let mut cells: Vec<_> = plan.cells().iter().map(|it| (&it.cell, it.edits.pages())).collect();
    std::iter::from_fn(move || {
        let pages = cells.iter_mut().filter_map(|(cell, pages)| Some((*cell, pages.next()?)));
        let mut pages = pages.peekable();
        pages.peek()?;
        Some(groups_of(pages, is_shown, secrets))
    })
}

fn groups_of<'a>(
    pages: impl Iterator<Item = (&'a String, Result<Page>)>,
    is_shown: &dyn Fn(&Edit) -> bool,
    secrets: Secrets,
) -> Result<Vec<Group>> {
    let mut nodes: Vec<Vec<(Vec<Line>, Group)>> = Vec::new();
    let mut positions = HashMap::new();
    for (cell, page) in pages {
        for edit in page?.edits.iter().filter(|edit| is_shown(edit)) {
            let path = below_cell(edit.path(), cell);
            let key = (edit.name(), edit.is_later_acl(), path.to_owned());
            let position = *positions.entry(key).or_insert(nodes.len());
            if position == nodes.len() {
                nodes.push(Vec::new());
            }
            let Some(groups) = nodes.get_mut(position) else { continue };
            let lines = lines(edit, secrets);
            match groups
                .iter_mut()
                .find(|(known, group)| *known == lines && group.cells.last() != Some(cell))
            {
                Some((_, group)) => group.cells.push(cell.clone()),
                None => {
                    let cells = vec![cell.clone()];
                    let group = Group {
                        action: edit.name(),
                        path: path.into(),
                        cells,
                        details: shown(&lines),
                    };
                    groups.push((lines, group));
                }
            }
        }
    }
    Ok(nodes.into_iter().flatten().map(|(_, group)| group).collect())
}

/// A line of the description of an edit.
#[derive(PartialEq)]
struct Line {
    text: String,
    /// A hash of the values, which distinguishes lines that are cut or masked.
    values: u64,
}

impl Line {
    fn new(text: String, values: impl Hash) -> Self {
        Line { text, values: key_of(values) }
    }
}

/// Returns the lines that show what `edit` changes in its node.
pub fn details(edit: &Edit, secrets: Secrets) -> Vec<String> {
    shown(&lines(edit, secrets))
}

fn shown(lines: &[Line]) -> Vec<String> {
    let more = lines.len().checked_sub(MAX_LINES).filter(|more| *more > 0);
    let texts = lines.iter().take(MAX_LINES).map(|line| line.text.clone());
    texts.chain(more.map(|more| format!("and {more} more lines"))).collect()
}

fn lines(edit: &Edit, secrets: Secrets) -> Vec<Line> {
    let acl_text = |acl: &[Acl]| secrets.acl_entries(acl).join(",");
    let is_quota = edit.path().name() == LIMITS_NODE;
    match edit {
        Edit::Create(node) if is_quota => limit_changes(b"", &node.data),
        Edit::Set { before, data } if is_quota => limit_changes(&before.data, data),
        Edit::Delete(node) if is_quota => limit_changes(&node.data, b""),
        Edit::Set { before, data } => data_changes(&before.path, &before.data, data, secrets),
        Edit::SetAcl { before, acl } => {
            vec![Line::new(
                format!("{} -> {}", acl_text(&before.acl), acl_text(acl)),
                (&before.acl, acl),
            )]
        }
        Edit::Create(node) => {
            let mut lines = Vec::new();
            if !node.data.is_empty() {
                lines.push(value_line(&node.path, &node.data, secrets));
            }
            if !node.acl.is_empty() && node.acl != Acl::open() {
                lines.push(Line::new(format!("ACL {}", acl_text(&node.acl)), &node.acl));
            }
            lines
        }
        Edit::RaiseCounter { to, .. } => vec![Line::new(format!("next sequence number {to}"), ())],
        Edit::RaiseVersion(node) => vec![Line::new(format!("version {}", node.stat.version), ())],
        Edit::Delete(node) if node.stat.is_ephemeral() => {
            vec![Line::new("ephemeral: its owner is still running".into(), ())]
        }
        Edit::DeleteAll { .. } => {
            vec![Line::new(format!("with all its descendants (now {})", edit.descendants()), ())]
        }
        Edit::Blind(MultiOp::Create { path, data, .. } | MultiOp::Set { path, data, .. }) => {
            vec![value_line(path, data, secrets)]
        }
        Edit::Delete(_) | Edit::Blind(_) => Vec::new(),
    }
}

/// Returns a line for each limit that differs between the quotas `old` and `new`.
fn limit_changes(old: &[u8], new: &[u8]) -> Vec<Line> {
    let limits = [
        ("count", "warn nodes"),
        ("countHardLimit", "max nodes"),
        ("bytes", "warn bytes"),
        ("byteHardLimit", "max bytes"),
    ];
    let quotas = [old, new].map(Fields::parse);
    let line = |(field, name)| {
        let text = |quota: &Fields| quota.get(field).map_or("(none)".into(), |it| it.to_string());
        let [old, new] = quotas.each_ref().map(text);
        (old != new).then(|| Line::new(format!("{name}: {old} -> {new}"), ()))
    };
    limits.into_iter().filter_map(line).collect()
}

fn value_line(path: &ZkPath, data: &[u8], secrets: Secrets) -> Line {
    let decoded = Decoded::new(path, data);
    let text = decoded.as_str().map_or_else(|| decoded.line(MAX_VALUE_CHARS), String::from);
    Line::new(secrets.value_text(path, "", text.trim_end(), ""), data)
}

/// Returns all lines that show how the data `old` of the node `path` differs from `new`.
pub fn differences(path: &ZkPath, old: &[u8], new: &[u8], secrets: Secrets) -> Vec<String> {
    data_changes(path, old, new, secrets).into_iter().map(|line| line.text).collect()
}

fn data_changes(path: &ZkPath, old: &[u8], new: &[u8], secrets: Secrets) -> Vec<Line> {
    let mut lines = Vec::new();
    if let (Some(old), Some(new)) = (fields_of(old), fields_of(new)) {
        for field in compare(&[("old".into(), old), ("new".into(), new)]) {
            let text = |value: &Option<String>, other: &Option<String>| {
                let other = other.as_deref().unwrap_or_default();
                let text = |value| secrets.value_text(path, &field.name, value, other);
                value.as_deref().map_or("(none)".into(), text)
            };
            if let [(old, _), (new, _)] = &field.values[..] {
                let line =
                    format!("{}: {} -> {}", one_line(&field.name), text(old, new), text(new, old));
                lines.push(Line::new(line, (&field.name, old, new)));
            }
        }
    } else {
        let [old, new] = [old, new].map(|data| Decoded::new(path, data).text());
        let text = |value: &str, other: &str| secrets.value_text(path, "", value, other);
        if old.lines().count() <= 1 && new.lines().count() <= 1 && old != new {
            let line = format!("{} -> {}", text(&old, &new), text(&new, &old));
            return vec![Line::new(line, (&old, &new))];
        }
        let diff = TextDiff::configure().timeout(Duration::from_millis(200)).diff_lines(&old, &new);
        for op in diff.ops().iter().filter(|op| op.tag() != DiffTag::Equal) {
            let removed = diff.old_slices().get(op.old_range()).unwrap_or_default();
            let added = diff.new_slices().get(op.new_range()).unwrap_or_default();
            for (sign, side, other_side) in [('-', removed, added), ('+', added, removed)] {
                for (index, line) in side.iter().enumerate() {
                    let other = other_side.get(index).map_or("", |it| it.trim_end());
                    lines.push(Line::new(format!("{sign} {}", text(line.trim_end(), other)), line));
                }
            }
        }
    }
    if lines.is_empty() {
        lines.push(Line::new(
            if old == new { "the same data" } else { "only the layout changes" }.into(),
            (),
        ));
    }
    lines
}

/// Returns the value of `field` at `index` as [`one_line`] does, or `None` if the field is missing there.
///
/// A long value is shown where it differs from the most common other value.
pub fn one_line_of(field: &FieldValues, index: usize) -> Option<String> {
    let value = |index: usize| field.values.get(index)?.0.as_deref();
    let mut others = (0..field.values.len()).filter(|other| *other != index);
    let other = others.find_map(value).unwrap_or_default();
    value(index).map(|text| one_line_beside(text, other))
}

/// Like [`one_line`], but skips the start of `text` if its first difference from `other` would be cut off.
fn one_line_beside(text: &str, other: &str) -> String {
    let common = text.chars().zip(other.chars()).take_while(|(one, other)| one == other).count();
    let is_cut = text.chars().nth(MAX_VALUE_CHARS).is_some();
    if !is_cut || common + CONTEXT_CHARS <= MAX_VALUE_CHARS {
        return one_line(text);
    }
    let rest: String = text.chars().skip(common - CONTEXT_CHARS).collect();
    format!("…{}", one_line(&rest))
}

/// Returns the start of `text` without control characters.
pub fn one_line(text: &str) -> String {
    let start: String = text.chars().take(MAX_VALUE_CHARS).collect();
    let end = if start.len() < text.len() { "…" } else { "" };
    if text.is_empty() {
        "(empty)".into()
    } else {
        decode::escaped(&start).replace('\n', "\\n") + end
    }
}

#[cfg(test)]
mod tests {
    use zkcells::Stat;
    use zkcells::internal::tree::Entry;

    use super::*;

    fn set(path: &str, old: &'static str, new: &'static str) -> Edit {
        let before = Entry::new(ZkPath::new(path).unwrap(), old.into(), Stat::default());
        Edit::Set { before, data: new.into() }
    }

    #[test]
    fn plans_show_no_secrets() {
        for edit in [
            set("/a", r#"{"db": {"Password": "canary"}}"#, "{}"),
            set("/a", r#"{"users": [{"password": "canary"}]}"#, r#"{"users": []}"#),
            set("/a", "host: db\npassword: canary\n", ""),
            set("/db_password", "canary", "other"),
            set("/app/secrets/db", "canary", "other"),
        ] {
            let text = details(&edit, Secrets::Masked).join("\n");
            assert!(details(&edit, Secrets::Shown).join("\n").contains("canary"));
            assert!(text.contains("***") && !text.contains("canary"), "{text}");
        }
    }

    #[test]
    fn a_plan_shows_each_of_repeated_keys() {
        let lines = |old, new| details(&set("/a", old, new), Secrets::Shown);
        assert_eq!(lines("host=a\nhost=z", "host=b\nhost=z"), ["host: a -> b"]);
        assert_eq!(lines(r#"{"a":1,"a":2}"#, r#"{"a":1,"a":3}"#), ["a (2): 2 -> 3"]);
    }

    #[test]
    fn long_values_are_shown_where_they_differ() {
        let start = "é".repeat(2 * MAX_VALUE_CHARS);
        let path = ZkPath::root();
        for form in ["VALUE", "a=1\nb=VALUE", "a: 1\nb: VALUE"] {
            let [old, new] =
                ["one", "two"].map(|end| form.replace("VALUE", &(start.clone() + end)));
            let lines = differences(&path, old.as_bytes(), new.as_bytes(), Secrets::Shown);
            let text = lines.join("\n");
            assert!(text.contains("éone") && text.ends_with("étwo"), "{text}");
        }
    }

    #[test]
    fn changes_that_only_look_equal_are_not_grouped() {
        let edits = [
            set("/zk/a/token", "1", "3"),
            set("/zk/b/token", "2", "3"),
            set("/zk/c/token", "1", "3"),
        ];
        let plan = Plan::from_iter(edits);
        let groups = groups(&plan, &|_| true, Secrets::Masked).next().unwrap().unwrap();
        assert_eq!(
            groups.iter().map(|group| group.cells.join(",")).collect::<Vec<_>>(),
            ["a,c", "b"]
        );
    }
}
