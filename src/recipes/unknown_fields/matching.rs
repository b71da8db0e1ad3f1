//! Finds the stored value from which each written one was decoded, and checks each match that is inferred.

use std::collections::{HashMap, HashSet};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::noise::Noise;
use super::origins::{Sequence, origins};
use super::trials::{Budget, rewritten};
use super::{Json, Kind, MergeError, Order, Role, UnknownField, member};

impl<'a> Json<'a> {
    /// Returns the text of the value, in which the arrays of the first `levels` end with their first element again.
    pub(super) fn with_repeats(&self, levels: usize) -> String {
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
    pub(super) fn learn_sequences(&mut self, repeated: &Json<'_>, levels: usize) {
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

    /// Returns the outermost values below this one that have unknown fields from an inferred origin.
    pub(super) fn with_inferred_origin(&self) -> Vec<(&Json<'a>, &'a str)> {
        let mut found = Vec::new();
        for child in self.children() {
            match child.origin {
                Some(origin) => found.extend(child.has_unknown().then_some((child, origin))),
                None => found.extend(child.with_inferred_origin()),
            }
        }
        found
    }

    /// Whether each value that has unknown fields from an inferred origin is what that origin decodes to. This value
    /// decodes from `source`.
    ///
    /// If so, the origin can take its place without changing the result. Two values with exchanged origins pass that test
    /// if both are replaced. So the values are numbered, and each test replaces those whose number has a certain bit.
    pub(super) fn has_true_origins<T: Serialize + DeserializeOwned>(
        &self,
        source: &str,
    ) -> Result<bool, MergeError> {
        let mut level = self.with_inferred_origin();
        if level.is_empty() {
            return Ok(true);
        }
        let Some(expected) = rewritten::<T>(self.text) else { return Ok(false) };
        let expected = Json::parse(&expected)?;
        let mut noise = Noise::default();
        let mut content = noise.content(&expected);
        let mut budget = Budget::default();
        while let Some(last_bit) = level.len().checked_ilog2() {
            for bit in 0..=last_bit {
                let numbered = level.iter().zip(1_usize..);
                let chosen = numbered.filter(|(_, number)| number >> bit & 1 == 1);
                let chosen: Vec<_> = chosen.map(|(inferred, _)| *inferred).collect();
                let text = self.with_origins(&chosen).ok_or(MergeError::Invalid)?;
                budget.spend(&text)?;
                let Some(found) = rewritten::<T>(&text) else { return Ok(false) };
                let found = Json::parse(&found)?;
                if noise.content(&found) != content {
                    // A clock can tick at any time.
                    noise = Noise::of::<T>(self, source);
                    content = noise.content(&expected);
                    if noise.content(&found) != content {
                        return Ok(false);
                    }
                }
            }
            level = level.iter().flat_map(|(value, _)| value.with_inferred_origin()).collect();
        }
        Ok(true)
    }

    /// Returns the text of the value, in which `values`, in their order, are replaced by their origins.
    fn with_origins(&self, values: &[(&Json<'a>, &'a str)]) -> Option<String> {
        let mut text = String::new();
        let mut copied = 0;
        for (value, origin) in values {
            let range = self.text.substr_range(value.text)?;
            text += self.text.get(copied..range.start)?;
            text += origin;
            copied = range.end;
        }
        Some(text + self.text.get(copied..)?)
    }

    /// Records the fields of `stored` that this value lacks.
    pub(super) fn learn_unknown(&mut self, stored: Json<'a>) {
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
                        None => unknown.push(UnknownField {
                            key,
                            text: value.text,
                            role: Role::Ignored,
                        }),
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
                    if let Some(index) = origin
                        && let Some(stored) = stored.get_mut(index).and_then(Option::take)
                    {
                        element.origin = Some(stored.text);
                        element.learn_unknown(stored);
                    }
                }
            }
            _ => {}
        }
    }
}
