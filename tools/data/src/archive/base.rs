//! Scans a tree, and takes its ACLs from an earlier backup where they have never changed.

use std::iter::Peekable;

use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::internal::if_exists;
use zkcells::internal::tree::scan_all;
use zkcells::tree::{Entry, ScanOptions, depth_first};
use zkcells::{Acl, Conn, ConnExt as _, Error, Pending, Stat, ZkPath};

use super::Archive;
use crate::sources::EntryStream;

/// The most nodes whose ACLs are requested at the same time.
const CHUNK_NODES: usize = 256;

/// A node that was scanned without its ACL.
struct Scanned {
    node: Entry,
    /// Its ACL in the base, if that is surely the current one.
    saved_acl: Option<Vec<Acl>>,
}

/// Where the ACL of a scanned node comes from.
enum AclSource {
    Base(Vec<Acl>),
    Server(Pending<(Vec<Acl>, Stat)>),
}

/// Like a scan with ACLs. `base` saves the requests for the ACLs that it has.
pub(super) fn scan_with_base<'a>(
    conn: &'a dyn Conn,
    roots: Vec<ZkPath>,
    mut options: ScanOptions,
    base: &'a Archive,
) -> EntryStream<'a> {
    let saved = base.read(base.scope.roots.clone(), ScanOptions::default().including_acls());
    // If the base can no longer be read, the ACLs come from the servers.
    let mut saved = saved.filter_map(Result::ok).peekable();
    options.acl = false;
    let entries = scan_all(conn, roots, options)
        .map(move |read| read.map(|node| Scanned { saved_acl: saved_acl(&mut saved, &node), node }))
        .ready_chunks(CHUNK_NODES)
        .then(move |chunk| add_acls(conn, chunk))
        .flat_map(stream::iter);
    entries.boxed()
}

/// Returns the ACL of `node` in `saved`, if it is surely the current one.
fn saved_acl(saved: &mut Peekable<impl Iterator<Item = Entry>>, node: &Entry) -> Option<Vec<Acl>> {
    // The base is in the order of the scan, so the nodes before `node` are no longer needed.
    while saved.next_if(|old| depth_first(&old.path, &node.path).is_lt()).is_some() {}
    let old = saved.next_if(|old| old.path == node.path)?;
    // Zxids repeat in unrelated ensembles, but not at the same time.
    let is_same_node = old.stat.ctime == node.stat.ctime && old.stat.czxid != 0;
    // An ensemble that was restored may reach a later `aversion` again, with another ACL.
    let has_never_changed = old.stat.aversion == 0 && old.stat.has_acl_version_of(&node.stat);
    let is_fully_saved = !old.acl.is_empty() && !old.acl.iter().any(Acl::is_hidden);
    (is_same_node && has_never_changed && is_fully_saved).then_some(old.acl)
}

/// Returns the nodes of `chunk` with their ACLs, except those that turn out to be deleted.
async fn add_acls(
    conn: &dyn Conn,
    chunk: Vec<Result<Scanned, Error>>,
) -> Vec<Result<Entry, Error>> {
    // All requests are sent before the first reply is awaited, so that they share a round trip.
    let start = |Scanned { node, saved_acl }| {
        let source = match saved_acl {
            Some(acl) => AclSource::Base(acl),
            None => AclSource::Server(conn.acl(&node.path).start()),
        };
        (node, source)
    };
    let lookups: Vec<_> = chunk.into_iter().map(|scanned| scanned.map(start)).collect();
    let mut entries = Vec::with_capacity(lookups.len());
    for lookup in lookups {
        match lookup {
            Ok((node, AclSource::Base(acl))) => entries.push(Ok(node.with_acl(acl))),
            Ok((node, AclSource::Server(reply))) => {
                entries.extend(with_server_acl(conn, node, reply).await)
            }
            Err(err) => entries.push(Err(err)),
        }
    }
    entries
}

/// Returns `node` with the ACL in `reply`, or `None` if the node was deleted after the scan.
async fn with_server_acl(
    conn: &dyn Conn,
    node: Entry,
    reply: Pending<(Vec<Acl>, Stat)>,
) -> Option<Result<Entry, Error>> {
    let read = match reply.await {
        Ok((acl, stat)) if stat.has_acl_version_of(&node.stat) => Ok(node.with_acl(acl)),
        // The node was replaced or got a new ACL after the scan. Its old data must not be saved with an ACL that it
        // perhaps never had, so both are read again.
        Ok(_) => {
            let options = ScanOptions::default().with_max_depth(0).including_acls();
            scan_all(conn, vec![node.path], options).next().await?
        }
        Err(err) => Err(err),
    };
    if_exists(read).transpose()
}
