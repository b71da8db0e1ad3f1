//! Answers ZooKeeper's four-letter commands (`ruok`, `srvr`, `mntr`, …) for the server and the gateway.

use std::fmt::Write as _;

use crate::conn::memory::served::Status;

/// Returns the reply to `word` in ZooKeeper's format, or `None` for an unknown command.
pub(super) fn answer(word: &str, status: impl FnOnce() -> Status) -> Option<String> {
    // Probes ask these often.
    match word {
        "ruok" => return Some("imok".into()),
        "isro" => return Some("rw".into()),
        _ => {}
    }
    let status = &status();
    Some(match word {
        "srvr" => format!("{}{}", version(status), summary(status)),
        "stat" => {
            let clients = connections(status, |_| String::new());
            format!("{}Clients:\n{clients}\n{}", version(status), summary(status))
        }
        "cons" => {
            connections(status, |(session, _, timeout, _)| {
                format!(",sid={session:#x},to={timeout}")
            }) + "\n"
        }
        "mntr" => mntr(status),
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

fn full_version(status: &Status) -> String {
    format!("{}-zkcells, built on 2026-01-01 00:00 UTC", status.version)
}

fn version(status: &Status) -> String {
    format!("Zookeeper version: {}\n", full_version(status))
}

fn summary(status: &Status) -> String {
    format!(
        "Latency min/avg/max: 0/0.0/0\nReceived: {received}\nSent: {received}\nConnections: {}\n\
         Outstanding: 0\nZxid: {:#x}\nMode: standalone\nNode count: {}\n",
        status.connections.len(),
        status.zxid,
        status.nodes,
        received = status.received,
    )
}

fn connections(
    status: &Status,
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

fn mntr(status: &Status) -> String {
    let files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    let values: [(&str, String); 15] = [
        ("version", full_version(status)),
        ("server_state", "standalone".into()),
        ("avg_latency", "0.0".into()),
        ("max_latency", "0".into()),
        ("min_latency", "0".into()),
        ("packets_received", status.received.to_string()),
        ("packets_sent", status.received.to_string()),
        ("num_alive_connections", status.connections.len().to_string()),
        ("outstanding_requests", "0".into()),
        ("znode_count", status.nodes.to_string()),
        ("watch_count", status.watches.to_string()),
        ("ephemerals_count", status.ephemerals.to_string()),
        ("approximate_data_size", status.bytes.to_string()),
        ("open_file_descriptor_count", files.to_string()),
        ("max_file_descriptor_count", max_open_files().to_string()),
    ];
    values.iter().map(|(name, value)| format!("zk_{name}\t{value}\n")).collect()
}

/// How many files this process may open.
fn max_open_files() -> u64 {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or_default()
}
