//! `Entry`: one node, as a scan returns it.

use bytes::Bytes;
use futures::stream::BoxStream;

use crate::model::{Acl, Error, ErrorKind, Mode, Node, ReadReply, Result, Stat, ZkPath};

pub(super) const OPERATION: &str = "scan";

/// A node with its path, as [`scan()`](super::scan()) and [`diff`](crate::tree::diff()) return it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The absolute path.
    pub path: ZkPath,
    /// The data, which may be [null](crate::null). It is empty if the scan has [left it out](super::ScanOptions::without_data).
    pub data: Bytes,
    /// The metadata.
    pub stat: Stat,
    /// The ACL that the node had when its data and children were read; empty if ACLs were not read.
    ///
    /// Without the `ADMIN` permission, servers hide password hashes. **Do not give such an ACL to another node**,
    /// because it would lock those users out. [`Acl::is_hidden`] detects it.
    pub acl: Vec<Acl>,
    /// The mode with which to create the node again, if it is known. A scan leaves it `None`, because servers do not
    /// show it.
    pub mode: Option<Mode>,
}

impl Entry {
    /// Returns an entry whose ACL and mode are unknown.
    pub fn new(path: ZkPath, data: Bytes, stat: Stat) -> Self {
        Entry { path, data, stat, acl: Vec::new(), mode: None }
    }

    /// Replaces the ACL.
    #[must_use]
    pub fn with_acl(self, acl: Vec<Acl>) -> Self {
        Entry { acl, ..self }
    }

    /// Replaces the mode.
    #[must_use]
    pub fn with_mode(self, mode: Option<Mode>) -> Self {
        Entry { mode, ..self }
    }

    /// Returns the entry of a node whose ACL was not read.
    pub(crate) fn without_acl(path: ZkPath, Node { data, stat }: Node) -> Self {
        Entry::new(path, data, stat)
    }
}

/// Nodes in the order of [`walk`](super::walk()). An error takes the place of a subtree.
pub(crate) type EntryStream<'a> = BoxStream<'a, Result<Entry>>;

pub(crate) fn entry_of(path: &ZkPath, reply: Result<ReadReply>) -> Result<Entry> {
    match reply? {
        ReadReply::Node(node) => Ok(Entry::without_acl(path.clone(), node)),
        ReadReply::Exists(Some(stat)) => Ok(Entry::new(path.clone(), Bytes::new(), stat)),
        ReadReply::Exists(None) => Err(Error::new(OPERATION, path, ErrorKind::NoNode)),
        ReadReply::Children(_) => Err(Error::unexpected_reply(OPERATION, path)),
    }
}
