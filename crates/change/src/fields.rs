//! The fields of JSON nodes: changes that keep the layout of the text, and comparison across cells.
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
pub struct FieldName(Vec<String>);

impl FieldName {
    fn child(&self, key: &str) -> FieldName {
        FieldName(self.0.iter().cloned().chain([key.to_owned()]).collect())
    }
}

impl FromStr for FieldName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(pointer) = text.strip_prefix('/') {
            let keys = pointer.split('/').map(|key| key.replace("~1", "/").replace("~0", "~"));
            return Ok(FieldName(keys.collect()));
        }
        let keys: Vec<String> =
            text.strip_prefix('.').unwrap_or(text).split('.').map(String::from).collect();
        if keys.iter().any(String::is_empty) {
            return Err(
                "expected a field such as db.pool, or a JSON Pointer such as /db/pool".into()
            );
        }
        Ok(FieldName(keys))
    }
}

impl fmt::Display for FieldName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.iter().all(|key| !key.is_empty() && !key.contains(['.', '/'])) {
            return f.write_str(&self.0.join("."));
        }
        self.0
            .iter()
            .try_for_each(|key| write!(f, "/{}", key.replace('~', "~0").replace('/', "~1")))
    }
}

/// A change to one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldEdit {
    /// `FIELD=TEXT`: the field keeps its type. A new field is JSON if the text is, and a string otherwise.
    Assign(FieldName, String),
    /// `FIELD:=JSON`: the field gets exactly this value.
    Replace(FieldName, String),
    /// The field is removed, if it exists.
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
    /// The key, or the index in an array.
    key: String,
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
        let key = serde_json::from_str(part(text, key_span.clone()))
            .unwrap_or_else(|_| members.len().to_string());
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

    /// Returns the part of `text` to replace, and its replacement; `None` if there is nothing to do.
    fn splice(&self, text: &str) -> Result<Option<(Range<usize>, String)>, String> {
        let mut span = whole_value(text);
        let mut keys = self.name().0.iter();
        while let Some(key) = keys.next() {
            let container = part(text, span.clone());
            if !container.starts_with(['{', '[']) {
                return match self {
                    FieldEdit::Remove(_) => Ok(None),
                    _ => Err(format!("{} leads through {}", self.name(), type_of(container))),
                };
            }
            let members = members(text, &span);
            let mut found = members.iter().enumerate().filter(|(_, member)| member.key == *key);
            let Some((index, member)) = found.next() else {
                let Some(value) = self.new_value(None)? else { return Ok(None) };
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
}

/// Returns where a new last member goes, and its text in the layout of the last existing member.
fn insertion(
    text: &str,
    span: &Range<usize>,
    members: &[Member],
    key: &str,
    value: &str,
) -> Result<(Range<usize>, String), String> {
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
/// use zkcells_change::fields::patch;
/// let path = zkcells::ZkPath::new("/config")?;
/// let new = patch(&path, br#"{"z": 1.50, "pool": 10}"#, &["pool=20".parse().unwrap()])?;
/// assert_eq!(new, br#"{"z": 1.50, "pool": 20}"#);
/// # Ok::<(), zkcells::Error>(())
/// ```
///
/// # Errors
///
/// `BadData` if `data` is not a JSON object or array, or if an edit does not fit it.
pub fn patch(path: &ZkPath, data: &[u8], edits: &[FieldEdit]) -> Result<Vec<u8>, Error> {
    let failed = |why: String| Error::new("", path, ErrorKind::BadData).with_detail(why);
    let old = json_text(data).map_err(|why| failed(format!("its data is not JSON: {why}")))?;
    let mut text = old.to_string();
    for edit in edits {
        if let Some((span, new)) = edit.splice(&text).map_err(failed)? {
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

/// Returns the keys and values of `value`, if it is an object.
fn entries(value: &str) -> Option<Vec<(String, &str)>> {
    let span = whole_value(value);
    let members = part(value, span.clone()).starts_with('{').then(|| members(value, &span))?;
    Some(members.into_iter().map(|member| (member.key, part(value, member.value))).collect())
}

/// Returns the edits that turn the JSON object `old` into `new`; `None` unless both are objects. Arrays are replaced whole.
pub fn edits_between(old: &[u8], new: &[u8]) -> Option<Vec<FieldEdit>> {
    let mut edits = Vec::new();
    add_edits(&FieldName::default(), &json_text(old).ok()?, &json_text(new).ok()?, &mut edits)?;
    Some(edits)
}

fn add_edits(name: &FieldName, old: &str, new: &str, edits: &mut Vec<FieldEdit>) -> Option<()> {
    let old = entries(old).filter(|_| name.0.len() < MAX_DEPTH)?;
    let new = entries(new)?;
    let mut unmatched: HashMap<&str, &str> =
        old.iter().map(|(key, value)| (key.as_str(), *value)).collect();
    for (key, value) in &new {
        let name = name.child(key);
        let is_handled = unmatched.remove(key.as_str()).is_some_and(|old| {
            compact(old) == compact(value) || add_edits(&name, old, value, edits).is_some()
        });
        if !is_handled {
            edits.push(FieldEdit::Replace(name, (*value).into()));
        }
    }
    let removed = old.iter().filter(|(key, _)| unmatched.contains_key(key.as_str()));
    edits.extend(removed.map(|(key, _)| FieldEdit::Remove(name.child(key))));
    Some(())
}

/// Returns the names and values of the fields of a JSON object, or of lines of the form `KEY=VALUE`.
///
/// The fields of nested objects are listed in their place. An array is one value.
pub fn fields_of(data: &[u8]) -> Option<Vec<(String, String)>> {
    let Ok(text) = json_text(data) else { return properties(data) };
    let mut fields = Vec::new();
    add_fields(&FieldName::default(), entries(&text)?, &mut fields);
    Some(fields)
}

fn add_fields(name: &FieldName, members: Vec<(String, &str)>, fields: &mut Vec<(String, String)>) {
    for (key, value) in members {
        let name = name.child(&key);
        match entries(value).filter(|nested| !nested.is_empty() && name.0.len() < MAX_DEPTH) {
            Some(nested) => add_fields(&name, nested, fields),
            None => fields.push((name.to_string(), compact(value))),
        }
    }
}

fn properties(data: &[u8]) -> Option<Vec<(String, String)>> {
    let lines = str::from_utf8(data).ok()?.lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let is_key = |key: &str| {
        !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    let field = |line: &str| {
        let (key, value) = line.split_once('=').filter(|(key, _)| is_key(key.trim()))?;
        Some((key.trim().to_owned(), value.trim().to_owned()))
    };
    // One line may be anything, such as Base64.
    lines.map(field).collect::<Option<Vec<_>>>().filter(|fields| fields.len() > 1)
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
}

/// Returns the fields of the node `path` as [`fields_of`] does, or else its decoded data as the field [`WHOLE_DATA`].
pub fn fields_or_data(path: &ZkPath, data: &[u8]) -> Vec<(String, String)> {
    let decoded = Decoded::new(path, data);
    fields_of(&decoded.content).unwrap_or_else(|| {
        vec![(WHOLE_DATA.into(), decoded.as_str().map_or_else(|| decoded.text(), String::from))]
    })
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
        values.sort_by_key(|(_, cells)| std::cmp::Reverse(cells.len()));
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
        let edit = match edit.strip_prefix('!') {
            Some(name) => FieldEdit::Remove(name.parse()?),
            None => edit.parse()?,
        };
        let new = patch(&ZkPath::root(), text.as_bytes(), &[edit]);
        new.map(|data| String::from_utf8(data).unwrap()).map_err(|err| err.detail().unwrap().into())
    }

    #[test]
    fn a_patch_keeps_the_order_and_the_layout_of_the_rest() {
        let pretty = "{\n  \"z\": 1.50,\n  \"db\": {\"pool\" : 10}\n}\n";
        for (text, edit, expected) in [
            (pretty, "db.pool=20", "{\n  \"z\": 1.50,\n  \"db\": {\"pool\" : 20}\n}\n"),
            (
                pretty,
                "a.b=x",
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
            (r#"{"pool":10}"#, "pool.size=2", "leads through a number"),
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
            let result = patch(&ZkPath::root(), text.as_bytes(), &edits).unwrap();
            prop_assert_eq!(serde_json::from_slice::<Value>(&result).unwrap(), new);
        }
    }
}
