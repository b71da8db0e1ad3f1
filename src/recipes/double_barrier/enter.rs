//! Implements `DoubleBarrier::enter`. The parent module describes the protocol.
//!
//! An `Entrant` creates its member node and waits for the node `ready`, which starts the round. The entrant
//! that finds all parties present creates `ready`.
//!
//! An entrant reads the barrier again and again. What it does depends on `ready`:
//!
//! | `ready` | the entrant |
//! |---|---|
//! | is missing | waits, or creates it if all parties are present |
//! | is newer than its node | enters, unless the round has no place for it |
//! | is older, and a member of that round exists | *steps back*: deletes its node, and starts again after that round |
//! | is older, and its members are gone | deletes it, because it is stale |
//!
//! A *foreign* `ready` has no readable list of members, usually because a client of another library has created it.

use std::time::Duration;

use futures::future::{OptionFuture, join};

use super::DoubleBarrier;
use super::exit::Inside;
use super::round::{
    MemberData, READY, Ready, Round, RoundMember, deletion_count, max_members,
    may_have_missed_foreign_ready, members, read_ready, wait_for_round_end,
};
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Children, CreateOptions, DirectoryKind, Error, ErrorKind, EventKind, Lease, Mode, Moment,
    Multi, Node, Result, Session, Stat, Version, ZkPath,
};
use crate::recipes::common::layouts::node_names;
use crate::recipes::common::topo_paths::check_not_topo_lock;
use crate::recipes::common::{
    Hint, Json, LockMode, Owner, Token, Wait, WaitLimit, Waiter, directory, foreign_data,
    if_readable, recheck_interval, session_for_writes, watched_read, with_long_timeout,
};
use crate::runtime::background::{or_pending, sleep};
use crate::runtime::backoff;

/// The operation name in error messages.
pub(super) const OP: &str = "enter";

/// How often to try to create this party's node, for example while other clients delete the directory.
const MAX_CREATE_ATTEMPTS: u32 = 10;
/// How long to wait for the deletion of a node of this party's session.
const OWN_NODE_DELETION_TIMEOUT: Duration = Duration::from_secs(1);

impl DoubleBarrier {
    /// Enters, and waits until all parties have entered. Use [`Wait`] to set a timeout.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
    /// use zkcells::recipes::DoubleBarrier;
    /// use zkcells::{ConnExt, MemoryConn};
    /// let conn = MemoryConn::new();
    /// let inside = DoubleBarrier::new(conn.clone(), "/app/step", "only", 1).enter().await?;
    /// assert!(inside.is_valid());
    /// inside.exit().await?;
    /// assert!(conn.exists("/app/step").await?.is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - `NodeExists` if another party has this id. If that node belongs to the same session and is being deleted, the
    ///   call first waits for up to a second.
    /// - `Disagreement` if other parties expect a different number of parties, or too many have arrived.
    /// - `BadArguments` for zero parties, or for an id that is empty, `ready` or not a valid node name.
    /// - `Revoked` if another client deletes this party's node.
    /// - `SessionExpired`, and errors from creating the node. Once the node exists, unreachable servers do not end the
    ///   wait.
    ///
    /// After `SessionExpired` or `OutcomeUnknown`, the other parties may have counted this party and passed. A call is
    /// never counted in more than one round.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future deletes this party's node in the background. It may already have been counted: to
    /// the others, the party then entered and left immediately.
    pub fn enter<'a>(&self) -> Wait<'a, Inside> {
        let this = self.clone();
        Wait::new(OP, &self.dir, async move |limit| {
            let own = this.own_path(&limit)?;
            limit.wait_for_servers(&this.conn).await;
            check_not_topo_lock(&this.conn, &limit.path).await?;
            loop {
                if let Some(inside) = Entrant::new(&this, &own, &limit).await?.enter().await? {
                    return Ok(inside);
                }
                limit.set_wait_reason("an earlier round is still in progress");
                wait_for_round_end(&this.conn, &limit).await?;
            }
        })
    }

    /// The path of this party's node, if the arguments are valid.
    fn own_path(&self, limit: &WaitLimit) -> Result<ZkPath> {
        let refused = |why: String| Err(limit.error(ErrorKind::BadArguments).with_detail(why));
        if self.parties == 0 {
            return refused("expected at least one party".into());
        }
        let id = &self.id;
        if id.is_empty() || id == READY || id.contains('/') {
            return refused(format!("the id {id:?} cannot be the name of a member"));
        }
        ZkPath::new(limit.path.child(id).as_str())
    }
}

/// One party's attempt to enter the barrier. It owns the party's node.
///
/// | flag | becomes `true` | becomes `false` |
/// |---|---|---|
/// | `has_agreed` | in `decide` | never |
/// | `expects_ready` | in `create_ready`, or when `wait` gets the event `Created` | when `decide` finds no `ready` |
/// | `may_write_dir` | at the start | when `create_ready` is denied that write |
/// | `is_overdue` | when `wait` times out | never |
/// | `may_have_stepped_back` | when `step_back` loses its reply | when a listing still has this party's node |
struct Entrant<'a> {
    barrier: &'a DoubleBarrier,
    dir: &'a ZkPath,
    waiter: Waiter,
    /// The random id of this attempt.
    id: String,
    /// The reads that were sent with the create of this party's node, until the first step takes them.
    early_view: Option<EntryRead>,
    /// The directory as it was read first.
    first: Option<Children>,
    /// Whether all earlier members expect the same number of parties. That does not change.
    has_agreed: bool,
    /// Whether a reply or an event has reported a new `ready`. It is only a hint, because an event can be left over
    /// from an earlier round.
    expects_ready: bool,
    /// Whether the session may write the directory, as far as known.
    may_write_dir: bool,
    /// Whether no event arrived for about a session timeout: the member that should create `ready` may be dead.
    is_overdue: bool,
    /// Whether the last `step_back` has an unknown outcome.
    may_have_stepped_back: bool,
}

/// The directory and `ready` at one moment.
struct EntryView {
    /// The stat and the data of `ready`. It is `None` if that node is missing, and `Some((_, None))` if it is foreign.
    ready: Option<(Stat, Option<Ready>)>,
    /// Reports the next change of `ready`.
    changed: Hint,
    children: Children,
}

/// The result of [`EntryView::read`].
enum EntryRead {
    Complete(Box<EntryView>),
    /// The server has denied the stat of `ready`, with this error.
    HiddenReady(Error),
}

impl EntryView {
    /// Reads `dir` and its `ready`. The requests are queued before this returns.
    fn read<'a>(
        conn: &'a dyn Conn,
        dir: &'a ZkPath,
    ) -> impl Future<Output = Result<EntryRead>> + Send {
        let stat = watched_read::exists(conn, dir.child(READY));
        let listed = conn.children(dir).start();
        async move {
            let (stat, changed) = match stat.await {
                Err(err) if err.kind() == ErrorKind::NoAuth => {
                    return Ok(EntryRead::HiddenReady(err));
                }
                found => found?,
            };
            // The list must not be older than the read of `ready`.
            let listed = match changed {
                Hint::Watch(_) => listed,
                Hint::Poll => conn.children(dir).start(),
            };
            let children = listed.await?;
            let ready = match stat {
                None => None,
                Some(stat) => read_ready(conn, dir, stat).await?,
            };
            Ok(EntryRead::Complete(Box::new(EntryView { ready, changed, children })))
        }
    }
}

/// The next step of an `Entrant` after it has read the barrier.
enum EntryStep {
    Inside(Round),
    /// This party deleted its node, because an earlier round is still in progress.
    SteppedBack,
    ReadAgain,
    /// Wait for a change, and then read again.
    Wait,
}

/// What has ended the wait of an `Entrant`.
enum Wakeup {
    /// The node `ready` may have changed.
    Ready(Option<EventKind>),
    /// The list of members may have changed.
    Members,
    Timer,
}

impl<'a> Entrant<'a> {
    async fn new(barrier: &'a DoubleBarrier, own: &ZkPath, limit: &'a WaitLimit) -> Result<Self> {
        let id = node_names::random_id();
        let dir = &limit.path;
        let data = MemberData { owner: Owner::here(&id), parties: barrier.parties };
        let options =
            CreateOptions::from(Mode::Ephemeral).with_acl(barrier.acl.clone()).with_id(id.as_str());
        // All attempts use one session: other parties may have counted the node of an expired session.
        let session = session_for_writes(&barrier.conn, dir).await?;
        let conn = barrier.conn.clone().with_session(&session);
        let long_conn = with_long_timeout(&conn, &session);
        let mut has_awaited_deletion = false;
        let mut is_dir_missing = false;
        let retry_until = Moment::after(session.timeout());
        for attempt in 0..MAX_CREATE_ATTEMPTS {
            backoff::after_conflicts(attempt, Duration::MAX).await;
            // The others can count this party as soon as its node exists.
            limit.note_write();
            let kind = DirectoryKind::Barrier { ready: READY };
            let make_dir = || directory::make_temporary(&conn, dir, &barrier.acl, kind);
            let make_dir = OptionFuture::from(is_dir_missing.then(make_dir));
            let arrive = async {
                let created =
                    OwnedNode::create(&long_conn, &session, own, data.to_json(), &options);
                let view = EntryView::read(&conn, dir);
                (Waiter::new(&conn, &session, limit, created).await, view)
            };
            // The directory's create is sent first, so the node's create can share its round trip.
            let (made, (waiter, view)) = join(make_dir, arrive).await;
            let err = match waiter {
                Ok(mut waiter) => {
                    waiter.watch().await;
                    return Ok(Entrant {
                        barrier,
                        dir,
                        waiter,
                        id,
                        // The create can outlast an outage in which these reads have failed.
                        early_view: view
                            .await
                            .ok()
                            .filter(|it| matches!(it, EntryRead::Complete(_))),
                        first: None,
                        has_agreed: false,
                        expects_ready: false,
                        may_write_dir: true,
                        is_overdue: false,
                        may_have_stepped_back: false,
                    });
                }
                Err(err) => err,
            };
            match err.kind() {
                ErrorKind::NoNode => {
                    made.transpose()?;
                    is_dir_missing = true;
                }
                // Before the deadline of the create, this means that the node is absent or the session over.
                // After it, the connection deletes a node that others may have counted.
                ErrorKind::OutcomeUnknown if !retry_until.is_past() => {}
                ErrorKind::NodeExists => {
                    // It may belong to an earlier attempt of this process that was dropped.
                    if has_awaited_deletion || !is_deleted_soon(&conn, &session, own).await? {
                        let node = conn.get(own).await;
                        let owner = node.ok().and_then(|node| Owner::parse(&node.data));
                        return Err(match owner {
                            Some(owner) => err.with_detail(format!("it belongs to {owner}")),
                            None => err,
                        });
                    }
                    has_awaited_deletion = true;
                }
                _ => return Err(err),
            }
        }
        Err(limit
            .error(ErrorKind::Contended)
            .with_detail("other clients keep deleting the directory"))
    }

    /// Waits until `ready` counts this party's node. `None` if an earlier round is in progress; then this
    /// party's node is deleted.
    async fn enter(mut self) -> Result<Option<Inside>> {
        match self.wait_for_round().await {
            Ok(Some((round, lease))) => {
                let Waiter { session, stat, .. } = &self.waiter;
                let token =
                    Token::of(session, LockMode::Shared, round.ready_czxid.unwrap_or(stat.czxid));
                let guard = self.waiter.into_guard(lease, token);
                Ok(Some(Inside::new(guard, self.barrier.clone(), round)))
            }
            Ok(None) => Ok(None),
            Err(err) if err.kind() == ErrorKind::Revoked => {
                self.waiter.own_node.confirm_gone();
                // The node's deletion can be reported before the session's expiry.
                let err = self.waiter.why_missing().await;
                let stepped_back = self.may_have_stepped_back && err.kind() == ErrorKind::Revoked;
                if stepped_back { Ok(None) } else { Err(err) }
            }
            Err(err) => Err(err),
        }
    }

    /// Reads until this party's node belongs to a round, then acquires a lease on it.
    async fn wait_for_round(&mut self) -> Result<Option<(Round, Lease)>> {
        loop {
            match self.take_step().await {
                Ok(EntryStep::Inside(round)) => {
                    let lease = self.waiter.lease().await?;
                    return Ok(Some((round, lease)));
                }
                Ok(EntryStep::SteppedBack) => return Ok(None),
                Ok(EntryStep::ReadAgain | EntryStep::Wait) => {}
                Err(err) => self.waiter.pause_after(err).await?,
            }
        }
    }

    /// Reads the barrier once, and acts on it. Returns the step that it has taken, so after `Wait` the wait is over.
    async fn take_step(&mut self) -> Result<EntryStep> {
        // If the new `ready` lists its members, they need not be read.
        if self.expects_ready
            && let Some((stat, ready)) = self.read_new_ready().await?
        {
            return self.enter_by_ready(&stat, &ready);
        }
        let view = match self.view().await? {
            EntryRead::Complete(view) => *view,
            EntryRead::HiddenReady(err) => {
                return self.waiter.pause_for_hidden_node(err).await.map(|()| EntryStep::ReadAgain);
            }
        };
        if !view.children.names.contains(&self.barrier.id) {
            return Err(self.waiter.error(ErrorKind::Revoked));
        }
        self.may_have_stepped_back = false;
        self.first.get_or_insert_with(|| view.children.clone());
        let next = self.decide(&view).await?;
        if let EntryStep::Wait = next {
            self.wait(view).await?;
        }
        Ok(next)
    }

    /// Returns `ready`, if it lists its members and is newer than this party's node.
    async fn read_new_ready(&self) -> Result<Option<(Stat, Ready)>> {
        // `read_ready` returns this stat only for an unreadable `ready`, which has no list.
        let unused_stat = Stat::default();
        let found = read_ready(&self.waiter.conn, self.dir, unused_stat).await?;
        let found = found.filter(|(stat, _)| stat.czxid > self.waiter.stat.czxid);
        Ok(found.and_then(|(stat, ready)| Some((stat, ready?))))
    }

    /// Deletes this party's node if the earlier round is still in progress at this `version` of the
    /// directory. At a later version, the node may already count for the next round.
    async fn step_back(&mut self, version: i32) -> Result<EntryStep> {
        let removal = Multi::new()
            .check(self.dir, Version::Exact(version))
            .check(self.dir.child(READY), Version::Any)
            .delete(&self.waiter.path, Version::Any);
        let Err(err) = self.waiter.conn.multi(removal).await else {
            self.waiter.own_node.disown();
            return Ok(EntryStep::SteppedBack);
        };
        match err.kind() {
            ErrorKind::BadVersion | ErrorKind::NoNode => {}
            ErrorKind::OutcomeUnknown => self.may_have_stepped_back = true,
            _ => return Err(err),
        }
        Ok(EntryStep::ReadAgain)
    }

    /// Reads the directory and `ready`.
    async fn view(&mut self) -> Result<EntryRead> {
        if let Some(view) = self.early_view.take() {
            return Ok(view);
        }
        let conn = &self.waiter.conn;
        // After this, a deletion of this party's node with a lost reply is applied, or never will be.
        let synced = self.may_have_stepped_back.then(|| conn.sync(self.dir).start());
        let view = EntryView::read(conn, self.dir);
        if let Some(synced) = synced {
            synced.await?;
        }
        view.await
    }

    /// Waits until something may have changed.
    async fn wait(&mut self, EntryView { changed, children, .. }: EntryView) -> Result<()> {
        let Waiter { conn, session, limit, .. } = &self.waiter;
        let count = children.names.iter().filter(|name| *name != READY).count();
        limit.set_wait_reason(format!("{count} of {} parties had arrived", self.barrier.parties));
        // One member reads after each change, in case the last to arrive dies before it creates `ready`.
        let watches_children = children.names.first() == Some(&self.barrier.id);
        let watched = watches_children.then(|| watched_read::children(conn, self.dir.clone()));
        let children_changed = async {
            // If the list has changed already, or the read failed, the caller reads again at once.
            if let Ok((now, changed)) = or_pending(watched).await
                && !now.stat.has_other_children_than(&children.stat)
            {
                changed.due().await;
            }
        };
        let wakeup = tokio::select! {
            biased;
            err = self.waiter.lost() => return Err(err),
            event = changed.due() => Wakeup::Ready(event),
            () = children_changed => Wakeup::Members,
            () = sleep(recheck_interval(session)) => Wakeup::Timer,
        };
        match wakeup {
            // The event is remembered, because another library may delete `ready` before the next read.
            Wakeup::Ready(Some(EventKind::Created)) => self.expects_ready = true,
            Wakeup::Ready(_) | Wakeup::Members => {}
            Wakeup::Timer => self.is_overdue = true,
        }
        Ok(())
    }

    /// Returns what to do next, and creates `ready` if all members are there.
    async fn decide(&mut self, view: &EntryView) -> Result<EntryStep> {
        let count = view.children.names.iter().filter(|name| *name != READY).count();
        let own_czxid = self.waiter.stat.czxid;
        match &view.ready {
            Some((stat, ready)) if stat.czxid < own_czxid => {
                return self.handle_old_ready(stat, ready.as_ref()).await;
            }
            Some((stat, Some(ready))) => return self.enter_by_ready(stat, ready),
            Some((stat, None)) => return self.enter_by_foreign_ready(view, Some(stat)).await,
            None if self.has_missed_foreign_ready(view) => {
                return self.enter_by_foreign_ready(view, None).await;
            }
            // No round has admitted this party, because a `ready` of this crate stays until all its members have left.
            None => self.expects_ready = false,
        }
        let own_parties = self.barrier.parties;
        let may_be_complete = count >= own_parties;
        // While parties are missing, the members are read only to find a disagreement. A party that is alone has none.
        if !may_be_complete && (self.has_agreed || count == 1) {
            self.has_agreed = true;
            return Ok(EntryStep::Wait);
        }
        // `create_ready` needs the data of the directory, which is read in the same round trip as the members.
        let dir_read = may_be_complete.then(|| self.waiter.conn.get(self.dir).start());
        let mut members = members(&self.waiter.conn, self.dir, &view.children.names).await?;
        // The earlier members decide the number of parties. One of them alone may not know yet that others
        // disagree.
        let before = members.iter().filter(|member| member.czxid < self.waiter.stat.czxid);
        for parties in before.filter_map(|member| member.parties) {
            if parties != own_parties {
                return Err(self.disagreement_error(parties));
            }
        }
        self.has_agreed = true;
        // A later member that disagrees will leave.
        members.retain(|member| member.parties.is_none_or(|parties| parties == own_parties));
        let is_complete = members.len() >= own_parties;
        let Some(dir_read) = dir_read.filter(|_| is_complete) else {
            return Ok(EntryStep::Wait);
        };
        members.truncate(own_parties);
        self.check_admitted(&members)?;
        // `ready` is created by the last member to arrive, or by the first by name. If it is overdue, any
        // member creates it.
        let id = Some(&self.barrier.id);
        let is_last = members.last().map(|member| &member.name) == id;
        let is_first_by_name = view.children.names.first() == id;
        if !is_last && !is_first_by_name && !self.is_overdue {
            return Ok(EntryStep::Wait);
        }
        let dir_node = dir_read.await?;
        self.create_ready(&members, &dir_node).await
    }

    /// Whether another library has created `ready` after this party's node, and has deleted it before `view` was read.
    fn has_missed_foreign_ready(&self, view: &EntryView) -> bool {
        let first = self.first_listing(view);
        let now = &view.children;
        // If no child was deleted, `ready` cannot have come and gone, so its event was from an earlier round.
        let was_child_deleted = deletion_count(&now.stat) != deletion_count(&first.stat);
        self.expects_ready
            && was_child_deleted
            && may_have_missed_foreign_ready(self.waiter.stat.czxid, first, now)
    }

    /// Handles a `ready` of an earlier round. Steps back if a member of that round exists. Otherwise a crash
    /// left `ready`, and this deletes it.
    async fn handle_old_ready(
        &mut self,
        ready: &Stat,
        ready_data: Option<&Ready>,
    ) -> Result<EntryStep> {
        // Each round raises the directory's version. It is read before `ready` is checked again, so that a write at
        // this version fails if another round has begun since.
        let dir_read = self.waiter.conn.get(self.dir).start();
        let stat = self.waiter.conn.exists(self.dir.child(READY)).start();
        let listed = self.waiter.conn.children(self.dir).start();
        let dir_node = dir_read.await?;
        if if_readable(stat.await)?.flatten().is_none_or(|stat| stat.czxid != ready.czxid) {
            return Ok(EntryStep::ReadAgain);
        }
        let names = listed.await?.names;
        let members = members(&self.waiter.conn, self.dir, &names).await?;
        if members.iter().any(|member| Ready::admits(ready_data, ready, member)) {
            return self.step_back(dir_node.stat.version).await;
        }
        let path = self.dir.child(READY);
        let stale = self.waiter.conn.get_opt(&path).await?;
        let Some(stale) = stale.filter(|node| node.stat.czxid == ready.czxid) else {
            return Ok(EntryStep::ReadAgain);
        };
        foreign_data::check_barrier::<Ready>(&path, &stale.data)?;
        let removal = Multi::new()
            .set(self.dir, dir_node.data, Version::Exact(dir_node.stat.version))
            .delete(path, Version::Exact(stale.stat.version));
        match self.waiter.conn.multi(removal).await {
            Err(err)
                if !matches!(
                    err.kind(),
                    ErrorKind::BadVersion | ErrorKind::NoNode | ErrorKind::OutcomeUnknown
                ) =>
            {
                Err(err.with_detail("cannot delete the stale ready node of an earlier round"))
            }
            _ => Ok(EntryStep::ReadAgain),
        }
    }

    /// The directory as it was read first.
    fn first_listing<'v>(&'v self, view: &'v EntryView) -> &'v Children {
        self.first.as_ref().unwrap_or(&view.children)
    }

    fn enter_by_ready(&self, stat: &Stat, ready: &Ready) -> Result<EntryStep> {
        if ready.parties != self.barrier.parties {
            return Err(self.disagreement_error(ready.parties));
        }
        if !ready.members.contains(&self.barrier.id) {
            return Err(self.surplus_error());
        }
        Ok(EntryStep::Inside(Round {
            ready_czxid: Some(stat.czxid),
            members: Some(ready.members.clone()),
        }))
    }

    /// Handles a `ready` that another library created, which does not list its members.
    async fn enter_by_foreign_ready(
        &self,
        view: &EntryView,
        stat: Option<&Stat>,
    ) -> Result<EntryStep> {
        let max = max_members(self.first_listing(view), &view.children);
        if max < self.barrier.parties {
            return Err(self.disagreement_error(max));
        }
        if let Some(stat) = stat {
            let mut members = members(&self.waiter.conn, self.dir, &view.children.names).await?;
            members.retain(|member| member.czxid < stat.czxid);
            members.truncate(self.barrier.parties);
            self.check_admitted(&members)?;
        }
        Ok(EntryStep::Inside(Round { ready_czxid: stat.map(|stat| stat.czxid), members: None }))
    }

    /// Creates `ready` if all `members` exist.
    async fn create_ready(
        &mut self,
        members: &[RoundMember],
        dir_node: &Node,
    ) -> Result<EntryStep> {
        let ready = Ready {
            parties: self.barrier.parties,
            members: members.iter().map(|member| member.name.clone()).collect(),
            id: self.id.clone(),
        };
        let options = CreateOptions::from(Mode::Persistent)
            .with_acl(self.barrier.acl.clone())
            .with_id(ready.id.as_str());
        let mut ops = Multi::new();
        for member in members {
            ops = ops.check(self.dir.child(&member.name), Version::Any);
        }
        let mut ops = ops.create(self.dir.child(READY), ready.to_json(), options);
        if self.may_write_dir {
            // This only raises the version, for `handle_old_ready`. It is conditional, so that it never undoes another
            // client's write.
            ops = ops.set(self.dir, &dir_node.data, Version::Exact(dir_node.stat.version));
        }
        // Any `ready` that is newer than this party's node decides, so its read can share the round trip.
        let written = self.waiter.conn.multi(ops).start();
        let (written, new) = join(written, self.read_new_ready()).await;
        if let Ok(Some((stat, ready))) = new {
            return self.enter_by_ready(&stat, &ready);
        }
        match written {
            Ok(_) => self.expects_ready = true,
            Err(err) => match (err.kind(), err.index()) {
                // Another member was faster.
                (ErrorKind::NodeExists, _) => self.expects_ready = true,
                // A member has left, or another client wrote the directory.
                (ErrorKind::NoNode | ErrorKind::BadVersion, _) => {}
                // The directory is not writable, so the next attempt leaves out the `set`.
                (ErrorKind::NoAuth, Some(index)) if index > members.len() => {
                    self.may_write_dir = false
                }
                _ => return Err(err),
            },
        }
        Ok(EntryStep::ReadAgain)
    }

    fn check_admitted(&self, members: &[RoundMember]) -> Result<()> {
        if members.iter().any(|member| member.name == self.barrier.id) {
            Ok(())
        } else {
            Err(self.surplus_error())
        }
    }

    fn surplus_error(&self) -> Error {
        let why = format!("{} parties have already arrived", self.barrier.parties);
        self.waiter.limit.error(ErrorKind::Disagreement).with_detail(why)
    }

    fn disagreement_error(&self, theirs: usize) -> Error {
        let why = format!("expected {} parties, and others expect {theirs}", self.barrier.parties);
        self.waiter.limit.error(ErrorKind::Disagreement).with_detail(why)
    }
}

/// Waits for the deletion of `own`, if that node belongs to this party's session. Returns whether it is
/// deleted.
async fn is_deleted_soon(conn: &dyn Conn, session: &Session, own: &ZkPath) -> Result<bool> {
    match watched_read::exists(conn, own.clone()).await? {
        (None, _) => Ok(true),
        (Some(stat), gone) if session.owns(&stat) => tokio::select! {
            biased;
            _ = gone.due() => Ok(true),
            () = sleep(OWN_NODE_DELETION_TIMEOUT) => Ok(false),
        },
        (Some(_), _) => Ok(false),
    }
}
