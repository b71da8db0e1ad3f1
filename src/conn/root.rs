//! `Root`: what happens if the top node of a cell, a mount or a chroot is missing.
//!
//! A root must exist, and only a create of the root itself makes it. No request is ever resent.
//!
//! One `exists` for the root follows the first request of each session, in the same round trip. Only replies such as
//! "no such node" wait for it, and become errors if the root is missing. The result holds only for that session, because
//! the address may lead to another ensemble afterwards. Only a read server's read-only session, in which the root may be
//! unreadable, keeps the earlier result. An `exists` for the root itself is always checked, because callers create the
//! root if that finds nothing.
//!
//! That first `exists` is the *probe*. Unless it has found the root, a suspicious reply causes a second check. For a
//! cell, this is a *lookup*, which also examines whether the ensemble is empty.
//!
//! A missing root is an error even for writes, unless the ensemble is empty, because a lock under a wrong root would
//! exclude no real contender.

use std::fmt;
use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use super::Pending;
use crate::model::{
    CreateOptions, DEFAULT_TIMEOUT, Error, ErrorKind, LeaveWatch, MultiOp, Op, Provenance, Read,
    ReadReply, Reply, Request, Result, Scheduling, ZkPath,
};
use crate::runtime::join::join_all;

/// Sends the `exists` for the root of a cell, and returns whether it exists. Fails unless a missing root may be created.
type CellLookup = Box<dyn Fn(Request) -> Pending<bool> + Send + Sync>;

/// What a [`Root`] is the top of.
pub(crate) enum RootKind {
    Cell(CellLookup),
    /// Its ancestors belong to the inner connection, so they are not created with it.
    Mount,
    /// Its ancestors are created with it.
    Chroot,
}

/// The node above all nodes that a connection shows.
pub(crate) struct Root {
    path: ZkPath,
    kind: RootKind,
    probe: Mutex<Option<Arc<Probe>>>,
}

/// The latest request that shows whether the root exists.
struct Probe {
    found: Shared<BoxFuture<'static, bool>>,
    /// Tells whether the session and the route that the request has used are still current.
    provenance: Provenance,
}

/// What the second check needs to know about a request.
struct CheckedCall {
    op: &'static str,
    path: ZkPath,
    is_write: bool,
    asks_for_root: bool,
    /// The read of the root, with the deadline and the session of the request.
    exists: Request,
}

impl Root {
    pub(crate) fn new(path: ZkPath, kind: RootKind) -> Arc<Root> {
        let root = Root { path, kind, probe: Mutex::default() };
        // A mount of `/` needs no probe, because the inner connection checks its own root. A `MetaConn` cannot even
        // read `/`.
        if matches!(root.kind, RootKind::Mount) && root.path.is_root() {
            root.set_probe(ready(true), Provenance::default());
        }
        Arc::new(root)
    }

    /// Passes `request`, whose paths are in the root, to `send` with `conn`.
    pub(crate) fn call<C: Clone + Send + Sync + 'static>(
        self: &Arc<Self>,
        request: Request,
        conn: &C,
        send: fn(&C, Request) -> Pending<Reply>,
    ) -> Pending<Reply> {
        if let Some(options) = self.options_if_created(&request) {
            return self.create(request, &options, |request| send(conn, request));
        }
        let needs_root = !matches!(
            request.op,
            Op::Session | Op::Namespace | Op::WhoAmI | Op::Sync | Op::Ephemerals
        );
        if !needs_root {
            return send(conn, request);
        }
        let asks_for_root = self.is_asked_for(&request);
        let op = request.op.name();
        let path = request.path.clone();
        let is_write = request.op.is_write();
        let mut exists = request.subrequest(Op::Exists(LeaveWatch::No), self.path.clone());
        // Other tasks wait for this probe, so it must not queue behind a scan.
        exists.bulk.scheduling = Scheduling::Single;
        // A probe is kept, and its span would keep that of the caller open.
        exists.needs_span = false;
        let reply = send(conn, request);
        let send_probe = || {
            let provenance = Provenance::default();
            let found = send(
                conn,
                exists.clone().with(|new| new.route.provenance = Some(provenance.clone())),
            );
            self.set_probe(async move { shows_node(found.await).unwrap_or(false) }, provenance)
        };
        let probe = self.current_probe().unwrap_or_else(send_probe);
        if reply.peek().is_some_and(|reply| !self.needs_check(reply)) {
            return reply;
        }
        let call = CheckedCall { op, path, is_write, asks_for_root, exists };
        let root = self.clone();
        let conn = conn.clone();
        Pending::new(async move {
            let reply = reply.await;
            if !root.needs_check(&reply) {
                // An unfinished probe would keep its connection in use.
                if probe.found.peek().is_none() {
                    probe.found.clone().now_or_never();
                }
                return reply;
            }
            // Boxed, because each call would otherwise allocate and copy the large state of this rare case.
            Box::pin(root.check(reply, call, &probe, &|request| send(&conn, request))).await
        })
    }

    /// Returns `reply` to `call`, or an error in its place if the root is missing.
    async fn check(
        &self,
        reply: Result<Reply>,
        call: CheckedCall,
        probe: &Probe,
        send: &(dyn Fn(Request) -> Pending<Reply> + Sync),
    ) -> Result<Reply> {
        let CheckedCall { op, path, is_write, asks_for_root, exists } = call;
        probe.found.clone().await;
        // This cannot be decided at the call, because a read may be resent in a later session.
        if self.is_seen() && !asks_for_root {
            return reply;
        }
        let provenance = Provenance::default();
        let mut exists = exists.with(|new| new.route.provenance = Some(provenance.clone()));
        // The caller of a scan may have paused since the reply.
        if exists.bulk.has_timeout_per_reply && exists.deadline().is_past() {
            exists = exists.with_timeout(DEFAULT_TIMEOUT);
        }
        let found = match &self.kind {
            RootKind::Cell(lookup) => lookup(exists).await,
            _ => shows_node(send(exists).await),
        };
        match found {
            Ok(true) => {
                self.set_probe(ready(true), provenance);
                reply
            }
            Ok(false) => self.without_root(reply, Error::new(op, path, ErrorKind::NoCellRoot)),
            // Calls before `close` get their replies.
            Err(err) if err.kind() == ErrorKind::Closed => reply,
            // The lookup's error would hide an earlier attempt of this write.
            Err(_) if reply.as_ref().is_err_and(Error::may_have_applied) => reply,
            // The write was rejected, but these errors of the check would not tell its caller that. `NotSent` does.
            Err(err)
                if is_write
                    && matches!(err.kind(), ErrorKind::Timeout | ErrorKind::ConnectionLoss) =>
            {
                Err(Error::new(op, path, ErrorKind::NotSent).with_cause(err))
            }
            Err(err) => Err(err.with_op(op).at(path)),
        }
    }

    /// Whether `reply` may be due to a missing root. A cell explains its missing chroot better than its connection does.
    fn needs_check(&self, reply: &Result<Reply>) -> bool {
        let lacks_chroot = reply.as_ref().is_err_and(|err| err.kind() == ErrorKind::NoCellRoot);
        fits_missing_root(reply) || (lacks_chroot && matches!(self.kind, RootKind::Cell(_)))
    }

    /// Whether the current session has seen the root.
    fn is_seen(&self) -> bool {
        let probe = self.probe.lock().clone();
        // In this order, because the provenance is incomplete until the reply.
        probe.is_some_and(|it| {
            it.found.clone().now_or_never() == Some(true) && it.provenance.is_current()
        })
    }

    fn current_probe(&self) -> Option<Arc<Probe>> {
        let probe = self.probe.lock().clone();
        probe.filter(|probe| probe.provenance.is_current())
    }

    fn set_probe(
        &self,
        found: impl Future<Output = bool> + Send + 'static,
        provenance: Provenance,
    ) -> Arc<Probe> {
        // Tokio's cooperative budget must not hide the reply from callers that poll only once.
        let found = tokio::task::unconstrained(found).boxed().shared();
        let probe = Arc::new(Probe { found, provenance });
        *self.probe.lock() = Some(probe.clone());
        probe
    }

    /// Whether `request` asks if the root exists.
    fn is_asked_for(&self, request: &Request) -> bool {
        match &request.op {
            Op::Exists(LeaveWatch::No) => request.path == self.path,
            Op::ReadMany(reads) => {
                reads.iter().any(|read| matches!(read, Read::Exists(path) if *path == self.path))
            }
            _ => false,
        }
    }

    /// Returns the options with which `request` creates the root, if it does.
    fn options_if_created(&self, request: &Request) -> Option<CreateOptions> {
        let options = match &request.op {
            Op::Create { options, .. } if request.path == self.path => Some(options),
            Op::Multi(ops) => ops.iter().find_map(|op| match op {
                MultiOp::Create { path, options, .. } if *path == self.path => Some(options),
                _ => None,
            }),
            _ => None,
        };
        options.filter(|options| !options.mode.is_sequential()).cloned()
    }

    /// Queues `request`, which creates the root with `options`, behind the ancestors that its caller cannot name.
    fn create(
        self: &Arc<Self>,
        mut request: Request,
        options: &CreateOptions,
        send: impl Fn(Request) -> Pending<Reply>,
    ) -> Pending<Reply> {
        let mut paths: Vec<_> = std::iter::successors(self.path.parent(), ZkPath::parent).collect();
        paths.retain(|path| match self.kind {
            // `/` may be a missing chroot.
            RootKind::Cell(_) => true,
            RootKind::Mount => false,
            RootKind::Chroot => !path.is_root(),
        });
        // Other roots may share them, so they get the default ACL.
        let options =
            CreateOptions { must_be_private: options.must_be_private, ..CreateOptions::default() };
        let create = Op::Create { data: Bytes::new(), options };
        let send_create = |path| send(request.subrequest(create.clone(), path));
        let ancestors: Vec<_> = paths.into_iter().rev().map(send_create).collect();
        // A mount of this root may have attached a provenance already, which must be kept.
        let provenance = request.route.provenance.get_or_insert_default().clone();
        let reply = send(request);
        let root = self.clone();
        Pending::new(async move {
            let ancestors = join_all(ancestors).await;
            let reply = reply.await;
            if reply.is_ok() {
                root.set_probe(ready(true), provenance);
            }
            reply.map_err(|err| match cause_of_missing_parent(ancestors) {
                Some(cause) if err.kind() == ErrorKind::NoNode && root.path == err.path() => {
                    cause.at(err.path())
                }
                _ => err,
            })
        })
    }

    /// Returns the result of a call that has got `reply` because the root is missing. `err` names the call.
    fn without_root(&self, reply: Result<Reply>, err: Error) -> Result<Reply> {
        let path = &self.path;
        Err(match self.kind {
            // The ensemble is empty, so the cell really has no nodes.
            RootKind::Cell(_) => return reply,
            RootKind::Mount => err.of_mount().with_detail(format!(
                "the mounted node {path} is missing; check that path, or create it first"
            )),
            RootKind::Chroot => err
                .with_detail(format!("the chroot {path} is not on its servers; check the address")),
        })
    }
}

impl fmt::Debug for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Root").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Returns why a node lacks its parent, given the `replies` to the creates of its ancestors from the top down.
///
/// Servers check permissions first, so the creates of higher ancestors may be denied although these exist.
pub(crate) fn cause_of_missing_parent(replies: Vec<Result<Reply>>) -> Option<Error> {
    let errors = replies.into_iter().rev().map_while(|reply| reply.err());
    let mut errors = errors.take_while(|err| err.kind() != ErrorKind::NodeExists);
    errors.find(|err| err.kind() != ErrorKind::NoNode)
}

/// Whether the reply to an `exists` shows that the node exists.
pub(crate) fn shows_node(reply: Result<Reply>) -> Result<bool> {
    match reply {
        Ok(reply) => Ok(matches!(reply, Reply::Exists(Some(_), _))),
        Err(err) if err.kind() == ErrorKind::NoAuth => Ok(true),
        Err(err) => Err(err),
    }
}

/// Whether a missing root would cause `reply`. A recursive watch can be set on any path.
fn fits_missing_root(reply: &Result<Reply>) -> bool {
    match reply {
        Ok(Reply::Exists(None, _) | Reply::Tree(_)) => true,
        Ok(Reply::Many(replies)) => replies.iter().all(|reply| match reply {
            Ok(reply) => *reply == ReadReply::Exists(None),
            Err(err) => err.kind() == ErrorKind::NoNode,
        }),
        Ok(_) => false,
        Err(err) => err.kind() == ErrorKind::NoNode,
    }
}
