//! Helpers for several test modules. Those that the library needs, too, come from the testkit.
#![allow(unreachable_pub, reason = "tests")]

pub mod changes;
pub mod command;
pub mod gateway_options;
pub mod transcript;

pub use zkcells_testkit::support::*;
