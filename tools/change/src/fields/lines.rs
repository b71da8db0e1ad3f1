//! The fields of `KEY=VALUE` lines: the part of Java's properties that other readers, such as shells, read alike.
//!
//! Values keep their escapes, and the blanks at their ends.

use std::collections::HashMap;
use std::ops::Range;

use zkcells_text::properties::{self, BLANKS, COMMENT_STARTS};

use super::edit::{FieldEdit, MissingFields};
use super::name::MAX_NAME_BYTES;

/// A line of the form `KEY=VALUE`.
pub(super) struct Line {
    pub(super) key: String,
    pub(super) value: String,
    /// Its place in the text, with its end.
    span: Range<usize>,
}

fn is_key(text: &str) -> bool {
    let is_plain = |c: char| c.is_alphanumeric() || "._-[]".contains(c);
    text.starts_with(|first| first != '[') && text.chars().all(is_plain)
}

/// Returns the lines of `text` apart from comments. Fails at the first one that is not `KEY=VALUE`.
pub(super) fn parse(text: &str) -> Result<Vec<Line>, String> {
    let mut budget = MAX_NAME_BYTES;
    let line = |property: properties::Property<'_>| {
        let (key, separator, value) = property.parts();
        let why = if separator != Some('=') {
            "has no = after its key"
        } else if !is_key(key) {
            "has no plain key"
        } else if property.is_continued {
            "ends with a backslash"
        } else if let Some(rest) = budget.checked_sub(size_of::<String>() + key.len()) {
            budget = rest;
            return Ok(Line { key: key.into(), value: value.into(), span: property.span.clone() });
        } else {
            "exceeds 16 MiB of keys"
        };
        Err(format!("line {} {why}", property.line))
    };
    properties::entries(text).map(line).collect()
}

/// Returns the keys and values of several lines. One line may be anything, such as Base64.
pub(super) fn fields(text: &str) -> Option<Vec<(String, String)>> {
    let lines = parse(text).ok().filter(|lines| lines.len() > 1)?;
    Some(lines.into_iter().map(|line| (line.key, line.value)).collect())
}

pub(super) fn comments(text: &str) -> impl Iterator<Item = &str> {
    let lines = zkcells_text::lines(text).map(|(_, line)| line.trim());
    lines.filter(|line| line.starts_with(COMMENT_STARTS))
}

/// Whether `lines` are fields. A single one counts unless its value could be the padding of Base64, or could hold
/// further fields, as in `count=5,bytes=100`.
pub(super) fn are_fields(lines: &[Line]) -> bool {
    let [only] = lines else { return !lines.is_empty() };
    let is_field = |item: &str| item.split_once('=').is_some_and(|(key, _)| is_key(key.trim()));
    let has_fields = |separator: char| only.value.split(separator).skip(1).any(is_field);
    !matches!(only.value.trim_end(), "" | "=") && !",;&| \t".chars().any(has_fields)
}

/// A piece of the text: a line with a field, or the comments between two of them, which have only a `start`.
#[derive(Default)]
struct Piece<'a> {
    start: String,
    value: &'a str,
    end: &'a str,
}

/// Returns `text`, which has these `lines`, after `edits`.
pub(super) fn patch(
    text: &str,
    lines: &[Line],
    edits: &[FieldEdit],
    missing: MissingFields,
) -> Result<String, String> {
    let (mut pieces, mut by_key) = split(text, lines);
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
    for edit in edits {
        let key = edit.name().keys.join(".");
        let value = new_value(edit, &key)?;
        let piece = match by_key.get(&key).map(Vec::as_slice) {
            Some([index]) => pieces.get_mut(*index),
            Some(_) => return Err(format!("the key {key} appears twice; use zk edit")),
            None => None,
        };
        match (piece, value) {
            (Some(piece), Some(value)) => piece.value = value,
            (Some(piece), None) => {
                *piece = Piece::default();
                by_key.remove(&key);
            }
            (None, None) => edit.check_missing(missing)?,
            (None, Some(_)) if !is_key(&key) => {
                return Err(format!("{key} cannot be the key of a line"));
            }
            (None, Some(value)) => {
                edit.check_missing(missing)?;
                let mut end = newline;
                // The text keeps its lack of a last line end.
                if let Some(last) = pieces.iter_mut().rfind(|piece| !piece.start.is_empty())
                    && last.end.is_empty()
                    && !last.start.ends_with(['\n', '\r'])
                {
                    std::mem::swap(&mut last.end, &mut end);
                }
                by_key.insert(key.clone(), vec![pieces.len()]);
                pieces.push(Piece { start: key + "=", value, end });
            }
        }
    }
    Ok(pieces.iter().flat_map(|piece| [&piece.start, piece.value, piece.end]).collect())
}

/// Returns the pieces of `text`, and the indexes of those with each key.
fn split<'a>(text: &'a str, lines: &'a [Line]) -> (Vec<Piece<'a>>, HashMap<String, Vec<usize>>) {
    let part = |span: Range<usize>| text.get(span).unwrap_or_default();
    let comments = |span| Piece { start: part(span).into(), ..Piece::default() };
    let mut pieces = Vec::new();
    let mut by_key: HashMap<String, Vec<usize>> = HashMap::new();
    let mut position = 0;
    for Line { key, value, span } in lines {
        pieces.push(comments(position..span.start));
        let line = part(span.clone());
        let (content, end) = line.split_at(line.trim_end_matches(['\r', '\n']).len());
        by_key.entry(key.clone()).or_default().push(pieces.len());
        pieces.push(Piece {
            start: content.split_at(content.len() - value.len()).0.into(),
            value,
            end,
        });
        position = span.end;
    }
    pieces.push(comments(position..text.len()));
    (pieces, by_key)
}

/// Returns the value that `edit` gives `key`, or `None` for a removal. Fails unless it would be read as it is.
fn new_value<'a>(edit: &'a FieldEdit, key: &str) -> Result<Option<&'a str>, String> {
    match edit {
        FieldEdit::Assign(_, value) if value.contains(['\n', '\r']) || value.ends_with('\\') => {
            Err(format!("the value of {key} contains a line break, or ends with a backslash"))
        }
        FieldEdit::Assign(_, value) if value.starts_with(BLANKS) => {
            Err(format!("the value of {key} starts with a space, which readers skip"))
        }
        FieldEdit::Assign(_, value) if properties::parse(&format!("key={value}")).is_err() => {
            Err(format!(
                r"the value of {key} has a malformed \u escape, so Java could read no line; write \\"
            ))
        }
        FieldEdit::Assign(_, value) => Ok(Some(value)),
        FieldEdit::Replace(..) => Err(format!("lines have no types; write {key}=VALUE")),
        FieldEdit::Remove(_) => Ok(None),
    }
}
