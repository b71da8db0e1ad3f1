//! Shows that an option, a map, an array or a variant has been removed, where the type merely leaves it out.
//!
//! The type also leaves out an unchanged one if that is its default, and then its unknown fields must not go.

use serde_json::Value;

use super::outline::Form;
use super::tags::NO_TAG;
use super::trials::{Outcome, Trials};
use super::{Json, Kind, MergeError, member};

/// Whether the type leaves out an empty value, or another variant, in the place of `value`. That `is_whole` unless it
/// is in a struct that the type leaves out.
pub(super) fn is_removed(
    value: &Json<'_>,
    is_whole: bool,
    trials: &mut Trials<'_>,
    variation: &dyn Fn(&str) -> String,
) -> Result<bool, MergeError> {
    let mut is_omitted = |text: &str| Ok(trials.run(&variation(text))? == Outcome::Same);
    if is_omitted("null")? || empty(value).map_or(Ok(false), &mut is_omitted)? {
        return Ok(true);
    }
    // An option that refuses `null` can be `None` only by being left out.
    if value.writer.form == Form::Option {
        return Ok(is_whole && trials.run(&variation("null"))? == Outcome::Invalid);
    }
    let Kind::Object { members, .. } = &value.kind else { return Ok(false) };
    let Some((key, tag)) = members.first() else { return Ok(false) };
    let external = |name: &str| name.to_owned();
    let internal = |name: &str| format!("{{{}}}", member(key, name));
    // If this variant is the default, each of its aliases would pass for another.
    if trials.run(&variation(&internal(tag.text)))? == Outcome::Same {
        return Ok(false);
    }
    for variant in [&external as &dyn Fn(&str) -> String, &internal] {
        let complaint = trials.complaint(&variation(&variant(NO_TAG)))?;
        // A variant with `#[serde(other)]` takes any tag.
        let names = complaint.other_variants().map(|name| Value::from(name).to_string());
        for name in names.chain([NO_TAG.to_owned()]) {
            if trials.run(&variation(&variant(&name)))? == Outcome::Same {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Whether the type leaves out `whole` with `part` empty. That shows it for a struct that needs all of its fields.
pub(super) fn is_emptied(
    whole: &Json<'_>,
    part: &Json<'_>,
    trials: &mut Trials<'_>,
    variation: &dyn Fn(&str) -> String,
) -> Result<bool, MergeError> {
    let mut is_omitted =
        |scalars| Ok(trials.run(&variation(&emptied(whole, scalars)))? == Outcome::Same);
    Ok(empty(part).is_some() && (is_omitted(Scalars::Kept)? || is_omitted(Scalars::Zero)?))
}

/// Whether the type leaves out `whole` without its objects, as it does if those are the entries of a flattened map.
pub(super) fn needs_no_entries(
    whole: &Json<'_>,
    trials: &mut Trials<'_>,
    variation: &dyn Fn(&str) -> String,
) -> Result<bool, MergeError> {
    let Kind::Object { members, .. } = &whole.kind else { return Ok(false) };
    let rest = |scalars| {
        let kept = members.iter().filter(|(_, it)| !it.has_object());
        let texts = kept.map(|(key, it)| member(key, &emptied(it, scalars)));
        format!("{{{}}}", texts.collect::<Vec<_>>().join(","))
    };
    for text in ["{}".to_owned(), rest(Scalars::Kept), rest(Scalars::Zero)] {
        if trials.run(&variation(&text))? == Outcome::Same {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the empty value of an option, a map or an array.
fn empty(value: &Json<'_>) -> Option<&'static str> {
    match (value.writer.form, &value.kind) {
        (Form::Option, _) => Some("null"),
        (Form::Map, _) => Some("{}"),
        (_, Kind::Array(_)) => Some("[]"),
        _ => None,
    }
}

/// What becomes of the scalars in an [`emptied`] struct.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scalars {
    Kept,
    Zero,
}

/// Returns the text of `value`, in which options, maps and arrays are empty.
fn emptied(value: &Json<'_>, scalars: Scalars) -> String {
    if let (Form::Struct, Kind::Object { members, .. }) = (value.writer.form, &value.kind) {
        let texts = members.iter().map(|(key, it)| member(key, &emptied(it, scalars)));
        return format!("{{{}}}", texts.collect::<Vec<_>>().join(","));
    }
    let zero = match value.text.bytes().next().filter(|_| scalars == Scalars::Zero) {
        Some(b'"') => r#""""#,
        Some(b't') => "false",
        Some(b'-' | b'0'..=b'9') => "0",
        _ => value.text,
    };
    empty(value).unwrap_or(zero).to_owned()
}

/// Returns the outermost values in `value` that have unknown fields and are no structs, with the keys that lead to them.
pub(super) fn others<'j>(value: &'j Json<'j>) -> Vec<(Vec<&'j str>, &'j Json<'j>)> {
    let mut found = Vec::new();
    let mut pending = vec![(Vec::new(), value)];
    while let Some((keys, value)) = pending.pop() {
        match &value.kind {
            Kind::Object { members, .. } if value.writer.form == Form::Struct => {
                pending
                    .extend(members.iter().map(|(key, it)| ([&keys[..], &[&**key]].concat(), it)));
            }
            _ => found.extend(value.has_unknown().then_some((keys, value))),
        }
    }
    found
}
