//! Fetches nodes for a `TreeView`: the whole subtree (`read_all`), or only changed paths (`read_some`).

use std::collections::BTreeSet;

use futures::stream::{self, StreamExt as _};

use super::filter::Filter;
use super::nodes::{Updates, size, sort};
use super::options::ViewOptions;
use crate::conn::{Conn, ConnExt as _};
use crate::model::{Error, ErrorKind, Read, ReadReply, ZkPath};

/// How many reads one request contains at most.
const MAX_READS_PER_REQUEST: usize = 1000;
/// How many requests may await their replies at the same time.
const MAX_REQUESTS_IN_FLIGHT: usize = 8;

/// The result of a read: the nodes, and the paths that failed with `NoAuth`.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) nodes: Updates,
    pub(super) unreadable: BTreeSet<ZkPath>,
}

/// Reads all nodes of the view that `filter` describes.
///
/// # Errors
///
/// `TooLarge` if they exceed the limits of `options`, and errors of the connection.
pub(super) async fn read_all(
    conn: &dyn Conn,
    filter: &Filter,
    options: &ViewOptions,
) -> Result<Found, Error> {
    let mut found = Found::default();
    let mut bytes = 0;
    let mut next = Vec::new();
    visit(filter, filter.root.clone(), &mut next);
    while !next.is_empty() {
        let reads = std::mem::take(&mut next);
        let requests: Vec<_> =
            reads.chunks(MAX_READS_PER_REQUEST).map(|reads| read(conn, reads)).collect();
        let mut replies = stream::iter(requests).buffered(MAX_REQUESTS_IN_FLIGHT);
        while let Some(replies) = replies.next().await {
            for (path, reply) in replies? {
                match reply {
                    Ok(ReadReply::Node(node)) => {
                        if node.stat.num_children > 0 && filter.has_below(&path) {
                            next.push(Read::Children(path.clone()));
                        }
                        bytes += size(&path, &node);
                        found.nodes.push((path, Some(node)));
                        check_size(filter, options, found.nodes.len(), bytes)?;
                    }
                    Ok(ReadReply::Children(names)) => {
                        names.iter().for_each(|name| visit(filter, path.child(name), &mut next));
                    }
                    Err(err) if err.kind() == ErrorKind::NoAuth => {
                        found.unreadable.insert(path);
                    }
                    // Deleted since its parent was read, or not created yet.
                    Err(_) | Ok(ReadReply::Exists(_)) => {}
                }
            }
        }
    }
    sort(&mut found.nodes);
    Ok(found)
}

/// Reads the nodes at `paths`.
///
/// # Errors
///
/// Errors of the connection.
pub(super) async fn read_some(
    conn: &dyn Conn,
    paths: impl IntoIterator<Item = ZkPath>,
) -> Result<Found, Error> {
    let reads: Vec<Read> = paths.into_iter().map(Read::Get).collect();
    let requests: Vec<_> =
        reads.chunks(MAX_READS_PER_REQUEST).map(|reads| read(conn, reads)).collect();
    let mut replies = stream::iter(requests).buffered(MAX_REQUESTS_IN_FLIGHT);
    let mut found = Found::default();
    while let Some(replies) = replies.next().await {
        for (path, reply) in replies? {
            let node = match reply {
                Ok(ReadReply::Node(node)) => Some(node),
                Err(err) if err.kind() == ErrorKind::NoAuth => {
                    found.unreadable.insert(path.clone());
                    None
                }
                _ => None,
            };
            found.nodes.push((path, node));
        }
    }
    sort(&mut found.nodes);
    Ok(found)
}

/// Adds the first read for `path`, if the view may have it or nodes below it.
fn visit(filter: &Filter, path: ZkPath, reads: &mut Vec<Read>) {
    if filter.has(&path) {
        reads.push(Read::Get(path));
    } else if filter.has_below(&path) {
        reads.push(Read::Children(path));
    }
}

/// Sends `reads` in one request. Any error except `NoNode` and `NoAuth` fails the whole call.
async fn read(
    conn: &dyn Conn,
    reads: &[Read],
) -> Result<Vec<(ZkPath, Result<ReadReply, Error>)>, Error> {
    let replies = conn.read_many(reads.iter().cloned()).await?;
    let paths = reads.iter().map(|read| read.path().clone());
    let replies = paths.zip(replies).map(|(path, reply)| match reply {
        Err(err) if !matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth) => Err(err),
        reply => Ok((path, reply)),
    });
    replies.collect()
}

/// Fails with `TooLarge` if a view has too many `nodes` or `bytes`.
pub(super) fn check_size(
    filter: &Filter,
    options: &ViewOptions,
    nodes: usize,
    bytes: usize,
) -> Result<(), Error> {
    let (limit, unit) = if nodes > options.max_nodes {
        (options.max_nodes, "nodes")
    } else if bytes > options.max_bytes {
        (options.max_bytes, "bytes")
    } else {
        return Ok(());
    };
    Err(Error::new("view", &filter.root, ErrorKind::TooLarge).with_detail(format!(
        "it has more than {limit} {unit}; raise the limit or choose a smaller subtree"
    )))
}
