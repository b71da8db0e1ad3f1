//! Counts the items of a work queue and reads its claims, for `zk who` and `/v1/who`.
//!
//! Counts come from the stats of directories, so their cost does not grow with the queue. The exception is
//! Curator's layout, whose items are the children of the queue itself.

use zkcells::internal::{QueueDirs, if_exists};
use zkcells::recipes::{Layout, Owner};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Read, ReadReply, ZkPath};

use super::Holder;
use crate::inspect::item::Item;

/// How many claims are read.
const MAX_CLAIMS: usize = 1000;

/// The state of a work queue.
#[derive(Debug, Default)]
pub struct WorkQueue {
    /// `native`, `kazoo` or `curator`.
    pub layout: &'static str,
    /// All items, except those that are set aside.
    pub items: usize,
    /// `None` in Curator's layout, whose queue does not name its lock path.
    pub claimed: Option<usize>,
    /// `None` in Curator's layout, too.
    pub set_aside: Option<usize>,
    /// The first `MAX_CLAIMS` claims by name.
    pub claims: Vec<Holder>,
}

impl WorkQueue {
    /// Whether a node with the children `names` may be a queue. Only [`find`](Self::find) can tell.
    pub(super) fn may_have(names: &[String]) -> bool {
        layout_of(names).is_some()
    }

    /// Reads the queue at `path`, whose children are `names`; `None` if it is no queue.
    pub(super) async fn find(
        conn: &dyn Conn,
        path: &ZkPath,
        names: &[String],
    ) -> Result<Option<Self>, Error> {
        let Some(layout) = layout_of(names) else { return Ok(None) };
        let dirs = QueueDirs::new(path, layout, path);
        let claims = &dirs.claims;
        let lanes = match layout {
            Layout::Native => {
                let listed = children(conn, &dirs.items).await?;
                let lanes = dirs.lanes(&listed);
                // An empty directory of items alone is too little evidence of a queue.
                let lacks_evidence =
                    lanes.is_empty() && !names.iter().any(|it| it == claims.name());
                if lacks_evidence || lanes.len() < listed.len() {
                    return Ok(None);
                }
                lanes
            }
            Layout::Kazoo => vec![dirs.items.clone()],
            _ => return Self::find_curator(conn, path, names).await,
        };
        let (items, set_aside, mut names) = tokio::try_join!(
            count_children(conn, lanes),
            count_children(conn, vec![dirs.failed.clone()]),
            children(conn, claims),
        )?;
        let claimed = Some(names.len());
        let set_aside = Some(set_aside);
        names.sort_unstable();
        let paths: Vec<_> = names.iter().take(MAX_CLAIMS).map(|name| claims.child(name)).collect();
        let replies = conn.read_many(paths.iter().cloned().map(Read::Get)).await?;
        let claims = paths.into_iter().zip(replies).filter_map(|(path, reply)| match reply {
            Ok(ReadReply::Node(node)) => Some(Ok(Holder::new(path, node))),
            Err(err) if err.kind() != ErrorKind::NoNode => Some(Err(err)),
            _ => None,
        });
        let claims = claims.collect::<Result<_, _>>()?;
        Ok(Some(WorkQueue { layout: layout.name(), items, claimed, set_aside, claims }))
    }

    async fn find_curator(
        conn: &dyn Conn,
        path: &ZkPath,
        names: &[String],
    ) -> Result<Option<Self>, Error> {
        let Some(last) = names.iter().max() else { return Ok(None) };
        // The claims in a lock path have the same names, and so have the entries of ClickHouse's replication queue.
        let is_curator_item = match conn.get(path.child(last)).await {
            Ok(node) => !node.stat.is_ephemeral() && QueueDirs::is_curator_frame(&node.data),
            Err(err) if matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => false,
            Err(err) => return Err(err),
        };
        if !is_curator_item {
            return Ok(None);
        }
        Ok(Some(WorkQueue { layout: "curator", items: names.len(), ..WorkQueue::default() }))
    }

    /// Describes the queue at `path`.
    pub fn item(&self, path: &ZkPath) -> Item {
        let claim = |Holder { path, node, .. }: &Holder| {
            Item::default()
                .with("node", path.name())
                .with_owner_or_data(Owner::parse(&node.data).as_ref(), &node.data)
                .with_origin(&node.stat)
        };
        Item::new(path)
            .with("kind", "work_queue")
            .with("layout", self.layout)
            .with("items", self.items)
            .with("claimed", self.claimed)
            .with("set_aside", self.set_aside)
            .with_list("claims", self.claims.iter().map(claim))
    }
}

/// Returns the layout of queues whose children are `names`.
fn layout_of(names: &[String]) -> Option<Layout> {
    let root = ZkPath::root();
    let has = |dir: &ZkPath| names.iter().any(|name| name == dir.name());
    [Layout::Native, Layout::Kazoo, Layout::Curator].into_iter().find(|&layout| {
        let dirs = QueueDirs::new(&root, layout, &root);
        let is_item = |name: &String| {
            dirs.is_item(&root, name)
                && name.bytes().rev().take_while(u8::is_ascii_digit).count() >= 10
        };
        match layout {
            // Other children may be locks, which a queue would hide.
            Layout::Curator => !names.is_empty() && names.iter().all(is_item),
            Layout::Kazoo if !has(&dirs.claims) => false,
            _ => has(&dirs.items) && names.iter().all(|name| dirs.has(name)),
        }
    })
}

/// Lists `dir`, which may be missing.
async fn children(conn: &dyn Conn, dir: &ZkPath) -> Result<Vec<String>, Error> {
    Ok(if_exists(conn.children(dir).await)?.map(|listed| listed.names).unwrap_or_default())
}

async fn count_children(conn: &dyn Conn, dirs: Vec<ZkPath>) -> Result<usize, Error> {
    let stats = conn.read_many(dirs.into_iter().map(Read::Exists)).await?;
    let counts = stats.into_iter().map(|reply| match reply? {
        ReadReply::Exists(Some(stat)) => Ok(usize::try_from(stat.num_children).unwrap_or(0)),
        _ => Ok(0),
    });
    counts.sum()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use zkcells::conn::plumbing::Op;
    use zkcells::recipes::Queue;
    use zkcells::{Intercept, MemoryConn, Mode, tree};

    use super::super::{Finding, WhoReport};
    use super::*;

    #[tokio::test]
    async fn items_are_counted_without_listing_or_reading_them() {
        let conn = Arc::new(MemoryConn::new());
        let queue = Queue::new(conn.clone(), "/a/q");
        queue.put_all(vec!["x"; 300]).await.unwrap();
        queue.take().await.unwrap().set_aside().await.unwrap();
        let _claim = queue.take().await.unwrap();
        let conn = Intercept::new(conn).on(|request| {
            let is_inside = request.path.as_str().starts_with("/a/q/items/");
            assert!(!(is_inside && matches!(request.op, Op::Children(_))), "{request:?}");
            None
        });
        for top in ["/a", "/a/q"] {
            let report =
                WhoReport::below(&*conn, &ZkPath::new(top).unwrap(), 5, |_| {}).await.unwrap();
            let [(_, Finding::Work(found))] = &report.places[..] else { panic!("{report:?}") };
            assert_eq!((found.items, found.claimed, found.set_aside), (299, Some(1), Some(1)));
            assert!(found.claims.len() == 1 && report.failed.is_empty(), "{report:?}");
        }
    }

    #[tokio::test]
    async fn a_tree_with_the_same_directory_names_is_searched() {
        let conn = MemoryConn::new();
        tree::ensure_path(&conn, "/shop/claims").await.unwrap();
        let lock = "/shop/items/chair/lock-";
        tree::create_all(&conn, lock, "", Mode::EphemeralSequential).await.unwrap();
        let report =
            WhoReport::below(&conn, &ZkPath::new("/shop").unwrap(), 100, |_| {}).await.unwrap();
        assert!(matches!(report.places[..], [(_, Finding::Queue(_))]), "{report:?}");
    }
}
