//! The double barrier: parties and rounds.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use zkcells::recipes::{DoubleBarrier, Inside};
use zkcells::{Conn, ConnExt as _, Error, ErrorKind, Loss, Mode, Version, tree};

use crate::recipes::barriers::{end, settled, spawned};
use crate::support::backends::{Backend, until_children};
use crate::support::soon;

on_each_backend![
    all_parties_enter_and_leave_together,
    a_single_party_leaves_no_nodes,
    a_cancelled_enter_has_not_entered,
    an_expired_party_does_not_block_the_exit,
    a_different_number_of_parties_is_an_error,
    an_id_belongs_to_one_party,
    a_surplus_party_gets_an_error,
    a_stale_ready_node_opens_nothing,
    a_new_party_waits_for_the_end_of_the_round,
    waiters_count_again_if_the_last_party_expired,
    a_party_whose_node_is_deleted_gets_an_error,
    the_nodes_of_an_expired_first_party_are_removed,
    one_barrier_object_serves_many_rounds,
    a_ready_node_of_another_library_counts_if_the_numbers_match,
    an_exit_can_be_limited,
];

fn party(conn: &Arc<dyn Conn>, path: &str, id: &str, parties: usize) -> DoubleBarrier {
    DoubleBarrier::new(conn.clone(), path, id, parties)
}

type Entering = tokio::task::JoinHandle<Result<Inside, Error>>;

/// Starts parties with these ids, each with a session of its own.
async fn entering(b: &Backend, path: &str, ids: &[&str], parties: usize) -> Vec<Entering> {
    let mut all = Vec::new();
    for id in ids {
        let party = party(&b.conn().await, path, id, parties);
        all.push(spawned(async move { party.enter().await }));
    }
    all
}

async fn inside(entering: Vec<Entering>) -> Vec<Inside> {
    let all = soon("all parties", join_all(entering)).await;
    all.into_iter().map(|one| one.unwrap().unwrap()).collect()
}

async fn all_exit(inside: Vec<Inside>) {
    let out = soon("the exit of all", join_all(inside.into_iter().map(Inside::exit))).await;
    out.into_iter().for_each(|one| one.unwrap());
}

async fn all_parties_enter_and_leave_together(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("a/step");
    let early = entering(&b, &path, &["a", "b", "c", "d"], 5).await;
    until_children(&conn, &path, |names| names.len() == 4).await;
    settled(&conn, &path).await;
    assert!(early.iter().all(|one| !one.is_finished()));
    let mut late = entering(&b, &path, &["e"], 5).await;
    late.extend(early);
    let mut inside = inside(late).await;
    assert!(inside.iter().all(|one| one.token() == inside[0].token() && one.is_valid()));
    let last = inside.pop().unwrap();
    let leaving: Vec<_> = inside.into_iter().map(|one| spawned(one.exit())).collect();
    // All but the first party by name and the one that has not left yet have deleted their nodes.
    until_children(&conn, &path, |names| names.len() <= 3).await;
    settled(&conn, &path).await;
    assert!(leaving.iter().all(|one| !one.is_finished()));
    soon("the last one", last.exit()).await.unwrap();
    for one in leaving {
        assert_eq!(end("the others", one).await, Ok(()));
    }
    assert!(conn.exists(&path).await.unwrap().is_none(), "the directory is left");
}

async fn a_single_party_leaves_no_nodes(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    let inside = party(&conn, &path, "only", 1).enter().await.unwrap();
    assert_eq!(conn.children(&path).await.unwrap().names, ["only", "ready"]);
    inside.exit().await.unwrap();
    assert!(conn.exists(&path).await.unwrap().is_none());
}

async fn a_cancelled_enter_has_not_entered(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    let one = party(&conn, &path, "a", 3);
    let two = party(&conn, &path, "b", 3);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let one = spawned(async move { one.enter().until(async { drop(stopped.await) }).await });
    // On a busy machine, the limit can pass before the party has counted the others.
    let counts = async {
        loop {
            let err = two.enter().within(Duration::from_secs(2)).await.unwrap_err();
            if err.to_string().contains(" of 3 parties had arrived") {
                break err;
            }
            assert!(matches!(err.kind(), ErrorKind::Timeout | ErrorKind::NotSent), "{err}");
            until_children(&conn, &path, |names| names.iter().all(|name| name != "b")).await;
        }
    };
    assert_eq!(soon("an error that counts the parties", counts).await.kind(), ErrorKind::Timeout);
    stop.send(()).unwrap();
    assert_eq!(end("the cancelled one", one).await.unwrap_err(), ErrorKind::Cancelled);
    until_children(&conn, &path, <[String]>::is_empty).await;
    let third = spawned({
        let third = party(&conn, &path, "c", 3);
        async move { third.enter().await }
    });
    until_children(&conn, &path, |names| names == ["c"]).await;
    // Both can enter again with the same ids.
    let mut all = entering(&b, &path, &["a", "b"], 3).await;
    all.push(third);
    all_exit(inside(all).await).await;
}

async fn an_expired_party_does_not_block_the_exit(b: Backend) {
    let path = b.at("step");
    let expired = b.conn().await;
    let zero = spawned({
        let zero = party(&expired, &path, "0", 3);
        async move { zero.enter().await }
    });
    let mut all = entering(&b, &path, &["1", "2"], 3).await;
    all.insert(0, zero);
    let mut inside = inside(all).await;
    let zero = inside.remove(0);
    expired.close().await.unwrap();
    all_exit(inside).await;
    assert_eq!(zero.exit().await.unwrap_err().kind(), ErrorKind::SessionExpired);
}

async fn a_different_number_of_parties_is_an_error(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    let three = entering(&b, &path, &["a"], 3).await;
    until_children(&conn, &path, |names| names.len() == 1).await;
    for parties in [1, 2, 4] {
        let other = party(&conn, &path, "z", parties);
        let start = std::time::Instant::now();
        let mut err = soon("the disagreement", other.enter()).await.unwrap_err();
        // A party waits one second for the deletion of its last node. A busy machine can need more.
        if err.kind() == ErrorKind::NodeExists && start.elapsed() >= Duration::from_secs(1) {
            until_children(&conn, &path, |names| names == ["a"]).await;
            err = soon("the disagreement", other.enter()).await.unwrap_err();
        }
        assert_eq!((err.kind(), err.op()), (ErrorKind::Disagreement, "enter"), "{err}");
    }
    assert!(!three[0].is_finished());
    three[0].abort();
    until_children(&conn, &path, <[String]>::is_empty).await;
    // No party waits with the number three any more.
    let two = entering(&b, &path, &["a", "b"], 2).await;
    all_exit(inside(two).await).await;
}

async fn an_id_belongs_to_one_party(b: Backend) {
    let conn = b.conn().await;
    let other = b.conn().await;
    let path = b.at("step");
    let first = spawned({
        let first = party(&conn, &path, "a", 2);
        async move { first.enter().await }
    });
    until_children(&conn, &path, |names| names.len() == 1).await;
    // A party of the same session, and one of another session.
    for conn in [&conn, &other] {
        let err = soon("the refusal", party(conn, &path, "a", 2).enter()).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::NodeExists, "{err}");
        assert!(err.to_string().contains(&std::process::id().to_string()), "{err}");
    }
    assert_eq!(conn.children(&path).await.unwrap().names, ["a"]);
    assert!(!first.is_finished());
}

async fn a_surplus_party_gets_an_error(b: Backend) {
    let path = b.at("step");
    for _ in 0..5 {
        let all = entering(&b, &path, &["a", "b", "c"], 2).await;
        let ends = soon("the ends", async {
            // The third party waits only if it arrived when the others were already inside.
            let mut inside = Vec::new();
            let mut failed = 0;
            let mut rest = all;
            while !rest.is_empty() {
                let (end, _, others) = futures::future::select_all(rest).await;
                rest = others;
                match end.unwrap() {
                    Ok(one) => inside.push(one),
                    Err(err) => {
                        assert_eq!(err.kind(), ErrorKind::Disagreement, "{err}");
                        failed += 1;
                    }
                }
                if inside.len() == 2 && !rest.is_empty() {
                    rest.drain(..).for_each(|one| one.abort());
                }
            }
            (inside, failed)
        });
        let (inside, failed) = ends.await;
        assert!(inside.len() == 2 && failed <= 1, "{} inside, {failed} failed", inside.len());
        all_exit(inside).await;
    }
}

async fn a_stale_ready_node_opens_nothing(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    let mut crashed = Vec::new();
    let mut tasks = Vec::new();
    for id in ["a", "b"] {
        let conn = b.conn().await;
        let party = party(&conn, &path, id, 2);
        crashed.push(conn);
        tasks.push(spawned(async move { party.enter().await }));
    }
    let lost = inside(tasks).await;
    for conn in crashed {
        conn.close().await.unwrap();
    }
    until_children(&conn, &path, |names| names == ["ready"]).await;
    let lone = entering(&b, &path, &["a"], 2).await;
    until_children(&conn, &path, |names| names == ["a"]).await;
    settled(&conn, &path).await;
    assert!(!lone[0].is_finished(), "a stale `ready` opened the barrier");
    let mut both = entering(&b, &path, &["b"], 2).await;
    both.extend(lone);
    let inside = inside(both).await;
    assert!(lost[0].token().zxid() < inside[0].token().zxid());
    all_exit(inside).await;
}

async fn a_new_party_waits_for_the_end_of_the_round(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    let mut round = inside(entering(&b, &path, &["a", "b"], 2).await).await;
    let leaving = spawned(round.remove(0).exit());
    let newcomers = entering(&b, &path, &["0", "c"], 2).await;
    settled(&conn, &path).await;
    assert!(newcomers.iter().all(|one| !one.is_finished()) && !leaving.is_finished());
    all_exit(round).await;
    assert_eq!(end("the first", leaving).await, Ok(()));
    // The new parties form the next round.
    all_exit(inside(newcomers).await).await;
    assert!(conn.exists(&path).await.unwrap().is_none());
}

/// All three nodes existed, but the last party expired before it created `ready`.
async fn waiters_count_again_if_the_last_party_expired(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    let waiting = entering(&b, &path, &["a"], 3).await;
    until_children(&conn, &path, |names| names.len() == 1).await;
    for id in ["b", "c"] {
        conn.create(format!("{path}/{id}"), "", Mode::Ephemeral).await.unwrap();
    }
    let inside = inside(waiting).await;
    conn.close().await.unwrap();
    all_exit(inside).await;
}

async fn a_party_whose_node_is_deleted_gets_an_error(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    let mut inside = inside(entering(&b, &path, &["a", "b"], 2).await).await;
    conn.delete(format!("{path}/a"), Version::Any).await.unwrap();
    assert_eq!(soon("the loss", inside[0].lost()).await, Loss::Deleted);
    let err = inside.remove(0).exit().await.unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::Revoked, "exit"));
    all_exit(inside).await;
}

async fn the_nodes_of_an_expired_first_party_are_removed(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    let expired = b.conn().await;
    let first = spawned({
        let first = party(&expired, &path, "a", 3);
        async move { first.enter().await }
    });
    let mut all = entering(&b, &path, &["b", "c"], 3).await;
    all.insert(0, first);
    let mut inside = inside(all).await;
    let first = inside.remove(0);
    let leaving: Vec<_> = inside.into_iter().map(|one| spawned(one.exit())).collect();
    until_children(&conn, &path, |names| names == ["a", "ready"]).await;
    expired.close().await.unwrap();
    for one in leaving {
        assert_eq!(end("the rest", one).await, Ok(()));
    }
    assert!(conn.exists(&path).await.unwrap().is_none(), "`ready` is left");
    drop(first);
}

async fn one_barrier_object_serves_many_rounds(b: Backend) {
    let path = b.at("step");
    let mut tasks = Vec::new();
    let inside = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    for id in ["a", "b", "c"] {
        let party = party(&b.conn().await, &path, id, 3);
        let inside = inside.clone();
        tasks.push(tokio::spawn(async move {
            use std::sync::atomic::Ordering::SeqCst;
            for round in 0..20 {
                inside.fetch_add(1, SeqCst);
                let guard = party.enter().await.unwrap();
                let came = inside.load(SeqCst);
                assert!(came >= 3 * (round + 1), "round {round} opened after {came} calls");
                guard.exit().await.unwrap();
            }
        }));
    }
    for task in tasks {
        soon("all rounds", task).await.unwrap();
    }
}

/// The `ready` nodes of Go, Curator and Kazoo have no data.
async fn a_ready_node_of_another_library_counts_if_the_numbers_match(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    tree::create_all(&conn, &path, "", Mode::Persistent).await.unwrap();
    conn.create(format!("{path}/go"), "", Mode::Ephemeral).await.unwrap();
    let waiting = entering(&b, &path, &["a"], 2).await;
    until_children(&conn, &path, |names| names.len() == 2 || names.len() == 3).await;
    // Either client may create it first.
    drop(conn.create(format!("{path}/ready"), "", Mode::Persistent).await);
    let mut inside = inside(waiting).await;
    let out = spawned(inside.remove(0).exit());
    // It is the first by name, so it waits for the other.
    settled(&conn, &path).await;
    assert!(!out.is_finished());
    conn.delete(format!("{path}/go"), Version::Any).await.unwrap();
    assert_eq!(end("the exit", out).await, Ok(()));
    // A `ready` node of a Go client for two parties does not open a barrier for three.
    let waiting = entering(&b, &path, &["a"], 3).await;
    until_children(&conn, &path, |names| names.len() == 1).await;
    conn.create(format!("{path}/go"), "", Mode::Ephemeral).await.unwrap();
    conn.create(format!("{path}/ready"), "", Mode::Persistent).await.unwrap();
    for one in waiting {
        assert_eq!(end("the disagreement", one).await.unwrap_err(), ErrorKind::Disagreement);
    }
}

/// Clients of Kazoo delete `ready` as soon as the first of them leaves.
#[tokio::test]
async fn a_ready_node_that_is_deleted_at_once_is_noticed() {
    // Only in memory is it known when the waiter has set its watch.
    let b = Backend::memory();
    let conn = b.conn().await;
    let path = b.at("step");
    let waiting = entering(&b, &path, &["b"], 2).await;
    until_children(&conn, &path, |names| names.len() == 1).await;
    settled(&conn, &path).await;
    // In one transaction, so that the waiter cannot create `ready` itself.
    let kazoo = zkcells::Multi::new().create(format!("{path}/a"), "", Mode::Ephemeral).create(
        format!("{path}/ready"),
        "",
        Mode::Persistent,
    );
    conn.multi(kazoo).await.unwrap();
    let gone = zkcells::Multi::new()
        .delete(format!("{path}/ready"), Version::Any)
        .delete(format!("{path}/a"), Version::Any);
    conn.multi(gone).await.unwrap();
    all_exit(inside(waiting).await).await;
}

async fn an_exit_can_be_limited(b: Backend) {
    let conn = b.conn().await;
    let path = b.at("step");
    let mut inside = inside(entering(&b, &path, &["a", "b", "c"], 3).await).await;
    let short = Duration::from_millis(50);
    let err = inside.pop().unwrap().exit().within(short).await.unwrap_err();
    assert_eq!((err.kind(), err.op()), (ErrorKind::Timeout, "exit"));
    let err = inside.remove(0).exit().until(tokio::time::sleep(short)).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::Cancelled);
    until_children(&conn, &path, |names| names == ["b", "ready"]).await;
    all_exit(inside).await;
    assert!(conn.exists(&path).await.unwrap().is_none());
}
