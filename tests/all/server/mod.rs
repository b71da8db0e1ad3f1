//! The test server and the HTTP API.

mod faults;
mod http_access;
mod http_api;
mod http_writes;
mod test_server;
mod twin;
