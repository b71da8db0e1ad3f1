//! The error type: operation, path, kind, and what to do.

use std::cell::Cell;
use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use super::cause::{Cause, ErrorRules};
use super::error_kind::ErrorKind;

const MULTI_READ_LIMIT: &str = "a multi-read exceeds the server's zookeeper.multiRead.maxOps or \
    zookeeper.multiRead.maxResponseBytes";

/// The result of an operation of this crate.
///
/// ```
/// fn config_path(service: &str) -> zkcells::Result<zkcells::ZkPath> {
///     zkcells::ZkPath::new("/config")?.join(service)
/// }
/// assert!(config_path("..").is_err());
/// ```
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Any error returned by a caller's closure, for example in [`retry_change`](crate::ConnExt::retry_change).
pub type BoxError = Box<dyn StdError + Send + Sync>;

/// The error type of this crate.
///
/// It prints as one line, `operation path: kind: detail`. A cause is in
/// [`source`](StdError::source), not in the text. `Debug` prints that line and the causes, so `main`
/// can return the error; `{:#?}` prints the fields.
///
/// ```
/// use zkcells::{Error, ErrorKind};
/// let err = Error::new("get", "/zk/nyc/motd", ErrorKind::NoNode);
/// assert_eq!(err.to_string(), "get /zk/nyc/motd: no such node");
/// ```
///
/// # Retries
///
/// | kind | [`is_transient`](Self::is_transient) | [`may_have_applied`](Self::may_have_applied) |
/// |---|---|---|
/// | `NotSent`, `Timeout`, `ConnectionLoss`, `SessionExpired`, `Revoked`, `Contended` | yes | only after an earlier write of the call |
/// | `OutcomeUnknown` | yes | yes |
/// | `NotReplicated` | no | yes: the source has the write |
/// | all others | no | only after an earlier write of the call |
///
/// The kind describes the request that failed, whereas `may_have_applied` describes the whole call. For example,
/// `remove_all` can delete half of a tree and then fail with `NotSent`.
#[derive(Clone)]
#[doc(alias = "GlobalZookeeperError")]
pub struct Error(Arc<ErrorData>);

#[derive(Clone)]
struct ErrorData {
    op: &'static str,
    path: Arc<str>,
    kind: ErrorKind,
    detail: Option<String>,
    index: Option<usize>,
    /// Whether another request of the same call may have written something.
    is_after_write: bool,
    /// Whether a read-only session has caused it.
    lacks_quorum: bool,
    /// Whether an outage has caused the `Timeout` of a wait, and not another client.
    is_wait_for_servers: bool,
    /// Whether the missing root of a `NoCellRoot` is the node of a `MountedConn`.
    is_of_mount: bool,
    cause: Option<Arc<dyn StdError + Send + Sync>>,
}

impl Error {
    /// An error of operation `op` on `path`. Without a path, use the name of a file or an empty string.
    pub fn new(op: &'static str, path: impl Into<Arc<str>>, kind: ErrorKind) -> Self {
        Error(Arc::new(ErrorData {
            op,
            path: path.into(),
            kind,
            detail: None,
            index: None,
            is_after_write: false,
            lacks_quorum: false,
            is_wait_for_servers: false,
            is_of_mount: false,
            cause: None,
        }))
    }

    /// A connection returned a reply that does not match the operation.
    #[doc(hidden)] // Shared with the tools, which build their own requests.
    pub fn unexpected_reply(op: &'static str, path: impl Into<Arc<str>>) -> Self {
        let err = Error::new(op, path, ErrorKind::Unexpected);
        err.with_detail("the reply does not match the request; this is a bug in the connection")
    }

    /// Returns the error for an ephemeral node in a local session that cannot be upgraded.
    pub(crate) fn ephemeral_on_local_session() -> Self {
        Error::from(ErrorKind::Unsupported).with_detail("local sessions cannot have ephemeral nodes; set localSessionsUpgradingEnabled=true on the servers")
    }

    /// Returns the error for a multi-read that a server has rejected for its size.
    pub(crate) fn multi_read_limit() -> Self {
        Error::from(ErrorKind::BadArguments).with_detail(MULTI_READ_LIMIT)
    }

    /// Whether this error is from [`multi_read_limit`](Self::multi_read_limit).
    pub(crate) fn is_multi_read_limit(&self) -> bool {
        self.detail() == Some(MULTI_READ_LIMIT)
    }

    /// Adds what was expected, or what to do.
    #[must_use]
    pub fn with_detail(mut self, detail: impl Into<String>) -> Self {
        Arc::make_mut(&mut self.0).is_wait_for_servers = false;
        Arc::make_mut(&mut self.0).detail = Some(detail.into());
        self
    }

    /// Sets the index of the failed operation in a `multi`, from 0.
    #[must_use]
    pub fn with_index(self, index: usize) -> Self {
        self.at_index(Some(index))
    }

    /// Sets or removes the index of the failed operation in a `multi`.
    #[must_use]
    #[doc(hidden)] // Shared with the tools, which build their own requests.
    pub fn at_index(mut self, index: Option<usize>) -> Self {
        Arc::make_mut(&mut self.0).index = index;
        self
    }

    /// Sets the cause, which [`source`](StdError::source) returns.
    #[must_use]
    pub fn with_cause(mut self, cause: impl StdError + Send + Sync + 'static) -> Self {
        Arc::make_mut(&mut self.0).cause = Some(Arc::new(cause));
        self
    }

    /// Returns the error for a failed function of the caller. An error of this crate stays as it is.
    pub(crate) fn of_caller(op: &'static str, path: impl Into<Arc<str>>, err: BoxError) -> Self {
        err.downcast().map_or_else(
            |cause| {
                let mut err = Error::new(op, path, ErrorKind::Aborted);
                Arc::make_mut(&mut err.0).cause = Some(cause.into());
                err
            },
            |own| *own,
        )
    }

    /// Replaces the path.
    #[must_use]
    pub fn at(mut self, path: impl Into<Arc<str>>) -> Self {
        Arc::make_mut(&mut self.0).path = path.into();
        self
    }

    /// Replaces the operation. Helpers use it to report the operation that their caller called.
    #[must_use]
    pub fn with_op(mut self, op: &'static str) -> Self {
        Arc::make_mut(&mut self.0).op = op;
        self
    }

    /// Records that another request of the same call may have written something, so that
    /// [`may_have_applied`](Self::may_have_applied) is true. Helpers and connections that send several writes need it.
    ///
    /// ```
    /// use zkcells::{Error, ErrorKind};
    /// assert!(!Error::from(ErrorKind::NotSent).after_write().is_safe_to_retry());
    /// ```
    #[must_use]
    pub fn after_write(mut self) -> Self {
        Arc::make_mut(&mut self.0).is_after_write = true;
        self
    }

    /// Calls [`after_write`](Self::after_write) if `has_written`.
    #[must_use]
    pub(crate) fn after_write_if(self, has_written: bool) -> Self {
        if has_written { self.after_write() } else { self }
    }

    /// Whether a retry may succeed, and cannot apply a write twice.
    ///
    /// A retry is safe if the error [is transient](Self::is_transient) and nothing [may have been
    /// applied](Self::may_have_applied). Pause between retries, and limit their number.
    ///
    /// ```
    /// use zkcells::{Error, ErrorKind};
    /// let error = |kind| Error::new("create", "/jobs/job-", kind);
    /// assert!(error(ErrorKind::NotSent).is_safe_to_retry());
    /// assert!(!error(ErrorKind::OutcomeUnknown).is_safe_to_retry()); // There could be two jobs.
    /// assert!(!error(ErrorKind::NoAuth).is_safe_to_retry()); // It would fail again.
    /// ```
    #[doc(alias = "is_retryable")]
    pub fn is_safe_to_retry(&self) -> bool {
        self.is_transient() && !self.may_have_applied()
    }

    /// Whether the cause can go away by itself: an outage, a lost session or lock, or contention.
    ///
    /// This is enough to retry a call that may be applied twice, such as `ensure_path`. For other calls, use
    /// [`is_safe_to_retry`](Self::is_safe_to_retry). A lost guard stays lost: after `Revoked` or `SessionExpired`,
    /// the retry must acquire a new one.
    pub fn is_transient(&self) -> bool {
        self.rules().is_transient
    }

    /// Whether all or part of what the call was to write may have been applied, or may still be.
    ///
    /// `false` means that nothing was applied, apart from side effects: missing ancestors that the call has created,
    /// the nodes with which a recipe waits, and the attempt that an interrupted `Queue::take` has used up.
    ///
    /// `true` does not prove that anything was applied. Calls that send several requests, such as
    /// [`tree::remove_all`](crate::tree::remove_all), may report it as soon as they have sent a write.
    ///
    /// After `NotReplicated`, the source has the write, so do not repeat it. After
    /// `Unexpected`, do not rely on `false`, because the reply was not understood.
    pub fn may_have_applied(&self) -> bool {
        self.0.is_after_write
            || matches!(self.kind(), ErrorKind::OutcomeUnknown | ErrorKind::NotReplicated)
    }

    /// Returns the row of this error in the table of causes.
    pub(crate) fn cause(&self) -> Cause {
        Cause::of(self.kind(), self.0.lacks_quorum)
    }

    /// Returns what recipes and callers may conclude from this error.
    pub(crate) fn rules(&self) -> ErrorRules {
        self.cause().rules()
    }

    /// Marks a `ReadOnly` as caused by a read-only session, so that it passes when the servers have a quorum again.
    #[must_use]
    pub(crate) fn for_lack_of_quorum(mut self) -> Self {
        Arc::make_mut(&mut self.0).lacks_quorum = true;
        self
    }

    /// Marks the `Timeout` of a wait as caused by an outage, and says so before its detail.
    #[must_use]
    pub(crate) fn for_lack_of_servers(mut self) -> Self {
        const WHY: &str = "no server responded in time";
        if self.kind() == ErrorKind::Timeout && !is_wait_for_servers(&self) {
            let data = Arc::make_mut(&mut self.0);
            data.is_wait_for_servers = true;
            data.detail =
                Some(data.detail.as_ref().map_or(WHY.into(), |it| format!("{WHY}: {it}")));
        }
        self
    }

    /// Whether the cell does not serve this client now, so that the error reveals nothing about the node.
    ///
    /// Use it to skip a cell and continue with others, not to decide about a retry. The kinds are `NotSent`,
    /// `Timeout`, `ConnectionLoss`, `SessionExpired` and `AuthFailed`.
    pub fn is_unavailable(&self) -> bool {
        // A write whose outcome is unknown may have reached the node.
        self.rules().is_unavailable && self.kind() != ErrorKind::OutcomeUnknown
    }

    /// The kind, to branch on.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Makes a `NoCellRoot` speak of a node, because a mount is no cell.
    pub(crate) fn of_mount(mut self) -> Self {
        Arc::make_mut(&mut self.0).is_of_mount = true;
        self
    }

    /// The name of the operation, for example `get`, `create` or `multi`.
    pub fn op(&self) -> &'static str {
        self.0.op
    }

    /// The path as the caller wrote it, or a file.
    pub fn path(&self) -> &str {
        &self.0.path
    }

    /// What was expected, or what to do.
    pub fn detail(&self) -> Option<&str> {
        self.0.detail.as_deref()
    }

    /// The index of the failed operation in a `multi`, from 0.
    pub fn index(&self) -> Option<usize> {
        self.0.index
    }
}

/// An error without operation and path. Add them with [`with_op`](Error::with_op) and
/// [`at`](Error::at).
impl From<ErrorKind> for Error {
    fn from(kind: ErrorKind) -> Self {
        Error::new("", "", kind)
    }
}

/// Whether `err` is the `Timeout` of a recipe that has waited for its servers, and not for another client.
pub fn is_wait_for_servers(err: &Error) -> bool {
    err.0.is_wait_for_servers
}

/// Turns the error `NoNode` into `Ok(None)`.
pub fn if_exists<T>(found: Result<T>) -> Result<Option<T>> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(err) if err.kind() == ErrorKind::NoNode => Ok(None),
        Err(err) => Err(err),
    }
}

thread_local! {
    /// The error of this crate that this thread has displayed last.
    static LAST_DISPLAYED: Cell<Option<(ErrorKind, Cause)>> = const { Cell::new(None) };
}

/// Returns the text of a caller's `err` with its sources, and the errors of this crate among them.
///
/// A downcast would miss most: `anyhow`, `#[error(transparent)]` and `io::Error` hide the error that they wrap. But they
/// all display it.
pub(crate) fn error_chain(err: &(dyn StdError + 'static)) -> (String, Vec<(ErrorKind, Cause)>) {
    let mut texts = Vec::new();
    let mut own = Vec::new();
    for link in std::iter::successors(Some(err), |link| (*link).source()) {
        LAST_DISPLAYED.set(None);
        texts.push(link.to_string());
        own.extend(LAST_DISPLAYED.take());
    }
    (texts.join(": "), own)
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        LAST_DISPLAYED.set(Some((self.kind(), self.cause())));
        let ErrorData { op, path, kind, detail, index, .. } = &*self.0;
        write!(f, "{op}")?;
        if let Some(index) = index {
            write!(f, "[{index}]")?;
        }
        if !path.is_empty() {
            write!(f, " {path}")?;
        }
        let is_mount_missing = self.0.is_of_mount && *kind == ErrorKind::NoCellRoot;
        write!(f, ": {}", if is_mount_missing { ErrorKind::NoNode } else { *kind })?;
        match detail {
            Some(detail) => write!(f, ": {detail}"),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            write!(f, "{self}")?;
            let mut causes = std::iter::successors(self.source(), |&cause| cause.source());
            return causes.try_for_each(|cause| write!(f, ": {cause}"));
        }
        f.debug_struct("Error")
            .field("op", &self.0.op)
            .field("path", &self.0.path)
            .field("kind", &self.0.kind)
            .field("detail", &self.0.detail)
            .field("index", &self.0.index)
            .field("may_have_applied", &self.may_have_applied())
            .field("cause", &self.0.cause)
            .finish()
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.cause.as_deref().map(|cause| cause as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_without_a_reply_are_unavailable() {
        for kind in [
            ErrorKind::NotSent,
            ErrorKind::Timeout,
            ErrorKind::ConnectionLoss,
            ErrorKind::SessionExpired,
            ErrorKind::AuthFailed,
        ] {
            assert!(Error::new("get", "/zk/nyc/x", kind).is_unavailable(), "{kind}");
        }
        // A write that may have been applied must be checked, not just retried.
        for kind in [ErrorKind::OutcomeUnknown, ErrorKind::NoAuth, ErrorKind::NoNode] {
            assert!(!Error::new("get", "/zk/nyc/x", kind).is_unavailable(), "{kind}");
        }
    }

    #[test]
    fn a_cause_is_in_source_and_not_in_the_text() {
        let cause = std::io::Error::other("connection refused");
        let err = Error::new("set", "/zk/nyc/x", ErrorKind::NotSent).with_cause(cause);
        assert_eq!(err.to_string(), "set /zk/nyc/x: not sent");
        let source = err.source().and_then(|s| s.downcast_ref::<std::io::Error>());
        assert_eq!(source.map(|s| s.to_string()).as_deref(), Some("connection refused"));
    }

    #[test]
    fn the_failing_operation_of_a_multi_is_named() {
        let err = Error::new("multi", "/zk/nyc/x", ErrorKind::BadVersion)
            .with_index(2)
            .with_detail("expected version 3");
        assert_eq!(err.to_string(), "multi[2] /zk/nyc/x: version conflict: expected version 3");
    }

    #[test]
    fn main_prints_an_error_and_its_cause_in_one_line() {
        let cause = std::io::Error::other("connection refused");
        let err = Error::new("set", "/zk/nyc/x", ErrorKind::NotSent).with_cause(cause);
        assert_eq!(format!("{err:?}"), "set /zk/nyc/x: not sent: connection refused");
        assert!(format!("{err:#?}").contains("kind: NotSent"));
    }

    #[test]
    fn a_retry_is_safe_only_after_a_transient_error_without_a_write() {
        use ErrorKind::*;
        for kind in [NotSent, Timeout, ConnectionLoss, SessionExpired, Revoked, Contended] {
            assert!(Error::from(kind).is_safe_to_retry(), "{kind}");
            let late = Error::from(kind).after_write().with_op("copy").at("/a");
            assert!(late.is_transient() && !late.is_safe_to_retry(), "{kind}");
        }
        for err in [OutcomeUnknown, NotReplicated].map(Error::from) {
            assert!(err.may_have_applied() && !err.is_safe_to_retry(), "{err}");
        }
        for err in [AuthFailed, Closed, BadVersion, WrongEnsemble].map(Error::from) {
            assert!(!err.may_have_applied() && !err.is_safe_to_retry(), "{err}");
        }
    }
}
