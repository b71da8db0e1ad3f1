//! Updates a node that several clients write: read, compute, compare-and-set, and retry on conflict.

use std::future::Future;

use bytes::Bytes;

use crate::backoff;
use crate::conn::Conn;
use crate::deadline::Deadline;
use crate::error::{Error, ErrorKind};
use crate::node::{CreateOptions, Node, Stat, Version};
use crate::path::{IntoPath, ZkPath};
use crate::request::{LeaveWatch, Op, Reply, Request};

/// The result of [`retry_change`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// The node was missing, and was created.
    Created(Node),
    /// The node has new data.
    Set(Node),
    /// Nothing was written. `None` if the node does not exist.
    Unchanged(Option<Node>),
}

impl Change {
    /// Returns the node after the change; `None` if it does not exist.
    pub fn into_node(self) -> Option<Node> {
        match self {
            Change::Created(node) | Change::Set(node) => Some(node),
            Change::Unchanged(node) => node,
        }
    }

    /// Whether something was written.
    pub fn is_written(&self) -> bool {
        !matches!(self, Change::Unchanged(_))
    }
}

/// Replaces the data of a node by the result of `compute`. No concurrent update is lost.
///
/// `compute` gets the current node, or `None` if it does not exist. It returns the new data, or `None`
/// to write nothing. If another client writes at the same time, `compute` is called again with the new
/// node. Data that has not changed is not written. `options` are used only to create the node.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::{Error, MemoryConn, Mode, change};
/// let conn = MemoryConn::new();
/// for _ in 0..3 {
///     change::retry_change(&conn, "/visits", Mode::Persistent, |node| {
///         let visits = node.map_or(0, |node| node.data.len());
///         Ok::<_, Error>(Some("x".repeat(visits + 1)))
///     })
///     .await?;
/// }
/// let left = change::retry_change(&conn, "/visits", Mode::Persistent, |_| {
///     Ok::<Option<String>, Error>(None)
/// });
/// assert_eq!(left.await?.into_node().unwrap().data, "xxx");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - Errors of `compute`. Nothing is written then.
/// - `Contended` if other clients change the node on every try for 10 s.
/// - `BadArguments` for a sequential mode.
/// - `NoNode` if the parent is missing, and all other errors of reads and writes.
///
/// # Cancel safety
///
/// If the future is dropped, the data may or may not be written.
#[doc(alias = "RetryChange")]
#[doc(alias = "ChangeFunc")]
pub fn retry_change<D, E>(
    conn: &dyn Conn,
    path: impl IntoPath,
    options: impl Into<CreateOptions>,
    compute: impl FnMut(Option<&Node>) -> Result<Option<D>, E>,
) -> impl Future<Output = Result<Change, E>>
where
    D: Into<Bytes>,
    E: From<Error>,
{
    retry_change_by(conn, path, options, Deadline::after(Deadline::DEFAULT), compute)
}

/// As [`retry_change`], with `deadline` instead of the limit of 10 s.
///
/// # Errors
///
/// Those of [`retry_change`].
///
/// # Cancel safety
///
/// As [`retry_change`].
pub fn retry_change_by<D, E>(
    conn: &dyn Conn,
    path: impl IntoPath,
    options: impl Into<CreateOptions>,
    deadline: Deadline,
    mut compute: impl FnMut(Option<&Node>) -> Result<Option<D>, E>,
) -> impl Future<Output = Result<Change, E>>
where
    D: Into<Bytes>,
    E: From<Error>,
{
    let path = path.into_path();
    let options = options.into();
    async move {
        let path = path.map_err(|err| err.with_op(VERB))?;
        if options.mode.is_sequential() {
            let why = "each sequential node gets a new name; use create";
            let err = Error::new(VERB, &path, ErrorKind::BadArguments).with_detail(why);
            return Err(err.into());
        }
        let mut attempt = Attempt { conn, path, options, deadline, conflicts: 0 };
        loop {
            let old = attempt.get().await?;
            let Some(data) = compute(old.as_ref())? else { return Ok(Change::Unchanged(old)) };
            let data: Bytes = data.into();
            let done = match old {
                Some(old) if old.data == data => return Ok(Change::Unchanged(Some(old))),
                Some(old) => attempt.set(data, old.stat).await?,
                None => attempt.create(data).await?,
            };
            if let Some(change) = done {
                return Ok(change);
            }
            attempt.conflicts += 1;
            attempt.pause().await?;
        }
    }
}

const VERB: &str = "retry_change";

/// The state of one `retry_change` call across its retries.
struct Attempt<'a> {
    conn: &'a dyn Conn,
    path: ZkPath,
    options: CreateOptions,
    deadline: Deadline,
    /// How many tries have failed because of other clients.
    conflicts: u32,
}

impl Attempt<'_> {
    async fn get(&self) -> Result<Option<Node>, Error> {
        match self.call(Op::Get(LeaveWatch::No)).await {
            Ok(Reply::Node(node, _)) => Ok(Some(node)),
            Err(err) if err.kind() == ErrorKind::NoNode => Ok(None),
            other => Err(self.error(other)),
        }
    }

    /// Creates the node; `None` if another client was faster.
    async fn create(&self, data: Bytes) -> Result<Option<Change>, Error> {
        let op = Op::Create { data: data.clone(), options: self.options.clone() };
        match self.call(op).await {
            Ok(Reply::Created(_, stat)) => Ok(Some(Change::Created(Node { data, stat }))),
            Err(err) if err.kind() == ErrorKind::NodeExists => Ok(None),
            other => Err(self.error(other)),
        }
    }

    /// Sets the data; `None` if another client was faster.
    async fn set(&self, data: Bytes, old: Stat) -> Result<Option<Change>, Error> {
        let op = Op::Set { data: data.clone(), version: Version::Exact(old.version) };
        match self.call(op).await {
            Ok(Reply::Stat(stat)) => Ok(Some(Change::Set(Node { data, stat }))),
            Err(err) if matches!(err.kind(), ErrorKind::BadVersion | ErrorKind::NoNode) => Ok(None),
            other => Err(self.error(other)),
        }
    }

    async fn call(&self, op: Op) -> Result<Reply, Error> {
        let mut request = Request::new(op, self.path.clone());
        request.deadline = request.deadline.min(self.deadline);
        self.conn.call(request).await
    }

    fn error(&self, answer: Result<Reply, Error>) -> Error {
        match answer {
            // The conflicts have used up the time, not the connection.
            Err(err) if err.kind() == ErrorKind::NotSent && self.is_out_of_time() => {
                self.contended()
            }
            Err(err) => err.with_op(VERB),
            Ok(_) => Error::unexpected_reply(VERB, &self.path),
        }
    }

    /// Waits after repeated conflicts, so that other clients can finish.
    async fn pause(&self) -> Result<(), Error> {
        backoff::after_conflicts(self.conflicts, self.deadline.remaining()).await;
        if self.is_out_of_time() { Err(self.contended()) } else { Ok(()) }
    }

    fn is_out_of_time(&self) -> bool {
        self.conflicts > 0 && self.deadline.is_past()
    }

    fn contended(&self) -> Error {
        let why = format!("other clients changed it on each of {} tries", self.conflicts);
        Error::new(VERB, &self.path, ErrorKind::Contended).with_detail(why)
    }
}

#[cfg(test)]
mod tests;
