//! `SeenZxids`: lower bounds for the zxid of the next write, from which `outcome` concludes that it was not applied.
//!
//! A bound that is too low only makes an outcome unknown. A bound that is too high applies a write twice. So a zxid
//! counts only within the history that it came from:
//!
//! - The bounds end with the network connection. The ensemble may be restored before the next one, and a session
//!   can survive that. A gateway disconnects its clients when one of their cells goes back.
//! - Each `/zk/<cell>` has its own bound, because the server may be a gateway.
//! - `/zookeeper` does not count. Its `config` has the zxid of a configuration file, which can outlive the data.

use std::collections::BTreeMap;

use crate::model::{MultiReply, Op, ReadReply, Reply, Request, Stat, ZkPath};

/// The most cells that get a bound. On a plain ensemble, `/zk` can have any number of children.
const MAX_CELLS: usize = 4096;

/// The highest zxid that one network connection has seen in each cell.
#[derive(Debug, Default)]
pub(crate) struct SeenZxids {
    /// Paths outside the cells have the empty name.
    by_cell: BTreeMap<Box<str>, i64>,
}

impl SeenZxids {
    /// Returns a zxid that precedes any write to `path` that is sent from now on.
    pub(crate) fn bound(&self, path: &ZkPath) -> i64 {
        self.by_cell.get(cell_of(path)).copied().unwrap_or(0)
    }

    /// Records the stats in `reply`.
    pub(crate) fn observe(&mut self, request: &Request, reply: &Reply) {
        let path = &request.path;
        match (reply, &request.op) {
            (Reply::Node(node, _), _) => self.raise(path, &node.stat),
            (Reply::Children(children, _), _) => self.raise(path, &children.stat),
            (
                Reply::Exists(Some(stat), _)
                | Reply::Acl(_, stat)
                | Reply::Created(_, stat)
                | Reply::Stat(stat),
                _,
            ) => self.raise(path, stat),
            (Reply::Many(replies), Op::ReadMany(reads)) => {
                for (read, reply) in reads.iter().zip(replies) {
                    match reply {
                        Ok(ReadReply::Node(node)) => self.raise(read.path(), &node.stat),
                        Ok(ReadReply::Exists(Some(stat))) => self.raise(read.path(), stat),
                        _ => {}
                    }
                }
            }
            (Reply::Multi(replies), Op::Multi(ops)) => {
                for (op, reply) in ops.iter().zip(replies) {
                    if let MultiReply::Created { stat: Some(stat), .. } | MultiReply::Set(stat) =
                        reply
                    {
                        self.raise(op.path(), stat);
                    }
                }
            }
            _ => {}
        }
    }

    fn raise(&mut self, path: &ZkPath, stat: &Stat) {
        if is_system_node(path) {
            return;
        }
        let zxid = stat.czxid.max(stat.mzxid).max(stat.pzxid);
        let cell = cell_of(path);
        if let Some(bound) = self.by_cell.get_mut(cell) {
            *bound = zxid.max(*bound);
        } else if self.by_cell.len() < MAX_CELLS {
            // Further cells keep the bound 0, which is safe because it is too low.
            self.by_cell.insert(cell.into(), zxid);
        }
    }
}

/// Whether `path` is in `/zookeeper`, which a gateway shows as `/zk/<cell>/zookeeper`.
fn is_system_node(path: &ZkPath) -> bool {
    let mut names = path.components();
    match names.next() {
        Some("zk") => names.nth(1) == Some("zookeeper"),
        top => top == Some("zookeeper"),
    }
}

fn cell_of(path: &ZkPath) -> &str {
    let rest = path.as_str().strip_prefix("/zk/").unwrap_or_default();
    rest.split('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_of_the_server_itself_raise_no_bound() {
        for (path, expected) in [
            ("/zookeeper", 0),
            ("/zookeeper/config", 0),
            ("/zk/nyc/zookeeper/config", 0),
            ("/zookeepers", 7),
            ("/zk/zookeeper/config", 7),
            ("/app/zookeeper", 7),
        ] {
            let path = ZkPath::new(path).unwrap();
            let mut zxids = SeenZxids::default();
            zxids.raise(&path, &Stat { mzxid: 7, ..Stat::default() });
            assert_eq!(zxids.bound(&path), expected, "{path}");
        }
    }
}
