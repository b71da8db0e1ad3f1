//! Decides about the objects that a type reads, but has not written.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{FieldId, Json, MISFIT, MergeError};

/// How many members of left-out objects are tested. Each test decodes the whole document.
const MAX_TESTED_MEMBERS: usize = 64;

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

impl<'a> Json<'a> {
    /// Returns those of `objects`, which are fields that this value lacks, that must stay for an unknown member.
    ///
    /// An object with `skip_serializing` does not stay. It is not among those that may have been `skipped` for their
    /// value. Because a serializer need not report those, it must also remain unwritten with another value.
    pub(super) fn left_out<T: DeserializeOwned>(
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
}
