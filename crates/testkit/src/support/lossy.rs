//! In-memory connections that lose writes, and trees to copy or remove through them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::TryStreamExt as _;
use zkcells::conn::plumbing::Request;
use zkcells::tree::ScanOptions;
use zkcells::{
    Acl, Conn, ErrorKind, Intercept, MemoryConn, MemoryEnsemble, Mode, Pending, Result, ZkPath,
    internal, tree,
};

/// What happens to a write whose outcome stays unknown.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fate {
    Applied,
    Dropped,
    /// It arrives just before the next write, as from a follower that was frozen.
    Late,
}

pub const FATES: [Fate; 3] = [Fate::Applied, Fate::Dropped, Fate::Late];

/// Returns a connection that loses the writes that `is_lost` accepts, and then calls `meddle` as another client.
pub fn lossy(
    conn: MemoryConn,
    fate: Fate,
    mut is_lost: impl FnMut(&Request) -> bool + Send + 'static,
    meddle: fn(&MemoryConn),
) -> Arc<Intercept<MemoryConn>> {
    let conn = Arc::new(conn);
    let mut late = None;
    Intercept::new(conn.clone()).on(move |request| {
        if !request.op.is_write() {
            return None;
        }
        if let Some(late) = late.take() {
            drop(conn.call(late));
        }
        if !is_lost(request) {
            return None;
        }
        match fate {
            Fate::Applied => drop(conn.call(request.clone())),
            Fate::Dropped => {}
            Fate::Late => late = Some(request.clone()),
        }
        meddle(&conn);
        Some(Pending::ready(Err(request.error(ErrorKind::OutcomeUnknown))))
    })
}

/// Returns a filter that accepts only write number `lost`, and the count of the writes.
pub fn nth_write(lost: usize) -> (impl FnMut(&Request) -> bool + Send, Arc<AtomicUsize>) {
    let writes = Arc::new(AtomicUsize::new(0));
    let counted = writes.clone();
    (move |_: &Request| counted.fetch_add(1, Ordering::Relaxed) == lost, writes)
}

/// Creates `count` nodes with `data`, spread over three parents below `top`.
pub async fn fill(conn: &dyn Conn, top: &str, count: usize, data: &str) {
    let nodes = (0..count).map(|n| (format!("{top}/{}/{n}", n % 3), data));
    tree::create_many(conn, nodes, Mode::Persistent).await.unwrap();
}

/// Returns what a sync copies of the subtree `top`.
pub async fn dump(conn: &dyn Conn, top: &str) -> Vec<(String, Vec<u8>, Vec<Acl>)> {
    let roots = vec![ZkPath::new(top).unwrap()];
    let entries = internal::tree::scan_all(conn, roots, ScanOptions::default().including_acls());
    let row = |it: tree::Entry| (it.path.as_str()[top.len()..].into(), it.data.to_vec(), it.acl);
    entries.map_ok(row).try_collect().await.unwrap()
}

/// Returns a connection that loses its write number `lost`, and then leads to `second`, as a forwarded port may.
fn switching(
    first: MemoryConn,
    lost: usize,
    second: Arc<MemoryConn>,
) -> Arc<Intercept<MemoryConn>> {
    let mut writes = 0;
    Intercept::new(Arc::new(first)).on(move |request| {
        if writes > lost {
            return Some(second.call(request.clone()));
        }
        writes += usize::from(request.op.is_write());
        (writes > lost).then(|| Pending::ready(Err(request.error(ErrorKind::OutcomeUnknown))))
    })
}

/// Asserts that `operation` gives up soon if each write is lost. The nodes `/a/n` and `/b/c` exist.
pub async fn assert_gives_up(operation: impl AsyncFnOnce(&dyn Conn) -> Result<()>) {
    let conn = MemoryEnsemble::from_json(r#"{"/a/n": "", "/b/c": ""}"#).unwrap().connect();
    let mut writes = 0;
    let is_lost = move |_: &Request| {
        writes += 1;
        assert!(writes < 10);
        true
    };
    let conn = lossy(conn, Fate::Dropped, is_lost, |_| {});
    assert_eq!(operation(&conn).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
}

/// Returns a connection to the trees `/a` and `/b/c`, which differ by one create and one delete.
pub fn two_trees() -> MemoryConn {
    // The new node is too large to share a transaction with the delete.
    let trees = format!(r#"{{"/a/new": "{}", "/b/c/extra": ""}}"#, "x".repeat(70_000));
    MemoryEnsemble::from_json(&trees).unwrap().connect()
}

/// Asserts that `operation` on [`two_trees`] stops if a lost write is followed by a session in another ensemble.
pub async fn assert_stops_in_another_ensemble(operation: impl AsyncFn(&dyn Conn) -> Result<()>) {
    for lost in 0..2 {
        let second = Arc::new(MemoryConn::new());
        fill(&second, "/other", 10, "").await;
        for path in ["/a/new", "/b/c/extra"] {
            tree::ensure_path(&second, path).await.unwrap();
        }
        // In-memory ensembles give out the same session ids.
        second.expire();
        let before = dump(&second, "/b").await;
        let conn = switching(two_trees(), lost, second.clone());
        assert_eq!(operation(&conn).await.unwrap_err().kind(), ErrorKind::WrongEnsemble, "{lost}");
        assert!(dump(&second, "/b").await == before, "{lost}");
    }
}
