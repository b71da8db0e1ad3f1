//! Finds the first node in which two members differ, while clients write.
//!
//! Two scans of a busy tree always differ. A difference counts only if one member shows the same node before and
//! after the other member has caught up, and has shown another.

use futures::TryStreamExt as _;
use futures::stream::StreamExt as _;
use zkcells::tree::{Aspects, Entry, Subtree};
use zkcells::unstable::if_exists;
use zkcells::unstable::tree::pairs;
use zkcells::{Bytes, Conn, ConnExt as _, Error, ErrorKind, Stat, ZkPath};

use super::pace::Pace;

/// How often a difference must show. A node that was created and deleted meanwhile looks unchanged.
const CONFIRMATIONS: usize = 5;

/// What is compared of a node. The counters of its children are not: members may differ there without harm.
type Content = Option<(Bytes, [i64; 3], i32)>;

fn content(data: Bytes, stat: &Stat) -> Content {
    Some((data, [stat.czxid, stat.mzxid, stat.ephemeral_owner], stat.version))
}

/// The result of a comparison.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    /// All readable nodes are equal, but this subtree could not be read.
    Partial(String),
    /// The first node that differs, and how it differs on the second member.
    Differs(ZkPath, &'static str),
}

pub(super) async fn compare(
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
        (None, Some(_)) => Some("exists only"),
        (Some(one), Some(other)) if one.0 != other.0 => Some("has other data"),
        (one, other) => (one != other).then_some("has another version or owner"),
    })
}

async fn read(conn: &dyn Conn, path: &ZkPath) -> Result<Content, Error> {
    Ok(if_exists(conn.get(path).await)?.and_then(|node| content(node.data, &node.stat)))
}
