//! The mirror's side of the requests with which a `GlobalConn` waits for its writes.
//!
//! A request is a JSON list of paths, in which `/` is the top node. Other clients create it, so it only triggers a round,
//! and is ignored if it cannot be read or deleted. After a round that began later, the mirror deletes the
//! request. If a path was skipped or is excluded, the same transaction first sets its data.

use std::collections::BTreeSet;
use std::convert::Infallible;

use futures::{StreamExt as _, stream};

use super::claim::Trees;
use super::inbox::{Inbox, WaitRequest, with_ancestors};
use crate::conn::ConnExt as _;
use crate::model::{ErrorKind, EventKind, Multi, Rebase, Result, TreeEvent, Version, ZkPath};
use crate::recipes::common::Json as _;

/// How many requests are read at once.
const MAX_IN_FLIGHT: usize = 32;
/// The most paths in a request.
pub(crate) const MAX_REQUEST_PATHS: usize = 250;
/// The longest path in a request, in bytes.
const MAX_PATH_BYTES: usize = 64 << 10;
/// The most bytes that the paths of a request may have together with their ancestors.
const MAX_EXPANDED_BYTES: usize = 1 << 20;
/// The most names in those paths together. A round looks at each ancestor of each path.
const MAX_EXPANDED_NAMES: usize = 25_000;

/// Passes all requests to `inbox`, until an error.
pub(super) async fn receive(trees: &Trees, inbox: &Inbox) -> Result<Infallible> {
    let dir = &trees.paths.wait;
    loop {
        let (events, listing) =
            tokio::try_join!(trees.target.watch_tree(dir), trees.target.children(dir))?;
        // This ends at a gap or a change of the directory itself, which is then listed again.
        let created = stream::unfold(events, |mut events| async move {
            loop {
                let TreeEvent::Changed(event) = events.next().await? else { return None };
                if event.path == *dir {
                    return None;
                }
                if event.kind == EventKind::Created && event.path.parent().as_ref() == Some(dir) {
                    return Some((event.path, events));
                }
            }
        });
        let listed: Vec<_> = listing.names.iter().map(|name| dir.child(name)).collect();
        let nodes = stream::iter(listed).chain(created);
        let mut requests = nodes.map(|node| read(trees, node)).buffered(MAX_IN_FLIGHT).boxed();
        while let Some(request) = requests.next().await {
            if let Some(request) = request? {
                inbox.add_request(request).await;
            }
        }
    }
}

async fn read(trees: &Trees, node: ZkPath) -> Result<Option<WaitRequest>> {
    match trees.target.get(&node).await {
        // A persistent node could have children, and would then be read again and again.
        Ok(found) if found.stat.is_ephemeral() => {
            Ok(Some(WaitRequest { node, paths: parse(trees.top(), &found.data) }))
        }
        Err(err) if err.is_transient() => Err(err),
        _ => Ok(None),
    }
}

/// Returns the paths of a request and their ancestors, as paths of the source `top`.
fn parse(top: &ZkPath, data: &[u8]) -> Option<Vec<ZkPath>> {
    let paths = Vec::<ZkPath>::from_json(data).filter(|paths| paths.len() <= MAX_REQUEST_PATHS)?;
    let mut expanded = BTreeSet::new();
    let mut bytes = 0;
    let mut names = 0;
    for path in paths.iter().flat_map(with_ancestors) {
        let size = path.as_str().len();
        if expanded.insert(path.clone()) {
            bytes += size;
            names += path.components().count();
        }
        if size > MAX_PATH_BYTES || bytes > MAX_EXPANDED_BYTES || names > MAX_EXPANDED_NAMES {
            return None;
        }
    }
    let to_source = Rebase::new(ZkPath::root(), top.clone());
    expanded.iter().map(|path| to_source.apply(path)).collect()
}

/// Replies to `requests`, whose paths a completed round has read.
pub(super) async fn reply(trees: &Trees, inbox: &Inbox, requests: Vec<WaitRequest>) -> Result<()> {
    let is_skipped = |path: &ZkPath| inbox.is_skipped(path) || !trees.settings.scope.contains(path);
    let mut replies = Vec::new();
    for WaitRequest { node, paths } in requests {
        let mut reply = Multi::new();
        if paths.is_none_or(|paths| paths.iter().any(is_skipped)) {
            reply = reply.set(&node, "skipped", Version::Any);
        }
        replies.push(trees.target.multi(reply.delete(&node, Version::Any)).start());
    }
    for reply in replies {
        match reply.await {
            Err(err) if err.is_transient() || err.kind() == ErrorKind::Closed => return Err(err),
            _ => {}
        }
    }
    Ok(())
}
