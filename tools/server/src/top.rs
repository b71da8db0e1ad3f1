//! The busiest clients of an ensemble, and the busiest clients and paths of a gateway, as the HTTP API returns them
//! and `zk top` prints them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use zkcells_ops::ClientTraffic;

/// The maximum number of rows in each list of a report.
pub const MAX_ROWS: usize = 100;

/// What the rows of a report are sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "comments would appear in the help")]
pub enum TopOrder {
    #[default]
    Requests,
    Bytes,
    Watches,
    Latency,
}

/// The traffic of the last `seconds`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TopReport {
    /// The length of the interval.
    pub seconds: f64,
    /// All traffic.
    pub total: TopRow,
    /// One row for each IP address.
    pub clients: Vec<TopRow>,
    /// One row for each connection.
    pub connections: Vec<TopRow>,
    /// One row for each path.
    pub paths: Vec<TopRow>,
}

/// The traffic of one client, connection or path.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TopRow {
    /// The address or path.
    pub name: String,
    /// The rate of requests.
    pub requests_per_second: f64,
    /// The bytes of requests, replies and events.
    pub bytes_per_second: f64,
    /// How many watches were set.
    pub watches_per_second: f64,
    /// How many paths the client watches now. `None` for a path, and for a client that has left.
    pub watches: Option<usize>,
    /// The requests without a reply, on connections whose oldest has waited for 1 s.
    pub stalled: usize,
    /// The mean time until a reply.
    pub mean_latency_ms: f64,
    /// The longest time until a reply.
    pub max_latency_ms: f64,
    /// The session id of a connection that is still open.
    pub session: Option<String>,
    /// The path of a client, or the client of a path: the one with most of its requests, or else a recent one.
    pub busiest: Option<String>,
}

impl TopRow {
    /// Returns the values by which `order` sorts, the more important first.
    pub fn rank(&self, order: TopOrder) -> [f64; 2] {
        match order {
            TopOrder::Requests => {
                [self.requests_per_second + self.stalled as f64, self.bytes_per_second]
            }
            TopOrder::Bytes => [self.bytes_per_second, self.requests_per_second],
            TopOrder::Watches => [
                self.watches.unwrap_or(0) as f64 + self.watches_per_second,
                self.requests_per_second,
            ],
            TopOrder::Latency if self.stalled > 0 => [self.max_latency_ms, self.stalled as f64],
            TopOrder::Latency => [self.mean_latency_ms, self.requests_per_second],
        }
    }
}

/// The connections from one address to an ensemble's servers, or one connection.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct ClientRow {
    /// The address, or the `ip:port` of the connection.
    pub name: String,
    /// The number of connections.
    pub connections: usize,
    /// The rate of their requests.
    pub requests_per_second: f64,
    /// Their requests that wait for a reply.
    pub queued: u64,
    /// The connection with the most requests.
    pub busiest: ClientTraffic,
}

/// Returns the first `limit` rows in `order`. Connections with the same `name` share one.
pub fn busiest_clients(
    all: &[ClientTraffic],
    name: fn(&ClientTraffic) -> &String,
    order: TopOrder,
    limit: usize,
) -> Vec<ClientRow> {
    let mut rows = BTreeMap::new();
    for it in all {
        let row = rows.entry(name(it)).or_insert_with(|| ClientRow {
            name: name(it).clone(),
            connections: 0,
            requests_per_second: 0.0,
            queued: 0,
            busiest: it.clone(),
        });
        row.connections += 1;
        row.requests_per_second += it.requests_per_second;
        row.queued += it.queued;
        if it.requests_per_second > row.busiest.requests_per_second {
            row.busiest = it.clone();
        }
    }
    let rank = |row: &ClientRow| match order {
        TopOrder::Latency => row.busiest.mean_latency_ms as f64,
        _ => row.requests_per_second + row.queued as f64,
    };
    let mut rows: Vec<_> = rows.into_values().collect();
    rows.sort_by(|one, other| rank(other).total_cmp(&rank(one)));
    rows.truncate(limit);
    rows
}
