//! The bounded request queue between `ZkConn` handles and their driver task.
//!
//! Handles send each `Command` through a `CallQueue`. The driver keeps unsent calls in `UnsentCalls`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::read_limits::Load;
use crate::conn::engine::job;
use crate::conn::engine::meters::Meters;
use crate::conn::engine::owned_node::SendRequest;
use crate::conn::engine::unsent::{MAX_CALLS, queue_is_full};
use crate::conn::{Pending, Responder};
use crate::model::{Error, ErrorKind, Hosts, Moment, Reply, Request, ZkPath};

/// The limit for the total size of queued requests.
const MAX_BYTES: usize = 256 << 20;

/// An amount of calls and bytes.
#[derive(Debug, Default)]
struct QueueLoad {
    calls: AtomicUsize,
    bytes: AtomicUsize,
}

/// The callers' end of the queue.
#[derive(Clone)]
pub(super) struct CallQueue {
    commands: mpsc::UnboundedSender<Command>,
    waiting: Arc<QueueLoad>,
    meters: Arc<Meters>,
}

/// A message from a `ZkConn` handle to its driver.
pub(super) enum Command {
    Call(Box<Job>),
    Move(Arc<Hosts>),
    /// Ends the watches and leases at and below the root of a closed cell. Other cells keep the session.
    EndRegion(ZkPath),
    /// Reports the ephemeral nodes that such a cell may have left, because of the error.
    ReportUncleared(ZkPath, Error),
    /// Ends the session. The caller has already waited that long.
    Close(Responder<()>, Duration),
}

pub(super) type Job = job::Job<Sending>;

/// The state of a call to a server.
#[derive(Default)]
pub(super) struct Sending {
    /// Held until the call is sent.
    pub(super) slot: Option<QueueSlot>,
    /// Whether the server sets a watch for the call.
    pub(super) watched: bool,
    /// What the call counts as while it is in flight.
    pub(super) load: Load,
    /// When the latest attempt was sent.
    pub(super) sent: Option<Moment>,
    /// The expected size of the reply, if the call is a part of a scan.
    pub(super) reply_bytes: Option<usize>,
    /// The timeout, if it starts again whenever replies arrive.
    pub(super) idle_timeout: Option<Duration>,
    /// When an attempt was first lost or throttled.
    pub(super) first_lost: Option<Moment>,
    /// How often the read was repeated because its node changed meanwhile.
    pub(super) rereads: u32,
    /// Whether the read was sent over a connection that was then left as silent.
    pub(super) was_ignored: bool,
    /// How often the call has failed with `ConnectionLoss` while its connection seemed to be up.
    pub(super) refusals: u32,
}

/// A reserved slot in the queue, released on drop.
#[derive(Debug)]
pub(super) struct QueueSlot {
    waiting: Arc<QueueLoad>,
    bytes: usize,
}

impl QueueSlot {
    /// Reserves a slot. Returns `None` if the queue is full.
    fn take(waiting: &Arc<QueueLoad>, bytes: usize) -> Option<Self> {
        let calls = waiting.calls.fetch_add(1, Ordering::Relaxed);
        let before = waiting.bytes.fetch_add(bytes, Ordering::Relaxed);
        // If the queue is full, dropping `slot` undoes the additions.
        let slot = QueueSlot { waiting: waiting.clone(), bytes };
        (calls < MAX_CALLS && before + bytes <= MAX_BYTES).then_some(slot)
    }
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        self.waiting.calls.fetch_sub(1, Ordering::Relaxed);
        self.waiting.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl CallQueue {
    pub(super) fn new(meters: Arc<Meters>) -> (CallQueue, mpsc::UnboundedReceiver<Command>) {
        let (commands, receiver) = mpsc::unbounded_channel();
        (CallQueue { commands, waiting: Arc::default(), meters }, receiver)
    }

    /// Queues `request` before it returns.
    pub(super) fn push(&self, request: Request) -> Pending<Reply> {
        self.push_sized(request, None)
    }

    /// Like `push`, with the expected size of the reply.
    pub(super) fn push_sized(
        &self,
        request: Request,
        reply_bytes: Option<usize>,
    ) -> Pending<Reply> {
        let Some(slot) = QueueSlot::take(&self.waiting, request.wire_size()) else {
            let refusal = Err(queue_is_full(&request));
            self.meters.record_result(request.op.name(), Duration::ZERO, &refusal);
            return Pending::ready(refusal);
        };
        let abandon = request.delete_if_abandoned.then(|| self.weak_call());
        let (mut job, pending) = Job::new(request, abandon);
        job.state.slot = Some(slot);
        job.state.reply_bytes = reply_bytes;
        job.state.idle_timeout =
            job.request.bulk.has_timeout_per_reply.then(|| job.request.deadline().remaining());
        job.meter = Some((self.meters.clone(), Instant::now()));
        // If the connection is closed, the responder is dropped with the command, and reports that.
        let _ = self.commands.send(Command::Call(job));
        pending
    }

    /// The label of the cell whose calls these are.
    pub(super) fn cell(&self) -> &str {
        &self.meters.cell
    }

    pub(super) fn is_closed(&self) -> bool {
        self.commands.is_closed()
    }

    /// Whether bulk reads should leave the rest of the queue to other calls.
    pub(super) fn is_crowded(&self) -> bool {
        self.waiting.calls.load(Ordering::Relaxed) > MAX_CALLS / 16
    }

    /// Returns a callback that queues requests without keeping the connection alive.
    pub(super) fn weak_call(&self) -> SendRequest {
        let CallQueue { commands, waiting, meters } = self.clone();
        let commands = commands.downgrade();
        Arc::new(move |request| match commands.upgrade() {
            Some(commands) => {
                let waiting = waiting.clone();
                let meters = meters.clone();
                CallQueue { commands, waiting, meters }.push(request)
            }
            None => Pending::ready(Err(request.error(ErrorKind::Closed))),
        })
    }

    /// Moves the connection to other servers.
    pub(super) fn move_to(&self, hosts: Arc<Hosts>) {
        // A closed connection need not move.
        let _ = self.commands.send(Command::Move(hosts));
    }

    /// Ends all watches and leases at and below `region`.
    pub(super) fn end_region(&self, region: ZkPath) {
        // A closed connection has no watches or leases.
        let _ = self.commands.send(Command::EndRegion(region));
    }

    /// Logs a warning if the session may still have ephemeral nodes in `region`, because of `err`.
    pub(super) fn report_uncleared(&self, region: ZkPath, err: Error) {
        // A closed connection has no ephemeral nodes.
        let _ = self.commands.send(Command::ReportUncleared(region, err));
    }

    /// The same queue, with metrics for another cell.
    pub(super) fn with_meters(&self, meters: Arc<Meters>) -> CallQueue {
        CallQueue { meters, ..self.clone() }
    }

    /// Ends the session. The caller has already `waited` that long.
    pub(super) fn close(&self, waited: Duration) -> Pending<()> {
        let gone = || Error::new("close", "", ErrorKind::Closed);
        let (responder, pending) = Pending::channel(gone);
        match self.commands.send(Command::Close(responder, waited)) {
            Ok(()) => pending,
            // It was closed before.
            Err(_) => Pending::ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::engine::unsent::{SWEEP_AFTER_CALLS, UnsentCalls};
    use crate::model::Op;

    fn job(wait: u64) -> Box<Job> {
        let (queue, mut commands) = CallQueue::new(Arc::new(Meters::new("nyc")));
        drop(
            queue.push(
                Request::new(Op::Sync, ZkPath::root()).with_timeout(Duration::from_secs(wait)),
            ),
        );
        match commands.try_recv() {
            Ok(Command::Call(job)) => job,
            _ => panic!("no call was queued"),
        }
    }

    #[test]
    fn calls_leave_in_order_or_at_their_deadlines() {
        let mut waiting = UnsentCalls::default();
        for (seq, wait) in [(3, 0), (1, 60), (4, 30), (2, 0)] {
            waiting.insert(seq, job(wait));
        }
        assert!(waiting.deadline().unwrap().is_past());
        assert!(waiting.pop_overdue().is_some() && waiting.pop_overdue().is_some());
        assert!(waiting.pop_overdue().is_none());
        let left = waiting.deadline().unwrap().remaining();
        assert!(left > Duration::from_secs(20) && left <= Duration::from_secs(30));
        assert_eq!(waiting.pop().map(|(seq, _)| seq), Some(1));
        assert_eq!(waiting.pop().map(|(seq, _)| seq), Some(4));
        assert!(waiting.is_empty() && waiting.deadline().is_none());
    }

    #[test]
    fn abandoned_calls_do_not_fill_the_queue() {
        let (queue, mut commands) = CallQueue::new(Arc::new(Meters::new("nyc")));
        let mut waiting = UnsentCalls::default();
        let request = Request::new(Op::Sync, ZkPath::root());
        let kept = queue.push(request.clone());
        for seq in 0..2 * MAX_CALLS as u64 {
            if let Ok(Command::Call(job)) = commands.try_recv() {
                waiting.insert(seq, job);
            }
            let result = futures::FutureExt::now_or_never(queue.push(request.clone()));
            assert!(result.is_none(), "refused after {seq}: {result:?}");
        }
        assert!(waiting.starting_at(0).count() <= SWEEP_AFTER_CALLS);
        assert_eq!(waiting.pop().map(|(seq, _)| seq), Some(0));
        drop(kept);
    }

    #[test]
    fn queued_requests_are_limited_by_bytes() {
        let (queue, _commands) = CallQueue::new(Arc::new(Meters::new("nyc")));
        let data = bytes::Bytes::from(vec![0; 1 << 20]);
        let set = Op::Set { data, version: crate::model::Version::Any };
        let request = Request::new(set, ZkPath::root());
        let most = MAX_BYTES / request.wire_size();
        let _pending: Vec<_> = (0..most).map(|_| queue.push(request.clone())).collect();
        let refused = futures::FutureExt::now_or_never(queue.push(request));
        assert_eq!(refused.unwrap().unwrap_err().kind(), ErrorKind::NotSent);
        // A small request still fits.
        let small = queue.push(Request::new(Op::Sync, ZkPath::root()));
        assert!(futures::FutureExt::now_or_never(small).is_none());
    }

    #[test]
    fn a_slot_is_released_with_its_call() {
        let (queue, mut commands) = CallQueue::new(Arc::new(Meters::new("nyc")));
        let request = Request::new(Op::Sync, ZkPath::root());
        let _pending: Vec<_> = (0..MAX_CALLS).map(|_| queue.push(request.clone())).collect();
        let refused = futures::FutureExt::now_or_never(queue.push(request.clone()));
        assert_eq!(refused.unwrap().unwrap_err().kind(), ErrorKind::NotSent);
        drop(commands.try_recv());
        assert!(futures::FutureExt::now_or_never(queue.push(request)).is_none());
    }
}
