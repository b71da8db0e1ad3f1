//! Keeps a place for the unknown fields of a struct that an update has reset, so that its type leaves it out.
//!
//! Unlike an option or the entry of a map, such a struct has not been removed. It is written without its known fields.

use std::collections::{BTreeMap, HashMap};
use std::iter::repeat_n;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::outline::Omission;
use super::trials::{Outcome, Trials};
use super::{FieldId, Json, Kind, MergeError, Role, UnknownField, field_ids, member};

/// A struct with unknown fields that the old value has written, and the new one has not.
struct Absent<'j> {
    key: &'j str,
    written: &'j str,
    /// Its objects that have unknown fields, or lead to them.
    frame: String,
    /// Its text from [`repeated_members`].
    repeated: Option<String>,
    /// Where the object that lacks it ends in the new value.
    end: usize,
}

/// The absent structs of one field, which the type treats alike.
struct Field<'j> {
    absent: Vec<Absent<'j>>,
    is_reported: bool,
}

/// Returns the text of `new` with the frames of the structs that have been reset since `old`, if there are any.
pub(super) fn with_frames<T: Serialize + DeserializeOwned>(
    old: &Json<'_>,
    new: &Json<'_>,
) -> Result<Option<String>, MergeError> {
    let mut fields = BTreeMap::new();
    find_absent(old, new, new.text, &mut fields);
    if fields.is_empty() {
        return Ok(None);
    }
    let mut trials = Trials::new::<T>(new.text);
    let mut run = |fields: &[Field<'_>], members: &dyn Fn(&Absent<'_>) -> String| {
        trials.run(&with_members(new.text, fields.iter(), members))
    };
    let (reported, unreported): (Vec<_>, Vec<_>) =
        fields.into_values().partition(|field| field.is_reported);
    let mut own: Vec<_> = reported.chunks(1).collect();
    // A struct refuses its own field twice, unlike a map. A bisection saves a trial for each entry of a map.
    let once = |it: &Absent<'_>| member(it.key, it.written);
    let mut untested = vec![&unreported[..]];
    while let Some(part) = untested.pop().filter(|part| !part.is_empty()) {
        if run(part, &|it| format!("{0},{0}", once(it)))? != Outcome::Invalid {
            continue;
        }
        if part.len() > 1 {
            untested.extend(<[_; 2]>::from(part.split_at(part.len() / 2)));
        } else if run(part, &once)? != Outcome::Invalid {
            own.push(part);
        }
    }
    let frame = |it: &Absent<'_>| member(it.key, &it.frame);
    let mut reset = Vec::new();
    for part in own {
        let [field] = part else { continue };
        // A serializer of its own can hide that a field is an option.
        let accepts_null = run(part, &|it| member(it.key, "null"))? != Outcome::Invalid;
        if (field.is_reported || !accepts_null) && run(part, &frame)? == Outcome::Same {
            reset.push(field);
        } else if !accepts_null && let Some(absent) = field.absent.first() {
            let repeated =
                |it: &Absent<'_>| member(it.key, it.repeated.as_deref().unwrap_or("null"));
            if run(part, &repeated)? == Outcome::Invalid {
                return Err(MergeError::NotWritten(absent.key.to_owned()));
            }
        }
    }
    Ok(Some(with_members(new.text, reset.into_iter(), &frame)))
}

/// Adds the structs that `old` has and `new` lacks. An element of an array that lacks one counts as edited.
fn find_absent<'j>(
    old: &'j Json<'_>,
    new: &Json<'_>,
    document: &str,
    fields: &mut BTreeMap<FieldId, Field<'j>>,
) {
    let (Kind::Object { members: old_members, .. }, Kind::Object { members, .. }, Some(range)) =
        (&old.kind, &new.kind, document.substr_range(new.text))
    else {
        return;
    };
    let id_of = field_ids(&new.writer, members);
    let members: HashMap<_, _> = members.iter().map(|(key, value)| (key, value)).collect();
    for (key, value) in old_members {
        if let Some(new_value) = members.get(key) {
            find_absent(value, new_value, document, fields);
        } else if let Some(frame) = frame_of(value) {
            let written = value.text;
            let id = id_of(&UnknownField { key: key.clone(), text: written, role: Role::LeftOut });
            let is_reported = new.writer.omission(key, None) == Omission::Conditional;
            let field = fields.entry(id).or_insert(Field { absent: Vec::new(), is_reported });
            let repeated = repeated_members(value);
            field.absent.push(Absent { key, written, frame, repeated, end: range.end - 1 });
        }
    }
}

/// Returns the frame of `value`, if that is a struct with unknown fields.
fn frame_of(value: &Json<'_>) -> Option<String> {
    let Kind::Object { members, unknown, .. } = &value.kind else { return None };
    if !value.writer.is_required_struct {
        return None;
    }
    let frames = members.iter().filter_map(|(key, it)| Some(member(key, &frame_of(it)?)));
    let frames: Vec<_> = frames.collect();
    (!frames.is_empty() || !unknown.is_empty()).then(|| format!("{{{}}}", frames.join(",")))
}

/// Returns `value` with each member of its frame twice, if it has no unknown field itself. That decodes only if they are
/// the entries of a flattened map, which the update has removed.
fn repeated_members(value: &Json<'_>) -> Option<String> {
    let Kind::Object { members, unknown, .. } = &value.kind else { return None };
    let texts = members.iter().map(|(key, it)| (member(key, it.text), frame_of(it).is_some()));
    let texts = texts.flat_map(|(text, has_frame)| repeat_n(text, if has_frame { 2 } else { 1 }));
    unknown.is_empty().then(|| format!("{{{}}}", texts.collect::<Vec<_>>().join(",")))
}

/// Returns `document` with the `members` of each absent struct of `fields`, at the end of its object.
fn with_members<'f>(
    document: &str,
    fields: impl Iterator<Item = &'f Field<'f>>,
    members: &dyn Fn(&Absent<'_>) -> String,
) -> String {
    let mut absent: Vec<_> = fields.flat_map(|field| &field.absent).collect();
    absent.sort_by_key(|it| (it.end, it.key));
    let mut text = String::new();
    let mut copied = 0;
    for it in absent {
        text += &document[copied..it.end];
        if !text.trim_end().ends_with('{') {
            text.push(',');
        }
        text += &members(it);
        copied = it.end;
    }
    text + &document[copied..]
}
