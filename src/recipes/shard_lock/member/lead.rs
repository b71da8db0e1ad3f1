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

use super::{Member, Next, no_session_error};
use crate::conn::ConnExt;
use crate::model::{
    Children, Error, ErrorKind, Multi, MultiReply, Read, ReadReply, Stat, Version, ZkPath,
};
use crate::recipes::shard_lock::groups::{self, Group, Nodes, View};
use crate::recipes::shard_lock::list;
use crate::runtime::backoff;

/// The members of this worker's group.
struct MemberList {
    /// The stat of the group.
    stat: Stat,
    /// In the order of the ranges.
    members: Vec<i32>,
}

impl Member<'_> {
    /// Waits until no older range is held, then for other members, and publishes the list.
    pub(super) async fn lead(&mut self) -> Result<Next, Error> {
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
            let view = View::of(&self.waiter.conn, self.base(), Some(&self.group));
            let (view, member_list) = tokio::try_join!(view, member_list)?;
            let Some(view) = view else { return Err(self.waiter.why_missing().await) };
            if let Some(held) = view.held_group() {
                (self.older_ranges_ended, self.has_waited) = (false, false);
                self.wait_for_release(held).await?;
                return Ok(Next::ReadAgain);
            }
            if view.has_waiters_before(&self.group) {
                return Ok(Next::JoinEarlier);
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
        let mut nodes = Nodes::of(&self.group, &names)?.members;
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
        view: &View,
        MemberList { stat, members }: MemberList,
    ) -> Result<Next, Error> {
        // The data of the path stays, but its version rises: so another publication that is based on an older
        // read fails.
        let kept = match view.base.data_length {
            0 => Bytes::new(),
            _ => {
                let base = self.waiter.conn.get(self.base()).await?;
                if base.stat.version != view.base.version {
                    return Ok(Next::ReadAgain);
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
                Some(MultiReply::Set(stat)) => Ok(Next::Published(members, stat.mzxid, true)),
                _ => Ok(Next::ReadAgain),
            },
            // A member joined or left, or another leader published: read again.
            Err(err) => match err.kind() {
                ErrorKind::BadVersion | ErrorKind::NodeExists | ErrorKind::NoNode => {
                    // The random pause finds a gap between workers that come and go.
                    self.publish_conflicts += 1;
                    backoff::after_conflicts(self.publish_conflicts, Duration::MAX).await;
                    Ok(Next::ReadAgain)
                }
                _ => Err(err),
            },
        }
    }
}
