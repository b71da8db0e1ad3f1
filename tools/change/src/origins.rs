//! `Origins`: what the sources of a plan's copies allow, which the [access rule](crate::access) compares with the copies.

use std::collections::HashMap;
use std::sync::Arc;

use futures::stream::StreamExt as _;
use zkcells::tree::ScanOptions;
use zkcells::{Acl, Conn, ConnExt as _, ErrorKind, ZkPath};
use zkcells_data::sources::Source;

use crate::openness::is_open;
use crate::rollout::key_of;

/// The parent that the source of a copy has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum SourceParent {
    /// It denies nothing, or the node is no copy.
    #[default]
    Open,
    /// It has this ACL.
    Protected(Arc<[Acl]>),
    /// This client may not read its ACL, so unauthenticated clients may not either.
    Unreadable,
    /// The backup lacks it.
    Unsaved,
    /// It is the parent of the copy.
    Same,
}

impl SourceParent {
    /// Reads the parent of the node `path`.
    pub async fn read(conn: &dyn Conn, path: &ZkPath) -> SourceParent {
        let Some(parent) = path.parent() else { return SourceParent::Open };
        match conn.acl(parent).await {
            Ok((acl, _)) => SourceParent::with_acl(acl),
            Err(err) if err.kind() == ErrorKind::NoAuth => SourceParent::Unreadable,
            // An open parent excuses nothing, and the read of the node itself reports an outage.
            Err(_) => SourceParent::Open,
        }
    }

    /// Reads the parent of the node `path` of any source.
    pub async fn read_from(source: &dyn Source, path: &ZkPath) -> SourceParent {
        if let Some(conn) = source.conn() {
            return SourceParent::read(conn, path).await;
        }
        let Some(parent) = path.parent().filter(|_| !source.has_only_data()) else {
            return SourceParent::Open;
        };
        // A backup of several subtrees has none of their parents.
        if source.scope().roots.len() > 1 {
            return SourceParent::Unsaved;
        }
        // If the parent is missing, a child ends the search before the end of the file.
        let options = ScanOptions::default().with_max_depth(1).including_acls();
        match source.entries(vec![parent.clone()], options).next().await {
            Some(Ok(saved)) if saved.path == parent => SourceParent::with_acl(saved.acl),
            _ => SourceParent::Unsaved,
        }
    }

    /// Only a backup has nodes with an empty `acl`.
    fn with_acl(acl: Vec<Acl>) -> SourceParent {
        if acl.is_empty() { SourceParent::Unsaved } else { SourceParent::Protected(acl.into()) }
    }
}

/// The ACLs of the sources of a plan, by the paths of their copies.
#[derive(Clone, Debug, Default)]
pub struct Origins {
    /// Whether the user has stated each ACL that the plan has, as in the file `zknode.acls`. Default: no.
    pub states_acls: bool,
    /// The protected sources, by the [`key_of`] their copies.
    sources: HashMap<u64, Arc<[Acl]>>,
    /// The parents of the sources that are roots, by the keys of their copies and of the ancestors of those.
    parents: HashMap<u64, SourceParent>,
    /// The ACL that was added last, which the next source probably shares.
    last: Arc<[Acl]>,
}

impl Origins {
    /// Notes that `copy` gets the data of a node with `acl`. An empty ACL is unknown, and protects nothing.
    pub fn add(&mut self, copy: &ZkPath, acl: &[Acl]) {
        if acl.is_empty() || is_open(acl) {
            return;
        }
        if *self.last != *acl {
            self.last = acl.into();
        }
        self.sources.insert(key_of(copy), self.last.clone());
    }

    /// Notes that `copy` gets the data of a node that is known to be protected, although its ACL is lost.
    pub fn add_protected(&mut self, copy: &ZkPath) {
        self.sources.insert(key_of(copy), Arc::default());
    }

    /// Notes the `parent` of the source of `root`. It also decides about the missing ancestors of `root`.
    pub fn set_parent(&mut self, root: &ZkPath, parent: &SourceParent) {
        for path in std::iter::successors(Some(root.clone()), ZkPath::parent) {
            self.parents.insert(key_of(path), parent.clone());
        }
    }

    /// Notes that `copy` stays below the parent of its source.
    pub fn keep_parent(&mut self, copy: &ZkPath) {
        self.parents.insert(key_of(copy), SourceParent::Same);
    }

    /// Adds the sources of `other`.
    pub fn append(&mut self, other: Origins) {
        self.sources.extend(other.sources);
        self.parents.extend(other.parents);
    }

    /// Returns the ACL of the source of `copy`, if that is protected.
    pub(crate) fn source_of(&self, copy: &ZkPath) -> Option<&Arc<[Acl]>> {
        if self.sources.is_empty() { None } else { self.sources.get(&key_of(copy)) }
    }

    /// Returns the parent of the source of `copy`.
    pub fn parent_of(&self, copy: &ZkPath) -> SourceParent {
        let copied = || Some(SourceParent::Protected(self.source_of(&copy.parent()?)?.clone()));
        self.parents.get(&key_of(copy)).cloned().or_else(copied).unwrap_or_default()
    }
}
