//! `Servers`: plain connections to the servers of an ensemble, for callers that speak the protocol themselves.
//!
//! It shares name lookup, probing, the dial loop and TLS with `ZkConn`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;

use super::preference::Avoided;
use super::probe::survey;
use super::probe_result::ProbeResult;
use super::probed_server::{ProbedServer, ServerStream};
use super::resolve::{self, HostResolver};
use super::rounds::{DialEffort, DialStep, Rounds};
use super::tls::Encryption;
use crate::model::{Hosts, Moment, Tls};

/// How old a survey may be for the first round of a dial.
const SURVEY_AGE: Duration = Duration::from_secs(3);

/// How long the first survey of a dial may take. Each further one gets twice as long.
const FIRST_SURVEY_WAIT: Duration = Duration::from_secs(2);

/// The servers of one ensemble.
pub struct Servers {
    resolver: Arc<HostResolver>,
    tls: Option<Box<Tls>>,
    /// The last survey. Callers share it, so that 1,000 connections do not cost 1,000 surveys.
    last: Mutex<Option<Arc<ProbedEnsemble>>>,
}

/// The result of probing all servers.
pub struct ProbedEnsemble {
    finished: Moment,
    /// The servers worth connecting to.
    pub servers: Vec<ProbedServer>,
    /// The servers that have no quorum, and serve only clients that allow read-only mode.
    pub read_only: Vec<ProbedServer>,
    /// The hosts that close connections at once, as they do when `maxClientCnxns` is reached.
    pub full: Vec<String>,
    /// Why the other hosts cannot be used.
    pub failures: String,
    /// The versions that the servers report, separated by commas.
    pub version: Option<String>,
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

    /// Returns the hosts that a dial would try now.
    pub fn hosts(&self) -> Vec<String> {
        self.resolver.hosts()
    }

    /// Prefers the members in `config`, the data of `/zookeeper/config`, to the hosts that were given.
    pub fn follow(&self, config: &[u8]) {
        self.resolver.follow(config, self.tls.as_deref());
    }

    /// Returns a survey that finished after `since`. If there is none, probes all servers for up to `wait`.
    pub async fn survey(&self, since: Moment, wait: Duration) -> Arc<ProbedEnsemble> {
        let mut last = self.last.lock().await;
        if let Some(recent) = last.as_ref().filter(|last| last.finished > since) {
            return recent.clone();
        }
        let surveyed = self.probe(wait).await.unwrap_or_else(|failures| ProbedEnsemble {
            finished: Moment::now(),
            servers: Vec::new(),
            read_only: Vec::new(),
            full: Vec::new(),
            failures,
            version: None,
        });
        last.insert(Arc::new(surveyed)).clone()
    }

    /// Connects to one server after the other until `handshake` succeeds, and returns its result with the address.
    ///
    /// `on_survey` sees each survey that is used. It keeps trying while a server is silent, so it needs a deadline.
    ///
    /// # Errors
    ///
    /// The failures of all hosts, in one line.
    pub async fn dial<T, F>(
        &self,
        handshake: impl Fn(Box<dyn ServerStream>) -> F,
        mut on_survey: impl FnMut(&ProbedEnsemble),
    ) -> Result<(T, SocketAddr), String>
    where
        F: Future<Output = io::Result<T>>,
    {
        let handshakes = &self.resolver.handshakes;
        let mut survey_wait = FIRST_SURVEY_WAIT;
        let mut survey = self.survey(Moment::now().minus(SURVEY_AGE), survey_wait).await;
        let mut in_use_since = Moment::now();
        let mut failures = vec![survey.failures.clone()];
        on_survey(&survey);
        let mut rounds =
            Rounds::new(DialEffort::Thorough, Avoided::default(), self.candidates(&survey))
                .with_first_wait(handshakes.session_wait());
        while let Some(step) = rounds.next_step() {
            let DialStep::Attempt { server, wait } = step else {
                survey_wait = survey_wait.saturating_mul(2);
                survey = self.survey(in_use_since, survey_wait).await;
                in_use_since = Moment::now();
                failures = vec![survey.failures.clone()];
                on_survey(&survey);
                rounds.surveyed(self.candidates(&survey));
                continue;
            };
            let opening = async { handshake(server.connect().await?).await };
            // The time limit starts with the attempt, not with the wait for its turn.
            let attempt = async { timeout(wait + server.round_trips(), opening).await };
            let start = Moment::now();
            match server.paced(attempt).await {
                Ok(Ok(opened)) => {
                    handshakes.session_opened(start.elapsed());
                    return Ok((opened, server.address));
                }
                Ok(Err(_)) => failures.push(format!("{}: closed the connection", server.host)),
                Err(_) => {
                    handshakes.session_timed_out(wait);
                    rounds.timed_out(&server);
                }
            }
        }
        failures.retain(|failure| !failure.is_empty());
        failures.dedup();
        Err(failures.join("; "))
    }

    /// Orders the servers anew, which spreads the callers that share `survey`.
    fn candidates(&self, survey: &ProbedEnsemble) -> Vec<ProbedServer> {
        let mut all = survey.servers.clone();
        self.resolver.preference.sort(&mut all, |found| (found.address, found.took));
        all
    }

    /// Makes dials try `server` last for a while, because it grants sessions but fails requests.
    pub fn demote(&self, server: SocketAddr) {
        self.resolver.preference.demote(server);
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
            let server = |address| ProbedServer::new(host.clone(), address, encryption.clone());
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

    async fn probe(&self, wait: Duration) -> Result<ProbedEnsemble, String> {
        let start = Moment::now();
        let loaded = timeout(wait, self.encryption()).await;
        let encryption = loaded.map_err(|_| "reading the TLS files has timed out")??;
        let left = wait.saturating_sub(start.elapsed());
        let mut found =
            survey(&self.resolver, encryption.as_ref(), &Avoided::default(), &[], left).await;
        // A session of a read-only server cannot move to a writable one, so a dial does not use it.
        let read_only: Vec<_> = found.candidates.extract_if(.., |it| it.is_read_only).collect();
        for server in &read_only {
            found.failures.add(&server.host, ProbeResult::ReadOnly);
        }
        Ok(ProbedEnsemble {
            finished: Moment::now(),
            servers: found.candidates,
            read_only,
            full: found.hung_up,
            failures: found.failures.to_string(),
            version: found.version,
        })
    }
}
