//! The HTTP API behind the web UI.

mod http_access;
mod http_api;
mod http_writes;
