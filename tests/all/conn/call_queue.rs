//! The single calls of a session are sent in one order, within fixed limits.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use zkcells::{
    ConnExt as _, Mode, Pending, Read, ScopedConn, SessionOptions, Version, ZkConn, ZkPath,
};
use zkcells_test_server::Server;
use zkcells_testkit::proxy::{Direction, FaultProxy, OpCode};

use crate::support::{LIMIT, until};

/// With this session timeout, no test sees a keep-alive.
const LONG: Duration = Duration::from_secs(1200);

/// A connection through a proxy to a distant test server, which has the node `/n`.
struct Rig {
    _server: Server,
    proxy: FaultProxy,
    conn: ScopedConn<Arc<ZkConn>>,
}

impl Rig {
    async fn new() -> Rig {
        crate::support::enforce_invariants();
        let server = Server::memory().with_tick(LONG / 20).bind("127.0.0.1:0").await.unwrap();
        server.ensemble().connect().create("/n", "", Mode::Persistent).await.unwrap();
        let proxy = FaultProxy::start(&server.connect_string()).await.unwrap();
        proxy.round_trip(Duration::from_millis(20));
        let options = SessionOptions::default().with_session_timeout(LONG);
        let conn = Arc::new(ZkConn::new(&proxy.addr(), options).unwrap());
        let conn = ScopedConn::new(conn).with_timeout(LIMIT * 3);
        conn.session("/").await.unwrap();
        Rig { _server: server, proxy, conn }
    }

    /// Shows the connection enough small nodes for it to merge reads.
    async fn read_small_nodes(&self) {
        try_join_all((0..64).map(|_| self.conn.get("/n").start())).await.unwrap();
    }

    fn hold_replies(&self) {
        self.proxy.black_hole(Direction::ToClient);
        self.proxy.clear_log();
    }

    /// The operation of each node that has been requested, in order.
    fn sent(&self) -> Vec<OpCode> {
        let log = self.proxy.log();
        let requests = log.iter().filter(|entry| entry.direction == Direction::ToServer);
        requests.flat_map(|entry| entry.paths.iter().filter_map(|_| entry.op)).collect()
    }

    /// Waits until `count` nodes have been requested, gives further requests a chance, and returns `sent`.
    async fn until_sent(&self, count: usize) -> Vec<OpCode> {
        until("the requests", || async { self.sent().len() >= count }).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        self.sent()
    }

    /// Makes `call` on behalf of a new task.
    fn in_other_task<T: Send>(&self, call: impl FnOnce(&Rig) -> T + Send) -> T {
        std::thread::scope(|scope| scope.spawn(|| call(self)).join().unwrap())
    }

    fn set(&self, bytes: usize) -> Pending<()> {
        self.conn.set("/n", vec![0; bytes], Version::Any).start().and_then(|_| Ok(()))
    }
}

#[tokio::test]
async fn single_reads_wait_for_no_sizes_and_no_scan() {
    let rig = Rig::new().await;
    rig.hold_replies();
    let missing = (0..32).map(|n| Read::Children(ZkPath::root().child(&n.to_string())));
    let _scan = zkcells::internal::tree::read_batch(&rig.conn, missing.collect());
    rig.until_sent(32).await;
    rig.proxy.clear_log();
    let gets = join_all((0..700).map(|_| rig.conn.get_watch("/n").start()));
    assert!(rig.until_sent(700).await == [OpCode::GetData; 700]);
    rig.proxy.heal();
    assert!(gets.await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn a_read_never_overtakes_an_earlier_write_of_another_task() {
    let rig = Rig::new().await;
    rig.hold_replies();
    let _writes: Vec<_> = (0..1200).map(|_| rig.set(1)).collect();
    let read = rig.in_other_task(|rig| rig.conn.get("/n").start());
    rig.until_sent(1).await;
    rig.proxy.heal();
    assert_eq!(read.await.unwrap().stat.version, 1200);
}

#[tokio::test]
async fn the_requests_and_their_bytes_in_flight_are_limited() {
    for (count, bytes, expected) in [(12, 500_000, 8), (1200, 1, 1000)] {
        let rig = Rig::new().await;
        rig.hold_replies();
        let writes = try_join_all((0..count).map(|_| rig.set(bytes)));
        assert_eq!(rig.until_sent(expected).await.len(), expected);
        rig.proxy.heal();
        writes.await.unwrap();
    }
}

#[tokio::test]
async fn distant_reads_are_merged_until_a_reply_is_large() {
    let rig = Rig::new().await;
    rig.read_small_nodes().await;
    // The reads wait together behind these writes.
    let reads_of = async |path: &str| {
        rig.hold_replies();
        let _writes: Vec<_> = (0..1001).map(|_| rig.set(0)).collect();
        let gets = try_join_all(
            (0..32).flat_map(|_| [rig.conn.get(path).start(), rig.conn.get("/n").start()]),
        );
        rig.until_sent(1000).await;
        rig.proxy.heal();
        let sizes: Vec<_> = gets.await.unwrap().iter().map(|node| node.data.len()).collect();
        assert_eq!(sizes, [50_000, 0].repeat(32));
        rig.sent().split_off(1001)
    };
    rig.conn.create("/large", vec![0; 50_000], Mode::Persistent).await.unwrap();
    // A group asks for each node once. With a copy for each read, ZooKeeper 3.8.0 ran out of memory.
    assert_eq!(reads_of("/large").await, [OpCode::MultiRead; 8]);
    assert_eq!(reads_of("/large").await, [OpCode::GetData; 64]);
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn a_thousand_idempotent_writes_survive_a_distant_reconnect() {
        let rig = Rig::new().await;
        let conn = rig.conn.clone().with_timeout(Duration::from_secs(10)).with_idempotence();
        rig.hold_replies();
        let set = || zkcells::Multi::new().set("/n", "x", Version::Any);
        let writes = try_join_all((0..1000).map(|_| conn.multi(set()).start()));
        rig.until_sent(1000).await;
        rig.proxy.round_trip(Duration::from_millis(300));
        rig.proxy.cut();
        rig.proxy.heal();
        writes.await.unwrap();
    }
}
