//! `Binding`: what a name in paths, such as `local`, stands for until a reload changes that.
//!
//! A reload *ends* a binding if it gives the name another cell, root or connection. Watches that were set through that
//! name then report the end of the session, even if the session continues under another name. So views and caches start
//! again, and need not know about reloads.

use std::fmt;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::channel::oneshot;
use parking_lot::Mutex;

use crate::cells::CellConfig;
use crate::conn::spans::in_call_span;
use crate::conn::{Conn, Pending};
use crate::model::{CellName, Error, ErrorKind, Op, Rebase, Reply, Request, Watch, WatchEnd};

/// The tie between a name and the nodes of one cell.
pub(super) struct Binding {
    pub(super) cell: CellName,
    mount: Rebase,
    ended: WatchEnd,
    state: Mutex<BindingState>,
}

struct BindingState {
    /// `None` once the binding has ended.
    end: Option<oneshot::Sender<()>>,
    has_owned_nodes: bool,
}

impl Binding {
    pub(super) fn new(cell: &CellConfig) -> Arc<Binding> {
        let (end, ended) = oneshot::channel();
        let ended = async move {
            // If the pool is only dropped, watches end with their sessions.
            if ended.await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        Arc::new(Binding {
            cell: cell.name.clone(),
            mount: cell.mount(),
            ended: ended.boxed().shared(),
            state: Mutex::new(BindingState { end: Some(end), has_owned_nodes: false }),
        })
    }

    /// Whether `cell` has the name and the root for which this was made.
    pub(super) fn points_to(&self, cell: &CellConfig) -> bool {
        self.mount == cell.mount()
    }

    /// Ends all watches. Returns whether ephemeral nodes or leases were ever requested.
    pub(super) fn end(&self) -> bool {
        let mut state = self.state.lock();
        if let Some(end) = state.end.take() {
            // Cannot fail: `self.ended` has the receiver.
            let _ = end.send(());
        }
        state.has_owned_nodes
    }

    /// Notes a request for an ephemeral node or a lease. Returns `false` if it is too late for a reload to see that.
    pub(super) fn admit_owned_node(&self) -> bool {
        let mut state = self.state.lock();
        state.has_owned_nodes = true;
        state.end.is_some()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().end.is_none()
    }
}

/// A connection whose watches end with a [`Binding`].
pub(super) struct BoundConn {
    pub(super) inner: Arc<dyn Conn>,
    pub(super) binding: Arc<Binding>,
}

impl Conn for BoundConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        // A sender that remembers the reply must be able to tell when the name leads elsewhere.
        if let Some(provenance) = &request.route.provenance {
            let binding = self.binding.clone();
            provenance.add(move || !binding.has_ended());
        }
        let op = &request.op;
        // A pin ties the requests of one operation, such as a read and its write, to the binding of the first request.
        let has_moved = request.route.pin.as_ref().is_some_and(|pin| {
            let binding = self.binding.clone();
            !pin.admit(move || !binding.has_ended())
        });
        let owns_node = op.creates_ephemeral() || matches!(op, Op::Lease { .. });
        if has_moved || (owns_node && !self.binding.admit_owned_node()) {
            return Pending::ready(Err(reloaded(op.name(), request.path.as_str())));
        }
        let follows_session = op.watch_kind().is_some()
            || matches!(op, Op::WatchTree | Op::Session)
            || (request.session.is_some() && !op.is_write());
        let name = op.name();
        let reply =
            in_call_span(self.binding.cell.as_str(), request, |request| self.inner.call(request));
        if !follows_session {
            return reply;
        }
        let ended = self.binding.ended.clone();
        let binding = self.binding.clone();
        let convert = move |err: Error| match err.kind() {
            // The reload has closed only the old connection. `Closed` would stop a view permanently, so ask for a
            // retry.
            ErrorKind::Closed if binding.has_ended() => reloaded(name, err.path()),
            _ => err,
        };
        reply.map_err(convert.clone()).and_then(move |reply| match reply {
            Reply::Many(all) => {
                Ok(Reply::Many(all.into_iter().map(|one| one.map_err(&convert)).collect()))
            }
            reply => Ok(watch_until(reply, &ended)),
        })
    }

    fn close(&self) -> Pending<()> {
        self.inner.close()
    }
}

pub(super) fn reloaded(op: &'static str, path: &str) -> Error {
    let why = "the configuration of its cell has changed; try again";
    Error::new(op, path, ErrorKind::SessionExpired).with_detail(why)
}

fn watch_until(reply: Reply, end: &WatchEnd) -> Reply {
    let until = |watch: Watch| watch.until(end.clone());
    match reply {
        Reply::Node(node, watch) => Reply::Node(node, watch.map(until)),
        Reply::Children(children, watch) => Reply::Children(children, watch.map(until)),
        Reply::Exists(stat, watch) => Reply::Exists(stat, watch.map(until)),
        Reply::Tree(tree) => Reply::Tree(tree.until(end.clone())),
        other => other,
    }
}

impl fmt::Display for BoundConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

impl fmt::Debug for BoundConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BoundConn").field("inner", &self.inner).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Intercept;
    use crate::cells::Cells;
    use crate::conn::meta::MetaConn;
    use crate::conn::meta::pool::ConnCache;
    use crate::conn::scoped::ScopedConn;
    use crate::conn::{ConnExt as _, MemoryConn};
    use crate::model::{Mode, Multi, Read, Version, ZkPath};
    use crate::recipes::Counter;

    fn cells_in(local: &str) -> Cells {
        let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:");
        cells.local_cell(local).build().unwrap()
    }

    #[tokio::test]
    async fn an_operation_does_not_follow_a_name_to_another_cell() {
        const PATH: &str = "/zk/local/n";
        for call in ["change", "change once", "add", "remove_all"] {
            for local in ["nyc", "sjc"] {
                let pool = ConnCache::new(cells_in("nyc"));
                let tree = Arc::new(MetaConn::from_cache(pool.clone()));
                for path in ["/zk/nyc/n", "/zk/sjc/n"] {
                    tree.create(path, "1", Mode::Persistent).await.unwrap();
                }
                let conn = Intercept::new(tree.clone()).on(move |request| {
                    if request.op.is_write() {
                        pool.replace(cells_in(local)).unwrap();
                    }
                    None
                });
                let options = crate::conn::change::ChangeOptions::default();
                let options = if call == "change once" { options.exactly_once() } else { options };
                let result = match call {
                    "add" => Counter::new(conn, PATH).add(1).await.map(drop),
                    "remove_all" => crate::tree::remove_all(&*conn, PATH).await.map(drop),
                    _ => conn.retry_change(PATH, options, |_| Ok(Some("2"))).await.map(drop),
                };
                let is_intact = tree.get("/zk/sjc/n").await.is_ok_and(|node| node.data == "1");
                let row = format!("{call} with {local} as the local cell");
                assert!(is_intact, "{row}: the node in sjc has changed");
                assert_eq!(result.is_ok(), local == "nyc", "{row}: {result:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_multi_marks_the_name_of_each_ephemeral_node() {
        let pool = ConnCache::new(cells_in("nyc"));
        let tree = MetaConn::from_cache(pool.clone());
        let ops = Multi::new().check("/zk/nyc", Version::Any);
        crate::ConnExt::multi(&tree, ops.create("/zk/local/b", "", Mode::Ephemeral)).await.unwrap();
        assert!(pool.route("local").unwrap().binding.end());
    }

    #[tokio::test]
    async fn reads_that_a_reload_interrupts_report_the_end_of_their_session() {
        let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
        let binding = Binding::new(&cells.cell(&CellName::new("nyc").unwrap()).unwrap());
        let inner = Intercept::new(Arc::new(MemoryConn::new()));
        let session = inner.session("/").await.unwrap();
        inner.on(|request| {
            let closed = request.error(ErrorKind::Closed);
            Some(Pending::ready(match request.op {
                Op::ReadMany(_) => Ok(Reply::Many(vec![Err(closed)])),
                _ => Err(closed),
            }))
        });
        let conn = BoundConn { inner, binding: binding.clone() };
        let conn = ScopedConn::new(conn).with_session(&session);
        for kind in [ErrorKind::Closed, ErrorKind::SessionExpired] {
            assert_eq!(conn.get("/").await.unwrap_err().kind(), kind);
            let replies = conn.read_many([Read::Get(ZkPath::root())]).await.unwrap();
            assert_eq!(replies[0].as_ref().unwrap_err().kind(), kind);
            binding.end();
        }
    }
}
