//! The requests that belong to no single cell, which the gateway answers itself.

use bytes::Bytes;
use zkcells::CellName;
use zkcells_wire::server::watch_table::{List, WatchLists};
use zkcells_wire::{
    ClientInfo, ErrorCode, MultiRequest, MultiResult, OpCode, Request, Response, raw,
};

use super::dispatch::{Need, QueuedStep, StepAction, TOO_MANY_WATCHES, need_of, only_checks};
use super::route::SessionPurpose;
use super::{ClientStop, MainPortClient};
use crate::gateway::auditor::Auditor;
use crate::gateway::link::MAX_REPLY;
use crate::gateway::record::ClientPosition;

/// The limits on one client's credentials: their number, and the size of each in bytes.
const MAX_CREDENTIALS: (usize, usize) = (64, 16 << 10);

impl MainPortClient {
    pub(super) fn first_request(&self) -> Option<&Request> {
        match &self.queue.front()?.action {
            StepAction::Request(request) => Some(request),
            _ => None,
        }
    }

    /// Answers the first request. No other request is in flight.
    pub(super) async fn answer(&mut self) -> Result<(), ClientStop> {
        let Some(step) = self.queue.front() else { return Ok(()) };
        let xid = step.xid;
        let bytes = step.bytes;
        let request = match &step.action {
            StepAction::Request(request) => request.clone(),
            StepAction::Reply(result) => return self.finish(xid, &result.clone()),
            _ => {
                self.log_refusal("a request has an unknown opcode");
                raw::put_reply(&mut self.socket.output, xid, -1, &Err(ErrorCode::UNIMPLEMENTED));
                return Err(ClientStop::Finish);
            }
        };
        let result = match request {
            Request::Auth { .. } => return self.authenticate(xid, request, bytes).await,
            // A SASL exchange belongs to one connection, and the client may use several cells.
            Request::Sasl { .. } => {
                self.log_refusal("the main port has no SASL; use a cell port (--port CELL=PORT)");
                raw::put_sasl_failure(&mut self.socket.output, xid);
                return Err(ClientStop::Finish);
            }
            Request::CloseSession {} => {
                self.adopt_unknown_sessions().await?;
                self.close_sessions().await?;
                self.core.forget_records(self.id);
                self.finish(xid, &Ok(Response::CloseSession {}))?;
                return Err(ClientStop::Finish);
            }
            Request::SetWatches { .. } | Request::SetWatches2 { .. } => {
                return self.restore_watches(request);
            }
            Request::Reconfig { .. } => Err(ErrorCode::RECONFIG_DISABLED),
            Request::WhoAmI {} => Ok(self.who_am_i()),
            Request::GetEphemerals { prefix } => self.ephemerals(prefix).await?,
            // The port's only cell has been removed from the configuration.
            _ if self.root.is_some() => return Err(ClientStop::Disconnect),
            Request::Sync { path } => {
                self.sync_all(Request::Sync { path: "/".into() }).await?;
                Ok(Response::Sync { path })
            }
            Request::MultiRead { ops } => self.read_across_cells(ops).await?,
            Request::Multi { ref ops } => {
                let result = self.multi_above(ops);
                if only_checks(&request) {
                    // Clients use such a multi as a `sync` that the ensemble has to commit.
                    let check = Request::Check { path: "/".into(), version: -1 };
                    self.sync_all(Request::Multi { ops: MultiRequest(vec![check]) }).await?;
                }
                result
            }
            request => self.answer_above(&request),
        };
        self.finish(xid, &result)
    }

    /// Answers the first request, after the events that have come so far.
    fn finish(&mut self, xid: i32, result: &Result<Response, ErrorCode>) -> Result<(), ClientStop> {
        self.take_mail()?;
        self.audit_own_answer(result);
        self.pop();
        self.reply(xid, result);
        Ok(())
    }

    /// Logs the first request if it is a write. It has not reached a cell.
    pub(super) fn audit_own_answer(&self, result: &Result<Response, ErrorCode>) {
        if let Some(write) = self.first_request()
            && (write.is_transaction() || matches!(write, Request::Reconfig { .. }))
            && let Some(mut auditor) = Auditor::new(&self.core, self.peer.address, Some(self.id))
        {
            self.credentials.iter().for_each(|auth| auditor.note_credentials(auth));
            auditor.on_refusal(write, self.root.as_ref().map(CellName::as_str), result);
        }
    }

    /// Accepts credentials at once. A cell that rejects them later closes the connection with `AuthFailed`.
    async fn authenticate(
        &mut self,
        xid: i32,
        request: Request,
        bytes: usize,
    ) -> Result<(), ClientStop> {
        let Request::Auth { kind, scheme, mut auth } = request else { return Ok(()) };
        // Servers take the address from the connection.
        let has_effect = scheme != "ip";
        // A copy, so that the credentials do not keep the socket's whole buffer alive.
        auth.0 = auth.0.as_deref().map(Bytes::copy_from_slice);
        let request = Request::Auth { kind, scheme, auth };
        let is_new = has_effect && !self.credentials.contains(&request);
        self.pop();
        if is_new && (self.credentials.len() >= MAX_CREDENTIALS.0 || bytes > MAX_CREDENTIALS.1) {
            self.log_refusal("its credentials are too many or too long");
            raw::put_reply(&mut self.socket.output, xid, 0, &Err(ErrorCode::AUTH_FAILED));
            return Err(ClientStop::Finish);
        }
        raw::put_reply(&mut self.socket.output, xid, 0, &Ok(Response::Auth {}));
        if !is_new {
            return Ok(());
        }
        self.credentials.push(request.clone());
        let now = self.now;
        for route in self.routes.iter_mut().filter(|route| route.session.is_some()) {
            route.send(request.clone(), SessionPurpose::Setup, now);
        }
        // Servers send events only to clients that may read the node.
        for index in 0..self.routes.len() {
            if self.shared_watches(self.route(index)) > 0 {
                self.prepare(index, Need::Session).await.map_err(|stop| match stop {
                    ClientStop::Unavailable => ClientStop::Disconnect,
                    stop => stop,
                })?;
                while !self.is_idle() {
                    self.pump().await?;
                }
            }
        }
        Ok(())
    }

    fn who_am_i(&self) -> Response {
        let identity =
            |scheme: &str, user: String| ClientInfo { scheme: scheme.into(), user: Some(user) };
        let users = self.credentials.iter().filter_map(|request| match request {
            Request::Auth { scheme, auth, .. } if scheme == "digest" => {
                let secret = String::from_utf8_lossy(auth.0.as_deref()?);
                Some(identity("digest", secret.split(':').next()?.to_string()))
            }
            _ => None,
        });
        let address = identity("ip", self.peer.address.ip().to_string());
        Response::WhoAmI { identities: [address].into_iter().chain(users).collect() }
    }

    /// Splits a `setWatches` into one step for each cell, and a final step for the reply.
    fn restore_watches(&mut self, request: Request) -> Result<(), ClientStop> {
        let Some(QueuedStep { xid, arrived, .. }) = self.pop() else { return Ok(()) };
        let Some((lists, seen)) = WatchLists::of(request) else { return Ok(()) };
        // A path can be on several lists, so one request may exceed the limit. Clients ignore the error.
        if !self.has_room_for_watches(0) {
            self.log_refusal(TOO_MANY_WATCHES);
            self.reply(xid, &Err(ErrorCode::THROTTLED_OP));
            return Err(ClientStop::Finish);
        }
        self.watch_estimate += lists.iter().count();
        let mut by_route: Vec<Vec<(List, String)>> = Vec::new();
        for (list, path) in lists.into_paths() {
            let Some(index) = self.locate(&path) else {
                self.restore_above(list, &path);
                continue;
            };
            by_route.resize_with(self.routes.len(), Vec::new);
            by_route.get_mut(index).into_iter().for_each(|paths| paths.push((list, path.clone())));
        }
        let parts = by_route.into_iter().enumerate().filter(|(_, paths)| !paths.is_empty());
        let parts = parts.map(|(index, paths)| {
            StepAction::Watches(
                index,
                Box::new(paths.into_iter().collect()),
                ClientPosition::decode(seen),
            )
        });
        for action in parts.chain([StepAction::Reply(Ok(Response::SetWatches {}))]).rev() {
            self.queue.push_front(QueuedStep { xid, arrived, bytes: 0, action });
        }
        Ok(())
    }

    /// Sends a read with the client's paths to a cell, and returns the translated result and its size.
    async fn ask(
        &mut self,
        index: usize,
        mut request: Request,
    ) -> Result<(Result<Response, ErrorCode>, usize), ClientStop> {
        let op = request.op();
        let need = need_of(&request, request.encode().len());
        while !self.is_ready(index, need) {
            self.prepare(index, need).await?;
        }
        let (paths, reply) = if self.route(index).session.is_some() {
            let now = self.now;
            self.route_mut(index).send(request, SessionPurpose::Gateway, now);
            self.own_reply(index).await?
        } else {
            let paths = self.route_mut(index).translation.outbound(&mut request);
            let upstream = self.route(index).upstream().clone();
            let deadline = self.patience(index);
            let reply = self.wait(upstream.shared.call(&[request], deadline)).await?;
            (paths, reply.ok_or(ClientStop::Unavailable)?.reply)
        };
        Ok((self.route(index).translation.inbound(op, &paths, &reply), reply.body.len()))
    }

    async fn ephemerals(
        &mut self,
        prefix: String,
    ) -> Result<Result<Response, ErrorCode>, ClientStop> {
        self.adopt_unknown_sessions().await?;
        let mut all = Vec::new();
        for index in 0..self.routes.len() {
            if self.route(index).session.as_ref().is_some_and(|session| session.has_record) {
                match self.ask(index, Request::GetEphemerals { prefix: prefix.clone() }).await?.0 {
                    Ok(Response::GetEphemerals { paths }) => all.extend(paths),
                    failed => return Ok(failed),
                }
            }
        }
        Ok(Ok(Response::GetEphemerals { paths: all }))
    }

    /// Sends `barrier`, a request for the servers' root, to each cell that the client uses. Other cells catch up at the
    /// client's first request to them.
    async fn sync_all(&mut self, barrier: Request) -> Result<(), ClientStop> {
        self.has_synced_all = true;
        for index in 0..self.routes.len() {
            let route = self.route(index);
            if route.session.is_some() {
                self.call(index, barrier.clone()).await?;
            } else if route.is_entered && !route.upstream().is_enforcing() {
                let upstream = route.upstream().clone();
                let deadline = self.patience(index);
                let synced = self
                    .wait(upstream.shared.call(std::slice::from_ref(&barrier), deadline))
                    .await?;
                self.route_mut(index).synced = synced.ok_or(ClientStop::Unavailable)?.number;
            }
        }
        Ok(())
    }

    /// Splits a multi-read into one multi-read per cell. It is atomic only within each cell.
    async fn read_across_cells(
        &mut self,
        ops: MultiRequest,
    ) -> Result<Result<Response, ErrorCode>, ClientStop> {
        if !ops.0.iter().all(|op| matches!(op.op(), OpCode::GetData | OpCode::GetChildren)) {
            return Ok(Err(ErrorCode::MARSHALLING));
        }
        let routes: Vec<_> =
            ops.0.iter().map(|op| self.locate(op.path().unwrap_or_default())).collect();
        let mut results = vec![Err(ErrorCode::NO_NODE); routes.len()];
        let mut total = 0;
        for route in [None].into_iter().chain((0..self.routes.len()).map(Some)) {
            let parts = ops.0.iter().zip(&routes).filter(|(_, of)| **of == route);
            let part: Vec<Request> = parts.map(|(op, _)| op.clone()).collect();
            let found = match route {
                Some(index) if !part.is_empty() => {
                    let (found, bytes) =
                        self.ask(index, Request::MultiRead { ops: MultiRequest(part) }).await?;
                    total += bytes;
                    match found {
                        Ok(_) if total > MAX_REPLY => return Err(ClientStop::Disconnect),
                        Ok(Response::MultiRead { results }) => results.0,
                        failed => return Ok(failed),
                    }
                }
                _ => part.iter().map(|op| self.read_above(op)).collect(),
            };
            let places = results.iter_mut().zip(&routes).filter(|(_, of)| **of == route);
            places.zip(found).for_each(|((place, _), found)| *place = found);
        }
        Ok(Ok(Response::MultiRead { results: MultiResult(results) }))
    }
}
