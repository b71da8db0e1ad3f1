//! A cell stores which nodes it replicates, and refuses clients that disagree.

use zkcells::ZkPath;
use zkcells::recipes::Lock;

use super::*;

fn path(text: &str) -> ZkPath {
    ZkPath::new(text).unwrap()
}

fn below(top: &str) -> GlobalOptions {
    requiring(2).with_top(path(top))
}

fn excluding(subtree: &str) -> GlobalOptions {
    requiring(2).with_excluded([path(subtree)])
}

#[tokio::test(start_paused = true)]
async fn a_client_with_another_root_or_other_exclusions_is_refused() {
    let client = Client::new(excluding("/locks")).await;
    for options in [below("/a"), requiring(2), excluding("/other")] {
        let other = client.another(options);
        let why = "the cell replicates / without /locks, but this configuration has";
        assert_fails(other.set("1").await, ErrorKind::Config, why);
        assert_fails(other.conn.get("/a").await, ErrorKind::Config, why);
        assert_fails(other.conn.promote(Promotion::default()).await, ErrorKind::Config, why);
        assert_fails(other.conn.init().await, ErrorKind::Config, why);
        assert!(other.conn.status().await.iter().all(|it| it.problem.is_some()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replicator_with_the_old_root_confirms_nothing_after_the_root_has_grown() {
    let lines = [(); 3].map(|()| MemoryConn::new());
    let follower = Client::of(lines, below("/x/app").with_replicate(Replicate::Preferred));
    follower.conn.init().await.unwrap();
    tree::ensure_path(&follower.direct(0), "/x/older").await.unwrap();
    follower.conn.create("/x/app", "", Mode::Persistent).await.unwrap();

    let client = follower.another(below("/x"));
    client.conn.init_with(redefining(Existing::Refuse)).await.unwrap();
    client.conn.create("/x/billing", "", Mode::Persistent).await.unwrap();
    assert_eq!(client.direct(2).children("/x").await.unwrap().names, ["app", "billing", "older"]);
    assert_fails(follower.conn.get("/x/app").await, ErrorKind::Config, "replicates /x,");
}

#[tokio::test(start_paused = true)]
async fn a_replica_is_incomplete_from_the_moment_when_its_definition_grows() {
    let first = Client::new(excluding("/locks")).await;
    first.conn.close().await.unwrap();
    let operator = first.another(requiring(2).with_replicate(Replicate::Never));
    assert_fails(
        operator.conn.init_with(redefining(Existing::Refuse)).await,
        ErrorKind::NotReplicated,
        "has not caught up",
    );
    let plan = operator.conn.plan_failover().await.unwrap();
    assert!(refusals(&plan).contains(&RiskKind::SkippedSubtrees), "{plan:?}");
}

#[tokio::test(start_paused = true)]
async fn a_definition_that_grows_overwrites_nothing_by_itself() {
    let first = Client::new(excluding("/own")).await;
    tree::ensure_path(&first.direct(2), "/own/precious").await.unwrap();
    let client = first.another(requiring(2));
    assert_fails(
        client.conn.init_with(redefining(Existing::Refuse)).await,
        ErrorKind::WrongEnsemble,
        "such as /own;",
    );
    first.set("1").await.unwrap();
    client.conn.init_with(redefining(Existing::Overwrite)).await.unwrap();
    client.assert_equal(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_busy_subtree_that_is_excluded_leaves_the_replicas_ready() {
    let client = Client::new(excluding("/locks")).await;
    let tool = client.direct(0);
    tree::ensure_path(&tool, "/locks/busy").await.unwrap();
    // Without the exclusion, no round would find a cut, and this counter would take a day.
    tool.ensemble().set_sequence("/locks/busy", 2_000_000_000).unwrap();
    let mut next = 0;
    client.lines[0].on(move |_| {
        next += 1;
        let path = format!("/locks/busy/{next}");
        drop((tool.create(&path, "", Mode::Ephemeral), tool.delete(&path, Version::Any)));
        None
    });
    let _guard = Lock::new(client.conn.clone(), "/locks/own").acquire().await.unwrap();
    client.conn.create("/locks/persistent", "", Mode::Persistent).await.unwrap();
    client.set("1").await.unwrap();
    assert!(client.conn.status().await.iter().all(|it| it.problem.is_none() && it.is_complete));
    assert_eq!(client.direct(1).exists("/locks").await.unwrap(), None);

    let plan = client.conn.promote(Promotion::default()).await.unwrap();
    let excluded = plan.risks.iter().find(|it| it.kind == RiskKind::ExcludedSubtrees).unwrap();
    assert_eq!(excluded.paths, ["/locks"]);
}

#[tokio::test]
async fn exclusions_in_the_configuration_are_relative_to_the_cell() {
    let text =
        r#"{"app": {"replicas": ["memory:", "memory:"], "root": "/srv", "exclude": ["/locks"]}}"#;
    let cells = Cells::builder().config_json(text).local_cell("app").build().unwrap();
    let config = cells.cell(&"app".parse().unwrap()).unwrap();
    config
        .connect_to_replicas(None, |options| {
            assert_eq!(options.excluded, ["/srv/locks"]);
        })
        .unwrap();
    for bad in
        [r#""/locks""#, r#"["/"]"#, r#"["/zk/app/locks"]"#, r#"["/*/locks"]"#, r#"["locks"]"#]
    {
        let text = text.replace(r#"["/locks"]"#, bad);
        let cells = Cells::builder().config_json(text).build();
        assert_fails(cells, ErrorKind::Config, "expected paths within the cell");
    }
}
