//! `ErrorKind`: what has gone wrong, as far as a caller can act on it.

/// The kind of an error, for code to branch on.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// use zkcells::{ConnExt, ErrorKind, MemoryConn};
/// let err = MemoryConn::new().get("/motd").await.unwrap_err();
/// assert_eq!(err.kind(), ErrorKind::NoNode);
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The node does not exist.
    #[error("no such node")]
    NoNode,
    /// The node exists already.
    #[error("node exists")]
    NodeExists,
    /// The node has children, so it cannot be deleted.
    #[error("node has children")]
    NotEmpty,
    /// The node has a different version than the request expects.
    #[error("version conflict")]
    BadVersion,
    /// The ACL of the node, or of its parent, does not allow the operation.
    #[error("permission denied")]
    NoAuth,
    /// The server rejected the credentials.
    #[error("authentication failed")]
    AuthFailed,
    /// The ACL is empty, has an unknown scheme or a hidden hash, or has `auth` without credentials.
    #[error("invalid ACL")]
    InvalidAcl,
    /// The parent is ephemeral, and ephemeral nodes have no children.
    #[error("parent is ephemeral")]
    NoChildrenForEphemerals,
    /// The text is not a valid path.
    #[error("bad path")]
    BadPath,
    /// The text is not a valid pattern.
    #[error("bad pattern")]
    BadPattern,
    /// The path names no cell, or a cell that is not in the configuration.
    #[error("unknown cell")]
    UnknownCell,
    /// A chroot, or the root of a cell or a mount, is missing, and this call may not create it. Correct the configuration, or
    /// create that node, such as `/zk/<cell>`. The request was not applied.
    #[error("the cell's root is missing")]
    NoCellRoot,
    /// An argument is not valid for this operation.
    #[error("bad argument")]
    BadArguments,
    /// The configuration is not valid, or a secret of the cell cannot be read.
    #[error("bad configuration")]
    Config,
    /// A `multi` over more than one cell.
    #[error("more than one cell")]
    CrossCell,
    /// The request, or the list of the session's ephemeral nodes, would be larger than the servers accept.
    #[error("too large")]
    TooLarge,
    /// The session has 200,000 one-shot watches, or their paths have 32 MiB.
    #[error("too many watches")]
    TooManyWatches,
    /// The node cannot be written: it is virtual, or the server is read-only.
    #[error("read-only")]
    ReadOnly,
    /// The server, or this build, does not support the operation.
    #[error("not supported")]
    Unsupported,
    /// A quota of the server is exceeded.
    #[error("quota exceeded")]
    QuotaExceeded,
    /// The directory has had about 2³¹ creates, so new sequence numbers have no order. Nothing was acquired or stored.
    #[error("sequence numbers are used up")]
    SequenceExhausted,
    /// No server received the request, or it was throttled, so it was not applied.
    #[error("not sent")]
    NotSent,
    /// No server replied to a read by the deadline, or a wait did not end by then.
    #[error("timed out")]
    #[doc(alias = "ErrTimeout")]
    Timeout,
    /// The connection broke during a read.
    #[error("connection lost")]
    ConnectionLoss,
    /// The reply to a write was lost, and the server cannot tell whether it was applied.
    #[error("reply lost; the write may have been applied")]
    OutcomeUnknown,
    /// The session ended; its ephemeral nodes and watches are gone.
    #[error("session expired")]
    SessionExpired,
    /// The connection was closed by its owner.
    #[error("connection closed")]
    #[doc(alias = "ErrConnectionClosed")]
    Closed,
    /// Another client deleted the node of this contender: its place in the queue, or the lock, is
    /// lost.
    #[error("revoked: another client deleted its node")]
    Revoked,
    /// The participants expect different numbers of participants, or there are too many.
    #[error("participants disagree")]
    Disagreement,
    /// The barrier is broken: a participant gave up, died, or reset it.
    #[error("barrier broken")]
    Broken,
    /// The caller cancelled the operation.
    #[error("cancelled")]
    #[doc(alias = "ErrInterrupted")]
    Cancelled,
    /// The caller's own function has failed, so nothing was written. Its error is the [`source`](std::error::Error::source).
    #[error("aborted by the caller")]
    Aborted,
    /// A newer token has been used, so the holder of this token has lost the lock.
    #[error("stale token")]
    StaleToken,
    /// An operation on a subtree has lost its session, and cannot recognize the tree in the next one. Or the source of
    /// a [mirror](crate::mirror) was deleted or replaced. Nothing more was written.
    #[error("wrong ensemble")]
    WrongEnsemble,
    /// The source has the write, but a copy has not confirmed it. Only a [`GlobalConn`](crate::GlobalConn) returns this.
    #[error("written, but not on all copies")]
    NotReplicated,
    /// A copy differs from its source in a [compared read](crate::GlobalConn::with_compared_reads), or the source of a
    /// [mirror](crate::mirror) is older than its copy.
    #[error("ensembles differ")]
    Diverged,
    /// Other tasks or clients changed the node during every attempt.
    #[error("keeps changing")]
    Contended,
    /// The data of a node or the content of a file is damaged, incomplete, or not in the expected format.
    #[error("bad data")]
    BadData,
    /// A file, program or socket cannot be opened, read or written, for example because the disk is full.
    #[error("cannot be used")]
    Io,
    /// Another socket listens on the address.
    #[error("address in use")]
    #[doc(hidden)] // Only the test server and the tools listen on ports.
    AddressInUse,
    /// The server sent a reply that this crate does not know.
    #[error("unexpected reply")]
    Unexpected,
}
