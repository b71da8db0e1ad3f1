//! The write path of `GlobalConn`: writes to the primary, then waits for the required replicas.
//!
//! Each write becomes a *guarded* multi, which starts with two more operations. A version check of the identity
//! node makes the write fail on a sealed primary. A set of the node `writes` yields the zxid that replicas must
//! reach.
//!
//! The replicator learns of a write from its watch event. Where there may be no event, the writer *announces*
//! the path: it creates and deletes a *note*, a metadata node whose name contains the path. That is needed for
//! an ACL change, for a new node that the replicator may not read, and for a write whose reply was lost.
//!
//! Replicas get no ephemeral nodes. A new one may be somebody's lock, so a term check takes the place of its
//! confirmation; see `witness`.

use std::sync::Arc;

use tokio::sync::watch;

use super::ReplicatedCell;
use super::route::Route;
use super::witness::Purpose;
use crate::conn::engine::outcome::at_creation;
use crate::conn::{Conn as _, Pending};
use crate::model::{
    Ack, Acl, Error, ErrorKind, LeaveWatch, MultiOp, MultiReply, Op, Perms, Reply, Request, Result,
    Stat, Version, ZkPath, largest_request,
};
use crate::tree::batch::create_and_delete;

/// Bytes that a write leaves free for the operations that are added to it, here and on replicas.
const RESERVED_BYTES: usize = 2048;
/// The number of operations that [`ReplicatedCell::send_guarded`] adds.
const GUARD_OPS: usize = 2;
/// The maximum number of notes in one multi.
const NOTES_PER_REQUEST: usize = 100;

/// A write that was sent to the primary.
struct SentWrite {
    request: Request,
    route: Arc<Route>,
    /// The operations of `request`, as they appear in a multi.
    ops: Vec<MultiOp>,
    /// How many replicas must confirm the write.
    required: usize,
    /// For a delete: the reply to an `exists` just before it. Replicas have no ephemeral nodes to delete.
    before_delete: Option<Pending<Reply>>,
    /// For a `set_acl`: the reply to the request itself. `guarded` then has only its note.
    acl: Option<Pending<Reply>>,
    /// The reply to the guarded multi.
    guarded: Pending<Reply>,
    /// Makes `close` wait for this write.
    in_progress: Option<watch::Receiver<()>>,
}

impl ReplicatedCell {
    /// Sends the write `request`. `WrongEnsemble` means that `route` is out of date, and nothing was written.
    pub(super) fn write(
        self: &Arc<Self>,
        route: &Arc<Route>,
        mut request: Request,
    ) -> Pending<Reply> {
        request.fill_acl(&self.options.acl);
        let max_size = largest_request(self.options.max_request).saturating_sub(RESERVED_BYTES);
        if let Err(err) = request.check(max_size) {
            return Pending::ready(Err(err));
        }
        let required = if request.is_acked_by_primary() { 0 } else { self.required(route) };
        let primary = self.ensemble(route.index);
        let ops = operations(&request);
        if let Some(op) = ops.iter().find(|op| self.options.would_be_lost(op)) {
            let why = "/zookeeper is replicated only if each ensemble's address has a chroot; use another name";
            return Pending::ready(Err(request
                .error(ErrorKind::BadPath)
                .at(op.path())
                .with_detail(why)));
        }
        let before_delete = (matches!(request.op, Op::Delete { .. }) && required > 0).then(|| {
            primary.call(request.subrequest(Op::Exists(LeaveWatch::No), request.path.clone()))
        });
        // A multi cannot set an ACL, and no event reports an ACL change. So the request is sent unguarded,
        // and a guarded note follows it.
        let acl = matches!(request.op, Op::SetAcl { .. }).then(|| primary.call(request.clone()));
        let guarded = match acl {
            Some(_) => self.send_guarded(
                route,
                &request.clone().reorderable(),
                self.notes([&request.path]),
            ),
            None => self.send_guarded(route, &request, ops.clone()),
        };
        let in_progress = (required > 0).then(|| self.confirmations.in_progress.subscribe());
        let needs_term_check = needs_term_check(&request);
        let route = route.clone();
        let write =
            SentWrite { request, route, ops, required, before_delete, acl, guarded, in_progress };
        let finish = self.clone().finish_write(write);
        if required == 0 && !needs_term_check {
            return Pending::new(finish);
        }
        // Replicas must confirm by the deadline, even if the caller awaits the reply later.
        let (mut responder, reply) = Pending::channel(|| ErrorKind::OutcomeUnknown.into());
        // Without a thread, the dropped responder gives the error.
        let _ = super::THREAD.spawn(async move {
            tokio::select! {
                reply = finish => responder.send(reply),
                () = responder.withdrawn() => {}
            }
        });
        reply
    }

    /// Returns how many replicas confirm a write of this connection.
    pub(super) fn required(&self, route: &Route) -> usize {
        match self.options.required(route.identity.members.len()) {
            0 => 0,
            // Promotions rely on the stored value to find every confirmed write, so a client cannot go below it.
            own => own.max(route.identity.require),
        }
    }

    /// Waits until replicas have all earlier writes, and in particular those to the path of `request`.
    pub(super) fn confirm_earlier(
        self: &Arc<Self>,
        route: &Arc<Route>,
        request: Request,
    ) -> Pending<Reply> {
        let mut required = self.required(route);
        if request.ack == Some(Ack::EarlierWritesAlways) {
            required = required.max(Purpose::Grant.witnesses(&route.identity));
            if !self.options.is_replicated(&request.path) {
                let why = "the path is excluded from replication; \
                           use a path that \"exclude\" does not list";
                return Pending::ready(Err(request.error(ErrorKind::BadPath).with_detail(why)));
            }
        }
        let cell = self.clone();
        let route = route.clone();
        Pending::new(async move {
            let written = Written { paths: vec![request.path.clone()], ..Written::default() };
            cell.confirm(&route, &request, written, required).await.map(|()| Reply::Done)
        })
    }

    /// Awaits the primary's reply to `write`, and then the confirmation of the replicas.
    async fn finish_write(self: Arc<Self>, write: SentWrite) -> Result<Reply> {
        let SentWrite { request, mut route, ops, required, .. } = write;
        let _in_progress = write.in_progress;
        let mut written = Written::default();
        let reply = match write.acl {
            None => written.unwrap_reply(&route, &request, &ops, write.guarded.await?),
            Some(acl) => {
                let reply = acl.await?;
                written.zxid = self.finish_acl_note(&mut route, &request, write.guarded).await;
                if !matches!(&reply, Reply::Stat(stat) if stat.is_ephemeral()) {
                    written.paths.push(request.path.clone());
                }
                reply
            }
        };
        // If the deleted node was an ephemeral node of this session, replicas have nothing to confirm.
        if let Some(exists) = write.before_delete
            && let Ok(Reply::Exists(Some(stat), _)) = exists.await
            && route.session.owns(&stat)
        {
            return Ok(reply);
        }
        self.confirm(&route, &request, written, required).await.map(|()| reply)
    }

    /// Awaits the `note` that follows a successful `set_acl`, and returns its zxid. May renew `route`.
    async fn finish_acl_note(
        &self,
        route: &mut Arc<Route>,
        request: &Request,
        note: Pending<Reply>,
    ) -> Option<i64> {
        match note.await {
            // The ACL is set, so the write cannot be repeated as a whole. Only its note can.
            Err(err) if err.kind() == ErrorKind::WrongEnsemble => {
                *route = self.renew_route(route.clone(), request.deadline()).await;
                self.announce(route, request, std::slice::from_ref(&request.path)).await.ok()
            }
            reply => reply.ok().and_then(|reply| zxid(&reply)),
        }
    }

    /// Waits until `required` replicas have the write.
    async fn confirm(
        &self,
        route: &Route,
        request: &Request,
        mut written: Written,
        required: usize,
    ) -> Result<()> {
        written.paths.retain(|path| self.options.is_replicated(path));
        let is_confirmed = required > 0 && !written.paths.is_empty();
        if !written.paths.is_empty() {
            match self.announce_and_wait(route, request, written, required).await {
                // If no replica is required, the write has succeeded even if its announcement fails.
                Err(err) if is_confirmed => return Err(unconfirmed(request, &err)),
                _ => {}
            }
        }
        // A confirmation makes the term check unnecessary, because a sealed replica rejects batches.
        if needs_term_check(request) && !is_confirmed {
            let checked = self.check_grant(route, request.deadline()).await;
            checked.map_err(|err| unconfirmed(request, &err))?;
        }
        Ok(())
    }

    /// Announces the changes that replicators may have missed, and waits for `required` replicas.
    async fn announce_and_wait(
        &self,
        route: &Route,
        request: &Request,
        written: Written,
        required: usize,
    ) -> Result<()> {
        let Written { mut zxid, paths, restricted } = written;
        // Newer servers hide the events of nodes that the replicator may not read.
        if (required > 0 && zxid.is_none()) || !restricted.is_empty() {
            // If the zxid of the write is unknown, replicas must reach the later zxid of the notes instead.
            let announced = if zxid.is_none() { &paths } else { &restricted };
            zxid = Some(self.announce(route, request, announced).await?);
        }
        let position = (route.identity.term, zxid.unwrap_or_default());
        self.wait_for(position, &paths, |have| have.len() >= required, request.deadline()).await
    }

    /// Makes replicators copy `paths`, and returns a zxid after all earlier changes.
    pub(super) async fn announce(
        &self,
        route: &Route,
        request: &Request,
        paths: &[ZkPath],
    ) -> Result<i64> {
        let request = request.subrequest(Op::Sync, request.path.clone()).reorderable();
        let mut chunks = paths.chunks(NOTES_PER_REQUEST);
        loop {
            // Without paths, one guarded multi is still needed for its zxid.
            let notes = self.notes(chunks.next().unwrap_or_default());
            let reply = self.send_guarded(route, &request, notes).await?;
            if let (Some(zxid), 0) = (zxid(&reply), chunks.len()) {
                return Ok(zxid);
            }
        }
    }

    /// Returns operations that create and delete the note of each path. Their events reach the replicators.
    fn notes<'a>(&self, paths: impl IntoIterator<Item = &'a ZkPath>) -> Vec<MultiOp> {
        paths.into_iter().flat_map(|path| create_and_delete(self.options.note(path))).collect()
    }

    /// Sends `ops` in one multi after the guard. Errors name the operation and path of `request`.
    fn send_guarded(&self, route: &Route, request: &Request, ops: Vec<MultiOp>) -> Pending<Reply> {
        let guard: [_; GUARD_OPS] = [
            MultiOp::Check { path: self.options.home.clone(), version: route.version },
            MultiOp::Set {
                path: self.options.writes(),
                data: Default::default(),
                version: Version::Any,
            },
        ];
        let multi = Op::Multi(guard.into_iter().chain(ops).collect());
        let reply = self.ensemble(route.index).call(Request {
            delete_if_abandoned: request.delete_if_abandoned,
            retryable_prefix: GUARD_OPS + request.retryable_prefix,
            ..request.subrequest(multi, request.path.clone())
        });
        let outdated = request.error(ErrorKind::WrongEnsemble);
        let is_multi = matches!(request.op, Op::Multi(_));
        // The caller knows nothing of the guard, so indexes must refer to its own operations.
        reply.map_err(move |err| match err.index() {
            Some(..GUARD_OPS) if err.kind() == ErrorKind::NoAuth => err.at_index(None),
            Some(..GUARD_OPS) => outdated.with_detail("the identity of the primary has changed"),
            Some(index) if is_multi => err.with_index(index - GUARD_OPS),
            _ => err.at_index(None).with_op(outdated.op()).at(outdated.path()),
        })
    }
}

/// Whether `request` creates an ephemeral node for the caller. Recipes check the term when they take a lease.
fn needs_term_check(request: &Request) -> bool {
    request.op.creates_ephemeral() && !request.is_acked_by_primary()
}

/// Returns the error of a write that the primary has applied, and whose confirmation has failed with `err`.
fn unconfirmed(request: &Request, err: &Error) -> Error {
    let kind = match err.kind() {
        // The primary was replaced.
        ErrorKind::WrongEnsemble | ErrorKind::OutcomeUnknown => ErrorKind::OutcomeUnknown,
        _ => ErrorKind::NotReplicated,
    };
    request.error(kind).with_detail(super::reason(err))
}

/// The changes that a write has made on the primary.
#[derive(Default)]
struct Written {
    /// The zxid of the write; `None` if the reply was lost.
    zxid: Option<i64>,
    /// The written nodes, except those that are known to be ephemeral.
    paths: Vec<ZkPath>,
    /// New nodes that not all clients may read.
    restricted: Vec<ZkPath>,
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
                let reply = reply.map(|it| self.unwrap_reply(route, request, ops, it));
                return Reply::Unclaimed(reply);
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
                    if !is_ephemeral {
                        self.paths.push(path.clone());
                        if !is_world_readable(&options.acl) {
                            self.restricted.push(path.clone());
                        }
                    }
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

/// Whether every client may read a node that is created with `acl`.
fn is_world_readable(acl: &[Acl]) -> bool {
    acl.is_empty() || acl.iter().any(|it| it.scheme == "world" && it.perms.has(Perms::READ))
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

/// Returns the write `request` as the operations of a multi. A `set_acl` yields only its version check.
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
    operations(request).iter().any(|op| match op {
        Set { version, .. } | Delete { version, .. } | Check { version, .. } => {
            *version != Version::Any
        }
        _ => false,
    })
}
