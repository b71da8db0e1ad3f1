//! Changes to ZooKeeper trees: plans, their executor and its journal, copies, renames, and the fields of JSON nodes.
//!
//! Each change is a [`Plan`](rollout::Plan) of conditional edits. [`plan_sync`] and [`plan_rename`] are the `rsync` and
//! `mv` of ZooKeeper, and [`rollout`] has the planners for single nodes. None of them changes a node. The [`executor`]
//! assesses the [`damage`] of a plan, checks the [`rules`], stores it in the [`journal`], and applies it as a [`rollout`].
//!
//! After a lost request or reply, a plan reads the nodes of that write. It continues if they are all as written, and
//! resends the write if they are all as before. In a new session, it writes only if the top node or an ancestor has the
//! same `czxid` and `ctime`. A copy into a new top node recognizes its tree by a node from its first batch.
//!
//! This crate belongs to the command `zk`. Its API may change in any release.

pub mod access;
mod batch;
pub mod caller;
pub mod copy;
pub mod damage;
pub mod drift;
pub mod executor;
pub mod fields;
mod fingerprint;
pub mod journal;
pub mod new_acls;
pub mod openness;
pub mod origins;
pub mod plans;
mod rename;
pub mod rollout;
pub mod rules;
pub mod slashes;
mod sync;
pub mod trees;

pub use self::fingerprint::{Depth, Fingerprint};
pub use self::rename::{PlannedRename, as_transaction, plan_rename};
pub use self::sync::overlap::target_inside;
pub use self::sync::{PlannedSync, SyncOptions, Visitor, may_be_container, plan_sync};
