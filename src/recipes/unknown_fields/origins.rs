//! Proposes the element of a stored JSON array from which each element of a value was decoded.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

/// How many elements are compared with one element of a set, to find the one from which it was decoded.
const MAX_CANDIDATES: usize = 256;
/// How often the search for forced matches is repeated. Each omitted default can need one more.
const MAX_REPEATS: usize = 16;

/// The scalars in a value, by the keys that lead to them.
pub(super) type Scalars<'a> = BTreeMap<Vec<&'a str>, BTreeSet<String>>;

pub(super) fn each_scalar<'s>(
    scalars: &'s Scalars<'_>,
) -> impl Iterator<Item = (&'s [&'s str], &'s str)> {
    scalars.iter().flat_map(|(keys, values)| values.iter().map(|value| (&keys[..], &**value)))
}

/// How a type treats an array.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sequence {
    /// It keeps the order of the elements.
    List,
    /// It has an order of its own, or none.
    Set,
    /// It could not be tested, as in a tuple.
    Unknown,
}

/// Which stored element an element may take as its origin.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// The only one that agrees with it. Others can agree, too, by omitting a default, until they are taken.
    Forced,
    /// The first one that agrees. Equal elements have several.
    Agreeing,
    /// Any one with a common scalar. None agrees if the type has changed the spelling of another scalar.
    Similar,
}

/// Returns for each of `elements` the index of the element of `stored` from which it seems to have been decoded.
pub(super) fn origins<'j>(
    elements: impl Iterator<Item = Scalars<'j>>,
    stored: impl Iterator<Item = Scalars<'j>>,
    sequence: Sequence,
) -> Vec<Option<usize>> {
    let elements: Vec<_> = elements.collect();
    let stored: Vec<_> = stored.collect();
    let written: HashSet<_> = elements.iter().flat_map(each_scalar).collect();
    let agree = |element: &Scalars<'_>, origin: &Scalars<'_>| {
        origin.iter().all(|(keys, values)| match element.get(keys) {
            Some(own) => own == values,
            // What another element has is neither unknown nor left out.
            None => values.iter().all(|value| !written.contains(&(&keys[..], &**value))),
        })
    };
    if sequence != Sequence::Set
        && elements.len() == stored.len()
        && elements.iter().zip(&stored).all(|(one, other)| agree(one, other))
    {
        return (0..elements.len()).map(Some).collect();
    }
    let mut having: HashMap<_, VecDeque<usize>> = HashMap::new();
    for (index, scalars) in stored.iter().enumerate() {
        each_scalar(scalars).for_each(|scalar| having.entry(scalar).or_default().push_back(index));
    }
    // Both sides count, because a default that only one stored element spells out is common among the others.
    let mut counts: HashMap<_, usize> = HashMap::new();
    for scalar in elements.iter().chain(&stored).flat_map(each_scalar) {
        *counts.entry(scalar).or_default() += 1;
    }
    let mut is_taken = vec![false; stored.len()];
    let mut origins: Vec<Option<usize>> = vec![None; elements.len()];
    let mut passes = vec![Pass::Similar, Pass::Agreeing, Pass::Forced];
    let mut repeats = 0;
    while let Some(pass) = passes.pop() {
        let mut has_match = false;
        for (element, origin) in elements.iter().zip(&mut origins).filter(|(_, it)| it.is_none()) {
            let mut scalars: Vec<_> = each_scalar(element).collect();
            scalars.sort_by_cached_key(|scalar| counts[scalar]);
            for scalar in &scalars {
                let Some(candidates) = having.get_mut(scalar) else { continue };
                while candidates.pop_front_if(|index| is_taken[*index]).is_some() {}
            }
            let candidates = scalars.iter().flat_map(|scalar| {
                // Only the element and one candidate have this scalar.
                let is_unique = counts[scalar] == 2;
                having.get(scalar).into_iter().flatten().map(move |index| (*index, is_unique))
            });
            let mut fitting = candidates.take(MAX_CANDIDATES).filter(|(index, is_unique)| {
                !is_taken[*index]
                    && (*is_unique || pass == Pass::Similar || agree(element, &stored[*index]))
            });
            let Some((first, is_unique)) = fitting.next() else { continue };
            if pass != Pass::Forced || is_unique || fitting.all(|(other, _)| other == first) {
                is_taken[first] = true;
                *origin = Some(first);
                has_match = true;
            }
        }
        // One match can force the next.
        if pass == Pass::Forced && has_match && repeats < MAX_REPEATS {
            repeats += 1;
            passes.push(Pass::Forced);
        }
    }
    // The type has changed the spelling of the others.
    let mut rest = (0..stored.len()).filter(|index| !is_taken[*index]);
    origins.into_iter().map(|origin| origin.or_else(|| rest.next())).collect()
}
