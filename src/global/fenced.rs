//! Sends the fenced write of a grant through a `GlobalConn`, instead of through the grant's own connection.

use std::sync::Arc;

use crate::conn::scoped::ScopedConn;
use crate::conn::{Conn, ConnExt as _, Pending};
use crate::model::{Error, ErrorKind, Moment, Multi, MultiReply, ZkPath};
use crate::recipes::Grant;

/// Sends `ops` through `conn`, in the session of `grant` and behind a check of its node.
///
/// If `conn` has another session or other paths than the grant, the write is rejected as if the grant were lost.
pub(super) fn multi(
    conn: Arc<dyn Conn>,
    grant: &Grant,
    ops: Multi,
    deadline: Option<Moment>,
) -> Pending<Vec<MultiReply>> {
    let conn = ScopedConn::new(conn).with_session(grant.session());
    let written = grant.multi_if_held(conn, ops, deadline);
    let own_conn = grant.conn.clone();
    let lease = grant.lease().clone();
    Pending::new(async move {
        let err = match written.await {
            Err(err) if is_failed_check(&err, lease.path()) && lease.is_valid() => err,
            written => return written,
        };
        // A caller that took this mistake for a loss would acquire the lock again and again.
        match own_conn.exists(lease.path()).start_by(deadline).await {
            Ok(Some(stat)) if lease.session().owns(&stat) && lease.is_valid() => {
                let why =
                    "the grant has another session or root; acquire it on the source's connection";
                Err(Error::new("multi", lease.path(), ErrorKind::BadArguments).with_detail(why))
            }
            _ => Err(err),
        }
    })
}

/// Whether `err` means that the write was rejected, because it has not found the session or the `node` of its grant.
fn is_failed_check(err: &Error, node: &ZkPath) -> bool {
    use ErrorKind::{Revoked, SessionExpired, UnknownCell};
    matches!(err.kind(), Revoked | SessionExpired | UnknownCell)
        && err.path() == node.as_str()
        && !err.may_have_applied()
}
