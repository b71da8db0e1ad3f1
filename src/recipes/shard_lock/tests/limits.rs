//! Sessions without room for another watch.

use super::*;
use crate::conn::Pending;
use crate::conn::options::SessionOptions;
use crate::model::{LeaveWatch, Op};

/// A connection whose session has no room for another watch.
fn full(conn: MemoryConn) -> Arc<Intercept<MemoryConn>> {
    Intercept::new(Arc::new(conn)).on(|request| match request.op {
        Op::Children(LeaveWatch::Yes) | Op::Get(LeaveWatch::Yes) | Op::Exists(LeaveWatch::Yes) => {
            Some(Pending::ready(Err(request.error(ErrorKind::TooManyWatches))))
        }
        _ => None,
    })
}

/// Without a watch, repeated reads find the request.
#[tokio::test(start_paused = true)]
async fn a_session_without_room_for_watches_sees_a_reshard_request() {
    for comes_first in [true, false] {
        let ensemble = MemoryEnsemble::new();
        // About one read in each session timeout.
        let options = SessionOptions::default().with_session_timeout(Duration::from_millis(200));
        let full = full(ensemble.connect_with(options));
        let held = ShardLock::new(full, BASE).with_wait_time(WAIT).acquire().await.unwrap();
        let (_other, second) = worker(&ensemble);
        let mut newcomer = Box::pin(second.acquire());
        let mut asked = Box::pin(held.requested());
        if !comes_first {
            assert!(asked.as_mut().until_stalled().is_none(), "no worker came yet");
        }
        assert!(newcomer.as_mut().until_stalled().is_none());
        tokio::time::timeout(Duration::from_secs(30), asked)
            .await
            .expect("it sees the request")
            .unwrap();
        assert_eq!(held.ack().await, Released::Released);
        assert!(newcomer.await.unwrap().is_valid());
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_without_room_for_watches_gets_its_turn() {
    let ensemble = MemoryEnsemble::new();
    let (_conn, first) = worker(&ensemble);
    let held = first.acquire().await.unwrap();
    let full = ShardLock::new(full(ensemble.connect()), BASE).with_wait_time(WAIT);
    let mut waits = Box::pin(full.acquire());
    assert!(waits.as_mut().until_stalled().is_none());
    held.release().await;
    let got = tokio::time::timeout(Duration::from_secs(30), waits).await.expect("it acquires");
    assert_eq!(got.unwrap().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_without_room_for_watches_is_not_reported_as_an_outage() {
    let ensemble = MemoryEnsemble::new();
    let limit = Duration::from_secs(5);
    let _held = worker(&ensemble).1.acquire().await.unwrap();
    let waiter = ShardLock::new(full(ensemble.connect()), BASE);
    let err = waiter.acquire().within(limit).await.unwrap_err();
    assert!(err.to_string().contains("it waits for 1 of"), "{err}");
}
