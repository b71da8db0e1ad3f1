use std::sync::Arc;

use super::*;
use crate::conn::{ConnExt as _, MemoryConn};
use crate::recipes::CyclicBarrier;

#[tokio::test]
async fn waiters_and_breaks_are_shown() {
    let conn = Arc::new(MemoryConn::new());
    let path = ZkPath::new("/phase").unwrap();
    let seen = || async {
        let data = conn.get(&path).await.unwrap().data;
        read_cyclic_snapshot(&conn, &path, &data).await.unwrap().unwrap()
    };
    let barrier = CyclicBarrier::new(conn.clone(), &path, 2);
    let first = tokio::spawn({
        let barrier = barrier.clone();
        async move { barrier.wait().await }
    });
    while barrier.waiting().await.unwrap() == 0 {
        tokio::task::yield_now().await;
    }
    let one = seen().await;
    assert_eq!((one.generation, one.parties, one.tolerant, one.arrived.len()), (0, 2, false, 1));
    let first_party = one.arrived[0].clone();
    assert_eq!(first_party.owner.unwrap().pid, std::process::id());
    assert!(first_party.stat.unwrap().is_ephemeral() && one.broken.is_none());
    first.abort();
    while !barrier.is_broken().await.unwrap() {
        tokio::task::yield_now().await;
    }
    let two = seen().await;
    assert!(two.broken.unwrap().contains("gave up"));
    assert!(two.arrived.is_empty());
    assert!(read_cyclic_snapshot(&conn, &path, b"{}").await.unwrap().is_none());
}
