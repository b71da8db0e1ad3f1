//! The statistics that a server reports in its replies to four-letter words.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use crate::code::OpCode;

/// What a member of an ensemble is doing. It prints as in the reply to `srvr`, such as `read-only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
pub struct ServerStatus {
    /// The version that the server reports.
    pub version: String,
    /// Its role.
    pub mode: MemberMode,
    /// `None` for a gateway, which has no tree of its own.
    pub tree: Option<TreeStatus>,
    /// The number of watches.
    pub watches: usize,
    /// The number of packets received.
    pub received: u64,
    /// The number of packets sent.
    pub sent: u64,
    /// ZooKeeper's `tickTime`.
    pub tick: Duration,
    /// The shortest and the longest session timeout, in milliseconds.
    pub session_timeouts: (i64, i64),
    /// The open connections.
    pub connections: Vec<ConnectionStatus>,
}

/// The size and the last transaction of a tree.
#[derive(Clone, Copy, Debug, Default)]
pub struct TreeStatus {
    /// The last transaction.
    pub zxid: i64,
    /// The number of nodes.
    pub nodes: usize,
    /// The number of ephemeral nodes.
    pub ephemerals: usize,
    /// The approximate size of the tree.
    pub bytes: usize,
}

/// A connection with a session. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionStatus {
    /// The session id.
    pub session: i64,
    /// The address of the client.
    pub address: SocketAddr,
    /// The session timeout in milliseconds.
    pub timeout: i64,
    /// When it connected, in milliseconds since 1970.
    pub established: i64,
    /// The number of packets received.
    pub received: u64,
    /// The number of packets sent.
    pub sent: u64,
    /// The last operation.
    pub last_op: Option<OpCode>,
    /// The number of the last request.
    pub last_xid: i32,
    /// The zxid of the last reply.
    pub last_zxid: i64,
    /// 0 before the first reply.
    pub last_reply: i64,
}

impl ConnectionStatus {
    /// Returns the status of a connection without requests.
    pub fn new(session: i64, address: SocketAddr, timeout: i64, established: i64) -> Self {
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
pub struct SessionStatus {
    /// The session id.
    pub id: i64,
    /// When it expires without another request, in milliseconds since 1970.
    pub expiry: i64,
    /// The client's address, if it is connected to this member.
    pub address: Option<SocketAddr>,
    /// The paths of its ephemeral nodes.
    pub ephemerals: Vec<String>,
    /// The paths of its watches at this member, without child watches.
    pub watches: Vec<String>,
}
