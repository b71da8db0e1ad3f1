//! What all listening ports share: TLS, and the log of their clients.

pub(crate) mod log;
pub(crate) mod stream;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
pub(crate) mod tls;
