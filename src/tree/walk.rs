//! Lists the paths of all descendants of a node. To read their data too, use `scan`.

use std::cmp::Ordering;
use std::future::Future;

use futures::stream::{self, StreamExt};

use super::{MAX_IN_FLIGHT, READS_PER_REQUEST};
use crate::conn::{Conn, ConnExt};
use crate::error::{Error, ErrorKind};
use crate::path::{IntoPath, ZkPath};
use crate::request::{Read, ReadReply};

/// Lists all descendants of `path`. Each node comes before its children, and siblings are sorted.
///
/// Nodes that other clients create or delete at the same time may be missing.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use zkcells::{MemoryConn, Mode, tree};
/// let conn = MemoryConn::new();
/// tree::create_all(&conn, "/app/jobs/next", "", Mode::Persistent).await?;
/// tree::create_all(&conn, "/app/jobs-done", "", Mode::Persistent).await?;
/// let found = tree::walk(&conn, "/app").await?;
/// assert_eq!(found, ["/app/jobs", "/app/jobs/next", "/app/jobs-done"]);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// `NoNode` if `path` does not exist, and all errors of [`children`](ConnExt::children), with the path
/// of the node.
#[doc(alias = "ChildrenRecursive")]
pub fn walk(
    conn: &dyn Conn,
    path: impl IntoPath,
) -> impl Future<Output = Result<Vec<ZkPath>, Error>> + Send {
    let walking = walk_partial(conn, path);
    async move { walking.await?.complete() }
}

/// The result of [`walk_partial`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Walked {
    /// The nodes, in the order of [`walk`].
    pub paths: Vec<ZkPath>,
    /// The errors of nodes whose children could not be listed.
    pub failed: Vec<Error>,
}

impl Walked {
    /// Returns the nodes if the list is complete.
    ///
    /// # Errors
    ///
    /// The first of [`failed`](Self::failed).
    pub fn complete(self) -> Result<Vec<ZkPath>, Error> {
        match self.failed.into_iter().next() {
            None => Ok(self.paths),
            Some(err) => Err(err),
        }
    }
}

/// As [`walk`], but continues if the children of a node cannot be listed.
///
/// # Errors
///
/// Those of [`walk`], but only for `path` itself.
pub fn walk_partial(
    conn: &dyn Conn,
    path: impl IntoPath,
) -> impl Future<Output = Result<Walked, Error>> + Send {
    let path = path.into_path();
    async move {
        let top = path.map_err(|err| err.with_op(VERB))?;
        let mut walked = Walked::default();
        let mut found: Vec<ZkPath> = Vec::new();
        let mut level: Vec<ZkPath> = child_paths(conn, top).await?;
        while !level.is_empty() {
            let chunks: Vec<_> =
                level.chunks(READS_PER_REQUEST).map(|paths| list(conn, paths)).collect();
            let mut chunks = stream::iter(chunks).buffered(MAX_IN_FLIGHT);
            let mut next = Vec::new();
            while let Some(listed) = chunks.next().await {
                let Listed { existing, child_nodes, failed } = listed?;
                found.extend(existing);
                walked.failed.extend(failed);
                next.extend(child_nodes);
            }
            drop(chunks);
            level = next;
        }
        found.sort_unstable_by(depth_first);
        walked.paths = found;
        Ok(walked)
    }
}

const VERB: &str = "walk";

async fn child_paths(conn: &dyn Conn, top: ZkPath) -> Result<Vec<ZkPath>, Error> {
    let children = conn.children(&top).await.map_err(|err| err.with_op(VERB))?;
    Ok(children.names.iter().map(|name| top.child(name)).collect())
}

/// The existing nodes of a level, and their children.
#[derive(Default)]
struct Listed {
    existing: Vec<ZkPath>,
    child_nodes: Vec<ZkPath>,
    failed: Vec<Error>,
}

async fn list(conn: &dyn Conn, paths: &[ZkPath]) -> Result<Listed, Error> {
    let answers = conn.read_many(paths.iter().cloned().map(Read::Children)).await;
    let mut listed = Listed::default();
    for (path, answer) in paths.iter().zip(answers.map_err(|err| err.with_op(VERB))?) {
        match answer {
            Ok(ReadReply::Children(names)) => {
                listed.existing.push(path.clone());
                listed.child_nodes.extend(names.iter().map(|name| path.child(name)));
            }
            Err(err) if err.kind() == ErrorKind::NoNode => {}
            Err(err) => {
                listed.existing.push(path.clone());
                listed.failed.push(err.with_op(VERB));
            }
            Ok(_) => return Err(Error::new(VERB, path, ErrorKind::Unexpected)),
        }
    }
    Ok(listed)
}

/// Compares by component. As plain text, `/a-b` would be between `/a` and `/a/b`.
pub(crate) fn depth_first(one: &ZkPath, other: &ZkPath) -> Ordering {
    // Paths do not contain the byte 0.
    let slash_first = |byte| if byte == b'/' { 0 } else { byte };
    one.as_str().bytes().map(slash_first).cmp(other.as_str().bytes().map(slash_first))
}

#[cfg(test)]
mod tests;
