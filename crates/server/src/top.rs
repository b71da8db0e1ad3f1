//! The busiest clients and paths of a gateway, as `GET /v1/top` returns them and `zk top` prints them.

use serde::{Deserialize, Serialize};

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
