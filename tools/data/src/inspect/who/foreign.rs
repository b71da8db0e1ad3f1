//! The fallback of `zk who`: describes a path that has no known recipe.

use crate::inspect::recipes::{is_group, member_id};
use zkcells::internal::NodeKind;
use zkcells::internal::tree::{read_batch, read_entries};
use zkcells::recipes::Owner;
use zkcells::{Children, Conn, ConnExt as _, Error, ErrorKind, Node, Read, ReadReply, ZkPath};

use super::Holder;
use crate::inspect::item::Item;

/// The child of a lock in which `zk lock --once-per` keeps the last run. It sorts after the names of Vitess's
/// contenders, which treat every child as one.
pub const LAST_RUN: &str = "once-per";

/// The findings at a path that has no known recipe.
#[derive(Debug)]
pub enum Foreign {
    /// The path itself is an ephemeral node.
    Held(Holder),
    /// Ephemeral children whose purpose is unknown, such as Kafka's brokers.
    Members(Vec<Holder>),
    /// The members of a group: one that this crate has created, or a party of Kazoo.
    Group(Vec<Holder>),
    /// There is no holder. The text says so.
    Free(String),
    /// The layout is unknown. The text describes what was seen.
    Unknown(&'static str),
}

impl Foreign {
    /// Describes `path`, which has these `children`.
    pub(crate) async fn find(
        conn: &dyn Conn,
        path: &ZkPath,
        children: Children,
    ) -> Result<Self, Error> {
        let names = &children.names[..];
        if is_group(conn, path, &children).await? {
            return ephemeral_children(conn, path, names).await.map(Foreign::Group);
        }
        if names == [LAST_RUN] {
            let text = format!("no holders and no queue; its child {LAST_RUN} has the last run");
            return Ok(Foreign::Free(text));
        }
        if let [name] = names
            && NodeKind::of_name(name) == Some(NodeKind::ShardGeneration)
        {
            return Foreign::of_shard_generation(conn, &path.child(name)).await;
        }
        if names.is_empty() {
            return Ok(Foreign::of_leaf(path, conn.get(path).await?));
        }
        if is_vacant_election(conn, path, names).await? {
            return Ok(Foreign::Free("an election without a leader or candidates".into()));
        }
        ephemeral_children(conn, path, names).await.map(Foreign::of_members)
    }

    /// Describes the `node` at `path`, which has no children.
    pub(super) fn of_leaf(path: &ZkPath, node: Node) -> Self {
        // A free queue lock stores its last holder.
        let is_blank =
            node.data.is_empty() || NodeKind::of_data(&node.data) == Some(NodeKind::LastHolder);
        if node.stat.is_ephemeral() {
            Foreign::Held(Holder::new(path.clone(), node))
        } else if is_blank {
            Foreign::Free("no holders and no queue".into())
        } else {
            Foreign::Unknown("no known lock, election or barrier; the node has data, see zk cat")
        }
    }

    /// Describes a shard lock whose record in `generation` lists no workers, or is damaged.
    async fn of_shard_generation(conn: &dyn Conn, generation: &ZkPath) -> Result<Self, Error> {
        let names = conn.children(generation).await?.names;
        let reads = names.iter().map(|name| Read::Exists(generation.child(name))).collect();
        let entries = read_entries(conn, reads).await;
        // Acks are persistent. A node whose stat is unknown may be a worker.
        if entries.iter().all(|entry| entry.as_ref().is_ok_and(|it| !it.stat.is_ephemeral())) {
            return Ok(Foreign::Free("a shard lock without workers".into()));
        }
        ephemeral_children(conn, generation, &names).await.map(Foreign::of_members)
    }

    /// Describes a directory that is no recipe, given its ephemeral children.
    pub(super) fn of_members(mut members: Vec<Holder>) -> Self {
        if members.is_empty() {
            return Foreign::Unknown(
                "no known lock, election or barrier found; some tools hold locks with persistent \
                 nodes, see zk ls",
            );
        }
        members.sort_by(|one, other| one.path.cmp(&other.path));
        Foreign::Members(members)
    }

    /// The ephemeral nodes that were found.
    pub fn nodes(&self) -> &[Holder] {
        match self {
            Foreign::Held(node) => std::slice::from_ref(node),
            Foreign::Members(nodes) | Foreign::Group(nodes) => nodes,
            Foreign::Free(_) | Foreign::Unknown(_) => &[],
        }
    }

    /// Returns an item for each ephemeral node, or one that marks the layout at `path` as unknown.
    pub fn items(&self, path: &ZkPath) -> Vec<Item> {
        let kind = match self {
            Foreign::Unknown(_) => return vec![Item::new(path).with("kind", "unknown")],
            Foreign::Members(_) | Foreign::Group(_) => "member",
            Foreign::Held(_) | Foreign::Free(_) => "node",
        };
        let item = |Holder { path, node, who }: &Holder| {
            let owner = Owner::parse(&node.data);
            Item::new(path)
                .with("kind", kind)
                .with("id", matches!(self, Foreign::Group(_)).then(|| member_id(path, &node.data)))
                .with_owner_or_data(owner.as_ref(), &node.data)
                .with("who", who.as_ref().filter(|_| owner.is_none()))
                .with_origin(&node.stat)
        };
        self.nodes().iter().map(item).collect()
    }
}

/// Whether the children `names` of `path` are only empty directories for candidates, or the record of a former leader.
async fn is_vacant_election(
    conn: &dyn Conn,
    path: &ZkPath,
    names: &[String],
) -> Result<bool, Error> {
    if !names.iter().all(|name| NodeKind::may_hold_candidates(name)) {
        return Ok(false);
    }
    let reads = names.iter().map(|name| Read::Get(path.child(name))).collect();
    Ok(read_batch(conn, reads).await?.iter().all(|reply| {
        let Ok(ReadReply::Node(node)) = reply else { return false };
        // With other data, a persistent node may be the lock of another tool.
        let has_known_data = node.data.is_empty() || Owner::parse(&node.data).is_some();
        has_known_data && node.stat.num_children == 0 && !node.stat.is_ephemeral()
    }))
}

/// Reads those children of `path` with these `names` that are ephemeral.
async fn ephemeral_children(
    conn: &dyn Conn,
    path: &ZkPath,
    names: &[String],
) -> Result<Vec<Holder>, Error> {
    let reads = names.iter().map(|name| Read::Exists(path.child(name))).collect();
    let entries = read_entries(conn, reads).await;
    check_replies(&entries)?;
    let ephemeral = entries.into_iter().flatten().filter(|entry| entry.stat.is_ephemeral());
    let paths: Vec<_> = ephemeral.map(|entry| entry.path).collect();
    let replies = read_batch(conn, paths.iter().cloned().map(Read::Get).collect()).await?;
    check_replies(&replies)?;
    let members = paths.into_iter().zip(replies).filter_map(|(path, reply)| match reply {
        Ok(ReadReply::Node(node)) if node.stat.is_ephemeral() => Some(Holder::new(path, node)),
        _ => None,
    });
    Ok(members.collect())
}

/// Fails if a read has failed, unless its node is gone or unreadable. A `WhoReport` finds unreadable nodes itself.
fn check_replies<T>(replies: &[Result<T, Error>]) -> Result<(), Error> {
    let mut errors = replies.iter().filter_map(|reply| reply.as_ref().err());
    let failure = errors.find(|err| !matches!(err.kind(), ErrorKind::NoNode | ErrorKind::NoAuth));
    failure.cloned().map_or(Ok(()), Err)
}
