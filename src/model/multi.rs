//! Transactions: several writes that are applied together or not at all.

use bytes::Bytes;

use super::error::{Error, Result};
use super::node::{CreateOptions, Stat, Version};
use super::null;
use super::path::{IntoPath, ZkPath};
use super::request::{create_path, delete_path};

/// One operation of a [`Multi`].
///
/// Variants may get more fields, so match them with `..`. Build them with the methods of `Multi`, or with functions
/// such as [`MultiOp::set`], which do not copy their data.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MultiOp {
    /// Creates a node.
    #[non_exhaustive]
    Create {
        /// The path.
        path: ZkPath,
        /// Data of the new node.
        data: Bytes,
        /// Mode and ACL.
        options: CreateOptions,
    },
    /// Sets the data of a node.
    #[non_exhaustive]
    Set {
        /// The path.
        path: ZkPath,
        /// The new data.
        data: Bytes,
        /// The data version that the node must have.
        version: Version,
    },
    /// Deletes a node.
    #[non_exhaustive]
    Delete {
        /// The path.
        path: ZkPath,
        /// The data version that the node must have.
        version: Version,
    },
    /// Requires that a node exists.
    #[non_exhaustive]
    Check {
        /// The path.
        path: ZkPath,
        /// The data version that the node must have.
        version: Version,
    },
}

impl MultiOp {
    /// Returns a [`MultiOp::Create`].
    pub fn create(path: ZkPath, data: Bytes, options: impl Into<CreateOptions>) -> Self {
        MultiOp::Create { path, data, options: options.into() }
    }

    /// Returns a [`MultiOp::Set`].
    pub fn set(path: ZkPath, data: Bytes, version: Version) -> Self {
        MultiOp::Set { path, data, version }
    }

    /// Returns a [`MultiOp::Delete`].
    pub fn delete(path: ZkPath, version: Version) -> Self {
        MultiOp::Delete { path, version }
    }

    /// Returns a [`MultiOp::Check`].
    pub fn check(path: ZkPath, version: Version) -> Self {
        MultiOp::Check { path, version }
    }

    /// The path of this operation.
    pub fn path(&self) -> &ZkPath {
        match self {
            MultiOp::Create { path, .. }
            | MultiOp::Set { path, .. }
            | MultiOp::Delete { path, .. }
            | MultiOp::Check { path, .. } => path,
        }
    }

    pub(crate) fn path_mut(&mut self) -> &mut ZkPath {
        match self {
            MultiOp::Create { path, .. }
            | MultiOp::Set { path, .. }
            | MultiOp::Delete { path, .. }
            | MultiOp::Check { path, .. } => path,
        }
    }

    /// The name of the operation in errors.
    pub fn name(&self) -> &'static str {
        match self {
            MultiOp::Create { .. } => "create",
            MultiOp::Set { .. } => "set",
            MultiOp::Delete { .. } => "delete",
            MultiOp::Check { .. } => "check",
        }
    }
}

/// The result of one operation of a [`Multi`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MultiReply {
    /// Reply to [`MultiOp::Create`].
    #[non_exhaustive]
    Created {
        /// The path, with the number of a sequential node.
        path: ZkPath,
        /// The stat of the new node; `None` from servers before 3.8.2, and through a
        /// [tunnel](crate::SessionOptions::with_tunnel), which sessions use by default.
        stat: Option<Stat>,
    },
    /// Reply to [`MultiOp::Set`].
    Set(Stat),
    /// Reply to [`MultiOp::Delete`].
    Deleted,
    /// Reply to [`MultiOp::Check`].
    Checked,
}

impl MultiReply {
    /// Returns a [`MultiReply::Created`], for implementations of [`Conn`](crate::Conn).
    pub fn created(path: ZkPath, stat: Option<Stat>) -> Self {
        MultiReply::Created { path, stat }
    }
}

/// A transaction within one cell: all of its operations are applied, or none.
///
/// An invalid path is reported when the transaction is sent.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, ErrorKind, MemoryConn, Mode, Multi, Version};
/// let conn = MemoryConn::new();
/// let both = Multi::new()
///     .create("/a", "1", Mode::Persistent)
///     .check("/missing", Version::Any);
/// let err = conn.multi(both).await.unwrap_err();
/// assert_eq!((err.kind(), err.index()), (ErrorKind::NoNode, Some(1)));
/// assert!(conn.exists("/a").await?.is_none());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Multi {
    ops: Vec<MultiOp>,
    error: Option<Error>,
}

impl Multi {
    /// An empty transaction. Sending it does nothing.
    pub fn new() -> Self {
        Multi::default()
    }

    /// The number of operations.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Whether there are no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.error.is_none()
    }

    /// Adds an operation that creates a node.
    #[must_use]
    pub fn create(
        self,
        path: impl IntoPath,
        data: impl AsRef<[u8]>,
        options: impl Into<CreateOptions>,
    ) -> Self {
        let options = options.into();
        let path = create_path(path, &options);
        let data = null::copy(data.as_ref());
        self.push(path.map(|path| MultiOp::Create { path, data, options }))
    }

    /// Adds an operation that sets the data of a node.
    #[must_use]
    pub fn set(self, path: impl IntoPath, data: impl AsRef<[u8]>, version: Version) -> Self {
        let data = null::copy(data.as_ref());
        self.push(path.into_path().map(|path| MultiOp::Set { path, data, version }))
    }

    /// Adds an operation that deletes a node. Unlike a raw [`MultiOp::Delete`], it refuses `/`, even on a mount.
    #[must_use]
    pub fn delete(self, path: impl IntoPath, version: Version) -> Self {
        self.push(delete_path(path).map(|path| MultiOp::Delete { path, version }))
    }

    /// Adds the condition that a node exists with `version`.
    #[must_use]
    pub fn check(self, path: impl IntoPath, version: Version) -> Self {
        self.push(path.into_path().map(|path| MultiOp::Check { path, version }))
    }

    pub(crate) fn push(mut self, op: Result<MultiOp>) -> Self {
        let index = self.ops.len();
        match op {
            Ok(op) if self.error.is_none() => self.ops.push(op),
            Ok(_) => {}
            Err(err) => {
                self.error.get_or_insert(err.with_index(index));
            }
        }
        self
    }

    /// Returns the operations.
    ///
    /// # Errors
    ///
    /// `BadPath` for the first invalid path, or `BadArguments` if [`delete`](Self::delete) was given `/`, or
    /// `BadData` for a typed value, with its index.
    pub fn into_ops(self) -> Result<Vec<MultiOp>> {
        match self.error {
            None => Ok(self.ops),
            Some(err) => Err(err),
        }
    }
}

impl From<Vec<MultiOp>> for Multi {
    fn from(ops: Vec<MultiOp>) -> Self {
        Multi { ops, error: None }
    }
}

impl FromIterator<MultiOp> for Multi {
    fn from_iter<I: IntoIterator<Item = MultiOp>>(ops: I) -> Self {
        Multi::from(ops.into_iter().collect::<Vec<_>>())
    }
}

impl Extend<MultiOp> for Multi {
    fn extend<I: IntoIterator<Item = MultiOp>>(&mut self, ops: I) {
        self.ops.extend(ops);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::error_kind::ErrorKind;

    #[test]
    fn a_multi_reports_its_first_bad_path() {
        let multi = Multi::new().check("/a", Version::Any).delete("b", Version::Any).set(
            "c",
            "",
            Version::Any,
        );
        let err = multi.into_ops().unwrap_err();
        assert_eq!((err.kind(), err.index(), err.path()), (ErrorKind::BadPath, Some(1), "b"));
    }
}
