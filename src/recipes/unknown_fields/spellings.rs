//! Tells a value that the type only spells differently from one that it loses.
//!
//! Both are written back differently. But only a *catch-all*, such as `#[serde(other)]`, also decodes nonsense to the
//! same value. An alias, a normalized address or a migrated format does not.

use super::marks::contents;
use super::tree::{Json, Kind, Mark, Node, Order};
use super::trials::{Result, Trials};

/// Removes the marks of the values in `part` of `stored` that the type reads without loss. Returns whether there were any.
pub(super) fn unmark<'a>(
    trials: &Trials,
    stored: Node<'a>,
    old: Node<'a>,
    new: Node<'a>,
    part: Node<'a>,
) -> Result<'a, bool> {
    let old_value = trials.value_of(stored.text)?;
    // Trials show nothing about a type that decodes differently each time, as with a random default.
    if old_value != Some(old.digest(Order::Ignored)) {
        return Ok(false);
    }
    let new_value = trials.value_of(new.text)?;
    let counterpart = std::ptr::eq(part, stored).then_some(new);
    Spellings { trials, stored, old_value, new, new_value }.unmark(part, counterpart)
}

/// The stored and the new document, with the digests of the values that they decode to.
struct Spellings<'t, 'a> {
    trials: &'t Trials,
    stored: Node<'a>,
    old_value: Option<u64>,
    new: Node<'a>,
    new_value: Option<u64>,
}

impl<'a> Spellings<'_, 'a> {
    /// `new` is what the new document has under the keys of `stored`. It is `None` below an array.
    fn unmark(&self, stored: Node<'a>, new: Option<Node<'a>>) -> Result<'a, bool> {
        if stored.mark.get() == Mark::Altered {
            let is_spelling = !self.is_lost(stored, new)?;
            if is_spelling {
                stored.mark.set(Mark::None);
            }
            return Ok(is_spelling);
        }
        let mut has_spellings = false;
        for child in &stored.children {
            has_spellings |= self.unmark(child, new.and_then(|new| new.get(&child.key)))?;
        }
        Ok(has_spellings)
    }

    /// Whether the type loses something of the altered value `stored`.
    fn is_lost(&self, stored: Node<'a>, new: Option<Node<'a>>) -> Result<'a, bool> {
        // The type has dropped this element.
        let Some(old) = stored.old.get() else { return Ok(true) };
        if stored.kind == Kind::Array {
            let written = contents(old);
            for element in &stored.children {
                let is_altered = !written.contains(&element.digest(Order::Matters));
                if is_altered && self.is_catch_all(element)? {
                    return Ok(true);
                }
            }
            return Ok(false);
        }
        if !self.is_catch_all(stored)? {
            return Ok(false);
        }
        // A migration may take any number but its own for the old format. Unlike a newer variant, that number would
        // change the meaning of the new document.
        let Some(new) = new.filter(|new| new.equals(old, Order::Matters)) else { return Ok(true) };
        let restored = self.new.edited([(new.text, stored.text.to_owned())]);
        Ok(self.trials.value_of(&restored)? == self.new_value)
    }

    /// Whether the stored document decodes to the same value with nonsense in place of `scalar`.
    fn is_catch_all(&self, scalar: &Json) -> Result<'a, bool> {
        // These numbers fit all integer types.
        let nonsense = match scalar.text {
            "113" => "109",
            text if text.parse::<f64>().is_ok() => "113",
            _ => r#""no such variant""#,
        };
        let trial = self.stored.edited([(scalar.text, nonsense.to_owned())]);
        Ok(self.trials.value_of(&trial)? == self.old_value)
    }
}
