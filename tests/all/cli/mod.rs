//! The `zk` binary.

mod cells;
mod conventions;
mod lock;
mod logs;
mod mirror;
mod search;
pub(crate) mod transcripts;
mod writes;
