//! The nodes of a shard lock, and what a listing of them shows. The module above describes the protocol.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

use crate::conn::Conn;
use crate::model::{Children, ErrorKind, Node, Read, ReadReply, Result, ZkPath};
use crate::recipes::common::foreign_data;
use crate::recipes::common::layouts::node_kind::is_random_id;
use crate::tree::read::read_batch;

/// The prefixes of children of `SHARD_GENERATION`. Each is followed by the id of a worker.
pub(super) const WORKER: &str = "worker-";
pub(super) const ACK: &str = "ack-";

/// The name of the child that records the decision to reshard.
pub(super) const DECISION: &str = "reshard-decided";

/// The node of the kind `prefix` that the worker `id` has in `dir`.
pub(super) fn node_of(dir: &ZkPath, prefix: &str, id: &str) -> ZkPath {
    dir.child(&format!("{prefix}{id}"))
}

/// The data of `SHARD_GENERATION`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// The ids of the generation's workers, in the order of their ranges. Empty before the first publication.
    pub(super) workers: Vec<String>,
}

impl Record {
    /// Parses the `data` of the node `dir`.
    ///
    /// # Errors
    ///
    /// `BadData` for foreign data, which the next publication would overwrite.
    pub(super) fn parse(dir: &ZkPath, data: &[u8]) -> Result<Record> {
        const RECIPE: &str = "a shard lock";
        let Some(record) = foreign_data::own_record::<Record>(RECIPE, dir, data)? else {
            return Ok(Record::default());
        };
        let ids: HashSet<&String> = record.workers.iter().filter(|id| is_random_id(id)).collect();
        if ids.is_empty() || ids.len() < record.workers.len() {
            return Err(foreign_data::refusal(RECIPE, dir));
        }
        Ok(record)
    }

    /// The number of the range of the worker `id`, if it is listed.
    pub(super) fn index_of(&self, id: &str) -> Option<usize> {
        self.workers.iter().position(|listed| listed == id)
    }
}

/// The children of `SHARD_GENERATION`, classified by its record. Foreign names are ignored.
#[derive(Debug)]
pub(super) struct Listing {
    /// The ids of the listed workers that still have their nodes, in the order of their ranges.
    pub(super) holders: Vec<String>,
    /// The ids of the other workers that have nodes, in alphabetical order.
    pub(super) waiters: Vec<String>,
    /// The names of the acks and of the decision, which the next publication deletes.
    pub(super) markers: Vec<String>,
    /// Whether a holder has left without an ack.
    pub(super) has_unfinished_range: bool,
    /// Whether a holder has recorded the decision to reshard.
    pub(super) is_decided: bool,
}

impl Listing {
    pub(super) fn of(record: &Record, children: &Children) -> Listing {
        let ids = |prefix: &str| -> HashSet<&str> {
            let names = children.names.iter();
            names
                .filter_map(|name| name.strip_prefix(prefix))
                .filter(|id| is_random_id(id))
                .collect()
        };
        let acked = ids(ACK);
        let mut unlisted = ids(WORKER);
        let mut holders = Vec::new();
        let mut has_unfinished_range = false;
        for id in &record.workers {
            if unlisted.remove(id.as_str()) {
                holders.push(id.clone());
            } else if !acked.contains(id.as_str()) {
                has_unfinished_range = true;
            }
        }
        let mut waiters: Vec<String> = unlisted.into_iter().map(str::to_owned).collect();
        waiters.sort_unstable();
        let is_decided = children.names.iter().any(|name| name == DECISION);
        let mut markers: Vec<String> = acked.iter().map(|id| format!("{ACK}{id}")).collect();
        markers.extend(is_decided.then(|| DECISION.to_owned()));
        Listing { holders, waiters, markers, has_unfinished_range, is_decided }
    }

    /// Whether a reshard is pending or decided.
    pub(super) fn needs_reshard(&self) -> bool {
        self.is_decided || self.has_unfinished_range || !self.waiters.is_empty()
    }
}

/// Reads the nodes of the workers `ids`, and returns those that still exist.
///
/// # Errors
///
/// The errors of reads, except `NoNode`.
pub(super) async fn read_workers<'a>(
    conn: &dyn Conn,
    dir: &ZkPath,
    ids: &'a [String],
) -> Result<Vec<(&'a String, Node)>> {
    let reads = ids.iter().map(|id| Read::Get(node_of(dir, WORKER, id))).collect();
    let mut workers = Vec::with_capacity(ids.len());
    for (id, reply) in ids.iter().zip(read_batch(conn, reads).await?) {
        match reply {
            Ok(ReadReply::Node(node)) => workers.push((id, node)),
            Err(err) if err.kind() != ErrorKind::NoNode => return Err(err),
            _ => {}
        }
    }
    Ok(workers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Stat;

    fn id(letter: char) -> String {
        letter.to_string().repeat(32)
    }

    /// The record lists the workers `b` and `a`.
    fn listing(nodes: &[(&str, char)]) -> Listing {
        let mut names: Vec<String> =
            nodes.iter().map(|(prefix, letter)| format!("{prefix}{}", id(*letter))).collect();
        names.extend(["readme", "worker-1", "ack-x", "reshard-now"].map(String::from));
        let record = Record { workers: vec![id('b'), id('a')] };
        Listing::of(&record, &Children { names, stat: Stat::default() })
    }

    #[test]
    fn a_reshard_is_needed_for_a_waiter_or_an_unfinished_range() {
        for (nodes, needs_reshard) in [
            (&[(WORKER, 'a'), (WORKER, 'b')][..], false),
            (&[(WORKER, 'a'), (ACK, 'b')], false),
            (&[(WORKER, 'a')], true),
            (&[(WORKER, 'a'), (ACK, 'c')], true),
            (&[(WORKER, 'a'), (WORKER, 'b'), (WORKER, 'c')], true),
        ] {
            assert_eq!(listing(nodes).needs_reshard(), needs_reshard, "{nodes:?}");
        }
    }

    #[test]
    fn the_record_tells_holders_from_waiters() {
        let found =
            listing(&[(WORKER, 'd'), (WORKER, 'a'), (WORKER, 'c'), (WORKER, 'b'), (ACK, 'e')]);
        assert_eq!(found.holders, [id('b'), id('a')]);
        assert_eq!(found.waiters, [id('c'), id('d')]);
        assert_eq!(found.markers, [format!("ack-{}", id('e'))]);
    }

    #[test]
    fn only_a_list_of_distinct_ids_is_a_record() {
        let parse = |data: &str| Record::parse(&ZkPath::root(), data.as_bytes());
        let a = id('a');
        assert!(parse("").unwrap().workers.is_empty());
        assert_eq!(parse(&format!(r#"{{"workers":["{a}"]}}"#)).unwrap().index_of(&a), Some(0));
        let twice = format!(r#"{{"workers":["{a}","{a}"]}}"#);
        for foreign in ["text", "{}", r#"{"workers":[]}"#, r#"{"workers":["web-1"]}"#, &twice] {
            assert_eq!(parse(foreign).unwrap_err().kind(), ErrorKind::BadData, "{foreign}");
        }
    }
}
