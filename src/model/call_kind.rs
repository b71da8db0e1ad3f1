//! `CallKind`: the kinds of call, and the table of which calls wait and which may be resent.
//!
//! The table keeps resent calls in a safe order. [`CallKind::of`] derives the kind from the flags that callers and
//! wrappers set on a `Request`, and [`CallKind::rules`] is the table. `Job` adds the rules about paths and tasks.
//!
//! The table covers calls that were sent. In the queue, a release also waits for earlier unsent writes: see
//! `engine::unsent`. `engine::outcome` decides from the nodes whether a lost create is resent.
//!
//! | class | meaning |
//! |---|---|
//! | `Read`, `Check`, `Write` | a get, a sync or another non-write; a multi of checks; any other write |
//! | `Idempotent…` | declared safe to repeat. This excludes writes that are reorderable or delete abandoned nodes, because recipes have their own protocols |
//! | `Reorderable…` | independent of the calls around it, as in recipes and bulk writes. Such a check counts as a read |
//! | `Contender` | a reorderable write that creates an ephemeral node in a given session. It joins a queue or claims an item, so it is not a holder's write |
//!
//! Any call can also be a *release*, which may hand a lock to another client. Guards move between tasks, so any earlier
//! write may be the holder's. A release is `Declared` if it deletes a guard's node, or lists a closed cell's nodes. It
//! is `Detected` if the engine finds that it deletes another ephemeral node of the session.
//!
//! | rule | meaning |
//! |---|---|
//! | `order` | which later writes the call must precede. If one overtakes it, it fails instead of being resent |
//! | `may_repeat` | the call is idempotent, so resolving a later lost write does not fail it. Such a write is resent even if it may have been applied, whereas other writes need evidence from `engine::outcome`. Reads and checks need none |
//! | `task_waits` | its task's later writes with a `WriteTurn` wait for its result. An idempotent one waits only if it would make a retry fail |
//! | `waiting_releases` | these releases of any task wait for its result, because it would be resent after them. Releases are pipelined to save round trips. The exception: a declared release may wait for a detected one |

use super::request::Request;

#[derive(Clone, Copy)]
pub(crate) struct CallKind {
    class: Class,
    pub(crate) release: Option<Release>,
}

#[derive(Clone, Copy)]
enum Class {
    Read,
    IdempotentRead,
    ReorderableRead,
    Check,
    IdempotentCheck,
    Write,
    IdempotentWrite,
    ReorderableWrite,
    Contender,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Release {
    Declared,
    Detected,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// It gets a `WriteTurn`, so a lost write of its task stops it. It precedes that task's writes, and all releases.
    Turn,
    /// It precedes the later writes of its task.
    BeforeWrites,
    /// It precedes the later writes of its task that it would show.
    BeforeVisibleWrites,
    /// It may be resent after any write. After throttling, later writes still wait for it, as for the calls above.
    Preferred,
    /// It may be resent after any write, and makes no earlier read fail after a lost reply.
    Exempt,
}

pub(crate) struct Rules {
    pub(crate) order: Order,
    pub(crate) may_repeat: bool,
    pub(crate) task_waits: bool,
    pub(crate) waiting_releases: &'static [Release],
}

impl CallKind {
    /// Derives the kind of `request`. Only a connection can add a `Detected` release.
    pub(crate) fn of(request: &Request) -> CallKind {
        let is_safe_to_repeat = request.order.is_idempotent && !request.delete_if_abandoned;
        let class = match (request.op.is_write(), request.order.is_reorderable) {
            (false, true) => Class::ReorderableRead,
            (false, false) if request.order.is_idempotent => Class::IdempotentRead,
            (false, false) => Class::Read,
            (true, true) if request.only_checks() => Class::ReorderableRead,
            (true, true) if request.session.is_some() && request.op.creates_ephemeral() => {
                Class::Contender
            }
            (true, true) => Class::ReorderableWrite,
            (true, false) if request.only_checks() && is_safe_to_repeat => Class::IdempotentCheck,
            (true, false) if request.only_checks() => Class::Check,
            (true, false) if is_safe_to_repeat => Class::IdempotentWrite,
            (true, false) => Class::Write,
        };
        CallKind { class, release: request.order.is_release.then_some(Release::Declared) }
    }

    #[rustfmt::skip]
    pub(crate) fn rules(self) -> Rules {
        use {Class::*, Order::*, Release::*};
        let row = |order, may_repeat, task_waits, waiting_releases: &'static [Release]| {
            Rules { order, may_repeat, task_waits, waiting_releases }
        };
        match (self.class, self.release) {
            //                                        order                may_repeat task_waits waiting_releases
            (Read,             _)              => row(BeforeVisibleWrites, false,     false,     &[]),
            (IdempotentRead,   _)              => row(Preferred,           true,      false,     &[]),
            (ReorderableRead,  _)              => row(Exempt,              false,     false,     &[]),
            (Check,            _)              => row(BeforeWrites,        false,     false,     &[]),
            (IdempotentCheck,  _)              => row(BeforeWrites,        true,      false,     &[]),
            (Write,            _)              => row(Turn,                false,     false,     &[]),
            (IdempotentWrite,  None)           => row(Turn,                true,      true,      &[Declared, Detected]),
            (IdempotentWrite,  Some(Detected)) => row(Turn,                true,      true,      &[Declared]),
            // The next row does not occur, because a declared release is reorderable. `ZkConn` would ignore its
            // `task_waits`, because it keeps track only of calls with `waiting_releases`.
            (IdempotentWrite,  Some(Declared)) => row(Turn,                true,      true,      &[]),
            (ReorderableWrite, None)           => row(Exempt,              false,     false,     &[Declared, Detected]),
            (ReorderableWrite, Some(Detected)) => row(Exempt,              false,     false,     &[Declared]),
            (ReorderableWrite, Some(Declared)) => row(Exempt,              false,     false,     &[]),
            (Contender,        _)              => row(Exempt,              false,     false,     &[]),
        }
    }
}
