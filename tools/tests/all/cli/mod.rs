//! The `zk` binary.

mod cells;
mod connections;
mod conventions;
mod existing_ensembles;
mod isolation;
mod lock;
mod logs;
mod mirror;
mod recipes;
mod rotation;
mod search;
mod security;
mod test_server;
pub(crate) mod transcripts;
mod variables;
mod writes;
