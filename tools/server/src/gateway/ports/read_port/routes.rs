//! A client has exactly one route to each cell, the shared link or a dedicated session.
//!
//! The *shared link* is the gateway's anonymous session with the cell, whose cache serves many clients. A route starts
//! there. [`Route::install`] moves it to a [`DedicatedSession`], which serves only this client, and
//! [`Route::remove_session`] moves it back. Either kind *catches up* with a `sync` before its first use, so that the
//! client does not read older data than it has seen.

use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use tracing::{Level, info};
use zkcells::{CellName, Moment};
use zkcells_wire::server::watch_table::WatchLists;
use zkcells_wire::{ConnectResponse, Request};

use super::SOLE_WATCHER;
use super::client::Client;
use super::session::{DedicatedSession, Purpose, Stage};
use crate::gateway::cache::entries::WatchUsage;
use crate::gateway::cache::peer::SessionKind;
use crate::gateway::cache::position::{ClientPosition, RelativePosition, Tag, is_transaction};
use crate::gateway::ports::translation::Translation;
use crate::gateway::upstream::cell::{Subscription, Upstream};
use crate::mount::Mount;

/// The top nodes that libraries probe for. With the chroot `/zk`, they look like unknown cells.
const NOT_CELLS: [&str; 4] = ["zookeeper", "keeper", "zk", "zkcells"];

/// A reply of this size delays the events of other clients noticeably.
const LARGE_REPLY: usize = 64 << 10;

/// A client that causes this many bytes of large replies gets a dedicated session.
const MAX_LARGE_BYTES: usize = 1 << 20;

/// After this time without a large reply, the earlier ones are forgotten.
const LARGE_REPLY_MEMORY: Duration = Duration::from_secs(10);

/// How many watches on nodes that no other client reads are restored on a shared link. Each costs it a request, and
/// another one in each interval of `--acl-bound`.
const MAX_RESTORED_ALONE: usize = 1000;

/// The same for all watches on nodes that are not cached.
const MAX_RESTORED: usize = 4000;

/// How much a client reads from a cell.
///
/// | from | to | when |
/// |---|---|---|
/// | `Light` | `Bulk` | its [`Load`] passes a limit, or it queues many reads that bypass the cache |
/// | `Bulk` | `Crowded` | no dedicated session could be opened |
/// | any | `Light` | its dedicated session is removed |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    /// Little enough for the shared link.
    Light(Load),
    /// So much that it should have a dedicated session. The last `repeats` reads could have come from the cache.
    Bulk { repeats: usize },
    /// As much as `Bulk`, but it stays on the shared link, because the cell has no connection to spare.
    Crowded,
}

/// What a client has caused on the shared link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Load {
    large_bytes: usize,
    last_large: Option<Moment>,
    restored: usize,
    restored_alone: usize,
}

impl Reading {
    pub(super) const LIGHT: Reading =
        Reading::Light(Load { large_bytes: 0, last_large: None, restored: 0, restored_alone: 0 });
    pub(super) const BULK: Reading = Reading::Bulk { repeats: 0 };

    /// Notes that the shared link has carried a reply of this size for the client.
    pub(super) fn on_reply(&mut self, bytes: usize, now: Moment) {
        let (Reading::Light(load), LARGE_REPLY..) = (&mut *self, bytes) else { return };
        if load.last_large.replace(now).is_some_and(|last| last.plus(LARGE_REPLY_MEMORY) < now) {
            load.large_bytes = 0;
        }
        load.large_bytes += bytes;
        if load.large_bytes > MAX_LARGE_BYTES {
            *self = Reading::BULK;
        }
    }

    /// Notes a watch that the client restores on a node that is not cached.
    pub(super) fn on_restored_watch(&mut self, is_read_by_others: bool) {
        let Reading::Light(load) = self else { return };
        load.restored += 1;
        load.restored_alone += usize::from(!is_read_by_others);
        if load.restored > MAX_RESTORED || load.restored_alone > MAX_RESTORED_ALONE {
            *self = Reading::BULK;
        }
    }
}

/// What an outage of a cell has cost the client on this connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OutageImpact {
    None,
    /// A request has failed.
    Failed,
    /// No link could be opened. Further requests that need one fail at once.
    Refused,
    /// Watches are not set. The client must see nothing newer of the cell before it has set them again.
    WatchesLost,
}

/// How one client reaches one cell.
pub(super) struct Route {
    pub(super) translation: Translation,
    pub(super) session: Option<Box<DedicatedSession>>,
    /// Whether the shared link has caught up for this client.
    pub(super) is_entered: bool,
    /// Whether the client has sent a `sync` for this cell.
    pub(super) has_synced: bool,
    /// The sequence number of the shared link's reply to the client's last `sync`. The client uses only cache entries
    /// that were fetched after that reply.
    pub(super) synced: u64,
    /// Identifies the history of the cell, as of the last message that this connection has taken from the shared link.
    pub(super) tag: Option<Tag>,
    pub(super) reading: Reading,
    pub(super) impact: OutageImpact,
    /// When the client is disconnected if it has watches on the shared link, and that is still down.
    pub(super) watch_deadline: Option<Moment>,
    /// Identifies the client in the cache of the shared link.
    key: i64,
    _subscription: Subscription,
}

impl Route {
    pub(super) fn upstream(&self) -> &Arc<Upstream> {
        &self.translation.upstream
    }

    pub(super) fn mount(&self) -> &Mount {
        &self.translation.mount
    }

    /// Whether the route has a dedicated session, but nothing that the shared link could not take over: the client has
    /// no credentials and no watches there, and the cell does not enforce authentication.
    pub(super) fn could_share(&self, client: &Client) -> bool {
        let is_plain = |it: &DedicatedSession| it.stage == Stage::Open && !it.has_watches();
        self.session.as_deref().is_some_and(is_plain)
            && client.credentials.is_empty()
            && !self.upstream().is_enforcing()
    }

    /// Compares the position `seen` of a client with the cell, as the shared link has last seen it.
    pub(super) fn relative_position(
        &self,
        client: &Client,
        seen: ClientPosition,
    ) -> RelativePosition {
        match self.tag {
            Some(tag) if seen.tag == Some(tag) && client.is_tag_of_one_cell(tag) => {
                seen.relative_position(tag, self.upstream().shared.zxid())
            }
            _ => RelativePosition::Unknown,
        }
    }

    /// Sends a request with the client's paths on the dedicated session.
    pub(super) fn send(&mut self, mut request: Request, purpose: Purpose, now: Moment) {
        let paths = self.translation.outbound(&mut request);
        let Some(session) = &mut self.session else { return };
        session.last_used = now;
        session.send(request, paths, purpose, now);
    }

    /// Sets watches on the dedicated session. Watches that have missed a change after `since` fire.
    pub(super) fn set_watches(&mut self, lists: WatchLists, since: i64, now: Moment) {
        if let Some(session) = &mut self.session {
            for (list, path) in lists.iter() {
                session.watches.add(SOLE_WATCHER, path, list.kinds());
            }
        }
        for request in lists.into_requests(since) {
            self.send(request, Purpose::Watches, now);
        }
    }

    /// Moves the client, with its credentials and its watches, from the shared link to a new dedicated session.
    /// `greeting` is the server's reply to the handshake of that session.
    pub(super) fn install(&mut self, client: &Client, greeting: &ConnectResponse, now: Moment) {
        let upstream = self.upstream().clone();
        let (watches, zxid) = upstream.shared.detach(self.key);
        let id = greeting.session_id;
        let stage = match greeting.read_only {
            Some(true) => Stage::ReadOnly,
            _ if upstream.is_enforcing() => Stage::Unauthenticated,
            _ => Stage::Open,
        };
        // The watches have seen all events up to `zxid`, so the new server must have reached it. A zxid that is not a
        // transaction cannot be demanded, because followers never report it.
        let catch_up = if watches.is_empty() || !is_transaction(zxid) { 0 } else { zxid };
        let timeout = Duration::from_millis(greeting.timeout.unsigned_abs().into());
        self.session = Some(Box::new(DedicatedSession::new(stage, catch_up, timeout, now)));
        self.is_entered = true;
        *client.peer.kind.lock() = SessionKind::Dedicated;
        for auth in &client.credentials {
            self.send(auth.clone(), Purpose::Credentials, now);
        }
        let with_client_paths = watches
            .into_iter()
            .filter_map(|(alias, list, path)| Some((list, self.mount().to_client(alias, &path)?)));
        self.set_watches(with_client_paths.collect(), zxid, now);
        // The audit log of a cell has only the gateway's address and this id.
        let client = client.peer.address;
        zkcells::internal::telemetry::send(Level::INFO, move || {
            info!(target: "zkcells::gateway", cell = upstream.name(), session = %format_args!("{id:#x}"), %client, "dedicated session");
        });
    }

    /// Returns the client to the shared link, and the dedicated session to the caller.
    pub(super) fn remove_session(&mut self) -> Option<Box<DedicatedSession>> {
        let session = self.session.take()?;
        // The shared link may lag behind what the session has shown.
        self.is_entered = false;
        self.reading = Reading::LIGHT;
        Some(session)
    }

    pub(super) fn shared_watches(&self) -> WatchUsage {
        self.upstream().shared.with_cache(|cache| cache.watch_usage(self.key))
    }
}

/// Where a path is.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Place {
    /// In the cell of this route.
    Cell(usize),
    /// Outside all cells.
    Virtual,
    /// In a cell that this gateway does not know. Another one may.
    Unknown(CellName),
}

/// The routes of a client. The list only grows, so an index stays valid.
#[derive(Default)]
pub(super) struct Routes(Vec<Route>);

impl Index<usize> for Routes {
    type Output = Route;

    fn index(&self, index: usize) -> &Route {
        // Invariant: indexes come from this list.
        &self.0[index]
    }
}

impl IndexMut<usize> for Routes {
    fn index_mut(&mut self, index: usize) -> &mut Route {
        // Invariant: indexes come from this list.
        &mut self.0[index]
    }
}

impl Routes {
    pub(super) fn indexes(&self) -> std::ops::Range<usize> {
        0..self.0.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Route> {
        self.0.iter()
    }

    pub(super) fn session(&self, index: usize) -> Option<&DedicatedSession> {
        self.0.get(index)?.session.as_deref()
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = &DedicatedSession> {
        self.0.iter().filter_map(|route| route.session.as_deref())
    }

    /// Returns where `path` is, and adds a route if it is in a cell that the client has not used.
    pub(super) fn locate(&mut self, client: &Client, path: &str) -> Place {
        if let Some(index) = self.0.iter().position(|route| route.mount().split(path).is_some()) {
            return Place::Cell(index);
        }
        let named = || CellName::new(path.strip_prefix("/zk/")?.split('/').next()?).ok();
        let Some(name) = named() else { return Place::Virtual };
        match client.core.upstream(name.as_str()) {
            Some(upstream) => {
                let index = self.find_or_add(client, upstream);
                // A name can be valid, and still not be spelled as the cell is.
                if self[index].mount().split(path).is_some() {
                    Place::Cell(index)
                } else {
                    Place::Virtual
                }
            }
            None if NOT_CELLS.contains(&name.as_str()) => Place::Virtual,
            None => Place::Unknown(name),
        }
    }

    /// Returns the route to `upstream`, and adds it if necessary.
    fn find_or_add(&mut self, client: &Client, upstream: Arc<Upstream>) -> usize {
        if let Some(index) =
            self.0.iter().position(|route| route.upstream().name() == upstream.name())
        {
            return index;
        }
        let index = self.0.len();
        self.0.reserve_exact(1);
        self.0.push(Route {
            translation: Translation::new(upstream.clone(), upstream.in_tree.clone()),
            session: None,
            is_entered: false,
            has_synced: false,
            synced: 0,
            reading: Reading::LIGHT,
            impact: OutageImpact::None,
            watch_deadline: None,
            key: client.peer.key,
            _subscription: upstream.subscribe(&client.peer, index),
            // It is read after the subscription, so that no change of it is missed.
            tag: upstream.shared.status().tag,
        });
        index
    }

    /// Returns the watches on dedicated sessions.
    pub(super) fn own_watches(&self) -> WatchUsage {
        self.sessions().map(|session| WatchUsage::of(&session.watches, SOLE_WATCHER)).sum()
    }
}
