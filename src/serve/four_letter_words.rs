//! Answers ZooKeeper's four-letter commands (`ruok`, `srvr`, `mntr`, …) for the server and the gateway.

use std::fmt::Write as _;

use crate::wire::server::status::ServerStatus;

/// What a port can do for its clients, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Down,
    /// Only cached reads are served.
    ReadOnly,
    Serving,
}

/// Returns the reply to `word` in ZooKeeper's format, or `None` for an unknown command.
pub(super) fn answer(
    word: &str,
    health: Health,
    status: impl FnOnce() -> ServerStatus,
) -> Option<String> {
    // Health checks send these often.
    let short = match (word, health) {
        ("ruok", _) => Some("imok"),
        ("isro", Health::Serving) => Some("rw"),
        ("isro", Health::ReadOnly) => Some("ro"),
        ("isro", Health::Down) => Some("null"),
        ("srvr" | "stat" | "mntr" | "cons" | "conf" | "wchs", Health::Down) => {
            Some("This ZooKeeper instance is not currently serving requests\n")
        }
        _ => None,
    };
    if short.is_some() {
        return short.map(String::from);
    }
    let status = &status();
    let mode = if health == Health::ReadOnly { "read-only" } else { "standalone" };
    Some(match word {
        "srvr" => format!("{}{}", version(status), summary(status, mode)),
        "stat" => {
            let clients = connections(status, |_| String::new());
            format!("{}Clients:\n{clients}\n{}", version(status), summary(status, mode))
        }
        "cons" => {
            connections(status, |(session, _, timeout, _)| {
                format!(",sid={session:#x},to={timeout}")
            }) + "\n"
        }
        "mntr" => mntr(status, mode),
        "conf" => {
            let tick = status.tick.as_millis();
            format!(
                "clientPort=0\ndataDir=memory\ndataLogDir=memory\ntickTime={tick}\nmaxClientCnxns=0\n\
                 minSessionTimeout={}\nmaxSessionTimeout={}\nserverId=0\n",
                2 * tick,
                20 * tick
            )
        }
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
        "Latency min/avg/max: 0/0.0/0\nReceived: {received}\nSent: {received}\nConnections: {}\n\
         Outstanding: 0\nZxid: {:#x}\nMode: {mode}\nNode count: {}\n",
        status.connections.len(),
        tree.zxid,
        tree.nodes,
        received = status.received,
    )
}

fn connections(
    status: &ServerStatus,
    more: impl Fn(&(i64, std::net::SocketAddr, i64, u64)) -> String,
) -> String {
    let mut text = String::new();
    for connection in &status.connections {
        let (_, address, _, received) = connection;
        let more = more(connection);
        // Writing to a string cannot fail.
        let _ = writeln!(text, " /{address}[1](queued=0,recved={received},sent={received}{more})");
    }
    text
}

/// Omits unmeasured values, because monitoring would read a constant 0 as healthy.
fn mntr(status: &ServerStatus, mode: &str) -> String {
    let files = std::fs::read_dir("/proc/self/fd").ok().map(Iterator::count);
    let number = |value: Option<usize>| value.map(|value| value.to_string());
    let values = [
        ("version", Some(full_version(status))),
        ("server_state", Some(mode.into())),
        ("packets_received", Some(status.received.to_string())),
        ("num_alive_connections", number(Some(status.connections.len()))),
        ("znode_count", number(status.tree.map(|tree| tree.nodes))),
        ("watch_count", number(Some(status.watches))),
        ("ephemerals_count", number(status.tree.map(|tree| tree.ephemerals))),
        ("approximate_data_size", number(status.tree.map(|tree| tree.bytes))),
        ("open_file_descriptor_count", number(files)),
        ("max_file_descriptor_count", Some(max_open_files().to_string())),
    ];
    values
        .into_iter()
        .filter_map(|(name, value)| Some(format!("zk_{name}\t{}\n", value?)))
        .collect()
}

/// Returns the limit on open files of this process.
fn max_open_files() -> u64 {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or_default()
}
