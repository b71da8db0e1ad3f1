//! Creates one node and its missing ancestors.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;

use super::batch::{self, attribute_error};
use super::{MAX_ATTEMPTS, ancestors};
use crate::backoff;
use crate::conn::{Conn, ConnExt};
use crate::error::{Error, ErrorKind};
use crate::node::{CreateOptions, Mode, Stat, Version};
use crate::null;
use crate::path::{IntoPath, ZkPath};
use crate::request::{MultiOp, MultiReply, create_path};

/// Creates `path` and all missing ancestors. Returns the created path and its [`Stat`].
///
/// Ancestors are empty and persistent, whatever the mode in `options`. Their access lists name the
/// same clients, with [`Perms::DIRECTORY`](crate::Perms::DIRECTORY).
///
/// It takes one request if the parent exists, and otherwise three.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::{ConnExt, MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// let (path, _) =
///     tree::create_all(&conn, "/app/queue/job-", "7", Mode::EphemeralSequential).await?;
/// assert_eq!(path, "/app/queue/job-0000000000");
/// assert!(!conn.exists("/app/queue").await?.unwrap().is_ephemeral());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `NodeExists` if `path` exists.
/// - `Contended` if other clients delete the created nodes on every try.
/// - All errors of [`create`](ConnExt::create), with the path of the node that could not be created.
///
/// After an error, no new ancestors are left, unless the path was too long for one request.
///
/// # Cancel safety
///
/// If the future is dropped, the nodes may or may not be created.
#[doc(alias = "CreateRecursive")]
pub fn create_all(
    conn: &dyn Conn,
    path: impl IntoPath,
    data: impl AsRef<[u8]>,
    options: impl Into<CreateOptions>,
) -> impl Future<Output = Result<(ZkPath, Stat), Error>> + Send {
    let options = options.into();
    let path = create_path(path, &options);
    let data = null::copy(data.as_ref());
    async move {
        let path = path.map_err(|err| err.with_op(VERB))?;
        create_with_ancestors(conn, path, data, &options, VERB).await
    }
}

const VERB: &str = "create_all";

/// Implements `create_all`. Errors name `verb` as their operation.
async fn create_with_ancestors(
    conn: &dyn Conn,
    path: ZkPath,
    data: Bytes,
    options: &CreateOptions,
    verb: &'static str,
) -> Result<(ZkPath, Stat), Error> {
    // Directly below the root, `NoNode` means that the chroot of the connection is missing.
    let has_ancestors = ancestors::ancestors(&path).next().is_some();
    let mut top_missing = path.clone();
    for round in 0..MAX_ATTEMPTS {
        backoff::after_conflicts(round, Duration::MAX).await;
        match conn.create(&path, &data, options).await {
            Err(err) if err.kind() == ErrorKind::NoNode && has_ancestors => {}
            other => return other.map_err(|err| err.with_op(verb)),
        }
        let missing = ancestors::missing(conn, &path, verb).await?;
        let Some(top) = missing.first() else { continue };
        top_missing = top.clone();

        let directory = ancestors::directory_options(options);
        let mut ops: Vec<MultiOp> =
            missing.into_iter().map(|path| ancestors::create(path, &directory)).collect();
        let leaf =
            MultiOp::Create { path: path.clone(), data: data.clone(), options: options.clone() };
        if !batch::fits_one_batch(ops.iter().chain([&leaf])) {
            batch::write(conn, ops, verb).await?;
            continue;
        }
        ops.push(leaf);
        match conn.multi(ops.clone()).await {
            Ok(replies) => return last_created(conn, replies, &path, verb).await,
            Err(err) if is_race(&err, &ops) => {}
            Err(err) => return Err(attribute_error(err, &ops, verb)),
        }
    }
    let why = format!("other clients deleted {top_missing} on every try; try again later");
    Err(Error::new(verb, &path, ErrorKind::Contended).with_detail(why))
}

/// Creates `path` and its ancestors if they are missing. New nodes are empty and persistent.
///
/// If `path` exists, this takes one read and changes nothing.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::{ConnExt, MemoryConn, tree};
/// let conn = MemoryConn::new();
/// tree::ensure_path(&conn, "/app/jobs").await?;
/// tree::ensure_path(&conn, "/app/jobs").await?;
/// assert!(conn.exists("/app/jobs").await?.is_some());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Those of [`create_all`], except `NodeExists`.
///
/// # Cancel safety
///
/// If the future is dropped, the nodes may or may not be created.
pub fn ensure_path(
    conn: &dyn Conn,
    path: impl IntoPath,
) -> impl Future<Output = Result<(), Error>> + Send {
    const VERB: &str = "ensure_path";
    let path = path.into_path();
    async move {
        let path = path.map_err(|err| err.with_op(VERB))?;
        for exists in ancestors::exist(conn, std::slice::from_ref(&path), VERB).await? {
            if exists? {
                return Ok(());
            }
        }
        let options = CreateOptions::from(Mode::Persistent);
        match create_with_ancestors(conn, path.clone(), Bytes::new(), &options, VERB).await {
            // Another client has created it.
            Err(err) if err.kind() == ErrorKind::NodeExists && err.path() == path.as_str() => {
                Ok(())
            }
            made => made.map(drop),
        }
    }
}

/// Whether another client created or deleted an ancestor at the same time, so that a retry may help.
fn is_race(err: &Error, ops: &[MultiOp]) -> bool {
    let failed = err.index().and_then(|index| ops.get(index));
    let parent = failed.and_then(|op| op.path().parent());
    match err.kind() {
        // Clients cannot delete the root. If it is missing, so is the chroot of the connection.
        ErrorKind::NoNode => parent != Some(ZkPath::root()),
        ErrorKind::NodeExists => err.index().is_some_and(|index| index + 1 < ops.len()),
        _ => false,
    }
}

/// Returns the path and the stat of the node that the last operation of a `multi` has created.
async fn last_created(
    conn: &dyn Conn,
    mut replies: Vec<MultiReply>,
    path: &ZkPath,
    verb: &'static str,
) -> Result<(ZkPath, Stat), Error> {
    let (path, stat) = match replies.pop() {
        Some(MultiReply::Created { path, stat: Some(stat) }) => return Ok((path, stat)),
        // Servers before 3.8.2 return no stat for a create in a `multi`.
        Some(MultiReply::Created { path, stat: None }) => {
            // The node was created, whatever this error is.
            let stat = conn.exists(&path).await.map_err(|err| {
                Error::new(verb, &path, ErrorKind::OutcomeUnknown)
                    .with_detail("it was created, but its stat could not be read")
                    .with_cause(err)
            })?;
            (path, stat)
        }
        _ => return Err(Error::new(verb, path, ErrorKind::Unexpected)),
    };
    match stat {
        Some(stat) => Ok((path, stat)),
        None => Err(Error::new(verb, &path, ErrorKind::Contended)
            .with_detail("another client deleted it right after its creation")),
    }
}

/// Writes `data` to the node `path`, and creates the node if it is missing.
///
/// An existing node keeps its mode and its access list, and takes one request. A new node gets
/// `options`, and missing ancestors are created as with [`create_all`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::{ConnExt, MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::put(&conn, "/app/motd", "hello", Mode::Persistent).await?;
/// let stat = tree::put(&conn, "/app/motd", "bye", Mode::Persistent).await?;
/// assert_eq!((conn.get("/app/motd").await?.data, stat.version), ("bye".into(), 1));
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `BadArguments` for a sequential mode.
/// - `Contended` if other clients create and delete the node on every try.
/// - Those of [`set`](ConnExt::set) and [`create_all`], except `NoNode` and `NodeExists`.
///
/// # Cancel safety
///
/// If the future is dropped, the data may or may not be written.
#[doc(alias = "CreateOrUpdate")]
pub fn put(
    conn: &dyn Conn,
    path: impl IntoPath,
    data: impl AsRef<[u8]>,
    options: impl Into<CreateOptions>,
) -> impl Future<Output = Result<Stat, Error>> + Send {
    const VERB: &str = "put";
    let options = options.into();
    let path = path.into_path();
    let data = null::copy(data.as_ref());
    async move {
        let path = path.map_err(|err| err.with_op(VERB))?;
        if options.mode.is_sequential() {
            let why = "each sequential node gets a new name; use create";
            return Err(Error::new(VERB, &path, ErrorKind::BadArguments).with_detail(why));
        }
        for round in 0..MAX_ATTEMPTS {
            backoff::after_conflicts(round, Duration::MAX).await;
            match conn.set(&path, &data, Version::Any).await {
                Err(err) if err.kind() == ErrorKind::NoNode => {}
                other => return other.map_err(|err| err.with_op(VERB)),
            }
            match create_with_ancestors(conn, path.clone(), data.clone(), &options, VERB).await {
                Ok((_, stat)) => return Ok(stat),
                Err(err) if err.kind() == ErrorKind::NodeExists && err.path() == path.as_str() => {}
                Err(err) => return Err(err),
            }
        }
        let why = "other clients created and deleted it on every try; try again later";
        Err(Error::new(VERB, &path, ErrorKind::Contended).with_detail(why))
    }
}

#[cfg(test)]
mod tests;
