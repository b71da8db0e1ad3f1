//! A recipe call that fails after a lasting effect does not claim that a retry is safe.

use std::sync::Arc;
use std::time::Duration;

use zkcells::conn::plumbing::{Op, Request};
use zkcells::recipes::{DoubleBarrier, PidNode, PidPolicy, Queue, QueueLock};
use zkcells::{
    Conn as _, ErrorKind, Intercept, MemoryConn, MemoryEnsemble, Mode, Multi, MultiOp, Pending,
};

const LIMIT: Duration = Duration::from_secs(1);

/// Returns a session that applies the requests that `is_lost` accepts, but never replies to them.
fn without_replies(
    ensemble: &MemoryEnsemble,
    is_lost: fn(&Request) -> bool,
) -> Arc<Intercept<MemoryConn>> {
    let conn = Arc::new(ensemble.connect());
    Intercept::new(conn.clone()).on(move |request| {
        let reply = is_lost(request).then(|| conn.call(request.clone()))?;
        Some(Pending::new(async move {
            let _unclaimed = reply;
            std::future::pending().await
        }))
    })
}

#[tokio::test(start_paused = true)]
async fn a_party_that_times_out_may_have_been_counted() {
    let barrier = DoubleBarrier::new(MemoryConn::new(), "/barrier", "a", 2);
    let err = barrier.enter().within(LIMIT).await.unwrap_err();
    assert!(err.is_transient() && !err.is_safe_to_retry(), "{err}");
}

#[tokio::test(start_paused = true)]
async fn a_pid_node_that_times_out_may_have_replaced_another() {
    let ensemble = MemoryEnsemble::new();
    let _old = PidNode::new(ensemble.connect(), "/pid").hold().await.unwrap();
    let conn = without_replies(&ensemble, |request| request.op.is_write());
    for (policy, is_safe) in [(PidPolicy::Wait, true), (PidPolicy::Replace, false)] {
        let node = PidNode::new(conn.clone(), "/pid").with_policy(policy);
        let err = node.hold().within(LIMIT).await.unwrap_err();
        assert_eq!(err.is_safe_to_retry(), is_safe, "{err}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_queue_lock_that_times_out_has_given_up_its_node() {
    let ensemble = MemoryEnsemble::from_json(r#"{"/queue/a": "", "/queue/b": ""}"#).unwrap();
    let lock = QueueLock::new(ensemble.connect(), "/queue/b");
    assert!(lock.turn().within(LIMIT).await.unwrap_err().is_safe_to_retry());
    assert!(!lock.acquire().within(LIMIT).await.unwrap_err().is_safe_to_retry());
}

#[tokio::test(start_paused = true)]
async fn the_first_copy_of_an_ack_may_still_be_applied() {
    let conn = Intercept::new(Arc::new(MemoryConn::new()));
    let queue = Queue::new(conn.clone(), "/queue");
    queue.put("job").await.unwrap();
    let mut claim = queue.take().await.unwrap();
    let mut kinds = [ErrorKind::OutcomeUnknown, ErrorKind::NotSent].into_iter();
    conn.on(move |request| {
        let Op::Multi(ops) = &request.op else { return None };
        ops.iter().map(MultiOp::path).find(|path| **path == "/result")?;
        Some(Pending::ready(Err(request.error(kinds.next()?))))
    });
    let result = Multi::new().create("/result", "", Mode::Persistent);
    assert!(claim.ack_with(result).await.unwrap_err().may_have_applied());
}
