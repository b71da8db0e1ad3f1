//! The test server.

mod faults;
mod test_server;
mod twin;
