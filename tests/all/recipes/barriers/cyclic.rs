//! The cyclic barrier: generations, breaks and failures.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use zkcells::fault::OpKind;
use zkcells::recipes::CyclicBarrier;
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, MemoryEnsemble, Mode, Version, tree};

use crate::recipes::barriers::{connect, end, settled, spawned};
use crate::support::backends::{Backend, until_children};
use crate::support::dropped::drop_after;
use crate::support::intercept::{Part, forget_outcomes, lose};
use crate::support::{soon, until};

const MINUTE: Duration = Duration::from_secs(60);

on_each_backend![
    one_party_passes_alone,
    the_first_to_arrive_has_the_highest_index,
    one_barrier_object_serves_concurrent_waits,
    a_surplus_party_waits_for_the_next_generation,
    a_timeout_breaks_the_barrier_until_a_reset,
    a_reset_breaks_only_current_waiters,
    an_expired_party_breaks_the_barrier,
    a_party_that_expired_before_others_came_breaks_the_barrier,
    an_expired_party_counts_if_failures_are_tolerated,
    a_deleted_node_breaks_the_barrier,
    a_different_number_of_parties_is_an_error,
    generations_open_only_with_all_parties,
];

type Waiting = tokio::task::JoinHandle<Result<usize, Error>>;

fn barrier(conn: &Arc<dyn Conn>, path: &str, parties: usize) -> CyclicBarrier {
    CyclicBarrier::new(conn.clone(), path, parties)
}

/// Starts a party, and waits until it has arrived as number `count`.
async fn arrived(barrier: &CyclicBarrier, conn: &dyn Conn, path: &str, count: usize) -> Waiting {
    let party = barrier.clone();
    let waiting = spawned(async move { party.wait().await });
    until_children(conn, path, |names| names.len() == count).await;
    waiting
}

/// Waits for the break, and returns its reason.
async fn broken(waiting: Waiting) -> String {
    let err = soon("the break", waiting).await.unwrap().unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::Broken, "wait"), "{err}");
    err.detail().unwrap().to_owned()
}

async fn nothing_is_left(conn: &dyn Conn, path: &str) {
    until_children(conn, path, <[String]>::is_empty).await;
}

async fn one_party_passes_alone(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("a/phase");
    let alone = barrier(&conn, &path, 1);
    for _ in 0..3 {
        assert_eq!(alone.wait().await.unwrap(), 0);
    }
    assert_eq!((alone.parties(), alone.waiting().await.unwrap()), (1, 0));
    assert!(!alone.is_broken().await.unwrap());
    nothing_is_left(&conn, &path).await;
}

async fn the_first_to_arrive_has_the_highest_index(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("phase");
    let first = arrived(&barrier(&b.conn().await, &path, 3), &conn, &path, 1).await;
    let second = arrived(&barrier(&b.conn().await, &path, 3), &conn, &path, 2).await;
    let third = barrier(&conn, &path, 3);
    assert_eq!(third.waiting().await.unwrap(), 2);
    assert!(!first.is_finished() && !second.is_finished());
    assert_eq!(soon("the last", third.wait()).await.unwrap(), 0);
    assert_eq!(end("the first", first).await, Ok(2));
    assert_eq!(end("the second", second).await, Ok(1));
    assert_eq!(third.waiting().await.unwrap(), 0);
    nothing_is_left(&conn, &path).await;
}

async fn one_barrier_object_serves_concurrent_waits(b: Backend) {
    let one = barrier(&b.conn().await, &b.at("phase"), 4);
    for _ in 0..3 {
        let waits = join_all((0..4).map(|_| one.wait()));
        let mut indexes =
            soon("all", waits).await.into_iter().map(Result::unwrap).collect::<Vec<_>>();
        indexes.sort_unstable();
        assert_eq!(indexes, [0, 1, 2, 3]);
    }
}

async fn a_surplus_party_waits_for_the_next_generation(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("phase");
    let mut tasks: Vec<Waiting> = Vec::new();
    for _ in 0..10 {
        let party = barrier(&b.conn().await, &path, 9);
        tasks.push(spawned(async move { party.wait().await }));
    }
    let mut rest = tasks;
    for _ in 0..9 {
        let (end, _, others) = soon("nine", futures::future::select_all(rest)).await;
        end.unwrap().unwrap();
        rest = others;
    }
    until_children(&conn, &path, |names| names.len() == 1).await;
    settled(&conn, &path).await;
    assert!(!rest[0].is_finished(), "the tenth party passed");
    let eight = barrier(&conn, &path, 9);
    for end in soon("the next nine", join_all((0..8).map(|_| eight.wait()))).await {
        end.unwrap();
    }
    assert_eq!(end("the tenth", rest.remove(0)).await, Ok(8));
}

async fn a_timeout_breaks_the_barrier_until_a_reset(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("phase");
    let theirs = arrived(&barrier(&b.conn().await, &path, 3), &conn, &path, 1).await;
    let ours = barrier(&conn, &path, 3);
    let version = async || {
        conn.sync(&path).await.unwrap();
        conn.get(&path).await.unwrap().stat.version
    };
    let before = version().await;
    // On a busy machine, the limit can pass before the party has written its arrival.
    let arrives = async {
        loop {
            let err = ours.wait().within(Duration::from_secs(2)).await.unwrap_err();
            if version().await != before {
                break err;
            }
            assert!(matches!(err.kind(), ErrorKind::Timeout | ErrorKind::NotSent), "{err}");
        }
    };
    let err = soon("the arrival", arrives).await;
    assert_eq!((err.kind(), err.op()), (ErrorKind::Timeout, "wait"));
    let why = broken(theirs).await;
    assert!(why.contains("gave up") && why.contains(&std::process::id().to_string()), "{why}");
    nothing_is_left(&conn, &path).await;
    assert!(ours.is_broken().await.unwrap());
    assert_eq!(ours.waiting().await.unwrap(), 0);
    // The barrier stays broken for the same reason.
    let err = ours.wait().await.unwrap_err();
    assert_eq!((err.kind(), err.detail().unwrap()), (ErrorKind::Broken, why.as_str()));
    ours.reset().await.unwrap();
    assert!(!ours.is_broken().await.unwrap());
    let waits = join_all((0..3).map(|_| ours.wait()));
    assert!(soon("the next", waits).await.into_iter().all(|one| one.is_ok()));
    // A cancelled wait breaks the barrier, too.
    let first = arrived(&ours, &conn, &path, 1).await;
    let err = ours.wait().until(settled(&conn, &path)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Cancelled);
    assert!(broken(first).await.contains("gave up"));
    // So does a dropped one.
    ours.reset().await.unwrap();
    let first = arrived(&ours, &conn, &path, 1).await;
    arrived(&ours, &conn, &path, 2).await.abort();
    assert!(broken(first).await.contains("gave up"));
    nothing_is_left(&conn, &path).await;
}

async fn a_reset_breaks_only_current_waiters(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("phase");
    let ours = barrier(&conn, &path, 2);
    // Without a node, a reset does nothing.
    ours.reset().await.unwrap();
    assert!(conn.exists(&path).await.unwrap().is_none());
    let waits = join_all((0..2).map(|_| ours.wait()));
    assert!(soon("the first generation", waits).await.into_iter().all(|one| one.is_ok()));
    ours.reset().await.unwrap();
    let theirs = arrived(&barrier(&b.conn().await, &path, 2), &conn, &path, 1).await;
    ours.reset().await.unwrap();
    // The next parties belong to the next generation.
    let next = join_all((0..2).map(|_| ours.wait()));
    assert!(soon("the next generation", next).await.into_iter().all(|one| one.is_ok()));
    assert!(broken(theirs).await.contains("reset"));
    assert!(!ours.is_broken().await.unwrap());
}

/// Each of three waiting parties expires in turn. The others get an error.
async fn an_expired_party_breaks_the_barrier(b: Backend) {
    let path = b.at("phase");
    let conn = b.conn().await;
    for expired in 0..3 {
        let mut parties = Vec::new();
        for count in 1..=3 {
            let own = b.conn().await;
            let waiting = arrived(&barrier(&own, &path, 4), &conn, &path, count).await;
            parties.push((own, waiting));
        }
        let (own, waiting) = parties.remove(expired);
        own.close().await.unwrap();
        for (_, waiting) in parties {
            let why = broken(waiting).await;
            assert!(why.contains("gone"), "{expired}: {why}");
        }
        assert!(soon("the expired party", waiting).await.unwrap().is_err());
        let ours = barrier(&conn, &path, 4);
        assert!(ours.is_broken().await.unwrap());
        ours.reset().await.unwrap();
        nothing_is_left(&conn, &path).await;
    }
}

/// In menagerie, parties waited forever for one that had arrived and expired before them.
async fn a_party_that_expired_before_others_came_breaks_the_barrier(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("phase");
    // The next party is the last one, or not.
    for parties in [3, 2] {
        let expired = b.conn().await;
        let waiting = arrived(&barrier(&expired, &path, parties), &conn, &path, 1).await;
        expired.close().await.unwrap();
        assert!(soon("the expired party", waiting).await.unwrap().is_err());
        nothing_is_left(&conn, &path).await;
        let ours = barrier(&conn, &path, parties);
        let err = soon("the next one", ours.wait()).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Broken, "{err}");
        assert!(err.detail().unwrap().contains("gone"), "{err}");
        ours.reset().await.unwrap();
    }
}

async fn an_expired_party_counts_if_failures_are_tolerated(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("phase");
    let tolerant = |conn: &Arc<dyn Conn>| barrier(conn, &path, 3).with_tolerated_failures();
    let expired = b.conn().await;
    let waiting = arrived(&tolerant(&expired), &conn, &path, 1).await;
    let theirs = arrived(&tolerant(&b.conn().await), &conn, &path, 2).await;
    expired.close().await.unwrap();
    assert!(soon("the expired party", waiting).await.unwrap().is_err());
    settled(&conn, &path).await;
    assert!(!theirs.is_finished());
    assert_eq!(soon("the last", tolerant(&conn).wait()).await.unwrap(), 0);
    assert_eq!(end("the second", theirs).await, Ok(1));
    nothing_is_left(&conn, &path).await;
    // An arrival counts in one generation only.
    let first = arrived(&tolerant(&conn), &conn, &path, 1).await;
    let second = arrived(&tolerant(&conn), &conn, &path, 2).await;
    settled(&conn, &path).await;
    assert!(!first.is_finished() && !second.is_finished());
    tolerant(&conn).wait().await.unwrap();
    assert_eq!((end("one", first).await, end("two", second).await), (Ok(2), Ok(1)));
}

async fn a_deleted_node_breaks_the_barrier(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("phase");
    let theirs = arrived(&barrier(&b.conn().await, &path, 3), &conn, &path, 1).await;
    let before = conn.children(&path).await.unwrap().names;
    let second = arrived(&barrier(&b.conn().await, &path, 3), &conn, &path, 2).await;
    conn.delete(format!("{path}/{}", before[0]), Version::Any).await.unwrap();
    assert!(broken(second).await.contains("deleted"));
    assert!(broken(theirs).await.contains("deleted"));
    let ours = barrier(&conn, &path, 3);
    ours.reset().await.unwrap();
    // The whole barrier is deleted.
    let theirs = arrived(&barrier(&b.conn().await, &path, 3), &conn, &path, 1).await;
    tree::remove_all(&conn, &path).await.unwrap();
    assert_eq!(end("the waiter", theirs).await, Err(ErrorKind::Revoked));
    // Foreign children are ignored.
    tree::create_all(&conn, format!("{path}/party-x"), "", Mode::Persistent).await.unwrap();
    let waits = join_all((0..3).map(|_| ours.wait()));
    assert!(soon("the next", waits).await.into_iter().all(|one| one.is_ok()));
    conn.set(&path, "something else", Version::Any).await.unwrap();
    assert_eq!(ours.wait().await.unwrap_err().kind(), ErrorKind::BadData);
    assert_eq!(conn.get(&path).await.unwrap().data, "something else");
}

async fn a_different_number_of_parties_is_an_error(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("phase");
    let three = arrived(&barrier(&b.conn().await, &path, 3), &conn, &path, 1).await;
    for other in [barrier(&conn, &path, 2), barrier(&conn, &path, 3).with_tolerated_failures()] {
        let err = soon("the disagreement", other.wait()).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Disagreement, "{err}");
    }
    assert!(!three.is_finished());
    let ours = barrier(&conn, &path, 3);
    let waits = join_all((0..2).map(|_| ours.wait()));
    assert!(soon("the others", waits).await.into_iter().all(|one| one.is_ok()));
    assert_eq!(end("the first", three).await, Ok(2));
    // No party waits with the number three any more.
    assert_eq!(barrier(&conn, &path, 1).wait().await.unwrap(), 0);
    let none = barrier(&conn, &path, 0).wait().await.unwrap_err();
    assert_eq!(none.kind(), ErrorKind::BadArguments);
}

/// Each party waits in all generations with one object. None passes before all have arrived.
async fn generations(b: &Backend, path: &str, parties: usize, generations: usize) {
    let calls = Arc::new(AtomicUsize::new(0));
    let indexes = Arc::new(AtomicUsize::new(0));
    let mut tasks = Vec::new();
    for _ in 0..parties {
        let party = barrier(&b.conn().await, path, parties);
        let calls = calls.clone();
        let indexes = indexes.clone();
        tasks.push(tokio::spawn(async move {
            for generation in 0..generations {
                calls.fetch_add(1, Ordering::SeqCst);
                let index = party.wait().await.unwrap();
                let came = calls.load(Ordering::SeqCst);
                assert!(
                    came >= parties * (generation + 1),
                    "{generation} opened after {came} calls"
                );
                assert!(
                    came <= parties * (generation + 2),
                    "{generation} opened only after {came}"
                );
                indexes.fetch_add(index, Ordering::SeqCst);
            }
        }));
    }
    for task in tasks {
        tokio::time::timeout(MINUTE, task).await.unwrap().unwrap();
    }
    let sum = parties * (parties - 1) / 2 * generations;
    assert_eq!(indexes.load(Ordering::SeqCst), sum, "an index was returned twice");
}

async fn generations_open_only_with_all_parties(b: Backend) {
    let path = b.at("phase");
    generations(&b, &path, 5, 40).await;
    nothing_is_left(&b.conn().await, &path).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_thousand_generations_in_a_row() {
    let b = Backend::memory();
    generations(&b, &b.at("phase"), 3, 1000).await;
}

#[tokio::test]
async fn a_lost_reply_counts_a_party_once() {
    for part in [Part::Reply, Part::Request] {
        for (op, last) in [(OpKind::Multi, false), (OpKind::Multi, true), (OpKind::Read, false)] {
            let ensemble = MemoryEnsemble::new();
            let conn = connect(&ensemble, MINUTE);
            let other = connect(&ensemble, MINUTE);
            let ours = CyclicBarrier::new(conn.clone(), "/phase", 2);
            let theirs = CyclicBarrier::new(other.clone(), "/phase", 2);
            let case = format!("{op:?}, {part:?} lost, last {last}");
            for _ in 0..2 {
                let before = match last {
                    true => Some(arrived(&theirs, &*other, "/phase", 1).await),
                    false => None,
                };
                lose(&conn, part, op);
                let party = ours.clone();
                let waiting = spawned(async move { party.wait().await });
                let (index, other) = match before {
                    Some(before) => (0, end(&case, before).await),
                    None => {
                        until_children(&*other, "/phase", |names| names.len() == 1).await;
                        (1, soon(&case, theirs.wait()).await.map_err(|err| err.kind()))
                    }
                };
                assert_eq!(end(&case, waiting).await, Ok(index), "{case}");
                assert_eq!(other, Ok(1 - index), "{case}");
            }
            let counts = conn.fault_counts();
            assert_eq!(counts.swallowed + counts.dropped, 2, "{case}");
            assert!(other.children("/phase").await.unwrap().names.is_empty(), "{case}");
        }
    }
}

/// The node and its parents are missing, and a message is lost while they are created.
#[tokio::test]
async fn missing_parents_are_created_despite_lost_messages() {
    let mut faults = 0;
    for part in [Part::Reply, Part::Request] {
        for op in [OpKind::Create, OpKind::Multi, OpKind::Read] {
            for n in 0..3 {
                let conn = connect(&MemoryEnsemble::new(), MINUTE);
                for _ in 0..=n {
                    lose(&conn, part, op);
                }
                let case = format!("{op:?}, {part:?} lost, {n}");
                let alone = CyclicBarrier::new(conn.clone(), "/a/b/phase", 1);
                assert_eq!(soon(&case, alone.wait()).await.unwrap(), 0, "{case}");
                faults += conn.fault_counts().swallowed + conn.fault_counts().dropped;
            }
        }
    }
    assert!(faults >= 12, "{faults}");
}

/// If the outcome of an arrival is unknown, the state of the barrier shows it.
#[tokio::test]
async fn an_arrival_of_unknown_outcome_counts_once() {
    for (applied, last) in [(true, true), (true, false), (false, true), (false, false)] {
        let ensemble = MemoryEnsemble::new();
        let inner = connect(&ensemble, MINUTE);
        let other = connect(&ensemble, MINUTE);
        let (conn, left) = forget_outcomes(inner, 1, applied);
        let ours = CyclicBarrier::new(conn, "/phase", 2);
        let theirs = CyclicBarrier::new(other.clone(), "/phase", 2);
        // For an existing barrier, the first multi is the arrival.
        other.create("/phase", "", Mode::Persistent).await.unwrap();
        let (ours, theirs) = if last {
            let first = arrived(&theirs, &*other, "/phase", 1).await;
            (soon("the last", ours.wait()).await, end("the first", first).await)
        } else {
            let first = arrived(&ours, &*other, "/phase", 1).await;
            let theirs = soon("the last", theirs.wait()).await.map_err(|err| err.kind());
            (soon("the first", first).await.unwrap(), theirs)
        };
        let index = usize::from(!last);
        assert_eq!(
            (ours.unwrap(), theirs),
            (index, Ok(1 - index)),
            "applied {applied}, last {last}"
        );
        assert_eq!(left.load(Ordering::SeqCst), 0);
        assert!(other.children("/phase").await.unwrap().names.is_empty());
    }
}

/// The reply to the arrival is lost, and the generation is over at the reconnect.
#[tokio::test]
async fn a_lost_reply_does_not_hide_the_opening() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let party = |conn: &Arc<zkcells::MemoryConn>| CyclicBarrier::new(conn.clone(), "/phase", 2);
    conn.create("/phase", "", Mode::Persistent).await.unwrap();
    conn.refuse();
    conn.swallow_reply(OpKind::Multi);
    let ours = party(&conn);
    let waiting = spawned(async move { ours.wait().await });
    until_children(&*other, "/phase", |names| names.len() == 1).await;
    assert_eq!(party(&other).wait().await.unwrap(), 0);
    conn.accept();
    assert_eq!(end("the opening", waiting).await, Ok(1));
    assert_eq!(conn.fault_counts().swallowed, 1);
}

/// A wait is dropped after each number of polls. The other party passes or gets an error.
#[tokio::test(start_paused = true)]
async fn a_wait_dropped_at_any_await_blocks_no_other_party() {
    for tolerant in [false, true] {
        let mut opened = 0;
        let mut failed = 0;
        let mut most = 0;
        for polls in 0..20 {
            let ensemble = MemoryEnsemble::new();
            let conn = connect(&ensemble, 100 * MINUTE);
            let other = connect(&ensemble, 100 * MINUTE);
            let party = |conn: &Arc<zkcells::MemoryConn>| {
                let barrier = CyclicBarrier::new(conn.clone(), "/phase", 2);
                if tolerant { barrier.with_tolerated_failures() } else { barrier }
            };
            let theirs = party(&other);
            // The other party arrives before, or while this one waits.
            let early = polls % 2 == 0;
            let mut waiting = None;
            if early {
                waiting = Some(arrived(&theirs, &*other, "/phase", 1).await);
            }
            let ours = party(&conn);
            let ended = drop_after(polls, ours.wait(), &conn, &ensemble).await.is_some();
            most = most.max(polls);
            // The other party waits for one more, or has got an error.
            let end = match waiting {
                Some(waiting) if ended => Some(soon("the opening", waiting).await.unwrap()),
                waiting => {
                    let is_gone = || async {
                        let found = other.children("/phase").await;
                        !found.is_ok_and(|found| found.names.len() > usize::from(early))
                    };
                    until(&format!("the end of the node after {polls} polls"), is_gone).await;
                    let next =
                        soon("one more", party(&other).wait().within(Duration::from_millis(100)))
                            .await;
                    match waiting {
                        Some(waiting) => Some(soon("the other", waiting).await.unwrap()),
                        None => Some(next),
                    }
                }
            };
            match end {
                Some(Ok(_)) => opened += 1,
                Some(Err(err)) => {
                    let kinds = [ErrorKind::Broken, ErrorKind::Timeout];
                    assert!(kinds.contains(&err.kind()), "{polls} polls: {err}");
                    failed += 1;
                }
                None => {}
            }
            let left = other.children("/phase").await.unwrap().names;
            assert!(left.is_empty(), "after {polls} polls: {left:?}");
        }
        println!("{opened} opened, {failed} failed");
        assert!(opened > 0 && failed > 0 && most > 5);
    }
}

#[tokio::test]
async fn a_tolerant_party_counts_after_its_session() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let strict = |conn: &Arc<zkcells::MemoryConn>| CyclicBarrier::new(conn.clone(), "/phase", 2);
    let first = arrived(&strict(&conn), &*other, "/phase", 1).await;
    conn.expire();
    assert_eq!(end("the strict one", first).await, Err(ErrorKind::SessionExpired));
    assert_eq!(strict(&other).wait().await.unwrap_err().kind(), ErrorKind::Broken);
    strict(&other).reset().await.unwrap();
    let tolerant = |conn| strict(conn).with_tolerated_failures();
    let first = arrived(&tolerant(&conn), &*other, "/phase", 1).await;
    conn.expire();
    settled(&*other, "/").await;
    assert_eq!(tolerant(&other).wait().await.unwrap(), 0);
    assert_eq!(end("the tolerant one", first).await, Ok(1));
}

#[tokio::test]
async fn a_lost_event_costs_at_most_a_session_timeout() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, Duration::from_millis(300));
    let other = connect(&ensemble, MINUTE);
    let party = |conn: &Arc<zkcells::MemoryConn>| CyclicBarrier::new(conn.clone(), "/phase", 2);
    let first = arrived(&party(&conn), &*other, "/phase", 1).await;
    settled(&*other, "/").await;
    conn.late_event(100 * MINUTE);
    conn.late_event(100 * MINUTE);
    assert_eq!(party(&other).wait().await.unwrap(), 0);
    assert!(conn.fault_counts().late > 0);
    assert_eq!(end("the next read", first).await, Ok(1));
}

#[tokio::test]
async fn a_tolerant_party_stops_its_cleanup_if_it_is_bound_to_an_ended_session() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let session = conn.session("/").await.unwrap();
    let bound = Arc::new(zkcells::ScopedConn::new(conn.clone()).with_session(&session));
    let barrier = CyclicBarrier::new(bound.clone(), "/phase", 2).with_tolerated_failures();
    let party = arrived(&barrier, &*other, "/phase", 1).await;
    drop(barrier);
    conn.expire();
    assert_eq!(end("the party", party).await, Err(ErrorKind::SessionExpired));
    until("the end of the cleanup", async || Arc::strong_count(&bound) == 1).await;
}
