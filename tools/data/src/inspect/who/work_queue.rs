//! Counts the items of a work queue and reads its claims, for `zk who` and `/v1/who`.
//!
//! Counts come from the stats of directories, so their cost does not grow with the queue. The exception is
//! Curator's layout, whose items are the children of the queue itself.

use zkcells::internal::if_exists;
use zkcells::recipes::Owner;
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
        let (dirs, claims) = if layout == "native" {
            let items = path.child("items");
            let buckets = children(conn, &items).await?;
            // An empty `items` alone is too little evidence of a queue.
            let lacks_evidence = buckets.is_empty() && !names.iter().any(|name| name == "claims");
            if lacks_evidence || !buckets.iter().all(|name| is_bucket(name)) {
                return Ok(None);
            }
            (buckets.iter().map(|name| items.child(name)).collect(), "claims")
        } else if layout == "kazoo" {
            (vec![path.child("entries")], "taken")
        } else {
            return Self::find_curator(conn, path, names).await;
        };
        let claims = path.child(claims);
        let (items, set_aside, mut names) = tokio::try_join!(
            count_children(conn, dirs),
            count_children(conn, vec![path.child("failed")]),
            children(conn, &claims),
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
        Ok(Some(WorkQueue { layout, items, claimed, set_aside, claims }))
    }

    async fn find_curator(
        conn: &dyn Conn,
        path: &ZkPath,
        names: &[String],
    ) -> Result<Option<Self>, Error> {
        let Some(last) = names.iter().max() else { return Ok(None) };
        // The claims in a lock path have the same names, and so have the entries of ClickHouse's replication queue.
        let is_curator_item = match conn.get(path.child(last)).await {
            Ok(node) => !node.stat.is_ephemeral() && node.data.starts_with(&CURATOR_HEADER),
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
fn layout_of(names: &[String]) -> Option<&'static str> {
    let has = |wanted: &str| names.iter().any(|name| name == wanted);
    let only = |known: &[&str]| names.iter().all(|name| known.contains(&name.as_str()));
    let is_curator_item = |name: &String| {
        let digits = name.bytes().rev().take_while(u8::is_ascii_digit).count();
        name.starts_with("queue-") && digits >= 10
    };
    if has("items") && only(&NATIVE) {
        Some("native")
    } else if has("entries") && has("taken") && only(&KAZOO) {
        Some("kazoo")
    } else {
        // Other children may be locks, which a queue would hide.
        (!names.is_empty() && names.iter().all(is_curator_item)).then_some("curator")
    }
}

/// The format version with which the data of Curator's items starts.
const CURATOR_HEADER: [u8; 4] = [0, 1, 0, 1];
/// The children of a queue with the native layout.
const NATIVE: [&str; 5] = ["items", "claims", "failed", "receipts", "idle"];
/// The children of Kazoo's `LockingQueue`, and those that this crate adds.
const KAZOO: [&str; 5] = ["entries", "taken", "failed", "receipts", "idle"];

/// Whether `name` begins with a priority, as the directories of native items do.
fn is_bucket(name: &str) -> bool {
    let priority = name.strip_suffix("-delayed").unwrap_or(name);
    priority.len() == 3 && priority.bytes().all(|byte| byte.is_ascii_digit())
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
