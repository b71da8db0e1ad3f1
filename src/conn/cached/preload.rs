//! Background tasks that load the subtrees of `CacheOptions::with_preload` into a `CachedConn` and refresh them.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};

use super::entry::{Key, ReadKind};
use super::{CacheState, Hit, Reuse};
use crate::conn::Pending;
use crate::model::{LeaveWatch, Op, Read, ReadReply, Reply, Request, ZkPath};
use crate::runtime::background::sleep;

/// The limit for nodes that one `read_many` reads.
const MAX_NODES_PER_REQUEST: usize = 1000;
/// The limit for concurrent reads of children.
const MAX_CONCURRENT_LISTS: usize = 256;

/// The shortest time between two reads of a subtree.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the subtrees of [`CacheOptions::with_preload`](super::CacheOptions::with_preload) for as long as `cache`
/// exists.
pub(super) fn start(cache: &Arc<CacheState>) {
    for path in &cache.options.preload {
        cache.spawn(keep_loaded(cache.clone(), path.clone()));
    }
}

/// Loads the subtree `path` in rounds, and at once after a gap.
///
/// Events cannot replace the rounds, because entries are also invalidated without an event, and reads can fail.
async fn keep_loaded(cache: Arc<CacheState>, path: ZkPath) {
    loop {
        let missed = cache.subtrees.missed(path.as_str());
        let interval = (cache.options.acl_bound / 2).max(MIN_INTERVAL);
        cache.preload(path.clone()).await;
        tokio::select! {
            // The pause avoids a busy loop, because each failed attempt to watch an unknown cell counts as a gap.
            () = missed => sleep(MIN_INTERVAL).await,
            () = sleep(interval) => {}
        }
    }
}

impl CacheState {
    /// Reads the nodes at and below `top` that have no entry to keep.
    pub(super) async fn preload(self: &Arc<Self>, top: ZkPath) {
        let mut level = vec![top];
        while !level.is_empty() {
            let mut parents = Vec::new();
            for paths in level.chunks(MAX_NODES_PER_REQUEST) {
                let reads: Vec<Read> = paths.iter().cloned().map(Read::Get).collect();
                // The operation is a placeholder, which `fetch_missing` replaces.
                let request = Request::new(Op::Session, paths[0].clone()).in_scan();
                // Unlike a caller, a preload needs no order among its replies, so one miss does not discard the hits.
                let hits = reads.iter().map(|read| self.find_preloaded(read)).collect();
                // After an error, the next round reads them.
                let Ok(Reply::Many(found)) = self.fetch_missing(&request, reads, hits).await else {
                    return;
                };
                parents.extend(paths.iter().zip(found).filter_map(|(path, reply)| match reply {
                    Ok(ReadReply::Node(node)) if node.stat.num_children > 0 => Some(path.clone()),
                    _ => None,
                }));
            }
            level.clear();
            let lists = parents.into_iter().map(|path| {
                let request = Request::new(Op::Children(LeaveWatch::No), path.clone()).in_scan();
                let children = match self.find_preloaded(&Read::Children(path.clone())) {
                    Some(hit) => Pending::ready(hit.reply),
                    None => self.fetch(request, ReadKind::Children, Reuse::Nothing),
                };
                async move { (path, children.await) }
            });
            let mut lists = stream::iter(lists).buffered(MAX_CONCURRENT_LISTS);
            while let Some((path, children)) = lists.next().await {
                let Ok(Reply::Children(children, _)) = children else { continue };
                level.extend(children.names.iter().map(|name| path.child(name)));
            }
        }
    }

    /// Returns the entry for `read`, if a round need not read it again.
    fn find_preloaded(&self, read: &Read) -> Option<Hit> {
        let subtree = self.subtrees.of(read.path().as_str())?;
        let request = Request::new(read.op(), read.path().clone());
        let kind = ReadKind::of(read);
        if !self.has_fallback {
            return self.find(&subtree, &request, kind, self.options.acl_bound / 4);
        }
        // A valid entry of any age serves in an outage. After a `sync`, it may lack a change that has no event.
        kind.sources().iter().find_map(|source| {
            let entry = subtree.entries.get(&Key { path: read.path().clone(), kind: *source })?;
            Hit::of(&entry, kind, &request).filter(|hit| !hit.ticket.predates_sync())
        })
    }
}
