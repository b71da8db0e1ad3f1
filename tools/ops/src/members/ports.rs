//! Tries the ports that voters need for the next election. A running ensemble does not use them.

use std::io::ErrorKind;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use zkcells_wire::membership::Member;

use super::observed::{Observed, PeerPorts, PortState, Survey};
use super::roster::Roster;

impl Survey {
    /// Connects to the election port of each voter that commits, and to the quorum port of each follower.
    pub(crate) async fn add_peer_ports(&mut self) {
        let roster = Roster::of(self);
        // The `server.N` lines of the leader's configuration are preferred. The leader often lists itself as 0.0.0.0,
        // so the lines of the other members serve as a fallback.
        let others = roster.committing().filter_map(|(_, it)| it.membership());
        let lines: Vec<Member> =
            roster.membership.clone().into_iter().chain(others).flat_map(|it| it.members).collect();
        let mut attempts = Vec::new();
        for row in roster.voters().filter(|row| row.commits()) {
            let line =
                lines.iter().find(|it| Some(it.id) == row.status.id && !it.has_wildcard_host());
            if let (Some(line), Some(server)) = (line, row.observed()) {
                attempts.push(try_ports(line, server, self.probe_timeout));
            }
        }
        self.peer_ports = join_all(attempts).await.into_iter().collect();
    }
}

async fn try_ports(line: &Member, server: &Observed, wait: Duration) -> (u64, PeerPorts) {
    let is_remote = server.address.is_some_and(|address| !address.ip().is_loopback());
    let try_port = async |port: u16| {
        let found = timeout(wait, lookup_host(format!("{}:{port}", line.host))).await;
        // On this machine, a loopback address would be some other server's.
        let found = found.into_iter().flatten().flatten();
        let addresses: Vec<_> = found.filter(|it| !(is_remote && it.ip().is_loopback())).collect();
        if addresses.is_empty() {
            return PortState::Unreachable(format!("{} has no address here", line.host));
        }
        match timeout(wait, TcpStream::connect(&addresses[..])).await {
            Ok(Ok(_)) => PortState::Open,
            Ok(Err(err)) => match err.kind() {
                ErrorKind::ConnectionRefused => PortState::Refused,
                ErrorKind::HostUnreachable | ErrorKind::PermissionDenied | ErrorKind::TimedOut => {
                    PortState::Filtered
                }
                kind => PortState::Unreachable(kind.to_string()),
            },
            Err(_) => PortState::Filtered,
        }
    };
    let election = try_port(line.election_port).await;
    let is_follower = server.latest().mode == Some("follower");
    let quorum = match election {
        PortState::Open if is_follower => Some(try_port(line.quorum_port).await),
        _ => None,
    };
    (line.id, PeerPorts { election, quorum })
}
