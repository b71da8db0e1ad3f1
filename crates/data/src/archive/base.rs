//! Scans a tree, and takes its ACLs from an earlier backup where they have never changed.

use std::iter::Peekable;

use futures::stream;
use futures::stream::StreamExt as _;
use zkcells::internal::tree::{Entries, Entry, ScanOptions, depth_first, scan, scan_all};
use zkcells::{Acl, Conn, ConnExt as _, Error, ErrorKind, ZkPath};

use super::Archive;

/// The most nodes whose ACLs are requested at the same time.
const CHUNK_NODES: usize = 256;

/// Like a scan with ACLs. `base` saves the requests for the ACLs that it has.
pub(super) fn scan_with_base<'a>(
    conn: &'a dyn Conn,
    roots: Vec<ZkPath>,
    mut options: ScanOptions,
    base: &'a Archive,
) -> Entries<'a> {
    let saved = base.read(base.scope.roots.clone(), ScanOptions::default().including_acls());
    // If the base can no longer be read, the ACLs come from the servers.
    let mut saved = saved.filter_map(Result::ok).peekable();
    options.acl = false;
    let entries = scan_all(conn, roots, options)
        .map(move |entry| {
            entry.map(|entry| {
                let acl = saved_acl(&mut saved, &entry);
                entry.with_acl(acl)
            })
        })
        .ready_chunks(CHUNK_NODES)
        .then(move |chunk| add_missing_acls(conn, chunk))
        .flat_map(stream::iter);
    Entries::new(entries)
}

/// Returns the ACL of `node` in `saved`, or an empty list unless it is surely the current one.
fn saved_acl(saved: &mut Peekable<impl Iterator<Item = Entry>>, node: &Entry) -> Vec<Acl> {
    while saved.next_if(|old| depth_first(&old.path, &node.path).is_lt()).is_some() {}
    let old = saved.next_if(|old| old.path == node.path).filter(|old| {
        // Zxids repeat in unrelated ensembles, but not at the same time.
        let is_same_node = old.stat.ctime == node.stat.ctime && old.stat.czxid != 0;
        // An ensemble that was restored may reach a later `aversion` again, with another ACL.
        is_same_node && old.stat.aversion == 0 && old.stat.has_acl_version_of(&node.stat)
    });
    old.map(|old| old.acl).filter(|acl| !acl.iter().any(Acl::is_hidden)).unwrap_or_default()
}

async fn add_missing_acls(
    conn: &dyn Conn,
    chunk: Vec<Result<Entry, Error>>,
) -> Vec<Result<Entry, Error>> {
    let request = |entry: &Result<Entry, Error>| {
        entry.as_ref().ok().filter(|it| it.acl.is_empty()).map(|it| conn.acl(&it.path).start())
    };
    let replies: Vec<_> = chunk.iter().map(request).collect();
    let mut entries = Vec::with_capacity(chunk.len());
    for (entry, reply) in chunk.into_iter().zip(replies) {
        let entry = match (entry, reply) {
            (Ok(entry), Some(reply)) => match reply.await {
                Ok((acl, stat)) if stat.has_acl_version_of(&entry.stat) => {
                    Some(Ok(entry.with_acl(acl)))
                }
                Ok(_) => {
                    let options = ScanOptions::default().with_max_depth(0).including_acls();
                    scan(conn, entry.path, options).next().await
                }
                Err(err) => Some(Err(err)),
            },
            (entry, _) => {
                entries.push(entry);
                continue;
            }
        };
        entries.extend(
            entry.filter(|it| !it.as_ref().is_err_and(|err| err.kind() == ErrorKind::NoNode)),
        );
    }
    entries
}
