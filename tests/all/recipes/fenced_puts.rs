//! `Queue::put_with` stores an item and applies the caller's operations together, and only under its grant.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use zkcells::conn::plumbing::{Op, Request};
use zkcells::fault::OpKind;
use zkcells::recipes::{Guard, Layout, Lock, Queue};
use zkcells::{
    Cells, Conn, ConnExt as _, ErrorKind, Intercept, MemoryConn, MetaConn, Mode, MountedConn,
    Multi, Pending, Result, Version,
};

use crate::support::backends::Backend;
use crate::support::table::Table;

const SECOND: Duration = Duration::from_secs(1);
const LAYOUTS: [Layout; 3] = [Layout::Native, Layout::Kazoo, Layout::Curator];

on_each_backend!(the_item_and_the_operations_are_applied_together);

/// A leader with a queue, and a node that counts its jobs by its version.
struct Scheduler {
    queue: Queue,
    guard: Guard,
    state: String,
}

impl Scheduler {
    async fn start(conn: impl Conn + Clone, root: &str, layout: Layout) -> Scheduler {
        let guard = Lock::new(conn.clone(), format!("{root}/leader")).acquire().await.unwrap();
        let state = format!("{root}/state");
        conn.create(&state, "", Mode::Persistent).await.unwrap();
        let queue = Queue::new(conn, format!("{root}/jobs")).with_layout(layout);
        Scheduler { queue: queue.with_lock_path(format!("{root}/claims")), guard, state }
    }

    async fn put(&self, version: i32) -> Result<()> {
        let ops = Multi::new().set(&self.state, "", Version::Exact(version));
        self.queue.put_with("job", &self.guard, ops).await
    }

    /// Returns the number of items, and the version of the state.
    async fn counts(&self, conn: &impl Conn) -> (usize, i32) {
        (self.queue.list().await.unwrap().len(), conn.get(&self.state).await.unwrap().stat.version)
    }
}

async fn the_item_and_the_operations_are_applied_together(backend: Backend) {
    let conn = backend.conn().await;
    for layout in LAYOUTS {
        let scheduler =
            Scheduler::start(conn.clone(), &backend.at(&format!("{layout:?}")), layout).await;
        scheduler.put(0).await.unwrap();
        let err = scheduler.put(0).await.unwrap_err();
        assert_eq!((err.kind(), err.index()), (ErrorKind::BadVersion, Some(0)));
        assert_eq!(err.path(), scheduler.state);

        let ops = Multi::new().set(&scheduler.state, "", Version::Any);
        let ops = ops.delete(backend.at("missing"), Version::Any);
        let err = scheduler.queue.put_with("job", &scheduler.guard, ops).await.unwrap_err();
        assert_eq!((err.kind(), err.index()), (ErrorKind::NoNode, Some(1)));
        assert_eq!(scheduler.counts(&conn).await, (1, 1));

        // The guard may not have noticed this yet.
        conn.delete(scheduler.guard.path(), Version::Any).await.unwrap();
        assert_eq!(scheduler.put(1).await.unwrap_err().kind(), ErrorKind::Revoked);
        assert_eq!(scheduler.counts(&conn).await, (1, 1));
        assert_eq!(scheduler.queue.take().await.unwrap().data(), "job");
    }
}

#[tokio::test(start_paused = true)]
async fn a_grant_of_another_cell_or_session_is_refused_unless_it_is_lost() {
    let cells = Cells::builder().cell("nyc", "memory:").cell("sjc", "memory:").build().unwrap();
    let meta = MetaConn::new(cells);
    let guard = Lock::new(meta.clone(), "/zk/nyc/leader").acquire().await.unwrap();
    let err = Queue::new(meta, "/zk/sjc/jobs").put_with("job", &guard, Multi::new()).await;
    assert_eq!(err.unwrap_err().kind(), ErrorKind::CrossCell);

    let conn = MemoryConn::new();
    let guard = Lock::new(conn.clone(), "/leader").acquire().await.unwrap();
    let other = conn.ensemble().connect();
    for expected in [ErrorKind::BadArguments, ErrorKind::SessionExpired] {
        let put = Queue::new(other.clone(), "/jobs").put_with("job", &guard, Multi::new());
        assert_eq!(put.await.unwrap_err().kind(), expected);
        assert_eq!(other.exists("/jobs").await.unwrap(), None);
        conn.expire();
    }
}

#[tokio::test(start_paused = true)]
async fn a_grant_with_another_root_is_not_reported_as_lost() {
    let conn = MemoryConn::new();
    conn.create("/app", "", Mode::Persistent).await.unwrap();
    let guard = Lock::new(conn.clone(), "/leader").acquire().await.unwrap();
    let queue = Queue::new(MountedConn::new(conn, "/app"), "/jobs");
    let err = queue.put_with("job", &guard, Multi::new()).await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::BadArguments);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_a_copy_lacks_is_not_reported_as_a_success() {
    let memory = MemoryConn::new();
    let conn = Intercept::new(Arc::new(memory.clone()));
    let scheduler = Scheduler::start(conn.clone(), "/a", Layout::Native).await;
    scheduler.put(0).await.unwrap();
    let mut once = Some(memory);
    conn.on(move |request| {
        let Op::Multi(_) = request.op else { return None };
        let err = request.error(ErrorKind::NotReplicated);
        Some(once.take()?.call(request.clone()).and_then(|_| Err(err)))
    });
    assert_eq!(scheduler.put(1).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_room_ends_with_the_grant() {
    let conn = MemoryConn::new();
    let Scheduler { queue, guard, .. } = Scheduler::start(conn.clone(), "/a", Layout::Native).await;
    let queue = queue.with_max_len(1);
    queue.put_with("first", &guard, Multi::new()).await.unwrap();
    let mut put = queue.put_with("second", &guard, Multi::new());
    timeout(SECOND, &mut put).await.unwrap_err();
    guard.release().await;
    assert_eq!(timeout(SECOND, put).await.unwrap().unwrap_err().kind(), ErrorKind::Revoked);
}

/// What becomes of a transaction whose reply is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Applied,
    Lost,
    /// It reaches the servers after the put has returned.
    Late,
}

/// What else happens before the put learns of the lost reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meanwhile {
    Nothing,
    Expiry,
    Revocation,
    /// The state gets the version that the transaction expects, but only after the put has returned.
    WrongVersion,
}

/// Loses the reply to one put. Returns its result, and the counts after all requests have arrived.
async fn lose_reply(
    layout: Layout,
    fate: Fate,
    meanwhile: Meanwhile,
) -> (Result<()>, (usize, i32)) {
    let memory = MemoryConn::new();
    let conn = Intercept::new(Arc::new(memory.clone()));
    let scheduler = Scheduler::start(conn.clone(), "/a", layout).await;
    scheduler.put(0).await.unwrap();
    let (sender, mut late) = tokio::sync::mpsc::unbounded_channel();
    let mut once = Some((memory.clone(), scheduler.guard.path().clone(), sender));
    conn.on(move |request: &Request| {
        let Op::Multi(_) = request.op else { return None };
        let (memory, own_node, late) = once.take()?;
        let request = request.clone();
        Some(Pending::new(async move {
            let unknown = request.error(ErrorKind::OutcomeUnknown);
            match fate {
                Fate::Applied => drop(memory.call(request).await),
                Fate::Lost => {}
                Fate::Late => late.send(request).unwrap(),
            }
            match meanwhile {
                Meanwhile::Nothing | Meanwhile::WrongVersion => {}
                Meanwhile::Expiry => memory.expire(),
                Meanwhile::Revocation => memory.delete(own_node, Version::Any).await.unwrap(),
            }
            Err(unknown)
        }))
    });
    let is_wrong = meanwhile == Meanwhile::WrongVersion;
    let result = scheduler.put(if is_wrong { 2 } else { 1 }).await;
    if is_wrong {
        memory.set(&scheduler.state, "", Version::Any).await.unwrap();
    }
    if let Ok(request) = late.try_recv() {
        memory.call(request).await.unwrap_err();
    }
    (result, scheduler.counts(&memory).await)
}

#[tokio::test(start_paused = true)]
async fn after_a_lost_reply_the_receipt_decides() {
    let mut table = Table::default();
    for layout in LAYOUTS {
        for fate in [Fate::Applied, Fate::Lost, Fate::Late] {
            use Meanwhile::{Expiry, Nothing, Revocation, WrongVersion};
            for meanwhile in [Nothing, Expiry, Revocation, WrongVersion] {
                let expected = match (fate, meanwhile) {
                    (_, WrongVersion) => (Err((ErrorKind::BadVersion, false)), (1, 2)),
                    (Fate::Applied, _) | (_, Nothing) => (Ok(()), (2, 2)),
                    (_, Expiry) => (Err((ErrorKind::SessionExpired, false)), (1, 1)),
                    (_, Revocation) => (Err((ErrorKind::Revoked, false)), (1, 1)),
                };
                let (result, counts) = lose_reply(layout, fate, meanwhile).await;
                let result = result.map_err(|err| (err.kind(), err.may_have_applied()));
                table.check((layout, fate, meanwhile), (result, counts), expected);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_long_outage_leaves_the_outcome_unknown() {
    for (outage, expected) in [(45, Ok(())), (90, Err(ErrorKind::OutcomeUnknown))] {
        let conn = MemoryConn::new();
        let scheduler = Scheduler::start(conn.clone(), "/a", Layout::Native).await;
        scheduler.put(0).await.unwrap();
        conn.refuse();
        conn.swallow_reply(OpKind::Multi);
        let recover = async {
            sleep(SECOND * outage).await;
            conn.accept();
        };
        let (result, ()) = tokio::join!(scheduler.put(1), recover);
        assert_eq!(result.map_err(|err| err.kind()), expected);
        assert_eq!(scheduler.counts(&conn).await, (2, 2));
        sleep(SECOND).await;
        let receipts = conn.children("/a/jobs/receipts").await.unwrap().names;
        assert_eq!(receipts.len(), usize::from(expected.is_err()));
    }
}
