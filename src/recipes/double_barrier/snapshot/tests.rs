use std::sync::Arc;

use super::*;
use crate::conn::{MemoryConn, MemoryQuorum};
use crate::node::Mode;
use crate::recipes::DoubleBarrier;

async fn seen(conn: &MemoryConn) -> Option<(Option<usize>, bool, Vec<(String, bool)>)> {
    let double = read_double_snapshot(conn, &ZkPath::new("/step").unwrap()).await.unwrap()?;
    let members = double.members.iter().map(|one| (one.id.clone(), one.inside)).collect();
    Some((double.parties, double.ready.is_some(), members))
}

#[tokio::test]
async fn waiting_members_are_distinguished_from_those_inside() {
    let quorum = MemoryQuorum::new();
    let conn = Arc::new(quorum.connect());
    assert_eq!(seen(&conn).await, None);
    let party = |id: &str| DoubleBarrier::new(conn.clone(), "/step", id, 2);
    let (b, a) = (party("b"), party("a"));
    let first = tokio::spawn(async move { b.enter().await });
    while seen(&conn).await.is_none() {
        tokio::task::yield_now().await;
    }
    assert_eq!(seen(&conn).await, Some((Some(2), false, vec![("b".into(), false)])));
    let _a = a.enter().await.unwrap();
    let _b = first.await.unwrap().unwrap();
    // Of another system, for the next round.
    conn.create("/step/go", "", Mode::Ephemeral).await.unwrap();
    let there = [("b", true), ("a", true), ("go", false)].map(|(id, at)| (id.to_owned(), at));
    assert_eq!(seen(&conn).await, Some((Some(2), true, there.into())));
}

#[tokio::test]
async fn other_children_are_not_a_double_barrier() {
    let conn = MemoryConn::new();
    conn.create("/step", "", Mode::Persistent).await.unwrap();
    conn.create("/step/a", "", Mode::Ephemeral).await.unwrap();
    assert_eq!(seen(&conn).await, None);
    conn.create("/step/ready", "", Mode::Persistent).await.unwrap();
    assert_eq!(seen(&conn).await, Some((None, true, vec![("a".into(), true)])));
}
