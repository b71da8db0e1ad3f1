//! Decides about the objects with unknown fields that a type reads, but has not written.
//!
//! With `skip_serializing_if`, such an object must stay. With `skip_serializing`, it must go, or a field that the update
//! has cleared would come back. A derived struct reports the first case, and otherwise trials must show which it is.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

use super::outline::Omission;
use super::trials::{Outcome, Trials};
use super::{FieldId, Json, MISFIT, MergeError, Role};

/// How many members of one field are tested. Each test decodes the whole document.
const MAX_TESTED_MEMBERS: usize = 64;
/// What an empty member may accept.
const FILLINGS: [&str; 8] =
    ["1", r#""x""#, "true", "[1]", r#"["x"]"#, "[{}]", r#"{"x":1}"#, r#"{"x":"x"}"#];

/// What a type does with an object that it has left out, or with a member of it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Use {
    Ignored,
    /// It reads the member, but no other valid value is known.
    Read,
    /// It would write the object if the member had another value.
    Written,
    /// It reads another value, and still writes nothing.
    Discarded,
    Untested,
}

/// What the trials have shown about one field, whose objects share them.
#[derive(Default)]
struct Findings {
    uses: HashMap<String, Use>,
    /// Whether the type leaves the field out only because of its value.
    is_conditional: bool,
}

impl<'a> Json<'a> {
    /// Returns the role of each of `objects`, which are fields that this value lacks. One without a role goes.
    pub(super) fn left_out(
        &self,
        objects: BTreeMap<(FieldId, &'a str), Omission>,
        trials: &mut Trials<'_>,
    ) -> Result<HashMap<(FieldId, &'a str), Role>, MergeError> {
        let mut fields: HashMap<FieldId, Findings> = HashMap::new();
        let mut with_unknown = Vec::new();
        // A large map must not use up the trials of the others.
        let mut objects = Vec::from_iter(objects);
        objects.sort_by_key(|((_, text), _)| text.len());
        for ((id, text), omission) in objects {
            let object = Json::parse(text.as_bytes())?;
            if object.descendants().all(|(keys, _)| keys.is_empty()) {
                continue;
            }
            let field = fields.entry(id).or_default();
            field.is_conditional |= omission == Omission::Conditional;
            let mut whole = Use::Untested;
            let mut members = HashSet::new();
            for (keys, value) in object.descendants() {
                let name = format!("{keys:?}");
                if !field.uses.contains_key(&name)
                    && field.uses.len() < MAX_TESTED_MEMBERS
                    && trials.budget.has_spare()
                {
                    let variation = |replacement: &str| {
                        let changed = object.with_replaced(value.text, replacement)?;
                        Ok(self.write(&|other, it| (other == id && it == text).then_some(&changed)))
                    };
                    let found = value.use_of(keys.is_empty(), field, trials, &variation)?;
                    field.is_conditional |= found == Use::Written;
                    field.uses.insert(name.clone(), found);
                }
                let found = field.uses.get(&name).copied().unwrap_or(Use::Untested);
                if keys.is_empty() { whole = found } else { _ = members.insert(found) }
            }
            if members.contains(&Use::Ignored) || members.contains(&Use::Untested) {
                with_unknown.push((id, text, omission, whole, members));
            }
        }
        let mut roles = HashMap::new();
        for (id, text, omission, whole, members) in with_unknown {
            // The type cannot tell such an object from an empty one, so nothing can come back.
            let holds_nothing = text.starts_with('{')
                && whole == Use::Read
                && members.iter().all(|found| *found == Use::Ignored);
            let is_discarded = whole == Use::Discarded || members.contains(&Use::Discarded);
            if holds_nothing || fields.get(&id).is_some_and(|field| field.is_conditional) {
                roles.insert((id, text), Role::LeftOut);
            } else if !(is_discarded && omission == Omission::Permanent && trials.sees_members()) {
                roles.insert((id, text), Role::Undecided);
            }
        }
        Ok(roles)
    }

    /// Tests this value in an object of `field`. `variation` returns the document with another value in its place.
    fn use_of(
        &self,
        is_whole: bool,
        field: &Findings,
        trials: &mut Trials<'_>,
        variation: &dyn Fn(&str) -> Result<String, MergeError>,
    ) -> Result<Use, MergeError> {
        let misfit = trials.run(&variation(MISFIT)?)?;
        if misfit == Outcome::Same {
            return Ok(if is_whole { Use::Discarded } else { Use::Ignored });
        }
        if field.is_conditional {
            return Ok(Use::Read);
        }
        // An untagged enum also writes something else for a value that one variant refuses.
        let shows_writing = |outcome| outcome == Outcome::Different && misfit == Outcome::Invalid;
        if let Some(other) = if is_whole { Some("null".into()) } else { self.other_scalar() } {
            let outcome = trials.run(&variation(&other)?)?;
            if outcome == Outcome::Same {
                return Ok(Use::Discarded);
            } else if shows_writing(outcome) {
                return Ok(Use::Written);
            }
        } else if self.children().next().is_none() {
            for filling in FILLINGS {
                if shows_writing(trials.run(&variation(filling)?)?) {
                    return Ok(Use::Written);
                }
            }
        }
        Ok(Use::Read)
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
}
