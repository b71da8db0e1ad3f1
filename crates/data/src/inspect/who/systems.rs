//! Lets `zk who` find the leaders of other systems, such as Kafka, HBase, Patroni and Solr.
//!
//! `LEADERS` lists where each system keeps its leader node. `describe` names the process from the node's
//! data.

use std::collections::HashMap;
use std::sync::LazyLock;

use serde_json::Value;
use zkcells::internal::tree::read_batch;
use zkcells::wildcard::{self, Pattern};
use zkcells::{Conn, Error, ErrorKind, Node, Read, ReadReply, ZkPath};

use crate::decode::Decoded;

/// Which of the ephemeral nodes that match a pattern are holders.
enum LeaderRule {
    All,
    Oldest,
    /// All of them. Each is also described by the node that matches this pattern and has the same session.
    Member(&'static str),
    /// All of them, unless an ephemeral node matches this pattern.
    Unless(&'static str),
}

/// Patterns for the ephemeral nodes of leaders. They are relative to the root of a system, which others may share.
const LEADERS: &[(&str, LeaderRule)] = &[
    ("leader", LeaderRule::Member("members/*")),   // Patroni
    ("ActiveStandbyElectorLock", LeaderRule::All), // HDFS, YARN
    ("master", LeaderRule::All),                   // HBase
    ("controller", LeaderRule::Member("brokers/ids/*")), // Kafka
    ("CONTROLLER/LEADER", LeaderRule::All),        // Helix, Pinot
    ("overseer_elect/leader", LeaderRule::All),    // Solr
    ("leaders/*/leader", LeaderRule::All),         // a Solr collection
    ("json.info_*", LeaderRule::Oldest),           // Mesos
    (CLICKHOUSE_ELECTION, LeaderRule::Oldest),     // ClickHouse before 20.6
    ("replicas/*/is_active", LeaderRule::Unless(CLICKHOUSE_ELECTION)), // ClickHouse, where all replicas lead
    ("job*.lock", LeaderRule::All),                                    // TaskFlow
    ("LOCK-{SHARED,EXCLUSIVE}-*", LeaderRule::All), // Hive, whose waiters keep no node
];

const CLICKHOUSE_ELECTION: &str = "leader_election/leader_election-*";

/// A parsed entry of `LEADERS`.
struct Layout {
    components: Vec<&'static str>,
    pattern: Pattern,
    rule: &'static LeaderRule,
}

static LAYOUTS: LazyLock<Vec<Layout>> = LazyLock::new(|| {
    let layouts = LEADERS.iter().filter_map(|(text, rule)| {
        let pattern = Pattern::new(format!("/{text}")).ok()?;
        Some(Layout { components: text.split('/').collect(), pattern, rule })
    });
    layouts.collect()
});

impl Layout {
    /// Returns the root of the system, if `path` ends with the first `depth` components of the pattern.
    fn root_above(&self, path: &ZkPath, depth: usize) -> Option<ZkPath> {
        (0..depth).rev().try_fold(path.clone(), |path, level| {
            self.pattern.matches_name(level, path.name()).then(|| path.parent())?
        })
    }
}

/// Returns the root of the system in which `path` is the node of a leader.
pub(super) fn root_of_leader(path: &ZkPath) -> Option<ZkPath> {
    // The longest pattern gives the shortest root, which sorts first.
    LAYOUTS.iter().filter_map(|layout| layout.root_above(path, layout.components.len())).min()
}

/// Whether `path` is a lock of Hive. The node of `LOCK TABLE` is persistent.
pub(super) fn is_hive_lock(path: &ZkPath) -> bool {
    let name = path.name();
    let number = name.strip_prefix("LOCK-SHARED-").or(name.strip_prefix("LOCK-EXCLUSIVE-"));
    number.is_some_and(|number| number.len() >= 10 && number.parse::<i32>().is_ok())
}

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

/// An ephemeral node that its session holds, or a lock of Hive.
#[derive(Debug)]
pub struct Holder {
    /// The path of the node.
    pub path: ZkPath,
    /// Its data and stat.
    pub node: Node,
    /// The process in one line without control characters; `None` if the node has no data.
    pub who: Option<String>,
}

impl Holder {
    pub(super) fn new(path: ZkPath, node: Node) -> Self {
        let who = Some(describe(&path, &node.data)).filter(|who| !who.is_empty());
        Holder { path, node, who }
    }
}

/// Returns the leaders below `path`, whose children are `names`, of the systems whose root is `path` or above it.
pub(super) async fn leaders(
    conn: &dyn Conn,
    path: &ZkPath,
    names: &[String],
) -> Result<Vec<Holder>, Error> {
    let mut leaders = Vec::new();
    for layout in LAYOUTS.iter() {
        let place = (0..layout.components.len()).find_map(|depth| {
            let root = layout.root_above(path, depth)?;
            let has_child = names.iter().any(|name| layout.pattern.matches_name(depth, name));
            has_child.then(|| (root, layout.components.split_at(depth).1.join("/")))
        });
        let Some((root, pattern)) = place else { continue };
        let mut holders = read_holders(conn, path, &pattern).await?;
        match layout.rule {
            _ if holders.is_empty() => continue,
            LeaderRule::All => {}
            LeaderRule::Unless(election) => {
                if !read_holders(conn, &root, election).await?.is_empty() {
                    continue;
                }
            }
            LeaderRule::Oldest => {
                holders.sort_by_key(|holder| holder.node.stat.czxid);
                holders.truncate(1);
            }
            LeaderRule::Member(members) => {
                let members = describe_by_session(conn, &root, members).await;
                for Holder { node, who, .. } in &mut holders {
                    if let (Some(who), Some(member)) =
                        (who, members.get(&node.stat.ephemeral_owner))
                    {
                        who.push_str(&format!(" ({member})"));
                    }
                }
            }
        }
        leaders.extend(holders);
    }
    leaders.sort_by(|one, other| one.path.cmp(&other.path));
    leaders.dedup_by(|one, other| one.path == other.path);
    Ok(leaders)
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
    let found = read_holders(conn, path, pattern).await.unwrap_or_default();
    found.into_iter().filter_map(|one| Some((one.node.stat.ephemeral_owner, one.who?))).collect()
}

/// Reads the ephemeral nodes and Hive locks that match `pattern` below `path`.
async fn read_holders(conn: &dyn Conn, path: &ZkPath, pattern: &str) -> Result<Vec<Holder>, Error> {
    let pattern = format!("{}/{pattern}", wildcard::escape(path).trim_end_matches('/'));
    let found = zkcells::internal::expand(conn, &pattern.parse()?).await;
    if let Some(failed) = found.failed.into_iter().next() {
        return Err(failed.error);
    }
    let replies = read_batch(conn, found.found.iter().cloned().map(Read::Get).collect()).await?;
    let holders = found.found.into_iter().zip(replies).filter_map(|(path, reply)| match reply {
        Ok(ReadReply::Node(node)) if node.stat.is_ephemeral() || is_hive_lock(&path) => {
            Some(Ok(Holder::new(path, node)))
        }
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
    if is_hive_lock(path)
        && let [query_id, _time, _mode, _statement, client] =
            Vec::from_iter(String::from_utf8_lossy(data).splitn(5, ':'))[..]
    {
        decoded.content = format!("{client} (query {query_id})").into_bytes().into();
    }
    decoded.line(MAX_DESCRIPTION_CHARS)
}
