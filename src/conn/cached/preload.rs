//! Background tasks that load the subtrees of `CacheOptions::with_preload` into a `CachedConn` and refresh them.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};

use super::entry::ReadKind;
use super::{CacheState, Reuse};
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

/// Loads the subtree `path`, and again before its entries expire or after a gap.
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
    /// Reads all nodes at and below `top`, unless they were read a short time ago.
    pub(super) async fn preload(self: &Arc<Self>, top: ZkPath) {
        let max_age = self.options.acl_bound / 4;
        let mut level = vec![top];
        while !level.is_empty() {
            let mut parents = Vec::new();
            for paths in level.chunks(MAX_NODES_PER_REQUEST) {
                let reads: Vec<Read> = paths.iter().cloned().map(Read::Get).collect();
                // The operation is a placeholder, which `fetch_missing` replaces.
                let request = Request::new(Op::Session, paths[0].clone()).in_scan();
                let hits = self.find_many(&request, &reads, max_age);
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
