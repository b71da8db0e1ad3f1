//! Describes nodes and recipes from the outside, for both `zk` and the HTTP API.

pub(crate) mod item;
pub(crate) mod who;
