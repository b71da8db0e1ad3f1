//! Background tasks that load the subtrees of `CacheOptions::with_preload` into a `CachedConn` and refresh them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing::warn;

use super::entry::{CachedValue, Key, ReadKind, size_when_cached};
use super::{CacheState, Hit};
use crate::conn::Pending;
use crate::model::{Op, Read, ReadReply, Reply, Request, Stat, ZkPath};
use crate::runtime::background::sleep;
use crate::tree::read::BatchReader;

/// The shortest time between two reads of a subtree.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a round whose subtree does not fit. Such a round evicts its own entries, so the next one would
/// download everything again.
const OVERSIZED_PAUSE: Duration = Duration::from_secs(300);

/// How a round of a preload has ended.
pub(super) enum Round {
    Finished,
    /// It has stopped early, because the subtree exceeds `max_bytes`.
    Oversized,
}

/// Reads the subtrees of [`CacheOptions::with_preload`](super::CacheOptions::with_preload) for as long as `cache`
/// exists.
pub(super) fn start(cache: &Arc<CacheState>) {
    let has_warned = Arc::new(AtomicBool::new(false));
    for path in &cache.options.preload {
        cache.spawn(keep_loaded(cache.clone(), path.clone(), has_warned.clone()));
    }
}

/// Loads the subtree `path` in rounds, and at once after a gap.
///
/// Events cannot replace the rounds, because entries are also invalidated without an event, and reads can fail.
/// `has_warned` is whether any preload of the cache has reported a lack of room.
async fn keep_loaded(cache: Arc<CacheState>, path: ZkPath, has_warned: Arc<AtomicBool>) {
    let max_bytes = cache.options.max_bytes;
    loop {
        let mut missed = cache.subtrees.missed(path.as_str());
        // Nothing is cached without the watch, so an earlier round would be wasted.
        cache.subtrees.watched(path.as_str()).await;
        let interval = match cache.preload(path.clone()).await {
            Round::Finished => {
                if cache.subtrees.has_evicted_preload() && !has_warned.swap(true, Ordering::Relaxed)
                {
                    warn!(target: "zkcells::conn::cached", max_bytes,
                        "preloaded nodes were evicted; raise CacheOptions::with_max_bytes, or preload less");
                }
                (cache.options.acl_bound / 2).max(MIN_INTERVAL)
            }
            Round::Oversized => {
                has_warned.store(true, Ordering::Relaxed);
                warn!(target: "zkcells::conn::cached", path = path.as_str(), max_bytes,
                    "a preload does not fit; raise CacheOptions::with_max_bytes, or preload a smaller subtree");
                // The start of the watch is a gap, too, and is not worth another download.
                missed = cache.subtrees.missed(path.as_str());
                OVERSIZED_PAUSE
            }
        };
        tokio::select! {
            // The pause avoids a busy loop, because each failed attempt to watch an unknown cell counts as a gap.
            () = missed => sleep(MIN_INTERVAL).await,
            () = sleep(interval) => {}
        }
    }
}

impl CacheState {
    /// Reads the nodes at and below `top` that have no entry to keep.
    pub(super) async fn preload(self: &Arc<Self>, top: ZkPath) -> Round {
        let mut reader = BatchReader::new([Read::Get(top.clone())]);
        let mut bytes = 0;
        while let Some((path, reply)) = reader.next_via(&|it| self.fetch_preloaded(&it)).await {
            // Each cell has its own limit, and a large cell must not stop the preload of the others.
            if let Ok(reply) = &reply
                && self.is_same_cell(&top, &path)
            {
                bytes += u64::from(size_when_cached(&path, reply));
            }
            if bytes > self.options.max_bytes {
                return Round::Oversized;
            }
            match reply {
                Ok(ReadReply::Node(node)) if node.stat.num_children > 0 => {
                    reader.push(Read::Children(path.clone()), Some(&node.stat));
                    reader.push(Read::Exists(path), Some(&node.stat));
                }
                Ok(ReadReply::Children(names)) => {
                    for child in names.iter().map(|name| path.child(name)) {
                        let stat = self.cached_stat(&child);
                        reader.push(Read::Get(child), stat.as_ref());
                    }
                }
                // After an error, the next round reads the node.
                _ => {}
            }
        }
        Round::Finished
    }

    fn is_same_cell(&self, one: &ZkPath, other: &ZkPath) -> bool {
        let cells = self.subtrees.of(one.as_str()).zip(self.subtrees.of(other.as_str()));
        cells.is_some_and(|(one, other)| Arc::ptr_eq(&one, &other))
    }

    /// Returns the stat of a node that has not changed since it was cached.
    ///
    /// Without its size, each round would sample the level again: on a distant server, one request for each node.
    fn cached_stat(&self, path: &ZkPath) -> Option<Stat> {
        let key = Key { path: path.clone(), kind: ReadKind::Node };
        let entry = self.subtrees.of(path.as_str())?.entries.get(&key)?;
        match &entry.value {
            CachedValue::Node(node) if entry.ticket.is_current() => Some(node.stat),
            _ => None,
        }
    }

    /// Serves a batch of a preload, which needs no order among its replies, so one miss does not discard the hits.
    fn fetch_preloaded(self: &Arc<Self>, request: &Request) -> Pending<Reply> {
        let Op::ReadMany(reads) = &request.op else { return self.send(request.clone()) };
        let mut lacks_list = false;
        let find = |read: &Read| {
            // A list is cached only with the stat that is read after it.
            let hit = self.find_preloaded(read).filter(|_| !lacks_list);
            lacks_list = hit.is_none() && matches!(read, Read::Children(_));
            hit
        };
        self.fetch_missing(request, reads.clone(), reads.iter().map(find).collect())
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
