//! A promotion changes all zxids. Recipes must still recognize their nodes.

use tokio::time::{sleep, timeout};
use zkcells::recipes::{Barrier, CyclicBarrier, QueueLock};
use zkcells::view::{Change, State, TreeView, ViewOptions};

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

fn options() -> GlobalOptions {
    requiring(2).with_top(zkcells::ZkPath::new("/app").unwrap())
}

/// Returns a cell whose ensembles have different zxids.
async fn aged_cell() -> Client {
    let lines = [1, 2, 3].map(|seed| MemoryEnsemble::new().with_age(seed).connect());
    let client = Client::of(lines, options());
    client.conn.init().await.unwrap();
    client
}

async fn promote(client: &Client) {
    sleep(Duration::from_secs(1)).await;
    client.another(options()).conn.promote(Promotion::default()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_barrier_stays_closed() {
    let client = aged_cell().await;
    let barrier = Barrier::new(client.conn.clone(), "/app/frozen");
    barrier.set().await.unwrap();
    let mut waiter = barrier.wait();
    let (passed, ()) = tokio::join!(timeout(MINUTE, &mut waiter), promote(&client));
    assert!(passed.is_err(), "{passed:?}");
    // The waiter still notices a brief opening.
    barrier.unset().await.unwrap();
    barrier.set().await.unwrap();
    timeout(MINUTE, waiter).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_party_of_a_tolerant_cyclic_barrier_keeps_its_place() {
    let client = aged_cell().await;
    let barrier =
        CyclicBarrier::new(client.conn.clone(), "/app/cyclic", 2).with_tolerated_failures();
    let late = async {
        promote(&client).await;
        sleep(MINUTE).await;
        barrier.wait().await
    };
    let (first, second) = tokio::join!(barrier.wait(), late);
    assert_eq!((first.unwrap(), second.unwrap()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_view_reports_the_deletion_of_ephemeral_nodes_only() {
    let client = aged_cell().await;
    tree::create_all(&client.conn, "/app/kept", "1", Mode::Persistent).await.unwrap();
    client.conn.create("/app/ephemeral", "", Mode::Ephemeral).await.unwrap();
    let view = TreeView::new(client.conn.clone(), "/app", ViewOptions::default()).unwrap();
    view.ready().await.unwrap();
    let mut changes = view.changes();
    let mut nodes = std::collections::BTreeMap::new();
    let mut deleted = Vec::new();
    let follow = async {
        while let Some(change) = changes.next().await {
            if let Change::Deleted(path) = &change {
                deleted.push(path.to_string());
            }
            change.apply(&mut nodes);
        }
    };
    let _ = tokio::join!(timeout(MINUTE, follow), promote(&client));
    assert!(matches!(view.state(), State::Live));
    assert_eq!(deleted, ["/app/ephemeral"]);
    assert_eq!(nodes["/app/kept"], client.conn.get("/app/kept").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_persistent_node_keeps_its_turn() {
    let client = aged_cell().await;
    let [late, holder] = ["/app/a", "/app/z"].map(|path| QueueLock::new(client.conn.clone(), path));
    tree::create_all(&client.conn, "/app/z", "", Mode::Persistent).await.unwrap();
    holder.turn().await.unwrap();
    client.conn.create("/app/a", "", Mode::Persistent).await.unwrap();
    promote(&client).await;
    sleep(MINUTE).await;
    assert_fails(late.turn().within(MINUTE).await, ErrorKind::Timeout, "z is ahead");
    holder.turn().within(MINUTE).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_with_the_name_of_an_earlier_holder_gets_a_new_turn() {
    let client = aged_cell().await;
    let mut tokens = Vec::new();
    for round in 0..3 {
        tree::create_all(&client.conn, "/app/z", "", Mode::Persistent).await.unwrap();
        tokens.push(QueueLock::new(client.conn.clone(), "/app/z").turn().await.unwrap());
        client.conn.delete("/app/z", Version::Any).await.unwrap();
        if round == 0 {
            promote(&client).await;
            sleep(MINUTE).await;
        }
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}
