//! Describes the plan of a rollout as text. Equal changes in different cells are one group.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use similar::{DiffTag, TextDiff};
use zkcells::tree::Entry;
use zkcells::{Acl, Cells, CreateOptions, ErrorKind, MultiOp, Result, ZkPath};
use zkcells_data::decode::{self, Decoded};
use zkcells_text::Mark;
use zkcells_wire::quota::{Fields, LIMITS_NODE};

use crate::fields::{FieldName, FieldValues, compare, fields_of, list_items, whole_text};
use crate::openness::is_private;
use crate::rollout::{Edit, EditKind, Page, Plan, key_of};

/// The most lines that describe one change in a short plan.
const MAX_LINES: usize = 20;
/// The most characters of a shortened value.
const MAX_VALUE_CHARS: usize = 100;
/// How many characters of a long value are shown before its first difference.
const CONTEXT_CHARS: usize = 20;
/// How long the search for a minimal diff may take, before a coarser diff is accepted.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);
/// Stands for data whose ACL is private or unknown.
const PRIVATE_DATA: &str = "*** (it may be private; --show-secrets prints it)";
/// Marks an edit for which [`Plan::reverts_unconfirmed`] holds.
pub const UNCONFIRMED: &str =
    "unconfirmed: another client may have made the write that this reverts";
/// Values are masked if they, their field or their path have one of these words.
const SECRET_WORDS: [&str; 5] = ["password", "passwd", "secret", "token", "credential"];

/// Whether values that may be secrets are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrets {
    /// All data prints as `***`, including the names of its fields.
    AllMasked,
    /// They print as `***`.
    Masked,
    /// They print like other values.
    Shown,
}

impl Secrets {
    /// Returns the rule for data under `acl`. An empty ACL is unknown, so it counts as private.
    #[must_use]
    pub fn under(self, acl: &[Acl]) -> Secrets {
        if self == Secrets::Masked && is_private(acl) { Secrets::AllMasked } else { self }
    }

    /// Whether `value` is masked, judging by the words in the value, in its `field` and in its node's `path`.
    pub fn hides(self, path: &str, field: &str, value: &str) -> bool {
        let has_secret_word = |text: &str| {
            let text = text.to_lowercase();
            SECRET_WORDS.iter().any(|word| text.contains(word))
        };
        match self {
            Secrets::AllMasked => true,
            Secrets::Masked => [path, field, value].into_iter().any(has_secret_word),
            Secrets::Shown => false,
        }
    }

    /// Returns the entries of `acl`. Password hashes are secrets.
    pub fn acl_entries(self, acl: &[Acl]) -> Vec<String> {
        let entry = |entry: &Acl| match entry.id.split_once(':') {
            Some((user, _)) if entry.scheme == "digest" && self != Secrets::Shown => {
                format!("digest:{user}:***:{}", entry.perms.to_string().replace('-', ""))
            }
            _ => entry.notation(),
        };
        acl.iter().map(|it| decode::escaped(&entry(it))).collect()
    }
}

/// Decides which edits of a plan have private data: data that not every client may read, before or after the plan.
#[derive(Debug)]
pub struct Masking {
    secrets: Secrets,
    /// The configuration, which has the default ACL for new nodes in each cell.
    cells: Cells,
    /// The keys of the nodes that get or lose a private ACL.
    private_nodes: HashSet<u64>,
    /// The fields that the user has just typed. Other names in private data stay masked, because keys can be secrets, too.
    pub named_fields: Vec<FieldName>,
}

impl Masking {
    /// Returns the masking for `plan`. For errors, see [`Edits`](crate::rollout::Edits).
    pub fn new(plan: &Plan, cells: &Cells, secrets: Secrets) -> Result<Masking> {
        let mut private_nodes = HashSet::new();
        for cell in plan.cells().iter().filter(|cell| cell.edits.has(EditKind::SetAcl)) {
            for edit in cell.edits.without_creates() {
                if let Edit::SetAcl { before, acl } = edit?
                    && (is_private(&before.acl) || is_private(&acl))
                {
                    private_nodes.insert(key_of(&before.path));
                }
            }
        }
        Ok(Masking { secrets, cells: cells.clone(), private_nodes, named_fields: Vec::new() })
    }

    /// Returns the rule for the data of `edit`.
    pub fn of(&self, edit: &Edit) -> Secrets {
        match edit {
            _ if self.secrets == Secrets::Shown => Secrets::Shown,
            _ if self.private_nodes.contains(&key_of(edit.path())) => Secrets::AllMasked,
            Edit::Set { before, .. } => self.secrets.under(&before.acl),
            Edit::Create(node) => self.of_new(&node.path, &node.acl),
            Edit::Blind(MultiOp::Create { path, options, .. }) => self.of_new(path, &options.acl),
            // A blind set does not know its ACL, and the other edits show no data.
            _ => Secrets::AllMasked,
        }
    }

    /// Returns all lines that show what `edit` changes in its node.
    pub fn details(&self, edit: &Edit) -> Vec<String> {
        shown(&self.lines(edit, Length::Full), Length::Full)
    }

    fn lines(&self, edit: &Edit, length: Length) -> Vec<Line> {
        let secrets = self.of(edit);
        let mut all = Vec::new();
        if let Edit::Set { before, data } = edit
            && secrets == Secrets::AllMasked
            && !self.named_fields.is_empty()
            && let Some((old, new)) = fields_of(&before.data).zip(fields_of(data))
        {
            let mut changed = compare(&[("old".into(), old), ("new".into(), new)]);
            changed.retain(|field| field.values.len() > 1);
            let named = self
                .named_fields
                .iter()
                .filter(|name| changed.iter().any(|it| name.contains(&it.name)));
            all.extend(
                named.map(|name| Line::plain(format!("{}: ***", escaped(&name.to_string())))),
            );
        }
        all.extend(lines(edit, secrets, length));
        all
    }

    fn of_new(&self, path: &ZkPath, acl: &[Acl]) -> Secrets {
        if !acl.is_empty() {
            return self.secrets.under(acl);
        }
        match Cells::cell_of(path).and_then(|name| self.cells.cell(&name)) {
            Ok(cell) => cell.acl.map_or(self.secrets, |acl| self.secrets.under(&acl)),
            // A cell with an unreadable secret does not show its default ACL, which may be private.
            Err(err) if err.kind() == ErrorKind::Config => self.secrets.under(&[]),
            Err(_) => self.secrets,
        }
    }
}

/// How much of a plan is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// Long values, long changes and deleted subtrees are shortened. Each says how much is hidden.
    Short,
    /// Nothing is shortened.
    Full,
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
    /// The number of nodes in all these cells, including the descendants that have no group of their own.
    pub nodes: usize,
    /// What changes, such as `pool: 10 -> 20`. The lines have no control characters.
    pub details: Vec<String>,
}

/// Returns the part of `path` after the name of `cell`.
pub fn below_cell<'a>(path: &'a ZkPath, cell: &str) -> &'a str {
    let below = path.as_str().strip_prefix("/zk/").and_then(|rest| rest.strip_prefix(cell));
    below.filter(|_| !cell.is_empty()).unwrap_or(path.as_str())
}

/// Returns the groups of the edits of `plan` that `is_shown` accepts, in parts. Deletes come first, and the groups of one
/// node are next to each other.
///
/// Each part has one [page](Page) of each cell, so a large plan may repeat a group. For errors, see
/// [`Edits`](crate::rollout::Edits).
pub fn groups<'a>(
    plan: &'a Plan,
    is_shown: &'a dyn Fn(&Edit) -> bool,
    masking: &'a Masking,
    length: Length,
) -> Result<impl Iterator<Item = Result<Vec<Group>>>> {
    let subtrees = match length {
        Length::Short if plan.unconfirmed_nodes() == 0 => deleted_subtrees(plan, is_shown)?,
        _ => HashMap::new(),
    };
    let is_atomic = plan.is_atomic();
    let grouping = Grouping { is_shown, masking, length, subtrees, is_atomic, plan };
    let mut rounds = VecDeque::new();
    for round in [Round::Deletes, Round::Others] {
        let mut cells = Vec::new();
        for cell in plan.cells() {
            if round == Round::Others || cell.edits.has(EditKind::Delete) {
                cells.push((&cell.cell, cell.edits.pages()));
            }
        }
        rounds.push_back((round, cells));
    }
    Ok(std::iter::from_fn(move || {
        loop {
            let (round, cells) = rounds.front_mut()?;
            let pages = cells.iter_mut().filter_map(|(cell, pages)| Some((*cell, pages.next()?)));
            let mut pages = pages.peekable();
            if pages.peek().is_some() {
                return Some(grouping.groups_of(pages, *round));
            }
            drop(pages);
            rounds.pop_front();
        }
    }))
}

/// Returns the number of deleted descendants of each deleted node that has any, by the key of its path.
fn deleted_subtrees(plan: &Plan, is_shown: &dyn Fn(&Edit) -> bool) -> Result<HashMap<u64, usize>> {
    let mut subtrees = HashMap::new();
    // Children are deleted before their parents, so these counts are complete when a parent comes up.
    let mut below: HashMap<u64, usize> = HashMap::new();
    for edit in plan.cells().iter().flat_map(|cell| cell.edits.without_creates()) {
        let edit = edit?;
        if !matches!(edit, Edit::Delete(_)) || !is_shown(&edit) {
            continue;
        }
        let key = key_of(edit.path());
        let descendants = below.remove(&key).unwrap_or(0);
        if descendants > 0 {
            subtrees.insert(key, descendants);
        }
        if let Some(parent) = edit.path().parent() {
            *below.entry(key_of(parent)).or_default() += descendants + 1;
        }
    }
    Ok(subtrees)
}

/// One of the two passes over a plan.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Deletes,
    Others,
}

/// The rules by which [`groups`] lists one plan.
struct Grouping<'a> {
    is_shown: &'a dyn Fn(&Edit) -> bool,
    masking: &'a Masking,
    length: Length,
    /// The [`deleted_subtrees`] that are listed by their top nodes.
    subtrees: HashMap<u64, usize>,
    is_atomic: bool,
    plan: &'a Plan,
}

impl Grouping<'_> {
    /// Returns the round that lists `edit`, if it is listed.
    fn round_of(&self, edit: &Edit) -> Option<Round> {
        let is_deleted = |parent: ZkPath| self.subtrees.contains_key(&key_of(parent));
        match edit {
            _ if !(self.is_shown)(edit) => None,
            Edit::Delete(node) if node.path.parent().is_some_and(is_deleted) => None,
            // A transaction may have several blind edits of one node, so they stay in one round, in their order.
            Edit::Blind(_) if self.is_atomic => Some(Round::Others),
            _ if edit.kind() == EditKind::Delete => Some(Round::Deletes),
            _ => Some(Round::Others),
        }
    }

    fn groups_of<'p>(
        &self,
        pages: impl Iterator<Item = (&'p String, Result<Page>)>,
        round: Round,
    ) -> Result<Vec<Group>> {
        // Each node has one group for each distinct change. The lines are kept, because `details` may hide differences.
        let mut nodes: Vec<Vec<(Vec<Line>, Group)>> = Vec::new();
        let mut positions = HashMap::new();
        for (cell, page) in pages {
            for edit in page?.edits.iter().filter(|edit| self.round_of(edit) == Some(round)) {
                let path = below_cell(edit.path(), cell);
                let key = (edit.name(), edit.is_later_acl(), path.to_owned());
                let position = *positions.entry(key).or_insert(nodes.len());
                if position == nodes.len() {
                    nodes.push(Vec::new());
                }
                let Some(groups) = nodes.get_mut(position) else { continue };
                let (descendants, mut lines) = match (edit, self.subtrees.get(&key_of(edit.path())))
                {
                    (Edit::Delete(_), Some(count)) => (*count, vec![descendants_line(*count)]),
                    _ => (edit.descendants(), self.masking.lines(edit, self.length)),
                };
                if self.plan.reverts_unconfirmed(edit.path()) {
                    lines.insert(0, Line::plain(UNCONFIRMED.into()));
                }
                match groups
                    .iter_mut()
                    .find(|(known, group)| *known == lines && group.cells.last() != Some(cell))
                {
                    Some((_, group)) => {
                        group.cells.push(cell.clone());
                        group.nodes += descendants + 1;
                    }
                    None => {
                        let group = Group {
                            action: edit.name(),
                            path: path.into(),
                            cells: vec![cell.clone()],
                            nodes: descendants + 1,
                            details: shown(&lines, self.length),
                        };
                        groups.push((lines, group));
                    }
                }
            }
        }
        Ok(nodes.into_iter().flatten().map(|(_, group)| group).collect())
    }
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

    /// Returns a line that hides nothing, so that its text alone distinguishes it.
    fn plain(text: String) -> Self {
        Line::new(text, ())
    }
}

/// Returns all lines that show what `edit` changes in its node. Take `secrets` from [`Masking::of`].
pub fn details(edit: &Edit, secrets: Secrets) -> Vec<String> {
    shown(&lines(edit, secrets, Length::Full), Length::Full)
}

fn shown(lines: &[Line], length: Length) -> Vec<String> {
    let limit = if length == Length::Short { MAX_LINES } else { usize::MAX };
    let more = lines.len().checked_sub(limit).filter(|more| *more > 0);
    let texts = lines.iter().take(limit).map(|line| line.text.clone());
    texts.chain(more.map(|more| format!("and {more} more lines; --dry-run shows all"))).collect()
}

fn descendants_line(count: usize) -> Line {
    Line::plain(format!("with all its descendants (now {count})"))
}

fn lines(edit: &Edit, secrets: Secrets, length: Length) -> Vec<Line> {
    let printer = DataPrinter { path: edit.path(), secrets, length };
    let acl_text = |acl: &[Acl]| secrets.acl_entries(acl).join(",");
    let acl_line = |acl: &[Acl]| {
        let is_shown = !acl.is_empty() && acl != Acl::open();
        is_shown.then(|| Line::new(format!("ACL {}", acl_text(acl)), acl)).into_iter()
    };
    let is_quota = edit.path().name() == LIMITS_NODE;
    match edit {
        Edit::Create(node) if is_quota => limit_changes(b"", &node.data),
        Edit::Set { before, data } if is_quota => limit_changes(&before.data, data),
        Edit::Delete(node) if is_quota => limit_changes(&node.data, b""),
        Edit::Set { before, data } => printer.changes(&before.data, data),
        Edit::SetAcl { before, acl } => {
            vec![Line::new(
                format!("{} -> {}", acl_text(&before.acl), acl_text(acl)),
                (&before.acl, acl),
            )]
        }
        Edit::Create(Entry { data, acl, .. }) if data.is_empty() => acl_line(acl).collect(),
        Edit::Create(Entry { data, acl, .. })
        | Edit::Blind(MultiOp::Create { data, options: CreateOptions { acl, .. }, .. }) => {
            printer.new_data(data).into_iter().chain(acl_line(acl)).collect()
        }
        Edit::RaiseCounter { to, .. } => vec![Line::plain(format!("next sequence number {to}"))],
        Edit::RaiseVersion(node) => vec![Line::plain(format!("version {}", node.stat.version))],
        Edit::Delete(node) if node.stat.is_ephemeral() => {
            vec![Line::plain("ephemeral: its owner is still running".into())]
        }
        Edit::DeleteAll { .. } => vec![descendants_line(edit.descendants())],
        Edit::Blind(MultiOp::Set { data, .. }) => printer.new_data(data),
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
        (old != new).then(|| Line::plain(format!("{name}: {old} -> {new}")))
    };
    limits.into_iter().filter_map(line).collect()
}

/// Returns all lines that show how the data `old` of the node `path` differs from `new`.
pub fn differences(path: &ZkPath, old: &[u8], new: &[u8], secrets: Secrets) -> Vec<String> {
    let printer = DataPrinter { path, secrets, length: Length::Full };
    shown(&printer.changes(old, new), Length::Full)
}

/// Turns the data of the node `path` into lines.
struct DataPrinter<'a> {
    path: &'a ZkPath,
    secrets: Secrets,
    length: Length,
}

impl DataPrinter<'_> {
    fn hides(&self, field: &str, value: &str) -> bool {
        self.secrets.hides(self.path.as_str(), field, value) && !value.is_empty()
    }

    /// Returns `value` in one line, or `***`. It is shown beside `other`, which may be empty.
    fn text(&self, field: &str, value: &str, other: &str) -> String {
        if self.hides(field, value) { "***".into() } else { self.unmasked(value, other) }
    }

    fn unmasked(&self, value: &str, other: &str) -> String {
        match self.length {
            Length::Short => one_line_beside(value, other),
            Length::Full => escaped(value),
        }
    }

    fn new_data(&self, data: &[u8]) -> Vec<Line> {
        if self.secrets == Secrets::AllMasked {
            return vec![Line::new(PRIVATE_DATA.into(), data)];
        }
        let text = whole_text(&Decoded::new(self.path, data));
        let text = text.trim_end();
        if self.length == Length::Full && text.contains('\n') && !self.hides("", text) {
            return text.split('\n').map(|line| Line::plain(decode::escaped(line))).collect();
        }
        vec![Line::new(self.text("", text, ""), data)]
    }

    fn changes(&self, old: &[u8], new: &[u8]) -> Vec<Line> {
        if old == new {
            return vec![Line::plain("the same data".into())];
        }
        if self.secrets == Secrets::AllMasked {
            return vec![Line::new(PRIVATE_DATA.into(), (old, new))];
        }
        let mut lines = Vec::new();
        let are_utf16 =
            [old, new].map(|data| zkcells_text::split_mark(data).0 == Some(Mark::Utf16));
        if let (Some(old), Some(new)) = (fields_of(old), fields_of(new)) {
            for field in compare(&[("old".into(), old), ("new".into(), new)]) {
                if let [(old, _), (new, _)] = &field.values[..] {
                    lines.extend(self.value_change(&field.name, old.as_deref(), new.as_deref()));
                }
            }
        } else {
            let [old, new] = [old, new].map(|data| {
                let decoded = Decoded::new(self.path, data);
                if decoded.as_str().is_some() { decoded.text() } else { whole_text(&decoded) }
            });
            let old_lines: Vec<_> = old.split_inclusive('\n').collect();
            let new_lines: Vec<_> = new.split_inclusive('\n').collect();
            lines = if old_lines.len() <= 1 && new_lines.len() <= 1 && old != new {
                self.value_change("", Some(old.as_str()), Some(new.as_str()))
            } else {
                self.list_changes("", &old_lines, &new_lines)
            };
        }
        match are_utf16 {
            [false, true] => lines.push(Line::plain("the new data is UTF-16".into())),
            [true, false] => lines.push(Line::plain("the old data is UTF-16".into())),
            _ => {}
        }
        if lines.is_empty() {
            lines.push(Line::plain("only the layout changes".into()));
        }
        lines
    }

    /// Returns `field: old -> new`, or the items that a long list loses and gains. Without a `field`, it is all data.
    fn value_change(&self, field: &str, old: Option<&str>, new: Option<&str>) -> Vec<Line> {
        let label = if field.is_empty() { String::new() } else { self.unmasked(field, "") + ": " };
        // A secret is never split into items, because a single item may lack the word that gets it masked.
        if let (Some(old), Some(new)) = (old, new)
            && old.len().max(new.len()) > MAX_VALUE_CHARS
            && !self.hides(field, old)
            && !self.hides(field, new)
        {
            let lines = self.list_changes(&label, &list_items(old), &list_items(new));
            if !lines.is_empty() {
                return lines;
            }
        }
        let text = |value: Option<&str>, other: Option<&str>| match value {
            Some(value) => self.text(field, value, other.unwrap_or_default()),
            None => "(none)".into(),
        };
        let line = format!("{label}{} -> {}", text(old, new), text(new, old));
        vec![Line::new(line, (field, old, new))]
    }

    /// Returns for each of `items` whether it is masked. So is a line that is indented below a masked one, as in YAML.
    fn secrets_among(&self, items: &[&str]) -> Vec<bool> {
        let mut masked_indent = None;
        let mut is_below_line = false;
        let is_secret = |item: &&str| {
            if !std::mem::replace(&mut is_below_line, item.ends_with('\n')) {
                masked_indent = None;
            }
            let text = item.trim();
            // The items of a list may have the indentation of their key.
            let indent = item.len() - item.trim_start().len() + usize::from(text.starts_with("- "));
            if text.starts_with('#') {
                return masked_indent.is_some_and(|masked| indent > masked) || self.hides("", text);
            }
            if !text.is_empty() && masked_indent.is_none_or(|masked| indent <= masked) {
                masked_indent = self.hides("", text).then_some(indent);
            }
            !text.is_empty() && masked_indent.is_some()
        };
        items.iter().map(is_secret).collect()
    }

    /// Returns a line that begins with `label` for each item that is removed or added.
    fn list_changes(&self, label: &str, old: &[&str], new: &[&str]) -> Vec<Line> {
        let mut lines = Vec::new();
        let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_slices(old, new);
        let [old_secrets, new_secrets] = [old, new].map(|items| self.secrets_among(items));
        for op in diff.ops().iter().filter(|op| op.tag() != DiffTag::Equal) {
            let removed = old.get(op.old_range()).unwrap_or_default();
            let added = new.get(op.new_range()).unwrap_or_default();
            let sides = [
                ('-', removed, added, &old_secrets[op.old_range()]),
                ('+', added, removed, &new_secrets[op.new_range()]),
            ];
            for (sign, side, other_side, secrets) in sides {
                for (index, (item, is_secret)) in side.iter().zip(secrets).enumerate() {
                    let other = other_side.get(index).map_or("", |it| it.trim_end());
                    let text = if *is_secret {
                        "***".into()
                    } else {
                        self.unmasked(item.trim_end(), other)
                    };
                    lines.push(Line::new(format!("{label}{sign} {text}"), item));
                }
            }
        }
        lines
    }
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
    let total = text.chars().count();
    if total <= MAX_VALUE_CHARS {
        return escaped(text);
    }
    let common = text.chars().zip(other.chars()).take_while(|(one, other)| one == other).count();
    let start = if common + CONTEXT_CHARS <= MAX_VALUE_CHARS { 0 } else { common - CONTEXT_CHARS };
    let count = MAX_VALUE_CHARS.min(total - start);
    let part: String = text.chars().skip(start).take(count).collect();
    let before = if start > 0 { "…" } else { "" };
    let after = if start + count < total { "…" } else { "" };
    format!("{before}{}{after} ({} of {total} characters hidden)", escaped(&part), total - count)
}

/// Returns the start of `text` without control characters, and says how much is hidden.
pub fn one_line(text: &str) -> String {
    one_line_beside(text, "")
}

fn escaped(text: &str) -> String {
    let escaped = decode::escaped(text).replace('\n', "\\n");
    match text {
        "" => "(empty)".into(),
        _ if text.trim_matches([' ', '\t']) != text => format!("\"{escaped}\""),
        _ => escaped,
    }
}

#[cfg(test)]
mod tests {
    use zkcells::Stat;
    use zkcells::tree::Entry;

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
            set("/a", "password: |\n  canary\nhost: a\n", "password: |\n  other\nhost: a\n"),
            set("/a", "secrets:\n\n  db:\n    - canary\n", "secrets:\n\n  db:\n    - other\n"),
            set("/a", "secrets:\n- canary\nhost: a\n", "secrets:\n- other\nhost: a\n"),
            set("/db_password", "canary", "other"),
            set("/app/secrets/db", "canary", "other"),
        ] {
            let text = details(&edit, Secrets::Masked).join("\n");
            assert!(details(&edit, Secrets::Shown).join("\n").contains("canary"));
            assert!(text.contains("***") && !text.contains("canary"), "{text}");
        }
    }

    #[test]
    fn a_comment_about_a_secret_masks_no_other_line() {
        let edit = set("/a", "db:\n# no password\n  port: 1\n", "db:\n# no password\n  port: 2\n");
        assert!(details(&edit, Secrets::Masked).concat().contains("port: 2"));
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
            let printer =
                DataPrinter { path: &path, secrets: Secrets::Shown, length: Length::Short };
            let lines = printer.changes(old.as_bytes(), new.as_bytes());
            let text = shown(&lines, Length::Short).join("\n");
            assert!(text.contains("éone") && text.contains("étwo"), "{text}");
            assert!(text.ends_with("characters hidden)"), "{text}");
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
        let cells = Cells::builder().config_json(r#"{"a": "db1"}"#).build().unwrap();
        let masking = Masking::new(&plan, &cells, Secrets::Masked).unwrap();
        let groups =
            groups(&plan, &|_| true, &masking, Length::Short).unwrap().next().unwrap().unwrap();
        assert_eq!(
            groups.iter().map(|group| group.cells.join(",")).collect::<Vec<_>>(),
            ["a,c", "b"]
        );
    }
}
