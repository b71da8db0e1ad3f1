use super::*;
use crate::conn::MemoryConn;
use crate::tree::{create_many, ensure_path, walk};

#[tokio::test]
async fn more_deletes_than_one_pass_remembers_are_planned_and_done() {
    let conn = MemoryConn::new();
    ensure_path(&conn, "/a").await.unwrap();
    let nodes = (0..3 * MAX_DELETES_PER_PASS).map(|n| (format!("/b/{}/{n}", n % 2), ""));
    create_many(&conn, nodes, Mode::Persistent).await.unwrap();
    let [source, target] = ["/a", "/b"].map(|path| Subtree::at(&conn, path).unwrap());
    for dry_run in [true, false] {
        let (options, mut deleted) = (SyncOptions { dry_run, ..SyncOptions::default() }, 0);
        let count = |step| deleted += usize::from(matches!(step, Step::Deleted(_)));
        sync(&source, &target, &options, count).await.unwrap();
        assert_eq!(deleted, 3 * MAX_DELETES_PER_PASS + 2);
        assert_eq!(walk(&conn, "/b").await.unwrap().is_empty(), !dry_run);
    }
}
