//! Double barriers whose parties arrive or leave in the middle of an operation of another one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::join;
use zkcells::conn::plumbing::Op;
use zkcells::recipes::{DoubleBarrier, Inside};
use zkcells::{Acl, Conn, ConnExt as _, ErrorKind, MemoryEnsemble, Mode, Perms, Version};

use crate::recipes::barriers::{connect, creates, deletes, end, settled, spawned};
use crate::support::backends::until_children;
use crate::support::intercept::{Part, forget_outcomes, hold};
use crate::support::soon;

const MINUTE: Duration = Duration::from_secs(60);

type Entering = tokio::task::JoinHandle<zkcells::Result<Inside>>;

fn entering(conn: Arc<dyn Conn>, id: &str, parties: usize) -> Entering {
    let party = DoubleBarrier::new(conn, "/step", id, parties);
    spawned(async move { party.enter().await })
}

async fn all_exit<const N: usize>(inside: [Inside; N]) {
    let out = futures::future::join_all(inside.map(|one| one.exit()));
    soon("the exit", out).await.into_iter().for_each(|out| out.unwrap());
}

/// The first party waits for three. The second one waits for four and has not noticed the difference yet
/// when the third one arrives, which waits for four, too.
#[tokio::test]
async fn all_parties_with_a_wrong_number_get_an_error() {
    let ensemble = MemoryEnsemble::new();
    let conn = || connect(&ensemble, MINUTE);
    let other = conn();
    let first = entering(conn(), "b", 3);
    until_children(&*other, "/step", |names| names.len() == 1).await;
    let (slow, list) = hold(conn(), Part::Request, |request| matches!(request.op, Op::Children(_)));
    let second = entering(slow, "a", 4);
    list.reached("the read of the second").await;
    let third = entering(conn(), "c", 4);
    assert_eq!(end("the third", third).await.unwrap_err(), ErrorKind::Disagreement);
    list.release();
    assert_eq!(end("the second", second).await.unwrap_err(), ErrorKind::Disagreement);
    // The first party is right, so others can join it.
    let d = entering(conn(), "d", 3);
    let e = entering(conn(), "e", 3);
    let mut inside = Vec::new();
    for one in [first, d, e] {
        inside.push(end("the parties that agree", one).await.unwrap());
    }
    all_exit::<3>(inside.try_into().unwrap()).await;
}

/// During a round of others, a new party deletes its node again. The outcome is unknown, and the round
/// may be over when it is resolved.
#[tokio::test]
async fn a_withdrawal_of_unknown_outcome_waits_for_the_next_round() {
    for (applied, over) in [(true, false), (true, true), (false, false), (false, true)] {
        let case = format!("applied {applied}, round over {over}");
        let ensemble = MemoryEnsemble::new();
        let conn = || connect(&ensemble, MINUTE);
        let other = conn();
        let a = entering(conn(), "a", 2);
        let b = entering(conn(), "b", 2);
        let a = end("a", a).await.unwrap();
        let b = end("b", b).await.unwrap();
        let (forgetful, left) = forget_outcomes(conn(), 1, applied);
        let (late, reply) = hold(forgetful, Part::Reply, |request| deletes(request, "/step/c"));
        let c = entering(late, "c", 2);
        reply.reached(&case).await;
        assert_eq!(left.load(Ordering::SeqCst), 0);
        if over {
            all_exit([a, b]).await;
            reply.release();
        } else {
            reply.release();
            settled(&*other, "/").await;
            assert!(!c.is_finished(), "{case}: {:?}", c.await);
            all_exit([a, b]).await;
        }
        let d = entering(conn(), "d", 2);
        let c = soon(&case, c).await.unwrap().unwrap_or_else(|err| panic!("{case}: {err}"));
        all_exit([c, end("d", d).await.unwrap()]).await;
        assert!(other.exists("/step").await.unwrap().is_none(), "{case}");
    }
}

/// A `ready` node for two of three parties is created after the third one has read the list. When the third
/// one reads again, that round is over.
#[tokio::test]
async fn a_deleted_ready_node_of_other_parties_opens_nothing() {
    let ensemble = MemoryEnsemble::new();
    let other = connect(&ensemble, MINUTE);
    let makes_ready = |request: &zkcells::conn::plumbing::Request| creates(request, "/step/ready");
    let card = |id: &str| format!(r#"{{"hostname": "h", "pid": 1, "id": "{id}", "parties": 2}}"#);
    other.create("/step", "", Mode::Persistent).await.unwrap();
    other.create("/step/m", card("1"), Mode::Ephemeral).await.unwrap();
    let (slow, a_makes) = hold(connect(&ensemble, MINUTE), Part::Request, makes_ready);
    let a = entering(slow, "a", 2);
    a_makes.reached("the first `ready`").await;
    // One party gives up, and another one arrives and counts two.
    other.delete("/step/m", Version::Any).await.unwrap();
    let (late, c_knows) = hold(connect(&ensemble, MINUTE), Part::Reply, makes_ready);
    let (slow, c_makes) = hold(late, Part::Request, makes_ready);
    let c = entering(slow, "c", 2);
    c_makes.reached("the second `ready`").await;
    // The first one is back for a moment, with its old id.
    other.create("/step/m", card("2"), Mode::Ephemeral).await.unwrap();
    a_makes.release();
    let a = end("a", a).await.unwrap();
    other.delete("/step/m", Version::Any).await.unwrap();
    c_makes.release();
    c_knows.reached("the refusal").await;
    soon("the exit", a.exit()).await.unwrap();
    c_knows.release();
    settled(&*other, "/").await;
    assert!(!c.is_finished(), "alone inside: {:?}", c.await);
    let d = entering(other.clone(), "d", 2);
    let (c, d) = join!(end("c", c), end("d", d));
    all_exit([c.unwrap(), d.unwrap()]).await;
}

/// A client of another library deletes `ready` at once, which a client of this crate has created.
#[tokio::test]
async fn a_ready_node_that_another_library_deleted_opens_the_barrier() {
    let ensemble = MemoryEnsemble::new();
    let theirs = connect(&ensemble, MINUTE);
    theirs.create("/step", "", Mode::Persistent).await.unwrap();
    theirs.create("/step/a", "", Mode::Ephemeral).await.unwrap();
    let waits = connect(&ensemble, MINUTE);
    let b = entering(waits.clone(), "b", 3);
    until_children(&*theirs, "/step", |names| names.len() == 2).await;
    settled(&*theirs, "/step").await;
    // The waiter learns of `ready` after its deletion.
    waits.late_event(Duration::from_secs(1));
    let (late, made) =
        hold(connect(&ensemble, MINUTE), Part::Reply, |request| creates(request, "/step/ready"));
    let c = entering(late, "c", 3);
    made.reached("the creation of `ready`").await;
    theirs.delete("/step/ready", Version::Any).await.unwrap();
    made.release();
    ensemble.advance(Duration::from_secs(1));
    assert_eq!(waits.fault_counts().late, 1);
    let b = end("b", b).await.unwrap();
    let c = end("c", c).await.unwrap();
    theirs.delete("/step/a", Version::Any).await.unwrap();
    all_exit([b, c]).await;
}

/// The error comes at once, not at the end of the session.
#[tokio::test]
async fn an_exit_without_permission_is_an_error() {
    let ensemble = MemoryEnsemble::new();
    let conn = connect(&ensemble, MINUTE);
    let other = connect(&ensemble, MINUTE);
    let a = entering(other.clone(), "a", 2);
    let b = entering(conn.clone(), "b", 2);
    let a = end("a", a).await.unwrap();
    let b = end("b", b).await.unwrap();
    let all_but = |perms| vec![Acl { perms, ..Acl::open().remove(0) }];
    let perms = Perms::READ | Perms::WRITE | Perms::CREATE | Perms::ADMIN;
    conn.set_acl("/step", all_but(perms), Version::Any).await.unwrap();
    let err = soon("the refusal", b.exit()).await.unwrap_err();
    assert_eq!((err.kind(), err.op(), err.path()), (ErrorKind::NoAuth, "exit", "/step/b"));
    conn.set_acl("/step", Acl::open(), Version::Any).await.unwrap();
    // The node is deleted as soon as that is permitted.
    soon("the other", a.exit()).await.unwrap();
    until_children(&*conn, "/", |names| !names.iter().any(|name| name == "step")).await;
}

/// The last party is a client of another library. It deletes the nodes one after the other.
#[tokio::test]
async fn another_library_may_delete_ready_at_the_end() {
    let ensemble = MemoryEnsemble::new();
    let theirs = connect(&ensemble, MINUTE);
    theirs.create("/step", "", Mode::Persistent).await.unwrap();
    theirs.create("/step/a", "", Mode::Ephemeral).await.unwrap();
    let b = end("b", entering(connect(&ensemble, MINUTE), "b", 2)).await.unwrap();
    let out = spawned(b.exit());
    until_children(&*theirs, "/step", |names| names == ["a", "ready"]).await;
    theirs.delete("/step/a", Version::Any).await.unwrap();
    settled(&*theirs, "/step").await;
    theirs.delete("/step/ready", Version::Any).await.unwrap();
    theirs.delete("/step", Version::Any).await.unwrap();
    soon("the exit", out).await.unwrap().unwrap();
}

/// Another client writes to the directory before `ready` is created.
#[tokio::test]
async fn creating_ready_keeps_the_data_of_the_directory() {
    let ensemble = MemoryEnsemble::new();
    let other = connect(&ensemble, MINUTE);
    other.create("/step", "old", Mode::Persistent).await.unwrap();
    let is_ready = |request: &zkcells::conn::plumbing::Request| creates(request, "/step/ready");
    let (slow, making) = hold(connect(&ensemble, MINUTE), Part::Request, is_ready);
    let only = entering(slow, "a", 1);
    making.reached("`ready`").await;
    other.set("/step", "new", Version::Any).await.unwrap();
    making.release();
    let inside = end("the only one", only).await.unwrap();
    assert_eq!(other.get("/step").await.unwrap().data, "new");
    all_exit([inside]).await;
}
