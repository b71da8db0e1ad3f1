//! The simple, the double and the cyclic barrier.

mod cyclic;
mod cyclic_races;
mod double;
mod double_faults;
mod double_races;
pub(crate) mod faults;
mod history;
mod interleaved;
mod mixed;
mod requests;
mod simple;
mod watch_limit;

use std::sync::Arc;
use std::time::Duration;

use zkcells::conn::plumbing::{Op, Request};
use zkcells::{Conn, Error, ErrorKind, MemoryConn, MemoryEnsemble, MultiOp, SessionOptions};

use crate::support::soon;

/// Starts a task.
fn spawned<T: Send + 'static>(
    future: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> tokio::task::JoinHandle<Result<T, Error>> {
    tokio::spawn(future)
}

/// Waits for the result of a task.
async fn end<T>(
    what: &str,
    task: tokio::task::JoinHandle<Result<T, Error>>,
) -> Result<T, ErrorKind> {
    soon(what, task).await.unwrap().map_err(|err| err.kind())
}

fn connect(ensemble: &MemoryEnsemble, timeout: Duration) -> Arc<MemoryConn> {
    Arc::new(ensemble.connect_with(SessionOptions::default().with_session_timeout(timeout)))
}

/// Runs other tasks until they wait for each other.
async fn settled(conn: &dyn Conn, path: &str) {
    use zkcells::ConnExt as _;
    for _ in 0..20 {
        conn.sync(path).await.unwrap();
        tokio::task::yield_now().await;
    }
}

/// Whether a transaction deletes `path`.
fn deletes(request: &Request, path: &str) -> bool {
    let of_path = |op: &MultiOp| matches!(op, MultiOp::Delete { path: of, .. } if of == path);
    matches!(&request.op, Op::Multi(ops) if ops.iter().any(of_path))
}

/// Whether a transaction creates `path`.
fn creates(request: &Request, path: &str) -> bool {
    let of_path = |op: &MultiOp| matches!(op, MultiOp::Create { path: of, .. } if of == path);
    matches!(&request.op, Op::Multi(ops) if ops.iter().any(of_path))
}
