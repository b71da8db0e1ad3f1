//! The rules about paths: whether a later write affects the second attempt of an earlier request.

use crate::model::{CreateOptions, MultiOp, Op, Request, ZkPath};

/// Whether the read `earlier` would show `write` if it were executed after it.
pub(super) fn would_show(earlier: &Request, write: &Request) -> bool {
    let read = earlier.paths();
    if matches!(earlier.op, Op::WatchTree) {
        return write.paths().iter().any(|path| path.is_in(&earlier.path));
    }
    // A create or a delete also changes the children and the stat of the parent.
    let shows_entry = |path: &ZkPath| {
        read.contains(&path)
            || path.parent().is_some_and(|parent| read.contains(&&parent))
            || (matches!(earlier.op, Op::Ephemerals) && path.is_in(&earlier.path))
    };
    // The path of a sequential create is only the start of its node's path.
    let shows_new = |path: &ZkPath, options: &CreateOptions| {
        let may_be_named = |read: &&ZkPath| {
            read.as_str()
                .strip_prefix(path.as_str())
                .is_some_and(|rest| rest.parse::<i32>().is_ok())
        };
        shows_entry(path) || (options.mode.is_sequential() && read.iter().any(may_be_named))
    };
    match &write.op {
        Op::Create { options, .. } => shows_new(&write.path, options),
        Op::Delete { .. } => shows_entry(&write.path),
        Op::Multi(ops) => ops.iter().any(|op| match op {
            MultiOp::Check { .. } => false,
            MultiOp::Set { path, .. } => read.contains(&path),
            MultiOp::Create { path, options, .. } => shows_new(path, options),
            MultiOp::Delete { path, .. } => shows_entry(path),
        }),
        _ => read.contains(&&write.path),
    }
}

/// Whether the idempotent write `earlier` could not be repeated once the idempotent write `later` is sent.
///
/// For example, a set hides the result of a create, and a delete makes a second set fail.
pub(super) fn hinders_repetition(earlier: &Request, later: &Request) -> bool {
    // These are repeated together, which restores their order.
    if earlier.only_overwrites() && later.only_overwrites() {
        return false;
    }
    let written = earlier.paths();
    later.paths().iter().any(|path| written.contains(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{LeaveWatch, Mode};

    #[test]
    fn a_read_precedes_a_create_whose_node_it_may_show() {
        let request = |op, path| Request::new(op, ZkPath::new(path).unwrap());
        let create = |mode: Mode| {
            request(Op::Create { data: Default::default(), options: mode.into() }, "/a/b/k")
        };
        let numbered = request(Op::Exists(LeaveWatch::No), "/a/b/k0000000000");
        assert!(would_show(&numbered, &create(Mode::PersistentSequential)));
        assert!(!would_show(&numbered, &create(Mode::Persistent)));
        assert!(would_show(&request(Op::Ephemerals, "/"), &create(Mode::Ephemeral)));
        let unrelated = request(Op::Exists(LeaveWatch::No), "/a/b/keys/x");
        assert!(!would_show(&unrelated, &create(Mode::PersistentSequential)));
        assert!(would_show(&request(Op::WatchTree, "/a"), &create(Mode::Persistent)));
    }
}
