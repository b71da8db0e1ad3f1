//! The fields of JSON nodes and of `KEY=VALUE` lines: changes that keep the layout of the text, and comparison across cells.
//!
//! Text is never parsed into values and printed again. So order, white space and the digits of numbers stay.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use serde::de::IgnoredAny;
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_data::decode::{Compression, Decoded};

/// Objects that are nested deeper than this are compared as one value.
const MAX_DEPTH: usize = 16;

/// Returns the text of `data` if it is a JSON object or array, also if it is compressed.
fn json_text(data: &[u8]) -> Result<Cow<'_, str>, String> {
    let not_text = || "it is not UTF-8".to_owned();
    let text = match Compression::unpack(data) {
        Some((_, content)) => Cow::Owned(String::from_utf8(content).map_err(|_| not_text())?),
        None => Cow::Borrowed(str::from_utf8(data).map_err(|_| not_text())?),
    };
    let body = text.trim_start_matches('\u{feff}');
    if !body.trim_start().starts_with(['{', '[']) {
        return Err("it is not an object or an array".into());
    }
    serde_json::from_str::<IgnoredAny>(body).map_err(|err| err.to_string())?;
    Ok(text)
}

/// Whether `data` is a JSON object or array, also if it is compressed.
pub fn is_json(data: &[u8]) -> bool {
    json_text(data).is_ok()
}

/// Checks that `new` is JSON if `old` is a JSON object or array.
///
/// # Errors
///
/// `BadData`, with the place of the syntax error.
pub fn check_json(path: &ZkPath, old: &[u8], new: &[u8]) -> Result<(), Error> {
    match json_text(new) {
        Err(why) if is_json(old) && serde_json::from_slice::<IgnoredAny>(new).is_err() => {
            Err(Error::new("", path, ErrorKind::BadData).with_detail(format!(
                "it holds JSON, and the new data is not JSON ({why}); fix that, or add --allow-invalid-json"
            )))
        }
        _ => Ok(()),
    }
}

/// The name of a field: `db.pool`, `hosts.0`, or a JSON Pointer (RFC 6901) such as `/labels/app.kubernetes.io~1name`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct FieldName {
    keys: Vec<String>,
    /// Whether it was written with dots. Each of them may separate two keys, or be a part of one.
    is_dotted: bool,
}

impl FieldName {
    fn exact(keys: Vec<String>) -> FieldName {
        FieldName { keys, is_dotted: false }
    }

    fn child(&self, key: &str) -> FieldName {
        FieldName::exact(self.keys.iter().cloned().chain([key.to_owned()]).collect())
    }

    /// Like [`child`](Self::child), but subtracts the name's memory from `budget`. Returns `None` if it exceeds `budget`.
    fn child_within(&self, key: &str, budget: &mut usize) -> Option<FieldName> {
        let keys = self.keys.iter().map(String::as_str).chain([key]);
        *budget = budget.checked_sub(keys.map(|key| size_of::<String>() + key.len()).sum())?;
        Some(self.child(key))
    }

    /// Whether `name`, as [`fields_of`] returns it, is this field or is inside it. A dot in a key counts as nesting.
    pub(crate) fn contains(&self, name: &str) -> bool {
        let prefix = |name: &FieldName| name.keys.join(".") + ".";
        name.parse::<FieldName>().is_ok_and(|name| prefix(&name).starts_with(&prefix(self)))
    }

    /// Returns the name as a JSON Pointer.
    pub fn pointer(&self) -> String {
        let escaped = self.keys.iter().map(|key| key.replace('~', "~0").replace('/', "~1"));
        escaped.flat_map(|key| ["/".to_owned(), key]).collect()
    }
}

impl FromStr for FieldName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(pointer) = text.strip_prefix('/') {
            let keys = pointer.split('/').map(|key| key.replace("~1", "/").replace("~0", "~"));
            return Ok(FieldName::exact(keys.collect()));
        }
        let keys: Vec<String> =
            text.strip_prefix('.').unwrap_or(text).split('.').map(String::from).collect();
        if keys.iter().any(String::is_empty) {
            return Err(
                "expected a field such as db.pool, or a JSON Pointer such as /db/pool".into()
            );
        }
        Ok(FieldName { keys, is_dotted: true })
    }
}

impl fmt::Display for FieldName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.keys.iter().all(|key| !key.is_empty() && !key.contains(['.', '/'])) {
            return f.write_str(&self.keys.join("."));
        }
        f.write_str(&self.pointer())
    }
}

/// What [`patch`] does about fields that the data lacks. By default, they are errors.
#[derive(Clone, Copy, Debug, Default)]
pub struct MissingFields {
    /// Whether a field that is to be set is created.
    pub are_created: bool,
    /// Whether a field that is to be removed is ignored.
    pub are_ignored: bool,
}

impl MissingFields {
    /// The rule for the result of [`edits_between`].
    pub const ALLOWED: MissingFields = MissingFields { are_created: true, are_ignored: true };
}

/// A change to one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldEdit {
    /// `FIELD=TEXT`: the field keeps its type. A new field is JSON if the text is, and a string otherwise.
    /// It is an error if a new field would not be a string although all its siblings are, because the intended type is
    /// then unclear.
    Assign(FieldName, String),
    /// `FIELD:=JSON`: the field gets exactly this value.
    Replace(FieldName, String),
    /// The field is removed.
    Remove(FieldName),
}

impl FromStr for FieldEdit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("expected FIELD=VALUE or FIELD:=JSON")?;
        let Some(name) = name.strip_suffix(':') else {
            return Ok(FieldEdit::Assign(name.parse()?, value.into()));
        };
        serde_json::from_str::<IgnoredAny>(value)
            .map_err(|err| format!("the value is not JSON: {err}"))?;
        Ok(FieldEdit::Replace(name.parse()?, value.trim().into()))
    }
}

/// A member of an object or an element of an array, by its place in the text.
struct Member {
    /// The key, or the index in an array. It is `None` for a key with an unpaired surrogate, which has no name.
    key: Option<String>,
    /// The key with its quotes. It is empty in an array.
    key_span: Range<usize>,
    value: Range<usize>,
}

/// Returns the end of the value or key that starts at `start` in valid JSON.
fn end_of_value(text: &str, start: usize) -> usize {
    let mut depth = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for (index, byte) in text.bytes().enumerate().skip(start) {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if is_in_string => is_escaped = true,
            b'"' if is_in_string && depth == 0 => return index + 1,
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b'{' | b'[' => depth += 1,
            b'}' | b']' if depth == 1 => return index + 1,
            b'}' | b']' | b',' | b' ' | b'\t' | b'\n' | b'\r' if depth == 0 => return index,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
    }
    text.len()
}

/// Returns the first position from `start` on that is not white space or a separator.
fn next_token(text: &str, start: usize) -> usize {
    let rest = part(text, start..text.len());
    text.len() - rest.trim_start_matches([' ', '\t', '\n', '\r', ',', ':', '\u{feff}']).len()
}

fn part(text: &str, span: Range<usize>) -> &str {
    text.get(span).unwrap_or_default()
}

fn whole_value(text: &str) -> Range<usize> {
    let start = next_token(text, 0);
    start..end_of_value(text, start)
}

/// Returns the members of the object or array at `span`.
fn members(text: &str, span: &Range<usize>) -> Vec<Member> {
    let is_object = part(text, span.clone()).starts_with('{');
    let mut members = Vec::new();
    let mut start = next_token(text, span.start + 1);
    while start + 1 < span.end {
        let key_span = start..if is_object { end_of_value(text, start) } else { start };
        let key = if is_object {
            serde_json::from_str(part(text, key_span.clone())).ok()
        } else {
            Some(members.len().to_string())
        };
        let value_start = next_token(text, key_span.end);
        let value = value_start..end_of_value(text, value_start);
        start = next_token(text, value.end);
        members.push(Member { key, key_span, value });
    }
    members
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Returns the name of the type of a JSON value.
fn type_of(value: &str) -> &'static str {
    match value.chars().next() {
        Some('"') => "a string",
        Some('{') => "an object",
        Some('[') => "an array",
        Some('t' | 'f') => "a boolean",
        Some('n') => "null",
        _ => "a number",
    }
}

impl FieldEdit {
    /// Returns the field.
    pub fn name(&self) -> &FieldName {
        let (FieldEdit::Assign(name, _) | FieldEdit::Replace(name, _) | FieldEdit::Remove(name)) =
            self;
        name
    }

    /// Returns the JSON that replaces the value `old`, or `None` for a removal.
    fn new_value(&self, old: Option<&str>) -> Result<Option<String>, String> {
        let (name, text) = match self {
            FieldEdit::Remove(_) => return Ok(None),
            FieldEdit::Replace(_, json) => return Ok(Some(json.clone())),
            FieldEdit::Assign(name, text) => (name, text),
        };
        let json = serde_json::from_str::<IgnoredAny>(text).is_ok().then(|| text.trim().to_owned());
        match (old.map(type_of), json) {
            (Some("a string"), _) | (None | Some("null"), None) => Ok(Some(quoted(text))),
            (None | Some("null"), json) => Ok(json),
            (Some(old), Some(json)) if old == type_of(&json) => Ok(Some(json)),
            (Some(old), _) => Err(format!(
                "{name} is {old}, and the new value is not; to change its type, write {name}:=JSON"
            )),
        }
    }

    /// Fails unless this edit may continue without its field.
    fn check_missing(&self, missing: MissingFields) -> Result<(), String> {
        let name = self.name();
        match self {
            FieldEdit::Remove(_) if missing.are_ignored => Ok(()),
            FieldEdit::Remove(_) => Err(format!("it has no field {name}; add -f to ignore that")),
            _ if missing.are_created => Ok(()),
            _ => Err(format!("it has no field {name}; add -c to create it")),
        }
    }

    /// Returns the keys that lead to the field in the JSON `text`, or to its place if it is new.
    fn keys_in(&self, text: &str, missing: MissingFields) -> Result<Vec<String>, String> {
        let name = self.name();
        if !name.is_dotted {
            return Ok(name.keys.clone());
        }
        let mut readings = readings(text, &whole_value(text), &name.keys);
        // The interpretations that match the most of the name win.
        let fewest_missing = readings.iter().map(|it| it.missing.len()).min().unwrap_or(0);
        readings.retain(|it| it.missing.len() == fewest_missing);
        let nested = |it: &Reading<'_>| FieldName::exact([&it.found[..], it.missing].concat());
        let choices = match &readings[..] {
            [only] if fewest_missing <= 1 => return Ok(nested(only).keys),
            // There is nothing to remove in any interpretation, so the choice does not matter.
            [only, ..] if fewest_missing > 0 && matches!(self, FieldEdit::Remove(_)) => {
                return Ok(nested(only).keys);
            }
            // Several parts are new. They may mean one key with dots, or nested objects.
            [only] => {
                let flat = FieldName::exact(only.found.clone()).child(&only.missing.join("."));
                vec![flat.pointer(), nested(only).pointer()]
            }
            several => several.iter().map(|it| nested(it).pointer()).collect(),
        };
        if fewest_missing > 0 {
            self.check_missing(missing)?;
        }
        Err(format!("{name} is ambiguous; write {}", choices.join(" or ")))
    }

    /// Fails if a new field would be the only one that is not a string, although the user has not chosen a type.
    fn check_new_type(&self, value: &str, text: &str, siblings: &[Member]) -> Result<(), String> {
        let is_string = |value: &str| value.starts_with('"');
        let has_only_strings = !siblings.is_empty()
            && siblings.iter().all(|member| is_string(part(text, member.value.clone())));
        match self {
            FieldEdit::Assign(name, _) if has_only_strings && !is_string(value) => Err(format!(
                "{name} is new, and the values beside it are strings; write {name}:={value} for {}, or '{name}:={}'",
                type_of(value),
                quoted(value)
            )),
            _ => Ok(()),
        }
    }

    /// Returns the part of the JSON `text` to replace, and its replacement; `None` if there is nothing to do.
    fn splice(&self, text: &str, missing: MissingFields) -> Result<Option<Splice>, String> {
        let mut span = whole_value(text);
        let keys = self.keys_in(text, missing)?;
        let mut keys = keys.iter();
        while let Some(key) = keys.next() {
            let container = part(text, span.clone());
            if !container.starts_with(['{', '[']) {
                return match self {
                    FieldEdit::Remove(_) => self.check_missing(missing).map(|()| None),
                    _ => Err(format!(
                        "{} is below {}, which has no fields",
                        self.name(),
                        type_of(container)
                    )),
                };
            }
            let members = members(text, &span);
            let mut found =
                members.iter().enumerate().filter(|(_, member)| member.key.as_ref() == Some(key));
            let Some((index, member)) = found.next() else {
                let is_last = keys.len() == 0;
                let appends = is_last && key == "-" && container.starts_with('[');
                if !appends {
                    self.check_missing(missing)?;
                }
                let Some(value) = self.new_value(None)? else { return Ok(None) };
                if is_last {
                    self.check_new_type(&value, text, &members)?;
                }
                let value =
                    keys.rev().fold(value, |value, key| format!("{{{}:{value}}}", quoted(key)));
                return insertion(text, &span, &members, key, &value).map(Some);
            };
            if found.next().is_some() {
                return Err(format!("the key {} appears twice; use zk edit", quoted(key)));
            }
            if keys.len() > 0 {
                span = member.value.clone();
                continue;
            }
            if let Some(value) = self.new_value(Some(part(text, member.value.clone())))? {
                return Ok(Some((member.value.clone(), value)));
            }
            // The edit is a removal, which also takes the comma after or before the member.
            let previous = index.checked_sub(1).and_then(|index| members.get(index));
            let removed = match (previous, members.get(index + 1)) {
                (_, Some(next)) => member.key_span.start..next.key_span.start,
                (Some(previous), None) => previous.value.end..member.value.end,
                (None, None) => span.start + 1..span.end - 1,
            };
            return Ok(Some((removed, String::new())));
        }
        Ok(None)
    }

    /// Like [`splice`](Self::splice), for `KEY=VALUE` lines.
    fn splice_lines(&self, text: &str, missing: MissingFields) -> Result<Option<Splice>, String> {
        let key = self.name().keys.join(".");
        let value = match self {
            FieldEdit::Assign(_, value)
                if value.contains(['\n', '\r']) || value.ends_with('\\') =>
            {
                return Err(format!(
                    "the value of {key} contains a line break, or ends with a backslash"
                ));
            }
            FieldEdit::Assign(_, value) => Some(value),
            FieldEdit::Replace(..) => {
                return Err(format!("lines have no types; write {key}=VALUE"));
            }
            FieldEdit::Remove(_) => None,
        };
        let lines = properties(text).unwrap_or_default();
        let mut found = lines.iter().filter(|line| line.key == key);
        match (found.next(), value) {
            (Some(_), _) if found.next().is_some() => {
                Err(format!("the key {key} appears twice; use zk edit"))
            }
            (Some(line), Some(value)) => Ok(Some((line.value.clone(), value.clone()))),
            (Some(line), None) => Ok(Some((line.span.clone(), String::new()))),
            (None, None) => self.check_missing(missing).map(|()| None),
            (None, Some(_)) if !is_key(&key) => Err(format!("{key} cannot be the key of a line")),
            (None, Some(value)) => {
                self.check_missing(missing)?;
                let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
                let line = if text.is_empty() || text.ends_with('\n') {
                    format!("{key}={value}{newline}")
                } else {
                    format!("{newline}{key}={value}")
                };
                Ok(Some((text.len()..text.len(), line)))
            }
        }
    }
}

/// A part of a text, and its replacement.
type Splice = (Range<usize>, String);

/// One interpretation of a name with dots: `a.b` may be the key `a.b`, or the key `b` inside `a`.
struct Reading<'a> {
    /// The keys that exist.
    found: Vec<String>,
    /// The rest of the name.
    missing: &'a [String],
}

/// Returns the ways in which the `parts` of a name can be joined to keys of the JSON value at `span`.
fn readings<'a>(text: &str, span: &Range<usize>, parts: &'a [String]) -> Vec<Reading<'a>> {
    let mut all = Vec::new();
    if part(text, span.clone()).starts_with(['{', '[']) {
        let members = members(text, span);
        for length in 1..=parts.len() {
            let (first, rest) = parts.split_at(length);
            let key = first.join(".");
            let Some(member) = members.iter().find(|member| member.key.as_ref() == Some(&key))
            else {
                continue;
            };
            for mut reading in readings(text, &member.value, rest) {
                reading.found.insert(0, key.clone());
                all.push(reading);
            }
        }
    }
    if all.is_empty() {
        all.push(Reading { found: Vec::new(), missing: parts });
    }
    all
}

/// Returns where a new last member goes, and its text in the layout of the last existing member.
fn insertion(
    text: &str,
    span: &Range<usize>,
    members: &[Member],
    key: &str,
    value: &str,
) -> Result<Splice, String> {
    let is_object = part(text, span.clone()).starts_with('{');
    if !is_object && key != "-" && key != members.len().to_string() {
        return Err(format!(
            "the array has {} elements, and no element {key}; - appends one",
            members.len()
        ));
    }
    let key = if is_object { quoted(key) } else { String::new() };
    let Some(last) = members.last() else {
        let colon = if is_object { ":" } else { "" };
        return Ok((span.start + 1..span.end - 1, format!("{key}{colon}{value}")));
    };
    let before = part(text, 0..last.key_span.start);
    let colon = part(text, last.key_span.end..last.value.start);
    let mut indent = part(before, before.trim_end().len()..before.len());
    if members.len() == 1 && indent.is_empty() && colon.ends_with(' ') {
        indent = " ";
    }
    Ok((last.value.end..last.value.end, format!(",{indent}{key}{colon}{value}")))
}

/// Returns `data` with `edits` applied in order. Compressed data is compressed again if it has changed.
///
/// ```
/// use zkcells_change::fields::{MissingFields, patch};
/// let path = zkcells::ZkPath::new("/config")?;
/// let edits = ["pool=20".parse().unwrap()];
/// let new = patch(&path, br#"{"z": 1.50, "pool": 10}"#, &edits, MissingFields::default())?;
/// assert_eq!(new, br#"{"z": 1.50, "pool": 20}"#);
/// # Ok::<(), zkcells::Error>(())
/// ```
///
/// # Errors
///
/// `BadData` if `data` is neither a JSON object or array nor `KEY=VALUE` lines, or if an edit does not fit it.
pub fn patch(
    path: &ZkPath,
    data: &[u8],
    edits: &[FieldEdit],
    missing: MissingFields,
) -> Result<Vec<u8>, Error> {
    let failed = |why: String| Error::new("", path, ErrorKind::BadData).with_detail(why);
    let lines = str::from_utf8(data).ok().filter(|text| is_patchable(text));
    let old = match lines {
        Some(text) => Cow::Borrowed(text),
        None => json_text(data).map_err(|why| {
            failed(format!("its data is not KEY=VALUE lines, and not JSON: {why}"))
        })?,
    };
    let splice = if lines.is_some() { FieldEdit::splice_lines } else { FieldEdit::splice };
    let mut text = old.to_string();
    for edit in edits {
        if let Some((span, new)) = splice(edit, &text, missing).map_err(failed)? {
            text.replace_range(span, &new);
        }
    }
    match Compression::unpack(data) {
        _ if text == old => Ok(data.to_vec()),
        Some((format, _)) => format.pack(text.as_bytes()).map_err(|err| failed(err.to_string())),
        None => Ok(text.into_bytes()),
    }
}

/// Returns a JSON value without the white space between its tokens.
fn compact(value: &str) -> String {
    let mut text = String::new();
    let mut rest = value;
    while let Some(start) = rest.find('"') {
        let end = end_of_value(rest, start);
        text.extend(part(rest, 0..start).split_whitespace());
        text += part(rest, start..end);
        rest = part(rest, end..rest.len());
    }
    text.extend(rest.split_whitespace());
    text
}

/// Returns the keys and values of `value`, if it is an object whose keys all have names.
fn entries(value: &str) -> Option<Vec<(String, &str)>> {
    let span = whole_value(value);
    let members = part(value, span.clone()).starts_with('{').then(|| members(value, &span))?;
    members.into_iter().map(|member| Some((member.key?, part(value, member.value)))).collect()
}

/// Returns the elements of `value` if it is a JSON array, or else its lines, or else its parts between commas.
pub(crate) fn list_items(value: &str) -> Vec<&str> {
    if value.starts_with('[') && is_json(value.as_bytes()) {
        let elements = members(value, &whole_value(value));
        return elements.into_iter().map(|element| part(value, element.value)).collect();
    }
    let separator = if value.trim_end().contains('\n') { '\n' } else { ',' };
    value.split(separator).collect()
}

/// Returns the edits that turn `old` into `new`, if both are JSON objects or both are `KEY=VALUE` lines.
///
/// Arrays are replaced whole. Returns `None` if a repeated key changes, if more than 1,000 fields change, if their
/// names would take more than 16 MiB, or if a top-level key has an unpaired surrogate.
pub fn edits_between(old: &[u8], new: &[u8]) -> Option<Vec<FieldEdit>> {
    let mut edits = Vec::new();
    if let Some((old, new)) = line_fields(old).zip(line_fields(new)) {
        for KeyChange { key, new, .. } in changed_keys(&old, &new, str::to_owned)? {
            let name = FieldName::default().child(key);
            edits.push(match new {
                Some(value) => FieldEdit::Assign(name, value.into()),
                None => FieldEdit::Remove(name),
            });
        }
    } else {
        let old = json_text(old).ok()?;
        let new = json_text(new).ok()?;
        let mut budget = MAX_NAME_BYTES;
        add_edits(
            &FieldName::default(),
            &entries(&old)?,
            &entries(&new)?,
            &mut edits,
            &mut budget,
        )?;
    }
    (edits.len() <= MAX_EDITS).then_some(edits)
}

/// The most edits between two texts. [`patch`] scans the text once for each edit.
const MAX_EDITS: usize = 1000;

/// A key whose value differs between two lists of members. `None` means that the key is missing.
struct KeyChange<'a> {
    key: &'a str,
    old: Option<&'a str>,
    new: Option<&'a str>,
}

/// Returns the keys whose values differ after `normalize`: first in the order of `new`, then the removed keys.
///
/// Returns `None` if such a key is repeated, because an edit cannot name one of its occurrences.
fn changed_keys<'a, V: AsRef<str>>(
    old: &'a [(String, V)],
    new: &'a [(String, V)],
    normalize: fn(&str) -> String,
) -> Option<Vec<KeyChange<'a>>> {
    let mut old_values = values_by_key(old);
    let mut new_values = values_by_key(new);
    let mut changes = Vec::new();
    for (key, _) in new.iter().chain(old) {
        // Both are empty when a key comes up again.
        let old = old_values.remove(key.as_str()).unwrap_or_default();
        let new = new_values.remove(key.as_str()).unwrap_or_default();
        if old.iter().copied().map(normalize).eq(new.iter().copied().map(normalize)) {
            continue;
        }
        if old.len() > 1 || new.len() > 1 {
            return None;
        }
        changes.push(KeyChange { key, old: old.first().copied(), new: new.first().copied() });
    }
    Some(changes)
}

fn values_by_key<V: AsRef<str>>(members: &[(String, V)]) -> HashMap<&str, Vec<&str>> {
    let mut values: HashMap<&str, Vec<&str>> = HashMap::new();
    for (key, value) in members {
        values.entry(key).or_default().push(value.as_ref());
    }
    values
}

/// Returns `None` if a repeated key changes, or if the names take more bytes than are left in `budget`.
fn add_edits(
    parent: &FieldName,
    old: &[(String, &str)],
    new: &[(String, &str)],
    edits: &mut Vec<FieldEdit>,
    budget: &mut usize,
) -> Option<()> {
    for KeyChange { key, old, new } in changed_keys(old, new, compact)? {
        let name = parent.child_within(key, budget)?;
        let objects = old.and_then(entries).zip(new.and_then(entries));
        match (objects.filter(|_| name.keys.len() < MAX_DEPTH), new) {
            (Some((old, new)), _) => add_edits(&name, &old, &new, edits, budget)?,
            (None, Some(value)) => edits.push(FieldEdit::Replace(name, value.into())),
            (None, None) => edits.push(FieldEdit::Remove(name)),
        }
    }
    Some(())
}

/// Whether `current` has all changes from `base` to `changed`, field by field. Its other fields may have changed, too.
pub(crate) fn includes_changes(base: &[u8], changed: &[u8], current: &[u8]) -> bool {
    let edits = edits_between(base, changed).zip(edits_between(base, current));
    edits.is_some_and(|(ours, all)| ours.iter().all(|edit| all.contains(edit)))
}

fn comments(data: &[u8]) -> impl Iterator<Item = &str> {
    let lines = str::from_utf8(data).unwrap_or_default().lines();
    lines.map(str::trim).filter(|line| line.starts_with('#'))
}

/// Returns the names and values of the fields of a JSON object, or of lines of the form `KEY=VALUE`.
///
/// The fields of nested objects are listed in their place. An array is one value. A repeated name gets a number, as in
/// `host (2)`, and all comment lines are the field `(comments)`. Returns `None` for other data, if the names would take
/// more than 16 MiB, or if a top-level key has an unpaired surrogate.
pub fn fields_of(data: &[u8]) -> Option<Vec<(String, String)>> {
    let Ok(text) = json_text(data) else {
        return Some(with_comments(with_repeats_numbered(line_fields(data)?), data));
    };
    let mut fields = Vec::new();
    let mut budget = MAX_NAME_BYTES;
    add_fields(&FieldName::default(), entries(&text)?, &mut fields, &mut budget)?;
    Some(fields)
}

/// Like [`fields_of`], for a single `KEY=VALUE` line. It could be any text, so it counts only if `names` has its key.
pub(crate) fn fields_of_named_line(
    data: &[u8],
    names: &[FieldName],
) -> Option<Vec<(String, String)>> {
    let text = str::from_utf8(data).ok().filter(|text| !names.is_empty() && is_patchable(text))?;
    let line = properties(text).filter(|lines| lines.len() == 1)?.pop()?;
    let is_named = names.iter().any(|name| name.contains(line.key));
    is_named.then(|| with_comments(vec![(line.key.into(), part(text, line.value).into())], data))
}

fn with_comments(mut fields: Vec<(String, String)>, data: &[u8]) -> Vec<(String, String)> {
    let lines: Vec<_> = comments(data).collect();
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

/// The most bytes of all field names of a node. Each name repeats the names of the objects around it.
const MAX_NAME_BYTES: usize = 16 << 20;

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

/// A line of the form `KEY=VALUE`, by its place in the text.
struct Property<'a> {
    key: &'a str,
    value: Range<usize>,
    /// The whole line with its end.
    span: Range<usize>,
}

fn is_key(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

/// Returns the lines of `text` apart from comments, if they all have the form `KEY=VALUE`.
fn properties(text: &str) -> Option<Vec<Property<'_>>> {
    let mut properties = Vec::new();
    let mut end = 0;
    for line in text.split_inclusive('\n') {
        let span = end..end + line.len();
        end = span.end;
        let content = line.trim_end();
        if content.is_empty() || content.trim_start().starts_with('#') {
            continue;
        }
        // In Java's properties, a backslash continues the value in the next line.
        let (key, value) = content.split_once('=').filter(|_| !content.ends_with('\\'))?;
        let key = Some(key.trim()).filter(|key| is_key(key))?;
        let value_end = span.start + content.len();
        let value = value_end - value.trim_start().len()..value_end;
        properties.push(Property { key, value, span });
    }
    Some(properties)
}

/// Returns the keys and values of several `KEY=VALUE` lines. One line may be anything, such as Base64.
fn line_fields(data: &[u8]) -> Option<Vec<(String, String)>> {
    let text = str::from_utf8(data).ok()?;
    let lines = properties(text).filter(|lines| lines.len() > 1)?;
    Some(lines.into_iter().map(|line| (line.key.into(), part(text, line.value).into())).collect())
}

/// Whether `text` has `KEY=VALUE` lines. A single one counts unless its value could be the padding of Base64, or could
/// hold further fields, as in `count=5,bytes=100`.
fn is_patchable(text: &str) -> bool {
    let is_field = |item: &str| item.split_once('=').is_some_and(|(key, _)| is_key(key.trim()));
    match properties(text).as_deref() {
        None | Some([]) => false,
        Some([only]) => {
            let value = part(text, only.value.clone());
            let has_fields = |separator: char| value.split(separator).skip(1).any(is_field);
            !matches!(value, "" | "=") && !",;&| \t".chars().any(has_fields)
        }
        Some(_) => true,
    }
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
    decoded.as_str().map_or_else(|| decoded.content.escape_ascii().to_string(), String::from)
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
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    fn patched(text: &str, edit: &str) -> Result<String, String> {
        patched_with(text, edit, MissingFields::ALLOWED)
    }

    fn patched_with(text: &str, edit: &str, missing: MissingFields) -> Result<String, String> {
        let edit = match edit.strip_prefix('!') {
            Some(name) => FieldEdit::Remove(name.parse()?),
            None => edit.parse()?,
        };
        let new = patch(&ZkPath::root(), text.as_bytes(), &[edit], missing);
        new.map(|data| String::from_utf8(data).unwrap()).map_err(|err| err.detail().unwrap().into())
    }

    /// Kafka 3 stores the settings of a topic like this.
    const TOPIC: &str = r#"{"version":1,"config":{"retention.ms":"-1"}}"#;

    #[test]
    fn a_name_with_dots_finds_a_key_with_dots() {
        for (text, edit, expected) in [
            (TOPIC, "config.retention.ms=1000", &*TOPIC.replace("-1", "1000")),
            (TOPIC, "!config.retention.ms", r#"{"version":1,"config":{}}"#),
            (r#"{"db":{},"db.pool":10}"#, "db.pool=20", r#"{"db":{},"db.pool":20}"#),
            (r#"{"a.b":{"c":[1]}}"#, "a.b.c.-=2", r#"{"a.b":{"c":[1,2]}}"#),
        ] {
            assert_eq!(patched_with(text, edit, MissingFields::default()).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn a_patch_never_guesses_a_structure_or_a_type() {
        for edit in ["confg.typo=1", "typo=1", "/a/b=1", "!typo", "!version.x", "config.a.b=1"] {
            let why = patched_with(TOPIC, edit, MissingFields::default()).unwrap_err();
            assert!(why.contains("it has no field"), "{edit}: {why}");
        }
        for (text, edit, why) in [
            (TOPIC, "config.segment.ms=x", "/config/segment.ms or /config/segment/ms"),
            (TOPIC, "/config/segment.ms=1", "the values beside it are strings"),
            (r#"{"a":{"b":1},"a.b":1}"#, "a.b=2", "/a/b or /a.b"),
        ] {
            assert!(patched(text, edit).unwrap_err().contains(why), "{edit}");
        }
    }

    #[test]
    fn several_fields_in_a_single_line_are_refused() {
        let refused = ["a=1,b=2", "a = 1, b = 2\n", "a=1;b=2", "a=1&b=2", "a=1 b=2"];
        let accepted = ["a=1,2", "a=YQ==", "a=cn=x,dc=y\nb=2"];
        let mut all = [&refused[..], &accepted[..]].concat();
        all.retain(|text| patched(text, "a=5").is_ok());
        assert_eq!(all, accepted);
    }

    #[test]
    fn lines_keep_their_comments_and_their_layout() {
        let text = "# pools\r\ndb.pool = 10 \r\nlog=info\r\n";
        for (text, edit, expected) in [
            (text, "db.pool=20", "# pools\r\ndb.pool = 20 \r\nlog=info\r\n"),
            (text, "!db.pool", "# pools\r\nlog=info\r\n"),
            (text, "a=b", &format!("{text}a=b\r\n")),
            ("a=1", "b=2", "a=1\nb=2"),
        ] {
            assert_eq!(patched(text, edit).as_deref(), Ok(expected), "{edit}");
        }
        for (text, edit) in
            [("a=1\na=2", "a=3"), ("a=1", "a=2\nb=3"), ("YQ==", "a=1"), ("a=1\\\nb=2", "b=3")]
        {
            assert!(patched(text, edit).is_err(), "{text} {edit}");
        }
    }

    #[test]
    fn a_change_is_included_while_its_own_fields_keep_their_values() {
        let base = br#"{"db":{"pool":1},"log":1}"#;
        let changed = br#"{"db":{"pool":2},"log":1}"#;
        for (current, expected) in [
            (r#"{"db":{"pool":2}}"#, true),
            (r#"{"db":{"pool":1},"log":2}"#, false),
            (r#"{"db":{"pool":3},"log":1}"#, false),
            (r#"{"log":1}"#, false),
        ] {
            assert_eq!(includes_changes(base, changed, current.as_bytes()), expected, "{current}");
        }
    }

    #[test]
    fn objects_are_compared_unless_a_repeated_key_changes() {
        for form in ["OBJECT", r#"{"db":OBJECT}"#] {
            let text = |a, b, c| {
                let object = format!(r#"{{"a":1,"a":{a},"b":{b},"c":{c}}}"#);
                form.replace("OBJECT", &object).into_bytes()
            };
            assert!(includes_changes(&text(2, 1, 1), &text(2, 2, 1), &text(2, 2, 3)));
            assert_eq!(edits_between(&text(2, 1, 1), &text(3, 1, 1)), None);
        }
    }

    #[test]
    fn a_key_with_an_unpaired_surrogate_is_not_mistaken_for_an_index() {
        let text = br#"{"\ud800":1,"b":1}"#;
        assert_eq!(edits_between(br#"{"b":1}"#, text), None);
        assert_eq!(patched(r#"{"\ud800":1}"#, "0=2").unwrap(), r#"{"\ud800":1,"0":2}"#);
    }

    #[test]
    fn a_repeated_object_differs_from_one_with_all_its_fields() {
        assert_ne!(
            fields_of(br#"{"db":{"a":1},"db":{"b":2}}"#),
            fields_of(br#"{"db":{"a":1,"b":2}}"#)
        );
    }

    #[test]
    fn edits_are_limited_in_number_and_in_the_size_of_their_names() {
        let count = |key: &str, fields: usize| {
            let members: Vec<_> = (0..fields).map(|index| format!(r#""{index}":0"#)).collect();
            let old = format!(r#"{{"{key}":{{}}}}"#);
            let new = format!(r#"{{"{key}":{{{}}}}}"#, members.join(","));
            edits_between(old.as_bytes(), new.as_bytes()).map(|edits| edits.len())
        };
        assert_eq!(count("db", 1000), Some(1000));
        assert_eq!(count("db", 1001), None);
        assert_eq!(count(&"k".repeat(MAX_NAME_BYTES / 100), 101), None);

        let lines = |value| (0..1001).map(|key| format!("{key}={value}\n")).collect::<String>();
        assert!(edits_between(lines(1).as_bytes(), lines(2).as_bytes()).is_none());
    }

    #[test]
    fn lines_are_compared_unless_a_repeated_key_changes() {
        assert_eq!(edits_between(b"a=1\na=2\nb=1", b"a=1\na=2\nb=2").unwrap().len(), 1);
        assert_eq!(edits_between(b"a=1\na=2\nb=1", b"a=2\nb=1"), None);
    }

    #[test]
    fn a_patch_keeps_the_order_and_the_layout_of_the_rest() {
        let pretty = "{\n  \"z\": 1.50,\n  \"db\": {\"pool\" : 10}\n}\n";
        for (text, edit, expected) in [
            (pretty, "db.pool=20", "{\n  \"z\": 1.50,\n  \"db\": {\"pool\" : 20}\n}\n"),
            (
                pretty,
                "/a/b=x",
                "{\n  \"z\": 1.50,\n  \"db\": {\"pool\" : 10},\n  \"a\": {\"b\":\"x\"}\n}\n",
            ),
            (pretty, "!z", "{\n  \"db\": {\"pool\" : 10}\n}\n"),
            (pretty, "!db", "{\n  \"z\": 1.50\n}\n"),
            (pretty, "!none.x", pretty),
            (r#"{"v":"1.9"}"#, "v=1.10", r#"{"v":"1.10"}"#),
            (r#"{"v":"1.9"}"#, "v:=2", r#"{"v":2}"#),
            (r#"{"a.b":["}\"",2]}"#, "/a.b/-=3", r#"{"a.b":["}\"",2,3]}"#),
            ("{ }", "a=true", r#"{"a":true}"#),
        ] {
            assert_eq!(patched(text, edit).as_deref(), Ok(expected), "{edit}");
        }
    }

    #[test]
    fn a_patch_that_does_not_fit_is_refused() {
        for (text, edit, why) in [
            (r#"{"pool":10}"#, "pool=2O", "is a number"),
            (r#"{"pool":10}"#, "pool.size=2", "is below a number"),
            (r#"{"a":1,"a":2}"#, "a=3", "twice"),
            ("[1]", "5=3", "no element 5"),
            ("{", "a=3", "not JSON"),
        ] {
            assert!(patched(text, edit).unwrap_err().contains(why), "{edit}");
        }
    }

    fn objects() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            any::<i8>().prop_map(Value::from),
            r#"[ ,:"\\{}\[\]é]{0,4}"#.prop_map(Value::from),
            Just(Value::Null)
        ];
        let object = |values| {
            prop::collection::btree_map(r#"[a."/]{0,2}"#, values, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect()))
        };
        object(
            leaf.prop_recursive(3, 12, 3, move |inner| {
                prop_oneof![
                    prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                    object(inner)
                ]
            })
            .boxed(),
        )
    }

    proptest! {
        #[test]
        fn the_edits_between_two_objects_turn_one_into_the_other(old in objects(), new in objects(), pretty: bool) {
            let text = if pretty { format!("{old:#}") } else { old.to_string() };
            let edits = edits_between(text.as_bytes(), new.to_string().as_bytes()).unwrap();
            let result = patch(&ZkPath::root(), text.as_bytes(), &edits, MissingFields::ALLOWED).unwrap();
            prop_assert_eq!(serde_json::from_slice::<Value>(&result).unwrap(), new);
        }
    }
}
