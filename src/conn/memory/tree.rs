//! `Tree`: the node store of a `MemoryQuorum`, with one `Record` per path.
//!
//! Inserting, removing or setting a node returns an `Undo`, with which a failed transaction rolls back.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;

use super::lives::{Life, Lives};
use crate::node::{Acl, Node, Perms, Stat};
use crate::null;
use crate::path::ZkPath;

/// The number and time of a transaction.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stamp {
    pub(super) zxid: i64,
    /// Milliseconds since 1970.
    pub(super) time: i64,
}

/// A stored node: its data, ACL, children and stat fields.
#[derive(Debug)]
pub(super) struct Record {
    /// `None` is null, which is not the same as empty data.
    pub(super) data: Option<Bytes>,
    pub(super) acl: Arc<[Acl]>,
    pub(super) life: Life,
    pub(super) version: i32,
    pub(super) aversion: i32,
    /// How many children were created so far. `cversion` is derived from it.
    pub(super) creates: i32,
    /// The next sequence number. It equals `creates` except during a transaction, in which it may
    /// wrap; see [`Tree::settle`].
    pub(super) next: i32,
    pub(super) mtime: i64,
    czxid: i64,
    mzxid: i64,
    pzxid: i64,
    ctime: i64,
    children: BTreeSet<Box<str>>,
}

impl Record {
    pub(super) fn new(data: Option<Bytes>, acl: Arc<[Acl]>, life: Life, stamp: Stamp) -> Self {
        Record {
            data,
            acl,
            life,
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

    pub(super) fn has_children(&self) -> bool {
        !self.children.is_empty()
    }

    fn size(&self, path: &ZkPath) -> usize {
        path.as_str().len() + self.data.as_ref().map_or(0, Bytes::len)
    }

    /// The names of its children, sorted.
    pub(super) fn names(&self) -> Vec<String> {
        self.children.iter().map(|name| name.to_string()).collect()
    }

    pub(super) fn node(&self) -> Node {
        Node { data: self.data.clone().unwrap_or_else(null::data), stat: self.stat() }
    }

    pub(super) fn stat(&self) -> Stat {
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
            ephemeral_owner: self.life.owner(),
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
    Remove { path: ZkPath, record: Box<Record>, pzxid: i64 },
    Set { path: ZkPath, data: Option<Bytes>, mzxid: i64, mtime: i64 },
}

/// All nodes by path. Every node except `/` has its parent here.
#[derive(Debug)]
pub(super) struct Tree {
    pub(super) nodes: HashMap<ZkPath, Record>,
    pub(super) lives: Lives,
    /// Bytes of paths and data.
    #[allow(dead_code, reason = "only a server limits it")]
    pub(super) bytes: usize,
}

impl Tree {
    /// The nodes of a new server.
    pub(super) fn new() -> Self {
        let open: Arc<[Acl]> = Acl::open().into();
        let fresh = |children: &[&str]| Record {
            children: children.iter().map(|name| (*name).into()).collect(),
            ..Record::new(Some(Bytes::new()), open.clone(), Life::Persistent, Stamp::default())
        };
        let system = ZkPath::root().child("zookeeper");
        let config =
            Record { acl: vec![Acl::world(Perms::READ)].into(), aversion: -1, ..fresh(&[]) };
        let nodes = HashMap::from([
            (ZkPath::root(), fresh(&["zookeeper"])),
            (system.child("quota"), fresh(&[])),
            (system.child("config"), config),
            (system, fresh(&["config", "quota"])),
        ]);
        let bytes = nodes.iter().map(|(path, record)| record.size(path)).sum();
        Tree { nodes, lives: Lives::new(), bytes }
    }

    pub(super) fn get(&self, path: impl AsRef<str>) -> Option<&Record> {
        self.nodes.get(path.as_ref())
    }

    pub(super) fn get_mut(&mut self, path: &ZkPath) -> Option<&mut Record> {
        self.nodes.get_mut(path)
    }

    /// Adds a node below `parent`. The caller has checked that the parent exists and the node does
    /// not.
    pub(super) fn insert(
        &mut self,
        path: &ZkPath,
        parent: &ZkPath,
        record: Record,
    ) -> Option<Undo> {
        let above = self.nodes.get_mut(parent)?;
        let undo = Undo::Insert {
            path: path.clone(),
            creates: above.creates,
            next: above.next,
            pzxid: above.pzxid,
        };
        above.children.insert(path.name().into());
        above.next = above.next.wrapping_add(1);
        if above.next > above.creates {
            above.creates = above.next;
            above.pzxid = record.czxid;
        }
        self.lives.enter(path, record.life, record.mtime);
        self.bytes += record.size(path);
        self.nodes.insert(path.clone(), record);
        Some(undo)
    }

    /// Removes a node from `parent`. The caller has checked that it has no children.
    pub(super) fn remove(&mut self, path: &ZkPath, parent: &ZkPath, zxid: i64) -> Option<Undo> {
        let record = Box::new(self.nodes.remove(path)?);
        self.bytes -= record.size(path);
        self.lives.leave(path, record.life);
        let above = self.nodes.get_mut(parent)?;
        let undo = Undo::Remove { path: path.clone(), record, pzxid: above.pzxid };
        above.children.remove(path.name());
        above.pzxid = zxid;
        // It could not expire while it had this child.
        self.lives.look_again(above.life, above.mtime);
        Some(undo)
    }

    /// Replaces the data of a node.
    pub(super) fn set(&mut self, path: &ZkPath, data: Option<Bytes>, stamp: Stamp) -> Option<Undo> {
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

    /// Finishes a change when its transaction is complete.
    ///
    /// The number of creates stays at its maximum, because 3.8.0 keeps the larger of the old and
    /// the new one. Observed there: after `…2147483647`, a further create of the same prefix fails
    /// with `NodeExists`, and `pzxid` no longer changes, while numbers within one multi wrap.
    pub(super) fn settle(&mut self, done: Undo) {
        if let Undo::Insert { path, .. } = done
            && let Some(above) = self.above(&path)
        {
            above.next = above.creates;
        }
    }

    /// Undoes a change. Changes must be undone in reverse order.
    pub(super) fn undo(&mut self, undo: Undo) {
        match undo {
            Undo::Insert { path, creates, next, pzxid } => {
                if let Some(record) = self.nodes.remove(&path) {
                    self.bytes -= record.size(&path);
                    self.lives.leave(&path, record.life);
                }
                if let Some(above) = self.above(&path) {
                    above.children.remove(path.name());
                    above.creates = creates;
                    above.next = next;
                    above.pzxid = pzxid;
                }
            }
            Undo::Remove { path, record, pzxid } => {
                if let Some(above) = self.above(&path) {
                    above.children.insert(path.name().into());
                    above.pzxid = pzxid;
                }
                self.lives.enter(&path, record.life, record.mtime);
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

    fn above(&mut self, path: &ZkPath) -> Option<&mut Record> {
        self.nodes.get_mut(&path.parent()?)
    }
}
