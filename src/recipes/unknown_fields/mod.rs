//! Keeps what a type does not know of the stored JSON when a new value is written. `TypedNode` states the rule.
//!
//! Serde does not say what a type ignores, so three documents are compared: the *stored* one, the *old* value that it
//! decodes to as the type encodes that, and the *new* value. `marks` finds what the old value has lost, and `merge` puts
//! that into the new one. Both learn about the type only from `trials`, which decode variations of the documents.
//!
//! A stored field is unknown until a trial shows that the type reads it. It then needs a place, unless a trial shows that
//! the update has removed its holder. Whatever is not shown is refused, so a rare case needs no code of its own.
//! `moves` refuses a value that changes its key, and `spellings` finds the marks that must not cause a refusal.

mod marks;
mod merge;
mod moves;
mod spellings;
mod tree;
mod trials;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::tree::{Json, Mark, Node};
use self::trials::{Refusal, Trials};
use crate::model::{Error, ErrorKind, Result, ZkPath};

/// Returns `new` with the unknown fields of `stored`. `old` is the JSON of the `T` that `stored` was decoded to.
///
/// # Errors
///
/// A `BadData` error of `op` on `path` if a field has no certain place.
pub(super) fn keep<T: Serialize + DeserializeOwned>(
    op: &'static str,
    path: &ZkPath,
    stored: &[u8],
    old: &[u8],
    new: &[u8],
) -> Result<Vec<u8>> {
    if stored == old {
        return Ok(new.to_vec());
    }
    let failed = |why: String| Error::new(op, path, ErrorKind::BadData).with_detail(why);
    let text = |data| zkcells_text::decode(data).map_err(|why| failed(why.into()));
    let texts = [text(stored)?, text(old)?, text(new)?];
    let [stored, old, new] = &texts.each_ref().map(|text| Json::parse(text.trim()));
    let merged = mark_and_merge(&Trials::of::<T>(), stored, old, new);
    merged.map(String::into_bytes).map_err(|refusal| failed(explain(refusal, stored)))
}

fn mark_and_merge<'a>(
    trials: &Trials,
    stored: Node<'a>,
    old: Node<'a>,
    new: Node<'a>,
) -> trials::Result<'a, String> {
    marks::mark(trials, stored, old)?;
    let merge = || {
        marks::check_links(trials, stored, old)?;
        moves::check(stored, old, new)?;
        merge::merge(trials, stored, old, new)
    };
    // Other spellings are kept if possible, but are not worth a refusal. Finding them takes a trial for each.
    let merged = match merge() {
        // The refused part goes first, because a scalar elsewhere may only look like another spelling.
        Err(Refusal::NoPlace(part))
            if !std::ptr::eq(part, stored)
                && spellings::unmark(trials, stored, old, new, part)? =>
        {
            merge()
        }
        merged => merged,
    };
    match merged {
        Err(Refusal::NoPlace(_)) if spellings::unmark(trials, stored, old, new, stored)? => merge(),
        merged => merged,
    }
}

/// Returns the message for `refusal`. It has the keys of `stored`, but none of its values.
fn explain(refusal: Refusal, stored: &Json) -> String {
    let Refusal::NoPlace(field) = refusal else {
        return "the search for unknown fields would decode more than 256 MiB; \
                hold them in a #[serde(flatten)] map, or discard them with set"
            .into();
    };
    let path = stored.path_to(field);
    let path = path.strip_prefix('.').unwrap_or(&path);
    if field.mark.get() == Mark::Altered {
        format!(
            "this type would alter the stored value of {path:?}, and its place in the new value is unclear; \
             decode it without loss, as with a #[serde(untagged)] variant, or discard it with set"
        )
    } else {
        format!(
            "this type does not know the field {path:?}, and its place in the new value is unclear; \
             hold unknown fields in a #[serde(flatten)] map, or discard them with set"
        )
    }
}
