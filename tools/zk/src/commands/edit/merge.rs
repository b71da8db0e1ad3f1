//! Applies the edits of one node to all matches of a wildcard, field by field.

use bytes::Bytes;
use zkcells::tree::Entry;
use zkcells::{Error, ErrorKind, ZkPath};
use zkcells_change::fields::{FieldEdit, MissingFields, edits_between, patch};
use zkcells_data::decode::Compression;

use super::base::Base;

/// The result of an edit with wildcards.
pub(super) struct Merge<'a> {
    base: &'a Base,
    /// The last data of the opened node that the user has seen.
    seen: &'a [u8],
    /// The data that the user has made of the base.
    edited: &'a Bytes,
    /// The differences from the base, if the data has fields.
    edits: Option<Vec<FieldEdit>>,
    /// Whether the plan is applied without being shown.
    pub(super) is_unattended: bool,
}

impl<'a> Merge<'a> {
    pub(super) fn new(base: &'a Base, seen: &'a [u8], edited: &'a Bytes) -> Self {
        let edits = edits_between(&base.data, edited);
        Merge { base, seen, edited, edits, is_unattended: false }
    }

    /// Returns the new data of `node`. Fails with `BadVersion` if it is the opened node, and has a conflicting change.
    pub(super) fn apply(&self, node: &Entry) -> Result<Bytes, Error> {
        if node.data == self.base.data || node.data == self.edited {
            Ok(self.edited.clone())
        } else if node.path == self.base.path {
            self.apply_to_opened(node)
        } else {
            self.apply_to_other(node)
        }
    }

    fn apply_to_opened(&self, node: &Entry) -> Result<Bytes, Error> {
        // A merge by field would drop the user's comments.
        let is_complete = |edits: &&[FieldEdit]| {
            let remade = patched(node, &self.base.data, edits);
            remade.is_ok_and(|remade| unpacked(&remade) == unpacked(self.edited))
        };
        let edits = self.edits.as_deref().filter(is_complete);
        let merged = edits.and_then(|edits| patched(node, &node.data, edits).ok());
        let is_harmless = |merged: &Vec<u8>| {
            let unseen = edits_between(self.seen, &node.data);
            overwritten(unseen, &node.data, merged).is_some_and(|edits| edits.is_empty())
        };
        if node.data != self.seen && !merged.as_ref().is_some_and(is_harmless) {
            return Err(ErrorKind::BadVersion.into());
        }
        Ok(merged.or_else(|| self.rebased(node)).map_or_else(|| self.edited.clone(), Bytes::from))
    }

    /// Returns the edited data with the other fields that have changed in the opened `node`.
    fn rebased(&self, node: &Entry) -> Option<Vec<u8>> {
        let is_edited = overlaps(self.edits.as_ref()?);
        let mut others = edits_between(&self.base.data, &node.data)?;
        others.retain(|other| !is_edited(other));
        patched(node, self.edited, &others).ok()
    }

    fn apply_to_other(&self, node: &Entry) -> Result<Bytes, Error> {
        let edits = self.edits.as_ref().ok_or_else(|| differs(&node.path, &self.base.path))?;
        let merged = patched(node, &node.data, edits)?;
        if self.is_unattended
            && let Some(edit) = self.unseen_replacement(edits, &node.data, &merged)
        {
            let why = format!(
                "its {} would be replaced whole, but you have only seen {}; to review that, run it on a terminal \
                 without --yes",
                edit.name(),
                self.base.path
            );
            return Err(Error::new("", &node.path, ErrorKind::Cancelled).with_detail(why));
        }
        Ok(merged.into())
    }

    /// Returns one of `edits` whose array or object may replace content of `data` that the base lacks.
    fn unseen_replacement<'e>(
        &self,
        edits: &'e [FieldEdit],
        data: &[u8],
        merged: &[u8],
    ) -> Option<&'e FieldEdit> {
        let mut unseen = edits_between(&self.base.data, data);
        // Nothing is lost where this node lacks a field.
        unseen.iter_mut().for_each(|it| it.retain(|edit| !matches!(edit, FieldEdit::Remove(_))));
        let is_overwritten = overwritten(unseen, data, merged).map(|edits| overlaps(&edits));
        edits.iter().find(|edit| {
            matches!(edit, FieldEdit::Replace(_, json) if json.starts_with(['[', '{']))
                && is_overwritten.as_ref().is_none_or(|is_overwritten| is_overwritten(edit))
        })
    }
}

/// Returns the error for the match `path`, which cannot get the edits of the node `opened`.
pub(super) fn differs(path: &ZkPath, opened: &ZkPath) -> Error {
    let why = format!(
        "it differs from {opened}, and a merge needs JSON objects or KEY=VALUE lines with at most 1,000 changed keys, \
         none of them repeated; use zk set"
    );
    Error::new("", path, ErrorKind::BadData).with_detail(why)
}

/// Returns the edits from `data` to `merged` that affect one of the `unseen` changes, if both are known.
fn overwritten(
    unseen: Option<Vec<FieldEdit>>,
    data: &[u8],
    merged: &[u8],
) -> Option<Vec<FieldEdit>> {
    let mut edits = edits_between(data, merged)?;
    edits.retain(overlaps(&unseen?));
    Some(edits)
}

/// Returns the test whether an edit changes a field of `others`, a part of one, or an object around one.
fn overlaps(others: &[FieldEdit]) -> impl Fn(&FieldEdit) -> bool + use<> {
    let pointer = |edit: &FieldEdit| edit.name().pointer() + "/";
    let others: Vec<_> = others.iter().map(pointer).collect();
    move |edit| {
        let own = pointer(edit);
        others.iter().any(|other| other.starts_with(&own) || own.starts_with(other))
    }
}

/// Returns `data`, a version of `node`, with `edits`.
fn patched(node: &Entry, data: &[u8], edits: &[FieldEdit]) -> Result<Vec<u8>, Error> {
    patch(&node.path, data, edits, MissingFields::ALLOWED)
}

fn unpacked(data: &[u8]) -> Vec<u8> {
    Compression::unpack(data).map_or_else(|| data.to_vec(), |(_, content)| content)
}
