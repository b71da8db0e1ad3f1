//! The delivery queue for one direction of a `FaultProxy` connection.
//!
//! Frames enter through `Sender`. `DeliveryQueue` writes them out, and applies delays, throttling and black holes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncWriteExt as _;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use zkcells_wire::frame;

use super::connection::{BreakKind, Live};
use super::counts::ProxyCounts;
use super::faults::{Direction, ProxyState};

/// The maximum number of queued frames. Beyond it, senders wait.
const CAPACITY: usize = 4096;

/// Pieces per second that a throttled queue delivers.
const PIECES: u32 = 50;

/// An item in the queue.
pub(super) enum QueueItem {
    /// Bytes to deliver, and the fault to count then.
    Frame(Bytes, Option<CountedFault>),
    /// Bytes to deliver after a delay, overtaken by later bytes.
    Late(Bytes, Duration),
    /// The sender has closed its side.
    Eof,
    /// Breaks the connection, and counts the fault.
    Break(CountedFault),
}

impl QueueItem {
    /// Frames `payload`.
    pub(super) fn frame(payload: &[u8]) -> QueueItem {
        QueueItem::Frame(frame::framed(payload), None)
    }
}

/// A fault to count when it is its turn in the queue.
#[derive(Clone, Copy, Debug)]
pub(super) enum CountedFault {
    Swallowed,
    Dropped,
    FalseExpiration,
    Doubled,
    AnotherSession,
    Shortened,
}

impl CountedFault {
    fn count(self, counts: &mut ProxyCounts) {
        match self {
            CountedFault::Swallowed => counts.swallowed += 1,
            CountedFault::Dropped => counts.dropped += 1,
            CountedFault::FalseExpiration => counts.false_expirations += 1,
            CountedFault::Doubled => counts.doubled += 1,
            CountedFault::AnotherSession => counts.another_session += 1,
            CountedFault::Shortened => counts.shortened += 1,
        }
    }
}

/// The sending end of the queue.
#[derive(Clone)]
pub(super) struct Sender {
    items: mpsc::Sender<(Option<Instant>, QueueItem)>,
    shared: Arc<ProxyState>,
    direction: Direction,
}

impl Sender {
    /// Queues `item`. Fails if the queue has ended.
    pub(super) async fn put(&self, item: QueueItem) -> Result<(), ()> {
        let delay = self.shared.faults.borrow().in_direction(self.direction).delay;
        let due = (!delay.is_zero()).then(|| Instant::now() + delay);
        self.items.send((due, item)).await.map_err(|_| ())
    }
}

/// The delivering end of the queue.
pub(super) struct DeliveryQueue {
    items: mpsc::Receiver<(Option<Instant>, QueueItem)>,
    late: BTreeMap<(Instant, u64), Bytes>,
    late_count: u64,
    output: Option<OwnedWriteHalf>,
    /// Whether the receiver has closed its side.
    is_closed: bool,
    free_at: Instant,
    shared: Arc<ProxyState>,
    live: Live,
    direction: Direction,
}

impl DeliveryQueue {
    pub(super) fn new(
        output: OwnedWriteHalf,
        shared: Arc<ProxyState>,
        live: Live,
        direction: Direction,
    ) -> (Sender, DeliveryQueue) {
        let (sender, items) = mpsc::channel(CAPACITY);
        let sender = Sender { items: sender, shared: shared.clone(), direction };
        let queue = DeliveryQueue {
            items,
            late: BTreeMap::new(),
            late_count: 0,
            output: Some(output),
            is_closed: false,
            free_at: Instant::now(),
            shared,
            live,
            direction,
        };
        (sender, queue)
    }

    /// Delivers the items until either side ends or the connection breaks.
    pub(super) async fn run(mut self) {
        loop {
            let late = self.late.first_key_value().map(|(key, _)| *key);
            tokio::select! {
                biased;
                () = sleep_until(late.map_or_else(Instant::now, |(due, _)| due)), if late.is_some() => {
                    if let Some((_, frame)) = self.late.pop_first() {
                        self.pass_holes().await;
                        self.shared.count(|counts| counts.late += 1);
                        self.deliver(&frame).await;
                    }
                }
                item = self.items.recv() => match item {
                    Some((due, item)) => {
                        if !self.take(due, item).await {
                            return;
                        }
                    }
                    None => return,
                }
            }
        }
    }

    /// Handles one item. Returns whether the queue continues.
    async fn take(&mut self, due: Option<Instant>, item: QueueItem) -> bool {
        if let Some(due) = due {
            sleep_until(due).await;
        }
        match item {
            QueueItem::Late(frame, delay) => {
                self.late_count += 1;
                self.late.insert((Instant::now() + delay, self.late_count), frame);
            }
            QueueItem::Frame(frame, fault) => {
                self.pass_holes().await;
                if due.is_some() {
                    self.shared.count(|counts| counts.delayed += 1);
                }
                if let Some(fault) = fault {
                    self.shared.count(|counts| fault.count(counts));
                }
                self.deliver(&frame).await;
            }
            QueueItem::Eof => {
                self.pass_holes().await;
                // The receiver may have closed its side already.
                if let Some(output) = &mut self.output {
                    let _ = output.shutdown().await;
                }
                return false;
            }
            QueueItem::Break(fault) => {
                self.pass_holes().await;
                self.shared.count(|counts| fault.count(counts));
                self.live.kill(BreakKind::Close);
                return false;
            }
        }
        true
    }

    /// Waits while there is a black hole in this direction.
    async fn pass_holes(&self) {
        if self.shared.faults.borrow().in_direction(self.direction).hole {
            self.shared.count(|counts| counts.held += 1);
            let mut faults = self.shared.faults.subscribe();
            // The sender lives as long as `shared`.
            let _ = faults.wait_for(|faults| !faults.in_direction(self.direction).hole).await;
        }
    }

    /// Delivers a frame; in pieces, if the queue is throttled.
    async fn deliver(&mut self, frame: &Bytes) {
        let mut rest = frame.clone();
        while !rest.is_empty() {
            let rate = self.shared.faults.borrow().rate;
            let piece = match rate {
                None => std::mem::take(&mut rest),
                Some(rate) => {
                    let size = usize::try_from(rate / PIECES).unwrap_or(usize::MAX).max(1);
                    let piece = rest.split_to(size.min(rest.len()));
                    let time = Duration::from_secs_f64(piece.len() as f64 / f64::from(rate));
                    self.free_at = self.free_at.max(Instant::now()) + time;
                    sleep_until(self.free_at).await;
                    piece
                }
            };
            if rate.is_some() && rest.is_empty() {
                self.shared.count(|counts| counts.throttled += 1);
            }
            let is_open = !self.is_closed && !self.live.is_killed();
            if let Some(output) = self.output.as_mut().filter(|_| is_open) {
                self.is_closed = output.write_all(&piece).await.is_err();
            }
        }
    }
}

impl Drop for DeliveryQueue {
    /// Does not close the stream when dropped, because the connection may have to be reset first.
    fn drop(&mut self) {
        if let Some(output) = self.output.take() {
            output.forget();
        }
    }
}
