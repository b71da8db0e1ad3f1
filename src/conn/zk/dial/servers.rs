//! `Servers`: plain connections to the servers of an ensemble, for callers that speak the protocol themselves.
//!
//! It shares name lookup, probing and TLS with `ZkConn`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::probe::{Avoided, Candidate, HostFailures, ProbeResult, survey};
use super::resolve::{self, HostResolver};
use super::stream::{self, Stream};
use super::tls::Encryption;
use crate::model::{Deadline, Hosts, Tls};

/// How many handshakes a server gets at once. Its listen backlog is 50 by default, and a connection that does not
/// fit waits for retransmissions, 1 s and longer. The handshakes of two surveys can overlap.
const MAX_HANDSHAKES: usize = 24;

/// The servers of one ensemble.
pub(crate) struct Servers {
    resolver: Arc<HostResolver>,
    tls: Option<Tls>,
    /// The last survey. Callers share it, so that 1,000 connections do not cost 1,000 surveys.
    last: Mutex<Option<Arc<ProbedEnsemble>>>,
}

/// The result of probing all servers.
pub(crate) struct ProbedEnsemble {
    finished: Deadline,
    /// The servers worth connecting to.
    pub(crate) servers: Vec<ProbedServer>,
    /// The hosts that close connections at once, as they do when `maxClientCnxns` is reached.
    pub(crate) full: Vec<String>,
    /// Why the other hosts cannot be used.
    pub(crate) failures: String,
}

/// One address of one host.
pub(crate) struct ProbedServer {
    candidate: Candidate,
    encryption: Option<Encryption>,
    handshakes: Semaphore,
}

impl Servers {
    pub(crate) fn new(hosts: &Hosts, tls: Option<Tls>) -> Self {
        Servers {
            resolver: HostResolver::new(hosts, resolve::system()),
            tls,
            last: Mutex::default(),
        }
    }

    /// Returns a survey that finished after `since`. If there is none, probes all servers for up to `wait`.
    pub(crate) async fn survey(&self, since: Deadline, wait: Duration) -> Arc<ProbedEnsemble> {
        let mut last = self.last.lock().await;
        if let Some(recent) = last.as_ref().filter(|last| last.finished > since) {
            return recent.clone();
        }
        let probed = timeout(wait, self.probe()).await.unwrap_or_else(|_| {
            let mut failures = HostFailures::default();
            self.resolver.hosts().for_each(|host| failures.add(host, ProbeResult::Silent));
            Err(failures.to_string())
        });
        let surveyed = probed.unwrap_or_else(|failures| ProbedEnsemble {
            finished: Deadline::now(),
            servers: Vec::new(),
            full: Vec::new(),
            failures,
        });
        last.insert(Arc::new(surveyed)).clone()
    }

    async fn probe(&self) -> Result<ProbedEnsemble, String> {
        let encryption = match &self.tls {
            None => None,
            Some(tls) => Some(Encryption::load(tls.clone()).await?),
        };
        let found = survey(&self.resolver, encryption.as_ref(), &Avoided::default()).await;
        let server = |candidate| ProbedServer {
            candidate,
            encryption: encryption.clone(),
            handshakes: Semaphore::new(MAX_HANDSHAKES),
        };
        Ok(ProbedEnsemble {
            finished: Deadline::now(),
            servers: found.candidates.into_iter().map(server).collect(),
            full: found.hung_up,
            failures: found.failures.to_string(),
        })
    }
}

impl ProbedServer {
    pub(crate) fn host(&self) -> &str {
        &self.candidate.host
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.candidate.address
    }

    /// Returns how long the probe took.
    pub(crate) fn latency(&self) -> Duration {
        self.candidate.took
    }

    /// Opens a connection, once the server has room for another handshake. It has no deadline of its own.
    ///
    /// Keep the permit until the server has replied to the handshake.
    pub(crate) async fn connect(&self) -> io::Result<(Box<dyn Stream>, SemaphorePermit<'_>)> {
        let permit = self.handshakes.acquire().await.map_err(io::Error::other)?;
        Ok((stream::connect(self.candidate.clone(), self.encryption.clone()).await?, permit))
    }
}
