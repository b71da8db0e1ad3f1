//! Links each stored value to its part of the old value, and marks what the old value has lost.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::BuildHasher as _;

use super::tree::{Json, Kind, Mark, Node, Order};
use super::trials::{Result, Trials, require};

/// A value that hardly any field accepts. A field that accepts any JSON still refuses to appear twice.
const MISFIT: &str = r#"[[{"":[null]}]]"#;

/// Sets the links and marks in `stored`.
pub(super) fn mark<'a>(trials: &Trials, stored: Node<'a>, old: Node<'a>) -> Result<'a> {
    link(stored, old);
    mark_unknown(trials, stored)?;
    // The keys that a type skips in its own JSON have `skip_deserializing`.
    let only_written = HashSet::from_iter((trials.skipped_keys)(old.text));
    mark_altered(stored, &only_written, Kind::Object);
    Ok(())
}

fn link<'a>(stored: Node<'a>, old: Node<'a>) {
    stored.old.set(Some(old));
    if stored.kind == Kind::Array && old.kind == Kind::Array {
        link_elements(stored, old);
    } else if stored.kind == Kind::Object {
        for member in &stored.children {
            if let Some(old) = old.get(&member.key) {
                link(member, old);
            }
        }
    }
}

/// Links elements by their content, because a set has an order of its own. `check_links` confirms the result.
fn link_elements<'a>(stored: Node<'a>, old: Node<'a>) {
    let entry = |leaf: Node<'a>| (&leaf.key, leaf.digest(Order::Matters));
    let entries = |value: Node<'a>| value.leaves().into_iter().map(entry);
    let in_stored: HashSet<_> = entries(stored).collect();
    let in_both: HashSet<_> = entries(old).filter(|entry| in_stored.contains(entry)).collect();
    // This leaves out unknown fields and added defaults.
    let shared_leaves = |element: Node<'a>| {
        let shared = entries(element).filter(|entry| in_both.contains(entry));
        shared.map(|entry| in_both.hasher().hash_one(entry)).fold(0, u64::wrapping_add)
    };
    // Each pass links the remaining elements for which it returns the same key.
    let passes: [&dyn Fn(usize, Node<'a>) -> (usize, u64); 5] = [
        &|index, element| (index, element.digest(Order::Matters)),
        &|_, element| (0, element.digest(Order::Matters)),
        &|index, element| (index, shared_leaves(element)),
        &|_, element| (0, shared_leaves(element)),
        &|_, _| (0, 0),
    ];
    let mut free: Vec<_> = old.children.iter().enumerate().collect();
    for pass in passes {
        let mut by_key = HashMap::<_, VecDeque<_>>::new();
        for (index, element) in free {
            by_key.entry(pass(index, element)).or_default().push_back((index, element));
        }
        for (index, element) in stored.children.iter().enumerate() {
            if element.old.get().is_none()
                && let Some(candidates) = by_key.get_mut(&pass(index, element))
                && let Some((_, old)) = candidates.pop_front()
            {
                link(element, old);
            }
        }
        free = by_key.into_values().flatten().collect();
        free.sort_unstable_by_key(|(index, _)| *index);
    }
}

/// Marks each field that the old value lacks, unless the type refuses nonsense in its place.
fn mark_unknown<'a>(trials: &Trials, stored: Node<'a>) -> Result<'a> {
    let unwritten = |value: Node<'a>| {
        value.outermost(&|parent, field| parent == Kind::Object && field.old.get().is_none())
    };
    let fields = unwritten(stored);
    let read = read_by_structs(trials, stored, &fields);
    let mut suspects = Vec::new();
    for (index, field) in fields.into_iter().enumerate() {
        suspects.extend(if read.contains(&index) { unwritten(field) } else { vec![field] });
    }
    let spoil = |field: &Node<'a>| (field.text, format!("{MISFIT},{}", field.member_with(MISFIT)));
    // One trial settles a group of unknown fields. Other groups are halved.
    let mut groups = vec![suspects];
    while let Some(group) = groups.pop() {
        if group.is_empty() || trials.accepts(&stored.edited(group.iter().map(spoil)))? {
            for field in group {
                field.mark.set(Mark::Unknown);
            }
        } else if let [known] = group[..] {
            groups.push(unwritten(known));
        } else {
            groups.extend(group.chunks(group.len().div_ceil(2)).map(Vec::from));
        }
    }
    Ok(())
}

/// Returns the indexes of the `fields` that a plain struct reads. This only saves trials.
///
/// It adds a numbered probe behind each field. Where serde reports the probe as skipped, it has just reported the field,
/// too, unless the struct reads that.
fn read_by_structs(trials: &Trials, stored: &Json, fields: &[Node]) -> HashSet<usize> {
    let probe = |index, text| format!(r#"{text},"\u0000{index}":0"#);
    let edits = (0..).zip(fields).map(|(index, field)| (field.text, probe(index, field.text)));
    let mut read = HashSet::new();
    let mut previous = None;
    for key in (trials.skipped_keys)(&stored.edited(edits)) {
        if let Some(index) = key.strip_prefix('\0').and_then(|index| index.parse::<usize>().ok())
            && fields.get(index).is_some_and(|field| previous.as_ref() != Some(&field.key))
        {
            read.insert(index);
        }
        previous = Some(key);
    }
    read
}

/// Marks the scalars and arrays of scalars that the type writes differently, and the elements that it drops.
///
/// `within` is `Array` anywhere below an array. There, a mark hinders edits, so needless escapes and zeros get none.
fn mark_altered(stored: &Json, only_written: &HashSet<String>, within: Kind) {
    let Some(old) = stored.old.get().filter(|old| old.kind == stored.kind) else { return };
    let is_flat = |array: &Json| array.children.iter().all(|child| child.kind == Kind::Scalar);
    let is_altered = match stored.kind {
        _ if only_written.contains(&stored.key) && stored.kind != Kind::Object => false,
        Kind::Scalar if within == Kind::Object => stored.text != old.text,
        Kind::Scalar => !stored.equals(old, Order::Matters),
        Kind::Array if is_flat(stored) && is_flat(old) => {
            !contents(stored).is_subset(&contents(old))
        }
        Kind::Array => {
            mark_dropped(stored);
            for element in &stored.children {
                mark_altered(element, only_written, Kind::Array);
            }
            false
        }
        Kind::Object => {
            for member in &stored.children {
                mark_altered(member, only_written, within);
            }
            false
        }
    };
    if is_altered {
        stored.mark.set(Mark::Altered);
    }
}

/// Returns the digests of the elements of `array`. A set may sort them, and drop repetitions.
pub(super) fn contents(array: &Json) -> HashSet<u64> {
    array.children.iter().map(|element| element.digest(Order::Matters)).collect()
}

/// Marks the elements that the old value lacks, unless they repeat another one.
fn mark_dropped(array: &Json) {
    let (linked, dropped): (Vec<_>, Vec<_>) =
        array.children.iter().partition(|element| element.old.get().is_some());
    let linked: HashSet<_> = linked.iter().map(|element| element.digest(Order::Matters)).collect();
    for element in dropped {
        if !linked.contains(&element.digest(Order::Matters)) {
            element.mark.set(Mark::Altered);
        }
    }
}

/// Shows that each element with a mark can stand in for the old one that it is linked to.
///
/// Two exchanged elements would pass if both were replaced. So each trial replaces those whose number has a certain bit.
pub(super) fn check_links<'a>(trials: &Trials, stored: Node<'a>, old: Node<'a>) -> Result<'a> {
    let is_doubtful = |parent: Kind, value: &Json| {
        let differs = |old: &Json| !old.equals(value, Order::Matters);
        parent == Kind::Array && value.marked().is_some() && value.old.get().is_some_and(differs)
    };
    let stand_in = |element: Node<'a>| Some((element.old.get()?.text, element.text.to_owned()));
    let mut level = stored.outermost(&is_doubtful);
    while let Some(&first) = level.first() {
        let expected = trials.value_of(old.text)?;
        for bit in 0..=level.len().ilog2() {
            let chosen = (1_usize..).zip(&level).filter(|(number, _)| number & (1 << bit) != 0);
            let trial = old.edited(chosen.filter_map(|(_, element)| stand_in(element)));
            require(expected.is_some() && trials.value_of(&trial)? == expected, first)?;
        }
        level = level.iter().flat_map(|element| element.outermost(&is_doubtful)).collect();
    }
    Ok(())
}
