//! Lists the items of a queue with their states, for operators.

use std::collections::HashSet;
use std::time::SystemTime;

use super::layout::{Dirs, SetAsideReason, attempts};
use crate::conn::{Conn, ConnExt};
use crate::model::{
    Error, ErrorKind, Read, ReadReply, Result, Stat, ZkPath, if_exists, wall_clock,
};
use crate::tree::read::read_batch;

/// An item as [`Queue::list`](super::Queue::list) shows it. Its data is at `path`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueItem {
    /// The name of its node.
    pub name: String,
    /// Its node.
    pub path: ZkPath,
    /// Lower numbers are taken first. `None` for an item of Curator's that has no priority.
    pub priority: Option<i64>,
    /// Whether it can be taken.
    pub state: ItemState,
    /// The node of its claim. If the worker uses this crate, the data is an [`Owner`](crate::recipes::Owner).
    pub claim: Option<ZkPath>,
    /// How often it has been claimed. `None` if it is set aside, or the layout is not native.
    pub attempts: Option<u32>,
    /// Why it was set aside. `None` in other states, or if a release before 0.3.0 has set it aside.
    pub reason: Option<SetAsideReason>,
    /// The stat of its node. For an item that is set aside, `ctime` shows when that happened.
    pub stat: Stat,
}

/// The state of a [`QueueItem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ItemState {
    /// It waits for a worker.
    Ready,
    /// It cannot be taken before this time.
    Delayed(SystemTime),
    /// A worker has it.
    Claimed,
    /// No worker will take it: it has used up its attempts, could not be decoded, or a worker has set it aside.
    SetAside,
}

pub(super) async fn list(conn: &dyn Conn, dirs: &Dirs) -> Result<Vec<QueueItem>> {
    let names = async |dir: &ZkPath| {
        Ok::<_, Error>(if_exists(conn.children(dir).await)?.unwrap_or_default().names)
    };
    dirs.check(&names(&dirs.root).await?)?;
    let lanes = if dirs.is_native() {
        dirs.lanes(&names(&dirs.items).await?)
    } else {
        vec![dirs.items.clone()]
    };
    let mut paths = Vec::new();
    for lane in lanes {
        let items = dirs.items(&lane, names(&lane).await?);
        paths.extend(items.iter().map(|name| lane.child(&name.0)));
    }
    let waiting = paths.len();
    paths.extend(names(&dirs.failed).await?.iter().map(|name| dirs.failed.child(name)));
    let claims: HashSet<String> = names(&dirs.claims).await?.into_iter().collect();
    let stats = read_batch(conn, paths.iter().cloned().map(Read::Exists).collect()).await?;
    let mut items = Vec::with_capacity(paths.len());
    let now = wall_clock();
    for (index, (path, stat)) in paths.into_iter().zip(stats).enumerate() {
        let stat = match stat {
            Ok(ReadReply::Exists(Some(stat))) => stat,
            Err(err) if err.kind() != ErrorKind::NoNode => return Err(err),
            _ => continue,
        };
        let name = path.name().to_owned();
        let state = match dirs.due(&name) {
            _ if index >= waiting => ItemState::SetAside,
            _ if claims.contains(&name) => ItemState::Claimed,
            Some(due) if due > now => ItemState::Delayed(SystemTime::UNIX_EPOCH + due),
            _ => ItemState::Ready,
        };
        items.push(QueueItem {
            priority: dirs.priority(&name),
            claim: (state == ItemState::Claimed).then(|| dirs.claims.child(&name)),
            attempts: (dirs.is_native() && index < waiting).then(|| attempts(&name, &stat)),
            reason: SetAsideReason::of(&name).filter(|_| state == ItemState::SetAside),
            name,
            path,
            state,
            stat,
        });
    }
    Ok(items)
}
