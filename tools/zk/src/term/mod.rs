//! The terminal side of `zk`: output, formatting, progress, the log and prompts.

pub(crate) mod describe;
pub(crate) mod health;
mod hint;
pub(crate) mod log;
pub(crate) mod names;
pub(crate) mod observed;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod prompt;
pub(crate) mod snapshot_report;
pub(crate) mod suggest;
