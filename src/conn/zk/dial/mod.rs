//! Connects a `ZkConn` to one of its servers, and opens or resumes the session there.
//!
//! The client crate gets one address at a time. It would use only the first address of a name, and
//! wait for a silent one for 2/5 of a session timeout.

#[cfg(feature = "tls")]
#[cfg_attr(not(feature = "key-stores"), path = "no_encrypted.rs")]
mod encrypted;
#[cfg(feature = "tls")]
mod key_store;
pub(super) mod probe;
pub(super) mod resolve;
mod rounds;
pub(crate) mod servers;
#[cfg_attr(not(feature = "dns-srv"), path = "no_srv.rs")]
mod srv;
pub(crate) mod stream;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
pub(crate) mod tls;
#[cfg(feature = "tls")]
mod verifier;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::client::{
    ClientHandle, ConnectError, Handshake, ResumeToken, Sasl, Transport, Tunnel, Unprepared,
};
use super::keeper::Keeper;
use crate::conn::options::SessionOptions;
use crate::model::{ErrorKind, Moment};
use crate::runtime::background::SESSION_IO;
use probe::{
    Avoided, Candidate, HostFailures, PROBE_INTERVAL, ProbeResult, ProbeSummary, probe_once, survey,
};
use resolve::HostResolver;
use rounds::{DialEffort, DialStep, Rounds};
use tls::Encryption;

/// The longest time for one dial. Callers have their own, usually earlier, deadlines.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How many attempts to open a session overlap at one address, which may be a load balancer with a silent server.
///
/// At a server that is only slow, each further attempt leaves an unused session, which expires.
const NEW_SESSION_ATTEMPTS: u32 = 3;
/// How long to probe the servers of a silent connection.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(4);
/// The time between two searches for a writable server, and the limit for each.
const WRITABLE_SEARCH: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));
/// How long to wait for the versions of the servers.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);

/// A session, and the connection to a server on which it was opened or resumed.
pub(super) struct Dialled {
    pub(super) transport: Transport,
    pub(super) server: Candidate,
    /// The send time of the last request that the quorum has committed.
    pub(super) sent: Moment,
    /// Whether the server has shortened the session timeout. The driver must learn that without delay, so
    /// nothing was committed, and the connection must not be used.
    pub(super) is_shortened: bool,
    pub(super) keeper: Option<Keeper>,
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
}

impl DialError {
    fn not_sent(failures: &HostFailures) -> Self {
        DialError {
            kind: if failures.are_final() { ErrorKind::AuthFailed } else { ErrorKind::NotSent },
            why: failures.to_string(),
            advice: failures.advice(),
            is_refusal: failures.are_all_refused(),
            has_read_only: failures.has_read_only(),
        }
    }

    fn of_session(kind: ErrorKind, why: String) -> Self {
        DialError { kind, why, advice: "", is_refusal: false, has_read_only: false }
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
            WantedSession::First | WantedSession::Next => options.session_timeout,
        }
    }

    /// Whether `client` has resumed the session with a shorter timeout than before.
    fn is_shortened_by(&self, client: &ClientHandle) -> bool {
        matches!(self, WantedSession::Resume(session, granted)
            if client.session_id() == session.session_id() && client.session_timeout() < *granted)
    }
}

/// Gets a session from one of the hosts.
///
/// Except for the first session and read-only sessions, it waits for a quorum commit. So later reads never show
/// older data than earlier reads, even on another server.
pub(super) async fn dial(
    resolver: &HostResolver,
    options: &SessionOptions,
    wanted: WantedSession,
    avoided: &Avoided,
) -> Result<Dialled, DialError> {
    timeout(DIAL_TIMEOUT, dial_untimed(resolver, options, wanted, avoided))
        .await
        .unwrap_or_else(|_| Err(DialError::not_sent(&HostFailures::all_silent(resolver))))
}

async fn dial_untimed(
    resolver: &HostResolver,
    options: &SessionOptions,
    wanted: WantedSession,
    avoided: &Avoided,
) -> Result<Dialled, DialError> {
    let encryption = encryption(options).await.map_err(|why| {
        DialError::of_session(ErrorKind::AuthFailed, why).transient_unless_first(&wanted)
    })?;
    let encryption = encryption.as_ref();
    // Most first dials succeed, so a single address is dialled without a probe. The probe follows only after
    // a failure or silence.
    let mut unprobed = pin!(
        async {
            let only = if let WantedSession::First = wanted {
                resolver.only_address().await
            } else {
                None
            };
            let (host, address) = only?;
            let sasl = Sasl::prepare(&options.auth, &host).await.ok()?;
            let server = Candidate::new(host, address);
            open(&server, encryption, sasl.as_ref(), options, &wanted).await.ok()
        }
        .fuse()
    );
    if let Ok(Some(dialled)) = timeout(PROBE_INTERVAL, &mut unprobed).await {
        return Ok(dialled);
    }
    let ProbeSummary { candidates, mut failures, mut is_serving, .. } = tokio::select! {
        Some(dialled) = unprobed => return Ok(dialled),
        survey = survey(resolver, encryption, avoided) => survey,
    };
    let mut rounds = Rounds::new(DialEffort::Brief, avoided.clone(), candidates);
    while let Some(step) = rounds.next_step() {
        let DialStep::Attempt { server, wait } = step else {
            let found = survey(resolver, encryption, avoided).await;
            failures = found.failures;
            is_serving = found.is_serving;
            rounds.surveyed(found.candidates);
            continue;
        };
        let host = &server.host;
        let sasl = match Sasl::prepare(&options.auth, host).await {
            Ok(sasl) => sasl,
            Err(Unprepared::Failed(why)) => {
                failures.add(host, ProbeResult::Unauthenticated(why));
                continue;
            }
            Err(Unprepared::TimedOut(why)) => {
                let err = DialError::of_session(ErrorKind::NotSent, why);
                return Err(DialError { advice: "check that the KDC and DNS respond", ..err });
            }
        };
        let interval = wait + server.round_trips();
        // Two attempts to resume a session would take it from each other.
        let attempts = match wanted {
            WantedSession::Resume(..) => 1,
            WantedSession::First | WantedSession::Next => NEW_SESSION_ATTEMPTS,
        };
        // The client crate would give up later than this, without a reason.
        let wait = (wait * attempts + server.round_trips()).min(wanted.timeout(options) / 3);
        let opening = first_of(attempts, interval, || {
            open(&server, encryption, sasl.as_ref(), options, &wanted)
        });
        let result = match timeout(wait, opening).await {
            Ok(Ok(mut dialled)) => {
                // The server may have started just after its probe. Its kind decides which writes are sent again.
                if !is_serving
                    && !dialled.is_shortened
                    && !matches!(wanted, WantedSession::First)
                    && let Ok(ProbeResult::Serves(_, kind)) =
                        timeout(DIAGNOSIS_TIMEOUT, probe_once(server.address, host, encryption))
                            .await
                {
                    dialled.server.kind = kind;
                }
                return Ok(dialled);
            }
            Ok(Err(ConnectError::AuthFailed)) => {
                let why = explain_rejection(host, sasl.as_ref(), options);
                return Err(DialError::of_session(ErrorKind::AuthFailed, why));
            }
            Ok(Err(ConnectError::SessionEnded(why))) => {
                let why = format!("{host}: {why}");
                return Err(DialError::of_session(ErrorKind::SessionExpired, why));
            }
            Ok(Err(ConnectError::Anonymous)) => ProbeResult::Unauthenticated(
                "SASL left the session anonymous: the server has no SASL, or it rejected the \
                 credentials and has allowSaslFailedClients; check its JAAS file and its log"
                    .into(),
            ),
            Ok(Err(ConnectError::HungUp)) if server.is_read_only => ProbeResult::ReadOnly,
            Ok(Err(ConnectError::HungUp)) => ProbeResult::HungUp,
            Ok(Err(ConnectError::Other(why))) => ProbeResult::Failed(why),
            Err(_) => {
                rounds.timed_out(&server);
                ProbeResult::Silent
            }
        };
        failures.add(host, result);
    }
    let mut err = DialError::not_sent(&failures).transient_unless_first(&wanted);
    if failures.has_unauthenticated() {
        err.advice = "calls continue when authentication works again";
    } else if err.has_read_only && options.allow_read_only {
        err.advice = match wanted {
            WantedSession::Resume(..) => "reads continue there after the session timeout",
            _ => "read-only sessions need localSessionsEnabled=true on the servers",
        };
    }
    Err(err)
}

/// Starts up to `count` attempts, one in each `interval`. Returns the first success, or the error of the first attempt.
///
/// Later attempts may fail only because of the first one, for example at `maxClientCnxns`.
async fn first_of<F>(count: u32, interval: Duration, attempt: impl Fn() -> F) -> F::Output
where
    F: Future<Output = Result<Dialled, ConnectError>>,
{
    let later: FuturesUnordered<_> =
        (1..count).map(|number| sleep(interval * number).then(|()| attempt())).collect();
    let mut successes = later.filter(|result| std::future::ready(result.is_ok()));
    tokio::select! {
        biased;
        result = attempt() => result,
        Some(success) = successes.next() => success,
    }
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
             and use a cell port if this is a gateway"
        ),
        None if options.auth.is_empty() => {
            format!("{host} requires authentication; use --auth, or \"auth\" in the configuration")
        }
        None if sasl.is_some() => {
            format!("{host} rejected the credentials; if this is a gateway, SASL needs a cell port")
        }
        None => format!("{host} rejected the credentials"),
    }
}

/// Probes the servers until one of them has a quorum.
pub(super) async fn until_writable(resolver: &HostResolver, options: &SessionOptions) {
    let (pause, limit) = WRITABLE_SEARCH;
    loop {
        sleep(pause).await;
        if let Ok(encryption) = encryption(options).await
            && let Ok(found) =
                timeout(limit, survey(resolver, encryption.as_ref(), &Avoided::default())).await
            && found.is_serving
        {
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
    server: &Candidate,
    resolver: &HostResolver,
    options: &SessionOptions,
    grace: Duration,
) -> Diagnosis {
    let Ok(encryption) = encryption(options).await else { return Diagnosis::Unknown };
    let responds = async {
        let result = probe_once(server.address, &server.host, encryption.as_ref()).await;
        // The host is down or unreachable.
        if let ProbeResult::Refused(_) = result {
            std::future::pending().await
        }
    };
    let has_successor = async {
        if resolver.only_address().await.is_some_and(|(_, only)| only == server.address) {
            return None;
        }
        let found = survey(resolver, encryption.as_ref(), &Avoided::default()).await;
        let other = found.candidates.iter().find(|other| other.address != server.address)?;
        sleep(grace + other.round_trips()).await;
        Some(())
    };
    tokio::select! {
        biased;
        () = responds => Diagnosis::Responsive,
        Some(()) = has_successor => Diagnosis::Replaceable,
        () = sleep(DIAGNOSIS_TIMEOUT) => Diagnosis::Unknown,
    }
}

/// Asks the servers for their versions. Callers may use any runtime.
pub(super) async fn version(
    resolver: Arc<HostResolver>,
    options: Arc<SessionOptions>,
) -> Option<String> {
    let (sender, version) = oneshot::channel();
    let ask = async move {
        if let Ok(encryption) = encryption(&options).await
            && let Ok(found) = timeout(
                VERSION_TIMEOUT,
                survey(&resolver, encryption.as_ref(), &Avoided::default()),
            )
            .await
        {
            // Fails if the caller is gone.
            let _ = sender.send(found.version);
        }
    };
    SESSION_IO.spawn(ask).ok()?;
    version.await.ok()?
}

async fn encryption(options: &SessionOptions) -> Result<Option<Encryption>, String> {
    match &options.tls {
        None => Ok(None),
        Some(tls) => Encryption::load(tls.clone()).await.map(Some),
    }
}

/// Opens or resumes a session on `server`.
async fn open(
    server: &Candidate,
    encryption: Option<&Encryption>,
    sasl: Option<&Sasl>,
    options: &SessionOptions,
    wanted: &WantedSession,
) -> Result<Dialled, ConnectError> {
    let resume = if let WantedSession::Resume(token, _) = wanted { Some(token) } else { None };
    let allow_read_only = options.accepts_stale_reads
        || (options.allow_read_only && server.is_read_only && resume.is_none());
    let handshake = Handshake { timeout: wanted.timeout(options), resume, sasl, allow_read_only };
    let (mut transport, mut sent) = connect(server, encryption, options, handshake).await?;
    if sasl.is_some() && !wanted.is_shortened_by(&transport.client) {
        match transport.has_sasl_identity().await? {
            Some(true) => {}
            Some(false) => {
                // A resumed session must stay alive for the other servers.
                if resume.is_none() {
                    transport.close().await;
                }
                return Err(ConnectError::Anonymous);
            }
            None => {
                let token = transport.client.resume_token();
                let resume = (!transport.client.is_read_only()).then_some(&token);
                drop(transport);
                (transport, sent) =
                    connect(server, encryption, options, Handshake { resume, ..handshake }).await?;
            }
        }
    }
    let is_shortened = wanted.is_shortened_by(&transport.client);
    if !matches!(wanted, WantedSession::First) && !is_shortened && !transport.client.is_read_only()
    {
        sent = Moment::now();
        transport.commit().await?;
    }
    let keeper = if is_shortened { None } else { Keeper::detect(&transport.client).await? };
    Ok(Dialled { transport, server: server.clone(), sent, is_shortened, keeper })
}

/// Makes one attempt to open or resume a session on `server`, and sends nothing else.
pub(super) async fn connect_once(
    server: &servers::ProbedServer,
    options: &SessionOptions,
    resume: Option<&ResumeToken>,
    sasl: Option<&Sasl>,
) -> Result<Transport, ConnectError> {
    let timeout = options.session_timeout;
    let handshake = Handshake { timeout, resume, sasl, allow_read_only: false };
    Ok(connect(&server.candidate, server.encryption.as_ref(), options, handshake).await?.0)
}

/// Connects to `server`, through a tunnel if necessary. Also returns when the handshake began.
async fn connect(
    server: &Candidate,
    encryption: Option<&Encryption>,
    options: &SessionOptions,
    handshake: Handshake<'_>,
) -> Result<(Transport, Moment), ConnectError> {
    let mut tunnel = None;
    if encryption.is_some() || options.null_data || handshake.sasl.is_some_and(Sasl::may_block) {
        let server = server.clone();
        let encryption = encryption.cloned();
        let connect = move || stream::connect(server.clone(), encryption.clone());
        tunnel = Some(Tunnel::open(connect, options.null_data).await?);
    }
    let sent = Moment::now();
    Ok((Transport::connect(server.address, tunnel, options, handshake).await?, sent))
}
