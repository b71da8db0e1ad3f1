//! The second step of `ShardLock::acquire`: a worker that has joined a group waits for its range.
//!
//! The first `GroupMember` by name leads and publishes the member list. The others wait for it.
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
//! The leader of a group: it waits for older ranges to end and for other members, then publishes the list.
//!
//! The publication is one transaction. It checks four things:
//!
//! - This worker's node exists.
//! - The path has the version at which no older range was found. Each publication raises that version.
//! - No member has joined since the members were read.
//! - The group is not published.
//!
//! So publications of this crate come one after the other, each after the end of the one before, even if
//! servers lag.
//!
//! Joins are detected by the server's count of creations, which deletions do not reduce. The transaction
//! creates a sequential node, and deletes it by the number that the members' stat predicts. After a join the
//! number is another one, and the transaction fails. No client ever sees that node.

use std::time::Duration;

use bytes::Bytes;

use super::groups::{self, Group, GroupNodes, GroupsView};
use super::guard::ShardGuard;
use super::list;
use super::sequence_numbers;
use super::shard::{Assignment, Range};
use super::{OP, ShardLock};
use crate::conn::ConnExt;
use crate::model::{
    Children, Error, ErrorKind, Lease, Multi, MultiReply, Read, ReadReply, Stat, Version, ZkPath,
};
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
    /// How often its publication was refused.
    publish_conflicts: u32,
}

/// The next step of a `GroupMember` after it has read its group.
enum MemberStep {
    ReadAgain,
    /// Members wait in an earlier group: this one joins them.
    JoinEarlier,
    /// The published list, the transaction that published it, and whether this member did.
    Published(Vec<i32>, i64, bool),
}

/// The members of this worker's group.
struct MemberList {
    /// The stat of the group.
    stat: Stat,
    /// In the order of the ranges.
    members: Vec<i32>,
}

/// How long to wait for the deletion of this worker's node before the next join.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

impl<'a> GroupMember<'a> {
    pub(super) async fn new(
        lock: &'a ShardLock,
        mut waiter: Waiter,
        older_range_held: bool,
    ) -> Result<Self, Error> {
        let path = &waiter.path;
        let (Some(group), Some(number)) =
            (path.parent(), sequence_numbers::member_number(path.name()))
        else {
            let err = waiter.error(ErrorKind::Unexpected);
            return Err(err.with_detail("it has no number that can be listed"));
        };
        waiter.watch().await;
        let (older_ranges_ended, has_waited, publish_conflicts) = (!older_range_held, false, 0);
        Ok(GroupMember {
            lock,
            waiter,
            group,
            number,
            older_ranges_ended,
            has_waited,
            publish_conflicts,
        })
    }

    /// The path of the shard lock.
    fn base(&self) -> &ZkPath {
        &self.waiter.limit.path
    }

    /// Waits for this worker's range. `None` if this member has to join another group: the list does not
    /// contain it, another generation was published at the same time, or members wait in an earlier group.
    pub(super) async fn wait(mut self) -> Result<Option<ShardGuard>, Error> {
        // The member with the first number leads without reading the group first.
        let mut is_first = self.number == 0;
        loop {
            let next = match std::mem::take(&mut is_first) {
                true => self.lead().await,
                false => self.read_and_wait().await,
            };
            match next {
                Ok(MemberStep::Published(members, zxid, published_here)) => {
                    let index = members.iter().position(|number| *number == self.number);
                    if let Some(index) = index
                        && let Some(lease) = self.acquire_lease(published_here).await?
                    {
                        let range = Range { index, of: members.len() };
                        return Ok(Some(self.into_guard(lease, members, range, zxid)));
                    }
                    break;
                }
                Ok(MemberStep::JoinEarlier) => break,
                Ok(MemberStep::ReadAgain) => {}
                Err(err) => self.waiter.pause_after(err).await?,
            }
        }
        // If the deletion takes long, it goes on in the background.
        tokio::select! {
            _ = self.waiter.own_node.delete() => {}
            () = sleep(LEAVE_TIMEOUT) => {}
        }
        Ok(None)
    }

    /// Reads the group, and waits for the next change.
    async fn read_and_wait(&mut self) -> Result<MemberStep, Error> {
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
                let before = self.group.child(&nodes.members[position - 1].0);
                self.follow(&before, position).await
            }
        }
    }

    async fn read_published(&self) -> Result<MemberStep, Error> {
        let node = self.waiter.conn.get(&self.group).await?;
        Ok(match list::decode(&self.group, &node)? {
            Some(members) => MemberStep::Published(members, node.stat.mzxid, false),
            None => MemberStep::ReadAgain,
        })
    }

    /// Waits for the list, or for the end of the member before this one. So a deleted member wakes one
    /// waiter, and the publication wakes all.
    async fn follow(&self, before: &ZkPath, ahead: usize) -> Result<MemberStep, Error> {
        let group = self.waiter.conn.get_watch(&self.group);
        let member = self.waiter.conn.exists_watch(before);
        let (node, listed) = group.await?;
        if list::decode(&self.group, &node)?.is_none() {
            let gone = async {
                match member.await? {
                    (None, _) => {}
                    (Some(stat), _) if stat.ephemeral_owner == 0 => {
                        return Err(no_session_error(before));
                    }
                    (Some(_), watch) => drop(watch.await),
                }
                Ok(())
            };
            let changed = async {
                tokio::select! {
                    gone = gone => gone,
                    _ = listed => Ok(()),
                }
            };
            let group = self.group.name();
            let what = format!("{group} is not published yet, and {ahead} are ahead");
            self.waiter.limit.set_wait_reason(what);
            self.waiter.until(changed).await?;
        }
        self.read_published().await
    }

    /// Acquires a lease on this worker's node, then reads the other groups. `None` if a range of another
    /// group is held: an original has published at the same time, and a worker without a guard gives way.
    async fn acquire_lease(&mut self, published_here: bool) -> Result<Option<Lease>, Error> {
        loop {
            let held = async {
                let lease = match published_here {
                    // The publication has just checked this worker's node.
                    true => self.waiter.lease().await?,
                    false => self.waiter.conn.lease(&self.waiter.path).await?,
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

    fn into_guard(self, lease: Lease, members: Vec<i32>, range: Range, zxid: i64) -> ShardGuard {
        let GroupMember { lock, waiter, group, .. } = self;
        let assignment = Assignment { base: waiter.limit.path.clone(), group, members, range };
        let token = Token::of(&waiter.session, LockMode::Exclusive, zxid);
        ShardGuard::new(waiter.into_guard(lease, token), assignment, lock.acl.clone())
    }
}

// The leader's part.
impl GroupMember<'_> {
    /// Waits until no older range is held, then for other members, and publishes the list.
    async fn lead(&mut self) -> Result<MemberStep, Error> {
        loop {
            if self.older_ranges_ended && !self.has_waited {
                let wait = self.lock.wait_time;
                if !wait.is_zero() {
                    let what = format!("it leads, and waits {wait:?} for others to join");
                    self.waiter.limit.set_wait_reason(what);
                    self.waiter.pause(wait).await?;
                }
                self.has_waited = true;
            }
            // Both are read in one round trip: the transaction depends on both, so a change in between makes
            // it fail.
            let member_list = async {
                match self.has_waited {
                    true => self.member_list().await.map(Some),
                    false => Ok(None),
                }
            };
            let view = GroupsView::of(&self.waiter.conn, self.base(), Some(&self.group));
            let (view, member_list) = tokio::try_join!(view, member_list)?;
            let Some(view) = view else { return Err(self.waiter.why_missing().await) };
            if let Some(held) = view.held_group() {
                (self.older_ranges_ended, self.has_waited) = (false, false);
                self.wait_for_release(held).await?;
                return Ok(MemberStep::ReadAgain);
            }
            if view.has_waiters_before(&self.group) {
                return Ok(MemberStep::JoinEarlier);
            }
            match member_list {
                Some(None) => return self.read_published().await,
                Some(Some(member_list)) => return self.publish(&view, member_list).await,
                None => self.older_ranges_ended = true,
            }
        }
    }

    /// The members of this worker's group that have a session. `None` if the group is published.
    async fn member_list(&self) -> Result<Option<MemberList>, Error> {
        let Children { names, stat } = self.waiter.conn.children(&self.group).await?;
        // Another leader has published it: that list counts.
        if stat.data_length > 0 {
            return Ok(None);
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
        Ok(Some(MemberList {
            stat,
            members: nodes.into_iter().map(|(_, number)| number).collect(),
        }))
    }

    /// Waits for the end of a holder of an older range.
    async fn wait_for_release(&self, held: &Group) -> Result<(), Error> {
        let holders = held.holders();
        let Some(any) = holders.last() else { return Ok(()) };
        let holder = held.path.child(any);
        let (count, group) = (holders.len(), held.path.name());
        let what = format!("{count} in {group} hold older ranges, one of them {any}");
        self.waiter.until_deleted(&holder, &what).await.map(drop)
    }

    async fn publish(
        &mut self,
        view: &GroupsView,
        MemberList { stat, members }: MemberList,
    ) -> Result<MemberStep, Error> {
        // The data of the path stays, but its version rises: so another publication that is based on an older
        // read fails.
        let kept = match view.base.data_length {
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
            kept,
            Version::Exact(view.base.version),
        );
        // The stat shows 31 bits only. The count is greater than this worker's number.
        let count = match groups::creations(&stat) {
            count if count > self.number => count,
            count => count | i32::MIN,
        };
        steps = groups::expect_creations(steps, &self.group, count);
        let list = list::encode(members.iter().copied());
        let steps = steps.set(&self.group, list, Version::Exact(stat.version));
        match self.waiter.conn.multi(steps).await {
            Ok(mut replies) => match replies.pop() {
                Some(MultiReply::Set(stat)) => Ok(MemberStep::Published(members, stat.mzxid, true)),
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

/// The error for a member without a session, as from a copied tree: it would never end.
fn no_session_error(member: &ZkPath) -> Error {
    Error::new(OP, member, ErrorKind::Unexpected)
        .with_detail("it belongs to no session, so it never ends by itself; delete it")
}
