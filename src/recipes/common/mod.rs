//! The parts that recipes are built from: contender queues, guards, fencing tokens and retries.

pub(crate) mod blocking_call;
pub(crate) mod contender_queue;
pub(crate) mod contenders;
pub(crate) mod delay;
pub(crate) mod directory;
pub(crate) mod grant;
pub(crate) mod guard;
pub(crate) mod json;
pub(crate) mod name_choice;
pub(crate) mod node_names;
pub(crate) mod owner;
pub(crate) mod primary_ack;
pub(crate) mod read_nodes;
pub(crate) mod record;
pub(crate) mod retry;
pub(crate) mod token;
pub(crate) mod waiter;
pub(crate) mod watched_read;
