//! Finds the members of an ensemble, and tries each of them.
//!
//! 1. Each address is asked for `srvr`, opens a session, reads the configuration, and commits a transaction that
//!    changes nothing. Members that a configuration names are tried as soon as it is read.
//! 2. If some members have no usable address, more sessions show whether the connect string is a load balancer.
//! 3. The leader reports its zxid, and each other server must reach it.
//! 4. The leader resumes the session of each other server. A leader of another ensemble does not know it.
//!
//! The addresses are tried concurrently, so any number of frozen servers costs one timeout. A single address
//! that times out costs two, because it may be a load balancer.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, timeout};
use zkcells::conn::plumbing::wall_clock;
use zkcells::conn::servers::{ProbedServer, ServerSession, Servers};
use zkcells::{
    Conn, ConnExt as _, Error, ErrorKind, Hosts, Mode, ScopedConn, SessionOptions, ZkPath,
};
use zkcells_wire::membership::{CONFIG_NODE, Member, is_loopback};

use super::observed::{Observed, Resumption, Source, Survey, WriteTest, opener_of, parse};
use super::words::{FLUSHES, Numbers, Prober, WordReply};
use crate::model::{CheckOptions, Lag, Target};
use crate::reservation;

/// The most addresses that one survey tries.
const MAX_ADDRESSES: usize = 64;
/// The most bytes of `/zookeeper/config` that are kept.
const MAX_CONFIG_BYTES: usize = 64 << 10;
/// The first pause between two looks at a server that has not caught up. Each further pause is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
/// How long a zxid must stand still before the numbers of nodes are compared. `srvr` does not read both at once.
const REST: Duration = Duration::from_millis(100);
/// How often a server may hang up on a new session before it counts as not serving.
const MAX_HANDSHAKES: usize = 10;
/// How many sessions are opened through a load balancer for each member, at most. With three members that are chosen
/// at random, one in 5,000 surveys misses one.
const SAMPLES_PER_MEMBER: usize = 8;
/// How long one of those sessions may take before the next is opened beside it.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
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
struct Lead {
    hosts: Hosts,
    source: Source,
    expected_id: Option<u64>,
}

/// One address after its first step.
struct Tried {
    observed: Observed,
    prober: Option<Arc<Prober>>,
    session: Option<ServerSession>,
}

enum Discovery {
    Resolved(Lead, Vec<(String, Result<ProbedServer, String>)>),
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
    // A load balancer may have chosen the one member that does not serve.
    for _ in 1..SAMPLES_PER_MEMBER {
        let [only] = &all[..] else { break };
        if !only.observed.first().is_not_serving
            && (only.observed.srvr != WordReply::HungUp || only.session.is_some())
        {
            break;
        }
        all = surveyor.try_all().await;
    }
    // If the reply to `srvr` and the timeout came from different members, they would pass for one unhealthy server.
    let is_alone = all.iter().all(|it| it.session.is_none());
    let may_be_balancer = |it: &Observed| {
        it.source == Source::ConnectString && (is_alone || it.expected_id.is_none())
    };
    if target.hosts().is_some_and(|it| it.hosts().len() == 1)
        && !has_entered(&all)
        && all.iter().any(|it| may_be_balancer(&it.observed) && has_timed_out(&it.observed))
    {
        all = surveyor.try_again_at_once(all).await;
    }
    let hidden_leader = surveyor.look_behind_balancer(&mut all).await;
    let mut survey = Survey { hidden_leader, ..surveyor.record(&all) };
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

/// Whether an address of the connect string has a session.
fn has_entered(all: &[Tried]) -> bool {
    all.iter().any(|it| it.observed.source == Source::ConnectString && it.session.is_some())
}

fn has_timed_out(server: &Observed) -> bool {
    server.srvr == WordReply::Silent || server.write == Some(WriteTest::TimedOut)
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

    /// Repeats the survey `failed` of one address, behind which a load balancer may have chosen a frozen member.
    ///
    /// The attempts run concurrently, because each can cost a timeout.
    async fn try_again_at_once(&self, failed: Vec<Tried>) -> Vec<Tried> {
        let attempts = (0..SAMPLES_PER_MEMBER).map(|_| self.try_all());
        let mut attempts = join_all(attempts).await;
        attempts.insert(0, failed);
        let has_session = |all: &Vec<Tried>| all.iter().any(|it| it.session.is_some());
        let best = attempts.iter().position(|all| has_entered(all));
        let best = best.or_else(|| attempts.iter().position(has_session));
        let chosen = attempts.swap_remove(best.unwrap_or(0));
        self.close(&mut attempts.into_iter().flatten().collect::<Vec<_>>()).await;
        chosen
    }

    async fn try_all(&self) -> Vec<Tried> {
        let Some(hosts) = self.target.hosts() else { return Vec::new() };
        let mut steps: FuturesUnordered<BoxFuture<'_, Discovery>> = FuturesUnordered::new();
        // One lookup for each host, so that a slow name does not hide the others.
        let each = hosts.hosts().iter().filter_map(|host| host.parse().ok());
        let listed =
            each.map(|hosts| Lead { hosts, source: Source::ConnectString, expected_id: None });
        steps.extend(listed.map(|lead| self.resolve(lead).boxed()));

        let mut known: Vec<(Lead, String, Option<SocketAddr>)> = Vec::new();
        let mut followed = HashSet::new();
        let mut all = Vec::new();
        while let Some(step) = steps.next().await {
            match step {
                Discovery::Resolved(lead, found) => {
                    for (host, server) in found {
                        let address = server.as_ref().ok().map(ProbedServer::address);
                        let is_same = |it: &&mut (Lead, String, _)| {
                            it.2 == address && (address.is_some() || it.1 == host)
                        };
                        if let Some((earlier, ..)) = known.iter_mut().find(is_same) {
                            earlier.expected_id = earlier.expected_id.or(lead.expected_id);
                            if lead.source == Source::ConnectString {
                                earlier.source = lead.source;
                            }
                        } else if known.len() < MAX_ADDRESSES {
                            let position = known.len();
                            known.push((lead.clone(), host.clone(), address));
                            let trying = self.try_one(host, server, lead.source);
                            steps.push(
                                trying
                                    .map(move |it| Discovery::Tried(position, Box::new(it)))
                                    .boxed(),
                            );
                        }
                    }
                }
                Discovery::Tried(position, tried) => {
                    let listed = known.iter().filter(|it| it.0.source == Source::ConnectString);
                    let listed: Vec<_> = listed.map(|it| it.1.clone()).collect();
                    for lead in self.leads_of(&tried.observed, &listed) {
                        if followed.len() < MAX_ADDRESSES && followed.insert(lead.hosts.clone()) {
                            steps.push(self.resolve(lead).boxed());
                        }
                    }
                    all.push((position, *tried));
                }
            }
        }
        all.sort_by_key(|(position, _)| *position);
        let mut all: Vec<Tried> = all.into_iter().map(|(_, tried)| tried).collect();
        for (tried, (lead, ..)) in all.iter_mut().zip(known) {
            tried.observed.source = lead.source;
            tried.observed.expected_id = lead.expected_id;
        }
        let place =
            |host: &String| hosts.hosts().iter().position(|it| it == host).unwrap_or(usize::MAX);
        all.sort_by_key(|it| {
            (place(&it.observed.host), it.observed.host.clone(), it.observed.address)
        });
        all
    }

    /// Returns the members that the configuration of `server` names.
    fn leads_of(&self, server: &Observed, listed: &[String]) -> Vec<Lead> {
        let membership = server.membership().filter(|_| self.reach == Reach::AllMembers);
        let membership = membership.unwrap_or_default();
        let transport = self.target.transport();
        let is_remote = server.address.is_some_and(|address| !address.ip().is_loopback());
        let lead = |member| {
            let address = membership.address_for(member, listed, transport)?;
            // On this machine, that address would be some other server.
            let is_local = is_loopback(&address);
            let is_stated = member.client_address().as_ref() == Some(&address);
            let source = if is_stated { Source::Membership } else { Source::Guess };
            let hosts = address.parse().ok().filter(|_| !(is_local && is_remote))?;
            Some(Lead { hosts, source, expected_id: Some(member.id) })
        };
        membership.members.iter().filter_map(lead).collect()
    }

    async fn resolve(&self, lead: Lead) -> Discovery {
        let servers = Servers::new(&lead.hosts, self.target.config.tls.clone());
        let found = servers.list(self.options.probe_timeout).await;
        let found = found.unwrap_or_else(|why| vec![(lead.hosts.to_string(), Err(why))]);
        Discovery::Resolved(lead, found)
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
        let mut prober = Prober { server, admin: None, probe_timeout, read_timeout };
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
            let writing = self.write(&prober.server, &mut session, &mut observed.config);
            observed.write = Some(match timeout(probe_timeout, writing).await {
                Ok(Ok(committed)) => committed,
                Ok(Err(err)) if err.kind() == ErrorKind::AuthFailed => {
                    WriteTest::Rejected(reason(&err))
                }
                Ok(Err(err)) => WriteTest::Failed(reason(&err)),
                Err(_) => WriteTest::TimedOut,
            });
            if let Some(before) = before {
                // After a write test that timed out, the disk has had its time.
                let wait =
                    if observed.session().is_some() { probe_timeout } else { Duration::ZERO };
                let mut looks = Looks::during(wait);
                while looks.next().await {
                    observed.metrics = prober.metrics().await.map(|after| (before.clone(), after));
                    if observed.growth(FLUSHES) != Some(0) {
                        break;
                    }
                }
            }
        }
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

    /// Adds the members that only a load balancer leads to. Returns the leader's metrics if some are still missing.
    async fn look_behind_balancer(&self, all: &mut Vec<Tried>) -> Option<Numbers> {
        let members = self.record(all).membership()?.members;
        let has_address = |member: &Member| {
            let is_own = |it: &&Tried| it.observed.expected_id == Some(member.id);
            all.iter().filter(is_own).any(|it| {
                it.observed.session().is_some()
                    || it.observed.source == Source::Membership
                        && matches!(it.observed.srvr, WordReply::Refused(_) | WordReply::Silent)
            })
        };
        // A single member may be one that has lost its data, beside the real ensemble.
        if self.target.hosts()?.hosts().len() > 1
            || (members.len() > 1 && members.iter().all(has_address))
        {
            return None;
        }
        let entrance = all.iter().find(|it| {
            let Observed { source, expected_id, .. } = it.observed;
            source == Source::ConnectString && expected_id.is_none() && it.session.is_some()
        })?;
        let prober = entrance.prober.clone()?;
        let mut found = self.sample(&entrance.observed, &prober, members.len().max(2)).await;
        if found.len() < 2 {
            self.close(&mut found).await;
            return None;
        }
        // The name of a load balancer may have several addresses.
        for tried in all.iter_mut().filter(|it| it.observed.source == Source::ConnectString) {
            tried.observed.has_several_servers = true;
        }
        let missing = members.len().saturating_sub(found.len());
        all.extend(found);
        if missing == 0 {
            return None;
        }
        // The missing member may refuse a request, or be frozen. Concurrent requests keep it from hiding the leader.
        let requests = (0..SAMPLES_PER_MEMBER * members.len()).map(|_| prober.metrics());
        let mut replies =
            stream::iter(requests.collect::<Vec<_>>()).buffer_unordered(SAMPLES_PER_MEMBER);
        while let Some(reply) = replies.next().await {
            if reply.as_ref().is_some_and(|metrics| metrics.contains_key("synced_followers")) {
                return reply;
            }
        }
        None
    }

    /// Opens sessions at the address `entrance`, until each member has one. There are at least `members`.
    async fn sample(
        &self,
        entrance: &Observed,
        prober: &Arc<Prober>,
        mut members: usize,
    ) -> Vec<Tried> {
        let deadline = Instant::now() + 2 * self.options.probe_timeout;
        let mut found: Vec<Tried> = Vec::new();
        let mut pending = FuturesUnordered::new();
        let mut started = 0;
        let mut was_slow_or_failed = false;
        while found.len() < members {
            // If all attempts reach the same server at once, the address is probably a port forward, so fewer are enough.
            let is_one_server = found.len() < 2 && !was_slow_or_failed;
            let limit = SAMPLES_PER_MEMBER * if is_one_server { 1 } else { members };
            let may_start = started < limit && Instant::now() < deadline;
            if may_start {
                started += 1;
                pending.push(self.sample_one(entrance, prober));
            }
            // An attempt that has reached a frozen member must not use up the time of the others.
            let tried = tokio::select! {
                Some(tried) = pending.next() => tried,
                () = sleep(SAMPLE_INTERVAL), if may_start => None,
                else => break,
            };
            let Some(mut tried) = tried else {
                was_slow_or_failed = true;
                continue;
            };
            members = members.max(tried.observed.membership().map_or(0, |it| it.members.len()));
            let opener = |it: &Tried| it.observed.session().map(opener_of);
            if found.iter().any(|other| opener(other) == opener(&tried)) {
                self.close(std::slice::from_mut(&mut tried)).await;
            } else {
                found.push(tried);
            }
        }
        let surplus: Vec<_> = pending.collect().await;
        self.close(&mut surplus.into_iter().flatten().collect::<Vec<_>>()).await;
        found
    }

    /// Opens one session at the address `entrance`. A server that fails does not report which one it is.
    async fn sample_one(&self, entrance: &Observed, prober: &Arc<Prober>) -> Option<Tried> {
        let mut observed =
            Observed::new(entrance.host.clone(), Source::Balancer, entrance.srvr.clone());
        observed.address = entrance.address;
        let mut session = None;
        let writing = self.write(&prober.server, &mut session, &mut observed.config);
        observed.write = Some(timeout(self.options.probe_timeout, writing).await.ok()?.ok()?);
        Some(Tried { observed, prober: Some(prober.clone()), session })
    }

    async fn write(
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
        let srvr = srvr_of(reference, observed).await;
        if observed.is_behind_balancer() {
            // Only the epoch can be learned through a load balancer.
            if let Some(observed) = survey.servers.get_mut(index) {
                observed.later_srvr = Some(srvr);
            }
            return;
        }
        let goal = parse(&srvr).zxid.filter(|_| parse(&srvr).mode == Some("leader"));
        let mut comparisons = Vec::new();
        for (position, (tried, observed)) in all.iter().zip(&mut survey.servers).enumerate() {
            if position == index {
                observed.later_srvr = Some(srvr.clone());
            } else if let (Some(prober), Some(_)) = (&tried.prober, &observed.write) {
                comparisons.push(self.compare_one(
                    prober,
                    tried.session.as_ref(),
                    reference,
                    goal,
                    observed,
                ));
            }
        }
        join_all(comparisons).await;

        let counts = survey.servers.iter().filter(|it| it.commits_directly());
        let counts: HashSet<_> = counts.map(|it| it.latest().nodes).collect();
        if counts.len() > 1 {
            let pairs = all.iter().zip(&mut survey.servers).filter(|(_, it)| it.commits_directly());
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
        goal: Option<i64>,
        observed: &mut Observed,
    ) {
        let wait = self.options.probe_timeout;
        let start = Instant::now();
        let mut looks = Looks::during(wait);
        let mut first = None;
        while !observed.is_behind_balancer() && looks.next().await {
            let reply = prober.srvr().await;
            let zxid = parse(&reply).zxid;
            observed.later_srvr = Some(reply);
            let (Some(zxid), Some(goal)) = (zxid, goal) else { break };
            let is_same_epoch = zxid >> 32 == goal >> 32;
            let behind = is_same_epoch.then(|| goal.saturating_sub(zxid).max(0).cast_unsigned());
            let waited = if first.is_none() { 0 } else { start.elapsed().as_millis() as u64 };
            let transactions = *first.get_or_insert(behind);
            observed.lag = Some(Lag { transactions, millis: (zxid >= goal).then_some(waited) });
            if zxid >= goal {
                break;
            }
        }
        if let Some(session) = session {
            observed.resumption =
                timeout(wait, resume(session, &reference.server)).await.ok().flatten();
        }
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

/// Asks `server` for `srvr`. A load balancer may choose a member that is down, so it gets several tries.
pub(crate) async fn srvr_of(prober: &Prober, server: &Observed) -> WordReply {
    let mut reply = prober.srvr().await;
    for _ in 1..SAMPLES_PER_MEMBER {
        if !server.is_behind_balancer() || parse(&reply).zxid.is_some() {
            break;
        }
        reply = prober.srvr().await;
    }
    reply
}

/// Resumes `session` on `reference`, and closes it there. `None` if that shows nothing.
async fn resume(session: &ServerSession, reference: &ProbedServer) -> Option<Resumption> {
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

async fn count_nodes(prober: &Prober, observed: &mut Observed) {
    let look = async || {
        sleep(REST).await;
        let reply = prober.srvr().await;
        parse(&reply).zxid.zip(parse(&reply).nodes)
    };
    let first = look().await;
    observed.nodes_at = look().await.filter(|second| Some(*second) == first);
}

fn reason(err: &Error) -> String {
    err.detail().map_or_else(|| err.kind().to_string(), String::from)
}

/// The times at which a server is asked again: at once, and then after growing pauses, until the end.
struct Looks {
    end: Instant,
    pause: Duration,
}

impl Looks {
    fn during(time: Duration) -> Self {
        Looks { end: Instant::now() + time, pause: Duration::ZERO }
    }

    /// Waits for the next look. Returns `false` if the time is up.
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
    /// Returns the servers that have committed a transaction, and can be asked with four-letter words.
    pub(crate) fn committing(&mut self) -> impl Iterator<Item = (&Prober, &mut Observed)> {
        let pairs = self.probers.iter().zip(&mut self.survey.servers);
        pairs
            .filter_map(|(prober, observed)| Some((prober.as_deref()?, observed)))
            .filter(|(_, it)| it.commits_directly())
    }

    /// Asks for the recent digests of each tree.
    pub(crate) async fn add_digests(&mut self) {
        async fn add(prober: &Prober, observed: &mut Observed) {
            observed.digests = prober.digests().await;
        }
        let asking: Vec<_> =
            self.committing().map(|(prober, observed)| add(prober, observed)).collect();
        join_all(asking).await;
    }

    pub(crate) fn prober(&self, index: usize) -> Option<&Prober> {
        self.probers.get(index)?.as_deref()
    }

    /// Opens a session on the server `index`. Through a load balancer, it tries until that server is chosen.
    pub(crate) async fn open(
        &self,
        index: usize,
        options: &SessionOptions,
    ) -> Result<ServerSession, Error> {
        let server = self.survey.servers.get(index).ok_or(ErrorKind::NotSent)?;
        let prober = self.prober(index).ok_or(ErrorKind::NotSent)?;
        let failed = |kind| Error::new("connect", prober.server.host(), kind);
        let mut timeouts = 0;
        for _ in 0..SAMPLES_PER_MEMBER * self.survey.servers.len() {
            let opening = timeout(prober.probe_timeout, open_session(&prober.server, options));
            let opened = opening.await.unwrap_or_else(|_| Err(failed(ErrorKind::Timeout)));
            match opened {
                opened if !server.is_behind_balancer() => return opened,
                Ok(session) if server.session().map(opener_of) == Some(opener_of(session.id())) => {
                    return Ok(session);
                }
                // A session that cannot be closed expires.
                Ok(session) => drop(session.close().await),
                // The load balancer may have chosen a frozen member.
                Err(err) if err.kind() == ErrorKind::Timeout => {
                    timeouts += 1;
                    if timeouts == SAMPLES_PER_MEMBER {
                        return Err(err);
                    }
                }
                Err(_) => {}
            }
        }
        Err(failed(ErrorKind::NotSent)
            .with_detail("the load balancer no longer leads to that member"))
    }

    /// Connects to the whole tree of the server `index` alone. Also returns the root of the cell in it.
    pub(crate) async fn connect(
        &self,
        index: usize,
        target: &Target,
        options: &CheckOptions,
    ) -> Result<(Arc<dyn Conn>, ZkPath), Error> {
        let server = self.survey.servers.get(index).ok_or(ErrorKind::NotSent)?;
        let address = server.address.ok_or(ErrorKind::NotSent)?;
        let mut target = target.clone().with_servers(&[address.to_string()]);
        target.config.follow_members = false;
        if let Some(tls) = &mut target.config.tls {
            let name = server.host.rsplit_once(':').map(|(name, _)| name.trim_matches(['[', ']']));
            tls.server_name = tls.server_name.take().or(name.map(String::from));
        }
        if !server.is_behind_balancer() {
            return target.connect(options.read_timeout);
        }
        let root = target.hosts().ok_or(ErrorKind::NotSent)?.on_servers(target.config.mount().to());
        // A connection that reconnects would reach any member.
        let session = self.open(index, &target.config.session_options(None)).await?;
        Ok((Arc::new(ScopedConn::new(session).with_timeout(options.read_timeout)), root))
    }
}
