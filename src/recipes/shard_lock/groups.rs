//! Reads, creates and deletes the `group-N` nodes of a `ShardLock`. `GroupsView` is a snapshot of all groups.
//!
//! A `ShardGroup` is one generation of workers. It accepts members until its leader publishes the member list, which
//! assigns the ranges. "The Node.js package" is `shard-lock`.
//!
//! An *ack* is a node that a member leaves in its group to show that its work is done.

use std::time::Duration;

use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Children, CreateOptions, ErrorKind, Multi, Node, Read, ReadReply, Result, Stat, Version,
    ZkPath, if_exists,
};
use crate::recipes::common::retry_pause;
use crate::recipes::common::sequence_reset::expect_creations;
use crate::runtime::background::{BACKGROUND, sleep};
use crate::runtime::backoff::Backoff;
use crate::tree::read::read_batch;

use super::list::decode;
use super::sequence_numbers::{
    ACK, GROUP, NODE, SequenceNumber, number_in, number_of_group, overflow_error,
};

/// The pauses after failed attempts to delete a group.
const CLEANUP_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// A snapshot of the groups of a shard lock.
#[derive(Debug)]
pub(super) struct GroupsView {
    /// The stat of the path.
    pub(super) base: Stat,
    /// In the order of their names.
    pub(super) groups: Vec<ShardGroup>,
}

/// A snapshot of one `group-N` node and its children.
#[derive(Debug)]
pub(super) struct ShardGroup {
    pub(super) path: ZkPath,
    pub(super) stat: Stat,
    /// Its members in the order of their ranges; `None` while it awaits members.
    pub(super) members: Option<Vec<i32>>,
    pub(super) nodes: GroupNodes,
    /// Whether it has foreign children, and cannot be deleted.
    has_foreign_children: bool,
}

/// The children of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupNodes {
    /// The names and numbers of members, in the order of their names: the first one leads.
    pub(super) members: Vec<(String, i32)>,
    /// The names of the acks.
    pub(super) acks: Vec<String>,
}

impl GroupNodes {
    /// Splits the children of the group at `path` into members and acks. Foreign names are ignored.
    ///
    /// The Node.js package treats any name that contains `node-` as a member. Every member here is a member
    /// there too, with the same number, so both find the same leader if the first name is a member here. If a
    /// Node.js leader lists a foreign name, that range has no worker. A reshard is then requested immediately,
    /// because a listed member is missing.
    ///
    /// # Errors
    ///
    /// `SequenceExhausted` if the sequence counter has overflowed.
    pub(super) fn of(path: &ZkPath, names: &[String]) -> Result<Self> {
        let mut nodes = GroupNodes::default();
        for name in names {
            if let Some(number) = number_in(name, NODE) {
                let number = number.valid().ok_or_else(|| overflow_error(&path.child(name)))?;
                nodes.members.push((name.clone(), number));
            } else if number_in(name, ACK).is_some() {
                nodes.acks.push(name.clone());
            }
        }
        nodes.members.sort();
        Ok(nodes)
    }

    /// Whether there is no member.
    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Whether the member with this number exists.
    pub(super) fn has(&self, number: i32) -> bool {
        self.members.iter().any(|(_, other)| *other == number)
    }
}

impl ShardGroup {
    fn of(path: ZkPath, node: &Node, names: &[String]) -> Result<Self> {
        let nodes = GroupNodes::of(&path, names)?;
        let members = decode(&path, node)?;
        let has_foreign_children = names.len() > nodes.members.len() + nodes.acks.len();
        Ok(ShardGroup { path, stat: node.stat, members, nodes, has_foreign_children })
    }

    /// The holders of ranges: members that are listed and exist.
    pub(super) fn holders(&self) -> Vec<&str> {
        let listed = self.members.as_deref().unwrap_or_default();
        let holders = self.nodes.members.iter().filter(|(_, number)| listed.contains(number));
        holders.map(|(name, _)| name.as_str()).collect()
    }

    /// Whether any of its ranges is held.
    pub(super) fn is_held(&self) -> bool {
        !self.holders().is_empty()
    }

    /// Whether it is published and has no members left.
    pub(super) fn is_over(&self) -> bool {
        self.members.is_some() && self.nodes.is_empty()
    }

    /// Whether members wait for its publication.
    fn is_awaiting(&self) -> bool {
        self.members.is_none() && !self.nodes.is_empty()
    }
}

impl GroupsView {
    /// Reads all groups except `own`. `None` if the path does not exist.
    ///
    /// # Errors
    ///
    /// The errors of the reads. `BadData` if a group's data is not a list.
    pub(super) async fn of(
        conn: &dyn Conn,
        base: &ZkPath,
        own: Option<&ZkPath>,
    ) -> Result<Option<GroupsView>> {
        let Some(listed) = if_exists(conn.children(base).await)? else { return Ok(None) };
        GroupsView::listed(conn, base, listed, own).await.map(Some)
    }

    /// Reads the groups in `listed`.
    ///
    /// # Errors
    ///
    /// Same as [`of`](Self::of).
    pub(super) async fn listed(
        conn: &dyn Conn,
        base: &ZkPath,
        listed: Children,
        own: Option<&ZkPath>,
    ) -> Result<GroupsView> {
        let mut paths = Vec::new();
        for name in &listed.names {
            let path = base.child(name);
            match number_of_group(name) {
                None => {}
                Some(_) if own == Some(&path) => {}
                Some(SequenceNumber::Valid(_)) => paths.push(path),
                Some(SequenceNumber::Overflowed) => return Err(overflow_error(&path)),
            }
        }
        // The data is read first. No member joins after the publication, so a listed member that is not among
        // the children has left.
        let reads =
            paths.iter().flat_map(|path| [Read::Get(path.clone()), Read::Children(path.clone())]);
        let found = read_batch(conn, reads.collect()).await?;
        let mut groups = Vec::with_capacity(paths.len());
        for (path, found) in paths.into_iter().zip(found.chunks(2)) {
            match found {
                [Ok(ReadReply::Node(node)), Ok(ReadReply::Children(names))] => {
                    groups.push(ShardGroup::of(path, node, names)?);
                }
                [Err(err), _] | [_, Err(err)] if err.kind() != ErrorKind::NoNode => {
                    return Err(err.clone());
                }
                // It was deleted, so it was over.
                _ => {}
            }
        }
        Ok(GroupsView { base: listed.stat, groups })
    }

    /// The group that awaits members.
    ///
    /// There is usually only one. If there are two, the first by name is chosen, as in the Node.js package,
    /// unless only the other has members.
    pub(super) fn open_group(&self) -> Option<&ShardGroup> {
        let with_members = self.groups.iter().find(|group| group.is_awaiting());
        with_members.or_else(|| self.groups.iter().find(|group| group.members.is_none()))
    }

    /// Whether a member waits for a range. An empty group does not count.
    pub(super) fn has_waiters(&self) -> bool {
        self.groups.iter().any(ShardGroup::is_awaiting)
    }

    /// Whether members wait in a group before `own`, which must be published first: a Node.js leader of that
    /// group no longer reads other groups.
    pub(super) fn has_waiters_before(&self, own: &ZkPath) -> bool {
        self.groups.iter().any(|group| group.is_awaiting() && group.path.name() < own.name())
    }

    /// A group with a held range.
    pub(super) fn held_group(&self) -> Option<&ShardGroup> {
        self.groups.iter().find(|group| group.is_held())
    }

    /// The path of the next group, and the steps that create it.
    ///
    /// The group gets an explicit name, so only one of many workers creates it. Its number is the next sequence
    /// number. So the server never assigns that number to a Node.js worker's group, whose creation would fail.
    /// If the path was deleted and created again since it was read, the steps fail. Numbers of existing groups,
    /// as from a copied tree, are skipped in the server's count, too.
    ///
    /// After an overflow, names start again at 0. Then the server's numbers are negative, which its stat does
    /// not show. `tried_count` keeps the count of the last attempt: at the same count, the next attempt uses
    /// the other sign.
    pub(super) fn next(
        &self,
        base: &ZkPath,
        options: CreateOptions,
        tried_count: &mut Option<i32>,
    ) -> (ZkPath, Multi) {
        let numbers =
            self.groups.iter().filter_map(|group| number_of_group(group.path.name())?.valid());
        let taken: Vec<i32> = numbers.collect();
        let mut count = creations(&self.base);
        let is_negative = *tried_count == Some(count);
        *tried_count = (!is_negative).then_some(count);
        if is_negative {
            count |= i32::MIN;
        }
        let mut steps = Multi::new();
        // Each `expect_creations` checks the sequence counter and raises it by one, which skips a taken number.
        while taken.contains(&(count & i32::MAX)) {
            steps = expect_creations(steps, base, count);
            count = count.wrapping_add(1);
        }
        let group = base.child(&format!("{GROUP}{:010}", count & i32::MAX));
        let steps = steps.create(&group, "", options);
        (group, expect_creations(steps, base, count.wrapping_add(1)))
    }

    /// Deletes groups that are over, and empty groups that are not needed.
    pub(super) async fn delete_unused(&mut self, conn: &dyn Conn) {
        let awaiting = self.open_group().map(|group| group.path.clone());
        let mut kept = Vec::with_capacity(self.groups.len());
        for group in std::mem::take(&mut self.groups) {
            let is_spare = group.members.is_none()
                && awaiting.as_ref() != Some(&group.path)
                && group.nodes.is_empty();
            let is_unused = group.is_over() || is_spare;
            if is_unused && !group.has_foreign_children {
                // If this fails, the next worker does it.
                let ShardGroup { path, stat, nodes, .. } = &group;
                if delete(conn, path, stat.version, &nodes.acks).await.is_ok() {
                    continue;
                }
            }
            kept.push(group);
        }
        self.groups = kept;
    }
}

/// Deletes the group on drop, if the group is empty: holders would be asked to reshard for nothing. If this
/// fails, as after the end of the session, the next worker does it.
#[derive(Debug)]
pub(super) struct GroupCleanup {
    pub(super) conn: ScopedConn,
    pub(super) group: ZkPath,
}

impl GroupCleanup {
    async fn run(conn: &dyn Conn, group: &ZkPath) -> Result<()> {
        let Children { names, stat } = conn.children(group).await?;
        let nodes = GroupNodes::of(group, &names)?;
        if nodes.is_empty() { delete(conn, group, stat.version, &nodes.acks).await } else { Ok(()) }
    }
}

impl Drop for GroupCleanup {
    fn drop(&mut self) {
        let conn = ScopedConn::for_cleanup(self.conn.clone());
        let group = self.group.clone();
        let mut pauses = CLEANUP_BACKOFF;
        // Without a background thread, the next worker does it, too.
        let _ = BACKGROUND.spawn(async move {
            while let Err(err) = GroupCleanup::run(&conn, &group).await
                && retry_pause(&err).is_some()
            {
                sleep(pauses.next_delay()).await;
            }
        });
    }
}

/// Deletes a group and its acks, if it has not changed and has no member.
async fn delete(conn: &dyn Conn, group: &ZkPath, version: i32, acks: &[String]) -> Result<()> {
    let delete_acks =
        acks.iter().fold(Multi::new(), |ops, name| ops.delete(group.child(name), Version::Any));
    conn.multi(delete_acks.delete(group, Version::Exact(version))).await.map(drop)
}

/// The first group of a path that does not exist yet.
pub(super) fn first(base: &ZkPath) -> ZkPath {
    base.child(&format!("{GROUP}{:010}", 0))
}

/// The number of the next sequential node in a directory, without its highest bit: the number of creations so
/// far. `cversion` is twice that number, minus the children.
pub(super) fn creations(dir: &Stat) -> i32 {
    dir.next_sequence().cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_is_the_first_by_name() {
        let group = ZkPath::new("/sys/group-0000000000").unwrap();
        let names = ["node-0000000001", "ack-0000000002", "_c_7-node-0000000003", "other"];
        let nodes = GroupNodes::of(&group, &names.map(str::to_owned)).unwrap();
        let numbers: Vec<i32> = nodes.members.iter().map(|(_, number)| *number).collect();
        assert_eq!(numbers, [3, 1]);
        assert_eq!(nodes.acks, ["ack-0000000002"]);
        let err = GroupNodes::of(&group, &["node--2147483648".to_owned()]).unwrap_err();
        assert!(err.to_string().contains("used up"), "{err}");
    }
}
