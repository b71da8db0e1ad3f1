//! Readers, writers and downgraded writers in memory: no writer overlaps another client, and no contender is
//! skipped. Locks that break one of these rules are detected.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tokio::time::{Instant, sleep};
use zkcells::fault::OpKind;
use zkcells::{Conn, ConnExt as _, MemoryConn, MemoryEnsemble, SessionOptions};

use crate::support::contest::{Contest, Style};
use crate::support::flawed::{Flaw, FlawedLock};
use crate::support::grants::Verdict;
use crate::support::random::{random, rounds};
use crate::support::recipes::Recipe;
use crate::support::recipes::rw::ReadersAndWriters;
use crate::support::until;

const PATH: &str = "/app/it";
/// A guard is valid for half of it after the last renewal. A busy machine needs a part of that.
const TIMEOUT: Duration = Duration::from_millis(600);

fn connect(ensemble: &MemoryEnsemble) -> Vec<Arc<MemoryConn>> {
    let options = || SessionOptions::default().with_session_timeout(TIMEOUT);
    (0..3).map(|_| Arc::new(ensemble.connect_with(options()))).collect()
}

/// Starts two clients for each session. The first client has its own style.
async fn contest(
    recipe: &Arc<dyn Recipe>,
    conns: &[Arc<MemoryConn>],
    (first, others): (Style, Style),
    rng: &mut Rng,
) -> Contest {
    recipe.prepare(conns[0].clone(), PATH).await;
    let twice = conns.iter().flat_map(|conn| [conn; 2]);
    let clients = twice.map(|conn| (conn.clone() as Arc<dyn Conn>, others));
    let mut clients: Vec<_> = clients.collect();
    clients[0].1 = first;
    Contest::start(recipe, PATH, &clients, rng)
}

/// Injects faults, one after the other. The first one meets a long holder.
async fn inject_faults(
    conns: &[Arc<MemoryConn>],
    contest: &Contest,
    rng: &mut Rng,
    length: Duration,
) {
    let holder = &conns[contest.long_holder().await / 2];
    holder.lose_connection();
    sleep(TIMEOUT).await;
    holder.accept();
    let until = Instant::now() + length;
    let has_felt_one = |conn: &Arc<MemoryConn>| {
        let counts = conn.fault_counts();
        counts.swallowed + counts.dropped + counts.cut > 0
    };
    while Instant::now() < until || !conns.iter().all(has_felt_one) {
        let conn = &conns[rng.usize(..conns.len())];
        let kinds = [OpKind::Create, OpKind::Delete, OpKind::Multi, OpKind::Check, OpKind::Read];
        let kind = kinds[rng.usize(..kinds.len())];
        match rng.u8(..10) {
            0 => conn.cut(),
            1..4 => conn.swallow_reply(kind),
            4..6 => conn.drop_request(kind),
            6 => conn.late_event(Duration::from_millis(rng.u64(1..100))),
            7 => conn.duplicate_event(),
            _ => {
                conn.lose_connection();
                sleep(Duration::from_millis(rng.u64(1..100))).await;
                conn.accept();
            }
        }
        sleep(Duration::from_millis(rng.u64(1..30))).await;
    }
}

/// Checks a flawed lock without faults, until the flaw is detected or `most` is over.
async fn check(flaw: Flaw, most: Duration) -> Verdict {
    let mut rng = random("a simple lock");
    let recipe: Arc<dyn Recipe> = Arc::new(FlawedLock::with_readers(flaw, &mut rng));
    let conns = connect(&MemoryEnsemble::new());
    let contest = contest(&recipe, &conns, (Style::Brief, Style::Brief), &mut rng).await;
    let end = Instant::now() + most;
    while Instant::now() < end && contest.grants.check().overlaps.is_empty() {
        sleep(Duration::from_millis(5)).await;
    }
    if flaw == Flaw::None {
        contest.until(|verdict| verdict.together > 0 && verdict.stepped_down > 0).await;
    }
    let verdict = contest.end().await.check();
    println!("{}: {verdict}", recipe.name());
    verdict
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writers_never_overlap_under_random_faults() {
        let mut rng = random("readers and writers in memory");
        for _ in 0..rounds(1, 60) {
            let recipe: Arc<dyn Recipe> = Arc::new(ReadersAndWriters::of(&mut rng));
            let conns = connect(&MemoryEnsemble::new());
            // Only the first client holds its guard for long.
            let styles = (Style::Mixed, Style::Impatient);
            let contest = contest(&recipe, &conns, styles, &mut rng).await;
            inject_faults(&conns, &contest, &mut rng, Duration::from_millis(1500)).await;
            let is_enough = |verdict: &Verdict| {
                verdict.grants >= 20
                    && verdict.lost > 0
                    && verdict.together > 0
                    && verdict.stepped_down > 0
            };
            contest.until(is_enough).await;
            let verdict = contest.end().await.check();
            println!("{}: {verdict}", recipe.name());
            assert_eq!(verdict.violations(), 0, "{verdict:#?}");
            for conn in &conns {
                let are_gone = || async { conn.ephemerals(PATH).await.unwrap().is_empty() };
                until("the end of all nodes", are_gone).await;
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn read_write_locks_with_a_broken_rule_are_detected() {
        for flaw in [Flaw::HastyReader, Flaw::DowngradeInTwo] {
            let verdict = check(flaw, Duration::from_secs(60)).await;
            assert!(!verdict.overlaps.is_empty(), "{flaw:?}: {verdict}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_correct_read_write_lock_passes_the_check() {
        let verdict = check(Flaw::None, Duration::from_millis(700)).await;
        assert_eq!(verdict.violations(), 0, "{verdict:#?}");
    }
}
