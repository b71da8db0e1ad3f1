//! The records of a sharded database, and the operations on them.
//!
//! ```text
//! /zk/global/vt/keyspaces/<keyspace>                  Keyspace; below it, its election
//! /zk/global/vt/keyspaces/<keyspace>/shards/<shard>   Shard; below it, its lock
//! /zk/<site>/vt/keyspaces                             a mirror's copy of all keyspaces
//! /zk/<site>/vt/tablets/<id>                          Tablet; below it, its PID node and its actions
//! /zk/<site>/vt/serving                               ServingGraph
//! ```
//!
//! By default, recipes create their missing ancestors. So the lock and the election require their parent, and the other
//! recipes are mounted on their record. They can then neither create a mistyped shard, nor restore a deleted record.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zkcells::recipes::{Election, Lock, PidNode, Queue, TypedNode};
use zkcells::{Cells, Failed, GlobalConn, ZkPath, wildcard};
use zkcells::{ConnExt as _, Error, ErrorKind, MetaConn, Mode, MountedConn, Multi, Result};

pub(crate) const KEYSPACES: &str = "/zk/global/vt/keyspaces";
pub(crate) const COPIES: &str = "/zk/*/vt/keyspaces";
pub(crate) const SHARDS: &str = "/zk/global/vt/keyspaces/*/shards/*";
pub(crate) const TABLETS: &str = "/zk/*/vt/tablets/*";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Keyspace {
    pub(crate) is_read_only: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Shard {
    /// The record of the tablet that takes writes.
    pub(crate) primary: Option<ZkPath>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Tablet {
    /// The record of its shard.
    pub(crate) shard: ZkPath,
    pub(crate) address: String,
}

/// What a tablet is asked to do. Actions of two reparents may overtake each other, so they carry no decision.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Action {
    ReadShard,
}

/// What the routers of one site need.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ServingGraph {
    /// The zxid of each shard's record that it reflects.
    pub(crate) as_of: BTreeMap<ZkPath, i64>,
    /// The addresses of the site's tablets, by their shard.
    pub(crate) replicas: BTreeMap<ZkPath, Vec<String>>,
    /// The record of each shard's primary.
    pub(crate) primaries: BTreeMap<ZkPath, ZkPath>,
}

/// Creates a shard and its keyspace, unless they exist. Returns the shard's record.
pub(crate) async fn create_shard(conn: &MetaConn, keyspace: &str, shard: &str) -> Result<ZkPath> {
    let keyspace = ZkPath::new(KEYSPACES)?.join(keyspace)?;
    let shard = keyspace.join("shards")?.join(shard)?;
    TypedNode::<Keyspace>::new(conn.clone(), &keyspace)
        .update(|old| Ok(old.unwrap_or_default()))
        .await?;
    TypedNode::<Shard>::new(conn.clone(), &shard).update(|old| Ok(old.unwrap_or_default())).await?;
    Ok(shard)
}

/// Runs `act` for each action of the `tablet`. Returns when its PID node is given up, or with an error.
pub(crate) async fn serve_tablet(
    conn: &MetaConn,
    tablet: &ZkPath,
    mut act: impl FnMut(Action),
) -> Result<()> {
    let record = MountedConn::new(conn.clone(), tablet);
    let pid = PidNode::new(record.clone(), "/pid").hold().await?;
    let actions = Queue::new(record, "/actions");
    loop {
        let (action, claim) = tokio::select! {
            taken = actions.take_json() => taken?,
            _ = pid.lost() => return Ok(()),
        };
        act(action);
        // An action whose claim is lost is delivered again, which is harmless.
        if let Err(err) = claim.ack().await {
            tracing::warn!(%err, "an action may be repeated");
        }
    }
}

/// Returns the election among the tablets of `keyspace`. Its `run` fails once the keyspace is deleted.
pub(crate) fn election(conn: &MetaConn, keyspace: &str) -> Result<Election> {
    let path = ZkPath::new(KEYSPACES)?.join(keyspace)?.join("election")?;
    Ok(Election::new(conn.clone(), path).with_required_parent())
}

/// Makes `tablet` the primary of `shard`, and returns when each site has that record. `global` must wrap `conn`.
///
/// After `NotReplicated`, the reparent has happened, but the sites in the error may still show the old primary.
pub(crate) async fn reparent(
    conn: &MetaConn,
    global: &GlobalConn,
    shard: &ZkPath,
    tablet: &ZkPath,
) -> Result<()> {
    let lock = Lock::new(conn.clone(), shard.join("lock")?).with_required_parent();
    let lock = lock.with_info(format!("reparent to {tablet}"));
    let guard = lock.acquire().within(Duration::from_secs(30)).await?;
    let work = guard.run(async |grant| {
        if TypedNode::<Tablet>::new(conn.clone(), tablet).get().await?.value.shard != *shard {
            let err = Error::new("reparent", tablet, ErrorKind::BadArguments);
            return Err(err.with_detail("it belongs to another shard"));
        }
        let mut record = TypedNode::<Shard>::new(conn.clone(), shard).get().await?;
        record.value.primary = Some(tablet.clone());
        // The servers apply this only while the lock is held. Fields of newer programs stay.
        let replicated =
            match global.multi_with(grant, Multi::new().update_json(shard, &record)).await {
                Err(err) if err.kind() != ErrorKind::NotReplicated => return Err(err),
                // The write stays even if a site lacks it, so the tablet must learn of it.
                written => written.map(drop),
            };
        let actions = Queue::new(MountedConn::new(conn.clone(), tablet), "/actions");
        actions.put_json(&Action::ReadShard).within(Duration::from_secs(30)).await?;
        replicated
    });
    work.await?
}

/// Returns the root of each configured site.
pub(crate) fn sites(conn: &MetaConn) -> Vec<ZkPath> {
    let sites = conn.cells().known().into_iter().filter(|cell| !cell.is_global());
    sites.map(|cell| Cells::path_of(&cell)).collect()
}

/// Rebuilds the serving graph of each site. Returns the errors of what it has left out.
pub(crate) async fn rebuild(conn: &MetaConn) -> Result<Vec<Error>> {
    let (shards, tablets) = tokio::try_join!(
        wildcard::read_json::<Shard>(conn, SHARDS),
        wildcard::read_json::<Tablet>(conn, TABLETS)
    )?;
    // A site that could not be read keeps its old graph. A bad record only hides itself.
    let is_unread = |failed: &&Failed| failed.error.kind() != ErrorKind::BadData;
    let unread = tablets.failed.iter().filter(is_unread);
    if let Some(global) = shards.failed.iter().find(is_unread) {
        return Err(global.error.clone());
    }
    let mut sites = sites(conn);
    sites.retain(|site| !unread.clone().any(|failed| failed.prefix.is_in(site)));

    let failed = shards.failed.iter().chain(&tablets.failed);
    let mut errors: Vec<Error> = failed.map(|failed| failed.error.clone()).collect();
    for site in sites {
        let mut graph = ServingGraph::default();
        for (path, shard) in &shards.found {
            graph.as_of.insert(path.clone(), shard.stat.mzxid);
            graph.primaries.extend(shard.value.primary.clone().map(|it| (path.clone(), it)));
        }
        for (_, tablet) in tablets.found.iter().filter(|(path, _)| path.is_in(&site)) {
            let addresses = graph.replicas.entry(tablet.value.shard.clone()).or_default();
            addresses.push(tablet.value.address.clone());
        }
        errors.extend(publish(conn, &site, &graph).await.err());
    }
    Ok(errors)
}

/// Writes `graph`, unless the site has it, or one of a later reparent.
async fn publish(conn: &MetaConn, site: &ZkPath, graph: &ServingGraph) -> Result<()> {
    zkcells::tree::ensure_path(conn, site.join("vt")?).await?;
    let written = conn.retry_change(site.join("vt/serving")?, Mode::Persistent, |node| {
        let old = node.and_then(|node| serde_json::from_slice::<ServingGraph>(&node.data).ok());
        let is_later = |(shard, zxid)| graph.as_of.get(shard).is_some_and(|ours| ours < zxid);
        let is_needed =
            old.as_ref().is_none_or(|old| old != graph && !old.as_of.iter().any(is_later));
        Ok(is_needed.then(|| serde_json::to_vec(graph)).transpose()?)
    });
    written.await.map(drop)
}
