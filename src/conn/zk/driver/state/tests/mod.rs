//! Runs each decision that depends on the flags of a request, for all combinations of flags and for all pairs of calls.
//!
//! `call_kinds.txt` has the expected answers. The tests are here because `Calls` is private to the driver.

mod table;

use std::iter::{empty, once};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;

use self::table::{Case, Placement, Table, set};
use super::calls::Calls;
use crate::conn::engine::outcome::WriteOutcome;
use crate::conn::engine::owned_node::SendRequest;
use crate::conn::engine::unsent::{Line, UnsentCalls};
use crate::conn::zk::queue::Job;
use crate::conn::zk::read_limits::Load;
use crate::conn::{Conn as _, ConnExt as _, MemoryConn, MemoryEnsemble, Pending};
use crate::model::fault::OpKind;
use crate::model::{
    Caller, ErrorKind, MAX_REQUEST, Mode, Moment, Op, Reply, Request, Result, Version, WriteOrder,
    ZkPath,
};

const SESSION: i64 = 1;
const NODE: &str = "/dir/node";
const UNRELATED_NODE: &str = "/unrelated/node";

/// Turns `request` into a job, as a connection does.
fn start(
    order: &WriteOrder,
    request: Request,
    deletes_own_node: bool,
) -> (Box<Job>, Pending<Reply>) {
    let mut started = None;
    let reply = order.call(request, |request| {
        let ignore = |_| Pending::ready(Ok(Reply::Done));
        let abandon = request.delete_if_abandoned.then(|| Arc::new(ignore) as SendRequest);
        let (mut job, reply) = Job::new(request, abandon);
        job.detect_release(|_| deletes_own_node);
        started = Some(job);
        reply
    });
    (started.unwrap(), reply)
}

fn start_alone(case: &Case) -> (Box<Job>, Pending<Reply>) {
    start(&WriteOrder::default(), case.request(NODE, SESSION), case.is_in("own"))
}

/// Returns the kind of error that `reply` has by now.
fn failure(reply: &mut Pending<Reply>) -> Option<ErrorKind> {
    // The error of a lost write needs two polls.
    let result = (0..2).find_map(|_| (&mut *reply).now_or_never())?;
    Some(result.unwrap_err().kind())
}

fn sent_or_error(error: Option<ErrorKind>) -> String {
    error.map_or_else(|| "sent".into(), |kind| format!("{kind:?}"))
}

fn next_attempt(job: &Job) -> String {
    sent_or_error(job.check_sendable(SESSION).err().map(|err| err.kind()))
}

fn send(calls: &mut Calls, seq: u64, job: Box<Job>) {
    calls.sent(seq, job, Load::default(), Moment::now());
}

fn succeed(calls: &mut Calls, seq: u64) {
    let job = calls.replied(seq).unwrap();
    calls.succeeded(seq, &job, &Reply::Done);
}

/// Checks the table `name`, whose rows describe one call.
fn check_each(name: &str, answer: impl Fn(&Case) -> String) {
    let cases = Case::all();
    let table = Table::read(name, &cases);
    for (index, case) in cases.iter().enumerate() {
        table.check(&[index], None, || answer(case));
    }
    table.finish();
}

/// Checks the table `name`. `answer` gets the earlier job, the later job, and the reply to the earlier one.
fn check_pairs(name: &str, answer: impl Fn(Box<Job>, Box<Job>, &mut Pending<Reply>) -> String) {
    let cases = Case::all();
    let table = Table::read(name, &cases);
    let other_task = std::thread::spawn(Caller::current).join().unwrap();
    let earlier: Vec<_> = cases.iter().map(|case| case.request(NODE, SESSION)).collect();
    for (second, case) in cases.iter().enumerate() {
        for (placement, later) in [
            (Placement::Node, case.request(NODE, SESSION)),
            (Placement::Task, case.request(UNRELATED_NODE, SESSION)),
            (
                Placement::Other,
                case.request(NODE, SESSION).with(|new| new.order.caller = other_task),
            ),
        ] {
            for (first, earlier) in earlier.iter().enumerate() {
                table.check(&[first, second], Some(placement), || {
                    let order = WriteOrder::default();
                    let (earlier, mut reply) =
                        start(&order, earlier.clone(), cases[first].is_in("own"));
                    let (later, _reply) = start(&order, later.clone(), case.is_in("own"));
                    answer(earlier, later, &mut reply)
                });
            }
        }
    }
    table.finish();
}

/// Whether `later` waits while `earlier` is in flight in `calls`.
fn waits(mut calls: Calls, earlier: Box<Job>, later: Box<Job>) -> bool {
    send(&mut calls, 1, earlier);
    calls.put_back(2, later);
    calls.first_single(Moment::now()).is_none()
}

fn waits_or_sent(waits: bool) -> String {
    if waits { "waits" } else { "sent" }.into()
}

#[test]
fn a_call_overtakes_a_waiting_call_only_as_listed() {
    check_pairs("queued", |earlier, later, _| {
        let mut queue = UnsentCalls::default();
        queue.insert(1, earlier);
        queue.insert(2, later);
        let first = queue.first_single(|position, _| position == 1);
        waits_or_sent(first != Some(2))
    });
}

#[test]
fn a_write_waits_for_a_call_in_flight_only_as_listed() {
    check_pairs("in flight", |earlier, later, _| {
        let waits_in_memory = later.waits_for(&earlier);
        match (waits_in_memory, waits(Calls::default(), earlier, later)) {
            (true, false) => "waits only in MemoryConn".into(),
            (false, true) => "waits only in ZkConn".into(),
            (_, waits) => waits_or_sent(waits),
        }
    });
}

#[test]
fn an_idempotent_write_waits_for_one_of_several_calls_only_as_listed() {
    let third = Request::new(set(Version::Any), ZkPath::new("/third/node").unwrap());
    check_pairs("several in flight", |earlier, later, _| {
        let third = third.clone().with(|new| {
            new.order.is_idempotent = true;
            new.order.caller = later.request.order.caller;
        });
        let (third, _reply) = start(&WriteOrder::default(), third, false);
        let mut calls = Calls::default();
        send(&mut calls, 0, third);
        waits_or_sent(waits(calls, earlier, later))
    });
}

#[test]
fn after_throttling_a_write_waits_only_as_listed() {
    check_pairs("in flight after throttling", |earlier, later, _| {
        let mut calls = Calls::default();
        let (throttled, _reply) = Job::new(Request::new(Op::Sync, ZkPath::root()), None);
        calls.repeat_in_order(0, throttled, Moment::now());
        calls.pop_unsent();
        calls.next_turn(Moment::now());
        waits_or_sent(waits(calls, earlier, later))
    });
}

#[test]
fn a_write_fails_a_throttled_call_only_as_listed() {
    check_pairs("throttled", |earlier, later, reply| {
        let mut calls = Calls::default();
        send(&mut calls, 1, earlier);
        send(&mut calls, 2, later);
        let throttled = calls.replied(1).unwrap();
        calls.repeat_in_order(1, throttled, Moment::now());
        succeed(&mut calls, 2);
        sent_or_error(failure(reply))
    });
}

#[test]
fn a_lost_write_stops_a_later_call_only_as_listed() {
    check_pairs("behind a lost write", |mut earlier, later, _| {
        earlier.fail_without_reply("the connection broke");
        next_attempt(&later)
    });
}

#[test]
fn a_successful_write_forbids_a_resend_only_as_listed() {
    check_pairs("lost, later succeeded", |earlier, later, _| {
        let mut calls = Calls::default();
        send(&mut calls, 2, later);
        calls.keep_unresolved(1, earlier);
        succeed(&mut calls, 2);
        next_attempt(&calls.resolved(1).unwrap())
    });
}

/// Returns what happens to `earlier` if both replies are lost, and the check of `later` finds `outcome`.
fn lose_both(mut earlier: Box<Job>, later: Box<Job>, outcome: WriteOutcome) -> String {
    later.mark_overwritten(once(&mut *earlier));
    later.resolved(Ok(outcome), once(&mut *earlier));
    next_attempt(&earlier)
}

#[test]
fn a_lost_write_that_was_applied_forbids_a_resend_only_as_listed() {
    check_pairs("both lost, later applied", |earlier, later, _| {
        lose_both(earlier, later, WriteOutcome::Applied(Reply::Done))
    });
}

#[test]
fn a_write_that_is_repeated_forbids_a_resend_only_as_listed() {
    check_pairs("both lost, later repeated", |earlier, later, _| {
        lose_both(earlier, later, WriteOutcome::Repeatable)
    });
}

#[test]
fn a_declaration_is_refused_only_as_listed() {
    check_each("validation", |case| {
        sent_or_error(case.request(NODE, SESSION).check(MAX_REQUEST).err().map(|err| err.kind()))
    });
}

#[test]
fn a_call_queues_in_the_listed_line() {
    check_each("line", |case| format!("{:?}", Line::of(&start_alone(case).0)));
}

#[test]
fn a_lost_write_outlives_its_caller_only_as_listed() {
    check_each("lost without a caller", |case| {
        let (mut job, reply) = start_alone(case);
        drop(reply);
        if job.keep_if_needed() { "resolved" } else { "given up" }.into()
    });
}

#[test]
fn a_call_postpones_a_reconnect_only_as_listed() {
    check_each("reconnect", |case| {
        let overdue = Request::new(Op::Sync, ZkPath::root()).with_timeout(Duration::ZERO);
        let (overdue, _overdue_reply) = Job::new(overdue, None);
        let (job, _reply) = start_alone(case);
        let mut calls = Calls::default();
        send(&mut calls, 1, overdue);
        send(&mut calls, 2, job);
        if calls.time_left().unwrap().is_zero() { "at once" } else { "postponed" }.into()
    });
}

#[test]
fn a_rejected_second_attempt_has_the_listed_error() {
    check_each("second attempt rejected", |case| {
        let (job, mut reply) = start_alone(case);
        let mut job = job.resolved(Ok(WriteOutcome::Repeatable), empty()).unwrap();
        job.respond(Err(ErrorKind::NoNode.into()));
        sent_or_error(failure(&mut reply))
    });
}

/// Applies `case` on a `MemoryConn` and loses its reply. Another client runs `meanwhile` before the reconnect.
async fn lose_reply(case: &Case, meanwhile: impl AsyncFn(&MemoryConn) -> Result<()>) -> String {
    let ensemble = MemoryEnsemble::new();
    let conn = ensemble.connect();
    conn.create("/dir", "", Mode::Persistent).await.unwrap();
    if !case.is_in("creates") {
        let mode = if case.is_in("own") { Mode::Ephemeral } else { Mode::Persistent };
        conn.create(NODE, "", mode).await.unwrap();
    }
    let session = conn.session("/").await.unwrap();
    conn.refuse();
    conn.swallow_reply(OpKind::Any);
    let reply = conn.call(case.request(NODE, session.id()));
    meanwhile(&ensemble.connect()).await.unwrap();
    conn.accept();
    match reply.await {
        Ok(reply @ Reply::Unclaimed(_)) => {
            drop(reply.claimed());
            "unclaimed".into()
        }
        Ok(_) => "ok".into(),
        Err(err) => format!("{:?}", err.kind()),
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

#[test]
fn a_call_whose_reply_is_lost_has_the_listed_result() {
    check_each("reply lost", |case| block_on(lose_reply(case, async |_| Ok(()))));
}

#[test]
fn a_missing_node_is_created_again_only_as_listed() {
    check_each("reply lost, node deleted", |case| {
        let delete_nodes = async |other: &MemoryConn| {
            for name in other.children("/dir").await?.names {
                other.delete(format!("/dir/{name}"), Version::Any).await?;
            }
            Ok(())
        };
        block_on(lose_reply(case, delete_nodes))
    });
}

#[cfg(feature = "cache")]
#[test]
fn a_cache_shares_a_read_only_as_listed() {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use crate::conn::cached::{CacheOptions, CachedConn};
    use crate::conn::engine::owned_node::CallbackConn;

    let call_twice = async |case: &Case| {
        let memory = MemoryConn::new();
        let reads = Arc::new(AtomicUsize::new(0));
        let counter = reads.clone();
        let conn = CallbackConn(Arc::new(move |request: Request| {
            if request.path.as_str() != NODE {
                return memory.call(request);
            }
            counter.fetch_add(1, Ordering::SeqCst);
            Pending::new(std::future::pending())
        }));
        let cache = CachedConn::new(conn, CacheOptions::default());
        cache.watched(NODE).await;
        // A read that is bound to a session bypasses the cache.
        let request = Request { session: None, ..case.request(NODE, SESSION) };
        let _replies = [(); 2].map(|()| cache.call(request.clone()));
        if reads.load(Ordering::SeqCst) == 1 { "shared" } else { "sent" }.to_string()
    };
    check_each("cache", |case| block_on(call_twice(case)));
}
