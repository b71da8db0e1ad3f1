//! Asks one server with four-letter words, or through its admin server, and parses the replies.
//!
//! Each reply has a deadline and a size limit. A word that the server refuses means "unknown", never "unhealthy".

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use zkcells::internal::servers::{ProbedServer, Servers};
use zkcells::{Hosts, Tls};
use zkcells_wire::membership::Transport;

use crate::model::text::printable;

/// The limits of replies, in bytes: of `srvr`; of `conf`, `mntr` and `hash`; and of lists of clients.
const SRVR_BYTES: usize = 4 << 10;
const SHORT_BYTES: usize = 1 << 20;
const LIST_BYTES: usize = 64 << 20;
/// The limit of a list of connections, which gateways ask for regularly. It has room for about 60,000.
const CONNECTIONS_BYTES: usize = 12 << 20;

/// The values of `mntr` that checks use.
const METRICS: [&str; 13] = [
    "looking_count",
    "uptime",
    FLUSHES,
    QUEUED,
    "cnt_fsynctime",
    "cnt_dbinittime",
    "sum_dbinittime",
    "sum_startup_snap_load_time",
    DIGEST_MISMATCHES,
    "local_sessions",
    "synced_followers",
    "synced_non_voting_followers",
    "watch_count",
];
/// How often the log was written. Unlike `cnt_fsynctime`, it also grows with `forceSync=no`.
pub(crate) const FLUSHES: &str = "cnt_sync_processor_queue_flush_time_ms";
/// How often the digest of a server's tree has differed from the leader's prediction.
pub(crate) const DIGEST_MISMATCHES: &str = "digest_mismatches_count";
/// How many requests were handed to the thread that writes the log.
pub(crate) const QUEUED: &str = "sync_processor_request_queued";

/// The settings that checks use, by their names in `conf` and in the admin server.
pub(crate) const SETTINGS: [(&str, &str); 7] = [
    ("serverId", "server_id"),
    ("tickTime", "tick_time"),
    ("initLimit", "init_limit"),
    ("minSessionTimeout", "min_session_timeout"),
    ("maxSessionTimeout", "max_session_timeout"),
    ("syncLimit", "sync_limit"),
    ("maxClientCnxns", "max_client_cnxns"),
];

/// The system properties that checks use. Others are dropped, because they may be secrets.
pub(crate) const PROPERTIES: [&str; 4] =
    ["jute.maxbuffer", "zookeeper.enforceQuota", "zookeeper.forceSync", "zookeeper.skipACL"];

pub(crate) type Numbers = BTreeMap<String, u64>;

/// The outcome of a four-letter word.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WordReply {
    Text(String),
    /// The host has refused the connection, so nothing listens on that port.
    Refused(String),
    /// The name has no address, there is no route, or TLS has failed. That says nothing about the server.
    Unreachable(String),
    /// The host did not accept the connection in time.
    NoConnection,
    /// The server closed the connection without a reply.
    HungUp,
    /// The reply did not end in time.
    Silent,
    TooLong,
}

/// One client connection of a server, with its counters since it was opened.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Connection {
    /// The client's `ip:port`.
    pub(crate) client: String,
    pub(crate) session: i64,
    pub(crate) received: u64,
    pub(crate) queued: u64,
    pub(crate) mean_latency_ms: u64,
    pub(crate) last_operation: String,
}

impl Connection {
    pub(crate) fn ip(&self) -> &str {
        self.client.rsplit_once(':').map_or("", |(ip, _)| ip.trim_matches(['[', ']']))
    }
}

/// Sends four-letter words and admin commands to one server.
pub(crate) struct Prober {
    pub(crate) server: ProbedServer,
    pub(crate) admin: Option<ProbedServer>,
    pub(crate) probe_timeout: Duration,
    pub(crate) read_timeout: Duration,
    pub(super) has_timed_out: AtomicBool,
}

impl Prober {
    /// Returns whether a request for optional data has timed out since the last call. Its word may then be allowed.
    pub(crate) fn take_timeout(&self) -> bool {
        self.has_timed_out.swap(false, Ordering::Relaxed)
    }

    pub(crate) async fn srvr(&self) -> WordReply {
        self.ask("srvr", SRVR_BYTES).await
    }

    /// Like [`srvr`](Self::srvr). Also returns when the server's certificate expires, in seconds since 1970.
    pub(crate) async fn srvr_and_expiry(&self) -> (WordReply, Option<u64>) {
        request(&self.server, "srvr", SRVR_BYTES, self.probe_timeout).await
    }

    async fn ask(&self, word: &str, limit: usize) -> WordReply {
        request(&self.server, word, limit, self.timeout_for(limit)).await.0
    }

    fn timeout_for(&self, limit: usize) -> Duration {
        if limit > SHORT_BYTES { self.read_timeout } else { self.probe_timeout }
    }

    /// Returns the reply to `word`, if the server allows that word and serves.
    async fn word(&self, word: &str, limit: usize) -> Option<String> {
        let reply = self.ask(word, limit).await;
        let is_late = matches!(reply, WordReply::Silent | WordReply::NoConnection);
        self.has_timed_out.fetch_or(is_late, Ordering::Relaxed);
        let WordReply::Text(text) = reply else { return None };
        let first = text.lines().next().unwrap_or_default();
        let is_refusal =
            first.contains("not in the whitelist") || first.contains("not currently serving");
        (!is_refusal).then_some(text)
    }

    async fn command(&self, name: &str, limit: usize) -> Option<Value> {
        let wait = self.timeout_for(limit);
        let start = Instant::now();
        let reply = admin_command(self.admin.as_ref()?, name, limit, wait).await;
        self.has_timed_out.fetch_or(reply.is_err() && start.elapsed() >= wait, Ordering::Relaxed);
        reply.ok()
    }

    /// Finds the admin server among `ports`, with HTTP or with `https`. The error explains why there is none.
    pub(crate) async fn find_admin(
        &mut self,
        ports: &[u16],
        https: &Tls,
        transport: Transport,
    ) -> Result<(), String> {
        let mut attempts = Vec::new();
        for tls in [None, Some(https)] {
            let found = ports.iter().map(|port| self.admin_at(*port, tls));
            attempts = join_all(found).await;
            // The client port in the reply tells apart the servers of one host. The reply lacks the port for TLS, so
            // with TLS a single candidate is accepted without that check.
            let is_sole_tls_candidate = transport == Transport::Tls && ports.len() == 1;
            let own_port = self.server.address().port();
            let is_own = |it: &Result<(ProbedServer, Value), String>| {
                it.as_ref().is_ok_and(|(_, reply)| {
                    is_sole_tls_candidate || reply["client_port"] == own_port
                })
            };
            if let Some(position) = attempts.iter().position(is_own) {
                self.admin = attempts.swap_remove(position).ok().map(|(admin, _)| admin);
                return Ok(());
            }
            if attempts.iter().all(Result::is_ok) {
                return Err("the admin server there belongs to another client port".into());
            }
        }
        let failure = attempts.into_iter().find_map(Result::err).unwrap_or_default();
        Err(format!("with HTTPS: {}", failure.replace("tls.ca", "--admin-ca")))
    }

    /// Returns the admin server at `port` of this server's address, and its configuration.
    async fn admin_at(
        &self,
        port: u16,
        tls: Option<&Tls>,
    ) -> Result<(ProbedServer, Value), String> {
        let address = SocketAddr::new(self.server.address().ip(), port);
        let mut tls = tls.cloned();
        if let Some(tls) = tls.as_mut().filter(|tls| tls.server_name.is_none()) {
            let host = self.server.host().rsplit_once(':').map(|(host, _)| host);
            tls.server_name = host.map(|host| host.trim_matches(['[', ']']).into());
        }
        let hosts: Hosts = address.to_string().parse().map_err(|_| "it has no address")?;
        let mut found = Servers::new(&hosts, tls).list(self.probe_timeout).await?;
        let admin = found.pop().ok_or("it has no address")?.1?;
        let reply = admin_command(&admin, "configuration", SHORT_BYTES, self.probe_timeout).await?;
        Ok((admin, reply))
    }

    pub(crate) async fn metrics(&self) -> Option<Numbers> {
        if let Some(text) = self.word("mntr", SHORT_BYTES).await {
            return Some(parse_metrics(&text));
        }
        let reply = self.command("monitor", SHORT_BYTES).await?;
        let fields = reply.as_object()?.iter();
        Some(fields.filter_map(|(name, value)| metric(name, value.as_f64()?)).collect())
    }

    /// Returns the settings, and the members if `conf` shows them.
    pub(crate) async fn settings(&self) -> Option<(Numbers, Option<String>)> {
        if let Some(text) = self.word("conf", SHORT_BYTES).await {
            let fields = text.lines().filter_map(|line| line.split_once('='));
            let fields = fields.filter(|(name, _)| SETTINGS.iter().any(|it| it.0 == *name));
            let members = text.split_once("membership:").map(|(_, members)| members.trim().into());
            return Some((numbers(fields), members));
        }
        let reply = self.command("configuration", SHORT_BYTES).await?;
        let field = |(name, key): &(&str, &str)| Some((name.to_string(), reply[key].as_u64()?));
        Some((SETTINGS.iter().filter_map(field).collect(), None))
    }

    pub(crate) async fn properties(&self) -> Option<BTreeMap<String, String>> {
        let reply = self.command("system_properties", SHORT_BYTES).await?;
        let field = |name: &&str| Some((name.to_string(), printable(reply[name].as_str()?)));
        Some(PROPERTIES.iter().filter_map(field).collect())
    }

    /// Returns the digest of the tree after every 128th recent transaction, by zxid.
    pub(crate) async fn digests(&self) -> Option<BTreeMap<i64, i64>> {
        match self.ask("hash", SHORT_BYTES).await {
            // Until the first digest, the reply is empty.
            WordReply::HungUp => return Some(BTreeMap::new()),
            WordReply::Text(text) if !text.contains("whitelist") => {
                return Some(parse_digests(&text));
            }
            WordReply::Silent | WordReply::NoConnection => {
                self.has_timed_out.store(true, Ordering::Relaxed);
            }
            _ => {}
        }
        let reply = self.command("hash", SHORT_BYTES).await?;
        let digest = |it: &Value| Some((it["zxid"].as_i64()?, it["digest"].as_i64()?));
        Some(reply["digests"].as_array()?.iter().filter_map(digest).collect())
    }

    /// Returns the connections that have a session. `cons` lists only the connections of the port that it is sent to.
    pub(crate) async fn connections(&self) -> Option<Vec<Connection>> {
        let Some(reply) = self.command("connections", CONNECTIONS_BYTES).await else {
            let text = self.word("cons", CONNECTIONS_BYTES).await?;
            return Some(text.lines().filter_map(parse_connection).collect());
        };
        let lists = ["connections", "secure_connections"].map(|name| reply[name].as_array());
        let connection = |it: &Value| {
            let number = |name: &str| it[name].as_u64().unwrap_or_default();
            Some(Connection {
                client: client_address(it["remote_socket_address"].as_str()?),
                session: it["session_id"].as_i64()?,
                received: number("packets_received"),
                queued: number("outstanding_requests"),
                mean_latency_ms: number("avg_latency"),
                last_operation: printable(it["last_operation"].as_str().unwrap_or_default()),
            })
        };
        Some(lists.into_iter().flatten().flatten().filter_map(connection).collect())
    }

    /// Returns the session with the most watches, and their number. The server lists all its watches for this.
    pub(crate) async fn top_watcher(&self) -> Option<(i64, u64)> {
        if let Some(text) = self.word("wchc", LIST_BYTES).await {
            return parse_top_watcher(&text);
        }
        let reply = self.command("watches", LIST_BYTES).await?;
        let sessions = reply["session_id_to_watched_paths"].as_object()?.iter();
        let count = |(id, paths): (&String, &Value)| {
            Some((id.parse().ok()?, paths.as_array()?.len() as u64))
        };
        sessions.filter_map(count).max_by_key(|(_, watches)| *watches)
    }

    /// Returns the open sessions. Only a leader knows them.
    pub(crate) async fn sessions(&self) -> Option<HashSet<i64>> {
        if let Some(text) = self.word("dump", LIST_BYTES).await {
            return parse_sessions(&text);
        }
        let reply = self.command("dump", LIST_BYTES).await?;
        let sets = reply["expiry_time_to_session_ids"].as_object()?.values();
        Some(sets.filter_map(Value::as_array).flatten().filter_map(Value::as_i64).collect())
    }
}

/// Sends `text` to `server`, and returns the reply. Also returns when the server's certificate expires.
async fn request(
    server: &ProbedServer,
    text: &str,
    limit: usize,
    wait: Duration,
) -> (WordReply, Option<u64>) {
    let deadline = Instant::now() + wait;
    let stream = match timeout_at(deadline, TcpStream::connect(server.address())).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(err)) if err.kind() == io::ErrorKind::ConnectionRefused => {
            return (WordReply::Refused(server.explain(&err)), None);
        }
        Ok(Err(err)) => return (WordReply::Unreachable(server.explain(&err)), None),
        Err(_) => return (WordReply::NoConnection, None),
    };
    let (stream, expiry) = match timeout_at(deadline, server.handshake(stream)).await {
        Ok(Ok(encrypted)) => encrypted,
        Ok(Err(err)) => return (WordReply::Unreachable(server.explain(&err)), None),
        Err(_) => return (WordReply::Silent, None),
    };
    let reply = match timeout_at(deadline, exchange(stream, text, limit, wait / 2)).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(err)) if server.is_tls_failure(&err) => WordReply::Unreachable(server.explain(&err)),
        Ok(Err(_)) => WordReply::HungUp,
        Err(_) => WordReply::Silent,
    };
    (reply, expiry)
}

/// Sends `request`, and reads until the server closes the connection. Fails only if nothing has arrived.
///
/// After `nudge_after` without a reply to `srvr`, it sends one more byte. The caller limits the total time.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
    limit: usize,
    nudge_after: Duration,
) -> io::Result<WordReply> {
    let mut reply = Vec::new();
    // If the server has closed the connection, the read reports why.
    let _ = stream.write_all(request.as_bytes()).await;
    let _ = stream.flush().await;
    let mut stream = stream.take(limit as u64 + 1);
    let mut read = timeout(nudge_after, stream.read_to_end(&mut reply)).await;
    if read.is_err() {
        // A port for TLS waits for a fifth byte before it hangs up, and would look like a frozen server.
        // A longer reply could be cut short, because a server that leaves a byte unread resets the connection.
        if reply.is_empty() && request == "srvr" {
            let _ = stream.get_mut().write_all(b"\n").await;
        }
        read = Ok(stream.read_to_end(&mut reply).await);
    }
    Ok(match reply.len() {
        0 => read?.map(|_| WordReply::HungUp)?,
        length if length > limit => WordReply::TooLong,
        _ => WordReply::Text(
            String::from_utf8(reply)
                .unwrap_or_else(|err| String::from_utf8_lossy(err.as_bytes()).into_owned()),
        ),
    })
}

/// Runs a command of the admin server. With HTTP/1.0, the body is simply the rest of the connection.
async fn admin_command(
    admin: &ProbedServer,
    name: &str,
    limit: usize,
    wait: Duration,
) -> Result<Value, String> {
    let text = format!("GET /commands/{name} HTTP/1.0\r\n\r\n");
    let reply = match request(admin, &text, limit, wait).await.0 {
        WordReply::Text(reply) => reply,
        WordReply::Refused(why) | WordReply::Unreachable(why) => return Err(why),
        _ => return Err("no reply".into()),
    };
    let body = reply.split_once("\r\n\r\n").map(|(_, body)| body).unwrap_or_default();
    let reply = serde_json::from_str::<Value>(body).ok();
    let reply = reply.filter(|it| it["command"] == name && it["error"].is_null());
    Ok(reply.ok_or("the reply is not from an admin server")?)
}

fn parse_metrics(text: &str) -> Numbers {
    let fields = text.lines().filter_map(|line| line.strip_prefix("zk_")?.split_once('\t'));
    fields.filter_map(|(name, value)| metric(name, value.trim().parse().ok()?)).collect()
}

/// Returns a metric that checks use, by the name that ZooKeeper's default metrics provider gives it.
///
/// The Prometheus provider prints `12000.0` and `1.6E7`, and has `NAME_count` for `cnt_NAME`.
fn metric(name: &str, value: f64) -> Option<(String, u64)> {
    let is_same = |known: &&str| {
        let summary = |prefix, suffix| {
            known.strip_prefix(prefix).is_some_and(|it| name.strip_suffix(suffix) == Some(it))
        };
        name.trim_end_matches("_total") == *known
            || summary("cnt_", "_count")
            || summary("sum_", "_sum")
    };
    let known = METRICS.into_iter().find(is_same)?;
    (value >= 0.0).then(|| (known.into(), value as u64))
}

fn numbers<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> Numbers {
    fields.filter_map(|(name, value)| Some((name.into(), value.trim().parse().ok()?))).collect()
}

/// Returns the `ip:port` of an address such as `host/10.0.0.1:4321`.
fn client_address(text: &str) -> String {
    printable(text.rsplit('/').next().unwrap_or(text).trim())
}

/// Parses a line such as ` /10.0.0.1:4321[1](queued=0,recved=7,sent=7,sid=0x1,lop=PING,avglat=0)`.
fn parse_connection(line: &str) -> Option<Connection> {
    let (address, rest) = line.rsplit_once('[')?;
    let fields = rest.split_once('(')?.1.trim_end_matches(')');
    let field = |name| fields.split(',').find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
    let number = |name| field(name).and_then(|it| it.parse().ok()).unwrap_or_default();
    Some(Connection {
        client: client_address(address),
        session: parse_session(field("sid")?)?,
        received: number("recved"),
        queued: number("queued"),
        mean_latency_ms: number("avglat"),
        last_operation: printable(field("lop").unwrap_or_default()),
    })
}

fn parse_digests(text: &str) -> BTreeMap<i64, i64> {
    let digest = |line: &str| {
        let (zxid, digest) = line.split_once(": ")?;
        Some((i64::from_str_radix(zxid, 16).ok()?, digest.trim().parse().ok()?))
    };
    // A line without its end may lack digits.
    text.split_inclusive('\n').filter(|line| line.ends_with('\n')).filter_map(digest).collect()
}

fn parse_session(text: &str) -> Option<i64> {
    zkcells_wire::parse_id(text.trim())
}

/// Parses `wchc`: each session id is followed by one indented line for each of its watches.
fn parse_top_watcher(text: &str) -> Option<(i64, u64)> {
    let mut top: Option<(i64, u64)> = None;
    let mut current = None;
    for line in text.lines() {
        match (parse_session(line), &mut current) {
            (Some(session), _) => current = Some((session, 0)),
            (None, Some((_, watches))) if line.starts_with('\t') => *watches += 1,
            (None, _) => {}
        }
        if let Some((_, watches)) = current
            && top.is_none_or(|(_, most)| watches > most)
        {
            top = current;
        }
    }
    top
}

fn parse_sessions(text: &str) -> Option<HashSet<i64>> {
    let (tracked, _) = text.split_once("ephemeral nodes dump:")?;
    tracked.contains("Session Sets").then(|| tracked.lines().filter_map(parse_session).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_of_server_ids_above_127_are_read_and_owners_are_not_taken_for_open() {
        let dump = "SessionTracker dump:\nSession Sets (1)/(1):\n1 expire at Tue Dec 29 09:10:34 UTC 2026:\n\
            \t0x8200000e21bf0000\nephemeral nodes dump:\nSessions with Ephemerals (1):\n0x7:\n\t/a\n";
        let expected = HashSet::from([0x8200_000e_21bf_0000_u64.cast_signed()]);
        assert_eq!(parse_sessions(dump), Some(expected));
        assert_eq!(
            parse_sessions("SessionTracker dump:\nGlobal Sessions(0):\nephemeral nodes dump:"),
            None
        );
        assert_eq!(parse_sessions("SessionTracker dump:\nSession Sets (1)/(1):\n\t0x1\n"), None);
    }

    #[test]
    fn watches_and_connections_are_counted_by_client() {
        assert_eq!(parse_top_watcher("0x1\n\t/a\n0x2\n\t/a\n\t/b\n\n"), Some((2, 2)));
        let line = " /[0:0:0:0:0:0:0:1]:3[1](queued=2,recved=7,sent=5,sid=0x1f,lop=GETD,avglat=4)";
        let connection = parse_connection(line).unwrap();
        assert_eq!(
            (connection.ip(), connection.session, connection.received),
            ("0:0:0:0:0:0:0:1", 31, 7)
        );
        assert_eq!(parse_connection(" /10.0.0.1:2[0](queued=0,recved=1,sent=0)"), None);
    }

    /// The lines come from ZooKeeper 3.8.3.
    #[test]
    fn both_metrics_providers_give_the_same_numbers() {
        let default = "zk_watch_count\t16000000\nzk_looking_count\t1\nzk_sum_dbinittime\t9\n\
            zk_cnt_sync_processor_queue_flush_time_ms\t1\nzk_p99_sync_processor_queue_flush_time_ms\t0\n";
        let prometheus = "zk_watch_count\t1.6E7\nzk_looking_count\t1.0\nzk_dbinittime_sum\t9.0\nzk_uptime\tNaN\n\
            zk_sync_processor_queue_flush_time_ms_count\t1.0\n\
            zk_sync_processor_queue_flush_time_ms{quantile=\"0.99\"}\t0.0\n";
        assert_eq!(parse_metrics(default).len(), 4);
        assert_eq!(parse_metrics(prometheus), parse_metrics(default));
    }

    #[tokio::test]
    async fn a_reply_without_an_end_is_cut_off() {
        let endless = tokio::io::join(tokio::io::repeat(b'x'), tokio::io::sink());
        assert_eq!(
            exchange(endless, "srvr", SRVR_BYTES, Duration::MAX).await.unwrap(),
            WordReply::TooLong
        );
    }
}
