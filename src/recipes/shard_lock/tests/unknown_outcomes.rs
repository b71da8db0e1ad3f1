//! Workers' nodes that exist although the request to create them failed.

use super::*;
use crate::conn::Pending;
use crate::model::{MultiOp, Op};

/// A connection that applies the first transaction with a worker's node, and replies with an error. Also
/// returns how many such transactions are left.
fn refused_but_applied(
    ensemble: &MemoryEnsemble,
    kind: ErrorKind,
) -> (Arc<Intercept<MemoryConn>>, Arc<AtomicUsize>) {
    let inner = Arc::new(ensemble.connect());
    let left = Arc::new(AtomicUsize::new(1));
    let conn = Intercept::new(inner.clone());
    let count = left.clone();
    let is_own =
        |op: &MultiOp| matches!(op, MultiOp::Create { options, .. } if options.mode.is_ephemeral());
    conn.on(move |request| {
        let joins = matches!(&request.op, Op::Multi(ops) if ops.iter().any(is_own));
        if !joins || count.swap(0, Ordering::SeqCst) == 0 {
            return None;
        }
        let pending = inner.call(request.clone());
        let err = request.error(kind).after_write_if(kind == ErrorKind::Contended);
        Some(Pending::new(async move {
            drop(pending.await);
            Err(err)
        }))
    });
    (conn, left)
}

#[tokio::test(start_paused = true)]
async fn a_node_created_in_spite_of_an_error_does_not_stay() {
    for kind in [ErrorKind::Contended, ErrorKind::OutcomeUnknown] {
        let ensemble = MemoryEnsemble::new();
        let (conn, left) = refused_but_applied(&ensemble, kind);
        let lock = ShardLock::new(conn.clone(), BASE).with_wait_time(WAIT);
        let shard = lock.acquire().await.unwrap();
        assert_eq!(left.load(Ordering::SeqCst), 0);
        assert_eq!(names(&conn.inner(), DIR).await, [shard.path().name()], "{kind:?}");
        shard.release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_created_in_spite_of_an_error_ends_with_its_wait() {
    for kind in [ErrorKind::Contended, ErrorKind::OutcomeUnknown] {
        let ensemble = MemoryEnsemble::new();
        let (conn, left) = refused_but_applied(&ensemble, kind);
        let lock = ShardLock::new(conn.clone(), BASE).with_wait_time(WAIT);
        // Dropped as soon as the request was sent.
        drop(Box::pin(async { lock.acquire().await.map(drop) }).until_stalled());
        until(async || left.load(Ordering::SeqCst) == 0).await;
        let other = ensemble.connect();
        until(async || workers(&other).await.is_empty()).await;
    }
}
