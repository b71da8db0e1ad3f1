//! Stops and restarts members, one at a time, and only after verifying that the others can spare it.

mod gate;
mod proof;
mod restart;

pub use self::gate::{Permit, release, reserve_stop, wait_for};
pub use self::proof::{GateOptions, MemberError};
pub use self::restart::RollingRestart;
