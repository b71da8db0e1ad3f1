//! `Source`: a tree that can be saved, compared and copied, whether it is live or in a file.

use std::time::SystemTime;

use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use zkcells::internal::tree::{Scope, scan_all};
use zkcells::tree::{Entry, ScanOptions};
use zkcells::{Conn, IntoPath, Result, ZkPath};

/// Nodes in the order of a scan. An error takes the place of a subtree.
pub type EntryStream<'a> = BoxStream<'a, Result<Entry>>;

/// A tree that can be read more than once: a [`Subtree`] or a backup.
pub trait Source: Send + Sync {
    /// Returns which nodes belong to the tree.
    fn scope(&self) -> &Scope;

    /// Reads the subtrees `roots`, like [`scan_all`].
    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_>;

    /// Returns the connection to the tree, unless it is in a file.
    fn conn(&self) -> Option<&dyn Conn> {
        None
    }

    /// Returns whether the tree is a state that its ensemble really had.
    fn consistency(&self) -> Consistency {
        Consistency::Unknown
    }

    /// Returns where and when the tree was read, as far as that is known.
    fn capture_info(&self) -> CaptureInfo {
        CaptureInfo::default()
    }

    /// Returns the roots and cells that a partial backup lacks. A comparison does not read them in its target.
    fn missing(&self) -> &[ZkPath] {
        &[]
    }

    /// Whether entries have the whole [`Stat`](zkcells::Stat). Directories of files have none.
    fn has_stats(&self) -> bool {
        true
    }

    /// Whether entries can have ACLs. A backup may have been written without them.
    fn has_acls(&self) -> bool {
        true
    }

    /// Whether entries have only names and data, as files do.
    ///
    /// Then stats are not compared, and empty data equals null data. ACLs are compared only if it
    /// [has ACLs](Self::has_acls), and only for the entries that have one.
    fn has_only_data(&self) -> bool {
        false
    }
}

/// Whether a [`Source`] is a state that its ensemble really had.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// Nothing is known, as for a live tree.
    Unknown,
    /// It is the state after this zxid. There is one entry for each ensemble, with its first root.
    At(Vec<(ZkPath, i64)>),
    /// It may mix older and newer nodes, for this reason.
    Inconsistent(String),
}

/// Nodes of a connection, as one side of [`diff`](super::diff) or of a sync.
#[derive(Clone, Debug)]
pub struct Subtree<'a> {
    /// The connection.
    pub conn: &'a dyn Conn,
    /// The nodes.
    pub scope: Scope,
}

impl<'a> Subtree<'a> {
    /// The node `path` and its descendants.
    ///
    /// # Errors
    ///
    /// `BadPath` if `path` is not valid.
    pub fn at(conn: &'a dyn Conn, path: impl IntoPath) -> Result<Self> {
        Ok(Subtree { conn, scope: Scope::new([path.into_path()?]) })
    }
}

impl Source for Subtree<'_> {
    fn scope(&self) -> &Scope {
        &self.scope
    }

    fn entries(&self, roots: Vec<ZkPath>, options: ScanOptions) -> EntryStream<'_> {
        scan_all(self.conn, roots, options)
    }

    fn conn(&self) -> Option<&dyn Conn> {
        Some(self.conn)
    }
}

/// Where and when a saved tree was read.
///
/// ```
/// use zkcells::ZkPath;
/// use zkcells_data::sources::{CaptureInfo, Place};
/// let mut info = CaptureInfo::default();
/// info.places.push(Place::new(ZkPath::root(), "zk1:2181", None));
/// assert_eq!(info.places[0].servers, "zk1:2181");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CaptureInfo {
    /// When the reading started, by the clock of the reader.
    pub time: Option<SystemTime>,
    /// The servers of its subtrees.
    pub places: Vec<Place>,
    /// The paths that are the top of a whole ensemble, and not of a chroot.
    pub ensembles: Vec<ZkPath>,
}

/// The servers of one subtree of a [`CaptureInfo`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Place {
    /// The path in the tree.
    pub path: ZkPath,
    /// The address of the servers, or else the name of the connection or data directory. It has no credentials.
    pub servers: String,
    /// The path at that address, including any chroot; `None` if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_path: Option<ZkPath>,
}

impl Place {
    /// Returns a place with these fields.
    pub fn new(path: ZkPath, servers: impl Into<String>, server_path: Option<ZkPath>) -> Self {
        Place { path, servers: servers.into(), server_path }
    }
}
