//! Sessions with a server in read-only mode, for `SessionOptions::allow_read_only`.
//!
//! No quorum knows such a session. So it proves nothing and gets no lease, and it cannot move: it ends with its
//! connection, or when a writable server is found. Watches and caches see an ordinary expiry, and start again.

use futures::FutureExt as _;

use super::{Driver, callback};
use crate::conn::zk::dial::{DialError, until_writable};
use crate::model::{Deadline, Error, ErrorKind, Op, Request, Session};

/// Rejects a request that needs a quorum, if `session` is read-only.
pub(super) fn check(session: &Session, request: &Request) -> Result<(), Error> {
    let needs_quorum = request.op.is_write() || matches!(request.op, Op::Sync | Op::Lease { .. });
    if needs_quorum && session.is_read_only() {
        let why = "the server has no quorum, and is in read-only mode; start more servers of this ensemble";
        return Err(request.error(ErrorKind::ReadOnly).with_detail(why));
    }
    Ok(())
}

impl Driver {
    /// Ends the read-only session as soon as any server has a quorum. A disconnect cancels the search.
    ///
    /// Its own server closes the connection when it rejoins, but that server may stay cut off.
    pub(super) fn seek_writable(&mut self) {
        let (resolver, options) = (self.resolver.clone(), self.options.clone());
        let seeking = async move {
            until_writable(&resolver, &options).await;
            callback(Driver::end_session)
        };
        self.start_task(seeking.boxed());
    }

    /// Whether to give up the session after the failed dial `err`, in order to read from a read-only server.
    ///
    /// By then its leases have ended, and a quorum elsewhere would have expired it.
    pub(super) fn should_give_up_session(&self, err: &DialError) -> bool {
        let Some(live) = &self.live_session else { return false };
        let is_overdue = |since: Deadline| since.plus(live.session.timeout()).is_past();
        self.options.allow_read_only
            && err.has_read_only
            && live.disconnected_at.is_some_and(is_overdue)
    }
}
