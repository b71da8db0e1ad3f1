//! The statistics that a server reports in its replies to four-letter words.

use std::net::SocketAddr;
use std::time::Duration;

/// Server statistics for monitoring tools.
#[derive(Clone, Debug)]
pub(crate) struct ServerStatus {
    pub(crate) version: String,
    /// `None` for a gateway, which has no tree of its own.
    pub(crate) tree: Option<TreeStatus>,
    pub(crate) watches: usize,
    pub(crate) received: u64,
    pub(crate) tick: Duration,
    /// Session, address, timeout in milliseconds, and received requests of each connection.
    pub(crate) connections: Vec<(i64, SocketAddr, i64, u64)>,
}

/// The size and the last transaction of a tree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TreeStatus {
    pub(crate) zxid: i64,
    pub(crate) nodes: usize,
    pub(crate) ephemerals: usize,
    pub(crate) bytes: usize,
}
