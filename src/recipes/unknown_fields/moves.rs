//! Moves unknown fields from the old value to the new one.

use std::collections::{HashMap, HashSet, VecDeque};

use super::{Json, Kind, MergeError, Order, Role};

/// The elements of arrays that have no counterpart so far, each with the number of its array.
#[derive(Default)]
pub(super) struct Moves<'t, 'a> {
    vanished: Vec<(usize, Json<'a>)>,
    appeared: Vec<(usize, &'t mut Json<'a>)>,
    arrays: usize,
}

impl<'t, 'a> Moves<'t, 'a> {
    /// Moves the unknown fields of `old` to `new`.
    pub(super) fn transfer(&mut self, old: Json<'a>, new: &'t mut Json<'a>) {
        match (old.kind, &mut new.kind) {
            (
                Kind::Object { members: old, unknown: fields, .. },
                Kind::Object { members, unknown, .. },
            ) => {
                let mut written: HashMap<&str, &mut Json<'a>> =
                    members.iter_mut().map(|(key, value)| (&**key, value)).collect();
                for field in fields {
                    match (written.get_mut(&*field.key), field.role) {
                        (None, _) => unknown.push(field),
                        (Some(value), Role::LeftOut | Role::Undecided) => {
                            Json::parse(field.text.as_bytes())
                                .into_iter()
                                .for_each(|it| value.learn_unknown(it));
                        }
                        (Some(_), Role::Ignored) => {}
                    }
                }
                let positions: HashMap<String, usize> =
                    old.iter().map(|(key, _)| key.clone()).zip(0..).collect();
                let mut old: Vec<_> = old.into_iter().map(|(_, value)| Some(value)).collect();
                for (key, value) in members {
                    match positions.get(key).and_then(|index| old.get_mut(*index)?.take()) {
                        Some(old) => self.transfer(old, value),
                        None => self.add_appeared(&mut value.kind),
                    }
                }
                old.into_iter().flatten().for_each(|removed| self.add_vanished(removed.kind));
            }
            (Kind::Array(mut old), Kind::Array(new)) => {
                // Equal elements are paired in their order, which would shift those after a removed one.
                let is_equal = |(one, other): &(&Json<'_>, &Json<'_>)| {
                    one.content(Order::Matters) == other.content(Order::Matters)
                };
                let start = old.iter().zip(&*new).take_while(is_equal).count();
                let ends = old[start..].iter().rev().zip(new[start..].iter().rev());
                let end = ends.take_while(is_equal).count();
                let before_end = new.len() - end;
                let (new, new_end) = new.split_at_mut(before_end);
                for (old, new) in old.split_off(old.len() - end).into_iter().zip(new_end) {
                    self.transfer(old, new);
                }
                let array = self.next_array();
                let old = old.into_iter().map(|element| (array, element)).collect();
                self.pair(old, new.iter_mut().map(|element| (array, element)).collect());
            }
            (old, new) => {
                self.add_vanished(old);
                self.add_appeared(new);
            }
        }
    }

    /// Transfers between the equal elements of `old` and `new`, and keeps the others.
    fn pair(&mut self, mut old: Vec<(usize, Json<'a>)>, mut new: Vec<(usize, &'t mut Json<'a>)>) {
        for order in [Order::Matters, Order::Ignored] {
            let mut positions: HashMap<String, VecDeque<usize>> = HashMap::new();
            for (index, (_, element)) in old.iter().enumerate() {
                positions.entry(element.content(order)).or_default().push_back(index);
            }
            let mut unpaired: Vec<_> = old.into_iter().map(Some).collect();
            for (array, element) in std::mem::take(&mut new) {
                let index =
                    positions.get_mut(&element.content(order)).and_then(VecDeque::pop_front);
                match index.and_then(|index| unpaired.get_mut(index)?.take()) {
                    Some((_, equal)) => self.transfer(equal, element),
                    None => new.push((array, element)),
                }
            }
            old = unpaired.into_iter().flatten().collect();
        }
        self.vanished.extend(old);
        self.appeared.extend(new);
    }

    /// Follows the elements that have moved to another array, and fails if an element may have been edited.
    pub(super) fn finish(mut self) -> Result<(), MergeError> {
        let vanished = std::mem::take(&mut self.vanished);
        let appeared = std::mem::take(&mut self.appeared);
        self.pair(vanished, appeared);
        let grown: HashSet<usize> = self.appeared.iter().map(|(array, _)| *array).collect();
        // In another array, only an object with one of its keys can be the same element.
        let new_keys: HashSet<&str> = self.appeared.iter().flat_map(|(_, it)| it.keys()).collect();
        let lost = self.vanished.iter().find(|(array, it)| {
            (grown.contains(array) || it.keys().any(|key| new_keys.contains(key)))
                && it.has_unknown()
        });
        lost.map_or(Ok(()), |(_, element)| Err(MergeError::replaced([element].into_iter())))
    }

    /// Adds the elements of the outermost arrays in a value that was removed.
    fn add_vanished(&mut self, removed: Kind<'a>) {
        match removed {
            Kind::Scalar => {}
            Kind::Array(elements) => {
                let array = self.next_array();
                self.vanished.extend(elements.into_iter().map(|element| (array, element)));
            }
            Kind::Object { members, .. } => {
                members.into_iter().for_each(|(_, it)| self.add_vanished(it.kind))
            }
        }
    }

    /// Adds the elements of the outermost arrays in a value that was added.
    fn add_appeared(&mut self, added: &'t mut Kind<'a>) {
        match added {
            Kind::Scalar => {}
            Kind::Array(elements) => {
                let array = self.next_array();
                self.appeared.extend(elements.iter_mut().map(|element| (array, element)));
            }
            Kind::Object { members, .. } => {
                members.iter_mut().for_each(|(_, it)| self.add_appeared(&mut it.kind))
            }
        }
    }

    fn next_array(&mut self) -> usize {
        self.arrays += 1;
        self.arrays
    }
}
