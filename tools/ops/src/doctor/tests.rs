//! The checks of nodes, on trees in memory.

use std::time::Duration;

use zkcells::{
    Acl, CellName, Cells, Conn, ConnExt as _, MemoryConn, MemoryEnsemble, MetaConn, Mode, Perms,
    Version, tree,
};
use zkcells_testkit::Spy;

use super::doctor;
use crate::members::pace::Pace;
use crate::members::trees::{Comparison, compare};
use crate::model::{Check, CheckOptions, Report, Severity, Target};

/// A cell whose `jute.maxbuffer` is 20,000 bytes, and whose root is `/app`.
fn small_cell() -> (MetaConn, Vec<Target>) {
    let config = r#"{"nyc": {"addrs": "memory:", "root": "/app", "max_request": 20000}}"#;
    let cells = Cells::builder().config_json(config).build().unwrap();
    let targets = vec![Target::new(&cells.cell(&CellName::new("nyc").unwrap()).unwrap())];
    (MetaConn::new(cells), targets)
}

async fn check(targets: &[Target], options: &CheckOptions) -> Report {
    doctor(targets, options, &|_| {}).await.remove(0).0
}

fn found(report: &Report) -> Vec<(Check, &str)> {
    report.findings.iter().map(|it| (it.check, it.path.as_deref().unwrap())).collect()
}

#[tokio::test(start_paused = true)]
async fn a_listing_counts_its_own_children_and_its_growth_gives_the_time_left() {
    let (conn, targets) = small_cell();
    let add = async |number| {
        let path = format!("/zk/nyc/big/{number:096}/below");
        tree::create_all(&conn, path, "", Mode::Persistent).await.unwrap();
    };
    for number in 0..159 {
        add(number).await;
    }
    let options = CheckOptions::default();
    assert_eq!(found(&check(&targets, &options).await), []);
    add(159).await;
    let growing = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        add(160).await;
    };
    let (report, ()) = tokio::join!(check(&targets, &options), growing);
    assert_eq!(found(&report), [(Check::ListingNearLimit, "/zk/nyc/big")]);
    // 39 more children fit, and one came in 2 s.
    assert_eq!(report.findings[0].seconds_left, Some(78));
}

#[tokio::test(start_paused = true)]
async fn the_values_nearest_their_limit_are_kept_and_the_others_are_counted() {
    let (conn, targets) = small_cell();
    for (name, bytes) in [("a", 17_000), ("b", 19_000), ("c", 18_000), ("d", 100)] {
        tree::create_all(&conn, format!("/zk/nyc/{name}"), vec![0; bytes], Mode::Persistent)
            .await
            .unwrap();
    }
    let report =
        check(&targets, &CheckOptions { max_findings: 2, ..CheckOptions::default() }).await;
    assert_eq!(
        found(&report),
        [(Check::NodeNearLimit, "/zk/nyc/b"), (Check::NodeNearLimit, "/zk/nyc/c")]
    );
    assert_eq!(report.omitted[&Check::NodeNearLimit], 1);
}

#[tokio::test(start_paused = true)]
async fn the_ephemeral_paths_of_a_session_are_added_up_across_directories() {
    let (conn, targets) = small_cell();
    for number in 0..150 {
        let path = format!("/zk/nyc/{}/{number:0100}", number % 10);
        tree::create_all(&conn, path, "", Mode::Ephemeral).await.unwrap();
    }
    let report = check(&targets, &CheckOptions::default()).await;
    assert_eq!(
        report.findings.iter().map(|it| it.check).collect::<Vec<_>>(),
        [Check::EphemeralsNearLimit]
    );
}

#[tokio::test(start_paused = true)]
async fn locks_of_kazoo_and_curator_in_one_directory_are_a_failure() {
    let (conn, targets) = small_cell();
    for path in ["a/_c_1-lock-", "a/2__lock__", "b/_c_1-lock-", "c/2__lock__", "c/3__lock__"] {
        tree::create_all(&conn, format!("/zk/nyc/{path}"), "", Mode::EphemeralSequential)
            .await
            .unwrap();
    }
    let report = check(&targets, &CheckOptions::default()).await;
    assert_eq!(found(&report), [(Check::MixedLockNames, "/zk/nyc/a")]);
    assert_eq!(report.worst(), Some(Severity::Failure));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_contender_is_named_if_it_shares_a_lock_or_an_election() {
    let (conn, targets) = small_cell();
    for path in ["a/n_", "a/lock-", "b/n_", "b/candidates/lock-", "c/n_", "c/n_", "d/lock-"] {
        tree::create_all(&conn, format!("/zk/nyc/{path}"), "", Mode::EphemeralSequential)
            .await
            .unwrap();
    }
    tree::create_all(&conn, "/zk/nyc/d/n_", "", Mode::PersistentSequential).await.unwrap();
    let report = check(&targets, &CheckOptions::default()).await;
    let expected = ["/zk/nyc/a", "/zk/nyc/b"].map(|path| (Check::MixedLockNames, path));
    assert_eq!(found(&report), expected);
    assert!(report.findings.iter().all(|it| format!("{it:?}").contains("n_0000000000")));
}

#[tokio::test(start_paused = true)]
async fn an_election_of_kazoo_beside_one_of_this_library_is_a_failure() {
    let (conn, targets) = small_cell();
    let conn = std::sync::Arc::new(conn);
    let election = zkcells::recipes::Election::new(conn.clone(), "/zk/nyc/master")
        .with_layout(zkcells::recipes::Layout::Vitess);
    let _leader = election.campaign().await.unwrap();
    assert_eq!(found(&check(&targets, &CheckOptions::default()).await), []);
    conn.create("/zk/nyc/master/0b6e4a52__lock__", "", Mode::EphemeralSequential).await.unwrap();
    let report = check(&targets, &CheckOptions::default()).await;
    assert_eq!(found(&report), [(Check::MixedLockNames, "/zk/nyc/master")]);
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_subtree_is_unchecked() {
    let (conn, targets) = small_cell();
    tree::create_all(&conn, "/zk/nyc/private/big", vec![0; 19_000], Mode::Persistent)
        .await
        .unwrap();
    conn.set_acl("/zk/nyc/private", vec![Acl::world(Perms::ADMIN)], Version::Any).await.unwrap();
    let report = check(&targets, &CheckOptions::default()).await;
    let gap = report.unchecked().into_iter().find(|gap| gap.check == Check::NodeNearLimit).unwrap();
    assert_eq!(gap.reason, "1 subtree could not be read; /zk/nyc/private: permission denied");
}

#[tokio::test(start_paused = true)]
async fn nodes_are_read_no_faster_than_the_rate() {
    let (conn, targets) = small_cell();
    for number in 0..1000 {
        tree::create_all(&conn, format!("/zk/nyc/{number}"), "", Mode::Persistent).await.unwrap();
    }
    let start = tokio::time::Instant::now();
    check(&targets, &CheckOptions { nodes_per_second: Some(100), ..CheckOptions::default() }).await;
    assert_eq!(start.elapsed().as_secs(), 10);
}

async fn compared(one: &dyn Conn, other: &dyn Conn) -> Comparison {
    compare(one, other, &mut Pace::new(&CheckOptions::default(), &|_| {})).await.unwrap()
}

#[tokio::test]
async fn a_busy_node_is_equal_only_if_both_members_show_one_history() {
    let differs = |how| Comparison::Differs("/busy".parse().unwrap(), how);
    let unchecked = "/busy is deleted and created too often to be compared";
    for (members, expected) in [
        (["idle", "written"], Comparison::Equal),
        (["written", "written"], Comparison::Equal),
        (["written", "lacking"], differs("is missing")),
        (["lacking", "written"], differs("exists")),
        (["recreated", "lacking"], Comparison::Partial(unchecked.into())),
    ] {
        let ensemble = MemoryEnsemble::new();
        ensemble.connect().create("/busy", "", Mode::Persistent).await.unwrap();
        let [one, other] = members.map(|member| {
            let conn = if member == "lacking" { MemoryConn::new() } else { ensemble.connect() };
            Spy::meddling(conn, move |_, writer| {
                if member == "written" {
                    drop(writer.set("/busy", "", Version::Any).start());
                } else if member == "recreated" {
                    drop(writer.delete("/busy", Version::Any).start());
                    drop(writer.create("/busy", "", Mode::Persistent).start());
                }
                None
            })
        });
        let found = compared(&one, &other).await;
        assert_eq!(found, expected, "{members:?}");
    }
}

#[tokio::test]
async fn the_first_node_that_differs_is_named() {
    let trees = [MemoryConn::new(), MemoryConn::new()];
    for (conn, data) in trees.iter().zip(["old", "new"]) {
        for (path, data) in [("/a", ""), ("/b", data), ("/c", data)] {
            conn.create(path, data, Mode::Persistent).await.unwrap();
        }
    }
    let expected = Comparison::Differs("/b".parse().unwrap(), "has other data");
    assert_eq!(compared(&trees[0], &trees[1]).await, expected);

    trees[0].set_acl("/a", zkcells::Acl::open(), zkcells::Version::Any).await.unwrap();
    let expected = Comparison::Differs("/a".parse().unwrap(), "has another version of its ACL");
    assert_eq!(compared(&trees[0], &trees[1]).await, expected);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_shares_its_path_with_a_semaphore_is_reported() {
    let (conn, targets) = small_cell();
    for node in ["mixed/lock-", "mixed/leases/_c_a-lease-", "plain/lock-", "plain/leases/car-"] {
        tree::create_all(&conn, format!("/zk/nyc/{node}"), "", Mode::EphemeralSequential)
            .await
            .unwrap();
    }
    // Kazoo's lock waits for a default permit.
    let _permit =
        zkcells::recipes::Semaphore::new(conn.clone(), "/zk/nyc/safe", 1).acquire().await.unwrap();
    tree::create_all(&conn, "/zk/nyc/safe/a__lock__", "", Mode::EphemeralSequential).await.unwrap();
    let report = check(&targets, &CheckOptions::default()).await;
    assert_eq!(found(&report), [(Check::MixedLockNames, "/zk/nyc/mixed")]);
}
