//! Decides about the objects with unknown fields that a type reads, but has not written.
//!
//! With `skip_serializing_if`, such an object must stay. With `skip_serializing`, it must go, or a field that the update
//! has cleared would come back. A derived struct reports which it is. For other types, a trial must show that the type
//! would write the object, or the write is refused.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

use super::outline::Omission;
use super::trials::{Outcome, Trials};
use super::{FieldId, Json, Kind, MISFIT, MergeError, Role, member};

/// How many members of one field are tested. Each test decodes the whole document.
const MAX_TESTED_MEMBERS: usize = 64;
/// What an empty member may accept.
const FILLINGS: [&str; 8] =
    ["1", r#""x""#, "true", "[1]", r#"["x"]"#, "[{}]", r#"{"x":1}"#, r#"{"x":"x"}"#];

/// Returns the document with another text in the place of one value.
type Variation<'v> = &'v dyn Fn(&str) -> Result<String, MergeError>;

/// What a type reads from an object that it has left out.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    /// A struct that is not optional.
    Struct,
    /// A map, which knows all of its keys.
    Map,
    Other,
}

/// What a type does with a member of such an object.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Use {
    Ignored,
    /// It is a struct that is not optional, so only its own members say something.
    Entered,
    Read,
    /// It would write the object if the member had another value.
    Written,
    Untested,
}

/// What the trials have shown about one field, whose objects share them.
#[derive(Default)]
struct Findings {
    target: Option<Target>,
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
            let field = fields.entry(id).or_default();
            field.is_conditional |= omission == Omission::Conditional;
            let uses = field.uses_in(&Json::parse(text.as_bytes())?, trials, &|changed| {
                Ok(self.write(&|other, it| (other == id && it == text).then_some(changed)))
            })?;
            if uses.contains(&Use::Ignored) || uses.contains(&Use::Untested) {
                // The type cannot tell such an object from an empty one, so nothing can come back.
                let holds_nothing = field.target == Some(Target::Struct)
                    && uses.iter().all(|found| matches!(found, Use::Ignored | Use::Entered));
                with_unknown.push((id, text, omission, holds_nothing));
            }
        }
        let mut roles = HashMap::new();
        for (id, text, omission, holds_nothing) in with_unknown {
            if fields.get(&id).is_some_and(|field| field.is_conditional) {
                roles.insert((id, text), Role::LeftOut);
            } else if omission != Omission::Permanent {
                roles.insert(
                    (id, text),
                    if holds_nothing { Role::LeftOut } else { Role::Undecided },
                );
            }
        }
        Ok(roles)
    }

    /// Tests whether the type reads this member `key`, and whether it would write the object with another value there.
    fn use_of(
        &self,
        key: &str,
        trials: &mut Trials<'_>,
        variation: Variation<'_>,
    ) -> Result<Use, MergeError> {
        // A field that accepts any JSON still refuses to appear twice.
        match trials.run(&variation(&format!("{MISFIT},{}", member(key, MISFIT)))?)? {
            Outcome::Same => return Ok(Use::Ignored),
            // An untagged enum writes something else for any value that one variant refuses.
            Outcome::Different => return Ok(Use::Read),
            Outcome::Invalid => {}
        }
        for other in self.other_values(trials, variation)? {
            if trials.budget.has_spare() && trials.run(&variation(&other)?)? == Outcome::Different {
                return Ok(Use::Written);
            }
        }
        let is_struct = matches!(self.kind, Kind::Object { .. })
            && Target::of(trials, variation)? == Target::Struct;
        Ok(if is_struct { Use::Entered } else { Use::Read })
    }

    /// Returns values that the type may accept in the place of this one.
    fn other_values(
        &self,
        trials: &mut Trials<'_>,
        variation: Variation<'_>,
    ) -> Result<Vec<String>, MergeError> {
        if self.children().next().is_some() {
            return Ok(Vec::new());
        }
        Ok(match serde_json::from_str(self.text) {
            Ok(Value::Bool(value)) => vec![(!value).to_string()],
            Ok(Value::Number(_)) => vec!["1".into(), "2".into()],
            Ok(Value::String(text)) => {
                let other = Value::from(text + "x").to_string();
                let complaint = trials.complaint(&variation(&other)?)?;
                let variants = complaint.other_variants().take(FILLINGS.len());
                variants.map(|name| Value::from(name).to_string()).chain([other]).collect()
            }
            _ => FILLINGS.map(String::from).into(),
        })
    }
}

impl Findings {
    /// Returns what the type does with those members of `object` that may be unknown. `whole` replaces the object.
    fn uses_in(
        &mut self,
        object: &Json<'_>,
        trials: &mut Trials<'_>,
        whole: Variation<'_>,
    ) -> Result<HashSet<Use>, MergeError> {
        let is_object =
            matches!(object.kind, Kind::Object { .. }) && object.keys().next().is_some();
        if is_object && self.target.is_none() && trials.budget.has_spare() {
            self.target = Some(Target::of(trials, whole)?);
        }
        let known_levels = usize::from(self.target == Some(Target::Map));
        let mut uses = HashSet::new();
        for (keys, value) in object.descendants().filter(|(keys, _)| keys.len() > known_levels) {
            let name = format!("{keys:?}");
            if !self.uses.contains_key(&name)
                && self.uses.len() < MAX_TESTED_MEMBERS
                && trials.budget.has_spare()
            {
                let key = keys.last().copied().unwrap_or_default();
                let found = value.use_of(key, trials, &|other| {
                    whole(&object.with_replaced(value.text, other)?)
                })?;
                self.is_conditional |= found == Use::Written;
                self.uses.insert(name.clone(), found);
            }
            uses.insert(self.uses.get(&name).copied().unwrap_or(Use::Untested));
        }
        Ok(uses)
    }
}

impl Target {
    fn of(trials: &mut Trials<'_>, whole: Variation<'_>) -> Result<Self, MergeError> {
        // A struct also reads its fields from an array, unless it has a flattened one.
        let complaint = trials.complaint(&whole("[]")?)?;
        Ok(if complaint.expects_map() {
            Target::Map
        } else if complaint.reads_array() && trials.run(&whole("null")?)? == Outcome::Invalid {
            Target::Struct
        } else {
            Target::Other
        })
    }
}
