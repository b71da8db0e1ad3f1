//! `Servers`: plain connections to the servers of an ensemble, for callers that speak the protocol themselves.
//!
//! It shares name lookup, probing and TLS with `ZkConn`.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

use super::probe::{Avoided, Candidate, HostFailures, ProbeResult, survey};
use super::resolve::{self, HostResolver};
use super::stream::{self, Stream};
use super::tls::Encryption;
use crate::model::{Deadline, Hosts, Tls};

/// How many connections to a server start at once. Its listen backlog is 50 by default, and a connection that does not
/// fit waits for retransmissions, 1 s and longer. The connections of two surveys can overlap.
const BURST: usize = 24;

/// How long a connection counts towards [`BURST`] at most. So a distant or frozen server still gets 1,200 a second.
const BURST_TIME: Duration = Duration::from_millis(20);

/// The servers of one ensemble.
pub struct Servers {
    resolver: Arc<HostResolver>,
    tls: Option<Box<Tls>>,
    /// The last survey. Callers share it, so that 1,000 connections do not cost 1,000 surveys.
    last: Mutex<Option<Arc<ProbedEnsemble>>>,
}

/// The result of probing all servers.
pub struct ProbedEnsemble {
    finished: Deadline,
    /// The servers worth connecting to.
    pub servers: Vec<ProbedServer>,
    /// The hosts that close connections at once, as they do when `maxClientCnxns` is reached.
    pub full: Vec<String>,
    /// Why the other hosts cannot be used.
    pub failures: String,
    /// The versions that the servers report, separated by commas.
    pub version: Option<String>,
}

/// One address of one host.
pub struct ProbedServer {
    candidate: Candidate,
    encryption: Option<Encryption>,
    /// Limits how fast connections to this server are opened.
    pub pace: DialPace,
}

impl Servers {
    /// Returns the servers of `hosts`, which are not probed yet.
    pub fn new(hosts: &Hosts, tls: Option<Tls>) -> Self {
        Servers {
            resolver: HostResolver::new(hosts, resolve::system()),
            tls: tls.map(Box::new),
            last: Mutex::default(),
        }
    }

    /// Returns a survey that finished after `since`. If there is none, probes all servers for up to `wait`.
    pub async fn survey(&self, since: Deadline, wait: Duration) -> Arc<ProbedEnsemble> {
        let mut last = self.last.lock().await;
        if let Some(recent) = last.as_ref().filter(|last| last.finished > since) {
            return recent.clone();
        }
        let probed = timeout(wait, self.probe())
            .await
            .unwrap_or_else(|_| Err(HostFailures::all_silent(&self.resolver).to_string()));
        let surveyed = probed.unwrap_or_else(|failures| ProbedEnsemble {
            finished: Deadline::now(),
            servers: Vec::new(),
            full: Vec::new(),
            failures,
            version: None,
        });
        last.insert(Arc::new(surveyed)).clone()
    }

    /// Resolves all hosts, and leaves out those without an address. It has no deadline of its own.
    pub async fn addresses(&self) -> Vec<SocketAddr> {
        let found = futures::future::join_all(self.resolver.addresses().await).await;
        found.into_iter().flat_map(|(_, addresses)| addresses.unwrap_or_default()).collect()
    }

    /// Returns each address of each host without probing it, or why a host has none. Takes up to `wait`.
    pub async fn list(
        &self,
        wait: Duration,
    ) -> Result<Vec<(String, Result<ProbedServer, String>)>, String> {
        let encryption = self.encryption().await?;
        let lookups = async { futures::future::join_all(self.resolver.addresses().await).await };
        let found = timeout(wait, lookups).await.map_err(|_| "the name lookup has timed out")?;
        let mut all = Vec::new();
        for (host, addresses) in found {
            let server = |address| {
                let candidate = Candidate::new(host.clone(), address);
                ProbedServer { candidate, encryption: encryption.clone(), pace: DialPace::new() }
            };
            match addresses {
                Ok(addresses) => {
                    all.extend(addresses.into_iter().map(|it| (host.clone(), Ok(server(it)))))
                }
                Err(why) => all.push((host, Err(why))),
            }
        }
        Ok(all)
    }

    async fn encryption(&self) -> Result<Option<Encryption>, String> {
        match &self.tls {
            None => Ok(None),
            Some(tls) => Encryption::load(Tls::clone(tls)).await.map(Some),
        }
    }

    async fn probe(&self) -> Result<ProbedEnsemble, String> {
        let encryption = self.encryption().await?;
        let mut found = survey(&self.resolver, encryption.as_ref(), &Avoided::default()).await;
        // A session of a read-only server cannot move to a writable one, so callers never ask for it.
        for server in found.candidates.extract_if(.., |server| server.is_read_only) {
            found.failures.add(&server.host, ProbeResult::ReadOnly);
        }
        let server = |candidate| ProbedServer {
            candidate,
            encryption: encryption.clone(),
            pace: DialPace::new(),
        };
        Ok(ProbedEnsemble {
            finished: Deadline::now(),
            servers: found.candidates.into_iter().map(server).collect(),
            full: found.hung_up,
            failures: found.failures.to_string(),
            version: found.version,
        })
    }
}

impl ProbedServer {
    /// Returns the host as it is configured.
    pub fn host(&self) -> &str {
        &self.candidate.host
    }

    /// Returns the resolved address.
    pub fn address(&self) -> SocketAddr {
        self.candidate.address
    }

    /// Returns how long the probe took.
    pub fn latency(&self) -> Duration {
        self.candidate.took
    }

    /// Returns the reason for an error of [`connect`](Self::connect).
    pub fn explain(&self, err: &io::Error) -> String {
        self.encryption.as_ref().map_or_else(|| resolve::error_text(err), |tls| tls.explain(err))
    }

    /// Opens a connection. It has no deadline of its own.
    pub async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        stream::connect(self.candidate.clone(), self.encryption.clone()).await
    }
}

/// Connects to `host`, which has a port and may speak any protocol. It has no deadline of its own.
pub async fn connect_to_host(host: &str, tls: Option<Tls>) -> Result<Box<dyn Stream>, String> {
    let stream = tokio::net::TcpStream::connect(host).await;
    let stream = stream.map_err(|err| resolve::error_text(&err))?;
    let Some(tls) = tls else { return Ok(Box::new(stream)) };
    let encryption = Encryption::load(tls).await?;
    let encrypted = encryption.handshake(host, stream).await;
    Ok(Box::new(encrypted.map_err(|err| encryption.explain(&err))?))
}

/// Spreads a burst of connections to one server over time.
pub struct DialPace(Semaphore);

impl DialPace {
    fn new() -> Self {
        DialPace(Semaphore::new(BURST))
    }

    /// Runs `attempt`, which connects and does the handshake, when its turn has come.
    pub async fn run<T>(&self, attempt: impl Future<Output = T>) -> T {
        let (permit, mut attempt) = (self.0.acquire().await, pin!(attempt));
        if let Ok(done) = timeout(BURST_TIME, &mut attempt).await {
            return done;
        }
        drop(permit);
        attempt.await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use futures::future::join_all;
    use tokio::sync::Barrier;

    use super::*;

    #[tokio::test]
    async fn slow_handshakes_are_spread_out_but_do_not_wait_for_each_other() {
        let (pace, all_started, start) = (DialPace::new(), Barrier::new(5 * BURST), Instant::now());
        let attempts = join_all((0..5 * BURST).map(|_| pace.run(all_started.wait())));
        timeout(Duration::from_secs(60), attempts).await.unwrap();
        assert!(start.elapsed() >= 4 * BURST_TIME);
    }
}
