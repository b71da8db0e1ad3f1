//! Searches a subtree for locks, elections, barriers and other ephemeral nodes.

use std::collections::BTreeSet;

use futures::future::join_all;
use futures::stream::{self, StreamExt as _};

use super::{Finding, Foreign, WorkQueue, find, find_exactly};
use crate::cells::Cells;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Children, Error, ErrorKind, ZkPath};
use crate::recipes::{ContenderName, curator_lease_number, is_shard_group, parse_barrier_owner};
use crate::tree;

/// How many of the found paths are read at the same time.
const MAX_CONCURRENT_READS: usize = 64;
/// How many nodes the search lists at the same time.
const NODES_PER_ROUND: usize = 256;
/// The data of a closed barrier is no longer than this.
const MAX_BARRIER_BYTES: i32 = 1024;

/// The participants at and below a path.
#[derive(Debug, Default)]
pub(crate) struct WhoReport {
    /// The findings, parents first. Never empty.
    pub(crate) places: Vec<(ZkPath, Finding)>,
    /// The errors of subtrees that were not searched.
    pub(crate) failed: Vec<Error>,
}

impl WhoReport {
    /// Returns the report for `top` alone.
    ///
    /// # Errors
    ///
    /// The same as for [`find`].
    pub(crate) async fn at(conn: &dyn Conn, top: &ZkPath) -> Result<WhoReport, Error> {
        Ok(WhoReport { places: vec![(top.clone(), find(conn, top).await?)], failed: Vec::new() })
    }

    /// Returns the report for the first `max_nodes` nodes of the subtree `top`.
    ///
    /// If `top` itself is a recipe or has a known leader, only recipes are added from below.
    ///
    /// # Errors
    ///
    /// The same as for [`find`], for `top` itself.
    pub(crate) async fn below(
        conn: &dyn Conn,
        top: &ZkPath,
        max_nodes: usize,
    ) -> Result<WhoReport, Error> {
        let mut failed = Vec::new();
        let (first, mut paths) =
            tokio::join!(find(conn, top), paths_in_use(conn, top, max_nodes, &mut failed));
        let first = match first {
            // The search reports that node.
            Err(err) if err.kind() == ErrorKind::NoAuth && err.path() != top.as_str() => {
                Finding::Other(Foreign::Unknown(
                    "no known lock, election or barrier in the readable nodes",
                ))
            }
            first => first?,
        };
        paths.remove(top);
        if let Finding::Queue(queue) = &first {
            paths.retain(|path| !queue.is_in(path));
        }
        let wants_all = matches!(first, Finding::Other(Foreign::Members(_) | Foreign::Unknown(_)));
        let mut places = vec![(top.clone(), first)];
        let reads = paths.into_iter().map(|path| async move {
            let found = find_exactly(conn, &path).await;
            (path, found)
        });
        let mut reads = stream::iter(reads.collect::<Vec<_>>()).buffered(MAX_CONCURRENT_READS);
        while let Some((path, found)) = reads.next().await {
            match found {
                Ok(group @ Finding::Other(Foreign::Group(_))) => places.push((path, group)),
                Ok(Finding::Other(other)) if !wants_all || other.nodes().is_empty() => {}
                Ok(found) => places.push((path, found)),
                // Released since the scan.
                Err(err) if err.kind() == ErrorKind::NoNode => {}
                Err(err) => failed.push(err),
            }
        }
        // The waiters of a semaphore are listed with it.
        let mutexes = places.iter().filter_map(|(path, found)| match found {
            Finding::Semaphore(semaphore) => semaphore.layout.mutex_dir(path),
            _ => None,
        });
        let mutexes: BTreeSet<ZkPath> = mutexes.collect();
        places.retain(|(path, _)| !mutexes.contains(path));
        if places.len() > 1 {
            places.retain(|(_, found)| !matches!(found, Finding::Other(Foreign::Unknown(_))));
        }
        Ok(WhoReport { places, failed })
    }
}

/// Returns the closed barriers, the work queues, and the nodes whose children are ephemeral or named like contenders.
async fn paths_in_use(
    conn: &dyn Conn,
    top: &ZkPath,
    max_nodes: usize,
    failed: &mut Vec<Error>,
) -> BTreeSet<ZkPath> {
    let is_contender = |path: &ZkPath| ContenderName::parse(path.name()).is_some();
    let (mut paths, mut unread, mut budget) = (BTreeSet::new(), vec![top.clone()], max_nodes);
    while !unread.is_empty() {
        if budget == 0 {
            let why = format!("only {max_nodes} nodes were searched; choose a smaller subtree");
            failed.push(Error::new("who", top, ErrorKind::TooLarge).with_detail(why));
            break;
        }
        let round = unread.split_off(unread.len().saturating_sub(NODES_PER_ROUND.min(budget)));
        budget -= round.len();
        // A listing has the stat and no data, which can be large.
        let listings = join_all(round.iter().map(|path| conn.children(path))).await;
        let mut small = Vec::new();
        for (path, listing) in round.into_iter().zip(listings) {
            let Children { names, stat } = match listing {
                Ok(children) => children,
                Err(err) => {
                    match err.kind() {
                        ErrorKind::NoNode => {}
                        // The name of a contender is enough.
                        ErrorKind::NoAuth if is_contender(&path) => paths.extend(recipe_of(&path)),
                        _ => {
                            if err.is_unavailable() {
                                let cell = Cells::cell_of(&path).ok();
                                unread.retain(|other| Cells::cell_of(other).ok() != cell);
                            }
                            failed.push(err);
                        }
                    }
                    continue;
                }
            };
            // Its items are not searched. After an error they are, which reports the error.
            if let Ok(Some(_)) = WorkQueue::find(conn, &path, &names).await {
                paths.insert(path);
                continue;
            }
            unread.extend(names.iter().rev().map(|name| path.child(name)));
            if !is_contender(&path) && (1..=MAX_BARRIER_BYTES).contains(&stat.data_length) {
                small.push(path);
            } else if is_contender(&path) || stat.is_ephemeral() {
                paths.extend(recipe_of(&path));
            }
        }
        for entry in tree::get_all(conn, &small).await {
            match entry {
                Ok(entry) if parse_barrier_owner(&entry.data).is_some() => {
                    paths.extend([entry.path])
                }
                Ok(entry) if entry.stat.is_ephemeral() => paths.extend(recipe_of(&entry.path)),
                Err(err) if err.kind() != ErrorKind::NoNode => failed.push(err),
                _ => {}
            }
        }
    }
    paths.retain(|path| path.is_in(top));
    paths
}

/// Returns the path of the recipe that the node of a participant belongs to.
fn recipe_of(participant: &ZkPath) -> Option<ZkPath> {
    let parent = participant.parent()?;
    let is_nested =
        is_shard_group(parent.name()) || curator_lease_number(participant.name()).is_some();
    if is_nested { parent.parent() } else { Some(parent) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::conn::MemoryConn;
    use crate::model::{Acl, Mode, Op, Perms, Read, Version};
    use crate::testing::Intercept;

    #[tokio::test]
    async fn a_lock_is_found_beside_large_and_unreadable_nodes_whose_data_is_not_read() {
        let conn = MemoryConn::new();
        tree::create_all(&conn, "/a/files/large", vec![0; 500_000], Mode::Persistent)
            .await
            .unwrap();
        tree::create_all(&conn, "/a/locks/x/lock-", "", Mode::EphemeralSequential).await.unwrap();
        conn.create("/a/leader", "", Mode::Persistent).await.unwrap();
        conn.set_acl("/a/leader", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
        let conn = Intercept::new(Arc::new(conn)).on(|request| {
            let is_large = |read: &Read| matches!(read, Read::Get(path) if path.name() == "large");
            assert!(!matches!(&request.op, Op::ReadMany(reads) if reads.iter().any(is_large)));
            None
        });
        let report = WhoReport::below(&*conn, &ZkPath::new("/a").unwrap(), 100).await.unwrap();
        let places: Vec<_> = report.places.iter().map(|(path, _)| path.as_str()).collect();
        assert_eq!(places, ["/a/locks/x"]);
        assert_eq!(report.failed.iter().map(Error::path).collect::<Vec<_>>(), ["/a/leader"]);
    }
}
