//! Turns adjacent plain reads into one multi-read, and its results into their replies.
//!
//! A multi-read lists children without a stat, so a merged `children` also reads the node. Both see the same moment.

use crate::model::{Children, ErrorKind, LeaveWatch, Op, Read, ReadReply, Reply, Request, Result};

/// How many reads of a multi-read replace `request`; 0 if it cannot be merged.
pub(super) fn merged_nodes(request: &Request) -> usize {
    match &request.op {
        Op::Get(LeaveWatch::No) => 1,
        Op::Children(LeaveWatch::No) => 2,
        Op::ReadMany(reads) if reads.len() == 1 => 1,
        _ => 0,
    }
}

/// Appends the reads that replace `request`.
pub(crate) fn merge(request: &Request, reads: &mut Vec<Read>) {
    let path = || request.path.clone();
    match &request.op {
        Op::ReadMany(own) => reads.extend_from_slice(own),
        Op::Children(_) => reads.extend([Read::Get(path()), Read::Children(path())]),
        _ => reads.push(Read::Get(path())),
    }
}

/// Gives `reply` a result for each of the `positions` that `without_repeats` has returned.
pub(crate) fn restore_repeats(reply: Reply, positions: &[usize]) -> Reply {
    match reply {
        Reply::Many(results) if results.len() < positions.len() => {
            Reply::Many(positions.iter().map_while(|at| results.get(*at).cloned()).collect())
        }
        reply => reply,
    }
}

/// Takes the results of the reads that `merge` has appended for `request`, and returns its reply.
pub(crate) fn unmerge(
    request: &Request,
    results: &mut impl Iterator<Item = Result<ReadReply>>,
) -> Result<Reply> {
    let node = results.next();
    if matches!(request.op, Op::ReadMany(_)) {
        return Ok(Reply::Many(node.into_iter().collect()));
    }
    let names = matches!(request.op, Op::Children(_)).then(|| results.next());
    match (node, names) {
        (Some(Ok(ReadReply::Node(node))), None) => Ok(Reply::Node(node, None)),
        (Some(Ok(ReadReply::Node(node))), Some(Some(Ok(ReadReply::Children(names))))) => {
            Ok(Reply::Children(Children { names, stat: node.stat }, None))
        }
        (Some(Err(err)), _) | (_, Some(Some(Err(err)))) => Err(err),
        _ => Err(request.error(ErrorKind::Unexpected)),
    }
}
