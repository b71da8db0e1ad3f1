//! Replaces the path prefix of a request, and restores the caller's prefix in the reply or error.
//!
//! Chroots and `MountedConn` use this, and `MetaConn` to map `/zk/<cell>` to the path on the servers.

use super::Pending;
use crate::model::{Error, ErrorKind, MultiReply, Rebase, Reply, Request, ZkPath};

impl Rebase {
    /// Sends `request` to `inner` with its paths mapped, and maps the paths of the reply back.
    pub fn call(
        &self,
        request: Request,
        inner: impl FnOnce(Request) -> Pending<Reply>,
    ) -> Pending<Reply> {
        let caller_path = request.path.clone();
        let op = request.op.name();
        let moved = match request.rebased(self) {
            Ok(moved) => moved,
            Err(path) => return Pending::ready(Err(Error::new(op, &path, ErrorKind::BadPath))),
        };
        let back = self.inverse();
        let back_err = back.clone();
        inner(moved)
            .and_then(move |reply| Ok(rebase_reply(reply, &caller_path, &back)))
            .map_err(move |err| rebase_error(err, &back_err))
    }
}

/// Maps the paths of `reply` with `back`. `caller_path` is the path of the request, as the caller wrote it.
pub(crate) fn rebase_reply(reply: Reply, caller_path: &ZkPath, back: &Rebase) -> Reply {
    let map_back = |path: ZkPath| back.apply(&path).unwrap_or(path);
    let at = |watch: Option<crate::model::Watch>| watch.map(|watch| watch.at(caller_path.clone()));
    match reply {
        Reply::Node(node, watch) => Reply::Node(node, at(watch)),
        Reply::Children(children, watch) => Reply::Children(children, at(watch)),
        Reply::Exists(stat, watch) => Reply::Exists(stat, at(watch)),
        Reply::Tree(tree) => Reply::Tree(tree.rebased(caller_path.clone(), back.clone())),
        Reply::Lease(lease) => Reply::Lease(lease.at(caller_path.clone())),
        Reply::Created(path, stat) => Reply::Created(map_back(path), stat),
        Reply::Paths(paths) => Reply::Paths(paths.into_iter().map(map_back).collect()),
        Reply::Namespace { cell_list: Some(list), local_cell } => match back.apply(&list) {
            Some(list) => Reply::Namespace { cell_list: Some(list), local_cell },
            None => Reply::NO_CELLS,
        },
        Reply::Many(found) => Reply::Many(
            found.into_iter().map(|one| one.map_err(|err| rebase_error(err, back))).collect(),
        ),
        Reply::Multi(replies) => {
            Reply::Multi(replies.into_iter().map(|reply| rebase_multi_reply(reply, back)).collect())
        }
        Reply::Unclaimed(reply) => {
            Reply::Unclaimed(reply.map(|reply| rebase_reply(reply, caller_path, back)))
        }
        other => other,
    }
}

/// Maps the path in one result of a `multi` with `back`.
pub(crate) fn rebase_multi_reply(reply: MultiReply, back: &Rebase) -> MultiReply {
    match reply {
        MultiReply::Created { path, stat } => {
            MultiReply::Created { path: back.apply(&path).unwrap_or(path), stat }
        }
        other => other,
    }
}

/// Maps the path of `err` with `back`, if it has one.
pub(crate) fn rebase_error(err: Error, back: &Rebase) -> Error {
    let path = ZkPath::sequence_prefix(err.path()).ok();
    match path.and_then(|path| back.apply(&path)) {
        Some(path) => err.at(path),
        None => err,
    }
}
