//! With local sessions, a write can be applied after its session has ended.

use std::sync::Arc;

use zkcells::fault::OpKind;
use zkcells::internal::LocalSessions;
use zkcells::recipes::{Counter, Lock, Queue};
use zkcells::{ConnExt as _, ErrorKind, MemoryConn, Mode, Version, ZkConn};
use zkcells_test_server::Server;
use zkcells_testkit::cells::aged_ensemble;
use zkcells_testkit::proxy::FaultProxy;
use zkcells_testkit::servers::Ensemble;

use crate::support::clients::{PATIENT, connect};
use crate::support::old_ensembles::{serve, set_after_loss};
use crate::support::{soon, until};

/// Returns a connection with a local session, and one whose session was upgraded.
async fn local_and_upgraded() -> [Arc<MemoryConn>; 2] {
    let conns = [(); 2].map(|()| {
        Arc::new(aged_ensemble().with_local_sessions(LocalSessions::Upgrading).connect())
    });
    conns[1].create("/member", "", Mode::Ephemeral).await.unwrap();
    conns
}

#[tokio::test]
async fn a_late_put_stores_no_second_item() {
    // The first put of a queue fails at first, because its directory is missing.
    for earlier in 0..2 {
        for conn in local_and_upgraded().await {
            let queue = Queue::new(conn.clone(), "/q");
            queue.put_all(vec!["earlier"; earlier]).await.unwrap();
            conn.drop_request(OpKind::Multi.below("/q/items/100"));
            queue.put("item").await.unwrap();
            conn.expire();
            assert!(!conn.deliver_dropped());
            assert_eq!(conn.fault_counts().dropped, 1);
            assert_eq!(queue.list().await.unwrap().len(), earlier + 1);
        }
    }
}

#[tokio::test]
async fn only_a_write_whose_late_copy_would_fail_is_sent_again() {
    for (conn, is_resumed) in local_and_upgraded().await.into_iter().zip([false, true]) {
        let counter = Counter::new(conn.clone(), "/n");
        counter.add(1).await.unwrap();
        conn.drop_request(OpKind::Multi);
        assert_eq!(counter.add(1).await.unwrap(), 2);
        conn.drop_request(OpKind::Set);
        if !is_resumed {
            // The next session might be on another ensemble, so only the caller may repeat the write.
            let err = conn.set("/n", "3", Version::Exact(2)).await.unwrap_err();
            assert_eq!(err.kind(), ErrorKind::OutcomeUnknown);
        }
        conn.set("/n", "3", Version::Exact(2)).await.unwrap();
        conn.drop_request(OpKind::Set);
        let err = conn.set("/n", "4", Version::Any).await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::OutcomeUnknown);
        conn.expire();
        assert!(conn.deliver_dropped());
        assert_eq!(conn.get("/n").await.unwrap().stat.version, 4);
    }
}

#[tokio::test]
async fn a_write_is_not_repeated_if_its_session_may_be_upgraded() {
    let options = Server::memory().with_members(3).with_local_sessions(LocalSessions::Upgrading);
    let (server, _) = serve(options.with_tree(r#"{"/zk/nyc/a": ""}"#).unwrap()).await;
    let member = server.address().to_string();
    assert_eq!(set_after_loss(member.clone(), Mode::PersistentSequential).await, Ok(()));
    assert_eq!(
        set_after_loss(member, Mode::EphemeralSequential).await,
        Err(ErrorKind::OutcomeUnknown)
    );
}

async fn assert_setting_is_named(conn: Arc<ZkConn>) {
    let queue = Queue::new(conn.clone(), "/work");
    queue.put("item").await.unwrap();
    let locked = Lock::new(conn, "/lock").acquire().await.map(drop);
    let taken = soon("the refusal", queue.take()).await.map(drop);
    for err in [locked.unwrap_err(), taken.unwrap_err()] {
        assert!(err.to_string().contains("localSessionsUpgradingEnabled"), "{err}");
    }
}

#[tokio::test]
async fn sessions_that_cannot_upgrade_name_the_setting() {
    let (server, _) =
        serve(Server::memory().with_members(3).with_local_sessions(LocalSessions::NotUpgrading))
            .await;
    for member in server.members() {
        assert_setting_is_named(connect(&member.address.to_string(), PATIENT).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_real_follower_that_forwards_a_put_late_stores_no_second_item() {
    let ensemble =
        Ensemble::start_with(3, "", "localSessionsEnabled=true\nsyncLimit=400\n").await.unwrap();
    let leader = ensemble.until_one_leads().await;
    let follower = leader % 3 + 1;
    let witness = connect(ensemble.addr(follower), PATIENT * 3).await;
    assert_setting_is_named(witness.clone()).await;
    assert_setting_is_named(connect(ensemble.addr(leader), PATIENT).await).await;

    let near = FaultProxy::start(ensemble.addr(follower)).await.unwrap();
    let far = FaultProxy::start(ensemble.addr(leader)).await.unwrap();
    far.refuse();
    let conn = connect(&format!("{},{}", near.addr(), far.addr()), PATIENT).await;
    let queue = Queue::new(conn.clone(), "/q");
    queue.put("first").await.unwrap();
    conn.sync("/").await.unwrap();
    ensemble.cut_from_peers(follower);
    let move_away = async {
        until("the put at the follower", || async {
            ensemble
                .ask(follower, "srvr")
                .await
                .is_some_and(|reply| !reply.contains("Outstanding: 0"))
        })
        .await;
        near.down();
        far.accept();
    };
    let (put, ()) = tokio::join!(queue.put("second"), move_away);
    put.unwrap();
    conn.sync("/").await.unwrap();
    ensemble.join_peers(follower);
    witness.sync("/").await.unwrap();
    assert_eq!(Queue::new(witness, "/q").list().await.unwrap().len(), 2);
}
