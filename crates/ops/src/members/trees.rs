//! Compares the trees of the members, node by node, while clients write.
//!
//! Two scans of a busy tree always differ. A difference counts only if one member shows the same node before and
//! after the other member has caught up, and has shown another.

use futures::TryStreamExt as _;
use futures::stream::StreamExt as _;
use zkcells::internal::if_exists;
use zkcells::internal::tree::{Aspects, Entry, Subtree, pairs};
use zkcells::{Bytes, Conn, ConnExt as _, Error, ErrorKind, Stat, ZkPath};

use super::observed::TreeComparison;
use super::pace::Pace;
use super::roster::Roster;
use super::survey::Surveyed;
use crate::model::{CheckOptions, MemberStatus, Role, Target};

/// How often a difference must show. A node that was created and deleted meanwhile looks unchanged.
const CONFIRMATIONS: usize = 5;

/// What is compared of a node. The counters of its children are not: members may differ there without harm.
type Content = Option<(Bytes, [i64; 3], i32)>;

fn content(data: Bytes, stat: &Stat) -> Content {
    Some((data, [stat.czxid, stat.mzxid, stat.ephemeral_owner], stat.version))
}

/// The result of a comparison.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal,
    /// All readable nodes are equal, but this subtree could not be read.
    Partial(String),
    /// The first node that differs, and how it differs on the second member.
    Differs(ZkPath, &'static str),
}

impl Surveyed {
    /// Groups the members that commit by their trees.
    pub(crate) async fn compare_trees(
        &self,
        target: &Target,
        options: &CheckOptions,
        pace: &mut Pace<'_>,
    ) -> TreeComparison {
        let roster = Roster::of(&self.survey);
        let committing = roster.rows.iter().filter(|row| row.commits());
        let mut members: Vec<_> =
            committing.filter_map(|row| Some((row.status.id?, row.seen?.0, &row.status))).collect();
        // The first member of a group is read once for each other one, so that should not be the leader.
        members.sort_by_key(|(.., status)| status.role == Some(Role::Leader));
        let mut result = TreeComparison::default();
        // The first member of each group.
        let mut firsts: Vec<(usize, &MemberStatus)> = Vec::new();
        'members: for (id, index, status) in members {
            for ((first, first_status), group) in firsts.iter().zip(&mut result.groups) {
                match self.compare_two([*first, index], target, options, pace).await {
                    Ok(Comparison::Differs(path, how)) => {
                        let difference =
                            format!("the node {path} {how} on {status}, unlike on {first_status}");
                        result.difference.get_or_insert(difference);
                        continue;
                    }
                    Ok(Comparison::Equal) => group.push(id),
                    Ok(Comparison::Partial(path)) => {
                        group.push(id);
                        result.gap =
                            Some(format!("{path}: permission denied; add credentials with --auth"));
                    }
                    Err(err) => result.gap = Some(format!("{status} could not be compared: {err}")),
                }
                continue 'members;
            }
            firsts.push((index, status));
            result.groups.push(vec![id]);
        }
        result
    }

    async fn compare_two(
        &self,
        [one, other]: [usize; 2],
        target: &Target,
        options: &CheckOptions,
        pace: &mut Pace<'_>,
    ) -> Result<Comparison, Error> {
        let (one, _) = self.connect(one, target, options)?;
        let (other, _) = match self.connect(other, target, options) {
            Ok(connected) => connected,
            // A session that cannot be closed expires.
            Err(err) => return one.close().await.and(Err(err)),
        };
        let comparison = compare(&*one, &*other, pace).await;
        // A session that cannot be closed expires.
        let _ = tokio::join!(one.close(), other.close());
        comparison
    }
}

pub(crate) async fn compare(
    one: &dyn Conn,
    other: &dyn Conn,
    pace: &mut Pace<'_>,
) -> Result<Comparison, Error> {
    let trees = [Subtree::at(one, "/")?, Subtree::at(other, "/")?];
    let mut aspects = Aspects::default();
    aspects.acl = false;
    let mut nodes = pairs(&trees[0], &trees[1], aspects).into_stream();
    let mut result = Comparison::Equal;
    while let Some(pair) = nodes.next().await {
        pace.count().await;
        let pair = match pair {
            Ok(pair) => pair,
            Err(err) if err.kind() == ErrorKind::NoAuth => {
                result = Comparison::Partial(err.path().into());
                continue;
            }
            Err(err) => return Err(err),
        };
        let of = |entry: Option<Entry>| entry.and_then(|it| content(it.data, &it.stat));
        if of(pair.source) != of(pair.target)
            && let Some(how) = confirm(one, other, &pair.path).await?
        {
            return Ok(Comparison::Differs(pair.path, how));
        }
    }
    Ok(result)
}

/// Returns how `path` differs on `other`; `None` if the members agree, or if the node keeps changing.
async fn confirm(
    one: &dyn Conn,
    other: &dyn Conn,
    path: &ZkPath,
) -> Result<Option<&'static str>, Error> {
    let expected = read(one, path).await?;
    let mut found = read(other, path).await?;
    for _ in 0..CONFIRMATIONS {
        if found == expected {
            return Ok(None);
        }
        other.sync("/").await?;
        found = read(other, path).await?;
        one.sync("/").await?;
        if read(one, path).await? != expected {
            return Ok(None);
        }
    }
    Ok(match (expected, found) {
        (Some(_), None) => Some("is missing"),
        (None, Some(_)) => Some("exists"),
        (Some(one), Some(other)) if one.0 != other.0 => Some("has other data"),
        (one, other) => (one != other).then_some("has another version or owner"),
    })
}

async fn read(conn: &dyn Conn, path: &ZkPath) -> Result<Content, Error> {
    Ok(if_exists(conn.get(path).await)?.and_then(|node| content(node.data, &node.stat)))
}
