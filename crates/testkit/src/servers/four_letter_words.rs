//! Sends four-letter commands (`srvr`, `dump`, `cons`, `wchs`) to test servers and parses the replies.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zkcells_wire::SrvrReply;

/// How long a server may take to reply.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The role of a server in its ensemble.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// The leader.
    Leader,
    /// A follower.
    Follower,
    /// A standalone server.
    Standalone,
}

/// The state of a server, from `srvr`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerInfo {
    /// Its role.
    pub mode: Mode,
    /// The latest transaction that it has seen. The upper half is the epoch.
    pub zxid: i64,
    /// The number of its connections, including the one for this query.
    pub connections: usize,
}

/// Sends a four-letter word, for example `srvr` or `dump`, to the server at `addr` and returns the
/// reply.
///
/// # Errors
///
/// `TimedOut` after 2 s without a reply, and network errors.
pub async fn ask(addr: &str, word: &str) -> io::Result<String> {
    let response = async {
        let mut stream = TcpStream::connect(addr).await?;
        stream.write_all(word.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    };
    timeout(TIMEOUT, response).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Parses the reply to `srvr`. Returns `None` if the server does not serve.
pub(super) fn info(srvr: &str) -> Option<ServerInfo> {
    let srvr = SrvrReply::parse(srvr);
    let mode = match srvr.mode? {
        "leader" => Mode::Leader,
        "follower" => Mode::Follower,
        "standalone" => Mode::Standalone,
        _ => return None,
    };
    Some(ServerInfo { mode, zxid: srvr.zxid?, connections: srvr.connections?.try_into().ok()? })
}

fn hex(text: &str) -> Option<i64> {
    let digits = text.strip_prefix("0x")?;
    let digits = digits.split(|c: char| !c.is_ascii_hexdigit()).next()?;
    u64::from_str_radix(digits, 16).ok().map(u64::cast_signed)
}

/// Parses the sessions in the leader's reply to `dump`, without the list of ephemeral nodes.
pub(super) fn sessions(dump: &str) -> Vec<i64> {
    let tracked = dump.lines().take_while(|line| !line.starts_with("ephemeral nodes dump"));
    tracked.filter_map(|line| hex(line.trim())).collect()
}

/// Parses the sessions in the reply to `cons`.
pub(super) fn connected(cons: &str) -> Vec<i64> {
    cons.split("sid=").skip(1).filter_map(hex).collect()
}

/// Parses the number of watches in the reply to `wchs`.
pub(super) fn watches(wchs: &str) -> Option<usize> {
    wchs.lines().find_map(|line| line.strip_prefix("Total watches:"))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_of_a_leader_are_parsed() {
        let srvr = "Zookeeper version: 3.8.0\nLatency min/avg/max: 0/3.9/101\nReceived: 10126\n\
            Sent: 12376\nConnections: 1\nOutstanding: 0\nZxid: 0x100006444\nMode: leader\n\
            Node count: 19490\nProposal sizes last/min/max: 87/36/1048055\n";
        let expected = ServerInfo { mode: Mode::Leader, zxid: 0x1_0000_6444, connections: 1 };
        assert_eq!(info(srvr), Some(expected));
        assert_eq!(info("This ZooKeeper instance is not currently serving requests\n"), None);
        let dump = "SessionTracker dump:\nSession Sets (2)/(2):\n0 expire at Fri Nov 20 14:00:00 UTC 2026:\n\
            1 expire at Fri Nov 20 14:00:04 UTC 2026:\n\t0x100000abc\n\t0xffff000000000001\n\
            ephemeral nodes dump:\nSessions with Ephemerals (1):\n0x77:\n\t/x\n";
        assert_eq!(sessions(dump), [0x1_0000_0abc, -0xffff_ffff_ffff]);
        let cons = " /127.0.0.1:1[1](queued=0,recved=1,sent=1,sid=0x10,lop=PING)\n \
            /127.0.0.1:2[0](queued=0,recved=1,sent=0)\n";
        assert_eq!(connected(cons), [16]);
        assert_eq!(watches("3 connections watching 5 paths\nTotal watches:7"), Some(7));
    }
}
