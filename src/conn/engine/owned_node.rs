//! `OwnedNode`: a handle that deletes its node when dropped. Recipes use it to clean up their nodes.
//!
//! The deletion continues in the background until the node is gone or its session has ended.
//!
//! | how the ownership ends | what happens to the node |
//! |---|---|
//! | `delete`, or drop | It is deleted. If its name may have been reused, a read identifies it first. |
//! | `delete_after_read` | The owner may have deleted it already, so a read always identifies it first. |
//! | `confirm_gone` | It is believed to be gone, and is deleted only if a read still finds it. |
//! | `disown` | It stays. |
//! | `take` | Another `OwnedNode` owns it. |

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{FutureExt as _, OptionFuture};
use tokio::sync::Notify;
use tracing::warn;

use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt, Pending, lease_from};
use crate::model::panics::contain;
use crate::model::{
    CreateOptions, DEFAULT_TIMEOUT, Error, ErrorKind, Lease, LeaseFrom, Loss, Moment, Multi,
    MultiOp, MultiReply, Op, Reply, Request, Result, Session, SessionState, Stat, Unclaimed,
    Version, ZkPath,
};
use crate::runtime::background::{Detached, or_pending, sleep};
use crate::runtime::backoff::Backoff;

/// The backoff between attempts to delete a node.
const DELETE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// A node that is deleted when this is dropped.
#[derive(Debug)]
pub(crate) struct OwnedNode(Option<Owned>);

/// An owned node, its path, and its stat when it was created.
pub(crate) type Created = (OwnedNode, ZkPath, Stat);

/// The state of an `OwnedNode` that still has a node to delete.
#[derive(Debug)]
struct Owned {
    conn: Arc<dyn Conn>,
    /// The session whose end deletes the node, if it is known here.
    session: Option<Session>,
    path: ZkPath,
    /// The node as it was created. If its `czxid` is 0, only the session is known.
    stat: Stat,
    /// Reports the end of the node.
    lease: Option<Lease>,
    /// Whether other clients use the same name, so that a read must always identify the node before its deletion.
    has_shared_name: bool,
    /// Writes for the transaction that deletes the node. They are left out once their deadline has passed.
    release_write: Option<(Multi, Option<Moment>)>,
    /// Notified when the deletion is denied.
    denied: Arc<Notify>,
    /// The connection that deletes a persistent node if `session` ends first.
    unbound_conn: Option<Arc<dyn Conn>>,
    /// Dropped after the deletion.
    _cleanup: Option<Box<dyn fmt::Debug + Send + Sync>>,
}

/// How the deletion of an owned node ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removed {
    /// The owner deleted the node.
    ByOwner,
    /// The node was already gone.
    Absent,
    /// The session has ended, which deletes the node.
    WithSession,
}

impl OwnedNode {
    /// Creates an ephemeral node. The request is queued before this returns. If the future is dropped, the
    /// connection deletes the node.
    pub(crate) fn create<C: Conn + Clone>(
        conn: &C,
        session: &Session,
        path: &ZkPath,
        data: impl Into<Bytes>,
        options: &CreateOptions,
    ) -> Pending<Created> {
        let op = Op::Create { data: data.into(), options: options.clone() };
        OwnedNode::send_create(conn, session, Request::new(op, path.clone()))
    }

    /// Like [`create`](Self::create), for the node that the last operation of `steps` creates.
    pub(crate) fn create_last<C: Conn + Clone>(
        conn: &C,
        session: &Session,
        steps: Multi,
    ) -> Pending<Created> {
        let steps = match steps.into_ops() {
            Ok(steps) => steps,
            Err(err) => return Pending::ready(Err(err)),
        };
        let path = steps.first().map_or_else(ZkPath::root, |step| step.path().clone());
        // After a lost reply, only the node matters.
        let retryable_prefix = steps.len().saturating_sub(1);
        let request = Request::new(Op::Multi(steps), path)
            .with(|new| new.ownership.retryable_prefix = retryable_prefix);
        let created = OwnedNode::send_create(conn, session, request);
        let owner = session.id();
        let conn = conn.clone();
        Pending::new(async move {
            let (node, path, stat) = created.await?;
            if stat.czxid > 0 {
                return Ok((node, path, stat));
            }
            // The reply to a multi may lack the stat. The node exists, so no error of this read
            // may look like a rejection.
            match conn.exists(&path).await {
                Ok(Some(stat)) if stat.ephemeral_owner == owner => {
                    Ok((node.with_stat(&stat), path, stat))
                }
                // Another client has deleted or replaced it.
                Ok(_) => Err(Error::new("multi", &path, ErrorKind::Revoked)),
                Err(err) if err.kind() == ErrorKind::SessionExpired => Err(err),
                Err(err) => {
                    Err(Error::new("multi", &path, ErrorKind::OutcomeUnknown).with_cause(err))
                }
            }
        })
    }

    fn send_create<C: Conn + Clone>(
        conn: &C,
        session: &Session,
        mut request: Request,
    ) -> Pending<Created> {
        request.delete_if_abandoned = true;
        let unexpected = request.error(ErrorKind::Unexpected);
        let owner = conn.clone();
        let session = session.clone();
        conn.call(request).and_then(move |reply| {
            let created = match reply.claimed() {
                Reply::Created(path, stat) => Some((path, Some(stat))),
                Reply::Multi(mut replies) => match replies.pop() {
                    Some(MultiReply::Created { path, stat }) => Some((path, stat)),
                    _ => None,
                },
                _ => None,
            };
            let (path, stat) = created.ok_or(unexpected)?;
            let stat = stat.unwrap_or_else(|| owner_only_stat(session.id()));
            Ok((OwnedNode::new(owner, &session, &path, &stat), path, stat))
        })
    }

    /// Takes ownership of the existing node at `path`, which was seen with `stat`.
    pub(crate) fn new(conn: impl Conn, session: &Session, path: &ZkPath, stat: &Stat) -> Self {
        OwnedNode::from_parts(Arc::new(conn), Some(session.clone()), path, stat)
    }

    /// Lets the deletion of a persistent node continue in later sessions of `conn`. This replaces any cleanup.
    pub(crate) fn outlive_session(&mut self, conn: impl Conn) {
        if let Some(node) = self.0.as_mut().filter(|node| !node.stat.is_ephemeral()) {
            node.unbound_conn = Some(Arc::new(conn));
        }
    }

    fn from_parts(
        conn: Arc<dyn Conn>,
        session: Option<Session>,
        path: &ZkPath,
        stat: &Stat,
    ) -> Self {
        OwnedNode(Some(Owned {
            conn,
            session,
            path: path.clone(),
            stat: *stat,
            lease: None,
            has_shared_name: false,
            release_write: None,
            denied: Arc::default(),
            unbound_conn: None,
            _cleanup: None,
        }))
    }

    /// Records the `stat` of the node once it is known.
    fn with_stat(mut self, stat: &Stat) -> Self {
        if let Some(node) = &mut self.0 {
            node.stat = *stat;
        }
        self
    }

    /// A lease that is not renewed and reports the end of the node. `None` if the cell does not respond.
    pub(crate) async fn watch(&mut self) -> Option<Lease> {
        let node = self.0.as_mut()?;
        if node.lease.is_none() {
            node.lease =
                lease_from(&*node.conn, &node.path, &node.stat, LeaseFrom::Nothing).await.ok();
        }
        node.lease.clone()
    }

    /// Sets the lease that reports the end of the node, unless a lease is already set.
    ///
    /// Once the lease reports a deletion, the node is treated as by [`confirm_gone`](Self::confirm_gone).
    pub(crate) fn set_lease(&mut self, lease: &Lease) {
        if let Some(node) = &mut self.0 {
            node.lease.get_or_insert_with(|| lease.clone());
        }
    }

    /// Notes that another client may replace the node, and that no lease proves otherwise.
    pub(crate) fn mark_name_shared(&mut self) {
        if let Some(node) = &mut self.0 {
            node.has_shared_name = true;
        }
    }

    /// Adds `write` to the transaction that deletes the node. It is left out once `by` has passed.
    pub(crate) fn on_release_write(&mut self, write: Multi, by: Option<Moment>) {
        if let Some(node) = &mut self.0 {
            node.release_write = Some((write, by));
        }
    }

    /// Drops `cleanup` after the node is deleted or disowned.
    pub(crate) fn set_cleanup(&mut self, cleanup: impl fmt::Debug + Send + Sync + 'static) {
        if let Some(node) = &mut self.0 {
            node._cleanup = Some(Box::new(cleanup));
        }
    }

    /// Removes the writes that `on_release_write` added.
    pub(crate) fn forget_release_write(&mut self) {
        if let Some(node) = &mut self.0 {
            node.release_write = None;
        }
    }

    /// Moves the node to a new owner.
    pub(crate) fn take(&mut self) -> OwnedNode {
        OwnedNode(self.0.take())
    }

    /// Gives up ownership without deleting the node.
    pub(crate) fn disown(&mut self) {
        self.0 = None;
    }

    /// Gives up a node that an event or a listing shows as gone. A read in the background confirms that.
    ///
    /// Such a report can be about an earlier node of the same name. A node that stays blocks all other
    /// clients, so it is deleted if the read finds it. Another node of that name is left alone.
    pub(crate) fn confirm_gone(&mut self) {
        // Without a `czxid`, the read cannot distinguish the node from a later node of this session.
        let Some(node) = self.0.take().filter(|node| node.stat.czxid > 0) else { return };
        let denied = Arc::new(Notify::new());
        let node = Owned { release_write: None, denied: denied.clone(), ..node };
        // Dropping a `Detached` moves it to the background.
        drop(Detached::new(async move {
            tokio::select! {
                removed = node.delete(None) => removed,
                // Most likely, the node of another client has the name now.
                () = denied.notified() => Removed::Absent,
            }
        }));
    }

    /// Whether the node exists after all earlier requests of the session. A later node of its name does not count.
    pub(crate) async fn exists(&self, conn: &ScopedConn) -> Result<bool> {
        let Some(node) = &self.0 else { return Ok(false) };
        Ok(node.read(conn).await?.is_some_and(|found| node.is_same_node(&found)))
    }

    /// Deletes the node in the background if a read finds it. Unlike [`confirm_gone`](Self::confirm_gone), this
    /// retries after `NoAuth`, because the node may well exist.
    pub(crate) fn delete_after_read(&mut self) {
        if let Some(node) = self.0.take() {
            drop(Detached::new(node.delete(None)));
        }
    }

    /// Resolves when the deletion fails with `NoAuth`. The deletion is still retried.
    pub(crate) fn delete_denied(&self) -> impl Future<Output = ()> + use<> {
        let denied = self.0.as_ref().map(|node| node.denied.clone()).unwrap_or_default();
        async move { denied.notified().await }
    }

    /// Deletes the node. The request is queued before this returns.
    ///
    /// # Cancel safety
    ///
    /// The deletion continues in the background when the future is dropped.
    pub(crate) fn delete(&mut self) -> impl Future<Output = Removed> + use<> {
        let lease = self.0.as_ref().and_then(|node| node.lease.as_ref());
        if lease.and_then(Lease::loss) == Some(Loss::Deleted) {
            self.confirm_gone();
        }
        let deletion = self.0.take().map(Owned::start_deletion);
        OptionFuture::from(deletion).map(|removed| removed.unwrap_or(Removed::Absent))
    }
}

impl Drop for OwnedNode {
    fn drop(&mut self) {
        drop(self.delete());
    }
}

/// The stat of an ephemeral node of which only the session is known.
fn owner_only_stat(session: i64) -> Stat {
    Stat { ephemeral_owner: session, ..Stat::default() }
}

impl Owned {
    /// Queues the first request.
    fn start_deletion(mut self) -> Detached<Removed> {
        // A persistent node survives its session. So when this deletion ends, it drops a second owner without a
        // session, which deletes the node if it still exists.
        if let Some(conn) = self.unbound_conn.take() {
            let leftover = OwnedNode::from_parts(conn, None, &self.path, &self.stat);
            self._cleanup = Some(Box::new(leftover));
        }
        let is_connected = |session: &Session| session.state() == SessionState::Connected;
        // An expired lease no longer reports the deletion of its node.
        let is_unproven = self.lease.as_ref().and_then(Lease::loss) == Some(Loss::Unproven);
        // Another client may have reused the name. So the node is read before it is deleted, unless its lease has not
        // expired, its `czxid` is known, and its session is connected.
        let may_skip_read = !self.has_shared_name
            && !is_unproven
            && self.stat.czxid > 0
            && self.session.as_ref().is_some_and(is_connected);
        let pending_delete = may_skip_read.then(|| self.send_delete());
        Detached::new(self.delete(pending_delete))
    }

    fn send_delete(&self) -> Pending<()> {
        // A lost write of the owner must not keep the node alive.
        let conn = ScopedConn::for_cleanup(self.conn.clone()).for_release();
        match &self.release_write {
            Some((write, by)) if !by.is_some_and(Moment::is_past) => {
                let delete = MultiOp::Delete { path: self.path.clone(), version: Version::Any };
                let write = write.clone().into_ops().unwrap_or_default();
                let steps: Multi = std::iter::once(delete).chain(write).collect();
                let timeout = by.map_or(DEFAULT_TIMEOUT, Moment::remaining);
                conn.multi(steps).within(timeout).start().and_then(|_| Ok(()))
            }
            _ => conn.delete(&self.path, Version::Any).start(),
        }
    }

    /// Reads the stat after all earlier requests of the session, including requests on an earlier connection.
    async fn read(&self, conn: &ScopedConn) -> Result<Option<Stat>> {
        let synced = conn.sync(&self.path).start();
        let read = conn.exists(&self.path).start();
        synced.await?;
        match read.await {
            // Newer servers check the ACL, but a session can always list its own nodes.
            Err(err) if err.kind() == ErrorKind::NoAuth && self.has_shared_name => {
                let own_nodes = conn.ephemerals(&self.path).await?;
                Ok(own_nodes.contains(&self.path).then_some(self.stat))
            }
            found => found,
        }
    }

    fn is_same_node(&self, found: &Stat) -> bool {
        match self.stat.czxid {
            // The request was not bound to a session, so the owner is not known either.
            0 if self.stat.ephemeral_owner == 0 => found.is_ephemeral(),
            0 => found.ephemeral_owner == self.stat.ephemeral_owner,
            czxid => found.czxid == czxid,
        }
    }

    /// Retries until the node is gone or its session has ended. `pending_delete` is an attempt that is already queued.
    async fn delete(mut self, mut pending_delete: Option<Pending<()>>) -> Removed {
        let mut delays = DELETE_BACKOFF;
        let mut may_have_deleted = false;
        let mut was_denied = false;
        loop {
            let is_attempt = pending_delete.is_some();
            let result = match pending_delete.take() {
                Some(pending_delete) => pending_delete.await,
                // The name may belong to another client's node by now, so the node is identified before a delete.
                None => match self.read(&ScopedConn::for_cleanup(self.conn.clone())).await {
                    Ok(Some(stat)) if self.is_same_node(&stat) => {
                        pending_delete = Some(self.send_delete());
                        continue;
                    }
                    // The reply to an earlier attempt was lost.
                    Ok(_) if may_have_deleted => return Removed::ByOwner,
                    Ok(_) => return Removed::Absent,
                    Err(err) => Err(err),
                },
            };
            let Err(err) = result else { return Removed::ByOwner };
            match err.kind() {
                // The release write was rejected, so the node is deleted without it.
                _ if err.index().is_some_and(|index| index > 0) => {
                    contain(|| {
                        warn!(target: "zkcells::recipes", reason = %err, "the write that accompanies a release was rejected; releasing without it");
                    });
                    self.release_write = None;
                    pending_delete = Some(self.send_delete());
                    continue;
                }
                ErrorKind::NoNode => return Removed::Absent,
                ErrorKind::SessionExpired | ErrorKind::Closed | ErrorKind::UnknownCell => {
                    return Removed::WithSession;
                }
                ErrorKind::NoAuth => {
                    if !std::mem::replace(&mut was_denied, true) {
                        self.denied.notify_one();
                        contain(|| {
                            warn!(target: "zkcells::recipes", reason = %err,
                                "no permission to delete this client's node; it remains until the session ends");
                        });
                    }
                }
                // A delete that has failed in this way may have been applied, but a failed read has changed nothing.
                _ => may_have_deleted |= is_attempt,
            }
            tokio::select! {
                () = sleep(delays.next_delay()) => {}
                _ = or_pending(self.session.as_ref().map(Session::lost)) => return Removed::WithSession,
            }
        }
    }
}

/// A callback that sends a request, for a connection's own requests such as cleanup.
pub(crate) type SendRequest = Arc<dyn Fn(Request) -> Pending<Reply> + Send + Sync>;

/// Wraps `result` so that dropping it unclaimed deletes the nodes that `request` created.
///
/// `call` is `None` unless the request [deletes abandoned nodes](Request::delete_if_abandoned).
pub(crate) fn unclaimed(
    result: Result<Reply>,
    request: &Request,
    call: Option<&SendRequest>,
) -> Result<Reply> {
    let (Ok(reply), Some(call)) = (&result, call) else { return result };
    let stat_of =
        |stat: Option<Stat>| stat.unwrap_or_else(|| owner_only_stat(request.session.unwrap_or(0)));
    let created: Vec<(ZkPath, Stat)> = match (reply, &request.op) {
        (Reply::Created(path, stat), _) => vec![(path.clone(), *stat)],
        (Reply::Multi(replies), Op::Multi(ops)) => {
            let created = replies.iter().zip(ops).filter_map(|(reply, op)| match reply {
                MultiReply::Created { path, stat } if op.creates_ephemeral() => {
                    Some((path.clone(), stat_of(*stat)))
                }
                _ => None,
            });
            created.collect()
        }
        _ => return result,
    };
    let call = call.clone();
    // If the session ends between the read and the delete, the name may already belong to another client's node.
    let session = request.session.filter(|_| request.op.creates_ephemeral());
    let in_session = move |request| call(Request { session, ..request });
    let conn: Arc<dyn Conn> = Arc::new(CallbackConn(Arc::new(in_session)));
    let cleanup = request.ownership.cleanup.clone();
    let abandon = move || {
        for (path, stat) in created {
            let mut node = OwnedNode::from_parts(conn.clone(), None, &path, &stat);
            node.set_cleanup(cleanup.clone());
            drop(node);
        }
    };
    result.map(|reply| Reply::Unclaimed(Unclaimed::new(reply, abandon)))
}

/// An adapter that implements `Conn` with a `SendRequest`.
pub(crate) struct CallbackConn(pub(crate) SendRequest);

impl Conn for CallbackConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        (self.0)(request)
    }

    fn close(&self) -> Pending<()> {
        Pending::ready(Err(Error::new("close", "", ErrorKind::Unsupported)))
    }
}

impl fmt::Display for CallbackConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("caller")
    }
}

impl fmt::Debug for CallbackConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Caller")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Mode;

    #[tokio::test]
    async fn an_abandoned_node_is_deleted_only_in_its_own_session() {
        let (sender, mut sessions) = tokio::sync::mpsc::unbounded_channel();
        let call: SendRequest = Arc::new(move |request| {
            // The test ends after the first request.
            let _ = sender.send(request.session);
            Pending::ready(Err(request.error(ErrorKind::SessionExpired)))
        });
        let path = ZkPath::new("/leader").unwrap();
        let create = Op::Create { data: Bytes::new(), options: Mode::Ephemeral.into() };
        let request = Request { session: Some(7), ..Request::new(create, path.clone()) };
        drop(unclaimed(Ok(Reply::Created(path, owner_only_stat(7))), &request, Some(&call)));
        assert_eq!(sessions.recv().await, Some(Some(7)));
    }
}
