//! Closes the ACLs of an old copy, so that a stray client gets an error instead of a lock. Saves them first.
//!
//! The saved ACLs are in children of the state node that only its owner may read, because they have password hashes.
//! A later child overrides an earlier one.

use std::collections::{BTreeMap, BTreeSet};

use futures::stream::{self, StreamExt as _};
use serde::{Deserialize, Serialize};
use zkcells::tree::{self, ScanOptions};
use zkcells::{
    Acl, Conn, ConnExt as _, CreateOptions, Error, ErrorKind, Mode, Perms, Version, ZkPath,
};

/// The start of the name of each node with saved ACLs.
pub(super) const PREFIX: &str = "acls-";

/// About how large such a node gets. It must fit a low `jute.maxbuffer`.
const CHUNK_BYTES: usize = 50_000;

/// How often nodes are closed. Until a node is closed, clients can add children.
const MAX_PASSES: usize = 3;

const MAX_IN_FLIGHT: usize = 500;

/// The ACL of one node before it was closed.
#[derive(Clone, Debug)]
pub(super) struct SavedAcl {
    acl: Vec<Acl>,
    /// The `aversion` of that ACL. Closing raises it by one.
    pub(super) version: i32,
}

pub(super) type SavedAcls = BTreeMap<ZkPath, SavedAcl>;

/// The data of one node with saved ACLs.
#[derive(Default, Serialize, Deserialize)]
struct Chunk {
    /// Each entry is a scheme, an id and permissions.
    acls: Vec<Vec<(String, String, u32)>>,
    /// Each node is a path, its `aversion`, and a position in `acls`.
    nodes: Vec<(ZkPath, i32, usize)>,
}

/// Where [`close`] saves ACLs.
#[derive(Clone, Copy)]
pub(super) enum Saving<'a> {
    Below(&'a ZkPath),
    /// The tree is the copy of a rehearsal.
    Nowhere,
}

/// The result of [`close`].
#[derive(Debug, Default)]
pub(super) struct Closed {
    /// The nodes that the session may not close. Unreadable ones stand for their subtrees.
    pub(super) left_open: BTreeSet<ZkPath>,
    /// Whether an ACL named the owner before, so that clients with its credentials keep their access.
    pub(super) names_owner: bool,
}

/// Gives each node of `subtree` an ACL with only `owner`. It can be repeated after an interruption.
pub(super) async fn close(
    conn: &dyn Conn,
    subtree: &ZkPath,
    owner: &Acl,
    saving: Saving<'_>,
) -> Result<Closed, Error> {
    let closed_acl = vec![owner.clone()];
    let mut closed = Closed::default();
    for pass in 0..=MAX_PASSES {
        let mut open = SavedAcls::new();
        let mut entries = tree::scan(conn, subtree, ScanOptions::default().including_acls());
        while let Some(entry) = entries.next().await {
            let entry = match entry {
                Err(err) if err.kind() == ErrorKind::NoAuth => {
                    closed.left_open.insert(ZkPath::new(err.path())?);
                    continue;
                }
                entry => entry?,
            };
            let is_owner = |it: &Acl| it.scheme == owner.scheme && it.id == owner.id;
            closed.names_owner |= pass == 0 && entry.acl.iter().any(is_owner);
            if entry.acl == closed_acl || closed.left_open.contains(&entry.path) {
                continue;
            }
            if pass == MAX_PASSES || entry.acl.iter().any(Acl::is_hidden) {
                closed.left_open.insert(entry.path);
            } else {
                open.insert(entry.path, SavedAcl { acl: entry.acl, version: entry.stat.aversion });
            }
        }
        if open.is_empty() {
            break;
        }
        if let Saving::Below(parent) = saving {
            let options =
                CreateOptions::from(Mode::PersistentSequential).with_acl(closed_acl.clone());
            for chunk in chunks(&open) {
                // Strings and numbers always convert.
                let data = serde_json::to_vec(&chunk).unwrap_or_default();
                conn.create(parent.child(PREFIX), data, &options).await?;
            }
        }
        let changes = open.into_iter().map(|(path, it)| (path, closed_acl.clone(), it.version));
        closed.left_open.extend(set_all(conn, changes.collect()).await?);
    }
    Ok(closed)
}

/// Reads the ACLs that [`close`] has saved below `parent`.
pub(super) async fn load(conn: &dyn Conn, parent: &ZkPath) -> Result<SavedAcls, Error> {
    let mut saved = SavedAcls::new();
    for name in conn.children(parent).await?.names.iter().filter(|it| it.starts_with(PREFIX)) {
        let path = parent.child(name);
        let damaged =
            || Error::new("get", &path, ErrorKind::BadData).with_detail("it holds no ACLs");
        let chunk: Chunk =
            serde_json::from_slice(&conn.get(&path).await?.data).map_err(|_| damaged())?;
        for (node, version, position) in chunk.nodes {
            let entries = chunk.acls.get(position).ok_or_else(damaged)?.iter();
            let acl =
                entries.map(|(scheme, id, bits)| Acl::new(Perms::from_bits(*bits), scheme, id));
            saved.insert(node, SavedAcl { acl: acl.collect(), version });
        }
    }
    Ok(saved)
}

/// Gives each node of `saved` that is still closed its ACL back. It can be repeated after an interruption.
pub(super) async fn restore(conn: &dyn Conn, saved: SavedAcls) -> Result<(), Error> {
    let changes = saved.into_iter().map(|(path, it)| (path, it.acl, it.version.wrapping_add(1)));
    // The owner may change each closed node. So the others were never closed, or are restored.
    set_all(conn, changes.collect()).await.map(drop)
}

fn chunks(saved: &SavedAcls) -> Vec<Chunk> {
    let mut chunks = Vec::new();
    let mut chunk = Chunk::default();
    let mut bytes = 0;
    for (path, SavedAcl { acl, version }) in saved {
        let acl: Vec<_> =
            acl.iter().map(|it| (it.scheme.clone(), it.id.clone(), it.perms.bits())).collect();
        let position =
            chunk.acls.iter().position(|known| *known == acl).unwrap_or(chunk.acls.len());
        // JSON adds about this much to each node and entry.
        const OVERHEAD: usize = 12;
        if position == chunk.acls.len() {
            bytes +=
                acl.iter().map(|(scheme, id, _)| scheme.len() + id.len() + OVERHEAD).sum::<usize>();
            chunk.acls.push(acl);
        }
        bytes += path.as_str().len() + OVERHEAD;
        chunk.nodes.push((path.clone(), *version, position));
        if bytes >= CHUNK_BYTES {
            chunks.push(std::mem::take(&mut chunk));
            bytes = 0;
        }
    }
    chunks.extend((!chunk.nodes.is_empty()).then_some(chunk));
    chunks
}

/// Sets the ACL of each path that still has the given `aversion`. Returns the paths where that is not allowed.
async fn set_all(
    conn: &dyn Conn,
    changes: Vec<(ZkPath, Vec<Acl>, i32)>,
) -> Result<Vec<ZkPath>, Error> {
    let set = |(path, acl, version): (ZkPath, Vec<Acl>, i32)| {
        let reply = conn.set_acl(&path, acl, Version::Exact(version));
        async move { (path, reply.await) }
    };
    let mut replies = stream::iter(changes).map(set).buffered(MAX_IN_FLIGHT);
    let mut denied = Vec::new();
    while let Some((path, reply)) = replies.next().await {
        match reply {
            Err(err) if err.kind() == ErrorKind::NoAuth => denied.push(path),
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::BadVersion) => {}
            reply => drop(reply?),
        }
    }
    Ok(denied)
}
