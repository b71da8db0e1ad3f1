//! Responds to ZooKeeper's four-letter commands (`ruok`, `srvr`, `mntr`, …) for the server and the gateway.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use zkcells_os::process;
use zkcells_wire::OpCode;
use zkcells_wire::server::status::{ConnectionStatus, MemberMode, ServerStatus, SessionStatus};

use super::served::Served;

/// The commands that need a server which serves requests.
const NEED_SERVICE: [&str; 12] = [
    "srvr", "stat", "mntr", "cons", "conf", "wchs", "wchc", "wchp", "dump", "dirs", "srst", "crst",
];

/// What `conf` reports about the ports of a server.
#[derive(Clone, Copy, Debug)]
pub struct ServerConfig {
    /// The client port.
    pub address: SocketAddr,
    /// The TLS port.
    pub secure_address: Option<SocketAddr>,
    /// `maxClientCnxns`; 0 for no limit.
    pub max_per_address: usize,
    /// 0 for a standalone server.
    pub id: usize,
}

impl ServerConfig {
    /// Returns the ports of a standalone server without TLS or limits.
    pub fn new(address: SocketAddr) -> Self {
        ServerConfig { address, secure_address: None, max_per_address: 0, id: 0 }
    }
}

/// What a port can do for its clients, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// No request is served.
    Down,
    /// Only cached reads are served.
    ReadOnly,
    /// All requests are served.
    Serving,
}

/// Returns the reply to `word` in ZooKeeper's format, or `None` for an unknown command.
pub fn respond(
    word: &str,
    health: Health,
    config: &ServerConfig,
    status: impl FnOnce() -> ServerStatus,
) -> Option<String> {
    // Health checks send these often.
    let short = match (word, health) {
        ("ruok", _) => Some("imok"),
        ("isro", Health::Serving) => Some("rw"),
        ("isro", Health::ReadOnly) => Some("ro"),
        ("isro", Health::Down) => Some("null"),
        (_, Health::Down) if NEED_SERVICE.contains(&word) => {
            Some("This ZooKeeper instance is not currently serving requests\n")
        }
        _ => None,
    };
    if short.is_some() {
        return short.map(String::from);
    }
    let status = &status();
    let mode =
        &if health == Health::ReadOnly { MemberMode::ReadOnly } else { status.mode }.to_string();
    Some(match word {
        "srvr" => format!("{}{}", version(status), summary(status, mode)),
        "stat" => {
            let clients = connections(status, |_| String::new());
            format!("{}Clients:\n{clients}\n{}", version(status), summary(status, mode))
        }
        "cons" => connections(status, details) + "\n",
        "mntr" => mntr(status, mode),
        "conf" => conf(status, config),
        "envi" => format!(
            "Environment:\nzookeeper.version={}\nhost.name=localhost\nprocess.id={}\n",
            full_version(status),
            std::process::id()
        ),
        "wchs" => format!(
            "{} connections watching {} paths\nTotal watches:{}\n",
            status.connections.len(),
            status.watches,
            status.watches
        ),
        "srst" => "Server stats reset.\n".into(),
        "crst" => "Connection stats reset.\n".into(),
        _ => return None,
    })
}

fn full_version(status: &ServerStatus) -> String {
    format!("{}-zkcells, built on 2026-01-01 00:00 UTC", status.version)
}

fn version(status: &ServerStatus) -> String {
    format!("Zookeeper version: {}\n", full_version(status))
}

/// Prints every line that ZooKeeper does, even unmeasured values, because parsers rely on line positions.
fn summary(status: &ServerStatus, mode: &str) -> String {
    let tree = status.tree.unwrap_or_default();
    format!(
        "Latency min/avg/max: 0/0.0/0\nReceived: {}\nSent: {}\nConnections: {}\n\
         Outstanding: 0\nZxid: {:#x}\nMode: {mode}\nNode count: {}\n",
        status.received,
        status.sent,
        status.connections.len(),
        tree.zxid,
        tree.nodes,
    )
}

fn connections(status: &ServerStatus, more: impl Fn(&ConnectionStatus) -> String) -> String {
    let line = |connection: &ConnectionStatus| {
        let ConnectionStatus { address, received, sent, .. } = connection;
        format!(" /{address}[1](queued=0,recved={received},sent={sent}{})\n", more(connection))
    };
    status.connections.iter().map(line).collect()
}

/// Returns the further fields of `cons`. Go's client needs all of them, even the unmeasured latencies.
fn details(connection: &ConnectionStatus) -> String {
    let ConnectionStatus { session, timeout, established, last_xid, last_zxid, last_reply, .. } =
        connection;
    let op = match connection.last_op {
        None if *last_reply > 0 => "SESS",
        Some(OpCode::Create | OpCode::Create2 | OpCode::CreateContainer | OpCode::CreateTtl) => {
            "CREA"
        }
        Some(OpCode::Delete) => "DELE",
        Some(OpCode::Exists) => "EXIS",
        Some(OpCode::GetData) => "GETD",
        Some(OpCode::SetData) => "SETD",
        Some(OpCode::GetAcl) => "GETA",
        Some(OpCode::SetAcl) => "SETA",
        Some(OpCode::GetChildren | OpCode::GetChildren2) => "GETC",
        Some(OpCode::Multi) => "MULT",
        Some(OpCode::Sync) => "SYNC",
        Some(OpCode::Ping) => "PING",
        Some(OpCode::SetWatches | OpCode::SetWatches2) => "SETW",
        Some(OpCode::AddWatch) => "ADDW",
        _ => "NA",
    };
    format!(
        ",sid={session:#x},lop={op},est={established},to={timeout},lcxid={last_xid:#x},\
         lzxid={last_zxid:#x},lresp={last_reply},llat=0,minlat=0,avglat=0,maxlat=0"
    )
}

fn conf(status: &ServerStatus, config: &ServerConfig) -> String {
    let ServerConfig { address, secure_address, max_per_address, id } = config;
    let port = address.port();
    let secure = secure_address.map_or(-1, |it| it.port().into());
    let tick = status.tick.as_millis();
    let (min, max) = status.session_timeouts;
    format!(
        "clientPort={port}\nsecureClientPort={secure}\ndataDir=memory\ndataDirSize=0\n\
         dataLogDir=memory\ndataLogSize=0\ntickTime={tick}\nmaxClientCnxns={max_per_address}\n\
         minSessionTimeout={min}\nmaxSessionTimeout={max}\nclientPortListenBacklog=-1\n\
         serverId={id}\n"
    )
}

/// Returns the reply of `member` of the in-memory server, which knows more commands than a gateway.
pub fn respond_as_member(
    word: &str,
    ensemble: &Served,
    member: usize,
    config: &ServerConfig,
) -> Option<String> {
    let mode = ensemble.member_mode(member);
    let health = match mode {
        MemberMode::Standalone | MemberMode::Leader | MemberMode::Follower => Health::Serving,
        MemberMode::ReadOnly => Health::ReadOnly,
        MemberMode::Looking | MemberMode::Stopped => Health::Down,
    };
    match word {
        _ if health == Health::Down => {}
        "dump" => return Some(dump(&ensemble.session_status(member), mode)),
        "wchs" | "wchc" | "wchp" => return Some(watches(word, &ensemble.session_status(member))),
        "dirs" => return Some("datadir_size: 0\nlogdir_size: 0\n".into()),
        "srst" => ensemble.reset_member_status(member),
        "crst" => ensemble.reset_connection_status(member),
        _ => {}
    }
    respond(word, health, config, || ensemble.status(member))
}

/// Returns a heading with one indented line for each item.
fn section(heading: &str, items: &[String]) -> String {
    items.iter().fold(format!("{heading}\n"), |text, item| text + "\t" + item + "\n")
}

fn watches(word: &str, sessions: &[SessionStatus]) -> String {
    let watching: Vec<_> = sessions.iter().filter(|session| !session.watches.is_empty()).collect();
    let mut by_path = BTreeMap::<&str, Vec<String>>::new();
    for SessionStatus { id, watches, .. } in &watching {
        watches.iter().for_each(|path| by_path.entry(path).or_default().push(format!("{id:#x}")));
    }
    let sections: String = match word {
        "wchc" => {
            watching.iter().map(|it| section(&format!("{:#x}", it.id), &it.watches)).collect()
        }
        "wchp" => by_path.iter().map(|(path, sessions)| section(path, sessions)).collect(),
        _ => {
            let connections = watching.len();
            let paths = by_path.len();
            let total: usize = by_path.values().map(Vec::len).sum();
            format!("{connections} connections watching {paths} paths\nTotal watches:{total}")
        }
    };
    sections + "\n"
}

fn dump(sessions: &[SessionStatus], mode: MemberMode) -> String {
    // Only the leader tracks the timeouts.
    let tracked = sessions.iter().filter(|_| mode != MemberMode::Follower);
    let tracked = by_expiry(tracked.map(|it| (it.expiry, format!("{:#x}", it.id))));
    let owners = sessions.iter().filter(|session| !session.ephemerals.is_empty());
    let owners: Vec<_> =
        owners.map(|it| section(&format!("{:#x}:", it.id), &it.ephemerals)).collect();
    let connected = by_expiry(sessions.iter().filter_map(|session| {
        Some((session.expiry, format!("ip: /{} sessionId: {:#x}", session.address?, session.id)))
    }));
    format!(
        "SessionTracker dump:\nSession {tracked}ephemeral nodes dump:\n\
         Sessions with Ephemerals ({}):\n{}Connections dump:\nConnections {connected}",
        owners.len(),
        owners.concat(),
    )
}

/// Groups `items` by the time at which they expire.
fn by_expiry(items: impl Iterator<Item = (i64, String)>) -> String {
    let mut sets = BTreeMap::<i64, Vec<String>>::new();
    items.for_each(|(expiry, item)| sets.entry(expiry).or_default().push(item));
    let total: usize = sets.values().map(Vec::len).sum();
    let sections = sets.iter().map(|(expiry, items)| {
        // The formatter takes no year above 9999, which a moved clock can reach.
        let seconds = (expiry.unsigned_abs() / 1000).min(253_402_300_799);
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        section(&format!("{} expire at {}:", items.len(), humantime::format_rfc3339(time)), items)
    });
    format!("Sets ({})/({total}):\n{}", sets.len(), sections.collect::<String>())
}

/// Omits unmeasured values, because monitoring would read a constant 0 as healthy.
fn mntr(status: &ServerStatus, mode: &str) -> String {
    let files = process::open_files();
    let number = |value: Option<usize>| value.map(|value| value.to_string());
    let values = [
        ("version", Some(full_version(status))),
        ("server_state", Some(mode.into())),
        ("packets_received", Some(status.received.to_string())),
        // A gateway does not count them.
        ("packets_sent", status.tree.map(|_| status.sent.to_string())),
        ("num_alive_connections", number(Some(status.connections.len()))),
        ("znode_count", number(status.tree.map(|tree| tree.nodes))),
        ("watch_count", number(Some(status.watches))),
        ("ephemerals_count", number(status.tree.map(|tree| tree.ephemerals))),
        ("approximate_data_size", number(status.tree.map(|tree| tree.bytes))),
        ("open_file_descriptor_count", number(files)),
        ("max_file_descriptor_count", process::max_open_files().map(|max| max.to_string())),
    ];
    values
        .into_iter()
        .filter_map(|(name, value)| Some(format!("zk_{name}\t{}\n", value?)))
        .collect()
}
