//! No two guards are valid at the same time: the history of clients under random faults, and the same
//! check for locks with one broken rule.

mod queues;
mod readers;

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tokio::time::{Instant, sleep};
use zkcells::Conn;
use zkcells_testkit::proxy::OpKind;

use crate::support::arena::{Arena, ENOUGH, TIMEOUT, contend, report};
use crate::support::contest::{Contest, Style};
use crate::support::flawed::{Flaw, FlawedLock};
use crate::support::grants::Verdict;
use crate::support::random::{random, rounds};
use crate::support::recipes::rw::ReadersAndWriters;
use crate::support::recipes::{Recipe, TheLock, all};
use crate::support::shared::ensemble;
use crate::support::until;

fn is_detected(verdict: &Verdict) -> bool {
    verdict.violations() > 0
}

fn is_long(verdict: &Verdict) -> bool {
    verdict.grants > 10 * ENOUGH
}

/// Checks a recipe whose clients sometimes lose the reply to a create, and give up.
///
/// Runs until `is_enough` accepts the result, for four minutes at most. It takes seconds on an idle machine.
async fn check_with_lost_replies(
    recipe: Arc<dyn Recipe>,
    is_enough: fn(&Verdict) -> bool,
    rng: &mut Rng,
) -> Verdict {
    let ensemble = ensemble().await;
    let arena = Arena::new(&ensemble, recipe).await;
    let contest = arena.contest(Style::Impatient, rng);
    let until = Instant::now() + Duration::from_secs(240);
    let mut swallowed = 0;
    while Instant::now() < until {
        for proxy in &arena.proxies {
            proxy.swallow_reply(OpKind::Create.below(&arena.path));
        }
        sleep(Duration::from_millis(rng.u64(100..500))).await;
        let counts = arena.fault_counts();
        swallowed = counts.iter().map(|counts| counts.swallowed).sum();
        if swallowed > 0 && is_enough(&contest.grants.check()) {
            break;
        }
    }
    let verdict = contest.end().await.check();
    report(&*arena.recipe, &verdict, &arena.fault_counts());
    assert!(swallowed > 0, "no reply was lost");
    verdict
}

/// Checks recipes whose holders use a follower that is isolated from its leader.
async fn check_on_isolated_follower(recipes: Vec<Arc<dyn Recipe>>, rng: &mut Rng) -> Vec<Verdict> {
    let ensemble = ensemble().await;
    let leader = ensemble.until_one_leads().await;
    let follower = leader % 3 + 1;
    let mut arenas = Vec::new();
    let mut contests = Vec::new();
    for recipe in recipes {
        let arena = Arena::new(&ensemble, recipe).await;
        let style = |n| if n + 1 == follower { Style::Long } else { Style::Brief };
        let conns = arena.conns.iter().enumerate();
        let conns: Vec<_> =
            conns.map(|(n, conn)| (conn.clone() as Arc<dyn Conn>, style(n))).collect();
        contests.push(Contest::start(&arena.recipe, &arena.path, &conns, rng));
        arenas.push(arena);
    }
    until("long holders", || async { contests.iter().all(Contest::has_long_holder) }).await;
    let before = ensemble.held();
    ensemble.cut_from_peers(follower);
    // The session expires after 2 s, and the follower replies for 5 s.
    sleep(2 * TIMEOUT + Duration::from_millis(500)).await;
    assert!(ensemble.held() > before, "the fault affected nothing");
    ensemble.join_peers(follower);
    let mut verdicts = Vec::new();
    for (arena, contest) in arenas.iter().zip(contests) {
        verdicts.push(contest.end().await.check());
        report(&*arena.recipe, &verdicts[verdicts.len() - 1], &arena.fault_counts());
    }
    ensemble.mend().await;
    verdicts
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn no_two_guards_are_valid_under_random_faults() {
        let ensemble = ensemble().await;
        let mut rng = random("contests");
        for _ in 0..rounds(1, 20) {
            let mut arenas = Vec::new();
            // `shard_lock/history.rs` tests those that several clients hold at the same time.
            let alone =
                all().into_iter().filter(|recipe| recipe.is_exclusive() && recipe.is_renewed());
            let readers: Arc<dyn Recipe> = Arc::new(ReadersAndWriters::of(&mut rng));
            for recipe in alone.chain([readers]) {
                arenas.push(Arena::new(&ensemble, recipe).await);
            }
            contend(&ensemble, &arenas, 2 * ENOUGH, &mut rng).await;
        }
    }

    #[tokio::test]
    async fn a_lock_that_takes_any_node_of_its_session_is_detected() {
        let mut rng = random("any node");
        let lock = Arc::new(FlawedLock::new(Flaw::AnyNode));
        let verdict = check_with_lost_replies(lock, is_detected, &mut rng).await;
        assert!(is_detected(&verdict), "{verdict}");
    }

    #[tokio::test]
    async fn a_lock_that_takes_an_event_as_a_grant_is_detected() {
        let mut rng = random("watch as proof");
        let lock = Arc::new(FlawedLock::new(Flaw::WatchProves));
        let verdict = check_with_lost_replies(lock, is_detected, &mut rng).await;
        assert!(is_detected(&verdict), "{verdict}");
    }

    #[tokio::test]
    async fn a_correct_lock_passes_the_check() {
        let mut rng = random("no flaw");
        let lock = Arc::new(FlawedLock::new(Flaw::None));
        let verdict = check_with_lost_replies(lock, is_long, &mut rng).await;
        assert_eq!(verdict.violations(), 0, "{verdict:#?}");
        assert!(is_long(&verdict), "{verdict}");
    }

    #[tokio::test]
    async fn a_lock_that_takes_reads_as_proof_is_detected() {
        let mut rng = random("reads as proof");
        // If the follower stops replying early, the lock is correct.
        for _ in 0..3 {
            let recipes: Vec<Arc<dyn Recipe>> =
                vec![Arc::new(FlawedLock::new(Flaw::ReadsProve)), Arc::new(TheLock)];
            let verdicts = check_on_isolated_follower(recipes, &mut rng).await;
            assert_eq!(verdicts[1].violations(), 0, "{:#?}", verdicts[1]);
            assert!(verdicts[1].lost > 0, "{}", verdicts[1]);
            if !verdicts[0].overlaps.is_empty() {
                return;
            }
        }
        panic!("not detected");
    }
}
