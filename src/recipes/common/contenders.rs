//! Lists the holders and waiters of a lock, including clients of Vitess, Curator, Kazoo and zksync.

use bytes::Bytes;

use super::layouts::layout::Layout;
use super::layouts::node_names::{ContenderName, LockMode};
use super::layouts::unknown::unknown_contenders;
use super::owner::Owner;
use super::read_nodes::{NodeRead, read_nodes};
use super::sequence_reset::is_ordered;
use super::token::Token;
use crate::conn::{Conn, ConnExt};
use crate::model::{Error, ErrorKind, IntoPath, Result, Stat, ZkPath, if_exists};

/// A holder of a lock, or a waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contender {
    /// Its node.
    pub path: ZkPath,
    /// The library whose node names it uses; `None` for an unknown name.
    pub layout: Option<Layout>,
    /// Whether it wants the lock exclusively or shared.
    pub mode: LockMode,
    /// Whether it holds the lock, according to the list.
    pub holds: bool,
    /// The host and process of the contender, parsed from `data`. Vitess and this crate write them.
    pub owner: Option<Owner>,
    /// The data of its node. Curator writes an address, Kazoo an identifier.
    pub data: Bytes,
    /// The stat of its node, with its time of creation and its session.
    pub stat: Stat,
    /// Its fencing token, which applies once it holds the lock.
    pub token: Token,
}

/// Lists the holders and waiters of the lock at `path`, in queue order.
///
/// Recognizes the [`Layout`] of every lock, including read-write locks. An ephemeral child with another name that ends
/// in ten digits is an exclusive contender, in the order of its creation. Other children are ignored.
///
/// # Errors
///
/// The errors of `children`, except `NoNode`: a missing path has no contenders. A contender whose data may not
/// be read has no owner. If its stat is unreadable too, a waiter is left out, and a holder fails the call with
/// `NoAuth`.
pub(crate) async fn contenders(conn: &dyn Conn, path: impl IntoPath) -> Result<Vec<Contender>> {
    const OP: &str = "contenders";
    let dir = path.into_path().map_err(|err| err.with_op(OP))?;
    let listed = if_exists(conn.children(&dir).await).map_err(|err| err.with_op(OP))?;
    let names = listed.map(|children| children.names).unwrap_or_default();
    contenders_among(conn, &dir, &names).await.map_err(|err| err.with_op(OP))
}

/// Returns the contenders among the children `names` of `dir`.
async fn contenders_among(
    conn: &dyn Conn,
    dir: &ZkPath,
    names: &[String],
) -> Result<Vec<Contender>> {
    let unknown = unknown_contenders(conn, dir, names).await?;
    let known = names.iter().filter(|name| ContenderName::parse(name).is_some());
    let mut paths: Vec<ZkPath> = known.map(|name| dir.child(name)).collect();
    let known_count = paths.len();
    paths.extend(unknown.iter().map(|one| one.path.clone()));
    if paths.is_empty() {
        return Ok(Vec::new());
    }
    let session = conn.session(dir).await?;
    let found = read_nodes(conn, &paths).await?;
    let mut queue: Vec<(ZkPath, NodeRead)> = paths.into_iter().zip(found).collect();
    let unplaced = queue.split_off(known_count);
    let czxid = |found: &NodeRead| match found {
        NodeRead::Node(_, stat) => Some(stat.czxid),
        NodeRead::Hidden | NodeRead::Gone => None,
    };
    // Other libraries keep using a directory after its last number. Those nodes are the newest.
    queue.sort_by_key(|(path, found)| match ContenderName::parse(path.name()) {
        Some(parsed) if is_ordered(parsed.sequence) => (parsed.sequence, 0),
        _ => (i32::MAX, czxid(found).unwrap_or(0)),
    });
    // A downgraded holder has a new node, but keeps its position.
    let granted = |found: &NodeRead| match found {
        NodeRead::Node(data, stat) => Some(grant_zxid(Owner::parse(data).as_ref(), stat)),
        NodeRead::Hidden | NodeRead::Gone => None,
    };
    // The digits of an unknown name need not be a sequence number, so such a contender is inserted by its age.
    for (contender, node) in unknown.iter().zip(unplaced) {
        let later =
            queue.iter().position(|(path, it)| contender.is_before(path.name(), granted(it)));
        queue.insert(later.unwrap_or(queue.len()), node);
    }
    let mut contenders = Vec::with_capacity(queue.len());
    let mut any_ahead = false;
    let mut writer_ahead = false;
    let mut default_ahead = false;
    for (path, found) in queue {
        let parsed = ContenderName::of_contender(path.name());
        let layout = parsed.map(|parsed| parsed.names);
        let mode = parsed.map_or(LockMode::Exclusive, |parsed| parsed.mode);
        if found == NodeRead::Gone {
            continue;
        }
        let holds = match mode {
            LockMode::Exclusive => !any_ahead,
            // The readers of other libraries store no owner. They wait for every default name.
            LockMode::Shared => {
                !writer_ahead
                    && (!default_ahead || layout == Some(Layout::Native) || may_have_owner(&found))
            }
        };
        // Without its holder, the list would show a free lock.
        if holds && found == NodeRead::Hidden {
            return Err(Error::new("", &path, ErrorKind::NoAuth)
                .with_detail("this node holds the lock, but this session may not read it"));
        }
        any_ahead = true;
        writer_ahead |= mode == LockMode::Exclusive;
        default_ahead |= layout == Some(Layout::Native);
        let Some((data, stat)) = found.into_parts() else { continue };
        let owner = Owner::parse(&data);
        contenders.push(Contender {
            path,
            layout,
            mode,
            holds,
            token: Token::of(&session, mode, grant_zxid(owner.as_ref(), &stat)),
            owner,
            data,
            stat,
        });
    }
    Ok(contenders)
}

fn may_have_owner(found: &NodeRead) -> bool {
    !matches!(found, NodeRead::Node(data, _) if Owner::parse(data).is_none())
}

/// Returns the zxid for the fencing token: normally the node's czxid.
///
/// A write lock that was downgraded to a read lock keeps its older zxid, stored in `Owner::granted`.
fn grant_zxid(owner: Option<&Owner>, stat: &Stat) -> i64 {
    match owner {
        Some(owner) if owner.granted > 0 => owner.granted.min(stat.czxid),
        _ => stat.czxid,
    }
}
