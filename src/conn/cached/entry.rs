//! The keys and values that `CachedConn` stores, and their conversion from and to replies.

use std::mem::size_of;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use moka::notification::RemovalCause;

use super::options::{CacheOptions, Callers};
use super::ticket::Ticket;
use crate::model::{
    Children, Error, ErrorKind, Moment, Node, Read, ReadReply, Reply, Request, Result, Stat, ZkPath,
};

pub(super) type Entries = moka::sync::Cache<Key, Arc<CacheEntry>>;

/// The estimated bytes of an entry and its stamp, besides their paths and the value.
const ENTRY_OVERHEAD: usize = 300;
/// The cap on the lifetime of entries, because `moka` panics on extreme durations.
const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns an empty store. It sets `has_evicted` when it evicts a valid entry of a preloaded node for lack of room.
pub(super) fn empty_entries(
    options: &CacheOptions,
    callers: Callers,
    has_evicted: &Arc<AtomicBool>,
) -> Entries {
    // A read can fall back to a valid entry of any age.
    let lifetime = if callers.have_fallback(options) {
        MAX_TTL
    } else {
        options.acl_bound.saturating_add(options.max_stale).min(MAX_TTL)
    };
    let builder = Entries::builder()
        .max_capacity(options.max_bytes)
        .weigher(|key, entry| entry.size(key))
        .eviction_policy(moka::policy::EvictionPolicy::lru())
        .time_to_live(lifetime);
    // A listener slows each insert.
    if options.preload.is_empty() {
        return builder.build();
    }
    let preload = options.preload.clone();
    let has_evicted = has_evicted.clone();
    let on_removal = move |key: Arc<Key>, entry: Arc<CacheEntry>, cause| {
        let is_preloaded = preload.iter().any(|top| key.path.is_in(top))
            && !matches!(entry.value, CachedValue::Absent);
        if cause == RemovalCause::Size && is_preloaded && entry.ticket.is_current() {
            has_evicted.store(true, Ordering::Relaxed);
        }
    };
    builder.eviction_listener(on_removal).build()
}

/// A cached value, with the `Ticket` that shows whether the value is still valid.
#[derive(Debug)]
pub(super) struct CacheEntry {
    pub(super) value: CachedValue,
    pub(super) ticket: Ticket,
    /// When the request was sent.
    pub(super) sent: Moment,
}

impl CacheEntry {
    /// Estimates the size of this entry and its `key`, in bytes.
    pub(super) fn size(&self, key: &Key) -> u32 {
        entry_size(&key.path, self.value.size())
    }
}

/// Estimates the size of the entry that stores `reply` to a read of `path`, in bytes.
pub(super) fn size_when_cached(path: &ZkPath, reply: &ReadReply) -> u32 {
    let value_size = match reply {
        ReadReply::Node(node) => node.data.len(),
        ReadReply::Children(names) => names_size(names),
        ReadReply::Exists(_) => 0,
    };
    entry_size(path, value_size)
}

fn entry_size(path: &ZkPath, value_size: usize) -> u32 {
    // The stamp has its own copy of the path.
    let size = 2 * path.as_str().len() + value_size + ENTRY_OVERHEAD;
    size.try_into().unwrap_or(u32::MAX)
}

fn names_size(names: &[String]) -> usize {
    names.iter().map(|name| size_of::<String>() + name.len()).sum()
}

/// The kind of a cached read: `get`, `exists` or `children`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ReadKind {
    Node,
    Stat,
    Children,
}

impl ReadKind {
    pub(super) fn of(read: &Read) -> ReadKind {
        match read {
            Read::Get(_) => ReadKind::Node,
            Read::Exists(_) => ReadKind::Stat,
            Read::Children(_) => ReadKind::Children,
        }
    }

    pub(super) fn read(self, path: ZkPath) -> Read {
        match self {
            ReadKind::Node => Read::Get(path),
            ReadKind::Stat => Read::Exists(path),
            ReadKind::Children => Read::Children(path),
        }
    }

    /// Returns the kinds of entries that may serve a read of this kind.
    pub(super) fn sources(self) -> &'static [ReadKind] {
        match self {
            ReadKind::Node => &[ReadKind::Node],
            ReadKind::Stat => &[ReadKind::Node, ReadKind::Stat, ReadKind::Children],
            ReadKind::Children => &[ReadKind::Children, ReadKind::Node],
        }
    }
}

/// The key of a cache entry. A path has at most one entry of each `ReadKind`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) path: ZkPath,
    pub(super) kind: ReadKind,
}

/// The cached result of a read.
#[derive(Clone, Debug)]
pub(super) enum CachedValue {
    /// The node does not exist. Stored as a [`ReadKind::Node`].
    Absent,
    Node(Node),
    Stat(Stat),
    Children(Children),
}

impl CachedValue {
    /// Converts the reply to a read of `path`. `NoNode` becomes `Absent`; other errors are returned.
    pub(super) fn of(reply: Result<Reply>, path: &ZkPath) -> Result<CachedValue> {
        match reply {
            Ok(Reply::Node(node, _)) => Ok(CachedValue::Node(node)),
            Ok(Reply::Children(children, _)) => Ok(CachedValue::Children(children)),
            Ok(Reply::Exists(stat, _)) => Ok(stat.map_or(CachedValue::Absent, CachedValue::Stat)),
            Ok(_) => Err(Error::unexpected_reply("read", path)),
            Err(err) if err.kind() == ErrorKind::NoNode => Ok(CachedValue::Absent),
            Err(err) => Err(err),
        }
    }

    /// Converts one result of `read_many`. Lists of children lack a stat there, so they need `stat` from
    /// another read.
    pub(super) fn of_read(reply: &Result<ReadReply>, stat: Option<Stat>) -> Option<CachedValue> {
        match reply {
            Ok(ReadReply::Children(names)) => {
                let stat =
                    stat.filter(|stat| usize::try_from(stat.num_children) == Ok(names.len()));
                stat.map(|stat| CachedValue::Children(Children { names: names.clone(), stat }))
            }
            Ok(ReadReply::Node(node)) => Some(CachedValue::Node(node.clone())),
            Ok(ReadReply::Exists(stat)) => {
                Some(stat.map_or(CachedValue::Absent, CachedValue::Stat))
            }
            Err(err) if err.kind() == ErrorKind::NoNode => Some(CachedValue::Absent),
            _ => None,
        }
    }

    pub(super) fn kind(&self) -> ReadKind {
        match self {
            CachedValue::Absent | CachedValue::Node(_) => ReadKind::Node,
            CachedValue::Stat(_) => ReadKind::Stat,
            CachedValue::Children(_) => ReadKind::Children,
        }
    }

    /// The reply to `request`, which asks for `kind`; `None` if this value does not have it.
    pub(super) fn reply(&self, kind: ReadKind, request: &Request) -> Option<Result<Reply>> {
        let reply = match (kind, self) {
            (ReadKind::Stat, CachedValue::Absent) => Reply::Exists(None, None),
            (_, CachedValue::Absent) => return Some(Err(request.error(ErrorKind::NoNode))),
            (ReadKind::Node, CachedValue::Node(node)) => Reply::Node(node.clone(), None),
            (ReadKind::Children, CachedValue::Children(children)) => {
                Reply::Children(children.clone(), None)
            }
            (ReadKind::Children, CachedValue::Node(Node { stat, .. }))
                if stat.num_children == 0 =>
            {
                Reply::Children(Children { names: Vec::new(), stat: *stat }, None)
            }
            (ReadKind::Stat, CachedValue::Node(Node { stat, .. }))
            | (ReadKind::Stat, CachedValue::Children(Children { stat, .. }))
            | (ReadKind::Stat, CachedValue::Stat(stat)) => Reply::Exists(Some(*stat), None),
            _ => return None,
        };
        Some(Ok(reply))
    }

    pub(super) fn size(&self) -> usize {
        match self {
            CachedValue::Absent | CachedValue::Stat(_) => 0,
            CachedValue::Node(node) => node.data.len(),
            CachedValue::Children(children) => names_size(&children.names),
        }
    }
}
