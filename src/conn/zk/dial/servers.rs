//! `Servers`: the servers of one ensemble, and what earlier dials have learned about them.
//!
//! A *survey* probes all addresses at once, so that a dial can pick a working server or explain a failure. A host may
//! have several addresses, and any of them may be silent, for example after a machine has died.
//!
//! `ZkConn` makes its own surveys. Callers that speak the protocol themselves share them, and get plain connections.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use zkcells_os::shortage;

use super::handshakes::Handshakes;
use super::leader_sync::{SYNC_WAIT, SurveyCheck};
use super::preference::{Avoided, Preference};
use super::probe::timed_probe;
use super::probe_result::{HostFailures, ProbeResult};
use super::probed_server::ProbedServer;
use super::quorum::QuorumBackoff;
use super::resolve::{self, HostResolver, Lookup};
use super::rounds::{DialEffort, DialStep, Rounds};
use super::stream::ServerStream;
use super::tls::Encryption;
use crate::model::{Auth, Hosts, Moment, Tls};
use crate::runtime::join::join_all;

/// How long to wait for further addresses after the first has responded.
const SERVING_GRACE: Duration = Duration::from_millis(100);
/// How long to wait for further addresses after a response from an address that is avoided or does not confirm
/// that it serves.
const LISTENING_GRACE: Duration = Duration::from_secs(1);
/// The shortest pause between the probes of an address that refuses connections or has no quorum.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How old a survey may be for the first round of a dial.
const SURVEY_AGE: Duration = Duration::from_secs(3);
/// How long the first survey of a dial may take. Each further one gets twice as long.
const FIRST_SURVEY_WAIT: Duration = Duration::from_secs(2);

/// The servers of one ensemble.
pub struct Servers {
    pub(super) resolver: HostResolver,
    tls: Option<Tls>,
    pub(super) handshakes: Handshakes,
    pub(super) preference: Preference,
    pub(crate) backoff: QuorumBackoff,
    /// The credentials that a server has accepted last. They may come from newer files than the configured ones.
    pub(super) accepted: Mutex<Option<Vec<Auth>>>,
    /// The last survey. Callers share it, so that 1,000 connections do not cost 1,000 surveys.
    last_survey: tokio::sync::Mutex<Option<Arc<ProbedEnsemble>>>,
    /// The same for `synced_survey`, with the time at which it started.
    last_synced_survey: tokio::sync::Mutex<Option<(Moment, Arc<ProbedEnsemble>)>>,
}

/// What a connection is for.
pub enum DialPurpose<'a> {
    /// A new session, or a session that only reads.
    Plain,
    /// Resuming a client's session, whose writes may still wait in a follower.
    ResumeWriter {
        /// Whether the client has given up. It may then have a newer connection, which must keep the session.
        has_left: &'a mut (dyn FnMut() -> bool + Send),
    },
}

impl DialPurpose<'_> {
    fn is_abandoned(&mut self) -> bool {
        match self {
            DialPurpose::Plain => false,
            DialPurpose::ResumeWriter { has_left } => has_left(),
        }
    }
}

/// The results of all probes.
#[derive(Default)]
pub(super) struct ProbeSummary {
    /// Addresses to connect to, in the order in which to try them. If no server confirmed that it is serving, the
    /// addresses that accept connections.
    pub(super) candidates: Vec<ProbedServer>,
    pub(super) failures: HostFailures,
    /// Whether a server confirmed that it has a quorum.
    pub(super) is_serving: bool,
    /// Whether a server has passed the check. Otherwise the candidates are full or read-only.
    has_passed: bool,
    /// The hosts that closed the probe's connection without a reply.
    pub(super) hung_up: Vec<String>,
    /// The versions that the servers report, separated by commas.
    pub(super) version: Option<String>,
}

impl ProbeSummary {
    /// Divides `results` into candidates, which are not sorted yet, and further `failures`.
    fn new(results: Vec<(ProbedServer, ProbeResult)>, mut failures: HostFailures) -> Self {
        let is_serving =
            results.iter().any(|(_, result)| matches!(result, ProbeResult::Serves(..)));
        let is_listening = results.iter().any(|(_, result)| *result == ProbeResult::Listens);
        let hung_up = results.iter().filter(|(_, result)| *result == ProbeResult::HungUp);
        let hung_up = hung_up.map(|(server, _)| server.host.clone()).collect();
        let mut candidates = Vec::new();
        let mut versions = Vec::new();
        for (server, result) in results {
            match result {
                ProbeResult::Serves(version, kind) => {
                    candidates.push(ProbedServer { kind, ..server });
                    versions.extend(version);
                }
                ProbeResult::Listens if !is_serving => candidates.push(server),
                ProbeResult::ReadOnly if !is_serving => {
                    candidates.push(ProbedServer { is_read_only: true, ..server });
                }
                // Some proxies do not forward the probe.
                ProbeResult::HungUp if !is_serving && !is_listening => candidates.push(server),
                result => failures.add(&server.host, result),
            }
        }
        versions.sort_unstable();
        versions.dedup();
        let version = (!versions.is_empty()).then(|| versions.join(","));
        let has_passed = is_serving || is_listening;
        ProbeSummary { candidates, failures, is_serving, has_passed, hung_up, version }
    }
}

/// The result of a survey that callers share: a `ProbeSummary` with the read-only servers set apart.
pub struct ProbedEnsemble {
    finished: Moment,
    has_passed: bool,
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

impl ProbedEnsemble {
    /// Returns a survey that could not probe any server.
    fn failed(why: String) -> Self {
        ProbedEnsemble {
            finished: Moment::now(),
            has_passed: false,
            servers: Vec::new(),
            read_only: Vec::new(),
            full: Vec::new(),
            failures: why,
            version: None,
        }
    }
}

impl Servers {
    /// Returns the servers of `hosts`, which are not probed yet.
    pub fn new(hosts: &Hosts, tls: Option<Tls>) -> Self {
        Self::with_lookup(hosts, tls, resolve::system())
    }

    pub(crate) fn with_lookup(hosts: &Hosts, tls: Option<Tls>, lookup: Lookup) -> Self {
        let mut resolver = HostResolver::new(hosts, lookup);
        resolver.verifies_targets = tls.as_ref().is_some_and(|tls| tls.server_name.is_none());
        Servers {
            resolver,
            tls,
            handshakes: Handshakes::default(),
            preference: Preference::default(),
            backoff: QuorumBackoff::default(),
            accepted: Mutex::default(),
            last_survey: tokio::sync::Mutex::default(),
            last_synced_survey: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the servers of other `hosts`, with the same TLS settings and lookup function.
    pub(crate) fn with_hosts(&self, hosts: &Hosts) -> Self {
        Self::with_lookup(hosts, self.tls.clone(), self.resolver.lookup.clone())
    }

    /// Returns the hosts that a dial would try now.
    pub fn hosts(&self) -> Vec<String> {
        self.resolver.hosts()
    }

    /// Prefers the members in `config`, the data of `/zookeeper/config`, to the hosts that were given.
    /// Returns whether it could.
    pub fn follow(&self, config: &[u8]) -> bool {
        self.resolver.follow(config, self.tls.as_ref())
    }

    /// Returns a survey that finished after `since`. If there is none, probes all servers for up to `wait`.
    pub async fn survey(&self, since: Moment, wait: Duration) -> Arc<ProbedEnsemble> {
        // The lock is held during the probes, so that concurrent callers wait for this survey.
        let mut last = self.last_survey.lock().await;
        if let Some(recent) = last.as_ref().filter(|last| last.finished > since) {
            return recent.clone();
        }
        let surveyed = self.new_survey(SurveyCheck::Probe, wait).await;
        last.insert(Arc::new(surveyed.unwrap_or_else(ProbedEnsemble::failed))).clone()
    }

    /// Like `survey`, but prefers the servers that pass `check`.
    ///
    /// If no server passes a `sync`, all are used, because sessions would otherwise expire while commits stall.
    async fn survey_with(
        &self,
        check: SurveyCheck,
        since: Moment,
        wait: Duration,
    ) -> Arc<ProbedEnsemble> {
        if check == SurveyCheck::ProbeAndSync && self.resolver.only_address().await.is_none() {
            let synced = self.synced_survey().await;
            if synced.has_passed {
                return synced;
            }
        }
        self.survey(since, wait).await
    }

    /// Returns the servers that have passed a `sync` that was sent after this call.
    async fn synced_survey(&self) -> Arc<ProbedEnsemble> {
        let called = Moment::now();
        // The lock is held during the survey. All callers that arrive meanwhile share the next one.
        let mut last = self.last_synced_survey.lock().await;
        if let Some((started, survey)) = &*last {
            // A timeout is remembered, so that a client that has given up waiting gets through when it tries again.
            let has_timed_out = !survey.has_passed && started.plus(SYNC_WAIT) <= survey.finished;
            if *started > called || has_timed_out && survey.finished.elapsed() < SURVEY_AGE {
                return survey.clone();
            }
        }
        let started = Moment::now();
        let surveyed = self.new_survey(SurveyCheck::ProbeAndSync, FIRST_SURVEY_WAIT).await;
        let survey = Arc::new(surveyed.unwrap_or_else(ProbedEnsemble::failed));
        *last = Some((started, survey.clone()));
        survey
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
        mut purpose: DialPurpose<'_>,
        handshake: impl Fn(Box<dyn ServerStream>) -> F,
        mut on_survey: impl FnMut(&ProbedEnsemble),
    ) -> Result<(T, SocketAddr), String>
    where
        F: Future<Output = io::Result<T>>,
    {
        let handshakes = &self.handshakes;
        let mut survey_wait = FIRST_SURVEY_WAIT;
        let check = match purpose {
            DialPurpose::Plain => SurveyCheck::Probe,
            DialPurpose::ResumeWriter { .. } => SurveyCheck::ProbeAndSync,
        };
        let mut survey =
            self.survey_with(check, Moment::now().minus(SURVEY_AGE), survey_wait).await;
        let mut in_use_since = Moment::now();
        let mut failures = vec![survey.failures.clone()];
        on_survey(&survey);
        let mut rounds =
            Rounds::new(DialEffort::Thorough, Avoided::default(), self.candidates(&survey))
                .with_first_wait(handshakes.session_wait());
        while let Some(step) = rounds.next_step() {
            if purpose.is_abandoned() {
                return Err("the client has stopped waiting".into());
            }
            let DialStep::Attempt { server, wait } = step else {
                // The next round needs a newer survey, which another caller may have made by now.
                survey_wait = survey_wait.saturating_mul(2);
                survey = self.survey_with(check, in_use_since, survey_wait).await;
                in_use_since = Moment::now();
                failures = vec![survey.failures.clone()];
                on_survey(&survey);
                rounds.surveyed(self.candidates(&survey));
                continue;
            };
            let opening = async {
                let stream = server.connect().await?;
                // In a reconnect storm, the attempt may have waited for seconds.
                if purpose.is_abandoned() {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                handshake(stream).await
            };
            // The time limit starts with the attempt, not with the wait for its turn.
            let attempt = async { timeout(wait + server.round_trips(), opening).await };
            let start = Moment::now();
            match handshakes.with(&server).paced(attempt).await {
                Ok(Ok(opened)) => {
                    handshakes.session_opened(start.elapsed());
                    return Ok((opened, server.address));
                }
                Ok(Err(err)) => {
                    let why = shortage::of(&err).unwrap_or("closed the connection");
                    failures.push(format!("{}: {why}", server.host));
                }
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
        self.preference.sort(&mut all);
        all
    }

    /// Makes dials try `server` last for a while, because it grants sessions but fails requests.
    pub fn demote(&self, server: SocketAddr) {
        self.preference.demote(server);
    }

    /// Resolves all hosts, and leaves out those without an address. It has no deadline of its own.
    pub async fn addresses(&self) -> Vec<SocketAddr> {
        let resolved = join_all(self.resolver.addresses().await).await;
        resolved.into_iter().flat_map(|(_, addresses)| addresses.unwrap_or_default()).collect()
    }

    /// Returns each address of each host without probing it, or why a host has none.
    ///
    /// Resolving the names takes up to `wait`. Reading the TLS files before that has the same limit as in a session.
    pub async fn list(
        &self,
        wait: Duration,
    ) -> Result<Vec<(String, Result<ProbedServer, String>)>, String> {
        let encryption = super::encryption(self).await.map_err(|err| err.why)?;
        let lookups = async { join_all(self.resolver.addresses().await).await };
        let resolved = timeout(wait, lookups).await.map_err(|_| "the name lookup has timed out")?;
        let mut all = Vec::new();
        for (host, addresses) in resolved {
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

    /// Reads the TLS files. It has no deadline of its own.
    pub(super) async fn encryption(&self) -> Result<Option<Encryption>, String> {
        match &self.tls {
            None => Ok(None),
            Some(tls) => Encryption::load(tls.clone()).await.map(Some),
        }
    }

    async fn new_survey(
        &self,
        check: SurveyCheck,
        wait: Duration,
    ) -> Result<ProbedEnsemble, String> {
        let start = Moment::now();
        let loaded = timeout(wait, self.encryption()).await;
        let encryption = loaded.map_err(|_| "reading the TLS files has timed out")??;
        let left = wait.saturating_sub(start.elapsed());
        let mut summary =
            self.probe_all(check, encryption.as_ref(), &Avoided::default(), &[], left).await;
        // A session of a read-only server cannot move to a writable one, so a dial does not use it.
        let read_only: Vec<_> = summary.candidates.extract_if(.., |it| it.is_read_only).collect();
        for server in &read_only {
            summary.failures.add(&server.host, ProbeResult::ReadOnly);
        }
        Ok(ProbedEnsemble {
            finished: Moment::now(),
            has_passed: summary.has_passed,
            servers: summary.candidates,
            read_only,
            full: summary.hung_up,
            failures: summary.failures.to_string(),
            version: summary.version,
        })
    }

    /// Probes every address of every host at once, except those in `skipped`, for up to `limit`.
    ///
    /// While the survey waits for a silent address, it probes again the addresses that refused or had no quorum.
    /// It waits longer for others if a server responds that is `avoided` or has rejected the credentials, and lists
    /// that server last.
    pub(super) async fn probe_all(
        &self,
        check: SurveyCheck,
        encryption: Option<&Encryption>,
        avoided: &Avoided,
        skipped: &[SocketAddr],
        limit: Duration,
    ) -> ProbeSummary {
        let has_rejected = |server: &ProbedServer| self.handshakes.with(server).has_rejected();
        // A `sync` also fails while commits stall, which does not show that the members have moved.
        if check == SurveyCheck::Probe {
            self.resolver.survey_started();
        }
        // Unlike `Instant::now() + limit`, this cannot overflow.
        let deadline = sleep(limit).deadline();
        // A response shortens the wait, so that a silent address does not delay the dial.
        let mut stop_at = deadline;
        let lookups = timeout_at(deadline, self.resolver.addresses()).await.unwrap_or_default();
        let mut lookups: FuturesUnordered<_> = lookups.into_iter().collect();
        let mut resolved: Vec<(String, Vec<SocketAddr>)> = Vec::new();
        let mut probes = FuturesUnordered::new();
        let mut probed_endpoints = HashSet::new();
        let mut results: Vec<(ProbedServer, ProbeResult)> = Vec::new();
        let mut failures = HostFailures::default();
        let mut retries = FuturesUnordered::new();
        // Each host moves from `lookups` to `resolved`, and each of its addresses from `probes` to `results`.
        // An address that is down also enters `retries`. Those may never finish, so they do not keep the loop going.
        while !(lookups.is_empty() && probes.is_empty()) {
            let (server, result): (ProbedServer, ProbeResult) = tokio::select! {
                Some((host, lookup)) = lookups.next() => {
                    let addresses = lookup.unwrap_or_else(|why| {
                        let result = match shortage::behind(&why) {
                            Some(why) => ProbeResult::Shortage(why.into()),
                            None => ProbeResult::Refused(why),
                        };
                        self.backoff.record(&result, Moment::now());
                        failures.add(&host, result);
                        Vec::new()
                    });
                    for &address in &addresses {
                        // Several names may have the same address, but not the same certificate.
                        let endpoint = (address, encryption.map(|_| host.clone()));
                        if !skipped.contains(&address) && probed_endpoints.insert(endpoint) {
                            let server = ProbedServer::new(host.clone(), address, encryption.cloned());
                            probes.push(check.run(self.probe_server(server)));
                        }
                    }
                    resolved.push((host, addresses));
                    continue;
                }
                Some(probed) = probes.next() => probed,
                Some(probed) = retries.next() => probed,
                () = sleep_until(stop_at) => break,
            };
            if matches!(result, ProbeResult::Serves(..) | ProbeResult::NoQuorum) {
                self.resolver.responded(&server.host);
            }
            match result {
                ProbeResult::Serves(..) if !avoided.contains(&server) && !has_rejected(&server) => {
                    stop_at = deadline.min(Instant::now() + SERVING_GRACE);
                }
                // A full server may have room again before the stalled one would be used.
                ProbeResult::HungUp | ProbeResult::Failed(_)
                    if check == SurveyCheck::ProbeAndSync =>
                {
                    retries.push(check.run(self.probe_until_up(server.clone())));
                }
                // The `sync` has shown that it serves.
                ProbeResult::Listens if check == SurveyCheck::ProbeAndSync => {
                    stop_at = deadline.min(Instant::now() + SERVING_GRACE);
                }
                ProbeResult::Serves(..)
                | ProbeResult::Listens
                | ProbeResult::HungUp
                | ProbeResult::ReadOnly => {
                    stop_at = stop_at.min(Instant::now() + LISTENING_GRACE);
                }
                ProbeResult::NoQuorum | ProbeResult::Refused(_) | ProbeResult::Shortage(_) => {
                    retries.push(check.run(self.probe_until_up(server.clone())));
                }
                _ => {}
            }
            // The result of a retry replaces the earlier failure.
            results.retain(|(old, _)| old.address != server.address || old.host != server.host);
            results.push((server, result));
        }
        // Before the deadline, a host without a result may only be far away.
        if Instant::now() >= deadline {
            for host in self.silent_hosts(&resolved, &results, skipped) {
                failures.add(&host, ProbeResult::Silent);
            }
        }
        let mut summary = ProbeSummary::new(results, failures);
        self.preference.sort(&mut summary.candidates);
        // This sort is stable, so the preference still decides among equals.
        summary
            .candidates
            .sort_by_cached_key(|server| (has_rejected(server), avoided.rank(server)));
        summary
    }

    /// Returns the hosts that are not `resolved`, or have an address that was probed but is not in `results`.
    fn silent_hosts(
        &self,
        resolved: &[(String, Vec<SocketAddr>)],
        results: &[(ProbedServer, ProbeResult)],
        skipped: &[SocketAddr],
    ) -> Vec<String> {
        let is_done = |address: &SocketAddr| {
            skipped.contains(address)
                || results.iter().any(|(server, _)| server.address == *address)
        };
        let mut hosts = self.resolver.hosts();
        hosts.retain(|host| {
            !resolved.iter().any(|(name, addresses)| name == host && addresses.iter().all(is_done))
        });
        hosts
    }

    /// Probes an address until its server has started, or has joined a quorum.
    async fn probe_until_up(&self, server: ProbedServer) -> (ProbedServer, ProbeResult) {
        loop {
            let failed = Moment::now();
            sleep(PROBE_INTERVAL).await;
            self.backoff.finish_pause(failed).await;
            let (server, result) = self.probe_server(server.clone()).await;
            if matches!(
                result,
                ProbeResult::Serves(..) | ProbeResult::Listens | ProbeResult::ReadOnly
            ) {
                return (server, result);
            }
        }
    }

    /// Probes one address, on one connection after another while it is silent. Never returns if it stays silent; the
    /// caller has a deadline. Also returns `server` with the duration of the successful probe.
    ///
    /// Callers share the probe that is pending.
    pub(super) async fn probe_server(&self, server: ProbedServer) -> (ProbedServer, ProbeResult) {
        loop {
            let contact = self.handshakes.with(&server);
            let probe = timed_probe(contact.clone(), server.clone());
            match contact.join_probe(probe).await {
                None | Some((ProbeResult::Silent, _)) => {}
                Some((result, took)) => {
                    self.backoff.record(&result, Moment::now());
                    return (ProbedServer { took, ..server }, result);
                }
            }
        }
    }
}
