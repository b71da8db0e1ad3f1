//! Fresh reads of a cache see every confirmed write, also on a leader that does not know yet that others have
//! replaced it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use zkcells::{
    CacheOptions, CachedConn, ConnExt as _, ErrorKind, Mode, Read, ReadReply, Version, ZkPath,
};
use zkcells_testkit::cells::fresh_root;

use crate::support::clients::connect;
use crate::support::random::{pause, rounds};
use crate::support::shared::{ensemble, heal};
use crate::support::{soon, within};

/// Sessions survive the election of another leader.
const TIMEOUT: Duration = Duration::from_secs(30);

fn number(data: &[u8]) -> u64 {
    std::str::from_utf8(data).unwrap().parse().unwrap()
}

/// What the tasks share.
struct Shared {
    path: ZkPath,
    /// The last number whose write was confirmed.
    confirmed: AtomicU64,
    reads: AtomicU64,
    is_over: AtomicBool,
}

impl Shared {
    /// Writes one number after the other.
    async fn write(&self, addrs: &str) {
        let conn = connect(addrs, Duration::from_secs(4)).await;
        for number in 1.. {
            // A write of unknown outcome may be applied, and is repeated with the same number.
            while let Err(err) = conn.set(&self.path, number.to_string(), Version::Any).await {
                assert_ne!(err.kind(), ErrorKind::NoNode);
            }
            self.confirmed.store(number, Ordering::SeqCst);
            if self.is_over.load(Ordering::SeqCst) {
                return;
            }
            pause().await;
        }
    }

    /// Reads with the same connection as other tasks.
    async fn read(&self, conn: &CachedConn) {
        while !self.is_over.load(Ordering::SeqCst) {
            self.read_once(conn).await;
            pause().await;
        }
    }

    async fn read_once(&self, conn: &CachedConn) {
        let confirmed = self.confirmed.load(Ordering::SeqCst);
        // Fails while the server has no majority.
        let Ok(fresh) = conn.fresh(Read::Get(self.path.clone())).await else { return };
        let ReadReply::Node(node) = fresh.reply else { panic!("{fresh:?}") };
        let read = number(&node.data);
        assert!(read >= confirmed, "a fresh read returned {read} after {confirmed}");
        self.reads.fetch_add(1, Ordering::SeqCst);
    }
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn fresh_reads_see_all_confirmed_writes_after_a_leader_was_replaced() {
        let ensemble = ensemble().await;
        let path = ZkPath::new(format!("/{}", fresh_root())).unwrap();
        connect(&ensemble.addrs(), TIMEOUT)
            .await
            .create(&path, "0", Mode::Persistent)
            .await
            .unwrap();
        let shared = Arc::new(Shared {
            path,
            confirmed: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            is_over: AtomicBool::new(false),
        });
        let writer = shared.clone();
        let addrs = ensemble.addrs();
        let mut tasks = vec![tokio::spawn(async move { writer.write(&addrs).await })];
        for server in 1..=3 {
            let conn = connect(ensemble.addr(server), TIMEOUT).await;
            let conn = CachedConn::new(conn, CacheOptions::default());
            for _ in 0..8 {
                let conn = conn.clone();
                let reader = shared.clone();
                tasks.push(tokio::spawn(async move { reader.read(&conn).await }));
            }
        }

        // The control: ZooKeeper's own `sync`, and then a read.
        let mut stale = 0;
        let mut round = 0;
        while round < rounds(2, 12) || stale == 0 {
            round += 1;
            assert!(round < 30, "the control was never stale");
            let old = ensemble.until_one_leads().await;
            let control = zookeeper_client::Client::connector()
                .with_session_timeout(TIMEOUT)
                .connect(ensemble.addr(old))
                .await
                .unwrap();
            let idle = CachedConn::new(
                connect(ensemble.addr(old), TIMEOUT).await,
                CacheOptions::default(),
            );
            shared.read_once(&idle).await;
            match round % 3 {
                // Its traffic to the others stops, and it notices that after some seconds.
                0 => ensemble.cut_from_peers(old),
                // The others notice that first.
                1 => ensemble.abandon_leader(old),
                // It stands still, as after a long garbage collection, and never noticed anything.
                _ => ensemble.stop(old),
            }
            ensemble.until_another_leads(old).await;
            let before = shared.confirmed.load(Ordering::SeqCst);
            soon("a write", async {
                while shared.confirmed.load(Ordering::SeqCst) < before + 2 {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            })
            .await;
            let confirmed = shared.confirmed.load(Ordering::SeqCst);
            // The readers of a replaced leader may still wait for an earlier read.
            let reader = shared.clone();
            tasks.push(tokio::spawn(async move { reader.read_once(&idle).await }));
            let synced = control.sync("/");
            let read = control.get_data(shared.path.as_str());
            // The control is stale more often if its requests wait at the server when the server resumes.
            tokio::time::sleep(Duration::from_millis(100)).await;
            ensemble.cont(old);
            // A leader that has resigned does not respond.
            let replies = tokio::time::timeout(
                Duration::from_secs(3),
                futures::future::try_join(synced, read),
            );
            if let Ok(Ok(((), (data, _)))) = replies.await {
                stale += usize::from(number(&data) < confirmed);
            }
            ensemble.join_peers(old);
            heal(&ensemble).await;
        }
        let enough = rounds(1000, 100_000) as u64;
        within(Duration::from_secs(300), "enough reads", async {
            while shared.reads.load(Ordering::SeqCst) < enough {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
        shared.is_over.store(true, Ordering::SeqCst);
        for done in join_all(tasks).await {
            done.unwrap();
        }
        let reads = shared.reads.load(Ordering::SeqCst);
        println!("{reads} fresh reads, none stale; ZooKeeper's own sync: {stale} of {round} stale");
    }
}
