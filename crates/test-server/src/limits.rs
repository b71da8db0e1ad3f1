//! `Limits`: the bounds that the server and the gateway put on their connections.

/// A server's limits on request size, connections and buffered replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// The maximum request size in bytes. A larger request closes its connection.
    pub frame: usize,
    /// The maximum number of connections. Further connections are closed at once.
    pub connections: usize,
    /// How many bytes of replies may be buffered for one client. Above this, its requests are not processed
    /// until it has read the replies.
    pub unsent: usize,
}

impl Default for Limits {
    /// 1,048,575 bytes, 100,000 connections, 1 MiB.
    fn default() -> Self {
        Limits { frame: 0xf_ffff, connections: 100_000, unsent: 1 << 20 }
    }
}
