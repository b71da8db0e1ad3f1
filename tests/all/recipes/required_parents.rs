//! Locks and elections that require their parent, and so never create it.

use std::future::pending;
use std::ops::ControlFlow;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use zkcells::fault::OpKind;
use zkcells::recipes::{Election, Guard, Layout, Lock};
use zkcells::{BoxError, ConnExt as _, ErrorKind, MemoryConn, Mode, Result, tree, wildcard};

use crate::support::table::Table;

const PARENT: &str = "/shards/0";
const PATH: &str = "/shards/0/locks";
/// Longer than any pause of a recipe, and than a container lives.
const MINUTES: Duration = Duration::from_secs(200);

const LAYOUTS: [Layout; 7] = [
    Layout::Native,
    Layout::Vitess,
    Layout::VitessTopo,
    Layout::Curator,
    Layout::CuratorLatch,
    Layout::Kazoo,
    Layout::Zksync,
];

#[derive(Clone, Copy, Debug)]
enum Call {
    Acquire,
    TryAcquire,
    Campaign,
    TryCampaign,
}

fn rows() -> impl Iterator<Item = (Call, Layout)> {
    let calls = [Call::Acquire, Call::TryAcquire, Call::Campaign, Call::TryCampaign];
    calls.into_iter().flat_map(|call| LAYOUTS.map(|layout| (call, layout)))
}

async fn hold(conn: &MemoryConn, (call, layout): (Call, Layout)) -> Result<Guard> {
    let lock = Lock::new(conn.clone(), PATH).with_required_parent().with_layout(layout);
    let election = Election::new(conn.clone(), PATH).with_required_parent().with_layout(layout);
    match call {
        Call::Acquire => lock.acquire().await,
        Call::TryAcquire => lock.try_acquire().await.map(Option::unwrap),
        Call::Campaign => election.campaign().await,
        Call::TryCampaign => election.try_campaign().await.map(Option::unwrap),
    }
}

async fn exists(conn: &MemoryConn, path: &str) -> bool {
    conn.ensemble().connect().exists(path).await.unwrap().is_some()
}

async fn lead_forever(election: Election) -> Result<Option<()>> {
    election.run(pending(), |_| pending::<Result<ControlFlow<()>, BoxError>>()).await
}

#[tokio::test(start_paused = true)]
async fn a_missing_parent_is_named_and_not_created() {
    let mut table = Table::default();
    for row in rows() {
        let conn = MemoryConn::new();
        let err = hold(&conn, row).await.unwrap_err();
        let names_parent = err.to_string().contains("its parent /shards/0 does not exist");
        let found = (err.kind(), names_parent, exists(&conn, "/shards").await);
        table.check(row, found, (ErrorKind::NoNode, true, false));
    }
}

#[tokio::test(start_paused = true)]
async fn an_existing_parent_is_enough_even_if_a_create_is_lost() {
    let mut table = Table::default();
    for row in rows() {
        let conn = MemoryConn::new();
        tree::ensure_path(&conn, PARENT).await.unwrap();
        conn.swallow_reply(OpKind::Create);
        let held = hold(&conn, row).await.map_err(|err| err.to_string());
        table.check(row, held.map(|guard| guard.is_valid()), Ok(true));
    }
}

#[tokio::test(start_paused = true)]
async fn the_directory_is_still_removed_after_its_last_use() {
    let conn = MemoryConn::new();
    tree::ensure_path(&conn, PARENT).await.unwrap();
    hold(&conn, (Call::Acquire, Layout::Native)).await.unwrap().release().await;
    sleep(MINUTES).await;
    assert!(!exists(&conn, PATH).await);
    assert!(exists(&conn, PARENT).await);
}

#[tokio::test(start_paused = true)]
async fn the_runs_of_a_leader_and_a_standby_end_when_the_parent_is_deleted() {
    let mut table = Table::default();
    for layout in LAYOUTS {
        let operator = MemoryConn::new();
        tree::ensure_path(&operator, PARENT).await.unwrap();
        let runs = [(); 2].map(|()| {
            let election = Election::new(operator.ensemble().connect(), PATH).with_layout(layout);
            tokio::spawn(timeout(MINUTES * 2, lead_forever(election.with_required_parent())))
        });
        sleep(MINUTES).await;
        tree::remove_all(&operator, PARENT).await.unwrap();
        for run in runs {
            let ended = run.await.unwrap().map(|ended| ended.map_err(|err| err.kind()));
            table.check(layout, ended, Ok(Err(ErrorKind::NoNode)));
        }
        table.check(layout, exists(&operator, PARENT).await, false);
    }
}

#[tokio::test(start_paused = true)]
async fn by_default_a_run_creates_a_deleted_parent_again() {
    let operator = MemoryConn::new();
    let run = tokio::spawn(lead_forever(Election::new(operator.ensemble().connect(), PATH)));
    sleep(MINUTES).await;
    tree::remove_all(&operator, PARENT).await.unwrap();
    sleep(MINUTES).await;
    assert!(!run.is_finished());
    assert!(exists(&operator, PARENT).await);
}

#[tokio::test(start_paused = true)]
async fn a_run_continues_if_only_its_own_path_is_deleted() {
    let operator = MemoryConn::new();
    tree::ensure_path(&operator, PARENT).await.unwrap();
    let election = Election::new(operator.ensemble().connect(), PATH).with_required_parent();
    let run = tokio::spawn(lead_forever(election));
    sleep(MINUTES).await;
    tree::remove_all(&operator, PATH).await.unwrap();
    sleep(MINUTES).await;
    assert!(!run.is_finished());
    assert!(Election::new(operator, PATH).leader().await.unwrap().is_some());
}

#[tokio::test]
async fn an_empty_record_is_reported_as_empty() {
    let conn = MemoryConn::new();
    tree::create_all(&conn, PARENT, "", Mode::Persistent).await.unwrap();
    let shards = wildcard::read_json::<serde_json::Value>(&conn, "/shards/*").await.unwrap();
    let err = shards.complete().unwrap_err();
    assert!(err.to_string().contains("the data is empty, but should be JSON"), "{err}");
}
