//! Tells the variants of an internally tagged enum apart, because each knows other fields.

use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::complaint::Complaint;
use super::outline::Outline;
use super::trials::Budget;
use super::{Json, Kind, MergeError};

/// A string that no enum has as a tag.
pub(super) const NO_TAG: &str = r#""zkcells-trial""#;

/// The most strings that count as tags although the type refuses [`NO_TAG`] in words of its own, as for an address.
const MAX_UNPROVEN_TAGS: usize = 64;

/// Identifies a member by its key and the type of its object.
type MemberId = (u64, String);

impl<'a> Json<'a> {
    /// Records the tag of each object that has unknown fields.
    ///
    /// Serde writes a tag as a `str`, and so can a type's own serializer write data. With data for tags, each object
    /// would need trials of its own.
    pub(super) fn learn_tags<T: Serialize + DeserializeOwned>(
        &mut self,
        budget: &mut Budget,
    ) -> Result<(), MergeError> {
        let mut strings: HashMap<MemberId, BTreeSet<&'a str>> = HashMap::new();
        self.each_candidate(&mut |_, id, text| _ = strings.entry(id).or_default().insert(text));
        let mut is_tag: HashMap<MemberId, bool> = HashMap::new();
        for (id, texts) in strings {
            let Some(text) = texts.first().filter(|_| texts.len() > 1) else { continue };
            let variation = self.with_replaced(text, NO_TAG)?;
            budget.spend(&variation)?;
            let found = match serde_json::from_str::<T>(&variation) {
                Ok(value) => !writes_no_tag(&value),
                Err(_) if texts.len() <= MAX_UNPROVEN_TAGS => true,
                Err(_) => Complaint::of::<T>(&variation).is_unknown_variant(),
            };
            is_tag.insert(id, found);
        }
        self.each_candidate(&mut |tag, id, text| {
            if is_tag.get(&id) == Some(&true) {
                let mut hasher = DefaultHasher::new();
                (*tag, text).hash(&mut hasher);
                *tag = hasher.finish();
            }
        });
        Ok(())
    }

    /// Clears the tag of each object with unknown fields, and visits it with each member that is written as a `str`.
    fn each_candidate(&mut self, visitor: &mut dyn FnMut(&mut u64, MemberId, &'a str)) {
        if let Kind::Object { members, unknown, .. } = &self.kind
            && !unknown.is_empty()
        {
            self.writer.tag = 0;
            for (key, value) in members.iter().filter(|(_, value)| value.writer.is_str()) {
                visitor(&mut self.writer.tag, (self.writer.id, key.clone()), value.text);
            }
        }
        self.children_mut().for_each(|child| child.each_candidate(visitor));
    }
}

/// Whether `value` writes [`NO_TAG`] as a `str`.
fn writes_no_tag<T: Serialize>(value: &T) -> bool {
    let json = serde_json::to_vec(value).unwrap_or_default();
    let Ok(written) = Json::written(&json, Outline::of(value)) else { return false };
    written.descendants().any(|(_, it)| it.writer.is_str() && it.text == NO_TAG)
}
