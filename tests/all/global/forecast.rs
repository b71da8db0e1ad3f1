//! A plan shows what a promotion would lose, and the promotion agrees with it.

use zkcells::conn::plumbing::Op;
use zkcells::internal::replication::Progress;
use zkcells::{CreateOptions, MultiOp};

use super::*;

/// Checks that a failover is forecast with the risks `expected`, is refused for them, and reports them if accepted.
///
/// Returns the text of the first risk, and the operator.
async fn assert_forecast(client: &Client, expected: &[RiskKind]) -> (String, Client) {
    let operator = client.another(requiring(2).with_replicate(Replicate::Never));
    let forecast = operator.conn.plan_failover().await.unwrap();
    assert_eq!(refusals(&forecast), expected);
    client.line(0).lose_connection();
    operator.line(0).lose_connection();
    let version = async || operator.direct(1).get("/zkcells/global").await.unwrap().stat.version;
    let before = version().await;
    assert_eq!(refusals(&operator.conn.plan_promotion(failover()).await.unwrap()), expected);
    let mut promotion = failover();
    if !expected.is_empty() {
        assert_fails(
            operator.conn.promote(failover()).await,
            ErrorKind::WrongEnsemble,
            "accept the loss",
        );
        promotion = lossy_failover();
    }
    assert_eq!(version().await, before);
    let done = operator.conn.promote(promotion).await.unwrap();
    assert_eq!((done.ensemble, refusals(&done)), (forecast.ensemble, expected.to_vec()));
    (done.risks[0].to_string(), operator)
}

/// Keeps the replicator of `client` from raising counters in the background.
fn stall_counters(client: &Client) {
    for line in &client.lines[1..] {
        line.on(|request| {
            let is_step = |op: &MultiOp| op.path().name() == ".zkcells-counter";
            let is_background =
                matches!(&request.op, Op::Multi(ops) if ops.get(1).is_some_and(is_step));
            is_background.then(|| Pending::new(std::future::pending()))
        });
    }
}

/// Returns a client that has had the sequence number `number` in `/a` confirmed, after a burst of other nodes.
async fn after_burst(number: i32) -> Client {
    let client = Client::new(requiring(2)).await;
    stall_counters(&client);
    client.line(0).ensemble().set_sequence("/a", number).unwrap();
    let (path, _) = client.conn.create("/a/", "", Mode::PersistentSequential).await.unwrap();
    assert_eq!(path.name().parse(), Ok(number));
    client
}

#[tokio::test(start_paused = true)]
async fn a_healthy_cell_is_ready() {
    assert_forecast(&Client::new(requiring(2)).await, &[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_cell_without_a_replicator_is_not_ready() {
    let first = Client::new(requiring(2)).await;
    first.conn.close().await.unwrap();
    let idle = first.another(requiring(2));
    let (risk, _) = assert_forecast(&idle, &[RiskKind::NoReplicator]).await;
    assert!(risk.contains("Replicate::Preferred"), "{risk}");
}

#[tokio::test(start_paused = true)]
async fn all_subtrees_that_were_not_copied_are_named() {
    let client = Client::new(requiring(2)).await;
    let private = CreateOptions::default().with_acl(vec![Acl::digest(Perms::ALL, "ann", "secret")]);
    for path in ["/p", "/q"] {
        client.brief().create(path, "", &private).await.unwrap_err();
    }
    let (risk, _) = assert_forecast(&client, &[RiskKind::SkippedSubtrees]).await;
    assert!(risk.contains("cannot copy /p, /q"), "{risk}");
}

#[tokio::test(start_paused = true)]
async fn a_failover_raises_a_counter_that_is_a_little_low() {
    let (_, operator) = assert_forecast(&after_burst(2000).await, &[]).await;
    assert_eq!(operator.direct(1).get("/a").await.unwrap().stat.next_sequence(), 2001);
}

#[tokio::test(start_paused = true)]
async fn a_planned_promotion_raises_a_counter_that_is_a_little_low() {
    let client = after_burst(2000).await;
    let operator = client.another(requiring(2).with_replicate(Replicate::Never));
    assert_eq!(refusals(&operator.conn.promote(Promotion::default()).await.unwrap()), []);
    assert_eq!(operator.direct(1).get("/a").await.unwrap().stat.next_sequence(), 2001);
}

#[tokio::test(start_paused = true)]
async fn a_counter_that_is_far_too_low_is_named_with_its_cost() {
    let client = after_burst(50_000_000).await;
    let progress = client.conn.status().await.remove(1).progress.unwrap();
    let Progress::RaisingCounters { paths, steps, .. } = progress else { panic!("{progress}") };
    assert_eq!((paths[0].as_str(), steps), ("/a", 50_000_000));
    let (risk, _) = assert_forecast(&client, &[RiskKind::LowCounters]).await;
    assert!(risk.contains("in /a (at 1 of 50000001)"), "{risk}");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_starts_from_a_snapshot_takes_no_steps() {
    let lines = [(); 3].map(|()| MemoryConn::new());
    tree::ensure_path(&lines[0], "/old").await.unwrap();
    lines[0].ensemble().set_sequence("/old", 2_000_000_000).unwrap();
    let snapshot = lines[0].ensemble().snapshot();
    lines[1..].iter().for_each(|line| line.ensemble().restore(&snapshot));
    lines[0].create("/old/later", "", Mode::Persistent).await.unwrap();
    let client = Client::of(lines, requiring(2));
    stall_counters(&client);
    client.conn.init_with(Existing::Overwrite).await.unwrap();
    client.assert_equal(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_replicator_that_is_no_superuser_is_a_warning() {
    let client = Client::new(requiring(2)).await;
    let has_warning = async || {
        let plan = client.conn.plan_failover().await.unwrap();
        plan.risks.iter().any(|it| it.kind == RiskKind::HiddenNodes)
    };
    assert!(has_warning().await);
    let private = CreateOptions::default().with_acl(vec![Acl::digest(Perms::ALL, "ann", "secret")]);
    client.direct(0).create("/hidden", "", private).await.unwrap();
    client.set("1").await.unwrap();
    let lines = [0, 1, 2].map(|index| client.line(index).ensemble().connect_as_superuser());
    let follower = Client::of(lines, requiring(2).with_replicate(Replicate::Preferred));
    follower.conn.session("/").await.unwrap();
    until("no warning", || async { !has_warning().await }).await;
    assert!(follower.line(1).exists("/hidden").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_promotion_reports_when_the_cell_needs_init_to_work_again() {
    for (require, needs_init) in [(1, false), (2, true)] {
        let client = Client::new(requiring(require)).await;
        client.line(0).lose_connection();
        let plan = client.conn.promote(failover()).await.unwrap();
        let has_warning = plan.risks.iter().any(|it| it.kind == RiskKind::TooFewReplicas);
        assert_eq!(has_warning, needs_init);
        assert_eq!(plan.next_steps[0].contains("nobody has promoted ensemble 1"), needs_init);
        assert_eq!(client.set("1").await.is_err(), needs_init);
    }
}

#[tokio::test(start_paused = true)]
async fn accept_loss_loses_nothing_if_the_old_primary_can_hand_over() {
    let first = Client::new(requiring(2)).await;
    first.conn.close().await.unwrap();
    first.direct(0).set("/a", "unseen", Version::Any).await.unwrap();
    let operator = first.another(requiring(2));
    assert_eq!(refusals(&operator.conn.promote(lossy_failover()).await.unwrap()), []);
    assert_eq!(operator.conn.get("/a").await.unwrap().data, "unseen");
}

#[tokio::test(start_paused = true)]
async fn a_low_counter_that_a_planned_promotion_discovers_leaves_the_cell_unsealed() {
    let first = Client::new(requiring(2)).await;
    first.conn.close().await.unwrap();
    let tool = first.direct(0);
    tool.ensemble().set_sequence("/a", 50_000_000).unwrap();
    tool.create("/a/", "", Mode::PersistentSequential).await.unwrap();
    let operator = first.another(requiring(2));
    stall_counters(&operator);
    let plan = operator.conn.plan_promotion(Promotion::default()).await.unwrap();
    assert_eq!(refusals(&plan), [RiskKind::LowCounters]);
    let refused = operator.conn.promote(Promotion::default()).await;
    assert_fails(refused, ErrorKind::WrongEnsemble, "sequence numbers in /a");
    operator.set("1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_replicator_with_an_old_definition_does_not_count_as_running() {
    let stale = Client::new(requiring(2)).await;
    let options = requiring(2).with_excluded([zkcells::ZkPath::new("/locks").unwrap()]);
    let operator = stale.another(options.clone());
    operator.conn.init_with(redefining(Existing::Refuse)).await.unwrap();
    operator.conn.close().await.unwrap();
    let monitor = stale.another(options.with_replicate(Replicate::Never));
    assert_eq!(refusals(&monitor.conn.plan_failover().await.unwrap()), [RiskKind::NoReplicator]);
}

#[tokio::test(start_paused = true)]
async fn a_failover_waits_for_a_slow_replica() {
    let client = Client::new(requiring(2)).await;
    client.line(0).lose_connection();
    client.line(2).delay(Duration::from_millis(900));
    let plan = client.conn.plan_promotion(failover()).await.unwrap();
    assert!(plan.risks.iter().all(|it| it.kind != RiskKind::RivalPromotion), "{plan:?}");
}
