//! What the gateway in `zkcells-server` shares with this server.
//!
//! Both accept ZooKeeper's clients in the same way, and the gateway serves `memory:` cells with this server.

pub use crate::allowed_hosts::{AllowedHosts, check_host, host_name};
pub use crate::connection::{ServerState, serve_connection};
pub use crate::listener::log::{ClientLog, Recent, Warnings};
pub use crate::listener::stream::{ClientStream, Service, SimulatedStream, has_left};
pub use crate::listener::tls::ListenerTls;
pub use crate::served::{Served, ServedSettings};

pub mod four_letter_words {
    pub use crate::four_letter_words::{Health, ServerConfig, respond, respond_as_member};
}

pub mod socket {
    pub use crate::socket::{HANDSHAKE_BYTES, HANDSHAKE_TIMEOUT, NoHandshake, Socket};
    pub use crate::socket::{accept, listen, listen_at, listen_error};
}
