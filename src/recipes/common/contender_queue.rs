//! `ContenderQueue`: the queue of sequential nodes on which `Lock`, `RwLock` and `Election` are built.
//!
//! Each contender has a numbered node, and the lowest number is first.
//!
//! ```text
//!   create own node
//!         ▼
//!       list ───▶ recognize ───▶ judge ───▶ Hold: a lease, and then the guard
//!         ▲                      │   └────▶ Refuse, Missing: an error
//!         └────── WaitFor ◀──────┘
//! ```
//!
//! `ContenderQueue` has the settings, and a `Place` has all that is valid for only one node. The nodes of other libraries
//! and recipes are the business of [`recognize`], [`judge`] and `rivals`.
//!
//! A wake-up is only a hint to list again. This client's node carries a random id, so a lost reply does not
//! lead to a second node. The node is ephemeral, and is also deleted however the wait ends ([`OwnedNode`]).

use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join};
use parking_lot::Mutex;

use super::blocking_call::WaitLimit;
use super::directory;
use super::guard::Guard;
use super::json::Json;
use super::layouts::judge::{Listing, OwnNode, Verdict, judge};
use super::layouts::layout::Layout;
use super::layouts::name_choice::NameChoice;
use super::layouts::node_kind::{number_of, shard_lock_refusal};
use super::layouts::node_names::{self, ContenderName, LockRole};
use super::layouts::recognition::{needs_stat, recognize};
use super::layouts::rivals::find_rival;
use super::layouts::unknown::{self, UnknownContender};
use super::owner::Owner;
use super::read_nodes::if_readable;
use super::retry::retry_after_expiry;
use super::sequence_reset::{is_ordered, should_reset_early, try_reset, used_up, wait_for_numbers};
use super::token::Token;
use super::topo_directory::{self, TopoRemoval};
use super::topo_owner::TopoOwner;
use super::topo_paths::{
    check_not_below_topo_lock, check_not_topo_lock, root_of_named_lock, topo_lock_refusal,
};
use super::waiter::{Waiter, Woken, wait_for_session};
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt, Pending};
use crate::model::{
    Acl, Children, CreateOptions, DEFAULT_TIMEOUT, DirectoryKind, Error, ErrorKind, Lease,
    LeaveWatch, Mode, Moment, Node, Op, Reply, Request, Result, Session, Stat, ZkPath, if_exists,
};
use crate::runtime::backoff;

/// How often to try to create this client's node, for example while other clients delete the directory.
const MAX_CREATE_ATTEMPTS: u32 = 10;

/// The directory of a lock, and the settings with which this client queues in it.
#[derive(Clone, Debug)]
pub(crate) struct ContenderQueue {
    pub(crate) conn: ScopedConn,
    pub(crate) dir: Result<ZkPath>,
    pub(crate) names: NameChoice,
    /// For an election in `Layout::Vitess`: its path, where the contenders of all other layouts queue.
    pub(crate) rival_dir: Option<ZkPath>,
    /// For an election: the node that the first contender reads and then writes.
    pub(crate) leader: Option<ZkPath>,
    pub(crate) role: LockRole,
    pub(crate) acl: Vec<Acl>,
    /// Whether the parent of the recipe's path must exist, instead of being created.
    pub(crate) requires_parent: bool,
    /// What the user says about this client; see [`node_data`](Self::node_data).
    pub(crate) info: Option<String>,
    /// The session of the previous attempt, cached to save a request.
    pub(crate) session: Arc<Mutex<Option<Session>>>,
}

impl ContenderQueue {
    /// The queue in `dir`, with the default names and the connection's ACL.
    pub(crate) fn new(conn: ScopedConn, dir: Result<ZkPath>, role: LockRole) -> Self {
        ContenderQueue {
            conn,
            dir,
            names: NameChoice::new(Layout::Native),
            rival_dir: None,
            leader: None,
            role,
            acl: Vec::new(),
            requires_parent: false,
            info: None,
            session: Arc::default(),
        }
    }

    /// Returns the data of this client's node with `id`.
    ///
    /// An election publishes its info in its node `leader`, or else as other libraries do, in place of the owner.
    pub(crate) fn node_data(&self, id: &str) -> Vec<u8> {
        let layout = self.names.layout;
        match &self.info {
            _ if self.role != LockRole::Leader => {
                Owner { info: self.info.clone(), ..Owner::here(id) }.to_json()
            }
            Some(info) if layout != Layout::Native && layout.has_id() => info.clone().into_bytes(),
            _ => Owner::here(id).to_json(),
        }
    }

    /// Waits until this client's node is first, and returns its guard.
    pub(crate) async fn acquire(&self, limit: &WaitLimit) -> Result<Guard> {
        Ok(self.acquire_with_leader(limit).await?.0)
    }

    /// Like [`acquire`](Self::acquire). Also returns the read of `leader`, if it was sent when this client's node was first.
    pub(crate) async fn acquire_with_leader(
        &self,
        limit: &WaitLimit,
    ) -> Result<(Guard, Option<LeaderRead>)> {
        retry_after_expiry(limit, || self.check_path(limit)).await?;
        self.acquire_unchecked(limit).await
    }

    /// Like [`acquire`](Self::acquire), for the mutex of a semaphore, which checks its own path.
    pub(crate) async fn acquire_as_mutex(&self, limit: &WaitLimit) -> Result<Guard> {
        Ok(self.acquire_unchecked(limit).await?.0)
    }

    /// Fails if this recipe would miss a lock of today's Vitess, or break it.
    async fn check_path(&self, limit: &WaitLimit) -> Result<()> {
        let path = self.rival_dir.as_ref().unwrap_or(&limit.path);
        match (self.role, self.names.layout) {
            // The default name sorts before Vitess's numbers, so Vitess waits for it.
            (LockRole::Lock, Layout::Native) => check_not_below_topo_lock(&self.conn, path).await,
            (LockRole::Lock, Layout::VitessTopo) => match topo_lock_refusal(path) {
                Some(why) => Err(limit.error(ErrorKind::BadArguments).with_detail(why)),
                None => Ok(()),
            },
            _ => check_not_topo_lock(&self.conn, path).await,
        }
    }

    async fn acquire_unchecked(&self, limit: &WaitLimit) -> Result<(Guard, Option<LeaderRead>)> {
        if !limit.may_wait && self.is_taken(limit).await? {
            return Err(limit.set_timeout_error(limit.error(ErrorKind::Timeout)));
        }
        retry_after_expiry(limit, || self.enter_and_wait(limit)).await
    }

    /// Whether the names alone show that a new contender would have to wait. For a free lock, it costs one read.
    async fn is_taken(&self, limit: &WaitLimit) -> Result<bool> {
        loop {
            match self.predict_verdict(limit).await? {
                Verdict::WaitFor { .. } | Verdict::Refuse(_)
                    if limit.sync_once(&self.conn).await? => {}
                Verdict::Refuse(why) => {
                    return Err(limit.error(ErrorKind::BadArguments).with_detail(why));
                }
                verdict => return Ok(matches!(verdict, Verdict::WaitFor { .. })),
            }
        }
    }

    /// Lists the directory, and judges the names as a new contender would.
    async fn predict_verdict(&self, limit: &WaitLimit) -> Result<Verdict> {
        // No cache may serve this read, because a stale holder would prevent the attempt.
        let list = Request::new(Op::Children(LeaveWatch::No), limit.path.clone());
        let listed = self.conn.call(list.for_decision()).await;
        let Some(Reply::Children(children, _)) = if_exists(listed)? else {
            return Ok(Verdict::Hold);
        };
        let mut names = children.names;
        names.retain(|name| !needs_stat(name, self.names.layout, self.role));
        // A new node would have the highest number.
        let name = format!("{}{}", self.stem(limit, "new")?, i32::MAX);
        names.push(name.clone());
        let own =
            OwnNode { name: &name, czxid: i64::MAX, layout: self.names.layout, role: self.role };
        Ok(judge(own, &Listing { names, ..Listing::new(&limit.path) }))
    }

    /// Returns the name of a node with this `id`, without its number.
    fn stem(&self, limit: &WaitLimit, id: &str) -> Result<String> {
        // `with_layout` accepts only names that have this role.
        node_names::stem(self.names.layout, self.role, id)
            .ok_or_else(|| limit.error(ErrorKind::BadArguments))
    }

    /// Enters the queue, and waits until this client's node is first.
    async fn enter_and_wait(&self, limit: &WaitLimit) -> Result<(Guard, Option<LeaderRead>)> {
        let (waiter, listing, turn_reads) = self.enter(limit).await?;
        let early_lease = EarlyLease::default();
        Place { queue: self, waiter, early_lease, turn_reads, topo_removal: None }
            .wait_for_turn(listing)
            .await
    }

    /// Sends the reads that the first contender needs. A listing must have been sent just before.
    fn send_turn_reads(&self, conn: &dyn Conn) -> TurnReads {
        TurnReads {
            rivals: self.rival_dir.as_ref().map(|dir| conn.children(dir).start()),
            leader: self.leader.as_ref().map(|leader| conn.get_opt(leader).start()),
        }
    }

    /// Leaves the queue, and returns a `Timeout` error with the reason for the wait, if there is one.
    pub(crate) async fn leave(&self, mut waiter: Waiter) -> Error {
        waiter.delete_node().await;
        waiter.limit.timeout_error()
    }

    /// Creates this client's node, and lists the directory in the same round trip.
    async fn enter(&self, limit: &WaitLimit) -> Result<(Waiter, Result<Children>, TurnReads)> {
        let stem = |id: &str| self.stem(limit, id);
        self.enter_as(limit, stem, |conn| conn.children(&limit.path).start()).await
    }

    /// Creates this client's node, and sends `read` and any [`TurnReads`] in the same round trip. `stem` makes the
    /// node's name from its id.
    pub(crate) async fn enter_as<T: Send + 'static>(
        &self,
        limit: &WaitLimit,
        stem: impl Fn(&str) -> Result<String>,
        read: impl Fn(&ScopedConn) -> Pending<T>,
    ) -> Result<(Waiter, Result<T>, TurnReads)> {
        let dir = &limit.path;
        let retry_until = Moment::after(DEFAULT_TIMEOUT);
        let mut obstacle = limit
            .error(ErrorKind::Contended)
            .with_detail("other clients keep deleting the directory");
        let mut is_dir_missing = false;
        for attempt in 0..MAX_CREATE_ATTEMPTS {
            backoff::after_conflicts(attempt, Duration::MAX).await;
            let session = self.session(limit, attempt == 0).await?;
            // Each attempt has a new id, so the cleanup of an earlier one cannot delete this node.
            let id = node_names::random_id_for(self.names.layout);
            let options = CreateOptions::from(Mode::EphemeralSequential)
                .with_acl(self.acl.clone())
                .with_id(id.as_str());
            let stem = stem(&id)?;
            let conn = self.conn.clone().with_session(&session);
            let data = self.node_data(&id);
            let make_dir =
                OptionFuture::from(is_dir_missing.then(|| self.create_dir(&conn, &session, dir)));
            let enter = async {
                let created = OwnedNode::create(&conn, &session, &dir.child(&stem), data, &options);
                let listing = read(&conn);
                let turn_reads = self.send_turn_reads(&conn);
                (Waiter::new(&conn, &session, limit, created).await, listing, turn_reads)
            };
            // The directory's create is sent first, so the node's create can share its round trip.
            let (made, (waiter, listing, turn_reads)) = join(make_dir, enter).await;
            match waiter {
                Ok(mut waiter) => {
                    let sequence =
                        waiter.path.name().strip_prefix(&stem).and_then(node_names::sequence_of);
                    match sequence.filter(|sequence| is_ordered(*sequence)) {
                        // The directory is nearly out of sequence numbers, and nobody else uses it now.
                        Some(sequence)
                            if attempt == 0 && should_reset_early(&conn, dir, sequence).await =>
                        {
                            waiter.delete_node().await;
                            // If this fails, the next attempt takes the next number.
                            let _ = try_reset(&conn, dir, sequence.unsigned_abs() + 1).await;
                        }
                        Some(_) => return Ok((waiter, listing.await, turn_reads)),
                        // The directory's counter has overflowed, so this number gives the node no position.
                        None => {
                            waiter.delete_node().await;
                            wait_for_numbers(&conn, &session, limit).await?;
                            obstacle = used_up(dir, "the server assigns negative sequence numbers");
                        }
                    }
                }
                Err(err) if err.kind() == ErrorKind::NoNode => {
                    made.transpose()?;
                    is_dir_missing = true;
                    self.refuse_shard_lock(limit, turn_reads).await?;
                }
                // The cached session has ended; the next attempt opens another one.
                Err(err) if err.kind() == ErrorKind::SessionExpired && attempt == 0 => {}
                // The connection deletes the node, if there is one. The next node has another id.
                Err(err) if err.kind() == ErrorKind::OutcomeUnknown && !retry_until.is_past() => {}
                Err(err) if err.kind() == ErrorKind::NodeExists => {
                    wait_for_numbers(&conn, &session, limit).await?;
                    obstacle = used_up(dir, "an existing child has the next number");
                }
                // The name of a node that was not created would only hide the path.
                Err(err) if err.path().contains(&id) => return Err(err.at(dir)),
                Err(err) => return Err(err),
            }
        }
        Err(obstacle)
    }

    /// Returns the cached session if `use_cached` is set and that session is alive. Otherwise asks the
    /// connection.
    async fn session(&self, limit: &WaitLimit, use_cached: bool) -> Result<Session> {
        let cached = self.session.lock().clone();
        if let Some(session) = cached.filter(|session| use_cached && !session.state().is_over()) {
            return Ok(session);
        }
        let session = wait_for_session(&self.conn, limit).await?;
        *self.session.lock() = Some(session.clone());
        Ok(session)
    }

    /// Fails if a shard lock uses the path of this election. Its workers would refuse even an empty directory there.
    async fn refuse_shard_lock(&self, limit: &WaitLimit, reads: TurnReads) -> Result<()> {
        let Some((dir, listing)) = self.rival_dir.as_ref().zip(reads.rivals) else { return Ok(()) };
        let children = if_readable(listing.await)?;
        match children.and_then(|children| shard_lock_refusal(&children.names)) {
            Some(why) => Err(Error::new(limit.op, dir, ErrorKind::BadArguments).with_detail(why)),
            None => Ok(()),
        }
    }

    /// Creates the directory. It is removed after its last use, unless it has to stay.
    async fn create_dir(&self, conn: &ScopedConn, session: &Session, dir: &ZkPath) -> Result<()> {
        let stays = match self.names.layout {
            // Their clients do not create a deleted directory again.
            Layout::Kazoo => true,
            Layout::VitessTopo => self.role == LockRole::Leader,
            // The directory gets a persistent child.
            Layout::Native => matches!(self.role, LockRole::Leader | LockRole::Permits),
            _ => false,
        };
        if stays {
            self.make_dir(conn, dir).await
        } else if self.is_topo_lock() {
            match root_of_named_lock(dir).filter(|_| !self.requires_parent) {
                Some(root) => topo_directory::make_named(conn, &root, dir, &self.acl).await,
                None => topo_directory::make(conn, dir, &self.acl).await,
            }
        } else {
            let kind = match self.names.layout {
                Layout::Native => DirectoryKind::DefaultLock,
                layout if layout.has_id() => DirectoryKind::ForeignLock,
                _ => DirectoryKind::LockWithoutIds(session.clone()),
            };
            self.make_dir(&directory::with_temporary(conn, dir, kind), dir).await
        }
    }

    /// Creates `dir`, and those of its missing ancestors that the recipe may create.
    async fn make_dir(&self, conn: &dyn Conn, dir: &ZkPath) -> Result<()> {
        const ADVICE: &str = "it was deleted, or the path is wrong";
        if !self.requires_parent {
            return directory::make(conn, dir, "", &self.acl, Mode::Persistent).await;
        }
        let make =
            |path| directory::make_in_parent(conn, path, &self.acl, Mode::Persistent, ADVICE);
        let Some(election) = &self.rival_dir else { return make(dir).await };
        make(election).await?;
        // If the election's own node is missing again, the next attempt creates it.
        if_exists(make(dir).await).map(drop)
    }

    /// Whether this is a lock of today's Vitess.
    fn is_topo_lock(&self) -> bool {
        self.names.layout == Layout::VitessTopo && self.role == LockRole::Lock
    }
}

/// The read of an election's node `leader`.
pub(crate) type LeaderRead = Pending<Option<Node>>;

/// The reads of an election that were sent right behind a listing.
///
/// They count only if that listing shows the contender first. Otherwise a rival could have arrived during the wait.
#[derive(Default)]
pub(crate) struct TurnReads {
    rivals: Option<Pending<Children>>,
    leader: Option<LeaderRead>,
}

/// One node in the queue, from its creation until its grant. Dropping it deletes the node.
struct Place<'a> {
    queue: &'a ContenderQueue,
    waiter: Waiter,
    early_lease: EarlyLease,
    /// Those of the latest listing, if it had any.
    turn_reads: TurnReads,
    topo_removal: Option<Arc<TopoRemoval>>,
}

impl Place<'_> {
    /// Follows the queue, starting with the `listing` that was sent together with the create.
    async fn wait_for_turn(
        mut self,
        listing: Result<Children>,
    ) -> Result<(Guard, Option<LeaderRead>)> {
        let mut children = self.until_listed(listing).await?;
        self.remove_topo_directory_later(&children.stat);
        loop {
            let (verdict, first) = self.verdict(children).await?;
            children = match verdict {
                Verdict::Hold => {
                    self.refuse_rivals().await?;
                    let leader = self.turn_reads.leader.take();
                    return Ok((self.take_turn().await?, leader));
                }
                Verdict::WaitFor { .. } if !self.waiter.limit.may_wait => {
                    return Err(self.queue.leave(self.waiter).await);
                }
                Verdict::WaitFor { nearest, ahead } => {
                    self.wait_for(&nearest, ahead, first).await?
                }
                Verdict::WaitForUnknown(older) => self.wait_for_unknown(&older).await?,
                Verdict::Refuse(why) => return Err(refuse(&mut self.waiter, why).await),
                Verdict::Missing => return Err(self.missing().await),
            };
        }
    }

    /// Judges the listing `children`. Also returns the name of the first contender.
    async fn verdict(&self, children: Children) -> Result<(Verdict, Option<String>)> {
        let Place { queue, waiter, .. } = self;
        let own = OwnNode::of(waiter, queue.names.layout, queue.role);
        let listing = recognize(waiter, own, children).await?;
        let verdict = judge(own, &listing);
        if !matches!(verdict, Verdict::Refuse(_) | Verdict::Missing) {
            queue.names.warn_if_mixed(&waiter.limit.path, &listing.names);
        }
        let contenders =
            listing.names.into_iter().filter(|name| ContenderName::of_contender(name).is_some());
        Ok((verdict, contenders.min_by_key(|name| number_of(name))))
    }

    /// Refuses if there is a rival. Waiting for it would not help, because the next rival does not wait for this node.
    async fn refuse_rivals(&mut self) -> Result<()> {
        let Some(dir) = &self.queue.rival_dir else { return Ok(()) };
        loop {
            let sent = self.turn_reads.rivals.take();
            match find_rival(&self.waiter.conn, dir, sent).await {
                Ok(None) => return Ok(()),
                Ok(Some(why)) => return Err(refuse(&mut self.waiter, why).await),
                Err(err) => self.waiter.pause_after(err).await?,
            }
        }
    }

    /// Waits until `older` may be gone, and returns the next listing.
    async fn wait_for_unknown(&mut self, older: &UnknownContender) -> Result<Children> {
        self.refuse_rivals().await?;
        self.turn_reads = TurnReads::default();
        unknown::wait_for(&mut self.waiter, older).await?;
        self.early_lease.discard();
        let listing = self.waiter.conn.children(&self.waiter.limit.path).await;
        self.until_listed(listing).await
    }

    /// Arranges to delete a directory of zk2topo after this node, unless its `stat` shows data or a changed ACL.
    fn remove_topo_directory_later(&mut self, stat: &Stat) {
        let waiter = &mut self.waiter;
        if self.queue.is_topo_lock() && stat.data_length == 0 && stat.aversion == 0 {
            let removal = Arc::new(TopoRemoval::new(&waiter.conn, &waiter.limit.path));
            waiter.own_node.set_cleanup(removal.clone());
            self.topo_removal = Some(removal);
        }
    }

    /// Returns `listing`, or lists again after transient errors.
    async fn until_listed(&mut self, mut listing: Result<Children>) -> Result<Children> {
        loop {
            match listing {
                Ok(children) => return Ok(children),
                // The directory was deleted, and this client's node with it.
                Err(err) if err.kind() == ErrorKind::NoNode => return Err(self.missing().await),
                Err(err) => self.waiter.pause_after(err).await?,
            }
            self.turn_reads = TurnReads::default();
            listing = self.waiter.conn.children(&self.waiter.limit.path).await;
        }
    }

    /// Waits until `nearest` may be gone, and returns the next listing.
    ///
    /// Each waiter watches only its neighbour, so a release does not wake the whole queue.
    async fn wait_for(
        &mut self,
        nearest: &str,
        ahead: usize,
        first: Option<String>,
    ) -> Result<Children> {
        self.early_lease.discard();
        self.turn_reads = TurnReads::default();
        self.waiter.watch().await;
        let waiter = &self.waiter;
        let dir = &waiter.limit.path;
        // Only a timeout shows the holder, so other waits do not read it. The read shares the round trip of the watch.
        let first = first.filter(|_| waiter.limit.deadline.is_some());
        let holder = first.map(|name| waiter.conn.get(dir.child(&name)).start());
        let what = async {
            let holder =
                OptionFuture::from(holder).await.and_then(|node| describe_owner(&node.ok()?.data));
            // Only the nearest contender is watched, so the first may have changed since.
            let when = if ahead == 1 { "" } else { "last seen " };
            let holder = holder.map(|owner| format!("; {when}held by {owner}")).unwrap_or_default();
            format!("{ahead} ahead, the next of them {nearest}{holder}")
        };
        let woken = waiter.until_deleted(&dir.child(nearest), what).await?;
        // All requests are sent before any is awaited.
        let listing = waiter.conn.children(dir).start();
        let mut lease = None;
        if EarlyLease::is_worthwhile(ahead, woken) {
            self.turn_reads = self.queue.send_turn_reads(&waiter.conn);
            lease = Some(waiter.conn.lease_seen(&waiter.path, &waiter.stat).start());
        }
        let listing = listing.await;
        if let Some(lease) = lease {
            // After an error, `take_turn` asks again.
            self.early_lease = EarlyLease(lease.await.ok());
        }
        self.until_listed(listing).await
    }

    /// Turns the first place into a guard.
    async fn take_turn(self) -> Result<Guard> {
        let Place { queue, mut waiter, early_lease, topo_removal, .. } = self;
        let lease = match early_lease.into_valid() {
            Some(lease) => lease,
            None => waiter.lease().await?,
        };
        let token = Token::of(&waiter.session, queue.role.mode(), waiter.stat.czxid);
        Ok(waiter.into_guard(lease, token).with_topo_removal(topo_removal))
    }

    /// Records that the node is gone, and returns the reason.
    async fn missing(&mut self) -> Error {
        self.waiter.own_node.confirm_gone();
        self.waiter.why_missing().await
    }
}

/// A lease that was requested together with a listing. If the node is first, the handover saves a round trip.
#[derive(Default)]
struct EarlyLease(Option<Lease>);

impl EarlyLease {
    /// Whether the next listing probably shows the node as first. A lease can cost a write, so a recheck takes none.
    fn is_worthwhile(ahead: usize, woken: Woken) -> bool {
        ahead == 1 && woken == Woken::ByEvent
    }

    /// Stops the renewals, which a contender that must wait again does not need.
    fn discard(&mut self) {
        self.0 = None;
    }

    fn into_valid(self) -> Option<Lease> {
        self.0.filter(Lease::is_valid)
    }
}

/// Describes the contender whose node has `data`, if this crate or Vitess has written it.
fn describe_owner(data: &[u8]) -> Option<String> {
    match Owner::parse(data) {
        Some(owner) => Some(owner.to_string()),
        None => TopoOwner::parse(data).map(|owner| owner.to_string()),
    }
}

/// Leaves the queue, and returns a `BadArguments` error with the reason `why`.
async fn refuse(waiter: &mut Waiter, why: String) -> Error {
    waiter.delete_node().await;
    waiter.limit.error(ErrorKind::BadArguments).with_detail(why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::MemoryConn;

    #[test]
    fn only_a_woken_successor_takes_an_early_lease() {
        assert!(EarlyLease::is_worthwhile(1, Woken::ByEvent));
        assert!(!EarlyLease::is_worthwhile(2, Woken::ByEvent));
        assert!(!EarlyLease::is_worthwhile(1, Woken::ForRecheck));
    }

    #[tokio::test]
    async fn a_lost_early_lease_is_not_used() {
        let session = MemoryConn::new().session("/").await.unwrap();
        let (sender, lease) = Lease::channel(ZkPath::root(), session, None);
        assert!(EarlyLease(Some(lease.clone())).into_valid().is_some());
        drop(sender);
        assert!(EarlyLease(Some(lease)).into_valid().is_none());
    }
}
