//! `UnrevertedNodes`: the nodes that a rollback or an undo leaves as they are, and what follows from that for later writes.
//!
//! Such a node *stays*. The *inverse* of an edit is the write that reverts it. Once a node stays, other inverses may be
//! harmful or bound to fail, which [`UnrevertedNodes::objection`] decides.

use std::collections::{HashMap, HashSet};

use zkcells::{Error, ErrorKind, ZkPath};

use super::plan::{OPERATION, ancestor_keys};
use super::{Edit, key_of};
use crate::openness::admits_others;

/// How many of the nodes that stay in one cell are named, apart from the first error of each further kind.
pub const MAX_PROBLEMS: usize = 10_000;

pub(super) const CHANGED: &str = "it has been written since";
pub(super) const CHANGED_ACL: &str = "its ACL has been changed since";
pub(super) const NEW_DATA: &str = "its data has changed since, and its old ACL admits more clients";
const OTHER_ACL: &str = "its old ACL is not restored, and may have protected its old data";

/// Whether the rollback of a move may delete the copies that the move has made of the original nodes.
///
/// `Redundant` can become `Needed`, but never the reverse. Two states are merged with `max`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Copies {
    /// The plan is not a move, or has not begun.
    #[default]
    None,
    /// All originals so far exist, or are restored.
    Redundant,
    /// An original is missing, different or unreadable, so a copy may have the only data.
    Needed,
}

impl Copies {
    /// Returns the state after a node that the plan deletes was found missing, or could not be checked.
    pub(super) fn after_failure(self) -> Copies {
        if self == Copies::None { self } else { Copies::Needed }
    }
}

/// The nodes of one cell that stay. Its sets store the [`key_of`] hash of each path.
#[derive(Debug, Default)]
pub(super) struct UnrevertedNodes {
    pub(super) errors: Vec<Error>,
    /// The kinds among `errors`. An error of a new kind is kept even beyond [`MAX_PROBLEMS`].
    kinds: Vec<ErrorKind>,
    paths: HashSet<u64>,
    /// The ancestors of the deleted nodes that are not restored.
    needed_ancestors: HashSet<u64>,
    /// The nodes whose old ACL is not restored.
    with_other_acl: HashSet<u64>,
    /// Why the children of a node cannot be written, by the key of its path and of the kind of the edit.
    refusals: HashMap<u64, (ErrorKind, &'static str)>,
    pub(super) copies: Copies,
}

impl UnrevertedNodes {
    pub(super) fn new(copies: Copies) -> Self {
        UnrevertedNodes { copies, ..UnrevertedNodes::default() }
    }

    /// Notes that `edit`, or its inverse, is not written.
    pub(super) fn add(&mut self, edit: &Edit, why: Error) {
        let is_new = self.paths.insert(key_of(edit.path()));
        match edit {
            Edit::SetAcl { .. } => _ = self.with_other_acl.insert(key_of(edit.path())),
            Edit::Delete(node) => self.needed_ancestors.extend(ancestor_keys(&node.path)),
            _ => {}
        }
        // One conflict stops all edits of its node, but is reported only once.
        if is_new || why.kind() != ErrorKind::BadVersion {
            self.add_error(why);
        }
    }

    /// Notes that the write `inverse` was skipped, and which later writes need not be tried because of that.
    pub(super) fn skip(&mut self, inverse: &Edit, why: Error) {
        let path = inverse.path();
        // In the rollback of a move, these writes restore an original, which is now missing or incomplete.
        if matches!(inverse, Edit::Create(_) | Edit::Set { .. })
            || (inverse.is_raise() && why.kind() == ErrorKind::NoNode)
        {
            self.miss_original();
        }
        if matches!(inverse, Edit::Create(_)) {
            self.with_other_acl.insert(key_of(path));
            if why.kind() != ErrorKind::NodeExists {
                let refusal = (ErrorKind::NoNode, "its parent is not restored");
                self.refusals.insert(key_of((path, inverse.kind())), refusal);
            }
        }
        // A create or a delete needs a permission on the parent, so it would be refused for the siblings, too.
        if let (Edit::Create(_) | Edit::Delete(_), ErrorKind::NoAuth, Some(parent)) =
            (inverse, why.kind(), path.parent())
        {
            let refusal = (ErrorKind::NoAuth, "the ACL of its parent forbids this");
            self.refusals.insert(key_of((&parent, inverse.kind())), refusal);
        }
        self.add(inverse, why.at(path));
    }

    fn add_error(&mut self, why: Error) {
        if !self.kinds.contains(&why.kind()) {
            self.kinds.push(why.kind());
        } else if self.errors.len() >= MAX_PROBLEMS {
            return;
        }
        self.errors.push(why);
    }

    pub(super) fn merge(&mut self, other: UnrevertedNodes) {
        self.paths.extend(other.paths);
        self.copies = self.copies.max(other.copies);
        for why in other.errors {
            self.add_error(why);
        }
    }

    /// Notes that a node which the plan deletes is missing. If it is the original of a move, the copies must stay.
    pub(super) fn miss_original(&mut self) {
        self.copies = self.copies.after_failure();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    pub(super) fn contains(&self, path: &ZkPath) -> bool {
        self.paths.contains(&key_of(path))
    }

    /// Whether the next rollback must look again at the node whose path has this [`key_of`].
    pub(super) fn is_unfinished(&self, key: u64) -> bool {
        self.paths.contains(&key) || self.needed_ancestors.contains(&key)
    }

    /// Returns why the `inverse` of an edit must not be written, given what has stayed so far.
    pub(super) fn objection(&self, inverse: &Edit) -> Option<Error> {
        let path = inverse.path();
        let has_other_acl = || self.with_other_acl.contains(&key_of(path));
        let why = match inverse {
            Edit::Delete(_) if self.copies == Copies::Needed => {
                "an original of the move is missing, differs or cannot be read"
            }
            Edit::Set { .. } if has_other_acl() => OTHER_ACL,
            Edit::SetAcl { .. } if inverse.is_later_acl() && has_other_acl() => {
                "an earlier write to it was skipped"
            }
            Edit::SetAcl { before, acl }
                if self.contains(path) && admits_others(acl, &before.acl) =>
            {
                NEW_DATA
            }
            _ if self.refusals.is_empty() => return None,
            _ => {
                let (kind, why) = self.refusals.get(&key_of((&path.parent()?, inverse.kind())))?;
                return Some(Error::new(OPERATION, path, *kind).with_detail(*why));
            }
        };
        Some(stays(inverse, why))
    }
}

/// Returns the error for a node that stays because of another client.
pub(super) fn stays(edit: &Edit, why: &str) -> Error {
    Error::new(OPERATION, edit.path(), ErrorKind::BadVersion)
        .with_detail(format!("{why}, so it is left unchanged"))
}

/// Returns the error for a deleted node that is not restored, because a client may have consumed it since.
pub(super) fn withheld(edit: &Edit, why: &str) -> Error {
    Error::new(OPERATION, edit.path(), ErrorKind::Cancelled).with_detail(format!(
        "{why}, so a client may have consumed it; only an undo on a terminal restores it"
    ))
}

/// Whether `problem` is about a node that is [withheld](super::Rollout::withhold_doubtful_restores).
pub fn is_withheld(problem: &Error) -> bool {
    problem.kind() == ErrorKind::Cancelled
}
