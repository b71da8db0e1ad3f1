//! Finds the paths that an unauthenticated client could not discover by listing their ancestors.
//!
//! ACLs are not inherited, and watch events name nodes below unreadable nodes. So do the requests of other clients.
//! The check sees the ancestors as they are when a path is sent, up to a moment after the event or request.

use std::collections::{BTreeMap, BTreeSet};

use zkcells::internal::tree::read_batch;
use zkcells::{Conn, ErrorKind, Read, ZkPath};

/// The ancestors that could not be listed, each with the reason.
pub(super) struct Unlistable(BTreeMap<ZkPath, ErrorKind>);

impl Unlistable {
    /// Checks the ancestors of each `(known, path)`, from `known` down. The client has named `known` itself.
    pub(super) async fn among(conn: &dyn Conn, paths: &[(ZkPath, ZkPath)]) -> Self {
        let all = paths.iter().flat_map(|(known, path)| ancestors(known, path));
        let all: BTreeSet<ZkPath> = all.collect();
        if all.is_empty() {
            return Unlistable(BTreeMap::new());
        }
        // Reading the data needs the same permission as listing, and its reply has a bounded size.
        let replies = read_batch(conn, all.iter().cloned().map(Read::Get).collect()).await;
        let replies = replies.unwrap_or_else(|err| vec![Err(err); all.len()]);
        let failed = all.into_iter().zip(replies);
        Unlistable(failed.filter_map(|(path, reply)| Some((path, reply.err()?.kind()))).collect())
    }

    /// Returns the highest ancestor of `path` that could not be listed, and the reason.
    pub(super) fn above(&self, known: &ZkPath, path: &ZkPath) -> Option<(&ZkPath, &ErrorKind)> {
        ancestors(known, path).filter_map(|ancestor| self.0.get_key_value(&ancestor)).last()
    }
}

/// The ancestors of `path`, upwards to `known`. The names of cells are public.
fn ancestors(known: &ZkPath, path: &ZkPath) -> impl Iterator<Item = ZkPath> {
    std::iter::successors(path.parent(), ZkPath::parent)
        .take_while(|ancestor| ancestor.is_in(known) && ancestor.components().count() >= 2)
}
