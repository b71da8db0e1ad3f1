//! Compares the trees of the members, node by node, while clients write.
//!
//! Two scans of a busy tree always differ. So a node that differs is read from both members in turn, each time after a
//! `sync`. If the members have the same tree, those reads show one history of the node.

use futures::TryStreamExt as _;
use futures::stream::StreamExt as _;
use zkcells::tree::{Aspects, Entry};
use zkcells::{Bytes, Conn, ConnExt as _, Error, ErrorKind, Stat, ZkPath};
use zkcells_data::sources::{Subtree, pairs};

use super::observed::TreeComparison;
use super::pace::Pace;
use super::roster::Roster;
use super::survey::Surveyed;
use crate::model::{CheckOptions, MemberStatus, Role, Target};

/// How often a difference must show.
const CONFIRMATIONS: usize = 3;
/// How often a node is read before it is left unchecked.
const MAX_READS: usize = 16;
/// How many reads come without a `sync`. Most nodes have settled since the scan, and equal reads need none.
const UNSYNCED_READS: usize = 2;

/// What is compared of a node. The counters of its children are not: members may differ there without harm.
#[derive(PartialEq)]
struct Content {
    aversion: i32,
    data: Bytes,
    czxid: i64,
    ephemeral_owner: i64,
    mzxid: i64,
    version: i32,
}

impl Content {
    fn new(data: Bytes, stat: &Stat) -> Self {
        let Stat { aversion, czxid, ephemeral_owner, mzxid, version, .. } = *stat;
        Content { aversion, data, czxid, ephemeral_owner, mzxid, version }
    }

    /// Whether both come from the same `create`. No later write changes these fields.
    fn is_same_node(&self, other: &Content) -> bool {
        self.czxid == other.czxid && self.ephemeral_owner == other.ephemeral_owner
    }

    /// Whether this is a version of the same node that was written after `before`, and before `after`.
    fn is_between(&self, before: &Content, after: &Content) -> bool {
        let has_data_between = before.mzxid < self.mzxid && self.mzxid < after.mzxid;
        self.is_same_node(after)
            && (before.aversion..=after.aversion).contains(&self.aversion)
            && (has_data_between || self.has_same_write(before) || self.has_same_write(after))
    }

    /// Whether both have the result of the same write of data.
    fn has_same_write(&self, other: &Content) -> bool {
        (self.mzxid, self.version, &self.data) == (other.mzxid, other.version, &other.data)
    }
}

/// A member whose tree is compared.
struct ComparedMember<'a> {
    id: u64,
    survey_index: usize,
    status: &'a MemberStatus,
}

/// Members with the same tree.
struct TreeGroup<'a> {
    /// The member with which further members are compared.
    first: ComparedMember<'a>,
    ids: Vec<u64>,
}

/// The result of a comparison.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal,
    /// No node differs, but some were not compared, for this reason.
    Partial(String),
    /// No node differs, but this client may not read this one, and possibly others.
    Unreadable(String),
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
        let members = committing.filter_map(|row| {
            let status = &row.status;
            Some(ComparedMember { id: status.id?, survey_index: row.survey_index()?, status })
        });
        let mut members: Vec<_> = members.collect();
        // The first member of a group is read once for each other one, so that should not be the leader.
        members.sort_by_key(|member| member.status.role == Some(Role::Leader));
        let mut result = TreeComparison::default();
        let mut groups: Vec<TreeGroup<'_>> = Vec::new();
        'members: for member in members {
            let ComparedMember { id, status, .. } = member;
            for group in &mut groups {
                let first_status = group.first.status;
                match self.compare_two(&group.first, &member, target, options, pace).await {
                    Ok(Comparison::Differs(path, how)) => {
                        let difference =
                            format!("the node {path} {how} on {status}, unlike on {first_status}");
                        result.difference.get_or_insert(difference);
                        continue;
                    }
                    Ok(Comparison::Equal) => group.ids.push(id),
                    Ok(Comparison::Partial(why)) => {
                        group.ids.push(id);
                        result.why_unchecked.get_or_insert(why);
                    }
                    Ok(Comparison::Unreadable(path)) => {
                        group.ids.push(id);
                        let why = format!("{path}: permission denied; add credentials with --auth");
                        result.why_unchecked.get_or_insert(why);
                        result.unreadable = Some(path);
                    }
                    Err(err) => {
                        result.why_unchecked =
                            Some(format!("{status} could not be compared: {err}"))
                    }
                }
                continue 'members;
            }
            groups.push(TreeGroup { first: member, ids: vec![id] });
        }
        result.groups = groups.into_iter().map(|group| group.ids).collect();
        result
    }

    async fn compare_two(
        &self,
        one: &ComparedMember<'_>,
        other: &ComparedMember<'_>,
        target: &Target,
        options: &CheckOptions,
        pace: &mut Pace<'_>,
    ) -> Result<Comparison, Error> {
        let (one, _) = self.connect(one.survey_index, target, options)?;
        let (other, _) = match self.connect(other.survey_index, target, options) {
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

/// Scans both trees, and stops at the first difference that further reads confirm.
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
                result = Comparison::Unreadable(err.path().into());
                continue;
            }
            Err(err) => return Err(err),
        };
        let of = |entry: Option<Entry>| entry.map(|it| Content::new(it.data, &it.stat));
        if of(pair.source) != of(pair.target) {
            match compare_node(one, other, &pair.path).await? {
                differs @ Comparison::Differs(..) => return Ok(differs),
                // Unreadable nodes can close a gate, so a later result must not hide them.
                other if result == Comparison::Equal => result = other,
                _ => {}
            }
        }
    }
    Ok(result)
}

/// Compares the node `path`, which clients may keep writing.
async fn compare_node(
    one: &dyn Conn,
    other: &dyn Conn,
    path: &ZkPath,
) -> Result<Comparison, Error> {
    let mut reads: Vec<Option<Content>> = Vec::new();
    let mut differences = 0;
    for turn in 0..MAX_READS {
        let reads_one = turn % 2 == 0;
        let conn = if reads_one { one } else { other };
        if turn >= UNSYNCED_READS {
            conn.sync("/").await?;
        }
        reads.push(read(conn, path).await?);
        if matches!(&reads[..], [.., previous, last] if previous == last) {
            return Ok(Comparison::Equal);
        }
        // The previous read is judged next. Unless it followed a `sync`, its member may just have lagged.
        if turn <= UNSYNCED_READS {
            continue;
        }
        // `before` and `after` are from this member. If it has had the node throughout, the other member must have
        // shown a version between the two.
        let [.., Some(before), between, Some(after)] = &reads[..] else { continue };
        if !before.is_same_node(after) {
            continue;
        }
        // The text always describes `other`, whichever member lacks the node.
        let how = match between {
            None if reads_one => "is missing",
            None => "exists",
            // A write replaces the data and the version, so no older difference is left.
            Some(it) if it.is_between(before, after) => return Ok(Comparison::Equal),
            Some(it) if it.data != after.data => "has other data",
            Some(it) if it.aversion != after.aversion => "has another version of its ACL",
            Some(_) => "has another version or owner",
        };
        differences += 1;
        if differences == CONFIRMATIONS {
            return Ok(Comparison::Differs(path.clone(), how));
        }
    }
    Ok(Comparison::Partial(format!("{path} is deleted and created too often to be compared")))
}

async fn read(conn: &dyn Conn, path: &ZkPath) -> Result<Option<Content>, Error> {
    Ok(conn.get_opt(path).await?.map(|node| Content::new(node.data, &node.stat)))
}
