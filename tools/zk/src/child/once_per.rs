//! `zk lock --once-per`: decides under the lock whether the command is due, and records the run before it starts.
//!
//! ```text
//! <lock>/once-per    persistent; data: the process that ran last, when, and in which period (JSON)
//! ```
//!
//! The time of an attempt is the `ctime` of its lock node. So only the servers' clock counts, and a host that
//! has waited behind a long run still belongs to the period in which it arrived. A run belongs to the period
//! in which it starts. All times are in the record's data, because a copy of the tree has other stats.
//!
//! Periods are not aligned to the clock, because cron fires exactly at such boundaries. They are counted from the
//! first run, and each one opens a tenth of a period early. They move only to follow a schedule that fires
//! just as they open.
//!
//! A skip looks normal, so nobody notices a wrong one. It needs a record that was written for this lock, by a
//! plausible clock, for a command that was really started. Any other record is an error until the next run is due.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use zkcells::internal::if_exists;
use zkcells::recipes::{Grant, Guard, Layout, Lock, Owner};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Mode, Multi, Version, ZkPath, vitess};
use zkcells_data::inspect::who::LAST_RUN;

use super::guarded;
use super::supervisor::report_spawn_error;
use crate::context::Context;
use crate::exit::{SKIPPED, Stop};
use crate::input::args::RunArgs;
use crate::sys::command::find_program;
use crate::term::describe::{short_text, time};
use crate::term::names::display_name;
use crate::term::output::print_message;

/// How often the record is read and written before a transient error is reported.
const MAX_ATTEMPTS: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How far the clocks of successive leaders may differ, in milliseconds.
const CLOCK_TOLERANCE_MS: i64 = 5000;

/// Whether an attempt may run the command.
#[derive(Debug)]
enum Claim {
    /// The command is due, and the record now names this process.
    Due,
    /// This earlier run has already used the period.
    Taken(LastRun),
}

/// The result of an attempt that got the lock.
enum Attempt {
    Run(Guard),
    /// The lock was released again, because this earlier run has already used the period.
    Skip(LastRun),
}

/// The last run. Times are in milliseconds since 1970 by the servers' clock.
#[derive(Debug, Serialize, Deserialize)]
struct LastRun {
    /// The start of its period.
    period_start_ms: i64,
    /// When it was recorded, just before its command was started.
    run_ms: i64,
    /// The `ctime` of the lock's directory, which a copy does not keep.
    lock_created_ms: i64,
    /// Whether its command is known to have been started.
    started: bool,
    #[serde(flatten)]
    owner: Owner,
}

impl LastRun {
    fn from_json(data: &[u8]) -> Option<Self> {
        serde_json::from_str(&zkcells_text::decode(data).ok()?).ok()
    }

    fn to_json(&self) -> Vec<u8> {
        // Strings and numbers always convert to JSON.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// The start of the period that is open at `time`.
    fn period_at(&self, time: i64, period: i64) -> i64 {
        let ahead = time.saturating_add(max_jitter(period));
        ahead.saturating_sub(ahead.saturating_sub(self.period_start_ms).rem_euclid(period))
    }

    /// The earliest time of the next run. Hosts that fire together count as one attempt, even at the end of a period.
    fn next_due(&self, period: Duration) -> i64 {
        let period = millis(period);
        let next_opens =
            self.period_at(self.run_ms, period).saturating_add(period - max_jitter(period));
        next_opens.max(self.run_ms.saturating_add(max_jitter(period)))
    }

    /// The start of the period of a run at `now`.
    ///
    /// A schedule that fires just when periods open would miss some of them by its jitter. So the periods move to a
    /// run near that moment, if it comes a whole number of periods after the last run.
    fn next_period(&self, now: i64, period: Duration) -> i64 {
        let period = millis(period);
        let start = self.period_at(now, period);
        let is_just_before_opening = now.saturating_sub(start) >= period - opening_margin(period);
        let since_last_run = now.saturating_sub(self.run_ms);
        // Rounded to whole periods, at least two have passed.
        let has_missed_period = since_last_run > period.saturating_add(period / 2);
        let is_early_after_gap = now < start && has_missed_period;
        let drift = since_last_run.rem_euclid(period);
        let is_on_schedule = drift.min(period - drift) <= max_jitter(period);
        if is_on_schedule && (is_just_before_opening || is_early_after_gap) { now } else { start }
    }

    /// Why this record may not be trusted to skip a run at the time `now`.
    fn distrust_reason(&self, now: i64, lock_created_ms: i64) -> Option<&'static str> {
        if self.run_ms > now.saturating_add(CLOCK_TOLERANCE_MS) {
            Some("is in the future, so a server's clock was or is wrong")
        } else if self.lock_created_ms != lock_created_ms {
            Some("was copied or restored from another tree")
        } else if !self.started {
            Some("may not have started its command")
        } else {
            None
        }
    }
}

/// Returns how far an attempt may be off its schedule. A period opens this long before its start.
fn max_jitter(period: i64) -> i64 {
    period / 10
}

/// Returns how long before the start of a period a run is near its opening: a little more than [`max_jitter`].
fn opening_margin(period: i64) -> i64 {
    period / 7
}

fn millis(duration: Duration) -> i64 {
    duration.as_millis().try_into().unwrap_or(i64::MAX)
}

/// Parses the value of `--once-per`.
pub(crate) fn parse_period(text: &str) -> Result<Duration, String> {
    let period = zkcells_text::parse_duration(text)?;
    if period < Duration::from_secs(1) { Err("expected at least 1s".into()) } else { Ok(period) }
}

/// Fails if the record would block clients that use the names of `layout` for the lock at `path`.
pub(crate) fn check_layout(path: &ZkPath, layout: Layout) -> Result<(), Error> {
    if matches!(layout, Layout::Native | Layout::Vitess | Layout::Kazoo) {
        return Ok(());
    }
    let why = format!(
        "--once-per keeps its record in a child of the lock, which can block clients with the names of \
         {layout}; use --once-per on another path, and take this lock in its command"
    );
    Err(Error::new("", path, ErrorKind::BadArguments).with_detail(why))
}

/// Fails if the record would block a present contender, or Vitess.
async fn check_contenders(conn: &Arc<dyn Conn>, path: &ZkPath) -> Result<(), Error> {
    vitess::check_not_topo_lock(&**conn, path).await?;
    for contender in Lock::new(conn.clone(), path).contenders().await? {
        check_layout(path, contender.layout.unwrap_or_default())?;
    }
    Ok(())
}

/// Completes only if the record would block other clients. An outage is left for the lock to report.
async fn layout_conflict(conn: &Arc<dyn Conn>, path: &ZkPath) -> Error {
    match check_contenders(conn, path).await {
        Err(err) if err.kind() == ErrorKind::BadArguments => err,
        _ => std::future::pending().await,
    }
}

/// Like [`guarded::run`], but skips the command if it was already started in this `period`.
///
/// With a `skip_code`, a skip is silent, and has that exit code. The lock must use a connection with reordering, so
/// that a lost write of the record stops no later write.
pub(crate) async fn run(
    context: &mut Context,
    path: &ZkPath,
    args: &RunArgs,
    period: Duration,
    skip_code: Option<u8>,
    acquire: impl Future<Output = Result<Guard, Error>>,
) -> Result<(), Stop> {
    // A command that cannot be started must not count as run.
    if let Some(program) = args.command.first()
        && let Err(err) = find_program(program)
    {
        context.exit_with(report_spawn_error(program, err));
        return Ok(());
    }
    let record = path.child(LAST_RUN);
    let conn = context.conn.clone();
    // `guarded` must await the whole attempt, because it shows the holder meanwhile. It accepts only a guard or an
    // error, so a skip stops it with an error that is never reported.
    let mut skipped_for = None;
    let acquire_if_due = async {
        match acquire_and_claim(&conn, path, period, acquire).await? {
            Attempt::Run(guard) => Ok(guard),
            Attempt::Skip(last) => {
                skipped_for = Some(last);
                Err(Error::from(ErrorKind::Cancelled))
            }
        }
    };
    let on_start = async |lock: &Grant| {
        if let Err(err) = with_retries(lock, || confirm_start(lock, &record)).await {
            print_message(format_args!(
                "lock: warning: other attempts in this period may fail instead of skipping: {err}"
            ));
        }
    };
    let done =
        guarded::run_and_report(context, path, args, acquire_if_due, on_start, async |_| ()).await;
    let Some(last) = skipped_for else { return done };
    if let Some(code) = skip_code {
        context.exit_with(code);
        return Ok(());
    }
    print_message(format_args!(
        "lock {}: skipped: already started by {} pid {}; the next run is allowed from {}",
        display_name(path),
        short_text(&last.owner.hostname),
        last.owner.pid,
        time(last.next_due(period), "%F %T"),
    ));
    context.exit_with(SKIPPED);
    Ok(())
}

/// Waits for `acquire`, the lock at `path`, and keeps it only if the command is due.
async fn acquire_and_claim(
    conn: &Arc<dyn Conn>,
    path: &ZkPath,
    period: Duration,
    acquire: impl Future<Output = Result<Guard, Error>>,
) -> Result<Attempt, Error> {
    // The contenders ahead are checked during the wait, because they have left when this one gets the lock.
    let guard = tokio::select! {
        biased;
        conflict = layout_conflict(conn, path) => return Err(conflict),
        guard = acquire => guard?,
    };
    // A contender of another library may have arrived during the wait.
    with_retries(&guard, || check_contenders(conn, path)).await?;
    let claimed = claim(&guard, &path.child(LAST_RUN), period).await?;
    match claimed {
        Claim::Due => Ok(Attempt::Run(guard)),
        Claim::Taken(last) => {
            guard.release().await;
            Ok(Attempt::Skip(last))
        }
    }
}

/// Records a run of this process in the node `record`, if one is due.
async fn claim(lock: &Grant, record: &ZkPath, period: Duration) -> Result<Claim, Error> {
    // The token is unique, so a record with it shows that a write with a lost reply was applied.
    let owner = Owner::here(&lock.token().to_string());
    match with_retries(lock, || try_claim(lock, record, period, &owner)).await {
        Err(err) if is_undecided(&err) => Err(err
            .with_detail("the command was not run, and further attempts in this period may fail")),
        claimed => claimed,
    }
}

/// Repeats `attempt` after transient errors, while `lock` is held.
async fn with_retries<T, F>(lock: &Grant, attempt: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    for _ in 1..MAX_ATTEMPTS {
        match attempt().await {
            Err(err) if is_undecided(&err) && lock.is_valid() => sleep(RETRY_PAUSE).await,
            done => return done,
        }
    }
    attempt().await
}

/// Records that the command was started, unless an operator or the command has deleted the record.
async fn confirm_start(lock: &Grant, record: &ZkPath) -> Result<(), Error> {
    let Some(node) = if_exists(lock.session_conn().get(record).await)? else { return Ok(()) };
    let Some(last) = LastRun::from_json(&node.data) else { return Ok(()) };
    let data = LastRun { started: true, ..last }.to_json();
    lock.multi(Multi::new().set(record, data, Version::Exact(node.stat.version))).await?;
    Ok(())
}

async fn try_claim(
    lock: &Grant,
    record: &ZkPath,
    period: Duration,
    owner: &Owner,
) -> Result<Claim, Error> {
    // Only a write shows the servers' clock.
    let own_data = lock.session_conn().get(lock.path()).await?.data;
    let own_node = lock.session_conn().set(lock.path(), own_data, Version::Any).start();
    let directory = lock.session_conn().get(record.parent().unwrap_or_else(ZkPath::root)).start();
    let node = lock.session_conn().get(record).start();
    let own_node = own_node.await?;
    let arrived = own_node.ctime;
    let now = own_node.mtime;
    let lock_created_ms = directory.await?.stat.ctime;
    let run_from = |period_start_ms| {
        LastRun {
            period_start_ms,
            run_ms: now,
            lock_created_ms,
            started: false,
            owner: owner.clone(),
        }
        .to_json()
    };
    let write = match if_exists(node.await)? {
        None => Multi::new().create(record, run_from(arrived), Mode::Persistent),
        Some(node) => {
            let last = LastRun::from_json(&node.data).ok_or_else(|| {
                let why = "it is not a record of --once-per; delete it to allow the next run";
                Error::new("", record, ErrorKind::BadData).with_detail(why)
            })?;
            // An earlier try was applied, but its reply was lost.
            if last.owner == *owner {
                return Ok(Claim::Due);
            }

            if arrived < last.next_due(period) {
                let Some(reason) = last.distrust_reason(now, lock_created_ms) else {
                    return Ok(Claim::Taken(last));
                };
                let why = format!(
                    "the run of {} {reason}; the command was not run now; delete this node to allow it",
                    time(last.run_ms, "%F %T")
                );
                return Err(Error::new("", record, ErrorKind::BadData).with_detail(why));
            }
            let data = run_from(last.next_period(now, period));
            Multi::new().set(record, data, Version::Exact(node.stat.version))
        }
    };
    lock.multi(write).await.map_err(|err| err.at_index(None))?;
    Ok(Claim::Due)
}

/// Whether `err` leaves open who has the period, so that the record must be read again.
fn is_undecided(err: &Error) -> bool {
    let is_conflict =
        matches!(err.kind(), ErrorKind::BadVersion | ErrorKind::NodeExists | ErrorKind::NoNode);
    is_conflict || err.is_unavailable() || err.may_have_applied()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use zkcells::fault::OpKind;
    use zkcells::recipes::Lock;
    use zkcells::{MemoryConn, MemoryEnsemble, ScopedConn, SessionOptions};
    use zkcells_testkit::UntilStalled as _;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    async fn is_due(guard: Guard) -> bool {
        let record = ZkPath::new("/job/once-per").unwrap();
        let is_due = matches!(claim(&guard, &record, HOUR).await.unwrap(), Claim::Due);
        if is_due {
            confirm_start(&guard, &record).await.unwrap();
        }
        guard.release().await;
        is_due
    }

    /// Makes an attempt at each of these ascending times, in seconds. Returns the times of the runs.
    async fn runs(attempts: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let quorum = MemoryEnsemble::new();
        let lock = Lock::new(quorum.connect(), "/job");
        let mut now = 0;
        let mut runs = Vec::new();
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
        let quorum = MemoryEnsemble::new();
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
        let quorum = MemoryEnsemble::new();
        let options = SessionOptions::default().with_session_timeout(HOUR * 100);
        let lock = Lock::new(quorum.connect_with(options), "/job");
        let maintenance = lock.acquire().await.unwrap();
        let mut attempts = Vec::new();
        for _ in 0..4 {
            let mut attempt = lock.acquire();
            assert!((&mut attempt).until_stalled().is_none());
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
        let lock = Lock::new(ScopedConn::new(conn.clone()).with_reordering(), "/job");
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
            conn.ensemble().advance(HOUR);
        }
        assert_eq!(conn.fault_counts().swallowed, 2);
    }

    #[tokio::test]
    async fn a_late_run_does_not_cost_the_next_one() {
        for late in [4800, 6600] {
            let attempts = [0, late, 7200, 10_800];
            assert_eq!(runs(attempts).await, attempts);
        }
        let twice_late = [0, 6600, 10_200, 10_800];
        assert_eq!(runs(twice_late).await, twice_late);
    }

    /// Runs the job on an ensemble whose clock is `ahead`, and copies the record to one whose clock is `later`.
    async fn attempt_on_copy(ahead: Duration, later: Duration) -> Result<Claim, Error> {
        let record = ZkPath::new("/job/once-per").unwrap();
        let original = Arc::new(MemoryConn::new());
        original.ensemble().advance(ahead);
        assert!(is_due(Lock::new(original.clone(), "/job").acquire().await.unwrap()).await);
        let copy = Arc::new(MemoryConn::new());
        copy.ensemble().advance(later);
        let data = original.get(&record).await.unwrap().data;
        zkcells::tree::create_all(&copy, &record, data, Mode::Persistent).await.unwrap();
        claim(&Lock::new(copy, "/job").acquire().await.unwrap(), &record, HOUR).await
    }

    #[tokio::test]
    async fn a_copied_record_never_causes_a_silent_skip() {
        assert!(matches!(attempt_on_copy(Duration::ZERO, HOUR).await.unwrap(), Claim::Due));
        let err = attempt_on_copy(Duration::ZERO, HOUR / 2).await.unwrap_err();
        assert!(err.to_string().contains("copied"), "{err}");
    }

    #[tokio::test]
    async fn a_run_in_the_future_is_an_error() {
        let err = attempt_on_copy(HOUR * 720, HOUR).await.unwrap_err();
        assert!(err.to_string().contains("clock"), "{err}");
    }

    #[tokio::test]
    async fn a_run_that_may_not_have_started_is_an_error() {
        let lock = Lock::new(MemoryConn::new(), "/job");
        let record = ZkPath::new("/job/once-per").unwrap();
        claim(&lock.acquire().await.unwrap(), &record, HOUR).await.unwrap();
        let err = claim(&lock.acquire().await.unwrap(), &record, HOUR).await.unwrap_err();
        assert!(err.to_string().contains("may not have started"), "{err}");
    }

    #[tokio::test]
    async fn periods_move_away_from_a_schedule_that_fires_when_they_open() {
        let scheduled = (0..20).map(|hour| hour * 3600 + if hour % 2 == 0 { 3300 } else { 3180 });
        // Only the first attempt before the opening is skipped.
        assert_eq!(runs([0].into_iter().chain(scheduled)).await.len(), 20);
    }
}
