//! Implements `DoubleBarrier::enter`. The parent module describes the protocol.
//!
//! An `Entrant` creates its member node and waits for the node `ready`, which starts the round. The entrant
//! that finds all parties present creates `ready`.

use std::time::Duration;

use super::exit::Inside;
use super::round::{
    MemberData, Ready, Round, RoundMember, deletion_count, max_members,
    may_have_missed_foreign_ready, members, read_ready,
};
use super::{DoubleBarrier, READY};
use crate::conn::engine::owned_node::OwnedNode;
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Children, CreateOptions, Error, ErrorKind, EventKind, Lease, Mode, Moment, Multi, Node, Result,
    Session, Stat, Version, ZkPath,
};
use crate::recipes::common::{
    Hint, Json, LockMode, Owner, Token, WaitLimit, Waiter, directory, foreign_data, node_names,
    recheck_interval, watched_read, with_long_timeout,
};
use crate::runtime::background::{or_pending, sleep};
use crate::runtime::backoff;

/// How often to try to create this party's node, for example while other clients delete the directory.
const MAX_CREATE_ATTEMPTS: u32 = 10;
/// How long to wait for the deletion of a node of this party's session.
const OWN_NODE_DELETION_TIMEOUT: Duration = Duration::from_secs(1);

/// One party's attempt to enter the barrier. It owns the party's node.
pub(super) struct Entrant<'a> {
    barrier: &'a DoubleBarrier,
    dir: &'a ZkPath,
    waiter: Waiter,
    /// The random id of this attempt.
    id: String,
    /// The directory as it was read first.
    first: Option<Children>,
    /// Whether all earlier members expect the same number of parties. That does not change.
    agreed: bool,
    /// Whether `ready` was created after this party's node.
    was_ready: bool,
    /// Whether the session may write the directory, as far as known.
    may_write: bool,
    /// Whether no event arrived for about a session timeout: the member that should create `ready` may be dead.
    is_overdue: bool,
    /// Whether the last `step_back` has an unknown outcome.
    may_have_stepped_back: bool,
}

/// The directory and `ready` at one moment.
struct EntryView {
    /// `None` if the node is missing. It has no `Ready` if its data is unreadable or another library's.
    ready: Option<(Stat, Option<Ready>)>,
    /// Reports the next change of `ready`.
    changed: Hint,
    children: Children,
}

/// The next step of an `Entrant` after it has read the barrier.
enum EntryStep {
    Inside(Round),
    /// This party deleted its node, because an earlier round is still in progress.
    SteppedBack,
    ReadAgain,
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
    pub(super) async fn new(
        barrier: &'a DoubleBarrier,
        own: &ZkPath,
        limit: &'a WaitLimit,
    ) -> Result<Self> {
        let id = node_names::random_id();
        let dir = &limit.path;
        let data = MemberData { owner: Owner::here(&id), parties: barrier.parties };
        let options =
            CreateOptions::from(Mode::Ephemeral).with_acl(barrier.acl.clone()).with_id(id.as_str());
        // All attempts use one session: other parties may have counted the node of an expired session.
        let session = barrier.conn.session(dir).await?;
        let conn = barrier.conn.clone().with_session(&session);
        let long_conn = with_long_timeout(&conn, &session);
        let mut has_awaited_deletion = false;
        let retry_until = Moment::after(session.timeout());
        for attempt in 0..MAX_CREATE_ATTEMPTS {
            backoff::after_conflicts(attempt, Duration::MAX).await;
            // The others can count this party as soon as its node exists.
            limit.note_write();
            let created = OwnedNode::create(&long_conn, &session, own, data.to_json(), &options);
            let err = match Waiter::new(&conn, &session, limit, created).await {
                Ok(mut waiter) => {
                    waiter.watch().await;
                    return Ok(Entrant {
                        barrier,
                        dir,
                        waiter,
                        id,
                        first: None,
                        agreed: false,
                        was_ready: false,
                        may_write: true,
                        is_overdue: false,
                        may_have_stepped_back: false,
                    });
                }
                Err(err) => err,
            };
            match err.kind() {
                ErrorKind::NoNode => {
                    directory::make(&conn, dir, "", &barrier.acl, Mode::Container).await?;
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
    pub(super) async fn enter(mut self) -> Result<Option<Inside>> {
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
            match self.read_and_decide().await {
                Ok(EntryStep::Inside(round)) => {
                    let lease = self.waiter.lease().await?;
                    return Ok(Some((round, lease)));
                }
                Ok(EntryStep::SteppedBack) => return Ok(None),
                Ok(EntryStep::ReadAgain | EntryStep::Wait) => {}
                Err(err) if err.has_no_reply() && !self.waiter.limit.may_wait => return Err(err),
                Err(err) => self.waiter.pause_after(err).await?,
            }
        }
    }

    async fn read_and_decide(&mut self) -> Result<EntryStep> {
        // If the new `ready` lists its members, they need not be read.
        if self.was_ready
            && let Some((stat, Some(ready))) =
                read_ready(&self.waiter.conn, self.dir, Stat::default()).await?
            && stat.czxid > self.waiter.stat.czxid
        {
            return self.enter_by_ready(&stat, &ready);
        }
        let view = self.view().await?;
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
    async fn view(&self) -> Result<EntryView> {
        let conn = &self.waiter.conn;
        // After this, a deletion of this party's node with a lost reply is applied, or never will be.
        let synced = self.may_have_stepped_back.then(|| conn.sync(self.dir).start());
        let stat = watched_read::exists(conn, self.dir.child(READY));
        let listed = conn.children(self.dir).start();
        if let Some(synced) = synced {
            synced.await?;
        }
        let (stat, changed) = stat.await?;
        // The list must not be older than the read of `ready`.
        let listed = match changed {
            Hint::Watch(_) => listed,
            Hint::Poll => conn.children(self.dir).start(),
        };
        let children = listed.await?;
        let ready = match stat {
            None => None,
            Some(stat) => read_ready(conn, self.dir, stat).await?,
        };
        Ok(EntryView { ready, changed, children })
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
            // This proves that `ready` is newer than this party's node, even if it is deleted again.
            Wakeup::Ready(Some(EventKind::Created)) => self.was_ready = true,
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
            // Without a deletion, no `ready` was created and deleted again: it was a late event from an earlier
            // round.
            None if self.was_ready
                && deletion_count(&view.children.stat)
                    != deletion_count(&self.first_listing(view).stat)
                && may_have_missed_foreign_ready(
                    own_czxid,
                    self.first_listing(view),
                    &view.children,
                ) =>
            {
                return self.enter_by_foreign_ready(view, None).await;
            }
            // A `ready` of this crate lists its members, and exists until the last of them has left.
            None => self.was_ready = false,
        }
        let own_parties = self.barrier.parties;
        if count < own_parties && (self.agreed || count == 1) {
            self.agreed = true;
            return Ok(EntryStep::Wait);
        }
        let dir = (count >= own_parties).then(|| self.waiter.conn.get(self.dir).start());
        let mut members = members(&self.waiter.conn, self.dir, &view.children.names).await?;
        // The earlier members decide the number of parties. One of them alone may not know yet that others
        // disagree.
        let before = members.iter().filter(|member| member.czxid < self.waiter.stat.czxid);
        for parties in before.filter_map(|member| member.parties) {
            if parties != own_parties {
                return Err(self.disagreement_error(parties));
            }
        }
        self.agreed = true;
        // A later member that disagrees will leave.
        members.retain(|member| member.parties.is_none_or(|parties| parties == own_parties));
        let Some(dir) = dir.filter(|_| members.len() >= own_parties) else {
            return Ok(EntryStep::Wait);
        };
        members.truncate(own_parties);
        self.check_admitted(&members)?;
        // `ready` is created by the last member to arrive, or by the first by name. If it is overdue, any
        // member creates it.
        let id = Some(&self.barrier.id);
        let is_last = members.last().map(|member| &member.name) == id;
        if !is_last && view.children.names.first() != id && !self.is_overdue {
            return Ok(EntryStep::Wait);
        }
        let dir = dir.await?;
        self.create_ready(&members, &dir).await
    }

    /// Handles a `ready` of an earlier round. Steps back if a member of that round exists. Otherwise a crash
    /// left `ready`, and this deletes it.
    async fn handle_old_ready(
        &mut self,
        ready: &Stat,
        ready_data: Option<&Ready>,
    ) -> Result<EntryStep> {
        // Each round writes the directory. Its version shows whether `ready` is left from the earlier
        // round.
        let dir = self.waiter.conn.get(self.dir).start();
        let stat = self.waiter.conn.exists(self.dir.child(READY)).start();
        let listed = self.waiter.conn.children(self.dir).start();
        let dir = dir.await?;
        if stat.await?.is_none_or(|stat| stat.czxid != ready.czxid) {
            return Ok(EntryStep::ReadAgain);
        }
        let names = listed.await?.names;
        let members = members(&self.waiter.conn, self.dir, &names).await?;
        if members.iter().any(|member| Ready::admits(ready_data, ready, member)) {
            return self.step_back(dir.stat.version).await;
        }
        let path = self.dir.child(READY);
        let stale = self.waiter.conn.get_opt(&path).await?;
        let Some(stale) = stale.filter(|node| node.stat.czxid == ready.czxid) else {
            return Ok(EntryStep::ReadAgain);
        };
        foreign_data::check_barrier::<Ready>(&path, &stale.data)?;
        let removal = Multi::new()
            .set(self.dir, dir.data, Version::Exact(dir.stat.version))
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
    async fn create_ready(&mut self, members: &[RoundMember], dir: &Node) -> Result<EntryStep> {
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
        if self.may_write {
            // The version protects writes of other clients.
            ops = ops.set(self.dir, &dir.data, Version::Exact(dir.stat.version));
        }
        match self.waiter.conn.multi(ops).await {
            Ok(_) => self.was_ready = true,
            Err(err) => match (err.kind(), err.index()) {
                // Another member was faster.
                (ErrorKind::NodeExists, _) => self.was_ready = true,
                // A member has left, or another client wrote the directory.
                (ErrorKind::NoNode | ErrorKind::BadVersion, _) => {}
                // The directory is not writable, so the next attempt leaves out the `set`.
                (ErrorKind::NoAuth, Some(index)) if index > members.len() => self.may_write = false,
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
