//! Counts the usage of quotas in a `DataTree`, and checks writes against their hard limits.
//!
//! As in ZooKeeper, only the nearest quota at or above a node applies to it. Usage changes when a transaction
//! commits. That changes neither the version nor the zxid of the stats node, and fires no watch.

use zkcells_wire::quota::{Fields, LIMITS_NODE, STATS_NODE};

use super::tree::{DataTree, NodeChange, Usage};
use crate::model::{Error, ErrorKind, EventKind, Result, ZkPath};

const QUOTA_ROOT: &str = "/zookeeper/quota";

impl DataTree {
    /// Fails with `QuotaExceeded` if `change` at `path` would leave the usage above a hard limit.
    pub(super) fn check_quota(&self, path: &ZkPath, change: Usage) -> Result<()> {
        let Some((top, limits)) = self.quota_of(path) else { return Ok(()) };
        let Some(after) = self.usage(&top).map(|usage| usage.plus(change)) else { return Ok(()) };
        for (field, unit, change, after) in [
            ("countHardLimit", "nodes", change.count, after.count),
            ("byteHardLimit", "bytes", change.bytes, after.bytes),
        ] {
            if let Some(limit) = limits.get(field).filter(|limit| change != 0 && after > *limit) {
                let detail = format!("{top} is limited to {limit} {unit}");
                return Err(Error::from(ErrorKind::QuotaExceeded).with_detail(detail));
            }
        }
        Ok(())
    }

    /// Updates limits and usage after the changes of one transaction.
    pub(super) fn update_quotas(&mut self, changes: &[NodeChange]) {
        let changes = || changes.iter().filter(|it| it.event.kind != EventKind::ChildrenChanged);
        for NodeChange { event, usage: change, .. } in changes() {
            if let Some(top) = subtree_of(&event.path, LIMITS_NODE) {
                match self.fields(event.path.as_str()) {
                    Some(limits) => self.quotas.insert(top, limits),
                    None => self.quotas.remove(&top),
                };
            }
            if let Some((top, _)) = self.quota_of(&event.path)
                && let Some(usage) = self.usage(&top)
            {
                self.set_usage(&top, usage.plus(*change));
            }
        }
        // Last, because the tree already has all changes of the transaction.
        for change in changes().filter(|it| it.event.kind == EventKind::Created) {
            self.recount(&change.event.path);
        }
    }

    /// If `path` is a stats node, counts its subtree and stores the result.
    pub(super) fn recount(&mut self, path: &ZkPath) {
        let Some(top) = subtree_of(path, STATS_NODE) else { return };
        let mut usage = Usage::default();
        let mut pending = vec![top.clone()];
        while let Some(path) = pending.pop() {
            let Some(node) = self.get(&path) else { continue };
            usage = usage.plus(Usage { count: 1, bytes: node.stat().data_length.into() });
            pending.extend(node.names().iter().map(|name| path.child(name)));
        }
        self.set_usage(&top, usage);
    }

    /// The top node and the limits of the quota that applies to `path`.
    fn quota_of(&self, path: &ZkPath) -> Option<(ZkPath, &Fields)> {
        if self.quotas.is_empty() {
            return None;
        }
        let mut ancestors = std::iter::successors(Some(path.clone()), ZkPath::parent);
        ancestors.find_map(|top| self.quotas.get(&top).map(|limits| (top, limits)))
    }

    fn fields(&self, path: &str) -> Option<Fields> {
        Some(Fields::parse(self.get(path)?.data.as_deref().unwrap_or_default()))
    }

    fn usage(&self, top: &ZkPath) -> Option<Usage> {
        let stats = self.fields(&stats_path(top))?;
        Some(Usage { count: stats.stored("count"), bytes: stats.stored("bytes") })
    }

    fn set_usage(&mut self, top: &ZkPath, Usage { count, bytes }: Usage) {
        let Some(node) = self.nodes.get_mut(stats_path(top).as_str()) else { return };
        let data = format!("count={count},bytes={bytes}");
        self.bytes += data.len();
        self.bytes -= node.data.replace(data.into()).map_or(0, |old| old.len());
    }
}

/// Fails with `BadArguments` if `path` is a node of a quota, and is misplaced or gets malformed `data`.
pub(super) fn check_quota_node(path: &ZkPath, data: Option<&[u8]>) -> Result<()> {
    let is_quota_node = [LIMITS_NODE, STATS_NODE].contains(&path.name())
        && path.as_str().strip_prefix(QUOTA_ROOT).is_some_and(|rest| rest.starts_with('/'));
    let is_valid = || subtree_of(path, path.name()).is_some() && data.is_some_and(Fields::is_valid);
    if is_quota_node && !is_valid() {
        let why = "a quota needs the path of its subtree, and data such as count=10,bytes=-1";
        return Err(Error::from(ErrorKind::BadArguments).with_detail(why));
    }
    Ok(())
}

fn stats_path(top: &ZkPath) -> String {
    format!("{QUOTA_ROOT}{top}/{STATS_NODE}")
}

/// Returns the top of the subtree whose quota has the node `path`, if that node is called `name`.
fn subtree_of(path: &ZkPath, name: &str) -> Option<ZkPath> {
    let top = path.as_str().strip_prefix(QUOTA_ROOT)?.strip_suffix(name)?.strip_suffix('/')?;
    ZkPath::new(top).ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::conn::ConnExt as _;
    use crate::conn::memory::{MemoryConn, MemoryEnsemble};
    use crate::model::{ErrorKind, Mode, Version};

    fn limited_to_three_nodes() -> MemoryEnsemble {
        let tree = r#"{
            "/app": "ab",
            "/zookeeper/quota/app/zookeeper_limits": "count=-1,bytes=-1=;countHardLimit=3",
            "/zookeeper/quota/app/zookeeper_stats": ""
        }"#;
        MemoryEnsemble::from_json(tree).unwrap()
    }

    async fn usage(conn: &MemoryConn) -> bytes::Bytes {
        conn.get("/zookeeper/quota/app/zookeeper_stats").await.unwrap().data
    }

    #[tokio::test]
    async fn usage_is_counted_but_not_limited_by_default() {
        let conn = limited_to_three_nodes().connect();
        for _ in 0..4 {
            conn.create("/app/n", "x", Mode::PersistentSequential).await.unwrap();
        }
        assert_eq!(usage(&conn).await, "count=5,bytes=6");
    }

    #[tokio::test]
    async fn expired_nodes_free_their_quota() {
        let minute = Duration::from_secs(60);
        let conn = limited_to_three_nodes().with_enforced_quotas().connect();
        conn.create("/app/box", "x", Mode::Container).await.unwrap();
        conn.create("/app/box/own", "x", Mode::Ephemeral).await.unwrap();
        let err = conn.create("/app/ttl", "x", Mode::Ttl(minute)).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::QuotaExceeded);
        assert_eq!(err.detail(), Some("/app is limited to 3 nodes"));
        conn.expire();
        conn.create("/app/ttl", "x", Mode::Ttl(minute)).await.unwrap();
        conn.set("/app", "a", Version::Any).await.unwrap();
        assert_eq!(usage(&conn).await, "count=3,bytes=3");
        conn.ensemble().advance(minute);
        assert_eq!(usage(&conn).await, "count=1,bytes=1");
    }
}
