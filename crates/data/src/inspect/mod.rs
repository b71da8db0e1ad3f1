//! Describes nodes and recipes from the outside, for both `zk` and the HTTP API.

pub(crate) mod item;
#[cfg(feature = "serve")]
pub(crate) mod top;
pub(crate) mod who;
