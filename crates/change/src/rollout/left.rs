//! `Left`: the nodes that a rollback or an undo leaves as they are, and what follows from that for later writes.

use std::collections::HashSet;

use zkcells::unstable::tree::reveals;
use zkcells::{Error, ErrorKind, ZkPath};

use super::{Edit, OPERATION, key_of};

/// How many of the nodes that stay in one cell are named, apart from the first error of each further kind.
pub const MAX_PROBLEMS: usize = 10_000;

pub(super) const CHANGED: &str = "it has been written since";
const OTHER_ACL: &str = "its old ACL is not restored, and may have protected its old data";

/// Whether the copies of a move may be deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Copies {
    /// The plan is not a move, or has not begun.
    #[default]
    None,
    /// All originals so far exist, or are restored.
    Redundant,
    Needed,
}

impl Copies {
    /// Returns the state after a node that the plan deletes was found missing, or could not be checked.
    pub(super) fn after_failure(self) -> Copies {
        if self == Copies::None { self } else { Copies::Needed }
    }
}

/// The nodes of one cell that stay. Its sets have [`key_of`] each path.
#[derive(Debug, Default)]
pub(super) struct Left {
    pub(super) errors: Vec<Error>,
    kinds: Vec<ErrorKind>,
    paths: HashSet<u64>,
    /// The nodes whose old ACL is not restored.
    with_other_acl: HashSet<u64>,
    pub(super) copies: Copies,
}

impl Left {
    pub(super) fn new(copies: Copies) -> Self {
        Left { copies, ..Left::default() }
    }

    /// Notes that `edit`, or its inverse, is not written.
    pub(super) fn add(&mut self, edit: &Edit, why: Error) {
        let key = key_of(edit.path());
        self.paths.insert(key);
        if matches!(edit, Edit::SetAcl { .. }) {
            self.with_other_acl.insert(key);
        }
        self.add_error(why);
    }

    fn add_error(&mut self, why: Error) {
        if !self.kinds.contains(&why.kind()) {
            self.kinds.push(why.kind());
        } else if self.errors.len() >= MAX_PROBLEMS {
            return;
        }
        self.errors.push(why);
    }

    pub(super) fn merge(&mut self, other: Left) {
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

    /// Returns why the `inverse` of an edit must not be written, given what has stayed so far.
    pub(super) fn objection(&self, inverse: &Edit) -> Option<&'static str> {
        match inverse {
            Edit::Delete(_) if self.copies == Copies::Needed => {
                Some("an original of the move is missing")
            }
            Edit::Set { before, .. } => {
                self.with_other_acl.contains(&key_of(&before.path)).then_some(OTHER_ACL)
            }
            Edit::SetAcl { before, acl } if self.contains(&before.path) => {
                reveals(acl, &before.acl).then_some("its old ACL would reveal its new data")
            }
            _ => None,
        }
    }
}

/// Returns the error for a node that stays because of another client.
pub(super) fn stays(edit: &Edit, why: &str) -> Error {
    Error::new(OPERATION, edit.path(), ErrorKind::BadVersion)
        .with_detail(format!("{why}, so it stays as it is"))
}
