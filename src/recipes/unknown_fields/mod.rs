//! Carries the fields that a `TypedNode`'s type does not know from the stored JSON into a new value's JSON.
//!
//! Serde does not say which fields a type ignores, so three documents are compared:
//!
//! 1. A field of the *stored* document is unknown if the *old* value, written again, lacks it.
//! 2. It moves to the same object of the *new* value. Objects correspond by their keys, and the elements of arrays by
//!    their content, because an index says nothing after an insertion. Where the type may have reordered the stored
//!    elements, each match is checked by decoding the stored element in the place of the written one.
//! 3. A type can also read a field that it does not write, such as an alias. So before and after the move, each field
//!    is dropped that would change what the document decodes to. The unknown fields below it go to the member that the
//!    type writes in its place.
//!
//! An object that the type reads but leaves out, as with `skip_serializing_if`, can have unknown fields, too. If it
//! has any, it is kept whole, and gives them to the new value if that has the object. An object that the type
//! never writes counts as removed. Where the two cannot be told apart, nothing is written. A struct that the update
//! makes the type leave out is written with its unknown fields alone.
//!
//! Unknown values are copied as text, which keeps their numbers exact.

mod complaint;
mod emptied;
mod known;
mod left_out;
mod matching;
mod moves;
mod noise;
mod origins;
mod outline;
mod removed;
mod tags;
mod trials;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::iter::repeat_n;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;
use zkcells_text::json::Members;

use self::known::Side;
use self::moves::Moves;
use self::origins::{Scalars, Sequence};
use self::outline::{Outline, Writer};
use self::trials::rewritten;
use crate::model::{Error, ErrorKind, ZkPath};

/// The depth below which values count as text. Serde decodes no deeper, except into a `RawValue`.
const MAX_DEPTH: usize = 128;
/// How many levels of arrays are tested for their order. Each can double the size of the test.
const MAX_ARRAY_LEVELS: usize = 4;
/// A value that hardly any field accepts. A type that decodes with it in place of a field ignores that field.
const MISFIT: &str = r#"[[{"":[null]}]]"#;

/// Why the unknown fields cannot be kept.
#[derive(Debug, thiserror::Error)]
enum MergeError {
    #[error(
        "an element of an array has the field {0:?}, which this type does not know, and would lose it by being \
         replaced or edited; add it to the type, or discard it by removing the element in an update of its own"
    )]
    ElementReplaced(String),
    #[error("a field that this type does not know is not valid JSON")]
    Invalid,
    #[error(
        "too many keys are spelled otherwise than this type writes them; rewrite the value with set, which discards \
         the fields that the type does not know"
    )]
    TooManySpellings,
    #[error(
        "the entries of a set or a map have fields that this type does not know, and cannot be told apart as they \
         are spelled; add the fields to the type, or discard all unknown fields with set"
    )]
    Ambiguous,
    #[error(
        "the field {0:?} may hold fields that this type does not know, and the type does not write it; add them to \
         the type, or discard all unknown fields with set"
    )]
    NotWritten(String),
}

impl MergeError {
    /// Returns the error for `elements`, which would lose their unknown fields.
    fn replaced<'j>(mut elements: impl Iterator<Item = &'j Json<'j>>) -> Self {
        let key = elements.find_map(|element| element.unknown_key(&|_| true));
        MergeError::ElementReplaced(key.unwrap_or_default().to_owned())
    }
}

/// The value that stored JSON decodes to, as its type writes it.
pub(super) struct Old {
    json: Vec<u8>,
    outline: Outline,
}

impl Old {
    /// Returns `None` if `value`, which was decoded from `stored`, has no JSON form.
    pub(super) fn new<T: Serialize>(stored: &[u8], value: &T) -> Option<Self> {
        let json = serde_json::to_vec(value).ok()?;
        let outline = if json == stored { Outline::default() } else { Outline::of(value) };
        Some(Old { json, outline })
    }
}

/// Returns `new`, the JSON of `value`, with the unknown fields of `stored`, or a `BadData` error of `op` on `path`.
pub(super) fn keep<T: Serialize + DeserializeOwned>(
    op: &'static str,
    path: &ZkPath,
    stored: &[u8],
    old: Option<Old>,
    value: &T,
    new: &[u8],
) -> Result<Vec<u8>, Error> {
    let failed = |why: String| Error::new(op, path, ErrorKind::BadData).with_detail(why);
    let stored = zkcells_text::decode(stored).map_err(|err| failed(err.into()))?;
    let old = old.unwrap_or_else(|| Old { json: new.to_vec(), outline: Outline::of(value) });
    merge(stored.as_bytes(), old, value, new).map_err(|why| failed(why.to_string()))
}

fn merge<T: Serialize + DeserializeOwned>(
    stored: &[u8],
    Old { json, outline }: Old,
    value: &T,
    new: &[u8],
) -> Result<Vec<u8>, MergeError> {
    if stored == json {
        return Ok(new.to_vec());
    }
    let mut old = Json::written(&json, outline)?;
    let stored = Json::parse(stored)?;
    let stored_text = stored.text;
    // The copies of a stored element could get different defaults.
    if let Some(repeated) = rewritten::<T>(&old.with_repeats(MAX_ARRAY_LEVELS)) {
        old.learn_sequences(&Json::parse(&repeated)?, MAX_ARRAY_LEVELS);
    }
    old.learn_unknown(stored);
    old.drop_known::<T>(Side::Old)?;
    if !old.has_unknown() {
        return Ok(new.to_vec());
    }
    if !old.has_true_origins::<T>(stored_text)? {
        return Err(MergeError::Ambiguous);
    }
    let new = Json::written(new, Outline::of(value))?;
    let framed = emptied::with_frames::<T>(&old, &new)?;
    let mut new = match &framed {
        Some(text) => Json::written(text.as_bytes(), Outline::of(value))?,
        None => new,
    };
    let mut moves = Moves::default();
    moves.transfer(old, &mut new);
    moves.finish()?;
    new.drop_known::<T>(Side::New)?;
    if !new.has_true_origins::<T>(new.text)? {
        let elements = new.with_inferred_origin();
        return Err(MergeError::replaced(elements.into_iter().map(|(element, _)| element)));
    }
    if let Some(key) = new.unknown_key(&|role| role == Role::Undecided) {
        return Err(MergeError::NotWritten(key.to_owned()));
    }
    Ok(new.write(&|_, value| Some(value)).into_bytes())
}

/// A JSON value with its text.
struct Json<'a> {
    text: &'a str,
    kind: Kind<'a>,
    /// How the type treats this value, if it is an array.
    sequence: Sequence,
    /// The type that has written it.
    writer: Writer,
    /// The stored value from which it seems to have been decoded, if neither its key nor its position says so.
    origin: Option<&'a str>,
}

enum Kind<'a> {
    Scalar,
    Array(Vec<Json<'a>>),
    Object {
        members: Vec<(String, Json<'a>)>,
        unknown: Vec<UnknownField<'a>>,
        /// The indexes of the members with objects that were not stored under their keys.
        added: Vec<usize>,
    },
}

struct UnknownField<'a> {
    key: String,
    text: &'a str,
    role: Role,
}

/// Why a type has not written a stored field.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Role {
    Ignored,
    /// It is an object with unknown fields that the type reads, but has left out because of its value.
    LeftOut,
    /// It is such an object, or one that the type never writes.
    Undecided,
}

/// Identifies the fields with one key in the objects of one type and with the same known keys, which it treats alike.
type FieldId = u64;

/// Chooses the text to write for an unknown field that has this id and text; `None` leaves it out.
type Choice<'c, 'a> = &'c dyn Fn(FieldId, &'a str) -> Option<&'a str>;

/// Selects scalars by the keys that lead to them, and by their text.
type ScalarFilter<'f> = &'f dyn Fn(&[&str], &str) -> bool;

/// Whether two arrays with the same elements in another order are equal. A set is written in any order.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Matters,
    Ignored,
}

impl<'a> Json<'a> {
    fn parse(data: &'a [u8]) -> Result<Self, MergeError> {
        let parsed = serde_json::from_slice(data).and_then(|raw| Json::of(raw, 0));
        parsed.map_err(|_| MergeError::Invalid)
    }

    /// Parses the JSON of a value that has this `outline`.
    fn written(data: &'a [u8], outline: Outline) -> Result<Self, MergeError> {
        let mut json = Json::parse(data)?;
        json.learn_writers(outline);
        Ok(json)
    }

    fn of(raw: &'a RawValue, depth: usize) -> serde_json::Result<Self> {
        let text = raw.get();
        let kind = match text.as_bytes().first() {
            Some(b'[') if depth < MAX_DEPTH => {
                let elements: Vec<&RawValue> = serde_json::from_str(text)?;
                let elements = elements.into_iter().map(|raw| Json::of(raw, depth + 1));
                Kind::Array(elements.collect::<serde_json::Result<_>>()?)
            }
            Some(b'{') if depth < MAX_DEPTH => {
                // A key may be no Unicode.
                let Ok(Members::<String>(members)) = serde_json::from_str(text) else {
                    return Ok(Json::new(text, Kind::Scalar));
                };
                let members =
                    members.into_iter().map(|(key, raw)| Ok((key, Json::of(raw, depth + 1)?)));
                Kind::Object {
                    members: members.collect::<serde_json::Result<_>>()?,
                    unknown: Vec::new(),
                    added: Vec::new(),
                }
            }
            _ => Kind::Scalar,
        };
        Ok(Json::new(text, kind))
    }

    fn new(text: &'a str, kind: Kind<'a>) -> Self {
        Json { text, kind, sequence: Sequence::Unknown, writer: Writer::default(), origin: None }
    }

    fn learn_writers(&mut self, outline: Outline) {
        self.writer = outline.writer;
        for (child, outline) in self.children_mut().zip(outline.children) {
            child.learn_writers(outline);
        }
    }

    fn children(&self) -> impl Iterator<Item = &Json<'a>> {
        let (elements, members) = match &self.kind {
            Kind::Scalar => (None, None),
            Kind::Array(elements) => (Some(elements), None),
            Kind::Object { members, .. } => (None, Some(members)),
        };
        elements.into_iter().flatten().chain(members.into_iter().flatten().map(|(_, value)| value))
    }

    fn children_mut(&mut self) -> impl Iterator<Item = &mut Json<'a>> {
        let (elements, members) = match &mut self.kind {
            Kind::Scalar => (None, None),
            Kind::Array(elements) => (Some(elements), None),
            Kind::Object { members, .. } => (None, Some(members)),
        };
        elements.into_iter().flatten().chain(members.into_iter().flatten().map(|(_, value)| value))
    }

    fn has_unknown(&self) -> bool {
        self.unknown_key(&|_| true).is_some()
    }

    /// Returns the key of the first unknown field whose role `is_wanted`.
    fn unknown_key(&self, is_wanted: &dyn Fn(Role) -> bool) -> Option<&str> {
        let unknown =
            if let Kind::Object { unknown, .. } = &self.kind { &unknown[..] } else { &[] };
        let own = unknown.iter().find(|field| is_wanted(field.role)).map(|field| &*field.key);
        own.or_else(|| self.children().find_map(|child| child.unknown_key(is_wanted)))
    }

    /// Returns the text of the value, with `replacement` in the place of `part`, which is a slice of it.
    fn with_replaced(&self, part: &str, replacement: &str) -> Result<String, MergeError> {
        let mut text = self.text.to_owned();
        text.replace_range(self.text.substr_range(part).ok_or(MergeError::Invalid)?, replacement);
        Ok(text)
    }

    fn keys(&self) -> impl Iterator<Item = &str> {
        let members =
            if let Kind::Object { members, .. } = &self.kind { &members[..] } else { &[] };
        members.iter().map(|(key, _)| &**key)
    }

    fn has_object(&self) -> bool {
        matches!(self.kind, Kind::Object { .. }) || self.children().any(Json::has_object)
    }

    fn retain_unknown(
        &mut self,
        keep: &mut dyn FnMut(&Writer, FieldId, &mut UnknownField<'a>) -> bool,
    ) {
        if let Kind::Object { members, unknown, .. } = &mut self.kind {
            let id_of = field_ids(&self.writer, members);
            unknown.retain_mut(|field| keep(&self.writer, id_of(field), field));
        }
        self.children_mut().for_each(|child| child.retain_unknown(keep));
    }

    /// Returns the text of the value, with the unknown fields that `choose` selects.
    fn write(&self, choose: Choice<'_, 'a>) -> String {
        self.write_copies(choose, 1)
    }

    /// Returns that text with each selected field twice. A struct refuses that for its own fields.
    fn write_twice(&self, choose: Choice<'_, 'a>) -> String {
        self.write_copies(choose, 2)
    }

    fn write_copies(&self, choose: Choice<'_, 'a>, copies: usize) -> String {
        let write = |value: &Json<'a>| value.write_copies(choose, copies);
        match &self.kind {
            Kind::Scalar => self.text.to_owned(),
            Kind::Array(elements) => {
                format!("[{}]", elements.iter().map(write).collect::<Vec<_>>().join(","))
            }
            Kind::Object { members, unknown, .. } => {
                let id_of = field_ids(&self.writer, members);
                let known = members.iter().map(|(key, value)| member(key, &write(value)));
                let kept = unknown
                    .iter()
                    .filter_map(|it| Some(member(&it.key, choose(id_of(it), it.text)?)))
                    .flat_map(|text| repeat_n(text, copies));
                format!("{{{}}}", known.chain(kept).collect::<Vec<_>>().join(","))
            }
        }
    }

    /// Returns a text that is equal for values with the same known content.
    fn content(&self, order: Order) -> String {
        self.content_without(order, &|_, _| false)
    }

    /// Returns that text without the scalars that `is_hidden` selects.
    fn content_without(&self, order: Order, is_hidden: ScalarFilter<'_>) -> String {
        self.content_below(&mut Vec::new(), order, is_hidden)
    }

    fn content_below<'j>(
        &'j self,
        keys: &mut Vec<&'j str>,
        order: Order,
        is_hidden: ScalarFilter<'_>,
    ) -> String {
        let mut parts: Vec<String> = match &self.kind {
            Kind::Scalar if is_hidden(keys, self.text) => return "?".to_owned(),
            Kind::Scalar => return self.text.to_owned(),
            Kind::Array(elements) => {
                elements.iter().map(|it| it.content_below(keys, order, is_hidden)).collect()
            }
            Kind::Object { members, .. } => {
                let texts = members.iter().map(|(key, value)| {
                    keys.push(key);
                    let content = value.content_below(keys, order, is_hidden);
                    keys.pop();
                    member(key, &content)
                });
                texts.collect()
            }
        };
        let is_object = matches!(self.kind, Kind::Object { .. });
        if is_object || order == Order::Ignored {
            parts.sort_unstable();
        }
        let parts = parts.join(",");
        if is_object { format!("{{{parts}}}") } else { format!("[{parts}]") }
    }

    /// Returns this value and all values in it, each with the keys that lead to it. Those in an array share its keys.
    fn descendants(&self) -> impl Iterator<Item = (Vec<&str>, &Json<'a>)> {
        let mut pending = vec![(Vec::new(), self)];
        std::iter::from_fn(move || {
            let (keys, value) = pending.pop()?;
            match &value.kind {
                Kind::Scalar => {}
                Kind::Array(elements) => {
                    pending.extend(elements.iter().map(|it| (keys.clone(), it)))
                }
                Kind::Object { members, .. } => {
                    pending.extend(
                        members.iter().map(|(key, value)| ([&keys[..], &[&**key]].concat(), value)),
                    );
                }
            }
            Some((keys, value))
        })
    }

    /// Returns the scalars in this value by their keys.
    fn scalars(&self) -> Scalars<'_> {
        let mut scalars = Scalars::new();
        for (keys, value) in self.descendants().filter(|(_, it)| matches!(it.kind, Kind::Scalar)) {
            // This removes differences of spelling, as in escapes and in `1.0`.
            let parsed = serde_json::from_str::<Value>(value.text);
            let text = parsed.map_or_else(|_| value.text.to_owned(), |it| it.to_string());
            scalars.entry(keys).or_default().insert(text.trim_end_matches(".0").to_owned());
        }
        scalars
    }
}

fn member(key: &str, value: &str) -> String {
    format!("{}:{value}", Value::from(key))
}

/// Returns the function that identifies the unknown fields of an object that `writer` has written with these `members`.
fn field_ids(
    writer: &Writer,
    members: &[(String, Json<'_>)],
) -> impl Fn(&UnknownField<'_>) -> FieldId + use<> {
    let mut of_type = DefaultHasher::new();
    (writer.id, writer.tag).hash(&mut of_type);
    let mut of_shape = of_type.clone();
    // An alias clashes only where its field is written, and only the members show a flattened untagged enum.
    members.iter().for_each(|(key, value)| (key, value.writer.name).hash(&mut of_shape));
    let skipped = writer.skipped.clone();
    move |field| {
        // Fields that a type leaves out give its objects many shapes, which would each need a test.
        let is_of_type = field.text == "null" || skipped.contains(&&*field.key);
        let mut id = if is_of_type { of_type.clone() } else { of_shape.clone() };
        (&field.key, field.role).hash(&mut id);
        id.finish()
    }
}
