//! The layouts of a `Semaphore`: how to recognize them.

use crate::conn::{Conn, ConnExt, Pending};
use crate::model::{Error, ErrorKind, Node, Read, ReadReply, Result, ZkPath};
use crate::recipes::common::NodeKind::{self, SemaphoreChild};
use crate::recipes::common::layouts::permits::LimitRecord;
use crate::recipes::common::layouts::unknown::unknown_contenders;
use crate::recipes::common::watched_read::{self, Hint};
use crate::recipes::common::{
    GrantRecord, Json, KnownName, Layout, WaitLimit, directory, topo_paths,
};

/// The layouts that a semaphore can have.
const LAYOUTS: [Layout; 3] = [Layout::Native, Layout::Curator, Layout::Kazoo];

/// What a layout means for a semaphore.
impl Layout {
    /// The limit, if `data` stores one in the format of this layout.
    pub(crate) fn stored_limit(self, data: &[u8]) -> Option<u32> {
        match self {
            Layout::Native => LimitRecord::parse(data).map(|record| record.permits),
            Layout::Kazoo => zkcells_text::decode(data).ok()?.trim().parse().ok(),
            _ => None,
        }
    }

    /// The layout in whose format `data` stores a limit.
    pub(crate) fn of_limit(data: &[u8]) -> Option<Self> {
        LAYOUTS.into_iter().find(|layout| layout.stored_limit(data).is_some())
    }

    /// Explains why this layout cannot be used in the directory that was `found` at `path`.
    pub(crate) fn conflict(self, path: &ZkPath, found: &Directory) -> Option<String> {
        if let Some(why) = topo_paths::semaphore_refusal(path, &found.names) {
            return Some(why);
        }
        // The child `locks` of the default layout would be taken for Curator's.
        let is_native = self != Layout::Native && LimitRecord::parse(&found.node.data).is_some();
        let Some(child) = SemaphoreChild.find_conflict(self, &found.names).filter(|_| !is_native)
        else {
            return self.data_conflict(&found.node.data);
        };
        // The stored limit shows that this layout is the right one.
        if child.kind == SemaphoreChild && self.stored_limit(&found.node.data).is_some() {
            return Some(format!("{child}; delete that child if it is not in use"));
        }
        // Curator's directories stay if their creator has exited first.
        let may_be_leftover = child.kind == SemaphoreChild && child.layout == Some(Layout::Curator);
        let unused =
            if may_be_leftover { ", or delete that child if it is not in use" } else { "" };
        Some(child.refusal(SemaphoreChild) + unused)
    }

    /// Explains why this layout cannot be used in a directory with this `data`.
    pub(crate) fn data_conflict(self, data: &[u8]) -> Option<String> {
        match Self::of_limit(data) {
            Some(Self::Kazoo) if self == Self::Native => Some(String::from(
                "its data is a number, as in the kazoo layout; set it to {\"permits\":N}, or join Kazoo's \
                 clients by choosing that layout",
            )),
            Some(layout) => (layout != self).then(|| layout.refusal()),
            None if data.starts_with(b"{") && GrantRecord::from_json(data).is_some() => {
                Some("it is a queue lock; choose another path".into())
            }
            None if data == directory::GROUP_MARKER.as_bytes() => {
                Some("it is a group; choose another path".into())
            }
            None if data.is_empty() || self == Layout::Curator => None,
            None => {
                let limit = if self == Self::Native {
                    r#"{"permits":N} or {"permits":N,"override":true}, in at most 40 bytes"#
                } else {
                    "a number"
                };
                Some(format!("its data is not a limit; set it to {limit}, or choose another path"))
            }
        }
    }

    /// The message for a client that finds this layout instead of its own.
    pub(crate) fn refusal(self) -> String {
        let which = if self == Layout::Native { "the default" } else { "that" };
        format!("it has the {self} layout of a semaphore; choose {which} layout, or another path")
    }
}

/// The children and the data of a semaphore's path. The children are always read first.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) names: Vec<String>,
    pub(crate) node: Node,
}

impl Directory {
    /// Reads `dir`, in one request if the servers have multi-read. It is queued before this returns.
    pub(crate) fn read(conn: &dyn Conn, dir: &ZkPath) -> Pending<Directory> {
        let replies = conn.read_many(Directory::reads(dir)).start();
        let dir = dir.clone();
        replies.and_then(move |replies| Directory::from_replies(&dir, replies.into_iter()))
    }

    pub(crate) fn reads(dir: &ZkPath) -> [Read; 2] {
        [Read::Children(dir.clone()), Read::Get(dir.clone())]
    }

    /// Parses the `replies` to [`reads`](Self::reads).
    pub(crate) fn from_replies(
        dir: &ZkPath,
        mut replies: impl Iterator<Item = Result<ReadReply>>,
    ) -> Result<Self> {
        match (replies.next().transpose()?, replies.next().transpose()?) {
            (Some(ReadReply::Children(names)), Some(ReadReply::Node(node))) => {
                Ok(Directory { names, node })
            }
            _ => Err(Error::new("read_many", dir, ErrorKind::Unexpected)),
        }
    }

    /// Reads `dir`, and watches its children and its data.
    pub(crate) async fn watch(conn: &dyn Conn, dir: &ZkPath) -> Result<(Self, Vec<Hint>)> {
        let children = watched_read::children(conn, dir.clone());
        let data = watched_read::get(conn, dir.clone());
        let (children, on_children) = children.await?;
        let (node, on_data) = data.await?;
        Ok((Directory { names: children.names, node }, vec![on_children, on_data]))
    }
}

/// Fails if `found` has a contender in `Layout::VitessTopo`. Its name is a bare number, so only its stat identifies it.
pub(super) async fn refuse_topo_lock(
    conn: &dyn Conn,
    wait: &WaitLimit,
    found: &Directory,
) -> Result<()> {
    let is_number = |name: &&String| NodeKind::of_name(name) == Some(NodeKind::BareNumber);
    let numbers: Vec<String> = found.names.iter().filter(is_number).cloned().collect();
    let contenders = unknown_contenders(conn, &wait.path, &numbers).await?;
    let Some(child) = contenders.first().and_then(|one| KnownName::parse(one.path.name())) else {
        return Ok(());
    };
    Err(wait.error(ErrorKind::BadArguments).with_detail(child.refusal(SemaphoreChild)))
}

/// The directory of Kazoo's mutex, if it exists. On a path that already existed, Kazoo leaves nothing else.
pub(super) async fn kazoo_mutex(conn: &dyn Conn, wait: &WaitLimit) -> Result<Option<ZkPath>> {
    let Some(mutex) = Layout::Kazoo.mutex_dir(&wait.path) else { return Ok(None) };
    match conn.exists(&mutex).await {
        Err(err) if matches!(err.kind(), ErrorKind::NoAuth | ErrorKind::UnknownCell) => Ok(None),
        found => Ok(found?.map(|_| mutex)),
    }
}
