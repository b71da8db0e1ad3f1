//! The read-only nodes above the cells, which no ensemble stores: `/`, `/zk`, `/zookeeper` and its `config`.

use std::cmp::Ordering;

use bytes::Bytes;
use zkcells::{Acl, Cells, EventKind, Perms, Stat};
use zkcells_wire::server::watch_table::{Kinds, List};
use zkcells_wire::{
    ErrorCode, MultiRequest, MultiResult, OpCode, Request, Response, WatchEvent, raw,
};

use super::route::WatchChange;
use super::{ClientStop, MainPortClient};
use crate::gateway::paths::CONFIG;

/// The longest path outside the cells that may be watched. No node can ever appear there.
const MAX_WATCHED_PATH: usize = 4096;

impl MainPortClient {
    /// Returns the children of a node above the cells; `None` if there is no such node.
    fn children_above(&self, path: &str) -> Option<Vec<String>> {
        Some(match path {
            "" | "/" => vec!["zk".into(), "zookeeper".into()],
            Cells::PREFIX => self.core.cells().known().iter().map(ToString::to_string).collect(),
            "/zookeeper" => vec!["config".into()],
            CONFIG => Vec::new(),
            _ => return None,
        })
    }

    /// Returns the result of a request for a path outside all cells, without setting a watch.
    pub(super) fn read_above(&self, request: &Request) -> Result<Response, ErrorCode> {
        let path = request.path().unwrap_or_default();
        let is_create = matches!(
            request.op(),
            OpCode::Create | OpCode::Create2 | OpCode::CreateContainer | OpCode::CreateTtl
        );
        let Some(children) = self.children_above(path) else {
            let is_write = is_create
                || matches!(request.op(), OpCode::Delete | OpCode::SetData | OpCode::SetAcl);
            if is_write && !path.starts_with('/') {
                return Err(ErrorCode::BAD_ARGUMENTS);
            }
            let has_parent =
                path.rsplit_once('/').is_some_and(|it| self.children_above(it.0).is_some());
            return Err(if is_create && has_parent {
                ErrorCode::NO_AUTH
            } else {
                ErrorCode::NO_NODE
            });
        };
        let stat =
            Stat { num_children: children.len().try_into().unwrap_or(i32::MAX), ..Stat::default() };
        Ok(match request {
            Request::GetData { .. } => Response::GetData { data: Some(Bytes::new()), stat },
            Request::Exists { .. } => Response::Exists { stat },
            Request::GetChildren { .. } => Response::GetChildren { children },
            Request::GetChildren2 { .. } => Response::GetChildren2 { children, stat },
            Request::GetAcl { .. } => {
                Response::GetAcl { acl: vec![Acl::world(Perms::READ).into()], stat }
            }
            Request::Check { version: -1 | 0, .. } => Response::Check { stat },
            Request::Check { .. } => return Err(ErrorCode::BAD_VERSION),
            // It would have to count the nodes of all cells.
            Request::GetAllChildrenNumber { .. } => return Err(ErrorCode::UNIMPLEMENTED),
            // Libraries that create all parents ignore only this error.
            _ if is_create => return Err(ErrorCode::NODE_EXISTS),
            _ => return Err(ErrorCode::NO_AUTH),
        })
    }

    /// Answers a request for a path outside all cells.
    pub(super) fn answer_above(&mut self, request: &Request) -> Result<Response, ErrorCode> {
        let path = request.path().unwrap_or_default();
        if let Some(kinds) = self.kinds_of(request) {
            let (kinds, remove) = kinds?;
            let has_watch = self.watches_above.has(0, path, kinds);
            self.watches_above.remove(0, path, remove);
            return has_watch.then_some(Response::CheckWatches {}).ok_or(ErrorCode::NO_WATCHER);
        }
        let result = match request {
            // It would need a dedicated session in every cell.
            Request::AddWatch { mode: 1, .. } if matches!(path, "/" | Cells::PREFIX) => {
                Err(ErrorCode::UNIMPLEMENTED)
            }
            Request::AddWatch { mode: 0 | 1, .. } => Ok(Response::AddWatch { error: 0 }),
            Request::AddWatch { .. } => Err(ErrorCode::MARSHALLING),
            request => self.read_above(request),
        };
        match (WatchChange::of(request), &result) {
            (WatchChange::Add(kinds), Ok(_)) => self.watch_above(path, kinds),
            (WatchChange::AddOnAnyNode, _) => self.watch_above(path, Kinds::DATA),
            _ => {}
        }
        result
    }

    fn watch_above(&mut self, path: &str, kinds: Kinds) {
        if path.len() <= MAX_WATCHED_PATH {
            self.watches_above.add(0, path, kinds);
        }
    }

    /// Answers a multi that is not within one cell. It succeeds only if it checks nodes above the cells.
    pub(super) fn multi_above(&mut self, ops: &MultiRequest) -> Result<Response, ErrorCode> {
        if ops.0.iter().any(|op| matches!(op.op(), OpCode::GetData | OpCode::GetChildren)) {
            return Err(ErrorCode::MARSHALLING);
        }
        let routes: Vec<_> =
            ops.0.iter().map(|op| self.locate(op.path().unwrap_or_default())).collect();
        let results = ops.0.iter().zip(&routes).map(|(op, route)| match route {
            _ if Some(route) != routes.first() => Err(ErrorCode::BAD_ARGUMENTS),
            // The multi fails at a later operation.
            Some(_) => Err(ErrorCode::OK),
            None => self.read_above(op),
        });
        let mut results: Vec<_> = results.collect();
        let has_failed =
            |result: &Result<_, _>| result.as_ref().is_err_and(|code| *code != ErrorCode::OK);
        if let Some(failed) = results.iter().position(has_failed) {
            for (index, result) in results.iter_mut().enumerate() {
                match index.cmp(&failed) {
                    Ordering::Less => *result = Err(ErrorCode::OK),
                    Ordering::Equal => {}
                    Ordering::Greater => *result = Err(ErrorCode::RUNTIME_INCONSISTENCY),
                }
            }
        }
        Ok(Response::Multi { results: MultiResult(results) })
    }

    /// Restores a watch outside all cells. The list of cells may have changed while the client was disconnected.
    pub(super) fn restore_above(&mut self, list: List, path: &str) {
        let pzxid = i64::from(path == Cells::PREFIX);
        let stat = self.children_above(path).map(|_| Stat { pzxid, ..Stat::default() });
        match list.missed(stat, 0) {
            Some(kind) => self.put_event_above(kind, path),
            None => self.watch_above(path, list.kinds()),
        }
    }

    fn put_event_above(&mut self, kind: EventKind, path: &str) {
        raw::put_event(&mut self.socket.output, -1, &WatchEvent::of(kind, path.into()));
    }

    /// Fires the watches on the list of cells. A client that watches a path in a new cell must reconnect.
    pub(super) fn on_cells_changed(&mut self) -> Result<(), ClientStop> {
        if !self.watches_above.fire(Cells::PREFIX, EventKind::ChildrenChanged).is_empty() {
            self.put_event_above(EventKind::ChildrenChanged, Cells::PREFIX);
        }
        let watched: Vec<_> = self.watches_above.paths().cloned().collect();
        if watched.iter().any(|path| self.locate(path).is_some()) {
            Err(ClientStop::Disconnect)
        } else {
            Ok(())
        }
    }
}
