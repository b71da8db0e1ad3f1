//! What the test server and the gateway share.

pub(crate) mod outbox;
pub(crate) mod status;
pub(crate) mod watch_table;
