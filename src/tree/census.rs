//! `Census`: bounds many lists of one subtree by a count of its nodes, so that they need no stat each.
//!
//! All lists together have at most the nodes that the count has, and that no list has shown yet. If these *unseen* names
//! are few, as at the last level of a tree, the connection reserves room for them once. A count ages like a size.
//!
//! A count costs the server a pass over its whole tree. So only a large level is counted, and only if its latest lists
//! were nearly empty. A level is therefore listed in *parts*, the first of which is a sample.

use std::sync::Arc;
use std::time::Duration;

use super::read::Window;
use crate::conn::Conn;
use crate::model::{
    ErrorKind, Moment, Op, ReadReply, Reply, Request, Result, SizeEstimate, ZkPath,
};

/// With fewer lists, their stats cost no more than a sample and a count.
const MIN_COUNTED_LISTS: usize = 4000;
/// The most lists that one count covers. They are sent within the round trips for which it holds.
const MAX_COUNTED_LISTS: usize = 20_000;
/// After this many lists without a count, their names show whether one would pay now.
const MAX_UNCOUNTED_LISTS: usize = 20_000;
/// A sample is one multi-read, whose reply also shows the connection that its server can count.
const SAMPLED_LISTS: usize = 2;
/// A connection with default options has no room for more.
const MAX_UNSEEN_NAMES: usize = 4096;
/// A server that needs longer for a count has too large a tree.
const MAX_COUNT_TIME: Duration = Duration::from_millis(500);

/// The next lists of a level.
pub(crate) struct Part {
    pub(crate) lists: usize,
    /// The most names in all of them, and when the nodes were counted.
    unseen: Option<(Arc<usize>, Moment)>,
}

impl Part {
    /// Returns a part without a bound.
    pub(crate) fn uncounted(lists: usize) -> Self {
        Part { lists, unseen: None }
    }

    /// How many of its lists should be requested at once.
    pub(crate) fn window(&self) -> Window {
        if self.unseen.is_some() { Window::COUNTED } else { Window::BULK }
    }

    /// Adds the bound to `request`, which reads some lists of this part.
    pub(crate) fn bound(&self, request: Request) -> Request {
        let Some((names, at)) = self.unseen.clone() else { return request };
        let node_size = Some(SizeEstimate { bytes: 0, at });
        Request { node_size, unseen_names: Some(names), ..request }
    }
}

/// What the lists of one subtree have shown so far.
pub(crate) struct Census {
    top: ZkPath,
    /// The names in all lists.
    seen: usize,
    /// The lists of the latest part, and their names.
    latest_lists: usize,
    latest_names: usize,
    /// Whether a count has failed, or the subtree has lost nodes, whose place in a count unseen ones could take.
    is_void: bool,
}

impl Census {
    pub(crate) fn new(top: ZkPath) -> Self {
        Census { top, seen: 0, latest_lists: 0, latest_names: 0, is_void: false }
    }

    /// Notes the list of the top or of a descendant. No node may be listed twice.
    pub(crate) fn note(&mut self, list: &Result<ReadReply>) {
        self.latest_lists += 1;
        match list {
            Ok(ReadReply::Children(names)) => {
                self.seen += names.len();
                self.latest_names += names.len();
            }
            Err(err) if err.kind() == ErrorKind::NoAuth => {}
            _ => self.is_void = true,
        }
    }

    /// Returns the next part of a level that has `total` lists, of which `listed` are done.
    pub(crate) async fn next_part(&mut self, conn: &dyn Conn, listed: usize, total: usize) -> Part {
        let left = total - listed;
        let lists = std::mem::take(&mut self.latest_lists);
        let names = std::mem::take(&mut self.latest_names);
        if self.is_void || left < MIN_COUNTED_LISTS {
            return Part::uncounted(left);
        }
        if listed == 0 {
            return Part::uncounted(SAMPLED_LISTS);
        }
        if names.saturating_mul(left) <= MAX_UNSEEN_NAMES.saturating_mul(lists) {
            let at = Moment::now();
            match self.count_unseen(conn).await {
                Some(names) if names <= MAX_UNSEEN_NAMES => {
                    // The next count would cost the server as much, and would expire as early.
                    self.is_void = at.elapsed() > MAX_COUNT_TIME;
                    let unseen = Some((Arc::new(names), at));
                    return Part { lists: left.min(MAX_COUNTED_LISTS), unseen };
                }
                // The names may all be in a few lists, so more samples would mislead again.
                Some(_) => return Part::uncounted(left),
                None => self.is_void = true,
            }
        }
        Part::uncounted(left.min(MAX_UNCOUNTED_LISTS))
    }

    async fn count_unseen(&self, conn: &dyn Conn) -> Option<usize> {
        match conn.call(Request::new(Op::CountDescendants, self.top.clone())).await {
            Ok(Reply::Count(count)) => count?.checked_sub(self.seen),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::Intercept;
    use crate::conn::{ConnExt as _, MemoryConn, Pending};
    use crate::model::{Mode, Version};
    use crate::tree::{create_many, walk};
    use crate::wildcard::resolve;

    /// What a connection was asked for.
    #[derive(Debug, Default, PartialEq, Eq)]
    struct Seen {
        counts: usize,
        bounded_lists: usize,
        /// The bound of those lists.
        names: Option<usize>,
    }

    /// Returns `/t` with so many children, of which those in `parents` have so many children each.
    async fn tree(children: usize, parents: &[(usize, usize)]) -> MemoryConn {
        let mut paths: Vec<_> = (0..children).map(|n| format!("/t/{n:05}")).collect();
        for (parent, count) in parents {
            paths.extend((0..*count).map(|n| format!("/t/{parent:05}/{n}")));
        }
        let conn = MemoryConn::new();
        create_many(&conn, paths.into_iter().map(|path| (path, "")), Mode::Persistent)
            .await
            .unwrap();
        conn
    }

    /// Wraps `conn`, so that each count has the result `count`.
    fn counting(conn: MemoryConn, count: Result<Option<usize>>) -> (impl Conn, Arc<Mutex<Seen>>) {
        let seen = Arc::new(Mutex::new(Seen::default()));
        let noted = seen.clone();
        let conn = Intercept::new(Arc::new(conn)).on(move |request| {
            let mut seen = noted.lock();
            if let (Op::ReadMany(reads), Some(names)) = (&request.op, &request.unseen_names) {
                seen.bounded_lists += reads.len();
                seen.names = Some(**names);
            }
            let is_count = matches!(request.op, Op::CountDescendants);
            seen.counts += usize::from(is_count);
            is_count.then(|| Pending::ready(count.clone().map(Reply::Count)))
        });
        (conn, seen)
    }

    #[tokio::test]
    async fn only_a_large_level_with_few_names_is_bounded_by_a_count() {
        let unbounded = |counts| Seen { counts, ..Seen::default() };
        let bounded = |names| Seen { counts: 1, bounded_lists: 4998, names: Some(names) };
        let failure = Err(ErrorKind::Unsupported.into());
        for (case, children, parents, count, expected) in [
            ("leaves", 5000, vec![], Ok(Some(5000)), bounded(0)),
            ("a few names", 5000, vec![(70, 300)], Ok(Some(5300)), bounded(300)),
            ("too many names", 5000, vec![], Ok(Some(9097)), unbounded(1)),
            ("fewer nodes than were listed", 5000, vec![], Ok(Some(4999)), unbounded(1)),
            ("declined", 5000, vec![], Ok(None), unbounded(1)),
            ("failed", 5000, vec![], failure, unbounded(1)),
            ("names in the sample", 5000, vec![(0, 2), (1, 2)], Ok(Some(5004)), unbounded(0)),
            ("a small level", 3000, vec![], Ok(Some(3000)), unbounded(0)),
        ] {
            let grandchildren: usize = parents.iter().map(|(_, count)| count).sum();
            let (conn, seen) = counting(tree(children, &parents).await, count);
            assert_eq!(walk(&conn, "/t").await.unwrap().len(), children + grandchildren, "{case}");
            assert_eq!(std::mem::take(&mut *seen.lock()), expected, "{case}");
            let found = resolve(&conn, "/t/*/*").await.unwrap().complete().unwrap();
            assert_eq!((found.len(), &*seen.lock()), (grandchildren, &expected), "{case}");
        }
    }

    /// A cache may have all lists, and must serve them while its cell is down.
    #[tokio::test]
    async fn a_cache_sends_no_count() {
        let (conn, seen) = counting(tree(5000, &[]).await, Ok(Some(5000)));
        assert_eq!(
            walk(&crate::CachedConn::new(conn, Default::default()), "/t").await.unwrap().len(),
            5000
        );
        assert_eq!(*seen.lock(), Seen::default());
    }

    #[tokio::test]
    async fn a_subtree_that_loses_nodes_is_not_counted() {
        let memory = tree(5000, &[]).await;
        let other = memory.ensemble().connect();
        let (conn, seen) = counting(memory, Ok(Some(5000)));
        let conn = Intercept::new(Arc::new(conn)).on(move |request| {
            if matches!(request.op, Op::ReadMany(_)) {
                drop(other.delete("/t/00000", Version::Any).start());
            }
            None
        });
        assert_eq!(walk(&conn, "/t").await.unwrap().len(), 4999);
        assert_eq!(*seen.lock(), Seen::default());
    }
}
