use super::*;
use crate::conn::{ConnExt as _, MemoryConn};
use crate::path::ZkPath;

fn through(server: &str, target: ReadTarget) -> ReadServer {
    ReadServer(Arc::new(Inner {
        cell: Arc::new(MemoryConn::new()),
        server: ZkConn::new(server, SessionOptions::default()).unwrap(),
        to_server: Rebase::new(ZkPath::root(), ZkPath::new("/zk/nyc").unwrap()),
        target: Mutex::new(target),
    }))
}

#[tokio::test]
async fn a_failed_read_does_not_undo_the_switch_to_the_cell() {
    let conn = through("127.0.0.1:1", ReadTarget::Server);
    let read = conn.get("/");
    let _watched = conn.get_watch("/").await.unwrap();
    read.await.unwrap();
    assert!(matches!(*conn.0.target.lock().unwrap(), ReadTarget::Cell(None)));
}

#[tokio::test]
async fn a_read_server_that_is_still_down_after_the_fallback_fails_no_read() {
    let conn = through("127.0.0.1:1", ReadTarget::Cell(Some(Deadline::now())));
    conn.get("/").await.unwrap();
}
