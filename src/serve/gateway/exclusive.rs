//! Gateway requests that cannot be forwarded to a cell one to one.
//!
//! Examples are `auth`, `closeSession`, `setWatches`, `addWatch` and `getEphemerals`. Each runs exclusively:
//! after the client's earlier requests are answered, and before its later ones are sent.

use std::collections::HashMap;
use std::sync::Arc;

use futures::FutureExt as _;
use tokio::time::timeout;

use super::client::{Client, RequestedWatch};
use super::port::Port;
use super::{Core, top, translate};
use crate::cells::Cells;
use crate::conn::{Conn as _, ConnExt as _};
use crate::node::Stat;
use crate::path::{CellName, ZkPath};
use crate::request::{self, Op, Read, ReadReply, Reply};
use crate::tree;
use crate::watch::{EventKind, WatchKind};
use crate::wire::outbox::{End, Outbox};
use crate::wire::watches::Kinds;
use crate::wire::{ClientInfo, ErrorCode, Request, Response};

/// The number of upstream connections at which further credentials are refused.
const MAX_CREDENTIALS: usize = 1000;

impl Port {
    /// Executes a `Work::Exclusive` request and writes the reply to `out`.
    pub(super) async fn run_exclusive(
        &self,
        client: &Arc<Client>,
        xid: i32,
        out: &Arc<Outbox>,
        request: Request,
    ) {
        let core = &self.core;
        let reply = match request {
            Request::Auth { scheme, auth, .. } => {
                let done = match &*scheme {
                    "digest" => {
                        let credential = auth.0.as_deref().unwrap_or_default();
                        core.add_credential(client, String::from_utf8_lossy(credential).into())
                    }
                    // Accepted, and without effect: the address is known.
                    "ip" => Ok(Response::Auth {}),
                    _ => Err(ErrorCode::AUTH_FAILED),
                };
                client.reply(out, xid, 0, &done, None);
                if done.is_err() {
                    out.end(End::WhenSent);
                }
                return;
            }
            Request::Sasl { .. } => {
                // A SASL proof is valid only for the server that asked for it, so it cannot be forwarded.
                out.sasl_failed(xid);
                return out.end(End::WhenSent);
            }
            Request::CloseSession {} => {
                // The reply waits until the client's ephemeral nodes are deleted.
                let closing = core.remove(client.id).and_then(|(_, closing)| closing);
                if let Some(closing) = closing {
                    let _ = closing.await;
                }
                out.reply(xid, self.zxid(client), &Ok(Response::CloseSession {}));
                return out.end(End::WhenSent);
            }
            Request::SetWatches { data, exist, child, .. } => {
                let restored = self.restore_watches(client, [data, exist, child], [vec![], vec![]]);
                restored.await.map(|()| Response::SetWatches {})
            }
            Request::SetWatches2 { data, exist, child, persistent, recursive, .. } => {
                let restored =
                    self.restore_watches(client, [data, exist, child], [persistent, recursive]);
                restored.await.map(|()| Response::SetWatches2 {})
            }
            Request::AddWatch { path, mode } => {
                let kinds = match mode {
                    0 => Kinds::PERSISTENT,
                    1 => Kinds::RECURSIVE,
                    _ => {
                        return client.reply(
                            out,
                            xid,
                            self.zxid(client),
                            &Err(ErrorCode::MARSHALLING),
                            None,
                        );
                    }
                };
                return self.add_watch(client, xid, out, &path, kinds).await;
            }
            Request::CheckWatches { path, kind } => Kinds::of(kind, true).and_then(|kinds| {
                let has =
                    client.queue().upstream.has_watch(client.id, &self.prefix.full(&path), kinds);
                has.then_some(Response::CheckWatches {}).ok_or(ErrorCode::NO_WATCHER)
            }),
            Request::RemoveWatches { path, kind } => Kinds::of(kind, true).and_then(|kinds| {
                let had =
                    client.queue().upstream.unwatch(client.id, &self.prefix.full(&path), kinds);
                had.then_some(Response::RemoveWatches {}).ok_or(ErrorCode::NO_WATCHER)
            }),
            Request::GetEphemerals { prefix } => self.ephemerals(client, &prefix).await,
            Request::GetAllChildrenNumber { path } => self.count_descendants(client, &path).await,
            Request::WhoAmI {} => {
                let address = client.link().as_ref().map(|link| link.address.ip().to_string());
                let address = ClientInfo { scheme: "ip".into(), user: address };
                let queue = client.queue();
                let users = queue.credentials.iter().map(|credential| ClientInfo {
                    scheme: "digest".into(),
                    user: credential.split(':').next().map(String::from),
                });
                Ok(Response::WhoAmI { identities: [address].into_iter().chain(users).collect() })
            }
            // A read with a watch on a node above the cells.
            request => {
                let full = self.prefix.full(request.path().unwrap_or_default());
                let kinds = match request {
                    Request::GetChildren { .. } | Request::GetChildren2 { .. } => Kinds::CHILDREN,
                    _ => Kinds::DATA,
                };
                let upstream = client.queue().upstream.clone();
                match upstream.watch(client.id, &full, kinds, core.options.max_watches) {
                    Some(_) => top::answer(&request, &full, &core.cells()),
                    None => Err(ErrorCode::THROTTLED_OP),
                }
            }
        };
        client.reply(out, xid, self.zxid(client), &reply, None);
    }

    async fn add_watch(&self, client: &Client, xid: i32, out: &Outbox, path: &str, kinds: Kinds) {
        let path: Arc<str> = self.prefix.full(path).into();
        let upstream = client.queue().upstream.clone();
        let mut reply = Ok(Response::AddWatch { error: 0 });
        match top::is_above_cells(&path) {
            true => {
                for cell in self.core.cells().known() {
                    // Starts the upstream watch without waiting, so that an unreachable cell delays nothing.
                    let _ = upstream.conn.watched(Cells::path_of(&cell)).now_or_never();
                }
            }
            false => {
                let _ = timeout(client.upstream_timeout(), upstream.conn.watched(&path)).await;
                if !ZkPath::new(&path).is_ok_and(|path| upstream.conn.is_watched(&path)) {
                    reply = Err(ErrorCode::CONNECTION_LOSS);
                }
            }
        }
        client.hold_events(&path, kinds);
        let mut requested = RequestedWatch { path, kinds, is_new: true };
        if reply.is_ok() {
            match upstream.watch(client.id, &requested.path, kinds, self.core.options.max_watches) {
                Some(is_new) => requested.is_new = is_new,
                None => reply = Err(ErrorCode::THROTTLED_OP),
            }
        }
        client.reply(out, xid, self.zxid(client), &reply, Some((&requested, reply.is_ok())));
    }

    /// Sets the watches of an earlier connection again. Those that have missed a change fire at once.
    ///
    /// Watches beyond the client's limit are refused. The others are set all the same.
    async fn restore_watches(
        &self,
        client: &Client,
        once: [Vec<String>; 3],
        persistent: [Vec<String>; 2],
    ) -> Result<(), ErrorCode> {
        let (upstream, saved) = {
            let mut queue = client.queue();
            (queue.upstream.clone(), std::mem::take(&mut queue.saved_watches))
        };
        let mut result = Ok(());
        let mut watch = |path: &str, kinds| {
            if upstream.watch(client.id, path, kinds, self.core.options.max_watches).is_none() {
                result = Err(ErrorCode::THROTTLED_OP);
            }
        };
        for (paths, kinds) in persistent.into_iter().zip([Kinds::PERSISTENT, Kinds::RECURSIVE]) {
            for path in paths {
                watch(&self.prefix.full(&path), kinds);
            }
        }
        let rules: [(Kinds, WatchKind, FallbackEvent); 3] = [
            (Kinds::DATA, WatchKind::Data, |now| {
                Some(if now { EventKind::DataChanged } else { EventKind::Deleted })
            }),
            (Kinds::DATA, WatchKind::Data, |now| now.then_some(EventKind::Created)),
            (Kinds::CHILDREN, WatchKind::Children, |now| {
                Some(if now { EventKind::ChildrenChanged } else { EventKind::Deleted })
            }),
        ];
        let mut compared = Vec::new();
        for (paths, (kinds, list, fallback)) in once.into_iter().zip(rules) {
            for path in paths {
                let full = self.prefix.full(&path);
                watch(&full, kinds);
                if let (false, Ok(path)) = (top::is_above_cells(&full), ZkPath::new(&full)) {
                    let before = saved.get(&*full).filter(|(_, had, _)| had.has(kinds));
                    compared.push((
                        path,
                        kinds,
                        list,
                        fallback,
                        before.and_then(|before| before.2),
                    ));
                }
            }
        }
        let cells: HashMap<&str, &ZkPath> = compared
            .iter()
            .filter_map(|(path, ..)| Some((path.as_str().split('/').nth(2)?, path)))
            .collect();
        let watched = cells.into_values().map(|path| upstream.conn.watched(path));
        let _ = timeout(client.upstream_timeout(), futures::future::join_all(watched)).await;
        let reads: Vec<_> = compared.iter().map(|(path, ..)| Read::Exists(path.clone())).collect();
        // Without a reply, the watches stay. They are compared when the cell is back.
        let found = upstream.conn.read_many(reads).await.unwrap_or_default();
        for ((path, kinds, list, fallback, before), now) in compared.into_iter().zip(found) {
            let Ok(ReadReply::Exists(now)) = now else { continue };
            let missed = match before {
                Some(before) => list.missed(before, now),
                None => fallback(now.is_some()),
            };
            match missed {
                None => upstream.record_stat(path.as_str(), now),
                Some(kind) if upstream.unwatch(client.id, path.as_str(), kinds) => {
                    client.notify(kind, &path);
                }
                // It has fired already.
                Some(_) => {}
            }
        }
        result
    }

    async fn ephemerals(&self, client: &Client, prefix: &str) -> Result<Response, ErrorCode> {
        let dedicated = client.queue().dedicated.clone();
        let cells: Vec<CellName> = dedicated
            .iter()
            .flat_map(|dedicated| dedicated.sessions().keys().cloned().collect::<Vec<_>>())
            .collect();
        let full = self.prefix.full(prefix);
        let mut paths = Vec::new();
        for cell in cells {
            let Some(dedicated) = &dedicated else { break };
            let request = request::Request::new(Op::Ephemerals, Cells::path_of(&cell));
            match dedicated.conn.call(request.with_timeout(client.upstream_timeout())).await {
                Ok(Reply::Paths(found)) => paths.extend(found),
                Ok(_) => return Err(ErrorCode::SYSTEM),
                Err(err) => return Err(translate::code(&err)),
            }
        }
        paths.retain(|path| path.as_str().starts_with(&full));
        let paths = paths.iter().map(|path| self.prefix.strip(path.as_str()).to_string());
        Ok(Response::GetEphemerals { paths: paths.collect() })
    }

    /// Counts the nodes below a path.
    async fn count_descendants(&self, client: &Client, path: &str) -> Result<Response, ErrorCode> {
        let full = self.prefix.full(path);
        let (top, above) = if full == "/" { (Cells::PREFIX, 1) } else { (&*full, 0) };
        let upstream = client.queue().upstream.clone();
        let found = timeout(client.upstream_timeout(), tree::walk(&upstream.conn, top)).await;
        let found = found.map_err(|_| ErrorCode::CONNECTION_LOSS)?;
        let total = found.map_err(|err| translate::code(&err))?.len() + above;
        Ok(Response::GetAllChildrenNumber { total: total.try_into().unwrap_or(i32::MAX) })
    }
}

/// Returns the event for a restored watch whose node has no saved stat, given whether the node exists now.
type FallbackEvent = fn(bool) -> Option<EventKind>;

impl Core {
    /// Adds a credential. From now on, the client shares sessions with clients that have the same
    /// credentials.
    fn add_credential(&self, client: &Client, credential: String) -> Result<Response, ErrorCode> {
        let mut credentials = client.queue().credentials.clone();
        if !credentials.insert(credential) {
            return Ok(Response::Auth {});
        }
        let is_known = self.upstreams().contains_key(&(credentials.clone(), 0));
        if !is_known && self.upstreams().len() >= MAX_CREDENTIALS {
            return Err(ErrorCode::AUTH_FAILED);
        }
        let upstream = self.upstream(&credentials, client.id);
        let before = {
            let mut queue = client.queue();
            queue.credentials = credentials;
            std::mem::replace(&mut queue.upstream, upstream.clone())
        };
        let moved = before.remove_watches(client.id);
        for (path, kinds, seen) in &moved {
            upstream.watch(client.id, path, *kinds, usize::MAX);
            if let Some(stat) = seen {
                upstream.record_stat(path, *stat);
            }
        }
        let states =
            moved.iter().filter_map(|(path, _, seen)| Some((ZkPath::new(path).ok()?, (*seen)?)));
        let states: Vec<(ZkPath, Option<Stat>)> = states.collect();
        if let (false, Some(core)) = (states.is_empty(), self.this.upgrade()) {
            // A change during the move to the new upstream may have fired the watch on neither.
            self.runtime.spawn(async move { core.compare(&upstream, states).await });
        }
        Ok(Response::Auth {})
    }
}
