//! Values without I/O: paths, nodes, errors, requests, watches, sessions and leases.
//!
//! Other modules import them from here, as in `use crate::model::{Error, ZkPath}`.

mod auth;
pub(crate) mod budget;
mod call_kind;
mod cause;
mod cell_state;
mod commits;
mod directory_use;
mod error;
pub mod fault;
mod guarded_nodes;
mod hosts;
pub(crate) mod json;
mod lease;
pub(crate) mod limits;
mod moment;
mod multi;
mod node;
pub(crate) mod null;
pub(crate) mod origin;
pub(crate) mod panics;
mod partial;
mod path;
mod path_conversions;
pub(crate) mod paused_clock;
mod provenance;
mod request;
mod session;
mod stat_checks;
mod tls;
mod updates;
mod versioned;
mod watch;
mod write_order;

pub use auth::*;
pub(crate) use call_kind::*;
pub(crate) use cause::{Cause, Stage};
pub use cell_state::CellState;
pub(crate) use directory_use::*;
pub use error::*;
pub use hosts::*;
pub use lease::*;
pub use moment::*;
pub use node::*;
pub use partial::*;
pub use path::*;
pub(crate) use provenance::*;
pub use request::*;
pub use session::*;
pub(crate) use stat_checks::Checked;
pub use tls::*;
pub use updates::*;
pub use versioned::Versioned;
pub use watch::*;
pub(crate) use write_order::*;
