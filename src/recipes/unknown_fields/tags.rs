//! Tells the variants of an internally tagged enum apart, because each knows other fields.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::outline::Outline;
use super::trials::Budget;
use super::{Json, Kind, MergeError};

/// A string that no enum has as a tag.
const NO_TAG: &str = r#""zkcells-trial""#;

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
        let mut first: HashMap<MemberId, &'a str> = HashMap::new();
        let mut varying: HashMap<MemberId, &'a str> = HashMap::new();
        self.each_candidate(&mut |_, id, text| {
            if *first.entry(id.clone()).or_insert(text) != text {
                varying.insert(id, text);
            }
        });
        let mut is_tag: HashMap<MemberId, bool> = HashMap::new();
        for (id, text) in varying {
            let variation = self.with_replaced(text, NO_TAG)?;
            budget.spend(&variation)?;
            is_tag.insert(id, !writes_no_tag::<T>(&variation));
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

/// Whether a `T` reads [`NO_TAG`] in `text`, and writes it again as a `str`.
fn writes_no_tag<T: Serialize + DeserializeOwned>(text: &str) -> bool {
    let Ok(value) = serde_json::from_str::<T>(text) else { return false };
    let json = serde_json::to_vec(&value).unwrap_or_default();
    let Ok(mut written) = Json::parse(&json) else { return false };
    written.learn_writers(Outline::of(&value));
    written.descendants().any(|(_, it)| it.writer.is_str() && it.text == NO_TAG)
}
