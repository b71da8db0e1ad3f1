//! `NearLimit`: a counter or size near its limit. A second look gives its rate, and so the time left.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use zkcells::{Conn, ConnExt as _, Stat, ZkPath};
use zkcells_wire::quota::Fields;

use crate::model::text::share;
use crate::model::{Check, Finding, Severity};

/// The shortest time between the two looks.
pub(super) const SAMPLE: Duration = Duration::from_secs(2);

/// The highest sequence number, and the highest version.
pub(super) const MAX_COUNTER: u64 = i32::MAX as u64;

/// What is near its limit.
#[derive(Clone, Debug)]
pub(super) enum Gauge {
    Sequence,
    Version,
    Data,
    /// The bytes of the names of this many children.
    Listing {
        children: u64,
    },
    /// A field of the node `stats`, which counts `unit`.
    Quota {
        stats: ZkPath,
        field: &'static str,
        unit: &'static str,
    },
}

#[derive(Clone, Debug)]
pub(super) struct NearLimit {
    /// The node on the servers.
    pub(super) path: ZkPath,
    gauge: Gauge,
    used: u64,
    limit: u64,
    seen: Instant,
}

/// Returns how many versions a node has used, and the next limit.
///
/// After the first limit, the version turns negative. At the second, it is -1, which requests use for "any version".
pub(super) fn versions(stat: &Stat) -> (u64, u64) {
    let limit = if stat.version < 0 { u32::MAX.into() } else { MAX_COUNTER };
    (stat.version.cast_unsigned().into(), limit)
}

impl NearLimit {
    pub(super) fn new(path: &ZkPath, gauge: Gauge, used: u64, limit: u64) -> Self {
        NearLimit { path: path.clone(), gauge, used, limit, seen: Instant::now() }
    }

    pub(super) fn check(&self) -> Check {
        match self.gauge {
            Gauge::Sequence => Check::SequenceNearEnd,
            Gauge::Version => Check::VersionNearEnd,
            Gauge::Data => Check::NodeNearLimit,
            Gauge::Listing { .. } => Check::ListingNearLimit,
            Gauge::Quota { .. } => Check::QuotaNearLimit,
        }
    }

    pub(super) fn share(&self) -> f64 {
        self.used as f64 / self.limit.max(1) as f64
    }

    /// Returns the finding, with the time left if `conn` is a live tree.
    pub(super) async fn finding(&self, conn: Option<&dyn Conn>) -> Finding {
        let unit = match self.gauge {
            Gauge::Sequence => "sequence numbers",
            Gauge::Version => "versions",
            Gauge::Data => "bytes",
            Gauge::Listing { .. } => "bytes for the names of its children",
            Gauge::Quota { unit, .. } => unit,
        };
        let finding = Finding::new(
            self.check(),
            format!("it has used {}", share(self.used, self.limit, unit)),
        );
        // Nothing breaks at a soft quota, or when a version is about to turn negative.
        let is_harmless = match self.gauge {
            Gauge::Quota { unit, .. } => unit.contains("soft"),
            Gauge::Version => self.limit == MAX_COUNTER,
            _ => false,
        };
        if self.used >= self.limit {
            return finding.with_severity(if is_harmless {
                Severity::Warning
            } else {
                Severity::Failure
            });
        }
        let Some(conn) = conn else { return finding };
        sleep_until(self.seen + SAMPLE).await;
        match self.look_again(conn).await {
            Some(now) => finding.with_forecast(
                self.limit - self.used,
                now.saturating_sub(self.used),
                self.seen.elapsed(),
            ),
            None => finding,
        }
    }

    async fn look_again(&self, conn: &dyn Conn) -> Option<u64> {
        if let Gauge::Quota { stats, field, .. } = &self.gauge {
            return Fields::parse(&conn.get(stats).await.ok()?.data).get(field)?.try_into().ok();
        }
        let stat = conn.exists(&self.path).await.ok()??;
        match self.gauge {
            Gauge::Sequence => Some(stat.next_sequence().into()),
            Gauge::Version => Some(versions(&stat).0),
            // The names are not listed again. Their size is estimated from the new number of children.
            Gauge::Listing { children } => {
                self.used.checked_mul(stat.num_children.try_into().ok()?)?.checked_div(children)
            }
            Gauge::Data | Gauge::Quota { .. } => stat.data_length.try_into().ok(),
        }
    }
}
