//! `ScatterGather`: splits a request that spans cells into one part for each, and makes one reply of their results.
//!
//! A cell is identified by the index of its [route](super::routes).
//! The read port rejects writes, so a write has at most one part: the `exists` that decides which error it gets.

use zkcells_wire::{ErrorCode, MultiRequest, MultiResult, Request, Response};

use super::routes::Place;
use super::virtual_nodes::VirtualNodes;
use super::writes::path_to_create;
use super::{Context, Stop};
use crate::gateway::upstream::link::MAX_REPLY;

type Reply = Result<Response, ErrorCode>;

/// The results of the parts of the first request so far, each with its route.
#[derive(Default)]
pub(super) struct ScatterGather {
    results: Vec<(usize, Reply)>,
    bytes: usize,
}

/// Returns the parts of `request`, each with its route.
pub(super) fn parts(cx: &mut Context, request: &Request) -> Vec<(usize, Request)> {
    if let Some(path) = path_to_create(request)
        && let Place::Cell(index) = cx.routes.locate(&cx.client, path)
    {
        return vec![(index, exists(path))];
    }
    let mut parts = Vec::new();
    let places = places(cx, request);
    for index in cx.routes.indexes() {
        let route = &cx.routes[index];
        // A `sync` goes only to the cells in use. Any other cell gets a `sync` before the client's first read there.
        let is_in_use =
            route.session.is_some() || (route.is_entered && !route.upstream().is_enforcing());
        let part = match request {
            Request::Sync { .. } if is_in_use => {
                Request::Sync { path: route.mount().root().into() }
            }
            Request::MultiRead { ops } if places.contains(&Place::Cell(index)) => {
                let own =
                    ops.0.iter().zip(&places).filter(|(_, place)| **place == Place::Cell(index));
                Request::MultiRead { ops: MultiRequest(own.map(|(op, _)| op.clone()).collect()) }
            }
            _ => continue,
        };
        parts.push((index, part));
    }
    parts
}

/// Returns where each operation of a multi-read is.
pub(super) fn places(cx: &mut Context, request: &Request) -> Vec<Place> {
    let Request::MultiRead { ops } = request else { return Vec::new() };
    ops.0.iter().map(|op| cx.routes.locate(&cx.client, op.path().unwrap_or_default())).collect()
}

impl ScatterGather {
    /// Adds the result of a part, whose reply had this many `bytes`.
    pub(super) fn add(&mut self, route: usize, result: Reply, bytes: usize) -> Result<(), Stop> {
        self.bytes += bytes;
        self.results.push((route, result));
        if self.bytes > MAX_REPLY { Err(Stop::Disconnect) } else { Ok(()) }
    }

    /// Returns the error for `write`, which the read port never forwards.
    ///
    /// A create of an existing node gets `NodeExists`, because client libraries create their directories at startup
    /// and ignore only that error.
    pub(super) fn reject(&mut self, cx: &Context, write: &Request) -> ErrorCode {
        let found = std::mem::take(self).results.pop().map(|(_, result)| result);
        let read_virtual = || Some(VirtualNodes::read(&cx.client, &exists(path_to_create(write)?)));
        match found.or_else(read_virtual) {
            // A server checks the ACL only of a node that it has found, so `NO_AUTH` proves that the node exists.
            Some(Ok(_) | Err(ErrorCode::NO_AUTH)) => ErrorCode::NODE_EXISTS,
            // It is unknown whether the node exists, so the client gets an error that it can retry.
            Some(Err(code @ (ErrorCode::CONNECTION_LOSS | ErrorCode::THROTTLED_OP))) => code,
            _ => ErrorCode::NOT_READ_ONLY,
        }
    }

    /// Returns the reply to a `sync` or a multi-read. It fails if any part has failed.
    pub(super) fn collect(&mut self, cx: &mut Context, request: &Request) -> Reply {
        let results = std::mem::take(self).results;
        let responses = results.into_iter().map(|(route, result)| Ok((route, result?)));
        let responses = responses.collect::<Result<Vec<_>, _>>()?;
        let Request::MultiRead { ops } = request else {
            return Ok(Response::Sync { path: request.path().unwrap_or_default().into() });
        };
        let places = places(cx, request);
        // Each read starts with its result as a virtual node. Reads inside a cell are overwritten below.
        let mut results: Vec<_> =
            ops.0.iter().map(|op| VirtualNodes::read(&cx.client, op)).collect();
        for (route, response) in responses {
            let Response::MultiRead { results: found } = response else { continue };
            let own = results.iter_mut().zip(&places).filter(|it| *it.1 == Place::Cell(route));
            for ((result, _), found) in own.zip(found.0) {
                *result = found;
            }
        }
        Ok(Response::MultiRead { results: MultiResult(results) })
    }
}

fn exists(path: &str) -> Request {
    Request::Exists { path: path.into(), watch: false }
}
