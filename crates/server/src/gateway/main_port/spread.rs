//! `Spread`: splits a request that spans cells into one part for each, and makes one reply of their results.

use zkcells_wire::{ErrorCode, MultiRequest, MultiResult, OpCode, Request, Response};

use super::above::{Above, check_multi_read};
use super::routes::Place;
use super::session::Binding;
use super::{Context, Stop};
use crate::gateway::link::MAX_REPLY;

type Reply = Result<Response, ErrorCode>;

/// The results of the parts of the first request so far, each with its route.
#[derive(Default)]
pub(super) struct Spread {
    results: Vec<(usize, Reply)>,
    bytes: usize,
}

/// Returns the parts of `request`, each with its route.
pub(super) fn parts(cx: &mut Context, request: &Request) -> Vec<(usize, Request)> {
    let mut parts = Vec::new();
    let places = places(cx, request);
    for index in cx.routes.indexes() {
        let route = &cx.routes[index];
        let root = || route.mount().root().to_string();
        // Other cells catch up at the client's first request to them.
        let is_in_use =
            route.session.is_some() || (route.is_entered && !route.upstream().is_enforcing());
        let part = match request {
            Request::GetEphemerals { .. } if route.binding() == Binding::Listed => request.clone(),
            Request::Sync { .. } if is_in_use => Request::Sync { path: root() },
            // Clients use a multi of checks as a `sync` that the ensemble has to commit.
            Request::Multi { .. } if is_in_use => Request::Multi {
                ops: MultiRequest(vec![Request::Check { path: root(), version: -1 }]),
            },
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

/// Returns where each operation of a multi or a multi-read is.
pub(super) fn places(cx: &mut Context, request: &Request) -> Vec<Place> {
    let (Request::Multi { ops } | Request::MultiRead { ops }) = request else { return Vec::new() };
    ops.0.iter().map(|op| cx.routes.locate(&cx.client, op.path().unwrap_or_default())).collect()
}

impl Spread {
    /// Adds the result of a part, whose reply had this many `bytes`.
    pub(super) fn add(&mut self, route: usize, result: Reply, bytes: usize) -> Result<(), Stop> {
        self.bytes += bytes;
        self.results.push((route, result));
        if self.bytes > MAX_REPLY { Err(Stop::Disconnect) } else { Ok(()) }
    }

    /// Returns the reply to `request`. It fails if any part has failed.
    pub(super) fn collect(&mut self, cx: &mut Context, request: Request) -> Reply {
        let results = std::mem::take(self).results;
        let responses = results.into_iter().map(|(route, result)| Ok((route, result?)));
        let responses = responses.collect::<Result<Vec<_>, _>>()?;
        let places = places(cx, &request);
        match request {
            Request::Sync { path } => Ok(Response::Sync { path }),
            Request::Multi { ops } => Above::multi(&cx.client, &ops, &places),
            Request::MultiRead { ops } => {
                check_multi_read(&ops)?;
                let above = ops.0.iter().map(|op| Above::read(&cx.client, op));
                let mut results: Vec<_> = above.collect();
                for (route, response) in responses {
                    let Response::MultiRead { results: found } = response else { continue };
                    let own =
                        results.iter_mut().zip(&places).filter(|it| *it.1 == Place::Cell(route));
                    own.zip(found.0).for_each(|((result, _), found)| *result = found);
                }
                Ok(Response::MultiRead { results: MultiResult(results) })
            }
            request => {
                debug_assert_eq!(request.op(), OpCode::GetEphemerals);
                let paths = responses.into_iter().flat_map(|(_, response)| match response {
                    Response::GetEphemerals { paths } => paths,
                    _ => Vec::new(),
                });
                Ok(Response::GetEphemerals { paths: paths.collect() })
            }
        }
    }
}
