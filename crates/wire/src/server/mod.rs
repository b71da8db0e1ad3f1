//! What the test server and the gateway share.

pub mod outbox;
pub mod status;
pub mod watch_table;
