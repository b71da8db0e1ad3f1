//! A lease: proof that a session and a node are alive, valid until a deadline.
//!
//! Callers hold a `Lease`. The connection renews it through a `LeaseSender`, or ends it with a `Loss`.

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::unconstrained;

use super::moment::Moment;
use super::panics::contain_wakeups;
use super::path::ZkPath;
use super::session::Session;

/// Why a lease was lost. It never becomes valid again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Loss {
    /// The node was deleted by another client, or by the servers just before they reported the end of the session.
    Deleted,
    /// The session ended.
    SessionEnded,
    /// No renewal was committed in time: servers may have expired the session.
    Unproven,
    /// This process released it.
    Released,
}

/// Proof that a node and the session are alive, renewed while this value exists.
///
/// The connection commits one write every twelfth of the session timeout: a `multi` that checks the leased
/// nodes of the cell, in turn if there are more than 1,000. It also watches each node, so a deletion is known
/// at once. The lease is valid until [`valid_until`](Self::valid_until) whatever the network does, because
/// servers keep the session for longer than that ([`Session::valid_until`]).
///
/// With more than 1,000 leases, a deletion whose event is lost is noticed a few renewals later.
///
/// Clones share one lease. Dropping the last clone stops the renewals; the node stays.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> zkcells::Result<()> {
/// use zkcells::{ConnExt, Loss, MemoryConn, Mode, Version};
/// let conn = MemoryConn::new();
/// conn.create("/lock", "", Mode::Ephemeral).await?;
/// let lease = conn.lease("/lock").await?;
/// assert!(lease.is_valid());
/// conn.delete("/lock", Version::Any).await?;
/// assert_eq!(lease.lost().await, Loss::Deleted);
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "dropping it stops the renewals"]
pub struct Lease {
    path: ZkPath,
    session: Session,
    state: Arc<LeaseState>,
    /// Keeps the renewals running while any clone exists.
    _handle: Arc<Handle>,
}

/// Releases its lease when the last clone is dropped.
struct Handle(Arc<LeaseState>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.lose(Loss::Released);
    }
}

#[derive(Debug)]
struct LeaseState {
    validity: Mutex<Validity>,
    loss: watch::Sender<Option<Loss>>,
}

/// The evidence that a lease is valid.
#[derive(Clone, Copy, Debug)]
enum Validity {
    /// Committed renewals, until this deadline.
    Until(Moment),
    /// The ensemble, which is in this process and connected.
    Local,
    /// Nothing: the lease is never renewed.
    Unrenewed,
}

impl LeaseState {
    fn deadline(&self) -> Option<Moment> {
        match *self.validity.lock() {
            Validity::Until(until) => Some(until),
            Validity::Local | Validity::Unrenewed => None,
        }
    }

    fn lose(&self, why: Loss) {
        self.loss.send_if_modified(|loss| {
            let is_first = loss.is_none();
            loss.get_or_insert(why);
            is_first
        });
    }
}

impl Lease {
    /// A lease and the sender that renews it, for implementations of [`Conn`](crate::Conn).
    ///
    /// `until` is the first deadline; `None` if the ensemble is in this process.
    pub fn channel(path: ZkPath, session: Session, until: Option<Moment>) -> (LeaseSender, Lease) {
        Self::with_validity(path, session, until.map_or(Validity::Local, Validity::Until))
    }

    /// A lease that is never renewed: it only reports the end of the node or the session.
    pub fn unrenewed(path: ZkPath, session: Session) -> (LeaseSender, Lease) {
        Self::with_validity(path, session, Validity::Unrenewed)
    }

    fn with_validity(path: ZkPath, session: Session, validity: Validity) -> (LeaseSender, Lease) {
        let state =
            Arc::new(LeaseState { validity: Mutex::new(validity), loss: watch::Sender::new(None) });
        let handle = Arc::new(Handle(state.clone()));
        let sender = LeaseSender { state: state.clone(), handle: Arc::downgrade(&handle) };
        (sender, Lease { path, session, state, _handle: handle })
    }

    /// The node, as the caller spelled it.
    pub fn path(&self) -> &ZkPath {
        &self.path
    }

    /// The session that the lease belongs to.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// The time until which servers keep the session, based on the renewals committed so far.
    ///
    /// It moves earlier if a server shortens the [session timeout](Session::timeout). For a lost lease, this
    /// time is never in the future.
    ///
    /// While the lease is valid, this time is at least half a session timeout after the last committed renewal was
    /// sent. That calculation uses the shortest timeout that a server has ever granted to the session.
    pub fn valid_until(&self) -> Moment {
        let until = self.renewed_until();
        if self.is_valid() { until } else { until.min(Moment::now()) }
    }

    fn renewed_until(&self) -> Moment {
        match *self.state.validity.lock() {
            Validity::Until(until) => until,
            Validity::Local => Moment::after(self.session.timeout() / 2),
            Validity::Unrenewed => self.session.valid_until(),
        }
    }

    /// Whether the lease is valid now. No I/O.
    pub fn is_valid(&self) -> bool {
        self.loss().is_none()
    }

    /// Why the lease is lost; `None` while it is valid. No I/O.
    pub fn loss(&self) -> Option<Loss> {
        if self.is_overdue() {
            // Recording the loss wakes all waiters, and keeps the reason from changing.
            self.state.lose(Loss::Unproven);
        }
        *self.state.loss.borrow()
    }

    /// When the lease will be lost without a renewal; `None` if it needs none.
    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.state.deadline()
    }

    /// Why the lease no longer covers the writes that were made under it; `None` while it does.
    ///
    /// A released lease covers them until its deadline, because the deletion of its node is queued behind them.
    pub(crate) fn lapse(&self) -> Option<Loss> {
        let loss = self.loss().filter(|loss| *loss != Loss::Released);
        loss.or_else(|| self.is_overdue().then_some(Loss::Unproven))
    }

    fn is_overdue(&self) -> bool {
        matches!(*self.state.validity.lock(), Validity::Until(until) if until.is_past())
    }

    /// Waits until the lease is lost and returns the reason. A lease that is not renewed in time is lost, too.
    ///
    /// The future is ready whenever [`is_valid`](Self::is_valid) is false, even in a task that has used up Tokio's
    /// cooperative budget.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect; a later call waits again.
    pub async fn lost(&self) -> Loss {
        let mut losses = self.state.loss.subscribe();
        let mut reported = pin!(unconstrained(contain_wakeups(losses.changed())));
        poll_fn(|cx| {
            // This only registers the waker. The channel stays open, and its only change is the loss.
            let _ = reported.as_mut().poll(cx);
            self.loss().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Ends the lease for all clones. Call it before deleting the node.
    pub(crate) fn release(&self) {
        self.state.lose(Loss::Released);
    }

    /// Returns the lease for `cell`, one of several cells that share the session. See [`Session::for_cell`].
    pub(crate) fn for_cell(mut self, cell: Arc<str>, cell_ended: watch::Receiver<bool>) -> Self {
        self.session = self.session.for_cell(cell, cell_ended);
        self
    }

    pub(crate) fn at(mut self, path: ZkPath) -> Self {
        self.path = path;
        self
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("path", &self.path)
            .field("session", &self.session)
            .field("loss", &*self.state.loss.borrow())
            .finish_non_exhaustive()
    }
}

/// Renews a [`Lease`] or ends it. Dropping the sender reports the end of the session.
pub struct LeaseSender {
    state: Arc<LeaseState>,
    handle: Weak<Handle>,
}

impl LeaseSender {
    /// Extends the lease to `until`. Does nothing if the lease is lost or past its deadline.
    pub fn renew(&self, until: Moment) {
        let mut validity = self.state.validity.lock();
        if let Validity::Until(old) = *validity
            && !old.is_past()
            && self.state.loss.borrow().is_none()
        {
            *validity = Validity::Until(old.max(until));
        }
    }

    /// Moves the deadline back to `until`, if it is later.
    pub(crate) fn shorten(&self, until: Moment) {
        if let Validity::Until(old) = &mut *self.state.validity.lock() {
            *old = until.min(*old);
        }
    }

    /// Ends the lease. If the lease has already ended, it keeps its first reason.
    pub fn lose(&self, why: Loss) {
        self.state.lose(why);
    }

    /// Gives the lease the deadline `until`. Called when the connection to an in-memory ensemble breaks.
    pub(crate) fn disconnected(&self, until: Moment) {
        let mut validity = self.state.validity.lock();
        if let Validity::Local = *validity {
            *validity = Validity::Until(until);
        }
    }

    /// Removes the deadline, if it has not passed. Called when the connection to an in-memory ensemble
    /// recovers.
    pub(crate) fn connected(&self) {
        let mut validity = self.state.validity.lock();
        if let Validity::Until(until) = *validity
            && !until.is_past()
        {
            *validity = Validity::Local;
        }
    }

    /// Moves the deadline `by` earlier, when a test advances the clock.
    pub(crate) fn advance(&self, by: Duration) {
        let mut validity = self.state.validity.lock();
        if let Validity::Until(until) = *validity {
            *validity = Validity::Until(until.minus(by));
        }
    }

    /// When the lease will be lost without a renewal; `None` if it needs none.
    pub fn valid_until(&self) -> Option<Moment> {
        self.state.deadline()
    }

    /// Whether the lease was lost at its deadline. A holder can notice that before the connection does.
    pub(crate) fn is_unproven(&self) -> bool {
        *self.state.loss.borrow() == Some(Loss::Unproven)
    }

    /// Waits until the lease is lost or released, or its last clone is dropped. It does not wait for the deadline.
    pub(crate) fn ended(&self) -> impl Future<Output = ()> + use<> {
        let mut losses = self.state.loss.subscribe();
        // This sender sets a loss when it is dropped, so the wait cannot fail.
        async move { drop(losses.wait_for(Option::is_some).await) }
    }

    /// Whether the lease was released, or its last clone dropped.
    pub fn is_released(&self) -> bool {
        self.handle.strong_count() == 0 || *self.state.loss.borrow() == Some(Loss::Released)
    }
}

impl Drop for LeaseSender {
    fn drop(&mut self) {
        self.lose(Loss::SessionEnded);
    }
}

impl fmt::Debug for LeaseSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseSender").field("valid_until", &self.valid_until()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake, Waker};

    use futures::{FutureExt as _, StreamExt as _};

    use super::*;

    fn lease(timeout: Duration, until: Moment) -> (LeaseSender, Lease) {
        let (_, session) = Session::channel("nyc", 7, timeout, 1, Moment::now());
        Lease::channel(ZkPath::root(), session, Some(until))
    }

    struct PanickingWaker(AtomicUsize);

    impl Wake for PanickingWaker {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
            panic!("a bug of the application");
        }
    }

    #[test]
    fn a_waker_that_panics_hides_a_loss_from_no_other_waiter() {
        let (session_sender, session) =
            Session::channel("nyc", 7, Duration::from_secs(40), 1, Moment::now());
        let (lease_sender, lease) = Lease::channel(ZkPath::root(), session.clone(), None);
        let wakeups = Arc::new(PanickingWaker(AtomicUsize::new(0)));
        let waker = Waker::from(wakeups.clone());
        let mut waiters = [
            lease.lost().map(drop).boxed_local(),
            lease.lost().map(drop).boxed_local(),
            session.lost().map(drop).boxed_local(),
            session.disconnected().boxed_local(),
            session.states().count().map(drop).boxed_local(),
        ];
        for waiter in &mut waiters {
            assert!(waiter.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
        }
        drop(lease_sender);
        drop(session_sender);
        assert_eq!(wakeups.0.load(Ordering::SeqCst), waiters.len());
    }

    #[tokio::test]
    async fn a_late_renewal_does_not_revive_a_lease() {
        let (sender, lease) = lease(Duration::ZERO, Moment::now());
        assert!(!lease.is_valid());
        sender.renew(Moment::after(Duration::from_secs(10)));
        assert!(!lease.is_valid());
        sender.lose(Loss::Unproven);
        sender.lose(Loss::Deleted);
        assert_eq!(lease.lost().await, Loss::Unproven);
    }

    #[tokio::test]
    async fn a_lease_ends_with_its_sender() {
        let (sender, lease) =
            lease(Duration::from_secs(40), Moment::after(Duration::from_secs(20)));
        drop(sender);
        assert_eq!(lease.lost().await, Loss::SessionEnded);
        assert!(!lease.is_valid());
    }

    #[tokio::test]
    async fn a_release_ends_the_lease_for_all_clones() {
        let (sender, lease) =
            lease(Duration::from_secs(40), Moment::after(Duration::from_secs(20)));
        let other = lease.clone();
        assert!(!sender.is_released());
        lease.release();
        assert!(sender.is_released());
        assert_eq!(other.lost().await, Loss::Released);
    }
}
