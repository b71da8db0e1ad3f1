//! `CellState`: what a connection knows about a cell without asking its servers.

use std::fmt;

/// The state of the connection to a cell. [`MetaConn::states`](crate::MetaConn::states) returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CellState {
    /// No call has needed the cell yet, so it was not dialled.
    Unused,
    /// The first dial for a new session is in progress.
    Connecting,
    /// A server is connected.
    Connected,
    /// A server without a quorum is connected, and serves only reads.
    ReadOnly,
    /// The connection is broken, the last dial has failed, or the cell's secret cannot be read.
    Disconnected,
    /// The session has expired, and no call has opened the next one.
    Expired,
    /// This process has closed the connection.
    Closed,
    /// The connection was [supplied](crate::MetaConn::with_conn), and is neither a `ZkConn` nor a `MemoryConn`.
    Unknown,
}

impl fmt::Display for CellState {
    /// Writes the name in lower case, such as `connected`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            CellState::Unused => "unused",
            CellState::Connecting => "connecting",
            CellState::Connected => "connected",
            CellState::ReadOnly => "read-only",
            CellState::Disconnected => "disconnected",
            CellState::Expired => "expired",
            CellState::Closed => "closed",
            CellState::Unknown => "unknown",
        })
    }
}
