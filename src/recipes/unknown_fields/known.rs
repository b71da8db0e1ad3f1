//! Tells the unknown fields from those that a type reads under another key, or without writing them.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::complaint::Complaint;
use super::origins::{Sequence, each_scalar, origins};
use super::outline::{Form, Omission};
use super::trials::{Outcome, Trials};
use super::{FieldId, Json, Kind, MISFIT, MergeError, Order, Role, field_ids};

/// The fields that change what a document decodes to, each with the key of which it is an alias, if serde names that.
type Clashes = HashMap<FieldId, Option<String>>;

/// Which value of an update this is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Old,
    /// What differs from the stored JSON may be an edit.
    New,
}

impl<'a> Json<'a> {
    /// Drops the unknown fields that a `T` reads after all, except for the objects that it has left out.
    pub(super) fn drop_known<T: Serialize + DeserializeOwned>(
        &mut self,
        side: Side,
    ) -> Result<(), MergeError> {
        let mut trials = Trials::new::<T>(self.text);
        self.learn_tags::<T>(&mut trials.budget)?;
        let mut ids = Vec::new();
        self.retain_unknown(&mut |_, id, _| {
            ids.push(id);
            true
        });
        ids.sort_unstable();
        ids.dedup();
        let mut is_same = |text: &str| Ok(trials.run(text)? == Outcome::Same);
        // Usually all are ignored, and otherwise a bisection finds the few that are not.
        let mut ignored: HashSet<FieldId> = HashSet::new();
        let mut clashing = Clashes::new();
        // A struct's own field is no other spelling of a member. Each has the name that serde gives it.
        let mut own_fields: HashMap<FieldId, String> = HashMap::new();
        let mut untested = vec![&ids[..]];
        while let Some(part) = untested.pop().filter(|part| !part.is_empty()) {
            let is_written = |id| ignored.contains(&id) || part.binary_search(&id).is_ok();
            let with_fields = self.write(&|id, text| is_written(id).then_some(text));
            let fits = is_same(&with_fields)?;
            // A field that accepts any JSON still refuses to appear twice.
            if fits && is_same(&self.write_twice(&|id, _| is_written(id).then_some(MISFIT)))? {
                ignored.extend(part);
            } else if let [id] = *part {
                if fits {
                    let twice = self.write_twice(&|other, text| (other == id).then_some(text));
                    own_fields.extend(
                        Complaint::of::<T>(&twice).duplicate_field().map(|name| (id, name)),
                    );
                } else {
                    clashing.insert(id, Complaint::of::<T>(&with_fields).duplicate_field());
                }
            } else {
                untested.extend(<[_; 2]>::from(part.split_at(part.len() / 2)));
            }
        }
        let not_renamed = ignored.iter().chain(own_fields.keys()).copied().collect();
        if self.follow_renames(&not_renamed, &clashing, side)? {
            return self.drop_known::<T>(side);
        }
        let mut objects = BTreeMap::new();
        let mut changed = BTreeMap::new();
        self.retain_unknown(&mut |writer, id, field| {
            let is_ignored = ignored.contains(&id);
            // An object that was left out goes if the new value is of a variant without it.
            if field.role != Role::Ignored {
                return !is_ignored && !clashing.contains_key(&id);
            }
            let omission = writer.omission(&field.key, own_fields.get(&id).map(String::as_str));
            if clashing.contains_key(&id) {
                let is_skipped = writer.form == Form::Struct && omission != Omission::Permanent;
                if side == Side::New && is_skipped && field.text.starts_with('{') {
                    changed.insert(id, field.key.clone());
                }
            } else if !is_ignored && field.text.starts_with(['{', '[']) {
                objects.insert((id, field.text), omission);
            }
            true
        });
        // The old value has not shown which fields of such a struct are unknown, because it has left out its parent.
        for (id, key) in changed {
            let null = self.write(&|other, _| (other == id).then_some("null"));
            let array = self.write(&|other, _| (other == id).then_some("[]"));
            if trials.run(&null)? == Outcome::Invalid && !trials.complaint(&array)?.expects_map() {
                return Err(MergeError::NotWritten(key));
            }
        }
        let roles = self.left_out(objects, &mut trials)?;
        self.retain_unknown(&mut |_, id, field| {
            field.role = roles.get(&(id, field.text)).copied().unwrap_or(field.role);
            ignored.contains(&id) || field.role != Role::Ignored
        });
        Ok(())
    }

    /// Replaces each field that the type writes under another key by the unknown fields below it. Returns whether there
    /// was such a field.
    ///
    /// Serde names the member of an alias, and a key may differ only in case. Any other field that is not `ignored` must
    /// clash or have a value in common with its member, because it may also be an object that the type has left out.
    fn follow_renames(
        &mut self,
        ignored: &HashSet<FieldId>,
        clashing: &Clashes,
        side: Side,
    ) -> Result<bool, MergeError> {
        let mut has_rename = false;
        let (members, unknown, added) = match &mut self.kind {
            Kind::Scalar => return Ok(false),
            Kind::Array(elements) => {
                for element in elements {
                    has_rename |= element.follow_renames(ignored, clashing, side)?;
                }
                return Ok(has_rename);
            }
            Kind::Object { members, unknown, added } => (members, unknown, added),
        };
        for (_, value) in members.iter_mut() {
            has_rename |= value.follow_renames(ignored, clashing, side)?;
        }
        let id_of = field_ids(&self.writer, members);
        let mut added_by_key: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for index in std::mem::take(added) {
            added_by_key.entry(members[index].0.to_lowercase()).or_default().push(index);
        }
        let mut unnamed = Vec::new();
        for field in std::mem::take(unknown) {
            let value = (!ignored.contains(&id_of(&field))).then_some(field.text.as_bytes());
            let Some(value) = value.map(Json::parse).transpose()?.filter(Json::has_object) else {
                unknown.push(field);
                continue;
            };
            let alias_of = clashing.get(&id_of(&field)).and_then(Option::as_ref);
            let same_key = added_by_key.get_mut(&alias_of.unwrap_or(&field.key).to_lowercase());
            let by_key = same_key.filter(|indexes| indexes.len() == 1).and_then(Vec::pop);
            let by_alias =
                alias_of.and_then(|name| members.iter().position(|(key, _)| key == name));
            match by_alias.or(by_key) {
                Some(index) => {
                    members[index].1.learn_unknown(value);
                    has_rename = true;
                }
                None if side == Side::Old => unnamed.push((field, value)),
                None => unknown.push(field),
            }
        }
        let added: Vec<usize> = added_by_key.into_values().flatten().collect();
        let candidates = || added.iter().map(|at| &members[*at].1);
        let mut twins: HashMap<String, usize> = HashMap::new();
        for candidate in candidates().filter(|_| !unnamed.is_empty()) {
            *twins.entry(candidate.content(Order::Ignored)).or_default() += 1;
        }
        let origins = origins(
            candidates().map(Json::scalars),
            unnamed.iter().map(|(_, value)| value.scalars()),
            Sequence::Unknown,
        );
        let member_of: HashMap<usize, usize> = origins
            .into_iter()
            .zip(&added)
            .filter_map(|(origin, at)| Some((origin?, *at)))
            .collect();
        for (index, (field, value)) in unnamed.into_iter().enumerate() {
            let member = member_of.get(&index).map(|at| &mut members[*at].1);
            let is_renamed = |member: &&mut Json<'_>| {
                clashing.contains_key(&id_of(&field)) || member.shares_scalar(&value)
            };
            let Some(member) = member.filter(is_renamed) else {
                unknown.push(field);
                continue;
            };
            // A struct may convert a field into a member of another type, but all values of a map have one type.
            if !self.writer.is_struct {
                member.origin = Some(value.text);
            }
            member.learn_unknown(value);
            has_rename = true;
            if member.has_unknown() && twins.get(&member.content(Order::Ignored)) > Some(&1) {
                return Err(MergeError::Ambiguous);
            }
        }
        Ok(has_rename)
    }

    fn shares_scalar(&self, other: &Json<'_>) -> bool {
        let others = other.scalars();
        each_scalar(&self.scalars())
            .any(|(keys, value)| others.get(keys).is_some_and(|values| values.contains(value)))
    }
}
