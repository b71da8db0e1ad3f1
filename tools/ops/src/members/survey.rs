//! Finds the members of an ensemble, and tries each of them.
//!
//! 1. Each address is asked for `srvr`, opens a session, reads the configuration, and commits a transaction that
//!    changes nothing. Members that a configuration names are tried as soon as it is read.
//! 2. The leader reports its zxid, and each other server must reach it.
//! 3. The leader resumes the session of each other server. A leader of another ensemble does not know it.
//!
//! The addresses are tried concurrently, so any number of frozen servers costs one timeout.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, timeout};
use zkcells::internal::servers::{ProbedServer, ServerSession, Servers};
use zkcells::internal::wall_clock;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Hosts, Mode, SessionOptions, ZkPath};
use zkcells_wire::membership::{CONFIG_NODE, is_loopback};

use super::observed::{Observed, Resumption, Source, Survey, WriteTest, epoch_of, parse};
use super::words::{FLUSHES, Prober, WordReply};
use crate::model::{CheckOptions, Lag, Target};
use crate::reservation;

/// The most addresses that one survey tries.
const MAX_ADDRESSES: usize = 64;
/// The most bytes of `/zookeeper/config` that are kept.
const MAX_CONFIG_BYTES: usize = 64 << 10;
/// The first pause between two polls of a server that has not caught up. Each further pause is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
/// How long a zxid must stand still before the numbers of nodes are compared. `srvr` does not read both at once.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// How often a server may hang up on a new session before the write test fails.
const MAX_HANDSHAKES: usize = 10;
/// A path whose parent never exists.
const MISSING: &str = "/zookeeper/config/missing/probe";

/// A survey, and the means to ask its servers again.
pub(crate) struct Surveyed {
    pub(crate) survey: Survey,
    /// One for each of the survey's servers; `None` for a host without an address.
    pub(crate) probers: Vec<Option<Arc<Prober>>>,
}

/// A host to try, and why.
#[derive(Clone)]
struct Candidate {
    hosts: Hosts,
    source: Source,
    expected_id: Option<u64>,
}

/// An address that is being tried, or has been. Several candidates may resolve to it.
struct KnownAddress {
    host: String,
    /// `None` if `host` could not be resolved.
    address: Option<SocketAddr>,
    source: Source,
    expected_id: Option<u64>,
}

impl KnownAddress {
    fn is_same(&self, host: &str, address: Option<SocketAddr>) -> bool {
        self.address == address && (address.is_some() || self.host == host)
    }

    /// Adds what another `candidate` with this address knows about it.
    fn merge(&mut self, candidate: &Candidate) {
        self.expected_id = self.expected_id.or(candidate.expected_id);
        if candidate.source == Source::ConnectString {
            self.source = candidate.source;
        }
    }
}

/// One address after its first step.
struct Tried {
    observed: Observed,
    prober: Option<Arc<Prober>>,
    session: Option<ServerSession>,
}

/// A finished step of the search for members.
enum Discovery {
    /// With each host of the candidate, and its server or why it has none.
    Resolved(Candidate, Vec<(String, Result<ProbedServer, String>)>),
    /// With the position of the address in the order of discovery.
    Tried(usize, Box<Tried>),
}

/// Which servers are tried.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    Listed,
    AllMembers,
}

struct Surveyor<'a> {
    reach: Reach,
    target: &'a Target,
    options: &'a CheckOptions,
    session_options: SessionOptions,
}

/// Surveys the servers of `target`.
pub(crate) async fn survey(target: &Target, options: &CheckOptions) -> Surveyed {
    let surveyor = Surveyor::new(target, options, Reach::AllMembers);
    let mut all = surveyor.try_all().await;
    let mut survey = surveyor.record(&all);
    if let Some(session) = survey.reference().and_then(|index| all.get(index)?.session.as_ref()) {
        let listed = timeout(options.probe_timeout, reservation::list(session)).await;
        survey.reservations = listed.ok().and_then(Result::ok);
    }
    if all.len() > 1 || survey.membership().is_some() {
        surveyor.compare(&all, &mut survey).await;
    }
    surveyor.close(&mut all).await;
    Surveyed { survey, probers: all.into_iter().map(|tried| tried.prober).collect() }
}

/// Tries only the servers in the connect string of `target`, and does not compare them.
pub(crate) async fn survey_listed(target: &Target, options: &CheckOptions) -> Survey {
    let surveyor = Surveyor::new(target, options, Reach::Listed);
    let mut all = surveyor.try_all().await;
    surveyor.close(&mut all).await;
    surveyor.record(&all)
}

impl<'a> Surveyor<'a> {
    fn new(target: &'a Target, options: &'a CheckOptions, reach: Reach) -> Self {
        Surveyor { reach, target, options, session_options: target.config.session_options(None) }
    }

    fn record(&self, all: &[Tried]) -> Survey {
        let mut probers = all.iter().filter_map(|tried| tried.prober.as_ref());
        Survey {
            probe_timeout: self.options.probe_timeout,
            servers: all.iter().map(|tried| tried.observed.clone()).collect(),
            time: wall_clock().as_secs(),
            client_certificate_expiry: probers.find_map(|it| it.server.client_certificate_expiry()),
            ..Survey::default()
        }
    }

    async fn close(&self, all: &mut [Tried]) {
        let sessions: Vec<_> = all.iter_mut().filter_map(|tried| tried.session.take()).collect();
        let closing = join_all(sessions.iter().map(|it| it.close()));
        // A session that cannot be closed expires.
        let _ = timeout(self.options.probe_timeout, closing).await;
    }

    /// Tries each address of the connect string, and each that a configuration names, once.
    async fn try_all(&self) -> Vec<Tried> {
        let Some(hosts) = self.target.hosts() else { return Vec::new() };
        let mut steps: FuturesUnordered<BoxFuture<'_, Discovery>> = FuturesUnordered::new();
        // One lookup for each host, so that a slow name does not hide the others.
        let each = hosts.hosts().iter().filter_map(|host| host.parse().ok());
        let listed =
            each.map(|hosts| Candidate { hosts, source: Source::ConnectString, expected_id: None });
        steps.extend(listed.map(|candidate| self.resolve(candidate).boxed()));

        let mut known: Vec<KnownAddress> = Vec::new();
        let mut followed = HashSet::new();
        let mut all = Vec::new();
        while let Some(step) = steps.next().await {
            match step {
                Discovery::Resolved(candidate, found) => {
                    for (host, server) in found {
                        let address = server.as_ref().ok().map(ProbedServer::address);
                        let earlier = known.iter_mut().find(|it| it.is_same(&host, address));
                        if let Some(earlier) = earlier {
                            earlier.merge(&candidate);
                        } else if known.len() < MAX_ADDRESSES {
                            let position = known.len();
                            known.push(KnownAddress {
                                host: host.clone(),
                                address,
                                source: candidate.source,
                                expected_id: candidate.expected_id,
                            });
                            let trying = self.try_one(host, server, candidate.source);
                            steps.push(
                                trying
                                    .map(move |it| Discovery::Tried(position, Box::new(it)))
                                    .boxed(),
                            );
                        }
                    }
                }
                Discovery::Tried(position, tried) => {
                    let listed = known.iter().filter(|it| it.source == Source::ConnectString);
                    let listed: Vec<_> = listed.map(|it| it.host.clone()).collect();
                    for candidate in self.candidates_of(&tried.observed, &listed) {
                        if followed.len() < MAX_ADDRESSES
                            && followed.insert(candidate.hosts.clone())
                        {
                            steps.push(self.resolve(candidate).boxed());
                        }
                    }
                    all.push((position, *tried));
                }
            }
        }
        all.sort_by_key(|(position, _)| *position);
        let mut all: Vec<Tried> = all.into_iter().map(|(_, tried)| tried).collect();
        // Further candidates may have been merged since an address was tried.
        for (tried, known) in all.iter_mut().zip(known) {
            tried.observed.source = known.source;
            tried.observed.expected_id = known.expected_id;
        }
        // The order of discovery depends on timing, so the result follows the connect string instead.
        let place =
            |host: &String| hosts.hosts().iter().position(|it| it == host).unwrap_or(usize::MAX);
        all.sort_by_key(|it| {
            (place(&it.observed.host), it.observed.host.clone(), it.observed.address)
        });
        all
    }

    /// Returns the members that the configuration of `server` names.
    fn candidates_of(&self, server: &Observed, listed: &[String]) -> Vec<Candidate> {
        let membership = server.membership().filter(|_| self.reach == Reach::AllMembers);
        let membership = membership.unwrap_or_default();
        let transport = self.target.transport();
        let is_remote = server.address.is_some_and(|address| !address.ip().is_loopback());
        let candidate = |member| {
            let address = membership.address_for(member, listed, transport)?;
            // On this machine, that address would be some other server.
            let is_local = is_loopback(&address);
            let is_stated = member.client_address().as_ref() == Some(&address);
            let source = if is_stated { Source::Membership } else { Source::Guess };
            let hosts = address.parse().ok().filter(|_| !(is_local && is_remote))?;
            Some(Candidate { hosts, source, expected_id: Some(member.id) })
        };
        membership.members.iter().filter_map(candidate).collect()
    }

    async fn resolve(&self, candidate: Candidate) -> Discovery {
        let servers = Servers::new(&candidate.hosts, self.target.config.tls.clone());
        let found = servers.list(self.options.probe_timeout).await;
        let found = found.unwrap_or_else(|why| vec![(candidate.hosts.to_string(), Err(why))]);
        Discovery::Resolved(candidate, found)
    }

    async fn try_one(
        &self,
        host: String,
        server: Result<ProbedServer, String>,
        source: Source,
    ) -> Tried {
        let server = match server {
            Ok(server) => server,
            Err(why) => {
                let observed = Observed::new(host, source, WordReply::Unreachable(why));
                return Tried { observed, prober: None, session: None };
            }
        };
        let CheckOptions { probe_timeout, read_timeout, .. } = *self.options;
        let mut prober = Prober {
            server,
            admin: None,
            probe_timeout,
            read_timeout,
            has_timed_out: false.into(),
        };
        let (srvr, certificate_expiry) = prober.srvr_and_expiry().await;
        let mut observed = Observed { certificate_expiry, ..Observed::new(host, source, srvr) };
        observed.address = Some(prober.server.address());
        let mut session = None;
        let is_reachable = matches!(observed.srvr, WordReply::Text(_) | WordReply::HungUp);
        if is_reachable && !observed.first().is_not_serving {
            observed.admin_problem = self.find_admin(&mut prober).await.err();
            let (before, settings) = futures::join!(prober.metrics(), prober.settings());
            let (settings, members) = settings.unzip();
            observed.settings = settings;
            observed.conf_members = members.flatten().filter(|it| it.len() <= MAX_CONFIG_BYTES);
            observed.properties = prober.properties().await;
            let writing = self.test_write(&prober.server, &mut session, &mut observed.config);
            observed.write = Some(match timeout(probe_timeout, writing).await {
                Ok(Ok(committed)) => committed,
                Ok(Err(err)) if err.kind() == ErrorKind::AuthFailed => {
                    WriteTest::Rejected(reason(&err))
                }
                Ok(Err(err)) => WriteTest::Failed(reason(&err)),
                Err(_) => WriteTest::TimedOut,
            });
            if let Some(before) = before {
                // Polls until the server has flushed its log. Without a commit, one poll is enough: there may be
                // nothing to flush, or the write test has already waited for the whole timeout.
                let wait =
                    if observed.session().is_some() { probe_timeout } else { Duration::ZERO };
                let mut polls = Polls::during(wait);
                while polls.next().await {
                    observed.metrics = prober.metrics().await.map(|after| (before.clone(), after));
                    if observed.growth(FLUSHES) != Some(0) {
                        break;
                    }
                }
            }
        }
        observed.has_timed_out = prober.take_timeout();
        // Closing a session that commits nothing would cost another timeout.
        let session = session.filter(|_| observed.session().is_some());
        Tried { observed, prober: Some(Arc::new(prober)), session }
    }

    async fn find_admin(&self, prober: &mut Prober) -> Result<(), String> {
        let CheckOptions { admin_ports, admin_ca, .. } = self.options;
        if admin_ports.is_empty() {
            return Ok(());
        }
        let mut https = self.target.config.tls.clone().unwrap_or_default();
        https.ca = admin_ca.clone().or(https.ca);
        prober.find_admin(admin_ports, &https, self.target.transport()).await
    }

    /// Opens a session, commits through it, and reads the configuration.
    ///
    /// `session` and `config` are out-parameters, because the caller may cancel this future at its timeout.
    async fn test_write(
        &self,
        server: &ProbedServer,
        session: &mut Option<ServerSession>,
        config: &mut Option<String>,
    ) -> Result<WriteTest, Error> {
        let session = session.insert(open_session(server, &self.session_options).await?);
        // With local sessions, the handshake alone does not need a quorum.
        let (synced, node) = futures::join!(session.sync("/"), session.get(CONFIG_NODE));
        synced?;
        let node = node.ok().filter(|it| it.data.len() <= MAX_CONFIG_BYTES);
        *config = node.map(|node| String::from_utf8_lossy(&node.data).into_owned());
        Ok(WriteTest::Committed { session: session.id(), timeout: session.timeout() })
    }

    /// Compares each server with the reference server: its lag, its ensemble, and its number of nodes.
    async fn compare(&self, all: &[Tried], survey: &mut Survey) {
        let Some(index) = survey.reference() else { return };
        let Some(Tried { prober: Some(reference), observed, .. }) = all.get(index) else { return };
        if observed.is_gateway() {
            return;
        }
        let srvr = reference.srvr().await;
        let leader_zxid = parse(&srvr).zxid.filter(|_| parse(&srvr).mode == Some("leader"));
        let mut comparisons = Vec::new();
        for (position, (tried, observed)) in all.iter().zip(&mut survey.servers).enumerate() {
            if position == index {
                observed.later_srvr = Some(srvr.clone());
            } else if let (Some(prober), Some(_)) = (&tried.prober, &observed.write) {
                comparisons.push(self.compare_one(
                    prober,
                    tried.session.as_ref(),
                    reference,
                    leader_zxid,
                    observed,
                ));
            }
        }
        join_all(comparisons).await;

        // Different node counts may only be due to concurrent writes, so they are read again at a stable zxid.
        let counts = survey.servers.iter().filter(|it| it.session().is_some());
        let counts: HashSet<_> = counts.map(|it| it.latest().nodes).collect();
        if counts.len() > 1 {
            let pairs =
                all.iter().zip(&mut survey.servers).filter(|(_, it)| it.session().is_some());
            let pairs =
                pairs.filter_map(|(tried, observed)| Some((tried.prober.as_ref()?, observed)));
            let counts: Vec<_> =
                pairs.map(|(prober, observed)| count_nodes(prober, observed)).collect();
            join_all(counts).await;
        }
    }

    async fn compare_one(
        &self,
        prober: &Prober,
        session: Option<&ServerSession>,
        reference: &Prober,
        leader_zxid: Option<i64>,
        observed: &mut Observed,
    ) {
        let wait = self.options.probe_timeout;
        measure_lag(prober, leader_zxid, wait, observed).await;
        if let Some(session) = session {
            observed.resumption =
                timeout(wait, resume(session, &reference.server)).await.ok().flatten();
        }
    }
}

/// Polls a server for up to `wait` until it reaches `leader_zxid`. Records its lag and its last `srvr` in `observed`.
async fn measure_lag(
    prober: &Prober,
    leader_zxid: Option<i64>,
    wait: Duration,
    observed: &mut Observed,
) {
    let start = Instant::now();
    let mut polls = Polls::during(wait);
    let mut previous: Option<Lag> = None;
    while polls.next().await {
        let reply = prober.srvr().await;
        let zxid = parse(&reply).zxid;
        observed.later_srvr = Some(reply);
        let (Some(zxid), Some(goal)) = (zxid, leader_zxid) else { break };
        // The counter in a zxid restarts with each epoch.
        let is_same_epoch = epoch_of(zxid) == epoch_of(goal);
        let behind = is_same_epoch.then(|| goal.saturating_sub(zxid).max(0).cast_unsigned());
        // The lag is the distance at the first poll, and the time that it took to catch up.
        let transactions = previous.map_or(behind, |lag| lag.transactions);
        let waited = if previous.is_none() { 0 } else { start.elapsed().as_millis() as u64 };
        observed.lag = Some(Lag { transactions, millis: (zxid >= goal).then_some(waited) });
        if zxid >= goal {
            break;
        }
        previous = observed.lag;
    }
}

/// Opens a session. A healthy server with TLS hangs up on some handshakes, and clients just try again.
async fn open_session(
    server: &ProbedServer,
    options: &SessionOptions,
) -> Result<ServerSession, Error> {
    for _ in 1..MAX_HANDSHAKES {
        match ServerSession::open(server, options).await {
            Err(err) if err.kind() == ErrorKind::NotSent => sleep(FIRST_PAUSE).await,
            opened => return opened,
        }
    }
    ServerSession::open(server, options).await
}

/// Resumes `session` on `reference`, and closes it there. `None` if that shows nothing.
async fn resume(session: &ServerSession, reference: &ProbedServer) -> Option<Resumption> {
    // Each attempt is named by what its success proves. The second follows the upgrade of a local session.
    for resumption in [Resumption::Known, Resumption::LocalSession] {
        match session.resume_on(reference).await {
            Ok(resumed) => {
                resumed.close().await.ok()?;
                return Some(resumption);
            }
            Err(err) if err.kind() != ErrorKind::SessionExpired => return None,
            Err(_) if resumption == Resumption::LocalSession => break,
            // A local session is known to its own server only, until it asks for an ephemeral node.
            Err(_) => match session.create(MISSING, "", Mode::Ephemeral).await.err()?.kind() {
                ErrorKind::Unsupported => return Some(Resumption::LocalSession),
                ErrorKind::NoNode | ErrorKind::NoAuth => {}
                _ => return None,
            },
        }
    }
    // The session may really have expired.
    session.sync("/").await.ok().map(|()| Resumption::Unknown)
}

/// Records the zxid and the number of nodes of a server, if two polls in a row agree on both.
async fn count_nodes(prober: &Prober, observed: &mut Observed) {
    let poll = async || {
        sleep(SETTLE_TIME).await;
        let reply = prober.srvr().await;
        parse(&reply).zxid.zip(parse(&reply).nodes)
    };
    let first = poll().await;
    observed.nodes_at = poll().await.filter(|second| Some(*second) == first);
}

fn reason(err: &Error) -> String {
    err.detail().map_or_else(|| err.kind().to_string(), String::from)
}

/// The times at which a server is asked again: at once, and then after growing pauses, until the end.
struct Polls {
    end: Instant,
    pause: Duration,
}

impl Polls {
    fn during(time: Duration) -> Self {
        Polls { end: Instant::now() + time, pause: Duration::ZERO }
    }

    /// Waits for the next poll. Returns `false` if the time is up.
    async fn next(&mut self) -> bool {
        let left = self.end.saturating_duration_since(Instant::now());
        if !self.pause.is_zero() {
            if left.is_zero() {
                return false;
            }
            sleep(self.pause.min(left)).await;
        }
        self.pause = FIRST_PAUSE.max(self.pause * 2);
        true
    }
}

impl Surveyed {
    /// Returns the servers that have committed a transaction.
    pub(crate) fn committing(&mut self) -> impl Iterator<Item = (&Prober, &mut Observed)> {
        let pairs = self.probers.iter().zip(&mut self.survey.servers);
        pairs
            .filter_map(|(prober, observed)| Some((prober.as_deref()?, observed)))
            .filter(|(_, it)| it.session().is_some())
    }

    /// Asks for the recent digests of each tree.
    pub(crate) async fn add_digests(&mut self) {
        async fn add(prober: &Prober, observed: &mut Observed) {
            observed.digests = prober.digests().await;
            observed.has_timed_out |= prober.take_timeout();
        }
        let asking: Vec<_> =
            self.committing().map(|(prober, observed)| add(prober, observed)).collect();
        join_all(asking).await;
    }

    pub(crate) fn prober(&self, index: usize) -> Option<&Prober> {
        self.probers.get(index)?.as_deref()
    }

    /// Opens a session on the server `index`.
    pub(crate) async fn open(
        &self,
        index: usize,
        options: &SessionOptions,
    ) -> Result<ServerSession, Error> {
        let prober = self.prober(index).ok_or(ErrorKind::NotSent)?;
        let opening = timeout(prober.probe_timeout, open_session(&prober.server, options));
        opening
            .await
            .map_err(|_| Error::new("connect", prober.server.host(), ErrorKind::Timeout))?
    }

    /// Connects to the whole tree of the server `index` alone. Also returns the root of the cell in it.
    pub(crate) fn connect(
        &self,
        index: usize,
        target: &Target,
        options: &CheckOptions,
    ) -> Result<(Arc<dyn Conn>, ZkPath), Error> {
        let server = self.survey.servers.get(index).ok_or(ErrorKind::NotSent)?;
        let address = server.address.ok_or(ErrorKind::NotSent)?;
        let mut target = target.clone().with_servers(&[address.to_string()]);
        target.config.ignore_members();
        if let Some(tls) = &mut target.config.tls {
            let name = server.host.rsplit_once(':').map(|(name, _)| name.trim_matches(['[', ']']));
            tls.server_name = tls.server_name.take().or(name.map(String::from));
        }
        target.connect(options.read_timeout)
    }
}
