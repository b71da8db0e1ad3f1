//! Recipes: locks, elections and barriers, on any connection.
//!
//! Acquire a [`Lock`], get its [`Guard`], do the work:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
//! use std::time::Duration;
//! use zkcells::MemoryConn;
//! use zkcells::recipes::Lock;
//! let conn = MemoryConn::new();
//! let guard = Lock::new(conn.clone(), "/app/lock").acquire().within(Duration::from_secs(5)).await?;
//! guard.run(async |_| { /* ends early if the lock is lost */ }).await?;
//! # Ok(()) }
//! ```
//!
//! # Choosing a recipe
//!
//! | recipe | what you get | its nodes | compatible with |
//! |---|---|---|---|
//! | [`Lock`] | one holder at a time, in the order of arrival | `<path>/!…!write-<id>__lock__N`, or the names of another system | with its [`Layout`]: Vitess, menagerie, Curator's `InterProcessMutex`, Kazoo, and writers of zksync |
//! | [`RwLock`] | one writer or many readers, in the order of arrival | `<path>/!…!read-<id>__lock__N` and `…!write-…`, or the names of another system | with their [`Layout`]: the read-write locks of zksync, Curator and Kazoo; this crate's [`Lock`], as a writer |
//! | [`Semaphore`] | a limited number of permits, in the order of arrival; an operator can change the limit | `<path>/!…!permits-<count>-<id>__lock__N` and `<path>/locks`, or the nodes of another library | with their [`Layout`]: Curator's `InterProcessSemaphoreV2`, Kazoo's `Semaphore` |
//! | [`QueueLock`] | one holder at a time, in the order of names, for nodes that you create | `<queue>/<any>` | Vitess, as long as no new name sorts before the existing ones |
//! | [`Election`] | one leader at a time, visible to all clients, and a task that runs while this process leads | `<path>/!…!lead-<id>__lock__N`, `<path>/leader` | with their [`Layout`]: Vitess's `ZElector`, Curator's `LeaderLatch` and `LeaderSelector`, Kazoo's `Election` |
//! | [`Barrier`] | a barrier that one client closes and any client opens | `<path>` | zksync, Curator and Kazoo, whose clients can miss a brief opening |
//! | [`DoubleBarrier`] | parties that begin together and leave together | `<path>/<id>`, `<path>/ready` | zksync, Curator and Kazoo, whose parties also enter by a `ready` that a crash left behind |
//! | [`CyclicBarrier`] | parties that wait for each other, round after round | `<path>`, `<path>/party-<id>` | none |
//! | [`ShardLock`] | a range of [0, 1) for each worker of a job, and a signal when the ranges must change | `<path>/shard-generation/worker-<id>` | the ranges and signals of `shard-lock` (Node) |
//! | [`Queue`] | work items that are stored once, claimed by one worker at a time, and removed once | `<path>/items`, `<path>/claims`, `<path>/failed` | with their [`Layout`]: Kazoo's `LockingQueue`, Curator's `DistributedQueue` with a lock path |
//! | [`Counter`] | a number to which each `add` counts once, and ranges of ids | `<path>` | with their [`CounterLayout`]: Kazoo's `Counter`, Curator's `DistributedAtomicLong`, `DistributedAtomicInteger` and `SharedCount` |
//! | [`PidNode`] | a node that exists as long as this process | `<path>` | any client that reads it |
//! | [`Group`] | the ids and data of the processes that are alive, in one cell or in all | `<path>/<id>`, or `<path>/<hash>__party__` | with its [`Layout`]: Curator's `GroupMember`, Kazoo's `Party` |
//! | [`TypedNode`] | a value with serde, compare-and-set, and a live copy that survives bad writes | `<path>` | any client that reads and writes JSON |
//! | [`FencedRegister`] | a value that holders of older tokens cannot write | `<path>` | none |
//!
//! Locks and elections list their holders and waiters, including clients of the other systems: see
//! [`Lock::contenders`]. [`inspect()`] finds out which recipe uses a path, and also shows semaphores and barriers.
//!
//! # Clients of other libraries
//!
//! Kazoo and Curator wait for [the default name](Layout#the-default-name). To take turns with them, choose their [`Layout`].
//!
//! | | zksync (Go) | Curator (Java) | Kazoo (Python) | menagerie (Java) |
//! |---|---|---|---|---|
//! | [`RwLock`] | [`Layout::Zksync`]; its writers fail on any other child | [`Layout::Curator`], except its `InterProcessMutex`, which needs a [`Lock`] | [`Layout::Kazoo`], except its `Lock`, which ignores readers | no, other names |
//! | [`Barrier`] | yes | `DistributedBarrier` | `Barrier` | has none |
//! | [`DoubleBarrier`] | yes | `DistributedDoubleBarrier` | `DoubleBarrier` | has none |
//! | [`CyclicBarrier`] | has none | has none | has none | no: its two versions are not even compatible with each other |
//!
//! In a double barrier, clients of other libraries have three limits: they do not store how many parties they expect,
//! they do not count the parties again if the last party dies before it creates `ready`, and they accept a stale
//! `ready`. So if you share a barrier with them, begin a round only after all parties have left the previous round.
//!
//! Kazoo's `DoubleBarrier` checks its path only once, and does not report when it cannot enter. Create a new one for
//! each round, and check its `participating`.
//!
//! Compatibility is tested with real Curator and Kazoo clients. zksync uses the same layout.
//!
//! # What a guard promises
//!
//! A guard combines a [`Lease`](crate::Lease) on its node, a fencing token and a way to release. Until
//! [`Lease::valid_until`](crate::Lease::valid_until), no other client is granted the same thing, whatever the network
//! and the servers do. If no renewal is committed by then, the guard is lost, and it stays lost. With default settings,
//! guards survive an outage of 8 s.
//!
//! Your process can be paused between checking its guard and acting on the result, and the guard cannot detect that.
//! There are two defenses, the stronger first:
//!
//! 1. [`Grant::multi`], for writes in the same cell: the servers check the lock.
//! 2. [`Grant::token`], for a resource that can remember the newest token: [`FencedRegister`] is one. Any
//!    other resource only has to compare tokens.
//!
//! A [`PidGuard`] or a [`Membership`] has no renewals, and [promises no exclusion](PidGuard#no-exclusion).
//!
//! # What it costs
//!
//! - An uncontended lock costs three requests in two round trips: create and list together, then delete. It takes one
//!   more round trip if its directory is missing, so keep a `Lock` that you use often.
//! - A waiter costs two watches and wakes up once, when its turn comes.
//! - All guards of a session share one renewal, which is a committed write every twelfth of the session timeout. With
//!   the default of 30 s, a process writes 0.4 times a second to each cell in which it has a guard. Nothing is renewed
//!   for waiters, PID nodes or group members.
//! - An unsuccessful `try_acquire` costs two reads and a `sync`, which is a commit.
//!
//! # Directories
//!
//! Locks, elections and double barriers create their directory if it is missing. It is a persistent node, so data that
//! you store in it stays. They also create its missing ancestors, unless you call [`Lock::with_required_parent`] or
//! [`Election::with_required_parent`].
//!
//! When the recipe, its clones and their guards are all dropped, the connection that created the directory removes it
//! in the background, provided that it is still the same node and nobody has set its data or ACL. If the directory has
//! contenders, or the cell is down, the connection tries again about once a minute. [`close`](crate::Conn::close) makes
//! a last attempt, even if the recipe is not dropped yet. So a short program leaves no directory behind if it releases
//! its guards and then closes the connection.
//!
//! To keep a directory, create it before you use the recipe. You can also keep it afterwards, with a create,
//! [`ensure_path`](crate::tree::ensure_path) or `retry_change` of its path, but only on the connection that created the
//! directory. On any other connection, these calls find the node and leave no trace, so the node is still removed.
//!
//! The connection does not remove:
//!
//! - the ancestors that it created, the path of a semaphore, or the path of an election with a node `leader`;
//! - a directory in which your application has a child node at the time of the removal;
//! - a directory whose creator exits while the lock is held or awaited, exits without `close`, or lacks the permission
//!   to delete it;
//! - the directory of `Layout::Kazoo`, or of an election in `Layout::VitessTopo`, because their clients rely on it;
//! - in Vitess's layouts, a directory whose creator's session was interrupted, because a new directory would repeat
//!   node names.
//!
//! If Curator created the path, it is a container node, which the servers delete together with its data once it is
//! empty. No client can detect that a node is a container, so create a shared path yourself before you store data in
//! it. Directories from older releases can be containers, too; the changelog has the upgrade step.
//!
//! # Common rules
//!
//! - A lost reply is not a failure: the connection finds this client's node by its random id.
//! - A watch is only a hint to read again. A lost watch delays a waiter by about a session timeout, and an
//!   observer by half a minute. If the session has no room for another watch, waiters read once a second.
//! - This client's node is deleted however a call ends: dropped futures and guards are cleaned up in the
//!   background, as long as the session is alive. If the process exits first, its nodes are deleted when the
//!   session expires.
//! - A recipe does not overwrite or delete foreign data at its path: it keeps the data, or fails. The exceptions are
//!   [`TypedNode::set`] and [`TypedNode::compare_and_set`], which replace data in another format; a [`QueueLock`],
//!   which deletes the node that you give it; and [`Barrier::unset`], which deletes a node whose data is an IP address,
//!   because Curator's barriers look like that.
//! - A lock or leadership does not outlive its session. Each call documents whether its wait continues in the
//!   next session.
//! - The paths of one session's guards can total about 1 MB, which is 8,000 locks at paths of 40 bytes. For more, raise
//!   [`max_request`](crate::SessionOptions::with_max_request) and `jute.maxbuffer`. Each guard watches its node, and
//!   after a reconnect, calls wait until all watches are set again.
//! - If another client deletes this client's node, the guard reports it.
//! - Recipes ignore foreign children of their path, with two exceptions. First, an older ephemeral child with an
//!   unknown name that ends in ten digits is treated as a holder, and a recipe in the default layout fails instead of
//!   waiting for it; see [shared lock paths](crate::recipes::Layout#shared-lock-paths). Second, semaphores refuse the
//!   paths of locks and groups, and locks refuse the paths of semaphores.
//! - Run recipes on the source of a [mirror](crate::mirror), not on a copy or through a
//!   [`GlobalConn`](crate::GlobalConn).
//!
//! # Rare cases of locks and elections
//!
//! - If the request or reply of a release is lost, the holder still gets `Released`, and the next contender acquires at
//!   once.
//! - If another client deletes a waiter's predecessor, the waiter waits for the node before that one, and acquires in
//!   turn.
//! - A contender that lacks a permission gets `NoAuth`, and leaves no node that could block the next contender.
//! - If a quota is exceeded, new contenders get `QuotaExceeded`, but the holder is not affected.
//! - When a `run` is stopped, a holder releases, and a waiter waits up to 2 s until its node is deleted. The next
//!   contender then acquires.
//! - `Election::run` and `ShardLock::run` repeat their work after a loss even if the work has deleted its own node.
//! - Work that never yields is not notified of a shutdown. But `lost()` and `stopped()` still report a lost guard,
//!   because they read the clock. Put them first in a `biased` `select!`, because Tokio never polls a branch behind one
//!   that is always ready.
//! - A server that cannot write, because its disk is full or it has lost its leader, is treated as unreachable.
//! - Restoring a server's data directory also restores its ephemeral nodes, so a lock that was already released blocks
//!   its waiters until the former holder's session ends.
//! - The removal of an unused directory cannot check the ACL atomically, so it misses an ACL that is set in the same
//!   round trip.
//! - If the reply to the create of a directory is lost, the connection can mistake an empty node that another client
//!   has just created for its own directory, and remove it later. After a longer outage, it makes that mistake only if
//!   the node has had a child.
//! - Before a directory is removed, the connection checks that it is still the same node. For a lock with the default
//!   names, this check is exact, and uses a child `probe-…` that exists for two round trips. Double barriers and other
//!   layouts would mistake that child for a member, so they compare how many children have been created instead. If
//!   another client replaces their directory during the removal, and creates the same number of children in the new
//!   node, the new node is deleted with its data.
//!
//! # Rare cases of queues, counters and barriers
//!
//! - If another client deletes a claim or its item, `ack` fails with `Revoked` and writes nothing. However, if another
//!   worker has taken the item, the first worker can still acknowledge it until its watch reports the deletion of the
//!   claim. Even then, the item is removed only once, and only one worker's writes are applied.
//! - If the directories are deleted, `put`, `take` and `Counter::add` recreate them, a counter restarts at 0, and `ack`
//!   fails with `Revoked`.
//! - After a lost request or reply, `Barrier::set` fails with `OutcomeUnknown` if another client may have opened the
//!   barrier again meanwhile.
//! - `DoubleBarrier::enter` fails with `SessionExpired` if a local session loses its server before the party's node
//!   exists.
//!
//! # Exhausted sequence counters
//!
//! - After 2³¹ creates in a directory, servers give all new children the same number, so Kazoo and Curator grant a lock
//!   several times.
//! - zkcells prevents that for locks, elections and semaphores: within a million of the limit, a sole contender resets
//!   the counter by recreating the directory as a persistent node with the same data and ACL. The children `leader` and
//!   `locks` are recreated, too.
//! - At the limit, new contenders wait for that reset, even those that could hold the lock together, and are not served
//!   in FIFO order. Other libraries do not wait, so they can hold the lock beside a zkcells client.
//! - At the limit, contenders fail with `SequenceExhausted` if they lack permission for the reset, or if the directory
//!   has any other persistent child. So does a `QueueLock` whose number has overflowed.
//! - `Queue::put` describes the same limit for queues, and `Version::Exact` describes nodes with 2³¹ writes.

mod barrier;
mod barrier_state;
pub(crate) mod common;
mod counter;
mod cyclic_barrier;
mod double_barrier;
mod election;
mod fence;
mod group;
pub(crate) mod inspect;
mod lock;
mod pid_node;
pub(crate) mod queue;
mod queue_lock;
mod rw_lock;
mod semaphore;
mod shard_lock;
mod typed_multi;
mod typed_node;
mod unknown_fields;
mod unwritten;
mod wait_for;

pub use barrier::Barrier;
pub use barrier_state::{BarrierParty, BarrierState};
pub use common::{
    Contender, Grant, Guard, GuardState, Layout, LockMode, Owner, Released, Token, Wait,
};
pub use counter::{Counter, CounterLayout};
pub use cyclic_barrier::CyclicBarrier;
pub use double_barrier::{DoubleBarrier, Inside};
pub use election::{Election, Leader, Leadership};
pub use fence::{FencedRegister, FencedValue};
pub use group::{Group, LiveMembers, Member, Membership};
pub use inspect::{LockState, RecipeState, inspect};
pub use lock::Lock;
pub use pid_node::{PidGuard, PidLoss, PidNode, PidPolicy, PidState};
pub use queue::{Claim, Delivery, ItemState, NewItem, Queue, QueueItem, SetAsideReason};
pub use queue_lock::QueueLock;
pub use rw_lock::{RwLock, WriteGuard};
pub use semaphore::Semaphore;
pub use semaphore::state::{PermitContender, SemaphoreState};
pub use shard_lock::{Shard, ShardContender, ShardGuard, ShardLock};
pub use typed_node::{LiveValue, TypedNode};
pub use wait_for::wait_for;

pub use crate::model::Versioned;
