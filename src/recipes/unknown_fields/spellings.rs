//! Tells a value that the type only spells differently from one that it loses.
//!
//! Both are written back differently. But only a *catch-all*, such as `#[serde(other)]`, also decodes nonsense to the
//! same value. An alias, a normalized address or a migrated format does not.

use super::marks::contents;
use super::tree::{Json, Kind, Mark, Node, Order};
use super::trials::{Result, Trials};

/// Removes the marks of the values in `stored` that the type reads without loss. Returns whether there were any.
pub(super) fn unmark<'a>(trials: &Trials, stored: Node<'a>, old: Node<'a>) -> Result<'a, bool> {
    let value = old.digest(Order::Ignored);
    // Trials show nothing about a type that decodes differently each time, as with a random default.
    if trials.value_of(stored.text)? != Some(value) {
        return Ok(false);
    }
    Spellings { trials, document: stored, value }.unmark(stored, Kind::Object)
}

struct Spellings<'t, 'a> {
    trials: &'t Trials,
    document: Node<'a>,
    /// The digest of the value that `document` decodes to.
    value: u64,
}

impl<'a> Spellings<'_, 'a> {
    /// `within` is `Array` anywhere below an array.
    fn unmark(&self, stored: Node<'a>, within: Kind) -> Result<'a, bool> {
        if stored.mark.get() == Mark::Altered {
            let is_spelling = !self.is_lost(stored, within)?;
            if is_spelling {
                stored.mark.set(Mark::None);
            }
            return Ok(is_spelling);
        }
        let within = if stored.kind == Kind::Array { Kind::Array } else { within };
        let mut has_spellings = false;
        for child in &stored.children {
            has_spellings |= self.unmark(child, within)?;
        }
        Ok(has_spellings)
    }

    /// Whether the type loses something of the altered value `stored`.
    fn is_lost(&self, stored: Node<'a>, within: Kind) -> Result<'a, bool> {
        // The type has dropped this element.
        let Some(old) = stored.old.get() else { return Ok(true) };
        if stored.kind == Kind::Array {
            let written = contents(old);
            for element in &stored.children {
                if !written.contains(&element.digest(Order::Matters))
                    && self.is_catch_all(element)?
                {
                    return Ok(true);
                }
            }
            return Ok(false);
        }
        // A migration may take any number but its own for the old format. In an array, the link to `old` can be wrong.
        Ok(self.is_catch_all(stored)?
            && (within == Kind::Array || self.means_the_same(stored, old.text)?))
    }

    fn is_catch_all(&self, scalar: &Json) -> Result<'a, bool> {
        // These numbers fit all integer types.
        let nonsense = match scalar.text {
            "113" => "109",
            text if text.parse::<f64>().is_ok() => "113",
            _ => r#""no such variant""#,
        };
        self.means_the_same(scalar, nonsense)
    }

    /// Whether the document decodes to the same value with `text` in place of `scalar`.
    fn means_the_same(&self, scalar: &Json, text: &str) -> Result<'a, bool> {
        let trial = self.document.edited([(scalar.text, text.to_owned())]);
        Ok(self.trials.value_of(&trial)? == Some(self.value))
    }
}
