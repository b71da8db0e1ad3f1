//! A replicated cell: the same tree on several ensembles. [`crate::replication`] describes the protocol.
//!
//! | module | what it decides |
//! |---|---|
//! | `nodes` | what each ensemble stores about itself |
//! | `topology` | which ensemble is the primary, and which are valid replicas |
//! | `route` | where a call goes, and when it must wait |
//! | `witness` | whether the primary has been replaced |
//! | `grants` | how long leases last, and when a new primary may grant them |
//! | `write`, `confirm` | how a write is guarded, and when the replicas have it |
//! | `replicator`, `round` | which process copies changes to a replica, and how |
//! | `relayed` | how a gateway finds the primary |
//! | `pairs`, `compare`, `status` | where replicas differ, and what is wrong with them |
//! | `admin`, `promote`, `risk` | how operators change the cell, and what that may lose |
//!
//! | term | meaning | explained in |
//! |---|---|---|
//! | member, identity | an ensemble that belongs to the cell; the node that records this | `nodes` |
//! | term, position | the period of one primary; a write's term and zxid | `nodes` |
//! | survey | one read of the metadata of all ensembles | `topology` |
//! | route, gate | the verified primary; the queue of calls that wait for it | `route` |
//! | term check, witness | a read of the replicas' identities; a replica that shows no later seal | `witness` |
//! | grace period | the time after a promotion in which nothing is granted | `grants` |
//! | guard, note | the operations added to each write; a request to copy a node | `write` |
//! | round, heartbeat, cut, batch, undo record | how the replicator copies changes | `round` |
//! | seal | to make a member reject the writes of older terms | `promote` |
//!
//! An `index` counts the ensembles from 0. A `number`, as users see it, counts them from 1.

mod admin;
mod compare;
mod confirm;
mod grants;
mod nodes;
mod options;
mod pairs;
mod promote;
pub(crate) mod relayed;
mod replicator;
mod risk;
mod round;
mod route;
pub(crate) mod status;
#[cfg(test)]
mod tests;
mod topology;
mod witness;
mod write;

use std::fmt;
use std::sync::{Arc, Once};

use futures::future::{join, join_all, join4};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub use self::admin::{Existing, Setup};
pub use self::options::{GlobalOptions, Replicate};
pub use self::promote::Promotion;
pub use self::risk::{PromotionPlan, Risk, RiskKind};
pub use self::status::{EnsembleStatus, Lag, Progress, Role};

use self::confirm::Confirmations;
use self::grants::Grants;
use self::route::{Gate, Route, RouteKey};
use self::status::Report;
use self::witness::Witnesses;
use super::{Conn, Pending};
use crate::model::{Error, ErrorKind, LastDestination, Reply, Request, Result, WriteOrder};
use crate::runtime::background::{Background, check_not_forked};

/// The thread that all replicated cells share. Copying a large tree must not delay sessions or guards.
static THREAD: Background = Background::new("zkcells-global", || {}).or_paused_runtime();

/// The thread that renews the leases of all replicated cells. It does no bulk work.
static LEASE_THREAD: Background = Background::new("zkcells-leases", || {}).or_paused_runtime();

/// A connection to a replicated cell: one tree on several ensembles.
///
/// Calls go to the primary, even after a promotion. Replicas follow its tree, and a write returns when
/// [enough](GlobalOptions::require) of them have it. See [`replication`](crate::replication).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, GlobalConn, GlobalOptions, MemoryEnsemble, Mode};
/// let ensembles = [MemoryEnsemble::new(), MemoryEnsemble::new()];
/// let conns = ensembles.iter().map(MemoryEnsemble::connect);
/// let conn = GlobalConn::new(conns, GlobalOptions::default());
/// conn.init().await?;
/// conn.create("/motd", "hello", Mode::Persistent).await?;
/// assert_eq!(ensembles[1].connect().get("/motd").await?.data, "hello");
///
/// assert_eq!(conn.promote(Default::default()).await?.ensemble, 2);
/// assert_eq!(conn.get("/motd").await?.data, "hello");
/// # Ok(()) }
/// ```
///
/// # Limits
///
/// - A write must be 2 kB smaller than in a plain cell.
/// - With `"root": "/"`, `/zkcells` is not replicated. Neither is `/zookeeper`, where writes are refused, unless every
///   ensemble has a chroot.
/// - When a replicator stops, confirmations pause for 3 to 5 s. After a change of `root` or `exclude` that adds nodes,
///   they pause until the trees have been compared.
/// - Reads that are compared with the replicas fail while a replica is unreachable.
/// - A promotion is refused while one sequence counter is over 100,000 behind, or more than about five are over 500
///   behind. Writes are confirmed meanwhile.
/// - A primary that a promotion has sealed cannot reject a new ACL. The caller gets `OutcomeUnknown`, and the next
///   comparison undoes the change.
/// - Replicas delete containers and TTL nodes when the primary does. A former primary still deletes its own, so it can
///   differ until the next comparison.
/// - Barriers, tolerant cyclic barriers and views keep working after a promotion. `zk queue requeue` sorts by zxid, so
///   it may then reorder older items.
///
/// # Costs
///
/// `benches/replication` measures these costs on your hardware.
///
/// - A confirmed `set` takes four round trips, or three if the writer is the replicator. With `"require": 0`, it takes
///   one. A confirmed `set` costs one request, plus four for each replica. Creates and first writes cost more, but
///   concurrent writes share rounds.
/// - Acquiring a lock or another grant takes one extra round trip, and taking an item from a queue takes three. A new
///   session takes one, plus up to half a second if a replica does not reply.
/// - A lock holder writes to each ensemble six times per `max_lease`. These renewals queue behind its other calls, so a
///   backlog that lasts for `max_lease` ends its locks.
/// - A planned promotion rejects writes while it reads both trees, up to three times if other tools write.
/// - A replicator reads the primary's tree when it starts. It then compares both trees every 10 s, using at most 5 % of
///   its time.
/// - For each reachable replica, a replicator holds up to 100,000 changed paths, one round's nodes from both sides with
///   their ancestors, up to 10,000 nodes or 8 MiB of the replica, and three scans (`tree::scan`). A catch-up also lists
///   changed directories and deleted subtrees.
pub struct GlobalConn(Arc<ReplicatedCell>);

/// The state that a `GlobalConn` shares with its background tasks. The submodules add its methods.
struct ReplicatedCell {
    ensembles: Vec<Arc<dyn Conn>>,
    options: GlobalOptions,
    gate: Mutex<Gate>,
    order: WriteOrder,
    last_write: Mutex<LastDestination<RouteKey>>,
    /// Signals that a call has been queued in the `Gate`.
    queued: Notify,
    /// Signals that the route needs a term check.
    needs_check: Notify,
    /// The verified primary.
    route: watch::Sender<Option<Arc<Route>>>,
    /// For each ensemble: its member id if it is a valid replica, or else why not.
    replicas: watch::Sender<Vec<Result<String>>>,
    confirmations: Confirmations,
    witnesses: Witnesses,
    grants: Grants,
    /// What the metrics last reported.
    reported: Mutex<Report>,
    started: Once,
    is_stopped: watch::Sender<bool>,
}

impl GlobalConn {
    /// Returns a connection to the cell on `ensembles`, which are numbered from 1. The first is the primary
    /// until another is promoted.
    ///
    /// Each ensemble needs its own session, which should keep [null data](crate::null).
    pub fn new(ensembles: impl IntoIterator<Item = impl Conn>, options: GlobalOptions) -> Self {
        let ensembles: Vec<_> =
            ensembles.into_iter().map(|conn| Arc::new(conn) as Arc<dyn Conn>).collect();
        GlobalConn(Arc::new(ReplicatedCell {
            gate: Mutex::default(),
            order: WriteOrder::default(),
            last_write: Mutex::default(),
            queued: Notify::new(),
            needs_check: Notify::new(),
            route: watch::Sender::new(None),
            replicas: watch::Sender::new(Vec::new()),
            confirmations: Confirmations::default(),
            witnesses: Witnesses::default(),
            grants: Grants::default(),
            reported: Mutex::default(),
            started: Once::new(),
            is_stopped: watch::Sender::new(false),
            ensembles,
            options,
        }))
    }
}

impl ReplicatedCell {
    /// Starts the background work. Only the first call has an effect.
    fn start(self: &Arc<Self>) {
        self.started.call_once(|| {
            // Without a thread, calls fail at their deadlines.
            let _ = THREAD.spawn(self.clone().run());
            let _ = LEASE_THREAD.spawn(self.clone().keep_leases());
        });
    }

    /// Runs routing and replication until the connection is closed.
    async fn run(self: Arc<Self>) {
        let each = |index| join(self.observe(index), self.replicate(index));
        let replicas = join_all((0..self.ensembles.len()).map(each));
        tokio::select! {
            biased;
            () = self.stopped() => {}
            _ = join4(self.supervise(), self.check_routes(), replicas, self.report_metrics()) => {}
        }
    }

    async fn stopped(&self) {
        until(&self.is_stopped, |is_stopped| is_stopped.then_some(())).await;
    }

    fn ensemble(&self, index: usize) -> &Arc<dyn Conn> {
        // Invariant: indexes come from this list.
        &self.ensembles[index]
    }

    /// The name of the cell.
    fn name(&self) -> &str {
        self.options.home.name()
    }

    /// Returns an error about the whole cell.
    fn error(&self, kind: ErrorKind, why: impl Into<String>) -> Error {
        Error::new("cell", self.name(), kind).with_detail(why)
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
fn spawn<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Pending<T> {
    let (responder, pending) = Pending::channel(|| ErrorKind::OutcomeUnknown.into());
    // Without a thread, the dropped responder gives the error.
    let _ = THREAD.spawn(async move { responder.send(work.await) });
    pending
}

impl Conn for GlobalConn {
    fn call(&self, request: Request) -> Pending<Reply> {
        if let Err(why) = check_not_forked() {
            return Pending::ready(Err(request.error(ErrorKind::Closed).with_detail(why)));
        }
        self.0.order.call(request, |request| self.0.call(request, None))
    }

    fn close(&self) -> Pending<()> {
        let cell = self.0.clone();
        cell.close_gate();
        cell.grants.stop();
        spawn(async move {
            // This process may be the only replicator, so its last writes are copied before it stops.
            cell.finish_writes().await;
            cell.is_stopped.send_replace(true);
            join_all(cell.ensembles.iter().map(Conn::close)).await.into_iter().collect()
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
        let shown: Vec<String> = self.0.ensembles.iter().map(ToString::to_string).collect();
        write!(f, "global({})", shown.join(", "))
    }
}

impl fmt::Debug for GlobalConn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GlobalConn").field(&self.0.ensembles).field(&self.0.options).finish()
    }
}
