use super::*;
use crate::conn::MemoryConn;
use crate::node::Mode;
use crate::request::{LeaveWatch, Op};
use crate::spy::{Spy, refuse};

#[tokio::test]
async fn without_room_for_a_watch_nodes_are_still_read() {
    let full = Spy::meddling(MemoryConn::new(), |request, _| match request.op {
        Op::Exists(LeaveWatch::Yes) | Op::Get(LeaveWatch::Yes) => {
            refuse(request, ErrorKind::TooManyWatches)
        }
        Op::Children(LeaveWatch::Yes) => refuse(request, ErrorKind::TooManyWatches),
        _ => None,
    });
    full.create("/a", "7", Mode::Persistent).await.unwrap();
    let path = ZkPath::new("/a").unwrap();
    let (stat, there) = exists(&full, path.clone()).await.unwrap();
    let (node, got) = get(&full, path.clone()).await.unwrap();
    let (listed, children) = children(&full, path).await.unwrap();
    assert!(stat.is_some() && node.data == "7" && listed.names.is_empty());
    for hint in [there, got, children] {
        assert_eq!(hint.due().await, None);
    }
}

#[tokio::test]
async fn a_watch_returns_its_event() {
    let conn = MemoryConn::new();
    let (stat, made) = exists(&conn, ZkPath::new("/a").unwrap()).await.unwrap();
    conn.create("/a", "", Mode::Persistent).await.unwrap();
    assert_eq!((stat, made.due().await), (None, Some(EventKind::Created)));
}
