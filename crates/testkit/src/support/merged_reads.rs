//! Makes reads wait together, so that a connection can merge them, and counts the requests that it sends.

use zkcells::ZkConn;

use super::disconnect;
use crate::proxy::{Direction, FaultProxy, OpCode};

/// Counts the requests with `op` that `proxy` has seen.
pub fn requests(proxy: &FaultProxy, op: OpCode) -> usize {
    let log = proxy.log();
    log.iter()
        .filter(|entry| entry.direction == Direction::ToServer && entry.op == Some(op))
        .count()
}

/// Makes the calls of `queue` while `conn` is disconnected, so that they wait together.
pub async fn queued<T>(proxy: &FaultProxy, conn: &ZkConn, queue: impl FnOnce() -> T) -> T {
    disconnect(proxy, conn).await;
    let calls = queue();
    proxy.clear_log();
    proxy.accept();
    calls
}
