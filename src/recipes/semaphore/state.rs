//! Reads the limit, the holders and the waiters of a semaphore in any layout.
//!
//! In Curator's and Kazoo's layouts, the node of a permit is called a *lease*, and waiters queue for a separate mutex.
//! The module `foreign` shows their nodes.

use super::layout::Directory;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{ErrorKind, Node, Read, ReadReply, Result, ZkPath, if_exists};
use crate::recipes::common::layouts::node_names::{
    CURATOR_LEASES, PermitName, curator_lease_number,
};
use crate::recipes::common::layouts::permits::LimitRecord;
use crate::recipes::common::layouts::unknown::{UnknownContender, unknown_contenders};
use crate::recipes::common::{Contender, ContenderName, Layout, NodeKind, contenders};
use crate::recipes::semaphore::PermitRecord;
use crate::tree::read::read_batch;

/// The limit, the holders and the waiters of a semaphore, as [`inspect`](crate::recipes::inspect()) has found them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SemaphoreState {
    /// The library whose nodes it has.
    pub layout: Layout,
    /// The stored limit. Curator stores none, and Kazoo may not. A client may have [a lower one](Self::limit_for).
    pub limit: Option<u32>,
    /// Whether `limit` overrides the limits of all clients, as after [`set_limit`](crate::recipes::Semaphore::set_limit).
    pub overrides: bool,
    /// In the order of arrival.
    pub contenders: Vec<PermitContender>,
    /// The path of the lock for which waiters queue in Curator's and Kazoo's layouts. They are among `contenders`.
    pub mutex: Option<ZkPath>,
}

/// A holder of permits, or a waiter.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PermitContender {
    /// The path of its node.
    pub path: ZkPath,
    /// The data and stat of its node.
    pub node: Node,
    /// How many permits it holds or wants.
    pub permits: u32,
    /// Whether it holds them.
    pub holds: bool,
}

impl SemaphoreState {
    /// Reads the state of the semaphore at `path`; `None` if there is no semaphore, or it cannot be read.
    pub(crate) async fn find(conn: &dyn Conn, path: &ZkPath) -> Result<Option<Self>> {
        match SemaphoreState::read(conn, path).await {
            // `UnknownCell` occurs if `path` is a cell: Kazoo's mutex is a sibling, and `/zk` has only cells.
            Err(err)
                if matches!(
                    err.kind(),
                    ErrorKind::NoAuth | ErrorKind::NoNode | ErrorKind::UnknownCell
                ) =>
            {
                Ok(None)
            }
            found => found,
        }
    }

    async fn read(conn: &dyn Conn, path: &ZkPath) -> Result<Option<Self>> {
        let Directory { names, node } = Directory::read(conn, path).await?;
        let has_signs_of = |layout: Layout| {
            layout.stored_limit(&node.data).is_some()
                || NodeKind::SemaphoreChild.is_among(layout, &names)
        };
        // Curator comes last: a semaphore of Kazoo may have a stray child with one of its two names.
        let layouts = [Layout::Native, Layout::Kazoo, Layout::Curator];
        let Some(layout) = layouts.into_iter().find(|layout| has_signs_of(*layout)) else {
            return Ok(None);
        };
        let limit = layout.stored_limit(&node.data);
        let overrides = LimitRecord::parse(&node.data).is_some_and(|record| record.overrides);
        let Some(mutex) = layout.mutex_dir(path) else {
            // The native layout has no mutex: holders and waiters are in one queue.
            let queue = PermitName::queue(&names);
            let mut contenders = read_holders(conn, path, queue.iter().map(|it| it.0.name)).await?;
            let mut sum = 0;
            for one in &mut contenders {
                one.permits = PermitName::parse(one.path.name()).map_or(1, |name| name.count);
                sum += u64::from(one.permits);
                // A waiter marks its data, but the mark can be missing. So the limit is checked, too. A contender
                // beyond it can hold only if it arrived before the limit was last changed.
                let fits = limit.is_none_or(|limit| sum <= u64::from(limit));
                let predates_limit = one.node.stat.czxid < node.stat.mzxid;
                let may_hold = fits || predates_limit;
                one.holds = may_hold && !PermitRecord::is_marked(&one.node.data);
            }
            let mut state = SemaphoreState { layout, limit, overrides, contenders, mutex: None };
            state.add_unknown(conn, &unknown_contenders(conn, path, &names).await?).await?;
            return Ok(Some(state));
        };
        let mut all = if layout == Layout::Kazoo {
            // Only the mutex proves a semaphore: a counter also stores a number, and Kazoo's barriers have similar
            // children.
            if conn.exists(&mutex).await?.is_none() {
                return Ok(None);
            }
            read_holders(conn, path, names.iter().map(String::as_str)).await?
        } else {
            let dir = path.child(CURATOR_LEASES);
            let listed = if_exists(conn.children(&dir).await)?;
            let names = listed.iter().flat_map(|listed| &listed.names).map(String::as_str);
            let leases = names.filter(|name| curator_lease_number(name).is_some());
            let leases = read_holders(conn, &dir, leases).await?;
            if leases.is_empty() {
                return Ok(None);
            }
            leases
        };
        all.sort_by_key(|one| one.node.stat.czxid);
        for waiter in contenders(conn, &mutex).await? {
            // The holder of the mutex may already have a lease, and must not be listed twice. Kazoo creates the lease
            // once a permit is free, whereas Curator creates it first and then waits.
            let is_its_lease = |one: &&mut PermitContender| {
                let stat = one.node.stat;
                stat.ephemeral_owner == waiter.stat.ephemeral_owner
                    && stat.czxid > waiter.stat.czxid
            };
            match all.last_mut().filter(|_| waiter.holds).filter(is_its_lease) {
                Some(lease) => lease.holds = layout == Layout::Kazoo,
                None => {
                    let node = Node { data: waiter.data, stat: waiter.stat };
                    all.push(PermitContender { path: waiter.path, node, permits: 1, holds: false });
                }
            }
        }
        // Kazoo's semaphore counts every child as a holder, even the contenders of a lock at the same path.
        all.retain(|one| {
            ContenderName::parse(one.path.name()).is_none()
                || one.path.parent().as_ref() != Some(path)
        });
        Ok(Some(SemaphoreState { layout, limit, overrides, contenders: all, mutex: Some(mutex) }))
    }

    /// Adds `unknown` as contenders for all permits. A node that cannot be read is listed without its data.
    async fn add_unknown(&mut self, conn: &dyn Conn, unknown: &[UnknownContender]) -> Result<()> {
        for one in unknown {
            let node = match conn.get(&one.path).await {
                Err(err) if err.kind() == ErrorKind::NoNode => continue,
                Err(err) if err.kind() == ErrorKind::NoAuth => {
                    Node { stat: one.stat.unwrap_or_default(), ..Node::default() }
                }
                node => node?,
            };
            let position = self.position_after(one);
            for later in &mut self.contenders[position..] {
                later.holds = false;
            }
            let permits = self.limit.unwrap_or(1);
            let path = one.path.clone();
            let contender = PermitContender { path, node, permits, holds: position == 0 };
            self.contenders.insert(position, contender);
        }
        Ok(())
    }

    /// The position of the first contender that is younger than `unknown`.
    fn position_after(&self, unknown: &UnknownContender) -> usize {
        let is_younger = |one: &PermitContender| {
            // An unreadable contender may have no stat.
            let czxid = Some(one.node.stat.czxid).filter(|czxid| *czxid != 0);
            unknown.is_before(one.path.name(), czxid)
        };
        self.contenders.iter().position(is_younger).unwrap_or(self.contenders.len())
    }

    /// Whether all contenders have the default name, for which locks wait.
    pub(crate) fn has_default_names(&self) -> bool {
        self.contenders
            .iter()
            .all(|one| PermitName::parse(one.path.name()).is_some_and(|it| !it.is_bare))
    }

    /// Adds the contenders of a lock as waiters for all permits. Returns `false` instead if one of them is first.
    pub(crate) fn add_later_locks(&mut self, locks: &[Contender]) -> bool {
        let first = self.contenders.first().map_or(i64::MAX, |one| one.node.stat.czxid);
        if locks.iter().any(|lock| lock.stat.czxid < first) {
            return false;
        }
        let permits = self.limit.unwrap_or(1);
        self.contenders.extend(locks.iter().map(|lock| {
            let node = Node { data: lock.data.clone(), stat: lock.stat };
            PermitContender { path: lock.path.clone(), node, permits, holds: false }
        }));
        self.contenders.sort_by_key(|one| one.node.stat.czxid);
        true
    }

    /// Returns [the limit](crate::recipes::Semaphore#the-limit) that applies to a client that was created with the limit `own`.
    pub fn limit_for(&self, own: u32) -> u32 {
        let stored = self.limit.unwrap_or(own);
        if self.overrides { stored } else { stored.min(own) }
    }

    /// How many permits are held.
    pub fn held(&self) -> u64 {
        self.contenders.iter().filter(|one| one.holds).map(|one| u64::from(one.permits)).sum()
    }

    /// How many contenders wait.
    pub fn waiting(&self) -> usize {
        self.contenders.iter().filter(|one| !one.holds).count()
    }
}

/// Reads the children `names` of `dir` as holders of one permit each. Deleted nodes are left out.
async fn read_holders<'a>(
    conn: &dyn Conn,
    dir: &ZkPath,
    names: impl Iterator<Item = &'a str>,
) -> Result<Vec<PermitContender>> {
    let paths: Vec<ZkPath> = names.map(|name| dir.child(name)).collect();
    let replies = read_batch(conn, paths.iter().cloned().map(Read::Get).collect()).await?;
    let mut holders = Vec::new();
    for (path, reply) in paths.into_iter().zip(replies) {
        if let Some(ReadReply::Node(node)) = if_exists(reply)? {
            holders.push(PermitContender { path, node, permits: 1, holds: true });
        }
    }
    Ok(holders)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use zkcells_testkit::UntilStalled as _;

    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::{Acl, Mode, Perms};
    use crate::recipes::Semaphore;

    #[tokio::test]
    async fn an_older_unknown_contender_holds_all_permits() {
        let conn = Arc::new(MemoryConn::new());
        let path = ZkPath::new("/s").unwrap();
        let semaphore = Semaphore::new(conn.clone(), &path, 2);
        semaphore.acquire().await.unwrap().release().await;
        conn.create("/s/other-0000000000", "", Mode::Ephemeral).await.unwrap();
        // Clients of the first release wait behind it.
        conn.create("/s/permits-1-a-", "", Mode::EphemeralSequential).await.unwrap();
        let state = SemaphoreState::find(&*conn, &path).await.unwrap().unwrap();
        assert_eq!((state.held(), state.waiting()), (2, 1));
        assert_eq!(state.contenders[0].path.name(), "other-0000000000");
    }

    #[tokio::test]
    async fn the_state_gives_each_client_the_limit_that_applies_to_it() {
        let conn = Arc::new(MemoryConn::new());
        let path = ZkPath::new("/s").unwrap();
        let limits = async || {
            let state = SemaphoreState::find(&*conn, &path).await.unwrap().unwrap();
            (state.overrides, [1, 9].map(|own| state.limit_for(own)))
        };
        let semaphore = Semaphore::new(conn.clone(), &path, 3);
        semaphore.acquire().await.unwrap().release().await;
        assert_eq!(limits().await, (false, [1, 3]));
        semaphore.set_limit(3).await.unwrap();
        assert_eq!(limits().await, (true, [3, 3]));
    }

    #[tokio::test]
    async fn an_unmarked_waiter_is_distinguished_from_a_holder_under_an_earlier_limit() {
        let conn = Arc::new(MemoryConn::new());
        let path = ZkPath::new("/s").unwrap();
        // A read-only ACL cannot create the directories.
        Semaphore::new(conn.clone(), &path, 2).acquire().await.unwrap().release().await;
        let semaphore =
            Semaphore::new(conn.clone(), &path, 2).with_acl(vec![Acl::world(Perms::READ)]);
        let _held = semaphore.acquire_many(2).await.unwrap();
        semaphore.set_limit(1).await.unwrap();
        let mut waiter = semaphore.acquire();
        assert!((&mut waiter).until_stalled().is_none());
        let state = SemaphoreState::find(&*conn, &path).await.unwrap().unwrap();
        assert_eq!((state.held(), state.waiting()), (2, 1));
    }
}
