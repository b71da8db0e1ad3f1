//! `VirtualNodes`: the read-only nodes above the cells, which no ensemble stores: `/`, `/zk`, `/zookeeper` and its `config`.

use bytes::Bytes;
use zkcells::{Acl, Cells, EventKind, Perms, Stat};
use zkcells_wire::server::watch_table::{Kinds, List, WatchTable};
use zkcells_wire::{ErrorCode, MultiRequest, OpCode, Request, Response, WatchEvent, raw};

use super::client::Client;
use super::{Context, SOLE_WATCHER};
use crate::gateway::cache::entries::WatchUsage;
use crate::gateway::ports::watch_change::WatchChange;
use crate::mount::CONFIG;

/// The modes of `addWatch`.
const PERSISTENT: i32 = 0;
const RECURSIVE: i32 = 1;

/// The kinds of watches that a `checkWatches` or `removeWatches` asks about, and the kinds that it removes.
pub(super) type Removal = Result<(Kinds, Kinds), ErrorCode>;

/// Returns the kinds of watches in `request`, if it is a `checkWatches` or `removeWatches`.
pub(super) fn removal(client: &Client, request: &Request) -> Option<Removal> {
    let kinds = |kind: &i32| Kinds::of(*kind, client.core.options.version >= [3, 9, 0]);
    match request {
        Request::CheckWatches { kind, .. } => Some(kinds(kind).map(|kinds| (kinds, Kinds::NONE))),
        Request::RemoveWatches { kind, .. } => Some(kinds(kind).map(|kinds| (kinds, kinds))),
        _ => None,
    }
}

/// Returns the reply to a `checkWatches` or `removeWatches`. Neither has a body.
pub(super) fn removal_reply(has_watch: bool) -> Result<Response, ErrorCode> {
    has_watch.then_some(Response::CheckWatches {}).ok_or(ErrorCode::NO_WATCHER)
}

fn is_read(op: &Request) -> bool {
    matches!(op.op(), OpCode::GetData | OpCode::GetChildren)
}

/// Fails as a server does if a multi-read has another operation.
pub(super) fn check_multi_read(ops: &MultiRequest) -> Result<(), ErrorCode> {
    if ops.0.iter().all(is_read) { Ok(()) } else { Err(ErrorCode::MARSHALLING) }
}

/// The watches of a client outside all cells.
#[derive(Default)]
pub(super) struct VirtualNodes {
    /// Only the list of cells can change, so the other watches are kept only to be checked and removed.
    watches: WatchTable,
}

impl VirtualNodes {
    /// Returns the children of a node above the cells; `None` if there is no such node.
    fn children(client: &Client, path: &str) -> Option<Vec<String>> {
        Some(match path {
            "" | "/" => vec!["zk".into(), "zookeeper".into()],
            Cells::PREFIX => client.core.cells().known().iter().map(ToString::to_string).collect(),
            "/zookeeper" => vec!["config".into()],
            CONFIG => Vec::new(),
            _ => return None,
        })
    }

    /// Returns the result of a read of a path outside all cells, without setting a watch.
    pub(super) fn read(client: &Client, request: &Request) -> Result<Response, ErrorCode> {
        let path = request.path().unwrap_or_default();
        let children = Self::children(client, path).ok_or(ErrorCode::NO_NODE)?;
        let stat =
            Stat { num_children: children.len().try_into().unwrap_or(i32::MAX), ..Stat::default() };
        Ok(match request {
            Request::GetData { .. } => Response::GetData { data: Some(Bytes::new()), stat },
            Request::Exists { .. } => Response::Exists { stat },
            Request::GetChildren { .. } => Response::GetChildren { children },
            Request::GetChildren2 { .. } => Response::GetChildren2 { children, stat },
            // As on a `MetaConn`, the ACL is open although writes fail, so that a copy of the node is not locked.
            Request::GetAcl { .. } => {
                Response::GetAcl { acl: vec![Acl::world(Perms::ALL).into()], stat }
            }
            // `getAllChildrenNumber` would have to count the nodes of all cells.
            _ => return Err(ErrorCode::UNIMPLEMENTED),
        })
    }

    /// Replies to a request for a path outside all cells.
    pub(super) fn respond(
        &mut self,
        client: &Client,
        request: &Request,
    ) -> Result<Response, ErrorCode> {
        let path = request.path().unwrap_or_default();
        if let Some(kinds) = removal(client, request) {
            let (kinds, remove) = kinds?;
            let has_watch = self.watches.has(SOLE_WATCHER, path, kinds);
            self.watches.remove(SOLE_WATCHER, path, remove);
            return removal_reply(has_watch);
        }
        let result = match request {
            // It would need a dedicated session in every cell.
            Request::AddWatch { mode: RECURSIVE, .. } if matches!(path, "/" | Cells::PREFIX) => {
                Err(ErrorCode::UNIMPLEMENTED)
            }
            Request::AddWatch { mode: PERSISTENT | RECURSIVE, .. } => {
                Ok(Response::AddWatch { error: 0 })
            }
            Request::AddWatch { .. } => Err(ErrorCode::MARSHALLING),
            request => Self::read(client, request),
        };
        let (added, _) = WatchChange::of(request)
            .effect(result.as_ref().err().copied().unwrap_or(ErrorCode::OK));
        self.watches.add(SOLE_WATCHER, path, added);
        result
    }

    /// Restores a watch outside all cells. The list of cells may have changed while the client was disconnected.
    pub(super) fn restore(&mut self, cx: &mut Context, list: List, path: &str) {
        // A `pzxid` after the zxid 0 makes a child watch on `/zk` always fire. The other nodes never change.
        let pzxid = i64::from(path == Cells::PREFIX);
        let stat = Self::children(&cx.client, path).map(|_| Stat { pzxid, ..Stat::default() });
        match list.missed(stat, 0) {
            Some(kind) => put_event(cx, kind, path),
            None => self.watches.add(SOLE_WATCHER, path, list.kinds()),
        }
    }

    /// Fires the watches on the list of cells.
    pub(super) fn on_cells_changed(&mut self, cx: &mut Context) {
        if !self.watches.fire(Cells::PREFIX, EventKind::ChildrenChanged).is_empty() {
            put_event(cx, EventKind::ChildrenChanged, Cells::PREFIX);
        }
    }

    pub(super) fn watch_usage(&self) -> WatchUsage {
        WatchUsage::of(&self.watches, SOLE_WATCHER)
    }
}

fn put_event(cx: &mut Context, kind: EventKind, path: &str) {
    raw::put_event(&mut cx.output, -1, &WatchEvent::of(kind, path.into()));
}
