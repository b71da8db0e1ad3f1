//! `CopyAcls`: derives the ACLs of a copy from the ACLs of its source. It does no I/O.

use crate::model::{Acl, Perms};

/// The ACLs that one mirror writes.
pub(super) struct CopyAcls {
    /// All permissions for the mirror's identities, or for anyone if it has none.
    own: Vec<Acl>,
}

impl CopyAcls {
    /// Takes the mirror's identities from the ACL of its `lock`, in which the server has expanded `auth`.
    pub(super) fn new(lock: Vec<Acl>) -> Self {
        CopyAcls { own: lock.into_iter().filter(|entry| entry.perms == Perms::ALL).collect() }
    }

    pub(super) fn is_anonymous(&self) -> bool {
        is_public(&self.own)
    }

    /// Whether `acl` lets only this mirror write.
    pub(super) fn is_own(&self, acl: &[Acl]) -> bool {
        acl.iter().all(|entry| entry.perms == Perms::READ || self.own.contains(entry))
    }

    /// Whether `acl` has no entries but the mirror's.
    pub(super) fn has_only_own_entries(&self, acl: &[Acl]) -> bool {
        is_same(acl, &self.own)
    }

    /// Returns the ACL for the copy of a node with the ACL `source`, or why it cannot be copied.
    pub(super) fn for_copy(&self, source: &[Acl]) -> Result<Vec<Acl>, &'static str> {
        let readers = readers(source);
        if self.is_anonymous() && !is_public(&readers) {
            return Err("it is private, and the mirror has no credentials on the target");
        }
        if readers.iter().any(Acl::is_hidden) {
            return Err("the source hides its digest hashes; give the mirror the ADMIN permission");
        }
        Ok(self.with_own(readers))
    }

    /// Returns the ACL for a skipped copy that keeps the readers in its `old` ACL. Former mirrors are not readers.
    pub(super) fn for_skipped(&self, old: &[Acl]) -> Vec<Acl> {
        self.with_own(old.iter().filter(|entry| entry.perms == Perms::READ).cloned().collect())
    }

    /// Returns the ACL under which both the `old` and the `new` data of a node may be read.
    pub(super) fn intersection(&self, old: &[Acl], new: &[Acl]) -> Vec<Acl> {
        let old = readers(old);
        let mut both = readers(new);
        if is_public(&both) {
            both = old;
        } else if !is_public(&old) {
            both.retain(|entry| old.contains(entry));
        }
        self.with_own(both)
    }

    fn with_own(&self, mut readers: Vec<Acl>) -> Vec<Acl> {
        readers.retain(|reader| !self.own.iter().any(|own| own.is_same_identity(reader)));
        readers.extend_from_slice(&self.own);
        readers
    }
}

/// Whether both ACLs have the same entries, in any order.
pub(super) fn is_same(one: &[Acl], other: &[Acl]) -> bool {
    one.iter().all(|entry| other.contains(entry)) && other.iter().all(|entry| one.contains(entry))
}

pub(super) fn is_public(acl: &[Acl]) -> bool {
    acl.iter().any(|entry| entry.scheme == "world" && entry.perms.has(Perms::READ))
}

/// Whether the ACL `source` lets all readers of the ACL `copy` read. The mirror's own entries do not count.
pub(super) fn keeps_readers(source: &[Acl], copy: &[Acl]) -> bool {
    let kept = readers(source);
    let is_kept = |entry: &Acl| entry.perms != Perms::READ || kept.contains(entry);
    is_public(source) || (!is_public(copy) && copy.iter().all(is_kept))
}

/// Returns the identities that may read, with only that permission.
fn readers(acl: &[Acl]) -> Vec<Acl> {
    if is_public(acl) {
        return vec![Acl::world(Perms::READ)];
    }
    let readers = acl.iter().filter(|entry| entry.perms.has(Perms::READ));
    readers.map(|entry| Acl { perms: Perms::READ, ..entry.clone() }).collect()
}
