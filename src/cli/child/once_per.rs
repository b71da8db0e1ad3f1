//! `zk lock --once-per`: decides under the lock whether the command is due, and records the run before it starts.
//!
//! ```text
//! <lock>/once-per    persistent; data: the process that ran last, and the start of its period (JSON)
//! ```
//!
//! The time of an attempt is the `ctime` of its lock node. So only the servers' clock counts, and a host that
//! has waited behind a long run still belongs to the period in which it arrived. The `mtime` of the record
//! is the time at which the last run really started, and its period begins no earlier than that.
//!
//! Periods are not aligned to the clock, because cron fires exactly at such boundaries. An attempt is due if it
//! comes at most a tenth of a period before the end of the last period. The next period then begins at that
//! end, so early runs do not add up to more than one run per period.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::guarded;
use crate::cli::context::Context;
use crate::cli::exit::{SKIPPED, Stop};
use crate::cli::input::args::RunArgs;
use crate::cli::term::describe::{short_text, time};
use crate::cli::term::names::display_name;
use crate::cli::term::output::print_message;
use crate::conn::ConnExt as _;
use crate::inspect::who::LAST_RUN;
use crate::model::{Error, ErrorKind, Mode, Multi, Version, ZkPath, if_exists};
use crate::recipes::{Grant, Guard, Json as _, Owner};

/// How often the record is read and written before a transient error is reported.
const MAX_ATTEMPTS: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The last run.
#[derive(Debug, Serialize, Deserialize)]
struct LastRun {
    /// The start of its period, in milliseconds since 1970 by the servers' clock.
    period_start_ms: i64,
    #[serde(flatten)]
    owner: Owner,
}

impl LastRun {
    fn period_end(&self, period: Duration) -> i64 {
        self.period_start_ms.saturating_add(millis(period))
    }

    /// The earliest time of the next run.
    fn next_due(&self, period: Duration) -> i64 {
        self.period_end(period).saturating_sub(millis(period / 10))
    }
}

fn millis(duration: Duration) -> i64 {
    duration.as_millis().try_into().unwrap_or(i64::MAX)
}

/// Parses the value of `--once-per`.
pub(crate) fn parse_period(text: &str) -> Result<Duration, String> {
    let period = humantime::parse_duration(text).map_err(|err| err.to_string())?;
    if period < Duration::from_secs(1) { Err("expected at least 1s".into()) } else { Ok(period) }
}

/// Like [`guarded::run`], but skips the command if it was already started in this `period`.
pub(crate) async fn run(
    context: &mut Context,
    path: &ZkPath,
    args: &RunArgs,
    period: Duration,
    acquire: impl Future<Output = Result<Guard, Error>>,
) -> Result<(), Stop> {
    let mut earlier = None;
    let acquire_if_due = async {
        let guard = acquire.await?;
        earlier = claim(&guard, &path.child(LAST_RUN), period).await?;
        if earlier.is_none() {
            return Ok(guard);
        }
        guard.release().await;
        Err(ErrorKind::Cancelled.into())
    };
    let done = guarded::run(context, path, args, acquire_if_due).await;
    let Some(last) = earlier else { return done };
    print_message(format_args!(
        "lock {}: skipped: already started by {} pid {}; the next run is due at {}",
        display_name(path),
        short_text(&last.owner.hostname),
        last.owner.pid,
        time(last.next_due(period), "%F %T"),
    ));
    context.exit_with(SKIPPED);
    Ok(())
}

/// Records a run of this process in the node `record`. If none is due, returns the last run instead.
async fn claim(lock: &Grant, record: &ZkPath, period: Duration) -> Result<Option<LastRun>, Error> {
    // The token is unique, so a record with it shows that a write with a lost reply was applied.
    let owner = Owner::here(&lock.token().to_string());
    let mut attempts = 1;
    loop {
        match try_claim(lock, record, period, &owner).await {
            Err(err) if is_transient(&err) && lock.is_valid() && attempts < MAX_ATTEMPTS => {
                attempts += 1;
                sleep(RETRY_PAUSE).await;
            }
            Err(err) if is_transient(&err) => {
                let why = "the command was not run, but may count as run in this period";
                return Err(err.with_detail(why));
            }
            claimed => return claimed,
        }
    }
}

async fn try_claim(
    lock: &Grant,
    record: &ZkPath,
    period: Duration,
    owner: &Owner,
) -> Result<Option<LastRun>, Error> {
    let (own_node, node) = (lock.conn.exists(lock.path()), lock.conn.get(record));
    let own_node =
        own_node.await?.ok_or_else(|| Error::new("", lock.path(), ErrorKind::Revoked))?;
    let run_from = |period_start_ms| LastRun { period_start_ms, owner: owner.clone() }.to_json();
    let write = match if_exists(node.await)? {
        None => Multi::new().create(record, run_from(own_node.ctime), Mode::Persistent),
        Some(node) => {
            let mut last = LastRun::from_json(&node.data).ok_or_else(|| {
                let why = "it is not a record of --once-per; delete it to allow the next run";
                Error::new("", record, ErrorKind::Input).with_detail(why)
            })?;
            if last.owner == *owner {
                return Ok(None);
            }
            last.period_start_ms = last.period_start_ms.max(node.stat.mtime);
            if own_node.ctime < last.next_due(period) {
                return Ok(Some(last));
            }
            let data = run_from(own_node.ctime.max(last.period_end(period)));
            Multi::new().set(record, data, Version::Exact(node.stat.version))
        }
    };
    lock.multi_on_primary(write).await.map(|_| None).map_err(|err| err.at_index(None))
}

fn is_transient(err: &Error) -> bool {
    use ErrorKind::{BadVersion, Contended, NoNode, NodeExists, OutcomeUnknown};
    err.is_unavailable()
        || matches!(err.kind(), OutcomeUnknown | Contended | BadVersion | NodeExists | NoNode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SessionOptions;
    use crate::conn::{MemoryConn, MemoryQuorum};
    use crate::model::fault::OpKind;
    use crate::recipes::Lock;
    use std::sync::Arc;

    const HOUR: Duration = Duration::from_secs(3600);

    async fn is_due(guard: Guard) -> bool {
        let last = claim(&guard, &ZkPath::new("/job/once-per").unwrap(), HOUR).await.unwrap();
        guard.release().await;
        last.is_none()
    }

    /// Makes an attempt at each of these ascending times, in seconds. Returns the times of the runs.
    async fn runs(attempts: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let quorum = MemoryQuorum::new();
        let lock = Lock::new(quorum.connect(), "/job");
        let (mut now, mut runs) = (0, Vec::new());
        for at in attempts {
            quorum.advance(Duration::from_secs(at - std::mem::replace(&mut now, at)));
            if is_due(lock.acquire().await.unwrap()).await {
                runs.push(at);
            }
        }
        runs
    }

    #[tokio::test]
    async fn three_hourly_hosts_with_jitter_run_once_each_hour() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut attempts: Vec<u64> = (0..3 * 100).map(|n| n / 3 * 3600 + rng.u64(..240)).collect();
        attempts.sort_unstable();
        let hours: Vec<u64> = runs(attempts).await.iter().map(|at| at / 3600).collect();
        assert_eq!(hours, (0..100).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn early_runs_do_not_add_up_and_missed_periods_are_not_made_up() {
        let every_five_minutes = (0..24 * 12).map(|n| n * 300);
        // The last run is the early one of the next day.
        assert_eq!(runs(every_five_minutes).await.len(), 25);
        assert_eq!(runs([0, 36_000, 36_001, 37_800, 39_599]).await, [0, 36_000, 39_599]);
    }

    #[tokio::test]
    async fn a_host_that_waited_behind_a_long_run_is_skipped() {
        let quorum = MemoryQuorum::new();
        let conn = Arc::new(quorum.connect());
        let lock = Lock::new(conn.clone(), "/job");
        let first = lock.acquire().await.unwrap();
        let long_run = async {
            while conn.children("/job").await.unwrap().names.len() < 2 {
                tokio::task::yield_now().await;
            }
            assert!(is_due(first).await);
        };
        let (second, ()) = tokio::join!(lock.acquire(), long_run);
        quorum.advance(HOUR);
        assert!(!is_due(second.unwrap()).await);
    }

    #[tokio::test]
    async fn attempts_that_piled_up_for_several_periods_run_once() {
        let quorum = MemoryQuorum::new();
        let options = SessionOptions::default().with_session_timeout(HOUR * 100);
        let lock = Lock::new(quorum.connect_with(options), "/job");
        let maintenance = lock.acquire().await.unwrap();
        let mut attempts = Vec::new();
        for _ in 0..4 {
            let mut attempt = lock.acquire();
            assert!(futures::poll!(&mut attempt).is_pending());
            attempts.push(attempt);
            quorum.advance(HOUR);
        }
        maintenance.release().await;
        // The last attempt is new, and comes just after the late run.
        attempts.push(lock.acquire());
        for (index, attempt) in attempts.into_iter().enumerate() {
            assert_eq!(is_due(attempt.await.unwrap()).await, index == 0, "attempt {index}");
        }
        quorum.advance(HOUR);
        assert!(is_due(lock.acquire().await.unwrap()).await);
    }

    #[tokio::test]
    async fn a_lost_reply_or_request_neither_doubles_nor_drops_a_run() {
        let conn = Arc::new(MemoryConn::new());
        let lock = Lock::new(conn.clone(), "/job");
        // The first round creates the record, and the others set it.
        for loses_reply in [true, true, false] {
            let guard = lock.acquire().await.unwrap();
            if loses_reply {
                conn.swallow_reply(OpKind::Multi);
            } else {
                conn.drop_request(OpKind::Multi);
            }
            assert!(is_due(guard).await);
            assert!(!is_due(lock.acquire().await.unwrap()).await);
            conn.quorum().advance(HOUR);
        }
        assert_eq!(conn.fault_counts().swallowed, 2);
    }
}
