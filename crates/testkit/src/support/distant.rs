//! An in-memory connection on which each call takes one round trip.
//!
//! It counts how often callers wait, and not how a session splits their reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use zkcells::conn::plumbing::{Op, Reply};
use zkcells::{Conn, Intercept, MemoryConn, Pending, ReadReply, Result, ZkPath};

use super::table::Table;

const ROUND_TRIP: Duration = Duration::from_millis(50);

/// More than one page of a plan.
pub const LEAVES: usize = 9000;

/// Returns the leaves of the tree `top`. Each has one byte.
pub fn leaves(top: &str) -> Vec<(ZkPath, &'static str)> {
    (0..LEAVES).map(|n| (ZkPath::new(format!("{top}/{}/n{n}", n % 90)).unwrap(), "x")).collect()
}

/// Delays each reply of `near`, and adds the bytes of data in batches to `downloaded`.
pub fn distant(near: Arc<MemoryConn>, downloaded: Arc<AtomicUsize>) -> Arc<dyn Conn> {
    Intercept::new(near.clone()).on(move |request| {
        // A session request is not sent to a server.
        if matches!(request.op, Op::Session | Op::Namespace) {
            return None;
        }
        let arrival = sleep(ROUND_TRIP);
        let reply = near.call(request.clone());
        let downloaded = downloaded.clone();
        Some(Pending::new(async move {
            let reply = reply.await;
            arrival.await;
            if let Ok(Reply::Many(replies)) = &reply {
                for one in replies {
                    if let Ok(ReadReply::Node(node)) = one {
                        downloaded.fetch_add(node.data.len(), Ordering::SeqCst);
                    }
                }
            }
            reply
        }))
    })
}

/// Does the `work` of each row on a distant connection to `near`. It needs a paused clock.
///
/// A row has the name of the work, the most round trips that it may take, and the most bytes of data that it may read.
pub async fn check_round_trips(
    near: Arc<MemoryConn>,
    rows: &[(&str, u128, usize)],
    work: impl AsyncFn(&str, Arc<dyn Conn>) -> Result<()>,
) {
    let downloaded = Arc::new(AtomicUsize::new(0));
    let far = distant(near, downloaded.clone());
    let mut table = Table::default();
    for &(name, max_round_trips, max_bytes) in rows {
        let start = Instant::now();
        let result = Box::pin(work(name, far.clone())).await;
        let round_trips = start.elapsed().as_millis() / ROUND_TRIP.as_millis();
        let bytes = downloaded.swap(0, Ordering::SeqCst);
        if result.is_err() || round_trips > max_round_trips || bytes > max_bytes {
            let expected = format!("Ok within {max_round_trips} round trips and {max_bytes} bytes");
            table.fail(name, (result, round_trips, bytes), expected);
        }
    }
}
