//! `DataTree`: the node store of a `MemoryEnsemble`, with one `DataNode` per path.
//!
//! Inserting, removing or setting a node returns an `Undo`, with which a failed transaction rolls back.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use zkcells_wire::quota::Fields;

use super::access::{self, ClientIdentity};
use super::lifetime::{ExpiryIndex, Lifetime};
use crate::model::{Acl, Event, Node, Perms, Result, Stat, ZkPath, null};

/// The zxid and time of a transaction.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TxnStamp {
    pub(super) zxid: i64,
    /// Milliseconds since 1970.
    pub(super) time: i64,
}

/// A stored node: its data, ACL, children and stat fields.
#[derive(Clone, Debug)]
pub struct DataNode {
    /// The data. `None` is null, which is not the same as empty data.
    pub data: Option<Bytes>,
    pub(crate) acl: Arc<[Acl]>,
    pub(super) lifetime: Lifetime,
    pub(super) version: i32,
    pub(super) aversion: i32,
    /// How many children were created so far. `cversion` is derived from it.
    pub(super) creates: i32,
    /// The next sequence number. It equals `creates` except during a transaction, in which it may
    /// wrap; see [`DataTree::commit`].
    pub(super) next: i32,
    pub(super) mtime: i64,
    czxid: i64,
    mzxid: i64,
    pzxid: i64,
    ctime: i64,
    children: BTreeSet<Box<str>>,
}

impl DataNode {
    pub(super) fn new(
        data: Option<Bytes>,
        acl: Arc<[Acl]>,
        lifetime: Lifetime,
        stamp: TxnStamp,
    ) -> Self {
        DataNode {
            data,
            acl,
            lifetime,
            version: 0,
            aversion: 0,
            creates: 0,
            next: 0,
            mtime: stamp.time,
            czxid: stamp.zxid,
            mzxid: stamp.zxid,
            pzxid: stamp.zxid,
            ctime: stamp.time,
            children: BTreeSet::new(),
        }
    }

    pub(super) fn set_sequence(&mut self, next: i32) {
        self.creates = next;
        self.next = next;
    }

    pub(super) fn has_children(&self) -> bool {
        !self.children.is_empty()
    }

    fn size(&self, path: &ZkPath) -> usize {
        path.as_str().len() + self.data.as_ref().map_or(0, Bytes::len)
    }

    /// The names of its children, sorted.
    pub fn names(&self) -> Vec<String> {
        self.children.iter().map(|name| name.to_string()).collect()
    }

    pub(super) fn node(&self) -> Node {
        Node { data: self.data.clone().unwrap_or_else(null::data), stat: self.stat() }
    }

    /// Whether a client with the identities `who` may read the data and list the children.
    pub fn is_readable_by(&self, who: &[ClientIdentity]) -> bool {
        access::allows(&self.acl, Perms::READ, who)
    }

    /// Returns the ACL as a client with the identities `who` sees it. Without `ADMIN`, it has no password hashes.
    ///
    /// # Errors
    ///
    /// `NoAuth` unless the client has `READ` or `ADMIN`.
    pub fn acl_for(&self, who: &[ClientIdentity]) -> Result<Vec<Acl>> {
        access::check(&self.acl, Perms::READ | Perms::ADMIN, who)?;
        let is_admin = access::allows(&self.acl, Perms::ADMIN, who);
        Ok(if is_admin { self.acl.to_vec() } else { access::without_hashes(&self.acl) })
    }

    /// Returns the stat.
    pub fn stat(&self) -> Stat {
        // Requests are limited to 1 MiB, and 2^31 children do not fit into memory.
        let num_children = i32::try_from(self.children.len()).unwrap_or(i32::MAX);
        Stat {
            czxid: self.czxid,
            mzxid: self.mzxid,
            ctime: self.ctime,
            mtime: self.mtime,
            version: self.version,
            // ZooKeeper counts creates and deletes here; it can be derived from `creates`.
            cversion: self.creates.wrapping_mul(2).wrapping_sub(num_children),
            aversion: self.aversion,
            ephemeral_owner: self.lifetime.owner(),
            data_length: i32::try_from(self.data.as_ref().map_or(0, Bytes::len))
                .unwrap_or(i32::MAX),
            num_children,
            pzxid: self.pzxid,
        }
    }
}

/// How to undo one change.
#[derive(Debug)]
pub(super) enum Undo {
    Insert { path: ZkPath, creates: i32, next: i32, pzxid: i64 },
    Remove { path: ZkPath, record: Box<DataNode>, pzxid: i64 },
    Set { path: ZkPath, data: Option<Bytes>, mzxid: i64, mtime: i64 },
}

/// All nodes by path. Every node except `/` has its parent here.
#[derive(Clone, Debug)]
pub(crate) struct DataTree {
    pub(crate) nodes: HashMap<ZkPath, DataNode>,
    pub(crate) expiry: ExpiryIndex,
    /// The committed limits of each subtree that has a quota.
    pub(super) quotas: HashMap<ZkPath, Fields>,
    /// The total size of all paths and data in bytes.
    pub(crate) bytes: usize,
}

impl DataTree {
    /// Becomes a new tree. The root keeps its `pzxid`, so that a client that reconnects learns of deleted children.
    pub(crate) fn restart(&mut self) {
        let old = std::mem::replace(self, DataTree::new());
        if let (Some(old), Some(root)) = (old.get("/"), self.nodes.get_mut("/")) {
            root.pzxid = old.pzxid;
        }
    }

    /// The nodes of a new server.
    pub(crate) fn new() -> Self {
        let open: Arc<[Acl]> = Acl::open().into();
        let fresh = |children: &[&str]| DataNode {
            children: children.iter().map(|name| (*name).into()).collect(),
            ..DataNode::new(
                Some(Bytes::new()),
                open.clone(),
                Lifetime::Persistent,
                TxnStamp::default(),
            )
        };
        let system = ZkPath::root().child("zookeeper");
        let config =
            DataNode { acl: vec![Acl::world(Perms::READ)].into(), aversion: -1, ..fresh(&[]) };
        let nodes = HashMap::from([
            (ZkPath::root(), fresh(&["zookeeper"])),
            (system.child("quota"), fresh(&[])),
            (system.child("config"), config),
            (system, fresh(&["config", "quota"])),
        ]);
        let bytes = nodes.iter().map(|(path, record)| record.size(path)).sum();
        DataTree { nodes, expiry: ExpiryIndex::new(), quotas: HashMap::new(), bytes }
    }

    pub(crate) fn get(&self, path: impl AsRef<str>) -> Option<&DataNode> {
        self.nodes.get(path.as_ref())
    }

    pub(super) fn get_mut(&mut self, path: &ZkPath) -> Option<&mut DataNode> {
        self.nodes.get_mut(path)
    }

    /// Adds a node below `parent`. The caller has checked that the parent exists and the node does
    /// not.
    pub(super) fn insert(
        &mut self,
        path: &ZkPath,
        parent: &ZkPath,
        record: DataNode,
    ) -> Option<Undo> {
        let parent_record = self.nodes.get_mut(parent)?;
        let undo = Undo::Insert {
            path: path.clone(),
            creates: parent_record.creates,
            next: parent_record.next,
            pzxid: parent_record.pzxid,
        };
        parent_record.children.insert(path.name().into());
        parent_record.next = parent_record.next.wrapping_add(1);
        // This is false only if the counter has wrapped; see `commit`.
        if parent_record.next > parent_record.creates {
            parent_record.creates = parent_record.next;
            parent_record.pzxid = record.czxid;
        }
        self.expiry.insert(path, record.lifetime, record.mtime);
        self.bytes += record.size(path);
        self.nodes.insert(path.clone(), record);
        Some(undo)
    }

    /// Removes a node from `parent`. The caller has checked that it has no children.
    pub(super) fn remove(&mut self, path: &ZkPath, parent: &ZkPath, zxid: i64) -> Option<Undo> {
        let record = Box::new(self.nodes.remove(path)?);
        self.bytes -= record.size(path);
        self.expiry.remove(path, record.lifetime);
        let parent_record = self.nodes.get_mut(parent)?;
        let undo = Undo::Remove { path: path.clone(), record, pzxid: parent_record.pzxid };
        parent_record.children.remove(path.name());
        parent_record.pzxid = zxid;
        // A TTL parent could not expire while it had this child.
        self.expiry.schedule_ttl_check(parent_record.lifetime, parent_record.mtime);
        Some(undo)
    }

    /// Replaces the data of a node.
    pub(super) fn set(
        &mut self,
        path: &ZkPath,
        data: Option<Bytes>,
        stamp: TxnStamp,
    ) -> Option<Undo> {
        let record = self.nodes.get_mut(path)?;
        self.bytes -= record.size(path);
        let data = std::mem::replace(&mut record.data, data);
        self.bytes += record.size(path);
        let undo = Undo::Set { path: path.clone(), data, mzxid: record.mzxid, mtime: record.mtime };
        record.version = record.version.wrapping_add(1);
        record.mzxid = stamp.zxid;
        record.mtime = stamp.time;
        Some(undo)
    }

    /// Gives a new, persistent node the metadata of `saved`.
    pub(super) fn restore(&mut self, saved: &crate::tree::Entry) {
        let Some(node) = self.nodes.get_mut(&saved.path) else { return };
        let stat = saved.stat;
        node.czxid = stat.czxid;
        node.mzxid = stat.mzxid;
        node.pzxid = stat.pzxid;
        node.ctime = stat.ctime;
        node.mtime = stat.mtime;
        node.version = stat.version;
        node.aversion = stat.aversion;
        node.creates = stat.next_sequence().cast_signed();
        node.next = node.creates;
        self.bytes -= node.size(&saved.path);
        node.data = null::to_option(saved.data.clone());
        self.bytes += node.size(&saved.path);
        if !saved.acl.is_empty() {
            node.acl = saved.acl.as_slice().into();
        }
        node.lifetime = Lifetime::of(saved.mode.unwrap_or_default(), 0);
        self.expiry.insert(&saved.path, node.lifetime, node.mtime);
        // As on a server that starts, the saved usage of a quota is replaced.
        self.recount(&saved.path);
    }

    /// Finishes a change when its transaction commits: resets a sequence counter that has wrapped.
    ///
    /// `creates` stays at `i32::MAX`, because ZooKeeper 3.8.0 keeps the larger of the old and the new count.
    /// On such a server, a create after `…2147483647` with the same prefix fails with `NodeExists`, and
    /// `pzxid` no longer changes. Only within one multi do the numbers wrap.
    pub(super) fn commit(&mut self, change: Undo) {
        if let Undo::Insert { path, .. } = change
            && let Some(parent_record) = self.parent_mut(&path)
        {
            parent_record.next = parent_record.creates;
        }
    }

    /// Undoes a change. Changes must be undone in reverse order.
    pub(super) fn undo(&mut self, undo: Undo) {
        match undo {
            Undo::Insert { path, creates, next, pzxid } => {
                if let Some(record) = self.nodes.remove(&path) {
                    self.bytes -= record.size(&path);
                    self.expiry.remove(&path, record.lifetime);
                }
                if let Some(parent_record) = self.parent_mut(&path) {
                    parent_record.children.remove(path.name());
                    parent_record.creates = creates;
                    parent_record.next = next;
                    parent_record.pzxid = pzxid;
                }
            }
            Undo::Remove { path, record, pzxid } => {
                if let Some(parent_record) = self.parent_mut(&path) {
                    parent_record.children.insert(path.name().into());
                    parent_record.pzxid = pzxid;
                }
                self.expiry.insert(&path, record.lifetime, record.mtime);
                self.bytes += record.size(&path);
                self.nodes.insert(path, *record);
            }
            Undo::Set { path, data, mzxid, mtime } => {
                if let Some(record) = self.nodes.get_mut(&path) {
                    self.bytes -= record.size(&path);
                    record.data = data;
                    self.bytes += record.size(&path);
                    record.version = record.version.wrapping_sub(1);
                    record.mzxid = mzxid;
                    record.mtime = mtime;
                }
            }
        }
    }

    fn parent_mut(&mut self, path: &ZkPath) -> Option<&mut DataNode> {
        self.nodes.get_mut(&path.parent()?)
    }
}

/// An event, and the ACL that decides which sessions may see it.
#[derive(Debug)]
pub(super) struct NodeChange {
    pub(super) event: Event,
    pub(super) acl: Arc<[Acl]>,
    /// How much the change adds to the usage of a quota.
    pub(super) usage: Usage,
}

/// The number of nodes and the size of their data, or a change of both.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) count: i64,
    pub(super) bytes: i64,
}

impl Usage {
    pub(super) fn plus(self, other: Usage) -> Usage {
        // Clients can write any number into a stats node.
        Usage {
            count: self.count.saturating_add(other.count),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}
