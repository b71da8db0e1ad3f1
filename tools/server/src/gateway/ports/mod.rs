//! The ZooKeeper ports of a gateway.
//!
//! | module | question |
//! |---|---|
//! | `open_ports` | Which ports are open, and may a reload change what they show? |
//! | `accept` | Who may connect? |
//! | `read_port`, `cell_port` | How is a connection served? |
//! | `ends`, `relay`, `translation`, `watch_change` | How do a client's own frames get to a cell and back? |
//! | `meter` | What does a connection cost, and when must it wait? |

pub(crate) mod accept;
mod cell_port;
mod ends;
mod meter;
pub(crate) mod open_ports;
mod read_port;
mod relay;
mod translation;
mod watch_change;
