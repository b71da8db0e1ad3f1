//! Connects a `ZkConn` to one of its servers, and opens or resumes the session there.
//!
//! The client crate gets one address at a time. It would use only the first address of a name, and
//! wait for a silent one for 2/5 of a session timeout.
//!
//! | term | meaning |
//! |---|---|
//! | probe | the command `srvr` on a connection of its own, which shows whether an address serves clients |
//! | survey | concurrent probes of all addresses |
//! | attempt | a handshake that asks one address for the session |
//! | round | an attempt at each candidate that a survey has found; see [`Rounds`] |
//! | dial | a few rounds at most, up to the first success. Attempts may come before the first survey; see [`Probing`] |

mod dns_reply;
mod handshakes;
mod idle;
mod leader_sync;
mod only_address;
pub(super) mod preference;
mod probe;
mod probe_result;
pub(crate) mod probed_server;
mod quorum;
pub(super) mod resolve;
mod rounds;
mod route;
pub(crate) mod servers;
#[cfg_attr(not(feature = "dns-srv"), path = "no_srv.rs")]
mod srv;
pub(crate) mod stream;
#[cfg_attr(not(any(feature = "tls", feature = "tls-aws-lc-rs")), path = "no_tls.rs")]
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use zkcells_os::shortage;

use super::client::{
    ClientHandle, ConnectError, Handshake, ResumeToken, Sasl, SaslIdentityCheck, Transport, Tunnel,
    Unprepared,
};
use super::keeper::Keeper;
use crate::conn::options::SessionOptions;
use crate::model::{Auth, ErrorKind, Moment};
use crate::runtime::background::SESSION_IO;
use crate::runtime::helpers::HELPERS;
use leader_sync::SurveyCheck;
use preference::Avoided;
use probe_result::{HostFailures, ProbeResult, SHORTAGE_ADVICE};
use probed_server::ProbedServer;
use rounds::{DialEffort, DialStep, Rounds};
pub(super) use route::Route;
use servers::{ProbeSummary, Servers};
use tls::Encryption;
pub(crate) use tls::read_subject;

/// How long a dial waits for a response to its probes. Callers have their own, usually earlier, deadlines.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);
/// The same limit once most servers have rejected the credentials of a first session.
const LAST_SURVEY_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a dial waits for a name lookup outside of a survey, or for a password file.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(4);
/// How long loading the TLS files may take. File systems can hang, and decrypting a key is slow on purpose.
const TLS_FILES_TIMEOUT: Duration = Duration::from_secs(10);
/// How often in a row the only address must reject credentials that have worked, before calls fail. It may be a load
/// balancer with one bad server.
const REJECTIONS_OF_ONLY_ADDRESS: u32 = 4;
/// The first limit for opening a session after a probe. An abandoned attempt may leave an unused session.
const NEW_SESSION_WAIT: Duration = Duration::from_secs(3);
/// How long to probe the servers of a silent connection.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(4);
/// The time between two searches for a writable server.
const WRITABLE_SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// How long each such search may take.
const WRITABLE_SEARCH_TIMEOUT: Duration = Duration::from_secs(4);
/// How many attempts should fit into one session timeout.
const ATTEMPTS_PER_TIMEOUT: u32 = 3;
/// How long to wait for the versions of the servers.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);

/// A session, and the connection to a server on which it was opened or resumed.
pub(super) struct Dialled {
    pub(super) transport: Transport,
    pub(super) server: ProbedServer,
    /// The send time of the last request that the quorum has committed.
    pub(super) sent: Moment,
    /// Whether the server has shortened the session timeout. The driver must learn that without delay, so
    /// nothing was committed, and the connection must not be used.
    pub(super) is_shortened: bool,
    pub(super) keeper: Option<Keeper>,
    /// The names in the credentials that the connection has sent, such as `digest:app`.
    pub(super) identities: Vec<String>,
}

/// Why no server accepted the session.
#[derive(Clone, Debug)]
pub(super) struct DialError {
    pub(super) kind: ErrorKind,
    /// The errors of all hosts, in one line.
    pub(super) why: String,
    /// Advice for the user, shown in the error message.
    pub(super) advice: &'static str,
    /// Whether every host refuses connections or has no address.
    pub(super) is_refusal: bool,
    /// Whether a server is in read-only mode.
    pub(super) has_read_only: bool,
    /// Whether somebody must act: authentication or TLS has failed, or the servers speak another protocol.
    pub(super) is_about_credentials: bool,
    /// Whether a server rejects the credentials, while others cannot be reached.
    pub(super) has_rejecting_server: bool,
}

impl DialError {
    fn not_sent(failures: &HostFailures) -> Self {
        let kind = if failures.are_final() { ErrorKind::AuthFailed } else { ErrorKind::NotSent };
        DialError {
            advice: failures.advice(),
            is_refusal: failures.are_all_refused(),
            has_read_only: failures.has_read_only(),
            ..DialError::of_session(kind, failures.to_string())
        }
    }

    fn of_session(kind: ErrorKind, why: String) -> Self {
        let is_about_credentials = kind == ErrorKind::AuthFailed;
        DialError {
            kind,
            why,
            advice: "",
            is_refusal: false,
            has_read_only: false,
            is_about_credentials,
            has_rejecting_server: false,
        }
    }

    fn of_shortage(why: &str) -> Self {
        DialError {
            advice: SHORTAGE_ADVICE,
            ..DialError::of_session(ErrorKind::NotSent, why.into())
        }
    }

    /// Makes a failure of TLS or of a proxy transient, unless this is the first session. The settings have
    /// worked before, so a certificate is probably being replaced.
    fn transient_unless_first(self, wanted: &WantedSession) -> Self {
        if self.kind != ErrorKind::AuthFailed || matches!(wanted, WantedSession::First) {
            return self;
        }
        DialError { kind: ErrorKind::NotSent, advice: "check the certificates and proxies", ..self }
    }
}

/// Which session to ask for.
#[derive(Clone)]
pub(super) enum WantedSession {
    /// The first session of a connection.
    First,
    /// A new session after the previous session has ended.
    Next,
    /// The session of the broken connection, with the shortest timeout that it was ever granted.
    Resume(ResumeToken, Duration),
}

impl WantedSession {
    fn timeout(&self, options: &SessionOptions) -> Duration {
        match self {
            WantedSession::Resume(_, granted) => *granted,
            WantedSession::First | WantedSession::Next => options.timeout(),
        }
    }

    /// Returns the least time that the attempts of the first rounds get.
    fn first_wait(&self) -> Duration {
        match self {
            WantedSession::Resume(..) => Duration::ZERO,
            WantedSession::First | WantedSession::Next => NEW_SESSION_WAIT,
        }
    }

    /// Whether `client` has resumed the session with a shorter timeout than before.
    fn is_shortened_by(&self, client: &ClientHandle) -> bool {
        matches!(self, WantedSession::Resume(session, granted)
            if client.session_id() == session.session_id() && client.session_timeout() < *granted)
    }
}

/// When a dial probes. Of several addresses, only an [idle] session tries some without a probe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Probing {
    /// Before the first attempt, because the kind of the server matters, or it has failed the last dial.
    First,
    /// Only if the first attempt fails. Most succeed, and a probe would double the handshakes of a busy server.
    AfterFailure,
}

/// Gets a session from one of the hosts.
///
/// Except for the first session and read-only sessions, it waits for a quorum commit. So later reads never show
/// older data than earlier reads, even on another server.
pub(super) async fn dial(
    servers: &Servers,
    options: &SessionOptions,
    wanted: WantedSession,
    avoided: &Avoided,
    probing: Probing,
) -> Result<Dialled, DialError> {
    let encryption =
        encryption(servers).await.map_err(|err| err.transient_unless_first(&wanted))?;
    let mut dial = Dial {
        servers,
        options,
        wanted,
        avoided,
        encryption,
        route: Route::of(options).await,
        rejecting: Vec::new(),
        rejections: HostFailures::default(),
    };
    if probing == Probing::AfterFailure {
        match (dial.only_server().await, &dial.wanted) {
            (Some(server), &WantedSession::Resume(_, granted)) => {
                return dial.resume_at(&server, granted).await;
            }
            (Some(server), _) => return dial.open_at(&server).await,
            (None, &WantedSession::Resume(_, granted)) => {
                if let Some(dialled) = dial.resume_idle(granted).await? {
                    return Ok(dialled);
                }
            }
            (None, _) => {}
        }
    }
    dial.in_rounds(dial.wanted.first_wait()).await
}

/// One dial, and the servers that have rejected its credentials.
#[derive(Clone)]
struct Dial<'a> {
    servers: &'a Servers,
    options: &'a SessionOptions,
    wanted: WantedSession,
    avoided: &'a Avoided,
    encryption: Option<Encryption>,
    route: Route,
    /// The rest of the dial treats these servers as if they were down.
    rejecting: Vec<SocketAddr>,
    rejections: HostFailures,
}

/// Why an attempt has failed.
enum Failure {
    /// Another server may work.
    OfServer(ProbeResult),
    OfDial(DialError),
}

impl Dial<'_> {
    /// Tries the servers that respond to probes.
    async fn in_rounds(&mut self, first_wait: Duration) -> Result<Dialled, DialError> {
        let servers = self.servers;
        let handshakes = &servers.handshakes;
        let ProbeSummary { candidates, mut failures, mut is_serving, .. } = self.survey().await;
        let mut rounds = Rounds::new(DialEffort::Brief, self.avoided.clone(), candidates)
            .with_first_wait(first_wait.max(handshakes.session_wait()));
        while let Some(step) = rounds.next_step() {
            let DialStep::Attempt { server, wait } = step else {
                let found = self.survey().await;
                failures = found.failures;
                is_serving = found.is_serving;
                rounds.surveyed(found.candidates);
                continue;
            };
            // A short session needs time for other servers, unless attempts have been too short already.
            let longest = (self.wanted.timeout(self.options) / ATTEMPTS_PER_TIMEOUT)
                .max(handshakes.session_wait());
            let wait = (wait + server.round_trips()).min(longest);
            match self.attempt(&server, wait).await {
                Ok(dialled) if is_serving => return Ok(dialled),
                Ok(dialled) => return Ok(self.with_server_kind(dialled).await),
                Err(Failure::OfDial(err)) => return Err(err),
                Err(Failure::OfServer(result)) if result.is_about_credentials() => {
                    rounds.rejected()
                }
                Err(Failure::OfServer(result)) => {
                    if result == ProbeResult::Silent {
                        handshakes.session_timed_out(wait);
                        rounds.timed_out(&server);
                    }
                    failures.add(&server.host, result);
                }
            }
        }
        Err(self.explain(failures).await)
    }

    async fn survey(&self) -> ProbeSummary {
        let wait = if self.is_rejected().await { LAST_SURVEY_TIMEOUT } else { SURVEY_TIMEOUT };
        let encryption = self.encryption.as_ref();
        let found = self
            .servers
            .probe_all(SurveyCheck::Probe, encryption, self.avoided, &self.rejecting, wait)
            .await;
        if found.is_serving {
            self.servers.preference.remember_nearest(&found.candidates);
        }
        found
    }

    /// Whether the credentials count as wrong if no other server accepts them now.
    ///
    /// All servers must have rejected them. For a first session most servers suffice, so that one server that is down
    /// does not hide a mistyped password.
    async fn is_rejected(&self) -> bool {
        if self.rejecting.is_empty() {
            return false;
        }
        let counts =
            timeout(LOCAL_TIMEOUT, self.servers.resolver.count_servers(&self.rejecting)).await;
        let is_first = matches!(self.wanted, WantedSession::First);
        counts.is_ok_and(|(rejecting, others)| others == 0 || is_first && others < rejecting)
    }

    async fn only_server(&self) -> Option<ProbedServer> {
        let (host, address) =
            timeout(LOCAL_TIMEOUT, self.servers.resolver.only_address()).await.ok()??;
        Some(ProbedServer::new(host, address, self.encryption.clone()))
    }

    /// Whether the only address may be a load balancer whose next server accepts the credentials.
    async fn may_reach_another_server(&self) -> bool {
        let Some(server) = self.only_server().await else { return false };
        self.servers.handshakes.with(&server).rejections() < REJECTIONS_OF_ONLY_ADDRESS
    }

    /// Probes a server that has granted a session without having responded to its probe, because it may just have started.
    /// Its kind decides which writes are sent again.
    async fn with_server_kind(&self, mut dialled: Dialled) -> Dialled {
        if dialled.is_shortened || matches!(self.wanted, WantedSession::First) {
            return dialled;
        }
        let probe = self.servers.probe_server(dialled.server.clone());
        if let Ok((_, ProbeResult::Serves(_, kind))) = timeout(DIAGNOSIS_TIMEOUT, probe).await {
            dialled.server.kind = kind;
        }
        dialled
    }

    /// Asks `server` for the session, in place of any pending probe.
    async fn attempt(&mut self, server: &ProbedServer, wait: Duration) -> Result<Dialled, Failure> {
        let contact = self.servers.handshakes.with(server);
        let _turn = contact.take_turn().await;
        let result = self.request_session(server, wait).await;
        result.inspect_err(|failure| self.note_rejection(server, failure))
    }

    fn note_rejection(&mut self, server: &ProbedServer, failure: &Failure) {
        if let Failure::OfServer(why) = failure
            && why.is_about_credentials()
        {
            self.servers.handshakes.with(server).mark_rejecting();
            self.rejecting.push(server.address);
            self.rejections.add(&server.host, why.clone());
        }
    }

    /// Asks `server` for the session. Credentials from files are brought up to date.
    async fn request_session(
        &self,
        server: &ProbedServer,
        wait: Duration,
    ) -> Result<Dialled, Failure> {
        let contact = self.servers.handshakes.with(server);
        let accepted = self.servers.accepted.lock().clone();
        // Servers accept any digest password, so no rejection would show that such a file has changed.
        let known = accepted.unwrap_or_else(|| self.options.auth.clone());
        let mut auth = read_again(known, |auth| !Sasl::uses(auth)).await;
        let start = Moment::now();
        let mut result = self.attempt_with(&auth, server, wait).await;
        if matches!(&result, Err(Failure::OfServer(why)) if why.is_about_credentials()) {
            let newer = read_again(auth.clone(), Sasl::uses).await;
            if newer != auth {
                auth = newer;
                result = self.attempt_with(&auth, server, wait).await;
            }
        }
        if result.is_ok() {
            *self.servers.accepted.lock() = Some(auth);
            self.servers.handshakes.session_opened(start.elapsed());
            contact.record(&ProbeResult::Listens, start.elapsed());
            contact.mark_accepting();
            self.servers.preference.note_connection(server.address);
        }
        result
    }

    async fn attempt_with(
        &self,
        auth: &[Auth],
        server: &ProbedServer,
        wait: Duration,
    ) -> Result<Dialled, Failure> {
        let host = &server.host;
        let options = &SessionOptions { auth: auth.to_vec(), ..self.options.clone() };
        let sasl = Sasl::prepare(auth, host).await.map_err(|err| match err {
            Unprepared::Failed(why) => match shortage::behind(&why) {
                Some(why) => Failure::OfDial(DialError::of_shortage(why)),
                None => Failure::OfServer(ProbeResult::Unauthenticated(why)),
            },
            Unprepared::TimedOut(why) => Failure::OfDial(DialError {
                advice: "check that the KDC and DNS respond",
                ..DialError::of_session(ErrorKind::NotSent, why)
            }),
        })?;
        let start = Moment::now();
        let opening = open(server, self.route, sasl.as_ref(), options, &self.wanted);
        let opened = timeout(wait, opening).await;
        // A tunnel that never gets its connection looks like a silent server, or like a shortage.
        if matches!(opened, Err(_) | Ok(Err(ConnectError::Local(_) | ConnectError::Other(_))))
            && self.route.to(server, sasl.as_ref()) == Route::Tunnel
            && let Err(why) = Tunnel::check_loopback().await
        {
            let advice = "allow loopback connections, without NAT, in the firewall or the sandbox";
            let err = DialError::of_session(ErrorKind::NotSent, why);
            return Err(Failure::OfDial(DialError { advice, ..err }));
        }
        let Ok(opened) = opened else {
            return Err(Failure::OfServer(ProbeResult::Silent));
        };
        // The client crate gives up after two fifths of the session timeout, without a reason.
        let is_late = start.elapsed() >= self.wanted.timeout(options) * 2 / 5;
        opened.map_err(|err| {
            Failure::OfServer(match err {
                ConnectError::SessionEnded(why) => {
                    let why = format!("{host}: {why}");
                    return Failure::OfDial(DialError::of_session(ErrorKind::SessionExpired, why));
                }
                ConnectError::AuthFailed => {
                    ProbeResult::Rejected(explain_rejection(host, sasl.as_ref(), options))
                }
                ConnectError::Anonymous => ProbeResult::Unauthenticated(
                    "SASL left the session anonymous: the server has no SASL, or it rejected the \
                     credentials and has allowSaslFailedClients; check its JAAS file and its log"
                        .into(),
                ),
                ConnectError::Local(why) => ProbeResult::Shortage(why),
                ConnectError::HungUp | ConnectError::Other(_) if is_late => ProbeResult::Silent,
                ConnectError::HungUp if server.is_read_only => ProbeResult::ReadOnly,
                ConnectError::HungUp => ProbeResult::HungUp,
                ConnectError::Other(why) => ProbeResult::Failed(why),
            })
        })
    }

    /// Returns the error of the dial, given the `failures` of its last round.
    async fn explain(&self, mut failures: HostFailures) -> DialError {
        if self.is_rejected().await {
            let err = DialError::of_session(ErrorKind::AuthFailed, self.rejections.to_string());
            if self.rejections.has_rejected() && !self.may_reach_another_server().await {
                return err;
            }
            let advice = "calls continue when authentication works again";
            return DialError { advice, ..err.transient_unless_first(&self.wanted) };
        }
        failures.extend(&self.rejections);
        let mut err = DialError::not_sent(&failures).transient_unless_first(&self.wanted);
        if !self.rejecting.is_empty() {
            err.has_rejecting_server = true;
            err.advice = "check the credentials, and that the other servers run";
        } else if err.has_read_only && self.options.allow_read_only {
            err.advice = match self.wanted {
                WantedSession::Resume(..) => "reads continue there after the session timeout",
                _ => "read-only sessions need localSessionsEnabled=true on the servers",
            };
        }
        err
    }
}

/// Returns `credentials` with the current content of the files of those that are `chosen`.
async fn read_again(credentials: Vec<Auth>, chosen: fn(&Auth) -> bool) -> Vec<Auth> {
    if !credentials.iter().any(|auth| auth.file.is_some() && chosen(auth)) {
        return credentials;
    }
    let mut newer = credentials.clone();
    // File systems can hang, and this thread serves all sessions.
    let reading = HELPERS.run(move || {
        for auth in newer.iter_mut().filter(|auth| chosen(auth)) {
            auth.read_again();
        }
        newer
    });
    timeout(LOCAL_TIMEOUT, reading).await.ok().and_then(Result::ok).unwrap_or(credentials)
}

/// Returns the message for a server that has closed the connection for lack of valid credentials.
pub(super) fn explain_rejection(
    host: &str,
    sasl: Option<&Sasl>,
    options: &SessionOptions,
) -> String {
    match sasl.and_then(|sasl| sasl.server_principal.as_ref()) {
        Some(principal) => format!(
            "{host} rejected the Kerberos ticket for {principal}; check the server principal, \
             run kdestroy and kinit if the server has a new key, and use a cell port if this is a gateway"
        ),
        None if options.auth.is_empty() => {
            format!("{host} requires authentication; set \"auth\" in the configuration")
        }
        None if sasl.is_some() => {
            format!(
                "{host} rejected the credentials; if the password is right, the server may need \
                 zookeeper.fips-mode=false for DIGEST-MD5, or this is a gateway, where SASL needs a cell port"
            )
        }
        None => format!("{host} rejected the credentials"),
    }
}

/// Probes all servers outside of a dial. Finds nothing if the TLS files cannot be loaded.
async fn survey_all(servers: &Servers, limit: Duration) -> ProbeSummary {
    let Ok(encryption) = encryption(servers).await else { return ProbeSummary::default() };
    servers
        .probe_all(SurveyCheck::Probe, encryption.as_ref(), &Avoided::default(), &[], limit)
        .await
}

/// Probes the servers until one of them has a quorum.
pub(super) async fn until_writable(servers: &Servers) {
    loop {
        sleep(WRITABLE_SEARCH_PAUSE).await;
        if survey_all(servers, WRITABLE_SEARCH_TIMEOUT).await.is_serving {
            return;
        }
    }
}

/// What probes show about the server of a silent connection.
pub(super) enum Diagnosis {
    /// It responds on a new connection.
    Responsive,
    /// It does not respond, and another server is serving.
    Replaceable,
    /// No server responds.
    Unknown,
}

/// Probes `server` and the others. `server` may take `grace` longer to respond than the others.
pub(super) async fn diagnose(
    server: &ProbedServer,
    servers: &Servers,
    grace: Duration,
) -> Diagnosis {
    let Ok(encryption) = encryption(servers).await else { return Diagnosis::Unknown };
    let responds = async {
        // The certificates may have been replaced since the dial.
        let server = ProbedServer { encryption: encryption.clone(), ..server.clone() };
        let (_, result) = servers.probe_server(server).await;
        // These are not responses: the host is down, unreachable or untried, so the other branches below decide.
        if let ProbeResult::Refused(_) | ProbeResult::Shortage(_) = result {
            std::future::pending().await
        }
    };
    let has_replacement = async {
        if servers.resolver.only_address().await.is_some_and(|(_, only)| only == server.address) {
            return None;
        }
        let avoided = Avoided::default();
        let found = servers
            .probe_all(SurveyCheck::Probe, encryption.as_ref(), &avoided, &[], DIAGNOSIS_TIMEOUT)
            .await;
        let other = found.candidates.iter().find(|other| other.address != server.address)?;
        sleep(grace + other.round_trips()).await;
        Some(())
    };
    tokio::select! {
        biased;
        () = responds => Diagnosis::Responsive,
        Some(()) = has_replacement => Diagnosis::Replaceable,
        () = sleep(DIAGNOSIS_TIMEOUT) => Diagnosis::Unknown,
    }
}

/// Asks the servers for their versions. Callers may use any runtime.
pub(super) async fn version(servers: Arc<Servers>) -> Option<String> {
    let (sender, version) = oneshot::channel();
    let ask = async move {
        let found = survey_all(&servers, VERSION_TIMEOUT).await;
        // Fails if the caller is gone.
        let _ = sender.send(found.version);
    };
    SESSION_IO.spawn(ask).ok()?;
    version.await.ok()?
}

async fn encryption(servers: &Servers) -> Result<Option<Encryption>, DialError> {
    let Ok(loaded) = timeout(TLS_FILES_TIMEOUT, servers.encryption()).await else {
        let why = "reading the TLS files has timed out".into();
        let advice = "check that their file system responds";
        return Err(DialError { advice, ..DialError::of_session(ErrorKind::NotSent, why) });
    };
    loaded.map_err(|why| match shortage::behind(&why) {
        Some(why) => DialError::of_shortage(why),
        None => DialError::of_session(ErrorKind::AuthFailed, why),
    })
}

/// Opens or resumes a session on `server`.
async fn open(
    server: &ProbedServer,
    route: Route,
    sasl: Option<&Sasl>,
    options: &SessionOptions,
    wanted: &WantedSession,
) -> Result<Dialled, ConnectError> {
    let resume = if let WantedSession::Resume(token, _) = wanted { Some(token) } else { None };
    let allow_read_only = options.accepts_stale_reads
        || (options.allow_read_only && server.is_read_only && resume.is_none());
    let handshake = Handshake { timeout: wanted.timeout(options), resume, sasl, allow_read_only };
    let (mut transport, mut sent) = connect(server, route, options, handshake).await?;
    if sasl.is_some() && !wanted.is_shortened_by(&transport.client) {
        match transport.sasl_identity().await? {
            SaslIdentityCheck::Present => {}
            SaslIdentityCheck::Missing => {
                // A resumed session must stay alive for the other servers.
                if resume.is_none() {
                    transport.close().await;
                }
                return Err(ConnectError::Anonymous);
            }
            SaslIdentityCheck::Unknown => {
                // The server closes this connection. The session survives that, unless it is read-only.
                let token = transport.client.resume_token();
                let resume = (!transport.client.is_read_only()).then_some(&token);
                drop(transport);
                (transport, sent) =
                    connect(server, route, options, Handshake { resume, ..handshake }).await?;
            }
        }
    }
    let is_shortened = wanted.is_shortened_by(&transport.client);
    if !matches!(wanted, WantedSession::First) && !is_shortened && !transport.client.is_read_only()
    {
        // After a commit, this server cannot show older data than the previous one did.
        sent = Moment::now();
        transport.commit().await?;
    }
    let keeper = if is_shortened { None } else { Keeper::detect(&transport).await? };
    let subject = server.encryption.as_ref().and_then(Encryption::own_subject);
    let identities =
        options.auth.iter().map(Auth::name).chain(subject.map(|it| format!("x509:{it}"))).collect();
    Ok(Dialled { transport, server: server.clone(), sent, is_shortened, keeper, identities })
}

/// Does one handshake with `server`, through a tunnel if necessary, and sends nothing else.
/// Also returns when the handshake began.
pub(super) async fn connect(
    server: &ProbedServer,
    route: Route,
    options: &SessionOptions,
    handshake: Handshake<'_>,
) -> Result<(Transport, Moment), ConnectError> {
    let mut tunnel = None;
    let route = route.to(server, handshake.sasl);
    if route == Route::Tunnel {
        let server = server.clone();
        let connect = move || {
            let server = server.clone();
            async move { server.connect_for_tunnel().await }
        };
        tunnel = Some(Tunnel::open(connect, options.null_data).await?);
    }
    let sent = Moment::now();
    let mut transport = Transport::connect(server.address, tunnel, options, handshake).await?;
    transport.client.lacks_tunnel = route == Route::NoLoopback;
    Ok((transport, sent))
}
