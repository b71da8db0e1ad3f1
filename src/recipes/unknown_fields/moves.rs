//! Refuses an update that moves an unchanged value from one key to another, if marked parts would stay behind.
//!
//! Marked parts keep their path of keys. After a move, they would be lost, or belong to the value that has taken the key.
//! Following the move instead would be a guess, because two edits can have the same result as a swap.

use std::collections::HashMap;

use super::tree::{Json, Kind, Mark, Node, Order};
use super::trials::{Result, require};

/// The keys from the top of a document to a value. An element has an empty key.
type KeyPath<'a> = Vec<&'a str>;

/// Refuses if a marked value of `stored` has moved, or another object has moved to its key.
pub(super) fn check<'a>(stored: Node<'a>, old: Node<'a>, new: Node<'a>) -> Result<'a> {
    if !has_marks_under_keys(stored) {
        return Ok(());
    }
    let moves = Moves { departed: Displaced::of(old, new), arrived: Displaced::of(new, old) };
    moves.check(stored, Some(new), &mut Vec::new())
}

struct Moves<'a> {
    departed: Displaced<'a>,
    arrived: Displaced<'a>,
}

impl<'a> Moves<'a> {
    /// Checks `stored` and its members. `new` is what the new value has at their `path`.
    fn check(&self, stored: Node<'a>, new: Option<Node<'a>>, path: &mut KeyPath<'a>) -> Result<'a> {
        let old = stored.old.get();
        if is_unchanged(old, new) {
            return Ok(());
        }
        let has_moved = old.is_some_and(|old| self.arrived.has(old, path));
        let is_taken =
            new.is_some_and(|new| new.kind == Kind::Object && self.departed.has(new, path));
        require(!has_moved && !is_taken, stored)?;
        let members = stored.children.iter().filter(|_| stored.kind == Kind::Object);
        for member in
            members.filter(|it| it.mark.get() != Mark::Unknown && has_marks_under_keys(it))
        {
            path.push(&member.key);
            self.check(member, new.and_then(|new| new.get(&member.key)), path)?;
            path.pop();
        }
        Ok(())
    }
}

/// The values of one document that another one does not have in the same place. It has their paths by their digests.
#[derive(Default)]
struct Displaced<'a>(HashMap<u64, Vec<KeyPath<'a>>>);

impl<'a> Displaced<'a> {
    fn of(document: Node<'a>, other: Node<'a>) -> Self {
        let mut displaced = Displaced::default();
        displaced.add(document, Some(other), &mut Vec::new());
        displaced
    }

    /// Adds `value` and its parts, unless `other`, which is at the same `path`, has them.
    fn add(&mut self, value: Node<'a>, other: Option<Node<'a>>, path: &mut KeyPath<'a>) {
        if is_unchanged(Some(value), other) {
            return;
        }
        self.0.entry(value.digest(Order::Ignored)).or_default().push(path.clone());
        // An element keeps its place as long as it is anywhere in its array.
        let mut elements = HashMap::<_, Vec<_>>::new();
        for element in other.iter().filter(|it| it.kind == Kind::Array).flat_map(|it| &it.children)
        {
            elements.entry(element.digest(Order::Ignored)).or_default().push(element);
        }
        for child in &value.children {
            let counterpart = match value.kind {
                Kind::Array => elements.get_mut(&child.digest(Order::Ignored)).and_then(Vec::pop),
                _ => other.and_then(|other| other.get(&child.key)),
            };
            path.push(&child.key);
            self.add(child, counterpart, path);
            path.pop();
        }
    }

    /// Whether it has an equal value, which may be the `value` at `path` of the other document.
    fn has(&self, value: &Json, path: &KeyPath) -> bool {
        // An object that gains or loses its only member looks like that member if this is empty.
        let is_nested = |other: &KeyPath| other.starts_with(path) || path.starts_with(other);
        let is_empty = value.kind == Kind::Object && value.children.is_empty();
        let paths = self.0.get(&value.digest(Order::Ignored));
        paths.is_some_and(|paths| !is_empty || !paths.iter().all(is_nested))
    }
}

fn is_unchanged(one: Option<&Json>, other: Option<&Json>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one.equals(other, Order::Ignored))
}

/// Whether `stored` has a mark outside the elements of arrays. `merge` follows those when they move.
fn has_marks_under_keys(stored: &Json) -> bool {
    stored.mark.get() != Mark::None
        || (stored.kind == Kind::Object && stored.children.iter().any(has_marks_under_keys))
}
