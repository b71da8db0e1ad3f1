//! Finds the edits that turn one version of a node's data into another.

use std::collections::HashMap;

use zkcells_text::json::compact;

use super::edit::FieldEdit;
use super::json::{entries, text_of};
use super::lines;
use super::name::{FieldName, MAX_DEPTH, MAX_NAME_BYTES};

/// Returns the edits that turn `old` into `new`, if both are JSON objects or both are `KEY=VALUE` lines.
///
/// Arrays are replaced whole. Returns `None` if a repeated key changes, if more than 1,000 fields change, if their
/// names would take more than 16 MiB, or if a top-level key has an unpaired surrogate.
pub fn edits_between(old: &[u8], new: &[u8]) -> Option<Vec<FieldEdit>> {
    let mut edits = Vec::new();
    let old = text_of(old).ok()?;
    let new = text_of(new).ok()?;
    if let Some((old, new)) = lines::fields(&old).zip(lines::fields(&new)) {
        for KeyChange { key, new, .. } in changed_keys(&old, &new, str::to_owned)? {
            let name = FieldName::default().child(key);
            edits.push(match new {
                Some(value) => FieldEdit::Assign(name, value.into()),
                None => FieldEdit::Remove(name),
            });
        }
    } else {
        let mut budget = MAX_NAME_BYTES;
        add_edits(
            &FieldName::default(),
            &entries(&old)?,
            &entries(&new)?,
            &mut edits,
            &mut budget,
        )?;
    }
    (edits.len() <= MAX_EDITS).then_some(edits)
}

/// The most edits between two texts. `includes_changes` compares each with each.
const MAX_EDITS: usize = 1000;

/// A key whose value differs between two lists of members. `None` means that the key is missing.
struct KeyChange<'a> {
    key: &'a str,
    old: Option<&'a str>,
    new: Option<&'a str>,
}

/// Returns the keys whose values differ after `normalize`: first in the order of `new`, then the removed keys.
///
/// Returns `None` if such a key is repeated, because an edit cannot name one of its occurrences.
fn changed_keys<'a, V: AsRef<str>>(
    old: &'a [(String, V)],
    new: &'a [(String, V)],
    normalize: fn(&str) -> String,
) -> Option<Vec<KeyChange<'a>>> {
    let mut old_values = values_by_key(old);
    let mut new_values = values_by_key(new);
    let mut changes = Vec::new();
    for (key, _) in new.iter().chain(old) {
        // Both are empty when a key comes up again.
        let old = old_values.remove(key.as_str()).unwrap_or_default();
        let new = new_values.remove(key.as_str()).unwrap_or_default();
        if old.iter().copied().map(normalize).eq(new.iter().copied().map(normalize)) {
            continue;
        }
        if old.len() > 1 || new.len() > 1 {
            return None;
        }
        changes.push(KeyChange { key, old: old.first().copied(), new: new.first().copied() });
    }
    Some(changes)
}

fn values_by_key<V: AsRef<str>>(members: &[(String, V)]) -> HashMap<&str, Vec<&str>> {
    let mut values: HashMap<&str, Vec<&str>> = HashMap::new();
    for (key, value) in members {
        values.entry(key).or_default().push(value.as_ref());
    }
    values
}

/// Returns `None` if a repeated key changes, or if the names take more bytes than are left in `budget`.
fn add_edits(
    parent: &FieldName,
    old: &[(String, &str)],
    new: &[(String, &str)],
    edits: &mut Vec<FieldEdit>,
    budget: &mut usize,
) -> Option<()> {
    for KeyChange { key, old, new } in changed_keys(old, new, compact)? {
        let name = parent.child_within(key, budget)?;
        let objects = old.and_then(entries).zip(new.and_then(entries));
        match (objects.filter(|_| name.keys.len() < MAX_DEPTH), new) {
            (Some((old, new)), _) => add_edits(&name, &old, &new, edits, budget)?,
            (None, Some(value)) => edits.push(FieldEdit::Replace(name, value.into())),
            (None, None) => edits.push(FieldEdit::Remove(name)),
        }
    }
    Some(())
}

/// Whether `current` has all changes from `base` to `changed`, field by field. Its other fields may have changed, too.
pub(crate) fn includes_changes(base: &[u8], changed: &[u8], current: &[u8]) -> bool {
    let edits = edits_between(base, changed).zip(edits_between(base, current));
    edits.is_some_and(|(ours, all)| ours.iter().all(|edit| all.contains(edit)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;
    use zkcells::ZkPath;

    use super::*;
    use crate::fields::{MissingFields, patch};

    #[test]
    fn a_change_is_included_while_its_own_fields_keep_their_values() {
        let base = br#"{"db":{"pool":1},"log":1}"#;
        let changed = br#"{"db":{"pool":2},"log":1}"#;
        for (current, expected) in [
            (r#"{"db":{"pool":2}}"#, true),
            (r#"{"db":{"pool":1},"log":2}"#, false),
            (r#"{"db":{"pool":3},"log":1}"#, false),
            (r#"{"log":1}"#, false),
        ] {
            assert_eq!(includes_changes(base, changed, current.as_bytes()), expected, "{current}");
        }
    }

    #[test]
    fn objects_are_compared_unless_a_repeated_key_changes() {
        for form in ["OBJECT", r#"{"db":OBJECT}"#] {
            let text = |a, b, c| {
                let object = format!(r#"{{"a":1,"a":{a},"b":{b},"c":{c}}}"#);
                form.replace("OBJECT", &object).into_bytes()
            };
            assert!(includes_changes(&text(2, 1, 1), &text(2, 2, 1), &text(2, 2, 3)));
            assert_eq!(edits_between(&text(2, 1, 1), &text(3, 1, 1)), None);
        }
    }

    #[test]
    fn edits_are_limited_in_number_and_in_the_size_of_their_names() {
        let count = |key: &str, fields: usize| {
            let members: Vec<_> = (0..fields).map(|index| format!(r#""{index}":0"#)).collect();
            let old = format!(r#"{{"{key}":{{}}}}"#);
            let new = format!(r#"{{"{key}":{{{}}}}}"#, members.join(","));
            edits_between(old.as_bytes(), new.as_bytes()).map(|edits| edits.len())
        };
        assert_eq!(count("db", 1000), Some(1000));
        assert_eq!(count("db", 1001), None);
        assert_eq!(count(&"k".repeat(MAX_NAME_BYTES / 100), 101), None);

        let lines = |value| (0..1001).map(|key| format!("{key}={value}\n")).collect::<String>();
        assert!(edits_between(lines(1).as_bytes(), lines(2).as_bytes()).is_none());
    }

    #[test]
    fn lines_are_compared_unless_a_repeated_key_changes() {
        assert_eq!(edits_between(b"a=1\na=2\nb=1", b"a=1\na=2\nb=2").unwrap().len(), 1);
        assert_eq!(edits_between(b"a=1\na=2\nb=1", b"a=2\nb=1"), None);
    }

    #[test]
    fn a_key_with_an_unpaired_surrogate_has_no_edit() {
        assert_eq!(edits_between(br#"{"b":1}"#, br#"{"\ud800":1,"b":1}"#), None);
    }

    fn objects() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            any::<i8>().prop_map(Value::from),
            r#"[ ,:"\\{}\[\]é]{0,4}"#.prop_map(Value::from),
            Just(Value::Null)
        ];
        let object = |values| {
            prop::collection::btree_map(r#"[a."/]{0,2}"#, values, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect()))
        };
        object(
            leaf.prop_recursive(3, 12, 3, move |inner| {
                prop_oneof![
                    prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                    object(inner)
                ]
            })
            .boxed(),
        )
    }

    proptest! {
        #[test]
        fn the_edits_between_two_objects_turn_one_into_the_other(old in objects(), new in objects(), pretty: bool) {
            let text = if pretty { format!("{old:#}") } else { old.to_string() };
            let edits = edits_between(text.as_bytes(), new.to_string().as_bytes()).unwrap();
            let result = patch(&ZkPath::root(), text.as_bytes(), &edits, MissingFields::ALLOWED).unwrap();
            prop_assert_eq!(serde_json::from_slice::<Value>(&result).unwrap(), new);
        }
    }
}
