//! Keeps a place for the unknown fields of a struct that an update has reset, so that its type leaves it out.
//!
//! Unlike an option or the entry of a map, such a struct has not been removed. It is written without its known fields.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::iter::repeat_n;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::outline::{Form, Omission};
use super::removed::{is_emptied, is_removed, needs_no_entries, others};
use super::trials::{Outcome, Trials};
use super::{FieldId, Json, Kind, MergeError, Role, UnknownField, field_ids, member};

/// A value with unknown fields that the old value has written, and the new one has not.
struct Absent<'j> {
    key: &'j str,
    value: &'j Json<'j>,
    /// Its structs that have unknown fields, or lead to them.
    frame: Option<String>,
    /// Where the object that lacks it ends in the new value.
    end: usize,
}

/// The absent values of one field, which the type treats alike.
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
    let (reported, unreported): (Vec<_>, Vec<_>) =
        fields.into_values().partition(|field| field.is_reported);
    let mut reset = Vec::new();
    for field in reported.iter().chain(of_structs(&unreported, new.text, &mut trials)?) {
        if field.is_reset(new.text, &mut trials)? {
            reset.push(field);
        }
    }
    Ok(Some(with_members(new.text, reset, &|it| it.frame.as_ref().map(|text| it.member(text)))))
}

/// Returns those of `fields` that a struct in `document` still reads. It refuses its own field twice, unlike a map.
fn of_structs<'f, 'j>(
    fields: &'f [Field<'j>],
    document: &str,
    trials: &mut Trials<'_>,
) -> Result<Vec<&'f Field<'j>>, MergeError> {
    let once = |it: &Absent<'_>| Some(it.member(it.value.text));
    let twice = |it: &Absent<'_>| once(it).map(|text| format!("{text},{text}"));
    let mut found = Vec::new();
    // A bisection saves a trial for each entry of a map.
    let mut untested = vec![fields];
    while let Some(part) = untested.pop().filter(|part| !part.is_empty()) {
        if trials.run(&with_members(document, part, &twice))? != Outcome::Invalid {
            continue;
        }
        if part.len() > 1 {
            untested.extend(<[_; 2]>::from(part.split_at(part.len() / 2)));
        } else if trials.run(&with_members(document, part, &once))? != Outcome::Invalid {
            found.extend(part);
        }
    }
    Ok(found)
}

impl Absent<'_> {
    fn member(&self, value: &str) -> String {
        member(self.key, value)
    }
}

impl Field<'_> {
    /// Whether its frames belong into `document`. Fails if an unknown field has neither a place nor been removed.
    fn is_reset(&self, document: &str, trials: &mut Trials<'_>) -> Result<bool, MergeError> {
        let Some(first) = self.absent.first() else { return Ok(false) };
        let refusal = || MergeError::NotWritten(first.key.to_owned());
        let with_first = |text: &str| {
            with_members(document, [self], &|it| (it.end == first.end).then(|| it.member(text)))
        };
        let repeated =
            with_members(document, [self], &|it| Some(it.member(&repeated_members(it.value)?)));
        if self.absent.iter().all(|it| repeated_members(it.value).is_some())
            && trials.run(&repeated)? != Outcome::Invalid
            && needs_no_entries(first.value, trials, &with_first)?
        {
            return Ok(false);
        }
        // A serializer of its own can hide that a field is an option.
        let is_option = trials.run(&with_first("null"))? == Outcome::Same;
        if is_option && !self.is_reported {
            return Ok(false);
        }
        let framed = with_members(document, [self], &|it| Some(it.member(it.frame.as_ref()?)));
        if trials.run(&framed)? != Outcome::Same {
            return if is_option { Ok(false) } else { Err(refusal()) };
        }
        let mut tested = HashSet::new();
        for absent in &self.absent {
            for (keys, value) in others(absent.value) {
                let nest = |text: String, key: &&str| format!("{{{}}}", member(key, &text));
                let variation = |text: &str| with_first(&keys.iter().rfold(text.into(), nest));
                if tested.insert(keys.clone())
                    && !is_removed(value, keys.is_empty(), trials, &variation)?
                    && !is_emptied(absent.value, value, trials, &with_first)?
                {
                    return Err(refusal());
                }
            }
        }
        Ok(true)
    }
}

/// Adds the values with unknown fields that `old` has and `new` lacks. An element of an array that lacks one counts as edited.
fn find_absent<'j>(
    old: &'j Json<'j>,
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
        } else if value.has_unknown() {
            let id =
                id_of(&UnknownField { key: key.clone(), text: value.text, role: Role::LeftOut });
            let is_reported = new.writer.omission(key, None) == Omission::Conditional;
            let field = fields.entry(id).or_insert(Field { absent: Vec::new(), is_reported });
            let frame = frame_of(value);
            field.absent.push(Absent { key, value, frame, end: range.end - 1 });
        }
    }
}

/// Returns the frame of `value`, if that is a struct with unknown fields.
fn frame_of(value: &Json<'_>) -> Option<String> {
    let Kind::Object { members, unknown, .. } = &value.kind else { return None };
    if value.writer.form != Form::Struct {
        return None;
    }
    let frames = members.iter().filter_map(|(key, it)| Some(member(key, &frame_of(it)?)));
    let frames: Vec<_> = frames.collect();
    (!frames.is_empty() || !unknown.is_empty()).then(|| format!("{{{}}}", frames.join(",")))
}

/// Returns a struct with `flatten` that has no unknown field itself, with each member twice that has one. That does not
/// decode if one of those is a field of the struct.
fn repeated_members(value: &Json<'_>) -> Option<String> {
    let Kind::Object { members, unknown, .. } = &value.kind else { return None };
    if value.writer.is_struct || value.writer.form != Form::Struct || !unknown.is_empty() {
        return None;
    }
    let copies = |it: &Json<'_>| if it.has_unknown() { 2 } else { 1 };
    let texts = members.iter().flat_map(|(key, it)| repeat_n(member(key, it.text), copies(it)));
    Some(format!("{{{}}}", texts.collect::<Vec<_>>().join(",")))
}

/// Returns `document` with the `members` of each absent value of `fields`, at the end of its object.
fn with_members<'f>(
    document: &str,
    fields: impl IntoIterator<Item = &'f Field<'f>>,
    members: &dyn Fn(&Absent<'_>) -> Option<String>,
) -> String {
    let mut absent: Vec<_> = fields.into_iter().flat_map(|field| &field.absent).collect();
    absent.sort_by_key(|it| (it.end, it.key));
    let mut text = String::new();
    let mut copied = 0;
    for (it, members) in absent.into_iter().filter_map(|it| Some((it, members(it)?))) {
        text += &document[copied..it.end];
        if !text.trim_end().ends_with('{') {
            text.push(',');
        }
        text += &members;
        copied = it.end;
    }
    text + &document[copied..]
}
