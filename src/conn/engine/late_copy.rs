//! Decides whether a write without a reply can still be applied, after the connection has found it unapplied.
//!
//! A follower that was frozen or cut off forwards its pending writes later. By default, the leader rejects them,
//! because their session has moved or expired. With `localSessionsEnabled`, it accepts the writes of any session
//! that it does not know, and so of any session that has ended. A client cannot see that setting, so it must assume
//! it, unless its options say otherwise:
//!
//! | case | late copy |
//! |---|---|
//! | the options declare that there are no local sessions | impossible: the leader rejects it |
//! | the server is standalone | impossible: there is no follower |
//! | the write needs an ephemeral node of its session, or only creates one | no lasting effect: that node ends with the session |
//! | the session was resumed, and the write creates an ephemeral node | impossible: that needs a live session |
//! | the session was resumed, and has never asked for an ephemeral node | impossible: a local session can be resumed only on its own server, which keeps the order |
//! | otherwise | possible |
//!
//! A gateway does not show what its servers are, so the second and the fifth row do not apply there.
//!
//! A *late copy* is such a forwarded write. A *local session* is known only to its own server, until its first
//! ephemeral node *upgrades* it to a session that the whole ensemble knows.

use crate::conn::options::SessionOptions;
use crate::model::{Op, Request};

/// Whether the first copy of a write may still take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LateCopy {
    Impossible,
    Possible,
}

/// What a server is, as far as its reply to `srvr` shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerKind {
    Standalone,
    /// A leader, follower or observer.
    Member,
    /// A gateway, or a server that has not reported it.
    Other,
}

/// The session of a write, at the moment when its reply was lost.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IssuingSession {
    pub(crate) session: i64,
    /// Whether the session has ever asked for an ephemeral node, which upgrades a local session.
    pub(crate) may_be_upgraded: bool,
    /// Whether the write names an ephemeral node of the session.
    pub(crate) needs_own_node: bool,
}

impl IssuingSession {
    /// Returns the zxid that the nodes of the write are compared with in `session`, given the last one before the write.
    ///
    /// A later session may be on another ensemble, whose zxids prove nothing.
    pub(crate) fn zxid_before(self, session: i64, seen: i64) -> i64 {
        if session == self.session { seen } else { i64::MIN }
    }

    /// Applies the table to `write`, now that the connection has `session` on `server`.
    pub(crate) fn late_copy(
        self,
        write: &Request,
        session: i64,
        server: ServerKind,
        options: &SessionOptions,
    ) -> LateCopy {
        if !options.may_have_local_sessions {
            return LateCopy::Impossible;
        }
        let creates_ephemeral = write.op.creates_ephemeral();
        let ends_with_session =
            self.needs_own_node || creates_ephemeral && matches!(write.op, Op::Create { .. });
        let is_never_upgraded = server == ServerKind::Member && !self.may_be_upgraded;
        let is_fenced_by_resume =
            session == self.session && (creates_ephemeral || is_never_upgraded);
        if server == ServerKind::Standalone || ends_with_session || is_fenced_by_resume {
            LateCopy::Impossible
        } else {
            LateCopy::Possible
        }
    }
}
