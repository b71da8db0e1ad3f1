//! Lets `zk who` find the leaders of other systems, such as Kafka, HBase, Patroni and Solr.
//!
//! `LEADERS` lists where each system keeps its leader node. `describe` names the process from the node's
//! data.

use std::collections::HashMap;

use serde_json::Value;

use crate::conn::{Conn, ConnExt as _};
use crate::decode::Decoded;
use crate::model::{Error, ErrorKind, Node, Read, ReadReply, ZkPath};
use crate::wildcard::{self, Pattern};

/// Which of the ephemeral nodes that match a pattern are holders.
enum LeaderRule {
    All,
    Oldest,
    /// All of them. Each is also described by the node that matches this pattern and has the same session.
    Member(&'static str),
}

/// Patterns for the ephemeral nodes of leaders. The first one with a match is used.
const LEADERS: &[(&str, LeaderRule)] = &[
    ("leader", LeaderRule::Member("members/*")),   // Patroni
    ("ActiveStandbyElectorLock", LeaderRule::All), // HDFS, YARN
    ("master", LeaderRule::All),                   // HBase
    ("controller", LeaderRule::Member("brokers/ids/*")), // Kafka
    ("CONTROLLER/LEADER", LeaderRule::All),        // Helix, Pinot
    ("overseer_elect/leader", LeaderRule::All),    // Solr
    ("leaders/*/leader", LeaderRule::All),         // a Solr collection
    ("json.info_*", LeaderRule::Oldest),           // Mesos
    ("leader_election/leader_election-*", LeaderRule::Oldest), // ClickHouse before 20.6
    ("replicas/*/is_active", LeaderRule::All),     // ClickHouse, where all replicas lead
    ("job*.lock", LeaderRule::All),                // TaskFlow
];

/// For contenders without data: the name of an ancestor, and the nodes of processes below it.
const PROCESSES: &[(&str, &str)] = &[
    ("leader", "*/connection_info"), // Flink
    ("zuul", "components/*/*"),
];

/// The fields of JSON objects that describe a process.
const PROCESS_FIELDS: &[&str] =
    &["hostname", "host", "port", "brokerid", "node_name", "owner", "id", "conn_url", "state"];

/// The maximum length of the description of a process.
const MAX_DESCRIPTION_CHARS: usize = 160;

/// An ephemeral node that its session holds.
#[derive(Debug)]
pub(crate) struct Holder {
    pub(crate) path: ZkPath,
    pub(crate) node: Node,
    /// The process in one line without control characters; `None` if the node has no data.
    pub(crate) who: Option<String>,
}

impl Holder {
    pub(super) fn new(path: ZkPath, node: Node) -> Self {
        let who = Some(describe(&path, &node.data)).filter(|who| !who.is_empty());
        Holder { path, node, who }
    }
}

/// Returns the leaders below `path`, whose children are `names`.
pub(super) async fn leaders(
    conn: &dyn Conn,
    path: &ZkPath,
    names: &[String],
) -> Result<Vec<Holder>, Error> {
    for (pattern, rule) in LEADERS {
        let parsed = Pattern::new(format!("/{pattern}"))?;
        if !names.iter().any(|name| parsed.matches_name(0, name)) {
            continue;
        }
        let mut holders = ephemerals(conn, path, pattern).await?;
        match rule {
            _ if holders.is_empty() => continue,
            LeaderRule::All => {}
            LeaderRule::Oldest => {
                holders.sort_by_key(|holder| holder.node.stat.czxid);
                holders.truncate(1);
            }
            LeaderRule::Member(members) => {
                let members = describe_by_session(conn, path, members).await;
                for Holder { node, who, .. } in &mut holders {
                    if let (Some(who), Some(member)) =
                        (who, members.get(&node.stat.ephemeral_owner))
                    {
                        who.push_str(&format!(" ({member})"));
                    }
                }
            }
        }
        return Ok(holders);
    }
    Ok(Vec::new())
}

/// Describes the processes of the system that `contender` belongs to, by their sessions.
pub(super) async fn processes(conn: &dyn Conn, contender: &ZkPath) -> HashMap<i64, String> {
    for ancestor in std::iter::successors(contender.parent(), ZkPath::parent) {
        if let Some((_, pattern)) = PROCESSES.iter().find(|(name, _)| *name == ancestor.name()) {
            return describe_by_session(conn, &ancestor, pattern).await;
        }
    }
    HashMap::new()
}

async fn describe_by_session(
    conn: &dyn Conn,
    path: &ZkPath,
    pattern: &str,
) -> HashMap<i64, String> {
    // Without these details, the report still has the session.
    let found = ephemerals(conn, path, pattern).await.unwrap_or_default();
    found.into_iter().filter_map(|one| Some((one.node.stat.ephemeral_owner, one.who?))).collect()
}

/// Reads the ephemeral nodes that match `pattern` below `path`.
async fn ephemerals(conn: &dyn Conn, path: &ZkPath, pattern: &str) -> Result<Vec<Holder>, Error> {
    let pattern = format!("{}/{pattern}", wildcard::escape(path).trim_end_matches('/'));
    let found = wildcard::resolve(conn, [pattern.as_str()]).await?;
    if let Some(failed) = found.failed.into_iter().next() {
        return Err(failed.error);
    }
    let replies = conn.read_many(found.paths.iter().cloned().map(Read::Get)).await?;
    let holders = found.paths.into_iter().zip(replies).filter_map(|(path, reply)| match reply {
        Ok(ReadReply::Node(node)) if node.stat.is_ephemeral() => Some(Ok(Holder::new(path, node))),
        Err(err) if err.kind() != ErrorKind::NoNode => Some(Err(err)),
        _ => None,
    });
    holders.collect()
}

/// Describes a process in one line: by the known fields of a JSON object, or by all its data.
pub(super) fn describe(path: &ZkPath, data: &[u8]) -> String {
    let mut decoded = Decoded::new(path, data);
    let json: Value = serde_json::from_slice(data).unwrap_or_default();
    let fields =
        PROCESS_FIELDS.iter().filter_map(|name| Some(format!("{name}: {}\n", json.get(name)?)));
    let fields: String = fields.collect();
    if !fields.is_empty() {
        decoded.content = fields.into_bytes().into();
    }
    decoded.line(MAX_DESCRIPTION_CHARS)
}
