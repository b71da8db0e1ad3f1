//! Describes nodes and recipes from the outside, for both `zk` and the HTTP API.

pub mod item;

pub mod recipes;
pub mod who;
