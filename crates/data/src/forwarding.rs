//! The forwarding addresses of `zk split`, which a backup of a whole ensemble keeps although it leaves `/zkcells` out.
//!
//! Without them, a restored ensemble would serve the old copy of a cell that has moved.

use zkcells::split::{SplitPaths, State};
use zkcells::tree::{Entries, Entry, ScanOptions};
use zkcells::{Acl, Error, ErrorKind, Perms, ZkPath};

/// The forwarding addresses of one ensemble.
#[derive(Default)]
pub(crate) struct Forwarding {
    /// The state nodes, each after its ancestors from `/zkcells` down.
    pub(crate) nodes: Vec<Entry>,
    /// The roots of the old copies.
    pub(crate) subtrees: Vec<ZkPath>,
}

impl Forwarding {
    /// Reads the forwarding addresses of the ensemble at `top`, whose nodes `scan` returns.
    pub(crate) async fn read<'a>(
        top: &ZkPath,
        scan: impl Fn(ZkPath, ScanOptions) -> Entries<'a>,
    ) -> Result<Forwarding, Error> {
        let options = |depth| ScanOptions::default().including_acls().with_max_depth(depth);
        let zkcells = top.child("zkcells");
        let splits = zkcells.child("splits");
        let below = readable(scan(splits.clone(), options(2))).await?;
        let mut found = Forwarding::default();
        for directory in below.iter().filter(|it| it.path.parent().as_ref() == Some(&splits)) {
            let path = directory.path.child("state");
            let state = below.iter().find(|it| it.path == path);
            let state =
                state.filter(|it| matches!(State::parse(&it.data), Ok(State::Moved { .. })));
            if let (Some(state), Some(subtree)) =
                (state, SplitPaths::subtree_named(directory.path.name()))
            {
                found.nodes.extend([directory, state].map(|it| restorable(it, Perms::READ)));
                found
                    .subtrees
                    .push(subtree.components().fold(top.clone(), |at, name| at.child(name)));
            }
        }
        if found.nodes.is_empty() {
            return Ok(found);
        }
        let first = readable(scan(zkcells, options(0))).await?;
        let (Some(zkcells), Some(splits)) = (first.first(), below.first()) else {
            return Ok(Forwarding::default());
        };
        found.nodes.splice(0..0, [zkcells, splits].map(|it| restorable(it, Perms::ALL)));
        Ok(found)
    }
}

async fn readable(mut entries: Entries<'_>) -> Result<Vec<Entry>, Error> {
    let mut all = Vec::new();
    while let Some(entry) = entries.next().await {
        match entry {
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => {}
            entry => all.push(entry?),
        }
    }
    Ok(all)
}

/// Returns `entry` without the ACL entries whose password hashes are hidden, and with at most `world` for everyone.
fn restorable(entry: &Entry, world: Perms) -> Entry {
    let mut acl = entry.acl.clone();
    acl.retain(|it| !it.is_hidden());
    for it in acl.iter_mut().filter(|it| it.scheme == "world") {
        it.perms = it.perms & world;
    }
    if acl.is_empty() {
        acl.push(Acl::world(Perms::READ));
    }
    entry.clone().with_acl(acl)
}
