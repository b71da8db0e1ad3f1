//! Faults of holders.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use zkcells::fault::OpKind;
use zkcells::recipes::{Released, ShardLock};
use zkcells::{ConnExt as _, SessionOptions, ZkConn};
use zkcells_testkit::proxy::{Fate, FaultProxy};

use crate::recipes::shard_lock::{
    GRACE, TIMEOUT, WAIT, connect, connect_healthy, dir, names, on_servers, soon,
};
use crate::support::until;

mod real_time {
    use super::*;

    /// A worker without events reads again by itself.
    #[tokio::test]
    async fn a_lost_event_costs_at_most_a_session_timeout() {
        let (addrs, path) = on_servers("nyc").await;
        let proxy = FaultProxy::start(&addrs).await.unwrap();
        let faulty = connect(&proxy.addr()).await;
        let healthy = connect_healthy(&addrs).await;
        let shards = ShardLock::new(faulty.clone(), &path).with_wait_time(WAIT);
        let shard = shards.acquire().await.unwrap();
        let asked = tokio::spawn({
            let shard = shard.shard().clone();
            async move { shard.requested().await }
        });
        // The guard sets its watch in the background, after the publication.
        until("its watch", || async {
            let log = proxy.log();
            let mut latest = log.iter().rev().take_while(|entry| !entry.is_request(OpKind::Multi));
            latest.any(|entry| entry.is_request(OpKind::Read))
        })
        .await;
        faulty.sync(&path).await.unwrap();
        // The event of the join is delayed for longer than the test.
        proxy.late_event(Duration::from_secs(60));
        let newcomer = ShardLock::new(healthy, &path).with_wait_time(WAIT);
        let newcomer = tokio::spawn(async move { newcomer.acquire().await });
        let start = Instant::now();
        soon("the request", asked).await.unwrap().unwrap();
        let took = start.elapsed();
        println!("requested after {took:?}");
        assert!(proxy.log().iter().any(|entry| entry.fate == Fate::Late), "no event was delayed");
        assert!(took < TIMEOUT * 5 / 4 + GRACE, "{took:?}");
        shard.ack().await;
        let next = soon("the next range", newcomer).await.unwrap().unwrap();
        assert!(next.is_valid());
    }

    /// A worker that has lost its range may repeat the work. So the `ack` must not be sent later.
    #[tokio::test]
    async fn an_ack_is_not_sent_after_the_end_of_the_guard() {
        let (addrs, path) = on_servers("nyc").await;
        let proxy = FaultProxy::start(&addrs).await.unwrap();
        // The session lasts much longer than the guard.
        let long = SessionOptions::default().with_session_timeout(Duration::from_secs(6));
        let faulty =
            Arc::new(ZkConn::connect(&proxy.addr(), long.with_label("cell")).await.unwrap());
        let healthy = connect_healthy(&addrs).await;
        let locks =
            [faulty, healthy.clone()].map(|conn| ShardLock::new(conn, &path).with_wait_time(WAIT));
        let (shard, stays) = tokio::try_join!(locks[0].acquire(), locks[1].acquire()).unwrap();
        assert_eq!(shard.count(), 2);
        let node = shard.path().clone();
        let session = shard.session().clone();
        let deadline = shard.valid_until();
        proxy.down();
        proxy.until(|counts| counts.cut > 0 && counts.refused > 0).await;
        assert_eq!(soon("the end of the guard", shard.ack()).await, Released::Unconfirmed);
        assert!(deadline.is_past());
        proxy.accept();
        until("the end of its node", || async { healthy.exists(&node).await.unwrap().is_none() })
            .await;
        assert!(!session.state().is_over(), "the node was deleted by the end of its session");
        let left = names(&*healthy, &dir(&path)).await;
        assert!(!left.iter().any(|name| name.starts_with("ack-")), "{left:?}");
        assert!(stays.check().await.unwrap());
    }
}
