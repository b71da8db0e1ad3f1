//! Background tasks that load the subtrees of `CacheOptions::with_preload` into a `CachedConn` and refresh them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};

use super::entry::ReadKind;
use super::{CacheState, Reuse};
use crate::conn::Pending;
use crate::model::{LeaveWatch, Op, Read, ReadReply, Reply, Request, ZkPath};
use crate::runtime::background::{BACKGROUND, sleep};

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
        // Without a thread, nodes are read at their first use.
        let _ = BACKGROUND.spawn(keep_loaded(Arc::downgrade(cache), path.clone()));
    }
}

/// Loads the subtree `path`, and again before its entries expire or after a gap.
async fn keep_loaded(cache: Weak<CacheState>, path: ZkPath) {
    loop {
        let Some(live) = cache.upgrade() else { return };
        let missed = live.subtrees.missed(path.as_str());
        let interval = (live.options.acl_bound / 2).max(MIN_INTERVAL);
        live.preload(path.clone()).await;
        drop(live);
        tokio::select! {
            // The pause avoids a busy loop, because each failed attempt to watch an unknown cell counts as a gap.
            () = missed => sleep(MIN_INTERVAL).await,
            () = sleep(interval) => {}
        }
    }
}

impl CacheState {
    /// Reads all nodes at and below `top`, unless they were read a short time ago.
    pub(super) async fn preload(self: &Arc<Self>, top: ZkPath) {
        let max_age = self.options.acl_bound / 4;
        let mut level = vec![top];
        while !level.is_empty() {
            let mut parents = Vec::new();
            for paths in level.chunks(MAX_NODES_PER_REQUEST) {
                let reads: Vec<Read> = paths.iter().cloned().map(Read::Get).collect();
                // The operation is a placeholder, which `read_many` replaces.
                let request = Request::new(Op::Session, paths[0].clone()).in_scan();
                // After an error, the next round reads them.
                let Ok(Reply::Many(found)) = self.read_many(&request, reads, max_age).await else {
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
                let subtree = self.subtrees.of(path.as_str());
                let hit =
                    subtree.and_then(|it| self.find(&it, &request, ReadKind::Children, max_age));
                let children = match hit {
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
}
