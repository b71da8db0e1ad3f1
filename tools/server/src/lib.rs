//! Servers that show all cells to clients in any language.
//!
//! A [`Gateway`] serves the cells at one address: in ZooKeeper's own protocol, over HTTP, and in a web UI. [`dns`] serves
//! service names. `zk gateway` runs both.

mod certificates;
pub mod dns;
mod gateway;
mod members;
mod mount;
mod observe;
mod proxy_protocol;
pub mod top;
mod web;

pub use ipnet::IpNet;
pub use zkcells_test_server::Limits;

pub use self::gateway::{CellCheck, Gateway, GatewayBuilder};
pub use self::observe::recorder::record_metrics;
pub use self::web::login::LoginOptions;
pub use self::web::site::{CellsOption, WebOptions};

#[cfg(doctest)]
#[doc = include_str!("../../../etc/docs/gateway.md")]
mod gateway_guide {}
