//! Watches: one-shot watches of a node, and streams of all changes in a subtree.
//!
//! Callers hold a `Watch` or a `TreeWatch`. Connections feed them through `WatchSender` and `TreeSender`.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::Stream;
use futures::future::{BoxFuture, Shared};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch as state};
use tokio::task::unconstrained;

use super::budget::{Budget, poll_unconstrained};
use super::node::Stat;
use super::panics::{contain, contain_waker};
use super::path::{Rebase, ZkPath};
pub use zkcells_wire::EventKind;

/// The kind of a one-shot watch. Servers keep separate lists of data watches and child watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum WatchKind {
    /// Data and existence of a node.
    Data,
    /// Children and deletion of a node.
    Children,
}

impl WatchKind {
    /// The event to report if only the fact of a change is known.
    pub(crate) fn any_change(self) -> EventKind {
        match self {
            WatchKind::Data => EventKind::DataChanged,
            WatchKind::Children => EventKind::ChildrenChanged,
        }
    }

    /// The event that a watch has missed between two states of its node, by the rules of
    /// ZooKeeper's `SetWatches`.
    pub(crate) fn missed(self, before: Option<Stat>, now: Option<Stat>) -> Option<EventKind> {
        let has_changed = |before: &Stat, now: &Stat| match self {
            WatchKind::Data => now.mzxid != before.mzxid,
            WatchKind::Children => now.has_other_children_than(before),
        };
        match (before, now) {
            (None, None) => None,
            (None, Some(_)) => Some(EventKind::Created),
            (Some(_), None) => Some(EventKind::Deleted),
            (Some(before), Some(now)) => {
                let is_same = before.czxid == now.czxid && !has_changed(&before, &now);
                (!is_same).then(|| self.any_change())
            }
        }
    }
}

/// A change of a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Event {
    /// The kind of the change.
    pub kind: EventKind,
    /// The path, spelled like the path of the watch.
    pub path: ZkPath,
}

impl Event {
    /// An event of `kind` at `path`.
    pub fn new(kind: EventKind, path: ZkPath) -> Self {
        Event { kind, path }
    }
}

/// A signal that ends watches as the end of their session would.
pub(crate) type WatchEnd = Shared<BoxFuture<'static, ()>>;

/// What a wrapper must do before its caller gets an event. It must be fast, and must not use the connection.
pub(crate) type EventHook = Arc<dyn Fn() + Send + Sync>;

fn run_hooks(hooks: &[EventHook]) {
    hooks.iter().for_each(|hook| hook());
}

/// Returns whether one of `ends` has fired. If not, the task is woken when one does.
fn poll_ended(ends: &mut [WatchEnd], cx: &mut Context<'_>) -> bool {
    ends.iter_mut().any(|end| poll_unconstrained(cx, |cx| Pin::new(&mut *end).poll(cx)).is_ready())
}

/// A one-shot watch: a future that resolves at the first change, or when the session ends.
///
/// It survives a reconnect within the session. If it cannot be set again then, it reports a change, so
/// that the caller reads again. Dropping it removes the watch.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, EventKind, MemoryConn, Mode};
/// let conn = MemoryConn::new();
/// let (absent, watch) = conn.exists_watch("/motd").await?;
/// assert!(absent.is_none());
/// conn.create("/motd", "hello", Mode::Persistent).await?;
/// assert_eq!(watch.await.kind, EventKind::Created);
/// # Ok(()) }
/// ```
#[must_use = "dropping a watch removes it"]
pub struct Watch {
    path: ZkPath,
    fired: oneshot::Receiver<EventKind>,
    ends: Vec<WatchEnd>,
    hooks: Vec<EventHook>,
    /// Dropped with the watch, which wakes [`WatchSender::withdrawal`].
    _wanted: state::Sender<()>,
}

impl Watch {
    /// A watch on `path` and its sender, for implementations of [`Conn`](crate::Conn).
    pub fn channel(path: ZkPath) -> (WatchSender, Watch) {
        let (fire, fired) = oneshot::channel();
        let (wanted, withdrawn) = state::channel(());
        let watch = Watch { path, fired, ends: Vec::new(), hooks: Vec::new(), _wanted: wanted };
        (WatchSender { fire, withdrawn }, watch)
    }

    /// The watched path, as the caller wrote it.
    pub fn path(&self) -> &ZkPath {
        &self.path
    }

    /// The same watch, which also ends with `end`.
    pub(crate) fn until(mut self, end: WatchEnd) -> Self {
        self.ends.push(end);
        self
    }

    /// Calls `hook` before each event is returned.
    #[cfg(feature = "cache")]
    pub(crate) fn before_events(&mut self, hook: EventHook) {
        self.hooks.push(hook);
    }

    /// The same watch, reporting its event at `path`.
    pub(crate) fn at(mut self, path: ZkPath) -> Self {
        self.path = path;
        self
    }
}

impl Future for Watch {
    type Output = Event;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Event> {
        let waker = contain_waker(cx.waker());
        let cx = &mut Context::from_waker(&waker);
        let fired = poll_unconstrained(cx, |cx| Pin::new(&mut self.fired).poll(cx));
        if fired.is_pending() && poll_ended(&mut self.ends, cx) {
            return Poll::Ready(Event::new(EventKind::SessionEnded, self.path.clone()));
        }
        if fired.is_ready() {
            run_hooks(&self.hooks);
        }
        // A sender is dropped without an event when its session ends.
        fired.map(|kind| Event::new(kind.unwrap_or(EventKind::SessionEnded), self.path.clone()))
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Fires a [`Watch`]. Dropping it reports the end of the session.
#[derive(Debug)]
pub struct WatchSender {
    fire: oneshot::Sender<EventKind>,
    withdrawn: state::Receiver<()>,
}

impl WatchSender {
    /// Fires the watch. Does nothing if the watch was dropped.
    pub fn fire(self, kind: EventKind) {
        // A dropped watch has no receiver.
        let _ = self.fire.send(kind);
    }

    /// Whether the watch was dropped.
    pub fn is_withdrawn(&self) -> bool {
        self.fire.is_closed()
    }

    /// Resolves when the watch is dropped, before or after it fired. The future does not borrow the
    /// sender.
    pub fn withdrawal(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut withdrawn = self.withdrawn.clone();
        // No value is ever sent; the channel only closes.
        unconstrained(async move { while withdrawn.changed().await.is_ok() {} })
    }
}

/// An item of a [`TreeWatch`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TreeEvent {
    /// A node at or below the watched path changed.
    Changed(Event),
    /// Changes may have been missed: read the tree again.
    ///
    /// The watch continues and was active before this event. So reading now, and then following the
    /// events, misses nothing.
    Gap,
    /// The session ended, or the watch could not be set again after a reconnect. This is the last event.
    SessionEnded,
}

/// A stream of all changes at and below a path.
///
/// It reports creations, deletions and data changes, not child lists. If changes may have been
/// missed, because of a reconnect or a slow reader, it yields [`TreeEvent::Gap`]. Dropping it
/// removes the watch.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, EventKind, MemoryConn, Mode, TreeEvent};
/// let conn = MemoryConn::new();
/// conn.create("/app", "", Mode::Persistent).await?;
/// let mut tree = conn.watch_tree("/app").await?;
/// conn.create("/app/motd", "hello", Mode::Persistent).await?;
/// let Some(TreeEvent::Changed(event)) = tree.next().await else { panic!() };
/// assert_eq!((event.kind, event.path.as_str()), (EventKind::Created, "/app/motd"));
/// # Ok(()) }
/// ```
#[must_use = "dropping a watch removes it"]
pub struct TreeWatch {
    path: ZkPath,
    events: mpsc::Receiver<TreeEvent>,
    delivery: Arc<DeliveryState>,
    ends: Vec<WatchEnd>,
    hooks: Vec<EventHook>,
    ended: bool,
    budget: Budget,
    /// Map the paths of events to the caller's paths, in this order.
    rebases: Vec<Rebase>,
}

impl TreeWatch {
    /// Events buffered for a slow reader. Further events are replaced by one [`TreeEvent::Gap`].
    pub const CAPACITY: usize = 4096;

    /// A tree watch on `path` and its sender, for implementations of [`Conn`](crate::Conn).
    pub fn channel(path: ZkPath) -> (TreeSender, TreeWatch) {
        let (sender, events) = mpsc::channel(Self::CAPACITY);
        let delivery = Arc::new(DeliveryState::default());
        let tree = TreeWatch {
            path,
            events,
            delivery: delivery.clone(),
            ends: Vec::new(),
            hooks: Vec::new(),
            ended: false,
            budget: Budget::default(),
            rebases: Vec::new(),
        };
        (TreeSender { events: sender, delivery }, tree)
    }

    /// The watched path, as the caller wrote it.
    pub fn path(&self) -> &ZkPath {
        &self.path
    }

    /// Returns the next event; `None` after [`TreeEvent::SessionEnded`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no event.
    pub async fn next(&mut self) -> Option<TreeEvent> {
        std::future::poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Passes each event to `receiver` instead of buffering it, until the watch ends or is dropped. The end itself
    /// remains for [`next`](Self::next).
    ///
    /// `receiver` runs on the thread of the connection, before any later reply. It must be fast and
    /// must not use the connection. If it panics, it is called again with a [`TreeEvent::Gap`].
    #[doc(hidden)] // Shared with backups. A slow `receiver` stalls all sessions.
    pub fn deliver_to(&mut self, mut receiver: impl FnMut(TreeEvent) + Send + 'static) {
        let rebases = std::mem::take(&mut self.rebases);
        let hooks = self.hooks.clone();
        let mut receiver = move |event: TreeEvent| {
            run_hooks(&hooks);
            if contain(|| receiver(rebase_event(&rebases, event))).is_none() {
                contain(|| receiver(TreeEvent::Gap));
            }
        };
        let mut direct = self.delivery.receiver.lock();
        while let Ok(event) = self.events.try_recv() {
            receiver(event);
        }
        if self.delivery.is_interrupted.load(Ordering::SeqCst) && !self.delivery.is_over() {
            self.delivery.is_interrupted.store(false, Ordering::SeqCst);
            receiver(TreeEvent::Gap);
        }
        *direct = Some(Box::new(receiver));
    }

    /// The same watch, which also ends with `end`.
    pub(crate) fn until(mut self, end: WatchEnd) -> Self {
        self.ends.push(end);
        self
    }

    /// Calls `hook` before each event is returned.
    #[cfg(feature = "cache")]
    pub(crate) fn before_events(&mut self, hook: EventHook) {
        self.hooks.push(hook);
    }

    /// The same watch on `path`, with the paths of its events mapped by `rebase`.
    pub(crate) fn rebased(mut self, path: ZkPath, rebase: Rebase) -> Self {
        self.path = path;
        self.rebases.push(rebase);
        self
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<TreeEvent>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let waker = contain_waker(cx.waker());
        let cx = &mut Context::from_waker(&waker);
        // This comes first, because a busy tree may always have another event.
        if poll_ended(&mut self.ends, cx) {
            self.ended = true;
            return Poll::Ready(Some(TreeEvent::SessionEnded));
        }
        let event = match self.budget.poll(cx, |cx| self.events.poll_recv(cx)) {
            Poll::Ready(Some(event)) => event,
            // Events that did not fit came after all buffered events, so the gap is reported last. `Pending`
            // alone does not mean empty: the task may have to yield.
            _ if self.events.is_empty() && self.delivery.take_interruption(cx) => {
                if self.delivery.is_over() { TreeEvent::SessionEnded } else { TreeEvent::Gap }
            }
            Poll::Ready(None) => TreeEvent::SessionEnded,
            Poll::Pending => return Poll::Pending,
        };
        self.ended = event == TreeEvent::SessionEnded;
        run_hooks(&self.hooks);
        Poll::Ready(Some(rebase_event(&self.rebases, event)))
    }
}

fn rebase_event(rebases: &[Rebase], event: TreeEvent) -> TreeEvent {
    let TreeEvent::Changed(mut event) = event else { return event };
    for rebase in rebases {
        if let Some(path) = rebase.apply(&event.path) {
            event.path = path;
        }
    }
    TreeEvent::Changed(event)
}

impl Drop for TreeWatch {
    fn drop(&mut self) {
        // The connection may keep its sender for long, and the receiver may own that connection. The receiver is
        // dropped after the lock is released, because closing a connection can send events.
        let receiver = self.delivery.receiver.lock().take();
        drop(receiver);
    }
}

impl Stream for TreeWatch {
    type Item = TreeEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<TreeEvent>> {
        self.poll_event(cx)
    }
}

impl fmt::Debug for TreeWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TreeWatch").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Sends events to a [`TreeWatch`]. Dropping it reports the end of the session.
#[derive(Clone, Debug)]
pub struct TreeSender {
    events: mpsc::Sender<TreeEvent>,
    delivery: Arc<DeliveryState>,
}

impl TreeSender {
    /// Sends a change, or a gap if the buffer is full.
    pub fn changed(&self, event: Event) {
        self.send(TreeEvent::Changed(event));
    }

    /// Reports that changes may have been missed.
    pub fn gap(&self) {
        self.send(TreeEvent::Gap);
    }

    /// Whether the watch was dropped.
    pub fn is_withdrawn(&self) -> bool {
        self.events.is_closed()
    }

    /// Ends the watch after the buffered events, as the end of its session would.
    pub(crate) fn end(&self) {
        self.delivery.is_over.store(true, Ordering::SeqCst);
        self.delivery.interrupt();
    }

    /// Waits until the watch is dropped.
    pub async fn withdrawn(&self) {
        unconstrained(self.events.closed()).await;
    }

    fn send(&self, event: TreeEvent) {
        if self.delivery.is_over() {
            return;
        }
        // The lock is held until the event is in the channel, so that `deliver_to` cannot miss it.
        let mut direct = self.delivery.receiver.lock();
        if let Some(receiver) = &mut *direct {
            return receiver(event);
        }
        // Until the reader has seen the gap, all further events are part of it.
        if self.delivery.is_interrupted.load(Ordering::SeqCst) {
            return;
        }
        if let Err(mpsc::error::TrySendError::Full(_)) = self.events.try_send(event) {
            self.delivery.interrupt();
        }
    }
}

type Receiver = Box<dyn FnMut(TreeEvent) + Send>;

/// What a [`TreeWatch`] and its senders share besides their channel.
///
/// The reader may empty the channel and go to sleep between a failed send and `interrupt`. No later event would wake it
/// then, because all of them are part of the gap. So `interrupt` wakes the reader.
#[derive(Default)]
struct DeliveryState {
    /// Whether a gap or the end follows the buffered events: the channel was full, or a sender has ended the watch.
    is_interrupted: AtomicBool,
    /// Whether the interruption is the end of the watch, not a gap.
    is_over: AtomicBool,
    reader: AtomicWaker,
    /// Gets the events instead of the channel.
    receiver: Mutex<Option<Receiver>>,
}

impl DeliveryState {
    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::SeqCst);
        self.reader.wake();
    }

    /// Clears `is_interrupted` and returns its value. The next `interrupt` wakes `cx`.
    fn take_interruption(&self, cx: &Context<'_>) -> bool {
        // Register first: an `interrupt` after the flag was read must find the waker.
        self.reader.register(cx.waker());
        self.is_interrupted.swap(false, Ordering::SeqCst)
    }
}

impl fmt::Debug for DeliveryState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeliveryState")
            .field("is_interrupted", &self.is_interrupted)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(name: usize) -> Event {
        Event::new(EventKind::Created, ZkPath::root().child(&name.to_string()))
    }

    #[tokio::test]
    async fn a_slow_reader_gets_one_gap_after_the_buffered_events() {
        let (sender, mut tree) = TreeWatch::channel(ZkPath::root());
        for n in 0..TreeWatch::CAPACITY + 100 {
            sender.changed(changed(n));
        }
        for n in 0..TreeWatch::CAPACITY {
            assert_eq!(tree.next().await, Some(TreeEvent::Changed(changed(n))));
        }
        assert_eq!(tree.next().await, Some(TreeEvent::Gap));
        sender.changed(changed(7));
        assert_eq!(tree.next().await, Some(TreeEvent::Changed(changed(7))));
    }

    /// The sender finds the channel full. The reader empties it before the sender sets the flag.
    #[tokio::test]
    async fn a_gap_wakes_a_reader_that_caught_up_in_the_meantime() {
        let (sender, mut tree) = TreeWatch::channel(ZkPath::root());
        for n in 0..TreeWatch::CAPACITY {
            sender.changed(changed(n));
        }
        let refused = sender.events.try_send(TreeEvent::Changed(changed(0)));
        assert!(matches!(refused, Err(mpsc::error::TrySendError::Full(_))));
        for _ in 0..TreeWatch::CAPACITY {
            tree.next().await;
        }
        let next = tokio::spawn(async move { tree.next().await });
        // One thread runs both tasks: the reader has polled and is sleeping.
        tokio::task::yield_now().await;
        sender.delivery.interrupt();
        let next = tokio::time::timeout(std::time::Duration::from_secs(10), next).await;
        assert_eq!(next.expect("the reader sleeps on").unwrap(), Some(TreeEvent::Gap));
    }

    #[tokio::test]
    async fn a_tree_watch_ends_with_its_session() {
        let (sender, mut tree) = TreeWatch::channel(ZkPath::root());
        drop(sender);
        assert_eq!(tree.next().await, Some(TreeEvent::SessionEnded));
        assert_eq!(tree.next().await, None);
    }

    #[tokio::test]
    async fn a_tree_watch_reports_earlier_events_before_its_end() {
        let (sender, mut tree) = TreeWatch::channel(ZkPath::root());
        sender.changed(changed(1));
        sender.end();
        sender.changed(changed(2));
        assert_eq!(tree.next().await, Some(TreeEvent::Changed(changed(1))));
        assert_eq!(tree.next().await, Some(TreeEvent::SessionEnded));
        assert_eq!(tree.next().await, None);
    }

    #[test]
    fn a_receiver_that_panics_gets_a_gap_and_nothing_after_the_drop() {
        let (sender, mut tree) = TreeWatch::channel(ZkPath::root());
        let (seen, events) = std::sync::mpsc::channel();
        tree.deliver_to(move |event| {
            assert_ne!(event, TreeEvent::Changed(changed(1)));
            seen.send(event).unwrap();
        });
        sender.changed(changed(1));
        sender.changed(changed(2));
        drop(tree);
        sender.changed(changed(3));
        let events: Vec<TreeEvent> = events.try_iter().collect();
        assert_eq!(events, [TreeEvent::Gap, TreeEvent::Changed(changed(2))]);
    }

    #[tokio::test]
    async fn a_watch_ends_with_its_session() {
        let (sender, watch) = Watch::channel(ZkPath::root());
        drop(sender);
        assert_eq!(watch.await.kind, EventKind::SessionEnded);
    }
}
