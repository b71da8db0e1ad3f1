//! Asks one server with four-letter words, or through its admin server, and parses the replies.
//!
//! Each reply has a deadline and a size limit. A word that the server refuses means "unknown", never "sick".

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zkcells::unstable::servers::ProbedServer;

use crate::model::text::printable;

/// The limits of replies, in bytes: of `srvr`; of `conf`, `mntr` and `hash`; and of lists of clients.
const SRVR_BYTES: usize = 4 << 10;
const SHORT_BYTES: usize = 1 << 20;
const LIST_BYTES: usize = 64 << 20;
/// The limit of a list of connections, which gateways ask for regularly. It has room for about 60,000.
const CONNECTIONS_BYTES: usize = 12 << 20;

/// The values of `mntr` that checks use.
const METRICS: [&str; 10] = [
    "looking_count",
    "uptime",
    FLUSHES,
    QUEUED,
    "cnt_fsynctime",
    "digest_mismatches_count",
    "local_sessions",
    "synced_followers",
    "synced_non_voting_followers",
    "watch_count",
];
/// How often the log was written. Unlike `cnt_fsynctime`, it also grows with `forceSync=no`.
pub(crate) const FLUSHES: &str = "cnt_sync_processor_queue_flush_time_ms";
/// How many requests were handed to the thread that writes the log.
pub(crate) const QUEUED: &str = "sync_processor_request_queued";

/// The settings that checks use, by their names in `conf` and in the admin server.
const SETTINGS: [(&str, &str); 4] = [
    ("serverId", "server_id"),
    ("tickTime", "tick_time"),
    ("syncLimit", "sync_limit"),
    ("maxClientCnxns", "max_client_cnxns"),
];

/// The system properties that checks use. Others are dropped, because they may be secrets.
const PROPERTIES: [&str; 4] =
    ["jute.maxbuffer", "zookeeper.enforceQuota", "zookeeper.forceSync", "zookeeper.skipACL"];

pub(crate) type Numbers = BTreeMap<String, u64>;

/// What became of a four-letter word.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WordReply {
    Text(String),
    /// No connection could be made, for this reason.
    Refused(String),
    /// The server closed the connection without a reply.
    HungUp,
    /// The reply did not end in time.
    Silent,
    TooLong,
}

/// The ways to ask one server.
pub(crate) struct Prober {
    pub(crate) server: ProbedServer,
    pub(crate) admin: Option<SocketAddr>,
    pub(crate) probe_timeout: Duration,
    pub(crate) read_timeout: Duration,
}

impl Prober {
    pub(crate) async fn srvr(&self) -> WordReply {
        self.ask("srvr", SRVR_BYTES).await
    }

    /// Returns the list of connections, if the server allows that word.
    pub(crate) async fn cons(&self) -> Option<String> {
        self.word("cons", LIST_BYTES).await
    }

    /// Returns the settings as lines of `name=value`, if the server allows that word.
    pub(crate) async fn conf(&self) -> Option<String> {
        self.word("conf", SHORT_BYTES).await
    }

    async fn ask(&self, word: &str, limit: usize) -> WordReply {
        let asking = async {
            match self.server.connect().await {
                Ok(stream) => exchange(stream, word, limit).await,
                Err(err) => WordReply::Refused(self.server.explain(&err)),
            }
        };
        timeout(self.timeout_for(limit), asking).await.unwrap_or(WordReply::Silent)
    }

    fn timeout_for(&self, limit: usize) -> Duration {
        if limit > SHORT_BYTES { self.read_timeout } else { self.probe_timeout }
    }

    /// Returns the reply to `word`, if the server allows that word and serves.
    async fn word(&self, word: &str, limit: usize) -> Option<String> {
        let WordReply::Text(text) = self.ask(word, limit).await else { return None };
        let first = text.lines().next().unwrap_or_default();
        let is_refusal =
            first.contains("not in the whitelist") || first.contains("not currently serving");
        (!is_refusal).then_some(text)
    }

    async fn command(&self, name: &str, limit: usize) -> Option<Value> {
        admin_command(self.admin?, name, limit, self.timeout_for(limit)).await
    }

    /// Finds the admin server among `ports`. Another server on the same host has another client port.
    pub(crate) async fn find_admin(&mut self, ports: &[u16], has_tls: bool) {
        let own = self.server.address();
        let is_own = async |port: &u16| {
            let address = SocketAddr::new(own.ip(), *port);
            let reply =
                admin_command(address, "configuration", SHORT_BYTES, self.probe_timeout).await?;
            // It does not show the port for TLS.
            let is_only = has_tls && ports.len() == 1;
            (is_only || reply["client_port"] == own.port()).then_some(address)
        };
        let found = futures::future::join_all(ports.iter().map(is_own)).await;
        self.admin = found.into_iter().flatten().next();
    }

    pub(crate) async fn metrics(&self) -> Option<Numbers> {
        if let Some(text) = self.word("mntr", SHORT_BYTES).await {
            let fields = text.lines().filter_map(|line| line.strip_prefix("zk_")?.split_once('\t'));
            return Some(numbers(fields.filter(|(name, _)| METRICS.contains(name))));
        }
        let reply = self.command("monitor", SHORT_BYTES).await?;
        Some(
            METRICS
                .iter()
                .filter_map(|name| Some((name.to_string(), reply[name].as_u64()?)))
                .collect(),
        )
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
            // Without digests, the reply is empty.
            WordReply::HungUp => return Some(BTreeMap::new()),
            WordReply::Text(text) if !text.contains("whitelist") => {
                return Some(parse_digests(&text));
            }
            _ => {}
        }
        let reply = self.command("hash", SHORT_BYTES).await?;
        let digest = |it: &Value| Some((it["zxid"].as_i64()?, it["digest"].as_i64()?));
        Some(reply["digests"].as_array()?.iter().filter_map(digest).collect())
    }

    /// Returns the number of sessions that are connected from each IP address.
    pub(crate) async fn connections(&self) -> Option<Numbers> {
        if let Some(text) = self.word("cons", CONNECTIONS_BYTES).await {
            let sessions = text.lines().filter(|line| line.contains("sid=0x"));
            return Some(count_by_ip(sessions.filter_map(|line| Some(line.rsplit_once('[')?.0))));
        }
        let reply = self.command("connections", CONNECTIONS_BYTES).await?;
        let lists = ["connections", "secure_connections"].map(|name| reply[name].as_array());
        let all = lists.into_iter().flatten().flatten();
        Some(count_by_ip(all.filter_map(|it| it["remote_socket_address"].as_str())))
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

/// Sends `request`, and reads until the server closes the connection.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
    limit: usize,
) -> WordReply {
    let mut reply = Vec::new();
    // Servers close in many ways. Only the reply counts.
    let _ = stream.write_all(request.as_bytes()).await;
    let _ = stream.flush().await;
    let _ = stream.take(limit as u64 + 1).read_to_end(&mut reply).await;
    match reply.len() {
        0 => WordReply::HungUp,
        length if length > limit => WordReply::TooLong,
        _ => WordReply::Text(
            String::from_utf8(reply)
                .unwrap_or_else(|err| String::from_utf8_lossy(err.as_bytes()).into_owned()),
        ),
    }
}

/// Runs a command of the admin server. With HTTP/1.0, the body is simply the rest of the connection.
async fn admin_command(
    address: SocketAddr,
    name: &str,
    limit: usize,
    wait: Duration,
) -> Option<Value> {
    let request = format!("GET /commands/{name} HTTP/1.0\r\n\r\n");
    let asking =
        async { Some(exchange(TcpStream::connect(address).await.ok()?, &request, limit).await) };
    let WordReply::Text(text) = timeout(wait, asking).await.ok()?? else { return None };
    let reply: Value = serde_json::from_str(text.split_once("\r\n\r\n")?.1).ok()?;
    (reply["command"] == name && reply["error"].is_null()).then_some(reply)
}

fn numbers<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> Numbers {
    fields.filter_map(|(name, value)| Some((name.into(), value.trim().parse().ok()?))).collect()
}

/// Counts addresses such as `/10.0.0.1:4321` by their IP address.
fn count_by_ip<'a>(addresses: impl Iterator<Item = &'a str>) -> Numbers {
    let mut counts = Numbers::new();
    for (ip, _) in addresses.filter_map(|address| address.rsplit_once(':')) {
        let ip = ip.rsplit('/').next().unwrap_or(ip).trim_matches([' ', '[', ']']);
        *counts.entry(printable(ip)).or_default() += 1;
    }
    counts
}

fn parse_digests(text: &str) -> BTreeMap<i64, i64> {
    let digest = |line: &str| {
        let (zxid, digest) = line.split_once(": ")?;
        Some((i64::from_str_radix(zxid, 16).ok()?, digest.trim().parse().ok()?))
    };
    text.lines().filter_map(digest).collect()
}

fn parse_session(text: &str) -> Option<i64> {
    u64::from_str_radix(text.trim().strip_prefix("0x")?, 16).ok().map(u64::cast_signed)
}

fn parse_top_watcher(text: &str) -> Option<(i64, u64)> {
    let mut top: Option<(i64, u64)> = None;
    let mut current = None;
    for line in text.lines() {
        match (parse_session(line), &mut current) {
            (Some(session), _) => current = Some((session, 0)),
            (None, Some((_, watches))) if line.starts_with('\t') => *watches += 1,
            (None, _) => {}
        }
        if current.map(|it| it.1) > top.map(|it| it.1) {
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
        let counts =
            count_by_ip([" /10.0.0.1:1", "10.0.0.1:2", " /[0:0:0:0:0:0:0:1]:3"].into_iter());
        assert_eq!(Vec::from_iter(counts), [("0:0:0:0:0:0:0:1".into(), 1), ("10.0.0.1".into(), 2)]);
    }

    #[tokio::test]
    async fn a_reply_without_an_end_is_cut_off() {
        let endless = tokio::io::join(tokio::io::repeat(b'x'), tokio::io::sink());
        assert_eq!(exchange(endless, "srvr", SRVR_BYTES).await, WordReply::TooLong);
    }
}
