//! Test tools: local cells, fault injection, and the contract suite for connections.
//!
//! Requires the feature `testing`.

pub mod cells;
pub mod contract;
pub mod history;
mod intercept;
pub mod proxy;
#[cfg(target_os = "linux")]
pub mod servers;
#[cfg(test)]
pub(crate) mod spy;

pub use intercept::Intercept;
