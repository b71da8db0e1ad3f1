//! The statistics that a server reports in its replies to four-letter words.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use crate::wire::code::OpCode;

/// What a member of an ensemble is doing. It prints as in the reply to `srvr`, such as `read-only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(not(feature = "serve"), allow(unreachable_pub, reason = "`serve` exports it"))]
pub enum MemberMode {
    /// It is the only member, and serves clients.
    Standalone,
    /// It leads a quorum.
    Leader,
    /// It follows the leader.
    Follower,
    /// It has no quorum, and serves the reads of clients that allow read-only servers.
    ReadOnly,
    /// It has no quorum, and closes each connection after its handshake.
    Looking,
    /// Its ports refuse connections.
    Stopped,
}

impl fmt::Display for MemberMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MemberMode::Standalone => "standalone",
            MemberMode::Leader => "leader",
            MemberMode::Follower => "follower",
            MemberMode::ReadOnly => "read-only",
            MemberMode::Looking => "looking",
            MemberMode::Stopped => "stopped",
        })
    }
}

/// Server statistics for monitoring tools.
#[derive(Clone, Debug)]
pub(crate) struct ServerStatus {
    pub(crate) version: String,
    pub(crate) mode: MemberMode,
    /// `None` for a gateway, which has no tree of its own.
    pub(crate) tree: Option<TreeStatus>,
    pub(crate) watches: usize,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    pub(crate) tick: Duration,
    /// The shortest and the longest session timeout, in milliseconds.
    pub(crate) session_timeouts: (i64, i64),
    pub(crate) connections: Vec<ConnectionStatus>,
}

/// The size and the last transaction of a tree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TreeStatus {
    pub(crate) zxid: i64,
    pub(crate) nodes: usize,
    pub(crate) ephemerals: usize,
    pub(crate) bytes: usize,
}

/// A connection with a session. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionStatus {
    pub(crate) session: i64,
    pub(crate) address: SocketAddr,
    /// The session timeout in milliseconds.
    pub(crate) timeout: i64,
    pub(crate) established: i64,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    pub(crate) last_op: Option<OpCode>,
    pub(crate) last_xid: i32,
    pub(crate) last_zxid: i64,
    /// 0 before the first reply.
    pub(crate) last_reply: i64,
}

impl ConnectionStatus {
    pub(crate) fn new(session: i64, address: SocketAddr, timeout: i64, established: i64) -> Self {
        ConnectionStatus {
            session,
            address,
            timeout,
            established,
            received: 0,
            sent: 0,
            last_op: None,
            last_xid: 0,
            last_zxid: 0,
            last_reply: 0,
        }
    }
}

/// A session, as one member sees it.
#[derive(Clone, Debug)]
pub(crate) struct SessionStatus {
    pub(crate) id: i64,
    /// When it expires without another request, in milliseconds since 1970.
    pub(crate) expiry: i64,
    /// The client's address, if it is connected to this member.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) ephemerals: Vec<String>,
    /// The paths of its watches at this member, without child watches.
    pub(crate) watches: Vec<String>,
}
