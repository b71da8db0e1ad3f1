use super::*;
use crate::conn::MemoryConn;
use crate::node::Mode;
use crate::spy::Spy;
use crate::tree;

async fn nodes(sizes: impl Iterator<Item = usize>) -> (MemoryConn, Vec<ZkPath>) {
    let conn = MemoryConn::new();
    let nodes: Vec<_> = sizes
        .enumerate()
        .map(|(n, size)| (ZkPath::new(format!("/d/{n:05}")).unwrap(), vec![b'x'; size]))
        .collect();
    tree::create_many(&conn, nodes.clone(), Mode::Persistent).await.unwrap();
    (conn, nodes.into_iter().map(|(path, _)| path).collect())
}

#[tokio::test]
async fn small_nodes_are_read_in_two_round_trips() {
    let (conn, paths) = nodes((0..2000).map(|n| n % 7)).await;
    let spy = Arc::new(Spy::new(conn));
    let mut ahead = ReadAhead::new(spy.clone(), paths);
    assert_eq!(ahead.next_replies().await.unwrap().len(), MAX_NODES_PER_REQUEST);
    assert_eq!(spy.take().len(), INITIAL_IN_FLIGHT);
    let mut sizes: Vec<usize> = (0..MAX_NODES_PER_REQUEST).map(|n| n % 7).collect();
    sizes.extend(ahead.next_replies().await.unwrap().iter().flatten().map(|node| node.data.len()));
    assert_eq!(spy.take().len(), 2000_usize.div_ceil(MAX_NODES_PER_REQUEST) - INITIAL_IN_FLIGHT);
    while let Some(replies) = ahead.next_replies().await {
        sizes.extend(replies.iter().flatten().map(|node| node.data.len()));
    }
    assert!(sizes.into_iter().eq((0..2000).map(|n| n % 7)));
}

#[tokio::test]
async fn buffered_replies_are_bounded_if_large_nodes_follow_small_ones() {
    let sizes = || (0..300).map(|n| if n < 64 { 1 } else { 1_000_000 });
    let (conn, paths) = nodes(sizes()).await;
    let mut ahead = ReadAhead::new(Arc::new(conn), paths);
    let mut seen = Vec::new();
    while let Some(replies) = ahead.next_replies().await {
        // Simulates a slow output: all pending replies arrive meanwhile.
        while ahead.pending.iter().any(|(_, task)| !task.0.is_finished()) {
            tokio::task::yield_now().await;
        }
        assert!(ahead.buffered.load(Ordering::Relaxed) <= MAX_BUFFERED_BYTES);
        seen.extend(replies.iter().flatten().map(|node| node.data.len()));
    }
    assert!(seen.into_iter().eq(sizes()));
}
