//! A compact tree in memory: `Store` while it is built, and `Tree` once it is complete.
//!
//! Nodes are entries of one vector, and their names and data are ranges of another. A node is found by its
//! parent's id and its name. Ids are never reused, so removing a node makes its descendants unreachable.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use hashbrown::HashTable;
use zkcells::{Acl, Mode, Stat, null};

use super::input::invalid;

pub(super) type NodeId = u32;
pub(super) type AclId = u32;

pub(super) const ROOT: NodeId = 0;
/// The parent of the root and of removed nodes.
const NO_PARENT: NodeId = NodeId::MAX;
/// The ACL of a node if the source does not have it.
pub(super) const UNKNOWN_ACL: AclId = AclId::MAX;
/// The ACL of a node that a partial backup could not read.
pub(super) const UNREADABLE: AclId = AclId::MAX - 1;

/// The `owner` of containers.
const CONTAINER: i64 = i64::MIN;
/// The `owner` of TTL nodes, without the milliseconds in its low bits.
const TTL: i64 = 0xff << 56;
const TTL_MILLIS: i64 = (1 << 40) - 1;

/// How many bytes of old data are tolerated, however small the tree is.
const MIN_GARBAGE_BYTES: usize = 16 << 20;

/// The metadata of a node, as servers store it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Meta {
    pub(super) czxid: i64,
    pub(super) mzxid: i64,
    pub(super) pzxid: i64,
    pub(super) ctime: i64,
    pub(super) mtime: i64,
    /// A session, or the mark of a container or TTL node.
    pub(super) owner: i64,
    /// Whether `owner` is known to be a session. The sessions of server 255 can look like the mark of a TTL node.
    pub(super) is_ephemeral: bool,
    pub(super) version: i32,
    /// How many children were ever created. Clients see a `cversion` that is derived from it.
    pub(super) creates: i32,
    pub(super) aversion: i32,
    pub(super) acl: AclId,
}

impl Meta {
    /// Returns the `owner` of a node that `session` creates with `mode`.
    pub(super) fn owner_of(mode: Mode, session: i64) -> i64 {
        match mode.ttl() {
            Some(ttl) => TTL | i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX).min(TTL_MILLIS),
            None if mode == Mode::Container => CONTAINER,
            None if mode.is_ephemeral() => session,
            None => 0,
        }
    }

    /// Returns `Container` or `Ttl` for such nodes.
    pub(super) fn mode(&self) -> Option<Mode> {
        if self.is_ephemeral {
            return None;
        }
        if self.owner & !TTL_MILLIS == TTL {
            return Some(Mode::Ttl(Duration::from_millis(
                (self.owner & TTL_MILLIS).unsigned_abs(),
            )));
        }
        (self.owner == CONTAINER).then_some(Mode::Container)
    }

    /// Returns the session of an ephemeral node.
    pub(super) fn session(&self) -> Option<i64> {
        (self.owner != 0 && self.mode().is_none()).then_some(self.owner)
    }

    pub(super) fn last_zxid(&self) -> i64 {
        self.czxid.max(self.mzxid).max(self.pzxid)
    }
}

struct Slot {
    meta: Meta,
    /// Where the name starts. The data follows it.
    start: usize,
    name_length: u32,
    /// -1 is null.
    data_length: i32,
    parent: NodeId,
}

impl Slot {
    fn data_start(&self) -> usize {
        self.start + self.name_length as usize
    }

    fn end(&self) -> usize {
        self.data_start() + usize::try_from(self.data_length).unwrap_or(0)
    }
}

/// Nodes, with their names and data in `B`.
///
/// Invariant: every id and range that is stored or returned is within its vector.
pub(super) struct Store<B = Vec<u8>> {
    slots: Vec<Slot>,
    bytes: B,
    /// How many of `bytes` belong to no node.
    garbage: usize,
    /// The hash of parent and name, and the id, of each node but the root.
    index: HashTable<(u32, NodeId)>,
    hasher: RandomState,
    acls: Vec<Vec<Acl>>,
    acl_ids: HashMap<Vec<Acl>, AclId>,
}

/// Fills both ends of the 64 bits, which the table uses for different purposes.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

fn too_large() -> io::Error {
    invalid("the tree is too large")
}

impl<B: AsRef<[u8]>> Store<B> {
    fn slot(&self, id: NodeId) -> &Slot {
        &self.slots[id as usize]
    }

    pub(super) fn meta(&self, id: NodeId) -> &Meta {
        &self.slot(id).meta
    }

    fn name_bytes(&self, id: NodeId) -> &[u8] {
        let slot = self.slot(id);
        &self.bytes.as_ref()[slot.start..slot.data_start()]
    }

    pub(super) fn name(&self, id: NodeId) -> &str {
        str::from_utf8(self.name_bytes(id)).unwrap_or_default()
    }

    /// Returns the parent; `None` for the root and for removed nodes.
    pub(super) fn parent(&self, id: NodeId) -> Option<NodeId> {
        Some(self.slot(id).parent).filter(|parent| *parent != NO_PARENT)
    }

    /// Returns the path of a node, unless it or an ancestor was removed.
    pub(super) fn path(&self, mut id: NodeId) -> Option<String> {
        let mut names = Vec::new();
        while id != ROOT {
            names.push(self.name(id));
            id = self.parent(id)?;
        }
        names.reverse();
        Some(format!("/{}", names.join("/")))
    }

    /// Returns the ids of all nodes, including removed nodes.
    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> + use<B> {
        (0..).take(self.slots.len())
    }

    /// Returns the digest of the tree, as servers compute it since ZooKeeper 3.6.
    pub(super) fn digest(&self) -> i64 {
        let of_node = |id| {
            let path = self.path(id).filter(|path| !path.starts_with("/zookeeper/"))?;
            let slot = self.slot(id);
            let meta = self.meta(id);
            let mut crc = flate2::Crc::new();
            crc.update(path.trim_end_matches('/').as_bytes());
            crc.update(&self.bytes.as_ref()[slot.data_start()..slot.end()]);
            for long in [meta.czxid, meta.mzxid, meta.pzxid, meta.ctime, meta.mtime] {
                crc.update(&long.to_be_bytes());
            }
            for int in [meta.version, meta.creates, meta.aversion] {
                crc.update(&int.to_be_bytes());
            }
            crc.update(&meta.owner.to_be_bytes());
            Some(i64::from(crc.sum()))
        };
        self.ids().filter_map(of_node).fold(0, i64::wrapping_add)
    }

    fn hash(&self, parent: NodeId, name: &[u8]) -> u32 {
        self.hasher.hash_one((parent, name)) as u32
    }

    fn lookup(&self, hash: u32, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        let is_match = |&(other, id): &(u32, NodeId)| {
            other == hash && self.slot(id).parent == parent && self.name_bytes(id) == name
        };
        self.index.find(widen(hash), is_match).map(|(_, id)| *id)
    }

    pub(super) fn child(&self, parent: NodeId, name: &str) -> Option<NodeId> {
        self.lookup(self.hash(parent, name.as_bytes()), parent, name.as_bytes())
    }

    pub(super) fn find(&self, path: &str) -> Option<NodeId> {
        let mut names = path.split('/').filter(|name| !name.is_empty());
        names.try_fold(ROOT, |parent, name| self.child(parent, name))
    }

    /// Returns the ACL of a node, if the source has it.
    pub(super) fn acl(&self, id: NodeId) -> Option<&Vec<Acl>> {
        self.acls.get(self.meta(id).acl as usize)
    }
}

impl Store {
    /// Returns a tree with an empty root, whose ACL is unknown.
    pub(super) fn new() -> Self {
        let meta = Meta { acl: UNKNOWN_ACL, ..Meta::default() };
        Store {
            slots: vec![Slot { meta, start: 0, name_length: 0, data_length: 0, parent: NO_PARENT }],
            bytes: Vec::new(),
            garbage: 0,
            index: HashTable::new(),
            hasher: RandomState::new(),
            acls: Vec::new(),
            acl_ids: HashMap::new(),
        }
    }

    pub(super) fn meta_mut(&mut self, id: NodeId) -> &mut Meta {
        &mut self.slots[id as usize].meta
    }

    pub(super) fn acl_id(&mut self, acl: &[Acl]) -> AclId {
        if let Some(id) = self.acl_ids.get(acl) {
            return *id;
        }
        let id = AclId::try_from(self.acls.len()).unwrap_or(UNKNOWN_ACL);
        self.acls.push(acl.to_vec());
        self.acl_ids.insert(acl.to_vec(), id);
        id
    }

    /// Adds a node whose ACL is unknown. `None` is null data.
    pub(super) fn insert(
        &mut self,
        parent: NodeId,
        name: &str,
        data: Option<&[u8]>,
    ) -> io::Result<NodeId> {
        let hash = self.hash(parent, name.as_bytes());
        if self.lookup(hash, parent, name.as_bytes()).is_some() {
            return Err(invalid("a node appears twice"));
        }
        let id = NodeId::try_from(self.slots.len()).ok().filter(|id| *id != NO_PARENT);
        let id = id.ok_or_else(too_large)?;
        self.slots.push(Slot {
            meta: Meta { acl: UNKNOWN_ACL, ..Meta::default() },
            start: self.bytes.len(),
            name_length: name.len().try_into().map_err(|_| too_large())?,
            data_length: data_length(data)?,
            parent,
        });
        self.bytes.extend_from_slice(name.as_bytes());
        self.bytes.extend_from_slice(data.unwrap_or_default());
        self.index.insert_unique(widen(hash), (hash, id), |(hash, _)| widen(*hash));
        Ok(id)
    }

    pub(super) fn set_data(&mut self, id: NodeId, data: Option<&[u8]>) -> io::Result<()> {
        let slot = &mut self.slots[id as usize];
        let name = slot.start..slot.data_start();
        let start = self.bytes.len();
        self.garbage += slot.end() - slot.start;
        slot.data_length = data_length(data)?;
        slot.start = start;
        self.bytes.extend_from_within(name);
        self.bytes.extend_from_slice(data.unwrap_or_default());
        self.compact();
        Ok(())
    }

    /// Removes a node with its descendants. The root stays.
    pub(super) fn remove(&mut self, id: NodeId) {
        let Some(parent) = self.parent(id) else { return };
        let hash = self.hash(parent, self.name_bytes(id));
        if let Ok(entry) = self.index.find_entry(widen(hash), |entry| entry.1 == id) {
            entry.remove();
        }
        let slot = &mut self.slots[id as usize];
        self.garbage += slot.end() - slot.start;
        slot.parent = NO_PARENT;
        slot.name_length = 0;
        slot.data_length = 0;
        self.compact();
    }

    /// Frees old data if it fills half of the bytes, so that memory does not grow with the size of the logs.
    fn compact(&mut self) {
        if self.garbage < MIN_GARBAGE_BYTES.max(self.bytes.len() / 2) {
            return;
        }
        let mut bytes = Vec::with_capacity(self.bytes.len() - self.garbage);
        for slot in &mut self.slots {
            let old = slot.start..slot.end();
            slot.start = bytes.len();
            bytes.extend_from_slice(&self.bytes[old]);
        }
        self.bytes = bytes;
        self.garbage = 0;
    }

    /// Lists and sorts the children of every node.
    pub(super) fn finish(self) -> Tree {
        // A counting sort by parent: `starts` first has the numbers of children, and then the ends of their ranges.
        let mut starts = vec![0_u32; self.slots.len() + 1];
        self.ids().filter_map(|id| self.parent(id)).for_each(|parent| starts[parent as usize] += 1);
        let mut total = 0;
        for start in &mut starts {
            total += *start;
            *start = total;
        }
        // Each range is filled from its end, which leaves its start in `starts`.
        let mut children = vec![ROOT; total as usize];
        for (id, parent) in self.ids().filter_map(|id| Some((id, self.parent(id)? as usize))) {
            starts[parent] -= 1;
            children[starts[parent] as usize] = id;
        }
        for range in starts.windows(2).filter(|range| range[1] - range[0] > 1) {
            self.sort(&mut children[range[0] as usize..range[1] as usize]);
        }
        let Store { slots, bytes, garbage, index, hasher, acls, .. } = self;
        let bytes = Bytes::from(bytes);
        let acl_ids = HashMap::new();
        let store = Store { slots, bytes, garbage, index, hasher, acls, acl_ids };
        Tree { store, starts, children }
    }

    /// Sorts siblings by name. Comparing the 8 bytes after their common prefix first avoids most cache misses.
    fn sort(&self, siblings: &mut [NodeId]) {
        let names = siblings.iter().map(|id| self.name_bytes(*id));
        let prefix = names.reduce(|prefix, name| {
            &prefix[..prefix.iter().zip(name).take_while(|(one, other)| one == other).count()]
        });
        let skip = prefix.unwrap_or_default().len();
        let key = |id: NodeId| {
            let mut key = [0; 8];
            key.iter_mut().zip(&self.name_bytes(id)[skip..]).for_each(|(to, byte)| *to = *byte);
            (u64::from_be_bytes(key), id)
        };
        let mut keys: Vec<_> = siblings.iter().copied().map(key).collect();
        keys.sort_unstable_by(|one, other| {
            one.0.cmp(&other.0).then_with(|| self.name_bytes(one.1).cmp(self.name_bytes(other.1)))
        });
        siblings.iter_mut().zip(keys).for_each(|(to, (_, id))| *to = id);
    }
}

fn data_length(data: Option<&[u8]>) -> io::Result<i32> {
    data.map_or(Ok(-1), |data| data.len().try_into().map_err(|_| too_large()))
}

/// Returns `data` as a [`Store`] takes it: `None` for null.
pub(super) fn nullable(data: &[u8]) -> Option<&[u8]> {
    (!null::is_null(data)).then_some(data)
}

/// A complete tree, which no longer changes.
pub(super) struct Tree {
    pub(super) store: Store<Bytes>,
    /// Where the children of each node start in `children`, and where the last ones end.
    starts: Vec<u32>,
    children: Vec<NodeId>,
}

impl Tree {
    /// Returns the children of a node, sorted by name.
    pub(super) fn children(&self, id: NodeId) -> &[NodeId] {
        &self.children[self.starts[id as usize] as usize..self.starts[id as usize + 1] as usize]
    }

    pub(super) fn data(&self, id: NodeId) -> Bytes {
        let slot = self.store.slot(id);
        if slot.data_length < 0 {
            return null::data();
        }
        self.store.bytes.slice(slot.data_start()..slot.end())
    }

    /// Returns the stat as clients see it.
    pub(super) fn stat(&self, id: NodeId) -> Stat {
        let Slot { meta, data_length, .. } = self.store.slot(id);
        let num_children = i32::try_from(self.children(id).len()).unwrap_or(i32::MAX);
        Stat {
            czxid: meta.czxid,
            mzxid: meta.mzxid,
            ctime: meta.ctime,
            mtime: meta.mtime,
            version: meta.version,
            // It counts creates and deletes, and each child that is gone had both.
            cversion: meta.creates.wrapping_mul(2).wrapping_sub(num_children),
            aversion: meta.aversion,
            ephemeral_owner: meta.session().unwrap_or(0),
            data_length: (*data_length).max(0),
            num_children,
            pzxid: meta.pzxid,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_data_is_freed() {
        let mut store = Store::new();
        let [kept, changed] = ["a", "b"].map(|name| store.insert(ROOT, name, Some(b"x")).unwrap());
        for round in 0..100 {
            store.set_data(changed, Some(&vec![round; 1 << 20])).unwrap();
            assert!(store.bytes.len() < 2 * MIN_GARBAGE_BYTES);
        }
        let tree = store.finish();
        assert_eq!((&tree.data(kept)[..], tree.data(changed)[0]), (&b"x"[..], 99));
        assert_eq!(tree.store.find("/b"), Some(changed));
    }

    #[test]
    fn children_are_sorted_by_their_bytes() {
        let mut names = ["n-12345678b", "n-é", "n-", "n-12345678a", "n-2", "n-1"];
        let mut store = Store::new();
        names.iter().for_each(|name| drop(store.insert(ROOT, name, None)));
        let tree = store.finish();
        names.sort_unstable();
        assert!(tree.children(ROOT).iter().map(|id| tree.store.name(*id)).eq(names));
    }
}
