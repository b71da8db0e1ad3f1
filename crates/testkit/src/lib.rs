//! Test tools: local cells, fault injection, the contract suite for connections, and shared helpers.

pub mod cells;
pub mod contract;
pub mod history;
mod polling;
pub mod proxy;
#[cfg(target_os = "linux")]
pub mod servers;
mod spy;
#[cfg(target_os = "linux")]
pub mod support;

pub use self::polling::UntilStalled;
pub use self::spy::Spy;
