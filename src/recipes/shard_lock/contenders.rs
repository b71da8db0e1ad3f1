//! Lists the workers of a `ShardLock` without joining: the holders with their ranges, and the waiters.

use super::groups::{GroupsView, ShardGroup};
use super::shard::nth_range;
use crate::conn::{Conn, ConnExt};
use crate::model::{Error, ErrorKind, IntoPath, Result, Session, Stat, ZkPath};
use crate::recipes::common::{LockMode, NodeRead, Owner, Token, read_nodes};

/// A worker that holds a range or waits for one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardContender {
    /// Its node.
    pub path: ZkPath,
    /// Its group.
    pub group: ZkPath,
    /// The number of its range, from 0; `None` while it waits.
    pub index: Option<usize>,
    /// The number of ranges in its group; `None` before they are published.
    pub of: Option<usize>,
    /// The owner in the node's data. Workers of the Node.js package `shard-lock` write none.
    pub owner: Option<Owner>,
    /// The stat of its node, with its time of creation and its session.
    pub stat: Stat,
    /// The token of its range; `None` while it waits.
    pub token: Option<Token>,
}

impl ShardContender {
    /// Whether it holds a range. Waiters wait for these workers.
    pub fn holds(&self) -> bool {
        self.index.is_some()
    }

    /// Its part of `0.0..1.0`; `None` while it waits.
    pub fn range(&self) -> Option<std::ops::Range<f64>> {
        Some(nth_range(self.index?, self.of?))
    }
}

/// Lists the workers of the shard lock at `path`: holders by range, then waiters in queue order.
///
/// # Errors
///
/// Same as `ShardLock::contenders`.
pub(crate) async fn shard_contenders(
    conn: &dyn Conn,
    path: impl IntoPath,
) -> Result<Vec<ShardContender>> {
    const OP: &str = "contenders";
    let base = path.into_path().map_err(|err| err.with_op(OP))?;
    let listing = async {
        let Some(view) = GroupsView::of(conn, &base, None).await? else { return Ok(Vec::new()) };
        let session = conn.session(&base).await?;
        let mut contenders = Vec::new();
        for group in &view.groups {
            contenders.extend(group_contenders(conn, group, &session).await?);
        }
        // The sort is stable, so waiters keep the order of groups and names.
        contenders.sort_by_cached_key(|one| {
            (one.index.is_none(), one.group.name().to_owned(), one.index)
        });
        Ok(contenders)
    };
    listing.await.map_err(|err: Error| err.with_op(OP))
}

async fn group_contenders(
    conn: &dyn Conn,
    group: &ShardGroup,
    session: &Session,
) -> Result<Vec<ShardContender>> {
    let members = &group.nodes.members;
    let paths: Vec<ZkPath> = members.iter().map(|(name, _)| group.path.child(name)).collect();
    let found = read_nodes(conn, &paths).await?;
    let mut contenders = Vec::new();
    for (((_, number), path), found) in members.iter().zip(paths).zip(found) {
        let listed = group.members.as_deref().unwrap_or_default();
        let index = listed.iter().position(|other| other == number);
        if index.is_some() && found == NodeRead::Hidden {
            return Err(Error::new("", &path, ErrorKind::NoAuth)
                .with_detail("this node holds a range, but this session may not read it"));
        }
        let Some((data, stat)) = found.into_parts() else { continue };
        contenders.push(ShardContender {
            path,
            group: group.path.clone(),
            index,
            of: index.map(|_| listed.len()),
            owner: Owner::parse(&data),
            stat,
            token: index.map(|_| Token::of(session, LockMode::Exclusive, group.stat.mzxid)),
        });
    }
    Ok(contenders)
}
