//! `Cause`: the groups of errors, and the table of which ones a recipe outlasts.
//!
//! | rule | meaning |
//! |---|---|
//! | `is_transient` | a retry of the call can succeed without a change elsewhere |
//! | `is_unavailable` | the cell does not serve this client, so the error reveals nothing about the node |
//! | `is_outage` | the servers cannot commit now. The session and its nodes may still exist |
//! | `ends_session` | the session is unusable, and its nodes go with it |
//! | `hides_node` | the node that was read is gone, or can no longer be followed |
//! | `outlasted` | the first [`Stage`] at which a recipe tries again instead of giving up |

use super::error_kind::ErrorKind;

/// Why a call has failed, as far as that decides about a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    NoReply,
    /// The session is read-only until the servers have a quorum again.
    NoQuorum,
    SessionExpired,
    /// Another client was faster.
    Conflict,
    /// Another client has deleted a guard's node.
    Revoked,
    /// The node is missing, or its ACL denies the request.
    Inaccessible,
    RejectedCredentials,
    UnknownCell,
    Closed,
    /// The servers or the library refuse the request itself.
    Refusal,
}

/// How far a recipe has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// Its caller waits for a result, and can correct a mistyped cell or password.
    Called,
    /// It has succeeded once, and continues in the background. Its settings have worked, so an operator may restore them.
    Established,
}

/// One row of the table. The [module](self) explains the columns.
#[derive(Clone, Copy)]
pub(crate) struct ErrorRules {
    pub(crate) is_transient: bool,
    pub(crate) is_unavailable: bool,
    pub(crate) is_outage: bool,
    pub(crate) ends_session: bool,
    pub(crate) hides_node: bool,
    outlasted: Option<Stage>,
}

impl Cause {
    pub(super) fn of(kind: ErrorKind, lacks_quorum: bool) -> Cause {
        use ErrorKind as Kind;
        match kind {
            Kind::NotSent | Kind::Timeout | Kind::ConnectionLoss | Kind::OutcomeUnknown => {
                Cause::NoReply
            }
            _ if lacks_quorum => Cause::NoQuorum,
            Kind::SessionExpired => Cause::SessionExpired,
            Kind::Contended => Cause::Conflict,
            Kind::Revoked => Cause::Revoked,
            Kind::NoNode | Kind::NoCellRoot | Kind::NoAuth => Cause::Inaccessible,
            Kind::AuthFailed => Cause::RejectedCredentials,
            Kind::UnknownCell => Cause::UnknownCell,
            Kind::Closed => Cause::Closed,
            _ => Cause::Refusal,
        }
    }

    #[rustfmt::skip]
    pub(crate) fn rules(self) -> ErrorRules {
        use Stage::{Called, Established};
        let (is_transient, is_unavailable, is_outage, ends_session, hides_node, outlasted) = match self {
            Cause::NoReply             => (true,  true,  true,  false, false, Some(Called)),
            Cause::NoQuorum            => (false, false, true,  false, false, Some(Called)),
            Cause::SessionExpired      => (true,  true,  false, true,  true,  Some(Called)),
            Cause::Conflict            => (true,  false, false, false, false, Some(Called)),
            Cause::Revoked             => (true,  false, false, false, true,  Some(Called)),
            Cause::RejectedCredentials => (false, true,  false, false, true,  Some(Established)),
            Cause::UnknownCell         => (false, false, false, true,  true,  Some(Established)),
            Cause::Closed              => (false, false, false, true,  true,  None),
            Cause::Inaccessible        => (false, false, false, false, true,  None),
            Cause::Refusal             => (false, false, false, false, false, None),
        };
        ErrorRules { is_transient, is_unavailable, is_outage, ends_session, hides_node, outlasted }
    }
}

impl ErrorRules {
    /// Whether a recipe at `stage` tries again.
    pub(crate) fn is_outlasted(self, stage: Stage) -> bool {
        self.outlasted.is_some_and(|first| stage >= first)
    }
}
