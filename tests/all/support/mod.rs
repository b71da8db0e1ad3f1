//! Helpers for several test modules.
#![allow(unreachable_pub, reason = "tests")]

#[macro_use]
pub mod backends;
#[macro_use]
pub mod matrix;

pub mod cases;
pub mod changes;
pub mod command;
pub mod dropped;
pub mod flawed;
pub mod intercept;
pub mod original;
pub mod pauses;
pub mod ranges;
pub mod rig;
pub mod stalls;
pub mod transcript;

pub use zkcells_testkit::support::*;
