//! Reads nodes together with their children, for `GET /v1/zk/…` and `POST /v1/get`.
//!
//! A cached reply would overtake an earlier read that waits for a server. So the reads of a cell go in groups,
//! one after the other, and a group comes either from the cache or from a server.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::join_all;
use serde::Serialize;
use serde_json::{Value, json};
use zkcells::{CachedConn, CachedReply, Cells, Error, Node, Read, ReadReply, ZkPath};

use super::reply::{data, describe};

/// The maximum size of a reply to `POST /v1/get`.
pub(super) const MAX_REPLY_BYTES: usize = 16 << 20;

/// The number of nodes in a group. They fit into one multi-read, and bound the memory for unchecked replies.
const GROUP_LEN: usize = 16;

/// A node with the names of its children.
pub(super) struct NodeWithChildren {
    pub(super) node: Node,
    /// `None` if they were not asked for.
    children: Option<Vec<String>>,
    is_cached: bool,
    age_ms: u64,
    is_reachable: bool,
}

impl NodeWithChildren {
    fn new(
        path: &ZkPath,
        node: CachedReply,
        children: Option<CachedReply>,
    ) -> Result<NodeWithChildren, Error> {
        let CachedReply { reply, is_cached, age, is_reachable, .. } = node;
        let (node, children) = match (reply, children.map(|children| children.reply)) {
            (ReadReply::Node(node), Some(ReadReply::Children(children))) => (node, Some(children)),
            (ReadReply::Node(node), None) => (node, None),
            _ => return Err(Error::unexpected_reply("get", path)),
        };
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Ok(NodeWithChildren { node, children, is_cached, age_ms, is_reachable })
    }

    pub(super) fn to_json(&self, path: &ZkPath, decoded: Option<Value>) -> String {
        /// The names of a large directory are written without a copy.
        #[derive(Serialize)]
        struct WithChildren<'a> {
            #[serde(flatten)]
            node: Value,
            #[serde(skip_serializing_if = "Option::is_none")]
            children: &'a Option<Vec<String>>,
        }
        let (key, text) = data(&self.node.data);
        let node = json!({
            "path": path.as_str(),
            key: text,
            "decoded": decoded,
            "stat": self.node.stat,
            "cached": self.is_cached,
            "age_ms": self.age_ms,
            "reachable": self.is_reachable,
        });
        // Objects with string keys always convert.
        serde_json::to_string(&WithChildren { node, children: &self.children }).unwrap_or_default()
    }
}

/// Reads the node at `path` with its children.
pub(super) async fn one(conn: &CachedConn, path: &ZkPath) -> Result<NodeWithChildren, Error> {
    let found = read_group(conn, &[path]).await.pop();
    found.unwrap_or_else(|| Err(Error::unexpected_reply("get", path)))
}

/// Reads the node at `path` without its children.
pub(super) async fn alone(conn: &CachedConn, path: &ZkPath) -> Result<NodeWithChildren, Error> {
    NodeWithChildren::new(path, conn.read(Read::Get(path.clone())).await?, None)
}

/// Returns the nodes at `paths` as a JSON array, or `None` if it would exceed [`MAX_REPLY_BYTES`].
pub(super) async fn many(conn: &CachedConn, paths: &[String]) -> Option<String> {
    let mut items = Vec::new();
    let mut cells: HashMap<_, Vec<_>> = HashMap::new();
    for (index, text) in paths.iter().enumerate() {
        match ZkPath::new(text) {
            Ok(path) => cells.entry(Cells::cell_of(&path).ok()).or_default().push((index, path)),
            Err(err) => items.push((index, error_item(text, &err))),
        }
    }
    let bytes = AtomicUsize::new(0);
    for found in join_all(cells.values().map(|paths| read_cell(conn, paths, &bytes))).await {
        items.extend(found?);
    }
    items.sort_unstable_by_key(|(index, _)| *index);
    let items: Vec<String> = items.into_iter().map(|(_, item)| item).collect();
    Some(format!("[{}]", items.join(",")))
}

/// Returns the numbered `paths` of one cell as JSON, or `None` once `bytes` exceeds [`MAX_REPLY_BYTES`].
async fn read_cell(
    conn: &CachedConn,
    paths: &[(usize, ZkPath)],
    bytes: &AtomicUsize,
) -> Option<Vec<(usize, String)>> {
    let mut items = Vec::new();
    // Without this, each group would wait for a cell that is down.
    let mut outage: Option<Error> = None;
    for group in paths.chunks(GROUP_LEN) {
        let paths: Vec<&ZkPath> = group.iter().map(|(_, path)| path).collect();
        let found = match &outage {
            Some(err) => paths.iter().map(|path| Err(err.clone().at(*path))).collect(),
            None => read_group(conn, &paths).await,
        };
        for ((index, path), found) in group.iter().zip(found) {
            let item = match &found {
                Ok(found) => found.to_json(path, None),
                Err(err) => error_item(path.as_str(), err),
            };
            if bytes.fetch_add(item.len(), Ordering::Relaxed) + item.len() > MAX_REPLY_BYTES {
                return None;
            }
            items.push((*index, item));
            outage = outage.or(found.err().filter(Error::is_unavailable));
        }
    }
    Some(items)
}

async fn read_group(conn: &CachedConn, paths: &[&ZkPath]) -> Vec<Result<NodeWithChildren, Error>> {
    let both = |path: &&ZkPath| [Read::Get((*path).clone()), Read::Children((*path).clone())];
    let mut replies = match conn.read_together(paths.iter().flat_map(both).collect()).await {
        Ok(replies) => replies.into_iter(),
        Err(err) => return paths.iter().map(|path| Err(err.clone().at(*path))).collect(),
    };
    let found = paths.iter().map(|path| match (replies.next(), replies.next()) {
        (Some(node), Some(children)) => NodeWithChildren::new(path, node?, Some(children?)),
        _ => Err(Error::unexpected_reply("get", *path)),
    });
    found.collect()
}

fn error_item(path: &str, err: &Error) -> String {
    json!({ "path": path, "error": describe(err) }).to_string()
}
