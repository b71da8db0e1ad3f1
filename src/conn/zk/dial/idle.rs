//! Resumes an idle session with one connection at a time, because a restart disconnects a whole fleet at once.
//!
//! A survey costs a connection to each server, and is repeated until an election is over. An idle session instead tries
//! the servers that its last survey found nearest, with a pause after each server that has no quorum. Anything else,
//! such as silence, leads to a survey. So does a call or a lease that depends on the connection.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::timeout;

use super::probe_result::ProbeResult;
use super::probed_server::ProbedServer;
use super::quorum::ELECTION_TIME;
use super::rounds::FIRST_WAIT;
use super::{ATTEMPTS_PER_TIMEOUT, Dial, DialError, Dialled, Failure};
use crate::model::Moment;
use crate::runtime::backoff;
use crate::runtime::join::join_all;

/// The average pause after a server without a quorum.
const PAUSE: Duration = Duration::from_millis(600);
/// How long the name lookups may take. A survey does not wait for the slowest.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// What an address gets in its turn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Session,
    /// The server may be distant, so only a survey can choose it.
    Probe,
}

impl Dial<'_> {
    /// Resumes a session that has the timeout `granted`. Returns `None` if a survey must follow.
    pub(super) async fn resume_idle(
        &mut self,
        granted: Duration,
    ) -> Result<Option<Dialled>, DialError> {
        let servers = self.servers;
        let end = Moment::after(ELECTION_TIME.min(granted / 4));
        let mut turns = VecDeque::new();
        if !servers.backoff.is_suspended() {
            turns = timeout(LOOKUP_TIMEOUT, self.turns()).await.unwrap_or_default();
        }
        while let Some((server, request)) = turns.pop_front()
            && !servers.backoff.is_suspended()
            && !end.is_past()
        {
            let wait = FIRST_WAIT.max(servers.handshakes.session_wait()) + server.round_trips();
            let wait = wait.min(granted / ATTEMPTS_PER_TIMEOUT);
            let result = match request {
                Request::Session => match self.attempt(&server, wait).await {
                    Ok(dialled) => return Ok(Some(dialled)),
                    Err(Failure::OfDial(err)) => return Err(err),
                    Err(Failure::OfServer(result)) => result,
                },
                Request::Probe => timeout(wait, servers.probe_server(server.clone()))
                    .await
                    .map_or(ProbeResult::Silent, |(_, result)| result),
            };
            match result {
                ProbeResult::HungUp | ProbeResult::NoQuorum => {
                    servers.backoff.record(&result, Moment::now());
                    turns.push_back((server, request));
                    servers.backoff.sleep(backoff::about(PAUSE).min(end.remaining())).await;
                }
                // A restart takes longer than an election.
                ProbeResult::Refused(_) | ProbeResult::Failed(_) => {}
                ProbeResult::Silent if request == Request::Session => {
                    servers.handshakes.session_timed_out(wait);
                    break;
                }
                _ => break,
            }
        }
        Ok(None)
    }

    /// Returns the current addresses in the order of their turns; none if a survey is needed at once.
    async fn turns(&self) -> VecDeque<(ProbedServer, Request)> {
        let nearest = self.servers.preference.nearest();
        if nearest.is_empty() {
            return VecDeque::new();
        }
        let mut turns = Vec::new();
        for (host, addresses) in join_all(self.servers.resolver.addresses().await).await {
            for address in addresses.unwrap_or_default() {
                let mut server = ProbedServer::new(host.clone(), address, self.encryption.clone());
                if self.avoided.contains(&server) {
                    return VecDeque::new();
                }
                let rank = nearest.iter().position(|(near, _)| *near == address);
                server.took = rank.map_or(Duration::ZERO, |rank| nearest[rank].1);
                turns.push((rank.unwrap_or(usize::MAX), server));
            }
        }
        turns.sort_by_key(|(rank, _)| *rank);
        let request = |rank| if rank < nearest.len() { Request::Session } else { Request::Probe };
        turns.into_iter().map(|(rank, server)| (server, request(rank))).collect()
    }
}
