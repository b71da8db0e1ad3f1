//! Finds the scalars that a type makes up whenever it decodes, as a default from a clock.

use std::collections::{HashMap, HashSet};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::trials::rewritten;
use super::{Json, Kind, Order};

/// How often a document is decoded to find them. A random scalar can repeat itself.
const MAX_ROUNDS: usize = 8;

/// The keys that lead to made-up scalars, each with the other scalars that it leads to.
#[derive(Default)]
pub(super) struct Noise<'j>(HashMap<Vec<&'j str>, HashSet<&'j str>>);

impl<'j> Noise<'j> {
    /// Returns the noise in `value`, which was decoded from `source`.
    pub(super) fn of<T: Serialize + DeserializeOwned>(value: &'j Json<'_>, source: &str) -> Self {
        let mut noise = Noise::default();
        let mut stable = counts(value);
        for _ in 0..MAX_ROUNDS {
            let Some(json) = rewritten::<T>(source) else { break };
            let Ok(again) = Json::parse(&json) else { break };
            let again = counts(&again);
            for ((keys, _), _) in
                stable.extract_if(|scalar, count| again.get(scalar) != Some(count))
            {
                noise.0.entry(keys).or_default();
            }
            if !noise.0.is_empty() && stable.keys().all(|(keys, _)| !noise.0.contains_key(keys)) {
                break;
            }
        }
        for (keys, text) in stable.into_keys() {
            noise.0.entry(keys).and_modify(|others| _ = others.insert(text));
        }
        noise
    }

    /// Returns a text that is equal for values that differ only in their noise.
    pub(super) fn content(&self, value: &Json<'_>) -> String {
        value.content_without(Order::Ignored, &|keys, text| {
            self.0.get(keys).is_some_and(|others| !others.contains(text))
        })
    }
}

/// Returns how often `value` has each scalar under the keys that lead to it.
fn counts<'j>(value: &'j Json<'_>) -> HashMap<(Vec<&'j str>, &'j str), usize> {
    let mut counts = HashMap::new();
    for (keys, scalar) in value.descendants().filter(|(_, it)| matches!(it.kind, Kind::Scalar)) {
        *counts.entry((keys, scalar.text)).or_default() += 1;
    }
    counts
}
