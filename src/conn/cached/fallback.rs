//! Stale reads: a `CachedConn` with `max_stale` serves valid entries of any age while their cell does not reply.
//!
//! | the cell | a read that has no fresh entry |
//! |---|---|
//! | replies | is sent. Without a reply after [`REPLY_WAIT`] or by its deadline, it falls back, and the cell is silent |
//! | is silent or disconnected | falls back at once, without a request |
//!
//! A cell does not become silent if its session has had another reply within `REPLY_WAIT`. It stays silent until the
//! next reply to any request, and is probed in the background meanwhile, because later reads send nothing.
//!
//! A valid entry is never older than a reply that any caller has seen, because events precede later replies. So a
//! fallback need only stay behind the writes and syncs of its own task; see [`order`](super::order).

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;

use super::entry::{CachedValue, Key, ReadKind};
use super::subtree::WatchedSubtree;
use super::ticket::{Connectivity, Ticket};
use super::{CacheState, Hit, Served};
use crate::conn::Pending;
use crate::model::origin::Origin;
use crate::model::{
    Caller, DEFAULT_TIMEOUT, Error, ErrorKind, LeaveWatch, Moment, Op, Read, Reply, Request,
    Result, ZkPath,
};
use crate::runtime::background::{check_not_forked, sleep};
use crate::runtime::backoff::Backoff;
use crate::runtime::join::join_all;

/// How long a read waits for its reply before it falls back.
const REPLY_WAIT: Duration = Duration::from_secs(1);
/// Pauses between the probes of a silent cell.
const PROBE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Sends a read to the servers, and caches its reply.
pub(super) type Fetch = Box<dyn Fn(&Arc<CacheState>, Request) -> Pending<Reply> + Send + Sync>;

/// A read of one or more nodes of one cell, which falls back for all of them or for none.
struct Fallback {
    cache: Arc<CacheState>,
    request: Request,
    fetch: Fetch,
    lookups: Vec<Lookup>,
    called: Moment,
}

/// One node of a [`Fallback`].
struct Lookup {
    read: Read,
    subtree: Arc<WatchedSubtree>,
    /// From the time of the call. A newer entry could show a later write of the caller.
    ticket: Ticket,
}

impl CacheState {
    /// Whether the read `request` may fall back. The reads of recipes decide their writes, so they may not.
    pub(super) fn may_fall_back(&self, request: &Request) -> bool {
        self.has_fallback && !request.order.is_reorderable
    }

    /// Fetches `request`, or serves its `reads` from memory if their cell does not reply. All must be in one cell.
    pub(super) fn fetch_or_fall_back(
        self: &Arc<Self>,
        request: Request,
        reads: &[Read],
        fetch: Fetch,
    ) -> Pending<Served> {
        let lookup = |read: &Read| {
            let subtree = self.subtrees.of(read.path().as_str())?;
            let ticket = self.subtrees.ticket(read.path())?;
            Some(Lookup { read: read.clone(), subtree, ticket })
        };
        let Some(lookups) = reads.iter().map(lookup).collect::<Option<Vec<_>>>() else {
            return self.fetch_unwatched(request, reads.to_vec(), fetch);
        };
        Fallback { cache: self.clone(), request, fetch, lookups, called: Moment::now() }.start()
    }

    /// Fetches `request`, and again in the background once its `reads` can be cached.
    ///
    /// The first reads of a cell precede its watch. A service that reads its settings once would have no entry for them.
    fn fetch_unwatched(
        self: &Arc<Self>,
        request: Request,
        reads: Vec<Read>,
        fetch: Fetch,
    ) -> Pending<Served> {
        let cache = self.clone();
        fetch(self, request.clone()).map_result(move |result| {
            if has_cacheable_reply(&result)
                && let Ok(permit) = cache.unwatched_reads.clone().try_acquire_owned()
            {
                let repeat = cache.clone().fetch_when_watched(request, reads, fetch);
                cache.spawn(repeat.map(|()| drop(permit)));
            }
            result.map(Served::Servers)
        })
    }

    async fn fetch_when_watched(self: Arc<Self>, request: Request, reads: Vec<Read>, fetch: Fetch) {
        let watched = reads.iter().map(|read| self.subtrees.watched(read.path().as_str()));
        tokio::select! {
            _ = join_all(watched) => {}
            () = sleep(DEFAULT_TIMEOUT) => {}
        }
        if reads.iter().any(|read| self.subtrees.ticket(read.path()).is_some()) {
            self.fetch_again(request, &fetch).await;
        }
    }

    /// Repeats `request` for the entries that it leaves, with a new deadline and outside the order of its caller's task.
    async fn fetch_again(self: &Arc<Self>, request: Request, fetch: &Fetch) {
        let request = request.with(|new| {
            new.order.caller = Caller::current();
            new.origin = Origin::Background;
        });
        // No caller waits for the reply.
        let _ = fetch(self, request.with_timeout(DEFAULT_TIMEOUT)).await;
    }

    /// Sends `request` to the inner connection. With stale reads, its reply also shows whether entries may fall back.
    pub(super) fn send(self: &Arc<Self>, request: Request) -> Pending<Reply> {
        // A connection can reply to these without its servers.
        let is_local = matches!(request.op, Op::Session | Op::Namespace | Op::Lease { .. });
        if !self.has_fallback || is_local {
            return self.conn.call(request);
        }
        let paths: Vec<ZkPath> = request.paths().into_iter().cloned().collect();
        let cache = self.clone();
        self.conn.call(request).map_result(move |result| {
            for (index, path) in paths.iter().enumerate() {
                let err = match &result {
                    Ok(Reply::Many(replies)) => replies.get(index).and_then(|it| it.as_ref().err()),
                    result => result.as_ref().err(),
                };
                match err {
                    Some(err) if is_missing_reply(err) => {}
                    _ => cache.subtrees.replied(path),
                }
                if err.is_some_and(|err| err.kind() == ErrorKind::NoAuth) {
                    cache.subtrees.invalidate_node(path);
                }
            }
            result
        })
    }
}

fn is_missing_reply(err: &Error) -> bool {
    err.rules().is_unavailable
}

/// Whether a read has found any of its nodes, or found one missing.
fn has_cacheable_reply(result: &Result<Reply>) -> bool {
    let is_cacheable = |err: Option<&Error>| err.is_none_or(|err| err.kind() == ErrorKind::NoNode);
    match result {
        Ok(Reply::Many(replies)) => replies.iter().any(|reply| is_cacheable(reply.as_ref().err())),
        result => is_cacheable(result.as_ref().err()),
    }
}

/// Whether the cell has replied for all nodes of a read.
fn has_replied(result: &Result<Reply>) -> bool {
    match result {
        Ok(Reply::Many(replies)) => {
            !replies.iter().any(|reply| reply.as_ref().is_err_and(is_missing_reply))
        }
        Ok(_) => true,
        Err(err) => !is_missing_reply(err),
    }
}

/// Returns the reply for a missing node, if the nearest valid listing above it lacks the node or its ancestor.
///
/// A preload leaves no entries for missing nodes, and one node without an entry would fail a whole `read_many`.
fn find_missing(subtree: &WatchedSubtree, kind: ReadKind, request: &Request) -> Option<Hit> {
    let mut child = request.path.clone();
    loop {
        let parent = child.parent()?;
        let listing = ReadKind::Children.sources().iter().find_map(|source| {
            let entry = subtree.entries.get(&Key { path: parent.clone(), kind: *source })?;
            Hit::of(&entry, ReadKind::Children, request)
        });
        let Some(listing) = listing else {
            child = parent;
            continue;
        };
        // The only error of an entry is `NoNode`.
        if let Ok(Reply::Children(children, _)) = &listing.reply
            && children.names.binary_search_by(|name| name.as_str().cmp(child.name())).is_ok()
        {
            return None;
        }
        let reply = CachedValue::Absent.reply(kind, request)?;
        return Some(Hit { reply, is_reachable: false, ..listing });
    }
}

impl Fallback {
    fn start(self) -> Pending<Served> {
        let is_in_outage = self.is_in_outage();
        if is_in_outage && let Some(hits) = self.find() {
            return Pending::ready(Ok(Served::Memory(hits)));
        }
        let reply = (self.fetch)(&self.cache, self.request.clone());
        Pending::new(async move {
            let (hits, reply) = match self.wait(reply).await {
                Waited::Ended(result) => return result.map(Served::Servers),
                Waited::FellBack(hits, reply) => (hits, reply),
            };
            // In a known outage, there would be one more task for each read that a write has held back.
            if !is_in_outage {
                self.continue_in_background(reply);
            }
            Ok(Served::Memory(hits))
        })
    }

    fn is_in_outage(&self) -> bool {
        // An event shows that a silent cell is back, and the entries may not have its change yet.
        let is_down = |ticket: &Ticket| ticket.connectivity() != Connectivity::Connected;
        self.lookups.iter().any(|it| is_down(&it.ticket) && !it.ticket.has_recent_event(REPLY_WAIT))
    }

    fn has_recent_reply(&self) -> bool {
        self.lookups.iter().any(|it| it.ticket.has_replied_within(REPLY_WAIT))
    }

    /// Waits for `reply`, and looks into memory after each `REPLY_WAIT`, because a write may hold the read back.
    async fn wait(&self, mut reply: Pending<Reply>) -> Waited {
        // Reads that were started together and are awaited one by one must not wait a second each.
        let mut wait = if self.is_in_outage() { Duration::ZERO } else { REPLY_WAIT };
        let result = loop {
            tokio::select! {
                biased;
                result = &mut reply => break result,
                () = sleep(wait) => {}
            }
            // A large read, or a read behind a scan, takes long although its cell keeps replying.
            if !self.has_recent_reply()
                && let Some(hits) = self.find()
            {
                return Waited::FellBack(hits, reply);
            }
            wait = REPLY_WAIT;
        };
        if !has_replied(&result)
            && let Some(hits) = self.find()
        {
            return Waited::FellBack(hits, Pending::ready(result));
        }
        Waited::Ended(result)
    }

    /// Returns the entries of all nodes, if the read may fall back now.
    fn find(&self) -> Option<Vec<Hit>> {
        // No event reaches the child of a `fork`.
        check_not_forked().ok()?;
        let hits: Vec<Hit> =
            self.lookups.iter().map(|lookup| self.find_node(lookup)).collect::<Option<_>>()?;
        // This comes last, because an event may arrive between two lookups.
        self.lookups.iter().all(|lookup| lookup.ticket.is_current()).then_some(hits)
    }

    fn find_node(&self, Lookup { read, subtree, ticket }: &Lookup) -> Option<Hit> {
        let outage = match ticket.connectivity() {
            Connectivity::Connected => ticket.silence(self.called),
            Connectivity::Outage(outage) => outage,
            Connectivity::SessionEnded => return None,
        };
        if outage >= self.cache.options.max_stale
            || subtree.in_flight.holds_back(self.request.order.caller)
        {
            return None;
        }
        let kind = ReadKind::of(read);
        let request = self.request.subrequest(read.op(), read.path().clone());
        let hits = kind.sources().iter().filter_map(|source| {
            let entry = subtree.entries.get(&Key { path: read.path().clone(), kind: *source })?;
            Some(Hit { is_reachable: false, ..Hit::of(&entry, kind, &request)? })
        });
        // Valid entries can differ in what has no event, such as the version of the ACL.
        hits.min_by_key(|hit| hit.age).or_else(|| find_missing(subtree, kind, &request))
    }

    /// Marks the cell as silent unless it has just replied, and lets `reply` refresh the entries.
    fn continue_in_background(self, reply: Pending<Reply>) {
        // One caller's short deadline must not make a healthy cell look silent to the others.
        let is_silent = !self.has_recent_reply();
        let Fallback { cache, request, fetch, lookups, called } = self;
        let Some(first) = lookups.first() else { return };
        let path = first.read.path().clone();
        let marked = if is_silent { cache.subtrees.mark_silent(&path, called) } else { Vec::new() };
        let owner = cache.clone();
        owner.spawn(async move {
            // The caller's deadline may be shorter than a round trip.
            if !has_replied(&reply.await) {
                cache.fetch_again(request, &fetch).await;
            }
            let mut backoff = PROBE_BACKOFF;
            while marked.iter().any(|period| period.is_silent_since(called)) {
                // `send` notes the reply.
                let _ = cache.send(Request::new(Op::Exists(LeaveWatch::No), path.clone())).await;
                sleep(backoff.next_delay()).await;
            }
        });
    }
}

/// How the wait for a reply has ended.
enum Waited {
    Ended(Result<Reply>),
    /// With the reply, which is still pending or has failed.
    FellBack(Vec<Hit>, Pending<Reply>),
}
