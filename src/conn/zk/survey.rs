//! Probes all addresses of a quorum at once, so that `dial` can pick a working server or explain a failure.
//!
//! A host may have several addresses, and any of them may be silent, for example after a machine
//! has died. The probe is `srvr`, the only four-letter word that servers answer by default.

use std::collections::HashSet;
use std::fmt;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::names::{Names, plain};
use super::tls::Encryption;

/// How long to wait for further addresses after one has answered.
const GRACE: Duration = Duration::from_millis(100);
/// How long to wait for further addresses after one listens without answering the probe.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long an address may be silent before it is probed again on a new connection.
///
/// A connection made while its server started, or through a host that died, may stay silent for
/// ever.
pub(super) const AGAIN: Duration = Duration::from_millis(500);

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// Serves clients. With its version, if known.
    Serves(Option<String>),
    /// Accepts connections but does not answer the probe. It may be a proxy.
    Listens,
    /// Closes connections without sending anything.
    HungUp,
    /// Accepts connections and sends nothing.
    Silent,
    /// A ZooKeeper server without a quorum.
    NoQuorum,
    /// The encrypted connection failed: a certificate, or another protocol.
    Insecure(String),
    /// Speaks another protocol, which this describes.
    Foreign(&'static str),
    /// Cannot be connected to.
    Refused(String),
    /// The name has no address.
    Unresolved(String),
    /// Another error.
    Failed(String),
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Answer::Serves(_) => f.write_str("serves"),
            Answer::Listens => f.write_str("listens"),
            Answer::HungUp => f.write_str("hung up at once"),
            Answer::Silent => f.write_str("no answer"),
            Answer::NoQuorum => f.write_str("has no quorum"),
            Answer::Foreign(what) => f.write_str(what),
            Answer::Insecure(why) => f.write_str(why),
            Answer::Refused(why) | Answer::Unresolved(why) | Answer::Failed(why) => {
                f.write_str(why)
            }
        }
    }
}

/// The hosts that do not serve, and the result of each probe.
#[derive(Clone, Debug, Default)]
pub(super) struct Refusals(Vec<(String, Answer)>);

impl Refusals {
    pub(super) fn add(&mut self, host: &str, answer: Answer) {
        let said = (host.to_string(), answer);
        if !self.0.contains(&said) {
            self.0.push(said);
        }
    }

    /// Whether every host refuses connections or has no address. Then the address may have a typing
    /// error, or the servers do not run.
    pub(super) fn are_plain(&self) -> bool {
        self.0.iter().all(|(_, said)| matches!(said, Answer::Refused(_) | Answer::Unresolved(_)))
    }

    /// Whether every host has an invalid certificate, rejects the client certificate, or speaks another
    /// protocol. Another attempt would end in the same way.
    pub(super) fn are_final(&self) -> bool {
        let is_final = |said: &Answer| matches!(said, Answer::Insecure(_) | Answer::Foreign(_));
        !self.0.is_empty() && self.0.iter().all(|(_, said)| is_final(said))
    }

    /// Returns advice for the user that fits these failures.
    pub(super) fn advice(&self) -> &'static str {
        let any = |answer| self.0.iter().any(|(_, said)| *said == answer);
        if any(Answer::HungUp) {
            "the limit of connections for one address (maxClientCnxns) may be reached, or there is no \
             quorum: open fewer connections, or raise the limit"
        } else if any(Answer::NoQuorum) {
            "start more servers of this quorum"
        } else if self.are_final() {
            ""
        } else {
            "check the address and that the servers run"
        }
    }
}

impl fmt::Display for Refusals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (host, said)) in self.0.iter().enumerate() {
            write!(f, "{}{host}: {said}", if index > 0 { "; " } else { "" })?;
        }
        Ok(())
    }
}

/// An address to connect to.
#[derive(Clone, Debug)]
pub(super) struct Found {
    pub(super) host: String,
    pub(super) address: SocketAddr,
    /// How long the probe took.
    pub(super) took: Duration,
}

/// The results of all probes.
#[derive(Default)]
pub(super) struct Survey {
    /// Addresses to connect to, in random order to spread clients. If none confirmed that it
    /// serves, those that at least listen.
    pub(super) good: Vec<Found>,
    pub(super) bad: Refusals,
    /// The versions that they report.
    pub(super) version: Option<String>,
}

/// Probes every address of every host at once.
///
/// While it waits for a silent address, it probes those again that did not serve.
pub(super) async fn survey(names: &Names, encryption: Option<&Encryption>) -> Survey {
    let start = Instant::now();
    let mut looked_up: FuturesUnordered<_> = names.addresses().collect();
    let (mut asked, mut known) = (FuturesUnordered::new(), HashSet::new());
    let (mut answers, mut is_serving, mut until) = (Vec::new(), false, None);
    let (mut bad, mut recovering) = (Refusals::default(), FuturesUnordered::new());
    while !(looked_up.is_empty() && asked.is_empty()) {
        tokio::select! {
            Some((host, found)) = looked_up.next() => match found {
                // Several names may have the same address, but not the same certificate.
                Ok(addresses) => for address in addresses.into_iter().filter(|at| {
                    known.insert((*at, encryption.map(|_| host.clone())))
                }) {
                    let host = host.clone();
                    asked.push(async move {
                        let answer = ask(address, &host, encryption).await;
                        (Found { host, address, took: start.elapsed() }, answer)
                    });
                },
                Err(why) => bad.add(&host, Answer::Unresolved(why)),
            },
            Some((found, answer)) = asked.next() => {
                match answer {
                    Answer::Serves(_) => {
                        is_serving = true;
                        until = Some(Instant::now() + GRACE);
                    }
                    Answer::Listens | Answer::HungUp if !is_serving => {
                        until = until.or(Some(Instant::now() + TIMEOUT));
                    }
                    Answer::NoQuorum | Answer::Refused(_) => {
                        recovering.push(until_back(found.clone(), encryption));
                    }
                    _ => {}
                }
                answers.push((found, answer));
            }
            Some((found, answer)) = recovering.next() => {
                is_serving |= matches!(answer, Answer::Serves(_));
                until = Some(Instant::now() + GRACE);
                answers.retain(|(earlier, _)| earlier.address != found.address);
                answers.push((found, answer));
            }
            () = sleep_until(until.unwrap_or(start)), if until.is_some() => break,
        }
    }
    let is_listening = answers.iter().any(|(_, answer)| *answer == Answer::Listens);
    let (mut good, mut versions) = (Vec::new(), Vec::new());
    for (found, answer) in answers {
        match answer {
            Answer::Serves(version) => {
                good.push(found);
                versions.extend(version);
            }
            Answer::Listens if !is_serving => good.push(found),
            // Some proxies do not pass the probe on.
            Answer::HungUp if !is_serving && !is_listening => good.push(found),
            answer => bad.add(&found.host, answer),
        }
    }
    fastrand::shuffle(&mut good);
    versions.sort_unstable();
    versions.dedup();
    Survey { good, bad, version: (!versions.is_empty()).then(|| versions.join(",")) }
}

/// Probes an address until its server has started, or has joined a quorum.
async fn until_back(found: Found, encryption: Option<&Encryption>) -> (Found, Answer) {
    loop {
        sleep(AGAIN).await;
        let answer = ask(found.address, &found.host, encryption).await;
        if matches!(answer, Answer::Serves(_) | Answer::Listens) {
            return (found, answer);
        }
    }
}

/// Probes one address, repeatedly while it is silent. Never returns if it stays silent; the caller
/// has a deadline.
async fn ask(address: SocketAddr, host: &str, encryption: Option<&Encryption>) -> Answer {
    let mut asked = FuturesUnordered::new();
    let mut foreign = pin!(async {
        sleep(AGAIN).await;
        match encryption {
            None => identify(address).await,
            Some(_) => pending().await,
        }
    });
    loop {
        asked.push(ask_once(address, host, encryption));
        tokio::select! {
            answered = timeout(AGAIN, asked.next()) => {
                if let Ok(Some(answer)) = answered {
                    return answer;
                }
            }
            answer = &mut foreign => return answer,
        }
    }
}

async fn ask_once(address: SocketAddr, host: &str, encryption: Option<&Encryption>) -> Answer {
    let stream = match TcpStream::connect(address).await {
        Ok(stream) => stream,
        // The connection was accepted, and closed at once.
        Err(err) if err.kind() == io::ErrorKind::ConnectionReset => return Answer::HungUp,
        Err(err) => return Answer::Refused(plain(&err)),
    };
    let (reply, ended) = match encryption {
        None => probe(stream, b"srvr").await,
        Some(encryption) => match encryption.handshake(host, stream).await {
            Ok(stream) => probe(stream, b"srvr").await,
            Err(err) => return insecure(encryption, &err),
        },
    };
    if reply.contains("Mode:") {
        Answer::Serves(version(&reply))
    } else if reply.contains("not currently serving") {
        Answer::NoQuorum
    } else if let Some(what) = protocol(reply.as_bytes()) {
        Answer::Foreign(what)
    } else if !reply.is_empty() {
        Answer::Listens
    } else {
        match (encryption, ended) {
            // Servers reject a client certificate after the handshake.
            (Some(encryption), Err(err)) if encryption.is_final(&err) => insecure(encryption, &err),
            _ => Answer::HungUp,
        }
    }
}

/// The result of a probe whose encrypted connection failed.
fn insecure(encryption: &Encryption, err: &io::Error) -> Answer {
    match encryption.is_final(err) {
        true => Answer::Insecure(encryption.explain(err)),
        false => Answer::Refused(encryption.explain(err)),
    }
}

/// Sends `request` and reads the reply, until it shows another protocol or the connection ends.
async fn probe(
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
        [21 | 22, 3, ..] => {
            Some("this port is for TLS; use it with --tls, or \"tls\" in the configuration")
        }
        _ => None,
    }
}

/// Finds out the protocol of a silent server. Never returns if it is not known.
///
/// HTTP servers wait for a whole request, and TLS servers for a handshake.
async fn identify(address: SocketAddr) -> Answer {
    for request in [&b"GET / HTTP/1.0\r\n\r\n"[..], &client_hello()] {
        let Ok(stream) = TcpStream::connect(address).await else { continue };
        if let Ok((reply, _)) = timeout(AGAIN, probe(stream, request)).await
            && let Some(what) = protocol(reply.as_bytes())
        {
            return Answer::Foreign(what);
        }
    }
    pending().await
}

/// A start of a TLS handshake that every TLS server answers, if only with an alert.
fn client_hello() -> Vec<u8> {
    // A record with a handshake message: version 1.2, 32 random bytes, no session, one cipher
    // suite, no compression.
    let start = [22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 3];
    [&start[..], &[0; 32], &[0, 0, 2, 0xc0, 0x2f, 1, 0]].concat()
}

/// The version at the start of a reply to `srvr`, without the build.
fn version(reply: &str) -> Option<String> {
    let text = reply.lines().find_map(|line| line.strip_prefix("Zookeeper version: "))?;
    let version = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '.').next()?;
    (!version.is_empty()).then(|| version.to_string())
}
