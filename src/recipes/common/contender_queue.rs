//! `ContenderQueue`: the queue of sequential nodes on which `Lock`, `RwLock` and `Election` are built.
//!
//! Each contender has a numbered node, and the lowest number is first.
//!
//! ```text
//!   create own node
//!         ▼
//!   list; a semaphore? ─── no ───▶ next_step ───▶ TakeTurn: other names? ─▶ lease ─▶ guard
//!         │ yes                     ▲  │   │
//!         ▼                    list │  ▼   └────▶ Missing, Refuse, GiveUp: an error
//!      an error                    WaitFor        the nearest contender ahead
//! ```
//!
//! `ContenderQueue` has the settings, and decides about each listing without I/O. A `Place` has all that is
//! valid for only one node.
//!
//! A wake-up is only a hint to list again. This client's node carries a random id, so a lost reply does not
//! lead to a second node. The node is ephemeral, and is also deleted however the wait ends ([`OwnedNode`]).
//!
//! The *names* of a contender are the [`Layout`] of its node's name. A *rival* is a candidate of the same election that
//! queues in another directory, whatever its name. *zk2topo* is the topology server of Vitess.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join};
use parking_lot::Mutex;

use super::blocking_call::WaitLimit;
use super::directory;
use super::guard::Guard;
use super::json::Json;
use super::layout::Layout;
use super::name_choice::NameChoice;
use super::node_kind::{NodeKind, shard_lock_refusal};
use super::node_names::{self, ContenderName, LockRole, QueuePosition, queue_position};
use super::owner::Owner;
use super::permits::find_semaphore;
use super::read_nodes::if_readable;
use super::record::GrantRecord;
use super::retry::retry_after_expiry;
use super::sequence_reset::{is_ordered, should_reset_early, try_reset, used_up, wait_for_numbers};
use super::token::Token;
use super::unknown::{self, Older, UnknownContender};
use super::waiter::{Waiter, Woken, wait_for_session};
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt, Pending};
use crate::model::{
    Acl, BindingPin, Children, CreateOptions, DEFAULT_TIMEOUT, Error, ErrorKind, Lease, LeaveWatch,
    Mode, Moment, Node, Op, Reply, Request, Result, Session, Stat, Version, ZkPath, if_exists,
};
use crate::runtime::background::BACKGROUND;
use crate::runtime::backoff;

/// How often to try to create this client's node, for example while other clients delete the directory.
const MAX_CREATE_ATTEMPTS: u32 = 10;

/// The name of the directory of a lock in zk2topo.
const TOPO_LOCKS: &str = "locks";

/// The directory of a lock, and the settings with which this client queues in it.
#[derive(Clone, Debug)]
pub(crate) struct ContenderQueue {
    pub(crate) conn: ScopedConn,
    pub(crate) dir: Result<ZkPath>,
    pub(crate) names: NameChoice,
    /// For an election: the directory of the candidates in the other layout, which do not see this queue.
    pub(crate) rival_dir: Option<ZkPath>,
    /// For an election: the node that the first contender reads and then writes.
    pub(crate) leader: Option<ZkPath>,
    pub(crate) role: LockRole,
    pub(crate) acl: Vec<Acl>,
    /// Replaces the `Owner` as the data of this client's node. Not used with Vitess's names, which have no
    /// id.
    pub(crate) info: Option<String>,
    /// The session of the previous attempt, cached to save a request.
    pub(crate) session: Arc<Mutex<Option<Session>>>,
}

impl ContenderQueue {
    /// The queue in `dir`, with an open ACL.
    pub(crate) fn new(
        conn: ScopedConn,
        dir: Result<ZkPath>,
        names: Layout,
        role: LockRole,
    ) -> Self {
        ContenderQueue {
            conn,
            dir,
            names: NameChoice::new(Layout::Native, names),
            rival_dir: None,
            leader: None,
            role,
            acl: Vec::new(),
            info: None,
            session: Arc::default(),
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
        if !limit.may_wait && self.is_taken(limit).await? {
            return Err(limit.set_timeout_error(limit.error(ErrorKind::Timeout)));
        }
        retry_after_expiry(limit, || self.enter_and_wait(limit)).await
    }

    /// Whether the names alone show that a new contender would have to wait. Costs one read.
    async fn is_taken(&self, limit: &WaitLimit) -> Result<bool> {
        // No cache may serve this read, because a stale holder would prevent the attempt.
        let list = Request::new(Op::Children(LeaveWatch::No), limit.path.clone());
        let listed = self.conn.call(list.pinned(&BindingPin::default())).await;
        let Some(Reply::Children(children, _)) = if_exists(listed)? else {
            return Ok(false);
        };
        let mut others = children.names.iter().filter_map(|name| ContenderName::parse(name));
        if let Some(why) = self.names.refusal(others.clone(), self.role) {
            return Err(limit.error(ErrorKind::BadArguments).with_detail(why));
        }
        Ok(others.any(|other| self.role.waits_for(&other)))
    }

    /// Enters the queue, and waits until this client's node is first.
    async fn enter_and_wait(&self, limit: &WaitLimit) -> Result<(Guard, Option<LeaderRead>)> {
        let (waiter, listing, turn_reads) = self.enter(limit).await?;
        Place { queue: self, waiter, early_lease: EarlyLease::default(), turn_reads }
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

    /// Decides what the contender with the node `own` does after it has listed `children`.
    fn next_step(&self, limit: &WaitLimit, own: &str, children: &[String]) -> NextAction {
        let contenders = children.iter().filter_map(|name| ContenderName::of_contender(name));
        let refusal =
            shard_lock_refusal(children).or_else(|| self.names.refusal(contenders, self.role));
        let step = match (queue_position(children, own, self.role), refusal) {
            (QueuePosition::Missing, _) => return NextAction::Missing,
            // Being first is worth nothing while others cannot see the node.
            (_, Some(why)) => return NextAction::Refuse(why),
            (QueuePosition::First, None) => NextAction::TakeTurn,
            (QueuePosition::Behind(..), None) if !limit.may_wait => NextAction::GiveUp,
            (QueuePosition::Behind(nearest, ahead), None) => NextAction::WaitFor { nearest, ahead },
        };
        self.names.warn_if_mixed(&limit.path, children);
        step
    }

    /// Describes a rival, and what to do about it. Costs one listing, unless that was `sent` already, and the stats of any
    /// numbered children.
    async fn find_rival(
        &self,
        conn: &dyn Conn,
        sent: Option<Pending<Children>>,
    ) -> Result<Option<String>> {
        let Some(dir) = &self.rival_dir else { return Ok(None) };
        let listing = sent.unwrap_or_else(|| conn.children(dir).start());
        let Some(Children { mut names, .. }) = if_readable(listing.await)? else {
            return Ok(None);
        };
        if let Some(why) = shard_lock_refusal(&names) {
            return Ok(Some(why));
        }
        names.retain(|name| {
            NodeKind::of_name(name) == Some(NodeKind::Contender) || NodeKind::may_block_lock(name)
        });
        let rivals = unknown::ephemeral_children(conn, dir, &names).await?;
        let rivals =
            rivals.iter().map(|one| (&one.path, ContenderName::of_contender(one.path.name())));
        // The advice for unknown names would not be safe beside a known one.
        let Some((path, name)) = rivals.min_by_key(|(_, name)| name.is_none()) else {
            return Ok(None);
        };
        let remedy = match name {
            _ if self.names.layout != Layout::Vitess => "choose the vitess layout".into(),
            // No election has these names directly below its path.
            Some(name) if name.names == Layout::Vitess || name.role != LockRole::Lock => {
                "it has the name of a lock's node, so choose another path".into()
            }
            Some(name) => format!("choose the {} layout", name.names),
            None => {
                "choose the curator layout if its client waits for all numbered nodes, or else \
                     another path"
                    .into()
            }
        };
        Ok(Some(format!("{path} is in another queue, so there could be two leaders; {remedy}")))
    }

    /// Refuses if there is a rival. Waiting for it would not help, because the next rival does not wait for `waiter`.
    async fn refuse_rivals(
        &self,
        waiter: &mut Waiter,
        mut sent: Option<Pending<Children>>,
    ) -> Result<()> {
        loop {
            match self.find_rival(&waiter.conn, sent.take()).await {
                Ok(None) => return Ok(()),
                Ok(Some(why)) => return Err(refuse(waiter, why).await),
                Err(err) => waiter.pause_after(err).await?,
            }
        }
    }

    /// Fails if there is a rival, for a reader that would otherwise report an election without candidates.
    pub(crate) async fn check_no_rivals(&self) -> Result<()> {
        const OP: &str = "contenders";
        let rival = self.find_rival(&self.conn, None).await.map_err(|err| err.with_op(OP))?;
        let Some((dir, why)) = self.rival_dir.as_ref().zip(rival) else { return Ok(()) };
        Err(Error::new(OP, dir, ErrorKind::BadArguments).with_detail(why))
    }

    /// Leaves the queue, and returns a `Timeout` error with the reason for the wait, if there is one.
    pub(crate) async fn leave(&self, mut waiter: Waiter) -> Error {
        waiter.delete_node().await;
        waiter.limit.timeout_error()
    }

    /// Creates this client's node, and lists the directory in the same round trip.
    async fn enter(&self, limit: &WaitLimit) -> Result<(Waiter, Result<Children>, TurnReads)> {
        let stem = |id: &str| {
            // `with_layout` accepts only names that have this role.
            node_names::stem(self.names.layout, self.role, id)
                .ok_or_else(|| limit.error(ErrorKind::BadArguments))
        };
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
            let data = match &self.info {
                Some(info) if self.names.layout.has_id() => info.clone().into_bytes(),
                _ => Owner::here(&id).to_json(),
            };
            let make_dir = OptionFuture::from(is_dir_missing.then(|| self.create_dir(&conn, dir)));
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
                            // The directory still works if this fails.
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

    /// Creates the directory. It is persistent where clients of another system rely on that.
    async fn create_dir(&self, conn: &dyn Conn, dir: &ZkPath) -> Result<()> {
        let mode = match self.names.layout {
            Layout::Kazoo => Mode::Persistent,
            _ => Mode::Container,
        };
        directory::make(conn, dir, "", &self.acl, mode).await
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

/// Deletes a directory when dropped, if it is empty and its data was never set.
#[derive(Debug)]
struct DirectoryRemoval {
    conn: ScopedConn,
    dir: ZkPath,
}

impl Drop for DirectoryRemoval {
    fn drop(&mut self) {
        let deleted = self.conn.delete(&self.dir, Version::Exact(0)).start();
        // If the directory stays, the next contender to leave deletes it.
        let _ = BACKGROUND.spawn(async { _ = deleted.await });
    }
}

/// What a contender does after a listing.
#[derive(Debug, PartialEq, Eq)]
enum NextAction {
    /// It has no contender to wait for.
    TakeTurn,
    /// It waits for `nearest`, the last of the `ahead` contenders before it.
    WaitFor { nearest: String, ahead: usize },
    /// It would have to wait, and its caller does not allow that.
    GiveUp,
    /// It cannot share this directory, for this reason.
    Refuse(String),
    /// Its node is gone.
    Missing,
}

/// One node in the queue, from its creation until its grant. Dropping it deletes the node.
struct Place<'a> {
    queue: &'a ContenderQueue,
    waiter: Waiter,
    early_lease: EarlyLease,
    /// Those of the latest listing, if it had any.
    turn_reads: TurnReads,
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
            // Semaphores of other libraries ignore this node, so one can also arrive during the wait.
            if let Some(layout) = find_semaphore(&self.waiter, &children).await? {
                return Err(refuse(&mut self.waiter, semaphore_refusal(layout)).await);
            }
            if GrantRecord::is_held_beside(&self.waiter, &children).await? {
                let why = "a queue lock holds it, which has another order; choose another path";
                return Err(refuse(&mut self.waiter, why.into()).await);
            }
            let dir = &self.waiter.limit.path;
            let unknown = unknown::contenders_beside(&self.waiter, dir, &children.names).await?;
            let own = self.waiter.path.name();
            remove_non_contenders(&mut children.names, &unknown, own);
            match self.queue.next_step(&self.waiter.limit, own, &children.names) {
                NextAction::WaitFor { nearest, ahead } => {
                    children = self.wait_for(&nearest, ahead).await?
                }
                NextAction::TakeTurn => {
                    let TurnReads { rivals, leader } = std::mem::take(&mut self.turn_reads);
                    self.queue.refuse_rivals(&mut self.waiter, rivals).await?;
                    // The node is first among the known names, but an older node with another name may hold the lock.
                    match unknown::wait_for_older(&mut self.waiter, &unknown).await? {
                        Older::Absent => return Ok((self.take_turn().await?, leader)),
                        Older::InTheWay => return Err(self.queue.leave(self.waiter).await),
                        Older::Awaited => {}
                    }
                    self.early_lease.discard();
                    let listing = self.waiter.conn.children(&self.waiter.limit.path).await;
                    children = self.until_listed(listing).await?;
                }
                NextAction::GiveUp => return Err(self.queue.leave(self.waiter).await),
                NextAction::Refuse(why) => return Err(refuse(&mut self.waiter, why).await),
                NextAction::Missing => return Err(self.missing().await),
            }
        }
    }

    /// Arranges to delete a directory of zk2topo after this node, unless its `stat` shows data or a changed ACL.
    fn remove_topo_directory_later(&mut self, stat: &Stat) {
        let waiter = &mut self.waiter;
        let dir = &waiter.limit.path;
        let is_topo = self.queue.names.layout == Layout::VitessTopo;
        if is_topo && dir.name() == TOPO_LOCKS && stat.data_length == 0 && stat.aversion == 0 {
            let removal = DirectoryRemoval {
                conn: ScopedConn::for_cleanup(waiter.conn.clone()),
                dir: dir.clone(),
            };
            waiter.own_node.set_cleanup(removal);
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
    async fn wait_for(&mut self, nearest: &str, ahead: usize) -> Result<Children> {
        self.early_lease.discard();
        self.turn_reads = TurnReads::default();
        self.waiter.watch().await;
        let waiter = &self.waiter;
        let dir = &waiter.limit.path;
        let what = format!("{ahead} ahead, the next of them {nearest}");
        let woken = waiter.until_deleted(&dir.child(nearest), &what).await?;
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
        let Place { queue, mut waiter, early_lease, .. } = self;
        let lease = match early_lease.into_valid() {
            Some(lease) => lease,
            None => waiter.lease().await?,
        };
        let token = Token::of(&waiter.session, queue.role.mode(), waiter.stat.czxid);
        Ok(waiter.into_guard(lease, token))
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

/// Removes the `names` that might have been contenders, but are neither `unknown` contenders nor the node `own`.
fn remove_non_contenders(names: &mut Vec<String>, unknown: &[UnknownContender], own: &str) {
    let proven: HashSet<&str> = unknown.iter().map(|one| one.path.name()).collect();
    names.retain(|name| name == own || !NodeKind::may_block_lock(name) || proven.contains(&**name));
}

/// Explains why a lock cannot use the path of a semaphore with this `layout`.
fn semaphore_refusal(layout: Layout) -> String {
    let which = match layout {
        Layout::Native => "",
        Layout::Curator => " of Curator, such as InterProcessSemaphoreMutex",
        _ => " of Kazoo",
    };
    format!("it is a semaphore{which}; take one of its permits, or choose another path")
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

    fn name(names: Layout, sequence: u32) -> String {
        let stem = node_names::stem(names, LockRole::Lock, &node_names::random_id_for(names));
        format!("{}{sequence:010}", stem.unwrap())
    }

    fn vitess(sequence: u32) -> String {
        name(Layout::Vitess, sequence)
    }

    fn no_limit() -> WaitLimit {
        WaitLimit::none("acquire", ZkPath::root())
    }

    /// Returns the step of the contender with the number 5.
    fn step(limit: &WaitLimit, children: &[String]) -> NextAction {
        let conn = ScopedConn::for_recipe(MemoryConn::new());
        let queue = ContenderQueue::new(conn, Ok(ZkPath::root()), Layout::Vitess, LockRole::Lock);
        queue.next_step(limit, &vitess(5), children)
    }

    #[test]
    fn a_contender_waits_for_its_neighbour_if_it_may_wait() {
        let mut limit = no_limit();
        let children = [3, 5, 1, 7].map(vitess);
        assert_eq!(step(&limit, &children), NextAction::WaitFor { nearest: vitess(3), ahead: 2 });
        limit.may_wait = false;
        assert_eq!(step(&limit, &children), NextAction::GiveUp);
        assert_eq!(step(&limit, &[5, 7].map(vitess)), NextAction::TakeTurn);
    }

    #[test]
    fn a_first_node_that_others_cannot_see_gets_no_turn() {
        let children = [vitess(5), name(Layout::Kazoo, 6)];
        assert!(matches!(step(&no_limit(), &children), NextAction::Refuse(_)));
    }

    #[test]
    fn a_removed_contender_is_reported_as_missing() {
        assert_eq!(step(&no_limit(), &[name(Layout::Kazoo, 6)]), NextAction::Missing);
    }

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
