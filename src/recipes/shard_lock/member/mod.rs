//! The second step of `ShardLock::acquire`: a worker that has joined a group waits for its range.
//!
//! The first `Member` by name leads and publishes the member list (`member/lead.rs`). The others wait for it.
//!
//! ```text
//!              first by name, no older range is held: wait_time, then publish
//!   awaiting ─────────────────────────────────────────────────────────────────────▶ published
//!      ▲   first, older ranges held: watch one of their holders                         │
//!      ├── not first: watch the member before and the group's data        listed ──▶ granted
//!      └── first, others wait in a group before: join them            not listed ──▶ too late
//! ```

mod lead;

use std::time::Duration;

use super::groups::{Nodes, View};
use super::guard::ShardGuard;
use super::list::decode;
use super::sequence_numbers;
use super::shard::{Assignment, Range};
use super::{ShardLock, VERB};
use crate::conn::ConnExt;
use crate::model::{Error, ErrorKind, Lease, ZkPath};
use crate::recipes::common::node_names::LockMode;
use crate::recipes::common::token::Token;
use crate::recipes::common::waiter::Waiter;
use crate::runtime::background::sleep;

/// A worker that has its node in a group, but no range yet.
pub(super) struct Member<'a> {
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

/// The next step of a `Member` after it has read its group.
enum Next {
    ReadAgain,
    /// Members wait in an earlier group: this one joins them.
    JoinEarlier,
    /// The published list, the transaction that published it, and whether this member did.
    Published(Vec<i32>, i64, bool),
}

/// How long to wait for the deletion of this worker's node before the next join.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

impl<'a> Member<'a> {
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
        Ok(Member {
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
                Ok(Next::Published(members, zxid, published_here)) => {
                    let index = members.iter().position(|number| *number == self.number);
                    if let Some(index) = index
                        && let Some(lease) = self.acquire_lease(published_here).await?
                    {
                        let range = Range { index, of: members.len() };
                        return Ok(Some(self.into_guard(lease, members, range, zxid)));
                    }
                    break;
                }
                Ok(Next::JoinEarlier) => break,
                Ok(Next::ReadAgain) => {}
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
    async fn read_and_wait(&mut self) -> Result<Next, Error> {
        let listed = self.waiter.conn.children(&self.group).await?;
        if listed.stat.data_length > 0 {
            return self.read_published().await;
        }
        let nodes = Nodes::of(&self.group, &listed.names)?;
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

    async fn read_published(&self) -> Result<Next, Error> {
        let node = self.waiter.conn.get(&self.group).await?;
        Ok(match decode(&self.group, &node)? {
            Some(members) => Next::Published(members, node.stat.mzxid, false),
            None => Next::ReadAgain,
        })
    }

    /// Waits for the list, or for the end of the member before this one. So a deleted member wakes one
    /// waiter, and the publication wakes all.
    async fn follow(&self, before: &ZkPath, ahead: usize) -> Result<Next, Error> {
        let group = self.waiter.conn.get_watch(&self.group);
        let member = self.waiter.conn.exists_watch(before);
        let (node, listed) = group.await?;
        if decode(&self.group, &node)?.is_none() {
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
                let view = View::of(&self.waiter.conn, self.base(), Some(&self.group)).await?;
                Ok(view.as_ref().and_then(View::held_group).is_none().then_some(lease))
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
        let Member { lock, waiter, group, .. } = self;
        let assignment = Assignment { base: waiter.limit.path.clone(), group, members, range };
        let token = Token::of(&waiter.session, LockMode::Exclusive, zxid);
        ShardGuard::new(waiter.into_guard(lease, token), assignment, lock.acl.clone())
    }
}

/// The error for a member without a session, as from a copied tree: it would never end.
fn no_session_error(member: &ZkPath) -> Error {
    Error::new(VERB, member, ErrorKind::Unexpected)
        .with_detail("it belongs to no session, so it never ends by itself; delete it")
}
