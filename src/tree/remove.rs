//! Deletes a subtree.

use std::future::Future;
use std::time::Duration;

use super::{MAX_ATTEMPTS, batch, walk_partial};
use crate::backoff;
use crate::conn::{Conn, ConnExt};
use crate::error::{Error, ErrorKind};
use crate::node::Version;
use crate::path::IntoPath;
use crate::request::MultiOp;

/// Deletes `path` and all its descendants. Returns the number of nodes that this call deleted.
///
/// Other clients may delete nodes of the subtree at the same time. If they create nodes, this function
/// tries again a few times. A node that this client may not list is deleted if it has no children.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::{ConnExt, MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/app/jobs/next", "7", Mode::Persistent).await?;
/// assert_eq!(tree::remove_all(&conn, "/app/jobs").await?, 2);
/// assert!(conn.exists("/app").await?.is_some());
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// - `NoNode` if `path` does not exist.
/// - `Contended` if other clients create nodes below `path` on every try.
/// - All errors of [`delete`](ConnExt::delete), with the path of the node.
///
/// After an error, a part of the subtree may be deleted.
///
/// # Cancel safety
///
/// Dropping the future stops after the current requests.
#[doc(alias = "DeleteRecursive")]
pub fn remove_all(
    conn: &dyn Conn,
    path: impl IntoPath,
) -> impl Future<Output = Result<usize, Error>> + Send {
    let path = path.into_path();
    async move {
        let path = path.map_err(|err| err.with_op(VERB))?;
        match conn.delete(&path, Version::Any).await {
            Ok(()) => return Ok(1),
            Err(err) if err.kind() == ErrorKind::NotEmpty => {}
            Err(err) => return Err(err.with_op(VERB)),
        }
        let mut removed = 0;
        let mut contended = path.clone();
        for round in 0..MAX_ATTEMPTS {
            backoff::after_conflicts(round, Duration::MAX).await;
            let walked = match walk_partial(conn, &path).await {
                Ok(walked) => walked,
                // Another client has deleted `path`.
                Err(err) if err.kind() == ErrorKind::NoNode => return Ok(removed),
                Err(err) => return Err(err.with_op(VERB)),
            };
            // Nodes that may not be listed can still be deleted, unless they have children.
            let (unlistable, failed): (Vec<_>, Vec<_>) =
                walked.failed.into_iter().partition(|err| err.kind() == ErrorKind::NoAuth);
            if let Some(err) = failed.into_iter().next() {
                return Err(err.with_op(VERB));
            }
            let nodes = walked.paths.into_iter().chain([path.clone()]);
            let delete = |path| MultiOp::Delete { path, version: Version::Any };
            let ops: Vec<MultiOp> = nodes.map(delete).collect();
            let count = ops.len();
            let skipped = batch::write(conn, ops, VERB).await?;
            removed += count - skipped.len();
            let not_empty: Vec<_> =
                skipped.into_iter().filter(|one| one.kind == ErrorKind::NotEmpty).collect();
            let has_children = |err: &Error| not_empty.iter().any(|one| one.path == err.path());
            if let Some(err) = unlistable.into_iter().find(has_children) {
                let why = "it has children that this client may not list";
                return Err(err.with_op(VERB).with_detail(why));
            }
            // A node with a new child comes before its ancestors, which could not be deleted either.
            match not_empty.into_iter().next() {
                None => return Ok(removed),
                Some(skipped) => contended = skipped.path,
            }
        }
        let why =
            format!("other clients created nodes below {contended} on every try; try again later");
        Err(Error::new(VERB, &path, ErrorKind::Contended).with_detail(why))
    }
}

const VERB: &str = "remove_all";

#[cfg(test)]
mod tests;
