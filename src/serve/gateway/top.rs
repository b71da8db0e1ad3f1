//! Answers gateway requests for the virtual, read-only nodes `/` and `/zk`, which no quorum stores.

use bytes::Bytes;

use crate::cells::Cells;
use crate::node::{Perms, Stat};
use crate::wire::{Acl, ErrorCode, Request, Response};

/// Whether `path` is outside all cells, or is a cell's `zookeeper/config`, which the gateway hides.
pub(super) fn is_above_cells(path: &str) -> bool {
    match path.strip_prefix("/zk/") {
        None => true,
        // Curator would read this node, and replace the gateway's address by the servers listed in it.
        Some(rest) => rest.split_once('/').is_some_and(|(_, rest)| rest == "zookeeper/config"),
    }
}

/// Answers a request for a path that [`is_above_cells`].
pub(super) fn answer(request: &Request, path: &str, cells: &Cells) -> Result<Response, ErrorCode> {
    let children: Vec<String> = match path {
        "/" => vec!["zk".into()],
        "/zk" => cells.known().iter().map(ToString::to_string).collect(),
        _ => {
            return Err(match request {
                Request::Create { .. }
                | Request::Create2 { .. }
                | Request::CreateContainer { .. }
                | Request::CreateTtl { .. } => ErrorCode::NO_AUTH,
                _ => ErrorCode::NO_NODE,
            });
        }
    };
    let stat =
        Stat { num_children: children.len().try_into().unwrap_or(i32::MAX), ..Stat::default() };
    Ok(match request {
        Request::GetData { .. } => Response::GetData { data: Some(Bytes::new()), stat },
        Request::Exists { .. } => Response::Exists { stat },
        Request::GetChildren { .. } => Response::GetChildren { children },
        Request::GetChildren2 { .. } => Response::GetChildren2 { children, stat },
        Request::GetAcl { .. } => {
            let acl = crate::node::Acl::world(Perms::READ);
            Response::GetAcl { acl: vec![Acl::from(acl)], stat }
        }
        Request::Sync { path } => Response::Sync { path: path.clone() },
        // Libraries that create all parents ignore only this error.
        Request::Create { .. }
        | Request::Create2 { .. }
        | Request::CreateContainer { .. }
        | Request::CreateTtl { .. } => return Err(ErrorCode::NODE_EXISTS),
        _ => return Err(ErrorCode::NO_AUTH),
    })
}
