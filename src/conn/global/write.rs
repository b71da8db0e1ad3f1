//! The write path of `GlobalConn`: writes to the primary, then waits for the required replicas.
//!
//! Each write becomes a "guarded" multi with two more operations. A version check of the identity node makes
//! the write fail on a sealed primary. A set of the node `writes` yields the zxid that replicas must reach.

use std::sync::Arc;

use super::Shared;
use super::route::Route;
use crate::conn::engine::outcome::at_creation;
use crate::conn::{Conn as _, Pending};
use crate::model::{
    Error, ErrorKind, LeaveWatch, MultiOp, MultiReply, Op, Perms, Reply, Request, Stat, Version,
    ZkPath, largest_request,
};
use crate::tree::batch::create_and_delete;

/// Bytes that a write leaves free for the operations that are added to it, here and on replicas.
const RESERVED_BYTES: usize = 2048;
/// The number of operations that [`Shared::send_guarded`] adds.
const GUARD_OPS: usize = 2;

impl Shared {
    /// Sends the write `request`. `WrongQuorum` means that `route` is out of date, and nothing was written.
    pub(super) fn write(
        self: &Arc<Self>,
        route: &Arc<Route>,
        mut request: Request,
    ) -> Pending<Reply> {
        request.fill_acl(&self.options.acl);
        if let Err(err) =
            request.check(largest_request(self.options.max_request).saturating_sub(RESERVED_BYTES))
        {
            return Pending::ready(Err(err));
        }
        let required = match self.options.required(route.identity.members.len()) {
            own if own == 0 || request.is_acked_by_primary() => 0,
            own => own.max(route.identity.require),
        };
        let (primary, ops) = (self.quorum(route.index), operations(&request));
        let deleted = (matches!(request.op, Op::Delete { .. }) && required > 0).then(|| {
            primary.call(request.subrequest(Op::Exists(LeaveWatch::No), request.path.clone()))
        });
        // A multi cannot set an ACL, and no event reports an ACL change. So the request is sent unguarded,
        // and a guarded note follows it.
        let acl = matches!(request.op, Op::SetAcl { .. }).then(|| primary.call(request.clone()));
        let reply = match acl {
            Some(_) => self.send_guarded(route, &request, self.notes([&request.path])),
            None => self.send_guarded(route, &request, ops.clone()),
        };
        let (shared, mut route) = (self.clone(), route.clone());
        let in_progress = (required > 0).then(|| self.confirmations.in_progress.subscribe());
        let finish = async move {
            let _in_progress = in_progress;
            let mut written = Written::default();
            let reply = match acl {
                None => written.unwrap_reply(&route, &request, &ops, reply.await?),
                Some(acl) => {
                    let acl = acl.await?;
                    written.zxid = match reply.await {
                        // The ACL is set, so the write cannot be repeated as a whole. Only its note can.
                        Err(err) if err.kind() == ErrorKind::WrongQuorum => {
                            route = shared.renew_route(route, request.deadline).await;
                            let paths = [request.path.clone()];
                            shared.announce(&route, &request, &paths).await.ok()
                        }
                        reply => reply.ok().and_then(|reply| zxid(&reply)),
                    };
                    written.paths.extend(
                        (!matches!(acl, Reply::Stat(it) if it.is_ephemeral()))
                            .then(|| request.path.clone()),
                    );
                    acl
                }
            };
            if let Some(deleted) = deleted
                && matches!(deleted.await, Ok(Reply::Exists(Some(stat), _)) if route.session.owns(&stat))
            {
                return Ok(reply);
            }
            shared.confirm(&route, &request, written, required).await.map(|()| reply)
        };
        if required == 0 {
            return Pending::new(finish);
        }
        // Replicas must confirm by the deadline, also if the caller awaits the reply later.
        let (mut responder, reply) = Pending::channel(|| ErrorKind::OutcomeUnknown.into());
        // Without a thread, the dropped responder gives the error.
        let _ = super::THREAD.spawn(async move {
            tokio::select! { reply = finish => responder.send(reply), () = responder.withdrawn() => {} }
        });
        reply
    }

    /// Waits until `required` replicas have the write.
    async fn confirm(
        &self,
        route: &Route,
        request: &Request,
        mut written: Written,
        required: usize,
    ) -> Result<(), Error> {
        written.paths.retain(|path| self.options.is_replicated(path));
        if written.paths.is_empty() {
            return Ok(());
        }
        let confirmed = async {
            // Newer servers hide the events of nodes that the replicator may not read.
            if (required > 0 && written.zxid.is_none()) || !written.private.is_empty() {
                let named = if written.zxid.is_none() { &written.paths } else { &written.private };
                written.zxid = Some(self.announce(route, request, named).await?);
            }
            let position = (route.identity.term, written.zxid.unwrap_or_default());
            self.wait_for(position, &written.paths, |have| have.len() >= required, request.deadline)
                .await
        };
        confirmed.await.or_else(|err| if required == 0 { Ok(()) } else { Err(err) }).map_err(
            |err| {
                let is_replaced =
                    matches!(err.kind(), ErrorKind::WrongQuorum | ErrorKind::OutcomeUnknown);
                let kind =
                    if is_replaced { ErrorKind::OutcomeUnknown } else { ErrorKind::NotReplicated };
                request.error(kind).with_detail(super::reason(&err))
            },
        )
    }

    /// Makes replicators copy `paths`, and returns a zxid after all earlier changes.
    pub(super) async fn announce(
        &self,
        route: &Route,
        request: &Request,
        paths: &[ZkPath],
    ) -> Result<i64, Error> {
        let request = request.subrequest(Op::Sync, request.path.clone());
        let mut chunks = paths.chunks(100);
        loop {
            let reply = self
                .send_guarded(route, &request, self.notes(chunks.next().unwrap_or_default()))
                .await?;
            if let (Some(zxid), 0) = (zxid(&reply), chunks.len()) {
                return Ok(zxid);
            }
        }
    }

    /// Returns operations that create and delete the note of each path. Their events reach the replicators.
    fn notes<'a>(&self, paths: impl IntoIterator<Item = &'a ZkPath>) -> Vec<MultiOp> {
        paths.into_iter().flat_map(|path| create_and_delete(self.options.note(path))).collect()
    }

    /// Sends `ops` in one multi after the guard. Errors are reported as those of `request`.
    fn send_guarded(&self, route: &Route, request: &Request, ops: Vec<MultiOp>) -> Pending<Reply> {
        let guard: [_; GUARD_OPS] = [
            MultiOp::Check { path: self.options.home.clone(), version: route.version },
            MultiOp::Set {
                path: self.options.writes(),
                data: Default::default(),
                version: Version::Any,
            },
        ];
        let reply = self.quorum(route.index).call(Request {
            delete_if_abandoned: request.delete_if_abandoned,
            retryable_prefix: GUARD_OPS + request.retryable_prefix,
            ..request
                .subrequest(Op::Multi(guard.into_iter().chain(ops).collect()), request.path.clone())
        });
        let (outdated, is_multi) =
            (request.error(ErrorKind::WrongQuorum), matches!(request.op, Op::Multi(_)));
        reply.map_err(move |err| match err.index() {
            Some(..GUARD_OPS) if err.kind() == ErrorKind::NoAuth => err.at_index(None),
            Some(..GUARD_OPS) => outdated.with_detail("the identity of the primary has changed"),
            Some(index) if is_multi => err.with_index(index - GUARD_OPS),
            _ => err.at_index(None).with_op(outdated.op()).at(outdated.path()),
        })
    }
}

/// The changes that a write has made on the primary.
#[derive(Default)]
struct Written {
    /// The zxid of the write; `None` if the reply was lost.
    zxid: Option<i64>,
    /// The written nodes, except those that are known to be ephemeral.
    paths: Vec<ZkPath>,
    /// New nodes that not all clients may read.
    private: Vec<ZkPath>,
}

impl Written {
    /// Turns the reply to the guarded `ops` into the reply to `request`, and records the changes.
    fn unwrap_reply(
        &mut self,
        route: &Route,
        request: &Request,
        ops: &[MultiOp],
        reply: Reply,
    ) -> Reply {
        self.zxid = zxid(&reply);
        let mut guard = match reply {
            Reply::Unclaimed(reply) => {
                return Reply::Unclaimed(
                    reply.map(|it| self.unwrap_reply(route, request, ops, it)),
                );
            }
            Reply::Multi(replies) if replies.len() >= GUARD_OPS => replies,
            other => return other,
        };
        let mut replies = guard.split_off(GUARD_OPS);
        for (op, reply) in ops.iter().zip(&mut replies) {
            match (op, reply) {
                (MultiOp::Create { data, options, .. }, MultiReply::Created { path, stat }) => {
                    let is_ephemeral = options.mode.is_ephemeral();
                    // Older servers send no stat for a create in a multi.
                    if let (None, Some(MultiReply::Set(Stat { mzxid, mtime, .. }))) =
                        (&stat, guard.last())
                    {
                        let ephemeral_owner = if is_ephemeral { route.session.id() } else { 0 };
                        let origin = Stat {
                            czxid: *mzxid,
                            ctime: *mtime,
                            ephemeral_owner,
                            ..Stat::default()
                        };
                        *stat = Some(at_creation(&origin, data));
                    }
                    let is_public = options.acl.is_empty()
                        || options
                            .acl
                            .iter()
                            .any(|it| it.scheme == "world" && it.perms.has(Perms::READ));
                    self.paths.extend((!is_ephemeral).then(|| path.clone()));
                    self.private.extend((!is_ephemeral && !is_public).then(|| path.clone()));
                }
                (_, MultiReply::Set(stat)) if stat.is_ephemeral() => {}
                (MultiOp::Check { .. }, _) => {}
                _ => self.paths.push(op.path().clone()),
            }
        }
        match (&request.op, &replies[..]) {
            (Op::Create { .. }, [MultiReply::Created { path, stat }]) => {
                Reply::Created(path.clone(), stat.unwrap_or_default())
            }
            (Op::Set { .. }, [MultiReply::Set(stat)]) => Reply::Stat(*stat),
            (Op::Delete { .. }, _) => Reply::Done,
            _ => Reply::Multi(replies),
        }
    }
}

/// Returns the zxid of a guarded write.
fn zxid(reply: &Reply) -> Option<i64> {
    let Reply::Multi(replies) = reply else { return None };
    if let Some(MultiReply::Set(stat)) = replies.get(GUARD_OPS - 1) {
        Some(stat.mzxid)
    } else {
        None
    }
}

fn operations(request: &Request) -> Vec<MultiOp> {
    let path = request.path.clone();
    match request.op.clone() {
        Op::Create { data, options } => vec![MultiOp::Create { path, data, options }],
        Op::Set { data, version } => vec![MultiOp::Set { path, data, version }],
        Op::Delete { version } => vec![MultiOp::Delete { path, version }],
        Op::SetAcl { version, .. } => vec![MultiOp::Check { path, version }],
        Op::Multi(ops) => ops,
        _ => Vec::new(),
    }
}

/// Whether `request` depends on the version of a node.
pub(super) fn is_conditional(request: &Request) -> bool {
    use MultiOp::{Check, Delete, Set};
    operations(request).iter().any(|op| matches!(op, Set { version, .. } | Delete { version, .. } | Check { version, .. } if *version != Version::Any))
}
