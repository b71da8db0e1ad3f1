//! Handles the requests of a `MetaConn` for the virtual node `/zk`, whose children are the cells.

use crate::cells::Cells;
use crate::model::{
    Acl, Children, ErrorKind, EventKind, LeaveWatch, Node, Op, Perms, Reply, Request, Result, Stat,
    Watch, WatchSender, ZkPath,
};

/// The node `/zk` and its watches, which report the end of the session when this is dropped.
#[derive(Default)]
pub(super) struct CellList {
    /// Watches on its data, which never changes.
    data: Vec<WatchSender>,
    children: Vec<WatchSender>,
}

impl CellList {
    pub(super) fn respond(&mut self, cells: &Cells, request: &Request) -> Result<Reply> {
        let names: Vec<String> = cells.listed().iter().map(ToString::to_string).collect();
        let stat =
            Stat { num_children: names.len().try_into().unwrap_or(i32::MAX), ..Stat::default() };
        let path = &request.path;
        Ok(match &request.op {
            Op::Get(leave) => Reply::Node(
                Node { stat, ..Node::default() },
                add_watch(&mut self.data, path, *leave),
            ),
            Op::Children(leave) => Reply::Children(
                Children { names, stat },
                add_watch(&mut self.children, path, *leave),
            ),
            Op::Exists(leave) => Reply::Exists(Some(stat), add_watch(&mut self.data, path, *leave)),
            // Copies and backups take this ACL along. Without `ADMIN`, it would lock the real node that gets it.
            Op::Acl => Reply::Acl(vec![Acl::world(Perms::ALL)], stat),
            Op::Namespace => {
                let local = cells.local().ok().filter(|local| cells.listed().contains(local));
                Reply::with_cells(path, local)
            }
            op if op.is_write() => {
                let err = request.error(ErrorKind::ReadOnly);
                return Err(err.with_detail(
                    "it is a virtual node whose children are the cells; \
                     write below /zk/<cell>",
                ));
            }
            _ => {
                let err = request.error(ErrorKind::UnknownCell);
                return Err(err.with_detail("it names no cell; expected /zk/<cell>/…"));
            }
        })
    }

    /// Fires the watches on the children if other names are listed or known `after` a reload than `before`.
    pub(super) fn reloaded(&mut self, before: &Cells, after: &Cells) {
        let names = |cells: &Cells| (cells.listed(), cells.known(), cells.local().ok());
        if names(before) != names(after) {
            for sender in self.children.drain(..) {
                sender.fire(EventKind::ChildrenChanged);
            }
        }
    }
}

fn add_watch(waiting: &mut Vec<WatchSender>, path: &ZkPath, leave: LeaveWatch) -> Option<Watch> {
    if leave == LeaveWatch::No {
        return None;
    }
    let (sender, watch) = Watch::channel(path.clone());
    // Dropped watches are removed only when the list is full, so that the cost per watch is constant.
    if waiting.len() == waiting.capacity() {
        waiting.retain(|waiting| !waiting.is_withdrawn());
        waiting.reserve(waiting.len());
    }
    waiting.push(sender);
    Some(watch)
}
