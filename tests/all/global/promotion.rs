//! Promotions lose no confirmed write, and clients follow them.

use std::sync::atomic::{AtomicI32, Ordering};

use zkcells::conn::plumbing::Op;
use zkcells::recipes::Lock;
use zkcells::{CreateOptions, EventKind, MultiOp, Stat, ZkPath};

use super::replication::hold_batches;
use super::*;

#[tokio::test]
async fn clients_follow_a_planned_promotion_in_new_sessions() {
    let client = Client::new(requiring(2)).await;
    let lock = Lock::new(client.conn.clone(), "/lock");
    let guard = lock.acquire().await.unwrap();
    let (_, watch) = client.conn.get_watch("/a").await.unwrap();
    let (first, _) = client.conn.create("/a/", "", Mode::PersistentSequential).await.unwrap();
    client.conn.delete(first, Version::Any).await.unwrap();

    assert_eq!(
        client.another(requiring(2)).conn.promote(failover_to(3)).await.unwrap().ensemble,
        3
    );
    soon("the loss", guard.lost()).await;
    assert_eq!(soon("the watch", watch).await.kind, EventKind::SessionEnded);
    let next = soon("the lock", lock.acquire()).await.unwrap();
    assert!(next.token() > guard.token());
    assert_eq!(
        client.conn.create("/a/", "", Mode::PersistentSequential).await.unwrap().0,
        "/a/0000000001"
    );
    client.assert_equal(2).await;
}

#[tokio::test]
async fn a_promotion_that_could_lose_a_write_is_refused() {
    let client = Client::new(requiring(1)).await;
    client.line(1).lose_connection();
    client.set("confirmed").await.unwrap();
    client.replace(0, MemoryConn::new());
    let operator = client.another(requiring(1));
    let refused = ErrorKind::WrongEnsemble;
    assert_fails(
        operator.conn.promote(Promotion::default()).await,
        refused,
        "the old primary is off",
    );
    assert_fails(operator.conn.promote(failover_to(2)).await, refused, "promote ensemble 3");
    operator.line(2).lose_connection();
    assert_fails(
        operator.conn.promote(failover()).await,
        refused,
        "2 complete ensembles must be reachable, not 1",
    );
    operator.line(2).accept();

    assert_eq!(operator.conn.promote(failover()).await.unwrap().ensemble, 3);
    operator.conn.init_with(removing()).await.unwrap();
    assert_eq!(operator.data(0).await, "confirmed");
    operator.assert_equal(2).await;
}

#[tokio::test]
async fn the_replica_with_the_newest_writes_of_other_tools_is_chosen() {
    let client = Client::new(requiring(1)).await;
    client.line(1).lose_connection();
    client.direct(0).set("/a", "foreign", Version::Any).await.unwrap();
    let operator = client.another(requiring(1).with_replicate(Replicate::Never));
    until("the lag", || async {
        let status = operator.conn.status().await;
        status[1].lag.unwrap().changes > status[2].lag.unwrap().changes
    })
    .await;
    operator.line(0).lose_connection();
    assert_eq!(operator.conn.promote(failover()).await.unwrap().ensemble, 3);
}

#[tokio::test]
async fn an_old_primary_gets_no_write_confirmed_and_waits_for_the_operator() {
    let old = Client::new(requiring(1)).await;
    let mut batches = hold_batches(&old, 1);
    let _held = hold_batches(&old, 2);
    let write = old.conn.set("/a", "late", Version::Any);
    let late = soon("the batch", batches.recv()).await.unwrap();
    let operator = old.another(requiring(1).with_replicate(Replicate::Never));
    operator.line(0).lose_connection();
    operator.conn.promote(failover_to(2)).await.unwrap();
    assert_fails(
        old.direct(1).call(late.with_timeout(Duration::MAX)).await,
        ErrorKind::BadVersion,
        "multi[0]",
    );
    assert_fails(write.await, ErrorKind::OutcomeUnknown, "the primary was replaced");
    old.conn.close().await.unwrap();

    let new = old.another(requiring(1));
    new.set("new").await.unwrap();
    assert_eq!(new.data(0).await, "late");
    assert_fails(new.conn.init().await, ErrorKind::WrongEnsemble, "ensemble 1 is an old primary");
    new.conn.init_with(Existing::Overwrite).await.unwrap();
    new.assert_equal(1).await;
}

#[tokio::test]
async fn a_version_of_the_old_primary_is_not_used_on_the_new_one() {
    let client = Client::new(requiring(1)).await;
    let operator = client.another(requiring(1));
    client.line(0).lose_connection();
    operator.line(0).lose_connection();
    let conditional = client.conn.set("/a", "1", Version::Exact(0));
    let plain = client.conn.create("/b", "", Mode::Persistent);
    operator.conn.promote(failover()).await.unwrap();
    assert_fails(conditional.await, ErrorKind::BadVersion, "read again");
    plain.await.unwrap();
}

#[tokio::test]
async fn a_promotion_that_stops_at_any_write_is_finished_by_the_next() {
    for writes in 0..9 {
        let client = Client::new(requiring(2)).await;
        let operator = client.another(requiring(2).with_replicate(Replicate::Never));
        let left = Arc::new(AtomicI32::new(writes));
        for line in &operator.lines {
            let left = left.clone();
            line.on(move |request| {
                let fails = request.op.is_write() && left.fetch_sub(1, Ordering::SeqCst) <= 0;
                fails.then(|| Pending::ready(Err(request.error(ErrorKind::NotSent))))
            });
        }
        let first = operator.conn.promote(failover_to(2)).await;
        assert!(first.is_ok() || writes < 8, "{first:?}");
        client.conn.promote(failover_to(2)).await.unwrap();
        client.set("1").await.unwrap();
        client.assert_equal(1).await;
    }
}

/// Returns an operator of a cell without a replicator, to whose primary another tool has written 100 nodes.
async fn after_unreplicated_writes(replicate: Replicate) -> Client {
    let client = Client::new(requiring(2)).await;
    client.conn.close().await.unwrap();
    let operator = client.another(requiring(2).with_replicate(replicate));
    let status = operator.conn.status().await;
    assert!(status.iter().all(|it| it.problem.is_none()), "{status:?}");
    let nodes = (0..100).map(|n| (format!("/a/{n}"), ""));
    tree::create_many(&client.direct(0), nodes, Mode::Persistent).await.unwrap();
    operator
}

#[tokio::test]
async fn status_counts_the_writes_of_other_tools_that_no_replicator_has_seen() {
    let operator = after_unreplicated_writes(Replicate::Never).await;
    for replica in &operator.conn.status().await[1..] {
        assert_eq!(replica.lag.unwrap().changes, 100);
        assert!(replica.problem.as_ref().unwrap().to_string().contains("Replicate::Preferred"));
    }
}

#[tokio::test]
async fn a_failover_without_a_replicator_needs_accept_loss() {
    let operator = after_unreplicated_writes(Replicate::Never).await;
    operator.replace(0, MemoryConn::new());
    assert_fails(
        operator.conn.promote(failover()).await,
        ErrorKind::WrongEnsemble,
        "accept the loss",
    );
    operator.conn.promote(lossy_failover()).await.unwrap();
}

#[tokio::test]
async fn a_planned_promotion_first_copies_the_writes_of_other_tools() {
    let operator = after_unreplicated_writes(Replicate::IfNeeded).await;
    assert_eq!(operator.conn.promote(failover_to(2)).await.unwrap().ensemble, 2);
    assert_eq!(operator.direct(1).children("/a").await.unwrap().names.len(), 100);
}

/// Creates `/p`, which the clients of these tests may not read. They get no event for it.
fn create_private(tool: &MemoryConn) -> Pending<(ZkPath, Stat)> {
    let acl = vec![Acl::digest(Perms::ALL, "ann", "secret")];
    tool.create("/p", "x", CreateOptions::default().with_acl(acl))
}

/// Runs `change` as another tool whenever `operator` is about to seal or unseal the first ensemble.
fn at_the_seal(operator: &Client, change: impl Fn(&MemoryConn) + Send + Sync + 'static) {
    let tool = operator.direct(0);
    let home = GlobalOptions::default().home;
    operator.lines[0].on(move |request| {
        let sets_identity = |op: &MultiOp| matches!(op, MultiOp::Set { path, .. } if *path == home);
        if matches!(&request.op, Op::Multi(ops) if ops.iter().any(sets_identity)) {
            change(&tool);
        }
        None
    });
}

#[tokio::test]
async fn a_planned_promotion_copies_an_acl_that_another_tool_has_set() {
    for is_late in [false, true] {
        let client = Client::new(requiring(2)).await;
        let operator = client.another(requiring(2).with_replicate(Replicate::Never));
        if is_late {
            at_the_seal(&operator, |tool| drop(tool.set_acl("/a", other_acl(), Version::Any)));
        } else {
            client.direct(0).set_acl("/a", other_acl(), Version::Any).await.unwrap();
        }
        assert_eq!(operator.conn.promote(failover_to(2)).await.unwrap().ensemble, 2);
        assert_eq!(client.direct(1).acl("/a").await.unwrap().0, other_acl());
    }
}

#[tokio::test]
async fn status_reports_an_acl_that_a_running_replicator_has_not_noticed() {
    let client = Client::new(requiring(2)).await;
    // The replicator may find the change first.
    until("the problem", || async {
        let is_open = client.direct(1).acl("/a").await.unwrap().0 == Acl::open();
        let acl = if is_open { other_acl() } else { Acl::open() };
        client.direct(0).set_acl("/a", acl, Version::Any).await.unwrap();
        let problem = client.conn.status().await.remove(1).problem;
        problem.is_some_and(|it| it.to_string().contains("repair the replicas"))
    })
    .await;
}

#[tokio::test]
async fn an_unreadable_node_is_reported_and_stops_a_promotion_before_the_seal() {
    for has_replicator in [true, false] {
        let client = Client::new(requiring(2)).await;
        if !has_replicator {
            client.conn.close().await.unwrap();
        }
        create_private(&client.direct(0)).await.unwrap();
        let operator = client.another(requiring(2));
        let home = GlobalOptions::default().home;
        let problem = operator.conn.status().await.remove(1).problem.unwrap();
        assert!(problem.to_string().contains("/p"), "{problem}");
        let identity = client.direct(0).exists(&home).await.unwrap().unwrap();
        assert_fails(operator.conn.promote(failover_to(2)).await, ErrorKind::WrongEnsemble, "/p");
        assert_eq!(client.direct(0).get(&home).await.unwrap().stat.version, identity.version);
        operator.set("1").await.unwrap();
    }
}

#[tokio::test]
async fn a_promotion_that_is_refused_after_the_seal_unseals_the_primary() {
    let client = Client::new(requiring(2)).await;
    let operator = client.another(requiring(2).with_replicate(Replicate::Never));
    at_the_seal(&operator, |tool| drop(create_private(tool)));
    assert_fails(operator.conn.promote(failover_to(2)).await, ErrorKind::WrongEnsemble, "/p");
    client.set("1").await.unwrap();
}

#[tokio::test]
async fn a_repeated_promotion_compares_the_trees_and_names_the_command_that_recovers() {
    let client = Client::new(requiring(2)).await;
    let interrupted = client.another(requiring(2).with_replicate(Replicate::Never));
    for line in &interrupted.lines[1..] {
        line.on(|request| {
            let is_seal = matches!(request.op, Op::Multi(_));
            is_seal.then(|| Pending::ready(Err(request.error(ErrorKind::NotSent))))
        });
    }
    assert_fails(
        interrupted.conn.promote(failover_to(2)).await,
        ErrorKind::NotSent,
        "was not sealed",
    );
    assert_fails(client.conn.init().await, ErrorKind::NotSent, "ensemble 1 is sealed");
    create_private(&client.direct(0)).await.unwrap();
    let advice = "`GlobalConn::promote` with ensemble 1";
    assert_fails(client.conn.promote(failover_to(2)).await, ErrorKind::WrongEnsemble, advice);
    assert_eq!(client.conn.promote(failover_to(1)).await.unwrap().ensemble, 1);
    client.set("1").await.unwrap();
}
