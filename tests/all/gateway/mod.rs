//! The gateway and its ports.

mod library_client;
mod operations;
mod scenarios;
mod tls;
mod twin;
