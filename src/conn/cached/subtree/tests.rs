use super::*;
use crate::cells::Cells;
use crate::conn::meta::MetaConn;

#[tokio::test]
async fn unknown_cells_take_bounded_memory_and_displace_no_known_one() {
    let cells = Cells::builder().cell("nyc", "memory:").build().unwrap();
    let subtrees = Subtrees::new(Arc::new(MetaConn::new(cells)), Box::new(|_| {}));
    subtrees.watched("/").await;
    for number in 0..4 * MAX_SUBTREES {
        subtrees.of(&format!("/zk/unknown{number}")).unwrap();
    }
    let deadline = Deadline::after(Duration::from_secs(30));
    while subtrees.shared.known.read().unwrap().len() > MAX_SUBTREES {
        assert!(!deadline.is_past(), "unknown cells are kept");
        sleep(Duration::from_millis(5)).await;
    }
    subtrees.watched("/zk/nyc").await;
    assert!(subtrees.ticket(&ZkPath::new("/zk/nyc/a").unwrap()).is_some());
}
