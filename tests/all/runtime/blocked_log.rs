//! A log subscriber that blocks, such as one that writes to a full pipe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tracing::Subscriber;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use zkcells::recipes::Lock;
use zkcells::{Conn as _, ConnExt as _, Mode, SessionOptions, Version, ZkConn};
use zkcells_testkit::cells::{LocalCells, fresh_root};

use crate::support::own_process::in_own_process;
use crate::support::soon;

const TIMEOUT: Duration = Duration::from_secs(60);
/// How long `close` waits for its last report.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

static IS_BLOCKED: AtomicBool = AtomicBool::new(false);

struct Blocks;

impl<S: Subscriber> Layer<S> for Blocks {
    fn on_event(&self, _: &tracing::Event<'_>, _: Context<'_, S>) {
        IS_BLOCKED.store(true, Ordering::SeqCst);
        loop {
            std::thread::park();
        }
    }
}

/// Waits on a thread that no connection uses.
async fn until(what: &str, is_so: impl Fn() -> bool) {
    soon(what, async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[test]
fn a_lock_is_held_while_the_log_subscriber_blocks() {
    in_own_process(a_lock_is_held_while_the_log_subscriber_blocks, hold_while_the_log_blocks());
}

async fn hold_while_the_log_blocks() {
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Blocks)).unwrap();
    let nyc = LocalCells::up().unwrap().addrs("nyc").unwrap();
    let options = SessionOptions::default().with_session_timeout(TIMEOUT);
    let conn = Arc::new(soon("the session", ZkConn::connect(&nyc, options)).await.unwrap());
    let path = format!("/{}", fresh_root());
    conn.create(&path, "", Mode::Persistent).await.unwrap();
    let guard = Lock::new(conn.clone(), &path).acquire().await.unwrap();
    until("the subscriber", || IS_BLOCKED.load(Ordering::SeqCst)).await;
    // Renewals run on the thread of all sessions, as pings do.
    let before = guard.valid_until();
    until("a renewal of the lock", || guard.valid_until() > before).await;
    assert!(guard.is_valid());
    guard.release().await;
    conn.delete(&path, Version::Any).await.unwrap();
    let start = Instant::now();
    soon("the end of the connection", conn.close()).await.unwrap();
    // A process may exit after `close`. So `close` waits for the log, but not forever.
    assert!(start.elapsed() >= FLUSH_TIMEOUT, "{:?}", start.elapsed());
}
