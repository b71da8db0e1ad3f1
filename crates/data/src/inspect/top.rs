//! The busiest clients and paths of a gateway, as `GET /v1/top` returns them and `zk top` prints them.

use serde::{Deserialize, Serialize};

/// The maximum number of rows in each list of a report.
pub(crate) const MAX_ROWS: usize = 100;

/// What the rows of a report are sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "cli", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub(crate) enum TopOrder {
    #[default]
    Requests,
    Bytes,
    Watches,
    Latency,
}

/// The traffic of the last `seconds`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TopReport {
    pub(crate) seconds: f64,
    pub(crate) total: TopRow,
    /// One row for each IP address.
    pub(crate) clients: Vec<TopRow>,
    pub(crate) connections: Vec<TopRow>,
    pub(crate) paths: Vec<TopRow>,
}

/// The traffic of one client, connection or path.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TopRow {
    pub(crate) name: String,
    pub(crate) requests_per_second: f64,
    /// The bytes of requests, replies and events.
    pub(crate) bytes_per_second: f64,
    /// How many watches were set.
    pub(crate) watches_per_second: f64,
    /// How many paths the client watches now. Only the main port knows that.
    pub(crate) watches: Option<usize>,
    /// The requests without a reply, on connections whose oldest has waited for 1 s.
    pub(crate) stalled: usize,
    pub(crate) mean_latency_ms: f64,
    pub(crate) max_latency_ms: f64,
    /// The session id of a connection that is still open.
    pub(crate) session: Option<String>,
    /// The path of a client, or the client of a path: the one with most of its requests, or else a recent one.
    pub(crate) busiest: Option<String>,
}

impl TopRow {
    /// Returns the values by which `order` sorts, the more important first.
    pub(crate) fn rank(&self, order: TopOrder) -> [f64; 2] {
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
