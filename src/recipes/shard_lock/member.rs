//! The second step of `ShardLock::acquire`: a worker that has joined a group waits for its range.
//!
//! The member whose name sorts first is the leader: it publishes the member list, which assigns the ranges. The
//! other members wait for that list.
//!
//! ```text
//!              first by name, no older range is held: wait_time, then publish
//!   awaiting ─────────────────────────────────────────────────────────────────────▶ published
//!      ▲   first, older ranges held: watch one of their holders                         │
//!      ├── not first: watch the member before and the group's data        listed ──▶ granted
//!      └── first, others wait in a group before: join them            not listed ──▶ too late
//! ```
//!
//! # The leader
//!
//! The leader waits until all older ranges are released, waits `wait_time` for more members, and then publishes
//! the list.
//!
//! The publication is one transaction. It checks four things:
//!
//! - This worker's node exists.
//! - The lock's path still has the version at which no older range was held. Each publication raises that
//!   version.
//! - No member has joined since the members were read.
//! - The group is not published.
//!
//! So leaders of this crate publish strictly in turn, each after the previous generation is over, even if
//! servers lag.
//!
//! Joins are detected with the group's sequence counter, which deletions do not reduce. The transaction creates
//! a sequential node, and deletes it by the name that the group's stat predicts. After a join the prediction is
//! wrong, and the transaction fails. No client ever sees that node.

use std::time::Duration;

use bytes::Bytes;

use super::groups::{self, GroupNodes, GroupsView, ShardGroup};
use super::guard::ShardGuard;
use super::list;
use super::sequence_numbers;
use super::shard::Assignment;
use super::{OP, ShardLock};
use crate::conn::ConnExt;
use crate::model::{
    Children, Error, ErrorKind, Lease, Multi, MultiReply, Read, ReadReply, Result, Stat, Version,
    ZkPath,
};
use crate::recipes::common::sequence_reset::expect_creations;
use crate::recipes::common::{LockMode, Token, Waiter};
use crate::runtime::background::sleep;
use crate::runtime::backoff;

/// A worker that has its node in a group, but no range yet.
pub(super) struct GroupMember<'a> {
    lock: &'a ShardLock,
    waiter: Waiter,
    group: ZkPath,
    number: i32,
    /// Whether the last read of the other groups found no held range.
    older_ranges_ended: bool,
    /// Whether this leader has waited `wait_time` for other members.
    has_waited: bool,
    /// How often this leader's publication has failed because of a conflict.
    publish_conflicts: u32,
}

/// The next step of a `GroupMember` after it has read its group.
enum MemberStep {
    ReadAgain,
    /// An earlier group has waiting members, so this worker moves there.
    JoinEarlier,
    Published(Publication),
}

/// A published member list, which assigns the ranges.
struct Publication {
    /// The sequence numbers of the members, in the order of their ranges.
    members: Vec<i32>,
    /// The transaction that published the list.
    zxid: i64,
    /// Whether this member published it.
    is_own: bool,
}

/// The live members of this worker's group, as the leader reads them before it publishes.
struct MemberList {
    /// The stat of the group.
    stat: Stat,
    /// Their sequence numbers, in the order of the ranges.
    members: Vec<i32>,
}

/// What the leader has read of its own group.
enum OwnGroup {
    /// The wait for more members is still to come.
    NotRead,
    /// Another leader has published it, and that list counts.
    Published,
    Unpublished(MemberList),
}

/// How long to wait for the deletion of this worker's node before the next join.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

impl<'a> GroupMember<'a> {
    pub(super) async fn new(
        lock: &'a ShardLock,
        mut waiter: Waiter,
        older_range_held: bool,
    ) -> Result<Self> {
        let path = &waiter.path;
        let (Some(group), Some(number)) =
            (path.parent(), sequence_numbers::member_number(path.name()))
        else {
            let err = waiter.error(ErrorKind::Unexpected);
            return Err(err.with_detail("its sequence number cannot be stored in the member list"));
        };
        waiter.watch().await;
        Ok(GroupMember {
            lock,
            waiter,
            group,
            number,
            older_ranges_ended: !older_range_held,
            has_waited: false,
            publish_conflicts: 0,
        })
    }

    /// The path of the shard lock.
    fn base(&self) -> &ZkPath {
        &self.waiter.limit.path
    }

    /// Waits for this worker's range. `None` if this member has to join another group: the list does not
    /// contain it, another generation was published at the same time, or members wait in an earlier group.
    pub(super) async fn wait(mut self) -> Result<Option<ShardGuard>> {
        // The member with the first number leads without reading the group first.
        let mut is_first = self.number == 0;
        loop {
            let next = if std::mem::take(&mut is_first) {
                self.lead().await
            } else {
                self.read_and_wait().await
            };
            match next {
                Ok(MemberStep::Published(Publication { members, zxid, is_own })) => {
                    let index = members.iter().position(|number| *number == self.number);
                    if let Some(index) = index
                        && let Some(lease) = self.acquire_lease(is_own).await?
                    {
                        return Ok(Some(self.into_guard(lease, members, index, zxid)));
                    }
                    break;
                }
                Ok(MemberStep::JoinEarlier) => break,
                Ok(MemberStep::ReadAgain) => {}
                Err(err) => self.waiter.pause_after(err).await?,
            }
        }
        // If the deletion takes long, it continues in the background.
        tokio::select! {
            _ = self.waiter.own_node.delete() => {}
            () = sleep(LEAVE_TIMEOUT) => {}
        }
        Ok(None)
    }

    /// Reads the group, and then leads it or waits behind the preceding member.
    async fn read_and_wait(&mut self) -> Result<MemberStep> {
        let listed = self.waiter.conn.children(&self.group).await?;
        if listed.stat.data_length > 0 {
            return self.read_published().await;
        }
        let nodes = GroupNodes::of(&self.group, &listed.names)?;
        let own = nodes.members.iter().position(|(name, _)| name == self.waiter.path.name());
        match own {
            None => Err(self.waiter.why_missing().await),
            Some(0) => self.lead().await,
            Some(position) => {
                self.has_waited = false;
                let (predecessor, _) = &nodes.members[position - 1];
                let predecessor = self.group.child(predecessor);
                self.follow(&predecessor, position).await
            }
        }
    }

    async fn read_published(&self) -> Result<MemberStep> {
        let node = self.waiter.conn.get(&self.group).await?;
        Ok(match list::decode(&self.group, &node)? {
            Some(members) => {
                MemberStep::Published(Publication { members, zxid: node.stat.mzxid, is_own: false })
            }
            None => MemberStep::ReadAgain,
        })
    }

    /// Waits until the list is published or `predecessor` is deleted. So a deleted member wakes one waiter, and
    /// the publication wakes all of them.
    async fn follow(&self, predecessor: &ZkPath, ahead: usize) -> Result<MemberStep> {
        let group = self.group.name();
        let what = format!("{group} is not published yet, and {ahead} are ahead");
        self.waiter.limit.set_wait_reason(what);
        let group_read = self.waiter.conn.get_watch(&self.group).start();
        let predecessor_read = self.waiter.conn.exists_watch(predecessor).start();
        let (node, published) = group_read.await?;
        if list::decode(&self.group, &node)?.is_none() {
            let predecessor_left = async {
                match predecessor_read.await? {
                    (None, _) => {}
                    (Some(stat), _) if stat.ephemeral_owner == 0 => {
                        return Err(no_session_error(predecessor));
                    }
                    (Some(_), watch) => drop(watch.await),
                }
                Ok(())
            };
            let changed = async {
                tokio::select! {
                    left = predecessor_left => left,
                    _ = published => Ok(()),
                }
            };
            self.waiter.until(changed).await?;
        }
        self.read_published().await
    }

    /// Acquires a lease on this worker's node, then reads the other groups. Returns `None` if another group
    /// holds a range: a Node.js worker published concurrently, so this worker backs off.
    async fn acquire_lease(&mut self, published_here: bool) -> Result<Option<Lease>> {
        loop {
            let held = async {
                let lease = if published_here {
                    // The publication has just checked this worker's node.
                    self.waiter.lease().await?
                } else {
                    self.waiter.conn.lease(&self.waiter.path).await?
                };
                let view =
                    GroupsView::of(&self.waiter.conn, self.base(), Some(&self.group)).await?;
                Ok(view.as_ref().and_then(GroupsView::held_group).is_none().then_some(lease))
            };
            match held.await {
                // The check was committed too late to prove anything.
                Ok(Some(lease)) if !lease.is_valid() => {}
                Ok(lease) => return Ok(lease),
                Err(err) => self.waiter.pause_after(err).await?,
            }
        }
    }

    fn into_guard(self, lease: Lease, members: Vec<i32>, index: usize, zxid: i64) -> ShardGuard {
        let GroupMember { lock, waiter, group, .. } = self;
        let assignment = Assignment { base: waiter.limit.path.clone(), group, members, index };
        let token = Token::of(&waiter.session, LockMode::Exclusive, zxid);
        ShardGuard::new(waiter.into_guard(lease, token), assignment, lock.acl.clone())
    }
}

// The leader's part.
impl GroupMember<'_> {
    /// Waits until no older range is held, waits for more members, and publishes the list.
    async fn lead(&mut self) -> Result<MemberStep> {
        loop {
            if self.older_ranges_ended && !self.has_waited {
                let wait = self.lock.wait_time;
                if !wait.is_zero() {
                    let what = format!("the group leader waits {wait:?} for others to join");
                    self.waiter.limit.set_wait_reason(what);
                    self.waiter.pause(wait).await?;
                }
                self.has_waited = true;
            }
            // The groups and the members are read in one round trip. The publication depends on both reads, so
            // a change in between makes it fail.
            let view = GroupsView::of(&self.waiter.conn, self.base(), Some(&self.group));
            let (view, own_group) = tokio::try_join!(view, self.read_own_group())?;
            let Some(view) = view else { return Err(self.waiter.why_missing().await) };
            if let Some(held) = view.held_group() {
                self.older_ranges_ended = false;
                self.has_waited = false;
                self.wait_for_release(held).await?;
                return Ok(MemberStep::ReadAgain);
            }
            if view.has_waiters_before(&self.group) {
                return Ok(MemberStep::JoinEarlier);
            }
            match own_group {
                OwnGroup::Published => return self.read_published().await,
                OwnGroup::Unpublished(members) => return self.publish(&view, members).await,
                // No older range is held, so the wait for more members can begin.
                OwnGroup::NotRead => self.older_ranges_ended = true,
            }
        }
    }

    /// Reads the live members of this worker's group, once the wait for more members is over.
    async fn read_own_group(&self) -> Result<OwnGroup> {
        if !self.has_waited {
            return Ok(OwnGroup::NotRead);
        }
        let Children { names, stat } = self.waiter.conn.children(&self.group).await?;
        if stat.data_length > 0 {
            return Ok(OwnGroup::Published);
        }
        let mut nodes = GroupNodes::of(&self.group, &names)?.members;
        let paths = nodes.iter().map(|(name, _)| self.group.child(name));
        let others: Vec<ZkPath> = paths.filter(|path| *path != self.waiter.path).collect();
        let found = self.waiter.conn.read_many(others.iter().cloned().map(Read::Exists)).await?;
        let mut gone = Vec::new();
        for (other, found) in others.iter().zip(found) {
            match found? {
                ReadReply::Exists(Some(stat)) if stat.ephemeral_owner == 0 => {
                    return Err(no_session_error(other));
                }
                ReadReply::Exists(Some(_)) => {}
                _ => gone.push(other.name()),
            }
        }
        nodes.retain(|(name, _)| !gone.contains(&name.as_str()));
        Ok(OwnGroup::Unpublished(MemberList {
            stat,
            members: nodes.into_iter().map(|(_, number)| number).collect(),
        }))
    }

    /// Waits until one holder of a range in `held` has released it.
    async fn wait_for_release(&self, held: &ShardGroup) -> Result<()> {
        let holders = held.holders();
        let Some(any) = holders.last() else { return Ok(()) };
        let holder = held.path.child(any);
        let count = holders.len();
        let group = held.path.name();
        let what = format!("{count} in {group} hold older ranges, one of them {any}");
        self.waiter.until_deleted(&holder, &what).await.map(drop)
    }

    /// Publishes the member list, in the transaction that the module documentation describes.
    async fn publish(
        &mut self,
        view: &GroupsView,
        MemberList { stat, members }: MemberList,
    ) -> Result<MemberStep> {
        // Rewriting the path's data unchanged raises its version, so a publication based on an older read
        // fails.
        let base_data = match view.base.data_length {
            0 => Bytes::new(),
            _ => {
                let base = self.waiter.conn.get(self.base()).await?;
                if base.stat.version != view.base.version {
                    return Ok(MemberStep::ReadAgain);
                }
                base.data
            }
        };
        let mut steps = Multi::new().check(&self.waiter.path, Version::Any).set(
            self.base(),
            base_data,
            Version::Exact(view.base.version),
        );
        // The stat shows only 31 bits of the sequence counter. The counter is past this worker's number, so a
        // smaller value means that it has overflowed.
        let count = match groups::creations(&stat) {
            count if count > self.number => count,
            count => count | i32::MIN,
        };
        steps = expect_creations(steps, &self.group, count);
        let list = list::encode(members.iter().copied());
        let steps = steps.set(&self.group, list, Version::Exact(stat.version));
        match self.waiter.conn.multi(steps).await {
            Ok(mut replies) => match replies.pop() {
                Some(MultiReply::Set(stat)) => Ok(MemberStep::Published(Publication {
                    members,
                    zxid: stat.mzxid,
                    is_own: true,
                })),
                _ => Ok(MemberStep::ReadAgain),
            },
            // A member joined or left, or another leader published: read again.
            Err(err) => match err.kind() {
                ErrorKind::BadVersion | ErrorKind::NodeExists | ErrorKind::NoNode => {
                    // The random pause finds a gap between workers that come and go.
                    self.publish_conflicts += 1;
                    backoff::after_conflicts(self.publish_conflicts, Duration::MAX).await;
                    Ok(MemberStep::ReadAgain)
                }
                _ => Err(err),
            },
        }
    }
}

/// The error for a member node that is not ephemeral, as in a copied tree. It would block the lock forever.
fn no_session_error(member: &ZkPath) -> Error {
    Error::new(OP, member, ErrorKind::BadData)
        .with_detail("the node is not ephemeral, so it never expires; delete it")
}
