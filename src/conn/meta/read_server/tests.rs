use super::*;
use crate::conn::{ConnExt as _, MemoryConn};
use crate::path::ZkPath;

#[tokio::test]
async fn a_failed_read_does_not_undo_the_switch_to_the_cell() {
    let conn = ReadServer(Arc::new(Inner {
        cell: Arc::new(MemoryConn::new()),
        server: ZkConn::new("127.0.0.1:1", SessionOptions::default()).unwrap(),
        to_server: Rebase::new(ZkPath::root(), ZkPath::new("/zk/nyc").unwrap()),
        target: Mutex::new(ReadTarget::Server),
    }));
    let read = conn.get("/");
    let _watched = conn.get_watch("/").await.unwrap();
    read.await.unwrap();
    assert!(matches!(*conn.0.target.lock().unwrap(), ReadTarget::Cell(None)));
}
