//! `Versioned`: a value that was decoded from the JSON in a node.

use std::fmt;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::{Node, Result, Stat, ZkPath, json};

/// A value, with the stat that its node had.
#[derive(Clone)]
#[non_exhaustive]
pub struct Versioned<T> {
    /// The value.
    pub value: T,
    /// The stat, for [`TypedNode::compare_and_set`](crate::recipes::TypedNode::compare_and_set).
    pub stat: Stat,
    /// The stored JSON, with the fields that `T` does not know.
    pub(crate) data: Bytes,
}

impl<T: DeserializeOwned> Versioned<T> {
    /// Decodes the node at `path`, or returns a `BadData` error of `op`.
    pub(crate) fn decode(op: &'static str, path: &ZkPath, node: Node) -> Result<Self> {
        let value = json::decode(op, path.as_str(), &node.data)?;
        Ok(Versioned { value, stat: node.stat, data: node.data })
    }
}

impl<T: PartialEq> PartialEq for Versioned<T> {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value && self.stat == other.stat
    }
}

impl<T: Eq> Eq for Versioned<T> {}

/// Leaves out the stored JSON, which may have secrets that `T` hides.
impl<T: fmt::Debug> fmt::Debug for Versioned<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Versioned").field("value", &self.value).field("stat", &self.stat).finish()
    }
}
