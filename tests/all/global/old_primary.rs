//! An old primary that returns grants nothing and serves no new session, however slow the other ensembles are.

use tokio::time::sleep;
use zkcells::MemoryEnsemble;
use zkcells::recipes::{Guard, Lock};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Promotes the second ensemble while the first is lost, and writes there. Returns a client of the new primary.
async fn replace_primary(old: &Client) -> Client {
    let operator = old.another(requiring(1));
    operator.line(0).lose_connection();
    operator.conn.promote(failover_to(2)).await.unwrap();
    operator.set("new").await.unwrap();
    operator
}

/// Returns a client that reaches no replica, and has not noticed that.
fn cut_off(client: Client) -> Client {
    (1..3).for_each(|index| client.line(index).lose_connection());
    client
}

async fn try_lock(client: &Client) -> Result<Option<Guard>, Error> {
    Lock::new(client.conn.clone(), "/lock").try_acquire().await
}

#[tokio::test(start_paused = true)]
async fn a_new_session_waits_for_a_distant_new_primary() {
    for round_trip in [0, 300, 1500] {
        let old = cut_off(Client::new(requiring(1)).await);
        let new = replace_primary(&old).await;
        new.conn.wait_for_grants().await.unwrap();
        let _held = try_lock(&new).await.unwrap().unwrap();
        let client = old.another(requiring(1));
        (1..3).for_each(|index| client.line(index).delay(Duration::from_millis(round_trip)));
        let patient = ScopedConn::new(client.conn.clone()).with_timeout(60 * SECOND);
        assert_eq!(patient.get("/a").await.unwrap().data, "new");
        assert!(try_lock(&client).await.unwrap().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_that_reaches_only_the_old_primary_reads_only_if_stale_reads_are_allowed() {
    let old = cut_off(Client::new(requiring(1)).await);
    let _new = replace_primary(&old).await;
    let strict = cut_off(old.another(requiring(1)));
    assert_fails(strict.conn.get("/a").await, ErrorKind::NotSent, "too few replicas");
    let mut options = requiring(1);
    options.allow_stale_reads = true;
    let lax = cut_off(old.another(options));
    assert_eq!(lax.conn.get("/a").await.unwrap().data, "0");
    assert_fails(lax.set("late").await, ErrorKind::NotSent, "too few replicas");
    assert_fails(try_lock(&lax).await, ErrorKind::NotSent, "too few replicas");
    assert_eq!(lax.data(0).await, "0");
}

#[tokio::test(start_paused = true)]
async fn an_old_session_gets_no_grant_even_as_the_next_waiter() {
    let old = Client::new(requiring(1)).await;
    let holder = try_lock(&old).await.unwrap().unwrap();
    let lock = Lock::new(old.conn.clone(), "/lock");
    let mut waiter = lock.acquire().within(60 * SECOND);
    assert!(futures::poll!(&mut waiter).is_pending());
    let old = cut_off(old);
    let _new = replace_primary(&old).await;
    holder.release().await;
    assert_fails(waiter.await, ErrorKind::Timeout, "too few replicas");
    assert_fails(try_lock(&old).await, ErrorKind::NotSent, "too few replicas");
}

#[tokio::test(start_paused = true)]
async fn a_session_that_survives_the_outage_of_the_primary_is_checked_again() {
    let old = cut_off(Client::new(requiring(1)).await);
    let session = old.conn.session("/").await.unwrap();
    old.line(0).lose_connection();
    let _new = replace_primary(&old).await;
    old.line(0).accept();
    assert_fails(old.conn.get("/a").await, ErrorKind::NotSent, "too few replicas");
    assert_eq!(old.line(0).session("/").await.unwrap().id(), session.id());
}

#[tokio::test(start_paused = true)]
async fn a_grant_that_a_frozen_primary_makes_after_a_promotion_is_refused() {
    let old = Client::new(requiring(1)).await;
    old.conn.create("/e", "", Mode::Ephemeral).await.unwrap();
    old.line(0).delay(8 * SECOND);
    let lease = tokio::spawn(old.conn.lease("/e"));
    // The replicas would still be witnesses now.
    sleep(SECOND).await;
    let old = cut_off(old);
    let _new = replace_primary(&old).await;
    assert_fails(lease.await.unwrap(), ErrorKind::NotSent, "too few replicas");
}

#[tokio::test(start_paused = true)]
async fn a_cell_that_requires_no_replica_needs_one_only_for_grants() {
    let first = Client::new(requiring(0)).await;
    let client = cut_off(first.another(requiring(0)));
    client.set("1").await.unwrap();
    assert_fails(try_lock(&client).await, ErrorKind::NotSent, "too few replicas");
    client.line(2).accept();
    assert!(try_lock(&client).await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn an_old_primary_cannot_promote_itself() {
    let old = cut_off(Client::new(requiring(2)).await);
    let plan = old.conn.plan_promotion(failover_to(1)).await.unwrap();
    assert_eq!(refusals(&plan), [RiskKind::TooFewEnsembles]);
}

#[tokio::test(start_paused = true)]
async fn status_shows_one_primary() {
    let old = cut_off(Client::new(requiring(1)).await);
    let _new = replace_primary(&old).await;
    let status = old.another(requiring(1)).conn.status().await;
    let roles: Vec<_> = status.iter().map(|it| it.role.unwrap().0).collect();
    assert_eq!(roles, [Role::FormerPrimary, Role::Primary, Role::Replica]);
}

#[tokio::test(start_paused = true)]
async fn an_old_primary_does_not_shed_its_replicas_unasked() {
    let old = cut_off(Client::new(requiring(1)).await);
    let _new = replace_primary(&old).await;
    let alone = GlobalConn::new([old.direct(0)], requiring(1));
    assert_fails(alone.init().await, ErrorKind::WrongEnsemble, "removed ensembles are off");
    alone.init_with(removing()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_old_primary_does_not_swap_its_replicas_unasked() {
    let old = cut_off(Client::new(requiring(1)).await);
    let _new = replace_primary(&old).await;
    let fresh = MemoryEnsemble::new();
    let swapped =
        GlobalConn::new([old.direct(0), fresh.connect(), MemoryConn::new()], requiring(1));
    for existing in [Existing::Refuse, Existing::Overwrite] {
        let refused = swapped.init_with(existing).await;
        assert_fails(refused, ErrorKind::WrongEnsemble, "removed ensembles are off");
    }
    assert_eq!(fresh.connect().exists("/zkcells").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn rival_primaries_do_not_shed_each_other_unasked() {
    let old = Client::new(requiring(2)).await;
    old.conn.close().await.unwrap();
    for own in [1, 2] {
        let operator = old.another(requiring(2));
        operator.line(0).lose_connection();
        operator.line(3 - own).lose_connection();
        let mut promotion = failover_to(own + 1);
        promotion.accept_loss = true;
        operator.conn.promote(promotion).await.unwrap();
        let alone = GlobalConn::new([old.direct(own)], requiring(0));
        assert_fails(alone.init().await, ErrorKind::WrongEnsemble, "removed ensembles are off");
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_uses_up_no_attempts_while_replicas_are_down() {
    let client = Client::new(requiring(1)).await;
    let queue = zkcells::recipes::Queue::new(client.conn.clone(), "/q");
    queue.put("job").await.unwrap();
    let client = cut_off(client);
    for _ in 0..3 {
        queue.take().within(15 * SECOND).await.unwrap_err();
    }
    client.line(1).accept();
    assert_eq!(queue.take().await.unwrap().attempt(), Some(1));
}
