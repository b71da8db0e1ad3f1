//! The fallback of `zk who`: guesses how another system uses a path that has no known recipe.

use super::{Holder, systems};
use crate::conn::{Conn, ConnExt as _};
use crate::error::Error;
use crate::item::Item;
use crate::path::ZkPath;
use crate::recipes::{GrantRecord, Json as _, Owner};
use crate::request::{Read, ReadReply};

/// The node in which HDFS and YARN keep their last leader.
const LAST_LEADER: &str = "ActiveBreadCrumb";

/// The findings at a path that has no known recipe.
#[derive(Debug)]
pub(crate) enum Foreign {
    /// Ephemeral nodes, such as those of leaders.
    Held(Vec<Holder>),
    /// A guess in words.
    #[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the command prints it"))]
    Guess(String),
}

impl Foreign {
    pub(crate) async fn find(conn: &dyn Conn, path: &ZkPath) -> Result<Self, Error> {
        let names = conn.children(path).await?.names;
        let nothing = "no holders and no waiters";
        if names.is_empty() {
            // A free lock with a delay stores its last holder, and is not a barrier.
            return Ok(match conn.get(path).await {
                Ok(node) if node.stat.is_ephemeral() => {
                    Foreign::Held(vec![Holder::new(path.clone(), node)])
                }
                Ok(node)
                    if !node.data.is_empty() && GrantRecord::from_json(&node.data).is_none() =>
                {
                    Foreign::Guess(
                        "no holders; if this is a barrier of another library, it is closed".into(),
                    )
                }
                _ => Foreign::Guess(nothing.into()),
            });
        }
        let leaders = systems::leaders(conn, path, &names).await?;
        if !leaders.is_empty() {
            return Ok(Foreign::Held(leaders));
        }
        if names.iter().any(|name| name == LAST_LEADER) {
            let path = path.child(LAST_LEADER);
            let last = systems::describe(&path, &conn.get(&path).await?.data);
            return Ok(Foreign::Guess(format!("no leader; the last one was {last}")));
        }
        let found = conn.read_many(names.iter().map(|name| Read::Exists(path.child(name)))).await;
        let is_member = |one: &Result<ReadReply, Error>| match one {
            Ok(ReadReply::Exists(Some(stat))) => stat.is_ephemeral(),
            _ => false,
        };
        let members = found.unwrap_or_default().iter().filter(|one| is_member(one)).count();
        Ok(Foreign::Guess(match members {
            0 => nothing.into(),
            _ => format!(
                "no known holders; perhaps a double barrier of another library, {members} waiting"
            ),
        }))
    }

    /// Returns an item for each holder, and none for a guess.
    pub(crate) fn items(&self) -> Vec<Item> {
        let Foreign::Held(holders) = self else { return Vec::new() };
        let item = |Holder { path, node, who }: &Holder| {
            let owner = Owner::parse(&node.data);
            Item::new(path)
                .with("kind", "node")
                .with_owner_or_data(owner.as_ref(), &node.data)
                .with("who", who.as_ref().filter(|_| owner.is_none()))
                .with_origin(&node.stat)
        };
        holders.iter().map(item).collect()
    }
}
