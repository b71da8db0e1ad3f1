//! A replicated cell: the same tree on several quorums. [`crate::replication`] describes the protocol.
//!
//! | module | question |
//! |---|---|
//! | `nodes` | What does each quorum store about itself? |
//! | `survey` | Which quorum is the primary, and which are valid replicas? |
//! | `route` | Where does a call go, and when must it wait? |
//! | `write`, `confirm` | How is a write guarded, and when do replicas have it? |
//! | `replicator`, `apply` | Which process copies changes to a replica, and how? |
//! | `relayed` | How does a gateway find the primary, and have its clients' writes confirmed? |
//! | `compare` | Where do replicas differ? |
//! | `admin`, `promote` | How do operators change the cell? |

mod admin;
mod apply;
mod compare;
mod confirm;
mod nodes;
mod options;
mod promote;
#[cfg(feature = "serve")]
mod relayed;
mod replicator;
mod route;
mod topology;
mod write;

use std::fmt;
use std::sync::{Arc, Once};

use futures::future::{join, join_all, join3};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub use self::admin::{Existing, Lag, QuorumStatus, Role};
pub use self::options::{GlobalOptions, Replicate};
pub use self::promote::Promotion;
#[cfg(feature = "serve")]
pub(crate) use self::relayed::Primary;

use self::confirm::Confirmations;
use self::route::{Gate, Route};
use super::{Conn, Pending};
use crate::model::{Error, ErrorKind, Reply, Request};
use crate::runtime::background::Background;

/// The thread of all replicated cells. Copying a large tree must not delay sessions or guards.
static THREAD: Background = Background::new("zkcells-global", || {});

/// A connection to a replicated cell: one tree on several quorums.
///
/// Calls go to the primary, also after a promotion. Replicas follow its tree, and a write returns when
/// [enough](GlobalOptions::require) of them have it. See [`replication`](crate::replication).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), zkcells::Error> {
/// use std::sync::Arc;
/// use zkcells::{Conn, ConnExt, GlobalConn, GlobalOptions, MemoryQuorum, Mode};
/// let quorums = [MemoryQuorum::new(), MemoryQuorum::new()];
/// let conns = quorums.iter().map(|quorum| Arc::new(quorum.connect()) as Arc<dyn Conn>);
/// let conn = GlobalConn::new(conns, GlobalOptions::default());
/// conn.init().await?;
/// conn.create("/motd", "hello", Mode::Persistent).await?;
/// assert_eq!(quorums[1].connect().get("/motd").await?.data, "hello");
///
/// assert_eq!(conn.promote(Default::default()).await?, 2);
/// assert_eq!(conn.get("/motd").await?.data, "hello");
/// # Ok(()) }
/// ```
pub struct GlobalConn(Arc<Shared>);

/// The state that a `GlobalConn` shares with its background tasks. The submodules add its methods.
struct Shared {
    quorums: Vec<Arc<dyn Conn>>,
    options: GlobalOptions,
    gate: Mutex<Gate>,
    /// Signals that a call has been queued in the `Gate`.
    queued: Notify,
    /// The verified primary.
    route: watch::Sender<Option<Arc<Route>>>,
    /// For each quorum: its member id if it is a valid replica, or else why not.
    replicas: watch::Sender<Vec<Result<String, Error>>>,
    confirmations: Confirmations,
    started: Once,
    is_stopped: watch::Sender<bool>,
}

impl GlobalConn {
    /// Connects `quorums`, which are numbered from 1. The first is the primary until another is promoted.
    ///
    /// Each quorum needs a session of its own, which should keep [null data](crate::model::null).
    pub fn new(quorums: impl IntoIterator<Item = Arc<dyn Conn>>, options: GlobalOptions) -> Self {
        let quorums: Vec<_> = quorums.into_iter().collect();
        GlobalConn(Arc::new(Shared {
            gate: Mutex::default(),
            queued: Notify::new(),
            route: watch::Sender::new(None),
            replicas: watch::Sender::new(Vec::new()),
            confirmations: Confirmations::default(),
            started: Once::new(),
            is_stopped: watch::Sender::new(false),
            quorums,
            options,
        }))
    }
}

impl Shared {
    /// Starts the background work, at the first call.
    fn start(self: &Arc<Self>) {
        self.started.call_once(|| {
            let shared = self.clone();
            // Without a thread, calls fail at their deadlines.
            let _ = THREAD.spawn(async move {
                let each = |index| join(shared.observe(index), shared.replicate(index));
                let replicas = join_all((0..shared.quorums.len()).map(each));
                tokio::select! {
                    biased;
                    () = shared.stopped() => {}
                    _ = join3(shared.supervise(), replicas, shared.report_lag()) => {}
                }
            });
        });
    }

    async fn stopped(&self) {
        until(&self.is_stopped, |is_stopped| is_stopped.then_some(())).await;
    }

    fn quorum(&self, index: usize) -> &Arc<dyn Conn> {
        // Invariant: indexes come from this list.
        &self.quorums[index]
    }

    /// Returns an error about the whole cell. The name of the cell replaces `CELL` in `why`.
    fn error(&self, kind: ErrorKind, why: impl AsRef<str>) -> Error {
        let why = why.as_ref().replace("CELL", self.options.home.name());
        Error::new("cell", self.options.home.name(), kind).with_detail(why)
    }
}

/// Waits until `find` returns something for the value of `channel`.
async fn until<T, U>(channel: &watch::Sender<T>, mut find: impl FnMut(&T) -> Option<U>) -> U {
    let mut values = channel.subscribe();
    loop {
        if let Some(found) = find(&values.borrow_and_update()) {
            return found;
        }
        // Cannot fail while the sender is borrowed.
        let _ = values.changed().await;
    }
}

/// Returns the reason in `err`, without its operation and path.
fn reason(err: &Error) -> String {
    err.detail().map_or_else(|| err.kind().to_string(), String::from)
}

/// Runs `work` whether or not its result is awaited.
fn spawn<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Pending<T> {
    let (responder, pending) = Pending::channel(|| ErrorKind::OutcomeUnknown.into());
    // Without a thread, the dropped responder gives the error.
    let _ = THREAD.spawn(async move { responder.send(work.await) });
    pending
}

impl Conn for GlobalConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        self.0.call(request, None)
    }

    fn close(&self) -> Pending<()> {
        let shared = self.0.clone();
        shared.close_gate();
        spawn(async move {
            // This process may be the only replicator, so its last writes are copied before it stops.
            shared.finish_writes().await;
            shared.is_stopped.send_replace(true);
            join_all(shared.quorums.iter().map(Conn::close)).await.into_iter().collect()
        })
    }
}

impl Drop for GlobalConn {
    fn drop(&mut self) {
        if self.0.close_gate() {
            self.0.is_stopped.send_replace(true);
        }
    }
}

impl fmt::Display for GlobalConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown: Vec<String> = self.0.quorums.iter().map(ToString::to_string).collect();
        write!(f, "global({})", shown.join(", "))
    }
}

impl fmt::Debug for GlobalConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GlobalConn").field(&self.0.quorums).field(&self.0.options).finish()
    }
}
