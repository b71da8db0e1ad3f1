//! The first step of `ShardLock::acquire`: creates this worker's node in the group that accepts members.
//!
//! A "Node.js worker" uses the Node.js package `shard-lock`.
//!
//! One transaction creates this worker's node and checks the group's data version, so no worker gets into a
//! published group. If there is no group, the same transaction creates it, by name: of many workers one creates
//! it, and the others join. The group gets the number that the server would give to a sequential node, because
//! Node.js workers create their groups that way ([`GroupsView::next`]).
//!
//! A member that joins between a leader's read and its publication would be in no list. Leaders of this crate
//! notice that themselves (see `member.rs`), so a join only checks the version, and any number of workers can
//! join at once. The publication of a Node.js leader depends on the data version alone, so a join under it
//! raises the version: then the leader reads again. That wakes all Node.js members, and concurrent joins
//! conflict. So it is done for Node.js leaders only.

use std::time::Duration;

use super::groups::{self, GroupCleanup, GroupsView, ShardGroup};
use super::member::GroupMember;
use super::sequence_numbers::NODE;
use super::{OP, ShardLock};
use crate::conn::engine::owned_node::{Created, OwnedNode};
use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt, Pending};
use crate::model::{
    CreateOptions, DEFAULT_TIMEOUT, Error, ErrorKind, Mode, Moment, Multi, Result, Session,
    Version, ZkPath,
};
use crate::recipes::common::{
    Json, Owner, WaitLimit, Waiter, directory, node_names, wait_for_session,
};
use crate::runtime::background::{BACKGROUND, or_pending, sleep};
use crate::runtime::backoff;
use crate::tree::ancestors::is_shared;

/// How often to try again after conflicts.
const MAX_JOIN_ATTEMPTS: u32 = 100;
/// How long the connection may take to delete the node of a failed request.
const NODE_DELETION_GRACE: Duration = Duration::from_secs(1);

/// The group to join, and the steps before the creation of this worker's node.
struct JoinPlan {
    group: ZkPath,
    steps: Multi,
    /// Whether an older range was held at that moment.
    older_range_held: bool,
}

/// A request for this worker's node. Dropped before the reply, it deletes the node, and then the group if that
/// is empty.
struct PendingJoin {
    conn: ScopedConn,
    session: Session,
    group: ZkPath,
    requested: Option<Pending<Created>>,
}

impl PendingJoin {
    /// Waits until this worker's node exists. To be called once.
    async fn created(&mut self) -> Result<Created> {
        let created = or_pending(self.requested.as_mut()).await;
        self.requested = None;
        created
    }
}

impl Drop for PendingJoin {
    fn drop(&mut self) {
        let Some(requested) = self.requested.take() else { return };
        let session = self.session.clone();
        let cleanup = GroupCleanup { conn: self.conn.clone(), group: self.group.clone() };
        // Without a background thread, the connection deletes the node.
        let _ = BACKGROUND.spawn(async move {
            tokio::select! {
                biased;
                created = requested => if created.is_err() {
                    // If there is a node, the connection deletes it.
                    sleep(NODE_DELETION_GRACE).await;
                },
                // A request that is not sent yet is withdrawn.
                () = session.disconnected() => {}
            }
            drop(cleanup);
        });
    }
}

impl ShardLock {
    /// Creates this worker's node in a group that awaits members.
    pub(super) async fn join(&self, limit: &WaitLimit) -> Result<GroupMember<'_>> {
        let base = &limit.path;
        let retry_until = Moment::after(DEFAULT_TIMEOUT);
        let mut tried_count = None;
        for attempt in 0..MAX_JOIN_ATTEMPTS {
            backoff::after_conflicts(attempt, Duration::MAX).await;
            // The session may have ended in an earlier attempt.
            let session = wait_for_session(&self.conn, limit).await?;
            if session.is_keeper() {
                return Err(limit.error(ErrorKind::Unsupported).with_detail(
                    "shard locks need sequence counters, which ClickHouse Keeper does not show; \
                     use ZooKeeper",
                ));
            }
            let conn = self.conn.clone().with_session(&session);
            let joined = async {
                let plan = self.plan_join(&conn, base, &mut tried_count).await?;
                let mut joining = self.send_join(&conn, &session, &plan);
                match Waiter::new(&conn, &session, limit, joining.created()).await {
                    Ok(waiter) => GroupMember::new(self, waiter, plan.older_range_held).await,
                    Err(err)
                        if err.kind() == ErrorKind::NodeExists
                            && err.index() == Some(plan.steps.len()) =>
                    {
                        Err(Error::new(OP, &plan.group, ErrorKind::NodeExists).with_detail(
                            "the next member's sequence number is taken by a node that was not \
                             created as sequential; delete that node",
                        ))
                    }
                    Err(err) => Err(err),
                }
            };
            let err = match joined.await {
                Ok(member) => return Ok(member),
                Err(err) => err,
            };
            match err.kind() {
                // This is the error from above about a taken sequence number, which a retry cannot fix.
                ErrorKind::NodeExists if err.op() == OP => return Err(err),
                // The group was published, deleted, or created by another worker.
                ErrorKind::BadVersion | ErrorKind::NodeExists => {}
                ErrorKind::NoNode => self.check_parent(&conn, base).await?,
                ErrorKind::SessionExpired if attempt == 0 => {}
                // The connection deletes the node, if there is one. The next node has another id.
                _ if err.may_have_applied() && !retry_until.is_past() => {}
                _ => return Err(err),
            }
        }
        Err(limit.error(ErrorKind::Contended).with_detail("other workers keep changing the groups"))
    }

    /// Chooses the group to join, and the steps that the join depends on.
    async fn plan_join(
        &self,
        conn: &ScopedConn,
        base: &ZkPath,
        tried_count: &mut Option<i32>,
    ) -> Result<JoinPlan> {
        let options = |mode: Mode| CreateOptions::from(mode).with_acl(self.acl.clone());
        let Some(mut view) = GroupsView::of(conn, base, None).await? else {
            let group = groups::first(base);
            let steps = Multi::new().create(base, "", options(Mode::Persistent)).create(
                &group,
                "",
                options(Mode::Persistent),
            );
            return Ok(JoinPlan { group, steps, older_range_held: false });
        };
        view.delete_unused(conn).await;
        let older_range_held = view.held_group().is_some();
        let Some(group) = view.open_group() else {
            let (group, steps) = view.next(base, options(Mode::Persistent), tried_count);
            // Each publication raises the path's version. So this check keeps the join from recreating a group that was
            // created, published and deleted since the read.
            let steps = steps.check(base, Version::Exact(view.base.version));
            return Ok(JoinPlan { group, steps, older_range_held });
        };
        let at = Version::Exact(group.stat.version);
        let steps = if is_led_by_nodejs_worker(conn, group).await? {
            Multi::new().set(&group.path, "", at)
        } else {
            Multi::new().check(&group.path, at)
        };
        Ok(JoinPlan { group: group.path.clone(), steps, older_range_held })
    }

    /// Requests this worker's node.
    fn send_join(&self, conn: &ScopedConn, session: &Session, plan: &JoinPlan) -> PendingJoin {
        let id = node_names::random_id();
        let options = CreateOptions::from(Mode::EphemeralSequential)
            .with_acl(self.acl.clone())
            .with_id(id.as_str());
        let data = Owner::here(&id).to_json();
        let steps = plan.steps.clone().create(plan.group.child(NODE), data, &options);
        let owner = conn.clone();
        let group = plan.group.clone();
        let requested = OwnedNode::create_last(conn, session, steps).and_then(|mut created| {
            created.0.set_cleanup(GroupCleanup { conn: owner, group });
            Ok(created)
        });
        let conn = conn.clone();
        let session = session.clone();
        let group = plan.group.clone();
        PendingJoin { conn, session, group, requested: Some(requested) }
    }

    /// Returns an error if the path cannot be created. Of all parents, it creates only the root of a new cell.
    async fn check_parent(&self, conn: &dyn Conn, base: &ZkPath) -> Result<()> {
        let Some(parent) = base.parent() else { return Ok(()) };
        if conn.exists(&parent).await?.is_some() {
            return Ok(());
        }
        if is_shared(&parent) {
            return directory::make(conn, &parent, "", &self.acl, Mode::Persistent).await;
        }
        Err(Error::new(OP, base, ErrorKind::NoNode)
            .with_detail(format!("its parent must exist; create {parent}")))
    }
}

/// Whether the leader of the group is a Node.js worker: its node has no data, while workers of this crate write
/// an `Owner`.
async fn is_led_by_nodejs_worker(conn: &dyn Conn, group: &ShardGroup) -> Result<bool> {
    let Some((first, _)) = group.nodes.members.first() else { return Ok(false) };
    let leader = conn.exists(group.path.child(first)).await?;
    Ok(leader.is_some_and(|stat| stat.data_length == 0))
}
