//! Which calls of recipes wait for replicas.

use futures::FutureExt as _;
use zkcells::fault::OpKind;
use zkcells::recipes::{
    Barrier, Counter, CyclicBarrier, DoubleBarrier, Election, FencedRegister, Lock, PidNode,
    PidState, Queue, QueueLock, Released, RwLock, Semaphore, ShardLock,
};

use super::*;

/// Uses each recipe once, below `top`.
async fn all_recipes(conn: Arc<dyn Conn>, top: &str, primary: &MemoryEnsemble) {
    let at = |path: &str| format!("{top}{path}");
    let lock = Lock::new(conn.clone(), at("/locks/one"));
    let guard = soon("the lock", lock.acquire()).await.unwrap();
    assert_eq!(guard.release().await, Released::Released);

    let lock = RwLock::new(conn.clone(), at("/rw/lock"));
    let guard = soon("to read", lock.read()).await.unwrap();
    assert_eq!(guard.release().await, Released::Released);
    let guard = soon("to write", lock.write()).await.unwrap();
    let guard = guard.downgrade().await.unwrap();
    assert_eq!(guard.release().await, Released::Released);

    // Callers create this queue themselves.
    tree::create_all(&primary.connect(), at("/queue"), "", Mode::Persistent).await.unwrap();
    conn.create(at("/queue/me"), "", Mode::Ephemeral).await.unwrap();
    let turn = QueueLock::new(conn.clone(), at("/queue/me"));
    let guard = soon("the turn", turn.wait()).await.unwrap();
    assert_eq!(guard.release().await, Released::Released);

    let election = Election::new(conn.clone(), at("/elections/one")).with_info("me");
    let guard = soon("the election", election.campaign()).await.unwrap();
    assert_eq!(election.leader().await.unwrap().unwrap().info.as_deref(), Some("me"));
    assert_eq!(guard.release().await, Released::Released);

    let node = PidNode::new(conn.clone(), at("/pids/me")).with_contents("me");
    let guard = soon("the pid node", node.hold()).await.unwrap();
    assert_eq!(guard.state(), PidState::Held);
    assert_eq!(guard.release().await, Released::Released);

    let barrier = Barrier::new(conn.clone(), at("/barriers/one"));
    soon("the closing", barrier.set()).await.unwrap();
    let mut waiting = Box::pin(barrier.wait());
    assert!(waiting.as_mut().now_or_never().is_none());
    assert_eq!(barrier.set().await.unwrap_err().kind(), ErrorKind::NodeExists);
    soon("the opening", barrier.unset()).await.unwrap();
    soon("the way", waiting).await.unwrap();

    let parties =
        ["a", "b"].map(|id| DoubleBarrier::new(conn.clone(), at("/barriers/double"), id, 2));
    let (a, b) = soon("both", async { tokio::join!(parties[0].enter(), parties[1].enter()) }).await;
    let out = async { tokio::join!(a.unwrap().exit(), b.unwrap().exit()) };
    let (a, b) = soon("both out", out).await;
    a.and(b).unwrap();

    let party = CyclicBarrier::new(conn.clone(), at("/barriers/cyclic"), 2);
    for _ in 0..2 {
        let (a, b) = soon("all", async { tokio::join!(party.wait(), party.wait()) }).await;
        assert_eq!(a.unwrap() + b.unwrap(), 1);
    }

    let shards =
        ShardLock::new(conn.clone(), at("/shards")).with_wait_time(Duration::from_millis(20));
    for _ in 0..2 {
        let range = soon("the range", shards.acquire()).await.unwrap();
        assert_eq!(soon("the release", range.ack()).await, Released::Released);
    }
}

#[tokio::test]
async fn all_recipes_work_while_a_replica_that_is_not_required_is_down() {
    let first = Client::new(requiring(1)).await;
    zkcells::tree::ensure_path(&first.conn, "/zk/nyc").await.unwrap();
    first.conn.close().await.unwrap();
    let client = first.another(requiring(1));
    client.line(2).lose_connection();
    let cells = Cells::builder().cell("nyc", "memory:").local_cell("nyc").build().unwrap();
    let whole =
        MetaConn::with_dialers(cells, vec![Arc::new(crate::contract::Given(client.conn.clone()))]);
    all_recipes(Arc::new(whole), "/zk/nyc", client.line(0).ensemble()).await;
    client.line(2).accept();
    // The shard lock deletes its last group in the background.
    let groups = async || client.conn.children("/zk/nyc/shards").await.unwrap().names;
    until("the cleanup", || async { groups().await.is_empty() }).await;
    client.conn.settled().await.unwrap();
    client.assert_equal(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_lock_needs_no_replicator_and_its_release_needs_no_replica() {
    let first = Client::new(requiring(2)).await;
    first.conn.close().await.unwrap();
    let client = first.another(requiring(2).with_replicate(Replicate::Never));
    let guard = Lock::new(client.conn.clone(), "/lock").acquire().await.unwrap();
    (1..3).for_each(|index| client.line(index).lose_connection());
    assert_eq!(guard.release().await, Released::Released);
}

#[tokio::test(start_paused = true)]
async fn promises_that_rest_on_persistent_nodes_wait_for_a_replicator() {
    let first = Client::new(requiring(2)).await;
    first.conn.close().await.unwrap();
    let conn = first.another(requiring(2).with_replicate(Replicate::Never)).conn;
    let conn = Arc::new(zkcells::CachedConn::new(conn, Default::default()));
    let barrier = Barrier::new(conn.clone(), "/barrier");
    let cyclic = CyclicBarrier::new(conn.clone(), "/cyclic", 1);
    for result in [
        barrier.set().await,
        barrier.unset().await,
        cyclic.wait().await.map(drop),
        cyclic.reset().await,
        Semaphore::new(conn.clone(), "/semaphore", 1).set_limit(2).await,
    ] {
        assert_fails(result, ErrorKind::NotReplicated, "has not caught up");
    }
}

#[tokio::test]
async fn writes_through_guards_and_registers_wait_for_replicas() {
    let client = Client::new(requiring(2)).await;
    let guard = Lock::new(client.brief(), "/lock").acquire().await.unwrap();
    let register = FencedRegister::new(client.brief(), "/values/of/mine");
    client.line(2).lose_connection();
    let (by_guard, by_register) = tokio::join!(
        guard.multi(Multi::new().set("/a", "1", Version::Any)),
        register.write(guard.token(), "1")
    );
    assert_fails(by_guard, ErrorKind::NotReplicated, "ensemble 3");
    assert_fails(by_register, ErrorKind::NotReplicated, "/values/of/mine");
    assert_eq!(register.read().await.unwrap().unwrap().data, "1");
}

#[tokio::test]
async fn puts_adds_and_acks_wait_for_replicas_also_after_a_lost_reply() {
    let client = Client::new(requiring(2)).await;
    Queue::new(client.conn.clone(), "/q").put_all(["a", "b"]).await.unwrap();
    Counter::new(client.conn.clone(), "/n").add(1).await.unwrap();
    let queue = Queue::new(client.brief(), "/q");
    let counter = Counter::new(client.brief(), "/n");
    let plain = queue.take().await.unwrap();
    let mut with_writes = queue.take().await.unwrap();
    // The replica confirms nothing, but still shows each new connection that the primary is current.
    client.lines[2]
        .on(|request| request.op.is_write().then(|| Pending::new(std::future::pending())));
    let lose_reply = |path: &str| client.line(0).swallow_reply(OpKind::Multi.below(path));
    lose_reply("/q/items");
    assert_fails(queue.put("c").await, ErrorKind::NotReplicated, "ensemble 3");
    lose_reply("/n");
    assert_fails(counter.add(1).await, ErrorKind::NotReplicated, "ensemble 3");
    lose_reply("/q/items");
    assert_fails(plain.ack().await, ErrorKind::NotReplicated, "ensemble 3");
    lose_reply("/q/items");
    let acked = with_writes.ack_with(Multi::new().set("/a", "1", Version::Any)).await;
    assert_fails(acked, ErrorKind::NotReplicated, "ensemble 3");
    assert_eq!((queue.list().await.unwrap().len(), counter.get().await.unwrap()), (1, 2));
}
