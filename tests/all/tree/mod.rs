//! Subtrees and wildcards.

mod interruptions;
mod operations;
pub(crate) mod permissions;
mod round_trips;
mod scans;
mod wildcards;
