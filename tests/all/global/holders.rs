//! Each recipe across each kind of promotion: there are never two holders.

use tokio::time::{Instant, sleep};
use zkcells::recipes::Lock;
use zkcells::{Loss, Moment};

use super::*;
use crate::support::recipes::{AnyGuard, Recipe, TheLock, TheMember, all};

const SECOND: Duration = Duration::from_secs(1);
const MAX_LEASE: Duration = Duration::from_secs(30);
const PATH: &str = "/recipe/one";

fn recipes() -> Vec<Arc<dyn Recipe>> {
    all().into_iter().chain([Arc::new(TheMember) as _]).collect()
}

/// A cell in which `holder` has the `guard` of a recipe.
struct Held {
    recipe: Arc<dyn Recipe>,
    operator: Client,
    holder: Client,
    guard: Box<dyn AnyGuard>,
}

impl Held {
    async fn new(recipe: Arc<dyn Recipe>) -> Held {
        println!("{}", recipe.name());
        let operator = Client::new(requiring(1)).await;
        recipe.prepare(operator.conn.clone(), PATH).await;
        let holder = operator.another(requiring(1));
        let guard = recipe.acquire(holder.conn.clone(), PATH).await.unwrap();
        operator.conn.settled().await.unwrap();
        Held { recipe, operator, holder, guard }
    }

    /// Cuts the holder off from the ensembles with these `indexes`.
    fn cut(&self, indexes: std::ops::Range<usize>) {
        indexes.for_each(|index| self.holder.line(index).lose_connection());
    }

    /// Lets a new client acquire, and checks that the old guard has ended by then. Returns how long that took.
    async fn next_grant(&self) -> Duration {
        let start = Instant::now();
        let next = self.operator.another(requiring(1));
        let acquired = self.recipe.acquire(next.conn.clone(), PATH);
        let guard = tokio::time::timeout(2 * MAX_LEASE, acquired).await.unwrap().unwrap();
        assert!(!self.guard.is_valid(), "two holders");
        assert!(guard.token() > self.guard.token());
        start.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn a_planned_promotion_waits_for_a_stalled_holder() {
    for recipe in recipes() {
        let held = Held::new(recipe).await;
        held.cut(0..3);
        held.operator.conn.promote(Promotion::default()).await.unwrap();
        held.next_grant().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failover_outlasts_a_holder_that_reaches_only_the_old_primary() {
    for recipe in recipes() {
        let held = Held::new(recipe).await;
        held.cut(1..3);
        held.operator.line(0).lose_connection();
        held.operator.conn.promote(failover()).await.unwrap();
        // The wait does not depend on the process that has promoted.
        held.operator.conn.close().await.unwrap();
        assert!(held.next_grant().await <= MAX_LEASE + 5 * SECOND);
    }
}

/// The primary and the third ensemble would be enough for a grant, so the holder must notice the primary's seal.
#[tokio::test(start_paused = true)]
async fn a_holder_cannot_renew_with_a_replica_that_the_promotion_has_missed() {
    let held = Held::new(Arc::new(TheLock)).await;
    held.operator.line(2).lose_connection();
    held.cut(1..2);
    // The holder gets no event, and so cannot end its session.
    held.holder.lines[0].on(|request| {
        matches!(request.op, zkcells::conn::plumbing::Op::Get(_))
            .then(|| Pending::new(std::future::pending()))
    });
    held.operator.conn.promote(failover_to(2)).await.unwrap();
    held.next_grant().await;
}

#[tokio::test(start_paused = true)]
async fn a_second_promotion_does_not_shorten_the_wait() {
    for back in [1, 3] {
        let held = Held::new(Arc::new(TheLock)).await;
        held.cut(0..3);
        for number in [2, back] {
            held.operator.conn.promote(failover_to(number)).await.unwrap();
        }
        held.next_grant().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_planned_promotion_grants_as_soon_as_the_holder_has_released() {
    for recipe in recipes() {
        let Held { recipe, operator, holder: _holder, guard } = Held::new(recipe).await;
        operator.conn.promote(Promotion::default()).await.unwrap();
        guard.lost().await;
        guard.release().await;
        let start = Instant::now();
        let _next = recipe.acquire(operator.conn.clone(), PATH).await.unwrap();
        assert!(start.elapsed() < 5 * SECOND, "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_may_finish_its_work_until_its_lease_would_have_expired() {
    for number in [1, 2] {
        let Held { operator, holder, guard, .. } = Held::new(Arc::new(TheLock)).await;
        let promised = guard.valid_until();
        operator.conn.promote(failover_to(number)).await.unwrap();
        assert_eq!(guard.lost().await, Loss::SessionEnded);
        let lock = Lock::new(operator.conn.clone(), PATH);
        let err = lock.acquire().within(promised.remaining() / 2).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Timeout);
        // As `zk lock` does before it exits.
        guard.release().await;
        holder.conn.close().await.unwrap();
        let _next = lock.acquire().within(SECOND).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_survives_a_short_loss_of_the_replicas_but_not_a_long_one() {
    let held = Held::new(Arc::new(TheLock)).await;
    held.cut(1..3);
    sleep(MAX_LEASE / 2).await;
    held.holder.line(2).accept();
    sleep(3 * MAX_LEASE).await;
    assert!(held.guard.is_valid());
    held.cut(2..3);
    let end = Moment::after(MAX_LEASE + SECOND);
    let loss = tokio::time::timeout(end.remaining(), held.guard.lost()).await;
    assert_eq!(loss, Ok(Loss::Unproven));
}

#[tokio::test(start_paused = true)]
async fn clients_use_the_stored_maximum_and_a_lower_one_counts_after_the_old_leases() {
    let held = Held::new(Arc::new(TheLock)).await;
    let mut options = requiring(1);
    options.max_lease = 2 * SECOND;
    held.cut(1..3);
    held.holder.lines[0].on(|_| Some(Pending::new(std::future::pending())));
    held.operator.another(options).conn.init().await.unwrap();
    held.operator.line(0).lose_connection();
    held.operator.conn.promote(failover()).await.unwrap();
    assert!(held.next_grant().await < 5 * SECOND);

    let guard = Lock::new(held.operator.conn.clone(), "/other").acquire().await.unwrap();
    sleep(MAX_LEASE).await;
    assert!(guard.valid_until().remaining() <= 2 * SECOND);
    assert_eq!(guard.state(), zkcells::recipes::GuardState::Held);
}

#[tokio::test(start_paused = true)]
async fn promotions_leave_one_directory_of_holders_on_an_ensemble() {
    let client = Client::new(requiring(1)).await;
    for number in [2, 1, 2, 1] {
        client.conn.promote(failover_to(number)).await.unwrap();
        client.conn.wait_for_grants().await.unwrap();
    }
    let names = client.direct(0).children("/zkcells/global").await.unwrap().names;
    assert_eq!(names.iter().filter(|name| name.starts_with("holders-")).count(), 1, "{names:?}");
}

#[tokio::test(start_paused = true)]
async fn a_turn_without_a_lease_waits_for_the_grace_period_too() {
    let held = Held::new(Arc::new(TheLock)).await;
    let conn = &held.operator.conn;
    tree::create_all(conn, "/queue/me", "", Mode::Persistent).await.unwrap();
    held.cut(0..3);
    conn.promote(Promotion::default()).await.unwrap();
    zkcells::recipes::QueueLock::new(conn.clone(), "/queue/me").turn().await.unwrap();
    assert!(!held.guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn a_pid_node_is_created_once_in_the_grace_period_however_it_was_first_held() {
    let held = Held::new(Arc::new(TheLock)).await;
    let conn = &held.operator.conn;
    let node = zkcells::recipes::PidNode::new(conn.clone(), "/pid");
    let guard = node.hold().within(Duration::ZERO).await.unwrap();
    held.cut(0..3);
    conn.promote(Promotion::default()).await.unwrap();
    sleep(2 * SECOND).await;
    let first = conn.exists("/pid").await.unwrap().unwrap();
    sleep(2 * MAX_LEASE).await;
    assert_eq!(guard.state(), zkcells::recipes::PidState::Held);
    assert_eq!(conn.exists("/pid").await.unwrap().unwrap().czxid, first.czxid);
}
