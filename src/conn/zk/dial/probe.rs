//! Probes all addresses of an ensemble at once, so that `dial` can pick a working server or explain a failure.
//!
//! A host may have several addresses, and any of them may be silent, for example after a machine
//! has died. The probe is `srvr`, the only four-letter word that servers enable by default.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use zkcells_wire::SrvrReply;

use super::handshakes::Contact;
use super::preference::Avoided;
use super::probe_result::{HostFailures, ProbeResult};
use super::probed_server::ProbedServer;
use super::resolve::{HostResolver, error_text};
use super::tls::Encryption;
use super::versions::VersionMix;
use crate::conn::engine::late_copy::ServerKind;
use crate::model::Moment;

/// How long to wait for further addresses after the first has responded.
const SERVING_GRACE: Duration = Duration::from_millis(100);
/// How long to wait for further addresses after a response from an address that is avoided or does not confirm
/// that it serves.
const LISTENING_GRACE: Duration = Duration::from_secs(1);
/// The shortest pause between the probes of an address that refuses connections or has no quorum.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// After this time without a TCP connection, a probe starts again, because retransmissions become rare. That costs a
/// server nothing.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a silent server gets for each request in another protocol.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// The results of all probes.
#[derive(Default)]
pub(super) struct ProbeSummary {
    /// Addresses to connect to, in the order in which to try them. If no server confirmed that it is serving, the
    /// addresses that accept connections.
    pub(super) candidates: Vec<ProbedServer>,
    pub(super) failures: HostFailures,
    /// Whether a server confirmed that it has a quorum.
    pub(super) is_serving: bool,
    /// The hosts that closed the probe's connection without a reply.
    pub(super) hung_up: Vec<String>,
    /// The versions that the servers report, separated by commas.
    pub(super) version: Option<String>,
    pub(super) mix: VersionMix,
}

/// Probes every address of every host at once, except those in `skipped`, for up to `limit`.
///
/// While the survey waits for a silent address, it probes again the addresses that refused or had no quorum.
/// It waits longer for others if a server responds that is `avoided` or has rejected the credentials, and lists
/// that server last.
pub(super) async fn survey(
    resolver: &HostResolver,
    encryption: Option<&Encryption>,
    avoided: &Avoided,
    skipped: &[SocketAddr],
    limit: Duration,
) -> ProbeSummary {
    let has_rejected = |server: &ProbedServer| resolver.handshakes.with(server).has_rejected();
    resolver.survey_started();
    // Unlike a sum, this cannot overflow.
    let deadline = sleep(limit).deadline();
    let mut stop_at = deadline;
    let lookups = timeout_at(deadline, resolver.addresses()).await.unwrap_or_default();
    let mut lookups: FuturesUnordered<_> = lookups.into_iter().collect();
    let mut resolved: Vec<(String, Vec<SocketAddr>)> = Vec::new();
    let mut probes = FuturesUnordered::new();
    let mut known = HashSet::new();
    let mut results: Vec<(ProbedServer, ProbeResult)> = Vec::new();
    let mut failures = HostFailures::default();
    let mut recovering = FuturesUnordered::new();
    while !(lookups.is_empty() && probes.is_empty()) {
        let (found, result): (ProbedServer, ProbeResult) = tokio::select! {
            Some((host, found)) = lookups.next() => {
                let addresses = found.unwrap_or_else(|why| {
                    failures.add(&host, ProbeResult::Refused(why));
                    Vec::new()
                });
                for &address in &addresses {
                    // Several names may have the same address, but not the same certificate.
                    if !skipped.contains(&address) && known.insert((address, encryption.map(|_| host.clone()))) {
                        probes.push(probe_server(resolver, ProbedServer::new(host.clone(), address, encryption.cloned())));
                    }
                }
                resolved.push((host, addresses));
                continue;
            }
            Some(probed) = probes.next() => probed,
            Some(probed) = recovering.next() => probed,
            () = sleep_until(stop_at) => break,
        };
        if matches!(result, ProbeResult::Serves(..) | ProbeResult::NoQuorum) {
            resolver.responded(&found.host);
        }
        match result {
            ProbeResult::Serves(..) if !avoided.contains(&found) && !has_rejected(&found) => {
                stop_at = deadline.min(Instant::now() + SERVING_GRACE);
            }
            ProbeResult::Serves(..)
            | ProbeResult::Listens
            | ProbeResult::HungUp
            | ProbeResult::ReadOnly => {
                stop_at = stop_at.min(Instant::now() + LISTENING_GRACE);
            }
            ProbeResult::NoQuorum | ProbeResult::Refused(_) => {
                recovering.push(probe_until_up(resolver, found.clone()));
            }
            _ => {}
        }
        results.retain(|(old, _)| old.address != found.address || old.host != found.host);
        results.push((found, result));
    }
    // Before the deadline, a host without a result may only be far away.
    if Instant::now() >= deadline {
        let is_done = |address: &SocketAddr| {
            skipped.contains(address) || results.iter().any(|(found, _)| found.address == *address)
        };
        for host in resolver.hosts() {
            if !resolved.iter().any(|(name, all)| *name == host && all.iter().all(is_done)) {
                failures.add(&host, ProbeResult::Silent);
            }
        }
    }
    let mut hosts: Vec<_> = resolved.into_iter().map(|(_, addresses)| addresses).collect();
    hosts.extend(vec![Vec::<SocketAddr>::new(); lookups.len()]);
    let mix = resolver
        .versions
        .update(&hosts, results.iter().map(|(found, result)| (found.address, result)));
    let is_serving = results.iter().any(|(_, result)| matches!(result, ProbeResult::Serves(..)));
    let is_listening = results.iter().any(|(_, result)| *result == ProbeResult::Listens);
    let hung_up = results.iter().filter(|(_, result)| *result == ProbeResult::HungUp);
    let hung_up = hung_up.map(|(found, _)| found.host.clone()).collect();
    let mut candidates = Vec::new();
    let mut versions = Vec::new();
    for (found, result) in results {
        match result {
            ProbeResult::Serves(version, kind) => {
                candidates.push(ProbedServer { kind, ..found });
                versions.extend(version);
            }
            ProbeResult::Listens if !is_serving => candidates.push(found),
            ProbeResult::ReadOnly if !is_serving => {
                candidates.push(ProbedServer { is_read_only: true, ..found });
            }
            // Some proxies do not forward the probe.
            ProbeResult::HungUp if !is_serving && !is_listening => candidates.push(found),
            result => failures.add(&found.host, result),
        }
    }
    resolver.preference.sort(&mut candidates, |found| (found.address, found.took));
    candidates.sort_by_cached_key(|found| (has_rejected(found), avoided.rank(found)));
    versions.sort_unstable();
    versions.dedup();
    ProbeSummary {
        candidates,
        failures,
        is_serving,
        hung_up,
        version: (!versions.is_empty()).then(|| versions.join(",")),
        mix,
    }
}

/// Probes an address until its server has started, or has joined a quorum.
async fn probe_until_up(
    resolver: &HostResolver,
    found: ProbedServer,
) -> (ProbedServer, ProbeResult) {
    loop {
        let pause = resolver.backoff.lock().pause(Moment::now());
        sleep(pause.max(PROBE_INTERVAL)).await;
        let (found, result) = probe_server(resolver, found.clone()).await;
        if matches!(result, ProbeResult::Serves(..) | ProbeResult::Listens | ProbeResult::ReadOnly)
        {
            return (found, result);
        }
    }
}

/// Probes one address, on one connection after another while it is silent. Never returns if it stays silent; the
/// caller has a deadline. Also returns `server` with the duration of the successful probe.
///
/// Callers share the probe that is pending.
pub(super) async fn probe_server(
    resolver: &HostResolver,
    server: ProbedServer,
) -> (ProbedServer, ProbeResult) {
    loop {
        let contact = resolver.handshakes.with(&server);
        let probe = timed_probe(contact.clone(), server.clone());
        match contact.join_probe(probe).await {
            None | Some((ProbeResult::Silent, _)) => {}
            Some((result, took)) => {
                resolver.backoff.lock().record(&result, Moment::now());
                return (ProbedServer { took, ..server }, result);
            }
        }
    }
}

/// Probes an address for as long as its `contact` allows.
async fn timed_probe(contact: Arc<Contact>, server: ProbedServer) -> (ProbeResult, Duration) {
    if server.encryption.is_none() && contact.may_be_foreign() {
        if let Some(what) = identify(server.address).await {
            return (ProbeResult::Foreign(what), Duration::ZERO);
        }
        contact.mark_not_foreign();
    }
    let start = Instant::now();
    let result = timeout(contact.wait(), probe_once(&server)).await;
    result.unwrap_or_else(|_| (ProbeResult::Silent, start.elapsed()))
}

/// Returns the result of a probe, and its duration. Abandoned connects do not count, because they reveal nothing about
/// the round-trip time.
async fn probe_once(server: &ProbedServer) -> (ProbeResult, Duration) {
    loop {
        let start = Instant::now();
        if let Ok(connected) = timeout(CONNECT_TIMEOUT, TcpStream::connect(server.address)).await {
            let result = probe_connection(connected, server).await;
            return (result, start.elapsed());
        }
    }
}

async fn probe_connection(connected: io::Result<TcpStream>, server: &ProbedServer) -> ProbeResult {
    let stream = match connected {
        Ok(stream) => stream,
        // The connection was accepted, and closed at once. A reset after a half-close is a broken pipe.
        Err(err)
            if matches!(err.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) =>
        {
            return ProbeResult::HungUp;
        }
        Err(err) => return ProbeResult::Refused(error_text(&err)),
    };
    let (reply, ended) = match server.handshake(stream).await {
        Ok((stream, _)) => exchange(stream, b"srvr").await,
        Err(err) if server.is_tls_failure(&err) => {
            return ProbeResult::TlsFailed(server.explain(&err));
        }
        Err(err) => return ProbeResult::Refused(server.explain(&err)),
    };
    let srvr = SrvrReply::parse(&reply);
    if srvr.mode == Some("read-only") {
        ProbeResult::ReadOnly
    } else if srvr.mode.is_some() {
        // Callers conclude from the version which features of ZooKeeper the server has.
        let version = srvr.version.filter(|_| !srvr.is_keeper);
        ProbeResult::Serves(version.map(String::from), server_kind(&srvr))
    } else if srvr.is_not_serving {
        ProbeResult::NoQuorum
    } else if let Some(what) = protocol(reply.as_bytes()) {
        ProbeResult::Foreign(what)
    } else if !reply.is_empty() {
        ProbeResult::Listens
    } else {
        match ended {
            // Servers reject a client certificate after the handshake.
            Err(err) if server.is_tls_failure(&err) => ProbeResult::TlsFailed(server.explain(&err)),
            _ => ProbeResult::HungUp,
        }
    }
}

/// Sends `request` and reads the reply, until it shows another protocol or the connection closes.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &[u8],
) -> (String, io::Result<()>) {
    let mut reply = Vec::new();
    let ended = async {
        stream.write_all(request).await?;
        stream.flush().await?;
        while reply.len() < 4096 && protocol(&reply).is_none() {
            if stream.read_buf(&mut reply).await? == 0 {
                break;
            }
        }
        Ok(())
    };
    // After an error, the bytes received before it still count.
    let ended = ended.await;
    (String::from_utf8_lossy(&reply).into_owned(), ended)
}

/// Names the protocol of a server that sent `reply`, if it is not ZooKeeper's.
fn protocol(reply: &[u8]) -> Option<&'static str> {
    match reply {
        [b'S', b'S', b'H', b'-', ..] => Some("this is an SSH server, not ZooKeeper"),
        [b'H', b'T', b'T', b'P', b'/', ..] => Some("this is an HTTP server, not ZooKeeper"),
        // An alert, or the reply to a handshake.
        [21 | 22, 3, ..] => Some("this port is for TLS; set \"tls\" in the configuration"),
        _ => None,
    }
}

/// Names the protocol of a silent server, if it is a known one.
///
/// HTTP servers wait for a whole request, and TLS servers for a handshake. Both react to the first request, so a
/// server that ignores it gets no second connection.
async fn identify(address: SocketAddr) -> Option<&'static str> {
    for request in [&b"GET / HTTP/1.0\r\n\r\n"[..], &client_hello()] {
        let ask = async { Some(exchange(TcpStream::connect(address).await.ok()?, request).await) };
        let (reply, _) = timeout(IDENTIFY_TIMEOUT, ask).await.ok()??;
        if let Some(what) = protocol(reply.as_bytes()) {
            return Some(what);
        }
    }
    None
}

/// A TLS `ClientHello` that every TLS server responds to, if only with an alert.
fn client_hello() -> Vec<u8> {
    // A record with a handshake message: version 1.2, 32 random bytes, no session, one cipher
    // suite, no compression.
    let start = [22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 3];
    [&start[..], &[0; 32], &[0, 0, 2, 0xc0, 0x2f, 1, 0]].concat()
}

/// The kind of server that has sent this reply to `srvr`.
fn server_kind(srvr: &SrvrReply<'_>) -> ServerKind {
    // A gateway calls itself standalone, but has no nodes of its own.
    if srvr.nodes == Some(0) {
        ServerKind::Other
    } else if srvr.mode == Some("standalone") {
        ServerKind::Standalone
    } else {
        ServerKind::Member
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    /// ZooKeeper 3.8.0 closes connections like this at `maxCnxns`.
    #[tokio::test]
    async fn a_half_close_and_a_reset_during_the_connect_is_a_hang_up() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = ProbedServer::new(String::new(), listener.local_addr().unwrap(), None);
        let mut probe = pin!(probe_once(&server));
        assert!(futures::poll!(&mut probe).is_pending());
        let (accepted, _) = listener.accept().unwrap();
        rustix::net::sockopt::set_socket_linger(&accepted, Some(Duration::ZERO)).unwrap();
        accepted.shutdown(std::net::Shutdown::Write).unwrap();
        drop(accepted);
        assert_eq!(probe.await.0, ProbeResult::HungUp);
    }
}
