//! Recognizes JSON in a node, and changes its fields without touching the text around them.
//!
//! A container is split into its members when an edit first enters it, so many edits cost no more than one pass.

use std::collections::HashMap;

use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_data::decode::Compression;
use zkcells_text::json::Members;

use super::edit::{FieldEdit, MissingFields};
use super::name::FieldName;

/// Returns the text of `data`, also if it is compressed.
pub(super) fn text_of(data: &[u8]) -> Result<String, String> {
    let content = Compression::unpack(data).map(|(_, content)| content);
    Ok(zkcells_text::decode(content.as_deref().unwrap_or(data))?.into_owned())
}

/// Checks that `text` is a JSON object or array.
pub(super) fn check_container(text: &str) -> Result<(), String> {
    if !text.trim_start().starts_with(['{', '[']) {
        return Err("it is not an object or an array".into());
    }
    zkcells_text::json::parse::<IgnoredAny>(text).map(drop)
}

/// Checks that `data` is a JSON object or array in UTF-8, which is all that most readers accept.
fn check_data(data: &[u8]) -> Result<(), String> {
    let content = Compression::unpack(data).map(|(_, content)| content);
    check_container(&zkcells_text::editable(content.as_deref().unwrap_or(data))?.1)
}

/// Whether `data` is a JSON object or array in UTF-8, also if it is compressed.
pub fn is_json(data: &[u8]) -> bool {
    check_data(data).is_ok()
}

/// Whether `data` is a JSON object, also if it is compressed.
pub fn is_json_object(data: &[u8]) -> bool {
    text_of(data)
        .is_ok_and(|text| text.trim_start().starts_with('{') && check_container(&text).is_ok())
}

/// Checks that `new` is JSON if `old` is a JSON object or array.
///
/// # Errors
///
/// `BadData`, with the place of the syntax error.
pub fn check_json(path: &ZkPath, old: &[u8], new: &[u8]) -> Result<(), Error> {
    match check_data(new) {
        Err(why) if is_json(old) && serde_json::from_slice::<IgnoredAny>(new).is_err() => {
            Err(Error::new("", path, ErrorKind::BadData).with_detail(format!(
                "it holds JSON, and the new data is not JSON ({why}); fix that, or add --allow-invalid-json"
            )))
        }
        _ => Ok(()),
    }
}

/// Returns the keys and values of `value`, if it is an object whose keys all have names.
///
/// A key with an unpaired surrogate has no name.
pub(super) fn entries(value: &str) -> Option<Vec<(String, &str)>> {
    // An error of the parser is costly, because it looks for its line.
    let object = Some(value).filter(|value| value.trim_start().starts_with('{'))?;
    let Members(members) = serde_json::from_str(object).ok()?;
    Some(members.into_iter().map(|(key, value)| (key, value.get())).collect())
}

/// Returns the elements of `value`, if it is an array.
pub(super) fn elements(value: &str) -> Option<Vec<&str>> {
    let elements: Vec<&RawValue> = serde_json::from_str(value).ok()?;
    Some(elements.into_iter().map(RawValue::get).collect())
}

/// Returns the valid JSON `text` after `edits`.
pub(super) fn patch(
    text: &str,
    edits: &[FieldEdit],
    missing: MissingFields,
) -> Result<String, String> {
    let (start, rest) = text.split_at(text.len() - text.trim_start().len());
    let (value, end) = rest.split_at(rest.trim_end().len());
    let mut root = Value::Text(value.into());
    for edit in edits {
        let keys = keys_of(edit, &mut root, missing)?;
        apply(edit, &mut root, &keys, missing)?;
    }
    let mut patched = start.to_owned();
    root.write(&mut patched);
    Ok(patched + end)
}

enum Value {
    Text(String),
    Split(Box<Container>),
}

/// An object or an array.
struct Container {
    is_object: bool,
    /// All members that it has ever had.
    members: Vec<Member>,
    /// The indexes in `members` of those that are not removed, ascending.
    present: Vec<usize>,
    /// The same indexes by key. It is empty for an array.
    by_key: HashMap<String, Vec<usize>>,
    /// The length of the longest key that it has ever had.
    longest_key: usize,
    /// The white space before the closing bracket.
    end: String,
}

struct Member {
    /// The comma and the white space before it.
    separator: String,
    /// The key with its quotes, and the colon with its white space. Both are empty in an array.
    key: String,
    colon: String,
    value: Value,
}

impl Value {
    fn container(&mut self) -> Option<&mut Container> {
        if let Value::Text(text) = self {
            *self = Value::Split(Box::new(Container::parse(text)?));
        }
        if let Value::Split(container) = self { Some(container) } else { None }
    }

    fn type_name(&self) -> &'static str {
        match self {
            Value::Text(text) => type_of(text),
            Value::Split(container) => type_of(container.brackets().0),
        }
    }

    fn write(&self, to: &mut String) {
        let container = match self {
            Value::Text(text) => return to.push_str(text),
            Value::Split(container) => container,
        };
        let (open, close) = container.brackets();
        to.push_str(open);
        for Member { separator, key, colon, value } in container.iter() {
            to.extend([&**separator, key, colon]);
            value.write(to);
        }
        to.extend([&*container.end, close]);
    }
}

impl Container {
    /// Splits the valid JSON `text`. Returns `None` for a value without members.
    fn parse(text: &str) -> Option<Container> {
        let is_object = text.starts_with('{');
        let mut rest = text.strip_prefix(['{', '['])?.strip_suffix(['}', ']'])?;
        let pairs: Vec<(&str, &str)> = if is_object {
            let Members::<&RawValue>(members) = serde_json::from_str(text).ok()?;
            members.into_iter().map(|(key, value)| (key.get(), value.get())).collect()
        } else {
            elements(text)?.into_iter().map(|value| ("", value)).collect()
        };
        // Moves `rest` past its next `token`, and returns the punctuation before that.
        let mut skip = |token: &str| {
            let after = rest.trim_start_matches([' ', '\t', '\n', '\r', ',', ':']);
            let punctuation = rest.split_at(rest.len() - after.len()).0.to_owned();
            rest = after.strip_prefix(token)?;
            Some(punctuation)
        };
        let mut members = Vec::new();
        for (key, value) in pairs {
            let separator = skip(key)?;
            let colon = skip(value)?;
            members.push(Member {
                separator,
                key: key.into(),
                colon,
                value: Value::Text(value.into()),
            });
        }
        let mut container = Container {
            is_object,
            members: Vec::new(),
            present: Vec::new(),
            by_key: HashMap::new(),
            longest_key: 0,
            end: rest.into(),
        };
        members.into_iter().for_each(|member| container.push(member));
        Some(container)
    }

    fn brackets(&self) -> (&'static str, &'static str) {
        if self.is_object { ("{", "}") } else { ("[", "]") }
    }

    fn iter(&self) -> impl DoubleEndedIterator<Item = &Member> {
        self.present.iter().filter_map(|index| self.members.get(*index))
    }

    fn push(&mut self, member: Member) {
        // A key with an unpaired surrogate has no name.
        if self.is_object
            && let Ok(key) = serde_json::from_str::<String>(&member.key)
        {
            self.longest_key = self.longest_key.max(key.len());
            self.by_key.entry(key).or_default().push(self.members.len());
        }
        self.present.push(self.members.len());
        self.members.push(member);
    }

    /// Returns the indexes of the members with `key`, which is a position in an array.
    fn find(&self, key: &str) -> &[usize] {
        if self.is_object {
            return self.by_key.get(key).map_or(&[], Vec::as_slice);
        }
        let position = key.parse().ok().filter(|position: &usize| position.to_string() == key);
        position.and_then(|position| self.present.get(position)).map_or(&[], std::slice::from_ref)
    }

    fn value_mut(&mut self, key: &str) -> Option<&mut Value> {
        let index = *self.find(key).first()?;
        Some(&mut self.members.get_mut(index)?.value)
    }

    /// Removes the member `key`. The next one takes its place in the layout.
    fn remove(&mut self, key: &str) {
        let Some(index) = self.find(key).first().copied() else { return };
        self.by_key.remove(key);
        let position = self.present.partition_point(|other| *other < index);
        self.present.remove(position);
        if self.present.is_empty() {
            self.end.clear();
        }
        if let Some(next) = self.present.get(position)
            && let Ok([removed, next]) = self.members.get_disjoint_mut([index, *next])
        {
            next.separator = std::mem::take(&mut removed.separator);
        }
    }

    /// Adds a last member, in the layout of the one before it.
    fn append(&mut self, key: &str, value: String) -> Result<(), String> {
        let length = self.present.len();
        if !self.is_object && key != "-" && key != length.to_string() {
            return Err(format!(
                "the array has {length} elements, and no element {key}; - appends one"
            ));
        }
        let (key, colon) = if self.is_object { (quoted(key), ":") } else { (String::new(), "") };
        let mut member = Member {
            separator: String::new(),
            key,
            colon: colon.into(),
            value: Value::Text(value),
        };
        if let Some(last) = self.iter().next_back() {
            let mut indent = last.separator.rsplit(',').next().unwrap_or_default();
            if length == 1 && indent.is_empty() && last.colon.ends_with(' ') {
                indent = " ";
            }
            member.separator = format!(",{indent}");
            member.colon.clone_from(&last.colon);
        }
        if length == 0 {
            self.end.clear();
        }
        self.push(member);
        Ok(())
    }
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

/// Applies `edit` to the field that `keys` lead to from `value`.
fn apply(
    edit: &FieldEdit,
    value: &mut Value,
    keys: &[String],
    missing: MissingFields,
) -> Result<(), String> {
    let Some((key, inner_keys)) = keys.split_first() else { return Ok(()) };
    let type_name = value.type_name();
    let Some(container) = value.container() else {
        return match edit {
            FieldEdit::Remove(_) => edit.check_missing(missing),
            _ => Err(format!("{} is below {type_name}, which has no fields", edit.name())),
        };
    };
    if container.find(key).len() > 1 {
        return Err(format!("the key {} appears twice; use zk edit", quoted(key)));
    }
    let Some(old) = container.value_mut(key) else {
        let appends = inner_keys.is_empty() && key == "-" && !container.is_object;
        if !appends {
            edit.check_missing(missing)?;
        }
        let Some(new) = new_value(edit, None)? else { return Ok(()) };
        if inner_keys.is_empty() {
            check_new_type(edit, &new, container)?;
        }
        let nest = |value, key: &String| format!("{{{}:{value}}}", quoted(key));
        return container.append(key, inner_keys.iter().rfold(new, nest));
    };
    if !inner_keys.is_empty() {
        return apply(edit, old, inner_keys, missing);
    }
    match new_value(edit, Some(old.type_name()))? {
        Some(new) => *old = Value::Text(new),
        None => container.remove(key),
    }
    Ok(())
}

/// Returns the JSON that replaces a value of the type `old`, or `None` for a removal.
fn new_value(edit: &FieldEdit, old: Option<&str>) -> Result<Option<String>, String> {
    let (name, text) = match edit {
        FieldEdit::Remove(_) => return Ok(None),
        FieldEdit::Replace(_, json) => return Ok(Some(json.clone())),
        FieldEdit::Assign(name, text) => (name, text),
    };
    let json = serde_json::from_str::<IgnoredAny>(text).is_ok().then(|| text.trim().to_owned());
    match (old, json) {
        (Some("a string"), _) | (None | Some("null"), None) => Ok(Some(quoted(text))),
        (None | Some("null"), json) => Ok(json),
        (Some(old), Some(json)) if old == type_of(&json) => Ok(Some(json)),
        (Some(old), _) => Err(format!(
            "{name} is {old}, and the new value is not; to change its type, write {name}:=JSON"
        )),
    }
}

/// Fails if a new field would be the only one that is not a string, although the user has not chosen a type.
fn check_new_type(edit: &FieldEdit, value: &str, container: &Container) -> Result<(), String> {
    let FieldEdit::Assign(name, _) = edit else { return Ok(()) };
    let is_string = |member: &Member| member.value.type_name() == "a string";
    // From the end, so that an earlier new field ends the search at once.
    if value.starts_with('"')
        || container.present.is_empty()
        || !container.iter().rev().all(is_string)
    {
        return Ok(());
    }
    Err(format!(
        "{name} is new, and the values beside it are strings; write {name}:={value} for {}, or '{name}:={}'",
        type_of(value),
        quoted(value)
    ))
}

/// Returns the keys that lead from `root` to the field of `edit`, or to its place if it is new.
fn keys_of(
    edit: &FieldEdit,
    root: &mut Value,
    missing: MissingFields,
) -> Result<Vec<String>, String> {
    let name = edit.name();
    if !name.is_dotted {
        return Ok(name.keys.clone());
    }
    let mut readings = readings(root, &name.keys);
    // The interpretations that match the most of the name win.
    let fewest_missing = readings.iter().map(|it| it.missing.len()).min().unwrap_or(0);
    readings.retain(|it| it.missing.len() == fewest_missing);
    let nested = |it: &Reading<'_>| FieldName::exact([&it.found[..], it.missing].concat());
    let choices = match &readings[..] {
        [only] if fewest_missing <= 1 => return Ok(nested(only).keys),
        // There is nothing to remove in any interpretation, so the choice does not matter.
        [only, ..] if fewest_missing > 0 && matches!(edit, FieldEdit::Remove(_)) => {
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
        edit.check_missing(missing)?;
    }
    Err(format!("{name} is ambiguous; write {}", choices.join(" or ")))
}

/// One interpretation of a name with dots: `a.b` may be the key `a.b`, or the key `b` inside `a`.
struct Reading<'a> {
    /// The keys that exist.
    found: Vec<String>,
    /// The rest of the name.
    missing: &'a [String],
}

/// Returns the ways in which the `parts` of a name can be joined to keys of `value`.
fn readings<'a>(value: &mut Value, parts: &'a [String]) -> Vec<Reading<'a>> {
    let mut all = Vec::new();
    // The value of the field itself is not split.
    if !parts.is_empty()
        && let Some(container) = value.container()
    {
        for length in 1..=parts.len() {
            let (first, rest) = parts.split_at(length);
            let key = first.join(".");
            // A position in an array has one part.
            if length > 1 && key.len() > container.longest_key {
                break;
            }
            let Some(inner) = container.value_mut(&key) else { continue };
            for mut reading in readings(inner, rest) {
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
