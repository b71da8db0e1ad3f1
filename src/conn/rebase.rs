//! Replaces the path prefix of a request, and restores the caller's prefix in the reply or error.
//!
//! `ZkConn` uses this for its chroot, and `MetaConn` to map `/zk/<cell>` to the path on the servers.

use super::Pending;
use crate::error::{Error, ErrorKind};
use crate::path::{Rebase, ZkPath};
use crate::request::{MultiReply, Reply, Request};

/// Sends `request` to `inner` with its paths moved by `rebase`, and moves those of the reply back.
pub(crate) fn call(
    rebase: &Rebase,
    request: Request,
    inner: impl FnOnce(Request) -> Pending<Reply>,
) -> Pending<Reply> {
    let asked = request.path.clone();
    let op = request.op.name();
    let moved = match request.rebased(rebase) {
        Ok(moved) => moved,
        Err(path) => return Pending::ready(Err(Error::new(op, &path, ErrorKind::BadPath))),
    };
    let back = rebase.inverse();
    let back_err = back.clone();
    inner(moved)
        .and_then(move |reply| Ok(respell(reply, &asked, &back)))
        .map_err(move |err| respell_error(err, &back_err))
}

/// Moves the paths of `reply` back. `asked` is the path of the request, as the caller wrote it.
pub(crate) fn respell(reply: Reply, asked: &ZkPath, back: &Rebase) -> Reply {
    let spell = |path: ZkPath| back.apply(&path).unwrap_or(path);
    let at = |watch: Option<crate::watch::Watch>| watch.map(|watch| watch.at(asked.clone()));
    match reply {
        Reply::Node(node, watch) => Reply::Node(node, at(watch)),
        Reply::Children(children, watch) => Reply::Children(children, at(watch)),
        Reply::Exists(stat, watch) => Reply::Exists(stat, at(watch)),
        Reply::Tree(tree) => Reply::Tree(tree.respelled(asked.clone(), back.clone())),
        Reply::Lease(lease) => Reply::Lease(lease.at(asked.clone())),
        Reply::Created(path, stat) => Reply::Created(spell(path), stat),
        Reply::Paths(paths) => Reply::Paths(paths.into_iter().map(spell).collect()),
        Reply::Many(found) => Reply::Many(
            found.into_iter().map(|one| one.map_err(|err| respell_error(err, back))).collect(),
        ),
        Reply::Multi(replies) => {
            Reply::Multi(replies.into_iter().map(|reply| respell_multi(reply, back)).collect())
        }
        Reply::Unclaimed(reply) => Reply::Unclaimed(reply.map(|reply| respell(reply, asked, back))),
        other => other,
    }
}

/// Moves the path of one reply of a `multi` back.
pub(crate) fn respell_multi(reply: MultiReply, back: &Rebase) -> MultiReply {
    match reply {
        MultiReply::Created { path, stat } => {
            MultiReply::Created { path: back.apply(&path).unwrap_or(path), stat }
        }
        other => other,
    }
}

/// Moves the path of `err`, if it has one.
pub(crate) fn respell_error(err: Error, back: &Rebase) -> Error {
    let path = ZkPath::sequence_prefix(err.path()).ok();
    match path.and_then(|path| back.apply(&path)) {
        Some(path) => err.at(path),
        None => err,
    }
}
