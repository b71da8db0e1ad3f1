//! Every call that may not wait, in an outage that begins at each of its requests in turn.
//!
//! Those are the `try_` methods, and each `Wait` with a timeout of zero. The rustdoc of `Wait` lists their errors.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::executor::block_on;
use futures::{StreamExt as _, stream};
use tokio::time::timeout;
use zkcells::conn::plumbing::{Op, Reply, Request};
use zkcells::internal::is_wait_for_servers;
use zkcells::recipes::{
    Barrier, CyclicBarrier, DoubleBarrier, Election, Group, Layout, Lock, PidNode, PidPolicy,
    Queue, QueueLock, RwLock, Semaphore, ShardLock, TypedNode, Wait, wait_for,
};
use zkcells::{
    Conn, ConnExt as _, ErrorKind, Intercept, MemoryConn, Mode, MultiReply, Pending, Result,
    Version, tree,
};

use crate::support::link::{Fault, Link};
use crate::support::table::Table;

/// The outages never end, so a call that takes longer is waiting. The slowest is a `put`, which needs a minute.
const LIMIT: Duration = Duration::from_secs(120);
/// How many rows run at once. With real ports, each has several sockets.
const CONCURRENT_ROWS: usize = 40;
const PATH: &str = "/a";

#[derive(Clone, Copy, Debug)]
enum Call {
    Put,
    Requeue,
    Take,
    /// A take whose first item has used up its attempts.
    TakeAndSetAside,
    Lock,
    Read,
    /// A reader whose directory has no sequence numbers left.
    ReadWithoutNumbers,
    Write,
    Election(Layout),
    Semaphore(Layout),
    QueueLock,
    Turn,
    Shard,
    Barrier,
    Enter,
    /// An entry while an earlier round is in progress.
    EnterDuringRound,
    Exit,
    StrictParty,
    TolerantParty,
    PidNode(PidPolicy),
    Join,
    SetData,
    Follow,
    WaitFor,
}

impl Call {
    const ALL: &[Call] = &[
        Call::Put,
        Call::Requeue,
        Call::Take,
        Call::TakeAndSetAside,
        Call::Lock,
        Call::Read,
        Call::ReadWithoutNumbers,
        Call::Write,
        Call::Election(Layout::Vitess),
        Call::Election(Layout::CuratorLatch),
        Call::Semaphore(Layout::Native),
        Call::Semaphore(Layout::Curator),
        Call::Semaphore(Layout::Kazoo),
        Call::QueueLock,
        Call::Turn,
        Call::Shard,
        Call::Barrier,
        Call::Enter,
        Call::EnterDuringRound,
        Call::Exit,
        Call::StrictParty,
        Call::TolerantParty,
        Call::PidNode(PidPolicy::Fail),
        Call::PidNode(PidPolicy::Wait),
        Call::PidNode(PidPolicy::Replace),
        Call::Join,
        Call::SetData,
        Call::Follow,
        Call::WaitFor,
    ];

    fn can_find(self, state: Found) -> bool {
        match self {
            Call::Requeue | Call::PidNode(PidPolicy::Replace) | Call::SetData | Call::Follow => {
                state == Found::Free
            }
            Call::EnterDuringRound => state == Found::Blocked,
            _ => true,
        }
    }
}

/// What a call finds at its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Free,
    /// It would have to wait for another client.
    Blocked,
}

fn tried<T>(result: Result<Option<T>>) -> Result<Found> {
    result.map(|granted| granted.map_or(Found::Blocked, |_| Found::Free))
}

/// Awaits `wait` with a timeout of zero. It recognizes an outage as `zk` does.
async fn at_once<'a, T: Send + 'a>(wait: Wait<'a, T>) -> Result<Found> {
    match wait.within(Duration::ZERO).await {
        Err(err) if err.kind() == ErrorKind::Timeout && !is_wait_for_servers(&err) => {
            Ok(Found::Blocked)
        }
        done => done.map(|_| Found::Free),
    }
}

/// Like [`at_once`], for a call that reports another client with `NodeExists`.
async fn at_once_unless_taken<'a, T: Send + 'a>(wait: Wait<'a, T>) -> Result<Found> {
    match wait.within(Duration::ZERO).await {
        Err(err) if err.kind() == ErrorKind::NodeExists => Ok(Found::Blocked),
        done => done.map(|_| Found::Free),
    }
}

/// Prepares the path so that `call` finds `state`, calls `start`, and then makes the call on `conn`.
async fn attempt(
    call: Call,
    state: Found,
    conn: Arc<dyn Conn>,
    other: MemoryConn,
    start: impl FnOnce(),
) -> Result<Found> {
    let is_blocked = state == Found::Blocked;
    let parties = 1 + usize::from(is_blocked);
    // Another client's guard blocks the call only while it is kept.
    let mut _blocker: Option<Box<dyn Send>> = None;
    match call {
        Call::Put => {
            if is_blocked {
                Queue::new(other, PATH).put("first").await.unwrap();
            }
            start();
            at_once(Queue::new(conn, PATH).with_max_len(1).put("job")).await
        }
        Call::Requeue => {
            let queue = Queue::new(conn, PATH);
            queue.put("job").await.unwrap();
            queue.take().await.unwrap().set_aside().await.unwrap();
            let items = queue.list().await.unwrap();
            start();
            at_once(queue.requeue(&items[0])).await
        }
        Call::Take => {
            if !is_blocked {
                Queue::new(other, PATH).put("job").await.unwrap();
            }
            start();
            tried(Queue::new(conn, PATH).try_take().await)
        }
        Call::TakeAndSetAside => {
            let queue = Queue::new(other, PATH).with_max_attempts(2);
            queue.put("used up").await.unwrap();
            // With a limit of 1, a claim that the fault interrupts would use up the next item, too.
            for _ in 0..2 {
                queue.take().await.unwrap().release().await;
            }
            if !is_blocked {
                queue.put("job").await.unwrap();
            }
            start();
            tried(Queue::new(conn, PATH).with_max_attempts(2).try_take().await)
        }
        Call::ReadWithoutNumbers => {
            other.create(PATH, "", Mode::Persistent).await.unwrap();
            // Another reader is in the way only because the directory must be empty for a reset.
            if is_blocked {
                _blocker = Some(Box::new(RwLock::new(other.clone(), PATH).read().await.unwrap()));
            }
            other.ensemble().set_sequence(PATH, i32::MAX).unwrap();
            start();
            tried(RwLock::new(conn, PATH).try_read().await)
        }
        Call::Lock | Call::Read | Call::Write => {
            if is_blocked {
                _blocker = Some(Box::new(Lock::new(other, PATH).acquire().await.unwrap()));
            }
            start();
            match call {
                Call::Read => tried(RwLock::new(conn, PATH).try_read().await),
                Call::Write => tried(RwLock::new(conn, PATH).try_write().await),
                _ => tried(Lock::new(conn, PATH).try_acquire().await),
            }
        }
        Call::Election(layout) => {
            if is_blocked {
                let election = Election::new(other, PATH).with_layout(layout);
                _blocker = Some(Box::new(election.campaign().await.unwrap()));
            }
            start();
            tried(Election::new(conn, PATH).with_layout(layout).try_campaign().await)
        }
        Call::Semaphore(layout) => {
            if is_blocked {
                let semaphore = Semaphore::new(other, PATH, 1).with_layout(layout);
                _blocker = Some(Box::new(semaphore.acquire().await.unwrap()));
            }
            start();
            tried(Semaphore::new(conn, PATH, 1).with_layout(layout).try_acquire().await)
        }
        Call::QueueLock | Call::Turn => {
            tree::create_all(&other, "/a/second", "", Mode::Persistent).await.unwrap();
            if is_blocked {
                other.create("/a/first", "", Mode::Persistent).await.unwrap();
            }
            let lock = QueueLock::new(conn, "/a/second");
            start();
            match call {
                Call::Turn => at_once(lock.turn()).await,
                _ => tried(lock.try_acquire().await),
            }
        }
        Call::Shard => {
            if is_blocked {
                let lock = ShardLock::new(other, PATH).with_wait_time(Duration::ZERO);
                _blocker = Some(Box::new(lock.acquire().await.unwrap()));
            }
            start();
            at_once(ShardLock::new(conn, PATH).with_wait_time(Duration::ZERO).acquire()).await
        }
        Call::Barrier | Call::WaitFor => {
            if is_blocked {
                Barrier::new(other, PATH).set().await.unwrap();
            }
            start();
            match call {
                Call::Barrier => at_once(Barrier::new(conn, PATH).wait()).await,
                _ => at_once(wait_for(conn, PATH, |node| node.is_none())).await,
            }
        }
        Call::Enter => {
            start();
            at_once(DoubleBarrier::new(conn, PATH, "own", parties).enter()).await
        }
        Call::EnterDuringRound => {
            let barrier = DoubleBarrier::new(other, PATH, "other", 1);
            _blocker = Some(Box::new(barrier.enter().await.unwrap()));
            start();
            at_once(DoubleBarrier::new(conn, PATH, "own", 1).enter()).await
        }
        Call::Exit => {
            let entering = DoubleBarrier::new(conn, PATH, "own", parties).enter();
            let entering = tokio::spawn(entering);
            if is_blocked {
                let barrier = DoubleBarrier::new(other, PATH, "other", parties);
                _blocker = Some(Box::new(barrier.enter().await.unwrap()));
            }
            let inside = entering.await.unwrap().unwrap();
            start();
            // The party leaves in any case.
            at_once(inside.exit())
                .await
                .inspect_err(|err| assert!(!err.is_safe_to_retry(), "{err}"))
        }
        Call::StrictParty => {
            start();
            at_once(CyclicBarrier::new(conn, PATH, parties).wait()).await
        }
        Call::TolerantParty => {
            start();
            at_once(CyclicBarrier::new(conn, PATH, parties).with_tolerated_failures().wait()).await
        }
        Call::PidNode(policy) => {
            if is_blocked || policy == PidPolicy::Replace {
                other.create(PATH, "other", Mode::Ephemeral).await.unwrap();
            }
            start();
            let hold = PidNode::new(conn, PATH).with_policy(policy).hold();
            match policy {
                PidPolicy::Fail => at_once_unless_taken(hold).await,
                _ => at_once(hold).await,
            }
        }
        Call::Join => {
            if is_blocked {
                _blocker = Some(Box::new(Group::new(other, PATH).join("own", "").await.unwrap()));
            }
            start();
            at_once_unless_taken(Group::new(conn, PATH).join("own", "")).await
        }
        Call::SetData => {
            let member = Group::new(conn, PATH).join("own", "old").await.unwrap();
            start();
            // No other client blocks it, so each `Timeout` is due to the fault.
            member.set_data("new").within(Duration::ZERO).await.map(|()| Found::Free)
        }
        Call::Follow => {
            other.create(PATH, "1", Mode::Persistent).await.unwrap();
            start();
            at_once(TypedNode::<u32>::new(conn, PATH).follow()).await
        }
    }
}

/// Makes `call` on `link`. With `Some((fault, replies))`, that fault begins after so many requests.
///
/// Returns the result, or `None` if the call waits, and the number of requests.
async fn run_row(
    link: Link,
    call: Call,
    state: Found,
    outage: Option<(Fault, usize)>,
) -> (Option<Result<Found>>, usize) {
    let link = Arc::new(link);
    link.conn().session("/").await.unwrap();
    let conn = Intercept::new(link.conn());
    let requests = Arc::new(AtomicUsize::new(0));
    let start = || {
        let link = link.clone();
        let requests = requests.clone();
        conn.on(move |_| {
            let earlier = requests.fetch_add(1, Ordering::Relaxed);
            if let Some((fault, _)) = outage.filter(|(_, replies)| *replies == earlier) {
                link.fail(fault);
            }
            None
        });
    };
    let other = link.ensemble().connect();
    let attempt = Box::pin(attempt(call, state, conn.clone(), other, start));
    let result = timeout(LIMIT, attempt).await.ok();
    // Clean-up in the background must neither begin the fault, nor keep the link.
    conn.on(|_| None);
    (result, requests.load(Ordering::Relaxed))
}

/// Returns the kinds of error that the rustdoc of `Wait` lists for an outage.
fn documented_errors() -> BTreeSet<String> {
    let source = include_str!("../../../src/recipes/common/blocking_call.rs");
    let section = source.lines().skip_while(|line| *line != "/// # Calls that may not wait");
    let items = section.map_while(|line| line.strip_prefix("///"));
    let kinds = items.filter_map(|line| line.strip_prefix(" - `")?.split('`').next());
    kinds.map(String::from).collect()
}

/// Returns the kinds of error with which `call` may fail after `fault`.
fn allowed_errors(call: Call, fault: Fault) -> Vec<ErrorKind> {
    use ErrorKind::{NotSent, OutcomeUnknown, SessionExpired, Timeout};
    // Each fault can interrupt a write. A silent connection is given up, so later requests are not sent.
    let mut kinds = match fault {
        Fault::Refused | Fault::RefusedUntilExpiry => vec![OutcomeUnknown, NotSent],
        Fault::Silent => vec![OutcomeUnknown, NotSent, Timeout],
        Fault::Expiry => vec![OutcomeUnknown, SessionExpired],
        Fault::ReadOnly => unreachable!("the tables have no such rows"),
    };
    match call {
        // They would have to wait until their background task has recovered.
        Call::SetData | Call::Follow => kinds.push(Timeout),
        // The release of its node lasts until the lease expires.
        Call::Exit => kinds.push(SessionExpired),
        _ => {}
    }
    kinds
}

/// Checks each call in `faults`, and returns the kinds of error. Each row gets a new link from `connect`.
async fn check_table(
    faults: &[Fault],
    states: &[Found],
    connect: impl AsyncFn() -> Link,
) -> BTreeSet<String> {
    let mut table = Table::default();
    let mut rows = Vec::new();
    for &call in Call::ALL {
        for &state in states.iter().filter(|it| call.can_find(**it)) {
            let (result, requests) = run_row(connect().await, call, state, None).await;
            let found = result.map(|result| result.map_err(|err| err.to_string()));
            table.check((call, "no fault"), found, Some(Ok(state)));
            for &fault in faults {
                rows.extend((0..requests).map(|replies| (call, state, (fault, replies))));
            }
        }
    }
    let connect = &connect;
    let results = stream::iter(rows).map(|row @ (call, state, outage)| async move {
        let (result, _) = run_row(connect().await, call, state, Some(outage)).await;
        (row, result)
    });
    let mut results = results.buffer_unordered(CONCURRENT_ROWS);
    let mut kinds = BTreeSet::new();
    while let Some((row @ (call, state, (fault, _)), result)) = results.next().await {
        match result {
            None => table.fail(row, "it waits", "a result"),
            Some(Ok(found)) => table.check(row, found, state),
            Some(Err(err)) => {
                let allowed = allowed_errors(call, fault);
                if !allowed.contains(&err.kind()) {
                    table.fail(
                        row,
                        (err.kind(), err.to_string()),
                        format_args!("one of {allowed:?}"),
                    );
                }
                kinds.insert(format!("{:?}", err.kind()));
            }
        }
    }
    kinds
}

#[tokio::test(start_paused = true)]
async fn each_call_ends_in_an_outage_with_a_documented_error() {
    let faults = [Fault::Refused, Fault::Silent, Fault::Expiry];
    let connect = async || Link::Memory(MemoryConn::new());
    let errors = check_table(&faults, &[Found::Free, Found::Blocked], connect).await;
    assert_eq!(errors, documented_errors());
}

/// Servers can report that a session's nodes are gone before they report its expiry. A call that may wait would
/// continue in a new session, but not after `Revoked`.
#[tokio::test(start_paused = true)]
async fn a_deletion_that_precedes_its_expiry_is_not_reported_as_revoked() {
    let mut table = Table::default();
    let semaphores = [Layout::Native, Layout::Curator, Layout::Kazoo].map(Call::Semaphore);
    let others = [Call::Lock, Call::Election(Layout::Vitess), Call::Shard];
    for call in semaphores.into_iter().chain(others) {
        let link = Link::Memory(MemoryConn::new());
        let (_, requests) = run_row(link, call, Found::Free, None).await;
        // A missing stat costs another request.
        for replies in 0..=requests {
            let own = MemoryConn::new();
            let other = own.ensemble().connect();
            let conn = Intercept::new(Arc::new(own.clone()));
            conn.on(delete_before_expiry(own, other.clone(), replies));
            match Box::pin(attempt(call, Found::Free, conn, other, || {})).await {
                Err(err) if err.kind() == ErrorKind::Revoked => {
                    table.fail((call, replies), err.to_string(), "SessionExpired");
                }
                _ => {}
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_take_continues_after_an_expiry_that_overtakes_its_lease() {
    let own = MemoryConn::new();
    Queue::new(own.clone(), PATH).put("job").await.unwrap();
    let mut to_expire = Some(own.clone());
    let conn = Intercept::new(Arc::new(own)).on(move |request| {
        let Op::Lease { .. } = request.op else { return None };
        let own = to_expire.take()?;
        Some(own.call(request.clone()).and_then(move |lease| {
            own.expire();
            Ok(lease)
        }))
    });
    assert!(Queue::new(conn, PATH).try_take().await.unwrap().is_some());
}

/// Returns a handler with which `other` deletes the nodes of `own` after so many `replies`. The next `sync` shows that
/// the session has expired. As before ZooKeeper 3.8.2, the reply to a `multi` lacks the stats of created nodes.
fn delete_before_expiry(
    own: MemoryConn,
    other: MemoryConn,
    replies: usize,
) -> impl FnMut(&Request) -> Option<Pending<Reply>> + Send {
    let mut earlier = 0;
    move |request| {
        if earlier == replies {
            for path in block_on(own.ephemerals("/")).unwrap() {
                block_on(other.delete(path, Version::Any)).unwrap();
            }
        }
        if earlier >= replies && matches!(request.op, Op::Sync) {
            own.expire();
        }
        earlier += 1;
        Some(own.call(request.clone()).and_then(|reply| Ok(without_created_stats(reply))))
    }
}

fn without_created_stats(mut reply: Reply) -> Reply {
    match reply {
        Reply::Unclaimed(reply) => return Reply::Unclaimed(reply.map(without_created_stats)),
        Reply::Multi(ref mut replies) => {
            for reply in replies {
                if let MultiReply::Created { stat, .. } = reply {
                    *stat = None;
                }
            }
        }
        _ => {}
    }
    reply
}

/// The control of the table: its outages last, and block a call that may wait.
#[tokio::test(start_paused = true)]
async fn a_call_with_a_timeout_waits_in_the_same_outages() {
    for fault in [Fault::Refused, Fault::Silent] {
        let link = Link::Memory(MemoryConn::new());
        link.fail(fault);
        let acquire = Lock::new(link.conn(), PATH).acquire().within(2 * LIMIT);
        assert!(timeout(LIMIT, acquire).await.is_err(), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_ends_if_its_replies_keep_getting_lost() {
    for kind in [ErrorKind::ConnectionLoss, ErrorKind::OutcomeUnknown] {
        for (mut losses, expected) in [(3, Ok(Found::Free)), (usize::MAX, Err(kind))] {
            let conn = Intercept::new(Arc::new(MemoryConn::new())).on(move |request| {
                let Op::Children(_) = request.op else { return None };
                losses = losses.checked_sub(1)?;
                Some(Pending::ready(Err(request.error(kind))))
            });
            let enter = at_once(DoubleBarrier::new(conn, PATH, "own", 1).enter());
            let result = timeout(LIMIT, enter).await.unwrap();
            assert_eq!(result.map_err(|err| err.kind()), expected);
        }
    }
}

/// The create of a party's node can outlast an outage in which the reads behind it fail.
#[tokio::test(start_paused = true)]
async fn a_party_reads_again_if_the_reads_behind_its_create_have_failed() {
    let mut is_first = true;
    let conn = Intercept::new(Arc::new(MemoryConn::new()));
    conn.create(PATH, "", Mode::Persistent).await.unwrap();
    conn.on(move |request| {
        let fails = matches!(request.op, Op::Children(_)) && std::mem::take(&mut is_first);
        fails.then(|| Pending::ready(Err(request.error(ErrorKind::NotSent))))
    });
    let entered = at_once(DoubleBarrier::new(conn, PATH, "own", 1).enter()).await;
    assert_eq!(entered.unwrap(), Found::Free);
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn each_call_ends_at_a_refused_port() {
        check_table(&[Fault::Refused], &[Found::Free], Link::port).await;
    }

    #[tokio::test]
    async fn each_call_ends_at_a_silent_port() {
        check_table(&[Fault::Silent], &[Found::Free], Link::port).await;
    }

    #[tokio::test]
    async fn each_call_ends_after_an_expiry() {
        check_table(&[Fault::Expiry], &[Found::Free], Link::port).await;
    }
}
