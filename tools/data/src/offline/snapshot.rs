//! Reads a snapshot of ZooKeeper 3.4 to 3.9.
//!
//! The file has a header, the sessions, a table of ACLs, the nodes (parents first), and a checksum. Since 3.6,
//! blocks with the last zxid may follow. A server keeps writing while it saves a snapshot, so nodes may be newer
//! than the zxid in the file's name, and may refer to ACLs that the table lacks.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};

use zkcells::{Acl, Error};
use zkcells_wire::JuteInput as _;

use super::input::{Fields as _, Input, file_error, invalid, read_error};
use super::store::{AclId, Meta, NodeId, ROOT, Store, UNKNOWN_ACL};

pub(super) const MAGIC: &[u8] = b"ZKSN";
const FORMAT_VERSION: i32 = 2;
/// Follows the last node and each checksum. It is no path, because the root is saved as the empty string.
const END_MARK: &str = "/";
/// The id of the open ACL, which has no entry in the table.
const OPEN_ACL: i64 = -1;
/// The sizes of the optional blocks at the end, which have no tags.
const DIGEST_BLOCK_BYTES: usize = 33;
const ZXID_BLOCK_BYTES: usize = 21;

/// The content of a snapshot.
pub(super) struct Snapshot {
    pub(super) store: Store,
    /// The sessions that were open when the server began to write the file.
    pub(super) sessions: HashSet<i64>,
    /// The highest zxid of a node.
    pub(super) newest_node: i64,
    /// The last zxid when the server had written all nodes, if the file has it.
    pub(super) finished_at: Option<i64>,
    /// A zxid, and the digest of the tree after it, if the file has them.
    pub(super) digest: Option<(i64, i64)>,
    file: PathBuf,
    missing_acls: Vec<MissingAcl>,
}

/// A node whose ACL is not in the table.
struct MissingAcl {
    node: NodeId,
    /// Where the file has the node, for the error message.
    place: String,
    acl_id: i64,
}

impl Snapshot {
    fn new(file: &Path) -> Self {
        let store = Store::new();
        let file = file.into();
        Snapshot {
            store,
            sessions: HashSet::new(),
            newest_node: 0,
            finished_at: None,
            digest: None,
            file,
            missing_acls: Vec::new(),
        }
    }

    /// Returns the tree of a new server of ZooKeeper 3.4, which saves no snapshot of it.
    pub(super) fn initial(directory: &Path) -> io::Result<Self> {
        let mut snapshot = Snapshot::new(directory);
        let system = snapshot.store.insert(ROOT, "zookeeper", Some(&[]))?;
        for id in [ROOT, system, snapshot.store.insert(system, "quota", Some(&[]))?] {
            snapshot.store.meta_mut(id).acl = snapshot.store.acl_id(&Acl::open());
        }
        Ok(snapshot)
    }

    pub(super) fn read(file: &Path) -> Result<Self, Error> {
        let mut input = Input::unpack(file).map_err(|err| read_error(file, &err))?;
        let mut snapshot = Snapshot::new(file);
        match snapshot.read_all(&mut input) {
            Ok(()) => Ok(snapshot),
            Err(err) => Err(read_error(file, &err)
                .with_detail(format!("{}: {err}", input.place(input.offset())))),
        }
    }

    fn read_all(&mut self, input: &mut Input) -> io::Result<()> {
        if input.bytes(MAGIC.len())? != MAGIC || input.int()? != FORMAT_VERSION {
            return Err(invalid("it is not a snapshot of ZooKeeper 3.4 to 3.9"));
        }
        let _database_id = input.long()?;
        for _ in 0..input.count()? {
            self.sessions.insert(input.long()?);
            let _timeout = input.int()?;
        }
        let mut acls = HashMap::from([(OPEN_ACL, self.store.acl_id(&Acl::open()))]);
        for _ in 0..input.count()? {
            acls.insert(input.long()?, self.store.acl_id(&input.acl()?));
        }
        self.read_nodes(input, &acls)?;
        check_seal(input)?;
        let rest = input.peek(DIGEST_BLOCK_BYTES + ZXID_BLOCK_BYTES + 1)?.len();
        if rest >= DIGEST_BLOCK_BYTES {
            let zxid = input.long()?;
            let _version = input.int()?;
            let digest = input.long()?;
            self.finished_at = Some(zxid);
            self.digest = Some((zxid, digest));
            check_seal(input)?;
        }
        if !input.peek(1)?.is_empty() {
            self.finished_at = self.finished_at.max(Some(input.long()?));
            check_seal(input)?;
        }
        if input.peek(1)?.is_empty() { Ok(()) } else { Err(invalid("more bytes follow the end")) }
    }

    fn read_nodes(&mut self, input: &mut Input, acls: &HashMap<i64, AclId>) -> io::Result<()> {
        if !input.text()?.is_empty() {
            return Err(invalid("the first node is not the root"));
        }
        self.store.set_data(ROOT, input.buffer()?)?;
        self.newest_node = self.read_meta(input, ROOT, acls)?;
        // Most nodes have the same parent as the node before them.
        let mut path = String::new();
        let mut parent_path = String::new();
        let mut parent = ROOT;
        loop {
            input.text()?.clone_into(&mut path);
            if path == END_MARK {
                return Ok(());
            }
            let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains('\0');
            let (above, name) = (path.rsplit_once('/').filter(|(_, name)| is_name(name)))
                .ok_or_else(|| invalid("a path is not valid"))?;
            if above != parent_path {
                parent = self.store.find(above).ok_or_else(|| invalid("a node has no parent"))?;
                above.clone_into(&mut parent_path);
            }
            let id = self.store.insert(parent, name, input.buffer()?)?;
            let zxid = self.read_meta(input, id, acls)?;
            // Its zxid is the version of the configuration, which needs no transaction.
            if path != "/zookeeper/config" {
                self.newest_node = self.newest_node.max(zxid);
            }
        }
    }

    /// Reads the fields after the data of node `id`, and returns its highest zxid.
    fn read_meta(
        &mut self,
        input: &mut Input,
        id: NodeId,
        acls: &HashMap<i64, AclId>,
    ) -> io::Result<i64> {
        let offset = input.offset();
        let acl_id = input.long()?;
        let mut meta = Meta {
            acl: acls.get(&acl_id).copied().unwrap_or(UNKNOWN_ACL),
            czxid: input.long()?,
            mzxid: input.long()?,
            ctime: input.long()?,
            mtime: input.long()?,
            version: input.int()?,
            creates: input.int()?,
            aversion: input.int()?,
            owner: input.long()?,
            pzxid: input.long()?,
            is_ephemeral: false,
        };
        meta.is_ephemeral = meta.owner != 0 && self.sessions.contains(&meta.owner);
        if meta.acl == UNKNOWN_ACL {
            self.missing_acls.push(MissingAcl { node: id, place: input.place(offset), acl_id });
        }
        *self.store.meta_mut(id) = meta;
        Ok(meta.last_zxid())
    }

    /// Fails if a node still has an ACL that neither the table nor a transaction has provided.
    pub(super) fn check_acls(&self) -> Result<(), Error> {
        for MissingAcl { node, place, acl_id } in &self.missing_acls {
            if let (None, Some(path)) = (self.store.acl(*node), self.store.path(*node)) {
                let why = format!(
                    "{place}: the ACL {acl_id} of {} is neither in the snapshot nor in a \
                     transaction log; read the whole data directory, or another server's",
                    path.escape_debug()
                );
                return Err(file_error(&self.file, why));
            }
        }
        Ok(())
    }
}

/// Checks the checksum of all bytes so far, and the mark after it.
fn check_seal(input: &mut Input) -> io::Result<()> {
    let expected = i64::from(input.checksum());
    if input.long()? != expected || input.text()? != END_MARK {
        return Err(invalid("the checksum does not match, so the file is damaged before here"));
    }
    Ok(())
}
