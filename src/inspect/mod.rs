//! Describes nodes and recipes from the outside, for both the command and the HTTP interface.

pub(crate) mod item;
pub(crate) mod who;
