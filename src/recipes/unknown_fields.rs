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
//! never writes counts as removed.
//!
//! Unknown values are copied as text, which keeps their numbers exact.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::iter::repeat_n;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;
use zkcells_text::json::Members;

use super::origins::{Origin, Scalars, Sequence, each_scalar, origins};
use super::outline::{Outline, Writer};
use crate::model::{Error, ErrorKind, ZkPath};

/// The depth below which values count as text. Serde decodes no deeper, except into a `RawValue`.
const MAX_DEPTH: usize = 128;
/// How many bytes may be decoded to tell unknown fields from other spellings of known ones.
const MAX_TESTED_BYTES: usize = 256 << 20;
/// How many levels of arrays are tested for their order. Each can double the size of the test.
const MAX_ARRAY_LEVELS: usize = 4;
/// How many members of left-out objects are tested. Each test decodes the whole document.
const MAX_TESTED_MEMBERS: usize = 64;
/// A value that hardly any field accepts. A type that decodes with it in place of a field ignores that field.
const MISFIT: &str = r#"[[{"":[null]}]]"#;

/// Why the unknown fields cannot be kept.
#[derive(Debug, thiserror::Error)]
enum MergeError {
    #[error(
        "an element of an array has fields that this type does not know, and would lose them by being replaced or \
         edited; add them to the type, or discard them by removing the element in an update of its own"
    )]
    ElementReplaced,
    #[error("a field that this type does not know is not valid JSON")]
    Invalid,
    #[error(
        "too many keys are spelled otherwise than this type writes them; rewrite the value with set"
    )]
    TooManySpellings,
    #[error(
        "the entries of a set or a map have fields that this type does not know, and cannot be told apart as they \
         are spelled; add the fields to the type, or rewrite the value with set"
    )]
    Ambiguous,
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
    let mut old = Json::parse(&json)?;
    old.learn_writers(outline);
    let stored = Json::parse(stored)?;
    let stored_text = stored.text;
    let old_text = old.text;
    // A default may come from a clock, or be random.
    let is_random = || decoded::<T>(stored_text) != decoded::<T>(old_text);
    if let Some(repeated) = rewritten::<T>(&stored.with_repeats(MAX_ARRAY_LEVELS)) {
        old.learn_sequences(&Json::parse(&repeated)?, MAX_ARRAY_LEVELS);
    }
    old.learn_unknown(stored);
    old.drop_known::<T>(true)?;
    if !old.has_unknown() {
        return Ok(new.to_vec());
    }
    if !old.has_true_origins::<T>(&is_random)? {
        return Err(MergeError::Ambiguous);
    }
    let mut new = Json::parse(new)?;
    new.learn_writers(Outline::of(value));
    let mut moves = Moves::default();
    moves.transfer(old, &mut new);
    moves.finish()?;
    new.drop_known::<T>(false)?;
    if !new.has_true_origins::<T>(&is_random)? {
        return Err(MergeError::ElementReplaced);
    }
    Ok(new.write(&|_, value| Some(value)).into_bytes())
}

/// Returns a text that is equal for documents that decode to the same `T`.
fn decoded<T: Serialize + DeserializeOwned>(text: &str) -> Option<String> {
    Some(Json::parse(&rewritten::<T>(text)?).ok()?.content(Order::Ignored))
}

/// Returns the JSON of the `T` that `text` decodes to.
fn rewritten<T: Serialize + DeserializeOwned>(text: &str) -> Option<Vec<u8>> {
    serde_json::to_vec(&serde_json::from_str::<T>(text).ok()?).ok()
}

/// A JSON value with its text.
struct Json<'a> {
    text: &'a str,
    kind: Kind<'a>,
    /// How the type treats this value, if it is an array.
    sequence: Sequence,
    /// The type that has written it, if it is an object.
    writer: Writer,
    /// Where its unknown fields come from, if neither its key nor its position says so.
    origin: Option<InferredOrigin<'a>>,
}

/// The stored value from which a value seems to have been decoded.
#[derive(Clone, Copy)]
struct InferredOrigin<'a> {
    text: &'a str,
    /// Whether another one fits as well.
    is_guess: bool,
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
    /// Whether it is an object with unknown fields that the type reads, but has left out.
    is_left_out: bool,
}

/// Identifies the fields with one key in the objects of one type and with the same known keys, which it treats alike.
type FieldId = u64;

/// The fields that change what a document decodes to, each with the key of which it is an alias, if serde names that.
type Clashes = HashMap<FieldId, Option<String>>;

/// Chooses the text to write for an unknown field that has this id and text; `None` leaves it out.
type Choice<'c, 'a> = &'c dyn Fn(FieldId, &'a str) -> Option<&'a str>;

/// What a type does with a member of an object that it has left out.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Use {
    Ignored,
    /// It reads the member, but no other valid value is known.
    Read,
    /// It would write the object if the member had another value.
    Written,
    /// It reads another value of the member, or any JSON as the whole object, and still writes nothing.
    Discarded,
}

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

    /// Returns the text of the value, in which the arrays of the first `levels` end with their first element again.
    fn with_repeats(&self, levels: usize) -> String {
        match &self.kind {
            Kind::Array(elements) if levels > 0 && self.has_object() => {
                let mut texts: Vec<_> =
                    elements.iter().map(|it| it.with_repeats(levels - 1)).collect();
                texts.extend(texts.first().filter(|_| texts.len() > 1).cloned());
                format!("[{}]", texts.join(","))
            }
            Kind::Object { members, .. } => {
                let texts =
                    members.iter().map(|(key, value)| member(key, &value.with_repeats(levels)));
                format!("{{{}}}", texts.collect::<Vec<_>>().join(","))
            }
            _ => self.text.to_owned(),
        }
    }

    /// Records which arrays are lists. `repeated` is what the type has made of [`with_repeats`](Self::with_repeats).
    fn learn_sequences(&mut self, repeated: &Json<'_>, levels: usize) {
        match (&mut self.kind, &repeated.kind) {
            (Kind::Array(elements), Kind::Array(repeated)) if levels > 0 => {
                // A set drops the repeat, and a sorted list moves it.
                let content = |it: &Json<'_>| it.content(Order::Ignored);
                let has_repeat = repeated.len() == elements.len() + 1
                    && repeated.first().map(content) == repeated.last().map(content);
                if has_repeat || elements.len() == 1 {
                    self.sequence = Sequence::List;
                    for (element, repeated) in elements.iter_mut().zip(repeated) {
                        element.learn_sequences(repeated, levels - 1);
                    }
                } else {
                    self.sequence = Sequence::Set;
                }
            }
            (Kind::Object { members, .. }, Kind::Object { members: repeated, .. }) => {
                let repeated: HashMap<_, _> = repeated.iter().map(|(key, it)| (key, it)).collect();
                for (key, value) in members {
                    repeated.get(key).inspect(|it| value.learn_sequences(it, levels));
                }
            }
            _ => {}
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
        matches!(&self.kind, Kind::Object { unknown, .. } if !unknown.is_empty())
            || self.children().any(Json::has_unknown)
    }

    /// Returns the outermost values below this one that have unknown fields from an inferred origin.
    fn with_inferred_origin(&self) -> Vec<(&Json<'a>, InferredOrigin<'a>)> {
        let mut found = Vec::new();
        for child in self.children() {
            match child.origin {
                Some(origin) => found.extend(child.has_unknown().then_some((child, origin))),
                None => found.extend(child.with_inferred_origin()),
            }
        }
        found
    }

    /// Whether each value that has unknown fields from an inferred origin is what that origin decodes to.
    ///
    /// If so, the origin can take its place without changing the result. Two values with exchanged origins pass that test
    /// if both are replaced. So the values are numbered, and each test replaces those whose number has a certain bit.
    fn has_true_origins<T: Serialize + DeserializeOwned>(
        &self,
        is_random: &dyn Fn() -> bool,
    ) -> Result<bool, MergeError> {
        let mut level = self.with_inferred_origin();
        let expected = if level.is_empty() { None } else { decoded::<T>(self.text) };
        let mut tested_bytes = 0;
        while let Some(last_bit) = level.len().checked_ilog2() {
            for bit in 0..=last_bit {
                let numbered = level.iter().zip(1_usize..);
                let chosen = numbered.filter(|(_, number)| number >> bit & 1 == 1);
                let chosen: Vec<_> = chosen.map(|(inferred, _)| *inferred).collect();
                let text = self.with_origins(&chosen).ok_or(MergeError::Invalid)?;
                tested_bytes += text.len();
                if tested_bytes > MAX_TESTED_BYTES {
                    return Err(MergeError::TooManySpellings);
                }
                let found = decoded::<T>(&text);
                if found.is_some() && found == expected {
                    continue;
                }
                // With a random default, the test says nothing, so only the content can show the origin.
                if chosen.iter().any(|(_, origin)| origin.is_guess) || !is_random() {
                    return Ok(false);
                }
            }
            level = level.iter().flat_map(|(value, _)| value.with_inferred_origin()).collect();
        }
        Ok(true)
    }

    /// Returns the text of the value, in which `values`, in their order, are replaced by their origins.
    fn with_origins(&self, values: &[(&Json<'a>, InferredOrigin<'a>)]) -> Option<String> {
        let mut text = String::new();
        let mut copied = 0;
        for (value, origin) in values {
            let range = self.text.substr_range(value.text)?;
            text += self.text.get(copied..range.start)?;
            text += origin.text;
            copied = range.end;
        }
        Some(text + self.text.get(copied..)?)
    }

    fn mark_edited(&mut self) {
        self.sequence = Sequence::Edited;
        self.children_mut().for_each(Json::mark_edited);
    }

    fn keys(&self) -> impl Iterator<Item = &str> {
        let members =
            if let Kind::Object { members, .. } = &self.kind { &members[..] } else { &[] };
        members.iter().map(|(key, _)| &**key)
    }

    fn has_object(&self) -> bool {
        matches!(self.kind, Kind::Object { .. }) || self.children().any(Json::has_object)
    }

    /// Records the fields of `stored` that this value lacks.
    fn learn_unknown(&mut self, stored: Json<'a>) {
        match (&mut self.kind, stored.kind) {
            (Kind::Object { members, unknown, added }, Kind::Object { members: stored, .. }) => {
                let stored_keys: HashSet<&str> = stored.iter().map(|(key, _)| &**key).collect();
                let is_added = |(key, value): &(String, Json<'_>)| {
                    value.has_object() && !stored_keys.contains(&**key)
                };
                *added = (0..members.len()).filter(|index| is_added(&members[*index])).collect();
                let mut known: HashMap<_, _> =
                    members.iter_mut().map(|(key, value)| (&**key, value)).collect();
                for (key, value) in stored {
                    match known.get_mut(&*key) {
                        Some(member) => member.learn_unknown(value),
                        None => {
                            unknown.push(UnknownField { key, text: value.text, is_left_out: false })
                        }
                    }
                }
            }
            (Kind::Array(elements), Kind::Array(stored))
                if self.sequence == Sequence::List && elements.len() == stored.len() =>
            {
                for (element, stored) in elements.iter_mut().zip(stored) {
                    element.learn_unknown(stored);
                }
            }
            (Kind::Array(elements), Kind::Array(stored)) if stored.iter().any(Json::has_object) => {
                let origins = origins(
                    elements.iter().map(Json::scalars),
                    stored.iter().map(Json::scalars),
                    self.sequence,
                );
                let mut stored: Vec<_> = stored.into_iter().map(Some).collect();
                for (element, origin) in elements.iter_mut().zip(origins) {
                    if let Some(Origin { index, is_guess }) = origin
                        && let Some(stored) = stored.get_mut(index).and_then(Option::take)
                    {
                        element.origin = Some(InferredOrigin { text: stored.text, is_guess });
                        element.learn_unknown(stored);
                    }
                }
            }
            _ => {}
        }
    }

    /// Drops the unknown fields that a `T` reads after all. If this `is_old`, the objects among them count as left out.
    fn drop_known<T: Serialize + DeserializeOwned>(
        &mut self,
        is_old: bool,
    ) -> Result<(), MergeError> {
        let decoded = decoded::<T>;
        let mut ids = Vec::new();
        let mut left_out = HashSet::new();
        self.retain_unknown(&mut |_, id, field| {
            ids.push(id);
            left_out.extend(field.is_left_out.then_some(id));
            true
        });
        ids.sort_unstable();
        ids.dedup();
        // A type may fill in a random default, and then only the success of decoding can be compared.
        let expected =
            decoded(self.text).filter(|first| decoded(self.text).as_ref() == Some(first));
        let mut tested_bytes = 0;
        let mut is_same = |text: &str| {
            tested_bytes += text.len();
            match &expected {
                _ if tested_bytes > MAX_TESTED_BYTES => Err(MergeError::TooManySpellings),
                Some(expected) => Ok(decoded(text).as_ref() == Some(expected)),
                None => Ok(serde_json::from_str::<T>(text).is_ok()),
            }
        };
        // Usually all are ignored, and otherwise a bisection finds the few that are not.
        let mut ignored: HashSet<FieldId> = HashSet::new();
        let mut clashing = Clashes::new();
        // A struct's own field is no other spelling of a member. Each has the name that serde gives it.
        let mut own_fields: HashMap<FieldId, String> = HashMap::new();
        let mut untested = vec![&ids[..]];
        while let Some(part) = untested.pop().filter(|part| !part.is_empty()) {
            let is_written = |id| ignored.contains(&id) || part.binary_search(&id).is_ok();
            let misfit = |id, text| if left_out.contains(&id) { text } else { MISFIT };
            let with_fields = self.write(&|id, text| is_written(id).then_some(text));
            let fits = is_same(&with_fields)?;
            // A field that accepts any JSON still refuses to appear twice.
            if fits
                && is_same(&self.write_twice(&|id, text| is_written(id).then(|| misfit(id, text))))?
            {
                ignored.extend(part);
            } else if let [id] = *part {
                if fits {
                    let twice = self.write_twice(&|other, text| (other == id).then_some(text));
                    own_fields.extend(duplicate_field::<T>(&twice).map(|name| (id, name)));
                } else {
                    clashing.insert(id, duplicate_field::<T>(&with_fields));
                }
            } else {
                untested.extend(<[_; 2]>::from(part.split_at(part.len() / 2)));
            }
        }
        let not_renamed = ignored.iter().chain(own_fields.keys()).copied().collect();
        if self.follow_renames(&not_renamed, &clashing)? {
            return self.drop_known::<T>(is_old);
        }
        let mut objects = BTreeSet::new();
        let mut skipped = HashSet::new();
        self.retain_unknown(&mut |writer, id, field| {
            let is_read = !ignored.contains(&id) && !clashing.contains_key(&id);
            if is_old && is_read && field.text.starts_with(['{', '[']) {
                objects.insert((id, field.text));
                let name = own_fields.get(&id).map(String::as_str);
                skipped.extend(writer.may_have_skipped(name).then_some(id));
            }
            true
        });
        let left_out = self.left_out::<T>(objects, &skipped, &mut is_same)?;
        self.retain_unknown(&mut |_, id, field| {
            field.is_left_out = left_out.contains(&(id, field.text));
            ignored.contains(&id) || field.is_left_out
        });
        Ok(())
    }

    /// Returns those of `objects`, which are fields that this value lacks, that must stay for an unknown member.
    ///
    /// An object with `skip_serializing` does not stay. It is not among those that may have been `skipped` for their
    /// value. Because a serializer need not report those, it must also remain unwritten with another value.
    fn left_out<T: DeserializeOwned>(
        &self,
        objects: BTreeSet<(FieldId, &'a str)>,
        skipped: &HashSet<FieldId>,
        is_same: &mut dyn FnMut(&str) -> Result<bool, MergeError>,
    ) -> Result<BTreeSet<(FieldId, &'a str)>, MergeError> {
        // The objects of one field share the test of each member.
        let mut uses: HashMap<(FieldId, String), Use> = HashMap::new();
        let mut found = BTreeSet::new();
        // A large map must not use up the tests of the others.
        let mut objects = Vec::from_iter(objects);
        objects.sort_by_key(|(_, text)| text.len());
        for (id, text) in objects {
            let object = Json::parse(text.as_bytes())?;
            let mut own_uses = HashSet::new();
            for (keys, value) in object.descendants() {
                let member = (id, format!("{keys:?}"));
                if !uses.contains_key(&member) && uses.len() < MAX_TESTED_MEMBERS {
                    let range = text.substr_range(value.text).ok_or(MergeError::Invalid)?;
                    let document = |replacement: &str| {
                        let mut changed = text.to_owned();
                        changed.replace_range(range, replacement);
                        self.write(&|other, it| (other == id && it == text).then_some(&changed))
                    };
                    let found = match value.other_scalar().map(|other| document(&other)) {
                        _ if is_same(&document(MISFIT))? => {
                            if keys.is_empty() {
                                Use::Discarded
                            } else {
                                Use::Ignored
                            }
                        }
                        Some(other) if is_same(&other)? => Use::Discarded,
                        Some(other) if serde_json::from_str::<T>(&other).is_ok() => Use::Written,
                        _ => Use::Read,
                    };
                    uses.insert(member.clone(), found);
                }
                own_uses.insert(uses.get(&member).copied().unwrap_or(Use::Ignored));
            }
            let is_discarded = !skipped.contains(&id)
                && own_uses.contains(&Use::Discarded)
                && !own_uses.contains(&Use::Written);
            if own_uses.contains(&Use::Ignored) && !is_discarded {
                found.insert((id, text));
            }
        }
        Ok(found)
    }

    /// Returns another value of the same kind, if this is a boolean, a number or a string.
    fn other_scalar(&self) -> Option<String> {
        Some(match serde_json::from_str(self.text).ok()? {
            Value::Bool(value) => (!value).to_string(),
            Value::Number(number) => if number.as_f64() == Some(1.0) { "2" } else { "1" }.into(),
            Value::String(text) => Value::from(text + "x").to_string(),
            _ => return None,
        })
    }

    /// Replaces each field that the type writes under another key by the unknown fields below it. Returns whether there
    /// was such a field.
    ///
    /// Serde names the member of an alias, and a key may differ only in case. Any other field that is not `ignored` must
    /// clash or have a value in common with its member, because it may also be an object that the type has left out.
    fn follow_renames(
        &mut self,
        ignored: &HashSet<FieldId>,
        clashing: &Clashes,
    ) -> Result<bool, MergeError> {
        let mut has_rename = false;
        let (members, unknown, added) = match &mut self.kind {
            Kind::Scalar => return Ok(false),
            Kind::Array(elements) => {
                for element in elements {
                    has_rename |= element.follow_renames(ignored, clashing)?;
                }
                return Ok(has_rename);
            }
            Kind::Object { members, unknown, added } => (members, unknown, added),
        };
        for (_, value) in members.iter_mut() {
            has_rename |= value.follow_renames(ignored, clashing)?;
        }
        let id_of = field_ids(&self.writer, members);
        let mut added_by_key: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for index in std::mem::take(added) {
            added_by_key.entry(members[index].0.to_lowercase()).or_default().push(index);
        }
        let mut unnamed = Vec::new();
        for field in std::mem::take(unknown) {
            let value = (!ignored.contains(&id_of(&field))).then_some(field.text.as_bytes());
            let Some(value) = value.map(Json::parse).transpose()?.filter(Json::has_object) else {
                unknown.push(field);
                continue;
            };
            let alias_of = clashing.get(&id_of(&field)).and_then(Option::as_ref);
            let same_key = added_by_key.get_mut(&alias_of.unwrap_or(&field.key).to_lowercase());
            let by_key = same_key.filter(|indexes| indexes.len() == 1).and_then(Vec::pop);
            let by_alias =
                alias_of.and_then(|name| members.iter().position(|(key, _)| key == name));
            match by_alias.or(by_key) {
                Some(index) => {
                    members[index].1.learn_unknown(value);
                    has_rename = true;
                }
                None => unnamed.push((field, value)),
            }
        }
        let added: Vec<usize> = added_by_key.into_values().flatten().collect();
        let candidates = || added.iter().map(|at| &members[*at].1);
        let mut twins: HashMap<String, usize> = HashMap::new();
        for candidate in candidates().filter(|_| !unnamed.is_empty()) {
            *twins.entry(candidate.content(Order::Ignored)).or_default() += 1;
        }
        let origins = origins(
            candidates().map(Json::scalars),
            unnamed.iter().map(|(_, value)| value.scalars()),
            Sequence::Unknown,
        );
        let member_of: HashMap<usize, usize> = origins
            .into_iter()
            .zip(&added)
            .filter_map(|(origin, at)| Some((origin?.index, *at)))
            .collect();
        for (index, (field, value)) in unnamed.into_iter().enumerate() {
            let member = member_of.get(&index).map(|at| &mut members[*at].1);
            let is_renamed = |member: &&mut Json<'_>| {
                clashing.contains_key(&id_of(&field)) || member.shares_scalar(&value)
            };
            let Some(member) = member.filter(is_renamed) else {
                unknown.push(field);
                continue;
            };
            // A struct may convert a field into a member of another type, but all values of a map have one type.
            if !self.writer.is_struct {
                member.origin = Some(InferredOrigin { text: value.text, is_guess: false });
            }
            member.learn_unknown(value);
            has_rename = true;
            if member.has_unknown() && twins.get(&member.content(Order::Ignored)) > Some(&1) {
                return Err(MergeError::TooManySpellings);
            }
        }
        Ok(has_rename)
    }

    fn shares_scalar(&self, other: &Json<'_>) -> bool {
        let others = other.scalars();
        each_scalar(&self.scalars())
            .any(|(keys, value)| others.get(keys).is_some_and(|values| values.contains(value)))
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

    /// Returns that text with each selected field twice, unless it is left out. A struct refuses that for its own fields.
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
                    .filter_map(|it| Some((it, member(&it.key, choose(id_of(it), it.text)?))))
                    .flat_map(|(it, text)| repeat_n(text, if it.is_left_out { 1 } else { copies }));
                format!("{{{}}}", known.chain(kept).collect::<Vec<_>>().join(","))
            }
        }
    }

    /// Returns a text that is equal for values with the same known content.
    fn content(&self, order: Order) -> String {
        let mut parts: Vec<String> = match &self.kind {
            Kind::Scalar => return self.text.to_owned(),
            Kind::Array(elements) => elements.iter().map(|it| it.content(order)).collect(),
            Kind::Object { members, .. } => {
                members.iter().map(|(key, value)| member(key, &value.content(order))).collect()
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

/// Returns the field of `T` that `text` has twice.
fn duplicate_field<T: DeserializeOwned>(text: &str) -> Option<String> {
    let message = serde_json::from_str::<T>(text).err()?.to_string();
    Some(message.strip_prefix("duplicate field `")?.split_once('`')?.0.to_owned())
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
    writer.id.hash(&mut of_type);
    let mut of_shape = of_type.clone();
    // An alias clashes only where its field is written, and only the keys show a flattened untagged enum.
    members.iter().for_each(|(key, _)| key.hash(&mut of_shape));
    move |field| {
        // Options that a type leaves out give its objects many shapes, which would each need a test.
        let mut id = if field.text == "null" { of_type.clone() } else { of_shape.clone() };
        field.key.hash(&mut id);
        id.finish()
    }
}

/// The elements of arrays that have no counterpart so far, each with the number of its array.
#[derive(Default)]
struct Moves<'t, 'a> {
    vanished: Vec<(usize, Json<'a>)>,
    appeared: Vec<(usize, &'t mut Json<'a>)>,
    arrays: usize,
}

impl<'t, 'a> Moves<'t, 'a> {
    /// Moves the unknown fields of `old` to `new`.
    fn transfer(&mut self, old: Json<'a>, new: &'t mut Json<'a>) {
        match (old.kind, &mut new.kind) {
            (
                Kind::Object { members: old, unknown: fields, .. },
                Kind::Object { members, unknown, .. },
            ) => {
                let mut written: HashMap<&str, &mut Json<'a>> =
                    members.iter_mut().map(|(key, value)| (&**key, value)).collect();
                for field in fields {
                    match (written.get_mut(&*field.key), field.is_left_out) {
                        (None, _) => unknown.push(field),
                        (Some(value), true) => {
                            value.mark_edited();
                            Json::parse(field.text.as_bytes())
                                .into_iter()
                                .for_each(|it| value.learn_unknown(it));
                        }
                        (Some(_), false) => {}
                    }
                }
                let positions: HashMap<String, usize> =
                    old.iter().map(|(key, _)| key.clone()).zip(0..).collect();
                let mut old: Vec<_> = old.into_iter().map(|(_, value)| Some(value)).collect();
                for (key, value) in members {
                    match positions.get(key).and_then(|index| old.get_mut(*index)?.take()) {
                        Some(old) => self.transfer(old, value),
                        None => self.add_appeared(&mut value.kind),
                    }
                }
                old.into_iter().flatten().for_each(|removed| self.add_vanished(removed.kind));
            }
            (Kind::Array(old), Kind::Array(new)) => {
                let array = self.next_array();
                let old = old.into_iter().map(|element| (array, element)).collect();
                self.pair(old, new.iter_mut().map(|element| (array, element)).collect());
            }
            (old, new) => {
                self.add_vanished(old);
                self.add_appeared(new);
            }
        }
    }

    /// Transfers between the equal elements of `old` and `new`, and keeps the others.
    fn pair(&mut self, mut old: Vec<(usize, Json<'a>)>, mut new: Vec<(usize, &'t mut Json<'a>)>) {
        for order in [Order::Matters, Order::Ignored] {
            let mut positions: HashMap<String, VecDeque<usize>> = HashMap::new();
            for (index, (_, element)) in old.iter().enumerate() {
                positions.entry(element.content(order)).or_default().push_back(index);
            }
            let mut unpaired: Vec<_> = old.into_iter().map(Some).collect();
            for (array, element) in std::mem::take(&mut new) {
                let index =
                    positions.get_mut(&element.content(order)).and_then(VecDeque::pop_front);
                match index.and_then(|index| unpaired.get_mut(index)?.take()) {
                    Some((_, equal)) => self.transfer(equal, element),
                    None => new.push((array, element)),
                }
            }
            old = unpaired.into_iter().flatten().collect();
        }
        self.vanished.extend(old);
        self.appeared.extend(new);
    }

    /// Follows the elements that have moved to another array, and fails if an element may have been edited.
    fn finish(mut self) -> Result<(), MergeError> {
        let vanished = std::mem::take(&mut self.vanished);
        let appeared = std::mem::take(&mut self.appeared);
        self.pair(vanished, appeared);
        let grown: HashSet<usize> = self.appeared.iter().map(|(array, _)| *array).collect();
        // In another array, only an object with one of its keys can be the same element.
        let new_keys: HashSet<&str> = self.appeared.iter().flat_map(|(_, it)| it.keys()).collect();
        let is_lost = self.vanished.iter().any(|(array, it)| {
            (grown.contains(array) || it.keys().any(|key| new_keys.contains(key)))
                && it.has_unknown()
        });
        if is_lost { Err(MergeError::ElementReplaced) } else { Ok(()) }
    }

    /// Adds the elements of the outermost arrays in a value that was removed.
    fn add_vanished(&mut self, removed: Kind<'a>) {
        match removed {
            Kind::Scalar => {}
            Kind::Array(elements) => {
                let array = self.next_array();
                self.vanished.extend(elements.into_iter().map(|element| (array, element)));
            }
            Kind::Object { members, .. } => {
                members.into_iter().for_each(|(_, it)| self.add_vanished(it.kind))
            }
        }
    }

    /// Adds the elements of the outermost arrays in a value that was added.
    fn add_appeared(&mut self, added: &'t mut Kind<'a>) {
        match added {
            Kind::Scalar => {}
            Kind::Array(elements) => {
                let array = self.next_array();
                self.appeared.extend(elements.iter_mut().map(|element| (array, element)));
            }
            Kind::Object { members, .. } => {
                members.iter_mut().for_each(|(_, it)| self.add_appeared(&mut it.kind))
            }
        }
    }

    fn next_array(&mut self) -> usize {
        self.arrays += 1;
        self.arrays
    }
}
