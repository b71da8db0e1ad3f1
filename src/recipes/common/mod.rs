//! The parts that recipes are built from: contender queues, guards, fencing tokens and retries.
//!
//! # Decisions
//!
//! **Recipes bind their requests to one session.** A connection continues in a new session after an expiry, where a
//! recipe could mistake another client's node for its own.
//!
//! **Default contenders have one name that Kazoo and Curator wait for, and refuse behind any other.** A foreign node is
//! either older, so the listing shows it, or younger, so its client waits. A second node beside Vitess's `lock-N` would
//! keep one queue for all, but it stalls readers, breaks go-zookeeper, and can be left half made.
//!
//! **A lock's directory is persistent, and its creator's connection removes it.** People lock the node that they write,
//! and servers delete a container with its data.

mod blocking_call;
mod contender_queue;
mod contenders;
pub(super) mod directory;
pub(super) mod foreign_data;
mod grant;
mod guard;
mod latest;
pub(crate) mod layouts;
mod owner;
mod read_nodes;
mod record;
mod retry;
pub(super) mod sequence_reset;
mod token;
mod topo_directory;
pub(crate) mod topo_owner;
pub(crate) mod topo_paths;
mod turns;
mod waiter;
pub(super) mod watched_read;
mod work;

pub(crate) use crate::model::json::{self, Json};
pub use blocking_call::Wait;
pub(crate) use blocking_call::WaitLimit;
pub(crate) use contender_queue::{ContenderQueue, LeaderRead};
pub use contenders::Contender;
pub(crate) use contenders::contenders;
pub(crate) use grant::loss_error;
pub use grant::{Grant, GuardState};
pub use guard::{Guard, Released};
pub(crate) use latest::Latest;
pub use layouts::layout::Layout;
pub(crate) use layouts::name_choice::NameChoice;
pub use layouts::name_choice::mixed_names_warning;
pub(crate) use layouts::node_kind::KnownName;
pub use layouts::node_kind::NodeKind;
pub use layouts::node_names::LockMode;
pub(crate) use layouts::node_names::{ContenderName, LockRole, random_id};
pub use owner::Owner;
pub(crate) use read_nodes::{NodeRead, if_readable, read_nodes};
pub(crate) use record::GrantRecord;
pub(crate) use retry::{
    LONG_PAUSE, RETRY_PAUSE, acquire_unless_stopped, is_bound_to_ended_session, retry_after_expiry,
};
pub use token::Token;
pub(crate) use turns::Turns;
pub(crate) use waiter::{
    Waiter, check_writable, explain_loss, recheck_interval, session_for_writes, sync_for_writes,
    wait_for_session, with_long_timeout,
};
pub(crate) use watched_read::Hint;
pub(crate) use work::{lost_or_signalled, run_held, signal_on_stop, work_result};
